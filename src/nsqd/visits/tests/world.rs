//! Drives the nsqds, their publishers and consumers, and the connections between them and the members.
//!
//! If the registry has [`FIRST_CHANNEL`] for a topic, a consumer subscribes to it as soon as any member lists an nsqd.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use raftlookupd_test_kit::random::Random;
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout_at};

use super::cluster::{Cluster, MEMBERS};
use super::driver::member::register;
use super::environment::SimulatedEnvironment;
use super::nsqd::{Command, Fault, Nsqd, producer_id};
use super::population::check_recreated_topics;
use crate::config::NsqdAck;
use crate::metrics::Metrics;
use crate::nsqd::owner::ClosedBy;
use crate::nsqd::visits::Visits;
use crate::nsqd::visits::scheduler::{PauseNote, Target};
use crate::text::durations::to_millis;

pub(super) const MAX_VISITS: usize = 8;
pub(super) const FIRST_CHANNEL: &str = "billing";

const TICK_INTERVAL: Duration = Duration::from_millis(500);
const PING_INTERVAL: Duration = Duration::from_secs(15);

type SimulatedVisits = Arc<Visits<SimulatedEnvironment>>;

/// A member's data path.
#[derive(Default)]
pub(super) struct Disk {
    pub(super) notes: Vec<PauseNote>,
    pub(super) is_hung: bool,
    pub(super) is_full: bool,
}

pub(super) struct State {
    pub(super) cluster: Cluster,
    pub(super) nsqds: Vec<Nsqd>,
    pub(super) disks: [Disk; MEMBERS],
    pub(super) has_consumers: bool,
    /// What must hold at every moment.
    pub(super) invariant: fn(&State),
    processes: [Option<(SimulatedVisits, JoinHandle<()>)>; MEMBERS],
    next_tick_at: Instant,
    random: Random,
}

#[derive(Clone)]
pub(super) struct World {
    state: Arc<Mutex<State>>,
    changed: Arc<Notify>,
}

impl World {
    /// Starts the members, with a registry such as `orders/billing! orders/audit`, where `!` means declared.
    pub(super) fn start(seed: u64, names: &str) -> World {
        let mut random = Random::new(seed, 0);
        let mut cluster = Cluster::new(random.pick(&[
            NsqdAck::Receipt,
            NsqdAck::Receipt,
            NsqdAck::Receipt,
            NsqdAck::Commit,
        ]));
        for name in names.split_whitespace() {
            let (topic, channel) = name.split_once('/').unwrap();
            match channel.strip_suffix('!') {
                Some(channel) => cluster.set_declared(topic, channel, true),
                None => cluster.create(topic, channel),
            }
        }
        let state = State {
            cluster,
            nsqds: Vec::new(),
            disks: Default::default(),
            has_consumers: true,
            invariant: |_| {},
            processes: Default::default(),
            next_tick_at: Instant::now(),
            random,
        };
        let world = World {
            state: Arc::new(Mutex::new(state)),
            changed: Arc::default(),
        };
        (0..MEMBERS).for_each(|member| world.start_visits(member));
        world
    }

