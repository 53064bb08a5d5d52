//! Compares the names that one producer's open sessions want with those recorded for it at this
//! member, and returns the next missing change. PURE.
//!
//! Each attachment, activity flag and claim has at most one undecided change; further changes wait until that one is
//! applied here. Claims wait for their attachment.

use std::collections::BTreeMap;
use std::sync::Arc;

use raftlookupd_raft::storage::event::Event;
use raftlookupd_raft::storage::registry::db::{Name, Recorded, RegistrationDb};
use raftlookupd_raft::storage::registry::values::{MemberId, ProducerId, UnixMillis};

use super::producer::{Fact, Producer, Review, Want, Withdrawn};
use super::session::Session;
use super::{Moment, SessionId, Ticket};

/// Number of names that a full scan fetches at once.
const PAGE: usize = 128;

/// The result of a step of the reconciler.
pub(super) enum Found {
    /// This change is missing.
    Change(Box<Event>, Fact),
    /// Nothing is missing, for now.
    Nothing,
    /// The limit of names compared for this batch is reached.
    Pause,
}

/// One producer, with everything needed for the comparison.
pub(super) struct Reconciler<'a> {
    pub(super) id: &'a Arc<ProducerId>,
    pub(super) producer: &'a mut Producer,
    pub(super) sessions: &'a BTreeMap<SessionId, Session>,
    pub(super) db: &'a RegistrationDb,
    pub(super) member: MemberId,
    pub(super) incarnation: u64,
    pub(super) now: Moment,
    pub(super) timeout: Moment,
    pub(super) clock: UnixMillis,
    /// Whether changes that would list something have to wait, because the member is read-only.
    pub(super) removals_only: bool,
    /// How many more names may be compared for this batch.
    pub(super) looks: &'a mut usize,
    /// Commands whose change turned out to be recorded already.
    pub(super) done: &'a mut Vec<Ticket>,
    /// Commands that need a barrier.
    pub(super) unproven: &'a mut Vec<Ticket>,
    /// Recorded names with unconfirmed REGISTERs for which no command waits.
    pub(super) unconfirmed: &'a mut Vec<(Arc<ProducerId>, Name)>,
    /// How many more names may be audited before the next tick.
    pub(super) audits: &'a mut usize,
    /// Number of differences found by audits.
    pub(super) repairs: &'a mut u64,
}

