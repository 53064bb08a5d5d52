//! Stores one small value in a file with two slots, written alternately, so that a change costs one sync.
//!
//! A slot is overwritten only while the other one durably holds the previous value, so an
//! interruption leaves the old or the new value. Afterwards the new value is also written to the
//! other slot, without a sync: if the disk later damages one slot, the other has the same value.

use std::fs::File;
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use crate::error::{Error, Result};
use crate::fs::durable::{AtomicFile, is_file_at};
use crate::fs::record_file::{UnsealError, read_if_exists, seal, unseal};
use crate::fs::sync::sync_data;

/// The length of a slot. Each slot has a sector of its own.
const SLOT_BYTES: usize = 4096;

/// The size of a slot's header: the length of the sealed bytes, and the sequence number.
const HEADER_BYTES: usize = 2 + 8;

/// A file that holds one value.
#[derive(Debug)]
pub(crate) struct SlotFile {
    path: PathBuf,
    file: File,
    /// The sequence number of the last change.
    sequence: u64,
    /// The slot that the next change is written to first.
    next_slot: usize,
    #[cfg(test)]
    pub(crate) is_failing: bool,
}

impl SlotFile {
    /// Creates the file with the value in both slots, durably. Replaces an existing file.
    pub(crate) fn create(path: &Path, value: &[u8]) -> Result<SlotFile> {
        let mut file = AtomicFile::create(path)?;
        for sequence in [0, 1] {
            let slot = encode_slot(sequence, value)?;
            file.write_all(&slot).map_err(Error::io("write", path))?;
        }
        file.commit()?;
        SlotFile::open(path, 1)
    }

    /// Reads the value without changing the file; `None` if there is no file.
    pub(crate) fn read(path: &Path) -> Result<Option<Vec<u8>>> {
        Ok(read_newest(path)?.map(|newest| newest.value))
    }

    /// Opens the file and reads its value, which is durable when this returns; `None` if there is
    /// no file.
    pub(crate) fn load(path: &Path) -> Result<Option<(SlotFile, Vec<u8>)>> {
        let Some(newest) = read_newest(path)? else {
            return Ok(None);
        };
        let mut file = SlotFile::open(path, newest.sequence)?;
        // A process killed during a change may have left the value in the page cache only.
        match newest.only_in_slot {
            None => sync_data(&file.file).map_err(Error::io("sync", path))?,
            Some(slot) => file.next_slot = 1 - slot,
        }
        // Where even overwriting needs space, a start must wait for it, or the member would exit again at its next vote.
        file.save(&newest.value)?;
        Ok(Some((file, newest.value)))
    }

    fn open(path: &Path, sequence: u64) -> Result<SlotFile> {
        let file = File::options().write(true).open(path);
        Ok(SlotFile {
            path: path.to_path_buf(),
            file: file.map_err(Error::io("open", path))?,
            sequence,
            next_slot: 0,
            #[cfg(test)]
            is_failing: false,
        })
    }

    /// Replaces the value. When this returns, the new value survives a power failure. An
    /// interruption leaves either the old or the new value.
    /// After an error, it is unknown which of the two is stored.
    pub(crate) fn save(&mut self, value: &[u8]) -> Result<()> {
        let sequence = self.sequence + 1;
        let slot = encode_slot(sequence, value)?;
        let (first, second) = (self.next_slot, 1 - self.next_slot);
        self.write(first, &slot)
            .and_then(|()| sync_data(&self.file))
            .map_err(Error::io("write", &self.path))?;
        self.sequence = sequence;
        // The next change must start with the other slot: the one just written holds the only
        // durable copy.
        self.next_slot = second;
        self.write(second, &slot)
            .map_err(Error::io("write", &self.path))
    }

