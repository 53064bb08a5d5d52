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
//! | has the same pending registrations, or newer ones | miss one |
//! | has pending registrations only if the request has found some | show one in a response that is not marked |
//!
//! Requests that wait while a response is being built can therefore share the next response, however often the topic
//! changes meanwhile.

use foldhash::HashMap;
use parking_lot::Mutex;
use raftlookupd_raft::storage::registry::db::Revision;
use raftlookupd_raft::storage::registry::values::UnixMillis;

use crate::http::listing::{
    Listing, ListingBody, PreviousResponse, RegistrySource, Validity, WrittenPage,
};
use crate::http::response_pool::{BuiltBody, CHUNK_BYTES, MAX_CACHED_CHUNKS};
use crate::nsqd::shared_scans::SharedPending;

/// Enough for about ten thousand topics with a few producers each.
const MAX_SMALL_CACHE_BYTES: usize = 4 * 1024 * 1024;

/// Enough for about 15 topics with 10,000 producers each.
const MAX_LARGE_CACHE_BYTES: usize = MAX_CACHED_CHUNKS * CHUNK_BYTES;

/// One in this many entries is evicted at a time, so that a pass over all entries makes room for many insertions.
const EVICTION_DIVISOR: u32 = 16;

/// Size of an entry without its topic and body.
const ENTRY_OVERHEAD_BYTES: usize = 250;

/// The conditions that a cached response must meet for one request.
#[derive(Debug)]
pub(super) struct CacheQuery<'a> {
    pub(super) listing: &'a Listing,
    revision: Revision,
    now: UnixMillis,
    /// The generation of the pending registrations, if there are any.
    pending: Option<u64>,
}

impl<'a> CacheQuery<'a> {
    /// Reads the revision of the listing. Call it after the barrier, and after the search for pending registrations.
    pub(super) fn new(
        listing: &'a Listing,
        source: &impl RegistrySource,
        pending: &SharedPending,
        now: UnixMillis,
    ) -> Self {
        CacheQuery {
            listing,
            revision: source.read(|db| listing.revision(db)),
            now,
            pending: pending.generation(),
        }
    }

    /// The same query with newer pending registrations.
    pub(super) fn with_pending(&self, pending: &SharedPending) -> Self {
        CacheQuery {
            pending: pending.generation(),
            ..*self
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
pub(crate) struct ResponseCache {
    small: Mutex<BoundedMap>,
    large: Mutex<BoundedMap>,
}

impl ResponseCache {
    /// The memory used by all cached responses.
    pub(crate) fn size_bytes(&self) -> usize {
        let small = self.small.lock().bytes;
        small + self.large.lock().bytes
    }

    /// Returns a cached response that is valid for this request.
    pub(super) fn get(&self, query: &CacheQuery<'_>) -> Option<ListingBody> {
        let small = self.small.lock().get(query);
        small.or_else(|| self.large.lock().get(query))
    }

    /// Returns the latest large response of a listing, even if it is outdated.
    pub(super) fn previous(&self, listing: &Listing) -> Option<PreviousResponse> {
        let large = self.large.lock();
        let Entry { body, validity, .. } = large.by_listing.get(listing)?;
        Some(PreviousResponse {
            body: body.clone(),
            revision: validity.revision,
            pages: validity.pages.clone(),
        })
    }

    /// Caches a response that was written under one lock.
    pub(super) fn insert_small(
        &self,
        query: &CacheQuery<'_>,
        validity: Validity,
        body: &BuiltBody,
    ) {
        let entry = Entry::new(query, validity, body, body.length() as usize);
        self.small
            .lock()
            .insert(query.listing, entry, MAX_SMALL_CACHE_BYTES);
    }

    /// Caches a response that occupies whole chunks of a pool.
    pub(super) fn insert_large(
        &self,
        query: &CacheQuery<'_>,
        validity: Validity,
        body: &BuiltBody,
    ) {
        let bytes = (body.length() as usize).next_multiple_of(CHUNK_BYTES);
        let entry = Entry::new(query, validity, body, bytes);
        self.large
            .lock()
            .insert(query.listing, entry, MAX_LARGE_CACHE_BYTES);
    }
}

#[derive(Debug, Default)]
struct BoundedMap {
    by_listing: HashMap<Listing, Entry>,
    bytes: usize,
}

#[derive(Debug)]
struct Entry {
    body: BuiltBody,
    validity: Validity,
    pending: Option<u64>,
    bytes: usize,
}

impl Entry {
    fn new(query: &CacheQuery<'_>, validity: Validity, body: &BuiltBody, bytes: usize) -> Entry {
        let page_bytes: usize = validity.pages.iter().map(WrittenPage::size_bytes).sum();
        let offset_bytes = size_of_val(&*validity.offsets);
        Entry {
            body: body.clone(),
            validity,
            pending: query.pending,
            bytes: bytes
                + page_bytes
                + offset_bytes
                + query.listing.topic().map_or(0, str::len)
                + ENTRY_OVERHEAD_BYTES,
        }
    }
}

impl BoundedMap {
    fn get(&self, query: &CacheQuery<'_>) -> Option<ListingBody> {
        let entry = self.by_listing.get(query.listing)?;
        let is_valid = entry.validity.revision >= query.revision
            && entry.validity.time_range.contains(&query.now)
            && entry.pending.is_some() == query.has_pending()
            && entry.pending >= query.pending;
        is_valid.then(|| ListingBody::new(entry.body.clone(), Some(&entry.validity)))
    }

    fn insert(&mut self, listing: &Listing, entry: Entry, limit: usize) {
        if let Some(old) = self.by_listing.remove(listing) {
            self.bytes -= old.bytes;
        }
        if entry.bytes > limit / 2 {
            return;
        }
        while self.bytes + entry.bytes > limit {
            self.evict_some();
        }
        self.bytes += entry.bytes;
        self.by_listing.insert(listing.clone(), entry);
    }

    /// Evicts random entries. Consumers poll their topics in turn, so the least recently used entry is the one that is
    /// needed next.
    fn evict_some(&mut self) {
        self.by_listing.retain(|_, entry| {
            let is_evicted = rand::random_ratio(1, EVICTION_DIVISOR);
            self.bytes -= if is_evicted { entry.bytes } else { 0 };
            !is_evicted
        });
    }
}

#[cfg(test)]
mod tests;
