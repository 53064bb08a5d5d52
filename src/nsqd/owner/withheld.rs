//! Holds the topics whose REGISTER waits for a repair of their channels. PURE.
//!
//! A *withheld* topic is wanted, so neither a PING nor another session removes what is recorded of it. But it is not
//! claimed anew, and is served as pending only if this member has had no registry for the repair. Its REGISTER has had its
//! response, and takes effect when the repair has ended, or when the session registers any channel of the topic.
//!
//! A lookup that follows that response should list the nsqd, as at an nsqlookupd. So reads wait for a withheld REGISTER,
//! but only while it is recent, because a repair can take much longer than a consumer should wait.

use std::collections::BTreeSet;
use std::ops::Bound::{Included, Unbounded};
use std::sync::Arc;
use std::time::Duration;

use raftlookupd_raft::storage::registry::db::{QueryContext, RegistrationDb};
use raftlookupd_raft::storage::registry::values::{ProducerId, UnixMillis};

use super::session::WithheldTopic;
use super::{
    CommandReply, ListingState, MonotonicTime, Now, Owner, ReceiptScope, Register, SessionId,
};
use crate::text::durations::to_millis;

/// Within this time after an IDENTIFY, a member has begun its repairs, even if it first waits for a quorum.
const REPAIR_START_TIMEOUT_MS: UnixMillis = 5_000;

/// For how long after a withheld REGISTER reads wait for it. That suffices for a visit to an nsqd that responds.
const READ_WAIT_TIMEOUT: Duration = Duration::from_millis(500);

/// Identifies a withheld REGISTER.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct WithheldRegister {
    session: SessionId,
    topic: Arc<str>,
}

/// Finds the attachment with which the age of an nsqd's process is compared, for a session that began at this time.
pub(super) fn find_listed_since(
    id: &ProducerId,
    identified_at: UnixMillis,
    db: &RegistrationDb,
) -> Option<UnixMillis> {
    let has_had_repair =
        |at: &UnixMillis| at.saturating_add(REPAIR_START_TIMEOUT_MS) <= identified_at;
    // A process is new only once, so an absent member's old attachment does not count beside a later one. But a process
    // greets all its members at once, and those greetings must not make it look old to each other.
    let last_repaired = db.attachment_times(id).filter(has_had_repair).max();
    last_repaired.or_else(|| db.first_attached_at(id))
}

impl Owner {
    /// Whether a session's nsqd is already listed for a topic.
    pub fn listing_state(
        &self,
        session: SessionId,
        topic: &str,
        db: Option<&RegistrationDb>,
    ) -> ListingState {
        let Some(session) = self.sessions.get(&session) else {
            return ListingState::Unlisted;
        };
        if session.claims.contains(topic, None) {
            return ListingState::Registered;
        }
        let (id, name) = (&session.producer, (topic.into(), None));
        let context = QueryContext {
            now: self.now.cluster,
            tombstone_lifetime_ms: 0,
            away_timeout_ms: to_millis(self.settings.inactive_producer_timeout),
        };
        // This member's own claim may be hidden, but the new session ends that.
        let db =
            db.filter(|db| db.lists_topic(id, topic, context) || self.is_recorded(id, &name, db));
        let Some((db, producer)) = db.zip(self.producers.get(id)) else {
            return ListingState::Unlisted;
        };
        if producer.is_releasing_topic(&name) || db.topic_released_at(id, topic).is_some() {
            ListingState::Unregistered
        } else if producer.undecided.has_end() || self.has_reconnected_before_commit(id) {
            ListingState::Disconnected
        } else {
            ListingState::Listed
        }
    }

    /// When a member last dealt with the process behind a session's address, before that session. On the cluster's clock.
    pub fn listed_since(&self, session: SessionId, db: &RegistrationDb) -> Option<UnixMillis> {
        let session = self.sessions.get(&session)?;
        session
            .listed_since
            .or_else(|| find_listed_since(&session.producer, session.identified_at, db))
    }

    /// Handles a REGISTER of a topic that is withheld.
    pub fn withhold(
        &mut self,
        now: Now,
        session: SessionId,
        topic: &str,
        db: Option<&RegistrationDb>,
    ) {
        self.now = now;
        self.reads_wait_until = now.monotonic + READ_WAIT_TIMEOUT;
        let withheld = WithheldTopic {
            // The topic must not stay listed through a claim that the nsqd has given up.
            keeps_claim: !matches!(
                self.listing_state(session, topic, db),
                ListingState::Unregistered | ListingState::Disconnected
            ),
            may_be_new: db.is_none_or(|db| db.channels(topic).is_none()),
            precedes_deletion: false,
            is_served: false,
            since: now.monotonic,
        };
        self.sessions.update(session, |session| {
            // A repeated REGISTER must neither unlist the nsqd, nor make reads wait again.
            let known = session.withheld.get(topic).unwrap_or(&withheld);
            let withheld = WithheldTopic {
                is_served: known.is_served,
                since: known.since,
                ..withheld
            };
            session.withheld.insert(topic.into(), withheld)
        });
    }

