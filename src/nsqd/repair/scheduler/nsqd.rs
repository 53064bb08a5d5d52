//! Holds what the scheduler knows about one nsqd: what its topics need, and when it has to be visited. PURE.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Included, Unbounded};
use std::sync::Arc;
use std::time::Duration;

use raftlookupd_raft::storage::registry::values::ProducerId;

use super::{Need, PassedRegister, PauseNote, Target, Time};
use crate::nsqd::client::channels::{ChannelPlan, PauseState};
use crate::nsqd::client::stats::TopicStats;
use crate::nsqd::owner::SessionId;

/// How long an nsqd may take to fetch and register the channels of a new topic by itself.
const REPAIR_DELAY: Duration = Duration::from_millis(250);

/// For how long after the first one PINGs can be withheld. An nsqd that was held up sends two in a row. Its next regular
/// PING passes, or the session could count as silent.
const WITHHELD_PINGS_PERIOD: Duration = Duration::from_secs(10);

/// How long a gap must last. An nsqd registers its channels one at a time.
const GAP_DELAY: Duration = Duration::from_secs(2);

/// When a task that could not be completed is tried again, although its nsqd has not failed.
const POSTPONE_DELAY: Duration = Duration::from_secs(2);

/// The delay before a failed visit is repeated doubles from the first value to the second.
const MIN_RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);

/// A fleet that is starting needs the member for its registrations.
const FIRST_CHECK_DELAY: Duration = Duration::from_secs(30);
const CHECK_INTERVAL: Duration = Duration::from_secs(300);

/// How long after its timeout a pause may still arrive.
const LATE_PAUSE_TIMEOUT: Duration = Duration::from_secs(30);

/// The note of an nsqd that never responds again is dropped after this time.
const PAUSE_NOTE_TIMEOUT: Duration = Duration::from_secs(7 * 86_400);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Priority {
    Urgent,
    /// A check, or the retry of a failed visit.
    Background,
}

#[derive(Debug)]
pub(super) struct Nsqd {
    pub(super) id: ProducerId,
    pub(super) target: Arc<Target>,
    session: Option<SessionId>,
    first_ping_at: Option<Time>,
    new_topics: BTreeMap<Arc<str>, NewTopic>,
    /// The number of new topics and of their withheld channels.
    names: usize,
    gaps: BTreeMap<Arc<str>, Gap>,
    pauses: BTreeMap<Arc<str>, Pause>,
    health: Health,
    /// When the next check or retry is due.
    check_at: Time,
    /// When the first task is due. It can be too early, because finished tasks do not update it.
    task_at: Option<Time>,
    /// When it last went to the back of the queue.
    queued_at: Time,
}

/// A topic that may have no durable channel.
#[derive(Debug)]
struct NewTopic {
    due_at: Time,
    /// The withheld ephemeral channels; `None` if the owner has the topic already.
    withheld: Option<BTreeSet<String>>,
    need: Need,
}

impl NewTopic {
    /// Whether it is withheld only because the registry had not loaded.
    fn is_unknown(&self) -> bool {
        self.need == Need::Unknown && self.withheld.is_some()
    }
}

#[derive(Debug)]
struct Gap {
    channels: Vec<Arc<str>>,
    /// `None` if the nsqd has these channels, although it has not registered them.
    due_at: Option<Time>,
}

#[derive(Debug)]
struct Pause {
    due_at: Time,
    /// Until then, a topic that is not paused may still become so.
    watch_until: Time,
    expires_at: Time,
}

#[derive(Debug)]
enum Health {
    Unchecked,
    Reachable,
    Failing {
        reason: String,
        retry_delay: Duration,
    },
}

/// What one topic needs.
#[derive(Debug)]
pub(crate) struct Task {
    pub(crate) topic: Arc<str>,
    pub(crate) started_at: Time,
    /// Since when the repair of a topic that may have no durable channel is due.
    pub(crate) new_since: Option<Time>,
    /// Whether the nsqd was not listed for the topic when it registered the topic.
    was_unlisted: bool,
    /// Declared channels that the nsqd has not registered.
    pub(crate) gap: Vec<Arc<str>>,
    /// Whether this member may have left the topic paused.
    pub(crate) has_pause_note: bool,
}

