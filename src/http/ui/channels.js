// The channels of a topic with their coverage, and the view of one channel.

import { h } from "./dom.js";
import { count, number, withoutBrackets } from "./format.js";
import { table } from "./table.js";
import { banner, breadcrumb, createCommand, field, link, loading, MIN_ROWS_FOR_FILTER, muted, nsqdLink, ofTopic, route, tag } from "./widgets.js";

const isEphemeral = ({ name }) => name.endsWith("#ephemeral");

/** Whether a durable channel misses messages. An ephemeral channel exists only where its consumers are connected. */
export const isIncomplete = (channel) => channel.missing > 0 && !isEphemeral(channel);

export const INCOMPLETE_TOPICS_ROUTE = "#/topics?incomplete";

/** Counts the topics with incomplete channels, and links to their list. */
export function incompleteBanner({ channelsByTopic, channelsError }) {
  const topics = [...channelsByTopic?.values() ?? []].filter((channels) => channels.some(isIncomplete)).length;
  return h("div", {},
    topics > 0 && banner("warning",
      h("strong", {}, link(INCOMPLETE_TOPICS_ROUTE, `${count(topics, "topic has", "topics have")} missing channels.`)),
      " A channel gets no messages from the nsqds on which it is missing."),
    channelsError && muted(`The channels cannot be loaded (${channelsError}), so what this page says about them may be out of date.`));
}

/** The channels that a lookup lists, with their coverage if it is known. A pending channel has none yet. */
export function channelsWithCoverage({ lookup, coverage = [] }) {
  const byName = new Map(coverage.map((entry) => [entry.name, entry]));
  return lookup.channels.map((name) => byName.get(name) ?? { name });
}

function coverageTag(entry) {
  const { present, missing } = entry;
  if (present === undefined) {
    return "…";
  }
  if (present + missing === 0) {
    return tag("neutral", "no connected nsqds");
  }
  const text = `on ${number(present)} of ${count(present + missing, "nsqd")}`;
  if (isIncomplete(entry)) {
    return [tag("warning", text), present === 0 && [" ", tag("warning", "gets no messages")]];
  }
  return tag(missing === 0 ? "good" : "neutral", text);
}

/** Returns a function that says whether a channel of the current topic is declared, and by which sets. */
function declarationLookup({ pins, topicName }) {
  const setsByChannel = new Map();
  for (const { channel: name, set } of ofTopic(pins ?? [], topicName).filter((pin) => pin.set)) {
    setsByChannel.set(name, [...setsByChannel.get(name) ?? [], set]);
  }
  const describe = (sets) => (sets ? `declared by ${sets.join(", ")}` : "not declared");
  return ({ name }) => (pins ? describe(setsByChannel.get(name)) : "…");
}

const coverageErrorNote = ({ coverageError }) => h("div", {},
  coverageError && muted(`The coverage cannot be loaded (${coverageError}), so what this page says about it may be out of date.`));

/** The channels of the current topic, the incomplete ones first. */
export function channelTable(channels, state) {
  const declaration = declarationLookup(state);
  const missingLink = ({ name, missing }) => missing > 0 && link(route("topics", state.topicName, name), count(missing, "nsqd"));
  return [
    coverageErrorNote(state),
    table(channels, {
      id: "channels",
      caption: "Channels",
      noun: "channel",
      empty: "This topic has no channels.",
      sortBy: "Coverage",
      searchText: ({ name }) => name,
      minItemsForFilter: MIN_ROWS_FOR_FILTER,
      states: { missing: isIncomplete },
      columns: [
        { label: "Channel", cell: ({ name }) => name, sortKey: ({ name }) => name },
        { label: "Coverage", cell: coverageTag, sortKey: (entry) => (isIncomplete(entry) ? -entry.missing : 0) },
        { label: "Declaration", cell: declaration, sortKey: declaration },
        { label: "Missing on", cell: missingLink },
      ],
    }),
    h("div", {}, channels.some(isIncomplete) && muted("A channel gets messages only from the nsqds that have it.")),
  ];
}

/** One channel, and the nsqds that lack it. */
export function channel(state) {
  const { topicName, channelName, coverage } = state;
  const heading = [breadcrumb(route("topics", topicName), topicName), h("h1", {}, channelName), coverageErrorNote(state)];
  if (!coverage) {
    return [heading, loading("the channel")];
  }
  const [entry] = coverage;
  if (!entry) {
    return [heading, banner("neutral", "This channel does not exist.")];
  }
  return [
    heading,
    h("div", {}, isIncomplete(entry) && banner("warning",
      h("strong", {}, `This channel misses the messages of ${count(entry.missing, "nsqd")}. `),
      "Unless that is intended, create the channel there:",
      createCommand({ topic: topicName, channel: channelName }))),
    h("dl", { class: "details" }, field("Coverage", coverageTag(entry)), field("Declaration", declarationLookup(state)(entry))),
    h("h2", {}, "nsqds on which the channel is missing"),
    table(entry.missing_on.map(withoutBrackets), {
      id: "missing",
      caption: "nsqds that have the topic, but not the channel",
      noun: "nsqd",
      empty: "This channel is not missing on any connected nsqd.",
      sortBy: "nsqd",
      searchText: (nsqdAddress) => nsqdAddress,
      minItemsForFilter: MIN_ROWS_FOR_FILTER,
      columns: [{ label: "nsqd", cell: nsqdLink, sortKey: (nsqdAddress) => nsqdAddress }],
    }),
  ];
}
