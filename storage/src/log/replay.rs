//! Replays a segment's records into the log's state, and finds the first index from which a damaged log is complete.
//! PURE.
//!
//! A damaged region may have contained entries, truncations and purges. The records after it limit what was lost:
//! entries are numbered without gaps, so the lowest index in those records follows the last entry that the log had at
//! that point. If a snapshot covers everything below that index, nothing is lost, and everything written before the
//! damage can be ignored.

use crate::log::record::{Damage, Position, Record};
use crate::log::state::{Place, State, Stored};

/// The result of replaying a segment.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Replayed {
    /// The end of the last complete record, in bytes.
    pub(super) end: u64,
    /// Why the bytes after `end` are not a record; `None` if there are none, or only zeros.
    pub(super) behind: Option<Damage>,
    /// The number of bytes after the last record, without trailing zeros.
    pub(super) left_over: u64,
    /// The lowest index in an entry or a truncation.
    pub(super) lowest: Option<u64>,
    /// The offset up to which the segment was durable, according to its intact records, including those after damage.
    pub(super) synced: u64,
}

impl Replayed {
    /// Whether durable data is missing, which a torn write cannot explain. Intact records after a gap are no proof by
    /// themselves: a power failure can preserve later parts of unsynced writes and lose earlier ones.
    pub(super) fn lacks_durable(&self) -> bool {
        self.synced > self.end
    }
}

/// Replays a segment into `state`, which has replayed all segments before it.
/// A record that fails its checksum ends the segment: the last one may have been torn by a crash.
pub(super) fn replay(state: &mut State, number: u64, stored: &[u8]) -> Result<Replayed, String> {
    let replayed = replay_from(state, number, stored, 0)?;
    match replayed.end {
        // The header was durable before the file was renamed into place.
        0 => Err("its head is missing".into()),
        _ => Ok(replayed),
    }
}

/// Replays the records from this offset on.
pub(super) fn replay_from(
    state: &mut State,
    number: u64,
    stored: &[u8],
    from: usize,
) -> Result<Replayed, String> {
    let mut end = from;
    let mut lowest: Option<u64> = None;
    let mut synced = 0;
    let behind = loop {
        let position = Position {
            segment: number,
            offset: end as u64,
        };
        match Record::read(position, &stored[end..]) {
            Ok(Some((record, length))) => {
                let is_head = record == Record::Head { number };
                if is_head != (end == 0) {
                    return Err("its head is misplaced".into());
                }
                if let Record::Entry { index, .. } | Record::Truncated { from: index } = record {
                    lowest = Some(lowest.map_or(index, |lowest| lowest.min(index)));
                }
                synced = synced.max(synced_of(&record, end));
                take(state, position, record, length)?;
                end += length;
            }
            Ok(None) => break None,
            Err(Damage::Unknown) => {
                return Err(format!("the record at byte {end} is of an unknown kind"));
            }
            Err(damage) => break Some(damage),
        }
    };
    let zeros = stored[end..].iter().rev().take_while(|byte| **byte == 0);
    let left_over = stored.len() - end - zeros.count();
    let mut after = end;
    while let Some((offset, record)) = next_record(number, &stored[..end + left_over], after + 1) {
        synced = synced.max(synced_of(&record, offset));
        after = offset;
    }
    Ok(Replayed {
        end: end as u64,
        behind: behind.or((left_over > 0).then_some(Damage::Checksum)),
        left_over: left_over as u64,
        lowest,
        synced,
    })
}

/// The first intact record at or after this offset, which may be in the middle of damage. Checksums cover
/// the position, so data inside an entry is not mistaken for a record.
pub(super) fn next_record(segment: u64, stored: &[u8], from: usize) -> Option<(usize, Record<'_>)> {
    (from..stored.len()).find_map(|offset| {
        let stored = &stored[offset..];
        let position = Position {
            segment,
            offset: offset as u64,
        };
        match Record::may_begin(stored).then(|| Record::read(position, stored)) {
            Some(Ok(Some((record, _)))) => Some((offset, record)),
            _ => None,
        }
    })
}

/// The offset up to which the segment was durable when this record was written at `offset`.
fn synced_of(record: &Record<'_>, offset: usize) -> u64 {
    let synced = match record {
        Record::Entry { synced, .. } => *synced,
        Record::Synced { upto } => *upto,
        _ => 0,
    };
    // Some builds stored the previous segment's synced offset in the first entry of a segment.
    if synced > offset as u64 { 0 } else { synced }
}

fn take(
    state: &mut State,
    position: Position,
    record: Record<'_>,
    length: usize,
) -> Result<(), String> {
    match record {
        Record::Head { .. } | Record::Synced { .. } => {}
        Record::Entry { index, bytes, .. } => {
            if let Some(end) = state.end().filter(|end| *end >= index) {
                return Err(format!("entry {index} follows entry {end}"));
            }
            let stored = Stored {
                position,
                length,
                bytes: bytes.len(),
            };
            state.add(index, Place::Segment(stored));
        }
        Record::Truncated { from } => {
            if from < state.first_possible() {
                return Err(format!("entry {from} is truncated, but was purged"));
            }
            state.truncate(from);
        }
        Record::Purged { upto, point } => {
            if let Some(purged) = state.purged_index().filter(|purged| *purged > upto) {
                return Err(format!("a purge up to {upto} follows one up to {purged}"));
            }
            state.purge(upto, point.to_vec());
        }
        Record::Committed(bytes) => state.committed = Some(bytes.to_vec()),
    }
    Ok(())
}