    /// Frees the members, which refer back to the world.
    pub(super) fn end(&self) {
        self.state().processes = Default::default();
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Lets the nsqds and consumers react to what a member has done.
    pub(super) fn wake(&self) {
        self.changed.notify_one();
    }

    pub(super) fn visits(&self, member: usize) -> SimulatedVisits {
        let state = self.state();
        let (visits, _) = state.processes[member].as_ref().unwrap();
        visits.clone()
    }

    fn start_visits(&self, member: usize) {
        let seed = self.state().random.between(0, 1_000);
        let environment = SimulatedEnvironment {
            world: self.clone(),
            member,
        };
        let visits = Visits::new(environment, MAX_VISITS, seed, Arc::new(Metrics::new()));
        let notes = self.state().disks[member].notes.clone();
        visits.restore_pauses(notes);
        let task = tokio::spawn(visits.clone().run());
        self.state().processes[member] = Some((visits, task));
    }

    /// Kills a member, and starts it again.
    pub(super) async fn restart_member(&self, member: usize, load_time: Duration) {
        let (_, task) = self.state().processes[member].take().unwrap();
        task.abort();
        // Its visits must not reach the next process.
        assert!(task.await.unwrap_err().is_cancelled());
        self.state().cluster.restart(member, load_time);
        self.start_visits(member);
        let mut state = self.state();
        state.cluster.replicate();
        for nsqd in &mut state.nsqds {
            nsqd.sessions[member] = None;
            if let Some(recreations) = &mut nsqd.recreations {
                recreations.forget_session(member);
            }
            nsqd.added_lookupds.retain(|_, adder| *adder != member);
        }
    }

    /// Gives a member a snapshot. It closes its sessions, which their nsqds notice later.
    pub(super) fn install_snapshot(&self, member: usize) {
        self.state().cluster.install_snapshot(member);
        let count = self.state().nsqds.len();
        (0..count).for_each(|nsqd| self.disconnect(nsqd, member));
    }

    pub(super) fn add_nsqd(&self, fault: Fault) -> usize {
        let mut state = self.state();
        let next_ping_at = state.cluster.now().monotonic + PING_INTERVAL;
        state.nsqds.push(Nsqd {
            fault,
            next_ping_at,
            started_at: Some(Instant::now()),
            ..Nsqd::default()
        });
        state.nsqds.len() - 1
    }

    /// Connects an nsqd to each member at which it has no session, and registers all that it has.
    pub(super) fn connect(&self, nsqd: usize) {
        (0..MEMBERS).for_each(|member| self.connect_to(nsqd, member));
    }

    pub(super) fn connect_to(&self, nsqd: usize, member: usize) {
        if self.state().nsqds[nsqd].sessions[member].is_some() {
            return;
        }
        self.identify(nsqd, member);
        let greeting = self.state().nsqds[nsqd].greeting();
        for command in greeting {
            self.send(nsqd, member, &command);
        }
    }

    fn identify(&self, nsqd: usize, member: usize) {
        let mut state = self.state();
        let State { nsqds, cluster, .. } = &mut *state;
        let (info, source) = (nsqds[nsqd].info(), nsqds[nsqd].source_address(member));
        nsqds[nsqd].has_failed[member] = false;
        let session = &mut nsqds[nsqd].sessions[member];
        let target = Target::new(&producer_id(nsqd), &info, &source, None);
        cluster.command(member, |owner, now, db, can_commit| {
            let (opened, reply) =
                owner.identify(now, producer_id(nsqd), info, source, db, can_commit);
            *session = Some(opened);
            reply
        });
        let session = session.unwrap();
        drop(state);
        self.visits(member).open(session, target);
    }

    /// Connects an nsqd to the running members in its list that it can reach.
    fn dial_lookupds(&self, nsqd: usize) {
        let mut members = self.state().nsqds[nsqd].dialled_members();
        members.retain(|member| self.state().cluster.nodes[*member].is_running());
        members
            .into_iter()
            .for_each(|member| self.connect_to(nsqd, member));
    }

    /// Closes the connections that an nsqd's changed list lacks, and opens the new ones.
    fn act_on_list_changes(&self, index: usize) {
        loop {
            let mut state = self.state();
            let nsqd = &mut state.nsqds[index];
            let Some((_, list)) = nsqd
                .list_changes
                .front()
                .filter(|(at, _)| *at <= Instant::now())
                .cloned()
            else {
                return;
            };
            nsqd.list_changes.pop_front();
            let mut dropped = nsqd.dialled_members();
            nsqd.dialled = list;
            dropped.retain(|member| !nsqd.dialled_members().contains(member));
            drop(state);
            dropped
                .into_iter()
                .for_each(|member| self.disconnect(index, member));
            self.dial_lookupds(index);
        }
    }

    /// Ends an nsqd's process.
    pub(super) fn stop_nsqd(&self, index: usize) {
        (0..MEMBERS).for_each(|member| self.disconnect(index, member));
        let nsqd = &mut self.state().nsqds[index];
        nsqd.is_stopped = true;
        nsqd.set_lookupds(&[]);
        nsqd.list_changes.clear();
        nsqd.dialled.clear();
    }

    /// Starts an nsqd's next process, which dials these lookupds.
    pub(super) fn start_nsqd(&self, index: usize, lookupds: &[String]) {
        let mut state = self.state();
        let nsqd = &mut state.nsqds[index];
        nsqd.is_stopped = false;
        nsqd.restart();
        nsqd.set_lookupds(lookupds);
        drop(state);
        self.act_on_list_changes(index);
    }

    /// nsqd reconnects when it has a PING to send, so that PING directly follows the names.
    pub(super) fn reconnect_to(&self, nsqd: usize, member: usize) {
        self.connect_to(nsqd, member);
        self.send(nsqd, member, &Command::Ping);
    }

    pub(super) fn disconnect(&self, nsqd: usize, member: usize) {
        let Some(session) = self.state().nsqds[nsqd].sessions[member].take() else {
            return;
        };
        self.visits(member).close(session);
        self.state()
            .cluster
            .command(member, |owner, now, db, can_commit| {
                owner.close(now, session, ClosedBy::Nsqd, db, can_commit)
            });
    }

    /// Opens another session with the address of an nsqd, and sends these commands. The nsqd's own session stays.
    pub(super) fn impersonate(&self, nsqd: usize, member: usize, commands: &[Command]) {
        let own_session = self.state().nsqds[nsqd].sessions[member].take();
        self.identify(nsqd, member);
        for command in commands {
            self.send(nsqd, member, command);
        }
        self.state().nsqds[nsqd].sessions[member] = own_session;
    }

    /// Handles a command as a member's connection does.
    fn send(&self, nsqd: usize, member: usize, command: &Command) {
        let Some(session) = self.state().nsqds[nsqd].sessions[member] else {
            return;
        };
        let visits = self.visits(member);
        match command {
            Command::Register(topic, channel) => {
                if !visits.withholds(session, topic, channel.as_deref()) {
                    self.state()
                        .cluster
                        .command(member, |owner, now, db, can_commit| {
                            owner.register(
                                now,
                                session,
                                register(topic, channel.as_deref()),
                                db,
                                can_commit,
                            )
                        });
                }
            }
            Command::Unregister(topic, channel) => {
                visits.unregister(session, topic, channel.as_deref());
                self.state()
                    .cluster
                    .command(member, |owner, now, db, can_commit| {
                        owner.unregister(now, session, topic, channel.as_deref(), db, can_commit)
                    });
            }
            Command::Ping => {
                self.state()
                    .cluster
                    .command(member, |owner, now, db, can_commit| {
                        owner.ping(now, session, db, can_commit)
                    });
                visits.ping(session);
            }
        }
    }

    /// Lets the nsqds, publishers and consumers work.
    pub(super) async fn run_for(&self, millis: u64) {
        let end = Instant::now() + Duration::from_millis(millis);
        loop {
            let count = self.state().nsqds.len();
            for nsqd in 0..count {
                self.act_on_list_changes(nsqd);
                let commands = std::mem::take(&mut self.state().nsqds[nsqd].commands);
                for command in commands {
                    if matches!(command, Command::Ping) {
                        self.dial_lookupds(nsqd);
                    }
                    (0..MEMBERS).for_each(|member| self.send(nsqd, member, &command));
                }
            }
            self.state().step();
            if self
                .state()
                .nsqds
                .iter()
                .any(|nsqd| !nsqd.commands.is_empty())
            {
                continue;
            }
            if Instant::now() >= end {
                return;
            }
            let next_commit_at = self.state().cluster.next_commit_at().unwrap_or(end);
            let next_step_at = end.min(next_commit_at).min(self.state().next_tick_at);
            let _ = timeout_at(next_step_at, self.changed.notified()).await;
        }
    }
}

impl State {
    fn step(&mut self) {
        self.cluster.replicate();
        if Instant::now() >= self.next_tick_at {
            self.next_tick_at = Instant::now() + TICK_INTERVAL;
            self.tick();
        }
        // Before a consumer gives a wrongly listed topic its first channel.
        check_recreated_topics(self);
        self.publish_and_consume();
        (self.invariant)(self);
    }

