//! Collects the changes to the registry since it was last written. PURE.

use std::collections::BTreeMap;
use std::sync::Arc;

use foldhash::HashSet;

use crate::registry::db::{Change, RegistrationDb};
use crate::registry::rows::RowChange;

/// The number of changes that are always collected before a write. A crash loses none of them,
/// since the log replays them, and a topic that changes often is written only once.
const ENOUGH: usize = 4 * 1024;

/// A topic is written as a whole. Writing is postponed until at most this many rows are written again
/// per change.
const ROWS_PER_CHANGE: usize = 8;

/// The most changes that are collected, however large the topics are.
const MOST: usize = 256 * 1024;

/// The topics and other rows that have changed.
#[derive(Default)]
pub(super) struct Unwritten {
    /// The log position of the last change; `None` if nothing has changed.
    mark: Option<Vec<u8>>,
    topics: HashSet<Arc<str>>,
    rows: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
    /// Those of the topics that are not new.
    rewritten: Vec<Arc<str>>,
    changes: usize,
    /// The number of changes at which a write is due, as last computed.
    due: Option<usize>,
}

/// The changes to write.
pub(super) struct Taken {
    pub(super) mark: Vec<u8>,
    pub(super) topics: HashSet<Arc<str>>,
    pub(super) rows: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
}

impl Unwritten {
    /// Collects changes, and the log position that they lead to.
    pub(super) fn note(&mut self, changes: Vec<Change>, mark: &[u8]) {
        self.mark = Some(mark.to_vec());
        self.changes += changes.len();
        for change in changes {
            match change {
                Change::Topic { name, created } => {
                    if self.topics.insert(name.clone()) && !created {
                        self.rewritten.push(name);
                    }
                }
                Change::Row(RowChange { key, value }) => drop(self.rows.insert(key, value)),
            }
        }
    }

    /// Whether there are enough changes for a write.
    pub(super) fn is_due(&mut self, db: &RegistrationDb) -> bool {
        if self.changes < self.due.unwrap_or(ENOUGH) {
            return false;
        }
        let rows: usize = self.rewritten.iter().map(|topic| db.rows_of(topic)).sum();
        let due = (rows / ROWS_PER_CHANGE).clamp(ENOUGH, MOST);
        self.due = Some(due);
        self.changes >= due
    }

    /// Takes everything; `None` if nothing has changed.
    pub(super) fn take(&mut self) -> Option<Taken> {
        let Unwritten {
            mark, topics, rows, ..
        } = std::mem::take(self);
        Some(Taken {
            mark: mark?,
            topics,
            rows,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::registry::event::{Event, MemberBatch, Proposal};

    /// Creates channels, one event at a time, until writing is due. Returns the number of changes.
    fn create_until_due(
        db: &mut RegistrationDb,
        unwritten: &mut Unwritten,
        channels: impl Iterator<Item = (String, String)>,
    ) -> Option<usize> {
        let mut changes = 0;
        for (topic, channel) in channels {
            let sequence = db.member(1).map_or(0, |member| member.sequence) + 1;
            changes += create(db, unwritten, sequence, vec![(topic, channel)]);
            if unwritten.is_due(db) {
                return Some(changes);
            }
        }
        None
    }

    fn create(
        db: &mut RegistrationDb,
        unwritten: &mut Unwritten,
        sequence: u64,
        channels: Vec<(String, String)>,
    ) -> usize {
        let events = channels.into_iter();
        let events = events.map(|(topic, channel)| Event::CreateChannel { topic, channel });
        let batch = MemberBatch {
            member: 1,
            incarnation: 1,
            sequence,
            at: 0,
            events: events.collect(),
        };
        let proposal = Proposal {
            batches: vec![batch],
            ..Proposal::default()
        };
        let applied = db.apply(&proposal).unwrap();
        let changes = applied.changes.len();
        unwritten.note(applied.changes, &sequence.to_be_bytes());
        changes
    }

    #[test]
    fn small_topics_are_written_often() {
        let (mut db, mut unwritten) = (RegistrationDb::new(), Unwritten::default());
        let topics = (0..10_000).map(|number| (format!("topic-{number}"), "channel".into()));
        let due = create_until_due(&mut db, &mut unwritten, topics).unwrap();
        assert!((ENOUGH..ENOUGH + 10).contains(&due), "{due}");
        let taken = unwritten.take().unwrap();
        assert!(taken.topics.len() > 1000 && taken.rows.len() == 1);
        assert!(unwritten.take().is_none());
    }

    #[test]
    fn large_topics_are_written_rarely() {
        let (mut db, mut unwritten) = (RegistrationDb::new(), Unwritten::default());
        let channels = |numbers: std::ops::Range<u32>| {
            numbers.map(|number| ("large".to_string(), format!("channel-{number}")))
        };
        let large = channels(0..80_000).collect();
        create(&mut db, &mut unwritten, 1, large);
        unwritten.take();
        let more = channels(80_000..100_000);
        let due = create_until_due(&mut db, &mut unwritten, more).unwrap();
        assert!(due > 2 * ENOUGH, "{due}");
    }
}
