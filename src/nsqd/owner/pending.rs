//! Finds the pending registrations: what live sessions want, but the registry does not show because it could not be
//! committed in time. PURE.
//!
//! A lone nsqlookupd lists every nsqd that is connected to it, and so must a member without a quorum or disk space.
//! Responses therefore consist of the registry plus what is pending. Nothing here is replicated or stored.
//!
//! The owner only remembers which producers are [`OverdueProducers`]. A [`PendingScan`] compares their sessions with
//! the registry for each response, so a name stops being pending as soon as it is committed or withdrawn, or its
//! session ends or falls silent.
//!
//! | a live session of an overdue producer wants a name | pending, unless the registry shows it |
//! |---|---|
//! | its REGISTER still waits for a response | no |
//! | its REGISTER got a response, but is not applied here | yes, until the name is deleted over HTTP |
//! | it is recorded, but the attachment is inactive or hidden | yes |
//! | another member's event removed it | only after the session's next PING or command, because the connection may be half-open |

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::Arc;

use raftlookupd_raft::storage::registry::db::{
    OwnedProducer, QueryContext, RegistrationDb, SharedRegistrationKey,
};
use raftlookupd_raft::storage::registry::values::{MemberId, ProducerId};

use super::producer::{ProducerState, ProposedChange, WaitCondition};
use super::session::Session;
use super::{Owner, SessionId};

/// Limit of producers and names that are examined under one lock: less than half a millisecond of work.
const MAX_SCAN_STEP: usize = 512;

/// The producers that may have pending registrations.
#[derive(Debug, Default)]
pub(super) struct OverdueProducers {
    producers: BTreeSet<Arc<ProducerId>>,
    /// Whether their pending registrations may have changed since watchers were last notified.
    changed: bool,
}

impl OverdueProducers {
    fn insert(&mut self, id: &Arc<ProducerId>) {
        self.changed |= self.producers.insert(id.clone());
    }

    pub(super) fn remove(&mut self, id: &ProducerId) {
        self.changed |= self.producers.remove(id);
    }

    pub(super) fn clear(&mut self) {
        self.changed |= !std::mem::take(&mut self.producers).is_empty();
    }

    /// Records that the wanted names of a producer have changed.
    pub(super) fn mark_changed(&mut self, id: &ProducerId) {
        self.changed |= self.producers.contains(id);
    }
}

/// The kind of response for which pending registrations are collected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PendingScope {
    /// The channels and nsqds of a topic.
    Lookup(Arc<str>),
    /// The channels of a topic.
    Channels(Arc<str>),
    /// All topics.
    Topics,
    /// All nsqds, with their topics.
    Nodes,
    /// The nsqds that are connected to this member.
    Connections,
}

/// What one response has to add to the registry.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct PendingRegistrations {
    /// Topics that the registry does not list.
    pub topics: BTreeSet<Arc<str>>,
    /// Channels of the scope's topic that the registry does not list.
    pub channels: BTreeSet<Arc<str>>,
    /// The nsqds that the registry does not list in this scope, or not with all their topics.
    pub nsqds: BTreeMap<ProducerId, PendingNsqd>,
}

/// An nsqd that the registry does not show, or not completely.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct PendingNsqd {
    /// The nsqd, as its newest session describes it.
    pub producer: OwnedProducer,
    /// In [`PendingScope::Nodes`], its missing topics, each with whether a tombstone hides the nsqd there.
    pub topics: BTreeMap<Arc<str>, bool>,
}

impl PendingRegistrations {
    /// Whether there is nothing to add.
    pub fn is_empty(&self) -> bool {
        self.topics.is_empty() && self.channels.is_empty() && self.nsqds.is_empty()
    }

    fn nsqd_entry(&mut self, session: &Session) -> &mut PendingNsqd {
        let id = &*session.producer;
        self.nsqds.entry(id.clone()).or_insert_with(|| PendingNsqd {
            producer: OwnedProducer {
                id: id.clone(),
                remote_address: session.remote_address.clone(),
                info: session.info.clone(),
                attached_at: session.identified_at,
            },
            topics: BTreeMap::new(),
        })
    }
}

