//! Applies HTTP writes: creates and deletes topics and channels, sets tombstones. Remembers recently deleted channels,
//! so that nsqadmin can delete them at every member.
//!
//! nsqadmin sends the deletion of a channel to every nsqlookupd it knows. Here the first request
//! already deletes the channel at all members, so the requests to the other members must succeed as
//! well, even though a second request to the same nsqlookupd fails.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::error::{Error, Result};
use crate::registry::db::change_set::ChangeSet;
use crate::registry::db::topic::Topic;
use crate::registry::db::{
    BatchOrigin, EventContext, EventResult, Notification, RegistrationDb, expect_entry,
    expect_entry_mut, expect_found,
};
use crate::registry::event::Refusal;
use crate::registry::rows::{DeletedChannelRow, ProducerNumber, Row};
use crate::registry::values::{ProducerId, UnixMillis};
use crate::sorted_hash_map::SortedHashMap;

/// The topic with this name and its shared name. Creates it if it is not listed.
pub(super) fn find_or_create<'a>(
    topics: &'a mut SortedHashMap<Arc<str>, Topic>,
    name: &str,
    change_set: &mut ChangeSet,
) -> (Arc<str>, &'a mut Topic) {
    let known = topics.get_key_value(name);
    let name = known.map_or_else(|| name.into(), |(shared, _)| shared.clone());
    let topic = topics.get_or_insert_with(name.clone(), || Topic::create(&name, change_set));
    (name, topic)
}

/// A topic that is known to be listed.
pub(super) fn topic_mut<'a>(
    topics: &'a mut SortedHashMap<Arc<str>, Topic>,
    name: &str,
) -> Result<&'a mut Topic> {
    expect_found(topics.get_mut(name), name, "topic")
}

fn report_deletion(
    source: EventContext,
    topic: &str,
    channel: Option<&str>,
    holders: Vec<ProducerId>,
    change_set: &mut ChangeSet,
) {
    // A member's deletion takes nothing from the sessions.
    if !source.is_by_member() {
        source.notify(change_set, || Notification::Deleted {
            topic: topic.into(),
            channel: channel.map(Into::into),
            holders,
        });
    }
}

impl RegistrationDb {
    pub(super) fn delete_topic(
        &mut self,
        source: EventContext,
        name: &str,
        change_set: &mut ChangeSet,
    ) -> Result<()> {
        let holders = self.observed_claimants(source, name, None)?;
        // The owner is told of a request even if the topic is not listed, because it may serve the topic as pending.
        report_deletion(source, name, None, holders, change_set);
        if let Some((name, _)) = self.topics.get_key_value(name) {
            let name = name.clone();
            self.remove_topic(&name, change_set)?;
        }
        Ok(())
    }

    /// Removes a topic in time independent of its number of channels.
    pub(super) fn remove_topic(
        &mut self,
        name: &Arc<str>,
        change_set: &mut ChangeSet,
    ) -> Result<()> {
        let Some(topic) = self.topics.remove(name) else {
            return Err(Error::invariant(format!("topic {name} is removed twice")));
        };
        change_set.state_hash = change_set.state_hash.wrapping_sub(topic.hash);
        let signed = |count: usize| isize::try_from(count).unwrap_or(isize::MAX);
        change_set.channel_delta -= signed(topic.channels.len());
        for (number, claim) in &topic.claims {
            change_set.claim_delta -= signed(1 + claim.channels.len());
            let attachment = expect_entry_mut(&mut self.attachments, number, "attachment")?;
            let indexed = attachment.topics.remove(name);
            debug_assert!(
                indexed,
                "attachment {number} does not know its topic {name}"
            );
            if claim.releasing {
                self.releasing.remove(&(name.clone(), *number));
            }
        }
        self.topics_with_releases.remove(name);
        change_set.mark_topic_dirty(name, false);
        change_set.discard_topic(topic);
        Ok(())
    }

