// Shows the view that the address selects, and keeps it up to date.

import { h, show } from "./dom.js";
import { Refused, followTopics, read, readBackupTime, useToken, watch } from "./api.js";
import * as views from "./views.js";
import { duration, visible } from "./format.js";

/** Pause between two reads of the same endpoint; longer if the answers take long. */
const PAUSE = 2000;

/** Most events that the page keeps, and that it asks for at once. */
const MOST_EVENTS = 1000;

/** Changes shown with a topic or an nsqd. */
const LATEST = 10;

const content = document.getElementById("content");
const known = {};
let view = views.cluster;
let leave = () => {};

function render() {
  show(content, ...view(known).flat(Infinity));
}

/**
 * Reads an endpoint again and again while the page is visible, with the parameters of that moment.
 * Returns a function that ends the pause.
 */
function repeat(signal, path, parameters, received) {
  let resume = () => {};
  const run = async () => {
    while (!signal.aborted) {
      const started = performance.now();
      if (!document.hidden) {
        const [answer, error] = await read(path, parameters()).then((answer) => [answer], (error) => [null, error]);
        if (!signal.aborted) {
          received(answer, error);
          render();
        }
      }
      const pause = Math.max(PAUSE, 10 * (performance.now() - started));
      await new Promise((resolve) => {
        resume = resolve;
        setTimeout(resolve, pause);
      });
    }
  };
  run();
  return () => resume();
}

const none = () => ({});

/** Asks for a token, once this member wants one. */
function askForToken(refusal) {
  const why = refusal === "FORBIDDEN" ? "This token does not allow to read. " : "";
  return h("form", { id: "login" },
    h("label", {}, `${why}This member wants a token with the scope read.`,
      h("input", { name: "token", type: "password", required: true, autocomplete: "off" })),
    h("button", {}, "Use"));
}

/** Shows what concerns all views: whether this member answers, and whether there is a quorum. */
function report() {
  const { health, status, failure } = known;
  const state = document.getElementById("state");
  const notice = document.getElementById("notice");
  if (["UNAUTHORIZED", "FORBIDDEN"].includes(failure?.message)) {
    state.className = "badge bad";
    state.textContent = "no access";
    show(notice, askForToken(failure.message));
    return;
  }
  if (failure) {
    state.className = "badge bad";
    state.textContent = "disconnected";
    show(notice, failure instanceof Refused ? `This member cannot answer yet: ${failure.reason ?? failure.message}.`
      : "This member does not answer. What you see is old. The same page is at every other member.");
    return;
  }
  if (!health || !status) {
    return;
  }
  state.className = health.healthy ? "badge good" : "badge bad";
  state.textContent = health.healthy ? "healthy" : health.quorum ? "needs attention" : "no quorum";
  show(notice, !health.quorum && `There is no leader with a quorum. This member still lists the nsqds that are connected to it, but changes of the last ${duration(status.staleness_ms)} may be missing.`);
  entitle();
  show(document.getElementById("about"), `Member ${status.name}, raftlookupd ${status.version}. This page only reads.`);
}

/** Names the browser's tab after the view, the most specific name first. */
function entitle() {
  const here = document.querySelector("nav a[aria-current]").textContent;
  document.title = visible([...namesInAddress().slice(1).reverse(), here, known.status?.name ?? "raftlookupd"].join(" · "));
}

