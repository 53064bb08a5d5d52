//! Finds the *stranded* nsqds: those whose members are all away.
//!
//! Such an nsqd cannot register new topics, and lookups omit it once its members have been away for too long. The
//! registry does not know whether it still runs.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};

use super::queries::MAX_COUNTED_PER_STEP;
use super::{Producer, QueryContext, RegistrationDb};
use crate::registry::rows::{AttachmentRow, ProducerNumber};
use crate::registry::values::{MemberId, ProducerId};

/// The number of nsqds that a group names.
const MAX_EXAMPLES: usize = 10;

/// The stranded nsqds.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Stranded {
    /// The nsqds that lookups still return.
    pub listed: StrandedGroup,
    /// The nsqds that lookups omit.
    pub hidden: StrandedGroup,
}

impl Stranded {
    /// The number of stranded nsqds, listed or hidden, that were connected to a member.
    pub fn count_at(&self, member: MemberId) -> usize {
        self.listed.count_at(member) + self.hidden.count_at(member)
    }
}

/// Either the listed or the hidden ones of the stranded nsqds.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StrandedGroup {
    /// The number of nsqds.
    pub count: usize,
    /// The first few of them.
    pub examples: Vec<ProducerId>,
    by_member: BTreeMap<MemberId, usize>,
}

impl StrandedGroup {
    /// The number of these nsqds that were connected to a member.
    pub fn count_at(&self, member: MemberId) -> usize {
        self.by_member.get(&member).copied().unwrap_or(0)
    }

    /// Adds an nsqd that was connected to these members.
    pub fn add(&mut self, id: &ProducerId, members: impl Iterator<Item = MemberId>) {
        self.count += 1;
        if self.examples.len() < MAX_EXAMPLES {
            self.examples.push(id.clone());
        }
        for member in members {
            *self.by_member.entry(member).or_default() += 1;
        }
    }
}

/// The last producer that a search for stranded nsqds has examined.
#[derive(Debug, Default)]
pub struct StrandedCursor(Option<ProducerNumber>);

/// Finds the stranded nsqds in steps of bounded work. The registry may change between the steps.
#[derive(Debug, Default)]
pub struct StrandedScan {
    cursor: StrandedCursor,
    found: Stranded,
}

impl StrandedScan {
    /// Examines some more producers. Returns the result once all are examined, and at once if no member is away.
    pub fn step(&mut self, db: &RegistrationDb, context: QueryContext) -> Option<Stranded> {
        let is_done = db.visit_stranded(&mut self.cursor, |producer| {
            let group = match db.listed_attachments(producer, context).next() {
                Some(_) => &mut self.found.listed,
                None => &mut self.found.hidden,
            };
            group.add(&producer.row.id, producer.attachments.keys().copied());
        });
        is_done.then(|| std::mem::take(&mut self.found))
    }
}

impl RegistrationDb {
    /// Adds some more stranded nsqds to `found`. Returns whether all producers are examined.
    pub fn find_stranded(&self, cursor: &mut StrandedCursor, found: &mut Vec<ProducerId>) -> bool {
        self.visit_stranded(cursor, |producer| found.push(producer.row.id.clone()))
    }

    /// A producer's attachments, also those of members that are away.
    pub fn attachment_rows(&self, id: &ProducerId) -> impl Iterator<Item = &AttachmentRow> {
        self.attachments_of(id)
            .filter_map(|(_, number)| Some(&self.attachments.get(&number)?.row))
    }

    fn visit_stranded(
        &self,
        StrandedCursor(cursor): &mut StrandedCursor,
        mut visit: impl FnMut(&Producer),
    ) -> bool {
        if self.no_member_is_away() {
            return true;
        }
        let mut producers = self
            .producers
            .range((cursor.map_or(Unbounded, Excluded), Unbounded));
        for (number, producer) in producers.by_ref().take(MAX_COUNTED_PER_STEP) {
            *cursor = Some(*number);
            if self.is_stranded(producer) {
                visit(producer);
            }
        }
        producers.next().is_none()
    }

    fn is_stranded(&self, producer: &Producer) -> bool {
        let mut members = producer
            .attachments
            .keys()
            .filter_map(|member| self.member(*member))
            // The attachments of a removed member only wait for a sweep.
            .filter(|member| !member.removed)
            .peekable();
        members.peek().is_some() && members.all(|member| member.away.is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::registry::fixture::{Fixture, attach};

    const CONTEXT: QueryContext = QueryContext {
        now: 0,
        tombstone_lifetime_ms: 0,
        away_timeout_ms: 1,
    };

    #[test]
    fn a_large_fleet_is_examined_in_steps_and_only_while_a_member_is_away() {
        let mut fixture = Fixture::with_history();
        let nsqds = MAX_COUNTED_PER_STEP + 1;
        let events = (0..nsqds).map(|number| attach(&format!("h{number}"), 0));
        fixture.apply(1, events.collect());
        let at_once = StrandedScan::default().step(&fixture.db, CONTEXT);
        assert_eq!(at_once, Some(Stranded::default()));

        fixture.away(1, fixture.now);
        let mut scan = StrandedScan::default();
        assert_eq!(scan.step(&fixture.db, CONTEXT), None);
        let listed = scan.step(&fixture.db, CONTEXT).unwrap().listed;
        assert_eq!((listed.count, listed.examples.len()), (nsqds, MAX_EXAMPLES));
    }
}
