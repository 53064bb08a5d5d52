//! Caches responses. Consumers repeat the same lookups, and operators' tools repeat the same listings, which take
//! milliseconds to build for a large fleet.
//!
//! Entries are validated on use instead of being invalidated. After its barrier, a request reads the revision at which
//! its topic last changed, and accepts a cached response if all of these conditions hold:
//!
//! | the response | otherwise it could |
//! |---|---|
//! | was started at that revision or later | miss a change that was acknowledged before the request |
//! | is valid at the time of the request | hide an nsqd after its tombstone has expired |
//! | has the same pending registrations | miss one, or show one to a linearizable read |
//!
//! Requests that wait while a response is being built can therefore share the next response, however often the topic
//! changes meanwhile.

use std::collections::HashMap;
use std::hash::Hash;

use parking_lot::Mutex;
use raftlookupd_raft::storage::registry::db::Revision;
use raftlookupd_raft::storage::registry::values::UnixMillis;
use xxhash_rust::xxh3::Xxh3;

use crate::http::long_answers::{BuiltBody, CACHED_CHUNKS, CHUNK};
use crate::http::pages::{Listing, Source, Validity};
use crate::nsqd::owner::Pending;

/// Enough for about ten thousand topics with a few producers each.
const MAX_SHORT_BYTES: usize = 4 * 1024 * 1024;

/// Enough for about 15 topics with 10,000 producers each.
const MAX_LONG_BYTES: usize = CACHED_CHUNKS * CHUNK;

/// Size of an entry without its topic and body.
const OVERHEAD: usize = 250;

/// The conditions that a cached response must meet for one request.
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

    /// Whether the response contains pending registrations.
    pub(super) fn has_pending(&self) -> bool {
        self.pending.is_some()
    }
}

/// The latest response of each listing. Small and large responses have separate limits, so that lookups of many small
/// topics do not evict the responses that are expensive to build.
#[derive(Debug, Default)]
pub(crate) struct AnswerCache {
    short: Mutex<Entries>,
    long: Mutex<Entries>,
}

impl AnswerCache {
    /// The memory used by all cached responses.
    pub(crate) fn bytes(&self) -> usize {
        let short = self.short.lock().bytes;
        short + self.long.lock().bytes
    }

    /// Returns a cached response that is valid for this request.
    pub(super) fn get(&self, query: &CacheQuery<'_>) -> Option<BuiltBody> {
        let short = self.short.lock().get(query);
        short.or_else(|| self.long.lock().get(query))
    }

    /// Caches a response that was written under one lock.
    pub(super) fn keep_short(&self, query: &CacheQuery<'_>, validity: Validity, body: &BuiltBody) {
        let entry = Entry::new(query, validity, body, body.length() as usize);
        self.short
            .lock()
            .insert(query.listing, entry, MAX_SHORT_BYTES);
    }

    /// Caches a response that occupies whole chunks of a pool.
    pub(super) fn keep_long(&self, query: &CacheQuery<'_>, validity: Validity, body: &BuiltBody) {
        let bytes = (body.length() as usize).next_multiple_of(CHUNK);
        let entry = Entry::new(query, validity, body, bytes);
        self.long
            .lock()
            .insert(query.listing, entry, MAX_LONG_BYTES);
    }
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

    /// Clears the map when the limit is reached, which also removes outdated responses.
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
