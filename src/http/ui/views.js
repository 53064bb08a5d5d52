// Turns what the member has answered into elements. Each view is a function of `known`, which holds
// the newest answers; missing ones have not arrived yet.

import { otherMember, statistics } from "./links.js";
import { h } from "./dom.js";
import { MOST, filters, matching, table } from "./table.js";
import { address, ago, bytes, count, duration, utc } from "./format.js";

/** From this number of nsqds on, a topic's page has filters. */
const MANY = 10;

const link = (target, ...children) => h("a", { href: target }, ...children);
const place = (...names) => `#/${names.map(encodeURIComponent).join("/")}`;
const topicLink = (name) => link(place("topics", name), name);
const nsqdLink = (name) => link(place("nsqds", name), addressed(name));
const time = (millis) => h("time", {}, utc(millis));
const waiting = (what) => h("p", { class: "quiet" }, `Loading ${what} …`);
const path = (target, name) => h("p", { class: "path" }, link(target, name));

/** An address and port. Isolated, a host name that is written from right to left leaves the port where it is. */
function addressed(name) {
  const colon = name.lastIndexOf(":");
  return [h("bdi", { dir: "ltr" }, name.slice(0, colon)), h("span", { class: "port" }, name.slice(colon))];
}

/** Members, what is wrong with them, and how much is registered. */
export function cluster({ health, status, backup }) {
  if (!health || !status) {
    return [h("h1", {}, "Cluster"), waiting("the cluster")];
  }
  const heard = health.members.filter((member) => member.heard || member.id === status.id);
  const leader = health.members.find((member) => member.leader);
  const tolerance = health.failure_tolerance;
  const alarms = health.alarms.filter((alarm) => alarm.member === status.name).map((alarm) => alarm.type);
  return [
    h("h1", {}, "Cluster"),
    health.healthy
      ? h("p", { class: "banner good" }, "Healthy: all members are up to date.")
      : h("div", { class: "banner bad" }, h("strong", {}, "Needs attention"),
          h("ul", {}, health.complaints.map((complaint) => h("li", {}, complaint)))),
    h("dl", { class: "facts" },
      fact("Leader", leader?.name ?? "none"),
      fact("Members", `${heard.length} of ${health.members.length}`),
      fact("May still fail", tolerance ?? "unknown"),
      fact("Topics", status.topics.toLocaleString("en")),
      fact("Channels", status.channels.toLocaleString("en")),
      fact("nsqds", status.producers.toLocaleString("en"))),
    h("h2", {}, "Members"),
    h("ul", { class: "members" }, health.members.map((one) => member(one, health, status))),
    h("h2", {}, "This member"),
    h("dl", { class: "details" },
      fact("Name", status.name),
      fact("Version", `${status.version} (${status.commit})`),
      fact("Up to date", status.staleness_ms < 3000 ? "yes" : `changes of the last ${duration(status.staleness_ms)} may be missing`),
      fact("Pending registrations", status.pending_registrations ? `${status.pending_registrations.toLocaleString("en")}, served here but not committed` : "none"),
      fact("Slowest of its last writes", health.slowest_write_ms === null ? "none yet" : `${health.slowest_write_ms} ms${health.writes_slow ? ", too slow" : ""}`),
      fact("Alarms", alarms.length ? alarms.join(", ") : "none"),
      fact("Free disk space", bytes(status.disk_free_bytes) + (status.read_only ? ", read-only" : "")),
      fact("Newest scheduled backup", backupAge(backup)),
      fact("Applied log index", status.applied_index.toLocaleString("en")),
      fact("Registry hash", h("code", {}, status.state_hash.slice(0, 16)))),
  ];
}

const fact = (name, value) => h("div", {}, h("dt", {}, name), h("dd", {}, value));

function backupAge(time) {
  if (time === undefined || time === null) {
    return "unknown";
  }
  return time === 0 ? "none at this member" : `${utc(time)} UTC, ${ago(Math.max(Date.now() - time, 0))}`;
}

