//! Records, for each other member, which process was verified and what that process has acknowledged. PURE.
//!
//! Of two processes with the same node id, at most one may vote, acknowledge entries or lead. A member accepts only the
//! process that responds at the peer's address, and only if that process's data path covers everything that this member
//! has recorded of the peer.

use std::collections::BTreeMap;

use raftlookupd_storage::encoding::decode;
use raftlookupd_storage::registry::values::MemberId;
use serde::{Deserialize, Serialize};

use crate::owner::{PeerProcesses, StartTimes};
use crate::peer::identity::boot_history::{AckWatermark, PeerRecord, boot_time};
use crate::types::LeaderId;

/// Another member, as known to this one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KnownPeer {
    pub(crate) name: String,
    /// The address at which it was reached.
    pub(crate) address: String,
    /// The boot id of the process that was reached there.
    pub(crate) boot_id: u64,
    /// What that process has acknowledged to this member.
    pub(crate) watermark: AckWatermark,
}

/// All members that this one has been in contact with, as stored.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredPeers(BTreeMap<MemberId, KnownPeer>);

impl StoredPeers {
    /// Decodes the current format, or the format that was used up to format 8 of the data path. The old watermarks have
    /// no candidate, so their indexes cannot be compared within a term.
    pub(crate) fn decode(bytes: &[u8]) -> raftlookupd_storage::Result<StoredPeers> {
        type LegacyPeers = BTreeMap<MemberId, (String, String, u64, u64, u64)>;
        let what = "the known peers";
        decode(what, bytes).or_else(|error| {
            let legacy: LegacyPeers = decode(what, bytes).map_err(|_| error)?;
            let mut peers = BTreeMap::new();
            for (id, (name, address, boot_id, term, next_index)) in legacy {
                let watermark = AckWatermark::new(LeaderId::new(term, 0), next_index);
                peers.insert(
                    id,
                    KnownPeer {
                        name,
                        address,
                        boot_id,
                        watermark,
                    },
                );
            }
            Ok(StoredPeers(peers))
        })
    }
}

/// The stored peers, and the processes that were verified since this process started.
#[derive(Debug, Default)]
pub(crate) struct KnownPeers {
    stored: StoredPeers,
    verified: BTreeMap<MemberId, u64>,
    /// The processes that were stored when this one started.
    inherited: StartTimes,
    /// Those of them that have been verified again.
    kept_running: StartTimes,
}

impl KnownPeers {
    pub(crate) fn from_stored(stored: StoredPeers) -> Self {
        KnownPeers {
            inherited: stored.0.values().map(|it| boot_time(it.boot_id)).collect(),
            stored,
            ..KnownPeers::default()
        }
    }

    pub(crate) fn processes(&self) -> PeerProcesses {
        let verified = self.verified.iter();
        PeerProcesses {
            inherited: self.inherited.clone(),
            kept_running: self.kept_running.clone(),
            started_at: verified.map(|(id, boot)| (*id, boot_time(*boot))).collect(),
        }
    }

    pub(crate) fn to_stored(&self) -> StoredPeers {
        self.stored.clone()
    }

    /// A member that was reached before.
    pub(crate) fn get(&self, id: MemberId) -> Option<&KnownPeer> {
        self.stored.0.get(&id)
    }

    /// All members that were reached before.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (MemberId, &KnownPeer)> {
        self.stored.0.iter().map(|(id, peer)| (*id, peer))
    }

    /// The record that a member's data path must cover. `incarnation` is the member's incarnation in the registry.
    pub(crate) fn peer_record(&self, id: MemberId, incarnation: u64) -> Option<PeerRecord> {
        let peer = self.get(id)?;
        Some(PeerRecord {
            id,
            boot_id: peer.boot_id,
            watermark: peer.watermark,
            incarnation,
        })
    }

    /// Whether the process with this boot id is the verified process of the member.
    pub(crate) fn is_verified(&self, id: MemberId, boot_id: u64) -> bool {
        self.verified.get(&id) == Some(&boot_id)
    }

    /// Records the process that was reached at a member's address and passed the rollback check. Returns whether the
    /// record is new, and so has to be stored.
    pub(crate) fn record_process(
        &mut self,
        id: MemberId,
        boot_id: u64,
        name: &str,
        address: &str,
    ) -> bool {
        let peer = self.get(id);
        let same = peer.filter(|peer| peer.boot_id == boot_id);
        if same.is_some_and(|peer| peer.address == address) {
            return false;
        }
        let peer = KnownPeer {
            name: name.into(),
            address: address.into(),
            boot_id,
            // A watermark belongs to one boot. A new process has already shown that it covers the previous one.
            watermark: same.map(|peer| peer.watermark).unwrap_or_default(),
        };
        self.stored.0.insert(id, peer);
        true
    }

    /// Forgets the records of removed members, whose node ids are never used again. Returns whether there were any. Their
    /// processes stay verified, because a member may still have to be told of its removal.
    pub(crate) fn forget_removed(&mut self, is_removed: impl Fn(MemberId) -> bool) -> bool {
        let count = self.stored.0.len();
        self.stored.0.retain(|id, _| !is_removed(*id));
        self.stored.0.len() < count
    }

    /// Marks a recorded process as verified. Its predecessor is no longer accepted.
    pub(crate) fn mark_verified(&mut self, id: MemberId, boot_id: u64) {
        self.verified.insert(id, boot_id);
        self.kept_running
            .extend(self.inherited.get(&boot_time(boot_id)));
    }

    /// Raises the watermark of a member's verified process. Returns whether the watermark has changed.
    pub(crate) fn raise_watermark(&mut self, id: MemberId, watermark: AckWatermark) -> bool {
        let Some(peer) = self.stored.0.get_mut(&id) else {
            return false;
        };
        let is_raised = watermark > peer.watermark;
        peer.watermark = peer.watermark.max(watermark);
        is_raised
    }
}