/// How a task has ended, if its nsqd has not failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TaskResult {
    Done,
    /// The registry could not say what the topic needs.
    Postponed,
}

impl Task {
    /// Whether messages may be waiting. That justifies a repair from a registry that no quorum has confirmed.
    pub(crate) fn may_have_messages(&self) -> bool {
        self.new_since.is_some() || self.has_pause_note
    }

    /// Whether the topic gets all listed channels, as it would have if its nsqd had asked for them.
    pub(crate) fn needs_first_channels(&self, stats: &TopicStats) -> bool {
        self.may_have_messages() && stats.channels.is_empty()
            || self.was_unlisted && !stats.has_durable_channel()
    }

    /// Decides what to do to the topic. `listed` has its durable channels, and `gap` those of this task's gap that a
    /// quorum has just confirmed.
    pub(crate) fn plan(
        &self,
        stats: &TopicStats,
        listed: &BTreeSet<String>,
        gap: &BTreeSet<String>,
    ) -> ChannelPlan {
        if self.has_pause_note && stats.paused {
            ChannelPlan::resuming(stats, listed)
        } else if self.needs_first_channels(stats) {
            ChannelPlan::new(stats, listed, listed)
        } else {
            // Channels that nobody has declared may differ between nsqds on purpose.
            ChannelPlan::new(stats, gap, listed)
        }
    }
}

/// The commands of its session.
impl Nsqd {
    pub(super) fn new(now: Time, session: Option<SessionId>, target: Target) -> Nsqd {
        Nsqd {
            id: target.producer_id(),
            target: Arc::new(target),
            session,
            first_ping_at: None,
            new_topics: BTreeMap::new(),
            names: 0,
            gaps: BTreeMap::new(),
            pauses: BTreeMap::new(),
            health: Health::Unchecked,
            check_at: now + FIRST_CHECK_DELAY,
            task_at: None,
            queued_at: now,
        }
    }

    /// Records the REGISTER of a topic that needs channels, or of its ephemeral channel. Returns whether it is withheld.
    pub(super) fn withhold(
        &mut self,
        now: Time,
        topic: &str,
        channel: Option<&str>,
        need: Need,
    ) -> bool {
        if !self.new_topics.contains_key(topic) {
            let new_topic = NewTopic {
                due_at: now + REPAIR_DELAY,
                withheld: (self.failure().is_none() && need != Need::ChannelsIfEmpty)
                    .then(BTreeSet::new),
                need,
            };
            self.add_task_at(new_topic.due_at);
            self.new_topics.insert(topic.into(), new_topic);
            self.names += 1;
        }
        let Some(withheld) = self
            .new_topics
            .get_mut(topic)
            .and_then(|topic| topic.withheld.as_mut())
        else {
            return false;
        };
        self.names += usize::from(channel.is_some_and(|channel| withheld.insert(channel.into())));
        true
    }

    pub(super) fn resolve_unknown(
        &mut self,
        only_topic: Option<&str>,
        need: impl Fn(SessionId, &str, bool) -> Need,
        passed: &mut Vec<PassedRegister>,
    ) {
        let Some(session) = self.session else {
            return;
        };
        let bound = only_topic.map_or(Unbounded, Included);
        let mut needless = Vec::new();
        for (name, topic) in self
            .new_topics
            .range_mut::<str, _>((bound, bound))
            .filter(|(_, topic)| topic.is_unknown())
        {
            let has_channel = topic.withheld.iter().any(|channels| !channels.is_empty());
            topic.need = need(session, name, has_channel);
            if topic.need == Need::None {
                needless.push(name.clone());
            } else if let Some(channels) = topic
                .withheld
                .take_if(|_| topic.need == Need::ChannelsIfEmpty)
            {
                self.names -= channels.len();
                passed.extend(registers(session, name.clone(), channels));
            }
        }
        for name in needless {
            self.pass_on(&name, passed);
        }
    }

