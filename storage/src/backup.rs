//! Reads and writes backups. A backup is a header that describes its origin, followed by a snapshot.
//!
//! | bytes | contents |
//! |---|---|
//! | 8 | magic |
//! | 1 | version |
//! | 1 + n | the software that wrote it; present in every version |
//! | 4 + n | the origin, see [`Origin`] |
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
use crate::snapshots::format::{self, Decoded};

const MAGIC: &[u8; 8] = b"RLBACKUP";

/// The version that this program writes, and the newest that it reads.
const VERSION: u8 = 1;

/// The backup version also covers the format of the snapshot inside.
const _: () = assert!(
    format::VERSION == 3,
    "a new version of snapshots needs a new version of backups"
);

/// The maximum size of an encoded [`Origin`]. Its names have at most 255 bytes.
const LONGEST_ORIGIN: u32 = 4096;

/// Length of the magic, the version, and the length of the software's name.
const SOFTWARE_AT: usize = 10;

/// Describes the origin of a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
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
pub fn header(software: &str, origin: &Origin, snapshot_bytes: u64) -> Result<Vec<u8>> {
    let refuse = |_| Error::Encoding {
        what: "a backup",
        reason: "its header is too long".into(),
    };
    let encoded = encode("the origin of a backup", origin)?;
    let mut bytes = MAGIC.to_vec();
    bytes.push(VERSION);
    bytes.push(u8::try_from(software.len()).map_err(refuse)?);
    bytes.extend_from_slice(software.as_bytes());
    let length = u32::try_from(encoded.len()).map_err(refuse)?;
    bytes.extend_from_slice(&length.to_be_bytes());
    bytes.extend_from_slice(&encoded);
    bytes.extend_from_slice(&snapshot_bytes.to_be_bytes());
    let checksum = crc32fast::hash(&bytes);
    bytes.extend_from_slice(&checksum.to_be_bytes());
    Ok(bytes)
}

/// A backup whose header has been read.
pub struct Backup<R> {
    path: PathBuf,
    software: String,
    origin: Origin,
    header_bytes: u64,
    snapshot_bytes: u64,
    input: Counted<BufReader<R>>,
}

impl<R: Read> Backup<R> {
    /// Reads the header. `path` is named in errors.
    ///
    /// # Errors
    /// [`Error::Backup`] if it is damaged or not a backup, [`Error::NewerBackup`] if a newer
    /// version wrote it, [`Error::Io`] if it cannot be read.
    pub fn open(input: R, path: &Path) -> Result<Backup<R>> {
        let input = BufReader::with_capacity(256 << 10, input);
        let mut header = Header {
            input: Counted { input, at: 0 },
            path,
            bytes: Vec::new(),
        };
        if header.array::<8>()? != *MAGIC {
            return Err(refuse(path, "it is not a raftlookupd backup"));
        }
        let [version, software_length] = header.array()?;
        let software = header.value(software_length.into())?;
        debug_assert_eq!(header.bytes.len(), SOFTWARE_AT + software.len());
        let software = String::from_utf8_lossy(&software).replace(char::is_control, "?");
        if version > VERSION {
            return Err(Error::NewerBackup {
                path: path.to_path_buf(),
                found: version.into(),
                supported: VERSION.into(),
                software,
            });
        }
        let length = u32::from_be_bytes(header.array()?);
        if length > LONGEST_ORIGIN {
            return Err(refuse(path, "its header is damaged"));
        }
        let encoded = header.value(length)?;
        let snapshot_bytes = u64::from_be_bytes(header.array()?);
        header.check()?;
        let origin = decode("the origin of a backup", &encoded)
            .map_err(|error| refuse(path, error.to_string()))?;
        Ok(Backup {
            path: path.to_path_buf(),
            software,
            origin,
            header_bytes: header.input.at,
            snapshot_bytes,
            input: header.input,
        })
    }

    /// The version of the software that wrote the backup.
    pub fn software(&self) -> &str {
        &self.software
    }

    /// The origin of the backup.
    pub fn origin(&self) -> &Origin {
        &self.origin
    }

