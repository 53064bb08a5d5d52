//! Replays a segment's records into the log's state, and finds the first index from which a damaged log is complete.
//! PURE.
//!
//! A damaged region may have contained entries, truncations and purges. The records after it limit what was lost:
//! entries are numbered without gaps, so the lowest index in those records follows the last entry that the log had at
//! that point. If a snapshot covers everything below that index, nothing is lost, and everything written before the
//! damage can be ignored.

use std::ops::Range;

use crate::wal::record::{DecodeError, Position, Record};
use crate::wal::state::{EntryLocation, LogState, SegmentLocation};

/// Segments are preallocated with megabytes of zeros, which are skipped in blocks.
const ZERO_BLOCK: [u8; 1024] = [0; 1024];

/// How many offsets the search for a record can rule out at once.
const SEARCH_BLOCK_BYTES: usize = 1024;

/// The result of replaying a segment.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ReplayResult {
    /// The end of the last complete record, in bytes.
    pub(super) end: u64,
    /// Why the bytes after `end` are not a record; `None` if there are none, or only zeros.
    pub(super) tail_error: Option<DecodeError>,
    /// The number of bytes after the last record, without trailing zeros.
    pub(super) trailing_bytes: u64,
    /// The lowest index in an entry or a truncation.
    pub(super) min_index: Option<u64>,
    /// The offset up to which the segment was durable, according to its intact records, including those after damage.
    pub(super) synced_offset: u64,
}

impl ReplayResult {
    /// Whether durable data is missing, which a torn write cannot explain. Intact records after a gap are no proof by
    /// themselves: a power failure can preserve later parts of unsynced writes and lose earlier ones.
    pub(super) fn has_lost_durable_data(&self) -> bool {
        self.synced_offset > self.end
    }
}

/// Replays a segment into `state`, which has replayed all segments before it.
/// A record that fails its checksum ends the segment: the last one may have been torn by a crash.
pub(super) fn replay(
    state: &mut LogState,
    number: u64,
    data: &[u8],
) -> Result<ReplayResult, String> {
    let replayed = replay_from(state, number, data, 0)?;
    match replayed.end {
        // The header was durable before the file was renamed into place.
        0 => Err("its head is missing".into()),
        _ => Ok(replayed),
    }
}

/// Replays the records from this offset on.
pub(super) fn replay_from(
    state: &mut LogState,
    number: u64,
    data: &[u8],
    from: usize,
) -> Result<ReplayResult, String> {
    let mut end = from;
    let mut min_index: Option<u64> = None;
    let mut synced_offset = 0;
    let tail_error = loop {
        let position = Position::new(number, end);
        match Record::decode(position, &data[end..]) {
            Ok(Some((record, length))) => {
                let is_head = record == Record::Header { number };
                if is_head != (end == 0) {
                    return Err("its head is misplaced".into());
                }
                if let Record::Entry { index, .. } | Record::Truncated { from: index } = record {
                    min_index = Some(min_index.map_or(index, |min_index| min_index.min(index)));
                }
                synced_offset = synced_offset.max(synced_offset_of(&record, end));
                apply_record(state, position, record, length)?;
                end += length;
            }
            Ok(None) => break None,
            Err(DecodeError::UnknownKind) => {
                return Err(format!("the record at byte {end} is of an unknown kind"));
            }
            Err(damage) => break Some(damage),
        }
    };
    let trailing_bytes = len_without_trailing_zeros(&data[end..]);
    let mut after = end;
    while let Some((offset, record)) = next_record(number, data, after + 1..end + trailing_bytes) {
        synced_offset = synced_offset.max(synced_offset_of(&record, offset));
        after = offset;
    }
    Ok(ReplayResult {
        end: end as u64,
        tail_error: tail_error.or((trailing_bytes > 0).then_some(DecodeError::BadChecksum)),
        trailing_bytes: trailing_bytes as u64,
        min_index,
        synced_offset,
    })
}

fn len_without_trailing_zeros(mut data: &[u8]) -> usize {
    while let Some(rest) = data.strip_suffix(&ZERO_BLOCK) {
        data = rest;
    }
    data.iter()
        .rposition(|byte| *byte != 0)
        .map_or(0, |last| last + 1)
}

