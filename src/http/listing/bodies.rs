//! Assembles the body of each endpoint from pages of the registry and from pending registrations.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use raftlookupd_raft::storage::registry::db::{
    ChannelClaimCursor, GapFilter, OwnedProducer, RegistrationDb,
};
use raftlookupd_raft::storage::registry::rows::{Pin, ProducerNumber};
use raftlookupd_raft::storage::registry::values::{MemberId, ProducerId};

use super::json::{write_node, write_separator};
use super::merge::write_names;
use super::order::ProducerOffsets;
use super::paging::{RegistrySource, RegistryView};
use super::producer_list::ProducerList;
use super::reuse::{PreviousResponse, WrittenPage};
use crate::api::{
    DebugProducer, ExplainedProducer, ExplainedTopic, PinnedName, Producer, RegisteredNsqd,
    ScrapeTarget,
};
use crate::http::error::HttpError;
use crate::http::explanation::{ExplainContext, topic_summary};
use crate::http::response_pool::{BodyWriter, BuildError};

/// What the registry has about an nsqd of /nsqds.
#[derive(Default)]
struct RecordedNsqd {
    /// Each member that has a record of the nsqd, with whether the nsqd is connected to it.
    members: BTreeMap<MemberId, bool>,
    adopted_from: Vec<MemberId>,
    is_listed: bool,
    remote_addresses: Vec<String>,
}

