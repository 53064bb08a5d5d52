//! Defines the JSON types of the HTTP API, shared by the members that write them and the commands that read them. PURE.
//!
//! The OpenAPI document and `docs/http.md` are generated from these types, so their comments are written for users.
//!
//! - Fields are serialized in the order of declaration. nsqlookupd's fields come first.
//! - A program that follows the user docs keeps working. A documented field is renamed, removed or given another meaning
//!   only where users gain from that, and the changelog then has the upgrade step.
//! - Types with a parameter `S` hold strings of the registry, which a member borrows and a command owns.
//! - A field that nsqlookupd or the previous release does not send has `#[serde(default)]`, or is an `Option`.

use std::collections::BTreeMap;
use std::time::Duration;

use raftlookupd_raft::health::{Problem, Role, is_running};
#[cfg(test)]
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::net::address::join_host_port;

/// An error response.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct ErrorMessage {
    /// A stable error code, such as `TOPIC_NOT_FOUND`.
    pub message: String,
    /// A human-readable explanation. Omitted if the code says everything.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

/// The response of `/info`.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct Info {
    /// The nsqlookupd version that raftlookupd is compatible with.
    pub version: String,
}

/// The response of `/topics`.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct Topics<S = String> {
    /// The names of all topics, sorted.
    pub topics: Vec<S>,
}

/// The response of `/names`.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct Names {
    /// The sorted channels of each topic. Pending registrations are not included.
    pub topics: BTreeMap<String, Vec<String>>,
}

/// The response of `/coverage`.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct Coverage {
    /// The channels of each topic, by name. A requested topic that does not exist has no channels. Pending
    /// registrations are not included.
    pub topics: BTreeMap<String, BTreeMap<String, ChannelCoverage>>,
}

/// Which of the connected nsqds that have registered a topic have also registered one of its channels.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct ChannelCoverage {
    /// The number of nsqds that have the channel.
    pub present: usize,
    /// The number of nsqds that lack the channel. The channel does not get their messages.
    pub missing: usize,
    /// The addresses and TCP ports of all nsqds that lack the channel. Omitted without the `channel` argument.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub missing_on: Option<Vec<String>>,
}

/// The response of `/channels`.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct Channels<S = String> {
    /// The names of the topic's channels, sorted. Empty if the topic does not exist.
    pub channels: Vec<S>,
}

/// The response of `/lookup`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct Lookup<S: Default = String> {
    /// The names of the topic's channels, sorted.
    pub channels: Vec<S>,
    /// The nsqds that consumers of the topic should connect to.
    pub producers: Vec<Producer<S>>,
}

/// An nsqd, as it identified itself when it connected.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct Producer<S: Default = String> {
    /// The source address and port of the nsqd's connection to a member.
    #[serde(default)]
    pub remote_address: S,
    /// The nsqd's hostname.
    #[serde(default)]
    pub hostname: S,
    /// The host name or IP address at which clients reach the nsqd.
    pub broadcast_address: S,
    /// The nsqd's TCP port.
    pub tcp_port: i64,
    /// The nsqd's HTTP port.
    pub http_port: i64,
    /// The nsqd's version.
    #[serde(default)]
    pub version: S,
    /// The nsqd's topology zone, or an empty string.
    #[serde(default)]
    pub topology_zone: S,
    /// The nsqd's topology region, or an empty string.
    #[serde(default)]
    pub topology_region: S,
}

impl Producer {
    /// The address by which clients know the nsqd.
    pub fn address(&self) -> String {
        join_host_port(&self.broadcast_address, self.tcp_port)
    }
}

/// The response of `/nodes`.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct Nodes<S: Default = String> {
    /// All connected nsqds.
    pub producers: Vec<ListedNsqd<S>>,
}

/// An nsqd and its topics.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct ListedNsqd<S: Default = String> {
    /// The nsqd.
    #[serde(flatten)]
    pub producer: Producer<S>,
    /// For each entry of `topics`, whether a tombstone hides the nsqd from lookups of that topic.
    pub tombstones: Vec<bool>,
    /// The topics that the nsqd has registered, sorted.
    pub topics: Vec<S>,
}

