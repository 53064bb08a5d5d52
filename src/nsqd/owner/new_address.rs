//! Keeps a member that may run on a copy of a data path from listing the original's nsqds. PURE.
//!
//! A member that announces another V1 address than before has either moved, or runs on a plain copy, such as a clone of
//! production's volume for staging. Until that is settled, its responses list only the nsqds that are connected to it.
//!
//! | situation | the member |
//! |---|---|
//! | it meets a process that it knew at its former address | has moved, and is an ordinary restarted member |
//! | its registry is not current, or there is no quorum | waits, because the log can have further nsqds |
//! | otherwise | examines all nsqds again and again, and is settled by a pass that keeps each of them |
//!
//! A process that it has only known at the new address proves nothing, because that may be a copy too.
//!
//! | an nsqd of the registry | is |
//! |---|---|
//! | has a session here | kept |
//! | has connected to the running process of a present member | kept |
//! | is attached to another present member | waited for, because that member's absence or restart may not be recorded yet |
//! | the same, after a whole grace period | kept, because that member's clock may differ |
//! | has a close for which the leader will expire it, or a change of it is undecided here | waited for |
//! | otherwise | closed, so that the leader expires it |
//!
//! Only the member of an attachment can record a close. For the nsqd of another member, this one therefore records an
//! attachment from [`NO_CONNECTION`] together with its end.

use raftlookupd_raft::owner::{PeerProcesses, StartTimes};
use raftlookupd_raft::storage::event::{Event, NO_CONNECTION};
use raftlookupd_raft::storage::registry::db::{OwnedProducer, RegistrationDb};
use raftlookupd_raft::storage::registry::rows::ProducerNumber;
use raftlookupd_raft::storage::registry::values::{ProducerId, UnixMillis};

use super::grace_period::GracePeriod;
use super::producer::event_size;
use super::{LocalMember, Owner};

/// Number of nsqds that one tick examines, and that one batch closes at most.
const MAX_NSQDS_PER_TICK: usize = 256;

/// A process accepts nsqds a moment before it chooses the boot id that has the time of its start.
const START_TOLERANCE_MS: UnixMillis = 1_000;

/// A new address that is not settled.
#[derive(Debug)]
pub(super) struct NewAddress {
    /// The processes that this member knew at its former address.
    former_peers: StartTimes,
    peers: PeerProcesses,
    /// Counts the time in which the leader could have recorded the absences and restarts of the other members.
    grace: GracePeriod,
    is_past_grace_period: bool,
    /// The last nsqd that this pass has examined.
    cursor: Option<ProducerNumber>,
    has_kept_all: bool,
    /// The nsqds for the next batch.
    to_close: Vec<OwnedProducer>,
    /// The incarnation and the sequence number of the last batch with closes.
    last_batch: (u64, u64),
}

/// The second table at the top of this file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Treatment {
    Keep,
    Wait,
    Close,
}

impl Owner {
    /// Makes responses list only the nsqds that are connected to this member, until its new address is settled.
    pub fn begin_at_new_address(&mut self, former_peers: StartTimes) {
        self.new_address = Some(NewAddress {
            former_peers,
            peers: PeerProcesses::default(),
            grace: GracePeriod::default(),
            is_past_grace_period: false,
            cursor: None,
            has_kept_all: true,
            to_close: Vec::new(),
            last_batch: (0, 0),
        });
        self.address_revision += 1;
    }

    /// Whether the registry may have the nsqds of another installation, because a new address is not settled.
    pub fn may_be_copy(&self) -> bool {
        self.new_address.is_some()
    }

    /// Tells a member that [may be a copy](Self::may_be_copy) which processes of the other members it has reached.
    pub fn observe_peers(&mut self, peers: PeerProcesses) {
        let Some(address) = &mut self.new_address else {
            return;
        };
        if !peers.kept_running.is_disjoint(&address.former_peers) {
            self.settle_new_address();
        } else {
            address.peers = peers;
        }
    }

    fn settle_new_address(&mut self) {
        self.new_address = None;
        self.address_revision += 1;
    }

