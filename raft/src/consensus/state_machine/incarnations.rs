//! Begins a new incarnation of this member whenever the registry no longer continues what its sessions have recorded.

use raftlookupd_storage::Result;
use raftlookupd_storage::event::{MemberBatch, Proposal};
use raftlookupd_storage::registry::db::RegistrationDb;
use raftlookupd_storage::registry::values::MemberId;

use super::StateMachine;
use crate::cluster_state::identity::IncarnationCounter;
use crate::consensus::blocking::block_in_place;
use crate::consensus::registry_state::RegistryState;
use crate::owner::SharedOwner;

/// The sessions of this member, and its incarnation, which advances when a snapshot is installed.
pub(super) struct LocalSessions {
    pub(super) member: MemberId,
    pub(super) owner: SharedOwner,
    pub(super) incarnation: IncarnationCounter,
}

impl LocalSessions {
    /// Ends the sessions, and abandons the batch in flight.
    fn advance_incarnation(&mut self, state: &RegistryState) -> Result<()> {
        let recorded = state.read(|db| incarnation_of(db, self.member));
        let next = block_in_place(|| self.incarnation.advance(recorded))?;
        let mut owner = self.owner.lock();
        state.read(|db| owner.on_replaced(self.member, next, db));
        drop(owner);
        self.incarnation.publish();
        Ok(())
    }
}

impl StateMachine {
    /// Starts to notify this owner of applied events.
    pub(crate) fn attach_owner(
        &mut self,
        member: MemberId,
        owner: SharedOwner,
        incarnation: IncarnationCounter,
    ) {
        let now = *incarnation.subscribe().borrow();
        let mut locked = owner.lock();
        self.state.read(|db| locked.on_loaded(member, now, db));
        drop(locked);
        self.sessions = Some(LocalSessions {
            member,
            owner,
            incarnation,
        });
    }

    /// Begins a new incarnation if the registry has recorded a later incarnation of this member, or the same one from
    /// another process. That happens if the data path was restored from an older copy, and no peer with a newer record
    /// was there to detect the rollback.
    pub(super) fn advance_incarnation_if_stale(&mut self) -> Result<()> {
        let Some(sessions) = &mut self.sessions else {
            return Ok(());
        };
        let recorded = self.state.read(|db| incarnation_of(db, sessions.member));
        let current = sessions.incarnation.current();
        if recorded < current
            || (recorded == current && self.state.batches().has_sent_under(current))
        {
            return Ok(());
        }
        sessions.advance_incarnation(&self.state)
    }

    /// Begins a new incarnation if a proposal has a batch of the current one that this process has not sent. That must
    /// happen before the batch is applied, or the owner would take it for its own batch with that number.
    pub(super) fn advance_incarnation_if_reused(&mut self, proposal: &Proposal) -> Result<()> {
        let Some(sessions) = &mut self.sessions else {
            return Ok(());
        };
        let own = (sessions.member, sessions.incarnation.current());
        let is_foreign = |batch: &MemberBatch| {
            (batch.member, batch.incarnation) == own && !self.state.batches().has_sent(batch)
        };
        if !proposal.batches.iter().any(is_foreign) {
            return Ok(());
        }
        tracing::warn!(
            "the log has changes of this member that this process has not made: closing the connections of its nsqds, which will register again"
        );
        sessions.advance_incarnation(&self.state)
    }

    /// Stores the incarnation that begins when this registry replaces the current one. It can be repeated after a failure.
    pub(super) fn store_next_incarnation(&mut self, db: &RegistrationDb) -> Result<()> {
        if let Some(sessions) = &mut self.sessions {
            let recorded = incarnation_of(db, sessions.member);
            sessions.incarnation.advance(recorded)?;
        }
        Ok(())
    }

    /// Replaces the registry, after [`store_next_incarnation`](Self::store_next_incarnation). Returns the old one, which
    /// takes a while to free.
    pub(super) fn replace_registry(&mut self, db: RegistrationDb) -> RegistrationDb {
        let swap_in = |db| self.state.write(|current| current.replace(db));
        let Some(sessions) = &mut self.sessions else {
            return swap_in(db);
        };
        let (member, next) = (sessions.member, sessions.incarnation.current());
        let mut owner = sessions.owner.lock();
        let replaced = swap_in(db);
        self.state.read(|db| owner.on_replaced(member, next, db));
        drop(owner);
        sessions.incarnation.publish();
        replaced
    }
}

fn incarnation_of(db: &RegistrationDb, member: MemberId) -> u64 {
    db.member(member).map_or(0, |row| row.incarnation)
}
