//! Starts and ends attachments; ending one takes several steps of bounded work.
//!
//! An attachment that ends is ignored by queries at once, however many claims it has. Its remaining
//! claims belong to a number that is *leaving*, and are removed by the next
//! [`Sweep`](crate::registry::event::Event::Sweep)s. A producer that attaches again meanwhile gets
//! another number, and none of the old claims.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::error::{Error, Result};
use crate::registry::db::row_log::RowLog;
use crate::registry::db::{Attachment, Producer, RegistrationDb, present, present_mut};
use crate::registry::rows::{AttachmentNumber, AttachmentRow, ProducerNumber, ProducerRow, Row};
use crate::registry::values::{MemberId, ProducerId, UnixMillis};

impl RegistrationDb {
    /// Whether ended attachments or released topics still have claims for sweeps to remove.
    pub fn needs_sweep(&self) -> bool {
        !self.leaving.is_empty()
            || !self.releasing.is_empty()
            || self.removed_attachment().is_some()
    }

    /// The live attachment of a producer at a member.
    pub(super) fn attachment_of(
        &self,
        member: MemberId,
        producer: &ProducerId,
    ) -> Option<AttachmentNumber> {
        let number = self.numbers.get(producer)?;
        let producer = self.producers.get(number)?;
        producer.attachments.get(&member).copied()
    }

    /// All live attachments of a producer.
    pub(super) fn attachments_of(
        &self,
        producer: &ProducerId,
    ) -> impl Iterator<Item = (MemberId, AttachmentNumber)> {
        let number = self.numbers.get(producer);
        let producer = number.and_then(|number| self.producers.get(number));
        producer
            .into_iter()
            .flat_map(|producer| &producer.attachments)
            .map(|(member, number)| (*member, *number))
    }

    /// Records that a member has a session of the producer. `row` builds the row from the
    /// producer's number.
    pub(super) fn attach(
        &mut self,
        id: &ProducerId,
        member: MemberId,
        row: impl FnOnce(ProducerNumber) -> AttachmentRow,
        log: &mut RowLog,
    ) -> Result<()> {
        let producer_number = self.producer_number(id, log)?;
        self.set_ended(producer_number, None, log)?;
        let row = row(producer_number);
        debug_assert!(
            row.member == member && !row.leaving,
            "a new attachment belongs to another member or has ended"
        );
        let producer = present_mut(&mut self.producers, &producer_number, "producer")?;
        let known = producer.attachments.get(&member).copied();
        if let Some(number) = known {
            self.set_vacant(number, None, log)?;
            let incarnation = row.incarnation;
            let before = self.change_attachment(number, log, |known| *known = row)?;
            self.index(member, before, number, false);
            self.index(member, incarnation, number, true);
            return Ok(());
        }
        let number = self.attachment_numbers.take();
        producer.attachments.insert(member, number);
        log.broad.producers.push(producer_number);
        self.index(member, row.incarnation, number, true);
        log.insert(&Row::Attachment(number, row.clone()))?;
        let topics = BTreeSet::new();
        let replaced = self.attachments.insert(number, Attachment { row, topics });
        debug_assert!(
            replaced.is_none(),
            "attachment number {number} was not free"
        );
        Ok(())
    }

    /// Ends the attachment after the producer's last session at the member. If the member was
    /// present, the end is remembered for the producer's absent attachments.
    pub(super) fn detach(
        &mut self,
        member: MemberId,
        producer: &ProducerId,
        at: UnixMillis,
        log: &mut RowLog,
    ) -> Result<()> {
        let Some(number) = self.attachment_of(member, producer) else {
            return Ok(());
        };
        let was_present = self.is_present(number);
        self.leave(number, log)?;
        match self.numbers.get(producer).copied() {
            Some(number) if was_present => self.note_end(number, at, log),
            _ => Ok(()),
        }
    }

    /// Records the end of a producer's last session at a member, unless a later end is known.
    pub(super) fn note_end(
        &mut self,
        producer: ProducerNumber,
        at: UnixMillis,
        log: &mut RowLog,
    ) -> Result<()> {
        let known = present(&self.producers, &producer, "producer")?;
        let ended = known.row.ended.map_or(at, |ended| ended.max(at));
        self.set_ended(producer, Some(ended), log)
    }

