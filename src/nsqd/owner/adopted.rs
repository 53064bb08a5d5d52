//! Decides whether an nsqd's close counts as that of an adopted nsqd, which stays stranded in the registry. PURE.
//!
//! | what happens | the close is |
//! |---|---|
//! | this member has added its address to the nsqd's lookupds | [`Close::Adopted`] |
//! | the nsqd connects while the registry shows that close, or a late member | the same, because it has been adopted before |
//! | the same, but this member adopts nothing, as behind a load balancer | ordinary |
//! | the nsqd's own session makes this member late | ordinary, because a slow load balancer looks the same |
//! | the nsqd sends a PING, and none of its members is absent | ordinary again, unless this member has yet to withdraw |
//! | this member has withdrawn its address | [`Close::Withdrawn`] |

use raftlookupd_raft::storage::registry::close::Close;
use raftlookupd_raft::storage::registry::db::RegistrationDb;
use raftlookupd_raft::storage::registry::values::ProducerId;

use super::producer::ProducerState;
use super::{LocalMember, Owner};

impl Owner {
    /// Tells the owner whether this member tries to adopt nsqds.
    pub fn set_adopts(&mut self, adopts: bool) {
        self.adopts = adopts;
    }

    /// Sets the close of an nsqd whose lookupds this member has changed.
    pub fn set_adopter_close(&mut self, id: &ProducerId, close: Close) {
        if let Some(producer) = self.producers.get_mut(id) {
            producer.lifecycle.set_adopter_close(Some(close));
        }
    }
}

impl ProducerState {
    /// Keeps an nsqd adopted through its own restarts and those of its adopter.
    pub(super) fn inherit_adoption(
        &mut self,
        id: &ProducerId,
        local: LocalMember,
        db: &RegistrationDb,
    ) {
        // Once this incarnation has attached the nsqd, the late member may be this one.
        let is_attached = || {
            db.recorded_attachment(local.member, id)
                .is_some_and(|known| known.incarnation == local.incarnation)
        };
        if self.lifecycle.adopter_close().is_none()
            && db.has_absent_attachments()
            && !is_attached()
            && db.was_adopted(id)
        {
            self.lifecycle.set_adopter_close(Some(Close::Adopted));
        }
    }

    /// Handles a PING. An adoption ends with its outage, or the nsqd's stop would raise the alert in any later one.
    pub(super) fn check_adoption(&mut self, id: &ProducerId, adopts: bool, db: &RegistrationDb) {
        let close = self.lifecycle.adopter_close();
        let lasts =
            |close: &Close| *close == Close::Adopted && adopts && db.has_absent_attachment(id);
        self.lifecycle.set_adopter_close(close.filter(lasts));
    }
}
