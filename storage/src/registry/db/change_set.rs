//! Collects the effects of applying events: rows to write, topics to rewrite, the state hash, notifications, memory to
//! free, and the amount of work.

use std::sync::Arc;

use super::Notification;
use super::topic::{Topic, TopicClaim};
use crate::error::Result;
use crate::registry::rows::{ProducerNumber, Row, RowChange, TopicRow, row_hash};

/// The maximum number of rows that one event may add or remove individually, about a millisecond of work. The rest is
/// left to [`Sweep`](crate::registry::event::Event::Sweep)s. Where an event stops is part of the replicated state, so
/// every member must count rows in the same way.
const MAX_ROWS_PER_EVENT: usize = 2048;

/// The effects since the last call of [`ChangeSet::take`].
#[derive(Debug, Default)]
pub(super) struct ChangeSet {
    /// The registry's state hash, while it is being changed.
    pub(super) state_hash: u128,
    /// Claims added, minus those removed.
    pub(super) claim_delta: isize,
    /// Channels added, minus those removed.
    pub(super) channel_delta: isize,
    /// Changes that may affect many topics.
    pub(super) invalidations: Invalidations,
    changes: Vec<Change>,
    notifications: Vec<Notification>,
    garbage: Garbage,
    rows_changed: usize,
    event_budget: usize,
    scratch: Vec<u8>,
}

/// A change that has to be written to disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// A row that belongs to no topic.
    Row(RowChange),
    /// A topic whose channels, claims or other rows changed.
    Topic {
        /// Its name.
        name: Arc<str>,
        /// Whether it was just created.
        created: bool,
    },
}

/// Changes that may affect the lookups of many topics at once.
#[derive(Debug, Default)]
pub struct Invalidations {
    /// Producers with a changed attachment. Lookups show a producer's newest session, even if another session has
    /// registered the topic.
    pub(super) producers: Vec<ProducerNumber>,
    /// Whether a member was found to be away, returned, restarted, or was removed.
    pub(super) members_changed: bool,
    /// Whether a producer's last session at a member has ended, while it has other attachments.
    pub(super) session_ended: bool,
}

impl Invalidations {
    /// Whether a producer may have become [expirable](super::RegistrationDb::expirable_producers).
    pub fn may_expire_producers(&self) -> bool {
        self.session_ended || self.members_changed
    }
}

/// Memory that is no longer used. Freeing it may take long, so the caller does it outside of locks.
#[derive(Debug, Default)]
pub struct Garbage {
    topics: Vec<Topic>,
    claims: Vec<TopicClaim>,
}

impl Garbage {
    /// Whether there is nothing to free.
    pub fn is_empty(&self) -> bool {
        self.topics.is_empty() && self.claims.is_empty()
    }
}

impl ChangeSet {
    /// Makes room for the effects of this many events, most of which have one change and one notification.
    pub(super) fn reserve(&mut self, events: usize) {
        self.changes.reserve(events);
        self.notifications.reserve(events);
    }

    /// Resets the budget of rows for the next event.
    pub(super) fn begin_event(&mut self) {
        self.event_budget = MAX_ROWS_PER_EVENT;
    }

    /// Whether the current event may do more work.
    pub(super) fn has_budget(&self) -> bool {
        self.event_budget > 0
    }

    /// The number of rows changed since the last call of `take`.
    pub(super) fn rows_changed(&self) -> usize {
        self.rows_changed
    }

    pub(super) fn notify(&mut self, notification: Notification) {
        self.notifications.push(notification);
    }

    /// Records a new row.
    pub(super) fn insert(&mut self, row: &Row) -> Result<()> {
        let (key, value) = (row.key(), row.value()?);
        self.state_hash = self.state_hash.wrapping_add(row_hash(&key, &value));
        self.push_row_change(RowChange {
            key,
            value: Some(value),
        });
        Ok(())
    }

    /// Records the removal of a row, given its old value.
    pub(super) fn remove(&mut self, row: &Row) -> Result<()> {
        let (key, value) = (row.key(), row.value()?);
        self.state_hash = self.state_hash.wrapping_sub(row_hash(&key, &value));
        self.push_row_change(RowChange { key, value: None });
        Ok(())
    }

    /// Inserts, removes or replaces a row, unless it is unchanged. `None` means that the row does not exist.
    pub(super) fn update(&mut self, old: Option<Row>, new: Option<Row>) -> Result<()> {
        match (old, new) {
            (None, Some(new)) => self.insert(&new),
            (Some(old), None) => self.remove(&old),
            (Some(old), Some(new)) if old != new => self.replace(&old, &new),
            _ => Ok(()),
        }
    }

    /// Records the change of a row from `old` to `new`. Both must have the same key.
    pub(super) fn replace(&mut self, old: &Row, new: &Row) -> Result<()> {
        debug_assert!(
            old.key() == new.key() && old != new,
            "a row is replaced by a different row, or by an equal one"
        );
        let old_hash = row_hash(&old.key(), &old.value()?);
        self.state_hash = self.state_hash.wrapping_sub(old_hash);
        self.insert(new)
    }

    /// Charges the budget for a row of a topic that is added or removed, and returns the row's hash.
    pub(super) fn charge_topic_row(&mut self, topic: &str, row: TopicRow<'_>) -> u128 {
        self.charge(1);
        self.hash_of(topic, row)
    }

    /// Charges the budget for rows that are removed together.
    pub(super) fn charge(&mut self, rows: usize) {
        self.rows_changed += rows;
        self.event_budget = self.event_budget.saturating_sub(rows);
    }

    /// The hash of a row of a topic.
    pub(super) fn hash_of(&mut self, topic: &str, row: TopicRow<'_>) -> u128 {
        row.hash(topic, &mut self.scratch)
    }

    /// Records a change of a topic, or of anything that belongs to it.
    pub(super) fn mark_topic_dirty(&mut self, name: &Arc<str>, created: bool) {
        let repeated =
            |last: &Change| matches!(last, Change::Topic { name: last, .. } if last == name);
        if created || !self.changes.last().is_some_and(repeated) {
            let name = name.clone();
            self.changes.push(Change::Topic { name, created });
        }
    }

    pub(super) fn discard_topic(&mut self, topic: Topic) {
        self.garbage.topics.push(topic);
    }

    pub(super) fn discard_claim(&mut self, claim: TopicClaim) {
        if claim.channels.is_slow_to_free() {
            self.garbage.claims.push(claim);
        }
    }

    /// Returns everything collected so far, and starts over.
    pub(super) fn take(&mut self) -> (Vec<Change>, Vec<Notification>, Garbage) {
        self.rows_changed = 0;
        (
            std::mem::take(&mut self.changes),
            std::mem::take(&mut self.notifications),
            std::mem::take(&mut self.garbage),
        )
    }

    fn push_row_change(&mut self, change: RowChange) {
        self.charge(1);
        self.changes.push(Change::Row(change));
    }
}
