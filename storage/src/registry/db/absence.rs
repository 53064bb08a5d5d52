//! Tracks which attachments are absent, and expires their claims if the producer has stopped since, or has released the
//! name at a present member.
//!
//! An attachment is *vacant* if the nsqd disconnected from a member before it had re-registered everything that an
//! earlier incarnation of that member recorded. Its claims are kept in case it returns. The registry stores when the
//! session ended, because the member may stop before it decides. A vacant attachment counts as absent.
//!
//! An nsqd sends UNREGISTER to all its lookupds, so the other claims are normally released within
//! moments. If a member died just then and was not yet recorded as away, its claim must not keep
//! the name listed: the remembered release removes it once the member is recorded as away, or
//! restarts.

use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

use crate::error::Result;
use crate::registry::db::row_log::RowLog;
use crate::registry::db::topic::{Released, Topic};
use crate::registry::db::topics::topic_mut;
use crate::registry::db::{Name, Note, RegistrationDb, Source, found, present};
use crate::registry::rows::{AttachmentNumber, Away, ProducerNumber, Row};
use crate::registry::values::{MemberId, ProducerId, UnixMillis};

/// Tolerance for clock differences, in milliseconds. Members adopt the leader's time, so their
/// clocks are behind by the network delay.
const CLOCKS_DIFFER: UnixMillis = 500;

/// An nsqd needs at most 30 s to reconnect to a member that has restarted. That is this many milliseconds less than the
/// grace period after its last session.
const RETURNS_EARLIER: UnixMillis = 15_000;

impl RegistrationDb {
    /// Finds the producers for which [`Event::Expire`](crate::registry::event::Event::Expire) would remove an
    /// attachment, each with the end of its last session. That end must be no later than `until`, which is one grace
    /// period ago. Skips producers that may still reconnect to a member that has restarted. Examines up to `limit`
    /// producers after `cursor`, and returns the next cursor if there are more.
    pub fn expirable(
        &self,
        until: UnixMillis,
        behind: Option<ProducerNumber>,
        most: usize,
    ) -> (Vec<(ProducerId, UnixMillis)>, Option<ProducerNumber>) {
        let from = behind.map_or(0, |number| number.saturating_add(1));
        let mut found = Vec::new();
        let mut last = None;
        for (looked, (number, producer)) in self.producers.range(from..).enumerate() {
            if looked == most {
                return (found, last);
            }
            last = Some(*number);
            let Some(ended) = producer.row.ended.filter(|ended| *ended <= until) else {
                continue;
            };
            let removed = self.ended_elsewhere(*number, ended);
            let may_return = |(_, attachment): &_| {
                let restarted = self.restarted(*attachment);
                restarted.is_some_and(|at| at > until.saturating_add(RETURNS_EARLIER))
            };
            if !removed.is_empty() && !removed.iter().any(may_return) {
                found.push((producer.row.id.clone(), ended));
            }
        }
        (found, None)
    }

    /// Whether any attachment is absent, so that [`expirable`](Self::expirable) may find something.
    pub fn has_absent_attachments(&self) -> bool {
        let of_members = self.members.values().any(|member| {
            member.attachments.first().is_some_and(|(incarnation, _)| {
                member.row.away.is_some() || *incarnation < member.row.incarnation
            })
        });
        of_members || !self.vacant.is_empty()
    }

    /// Whether an attachment is present: its member is not away, has recorded it in its newest
    /// incarnation, and has a session.
    pub(super) fn is_present(&self, number: AttachmentNumber) -> bool {
        let attachment = self
            .attachments
            .get(&number)
            .filter(|_| !self.vacant.contains_key(&number));
        attachment.is_some_and(|attachment| {
            let member = self.members.get(&attachment.row.member);
            member.is_some_and(|member| {
                member.row.away.is_none()
                    && !member.row.removed
                    && member.row.incarnation == attachment.row.incarnation
            })
        })
    }

