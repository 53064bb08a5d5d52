//! Provides the interface that the rest of the program uses: write, barrier, read and status.

use std::collections::BTreeSet;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use raftlookupd_storage::data_dir::Store;
use raftlookupd_storage::event::Event;
use raftlookupd_storage::feature_level::UNKNOWN_LEVEL;
use raftlookupd_storage::registry::db::{QueryContext, RegistrationDb, Stranded};
use raftlookupd_storage::registry::values::{MemberId, Requester, UnixMillis};
use tokio::runtime::Handle;
use tokio::time::Instant;

use crate::config::MemberConfig;
use crate::consensus::registry_state::TopicWatch;
use crate::environment::Environment;
use crate::error::{self, Error, Result};
use crate::fitness::is_running;
use crate::health::{Alarm, Health, MemberHealth, ReportedValue, Role, VoterChange, WriteTimes};
use crate::membership_change::{AffectedMember, MembershipChange, ReplicationProgress};
use crate::node::Node;
use crate::node::status::{MemberStatus, NodeMetrics, Status};
use crate::offline::backup::{self, BackupSource, ReadyBackup};
use crate::owner::{PeerProcesses, SharedOwner};
use crate::read::catch_up::has_registry;
use crate::runtime::RaftRuntime;
use crate::write::requests::SubmittedEvent;
use crate::write::resource_limits::SpaceLevel;

/// A handle to the Raft node of a running member. Cheap to clone.
#[derive(Clone)]
pub struct NodeHandle {
    node: Arc<Node>,
    /// Owned by the handles, so that the store is closed with the last handle even if peer connections still hold the
    /// node.
    store: Arc<Mutex<Option<Store>>>,
    runtime: Arc<RaftRuntime>,
}

impl std::fmt::Debug for NodeHandle {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter
            .debug_struct("Registry")
            .field("own", &self.node.own_membership)
            .finish_non_exhaustive()
    }
}

impl NodeHandle {
    /// Opens the data path, bootstraps or rejoins the cluster, and loads the stored state. Waits indefinitely for the
    /// other members; dropping the future cancels the start. `owner` provides the events of this member's sessions.
    /// Call [`wait_until_caught_up`](Self::wait_until_caught_up) before reading.
    ///
    /// # Errors
    /// [`Error::Storage`] if the data path cannot be used, [`Error::Membership`] if the cluster cannot be bootstrapped
    /// as configured, [`Error::Fatal`] if Raft does not start.
    pub async fn start(mut config: MemberConfig, owner: SharedOwner) -> Result<NodeHandle> {
        let runtime = RaftRuntime::start(Handle::current().metrics().num_workers())?;
        let listener = config.peer_listener.take();
        let environment = runtime
            .run(async { Environment::system(listener) })
            .await??;
        NodeHandle::start_on(runtime, environment, config, owner).await
    }

    /// As [`start`](Self::start), but for a simulation: the member uses this environment instead of
    /// [`MemberConfig::peer_listener`] and the operating system, and runs all its tasks on the caller's runtime.
    ///
    /// # Errors
    /// As [`start`](Self::start).
    pub async fn start_in(
        environment: Environment,
        config: MemberConfig,
        owner: SharedOwner,
    ) -> Result<NodeHandle> {
        NodeHandle::start_on(RaftRuntime::current(), environment, config, owner).await
    }

    /// An `async fn` is compiled in each crate that polls it, together with everything that it awaits or spawns. Here
    /// that is all of openraft and most of this crate, so the future is boxed in order to compile it only once.
    #[inline(never)]
    fn start_on(
        runtime: RaftRuntime,
        environment: Environment,
        config: MemberConfig,
        owner: SharedOwner,
    ) -> Pin<Box<dyn Future<Output = Result<NodeHandle>> + Send>> {
        Box::pin(async move {
            let start = Node::start(environment, config, owner, Handle::current());
            let (node, store) = runtime.run(start).await??;
            Ok(NodeHandle {
                node,
                store: Arc::new(Mutex::new(Some(store))),
                runtime: Arc::new(runtime),
            })
        })
    }

    /// Waits until this member has applied what its cluster had committed when the member started. A voter with older
    /// data stops waiting if there is no leader, if it makes no progress, or if its registry has diverged. A new member
    /// may wait indefinitely.
    pub async fn wait_until_caught_up(&self) {
        let mut is_caught_up = self.node.is_caught_up.subscribe();
        // Cannot fail: the node has the sender.
        let _ = is_caught_up.wait_for(|is_caught_up| *is_caught_up).await;
    }

