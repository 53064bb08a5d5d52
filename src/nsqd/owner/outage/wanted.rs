//! Decides what responses say about one pending producer: this member believes its own live sessions. PURE.
//!
//! | a live session wants a name | served |
//! |---|---|
//! | its REGISTER still waits for a response | no |
//! | its REGISTER got a response, but is not applied here | yes, until the name is deleted over HTTP |
//! | it is a withheld topic | only if this member has had no registry for its repair |
//! | it is recorded, but the attachment is inactive or hidden | yes |
//! | another member's event removed it | only if the session was heard after the cause of that event, because the connection may be half-open |
//! | the leader has expired the nsqd, which has left the other members | yes, unless the session has missed its PINGs since |
//! | a snapshot has closed the session | yes, unless the snapshot shows that the name was deleted, or another member's event has removed it since |
//!
//! | the registry lists the nsqd for a topic that no live session wants | hidden |
//! |---|---|
//! | the nsqd has unregistered the topic here | yes |
//! | the nsqd has unregistered the topic at any member, and this member is [recovering](super::recovery) | yes |
//! | a session has sent a PING, so it has registered all its topics | yes, if the claim is this member's or there is no quorum |
//! | the nsqd has closed its last session here | yes, with all its topics, as at an nsqlookupd |
//! | the same, and it or a successor has connected since | yes, until the new session registers the topic |
//! | there is no quorum, the registry has a close that still counts, and the nsqd has no live session here | yes, with all its topics |
//! | this member may be a copy, or has found that the nsqd has restarted, and the nsqd has no live session here | yes, with all its topics |
//! | otherwise, for example after the session has ended by this member's own decision or restart | no, because nobody saw the nsqd stop |

use std::collections::BTreeSet;
use std::sync::Arc;

use raftlookupd_raft::storage::registry::close::Close;
use raftlookupd_raft::storage::registry::db::{RegistrationDb, SharedRegistrationKey};
use raftlookupd_raft::storage::registry::values::{MemberId, ProducerId, is_ephemeral};

use crate::nsqd::owner::Owner;
use crate::nsqd::owner::producer::ProducerState;
use crate::nsqd::owner::producer::session_end::SessionEnd;
use crate::nsqd::owner::session::Session;

/// What the live sessions of one producer want.
pub(in crate::nsqd::owner) struct WantedView<'a> {
    pub(super) id: &'a ProducerId,
    pub(super) newest: &'a Session,
    pub(super) member: MemberId,
    /// `None` if all sessions were closed by a snapshot.
    producer: Option<&'a ProducerState>,
    sessions: Vec<&'a Session>,
    /// Whether the attachment stays absent, because this member is read-only.
    is_held_back: bool,
    db: &'a RegistrationDb,
}

impl WantedView<'_> {
    /// Whether responses must contain the name: the first table at the top of this file.
    pub(in crate::nsqd::owner) fn is_served(&self, name: &SharedRegistrationKey) -> bool {
        let (topic, channel) = name;
        let channel = channel.as_deref();
        let is_recorded = || {
            self.db
                .is_claim_recorded(self.member, self.id, topic, channel)
        };
        self.sessions.iter().any(|session| {
            session.pending.contains(topic, channel)
                || channel.is_none()
                    && session
                        .withheld
                        .get(topic)
                        .is_some_and(|withheld| withheld.is_served)
                || session.claims.contains(topic, channel)
                    && (is_recorded() || session.is_confirmed(name) && self.trusts(session, name))
        })
    }

    /// Whether a confirmed name of the session is served although the registry has lost the claim.
    fn trusts(&self, session: &Session, name: &SharedRegistrationKey) -> bool {
        let (topic, channel) = name;
        if session.closed_at.is_some() {
            // Other names stay listed without claims, unless they are deleted.
            return is_ephemeral(topic) || self.db.shared_key(topic, channel.as_deref()).is_some();
        }
        self.producer.is_none_or(|producer| {
            !producer.remote_removals.covers(name)
                || producer.remote_removals.are_refuted_by(session)
        })
    }

    /// Up to `limit` further channels of this topic or, without one, topics.
    pub(super) fn next_page(
        &self,
        topic: Option<&Arc<str>>,
        after: Option<&Arc<str>>,
        limit: usize,
    ) -> Vec<Arc<str>> {
        let mut names = BTreeSet::new();
        for session in &self.sessions {
            match topic {
                Some(topic) => {
                    names.extend(session.claims.channels_after(topic, after).take(limit));
                }
                None => {
                    names.extend(session.claims.topics_after(after).take(limit));
                    names.extend(session.served_withheld_after(after).take(limit));
                }
            }
        }
        names.into_iter().take(limit).cloned().collect()
    }

    /// Whether the registry has an active attachment at this member.
    pub(super) fn is_active(&self) -> bool {
        let recorded = self.db.recorded_attachment(self.member, self.id);
        recorded.is_some_and(|recorded| recorded.active)
    }

    /// Whether the registry fails to show the attachment or the names that were confirmed earlier, or soon will.
    pub(super) fn is_unlisted(&self) -> bool {
        let member = self.db.member(self.member);
        !self.is_active()
            || self.is_held_back
            || self
                .sessions
                .iter()
                .any(|session| session.served_withheld_after(None).next().is_some())
            || member.is_some_and(|member| member.away.is_some())
            || self.producer.is_some_and(|producer| {
                let mut removed = producer.remote_removals.names();
                producer.undecided.has_attachment()
                    || producer.undecided.activity
                    || producer.remote_removals.needs_restore() && producer.is_reconciling()
                    || removed.any(|name| self.is_served(name))
            })
    }

    /// The number of pending names, plus one if the attachment is unlisted.
    pub(super) fn count_pending(&self) -> usize {
        let names: usize = self
            .sessions
            .iter()
            .filter(|session| session.next_pending_name().is_some())
            .map(|session| session.pending.len())
            .sum();
        names + usize::from(self.is_unlisted())
    }
}

