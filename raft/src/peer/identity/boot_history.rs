//! Detects a data path that was rolled back to an older copy, by the history of its boots. PURE.
//!
//! Raft requires that a member never loses a vote that it has granted or an entry that it has acknowledged (thesis,
//! 3.8). A data path that was restored from an older copy has lost some of them, but looks intact. So every boot
//! chooses a unique id, and records the id with the [watermark](AckWatermark) that it finds on disk. Peers record the
//! boot id of the process that they last talked to, and what that process acknowledged. A data path that does not cover
//! such a record was rolled back. A process that was restored with its memory, from a snapshot of a virtual machine, may
//! still have the recorded boot id. So a process also remembers the highest watermark that it has acknowledged itself.
//!
//! Three cases go undetected: acknowledgements that their only witness had not stored when it crashed (with a working
//! disk, those of the last two seconds), acknowledgements made only to members that are lost, and a process that was
//! restored with its memory, keeps its boot id, and follows a newer leader before it meets a witness.
//!
//! A rolled-back data path can recover if all other voters are reachable: see [`BootHistory::relearn`]. That is safe
//! only while its log is a part of their logs, which is no longer true after its first election: see
//! [`BootHistory::has_forked`].

use raftlookupd_storage::registry::values::{MemberId, UnixMillis};
use serde::{Deserialize, Serialize};

use crate::types::{LeaderId, LogId};

/// Limits the length of the history. A peer that was out of contact for this many boots mistakes the data path for a
/// rolled-back one.
const MAX_BOOT_RECORDS: usize = 20_000;

/// The number of random bits in a boot id.
const RANDOM_BITS: u32 = 20;

/// Returns a boot id: the wall clock, followed by random bits. A restored data path lacks the boot that a peer has
/// recorded, and only the order of the ids tells which of its own boots came later. A stored history may also
/// begin with ids that are entirely random.
pub(crate) fn new_boot_id(wall_clock: UnixMillis, random: u64) -> u64 {
    (wall_clock << RANDOM_BITS) | (random % (1 << RANDOM_BITS))
}

/// The wall clock from which a running process has made its boot id.
pub(crate) fn boot_time(boot_id: u64) -> UnixMillis {
    boot_id >> RANDOM_BITS
}

/// The latest vote and log position that a member has acknowledged. The log index is compared only under the same
/// leader, since a later leader may have replaced entries. One term can have several successive leaders, because
/// openraft's `single-term-leader` feature is off.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub(crate) struct AckWatermark {
    /// The term of the last vote.
    pub(crate) term: u64,
    /// The candidate that got the vote.
    pub(crate) candidate: MemberId,
    /// The log has all entries before this index.
    pub(crate) next_index: u64,
}

impl AckWatermark {
    /// The watermark of a vote for this candidate or leader, with all entries before `next_index`.
    pub(crate) fn new(candidate: LeaderId, next_index: u64) -> AckWatermark {
        AckWatermark {
            term: candidate.term,
            candidate: candidate.node_id,
            next_index,
        }
    }

    fn vote(self) -> LeaderId {
        LeaderId::new(self.term, self.candidate)
    }
}

/// One start of a process on this data path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct BootRecord {
    /// See [`new_boot_id`].
    id: u64,
    /// The watermark that earlier boots had left on disk.
    on_disk: AckWatermark,
}

/// The boots of a data path. The last one is this process.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BootHistory {
    boots: Vec<BootRecord>,
    /// The end of the newest log among the voters when this data path relearned its history.
    relearned_log_end: Option<LogId>,
}

/// A peer's record of a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PeerRecord {
    pub(crate) id: MemberId,
    /// The boot id of the process that the peer last talked to.
    pub(crate) boot_id: u64,
    /// What that process acknowledged to the peer.
    pub(crate) watermark: AckWatermark,
    /// The member's incarnation in the registry.
    pub(crate) incarnation: u64,
}

impl BootHistory {
    /// Converts the history that was stored up to format 8 of the data path: for each boot, its id and the term and
    /// next index that it found. The candidates are unknown, so any watermark of the same term counts as covered.
    pub(crate) fn from_format_8(boots: Vec<(u64, u64, u64)>) -> BootHistory {
        let boots = boots.into_iter().map(|(id, term, next_index)| {
            let candidate = MemberId::MAX;
            let on_disk = AckWatermark {
                term,
                candidate,
                next_index,
            };
            BootRecord { id, on_disk }
        });
        BootHistory {
            boots: boots.collect(),
            relearned_log_end: None,
        }
    }

    /// Records a boot, and the watermark that it found on disk.
    pub(crate) fn record_boot(&mut self, id: u64, on_disk: AckWatermark) {
        self.boots.push(BootRecord { id, on_disk });
        if self.boots.len() > MAX_BOOT_RECORDS {
            self.boots.remove(0);
        }
    }

    pub(crate) fn current_boot_id(&self) -> Option<u64> {
        self.boots.last().map(|boot| boot.id)
    }

