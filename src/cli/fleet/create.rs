//! Creates channels on the nsqds that have their topics.
//!
//! The registry has the channels before any nsqd is asked. An nsqd shows a new topic before it requests the topic's
//! channels, so it either reports the topic here, or gets the channels from the registry.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use raftlookupd_raft::storage::registry::values::RegistrationKey;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::OnceCell;
use tokio_util::sync::CancellationToken;

use super::comparison::{Names, Queue, QueueProblem, contains, format_name};
use super::hints::RECONNECT_ADVICE;
use super::outcome::Outcome;
use super::selection::is_connected;
use super::survey::{FleetSurvey, Scope};
use super::{ExaminedNsqd, Fleet, MAX_ROUNDS, REGISTRATION_DELAY, visit_each, warn_of_hidden};
use crate::api::RegisteredNsqd;
use crate::cli::client::retry::{RETRY_TIMEOUT, retry};
use crate::cli::output::print_note;
use crate::error::CliError;
use crate::nsqd::client::NsqdError;
use crate::nsqd::client::channels::{ChannelPlan, PauseState, PlanError, PlanObserver, execute};
use crate::nsqd::client::stats::NsqdStats;
use crate::text::escape::escape;

const INTERRUPTED: &str = "the command was interrupted";

impl Fleet<'_> {
    /// Gives each nsqd the wanted channels of the topics that it has. An nsqd that is reconnecting, as nsqds do for half a
    /// minute after their member's restart, gets `reconnect_timeout` to do so.
    pub(crate) async fn create_channels(
        &self,
        wanted: Names,
        is_dry_run: bool,
        reconnect_timeout: Duration,
    ) -> Outcome {
        let mut outcome = Outcome {
            is_dry_run,
            ..Outcome::default()
        };
        let create = async {
            let creation = Creation {
                fleet: self,
                wanted,
                is_dry_run,
                reconnect_timeout,
                interrupted: catch_signals()?,
            };
            creation.run(&mut outcome).await
        };
        outcome.error = create.await.err();
        outcome
    }
}

/// The registry's channels of each wanted topic, which are read when the first nsqd needs them.
type ListedChannels<'a> = BTreeMap<&'a str, OnceCell<Result<BTreeSet<String>, CliError>>>;

struct Creation<'a> {
    fleet: &'a Fleet<'a>,
    /// The channels to create.
    wanted: Names,
    is_dry_run: bool,
    reconnect_timeout: Duration,
    interrupted: CancellationToken,
}

