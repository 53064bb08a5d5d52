//! Writes and reads a whole registry as one checksummed stream, without a second copy in memory.
//!
//! | bytes | contents |
//! |---|---|
//! | 8 | magic |
//! | 1 | version |
//! | 16 | state hash |
//! | 4 + n | the applied state: how far the log is applied |
//! | | records |
//! | 1 | `e`, the end of the records |
//! | 8 | the number of records |
//! | 4 | CRC32 of everything before it |
//!
//! A record is a tag and two values: `r`, then key and value of a row that belongs to no topic; or `t`, then name and
//! encoding of a topic. Numbers are big-endian. The applied state and the values are prefixed with their length.

use std::io::{ErrorKind, Read, Write};
use std::path::Path;

use crate::error::{Error, Result};
use crate::registry::db::{Loader, RegistrationDb, topic_hash};
use crate::registry::rows::row_hash;

const MAGIC: &[u8; 8] = b"RLOOKUPD";

/// The version written by [`SnapshotWriter`].
pub(crate) const VERSION: u8 = 3;

const TAG_ROW: u8 = b'r';
const TAG_TOPIC: u8 = b't';
const TAG_END: u8 = b'e';

const CHECKSUM_BYTES: u64 = 4;

/// The contents of a snapshot.
#[derive(Debug)]
pub struct DecodedSnapshot {
    /// The registry.
    pub db: RegistrationDb,
    /// The applied state passed to `SnapshotWriter::begin`.
    pub applied_state: Vec<u8>,
}

/// Writes a snapshot record by record, and checks that the records add up to the state hash.
pub(crate) struct SnapshotWriter<'a, W> {
    out: W,
    path: &'a Path,
    hasher: crc32fast::Hasher,
    expected_hash: u128,
    actual_hash: u128,
    record_count: u64,
    bytes_written: u64,
}

impl<'a, W: Write> SnapshotWriter<'a, W> {
    /// Starts the snapshot of a registry with this state hash. `path` is named in errors.
    pub(crate) fn begin(
        out: W,
        path: &'a Path,
        state_hash: u128,
        applied_state: &[u8],
    ) -> Result<Self> {
        let mut writer = SnapshotWriter {
            out,
            path,
            hasher: crc32fast::Hasher::new(),
            expected_hash: state_hash,
            actual_hash: 0,
            record_count: 0,
            bytes_written: 0,
        };
        writer.write_bytes(MAGIC)?;
        writer.write_bytes(&[VERSION])?;
        writer.write_bytes(&state_hash.to_be_bytes())?;
        writer.write_value(applied_state)?;
        Ok(writer)
    }

    /// Adds a row that belongs to no topic.
    pub(crate) fn write_row(&mut self, key: &[u8], value: &[u8]) -> Result<()> {
        self.actual_hash = self.actual_hash.wrapping_add(row_hash(key, value));
        self.write_record(TAG_ROW, key, value)
    }

    /// Adds a topic encoded by [`RegistrationDb::encode_topic`].
    pub(crate) fn write_topic(&mut self, name: &str, packed: &[u8]) -> Result<()> {
        self.actual_hash = self.actual_hash.wrapping_add(topic_hash(name, packed)?);
        self.write_record(TAG_TOPIC, name.as_bytes(), packed)
    }

    /// Ends the snapshot. Returns the underlying writer, and the snapshot's length.
    pub(crate) fn finish(mut self) -> Result<(W, u64)> {
        if self.actual_hash != self.expected_hash {
            return Err(invalid("its rows do not match its state hash"));
        }
        self.write_bytes(&[TAG_END])?;
        self.write_bytes(&self.record_count.to_be_bytes())?;
        let checksum = self.hasher.clone().finalize();
        self.write_bytes(&checksum.to_be_bytes())?;
        self.out.flush().map_err(Error::io("write", self.path))?;
        Ok((self.out, self.bytes_written))
    }

