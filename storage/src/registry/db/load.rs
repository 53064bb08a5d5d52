//! Turns a registry into rows and packed topics, for disk and snapshots, and builds one from them. Checks that its
//! parts are consistent.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::compact_map::CompactMap;
use crate::encoding::{decode, encode};
use crate::error::{Error, Result};
use crate::registry::db::attachments::{NumberPool, origin_entry};
use crate::registry::db::channels::{ChannelRef, Channels};
use crate::registry::db::topic::{Topic, TopicClaim};
use crate::registry::db::{Attachment, Producer, RegistrationDb, expect_entry_mut};
use crate::registry::rows::{
    AttachmentNumber, IdleMarkRow, IncarnationStart, MemberRow, ProducerNumber, Row, TopicRow,
    row_hash,
};
use crate::registry::values::{MemberId, UnixMillis, is_ephemeral};

/// Numbers are assigned smallest first, so a valid one is never nearly this large.
const MAX_ASSIGNED_NUMBER: u32 = 1 << 26;

impl RegistrationDb {
    /// Encodes the registry and loads it again, as a restart and a snapshot do.
    ///
    /// # Errors
    /// [`Error::Encoding`] if a part cannot be encoded, or refers to something missing.
    pub fn reloaded(&self) -> Result<RegistrationDb> {
        let mut loader = Loader::default();
        for row in self.rows() {
            loader.add_row(&row.key(), &row.value()?)?;
        }
        for (name, topic) in self.topics.iter() {
            loader.add_topic(name.clone(), &encode("a topic", &topic.to_packed())?)?;
        }
        loader.finish()
    }
}

/// Builds a registry. Rows that refer to others are resolved at the end.
#[derive(Default)]
pub(crate) struct Loader {
    db: RegistrationDb,
    scratch: Vec<u8>,
    starts: Vec<(MemberId, u64, IncarnationStart)>,
    idle_marks: Vec<(String, Option<String>, IdleMarkRow)>,
}

impl Loader {
    /// Adds a row that belongs to no topic.
    pub(crate) fn add_row(&mut self, key: &[u8], value: &[u8]) -> Result<()> {
        let db = &mut self.db;
        db.state_hash = db.state_hash.wrapping_add(row_hash(key, value));
        match Row::decode(key, value)? {
            Row::Member(member, row) => db.members.entry(member).or_default().row = row,
            Row::IncarnationStart(member, incarnation, start) => {
                self.starts.push((member, incarnation, start));
            }
            Row::Producer(number, row) => {
                db.producers_by_id.insert(row.id.clone(), number);
                db.producers.insert(number, Producer::new(row));
            }
            Row::Attachment(number, row) => {
                let topics = BTreeSet::new();
                db.attachments.insert(number, Attachment { row, topics });
            }
            Row::Vacant(number, since) => drop(db.vacant_since.insert(number, since)),
            Row::DeletedChannel(topic, channel, row) => {
                db.deleted_channels.load(topic, channel, row);
            }
            Row::History(number, entry) => db.history.load(number, entry),
            Row::Clock(row) => db.clock = Some(row),
            Row::Idle(topic, channel, row) => self.idle_marks.push((topic, channel, row)),
            Row::Pinned(pin) => db.retention.load_pinned(pin),
        }
        Ok(())
    }

    /// Adds a topic encoded by [`RegistrationDb::encode_topic`].
    pub(crate) fn add_topic(&mut self, name: Arc<str>, packed: &[u8]) -> Result<()> {
        let packed: PackedTopic = decode("a topic", packed)?;
        let hash = packed.hash(&name, &mut self.scratch)?;
        if !packed.is_sorted() {
            return Err(invalid("the parts of a topic are out of order".into()));
        }
        let mut channels: Channels = packed.channels.into_iter().map(Arc::from).collect();
        let claims = unpack_claims(&name, &mut channels, packed.claims, &mut self.scratch)?;
        let released = packed
            .released
            .into_iter()
            .map(|(number, channel, at)| ((number, channel.map(Arc::from)), at));
        let topic = Topic {
            channels,
            claims,
            tombstones: packed.tombstones.into_iter().collect(),
            released: released.collect(),
            hash,
            revision: 0,
        };
        self.db.state_hash = self.db.state_hash.wrapping_add(topic.hash);
        if self.db.topics.contains_key(&name) {
            return Err(invalid("a topic occurs twice".into()));
        }
        self.db.topics.insert(name, topic);
        Ok(())
    }

