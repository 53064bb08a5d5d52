//! Decides whether a cluster is healthy, and lists its problems. PURE.
//!
//! `/cluster/health`, the metrics and `raftlookupd cluster status` all use it.

use std::collections::BTreeMap;
use std::time::Duration;

use raftlookupd_storage::feature_level::FeatureLevel;
use raftlookupd_storage::registry::values::MemberId;
use serde::{Deserialize, Serialize};

use crate::fitness::Replication;
pub use crate::fitness::quorum::BrokenLink;
use crate::fitness::quorum::TOO_DISTANT;
pub use crate::fitness::{MAX_QUORUM_AGE, PEER_SILENCE_TIMEOUT, is_running};

/// Formats a duration for humans, in its largest unit and without needless digits.
pub fn human_duration(duration: Duration) -> String {
    let seconds = duration.as_secs();
    match seconds {
        0 => format!("{} ms", duration.as_millis()),
        1..10 => format!("{:.1} s", duration.as_secs_f64()),
        10..120 => format!("{seconds} s"),
        120..7_200 => format!("{} minutes", seconds / 60),
        7_200..172_800 => format!("{} hours", seconds / 3_600),
        _ => format!("{} days", seconds / 86_400),
    }
}

/// Formats a number of bytes for humans.
fn human_size(bytes: u64) -> String {
    match bytes {
        0..0x400 => format!("{bytes} bytes"),
        0x400..0x10_0000 => format!("{} KiB", bytes >> 10),
        0x10_0000..0x4000_0000 => format!("{} MiB", bytes >> 20),
        _ => format!("{} GiB", bytes >> 30),
    }
}

/// Says that a member's data path does not cover the record that a witness has of it.
pub(crate) fn describe_rollback(restored: &str, witness: &str) -> String {
    format!(
        "{restored} was restored from an older copy, and lacks votes or log entries that {witness} remembers"
    )
}

/// The role of a member in its cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// It may join, but has not yet.
    Announced,
    /// It receives the log, but does not vote yet.
    Learner,
    /// It votes, and counts towards the quorum.
    Voter,
}

impl Role {
    /// Derives the role of a member from whether it has joined and whether it votes.
    pub fn from_flags(joined: bool, voter: bool) -> Role {
        match (joined, voter) {
            (false, _) => Role::Announced,
            (true, false) => Role::Learner,
            (true, true) => Role::Voter,
        }
    }

    /// The role's name, as shown to operators.
    pub fn name(self) -> &'static str {
        match self {
            Role::Announced => "announced",
            Role::Learner => "learner",
            Role::Voter => "voter",
        }
    }
}

/// A setting that must be the same at all members, as operators write it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommonSetting {
    /// The flag, with dashes.
    pub flag: String,
    /// Its value.
    pub value: String,
}

/// A setting that has a different value at another member.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct SettingMismatch {
    /// The flag, with dashes.
    pub flag: String,
    /// The value at this member.
    pub own_value: String,
    /// The name of the other member.
    pub peer: String,
    /// The value at the other member.
    pub peer_value: String,
}

// The kinds that members recognize in each other's alarms.
const NO_SPACE_KIND: &str = "no_space";
const NO_MEMORY_KIND: &str = "no_memory";
const READS_FAIL_KIND: &str = "reads_fail";
const WRITES_FAIL_KIND: &str = "writes_fail";

/// The problem that stands for those of the members, if the leader's report is missing.
pub const NO_PROGRESS_PROBLEM: &str = "the leader did not report the members' progress in time";

/// What to do about silent voters, if there is no quorum. Commands that know more replace this text.
pub const RESTART_ADVICE: &str = "Restart any member that has stopped, or check the network";

/// The last resort without a quorum. Commands that reach a majority of the voters remove this text.
pub const RECOVERY_ADVICE: &str =
    ". If the data of too many members is lost, see `raftlookupd recover --help`";

/// The start of each sentence that quotes the error of a peer connection. These sentences end a problem.
pub const CONNECTION_ERROR_PREFIX: &str = ". Connections to ";