    pub(super) fn delete_channel(
        &mut self,
        source: EventContext,
        topic_name: &str,
        channel: &str,
        change_set: &mut ChangeSet,
    ) -> Result<EventResult> {
        let holders = self.observed_claimants(source, topic_name, Some(channel))?;
        let found = self
            .topics
            .get_key_value(topic_name)
            .filter(|(_, topic)| topic.channels.find(channel).is_some());
        let Some((name, _)) = found else {
            // The owner may still serve the channel as pending.
            if !source.is_by_member() {
                source.notify(change_set, || Notification::ChannelNotFound {
                    topic: topic_name.into(),
                    channel: channel.into(),
                });
            }
            // A client that sends the request to each member in turn finds the channel gone at the
            // second.
            let just_deleted = match source.origin {
                Some(origin) => self
                    .deleted_channels
                    .accept_repeated_deletion(origin, topic_name, channel, change_set)?,
                None => false,
            };
            return Ok(if just_deleted {
                Ok(())
            } else {
                Err(Refusal::ChannelNotFound)
            });
        };
        let name = name.clone();
        let topic = topic_mut(&mut self.topics, &name)?;
        topic.delete_channel(&name, channel, change_set);
        self.remove_channel_releases(&name, channel, change_set)?;
        report_deletion(source, topic_name, Some(channel), holders, change_set);
        if let Some(origin) = source.origin {
            self.deleted_channels
                .insert(origin, topic_name, channel, change_set)?;
        }
        Ok(Ok(()))
    }

    /// The producers that claim a name at the observing member.
    fn observed_claimants(
        &self,
        source: EventContext,
        topic: &str,
        channel: Option<&str>,
    ) -> Result<Vec<ProducerId>> {
        let mut holders = Vec::new();
        let (Some(member), Some(topic)) = (source.observer, self.topics.get(topic)) else {
            return Ok(holders);
        };
        for (number, _) in topic.claims_of(channel) {
            let row = &expect_entry(&self.attachments, &number, "attachment")?.row;
            if row.member == member {
                let producer = expect_entry(&self.producers, &row.producer, "producer")?;
                holders.push(producer.row.id.clone());
            }
        }
        Ok(holders)
    }

    pub(super) fn tombstone(
        &mut self,
        topic: &str,
        node: &str,
        at: UnixMillis,
        change_set: &mut ChangeSet,
    ) -> Result<()> {
        let Some((name, topic)) = self.topics.get_key_value(topic) else {
            return Ok(());
        };
        let name = name.clone();
        let mut producers = BTreeSet::new();
        // As in nsqlookupd, a tombstone affects only an nsqd that has the topic now.
        for number in topic.claims.keys() {
            let row = &expect_entry(&self.attachments, number, "attachment")?.row;
            if !row.is_leaving && self.matches_node(row.producer, node)? {
                producers.insert(row.producer);
            }
        }
        let topic = topic_mut(&mut self.topics, &name)?;
        for number in producers {
            topic.set_tombstone(&name, number, Some(at), change_set);
        }
        Ok(())
    }

