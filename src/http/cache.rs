//! Keeps answers until the registry changes. Consumers repeat the same lookups, and operators' tools the same lists,
//! which take tens of milliseconds to build for a large registry.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::http::long_answers::BuiltBody;
use crate::http::pages::Listing;

/// Limit of all answers about single topics, in bytes: about ten thousand topics with a few producers each.
const MOST: u64 = 4 * 1024 * 1024;

/// Size of an entry without its topic and body.
const OVERHEAD: u64 = 200;

/// Limit of each answer about the whole registry. They count towards the memory of long answers, like
/// those that are being sent.
const LONGEST: u64 = 8 * 1024 * 1024;

/// The answers for one state of the registry.
#[derive(Debug, Default)]
pub(crate) struct AnswerCache(Mutex<Cached>);

#[derive(Debug, Default)]
struct Cached {
    /// The state hash of the registry when they were built.
    state: u128,
    bodies: HashMap<Listing, BuiltBody>,
    /// The size of those about single topics.
    bytes: u64,
}

impl AnswerCache {
    /// The answer for a registry with this state hash, if it is kept.
    pub(super) fn get(&self, state: u128, listing: &Listing) -> Option<BuiltBody> {
        self.of(state).bodies.get(listing).cloned()
    }

    /// Keeps an answer that does not change with time.
    pub(super) fn keep(&self, state: u128, listing: &Listing, body: &BuiltBody) {
        let mut cached = self.of(state);
        match listing.topic() {
            None if body.length() > LONGEST => return,
            None => {}
            Some(topic) => {
                let bytes = topic.len() as u64 + body.length() + OVERHEAD;
                if cached.bytes + bytes > MOST {
                    cached.bodies.retain(|kept, _| kept.topic().is_none());
                    cached.bytes = 0;
                }
                cached.bytes += bytes;
            }
        }
        cached.bodies.insert(listing.clone(), body.clone());
    }

    /// The answers for this state. Those for another one will not be needed again.
    fn of(&self, state: u128) -> MutexGuard<'_, Cached> {
        let mut cached = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if cached.state != state {
            *cached = Cached {
                state,
                ..Cached::default()
            };
        }
        cached
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn body(length: u64) -> BuiltBody {
        vec![vec![b'x'; length as usize].into()].into()
    }

    fn lookup(number: u32) -> Listing {
        Listing::Lookup(format!("t{number}"))
    }

    #[test]
    fn answers_are_kept_until_the_registry_changes() {
        let cache = AnswerCache::default();
        cache.keep(1, &lookup(1), &body(10));
        for _ in 0..2 {
            assert_eq!(cache.get(1, &lookup(1)).unwrap().length(), 10);
        }
        assert!(cache.get(1, &lookup(2)).is_none());
        assert!(cache.get(1, &Listing::Channels("t1".into())).is_none());
        assert!(cache.get(2, &lookup(1)).is_none());
        assert!(cache.get(1, &lookup(1)).is_none(), "it still takes memory");
    }

    #[test]
    fn lookups_displace_each_other_but_no_list() {
        let cache = AnswerCache::default();
        cache.keep(1, &Listing::Nodes, &body(LONGEST));
        for number in 0..100 {
            cache.keep(1, &lookup(number), &body(MOST / 10));
            assert!(cache.of(1).bodies.len() <= 10);
        }
        assert!(cache.get(1, &lookup(99)).is_some());
        assert!(cache.get(1, &Listing::Nodes).is_some());
    }

    #[test]
    fn very_long_answers_are_not_kept() {
        let cache = AnswerCache::default();
        cache.keep(1, &Listing::Topics, &body(LONGEST + 1));
        assert!(cache.get(1, &Listing::Topics).is_none());
    }
}