    pub(super) fn note_away(
        &mut self,
        member: MemberId,
        last_heard: UnixMillis,
        at: UnixMillis,
        log: &mut RowLog,
    ) -> Result<()> {
        let known = self.members.get(&member);
        let counts = known.is_some_and(|known| known.row.away.is_none() && !known.row.removed);
        if !counts {
            return Ok(());
        }
        let since = at;
        let away = Some(Away { since, last_heard });
        self.change_member(member, log, |row| row.away = away)
    }

    /// Removes a producer's absent attachments whose members were last known to be alive before the producer's last
    /// session at another member ended.
    pub(super) fn expire(
        &mut self,
        source: Source,
        producer: &ProducerId,
        ended: UnixMillis,
        log: &mut RowLog,
    ) -> Result<()> {
        let Some(number) = self.numbers.get(producer).copied() else {
            return Ok(());
        };
        let recorded = present(&self.producers, &number, "producer")?.row.ended;
        if recorded != Some(ended) {
            return Ok(());
        }
        for (member, attachment) in self.ended_elsewhere(number, ended) {
            self.leave(attachment, log)?;
            source.note(member, log, || Note::Taken {
                producer: producer.clone(),
                name: None,
            });
        }
        // A producer is removed with its last attachment.
        if self.producers.contains_key(&number) {
            self.set_ended(number, recorded, log)
        } else {
            Ok(())
        }
    }

    /// The absent attachments that also end because the producer's session elsewhere has ended;
    /// none while the producer has a present one.
    fn ended_elsewhere(
        &self,
        number: ProducerNumber,
        ended: UnixMillis,
    ) -> Vec<(MemberId, AttachmentNumber)> {
        let Some(producer) = self.producers.get(&number) else {
            return Vec::new();
        };
        let mut found = Vec::new();
        for (member, number) in &producer.attachments {
            if self.is_present(*number) {
                return Vec::new();
            }
            if self.ended_after_last_heard(*number, ended) {
                found.push((*member, *number));
            }
        }
        found
    }

    /// When the member of an attachment first restarted after recording it.
    fn restarted(&self, number: AttachmentNumber) -> Option<UnixMillis> {
        let row = &self.attachments.get(&number)?.row;
        let member = self.members.get(&row.member)?;
        member.start_after(row.incarnation).map(|start| start.at)
    }

    /// Whether the member of an absent attachment was last known to be alive before this time.
    fn ended_after_last_heard(&self, number: AttachmentNumber, at: UnixMillis) -> bool {
        let heard = self.last_heard(number);
        heard.is_some_and(|heard| at.saturating_add(CLOCKS_DIFFER) >= heard)
    }

    /// When the member of an absent attachment was last known to serve its sessions, or when the
    /// last one ended.
    fn last_heard(&self, number: AttachmentNumber) -> Option<UnixMillis> {
        if let Some(since) = self.vacant.get(&number) {
            return Some(*since);
        }
        let row = &self.attachments.get(&number)?.row;
        let member = self.members.get(&row.member)?;
        let restarted = member.start_after(row.incarnation);
        restarted
            .map(|start| start.last_heard)
            .or(member.row.away.map(|away| away.last_heard))
    }
}

impl RegistrationDb {
    /// Records that the producer's last session at a member has ended, but keeps its claims.
    pub(super) fn vacate(
        &mut self,
        member: MemberId,
        producer: &ProducerId,
        at: UnixMillis,
        log: &mut RowLog,
    ) -> Result<()> {
        let Some(number) = self.attachment_of(member, producer) else {
            return Ok(());
        };
        self.set_vacant(number, Some(at), log)?;
        let producer = present(&self.attachments, &number, "attachment")?
            .row
            .producer;
        self.note_end(producer, at, log)
    }