    /// Whether `node` identifies this producer. It is nsqlookupd's `broadcast_address:http_port` in
    /// tombstone requests.
    fn matches_node(&self, number: ProducerNumber, node: &str) -> Result<bool> {
        let producer = expect_entry(&self.producers, &number, "producer")?;
        let port = node
            .strip_prefix(producer.row.id.broadcast_address.as_str())
            .and_then(|rest| rest.strip_prefix(':'));
        let Some(port) = port else {
            return Ok(false);
        };
        for number in producer.attachments.values() {
            let attachment = expect_entry(&self.attachments, number, "attachment")?;
            if attachment.row.info.http_port.to_string() == port {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// How long a deletion is remembered, in milliseconds. nsqadmin gives each of its requests a few
/// seconds.
const DELETION_TTL_MS: UnixMillis = 15_000;

/// The maximum number of deleted channels that are remembered. The oldest are evicted first.
const MAX_DELETED_CHANNELS: usize = 4096;

/// The maximum number of expired entries that are evicted whenever one is added.
const MAX_EVICTIONS_PER_INSERT: usize = 16;

type ChannelKey = (String, String);

#[derive(Debug, Default)]
pub(super) struct DeletedChannels {
    channels: BTreeMap<ChannelKey, DeletedChannelRow>,
    by_age: BTreeSet<(UnixMillis, ChannelKey)>,
}

impl DeletedChannels {
    pub(super) fn len(&self) -> usize {
        self.channels.len()
    }

    pub(super) fn rows(&self) -> impl Iterator<Item = Row> {
        self.channels.iter().map(|((topic, channel), row)| {
            Row::DeletedChannel(topic.clone(), channel.clone(), row.clone())
        })
    }

    /// The deleted channels of a topic, in order, each with the time of its deletion.
    pub(super) fn of_topic<'a>(
        &'a self,
        topic: &'a str,
    ) -> impl Iterator<Item = (&'a str, UnixMillis)> {
        let from = (topic.to_string(), String::new());
        self.channels
            .range(from..)
            .take_while(move |((name, _), _)| name == topic)
            .map(|((_, channel), row)| (channel.as_str(), row.at))
    }

    pub(super) fn load(&mut self, topic: String, channel: String, row: DeletedChannelRow) {
        let key = (topic, channel);
        self.by_age.insert((row.at, key.clone()));
        self.channels.insert(key, row);
    }

    /// Records that the batch's member has deleted this channel.
    pub(super) fn insert(
        &mut self,
        origin: BatchOrigin,
        topic: &str,
        channel: &str,
        change_set: &mut ChangeSet,
    ) -> Result<()> {
        self.evict_expired(origin.at, change_set)?;
        let key = (topic.to_string(), channel.to_string());
        self.remove(&key, change_set)?;
        let row = DeletedChannelRow {
            at: origin.at,
            members: vec![origin.member],
        };
        change_set.insert(&Row::DeletedChannel(
            topic.into(),
            channel.into(),
            row.clone(),
        ))?;
        self.load(topic.into(), channel.into(), row);
        debug_assert!(
            self.by_age.len() == self.channels.len(),
            "deleted channels and their index by age differ"
        );
        Ok(())
    }

    /// Accepts a deletion if another member has just deleted this channel, and this is the first request for it at the
    /// batch's member. Records that member, and returns whether the deletion was accepted.
    fn accept_repeated_deletion(
        &mut self,
        origin: BatchOrigin,
        topic: &str,
        channel: &str,
        change_set: &mut ChangeSet,
    ) -> Result<bool> {
        let key = (topic.to_string(), channel.to_string());
        let Some(row) = self.channels.get_mut(&key) else {
            return Ok(false);
        };
        debug_assert!(
            row.members.is_sorted(),
            "members that deleted a channel are out of order"
        );
        let Err(position) = row.members.binary_search(&origin.member) else {
            // A second request to the same member fails, as it would at an nsqlookupd.
            return Ok(false);
        };
        // The two times come from different members, so either may be the later one.
        if origin.at.abs_diff(row.at) > DELETION_TTL_MS {
            return Ok(false);
        }
        let to_row = |row: &DeletedChannelRow| {
            Row::DeletedChannel(topic.into(), channel.into(), row.clone())
        };
        let old = to_row(row);
        row.members.insert(position, origin.member);
        change_set.replace(&old, &to_row(row))?;
        Ok(true)
    }

    fn evict_expired(&mut self, now: UnixMillis, change_set: &mut ChangeSet) -> Result<()> {
        for _ in 0..MAX_EVICTIONS_PER_INSERT {
            let Some((at, key)) = self.by_age.first() else {
                break;
            };
            if now.abs_diff(*at) <= DELETION_TTL_MS && self.channels.len() < MAX_DELETED_CHANNELS {
                break;
            }
            let key = key.clone();
            self.remove(&key, change_set)?;
        }
        Ok(())
    }

    fn remove(&mut self, key: &ChannelKey, change_set: &mut ChangeSet) -> Result<()> {
        if let Some(row) = self.channels.remove(key) {
            let indexed = self.by_age.remove(&(row.at, key.clone()));
            debug_assert!(indexed, "a deleted channel is not indexed by age");
            let (topic, channel) = key.clone();
            change_set.remove(&Row::DeletedChannel(topic, channel, row))?;
        }
        Ok(())
    }
}