    /// Whether [`wait_until_caught_up`](Self::wait_until_caught_up) has ended.
    pub fn is_caught_up(&self) -> bool {
        *self.node.is_caught_up.borrow()
    }

    /// Makes [barriers](Self::barrier) fail at once until this member has caught up, so that stale reads do not wait.
    pub fn fail_barriers_fast(&self) {
        self.node.barrier.fail_fast();
    }

    /// The processes of the other members that this one knew at its start, and those that it has verified since.
    pub fn peer_processes(&self) -> PeerProcesses {
        self.node.verifier.processes()
    }

    /// Whether this member has a registry that was once complete, however old it is.
    pub fn has_registry(&self) -> bool {
        has_registry(&self.node.view, &self.node.state)
    }

    /// This member's Raft node id.
    pub fn member_id(&self) -> MemberId {
        self.node.own_membership.id
    }

    /// Queues a single event from an HTTP request, without waiting. The event is retried until it is committed or the
    /// returned future is dropped. `client` is recorded in the history.
    ///
    /// # Errors
    /// [`Error::QueueFull`] or [`Error::Stopping`]. The event was not queued.
    pub fn submit(&self, event: Event, client: Option<Requester>) -> Result<SubmittedEvent> {
        self.node.batcher.submit(event, client)
    }

    /// Queues an event that records a change which has already happened, without waiting. The event is retried until it
    /// is committed.
    ///
    /// # Errors
    /// As [`submit`](Self::submit).
    pub fn submit_detached(&self, event: Event, client: Option<Requester>) -> Result<()> {
        self.node.batcher.submit_detached(event, client)
    }

    /// Submits an event and waits for its outcome. `client` is as for [`submit`](Self::submit). A deletion first waits
    /// for the earlier REGISTERs of its name, at all members.
    ///
    /// # Errors
    /// [`Error::DiskFull`] or [`Error::NoQuorum`] if the event was not proposed, [`Error::OutcomeUnknown`] after the
    /// timeout, [`Error::EventRejected`] if the registry rejected the event.
    pub async fn write(
        &self,
        event: Event,
        client: Option<Requester>,
        timeout: Duration,
    ) -> Result<()> {
        let started = Instant::now();
        if !self.node.resource_limits.admits(&event) {
            return Err(Error::DiskFull);
        }
        let earlier_registers = async {
            let committed = tokio::time::timeout(timeout, self.node.deletion_gate.wait(&event));
            committed.await.map_err(|_| Error::NoQuorum)
        };
        // The barrier fails early if there is no quorum.
        tokio::try_join!(self.barrier(timeout), earlier_registers)?;
        let mut submitted = self.submit(event, client)?;
        let remaining = timeout.saturating_sub(started.elapsed());
        match tokio::time::timeout(remaining, &mut submitted).await {
            Ok(result) => result,
            Err(_) if submitted.withdraw() => Err(Error::NoQuorum),
            Err(_) => Err(Error::OutcomeUnknown),
        }
    }

    /// Makes the next [`read`](Self::read) linearizable: after `Ok`, it includes everything that any member
    /// acknowledged before this call. Concurrent callers share ReadIndex rounds.
    ///
    /// # Errors
    /// [`Error::NoQuorum`] after the timeout, or immediately if there has been no quorum for seconds.
    pub async fn barrier(&self, timeout: Duration) -> Result<()> {
        self.node.barrier.wait(timeout).await
    }

    /// Whether a [`barrier`](Self::barrier) would succeed now without a round, under a read lease.
    pub fn has_read_lease(&self) -> bool {
        self.node.read_index_source.has_lease()
    }

    /// Runs a query on this member's registry. The query must be short: it blocks the state
    /// machine, and with it all other readers.
    pub fn read<T>(&self, query: impl FnOnce(&RegistrationDb) -> T) -> T {
        self.node.state.read(query)
    }

    /// Like [`read`](Self::read), for a long query: repeats a short step until it has a result.
    pub async fn read_in_steps<T>(&self, step: impl FnMut(&RegistrationDb) -> Option<T>) -> T {
        self.node.state.read_in_steps(step).await
    }

    /// Finds the nsqds whose members are all away, according to the local registry.
    pub async fn stranded_nsqds(&self, context: QueryContext) -> Stranded {
        self.node.state.stranded_nsqds(context).await
    }

