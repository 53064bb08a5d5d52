//! Reads the registry's side of a survey. As long as `/names` responds, the number of requests does
//! not grow with the number of healthy topics.

use std::collections::BTreeSet;

use futures_util::{StreamExt, stream};

use super::Fleet;
use super::comparison::{Registrations, Registry};
use super::survey::{Differences, Scope};
use crate::cli::client::concurrent::MAX_IN_FLIGHT_REQUESTS;
use crate::error::CliError;
use crate::net::address::join_host_port;

impl Fleet<'_> {
    /// Fails if the topics or the nsqds cannot be read. The result has the errors of its other parts.
    pub(super) async fn read_registry(&self, scope: &Scope<'_>) -> Result<Registry, CliError> {
        let mut registry = Registry::default();
        if scope.needs_quorum {
            let confirmed = self.cluster.check_quorum().await;
            record_error(&mut registry, "whether the registry is current", confirmed);
        }
        // Unlike /names, this includes the pending topics.
        let topics = self.cluster.topics().await?.body.topics;
        registry.listed = topics
            .into_iter()
            .map(|topic| (topic, BTreeSet::new()))
            .collect();
        for node in self.cluster.nodes().await?.body.producers {
            let nsqd = registry.nsqds.entry(node.producer.address()).or_default();
            nsqd.topics = node.topics.into_iter().zip(node.tombstones).collect();
        }
        let read = match scope.topic {
            Some(topic) => self.read_channels(&mut registry, [topic]).await,
            None => self.read_committed_channels(&mut registry).await,
        };
        record_error(&mut registry, "the channels", read);
        let read = self.read_declarations(&mut registry).await;
        record_error(&mut registry, "the declared names", read);
        let read = self.read_gaps(&mut registry, scope.topic).await;
        registry.gaps_error = read
            .err()
            .map(|error| error.context("cannot check the gaps"));
        let read = self.read_hidden_nsqds(&mut registry, scope).await;
        record_error(&mut registry, "the topics of hidden nsqds", read);
        Ok(registry)
    }

    /// Reads the registry again, and with it what can explain that names seem unlisted.
    pub(super) async fn reread_registry(
        &self,
        registry: &mut Registry,
        scope: &Scope<'_>,
        differences: &Differences,
    ) {
        // After an error, the first look could not find every difference, so a better read must not hide that error.
        if !registry.errors.is_empty() {
            return;
        }
        // Before the registrations, or a repair that ends in between would leave its topics unexplained.
        let has_withheld_topics =
            differences.has_unlisted_topics && self.has_withheld_topics().await;
        let read = self.read_registry(scope).await.map(|newer| {
            let gaps_error = registry.gaps_error.take().or(newer.gaps_error);
            *registry = Registry {
                gaps_error,
                ..newer
            };
        });
        record_error(registry, "the registry a second time", read);
        registry.has_withheld_topics = has_withheld_topics;
        let topics = differences
            .topics_with_unlisted_channels
            .iter()
            .map(String::as_str);
        let read = self.read_channels(registry, topics).await;
        record_error(registry, "the pending channels", read);
    }

    /// A member that does not say counts as having none, because a proxy for readers may refuse its status.
    async fn has_withheld_topics(&self) -> bool {
        let (first, all) = tokio::join!(self.cluster.status(), self.cluster.statuses());
        let mut repairs = all
            .into_values()
            .chain(first)
            .filter_map(|status| status.repairs);
        repairs.any(|repairs| repairs.withheld_registrations > 0)
    }

    async fn read_committed_channels(&self, registry: &mut Registry) -> Result<(), CliError> {
        let Ok(names) = self.cluster.names().await else {
            // A proxy may refuse this route in any way. Other errors will show again.
            let topics = Vec::from_iter(registry.listed.keys().cloned());
            return self
                .read_channels(registry, topics.iter().map(String::as_str))
                .await;
        };
        for (topic, channels) in names.topics {
            registry
                .listed
                .insert(topic, channels.into_iter().collect());
        }
        Ok(())
    }

    /// Reads the channels of these topics, including the pending ones, with one request for each topic.
    async fn read_channels(
        &self,
        registry: &mut Registry,
        topics: impl IntoIterator<Item = &str>,
    ) -> Result<(), CliError> {
        let read = async |topic| (topic, self.cluster.channels(topic).await);
        let mut responses = stream::iter(topics)
            .map(read)
            .buffer_unordered(MAX_IN_FLIGHT_REQUESTS);
        while let Some((topic, response)) = responses.next().await {
            let channels = response?.body.channels;
            if let Some(listed) = registry.listed.get_mut(topic) {
                *listed = channels.into_iter().collect();
            }
        }
        Ok(())
    }

    async fn read_declarations(&self, registry: &mut Registry) -> Result<(), CliError> {
        let pins = self.cluster.pins().await?;
        for pin in pins.into_iter().filter(|pin| pin.set.is_some()) {
            let channels = registry.declared.entry(pin.topic.clone()).or_default();
            channels.extend(pin.channel.clone());
            registry.deleted.extend(pin.is_missing().then_some(pin));
        }
        Ok(())
    }

    async fn read_gaps(
        &self,
        registry: &mut Registry,
        topic: Option<&str>,
    ) -> Result<(), CliError> {
        let gaps = self.cluster.gaps(None).await?;
        for gap in gaps
            .iter()
            .filter(|gap| topic.is_none_or(|only| only == gap.topic))
        {
            for address in &gap.examples {
                if let Some(nsqd) = registry.nsqds.get_mut(address) {
                    let channels = nsqd.gaps.entry(gap.topic.clone()).or_default();
                    channels.insert(gap.channel.clone());
                }
            }
        }
        Ok(())
    }

    /// Only the explanation of a topic says which hidden nsqds have it, so a survey of all topics leaves that unknown.
    async fn read_hidden_nsqds(
        &self,
        registry: &mut Registry,
        scope: &Scope<'_>,
    ) -> Result<(), CliError> {
        let hidden = Vec::from_iter(scope.nsqds.iter().filter(|nsqd| nsqd.hidden));
        let Some(topic) = scope.topic.filter(|_| !hidden.is_empty()) else {
            return Ok(());
        };
        let of_topic = if registry.listed.contains_key(topic) {
            self.registered_nsqds(topic).await?
        } else {
            BTreeSet::new()
        };
        for address in hidden.iter().map(|nsqd| nsqd.producer.address()) {
            let topics = of_topic.contains(&address).then(|| (topic.into(), false));
            registry.nsqds.entry(address).or_insert(Registrations {
                topics: topics.into_iter().collect(),
                is_hidden: true,
                ..Registrations::default()
            });
        }
        Ok(())
    }

    /// The nsqds that have registered a listed topic, including hidden ones.
    pub(super) async fn registered_nsqds(&self, topic: &str) -> Result<BTreeSet<String>, CliError> {
        let nsqds = self.cluster.explain(topic, None).await?.body.producers;
        Ok(nsqds
            .iter()
            .map(|nsqd| join_host_port(&nsqd.broadcast_address, nsqd.tcp_port))
            .collect())
    }
}

fn record_error(registry: &mut Registry, subject: &str, read: Result<(), CliError>) {
    registry.errors.extend(
        read.err()
            .map(|error| error.context(format!("cannot check {subject}"))),
    );
}