    /// The watermark that this process found on disk.
    pub(crate) fn initial_watermark(&self) -> AckWatermark {
        self.boots
            .last()
            .map(|boot| boot.on_disk)
            .unwrap_or_default()
    }

    /// Whether the data path has everything that a peer has recorded of it. What one boot has acknowledged must be on
    /// disk when the next boot begins. `acknowledged` is the watermark that this process has reached.
    pub(crate) fn covers(&self, record: &PeerRecord, acknowledged: AckWatermark) -> bool {
        // A copy that was taken before the recorded boot lacks that boot.
        let Some(position) = self.position_of(record.boot_id) else {
            return false;
        };
        let next_boot = self.boots.get(position + 1);
        // A copy that was taken during that boot lacks what the process acknowledged afterwards.
        next_boot.map_or(acknowledged, |next| next.on_disk) >= record.watermark
    }

    /// Searches from the end, because relearning appends a boot id a second time.
    fn position_of(&self, boot_id: u64) -> Option<usize> {
        self.boots.iter().rposition(|boot| boot.id == boot_id)
    }

    /// Whether this data path, which does not cover a peer's record, may have continued since it was restored.
    /// `acknowledged` is as for [`covers`](Self::covers).
    ///
    /// Every history that continues from a copy begins with an election, since a restart ends any leadership. That
    /// election may repeat a term of the lost history, with the same leader. The two logs then have different entries
    /// with equal log ids, which Raft can neither detect nor repair.
    pub(crate) fn has_forked(&self, record: &PeerRecord, acknowledged: AckWatermark) -> bool {
        let Some(current) = self.boots.last() else {
            return false;
        };
        if record.boot_id == current.id && acknowledged < record.watermark {
            // The process was restored with its memory, and cannot tell when. As the leader, it continues without an
            // election. Only a follower of the recorded leader is sure to have a prefix of the lost log.
            let vote = acknowledged.vote();
            return vote != record.watermark.vote() || vote.node_id == record.id;
        }
        let restored = self.first_boot_after_restore(record).unwrap_or(current);
        // A later vote shows that an election has taken place since the restore.
        acknowledged.vote() > restored.on_disk.vote()
    }

    /// The earliest boot that is known not to cover a peer's record. `None` if the history does not show it, for
    /// example because the wall clock was set back.
    fn first_boot_after_restore(&self, record: &PeerRecord) -> Option<&BootRecord> {
        if let Some(position) = self.position_of(record.boot_id) {
            let next_boot = self.boots.get(position + 1);
            return next_boot.filter(|next| next.on_disk < record.watermark);
        }
        let later = record.boot_id..=self.current_boot_id()?;
        self.boots
            .iter()
            .rev()
            .take_while(|boot| later.contains(&boot.id))
            .last()
    }

    /// Recovers from a rollback with what all other voters know: the boot ids that they have recorded, and the end of
    /// the newest log among them. The new vote must have a later term than any of their votes.
    ///
    /// Whichever vote this member has lost, the candidate knows a term at least as late. Whichever entry it has
    /// acknowledged for a quorum, the newest log has the entry. So Raft stays safe if this member neither votes in
    /// those terms again, nor votes [for a candidate](Self::may_vote_for) that lacks a part of that log.
    pub(crate) fn relearn(
        &mut self,
        boots: impl IntoIterator<Item = u64>,
        vote: AckWatermark,
        newest: Option<LogId>,
    ) {
        for boot in boots {
            self.record_boot(boot, vote);
        }
        self.relearned_log_end = self.relearned_log_end.max(newest);
    }

