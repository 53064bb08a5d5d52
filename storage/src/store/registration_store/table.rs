//! Collects the changes to the registry, and reads and writes the table with all its rows and the matching head row.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use foldhash::HashSet;
use serde::{Deserialize, Serialize};

use crate::disk::record_file::seal;
use crate::encoding::{decode, encode};
use crate::error::{Error, Result};
use crate::registry::db::{Change, RegistrationDb};
use crate::registry::rows::RowChange;
use crate::store::registration_store::parcels::StoredTopics;
use crate::store::registration_store::sled_engine::{Engine, PairChange, Table};
use crate::store::registration_store::{NUMBER_KEY, TABLE, parcels, read_sealed};

/// Key of the head row, which contains the log position and the state hash. No other row has
/// this key.
pub(super) const HEAD_KEY: &[u8] = b"h";

/// A batch blocks all other writers, so a whole registry is written in small batches: of this many values that belong
/// to no topic, or of topics with this many rows.
const BATCH_VALUES: usize = 256;
const BATCH_ROWS: usize = 8 * 1024;

/// The end of the rows that belong to no topic. The topic blocks come after them.
const ROWS_END: &[u8] = parcels::FIRST_KEY;

/// The table that holds the registry.
pub(super) struct RegistryTable {
    pub(super) rows: Table,
    /// Shared with the snapshot that is being copied; `None` until it is first needed.
    topics: Option<Arc<StoredTopics>>,
}

/// The row that says how far the registry has applied the log.
#[derive(Serialize, Deserialize)]
pub(super) struct Head {
    /// The log position.
    pub(super) mark: Vec<u8>,
    pub(super) state_hash: u128,
    /// The numbers of the blocks that hold the topics.
    parcels: Range<u64>,
}

/// A record of a table, except its head.
pub(super) enum Record<'a> {
    /// Key and value of a row that belongs to no topic.
    Row(&'a [u8], &'a [u8]),
    /// The name and the encoding of a topic.
    Topic(&'a Arc<str>, &'a [u8]),
}

impl RegistryTable {
    /// Opens the table, creating it if necessary.
    pub(super) fn open(engine: &Engine, data_path: &Path) -> Result<RegistryTable> {
        let mut rows = engine.table(TABLE)?;
        // Up to format 8, it was one of several tables, and this one only had its number.
        if let Some(number) = read_sealed(data_path, &rows, NUMBER_KEY)? {
            let number: u64 = decode("a table's number", &number)?;
            rows = engine.table(&format!("{TABLE}-{number}"))?;
        }
        Ok(RegistryTable { rows, topics: None })
    }

    /// Reads the head; `None` if nothing was ever written.
    pub(super) fn head(&self, data_path: &Path) -> Result<Option<Head>> {
        match read_sealed(data_path, &self.rows, HEAD_KEY)? {
            Some(head) => decode("the registry's head", &head).map(Some),
            None if self.rows.range(b"", None).next().is_none() => Ok(None),
            None => Err(Error::corrupt(data_path, "the registry has no head row")),
        }
    }

