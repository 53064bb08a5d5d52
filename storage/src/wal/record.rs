//! Encodes the log's records. PURE.
//!
//! | bytes | contents |
//! |---|---|
//! | 4 | length of kind and contents, big-endian |
//! | 4 | CRC32 over the record's position, kind and contents |
//! | 1 | kind |
//! | | contents: a number of 8 bytes where the kind has one, then bytes |
//!
//! A segment ends where length and checksum are zero, or at the end of the file.
//!
//! The checksum covers the position (segment and offset), so that a record found elsewhere is
//! rejected.
//!
//! Entries, and the record that follows each sync, contain the offset up to which their segment was durable when they
//! were written. So an intact record can prove that damage before it is not a torn write.

/// The size of length and checksum.
const PREFIX_BYTES: usize = 8;

/// The size of a number.
const NUMBER_BYTES: usize = 8;

/// The maximum size of an entry: kind and contents must fit into the length field.
pub(super) const MAX_ENTRY_BYTES: usize = u32::MAX as usize - 1 - 2 * NUMBER_BYTES;

const KIND_HEADER: u8 = 1;
/// An entry of format 8 or earlier, which has no synced offset.
const KIND_LEGACY_ENTRY: u8 = 2;
const KIND_TRUNCATED: u8 = 3;
const KIND_PURGED: u8 = 4;
const KIND_COMMITTED: u8 = 5;
const KIND_ENTRY: u8 = 6;
const KIND_SYNCED: u8 = 7;

/// The length of a [`Record::Synced`].
pub(super) const SYNCED_RECORD_BYTES: usize = PREFIX_BYTES + 1 + NUMBER_BYTES;

/// A record. Later records override earlier ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Record<'a> {
    /// The first record of every segment, with the segment's number. It occurs nowhere else.
    Header { number: u64 },
    Entry {
        index: u64,
        /// The segment was durable up to this offset when the entry was written.
        synced_offset: u64,
        bytes: &'a [u8],
    },
    /// The entries from `from` on are removed.
    Truncated { from: u64 },
    /// The entries up to and including `up_to` are purged.
    Purged { up_to: u64, point: &'a [u8] },
    /// How far the log is known to be committed.
    Committed(&'a [u8]),
    /// The segment is durable up to this offset. Written after each sync of entries, but not synced itself.
    Synced { up_to: u64 },
}

/// The position of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Position {
    /// The segment's number.
    pub(super) segment: u64,
    /// The offset in bytes.
    pub(super) offset: u64,
}

impl Position {
    pub(super) fn new(segment: u64, offset: usize) -> Position {
        let offset = offset as u64;
        Position { segment, offset }
    }
}

/// The reason why bytes are not a valid record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum DecodeError {
    /// The record is longer than the remaining bytes.
    #[error("is truncated")]
    Truncated,
    /// The record does not match its checksum.
    #[error("fails its checksum")]
    BadChecksum,
    /// The checksum matches, so this is not a torn write, but this version never writes such a record.
    #[error("is of an unknown kind")]
    UnknownKind,
}

impl<'a> Record<'a> {
    /// The length of the record.
    pub(super) fn encoded_len(&self) -> usize {
        let (_, numbers, bytes) = self.parts();
        PREFIX_BYTES + 1 + numbers.iter().flatten().count() * NUMBER_BYTES + bytes.len()
    }

    /// Appends the record, encoded for this position, to `buffer`. See [`MAX_ENTRY_BYTES`] for its size.
    pub(super) fn encode(&self, position: Position, buffer: &mut Vec<u8>) {
        let (kind, numbers, bytes) = self.parts();
        debug_assert!(bytes.len() <= MAX_ENTRY_BYTES, "a record is too long");
        let length = (self.encoded_len() - PREFIX_BYTES) as u32;
        buffer.extend_from_slice(&length.to_be_bytes());
        let begin = buffer.len();
        buffer.extend_from_slice(&[0; 4]);
        buffer.push(kind);
        for number in numbers.into_iter().flatten() {
            buffer.extend_from_slice(&number.to_be_bytes());
        }
        buffer.extend_from_slice(bytes);
        debug_assert!(
            buffer.len() == begin + PREFIX_BYTES - 4 + length as usize,
            "a record is not as long as its length says"
        );
        let checksum = checksum(position, &buffer[begin + 4..]);
        buffer[begin..begin + 4].copy_from_slice(&checksum.to_be_bytes());
    }