    /// Ends an attachment, and removes as many of its claims as this step allows.
    pub(super) fn leave(&mut self, number: AttachmentNumber, log: &mut RowLog) -> Result<()> {
        self.set_vacant(number, None, log)?;
        let incarnation = self.change_attachment(number, log, |row| row.leaving = true)?;
        let row = &present(&self.attachments, &number, "attachment")?.row;
        let (member, producer) = (row.member, row.producer);
        self.index(member, incarnation, number, false);
        let producer = present_mut(&mut self.producers, &producer, "producer")?;
        let counted = producer.attachments.remove(&member);
        debug_assert!(
            counted == Some(number),
            "attachment {number} ends and was not live"
        );
        producer.leaving += 1;
        let first = self.leaving.insert(number);
        debug_assert!(first, "attachment {number} ends twice");
        self.sweep_attachment(number, log)
    }

    /// Removes a bounded number of claims of ended attachments and of released topics.
    pub(super) fn sweep(&mut self, log: &mut RowLog) -> Result<()> {
        while log.has_room() {
            if let Some(number) = self.leaving.first().copied() {
                self.sweep_attachment(number, log)?;
            } else if let Some((topic, number)) = self.releasing.first().cloned() {
                self.release_topic(number, &topic, log)?;
            } else if let Some(number) = self.removed_attachment() {
                self.leave(number, log)?;
            } else {
                break;
            }
        }
        Ok(())
    }

    fn sweep_attachment(&mut self, number: AttachmentNumber, log: &mut RowLog) -> Result<()> {
        while let Some(topic) = self.first_topic(number) {
            if !log.has_room() {
                return Ok(());
            }
            self.release_topic(number, &topic, log)?;
        }
        self.leaving.remove(&number);
        let Some(attachment) = self.attachments.remove(&number) else {
            let what = format!("attachment {number} is swept but missing");
            return Err(Error::invariant(what));
        };
        debug_assert!(
            attachment.topics.is_empty(),
            "attachment {number} is removed before its claims"
        );
        debug_assert!(
            attachment.row.leaving,
            "attachment {number} is swept while it is live"
        );
        self.attachment_numbers.give_back(number);
        let producer = attachment.row.producer;
        log.remove(&Row::Attachment(number, attachment.row))?;
        let known = present_mut(&mut self.producers, &producer, "producer")?;
        known.leaving = known.leaving.checked_sub(1).ok_or_else(|| {
            Error::invariant(format!(
                "more attachments of producer {producer} are swept than have ended"
            ))
        })?;
        self.forget_if_gone(producer, log)
    }

    fn first_topic(&self, number: AttachmentNumber) -> Option<Arc<str>> {
        self.attachments.get(&number)?.topics.first().cloned()
    }

    fn producer_number(&mut self, id: &ProducerId, log: &mut RowLog) -> Result<ProducerNumber> {
        if let Some(number) = self.numbers.get(id) {
            return Ok(*number);
        }
        let number = self.producer_numbers.take();
        let row = ProducerRow {
            id: id.clone(),
            ended: None,
        };
        log.insert(&Row::Producer(number, row.clone()))?;
        self.numbers.insert(id.clone(), number);
        let replaced = self.producers.insert(number, Producer::new(row));
        debug_assert!(replaced.is_none(), "producer number {number} was not free");
        Ok(number)
    }

    pub(super) fn set_ended(
        &mut self,
        number: ProducerNumber,
        ended: Option<UnixMillis>,
        log: &mut RowLog,
    ) -> Result<()> {
        let producer = present_mut(&mut self.producers, &number, "producer")?;
        // Without live attachments, there is nothing left to expire.
        let ended = ended.filter(|_| !producer.attachments.is_empty());
        if producer.row.ended == ended {
            return Ok(());
        }
        let old = producer.row.clone();
        producer.row.ended = ended;
        log.replace(
            &Row::Producer(number, old),
            &Row::Producer(number, producer.row.clone()),
        )
    }

    fn forget_if_gone(&mut self, number: ProducerNumber, log: &mut RowLog) -> Result<()> {
        let producer = present(&self.producers, &number, "producer")?;
        if !producer.attachments.is_empty() || producer.leaving > 0 {
            return Ok(());
        }
        if let Some(producer) = self.producers.remove(&number) {
            let indexed = self.numbers.remove(&producer.row.id);
            debug_assert!(
                indexed == Some(number),
                "producer {number} was not indexed by its address"
            );
            self.producer_numbers.give_back(number);
            log.remove(&Row::Producer(number, producer.row))?;
        }
        Ok(())
    }