/// The first intact record that starts at one of these offsets, which may be in the middle of damage. Checksums cover
/// the position, so data inside an entry is not mistaken for a record.
fn next_record(segment: u64, data: &[u8], offsets: Range<usize>) -> Option<(usize, Record<'_>)> {
    let may_have_record =
        |start: &usize| Record::may_start_within(&data[*start..], SEARCH_BLOCK_BYTES);
    let blocks = offsets
        .clone()
        .step_by(SEARCH_BLOCK_BYTES)
        .filter(may_have_record);
    let mut candidates =
        blocks.flat_map(|start| start..offsets.end.min(start + SEARCH_BLOCK_BYTES));
    candidates.find_map(|offset| {
        let data = &data[offset..];
        let position = Position::new(segment, offset);
        match Record::looks_like_record(data).then(|| Record::decode(position, data)) {
            Some(Ok(Some((record, _)))) => Some((offset, record)),
            _ => None,
        }
    })
}

/// The offset up to which the segment was durable when this record was written at `offset`.
fn synced_offset_of(record: &Record<'_>, offset: usize) -> u64 {
    let synced_offset = match record {
        Record::Entry { synced_offset, .. } => *synced_offset,
        Record::Synced { up_to } => *up_to,
        _ => 0,
    };
    // Some builds stored the previous segment's synced offset in the first entry of a segment.
    if synced_offset > offset as u64 {
        0
    } else {
        synced_offset
    }
}

fn apply_record(
    state: &mut LogState,
    position: Position,
    record: Record<'_>,
    length: usize,
) -> Result<(), String> {
    match record {
        Record::Header { .. } | Record::Synced { .. } => {}
        Record::Entry { index, bytes, .. } => {
            if let Some(end) = state.last_or_purged_index().filter(|end| *end >= index) {
                return Err(format!("entry {index} follows entry {end}"));
            }
            let location = SegmentLocation {
                position,
                record_len: length,
                entry_len: bytes.len(),
            };
            state.add(index, EntryLocation::Segment(location));
        }
        Record::Truncated { from } => {
            if from < state.first_index() {
                return Err(format!("entry {from} is truncated, but was purged"));
            }
            state.truncate(from);
        }
        Record::Purged { up_to, point } => {
            if let Some(purged) = state.purged_index().filter(|purged| *purged > up_to) {
                return Err(format!("a purge up to {up_to} follows one up to {purged}"));
            }
            state.purge(up_to, point.to_vec());
        }
        Record::Committed(bytes) => state.committed = Some(bytes.to_vec()),
    }
    Ok(())
}

/// A replay that continues after damage.
pub(super) struct Repair {
    state: LogState,
    /// Entries up to this index were durable.
    durable_index: Option<u64>,
    /// Something was damaged or missing.
    is_damaged: bool,
    /// The lowest index in the records after the last damage.
    min_index: Option<u64>,
}

impl Repair {
    /// Starts before the first segment. Entries up to `durable_index` were durable.
    pub(super) fn new(durable_index: Option<u64>) -> Repair {
        Repair {
            state: LogState::default(),
            durable_index,
            is_damaged: false,
            min_index: None,
        }
    }

    /// Drops the entries replayed so far, because the records after them are lost. The purge point and the commit point
    /// only increase, so the old values remain valid.
    pub(super) fn discard_entries(&mut self) {
        self.state = LogState {
            purged: self.state.purged.take(),
            committed: self.state.committed.take(),
            ..LogState::default()
        };
        self.is_damaged = true;
        self.min_index = None;
    }

    /// Replays the readable records of a segment.
    pub(super) fn replay(
        &mut self,
        number: u64,
        data: &[u8],
        is_last: bool,
    ) -> Result<ReplayResult, String> {
        let mut offset = 0;
        loop {
            let replayed = replay_from(&mut self.state, number, data, offset)?;
            self.min_index = self.min_index.into_iter().chain(replayed.min_index).min();
            // As in an undamaged log, a torn write is tolerated: none of it was acknowledged.
            let is_torn = is_last
                && self.state.last_or_purged_index() >= self.durable_index
                && !replayed.has_lost_durable_data();
            if replayed.end > 0 && (replayed.tail_error.is_none() || is_torn) {
                return Ok(replayed);
            }
            self.discard_entries();
            let end = replayed.end as usize;
            match next_record(
                number,
                data,
                end + 1..end + replayed.trailing_bytes as usize,
            ) {
                Some((next, _)) => offset = next,
                None => return Ok(replayed),
            }
        }
    }

