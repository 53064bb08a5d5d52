//! Decides when which nsqd is visited. PURE.
//!
//! | a session | the scheduler |
//! |---|---|
//! | registers a topic that may need channels | has the topic visited after 250 ms |
//! | then registers a channel, which nsqd normally does within milliseconds, unregisters the topic, or ends | visits nothing |
//! | has had a topic that any member may have repaired | has it looked at again after ten seconds, in case that member has died during its pause |
//! | has a gap for two seconds | has the gap closed. If the nsqd has the channel already, it is not asked again |
//! | has unregistered a channel that no other nsqd had, and sends a later PING | has the topic's statistics read |
//! | belongs to an nsqd whose visit has failed | retries with a growing delay |
//! | needs no visit | has its nsqd checked after 30 seconds and every five minutes, so that a firewall shows before it matters |
//!
//! A *pause note* says that this member may have paused a topic. It outlives its session and, in a file, the process. It
//! counts only while its nsqd is connected to the cluster, and a stored note only until a channel has received a message.
//!
//! Checks and retries may take only a quarter of the visits, so that dead nsqds do not hold up the others. Attempts to
//! adopt an nsqd may take another quarter.

mod nsqd;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use raftlookupd_raft::storage::registry::db::SharedRegistrationKey;
use raftlookupd_raft::storage::registry::values::{PeerInfo, ProducerId};
use raftlookupd_raft::storage::sorted_hash_map::SortedHashMap;
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use serde::{Deserialize, Serialize};

use super::member_deletions::DeletionCheck;
use crate::api::Producer;
use crate::metrics::RepairCounts;
use crate::nsqd::client::channels::PauseState;
use crate::nsqd::client::identity::ExpectedProcess;
use crate::nsqd::owner::SessionId;
use nsqd::{Nsqd, Priority};
pub(super) use nsqd::{PriorListing, Task, TaskResult};

/// Limits the topics that wait for a repair, for one session and for all, and likewise those that wait for a second
/// look. A name takes less than 300 bytes.
const MAX_NAMES_PER_SESSION: usize = 10_000;
const MAX_NAMES: usize = 100_000;

/// Beyond this many names, nsqds whose visit has failed keep none, and leave the rest to the nsqds that can be repaired.
const MAX_NAMES_WITH_FAILURES: usize = MAX_NAMES / 2;

/// Limits the nsqds without a session that are kept for their pause notes.
const MAX_DISCONNECTED_NSQDS: usize = 1_024;

/// Limits the size of the pause notes, for one nsqd and for all. A note repeats the nsqd's identity, and typically takes
/// 300 bytes. It is normally dropped within milliseconds, before the nsqd's next topic is paused.
const MAX_NOTE_BYTES_PER_NSQD: usize = 4 << 10;
const MAX_NOTE_BYTES: usize = 512 << 10;

/// How long slow nsqds can keep another one unlisted. A late listing does less harm than missed messages, so it is long.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(60);

const BACKGROUND_SHARE_DIVISOR: usize = 4;

/// The time since the member started.
pub(super) type Time = Duration;

/// For each nsqd and topic, the channels that the nsqd lacks, in order.
pub(crate) type FoundGaps = BTreeMap<ProducerId, BTreeMap<Arc<str>, Vec<Arc<str>>>>;

/// An nsqd, as one of its sessions has described it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Target {
    /// With the address that the session comes from.
    pub(crate) nsqd: Producer,
    /// This machine's address at which the session has arrived. A stored note may lack it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) destination: Option<IpAddr>,
    #[serde(skip)]
    pub(super) expected: ExpectedProcess,
}

impl Target {
    pub(crate) fn new(
        id: &ProducerId,
        info: &PeerInfo,
        remote_address: &str,
        destination: Option<IpAddr>,
    ) -> Target {
        let nsqd = Producer {
            remote_address: remote_address.into(),
            hostname: info.hostname.clone(),
            broadcast_address: id.broadcast_address.clone(),
            tcp_port: id.tcp_port,
            http_port: info.http_port,
            version: info.version.clone(),
            ..Producer::default()
        };
        Target {
            nsqd,
            destination,
            expected: ExpectedProcess::Registered,
        }
    }

    /// Accepts other processes than the one that has registered.
    pub(super) fn expecting(self, expected: ExpectedProcess) -> Target {
        Target { expected, ..self }
    }

