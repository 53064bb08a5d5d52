//! Holds what the nsqds and the registry have said, and what could not be seen. PURE.
//!
//! | what was not seen | where that is recorded | what is then not claimed |
//! |---|---|---|
//! | an nsqd | `failures` | that a channel of its topics is complete, or gets no messages |
//! | an nsqd that has registered during the survey | `registry.nsqds`, without a report | the same |
//! | some nsqds, or which nsqds exist | `is_partial` | the same for all topics |
//! | a part of the registry, or its quorum | `registry.errors` | the same, and that a name is unlisted |
//! | the registry's gaps | `registry.gaps_error` | that everything was seen |

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raftlookupd_raft::storage::registry::values::is_ephemeral;

use super::comparison::{Names, Queue, QueueProblem, Registry, compare, contains};
use super::delivery::ChannelEvidence;
use super::knowledge::Knowledge;
use crate::api::RegisteredNsqd;
use crate::nsqd::client::stats::NsqdStats;

/// What a survey covers.
#[derive(Default)]
pub(crate) struct Scope<'a> {
    pub(crate) nsqds: &'a [RegisteredNsqd],
    /// Whether the cluster may have other nsqds too.
    pub(crate) is_partial: bool,
    /// Only this topic.
    pub(crate) topic: Option<&'a str>,
    /// Whether it counts among the registry's errors that no quorum confirms it.
    pub(crate) needs_quorum: bool,
    /// The time for each look at the nsqds. Those that have not reported by then have failed.
    pub(crate) timeout: Option<Duration>,
}

/// Both sides of the comparison.
#[derive(Debug, Default)]
pub(crate) struct FleetSurvey {
    /// The surveyed topic; `None` for all.
    pub(crate) topic: Option<String>,
    pub(crate) registry: Registry,
    /// By the address of the nsqd.
    pub(crate) reports: BTreeMap<String, NsqdStats>,
    /// The nsqds that have not reported, or whose report may not be the only one at their address, each with the reason.
    pub(crate) failures: BTreeMap<String, String>,
    /// Whether there may be other nsqds than those that were asked.
    pub(super) is_partial: bool,
    /// After a second look, what the first one has found. Only a difference that was seen twice counts.
    pub(super) first_look: Option<Differences>,
}

/// Where nsqds differ from the registry, or from each other.
#[derive(Debug, Default)]
pub(super) struct Differences {
    names: Names,
    pub(super) nsqds: BTreeSet<String>,
    pub(super) has_unlisted_topics: bool,
    pub(super) topics_with_unlisted_channels: BTreeSet<String>,
}

impl FleetSurvey {
    pub(super) fn new(topic: Option<&str>) -> FleetSurvey {
        FleetSurvey {
            topic: topic.map(String::from),
            ..FleetSurvey::default()
        }
    }

