//! *Adopts* an nsqd whose members are all away: adds this member to the nsqd's list of lookupds.
//!
//! nsqd cannot learn the other members by itself, but it lets anybody change that list. The members take turns, so they
//! need no agreement, and a member that an nsqd cannot reach leaves it to the next.
//!
//! - `candidates` decides when this member visits which nsqd. PURE.
//! - `addresses` decides which address a member adds, and whether a list names a member. PURE.
//! - `attempt` visits one nsqd, to add this member's address or to withdraw it.
//!
//! This file shows `candidates` the registry once a second. A member remembers only its own additions. If an adopted nsqd
//! restarts, it is the registry that keeps the nsqd stranded: see [`Close::Adopted`].
//!
//! [`Close::Adopted`]: raftlookupd_raft::storage::registry::close::Close::Adopted
//!
//! # Invariants
//! - A member adds its address only while none of the nsqd's members is present, and never while it may run on a copy.
//! - It changes only an nsqd that has the recorded host name, and whose list names an absent member. So it bypasses no load
//!   balancer, and leaves the nsqds of another installation alone.
//! - It removes nothing but the address that it has added to that very process, and that never unlists the nsqd.

mod addresses;
mod attempt;
mod candidates;

use std::sync::Arc;
use std::time::Duration;

use raftlookupd_raft::storage::registry::db::{RegistrationDb, StrandedCursor};
use raftlookupd_raft::storage::registry::values::{MemberId, ProducerId};
use tokio::task::{JoinSet, yield_now};
use tokio::time::{MissedTickBehavior, interval};

use super::environment::Environment;
use super::{Visits, resume_panic};
use addresses::is_behind_balancer;
pub(super) use candidates::Candidates;
use candidates::{Attempt, ClusterView};

const SCAN_INTERVAL: Duration = Duration::from_secs(1);

/// How many nsqds are examined before other tasks get their turn.
const NSQDS_PER_STEP: usize = 256;

impl<E: Environment> Visits<E> {
    /// Adopts nsqds for as long as the member runs.
    pub(super) async fn adopt_nsqds(self: &Arc<Self>) {
        let mut attempts = JoinSet::new();
        let mut scans = interval(SCAN_INTERVAL);
        scans.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                Some(ended) = attempts.join_next() => {
                    resume_panic(ended);
                    self.update(|scheduler, _| scheduler.end_adoption());
                }
                _ = scans.tick() => drop(self.scan().await),
            }
            while let Some(attempt) = self.start_attempt() {
                attempts.spawn(attempt::run(self.clone(), attempt));
            }
        }
    }

    /// Takes the next attempt that is due, if the files that are reserved for visits have room for it.
    fn start_attempt(&self) -> Option<Attempt> {
        let has_due = self.candidates.lock().has_due();
        (has_due && self.update(|scheduler, _| scheduler.start_adoption())).then_some(())?;
        self.candidates.lock().take_due()
    }

    /// Tells the owner what a close means, if this member has changed the nsqd's list.
    pub(super) fn mark_if_adopted(&self, id: &ProducerId) {
        let close = self.candidates.lock().close_of(id);
        if let Some(close) = close {
            self.environment.set_adopter_close(id, close);
        }
    }

    /// Returns `None` if the registry has not loaded.
    async fn scan(&self) -> Option<()> {
        let environment = &self.environment;
        let (mut cursor, mut stranded) = (StrandedCursor::default(), Vec::new());
        while !environment.read_registry(|db| db.find_stranded(&mut cursor, &mut stranded))? {
            yield_now().await;
        }
        let adopted = self.candidates.lock().begin_scan(self.now());
        let (this_member, time) = environment.member_and_time()?;
        // This is all that a healthy day costs.
        if adopted.is_empty() && environment.read_registry(RegistrationDb::no_member_is_away)? {
            return Some(());
        }
        // The nsqds behind a load balancer find another member by themselves.
        let adopts = !self.announces_balancer(this_member);
        environment.set_adopts(adopts);
        if !adopts {
            return Some(());
        }
        let cluster = ClusterView {
            this_member,
            // Only the waiting time depends on it, because each attempt confirms the registry again.
            is_current: (stranded.is_empty() || environment.confirm_registry(SCAN_INTERVAL).await)
                && !environment.read_owner(|owner, _| owner.may_be_copy()),
            present: environment.read_registry(present_members)?,
            time,
        };
        for page in stranded.chunks(NSQDS_PER_STEP) {
            for (id, since) in page {
                self.candidates
                    .lock()
                    .observe_stranded(self.now(), id, *since, &cluster);
            }
            yield_now().await;
        }
        for page in adopted.chunks(NSQDS_PER_STEP) {
            for id in page {
                let (is_registered, returned_at) = environment.read_registry(|db| {
                    let others = db
                        .present_connections(id)
                        .filter(|(member, _)| *member != this_member);
                    (
                        db.first_attached_at(id).is_some(),
                        others.map(|(_, at)| at).max(),
                    )
                })?;
                match returned_at {
                    Some(at) => {
                        self.candidates
                            .lock()
                            .observe_returned(self.now(), id, at, &cluster);
                    }
                    None if !is_registered => self.candidates.lock().forget_addition(id),
                    None => {}
                }
            }
            yield_now().await;
        }
        Some(())
    }

    fn announces_balancer(&self, this_member: MemberId) -> bool {
        let members = self.environment.members();
        let mut own = members.iter().filter(|member| member.id == this_member);
        own.any(|member| is_behind_balancer(member, &members))
    }
}

fn present_members(db: &RegistrationDb) -> Vec<MemberId> {
    let is_present = |id: &MemberId| db.member(*id).is_some_and(|row| row.away.is_none());
    db.current_members().filter(is_present).collect()
}