/// The response of `/nsqds`.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct Nsqds<S: Default = String> {
    /// All connected nsqds.
    pub nsqds: Vec<RegisteredNsqd<S>>,
}

/// An nsqd and the members that it is connected to.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct RegisteredNsqd<S: Default = String> {
    /// The nsqd.
    #[serde(flatten)]
    pub producer: Producer<S>,
    /// The names of the members that the nsqd is connected to. Empty if all of its members are unreachable or have lost
    /// the connection.
    pub members: Vec<S>,
    /// The names of the members that still have a record of the nsqd, but are away or have lost the connection.
    pub absent_members: Vec<S>,
    /// If the nsqd got its newest member 40 seconds or more after all its others had become away, as by an adoption: the
    /// names of those others.
    pub adopted_from: Vec<S>,
    /// Whether lookups omit the nsqd, because it sends no PINGs, its members have been away for too long, or it has
    /// left the member that had adopted it.
    pub hidden: bool,
    /// The source address and port of each connection from the nsqd to the responding member. More than one entry can
    /// mean that two nsqds announce the same address.
    pub connections: Vec<String>,
    /// The `connections` at each further member that a command has asked. No response has this field.
    #[serde(skip)]
    pub(crate) other_connections: Vec<Vec<String>>,
    /// The source address and port of one connection from the nsqd to each of its members, as the registry has it.
    pub remote_addresses: Vec<String>,
    /// Whether the responding member has not committed the nsqd's connection, or one of its topics, yet.
    pub pending: bool,
    /// The nsqd's topics whose registration the responding member has not committed yet, sorted.
    pub pending_topics: Vec<S>,
}

/// The response of `/prometheus/targets`: the nsqds, in the format of Prometheus's `http_sd_configs`.
pub type ScrapeTargets<S = String> = Vec<ScrapeTarget<S>>;

/// An nsqd as a Prometheus scrape target.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct ScrapeTarget<S: Default = String> {
    /// The nsqd's broadcast address, with the port to scrape.
    pub targets: [String; 1],
    /// Labels for use in relabelling rules.
    pub labels: ScrapeLabels<S>,
}

/// The labels of an nsqd. Prometheus drops them after relabelling.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct ScrapeLabels<S: Default = String> {
    /// The host name or IP address at which clients reach the nsqd.
    #[serde(rename = "__meta_nsqd_broadcast_address")]
    pub broadcast_address: S,
    /// The nsqd's hostname.
    #[serde(rename = "__meta_nsqd_hostname")]
    pub hostname: S,
    /// The nsqd's TCP port.
    #[serde(rename = "__meta_nsqd_tcp_port")]
    pub tcp_port: String,
    /// The nsqd's HTTP port.
    #[serde(rename = "__meta_nsqd_http_port")]
    pub http_port: String,
    /// The nsqd's version.
    #[serde(rename = "__meta_nsqd_version")]
    pub version: S,
    /// The nsqd's topology zone, or an empty string.
    #[serde(rename = "__meta_nsqd_topology_zone")]
    pub topology_zone: S,
    /// The nsqd's topology region, or an empty string.
    #[serde(rename = "__meta_nsqd_topology_region")]
    pub topology_region: S,
}

/// The response of `/debug`: the nsqds of each registration, keyed by `CATEGORY:TOPIC:CHANNEL`.
pub type Registrations<S = String> = BTreeMap<String, Vec<DebugProducer<S>>>;

/// An nsqd that holds a registration.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct DebugProducer<S: Default = String> {
    /// The host name or IP address at which clients reach the nsqd.
    pub broadcast_address: S,
    /// The nsqd's hostname.
    pub hostname: S,
    /// The nsqd's HTTP port.
    pub http_port: i64,
    /// The source address and port of the nsqd's connection.
    pub id: S,
    /// When the nsqd connected, as Unix time in nanoseconds.
    pub last_update: i64,
    /// The nsqd's TCP port.
    pub tcp_port: i64,
    /// Whether a tombstone hides the nsqd from lookups of the topic.
    pub tombstoned: bool,
    /// When the tombstone was set, as Unix time in nanoseconds. Negative (Go's zero time) if there is no tombstone.
    pub tombstoned_at: i64,
    /// The nsqd's topology region, or an empty string.
    #[serde(default)]
    pub topology_region: S,
    /// The nsqd's topology zone, or an empty string.
    #[serde(default)]
    pub topology_zone: S,
    /// The nsqd's version.
    pub version: S,
}

