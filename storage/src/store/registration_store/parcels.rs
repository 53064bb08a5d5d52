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

use crate::error::{Error, Result};
use crate::store::registration_store::sled_engine::{LARGEST_SMALL_VALUE, PairChange};

/// The first byte of a chunk's key, followed by the numbers of the block and of the chunk. No other row's key starts
/// with it.
const KIND: u8 = b'z';

/// Sorts before the keys of all chunks, and after those of all other rows.
pub(super) const FIRST_KEY: &[u8] = &[KIND];

/// The value length that marks a topic as removed.
const REMOVED: u32 = u32::MAX;

/// A block that is being built.
#[derive(Default)]
pub(super) struct Parcel(Vec<u8>);

impl Parcel {
    /// Adds a topic with its value, or the removal of one. Returns the number of bytes it takes.
    pub(super) fn add(&mut self, topic: &str, packed: Option<&[u8]>) -> Result<usize> {
        let length = |bytes: &[u8]| {
            u32::try_from(bytes.len())
                .ok()
                .filter(|length| *length != REMOVED)
                .ok_or_else(|| refuse(format!("topic {topic} takes more than 4 GiB")))
        };
        let value_length = packed.map_or(Ok(REMOVED), length)?;
        self.0.extend(length(topic.as_bytes())?.to_be_bytes());
        self.0.extend(value_length.to_be_bytes());
        self.0.extend(topic.as_bytes());
        self.0.extend(packed.unwrap_or_default());
        Ok(length_of(topic, packed.unwrap_or_default()))
    }

    /// The number of bytes so far.
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    /// The rows that store the block under this number.
    pub(super) fn rows(&self, number: u64) -> impl Iterator<Item = PairChange> {
        let pieces = self.0.chunks(LARGEST_SMALL_VALUE);
        (0..)
            .map(move |piece| key(number, piece))
            .zip(pieces.map(|piece| Some(piece.to_vec())))
    }
}

/// The number of bytes that a topic takes in a block.
fn length_of(topic: &str, packed: &[u8]) -> usize {
    2 * size_of::<u32>() + topic.len() + packed.len()
}

/// The changes that delete a block of this length.
pub(super) fn removal(number: u64, length: usize) -> impl Iterator<Item = PairChange> {
    let pieces = length.div_ceil(LARGEST_SMALL_VALUE) as u64;
    (0..pieces).map(move |piece| (key(number, piece), None))
}

/// The range of the keys of a block's chunks.
pub(super) fn keys(number: u64) -> Range<Vec<u8>> {
    key(number, 0)..key(number.saturating_add(1), 0)
}

fn key(number: u64, piece: u64) -> Vec<u8> {
    let mut key = vec![KIND];
    key.extend(number.to_be_bytes());
    key.extend(piece.to_be_bytes());
    key
}

/// A topic in a block: its name, and its value unless it was removed.
pub(super) type Packed<'a> = (&'a str, Option<&'a [u8]>);

/// Decodes a block from its concatenated chunks.
fn topics_in(joined: &[u8]) -> impl Iterator<Item = Result<Packed<'_>>> {
    let mut rest = joined;
    std::iter::from_fn(move || {
        if rest.is_empty() {
            return None;
        }
        let topic = first_topic(&mut rest);
        if topic.is_none() {
            rest = &[];
        }
        Some(topic.ok_or_else(|| refuse("a piece is missing or damaged".into())))
    })
}

fn first_topic<'a>(rest: &mut &'a [u8]) -> Option<Packed<'a>> {
    let mut length = || {
        let (length, after) = rest.split_first_chunk()?;
        *rest = after;
        Some(u32::from_be_bytes(*length))
    };
    let (name, value) = (length()?, length()?);
    let mut take = |length: u32| {
        let (taken, after) = rest.split_at_checked(usize::try_from(length).ok()?)?;
        *rest = after;
        Some(taken)
    };
    let name = std::str::from_utf8(take(name)?).ok()?;
    match value {
        REMOVED => Some((name, None)),
        value => Some((name, Some(take(value)?))),
    }
}

