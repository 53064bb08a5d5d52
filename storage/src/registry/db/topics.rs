//! Applies HTTP writes: creates and deletes topics and channels, sets tombstones. Remembers recently deleted channels,
//! so that nsqadmin can delete them at every member.
//!
//! nsqadmin sends the deletion of a channel to every nsqlookupd it knows. Here the first request
//! already deletes the channel at all members, so the requests to the other members must succeed as
//! well, even though a second request to the same nsqlookupd fails.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::error::{Error, Result};
use crate::hashed_map::HashedMap;
use crate::registry::db::row_log::RowLog;
use crate::registry::db::topic::Topic;
use crate::registry::db::{
    Note, Origin, Outcome, RegistrationDb, Source, found, present, present_mut,
};
use crate::registry::event::Refusal;
use crate::registry::rows::{DeletedRow, ProducerNumber, Row};
use crate::registry::values::{ProducerId, UnixMillis};

/// The topic with this name and its shared name. Creates it if it is not listed.
pub(super) fn find_or_create<'a>(
    topics: &'a mut HashedMap<Arc<str>, Topic>,
    name: &str,
    log: &mut RowLog,
) -> (Arc<str>, &'a mut Topic) {
    let known = topics.get_key_value(name);
    let name = known.map_or_else(|| name.into(), |(shared, _)| shared.clone());
    let topic = topics.get_or_insert_with(name.clone(), || Topic::create(&name, log));
    (name, topic)
}

/// A topic that is known to be listed.
pub(super) fn topic_mut<'a>(
    topics: &'a mut HashedMap<Arc<str>, Topic>,
    name: &str,
) -> Result<&'a mut Topic> {
    found(topics.get_mut(name), name, "topic")
}

impl RegistrationDb {
    pub(super) fn delete_topic(
        &mut self,
        source: Source,
        name: &str,
        log: &mut RowLog,
    ) -> Result<()> {
        let holders = self.holders(source, name, None)?;
        source.note_own(log, || Note::Deleted {
            topic: name.into(),
            channel: None,
            holders,
        });
        if let Some((name, _)) = self.topics.get_key_value(name) {
            let name = name.clone();
            self.remove_topic(&name, log)?;
        }
        Ok(())
    }

    /// Removes a topic in time independent of its number of channels.
    pub(super) fn remove_topic(&mut self, name: &Arc<str>, log: &mut RowLog) -> Result<()> {
        let Some(topic) = self.topics.remove(name) else {
            return Err(Error::invariant(format!("topic {name} is removed twice")));
        };
        log.state_hash = log.state_hash.wrapping_sub(topic.hash);
        let signed = |count: usize| isize::try_from(count).unwrap_or(isize::MAX);
        log.channels -= signed(topic.channels.len());
        for (number, claim) in &topic.claims {
            log.claims -= signed(1 + claim.channels.len());
            let attachment = present_mut(&mut self.attachments, number, "attachment")?;
            let indexed = attachment.topics.remove(name);
            debug_assert!(
                indexed,
                "attachment {number} does not know its topic {name}"
            );
            if claim.releasing {
                self.releasing.remove(&(name.clone(), *number));
            }
        }
        self.given_up.remove(name);
        log.topic(name, false);
        log.discard_topic(topic);
        Ok(())
    }

