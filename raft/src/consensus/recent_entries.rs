//! Keeps the end of the log in memory. PURE.
//!
//! Every entry is read several times right after it was appended: to send it to each follower, and
//! to apply it. Without this, each of them would read and decode it again.

use std::collections::VecDeque;

use openraft::RaftLogId;

use crate::types::Entry;

/// The most entries kept, in bytes as encoded. Longer ones are not kept: in memory, they take several
/// times as much.
const MOST_BYTES: usize = 1024 * 1024;

/// The last entries, without gaps.
#[derive(Default)]
pub(super) struct RecentEntries {
    /// Each with its encoded length.
    entries: VecDeque<(usize, Entry)>,
    bytes: usize,
}

impl RecentEntries {
    /// Adds the new end of the log, with its encoded length.
    pub(super) fn push(&mut self, entry: Entry, length: usize) {
        if self.end().is_some_and(|end| end != index(&entry)) {
            *self = RecentEntries::default();
        }
        self.bytes += length;
        self.entries.push_back((length, entry));
        while self.bytes > MOST_BYTES
            && let Some((length, _)) = self.entries.pop_front()
        {
            self.bytes -= length;
        }
    }

    /// The entries from `start` to before `end`: as many as fit into `most_bytes`, but at least one.
    /// `None` if the first one is not kept.
    pub(super) fn read(&self, start: u64, end: u64, most_bytes: usize) -> Option<Vec<Entry>> {
        let (_, first) = self.entries.front()?;
        let skipped = usize::try_from(start.checked_sub(index(first))?).ok()?;
        let mut bytes = 0;
        let read = self.entries.iter().skip(skipped);
        let read = read.take_while(|(length, entry)| {
            let fits = bytes == 0 || bytes + length <= most_bytes;
            bytes += length;
            fits && index(entry) < end
        });
        let read: Vec<Entry> = read.map(|(_, entry)| entry.clone()).collect();
        (!read.is_empty()).then_some(read)
    }

    /// Forgets the entries from this index on, which are about to be removed from the log.
    pub(super) fn truncate(&mut self, from: u64) {
        self.retain(|index| index < from);
    }

    /// Forgets the entries up to this index, which were purged.
    pub(super) fn purge(&mut self, upto: u64) {
        self.retain(|index| index > upto);
    }

    fn retain(&mut self, keep: impl Fn(u64) -> bool) {
        self.entries.retain(|(_, entry)| keep(index(entry)));
        self.bytes = self.entries.iter().map(|(length, _)| length).sum();
    }

    /// The index after the last entry.
    fn end(&self) -> Option<u64> {
        self.entries.back().map(|(_, last)| index(last) + 1)
    }
}

fn index(entry: &Entry) -> u64 {
    entry.get_log_id().index
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{LeaderId, LogId};
    use openraft::EntryPayload;

    fn entry(index: u64) -> Entry {
        Entry {
            log_id: LogId::new(LeaderId::new(1, 1), index),
            payload: EntryPayload::Blank,
        }
    }

    /// Entries 10 to 14, of 100 bytes each.
    fn five() -> RecentEntries {
        let mut recent = RecentEntries::default();
        (10..15).for_each(|index| recent.push(entry(index), 100));
        recent
    }

    fn read(recent: &RecentEntries, start: u64, end: u64, most_bytes: usize) -> Option<Vec<u64>> {
        let read = recent.read(start, end, most_bytes)?;
        Some(read.iter().map(index).collect())
    }

    #[test]
    fn ranges() {
        let recent = five();
        for (start, end, most_bytes, expected) in [
            (10, 15, 1000, Some(vec![10, 11, 12, 13, 14])),
            (12, 14, 1000, Some(vec![12, 13])),
            (12, 99, 1000, Some(vec![12, 13, 14])),
            (10, 15, 299, Some(vec![10, 11])),
            (11, 15, 1, Some(vec![11])),
            (9, 15, 1000, None),
            (15, 99, 1000, None),
            (12, 12, 1000, None),
        ] {
            let found = read(&recent, start, end, most_bytes);
            assert_eq!(found, expected, "{start} to {end}, {most_bytes} bytes");
        }
        assert_eq!(read(&RecentEntries::default(), 0, 9, 1000), None);
    }

    #[test]
    fn entries_that_left_the_log_are_forgotten() {
        let mut recent = five();
        recent.truncate(13);
        recent.purge(10);
        assert_eq!(read(&recent, 11, 99, 1000), Some(vec![11, 12]));
        assert_eq!((read(&recent, 10, 99, 1000), recent.bytes), (None, 200));
        // The log continues elsewhere after a snapshot was installed.
        recent.push(entry(50), 100);
        assert_eq!(
            (read(&recent, 50, 99, 1000), recent.bytes),
            (Some(vec![50]), 100)
        );
    }

    #[test]
    fn memory_is_bounded() {
        let mut recent = five();
        recent.push(entry(15), MOST_BYTES - 250);
        assert_eq!(read(&recent, 13, 99, usize::MAX), Some(vec![13, 14, 15]));
        assert_eq!(read(&recent, 12, 99, usize::MAX), None);
        recent.push(entry(16), MOST_BYTES + 1);
        assert_eq!((read(&recent, 16, 99, usize::MAX), recent.bytes), (None, 0));
        recent.push(entry(17), 100);
        assert_eq!(read(&recent, 17, 99, 1000), Some(vec![17]));
    }
}