#[cfg(test)]
mod tests {
    mod model;

    use super::*;
    use crate::peer::identity::boot_history::new_boot_id;

    fn watermark_at(term: u64, next_index: u64) -> AckWatermark {
        AckWatermark::new(LeaderId::new(term, 1), next_index)
    }

    #[test]
    fn only_removed_members_are_forgotten() {
        let mut peers = KnownPeers::default();
        for (id, name) in [(2, "b"), (3, "c")] {
            peers.record_process(id, 7, name, name);
            peers.mark_verified(id, 7);
        }
        assert!(peers.forget_removed(|id| id == 3) && !peers.forget_removed(|id| id == 3));
        assert!(peers.is_verified(3, 7));
        let restarted = KnownPeers::from_stored(peers.to_stored());
        assert_eq!(Vec::from_iter(restarted.iter().map(|(id, _)| id)), [2]);
    }

    #[test]
    fn only_a_process_that_an_earlier_one_knew_has_kept_running() {
        let meet = |peers: &mut KnownPeers, id, started_at| {
            let boot_id = new_boot_id(started_at, 7);
            peers.record_process(id, boot_id, "b", "b:1");
            peers.mark_verified(id, boot_id);
            let processes = peers.processes();
            assert_eq!(processes.started_at[&id], started_at);
            !processes.kept_running.is_empty()
        };
        let mut peers = KnownPeers::default();
        assert!(
            !meet(&mut peers, 2, 100) && !meet(&mut peers, 2, 100) && !meet(&mut peers, 3, 100)
        );
        let mut later = KnownPeers::from_stored(peers.to_stored());
        assert_eq!(later.processes().started_at, BTreeMap::new());
        assert!(!meet(&mut later, 2, 200) && meet(&mut later, 3, 100));
        // It is the next member of a rolling restart.
        assert!(meet(&mut later, 3, 300));
    }

    #[test]
    fn a_member_is_the_process_at_its_address() {
        let mut peers = KnownPeers::default();
        assert!(!peers.is_verified(2, 7) && peers.peer_record(2, 0).is_none());
        assert!(peers.record_process(2, 7, "b", "b:1") && !peers.is_verified(2, 7));
        peers.mark_verified(2, 7);
        assert!(peers.is_verified(2, 7) && !peers.is_verified(2, 8));
        let watermark = watermark_at(3, 9);
        assert!(peers.raise_watermark(2, watermark) && !peers.raise_watermark(2, watermark));
        assert!(!peers.raise_watermark(2, watermark_at(2, 90)));
        let record = peers.peer_record(2, 5).unwrap();
        assert_eq!((record.boot_id, record.watermark), (7, watermark));
        assert!(!peers.record_process(2, 7, "b", "b:1") && peers.record_process(2, 7, "b", "b:2"));

        // This member restarts: the same process must be reached again.
        let mut later = KnownPeers::from_stored(peers.to_stored());
        assert!(!later.is_verified(2, 7));
        assert!(!later.record_process(2, 7, "b", "b:2"));
        later.mark_verified(2, 7);
        assert_eq!(later.peer_record(2, 5).unwrap().watermark, watermark);
        // The other member restarts.
        assert!(later.record_process(2, 8, "b", "b:1"));
        later.mark_verified(2, 8);
        assert!(later.is_verified(2, 8) && !later.is_verified(2, 7));
        assert_eq!(
            later.peer_record(2, 5).unwrap().watermark,
            AckWatermark::default()
        );
    }
}