    /// Returns the registry.
    pub(crate) fn finish(self) -> Result<RegistrationDb> {
        let mut db = self.db;
        for (member, incarnation, start) in self.starts {
            let member = db.members.entry(member).or_default();
            member.starts.insert(incarnation, start);
        }
        for (topic, channel, row) in self.idle_marks {
            db.load_idle_mark(&topic, channel.as_deref(), row);
        }
        db.index_attachments()?;
        db.index_claims()?;
        Ok(db)
    }
}

impl TopicClaim {
    fn add_channel(
        &mut self,
        topic: &str,
        number: AttachmentNumber,
        channel: ChannelRef<'_>,
        scratch: &mut Vec<u8>,
    ) -> Result<()> {
        if self.channels.contains(channel) {
            return Err(dangling_reference(
                "a claim of a channel",
                "channel of its own",
            ));
        }
        let row = TopicRow::ChannelClaim(channel.name, number);
        self.channels.insert(channel, || row.hash(topic, scratch));
        Ok(())
    }
}

/// The claims of a packed topic. Counts those of ephemeral channels.
fn unpack_claims(
    topic: &str,
    channels: &mut Channels,
    packed: Vec<PackedClaim>,
    scratch: &mut Vec<u8>,
) -> Result<CompactMap<AttachmentNumber, TopicClaim>> {
    let known: Vec<ChannelRef<'_>> = channels.iter().collect();
    let mut ephemeral = Vec::new();
    let mut claims = Vec::with_capacity(packed.len());
    for packed in packed {
        let mut claim = TopicClaim {
            releasing: packed.releasing,
            ..TopicClaim::default()
        };
        for position in packed.channels {
            let channel = *channel_at(&known, position)?;
            claim.add_channel(topic, packed.number, channel, scratch)?;
            if is_ephemeral(channel.name) {
                ephemeral.push(channel.name.clone());
            }
        }
        claims.push((packed.number, claim));
    }
    for channel in ephemeral {
        if let Some(count) = channels.claim_count_mut(&channel) {
            *count += 1;
        }
    }
    Ok(claims.into_iter().collect())
}

impl RegistrationDb {
    fn index_attachments(&mut self) -> Result<()> {
        let numbers = self.producers.keys().chain(self.attachments.keys());
        if numbers
            .max()
            .is_some_and(|largest| *largest > MAX_ASSIGNED_NUMBER)
        {
            return Err(dangling_reference("a number", "count of its kind"));
        }
        self.producer_numbers = NumberPool::with_allocated(self.producers.keys().copied());
        self.attachment_numbers = NumberPool::with_allocated(self.attachments.keys().copied());
        for (number, attachment) in self.attachments.iter() {
            let row = &attachment.row;
            let producer = self
                .producers
                .get_mut(&row.producer)
                .ok_or_else(|| dangling_reference("an attachment", "producer"))?;
            if row.is_leaving {
                producer.leaving_count += 1;
                self.leaving.insert(*number);
                continue;
            }
            producer.attachments.insert(row.member, *number);
            self.by_origin.extend(origin_entry(*number, row));
            let member = self.members.entry(row.member).or_default();
            member.attachments.insert((row.incarnation, *number));
        }
        let is_live = |number| {
            let attachment = self.attachments.get(number);
            attachment.is_some_and(|attachment| !attachment.row.is_leaving)
        };
        if self.vacant_since.keys().all(is_live) {
            Ok(())
        } else {
            Err(dangling_reference("the end of a session", "attachment"))
        }
    }

