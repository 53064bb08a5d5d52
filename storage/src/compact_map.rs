//! An ordered map that is compact while it has few entries. PURE.
//!
//! The smallest node of a B-tree has room for eleven entries, so a million small trees need far more
//! memory than their contents.

use std::borrow::Borrow;
use std::collections::{BTreeMap, btree_map};
use std::ops::Bound::{Excluded, Unbounded};
use std::slice;

/// A map with more entries than this is stored as a tree: inserting into a sorted vector moves half
/// of it.
const MAX_VEC_LEN: usize = 32;

/// An ordered map that takes little more memory than its entries.
#[derive(Debug, Clone)]
pub struct CompactMap<K, V>(Entries<K, V>);

#[derive(Debug, Clone)]
enum Entries<K, V> {
    /// In order of their keys.
    Vec(Vec<(K, V)>),
    #[expect(clippy::box_collection, reason = "the map would be a word larger")]
    Tree(Box<BTreeMap<K, V>>),
}

impl<K, V> Default for CompactMap<K, V> {
    fn default() -> Self {
        CompactMap(Entries::Vec(Vec::new()))
    }
}

impl<K: Ord, V> CompactMap<K, V> {
    /// The number of entries.
    pub fn len(&self) -> usize {
        match &self.0 {
            Entries::Vec(entries) => entries.len(),
            Entries::Tree(entries) => entries.len(),
        }
    }

    /// Whether there are no entries.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The stored key and its value.
    pub fn get_key_value<Q: Ord + ?Sized>(&self, key: &Q) -> Option<(&K, &V)>
    where
        K: Borrow<Q>,
    {
        match &self.0 {
            Entries::Vec(entries) => entries
                .get(position(entries, key).ok()?)
                .map(|(key, value)| (key, value)),
            Entries::Tree(entries) => entries.get_key_value(key),
        }
    }

    /// The value of a key.
    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        self.get_key_value(key).map(|(_, value)| value)
    }

    /// The value of a key, to be changed.
    pub fn get_mut<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        match &mut self.0 {
            Entries::Vec(entries) => {
                let position = position(entries, key).ok()?;
                entries.get_mut(position).map(|(_, value)| value)
            }
            Entries::Tree(entries) => entries.get_mut(key),
        }
    }

    /// Whether there is an entry with this key.
    pub fn contains_key<Q: Ord + ?Sized>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        self.get_key_value(key).is_some()
    }

    /// Adds an entry, or replaces its value. Returns the previous value.
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        let entries = match &mut self.0 {
            Entries::Vec(entries) => entries,
            Entries::Tree(entries) => return entries.insert(key, value),
        };
        match position(entries, &key) {
            Ok(position) => Some(std::mem::replace(&mut entries[position].1, value)),
            Err(_) if entries.len() == MAX_VEC_LEN => {
                let mut large: BTreeMap<K, V> = std::mem::take(entries).into_iter().collect();
                large.insert(key, value);
                self.0 = Entries::Tree(Box::new(large));
                None
            }
            Err(position) => {
                // Most maps rarely grow.
                entries.reserve_exact(1);
                entries.insert(position, (key, value));
                None
            }
        }
    }

    /// Removes an entry. Returns its value.
    pub fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        match &mut self.0 {
            Entries::Vec(entries) => {
                let position = position(entries, key).ok()?;
                Some(entries.remove(position).1)
            }
            Entries::Tree(entries) => entries.remove(key),
        }
    }

    /// The last entry.
    pub fn last_key_value(&self) -> Option<(&K, &V)> {
        match &self.0 {
            Entries::Vec(entries) => entries.last().map(|(key, value)| (key, value)),
            Entries::Tree(entries) => entries.last_key_value(),
        }
    }

    /// Removes the first entry, and returns it.
    pub fn pop_first(&mut self) -> Option<(K, V)> {
        match &mut self.0 {
            Entries::Vec(entries) if entries.is_empty() => None,
            Entries::Vec(entries) => Some(entries.remove(0)),
            Entries::Tree(entries) => entries.pop_first(),
        }
    }

    /// All entries, in order.
    pub fn iter(&self) -> Iter<'_, K, V> {
        match &self.0 {
            Entries::Vec(entries) => Iter::Vec(entries.iter()),
            Entries::Tree(entries) => Iter::Tree(entries.iter()),
        }
    }

    /// All keys, in order.
    pub fn keys(&self) -> impl ExactSizeIterator<Item = &K> + Clone {
        self.iter().map(|(key, _)| key)
    }

    /// All values, in order of their keys.
    pub fn values(&self) -> impl ExactSizeIterator<Item = &V> + Clone {
        self.iter().map(|(_, value)| value)
    }

    /// The entries after this key, or all, in order.
    pub fn iter_after<Q: Ord + ?Sized>(
        &self,
        key: Option<&Q>,
    ) -> impl Iterator<Item = (&K, &V)> + Clone
    where
        K: Borrow<Q>,
    {
        let (small, large) = match &self.0 {
            Entries::Vec(entries) => {
                let is_skipped =
                    |(stored_key, _): &(K, V)| key.is_some_and(|key| stored_key.borrow() <= key);
                let start = entries.partition_point(is_skipped);
                (entries.get(start..), None)
            }
            Entries::Tree(entries) => {
                let from = key.map_or(Unbounded, Excluded);
                (None, Some(entries.range::<Q, _>((from, Unbounded))))
            }
        };
        small
            .unwrap_or_default()
            .iter()
            .map(|(key, value)| (key, value))
            .chain(large.into_iter().flatten())
    }
}

