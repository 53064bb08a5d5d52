//! Deletes a topic or channel from the registry and from the nsqds.
//!
//! The registry comes first, so that no further nsqd learns the name. Deleted messages cannot be restored, so each nsqd
//! is asked again right before its turn.

use super::comparison::{Queue, Registry, compare, format_name, total_messages};
use super::hints::RECONNECT_ADVICE;
use super::outcome::{Outcome, failure_lines};
use super::survey::FleetSurvey;
use super::{Fleet, MAX_ROUNDS, REGISTRATION_DELAY, visit_each};
use crate::api::RegisteredNsqd;
use crate::cli::client::retry::{RETRY_TIMEOUT, retry};
use crate::cli::output::{pluralize, print_note};
use crate::error::{CliError, FailureKind};
use crate::nsqd::client::NsqdError;

/// A deletion with `--on-nsqds`.
pub(in crate::cli) struct Deletion<'a> {
    pub(in crate::cli) fleet: &'a Fleet<'a>,
    pub(in crate::cli) topic: &'a str,
    pub(in crate::cli) channel: Option<&'a str>,
    pub(in crate::cli) is_forced: bool,
    pub(in crate::cli) is_dry_run: bool,
}

impl Deletion<'_> {
    /// After an error, no nsqd was changed.
    pub(in crate::cli) async fn run(&self) -> Result<Outcome, CliError> {
        let nsqds = self.fleet.nsqds_to_change().await?;
        let survey = self.fleet.ask(&nsqds, Some(self.topic)).await;
        self.check(&survey).await?;
        self.fleet.warn_of_hidden().await;
        self.warn_of_absent_members(&nsqds);
        self.warn_if_last_channel(&survey);
        let mut outcome = Outcome {
            is_deletion: true,
            is_dry_run: self.is_dry_run,
            ..Outcome::default()
        };
        for (nsqd, reason) in survey.failures {
            outcome.record(nsqd, Vec::new(), Some(reason));
        }
        if self.is_dry_run {
            self.visit_all(&nsqds, &mut outcome).await;
        } else {
            self.delete_from_registry().await?;
            outcome.error = self.delete_from_nsqds(nsqds, &mut outcome).await.err();
            if self.channel.is_none() && !outcome.left.is_empty() {
                print_note(&format!(
                    "warning: new consumers do not find an nsqd that has kept the topic\n  {RECONNECT_ADVICE}"
                ));
            }
        }
        Ok(outcome)
    }

    /// Refuses a harmful deletion, or warns of it if it is forced.
    async fn check(&self, survey: &FleetSurvey) -> Result<(), CliError> {
        let mut harms = describe_harms(&self.affected(survey.queues()), survey.failures.is_empty());
        if self.channel.is_none() && !survey.failures.is_empty() {
            let nodes = self.fleet.cluster.nodes().await?.body.producers;
            let mut silent = nodes
                .iter()
                .filter(|node| survey.failures.contains_key(&node.producer.address()));
            if silent.any(|node| node.topics.iter().any(|topic| topic == self.topic)) {
                harms.push("hides any messages of the nsqds that cannot be asked".into());
            }
        }
        if harms.is_empty() {
            return Ok(());
        }
        let harm = format!(
            "deleting {} {}",
            format_name(self.topic, self.channel),
            harms.join(", and ")
        );
        if self.is_forced {
            print_note(&format!("warning: {harm}"));
            return Ok(());
        }
        let mut lines = failure_lines(&survey.failures);
        lines.push(format!("nothing was changed, because {harm}"));
        lines.push(format!(
            "see raftlookupd queues {}, or add --force",
            self.topic
        ));
        Err(CliError::new(FailureKind::Refused, lines.join("\n")))
    }

    /// A member that hangs has not read the nsqds' last commands, and commits them when it continues.
    fn warn_of_absent_members(&self, nsqds: &[RegisteredNsqd]) {
        if let Some(member) = nsqds.iter().flat_map(|nsqd| &nsqd.absent_members).next() {
            let name = format_name(self.topic, self.channel);
            print_note(&format!(
                "warning: nsqds have lost the member {member}; if it hangs, {name} can return when it continues"
            ));
        }
    }

    fn warn_if_last_channel(&self, survey: &FleetSurvey) {
        let mut topics = survey.reports.values().flat_map(|stats| &stats.topics);
        if let Some(channel) = self.channel
            && topics.any(|topic| topic.channels.len() == 1 && topic.has_channel(channel))
        {
            print_note(&format!(
                "warning: on an nsqd where {} has no other channel, new messages will pile up in the topic",
                self.topic
            ));
        }
    }

    /// Keeps the queues that the deletion removes.
    fn affected<'q>(&self, mut queues: Vec<Queue<'q>>) -> Vec<Queue<'q>> {
        queues.retain(|queue| self.channel.is_none() || queue.channel == self.channel);
        queues
    }

    async fn delete_from_registry(&self) -> Result<(), CliError> {
        match self.fleet.cluster.delete(self.topic, self.channel).await {
            // The nsqds may have the name all the same.
            Err(error) if error.kind == FailureKind::NotFound => Ok(()),
            deleted => deleted,
        }
    }

    /// Goes on until no new nsqd has appeared, and none has registered the name again.
    async fn delete_from_nsqds(
        &self,
        mut nsqds: Vec<RegisteredNsqd>,
        outcome: &mut Outcome,
    ) -> Result<(), CliError> {
        let mut is_back = false;
        for _ in 0..MAX_ROUNDS {
            self.visit_all(&nsqds, outcome).await;
            if is_back {
                if !outcome.left.is_empty() {
                    // An nsqd that has the name must stay listed for it.
                    return Ok(());
                }
                // An nsqd has reconnected before its turn, and its UNREGISTER does not remove the name.
                self.delete_from_registry().await?;
            }
            tokio::time::sleep(REGISTRATION_DELAY).await;
            nsqds = self.fleet.nsqds_to_change().await?;
            let exists = async || self.fleet.cluster.exists(self.topic, self.channel).await;
            is_back = retry(RETRY_TIMEOUT, exists).await?;
            if !is_back {
                nsqds.retain(|nsqd| !outcome.visited.contains(&nsqd.producer.address()));
                if nsqds.is_empty() {
                    return Ok(());
                }
            }
        }
        Err(CliError::other(
            "nsqds keep connecting, or registering the name again",
        ))
    }

    async fn visit_all(&self, nsqds: &[RegisteredNsqd], outcome: &mut Outcome) {
        let nsqds = nsqds
            .iter()
            .filter(|nsqd| !outcome.left.contains_key(&nsqd.producer.address()));
        let visit = async |nsqd: &RegisteredNsqd| {
            let address = nsqd.producer.address();
            let deleted = self
                .visit(nsqd, outcome.changed.contains_key(&address))
                .await;
            (address, deleted)
        };
        for (address, deleted) in visit_each("deleting on nsqds", nsqds, visit).await {
            let name =
                (deleted == Ok(true)).then(|| (self.topic.into(), self.channel.map(String::from)));
            outcome.record(
                address,
                Vec::from_iter(name),
                deleted.err().map(|error| error.to_string()),
            );
        }
    }

    /// Returns whether the nsqd had the name.
    async fn visit(&self, nsqd: &RegisteredNsqd, was_deleted: bool) -> Result<bool, NsqdError> {
        let client = self.fleet.connect(nsqd).await?;
        let (address, stats) = (
            nsqd.producer.address(),
            client.stats(Some(self.topic)).await?,
        );
        let no_registry = Registry::default();
        let queues = self.affected(compare(&no_registry, [(&address, &stats)]));
        if queues.is_empty() {
            return Ok(false);
        }
        if was_deleted {
            return Err(NsqdError::Other(
                "it has created the name again: stop the name's clients first".into(),
            ));
        }
        let harms = describe_harms(&queues, true);
        if !harms.is_empty() && !self.is_forced {
            return Err(format!(
                "by now, deleting {}, which requires --force",
                harms.join(", and ")
            )
            .into());
        }
        if self.is_dry_run {
            return Ok(true);
        }
        match client.delete(self.topic, self.channel).await {
            Err(NsqdError::NotFound) => Ok(false),
            deleted => deleted.map(|()| true),
        }
    }
}

/// What deleting these queues does, as predicates of a sentence.
fn describe_harms(queues: &[Queue<'_>], is_complete: bool) -> Vec<String> {
    let at_least = if is_complete { "" } else { "at least " };
    let mut harms = Vec::new();
    if let messages @ 1.. = total_messages(queues) {
        let messages = pluralize(messages.try_into().unwrap_or(usize::MAX), "message");
        harms.push(format!("destroys {at_least}{messages}"));
    }
    if queues.iter().any(|queue| queue.consumers > 0) {
        harms.push("disconnects consumers that will create it again".into());
    }
    harms
}