/// The response of `/explain`.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct Explained {
    /// The state of the topic.
    pub topic: ExplainedTopic,
    /// The requested nsqd or, without the `producer` argument, every nsqd that has registered the topic.
    pub producers: Vec<ExplainedProducer>,
    /// The explanation in one sentence.
    pub summary: String,
}

/// A topic and its recent history.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct ExplainedTopic {
    /// The topic's name.
    pub name: String,
    /// Whether the topic is ephemeral, which means that it is removed with its last registration.
    pub ephemeral: bool,
    /// Whether the topic is exempt from expiry.
    pub pinned: bool,
    /// How long the topic has had no nsqd, as counted for `--registration-retention`. `null` if the topic has an nsqd
    /// or is pinned.
    pub idle_ms: Option<u64>,
    /// Time until the topic expires. `null` if it is not due to expire.
    pub left_ms: Option<u64>,
    /// The nsqds that used to have the topic, according to the event history.
    pub former_producers: Vec<FormerProducer>,
    /// The topic's deleted channels, according to the event history.
    pub deleted_channels: Vec<DeletedChannel>,
    /// The declared channels that the explained nsqds have not registered.
    pub gaps: Vec<ChannelGap>,
}

/// The response of `/gaps`.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct ChannelGaps {
    /// The gaps, sorted by topic and channel.
    pub gaps: Vec<ChannelGap>,
}

/// A channel that connected nsqds have not registered, although they have registered its topic.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct ChannelGap {
    /// The topic's name.
    pub topic: String,
    /// The channel's name.
    pub channel: String,
    /// The number of such nsqds.
    pub nsqds: usize,
    /// How many of them connected within the last 30 seconds, and may still be registering their channels.
    pub starting: usize,
    /// The addresses and TCP ports of up to ten of them.
    pub examples: Vec<String>,
}

/// An nsqd that used to have a topic. One of the two times is `null`.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct FormerProducer {
    /// The nsqd's address and port.
    pub producer: String,
    /// Time since the nsqd unregistered the topic. `null` if it disconnected instead.
    pub unregistered_ms: Option<u64>,
    /// Time since the nsqd disconnected. `null` if it unregistered the topic instead.
    pub disconnected_ms: Option<u64>,
}

/// A deleted channel.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct DeletedChannel {
    /// The channel's name.
    pub name: String,
    /// Time since the channel was deleted.
    pub deleted_ms: u64,
    /// Who deleted the channel. `null` if the event history does not record it.
    pub deleted_by: Option<String>,
}

/// Why lookups of a topic list or hide an nsqd.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct ExplainedProducer {
    /// The host name or IP address at which clients reach the nsqd.
    pub broadcast_address: String,
    /// The nsqd's TCP port.
    pub tcp_port: i64,
    /// The nsqd's HTTP port. `null` if the nsqd is not connected.
    pub http_port: Option<i64>,
    /// Whether lookups of the topic return the nsqd.
    pub listed: bool,
    /// Whether the responding member lists or omits the nsqd in spite of the registry.
    pub pending: bool,
    /// Why the nsqd is listed or hidden, in one sentence.
    pub summary: String,
    /// Time until the nsqd's tombstone expires. `null` if there is no tombstone.
    pub tombstone_left_ms: Option<u64>,
    /// Time since the nsqd's last connection closed. `null` while it is connected.
    pub disconnected_ms: Option<u64>,
    /// Time since the nsqd unregistered the topic. `null` if the event history has no such event.
    pub unregistered_ms: Option<u64>,
    /// The nsqd's connections to members.
    pub members: Vec<ExplainedConnection>,
}