/// What to do about a silent member. Its peers cannot tell whether it has stopped or is cut off.
pub fn silent_member_advice(name: &str, address: &str) -> String {
    format!("start {name} at {address} if it has stopped, or check the network")
}

/// A problem at a member that an operator has to fix.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Alarm {
    /// This member's disk is almost full: the member is read-only.
    NoSpace {
        /// The data path.
        path: String,
        /// The free bytes.
        free: u64,
        /// The free bytes that the member needs.
        needed: u64,
    },
    /// This member's disk has almost no free inodes: the member is read-only.
    NoInodes {
        /// The data path.
        path: String,
        /// The free inodes.
        free: u64,
    },
    /// This member's memory is almost full: the member is read-only.
    NoMemory,
    /// The leader's disk or memory is almost full: no member accepts writes.
    LeaderNoSpace,
    /// A disk sync of the log has been running for seconds.
    DiskHangs,
    /// These members have a different registry at the same log index.
    StateDiffers(Vec<String>),
    /// Settings that must be the same at all members have different values.
    SettingsDiffer(Vec<SettingMismatch>),
    /// This member's writes are not committed in time, although there is a leader.
    WritesSlow {
        /// How long the slowest recent write took, or has been waiting.
        slowest: Duration,
        /// The leader's name.
        leader: String,
    },
    /// Scheduled backups of this member cannot be written, for this reason.
    BackupsFail(String),
    /// The file of a setting was changed and cannot be loaded. The member continues with the previous contents, but
    /// would not start again.
    FileUnusable {
        /// The setting.
        flag: String,
        /// Why.
        reason: String,
    },
    /// The data path has this damage, which is not repaired yet. The member continues, but may not start again.
    DataPathDamaged(String),
    /// This member was restored from an older copy, and has continued from there.
    RolledBack {
        /// The name of a peer that remembers what this member lacks.
        witness: String,
    },
    /// This member lacks nothing, but has no quorum, because these members were restored and the cluster has continued
    /// from their copies.
    Forked(Vec<String>),
    /// Linearizable reads fail at this member for this reason, although there is a leader.
    ReadsFail(String),
    /// This member's writes do not reach the leader or its own disk in time, for this reason.
    WritesFail(String),
    /// The name of a peer no longer resolves. This member uses cached addresses, but could not rejoin after a restart.
    NameUnresolved {
        /// The peer's `host:port`.
        address: String,
        /// The resolver's error.
        error: String,
    },
}

impl Alarm {
    /// The labels of all alarms.
    pub const KINDS: [&str; 14] = [
        NO_SPACE_KIND,
        NO_MEMORY_KIND,
        "leader_no_space",
        "disk_hangs",
        "state_differs",
        "settings_differ",
        "writes_slow",
        "backups_fail",
        "file_unusable",
        "rolled_back",
        "forked",
        READS_FAIL_KIND,
        WRITES_FAIL_KIND,
        "name_unresolved",
    ];