    fn write_record(&mut self, kind: u8, key: &[u8], value: &[u8]) -> Result<()> {
        self.record_count += 1;
        self.write_bytes(&[kind])?;
        self.write_value(key)?;
        self.write_value(value)
    }

    fn write_value(&mut self, value: &[u8]) -> Result<()> {
        let length = u32::try_from(value.len()).map_err(|_| invalid("a value is too long"))?;
        self.write_bytes(&length.to_be_bytes())?;
        self.write_bytes(value)
    }

    fn write_bytes(&mut self, bytes: &[u8]) -> Result<()> {
        self.hasher.update(bytes);
        self.bytes_written += bytes.len() as u64;
        self.out
            .write_all(bytes)
            .map_err(Error::io("write", self.path))
    }
}

/// Writes the snapshot of a registry in memory, and returns its length. `path` is named in errors.
pub(crate) fn write_registry(
    out: impl Write,
    path: &Path,
    db: &RegistrationDb,
    applied_state: &[u8],
) -> Result<u64> {
    let mut writer = SnapshotWriter::begin(out, path, db.state_hash(), applied_state)?;
    for row in db.rows() {
        writer.write_row(&row.key(), &row.value()?)?;
    }
    for topic in db.topics() {
        writer.write_topic(topic, &db.encode_topic(topic)?.unwrap_or_default())?;
    }
    Ok(writer.finish()?.1)
}

/// Reads a snapshot of `length` bytes written by [`SnapshotWriter`].
pub(crate) fn read(input: impl Read, length: u64, path: &Path) -> Result<DecodedSnapshot> {
    let mut reader = SnapshotReader::begin(input, length, path)?;
    let mut loader = Loader::default();
    while let Some(record) = reader.read_record()? {
        match record {
            Record::Row(key, value) => loader.add_row(&key, &value)?,
            Record::Topic(name, packed) => loader.add_topic(name.into(), &packed)?,
        }
    }
    let (state_hash, applied_state) = reader.finish()?;
    let db = loader.finish()?;
    if db.state_hash() != state_hash {
        return Err(invalid("its rows do not match its state hash"));
    }
    Ok(DecodedSnapshot { db, applied_state })
}

/// The part of a snapshot before its records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotHeader {
    /// The registry's state hash.
    pub state_hash: u128,
    /// The applied state passed to `SnapshotWriter::begin`.
    pub applied_state: Vec<u8>,
}

/// Reads the header of a snapshot.
pub(crate) fn read_header(input: impl Read, length: u64, path: &Path) -> Result<SnapshotHeader> {
    let SnapshotReader {
        state_hash,
        applied_state,
        ..
    } = SnapshotReader::begin(input, length, path)?;
    Ok(SnapshotHeader {
        state_hash,
        applied_state,
    })
}

/// Checks that a snapshot is intact, without decoding it.
pub(crate) fn verify(input: impl Read, length: u64, path: &Path) -> Result<()> {
    let mut reader = SnapshotReader::begin(input, length, path)?;
    let mut buffer = vec![0; 64 << 10];
    while reader.remaining > 0 {
        let next = reader.remaining.min(buffer.len() as u64) as usize;
        reader.read_hashed(&mut buffer[..next])?;
    }
    reader.verify_checksum()
}

/// Memory for a long value is allocated in steps of this size, as its bytes arrive: the length may be
/// forged.
const ALLOCATION_STEP_BYTES: usize = 1 << 20;

enum Record {
    Row(Vec<u8>, Vec<u8>),
    Topic(String, Vec<u8>),
}

struct SnapshotReader<'a, R> {
    input: R,
    path: &'a Path,
    hasher: crc32fast::Hasher,
    /// Bytes left before the checksum.
    remaining: u64,
    state_hash: u128,
    applied_state: Vec<u8>,
    record_count: u64,
}

