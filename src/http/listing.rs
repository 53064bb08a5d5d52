//! Writes the responses that list the registry, page by page.
//!
//! A small response is written under one lock. Each page of a large response is a separate read, which delays other
//! readers and writers by at most a millisecond. A change between two pages is visible only in the later page, so a
//! producer that reconnects, or moves to another member, may be missing or listed twice.
//!
//! Pending registrations are merged in. They are collected before the registry is read, so the registry may already
//! contain some of them.
//!
//! `bodies`, `producer_list` and `coverage` assemble the responses: `paging` reads the registry, `merge` adds what is
//! pending, `json` writes the items, and `reuse` copies the pages that have not changed. `order` rotates a finished lookup.

mod bodies;
mod coverage;
mod json;
mod merge;
mod order;
mod paging;
mod producer_list;
mod reuse;

use std::ops::Range;
use std::sync::Arc;

use raftlookupd_raft::storage::registry::db::{QueryContext, RegistrationDb, Revision};
use raftlookupd_raft::storage::registry::values::UnixMillis;

use crate::http::error::HttpError;
use crate::http::response_pool::{BodyWriter, BuiltBody, PoolKind};
use crate::nsqd::owner::{PendingRegistrations, PendingScope};
use order::ProducerOffsets;
pub(super) use order::{ListingBody, Order};
pub(super) use paging::{RegistrySource, RegistryView};
pub(super) use reuse::{PreviousResponse, WrittenPage};

/// Limit of names and claims in a small response about producers.
const MAX_SMALL_RESPONSE_ITEMS: usize = 500;

/// Limit of names in a small list of topics or channels.
const MAX_SMALL_LIST_NAMES: usize = 1000;

/// One of nsqlookupd's read requests.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum Listing {
    /// GET /lookup of this topic.
    Lookup(String),
    /// GET /channels of this topic.
    Channels(String),
    /// GET /topics.
    Topics,
    /// GET /nodes.
    Nodes,
    /// GET /debug.
    Debug,
}

impl Listing {
    /// The topic that is queried; `None` if the listing covers the whole registry.
    pub(super) fn topic(&self) -> Option<&str> {
        match self {
            Listing::Lookup(topic) | Listing::Channels(topic) => Some(topic),
            Listing::Topics | Listing::Nodes | Listing::Debug => None,
        }
    }

    /// The pool that builds the response if it is large.
    pub(super) fn pool(&self) -> PoolKind {
        self.topic().map_or(PoolKind::Registry, |_| PoolKind::Topic)
    }

    /// Selects the pending registrations to include.
    pub(super) fn pending_scope(&self) -> PendingScope {
        match self {
            Listing::Lookup(topic) => PendingScope::Lookup(topic.as_str().into()),
            Listing::Channels(topic) => PendingScope::Channels(topic.as_str().into()),
            Listing::Topics => PendingScope::Topics,
            Listing::Nodes => PendingScope::Nodes,
            Listing::Debug => PendingScope::Disconnects,
        }
    }

    /// A revision since which no event has changed the response.
    pub(super) fn revision(&self, db: &RegistrationDb) -> Revision {
        self.topic()
            .map_or(db.revision(), |topic| db.topic_revision(topic))
    }

    /// Whether the response is small enough to be written under one lock, on a thread that also serves sockets.
    pub(super) fn is_small(&self, db: &RegistrationDb, pending: &PendingRegistrations) -> bool {
        let (committed, limit) = match self {
            Listing::Lookup(topic) => (db.topic_size(topic), MAX_SMALL_RESPONSE_ITEMS),
            Listing::Channels(topic) => {
                let channels = db.channels(topic).map_or(0, |all| all.len());
                (channels, MAX_SMALL_LIST_NAMES)
            }
            Listing::Topics => (db.topics().len(), MAX_SMALL_LIST_NAMES),
            Listing::Nodes | Listing::Debug => {
                let totals = db.totals();
                let items = totals.topics + totals.channels + totals.producers + totals.claims;
                (items, MAX_SMALL_RESPONSE_ITEMS)
            }
        };
        let items = committed + pending.additions();
        let pending_topics = pending.nsqds.values().map(|nsqd| nsqd.topics.len());
        items <= limit && items + pending_topics.sum::<usize>() <= limit
    }

    /// Returns the whole body, and the conditions for reusing it. Returns `None` if the topic is not listed.
    pub(super) fn to_bytes(
        &self,
        db: &RegistrationDb,
        pending: &PendingRegistrations,
        query_context: QueryContext,
    ) -> Option<(Vec<u8>, Option<Validity>)> {
        let mut body = Vec::new();
        let registry = RegistryView::new(db, pending, query_context);
        let validity = self.write(&registry, None, &mut body).ok()?;
        Some((body, validity))
    }

    /// Writes the body. Returns the conditions for reusing it, or `None` if it must not be cached.
    pub(super) fn write(
        &self,
        registry: &RegistryView<'_, impl RegistrySource>,
        previous: Option<&PreviousResponse>,
        writer: &mut impl BodyWriter,
    ) -> Result<Option<Validity>, HttpError> {
        // Determined before the first page, because later changes may appear in some pages only.
        let validity = registry.read(|db| self.validity(db, registry.query_context));
        match self {
            Listing::Lookup(topic) => {
                let (pages, offsets) = registry.write_lookup(topic, previous, writer)?;
                let pages = pages.into();
                return Ok(validity.map(|validity| Validity {
                    pages,
                    offsets,
                    ..validity
                }));
            }
            Listing::Channels(topic) => {
                writer.write_raw(b"{");
                registry.write_channels_field(topic, writer)?;
                writer.write_raw(b"}");
            }
            Listing::Topics => registry.write_topics(writer)?,
            Listing::Nodes => {
                let has_tombstones = registry.write_nodes(writer)?;
                return Ok(validity.filter(|_| !has_tombstones));
            }
            Listing::Debug => registry.write_debug(writer)?,
        }
        Ok(validity)
    }

    fn validity(&self, db: &RegistrationDb, query_context: QueryContext) -> Option<Validity> {
        let expiry = match self {
            Listing::Lookup(topic) => db.next_expiry(topic, query_context),
            Listing::Channels(_) | Listing::Topics => None,
            Listing::Nodes if db.no_member_is_away() => None,
            // /debug is the largest response, and is rarely repeated.
            Listing::Nodes | Listing::Debug => return None,
        };
        Some(Validity {
            revision: db.revision(),
            time_range: query_context.now..expiry.unwrap_or(UnixMillis::MAX),
            pages: Arc::default(),
            offsets: Arc::default(),
        })
    }
}

/// The conditions under which a cached response is still correct.
#[derive(Debug, Clone)]
pub(crate) struct Validity {
    /// The response includes all changes up to this revision.
    pub(super) revision: Revision,
    /// Within this range, no tombstone expires and no member that is away becomes hidden.
    pub(super) time_range: Range<UnixMillis>,
    /// The pages of a lookup, each of which stays correct until one of its producers changes.
    pub(super) pages: Arc<[WrittenPage]>,
    pub(super) offsets: ProducerOffsets,
}

impl ListingBody {
    /// Combines the results of [`Listing::write`].
    pub(super) fn new(bytes: BuiltBody, validity: Option<&Validity>) -> ListingBody {
        let offsets = validity.map(|validity| validity.offsets.clone());
        ListingBody {
            bytes,
            offsets: offsets.unwrap_or_default(),
        }
    }
}

#[cfg(test)]
mod tests;