    pub(super) fn producer_id(&self) -> ProducerId {
        ProducerId {
            broadcast_address: self.nsqd.broadcast_address.clone(),
            tcp_port: self.nsqd.tcp_port,
        }
    }
}

/// A topic that this member may have paused. The data path has these in JSON.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct PauseNote {
    #[serde(flatten)]
    pub(super) target: Target,
    pub(super) topic: Arc<str>,
    /// Whether the pause is only for declared channels. A stored note omits it if it is false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_for_gap: bool,
}

/// Identifies an nsqd by its session, which may have ended, or by a note of an earlier process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum NsqdKey {
    Restored(usize),
    Session(SessionId),
}

impl NsqdKey {
    const MIN: NsqdKey = NsqdKey::Restored(0);

    pub(super) fn session(self) -> Option<SessionId> {
        match self {
            NsqdKey::Restored(_) => None,
            NsqdKey::Session(session) => Some(session),
        }
    }
}

/// What the scheduler knows about the nsqd that has sent a REGISTER.
#[derive(Debug, Clone, Copy)]
pub(super) struct NsqdState {
    pub(super) is_failing: bool,
    /// Whether another of its topics may wait for a visit.
    pub(super) has_room: bool,
}

/// The order to visit an nsqd. It must end with [`Scheduler::end_visit`].
#[derive(Debug)]
pub(super) struct Visit {
    pub(super) key: NsqdKey,
    pub(super) target: Arc<Target>,
    /// The topics that were due at the start.
    pub(super) topics: Vec<Arc<str>>,
    /// Whether the visit has to connect even if no topic needs that.
    pub(super) is_check: bool,
}

/// How a visit has ended.
#[derive(Debug)]
pub(super) enum VisitResult {
    NotNeeded,
    Succeeded,
    Failed(String),
}

/// The repairs that one member has yet to make.
#[derive(Debug)]
pub(super) struct Scheduler {
    nsqds: SortedHashMap<NsqdKey, Nsqd>,
    /// A producer has several keys if it has several sessions, or pause notes from an earlier one.
    by_producer: BTreeSet<(ProducerId, NsqdKey)>,
    /// The connected nsqds that have gaps.
    with_gaps: BTreeSet<NsqdKey>,
    /// The nsqds without a session, the oldest first.
    disconnected: BTreeSet<NsqdKey>,
    /// The nsqds with pause notes.
    paused: BTreeSet<NsqdKey>,
    pause_revision: u64,
    /// The nsqds that are not being visited, by the time of their next visit.
    urgent: BTreeSet<(Time, NsqdKey)>,
    background: BTreeSet<(Time, NsqdKey)>,
    visits: BTreeMap<NsqdKey, Priority>,
    background_visits: usize,
    /// The attempts to adopt an nsqd that are in progress. They count as visits.
    adoptions: usize,
    max_visits: usize,
    /// The sum of [`Nsqd::names`].
    names: usize,
    /// The number of topics that wait for a second look.
    second_looks: usize,
    is_stopping: bool,
    random: StdRng,
}

/// The commands of sessions.
impl Scheduler {
    pub(super) fn new(max_visits: usize, seed: u64) -> Scheduler {
        Scheduler {
            nsqds: SortedHashMap::default(),
            by_producer: BTreeSet::new(),
            with_gaps: BTreeSet::new(),
            disconnected: BTreeSet::new(),
            paused: BTreeSet::new(),
            pause_revision: 0,
            urgent: BTreeSet::new(),
            background: BTreeSet::new(),
            visits: BTreeMap::new(),
            background_visits: 0,
            adoptions: 0,
            max_visits,
            names: 0,
            second_looks: 0,
            is_stopping: false,
            random: StdRng::seed_from_u64(seed),
        }
    }

    pub(super) fn open(&mut self, now: Time, session: SessionId, target: Target) {
        let nsqd = Nsqd::new(now, true, target);
        // The nsqd is back, and may still have a topic that is paused.
        for key in self.keys_of(&nsqd.id) {
            if self.disconnected.contains(&key) {
                self.change(key, |earlier| earlier.retry_at(now));
            }
        }
        self.insert(NsqdKey::Session(session), nsqd);
    }

