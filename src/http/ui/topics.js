// The views of all topics, and of one.

import { channelsWithCoverage, channelTable, incompleteBanner, isIncomplete } from "./channels.js";
import { isBehind, memberTags } from "./cluster.js";
import { h } from "./dom.js";
import { recentEvents } from "./events.js";
import { address, ago, compareText, count, duration, escapeInvisible, number } from "./format.js";
import { table } from "./table.js";
import { andMore, banner, breadcrumb, field, gapBanner, gapTag, link, listingTag, loading, MAX_ADDRESS_CHARS_PER_ROW, MAX_CHANNELS_PER_ROW, MAX_NSQDS_PER_ROW, MIN_ROWS_FOR_FILTER, missingBanner, muted, nsqdLink, ofTopic, pendingNsqds, pendingTag, route, tag, topicLink } from "./widgets.js";

let topicCache = {};

/** Joins topics with their nsqds. The result is cached, because with 20,000 topics typing a filter would stutter. */
function topicsWithNsqds(names, nodes) {
  if (topicCache.names !== names || topicCache.nodes !== nodes) {
    const byName = new Map(names.toSorted(compareText).map((name) => [name, { name, nsqds: [], tombstones: 0 }]));
    for (const node of nodes?.toSorted((a, b) => compareText(address(a), address(b))) ?? []) {
      node.topics.forEach((name, index) => {
        const entry = byName.get(name);
        if (entry) {
          entry.nsqds.push(node);
          entry.tombstones += Number(node.tombstones[index]);
        }
      });
    }
    topicCache = { names, nodes, topics: [...byName.values()] };
  }
  return topicCache.topics;
}

/** Returns a function that gives the reasons why a topic does not expire. A pinned channel also keeps its topic. */
function exemptionLookup({ pins = [] }) {
  const byTopic = new Map();
  for (const { topic: name, channel, set } of pins) {
    const reason = set ? "declared" : channel ? "channel pinned" : "pinned";
    byTopic.set(name, (byTopic.get(name) ?? new Set()).add(reason));
  }
  return (name) => [...byTopic.get(name) ?? []].sort();
}

const exemptionTags = (reasons) => reasons.map((reason) => [" ", tag("neutral", reason)]);

