//! A hash map that also iterates in key order. PURE.
//!
//! A REGISTER looks up its topic, its producer and its session dozens of times, summed over all members. In a large B-tree,
//! each search compares dozens of keys, which are scattered in memory. Here only insertions and removals do that.
//!
//! Clients choose the names, so the hashes are seeded at random. No result depends on them.

use std::borrow::Borrow;
use std::collections::BTreeSet;
use std::fmt;
use std::hash::{BuildHasher, Hash};
use std::ops::RangeBounds;

use foldhash::HashMap;
use foldhash::quality::RandomState;

/// A hash table that grows moves all its entries at once. With this many shards, that takes less than a millisecond in
/// a map of a million entries.
const SHARD_COUNT: usize = 64;

/// A map with the speed of a hash table and the order of a tree. It holds each key twice, and iteration costs a hash
/// lookup for each entry.
pub struct SortedHashMap<K, V> {
    sorted_keys: BTreeSet<K>,
    /// The values are boxed, because up to half of a table is unused.
    shards: Box<[HashMap<K, Box<V>>; SHARD_COUNT]>,
    /// Chooses the shard of a key.
    hasher: RandomState,
}

impl<K, V> Default for SortedHashMap<K, V> {
    fn default() -> Self {
        SortedHashMap {
            sorted_keys: BTreeSet::new(),
            shards: Box::new(std::array::from_fn(|_| HashMap::default())),
            hasher: RandomState::default(),
        }
    }
}

impl<K: Ord + Hash + Clone, V> SortedHashMap<K, V> {
    /// The number of entries.
    pub fn len(&self) -> usize {
        self.sorted_keys.len()
    }

    /// Whether there are no entries.
    pub fn is_empty(&self) -> bool {
        self.sorted_keys.is_empty()
    }

    /// The stored key and its value.
    pub fn get_key_value<Q: Hash + Eq + ?Sized>(&self, key: &Q) -> Option<(&K, &V)>
    where
        K: Borrow<Q>,
    {
        let (key, value) = self.shards[self.shard_of(key)].get_key_value(key)?;
        Some((key, value))
    }

    /// The value of a key.
    pub fn get<Q: Hash + Eq + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        self.get_key_value(key).map(|(_, value)| value)
    }

    /// The value of a key, to be changed.
    pub fn get_mut<Q: Hash + Eq + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        self.shards[self.shard_of(key)]
            .get_mut(key)
            .map(Box::as_mut)
    }

    /// Whether there is an entry with this key.
    pub fn contains_key<Q: Hash + Eq + ?Sized>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        self.get_key_value(key).is_some()
    }

    /// The value of a key, which is added if it is missing.
    pub fn get_or_insert_with(&mut self, key: K, value: impl FnOnce() -> V) -> &mut V {
        let entry = self.shards[self.shard_of(&key)].entry(key);
        entry.or_insert_with_key(|key| {
            self.sorted_keys.insert(key.clone());
            Box::new(value())
        })
    }

    /// Adds an entry, or replaces its value. Returns the previous value.
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        self.sorted_keys.insert(key.clone());
        let previous = self.shards[self.shard_of(&key)].insert(key, Box::new(value));
        previous.map(|value| *value)
    }

    /// Removes an entry, and returns its value.
    pub fn remove<Q: Hash + Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        let shard = &mut self.shards[self.shard_of(key)];
        let value = shard.remove(key)?;
        // A member that is short of memory relies on deletes to free some.
        if shard.len() < shard.capacity() / 8 {
            shard.shrink_to_fit();
        }
        self.sorted_keys.remove(key);
        Some(*value)
    }

    /// Removes all entries.
    pub fn clear(&mut self) {
        *self = Self::default();
    }

    /// The keys, in order.
    pub fn keys(&self) -> impl ExactSizeIterator<Item = &K> {
        self.sorted_keys.iter()
    }

    /// The values, in order of their keys.
    pub fn values(&self) -> impl Iterator<Item = &V> {
        self.iter().map(|(_, value)| value)
    }

    /// The entries, in order.
    pub fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
        self.range::<K, _>(..)
    }

    /// The entries with these keys, in order.
    pub fn range<Q: Ord + ?Sized, R: RangeBounds<Q>>(
        &self,
        keys: R,
    ) -> impl Iterator<Item = (&K, &V)>
    where
        K: Borrow<Q>,
    {
        self.sorted_keys
            .range(keys)
            .filter_map(|key| self.get_key_value::<K>(key))
    }

    fn shard_of<Q: Hash + ?Sized>(&self, key: &Q) -> usize {
        self.hasher.hash_one(key) as usize % SHARD_COUNT
    }
}

impl<K: Ord + Hash + Clone + fmt::Debug, V: fmt::Debug> fmt::Debug for SortedHashMap<K, V> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_map().entries(self.iter()).finish()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use rand::rngs::StdRng;
    use rand::{Rng, SeedableRng};

    use super::*;

    #[test]
    fn behaves_like_a_btree_map() {
        let mut rng = StdRng::seed_from_u64(1);
        let (mut map, mut tree) = (SortedHashMap::default(), BTreeMap::new());
        for step in 0..3_000 {
            let key = rng.random_range(0..200).to_string();
            match rng.random_range(0..4) {
                0 => assert_eq!(map.remove(&*key), tree.remove(&key)),
                1 => assert_eq!(map.get_mut(&*key), tree.get_mut(&key)),
                2 => assert_eq!(
                    map.get_or_insert_with(key.clone(), || step),
                    tree.entry(key.clone()).or_insert(step)
                ),
                _ => assert_eq!(
                    map.insert(key.clone(), step),
                    tree.insert(key.clone(), step)
                ),
            }
            assert!(map.keys().eq(tree.keys()));
            assert!(map.range(key.clone()..).eq(tree.range(key..)));
        }
    }

    #[test]
    fn entries_are_spread_over_shards_that_shrink_when_emptied() {
        let mut map = SortedHashMap::default();
        let names = || (0..100 * SHARD_COUNT).map(|number| format!("topic-{number}"));
        names().for_each(|name| assert!(map.insert(name, ()).is_none()));
        assert!(map.shards.iter().all(|shard| shard.len() < 300));
        names().for_each(|name| assert!(map.remove(&name).is_some()));
        assert!(map.shards.iter().all(|shard| shard.capacity() < 8));
    }
}