    /// Its label value in metrics.
    pub fn kind(&self) -> &'static str {
        match self {
            Alarm::NoSpace { .. } | Alarm::NoInodes { .. } => NO_SPACE_KIND,
            Alarm::NoMemory => NO_MEMORY_KIND,
            Alarm::LeaderNoSpace => "leader_no_space",
            Alarm::DiskHangs => "disk_hangs",
            Alarm::StateDiffers(_) => "state_differs",
            Alarm::SettingsDiffer(_) => "settings_differ",
            Alarm::WritesSlow { .. } => "writes_slow",
            Alarm::BackupsFail(_) => "backups_fail",
            Alarm::FileUnusable { .. } | Alarm::DataPathDamaged(_) => "file_unusable",
            Alarm::RolledBack { .. } => "rolled_back",
            Alarm::Forked(_) => "forked",
            Alarm::ReadsFail(_) => READS_FAIL_KIND,
            Alarm::WritesFail(_) => WRITES_FAIL_KIND,
            Alarm::NameUnresolved { .. } => "name_unresolved",
        }
    }

    /// The alarm of the member with this name.
    pub fn raised_by(&self, member: &str) -> RaisedAlarm {
        let summary = match self {
            Alarm::NoSpace { path, free, needed } => format!(
                "the disk of {member} is almost full: {path} has {} free, and needs {}. Registrations are \
                 refused there until there is space",
                human_size(*free),
                human_size(*needed)
            ),
            Alarm::NoInodes { path, free } => format!(
                "the disk of {member} is almost full: {path} has {free} free inodes (see df -i). Registrations are \
                 refused there until files are deleted"
            ),
            Alarm::NoMemory => format!(
                "the memory of {member} is almost full: delete topics, or give the member more memory"
            ),
            Alarm::LeaderNoSpace => "the leader's disk or memory is almost full".into(),
            Alarm::DiskHangs => format!("a disk sync at {member} hangs: check its disk"),
            Alarm::StateDiffers(peers) => {
                let peers = peers.join(", ");
                format!("the registry of {member} differs from that of {peers}")
            }
            Alarm::SettingsDiffer(others) => {
                let mut peers: BTreeMap<_, Vec<&str>> = BTreeMap::new();
                for other in others {
                    let difference = (&other.flag, &other.own_value, &other.peer_value);
                    peers.entry(difference).or_default().push(&other.peer);
                }
                peers
                    .iter()
                    .map(|((flag, own_value, peer_value), peers)| {
                        let peers = peers.join(", ");
                        format!("{flag} is {own_value} at {member}, but {peer_value} at {peers}")
                    })
                    .collect::<Vec<_>>()
                    .join("; ")
            }
            Alarm::WritesSlow { slowest, leader } => {
                let took = human_duration(*slowest);
                format!("writes at {member} take {took}, with {leader} as the leader")
            }
            Alarm::ReadsFail(reason) => {
                format!("linearizable reads fail at {member}: {reason}")
            }
            Alarm::WritesFail(reason) => format!("{member} fails its check of writes: {reason}"),
            Alarm::NameUnresolved { address, error } => format!(
                "{member} cannot resolve {address}, and would not find that peer after a restart: {error}"
            ),
            Alarm::BackupsFail(reason) => {
                format!("{member} cannot write scheduled backups: {reason}")
            }
            Alarm::FileUnusable { flag, reason } => format!(
                "{member} cannot load the changed file for --{flag}, and keeps the previous one until it restarts: {reason}"
            ),
            Alarm::DataPathDamaged(damage) => format!(
                "the data path of {member} is damaged, and may not survive a restart, so take a backup first: {damage}"
            ),
            Alarm::RolledBack { witness } => format!(
                "{}: keep its data, because the cluster has no quorum without it. Start the members that are down. \
                 If none is down, the history has forked, and `raftlookupd status` at {witness} shows the ways out",
                describe_rollback(member, witness)
            ),
            Alarm::Forked(restored) => format!(
                "the cluster has continued from an older copy of {}: {member} keeps its data, and marks its \
                 responses as stale. To give up the changes that only {member} has, stop {member}, run `raftlookupd \
                 recover --set-aside --data-path=DIR` there, and start it again. To give up the changes since the \
                 restore instead, stop all members, and run `raftlookupd recover --force-new-cluster \
                 --data-path=DIR` at {member}",
                restored.join(", ")
            ),
        };
        RaisedAlarm {
            member: member.into(),
            kind: self.kind().into(),
            summary,
        }
    }
}

/// An alarm with the member that raised it, as members report it to each other and in `/cluster/health`. It consists of
/// strings, so that members can also show the alarms of newer versions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaisedAlarm {
    /// The member's name.
    pub member: String,
    /// As [`Alarm::kind`].
    #[serde(rename = "type")]
    pub kind: String,
    /// The problem in one sentence.
    pub summary: String,
}

impl RaisedAlarm {
    /// Whether the member refuses registrations, because its own disk or memory is almost full.
    pub(crate) fn is_read_only(&self) -> bool {
        self.kind == NO_SPACE_KIND || self.kind == NO_MEMORY_KIND
    }