/** The names in the address of the page. */
function namesInAddress() {
  try {
    return location.hash.replace(/^#\//, "").split("/").map(decodeURIComponent).filter(Boolean);
  } catch {
    return [];
  }
}

const followNodes = (signal) => repeat(signal, "nodes", none, (answer) => {
  known.nodes = answer?.json.producers ?? known.nodes;
});

const followNames = (signal) => followTopics(({ json }) => {
  known.topics = json.topics;
  render();
}, signal);

/** Explains a topic, or one nsqd of it. */
const followReasons = (signal, parameters) => repeat(signal, "explain", () => parameters, (answer, error) => {
  known.explained = answer?.json ?? known.explained;
  const wrong = { TOPIC_NOT_FOUND: "There is no such topic.", INVALID_ARG_PRODUCER: "Write the nsqd as ADDRESS:PORT." };
  // Requests that get no answer are repeated; the notice says that the member does not answer.
  known.refused = error instanceof Refused ? error.reason ?? wrong[error.message] ?? error.message : undefined;
});

const followLatest = (signal, parameters) => repeat(signal, "events", () => ({ ...parameters, limit: LATEST }), (answer) => {
  known.events = answer?.json.events.reverse() ?? known.events;
});

/** What each view needs besides the state of the cluster. */
const routes = {
  ""(signal) {
    view = views.cluster;
    const readBackup = () => document.hidden || readBackupTime().then((time) => {
      known.backup = time;
      render();
    }, () => {});
    readBackup();
    const timer = setInterval(readBackup, 60000);
    signal.addEventListener("abort", () => clearInterval(timer));
  },
  topics(signal, name) {
    if (name === undefined) {
      view = views.topics;
      followNames(signal);
      followNodes(signal);
      return;
    }
    view = views.topic;
    known.name = name;
    const explainAgain = followReasons(signal, { topic: name });
    const readLatest = followLatest(signal, { topic: name });
    const end = watch(name, (lookup) => {
      known.lookup = lookup;
      render();
      explainAgain();
      readLatest();
    }, (live) => {
      known.live = live;
      render();
    });
    signal.addEventListener("abort", end);
  },
  nsqds(signal, name) {
    view = name === undefined ? views.nsqds : views.nsqd;
    known.name = name;
    followNodes(signal);
    if (name !== undefined) {
      followLatest(signal, { producer: name });
    }
  },
  idle(signal) {
    view = views.idle;
    repeat(signal, "idle", none, (answer) => {
      known.idle = answer?.json ?? known.idle;
    });
  },
  events(signal) {
    view = views.events;
    let next;
    const unread = () => ({ limit: MOST_EVENTS, ...(next !== undefined && { since: next }) });
    repeat(signal, "events", unread, (answer) => {
      if (answer) {
        next = answer.json.next;
        known.events = [...answer.json.events.reverse(), ...known.events ?? []].slice(0, MOST_EVENTS);
      }
    });
  },
  explain(signal, topic, nsqd) {
    view = views.explain;
    Object.assign(known, { topic, nsqd });
    followNames(signal);
    followNodes(signal);
    if (topic) {
      followReasons(signal, { topic, ...(nsqd && { producer: nsqd }) });
    }
  },
};

function navigate(event) {
  leave();
  const left = new AbortController();
  leave = () => left.abort();
  for (const name of ["lookup", "explained", "refused", "live", "events", "filter", "state", "name", "topic", "nsqd"]) {
    delete known[name];
  }
  const [place = "", ...rest] = namesInAddress();
  const route = Object.hasOwn(routes, place) ? place : "";
  for (const link of document.querySelectorAll("nav a")) {
    const isHere = link.getAttribute("href") === `#/${route}`;
    isHere ? link.setAttribute("aria-current", "page") : link.removeAttribute("aria-current");
  }
  entitle();
  content.replaceChildren();
  routes[route](left.signal, ...rest);
  render();
  if (event) {
    content.focus();
    scrollTo(0, 0);
  }
}

addEventListener("hashchange", navigate);
content.addEventListener("input", (event) => {
  const { name, value } = event.target;
  if (name === "filter" || name === "state") {
    known[name] = value;
    render();
  }
});
content.addEventListener("submit", (event) => {
  event.preventDefault();
  const given = new FormData(event.target);
  const place = ["topic", "nsqd"].map((name) => encodeURIComponent(given.get(name).trim())).filter(Boolean).join("/");
  if (location.hash === `#/explain/${place}`) {
    navigate();
  } else {
    location.hash = `#/explain/${place}`;
  }
});

document.getElementById("notice").addEventListener("submit", (event) => {
  event.preventDefault();
  useToken(new FormData(event.target).get("token").trim());
  document.getElementById("state").textContent = "connecting";
  navigate();
});

const always = new AbortController().signal;
repeat(always, "cluster/health", none, (answer, error) => {
  known.health = answer?.json ?? known.health;
  known.failure = error;
  report();
});
repeat(always, "cluster/status", none, (answer) => {
  known.status = answer?.json ?? known.status;
  report();
});
navigate();
