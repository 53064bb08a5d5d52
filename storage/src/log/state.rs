//! Tracks the location of each log entry, and the changes that are not written yet. PURE.

use std::collections::{BTreeMap, VecDeque};
use std::io::Result as IoResult;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::record::Position;

/// Called when an append is durable, or could not be made durable.
pub(super) type Done = Box<dyn FnOnce(IoResult<()>) + Send>;

/// The location of an entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Place {
    /// The entry is not written yet.
    Memory(Arc<Vec<u8>>),
    /// The entry is in a segment.
    Segment(Stored),
}

/// The location of an entry in a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Stored {
    /// The position of its record.
    pub(super) position: Position,
    /// The length of the record.
    pub(super) length: usize,
    /// The length of the entry alone.
    pub(super) bytes: usize,
}

impl Place {
    /// The length of the entry.
    pub(super) fn bytes(&self) -> usize {
        match self {
            Place::Memory(bytes) => bytes.len(),
            Place::Segment(stored) => stored.bytes,
        }
    }
}

/// A change that is visible to readers, but not written yet.
pub(super) enum Change {
    Append {
        entries: Vec<(u64, Arc<Vec<u8>>)>,
        done: Done,
    },
    Truncate {
        from: u64,
    },
    Purge {
        upto: u64,
        point: Vec<u8>,
    },
    Commit(Vec<u8>),
    /// The changes after this one must not be written before the flag is set.
    Hold(Arc<AtomicBool>),
}

/// The entries of the log, and the pending work of the sync thread.
#[derive(Default)]
pub(super) struct State {
    /// The live entries: those above the purge point.
    pub(super) entries: BTreeMap<u64, Place>,
    /// The sum of their lengths.
    pub(super) live_bytes: u64,
    /// The purge point.
    pub(super) purged: Option<(u64, Vec<u8>)>,
    /// The committed position, as last saved.
    pub(super) committed: Option<Vec<u8>>,
    /// The number of truncations so far. Entry locations that were read before a truncation are invalid after it.
    pub(super) epoch: u64,
    /// The changes that the thread has yet to write, in order.
    pub(super) queue: VecDeque<Change>,
    /// Whether the sync thread will check the queue within milliseconds without being woken. Until then, a committed
    /// position waits for a change of another kind.
    pub(super) lingers: bool,
    /// Whether the sync thread should exit.
    pub(super) closing: bool,
}

impl State {
    /// Takes the changes that may be written now.
    pub(super) fn take_writable(&mut self) -> Vec<Change> {
        let is_held = |change: &Change| match change {
            Change::Hold(released) => !released.load(Ordering::Acquire),
            _ => false,
        };
        let is_position = |change: &Change| matches!(change, Change::Commit(_));
        if self.lingers && self.queue.iter().all(is_position) {
            return Vec::new();
        }
        let held = self.queue.iter().position(is_held);
        self.queue
            .drain(..held.unwrap_or(self.queue.len()))
            .collect()
    }

    pub(super) fn purged_index(&self) -> Option<u64> {
        self.purged.as_ref().map(|(index, _)| *index)
    }

    /// The index after the purge point.
    pub(super) fn first_possible(&self) -> u64 {
        self.purged_index()
            .map_or(0, |purged| purged.saturating_add(1))
    }

    pub(super) fn last_entry(&self) -> Option<u64> {
        self.entries.last_key_value().map(|(index, _)| *index)
    }

    /// The index of the last entry, or of the purge point if there is no entry after it.
    pub(super) fn end(&self) -> Option<u64> {
        self.last_entry().or(self.purged_index())
    }

    pub(super) fn is_live(&self, index: u64) -> bool {
        self.entries.contains_key(&index)
    }

    /// The segment of the first live entry, or else the segment `last`. Returns `None` if no segment may be removed
    /// now.
    pub(super) fn first_needed(&self, last: u64) -> Option<u64> {
        if !self.queue.is_empty() {
            // A truncation or a purge may not be on disk yet: removing a segment now could leave a hole.
            return None;
        }
        let needed = match self.entries.first_key_value() {
            Some((_, Place::Segment(stored))) => stored.position.segment,
            _ => last,
        };
        debug_assert!(needed <= last, "an entry is in a segment after the last");
        Some(needed)
    }

    /// The entries of `start..end` up to the first hole: as many as fit into `max_bytes`, but at
    /// least one if there is any.
    pub(super) fn select(&self, start: u64, end: u64, max_bytes: usize) -> Vec<(u64, Place)> {
        let mut selected: Vec<(u64, Place)> = Vec::new();
        if start >= end {
            return selected;
        }
        let mut left = max_bytes;
        for (index, place) in self.entries.range(start..end) {
            if let Some((last, _)) = selected.last()
                && (*index != last + 1 || place.bytes() > left)
            {
                break;
            }
            left = left.saturating_sub(place.bytes());
            selected.push((*index, place.clone()));
        }
        debug_assert!(
            selected.is_sorted_by(|(one, _), (next, _)| *next == one + 1),
            "selected entries are not contiguous"
        );
        selected
    }

    pub(super) fn add(&mut self, index: u64, place: Place) {
        debug_assert!(
            self.end() < Some(index),
            "entry {index} does not continue the log"
        );
        self.live_bytes += place.bytes() as u64;
        self.entries.insert(index, place);
    }

    /// Records where an entry was written, unless it was removed or replaced meanwhile.
    pub(super) fn written(&mut self, index: u64, bytes: &Arc<Vec<u8>>, stored: Stored) {
        if let Some(place) = self.entries.get_mut(&index)
            && matches!(place, Place::Memory(its) if Arc::ptr_eq(its, bytes))
        {
            *place = Place::Segment(stored);
        }
    }

