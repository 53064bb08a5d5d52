//! Encodes the topics of one write together as a *block*, and tracks which block has the current value of each topic.
//! PURE.
//!
//! Most topics take less than a hundred bytes, and sled's overhead for each value is much larger than that. So the
//! topics that are written together share values: a block is split into chunks that are as large as the engine permits.
//! A block also names the topics that were removed.
//!
//! This is a small log-structured store. Blocks are numbered and immutable, and the newest block that names a topic
//! wins. A topic that changes is written to a new block, which turns its earlier value into garbage. If more than half
//! is garbage, the oldest block is removed, and its live topics are written again. Since it is always the oldest block,
//! the removal markers in it can be dropped: no earlier block names those topics.

use std::collections::{HashSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use foldhash::HashMap;

use crate::checkpoint::sled_engine::{KeyChange, MAX_INLINE_VALUE_BYTES};
use crate::error::{Error, Result};

/// The first byte of a chunk's key, followed by the numbers of the block and of the chunk. No other row's key starts
/// with it.
const KEY_PREFIX: u8 = b'z';

/// Sorts before the keys of all chunks, and after those of all other rows.
pub(super) const FIRST_KEY: &[u8] = &[KEY_PREFIX];

/// The value length that marks a topic as removed.
const REMOVED_TOPIC_LEN: u32 = u32::MAX;

/// A block that is being built.
#[derive(Default)]
pub(super) struct TopicBlock(Vec<u8>);

impl TopicBlock {
    /// Adds a topic with its value, or the removal of one. Returns the number of bytes it takes.
    pub(super) fn add(&mut self, topic: &str, packed: Option<&[u8]>) -> Result<usize> {
        let length = |bytes: &[u8]| {
            u32::try_from(bytes.len())
                .ok()
                .filter(|length| *length != REMOVED_TOPIC_LEN)
                .ok_or_else(|| invalid(format!("topic {topic} takes more than 4 GiB")))
        };
        let value_length = packed.map_or(Ok(REMOVED_TOPIC_LEN), length)?;
        self.0.extend(length(topic.as_bytes())?.to_be_bytes());
        self.0.extend(value_length.to_be_bytes());
        self.0.extend(topic.as_bytes());
        self.0.extend(packed.unwrap_or_default());
        Ok(encoded_len(topic, packed.unwrap_or_default()))
    }

    /// The number of bytes so far.
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    /// The rows that store the block under this number.
    pub(super) fn rows(&self, number: u64) -> impl Iterator<Item = KeyChange> {
        let chunks = self.0.chunks(MAX_INLINE_VALUE_BYTES);
        (0..)
            .map(move |chunk| key(number, chunk))
            .zip(chunks.map(|chunk| Some(chunk.to_vec())))
    }
}

/// The number of bytes that a topic takes in a block.
fn encoded_len(topic: &str, packed: &[u8]) -> usize {
    2 * size_of::<u32>() + topic.len() + packed.len()
}

/// The changes that delete a block of this length.
pub(super) fn delete_changes(number: u64, length: usize) -> impl Iterator<Item = KeyChange> {
    let chunks = length.div_ceil(MAX_INLINE_VALUE_BYTES) as u64;
    (0..chunks).map(move |chunk| (key(number, chunk), None))
}

/// The range of the keys of a block's chunks.
pub(super) fn key_range(number: u64) -> Range<Vec<u8>> {
    key(number, 0)..key(number.saturating_add(1), 0)
}

fn key(number: u64, chunk: u64) -> Vec<u8> {
    let mut key = vec![KEY_PREFIX];
    key.extend(number.to_be_bytes());
    key.extend(chunk.to_be_bytes());
    key
}

/// A topic in a block: its name, and its value unless it was removed.
pub(super) type BlockEntry<'a> = (&'a str, Option<&'a [u8]>);

/// Decodes a block from its concatenated chunks.
fn decode_block(joined: &[u8]) -> impl Iterator<Item = Result<BlockEntry<'_>>> {
    let mut rest = joined;
    std::iter::from_fn(move || {
        if rest.is_empty() {
            return None;
        }
        let topic = decode_entry(&mut rest);
        if topic.is_none() {
            rest = &[];
        }
        Some(topic.ok_or_else(|| invalid("a piece is missing or damaged".into())))
    })
}

fn decode_entry<'a>(rest: &mut &'a [u8]) -> Option<BlockEntry<'a>> {
    let mut length = || {
        let (length, after) = rest.split_first_chunk()?;
        *rest = after;
        Some(u32::from_be_bytes(*length))
    };
    let (name, value) = (length()?, length()?);
    let mut split_off = |length: u32| {
        let (taken, after) = rest.split_at_checked(usize::try_from(length).ok()?)?;
        *rest = after;
        Some(taken)
    };
    let name = std::str::from_utf8(split_off(name)?).ok()?;
    match value {
        REMOVED_TOPIC_LEN => Some((name, None)),
        value => Some((name, Some(split_off(value)?))),
    }
}

