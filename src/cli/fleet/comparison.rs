//! Compares the registry with the queues that nsqds report. PURE.
//!
//! Channels that nobody has declared may differ between nsqds on purpose, so only a declared one can be *missing*.
//! The survey decides whether any other is incomplete.

use std::collections::{BTreeMap, BTreeSet};

use raftlookupd_raft::storage::registry::values::is_ephemeral;
use serde::Serialize;

use super::delivery::Delivery;
use crate::api::PinnedName;
use crate::error::CliError;
use crate::nsqd::client::stats::{MessageCount, NsqdStats, TopicStats};

/// Topics, each with some of its channels.
pub(crate) type Names = BTreeMap<String, BTreeSet<String>>;

/// Groups topics and channels by topic.
pub(crate) fn group_names(names: impl IntoIterator<Item = (String, Option<String>)>) -> Names {
    let mut grouped = Names::new();
    for (topic, channel) in names {
        grouped.entry(topic).or_default().extend(channel);
    }
    grouped
}

/// Formats a name as `orders` or `orders/billing`.
pub(crate) fn format_name(topic: &str, channel: Option<&str>) -> String {
    channel.map_or_else(|| topic.into(), |channel| format!("{topic}/{channel}"))
}

/// The registry's side of the comparison.
#[derive(Debug, Default)]
pub(crate) struct Registry {
    /// All topics, with the channels of those that are surveyed.
    pub(crate) listed: Names,
    pub(super) declared: Names,
    /// The declared names that were deleted.
    pub(crate) deleted: Vec<PinnedName>,
    /// By address. The topics of an nsqd that is not in here are unknown: it is hidden, or has just stopped.
    pub(crate) nsqds: BTreeMap<String, Registrations>,
    /// Whether a member is known to withhold a topic until it is repaired.
    pub(super) has_withheld_topics: bool,
    /// Why parts of the registry are missing here, or may be out of date.
    pub(crate) errors: Vec<CliError>,
    /// Why the gaps are missing. They only add findings, so the others hold without them.
    pub(crate) gaps_error: Option<CliError>,
}

/// What the registry knows about one nsqd.
#[derive(Debug, Default)]
pub(crate) struct Registrations {
    /// For each of its topics, whether a tombstone hides the nsqd.
    pub(crate) topics: BTreeMap<String, bool>,
    /// Listed channels that it is known not to have registered.
    pub(crate) gaps: Names,
    /// Whether lookups omit it for all topics. Only the surveyed topic is then known.
    pub(crate) is_hidden: bool,
}

impl Registry {
    /// The nsqds that are not hidden, with their addresses.
    pub(crate) fn listed_nsqds(&self) -> impl Iterator<Item = (&String, &Registrations)> {
        self.nsqds.iter().filter(|(_, nsqd)| !nsqd.is_hidden)
    }

    /// Whether an nsqd has registered a topic, or may have. Without a topic, every nsqd is concerned.
    pub(crate) fn may_concern(&self, nsqd: &str, topic: Option<&str>) -> bool {
        let known = self.nsqds.get(nsqd).zip(topic);
        known.is_none_or(|(nsqd, topic)| nsqd.topics.contains_key(topic))
    }

    /// The registrations of an nsqd, if they are certain enough to call its other names unlisted.
    fn confirmed_registrations(&self, nsqd: &str) -> Option<&Registrations> {
        self.nsqds.get(nsqd).filter(|_| self.errors.is_empty())
    }

    fn is_topic_unlisted(&self, nsqd: &str, topic: &str) -> bool {
        self.confirmed_registrations(nsqd)
            .is_some_and(|registered| !registered.topics.contains_key(topic))
    }

    /// Members withhold only topics for which the registry has durable channels, and so no deleted topic.
    fn may_withhold(&self, topic: &str) -> bool {
        self.has_withheld_topics
            && self
                .listed
                .get(topic)
                .into_iter()
                .flatten()
                .any(|channel| !is_ephemeral(channel))
    }