    /// Returns `None` if the session has ended.
    pub(super) fn state_of(&self, session: SessionId) -> Option<NsqdState> {
        let nsqd = self.nsqds.get(&NsqdKey::Session(session))?;
        let is_failing = nsqd.failure().is_some();
        let max_names = if is_failing {
            MAX_NAMES_WITH_FAILURES
        } else {
            MAX_NAMES
        };
        let has_room = self.names < max_names && nsqd.names() < MAX_NAMES_PER_SESSION;
        Some(NsqdState {
            is_failing,
            has_room,
        })
    }

    /// Handles REGISTER. With a prior listing, the topic needs a visit.
    pub(super) fn register(
        &mut self,
        now: Time,
        session: SessionId,
        topic: &str,
        channel: Option<&str>,
        prior_listing: Option<PriorListing>,
    ) {
        let key = NsqdKey::Session(session);
        // Most REGISTERs change nothing here.
        if prior_listing.is_some()
            || self
                .nsqds
                .get(&key)
                .is_some_and(|nsqd| nsqd.has_work_for(topic))
        {
            self.change(key, |nsqd| {
                nsqd.register(now, topic, channel, prior_listing);
            });
        }
    }

    /// Handles UNREGISTER.
    pub(super) fn unregister(
        &mut self,
        now: Time,
        session: SessionId,
        topic: &str,
        channel: Option<&str>,
    ) {
        self.change(NsqdKey::Session(session), |nsqd| match channel {
            Some(channel) => nsqd.unregister_channel(now, topic, channel),
            None => nsqd.unregister_topic(topic),
        });
    }

    /// Handles a PING after which these channels wait for the nsqd's statistics.
    pub(super) fn check_deletions(
        &mut self,
        now: Time,
        session: SessionId,
        channels: Vec<SharedRegistrationKey>,
    ) {
        let mut checks: BTreeMap<Arc<str>, DeletionCheck> = BTreeMap::new();
        for (topic, channel) in channels {
            checks.entry(topic).or_default().channels.extend(channel);
        }
        self.change(NsqdKey::Session(session), |nsqd| {
            for (topic, check) in checks {
                nsqd.add_deletion_check(now, topic, check);
            }
        });
    }

    /// Returns the session's nsqd.
    pub(super) fn close(&mut self, session: SessionId) -> Option<ProducerId> {
        let key = NsqdKey::Session(session);
        let id = self.nsqds.get(&key)?.id.clone();
        self.change(key, Nsqd::disconnect);
        Some(id)
    }

    /// Replaces the gaps with those that the registry shows now.
    pub(super) fn set_gaps(&mut self, now: Time, found: &FoundGaps) {
        let affected: BTreeSet<NsqdKey> = found
            .keys()
            .flat_map(|id| self.keys_of(id))
            .filter(|key| self.nsqds.get(key).is_some_and(Nsqd::is_connected))
            .chain(self.with_gaps.iter().copied())
            .collect();
        for key in affected {
            self.change(key, |nsqd| nsqd.set_gaps(now, found.get(&nsqd.id)));
        }
    }
}

/// The visits.
impl Scheduler {
    /// When [`start_visit`](Self::start_visit) may have something to return, unless a visit ends first.
    pub(super) fn next_visit_at(&self) -> Option<Time> {
        self.open_queues()
            .filter_map(BTreeSet::first)
            .map(|(at, _)| *at)
            .min()
    }

    /// The queues from which a visit may start, the more urgent one first.
    fn open_queues(&self) -> impl Iterator<Item = &BTreeSet<(Time, NsqdKey)>> {
        let has_room = self.has_room_for_visit();
        let has_background_room = has_room && self.background_visits < self.background_share();
        let urgent = has_room.then_some(&self.urgent);
        urgent
            .into_iter()
            .chain(has_background_room.then_some(&self.background))
    }

    fn has_room_for_visit(&self) -> bool {
        !self.is_stopping && self.visits.len() + self.adoptions < self.max_visits
    }

    fn background_share(&self) -> usize {
        self.max_visits.div_ceil(BACKGROUND_SHARE_DIVISOR)
    }