    /// Changes an attachment's row. Returns its previous incarnation, with which the caller updates the index.
    pub(super) fn change_attachment(
        &mut self,
        number: AttachmentNumber,
        log: &mut RowLog,
        change: impl FnOnce(&mut AttachmentRow),
    ) -> Result<u64> {
        let attachment = present_mut(&mut self.attachments, &number, "attachment")?;
        let old = attachment.row.clone();
        change(&mut attachment.row);
        let (before, new) = (old.incarnation, attachment.row.clone());
        debug_assert!(
            (old.member, old.producer) == (new.member, new.producer),
            "attachment {number} changes its producer or member"
        );
        debug_assert!(!old.leaving, "attachment {number} changes after its end");
        if old != new {
            log.broad.producers.push(new.producer);
            log.replace(&Row::Attachment(number, old), &Row::Attachment(number, new))?;
        }
        Ok(before)
    }
}

/// Allocates the smallest free number. Its time and memory depend on how many numbers are allocated, not on the largest
/// one, which may be huge in a forged snapshot.
#[derive(Debug, Default)]
pub(super) struct NumberPool {
    /// The free ranges below `next`, as start and exclusive end. No two touch each other or `next`, so the state
    /// depends only on which numbers are allocated.
    free: BTreeMap<u32, u32>,
    next: u32,
}

impl NumberPool {
    /// A pool in which these numbers, given in ascending order, are allocated.
    pub(super) fn with_taken(taken: impl Iterator<Item = u32>) -> Self {
        let mut pool = NumberPool::default();
        for number in taken {
            debug_assert!(number >= pool.next, "taken numbers are out of order");
            if pool.next < number {
                pool.free.insert(pool.next, number);
            }
            pool.next = number.saturating_add(1);
        }
        pool
    }

    pub(super) fn take(&mut self) -> u32 {
        let Some((number, end)) = self.free.pop_first() else {
            let number = self.next;
            self.next = self.next.saturating_add(1);
            return number;
        };
        if number + 1 < end {
            self.free.insert(number + 1, end);
        }
        number
    }

    fn give_back(&mut self, number: u32) {
        let before = self
            .free
            .range(..=number)
            .next_back()
            .map(|(start, end)| (*start, *end));
        debug_assert!(
            number < self.next && before.is_none_or(|(_, end)| end <= number),
            "number {number} is returned but was not taken"
        );
        let start = match before {
            Some((start, end)) if end == number => start,
            _ => number,
        };
        let end = number.saturating_add(1);
        let end = self.free.remove(&end).unwrap_or(end);
        if end == self.next {
            self.free.remove(&start);
            self.next = start;
        } else {
            self.free.insert(start, end);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_smallest_free_number_comes_first() {
        let mut pool = NumberPool::default();
        assert_eq!([pool.take(), pool.take(), pool.take()], [0, 1, 2]);
        pool.give_back(0);
        pool.give_back(2);
        let loaded = NumberPool::with_taken([1].into_iter());
        assert_eq!(format!("{pool:?}"), format!("{loaded:?}"));
        assert_eq!([pool.take(), pool.take(), pool.take()], [0, 2, 3]);
    }

    #[test]
    fn the_state_depends_only_on_which_numbers_are_taken() {
        const LARGEST: u32 = 5;
        // Every set of allocated numbers, reached by releasing the others in two orders.
        for taken in 0..1 << (LARGEST + 1) {
            let is_taken = |number: &u32| taken & (1 << number) != 0;
            let loaded = NumberPool::with_taken((0..=LARGEST).filter(is_taken));
            let given_back = (0..=LARGEST).filter(|number| !is_taken(number));
            let orders: [Vec<u32>; 2] = [given_back.clone().collect(), given_back.rev().collect()];
            for order in orders {
                let mut pool = NumberPool::with_taken(0..=LARGEST);
                order.iter().for_each(|number| pool.give_back(*number));
                assert_eq!(format!("{pool:?}"), format!("{loaded:?}"), "{order:?}");
                let again: Vec<u32> = order.iter().map(|_| pool.take()).collect();
                assert!(again.is_sorted() && again.iter().all(|number| order.contains(number)));
            }
        }
    }

    #[test]
    fn a_large_number_costs_no_more_than_a_small_one() {
        let mut pool = NumberPool::with_taken([u32::MAX - 1].into_iter());
        assert_eq!(pool.free.len(), 1);
        assert_eq!([pool.take(), pool.take()], [0, 1]);
        pool.give_back(u32::MAX - 1);
        assert_eq!((pool.free.len(), pool.next), (0, 2));
    }
}
