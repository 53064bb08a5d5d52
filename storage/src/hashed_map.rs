//! A hash map that also iterates in key order. PURE.
//!
//! A REGISTER looks up its topic and its producer about thirty times, summed over all members. In a B-tree, each search
//! compares dozens of names, which are scattered in memory. Here only insertions and removals do that.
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
const TABLES: usize = 64;

/// A map with the speed of a hash table and the order of a tree. It holds each key twice.
pub struct HashedMap<K, V> {
    order: BTreeSet<K>,
    /// The values are boxed, because up to half of a table is unused.
    tables: Box<[HashMap<K, Box<V>>; TABLES]>,
    /// Chooses the shard of a key.
    hasher: RandomState,
}

impl<K, V> Default for HashedMap<K, V> {
    fn default() -> Self {
        HashedMap {
            order: BTreeSet::new(),
            tables: Box::new(std::array::from_fn(|_| HashMap::default())),
            hasher: RandomState::default(),
        }
    }
}

impl<K: Ord + Hash + Clone, V> HashedMap<K, V> {
    /// The number of entries.
    pub fn len(&self) -> usize {
        self.order.len()
    }

    /// Whether there are no entries.
    pub fn is_empty(&self) -> bool {
        self.order.is_empty()
    }

    /// The stored key and its value.
    pub fn get_key_value<Q: Hash + Eq + ?Sized>(&self, key: &Q) -> Option<(&K, &V)>
    where
        K: Borrow<Q>,
    {
        let (key, value) = self.tables[self.table_of(key)].get_key_value(key)?;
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
        self.tables[self.table_of(key)]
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
        let entry = self.tables[self.table_of(&key)].entry(key);
        entry.or_insert_with_key(|key| {
            self.order.insert(key.clone());
            Box::new(value())
        })
    }

    /// Adds an entry, or replaces its value.
    pub fn insert(&mut self, key: K, value: V) {
        self.order.insert(key.clone());
        self.tables[self.table_of(&key)].insert(key, Box::new(value));
    }

    /// Removes an entry, and returns its value.
    pub fn remove<Q: Hash + Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        let table = &mut self.tables[self.table_of(key)];
        let value = table.remove(key)?;
        // A member that is short of memory relies on deletes to free some.
        if table.len() < table.capacity() / 8 {
            table.shrink_to_fit();
        }
        self.order.remove(key);
        Some(*value)
    }

    /// The keys, in order.
    pub fn keys(&self) -> impl ExactSizeIterator<Item = &K> {
        self.order.iter()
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
        self.order
            .range(keys)
            .filter_map(|key| self.get_key_value::<K>(key))
    }

    fn table_of<Q: Hash + ?Sized>(&self, key: &Q) -> usize {
        self.hasher.hash_one(key) as usize % TABLES
    }
}

impl<K: Ord + Hash + Clone + fmt::Debug, V: fmt::Debug> fmt::Debug for HashedMap<K, V> {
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
    fn it_behaves_like_a_tree() {
        let mut random = StdRng::seed_from_u64(1);
        let (mut map, mut tree) = (HashedMap::default(), BTreeMap::new());
        for step in 0..3_000 {
            let key = random.random_range(0..200).to_string();
            match random.random_range(0..4) {
                0 => assert_eq!(map.remove(&*key), tree.remove(&key)),
                1 => assert_eq!(map.get_mut(&*key), tree.get_mut(&key)),
                2 => assert_eq!(
                    map.get_or_insert_with(key.clone(), || step),
                    tree.entry(key.clone()).or_insert(step)
                ),
                _ => {
                    map.insert(key.clone(), step);
                    tree.insert(key.clone(), step);
                }
            }
            assert!(map.keys().eq(tree.keys()));
            assert!(map.range(key.clone()..).eq(tree.range(key..)));
        }
    }

    #[test]
    fn entries_are_spread_over_the_tables_and_free_them_again() {
        let mut map = HashedMap::default();
        let names = || (0..100 * TABLES).map(|number| format!("topic-{number}"));
        names().for_each(|name| map.insert(name, ()));
        assert!(map.tables.iter().all(|table| table.len() < 300));
        names().for_each(|name| assert!(map.remove(&name).is_some()));
        assert!(map.tables.iter().all(|table| table.capacity() < 8));
    }
}