    /// Returns whether there is room for an attempt to adopt an nsqd, which must end with
    /// [`end_adoption`](Self::end_adoption).
    pub(super) fn start_adoption(&mut self) -> bool {
        let has_room = self.has_room_for_visit() && self.adoptions < self.background_share();
        self.adoptions += usize::from(has_room);
        has_room
    }

    pub(super) fn end_adoption(&mut self) {
        self.adoptions -= 1;
    }

    pub(super) fn start_visit(&mut self, now: Time) -> Option<Visit> {
        loop {
            let (_, key) = *self
                .open_queues()
                .filter_map(BTreeSet::first)
                .find(|(at, _)| *at <= now)?;
            // What the nsqd was scheduled for may have been done since.
            let is_due = self.change(key, |nsqd| {
                nsqd.reschedule().is_some_and(|(_, at)| at <= now)
            });
            let Some(nsqd) = self.nsqds.get(&key).filter(|_| is_due == Some(true)) else {
                continue;
            };
            let (priority, at) = nsqd.schedule()?;
            if priority == Priority::Background
                && !self.open_queues().any(|queue| queue.contains(&(at, key)))
            {
                continue;
            }
            let mut visit = Visit {
                key,
                target: self.target_of(nsqd),
                topics: nsqd.due_topics(now),
                is_check: priority == Priority::Background,
            };
            // All members visit the nsqd at the same time. In different orders, they share the work instead of repeating it.
            visit.topics.shuffle(&mut self.random);
            // Many checks of deleted channels must not delay a topic that is withheld or paused.
            visit.topics.sort_by_key(|topic| !nsqd.has_work_for(topic));
            self.queue(priority).remove(&(at, key));
            self.visits.insert(key, priority);
            self.background_visits += usize::from(visit.is_check);
            return Some(visit);
        }
    }

    /// An nsqd with a pause note may have come back at another address.
    fn target_of(&self, nsqd: &Nsqd) -> Arc<Target> {
        if nsqd.is_connected() || nsqd.failure().is_none() {
            return nsqd.target.clone();
        }
        let newest = self
            .keys_of(&nsqd.id)
            .iter()
            .filter_map(|key| self.nsqds.get(key))
            .rfind(|other| other.is_connected());
        newest.unwrap_or(nsqd).target.clone()
    }

    /// What a topic needs now; `None` if that has been done, for example by another member.
    pub(super) fn task(&self, now: Time, key: NsqdKey, topic: &Arc<str>) -> Option<Task> {
        let nsqd = self.nsqds.get(&key).filter(|_| !self.is_stopping)?;
        nsqd.task(now, topic, self.has_room_for_note(nsqd))
    }

    /// Returns whether the topic has had the visit that its REGISTER has waited for.
    pub(super) fn finish_task(
        &mut self,
        now: Time,
        key: NsqdKey,
        task: &Task,
        result: TaskResult,
    ) -> bool {
        // Like the topics of a failing nsqd, these must leave room for others. A false nsqd may never get a note.
        let result = match result {
            TaskResult::NoRoom if self.names >= MAX_NAMES_WITH_FAILURES => TaskResult::Postponed,
            result => result,
        };
        self.change(key, |nsqd| nsqd.finish_task(now, task, result)) == Some(true)
    }

    /// Takes the check of a topic's unregistered channels, if one is due. If it fails, the channels stay in the registry.
    pub(super) fn take_deletion_check(
        &mut self,
        now: Time,
        key: NsqdKey,
        topic: &Arc<str>,
    ) -> Option<DeletionCheck> {
        self.change(key, |nsqd| nsqd.take_deletion_check(now, topic))?
    }

    pub(super) fn repeat_deletion_check(
        &mut self,
        at: Time,
        key: NsqdKey,
        topic: Arc<str>,
        check: DeletionCheck,
    ) {
        self.change(key, |nsqd| nsqd.add_deletion_check(at, topic, check));
    }

    /// Records that a visit leaves a topic without channels, which therefore needs no second look.
    pub(super) fn record_stays_empty(&mut self, key: NsqdKey, topic: &str) {
        self.change(key, |nsqd| nsqd.record_stays_empty(topic));
    }