/// Collects what is pending in a scope, in steps of bounded work.
///
/// Read the registry for the response afterwards: whatever is committed in between is then found twice, not missed.
#[derive(Debug)]
pub struct PendingScan {
    scope: PendingScope,
    context: QueryContext,
    found: PendingRegistrations,
    /// The last producer that the previous step examined.
    producer_cursor: Option<Arc<ProducerId>>,
    /// The last topic or channel of that producer that was examined, if there may be more.
    name_cursor: Option<Arc<str>>,
}

impl PendingScan {
    /// Starts a scan.
    pub fn new(scope: PendingScope, context: QueryContext) -> Self {
        PendingScan {
            scope,
            context,
            found: PendingRegistrations::default(),
            producer_cursor: None,
            name_cursor: None,
        }
    }

    /// Examines some more producers and names. Returns the result once all are examined.
    pub fn step(&mut self, owner: &Owner, db: &RegistrationDb) -> Option<PendingRegistrations> {
        let from = match (self.producer_cursor.take(), &self.name_cursor) {
            (None, _) => Unbounded,
            (Some(id), Some(_)) if owner.overdue.producers.contains(&id) => Included(id),
            (Some(id), _) => {
                self.name_cursor = None;
                Excluded(id)
            }
        };
        let mut work = 0;
        for id in owner.overdue.producers.range((from, Unbounded)) {
            let after = self.name_cursor.take();
            if let Some(wanted) = owner.wanted(id, db) {
                if after.is_none() {
                    self.add_producer(&wanted);
                }
                work += self.add_names(&wanted, after.as_ref());
            }
            work += 1;
            if work >= MAX_SCAN_STEP {
                self.producer_cursor = Some(id.clone());
                return None;
            }
        }
        Some(std::mem::take(&mut self.found))
    }

    fn add_producer(&mut self, wanted: &WantedView<'_>) {
        let (db, id, context) = (wanted.db, wanted.id, self.context);
        let is_missing = match &self.scope {
            PendingScope::Lookup(topic) => {
                let is_served = wanted.is_served(&(topic.clone(), None));
                if is_served && db.channels(topic).is_none() {
                    self.found.topics.insert(topic.clone());
                }
                is_served
                    && !db.lists_topic(id, topic, context)
                    && !db.is_tombstoned(id, topic, context)
            }
            PendingScope::Nodes => !db.lists_producer(id, context),
            PendingScope::Connections => {
                !wanted.is_active() || db.is_member_hidden(wanted.member, context)
            }
            PendingScope::Channels(_) | PendingScope::Topics => false,
        };
        if is_missing {
            self.found.nsqd_entry(wanted.newest);
        }
    }

    /// Examines the next page of the producer's topics or channels. Returns its length.
    fn add_names(&mut self, wanted: &WantedView<'_>, after: Option<&Arc<str>>) -> usize {
        let topic = match &self.scope {
            PendingScope::Lookup(topic) | PendingScope::Channels(topic) => Some(topic),
            PendingScope::Topics | PendingScope::Nodes => None,
            PendingScope::Connections => return 0,
        };
        let (db, id, context) = (wanted.db, wanted.id, self.context);
        let page = wanted.next_page(topic, after);
        for name in &page {
            if let Some(topic) = topic {
                if db.shared_key(topic, Some(name)).is_none()
                    && wanted.is_served(&(topic.clone(), Some(name.clone())))
                {
                    self.found.channels.insert(name.clone());
                }
            } else if self.scope == PendingScope::Topics {
                if db.channels(name).is_none() && wanted.is_served(&(name.clone(), None)) {
                    self.found.topics.insert(name.clone());
                }
            } else if !db.lists_topic(id, name, context) && wanted.is_served(&(name.clone(), None))
            {
                let is_tombstoned = db.is_tombstoned(id, name, context);
                self.found
                    .nsqd_entry(wanted.newest)
                    .topics
                    .insert(name.clone(), is_tombstoned);
            }
        }
        self.name_cursor = page.last().filter(|_| page.len() == MAX_SCAN_STEP).cloned();
        page.len()
    }
}