    /// Whether this member may vote for a candidate, including itself, whose log ends at `last`.
    pub(crate) fn may_vote_for(&self, last: Option<LogId>) -> bool {
        last >= self.relearned_log_end
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn watermark_at(term: u64, candidate: MemberId, next_index: u64) -> AckWatermark {
        AckWatermark::new(LeaderId::new(term, candidate), next_index)
    }

    fn peer_record(boot: u64, watermark: AckWatermark) -> PeerRecord {
        PeerRecord {
            id: 1,
            boot_id: boot,
            watermark,
            incarnation: 0,
        }
    }

    /// Whether a process that has acknowledged nothing since its start covers the record.
    fn covers(boot_history: &BootHistory, record: &PeerRecord) -> bool {
        boot_history.covers(record, boot_history.initial_watermark())
    }

    #[test]
    fn the_next_boot_must_find_everything_acknowledged() {
        let mut boot_history = BootHistory::default();
        boot_history.record_boot(11, AckWatermark::default());
        boot_history.record_boot(12, watermark_at(3, 2, 100));
        boot_history.record_boot(13, watermark_at(4, 2, 90));
        assert_eq!(boot_history.current_boot_id(), Some(13));
        for (boot, watermark, remembered) in [
            (11, watermark_at(3, 2, 100), true),
            (11, watermark_at(3, 2, 101), false),
            (11, watermark_at(2, 2, 500), true),
            (11, watermark_at(4, 2, 1), false),
            // Another leader of the same term: before, and after the last vote.
            (11, watermark_at(3, 1, 500), true),
            (11, watermark_at(3, 3, 1), false),
            (12, watermark_at(3, 2, 500), true),
            (12, watermark_at(4, 2, 91), false),
            // The running process.
            (13, watermark_at(5, 2, 120), true),
            (13, watermark_at(5, 2, 121), false),
            (14, AckWatermark::default(), false),
        ] {
            let record = peer_record(boot, watermark);
            let is_covered = boot_history.covers(&record, watermark_at(5, 2, 120));
            assert_eq!(is_covered, remembered, "{record:?}");
        }
    }

    #[test]
    fn two_boots_from_one_copy_differ() {
        let mut copy = BootHistory::default();
        copy.record_boot(11, AckWatermark::default());
        let mut original = copy.clone();
        original.record_boot(12, watermark_at(1, 1, 5));
        copy.record_boot(13, watermark_at(1, 1, 5));
        assert!(!covers(&copy, &peer_record(12, AckWatermark::default())));
        assert!(covers(&original, &peer_record(12, AckWatermark::default())));
    }

    #[test]
    fn a_history_forks_with_the_first_vote_after_a_restore() {
        let vote = |term| watermark_at(term, 1, 0);
        let id = |time| new_boot_id(time, u64::MAX - time);
        let mut copy = BootHistory::default();
        copy.record_boot(id(10), AckWatermark::default());
        copy.record_boot(id(20), watermark_at(1, 1, 5));
        // The peer has recorded a later boot, or a later watermark of the boot during which the copy was taken.
        for record in [
            peer_record(id(30), watermark_at(3, 1, 9)),
            peer_record(id(20), watermark_at(2, 1, 9)),
        ] {
            let mut boot_history = copy.clone();
            for time in [40, 50] {
                boot_history.record_boot(id(time), watermark_at(2, 1, 7));
                assert!(!covers(&boot_history, &record));
                assert!(!boot_history.has_forked(&record, vote(2)));
                assert!(boot_history.has_forked(&record, vote(3)));
            }
            boot_history.record_boot(id(60), watermark_at(3, 1, 8));
            assert!(boot_history.has_forked(&record, boot_history.initial_watermark()));
        }
        // The clock was set back together with the data path.
        copy.record_boot(id(21), watermark_at(2, 1, 7));
        assert!(copy.has_forked(&peer_record(id(30), watermark_at(3, 1, 9)), vote(3)));
    }

    #[test]
    fn a_process_restored_with_its_memory_has_forked_unless_it_follows_the_recorded_leader() {
        let mut boot_history = BootHistory::default();
        boot_history.record_boot(11, watermark_at(1, 2, 5));
        for (acknowledged, recorded, has_forked) in [
            (watermark_at(3, 2, 10), watermark_at(3, 2, 20), false),
            (watermark_at(3, 2, 10), watermark_at(4, 2, 20), true),
            // The member itself leads.
            (watermark_at(3, 1, 10), watermark_at(3, 1, 20), true),
        ] {
            let record = peer_record(11, recorded);
            assert!(!boot_history.covers(&record, acknowledged));
            assert_eq!(boot_history.has_forked(&record, acknowledged), has_forked);
        }
    }

    #[test]
    fn a_rolled_back_history_can_be_relearned() {
        let id = |term, index| Some(LogId::new(LeaderId::new(term, 1), index));
        let mut boot_history = BootHistory::default();
        boot_history.record_boot(11, watermark_at(1, 1, 5));
        assert!(boot_history.may_vote_for(None));
        // One peer has recorded a later watermark of that boot, and another peer a later boot.
        boot_history.record_boot(12, watermark_at(1, 1, 5));
        let forgotten = [
            peer_record(11, watermark_at(6, 1, 90)),
            peer_record(17, watermark_at(7, 2, 95)),
        ];
        assert_eq!(forgotten.map(|it| covers(&boot_history, &it)), [false; 2]);
        boot_history.relearn([11, 17], watermark_at(8, 1, 0), id(7, 94));
        boot_history.record_boot(18, watermark_at(8, 1, 5));
        assert_eq!(forgotten.map(|it| covers(&boot_history, &it)), [true; 2]);
        assert!(!boot_history.may_vote_for(id(1, 4)) && !boot_history.may_vote_for(id(7, 93)));
        assert!(boot_history.may_vote_for(id(7, 94)) && boot_history.may_vote_for(id(8, 3)));
        // Relearning again from an older log changes nothing.
        boot_history.relearn([], watermark_at(9, 1, 0), id(2, 7));
        assert!(!boot_history.may_vote_for(id(7, 93)));
    }

    #[test]
    fn the_number_of_boot_records_is_limited() {
        let mut boot_history = BootHistory::default();
        for id in 0..=MAX_BOOT_RECORDS as u64 {
            boot_history.record_boot(id, AckWatermark::default());
        }
        assert_eq!(boot_history.boots.len(), MAX_BOOT_RECORDS);
        let is_known = |boot| covers(&boot_history, &peer_record(boot, AckWatermark::default()));
        assert!(!is_known(0) && is_known(1));
    }
}
