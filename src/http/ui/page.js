// The entry point: routes by URL fragment, fetches the data of the current view, and renders it.

import { ApiError, getBackupTime, getJson, hasToken, setToken, sleep, watchTopic, watchTopicList } from "./api.js";
import { INCOMPLETE_TOPICS_ROUTE } from "./channels.js";
import { patchChildren } from "./dom.js";
import { escapeInvisible } from "./format.js";
import { handleTableEvents, resetTables } from "./table.js";
import * as views from "./views.js";

/** The minimum interval between two requests to the same endpoint. */
const POLL_INTERVAL_MS = 2000;
const CHANNELS_POLL_INTERVAL_MS = 10000;
const BACKUP_POLL_INTERVAL_MS = 60000;

/** The number of events that the events view keeps. */
const MAX_EVENTS = 1000;

/** The number of events shown for a single topic or nsqd. */
const RECENT_EVENTS = 10;

/** The fields of `state` that belong to a single view, and are cleared on navigation. */
const VIEW_FIELDS = [
  "topicName", "channelName", "nsqdAddress", "lookup", "isLive", "explanation", "explainError", "events", "eventGaps", "nsqdGaps",
  "coverage", "coverageError", "showsIncomplete",
];

const byId = (id) => document.getElementById(id);
const content = byId("content");

/** The latest responses. A field is undefined until its first response has arrived. */
const state = {};
let view = views.cluster;
let viewController = new AbortController();

const needsToken = () => ["UNAUTHORIZED", "FORBIDDEN"].includes(state.healthError?.message);

function render() {
  const { severity, label, summary, details } = views.clusterSummary(state, view === views.cluster, needsToken());
  byId("state").className = `badge ${severity}`;
  patchChildren(byId("state"), label);
  byId("notice").className = summary ? severity : "";
  // Only the summary is a live region. The details contain times, which would be read aloud at every update.
  patchChildren(byId("notice-summary"), summary);
  patchChildren(byId("notice-details"), details);
  const { status } = state;
  patchChildren(byId("about"), status && `Member ${status.name}, raftlookupd ${status.version}. The web UI is read-only.`);
  updateTitle();

  // Start from scratch when the token form comes or goes, so that no other input inherits the typed text.
  const isSwitching = needsToken() !== Boolean(byId("login"));
  if (isSwitching) {
    content.replaceChildren();
  }
  patchChildren(content, needsToken() ? views.login(state.healthError.message, hasToken()) : view(state));
  if (isSwitching) {
    (content.querySelector("#login input") ?? content).focus({ preventScroll: true });
  }
}

/** Names the browser tab after the view, with the most specific name first. */
function updateTitle() {
  const section = document.querySelector("nav a[aria-current]").textContent;
  const parts = [...pathSegments().slice(1).reverse(), section, state.status?.name ?? "raftlookupd"];
  document.title = escapeInvisible(parts.join(" · "));
}