/// A connection from an nsqd to a member.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct ExplainedConnection {
    /// The member's ID.
    pub id: u64,
    /// The member's name.
    pub name: String,
    /// The source address and port of the connection.
    pub remote_address: String,
    /// Time since the nsqd connected.
    pub connected_ms: u64,
    /// Time since the nsqd's last `PING`. `null` for connections to other members than the responding one, because
    /// pings are not replicated.
    pub heard_ms: Option<u64>,
    /// Whether the member has restarted and the nsqd has not reconnected to it yet.
    pub inherited: bool,
    /// Time since the connection closed, while the member waits for the nsqd to reconnect. Otherwise `null`.
    pub disconnected_ms: Option<u64>,
    /// Time since the member became unreachable. `null` if it is reachable.
    pub away_ms: Option<u64>,
    /// Why this connection does not make the nsqd appear in lookups: `not_registered`, `inactive`, `member_away` or
    /// `member_removed`. `null` if it does.
    pub hidden: Option<String>,
}

/// The maximum number of events in a response of `/events`.
pub const MAX_EVENTS_LIMIT: usize = 1_000;

/// The response of `/events`.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct History {
    /// The matching events, oldest first.
    pub events: Vec<HistoryEvent>,
    /// Pass this value as `since` to get the events that follow.
    pub next: u64,
    /// The last time in the period of this response at which changes were too frequent to record them all, as Unix
    /// time in milliseconds. Absent if no matching event can be missing for this reason.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub omitted_at_ms: Option<u64>,
    /// The time before which matching events may have been removed from the full history, as Unix time in
    /// milliseconds. Absent if the history covers the period of this response.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub evicted_before_ms: Option<u64>,
}

/// A change to the registry or the cluster. Fields that do not apply to the event are `null`.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct HistoryEvent {
    /// The event's ID. Later events have higher IDs.
    pub id: u64,
    /// When the event happened, as Unix time in milliseconds.
    pub at_ms: u64,
    /// The type of the event, such as `created`, `deleted`, `connected` or `away`.
    pub event: String,
    /// The affected topic.
    pub topic: Option<String>,
    /// The affected channel.
    pub channel: Option<String>,
    /// The address and port of the affected nsqd.
    pub producer: Option<String>,
    /// The name of the affected member, or `former member` and its ID if it was removed or replaced.
    pub member: Option<String>,
    /// What caused the event: `http`, `nsqd`, `member` or `leader`.
    pub by: String,
    /// The address of the HTTP client or nsqd that caused the event.
    pub address: Option<String>,
    /// The name of the token that the HTTP client used.
    pub token: Option<String>,
    /// The change that an operator made, written as a command.
    pub change: Option<String>,
    /// The event in one sentence.
    pub summary: String,
}

/// The response of `/idle`.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct IdleNames {
    /// How long topics and channels are kept without an nsqd. `null` if they never expire.
    pub retention_ms: Option<u64>,
    /// Topics and channels that no nsqd has registered.
    pub idle: Vec<IdleName>,
    /// Topics and channels that are pinned or declared, and therefore do not expire.
    pub pinned: Vec<PinnedName>,
    /// Whether the lists were truncated.
    pub more: bool,
}

/// A topic or channel that no nsqd has registered.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct IdleName {
    /// The topic's name.
    pub topic: String,
    /// The channel's name. `null` if the entry is for the topic itself.
    pub channel: Option<String>,
    /// When the leader found the topic or channel idle, as Unix time in milliseconds.
    pub since_ms: u64,
    /// How long the topic or channel has been idle, excluding periods without a leader.
    pub idle_ms: u64,
    /// Time until the topic or channel expires. `null` if it is not due to expire.
    pub left_ms: Option<u64>,
}

/// The response of `/pinned`.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct PinnedNames {
    /// Topics and channels that are pinned or declared, and therefore do not expire.
    pub pinned: Vec<PinnedName>,
}

/// A topic or channel that is pinned or declared.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct PinnedName {
    /// The topic's name.
    pub topic: String,
    /// The channel's name. `null` if the entry is for the topic itself.
    pub channel: Option<String>,
    /// The set that declares the topic or channel. `null` if it was pinned directly.
    pub set: Option<String>,
    /// Whether the topic or channel currently exists. A pin remains after its topic or channel is deleted.
    pub listed: bool,
}

impl PinnedName {
    /// Whether a set declares the name, but the name was deleted.
    pub fn is_missing(&self) -> bool {
        self.set.is_some() && !self.listed
    }
}

