//! Removes topics and channels that have had no producer for too long, and keeps the clock that measures this.
//!
//! The leader scans for [idle](RegistrationDb::unmarked_idle_names_after) names and proposes to mark them. A mark is
//! removed when the name is created or claimed again. The leader also proposes regular clock ticks. Marks age only by
//! the time between two ticks, up to a limit. So the time during which a cluster was down or had no quorum does not
//! count, and neither does a jump of the clock.
//!
//! A marked name is removed by the same tick that makes it too old, so no query ever returns an expired name. If there
//! are too many for one event, the clock stops just before the first remaining name would expire.

mod idle_marks;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Included, Unbounded};

use super::RegistrationDb;
use crate::error::Result;
use crate::registry::db::change_set::ChangeSet;
use crate::registry::db::topics::topic_mut;
use crate::registry::history::{Action, Cause, HistoryEntry};
use crate::registry::rows::{ClockRow, IdleMarkRow, Pin, Row};
use crate::registry::values::{RegistrationKey, UnixMillis};
pub use idle_marks::IdleAgeKey;
use idle_marks::IdleMarks;

/// The maximum number of names that one event removes.
const MAX_REMOVALS_PER_EVENT: usize = 64;

/// The idle names, and the pinned names, which are kept even without producers.
#[derive(Debug, Default)]
pub(super) struct Retention {
    idle: IdleMarks,
    /// By topic and channel: the sets that declare the name, and `None` if an operator has pinned it.
    pinned: BTreeMap<String, BTreeMap<Option<String>, BTreeSet<Option<String>>>>,
}

/// A topic or channel without producers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IdleName {
    /// Its name.
    pub name: RegistrationKey,
    /// When the leader noticed that the name is idle.
    pub since: UnixMillis,
    /// How long the name has been idle, in milliseconds of the cluster's uptime.
    pub idle_ms: u64,
}

/// Whether retention will remove a topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RetentionStatus {
    /// A producer has registered it, or the leader has not noticed yet that none has.
    InUse,
    /// The topic or one of its channels is pinned.
    Pinned,
    /// No producer has registered it.
    Idle {
        /// How long the topic has been idle, in milliseconds of the cluster's uptime.
        idle_ms: u64,
        /// After how many more milliseconds it is removed; `None` if it is kept indefinitely.
        remaining_ms: Option<u64>,
    },
}

impl Retention {
    pub(super) fn len(&self) -> usize {
        let sets = self.pinned.values().flat_map(BTreeMap::values);
        self.idle.by_age().len() + sets.map(BTreeSet::len).sum::<usize>()
    }

    pub(super) fn rows(&self) -> impl Iterator<Item = Row> {
        self.idle
            .rows()
            .chain(self.pins_from(None).map(Row::Pinned))
    }

    pub(super) fn load_pinned(&mut self, pin: Pin) {
        let channels = self.pinned.entry(pin.topic).or_default();
        channels.entry(pin.channel).or_default().insert(pin.set);
    }

    fn has_pin(&self, pin: &Pin) -> bool {
        let channels = self.pinned.get(&pin.topic);
        let sets = channels.and_then(|channels| channels.get(&pin.channel));
        sets.is_some_and(|sets| sets.contains(&pin.set))
    }

    fn remove_pin(&mut self, pin: &Pin) {
        let Some(channels) = self.pinned.get_mut(&pin.topic) else {
            return;
        };
        let Some(sets) = channels.get_mut(&pin.channel) else {
            return;
        };
        sets.remove(&pin.set);
        if sets.is_empty() {
            channels.remove(&pin.channel);
        }
        if channels.is_empty() {
            self.pinned.remove(&pin.topic);
        }
    }

    /// The next topic that is pinned or declared, or has such a channel.
    pub(super) fn pinned_topic_after(&self, topic: Option<&String>) -> Option<&String> {
        let mut later = self
            .pinned
            .range::<String, _>((topic.map_or(Unbounded, Excluded), Unbounded));
        later.next().map(|(topic, _)| topic)
    }

    /// The channels of a topic that any set declares, in order.
    pub(super) fn declared_channels_after(
        &self,
        topic: &str,
        channel: Option<&String>,
    ) -> impl Iterator<Item = &String> {
        self.pinned
            .get(topic)
            .into_iter()
            .flat_map(move |names| names.range((Excluded(channel.cloned()), Unbounded)))
            .filter(|(_, sets)| sets.iter().any(Option::is_some))
            .filter_map(|(channel, _)| channel.as_ref())
    }