    /// Returns whether the PING is early enough to be kept from the owner.
    pub(super) fn ping(&mut self, now: Time) -> bool {
        now < *self.first_ping_at.get_or_insert(now) + WITHHELD_PINGS_PERIOD
    }

    pub(super) fn has_unknown_topics(&self) -> bool {
        self.new_topics.values().any(NewTopic::is_unknown)
    }

    /// The REGISTER of a durable channel implies its topic, so only ephemeral channels are left to pass on.
    pub(super) fn on_durable_channel(&mut self, topic: &str, passed: &mut Vec<PassedRegister>) {
        passed.extend(
            self.remove_new_topic(topic)
                .filter(|passed| passed.channel.is_some()),
        );
    }

    /// Passes on what is withheld of a topic, and forgets the topic.
    pub(super) fn pass_on(&mut self, topic: &str, passed: &mut Vec<PassedRegister>) {
        passed.extend(self.remove_new_topic(topic));
    }

    pub(super) fn unregister_channel(&mut self, now: Time, topic: &str, channel: &str) {
        if let Some(withheld) = self
            .new_topics
            .get_mut(topic)
            .and_then(|topic| topic.withheld.as_mut())
        {
            self.names -= usize::from(withheld.remove(channel));
        }
        // The nsqd may have lost a channel that it had when it was asked.
        if let Some(gap) = self.gaps.get_mut(topic)
            && gap.channels.iter().any(|missing| **missing == *channel)
        {
            gap.due_at = Some(now + GAP_DELAY);
            self.add_task_at(now + GAP_DELAY);
        }
    }

    /// Passing on a topic that the registry knows would only list the nsqd for a moment, or undo the topic's deletion.
    pub(super) fn unregister_topic(&mut self, topic: &str, passed: &mut Vec<PassedRegister>) {
        let creates_name = self.new_topics.get(topic).is_some_and(NewTopic::is_unknown);
        passed.extend(
            self.remove_new_topic(topic)
                .filter(|passed| creates_name && passed.channel.is_none()),
        );
        self.gaps.remove(topic);
    }

    pub(super) fn disconnect(&mut self, passed: &mut Vec<PassedRegister>) {
        let topics: Vec<Arc<str>> = self.new_topics.keys().cloned().collect();
        for topic in topics {
            self.unregister_topic(&topic, passed);
        }
        self.gaps.clear();
        self.session = None;
    }

    pub(super) fn set_gaps(
        &mut self,
        now: Time,
        found: Option<&BTreeMap<Arc<str>, Vec<Arc<str>>>>,
    ) {
        let mut earlier = std::mem::take(&mut self.gaps);
        for (topic, channels) in found.into_iter().flatten() {
            let due_at = match earlier.remove(topic) {
                Some(gap) if gap.due_at.is_some() => gap.due_at,
                Some(gap)
                    if channels
                        .iter()
                        .all(|channel| gap.channels.binary_search(channel).is_ok()) =>
                {
                    None
                }
                _ => Some(now + GAP_DELAY),
            };
            self.gaps.insert(
                topic.clone(),
                Gap {
                    channels: channels.clone(),
                    due_at,
                },
            );
        }
        self.reschedule();
    }

    /// Returns the REGISTERs that were withheld.
    fn remove_new_topic(&mut self, topic: &str) -> impl Iterator<Item = PassedRegister> + use<> {
        let removed = self.new_topics.remove_entry(topic);
        self.names -= usize::from(removed.is_some());
        let withheld = removed.and_then(|(name, topic)| Some((name, topic.withheld?)));
        self.names -= withheld.as_ref().map_or(0, |(_, channels)| channels.len());
        let session = self.session;
        session
            .zip(withheld)
            .into_iter()
            .flat_map(|(session, (topic, channels))| registers(session, topic, channels))
    }
}

