//! Checks all producers in turn for silent and abandoned sessions, for topics that their nsqds no longer have, and for
//! disconnects that are not recorded yet. Audits one producer per tick.

use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;
use std::time::Duration;

use raftlookupd_raft::owner::DisconnectTimes;
use raftlookupd_raft::storage::registry::db::{QueryContext, RegistrationDb};
use raftlookupd_raft::storage::registry::values::{PeerInfo, ProducerId, UnixMillis};

use crate::nsqd::owner::kept_claims::KeptClaims;
use crate::nsqd::owner::producer::{AbsentScan, ProducerState, Withdrawal};
use crate::nsqd::owner::session::Session;
use crate::nsqd::owner::{CloseReason, EMPTY_REGISTRY, Effect, MonotonicTime, Now};
use crate::nsqd::owner::{Listing, LocalMember, Owner, SessionId};
use crate::text::durations::to_millis;

/// Minimum number of producers checked per tick.
const MIN_CHECKS_PER_TICK: usize = 64;

/// Number of inherited attachments checked per tick: less than half a millisecond of work.
const MAX_INHERITED_CHECKS_PER_TICK: usize = 512;

/// Number of topics of absent attachments that one check of a producer compares.
const MAX_ABSENT_TOPICS_PER_CHECK: usize = 512;

impl Owner {
    /// Checks some of the producers. Eight calls cover all of them. `staleness` is how far the registry may be behind,
    /// or `None` if there is no quorum.
    pub fn tick(&mut self, now: Now, db: Option<&RegistrationDb>, staleness: Option<Duration>) {
        self.now = now;
        let has_quorum = staleness.is_some();
        self.outage.tick(now.monotonic, staleness);
        self.expire_late_receipts(db);
        let grace = self.grace.check(now.monotonic, has_quorum);
        self.grace_cutoff = grace
            .and_then(|grace| now.cluster.checked_sub(to_millis(grace)))
            .unwrap_or(0);
        let limit = MIN_CHECKS_PER_TICK.max(self.producers.len() / 8 + 1);
        let from = self.check_cursor.clone().map_or(Unbounded, Excluded);
        let ids: Vec<Arc<ProducerId>> = self
            .producers
            .range::<Arc<ProducerId>, _>((from, Unbounded))
            .take(limit)
            .map(|(id, _)| id.clone())
            .collect();
        self.check_cursor = ids.last().cloned();
        // Without a quorum, the registry may be outdated about which attachments are absent.
        let with_absent = db.filter(|db| has_quorum && db.has_absent_attachments());
        for id in ids {
            if let Some(db) = with_absent {
                self.withdraw_absent_topics(&id, db);
            }
            self.drop_if_unrecorded(&id, db);
            self.keep_orphans_of_silent_sessions(&id, db);
            self.check_producer(&id);
            self.count_unregistered(&id);
            self.check_overdue(&id, db.unwrap_or(&EMPTY_REGISTRY));
        }
        self.mark_unapplied();
        self.expire_closed_sessions();
        self.producer_queue
            .retain(|id| self.producers.contains_key(id));
        if let Some((local, db)) = self.local.zip(db) {
            self.detach_abandoned(local, db);
            if let Some(id) = self.audit.tick(&mut self.producers) {
                self.enqueue(&id);
            }
        }
    }

    /// When any session of a producer last sent a PING, or else its IDENTIFY.
    pub fn last_ping(&self, producer: &ProducerId) -> Option<MonotonicTime> {
        self.sessions_of(producer)
            .map(|session| session.last_ping)
            .max()
    }