function member(one, health, status) {
  const known = status.members.find((other) => other.id === one.id);
  const isHere = one.id === status.id;
  const silent = health.quorum ? one.heard === false : !isHere;
  const role = one.leader ? "leader" : one.role === "voter" ? "follower" : one.role;
  // Without a leader, this member says when it last had an answer itself.
  const silence = one.heard_ms ?? known?.last_contact_ms ?? null;
  const heard = one.leader ? "leads" : silence !== null ? ago(silence) : isHere ? "this member" : "never, or unknown";
  return h("li", { class: silent ? "member silent" : "member" },
    h("h3", {}, isHere ? [one.name, h("small", {}, "this page")] : otherMember(one.id, status, "", one.name)),
    h("p", {}, h("span", { class: one.leader ? "tag leader" : "tag" }, role),
      h("span", { class: silent ? "tag bad" : "tag good" }, silent ? "not answering" : "answering")),
    h("dl", {},
      fact("Heard", heard),
      fact("Lag", one.lag === null ? "unknown" : count(one.lag, "entry", "entries")),
      fact("Version", one.version ?? "unknown"),
      fact("Peers at", known?.peer_address ?? "unknown")));
}

const TOPIC_STATES = {
  "all": null,
  "without nsqds": ({ nsqds }) => nsqds.length === 0,
  "with tombstones": ({ nsqds }) => nsqds.some((one) => one.hidden),
};

let newest = {};

/** Topics with their nsqds. Kept for the same answers: with 20,000 topics, typing a filter would stutter. */
function joined(names, nodes) {
  if (newest.names !== names || newest.nodes !== nodes) {
    const byName = new Map(names.map((name) => [name, { name, nsqds: [] }]));
    for (const node of nodes ?? []) {
      node.topics.forEach((name, at) => byName.get(name)?.nsqds.push({ node, hidden: node.tombstones[at] }));
    }
    newest = { names, nodes, topics: [...byName.values()] };
  }
  return newest.topics;
}

/** All topics, with their nsqds. */
export function topics(known) {
  const { topics: names, nodes } = known;
  if (!names) {
    return [h("h1", {}, "Topics"), waiting("topics")];
  }
  const row = ({ name, nsqds }) => {
    const hidden = nsqds.filter((one) => one.hidden).length;
    const shown = nsqds.slice(0, 3).flatMap(({ node }, at) => [at > 0 && ", ", nsqdLink(address(node))]);
    return [topicLink(name), nodes ? nsqds.length : "…",
      [shown, nsqds.length > 3 && ` and ${nsqds.length - 3} more`, hidden > 0 && h("span", { class: "tag bad" }, `${hidden} tombstoned`)]];
  };
  const found = matching(joined(names, nodes), known, ({ name }) => name, nodes && TOPIC_STATES);
  return [
    h("h1", {}, "Topics"),
    filters("Filter topics", TOPIC_STATES),
    table("Topics", ["Topic", "nsqds", "Registered by"], found, row, names.length ? "No topic matches." : "No topic is registered."),
  ];
}

/** One topic: its channels, and why each nsqd is listed or hidden. */
export function topic(known) {
  const { name, lookup, explained, events } = known;
  const heading = [path("#/topics", "Topics"), h("h1", {}, name, freshness(known), explained?.topic.pinned && h("span", { class: "tag" }, "pinned"))];
  if (!lookup) {
    return [heading, waiting("the topic")];
  }
  if (lookup.message) {
    return [heading, h("p", { class: "banner" }, "This topic is not registered. It appears here as soon as an nsqd has it."), recent(events)];
  }
  const hidden = explained?.producers.filter((one) => !one.listed).length ?? 0;
  return [
    heading,
    h("dl", { class: "facts" },
      fact("nsqds for consumers", lookup.producers.length),
      fact("Hidden nsqds", explained ? hidden : "…"),
      fact("Channels", lookup.channels.length)),
    h("h2", {}, "Channels"),
    lookup.channels.length
      ? h("ul", { class: "names" }, lookup.channels.slice(0, MOST).map((channel) => h("li", {}, channel)),
          lookup.channels.length > MOST && h("li", {}, `and ${lookup.channels.length - MOST} more`))
      : h("p", { class: "quiet" }, "None."),
    h("h2", {}, "nsqds"),
    explained ? reasons(explained, known, (nsqd) => place("nsqds", nsqd)) : waiting("nsqds"),
    recent(events),
  ];
}

/** Whether the page follows the registry; without a quorum, how old it may be. */
function freshness({ live, health, status }) {
  if (live && health && !health.quorum) {
    return h("span", { class: "tag bad" }, status ? `stale by ${duration(status.staleness_ms)}` : "stale");
  }
  return h("span", { class: live ? "tag good" : "tag" }, live ? "live" : "connecting");
}

