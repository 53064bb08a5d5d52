//! Describes a member and its cluster: for operators, and as counters and timings for metrics.

use std::time::Duration;

use raftlookupd_storage::data_dir::DiskUsage;
use raftlookupd_storage::feature_level::FeatureLevel;
use raftlookupd_storage::histogram::HistogramSnapshot;
use raftlookupd_storage::registry::values::MemberId;
use raftlookupd_storage::snapshot::SnapshotCounts;
use tokio::time::Instant;

use crate::fitness::{Cluster, Replication, is_working};
use crate::maintenance::scrub::ScrubCounts;
use crate::membership_change::ReplicationProgress;
use crate::monitor::state_comparison::StateComparisons;
use crate::node::Node;
use crate::peer::contacts::HANDOVER_PERIOD;
use crate::write::proposer::ProposalCounts;

/// A member's view of the cluster and of itself.
#[derive(Debug, Clone)]
pub struct Status {
    /// 32 hexadecimal digits, chosen at random when the cluster was bootstrapped.
    pub cluster_id: String,
    /// This member's Raft node id.
    pub id: MemberId,
    /// This member's name.
    pub name: String,
    /// The names and peer addresses in this member's `--initial-cluster`.
    pub initial_cluster: Vec<(String, String)>,
    /// The leader, if one is known and has a quorum.
    pub leader: Option<MemberId>,
    /// The current Raft term.
    pub term: u64,
    /// Index of the last entry in the local log, committed or not.
    pub last_log_index: u64,
    /// Index of the last entry applied to the local registry.
    pub applied_index: u64,
    /// Index of the last entry in the newest snapshot.
    pub snapshot_index: u64,
    /// The log begins after this index.
    pub purged_index: u64,
    /// 32 hexadecimal digits; equal at all members with the same `applied_index`.
    pub state_hash: String,
    /// The number of events of this member's sessions that are waiting to be committed.
    pub pending_events: usize,
    /// The number of this member's events committed since it started.
    pub committed_events: u64,
    /// Size of the local log, in bytes.
    pub log_bytes: u64,
    /// Whether the registry's tables were damaged, missing or outdated when this member started, and were rebuilt.
    pub registry_rebuilt: bool,
    /// The durations of the log's disk syncs, in microseconds.
    pub sync_durations: HistogramSnapshot,
    /// Results of the background checks of the data on disk.
    pub scrub_counts: ScrubCounts,
    /// Whether this member refuses writes other than deletes, because a disk is almost full.
    pub read_only: bool,
    /// Free bytes on the disk.
    pub disk_free_bytes: u64,
    /// The lowest feature level of all members, as far as this member knows; 0 if unknown.
    pub feature_level: FeatureLevel,
    /// All members, learners included.
    pub members: Vec<MemberStatus>,
}

/// One member of the cluster, as seen by the local member.
#[derive(Debug, Clone, Default)]
pub struct MemberStatus {
    /// Its Raft node id.
    pub id: MemberId,
    /// Its name.
    pub name: String,
    /// The address of its peer interface.
    pub peer_address: String,
    /// `host:port` at which nsqds reach the member; `None` if it has not reported the address yet.
    pub tcp_address: Option<String>,
    /// Whether it votes; a learner does not.
    pub is_voter: bool,
    /// Whether it has joined. Until then it is only announced.
    pub has_joined: bool,
    /// The version of its software; `None` if this member has not talked to it since it started.
    pub version: Option<String>,
    /// Its feature level, which determines the events it can read; 0 if it has not reported one.
    pub feature_level: FeatureLevel,
    /// The time since the member last responded to the local member; `None` if it never has.
    pub last_contact: Option<Duration>,
}

