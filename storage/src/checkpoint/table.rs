//! Collects the changes to the registry, and reads and writes the table with all its rows and the matching head row.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use foldhash::HashSet;
use serde::{Deserialize, Serialize};

use crate::checkpoint::sled_engine::{Engine, KeyChange, Table};
use crate::checkpoint::topic_blocks::TopicIndex;
use crate::checkpoint::{LEGACY_TABLE_NUMBER_KEY, TABLE_NAME, read_sealed, topic_blocks};
use crate::encoding::{decode, encode};
use crate::error::{Error, Result};
use crate::fs::record_file::seal;
use crate::registry::db::{Change, RegistrationDb};
use crate::registry::rows::RowChange;

/// Key of the head row, which contains the log position and the state hash. No other row has
/// this key.
pub(super) const HEAD_KEY: &[u8] = b"h";

/// A batch blocks all other writers, so a whole registry is written in small batches: of this many values that belong
/// to no topic, or of topics with this many rows.
const MAX_BATCH_VALUES: usize = 256;
const MAX_BATCH_TOPIC_ROWS: usize = 8 * 1024;

/// The end of the rows that belong to no topic. The topic blocks come after them.
const ROWS_END_KEY: &[u8] = topic_blocks::FIRST_KEY;

/// The table that holds the registry.
pub(super) struct RegistryTable {
    pub(super) rows: Table,
    /// Shared with the snapshot that is being copied; `None` until it is first needed.
    topic_index: Option<Arc<TopicIndex>>,
}

