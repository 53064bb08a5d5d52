// The view of the names without nsqds.

import { h } from "./dom.js";
import { duration } from "./format.js";
import { table } from "./table.js";
import { isMissing, loading, MIN_ROWS_FOR_FILTER, missingBanner, muted, tag, topicLink } from "./widgets.js";

/** Topics and channels that have no nsqd, and those that are exempt from expiry. */
export function idle(state) {
  const { idleNames } = state;
  const heading = h("h1", {}, "Idle topics and channels");
  if (!idleNames) {
    return [heading, loading("idle topics and channels")];
  }
  const common = {
    noun: "name",
    searchText: ({ topic, channel }) => `${topic} ${channel ?? ""}`,
    minItemsForFilter: MIN_ROWS_FOR_FILTER,
  };
  const nameColumns = [
    { label: "Topic", cell: ({ topic }) => topicLink(topic), sortKey: ({ topic }) => topic },
    { label: "Channel", cell: ({ channel }) => channel ?? "–", sortKey: ({ channel }) => channel ?? "" },
  ];
  const exemption = ({ set }) => (set ? `declared by ${set}` : "pinned");
  const reason = (pin) => [exemption(pin), isMissing(pin) && [" ", tag("warning", "deleted")]];
  const retention = idleNames.retention_ms === null
    ? "They are kept indefinitely."
    : `They are removed after ${duration(idleNames.retention_ms)}.`;
  return [
    heading,
    missingBanner(state),
    muted("Topics and channels become idle within a minute if no nsqd has them, unless they are pinned or declared. ", retention),
    table(idleNames.idle, {
      ...common,
      id: "idle",
      caption: "Idle topics and channels",
      empty: "No topics or channels are idle.",
      sortBy: "Idle for",
      descending: true,
      columns: [
        ...nameColumns,
        { label: "Idle for", cell: (entry) => duration(entry.idle_ms), sortKey: (entry) => entry.idle_ms },
        { label: "Removed", cell: (entry) => (entry.left_ms === null ? "never" : `in ${duration(entry.left_ms)}`) },
      ],
    }),
    h("h2", {}, "Pinned and declared"),
    table(idleNames.pinned, {
      ...common,
      id: "pinned",
      caption: "Pinned and declared topics and channels",
      empty: "No topics or channels are pinned or declared.",
      sortBy: "Topic",
      columns: [...nameColumns, { label: "Reason", cell: reason, sortKey: exemption }],
    }),
    idleNames.more && muted("These lists are incomplete, because the member limits the size of its response."),
  ];
}