    /// Returns whether the nsqd has begun to fail, or has recovered.
    pub(super) fn end_visit(&mut self, now: Time, key: NsqdKey, result: VisitResult) -> bool {
        let keeps_topics = self.names < MAX_NAMES_WITH_FAILURES;
        self.background_visits -=
            usize::from(self.visits.remove(&key) == Some(Priority::Background));
        let has_changed = self.change(key, |nsqd| {
            let was_failing = nsqd.failure().is_some();
            match result {
                VisitResult::NotNeeded => {}
                VisitResult::Succeeded => nsqd.on_success(now),
                VisitResult::Failed(reason) => nsqd.on_failure(now, reason, keeps_topics),
            }
            nsqd.end_turn(now);
            nsqd.failure().is_some() != was_failing
        });
        has_changed == Some(true)
    }

    /// The sessions whose nsqds have waited too long for a visit.
    pub(super) fn overdue_sessions(&self, now: Time) -> Vec<SessionId> {
        let overdue = self
            .urgent
            .iter()
            .take_while(|(at, _)| *at + QUEUE_TIMEOUT <= now);
        overdue.filter_map(|(_, key)| key.session()).collect()
    }

    /// Starts no further visit or task.
    pub(super) fn stop(&mut self) {
        self.is_stopping = true;
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.is_stopping
    }
}

/// The pause notes.
impl Scheduler {
    /// Call this before the pause is requested. Returns `false` if there is no room for a note, which forbids the pause.
    #[must_use]
    pub(super) fn note_pause(
        &mut self,
        now: Time,
        key: NsqdKey,
        topic: &Arc<str>,
        is_for_gap: bool,
    ) -> bool {
        let is_noted = self
            .nsqds
            .get(&key)
            .is_some_and(|nsqd| nsqd.has_pause_note(topic));
        let has_room = is_noted || self.make_room_for_note(key);
        if has_room {
            self.change(key, |nsqd| nsqd.note_pause(now, topic, is_for_gap));
        }
        has_room
    }

    /// Returns whether this nsqd may get another note. The nsqds with the most notes give way to it, or whoever poses as
    /// them could prevent all pauses.
    fn make_room_for_note(&mut self, key: NsqdKey) -> bool {
        let nsqd = self.nsqds.get(&key);
        let Some(nsqd) = nsqd.filter(|nsqd| self.has_room_for_note(nsqd)) else {
            return false;
        };
        let bytes = nsqd.bytes_per_note();
        while self.note_bytes(&self.paused) + bytes > MAX_NOTE_BYTES {
            let idle = self
                .paused
                .iter()
                .filter(|key| !self.visits.contains_key(key));
            let Some(largest) = idle.max_by_key(|key| self.note_bytes([*key])) else {
                return false;
            };
            self.change(*largest, Nsqd::forget_pauses);
        }
        true
    }

    /// Whether another note fits within the limit for one nsqd.
    fn has_room_for_note(&self, nsqd: &Nsqd) -> bool {
        self.note_bytes(&self.keys_of(&nsqd.id)) + nsqd.bytes_per_note() <= MAX_NOTE_BYTES_PER_NSQD
    }

    fn note_bytes<'a>(&self, keys: impl IntoIterator<Item = &'a NsqdKey>) -> usize {
        let nsqds = keys.into_iter().filter_map(|key| self.nsqds.get(key));
        nsqds.map(Nsqd::note_bytes).sum()
    }

    /// Records what a plan with an unpause has left behind.
    pub(super) fn record_pause(&mut self, now: Time, key: NsqdKey, topic: &str, state: PauseState) {
        self.change(key, |nsqd| nsqd.record_pause(now, topic, state));
    }

    pub(super) fn restore_pauses(&mut self, now: Time, notes: Vec<PauseNote>) {
        for (index, note) in notes.into_iter().enumerate() {
            let mut nsqd = Nsqd::new(now, false, note.target);
            nsqd.note_pause(now, &note.topic, note.is_for_gap);
            self.insert(NsqdKey::Restored(index), nsqd);
        }
    }

    /// Increases whenever the notes change.
    pub(super) fn pause_revision(&self) -> u64 {
        self.pause_revision
    }

    pub(super) fn pause_notes(&self) -> Vec<PauseNote> {
        self.paused
            .iter()
            .filter_map(|key| self.nsqds.get(key))
            .flat_map(Nsqd::pause_notes)
            .collect()
    }
}