    /// Subscribes to changes of a topic's lookup result or, with `None`, of the list of topics. To miss no change, read
    /// the registry after this call, and again whenever [`TopicWatch::changed`] resolves.
    pub fn watch(&self, topic: Option<&str>) -> TopicWatch {
        self.node.state.watch(topic)
    }

    /// The cluster's time, in milliseconds since the Unix epoch. Events are stamped with this time, and tombstones
    /// expire by it. After a [`barrier`](Self::barrier), it equals the leader's time.
    pub fn now(&self) -> UnixMillis {
        self.node.clock.now()
    }

    /// Whether this member refuses writes other than deletes, because its disk or the leader's is
    /// almost full.
    pub fn is_read_only(&self) -> bool {
        self.node.resource_limits.is_read_only()
    }

    /// Whether this member's disk has enough space left to append deletes and other removals to the log.
    pub fn accepts_removals(&self) -> bool {
        self.node.resource_limits.level() < SpaceLevel::Exhausted
    }

    /// Whether this member knows of a leader that has shown signs of life within this time.
    pub fn has_leader(&self, within: Duration) -> bool {
        self.node.view.leader_confirmed_within(within).is_some()
    }

    /// Whether the registry was found to match the cluster's after the start, and has not diverged since.
    pub fn matches_cluster(&self) -> bool {
        self.node.barrier.has_registry_matched() && !self.node.state.is_untrusted()
    }

    /// The node id of an earlier member of this name that is still a voter. Until this member has replaced it, the cluster
    /// lacks one vote.
    pub fn voting_predecessor(&self) -> Option<MemberId> {
        self.node.view.voting_predecessor()
    }

    /// For how long this member may have missed changes.
    ///
    /// On a follower, this is the time since its registry last included everything that a leader with a quorum had
    /// committed. On the leader, it is the time since a quorum last acknowledged a message. If neither has happened
    /// since the start, it is the age of the last time recorded in the registry.
    pub fn staleness(&self) -> Duration {
        // An outdated only voter is a quorum by itself, but has missed everything since its start at least.
        if self.node.state.is_outdated() {
            return self.node.barrier.uptime();
        }
        let confirmed = self.node.barrier.last_confirmed();
        let since = confirmed.max(self.node.leader_contact.up_to_date_at());
        // This also holds for a former leader, since nothing was committed without it while it had a quorum.
        let quorum_age = self.node.view.quorum_age();
        let age = since.map(|since| since.elapsed());
        let known = if self.node.view.is_leader() {
            quorum_age.or(age)
        } else {
            age.into_iter().chain(quorum_age).min()
        };
        known.unwrap_or_else(|| {
            self.node
                .state
                .read(RegistrationDb::last_tick_time)
                .map(|at| self.now().saturating_sub(at))
                .map_or_else(|| self.node.barrier.uptime(), Duration::from_millis)
        })
    }

    /// Changes the membership. The request is forwarded to the leader.
    ///
    /// # Errors
    /// [`Error::UnknownMember`] or [`Error::ChangeRejected`], with the reason, if the leader refused the change;
    /// [`Error::NoQuorum`] if no leader was found in time; [`Error::OutcomeUnknown`] if the change may have taken effect.
    pub async fn change_membership(
        &self,
        change: MembershipChange,
        timeout: Duration,
    ) -> Result<AffectedMember> {
        self.node.change_forwarder().forward(change, timeout).await
    }

    /// The progress of all members, as seen by the leader; `None` if no leader responds.
    pub async fn progress(&self) -> Option<Vec<ReplicationProgress>> {
        self.node.change_forwarder().progress().await
    }

    /// Takes a backup of everything that this member has applied. After a [`barrier`](Self::barrier), the backup
    /// includes every acknowledged write. `stale` records that there was no barrier, and `software` is the version of
    /// this program.
    ///
    /// # Errors
    /// [`Error::Loading`] if this member has never applied an entry, [`Error::DiskFull`] or [`Error::StorageFailed`] if
    /// the backup could not be taken.
    pub async fn backup(&self, software: &'static str, stale: bool) -> Result<ReadyBackup> {
        let node = &self.node;
        let last_applied = node.state.applied_log_id().ok_or(Error::Loading)?;
        // A snapshot that exists can still be sent.
        if !self.accepts_removals() && !node.snapshots.covers(last_applied.index) {
            return Err(Error::DiskFull);
        }
        let source = BackupSource {
            cluster: node.own_membership.cluster,
            member: node.hello.name.clone(),
            software,
            now: self.now(),
            stale,
        };
        match backup::take(&node.raft, &node.snapshots, last_applied, source).await {
            Err(Error::StorageFailed(_)) if self.is_read_only() => Err(Error::DiskFull),
            result => result,
        }
    }

