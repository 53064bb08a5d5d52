// The small parts that several views share.

import { h } from "./dom.js";
import { count, duration, number, withoutBrackets } from "./format.js";

/** A secondary table gets a filter when it has at least this many rows. */
export const MIN_ROWS_FOR_FILTER = 10;

/** The maximum number of nsqds that a row of the topic list names. */
export const MAX_NSQDS_PER_ROW = 3;

/** If their addresses have more characters than this in total, the row names only the first nsqd. */
export const MAX_ADDRESS_CHARS_PER_ROW = 48;

/** The maximum number of channels that a row of the topic list names, because they match the filter. */
export const MAX_CHANNELS_PER_ROW = 5;

/** The maximum number of deleted or missing names that a banner lists. */
const MAX_MISSING_NAMES = 5;

/** A member counts as up to date, or as reachable, if the last contact is more recent than this. */
export const MAX_CONTACT_AGE_MS = 3000;

export const link = (href, ...children) => h("a", { href }, ...children);
export const route = (...segments) => `#/${segments.map(encodeURIComponent).join("/")}`;
export const topicLink = (name) => link(route("topics", name), name);
export const nsqdLink = (nsqdAddress) => link(route("nsqds", nsqdAddress), hostAndPort(nsqdAddress));
export const muted = (...children) => h("p", { class: "muted" }, ...children);
export const loading = (what) => muted(`Loading ${what}…`);
export const breadcrumb = (href, name) => h("p", { class: "breadcrumb" }, link(href, name));
export const tag = (severity, text) => h("span", { class: `tag ${severity}` }, text);
export const banner = (severity, ...children) => h("div", { class: `banner ${severity}` }, ...children);
export const field = (label, value, severity) => h("div", { class: severity }, h("dt", {}, label), h("dd", {}, value));
export const listingTag = (isListed) => (isListed ? tag("good", "listed") : tag("warning", "hidden"));
export const pendingTag = (isPending) => isPending && [" ", tag("warning", "pending")];

/** Isolates the host, so that a right-to-left host name does not move the port. */
export function hostAndPort(text) {
  const colon = text.lastIndexOf(":");
  return [h("bdi", { dir: "ltr" }, text.slice(0, colon)), h("span", { class: "port" }, text.slice(colon))];
}

/** Renders the `quoted` parts of a server message as code. Not for messages that contain an nsqd's address. */
export function withCode(message) {
  return message.split(/`([^`]+)`/).map((part, index) => (index % 2 === 1 ? h("code", {}, part) : part));
}

/** The entries of /nsqds with a pending registration. The entries are out of date once nothing is pending. */
export function pendingNsqds({ status, nsqds = [] }) {
  return status?.pending_registrations > 0 ? nsqds.filter((nsqd) => nsqd.pending) : [];
}

/** Whether a set declares a name that was deleted. */
export const isMissing = ({ set, listed }) => Boolean(set) && !listed;

export const andMore = (total, shown) => total > shown && ` and ${number(total - shown)} more`;

/** In the view of a topic, keeps only the entries of that topic. */
export const ofTopic = (entries, topicName) => entries.filter((entry) => topicName === undefined || entry.topic === topicName);

/**
 * Warns of declared names that were deleted. They need the whole file: if channels were created one by one, the first would
 * take all waiting messages.
 */
export function missingBanner({ pins = [], topicName }) {
  const missing = ofTopic(pins, topicName).filter(isMissing);
  const names = missing.slice(0, MAX_MISSING_NAMES)
    .map(({ topic: name, channel, set }) => `${channel ? `channel ${channel} of` : "topic"} ${name} (set ${set})`);
  return h("div", {}, missing.length > 0 && banner("warning",
    h("strong", {}, "Declared, but deleted: "), names.join(", "), andMore(missing.length, names.length),
    withCode(". To restore a name, run `raftlookupd apply --on-nsqds` with the set's file. "),
    withCode("If the deletion was intended, remove the name from the file, and apply the file with `--prune`.")));
}

/** The command that creates a channel on the nsqds. A name needs no quotes, but can look like a flag. */
export function createCommand({ topic: name, channel }) {
  const separator = name.startsWith("-") || channel.startsWith("-") ? "-- " : "";
  return h("code", { class: "command" }, `raftlookupd channel create --on-nsqds ${separator}${name} ${channel}`);
}

/** Warns of the declared channels that nsqds lack. */
export function gapBanner({ gaps = [], topicName }) {
  const shown = ofTopic(gaps, topicName);
  const describe = (gap) => h("li", {},
    `channel ${gap.channel} of ${gap.topic} is missing on ${count(gap.nsqds, "nsqd")}: ${gap.examples.join(", ")}`,
    andMore(gap.nsqds, gap.examples.length), createCommand(gap));
  return h("div", {}, shown.length > 0 && banner("warning",
    h("strong", {}, "Declared channels can miss messages. "),
    withCode("Create each with its command. If it goes missing again, run `raftlookupd doctor`."),
    h("ul", {}, shown.slice(0, MAX_MISSING_NAMES).map(describe),
      shown.length > MAX_MISSING_NAMES && h("li", {}, andMore(shown.length, MAX_MISSING_NAMES)))));
}

/** The nsqds whose members are all away; null if there are none, or if a member without a leader cannot know. */
export function strandedNsqds({ status }) {
  const stranded = status?.leader === null ? null : status?.stranded_nsqds;
  return stranded && stranded.listed.count + stranded.hidden.count > 0 ? stranded : null;
}

/** Warns of the nsqds whose members are all away, and of those that got another member only late. */
export function strandedBanner(state) {
  const stranded = strandedNsqds(state);
  const adopted = state.status?.adopted_nsqds;
  const headline = (group, singular, plural, text) => h("strong", {},
    group.examples.map((example, index) => [index > 0 && ", ", hostAndPort(example)]), andMore(group.count, group.examples.length),
    ` ${group.count === 1 ? singular : plural} ${text}. `);
  const adoption = state.status?.repairs ? " Unless they announce a load balancer, the other members try to adopt it once its members have been away for 45 seconds." : "";
  const warning = (group, consequence) => group.count > 0 && banner("warning",
    headline(group, "is", "are", "connected to no working member"),
    `${consequence}${adoption} If it is still running, bring its member back. Unless the nsqd uses a load balancer, you can also connect it to the other members:`,
    h("code", { class: "command" }, "raftlookupd nsqds update --yes"));
  return h("div", {}, stranded && [
    warning(stranded.hidden, "Such an nsqd is hidden from lookups, so new consumers get none of its messages."),
    warning(stranded.listed,
      `Consumers do not find such an nsqd's new topics, and it leaves all lookups after ${duration(stranded.timeout_ms)} without a member.`),
  ], adopted?.count > 0 && banner("warning",
    headline(adopted, "was", "were", "adopted, or found another member late"),
    "Such an nsqd may be configured with no working member, so bring its failed member back."));
}

/** Marks an nsqd with the channels that it lacks. A gap names at most ten of its nsqds, and the banner counts the rest. */
export function gapTag(gaps, nsqdAddress) {
  const isThisNsqd = (example) => withoutBrackets(example) === nsqdAddress;
  const own = gaps.filter((gap) => gap.examples.some(isThisNsqd));
  return own.length > 0 && [" ", tag("warning", `${own.length === 1 ? own[0].channel : count(own.length, "channel")} missing`)];
}
