//! Writes the responses that list the registry, page by page.
//!
//! A small response is written under one lock. Each page of a large response is a separate read, which delays other
//! readers and writers by at most a millisecond. A change between two pages is visible only in the later page, so a
//! producer that reconnects, or moves to another member, may be missing or listed twice.
//!
//! Pending registrations are merged in. They are collected before the registry is read, so the registry may already
//! contain some of them.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use raftlookupd_raft::Registry;
use raftlookupd_raft::storage::registry::db::{
    Lifetimes, NodePage, ProducerCopy, ProducerView, RegistrationDb, Revision,
};
use raftlookupd_raft::storage::registry::rows::Pin;
use raftlookupd_raft::storage::registry::values::{MemberId, ProducerId, UnixMillis};

use crate::api::{
    DebugProducer, ExplainedProducer, ExplainedTopic, ListedNsqd, PinnedName, Producer,
    RegisteredNsqd, ScrapeLabels, ScrapeTarget,
};
use crate::config::join_host_port;
use crate::http::error::HttpError;
use crate::http::explanation::{Around, of_topic};
use crate::http::long_answers::{NotBuilt, Page};
use crate::nsqd::owner::{Pending, PendingNsqd, Scope};

/// Number of names or claims per page.
const NAMES: usize = 500;

/// Number of producers, or of nodes and their topics, per page.
const PRODUCERS: usize = 200;

/// Limit of names and claims in a small response about producers.
const SHORT: usize = 500;

/// Limit of names in a small list of topics or channels.
const SHORT_LIST: usize = 1000;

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

    /// Selects the pending registrations to include; `None` if the listing shows committed state only.
    pub(super) fn scope(&self) -> Option<Scope> {
        match self {
            Listing::Lookup(topic) => Some(Scope::Lookup(topic.as_str().into())),
            Listing::Channels(topic) => Some(Scope::Channels(topic.as_str().into())),
            Listing::Topics => Some(Scope::Topics),
            Listing::Nodes => Some(Scope::Nodes),
            Listing::Debug => None,
        }
    }

    /// A revision since which no event has changed the response.
    pub(super) fn revision(&self, db: &RegistrationDb) -> Revision {
        self.topic()
            .map_or(db.revision(), |topic| db.topic_revision(topic))
    }

    /// Whether the response is small enough to be written under one lock, on a thread that also serves sockets.
    pub(super) fn is_short(&self, db: &RegistrationDb, pending: &Pending) -> bool {
        match self {
            Listing::Lookup(topic) => db.size_of(topic) + pending.nsqds.len() <= SHORT,
            Listing::Channels(topic) => {
                db.channels(topic).is_none_or(|all| all.len() <= SHORT_LIST)
            }
            Listing::Topics => db.topics().len() <= SHORT_LIST,
            Listing::Nodes | Listing::Debug => {
                let totals = db.totals();
                totals.topics + totals.channels + totals.producers + totals.claims <= SHORT
            }
        }
    }

    /// Returns the whole body, and the conditions for reusing it. Returns `None` if the topic is not listed.
    pub fn at_once(
        &self,
        db: &RegistrationDb,
        pending: &Pending,
        lifetimes: Lifetimes,
    ) -> Option<(Vec<u8>, Option<Validity>)> {
        let mut body = Vec::new();
        let validity = self
            .write(db, pending, Sizes::default(), lifetimes, &mut body)
            .ok()?;
        Some((body, validity))
    }

    /// Writes the body. Returns the conditions for reusing it, or `None` if it must not be cached.
    pub(super) fn write(
        &self,
        source: &impl Source,
        pending: &Pending,
        sizes: Sizes,
        lifetimes: Lifetimes,
        page: &mut impl Page,
    ) -> Result<Option<Validity>, HttpError> {
        // Determined before the first page, because later changes may appear in some pages only.
        let validity = source.read(|db| self.validity(db, lifetimes));
        match self {
            Listing::Lookup(topic) => lookup(source, pending, sizes, topic, lifetimes, page)?,
            Listing::Channels(topic) => channels(source, pending, sizes, topic, page)?,
            Listing::Topics => topics(source, pending, sizes, page)?,
            Listing::Nodes => {
                let has_tombstones = nodes(source, pending, sizes, lifetimes, page)?;
                return Ok(validity.filter(|_| !has_tombstones));
            }
            Listing::Debug => debug(source, sizes, page)?,
        }
        Ok(validity)
    }

    fn validity(&self, db: &RegistrationDb, lifetimes: Lifetimes) -> Option<Validity> {
        let expiry = match self {
            Listing::Lookup(topic) => db.next_expiry(topic, lifetimes),
            Listing::Channels(_) | Listing::Topics => None,
            Listing::Nodes if db.no_member_is_away() => None,
            // /debug is the largest response, and is rarely repeated.
            Listing::Nodes | Listing::Debug => return None,
        };
        Some(Validity {
            revision: db.revision(),
            times: lifetimes.now..expiry.unwrap_or(UnixMillis::MAX),
        })
    }
}