    fn tick(&mut self) {
        self.cluster.tick();
        self.cluster.replicate();
        let now = self.cluster.now().monotonic;
        for nsqd in self
            .nsqds
            .iter_mut()
            .filter(|nsqd| nsqd.next_ping_at <= now)
        {
            nsqd.next_ping_at = now + PING_INTERVAL;
            nsqd.commands.push_back(Command::Ping);
        }
        self.nsqds.iter_mut().for_each(Nsqd::recreate_topic_if_due);
        for (visits, task) in self.processes.iter().flatten() {
            assert!(!task.is_finished(), "a member has broken a rule");
            assert!(visits.scheduler.lock().counts(0).visits <= MAX_VISITS);
        }
    }

    fn publish_and_consume(&mut self) {
        for (index, nsqd) in self.nsqds.iter_mut().enumerate() {
            let mut found = Vec::new();
            for (name, topic) in &mut nsqd.topics {
                if topic.channels.is_empty() {
                    let now = Instant::now();
                    nsqd.bare_periods
                        .entry(name.clone())
                        .or_insert(now..now)
                        .end = now;
                }
                topic.publish((!nsqd.idle_topics.contains(name)).into());
                if self.has_consumers
                    && !topic.channels.contains_key(FIRST_CHANNEL)
                    && self
                        .cluster
                        .log
                        .registry
                        .shared_key(name, Some(FIRST_CHANNEL))
                        .is_some()
                    && (0..MEMBERS)
                        .any(|member| self.cluster.lists(member, &producer_id(index), name))
                {
                    found.push(name.clone());
                }
            }
            for topic in found {
                nsqd.create_channel(&topic, FIRST_CHANNEL);
            }
        }
    }

    pub(super) fn is_listed(&self, member: usize, nsqd: usize, topic: &str) -> bool {
        self.cluster.lists(member, &producer_id(nsqd), topic)
    }

    /// The members that have had an nsqd and been present for two seconds, and for a slow response. Whatever is newer is
    /// too late to stop a request.
    pub(super) fn present_members(&self, nsqd: usize) -> Vec<usize> {
        let settled = Duration::from_secs(if self.nsqds[nsqd].fault == Fault::IsSlow {
            7
        } else {
            2
        });
        let has_had_nsqd = |member: &usize| {
            let node = &self.cluster.nodes[*member];
            let recorded = self
                .cluster
                .log
                .registry
                .recorded_attachment(node.member.id, &producer_id(nsqd));
            node.is_present_for(settled)
                && recorded
                    .is_some_and(|it| it.at + to_millis(settled) < self.cluster.now().cluster)
        };
        (0..MEMBERS).filter(has_had_nsqd).collect()
    }

    pub(super) fn latency(&mut self) -> Duration {
        Duration::from_millis(self.random.between(1, 30))
    }
}
