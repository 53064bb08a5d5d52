//! Checks that a log file with any records, some of them damaged, is refused or understood.
#![allow(clippy::unwrap_used, clippy::panic)] // a check says what it expects

use super::record::{Position, Record};
use super::replay::{Repair, replay};
use super::state::{EntryLocation, LogState};

const SEGMENT: u64 = 1;

/// Replays a file, first as an intact log, then as a damaged one.
pub fn log_segment(input: &[u8]) {
    let _ = replay(&mut LogState::default(), SEGMENT, input);
    let stored = segment(input);
    let mut state = LogState::default();
    if replay(&mut state, SEGMENT, &stored).is_ok() {
        check(&state, &stored);
    }
    // Everything was durable, so no damage counts as an interrupted write.
    let mut mending = Repair::new(Some(u64::MAX));
    if mending.replay(SEGMENT, &stored, true).is_ok()
        && let Some((state, first)) = mending.finish()
    {
        check(&state, &stored);
        let complete = state.entries.range(first..).map(|(index, _)| *index);
        assert!(complete.is_sorted_by(|one, next| one + 1 == *next));
    }
}

/// Writes a header, and then a record for every two bytes of input: its kind and its index.
fn segment(input: &[u8]) -> Vec<u8> {
    let mut stored = Vec::new();
    Record::Header { number: SEGMENT }.encode(Position::new(SEGMENT, 0), &mut stored);
    for bytes in input.chunks_exact(2) {
        let index = match bytes[1] {
            u8::MAX => u64::MAX,
            index => index.into(),
        };
        let record = match bytes[0] % 6 {
            0 => Record::Entry {
                index,
                synced_offset: index,
                bytes,
            },
            1 => Record::Truncated { from: index },
            2 => Record::Purged {
                up_to: index,
                point: bytes,
            },
            3 => Record::Committed(bytes),
            // The others damage the file.
            4 => {
                stored.extend_from_slice(bytes);
                continue;
            }
            _ => {
                stored.pop();
                continue;
            }
        };
        record.encode(Position::new(SEGMENT, stored.len()), &mut stored);
    }
    stored
}

/// Checks that every entry can be read.
fn check(state: &LogState, stored: &[u8]) {
    let mut live_bytes = 0;
    for (&index, place) in &state.entries {
        let EntryLocation::Segment(place) = place else {
            panic!("a replayed entry is in memory only");
        };
        let at = place.position.offset as usize;
        let (record, length) = Record::decode(place.position, &stored[at..])
            .unwrap()
            .unwrap();
        let expected = Record::Entry {
            index,
            synced_offset: index,
            bytes: &stored[at + length - place.entry_len..at + length],
        };
        assert_eq!((record, length), (expected, place.record_len));
        live_bytes += place.entry_len as u64;
    }
    assert_eq!(state.live_bytes, live_bytes);
}