/// Its visits.
impl Nsqd {
    /// When the next visit is due. This can be too early, which [`reschedule`](Self::reschedule) corrects.
    pub(super) fn schedule(&self) -> Option<(Priority, Time)> {
        match self.task_at {
            _ if self.failure().is_some() => Some((Priority::Background, self.check_at)),
            Some(at) => Some((Priority::Urgent, at.max(self.queued_at))),
            None => self
                .is_connected()
                .then_some((Priority::Background, self.check_at)),
        }
    }

    pub(super) fn reschedule(&mut self) -> Option<(Priority, Time)> {
        self.task_at = self.due_times().map(|(_, at)| at).min();
        self.schedule()
    }

    /// Lets the nsqds go first that are already waiting for a visit.
    pub(super) fn end_turn(&mut self, now: Time) {
        self.queued_at = now;
        self.reschedule();
    }

    /// Brings the retry of a failed visit forward.
    pub(super) fn retry_at(&mut self, at: Time) {
        self.check_at = self.check_at.min(at);
    }

    pub(super) fn due_topics(&self, now: Time) -> Vec<Arc<str>> {
        let due: BTreeSet<&Arc<str>> = self
            .due_times()
            .filter(|(_, at)| *at <= now)
            .map(|(topic, _)| topic)
            .collect();
        due.into_iter().cloned().collect()
    }

    pub(super) fn task(&self, now: Time, topic: &Arc<str>) -> Option<Task> {
        let gap = self
            .gaps
            .get(topic)
            .filter(|gap| gap.due_at.is_some_and(|at| at <= now));
        let new_topic = self
            .new_topics
            .get(topic)
            .filter(|topic| topic.due_at <= now);
        let task = Task {
            topic: topic.clone(),
            started_at: now,
            new_since: new_topic.map(|topic| topic.due_at),
            was_unlisted: new_topic
                .is_some_and(|topic| topic.need == Need::Channels || topic.is_unknown()),
            gap: gap.map(|gap| gap.channels.clone()).unwrap_or_default(),
            has_pause_note: self.has_pause_note(topic),
        };
        (task.may_have_messages() || !task.gap.is_empty()).then_some(task)
    }

    /// Whatever became due after the task had started may not have been in the nsqd's response, and so stays due.
    pub(super) fn finish_task(
        &mut self,
        now: Time,
        task: &Task,
        result: TaskResult,
        passed: &mut Vec<PassedRegister>,
    ) {
        let topic = &task.topic;
        if self
            .new_topics
            .get(topic)
            .is_some_and(|topic| topic.due_at <= task.started_at)
        {
            self.pass_on(topic, passed);
        }
        if let Some(gap) = self.gaps.get_mut(topic)
            && gap.due_at.is_some_and(|at| at <= task.started_at)
        {
            let is_closed = result == TaskResult::Done
                && gap
                    .channels
                    .iter()
                    .all(|channel| task.gap.binary_search(channel).is_ok());
            gap.due_at = (!is_closed).then_some(now + POSTPONE_DELAY);
        }
        if let Some(pause) = self.pauses.get_mut(topic) {
            pause.due_at = now + POSTPONE_DELAY;
            if result == TaskResult::Done && task.started_at >= pause.watch_until {
                self.pauses.remove(topic);
            }
        }
    }

    pub(super) fn on_success(&mut self, now: Time) {
        self.health = Health::Reachable;
        self.check_at = now + CHECK_INTERVAL;
    }

    /// Lists the nsqd as nsqlookupd would. With `keeps_topics`, a retry repairs the topics that no consumer has found.
    pub(super) fn on_failure(
        &mut self,
        now: Time,
        reason: String,
        keeps_topics: bool,
        passed: &mut Vec<PassedRegister>,
    ) {
        let retry_delay = match self.health {
            Health::Failing { retry_delay, .. } => (2 * retry_delay).min(MAX_RETRY_DELAY),
            Health::Unchecked | Health::Reachable => MIN_RETRY_DELAY,
        };
        self.health = Health::Failing {
            reason,
            retry_delay,
        };
        self.check_at = now + retry_delay;
        self.list_unrepaired(passed);
        if !keeps_topics {
            self.new_topics.clear();
            self.names = 0;
        }
        self.pauses.retain(|_, pause| now < pause.expires_at);
    }