fn invalid(reason: String) -> Error {
    Error::Encoding {
        what: "the topics of a write",
        reason,
    }
}

/// Garbage that is always tolerated, in bytes.
const TOLERATED_GARBAGE_BYTES: usize = 1024 * 1024;

/// A write starts another block after this many bytes, so that collecting one is quick. Only a larger topic makes a
/// larger block.
const MAX_BLOCK_BYTES: usize = 256 * 1024;

/// A write collects old blocks until it has copied this many times the bytes of its own topics. The factor exceeds one,
/// so that garbage is collected faster than it is produced.
const GC_COPY_FACTOR: usize = 2;

/// The location of each topic, and the sizes that garbage collection needs.
#[derive(Debug, Clone, Default)]
pub(super) struct TopicIndex {
    locations: HashMap<Arc<str>, TopicLocation>,
    /// The number of the oldest block.
    oldest_block: u64,
    /// The length of each block, oldest first.
    block_lengths: VecDeque<usize>,
    /// The length of all blocks.
    total_bytes: usize,
    /// The part of that length which is not garbage.
    live_bytes: usize,
}

/// The block with the current value of a topic, and the length of the topic's entry there.
#[derive(Debug, Clone, Copy)]
struct TopicLocation {
    block: u64,
    length: usize,
}

impl TopicIndex {
    /// Reads all topics from these blocks with `read`, and passes each to `visit`.
    pub(super) fn load(
        blocks: Range<u64>,
        read: impl Fn(u64) -> Result<Vec<u8>>,
        mut visit: impl FnMut(&Arc<str>, &[u8]) -> Result<()>,
    ) -> Result<Self> {
        let mut index = TopicIndex {
            oldest_block: blocks.end,
            ..TopicIndex::default()
        };
        let mut removed: HashSet<String> = HashSet::new();
        for number in blocks.rev() {
            let block = read(number)?;
            for topic in decode_block(&block) {
                let (name, packed) = topic?;
                if index.locations.contains_key(name) || removed.contains(name) {
                    continue;
                }
                let Some(packed) = packed else {
                    removed.insert(name.to_string());
                    continue;
                };
                let name = Arc::from(name);
                visit(&name, packed)?;
                index.set_location(&name, number, encoded_len(&name, packed));
            }
            index.oldest_block = number;
            index.block_lengths.push_front(block.len());
            index.total_bytes += block.len();
        }
        Ok(index)
    }

    /// Passes each topic to `visit`, as [`load`](Self::load) does.
    pub(super) fn for_each(
        &self,
        read: impl Fn(u64) -> Result<Vec<u8>>,
        mut visit: impl FnMut(&Arc<str>, &[u8]) -> Result<()>,
    ) -> Result<()> {
        for number in self.blocks() {
            for topic in decode_block(&read(number)?) {
                if let (name, Some(packed)) = topic?
                    && let Some((name, location)) = self.locations.get_key_value(name)
                    && location.block == number
                {
                    visit(name, packed)?;
                }
            }
        }
        Ok(())
    }

    /// Writes topics, each with its new value unless it was removed, to a new block. If there is too much garbage, also
    /// collects old blocks, which it reads with `read`. Returns the changes to apply to the table. After an error, the
    /// index no longer matches the table.
    pub(super) fn write(
        &mut self,
        topics: impl Iterator<Item = Result<(Arc<str>, Option<Vec<u8>>)>>,
        read: impl Fn(u64) -> Result<Vec<u8>>,
    ) -> Result<Vec<KeyChange>> {
        let first = self.blocks().end;
        let mut block = TopicBlock::default();
        let mut changes = Vec::new();
        let mut written = 0;
        for topic in topics {
            let (name, packed) = topic?;
            let number = self.blocks().end;
            written += match packed {
                Some(packed) => {
                    let length = block.add(&name, Some(&packed))?;
                    self.set_location(&name, number, length);
                    length
                }
                None if self.remove(&name) => block.add(&name, None)?,
                // It was created and removed since the last write.
                None => 0,
            };
            self.seal_if_full(&mut block, &mut changes);
        }
        let mut copy_budget = written * GC_COPY_FACTOR + TOLERATED_GARBAGE_BYTES;
        while copy_budget > 0
            && let Some((oldest_block, length)) = self.next_gc_victim()
            && oldest_block < first
        {
            for topic in decode_block(&read(oldest_block)?) {
                let number = self.blocks().end;
                if let (name, Some(packed)) = topic?
                    && let Some(location) = self.locations.get_mut(name)
                    && location.block == oldest_block
                {
                    location.block = number;
                    copy_budget = copy_budget.saturating_sub(block.add(name, Some(packed))?);
                    self.seal_if_full(&mut block, &mut changes);
                }
            }
            changes.extend(delete_changes(oldest_block, length));
            self.remove_oldest();
        }
        self.seal(&mut block, &mut changes);
        Ok(changes)
    }