    /// Reads all records.
    pub(super) fn load(
        &mut self,
        head: &Head,
        mut take: impl FnMut(Record<'_>) -> Result<()>,
    ) -> Result<()> {
        for_each_row(&self.rows, &mut take)?;
        let read = |number| read_parcel(&self.rows, number);
        let take = |name: &_, packed: &_| take(Record::Topic(name, packed));
        let topics = StoredTopics::load(head.parcels.clone(), read, take)?;
        self.topics = Some(Arc::new(topics));
        Ok(())
    }

    /// Builds the batch that writes these changes of the registry. Every batch must be applied, in the order of the
    /// calls.
    pub(super) fn changes(
        &mut self,
        data_path: &Path,
        taken: Taken,
        db: &RegistrationDb,
    ) -> Result<Vec<PairChange>> {
        self.find_topics(data_path)?;
        let mut batch: Vec<PairChange> = taken.rows.into_iter().collect();
        batch.extend(self.write_topics(db, taken.topics)?);
        batch.push(self.head_row(&taken.mark, db)?);
        Ok(batch)
    }

    /// Writes a whole registry to an empty table, with its head last. Not synced.
    pub(super) fn fill(&mut self, db: &RegistrationDb, mark: &[u8]) -> Result<()> {
        self.topics = Some(Arc::default());
        let mut batch: Vec<PairChange> = Vec::new();
        for row in db.rows() {
            batch.push((row.key(), Some(row.value()?)));
            if batch.len() >= BATCH_VALUES {
                self.rows.batch(batch.drain(..))?;
            }
        }
        self.rows.batch(batch)?;
        let mut topics = Vec::new();
        let mut rows = 0;
        for topic in db.topics_after(None, usize::MAX) {
            rows += db.rows_of(&topic);
            topics.push(topic);
            if rows >= BATCH_ROWS {
                rows = 0;
                let changes = self.write_topics(db, topics.drain(..))?;
                self.rows.batch(changes)?;
            }
        }
        let mut last = self.write_topics(db, topics)?;
        last.push(self.head_row(mark, db)?);
        self.rows.batch(last)
    }

    /// A view of the current contents. It must be read before anything else is written.
    pub(super) fn contents(&mut self, data_path: &Path) -> Result<Contents> {
        self.find_topics(data_path)?;
        Ok(Contents {
            rows: self.rows.clone(),
            topics: self.found_topics()?.clone(),
        })
    }

    /// Loads the topic index, unless it is loaded already.
    fn find_topics(&mut self, data_path: &Path) -> Result<()> {
        if self.topics.is_some() {
            return Ok(());
        }
        match self.head(data_path)? {
            Some(head) => self.load(&head, |_| Ok(())),
            None => {
                self.topics = Some(Arc::default());
                Ok(())
            }
        }
    }

    fn write_topics(
        &mut self,
        db: &RegistrationDb,
        names: impl IntoIterator<Item = Arc<str>>,
    ) -> Result<Vec<PairChange>> {
        let mut names: Vec<Arc<str>> = names.into_iter().collect();
        // A registry is loaded faster from sorted names.
        names.sort_unstable();
        let topics = names.into_iter().map(|name| {
            let packed = db.pack(&name)?;
            Ok((name, packed))
        });
        let rows = self.rows.clone();
        let stored = Arc::make_mut(self.found_topics()?);
        stored.write(topics, |number| read_parcel(&rows, number))
    }

    fn found_topics(&mut self) -> Result<&mut Arc<StoredTopics>> {
        let topics = self.topics.as_mut();
        topics.ok_or_else(|| Error::invariant("it is not known where the topics are stored"))
    }

    fn head_row(&mut self, mark: &[u8], db: &RegistrationDb) -> Result<PairChange> {
        let head = Head {
            mark: mark.to_vec(),
            state_hash: db.state_hash(),
            parcels: self.found_topics()?.parcels(),
        };
        let head = encode("the registry's head", &head)?;
        Ok((HEAD_KEY.to_vec(), Some(seal(HEAD_KEY, &head))))
    }
}

/// The contents of the table while nothing is written to it.
pub(super) struct Contents {
    rows: Table,
    topics: Arc<StoredTopics>,
}

impl Contents {
    /// Drops the reference to the topic index, so that the next write need not clone it.
    pub(super) fn release(&mut self) {
        self.topics = Arc::default();
    }

    /// Reads all records.
    pub(super) fn for_each(&self, mut take: impl FnMut(Record<'_>) -> Result<()>) -> Result<()> {
        for_each_row(&self.rows, &mut take)?;
        let read = |number| read_parcel(&self.rows, number);
        let topics = &self.topics;
        topics.for_each(read, |name, packed| take(Record::Topic(name, packed)))
    }
}

fn for_each_row(rows: &Table, take: &mut impl FnMut(Record<'_>) -> Result<()>) -> Result<()> {
    for pair in rows.range(b"", Some(ROWS_END)) {
        let (key, value) = pair?;
        if key != HEAD_KEY {
            take(Record::Row(&key, &value))?;
        }
    }
    Ok(())
}

fn read_parcel(rows: &Table, number: u64) -> Result<Vec<u8>> {
    let keys = parcels::keys(number);
    let mut parcel = Vec::new();
    for piece in rows.range(&keys.start, Some(&keys.end)) {
        parcel.extend(piece?.1);
    }
    Ok(parcel)
}

/// The number of changes that are always collected before a write. A crash loses none of them,
/// since the log replays them, and a topic that changes often is written only once.
const ENOUGH: usize = 4 * 1024;

/// A topic is always rewritten as a whole. To bound write amplification, a write is postponed until it rewrites at most
/// this many rows per change.
const ROWS_PER_CHANGE: usize = 8;

/// The maximum number of changes that are collected, however large the topics are.
const MOST: usize = 256 * 1024;

/// The topics and other rows that have changed.
#[derive(Default)]
pub(super) struct Unwritten {
    /// The log position of the last change; `None` if nothing has changed.
    mark: Option<Vec<u8>>,
    topics: HashSet<Arc<str>>,
    rows: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
    /// The changed topics that existed before.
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
        let events = channels
            .into_iter()
            .map(|(topic, channel)| Event::CreateChannel { topic, channel });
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
