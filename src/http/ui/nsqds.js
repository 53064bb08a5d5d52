// The views of all nsqds, and of one.

import { memberTags } from "./cluster.js";
import { h } from "./dom.js";
import { recentEvents } from "./events.js";
import { address, count, number } from "./format.js";
import { statsLink } from "./links.js";
import { table } from "./table.js";
import { banner, breadcrumb, field, gapBanner, gapTag, hostAndPort, link, listingTag, loading, MIN_ROWS_FOR_FILTER, nsqdLink, ofTopic, pendingTag, route, strandedBanner, tag, topicLink } from "./widgets.js";

/** Returns a function that gives the entry of /nsqds for an entry of /nodes, or undefined if it is not known yet. */
function nsqdLookup({ nsqds }) {
  const key = (nsqd) => `${address(nsqd)}:${nsqd.http_port}`;
  const byKey = new Map(nsqds?.map((nsqd) => [key(nsqd), nsqd]));
  return (node) => byKey.get(key(node));
}

/** All connected nsqds. */
export function nsqds(state) {
  const { nodes, gaps = [] } = state;
  if (!nodes) {
    return [h("h1", {}, "nsqds"), loading("nsqds")];
  }
  const nsqdOf = nsqdLookup(state);
  const membersOf = (node) => nsqdOf(node)?.members;
  const memberCount = (node) => membersOf(node)?.length;
  const tombstones = (node) => node.tombstones.filter(Boolean).length;
  return [
    h("h1", {}, "nsqds"),
    strandedBanner(state),
    gapBanner(state),
    table(nodes, {
      id: "nsqds",
      caption: "Connected nsqds",
      noun: "nsqd",
      empty: "No nsqds are connected.",
      sortBy: "nsqd",
      searchText: (node) => `${address(node)} ${node.hostname}`,
      states: {
        pending: (node) => nsqdOf(node)?.pending,
        "with tombstones": (node) => tombstones(node) > 0,
        "with fewer than 2 members": (node) => memberCount(node) < 2,
      },
      columns: [
        {
          label: "nsqd",
          cell: (node) => [nsqdLink(address(node)), pendingTag(nsqdOf(node)?.pending), gapTag(gaps, address(node))],
          sortKey: address,
        },
        { label: "Hostname", cell: (node) => node.hostname, sortKey: (node) => node.hostname },
        { label: "Members", cell: (node) => memberTags(membersOf(node)), sortKey: (node) => memberCount(node) ?? 0 },
        { label: "Version", cell: (node) => node.version, sortKey: (node) => node.version },
        { label: "HTTP port", cell: (node) => statsLink(node.broadcast_address, node.http_port) },
        { label: "Topics", numeric: true, cell: (node) => number(node.topics.length), sortKey: (node) => node.topics.length },
        { label: "Tombstones", cell: (node) => (tombstones(node) > 0 ? tag("warning", count(tombstones(node), "topic")) : "none"), sortKey: tombstones },
      ],
    }),
  ];
}

/** One nsqd and its topics. */
export function nsqd(state) {
  const { nsqdAddress, nodes, nsqdGaps: gaps = [] } = state;
  const node = nodes?.find((candidate) => address(candidate) === nsqdAddress);
  const { members, pending, pending_topics: pendingNames } = (node && nsqdLookup(state)(node)) ?? {};
  const heading = [breadcrumb("#/nsqds", "nsqds"), h("h1", {}, hostAndPort(nsqdAddress), pendingTag(pending))];
  if (!nodes) {
    return [heading, loading("the nsqd")];
  }
  if (!node) {
    const advice = ["To find out why, open one of its ", link("#/topics", "topics"), "."];
    return [heading, banner("warning", "This nsqd is not connected. ", advice), recentEvents(state)];
  }
  const pendingTopics = new Set(pendingNames);
  return [
    heading,
    h("div", {}, pending && banner("warning", "Some registrations of this nsqd are not committed yet, so other members may not list them.")),
    gapBanner({ gaps }),
    h("dl", { class: "details" },
      field("Hostname", node.hostname),
      field("Members", memberTags(members)),
      field("Version", node.version),
      field("HTTP address", statsLink(node.broadcast_address, node.http_port, `${node.broadcast_address}:${node.http_port}`)),
      field("Topics", number(node.topics.length))),
    h("h2", {}, "Topics"),
    table(node.topics.map((name, index) => ({ name, isListed: !node.tombstones[index] })), {
      id: "topics",
      caption: "Topics of this nsqd",
      noun: "topic",
      empty: "This nsqd has not registered any topics.",
      sortBy: "Topic",
      searchText: ({ name }) => name,
      minItemsForFilter: MIN_ROWS_FOR_FILTER,
      columns: [
        { label: "Topic", cell: ({ name }) => topicLink(name), sortKey: ({ name }) => name },
        {
          label: "State",
          cell: ({ name, isListed }) => [listingTag(isListed), pendingTag(pendingTopics.has(name)), gapTag(ofTopic(gaps, name), nsqdAddress)],
          sortKey: ({ isListed }) => Number(isListed),
        },
        { label: "Reason", cell: ({ name }) => link(route("explain", name, nsqdAddress), "Explain") },
      ],
    }),
    recentEvents(state),
  ];
}
