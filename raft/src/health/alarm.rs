//! Defines the problems that a member reports about itself. PURE.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::health::format::{describe_rollback, human_duration, human_size};
use crate::timing::WITNESS_TIMEOUT;

/// A value that a member reports to its peers: a setting, an address, a certificate's expiry or the state of its repairs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportedValue {
    /// What the value is. For a setting, this is the flag with its dashes.
    pub key: String,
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

/// Derives the type and its conversions from one list, so that no label can be missing from the metrics.
macro_rules! alarm_kinds {
    ($($kind:ident = $label:literal,)*) => {
        /// The kind of an alarm. Members, commands and alerts depend on the labels, so they must not change.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum AlarmKind {
            $(#[doc = concat!("The label `", $label, "`.")] $kind,)*
            /// A label of a newer version.
            Unknown,
        }

        impl AlarmKind {
            const LABELS: [&'static str; [$($label),*].len()] = [$($label),*];

            /// Decodes a label that a member has sent.
            pub fn decode(label: &str) -> Self {
                match label {
                    $($label => Self::$kind,)*
                    _ => Self::Unknown,
                }
            }

            fn label(self) -> &'static str {
                match self {
                    $(Self::$kind => $label,)*
                    Self::Unknown => "unknown",
                }
            }
        }
    };
}

alarm_kinds! {
    NoSpace = "no_space",
    NoMemory = "no_memory",
    LeaderNoSpace = "leader_no_space",
    DiskHangs = "disk_hangs",
    StateDiffers = "state_differs",
    SettingsDiffer = "settings_differ",
    WritesSlow = "writes_slow",
    BackupsFail = "backups_fail",
    FileUnusable = "file_unusable",
    RolledBack = "rolled_back",
    Forked = "forked",
    ReadsFail = "reads_fail",
    WritesFail = "writes_fail",
    NameUnresolved = "name_unresolved",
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
    /// This member was restored from an older copy, and cannot reach the peer whose calls show that.
    RollbackShownByCaller {
        /// The name of that peer.
        witness: String,
    },
    /// This member was restored from a copy in which it is the only voter.
    OnlyVoterRolledBack {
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
    pub const KINDS: [&str; 14] = AlarmKind::LABELS;

    /// Its label value in metrics.
    pub fn kind(&self) -> &'static str {
        let kind = match self {
            Alarm::NoSpace { .. } | Alarm::NoInodes { .. } => AlarmKind::NoSpace,
            Alarm::NoMemory => AlarmKind::NoMemory,
            Alarm::LeaderNoSpace => AlarmKind::LeaderNoSpace,
            Alarm::DiskHangs => AlarmKind::DiskHangs,
            Alarm::StateDiffers(_) => AlarmKind::StateDiffers,
            Alarm::SettingsDiffer(_) => AlarmKind::SettingsDiffer,
            Alarm::WritesSlow { .. } => AlarmKind::WritesSlow,
            Alarm::BackupsFail(_) => AlarmKind::BackupsFail,
            Alarm::FileUnusable { .. } | Alarm::DataPathDamaged(_) => AlarmKind::FileUnusable,
            Alarm::RolledBack { .. }
            | Alarm::RollbackShownByCaller { .. }
            | Alarm::OnlyVoterRolledBack { .. } => AlarmKind::RolledBack,
            Alarm::Forked(_) => AlarmKind::Forked,
            Alarm::ReadsFail(_) => AlarmKind::ReadsFail,
            Alarm::WritesFail(_) => AlarmKind::WritesFail,
            Alarm::NameUnresolved { .. } => AlarmKind::NameUnresolved,
        };
        kind.label()
    }

    /// The alarm of the member with this name.
    pub fn raised_by(&self, member: &str) -> RaisedAlarm {
        let summary = match self {
            Alarm::NoSpace { path, free, needed } => format!(
                "the disk of {member} is almost full: {path} has {} free, and needs {}. Registrations \
                 there are not committed until there is space",
                human_size(*free),
                human_size(*needed)
            ),
            Alarm::NoInodes { path, free } => format!(
                "the disk of {member} is almost full: {path} has {free} free inodes (see df -i). Registrations \
                 there are not committed until files are deleted"
            ),
            Alarm::NoMemory => format!(
                "the memory of {member} is almost full: delete topics, or give the member more memory. If this lasts after the deletions, restart the member, which frees fragmented memory"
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
            Alarm::RollbackShownByCaller { witness } => format!(
                "{}: run `raftlookupd status` at {witness}. If {witness} has a quorum without {member}, stop {member}, \
                 run `raftlookupd recover --set-aside --data-path=DIR` there, and start it with the current members \
                 in --initial-cluster. Otherwise, keep {member} running, and start the members that are down, as \
                 {witness} lists them. If none is down, choose one of two ways. To keep the newer data, restart \
                 {member} with all of those members in --initial-cluster. To give it up, leave {member} as it is, \
                 stop {witness} for good, and wait {}. If that gives no quorum, stop all members, and run `raftlookupd recover --force-new-cluster --data-path=DIR` at \
                 the one whose data you want to keep",
                describe_rollback(member, witness),
                human_duration(WITNESS_TIMEOUT)
            ),
            Alarm::OnlyVoterRolledBack { witness } => format!(
                "{}. In that copy, {member} is the only voter, so it marks its responses as stale and refuses changes. \
                 To keep the newer data, stop {member}. If the other members have a quorum, run `raftlookupd recover \
                 --set-aside --data-path=DIR` at {member}, and start it with their --initial-cluster. If they have \
                 none, stop them too, and run `raftlookupd recover --force-new-cluster --data-path=DIR` at the one with \
                 the newest data. To keep the older copy instead, stop the other members for good",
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
    /// The label, which [`AlarmKind::decode`] reads.
    #[serde(rename = "type")]
    pub kind: String,
    /// The problem in one sentence.
    pub summary: String,
}

impl RaisedAlarm {
    /// Whether the member refuses registrations, because its own disk or memory is almost full.
    pub(crate) fn is_read_only(&self) -> bool {
        matches!(
            AlarmKind::decode(&self.kind),
            AlarmKind::NoSpace | AlarmKind::NoMemory
        )
    }

    /// Whether the member has found that its reads or writes fail.
    pub(crate) fn is_from_self_check(&self) -> bool {
        matches!(
            AlarmKind::decode(&self.kind),
            AlarmKind::ReadsFail | AlarmKind::WritesFail
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_that_abstains_names_the_simple_ways_out_before_a_recovery() {
        let witness = "m4".into();
        let summary = Alarm::RollbackShownByCaller { witness }
            .raised_by("m1")
            .summary;
        let steps = [
            "To keep the newer data, restart m1",
            "To give it up, leave m1 as it is",
            "stop m4 for good",
            "--force-new-cluster",
        ];
        let positions = steps.map(|step| summary.find(step).expect(&summary));
        assert!(positions.is_sorted(), "{summary}");
    }
}
