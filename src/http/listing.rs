//! Writes the responses that list the registry, page by page.
//!
//! A small response is written under one lock. Each page of a large response is a separate read, which delays other
//! readers and writers by at most a millisecond. A change between two pages is visible only in the later page, so a
//! producer that reconnects, or moves to another member, may be missing or listed twice.
//!
//! Pending registrations are merged in. They are collected before the registry is read, so the registry may already
//! contain some of them.

mod reuse;

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use raftlookupd_raft::NodeHandle;
use raftlookupd_raft::storage::registry::db::{
    NodePage, OwnedProducer, ProducerView, QueryContext, RegistrationDb, Revision,
};
use raftlookupd_raft::storage::registry::rows::Pin;
use raftlookupd_raft::storage::registry::values::{MemberId, ProducerId, UnixMillis};

use crate::api::{
    DebugProducer, ExplainedProducer, ExplainedTopic, ListedNsqd, PinnedName, Producer,
    RegisteredNsqd, ScrapeLabels, ScrapeTarget,
};
use crate::http::error::HttpError;
use crate::http::explanation::{ExplainContext, topic_summary};
use crate::http::response_pool::{BodyWriter, BuildError, PoolKind};
use crate::net::address::join_host_port;
use crate::nsqd::owner::{Doubt, PendingNsqd, PendingRegistrations, PendingScope};
use reuse::split_into_pages;
pub(super) use reuse::{PreviousResponse, WrittenPage};

/// Number of names or claims per page.
const NAMES_PER_PAGE: usize = 500;

/// Number of producers, or of nodes and their topics, per page.
const PRODUCERS_PER_PAGE: usize = 200;

/// Limit of names and claims in a small response about producers.
const MAX_SMALL_RESPONSE_ITEMS: usize = 500;

/// Limit of names in a small list of topics or channels.
const MAX_SMALL_LIST_NAMES: usize = 1000;

/// One of nsqlookupd's read requests.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Listing {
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

    /// Selects the pending registrations to include; `None` if the listing shows committed state only.
    pub(super) fn pending_scope(&self) -> Option<PendingScope> {
        match self {
            Listing::Lookup(topic) => Some(PendingScope::Lookup(topic.as_str().into())),
            Listing::Channels(topic) => Some(PendingScope::Channels(topic.as_str().into())),
            Listing::Topics => Some(PendingScope::Topics),
            Listing::Nodes => Some(PendingScope::Nodes),
            Listing::Debug => None,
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
    pub fn to_bytes(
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
                let pages = registry.write_lookup(topic, previous, writer)?.into();
                return Ok(validity.map(|validity| Validity { pages, ..validity }));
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
        })
    }
}

/// The conditions under which a cached response is still correct.
#[derive(Debug, Clone)]
pub struct Validity {
    /// The response includes all changes up to this revision.
    pub(super) revision: Revision,
    /// Within this range, no tombstone expires and no member that is away becomes hidden.
    pub(super) time_range: Range<UnixMillis>,
    /// The pages of a lookup, each of which stays correct until one of its producers changes.
    pub(super) pages: Arc<[WrittenPage]>,
}

/// The registry from which pages are read.
pub(super) trait RegistrySource {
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
pub(super) struct RegistryView<'a, S> {
    pub(super) source: &'a S,
    pub(super) pending: &'a PendingRegistrations,
    pub(super) query_context: QueryContext,
    names_per_page: usize,
    producers_per_page: usize,
}