/** All topics, with their nsqds. */
export function topics(state) {
  const { topics: names, nodes, channelsByTopic, idleNames, gaps = [] } = state;
  // Without the channels, the filter would claim that no topic matches.
  if (!names || (state.showsIncomplete && !channelsByTopic && !state.channelsError)) {
    return [h("h1", {}, "Topics"), loading("topics")];
  }
  const exemptionsOf = exemptionLookup(state);
  const pendingTopics = new Map(pendingNsqds(state).map((nsqd) => [address(nsqd), new Set(nsqd.pending_topics)]));
  const isPendingAt = (node, name) => pendingTopics.get(address(node))?.has(name);
  const pendingCount = ({ name, nsqds }) => nsqds.filter((node) => isPendingAt(node, name)).length;
  const channelsOf = (name) => channelsByTopic?.get(name) ?? [];
  const channelNamesOf = (name) => channelsOf(name).map((channel) => channel.name);
  const gapCounts = new Map();
  for (const { topic: name } of gaps) {
    gapCounts.set(name, (gapCounts.get(name) ?? 0) + 1);
  }
  // The gaps are among the channels, but are known even if the channels have not loaded.
  const incompleteCount = ({ name }) => Math.max(channelsOf(name).filter(isIncomplete).length, gapCounts.get(name) ?? 0);
  // Only the member decides what is idle, so that this view agrees with the view of the idle names.
  const idleTopics = new Set(idleNames?.idle.filter(({ channel }) => channel === null).map((entry) => entry.topic));
  const isIdle = ({ name }) => idleTopics.has(name);
  const isTroubled = (entry) => incompleteCount(entry) > 0 || pendingCount(entry) > 0;
  const nameAndMatches = ({ name }, query) => {
    const matches = query ? channelNamesOf(name).filter((channel) => channel.toLowerCase().includes(query)) : [];
    const shown = matches.slice(0, MAX_CHANNELS_PER_ROW);
    return [topicLink(name), shown.length > 0 && h("small", { class: "muted" }, shown.join(", "), andMore(matches.length, shown.length))];
  };
  const stateTags = (entry) => [
    entry.nsqds.length > 0 ? tag("good", "in use") : tag("neutral", isIdle(entry) ? "idle" : "no nsqds"),
    pendingCount(entry) > 0 && [" ", tag("warning", `${number(pendingCount(entry))} pending`)],
    incompleteCount(entry) > 0 && [" ", tag("warning", count(incompleteCount(entry), "missing channel"))],
    exemptionTags(exemptionsOf(entry.name)),
  ];
  const registeredBy = ({ name, nsqds, tombstones }) => {
    const first = nsqds.slice(0, MAX_NSQDS_PER_ROW);
    const shown = first.map(address).join("").length > MAX_ADDRESS_CHARS_PER_ROW ? first.slice(0, 1) : first;
    const shortLink = (node) => h("span", { class: "short-host", title: escapeInvisible(address(node)) }, nsqdLink(address(node)));
    return [
      shown.map((node, index) => [index > 0 && ", ", shortLink(node), pendingTag(isPendingAt(node, name))]),
      andMore(nsqds.length, shown.length),
      tombstones > 0 && [" ", tag("warning", `${number(tombstones)} tombstoned`)],
    ];
  };
  return [
    h("h1", {}, "Topics"),
    missingBanner(state),
    gapBanner(state),
    incompleteBanner(state),
    table(topicsWithNsqds(names, nodes), {
      id: "topics",
      caption: "Topics",
      noun: "topic",
      empty: "No topics are registered.",
      sortBy: "State",
      searchText: ({ name }) => `${name}\n${channelNamesOf(name).join("\n")}`,
      filterLabel: "Filter topics and channels",
      initialState: state.showsIncomplete ? "with missing channels" : "all",
      states: {
        idle: isIdle,
        "without nsqds": ({ nsqds }) => Boolean(nodes) && nsqds.length === 0,
        "with missing channels": (entry) => incompleteCount(entry) > 0,
        "pinned or declared": ({ name }) => exemptionsOf(name).length > 0,
        "with pending nsqds": (entry) => pendingCount(entry) > 0,
        "with tombstones": ({ tombstones }) => tombstones > 0,
      },
      columns: [
        { label: "Topic", cell: nameAndMatches, sortKey: ({ name }) => name },
        // Troubled topics come first. Each group keeps the order of the names.
        { label: "State", cell: (entry) => (nodes ? stateTags(entry) : "…"), sortKey: (entry) => (isTroubled(entry) ? 0 : 1) },
        {
          label: "Channels",
          numeric: true,
          cell: ({ name }) => (channelsByTopic?.has(name) ? number(channelsOf(name).length) : "…"),
          sortKey: ({ name }) => channelsOf(name).length,
        },
        { label: "nsqds", numeric: true, cell: ({ nsqds }) => (nodes ? number(nsqds.length) : "…"), sortKey: ({ nsqds }) => nsqds.length },
        { label: "Registered by", cell: registeredBy },
      ],
    }),
  ];
}

