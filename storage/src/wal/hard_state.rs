//! Stores the hard state: the vote, and the index up to which entries were durable.
//!
//! The hard state has a file of its own because damage at the end of the log looks like a torn write, which recovery
//! truncates. A member that continued from there would lose votes and entries that it has acknowledged.
//!
//! A log that ends before the stored durable index is refused, even if a snapshot reaches that index. The stored index
//! lags by about a second, so acknowledged entries after the snapshot may be missing, too.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::encoding::{decode, encode};
use crate::error::{Error, Result};
use crate::fs::record_file::RecordFile;
use crate::fs::slot_file::SlotFile;
use crate::fs::sync::sync_dir;

/// The file's name in the data path.
pub(crate) const FILE_NAME: &str = "mark";

/// The file used up to format 5. It was a record file, whose replacement took two syncs. That was too slow, because a
/// vote must be written twice before an election times out: by the candidate, and by the member that grants it.
pub(crate) const LEGACY_FILE_NAME: &str = "durable-mark";

/// Raft's `currentTerm` and `votedFor`, in openraft's form: a committed vote identifies an elected leader.
///
/// The order is Raft's, and a member's vote only increases.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct StoredVote {
    /// The term.
    pub term: u64,
    /// The candidate.
    pub node_id: u64,
    /// Whether a quorum granted it.
    pub committed: bool,
}

/// The contents of the hard state file.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HardState {
    /// The last vote.
    pub(crate) vote: Option<StoredVote>,
    /// Entries up to this index were durable. The log may be longer by now, but never shorter.
    pub(crate) durable_index: Option<u64>,
}

struct Inner {
    file: SlotFile,
    hard_state: HardState,
    /// A write has failed, so the file holds either the old or the new contents.
    last_write_failed: bool,
}

/// The open hard state file, with a cached copy of its contents.
pub(crate) struct HardStateFile {
    inner: Mutex<Inner>,
    /// A copy of the stored durable index that can be read while the file is being written.
    durable_index: AtomicIndex,
}

impl HardStateFile {
    /// Reads the file without changing it; `None` if there is none.
    pub(crate) fn read(data_path: &Path) -> Result<Option<HardState>> {
        let old = RecordFile::new(data_path.join(LEGACY_FILE_NAME)).load()?;
        let bytes = match old {
            Some(bytes) => Some(bytes),
            None => SlotFile::read(&data_path.join(FILE_NAME))?,
        };
        bytes
            .map(|bytes| decode("the durable mark", &bytes))
            .transpose()
    }

    /// Opens the file, and migrates the file of an older format. Returns `None` if there is neither.
    pub(crate) fn load(data_path: &Path) -> Result<Option<HardStateFile>> {
        migrate_legacy_file(data_path)?;
        let Some((file, bytes)) = SlotFile::load(&data_path.join(FILE_NAME))? else {
            return Ok(None);
        };
        Ok(Some(HardStateFile::new(
            file,
            decode("the durable mark", &bytes)?,
        )))
    }

    /// Creates a file without a vote and without a durable index.
    pub(crate) fn create(data_path: &Path) -> Result<HardStateFile> {
        let hard_state = HardState::default();
        let bytes = encode("the durable mark", &hard_state)?;
        let file = SlotFile::create(&data_path.join(FILE_NAME), &bytes)?;
        Ok(HardStateFile::new(file, hard_state))
    }

    fn new(file: SlotFile, hard_state: HardState) -> HardStateFile {
        HardStateFile {
            durable_index: AtomicIndex::new(hard_state.durable_index),
            inner: Mutex::new(Inner {
                file,
                hard_state,
                last_write_failed: false,
            }),
        }
    }

    /// Makes all writes fail from now on, or succeed again.
    #[cfg(test)]
    pub(crate) fn set_failing(&self, is_failing: bool) {
        self.inner.lock().file.is_failing = is_failing;
    }

    /// Whether the stored durable index is lower than `durable`.
    pub(crate) fn is_durable_index_below(&self, durable: Option<u64>) -> bool {
        self.durable_index.get() < durable
    }

    /// The current hard state.
    pub(crate) fn get(&self) -> HardState {
        self.inner.lock().hard_state
    }

