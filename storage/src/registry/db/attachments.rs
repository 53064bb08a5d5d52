//! Starts and ends attachments; ending one takes several steps of bounded work.
//!
//! An attachment that ends is ignored by queries at once, however many claims it has. Its remaining
//! claims belong to a number that is *leaving*, and are removed by the next
//! [`Sweep`](crate::registry::event::Event::Sweep)s. A producer that attaches again meanwhile gets
//! another number, and none of the old claims.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::error::{Error, Result};
use crate::registry::close::Close;
use crate::registry::db::change_set::ChangeSet;
use crate::registry::db::{Attachment, Producer, RegistrationDb, expect_entry, expect_entry_mut};
use crate::registry::rows::{AttachmentNumber, AttachmentRow, ProducerNumber, ProducerRow, Row};
use crate::registry::values::{HttpOrigin, MemberId, ProducerId};

impl RegistrationDb {
    /// Whether ended attachments or released topics still have claims for sweeps to remove.
    pub fn needs_sweep(&self) -> bool {
        !self.leaving.is_empty()
            || !self.releasing.is_empty()
            || self.attachment_of_removed_member().is_some()
    }

    /// The live attachment of a producer at a member.
    pub(super) fn attachment_of(
        &self,
        member: MemberId,
        producer: &ProducerId,
    ) -> Option<AttachmentNumber> {
        let producer = self.producer_by_id(producer)?;
        producer.attachments.get(&member).copied()
    }

    pub(super) fn producer_by_id(&self, id: &ProducerId) -> Option<&Producer> {
        self.producers.get(self.producers_by_id.get(id)?)
    }

    /// All live attachments of a producer.
    pub(super) fn attachments_of(
        &self,
        producer: &ProducerId,
    ) -> impl Iterator<Item = (MemberId, AttachmentNumber)> {
        let number = self.producers_by_id.get(producer);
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
        change_set: &mut ChangeSet,
    ) -> Result<()> {
        let producer_number = self.get_or_create_producer(id, change_set)?;
        // The nsqd is alive, so the end of an earlier session must no longer expire its absent attachments.
        self.set_ended(producer_number, None, change_set)?;
        let row = row(producer_number);
        debug_assert!(
            row.member == member && !row.is_leaving,
            "a new attachment belongs to another member or has ended"
        );
        let producer = expect_entry_mut(&mut self.producers, &producer_number, "producer")?;
        let known = producer.attachments.get(&member).copied();
        if let Some(number) = known {
            // The attachment keeps its claims, so the nsqd stays listed while it registers its names again.
            self.set_vacant(number, None, change_set)?;
            let incarnation = row.incarnation;
            let before = self.change_attachment(number, change_set, |known| *known = row)?;
            self.update_attachment_index(member, before, number, false);
            self.update_attachment_index(member, incarnation, number, true);
            return Ok(());
        }
        let number = self.attachment_numbers.allocate();
        producer.attachments.insert(member, number);
        change_set.invalidations.producers.push(producer_number);
        self.update_attachment_index(member, row.incarnation, number, true);
        change_set.insert(&Row::Attachment(number, row.clone()))?;
        self.by_origin.extend(origin_entry(number, &row));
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
        at: Close,
        change_set: &mut ChangeSet,
    ) -> Result<()> {
        let Some(number) = self.attachment_of(member, producer) else {
            return Ok(());
        };
        // Dropping an absent attachment ends no session, and so is no evidence that the nsqd has stopped.
        let was_present = self.is_present(number);
        self.end_attachment(number, change_set)?;
        match self.producers_by_id.get(producer).copied() {
            Some(number) if was_present => self.record_session_end(number, at, change_set),
            _ => Ok(()),
        }
    }

    /// Records the end of a producer's last session at a member, unless a later end is known.
    pub(super) fn record_session_end(
        &mut self,
        producer: ProducerNumber,
        at: Close,
        change_set: &mut ChangeSet,
    ) -> Result<()> {
        let known = expect_entry(&self.producers, &producer, "producer")?;
        let ended = known.row.ended.map_or(at, |ended| ended.max(at));
        change_set.invalidations.session_ended = true;
        self.set_ended(producer, Some(ended), change_set)
    }

    /// Ends an attachment, and removes as many of its claims as this step allows.
    pub(super) fn end_attachment(
        &mut self,
        number: AttachmentNumber,
        change_set: &mut ChangeSet,
    ) -> Result<()> {
        self.set_vacant(number, None, change_set)?;
        let incarnation =
            self.change_attachment(number, change_set, |row| row.is_leaving = true)?;
        let row = &expect_entry(&self.attachments, &number, "attachment")?.row;
        let (member, producer) = (row.member, row.producer);
        self.update_attachment_index(member, incarnation, number, false);
        let producer = expect_entry_mut(&mut self.producers, &producer, "producer")?;
        let counted = producer.attachments.remove(&member);
        debug_assert!(
            counted == Some(number),
            "attachment {number} ends and was not live"
        );
        producer.leaving_count += 1;
        let first = self.leaving.insert(number);
        debug_assert!(first, "attachment {number} ends twice");
        self.sweep_attachment(number, change_set)
    }