    /// Whether the member has found that its reads or writes fail.
    pub(crate) fn is_from_self_check(&self) -> bool {
        self.kind == READS_FAIL_KIND || self.kind == WRITES_FAIL_KIND
    }
}

/// A member, as seen by the leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberHealth {
    /// Its Raft node id.
    pub id: MemberId,
    /// Its name.
    pub name: String,
    /// The address of its peer interface.
    pub address: String,
    /// Time since it last responded to the local member; `None` if it is not known to run.
    pub since_last_response: Option<Duration>,
    /// Why the process at its address rejects the local member, and what to do. `None` if it does not, or if no process
    /// runs there.
    pub refusal: Option<String>,
    /// Its role.
    pub role: Role,
    /// The number of log entries it lacks; `None` if it was never reached, or the leader did not
    /// report it.
    pub lag: Option<u64>,
    /// Time since the leader last heard from it; `None` as above.
    pub since_last_ack: Option<Duration>,
    /// The version of its software; `None` if this member has not talked to it since it started.
    pub version: Option<String>,
    /// Its feature level; 0 if unknown.
    pub feature_level: FeatureLevel,
}

impl MemberHealth {
    /// Whether its process responds to the local member.
    pub fn is_running(&self) -> bool {
        is_running(self.since_last_response)
    }

    /// Whether the leader has heard from it recently.
    pub fn has_recent_ack(&self) -> bool {
        Replication::new(self.since_last_ack, self.lag) != Replication::Stalled
    }
}

/// How long the last writes of a member took.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WriteTimes {
    /// The latency of the slowest recent write, including a write that is still waiting.
    pub slowest: Duration,
    /// How long writes have been slow; `None` if they are not.
    pub slow_for: Option<Duration>,
}

/// A change of the voters that is under way, by name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct VoterChange {
    /// The members that will vote.
    pub joining: Vec<String>,
    /// The members that will no longer vote.
    pub leaving: Vec<String>,
}

impl VoterChange {
    /// Describes the change as a problem. Until it is complete, a quorum needs a majority of both the old and the new
    /// voters.
    fn problem(&self) -> String {
        let lists: Vec<String> = [("joining", &self.joining), ("leaving", &self.leaving)]
            .into_iter()
            .filter(|(_, names)| !names.is_empty())
            .map(|(what, names)| format!("{what}: {}", names.join(", ")))
            .collect();
        format!(
            "a change of the voters is not complete ({}): the leader completes it once enough members respond",
            lists.join("; ")
        )
    }
}

/// The health of the cluster, as known to one member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Health {
    /// This member.
    pub id: MemberId,
    /// The leader, if one is known and has a quorum.
    pub leader: Option<MemberId>,
    /// Whether the leader is so new that it has not heard from all members yet. `leader` may then be the transferee of
    /// a planned transfer.
    pub is_handing_over: bool,
    /// Whether the leader has reported the members' progress.
    pub has_progress: bool,
    /// How many more voters may fail before the quorum is lost; 0 without a quorum, `None` if the
    /// leader did not report it.
    pub failure_tolerance: Option<usize>,
    /// The change of voters that is under way, if there is one.
    pub voter_change: Option<VoterChange>,
    /// All members.
    pub members: Vec<MemberHealth>,
    /// The broken links between the members.
    pub broken_links: Vec<BrokenLink>,
    /// The problems that members have reported about themselves.
    pub alarms: Vec<RaisedAlarm>,
    /// How long the last writes of this member took; `None` if there was none since it started.
    pub write_times: Option<WriteTimes>,
    /// For how long this member may have missed changes.
    pub staleness: Duration,
}

impl Health {
    /// Whether there are no problems.
    pub fn is_healthy(&self) -> bool {
        self.problems().is_empty()
    }

