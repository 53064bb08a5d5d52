//! Stores one small value in a file with two slots, written alternately, so that a change costs one sync.
//!
//! A slot is overwritten only while the other one durably holds the previous value, so an
//! interruption leaves the old or the new value. Afterwards the new value is also written to the
//! other slot, without a sync: if the disk later damages one slot, the other has the same value.

use std::fs::File;
use std::io::{ErrorKind, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use crate::disk::fs::{NewFile, parent_of, read_stored};
use crate::disk::record_file::{Damage, VERSION, seal, unseal};
use crate::error::{Error, Result};

/// The length of a slot. Each slot has a sector of its own.
const SLOT: usize = 4096;

/// The size of a slot's header: the length of the sealed bytes, and the sequence number.
const HEADER: usize = 2 + 8;

/// A file that holds one value.
#[derive(Debug)]
pub(crate) struct SlotFile {
    path: PathBuf,
    file: File,
    /// The sequence number of the last change.
    number: u64,
    /// The slot that the next change is written to first.
    next: usize,
    #[cfg(test)]
    pub(crate) fails: bool,
}

impl SlotFile {
    /// Creates the file with the value in both slots, durably. Replaces an existing file.
    pub(crate) fn create(path: &Path, value: &[u8]) -> Result<SlotFile> {
        let mut file = NewFile::create(path)?;
        for number in [0, 1] {
            let slot = slot(number, value)?;
            file.write_all(&slot).map_err(Error::io("write", path))?;
        }
        file.finish()?;
        SlotFile::open(path, 1)
    }

    /// Reads the value without changing the file; `None` if there is no file.
    pub(crate) fn read(path: &Path) -> Result<Option<Vec<u8>>> {
        Ok(newest(path)?.map(|newest| newest.value))
    }

    /// Opens the file and reads its value, which is durable when this returns; `None` if there is
    /// no file.
    pub(crate) fn load(path: &Path) -> Result<Option<(SlotFile, Vec<u8>)>> {
        let Some(newest) = newest(path)? else {
            return Ok(None);
        };
        let mut file = SlotFile::open(path, newest.number)?;
        // A process killed during a change may have left the value in the page cache only.
        match newest.only_in {
            None => file.file.sync_data().map_err(Error::io("sync", path))?,
            Some(slot) => {
                file.next = 1 - slot;
                file.save(&newest.value)?;
            }
        }
        Ok(Some((file, newest.value)))
    }

    fn open(path: &Path, number: u64) -> Result<SlotFile> {
        let file = File::options().write(true).open(path);
        Ok(SlotFile {
            path: path.to_path_buf(),
            file: file.map_err(Error::io("open", path))?,
            number,
            next: 0,
            #[cfg(test)]
            fails: false,
        })
    }

    /// Replaces the value. When this returns, the new value survives a power failure. An
    /// interruption leaves either the old or the new value.
    /// After an error, it is unknown which of the two is stored.
    pub(crate) fn save(&mut self, value: &[u8]) -> Result<()> {
        let number = self.number + 1;
        let slot = slot(number, value)?;
        let (first, second) = (self.next, 1 - self.next);
        self.write(first, &slot)
            .and_then(|()| self.file.sync_data())
            .map_err(Error::io("write", &self.path))?;
        self.number = number;
        // The next change must start with the other slot: the one just written holds the only
        // durable copy.
        self.next = second;
        self.write(second, &slot)
            .map_err(Error::io("write", &self.path))
    }

    fn write(&self, index: usize, slot: &[u8]) -> std::io::Result<()> {
        #[cfg(test)]
        if self.fails {
            return Err(std::io::Error::other("a test makes it fail"));
        }
        self.file.write_all_at(slot, (index * SLOT) as u64)
    }
}

fn slot(number: u64, value: &[u8]) -> Result<Vec<u8>> {
    let sealed = seal(&number.to_be_bytes(), value);
    let length = u16::try_from(sealed.len())
        .ok()
        .filter(|length| usize::from(*length) + HEADER <= SLOT)
        .ok_or_else(|| Error::invariant("a value does not fit into its slot"))?;
    let mut slot = Vec::with_capacity(SLOT);
    slot.extend_from_slice(&length.to_be_bytes());
    slot.extend_from_slice(&number.to_be_bytes());
    slot.extend_from_slice(&sealed);
    slot.resize(SLOT, 0);
    Ok(slot)
}

/// The newest value in a file.
struct Newest {
    number: u64,
    value: Vec<u8>,
    /// The only slot that has the value; `None` if both have it.
    only_in: Option<usize>,
}

fn newest(path: &Path) -> Result<Option<Newest>> {
    let stored = match read_stored(path) {
        Ok(stored) => stored,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(Error::io("read", path)(error)),
    };
    let [first, second] = [0, SLOT].map(|at| {
        let slot = stored.get(at..stored.len().min(at + SLOT));
        read_slot(slot.unwrap_or_default())
    });
    let (only_in, (number, value)) = match (first, second) {
        (Err(Damage::Version(found)), _) | (_, Err(Damage::Version(found))) => {
            return Err(Error::NewerFormat {
                path: path.to_path_buf(),
                found: found.into(),
                supported: VERSION.into(),
            });
        }
        (Ok(first), Ok(second)) if first.1 == second.1 => (None, first.max(second)),
        (Ok(first), Ok(second)) if first > second => (Some(0), first),
        (Ok(first), Err(_)) => (Some(0), first),
        (_, Ok(second)) => (Some(1), second),
        (Err(damage), Err(_)) => {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            let what = format!("`{name}` {damage}");
            return Err(Error::corrupt(parent_of(path), what));
        }
    };
    Ok(Some(Newest {
        number,
        value,
        only_in,
    }))
}

/// Returns the slot's sequence number and value.
fn read_slot(slot: &[u8]) -> std::result::Result<(u64, Vec<u8>), Damage> {
    let (length, rest) = slot.split_first_chunk::<2>().ok_or(Damage::Short)?;
    let (number, rest) = rest.split_first_chunk::<8>().ok_or(Damage::Short)?;
    let sealed = rest.get(..usize::from(u16::from_be_bytes(*length)));
    let value = unseal(number, sealed.ok_or(Damage::Short)?)?;
    Ok((u64::from_be_bytes(*number), value.to_vec()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stored(path: &Path) -> Result<Option<Vec<u8>>> {
        Ok(SlotFile::load(path)?.map(|(_, value)| value))
    }

    #[test]
    fn the_last_saved_value_is_loaded() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("mark");
        assert_eq!(stored(&path).unwrap(), None);
        let mut file = SlotFile::create(&path, b"0").unwrap();
        for number in 1..20 {
            let value = number.to_string();
            file.save(value.as_bytes()).unwrap();
            assert_eq!(stored(&path).unwrap().unwrap(), value.as_bytes());
            if number % 5 == 0 {
                (file, _) = SlotFile::load(&path).unwrap().unwrap();
            }
        }
        file.save(&[0; SLOT]).unwrap_err();
        assert_eq!(stored(&path).unwrap().unwrap(), b"19");
    }

    /// Interrupts each change after each of its bytes, with the previous change's unsynced second
    /// copy absent, partial, or complete.
    #[test]
    fn an_interrupted_change_leaves_the_old_or_the_new_value() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("mark");
        let mut file = SlotFile::create(&path, b"before").unwrap();
        for (old, new) in [
            ("before", "first"),
            ("first", "second"),
            ("second", "third"),
        ] {
            let synced = file.next;
            let before = std::fs::read(&path).unwrap();
            file.save(new.as_bytes()).unwrap();
            let after = std::fs::read(&path).unwrap();
            for cut in 0..64 {
                let mut left = before.clone();
                let at = synced * SLOT;
                left[at..at + cut].copy_from_slice(&after[at..at + cut]);
                std::fs::write(&path, &left).unwrap();
                let (mut again, found) = SlotFile::load(&path).unwrap().unwrap();
                let found = String::from_utf8(found).unwrap();
                assert!(
                    found == old || (found == new && cut > 10),
                    "{found} after {cut}"
                );
                // It also survives an interruption of the next change.
                let (overwritten, mut left) = (again.next * SLOT, std::fs::read(&path).unwrap());
                again.save(b"other").unwrap();
                left[overwritten..overwritten + 9].fill(0xff);
                std::fs::write(&path, &left).unwrap();
                assert_eq!(stored(&path).unwrap().unwrap(), found.as_bytes(), "{cut}");
            }
            std::fs::write(&path, &after).unwrap();
        }
    }

    #[test]
    fn one_damaged_slot_loses_nothing_and_two_are_detected() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("mark");
        let mut file = SlotFile::create(&path, b"before").unwrap();
        file.save(b"last").unwrap();
        let whole = std::fs::read(&path).unwrap();
        for slot in 0..2 {
            let mut damaged = whole.clone();
            damaged[slot * SLOT + 17] ^= 1;
            std::fs::write(&path, &damaged).unwrap();
            assert_eq!(stored(&path).unwrap().unwrap(), b"last");
        }
        let mut damaged = whole.clone();
        damaged[17] ^= 1;
        damaged[SLOT + 17] ^= 1;
        for damaged in [&damaged[..], b"", &[0; 2 * SLOT]] {
            std::fs::write(&path, damaged).unwrap();
            let error = stored(&path).unwrap_err();
            assert!(matches!(error, Error::Corrupt { .. }), "{error}");
        }
    }
}