    /// Returns the log, and the first index from which it is complete; `None` if that index is unknown.
    pub(super) fn finish(self) -> Option<(LogState, u64)> {
        let entries = &self.state.entries;
        let follows_gap = |index: &u64| {
            let before = index.checked_sub(1);
            before.is_none_or(|before| !entries.contains_key(&before))
        };
        let first = entries.keys().rev().copied().find(follows_gap);
        // A log without entries ends at the purge point, or before the lowest truncated index.
        let first = first.or(self.min_index);
        let first = if self.is_damaged {
            first?
        } else {
            first.unwrap_or(self.state.first_index())
        };
        Some((self.state, first))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn segment(records: &[Record<'_>]) -> Vec<u8> {
        let mut data = Vec::new();
        for record in records {
            record.encode(Position::new(1, data.len()), &mut data);
        }
        data
    }

    fn entry(index: u64) -> Record<'static> {
        Record::Entry {
            index,
            synced_offset: 0,
            bytes: b"entry",
        }
    }

    fn purged(up_to: u64) -> Record<'static> {
        Record::Purged { up_to, point: b"" }
    }

    const HEADER: Record<'_> = Record::Header { number: 1 };

    /// Otherwise a torn tail would be mistaken for the loss of durable data.
    #[test]
    fn a_synced_offset_beyond_its_own_record_is_ignored() {
        let first = Record::Entry {
            index: 0,
            synced_offset: 4_000_000,
            bytes: b"entry",
        };
        let replayed = replay(&mut LogState::default(), 1, &segment(&[HEADER, first])).unwrap();
        assert_eq!(replayed.synced_offset, 0);
    }

    #[test]
    fn later_records_override_earlier_ones() {
        let mut state = LogState::default();
        let mut data = segment(&[
            HEADER,
            entry(0),
            entry(1),
            entry(2),
            Record::Truncated { from: 1 },
            entry(1),
            Record::Committed(b"0"),
            Record::Purged {
                up_to: 0,
                point: b"zero",
            },
            Record::Committed(b"1"),
        ]);
        let end = data.len() as u64;
        data.extend_from_slice(&[0; 100]);
        let replayed = replay(&mut state, 1, &data).unwrap();
        let expected = ReplayResult {
            end,
            tail_error: None,
            trailing_bytes: 0,
            min_index: Some(0),
            synced_offset: 0,
        };
        assert_eq!(replayed, expected);
        assert_eq!(
            (state.last_or_purged_index(), state.entries.len()),
            (Some(1), 1)
        );
        assert_eq!(state.purged, Some((0, b"zero".to_vec())));
        assert_eq!(state.committed.as_deref(), Some(b"1".as_slice()));
    }

    #[test]
    fn bytes_after_zeros_count_as_trailing() {
        let mut data = segment(&[HEADER, entry(0)]);
        let end = data.len() as u64;
        data.extend_from_slice(&[0, 0, 0, 0, 0, 7, 0]);
        let replayed = replay(&mut LogState::default(), 1, &data).unwrap();
        assert_eq!((replayed.end, replayed.trailing_bytes), (end, 6));
        assert!(replayed.tail_error.is_some());
    }

    #[test]
    fn a_last_record_that_ends_in_zeros_still_proves_a_loss() {
        let mut records = vec![HEADER];
        records.extend((0..10).map(entry));
        records.push(Record::Synced { up_to: 0x100 });
        let mut data = segment(&records);
        data[HEADER.encoded_len()] ^= 1;
        for zeros in [0, 1, 2 * ZERO_BLOCK.len()] {
            data.resize(data.len() + zeros, 0);
            let replayed = replay(&mut LogState::default(), 1, &data).unwrap();
            assert!(replayed.has_lost_durable_data(), "{replayed:?}");
        }
    }

    #[test]
    fn inconsistent_records_are_rejected() {
        for (records, expected) in [
            (vec![], "its head is missing"),
            (vec![entry(0)], "its head is misplaced"),
            (vec![HEADER, HEADER], "its head is misplaced"),
            (vec![Record::Header { number: 2 }], "its head is misplaced"),
            (vec![HEADER, entry(3), entry(3)], "entry 3 follows entry 3"),
            (vec![HEADER, purged(8), entry(8)], "entry 8 follows entry 8"),
            (
                vec![HEADER, purged(8), Record::Truncated { from: 8 }],
                "entry 8 is truncated, but was purged",
            ),
            (
                vec![HEADER, purged(8), purged(7)],
                "a purge up to 7 follows one up to 8",
            ),
        ] {
            let result = replay(&mut LogState::default(), 1, &segment(&records));
            assert_eq!(result.unwrap_err(), expected);
        }
    }

