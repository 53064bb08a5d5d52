//! Declares the JSON of the HTTP interface: once, for the members that write it and the commands that read it. PURE.
//!
//! The OpenAPI document and `docs/http.md` are generated from these types, so their comments are written for users.
//!
//! - Fields are serialized in the order of declaration. nsqlookupd's fields come first.
//! - Fields are never renamed, removed or given another meaning: programs and members of other versions use them.
//! - Types with a parameter `S` hold strings of the registry, which a member borrows and a command owns.
//! - A field that nsqlookupd or an earlier release does not send has `#[serde(default)]`, or is an `Option`.

use std::collections::BTreeMap;

#[cfg(test)]
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// An error.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct ErrorMessage {
    /// What is wrong, for programs.
    pub message: String,
    /// The same for people, if there is more to say.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

/// The answer to `/info`.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct Info {
    /// The version of nsqlookupd that is implemented.
    pub version: String,
}

/// The answer to `/topics`.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct Topics<S = String> {
    /// All topics, sorted.
    pub topics: Vec<S>,
}

/// The answer to `/channels`.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct Channels<S = String> {
    /// The topic's channels, sorted. None if there is no such topic.
    pub channels: Vec<S>,
}

/// The answer to `/lookup`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct Lookup<S: Default = String> {
    /// The topic's channels, sorted.
    pub channels: Vec<S>,
    /// The nsqds that consumers of the topic connect to.
    pub producers: Vec<Producer<S>>,
}

/// An nsqd, as it described itself.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct Producer<S: Default = String> {
    /// Address and port from which it is connected to a member.
    #[serde(default)]
    pub remote_address: S,
    /// Name of its machine.
    #[serde(default)]
    pub hostname: S,
    /// Address for clients.
    pub broadcast_address: S,
    /// Port for clients.
    pub tcp_port: i64,
    /// Port of its HTTP interface.
    pub http_port: i64,
    /// Version of its software.
    #[serde(default)]
    pub version: S,
    /// Its zone, or empty.
    #[serde(default)]
    pub topology_zone: S,
    /// Its region, or empty.
    #[serde(default)]
    pub topology_region: S,
}

/// The answer to `/nodes`.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct Nodes<S: Default = String> {
    /// All nsqds that are connected.
    pub producers: Vec<ListedNsqd<S>>,
}

/// An nsqd with its topics.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct ListedNsqd<S: Default = String> {
    /// The nsqd.
    #[serde(flatten)]
    pub producer: Producer<S>,
    /// For each topic, whether a tombstone hides the nsqd from its lookups.
    pub tombstones: Vec<bool>,
    /// Its topics, sorted.
    pub topics: Vec<S>,
}

/// The answer to `/nsqds`.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct Nsqds<S: Default = String> {
    /// All nsqds that are connected.
    pub nsqds: Vec<RegisteredNsqd<S>>,
}

/// An nsqd with its lookupds.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct RegisteredNsqd<S: Default = String> {
    /// The nsqd.
    #[serde(flatten)]
    pub producer: Producer<S>,
    /// The names of the members that it is connected to. None if only members that are away know it.
    pub members: Vec<S>,
    /// Address and port of each of its connections to the member that answers. If there are several, two nsqds may
    /// announce the same address.
    pub connections: Vec<String>,
}

/// The response of `/prometheus/targets`: the nsqds, as `http_sd_configs` expects them.
pub type ScrapeTargets<S = String> = Vec<ScrapeTarget<S>>;

/// An nsqd for Prometheus.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct ScrapeTarget<S: Default = String> {
    /// Its address, with the port to scrape.
    pub targets: [String; 1],
    /// What relabelling can use.
    pub labels: ScrapeLabels<S>,
}

/// Labels of an nsqd. Prometheus drops them after relabelling.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct ScrapeLabels<S: Default = String> {
    /// Address for clients.
    #[serde(rename = "__meta_nsqd_broadcast_address")]
    pub broadcast_address: S,
    /// Name of its machine.
    #[serde(rename = "__meta_nsqd_hostname")]
    pub hostname: S,
    /// Port for clients.
    #[serde(rename = "__meta_nsqd_tcp_port")]
    pub tcp_port: String,
    /// Port of its HTTP interface.
    #[serde(rename = "__meta_nsqd_http_port")]
    pub http_port: String,
    /// Version of its software.
    #[serde(rename = "__meta_nsqd_version")]
    pub version: S,
    /// Its zone, or empty.
    #[serde(rename = "__meta_nsqd_topology_zone")]
    pub topology_zone: S,
    /// Its region, or empty.
    #[serde(rename = "__meta_nsqd_topology_region")]
    pub topology_region: S,
}