    /// A cheap test of whether a record may start here. It does not accept a segment header.
    pub(super) fn looks_like_record(data: &[u8]) -> bool {
        let Some((length, rest)) = data.split_first_chunk::<4>() else {
            return false;
        };
        let kind = rest.get(PREFIX_BYTES - 4);
        let length = u32::from_be_bytes(*length) as usize;
        length <= data.len()
            && kind.is_some_and(|kind| (KIND_LEGACY_ENTRY..=KIND_SYNCED).contains(kind))
    }

    /// Whether [`looks_like_record`](Self::looks_like_record) may hold at any of the first `count` offsets. Searching for
    /// single bytes is much faster than trying each offset, and rules out long runs of zeros or of text.
    pub(super) fn may_start_within(data: &[u8], count: usize) -> bool {
        let head = data.get(..count + PREFIX_BYTES).unwrap_or(data);
        let [max_first_byte, ..] = u32::try_from(data.len()).unwrap_or(u32::MAX).to_be_bytes();
        (0..=max_first_byte).any(|byte| head.contains(&byte))
            && (KIND_LEGACY_ENTRY..=KIND_SYNCED).any(|kind| head.contains(&kind))
    }

    /// Decodes the record at the start of `data`, which was read from `position`. Returns the record and its length, or
    /// `None` if the segment ends here.
    pub(super) fn decode(
        position: Position,
        data: &'a [u8],
    ) -> Result<Option<(Record<'a>, usize)>, DecodeError> {
        if data.iter().take(PREFIX_BYTES).all(|byte| *byte == 0) {
            return Ok(None);
        }
        let (length, rest) = data
            .split_first_chunk::<4>()
            .ok_or(DecodeError::Truncated)?;
        let (expected, rest) = rest
            .split_first_chunk::<4>()
            .ok_or(DecodeError::Truncated)?;
        let length = u32::from_be_bytes(*length) as usize;
        let body = rest.get(..length).ok_or(DecodeError::Truncated)?;
        if checksum(position, body) != u32::from_be_bytes(*expected) {
            return Err(DecodeError::BadChecksum);
        }
        let record = Record::from_body(body).ok_or(DecodeError::UnknownKind)?;
        Ok(Some((record, PREFIX_BYTES + length)))
    }

    fn parts(&self) -> (u8, [Option<u64>; 2], &'a [u8]) {
        match *self {
            Record::Header { number } => (KIND_HEADER, [Some(number), None], &[]),
            Record::Entry {
                index,
                synced_offset,
                bytes,
            } => (KIND_ENTRY, [Some(index), Some(synced_offset)], bytes),
            Record::Truncated { from } => (KIND_TRUNCATED, [Some(from), None], &[]),
            Record::Purged { up_to, point } => (KIND_PURGED, [Some(up_to), None], point),
            Record::Committed(bytes) => (KIND_COMMITTED, [None; 2], bytes),
            Record::Synced { up_to } => (KIND_SYNCED, [Some(up_to), None], &[]),
        }
    }

    fn from_body(body: &'a [u8]) -> Option<Record<'a>> {
        let (&kind, contents) = body.split_first()?;
        if kind == KIND_COMMITTED {
            return Some(Record::Committed(contents));
        }
        let (number, bytes) = split_number(contents)?;
        match kind {
            KIND_HEADER if bytes.is_empty() => Some(Record::Header { number }),
            KIND_LEGACY_ENTRY => Some(Record::Entry {
                index: number,
                synced_offset: 0,
                bytes,
            }),
            KIND_ENTRY => {
                let (synced_offset, bytes) = split_number(bytes)?;
                Some(Record::Entry {
                    index: number,
                    synced_offset,
                    bytes,
                })
            }
            KIND_TRUNCATED if bytes.is_empty() => Some(Record::Truncated { from: number }),
            KIND_PURGED => Some(Record::Purged {
                up_to: number,
                point: bytes,
            }),
            KIND_SYNCED if bytes.is_empty() => Some(Record::Synced { up_to: number }),
            _ => None,
        }
    }
}

fn split_number(bytes: &[u8]) -> Option<(u64, &[u8])> {
    let (number, rest) = bytes.split_first_chunk::<NUMBER_BYTES>()?;
    Some((u64::from_be_bytes(*number), rest))
}

fn checksum(position: Position, body: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&position.segment.to_be_bytes());
    hasher.update(&position.offset.to_be_bytes());
    hasher.update(body);
    hasher.finalize()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wal::replay::replay;
    use crate::wal::state::LogState;

