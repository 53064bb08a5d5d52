// The views of the cluster's health, and the login.

import { incompleteBanner } from "./channels.js";
import { h } from "./dom.js";
import { ago, bytes, compareText, count, duration, number, utc } from "./format.js";
import { memberLink } from "./links.js";
import { banner, field, gapBanner, link, loading, MAX_CONTACT_AGE_MS, missingBanner, muted, pendingNsqds, strandedBanner, strandedNsqds, tag, withCode } from "./widgets.js";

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

export const isBehind = (status) => status.staleness_ms >= MAX_CONTACT_AGE_MS;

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
    return healthyBadge(state);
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

/** The badge of a cluster whose members have no problem. It is green only if no declared channel misses messages. */
function healthyBadge({ gaps, gapsError }) {
  if (gaps?.length > 0) {
    return { severity: "warning", label: "channels missing" };
  }
  return { severity: gaps && !gapsError ? "good" : "neutral", label: gapsError ? "channels unknown" : "members healthy" };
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
  const exception = strandedNsqds(state) ? ", except for the nsqds whose members are all away" : "";
  const works = areWritesAffected
    ? `The cluster has a quorum and lookups still work${exception}, but some registrations may be delayed or refused.`
    : `The cluster has a quorum, so lookups and registrations still work${exception}.`;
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
    strandedBanner(state),
    missingBanner(state),
    gapBanner(state),
    incompleteBanner(state),
    h("div", {}, status.repair_warnings?.map((warning) => banner("warning", h("strong", {}, "Warning: "), withCode(warning)))),
    h("div", {}, isAllClear && banner("good", `All members are up to date.${members.length === 1 ? " A single member is not replicated." : ""}`)),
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

/** The registry counts hidden nsqds, but not those that are not committed. With the list of nsqds, it is the reverse. */
function nsqdCount(state) {
  const pending = pendingNsqds(state).length;
  const hidden = strandedNsqds(state)?.hidden.count ?? 0;
  const part = (size, label) => size > 0 && [" ", tag("warning", `${number(size)} ${label}`)];
  return [number(pending > 0 ? state.nsqds.length + hidden : state.status.producers), part(pending, "pending"), part(hidden, "hidden")];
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
export function memberTags(names) {
  if (!names) {
    return "…";
  }
  return names.length > 0 ? names.toSorted(compareText).map((name) => [tag("neutral", name), " "]) : tag("warning", "none");
}