    fn seal_if_full(&mut self, block: &mut TopicBlock, changes: &mut Vec<KeyChange>) {
        if block.len() >= MAX_BLOCK_BYTES {
            self.seal(block, changes);
        }
    }

    /// Adds a block to the changes unless it is empty, and starts another one.
    fn seal(&mut self, block: &mut TopicBlock, changes: &mut Vec<KeyChange>) {
        let block = std::mem::take(block);
        if block.len() > 0 {
            changes.extend(block.rows(self.blocks().end));
            self.block_lengths.push_back(block.len());
            self.total_bytes += block.len();
        }
    }

    /// The numbers of the blocks.
    pub(super) fn blocks(&self) -> Range<u64> {
        self.oldest_block..self.oldest_block + self.block_lengths.len() as u64
    }

    /// Records that a block has the current value of a topic, which takes this many bytes there.
    fn set_location(&mut self, topic: &Arc<str>, block: u64, length: usize) {
        let replaced = self
            .locations
            .insert(topic.clone(), TopicLocation { block, length });
        self.live_bytes += length;
        self.live_bytes -= replaced.map_or(0, |replaced| replaced.length);
    }

    /// Records that a topic was removed. Returns whether it was stored.
    fn remove(&mut self, topic: &str) -> bool {
        let removed = self.locations.remove(topic);
        // A member that is short of memory relies on deletions to free some.
        if self.locations.len() < self.locations.capacity() / 4 {
            self.locations.shrink_to_fit();
        }
        self.live_bytes -= removed.map_or(0, |removed| removed.length);
        removed.is_some()
    }

    /// The number and the length of the oldest block, if there is enough garbage to collect it.
    fn next_gc_victim(&self) -> Option<(u64, usize)> {
        let is_mostly_garbage = self.total_bytes > 2 * self.live_bytes + TOLERATED_GARBAGE_BYTES;
        self.block_lengths
            .front()
            .filter(|_| is_mostly_garbage)
            .map(|length| (self.oldest_block, *length))
    }

