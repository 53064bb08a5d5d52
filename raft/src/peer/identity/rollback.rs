//! Tracks what this process knows about a rollback of its data path: what the path holds, and what peers have shown it to
//! lack. [`fencing`](crate::node::fencing) has the states that follow from this evidence.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use raftlookupd_storage::registry::values::MemberId;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::peer::identity::boot_history::{AckWatermark, BootHistory, PeerRecord};
use crate::timing::WITNESS_TIMEOUT;
use crate::types::LogId;

/// More members than any cluster has. The callers choose their ids, so the number needs a bound.
const MAX_WITNESSES: usize = 64;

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

/// What the data path holds, and the evidence against it.
pub(crate) struct RollbackState {
    boot_history: BootHistory,
    /// Raised when a snapshot replaces the registry.
    incarnation: AtomicU64,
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

impl RollbackState {
    /// The state of a process that has just started on a data path with this boot history.
    pub(super) fn new(boot_history: BootHistory) -> Self {
        RollbackState {
            acknowledged: Mutex::new(boot_history.initial_watermark()),
            boot_history,
            incarnation: AtomicU64::new(0),
            forgotten: Mutex::default(),
            conflicts: Mutex::default(),
            witnesses: watch::Sender::default(),
            fencing_records: Mutex::default(),
        }
    }

    pub(super) fn boot_id(&self) -> u64 {
        self.boot_history.current_boot_id().unwrap_or_default()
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

    /// Whether the data path has everything that this record of its member says.
    pub(super) fn covers(&self, record: &PeerRecord) -> bool {
        self.boot_history.covers(record, *self.acknowledged.lock())
            && !self.forgotten.lock().contains(&record.watermark)
            && record.incarnation <= self.incarnation.load(Ordering::Acquire)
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

    pub(super) fn add_fencing_record(&self, witness: MemberId, shown: WitnessRecord) {
        let mut records = self.fencing_records.lock();
        if records.len() < MAX_WITNESSES {
            records.entry(witness).or_insert(shown);
        }
    }

    /// The first record with which each witness has fenced this process.
    pub(crate) fn fencing_records(&self) -> WitnessRecords {
        self.fencing_records.lock().clone()
    }
}