    pub(super) fn truncate(&mut self, from: u64) {
        debug_assert!(
            from >= self.first_possible(),
            "the log is truncated from {from}, which is purged"
        );
        self.epoch += 1;
        let removed = self.entries.split_off(&from);
        self.forget(&removed);
    }

    pub(super) fn purge(&mut self, upto: u64, point: Vec<u8>) {
        debug_assert!(
            self.purged_index() <= Some(upto),
            "the purge point moves back to {upto}"
        );
        let kept = match upto.checked_add(1) {
            Some(first) => self.entries.split_off(&first),
            None => BTreeMap::new(),
        };
        let removed = std::mem::replace(&mut self.entries, kept);
        self.forget(&removed);
        self.purged = Some((upto, point));
    }

    fn forget(&mut self, removed: &BTreeMap<u64, Place>) {
        let bytes: usize = removed.values().map(Place::bytes).sum();
        self.live_bytes -= bytes as u64;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_entries(indexes: impl IntoIterator<Item = u64>) -> State {
        let mut state = State::default();
        for index in indexes {
            state.add(index, place(index));
        }
        state
    }

    /// Three entries of ten bytes in each segment.
    fn place(index: u64) -> Place {
        let position = Position {
            segment: 1 + index / 3,
            offset: index % 3 * 30,
        };
        Place::Segment(Stored {
            position,
            length: 30,
            bytes: 10,
        })
    }

    #[test]
    fn reads_up_to_a_hole() {
        let state = with_entries([3, 4, 5, 8]);
        for (start, end, max_bytes, expected) in [
            (0, 9, 1000, vec![3, 4, 5]),
            (4, 5, 1000, vec![4]),
            (5, 5, 1000, vec![]),
            (6, 3, 1000, vec![]),
            (6, 9, 1000, vec![8]),
            (9, u64::MAX, 1000, vec![]),
            (3, 6, 20, vec![3, 4]),
            (3, 6, 19, vec![3]),
            (3, 6, 0, vec![3]),
        ] {
            let selected = state.select(start, end, max_bytes);
            assert!(selected.iter().all(|(index, at)| *at == place(*index)));
            let indexes: Vec<u64> = selected.iter().map(|(index, _)| *index).collect();
            assert_eq!(indexes, expected, "{start}..{end} in {max_bytes} bytes");
        }
    }

    #[test]
    fn segments_with_live_entries_are_needed() {
        let mut state = with_entries(0..10);
        assert_eq!(state.first_needed(9), Some(1));
        state.purge(4, Vec::new());
        assert_eq!(state.first_needed(9), Some(2));
        state.purge(5, Vec::new());
        assert_eq!(state.first_needed(9), Some(3));
        state.truncate(6);
        assert_eq!(state.first_needed(9), Some(9));
        state.queue.push_back(Change::Truncate { from: 6 });
        assert_eq!(state.first_needed(9), None);
    }

    #[test]
    fn changes_behind_a_hold_wait_for_its_release() {
        let mut state = State::default();
        let released = Arc::new(AtomicBool::new(false));
        state.queue.push_back(Change::Truncate { from: 6 });
        state.queue.push_back(Change::Hold(released.clone()));
        state.queue.push_back(Change::Truncate { from: 5 });
        assert_eq!(state.take_writable().len(), 1);
        assert_eq!(state.take_writable().len(), 0);
        released.store(true, Ordering::Release);
        assert_eq!(state.take_writable().len(), 2);
    }

    #[test]
    fn a_committed_position_waits_for_another_change_while_the_thread_lingers() {
        let mut state = State {
            lingers: true,
            ..State::default()
        };
        state.queue.push_back(Change::Commit(vec![1]));
        assert_eq!(state.take_writable().len(), 0);
        state.queue.push_back(Change::Truncate { from: 6 });
        assert_eq!(state.take_writable().len(), 2);
        state.queue.push_back(Change::Commit(vec![2]));
        state.lingers = false;
        assert_eq!(state.take_writable().len(), 1);
    }

    #[test]
    fn an_entry_that_was_replaced_while_it_was_written_keeps_its_place() {
        let mut state = State::default();
        let (old, new) = (Arc::new(vec![1]), Arc::new(vec![1]));
        state.add(0, Place::Memory(old.clone()));
        state.truncate(0);
        state.add(0, Place::Memory(new.clone()));
        let Place::Segment(stored) = place(0) else {
            panic!("it is in memory");
        };
        state.written(0, &old, stored);
        assert_eq!(state.entries[&0], Place::Memory(new.clone()));
        state.written(0, &new, stored);
        assert_eq!(state.entries[&0], place(0));
    }

    #[test]
    fn truncating_moves_the_end() {
        let mut state = with_entries(0..10);
        state.truncate(4);
        assert_eq!((state.end(), state.live_bytes), (Some(3), 40));
        state.truncate(0);
        assert_eq!((state.end(), state.live_bytes), (None, 0));
    }

    #[test]
    fn purging_beyond_the_end_moves_the_end() {
        let mut state = with_entries(0..10);
        state.purge(5, vec![5]);
        assert_eq!((state.end(), state.live_bytes), (Some(9), 40));
        state.purge(20, vec![20]);
        assert_eq!((state.end(), state.live_bytes), (Some(20), 0));
        assert_eq!((state.last_entry(), state.first_possible()), (None, 21));
    }
}