/// What the live sessions of one producer want.
struct WantedView<'a> {
    id: &'a ProducerId,
    producer: &'a ProducerState,
    sessions: Vec<&'a Session>,
    newest: &'a Session,
    member: MemberId,
    db: &'a RegistrationDb,
}

impl WantedView<'_> {
    /// Whether responses must contain the name: the table at the top of this file.
    fn is_served(&self, name: &SharedRegistrationKey) -> bool {
        let (topic, channel) = name;
        let channel = channel.as_deref();
        self.sessions.iter().any(|session| {
            session.overdue.contains(topic, channel)
                || session.claims.contains(topic, channel)
                    && (self
                        .db
                        .is_claim_recorded(self.member, self.id, topic, channel)
                        || session.is_confirmed(name) && !self.producer.is_removed_remotely(name))
        })
    }

    /// The next channels of this topic or, without one, the next topics.
    fn next_page(&self, topic: Option<&Arc<str>>, after: Option<&Arc<str>>) -> Vec<Arc<str>> {
        let mut names = BTreeSet::new();
        for session in &self.sessions {
            match topic {
                Some(topic) => names.extend(
                    session
                        .claims
                        .channels_after(topic, after)
                        .take(MAX_SCAN_STEP),
                ),
                None => names.extend(session.claims.topics_after(after).take(MAX_SCAN_STEP)),
            }
        }
        names.into_iter().take(MAX_SCAN_STEP).cloned().collect()
    }

    /// Whether the registry has an active attachment at this member.
    fn is_active(&self) -> bool {
        let recorded = self.db.recorded_attachment(self.member, self.id);
        recorded.is_some_and(|recorded| recorded.active)
    }

    /// Whether the registry fails to show the attachment or the names that were confirmed earlier, or soon will.
    fn needs_repair(&self) -> bool {
        let member = self.db.member(self.member);
        !self.is_active()
            || self.producer.undecided.attachment
            || self.producer.undecided.activity
            || member.is_some_and(|member| member.away.is_some())
            || self.producer.needs_restore && self.producer.is_reconciling()
    }
}

impl Owner {
    /// Whether anything may be pending. If not, no scan is needed.
    pub fn has_overdue(&self) -> bool {
        !self.overdue.producers.is_empty()
    }

    /// Returns whether the pending registrations may have changed since the last call.
    pub fn take_pending_changed(&mut self) -> bool {
        std::mem::take(&mut self.overdue.changed)
    }

    /// The number of attachments, topics and channels that could not be committed in time.
    pub(super) fn count_pending(&self, db: &RegistrationDb) -> usize {
        self.overdue
            .producers
            .iter()
            .filter_map(|id| self.wanted(id, db))
            .map(|wanted| {
                let names: usize = wanted
                    .sessions
                    .iter()
                    .map(|session| session.overdue.len())
                    .sum();
                names + usize::from(wanted.needs_repair())
            })
            .sum()
    }

    /// Records that a command gets its response although the registry may not show its change.
    pub(super) fn mark_overdue(&mut self, session: SessionId, condition: &WaitCondition) {
        let Some(session) = self.sessions.get_mut(&session) else {
            return;
        };
        match condition {
            WaitCondition::Claim(name) if session.is_unconfirmed(name) => {
                session.overdue.insert(name);
                session.recorded_until = None;
            }
            WaitCondition::Attached | WaitCondition::Active => {}
            WaitCondition::Claim(_) | WaitCondition::Release(_) | WaitCondition::SessionEnded => {
                return;
            }
        }
        self.overdue.insert(&session.producer);
        self.overdue.changed = true;
    }

    /// Stops serving a name that was deleted over HTTP. Otherwise, nsqds would create a deleted channel again.
    pub(super) fn remove_overdue_name(&mut self, topic: &str, channel: Option<&str>) {
        for session in self.sessions.values_mut() {
            self.overdue.changed |= session.overdue.remove(topic, channel);
        }
    }