impl<'a, S: RegistrySource> RegistryView<'a, S> {
    pub(super) fn new(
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

    fn read<T>(&self, query: impl FnOnce(&RegistrationDb) -> T) -> T {
        self.source.read(query)
    }

    /// Writes the items of all pages. `read_page` returns the page after a cursor, and the next cursor if there are
    /// more pages.
    fn write_all_pages<T, P, W: BodyWriter>(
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
    fn collect_all_pages<T: Ord, P>(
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

    /// GET /topics.
    fn write_topics(&self, writer: &mut impl BodyWriter) -> Result<(), BuildError> {
        writer.write_raw(b"{\"topics\":");
        let read_page =
            |last: Option<&str>| self.read(|db| db.topics_after(last, self.names_per_page));
        write_names(read_page, &self.pending.topics, writer)?;
        writer.write_raw(b"}");
        Ok(())
    }

    /// The field `channels` of GET /channels and GET /lookup.
    fn write_channels_field(
        &self,
        topic: &str,
        writer: &mut impl BodyWriter,
    ) -> Result<(), BuildError> {
        writer.write_raw(b"\"channels\":");
        let read_page = |last: Option<&str>| self.channels_after(topic, last);
        write_names(read_page, &self.pending.channels, writer)
    }

    /// The next page of a topic's channels, which is empty at the end.
    fn channels_after(&self, topic: &str, last: Option<&str>) -> Vec<Arc<str>> {
        let page = self.read(|db| db.channels_after(topic, last, self.names_per_page));
        page.unwrap_or_default()
    }

    /// GET /lookup. Returns the pages that a later response may copy.
    fn write_lookup(
        &self,
        topic: &str,
        previous: Option<&PreviousResponse>,
        writer: &mut impl BodyWriter,
    ) -> Result<Vec<WrittenPage>, HttpError> {
        let listed = |db: &RegistrationDb, cursor| {
            db.listed_producers_after(topic, cursor, self.query_context, self.names_per_page)
        };
        let listed = self.collect_all_pages(listed, writer)?;
        if listed.is_none() && self.pending.additions() == 0 {
            return Err(HttpError::TopicNotFound);
        }
        writer.write_raw(b"{");
        self.write_channels_field(topic, writer)?;
        writer.write_raw(b",\"producers\":[");
        // Pending registrations must be compared with each producer.
        let previous = previous.filter(|_| self.pending.is_empty());
        let mut merger = PendingMerger::new(self.pending);
        let (mut is_first, mut pages) = (true, Vec::new());
        // The writer may wait for memory, which it must not do while the registry is locked.
        let mut json = Vec::new();
        let numbers = Vec::from_iter(listed.into_iter().flatten().map(|listed| listed.number));
        for producers in split_into_pages(&numbers, self.producers_per_page) {
            json.clear();
            let count = self.read(|db| {
                if let Some(slices) = previous.and_then(|old| old.unchanged_page(producers, db)) {
                    slices.for_each(|slice| json.extend_from_slice(slice));
                    return producers.len();
                }
                let views = db.listed_producers_among(topic, producers, self.query_context);
                merger.write_page(views, &mut json)
            });
            if count > 0 {
                write_separator(&mut is_first, writer);
            }
            let start = writer.position();
            writer.write_raw(&json);
            writer.end_page()?;
            if count == producers.len() {
                pages.push(WrittenPage {
                    producers: producers.into(),
                    bytes: start..writer.position(),
                });
            }
        }
        for nsqd in merger.remaining() {
            write_separator(&mut is_first, writer);
            write_producer(nsqd.view(), writer);
        }
        writer.write_raw(b"]}");
        // Absent nsqds come last in the body, whatever their numbers.
        pages.sort_by(|one, other| one.producers.cmp(&other.producers));
        Ok(pages)
    }

    /// GET /nodes. Returns whether the response shows a tombstone, because tombstones expire without an event.
    fn write_nodes(&self, writer: &mut impl BodyWriter) -> Result<bool, BuildError> {
        writer.write_raw(b"{\"producers\":[");
        let mut is_first = true;
        let mut has_tombstones = false;
        // The pending nsqds that the registry turns out not to have are appended.
        let mut unlisted = BTreeMap::from_iter(&self.pending.nsqds);
        let read_page = |db: &RegistrationDb, cursor| {
            db.nodes_after(cursor, self.query_context, self.producers_per_page)
        };
        self.write_all_pages(read_page, writer, |mut node, writer| {
            self.read_remaining_topics(&mut node, writer)?;
            let mut topics = node.topics_with_tombstones;
            has_tombstones |= topics.iter().any(|(_, tombstoned)| *tombstoned);
            if let Some(hidden) = self.pending.hidden.get(&node.producer.id) {
                topics.retain(|(topic, _)| !hidden.contains(topic));
            }
            if let Some(nsqd) = unlisted.remove(&node.producer.id) {
                let mut merged = nsqd.topics.clone();
                merged.extend(topics);
                topics = merged.into_iter().collect();
            }
            write_separator(&mut is_first, writer);
            write_node(&node.producer, &topics, writer);
            writer.end_page()
        })?;
        for nsqd in unlisted.values() {
            write_separator(&mut is_first, writer);
            write_node(&nsqd.producer, &Vec::from_iter(nsqd.topics.clone()), writer);
        }
        writer.write_raw(b"]}");
        Ok(has_tombstones)
    }

    /// Adds the topics that did not fit into the node's page. All topics are needed before the node is written, because
    /// its tombstones come before its topics.
    fn read_remaining_topics(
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

    /// GET /nsqds. `connections` receives each nsqd with whether it is hidden, and returns `None` if it was not
    /// requested.
    pub(super) fn write_nsqds(
        &self,
        explain_context: &ExplainContext,
        connections: impl Fn(&OwnedProducer, bool) -> Option<Vec<String>>,
        writer: &mut impl BodyWriter,
    ) -> Result<(), BuildError> {
        writer.write_raw(b"{\"nsqds\":[");
        let mut is_first = true;
        let mut write = |nsqd: &OwnedProducer,
                         mut members: BTreeMap<MemberId, bool>,
                         is_listed: bool,
                         writer: &mut _| {
            let pending = self.pending.nsqds.get(&nsqd.id);
            let hidden = !is_listed && pending.is_none();
            let Some(connections) = connections(nsqd, hidden) else {
                return;
            };
            write_separator(&mut is_first, writer);
            members.extend(pending.map(|_| (explain_context.local_member, true)));
            let names = |is_present: bool| {
                let ids = members.iter().filter(|(_, it)| **it == is_present);
                let names = ids.filter_map(|(id, _)| explain_context.names.get(id));
                names.map(String::as_str).collect()
            };
            let pending_topics = pending.iter().flat_map(|pending| pending.topics.keys());
            let registered = RegisteredNsqd {
                producer: Producer::from(nsqd.view()),
                members: names(true),
                absent_members: names(false),
                hidden,
                connections,
                pending: pending.is_some(),
                pending_topics: pending_topics.map(|topic| &**topic).collect(),
            };
            BodyWriter::write_json(writer, &registered);
        };
        // The pending nsqds that the registry turns out not to have are appended.
        let mut unlisted = BTreeMap::from_iter(&self.pending.nsqds);
        let read_page = |db: &RegistrationDb, cursor| {
            let (nsqds, next) = db.producers_after(cursor, None, self.producers_per_page);
            let with_state = |nsqd: OwnedProducer| {
                let mut present = db.members_of(&nsqd.id);
                present.retain(|id| !explain_context.unreachable.contains_key(id));
                let ids = explain_context.names.keys().copied();
                // Each member that has a record of the nsqd, with whether the nsqd is connected to it.
                let members: BTreeMap<MemberId, bool> = ids
                    .filter(|id| db.recorded_attachment(*id, &nsqd.id).is_some())
                    .map(|id| (id, present.contains(&id)))
                    .collect();
                (
                    members,
                    db.lists_producer(&nsqd.id, self.query_context),
                    nsqd,
                )
            };
            (nsqds.into_iter().map(with_state).collect(), next)
        };
        self.write_all_pages(read_page, writer, |(members, is_listed, nsqd), writer| {
            // A pending session is newer than a hidden one.
            let newer = unlisted.remove(&nsqd.id).filter(|_| !is_listed);
            let nsqd = newer.map_or(&nsqd, |newer| &newer.producer);
            write(nsqd, members, is_listed, writer);
            Ok(())
        })?;
        for nsqd in unlisted.values() {
            write(&nsqd.producer, BTreeMap::new(), false, writer);
        }
        writer.write_raw(b"]}");
        Ok(())
    }

    /// GET /prometheus/targets. `port` is the port of an exporter; without it, each nsqd's HTTP port is used.
    pub(super) fn write_scrape_targets(
        &self,
        port: Option<u16>,
        writer: &mut impl BodyWriter,
    ) -> Result<(), BuildError> {
        writer.write_raw(b"[");
        let mut is_first = true;
        let read_page = |db: &RegistrationDb, cursor| {
            db.producers_after(cursor, Some(self.query_context), self.producers_per_page)
        };
        self.write_all_pages(read_page, writer, |nsqd, writer| {
            if let Some(target) = ScrapeTarget::new(&nsqd, port) {
                write_separator(&mut is_first, writer);
                writer.write_json(&target);
            }
            Ok(())
        })?;
        writer.write_raw(b"]");
        Ok(())
    }

    /// GET /pinned. With a `set`, lists only the names that the set declares.
    pub(super) fn write_pinned(
        &self,
        set: Option<&str>,
        writer: &mut impl BodyWriter,
    ) -> Result<(), BuildError> {
        writer.write_raw(b"{\"pinned\":[");
        let (mut is_first, mut cursor) = (true, None);
        loop {
            let pins = self.read(|db| db.pins_after(cursor.as_ref(), self.names_per_page));
            let is_last = pins.len() < self.names_per_page;
            cursor = pins.last().map(|(pin, _)| pin.clone());
            let is_in_set = |pin: &Pin| set.is_none() || pin.set.as_deref() == set;
            for pin in pins.into_iter().filter(|(pin, _)| is_in_set(pin)) {
                write_separator(&mut is_first, writer);
                writer.write_json(&PinnedName::from(pin));
            }
            writer.end_page()?;
            if is_last {
                break;
            }
        }
        writer.write_raw(b"]}");
        Ok(())
    }

    /// GET /explain for all producers of a topic. Returns `None` if the topic is not listed. `since_last_ping` returns
    /// the time since a producer last sent a PING to this member.
    pub(super) fn write_explanation(
        &self,
        topic: &str,
        since_last_ping: impl Fn(&ProducerId) -> Option<Duration>,
        context: &ExplainContext,
        writer: &mut impl BodyWriter,
    ) -> Result<Option<()>, BuildError> {
        let pending = self.pending;
        let claims = |db: &RegistrationDb, cursor| {
            db.claimants_after(topic, None, cursor, self.names_per_page)
        };
        let numbers = self.collect_all_pages(claims, writer)?;
        if numbers.is_none() && pending.topics.is_empty() && pending.nsqds.is_empty() {
            return Ok(None);
        }
        let explanation = self.read(|db| db.explain_topic(topic));
        let retention = explanation.retention;
        writer.write_raw(b"{\"topic\":");
        writer.write_json(&ExplainedTopic::new(topic, explanation, context));
        writer.write_raw(b",\"producers\":[");
        let (mut listed, mut registered, mut is_first) = (0, 0, true);
        let mut write = |explained: ExplainedProducer, writer: &mut _| {
            listed += usize::from(explained.listed);
            registered += 1;
            write_separator(&mut is_first, writer);
            BodyWriter::write_json(writer, &explained);
        };
        for items in numbers.unwrap_or_default().chunks(self.producers_per_page) {
            for explanation in
                self.read(|db| db.explain_claimants(topic, items, self.query_context))
            {
                if !pending.nsqds.contains_key(&explanation.producer) {
                    let since_last_ping = since_last_ping(&explanation.producer);
                    let is_hidden = pending.hidden.contains_key(&explanation.producer);
                    let explained = ExplainedProducer::new(
                        topic,
                        explanation,
                        since_last_ping,
                        is_hidden,
                        context,
                    );
                    write(explained, writer);
                }
            }
            writer.end_page()?;
        }
        for (id, nsqd) in &pending.nsqds {
            let explained =
                ExplainedProducer::pending(topic, &nsqd.producer, since_last_ping(id), context);
            write(explained, writer);
        }
        writer.write_raw(b"],\"summary\":");
        writer.write_json(&topic_summary(topic, listed, registered, retention));
        writer.write_raw(b"}");
        Ok(Some(()))
    }

    /// GET /debug. Keys are sorted as strings: channels, clients, topics.
    fn write_debug(&self, writer: &mut impl BodyWriter) -> Result<(), BuildError> {
        let mut topics: Vec<Arc<str>> = Vec::new();
        loop {
            let last = topics.last().map(|name| &**name);
            let items = self.read(|db| db.topics_after(last, self.names_per_page));
            writer.end_page()?;
            if items.is_empty() {
                break;
            }
            topics.extend(items);
        }
        topics.sort_unstable_by(|a, b| cmp_with_trailing_colon(a, b));
        let mut is_first = true;
        writer.write_raw(b"{");
        for topic in &topics {
            let mut channels = self.channels_after(topic, None);
            while let Some(last) = channels.last() {
                for channel in &channels {
                    self.write_debug_entry(topic, Some(channel), &mut is_first, writer)?;
                }
                channels = self.channels_after(topic, Some(last));
            }
        }
        self.write_debug_clients(&mut is_first, writer)?;
        for topic in &topics {
            self.write_debug_entry(topic, None, &mut is_first, writer)?;
        }
        writer.write_raw(b"}");
        Ok(())
    }

    fn write_debug_clients(
        &self,
        is_first: &mut bool,
        writer: &mut impl BodyWriter,
    ) -> Result<(), BuildError> {
        let mut is_empty = true;
        let read_page =
            |db: &RegistrationDb, cursor| db.producers_after(cursor, None, self.producers_per_page);
        self.write_all_pages(read_page, writer, |copy, writer| {
            if is_empty {
                write_separator(is_first, writer);
                writer.write_raw(b"\"client::\":[");
            }
            write_separator(&mut is_empty, writer);
            writer.write_json(&DebugProducer::from((copy.view(), None)));
            Ok(())
        })?;
        if !is_empty {
            writer.write_raw(b"]");
        }
        Ok(())
    }

    fn write_debug_entry(
        &self,
        topic: &str,
        channel: Option<&str>,
        is_first: &mut bool,
        writer: &mut impl BodyWriter,
    ) -> Result<(), BuildError> {
        let claims = |db: &RegistrationDb, cursor| {
            db.claimants_after(topic, channel, cursor, self.names_per_page)
        };
        let numbers = self.collect_all_pages(claims, writer)?.unwrap_or_default();
        let mut is_empty = true;
        for items in numbers.chunks(self.producers_per_page) {
            let copies = |db: &RegistrationDb| db.claimants_with_tombstones(topic, channel, items);
            for (copy, tombstoned_at) in self.read(copies) {
                if is_empty {
                    let key = match channel {
                        Some(channel) => format!("channel:{topic}:{channel}"),
                        None => format!("topic:{topic}:"),
                    };
                    write_separator(is_first, writer);
                    writer.write_json(&key);
                    writer.write_raw(b":[");
                }
                write_separator(&mut is_empty, writer);
                writer.write_json(&DebugProducer::from((copy.view(), tombstoned_at)));
            }
            writer.end_page()?;
        }
        if !is_empty {
            writer.write_raw(b"]");
        }
        writer.end_page()
    }
}

/// Applies pending registrations to the producers of a lookup.
struct PendingMerger<'a> {
    pending: &'a PendingRegistrations,
    /// The pending nsqds that no page has listed so far.
    unlisted: BTreeMap<&'a ProducerId, &'a PendingNsqd>,
    doubtful: BTreeMap<Doubt, Vec<OwnedProducer>>,
}

impl<'a> PendingMerger<'a> {
    fn new(pending: &'a PendingRegistrations) -> Self {
        PendingMerger {
            pending,
            unlisted: pending.nsqds.iter().collect(),
            doubtful: BTreeMap::new(),
        }
    }

    /// Writes the producers that are neither hidden nor doubtful, and returns their number.
    fn write_page<'db>(
        &mut self,
        views: impl Iterator<Item = ProducerView<'db>>,
        json: &mut Vec<u8>,
    ) -> usize {
        let mut count = 0;
        for view in views {
            self.unlisted.remove(view.id);
            if let Some(doubt) = self.pending.doubtful.get(view.id) {
                self.doubtful.entry(*doubt).or_default().push(view.into());
            } else if !self.pending.hidden.contains_key(view.id) {
                write_separator(&mut json.is_empty(), json);
                write_producer(view, json);
                count += 1;
            }
        }
        count
    }

    /// The nsqds that follow the last page: the pending ones, and then the doubtful ones.
    fn remaining(&self) -> impl Iterator<Item = &OwnedProducer> {
        let added = self.unlisted.values().map(|nsqd| &nsqd.producer);
        added.chain(self.doubtful.values().flatten())
    }
}

/// Writes the JSON of a [`Producer`] by hand. The serializer would take most of the time of a large lookup, because it
/// also scans the field names for characters to escape.
fn write_producer(view: ProducerView<'_>, writer: &mut impl BodyWriter) {
    let Producer {
        remote_address,
        hostname,
        broadcast_address,
        tcp_port,
        http_port,
        version,
        topology_zone,
        topology_region,
    } = Producer::from(view);
    writer.write_raw(b"{\"remote_address\":");
    write_string(remote_address, writer);
    writer.write_raw(b",\"hostname\":");
    write_string(hostname, writer);
    writer.write_raw(b",\"broadcast_address\":");
    write_string(broadcast_address, writer);
    writer.write_raw(b",\"tcp_port\":");
    writer.write_json(&tcp_port);
    writer.write_raw(b",\"http_port\":");
    writer.write_json(&http_port);
    writer.write_raw(b",\"version\":");
    write_string(version, writer);
    writer.write_raw(b",\"topology_zone\":");
    write_string(topology_zone, writer);
    writer.write_raw(b",\"topology_region\":");
    write_string(topology_region, writer);
    writer.write_raw(b"}");
}

fn write_string(text: &str, writer: &mut impl BodyWriter) {
    let is_plain = |byte| matches!(byte, b' '..=b'~') && byte != b'"' && byte != b'\\';
    if text.bytes().all(is_plain) {
        writer.write_raw(b"\"");
        writer.write_raw(text.as_bytes());
        writer.write_raw(b"\"");
    } else {
        writer.write_json(text);
    }
}

impl From<(Pin, bool)> for PinnedName {
    fn from((pin, listed): (Pin, bool)) -> Self {
        PinnedName {
            topic: pin.topic,
            channel: pin.channel,
            set: pin.set,
            listed,
        }
    }
}

fn write_node(producer: &OwnedProducer, topics: &[(Arc<str>, bool)], writer: &mut impl BodyWriter) {
    writer.write_json(&ListedNsqd {
        producer: Producer::from(producer.view()),
        tombstones: topics.iter().map(|(_, tombstoned)| *tombstoned).collect(),
        topics: topics.iter().map(|(name, _)| &**name).collect(),
    });
}

/// Writes a sorted list of names, reading pages until one is empty, and merges the pending names into it.
fn write_names(
    read_page: impl Fn(Option<&str>) -> Vec<Arc<str>>,
    pending: &BTreeSet<Arc<str>>,
    writer: &mut impl BodyWriter,
) -> Result<(), BuildError> {
    writer.write_raw(b"[");
    let mut is_first = true;
    let mut pending = pending.iter().peekable();
    let mut items = read_page(None);
    while let Some(last) = items.last() {
        for name in &items {
            while let Some(earlier) = pending.next_if(|pending| *pending < name) {
                write_separator(&mut is_first, writer);
                writer.write_json(&**earlier);
            }
            pending.next_if_eq(&name);
            write_separator(&mut is_first, writer);
            writer.write_json(&**name);
        }
        writer.end_page()?;
        items = read_page(Some(last));
    }
    for name in pending {
        write_separator(&mut is_first, writer);
        writer.write_json(&**name);
    }
    writer.write_raw(b"]");
    Ok(())
}

fn write_separator(is_first: &mut bool, writer: &mut impl BodyWriter) {
    if !std::mem::take(is_first) {
        writer.write_raw(b",");
    }
}

/// Compares names as if followed by a colon: `a-b:` comes before `a:`.
fn cmp_with_trailing_colon(a: &str, b: &str) -> Ordering {
    let colon = std::iter::once(b':');
    a.bytes().chain(colon.clone()).cmp(b.bytes().chain(colon))
}

impl<'a> ScrapeTarget<&'a str> {
    /// `None` if the nsqd has announced a port that nothing can listen on.
    fn new(nsqd: &'a OwnedProducer, port: Option<u16>) -> Option<Self> {
        let OwnedProducer { id, info, .. } = nsqd;
        let port = port
            .or(info.http_port.try_into().ok())
            .filter(|port| *port > 0)?;
        Some(ScrapeTarget {
            targets: [join_host_port(&id.broadcast_address, port)],
            labels: ScrapeLabels {
                broadcast_address: &id.broadcast_address,
                hostname: &info.hostname,
                tcp_port: id.tcp_port.to_string(),
                http_port: info.http_port.to_string(),
                version: &info.version,
                topology_zone: &info.topology_zone,
                topology_region: &info.topology_region,
            },
        })
    }
}

impl<'a> From<ProducerView<'a>> for Producer<&'a str> {
    fn from(view: ProducerView<'a>) -> Self {
        Producer {
            remote_address: view.remote_address,
            hostname: &view.info.hostname,
            broadcast_address: &view.id.broadcast_address,
            tcp_port: view.id.tcp_port,
            http_port: view.info.http_port,
            version: &view.info.version,
            topology_zone: &view.info.topology_zone,
            topology_region: &view.info.topology_region,
        }
    }
}

/// Go's zero time in nanoseconds since the epoch, after overflow.
const GO_ZERO_TIME_NANOS: i64 = -6_795_364_578_871_345_152;

impl<'a> From<(ProducerView<'a>, Option<u64>)> for DebugProducer<&'a str> {
    fn from((view, tombstoned_at): (ProducerView<'a>, Option<u64>)) -> Self {
        let nanos = |millis: u64| i64::try_from(millis).unwrap_or(0).saturating_mul(1_000_000);
        DebugProducer {
            broadcast_address: &view.id.broadcast_address,
            hostname: &view.info.hostname,
            http_port: view.info.http_port,
            id: view.remote_address,
            // PINGs are not replicated, so this is the start of the session.
            last_update: nanos(view.attached_at),
            tcp_port: view.id.tcp_port,
            tombstoned: tombstoned_at.is_some(),
            tombstoned_at: tombstoned_at.map_or(GO_ZERO_TIME_NANOS, nanos),
            topology_region: &view.info.topology_region,
            topology_zone: &view.info.topology_zone,
            version: &view.info.version,
        }
    }
}

#[cfg(test)]
mod tests;
