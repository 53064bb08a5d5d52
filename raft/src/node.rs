//! Holds the components of a member in one struct, [`Node`], and connects them. This module may use all other modules,
//! and no other module uses it.
//!
//! - `handle`: the interface for the rest of the program.
//! - `startup`: opens the data path, and builds the components.
//! - `lifecycle`: starts the member, supervises its tasks, and stops it.
//! - `tasks`: lists everything that the member does in the background.
//! - `rpc_handler`: handles the requests of peers.
//! - `fencing`: stops a process whose data was cloned or restored from an older copy, and lets it rejoin. It also
//!   handles restored members that have continued from their copies.
//! - `uncommitted_disconnects`: disconnects of nsqds that could not be recorded before a restart.
//! - `status`: this member's status and metrics.

mod fencing;
pub(crate) mod handle;
mod lifecycle;
mod rpc_handler;
mod startup;
pub(crate) mod status;
mod tasks;
pub(crate) mod uncommitted_disconnects;

use std::sync::Arc;

use raftlookupd_storage::checkpoint::CheckpointStore;
use raftlookupd_storage::snapshot::SnapshotFiles;
use raftlookupd_storage::wal::RaftLog;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::cluster_state::feature_levels::FeatureLevels;
use crate::cluster_state::identity::OwnMembership;
use crate::cluster_state::leader_contact::LeaderContact;
use crate::cluster_state::view::ClusterView;
use crate::config::MemberConfig;
use crate::consensus::log_store::LogStore;
use crate::consensus::registry_state::RegistryState;
use crate::consensus::replication::ReadSignals;
use crate::election::campaign::{ElectionDriver, RaftCore};
use crate::election::commit_probe::CommitProbe;
use crate::election::transfer::LeadershipTransfer;
use crate::error::FatalSender;
use crate::maintenance::scrub::ScrubReport;
use crate::membership::changes::MembershipCoordinator;
use crate::membership::forward::ChangeForwarder;
use crate::monitor::reports::Reports;
use crate::peer::client::PeerClient;
use crate::peer::connection::Resolver;
use crate::peer::identity::handshake::LocalIdentity;
use crate::peer::message::Hello;
use crate::peer::server::DeniedConnections;
use crate::peer::verifier::PeerVerifier;
use crate::read::barrier::{Barrier, ReadIndexClient, ReadIndexSource};
use crate::read::clock::ClusterClock;
use crate::read::leader::ReadIndexServer;
use crate::types::Raft;
use crate::write::batcher::{Batcher, LeaderClient};
use crate::write::deletions::DeletionGate;
use crate::write::proposer::Proposer;
use crate::write::resource_limits::ResourceLimits;
use fencing::forks::ForkMonitor;
use fencing::quorum_confirmation::QuorumConfirmer;
use uncommitted_disconnects::UncommittedDisconnects;

/// A running member of a cluster.
pub(crate) struct Node {
    pub(crate) config: Arc<MemberConfig>,

    // This member's identity, and its peers.
    pub(crate) own_membership: OwnMembership,
    pub(crate) hello: Hello,
    pub(crate) local_identity: Arc<LocalIdentity>,
    pub(crate) verifier: Arc<PeerVerifier>,
    pub(crate) peers: PeerClient,
    pub(crate) resolver: Arc<Resolver>,
    pub(crate) denied_connections: Arc<DeniedConnections>,

    // Its data.
    pub(crate) raft: Raft,
    pub(crate) log_store: LogStore,
    pub(crate) wal: RaftLog,
    pub(crate) snapshots: SnapshotFiles,
    pub(crate) tables: CheckpointStore,
    pub(crate) state: Arc<RegistryState>,
    pub(crate) resource_limits: Arc<ResourceLimits>,
    pub(crate) uncommitted_disconnects: Arc<UncommittedDisconnects>,
    /// Whether the registry's tables were damaged at startup.
    pub(crate) was_rebuilt: bool,
    /// Damage that is found later.
    pub(crate) scrub_report: Arc<ScrubReport>,

    // Writes and reads.
    pub(crate) batcher: Arc<Batcher>,
    pub(crate) deletion_gate: DeletionGate,
    pub(crate) leader_client: LeaderClient,
    pub(crate) proposer: Arc<Proposer>,
    pub(crate) barrier: Arc<Barrier>,
    pub(crate) read_index_source: ReadIndexSource,
    pub(crate) read_signals: ReadSignals,
    pub(crate) clock: Arc<ClusterClock>,

    // The cluster and its leader.
    pub(crate) view: ClusterView,
    pub(crate) feature_levels: FeatureLevels,
    pub(crate) membership: Arc<MembershipCoordinator>,
    pub(crate) leadership_transfer: Arc<LeadershipTransfer>,
    pub(crate) elections: Arc<ElectionDriver<RaftCore>>,
    pub(crate) leader_contact: Arc<LeaderContact>,
    pub(crate) reports: Arc<Reports>,
    pub(crate) fork_monitor: Arc<ForkMonitor>,
    pub(crate) quorum_confirmer: QuorumConfirmer,

    // Startup and shutdown.
    /// Becomes true when this member has the data of its cluster.
    pub(crate) is_caught_up: watch::Sender<bool>,
    pub(crate) fatal_sender: FatalSender,
    /// Cancels the tasks and closes the connections of peers.
    pub(crate) stop: CancellationToken,
}

impl Node {
    /// Forwards operators' changes to the leader.
    pub(crate) fn change_forwarder(&self) -> ChangeForwarder {
        ChangeForwarder {
            view: self.view.clone(),
            membership: self.membership.clone(),
            read_index_client: self.read_index_client(),
            peers: self.peers.clone(),
            clock: self.clock.clone(),
        }
    }

    fn read_index_server(&self) -> ReadIndexServer<'_> {
        ReadIndexServer {
            raft: &self.raft,
            source: &self.read_index_source,
            barrier: &self.barrier,
            read_signals: &self.read_signals,
            clock: &self.clock,
            grants_leases: self.config.read_lease,
        }
    }

    fn read_index_client(&self) -> ReadIndexClient {
        ReadIndexClient::new(
            self.read_index_source.clone(),
            self.clock.clone(),
            self.peers.clone(),
        )
    }

    /// Measures how fast this member could commit.
    fn commit_probe(&self) -> CommitProbe {
        CommitProbe {
            view: self.view.clone(),
            peers: self.peers.clone(),
            durable_index: self.log_store.durable_index(),
        }
    }
}

#[cfg(test)]
mod tests;
