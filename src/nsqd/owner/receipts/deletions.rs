//! Decides whether a deletion has to wait for this member, with `--nsqd-ack=receipt`. PURE.
//!
//! A REGISTER that is committed after a deletion brings the name back for good. So a deletion at any member waits for
//! the REGISTERs of its name that already have their response here.

use std::sync::Arc;
use std::time::Duration;

use raftlookupd_raft::storage::registry::db::SharedRegistrationKey;

use crate::config::NsqdAck;
use crate::nsqd::owner::Owner;

/// A member whose changes have not advanced for this long holds up no deletion. The cluster replaces a leader whose disk
/// hangs in less time, so the fault is this member's own.
const NO_PROGRESS_TIMEOUT: Duration = Duration::from_secs(5);

impl Owner {
    /// See [`SessionOwner::undecided_registers`](raftlookupd_raft::owner::SessionOwner::undecided_registers).
    pub fn undecided_registers(
        &self,
        topic: &str,
        channel: Option<&str>,
        through: u64,
    ) -> Option<u64> {
        if self.settings.nsqd_ack != NsqdAck::Receipt {
            // A REGISTER gets `OK` only after its commit, so none that has an `OK` can follow the deletion.
            return None;
        }
        if self.is_stalled_for(NO_PROGRESS_TIMEOUT) {
            // Waiting would let one ill member block the deletions of the whole cluster.
            return None;
        }
        if self.is_restoring(topic, channel) {
            // That claim has no number, so it counts as earlier than the deletion.
            return Some(through.min(self.sessions.last_register()));
        }
        let topic = Arc::from(topic);
        let would_return = |(other_topic, other_channel): &SharedRegistrationKey| {
            *other_topic == topic && (channel.is_none() || other_channel.as_deref() == channel)
        };
        self.uncommitted_registers()
            .chain(self.pending_registers(&topic))
            .any(|(name, number)| number <= through && would_return(name))
            .then_some(through.min(self.sessions.last_register()))
    }

    /// Whether the name may be about to be claimed again, after another member's event has removed it.
    fn is_restoring(&self, topic: &str, channel: Option<&str>) -> bool {
        self.changing_producers().any(|(id, producer)| {
            producer.remote_removals.needs_restore()
                && !producer.remote_removals.is_attachment_removed()
                && producer.is_reconciling()
                && self.is_wanted(id, topic, channel)
        })
    }

    /// The names of a topic that are pending and still have to be committed, each with the number of its REGISTER.
    fn pending_registers<'a>(
        &'a self,
        topic: &'a Arc<str>,
    ) -> impl Iterator<Item = (&'a SharedRegistrationKey, u64)> {
        // If only this member's disk hangs, names stay pending although they are committed, and ahead of the deletion.
        let committed = self.batches.pending_claims(topic);
        // The producer need not be pending: a name that is recorded already would also be claimed again after the deletion.
        let wanted = self
            .sessions
            .with_pending_names()
            .map(|(_, session)| session)
            .filter(|session| session.pending.contains(topic, None))
            // Nothing is proposed for a removed attachment before the nsqd's next command, which may never come.
            .filter(|session| {
                let producer = self.producers.get(&session.producer);
                producer.is_some_and(|known| !known.remote_removals.is_attachment_removed())
            })
            .flat_map(|session| {
                session
                    .unconfirmed_registers(topic)
                    .map(|register| (&session.producer, register))
            })
            .filter(move |(id, (name, number))| {
                committed.get(&((*id).clone(), (*name).clone())) < Some(number)
            })
            .map(|(_, register)| register);
        // An orphan has lost its number, and counts as early. A member that is not applying entries creates none.
        let orphans = self
            .outage
            .orphans()
            .after(None, Some(topic))
            .take_while(|_| !self.batches.is_oldest_pending())
            .map(|name| (name, 0));
        wanted.chain(orphans)
    }
}