    /// Examines the next page of nsqds.
    pub(super) fn examine_nsqds_of_copy(
        &mut self,
        local: LocalMember,
        db: &RegistrationDb,
        has_quorum: bool,
    ) {
        let Some(address) = &mut self.new_address else {
            return;
        };
        // The first batch of this incarnation follows everything that the original has written.
        let is_current = has_quorum && local.is_first_batch_applied(db);
        let grace = address.grace.check(self.now.monotonic, is_current);
        address.is_past_grace_period = grace.is_some();
        // Closing an nsqd twice would void the expiry that the leader has proposed for the first close.
        let are_closes_applied = address.to_close.is_empty()
            && db
                .member(local.member)
                .is_some_and(|row| (row.incarnation, row.sequence) >= address.last_batch);
        if !is_current || !are_closes_applied {
            return;
        }
        let (page, next) = db.producers_after(address.cursor, None, MAX_NSQDS_PER_TICK);
        let treatments = Vec::from_iter(page.iter().map(|nsqd| self.treatment(&nsqd.id, db)));
        let Some(address) = &mut self.new_address else {
            return;
        };
        address.cursor = next;
        for (nsqd, treatment) in page.into_iter().zip(treatments) {
            address.has_kept_all &= treatment == Treatment::Keep;
            if treatment == Treatment::Close {
                address.to_close.push(nsqd);
            }
        }
        if next.is_none() && std::mem::replace(&mut address.has_kept_all, true) {
            self.settle_new_address();
        }
    }

    fn treatment(&self, id: &ProducerId, db: &RegistrationDb) -> Treatment {
        let known = self.producers.get(id);
        let Some(address) = &self.new_address else {
            return Treatment::Keep;
        };
        if known.is_some_and(|known| known.lifecycle.has_sessions()) {
            return Treatment::Keep;
        }
        let mut is_attached = false;
        for (member, at) in db.present_connections(id) {
            let started_at = address.peers.started_at.get(&member);
            if address.is_past_grace_period
                || started_at.is_some_and(|start| at.saturating_add(START_TOLERANCE_MS) >= *start)
            {
                return Treatment::Keep;
            }
            is_attached = true;
        }
        let is_undecided = known.is_some_and(|known| !known.undecided.is_empty());
        if is_attached || is_undecided || db.is_expirable(id) {
            Treatment::Wait
        } else {
            Treatment::Close
        }
    }

    pub(super) fn has_nsqds_to_close(&self) -> bool {
        let address = self.new_address.as_ref();
        address.is_some_and(|address| !address.to_close.is_empty())
    }

    /// Returns the closes for a batch that has room for about this many more bytes. The next pass finds those that do
    /// not fit.
    pub(super) fn propose_closes(
        &mut self,
        local: LocalMember,
        sequence: u64,
        mut room: usize,
        db: &RegistrationDb,
    ) -> Vec<Event> {
        let due = self.new_address.as_mut().map(|it| &mut it.to_close);
        let due = due.map(std::mem::take).unwrap_or_default();
        let (mut events, at) = (Vec::new(), self.now.cluster);
        for nsqd in due {
            // The nsqd may have connected since it was examined.
            if room == 0 || self.treatment(&nsqd.id, db) != Treatment::Close {
                continue;
            }
            let (producer, first) = (nsqd.id, events.len());
            if db.recorded_attachment(local.member, &producer).is_some() {
                events.push(Event::Vacate {
                    producer,
                    at: at.into(),
                });
            } else if !self.batches.was_removals_only() {
                events.push(Event::Attach {
                    producer: producer.clone(),
                    remote_address: NO_CONNECTION.into(),
                    info: nsqd.info,
                    at,
                });
                events.push(Event::Detach {
                    producer,
                    at: at.into(),
                });
            }
            room = room.saturating_sub(events.iter().skip(first).map(event_size).sum());
        }
        if let Some(address) = self.new_address.as_mut().filter(|_| !events.is_empty()) {
            address.last_batch = (local.incarnation, sequence);
        }
        events
    }
}
