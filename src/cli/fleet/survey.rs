//! Collects the queues of the nsqds, and what the registry says about them.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt, TryStreamExt, stream};

use super::comparison::{Names, Queue, QueueProblem, Registry, compare, contains, group_names};
use super::knowledge::Knowledge;
use super::{Fleet, REGISTRATION_DELAY, visit_each};
use crate::api::RegisteredNsqd;
use crate::cli::client::concurrent::MAX_IN_FLIGHT_REQUESTS;
use crate::error::{CliError, FailureKind};
use crate::nsqd::client::stats::NsqdStats;

/// Both sides of the comparison.
#[derive(Default)]
pub(crate) struct FleetSurvey {
    pub(super) registry: Registry,
    /// The names that the first read of the registry has listed.
    pub(super) listed_at_first: Names,
    /// By the address of the nsqd.
    pub(crate) reports: BTreeMap<String, NsqdStats>,
    /// The nsqds that have not reported, or whose report may not be the only one at their address, each with the reason.
    pub(crate) failures: BTreeMap<String, String>,
}

impl FleetSurvey {
    pub(crate) fn queues(&self) -> Vec<Queue<'_>> {
        let mut queues = compare(&self.registry, &self.reports);
        for queue in &mut queues {
            // A channel that only the second read lists may be newer than the reports.
            queue.gets_no_messages = queue.is_unreported_channel()
                && contains(&self.listed_at_first, queue.topic, queue.channel)
                && self.covers(queue.topic);
        }
        queues
    }

    /// Whether no nsqd that has failed may have this topic.
    fn covers(&self, topic: &str) -> bool {
        self.failures.keys().all(|address| {
            let registered = self.registry.nsqds.get(address);
            registered.is_some_and(|registered| !registered.topics.contains(topic))
        })
    }

    /// What is known about these of its queues.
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

    /// The nsqds whose names differ from the registry's.
    fn differing_nsqds(&self) -> BTreeSet<String> {
        let queues = self.queues();
        let with_problems = queues
            .iter()
            .flat_map(|queue| &queue.problems)
            .filter(|(problem, _)| {
                matches!(problem, QueueProblem::Missing | QueueProblem::Unlisted)
            })
            .flat_map(|(_, nsqds)| nsqds.iter().copied());
        // Any nsqd of its topic may have created such a channel since its report.
        let starved = queues.iter().filter(|queue| queue.gets_no_messages);
        let topics = BTreeSet::from_iter(starved.map(|queue| queue.topic));
        let has_such_topic = |stats: &NsqdStats| {
            stats
                .topics
                .iter()
                .any(|topic| topics.contains(&*topic.name))
        };
        let with_such_topics = self
            .reports
            .iter()
            .filter(|(_, stats)| has_such_topic(stats));
        with_problems
            .chain(with_such_topics.map(|(address, _)| address.as_str()))
            .map(String::from)
            .collect()
    }
}

