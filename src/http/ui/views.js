// The views. Each view is a function from `state`, which holds the latest responses, to DOM elements.

import { h } from "./dom.js";
import { address, ago, bytes, compareText, count, duration, escapeInvisible, number, utc } from "./format.js";
import { memberLink, statsLink } from "./links.js";
import { PAGE_SIZE, table } from "./table.js";

/** A secondary table gets a filter when it has at least this many rows. */
const MIN_ROWS_FOR_FILTER = 10;

/** The maximum number of nsqds that a row of the topic list names. */
const MAX_NSQDS_PER_ROW = 3;

/** If their addresses have more characters than this in total, the row names only the first nsqd. */
const MAX_ADDRESS_CHARS_PER_ROW = 48;

/** The maximum number of channels that a row of the topic list names, because they match the filter. */
const MAX_CHANNELS_PER_ROW = 5;

/** The maximum number of deleted or missing names that a banner lists. */
const MAX_MISSING_NAMES = 5;

/** A member counts as up to date, or as reachable, if the last contact is more recent than this. */
const MAX_CONTACT_AGE_MS = 3000;

const link = (href, ...children) => h("a", { href }, ...children);
const route = (...segments) => `#/${segments.map(encodeURIComponent).join("/")}`;
const topicLink = (name) => link(route("topics", name), name);
const nsqdLink = (nsqdAddress) => link(route("nsqds", nsqdAddress), hostAndPort(nsqdAddress));
const muted = (...children) => h("p", { class: "muted" }, ...children);
const loading = (what) => muted(`Loading ${what}…`);
const breadcrumb = (href, name) => h("p", { class: "breadcrumb" }, link(href, name));
const tag = (severity, text) => h("span", { class: `tag ${severity}` }, text);
const banner = (severity, ...children) => h("div", { class: `banner ${severity}` }, ...children);
const field = (label, value, severity) => h("div", { class: severity }, h("dt", {}, label), h("dd", {}, value));
const listingTag = (isListed) => (isListed ? tag("good", "listed") : tag("warning", "hidden"));
const pendingTag = (isPending) => isPending && [" ", tag("warning", "pending")];

/** Isolates the host, so that a right-to-left host name does not move the port. */
function hostAndPort(text) {
  const colon = text.lastIndexOf(":");
  return [h("bdi", { dir: "ltr" }, text.slice(0, colon)), h("span", { class: "port" }, text.slice(colon))];
}