    /// Whether this member leads, and a quorum has acknowledged one of its messages within this time.
    pub fn leads_with_quorum(&self, within: Duration) -> bool {
        self.node.view.leads_with_quorum(within)
    }

    /// The status shown to operators.
    pub fn status(&self) -> Status {
        let metrics = self.node.raft.metrics().borrow().clone();
        let (voters, contacts) = (self.node.view.stable_voters(), self.node.peers.contacts());
        let software = self.node.feature_levels.software_versions();
        let members = self.node.view.nodes().into_iter().map(|(id, node)| {
            let software = software.get(&id);
            MemberStatus {
                id,
                has_joined: !node.is_announced(),
                name: node.name,
                peer_address: node.address,
                tcp_address: self.node.reports.tcp_address(id),
                is_voter: voters.contains(&id),
                version: software.map(|software| software.version.clone()),
                feature_level: software.map_or(UNKNOWN_LEVEL, |software| software.level),
                last_contact: contacts.last(id).last_response.map(|at| at.elapsed()),
            }
        });
        let (pending_events, committed_events) = self.node.batcher.event_counts();
        let applied = self.node.state.applied_point();
        let leader = self.node.leader_contact.leader_with_quorum(&self.node.view);
        Status {
            cluster_id: format!("{:032x}", self.node.own_membership.cluster),
            id: self.node.own_membership.id,
            name: self.node.hello.name.clone(),
            initial_cluster: self.node.hello.initial_cluster.clone(),
            // Commands look for a member with a leader, and must not settle for an outdated only voter.
            leader: leader.filter(|_| !self.node.state.is_outdated()),
            term: metrics.current_term,
            last_log_index: metrics.last_log_index.unwrap_or(0),
            applied_index: applied.log_id.map_or(0, |id| id.index),
            snapshot_index: metrics.snapshot.map_or(0, |id| id.index),
            purged_index: metrics.purged.map_or(0, |id| id.index),
            state_hash: format!("{:032x}", applied.state_hash),
            pending_events,
            committed_events,
            log_bytes: self.node.wal.live_bytes(),
            registry_rebuilt: self.node.was_rebuilt,
            sync_durations: self.node.wal.sync_histogram(),
            scrub_counts: self.node.scrub_report.counts(),
            read_only: self.node.resource_limits.level() > SpaceLevel::Enough,
            disk_free_bytes: self.node.resource_limits.free_bytes(),
            feature_level: self.node.feature_levels.cluster_level(),
            members: members.collect(),
        }
    }

    /// Returns the counters and timings of this member.
    pub fn metrics(&self) -> NodeMetrics {
        NodeMetrics::collect(&self.node)
    }

