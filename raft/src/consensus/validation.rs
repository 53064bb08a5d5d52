//! Rejects messages that no correct leader or candidate sends. PURE.
//!
//! Raft trusts its peers. A term near the maximum would be stored, and prevent all future elections. Entries in place
//! of applied ones would be written, and look like a damaged log at the next start. A gap between entries would stop
//! this member, and every member to which it replicates its log. So such messages are rejected before openraft sees
//! them.

use std::ops::Range;

use raftlookupd_storage::registry::values::MemberId;

use crate::consensus::replication::AppendRequest;
use crate::types::{LogId, SnapshotMeta, Vote};

/// A term further ahead than this cannot result from elections: at one every 250 ms, it would take
/// thirty years.
const MAX_TERMS_AHEAD: u64 = 1 << 32;

/// The reason why a message is rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum InvalidMessage {
    #[error("the message has term {term}, but the local term is {local_term}")]
    TermTooHigh { term: u64, local_term: u64 },
    #[error("the message claims to come from member {id}, which did not send it")]
    WrongSender { id: MemberId },
    #[error(
        "the message has entry {index} of term {term}, but a different entry is applied at that index"
    )]
    ConflictsWithApplied { index: u64, term: u64 },
    #[error("entry {index} of the message does not follow the entry before it")]
    Gap { index: u64 },
    #[error("entry {index} of the message was written by a later leader than its sender")]
    FromLaterLeader { index: u64 },
}

impl InvalidMessage {
    /// Whether two different entries are committed at one index, given the sender's last committed entry. Later entries
    /// prove nothing, because a former leader may have entries that were replaced since.
    pub(crate) fn proves_fork(self, committed: LogId) -> bool {
        matches!(self, InvalidMessage::ConflictsWithApplied { index, .. } if index <= committed.index)
    }
}

/// Checks the term and the sender of a message from a leader or candidate.
pub(crate) fn check_vote(
    vote: &Vote,
    from: MemberId,
    local_term: u64,
) -> Result<(), InvalidMessage> {
    let (term, id) = (vote.leader_id.term, vote.leader_id.node_id);
    if id != from {
        return Err(InvalidMessage::WrongSender { id });
    }
    if term.saturating_sub(local_term) > MAX_TERMS_AHEAD {
        Err(InvalidMessage::TermTooHigh { term, local_term })
    } else {
        Ok(())
    }
}

/// The indexes for which [`check_entries`] needs this member's log ids.
pub(crate) fn applied_range(request: &AppendRequest, applied: Option<LogId>) -> Range<u64> {
    let start = request.prev_log_id.map_or(0, |id| id.index);
    let end = start.saturating_add(request.entries.len() as u64 + 1);
    start..end.min(applied.map_or(0, |id| id.index))
}

/// Checks that the entries are consecutive, consistent with the applied log, and not of a later leader than their
/// sender. `log_id_at` returns the log id at an index, unless the entry is purged.
pub(crate) fn check_entries(
    request: &AppendRequest,
    applied: Option<LogId>,
    log_id_at: impl Fn(u64) -> Option<LogId>,
) -> Result<(), InvalidMessage> {
    let entries = request.entries.iter().map(|entry| entry.log_id);
    let mut before = request.prev_log_id.map(|id| id.index);
    for LogId { index, .. } in entries.clone() {
        if before.map_or(Some(0), |before| before.checked_add(1)) != Some(index) {
            return Err(InvalidMessage::Gap { index });
        }
        before = Some(index);
    }
    let log_ids = request.prev_log_id.into_iter().chain(entries);
    for id in log_ids.clone() {
        check_author(id, &request.vote)?;
    }
    let Some(applied) = applied else {
        return Ok(());
    };
    for id in log_ids {
        let is_consistent = match id.index.cmp(&applied.index) {
            std::cmp::Ordering::Greater => id.leader_id.term >= applied.leader_id.term,
            std::cmp::Ordering::Equal => id == applied,
            std::cmp::Ordering::Less => match log_id_at(id.index) {
                Some(ours) => ours == id,
                // openraft asserts this order for the entries that it has purged.
                None => id.leader_id <= applied.leader_id,
            },
        };
        if !is_consistent {
            return Err(contradiction(id));
        }
    }
    Ok(())
}

/// Checks the position of a snapshot against its sender's vote and the applied log.
pub(crate) fn check_snapshot(
    meta: &SnapshotMeta,
    vote: &Vote,
    applied: Option<LogId>,
) -> Result<(), InvalidMessage> {
    let Some(last) = meta.last_log_id else {
        return Ok(());
    };
    check_author(last, vote)?;
    let Some(applied) = applied else {
        return Ok(());
    };
    let ahead = last.index > applied.index;
    let contradicts = if ahead {
        last.leader_id.term < applied.leader_id.term
    } else {
        last.leader_id.term > applied.leader_id.term
    };
    if contradicts || (last.index == applied.index && last != applied) {
        Err(contradiction(last))
    } else {
        Ok(())
    }
}

/// Guards Raft's safety against a deposed leader that sends its successor's entries as if they followed its own.
fn check_author(id: LogId, sender: &Vote) -> Result<(), InvalidMessage> {
    if id.leader_id > sender.leader_id {
        return Err(InvalidMessage::FromLaterLeader { index: id.index });
    }
    Ok(())
}