impl Fleet<'_> {
    /// Surveys one topic, or all, on these nsqds.
    pub(crate) async fn survey(
        &self,
        nsqds: &[RegisteredNsqd],
        topic: Option<&str>,
    ) -> Result<FleetSurvey, CliError> {
        let mut survey = self.ask(nsqds, topic).await;
        survey.registry = self.read_registry(topic).await?;
        survey.listed_at_first = survey.registry.listed.clone();
        let differing = survey.differing_nsqds();
        if differing.is_empty() {
            return Ok(survey);
        }
        // An nsqd that is just creating or deleting a topic differs for a moment, so a difference must be seen twice.
        tokio::time::sleep(REGISTRATION_DELAY).await;
        survey.registry = self.read_registry(topic).await?;
        survey.registry.nsqds.retain(|address, _| {
            differing.contains(address) || survey.failures.contains_key(address)
        });
        let differing = nsqds
            .iter()
            .filter(|nsqd| differing.contains(&nsqd.producer.address()));
        let again = self.ask(differing, topic).await;
        survey.reports.retain(|address, _| {
            !again.failures.contains_key(address) || again.reports.contains_key(address)
        });
        survey.failures.extend(again.failures);
        for (address, mut second) in again.reports {
            if let Some(first) = survey.reports.get_mut(&address) {
                second
                    .topics
                    .retain(|topic| first.topic(&topic.name).is_some());
                *first = second;
            }
        }
        Ok(survey)
    }

    /// Collects the side of the nsqds that a change reaches.
    pub(super) async fn ask_all(&self) -> Result<FleetSurvey, CliError> {
        let selection = self.nsqds_to_change().await?;
        Ok(self.ask(&selection.to_visit, None).await)
    }

    /// Collects only the side of the nsqds.
    pub(super) async fn ask(
        &self,
        nsqds: impl IntoIterator<Item = &RegisteredNsqd>,
        topic: Option<&str>,
    ) -> FleetSurvey {
        let ask = async |nsqd: &RegisteredNsqd| {
            let examined = self.examine(nsqd, topic).await;
            // The client is dropped here, or the command would keep a connection to each nsqd.
            (
                nsqd.producer.address(),
                examined.map(|examined| (examined.stats, examined.doubt)),
            )
        };
        let mut survey = FleetSurvey::default();
        for (address, examined) in visit_each("asking nsqds", nsqds, ask).await {
            match examined {
                Ok((stats, doubt)) => {
                    survey
                        .failures
                        .extend(doubt.map(|doubt| (address.clone(), doubt)));
                    survey.reports.insert(address, stats);
                }
                Err(error) => drop(survey.failures.insert(address, error.to_string())),
            }
        }
        survey
    }

    async fn read_registry(&self, only_topic: Option<&str>) -> Result<Registry, CliError> {
        let mut topics = self.cluster.topics().await?.body.topics;
        topics.retain(|topic| only_topic.is_none_or(|only| only == topic));
        self.read_registry_of(topics).await
    }

    /// Reads the registry's side, with the channels of these topics.
    pub(super) async fn read_registry_of(&self, topics: Vec<String>) -> Result<Registry, CliError> {
        let declared = self
            .cluster
            .pins()
            .await?
            .into_iter()
            .filter(|pin| pin.set.is_some());
        let mut registry = Registry {
            listed: self.read_channels(topics).await?,
            declared: group_names(declared.map(|pin| (pin.topic, pin.channel))),
            nsqds: BTreeMap::new(),
        };
        for node in self.cluster.nodes().await?.body.producers {
            registry
                .nsqds
                .entry(node.producer.address())
                .or_default()
                .topics
                .extend(node.topics);
        }
        let gaps = match self.cluster.gaps(None).await {
            // Older members lack the route, which only refines the check for unlisted channels.
            Err(error)
                if matches!(
                    error.kind,
                    FailureKind::WrongServer | FailureKind::Unreachable
                ) =>
            {
                Vec::new()
            }
            gaps => gaps?,
        };
        for gap in gaps
            .iter()
            .filter(|gap| registry.listed.contains_key(&gap.topic))
        {
            for address in &gap.examples {
                if let Some(nsqd) = registry.nsqds.get_mut(address) {
                    nsqd.gaps
                        .entry(gap.topic.clone())
                        .or_default()
                        .insert(gap.channel.clone());
                }
            }
        }
        Ok(registry)
    }

    async fn read_channels(&self, topics: Vec<String>) -> Result<Names, CliError> {
        let read = async |topic: String| {
            let channels = self.cluster.channels(&topic).await?.body.channels;
            Ok((topic, channels.into_iter().collect::<BTreeSet<_>>()))
        };
        stream::iter(topics)
            .map(read)
            .buffer_unordered(MAX_IN_FLIGHT_REQUESTS)
            .try_collect()
            .await
    }
}