    /// Whether a session's nsqd is already listed for a topic.
    pub fn listing(&self, session: SessionId, topic: &str, db: Option<&RegistrationDb>) -> Listing {
        let Some(session) = self.sessions.get(&session) else {
            return Listing::Unlisted;
        };
        if session.claims.contains(topic, None) {
            return Listing::Registered;
        }
        let id = &session.producer;
        let name = (topic.into(), None);
        let context = QueryContext {
            now: self.now.cluster,
            tombstone_lifetime_ms: 0,
            away_timeout_ms: to_millis(self.settings.inactive_producer_timeout),
        };
        // This member's own claim may be hidden, but the new session ends that.
        let Some(db) =
            db.filter(|db| db.lists_topic(id, topic, context) || self.is_recorded(id, &name, db))
        else {
            return Listing::Unlisted;
        };
        let is_ending = self.producers.get(id).is_some_and(|producer| {
            producer.undecided.detach || producer.is_releasing_topic(&name)
        });
        if is_ending || db.topic_released_at(id, topic).is_some() {
            Listing::Ending
        } else {
            Listing::Listed
        }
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
        let ip_and_colon = &remote_address[..=remote_address.rfind(':')?];
        let matches = |remote: &str, info: &PeerInfo| {
            info.http_port == http_port && remote.starts_with(ip_and_colon)
        };
        self.sessions
            .values()
            .filter(|session| {
                matches(&session.remote_address, &session.info) && !self.is_silent(session)
            })
            .map(|session| &*session.producer)
            .chain(db.producers_connected_by(matches))
            .find(|other| *other != id)
            .cloned()
    }

    pub(super) fn sessions_of(&self, producer: &ProducerId) -> impl Iterator<Item = &Session> {
        self.producers
            .get(producer)
            .into_iter()
            .flat_map(|known| &known.sessions)
            .filter_map(|session| self.sessions.get(session))
    }

    fn check_producer(&mut self, id: &Arc<ProducerId>) {
        self.close_presumed_dead(id);
        let now = self.now.monotonic;
        let is_live = self.has_live_session(id);
        let Some(producer) = self.producers.get_mut(id) else {
            return;
        };
        let mut should_enqueue = producer.retry_at.take_if(|at| *at <= now).is_some();
        let has_sessions = !producer.sessions.is_empty();
        let is_gone = !has_sessions && (1..=self.grace_cutoff).contains(&producer.disconnected_at);
        if is_gone || producer.kept_claims.have_timed_out(now, has_sessions) {
            let kept = std::mem::take(&mut producer.kept_claims);
            should_enqueue |= kept.is_some();
            if kept.is_reconnecting() {
                producer.start_full_scan();
            }
        }
        if has_sessions && producer.is_active != is_live && !producer.undecided.activity {
            // The difference lasts until it can be proposed, but is logged only once.
            if std::mem::replace(&mut producer.logged_inactive, !is_live) == is_live {
                let active = Effect::ActivityChanged((**id).clone(), is_live);
                self.effects.push(active);
            }
            should_enqueue = true;
        }
        if should_enqueue {
            self.enqueue(id);
        } else {
            self.drop_if_idle(id);
        }
    }

    /// Unregisters the topics that only absent attachments claim, and that the nsqd had not registered here by its PING.
    /// It has restarted without them, or another nsqd has taken its address. Consumers would create them there.
    fn withdraw_absent_topics(&mut self, id: &Arc<ProducerId>, db: &RegistrationDb) {
        let scan = self
            .producers
            .get(id)
            .and_then(|known| known.absent_scan.as_ref());
        let (Some(scan), Some(local)) = (scan, self.local) else {
            return;
        };
        // A member that was alive after the PING may have newer topics. The scan also stays due in case a member that
        // has already died is recorded as away later.
        let (after, limit) = (scan.cursor.as_deref(), MAX_ABSENT_TOPICS_PER_CHECK);
        let Some(mut topics) = db.absent_topics_after(id, scan.pinged_at, after, limit) else {
            return;
        };
        let cursor = topics.last().filter(|_| topics.len() == limit).cloned();
        let next = cursor.is_some().then_some(AbsentScan { cursor, ..*scan });
        topics.retain(|topic| {
            !self.is_wanted(id, topic, None) && db.release_has_effect(local.member, id, topic, None)
        });
        if !topics.is_empty() {
            self.outage.overdue.mark_changed();
            self.enqueue(id);
        }
        let Some(producer) = self.producers.get_mut(id) else {
            return;
        };
        producer.absent_scan = next;
        for name in topics.into_iter().map(|topic| (topic, None)) {
            if producer.unregistered.insert(name.clone()) {
                producer.withdrawn.push_back(Withdrawal::explicit(&name));
            }
        }
    }