/// The state as a whole.
impl Scheduler {
    /// The connected nsqds whose last visit has failed, each with the reason.
    pub(super) fn failures(&self) -> impl Iterator<Item = (&Target, &str)> {
        self.nsqds
            .values()
            .filter(|nsqd| nsqd.is_connected())
            .filter_map(|nsqd| Some((&*nsqd.target, nsqd.failure()?)))
    }

    /// `withheld` is the owner's number of withheld topics.
    pub(super) fn counts(&self, withheld: usize) -> RepairCounts {
        let nsqds = || self.nsqds.values();
        RepairCounts {
            withheld,
            paused_topics: nsqds().map(Nsqd::pause_count).sum(),
            unchecked_nsqds: nsqds().filter(|nsqd| nsqd.is_unchecked()).count(),
            unreachable_nsqds: self.failures().count(),
            visits: self.visits.len() + self.adoptions,
        }
    }

    /// The keys of a producer, the oldest first.
    fn keys_of(&self, id: &ProducerId) -> Vec<NsqdKey> {
        self.by_producer
            .range((id.clone(), NsqdKey::MIN)..)
            .take_while(|(other, _)| other == id)
            .map(|(_, key)| *key)
            .collect()
    }

    fn insert(&mut self, key: NsqdKey, nsqd: Nsqd) {
        self.pause_revision += u64::from(nsqd.pause_count() > 0);
        self.by_producer.insert((nsqd.id.clone(), key));
        self.nsqds.insert(key, nsqd);
        self.change(key, |nsqd| nsqd.reschedule());
    }

    /// Changes an nsqd, and keeps the queues and the totals up to date.
    fn change<T>(&mut self, key: NsqdKey, change: impl FnOnce(&mut Nsqd) -> T) -> Option<T> {
        let nsqd = self.nsqds.get_mut(&key)?;
        let old_schedule = nsqd.schedule();
        let old_pauses = nsqd.pause_count();
        self.names -= nsqd.names();
        self.second_looks -= nsqd.second_look_count();
        let result = change(nsqd);
        self.names += nsqd.names();
        // A second look is hardly ever needed, so it takes no room from repairs, and is the first thing to go.
        nsqd.limit_second_looks((MAX_NAMES - self.second_looks).min(MAX_NAMES_PER_SESSION));
        self.second_looks += nsqd.second_look_count();
        self.pause_revision += u64::from(nsqd.pause_count() != old_pauses);
        set_member(&mut self.paused, key, nsqd.pause_count() > 0);
        let is_connected = nsqd.is_connected();
        set_member(&mut self.with_gaps, key, is_connected && nsqd.has_gaps());
        let schedule = nsqd.schedule();
        // A visit in progress may still pause a topic.
        if self.visits.contains_key(&key) {
            return Some(result);
        }
        if let Some((priority, at)) = old_schedule {
            self.queue(priority).remove(&(at, key));
        }
        if !is_connected && !self.paused.contains(&key) {
            self.remove(key);
            return Some(result);
        }
        if let Some((priority, at)) = schedule {
            self.queue(priority).insert((at, key));
        }
        set_member(&mut self.disconnected, key, !is_connected);
        if self.disconnected.len() > MAX_DISCONNECTED_NSQDS
            && let Some(oldest) = self
                .disconnected
                .iter()
                .find(|key| !self.visits.contains_key(key))
        {
            self.remove(*oldest);
        }
        Some(result)
    }

    /// Forgets an nsqd that has no session, and is not being visited.
    fn remove(&mut self, key: NsqdKey) {
        let Some(nsqd) = self.nsqds.remove(&key) else {
            return;
        };
        if let Some((priority, at)) = nsqd.schedule() {
            self.queue(priority).remove(&(at, key));
        }
        self.by_producer.remove(&(nsqd.id, key));
        debug_assert_eq!(self.by_producer.len(), self.nsqds.len());
        self.disconnected.remove(&key);
        self.pause_revision += u64::from(self.paused.remove(&key));
    }

    fn queue(&mut self, priority: Priority) -> &mut BTreeSet<(Time, NsqdKey)> {
        match priority {
            Priority::Urgent => &mut self.urgent,
            Priority::Background => &mut self.background,
        }
    }
}

