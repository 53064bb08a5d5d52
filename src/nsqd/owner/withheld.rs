//! Holds the topics whose REGISTER waits for a repair of their channels. PURE.
//!
//! A *withheld* topic is wanted, so neither a PING nor another session removes what is recorded of it. But it is not
//! claimed anew, and not served as pending. Its REGISTER has had its response, and takes effect when the repair has ended,
//! or when the session registers any channel of the topic.

use std::collections::BTreeSet;
use std::sync::Arc;

use raftlookupd_raft::storage::registry::db::{QueryContext, RegistrationDb};
use raftlookupd_raft::storage::registry::values::{ProducerId, UnixMillis};

use super::session::WithheldTopic;
use super::{CommandReply, ListingState, Now, Owner, Register, SessionId};
use crate::text::durations::to_millis;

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

    /// Since when the registry has had a session's nsqd, on the cluster's clock.
    pub fn listed_since(&self, session: SessionId, db: &RegistrationDb) -> Option<UnixMillis> {
        let session = self.sessions.get(&session)?;
        session
            .listed_since
            .or_else(|| db.first_attached_at(&session.producer))
    }

    /// Handles a REGISTER of a topic that is withheld.
    pub fn withhold(&mut self, session: SessionId, topic: &str, db: Option<&RegistrationDb>) {
        let withheld = WithheldTopic {
            // The topic must not stay listed through a claim that the nsqd has given up.
            keeps_claim: !matches!(
                self.listing_state(session, topic, db),
                ListingState::Unregistered | ListingState::Disconnected
            ),
            may_be_new: db.is_none_or(|db| db.channels(topic).is_none()),
            precedes_deletion: false,
        };
        self.sessions.update(session, |session| {
            session.withheld.insert(topic.into(), withheld)
        });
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
            .filter(|session| session.withheld.contains_key(topic));
        sessions
            .map(|session| (*session.producer).clone())
            .collect()
    }

    /// The number of REGISTERs that wait for a repair.
    pub fn count_withheld(&self) -> usize {
        self.sessions
            .withholding()
            .map(|session| session.withheld.len())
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
