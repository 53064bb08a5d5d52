//! Deletes a topic or channel from the registry and from the nsqds.
//!
//! 1. The token is checked, and all nsqds are asked. Without `--force`, the deletion is refused unless it is
//!    known to be harmless.
//! 2. Without `--force`, the nsqds delete the name first. If one of them fails, or has got messages since, the registry
//!    keeps the name, so that consumers still find those messages.
//! 3. The registry deletes the name, so that no further nsqd learns it.
//! 4. The nsqds delete the name, until no new nsqd appears and none has registered the name again.
//!
//! Deleted messages cannot be restored, so each nsqd is asked again right before its turn.

use std::collections::{BTreeMap, BTreeSet};

use raftlookupd_raft::storage::registry::values::{RegistrationKey, is_ephemeral};

use super::comparison::format_name;
use super::hints::RECONNECT_ADVICE;
use super::knowledge::Knowledge;
use super::outcome::{Outcome, failure_lines};
use super::selection::Selection;
use super::survey::FleetSurvey;
use super::{ExaminedNsqd, Fleet, MAX_ROUNDS, REGISTRATION_DELAY, visit_each, warn_of_hidden};
use crate::api::RegisteredNsqd;
use crate::cli::client::retry::{RETRY_TIMEOUT, retry};
use crate::cli::output::{format_command, join_some, print_note};
use crate::error::{CliError, FailureKind};
use crate::nsqd::client::NsqdError;
use crate::nsqd::client::stats::NsqdStats;
use crate::text::escape::escape;

const KEEPS_CONNECTING: &str = "nsqds keep connecting, or registering the name again";

/// A deletion with `--on-nsqds`.
pub(crate) struct Deletion<'a> {
    pub(crate) fleet: &'a Fleet<'a>,
    pub(crate) topic: &'a str,
    pub(crate) channel: Option<&'a str>,
    pub(crate) is_forced: bool,
    pub(crate) is_dry_run: bool,
}

/// What a deletion has done so far.
#[derive(Default)]
struct Progress {
    outcome: Outcome,
    /// The nsqds that have deleted the name since the registry has.
    deleted_last: BTreeSet<String>,
    /// The nsqds whose metadata may still have the name, each with the reason.
    unsaved: BTreeMap<String, String>,
}

/// What an nsqd has done.
enum Deleted {
    Nothing,
    /// With the result of the request that makes the deletion survive a crash.
    Name(Result<(), NsqdError>),
}