/// The row that says how far the registry has applied the log.
#[derive(Serialize, Deserialize)]
pub(super) struct HeadRow {
    /// The log position.
    pub(super) applied_state: Vec<u8>,
    pub(super) state_hash: u128,
    /// The numbers of the blocks that hold the topics.
    blocks: Range<u64>,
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
        let mut rows = engine.table(TABLE_NAME)?;
        // Up to format 8, it was one of several tables, and this one only had its number.
        if let Some(number) = read_sealed(data_path, &rows, LEGACY_TABLE_NUMBER_KEY)? {
            let number: u64 = decode("a table's number", &number)?;
            rows = engine.table(&format!("{TABLE_NAME}-{number}"))?;
        }
        Ok(RegistryTable {
            rows,
            topic_index: None,
        })
    }

    /// Reads the head; `None` if nothing was ever written.
    pub(super) fn read_head(&self, data_path: &Path) -> Result<Option<HeadRow>> {
        match read_sealed(data_path, &self.rows, HEAD_KEY)? {
            Some(head) => decode("the registry's head", &head).map(Some),
            None if self.rows.range(b"", None).next().is_none() => Ok(None),
            None => Err(Error::corrupt(data_path, "the registry has no head row")),
        }
    }

    /// Reads all records.
    pub(super) fn load(
        &mut self,
        head: &HeadRow,
        mut visit: impl FnMut(Record<'_>) -> Result<()>,
    ) -> Result<()> {
        for_each_row(&self.rows, &mut visit)?;
        let read = |number| read_block(&self.rows, number);
        let visit = |name: &_, packed: &_| visit(Record::Topic(name, packed));
        let topics = TopicIndex::load(head.blocks.clone(), read, visit)?;
        self.topic_index = Some(Arc::new(topics));
        Ok(())
    }

    /// Builds the batch that writes these changes of the registry. Every batch must be applied, in the order of the
    /// calls.
    pub(super) fn build_batch(
        &mut self,
        data_path: &Path,
        dirty: DirtySet,
        db: &RegistrationDb,
    ) -> Result<Vec<KeyChange>> {
        self.ensure_topic_index(data_path)?;
        let mut batch: Vec<KeyChange> = dirty.rows.into_iter().collect();
        batch.extend(self.write_topics(db, dirty.topics)?);
        batch.push(self.head_row(&dirty.applied_state, db)?);
        Ok(batch)
    }

    /// Writes a whole registry to an empty table, with its head last. Not synced.
    pub(super) fn write_all(&mut self, db: &RegistrationDb, applied_state: &[u8]) -> Result<()> {
        self.topic_index = Some(Arc::default());
        let mut batch: Vec<KeyChange> = Vec::new();
        for row in db.rows() {
            batch.push((row.key(), Some(row.value()?)));
            if batch.len() >= MAX_BATCH_VALUES {
                self.rows.apply_batch(batch.drain(..))?;
            }
        }
        self.rows.apply_batch(batch)?;
        let mut topics = Vec::new();
        let mut rows = 0;
        for topic in db.topics_after(None, usize::MAX) {
            rows += db.topic_row_count(&topic);
            topics.push(topic);
            if rows >= MAX_BATCH_TOPIC_ROWS {
                rows = 0;
                let changes = self.write_topics(db, topics.drain(..))?;
                self.rows.apply_batch(changes)?;
            }
        }
        let mut last = self.write_topics(db, topics)?;
        last.push(self.head_row(applied_state, db)?);
        self.rows.apply_batch(last)
    }

    /// A view of the current contents. It must be read before anything else is written.
    pub(super) fn view(&mut self, data_path: &Path) -> Result<TableView> {
        self.ensure_topic_index(data_path)?;
        Ok(TableView {
            rows: self.rows.clone(),
            topic_index: self.topic_index_mut()?.clone(),
        })
    }

    /// Loads the topic index, unless it is loaded already.
    fn ensure_topic_index(&mut self, data_path: &Path) -> Result<()> {
        if self.topic_index.is_some() {
            return Ok(());
        }
        match self.read_head(data_path)? {
            Some(head) => self.load(&head, |_| Ok(())),
            None => {
                self.topic_index = Some(Arc::default());
                Ok(())
            }
        }
    }

    fn write_topics(
        &mut self,
        db: &RegistrationDb,
        names: impl IntoIterator<Item = Arc<str>>,
    ) -> Result<Vec<KeyChange>> {
        let mut names: Vec<Arc<str>> = names.into_iter().collect();
        // A registry is loaded faster from sorted names.
        names.sort_unstable();
        let topics = names.into_iter().map(|name| {
            let packed = db.encode_topic(&name)?;
            Ok((name, packed))
        });
        let rows = self.rows.clone();
        let index = Arc::make_mut(self.topic_index_mut()?);
        index.write(topics, |number| read_block(&rows, number))
    }

    fn topic_index_mut(&mut self) -> Result<&mut Arc<TopicIndex>> {
        let topics = self.topic_index.as_mut();
        topics.ok_or_else(|| Error::invariant("it is not known where the topics are stored"))
    }

    fn head_row(&mut self, applied_state: &[u8], db: &RegistrationDb) -> Result<KeyChange> {
        let head = HeadRow {
            applied_state: applied_state.to_vec(),
            state_hash: db.state_hash(),
            blocks: self.topic_index_mut()?.blocks(),
        };
        let head = encode("the registry's head", &head)?;
        Ok((HEAD_KEY.to_vec(), Some(seal(HEAD_KEY, &head))))
    }
}

/// The contents of the table while nothing is written to it.
pub(super) struct TableView {
    rows: Table,
    topic_index: Arc<TopicIndex>,
}

impl TableView {
    /// Drops the reference to the topic index, so that the next write need not clone it.
    pub(super) fn release_index(&mut self) {
        self.topic_index = Arc::default();
    }

