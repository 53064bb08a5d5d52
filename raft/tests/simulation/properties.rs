//! States what a cluster promises, apart from linearizability, which [`clients`](super::clients) checks, and Raft's
//! [`invariants`](super::invariants).

use std::collections::BTreeMap;
use std::time::Duration;

use raftlookupd_raft::NodeHandle;
use raftlookupd_raft::health::Health;
use raftlookupd_storage::own_files::ROLLBACK_FILE;
use tokio::sync::oneshot::Receiver;
use tokio::sync::oneshot::error::TryRecvError;

use super::context::{HostId, SECOND, Time, name, now, shuffled};
use super::network::{HOSTS, address};
use super::observer;
use super::world::{CLIENT_TIMEOUT, World};

/// The time in which a healthy majority must begin to accept writes.
pub const RECOVERY_TIMEOUT: Time = 10 * SECOND;

/// For how long it must then accept every write: longer than a leader takes to notice that it has no quorum.
const STEADY_PERIOD: Time = 4 * SECOND;

const PROBE_INTERVAL: Time = 250;

/// The time in which the reported health must reflect a fault or its repair.
pub const HEALTH_DELAY: Time = 15 * SECOND;

/// A healthy cluster may be slow, but must respond within this time.
const HEALTHY_RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

impl World {
    /// **Liveness.** One of these members begins to accept every write within the limit.
    pub fn require_writes(&mut self, members: &[HostId], limit: Time) {
        tracing::info!("one of {members:?} must accept writes within {limit} ms");
        let started_at = now();
        let mut probes = Vec::new();
        let mut steady_since: BTreeMap<HostId, Time> = BTreeMap::new();
        while steady_since
            .values()
            .all(|since| now() < since + STEADY_PERIOD)
        {
            let is_in_time = now() <= started_at + limit;
            assert!(
                is_in_time || !steady_since.is_empty(),
                "none of {members:?} accepts writes within {limit} ms"
            );
            if (now() - started_at).is_multiple_of(PROBE_INTERVAL) {
                let probe = |&host| Some((host, now(), self.write(host, CLIENT_TIMEOUT)?));
                probes.extend(members.iter().filter_map(probe));
            }
            self.tick();
            probes.retain_mut(|(host, sent_at, response)| {
                match response.try_recv() {
                    Err(TryRecvError::Empty) => return true,
                    Ok(true) if is_in_time => _ = steady_since.entry(*host).or_insert(now()),
                    Ok(true) => {}
                    // A write that was sent before the recovery may time out after it.
                    Ok(false) | Err(TryRecvError::Closed) => {
                        steady_since.retain(|steady, since| steady != host || sent_at < since);
                    }
                }
                false
            });
        }
    }

    /// **Health returns.** Repairs all faults, after which every voter reports a healthy cluster within the limit.
    pub fn require_recovery(&mut self, limit: Time) {
        let aimed = self.disarm();
        let repeats = std::mem::take(&mut self.operator.lock().repeats_requests);
        for host in 0..HOSTS {
            // While the old machine runs, it keeps its name.
            if self.hosts[host].is_replaced {
                self.stop(host);
            }
            self.repair(host);
        }
        self.require_health(limit);
        self.arm(aimed);
        self.operator.lock().repeats_requests = repeats;
    }

    /// Every voter reports a healthy cluster with the full failure tolerance, within the limit.
    pub fn require_health(&mut self, limit: Time) {
        let deadline = now() + limit;
        while let Some(problem) = self.find_problem() {
            assert!(
                now() < deadline,
                "not healthy {limit} ms after the repair: {problem}"
            );
            self.run_for(PROBE_INTERVAL);
        }
        tracing::info!("the cluster is healthy");
    }

    fn find_problem(&mut self) -> Option<String> {
        self.update_voters();
        for host in self.voters.clone() {
            let Some(health) = self.health(host) else {
                return Some(format!("{} does not respond", name(host)));
            };
            if let Some(problem) = health.complaints().pop() {
                return Some(format!("{} reports: {problem}", name(host)));
            }
            if health.failure_tolerance != Some((self.voters.len() - 1) / 2) {
                return Some(format!(
                    "{} reports a failure tolerance of {:?}",
                    name(host),
                    health.failure_tolerance
                ));
            }
        }
        self.update_voters();
        self.abandon_lost_change();
        self.pending_change
            .as_ref()
            .map(|_| "a membership change has no outcome".into())
    }

    /// **Health is true.** If a voter reports a healthy cluster with a failure tolerance of n, then a write and a read
    /// succeed at every voter, and the others accept writes after any n voters have crashed.
    pub fn require_true_health(&mut self) {
        let voters = shuffled(self.voters.clone());
        let claims = voters.iter().filter_map(|host| {
            self.health(*host)
                .filter(Health::is_healthy)?
                .failure_tolerance
        });
        let Some(tolerance) = claims.max() else {
            return;
        };
        tracing::info!("checking the claim of health, with a failure tolerance of {tolerance}");
        for &host in &voters {
            for request in [World::write, World::read] {
                let succeeded = self.wait_for(request(self, host, HEALTHY_RESPONSE_TIMEOUT));
                assert_eq!(
                    succeeded,
                    Some(true),
                    "a request fails at {} in a healthy cluster",
                    name(host)
                );
            }
        }
        let (crashed, survivors) = voters.split_at(tolerance);
        crashed.iter().for_each(|host| self.crash(*host));
        let deadline = now() + RECOVERY_TIMEOUT;
        while self.wait_for(self.write(survivors[0], HEALTHY_RESPONSE_TIMEOUT)) != Some(true) {
            assert!(
                now() < deadline,
                "a failure tolerance of {tolerance} was reported, but writes fail"
            );
            self.run_for(PROBE_INTERVAL);
        }
    }