    /// The pins in order, beginning with those of this name.
    fn pins_from(&self, name: Option<(&str, &Option<String>)>) -> impl Iterator<Item = Pin> {
        let first = name.map_or(Unbounded, |(topic, _)| Included(topic));
        self.pinned
            .range::<str, _>((first, Unbounded))
            .flat_map(move |(topic, channels)| {
                let first = name
                    .filter(|(first, _)| first == topic)
                    .map_or(Unbounded, |(_, channel)| Included(channel));
                channels
                    .range((first, Unbounded))
                    .flat_map(move |(channel, sets)| {
                        sets.iter().map(move |set| Pin {
                            topic: topic.clone(),
                            channel: channel.clone(),
                            set: set.clone(),
                        })
                    })
            })
    }

    fn is_marked(&self, topic: &str, channel: Option<&str>) -> bool {
        self.idle.get(topic, channel).is_some()
    }

    /// Removes a name's mark, if it has one.
    fn unmark(
        &mut self,
        topic: &str,
        channel: Option<&str>,
        change_set: &mut ChangeSet,
    ) -> Result<()> {
        match self.idle.remove(topic, channel) {
            Some(row) => change_set.remove(&Row::Idle(topic.into(), channel.map(Into::into), row)),
            None => Ok(()),
        }
    }
}

impl RegistrationDb {
    /// The time of the last clock tick, which is at most a minute before the last change.
    pub fn last_tick_time(&self) -> Option<UnixMillis> {
        self.clock.map(|clock| clock.at)
    }

    /// Adds an idle mark, which shares the names of its topic and channel. A mark can outlast them.
    pub(super) fn load_idle_mark(&mut self, topic: &str, channel: Option<&str>, row: IdleMarkRow) {
        let listed = self.topics.get_key_value(topic);
        let channel = channel.map(|channel| {
            let found = listed.and_then(|(_, topic)| topic.channels.find(channel));
            found.map_or_else(|| channel.into(), |found| found.name.clone())
        });
        let topic = listed.map_or_else(|| topic.into(), |(name, _)| name.clone());
        self.retention.idle.insert(topic, channel, row);
    }

    /// Advances the clock by the time since the last tick, but at most by `max_elapsed_ms`, and removes the names that
    /// have expired. A retention of 0 keeps names indefinitely.
    pub(super) fn advance_clock(
        &mut self,
        at: UnixMillis,
        max_elapsed_ms: u64,
        retention_ms: u64,
        change_set: &mut ChangeSet,
    ) -> Result<()> {
        let before = self.clock;
        let elapsed = before.map_or(0, |clock| at.saturating_sub(clock.at).min(max_elapsed_ms));
        let uptime_ms = before.map_or(0, |clock| clock.uptime_ms);
        let mut new = ClockRow {
            at,
            uptime_ms: uptime_ms.saturating_add(elapsed),
            retention_ms,
        };
        let mut remaining = MAX_REMOVALS_PER_EVENT;
        while retention_ms > 0
            && let Some((marked, topic, channel)) = self.retention.idle.by_age().first().cloned()
            && marked.saturating_add(retention_ms) <= new.uptime_ms
        {
            if remaining == 0 {
                let next = marked.saturating_add(retention_ms) - 1;
                new.uptime_ms = next.max(uptime_ms);
                break;
            }
            remaining -= 1;
            self.expire_idle(&topic, channel.as_deref(), at, change_set)?;
        }
        self.clock = Some(new);
        change_set.update(before.map(Row::Clock), Some(Row::Clock(new)))
    }

    /// Marks the names that are idle, and removes the marks of those that are not.
    pub(super) fn mark_idle(
        &mut self,
        names: &[RegistrationKey],
        change_set: &mut ChangeSet,
    ) -> Result<()> {
        let Some(clock) = self.clock else {
            return Ok(());
        };
        for (topic, channel) in names {
            let name = channel.as_deref();
            if !self.is_idle(topic, name) {
                self.retention.unmark(topic, name, change_set)?;
            } else if !self.retention.is_marked(topic, name) {
                let row = IdleMarkRow {
                    since: clock.at,
                    uptime_ms: clock.uptime_ms,
                };
                change_set.insert(&Row::Idle(topic.clone(), channel.clone(), row))?;
                self.load_idle_mark(topic, name, row);
            }
        }
        Ok(())
    }

    /// Records that a name was created or claimed: it is no longer idle, nor is its topic.
    pub(super) fn record_use(
        &mut self,
        topic: &str,
        channel: Option<&str>,
        change_set: &mut ChangeSet,
    ) -> Result<()> {
        self.retention.unmark(topic, None, change_set)?;
        match channel {
            Some(_) => self.retention.unmark(topic, channel, change_set),
            None => Ok(()),
        }
    }