fn refuse(reason: String) -> Error {
    Error::Encoding {
        what: "the topics of a write",
        reason,
    }
}

/// Garbage that is always tolerated, in bytes.
const TOLERATED: usize = 1024 * 1024;

/// A write starts another block after this many bytes, so that collecting one is quick. Only a larger topic makes a
/// larger block.
const LARGEST_PARCEL: usize = 256 * 1024;

/// A write collects old blocks until it has copied this many times the bytes of its own topics. The factor exceeds one,
/// so that garbage is collected faster than it is produced.
const COPIED_PER_WRITTEN: usize = 2;

/// The location of each topic, and the sizes that garbage collection needs.
#[derive(Debug, Clone, Default)]
pub(super) struct StoredTopics {
    places: HashMap<Arc<str>, Place>,
    /// The number of the oldest block.
    oldest: u64,
    /// The length of each block, oldest first.
    lengths: VecDeque<usize>,
    /// The length of all blocks.
    total: usize,
    /// The part of that length which is not garbage.
    current: usize,
}

/// The block with the current value of a topic, and the length of the topic's entry there.
#[derive(Debug, Clone, Copy)]
struct Place {
    parcel: u64,
    length: usize,
}

impl StoredTopics {
    /// Reads all topics from these blocks with `read`, and passes each to `visit`.
    pub(super) fn load(
        parcels: Range<u64>,
        read: impl Fn(u64) -> Result<Vec<u8>>,
        mut take: impl FnMut(&Arc<str>, &[u8]) -> Result<()>,
    ) -> Result<Self> {
        let mut stored = StoredTopics {
            oldest: parcels.end,
            ..StoredTopics::default()
        };
        let mut removed: HashSet<String> = HashSet::new();
        for number in parcels.rev() {
            let parcel = read(number)?;
            for topic in topics_in(&parcel) {
                let (name, packed) = topic?;
                if stored.places.contains_key(name) || removed.contains(name) {
                    continue;
                }
                let Some(packed) = packed else {
                    removed.insert(name.to_string());
                    continue;
                };
                let name = Arc::from(name);
                take(&name, packed)?;
                stored.put(&name, number, length_of(&name, packed));
            }
            stored.oldest = number;
            stored.lengths.push_front(parcel.len());
            stored.total += parcel.len();
        }
        Ok(stored)
    }

