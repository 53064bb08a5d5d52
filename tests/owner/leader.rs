//! Simulates the events that the leader proposes itself, for absent members and expired claims. Follows the rules of
//! the failure detector and of expiry in the crate `raft`, in virtual time.

use std::collections::{BTreeMap, BTreeSet};

use raftlookupd_raft::storage::event::Event;
use raftlookupd_raft::storage::registry::db::RegistrationDb;
use raftlookupd_raft::storage::registry::values::{MemberId, UnixMillis};

/// Time without a keep-alive after which a member is away.
pub const AWAY_AFTER: u64 = 3_000;

/// Minimum time before a member is recorded as away again.
const AGAIN: u64 = 3_000;

/// Time for a producer to attach again.
pub const GRACE: u64 = 45_000;

/// Number of rows read at once.
const PAGE: usize = 1000;

/// The leader's view of the other members.
#[derive(Debug, Default)]
pub struct Leading {
    since: u64,
    /// When this member last heard from the previous leader.
    led_before: Option<u64>,
    heard: BTreeMap<MemberId, u64>,
    recorded: BTreeMap<MemberId, u64>,
}

impl Leading {
    pub fn new(since: u64, led_before: Option<u64>) -> Self {
        Leading {
            since,
            led_before,
            ..Leading::default()
        }
    }

    pub fn hears(&mut self, member: MemberId, at: u64) {
        let heard = self.heard.entry(member).or_insert(at);
        *heard = at.max(*heard);
    }

    /// Returns the events for absent members, and for removed ones.
    pub fn judge(
        &mut self,
        now: u64,
        clock: UnixMillis,
        membership: &BTreeSet<MemberId>,
        me: MemberId,
        db: &RegistrationDb,
    ) -> Vec<Event> {
        let mut events = Vec::new();
        for member in membership.iter().copied().filter(|member| *member != me) {
            let heard = self
                .heard
                .get(&member)
                .copied()
                .max(self.led_before)
                .unwrap_or(self.since);
            let quiet = now - heard.max(self.since) > AWAY_AFTER;
            let recorded = self.recorded.get(&member);
            let again = recorded.is_some_and(|at| now - at < AGAIN);
            let settled = db.member(member).is_none_or(|row| row.away.is_some());
            if settled || !quiet || again {
                continue;
            }
            self.recorded.insert(member, now);
            let last_heard = clock.saturating_sub(now - heard);
            events.push(Event::Away {
                member,
                last_heard,
                at: clock,
            });
        }
        let gone = db.present_members().filter(|id| !membership.contains(id));
        events.extend(gone.map(|member| Event::RemoveMember { member }));
        events
    }
}

/// Returns the events that expire claims: for names, and for producers whose last session ended at or before this time.
pub fn expired(db: &RegistrationDb, until: UnixMillis) -> Vec<Event> {
    if !db.has_absent_attachments() {
        return Vec::new();
    }
    let (names, _) = db.expirable_names(None, PAGE);
    let names = names.into_iter().map(|found| Event::ExpireName {
        producer: found.producer,
        topic: found.name.0.to_string(),
        channel: found.name.1.as_deref().map(String::from),
        released: found.released,
    });
    let (producers, _) = db.expirable(until, None, PAGE);
    let producers = producers
        .into_iter()
        .map(|(producer, ended)| Event::Expire { producer, ended });
    names.chain(producers).collect()
}