/// The response of `/cluster/health`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct ClusterHealth {
    /// Whether `complaints` is empty. If it is not, the HTTP status is 503.
    pub healthy: bool,
    /// Whether the responding member knows of a leader with a quorum.
    pub quorum: bool,
    /// The leader's ID. `null` without a quorum.
    pub leader: Option<u64>,
    /// How many more voters can fail before the quorum is lost. `null` if the leader did not respond in time.
    pub failure_tolerance: Option<usize>,
    /// The change of voters in progress. `null` if there is none.
    pub voter_change: Option<ChangingVoters>,
    /// The duration of the responding member's slowest recent write, including writes still in progress. `null` if the
    /// member has not written since starting.
    pub slowest_write_ms: Option<u64>,
    /// Whether the responding member's writes have been too slow for several seconds.
    pub writes_slow: bool,
    /// The cluster's problems, one sentence each.
    pub complaints: Vec<String>,
    /// The same problems for programs, in the same order. Each has a `type`: `no_quorum` (with the names of the `silent`
    /// voters), `no_progress`, `silent` or `refusal` (with a `member`), `broken_links` (with `from` and `to`), or `other`.
    /// Later releases may add types.
    #[cfg_attr(
        test,
        schemars(with = "Vec<serde_json::Map<String, serde_json::Value>>")
    )]
    pub problems: Vec<serde_json::Value>,
    /// Differences between the members' security settings, one sentence each. Warnings do not affect `healthy`.
    pub warnings: Vec<String>,
    /// Certificates that expire soon, and a clock that differs from the cluster's time, one sentence each.
    /// Notices do not affect `healthy`.
    pub notices: Vec<String>,
    /// The problems that members have reported about themselves.
    pub alarms: Vec<MemberAlarm>,
    /// All members of the cluster.
    pub members: Vec<HealthMember>,
}

impl ClusterHealth {
    /// The problems, also if the member runs an older or a newer version.
    pub fn typed_problems(&self) -> Vec<Problem> {
        let parse = |(index, sentence): (usize, &String)| {
            let typed = self
                .problems
                .get(index)
                .and_then(|typed| Problem::deserialize(typed).ok());
            typed.unwrap_or_else(|| Problem::Other {
                summary: sentence.clone(),
            })
        };
        self.complaints.iter().enumerate().map(parse).collect()
    }
}

/// A change of voters in progress.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct ChangingVoters {
    /// The names of the members that are becoming voters.
    pub joining: Vec<String>,
    /// The names of the members that will stop being voters.
    pub leaving: Vec<String>,
}

/// A problem that a member has reported about itself.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct MemberAlarm {
    /// The member's name.
    pub member: String,
    /// The type of the alarm, as in the `nsqlookup_alarm` metric.
    #[serde(rename = "type")]
    pub kind: String,
    /// The problem in one sentence.
    pub summary: String,
}

/// A member, as the leader sees it.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct HealthMember {
    /// The member's ID.
    pub id: u64,
    /// The member's name.
    pub name: String,
    /// `voter`, `learner`, or `announced` for a member that was added but has not joined yet.
    #[cfg_attr(test, schemars(with = "String"))]
    pub role: Role,
    /// Whether the member is the leader.
    pub leader: bool,
    /// Whether the leader has heard from the member recently. `null` if the leader did not respond.
    pub heard: Option<bool>,
    /// Time since the leader last heard from the member. `null` if it never has, or if the leader did not respond.
    pub heard_ms: Option<u64>,
    /// How many log entries the member is behind the leader. `null` if the leader has never reached the member, or if
    /// the leader did not respond.
    pub lag: Option<u64>,
    /// The member's version. `null` if the responding member has had no contact with it since starting.
    pub version: Option<String>,
    /// The member's feature level, which determines the kinds of log entries that it supports. 0 if unknown.
    pub feature_level: u32,
}

/// The response of `/cluster/members`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct Members {
    /// The leader's ID. `null` if the responding member knows of no leader with a quorum.
    pub leader: Option<u64>,
    /// The cluster's feature level: the lowest level among its members. 0 if a member has not reported its level yet.
    pub feature_level: u32,
    /// All members of the cluster.
    pub members: Vec<Member>,
    /// The security flags that the members use and that a new member also needs, with placeholders for the values.
    pub security_flags: Vec<String>,
}

