//! Holds the identity of this process, and decides which connections it accepts and whether it is fenced.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use raftlookupd_storage::feature_level::CURRENT_LEVEL;
use raftlookupd_storage::registry::values::MemberId;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::Instant;

use super::{ClusterNodeId, ConnectionRefusal, HandshakeRequest, MAX_NAME_BYTES, PeerIdentity};
use crate::error::{Error, Result};
use crate::peer::identity::boot_history::{AckWatermark, BootHistory, PeerRecord};
use crate::timing::WITNESS_TIMEOUT;
use crate::types::LogId;

/// More members than any cluster has. The callers choose their ids, so the number needs a bound.
const MAX_WITNESSES: usize = 64;

/// The reason why this process is fenced, and must not act for its member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum FenceReason {
    /// Its data path was rolled back: it does not cover a peer's record of it, and has not continued since.
    RolledBack { reported_by: String },
    /// Another process responds at the member's address.
    DuplicateNode {
        reported_by: String,
        address: String,
    },
}

/// A peer whose handshake has shown that it remembers something that this member's data path lacks.
#[derive(Debug, Clone)]
pub(crate) struct Witness {
    pub(crate) id: MemberId,
    pub(crate) name: String,
    pub(crate) evidence: Evidence,
    pub(crate) seen_at: Instant,
}

/// The record with which a witness has responded to this member's dial.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WitnessRecord {
    /// The name of the witness.
    pub(crate) name: String,
    pub(crate) record: PeerRecord,
}

/// Such records, by the ids of their witnesses.
pub(crate) type WitnessRecords = BTreeMap<MemberId, WitnessRecord>;

/// What a witness has shown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Evidence {
    /// A record that the data path does not cover.
    Record,
    /// The same, after this member had continued from its copy: see [`BootHistory::has_forked`].
    RecordAfterFork,
    /// A node id that this member, as the only voter, has never given out. It means nothing once the member has caught up.
    UnknownId,
}

/// The client of an accepted connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum RemoteCaller {
    /// A member of our cluster.
    Member {
        id: MemberId,
        /// The name in its handshake. The membership has none for a former member.
        name: Arc<str>,
        boot_id: u64,
        /// Whether the client is in the local membership. If not, it has just joined or was removed.
        is_known: bool,
    },
    /// Any other process. It may only send the requests that are open to non-members.
    Guest,
}

/// The identity of this process, and whether it is fenced.
pub(crate) struct LocalIdentity {
    name: String,
    instance: u128,
    boot_history: BootHistory,
    /// Raised when a snapshot replaces the registry.
    incarnation: AtomicU64,
    cluster_node_id: OnceLock<ClusterNodeId>,
    /// The addresses at which peers look for this member.
    own_addresses: OnceLock<Vec<String>>,
    fence_reason: watch::Sender<Option<FenceReason>>,
    /// The highest watermark that a peer can have recorded of this process.
    acknowledged: Mutex<AckWatermark>,
    /// The recorded watermarks that this process was found to lack. It may pass them later under another leader, but
    /// that does not bring back what it has forgotten.
    forgotten: Mutex<BTreeSet<AckWatermark>>,
    /// The peers whose last handshake showed that they or this member were rolled back, with their addresses.
    conflicts: Mutex<BTreeMap<MemberId, String>>,
    witnesses: watch::Sender<Vec<Witness>>,
    /// The records that have fenced this process. Unlike the witnesses, they do not expire.
    fencing_records: Mutex<WitnessRecords>,
}

impl LocalIdentity {
    /// A process that has just started on an empty data path.
    #[cfg(test)]
    pub(crate) fn new(name: &str, instance: u128) -> Result<Self> {
        let mut boot_history = BootHistory::default();
        boot_history.record_boot(rand::random(), Default::default());
        LocalIdentity::with_boot_history(name, instance, boot_history)
    }

    /// A process that has just started on a data path with this boot history.
    pub(crate) fn with_boot_history(
        name: &str,
        instance: u128,
        boot_history: BootHistory,
    ) -> Result<Self> {
        if name.len() > MAX_NAME_BYTES {
            return Err(Error::Membership(format!(
                "--name: the name has {} bytes, the limit is {MAX_NAME_BYTES}",
                name.len()
            )));
        }
        Ok(LocalIdentity {
            name: name.to_string(),
            instance,
            acknowledged: Mutex::new(boot_history.initial_watermark()),
            boot_history,
            incarnation: AtomicU64::new(0),
            cluster_node_id: OnceLock::new(),
            own_addresses: OnceLock::new(),
            fence_reason: watch::Sender::new(None),
            forgotten: Mutex::default(),
            conflicts: Mutex::default(),
            witnesses: watch::Sender::default(),
            fencing_records: Mutex::default(),
        })
    }

    /// Raises the member's incarnation to at least this one.
    pub(crate) fn raise_incarnation(&self, incarnation: u64) {
        self.incarnation.fetch_max(incarnation, Ordering::AcqRel);
    }