impl Owner {
    /// Returns `None` if the producer has no live session, or if another member has removed its attachment and the nsqd
    /// has missed its PINGs since.
    pub(in crate::nsqd::owner) fn wanted<'a>(
        &'a self,
        id: &'a ProducerId,
        db: &'a RegistrationDb,
    ) -> Option<WantedView<'a>> {
        let producer = self.producers.get(id);
        let is_half_open = |session: &Session| {
            producer.is_some_and(|known| {
                known
                    .remote_removals
                    .is_half_open(session, self.now.cluster)
            })
        };
        let sessions: Vec<&Session> = self
            .served_sessions_of(id)
            .filter(|session| !self.is_silent(session) && !is_half_open(session))
            .collect();
        // A member without an id has no registry either, so no id has any claims.
        let member = self.local.map_or(0, |local| local.member);
        Some(WantedView {
            id,
            producer,
            newest: sessions.last()?,
            sessions,
            is_held_back: self.batches.was_removals_only() && !db.members_of(id).contains(&member),
            member,
            db,
        })
    }

    /// Whether responses must omit an nsqd altogether, because a close counts that the registry has not acted on, or
    /// because it may be the original's.
    pub(super) fn is_disconnected(
        &self,
        id: &ProducerId,
        db: &RegistrationDb,
        has_quorum: bool,
    ) -> bool {
        // Only a member that can commit keeps an nsqd listed after a close, and without a quorum this member knows of none.
        let needs_session = !has_quorum && db.last_disconnect(id).is_some_and(Close::counts)
            || self.may_be_copy()
            || self.inherited.is_restarted(id, db);
        if needs_session && self.wanted(id, db).is_none() {
            return true;
        }
        // The nsqd has closed its last session here, and this incarnation or an earlier one could not commit that in time.
        self.outage.pending_producers.has_removals(id)
            && self
                .producers
                .get(id)
                .is_some_and(ProducerState::has_uncommitted_disconnect)
            || self
                .local
                .is_some_and(|local| self.inherited.has_uncommitted_disconnect(id, local, db))
    }

    /// Whether responses must omit an nsqd that the registry lists for a topic, although the nsqd may be running: the
    /// second table at the top of this file.
    pub(super) fn is_hidden(
        &self,
        id: &ProducerId,
        topic: &Arc<str>,
        db: &RegistrationDb,
        has_quorum: bool,
    ) -> bool {
        let was_unregistered = self.was_unregistered_in_outage(id, topic, db);
        if has_quorum && !was_unregistered && !self.outage.pending_producers.has_removals(id) {
            return false;
        }
        let is_unregistered = was_unregistered
            || self
                .producers
                .get(id)
                .is_some_and(|producer| producer.is_releasing_topic(&(topic.clone(), None)));
        let Some(wanted) = self.wanted(id, db) else {
            return is_unregistered;
        };
        let sessions = || wanted.sessions.iter();
        // A closed session has missed the topics that its nsqd has created since.
        // With a quorum, a claim at another member is current, and may belong to a second nsqd with this address.
        let is_outdated = sessions()
            .any(|session| session.has_pinged && session.closed_at.is_none())
            && (!has_quorum || db.is_claim_recorded(wanted.member, id, topic, None));
        (is_unregistered || self.has_reconnected_before_commit(id) || is_outdated)
            && !sessions().any(|session| session.wants(topic, None))
    }

    /// Whether an nsqd with a session has closed all earlier ones, and this member could not commit that in time. The
    /// registry then lists it for the topics of those sessions.
    pub(in crate::nsqd::owner) fn has_reconnected_before_commit(&self, id: &ProducerId) -> bool {
        self.outage.pending_producers.has_removals(id)
            && self
                .producers
                .get(id)
                .is_some_and(|producer| producer.lifecycle.session_end() == SessionEnd::Reconnected)
    }
}