impl Reconciler<'_> {
    /// The next change that is missing.
    pub(super) fn next(&mut self) -> Found {
        if self.producer.undecided.attachment {
            return Found::Nothing;
        }
        let recorded = self.db.recorded(self.member, self.id);
        let newest = self
            .producer
            .sessions
            .last()
            .and_then(|newest| self.sessions.get(newest));
        let is_kept = self.is_inherited();
        // The table of cases in `owner.rs`, in its order.
        match (newest, recorded) {
            (Some(_), Some(known)) if known.incarnation >= self.incarnation && !known.vacant => {
                self.show_or_hide(known.active)
                    .unwrap_or_else(|| self.next_name())
            }
            (Some(_), _) if self.producer.all_taken => Found::Nothing,
            (Some(_), known) if self.removals_only => known
                .and_then(|known| self.show_or_hide(known.active))
                .unwrap_or_else(|| self.next_name()),
            (Some(newest), known) => self.attach(newest, known.is_none()),
            (None, Some(_)) if !is_kept => self.detach(),
            (None, Some(known)) if self.has_unrecorded_end(known) => self.vacate(),
            (None, Some(_)) => self.next_name(),
            (None, None) => {
                self.forget();
                Found::Nothing
            }
        }
    }

    /// Whether the claims are kept although the last session has ended, and the registry does not record that end yet.
    /// Always false until all members can read the event that records it.
    fn has_unrecorded_end(&self, known: Recorded) -> bool {
        self.producer.ended > 0 && !known.vacant && self.db.keeps_history()
    }

    /// Records whether any session sends PINGs, if that has changed.
    fn show_or_hide(&mut self, recorded: bool) -> Option<Found> {
        let active = self.is_heard();
        let is_missing = recorded != active && !self.producer.undecided.activity;
        let is_allowed = !active || !self.removals_only;
        (is_missing && is_allowed).then(|| self.set_active(active))
    }

    /// Compares the names that have changed.
    fn next_name(&mut self) -> Found {
        let waiting = self.producer.waiters.remove(&Want::Attached);
        self.done.extend(waiting.into_iter().flatten());
        loop {
            if *self.looks == 0 {
                return Found::Pause;
            }
            *self.looks -= 1;
            let found = if let Some(withdrawn) = self.producer.withdrawn.pop_front() {
                self.withdraw(withdrawn)
            } else if !self.removals_only
                && let Some(name) = self.producer.registered.pop_first()
            {
                self.register(name)
            } else if let Some(review) = self
                .producer
                .review
                .take_if(|review| !review.is_audit || *self.audits > 0)
            {
                *self.audits -= usize::from(review.is_audit);
                self.review(review);
                None
            } else {
                return Found::Nothing;
            };
            if let Some((event, fact)) = found {
                return Found::Change(Box::new(event), fact);
            }
        }
    }

    fn register(&mut self, name: Name) -> Option<(Event, Fact)> {
        if self.producer.undecided.has(&name) {
            self.producer.blocked.registered.insert(name);
            return None;
        }
        if !self.is_wanted(&name) {
            return None;
        }
        if self.is_recorded(&name) {
            // Recorded by an earlier incarnation or for another session, so only a barrier proves
            // that it is current.
            match self.producer.waiters.remove(&Want::Claim(name.clone())) {
                Some(waiting) => self.unproven.extend(waiting),
                None if self.is_unconfirmed(&name) => {
                    self.unconfirmed.push((self.id.clone(), name));
                }
                None => {}
            }
            return None;
        }
        self.producer.undecided.names.insert(name.clone());
        let (topic, channel) = &name;
        let event = Event::Claim {
            producer: (**self.id).clone(),
            topic: topic.to_string(),
            channel: channel.as_deref().map(String::from),
        };
        Some((event, Fact::Claimed(self.id.clone(), name)))
    }

    fn withdraw(&mut self, mut withdrawn: Withdrawn) -> Option<(Event, Fact)> {
        let topic = withdrawn.topic.clone();
        if withdrawn.whole {
            if self.producer.undecided.has_below(&topic) {
                self.producer.blocked.withdrawn.push(withdrawn);
                return None;
            }
            let name = (topic.clone(), None);
            if !self.is_wanted(&name) {
                return self.release(name, withdrawn.spoken);
            }
            // Another session wants the topic, but perhaps not all of these channels.
            withdrawn.whole = false;
            match withdrawn.channels.last_key_value() {
                Some((last, ())) => self.answer_with(&name, (topic.clone(), Some(last.clone()))),
                None => self.resolve_release(&name),
            }
        }
        let (channel, ()) = withdrawn.channels.pop_first()?;
        let spoken = withdrawn.spoken;
        if !withdrawn.channels.is_empty() {
            self.producer.withdrawn.push_front(withdrawn);
        }
        let name = (topic, Some(channel));
        if self.producer.undecided.has(&name) {
            let mut blocked = Withdrawn::spoken(&name);
            blocked.spoken = spoken;
            self.producer.blocked.withdrawn.push(blocked);
            return None;
        }
        if self.is_wanted(&name) {
            self.resolve_release(&name);
            return None;
        }
        self.release(name, spoken)
    }

    fn release(&mut self, name: Name, spoken: bool) -> Option<(Event, Fact)> {
        if !spoken && self.is_inherited() {
            return None;
        }
        let (topic, channel) = &name;
        let matters_elsewhere = || {
            self.db
                .release_matters(self.member, self.id, topic, channel.as_deref())
        };
        let matters = self.is_recorded(&name) || (spoken && matters_elsewhere());
        if !matters {
            self.resolve_release(&name);
            return None;
        }
        match channel {
            None => self.producer.undecided.topics.insert(topic.clone()),
            Some(_) => self.producer.undecided.names.insert(name.clone()),
        };
        let event = Event::Release {
            producer: (**self.id).clone(),
            topic: topic.to_string(),
            channel: channel.as_deref().map(String::from),
        };
        Some((event, Fact::Released(self.id.clone(), name)))
    }

    fn attach(&mut self, newest: &Session, is_new: bool) -> Found {
        if is_new {
            // Earlier incarnations have recorded nothing.
            self.producer.inherits_until = None;
            self.producer.is_reconnecting = false;
        }
        self.producer.undecided.attachment = true;
        self.producer.is_active = true;
        let event = Event::Attach {
            producer: (**self.id).clone(),
            remote_address: newest.remote_address.clone(),
            info: newest.info.clone(),
            at: newest.at,
        };
        Found::Change(Box::new(event), Fact::Attached(self.id.clone()))
    }

    fn detach(&mut self) -> Found {
        self.forget();
        self.producer.undecided.attachment = true;
        let event = Event::Detach {
            producer: (**self.id).clone(),
            at: match self.producer.ended {
                0 => self.clock,
                ended => ended,
            },
        };
        Found::Change(Box::new(event), Fact::Detached(self.id.clone()))
    }

    /// Records the end of the last session although its claims are kept: this member may stop before
    /// it removes them.
    fn vacate(&mut self) -> Found {
        self.producer.undecided.attachment = true;
        let event = Event::Vacate {
            producer: (**self.id).clone(),
            at: self.producer.ended,
        };
        Found::Change(Box::new(event), Fact::Vacated(self.id.clone()))
    }

    fn set_active(&mut self, active: bool) -> Found {
        self.producer.undecided.activity = true;
        self.producer.is_active = active;
        let producer = (**self.id).clone();
        let event = Event::SetActive { producer, active };
        Found::Change(Box::new(event), Fact::Active(self.id.clone(), active))
    }

    /// Forgets the names to compare, because there is no session or no attachment.
    fn forget(&mut self) {
        self.producer.withdrawn.clear();
        self.producer.registered.clear();
        self.producer.review = None;
        self.producer.taken.clear();
        self.producer.all_taken = false;
        if !self.producer.undecided.attachment && self.db.recorded(self.member, self.id).is_none() {
            let waiting = self.producer.waiters.remove(&Want::Ended);
            self.done.extend(waiting.into_iter().flatten());
        }
    }

    /// Makes commands that wait for the release of one name wait for the release of another.
    fn answer_with(&mut self, name: &Name, other: Name) {
        let waiting = self.producer.waiters.remove(&Want::Release(name.clone()));
        if let Some(waiting) = waiting {
            let others = self.producer.waiters.entry(Want::Release(other));
            others.or_default().extend(waiting);
        }
    }

    fn resolve_release(&mut self, name: &Name) {
        let waiting = self.producer.waiters.remove(&Want::Release(name.clone()));
        self.done.extend(waiting.into_iter().flatten());
    }

    /// Whether an open session has registered the name.
    pub(super) fn is_wanted(&self, (topic, channel): &Name) -> bool {
        self.open_sessions()
            .any(|session| session.claims.contains(topic, channel.as_deref()))
    }

    /// Whether an open session's REGISTER of the name is unconfirmed.
    fn is_unconfirmed(&self, name: &Name) -> bool {
        self.open_sessions()
            .any(|session| session.is_unconfirmed(name))
    }

    fn open_sessions(&self) -> impl Iterator<Item = &Session> {
        self.producer
            .sessions
            .iter()
            .filter_map(|session| self.sessions.get(session))
    }

    pub(super) fn is_recorded(&self, (topic, channel): &Name) -> bool {
        self.db
            .is_recorded(self.member, self.id, topic, channel.as_deref())
    }

    /// Whether recorded but unwanted claims are kept, because the nsqd may still register them.
    fn is_inherited(&self) -> bool {
        self.producer.inherits_until.is_some()
    }

    fn is_heard(&self) -> bool {
        self.open_sessions()
            .any(|session| self.now.saturating_sub(session.heard) <= self.timeout)
    }

    /// Compares one name of the scan's page, or fetches the next page.
    pub(super) fn review(&mut self, mut review: Review) {
        if let Some(name) = review.page.pop_front() {
            match review.session {
                None => self.review_recorded(name, review.is_audit),
                Some(_) => self.review_wanted(name, review.is_audit),
            }
            self.producer.review = Some(review);
            return;
        }
        let page = match review.session {
            None => {
                let after = review.after.as_ref();
                self.db.recorded_after(self.member, self.id, after, PAGE)
            }
            Some(session) => {
                let session = self.sessions.get(&session);
                session.map_or_else(Vec::new, |session| {
                    session.claims.after(review.after.as_ref(), PAGE)
                })
            }
        };
        match page.last() {
            Some(last) => review.after = Some(last.clone()),
            None => {
                // Sessions are ordered by start; any of them may have ended meanwhile.
                let next = self
                    .producer
                    .sessions
                    .iter()
                    .copied()
                    .filter(|id| Some(*id) > review.session)
                    .min();
                if next.is_none() {
                    return;
                }
                review.after = None;
                review.session = next;
            }
        }
        review.page = page.into();
        self.producer.review = Some(review);
    }

    fn review_recorded(&mut self, name: Name, is_audit: bool) {
        let is_open = self.producer.undecided.has(&name);
        if is_open || self.is_wanted(&name) || self.is_inherited() {
            return;
        }
        if !self.is_recorded(&name) {
            return;
        }
        *self.repairs += u64::from(is_audit && self.producer.is_settled());
        self.producer.withdrawn.push_back(Withdrawn::spoken(&name));
    }

    fn review_wanted(&mut self, name: Name, is_audit: bool) {
        let is_open = self.producer.undecided.has(&name) || self.producer.is_taken(&name);
        if is_open || self.is_recorded(&name) || self.comes_with_channel(&name) {
            return;
        }
        *self.repairs += u64::from(is_audit && self.producer.is_settled());
        self.producer.registered.insert(name);
    }

    /// Whether this is a topic that will be recorded with the claim of a channel.
    fn comes_with_channel(&self, (topic, channel): &Name) -> bool {
        channel.is_none()
            && self
                .open_sessions()
                .filter_map(|session| session.claims.first_channel(topic))
                .any(|first| {
                    !self
                        .producer
                        .is_taken(&(topic.clone(), Some(first.clone())))
                })
    }
}