/// The conditions under which a cached response is still correct.
#[derive(Debug, Clone)]
pub struct Validity {
    /// The response includes all changes up to this revision.
    pub(super) revision: Revision,
    /// Within this range, no tombstone expires and no member that is away becomes hidden.
    pub(super) times: Range<UnixMillis>,
}

/// The registry from which pages are read.
pub(super) trait Source {
    /// Runs a short query.
    fn read<T>(&self, query: impl FnOnce(&RegistrationDb) -> T) -> T;
}

impl Source for Registry {
    fn read<T>(&self, query: impl FnOnce(&RegistrationDb) -> T) -> T {
        Registry::read(self, query)
    }
}

impl Source for RegistrationDb {
    fn read<T>(&self, query: impl FnOnce(&RegistrationDb) -> T) -> T {
        query(self)
    }
}

/// The number of items per page.
#[derive(Debug, Clone, Copy)]
pub(super) struct Sizes {
    names: usize,
    producers: usize,
}

impl Default for Sizes {
    fn default() -> Self {
        Sizes {
            names: NAMES,
            producers: PRODUCERS,
        }
    }
}

/// Writes the items of all pages. `read_page` returns the page after a cursor, and the next cursor if there are more
/// pages.
fn for_each<T, P, W: Page>(
    source: &impl Source,
    after: impl Fn(&RegistrationDb, Option<P>) -> (Vec<T>, Option<P>),
    page: &mut W,
    mut write: impl FnMut(T, &mut W) -> Result<(), NotBuilt>,
) -> Result<(), NotBuilt> {
    let mut behind = None;
    loop {
        let (items, next) = source.read(|db| after(db, behind));
        for item in items {
            write(item, page)?;
        }
        page.done()?;
        if next.is_none() {
            return Ok(());
        }
        behind = next;
    }
}

/// Collects the items of all pages, sorted and without duplicates; `None` if the topic is not listed. `read_page` is as
/// for [`write_all_pages`].
fn collect<T: Ord, P>(
    source: &impl Source,
    after: impl Fn(&RegistrationDb, Option<P>) -> Option<(Vec<T>, Option<P>)>,
    page: &mut impl Page,
) -> Result<Option<Vec<T>>, NotBuilt> {
    let mut items = Vec::new();
    let mut behind = None;
    loop {
        let Some((some, next)) = source.read(|db| after(db, behind)) else {
            return Ok(None);
        };
        items.extend(some);
        page.done()?;
        if next.is_none() {
            // Each page is already sorted or nearly sorted, which makes the stable sort fast.
            items.sort();
            items.dedup();
            return Ok(Some(items));
        }
        behind = next;
    }
}

/// GET /topics.
fn topics(
    source: &impl Source,
    pending: &Pending,
    sizes: Sizes,
    page: &mut impl Page,
) -> Result<(), NotBuilt> {
    page.raw(b"{\"topics\":");
    let after = |last: Option<&str>| Some(source.read(|db| db.topics_after(last, sizes.names)));
    names(after, &pending.topics, page)?;
    page.raw(b"}");
    Ok(())
}