    /// Pins or unpins a name. A pinned channel keeps its topic. A topic keeps its channels only if an operator has
    /// pinned it, because a set declares each channel that it wants.
    pub(super) fn set_pinned(
        &mut self,
        pin: Pin,
        pinned: bool,
        change_set: &mut ChangeSet,
    ) -> Result<()> {
        match (self.retention.has_pin(&pin), pinned) {
            (true, false) => {
                self.retention.remove_pin(&pin);
                change_set.remove(&Row::Pinned(pin))
            }
            (false, true) => {
                self.retention.load_pinned(pin.clone());
                change_set.insert(&Row::Pinned(pin))
            }
            _ => Ok(()),
        }
    }

    /// Removes a marked name, unless it is no longer idle.
    fn expire_idle(
        &mut self,
        topic: &str,
        channel: Option<&str>,
        at: UnixMillis,
        change_set: &mut ChangeSet,
    ) -> Result<()> {
        self.retention.unmark(topic, channel, change_set)?;
        let found = self.topics.get_key_value(topic);
        let Some((shared, _)) = found.filter(|_| self.is_idle(topic, channel)) else {
            return Ok(());
        };
        let shared = shared.clone();
        match channel {
            None => self.remove_topic(&shared, change_set)?,
            Some(channel) => {
                let topic = topic_mut(&mut self.topics, &shared)?;
                topic.delete_channel(&shared, channel, change_set);
                self.remove_channel_releases(&shared, channel, change_set)?;
            }
        }
        let entry = HistoryEntry {
            topic: Some(topic.into()),
            channel: channel.map(Into::into),
            ..HistoryEntry::new(at, Action::Expired, Cause::Leader)
        };
        self.history.record(entry, change_set)
    }

    /// Whether a name is listed, no nsqd has registered it, and nothing pins it. The channels of an idle topic are
    /// removed with it, so they need no mark of their own.
    pub fn is_idle(&self, topic: &str, channel: Option<&str>) -> bool {
        let Some(found) = self.topics.get(topic) else {
            return false;
        };
        let pins = self.retention.pinned.get(topic);
        let Some(channel) = channel else {
            return found.claims.is_empty() && pins.is_none();
        };
        let is_pinned = |pins: &BTreeMap<Option<String>, BTreeSet<Option<String>>>| {
            let by_operator = pins.get(&None).is_some_and(|sets| sets.contains(&None));
            by_operator || pins.contains_key(&Some(channel.into()))
        };
        // Topics count the claims of ephemeral channels only.
        found.channels.find(channel).is_some()
            && !pins.is_some_and(is_pinned)
            && found.claims_of(Some(channel)).next().is_none()
    }

    /// Finds idle names that are not marked yet. Examines a bounded number of names after `cursor`, and returns the
    /// next cursor if there are more.
    pub fn unmarked_idle_names_after(
        &self,
        cursor: Option<&RegistrationKey>,
        limit: usize,
    ) -> (Vec<RegistrationKey>, Option<RegistrationKey>) {
        let from = match cursor {
            None => Unbounded,
            // Without a channel, the whole topic was examined.
            Some((topic, None)) => Excluded(topic.as_str()),
            Some((topic, Some(_))) => Included(topic.as_str()),
        };
        let (mut found, mut work) = (Vec::new(), 0);
        let mut last = cursor.and_then(|(topic, channel)| Some((topic, channel.as_deref()?)));
        for (name, topic) in self.topics.range::<str, _>((from, Unbounded)) {
            let last = last.take().filter(|(topic, _)| **topic == **name);
            let mut examine = |channel: Option<&str>| {
                let is_idle = self.is_idle(name, channel);
                if is_idle && !self.retention.is_marked(name, channel) {
                    found.push((name.to_string(), channel.map(Into::into)));
                }
                is_idle
            };
            work += 1;
            if last.is_some() || !examine(None) {
                for channel in topic.channels.names_after(last.map(|(_, channel)| channel)) {
                    examine(Some(channel));
                    work += 1 + topic.claims.len();
                    if work >= limit {
                        return (found, Some((name.to_string(), Some(channel.to_string()))));
                    }
                }
            }
            if work >= limit {
                return (found, Some((name.to_string(), None)));
            }
        }
        (found, None)
    }