    /// The health of the cluster, as far as this member can tell. `timeout` limits the wait for the leader's report of
    /// the members' progress.
    pub async fn health(&self, timeout: Duration) -> Health {
        // Without a leader that has a quorum, there is nobody to ask.
        let request = async {
            self.status().leader?;
            self.progress().await
        };
        let progress = tokio::time::timeout(timeout, request).await.ok().flatten();
        // A distant or busy leader may not respond in time, so fall back to its last report. That must not be older
        // than what an earlier probe has seen.
        if let Some(progress) = progress {
            self.node.reports.record_progress(progress);
        }
        let status = self.status();
        let report = status.leader.and(self.node.reports.progress());
        let transferee = self.node.view.contacts().recent_transferee();
        let is_handing_over = transferee.is_some()
            || report
                .as_ref()
                .is_some_and(|(at, progress)| self.node.is_leader_new(progress, *at));
        let progress = report.map(|(_, progress)| progress);
        let has_progress = progress.is_some();
        let failure_tolerance = match status.leader {
            _ if is_handing_over => None,
            Some(_) => progress
                .as_deref()
                .map(|progress| self.node.failure_tolerance(progress)),
            None => Some(0),
        };
        let progress = progress.unwrap_or_default();
        let contacts = self.node.peers.contacts();
        let since_last_response = |id| {
            let own = (id == status.id).then_some(Duration::ZERO);
            own.or_else(|| contacts.since_last_response(id))
        };
        let members = status.members.into_iter().map(|member| {
            let known = progress.iter().find(|known| known.id == member.id);
            MemberHealth {
                id: member.id,
                name: member.name,
                address: member.peer_address,
                since_last_response: since_last_response(member.id),
                refusal: self.node.view.refusal_by(member.id),
                role: Role::from_flags(member.has_joined, member.is_voter),
                lag: known.and_then(|known| known.lag),
                since_last_ack: known.and_then(|known| known.since_last_ack),
                version: member.version,
                feature_level: member.feature_level,
            }
        });
        let mut health = Health {
            id: status.id,
            leader: status.leader.or(transferee),
            is_handing_over,
            has_progress,
            failure_tolerance,
            voter_change: self.voter_change(),
            members: members.collect(),
            broken_links: self.node.view.broken_links(),
            alarms: self.node.reports.all_alarms(),
            write_times: self.write_times(),
            staleness: self.staleness(),
        };
        // After an outage, the quorum is back a moment before this member serves reads again. The self-check reports only
        // failures that last.
        if health.is_healthy() && self.node.barrier.is_failing_fast() {
            let alarm = Alarm::ReadsFail("no read has been confirmed since the last outage".into());
            health.alarms.push(alarm.raised_by(&status.name));
        }
        health
    }

    /// How long the last writes of this member took; `None` if there was none since it started.
    pub fn write_times(&self) -> Option<WriteTimes> {
        self.node.leader_client.write_times()
    }

    fn voter_change(&self) -> Option<VoterChange> {
        let (change, nodes) = (self.node.view.joint_voters()?, self.node.view.nodes());
        let names = |ids: &BTreeSet<MemberId>, without: &BTreeSet<MemberId>| {
            ids.difference(without)
                .filter_map(|id| Some(nodes.get(id)?.name.clone()))
                .collect()
        };
        Some(VoterChange {
            joining: names(&change.new, &change.old),
            leaving: names(&change.old, &change.new),
        })
    }

    /// The problems of this member.
    pub fn alarms(&self) -> Vec<Alarm> {
        self.node.reports.own_alarms()
    }

    /// Sets further values that this member reports to its peers, and whose differences raise no alarm.
    pub fn report_values(&self, values: Vec<ReportedValue>) {
        self.node.reports.settings.set_informative(values);
    }

    /// The name and the last reported values of each member, including this one.
    pub fn values_by_member(&self) -> Vec<(String, Vec<ReportedValue>)> {
        self.values_of(|_| true)
    }

    /// The same for the members whose processes respond now.
    pub fn values_by_running_member(&self) -> Vec<(String, Vec<ReportedValue>)> {
        let contacts = self.node.peers.contacts();
        self.values_of(|id| is_running(contacts.since_last_response(id)))
    }

    fn values_of(
        &self,
        is_included: impl Fn(MemberId) -> bool,
    ) -> Vec<(String, Vec<ReportedValue>)> {
        let settings = &self.node.reports.settings;
        let mut members = vec![(self.node.config.name.clone(), settings.for_peers())];
        members.extend(self.node.reports.peer_values(is_included));
        members
    }

    /// Sets the reason why scheduled backups fail; `None` clears the alarm.
    pub fn report_backup_error(&self, problem: Option<String>) {
        self.node.reports.alarms.set_backup_error(problem);
    }

    /// Waits until the member cannot continue: [`Error::StorageFailed`], [`Error::Membership`] or
    /// [`Error::Fatal`].
    pub async fn wait_for_fatal_error(&self) -> Error {
        error::wait_for_fatal_error(&self.node.fatal_sender).await
    }

    /// Marks this member as shutting down, so that no leader transfers its leadership to it.
    pub fn announce_shutdown(&self) {
        self.node.peers.shutting_down.cancel();
    }

    /// Transfers leadership if this member leads, stops, and closes the store. Queued events are
    /// dropped.
    pub async fn shutdown(&self) {
        let (node, store) = (self.node.clone(), self.store.clone());
        let stop = async move { node.stop(&store).await };
        if let Err(error) = self.runtime.run(stop).await {
            tracing::warn!(%error, "did not stop cleanly; no acknowledged write is lost");
        }
    }
}