/** The decoded segments of the URL fragment. */
function pathSegments() {
  try {
    return location.hash.replace(/^#\/|\?.*/g, "").split("/").map(decodeURIComponent).filter(Boolean);
  } catch {
    return [];
  }
}

/**
 * Polls an endpoint while the tab is visible, until the signal aborts, and calls `onResult(json, error)` with each
 * result. Skips a request if `getParameters` returns null. Returns a function that triggers the next request early.
 */
function poll(signal, path, onResult, getParameters = () => ({}), interval = POLL_INTERVAL_MS) {
  let wake = () => {};
  const run = async () => {
    while (!signal.aborted) {
      const start = performance.now();
      const parameters = getParameters();
      if (!document.hidden && parameters) {
        const result = await getJson(path, parameters).then(({ json }) => [json], (error) => [undefined, error]);
        if (!signal.aborted) {
          onResult(...result);
          render();
        }
      }
      const due = new Promise((resolve) => {
        wake = resolve;
        setTimeout(resolve, interval);
      });
      // Back off if responses are slow, even when woken, so that an open tab adds little load to a busy member.
      await Promise.all([due, sleep(10 * (performance.now() - start))]);
    }
  };
  run();
  return () => wake();
}

function update(fields) {
  Object.assign(state, fields);
  render();
}

const pollNodes = (signal) => poll(signal, "nodes", (json) => {
  state.nodes = json?.producers ?? state.nodes;
});

const pollNsqds = (signal, getParameters) => poll(signal, "nsqds", (json) => {
  state.nsqds = json?.nsqds ?? state.nsqds;
}, getParameters);

/** For views that need the list of nsqds only to mark the pending ones. The list is long in a large fleet. */
const pollPendingNsqds = (signal) => pollNsqds(signal, () => (state.status?.pending_registrations > 0 ? {} : null));

const pollPins = (signal) => poll(signal, "pinned", (json) => {
  state.pins = json?.pinned ?? state.pins;
});

const pollIdleNames = (signal, interval) => poll(signal, "idle", (json) => {
  state.idleNames = json ?? state.idleNames;
}, () => ({}), interval);

const pollNsqdGaps = (signal, producer) => poll(signal, "gaps", (json) => {
  state.nsqdGaps = json?.gaps ?? state.nsqdGaps;
}, () => ({ producer }));

/** Turns a response of /coverage into a map from each topic to the list of its channels. */
function parseCoverage(json) {
  const toList = (channels) => Object.entries(channels).map(([name, coverage]) => ({ name, ...coverage }));
  return new Map(Object.entries(json.topics).map(([name, channels]) => [name, toList(channels)]));
}

const pollCoverage = (signal, parameters) => poll(signal, "coverage", (json, error) => {
  state.coverage = json ? parseCoverage(json).get(parameters.topic) : state.coverage;
  state.coverageError = error?.message;
}, () => parameters);

const pollChannels = (signal) => poll(signal, "coverage", (json, error) => {
  state.channelsByTopic = json ? parseCoverage(json) : state.channelsByTopic;
  state.channelsError = error?.message;
}, () => ({}), CHANNELS_POLL_INTERVAL_MS);

const EXPLAIN_ERRORS = {
  TOPIC_NOT_FOUND: "This topic does not exist.",
  INVALID_ARG_PRODUCER: "Enter the nsqd as ADDRESS:PORT.",
};

const pollExplanation = (signal, parameters) => poll(signal, "explain", (json, error) => {
  state.explanation = json ?? state.explanation;
  // The banner reports network errors, and that the member is starting.
  const isShown = error instanceof ApiError && error.message !== "LOADING";
  state.explainError = isShown && (error.reason ?? EXPLAIN_ERRORS[error.message] ?? error.message);
}, () => parameters);

/** The gaps that a response of /events reports, in addition to those of earlier pages. */
const gapsOf = (json, earlier = {}) => ({
  omittedAt: json.omitted_at_ms ?? earlier.omittedAt,
  evictedBefore: json.evicted_before_ms ?? earlier.evictedBefore,
});

const pollRecentEvents = (signal, parameters) => poll(signal, "events", (json) => {
  state.events = json?.events.reverse() ?? state.events;
  state.eventGaps = json ? gapsOf(json) : state.eventGaps;
}, () => ({ ...parameters, limit: RECENT_EVENTS, distinct: true }));

async function pollBackupTime(signal) {
  while (!signal.aborted) {
    if (!document.hidden) {
      await getBackupTime().then((backupTime) => update({ backupTime }), () => {});
    }
    await sleep(BACKUP_POLL_INTERVAL_MS);
  }
}

/** Each route starts fetching what its view needs, and returns the view. */
const routes = {
  ""(signal) {
    pollBackupTime(signal);
    pollPins(signal);
    pollChannels(signal);
    pollPendingNsqds(signal);
    return views.cluster;
  },
  topics(signal, topicName, channelName) {
    pollPins(signal);
    if (channelName !== undefined) {
      Object.assign(state, { topicName, channelName });
      pollCoverage(signal, { topic: topicName, channel: channelName });
      return views.channel;
    }
    if (topicName === undefined) {
      state.showsIncomplete = location.hash === INCOMPLETE_TOPICS_ROUTE;
      watchTopicList(signal, (topics) => update({ topics }));
      pollNodes(signal);
      pollPendingNsqds(signal);
      pollChannels(signal);
      pollIdleNames(signal, CHANNELS_POLL_INTERVAL_MS);
      return views.topics;
    }
    state.topicName = topicName;
    const refreshExplanation = pollExplanation(signal, { topic: topicName });
    pollCoverage(signal, { topic: topicName });
    const refreshEvents = pollRecentEvents(signal, { topic: topicName });
    const onChange = (lookup) => {
      update({ lookup });
      refreshExplanation();
      refreshEvents();
    };
    watchTopic(topicName, signal, onChange, (isLive) => update({ isLive }));
    return views.topic;
  },
  nsqds(signal, nsqdAddress) {
    pollNodes(signal);
    pollNsqds(signal);
    if (nsqdAddress === undefined) {
      return views.nsqds;
    }
    state.nsqdAddress = nsqdAddress;
    pollNsqdGaps(signal, nsqdAddress);
    pollRecentEvents(signal, { producer: nsqdAddress });
    return views.nsqd;
  },
  idle(signal) {
    pollPins(signal);
    pollIdleNames(signal);
    return views.idle;
  },
  events(signal) {
    let cursor;
    poll(signal, "events", (json) => {
      if (json) {
        cursor = json.next;
        state.events = [...json.events.reverse(), ...state.events ?? []].slice(0, MAX_EVENTS);
        state.eventGaps = { ...gapsOf(json, state.eventGaps), isFull: state.events.length === MAX_EVENTS };
      }
    }, () => ({ limit: MAX_EVENTS, distinct: true, ...(cursor !== undefined && { since: cursor }) }));
    return views.events;
  },
  explain(signal, topicName, nsqdAddress) {
    if (nsqdAddress === undefined) {
      return routes.topics(signal, topicName);
    }
    Object.assign(state, { topicName, nsqdAddress });
    pollExplanation(signal, { topic: topicName, producer: nsqdAddress });
    return views.explain;
  },
};

function navigate() {
  viewController.abort();
  viewController = new AbortController();
  VIEW_FIELDS.forEach((field) => delete state[field]);
  resetTables();
  const [section = "", ...names] = pathSegments();
  const route = Object.hasOwn(routes, section) ? section : "";
  const tab = route === "explain" ? "topics" : route;
  for (const link of document.querySelectorAll("nav a")) {
    if (link.getAttribute("href") === `#/${tab}`) {
      link.setAttribute("aria-current", "page");
    } else {
      link.removeAttribute("aria-current");
    }
  }
  content.replaceChildren();
  view = routes[route](viewController.signal, ...names);
  render();
}

const pageSignal = new AbortController().signal;
const refreshHealth = poll(pageSignal, "cluster/health", (json, error) => {
  state.health = json ?? state.health;
  state.healthError = error;
});
const refreshStatus = poll(pageSignal, "cluster/status", (json) => {
  state.status = json ?? state.status;
});
// The badge of every view depends on the gaps.
const refreshGaps = poll(pageSignal, "gaps", (json, error) => {
  state.gaps = json?.gaps ?? state.gaps;
  state.gapsError = error;
});

function submitToken(fields) {
  setToken(fields.get("token").trim());
  state.healthError = undefined;
  refreshHealth();
  refreshStatus();
  refreshGaps();
  navigate();
  content.focus();
}

function submitExplain(fields) {
  location.hash = `#/explain/${[state.topicName, fields.get("nsqd").trim()].map(encodeURIComponent).join("/")}`;
}

content.addEventListener("submit", (event) => {
  event.preventDefault();
  const submit = event.target.id === "login" ? submitToken : submitExplain;
  submit(new FormData(event.target));
});
addEventListener("hashchange", () => {
  navigate();
  content.focus();
  scrollTo(0, 0);
});
// Following the link would change the URL fragment, and with it the view.
document.querySelector(".skip").addEventListener("click", (event) => {
  event.preventDefault();
  content.focus();
});
handleTableEvents(content, render, (text) => patchChildren(byId("announcer"), text));
navigate();
