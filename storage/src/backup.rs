//! Reads and writes backups. A backup is a header that describes its origin, followed by a snapshot.
//!
//! | bytes | contents |
//! |---|---|
//! | 8 | magic |
//! | 1 | version |
//! | 1 + n | the software that wrote it; present in every version |
//! | 4 + n | the origin, see [`BackupOrigin`] |
//! | 8 | the length of the snapshot |
//! | 4 | CRC32 of everything before it |
//! | n | the snapshot, as in a snapshot file, with a checksum of its own |
//!
//! Numbers are big-endian; strings and values are prefixed with their length.

use std::io::{BufReader, Read};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::encoding::{decode, encode};
use crate::error::{Error, Result};
use crate::registry::values::UnixMillis;
use crate::snapshot::format::{self, DecodedSnapshot};

const MAGIC: &[u8; 8] = b"RLBACKUP";

/// The version that this program writes, and the newest that it reads.
const VERSION: u8 = 1;

/// The backup version also covers the format of the snapshot inside.
const _: () = assert!(
    format::VERSION == 3,
    "a new version of snapshots needs a new version of backups"
);

/// The maximum size of an encoded [`BackupOrigin`]. Its names have at most 255 bytes.
const MAX_ORIGIN_BYTES: u32 = 4096;

/// Length of the magic, the version, and the length of the software's name.
const SOFTWARE_OFFSET: usize = 10;

/// No header is longer than this.
pub const MAX_HEADER_BYTES: usize = SOFTWARE_OFFSET + 255 + 4 + MAX_ORIGIN_BYTES as usize + 8 + 4;

/// Describes the origin of a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupOrigin {
    /// The cluster's id.
    pub cluster: u128,
    /// The name of the member that took it.
    pub member: String,
    /// The index of the last log entry that it includes.
    pub index: u64,
    /// That entry's term.
    pub term: u64,
    /// The registry's state hash.
    pub state_hash: u128,
    /// When it was taken, by the cluster's clock.
    pub taken_at: UnixMillis,
    /// Whether it was taken without a quorum, so that acknowledged writes may be missing.
    pub stale: bool,
}

/// Encodes the header for a snapshot of this length. `software` is the version that writes it.
///
/// # Errors
/// [`Error::Encoding`] if it cannot be represented.
pub fn encode_header(
    software: &str,
    origin: &BackupOrigin,
    snapshot_bytes: u64,
) -> Result<Vec<u8>> {
    let too_long = |_| Error::Encoding {
        what: "a backup",
        reason: "its header is too long".into(),
    };
    let encoded = encode("the origin of a backup", origin)?;
    let mut bytes = MAGIC.to_vec();
    bytes.push(VERSION);
    bytes.push(u8::try_from(software.len()).map_err(too_long)?);
    bytes.extend_from_slice(software.as_bytes());
    let length = u32::try_from(encoded.len()).map_err(too_long)?;
    bytes.extend_from_slice(&length.to_be_bytes());
    bytes.extend_from_slice(&encoded);
    bytes.extend_from_slice(&snapshot_bytes.to_be_bytes());
    let checksum = crc32fast::hash(&bytes);
    bytes.extend_from_slice(&checksum.to_be_bytes());
    Ok(bytes)
}

/// A backup whose header has been read.
pub struct BackupReader<R> {
    path: PathBuf,
    software: String,
    origin: BackupOrigin,
    header_bytes: u64,
    snapshot_bytes: u64,
    input: CountingReader<BufReader<R>>,
}

impl<R: Read> BackupReader<R> {
    /// Reads the header. `path` is named in errors.
    ///
    /// # Errors
    /// [`Error::InvalidBackup`] if it is damaged or not a backup, [`Error::NewerBackup`] if a newer
    /// version wrote it, [`Error::Io`] if it cannot be read.
    pub fn open(input: R, path: &Path) -> Result<BackupReader<R>> {
        let input = BufReader::with_capacity(256 << 10, input);
        let mut header = HeaderReader {
            input: CountingReader { input, position: 0 },
            path,
            bytes: Vec::new(),
        };
        if header.read_array::<8>()? != *MAGIC {
            return Err(invalid(path, "it is not a raftlookupd backup"));
        }
        let [version, software_length] = header.read_array()?;
        let software = header.read_value(software_length.into())?;
        debug_assert_eq!(header.bytes.len(), SOFTWARE_OFFSET + software.len());
        let software = String::from_utf8_lossy(&software).replace(char::is_control, "?");
        if version > VERSION {
            return Err(Error::NewerBackup {
                path: path.to_path_buf(),
                found: version.into(),
                supported: VERSION.into(),
                software,
            });
        }
        let length = u32::from_be_bytes(header.read_array()?);
        if length > MAX_ORIGIN_BYTES {
            return Err(invalid(path, "its header is damaged"));
        }
        let encoded = header.read_value(length)?;
        let snapshot_bytes = u64::from_be_bytes(header.read_array()?);
        header.verify_checksum()?;
        let origin = decode("the origin of a backup", &encoded)
            .map_err(|error| invalid(path, error.to_string()))?;
        Ok(BackupReader {
            path: path.to_path_buf(),
            software,
            origin,
            header_bytes: header.input.position,
            snapshot_bytes,
            input: header.input,
        })
    }

