// The view that explains why an nsqd is listed or not.

import { h } from "./dom.js";
import { ago, compareText } from "./format.js";
import { memberLink } from "./links.js";
import { table } from "./table.js";
import { banner, breadcrumb, hostAndPort, loading, pendingTag, route, tag, withCode } from "./widgets.js";

/** Why a topic lists or hides one nsqd, and that nsqd's connections. */
export function explain(state) {
  const { topicName, nsqdAddress, explanation, explainError } = state;
  const producer = explanation?.producers[0];
  const heading = [
    breadcrumb(route("topics", topicName), topicName),
    h("h1", {}, hostAndPort(nsqdAddress), pendingTag(producer?.pending)),
  ];
  if (explainError) {
    return [heading, banner("warning", withCode(explainError))];
  }
  if (!producer) {
    return [heading, loading("the explanation")];
  }
  return [
    heading,
    banner(producer.listed && !producer.pending ? "good" : "warning", `${producer.summary}.`),
    connectionTable(producer.members, state),
  ];
}

const HIDDEN_REASONS = {
  not_registered: "topic not registered",
  inactive: "no recent ping",
  member_away: "member unreachable",
  member_removed: "member removed",
};

function connectionTable(connections, state) {
  const { topicName, nsqdAddress, status } = state;
  const stateTag = ({ hidden, away_ms: awayMs }) => {
    const problem = hidden ?? (awayMs !== null && "member_away");
    return problem ? tag("warning", HIDDEN_REASONS[problem] ?? problem) : tag("good", "active");
  };
  const lastPing = ({ id, name, inherited, heard_ms: heardMs }) => {
    if (inherited) {
      return "none since the member restarted";
    }
    if (heardMs !== null) {
      return ago(heardMs);
    }
    // Pings are not replicated, so only the member that receives them knows.
    return status ? memberLink(id, status, route("explain", topicName, nsqdAddress), `see member ${name}`) : "…";
  };
  return table(connections.toSorted((a, b) => compareText(a.name, b.name)), {
    id: "connections",
    caption: "Connections of this nsqd",
    noun: "connection",
    empty: "This nsqd has no registered connections.",
    columns: [
      { label: "Member", cell: ({ name }) => name },
      { label: "Source address", cell: (connection) => connection.remote_address },
      { label: "Connected", cell: (connection) => ago(connection.connected_ms) },
      { label: "Last ping", cell: lastPing },
      { label: "State", cell: stateTag },
    ],
  });
}