/** One topic: its channels, and why each nsqd is listed or hidden. */
export function topic(state) {
  const { topicName, lookup, explanation } = state;
  const gaps = ofTopic(state.gaps ?? [], topicName);
  const heading = [
    breadcrumb("#/topics", "Topics"),
    h("h1", {}, topicName, " ", freshnessTag(state), exemptionTags(exemptionLookup(state)(topicName))),
    missingBanner(state),
    gapBanner(state),
  ];
  if (!lookup) {
    return [heading, loading("the topic")];
  }
  if (lookup.message) {
    return [heading, banner("neutral", "This topic does not exist. It will appear here as soon as an nsqd registers it."), recentEvents(state)];
  }
  const channels = channelsWithCoverage(state);
  const incomplete = channels.filter(isIncomplete).length;
  const hidden = explanation?.producers.filter((producer) => !producer.listed).length;
  return [
    heading,
    h("dl", { class: "stats" },
      field("Listed nsqds", number(lookup.producers.length)),
      field("Hidden nsqds", explanation ? number(hidden) : "…", hidden > 0 && "warning"),
      field("Channels", number(channels.length)),
      field("Missing channels", state.coverage ? number(incomplete) : "…", incomplete > 0 && "warning")),
    h("h2", {}, "Channels"),
    channelTable(channels, state),
    h("h2", {}, "nsqds"),
    explanation ? producerTable(state, gaps) : loading("nsqds"),
    h("form", { id: "explain" },
      h("label", {}, "Is an nsqd missing? Enter its address to find out why.",
        h("input", { name: "nsqd", required: true, placeholder: "host:4150", autocomplete: "off", spellcheck: "false" })),
      h("button", {}, "Explain")),
    recentEvents(state),
  ];
}

/** Whether the view receives live updates or, if this member has no quorum or is behind, how stale it may be. */
function freshnessTag({ isLive, health, status }) {
  if (isLive && health && !health.quorum) {
    return tag("critical", status ? `stale by ${duration(status.staleness_ms)}` : "stale");
  }
  if (isLive && status && isBehind(status)) {
    return tag("warning", `stale by ${duration(status.staleness_ms)}`);
  }
  return isLive ? tag("good", "live") : tag("neutral", "connecting");
}

/** The members to which the registry has a connection of an nsqd from /explain. */
function memberNames(producer) {
  const isConnected = (connection) => !connection.inherited && connection.away_ms === null
    && connection.disconnected_ms === null && connection.hidden !== "not_registered";
  return producer.members.filter(isConnected).map((member) => member.name);
}

/** The nsqds of a topic, with the reason why each is listed or hidden. */
function producerTable(state, gaps) {
  const { producers, summary, topic: { name, former_producers: former, deleted_channels: deleted } } = state.explanation;
  // The summary starts by naming the nsqd and the topic, which the table already shows.
  const reason = (producer) => link(route("explain", name, address(producer)),
    producer.summary.split(` for ${name}: `)[1] ?? producer.summary);
  const departure = ({ unregistered_ms: unregistered, disconnected_ms: disconnected }) => (
    unregistered === null ? `disconnected ${ago(disconnected)}` : `unregistered the topic ${ago(unregistered)}`);
  return h("div", {},
    table(producers.toSorted((a, b) => compareText(address(a), address(b))), {
      id: "producers",
      caption: "nsqds that have registered the topic",
      noun: "nsqd",
      empty: `${summary}.`,
      sortBy: "State",
      searchText: address,
      minItemsForFilter: MIN_ROWS_FOR_FILTER,
      states: {
        listed: (producer) => producer.listed,
        hidden: (producer) => !producer.listed,
        pending: (producer) => producer.pending,
        tombstoned: (producer) => producer.tombstone_left_ms !== null,
        disconnected: (producer) => producer.disconnected_ms !== null,
      },
      columns: [
        { label: "nsqd", cell: (producer) => nsqdLink(address(producer)), sortKey: address },
        {
          label: "State",
          cell: (producer) => [listingTag(producer.listed), pendingTag(producer.pending), gapTag(gaps, address(producer))],
          sortKey: (producer) => Number(producer.listed),
        },
        { label: "Reason", cell: reason },
        { label: "Members", cell: (producer) => memberTags(memberNames(producer)) },
      ],
    }),
    former.length > 0 && muted("Former nsqds: ", former.map((entry) => `${entry.producer} (${departure(entry)})`).join(", ")),
    deleted.length > 0 && muted("Recently deleted channels: ", deleted.map((entry) => `${entry.name} (${ago(entry.deleted_ms)})`).join(", ")));
}