/// A member and its addresses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct Member {
    /// The member's ID.
    pub id: u64,
    /// The member's name.
    pub name: String,
    /// The address at which other members reach this member.
    pub peer_address: String,
    /// The address at which nsqds reach this member. `null` until the member has reported it.
    pub tcp_address: Option<String>,
    /// The HTTP address that the member advertises to nsqds. `null` until the member has reported it.
    pub http_address: Option<String>,
    /// `voter`, `learner`, or `announced` for a member that was added but has not joined yet.
    #[cfg_attr(test, schemars(with = "String"))]
    pub role: Role,
    /// Whether the member is the leader.
    pub leader: bool,
    /// How many log entries the member is behind the leader. `null` if the leader has never reached the member, or if
    /// the leader did not respond.
    pub lag: Option<u64>,
    /// Time since the leader last heard from the member. `null` if it never has, or if the leader did not respond.
    pub heard_ms: Option<u64>,
    /// The member's version. `null` if the responding member has had no contact with it since starting.
    pub version: Option<String>,
    /// The member's feature level, which determines the kinds of log entries that it supports. 0 if unknown.
    pub feature_level: u32,
}

impl Member {
    /// Whether the member's process responds to the leader, or to the member with this status. The leader's report alone
    /// would miss a member whose disk is full, because it counts only accepted log entries.
    pub(crate) fn is_running(&self, status: &ClusterStatus) -> bool {
        let has_replied =
            |member: &StatusMember| member.id == self.id && member.has_replied_recently();
        self.id == status.id
            || is_running(self.heard_ms.map(Duration::from_millis))
            || status.members.iter().any(has_replied)
    }
}

/// The member that a membership change or leadership transfer applied to.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct ChangedMember {
    /// The member's ID.
    pub id: u64,
    /// The member's name.
    pub name: String,
}

/// The response of `/cluster/status`: the state of the responding member.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Default, JsonSchema))]
pub struct ClusterStatus {
    /// The member's raftlookupd version.
    pub version: String,
    /// The Git commit that the binary was built from.
    pub commit: String,
    /// The cluster's ID: 32 hexadecimal digits, chosen when the cluster was formed.
    pub cluster_id: String,
    /// The member's ID.
    pub id: u64,
    /// The member's name.
    pub name: String,
    /// The HTTP address that the member advertises to nsqds, which fetch channel lists from it.
    pub http_address: String,
    /// The address at which the member listens for nsqds.
    pub tcp_listen_address: String,
    /// The entries of the member's `--initial-cluster`, as `name=host:port`.
    pub initial_cluster: Vec<String>,
    /// The leader's ID. `null` if the responding member knows of no leader with a quorum.
    pub leader: Option<u64>,
    /// The current Raft term.
    pub term: u64,
    /// The index of the last log entry, whether or not it is committed.
    pub last_log_index: u64,
    /// The index of the last log entry applied to the registry.
    pub applied_index: u64,
    /// The index of the last log entry in the newest snapshot.
    pub snapshot_index: u64,
    /// The index of the last entry purged from the log.
    pub purged_index: u64,
    /// The size of the log in bytes.
    pub log_bytes: u64,
    /// Whether the member accepts only deletions and tombstones, because its disk or memory is almost full.
    pub read_only: bool,
    /// The free space on the member's disk, in bytes.
    pub disk_free_bytes: u64,
    /// Whether the member rebuilt the registry's tables at startup, as it does after damage or a full disk. Its log has the reason.
    pub registry_rebuilt: bool,
    /// When the files on disk were last checked for corruption, as Unix time in seconds. 0 before the first check.
    pub scrubbed_at: u64,
    /// The number of corruptions that those checks have found.
    pub damage_found: u64,
    /// A hash of the registry, as 32 hexadecimal digits. Members with the same `applied_index` must have the same hash.
    pub state_hash: String,
    /// The number of changes from the member's nsqds that are waiting to be committed.
    pub pending_events: usize,
    /// The number of nsqds, topics and channels that the member could not commit in time. The member serves them in
    /// responses that are marked as stale.
    pub pending_registrations: usize,
    /// The number of changes from the member's nsqds that were committed since the member started.
    pub committed_events: u64,
    /// How far behind the cluster the member may be, in milliseconds.
    pub staleness_ms: u64,
    /// The number of topics.
    pub topics: usize,
    /// The number of channels.
    pub channels: usize,
    /// The number of nsqds, including inactive ones.
    pub producers: usize,
    /// The number of attachments. An nsqd has one attachment for each member that it is connected to.
    pub attachments: usize,
    /// The number of topic and channel registrations, summed over all attachments.
    pub claims: usize,
    /// The cluster's feature level: the lowest level among its members. 0 if a member has not reported its level yet.
    pub feature_level: u32,
    /// All members of the cluster.
    pub members: Vec<StatusMember>,
    /// The member's repairs of channels. `null` with `--repair-channels=off`.
    pub repairs: Option<RepairStatus>,
    /// Sentences that name the members whose repairs are off or fail. They do not affect the cluster's health.
    pub repair_warnings: Vec<String>,
    /// The number of connections that the member has refused since it started: because of an allow-list, a limit, or an
    /// invalid V1 command.
    pub refused_connections: u64,
    /// The nsqds whose members are all away, according to the responding member's registry, which can be out of date
    /// without a quorum. They do not affect the cluster's health.
    pub stranded_nsqds: StrandedNsqds,
    /// The nsqds that got their only working member 40 seconds or more after all their others had become away, as by an
    /// adoption or a slow failover.
    pub adopted_nsqds: NsqdGroup,
}