impl Deletion<'_> {
    /// After an error, nothing was changed, unless its kind says that the outcome is unknown.
    pub(crate) async fn run(&self) -> Result<Outcome, CliError> {
        // nsqds check no token, and have their turn before the registry.
        retry(RETRY_TIMEOUT, async || {
            self.fleet.cluster.check_may_delete(self.channel).await
        })
        .await?;
        let selection = self.fleet.nsqds_to_change().await?;
        let survey = self.fleet.ask(&selection.to_visit, Some(self.topic)).await;
        self.check(&survey, &selection).await?;
        warn_of_hidden(&selection);
        self.warn_of_absent_members(&selection.to_visit);
        self.warn_if_last_channel(&survey);
        let mut progress = Progress {
            outcome: self.expected_outcome(&survey),
            ..Progress::default()
        };
        if self.is_dry_run {
            return Ok(progress.outcome);
        }
        let holders = std::mem::take(&mut progress.outcome.changed);
        let holders = selection
            .to_visit
            .iter()
            .filter(|nsqd| holders.contains_key(&nsqd.producer.address()));
        let error = self.delete(holders.collect(), &mut progress).await.err();
        self.warn_of_what_is_left(&progress);
        let mut outcome = progress.outcome;
        match error {
            Some(error)
                if !outcome.has_changed_registry
                    && outcome.changed.is_empty()
                    && outcome.left.is_empty() =>
            {
                Err(error)
            }
            error => {
                outcome.error = error;
                Ok(outcome)
            }
        }
    }

    /// Refuses a deletion that may be harmful, or warns of it if it is forced.
    async fn check(&self, survey: &FleetSurvey, selection: &Selection) -> Result<(), CliError> {
        let mut unknown = survey.failures.clone();
        let mut registered = None;
        if !unknown.is_empty() || !selection.hidden.is_empty() {
            registered = self.registered_nsqds().await?;
        }
        // A hidden nsqd is not visited, so it can only lose its registration.
        for nsqd in selection.hidden.iter().map(|nsqd| nsqd.producer.address()) {
            if registered
                .as_ref()
                .is_some_and(|registered| registered.contains(&nsqd))
            {
                unknown.insert(
                    nsqd,
                    "lookups no longer list it, but it may still be running".into(),
                );
            }
        }
        // Once the topic is gone from the registry, any nsqd may have it.
        let may_have_topic = |nsqd: &str| {
            registered
                .as_ref()
                .is_none_or(|registered| registered.contains(nsqd))
                || survey
                    .reports
                    .get(nsqd)
                    .is_some_and(|stats| self.has_name(stats))
        };
        let queues = survey.queues_within(self.topic, self.channel);
        let Some(harm) = Knowledge::new(&queues, &unknown).harm_of_deletion(may_have_topic) else {
            return Ok(());
        };
        let harm = format!("deleting {} {}", self.name(), escape(&harm));
        if self.is_forced {
            print_note(&format!("warning: {harm}"));
            return Ok(());
        }
        let mut lines = failure_lines(&unknown);
        lines.push(format!("nothing was changed, because {harm}"));
        let command = format_command("queues", self.topic, None, "");
        lines.push(format!("see {command}, or add --force, which also destroys messages that arrive meanwhile, and unlists the name even if an nsqd fails"));
        Err(CliError::new(FailureKind::Refused, lines.join("\n")))
    }

    /// The nsqds that have registered the topic, including hidden ones; `None` if the registry does not have the topic.
    async fn registered_nsqds(&self) -> Result<Option<BTreeSet<String>>, CliError> {
        let cluster = self.fleet.cluster;
        if !cluster.exists(self.topic, None).await? {
            return Ok(None);
        }
        self.fleet.registered_nsqds(self.topic).await.map(Some)
    }

    /// What the deletion does if the nsqds still have what they have reported.
    fn expected_outcome(&self, survey: &FleetSurvey) -> Outcome {
        let mut outcome = Outcome {
            is_deletion: true,
            is_dry_run: self.is_dry_run,
            ..Outcome::default()
        };
        for (nsqd, stats) in &survey.reports {
            if !survey.failures.contains_key(nsqd) {
                outcome.record(
                    nsqd.clone(),
                    self.has_name(stats)
                        .then(|| self.key())
                        .into_iter()
                        .collect(),
                    None,
                );
            }
        }
        for (nsqd, reason) in &survey.failures {
            outcome.record(nsqd.clone(), Vec::new(), Some(reason.clone()));
        }
        outcome
    }

    async fn delete(
        &self,
        holders: Vec<&RegisteredNsqd>,
        progress: &mut Progress,
    ) -> Result<(), CliError> {
        if !self.is_forced {
            self.delete_before_registry(holders, progress).await?;
        }
        self.delete_from_registry(&mut progress.outcome).await?;
        progress.deleted_last.clear();
        self.delete_after_registry(progress).await
    }

    /// Succeeds once no nsqd is known or suspected to have the name.
    async fn delete_before_registry(
        &self,
        holders: Vec<&RegisteredNsqd>,
        progress: &mut Progress,
    ) -> Result<(), CliError> {
        // The check has shown that the nsqds that are left so far do not have the topic.
        let unrelated = progress.outcome.left.len();
        self.visit_all(holders, progress).await;
        for round in 0..MAX_ROUNDS {
            if progress.outcome.left.len() > unrelated {
                return Err(CliError::other(format!(
                    "the registry keeps {}, so that consumers still find it",
                    self.name()
                )));
            }
            let mut nsqds = self.fleet.nsqds_to_change().await?.to_visit;
            // While the holders were visited, any nsqd may have got the name, so the first round asks all of them again.
            if round > 0 {
                nsqds.retain(|nsqd| !progress.outcome.visited.contains(&nsqd.producer.address()));
            }
            if nsqds.is_empty() {
                return Ok(());
            }
            self.visit_all(&nsqds, progress).await;
        }
        Err(CliError::other(KEEPS_CONNECTING))
    }

    async fn delete_from_registry(&self, outcome: &mut Outcome) -> Result<(), CliError> {
        match self.fleet.cluster.delete(self.topic, self.channel).await {
            Ok(()) => outcome.has_changed_registry = true,
            // The nsqds may have the name all the same.
            Err(error) if error.kind == FailureKind::NotFound => {}
            Err(error) => return Err(error),
        }
        outcome.has_reached_registry = true;
        Ok(())
    }

    /// Goes on until no new nsqd has appeared, and none has registered the name again.
    async fn delete_after_registry(&self, progress: &mut Progress) -> Result<(), CliError> {
        // Until the registry's deletion, any nsqd could still learn the name, so all of them are asked once more.
        let mut nsqds = self.fleet.nsqds_to_change().await?.to_visit;
        let mut is_back = false;
        for _ in 0..MAX_ROUNDS {
            self.visit_all(&nsqds, progress).await;
            if is_back {
                if !progress.outcome.left.is_empty() {
                    // An nsqd that has the name must stay listed for it.
                    return Ok(());
                }
                // An nsqd has reconnected before its turn, and its UNREGISTER does not remove the name.
                self.delete_from_registry(&mut progress.outcome).await?;
            }
            tokio::time::sleep(REGISTRATION_DELAY).await;
            nsqds = self.fleet.nsqds_to_change().await?.to_visit;
            let exists = async || self.fleet.cluster.exists(self.topic, self.channel).await;
            is_back = retry(RETRY_TIMEOUT, exists).await?;
            if !is_back {
                nsqds.retain(|nsqd| !progress.outcome.visited.contains(&nsqd.producer.address()));
                if nsqds.is_empty() {
                    return Ok(());
                }
            }
        }
        Err(CliError::other(KEEPS_CONNECTING))
    }

    async fn visit_all(
        &self,
        nsqds: impl IntoIterator<Item = &RegisteredNsqd>,
        progress: &mut Progress,
    ) {
        let nsqds = nsqds
            .into_iter()
            .filter(|nsqd| !progress.outcome.left.contains_key(&nsqd.producer.address()));
        let visit = async |nsqd: &RegisteredNsqd| {
            let address = nsqd.producer.address();
            let deleted = self
                .visit(nsqd, progress.deleted_last.contains(&address))
                .await;
            (address, deleted)
        };
        for (address, deleted) in visit_each("deleting on nsqds", nsqds, visit).await {
            let (names, failure) = match deleted {
                Ok(Deleted::Nothing) => (Vec::new(), None),
                Ok(Deleted::Name(saved)) => {
                    progress.deleted_last.insert(address.clone());
                    progress.unsaved.extend(
                        saved
                            .err()
                            .map(|error| (address.clone(), error.to_string())),
                    );
                    (vec![self.key()], None)
                }
                Err(error) => (Vec::new(), Some(error.to_string())),
            };
            progress.outcome.record(address, names, failure);
        }
    }

    async fn visit(&self, nsqd: &RegisteredNsqd, was_deleted: bool) -> Result<Deleted, NsqdError> {
        let ExaminedNsqd {
            client,
            stats,
            doubt,
        } = self.fleet.examine(nsqd, Some(self.topic)).await?;
        // The deletion could reach another nsqd than the statistics have come from.
        if let Some(doubt) = doubt {
            return Err(doubt.into());
        }
        if !self.has_name(&stats) {
            return Ok(Deleted::Nothing);
        }
        if was_deleted {
            return Err(NsqdError::Other(
                "it has created the name again: first stop the name's clients, and withdraw it if it is declared".into(),
            ));
        }
        let survey = FleetSurvey {
            reports: [(nsqd.producer.address(), stats)].into(),
            ..FleetSurvey::default()
        };
        let queues = survey.queues_within(self.topic, self.channel);
        if let Some(harm) = survey.knowledge(&queues).harm_of_deletion(|_| true)
            && !self.is_forced
        {
            return Err(format!("by now, deleting {harm}, which requires --force").into());
        }
        match client.delete(self.topic, self.channel).await {
            // nsqds after 1.3.0 also respond in this way if the deletion has failed, as on a read-only disk.
            Err(NsqdError::NotFound) => {
                if self.has_name(&client.stats(Some(self.topic)).await?) {
                    return Err(NsqdError::Other(
                        "it has responded to the deletion with 404, but still has the name: see its log".into(),
                    ));
                }
                return Ok(Deleted::Nothing);
            }
            deleted => deleted?,
        }
        // nsqd does not store ephemeral names.
        let is_stored = !is_ephemeral(self.topic) && !self.channel.is_some_and(is_ephemeral);
        Ok(Deleted::Name(if is_stored {
            client.save_metadata(self.topic).await
        } else {
            Ok(())
        }))
    }

    fn has_name(&self, stats: &NsqdStats) -> bool {
        stats.topic(self.topic).is_some_and(|topic| {
            self.channel
                .is_none_or(|channel| topic.has_channel(channel))
        })
    }

    fn key(&self) -> RegistrationKey {
        (self.topic.into(), self.channel.map(String::from))
    }

    fn name(&self) -> String {
        format_name(self.topic, self.channel)
    }
}