/// A replay that continues after damage.
pub(super) struct Mending {
    state: State,
    /// Entries up to this index were durable.
    durable: Option<u64>,
    /// Something was damaged or missing.
    damaged: bool,
    /// The lowest index in the records after the last damage.
    lowest: Option<u64>,
}

impl Mending {
    /// Starts before the first segment. Entries up to `durable` were durable.
    pub(super) fn new(durable: Option<u64>) -> Mending {
        Mending {
            state: State::default(),
            durable,
            damaged: false,
            lowest: None,
        }
    }

    /// Drops the entries replayed so far, because the records after them are lost. The purge point and the commit point
    /// only increase, so the old values remain valid.
    pub(super) fn forget(&mut self) {
        self.state = State {
            purged: self.state.purged.take(),
            committed: self.state.committed.take(),
            ..State::default()
        };
        self.damaged = true;
        self.lowest = None;
    }

    /// Replays the readable records of a segment.
    pub(super) fn replay(
        &mut self,
        number: u64,
        stored: &[u8],
        is_last: bool,
    ) -> Result<Replayed, String> {
        let mut offset = 0;
        loop {
            let replayed = replay_from(&mut self.state, number, stored, offset)?;
            self.lowest = match (self.lowest, replayed.lowest) {
                (Some(before), Some(now)) => Some(before.min(now)),
                (before, now) => before.or(now),
            };
            // As in an undamaged log, a torn write is tolerated: none of it was acknowledged.
            let torn = is_last && self.state.end() >= self.durable && !replayed.lacks_durable();
            if replayed.end > 0 && (replayed.behind.is_none() || torn) {
                return Ok(replayed);
            }
            self.forget();
            match next_record(number, stored, replayed.end as usize + 1) {
                Some((next, _)) => offset = next,
                None => return Ok(replayed),
            }
        }
    }

    /// Returns the log, and the first index from which it is complete; `None` if that index is unknown.
    pub(super) fn finish(self) -> Option<(State, u64)> {
        let entries = &self.state.entries;
        let follows_gap = |index: &u64| {
            let before = index.checked_sub(1);
            before.is_none_or(|before| !entries.contains_key(&before))
        };
        let first = entries.keys().rev().copied().find(follows_gap);
        // A log without entries ends at the purge point, or before the lowest truncated index.
        let first = first.or(self.lowest);
        let first = if self.damaged {
            first?
        } else {
            first.unwrap_or(self.state.first_possible())
        };
        Some((self.state, first))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn segment(records: &[Record<'_>]) -> Vec<u8> {
        let mut stored = Vec::new();
        for record in records {
            let position = Position {
                segment: 1,
                offset: stored.len() as u64,
            };
            record.write(position, &mut stored);
        }
        stored
    }

    fn entry(index: u64) -> Record<'static> {
        Record::Entry {
            index,
            synced: 0,
            bytes: b"entry",
        }
    }

    const HEAD: Record<'_> = Record::Head { number: 1 };

    /// Otherwise a torn tail would be mistaken for the loss of durable data.
    #[test]
    fn no_record_tells_how_much_is_durable_behind_it() {
        let first = Record::Entry {
            index: 0,
            synced: 4_000_000,
            bytes: b"entry",
        };
        let replayed = replay(&mut State::default(), 1, &segment(&[HEAD, first])).unwrap();
        assert_eq!(replayed.synced, 0);
    }

    #[test]
    fn later_records_count_more() {
        let mut state = State::default();
        let mut stored = segment(&[
            HEAD,
            entry(0),
            entry(1),
            entry(2),
            Record::Truncated { from: 1 },
            entry(1),
            Record::Committed(b"0"),
            Record::Purged {
                upto: 0,
                point: b"zero",
            },
            Record::Committed(b"1"),
        ]);
        let end = stored.len() as u64;
        stored.extend_from_slice(&[0; 100]);
        let replayed = replay(&mut state, 1, &stored).unwrap();
        let expected = Replayed {
            end,
            behind: None,
            left_over: 0,
            lowest: Some(0),
            synced: 0,
        };
        assert_eq!(replayed, expected);
        assert_eq!((state.end(), state.entries.len()), (Some(1), 1));
        assert_eq!(state.purged, Some((0, b"zero".to_vec())));
        assert_eq!(state.committed.as_deref(), Some(b"1".as_slice()));
    }

    #[test]
    fn what_stands_behind_zeros_is_left_over() {
        let mut stored = segment(&[HEAD, entry(0)]);
        let end = stored.len() as u64;
        stored.extend_from_slice(&[0, 0, 0, 0, 0, 7, 0]);
        let replayed = replay(&mut State::default(), 1, &stored).unwrap();
        assert_eq!((replayed.end, replayed.left_over), (end, 6));
        assert!(replayed.behind.is_some());
    }

    #[test]
    fn what_does_not_fit_is_refused() {
        let purge = |upto| Record::Purged { upto, point: b"" };
        let purged = purge(8);
        for (records, expected) in [
            (vec![], "its head is missing"),
            (vec![entry(0)], "its head is misplaced"),
            (vec![HEAD, HEAD], "its head is misplaced"),
            (vec![Record::Head { number: 2 }], "its head is misplaced"),
            (vec![HEAD, entry(3), entry(3)], "entry 3 follows entry 3"),
            (vec![HEAD, purged, entry(8)], "entry 8 follows entry 8"),
            (
                vec![HEAD, purged, Record::Truncated { from: 8 }],
                "entry 8 is truncated, but was purged",
            ),
            (
                vec![HEAD, purged, purge(7)],
                "a purge up to 7 follows one up to 8",
            ),
        ] {
            let outcome = replay(&mut State::default(), 1, &segment(&records));
            assert_eq!(outcome.unwrap_err(), expected);
        }
    }
}

#[cfg(test)]
mod mending_tests {
    use super::*;
    use crate::log::record::{Position, Record};

