//! Checks that reads and writes work at this member, even if no client tries them.
//!
//! Heartbeats show only that the leader reaches this member. So each voter regularly performs a linearizable read, and
//! sends the leader an empty message on the connection that carries its writes. This also keeps both connections open.
//! It syncs its disk as well, which an idle member would not do.

use std::sync::Arc;
use std::time::Duration;

use raftlookupd_storage::wal::RaftLog;
use tokio::time::Instant;

use crate::cluster_state::view::ClusterView;
use crate::consensus::registry_state::RegistryState;
use crate::health::{Alarm, human_duration};
use crate::monitor::alarms::{AlarmSource, OwnAlarms};
use crate::peer::client::PeerClient;
use crate::peer::message::ProbeEntryRequest;
use crate::read::barrier::Barrier;
use crate::timing::SELF_CHECK_INTERVAL;
use crate::write::batcher::Batcher;
use crate::write::resource_limits::{ResourceLimits, SpaceLevel};

/// Interval between checks that fail.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// The alarm is raised once checks under one leader have kept failing for this long, which is longer than a handover or a
/// burst of registrations takes.
const MIN_FAILURE_PERIOD: Duration = Duration::from_secs(3);

/// Fewer failures in that time may be unrelated.
const MIN_FAILURES: u32 = 3;

/// Checks must succeed for this long to end a series of failures. With a slow disk, only some of them fail.
const MIN_SUCCESS_PERIOD: Duration = Duration::from_secs(3);

/// A series of failures outlasts a loss of contact with the leader of up to this length. A member with a slow disk loses
/// contact for the duration of a few syncs whenever it installs a snapshot.
const MAX_LEADER_SILENCE: Duration = Duration::from_secs(6);

/// The lower bound of the timeout of a check. It is about as long as clients wait.
const MIN_CHECK_TIMEOUT: Duration = Duration::from_secs(1);

/// A series of failed checks.
struct Failures {
    count: u32,
    first_at: Instant,
    last_at: Instant,
    last: Alarm,
}

impl Failures {
    /// Adds the result of a check. Returns `None` if no series is in progress.
    fn update(earlier: Option<Failures>, result: Result<(), Alarm>) -> Option<Failures> {
        let now = Instant::now();
        match result {
            Ok(()) => earlier.filter(|earlier| now < earlier.last_at + MIN_SUCCESS_PERIOD),
            Err(last) => Some(Failures {
                count: earlier
                    .as_ref()
                    .map_or(1, |earlier| earlier.count.saturating_add(1)),
                first_at: earlier.map_or(now, |earlier| earlier.first_at),
                last_at: now,
                last,
            }),
        }
    }

    fn alarm(&self) -> Option<Alarm> {
        let is_lasting = self.last_at >= self.first_at + MIN_FAILURE_PERIOD;
        (is_lasting && self.count >= MIN_FAILURES).then(|| self.last.clone())
    }
}

/// Checks one member.
pub(crate) struct SelfCheck {
    pub(crate) view: ClusterView,
    pub(crate) peers: PeerClient,
    pub(crate) state: Arc<RegistryState>,
    pub(crate) barrier: Arc<Barrier>,
    pub(crate) batcher: Arc<Batcher>,
    pub(crate) wal: RaftLog,
    pub(crate) resource_limits: Arc<ResourceLimits>,
    pub(crate) alarms: Arc<OwnAlarms>,
}

impl SelfCheck {
    /// Runs for as long as the member does.
    pub(crate) async fn run(self) {
        let (mut failures, mut previous_leader, mut committed_events) = (None, None, 0);
        loop {
            let is_voter = self.view.voters().contains(&self.view.own_id());
            let leader = self.view.leader_confirmed_within(MAX_LEADER_SILENCE);
            if std::mem::replace(&mut previous_leader, leader) != leader {
                failures = None;
            }
            // The lack of a leader, and a learner that catches up, are reported as problems of their own. But a learner's
            // disk may be the reason why it is not promoted.
            if self.view.confirmed_leader().is_some() {
                let result = if is_voter {
                    self.check(&mut committed_events).await
                } else {
                    self.check_disk()
                };
                failures = Failures::update(failures, result);
            }
            let alarm = failures.as_ref().and_then(Failures::alarm);
            self.alarms.set(AlarmSource::SelfCheck, alarm);
            let pause = failures
                .as_ref()
                .map_or(SELF_CHECK_INTERVAL, |_| RETRY_INTERVAL);
            // A new leader that this member cannot reach must be noticed early, because the cluster has just had an outage.
            self.view.wait_for_leader_change(pause).await;
        }
    }