    /// Removes a bounded number of claims of ended attachments and of released topics.
    pub(super) fn sweep(&mut self, change_set: &mut ChangeSet) -> Result<()> {
        while change_set.has_budget() {
            if let Some(number) = self.leaving.first().copied() {
                self.sweep_attachment(number, change_set)?;
            } else if let Some((topic, number)) = self.releasing.first().cloned() {
                self.release_topic(number, &topic, change_set)?;
            } else if let Some(number) = self.attachment_of_removed_member() {
                self.end_attachment(number, change_set)?;
            } else {
                break;
            }
        }
        Ok(())
    }

    fn sweep_attachment(
        &mut self,
        number: AttachmentNumber,
        change_set: &mut ChangeSet,
    ) -> Result<()> {
        while let Some(topic) = self.first_topic(number) {
            if !change_set.has_budget() {
                // The attachment stays in `leaving`, where the next sweep finds it.
                return Ok(());
            }
            self.release_topic(number, &topic, change_set)?;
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
            attachment.row.is_leaving,
            "attachment {number} is swept while it is live"
        );
        self.attachment_numbers.release(number);
        let producer = attachment.row.producer;
        change_set.remove(&Row::Attachment(number, attachment.row))?;
        let known = expect_entry_mut(&mut self.producers, &producer, "producer")?;
        known.leaving_count = known.leaving_count.checked_sub(1).ok_or_else(|| {
            Error::invariant(format!(
                "more attachments of producer {producer} are swept than have ended"
            ))
        })?;
        self.remove_producer_if_unused(producer, change_set)
    }

    fn first_topic(&self, number: AttachmentNumber) -> Option<Arc<str>> {
        self.attachments.get(&number)?.topics.first().cloned()
    }

    fn get_or_create_producer(
        &mut self,
        id: &ProducerId,
        change_set: &mut ChangeSet,
    ) -> Result<ProducerNumber> {
        if let Some(number) = self.producers_by_id.get(id) {
            return Ok(*number);
        }
        let number = self.producer_numbers.allocate();
        let row = ProducerRow {
            id: id.clone(),
            ended: None,
        };
        change_set.insert(&Row::Producer(number, row.clone()))?;
        self.producers_by_id.insert(id.clone(), number);
        let replaced = self.producers.insert(number, Producer::new(row));
        debug_assert!(replaced.is_none(), "producer number {number} was not free");
        Ok(number)
    }

    pub(super) fn set_ended(
        &mut self,
        number: ProducerNumber,
        ended: Option<Close>,
        change_set: &mut ChangeSet,
    ) -> Result<()> {
        let producer = expect_entry_mut(&mut self.producers, &number, "producer")?;
        // Without live attachments, there is nothing left to expire.
        let ended = ended.filter(|_| !producer.attachments.is_empty());
        if producer.row.ended == ended {
            return Ok(());
        }
        if [producer.row.ended, ended].contains(&Some(Close::Adopted)) {
            // That close hides the absent attachments.
            change_set.invalidations.producers.push(number);
        }
        let old = producer.row.clone();
        producer.row.ended = ended;
        change_set.replace(
            &Row::Producer(number, old),
            &Row::Producer(number, producer.row.clone()),
        )
    }

    fn remove_producer_if_unused(
        &mut self,
        number: ProducerNumber,
        change_set: &mut ChangeSet,
    ) -> Result<()> {
        let producer = expect_entry(&self.producers, &number, "producer")?;
        // A leaving attachment still refers to the producer's number, which must not be reused yet.
        if !producer.attachments.is_empty() || producer.leaving_count > 0 {
            return Ok(());
        }
        if let Some(producer) = self.producers.remove(&number) {
            let indexed = self.producers_by_id.remove(&producer.row.id);
            debug_assert!(
                indexed == Some(number),
                "producer {number} was not indexed by its address"
            );
            self.producer_numbers.release(number);
            change_set.remove(&Row::Producer(number, producer.row))?;
        }
        Ok(())
    }