    /// Records a watermark of this process. Call this before sending any message from which a peer can derive the
    /// watermark, or this process may mistake itself for a restored one.
    pub(crate) fn raise_watermark(&self, watermark: AckWatermark) {
        let mut acknowledged = self.acknowledged.lock();
        *acknowledged = watermark.max(*acknowledged);
    }

    /// Whether the data path has everything that a peer has recorded of this member.
    pub(crate) fn covers_peer_record(&self, record: &PeerRecord) -> bool {
        let is_other_member = self
            .cluster_node_id()
            .is_none_or(|node_id| node_id.id != record.id);
        is_other_member
            || (self.boot_history.covers(record, *self.acknowledged.lock())
                && !self.forgotten.lock().contains(&record.watermark)
                && record.incarnation <= self.incarnation.load(Ordering::Acquire))
    }

    /// Whether the data path, which does not cover this record, may have continued without what it lacks: see
    /// [`BootHistory::has_forked`].
    pub(crate) fn has_forked(&self, record: &PeerRecord) -> bool {
        self.boot_history
            .has_forked(record, *self.acknowledged.lock())
    }

    /// Classifies a record that the data path does not cover.
    pub(crate) fn evidence_of(&self, record: &PeerRecord) -> Evidence {
        if self.has_forked(record) {
            Evidence::RecordAfterFork
        } else {
            Evidence::Record
        }
    }

    /// Remembers that this process does not cover this record.
    pub(crate) fn record_uncovered(&self, record: &PeerRecord) {
        let is_own_boot = self.boot_history.current_boot_id() == Some(record.boot_id);
        if is_own_boot && *self.acknowledged.lock() < record.watermark {
            self.forgotten.lock().insert(record.watermark);
        }
    }

    /// Records that this peer has just shown what the data path lacks, whichever of the two has dialled.
    pub(crate) fn record_witness(&self, id: MemberId, name: &str, evidence: Evidence) {
        self.witnesses.send_modify(|witnesses| {
            witnesses.retain(|witness| witness.id != id);
            if witnesses.len() == MAX_WITNESSES {
                witnesses.remove(0);
            }
            witnesses.push(Witness {
                id,
                name: name.into(),
                evidence,
                seen_at: Instant::now(),
            });
        });
    }

    /// The peers that have recently shown what the data path lacks, in the order of their ids.
    pub(crate) fn recent_witnesses(&self) -> Vec<Witness> {
        let mut witnesses = self.witnesses.borrow().clone();
        witnesses.retain(|witness| witness.seen_at.elapsed() < WITNESS_TIMEOUT);
        witnesses.sort_by_key(|witness| witness.id);
        witnesses
    }

    /// Forgets the witnesses whose last call has shown only an [unknown id](Evidence::UnknownId). Notifies nobody.
    pub(crate) fn forget_unknown_ids(&self) {
        self.witnesses.send_if_modified(|witnesses| {
            witnesses.retain(|witness| witness.evidence != Evidence::UnknownId);
            false
        });
    }

    /// Subscribes to the calls of [`record_witness`](Self::record_witness).
    pub(crate) fn watch_witnesses(&self) -> watch::Receiver<Vec<Witness>> {
        self.witnesses.subscribe()
    }

    /// Whether this member must not count towards any quorum, because it has been shown that it was rolled back. A member
    /// that had already continued does not abstain, because its side may have the only quorum.
    pub(crate) fn abstains(&self) -> bool {
        let witnesses = self.recent_witnesses();
        witnesses.iter().any(|it| it.evidence == Evidence::Record)
    }

    /// Records that this member or the peer at this address does not cover the other's record.
    pub(crate) fn record_conflict(&self, peer: MemberId, address: &str) {
        self.conflicts.lock().insert(peer, address.into());
    }

    /// Forgets a conflict that is resolved.
    pub(crate) fn forget_conflict(&self, peer: MemberId) {
        self.conflicts.lock().remove(&peer);
    }

    /// The peers with which a conflict is recorded, and their addresses.
    pub(crate) fn conflicts(&self) -> BTreeMap<MemberId, String> {
        self.conflicts.lock().clone()
    }

    /// Whether this member may vote for a candidate, including itself, whose log ends at `last`: see
    /// [`BootHistory::may_vote_for`].
    pub(crate) fn may_vote_for(&self, last: Option<LogId>) -> bool {
        !self.abstains() && self.boot_history.may_vote_for(last)
    }

    /// Fences this process. The first reason is kept, except that a duplicate node takes precedence over a rollback.
    pub(crate) fn fence(&self, fence_reason: FenceReason) {
        self.fence_reason.send_if_modified(|current| {
            let replaces = match current {
                None => true,
                Some(FenceReason::RolledBack { .. }) => {
                    matches!(fence_reason, FenceReason::DuplicateNode { .. })
                }
                Some(FenceReason::DuplicateNode { .. }) => false,
            };
            if replaces {
                *current = Some(fence_reason);
            }
            replaces
        });
    }