    /// `committed_events` is the number of this member's events that were committed at the previous check.
    async fn check(&self, committed_events: &mut u64) -> Result<(), Alarm> {
        let timeout = self.view.leader_loss_timeout().max(MIN_CHECK_TIMEOUT);
        if !self.barrier.has_registry_matched() || self.state.is_untrusted() {
            let reason = "its registry is not known to match the cluster's";
            return Err(Alarm::ReadsFail(reason.into()));
        }
        if self.barrier.wait_for_next_round(timeout).await.is_err() {
            return Err(Alarm::ReadsFail(format!(
                "it has not received the leader's confirmation and latest entries within {}",
                human_duration(timeout)
            )));
        }
        self.check_disk()?;
        self.check_distance()?;
        // A real write is the better proof, and may be using the only connection.
        let (_, committed) = self.batcher.event_counts();
        let has_written = std::mem::replace(committed_events, committed) != committed;
        if !has_written && let Some((id, leader)) = self.view.remote_leader() {
            let sent = self
                .peers
                .call(id, &leader, ProbeEntryRequest(Vec::new()), timeout);
            sent.await.map_err(|error| {
                Alarm::WritesFail(format!("it cannot send them to {}: {error}", leader.name))
            })?;
        }
        Ok(())
    }

    /// Checks that this member could store an entry in time.
    fn check_disk(&self) -> Result<(), Alarm> {
        if self.resource_limits.level() == SpaceLevel::Exhausted {
            return Err(Alarm::WritesFail(
                "its disk is full, so it stores no log entries".into(),
            ));
        }
        // The probe runs in the background, so later checks see its outcome.
        if let Some(error) = self.wal.probe_disk() {
            return Err(Alarm::WritesFail(error));
        }
        let sync_time = self.wal.sync_time();
        if sync_time > self.view.store_timeout() {
            let reason = format!(
                "its disk takes at least {} to sync",
                human_duration(sync_time)
            );
            return Err(Alarm::WritesFail(reason));
        }
        Ok(())
    }

    /// A member that is more distant than the timeouts allow for still passes the other checks, because the nearer voters
    /// commit for it. Once the quorum depends on that member, its batches time out. At twice the distance, there
    /// are no keep-alives to measure, but new connections fail.
    fn check_distance(&self) -> Result<(), Alarm> {
        let Some((id, leader)) = self.view.remote_leader() else {
            return Ok(());
        };
        let limit = self.view.rpc_timeout();
        match self.view.contacts().distance(id).round_trip() {
            Some(fastest) if self.view.is_too_distant(id) => Err(Alarm::WritesFail(format!(
                "its round trips to {} take at least {}, but --election-timeout allows for {}",
                leader.name,
                human_duration(fastest),
                human_duration(limit)
            ))),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::fixtures::run;

    /// Whether the alarm is raised after these results, which are one second apart.
    async fn raises_alarm(results: &str) -> bool {
        let mut failures = None;
        for result in results.chars() {
            let result = match result {
                '+' => Ok(()),
                _ => Err(Alarm::ReadsFail(String::new())),
            };
            failures = Failures::update(failures, result);
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        failures.is_some_and(|failures| failures.alarm().is_some())
    }

    #[test]
    fn the_alarm_is_raised_while_some_checks_keep_failing() {
        run(async {
            for results in ["----", "-+-+-", "-+-+-++"] {
                assert!(raises_alarm(results).await, "{results}");
            }
            for results in ["---", "-++-", "-+++-+++-", "----+++"] {
                assert!(!raises_alarm(results).await, "{results}");
            }
        });
    }
}
