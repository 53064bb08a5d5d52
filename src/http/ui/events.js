// The view of the history.

import { h } from "./dom.js";
import { count, utc } from "./format.js";
import { table } from "./table.js";
import { loading, muted, nsqdLink, topicLink } from "./widgets.js";

const TIME_COLUMN = { label: "Time (UTC)", cell: (event) => h("time", {}, utc(event.at_ms)) };
const EVENT_COLUMN = { label: "Event", cell: (event) => event.summary };

function gapNotes({ events, eventGaps: { isFull, omittedAt, evictedBefore } }) {
  return h("div", {},
    isFull && muted(`Only the newest ${count(events.length, "event")} are shown.`),
    omittedAt && muted(`Events may be missing: the history omitted part of a burst of changes, most recently at ${utc(omittedAt)} UTC.`),
    evictedBefore && muted(`Events before ${utc(evictedBefore)} UTC may be missing: the history is full, and drops older events.`));
}

export function recentEvents(state) {
  const { events } = state;
  return events && [
    h("h2", {}, "Recent events"),
    gapNotes(state),
    table(events, {
      id: "events",
      caption: "Recent events",
      noun: "event",
      empty: "There are no recent events.",
      columns: [TIME_COLUMN, EVENT_COLUMN],
    }),
  ];
}

/** The event history, newest first. */
export function events(state) {
  if (!state.events) {
    return [h("h1", {}, "Events"), loading("events")];
  }
  // A backslash means that the server has escaped the address, so a link would not find the nsqd.
  const subject = ({ topic, producer }) => (topic ? topicLink(topic) : producer && !producer.includes("\\") && nsqdLink(producer));
  return [
    h("h1", {}, "Events"),
    gapNotes(state),
    table(state.events, {
      id: "events",
      caption: "Events",
      noun: "event",
      empty: "There are no events yet.",
      sortBy: TIME_COLUMN.label,
      descending: true,
      searchText: (event) => event.summary,
      states: {
        "by HTTP clients": (event) => event.by === "http",
        "by nsqds": (event) => event.by === "nsqd",
        "by members": (event) => event.by === "member" || event.by === "leader",
      },
      columns: [{ ...TIME_COLUMN, sortKey: (event) => event.id }, EVENT_COLUMN, { label: "Topic or nsqd", cell: subject }],
    }),
  ];
}
