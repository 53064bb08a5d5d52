//! Defines the membership changes that operators can request, and their results.

use std::fmt;
use std::time::Duration;

use raftlookupd_storage::registry::values::MemberId;
use serde::{Deserialize, Serialize};

use crate::fitness::Replication;

/// A membership change that an operator can request at any member. It is displayed as its CLI command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MembershipChange {
    /// Announces a new member. Repeating the change updates the address.
    Add {
        /// The member's name.
        name: String,
        /// `host:port` of its peer interface.
        address: String,
    },
    /// Removes a member permanently, together with the registrations of its nsqds.
    Remove {
        /// Its name or node id.
        member: String,
        /// Removes the member even if the cluster loses its quorum or its failure tolerance.
        force: bool,
    },
    /// Transfers leadership to another voter.
    TransferLeader {
        /// Its name or node id; `None` for the best one.
        to: Option<String>,
    },
    /// Changes the address of a member that is unreachable.
    Move {
        /// Its name or node id.
        member: String,
        /// `host:port` of its peer interface.
        address: String,
    },
}

impl fmt::Display for MembershipChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            MembershipChange::Add { name, address } => write!(f, "add {name} {address}"),
            MembershipChange::Remove { member, force } => {
                write!(f, "remove {member}{}", if *force { " --force" } else { "" })
            }
            MembershipChange::TransferLeader { to: None } => f.write_str("transfer-leader"),
            MembershipChange::TransferLeader { to: Some(to) } => {
                write!(f, "transfer-leader --to={to}")
            }
            MembershipChange::Move { member, address } => write!(f, "move {member} {address}"),
        }
    }
}

/// The member that a change has affected.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AffectedMember {
    /// The node id of the member that was announced or removed, or that leads now.
    pub id: MemberId,
    /// Its name.
    pub name: String,
}

/// The replication progress of a member, as seen by the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicationProgress {
    /// The member.
    pub id: MemberId,
    /// The number of log entries that the member lacks; `None` if the leader has never reached it.
    pub lag: Option<u64>,
    /// The time since the leader sent the last message that the member has acknowledged; `None` if the member has
    /// acknowledged none since the election.
    pub since_last_ack: Option<Duration>,
}

impl ReplicationProgress {
    pub(crate) fn replication(&self) -> Replication {
        Replication::new(self.since_last_ack, self.lag)
    }
}