    /// The topics of an nsqd that are not listed yet because they wait for a repair.
    pub(crate) fn withheld_topics<'a>(
        &'a self,
        nsqd: &'a str,
        stats: &'a NsqdStats,
    ) -> impl Iterator<Item = &'a str> {
        let topics = stats.topics.iter().map(|topic| topic.name.as_str());
        topics.filter(|topic| self.may_withhold(topic) && self.is_topic_unlisted(nsqd, topic))
    }
}

/// What is wrong with a queue on an nsqd, the most serious first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum QueueProblem {
    /// The nsqd has the topic, but not this declared channel.
    Missing,
    /// The nsqd has the name, but the registry does not list it for the nsqd.
    Unlisted,
    /// The channel has messages, but no consumer.
    NoConsumer,
    /// The topic has messages, but no channel.
    NoChannel,
    Paused,
    /// The nsqd does not know how many messages the queue has.
    NegativeDepth,
}

impl QueueProblem {
    /// Whether the nsqd differs from the registry, as it also does for a moment while it creates or deletes a name.
    pub(super) fn is_difference(self) -> bool {
        matches!(self, QueueProblem::Missing | QueueProblem::Unlisted)
    }
}

/// A channel across all nsqds or, without a channel, the messages that wait in a topic.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Queue<'a> {
    pub(crate) topic: &'a str,
    pub(crate) channel: Option<&'a str>,
    pub(crate) messages: u64,
    /// Connections: a consumer has one to each nsqd.
    pub(crate) consumers: u64,
    /// How many nsqds have it.
    pub(crate) nsqds: usize,
    /// How many nsqds have the topic.
    pub(crate) topic_nsqds: usize,
    pub(crate) declared: bool,
    /// `None` unless it is a durable channel.
    pub(crate) delivery: Option<Delivery>,
    /// Whether every nsqd that may have the topic has reported.
    #[serde(skip)]
    pub(crate) is_topic_fully_seen: bool,
    /// How many of the nsqds that have it are being repaired.
    #[serde(skip)]
    pub(crate) nsqds_in_repair: usize,
    /// Each problem with the addresses of its nsqds.
    pub(crate) problems: BTreeMap<QueueProblem, Vec<&'a str>>,
}

impl<'a> Queue<'a> {
    pub(crate) fn has(&self, problem: QueueProblem) -> bool {
        self.problems.contains_key(&problem)
    }

    pub(crate) fn gets_no_messages(&self) -> bool {
        self.delivery == Some(Delivery::NoMessages)
    }

    /// Whether an nsqd is known to keep messages from this channel.
    pub(super) fn misses_messages(&self) -> bool {
        self.gets_no_messages() || self.delivery == Some(Delivery::Incomplete)
    }

    /// Whether it is incomplete, and neither missing nor unlisted, which have other remedies.
    pub(crate) fn is_merely_incomplete(&self) -> bool {
        self.delivery == Some(Delivery::Incomplete)
            && !self.problems.keys().any(|problem| problem.is_difference())
    }

    /// Whether the queue is this channel, or belongs to this topic.
    pub(super) fn is_within(&self, topic: &str, channel: Option<&str>) -> bool {
        self.topic == topic && (channel.is_none() || self.channel == channel)
    }

    fn add(&mut self, nsqd: &'a str, messages: MessageCount, consumers: u64) {
        self.nsqds += 1;
        self.report_if(!messages.is_exact, QueueProblem::NegativeDepth, nsqd);
        self.messages = self.messages.saturating_add(messages.at_least);
        self.consumers = self.consumers.saturating_add(consumers);
    }

    fn report_if(&mut self, applies: bool, problem: QueueProblem, nsqd: &'a str) {
        if applies {
            self.problems.entry(problem).or_default().push(nsqd);
        }
    }
}

type Queues<'a> = BTreeMap<(&'a str, Option<&'a str>), Queue<'a>>;