/// GET /channels.
fn channels(
    source: &impl Source,
    pending: &Pending,
    sizes: Sizes,
    topic: &str,
    page: &mut impl Page,
) -> Result<(), NotBuilt> {
    page.raw(b"{\"channels\":");
    names(channels_of(source, sizes, topic), &pending.channels, page)?;
    page.raw(b"}");
    Ok(())
}

/// GET /lookup.
fn lookup(
    source: &impl Source,
    pending: &Pending,
    sizes: Sizes,
    topic: &str,
    lifetimes: Lifetimes,
    page: &mut impl Page,
) -> Result<(), HttpError> {
    let listed =
        |db: &RegistrationDb, behind| db.listed_after(topic, behind, lifetimes, sizes.names);
    let numbers = collect(source, listed, page)?;
    if numbers.is_none() && pending.is_empty() {
        return Err(HttpError::TopicNotFound);
    }
    page.raw(b"{\"channels\":");
    names(channels_of(source, sizes, topic), &pending.channels, page)?;
    page.raw(b",\"producers\":[");
    let mut first = true;
    let mut unlisted = unlisted(pending);
    // The writer may wait for memory, which it must not do while the registry is locked.
    let mut written = Vec::new();
    for some in numbers.unwrap_or_default().chunks(sizes.producers) {
        written.clear();
        source.read(|db| {
            for view in db.listed_among(topic, some, lifetimes) {
                unlisted.remove(view.id);
                comma(&mut first, &mut written);
                write_producer(view, &mut written);
            }
        });
        page.raw(&written);
        page.done()?;
    }
    for nsqd in unlisted.values() {
        comma(&mut first, page);
        write_producer(nsqd.producer.view(), page);
    }
    page.raw(b"]}");
    Ok(())
}

/// Writes the JSON of a [`Producer`] by hand. The serializer would take most of the time of a large lookup, because it
/// also scans the field names for characters to escape.
fn write_producer(view: ProducerView<'_>, page: &mut impl Page) {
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
    page.raw(b"{\"remote_address\":");
    write_string(remote_address, page);
    page.raw(b",\"hostname\":");
    write_string(hostname, page);
    page.raw(b",\"broadcast_address\":");
    write_string(broadcast_address, page);
    page.raw(b",\"tcp_port\":");
    page.json(&tcp_port);
    page.raw(b",\"http_port\":");
    page.json(&http_port);
    page.raw(b",\"version\":");
    write_string(version, page);
    page.raw(b",\"topology_zone\":");
    write_string(topology_zone, page);
    page.raw(b",\"topology_region\":");
    write_string(topology_region, page);
    page.raw(b"}");
}

fn write_string(text: &str, page: &mut impl Page) {
    let is_plain = |byte| matches!(byte, b' '..=b'~') && byte != b'"' && byte != b'\\';
    if text.bytes().all(is_plain) {
        page.raw(b"\"");
        page.raw(text.as_bytes());
        page.raw(b"\"");
    } else {
        page.json(text);
    }
}

/// The pending nsqds. The caller removes those that it finds in the registry, and appends the rest.
fn unlisted(pending: &Pending) -> BTreeMap<&ProducerId, &PendingNsqd> {
    pending.nsqds.iter().collect()
}

/// GET /nodes. Returns whether the response shows a tombstone, because tombstones expire without an event.
fn nodes(
    source: &impl Source,
    pending: &Pending,
    sizes: Sizes,
    lifetimes: Lifetimes,
    page: &mut impl Page,
) -> Result<bool, NotBuilt> {
    page.raw(b"{\"producers\":[");
    let mut first = true;
    let mut has_tombstones = false;
    let mut unlisted = unlisted(pending);
    let after = |db: &RegistrationDb, behind| db.nodes_after(behind, lifetimes, sizes.producers);
    for_each(source, after, page, |mut node, page| {
        complete(source, sizes, lifetimes, &mut node, page)?;
        has_tombstones |= node.topics.iter().any(|(_, tombstoned)| *tombstoned);
        if let Some(nsqd) = unlisted.remove(&node.producer.id) {
            let mut topics = nsqd.topics.clone();
            topics.extend(node.topics);
            node.topics = topics.into_iter().collect();
        }
        comma(&mut first, page);
        write_node(&node.producer, &node.topics, page);
        page.done()
    })?;
    for nsqd in unlisted.values() {
        comma(&mut first, page);
        write_node(&nsqd.producer, &Vec::from_iter(nsqd.topics.clone()), page);
    }
    page.raw(b"]}");
    Ok(has_tombstones)
}

