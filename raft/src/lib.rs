//! Replicates registration events among the members.
//!
//! A tour, in reading order:
//!
//! 1. [`types`], [`error`](Error), [`config`](MemberConfig), [`status`](Status),
//!    [`health`], `change`, `networks`: the vocabulary.
//! 2. [`registry`](Registry): the interface for the rest of the program.
//! 3. [`owner`]: the interface to this member's sessions, which propose events and learn what was
//!    applied. The crate `raftlookupd` implements it.
//! 4. `write`: the path of an event from a member to the leader and into the log: `batcher` (one
//!    ordered batch per member in flight, to the leader, local or remote),
//!    `proposer` (merges the members' batches into one log entry).
//! 5. `consensus`: all that openraft calls: log store, state machine, network. Steps that depend on
//!    the disk wait for `durable_index`.
//! 6. `read`: the barrier that makes a local read linearizable.
//! 7. `peer`: the protocol between members. Nothing else crosses machines.
//! 8. `cluster` (identity, forming, leader) and `members` (admission, promotion, removal, transfer
//!    of leadership).
//! 9. `watch`: absent members, elections, expiry, one log line per transition.
//! 10. [`recovery`]: inspects a data path, and makes a new cluster from it after a lost quorum.
//! 11. [`backup`] and [`restore`]: a copy for use outside the cluster, and a new cluster
//!     made from it.
//! 12. `node`: connects all of it, on threads of its own. [`Tasks`] notices when a background task fails.
//!
//! Imports between the folders run one way: `node` and `recovery` use all of them; then `watch` and
//! `members`, `write`, `read`, `consensus`, `cluster`, `peer`.
//!
//! # Invariants
//! - A batch is retried until its outcome is known. It is applied once, and in order per member.
//! - After [`Registry::barrier`], a read at this member includes every write acknowledged before.
//! - No two data paths ever use the same Raft node id.

pub mod backup;
mod change;
mod cluster;
mod config;
mod consensus;
pub mod error;
#[cfg(any(test, fuzzing))]
#[path = "../../fuzz/checks/peers.rs"]
pub mod fuzzing;
#[cfg(test)]
#[rustfmt::skip] // one line for each value
mod golden_bytes;
pub mod health;
mod members;
mod networks;
mod node;
pub mod owner;
mod peer;
mod read;
pub mod recovery;
mod registry;
pub mod restore;
mod status;
mod tasks;
#[cfg(test)]
mod testing;
pub mod types;
mod watch;
mod write;

pub use change::{AffectedMember, MembershipChange, ReplicationProgress};
pub use cluster::identity::is_single_member;
pub use config::{BootstrapMode, MemberConfig, UnusableFiles};
pub use consensus::registry_state::TopicWatch;
pub use error::{Error, Result};
pub use networks::Networks;
pub use node::runtime::is_panic_fatal;
pub use peer::connection::{ConnectFuture, Security, Stream, Transport};
pub use peer::rate_limit::LogRateLimiter;
pub use peer::secret::ClusterSecret;
pub use raftlookupd_storage as storage;
pub use registry::NodeHandle;
pub use status::{MemberStatus, NodeMetrics, PeerMetrics, Status};
pub use tasks::Tasks;
pub use write::pace::registration_timeout;
pub use write::requests::PendingEvent;

pub use crate::config::StartupStatus;
pub use crate::consensus::upkeep::scrub::ScrubCounts;
pub use crate::watch::reports::StateComparisons;
pub use crate::write::proposer::ProposalCounts;

/// The log store and the state machine, for openraft's test suite.
pub mod log {
    pub use crate::consensus::{log_store, state_machine};
}