    /// The length of the whole backup.
    pub fn bytes(&self) -> u64 {
        self.header_bytes.saturating_add(self.snapshot_bytes)
    }

    /// Reads and checks the whole backup. Only one copy of the registry is held in memory.
    ///
    /// # Errors
    /// [`Error::Backup`] with the position of the damage; [`Error::Io`] if the backup cannot be
    /// read.
    pub fn load(mut self) -> Result<Decoded> {
        let read = format::read(&mut self.input, self.snapshot_bytes, &self.path);
        let decoded = read.map_err(|error| self.located(error))?;
        self.end()?;
        if decoded.db.state_hash() != self.origin.state_hash {
            let other = "its snapshot does not match its header";
            return Err(refuse(&self.path, other));
        }
        Ok(decoded)
    }

    /// Checks that the backup is intact, without decoding the registry.
    ///
    /// # Errors
    /// As [`load`](Self::load).
    pub fn check(mut self) -> Result<()> {
        let checked = format::verify(&mut self.input, self.snapshot_bytes, &self.path);
        checked.map_err(|error| self.located(error))?;
        self.end()
    }

    /// Fails if bytes follow the backup.
    fn end(&mut self) -> Result<()> {
        let mut more = [0];
        match self.input.read(&mut more) {
            Ok(0) => Ok(()),
            Ok(_) => Err(refuse(
                &self.path,
                format!("extra bytes follow the {} that belong to it", self.bytes()),
            )),
            Err(error) => Err(Error::io("read", &self.path)(error)),
        }
    }

    /// Adds the byte offset at which reading stopped to an encoding error.
    fn located(&self, error: Error) -> Error {
        match error {
            Error::Encoding { reason, .. } => {
                let (at, all) = (self.input.at, self.bytes());
                refuse(&self.path, format!("{reason}, at byte {at} of {all}"))
            }
            error => error,
        }
    }
}

/// Reads the fields of a header.
struct Header<'a, R> {
    input: Counted<R>,
    path: &'a Path,
    /// All bytes read so far, for the checksum.
    bytes: Vec<u8>,
}

impl<R: Read> Header<'_, R> {
    fn value(&mut self, length: u32) -> Result<Vec<u8>> {
        let mut value = vec![0; length as usize];
        self.fill(&mut value)?;
        Ok(value)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N]> {
        let mut array = [0; N];
        self.fill(&mut array)?;
        Ok(array)
    }

    fn fill(&mut self, bytes: &mut [u8]) -> Result<()> {
        match self.input.read_exact(bytes) {
            Ok(()) => {
                self.bytes.extend_from_slice(bytes);
                Ok(())
            }
            Err(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => {
                let at = self.input.at;
                let what = format!("it ends in its header, at byte {at}");
                Err(refuse(self.path, what))
            }
            Err(error) => Err(Error::io("read", self.path)(error)),
        }
    }

    fn check(&mut self) -> Result<()> {
        let expected = crc32fast::hash(&self.bytes);
        if u32::from_be_bytes(self.array()?) == expected {
            Ok(())
        } else {
            Err(refuse(self.path, "its header fails its checksum"))
        }
    }
}

/// Counts the bytes that were read.
struct Counted<R> {
    input: R,
    at: u64,
}

impl<R: Read> Read for Counted<R> {
    fn read(&mut self, bytes: &mut [u8]) -> std::io::Result<usize> {
        let read = self.input.read(bytes)?;
        self.at += read as u64;
        Ok(read)
    }
}

fn refuse(path: &Path, reason: impl Into<String>) -> Error {
    Error::Backup {
        path: path.to_path_buf(),
        reason: reason.into(),
    }
}

#[cfg(test)]
mod tests {
    //! Tests that backups round-trip, and that damaged, foreign and newer ones are refused with one
    //! line.

    use super::*;
    use crate::registry::db::RegistrationDb;
    use crate::registry::event::{Event, MemberBatch, Proposal};
    use crate::snapshots::format::SnapshotWriter;