/// The response of `/debug`: the nsqds of each registration, whose key is `CATEGORY:TOPIC:CHANNEL`.
pub type Registrations<S = String> = BTreeMap<String, Vec<DebugProducer<S>>>;

/// An nsqd of a registration.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct DebugProducer<S: Default = String> {
    /// Address for clients.
    pub broadcast_address: S,
    /// Name of its machine.
    pub hostname: S,
    /// Port of its HTTP interface.
    pub http_port: i64,
    /// Address and port from which it is connected.
    pub id: S,
    /// When it connected, in nanoseconds since 1970.
    pub last_update: i64,
    /// Port for clients.
    pub tcp_port: i64,
    /// Whether a tombstone hides it from lookups of the topic.
    pub tombstoned: bool,
    /// Since when, in nanoseconds since 1970. Negative without a tombstone, like Go's zero time.
    pub tombstoned_at: i64,
    /// Its region, or empty.
    #[serde(default)]
    pub topology_region: S,
    /// Its zone, or empty.
    #[serde(default)]
    pub topology_zone: S,
    /// Version of its software.
    pub version: S,
}

/// The answer to `/explain`.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct Explained {
    /// The topic.
    pub topic: ExplainedTopic,
    /// The nsqd that was asked for, or all that have registered the topic.
    pub producers: Vec<ExplainedProducer>,
    /// The answer in one sentence.
    pub summary: String,
}

/// A topic, with what it had before.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct ExplainedTopic {
    /// Its name.
    pub name: String,
    /// Whether it is removed with its last registration.
    pub ephemeral: bool,
    /// Whether it is kept without nsqds.
    pub pinned: bool,
    /// For how long it has had no nsqd, as far as `--registration-retention` counts that. `null` if it has one, or is
    /// pinned.
    pub idle_ms: Option<u64>,
    /// Time until it is removed. `null` if it is kept.
    pub left_ms: Option<u64>,
    /// Nsqds that had the topic, as far as the history shows.
    pub former_producers: Vec<FormerProducer>,
    /// Channels that were deleted, as far as the history shows.
    pub deleted_channels: Vec<DeletedChannel>,
}

/// An nsqd that had a topic. One of the times is `null`.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct FormerProducer {
    /// Its address and port.
    pub producer: String,
    /// Time since it gave up the topic.
    pub unregistered_ms: Option<u64>,
    /// Time since it disconnected.
    pub disconnected_ms: Option<u64>,
}

/// A channel that was deleted.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct DeletedChannel {
    /// Its name.
    pub name: String,
    /// Time since then.
    pub deleted_ms: u64,
    /// Who did it. `null` if the history does not say.
    pub deleted_by: Option<String>,
}

/// Why a topic lists an nsqd, or hides it.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct ExplainedProducer {
    /// Address for clients.
    pub broadcast_address: String,
    /// Port for clients.
    pub tcp_port: i64,
    /// Port of its HTTP interface. `null` if it is not connected.
    pub http_port: Option<i64>,
    /// Whether lookups of the topic return it.
    pub listed: bool,
    /// Whether only the member that answers lists it, because its registration is not committed yet.
    #[serde(default)]
    pub pending: bool,
    /// The reason in one sentence.
    pub summary: String,
    /// Time until its tombstone ends. `null` without one.
    pub tombstone_left_ms: Option<u64>,
    /// Time since its last connection ended. `null` while it has one.
    pub disconnected_ms: Option<u64>,
    /// Time since it gave up the topic. `null` if it has not, or the history does not say.
    pub unregistered_ms: Option<u64>,
    /// The members that it is connected to.
    pub members: Vec<ExplainedConnection>,
}

/// The connection of an nsqd to a member.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct ExplainedConnection {
    /// The member's id.
    pub id: u64,
    /// The member's name.
    pub name: String,
    /// Address and port from which the nsqd is connected.
    pub remote_address: String,
    /// Time since it connected.
    pub connected_ms: u64,
    /// Time since its last PING. `null` unless this is the member that answers: no other knows.
    pub heard_ms: Option<u64>,
    /// Whether the member has restarted since, and the nsqd has not reconnected yet.
    pub inherited: bool,
    /// Time since its last connection to this member ended, if the member expects it back.
    pub disconnected_ms: Option<u64>,
    /// Time since the member stopped answering. `null` if it answers.
    pub away_ms: Option<u64>,
    /// Why this connection does not list the nsqd: `not_registered`, `inactive`, `member_away` or `member_removed`.
    /// `null` if it does.
    pub hidden: Option<String>,
}

/// The answer to `/events`.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct History {
    /// What happened, oldest first.
    pub events: Vec<HistoryEvent>,
    /// The argument `since` that continues after these events.
    pub next: u64,
}

