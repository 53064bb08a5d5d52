//! Tests the encodings of the whole crate, and provides a helper for the unit tests.

#[rustfmt::skip] // one line for each value
mod golden_bytes;

use crate::registry::db::{Change, RegistrationDb};
use crate::registry::event::{Event, MemberBatch, Proposal};

/// Applies events as the next batch of member 1.
pub(crate) fn apply(
    db: &mut RegistrationDb,
    events: impl IntoIterator<Item = Event>,
) -> Vec<Change> {
    let batch = MemberBatch {
        member: 1,
        incarnation: 1,
        sequence: db.member(1).map_or(0, |member| member.sequence) + 1,
        at: 0,
        events: events.into_iter().collect(),
    };
    let proposal = Proposal {
        batches: vec![batch],
        leader_events: Vec::new(),
    };
    db.apply(&proposal).unwrap().changes
}