/// GET /nsqds.
pub(super) fn nsqds(
    source: &impl Source,
    pending: &Pending,
    sizes: Sizes,
    lifetimes: Lifetimes,
    around: &Around,
    connections: impl Fn(&ProducerId) -> Vec<String>,
    page: &mut impl Page,
) -> Result<(), NotBuilt> {
    page.raw(b"{\"nsqds\":[");
    let mut first = true;
    let mut write = |nsqd: &ProducerCopy, members: &BTreeSet<MemberId>, page: &mut _| {
        comma(&mut first, page);
        let names = members.iter().filter_map(|id| around.names.get(id));
        Page::json(
            page,
            &RegisteredNsqd {
                producer: Producer::from(nsqd.view()),
                members: names.map(String::as_str).collect(),
                connections: connections(&nsqd.id),
            },
        );
    };
    let mut unlisted = unlisted(pending);
    let after = |db: &RegistrationDb, behind| {
        let (nsqds, next) = db.producers_after(behind, Some(lifetimes), sizes.producers);
        let with_members = |nsqd: ProducerCopy| (db.members_of(&nsqd.id), nsqd);
        (nsqds.into_iter().map(with_members).collect(), next)
    };
    for_each(source, after, page, |(members, nsqd), page| {
        let here = unlisted.remove(&nsqd.id).map(|_| around.here);
        write(&nsqd, &members.into_iter().chain(here).collect(), page);
        Ok(())
    })?;
    for nsqd in unlisted.values() {
        write(&nsqd.producer, &[around.here].into(), page);
    }
    page.raw(b"]}");
    Ok(())
}

/// GET /prometheus/targets. `port` is the port of an exporter; without it, each nsqd's HTTP port is used.
pub(super) fn scrape_targets(
    source: &impl Source,
    sizes: Sizes,
    lifetimes: Lifetimes,
    port: Option<u16>,
    page: &mut impl Page,
) -> Result<(), NotBuilt> {
    page.raw(b"[");
    let mut first = true;
    let after =
        |db: &RegistrationDb, behind| db.producers_after(behind, Some(lifetimes), sizes.producers);
    for_each(source, after, page, |nsqd, page| {
        if let Some(target) = ScrapeTarget::new(&nsqd, port) {
            comma(&mut first, page);
            page.json(&target);
        }
        Ok(())
    })?;
    page.raw(b"]");
    Ok(())
}

