//! Keeps the marks of idle names, by name and by age.
//!
//! A registry can have as many marks as topics. So a mark shares the registry's names, and that of a topic has no
//! allocation of its own.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::compact_map::CompactMap;
use crate::registry::rows::{IdleMarkRow, Row};

/// The cluster's uptime when a name was marked, and the topic and channel of that name.
pub type IdleAgeKey = (u64, Arc<str>, Option<Arc<str>>);

#[derive(Debug, Default)]
pub(super) struct IdleMarks {
    topics: BTreeMap<Arc<str>, IdleMarkRow>,
    /// By topic, then by channel.
    channels: BTreeMap<Arc<str>, CompactMap<Arc<str>, IdleMarkRow>>,
    by_age: BTreeSet<IdleAgeKey>,
}

impl IdleMarks {
    /// All marks, the oldest first.
    pub(super) fn by_age(&self) -> &BTreeSet<IdleAgeKey> {
        &self.by_age
    }

    pub(super) fn get(&self, topic: &str, channel: Option<&str>) -> Option<&IdleMarkRow> {
        match channel {
            None => self.topics.get(topic),
            Some(channel) => self.channels.get(topic)?.get(channel),
        }
    }

    pub(super) fn rows(&self) -> impl Iterator<Item = Row> {
        self.by_age.iter().filter_map(|(_, topic, channel)| {
            let row = self.get(topic, channel.as_deref())?;
            let channel = channel.as_deref().map(String::from);
            Some(Row::Idle(topic.to_string(), channel, *row))
        })
    }

    /// Adds the mark of a name that has none.
    pub(super) fn insert(&mut self, topic: Arc<str>, channel: Option<Arc<str>>, row: IdleMarkRow) {
        self.by_age
            .insert((row.uptime_ms, topic.clone(), channel.clone()));
        match channel {
            None => self.topics.insert(topic, row),
            Some(channel) => self.channels.entry(topic).or_default().insert(channel, row),
        };
    }

    /// Removes a name's mark, if it has one.
    pub(super) fn remove(&mut self, topic: &str, channel: Option<&str>) -> Option<IdleMarkRow> {
        let row = match channel {
            None => self.topics.remove(topic)?,
            Some(channel) => {
                let marks = self.channels.get_mut(topic)?;
                let row = marks.remove(channel)?;
                if marks.is_empty() {
                    self.channels.remove(topic);
                }
                row
            }
        };
        let key = (row.uptime_ms, topic.into(), channel.map(Arc::from));
        let was_indexed = self.by_age.remove(&key);
        debug_assert!(was_indexed, "the mark {key:?} is not indexed by age");
        Some(row)
    }
}
