//! Checks all producers in turn for silent and abandoned sessions, and for disconnects that are not recorded yet.
//! Audits one producer per tick.

use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

use raftlookupd_raft::owner::Departed;
use raftlookupd_raft::storage::registry::db::RegistrationDb;
use raftlookupd_raft::storage::registry::values::{ProducerId, UnixMillis};

use crate::durations::millis;
use crate::nsqd::owner::producer::{Producer, Review};
use crate::nsqd::owner::session::Session;
use crate::nsqd::owner::{CloseReason, Effect, Moment, Now, SessionId};
use crate::nsqd::owner::{Me, Owner};

/// Minimum number of producers checked per tick.
const LOOKED_AT_ONCE: usize = 64;

/// Number of inherited attachments checked per tick: less than half a millisecond of work.
const ATTENDED_AT_ONCE: usize = 512;

/// Limit of names audited per tick, about half a millisecond of work. A million registrations of one nsqd
/// take a quarter of an hour.
const AUDITED_AT_ONCE: usize = 256;

impl Owner {
    /// Checks some of the producers. Eight calls cover all of them.
    pub fn tick(&mut self, now: Now, db: Option<&RegistrationDb>, has_quorum: bool) {
        self.now = now;
        let grace = self.grace.check(now.moment, has_quorum);
        self.returned_by = grace
            .and_then(|grace| now.clock.checked_sub(millis(grace)))
            .unwrap_or(0);
        let limit = LOOKED_AT_ONCE.max(self.producers.len() / 8 + 1);
        let from = self.looked_at.clone().map_or(Unbounded, Excluded);
        let ids: Vec<Arc<ProducerId>> = self
            .producers
            .range::<Arc<ProducerId>, _>((from, Unbounded))
            .take(limit)
            .map(|(id, _)| id.clone())
            .collect();
        self.looked_at = ids.last().cloned();
        for id in ids {
            self.forget_in_vain(&id, db);
            self.look_at(&id);
            if let Some(db) = db {
                self.check_overdue(&id, db);
            }
        }
        self.mark_unapplied();
        self.ready.retain(|id| self.producers.contains_key(id));
        if let Some((me, db)) = self.me.zip(db) {
            self.find_abandoned(me, db);
            self.audit();
        }
    }

    /// When any session of a producer last sent a PING, or else its IDENTIFY.
    pub fn last_heard(&self, producer: &ProducerId) -> Option<Moment> {
        self.sessions_of(producer)
            .map(|session| session.heard)
            .max()
    }

    /// The remote addresses of a producer's sessions.
    pub fn remote_addresses(&self, producer: &ProducerId) -> Vec<String> {
        self.sessions_of(producer)
            .map(|session| session.remote_address.clone())
            .collect()
    }

    pub(super) fn sessions_of(&self, producer: &ProducerId) -> impl Iterator<Item = &Session> {
        self.producers
            .get(producer)
            .into_iter()
            .flat_map(|known| &known.sessions)
            .filter_map(|session| self.sessions.get(session))
    }

    fn look_at(&mut self, id: &Arc<ProducerId>) {
        self.close_presumed_dead(id);
        let now = self.now.moment;
        let heard = self.is_heard(id);
        let Some(producer) = self.producers.get_mut(id) else {
            return;
        };
        let mut wakes = producer.not_before.take_if(|at| *at <= now).is_some();
        let has_sessions = !producer.sessions.is_empty();
        if !has_sessions || producer.is_reconnecting {
            let is_gone = !has_sessions && (1..=self.returned_by).contains(&producer.ended);
            let inherits = producer
                .inherits_until
                .take_if(|until| *until <= now || is_gone);
            wakes |= inherits.is_some();
            if inherits.is_some() && std::mem::take(&mut producer.is_reconnecting) {
                producer.start_review();
            }
        }
        if has_sessions && producer.is_active != heard && !producer.undecided.activity {
            if std::mem::replace(&mut producer.logged_inactive, !heard) == heard {
                let active = Effect::Active((**id).clone(), heard);
                self.effects.push(active);
            }
            wakes = true;
        }
        if wakes {
            self.wake(id);
        } else {
            self.forget_if_idle(id);
        }
    }

    /// Forgets the names of a producer that has neither sessions nor recorded claims. They would
    /// accumulate without a quorum.
    fn forget_in_vain(&mut self, id: &Arc<ProducerId>, db: Option<&RegistrationDb>) {
        let Some(producer) = self.producers.get_mut(id) else {
            return;
        };
        let recorded = |(me, db): (Me, &RegistrationDb)| db.recorded(me.member, id).is_some();
        let is_recorded = self.me.zip(db).is_some_and(recorded);
        if !producer.sessions.is_empty() || !producer.undecided.is_empty() || is_recorded {
            return;
        }
        self.discarded.extend(producer.forget_names());
        producer.inherits_until = None;
        producer.not_before = None;
        producer.is_ready = false;
    }

    /// Closes silent sessions if another one is not silent, since the nsqd has reconnected.
    fn close_presumed_dead(&mut self, id: &Arc<ProducerId>) {
        let Some(producer) = self
            .producers
            .get(id)
            .filter(|known| known.sessions.len() > 1)
        else {
            return;
        };
        let is_silent = |session: &Session| self.is_silent(session);
        let sessions: Vec<(SessionId, &Session)> = producer
            .sessions
            .iter()
            .filter_map(|session| Some((*session, self.sessions.get(session)?)))
            .collect();
        let alive = sessions
            .iter()
            .any(|(_, session)| session.pinged && !is_silent(session));
        if !alive {
            return;
        }
        let silent: Vec<SessionId> = sessions
            .iter()
            .filter(|(_, session)| is_silent(session))
            .map(|(id, _)| *id)
            .collect();
        for session in silent {
            self.end(session, CloseReason::PresumedDead);
        }
    }