    /// The version of the software that wrote the backup.
    pub fn software_version(&self) -> &str {
        &self.software
    }

    /// The origin of the backup.
    pub fn origin(&self) -> &BackupOrigin {
        &self.origin
    }

    /// The length of the whole backup.
    pub fn total_bytes(&self) -> u64 {
        self.header_bytes.saturating_add(self.snapshot_bytes)
    }

    /// Reads and checks the whole backup. Only one copy of the registry is held in memory.
    ///
    /// # Errors
    /// [`Error::InvalidBackup`] with the position of the damage; [`Error::Io`] if the backup cannot be
    /// read.
    pub fn load(mut self) -> Result<DecodedSnapshot> {
        let read = format::read(&mut self.input, self.snapshot_bytes, &self.path);
        let decoded = read.map_err(|error| self.with_position(error))?;
        self.expect_eof()?;
        if decoded.db.state_hash() != self.origin.state_hash {
            let other = "its snapshot does not match its header";
            return Err(invalid(&self.path, other));
        }
        Ok(decoded)
    }

    /// Checks that the backup is intact, without decoding the registry.
    ///
    /// # Errors
    /// As [`load`](Self::load).
    pub fn verify(mut self) -> Result<()> {
        let checked = format::verify(&mut self.input, self.snapshot_bytes, &self.path);
        checked.map_err(|error| self.with_position(error))?;
        self.expect_eof()
    }

    /// Fails if bytes follow the backup.
    fn expect_eof(&mut self) -> Result<()> {
        let mut more = [0];
        match self.input.read(&mut more) {
            Ok(0) => Ok(()),
            Ok(_) => Err(invalid(
                &self.path,
                format!(
                    "extra bytes follow the {} that belong to it",
                    self.total_bytes()
                ),
            )),
            Err(error) => Err(Error::io("read", &self.path)(error)),
        }
    }

    /// Adds the byte offset at which reading stopped to an encoding error.
    fn with_position(&self, error: Error) -> Error {
        match error {
            Error::Encoding { reason, .. } => {
                let (at, all) = (self.input.position, self.total_bytes());
                invalid(&self.path, format!("{reason}, at byte {at} of {all}"))
            }
            error => error,
        }
    }
}

/// Reads the fields of a header.
struct HeaderReader<'a, R> {
    input: CountingReader<R>,
    path: &'a Path,
    /// All bytes read so far, for the checksum.
    bytes: Vec<u8>,
}

impl<R: Read> HeaderReader<'_, R> {
    fn read_value(&mut self, length: u32) -> Result<Vec<u8>> {
        let mut value = vec![0; length as usize];
        self.read_exact(&mut value)?;
        Ok(value)
    }

    fn read_array<const N: usize>(&mut self) -> Result<[u8; N]> {
        let mut array = [0; N];
        self.read_exact(&mut array)?;
        Ok(array)
    }

    fn read_exact(&mut self, bytes: &mut [u8]) -> Result<()> {
        match self.input.read_exact(bytes) {
            Ok(()) => {
                self.bytes.extend_from_slice(bytes);
                Ok(())
            }
            Err(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => {
                let at = self.input.position;
                let what = format!("it ends in its header, at byte {at}");
                Err(invalid(self.path, what))
            }
            Err(error) => Err(Error::io("read", self.path)(error)),
        }
    }

    fn verify_checksum(&mut self) -> Result<()> {
        let expected = crc32fast::hash(&self.bytes);
        if u32::from_be_bytes(self.read_array()?) == expected {
            Ok(())
        } else {
            Err(invalid(self.path, "its header fails its checksum"))
        }
    }
}

/// Counts the bytes that were read.
struct CountingReader<R> {
    input: R,
    position: u64,
}

impl<R: Read> Read for CountingReader<R> {
    fn read(&mut self, bytes: &mut [u8]) -> std::io::Result<usize> {
        let read = self.input.read(bytes)?;
        self.position += read as u64;
        Ok(read)
    }
}