/// The nsqds whose members are all away. Members cannot tell whether these nsqds still run.
#[derive(Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct StrandedNsqds {
    /// The nsqds that lookups still return, although not for their new topics.
    pub listed: NsqdGroup,
    /// The nsqds that lookups omit.
    pub hidden: NsqdGroup,
    /// How long an nsqd's members can be away before it is hidden, in milliseconds: `--inactive-producer-timeout`.
    pub timeout_ms: u64,
}

/// A number of nsqds, with the addresses of some.
#[derive(Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct NsqdGroup {
    /// The number of nsqds.
    pub count: usize,
    /// The addresses and TCP ports of up to ten of them.
    pub examples: Vec<String>,
}

/// The state of a member's repairs of channels.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct RepairStatus {
    /// The number of registrations that are not listed until their topic has its channels on the nsqd.
    pub withheld_registrations: usize,
    /// The number of topics that the member may have paused on nsqds, and is going to unpause.
    pub paused_topics: usize,
    /// The number of connected nsqds that the member has not tried to reach yet. It does so within about 30 seconds.
    pub unchecked_nsqds: usize,
    /// The number of connected nsqds whose channels the member cannot repair.
    pub unreachable_nsqds: usize,
    /// Up to 100 of these nsqds.
    pub unreachable: Vec<UnreachableNsqd>,
}

/// An nsqd whose channels a member cannot repair.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct UnreachableNsqd {
    /// The nsqd's address and TCP port.
    pub nsqd: String,
    /// The error of the last attempt.
    pub reason: String,
}

/// A member, as the responding member sees it.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct StatusMember {
    /// The member's ID.
    pub id: u64,
    /// The member's name.
    pub name: String,
    /// The address at which other members reach this member.
    pub peer_address: String,
    /// Whether the member is a voter.
    pub voter: bool,
    /// Whether the member has joined. `false` for a member that was added but has not joined yet.
    pub joined: bool,
    /// The member's version. `null` if the responding member has had no contact with it since starting.
    pub version: Option<String>,
    /// The member's feature level, which determines the kinds of log entries that it supports. 0 if unknown.
    pub feature_level: u32,
    /// Time since the member last replied to the responding member. `null` if it never has, or was never contacted.
    pub last_contact_ms: Option<u64>,
}

impl StatusMember {
    /// Whether the member has replied to the responding member recently. A member does not reply to itself.
    pub fn has_replied_recently(&self) -> bool {
        is_running(self.last_contact_ms.map(Duration::from_millis))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_typed_problem_counts_instead_of_its_sentence_unless_its_type_is_unknown() {
        let health = ClusterHealth {
            complaints: vec!["reworded".into(), "b is new: start over".into()],
            problems: vec![json!({"type": "no_progress"}), json!({"type": "new"})],
            ..ClusterHealth::default()
        };
        let summary = "b is new: start over".into();
        assert_eq!(
            health.typed_problems(),
            [Problem::NoProgress, Problem::Other { summary }]
        );
    }
}