    /// The problems, one sentence each, with the next step where there is one.
    pub fn problems(&self) -> Vec<String> {
        let mut problems = Vec::new();
        match (self.leader, self.has_progress) {
            (None, _) => problems.push(self.describe_no_leader()),
            // The new leader has not heard from all members yet, so only what this member knows itself counts.
            (Some(_), _) if self.is_handing_over => {
                let members = self.members.iter();
                let members =
                    members.filter(|member| !member.is_running() || member.role != Role::Voter);
                problems.extend(members.filter_map(|member| self.member_problem(member)));
            }
            (Some(_), false) => problems.push(NO_PROGRESS_PROBLEM.into()),
            (Some(_), true) => {
                // A member whose disk is full responds, but accepts no entries. Its own alarm explains that.
                let has_own_alarm = |member: &MemberHealth| {
                    let is_own = |alarm: &RaisedAlarm| {
                        alarm.member == member.name && !alarm.is_from_self_check()
                    };
                    member.is_running() && self.alarms.iter().any(is_own)
                };
                let members = self.members.iter().filter(|member| !has_own_alarm(member));
                problems.extend(members.filter_map(|member| self.member_problem(member)));
            }
        }
        problems.extend(self.link_problems());
        problems.extend(self.voter_change.iter().map(VoterChange::problem));
        problems.extend(self.alarms.iter().map(|alarm| alarm.summary.clone()));
        problems
    }

    fn member_problem(&self, member: &MemberHealth) -> Option<String> {
        let mut problem = member.problem()?;
        problem.extend(self.connection_error(member));
        Some(problem)
    }

    /// Why this member cannot connect to a silent member. A refused connection and a timeout have different remedies.
    fn connection_error(&self, member: &MemberHealth) -> Option<String> {
        if member.is_running() || member.has_recent_ack() || member.refusal.is_some() {
            return None;
        }
        let mut links = self.broken_links.iter();
        let link = links.find(|link| link.from == self.id && link.to == member.id)?;
        Some(format!(
            "{CONNECTION_ERROR_PREFIX}{} fail: {}",
            member.name, link.error
        ))
    }

    /// One problem for each running member and error with which links to that member are broken. A member that is
    /// down is reported as such.
    fn link_problems(&self) -> Vec<String> {
        let running = |id| {
            let member = self.members.iter().find(|member| member.id == id)?;
            (member.is_running() || member.has_recent_ack()).then_some(member)
        };
        let mut dialling: BTreeMap<_, Vec<&str>> = BTreeMap::new();
        for link in &self.broken_links {
            if let (Some(from), Some(to)) = (running(link.from), running(link.to)) {
                let key = (to.name_and_address(), &link.error);
                dialling.entry(key).or_default().push(&from.name);
            }
        }
        let problems = dialling.into_iter().map(|((to, error), from)| {
            let from = from.join(", ");
            match error.as_str() {
                TOO_DISTANT => format!("from {from} to {to}, {error}"),
                _ => format!("{from} cannot open a new connection to {to}: {error}"),
            }
        });
        problems.collect()
    }

    /// Why there is no leader with a quorum; `None` if there is one.
    pub fn quorum_problem(&self) -> Option<String> {
        self.leader.is_none().then(|| self.describe_no_leader())
    }

    fn describe_no_leader(&self) -> String {
        let mut problem = String::from("there is no leader with a quorum");
        if self.staleness >= Duration::from_secs(1) {
            let stale = human_duration(self.staleness);
            problem += &format!(", and changes of the last {stale} may be missing");
        }
        let (mut silent, mut reasons) = (Vec::new(), Vec::new());
        for member in &self.members {
            if member.role != Role::Voter || member.is_running() || member.id == self.id {
                continue;
            }
            let name = member.name_and_address();
            match &member.refusal {
                Some(reason) => reasons.push(format!("{name} refuses this member: {reason}")),
                None => silent.push(name),
            }
        }
        if !silent.is_empty() {
            let silent = silent.join(", ");
            reasons.insert(0, format!("no response from {silent}. {RESTART_ADVICE}"));
        }
        if !reasons.is_empty() {
            problem += &format!(": {}{RECOVERY_ADVICE}", reasons.join(". "));
            problem.extend(
                self.members
                    .iter()
                    .filter_map(|member| self.connection_error(member)),
            );
        }
        problem
    }
}