    const POSITION: Position = Position {
        segment: 3,
        offset: 70,
    };

    const RECORDS: [Record<'_>; 9] = [
        Record::Header { number: 3 },
        Record::Entry {
            index: 9,
            synced_offset: 70,
            bytes: b"entry",
        },
        Record::Entry {
            index: 0,
            synced_offset: 0,
            bytes: b"",
        },
        Record::Truncated { from: 7 },
        Record::Purged {
            up_to: u64::MAX,
            point: b"point",
        },
        Record::Purged {
            up_to: 0,
            point: b"",
        },
        Record::Committed(b"9"),
        Record::Committed(b""),
        Record::Synced { up_to: 70 },
    ];

    fn encoded(record: &Record<'_>) -> Vec<u8> {
        let mut buffer = Vec::new();
        record.encode(POSITION, &mut buffer);
        buffer
    }

    /// A record with this kind and contents, and a valid checksum.
    fn with_prefix(body: &[u8]) -> Vec<u8> {
        let length = (body.len() as u32).to_be_bytes();
        [&length, &checksum(POSITION, body).to_be_bytes(), body].concat()
    }

    #[test]
    fn records_round_trip() {
        for record in RECORDS {
            let mut data = encoded(&record);
            assert_eq!(data.len(), record.encoded_len());
            data.extend_from_slice(b"the next one");
            let found = Record::decode(POSITION, &data).unwrap().unwrap();
            assert_eq!(found, (record, record.encoded_len()));
        }
        assert_eq!(
            Record::Synced { up_to: 7 }.encoded_len(),
            SYNCED_RECORD_BYTES
        );
    }

    #[test]
    fn entries_of_earlier_formats_have_no_synced_offset() {
        let data = with_prefix(&[KIND_LEGACY_ENTRY, 0, 0, 0, 0, 0, 0, 0, 0]);
        let decoded = Record::decode(POSITION, &data);
        assert_eq!(decoded, Ok(Some((RECORDS[2], data.len()))));
    }

    #[test]
    fn zeros_end_a_segment() {
        for length in [0, 1, 3, 4, 8, 100] {
            assert_eq!(Record::decode(POSITION, &vec![0; length]), Ok(None));
        }
    }

    #[test]
    fn any_flipped_or_missing_byte_is_detected() {
        for record in RECORDS {
            let good = encoded(&record);
            for position in 0..good.len() {
                for bit in 0..8 {
                    let mut bad = good.clone();
                    bad[position] ^= 1 << bit;
                    let found = Record::decode(POSITION, &bad);
                    assert!(
                        matches!(
                            found,
                            Err(DecodeError::Truncated | DecodeError::BadChecksum)
                        ),
                        "{record:?}, byte {position}: {found:?}"
                    );
                }
                // Cut off, or cut off and followed by zeros.
                let mut zeros = good.clone();
                zeros[position..].fill(0);
                for cut in [&good[..position], &zeros] {
                    let found = Record::decode(POSITION, cut);
                    let as_good = cut == good && found.is_ok();
                    assert!(
                        as_good || matches!(found, Ok(None) | Err(_)),
                        "{record:?}, cut at {position}: {found:?}"
                    );
                }
            }
        }
    }

    #[test]
    fn a_record_at_another_position_fails_its_checksum() {
        let data = encoded(&RECORDS[1]);
        for position in [Position::new(4, 70), Position::new(3, 71)] {
            assert_eq!(
                Record::decode(position, &data),
                Err(DecodeError::BadChecksum)
            );
        }
    }

    #[test]
    fn an_unknown_record_is_not_a_torn_write() {
        for body in [&[9; 9][..], &[KIND_HEADER; 10], &[KIND_ENTRY; 3]] {
            let data = with_prefix(body);
            let decoded = Record::decode(POSITION, &data);
            assert_eq!(decoded, Err(DecodeError::UnknownKind));
        }
    }

    #[test]
    fn replay_does_not_cut_off_an_unknown_record() {
        let (mut data, body) = (Vec::new(), [9; 9]);
        Record::Header { number: 1 }.encode(Position::new(1, 0), &mut data);
        let checksum = checksum(Position::new(1, data.len()), &body);
        data.extend([&9_u32.to_be_bytes()[..], &checksum.to_be_bytes(), &body].concat());
        let error = replay(&mut LogState::default(), 1, &data).unwrap_err();
        assert!(error.contains("unknown kind"), "{error}");
    }
}
