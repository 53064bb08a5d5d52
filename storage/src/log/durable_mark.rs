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

use crate::disk::fs::sync_folder;
use crate::disk::record_file::RecordFile;
use crate::disk::slot_file::SlotFile;
use crate::encoding::{decode, encode};
use crate::error::{Error, Result};

/// The file's name in the data path.
pub(crate) const FILE: &str = "mark";

/// The file used up to format 5. It was a record file, whose replacement took two syncs. That was too slow, because a
/// vote must be written twice before an election times out: by the candidate, and by the member that grants it.
pub(crate) const OLD_FILE: &str = "durable-mark";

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
pub(crate) struct Mark {
    /// The last vote.
    pub(crate) vote: Option<StoredVote>,
    /// Entries up to this index were durable. The log may be longer by now, but never shorter.
    pub(crate) last: Option<u64>,
}

struct Written {
    file: SlotFile,
    mark: Mark,
    /// A write has failed, so the file holds either the old or the new contents.
    uncertain: bool,
}

/// The open hard state file, with a cached copy of its contents.
pub(crate) struct DurableMark {
    written: Mutex<Written>,
    /// A copy of the stored durable index that can be read while the file is being written.
    last: AtomicIndex,
}

impl DurableMark {
    /// Reads the file without changing it; `None` if there is none.
    pub(crate) fn read(data_path: &Path) -> Result<Option<Mark>> {
        let old = RecordFile::new(data_path.join(OLD_FILE)).load()?;
        let bytes = match old {
            Some(bytes) => Some(bytes),
            None => SlotFile::read(&data_path.join(FILE))?,
        };
        bytes
            .map(|bytes| decode("the durable mark", &bytes))
            .transpose()
    }

    /// Opens the file, and migrates the file of an older format. Returns `None` if there is neither.
    pub(crate) fn load(data_path: &Path) -> Result<Option<DurableMark>> {
        take_over_old(data_path)?;
        let Some((file, bytes)) = SlotFile::load(&data_path.join(FILE))? else {
            return Ok(None);
        };
        Ok(Some(DurableMark::new(
            file,
            decode("the durable mark", &bytes)?,
        )))
    }

    /// Creates a file without a vote and without a durable index.
    pub(crate) fn create(data_path: &Path) -> Result<DurableMark> {
        let mark = Mark::default();
        let bytes = encode("the durable mark", &mark)?;
        let file = SlotFile::create(&data_path.join(FILE), &bytes)?;
        Ok(DurableMark::new(file, mark))
    }

    fn new(file: SlotFile, written: Mark) -> DurableMark {
        DurableMark {
            last: AtomicIndex::new(written.last),
            written: Mutex::new(Written {
                file,
                mark: written,
                uncertain: false,
            }),
        }
    }

    /// Makes all writes fail from now on, or succeed again.
    #[cfg(test)]
    pub(crate) fn fail(&self, fails: bool) {
        self.written.lock().file.fails = fails;
    }

    /// Whether the stored durable index is lower than `durable`.
    pub(crate) fn is_behind(&self, durable: Option<u64>) -> bool {
        self.last.get() < durable
    }

    /// The current hard state.
    pub(crate) fn get(&self) -> Mark {
        self.written.lock().mark
    }

    /// Replaces the vote.
    pub(crate) fn set_vote(&self, vote: StoredVote) -> Result<()> {
        self.update(|mark| {
            let before = mark.vote.replace(vote);
            debug_assert!(
                before.is_none_or(|before| before.term <= vote.term),
                "a vote for term {} follows one for a later term",
                vote.term
            );
            before != Some(vote)
        })
    }

    /// Raises the stored durable index to `durable`.
    pub(crate) fn raise(&self, durable: Option<u64>) -> Result<()> {
        self.update(|mark| {
            let grows = durable > mark.last;
            mark.last = durable.max(mark.last);
            grows
        })
    }

    /// Writes and syncs the file, even if the hard state has not changed.
    pub(crate) fn rewrite(&self) -> Result<()> {
        self.update(|_| true)
    }