    fn find_abandoned(&mut self, me: Me, db: &RegistrationDb) {
        // Before the first batch of this incarnation is applied, the clock may not be the cluster's.
        let fenced = db.member(me.member);
        if fenced.is_none_or(|row| row.incarnation != me.incarnation) {
            return;
        }
        let timeout = millis(self.settings.inactive_producer_timeout);
        let until = self.now.clock.saturating_sub(timeout);
        let mut found = db.abandoned(me.member, me.incarnation, until, LOOKED_AT_ONCE);
        found.extend(self.find_unattended(me, db));
        let mut abandoned = 0;
        for id in found {
            let id = self.shared_id(id);
            abandoned += usize::from(self.give_up(&id, self.now.clock));
        }
        if abandoned > 0 {
            self.effects.push(Effect::Abandoned(abandoned));
        }
        for (id, ended) in self.find_departed(me, db) {
            self.give_up(&id, ended);
        }
    }

    /// Queues the release of what is recorded for an nsqd without a session. Returns whether the nsqd was not queued
    /// before.
    fn give_up(&mut self, id: &Arc<ProducerId>, ended: UnixMillis) -> bool {
        let producer = self.producers.get_or_insert_with(id.clone(), || Producer {
            is_active: true,
            ..Producer::default()
        });
        if !producer.sessions.is_empty() || producer.undecided.attachment {
            return false;
        }
        producer.inherits_until = None;
        producer.ended = ended;
        let is_new = !producer.is_ready;
        self.wake(id);
        is_new
    }

    /// Finds inherited attachments whose nsqds have not reconnected to any member within their grace period.
    fn find_unattended(&mut self, me: Me, db: &RegistrationDb) -> Vec<ProducerId> {
        let age = millis(self.now.moment.saturating_sub(me.since));
        if self.now.clock.saturating_sub(age) > self.returned_by {
            return Vec::new();
        }
        let (until, behind) = (self.returned_by, self.attended);
        let (mut found, next) =
            db.unattended(me.member, me.incarnation, until, behind, ATTENDED_AT_ONCE);
        self.attended = next;
        // The nsqd may have reconnected here without that being recorded.
        found.retain(|id| {
            let known = self.producers.get(id);
            known.is_none_or(|known| known.ended <= self.returned_by)
        });
        found
    }

    /// Continues the audit of the current producer, or starts that of the next. An audit is a full scan that should
    /// find no difference.
    fn audit(&mut self) {
        self.audits = AUDITED_AT_ONCE;
        if let Some(id) = self.audited.clone()
            && let Some(producer) = self.producers.get(&id)
            && let Some(Review { is_audit: true, .. }) = producer.review
        {
            return self.wake(&id);
        }
        let from = self.audited.clone().map_or(Unbounded, Excluded);
        let next = self
            .producers
            .range::<Arc<ProducerId>, _>((from, Unbounded))
            .next();
        self.audited = next.map(|(id, _)| id.clone());
        if let Some(id) = self.audited.clone()
            && let Some(producer) = self.producers.get_mut(&id)
            && producer.review.is_none()
            && !producer.sessions.is_empty()
        {
            producer.review = Some(Review {
                is_audit: true,
                ..Review::default()
            });
            self.wake(&id);
        }
    }

    pub(super) fn is_silent(&self, session: &Session) -> bool {
        let silence = self.now.moment.saturating_sub(session.heard);
        silence > self.settings.inactive_producer_timeout
    }

    fn is_heard(&self, id: &Arc<ProducerId>) -> bool {
        self.sessions_of(id).any(|session| !self.is_silent(session))
    }
}

/// Limit of disconnects of earlier incarnations that are checked per tick.
const AT_ONCE: usize = 512;

impl Owner {
    /// The nsqds whose last session has ended, but whose disconnect is not recorded. Some of them may never have been
    /// recorded at all.
    pub fn departed(&self) -> Departed {
        let mut departed = self.departed.clone();
        // Whatever is unrecorded waits for a batch.
        if !self.ready.is_empty() || !self.flights.is_empty() {
            let ended = self
                .producers
                .iter()
                .filter(|(_, known)| has_departed(known));
            departed.extend(ended.map(|(id, known)| (id.clone(), known.ended)));
        }
        departed
    }

    /// Restores the pending disconnects of an earlier process, except those of nsqds that have already reconnected.
    pub fn remember(&mut self, departed: Departed) {
        let earlier = departed
            .into_iter()
            .filter(|(id, _)| !self.producers.contains_key(id));
        self.departed.extend(earlier);
    }

    /// Returns the disconnects of earlier incarnations that must still be recorded, and forgets the other ones.
    fn find_departed(&mut self, me: Me, db: &RegistrationDb) -> Vec<(Arc<ProducerId>, UnixMillis)> {
        let mut disconnects: Vec<_> = self
            .departed
            .iter()
            .take(AT_ONCE)
            .map(|(id, ended)| (id.clone(), *ended))
            .collect();
        disconnects.retain(|(id, ended)| {
            let recorded = db.recorded(me.member, id);
            // Otherwise, the nsqd has reconnected since, or its disconnect is recorded.
            let is_missing = recorded.is_some_and(|recorded| recorded.at <= *ended);
            if !is_missing {
                self.departed.remove(id);
            }
            is_missing && !self.producers.contains_key(id)
        });
        disconnects
    }
}

/// Whether the last session has ended, and its names are not kept for a reconnect.
fn has_departed(producer: &Producer) -> bool {
    producer.sessions.is_empty() && producer.inherits_until.is_none() && producer.ended > 0
}