fn set_member(set: &mut BTreeSet<NsqdKey>, key: NsqdKey, is_member: bool) {
    if is_member {
        set.insert(key);
    } else {
        set.remove(&key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Time = Duration::ZERO;

    /// Opens a session of the nsqd with this port, and notes as many pauses as possible. Returns their number.
    fn fill(scheduler: &mut Scheduler, session: u64, tcp_port: i64, hostname: &str) -> usize {
        let nsqd = Producer {
            hostname: hostname.into(),
            tcp_port,
            ..Producer::default()
        };
        let (session, destination) = (SessionId(session), None);
        scheduler.open(
            NOW,
            session,
            Target {
                nsqd,
                destination,
                expected: ExpectedProcess::Registered,
            },
        );
        let key = NsqdKey::Session(session);
        let topics = (0..100).map(|number| Arc::from(format!("{number:064}")));
        topics
            .filter(|topic| scheduler.note_pause(NOW, key, topic, true))
            .count()
    }

    #[test]
    fn the_notes_of_one_nsqd_are_limited_across_its_sessions() {
        let mut scheduler = Scheduler::new(1, 0);
        assert!((8..20).contains(&fill(&mut scheduler, 1, 4150, "host")));
        assert_eq!(fill(&mut scheduler, 2, 4150, "host"), 0);
        assert_eq!(fill(&mut scheduler, 3, 4250, &"\u{1}".repeat(1_000)), 0);
        // A topic that has its note can be paused again.
        let (key, topic) = (NsqdKey::Session(SessionId(1)), format!("{:064}", 0));
        assert!(scheduler.note_pause(NOW, key, &topic.into(), true));
    }

    #[test]
    fn second_looks_are_limited_and_take_no_room_from_repairs() {
        let mut scheduler = Scheduler::new(1, 0);
        fill(&mut scheduler, 1, 4150, "host");
        for number in 0..=MAX_NAMES_PER_SESSION {
            let (topic, unlisted) = (format!("t{number}"), Some(PriorListing::Unlisted));
            scheduler.register(NOW, SessionId(1), &topic, None, unlisted);
            scheduler.register(
                Duration::from_secs(1),
                SessionId(1),
                &topic,
                Some("c"),
                None,
            );
        }
        assert_eq!(
            (scheduler.names, scheduler.second_looks),
            (0, MAX_NAMES_PER_SESSION)
        );
    }

    #[test]
    fn a_topic_without_room_for_its_note_stays_due_unless_many_names_wait() {
        for (other_names, stays_due) in [(0, true), (MAX_NAMES_WITH_FAILURES, false)] {
            let mut scheduler = Scheduler::new(1, 0);
            fill(&mut scheduler, 1, 4150, "host");
            scheduler.names += other_names;
            let (key, topic) = (NsqdKey::Session(SessionId(1)), Arc::from("orders"));
            let unlisted = Some(PriorListing::Unlisted);
            scheduler.change(key, |nsqd| nsqd.register(NOW, &topic, None, unlisted));
            let now = Duration::from_secs(1);
            let task = scheduler.task(now, key, &topic).unwrap();
            assert!(scheduler.finish_task(now, key, &task, TaskResult::NoRoom));
            assert_eq!(scheduler.task(5 * now, key, &topic).is_some(), stays_due);

            let gaps = BTreeMap::from([(topic.clone(), vec!["declared".into()])]);
            scheduler.change(key, |nsqd| nsqd.set_gaps(now, Some(&gaps)));
            let task = scheduler.task(5 * now, key, &topic).unwrap();
            assert!(
                !task.waits_for_room() && task.new_since.is_none(),
                "{task:?}"
            );
            scheduler.finish_task(5 * now, key, &task, TaskResult::Postponed);
            assert_eq!(scheduler.names - other_names, usize::from(stays_due));
        }
    }

    #[test]
    fn all_notes_are_limited_and_the_largest_give_way() {
        let mut scheduler = Scheduler::new(1, 0);
        let small = fill(&mut scheduler, 1, 4150, &"h".repeat(2_000));
        for id in 2..200 {
            assert_eq!(fill(&mut scheduler, id, id as i64, &"h".repeat(3_000)), 1);
        }
        let notes = scheduler.pause_notes();
        assert!(serde_json::to_vec(&notes).unwrap().len() <= MAX_NOTE_BYTES);
        assert_eq!((small, notes[0].target.nsqd.tcp_port), (1, 4150));
    }
}
