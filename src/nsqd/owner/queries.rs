//! Answers questions about the sessions and the registry, for the other parts of the owner and for its callers. PURE.

use std::sync::Arc;

use raftlookupd_raft::storage::registry::db::{RegistrationDb, SharedRegistrationKey};
use raftlookupd_raft::storage::registry::values::{HttpOrigin, ProducerId, is_ephemeral};

use super::session::Session;
use super::{MonotonicTime, Owner, SessionId};

impl Owner {
    /// Whether a producer has a session at this member, even a silent one.
    pub fn has_session(&self, producer: &ProducerId) -> bool {
        self.sessions_of(producer).next().is_some()
    }

    /// When any session of a producer last sent a PING, or else its IDENTIFY.
    pub fn last_ping(&self, producer: &ProducerId) -> Option<MonotonicTime> {
        self.sessions_of(producer)
            .map(|session| session.last_ping)
            .max()
    }

    /// The remote addresses of a producer's sessions.
    pub fn remote_addresses(&self, producer: &ProducerId) -> Vec<String> {
        self.sessions_of(producer)
            .map(|session| session.remote_address.clone())
            .collect()
    }

    /// Finds another nsqd that connects from the same IP address, here or to another member, and announces the same HTTP
    /// port.
    pub fn other_nsqd_at(
        &self,
        id: &ProducerId,
        remote_address: &str,
        http_port: i64,
        db: &RegistrationDb,
    ) -> Option<ProducerId> {
        let origin = HttpOrigin::new(remote_address, http_port)?;
        self.sessions
            .at(origin)
            .filter(|session| !self.is_silent(session))
            .map(|session| &*session.producer)
            .chain(db.producers_at(origin))
            .find(|other| *other != id)
            .cloned()
    }

    pub(super) fn sessions_of(&self, producer: &ProducerId) -> impl Iterator<Item = &Session> {
        self.producers
            .get(producer)
            .into_iter()
            .flat_map(|known| self.sessions.among(known.lifecycle.sessions()))
    }

    /// The open sessions of a producer, the oldest first.
    pub(super) fn session_ids(&self, id: &ProducerId) -> Vec<SessionId> {
        let producer = self.producers.get(id);
        producer.map_or_else(Vec::new, |producer| producer.lifecycle.sessions().to_vec())
    }

    pub(super) fn is_silent(&self, session: &Session) -> bool {
        session.is_silent(self.now.monotonic, self.settings.inactive_producer_timeout)
    }

    pub(super) fn has_live_session(&self, id: &Arc<ProducerId>) -> bool {
        self.sessions_of(id).any(|session| !self.is_silent(session))
    }

    /// Whether an open session of the producer has registered the name.
    pub(super) fn is_wanted(&self, id: &ProducerId, topic: &str, channel: Option<&str>) -> bool {
        self.sessions_of(id)
            .any(|session| session.wants(topic, channel))
    }

    /// Whether the registry has this member's claim of the name.
    pub(super) fn is_recorded(
        &self,
        id: &ProducerId,
        (topic, channel): &SharedRegistrationKey,
        db: &RegistrationDb,
    ) -> bool {
        self.local
            .is_some_and(|local| db.is_claim_recorded(local.member, id, topic, channel.as_deref()))
    }

    /// Whether the claim is recorded, and no change of it or of its attachment is undecided.
    pub(super) fn is_claim_current(
        &self,
        id: &Arc<ProducerId>,
        name: &SharedRegistrationKey,
        db: &RegistrationDb,
    ) -> bool {
        let Some(producer) = self.producers.get(id) else {
            return false;
        };
        !producer.undecided.has_attachment()
            && self.is_recorded(id, name, db)
            && !producer.undecided.contains(name)
            && self.is_attachment_current(id, db)
    }

    /// Whether the registry has an attachment of the producer that this incarnation has recorded for an open session.
    pub(super) fn is_attachment_current(&self, id: &ProducerId, db: &RegistrationDb) -> bool {
        self.local.is_some_and(|local| {
            db.recorded_attachment(local.member, id)
                .is_some_and(|known| known.incarnation == local.incarnation && !known.vacant)
        })
    }

    /// Whether an UNREGISTER may change something.
    pub(super) fn needs_release(
        &self,
        id: &Arc<ProducerId>,
        name: &SharedRegistrationKey,
        db: &RegistrationDb,
    ) -> bool {
        let (topic, channel) = name;
        let channel = channel.as_deref();
        let (Some(producer), Some(local)) = (self.producers.get(id), self.local) else {
            return true;
        };
        let is_undecided = producer.undecided.has_attachment() || producer.undecided.affects(name);
        !self.is_wanted(id, topic, channel)
            && (is_undecided
                || db.is_claim_recorded(local.member, id, topic, channel)
                || db.release_has_effect(local.member, id, topic, channel))
    }
}

pub(super) fn is_listed((topic, channel): &SharedRegistrationKey, db: &RegistrationDb) -> bool {
    db.shared_key(topic, channel.as_deref()).is_some()
}

/// Whether a name outlives its nsqds. A durable channel does so in an ephemeral topic too.
pub(super) fn is_persistent((topic, channel): &SharedRegistrationKey) -> bool {
    !is_ephemeral(channel.as_ref().unwrap_or(topic))
}
