//! Holds the components of a member in one struct, [`Node`], and connects them. This module may use all other modules,
//! and only `NodeHandle` uses it.
//!
//! - `runtime`: the threads that all of it runs on.
//! - `opening`: opens the data path, and builds those parts.
//! - `running`: starts the member's tasks, and stops it.
//! - `standing`: whether this process may speak for its member, and how one that was restored from an older copy
//!   may again.
//! - `departures`: ends of nsqds that could not be recorded before a restart.
//! - `peer_service`: answers peers.

pub(crate) mod departures;
mod opening;
mod peer_service;
mod running;
pub(crate) mod runtime;
mod standing;

use std::sync::Arc;

use raftlookupd_storage::log::RaftLog;
use raftlookupd_storage::snapshots::SnapshotFiles;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::cluster::identity::OwnMembership;
use crate::cluster::leader_contact::LeaderContact;
use crate::cluster::levels::Levels;
use crate::cluster::view::View;
use crate::config::MemberConfig;
use crate::consensus::append_calls::ReadSignals;
use crate::consensus::log_store::LogStore;
use crate::consensus::registry_state::RegistryState;
use crate::consensus::upkeep::scrub::ScrubReport;
use crate::error::Failure;
use crate::members::change_link::ChangeLink;
use crate::members::handover::Handover;
use crate::members::membership::Membership;
use crate::peer::client::PeerClient;
use crate::peer::identity::handshake::Me;
use crate::peer::message::Hello;
use crate::peer::server::DeniedPeers;
use crate::peer::speakers::Speakers;
use crate::read::barrier::{Barrier, ReadAuthority};
use crate::read::clock::ClusterClock;
use crate::types::Raft;
use crate::watch::elections::{CommitTrial, Elections, RaftCore};
use crate::watch::reports::Reports;
use crate::write::batcher::{Batcher, LeaderLink};
use crate::write::proposer::Proposer;
use crate::write::space::DiskSpace;
use departures::Departures;

/// A running member of a cluster.
pub(crate) struct Node {
    pub(crate) config: Arc<MemberConfig>,

    // This member's identity, and its peers.
    pub(crate) own: OwnMembership,
    pub(crate) hello: Hello,
    pub(crate) me: Arc<Me>,
    pub(crate) speakers: Arc<Speakers>,
    pub(crate) peers: PeerClient,
    pub(crate) denied_peers: Arc<DeniedPeers>,

    // Its data.
    pub(crate) raft: Raft,
    pub(crate) log_store: LogStore,
    pub(crate) log: RaftLog,
    pub(crate) snapshots: SnapshotFiles,
    pub(crate) state: Arc<RegistryState>,
    pub(crate) space: Arc<DiskSpace>,
    pub(crate) departures: Arc<Departures>,
    /// Whether the registry's tables were damaged at startup.
    pub(crate) rebuilt: bool,
    /// Damage that is found later.
    pub(crate) scrubbed: Arc<ScrubReport>,

    // Writes and reads.
    pub(crate) batcher: Arc<Batcher>,
    pub(crate) link: LeaderLink,
    pub(crate) proposer: Arc<Proposer>,
    pub(crate) barrier: Arc<Barrier>,
    pub(crate) read_authority: ReadAuthority,
    pub(crate) read_signals: ReadSignals,
    pub(crate) clock: Arc<ClusterClock>,

    // The cluster and its leader.
    pub(crate) view: View,
    pub(crate) levels: Levels,
    pub(crate) membership: Arc<Membership>,
    pub(crate) handover: Arc<Handover>,
    pub(crate) elections: Arc<Elections<RaftCore>>,
    pub(crate) leader_contact: Arc<LeaderContact>,
    pub(crate) reports: Arc<Reports>,

    // Startup and shutdown.
    /// Becomes true when this member has the data of its cluster.
    pub(crate) has_data: watch::Sender<bool>,
    pub(crate) failure: Failure,
    /// Cancels the tasks and closes the connections of peers.
    pub(crate) stop: CancellationToken,
}

impl Node {
    /// Forwards operators' changes to the leader.
    pub(crate) fn changes(&self) -> ChangeLink {
        ChangeLink {
            view: self.view.clone(),
            membership: self.membership.clone(),
            peers: self.peers.clone(),
            clock: self.clock.clone(),
        }
    }

    /// Measures how fast this member could commit.
    fn trial(&self) -> CommitTrial {
        CommitTrial {
            view: self.view.clone(),
            peers: self.peers.clone(),
            durable: self.log_store.durable_index(),
        }
    }
}