    /// Removes the oldest block from the index.
    fn remove_oldest(&mut self) {
        if let Some(length) = self.block_lengths.pop_front() {
            self.oldest_block += 1;
            self.total_bytes -= length;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::collections::BTreeMap;

    use raftlookupd_test_kit::sample;
    use rand::rngs::SmallRng;
    use rand::{Rng, SeedableRng};

    use super::*;

    /// The block's rows, in the order of their keys.
    fn rows_by_key(block: &TopicBlock, number: u64) -> BTreeMap<Vec<u8>, Vec<u8>> {
        let rows = block.rows(number);
        rows.map(|(key, value)| (key, value.unwrap())).collect()
    }

    #[test]
    fn a_block_round_trips() {
        for length in [0, 1, 4000, 4096, 20_000] {
            let value = vec![length as u8; length];
            let mut block = TopicBlock::default();
            let topics_of_it: [BlockEntry<'_>; 4] = [
                ("orders", Some(&value)),
                ("gone", None),
                ("empty", Some(&[])),
                ("größe", Some(&[1, 2])),
            ];
            let added = topics_of_it.map(|(name, value)| block.add(name, value).unwrap());
            assert_eq!(added.iter().sum::<usize>(), block.len());
            let rows = rows_by_key(&block, 7);
            assert!(
                rows.values()
                    .all(|chunk| chunk.len() <= MAX_INLINE_VALUE_BYTES)
            );
            let joined = Vec::from_iter(rows.values().map(|chunk| &chunk[..])).concat();
            let read: Vec<BlockEntry<'_>> = decode_block(&joined).map(Result::unwrap).collect();
            assert_eq!(read, topics_of_it);
            let removed: Vec<Vec<u8>> =
                delete_changes(7, block.len()).map(|(key, _)| key).collect();
            assert!(rows.keys().eq(&removed), "{length}");
            let range = key_range(7);
            assert!(rows.keys().all(|key| range.contains(key)));
            assert!(!rows_by_key(&block, 8).keys().any(|key| range.contains(key)));
        }
    }

    #[test]
    fn damage_is_an_error_and_ends_the_block() {
        let mut block = TopicBlock::default();
        block.add("orders", Some(&[1, 2, 3])).unwrap();
        let TopicBlock(whole) = block;
        for length in 1..whole.len() {
            let read: Vec<_> = decode_block(&whole[..length]).collect();
            assert!(matches!(read[..], [Err(_)]), "{length} bytes");
        }
        let mut not_text = whole.clone();
        not_text[8] = 0xFF;
        assert!(matches!(decode_block(&not_text).next(), Some(Err(_))));
        assert_eq!(decode_block(&[]).count(), 0);
    }

    type Contents = BTreeMap<String, Vec<u8>>;

    /// An in-memory stand-in for the engine.
    #[derive(Default)]
    struct Rows(RefCell<BTreeMap<Vec<u8>, Vec<u8>>>);

    impl Rows {
        fn read(&self, number: u64) -> Result<Vec<u8>> {
            let rows = self.0.borrow();
            let chunks = rows.range(key_range(number));
            Ok(Vec::from_iter(chunks.map(|(_, chunk)| &chunk[..])).concat())
        }

        fn apply(&self, changes: Vec<KeyChange>) {
            for (key, value) in changes {
                match value {
                    Some(value) => assert!(self.0.borrow_mut().insert(key, value).is_none()),
                    None => assert!(self.0.borrow_mut().remove(&key).is_some()),
                }
            }
        }

        fn bytes(&self) -> usize {
            self.0.borrow().values().map(Vec::len).sum()
        }
    }

    fn contents(index: &TopicIndex, rows: &Rows) -> Contents {
        let mut found = Contents::new();
        let visit = |name: &Arc<str>, packed: &[u8]| {
            assert_eq!(
                found.insert(name.to_string(), packed.into()),
                None,
                "{name} twice"
            );
            Ok(())
        };
        index.for_each(|number| rows.read(number), visit).unwrap();
        found
    }

    fn reload(index: &TopicIndex, rows: &Rows) -> (TopicIndex, Contents) {
        let mut found = Contents::new();
        let visit = |name: &Arc<str>, packed: &[u8]| {
            found.insert(name.to_string(), packed.into());
            Ok(())
        };
        let read = |number| rows.read(number);
        let loaded = TopicIndex::load(index.blocks(), read, visit).unwrap();
        (loaded, found)
    }

    #[test]
    fn the_index_frees_the_memory_of_removed_topics() {
        let (mut index, rows) = (TopicIndex::default(), Rows::default());
        for (count, value) in [(1_000, Some(vec![1])), (990, None)] {
            let topics = (0..count).map(|it| Ok((format!("topic-{it}").into(), value.clone())));
            rows.apply(index.write(topics, |number| rows.read(number)).unwrap());
        }
        assert_eq!(contents(&index, &rows).len(), 10);
        assert!(index.locations.capacity() < 100);
    }

    /// Topics that change, disappear and return, some of them large, with restarts in between.
    #[test]
    fn the_last_value_of_each_topic_is_kept_and_garbage_is_bounded_sampled() {
        for seed in 0..sample::count(2, 5) {
            let mut rng = SmallRng::seed_from_u64(seed);
            let (mut index, rows) = (TopicIndex::default(), Rows::default());
            let mut expected = Contents::new();
            let names = rng.random_range(1..400);
            for _ in 0..200 {
                let mut written: BTreeMap<Arc<str>, Option<Vec<u8>>> = BTreeMap::new();
                for _ in 0..rng.random_range(0..100) {
                    let length = if rng.random_ratio(1, 50) {
                        200_000
                    } else {
                        rng.random_range(0..500)
                    };
                    let value = rng.random_ratio(3, 4).then(|| vec![rng.random(); length]);
                    let name = format!("topic-{}", rng.random_range(0..names));
                    written.insert(name.into(), value);
                }
                for (name, value) in &written {
                    match value {
                        Some(value) => drop(expected.insert(name.to_string(), value.clone())),
                        None => drop(expected.remove(&**name)),
                    }
                }
                let topics = written.into_iter().map(Ok);
                let changes = index.write(topics, |number| rows.read(number)).unwrap();
                rows.apply(changes);
                if rng.random_ratio(1, 10) {
                    let (again, found) = reload(&index, &rows);
                    assert_eq!(found, expected, "seed {seed}: after a restart");
                    assert_eq!(
                        (again.total_bytes, again.live_bytes),
                        (index.total_bytes, index.live_bytes)
                    );
                    index = again;
                }
            }
            assert_eq!(contents(&index, &rows), expected, "seed {seed}");
            assert_eq!(rows.bytes(), index.total_bytes);
            let live_bytes: usize = expected.values().map(Vec::len).sum();
            let limit = 3 * live_bytes + 4 * TOLERATED_GARBAGE_BYTES;
            assert!(
                rows.bytes() < limit,
                "seed {seed}: {} of {limit}",
                rows.bytes()
            );
        }
    }
}