    /// Replaces the vote.
    pub(crate) fn set_vote(&self, vote: StoredVote) -> Result<()> {
        self.update(|hard_state| {
            let before = hard_state.vote.replace(vote);
            debug_assert!(
                before.is_none_or(|before| before.term <= vote.term),
                "a vote for term {} follows one for a later term",
                vote.term
            );
            before != Some(vote)
        })
    }

    /// Raises the stored durable index to `durable`.
    pub(crate) fn raise_durable_index(&self, durable: Option<u64>) -> Result<()> {
        self.update(|hard_state| {
            let grows = durable > hard_state.durable_index;
            hard_state.durable_index = durable.max(hard_state.durable_index);
            grows
        })
    }

    /// Writes and syncs the file, even if the hard state has not changed.
    pub(crate) fn rewrite(&self) -> Result<()> {
        self.update(|_| true)
    }

    /// Writes the file again if another program has removed, replaced or truncated it, and then calls `on_restored`.
    pub(crate) fn restore_if_lost(&self, on_restored: impl Fn(&Path)) -> Result<()> {
        let mut inner = self.inner.lock();
        let bytes = encode("the durable mark", &inner.hard_state)?;
        if let Some(path) = inner.file.restore_if_lost(&bytes)? {
            on_restored(path);
        }
        Ok(())
    }

    /// Lowers the stored durable index, before the entries from `from` on are removed.
    pub(crate) fn lower_durable_index(&self, from: u64) -> Result<()> {
        self.update(|hard_state| {
            let shrinks = hard_state
                .durable_index
                .is_some_and(|durable_index| durable_index >= from);
            if shrinks {
                hard_state.durable_index = from.checked_sub(1);
            }
            debug_assert!(
                hard_state.durable_index < Some(from),
                "the mark promises removed entries"
            );
            shrinks
        })
    }

    fn update(&self, change: impl FnOnce(&mut HardState) -> bool) -> Result<()> {
        let mut inner = self.inner.lock();
        let mut hard_state = inner.hard_state;
        if change(&mut hard_state) || inner.last_write_failed {
            let bytes = encode("the durable mark", &hard_state)?;
            inner.last_write_failed = true;
            inner.file.save(&bytes)?;
            inner.hard_state = hard_state;
            inner.last_write_failed = false;
            self.durable_index.set(hard_state.durable_index);
        }
        Ok(())
    }
}

/// Migrates the file of format 5. The new file is not updated before the old one is removed.
fn migrate_legacy_file(data_path: &Path) -> Result<()> {
    let old = RecordFile::new(data_path.join(LEGACY_FILE_NAME));
    let Some(bytes) = old.load()? else {
        return Ok(());
    };
    SlotFile::create(&data_path.join(FILE_NAME), &bytes)?;
    std::fs::remove_file(old.path()).map_err(Error::io("remove", old.path()))?;
    sync_dir(data_path)
}

/// An atomic `Option<u64>`, stored as the index plus one, or as zero for `None`.
struct AtomicIndex(AtomicU64);

impl AtomicIndex {
    fn new(index: Option<u64>) -> AtomicIndex {
        let number = AtomicIndex(AtomicU64::new(0));
        number.set(index);
        number
    }

    fn get(&self) -> Option<u64> {
        self.0.load(Ordering::Acquire).checked_sub(1)
    }