    /// Finds the marks of names that have since been deleted or pinned. Nothing else removes such marks if names are
    /// kept indefinitely. Examines a bounded number of marks after `cursor`, and returns the next cursor if there are
    /// more.
    pub fn stale_idle_marks_after(
        &self,
        cursor: Option<&IdleAgeKey>,
        limit: usize,
    ) -> (Vec<RegistrationKey>, Option<IdleAgeKey>) {
        let from = cursor.map_or(Unbounded, Excluded);
        let (mut found, mut work) = (Vec::new(), 0);
        for idle_mark in self.retention.idle.by_age().range((from, Unbounded)) {
            let (_, topic, channel) = idle_mark;
            if !self.is_idle(topic, channel.as_deref()) {
                found.push((topic.to_string(), channel.as_deref().map(Into::into)));
            }
            let listed = self.topics.get(&**topic);
            work += 1 + listed.map_or(0, |topic| topic.claims.len());
            if work >= limit {
                return (found, Some(idle_mark.clone()));
            }
        }
        (found, None)
    }

    /// The names without producers, the oldest first, and whether there are more.
    pub fn idle_names(&self, limit: usize) -> (Vec<IdleName>, bool) {
        let uptime_ms = self.clock.map_or(0, |clock| clock.uptime_ms);
        let marks = &self.retention.idle;
        let mut idle = marks
            .by_age()
            .iter()
            .filter_map(|(marked, topic, channel)| {
                let channel = channel.as_deref();
                let row = marks
                    .get(topic, channel)
                    .filter(|_| self.is_idle(topic, channel))?;
                Some(IdleName {
                    name: (topic.to_string(), channel.map(Into::into)),
                    since: row.since,
                    idle_ms: uptime_ms.saturating_sub(*marked),
                })
            });
        let found = idle.by_ref().take(limit).collect();
        (found, idle.next().is_some())
    }

    /// Whether a topic will be removed, and when.
    pub fn retention_status(&self, topic: &str) -> RetentionStatus {
        if self.retention.pinned.contains_key(topic) {
            return RetentionStatus::Pinned;
        }
        let idle_mark = self
            .retention
            .idle
            .get(topic, None)
            .filter(|_| self.is_idle(topic, None));
        idle_mark
            .zip(self.clock)
            .map_or(RetentionStatus::InUse, |(idle_mark, clock)| {
                let idle_ms = clock.uptime_ms.saturating_sub(idle_mark.uptime_ms);
                let remaining = clock.retention_ms.saturating_sub(idle_ms);
                RetentionStatus::Idle {
                    idle_ms,
                    remaining_ms: (clock.retention_ms > 0).then_some(remaining),
                }
            })
    }

    /// Up to `limit` pins after `cursor`, in the order of their names, each with whether its name is listed. Pins
    /// outlive their names.
    pub fn pins_after(&self, cursor: Option<&Pin>, limit: usize) -> Vec<(Pin, bool)> {
        let name = cursor.map(|pin| (pin.topic.as_str(), &pin.channel));
        let pins = self
            .retention
            .pins_from(name)
            .filter(|pin| cursor.is_none_or(|cursor| pin > cursor));
        let is_listed = |pin: &Pin| {
            let topic = self.topics.get(pin.topic.as_str());
            topic.is_some_and(|topic| {
                let channel = pin.channel.as_deref();
                channel.is_none_or(|channel| topic.channels.find(channel).is_some())
            })
        };
        pins.take(limit)
            .map(|pin| {
                let is_listed = is_listed(&pin);
                (pin, is_listed)
            })
            .collect()
    }

    /// Whether any set declares a channel.
    pub fn is_declared(&self, topic: &str, channel: &str) -> bool {
        let channels = self.retention.pinned.get(topic);
        let sets = channels.and_then(|channels| channels.get(&Some(channel.to_string())));
        sets.is_some_and(|sets| sets.iter().any(Option::is_some))
    }

    /// After how many more milliseconds the next name is removed; `None` if none will be.
    pub fn next_removal_in_ms(&self) -> Option<u64> {
        let clock = self.clock.filter(|clock| clock.retention_ms > 0)?;
        let (marked, ..) = self.retention.idle.by_age().first()?;
        let expires = marked.saturating_add(clock.retention_ms);
        Some(expires.saturating_sub(clock.uptime_ms))
    }

    /// How long names without producers are kept, in milliseconds, according to the last clock tick. 0 keeps them
    /// indefinitely.
    pub fn retention_ms(&self) -> u64 {
        self.clock.map_or(0, |clock| clock.retention_ms)
    }

    /// The numbers of idle names and of pinned ones.
    pub fn idle_and_pinned_counts(&self) -> (usize, usize) {
        let idle = self.retention.idle.by_age().len();
        (idle, self.retention.len() - idle)
    }
}

#[cfg(test)]
mod tests;