    /// Marks as overdue the names that got `OK` a while ago, but that this member has not applied: the leader may have
    /// failed before it sent the new commit index.
    pub(super) fn mark_unapplied(&mut self) {
        let deadline = self
            .now
            .monotonic
            .saturating_sub(self.settings.commit_timeout);
        let mut claims = Vec::new();
        for batch in &mut self.in_flight {
            if batch.committed_at.is_some_and(|at| at <= deadline)
                && !std::mem::replace(&mut batch.is_overdue, true)
            {
                claims.extend(batch.changes.iter().cloned());
            }
        }
        for change in claims {
            let ProposedChange::Claimed(id, name) = change else {
                continue;
            };
            let sessions = self
                .producers
                .get(&id)
                .map(|producer| producer.sessions.clone());
            let condition = WaitCondition::Claim(name);
            for session in sessions.into_iter().flatten() {
                self.mark_overdue(session, &condition);
            }
        }
    }

    /// Decides whether a producer is overdue. A producer can also become overdue without a command, for example when
    /// this member is recorded as away and cannot commit its return.
    pub(super) fn check_overdue(&mut self, id: &Arc<ProducerId>, db: &RegistrationDb) {
        let has_names = self.skip_recorded(id, db);
        let wanted = self.wanted(id, db);
        let needs_repair = wanted.as_ref().is_some_and(WantedView::needs_repair);
        let has_names = has_names && wanted.is_some();
        let Some(producer) = self.producers.get_mut(id) else {
            return;
        };
        let now = self.now.monotonic;
        producer.needs_restore &= producer.all_removed_remotely
            || !producer.removed_remotely.is_empty()
            || producer.is_reconciling();
        producer.needs_repair_since =
            needs_repair.then(|| producer.needs_repair_since.unwrap_or(now));
        let is_late = producer
            .needs_repair_since
            .is_some_and(|since| since + self.settings.commit_timeout <= now);
        if has_names || is_late {
            self.overdue.insert(id);
        } else if !needs_repair {
            self.overdue.remove(id);
        }
    }

    /// Skips overdue names that the registry has anyway, as when nsqds reconnect to a restarted member that has no
    /// quorum. Otherwise every response would have to examine all of these nsqds. Returns whether any name is left.
    fn skip_recorded(&mut self, id: &Arc<ProducerId>, db: &RegistrationDb) -> bool {
        let (Some(local), Some(producer)) = (self.local, self.producers.get(id)) else {
            return false;
        };
        let stays_recorded = |name: &SharedRegistrationKey| {
            let (topic, channel) = name;
            !producer.undecided.attachment
                && !producer.undecided.contains(name)
                && db.is_claim_recorded(local.member, id, topic, channel.as_deref())
        };
        let mut is_any_left = false;
        for session in &producer.sessions {
            let Some(session) = self.sessions.get_mut(session) else {
                continue;
            };
            for _ in 0..MAX_SCAN_STEP {
                let next = session
                    .overdue
                    .names_after(session.recorded_until.as_ref(), 1)
                    .pop();
                let Some(name) = next.filter(stays_recorded) else {
                    break;
                };
                session.recorded_until = Some(name);
            }
            is_any_left |= !session
                .overdue
                .names_after(session.recorded_until.as_ref(), 1)
                .is_empty();
        }
        is_any_left
    }

    /// Returns `None` if the producer has no live session, or if another member has removed its attachment and the nsqd
    /// has sent nothing since.
    fn wanted<'a>(&'a self, id: &'a ProducerId, db: &'a RegistrationDb) -> Option<WantedView<'a>> {
        let producer = self
            .producers
            .get(id)
            .filter(|producer| !producer.all_removed_remotely)?;
        let sessions: Vec<&Session> = self
            .sessions_of(id)
            .filter(|session| !self.is_silent(session))
            .collect();
        Some(WantedView {
            id,
            producer,
            newest: sessions.last()?,
            sessions,
            member: self.local?.member,
            db,
        })
    }
}
