//! Reads the registry in pages, so that a large response holds its lock only briefly.

use std::sync::Arc;

use raftlookupd_raft::NodeHandle;
use raftlookupd_raft::storage::registry::db::{
    GapFilter, GapScan, NodePage, QueryContext, RegistrationDb,
};

use crate::api::ChannelGap;
use crate::http::response_pool::{BodyWriter, BuildError};
use crate::nsqd::owner::PendingRegistrations;

/// Number of names or claims per page.
const NAMES_PER_PAGE: usize = 500;

/// Number of producers, or of nodes and their topics, per page.
const PRODUCERS_PER_PAGE: usize = 200;

/// The registry from which pages are read.
pub(in crate::http) trait RegistrySource {
    /// Runs a short query.
    fn read<T>(&self, query: impl FnOnce(&RegistrationDb) -> T) -> T;
}

impl RegistrySource for NodeHandle {
    fn read<T>(&self, query: impl FnOnce(&RegistrationDb) -> T) -> T {
        NodeHandle::read(self, query)
    }
}

impl RegistrySource for RegistrationDb {
    fn read<T>(&self, query: impl FnOnce(&RegistrationDb) -> T) -> T {
        query(self)
    }
}

/// The registry as one response sees it: with some pending registrations, at one time.
pub(in crate::http) struct RegistryView<'a, S> {
    pub(in crate::http) source: &'a S,
    pub(in crate::http) pending: &'a PendingRegistrations,
    pub(in crate::http) query_context: QueryContext,
    pub(super) names_per_page: usize,
    pub(super) producers_per_page: usize,
}

impl<'a, S: RegistrySource> RegistryView<'a, S> {
    pub(in crate::http) fn new(
        source: &'a S,
        pending: &'a PendingRegistrations,
        query_context: QueryContext,
    ) -> Self {
        RegistryView {
            source,
            pending,
            query_context,
            names_per_page: NAMES_PER_PAGE,
            producers_per_page: PRODUCERS_PER_PAGE,
        }
    }

    pub(super) fn read<T>(&self, query: impl FnOnce(&RegistrationDb) -> T) -> T {
        self.source.read(query)
    }

    /// Finds the declared channels that nsqds lack.
    pub(in crate::http) fn gaps(&self, filter: GapFilter) -> Vec<ChannelGap> {
        let mut scan = GapScan::new(filter, self.query_context.now);
        loop {
            if let Some(gaps) = self.read(|db| scan.step(db)) {
                return gaps
                    .into_iter()
                    .map(|((topic, channel), gap)| ChannelGap::new(topic, channel, &gap))
                    .collect();
            }
        }
    }

    /// Writes the items of all pages. `read_page` returns the page after a cursor, and the next cursor if there are
    /// more pages.
    pub(super) fn write_all_pages<T, P, W: BodyWriter>(
        &self,
        read_page: impl Fn(&RegistrationDb, Option<P>) -> (Vec<T>, Option<P>),
        writer: &mut W,
        mut write: impl FnMut(T, &mut W) -> Result<(), BuildError>,
    ) -> Result<(), BuildError> {
        let mut cursor = None;
        loop {
            let (items, next) = self.read(|db| read_page(db, cursor));
            for item in items {
                write(item, writer)?;
            }
            writer.end_page()?;
            if next.is_none() {
                return Ok(());
            }
            cursor = next;
        }
    }

    /// Collects the items of all pages, sorted and without duplicates; `None` if the topic is not listed. `read_page`
    /// is as for [`Self::write_all_pages`].
    pub(super) fn collect_all_pages<T: Ord, P>(
        &self,
        read_page: impl Fn(&RegistrationDb, Option<P>) -> Option<(Vec<T>, Option<P>)>,
        writer: &mut impl BodyWriter,
    ) -> Result<Option<Vec<T>>, BuildError> {
        let mut items = Vec::new();
        let mut cursor = None;
        loop {
            let Some((page_items, next)) = self.read(|db| read_page(db, cursor)) else {
                return Ok(None);
            };
            items.extend(page_items);
            writer.end_page()?;
            if next.is_none() {
                // Each page is already sorted or nearly sorted, which makes the stable sort fast.
                items.sort();
                items.dedup();
                return Ok(Some(items));
            }
            cursor = next;
        }
    }

    /// Collects the names of all topics, sorted.
    pub(super) fn all_topics(
        &self,
        writer: &mut impl BodyWriter,
    ) -> Result<Vec<Arc<str>>, BuildError> {
        let mut topics: Vec<Arc<str>> = Vec::new();
        loop {
            let last = topics.last().map(|name| &**name);
            let page = self.read(|db| db.topics_after(last, self.names_per_page));
            writer.end_page()?;
            if page.is_empty() {
                return Ok(topics);
            }
            topics.extend(page);
        }
    }

    /// The next page of a topic's channels, which is empty at the end.
    pub(super) fn channels_after(&self, topic: &str, last: Option<&str>) -> Vec<Arc<str>> {
        let page = self.read(|db| db.channels_after(topic, last, self.names_per_page));
        page.unwrap_or_default()
    }

    /// Adds the topics that did not fit into the node's page. All topics are needed before the node is written, because
    /// its tombstones come before its topics.
    pub(super) fn read_remaining_topics(
        &self,
        node: &mut NodePage,
        writer: &mut impl BodyWriter,
    ) -> Result<(), BuildError> {
        while node.has_more {
            let topics = &mut node.topics_with_tombstones;
            let last = topics.last().map(|(name, _)| &**name);
            let (context, limit) = (self.query_context, self.producers_per_page);
            let next = self.read(|db| db.node_topics_after(node.number, last, context, limit));
            // The number may have been reassigned to another producer.
            let next = next.filter(|next| next.producer.id == node.producer.id);
            node.has_more = next.as_ref().is_some_and(|next| next.has_more);
            if let Some(next) = next {
                topics.extend(next.topics_with_tombstones);
            }
            writer.end_page()?;
        }
        Ok(())
    }
}