    fn set(&self, index: Option<u64>) {
        let number = index.map_or(0, |index| index.saturating_add(1));
        self.0.store(number, Ordering::Release);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn vote(term: u64) -> StoredVote {
        StoredVote {
            term,
            node_id: 1,
            committed: false,
        }
    }

    #[test]
    fn the_last_written_hard_state_is_read() {
        let dir = tempfile::tempdir().unwrap();
        assert!(HardStateFile::load(dir.path()).unwrap().is_none());
        let hard_state = HardStateFile::create(dir.path()).unwrap();
        hard_state.set_vote(vote(3)).unwrap();
        hard_state.raise_durable_index(Some(9)).unwrap();
        hard_state.raise_durable_index(Some(7)).unwrap();
        hard_state.raise_durable_index(None).unwrap();
        assert!(
            hard_state.is_durable_index_below(Some(10))
                && !hard_state.is_durable_index_below(Some(9))
                && !hard_state.is_durable_index_below(None)
        );
        let expect = |durable_index| {
            let expected = HardState {
                vote: Some(vote(3)),
                durable_index,
            };
            let data = HardStateFile::load(dir.path()).unwrap().unwrap();
            assert_eq!((hard_state.get(), data.get()), (expected, expected));
        };
        expect(Some(9));
        hard_state.lower_durable_index(12).unwrap();
        expect(Some(9));
        hard_state.lower_durable_index(5).unwrap();
        expect(Some(4));
        hard_state.lower_durable_index(0).unwrap();
        expect(None);
    }

    #[test]
    fn after_a_failure_the_hard_state_is_always_rewritten() {
        let dir = tempfile::tempdir().unwrap();
        let hard_state = HardStateFile::create(dir.path()).unwrap();
        hard_state.raise_durable_index(Some(4)).unwrap();
        hard_state.set_failing(true);
        hard_state.lower_durable_index(6).unwrap();
        // The file may already contain 9.
        hard_state.raise_durable_index(Some(9)).unwrap_err();
        assert_eq!(hard_state.get().durable_index, Some(4));
        hard_state.lower_durable_index(6).unwrap_err();
        hard_state.set_failing(false);
        hard_state.lower_durable_index(6).unwrap();
        hard_state.set_failing(true);
        hard_state.lower_durable_index(6).unwrap();
    }

    #[test]
    fn the_file_of_an_older_format_is_converted() {
        let dir = tempfile::tempdir().unwrap();
        let old = HardState {
            vote: Some(vote(3)),
            durable_index: Some(9),
        };
        let bytes = encode("a mark", &old).unwrap();
        let file = RecordFile::new(dir.path().join(LEGACY_FILE_NAME));
        file.save(&bytes).unwrap();
        assert_eq!(HardStateFile::read(dir.path()).unwrap(), Some(old));
        assert!(file.path().exists(), "reading changes nothing");
        for _ in 0..2 {
            let hard_state = HardStateFile::load(dir.path()).unwrap().unwrap();
            assert_eq!(hard_state.get(), old);
            assert!(!file.path().exists());
        }
        // Interrupted before the old file was removed: nothing was written to the new one.
        HardStateFile::create(dir.path()).unwrap();
        file.save(&bytes).unwrap();
        assert_eq!(HardStateFile::load(dir.path()).unwrap().unwrap().get(), old);
    }

    #[test]
    fn a_vote_for_another_candidate_of_the_same_term_is_written() {
        let dir = tempfile::tempdir().unwrap();
        let hard_state = HardStateFile::create(dir.path()).unwrap();
        for node_id in [1, 2] {
            let vote = StoredVote { node_id, ..vote(3) };
            hard_state.set_vote(vote).unwrap();
            assert_eq!(
                HardStateFile::read(dir.path()).unwrap().unwrap().vote,
                Some(vote)
            );
        }
    }

    #[test]
    fn removing_only_the_last_durable_entry_lowers_the_durable_index() {
        let dir = tempfile::tempdir().unwrap();
        let hard_state = HardStateFile::create(dir.path()).unwrap();
        hard_state.raise_durable_index(Some(9)).unwrap();
        hard_state.lower_durable_index(9).unwrap();
        assert_eq!(hard_state.get().durable_index, Some(8));
    }

    #[test]
    fn a_lost_file_is_restored_with_its_contents() {
        let dir = tempfile::tempdir().unwrap();
        let hard_state = HardStateFile::create(dir.path()).unwrap();
        hard_state.set_vote(vote(3)).unwrap();
        hard_state.raise_durable_index(Some(9)).unwrap();
        std::fs::remove_file(dir.path().join(FILE_NAME)).unwrap();
        hard_state.restore_if_lost(|_| ()).unwrap();
        assert_eq!(
            HardStateFile::read(dir.path()).unwrap(),
            Some(hard_state.get())
        );
        hard_state.set_vote(vote(4)).unwrap();
        assert_eq!(
            HardStateFile::read(dir.path()).unwrap(),
            Some(hard_state.get())
        );
    }
}