fn position<K: Borrow<Q>, V, Q: Ord + ?Sized>(entries: &[(K, V)], key: &Q) -> Result<usize, usize> {
    entries.binary_search_by(|(stored_key, _)| stored_key.borrow().cmp(key))
}

impl<K: Ord, V> FromIterator<(K, V)> for CompactMap<K, V> {
    /// If a key is repeated, its last value wins.
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        let mut small: Vec<(K, V)> = entries.into_iter().collect();
        if small.len() <= MAX_VEC_LEN && small.is_sorted_by(|(one, _), (next, _)| one < next) {
            small.shrink_to_fit();
            return CompactMap(Entries::Vec(small));
        }
        let sorted: BTreeMap<K, V> = small.into_iter().collect();
        CompactMap(if sorted.len() <= MAX_VEC_LEN {
            Entries::Vec(sorted.into_iter().collect())
        } else {
            Entries::Tree(Box::new(sorted))
        })
    }
}

impl<'a, K: Ord, V> IntoIterator for &'a CompactMap<K, V> {
    type Item = (&'a K, &'a V);
    type IntoIter = Iter<'a, K, V>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

/// The entries of a [`CompactMap`], in order.
#[derive(Debug)]
pub enum Iter<'a, K, V> {
    /// Iterates over a small map.
    Vec(slice::Iter<'a, (K, V)>),
    /// Iterates over a large map.
    Tree(btree_map::Iter<'a, K, V>),
}

impl<K, V> Clone for Iter<'_, K, V> {
    fn clone(&self) -> Self {
        match self {
            Iter::Vec(entries) => Iter::Vec(entries.clone()),
            Iter::Tree(entries) => Iter::Tree(entries.clone()),
        }
    }
}

impl<'a, K, V> Iterator for Iter<'a, K, V> {
    type Item = (&'a K, &'a V);

    fn next(&mut self) -> Option<Self::Item> {
        match self {
            Iter::Vec(entries) => entries.next().map(|(key, value)| (key, value)),
            Iter::Tree(entries) => entries.next(),
        }
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        match self {
            Iter::Vec(entries) => entries.size_hint(),
            Iter::Tree(entries) => entries.size_hint(),
        }
    }
}

impl<K, V> ExactSizeIterator for Iter<'_, K, V> {}

#[cfg(test)]
mod tests {
    use super::*;

    use rand::rngs::SmallRng;
    use rand::{Rng, SeedableRng};

    /// Compares the map with a `BTreeMap` after each of many random changes, below and above the size limit.
    #[test]
    fn behaves_like_a_btree_map_at_every_size() {
        for seed in 0..50 {
            let mut rng = SmallRng::seed_from_u64(seed);
            let mut map: CompactMap<String, u32> = CompactMap::default();
            let mut model: BTreeMap<String, u32> = BTreeMap::new();
            let keys = rng.random_range(1..4 * MAX_VEC_LEN);
            for change in 0..300 {
                let key = rng.random_range(0..keys).to_string();
                match rng.random_range(0..8) {
                    0..=4 => {
                        assert_eq!(map.insert(key.clone(), change), model.insert(key, change));
                    }
                    5..=6 => assert_eq!(map.remove(&*key), model.remove(&*key)),
                    _ => assert_eq!(map.pop_first(), model.pop_first()),
                }
                let key = &*rng.random_range(0..keys).to_string();
                assert_eq!(map.get_key_value(key), model.get_key_value(key));
                assert_eq!(map.get_mut(key), model.get_mut(key));
                assert!(map.iter().eq(&model) && map.len() == model.len());
                assert_eq!(map.last_key_value(), model.last_key_value());
                let rest = model.range::<str, _>((Excluded(key), Unbounded));
                assert!(
                    map.iter_after(Some(key)).eq(rest),
                    "seed {seed}: after {key}"
                );
                assert!(map.iter_after::<str>(None).eq(&model));
            }
            let mut entries: Vec<(String, u32)> = model.into_iter().collect();
            entries.reverse();
            let collected: CompactMap<String, u32> = entries.into_iter().collect();
            assert!(collected.iter().eq(&map), "seed {seed}: collected");
        }
    }
}
