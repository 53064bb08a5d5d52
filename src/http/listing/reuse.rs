//! Copies the unchanged pages of a lookup from the topic's previous response.
//!
//! An nsqd that joins or leaves outdates the responses of all its topics, but changes only one page of each. Most of the
//! time of a build goes into reading the producers' descriptions, which are scattered in memory, so copying is several
//! times as fast.
//!
//! Every build finds the topic's producers anew. A page is copied only if it has the same producers as before, and no
//! event has changed their descriptions since the previous build began.

use std::ops::Range;
use std::sync::Arc;

use raftlookupd_raft::storage::registry::db::{PRODUCERS_PER_REVISION, RegistrationDb, Revision};
use raftlookupd_raft::storage::registry::rows::ProducerNumber;

use crate::http::response_pool::BuiltBody;

/// A page of producers in the body of a lookup.
#[derive(Debug)]
pub(in crate::http) struct WrittenPage {
    /// In the order of the body.
    pub(super) producers: Box<[ProducerNumber]>,
    /// Where the body has their JSON, without a separator at either end.
    pub(super) bytes: Range<usize>,
    /// Where the JSON of each producer begins within those bytes.
    pub(super) offsets: Box<[usize]>,
}

impl WrittenPage {
    /// The memory that this record uses.
    pub(in crate::http) fn size_bytes(&self) -> usize {
        size_of::<Self>() + size_of_val(&*self.producers) + size_of_val(&*self.offsets)
    }
}

/// The cached response of a listing, which may be outdated.
#[derive(Debug)]
pub(in crate::http) struct PreviousResponse {
    pub(in crate::http) body: BuiltBody,
    /// The revision at which its build began.
    pub(in crate::http) revision: Revision,
    /// In the order of their producers.
    pub(in crate::http) pages: Arc<[WrittenPage]>,
}

impl PreviousResponse {
    /// Returns a page from [`split_into_pages`], if this response has it unchanged.
    pub(super) fn unchanged_page(
        &self,
        producers: &[ProducerNumber],
        db: &RegistrationDb,
    ) -> Option<&WrittenPage> {
        let position = self
            .pages
            .binary_search_by(|page| (*page.producers).cmp(producers));
        let page = self.pages.get(position.ok()?)?;
        let is_unchanged = db.producer_revision(*producers.first()?) <= self.revision;
        is_unchanged.then_some(page)
    }
}

/// Splits the producers of a lookup into pages whose producers share a revision. The boundaries are at fixed numbers, so a
/// producer that joins or leaves does not shift the other pages.
pub(super) fn split_into_pages(
    producers: &[ProducerNumber],
    max_len: usize,
) -> impl Iterator<Item = &[ProducerNumber]> {
    producers
        .chunk_by(|one, next| one / PRODUCERS_PER_REVISION == next / PRODUCERS_PER_REVISION)
        .flat_map(move |group| group.chunks(max_len))
}