    /// Counts claims and channels, and indexes topics by attachment.
    fn index_claims(&mut self) -> Result<()> {
        let mut claimed: BTreeMap<AttachmentNumber, Vec<Arc<str>>> = BTreeMap::new();
        for (name, topic) in self.topics.iter() {
            self.channel_count += topic.channels.len();
            if !topic.released.is_empty() {
                self.topics_with_releases.insert(name.clone());
            }
            for (number, claim) in &topic.claims {
                let attachment = self
                    .attachments
                    .get(number)
                    .ok_or_else(|| dangling_reference("a claim", "attachment"))?;
                claimed.entry(*number).or_default().push(name.clone());
                self.claim_count += 1 + claim.channels.len();
                if claim.releasing && !attachment.row.is_leaving {
                    self.releasing.insert((name.clone(), *number));
                }
            }
        }
        for (number, topics) in claimed {
            let attachment = expect_entry_mut(&mut self.attachments, &number, "attachment")?;
            attachment.topics = topics.into_iter().collect();
        }
        Ok(())
    }
}

/// The sum of the row hashes of a topic encoded by [`RegistrationDb::encode_topic`].
pub(crate) fn topic_hash(name: &str, packed: &[u8]) -> Result<u128> {
    let packed: PackedTopic = decode("a topic", packed)?;
    packed.hash(name, &mut Vec::new())
}

impl PackedTopic {
    /// Whether all its parts are in order, without duplicates.
    fn is_sorted(&self) -> bool {
        let released = self
            .released
            .iter()
            .map(|(number, channel, _)| (number, channel));
        self.channels.is_sorted_by(|one, next| one < next)
            && self
                .claims
                .is_sorted_by(|one, next| one.number < next.number)
            && self
                .tombstones
                .is_sorted_by(|(one, _), (next, _)| one < next)
            && released.is_sorted_by(|one, next| one < next)
    }

    /// The sum of the hashes of its rows. Overwrites `scratch`. A duplicate row counts twice, so the sum cannot match
    /// that of a valid registry.
    fn hash(&self, name: &str, scratch: &mut Vec<u8>) -> Result<u128> {
        let released = self
            .released
            .iter()
            .filter_map(|(_, channel, _)| channel.as_ref());
        let mut names = self.channels.iter().chain(released).map(String::as_str);
        if name.contains('\0') || names.any(|name| name.contains('\0')) {
            // Row keys would be ambiguous.
            return Err(invalid("a name has a zero byte".into()));
        }
        let mut sum = TopicRow::Topic.hash(name, scratch);
        let mut add = |row: TopicRow<'_>| sum = sum.wrapping_add(row.hash(name, scratch));
        for channel in &self.channels {
            add(TopicRow::Channel(channel));
        }
        for claim in &self.claims {
            add(TopicRow::Claim(claim.number, claim.releasing));
            for position in &claim.channels {
                let channel = channel_at(&self.channels, *position)?;
                add(TopicRow::ChannelClaim(channel, claim.number));
            }
        }
        for (number, at) in &self.tombstones {
            add(TopicRow::Tombstone(*number, *at));
        }
        for (number, channel, at) in &self.released {
            add(TopicRow::Released(*number, channel.as_deref(), *at));
        }
        Ok(sum)
    }
}

fn channel_at<N>(channels: &[N], position: u32) -> Result<&N> {
    usize::try_from(position)
        .ok()
        .and_then(|position| channels.get(position))
        .ok_or_else(|| dangling_reference("a claim", "channel"))
}

fn dangling_reference(what: &str, missing: &str) -> Error {
    invalid(format!("{what} refers to a {missing} that is missing"))
}

fn invalid(reason: String) -> Error {
    Error::Encoding {
        what: "a registry",
        reason,
    }
}

/// A topic as one value. Claims refer to channels by position.
#[derive(Serialize, Deserialize)]
pub(super) struct PackedTopic<S = String> {
    pub(super) channels: Vec<S>,
    pub(super) claims: Vec<PackedClaim>,
    pub(super) tombstones: Vec<(ProducerNumber, UnixMillis)>,
    pub(super) released: Vec<(ProducerNumber, Option<S>, UnixMillis)>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct PackedClaim {
    pub(super) number: AttachmentNumber,
    pub(super) releasing: bool,
    pub(super) channels: Vec<u32>,
}

impl RegistrationDb {
    /// The rows that belong to no topic.
    pub fn rows(&self) -> impl Iterator<Item = Row> {
        let members = self.members.iter().flat_map(|(id, member)| {
            let known = (member.row != MemberRow::default()).then(|| member.row.clone());
            let row = known.map(|row| Row::Member(*id, row));
            let starts = member
                .starts
                .iter()
                .map(|(incarnation, start)| Row::IncarnationStart(*id, *incarnation, *start));
            row.into_iter().chain(starts)
        });
        let producers = self
            .producers
            .iter()
            .map(|(number, known)| Row::Producer(*number, known.row.clone()));
        let attachments = self
            .attachments
            .iter()
            .map(|(number, attachment)| Row::Attachment(*number, attachment.row.clone()));
        let vacant = self
            .vacant_since
            .iter()
            .map(|(number, since)| Row::Vacant(*number, *since));
        members
            .chain(producers)
            .chain(attachments)
            .chain(vacant)
            .chain(self.deleted_channels.rows())
            .chain(self.history.rows())
            .chain(self.clock.map(Row::Clock))
            .chain(self.retention.rows())
    }