    /// Creates the file again, with this value, if another program has removed, replaced or truncated it. Returns the
    /// path in that case.
    pub(crate) fn restore_if_lost(&mut self, value: &[u8]) -> Result<Option<&Path>> {
        let metadata = self.file.metadata();
        let length = metadata.map_err(Error::io("measure", &self.path))?.len();
        if length >= 2 * SLOT_BYTES as u64 && is_file_at(&self.file, &self.path)? {
            return Ok(None);
        }
        *self = SlotFile::create(&self.path, value)?;
        Ok(Some(&self.path))
    }

    fn write(&self, index: usize, slot: &[u8]) -> std::io::Result<()> {
        #[cfg(test)]
        if self.is_failing {
            return Err(std::io::Error::other("a test makes it fail"));
        }
        self.file.write_all_at(slot, (index * SLOT_BYTES) as u64)
    }
}

fn encode_slot(sequence: u64, value: &[u8]) -> Result<Vec<u8>> {
    let sealed = seal(&sequence.to_be_bytes(), value);
    let length = u16::try_from(sealed.len())
        .ok()
        .filter(|length| usize::from(*length) + HEADER_BYTES <= SLOT_BYTES)
        .ok_or_else(|| Error::invariant("a value does not fit into its slot"))?;
    let mut slot = Vec::with_capacity(SLOT_BYTES);
    slot.extend_from_slice(&length.to_be_bytes());
    slot.extend_from_slice(&sequence.to_be_bytes());
    slot.extend_from_slice(&sealed);
    slot.resize(SLOT_BYTES, 0);
    Ok(slot)
}

/// The newest value in a file.
struct NewestValue {
    sequence: u64,
    value: Vec<u8>,
    /// The only slot that has the value; `None` if both have it.
    only_in_slot: Option<usize>,
}

fn read_newest(path: &Path) -> Result<Option<NewestValue>> {
    let Some(contents) = read_if_exists(path)? else {
        return Ok(None);
    };
    let [first, second] = [0, SLOT_BYTES].map(|at| {
        let slot = contents.get(at..contents.len().min(at + SLOT_BYTES));
        decode_slot(slot.unwrap_or_default())
    });
    let (only_in_slot, (sequence, value)) = match (first, second) {
        (Err(error @ UnsealError::UnsupportedVersion(_)), _)
        | (_, Err(error @ UnsealError::UnsupportedVersion(_)))
        | (Err(error), Err(_)) => return Err(error.in_file(path)),
        (Ok(first), Ok(second)) if first.1 == second.1 => (None, first.max(second)),
        (Ok(first), Ok(second)) if first > second => (Some(0), first),
        (Ok(first), Err(_)) => (Some(0), first),
        (_, Ok(second)) => (Some(1), second),
    };
    Ok(Some(NewestValue {
        sequence,
        value,
        only_in_slot,
    }))
}