    /// Encodes a segment, of which each damaged record (`true`) has one bit flipped.
    fn damaged_segment(number: u64, records: &[(Record<'static>, bool)]) -> Vec<u8> {
        let mut data = Vec::new();
        for &(record, is_damaged) in records {
            let offset = data.len();
            let record = match record {
                Record::Header { .. } => Record::Header { number },
                other => other,
            };
            record.encode(Position::new(number, offset), &mut data);
            data[offset + 5] ^= u8::from(is_damaged);
        }
        data.extend_from_slice(&[0; 50]);
        data
    }

    /// Returns the first index from which the log is complete, and the indexes from there on.
    fn repair(
        durable_index: u64,
        records: &[&[(Record<'static>, bool)]],
    ) -> Option<(u64, Vec<u64>)> {
        let mut repair = Repair::new(Some(durable_index));
        for (number, segment) in (1..).zip(records) {
            let data = damaged_segment(number, segment);
            let is_last = number == records.len() as u64;
            repair.replay(number, &data, is_last).unwrap();
        }
        let (state, first) = repair.finish()?;
        let indexes = state.entries.range(first..).map(|(index, _)| *index);
        Some((first, indexes.collect()))
    }

    #[test]
    fn the_log_is_complete_from_the_first_index_after_the_damage() {
        let ok = |record| (record, false);
        let bad = |record| (record, true);
        let truncated = |from| Record::Truncated { from };
        // In the middle of the only segment, and at the end of the first of two.
        let one = [ok(HEADER), ok(entry(0)), bad(entry(1)), ok(entry(2))];
        assert_eq!(repair(2, &[&one]), Some((2, vec![2])));
        let first = [ok(HEADER), ok(entry(0)), bad(entry(1))];
        let second = [ok(HEADER), ok(entry(2)), ok(entry(3))];
        assert_eq!(repair(2, &[&first, &second]), Some((2, vec![2, 3])));
        // Only the header is damaged.
        let headless = [bad(HEADER), ok(entry(0)), ok(entry(1)), ok(entry(2))];
        assert_eq!(repair(2, &[&headless]), Some((0, vec![0, 1, 2])));
        // An entry that was truncated after the damage is not mistaken for the start of the log.
        let second = [ok(HEADER), ok(entry(5)), ok(truncated(3)), ok(entry(3))];
        assert_eq!(repair(4, &[&first, &second]), Some((3, vec![3])));
        // A lost truncation does not resurrect entry 2, which was replaced.
        let replaced = [
            ok(HEADER),
            ok(entry(1)),
            ok(entry(2)),
            bad(truncated(2)),
            bad(entry(2)),
            ok(entry(3)),
        ];
        assert_eq!(repair(3, &[&replaced]), Some((3, vec![3])));
        // Everything after the damage was purged.
        let second = [ok(HEADER), ok(entry(2)), ok(purged(2))];
        assert_eq!(repair(2, &[&first, &second]), Some((2, vec![])));
    }

    #[test]
    fn without_an_index_after_the_damage_its_extent_is_unknown() {
        let first = [(HEADER, false), (entry(0), false), (entry(1), true)];
        assert_eq!(repair(1, &[&first]), None);
        let second = [(HEADER, false), (purged(0), false)];
        assert_eq!(repair(1, &[&first, &second]), None);
        // The tail of the last segment may be torn if it was not durable yet.
        assert_eq!(repair(0, &[&first]), Some((0, vec![0])));
    }

    #[test]
    fn a_record_is_found_at_any_offset_around_the_end_of_a_skipped_block() {
        let record = Record::Synced { up_to: 7 };
        for offset in 2 * SEARCH_BLOCK_BYTES - 20..2 * SEARCH_BLOCK_BYTES + 20 {
            for filler in [0, 6, 0xA5] {
                let mut data = vec![filler; offset];
                record.encode(Position::new(1, offset), &mut data);
                assert_eq!(next_record(1, &data, 0..data.len()), Some((offset, record)));
                assert_eq!(next_record(1, &data, 0..offset), None);
            }
        }
    }
}