    /// Forgets the names of a producer that has neither sessions nor recorded claims. They would
    /// accumulate without a quorum.
    fn drop_if_unrecorded(&mut self, id: &Arc<ProducerId>, db: Option<&RegistrationDb>) {
        let Some(producer) = self.producers.get_mut(id) else {
            return;
        };
        let recorded = |(local, db): (LocalMember, &RegistrationDb)| {
            db.recorded_attachment(local.member, id).is_some()
        };
        let is_recorded = self.local.zip(db).is_some_and(recorded);
        if !producer.sessions.is_empty() || !producer.undecided.is_empty() || is_recorded {
            return;
        }
        self.discarded.extend(producer.clear_queued_names());
        producer.kept_claims = KeptClaims::None;
        producer.retry_at = None;
        producer.is_queued = false;
    }

    /// Keeps serving the overdue topics and channels of sessions that have fallen silent. A machine that dies does not
    /// close its connections.
    fn keep_orphans_of_silent_sessions(&mut self, id: &ProducerId, db: Option<&RegistrationDb>) {
        let has_fallen_silent =
            |session: &Session| self.is_silent(session) && !session.has_left_orphans;
        let mut silent = self.session_ids(id);
        silent.retain(|session| self.sessions.get(session).is_some_and(has_fallen_silent));
        for session in silent {
            if let Some(session) = self.sessions.get_mut(&session) {
                session.has_left_orphans = true;
                let overdue = session.overdue_names();
                self.keep_orphans(overdue, db);
            }
        }
    }

    /// Closes silent sessions if another one is not silent, since the nsqd has reconnected.
    fn close_presumed_dead(&mut self, id: &Arc<ProducerId>) {
        let is_silent = |session: &Session| self.is_silent(session);
        let is_alive = |session: &Session| session.has_pinged && !is_silent(session);
        if !self.sessions_of(id).any(is_alive) {
            // An nsqd without a working session may only be suspended. Its sessions stay, so that a PING can list it
            // again.
            return;
        }
        let mut silent = self.session_ids(id);
        silent.retain(|session| self.sessions.get(session).is_some_and(is_silent));
        for session in silent {
            self.force_close(session, CloseReason::PresumedDead);
        }
    }

    fn detach_abandoned(&mut self, local: LocalMember, db: &RegistrationDb) {
        // Before the first batch of this incarnation is applied, the clock may not be the cluster's.
        if !local.is_first_batch_applied(db) {
            return;
        }
        let timeout = to_millis(self.settings.inactive_producer_timeout);
        let until = self.now.cluster.saturating_sub(timeout);
        let mut found =
            db.abandoned_producers(local.member, local.incarnation, until, MIN_CHECKS_PER_TICK);
        found.extend(self.find_not_reconnected(local, db));
        let mut abandoned = 0;
        for id in found {
            let id = self.intern_id(id);
            abandoned += usize::from(self.queue_detach(&id, self.now.cluster));
        }
        if abandoned > 0 {
            self.effects.push(Effect::Abandoned(abandoned));
        }
        for (id, ended) in self.unrecorded_disconnects(local, db) {
            self.queue_detach(&id, ended);
        }
    }

    /// Queues the removal of what is recorded for an nsqd without a session. Returns whether the nsqd was not queued
    /// before.
    fn queue_detach(&mut self, id: &Arc<ProducerId>, disconnected_at: UnixMillis) -> bool {
        let producer = self
            .producers
            .get_or_insert_with(id.clone(), || ProducerState {
                is_active: true,
                ..ProducerState::default()
            });
        if !producer.sessions.is_empty() || producer.undecided.has_attachment() {
            return false;
        }
        producer.kept_claims = KeptClaims::None;
        producer.disconnected_at = disconnected_at;
        let is_new = !producer.is_queued;
        self.enqueue(id);
        is_new
    }