/** Renders the `quoted` parts of a server message as code. Not for messages that contain an nsqd's address. */
function withCode(message) {
  return message.split(/`([^`]+)`/).map((part, index) => (index % 2 === 1 ? h("code", {}, part) : part));
}

/** The entries of /nsqds with a pending registration. The entries are out of date once nothing is pending. */
function pendingNsqds({ status, nsqds = [] }) {
  return status?.pending_registrations > 0 ? nsqds.filter((nsqd) => nsqd.pending) : [];
}

/** Whether a set declares a name that was deleted. */
const isMissing = ({ set, listed }) => Boolean(set) && !listed;

const andMore = (total, shown) => total > shown && ` and ${number(total - shown)} more`;

/** In the view of a topic, keeps only the entries of that topic. */
const ofTopic = (entries, topicName) => entries.filter((entry) => topicName === undefined || entry.topic === topicName);

/**
 * Warns of declared names that were deleted. They need the whole file: if channels were created one by one, the first would
 * take all waiting messages.
 */
function missingBanner({ pins = [], topicName }) {
  const missing = ofTopic(pins, topicName).filter(isMissing);
  const names = missing.slice(0, MAX_MISSING_NAMES)
    .map(({ topic: name, channel, set }) => `${channel ? `channel ${channel} of` : "topic"} ${name} (set ${set})`);
  return h("div", {}, missing.length > 0 && banner("warning",
    h("strong", {}, "Declared, but deleted: "), names.join(", "), andMore(missing.length, names.length),
    withCode(". To restore a name, run `raftlookupd apply --on-nsqds` with the set's file. "),
    withCode("If the deletion was intended, remove the name from the file, and apply the file with `--prune`.")));
}

/** The command that closes a gap. A declared name needs no quotes, but can look like a flag. */
function gapCommand({ topic: name, channel }) {
  const separator = name.startsWith("-") || channel.startsWith("-") ? "-- " : "";
  return h("code", { class: "command" }, `raftlookupd channel create --on-nsqds ${separator}${name} ${channel}`);
}

/** Warns of the declared channels that nsqds lack. */
function gapBanner({ gaps = [], topicName }) {
  const shown = ofTopic(gaps, topicName);
  const describe = (gap) => h("li", {},
    `channel ${gap.channel} of ${gap.topic} is missing on ${count(gap.nsqds, "nsqd")}: ${gap.examples.join(", ")}`,
    andMore(gap.nsqds, gap.examples.length), gapCommand(gap));
  return h("div", {}, shown.length > 0 && banner("warning",
    h("strong", {}, "Declared channels can miss messages. "),
    withCode("Create each with its command. If a gap returns, run `raftlookupd doctor`."),
    h("ul", {}, shown.slice(0, MAX_MISSING_NAMES).map(describe),
      shown.length > MAX_MISSING_NAMES && h("li", {}, andMore(shown.length, MAX_MISSING_NAMES)))));
}

/** Marks an nsqd with the channels that it lacks. A gap names at most ten of its nsqds, and the banner counts the rest. */
function gapTag(gaps, nsqdAddress) {
  const isThisNsqd = (example) => example.replace(/^\[(.*)\]:/, "$1:") === nsqdAddress;
  const own = gaps.filter((gap) => gap.examples.some(isThisNsqd));
  return own.length > 0 && [" ", tag("warning", `lacks ${own.length === 1 ? own[0].channel : count(own.length, "channel")}`)];
}

// Cluster health

const hasAlarm = (member, health) => health.alarms.some((alarm) => alarm.member === member.name);

/** The time since a member last replied to this member. */
const ownContactMs = (member, status) => status.members.find(({ id }) => id === member.id)?.last_contact_ms ?? null;

/** Whether a member responds, but acknowledges no entries because of an alarm such as a full disk. */
function isStalled(member, health, status) {
  const responds = member.id === status.id || (ownContactMs(member, status) ?? Infinity) < MAX_CONTACT_AGE_MS;
  return member.heard === false && responds && hasAlarm(member, health);
}

/** Whether failed members have used up the failure tolerance. */
function isQuorumAtRisk(health) {
  return health.failure_tolerance === 0 && (!health.quorum || health.members.some((member) => member.heard === false));
}

/** The time since the last contact with a member: the leader's contact or, without a leader, this member's own. */
function lastContactMs(member, status) {
  return member.heard_ms ?? ownContactMs(member, status);
}

function isReachable(member, health, status) {
  if (member.id === status.id || isStalled(member, health, status)) {
    return true;
  }
  return health.quorum ? member.heard !== false : (lastContactMs(member, status) ?? Infinity) < MAX_CONTACT_AGE_MS;
}

const isBehind = (status) => status.staleness_ms >= MAX_CONTACT_AGE_MS;

function unreachableMembers({ health, status }) {
  const members = health && status ? health.members.filter((member) => !isReachable(member, health, status)) : [];
  return members.map(({ name }) => name).sort(compareText);
}

/**
 * Returns the header's badge (`severity` and `label`) and the banner that all views share (`summary` and `details`).
 * The severity is "critical" if the quorum or the connection is lost, and "warning" if the cluster still works.
 */
export function clusterSummary(state, isClusterView, needsToken) {
  const { health, status, healthError } = state;
  const summary = (title, text) => [h("strong", {}, title), " ", text];
  if (needsToken) {
    return { severity: "neutral", label: "token required" };
  }
  if (healthError?.message === "LOADING") {
    return {
      severity: "warning",
      label: "starting",
      summary: summary("This member is starting.", "It does not serve lookups yet. Other members may be working normally."),
      details: healthError.reason && h("ul", {}, h("li", {}, withCode(healthError.reason))),
    };
  }
  if (healthError) {
    return {
      severity: "critical",
      label: "disconnected",
      summary: summary("Cannot get this member's status.", "The data below may be out of date. Try the web UI of another member."),
      details: healthError.reason && h("ul", {}, h("li", {}, withCode(healthError.reason))),
    };
  }
  if (!health || !status) {
    return { severity: "neutral", label: "connecting" };
  }
  const problems = [...health.complaints, ...health.warnings, ...health.notices];
  if (status.pending_registrations > 0) {
    problems.push(`this member has ${count(status.pending_registrations, "pending registration")}, which other members may not list`);
  }
  if (problems.length === 0) {
    return { severity: "good", label: "healthy" };
  }
  const details = isClusterView
    ? h("ul", {}, problems.map((problem) => h("li", {}, withCode(problem))))
    : link("#/", "Show details");
  if (!health.quorum) {
    const text = "Lookups still work, but may be out of date: this member serves its last known state, plus the nsqds "
      + "that are connected to it. No changes can be committed until it reaches a majority of the members.";
    return { severity: "critical", label: "no quorum", summary: summary("No quorum.", text), details };
  }
  const label = health.healthy ? "warning" : "degraded";
  return { severity: "warning", label, summary: summary(warningTitle(state), whatStillWorks(state)), details };
}

function warningTitle(state) {
  const names = unreachableMembers(state);
  if (names.length === 0) {
    return "The cluster needs attention.";
  }
  return names.length === 1 ? `Member ${names[0]} is unreachable.` : `Members ${names.join(", ")} are unreachable.`;
}

/** The alarms that affect neither lookups nor registrations. */
const BACKGROUND_ALARMS = ["backups_fail", "file_unusable", "name_unresolved"];

function whatStillWorks(state) {
  const { health, status } = state;
  const areWritesAffected = status.read_only || status.pending_registrations > 0 || health.writes_slow
    || health.alarms.some((alarm) => !BACKGROUND_ALARMS.includes(alarm.type));
  const works = areWritesAffected
    ? "The cluster has a quorum and lookups still work, but some registrations may be delayed or refused."
    : "The cluster has a quorum, so lookups and registrations still work.";
  const text = isBehind(status) ? `${works} Lookups at this member may be out of date.` : works;
  return isQuorumAtRisk(health) ? `${text} If one more voter fails, the quorum is lost.` : text;
}

/** The form that replaces every view while the member requires a token. */
export function login(errorCode, hasToken) {
  const error = errorCode === "FORBIDDEN" ? "That token does not have the read scope." : "That token is invalid or has expired.";
  return h("form", { id: "login" },
    h("h1", {}, "Sign in"),
    h("p", {}, "This member requires a token with the ", h("code", {}, "read"), " scope."),
    h("div", {},
      // Loopback counts as secure, as HTTPS does.
      !isSecureContext && banner("warning", h("strong", {}, "This connection is not encrypted. "),
        "Others on the network can read a token that you enter here. Open the member's HTTPS port instead, usually 4163."),
      hasToken && h("p", { class: "banner critical", role: "alert" }, error)),
    h("label", {}, "Token", h("input", { name: "token", type: "password", required: true, autocomplete: "off" })),
    h("button", {}, "Sign in"),
    muted("The token is kept only until you close or reload this page."));
}

const ALARM_NAMES = {
  no_space: "disk almost full (read-only)",
  no_memory: "memory almost full (read-only)",
  leader_no_space: "leader's disk or memory almost full",
  disk_hangs: "disk sync hangs",
  state_differs: "registry differs from other members",
  settings_differ: "settings differ from other members",
  writes_slow: "slow writes",
  backups_fail: "scheduled backups fail",
  file_unusable: "a file is damaged or cannot be loaded",
  reads_fail: "reads fail",
  writes_fail: "write check fails",
  name_unresolved: "the name of a peer does not resolve",
  rolled_back: "restored from an older copy",
  forked: "the cluster has continued from older copies",
};

/** The members, the size of the registry, and the state of this member. */
export function cluster(state) {
  const { health, status, healthError, backupTime } = state;
  if (!health || !status) {
    return [h("h1", {}, "Cluster"), loading("the cluster")];
  }
  const members = health.members.toSorted((a, b) => compareText(a.name, b.name));
  const unreachable = unreachableMembers(state).length;
  const severity = health.quorum ? "warning" : "critical";
  const tolerance = healthError ? null : health.failure_tolerance;
  const alarms = health.alarms.filter((alarm) => alarm.member === status.name).map((alarm) => alarm.type);
  const isUpToDate = !isBehind(status);
  const pending = status.pending_registrations;
  const isAllClear = health.healthy && !healthError && health.warnings.length + health.notices.length === 0
    && pending === 0;
  return [
    h("h1", {}, "Cluster"),
    h("div", {}, isAllClear && banner("good", `Healthy: all members are up to date.${members.length === 1 ? " A single member is not replicated." : ""}`)),
    missingBanner(state),
    gapBanner(state),
    h("div", {}, status.repair_warnings?.map((warning) => banner("warning", h("strong", {}, "Warning: "), withCode(warning)))),
    h("dl", { class: "stats" },
      field("Leader", members.find((member) => member.leader)?.name ?? "none", !health.quorum && "critical"),
      field("Members up", healthError ? "unknown" : `${members.length - unreachable} of ${members.length}`, unreachable > 0 && severity),
      field("Failure tolerance", tolerance ?? "unknown", isQuorumAtRisk(health) && severity),
      field("Topics", number(status.topics)),
      field("Channels", number(status.channels)),
      field("nsqds", nsqdCount(state))),
    h("h2", {}, "Members"),
    h("ul", { class: "members" }, members.map((member) => memberCard(member, state))),
    h("h2", {}, "This member"),
    h("dl", { class: "details" },
      field("Name", status.name),
      field("Version", `${status.version} (${status.commit})`),
      field("Registry", isUpToDate ? "up to date" : `up to ${duration(status.staleness_ms)} behind`, !isUpToDate && severity),
      field("Pending registrations", pending > 0 ? `${number(pending)} (served by this member, but not committed)` : "none", pending > 0 && "warning"),
      field("Repairs of channels", status.repairs ? "on" : "off", !status.repairs && "warning"),
      field("Slowest recent write", slowestWrite(health), health.writes_slow && "warning"),
      field("Alarms", alarms.map((type) => ALARM_NAMES[type] ?? type).join(", ") || "none", alarms.length > 0 && "warning"),
      field("Free disk space", bytes(status.disk_free_bytes), alarms.includes("no_space") && "warning"),
      field("Last scheduled backup", lastBackup(backupTime)),
      field("Applied log index", number(status.applied_index)),
      field("Registry hash", h("code", {}, status.state_hash.slice(0, 16)))),
  ];
}

/** The registry does not count an nsqd that is not committed, but the list of nsqds has it. */
function nsqdCount(state) {
  const pending = pendingNsqds(state).length;
  return pending > 0 ? [number(state.nsqds.length), " ", tag("warning", `${number(pending)} pending`)] : number(state.status.producers);
}

function slowestWrite({ slowest_write_ms: millis, writes_slow: isSlow }) {
  return millis === null ? "no writes yet" : `${number(millis)} ms${isSlow ? " (too slow)" : ""}`;
}

function lastBackup(time) {
  if (time === undefined || time === null) {
    return "unknown";
  }
  return time === 0 ? "none on this member" : `${utc(time)} UTC (${ago(Math.max(Date.now() - time, 0))})`;
}

function memberCard(member, { health, status, healthError }) {
  const isLocal = member.id === status.id;
  const severity = isReachable(member, health, status) ? "good" : health.quorum ? "warning" : "critical";
  const role = member.leader ? "leader" : member.role;
  const contactMs = isStalled(member, health, status) ? ownContactMs(member, status) : lastContactMs(member, status);
  const isContactShown = !member.leader && !(isLocal && contactMs === null);
  // While this member does not respond, its last report says nothing about who is reachable now.
  const reachability = healthError ? tag("neutral", "state unknown") : tag(severity, severity === "good" ? "reachable" : "unreachable");
  const isAlarmed = severity === "good" && hasAlarm(member, health);
  return h("li", { class: `member ${healthError ? "neutral" : isAlarmed ? "warning" : severity}` },
    h("h3", {}, isLocal ? [member.name, " ", h("small", {}, "this member")] : memberLink(member.id, status, "", member.name)),
    h("p", {}, tag(member.leader ? "leader" : "neutral", role), " ", reachability, isAlarmed && [" ", tag("warning", "alarm")]),
    h("dl", {},
      field("Last contact", !isContactShown ? "–" : healthError || contactMs === null ? "unknown" : ago(contactMs)),
      field("Replication lag", member.lag === null ? "unknown" : count(member.lag, "entry", "entries")),
      field("Version", member.version ?? "unknown"),
      field("Peer address", status.members.find(({ id }) => id === member.id)?.peer_address.replace(/.*:0$/, "none") ?? "unknown")));
}

/** The names of the members that an nsqd is connected to. */
function memberTags(names) {
  if (!names) {
    return "…";
  }
  return names.length > 0 ? names.toSorted(compareText).map((name) => [tag("neutral", name), " "]) : tag("warning", "none");
}

// Topics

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
  const { topics: names, nodes, channelsByTopic, gaps = [] } = state;
  if (!names) {
    return [h("h1", {}, "Topics"), loading("topics")];
  }
  const exemptionsOf = exemptionLookup(state);
  const pendingTopics = new Map(pendingNsqds(state).map((nsqd) => [address(nsqd), new Set(nsqd.pending_topics)]));
  const isPendingAt = (node, name) => pendingTopics.get(address(node))?.has(name);
  const pendingCount = ({ name, nsqds }) => nsqds.filter((node) => isPendingAt(node, name)).length;
  const channelsOf = (name) => channelsByTopic?.get(name) ?? [];
  const topicsWithGaps = new Set(gaps.map((gap) => gap.topic));
  const nameAndMatches = ({ name }, query) => {
    const matches = query ? channelsOf(name).filter((channel) => channel.toLowerCase().includes(query)) : [];
    const shown = matches.slice(0, MAX_CHANNELS_PER_ROW);
    return [topicLink(name), shown.length > 0 && h("small", { class: "muted" }, shown.join(", "), andMore(matches.length, shown.length))];
  };
  const stateTags = (entry) => [
    entry.nsqds.length > 0 ? tag("good", "in use") : tag("neutral", "idle"),
    pendingCount(entry) > 0 && [" ", tag("warning", `${number(pendingCount(entry))} pending`)],
    topicsWithGaps.has(entry.name) && [" ", tag("warning", "gap")],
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
    h("div", {}, state.channelsError && muted(`The channels cannot be loaded (${state.channelsError}), so the filter may miss some.`)),
    table(topicsWithNsqds(names, nodes), {
      id: "topics",
      caption: "Topics",
      noun: "topic",
      empty: "No topics are registered.",
      sortBy: "Topic",
      searchText: ({ name }) => `${name}\n${channelsOf(name).join("\n")}`,
      filterLabel: "Filter topics and channels",
      states: {
        idle: ({ nsqds }) => Boolean(nodes) && nsqds.length === 0,
        "pinned or declared": ({ name }) => exemptionsOf(name).length > 0,
        "with pending nsqds": (entry) => pendingCount(entry) > 0,
        "with tombstones": ({ tombstones }) => tombstones > 0,
      },
      columns: [
        { label: "Topic", cell: nameAndMatches, sortKey: ({ name }) => name },
        { label: "State", cell: (entry) => (nodes ? stateTags(entry) : "…") },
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
  const hidden = explanation?.producers.filter((producer) => !producer.listed).length;
  return [
    heading,
    h("dl", { class: "stats" },
      field("Listed nsqds", number(lookup.producers.length)),
      field("Hidden nsqds", explanation ? number(hidden) : "…", hidden > 0 && "warning"),
      field("Channels", number(lookup.channels.length))),
    h("h2", {}, "Channels"),
    channelList(lookup.channels, gaps),
    h("h2", {}, "nsqds"),
    explanation ? producerTable(state, gaps) : loading("nsqds"),
    h("form", { id: "explain" },
      h("label", {}, "Is an nsqd missing? Enter its address to find out why.",
        h("input", { name: "nsqd", required: true, placeholder: "host:4150", autocomplete: "off", spellcheck: "false" })),
      h("button", {}, "Explain")),
    recentEvents(state),
  ];
}

function channelList(channels, gaps) {
  const lacking = new Map(gaps.map((gap) => [gap.channel, gap.nsqds]));
  const label = (name) => [name, lacking.has(name) && [" ", tag("warning", `missing on ${count(lacking.get(name), "nsqd")}`)]];
  if (channels.length > 0 && channels.length <= PAGE_SIZE) {
    return h("ul", { class: "channels" }, channels.map((name) => h("li", {}, label(name))));
  }
  return table(channels, {
    id: "channels",
    caption: "Channels",
    noun: "channel",
    empty: "This topic has no channels.",
    sortBy: "Channel",
    searchText: (name) => name,
    minItemsForFilter: 1,
    columns: [{ label: "Channel", cell: label, sortKey: (name) => name }],
  });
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

// nsqds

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
  const { nsqdAddress, nodes, gaps = [] } = state;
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
    gapBanner(state),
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

// Events

const TIME_COLUMN = { label: "Time (UTC)", cell: (event) => h("time", {}, utc(event.at_ms)) };
const EVENT_COLUMN = { label: "Event", cell: (event) => event.summary };

function gapNotes({ events, eventGaps: { isFull, omittedAt, evictedBefore } }) {
  return h("div", {},
    isFull && muted(`Only the newest ${count(events.length, "event")} are shown.`),
    omittedAt && muted(`Events may be missing: the history omitted part of a burst of changes, most recently at ${utc(omittedAt)} UTC.`),
    evictedBefore && muted(`Events before ${utc(evictedBefore)} UTC may be missing: the history is full, and drops older events.`));
}

function recentEvents(state) {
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

// Idle names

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
  const reason = (pin) => [exemption(pin), isMissing(pin) && [" ", tag("warning", "missing")]];
  const retention = idleNames.retention_ms === null
    ? "They are kept indefinitely."
    : `They are removed after ${duration(idleNames.retention_ms)}, unless they are pinned or declared.`;
  return [
    heading,
    missingBanner(state),
    muted(`Topics and channels are idle when no nsqd has registered them, and appear here within a minute. ${retention}`),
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

// Explain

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