fn invalid(path: &Path, reason: impl Into<String>) -> Error {
    Error::InvalidBackup {
        path: path.to_path_buf(),
        reason: reason.into(),
    }
}

#[cfg(test)]
mod tests {
    //! Tests that backups round-trip, and that damaged, foreign and newer ones are refused with one
    //! line.

    use super::*;
    use crate::fuzzing::write_snapshot;
    use crate::registry::db::RegistrationDb;
    use crate::registry::event::Event;
    use crate::tests::apply;

    fn path() -> &'static Path {
        Path::new("a.backup")
    }

    fn origin(db: &RegistrationDb) -> BackupOrigin {
        BackupOrigin {
            cluster: 7 << 100,
            member: "a".into(),
            index: 1234,
            term: 5,
            state_hash: db.state_hash(),
            taken_at: 1_800_000_000_000,
            stale: false,
        }
    }

    fn backup() -> (RegistrationDb, Vec<u8>) {
        let mut db = RegistrationDb::new();
        let events = (0..50).map(|number| Event::CreateChannel {
            topic: format!("topic-{}", number % 5),
            channel: format!("channel-{number}"),
        });
        apply(&mut db, events);
        let bytes = encode_backup(&origin(&db), &db);
        (db, bytes)
    }

    fn encode_backup(origin: &BackupOrigin, db: &RegistrationDb) -> Vec<u8> {
        let snapshot = write_snapshot(db, b"mark");
        let header = encode_header("0.1.0", origin, snapshot.len() as u64).unwrap();
        [header, snapshot].concat()
    }

    fn load(bytes: &[u8]) -> Result<DecodedSnapshot> {
        let checked = BackupReader::open(bytes, path()).and_then(BackupReader::verify);
        let loaded = BackupReader::open(bytes, path()).and_then(BackupReader::load);
        assert!(loaded.is_err() || checked.is_ok());
        loaded
    }

    /// The text of an error.
    fn error_message<T>(result: Result<T>) -> String {
        let line = result.err().expect("an error").to_string();
        assert!(line.starts_with("a.backup"), "{line}");
        assert!(!line.contains('\n'), "{line}");
        line
    }

    #[test]
    fn a_backup_round_trips() {
        let (db, bytes) = backup();
        let opened = BackupReader::open(&bytes[..], path()).unwrap();
        assert_eq!(opened.software_version(), "0.1.0");
        assert_eq!(opened.origin(), &origin(&db));
        assert_eq!(opened.total_bytes(), bytes.len() as u64);
        let decoded = load(&bytes).unwrap();
        assert_eq!(decoded.applied_state, b"mark");
        assert_eq!(decoded.db.state_hash(), db.state_hash());
    }

    #[test]
    fn any_flipped_or_missing_byte_is_detected() {
        let (_, bytes) = backup();
        for position in 0..bytes.len() {
            let mut bad = bytes.clone();
            bad[position] ^= 1;
            let check =
                |bytes: &[u8]| BackupReader::open(bytes, path()).and_then(BackupReader::verify);
            assert!(check(&bad).is_err(), "byte {position} flipped");
            assert!(load(&bad).is_err(), "byte {position} flipped");
            let cut = error_message(load(&bytes[..position]));
            assert!(cut.contains(&format!("at byte {position}")), "{cut}");
        }
        let mut longer = bytes;
        longer.push(0);
        assert!(error_message(load(&longer)).contains("extra bytes follow"));
    }

    #[test]
    fn foreign_and_newer_files_are_refused_with_one_line() {
        let (_, bytes) = backup();
        assert!(error_message(load(b"{\"topics\": []}")).contains("not a raftlookupd backup"));
        assert!(error_message(load(b"")).contains("at byte 0"));
        // A newer version may write anything after its software's name.
        let mut newer = bytes[..SOFTWARE_OFFSET + 5].to_vec();
        newer[8] = VERSION + 1;
        let line = error_message(load(&newer));
        for part in ["format 2", "raftlookupd 0.1.0", "up to format 1"] {
            assert!(line.contains(part), "{line}");
        }
    }

    #[test]
    fn a_snapshot_that_does_not_match_its_header_is_refused() {
        let (db, _) = backup();
        let other = BackupOrigin {
            state_hash: 1,
            ..origin(&db)
        };
        let mixed = encode_backup(&other, &db);
        assert!(error_message(load(&mixed)).contains("does not match its header"));
    }

    #[test]
    fn extra_bytes_fail_the_verification_too() {
        let (_, mut bytes) = backup();
        bytes.push(0);
        let verified = BackupReader::open(&bytes[..], path()).unwrap().verify();
        assert!(error_message(verified).contains("extra bytes follow"));
    }
}