    pub(super) fn delete_channel(
        &mut self,
        source: Source,
        topic_name: &str,
        channel: &str,
        log: &mut RowLog,
    ) -> Result<Outcome> {
        let holders = self.holders(source, topic_name, Some(channel))?;
        let found = self
            .topics
            .get_key_value(topic_name)
            .filter(|(_, topic)| topic.channels.find(channel).is_some());
        let Some((name, _)) = found else {
            source.note_own(log, || Note::ChannelNotFound {
                topic: topic_name.into(),
                channel: channel.into(),
            });
            // A client that sends the request to each member in turn finds the channel gone at the
            // second.
            let just_deleted = match source.origin {
                Some(origin) => self
                    .deleted
                    .deleted_elsewhere(origin, topic_name, channel, log)?,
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
        topic.delete_channel(&name, channel, log);
        self.forget_channel(&name, channel, log)?;
        source.note_own(log, || Note::Deleted {
            topic: topic_name.into(),
            channel: Some(channel.into()),
            holders,
        });
        if let Some(origin) = source.origin {
            self.deleted.insert(origin, topic_name, channel, log)?;
        }
        Ok(Ok(()))
    }

    /// The producers that claim a name at the observing member.
    fn holders(
        &self,
        source: Source,
        topic: &str,
        channel: Option<&str>,
    ) -> Result<Vec<ProducerId>> {
        let mut holders = Vec::new();
        let (Some(member), Some(topic)) = (source.noted, self.topics.get(topic)) else {
            return Ok(holders);
        };
        for (number, _) in topic.claims_of(channel) {
            let row = &present(&self.attachments, &number, "attachment")?.row;
            if row.member == member {
                let producer = present(&self.producers, &row.producer, "producer")?;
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
        log: &mut RowLog,
    ) -> Result<()> {
        let Some((name, topic)) = self.topics.get_key_value(topic) else {
            return Ok(());
        };
        let name = name.clone();
        let mut producers = BTreeSet::new();
        for number in topic.claims.keys() {
            let row = &present(&self.attachments, number, "attachment")?.row;
            if !row.leaving && self.is_node(row.producer, node)? {
                producers.insert(row.producer);
            }
        }
        let topic = topic_mut(&mut self.topics, &name)?;
        for number in producers {
            topic.set_tombstone(&name, number, Some(at), log);
        }
        Ok(())
    }

    /// Whether `node` identifies this producer. It is nsqlookupd's `broadcast_address:http_port` in
    /// tombstone requests.
    fn is_node(&self, number: ProducerNumber, node: &str) -> Result<bool> {
        let producer = present(&self.producers, &number, "producer")?;
        let port = node
            .strip_prefix(producer.row.id.broadcast_address.as_str())
            .and_then(|rest| rest.strip_prefix(':'));
        let Some(port) = port else {
            return Ok(false);
        };
        for number in producer.attachments.values() {
            let attachment = present(&self.attachments, number, "attachment")?;
            if attachment.row.info.http_port.to_string() == port {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// How long a deletion is remembered, in milliseconds. nsqadmin gives each of its requests a few
/// seconds.
const REMEMBERED: UnixMillis = 15_000;

/// The maximum number of deleted channels that are remembered. The oldest are evicted first.
const MOST: usize = 4096;

/// The maximum number of expired entries that are evicted whenever one is added.
const FORGOTTEN_AT_ONCE: usize = 16;

type Channel = (String, String);

#[derive(Debug, Default)]
pub(super) struct DeletedChannels {
    channels: BTreeMap<Channel, DeletedRow>,
    by_age: BTreeSet<(UnixMillis, Channel)>,
}

impl DeletedChannels {
    pub(super) fn len(&self) -> usize {
        self.channels.len()
    }

    pub(super) fn rows(&self) -> impl Iterator<Item = Row> {
        self.channels.iter().map(|((topic, channel), row)| {
            Row::Deleted(topic.clone(), channel.clone(), row.clone())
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

    pub(super) fn load(&mut self, topic: String, channel: String, row: DeletedRow) {
        let key = (topic, channel);
        self.by_age.insert((row.at, key.clone()));
        self.channels.insert(key, row);
    }

    /// Records that the batch's member has deleted this channel.
    pub(super) fn insert(
        &mut self,
        origin: Origin,
        topic: &str,
        channel: &str,
        log: &mut RowLog,
    ) -> Result<()> {
        self.forget_old(origin.at, log)?;
        let key = (topic.to_string(), channel.to_string());
        self.remove(&key, log)?;
        let row = DeletedRow {
            at: origin.at,
            members: vec![origin.member],
        };
        log.insert(&Row::Deleted(topic.into(), channel.into(), row.clone()))?;
        self.load(topic.into(), channel.into(), row);
        debug_assert!(
            self.by_age.len() == self.channels.len(),
            "deleted channels and their index by age differ"
        );
        Ok(())
    }

    /// Accepts a deletion if another member has just deleted this channel, and this is the first request for it at the
    /// batch's member. Records that member, and returns whether the deletion was accepted.
    fn deleted_elsewhere(
        &mut self,
        origin: Origin,
        topic: &str,
        channel: &str,
        log: &mut RowLog,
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
            return Ok(false);
        };
        if origin.at.abs_diff(row.at) > REMEMBERED {
            return Ok(false);
        }
        let of = |row: &DeletedRow| Row::Deleted(topic.into(), channel.into(), row.clone());
        let old = of(row);
        row.members.insert(position, origin.member);
        log.replace(&old, &of(row))?;
        Ok(true)
    }

    fn forget_old(&mut self, now: UnixMillis, log: &mut RowLog) -> Result<()> {
        for _ in 0..FORGOTTEN_AT_ONCE {
            let Some((at, key)) = self.by_age.first() else {
                break;
            };
            if now.abs_diff(*at) <= REMEMBERED && self.channels.len() < MOST {
                break;
            }
            let key = key.clone();
            self.remove(&key, log)?;
        }
        Ok(())
    }

    fn remove(&mut self, key: &Channel, log: &mut RowLog) -> Result<()> {
        if let Some(row) = self.channels.remove(key) {
            let indexed = self.by_age.remove(&(row.at, key.clone()));
            debug_assert!(indexed, "a deleted channel is not indexed by age");
            let (topic, channel) = key.clone();
            log.remove(&Row::Deleted(topic, channel, row))?;
        }
        Ok(())
    }
}
