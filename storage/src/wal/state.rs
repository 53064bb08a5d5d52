//! Tracks the location of each log entry, and the changes that are not written yet. PURE.

use std::collections::{BTreeMap, VecDeque};
use std::io::Result as IoResult;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::record::Position;

/// Called when an append is durable, or could not be made durable.
pub(super) type AppendCallback = Box<dyn FnOnce(IoResult<()>) + Send>;

/// The location of an entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum EntryLocation {
    /// The entry is not written yet.
    Memory(Arc<Vec<u8>>),
    /// The entry is in a segment.
    Segment(SegmentLocation),
}

/// The location of an entry in a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct SegmentLocation {
    /// The position of its record.
    pub(super) position: Position,
    /// The length of the record.
    pub(super) record_len: usize,
    /// The length of the entry alone.
    pub(super) entry_len: usize,
}

impl EntryLocation {
    /// The length of the entry.
    pub(super) fn entry_len(&self) -> usize {
        match self {
            EntryLocation::Memory(bytes) => bytes.len(),
            EntryLocation::Segment(in_segment) => in_segment.entry_len,
        }
    }
}

/// A change that is visible to readers, but not written yet.
pub(super) enum QueuedWrite {
    Append {
        entries: Vec<(u64, Arc<Vec<u8>>)>,
        callback: AppendCallback,
    },
    Truncate {
        from: u64,
    },
    Purge {
        up_to: u64,
        point: Vec<u8>,
    },
    Commit(Vec<u8>),
    /// The changes after this one must not be written before the flag is set.
    Hold(Arc<AtomicBool>),
}

/// The entries of the log, and the queued work of the sync thread.
#[derive(Default)]
pub(super) struct LogState {
    /// The live entries: those above the purge point.
    pub(super) entries: BTreeMap<u64, EntryLocation>,
    /// The sum of their lengths.
    pub(super) live_bytes: u64,
    /// The purge point.
    pub(super) purged: Option<(u64, Vec<u8>)>,
    /// The committed position, as last saved.
    pub(super) committed: Option<Vec<u8>>,
    /// The number of truncations so far. Entry locations that were read before a truncation are invalid after it.
    pub(super) truncation_count: u64,
    /// The changes that the thread has yet to write, in order.
    pub(super) queue: VecDeque<QueuedWrite>,
    /// Whether the sync thread will check the queue within milliseconds without being woken. Until then, a committed
    /// position waits for a change of another kind.
    pub(super) is_lingering: bool,
    /// Whether the hard state must be written even if it has not changed, to try the disk.
    pub(super) is_probe_requested: bool,
    /// Why the sync thread's last write of the hard state has failed.
    pub(super) hard_state_error: Option<String>,
    /// Whether the sync thread should exit.
    pub(super) is_closing: bool,
}

