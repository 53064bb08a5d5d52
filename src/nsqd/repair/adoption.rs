//! *Adopts* an nsqd whose members are all away: adds this member to the nsqd's list of lookupds.
//!
//! nsqd cannot learn the other members by itself, but it lets anybody change that list. The members take turns, so they
//! need no agreement, and a member that an nsqd cannot reach leaves it to the next.
//!
//! - `candidates` decides when this member tries which nsqd, and remembers the adoptions. PURE.
//! - `addresses` decides which address a member adds, and whether a list names a member. PURE.
//! - `attempt` visits one nsqd.
//!
//! This file shows `candidates` the registry once a second.
//!
//! # Invariants
//! - A member adds its address only while none of the nsqd's members is present.
//! - It changes only a list that names an absent member which this process has met. So it bypasses no load balancer, and
//!   leaves the nsqds of another installation alone, also if it runs on a copy of that installation's data.
//! - It removes nothing but the address that it has just added.

mod addresses;
mod attempt;
mod candidates;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use raftlookupd_raft::storage::registry::db::{
    RegistrationDb, Stranded, StrandedCursor, StrandedGroup,
};
use raftlookupd_raft::storage::registry::values::{MemberId, ProducerId};
use tokio::task::{JoinSet, yield_now};
use tokio::time::{MissedTickBehavior, interval};

use super::environment::Environment;
use super::{ChannelRepair, Target, resume_panic};
use addresses::is_replaceable;
pub(super) use candidates::Candidates;
use candidates::{Attachments, Attempt, ClusterView, Status};

const SCAN_INTERVAL: Duration = Duration::from_secs(1);

/// How many nsqds are examined before other tasks get their turn.
const NSQDS_PER_STEP: usize = 256;

impl<E: Environment> ChannelRepair<E> {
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

    /// Returns `None` if the registry has not loaded.
    async fn scan(&self) -> Option<()> {
        let environment = &self.environment;
        let (mut cursor, mut stranded) = (StrandedCursor::default(), Vec::new());
        while !environment.read_registry(|db| db.find_stranded(&mut cursor, &mut stranded))? {
            yield_now().await;
        }
        let known = self.candidates.lock().ids();
        // This is all that a healthy day costs.
        if stranded.is_empty() && known.is_empty() {
            return Some(());
        }
        let cluster = self.view_cluster(!stranded.is_empty()).await?;
        stranded.retain(|id| known.binary_search(id).is_err());
        for (count, id) in (1..).zip(known.into_iter().chain(stranded)) {
            let attachments = environment.read_registry(|db| attachments_of(&id, db))?;
            self.candidates
                .lock()
                .observe(self.now(), id, attachments, &cluster);
            if count % NSQDS_PER_STEP == 0 {
                yield_now().await;
            }
        }
        Some(())
    }

    async fn view_cluster(&self, has_stranded: bool) -> Option<ClusterView> {
        let environment = &self.environment;
        // Only the time in which nsqds are stranded depends on it, and each attempt confirms the registry again.
        let has_quorum = !has_stranded || environment.confirm_registry(SCAN_INTERVAL).await;
        let mut cluster = ClusterView {
            this_member: environment.member_and_time()?.0,
            has_quorum,
            ..ClusterView::default()
        };
        let members = environment.members();
        for member in &members {
            let is_away = |db: &RegistrationDb| {
                let row = db.member(member.id).filter(|row| !row.removed)?;
                Some(row.away.is_some())
            };
            match environment.read_registry(is_away)? {
                Some(false) => cluster.present.push(member.id),
                Some(true) => cluster.away.push(member.id),
                None => {}
            }
            cluster
                .replaceable
                .extend(is_replaceable(member, &members).then_some(member.id));
        }
        cluster.present.sort_unstable();
        Some(cluster)
    }

    /// Returns the adopted nsqds whose own members are all away. Adds those to `stranded` that have lost their adopter by
    /// restarting, because the registry has forgotten them.
    pub(crate) fn report_adoptions(&self, stranded: &mut Stranded) -> StrandedGroup {
        let mut adopted = StrandedGroup::default();
        for (id, status, own_members) in self.candidates.lock().statuses() {
            match status {
                Status::Adopted => adopted.add(id, own_members),
                Status::Lost => stranded.hidden.add(id, own_members),
                Status::Stranded | Status::Gone | Status::Returned => {}
            }
        }
        adopted
    }

    /// For each nsqd that still has an adopter's address, the members that it had before.
    pub(crate) fn adopted_from(&self) -> BTreeMap<ProducerId, Vec<MemberId>> {
        let candidates = self.candidates.lock();
        let adopted = candidates
            .statuses()
            .filter(|(_, status, _)| matches!(status, Status::Adopted | Status::Returned));
        adopted
            .map(|(id, _, own)| (id.clone(), own.collect()))
            .collect()
    }
}

fn attachments_of(id: &ProducerId, db: &RegistrationDb) -> Attachments {
    let newest = db.attachment_rows(id).max_by_key(|row| row.at);
    Attachments {
        members: db
            .attachment_rows(id)
            .map(|row| (row.member, row.at))
            .collect(),
        newest: newest.map(|row| {
            (
                row.member,
                Target::new(id, &row.info, &row.remote_address, None),
            )
        }),
    }
}