/// GET /pinned. With a `set`, lists only the names that the set declares.
pub(super) fn pinned(
    source: &impl Source,
    sizes: Sizes,
    set: Option<&str>,
    page: &mut impl Page,
) -> Result<(), NotBuilt> {
    page.raw(b"{\"pinned\":[");
    let (mut first, mut behind) = (true, None);
    loop {
        let pins = source.read(|db| db.pinned_after(behind.as_ref(), sizes.names));
        let is_last = pins.len() < sizes.names;
        behind = pins.last().map(|(pin, _)| pin.clone());
        let belongs = |pin: &Pin| set.is_none() || pin.set.as_deref() == set;
        for pin in pins.into_iter().filter(|(pin, _)| belongs(pin)) {
            comma(&mut first, page);
            page.json(&PinnedName::from(pin));
        }
        page.done()?;
        if is_last {
            break;
        }
    }
    page.raw(b"]}");
    Ok(())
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

/// GET /debug. Keys are sorted as strings: channels, clients, topics.
fn debug(source: &impl Source, sizes: Sizes, page: &mut impl Page) -> Result<(), NotBuilt> {
    let mut topics: Vec<Arc<str>> = Vec::new();
    loop {
        let last = topics.last().map(|name| &**name);
        let some = source.read(|db| db.topics_after(last, sizes.names));
        page.done()?;
        if some.is_empty() {
            break;
        }
        topics.extend(some);
    }
    topics.sort_unstable_by(|a, b| before_colon(a, b));
    let mut first = true;
    page.raw(b"{");
    for topic in &topics {
        let mut last: Option<Arc<str>> = None;
        loop {
            let after =
                |db: &RegistrationDb| db.channels_after(topic, last.as_deref(), sizes.names);
            let Some(channels) = source.read(after).filter(|some| !some.is_empty()) else {
                break;
            };
            for channel in &channels {
                debug_entry(source, sizes, topic, Some(channel), &mut first, page)?;
            }
            last = channels.last().cloned();
        }
    }
    clients(source, sizes, &mut first, page)?;
    for topic in &topics {
        debug_entry(source, sizes, topic, None, &mut first, page)?;
    }
    page.raw(b"}");
    Ok(())
}

fn clients(
    source: &impl Source,
    sizes: Sizes,
    first: &mut bool,
    page: &mut impl Page,
) -> Result<(), NotBuilt> {
    let mut none = true;
    let after = |db: &RegistrationDb, behind| db.producers_after(behind, None, sizes.producers);
    for_each(source, after, page, |copy, page| {
        if none {
            comma(first, page);
            page.raw(b"\"client::\":[");
        }
        comma(&mut none, page);
        page.json(&DebugProducer::from((copy.view(), None)));
        Ok(())
    })?;
    if !none {
        page.raw(b"]");
    }
    Ok(())
}

fn debug_entry(
    source: &impl Source,
    sizes: Sizes,
    topic: &str,
    channel: Option<&Arc<str>>,
    first: &mut bool,
    page: &mut impl Page,
) -> Result<(), NotBuilt> {
    let channel = channel.map(|channel| &**channel);
    let claims =
        |db: &RegistrationDb, behind| db.claimants_after(topic, channel, behind, sizes.names);
    let numbers = collect(source, claims, page)?.unwrap_or_default();
    let mut none = true;
    for some in numbers.chunks(sizes.producers) {
        let copies = |db: &RegistrationDb| db.debug_copies(topic, channel, some);
        for (copy, tombstoned_at) in source.read(copies) {
            if none {
                let category = if channel.is_some() {
                    "channel"
                } else {
                    "topic"
                };
                let subkey = channel.unwrap_or_default();
                comma(first, page);
                page.json(&format!("{category}:{topic}:{subkey}"));
                page.raw(b":[");
            }
            comma(&mut none, page);
            page.json(&DebugProducer::from((copy.view(), tombstoned_at)));
        }
        page.done()?;
    }
    if !none {
        page.raw(b"]");
    }
    page.done()
}

/// Adds the topics that did not fit into the node's page. All topics are needed before the node is written, because its
/// tombstones come before its topics.
fn complete(
    source: &impl Source,
    sizes: Sizes,
    lifetimes: Lifetimes,
    node: &mut NodePage,
    page: &mut impl Page,
) -> Result<(), NotBuilt> {
    while node.more {
        let last = node.topics.last().map(|(name, _)| name.clone());
        let (number, most) = (node.number, sizes.producers);
        let next = source.read(|db| db.node_topics_after(number, last.as_deref(), lifetimes, most));
        // The number may have been reassigned to another producer.
        let next = next.filter(|next| next.producer.id == node.producer.id);
        node.more = next.as_ref().is_some_and(|next| next.more);
        node.topics
            .extend(next.into_iter().flat_map(|next| next.topics));
        page.done()?;
    }
    Ok(())
}

fn write_node(producer: &ProducerCopy, topics: &[(Arc<str>, bool)], page: &mut impl Page) {
    page.json(&ListedNsqd {
        producer: Producer::from(producer.view()),
        tombstones: topics.iter().map(|(_, tombstoned)| *tombstoned).collect(),
        topics: topics.iter().map(|(name, _)| &**name).collect(),
    });
}

fn channels_of<'a, S: Source>(
    source: &'a S,
    sizes: Sizes,
    topic: &'a str,
) -> impl Fn(Option<&str>) -> Option<Vec<Arc<str>>> + use<'a, S> {
    move |last: Option<&str>| source.read(|db| db.channels_after(topic, last, sizes.names))
}