    /// All topics and channels, sorted by name, each topic before its channels.
    pub(crate) fn queues(&self) -> Vec<Queue<'_>> {
        let mut queues = compare(&self.registry, &self.reports, self.topic.as_deref());
        let unseen = self.unseen_nsqds();
        let (mut topic_nsqds, mut topic_in_repair, mut is_topic_fully_seen) = (0, 0, false);
        for queue in &mut queues {
            if queue.channel.is_none() {
                (topic_nsqds, topic_in_repair) = (queue.nsqds, queue.nsqds_in_repair);
                is_topic_fully_seen = self.is_fully_seen(queue, &unseen);
            }
            let first_look = self.first_look.as_ref();
            let is_difference_new =
                first_look.is_some_and(|first| !contains(&first.names, queue.topic, queue.channel));
            queue.problems.retain(|problem, nsqds| {
                if let Some(first) = first_look.filter(|_| problem.is_difference()) {
                    nsqds.retain(|nsqd| !is_difference_new && first.nsqds.contains(*nsqd));
                }
                !nsqds.is_empty()
            });
            let evidence = ChannelEvidence {
                present: queue.nsqds,
                absent: topic_nsqds - queue.nsqds,
                awaiting_repair: topic_in_repair - queue.nsqds_in_repair,
                is_topic_fully_seen,
                is_difference_new,
            };
            let is_durable_channel = queue.channel.is_some_and(|name| !is_ephemeral(name));
            queue.delivery = is_durable_channel.then(|| evidence.delivery());
            queue.topic_nsqds = topic_nsqds;
            queue.is_topic_fully_seen = is_topic_fully_seen;
        }
        queues
    }

    /// The nsqds that have failed, and those that have registered too late to be asked.
    pub(crate) fn unseen_nsqds(&self) -> BTreeSet<&String> {
        let registered = self.registry.nsqds.keys();
        let unasked = registered.filter(|nsqd| !self.reports.contains_key(*nsqd));
        unasked.chain(self.failures.keys()).collect()
    }

    /// Whether the whole registry was read, and every nsqd has reported.
    pub(crate) fn has_seen_everything(&self) -> bool {
        self.knows_all_nsqds()
            && self.registry.gaps_error.is_none()
            && self.unseen_nsqds().is_empty()
    }

    fn knows_all_nsqds(&self) -> bool {
        !self.is_partial && self.registry.errors.is_empty()
    }

    fn is_fully_seen(&self, topic: &Queue<'_>, unseen: &BTreeSet<&String>) -> bool {
        // Once a topic was deleted from the registry, its registrations no longer say which nsqds have it.
        let may_have_topic = |nsqd: &&String| {
            topic.has(QueueProblem::Unlisted) || self.registry.may_concern(nsqd, Some(topic.topic))
        };
        self.knows_all_nsqds() && !unseen.iter().any(may_have_topic)
    }

    /// The nsqds that have reported a topic without this channel.
    pub(crate) fn nsqds_without(
        &self,
        topic: &str,
        channel: &str,
    ) -> impl Iterator<Item = &String> {
        self.reports
            .iter()
            .filter_map(|(nsqd, stats)| (!stats.topic(topic)?.has_channel(channel)).then_some(nsqd))
    }

    /// What is known about these of its queues. The sums are for the nsqds that were registered when the survey began, or
    /// every nsqd that starts meanwhile would make a command fail.
    pub(crate) fn knowledge<'a>(&'a self, queues: &[Queue<'a>]) -> Knowledge<'a> {
        Knowledge::new(queues, &self.failures)
    }

    /// How many nsqds have a channel; `None` if that is unknown.
    pub(super) fn count_holders(&self, topic: &str, channel: &str) -> Option<usize> {
        let topics = self.reports.values().filter_map(|stats| stats.topic(topic));
        let count = topics.filter(|topic| topic.has_channel(channel)).count();
        self.knowledge(&[]).covers_all_nsqds().then_some(count)
    }

    /// The queues that deleting this topic or channel would remove.
    pub(super) fn queues_within(&self, topic: &str, channel: Option<&str>) -> Vec<Queue<'_>> {
        let mut queues = self.queues();
        queues.retain(|queue| queue.is_within(topic, channel));
        queues
    }

    /// The gaps that the registry shows for the nsqds that have not reported, by their addresses.
    pub(crate) fn unconfirmed_gaps(&self) -> impl Iterator<Item = (&String, &Names)> {
        self.failures
            .keys()
            .filter(|address| !self.reports.contains_key(*address))
            .filter_map(|address| Some((address, &self.registry.nsqds.get(address)?.gaps)))
    }

    /// What a second look has to confirm, among the queues that matter to a command.
    pub(super) fn differences(&self, matters: impl Fn(&Queue<'_>) -> bool) -> Differences {
        let (mut found, mut nsqds) = (Differences::default(), BTreeSet::<&str>::new());
        let mut incomplete_topics = BTreeSet::new();
        for queue in self.queues().into_iter().filter(matters) {
            let mut differs = queue.misses_messages();
            incomplete_topics.extend(differs.then_some(queue.topic));
            for (_, affected) in queue
                .problems
                .iter()
                .filter(|(problem, _)| problem.is_difference())
            {
                nsqds.extend(affected);
                differs = true;
            }
            if differs {
                let channels = found.names.entry(queue.topic.into()).or_default();
                channels.extend(queue.channel.map(String::from));
            }
            if queue.has(QueueProblem::Unlisted) {
                found.has_unlisted_topics |= queue.channel.is_none();
                found
                    .topics_with_unlisted_channels
                    .extend(queue.channel.map(|_| queue.topic.into()));
            }
        }
        // Any nsqd of its topic may have created or deleted an incomplete channel since its report.
        for (nsqd, stats) in &self.reports {
            if stats
                .topics
                .iter()
                .any(|topic| incomplete_topics.contains(&*topic.name))
            {
                nsqds.insert(nsqd);
            }
        }
        found.nsqds = nsqds.into_iter().map(String::from).collect();
        found
    }

    /// Leaves out an nsqd that has stopped during the survey.
    pub(crate) fn forget(&mut self, nsqd: &str) {
        self.registry.nsqds.remove(nsqd);
        self.reports.remove(nsqd);
        self.failures.remove(nsqd);
    }

    /// Records an nsqd's response, with any doubt that it is the only one at its address. It replaces an earlier response.
    pub(super) fn record(
        &mut self,
        nsqd: String,
        response: Result<(NsqdStats, Option<String>), String>,
    ) {
        let earlier = self.reports.remove(&nsqd);
        let failure = match response {
            Ok((mut stats, doubt)) => {
                if let Some(earlier) = earlier {
                    // A topic that is this new may still be fetching its channels.
                    stats
                        .topics
                        .retain(|topic| earlier.topic(&topic.name).is_some());
                }
                self.reports.insert(nsqd.clone(), stats);
                doubt
            }
            Err(reason) => Some(reason),
        };
        self.failures.extend(failure.map(|reason| (nsqd, reason)));
    }
}

