//! Shares answers between requests. Consumers repeat the same lookups, and operators' tools the same lists, which take
//! milliseconds to build for a large fleet.
//!
//! Nothing is invalidated. After its barrier, a request reads the revision at which its topic last changed, and accepts
//! an answer if all of these hold:
//!
//! | the answer | otherwise it could |
//! |---|---|
//! | was begun at that revision or later | miss a change that was acknowledged before the request |
//! | is valid at the time of the request | hide an nsqd after its tombstone has ended |
//! | has the same pending registrations | miss one, or show one to a linearizable read |
//!
//! So requests that wait while an answer is built can share the next one, however often the topic changes meanwhile.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::{Mutex, MutexGuard, PoisonError};

use raftlookupd_raft::storage::registry::db::Revision;
use raftlookupd_raft::storage::registry::values::UnixMillis;
use xxhash_rust::xxh3::Xxh3;

use crate::http::long_answers::{BuiltBody, CACHED_CHUNKS, CHUNK};
use crate::http::pages::{Listing, Source, Validity};
use crate::nsqd::owner::Pending;

/// Limit of all short answers: about ten thousand topics with a few producers each.
const MAX_SHORT_BYTES: usize = 4 * 1024 * 1024;

/// Limit of all long answers: about 15 topics with 10,000 producers each.
const MAX_LONG_BYTES: usize = CACHED_CHUNKS * CHUNK;

/// Size of an entry without its topic and body.
const OVERHEAD: usize = 250;

/// What a request demands of a cached answer.
#[derive(Debug)]
pub(super) struct CacheQuery<'a> {
    pub(super) listing: &'a Listing,
    revision: Revision,
    now: UnixMillis,
    /// A hash of the pending registrations, if there are any.
    pending: Option<u128>,
}

impl<'a> CacheQuery<'a> {
    /// Reads the revision of the listing. Call it after the barrier, and after the search for pending registrations.
    pub(super) fn new(
        listing: &'a Listing,
        source: &impl Source,
        pending: &Pending,
        now: UnixMillis,
    ) -> Self {
        let hash = || {
            let mut hasher = Xxh3::new();
            pending.hash(&mut hasher);
            hasher.digest128()
        };
        CacheQuery {
            listing,
            revision: source.read(|db| listing.revision(db)),
            now,
            pending: (!pending.is_empty()).then(hash),
        }
    }

    /// Whether the answer contains pending registrations.
    pub(super) fn has_pending(&self) -> bool {
        self.pending.is_some()
    }
}

/// The latest answer of each listing. Short and long answers have separate limits, so that lookups of many small topics
/// do not displace the answers that are expensive to build.
#[derive(Debug, Default)]
pub(crate) struct AnswerCache {
    short: Mutex<Entries>,
    long: Mutex<Entries>,
}

impl AnswerCache {
    /// The memory of all answers.
    pub(crate) fn bytes(&self) -> usize {
        let short = lock(&self.short).bytes;
        short + lock(&self.long).bytes
    }

    /// An answer that is correct for this request, if one is kept.
    pub(super) fn get(&self, query: &CacheQuery<'_>) -> Option<BuiltBody> {
        let short = lock(&self.short).get(query);
        short.or_else(|| lock(&self.long).get(query))
    }

    /// Keeps an answer that was written under one lock.
    pub(super) fn keep_short(&self, query: &CacheQuery<'_>, validity: Validity, body: &BuiltBody) {
        let entry = Entry::new(query, validity, body, body.length() as usize);
        lock(&self.short).insert(query.listing, entry, MAX_SHORT_BYTES);
    }

    /// Keeps an answer that occupies whole chunks of a pool.
    pub(super) fn keep_long(&self, query: &CacheQuery<'_>, validity: Validity, body: &BuiltBody) {
        let bytes = (body.length() as usize).next_multiple_of(CHUNK);
        let entry = Entry::new(query, validity, body, bytes);
        lock(&self.long).insert(query.listing, entry, MAX_LONG_BYTES);
    }
}

fn lock(entries: &Mutex<Entries>) -> MutexGuard<'_, Entries> {
    entries.lock().unwrap_or_else(PoisonError::into_inner)
}

#[derive(Debug, Default)]
struct Entries {
    by_listing: HashMap<Listing, Entry>,
    bytes: usize,
}

#[derive(Debug)]
struct Entry {
    body: BuiltBody,
    validity: Validity,
    pending: Option<u128>,
    bytes: usize,
}

impl Entry {
    fn new(query: &CacheQuery<'_>, validity: Validity, body: &BuiltBody, bytes: usize) -> Entry {
        Entry {
            body: body.clone(),
            validity,
            pending: query.pending,
            bytes: bytes + query.listing.topic().map_or(0, str::len) + OVERHEAD,
        }
    }
}

impl Entries {
    fn get(&self, query: &CacheQuery<'_>) -> Option<BuiltBody> {
        let entry = self.by_listing.get(query.listing)?;
        let is_correct = entry.validity.revision >= query.revision
            && entry.validity.times.contains(&query.now)
            && entry.pending == query.pending;
        is_correct.then(|| entry.body.clone())
    }

    /// Starts over when the limit is reached, which also removes the answers that are out of date.
    fn insert(&mut self, listing: &Listing, entry: Entry, limit: usize) {
        if let Some(old) = self.by_listing.remove(listing) {
            self.bytes -= old.bytes;
        }
        if entry.bytes > limit / 2 {
            return;
        }
        if self.bytes + entry.bytes > limit {
            self.by_listing.clear();
            self.bytes = 0;
        }
        self.bytes += entry.bytes;
        self.by_listing.insert(listing.clone(), entry);
    }
}

#[cfg(test)]
mod tests;