const NSQD_STATES = {
  "all": null,
  "listed": (one) => one.listed,
  "hidden": (one) => !one.listed,
  "tombstoned": (one) => one.tombstone_left_ms !== null,
  "disconnected": (one) => one.disconnected_ms !== null,
};

/** The nsqds of a topic, hidden ones first, with the reasons. `target` is where the address leads. */
function reasons(explained, known, target) {
  const { name, former_producers: former, deleted_channels: deleted } = explained.topic;
  const row = (producer) => {
    const isConnected = (one) => !one.inherited && one.away_ms === null && one.disconnected_ms === null;
    const members = producer.members.filter((one) => isConnected(one) && one.hidden !== "not_registered");
    const connected = members.map((one) => `${one.name}, ${duration(one.connected_ms)}`);
    // The sentence begins with the nsqd and the topic, which are known here.
    const [, why = producer.summary] = producer.summary.split(` for ${name}: `);
    return [link(target(address(producer)), addressed(address(producer))), state(producer.listed), why, connected.join("; ") || "none"];
  };
  const lost = (one) => (one.unregistered_ms === null ? `disconnected ${ago(one.disconnected_ms)}` : `unregistered it ${ago(one.unregistered_ms)}`);
  const all = explained.producers;
  const found = matching(all, known, address, NSQD_STATES).toSorted((a, b) => a.listed - b.listed);
  return [
    all.length >= MANY && filters("Filter nsqds", NSQD_STATES),
    table("nsqds that have registered the topic", ["nsqd", "State", "Why", "Connected to"], found, row, all.length ? "No nsqd matches." : `${explained.summary}.`),
    former.length > 0 && h("p", { class: "quiet" }, "Earlier nsqds: ", former.map((one) => `${one.producer} (${lost(one)})`).join(", ")),
    deleted.length > 0 && h("p", { class: "quiet" }, "Recently deleted channels: ", deleted.map((one) => `${one.name} (${ago(one.deleted_ms)})`).join(", ")),
  ];
}

const state = (listed) => h("span", { class: listed ? "tag good" : "tag bad" }, listed ? "listed" : "hidden");

/** All connected nsqds. */
export function nsqds(known) {
  const { nodes } = known;
  if (!nodes) {
    return [h("h1", {}, "nsqds"), waiting("nsqds")];
  }
  const states = { "all": null, "tombstoned": (node) => node.tombstones.includes(true) };
  const row = (node) => {
    const hidden = node.tombstones.filter(Boolean).length;
    return [nsqdLink(address(node)), node.hostname, node.version, statistics(node.broadcast_address, node.http_port), node.topics.length,
      hidden > 0 ? h("span", { class: "tag bad" }, `for ${hidden}`) : "no"];
  };
  const found = matching(nodes, known, (node) => `${address(node)} ${node.hostname}`, states);
  return [
    h("h1", {}, "nsqds"),
    filters("Filter nsqds", states),
    table("Connected nsqds", ["nsqd", "Host", "Version", "HTTP port", "Topics", "Tombstoned"], found, row, nodes.length ? "No nsqd matches." : "No nsqd is connected."),
  ];
}

/** One nsqd, and its topics. */
export function nsqd({ name, nodes, events }) {
  const heading = [path("#/nsqds", "nsqds"), h("h1", {}, addressed(name))];
  if (!nodes) {
    return [heading, waiting("the nsqd")];
  }
  const node = nodes.find((one) => address(one) === name);
  if (!node) {
    return [heading, h("p", { class: "banner bad" }, "This nsqd is not connected. Open a topic that it should have, or use ", link("#/explain", "Explain"), " to see why."), recent(events)];
  }
  const row = (topic, at) => [topicLink(topic), state(!node.tombstones[at]), link(place("explain", topic, name), "explain")];
  return [
    heading,
    h("dl", { class: "details" }, fact("Host", node.hostname), fact("Version", node.version),
      fact("HTTP address", statistics(node.broadcast_address, node.http_port, `${node.broadcast_address}:${node.http_port}`)),
      fact("Topics", node.topics.length)),
    h("h2", {}, "Topics"),
    table("Topics of this nsqd", ["Topic", "State", "Why"], node.topics, row, "It has registered no topic."),
    recent(events),
  ];
}

/** What changed lately, newest first; nothing before the answer has arrived. */
function recent(events) {
  return events && [
    h("h2", {}, "Latest changes"),
    table("Latest changes", ["Time (UTC)", "Event"], events, (event) => [time(event.at_ms), event.summary], "None, as far as the history shows."),
  ];
}