impl Creation<'_> {
    async fn run(&self, outcome: &mut Outcome) -> Result<(), CliError> {
        let mut survey = FleetSurvey::new(self.only_topic());
        let started_at = Instant::now();
        let mut rounds = 0;
        loop {
            let mut selection = self
                .unless_interrupted(self.fleet.nsqds_to_change())
                .await?;
            let mut nsqds = std::mem::take(&mut selection.to_visit);
            nsqds.retain(|nsqd| !outcome.visited.contains(&nsqd.producer.address()));
            if nsqds.is_empty() {
                warn_of_hidden(&selection);
                break;
            }
            if started_at.elapsed() < self.reconnect_timeout {
                // The others do not wait, because they miss messages until they have the channels.
                nsqds.retain(is_connected);
            } else if rounds < MAX_ROUNDS {
                rounds += 1;
            } else {
                return Err(CliError::other("new nsqds keep connecting"));
            }
            if nsqds.is_empty() {
                tokio::time::sleep(REGISTRATION_DELAY).await;
                continue;
            }
            // An earlier round may be long ago, so the channels are read anew.
            let listed: &ListedChannels<'_> = &self
                .wanted
                .keys()
                .map(|topic| (topic.as_str(), OnceCell::new()))
                .collect();
            let visit = async |nsqd: RegisteredNsqd| {
                let mut created = Vec::new();
                let visited = self.visit(&nsqd, listed, &mut created).await;
                (nsqd.producer.address(), created, visited)
            };
            for (address, created, visited) in
                visit_each("creating channels on nsqds", nsqds, visit).await
            {
                let failure = match visited {
                    Ok((stats, doubt)) => {
                        survey.reports.insert(address.clone(), stats);
                        doubt
                    }
                    Err(error) => Some(error.to_string()),
                };
                outcome.record(address, created, failure);
            }
            if let Some(error) = listed.values().find_map(|read| read.get()?.as_ref().err()) {
                return Err(error.clone());
            }
        }
        self.warn_of_remaining_problems(survey).await;
        Ok(())
    }

    fn only_topic(&self) -> Option<&str> {
        let first = self.wanted.keys().next().map(String::as_str);
        first.filter(|_| self.wanted.len() == 1)
    }

    /// Reads the channels that an nsqd would get for a new topic.
    async fn read_channels(&self, topic: &str) -> Result<BTreeSet<String>, CliError> {
        let read = retry(RETRY_TIMEOUT, async || {
            self.fleet.cluster.channels(topic).await
        });
        let channels = self.unless_interrupted(read).await?.body.channels;
        Ok(channels.into_iter().collect())
    }

    async fn unless_interrupted<T>(
        &self,
        work: impl Future<Output = Result<T, CliError>>,
    ) -> Result<T, CliError> {
        let result = self.interrupted.run_until_cancelled(work).await;
        result.unwrap_or_else(|| Err(CliError::other(INTERRUPTED)))
    }

    fn check_interrupted(&self) -> Result<(), NsqdError> {
        if self.interrupted.is_cancelled() {
            return Err(NsqdError::Other(INTERRUPTED.into()));
        }
        Ok(())
    }

    /// Returns what the nsqd had before, and any doubt that it is the only one at its address.
    async fn visit(
        &self,
        nsqd: &RegisteredNsqd,
        listed: &ListedChannels<'_>,
        created: &mut Vec<RegistrationKey>,
    ) -> Result<(NsqdStats, Option<String>), NsqdError> {
        self.check_interrupted()?;
        let ExaminedNsqd {
            client,
            stats,
            doubt,
        } = self.fleet.examine(nsqd, self.only_topic()).await?;
        for topic in &stats.topics {
            let (Some(wanted), Some(listed)) =
                (self.wanted.get(&topic.name), listed.get(&*topic.name))
            else {
                continue;
            };
            // Only a topic that gets its first channels gets all that are listed.
            let listed = if topic.channels.is_empty() && !wanted.is_empty() {
                let read = listed.get_or_init(|| self.read_channels(&topic.name)).await;
                read.as_ref().map_err(|error| {
                    format!(
                        "cannot read the channels of {} from the registry: {error}",
                        topic.name
                    )
                })?
            } else {
                &BTreeSet::new()
            };
            let plan = ChannelPlan::new(topic, wanted, listed);
            let mut recorder = Recorder {
                topic: &topic.name,
                created,
            };
            if self.is_dry_run {
                plan.channels
                    .iter()
                    .for_each(|channel| recorder.on_created(channel));
            } else if !plan.channels.is_empty() {
                // A signal does not end a plan, because the channels that were left out would miss the waiting messages.
                self.check_interrupted()?;
                let result = execute(&client, &plan, &mut recorder).await;
                result.map_err(|error| describe_failure(&plan, &error))?;
            }
        }
        Ok((stats, doubt))
    }

    /// Adds the registry's side to the nsqds' reports.
    async fn add_registry(&self, survey: &mut FleetSurvey) -> Result<(), CliError> {
        if survey.reports.is_empty() {
            return Ok(());
        }
        let scope = Scope {
            topic: self.only_topic(),
            ..Scope::default()
        };
        survey.registry = self.fleet.read_registry(&scope).await?;
        let unlisted =
            survey.differences(|queue| queue.has(QueueProblem::Unlisted) && self.is_wanted(queue));
        if !unlisted.nsqds.is_empty() {
            // The name may be new, and the registration of a created channel also lists its topic again.
            tokio::time::sleep(REGISTRATION_DELAY).await;
            self.fleet
                .reread_registry(&mut survey.registry, &scope, &unlisted)
                .await;
        }
        survey.registry.errors.first().cloned().map_or(Ok(()), Err)
    }

    /// Warns of what keeps messages from the consumers of the wanted names, and cannot be mended by creating them.
    async fn warn_of_remaining_problems(&self, mut survey: FleetSurvey) {
        if let Err(error) = self
            .unless_interrupted(self.add_registry(&mut survey))
            .await
        {
            print_note(&format!(
                "warning: cannot check that the names are registered: {error}"
            ));
        }
        let mut needs_reconnect = false;
        for queue in survey.queues().iter().filter(|queue| self.is_wanted(queue)) {
            for (problem, nsqds) in &queue.problems {
                let effect = match (problem, queue.channel) {
                    (QueueProblem::Unlisted, None) => {
                        "is not registered, so new consumers do not find it"
                    }
                    (QueueProblem::Unlisted, Some(_)) => {
                        "is not registered, although it gets its messages"
                    }
                    (QueueProblem::Paused, None) => {
                        "is paused, so its messages wait until you unpause it"
                    }
                    _ => continue,
                };
                needs_reconnect |= *problem == QueueProblem::Unlisted;
                let name = format_name(queue.topic, queue.channel);
                // Somebody has to go to each of them.
                let nsqds = nsqds.join(", ");
                print_note(&escape(&format!(
                    "warning: {name} exists on {nsqds}, but {effect}"
                )));
            }
        }
        if needs_reconnect {
            print_note(RECONNECT_ADVICE);
        }
    }

    fn is_wanted(&self, queue: &Queue<'_>) -> bool {
        contains(&self.wanted, queue.topic, queue.channel)
    }
}

/// Collects the channels that were created on one nsqd.
struct Recorder<'a> {
    topic: &'a str,
    created: &'a mut Vec<RegistrationKey>,
}

impl PlanObserver for Recorder<'_> {
    fn on_created(&mut self, channel: &str) {
        self.created.push((self.topic.into(), Some(channel.into())));
    }
}

/// States the cause of a failure, and its lasting consequences.
fn describe_failure(plan: &ChannelPlan, error: &PlanError) -> String {
    let topic = &plan.topic;
    let mut text = error.cause.to_string();
    if let Some(channel) = &error.channel
        && plan.needs_pause
    {
        text += &format!("; {topic}/{channel} can miss the waiting messages");
    }
    if error.pause != PauseState::None {
        text += &format!("; topic {topic} may still be paused, so unpause it in nsqadmin");
    }
    text
}

/// From now on, the signals that would end the process cancel the token instead, so that no topic stays paused.
fn catch_signals() -> Result<CancellationToken, CliError> {
    let token = CancellationToken::new();
    for kind in [
        SignalKind::interrupt(),
        SignalKind::terminate(),
        SignalKind::hangup(),
        SignalKind::quit(),
    ] {
        let mut signals = signal(kind)
            .map_err(|error| CliError::other(format!("cannot handle signals: {error}")))?;
        let token = token.clone();
        tokio::spawn(async move {
            signals.recv().await;
            token.cancel();
            print_note("stopping after the topics that are being changed");
        });
    }
    Ok(token)
}