    fn path() -> &'static Path {
        Path::new("a.backup")
    }

    fn registry() -> RegistrationDb {
        let mut db = RegistrationDb::new();
        let events = (0..50).map(|number| Event::CreateChannel {
            topic: format!("topic-{}", number % 5),
            channel: format!("channel-{number}"),
        });
        let batch = MemberBatch {
            member: 1,
            incarnation: 1,
            sequence: 1,
            at: 0,
            events: events.collect(),
        };
        db.apply(&Proposal {
            batches: vec![batch],
            own: Vec::new(),
        })
        .unwrap();
        db
    }

    fn origin(db: &RegistrationDb) -> Origin {
        Origin {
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
        let db = registry();
        let mut writer =
            SnapshotWriter::begin(Vec::new(), path(), db.state_hash(), b"mark").unwrap();
        for row in db.rows() {
            writer.row(&row.key(), &row.value().unwrap()).unwrap();
        }
        for topic in db.topics() {
            let packed = db.pack(topic).unwrap().unwrap();
            writer.topic(topic, &packed).unwrap();
        }
        let (snapshot, length) = writer.finish().unwrap();
        let mut bytes = header("0.1.0", &origin(&db), length).unwrap();
        bytes.extend(snapshot);
        (db, bytes)
    }

    fn load(bytes: &[u8]) -> Result<Decoded> {
        let checked = Backup::open(bytes, path()).and_then(Backup::check);
        let loaded = Backup::open(bytes, path()).and_then(Backup::load);
        assert!(loaded.is_err() || checked.is_ok());
        loaded
    }

    /// The text of an error.
    fn error_of<T>(outcome: Result<T>) -> String {
        let line = outcome.err().expect("an error").to_string();
        assert!(line.starts_with("a.backup"), "{line}");
        assert!(!line.contains('\n'), "{line}");
        line
    }

    #[test]
    fn a_backup_round_trips() {
        let (db, bytes) = backup();
        let opened = Backup::open(&bytes[..], path()).unwrap();
        assert_eq!(opened.software(), "0.1.0");
        assert_eq!(opened.origin(), &origin(&db));
        assert_eq!(opened.bytes(), bytes.len() as u64);
        let decoded = load(&bytes).unwrap();
        assert_eq!(decoded.mark, b"mark");
        assert_eq!(decoded.db.state_hash(), db.state_hash());
    }

    #[test]
    fn any_flipped_or_missing_byte_is_detected() {
        let (_, bytes) = backup();
        for position in 0..bytes.len() {
            let mut bad = bytes.clone();
            bad[position] ^= 1;
            let check = |bytes: &[u8]| Backup::open(bytes, path()).and_then(Backup::check);
            assert!(check(&bad).is_err(), "byte {position} flipped");
            assert!(load(&bad).is_err(), "byte {position} flipped");
            let cut = error_of(load(&bytes[..position]));
            assert!(cut.contains(&format!("at byte {position}")), "{cut}");
        }
        let mut longer = bytes;
        longer.push(0);
        assert!(error_of(load(&longer)).contains("extra bytes follow"));
    }

    #[test]
    fn foreign_and_newer_files_are_refused_with_one_line() {
        let (_, bytes) = backup();
        assert!(error_of(load(b"{\"topics\": []}")).contains("not a raftlookupd backup"));
        assert!(error_of(load(b"")).contains("at byte 0"));
        // A newer version may write anything after its software's name.
        let mut newer = bytes[..SOFTWARE_AT + 5].to_vec();
        newer[8] = VERSION + 1;
        let line = error_of(load(&newer));
        for part in ["format 2", "raftlookupd 0.1.0", "up to format 1"] {
            assert!(line.contains(part), "{line}");
        }
    }

    #[test]
    fn a_snapshot_that_does_not_match_its_header_is_refused() {
        let (db, bytes) = backup();
        let length = header("0.1.0", &origin(&db), 0).unwrap().len();
        let other = Origin {
            state_hash: 1,
            ..origin(&db)
        };
        let snapshot = &bytes[length..];
        let mut mixed = header("0.1.0", &other, snapshot.len() as u64).unwrap();
        // A hash of another length would also change the header's length.
        mixed.extend_from_slice(snapshot);
        assert!(error_of(load(&mixed)).contains("does not match its header"));
    }
}