    /// Passes on all that is withheld, and keeps the topics for a later repair.
    pub(super) fn list_unrepaired(&mut self, passed: &mut Vec<PassedRegister>) {
        for (name, topic) in &mut self.new_topics {
            if let Some((session, channels)) = self.session.zip(topic.withheld.take()) {
                passed.extend(registers(session, name.clone(), channels));
            }
        }
        self.names = self.new_topics.len();
    }

    pub(super) fn note_pause(&mut self, now: Time, topic: &Arc<str>) {
        self.pauses.entry(topic.clone()).or_insert(Pause {
            due_at: now,
            watch_until: now,
            expires_at: now + PAUSE_NOTE_TIMEOUT,
        });
        self.add_task_at(now);
    }

    pub(super) fn record_pause(&mut self, now: Time, topic: &str, state: PauseState) {
        let Some(pause) = self.pauses.get_mut(topic) else {
            return;
        };
        match state {
            PauseState::None if now >= pause.watch_until => drop(self.pauses.remove(topic)),
            PauseState::None | PauseState::MayRemain => {}
            PauseState::MayArriveLate => pause.watch_until = now + LATE_PAUSE_TIMEOUT,
        }
    }

    fn add_task_at(&mut self, at: Time) {
        self.task_at = Some(self.task_at.map_or(at, |first| first.min(at)));
    }

    fn due_times(&self) -> impl Iterator<Item = (&Arc<str>, Time)> {
        let new_topics = self
            .new_topics
            .iter()
            .map(|(name, topic)| (name, topic.due_at));
        let gaps = self
            .gaps
            .iter()
            .filter_map(|(name, gap)| Some((name, gap.due_at?)));
        let pauses = self.pauses.iter().map(|(name, pause)| (name, pause.due_at));
        new_topics.chain(gaps).chain(pauses)
    }
}

/// Its state.
impl Nsqd {
    pub(super) fn is_connected(&self) -> bool {
        self.session.is_some()
    }

    pub(super) fn is_unchecked(&self) -> bool {
        self.is_connected() && matches!(self.health, Health::Unchecked)
    }

    /// Why its last visit has failed.
    pub(super) fn failure(&self) -> Option<&str> {
        match &self.health {
            Health::Failing { reason, .. } => Some(reason),
            Health::Unchecked | Health::Reachable => None,
        }
    }

    pub(super) fn has_new_topic(&self, topic: &str) -> bool {
        self.new_topics.contains_key(topic)
    }

    pub(super) fn withholds(&self, topic: &str) -> bool {
        self.new_topics
            .get(topic)
            .is_some_and(|topic| topic.withheld.is_some())
    }

    pub(super) fn has_gaps(&self) -> bool {
        !self.gaps.is_empty()
    }

    /// The number of topics and ephemeral channels that wait for a repair.
    pub(super) fn names(&self) -> usize {
        self.names
    }

    /// The number of withheld REGISTERs.
    pub(super) fn withheld(&self) -> usize {
        self.new_topics
            .values()
            .filter_map(|topic| topic.withheld.as_ref())
            .map(|channels| 1 + channels.len())
            .sum()
    }

    pub(super) fn has_pause_note(&self, topic: &str) -> bool {
        self.pauses.contains_key(topic)
    }

    pub(super) fn pause_count(&self) -> usize {
        self.pauses.len()
    }

    pub(super) fn pause_notes(&self) -> impl Iterator<Item = PauseNote> {
        self.pauses.keys().map(|topic| PauseNote {
            target: (*self.target).clone(),
            topic: topic.clone(),
        })
    }
}

/// The REGISTERs of a topic and of these channels.
fn registers(
    session: SessionId,
    topic: Arc<str>,
    channels: BTreeSet<String>,
) -> impl Iterator<Item = PassedRegister> {
    let channels = std::iter::once(None).chain(channels.into_iter().map(Some));
    channels.map(move |channel| PassedRegister {
        session,
        topic: topic.clone(),
        channel,
    })
}