    /// Whether any read may have to wait for a withheld REGISTER.
    pub fn has_recent_withheld(&self) -> bool {
        self.now.monotonic < self.reads_wait_until && self.sessions.withholding().next().is_some()
    }

    /// A withheld REGISTER for which a read that arrived at this time still has to wait, and for how long at most.
    pub fn find_awaited_register(
        &self,
        now: MonotonicTime,
        scope: ReceiptScope<'_>,
        arrived_at: MonotonicTime,
    ) -> Option<(WithheldRegister, Duration)> {
        let topics = match scope {
            _ if !self.has_recent_withheld() => return None,
            ReceiptScope::All => (Unbounded, Unbounded),
            ReceiptScope::Topic(topic) => (Included(topic), Included(topic)),
            // The REGISTER cannot change the channels, and its nsqd holds up a publisher while it requests them.
            ReceiptScope::Channels(_) => return None,
        };
        // The newest sessions are the most likely to have recent REGISTERs.
        self.sessions.withholding().rev().find_map(|(id, session)| {
            let mut in_scope = session.withheld.range::<str, _>(topics);
            in_scope.find_map(|(topic, withheld)| {
                let remaining = (withheld.since + READ_WAIT_TIMEOUT).saturating_sub(now);
                let waits =
                    withheld.since <= arrived_at && !withheld.is_served && !remaining.is_zero();
                waits.then(|| {
                    (
                        WithheldRegister {
                            session: id,
                            topic: topic.clone(),
                        },
                        remaining,
                    )
                })
            })
        })
    }

    /// Whether a withheld REGISTER has neither taken effect nor ended, and is not served as pending.
    pub fn is_still_withheld(&self, register: &WithheldRegister) -> bool {
        self.sessions
            .get(&register.session)
            .and_then(|session| session.withheld.get(&register.topic))
            .is_some_and(|withheld| !withheld.is_served)
    }

    /// Lists a session's nsqd for a withheld topic at this member only. Returns whether that is a change.
    pub fn serve_withheld(&mut self, session: SessionId, topic: &Arc<str>) -> bool {
        let served = self.sessions.update(session, |session| {
            let withheld = session
                .withheld
                .get_mut(topic)
                .filter(|withheld| !withheld.is_served)?;
            withheld.is_served = true;
            Some(session.producer.clone())
        });
        let Some(id) = served.flatten() else {
            return false;
        };
        self.set_pending(&id);
        self.outage.on_topic_registered(&id, topic);
        true
    }

    /// Lets the REGISTER of a withheld topic take effect, unless the topic was unregistered or deleted meanwhile.
    pub fn stop_withholding(
        &mut self,
        now: Now,
        session: SessionId,
        topic: &str,
        db: Option<&RegistrationDb>,
        can_commit: bool,
    ) {
        if !self.is_withheld(session, topic) {
            return;
        }
        let command = Register {
            topic,
            channel: None,
            is_pipelined: true,
        };
        // Nobody waits for a verdict, so with `--nsqd-ack=commit` the name is pending until its commit.
        if let CommandReply::Wait(ticket, _) | CommandReply::WaitForBarrier(ticket, _) =
            self.register(now, session, command, db, can_commit)
        {
            self.expire(now, ticket);
        }
    }

    /// Whether the session's REGISTER of the topic waits for a repair.
    pub fn is_withheld(&self, session: SessionId, topic: &str) -> bool {
        self.sessions
            .get(&session)
            .is_some_and(|session| session.withheld.contains_key(topic))
    }

    /// The topics of a session that wait for a repair.
    pub fn withheld_topics(&self, session: SessionId) -> Vec<Arc<str>> {
        let session = self.sessions.get(&session).into_iter();
        session
            .flat_map(|session| session.withheld.keys().cloned())
            .collect()
    }

    /// The nsqds whose REGISTER of this topic waits for a repair.
    pub fn withheld_nsqds(&self, topic: &str) -> BTreeSet<ProducerId> {
        let sessions = self
            .sessions
            .withholding()
            .filter(|(_, session)| session.withheld.contains_key(topic));
        sessions
            .map(|(_, session)| (*session.producer).clone())
            .collect()
    }

    /// The number of REGISTERs that wait for a repair.
    pub fn count_withheld(&self) -> usize {
        self.sessions
            .withholding()
            .map(|(_, session)| session.withheld.len())
            .sum()
    }

    /// Records that a deletion of the topic is about to be proposed. It need not wait for the withheld REGISTERs, because
    /// these have nothing to commit.
    pub fn begin_topic_deletion(&mut self, topic: &str) {
        self.sessions.update_withheld(topic, |withheld| {
            withheld.precedes_deletion = true;
            true
        });
    }

    /// Handles an applied deletion of the topic. Like any unconfirmed REGISTER, one that may be newer than it stays.
    pub(super) fn delete_withheld(&mut self, topic: &str) {
        self.sessions.update_withheld(topic, |withheld| {
            withheld.may_be_new = false;
            !withheld.precedes_deletion
        });
    }
}