/// Writes a sorted list of names, reading pages until one is empty, and merges the pending names into it.
fn names(
    after: impl Fn(Option<&str>) -> Option<Vec<Arc<str>>>,
    pending: &BTreeSet<Arc<str>>,
    page: &mut impl Page,
) -> Result<(), NotBuilt> {
    page.raw(b"[");
    let mut first = true;
    let mut last: Option<Arc<str>> = None;
    let mut pending = pending.iter().peekable();
    while let Some(some) = after(last.as_deref()).filter(|some| !some.is_empty()) {
        for name in &some {
            while let Some(earlier) = pending.next_if(|pending| *pending < name) {
                comma(&mut first, page);
                page.json(&**earlier);
            }
            pending.next_if_eq(&name);
            comma(&mut first, page);
            page.json(&**name);
        }
        last = some.last().cloned();
        page.done()?;
    }
    for name in pending {
        comma(&mut first, page);
        page.json(&**name);
    }
    page.raw(b"]");
    Ok(())
}

fn comma(first: &mut bool, page: &mut impl Page) {
    if !std::mem::take(first) {
        page.raw(b",");
    }
}

/// Compares names as if followed by a colon: `a-b:` comes before `a:`.
fn before_colon(a: &str, b: &str) -> Ordering {
    let colon = std::iter::once(b':');
    a.bytes().chain(colon.clone()).cmp(b.bytes().chain(colon))
}

impl<'a> ScrapeTarget<&'a str> {
    /// `None` if the nsqd has announced a port that nothing can listen on.
    fn new(nsqd: &'a ProducerCopy, port: Option<u16>) -> Option<Self> {
        let ProducerCopy { id, info, .. } = nsqd;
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
const NEVER: i64 = -6_795_364_578_871_345_152;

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
            tombstoned_at: tombstoned_at.map_or(NEVER, nanos),
            topology_region: &view.info.topology_region,
            topology_zone: &view.info.topology_zone,
            version: &view.info.version,
        }
    }
}

/// GET /explain for all producers of a topic. Returns `None` if the topic is not listed. `since_last_ping` returns the
/// time since a producer last sent a PING to this member.
pub(in crate::http) fn explain(
    source: &impl Source,
    pending: &Pending,
    topic: &str,
    lifetimes: Lifetimes,
    heard: impl Fn(&ProducerId) -> Option<Duration>,
    around: &Around,
    page: &mut impl Page,
) -> Result<Option<()>, NotBuilt> {
    let sizes = Sizes::default();
    let claims = |db: &RegistrationDb, behind| db.claimants_after(topic, None, behind, sizes.names);
    let numbers = collect(source, claims, page)?;
    if numbers.is_none() && pending.is_empty() {
        return Ok(None);
    }
    let explanation = source.read(|db| db.explain_topic(topic));
    let keeping = explanation.keeping;
    page.raw(b"{\"topic\":");
    page.json(&ExplainedTopic::new(topic, explanation, around));
    page.raw(b",\"producers\":[");
    let (mut listed, mut registered, mut first) = (0, 0, true);
    let mut write = |explained: ExplainedProducer, page: &mut _| {
        listed += usize::from(explained.listed);
        registered += 1;
        comma(&mut first, page);
        Page::json(page, &explained);
    };
    for some in numbers.unwrap_or_default().chunks(sizes.producers) {
        for explanation in source.read(|db| db.explain_claimants(topic, some, lifetimes)) {
            if !pending.nsqds.contains_key(&explanation.producer) {
                let heard = heard(&explanation.producer);
                write(
                    ExplainedProducer::new(topic, explanation, heard, around),
                    page,
                );
            }
        }
        page.done()?;
    }
    for (id, nsqd) in &pending.nsqds {
        write(
            ExplainedProducer::pending(topic, &nsqd.producer, heard(id), around),
            page,
        );
    }
    page.raw(b"],\"summary\":");
    page.json(&of_topic(topic, listed, registered, keeping));
    page.raw(b"}");
    Ok(Some(()))
}

#[cfg(test)]
mod tests;