/// Returns a queue for each name that is listed, that an nsqd has, or that an nsqd lacks, with its counts and problems.
/// They are sorted by name, each topic before its channels.
pub(super) fn compare<'a>(
    registry: &'a Registry,
    reports: &'a BTreeMap<String, NsqdStats>,
    only_topic: Option<&str>,
) -> Vec<Queue<'a>> {
    let mut queues = Queues::new();
    for (topic, channels) in &registry.listed {
        if only_topic.is_some_and(|only| only != topic) {
            continue;
        }
        queues.entry((topic, None)).or_default();
        for channel in channels {
            queues.entry((topic, Some(channel))).or_default();
        }
    }
    for (nsqd, stats) in reports {
        let is_in_repair = registry.withheld_topics(nsqd, stats).next().is_some();
        for topic in &stats.topics {
            // A topic is listed with its first channel, and stays paused until it has the others.
            let is_unfinished = || {
                topic.paused
                    || topic.channels.is_empty()
                    || registry.is_topic_unlisted(nsqd, &topic.name)
            };
            if is_in_repair && registry.may_withhold(&topic.name) && is_unfinished() {
                count_topic_in_repair(nsqd, topic, &mut queues);
            } else {
                compare_topic(registry, nsqd, topic, &mut queues);
            }
        }
    }
    let with_name = |((topic, channel), queue): ((&'a str, Option<&'a str>), Queue<'a>)| Queue {
        topic,
        channel,
        declared: contains(&registry.declared, topic, channel),
        ..queue
    };
    queues.into_iter().map(with_name).collect()
}

fn count_topic_in_repair<'a>(nsqd: &'a str, topic: &'a TopicStats, queues: &mut Queues<'a>) {
    let mut count = |channel, messages, consumers| {
        let queue = queues.entry((&topic.name, channel)).or_default();
        queue.add(nsqd, messages, consumers);
        queue.nsqds_in_repair += 1;
    };
    count(None, topic.messages(), 0);
    for channel in &topic.channels {
        count(
            Some(channel.name.as_str()),
            channel.messages(),
            channel.consumers(),
        );
    }
}

fn compare_topic<'a>(
    registry: &'a Registry,
    nsqd: &'a str,
    topic: &'a TopicStats,
    queues: &mut Queues<'a>,
) {
    let name = topic.name.as_str();
    let registered = registry.confirmed_registrations(nsqd);
    let is_topic_unlisted = registry.is_topic_unlisted(nsqd, name);
    let queue = queues.entry((name, None)).or_default();
    queue.add(nsqd, topic.messages(), 0);
    queue.report_if(is_topic_unlisted, QueueProblem::Unlisted, nsqd);
    queue.report_if(
        topic.messages().at_least > 0 && topic.channels.is_empty(),
        QueueProblem::NoChannel,
        nsqd,
    );
    queue.report_if(topic.paused, QueueProblem::Paused, nsqd);
    for channel in &topic.channels {
        let is_in = |names| contains(names, name, Some(&channel.name));
        // Ephemeral channels come and go faster than the two sides can be read.
        let is_unlisted = !is_topic_unlisted
            && !is_ephemeral(&channel.name)
            && registered
                .is_some_and(|registered| !is_in(&registry.listed) || is_in(&registered.gaps));
        let messages = channel.messages();
        let consumers = channel.consumers();
        let queue = queues.entry((name, Some(&channel.name))).or_default();
        queue.add(nsqd, messages, consumers);
        queue.report_if(is_unlisted, QueueProblem::Unlisted, nsqd);
        queue.report_if(
            messages.at_least > 0 && consumers == 0,
            QueueProblem::NoConsumer,
            nsqd,
        );
        queue.report_if(channel.paused, QueueProblem::Paused, nsqd);
    }
    for channel in registry.declared.get(name).into_iter().flatten() {
        let queue = queues.entry((name, Some(channel))).or_default();
        queue.report_if(!topic.has_channel(channel), QueueProblem::Missing, nsqd);
    }
}

pub(super) fn contains(names: &Names, topic: &str, channel: Option<&str>) -> bool {
    names
        .get(topic)
        .is_some_and(|channels| channel.is_none_or(|channel| channels.contains(channel)))
}