    /// Encodes a topic and everything that belongs to it; `None` if it is not listed.
    pub(crate) fn encode_topic(&self, topic: &str) -> Result<Option<Vec<u8>>> {
        let topic = self.topics.get(topic);
        topic
            .map(|topic| encode("a topic", &topic.to_packed()))
            .transpose()
    }

    /// The number of rows that belong to a topic.
    pub(crate) fn topic_row_count(&self, topic: &str) -> usize {
        self.topics.get(topic).map_or(0, Topic::row_count)
    }
}

impl Topic {
    pub(super) fn to_packed(&self) -> PackedTopic<&str> {
        let positions = self.channels.positions();
        let claims = self.claims.iter().map(|(number, claim)| PackedClaim {
            number: *number,
            releasing: claim.releasing,
            channels: claim.channels.positions(&positions),
        });
        let released = self
            .released
            .iter()
            .map(|((number, channel), at)| (*number, channel.as_deref(), *at));
        PackedTopic {
            released: released.collect(),
            claims: claims.collect(),
            tombstones: self
                .tombstones
                .iter()
                .map(|(number, at)| (*number, *at))
                .collect(),
            channels: positions.names,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::registry::fixture::Fixture;

    #[test]
    fn a_topic_with_a_duplicate_is_refused() {
        let valid = || PackedTopic {
            channels: vec!["a".into(), "b".into()],
            claims: Vec::new(),
            tombstones: vec![(1, 5), (2, 5)],
            released: vec![(1, None, 5), (1, Some("a".to_string()), 5)],
        };
        let load = |topics: &[PackedTopic]| {
            let mut loader = Loader::default();
            for topic in topics {
                loader.add_topic("t".into(), &encode("a topic", topic)?)?;
            }
            loader.finish().map(drop)
        };
        load(&[valid()]).unwrap();
        load(&[valid(), valid()]).unwrap_err();
        let damages: [fn(&mut PackedTopic); 4] = [
            |topic| topic.channels[1] = "a".into(),
            |topic| topic.tombstones[1].0 = 1,
            |topic| topic.released[1].1 = None,
            |topic| {
                let claim = || PackedClaim {
                    number: 3,
                    releasing: false,
                    channels: Vec::new(),
                };
                topic.claims = vec![claim(), claim()];
            },
        ];
        for damage in damages {
            let mut damaged = valid();
            damage(&mut damaged);
            let error = load(&[damaged]).unwrap_err().to_string();
            assert!(error.contains("out of order"), "{error}");
        }
    }

    #[test]
    fn a_row_with_a_number_that_was_never_assigned_is_refused() {
        let mut fixture = Fixture::new();
        fixture.attach(1, "h1");
        let error_with = |extra: Row| {
            let mut loader = Loader::default();
            for row in fixture.db.rows().chain([extra]) {
                loader.add_row(&row.key(), &row.value().unwrap()).unwrap();
            }
            loader.finish().err().unwrap().to_string()
        };
        let error = error_with(Row::Vacant(9, 1));
        assert!(error.contains("the end of a session"), "{error}");
        let attachment = fixture.db.attachments.values().next().unwrap();
        let error = error_with(Row::Attachment(
            MAX_ASSIGNED_NUMBER + 1,
            attachment.row.clone(),
        ));
        assert!(error.contains("count of its kind"), "{error}");
    }
}