fn contradiction(id: LogId) -> InvalidMessage {
    InvalidMessage::ConflictsWithApplied {
        index: id.index,
        term: id.leader_id.term,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::consensus::fixtures::heartbeat;
    use crate::types::{Entry, LeaderId};
    use openraft::EntryPayload;

    fn sender() -> Vote {
        Vote::new_committed(9, 1)
    }

    fn id(term: u64, index: u64) -> LogId {
        LogId::new(LeaderId::new(term, 1), index)
    }

    fn request(prev: Option<LogId>, entries: &[LogId]) -> AppendRequest {
        let entries = entries.iter().map(|log_id| Entry {
            log_id: *log_id,
            payload: EntryPayload::Blank,
        });
        AppendRequest {
            vote: sender(),
            prev_log_id: prev,
            entries: entries.collect(),
            ..heartbeat(0)
        }
    }

    #[test]
    fn votes_need_a_plausible_term_and_the_right_sender() {
        let ahead = |ahead: u64| check_vote(&Vote::new(7 + ahead, 2), 2, 7).is_ok();
        assert!(ahead(0) && ahead(1) && ahead(1_000_000_000));
        assert!(!ahead(MAX_TERMS_AHEAD + 1) && !ahead(u64::MAX - 7));
        assert_eq!(check_vote(&Vote::new(1, 2), 2, u64::MAX), Ok(()));
        let other = Err(InvalidMessage::WrongSender { id: 2 });
        assert_eq!(check_vote(&Vote::new(7, 2), 3, 7), other);
    }

    #[test]
    fn entries_must_match_the_applied_log() {
        // Entries 1 to 5 of term 1, 6 to 8 of term 3; applied up to 7; 1 to 3 are purged.
        let log_id_at = |index| match index {
            4 | 5 => Some(id(1, index)),
            6..=8 => Some(id(3, index)),
            _ => None,
        };
        for (what, prev, entries, is_valid) in [
            ("the next ones", id(3, 8), &[id(3, 9), id(4, 10)][..], true),
            ("8 is not applied", id(3, 7), &[id(4, 8)], true),
            ("repeated", id(1, 5), &[id(3, 6), id(3, 7)], true),
            ("purged", id(1, 2), &[id(1, 3), id(1, 4)], true),
            ("purged, but newer than entry 7", id(4, 2), &[], false),
            ("a different entry before the first", id(2, 7), &[], false),
            ("a different entry 6", id(1, 5), &[id(2, 6)], false),
            ("a different entry 7", id(3, 6), &[id(4, 7)], false),
            ("an older term further on", id(2, 9), &[], false),
        ] {
            let checked = check_entries(&request(Some(prev), entries), Some(id(3, 7)), log_id_at);
            assert_eq!(checked.is_ok(), is_valid, "{what}");
        }
        assert!(check_entries(&request(None, &[]), Some(id(3, 7)), log_id_at).is_ok());
        assert!(check_entries(&request(None, &[id(9, 0)]), None, log_id_at).is_ok());
    }

    #[test]
    fn only_a_contradiction_of_committed_entries_proves_a_fork() {
        let contradiction = contradiction(id(2, 7));
        assert!(contradiction.proves_fork(id(2, 7)) && !contradiction.proves_fork(id(2, 6)));
        assert!(!InvalidMessage::Gap { index: 7 }.proves_fork(id(2, 9)));
    }

    #[test]
    fn entries_must_be_consecutive() {
        for (prev, entries, gap) in [
            (None, &[id(1, 0), id(1, 1), id(2, 2)][..], None),
            (Some(id(1, 4)), &[id(1, 5), id(1, 6)], None),
            (None, &[id(1, 1)], Some(1)),
            (Some(id(1, 4)), &[id(1, 6)], Some(6)),
            (Some(id(1, 4)), &[id(1, 4)], Some(4)),
            (Some(id(1, 4)), &[id(1, 5), id(1, 5)], Some(5)),
            (Some(id(1, 4)), &[id(1, 5), id(1, 7)], Some(7)),
            (Some(id(1, u64::MAX)), &[id(1, 0)], Some(0)),
        ] {
            let checked = check_entries(&request(prev, entries), None, |_| None);
            let expected = gap.map_or(Ok(()), |index| Err(InvalidMessage::Gap { index }));
            assert_eq!(checked, expected, "{prev:?} {entries:?}");
        }
    }

    #[test]
    fn nothing_of_a_later_leader_than_the_sender_is_accepted() {
        // Within a term, the higher node id is the later leader.
        for (term, node_id, is_later) in [(8, 2, false), (9, 1, false), (9, 2, true), (10, 1, true)]
        {
            let last = LogId::new(LeaderId::new(term, node_id), 8);
            let meta = SnapshotMeta {
                last_log_id: Some(last),
                ..SnapshotMeta::default()
            };
            let expected = is_later.then_some(InvalidMessage::FromLaterLeader { index: 8 });
            for request in [request(Some(id(3, 7)), &[last]), request(Some(last), &[])] {
                assert_eq!(check_entries(&request, None, |_| None).err(), expected);
            }
            assert_eq!(check_snapshot(&meta, &sender(), None).err(), expected);
        }
    }

    #[test]
    fn snapshots_must_match_the_applied_log() {
        let check = |last| {
            let meta = SnapshotMeta {
                last_log_id: Some(last),
                ..SnapshotMeta::default()
            };
            check_snapshot(&meta, &sender(), Some(id(3, 7))).is_ok()
        };
        assert!(check(id(3, 7)) && check(id(3, 9)) && check(id(4, 9)) && check(id(1, 5)));
        assert!(!check(id(2, 7)) && !check(id(2, 9)) && !check(id(4, 5)));
    }

    #[test]
    fn only_the_applied_part_of_a_request_is_read_from_the_log() {
        let resent = request(Some(id(1, 4)), &[id(1, 5), id(1, 6)]);
        assert_eq!(applied_range(&resent, Some(id(1, 9))), 4..7);
        assert_eq!(applied_range(&resent, Some(id(1, 6))), 4..6);
        assert!(applied_range(&resent, Some(id(1, 4))).is_empty());
        assert!(applied_range(&resent, None).is_empty());
    }
}