    /// Passes each topic to `visit`, as [`load`](Self::load) does.
    pub(super) fn for_each(
        &self,
        read: impl Fn(u64) -> Result<Vec<u8>>,
        mut take: impl FnMut(&Arc<str>, &[u8]) -> Result<()>,
    ) -> Result<()> {
        for number in self.parcels() {
            for topic in topics_in(&read(number)?) {
                if let (name, Some(packed)) = topic?
                    && let Some((name, place)) = self.places.get_key_value(name)
                    && place.parcel == number
                {
                    take(name, packed)?;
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
    ) -> Result<Vec<PairChange>> {
        let first = self.parcels().end;
        let mut parcel = Parcel::default();
        let mut changes = Vec::new();
        let mut written = 0;
        for topic in topics {
            let (name, packed) = topic?;
            let number = self.parcels().end;
            written += match packed {
                Some(packed) => {
                    let length = parcel.add(&name, Some(&packed))?;
                    self.put(&name, number, length);
                    length
                }
                None if self.remove(&name) => parcel.add(&name, None)?,
                // It was created and removed since the last write.
                None => 0,
            };
            self.close_full(&mut parcel, &mut changes);
        }
        let mut left = written * COPIED_PER_WRITTEN + TOLERATED;
        while left > 0
            && let Some((oldest, length)) = self.obsolete()
            && oldest < first
        {
            for topic in topics_in(&read(oldest)?) {
                let number = self.parcels().end;
                if let (name, Some(packed)) = topic?
                    && let Some(place) = self.places.get_mut(name)
                    && place.parcel == oldest
                {
                    place.parcel = number;
                    left = left.saturating_sub(parcel.add(name, Some(packed))?);
                    self.close_full(&mut parcel, &mut changes);
                }
            }
            changes.extend(removal(oldest, length));
            self.remove_oldest();
        }
        self.close(&mut parcel, &mut changes);
        Ok(changes)
    }

    fn close_full(&mut self, parcel: &mut Parcel, changes: &mut Vec<PairChange>) {
        if parcel.len() >= LARGEST_PARCEL {
            self.close(parcel, changes);
        }
    }

    /// Adds a block to the changes unless it is empty, and starts another one.
    fn close(&mut self, parcel: &mut Parcel, changes: &mut Vec<PairChange>) {
        let parcel = std::mem::take(parcel);
        if parcel.len() > 0 {
            changes.extend(parcel.rows(self.parcels().end));
            self.lengths.push_back(parcel.len());
            self.total += parcel.len();
        }
    }

    /// The numbers of the blocks.
    pub(super) fn parcels(&self) -> Range<u64> {
        self.oldest..self.oldest + self.lengths.len() as u64
    }

    /// Records that a block has the current value of a topic, which takes this many bytes there.
    fn put(&mut self, topic: &Arc<str>, parcel: u64, length: usize) {
        let replaced = self.places.insert(topic.clone(), Place { parcel, length });
        self.current += length;
        self.current -= replaced.map_or(0, |replaced| replaced.length);
    }

    /// Records that a topic was removed. Returns whether it was stored.
    fn remove(&mut self, topic: &str) -> bool {
        let removed = self.places.remove(topic);
        self.current -= removed.map_or(0, |removed| removed.length);
        removed.is_some()
    }

    /// The number and the length of the oldest block, if there is enough garbage to collect it.
    fn obsolete(&self) -> Option<(u64, usize)> {
        let is_mostly_garbage = self.total > 2 * self.current + TOLERATED;
        self.lengths
            .front()
            .filter(|_| is_mostly_garbage)
            .map(|length| (self.oldest, *length))
    }

    /// Removes the oldest block from the index.
    fn remove_oldest(&mut self) {
        if let Some(length) = self.lengths.pop_front() {
            self.oldest += 1;
            self.total -= length;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::collections::BTreeMap;

    use rand::rngs::SmallRng;
    use rand::{Rng, SeedableRng};

    use super::*;

    /// The block's rows, in the order of their keys.
    fn stored(parcel: &Parcel, number: u64) -> BTreeMap<Vec<u8>, Vec<u8>> {
        let rows = parcel.rows(number);
        rows.map(|(key, value)| (key, value.unwrap())).collect()
    }

    #[test]
    fn a_parcel_is_read_as_it_was_written() {
        for length in [0, 1, 4000, 4096, 20_000] {
            let value = vec![length as u8; length];
            let mut parcel = Parcel::default();
            let topics_of_it: [Packed<'_>; 4] = [
                ("orders", Some(&value)),
                ("gone", None),
                ("empty", Some(&[])),
                ("größe", Some(&[1, 2])),
            ];
            let added = topics_of_it.map(|(name, value)| parcel.add(name, value).unwrap());
            assert_eq!(added.iter().sum::<usize>(), parcel.len());
            let rows = stored(&parcel, 7);
            assert!(
                rows.values()
                    .all(|piece| piece.len() <= LARGEST_SMALL_VALUE)
            );
            let joined = rows.values().flatten().copied().collect::<Vec<u8>>();
            let read: Vec<Packed<'_>> = topics_in(&joined).map(Result::unwrap).collect();
            assert_eq!(read, topics_of_it);
            let removed: Vec<Vec<u8>> = removal(7, parcel.len()).map(|(key, _)| key).collect();
            assert!(rows.keys().eq(&removed), "{length}");
            let range = keys(7);
            assert!(rows.keys().all(|key| range.contains(key)));
            assert!(!stored(&parcel, 8).keys().any(|key| range.contains(key)));
        }
    }

    #[test]
    fn damage_is_an_error_and_ends_the_parcel() {
        let mut parcel = Parcel::default();
        parcel.add("orders", Some(&[1, 2, 3])).unwrap();
        let Parcel(whole) = parcel;
        for length in 1..whole.len() {
            let read: Vec<_> = topics_in(&whole[..length]).collect();
            assert!(matches!(read[..], [Err(_)]), "{length} bytes");
        }
        let mut not_text = whole.clone();
        not_text[8] = 0xFF;
        assert!(matches!(topics_in(&not_text).next(), Some(Err(_))));
        assert_eq!(topics_in(&[]).count(), 0);
    }

    type Contents = BTreeMap<String, Vec<u8>>;

    /// An in-memory stand-in for the engine.
    #[derive(Default)]
    struct Rows(RefCell<BTreeMap<Vec<u8>, Vec<u8>>>);

    impl Rows {
        fn read(&self, number: u64) -> Result<Vec<u8>> {
            let rows = self.0.borrow();
            let pieces = rows.range(keys(number));
            Ok(pieces.flat_map(|(_, piece)| piece).copied().collect())
        }

        fn apply(&self, changes: Vec<PairChange>) {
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

    fn contents(stored: &StoredTopics, rows: &Rows) -> Contents {
        let mut found = Contents::new();
        let take = |name: &Arc<str>, packed: &[u8]| {
            assert_eq!(
                found.insert(name.to_string(), packed.into()),
                None,
                "{name} twice"
            );
            Ok(())
        };
        stored.for_each(|number| rows.read(number), take).unwrap();
        found
    }

    fn loaded(stored: &StoredTopics, rows: &Rows) -> (StoredTopics, Contents) {
        let mut found = Contents::new();
        let take = |name: &Arc<str>, packed: &[u8]| {
            found.insert(name.to_string(), packed.into());
            Ok(())
        };
        let read = |number| rows.read(number);
        let loaded = StoredTopics::load(stored.parcels(), read, take).unwrap();
        (loaded, found)
    }

    /// Topics that change, disappear and return, some of them large, with restarts in between.
    #[test]
    fn the_last_value_of_each_topic_is_kept_and_garbage_is_bounded() {
        for seed in 0..5 {
            let mut random = SmallRng::seed_from_u64(seed);
            let (mut stored, rows) = (StoredTopics::default(), Rows::default());
            let mut expected = Contents::new();
            let names = random.random_range(1..400);
            for _ in 0..200 {
                let mut written: BTreeMap<Arc<str>, Option<Vec<u8>>> = BTreeMap::new();
                for _ in 0..random.random_range(0..100) {
                    let length = if random.random_ratio(1, 50) {
                        200_000
                    } else {
                        random.random_range(0..500)
                    };
                    let value = random
                        .random_ratio(3, 4)
                        .then(|| vec![random.random(); length]);
                    let name = format!("topic-{}", random.random_range(0..names));
                    written.insert(name.into(), value);
                }
                for (name, value) in &written {
                    match value {
                        Some(value) => drop(expected.insert(name.to_string(), value.clone())),
                        None => drop(expected.remove(&**name)),
                    }
                }
                let topics = written.into_iter().map(Ok);
                let changes = stored.write(topics, |number| rows.read(number)).unwrap();
                rows.apply(changes);
                if random.random_ratio(1, 10) {
                    let (again, found) = loaded(&stored, &rows);
                    assert_eq!(found, expected, "seed {seed}: after a restart");
                    assert_eq!((again.total, again.current), (stored.total, stored.current));
                    stored = again;
                }
            }
            assert_eq!(contents(&stored, &rows), expected, "seed {seed}");
            assert_eq!(rows.bytes(), stored.total);
            let current: usize = expected.values().map(Vec::len).sum();
            let most = 3 * current + 4 * TOLERATED;
            assert!(
                rows.bytes() < most,
                "seed {seed}: {} of {most}",
                rows.bytes()
            );
        }
    }
}
