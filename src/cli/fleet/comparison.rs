//! Compares the registry with the queues that nsqds report. PURE.
//!
//! Channels that nobody has declared may differ between nsqds on purpose, so only a declared one can be missing.

use std::collections::{BTreeMap, BTreeSet};

use raftlookupd_raft::storage::registry::values::is_ephemeral;
use serde::Serialize;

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
    pub(super) listed: Names,
    pub(super) declared: Names,
    /// By address. An nsqd that is not in here has no unlisted names, because it may have stopped since its report.
    pub(super) nsqds: BTreeMap<String, Registrations>,
}

/// What the registry knows about one nsqd.
#[derive(Debug, Default)]
pub(super) struct Registrations {
    pub(super) topics: BTreeSet<String>,
    /// Listed channels that it is known not to have registered.
    pub(super) gaps: Names,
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
    /// Whether it is a durable channel that is known to be on none of its topic's nsqds.
    #[serde(skip)]
    pub(crate) gets_no_messages: bool,
    /// Each problem with the addresses of its nsqds.
    pub(crate) problems: BTreeMap<QueueProblem, Vec<&'a str>>,
}

impl<'a> Queue<'a> {
    pub(crate) fn has(&self, problem: QueueProblem) -> bool {
        self.problems.contains_key(&problem)
    }

    /// Whether it is a durable channel that none of its topic's nsqds has reported. A channel of a topic without nsqds
    /// misses nothing, and may have been created in advance.
    pub(super) fn is_unreported_channel(&self) -> bool {
        self.channel.is_some_and(|channel| !is_ephemeral(channel))
            && self.nsqds == 0
            && self.topic_nsqds > 0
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

/// Returns a queue for each name that is listed, that an nsqd has, or that an nsqd lacks. They are sorted by name, each
/// topic before its channels.
pub(super) fn compare<'a>(
    registry: &'a Registry,
    reports: impl IntoIterator<Item = (&'a String, &'a NsqdStats)>,
) -> Vec<Queue<'a>> {
    let mut queues = Queues::new();
    for (topic, channels) in &registry.listed {
        queues.entry((topic, None)).or_default();
        for channel in channels {
            queues.entry((topic, Some(channel))).or_default();
        }
    }
    for (nsqd, stats) in reports {
        for topic in &stats.topics {
            compare_topic(registry, nsqd, topic, &mut queues);
        }
    }
    let mut topic_nsqds = 0;
    let complete = |((topic, channel), queue): ((&'a str, Option<&'a str>), Queue<'a>)| {
        if channel.is_none() {
            topic_nsqds = queue.nsqds;
        }
        Queue {
            topic,
            channel,
            topic_nsqds,
            declared: contains(&registry.declared, topic, channel),
            ..queue
        }
    };
    queues.into_iter().map(complete).collect()
}

fn compare_topic<'a>(
    registry: &'a Registry,
    nsqd: &'a str,
    topic: &'a TopicStats,
    queues: &mut Queues<'a>,
) {
    let name = topic.name.as_str();
    let registered = registry.nsqds.get(nsqd);
    let is_topic_unlisted = registered.is_some_and(|registered| !registered.topics.contains(name));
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