    /// Fences this process for a record that the data path does not cover. A member that has continued since the restore
    /// is not fenced, because its side may have the only quorum.
    pub(crate) fn fence_unless_forked(&self, witness: MemberId, shown: WitnessRecord) {
        if self.has_forked(&shown.record) {
            return;
        }
        let reported_by = shown.name.clone();
        {
            let mut records = self.fencing_records.lock();
            if records.len() < MAX_WITNESSES {
                records.entry(witness).or_insert(shown);
            }
        }
        self.fence(FenceReason::RolledBack { reported_by });
    }

    /// The first record with which each witness has fenced this process.
    pub(crate) fn fencing_records(&self) -> WitnessRecords {
        self.fencing_records.lock().clone()
    }

    /// Subscribes to the reason why this process is fenced.
    pub(crate) fn fence_reason(&self) -> watch::Receiver<Option<FenceReason>> {
        self.fence_reason.subscribe()
    }

    /// Sets the cluster and node id that handshakes report. Only the first call has an effect.
    pub(crate) fn set_cluster_node_id(&self, node_id: ClusterNodeId) {
        let _ = self.cluster_node_id.set(node_id);
    }

    /// Records the addresses at which peers look for this member. Only the first call has an effect.
    pub(crate) fn set_addresses(&self, addresses: Vec<String>) {
        let _ = self.own_addresses.set(addresses);
    }

    /// Whether a peer's response may fence this process. A duplicate of this member that runs at another member's
    /// address rejects this process too, but in that case the duplicate is the one at fault.
    pub(crate) fn can_be_fenced_by(&self, peer: &PeerIdentity, address: &str) -> bool {
        let own = self.own_addresses.get();
        !self.is_duplicate(peer) || own.is_some_and(|own| own.iter().any(|own| own == address))
    }

    /// This member's cluster and node id, if it has joined a cluster.
    pub(crate) fn cluster_node_id(&self) -> Option<ClusterNodeId> {
        self.cluster_node_id.get().copied()
    }

    /// Decides whether to accept a connection, and identifies its caller. `known` returns the instance that the cluster
    /// has recorded for a member.
    pub(crate) fn admit(
        &self,
        handshake_request: &HandshakeRequest,
        known: impl FnOnce(MemberId) -> Option<u128>,
    ) -> std::result::Result<RemoteCaller, ConnectionRefusal> {
        let ours = self.cluster_node_id();
        let theirs = handshake_request.from.cluster_node_id;
        let theirs =
            theirs.filter(|node_id| ours.is_some_and(|ours| ours.cluster == node_id.cluster));
        // A record counts only within this cluster. It is checked before guests are admitted, because a dial-back
        // comes as a guest, and must learn of a rollback.
        if let Some(caller) = theirs
            && let Some(known) = &handshake_request.peer_record
            && !self.covers_peer_record(known)
        {
            // This does not fence the process. It may know no address at which it could ask for a way out.
            let name = &handshake_request.from.name;
            self.record_witness(caller.id, name, self.evidence_of(known));
            return Err(ConnectionRefusal::ReceiverRolledBack);
        }
        // Any process may ask for this member's identity.
        let Some(to) = handshake_request.to else {
            return Ok(RemoteCaller::Guest);
        };
        let ours = ours.ok_or(ConnectionRefusal::NoCluster)?;
        let id = theirs.ok_or(ConnectionRefusal::ForeignCluster)?.id;
        // An address may have passed to another member, whose vote must not count as the recipient's.
        if to.id != ours.id {
            return Err(ConnectionRefusal::WrongMember { id: ours.id });
        }
        // No two data paths share a node id: this one lacks the recipient's votes and entries.
        if to.instance != self.instance {
            return Err(ConnectionRefusal::WrongInstance);
        }
        match known(id) {
            // The same rule applies to the client.
            Some(instance) if instance != handshake_request.from.instance => {
                Err(ConnectionRefusal::UnknownInstance { id })
            }
            // An unknown id is accepted, because this member's log may lack the entry that admits the client.
            known => Ok(RemoteCaller::Member {
                id,
                name: handshake_request.from.name.as_str().into(),
                boot_id: handshake_request.from.boot_id,
                is_known: known.is_some(),
            }),
        }
    }

    /// Whether the other process runs on the same data path, or on a copy of it.
    pub(crate) fn is_duplicate(&self, other: &PeerIdentity) -> bool {
        let me = self.identity();
        me.cluster_node_id.is_some()
            && (other.cluster_node_id, other.instance) == (me.cluster_node_id, me.instance)
            && other.boot_id != me.boot_id
    }

    /// The identity that this process presents in handshakes.
    pub(crate) fn identity(&self) -> PeerIdentity {
        PeerIdentity {
            name: self.name.clone(),
            instance: self.instance,
            boot_id: self.boot_history.current_boot_id().unwrap_or_default(),
            cluster_node_id: self.cluster_node_id(),
            software_version: env!("CARGO_PKG_VERSION").to_string(),
            feature_level: CURRENT_LEVEL,
        }
    }
}