    /// Sets or clears the time since which an attachment is vacant.
    pub(super) fn set_vacant(
        &mut self,
        number: AttachmentNumber,
        since: Option<UnixMillis>,
        log: &mut RowLog,
    ) -> Result<()> {
        let before = match since {
            Some(since) => self.vacant.insert(number, since),
            None => self.vacant.remove(&number),
        };
        let row = |since| Row::Vacant(number, since);
        match (before, since) {
            (None, None) => Ok(()),
            (None, Some(since)) => log.insert(&row(since)),
            (Some(before), None) => log.remove(&row(before)),
            (Some(before), Some(since)) if before == since => Ok(()),
            (Some(before), Some(since)) => log.replace(&row(before), &row(since)),
        }
    }
}

/// The position of a scan of [`RegistrationDb::expirable_names`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReleasedCursor {
    topic: Arc<str>,
    last: Option<Released>,
}

/// A name whose claims [`Event::ExpireName`](crate::registry::event::Event::ExpireName) would
/// remove.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExpirableName {
    /// The producer that released it.
    pub producer: ProducerId,
    /// The released name.
    pub name: Name,
    /// When it was released.
    pub released: UnixMillis,
}

impl RegistrationDb {
    /// Finds released names that only absent attachments still claim. Examines up to `limit` names after `cursor`, and
    /// returns the next cursor if there are more.
    pub fn expirable_names(
        &self,
        behind: Option<&ReleasedCursor>,
        most: usize,
    ) -> (Vec<ExpirableName>, Option<ReleasedCursor>) {
        let mut found = Vec::new();
        let mut looked = 0;
        let begun = behind.map(|cursor| (cursor.topic.clone(), cursor.last.clone()));
        let from = behind.map_or(Unbounded, |cursor| Excluded(cursor.topic.clone()));
        let others = self.given_up.range((from, Unbounded));
        for (name, last) in begun
            .into_iter()
            .chain(others.map(|name| (name.clone(), None)))
        {
            let Some(topic) = self.topics.get(&name) else {
                continue;
            };
            let from = last.map_or(Unbounded, Excluded);
            for (released, at) in topic.released.range((from, Unbounded)) {
                if looked == most {
                    let last = topic
                        .released
                        .range(..released)
                        .next_back()
                        .map(|(released, _)| released.clone());
                    return (found, Some(ReleasedCursor { topic: name, last }));
                }
                looked += 1;
                found.extend(self.expirable_name(&name, topic, released, *at));
            }
        }
        (found, None)
    }

    fn expirable_name(
        &self,
        name: &Arc<str>,
        topic: &Topic,
        (number, channel): &Released,
        released: UnixMillis,
    ) -> Option<ExpirableName> {
        let taken = self.given_up_by(topic, *number, channel.as_deref(), released);
        let producer = self.producers.get(number).filter(|_| !taken.is_empty())?;
        Some(ExpirableName {
            producer: producer.row.id.clone(),
            name: (name.clone(), channel.clone()),
            released,
        })
    }

    pub(super) fn expire_name(
        &mut self,
        source: Source,
        producer: &ProducerId,
        topic_name: &str,
        channel: Option<&str>,
        released: UnixMillis,
        log: &mut RowLog,
    ) -> Result<()> {
        let number = self.numbers.get(producer).copied();
        let found = self.topics.get(topic_name).zip(number);
        let Some((topic, number)) = found else {
            return Ok(());
        };
        let key = (number, channel.map(Arc::from));
        if topic.released.get(&key) != Some(&released) {
            return Ok(());
        }
        for (member, attachment) in self.given_up_by(topic, number, channel, released) {
            self.release_claim(attachment, topic_name, channel, log)?;
            source.note(member, log, || Note::Taken {
                producer: producer.clone(),
                name: Some((topic_name.into(), channel.map(Into::into))),
            });
        }
        Ok(())
    }

