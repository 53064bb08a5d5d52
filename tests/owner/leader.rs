//! Simulates the events that the leader proposes itself, for absent members and expired claims. Follows the rules of
//! the failure detector and of expiry in the crate `raft`, in virtual time.

use std::collections::{BTreeMap, BTreeSet};

use raftlookupd_storage::event::Event;
use raftlookupd_storage::registry::db::RegistrationDb;
use raftlookupd_storage::registry::values::{MemberId, UnixMillis};

/// Time without a keep-alive after which a member is away.
pub const AWAY_TIMEOUT_MS: u64 = 3_000;

/// Minimum time before a member is recorded as away again.
const AWAY_RETRY_DELAY_MS: u64 = 3_000;

/// Time for a producer to attach again.
pub const GRACE_PERIOD_MS: u64 = 45_000;

/// Number of rows read at once.
const PAGE_SIZE: usize = 1000;

/// The leader's view of the other members.
#[derive(Debug, Default)]
pub struct FailureDetector {
    leader_since: u64,
    /// When this member last heard from the previous leader.
    last_leader_contact: Option<u64>,
    last_keep_alive: BTreeMap<MemberId, u64>,
    away_proposed_at: BTreeMap<MemberId, u64>,
}

impl FailureDetector {
    pub fn new(leader_since: u64, last_leader_contact: Option<u64>) -> Self {
        FailureDetector {
            leader_since,
            last_leader_contact,
            ..FailureDetector::default()
        }
    }

    pub fn record_keep_alive(&mut self, member: MemberId, at: u64) {
        let last_keep_alive = self.last_keep_alive.entry(member).or_insert(at);
        *last_keep_alive = at.max(*last_keep_alive);
    }

    /// Returns the events for absent members, and for removed ones.
    pub fn absence_events(
        &mut self,
        now: u64,
        clock: UnixMillis,
        membership: &BTreeSet<MemberId>,
        leader_id: MemberId,
        db: &RegistrationDb,
    ) -> Vec<Event> {
        let mut events = Vec::new();
        for member in membership.iter().copied().filter(|id| *id != leader_id) {
            let last_keep_alive = self
                .last_keep_alive
                .get(&member)
                .copied()
                .max(self.last_leader_contact)
                .unwrap_or(self.leader_since);
            let is_silent = now - last_keep_alive.max(self.leader_since) > AWAY_TIMEOUT_MS;
            let away_proposed_at = self.away_proposed_at.get(&member);
            let was_just_proposed =
                away_proposed_at.is_some_and(|at| now - at < AWAY_RETRY_DELAY_MS);
            let is_recorded = db.member(member).is_none_or(|row| row.away.is_some());
            if is_recorded || !is_silent || was_just_proposed {
                continue;
            }
            self.away_proposed_at.insert(member, now);
            let last_heard = clock.saturating_sub(now - last_keep_alive);
            events.push(Event::Away {
                member,
                last_heard,
                at: clock,
            });
        }
        let removed = db.current_members().filter(|id| !membership.contains(id));
        events.extend(removed.map(|member| Event::RemoveMember { member }));
        events
    }
}

/// Returns the events that expire producers and names.
pub fn expiry_events(db: &RegistrationDb) -> Vec<Event> {
    if !db.has_absent_attachments() {
        return Vec::new();
    }
    let (names, _) = db.expirable_names(None, PAGE_SIZE);
    let names = names.into_iter().map(|found| Event::ExpireName {
        producer: found.producer,
        topic: found.name.0.to_string(),
        channel: found.name.1.as_deref().map(String::from),
        released: found.released,
    });
    let (producers, _) = db.expirable_producers(None, PAGE_SIZE);
    let producers = producers
        .into_iter()
        .map(|(producer, ended)| Event::Expire { producer, ended });
    producers.chain(names).collect()
}