    /// Finds inherited attachments whose nsqds have not reconnected to any member within their grace period.
    fn find_not_reconnected(&mut self, local: LocalMember, db: &RegistrationDb) -> Vec<ProducerId> {
        let age = to_millis(self.now.monotonic.saturating_sub(local.started_at));
        if self.now.cluster.saturating_sub(age) > self.grace_cutoff {
            // The nsqds have not had a whole grace period to reconnect since the registry was loaded.
            return Vec::new();
        }
        let (until, cursor) = (self.grace_cutoff, self.inherited_cursor);
        let (mut found, next) = db.producers_without_session(
            local.member,
            local.incarnation,
            until,
            cursor,
            MAX_INHERITED_CHECKS_PER_TICK,
        );
        self.inherited_cursor = next;
        // The nsqd may have reconnected here without that being recorded.
        found.retain(|id| {
            let known = self.producers.get(id);
            known.is_none_or(|known| known.disconnected_at <= self.grace_cutoff)
        });
        found
    }

    pub(super) fn is_silent(&self, session: &Session) -> bool {
        let silence = self.now.monotonic.saturating_sub(session.last_ping);
        silence > self.settings.inactive_producer_timeout
    }

    fn has_live_session(&self, id: &Arc<ProducerId>) -> bool {
        self.sessions_of(id).any(|session| !self.is_silent(session))
    }
}

/// Limit of disconnects of earlier incarnations that are checked per tick.
const MAX_DISCONNECT_CHECKS_PER_TICK: usize = 512;

impl Owner {
    /// The nsqds whose last session has ended, but whose disconnect is not recorded. Some of them may never have been
    /// recorded at all.
    pub fn uncommitted_disconnects(&self) -> DisconnectTimes {
        let mut disconnects = self.uncommitted_disconnects.clone();
        // Whatever is unrecorded waits for a batch.
        if self.is_busy() {
            let ended = self
                .producers
                .iter()
                .filter(|(_, known)| has_disconnected(known));
            disconnects.extend(ended.map(|(id, known)| (id.clone(), known.disconnected_at)));
        }
        disconnects
    }

    /// Restores the uncommitted disconnects of an earlier process, except those of nsqds that have already reconnected.
    pub fn restore_disconnects(&mut self, disconnects: DisconnectTimes) {
        let earlier = disconnects
            .into_iter()
            .filter(|(id, _)| !self.producers.contains_key(id));
        self.uncommitted_disconnects.extend(earlier);
    }

    /// Returns the disconnects of earlier incarnations that must still be recorded, and forgets the other ones.
    fn unrecorded_disconnects(
        &mut self,
        local: LocalMember,
        db: &RegistrationDb,
    ) -> Vec<(Arc<ProducerId>, UnixMillis)> {
        let mut disconnects: Vec<_> = self
            .uncommitted_disconnects
            .iter()
            .take(MAX_DISCONNECT_CHECKS_PER_TICK)
            .map(|(id, ended)| (id.clone(), *ended))
            .collect();
        disconnects.retain(|(id, ended)| {
            let recorded = db.recorded_attachment(local.member, id);
            // Otherwise, the nsqd has reconnected since, or its disconnect is recorded.
            let is_missing = recorded.is_some_and(|recorded| recorded.at <= *ended);
            if !is_missing {
                self.uncommitted_disconnects.remove(id);
            }
            is_missing && !self.producers.contains_key(id)
        });
        disconnects
    }
}

/// Whether the last session has ended, and its names are not kept for a reconnect.
fn has_disconnected(producer: &ProducerState) -> bool {
    producer.sessions.is_empty() && producer.kept_claims.is_none() && producer.disconnected_at > 0
}