    const HEAD: Record<'_> = Record::Head { number: 0 };

    fn entry(index: u64) -> Record<'static> {
        Record::Entry {
            index,
            synced: 0,
            bytes: b"some bytes",
        }
    }

    fn purged(upto: u64) -> Record<'static> {
        Record::Purged { upto, point: b"" }
    }

    /// Writes segments, of which each damaged record (`true`) has one bit flipped.
    fn segments(records: &[&[(Record<'static>, bool)]]) -> Vec<Vec<u8>> {
        (1..)
            .zip(records)
            .map(|(segment, records)| {
                let mut stored = Vec::new();
                for (record, damaged) in *records {
                    let offset = stored.len();
                    let position = Position {
                        segment,
                        offset: offset as u64,
                    };
                    let record = match record {
                        Record::Head { .. } => &Record::Head { number: segment },
                        other => other,
                    };
                    record.write(position, &mut stored);
                    if *damaged {
                        stored[offset + 5] ^= 1;
                    }
                }
                stored.extend_from_slice(&[0; 50]);
                stored
            })
            .collect()
    }

    /// Returns the first index from which the log is complete, and the indexes from there on.
    fn mend(durable: u64, records: &[&[(Record<'static>, bool)]]) -> Option<(u64, Vec<u64>)> {
        let mut mending = Mending::new(Some(durable));
        for (number, stored) in (1..).zip(segments(records)) {
            let is_last = number == records.len() as u64;
            mending.replay(number, &stored, is_last).unwrap();
        }
        let (state, first) = mending.finish()?;
        Some((
            first,
            state.entries.range(first..).map(|at| *at.0).collect(),
        ))
    }

    #[test]
    fn the_log_is_complete_from_the_first_index_behind_the_damage() {
        let ok = |record| (record, false);
        let bad = |record| (record, true);
        let truncated = |from| Record::Truncated { from };
        // In the middle of the only segment, and at the end of the first of two.
        let one = [ok(HEAD), ok(entry(0)), bad(entry(1)), ok(entry(2))];
        assert_eq!(mend(2, &[&one]), Some((2, vec![2])));
        let first = [ok(HEAD), ok(entry(0)), bad(entry(1))];
        assert_eq!(
            mend(2, &[&first, &[ok(HEAD), ok(entry(2)), ok(entry(3))]]),
            Some((2, vec![2, 3]))
        );
        // Only the header is damaged.
        assert_eq!(
            mend(2, &[&[bad(HEAD), ok(entry(0)), ok(entry(1)), ok(entry(2))]]),
            Some((0, vec![0, 1, 2]))
        );
        // An entry that was truncated after the damage is not mistaken for the start of the log.
        assert_eq!(
            mend(
                4,
                &[
                    &first,
                    &[ok(HEAD), ok(entry(5)), ok(truncated(3)), ok(entry(3))]
                ]
            ),
            Some((3, vec![3]))
        );
        // A lost truncation does not resurrect entry 2, which was replaced.
        let replaced = [
            ok(HEAD),
            ok(entry(1)),
            ok(entry(2)),
            bad(truncated(2)),
            bad(entry(2)),
            ok(entry(3)),
        ];
        assert_eq!(mend(3, &[&replaced]), Some((3, vec![3])));
        // Everything after the damage was purged.
        assert_eq!(
            mend(2, &[&first, &[ok(HEAD), ok(entry(2)), ok(purged(2))]]),
            Some((2, vec![]))
        );
    }

    #[test]
    fn without_an_index_behind_the_damage_its_extent_is_unknown() {
        let first = [(HEAD, false), (entry(0), false), (entry(1), true)];
        assert_eq!(mend(1, &[&first]), None);
        let second = [(HEAD, false), (purged(0), false)];
        assert_eq!(mend(1, &[&first, &second]), None);
        // The tail of the last segment may be torn if it was not durable yet.
        assert_eq!(mend(0, &[&first]), Some((0, vec![0])));
    }
}