/// The counters and timings of a member since it started.
#[derive(Debug, Clone)]
pub struct NodeMetrics {
    /// How often this member saw a new leader.
    pub leader_changes: u64,
    /// The number of reads that skipped the ReadIndex round because of a read lease.
    pub leased_reads: u64,
    /// The outcomes of this member's proposals.
    pub proposals: ProposalCounts,
    /// Time to apply each entry, in microseconds.
    pub apply_durations: HistogramSnapshot,
    /// Snapshot statistics.
    pub snapshots: SnapshotCounts,
    /// The size of the member's files; `None` if it cannot be measured.
    pub disk_usage: Option<DiskUsage>,
    /// How many more voters may fail; `None` if this member does not lead, or has only just been elected.
    pub failure_tolerance: Option<usize>,
    /// The results of comparing the local registry with those of other members.
    pub state_comparisons: StateComparisons,
    /// The connections to the peer port that were evicted by newer ones or not allowed, by reason.
    pub denied_connections: [(&'static str, u64); 2],
    /// The other members.
    pub peers: Vec<PeerMetrics>,
}

/// The counters and timings of a member for one of its peers.
#[derive(Debug, Clone)]
pub struct PeerMetrics {
    /// Its name.
    pub name: String,
    /// How many entries the peer is behind; `None` if this member does not lead, or never reached it.
    pub lag: Option<u64>,
    /// Whether new connections to the peer fail, or the peer is too distant.
    pub is_link_broken: bool,
    /// The number of calls that got no response.
    pub failed_calls: u64,
    /// Round trips of heartbeats and keep-alives, in microseconds.
    pub round_trips: Option<HistogramSnapshot>,
}

impl Node {
    /// Whether a leader had only just been elected when it reported this progress, and was still waiting for
    /// acknowledgements. Their absence then says nothing about the members.
    pub(super) fn is_leader_new(
        &self,
        progress: &[ReplicationProgress],
        reported_at: Instant,
    ) -> bool {
        let elected_at = self.log_store.read_state().vote_changed_at();
        elected_at.is_some_and(|elected_at| reported_at < elected_at + HANDOVER_PERIOD)
            && progress
                .iter()
                .any(|member| member.replication() == Replication::Stalled)
    }

    /// How many voters may fail, given the leader's report of their progress.
    pub(super) fn failure_tolerance(&self, progress: &[ReplicationProgress]) -> usize {
        let working = progress.iter().filter(|member| {
            is_working(
                member.replication(),
                self.reports.passes_self_check(&self.view, member.id),
            )
        });
        let cluster = Cluster {
            voter_sets: self.view.voter_sets(),
            working: working.map(|member| member.id).collect(),
            broken_links: self.view.broken_links(),
        };
        cluster.failure_tolerance().unwrap_or(0)
    }
}

impl NodeMetrics {
    pub(crate) fn collect(node: &Node) -> NodeMetrics {
        let progress = node.change_forwarder().local_progress();
        let failure_tolerance = progress
            .as_deref()
            .filter(|progress| !node.is_leader_new(progress, Instant::now()))
            .map(|progress| node.failure_tolerance(progress));
        let lag = |id| {
            let mut progress = progress.iter().flatten();
            progress.find(|member| member.id == id)?.lag
        };
        let (contacts, mut others) = (node.peers.contacts(), node.view.nodes());
        others.remove(&node.own_membership.id);
        let peers = others.into_iter().map(|(id, node)| {
            let contact = contacts.get(id);
            PeerMetrics {
                name: node.name,
                lag: lag(id),
                is_link_broken: contact
                    .as_ref()
                    .is_some_and(|contact| contact.link_error().is_some()),
                failed_calls: contact.as_ref().map_or(0, |contact| contact.total_failures),
                round_trips: contact.map(|contact| contact.round_trips.snapshot()),
            }
        });
        NodeMetrics {
            leader_changes: node.view.leader_changes(),
            leased_reads: node.barrier.leased_reads(),
            proposals: node.proposer.counts(),
            apply_durations: node.state.apply_durations().snapshot(),
            snapshots: node.snapshots.counts(),
            disk_usage: node.resource_limits.disk_usage(),
            failure_tolerance,
            state_comparisons: node.reports.comparisons.snapshot(),
            denied_connections: node.denied_connections.counts(),
            peers: peers.collect(),
        }
    }
}