    /// Lowers the stored durable index, before the entries from `from` on are removed.
    pub(crate) fn lower(&self, from: u64) -> Result<()> {
        self.update(|mark| {
            let shrinks = mark.last.is_some_and(|last| last >= from);
            if shrinks {
                mark.last = from.checked_sub(1);
            }
            debug_assert!(mark.last < Some(from), "the mark promises removed entries");
            shrinks
        })
    }

    fn update(&self, change: impl FnOnce(&mut Mark) -> bool) -> Result<()> {
        let mut written = self.written.lock();
        let mut mark = written.mark;
        if change(&mut mark) || written.uncertain {
            let bytes = encode("the durable mark", &mark)?;
            written.uncertain = true;
            written.file.save(&bytes)?;
            written.mark = mark;
            written.uncertain = false;
            self.last.set(mark.last);
        }
        Ok(())
    }
}

/// Migrates the file of format 5. The new file is not updated before the old one is removed.
fn take_over_old(data_path: &Path) -> Result<()> {
    let old = RecordFile::new(data_path.join(OLD_FILE));
    let Some(bytes) = old.load()? else {
        return Ok(());
    };
    SlotFile::create(&data_path.join(FILE), &bytes)?;
    std::fs::remove_file(old.path()).map_err(Error::io("remove", old.path()))?;
    sync_folder(data_path)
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
    fn the_last_written_mark_is_read() {
        let folder = tempfile::tempdir().unwrap();
        assert!(DurableMark::load(folder.path()).unwrap().is_none());
        let mark = DurableMark::create(folder.path()).unwrap();
        mark.set_vote(vote(3)).unwrap();
        mark.raise(Some(9)).unwrap();
        mark.raise(Some(7)).unwrap();
        mark.raise(None).unwrap();
        assert!(mark.is_behind(Some(10)) && !mark.is_behind(Some(9)) && !mark.is_behind(None));
        let expect = |last| {
            let expected = Mark {
                vote: Some(vote(3)),
                last,
            };
            let stored = DurableMark::load(folder.path()).unwrap().unwrap();
            assert_eq!((mark.get(), stored.get()), (expected, expected));
        };
        expect(Some(9));
        mark.lower(12).unwrap();
        expect(Some(9));
        mark.lower(5).unwrap();
        expect(Some(4));
        mark.lower(0).unwrap();
        expect(None);
    }

    #[test]
    fn after_a_failure_the_mark_is_always_rewritten() {
        let folder = tempfile::tempdir().unwrap();
        let mark = DurableMark::create(folder.path()).unwrap();
        mark.raise(Some(4)).unwrap();
        mark.fail(true);
        mark.lower(6).unwrap();
        // The file may already contain 9.
        mark.raise(Some(9)).unwrap_err();
        assert_eq!(mark.get().last, Some(4));
        mark.lower(6).unwrap_err();
        mark.fail(false);
        mark.lower(6).unwrap();
        mark.fail(true);
        mark.lower(6).unwrap();
    }

    #[test]
    fn the_file_of_an_older_format_is_converted() {
        let folder = tempfile::tempdir().unwrap();
        let old = Mark {
            vote: Some(vote(3)),
            last: Some(9),
        };
        let bytes = encode("a mark", &old).unwrap();
        let file = RecordFile::new(folder.path().join(OLD_FILE));
        file.save(&bytes).unwrap();
        assert_eq!(DurableMark::read(folder.path()).unwrap(), Some(old));
        assert!(file.path().exists(), "reading changes nothing");
        for _ in 0..2 {
            let mark = DurableMark::load(folder.path()).unwrap().unwrap();
            assert_eq!(mark.get(), old);
            assert!(!file.path().exists());
        }
        // Interrupted before the old file was removed: nothing was written to the new one.
        DurableMark::create(folder.path()).unwrap();
        file.save(&bytes).unwrap();
        assert_eq!(
            DurableMark::load(folder.path()).unwrap().unwrap().get(),
            old
        );
    }
}