const EVENT_STATES = {
  "all": null,
  "by HTTP clients": (event) => event.by === "http",
  "by nsqds": (event) => event.by === "nsqd",
  "by members": (event) => event.by === "member" || event.by === "leader",
};

/** Who changed what, newest first. */
export function events(known) {
  const about = ({ topic, producer }) => {
    // A producer with a backslash is escaped, so it is not the address.
    return topic ? topicLink(topic) : producer && !producer.includes("\\") ? nsqdLink(producer) : "";
  };
  const row = (event) => [time(event.at_ms), event.summary, about(event)];
  return [
    h("h1", {}, "Events"),
    filters("Filter events", EVENT_STATES),
    known.events
      ? table("Events", ["Time (UTC)", "Event", "Open"], matching(known.events, known, (event) => event.summary, EVENT_STATES), row, known.events.length ? "No event matches." : "Nothing has changed yet.")
      : waiting("events"),
  ];
}

/** Names without nsqds, the next to be removed first, and names that are kept without. */
export function idle({ idle: names }) {
  const heading = h("h1", {}, "Idle topics and channels");
  if (!names) {
    return [heading, waiting("idle names")];
  }
  const named = ({ topic, channel }) => [topicLink(topic), channel ? `channel ${channel}` : "topic"];
  const row = (one) => [...named(one), duration(one.idle_ms), one.left_ms === null ? "never" : `in ${duration(one.left_ms)}`];
  const keptRow = (one) => [...named(one), one.set ? `declared by ${one.set}` : "pinned"];
  const kept = names.retention_ms === null ? "They are kept indefinitely." : `They are removed after ${duration(names.retention_ms)}, unless they are pinned or declared.`;
  return [
    heading,
    h("p", { class: "quiet" }, `These have no nsqd. ${kept}`),
    table("Idle topics and channels", ["Topic", "What", "Idle for", "Removed"], names.idle.toSorted((a, b) => b.idle_ms - a.idle_ms), row, "None."),
    h("h2", {}, "Pinned and declared"),
    table("Pinned and declared topics and channels", ["Topic", "What", "Why"], names.pinned, keptRow, "None."),
    names.more && h("p", { class: "quiet" }, "There are more than the member returns at once."),
  ];
}

/** Why a topic lists its nsqds, or one nsqd, or does not. */
export function explain(known) {
  const { topic, nsqd, explained, refused, topics: names, nodes } = known;
  const options = (id, values) => h("datalist", { id }, values.slice(0, MOST).map((value) => h("option", { value })));
  return [
    h("h1", {}, "Why is an nsqd listed, or not?"),
    h("form", { id: "explain" },
      h("label", {}, "Topic", h("input", { name: "topic", required: true, list: "topics", value: topic, autocomplete: "off", spellcheck: "false" })),
      h("label", {}, "nsqd", h("input", { name: "nsqd", list: "nsqds", value: nsqd, placeholder: "all, or host:4150", autocomplete: "off", spellcheck: "false" })),
      h("button", {}, "Explain"),
      options("topics", names ?? []), options("nsqds", (nodes ?? []).map(address))),
    refused ? h("p", { class: "banner bad" }, refused)
      : explained ? (nsqd ? connections(explained, known) : verdict(explained, known))
        : topic && waiting("the explanation"),
  ];
}

function verdict(explained, known) {
  const isListed = explained.producers.length > 0 && explained.producers.every((one) => one.listed);
  return [
    h("p", { class: isListed ? "banner good" : "banner bad" }, `${explained.summary}.`),
    reasons(explained, known, (nsqd) => place("explain", explained.topic.name, nsqd)),
  ];
}

function connections({ summary, producers: [producer] }, { topic, nsqd, status }) {
  const heard = (one) => {
    if (one.inherited) {
      return "not since that member restarted";
    }
    // PINGs are not replicated.
    return one.heard_ms !== null ? ago(one.heard_ms)
      : status ? otherMember(one.id, status, place("explain", topic, nsqd), `see the page of ${one.name}`) : "…";
  };
  const row = (one) => [one.name, one.remote_address, ago(one.connected_ms), heard(one), one.hidden?.replaceAll("_", " ") ?? "no"];
  return [
    h("p", { class: producer.listed ? "banner good" : "banner bad" }, `${summary}.`),
    producer.members.length > 0 && table("Its connections", ["Member", "From", "Connected", "Last PING", "Hidden"], producer.members, row, ""),
  ];
}