impl MemberHealth {
    fn name_and_address(&self) -> String {
        format!("{} at {}", self.name, self.address)
    }

    /// The problem of a member, as seen by the leader.
    pub fn problem(&self) -> Option<String> {
        let (name, name_and_address) = (&self.name, self.name_and_address());
        match (self.role, Replication::new(self.since_last_ack, self.lag)) {
            (Role::Announced, _) => Some(format!(
                "{name} has not joined yet: start {name_and_address} with an empty data path"
            )),
            (_, Replication::Stalled) => Some(self.describe_stall()),
            (Role::Learner, _) => Some(format!(
                "{name} does not vote yet: it lacks {} entries",
                self.lag.unwrap_or_default()
            )),
            (Role::Voter, Replication::Behind(lag)) => {
                Some(format!("{name} is {lag} entries behind"))
            }
            (Role::Voter, Replication::KeepsUp) => None,
        }
    }

    fn describe_stall(&self) -> String {
        let (name, name_and_address) = (&self.name, self.name_and_address());
        let stalled_for = self
            .since_last_ack
            .filter(|ago| *ago > PEER_SILENCE_TIMEOUT)
            .map(human_duration);
        // The member may have stopped since its last response, so the sentence does not claim that it still responds.
        if let Some(responded) = self.since_last_response.filter(|_| self.is_running()) {
            let period =
                stalled_for.map_or("from this leader".into(), |time| format!("for {time}"));
            let responded = human_duration(responded);
            return format!(
                "{name} has not accepted log entries {period}, but responded {responded} ago"
            );
        }
        let advice = silent_member_advice(name, &self.address);
        match (&self.refusal, stalled_for) {
            (Some(refusal), _) => {
                format!("{name_and_address} refuses the other members: {refusal}")
            }
            (None, None) => format!("{name} does not respond to the leader: {advice}"),
            (None, Some(time)) => format!("{name} has not responded for {time}: {advice}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fitness::MAX_HEALTHY_LAG_ENTRIES;

    fn member(id: MemberId, role: Role, heard_secs: Option<u64>, lag: u64) -> MemberHealth {
        MemberHealth {
            id,
            name: format!("m{id}"),
            address: format!("host{id}:4162"),
            since_last_response: heard_secs.map(Duration::from_secs),
            refusal: None,
            role,
            lag: heard_secs.map(|_| lag),
            since_last_ack: heard_secs.map(Duration::from_secs),
            version: None,
            feature_level: 0,
        }
    }

    fn health(members: Vec<MemberHealth>) -> Health {
        Health {
            id: 1,
            leader: Some(1),
            is_handing_over: false,
            has_progress: true,
            failure_tolerance: Some(1),
            voter_change: None,
            members,
            broken_links: Vec::new(),
            alarms: Vec::new(),
            write_times: None,
            staleness: Duration::ZERO,
        }
    }

    #[test]
    fn durations_are_formatted_for_humans() {
        for (millis, text) in [
            (0, "0 ms"),
            (999, "999 ms"),
            (1_000, "1.0 s"),
            (2_345, "2.3 s"),
            (20_477, "20 s"),
            (119_999, "119 s"),
            (120_000, "2 minutes"),
            (7_200_000, "2 hours"),
            (2_591_000_000, "29 days"),
        ] {
            assert_eq!(human_duration(Duration::from_millis(millis)), text);
        }
    }

    #[test]
    fn a_healthy_cluster_has_no_problems() {
        let voters = (1..=3).map(|id| member(id, Role::Voter, Some(0), 7));
        let health = health(voters.collect());
        assert!(health.is_healthy(), "{:?}", health.problems());
    }

    #[test]
    fn each_kind_of_problem_is_reported() {
        let members = vec![
            member(1, Role::Voter, Some(3), MAX_HEALTHY_LAG_ENTRIES),
            member(2, Role::Voter, Some(12), 0),
            member(3, Role::Announced, None, 0),
            member(4, Role::Learner, Some(0), 0),
            member(5, Role::Learner, None, 0),
            member(6, Role::Voter, Some(0), MAX_HEALTHY_LAG_ENTRIES + 1),
        ];
        assert_eq!(
            health(members).problems(),
            [
                "m2 has not responded for 12 s: start m2 at host2:4162 if it has stopped, or check the network",
                "m3 has not joined yet: start m3 at host3:4162 with an empty data path",
                "m4 does not vote yet: it lacks 0 entries",
                "m5 does not respond to the leader: start m5 at host5:4162 if it has stopped, or check the network",
                "m6 is 10001 entries behind",
            ]
        );
    }

    #[test]
    fn without_a_quorum_no_problems_of_members_are_listed() {
        let silent = member(2, Role::Voter, Some(60), 0);
        let mut health = health(vec![silent]);
        health.has_progress = false;
        let no_progress_problems = ["the leader did not report the members' progress in time"];
        assert_eq!(health.problems(), no_progress_problems);
        health.leader = None;
        health.staleness = Duration::from_secs(40);
        assert_eq!(
            health.problems(),
            [
                "there is no leader with a quorum, and changes of the last 40 s may be missing: no response from \
                 m2 at host2:4162. Restart any member that has stopped, or check the network. If the data of too \
                 many members is lost, see `raftlookupd recover --help`"
            ]
        );
        health.members[0].since_last_response = Some(Duration::ZERO);
        health.staleness = Duration::ZERO;
        assert_eq!(health.problems(), ["there is no leader with a quorum"]);
    }

    #[test]
    fn a_reachable_member_is_not_reported_as_down() {
        let mut full = member(2, Role::Voter, Some(12), 0);
        full.since_last_response = Some(Duration::ZERO);
        let mut health = health(vec![full]);
        assert_eq!(
            health.problems(),
            ["m2 has not accepted log entries for 12 s, but responded 0 ms ago"]
        );
        health.alarms = vec![Alarm::DiskHangs.raised_by("m2")];
        assert_eq!(
            health.problems(),
            ["a disk sync at m2 hangs: check its disk"]
        );
    }

    #[test]
    fn the_operator_is_not_told_to_start_a_running_member() {
        let mut foreign = member(2, Role::Voter, Some(12), 0);
        foreign.since_last_response = None;
        foreign.refusal = Some("they differ. Mend it".into());
        let mut health = health(vec![foreign, member(3, Role::Voter, Some(12), 0)]);
        health.members[1].since_last_response = None;
        let start = "start m3 at host3:4162 if it has stopped, or check the network";
        assert_eq!(
            health.problems(),
            [
                "m2 at host2:4162 refuses the other members: they differ. Mend it".into(),
                format!("m3 has not responded for 12 s: {start}")
            ]
        );
        health.leader = None;
        assert_eq!(
            health.problems(),
            [
                "there is no leader with a quorum: no response from m3 at host3:4162. Restart any member that has \
                 stopped, or check the network. m2 at host2:4162 refuses this member: they differ. Mend it. If the \
                 data of too many members is lost, see `raftlookupd recover --help`"
            ]
        );
    }

    #[test]
    fn broken_links_are_problems_unless_a_member_is_down() {
        let voters = (1..=3).map(|id| member(id, Role::Voter, Some(0), 0));
        let mut health = health(voters.collect());
        let links = [(1, 3), (2, 3)].map(|(from, to)| BrokenLink {
            from,
            to,
            error: "the certificate has expired".into(),
        });
        health.broken_links = links.into();
        assert_eq!(
            health.problems(),
            [
                "m1, m2 cannot open a new connection to m3 at host3:4162: the certificate has expired"
            ]
        );
        // A peer of this version sends exactly this text.
        let too_distant = "round trips take longer than --election-timeout allows for";
        for link in &mut health.broken_links {
            link.error = too_distant.into();
        }
        assert_eq!(
            health.problems(),
            [format!("from m1, m2 to m3 at host3:4162, {too_distant}")]
        );
        health.members[2] = member(3, Role::Voter, Some(12), 0);
        let problems = health.problems();
        assert!(problems.len() == 1 && problems[0].starts_with("m3 has not responded"));
    }

    #[test]
    fn a_handover_is_no_problem_and_hides_none() {
        let mut health = health((1..=3).map(|id| member(id, Role::Voter, None, 0)).collect());
        (health.is_handing_over, health.has_progress) = (true, false);
        for member in &mut health.members {
            member.since_last_response = Some(Duration::ZERO);
        }
        assert!(health.is_healthy(), "{:?}", health.problems());
        health.members[2].since_last_response = None;
        assert_eq!(
            health.problems(),
            [
                "m3 does not respond to the leader: start m3 at host3:4162 if it has stopped, or check the network"
            ]
        );
    }

    #[test]
    fn an_incomplete_change_of_voters_is_a_problem() {
        let mut health = health(vec![member(1, Role::Voter, Some(0), 0)]);
        let names = |names: &[&str]| names.iter().map(ToString::to_string).collect();
        health.voter_change = Some(VoterChange {
            joining: names(&["c"]),
            leaving: names(&["a", "b"]),
        });
        assert_eq!(
            health.problems(),
            [
                "a change of the voters is not complete (joining: c; leaving: a, b): the leader completes \
              it once enough members respond"
            ]
        );
    }

    #[test]
    fn alarms_make_the_cluster_unhealthy() {
        let mut health = health(vec![member(1, Role::Voter, Some(0), 0)]);
        let full = Alarm::NoSpace {
            path: "/data".into(),
            free: 3_000,
            needed: 64 << 20,
        };
        let slow = Alarm::WritesSlow {
            slowest: Duration::from_millis(2_345),
            leader: "b".into(),
        };
        let differs = Alarm::StateDiffers(vec!["b".into(), "c".into()]);
        let others = ["b", "c"].map(|peer| SettingMismatch {
            flag: "--tombstone-lifetime".into(),
            own_value: "45s".into(),
            peer: peer.into(),
            peer_value: "1m0s".into(),
        });
        let setting = Alarm::SettingsDiffer(others.into());
        let unusable = Alarm::FileUnusable {
            flag: "tls-cert".into(),
            reason: "it has no certificate".into(),
        };
        let alarms = [
            (setting, "a"),
            (full, "a"),
            (Alarm::DiskHangs, "b"),
            (differs, "a"),
            (slow, "a"),
            (Alarm::BackupsFail("no such directory".into()), "c"),
            (unusable, "c"),
        ];
        let alarms = alarms.iter().map(|(alarm, member)| alarm.raised_by(member));
        health.alarms = alarms.collect();
        let mut kinds = health.alarms.iter().map(|alarm| &*alarm.kind);
        assert!(kinds.all(|kind| Alarm::KINDS.contains(&kind)));
        assert_eq!(
            health.problems(),
            [
                "--tombstone-lifetime is 45s at a, but 1m0s at b, c",
                "the disk of a is almost full: /data has 2 KiB free, and needs 64 MiB. Registrations are refused \
                 there until there is space",
                "a disk sync at b hangs: check its disk",
                "the registry of a differs from that of b, c",
                "writes at a take 2.3 s, with b as the leader",
                "c cannot write scheduled backups: no such directory",
                "c cannot load the changed file for --tls-cert, and keeps the previous one until it restarts: it has no certificate",
            ]
        );
    }

    #[test]
    fn the_error_of_connections_to_a_silent_member_is_quoted() {
        let mut health = health(vec![member(2, Role::Voter, Some(12), 0)]);
        health.broken_links = vec![BrokenLink {
            from: 1,
            to: 2,
            error: "timed out".into(),
        }];
        for leader in [Some(1), None] {
            health.leader = leader;
            let problem = health.problems().remove(0);
            assert!(
                problem.ends_with(". Connections to m2 fail: timed out"),
                "{problem}"
            );
        }
    }
}