impl<'a, R: Read> SnapshotReader<'a, R> {
    fn begin(input: R, length: u64, path: &'a Path) -> Result<Self> {
        let remaining = length.checked_sub(CHECKSUM_BYTES);
        let mut reader = SnapshotReader {
            input,
            path,
            hasher: crc32fast::Hasher::new(),
            remaining: remaining.ok_or_else(|| invalid("it is truncated"))?,
            state_hash: 0,
            applied_state: Vec::new(),
            record_count: 0,
        };
        if reader.read_array::<8>()? != *MAGIC {
            return Err(invalid("it has no snapshot header"));
        }
        let [version] = reader.read_array()?;
        if version != VERSION {
            return Err(invalid(format!(
                "format version {version} is not supported, only {VERSION} is"
            )));
        }
        reader.state_hash = u128::from_be_bytes(reader.read_array()?);
        reader.applied_state = reader.read_value()?;
        Ok(reader)
    }

    /// The next record; `None` at the end.
    fn read_record(&mut self) -> Result<Option<Record>> {
        let [kind] = self.read_array()?;
        if kind == TAG_END {
            return Ok(None);
        }
        self.record_count += 1;
        let (key, value) = (self.read_value()?, self.read_value()?);
        match kind {
            TAG_ROW => Ok(Some(Record::Row(key, value))),
            TAG_TOPIC => {
                let name = String::from_utf8(key)
                    .map_err(|_| invalid("the name of a topic is not UTF-8"))?;
                Ok(Some(Record::Topic(name, value)))
            }
            _ => Err(invalid("a record has an unknown kind")),
        }
    }

    /// Checks the trailer. Returns the state hash and the applied state.
    fn finish(mut self) -> Result<(u128, Vec<u8>)> {
        let count = u64::from_be_bytes(self.read_array()?);
        if count != self.record_count || self.remaining != 0 {
            return Err(invalid("its row count is wrong"));
        }
        self.verify_checksum()?;
        Ok((self.state_hash, self.applied_state))
    }

    fn verify_checksum(&mut self) -> Result<()> {
        let expected = self.hasher.clone().finalize();
        let mut checksum = [0; CHECKSUM_BYTES as usize];
        self.read_exact(&mut checksum)?;
        if u32::from_be_bytes(checksum) == expected {
            Ok(())
        } else {
            Err(invalid("it fails its checksum"))
        }
    }

    fn read_value(&mut self) -> Result<Vec<u8>> {
        let length = u32::from_be_bytes(self.read_array()?) as usize;
        let mut value = Vec::new();
        while value.len() < length {
            let start = value.len();
            value.resize(length.min(start + ALLOCATION_STEP_BYTES), 0);
            self.read_hashed(&mut value[start..])?;
        }
        Ok(value)
    }

    fn read_array<const N: usize>(&mut self) -> Result<[u8; N]> {
        let mut array = [0; N];
        self.read_hashed(&mut array)?;
        Ok(array)
    }

    fn read_hashed(&mut self, bytes: &mut [u8]) -> Result<()> {
        let remaining = self.remaining.checked_sub(bytes.len() as u64);
        self.remaining = remaining.ok_or_else(|| invalid("it is truncated"))?;
        self.read_exact(bytes)?;
        self.hasher.update(bytes);
        Ok(())
    }

    fn read_exact(&mut self, bytes: &mut [u8]) -> Result<()> {
        match self.input.read_exact(bytes) {
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => {
                Err(invalid("it is truncated"))
            }
            result => result.map_err(Error::io("read", self.path)),
        }
    }
}

fn invalid(reason: impl Into<String>) -> Error {
    Error::Encoding {
        what: "a snapshot",
        reason: reason.into(),
    }
}

#[cfg(test)]
mod tests {
    //! Tests that snapshots round-trip, and that damaged or forged ones are rejected.

    use super::*;
    use crate::registry::fixture::Fixture;

    fn registry() -> RegistrationDb {
        let mut fixture = Fixture::new();
        fixture.attach(7, "nsqd-1");
        for number in 0..20 {
            let (topic, channel) = (format!("topic-{}", number % 5), format!("channel-{number}"));
            fixture.claim(7, "nsqd-1", (&topic, Some(&channel)));
        }
        fixture.db
    }