impl LogState {
    /// Takes the changes that may be written now.
    pub(super) fn take_writable(&mut self) -> Vec<QueuedWrite> {
        let is_held = |change: &QueuedWrite| match change {
            QueuedWrite::Hold(released) => !released.load(Ordering::Acquire),
            _ => false,
        };
        let is_commit = |change: &QueuedWrite| matches!(change, QueuedWrite::Commit(_));
        if self.is_lingering && self.queue.iter().all(is_commit) {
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
    pub(super) fn first_index(&self) -> u64 {
        self.purged_index()
            .map_or(0, |purged| purged.saturating_add(1))
    }

    pub(super) fn last_index(&self) -> Option<u64> {
        self.entries.last_key_value().map(|(index, _)| *index)
    }

    /// The index of the last entry, or of the purge point if there is no entry after it.
    pub(super) fn last_or_purged_index(&self) -> Option<u64> {
        self.last_index().or(self.purged_index())
    }

    pub(super) fn is_live(&self, index: u64) -> bool {
        self.entries.contains_key(&index)
    }

    /// The segment of the first live entry, or else the segment `last`. Returns `None` if no segment may be removed
    /// now.
    pub(super) fn first_needed_segment(&self, last: u64) -> Option<u64> {
        if !self.queue.is_empty() {
            // A truncation or a purge may not be on disk yet: removing a segment now could leave a hole.
            return None;
        }
        let needed = match self.entries.first_key_value() {
            Some((_, EntryLocation::Segment(in_segment))) => in_segment.position.segment,
            _ => last,
        };
        debug_assert!(needed <= last, "an entry is in a segment after the last");
        Some(needed)
    }

    /// The entries of `start..end` up to the first hole: as many as fit into `max_bytes`, but at
    /// least one if there is any.
    pub(super) fn select(
        &self,
        start: u64,
        end: u64,
        max_bytes: usize,
    ) -> Vec<(u64, EntryLocation)> {
        let mut selected: Vec<(u64, EntryLocation)> = Vec::new();
        if start >= end {
            return selected;
        }
        let mut remaining = max_bytes;
        for (index, location) in self.entries.range(start..end) {
            if let Some((last, _)) = selected.last()
                && (*index != last + 1 || location.entry_len() > remaining)
            {
                break;
            }
            remaining = remaining.saturating_sub(location.entry_len());
            selected.push((*index, location.clone()));
        }
        debug_assert!(
            selected.is_sorted_by(|(one, _), (next, _)| *next == one + 1),
            "selected entries are not contiguous"
        );
        selected
    }

    pub(super) fn add(&mut self, index: u64, location: EntryLocation) {
        debug_assert!(
            self.last_or_purged_index() < Some(index),
            "entry {index} does not continue the log"
        );
        self.live_bytes += location.entry_len() as u64;
        self.entries.insert(index, location);
    }

    /// Records where an entry was written, unless it was removed or replaced meanwhile.
    pub(super) fn set_location(
        &mut self,
        index: u64,
        bytes: &Arc<Vec<u8>>,
        in_segment: SegmentLocation,
    ) {
        if let Some(location) = self.entries.get_mut(&index)
            && matches!(location, EntryLocation::Memory(its) if Arc::ptr_eq(its, bytes))
        {
            *location = EntryLocation::Segment(in_segment);
        }
    }

    pub(super) fn truncate(&mut self, from: u64) {
        debug_assert!(
            from >= self.first_index(),
            "the log is truncated from {from}, which is purged"
        );
        self.truncation_count += 1;
        let removed = self.entries.split_off(&from);
        self.subtract_live_bytes(&removed);
    }

    pub(super) fn purge(&mut self, up_to: u64, point: Vec<u8>) {
        debug_assert!(
            self.purged_index() <= Some(up_to),
            "the purge point moves back to {up_to}"
        );
        let kept = match up_to.checked_add(1) {
            Some(first) => self.entries.split_off(&first),
            None => BTreeMap::new(),
        };
        let removed = std::mem::replace(&mut self.entries, kept);
        self.subtract_live_bytes(&removed);
        self.purged = Some((up_to, point));
    }

    fn subtract_live_bytes(&mut self, removed: &BTreeMap<u64, EntryLocation>) {
        let bytes: usize = removed.values().map(EntryLocation::entry_len).sum();
        self.live_bytes -= bytes as u64;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_entries(indexes: impl IntoIterator<Item = u64>) -> LogState {
        let mut state = LogState::default();
        for index in indexes {
            state.add(index, location_of(index));
        }
        state
    }

    /// Three entries of ten bytes in each segment.
    fn location_of(index: u64) -> EntryLocation {
        let position = Position {
            segment: 1 + index / 3,
            offset: index % 3 * 30,
        };
        EntryLocation::Segment(SegmentLocation {
            position,
            record_len: 30,
            entry_len: 10,
        })
    }

    #[test]
    fn reads_up_to_a_hole() {
        let state = with_entries([3, 4, 5, 8]);
        let located = |index| (index, location_of(index));
        assert_eq!(state.select(0, 9, 1000), [3, 4, 5].map(located));
        assert_eq!(state.select(6, 9, 1000), [located(8)]);
    }

    #[test]
    fn segments_with_live_entries_are_needed() {
        let mut state = with_entries(0..10);
        assert_eq!(state.first_needed_segment(9), Some(1));
        state.purge(4, Vec::new());
        assert_eq!(state.first_needed_segment(9), Some(2));
        state.purge(5, Vec::new());
        assert_eq!(state.first_needed_segment(9), Some(3));
        state.truncate(6);
        assert_eq!(state.first_needed_segment(9), Some(9));
        state.queue.push_back(QueuedWrite::Truncate { from: 6 });
        assert_eq!(state.first_needed_segment(9), None);
    }

    #[test]
    fn writes_after_a_hold_wait_for_its_release() {
        let mut state = LogState::default();
        let released = Arc::new(AtomicBool::new(false));
        state.queue.push_back(QueuedWrite::Truncate { from: 6 });
        state.queue.push_back(QueuedWrite::Hold(released.clone()));
        state.queue.push_back(QueuedWrite::Truncate { from: 5 });
        assert_eq!(state.take_writable().len(), 1);
        assert_eq!(state.take_writable().len(), 0);
        released.store(true, Ordering::Release);
        assert_eq!(state.take_writable().len(), 2);
    }

    #[test]
    fn a_committed_position_waits_for_another_change_while_the_thread_lingers() {
        let mut state = LogState {
            is_lingering: true,
            ..LogState::default()
        };
        state.queue.push_back(QueuedWrite::Commit(vec![1]));
        assert_eq!(state.take_writable().len(), 0);
        state.queue.push_back(QueuedWrite::Truncate { from: 6 });
        assert_eq!(state.take_writable().len(), 2);
        state.queue.push_back(QueuedWrite::Commit(vec![2]));
        state.is_lingering = false;
        assert_eq!(state.take_writable().len(), 1);
    }

    #[test]
    fn an_entry_that_was_replaced_while_it_was_written_keeps_its_location() {
        let mut state = LogState::default();
        let (old, new) = (Arc::new(vec![1]), Arc::new(vec![1]));
        state.add(0, EntryLocation::Memory(old.clone()));
        state.truncate(0);
        state.add(0, EntryLocation::Memory(new.clone()));
        let EntryLocation::Segment(in_segment) = location_of(0) else {
            panic!("it is in memory");
        };
        state.set_location(0, &old, in_segment);
        assert_eq!(state.entries[&0], EntryLocation::Memory(new.clone()));
        state.set_location(0, &new, in_segment);
        assert_eq!(state.entries[&0], location_of(0));
    }
}