    /// The attachments that claim a name although their producer released it after their member was last known to be
    /// alive; none while a present attachment claims it.
    fn given_up_by(
        &self,
        topic: &Topic,
        number: ProducerNumber,
        channel: Option<&str>,
        released: UnixMillis,
    ) -> Vec<(MemberId, AttachmentNumber)> {
        let Some(producer) = self.producers.get(&number) else {
            return Vec::new();
        };
        let mut found = Vec::new();
        for (member, attachment) in &producer.attachments {
            if !topic.is_claimed_by(*attachment, channel) {
                continue;
            }
            if self.is_present(*attachment) {
                return Vec::new();
            }
            if self.ended_after_last_heard(*attachment, released) {
                found.push((*member, *attachment));
            }
        }
        found
    }

    /// Records a release if another attachment of the producer still claims the name.
    pub(super) fn remember_release(
        &mut self,
        at: UnixMillis,
        producer: &ProducerId,
        topic: &str,
        channel: Option<&str>,
        log: &mut RowLog,
    ) -> Result<()> {
        let Some(number) = self.numbers.get(producer).copied() else {
            return Ok(());
        };
        let Some((name, found)) = self.topics.get_key_value(topic) else {
            return Ok(());
        };
        let name = name.clone();
        let shared = match channel {
            None => None,
            Some(channel) => match found.channels.find(channel) {
                Some(known) => Some(known.name.clone()),
                None => return Ok(()),
            },
        };
        if self.is_name_claimed(&name, number, channel) {
            let topic = topic_mut(&mut self.topics, &name)?;
            topic.set_released(&name, &(number, shared), Some(at), log);
            self.given_up.insert(name);
        }
        Ok(())
    }

    /// Drops the recorded release of a channel if no attachment of the producer claims the channel any longer.
    pub(super) fn forget_release(
        &mut self,
        name: &Arc<str>,
        attachment: AttachmentNumber,
        channel: &str,
        log: &mut RowLog,
    ) -> Result<()> {
        let number = present(&self.attachments, &attachment, "attachment")?
            .row
            .producer;
        if self.is_name_claimed(name, number, Some(channel)) {
            return Ok(());
        }
        self.forget(name, &[(number, Some(channel.into()))], log)
    }

    /// Drops the recorded releases, in one topic, of names that no attachment of the producer claims any longer.
    pub(super) fn forget_releases(
        &mut self,
        name: &Arc<str>,
        number: ProducerNumber,
        log: &mut RowLog,
    ) -> Result<()> {
        let mut gone = found(self.topics.get(name), name, "topic")?.released_by(number);
        gone.retain(|(_, channel)| !self.is_name_claimed(name, number, channel.as_deref()));
        self.forget(name, &gone, log)
    }

    /// Drops the recorded releases of a channel that was removed.
    pub(super) fn forget_channel(
        &mut self,
        name: &Arc<str>,
        channel: &str,
        log: &mut RowLog,
    ) -> Result<()> {
        let topic = found(self.topics.get(name), name, "topic")?;
        let of_channel = |(_, released): &&Released| released.as_deref() == Some(channel);
        let gone: Vec<Released> = topic.released.keys().filter(of_channel).cloned().collect();
        self.forget(name, &gone, log)
    }

    fn forget(&mut self, name: &Arc<str>, gone: &[Released], log: &mut RowLog) -> Result<()> {
        let topic = topic_mut(&mut self.topics, name)?;
        for released in gone {
            topic.set_released(name, released, None, log);
        }
        if topic.released.is_empty() {
            self.given_up.remove(name);
        }
        Ok(())
    }
}

impl Topic {
    /// Drops the remembered releases of a name that the producer claims again, and of its topic.
    pub(super) fn clear_releases(
        &mut self,
        name: &Arc<str>,
        number: ProducerNumber,
        channel: Option<&str>,
        log: &mut RowLog,
    ) {
        if self.released.contains_key(&(number, None)) {
            self.set_released(name, &(number, None), None, log);
        }
        if let Some(channel) = channel {
            let key = (number, Some(Arc::from(channel)));
            if self.released.contains_key(&key) {
                self.set_released(name, &key, None, log);
            }
        }
    }
}