    fn path() -> &'static Path {
        Path::new("snapshot")
    }

    fn encode(db: &RegistrationDb, applied_state: &[u8]) -> Vec<u8> {
        let mut bytes = Vec::new();
        let length = write_registry(&mut bytes, path(), db, applied_state).unwrap();
        assert_eq!(bytes.len() as u64, length);
        bytes
    }

    fn decode(bytes: &[u8]) -> Result<DecodedSnapshot> {
        let decoded = read(bytes, bytes.len() as u64, path());
        let verified = verify(bytes, bytes.len() as u64, path());
        // The converse need not hold: `verify` does not decode the records.
        assert!(decoded.is_err() || verified.is_ok());
        decoded
    }

    /// Replaces bytes and fixes the checksum, as a forger would.
    fn forge(bytes: &[u8], position: usize, forged: &[u8]) -> Vec<u8> {
        let mut bytes = bytes[..bytes.len() - 4].to_vec();
        bytes[position..position + forged.len()].copy_from_slice(forged);
        let checksum = crc32fast::hash(&bytes);
        bytes.extend_from_slice(&checksum.to_be_bytes());
        bytes
    }

    #[test]
    fn a_registry_round_trips() {
        for (db, applied_state) in [
            (registry(), b"mark".as_slice()),
            (RegistrationDb::new(), b""),
        ] {
            let bytes = encode(&db, applied_state);
            let decoded = decode(&bytes).unwrap();
            assert_eq!(decoded.applied_state, applied_state);
            assert_eq!(decoded.db.state_hash(), db.state_hash());
            assert_eq!(encode(&decoded.db, applied_state), bytes);
            let found = read_header(&bytes[..], bytes.len() as u64, path()).unwrap();
            assert_eq!(found.applied_state, applied_state);
            assert_eq!(found.state_hash, db.state_hash());
        }
    }

    #[test]
    fn any_flipped_or_missing_byte_is_detected() {
        let bytes = encode(&registry(), b"mark");
        for position in 0..bytes.len() {
            let mut bad = bytes.clone();
            bad[position] ^= 1;
            assert!(decode(&bad).is_err(), "byte {position} flipped");
            assert!(verify(&bad[..], bad.len() as u64, path()).is_err());
            assert!(decode(&bytes[..position]).is_err(), "cut at {position}");
        }
        let mut longer = bytes;
        longer.push(0);
        assert!(decode(&longer).is_err());
    }

    #[test]
    fn a_valid_checksum_is_not_enough() {
        let bytes = encode(&registry(), b"mark");
        let count = bytes.len() - 12;
        let name = bytes.windows(7).position(|found| found == b"topic-0");
        for (position, forged, expected) in [
            (0, b"X".to_vec(), "has no snapshot header"),
            (8, vec![2], "format version 2 is not supported"),
            (9, vec![0xAA; 16], "do not match its state hash"),
            (25, u32::MAX.to_be_bytes().to_vec(), "it is truncated"),
            (33, b"x".to_vec(), "has an unknown kind"),
            (name.unwrap(), vec![0], "a name has a zero byte"),
            (count, vec![1; 8], "its row count is wrong"),
        ] {
            let forged = forge(&bytes, position, &forged);
            let reason = decode(&forged).unwrap_err().to_string();
            assert!(reason.contains(expected), "byte {position}: {reason}");
        }
    }

    #[test]
    fn rows_that_do_not_match_the_state_hash_are_never_written() {
        let db = registry();
        let mut writer =
            SnapshotWriter::begin(Vec::new(), path(), db.state_hash(), b"mark").unwrap();
        for row in db.rows() {
            writer.write_row(&row.key(), &row.value().unwrap()).unwrap();
        }
        writer.finish().expect_err("topics are missing");
    }
}