/// A change of the registry or the cluster. What does not apply to it is `null`.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct HistoryEvent {
    /// Its number.
    pub id: u64,
    /// When it happened, in milliseconds since 1970.
    pub at_ms: u64,
    /// What happened, in one word, such as `created`, `deleted`, `connected` or `away`.
    pub event: String,
    /// The topic.
    pub topic: Option<String>,
    /// The channel.
    pub channel: Option<String>,
    /// The nsqd's address and port.
    pub producer: Option<String>,
    /// The member's name.
    pub member: Option<String>,
    /// Who caused it: `http`, `nsqd`, `member` or `leader`.
    pub by: String,
    /// The address of the HTTP client or nsqd that caused it.
    pub address: Option<String>,
    /// The name of the HTTP client's token.
    pub token: Option<String>,
    /// What an operator has changed, as its command.
    pub change: Option<String>,
    /// All of it in one sentence.
    pub summary: String,
}

/// The answer to `/idle`.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct IdleNames {
    /// How long names without nsqds are kept. `null` if indefinitely.
    pub retention_ms: Option<u64>,
    /// Topics and channels without nsqds.
    pub idle: Vec<IdleName>,
    /// Topics and channels that are kept without nsqds.
    pub pinned: Vec<PinnedName>,
    /// Whether there are more than these.
    pub more: bool,
}

/// A topic or channel without nsqds.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct IdleName {
    /// The topic.
    pub topic: String,
    /// The channel. `null` for the topic itself.
    pub channel: Option<String>,
    /// When the leader noticed, in milliseconds since 1970.
    pub since_ms: u64,
    /// For how long, without the time when the cluster had no leader.
    pub idle_ms: u64,
    /// Time until it is removed. `null` if it is kept.
    pub left_ms: Option<u64>,
}

/// The answer to `/pinned`.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct PinnedNames {
    /// Topics and channels that are kept without nsqds.
    pub pinned: Vec<PinnedName>,
}

/// A topic or channel that is kept without nsqds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct PinnedName {
    /// The topic.
    pub topic: String,
    /// The channel. `null` for the topic itself.
    pub channel: Option<String>,
    /// The set that declares it. `null` if an operator has pinned it.
    pub set: Option<String>,
    /// Whether there is such a topic or channel. A pin outlives its name.
    #[serde(default)]
    pub listed: bool,
}

/// The answer to `/cluster/health`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct ClusterHealth {
    /// Whether there are no complaints. Otherwise the status is 503.
    pub healthy: bool,
    /// Whether a leader is known that has a quorum.
    pub quorum: bool,
    /// The leader's id. `null` without a quorum.
    pub leader: Option<u64>,
    /// How many more voters may fail. `null` if the leader did not respond in time.
    pub failure_tolerance: Option<usize>,
    /// The change of the voters that is under way. `null` if there is none.
    pub voter_change: Option<ChangingVoters>,
    /// How long the slowest of this member's last writes took, or has been waiting. `null` if there was none since its
    /// start.
    pub slowest_write_ms: Option<u64>,
    /// Whether that has been too long for seconds.
    #[serde(default)]
    pub writes_slow: bool,
    /// All problems, one sentence each.
    pub complaints: Vec<String>,
    /// Differences between the members' security settings, one sentence each. They do not affect `healthy`.
    #[serde(default)]
    pub warnings: Vec<String>,
    /// The problems that members have reported about themselves.
    pub alarms: Vec<MemberAlarm>,
    /// All members.
    pub members: Vec<HealthMember>,
}

/// A change of the voters, by name.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct ChangingVoters {
    /// The members that will vote.
    pub joining: Vec<String>,
    /// The members that will no longer vote.
    pub leaving: Vec<String>,
}

/// A problem that a member has reported about itself.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct MemberAlarm {
    /// The member's name.
    pub member: String,
    /// The kind of problem, as in the metric `nsqlookup_alarm`.
    #[serde(rename = "type")]
    pub kind: String,
    /// The problem in one sentence.
    pub summary: String,
}

/// A member, as the leader sees it.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct HealthMember {
    /// Its id.
    pub id: u64,
    /// Its name.
    pub name: String,
    /// `voter`, `learner`, or `announced` until it has joined.
    pub role: String,
    /// Whether it is the leader.
    pub leader: bool,
    /// Whether the leader has heard from it recently. `null` if the leader did not respond.
    pub heard: Option<bool>,
    /// Time since then. `null` if the leader never heard from it, or did not respond.
    pub heard_ms: Option<u64>,
    /// Number of log entries that it is behind. `null` as above.
    pub lag: Option<u64>,
    /// Version of its software. `null` if this member has not been in contact with it since its start.
    pub version: Option<String>,
    /// Which changes it understands. 0 if unknown.
    pub feature_level: u32,
}