/// The warnings.
impl Deletion<'_> {
    /// A member that hangs has not read the nsqds' last commands, and commits them when it continues.
    fn warn_of_absent_members(&self, nsqds: &[RegisteredNsqd]) {
        if let Some(member) = nsqds.iter().flat_map(|nsqd| &nsqd.absent_members).next() {
            let name = self.name();
            print_note(&format!(
                "warning: nsqds have lost the member {member}; if it hangs, {name} can return when it continues"
            ));
        }
    }

    fn warn_if_last_channel(&self, survey: &FleetSurvey) {
        let mut topics = survey
            .reports
            .values()
            .filter_map(|stats| stats.topic(self.topic));
        if let Some(channel) = self.channel
            && topics.any(|topic| topic.channels.len() == 1 && topic.has_channel(channel))
        {
            print_note(&format!(
                "warning: on an nsqd where {} has no other channel, new messages will pile up in the topic",
                self.topic
            ));
        }
    }

    fn warn_of_what_is_left(
        &self,
        Progress {
            outcome, unsaved, ..
        }: &Progress,
    ) {
        if self.channel.is_none() && outcome.has_changed_registry && !outcome.left.is_empty() {
            print_note(&format!(
                "warning: new consumers do not find an nsqd that has kept the topic\n  {RECONNECT_ADVICE}"
            ));
        }
        if !unsaved.is_empty() {
            let nsqds = join_some(
                unsaved
                    .iter()
                    .map(|(nsqd, reason)| format!("{nsqd} ({reason})")),
                unsaved.len(),
            );
            print_note(&escape(&format!(
                "warning: {} can return if one of these nsqds crashes before it next creates a name or stops: {nsqds}",
                self.name()
            )));
        }
    }
}
