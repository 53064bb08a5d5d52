//! Collects the effects of applying events: rows to write, topics to rewrite, the state hash, notifications, memory to
//! free, and the amount of work.

use std::sync::Arc;

use super::Note;
use super::topic::{Topic, TopicClaim};
use crate::error::Result;
use crate::registry::rows::{ProducerNumber, Row, RowChange, TopicFact, row_hash};

/// The maximum number of rows that one event may add or remove individually, about a millisecond of work. The rest is
/// left to [`Sweep`](crate::registry::event::Event::Sweep)s. Where an event stops is part of the replicated state, so
/// every member must count rows in the same way.
const LARGEST_STEP: usize = 2048;

/// The effects since the last call of [`ChangeSet::take`].
#[derive(Debug, Default)]
pub(super) struct RowLog {
    /// The registry's state hash, while it is being changed.
    pub(super) state_hash: u128,
    /// Claims added, minus those removed.
    pub(super) claims: isize,
    /// Channels added, minus those removed.
    pub(super) channels: isize,
    /// Changes that may affect many topics.
    pub(super) broad: Broad,
    changes: Vec<Change>,
    notes: Vec<Note>,
    discarded: Discarded,
    work: usize,
    room: usize,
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
pub struct Broad {
    /// Producers with a changed attachment. Lookups show a producer's newest session, even if another session has
    /// registered the topic.
    pub(super) producers: Vec<ProducerNumber>,
    /// Whether a member was found to be away, returned, or was removed.
    pub(super) members: bool,
}

/// Memory that is no longer used. Freeing it may take long, so the caller does it outside of locks.
#[derive(Debug, Default)]
pub struct Discarded {
    topics: Vec<Topic>,
    claims: Vec<TopicClaim>,
}

impl Discarded {
    /// Whether there is nothing to free.
    pub fn is_empty(&self) -> bool {
        self.topics.is_empty() && self.claims.is_empty()
    }
}

impl RowLog {
    /// Resets the budget of rows for the next event.
    pub(super) fn begin_event(&mut self) {
        self.room = LARGEST_STEP;
    }

    /// Whether the current event may do more work.
    pub(super) fn has_room(&self) -> bool {
        self.room > 0
    }

    /// The number of rows changed since the last call of `take`.
    pub(super) fn work(&self) -> usize {
        self.work
    }

    pub(super) fn note(&mut self, note: Note) {
        self.notes.push(note);
    }

    /// Records a new row.
    pub(super) fn insert(&mut self, row: &Row) -> Result<()> {
        let (key, value) = (row.key(), row.value()?);
        self.state_hash = self.state_hash.wrapping_add(row_hash(&key, &value));
        self.change(RowChange {
            key,
            value: Some(value),
        });
        Ok(())
    }

    /// Records the removal of a row, given its old value.
    pub(super) fn remove(&mut self, row: &Row) -> Result<()> {
        let (key, value) = (row.key(), row.value()?);
        self.state_hash = self.state_hash.wrapping_sub(row_hash(&key, &value));
        self.change(RowChange { key, value: None });
        Ok(())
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
    pub(super) fn fact(&mut self, topic: &str, fact: TopicFact<'_>) -> u128 {
        self.worked();
        self.hash_of(topic, fact)
    }

    /// Charges the budget for rows that are removed together.
    pub(super) fn charge(&mut self, rows: usize) {
        self.work += rows;
        self.room = self.room.saturating_sub(rows);
    }

    /// The hash of a row of a topic.
    pub(super) fn hash_of(&mut self, topic: &str, fact: TopicFact<'_>) -> u128 {
        fact.hash(topic, &mut self.scratch)
    }

    /// Records a change of a topic, or of anything that belongs to it.
    pub(super) fn topic(&mut self, name: &Arc<str>, created: bool) {
        let repeated =
            |last: &Change| matches!(last, Change::Topic { name: last, .. } if last == name);
        if created || !self.changes.last().is_some_and(repeated) {
            let name = name.clone();
            self.changes.push(Change::Topic { name, created });
        }
    }

    pub(super) fn discard_topic(&mut self, topic: Topic) {
        self.discarded.topics.push(topic);
    }

    pub(super) fn discard_claim(&mut self, claim: TopicClaim) {
        if claim.channels.is_large() {
            self.discarded.claims.push(claim);
        }
    }

    /// Returns everything collected so far, and starts over.
    pub(super) fn take(&mut self) -> (Vec<Change>, Vec<Note>, Discarded) {
        self.work = 0;
        (
            std::mem::take(&mut self.changes),
            std::mem::take(&mut self.notes),
            std::mem::take(&mut self.discarded),
        )
    }

    fn change(&mut self, change: RowChange) {
        self.worked();
        self.changes.push(Change::Row(change));
    }

    fn worked(&mut self) {
        self.charge(1);
    }
}