    /// Changes an attachment's row. Returns its previous incarnation, with which the caller updates the index.
    pub(super) fn change_attachment(
        &mut self,
        number: AttachmentNumber,
        change_set: &mut ChangeSet,
        change: impl FnOnce(&mut AttachmentRow),
    ) -> Result<u64> {
        let attachment = expect_entry_mut(&mut self.attachments, &number, "attachment")?;
        let old = attachment.row.clone();
        change(&mut attachment.row);
        let (before, new) = (old.incarnation, attachment.row.clone());
        debug_assert!(
            (old.member, old.producer) == (new.member, new.producer),
            "attachment {number} changes its producer or member"
        );
        debug_assert!(!old.is_leaving, "attachment {number} changes after its end");
        if old != new {
            if let Some(entry) = origin_entry(number, &old) {
                self.by_origin.remove(&entry);
            }
            self.by_origin.extend(origin_entry(number, &new));
            change_set.invalidations.producers.push(new.producer);
            change_set.replace(&Row::Attachment(number, old), &Row::Attachment(number, new))?;
        }
        Ok(before)
    }
}

/// An attachment's entry in the index by origin, if it has one.
pub(super) fn origin_entry(
    number: AttachmentNumber,
    row: &AttachmentRow,
) -> Option<(HttpOrigin, AttachmentNumber)> {
    let origin = HttpOrigin::new(&row.remote_address, row.info.http_port)?;
    (!row.is_leaving).then_some((origin, number))
}

/// Allocates the smallest free number. Its time and memory depend on how many numbers are allocated, not on the largest
/// one, which may be huge in a forged snapshot.
#[derive(Debug, Default)]
pub(super) struct NumberPool {
    /// The free ranges below `next`, as start and exclusive end. No two touch each other or `next`, so the state
    /// depends only on which numbers are allocated.
    free_ranges: BTreeMap<u32, u32>,
    next: u32,
}

impl NumberPool {
    /// A pool in which these numbers, given in ascending order, are allocated.
    pub(super) fn with_allocated(taken: impl Iterator<Item = u32>) -> Self {
        let mut pool = NumberPool::default();
        for number in taken {
            debug_assert!(number >= pool.next, "taken numbers are out of order");
            if pool.next < number {
                pool.free_ranges.insert(pool.next, number);
            }
            pool.next = number.saturating_add(1);
        }
        pool
    }

    pub(super) fn allocate(&mut self) -> u32 {
        let Some((number, end)) = self.free_ranges.pop_first() else {
            let number = self.next;
            self.next = self.next.saturating_add(1);
            return number;
        };
        if number + 1 < end {
            self.free_ranges.insert(number + 1, end);
        }
        number
    }

    fn release(&mut self, number: u32) {
        let before = self
            .free_ranges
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
        let end = self.free_ranges.remove(&end).unwrap_or(end);
        if end == self.next {
            self.free_ranges.remove(&start);
            self.next = start;
        } else {
            self.free_ranges.insert(start, end);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_smallest_free_number_comes_first() {
        let mut pool = NumberPool::default();
        assert_eq!(
            [pool.allocate(), pool.allocate(), pool.allocate()],
            [0, 1, 2]
        );
        pool.release(0);
        pool.release(2);
        let loaded = NumberPool::with_allocated([1].into_iter());
        assert_eq!(format!("{pool:?}"), format!("{loaded:?}"));
        assert_eq!(
            [pool.allocate(), pool.allocate(), pool.allocate()],
            [0, 2, 3]
        );
    }

    #[test]
    fn the_state_depends_only_on_which_numbers_are_allocated() {
        const LARGEST: u32 = 5;
        // Every set of allocated numbers, reached by releasing the others in two orders.
        for taken in 0..1 << (LARGEST + 1) {
            let is_taken = |number: &u32| taken & (1 << number) != 0;
            let loaded = NumberPool::with_allocated((0..=LARGEST).filter(is_taken));
            let given_back = (0..=LARGEST).filter(|number| !is_taken(number));
            let orders: [Vec<u32>; 2] = [given_back.clone().collect(), given_back.rev().collect()];
            for order in orders {
                let mut pool = NumberPool::with_allocated(0..=LARGEST);
                order.iter().for_each(|number| pool.release(*number));
                assert_eq!(format!("{pool:?}"), format!("{loaded:?}"), "{order:?}");
                let again: Vec<u32> = order.iter().map(|_| pool.allocate()).collect();
                assert!(again.is_sorted() && again.iter().all(|number| order.contains(number)));
            }
        }
    }

    #[test]
    fn a_large_number_costs_no_more_than_a_small_one() {
        let mut pool = NumberPool::with_allocated([u32::MAX - 1].into_iter());
        assert_eq!(pool.free_ranges.len(), 1);
        assert_eq!([pool.allocate(), pool.allocate()], [0, 1]);
        pool.release(u32::MAX - 1);
        assert_eq!((pool.free_ranges.len(), pool.next), (0, 2));
    }
}