    /// Reads all records.
    pub(super) fn for_each(&self, mut visit: impl FnMut(Record<'_>) -> Result<()>) -> Result<()> {
        for_each_row(&self.rows, &mut visit)?;
        let read = |number| read_block(&self.rows, number);
        let topics = &self.topic_index;
        topics.for_each(read, |name, packed| visit(Record::Topic(name, packed)))
    }
}

fn for_each_row(rows: &Table, visit: &mut impl FnMut(Record<'_>) -> Result<()>) -> Result<()> {
    for pair in rows.range(b"", Some(ROWS_END_KEY)) {
        let (key, value) = pair?;
        if key != HEAD_KEY {
            visit(Record::Row(&key, &value))?;
        }
    }
    Ok(())
}

fn read_block(rows: &Table, number: u64) -> Result<Vec<u8>> {
    let keys = topic_blocks::key_range(number);
    let mut block = Vec::new();
    for chunk in rows.range(&keys.start, Some(&keys.end)) {
        block.extend(chunk?.1);
    }
    Ok(block)
}

/// The number of changes that are always collected before a write. A crash loses none of them,
/// since the log replays them, and a topic that changes often is written only once.
const MIN_CHANGES_PER_WRITE: usize = 4 * 1024;

/// A topic is always rewritten as a whole. To bound write amplification, a write is postponed until it rewrites at most
/// this many rows per change. A larger number slows down a fleet that connects, because all its nsqds change the same
/// topics. A smaller one makes the replay after a crash longer, up to [`MAX_CHANGES_PER_WRITE`].
const MAX_REWRITTEN_ROWS_PER_CHANGE: usize = 3;

/// The maximum number of changes that are collected, however large the topics are.
const MAX_CHANGES_PER_WRITE: usize = 256 * 1024;

/// The topics and other rows that have changed.
#[derive(Default)]
pub(super) struct DirtySet {
    /// The log position of the last change.
    applied_state: Vec<u8>,
    topics: HashSet<Arc<str>>,
    rows: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
    /// The changed topics that existed before.
    rewritten_topics: Vec<Arc<str>>,
    change_count: usize,
    /// The number of changes at which a write is due, as last computed.
    write_threshold: Option<usize>,
}

impl DirtySet {
    /// Collects changes, and the log position that they lead to.
    pub(super) fn record(&mut self, changes: Vec<Change>, applied_state: &[u8]) {
        self.applied_state = applied_state.to_vec();
        self.change_count += changes.len();
        for change in changes {
            match change {
                Change::Topic { name, created } => {
                    if self.topics.insert(name.clone()) && !created {
                        self.rewritten_topics.push(name);
                    }
                }
                Change::Row(RowChange { key, value }) => drop(self.rows.insert(key, value)),
            }
        }
    }

    /// Whether there are enough changes for a write.
    pub(super) fn is_write_due(&mut self, db: &RegistrationDb) -> bool {
        if self.change_count < self.write_threshold.unwrap_or(MIN_CHANGES_PER_WRITE) {
            return false;
        }
        let rows: usize = self
            .rewritten_topics
            .iter()
            .map(|topic| db.topic_row_count(topic))
            .sum();
        let due = (rows / MAX_REWRITTEN_ROWS_PER_CHANGE)
            .clamp(MIN_CHANGES_PER_WRITE, MAX_CHANGES_PER_WRITE);
        self.write_threshold = Some(due);
        self.change_count >= due
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::registry::event::Event;
    use crate::tests::apply;

    /// Applies events one at a time, until a write is due. Returns the changes.
    fn apply_until_due(db: &mut RegistrationDb, events: impl Iterator<Item = Event>) -> DirtySet {
        let mut dirty = DirtySet::default();
        for event in events {
            dirty.record(apply(db, [event]), b"");
            if dirty.is_write_due(db) {
                return dirty;
            }
        }
        panic!("no write is due");
    }

    #[test]
    fn small_topics_are_written_often() {
        let topics = (0..10_000).map(|number| Event::CreateChannel {
            topic: format!("topic-{number}"),
            channel: "channel".into(),
        });
        let dirty = apply_until_due(&mut RegistrationDb::new(), topics);
        let due = dirty.change_count;
        assert!(
            (MIN_CHANGES_PER_WRITE..MIN_CHANGES_PER_WRITE + 10).contains(&due),
            "{due}"
        );
        assert!(dirty.topics.len() > 1000 && dirty.rows.len() == 1);
    }

    #[test]
    fn large_topics_are_written_rarely() {
        let create = |number| Event::CreateChannel {
            topic: "large".into(),
            channel: format!("channel-{number}"),
        };
        let mut db = RegistrationDb::new();
        let rows = 25_000;
        apply(&mut db, (0..rows).map(create));
        let due = apply_until_due(&mut db, (rows..2 * rows).map(create)).change_count;
        assert!(due > 2 * MIN_CHANGES_PER_WRITE, "{due}");
    }
}