#[cfg(test)]
mod tests {
    use raftlookupd_test_kit::nsqd::Topic;
    use serde_json::json;

    use super::*;
    use crate::cli::fleet::delivery::Delivery;
    use crate::error::CliError;

    fn report(survey: &mut FleetSurvey, nsqd: &str, channels: &[&str]) {
        let mut topic = Topic::default();
        for channel in channels {
            topic.create_channel(channel);
        }
        let body = json!({"topics": [topic.stats("orders")]}).to_string();
        let stats = NsqdStats::parse(body.as_bytes(), None).unwrap();
        survey.record(nsqd.into(), Ok((stats, None)));
    }

    fn register(survey: &mut FleetSurvey, nsqd: &str, topic: &str) {
        let registered = survey.registry.nsqds.entry(nsqd.into()).or_default();
        registered.topics = [(topic.into(), false)].into();
    }

    fn list(survey: &mut FleetSurvey, channel: &str) {
        let channels = survey.registry.listed.entry("orders".into()).or_default();
        channels.insert(channel.into());
    }

    /// The registry has `orders/billing`, and the nsqd h1 has only the topic.
    fn survey() -> FleetSurvey {
        let mut survey = FleetSurvey::default();
        list(&mut survey, "billing");
        register(&mut survey, "h1", "orders");
        report(&mut survey, "h1", &[]);
        survey
    }

    fn deliveries(survey: &FleetSurvey) -> Vec<Delivery> {
        survey
            .queues()
            .iter()
            .filter_map(|queue| queue.delivery)
            .collect()
    }

    #[test]
    fn a_channel_is_not_said_to_get_no_messages_if_something_unseen_may_have_it() {
        let blind_spots: [fn(&mut FleetSurvey); 5] = [
            |survey| survey.is_partial = true,
            |survey| survey.registry.errors.push(CliError::other("no quorum")),
            |survey| survey.record("hidden".into(), Err("it hangs".into())),
            |survey| register(survey, "late", "orders"),
            |survey| register(survey, "h1", "mails"),
        ];
        for add_blind_spot in blind_spots {
            let mut survey = survey();
            register(&mut survey, "unrelated", "mails");
            survey.record("unrelated".into(), Err("it hangs".into()));
            assert_eq!(deliveries(&survey), [Delivery::NoMessages]);
            add_blind_spot(&mut survey);
            assert_eq!(deliveries(&survey), [Delivery::Incomplete], "{survey:?}");
        }
    }

    #[test]
    fn only_a_difference_that_is_seen_twice_counts() {
        use Delivery::{Complete, NoMessages, Unknown};
        let mut survey = survey();
        list(&mut survey, "created");
        survey.first_look = Some(survey.differences(|_| true));
        list(&mut survey, "later");
        report(&mut survey, "h1", &["created", "unregistered"]);
        assert_eq!(
            deliveries(&survey),
            [NoMessages, Complete, Unknown, Complete]
        );
        assert!(
            survey
                .queues()
                .iter()
                .all(|queue| queue.problems.is_empty())
        );
        survey.record("h1".into(), Err("it hangs".into()));
        assert_eq!(deliveries(&survey), [Unknown; 3]);
    }

    #[test]
    fn only_a_repair_in_progress_explains_an_unlisted_topic_and_never_a_deleted_one() {
        let is_unlisted = |survey: &FleetSurvey| survey.queues()[0].has(QueueProblem::Unlisted);
        let mut survey = survey();
        register(&mut survey, "h1", "mails");
        assert!(is_unlisted(&survey));
        survey.registry.has_withheld_topics = true;
        assert!(!is_unlisted(&survey));
        assert_eq!(deliveries(&survey), [Delivery::WaitingForRepair]);
        register(&mut survey, "h2", "orders");
        report(&mut survey, "h2", &[]);
        assert_eq!(deliveries(&survey), [Delivery::Incomplete]);
        survey.registry.listed.clear();
        assert!(is_unlisted(&survey));
    }
}