    /// `None` if the member is down, paused or starting.
    pub fn health(&mut self, host: HostId) -> Option<Health> {
        self.inspect(host, |_| ())?;
        let health = self.wait_for(self.request_health(host))?;
        self.check_advice(&health);
        Some(health)
    }

    /// **A registry that is served was once complete.** A member that has joined has applied at least its own admission.
    pub fn check_served_registries(&self) {
        let serves = |node: &NodeHandle| {
            (node.has_registry() || node.is_caught_up()).then(|| node.member_id())
        };
        for host in (0..HOSTS).filter(|host| self.has_clients(*host)) {
            let Some(id) = self.inspect(host, serves).flatten() else {
                continue;
            };
            observer::check(|invariants| {
                let admission = invariants
                    .entries
                    .admission_of(id)
                    .map_or(0, |entry| entry.index);
                let applied = invariants.reads.applied_at(host);
                assert!(
                    applied >= admission,
                    "member {id} serves the registry of entry {applied}, but was admitted by entry {admission}"
                );
            });
        }
    }

    /// **Only a restored member is taken for one.** A member that abstains has this alarm too.
    pub fn check_rollback_alarms(&self) {
        for host in (0..HOSTS).filter(|host| !self.hosts[*host].is_restored) {
            let alarms = self.inspect(host, NodeHandle::alarms).unwrap_or_default();
            if let Some(alarm) = alarms.iter().find(|alarm| alarm.kind() == "rolled_back") {
                observer::check(|_| panic!("{} lacks nothing, but raises {alarm:?}", name(host)));
            }
        }
    }

    /// The same for a member that is fenced as rolled back.
    pub fn check_is_restored(&self, host: HostId) {
        if !self.hosts[host].is_restored {
            observer::check(|_| panic!("{} lacks nothing, but is fenced", name(host)));
        }
    }

    /// The same for what a member says about the others.
    fn check_advice(&self, health: &Health) {
        for host in (0..HOSTS).filter(|host| !self.hosts[*host].is_restored) {
            if let Some(refusal) = refusal_at(health, host) {
                observer::check(|_| {
                    assert!(
                        !refusal.contains("has been replaced"),
                        "{} lacks nothing, but {refusal}",
                        name(host)
                    );
                });
            }
        }
    }

    /// **A member exits as removed only if it is.** The newest committed membership lacks its id, or a registry has its
    /// removal, which comes one entry earlier.
    pub fn check_removal(&self, host: HostId) {
        let listed_id = observer::with(|observer| {
            let id = observer.invariants.members.get(&host)?.id;
            let entries = &observer.invariants.entries;
            let mut memberships = entries.memberships.iter();
            let (_, newest) = memberships.rfind(|(entry, _)| entries.is_committed(**entry))?;
            newest.get_node(&id).map(|_| id)
        });
        let Some(id) = listed_id else {
            return;
        };
        let has_removal =
            |node: &NodeHandle| node.read(|db| db.member(id).is_some_and(|row| row.removed));
        let mut processes = self.hosts.iter().filter_map(|it| it.process.as_ref());
        if !processes.any(|process| process.inspect(has_removal) == Some(true)) {
            observer::check(|_| panic!("{} exits, but member {id} is not removed", name(host)));
        }
    }

    pub fn request_health(&self, host: HostId) -> Option<Receiver<Health>> {
        self.request(host, |node| async move {
            node.health(Duration::from_secs(1)).await
        })
    }

    /// **Data is kept.** A member sets its data aside only if it was restored from a copy, and a quorum without it has
    /// run since its process started.
    pub fn check_data_is_kept(&mut self, host: HostId, started_at: Time) {
        if !self.hosts[host].file_system.has_power() {
            // What the files show now may not survive. If it does, the next process only completes what this one began.
            self.hosts[host].unchecked_since.get_or_insert(started_at);
            return;
        }
        let started_at = self.hosts[host]
            .unchecked_since
            .take()
            .unwrap_or(started_at);
        // A member that is fenced at its start writes this file before it relearns its history, or sets its data aside.
        if self.data_path(host).join(ROLLBACK_FILE).exists() {
            self.check_is_restored(host);
        }
        let set_aside = self.data_path(host).join("set-aside-1");
        if !self.hosts[host].is_setting_aside && set_aside.with_extension("unfinished").exists() {
            self.hosts[host].is_setting_aside = true;
            assert!(
                self.hosts[host].is_restored,
                "{} sets its data aside, but lacks nothing",
                name(host)
            );
            let has_run =
                |other: &HostId| *other != host && self.hosts[*other].last_ran > started_at;
            let others: Vec<HostId> = (0..HOSTS).filter(has_run).collect();
            assert!(
                self.is_quorum(&others),
                "{} sets its data aside, but only {others:?} have run since it started",
                name(host)
            );
        }
        if self.hosts[host].is_setting_aside && set_aside.exists() {
            // The next one will have the same name.
            self.hosts[host].file_system.remove_directory("set-aside-1");
            (
                self.hosts[host].is_setting_aside,
                self.hosts[host].is_restored,
            ) = (false, false);
        }
    }
}

/// Why the process on this host refuses the member that has reported its health.
pub fn refusal_at(health: &Health, host: HostId) -> Option<&str> {
    let address = address(host).to_string();
    let mut members = health.members.iter().filter(|it| it.address == address);
    members.find_map(|member| member.refusal.as_deref())
}