impl<S: RegistrySource> RegistryView<'_, S> {
    /// GET /topics.
    pub(super) fn write_topics(&self, writer: &mut impl BodyWriter) -> Result<(), BuildError> {
        writer.write_raw(b"{\"topics\":");
        let read_page =
            |last: Option<&str>| self.read(|db| db.topics_after(last, self.names_per_page));
        write_names(read_page, &self.pending.topics, writer)?;
        writer.write_raw(b"}");
        Ok(())
    }

    /// The field `channels` of GET /channels and GET /lookup.
    pub(super) fn write_channels_field(
        &self,
        topic: &str,
        writer: &mut impl BodyWriter,
    ) -> Result<(), BuildError> {
        writer.write_raw(b"\"channels\":");
        let read_page = |last: Option<&str>| self.channels_after(topic, last);
        write_names(read_page, &self.pending.channels, writer)
    }

    /// GET /names.
    pub(in crate::http) fn write_all_names(
        &self,
        writer: &mut impl BodyWriter,
    ) -> Result<(), BuildError> {
        writer.write_raw(b"{\"topics\":{");
        let mut is_first = true;
        for topic in self.all_topics(writer)? {
            write_separator(&mut is_first, writer);
            writer.write_json(&*topic);
            writer.write_raw(b":");
            let read_page = |last: Option<&str>| self.channels_after(&topic, last);
            write_names(read_page, &BTreeSet::new(), writer)?;
            writer.end_page()?;
        }
        writer.write_raw(b"}}");
        Ok(())
    }

    /// GET /lookup. Returns the pages that a later response may copy, and where the connected nsqds are.
    pub(super) fn write_lookup(
        &self,
        topic: &str,
        previous: Option<&PreviousResponse>,
        writer: &mut impl BodyWriter,
    ) -> Result<(Vec<WrittenPage>, ProducerOffsets), HttpError> {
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
        let written =
            ProducerList::new(self, topic, previous).write(&listed.unwrap_or_default(), writer)?;
        writer.write_raw(b"]}");
        Ok(written)
    }

    /// GET /nodes. Returns whether the response shows a tombstone, because tombstones expire without an event.
    pub(super) fn write_nodes(&self, writer: &mut impl BodyWriter) -> Result<bool, BuildError> {
        writer.write_raw(b"{\"producers\":[");
        let mut is_first = true;
        let mut has_tombstones = false;
        // The pending nsqds that the registry turns out not to have are appended.
        let mut unlisted = BTreeMap::from_iter(&self.pending.nsqds);
        let read_page = |db: &RegistrationDb, cursor| {
            db.nodes_after(cursor, self.query_context, self.producers_per_page)
        };
        self.write_all_pages(read_page, writer, |mut node, writer| {
            if self.pending.disconnected.contains(&node.producer.id) {
                return Ok(());
            }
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

    /// GET /nsqds. `connections` receives each nsqd with whether it is hidden, and returns `None` if it was not
    /// requested.
    pub(in crate::http) fn write_nsqds(
        &self,
        explain_context: &ExplainContext,
        connections: impl Fn(&OwnedProducer, bool) -> Option<Vec<String>>,
        writer: &mut impl BodyWriter,
    ) -> Result<(), BuildError> {
        writer.write_raw(b"{\"nsqds\":[");
        let mut is_first = true;
        let mut write = |nsqd: &OwnedProducer, recorded: RecordedNsqd, writer: &mut _| {
            let RecordedNsqd {
                mut members,
                adopted_from,
                is_listed,
                remote_addresses,
            } = recorded;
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
            let own_names = adopted_from
                .iter()
                .filter_map(|id| explain_context.names.get(id));
            let pending_topics = pending.iter().flat_map(|pending| pending.topics.keys());
            let registered = RegisteredNsqd {
                producer: Producer::from(nsqd.view()),
                members: names(true),
                absent_members: names(false),
                adopted_from: own_names.map(String::as_str).collect(),
                hidden,
                connections,
                other_connections: Vec::new(),
                remote_addresses,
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
                let has_left = self.pending.disconnected.contains(&nsqd.id);
                present.retain(|id| {
                    let is_closed = has_left && *id == explain_context.local_member;
                    !is_closed && !explain_context.unreachable.contains_key(id)
                });
                let ids = explain_context.names.keys().copied();
                let members: BTreeMap<MemberId, bool> = ids
                    .filter(|id| db.recorded_attachment(*id, &nsqd.id).is_some())
                    .map(|id| (id, present.contains(&id)))
                    .collect();
                let recorded = RecordedNsqd {
                    members,
                    adopted_from: db.adopted_from(&nsqd.id).collect(),
                    is_listed: !has_left && db.lists_producer(&nsqd.id, self.query_context),
                    remote_addresses: db.remote_addresses_of(&nsqd.id),
                };
                (nsqd, recorded)
            };
            (nsqds.into_iter().map(with_state).collect(), next)
        };
        self.write_all_pages(read_page, writer, |(nsqd, recorded), writer| {
            // A pending session is newer than a hidden one.
            let newer = unlisted.remove(&nsqd.id).filter(|_| !recorded.is_listed);
            let nsqd = newer.map_or(&nsqd, |newer| &newer.producer);
            write(nsqd, recorded, writer);
            Ok(())
        })?;
        for nsqd in unlisted.values() {
            write(&nsqd.producer, RecordedNsqd::default(), writer);
        }
        writer.write_raw(b"]}");
        Ok(())
    }

    /// GET /prometheus/targets. `port` is the port of an exporter; without it, each nsqd's HTTP port is used.
    pub(in crate::http) fn write_scrape_targets(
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
            if !self.pending.disconnected.contains(&nsqd.id)
                && let Some(target) = ScrapeTarget::new(&nsqd, port)
            {
                write_separator(&mut is_first, writer);
                writer.write_json(&target);
            }
            Ok(())
        })?;
        writer.write_raw(b"]");
        Ok(())
    }

    /// GET /pinned. With a `set`, lists only the names that the set declares.
    pub(in crate::http) fn write_pinned(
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
    pub(in crate::http) fn write_explanation(
        &self,
        topic: &str,
        since_last_ping: impl Fn(&ProducerId) -> Option<Duration>,
        context: &ExplainContext,
        writer: &mut impl BodyWriter,
    ) -> Result<Option<()>, BuildError> {
        let pending = self.pending;
        let numbers = self.topic_claimants(topic, writer)?;
        if numbers.is_none() && pending.topics.is_empty() && pending.nsqds.is_empty() {
            return Ok(None);
        }
        let explanation = self.read(|db| db.explain_topic(topic));
        let retention = explanation.retention;
        writer.write_raw(b"{\"topic\":");
        let gaps = self.gaps(GapFilter {
            topic: Some(topic.into()),
            ..GapFilter::default()
        });
        writer.write_json(&ExplainedTopic::new(topic, explanation, gaps, context));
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
                    let explained = ExplainedProducer::new(
                        topic,
                        explanation,
                        since_last_ping,
                        pending,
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
        writer.write_json(&topic_summary(
            topic,
            listed,
            registered,
            retention,
            &context.withheld,
        ));
        writer.write_raw(b"}");
        Ok(Some(()))
    }

    /// GET /debug. Keys are sorted as strings: channels, clients, topics.
    pub(super) fn write_debug(&self, writer: &mut impl BodyWriter) -> Result<(), BuildError> {
        let mut topics = self.all_topics(writer)?;
        topics.sort_unstable_by(|a, b| cmp_with_trailing_colon(a, b));
        let mut is_first = true;
        writer.write_raw(b"{");
        for topic in &topics {
            for (channel, mut numbers) in self.channel_claimants(topic, writer)? {
                numbers.sort_unstable();
                numbers.dedup();
                self.write_debug_entry(topic, Some(&channel), &numbers, &mut is_first, writer)?;
            }
        }
        self.write_debug_clients(&mut is_first, writer)?;
        for topic in &topics {
            let numbers = self.topic_claimants(topic, writer)?.unwrap_or_default();
            self.write_debug_entry(topic, None, &numbers, &mut is_first, writer)?;
        }
        writer.write_raw(b"}");
        Ok(())
    }

    /// The producers that have registered a topic, sorted; `None` if the topic is not listed.
    fn topic_claimants(
        &self,
        topic: &str,
        writer: &mut impl BodyWriter,
    ) -> Result<Option<Vec<ProducerNumber>>, BuildError> {
        let claims =
            |db: &RegistrationDb, cursor| db.claimants_after(topic, cursor, self.names_per_page);
        self.collect_all_pages(claims, writer)
    }

    /// The producers that have registered each channel of a topic, once for each of their members.
    fn channel_claimants(
        &self,
        topic: &str,
        writer: &mut impl BodyWriter,
    ) -> Result<BTreeMap<Arc<str>, Vec<ProducerNumber>>, BuildError> {
        let mut claimants: BTreeMap<_, Vec<_>> = BTreeMap::new();
        let mut next = Some(ChannelClaimCursor::default());
        while let Some(cursor) = next {
            let add = |channel, number| claimants.entry(channel).or_default().push(number);
            next = self.read(|db| db.channel_claims_after(topic, cursor, self.names_per_page, add));
            writer.end_page()?;
        }
        Ok(claimants)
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
            if self.pending.disconnected.contains(&copy.id) {
                return Ok(());
            }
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
        numbers: &[ProducerNumber],
        is_first: &mut bool,
        writer: &mut impl BodyWriter,
    ) -> Result<(), BuildError> {
        let mut is_empty = true;
        for items in numbers.chunks(self.producers_per_page) {
            let copies = |db: &RegistrationDb| db.claimants_with_tombstones(topic, channel, items);
            for (copy, tombstoned_at) in self.read(copies) {
                if self.pending.disconnected.contains(&copy.id) {
                    continue;
                }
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

/// Compares names as if followed by a colon: `a-b:` comes before `a:`.
fn cmp_with_trailing_colon(a: &str, b: &str) -> Ordering {
    let colon = std::iter::once(b':');
    a.bytes().chain(colon.clone()).cmp(b.bytes().chain(colon))
}