/// Returns the slot's sequence number and value.
fn decode_slot(slot: &[u8]) -> std::result::Result<(u64, Vec<u8>), UnsealError> {
    let (length, rest) = slot
        .split_first_chunk::<2>()
        .ok_or(UnsealError::Truncated)?;
    let (sequence, rest) = rest
        .split_first_chunk::<8>()
        .ok_or(UnsealError::Truncated)?;
    let sealed = rest.get(..usize::from(u16::from_be_bytes(*length)));
    let value = unseal(sequence, sealed.ok_or(UnsealError::Truncated)?)?;
    Ok((u64::from_be_bytes(*sequence), value.to_vec()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load_value(path: &Path) -> Result<Option<Vec<u8>>> {
        Ok(SlotFile::load(path)?.map(|(_, value)| value))
    }

    #[test]
    fn the_last_saved_value_is_loaded() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("mark");
        assert_eq!(load_value(&path).unwrap(), None);
        let mut file = SlotFile::create(&path, b"0").unwrap();
        for sequence in 1..20 {
            let value = sequence.to_string();
            file.save(value.as_bytes()).unwrap();
            assert_eq!(load_value(&path).unwrap().unwrap(), value.as_bytes());
            if sequence % 5 == 0 {
                (file, _) = SlotFile::load(&path).unwrap().unwrap();
            }
        }
        file.save(&[0; SLOT_BYTES]).unwrap_err();
        assert_eq!(load_value(&path).unwrap().unwrap(), b"19");
    }

    /// Interrupts each change after each of its bytes. No unsynced second copy has reached the disk.
    #[test]
    fn an_interrupted_change_leaves_the_old_or_the_new_value() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("mark");
        let mut file = SlotFile::create(&path, b"before").unwrap();
        let mut durable = std::fs::read(&path).unwrap();
        for (old, new) in [
            ("before", "first"),
            ("first", "second"),
            ("second", "third"),
        ] {
            let at = file.next_slot * SLOT_BYTES;
            file.save(new.as_bytes()).unwrap();
            let after = std::fs::read(&path).unwrap();
            for cut in 0..64 {
                let mut left = durable.clone();
                left[at..at + cut].copy_from_slice(&after[at..at + cut]);
                std::fs::write(&path, &left).unwrap();
                let (mut again, found) = SlotFile::load(&path).unwrap().unwrap();
                let found = String::from_utf8(found).unwrap();
                assert!(
                    found == old || (found == new && cut > 10),
                    "{found} after {cut}"
                );
                // It also survives an interruption of the next change.
                let (overwritten, mut left) =
                    (again.next_slot * SLOT_BYTES, std::fs::read(&path).unwrap());
                again.save(b"other").unwrap();
                left[overwritten..overwritten + 9].fill(0xff);
                std::fs::write(&path, &left).unwrap();
                assert_eq!(
                    load_value(&path).unwrap().unwrap(),
                    found.as_bytes(),
                    "{cut}"
                );
            }
            durable[at..at + SLOT_BYTES].copy_from_slice(&after[at..at + SLOT_BYTES]);
            std::fs::write(&path, &after).unwrap();
        }
    }

    #[test]
    fn a_slot_that_missed_a_change_is_repaired_first() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("mark");
        for outdated in 0..2 {
            let mut file = SlotFile::create(&path, b"old").unwrap();
            file.save(b"new").unwrap();
            file.write(outdated, &encode_slot(1, b"old").unwrap())
                .unwrap();
            let (file, value) = SlotFile::load(&path).unwrap().unwrap();
            assert_eq!(value, b"new");
            // A change begins with the slot that the previous one wrote last.
            assert_eq!(file.next_slot, 1 - outdated);
            file.write(file.next_slot, b"torn").unwrap();
            assert_eq!(load_value(&path).unwrap().unwrap(), b"new");
        }
    }

    #[test]
    fn one_damaged_slot_loses_nothing_and_two_are_detected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("mark");
        let mut file = SlotFile::create(&path, b"before").unwrap();
        file.save(b"last").unwrap();
        let whole = std::fs::read(&path).unwrap();
        for slot in 0..2 {
            let mut damaged = whole.clone();
            damaged[slot * SLOT_BYTES + 17] ^= 1;
            std::fs::write(&path, &damaged).unwrap();
            assert_eq!(load_value(&path).unwrap().unwrap(), b"last");
        }
        let mut damaged = whole.clone();
        damaged[17] ^= 1;
        damaged[SLOT_BYTES + 17] ^= 1;
        for damaged in [&damaged[..], b"", &[0; 2 * SLOT_BYTES]] {
            std::fs::write(&path, damaged).unwrap();
            let error = load_value(&path).unwrap_err();
            assert!(matches!(error, Error::Corrupt { .. }), "{error}");
        }
    }

    /// The other slot may hold an older value.
    #[test]
    fn one_slot_of_a_newer_version_is_enough_to_refuse_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("mark");
        let mut newer = encode_slot(2, b"new").unwrap();
        newer[HEADER_BYTES] += 1;
        for slot in 0..2 {
            let file = SlotFile::create(&path, b"old").unwrap();
            file.write(slot, &newer).unwrap();
            load_value(&path).unwrap_err();
        }
    }
}