/// The answer to `/cluster/members`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct Members {
    /// The leader's id. `null` if none with a quorum is known.
    pub leader: Option<u64>,
    /// The lowest feature level of all members. 0 if one has not reported its own.
    pub feature_level: u32,
    /// All members.
    pub members: Vec<Member>,
    /// The security flags that members have, and that a new one needs, with placeholders for their values.
    #[serde(default)]
    pub security_flags: Vec<String>,
}

/// A member, with its address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct Member {
    /// Its id.
    pub id: u64,
    /// Its name.
    pub name: String,
    /// Address for the other members.
    pub peer_address: String,
    /// Address for nsqds. `null` until the member has told it, and for members before 0.2.0.
    #[serde(default)]
    pub tcp_address: Option<String>,
    /// `voter`, `learner`, or `announced` until it has joined.
    pub role: String,
    /// Whether it is the leader.
    pub leader: bool,
    /// Number of log entries that it is behind. `null` if the leader never reached it, or did not respond.
    pub lag: Option<u64>,
    /// Time since the leader last heard from it. `null` as above.
    pub heard_ms: Option<u64>,
    /// Version of its software. `null` if this member has not been in contact with it since its start.
    pub version: Option<String>,
    /// Which changes it understands. 0 if unknown.
    pub feature_level: u32,
}

/// The answer to a change of the members.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct ChangedMember {
    /// The member's id.
    pub id: u64,
    /// The member's name.
    pub name: String,
}

/// The answer to `/cluster/status`: the state of the member that answers.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct ClusterStatus {
    /// Version of its software.
    pub version: String,
    /// The commit that it was built from.
    pub commit: String,
    /// 32 hexadecimal digits, chosen when the cluster was formed.
    pub cluster_id: String,
    /// Its id.
    pub id: u64,
    /// Its name.
    pub name: String,
    /// Where it tells nsqds to request channels. `null` for members before 0.3.0.
    #[serde(default)]
    pub http_address: Option<String>,
    /// The entries of its `--initial-cluster`, as `name=host:port`.
    #[serde(default)]
    pub initial_cluster: Vec<String>,
    /// The leader's id. `null` if none with a quorum is known.
    pub leader: Option<u64>,
    /// The current Raft term.
    pub term: u64,
    /// Index of the last log entry, committed or not.
    pub last_log_index: u64,
    /// Index of the last entry that is visible in the registry.
    pub applied_index: u64,
    /// Index of the last entry in the newest snapshot.
    pub snapshot_index: u64,
    /// The log begins after this index.
    pub purged_index: u64,
    /// Size of the log.
    pub log_bytes: u64,
    /// Whether it refuses writes other than deletes, because a disk is almost full.
    pub read_only: bool,
    /// Free space on its disk.
    pub disk_free_bytes: u64,
    /// Whether the registry's tables were damaged when it started, and were rebuilt.
    pub registry_rebuilt: bool,
    /// When the data on disk was last checked, in seconds since 1970. 0 if not done yet.
    pub scrubbed_at: u64,
    /// Number of damaged places that these checks have found.
    pub damage_found: u64,
    /// 32 hexadecimal digits, the same at all members with the same `applied_index`.
    pub state_hash: String,
    /// Number of changes by its nsqds that wait to be committed.
    pub pending_events: usize,
    /// Number of nsqds, topics and channels that it could not commit in time, and serves in responses marked stale.
    #[serde(default)]
    pub pending_registrations: usize,
    /// Number of changes by its nsqds that were committed since its start.
    pub committed_events: u64,
    /// It may have missed the changes of this time.
    pub staleness_ms: u64,
    /// Number of topics.
    pub topics: usize,
    /// Number of channels.
    pub channels: usize,
    /// Number of nsqds, inactive ones included.
    pub producers: usize,
    /// Number of pairs of an nsqd and a member that it is connected to.
    pub attachments: usize,
    /// Number of topics and channels that nsqds have registered, counted for each of these pairs.
    pub claims: usize,
    /// The lowest feature level of all members. 0 if one has not reported its own.
    pub feature_level: u32,
    /// All members.
    pub members: Vec<StatusMember>,
}

/// A member, as the member that answers sees it.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(JsonSchema))]
pub struct StatusMember {
    /// Its id.
    pub id: u64,
    /// Its name.
    pub name: String,
    /// Address for the other members.
    pub peer_address: String,
    /// Whether it votes.
    pub voter: bool,
    /// Whether it has joined. Until then it is only announced.
    pub joined: bool,
    /// Version of its software. `null` if this member has not been in contact with it since its start.
    pub version: Option<String>,
    /// Which changes it understands. 0 if unknown.
    pub feature_level: u32,
    /// Time since it last answered this member. `null` if it never did, or was never asked.
    pub last_contact_ms: Option<u64>,
}
