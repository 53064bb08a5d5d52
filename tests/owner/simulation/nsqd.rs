//! Simulates nsqd 1.3.0: it sends a PING to each lookupd every 15 s, and one command at a time over
//! all of them, with a timeout of a second. It closes a failed connection, dials again for the next
//! command, and registers everything before that command.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use raftlookupd_test_kit::random::Random;

use super::actions::Conditions;
use super::connection::{Client, Command};
use super::names::Name;
use super::world::{ConnectionId, SimEvent, Time, World, trace};

const PING_INTERVAL: Time = 15_000;

const COMMAND_TIMEOUT: Time = 1_000;

pub struct Nsqd {
    pub producer: usize,
    pub is_running: bool,
    /// Its topics and channels.
    pub names: BTreeSet<Name>,
    /// For each name, since when the nsqd has had it, counting only time with a leader. Reset when the name is deleted
    /// at its lookupds.
    pub had_since: BTreeMap<Name, Time>,
    /// Its lookupds. One may appear twice, for two paths to the same member.
    pub lookupds: Vec<usize>,
    pub connections: Vec<Option<ConnectionId>>,
    /// When a fault last affected it.
    pub disturbed_at: Time,
    pub started_at: Time,
    /// When it started, counting only time with a leader.
    pub started_at_leader_time: Time,
    pub rng: Random,
    start_count: u32,
    jobs: VecDeque<Job>,
    /// The job in progress, with its remaining commands.
    current_job: Option<ActiveJob>,
    command_delays: Vec<Time>,
    pending_breaks: Vec<Option<Time>>,
    /// For each lookupd, until when the nsqd cannot reach it.
    blocked_until: Vec<Time>,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Job {
    Connect,
    Ping,
    /// A topic or channel was created or deleted.
    Notify(Name),
}

/// The current job.
struct ActiveJob {
    command: Option<Command>,
    lookupd: usize,
    commands: VecDeque<Command>,
    /// The unanswered command.
    awaiting_response: Option<(ConnectionId, u32)>,
}

impl Nsqd {
    pub fn new(conditions: Conditions, number: usize) -> Self {
        let mut rng = Random::new(conditions.seed, 20 + number as u64);
        let lookupds = match (number, conditions.has_duplicate_addresses) {
            (0 | 1, _) | (3, true) => vec![0, 1, 2],
            (2, _) => vec![1, 2],
            _ => vec![vec![2], vec![0, 0, 1]][rng.index(2)].clone(),
        };
        Nsqd {
            producer: if conditions.has_duplicate_addresses && number == 3 {
                2
            } else {
                number
            },
            is_running: false,
            names: BTreeSet::from([Name::new(number % 2, None)]),
            had_since: BTreeMap::new(),
            connections: vec![None; lookupds.len()],
            command_delays: vec![0; lookupds.len()],
            pending_breaks: vec![None; lookupds.len()],
            blocked_until: vec![0; lookupds.len()],
            lookupds,
            disturbed_at: 0,
            started_at: 0,
            started_at_leader_time: 0,
            rng,
            start_count: 0,
            jobs: VecDeque::new(),
            current_job: None,
        }
    }
}

impl World {
    pub fn start_nsqd(&mut self, number: usize, start: u32) {
        let time_with_leader = self.time_with_leader();
        let nsqd = &mut self.nsqds[number];
        if nsqd.is_running || nsqd.start_count != start {
            return;
        }
        nsqd.is_running = true;
        nsqd.started_at = self.now;
        nsqd.started_at_leader_time = time_with_leader;
        nsqd.disturbed_at = self.now;
        nsqd.jobs = VecDeque::from([Job::Connect]);
        nsqd.current_job = None;
        let first = nsqd.rng.between(1, PING_INTERVAL);
        trace!(self, "n{number} starts");
        self.schedule(0, SimEvent::NsqdNextCommand(number, start));
        self.schedule(first, SimEvent::NsqdPingTimer(number, start));
    }

    pub fn stop_nsqd(&mut self, number: usize, clean: bool, restart_delay: Option<Time>) {
        let nsqd = &mut self.nsqds[number];
        if !nsqd.is_running {
            return;
        }
        nsqd.is_running = false;
        nsqd.start_count += 1;
        // nsqd stores nothing of an ephemeral topic.
        nsqd.names.retain(|name| !name.topic().is_ephemeral());
        let start = nsqd.start_count;
        for connection in Vec::from_iter(nsqd.connections.iter_mut().filter_map(Option::take)) {
            let notice_delay = if clean {
                Some(1)
            } else {
                self.random_notice_delay(number)
            };
            self.close_client_side(connection, notice_delay);
        }
        if let Some(time) = restart_delay {
            self.schedule(time, SimEvent::StartNsqd(number, start));
        }
    }

    fn random_notice_delay(&mut self, number: usize) -> Option<Time> {
        let rng = &mut self.nsqds[number].rng;
        (!rng.percent_chance(20)).then(|| rng.between(1_000, 40_000))
    }

    pub fn create_name(&mut self, number: usize, name: Name) {
        let time_with_leader = self.time_with_leader();
        let nsqd = &mut self.nsqds[number];
        for name in [name.topic(), name] {
            if nsqd.names.insert(name) {
                nsqd.had_since.insert(name, time_with_leader);
                nsqd.jobs.push_back(Job::Notify(name));
            }
        }
        self.schedule_next_command(number);
    }

    pub fn drop_name(&mut self, number: usize, name: Name) {
        let nsqd = &mut self.nsqds[number];
        for below in name.with_channels().map(Name) {
            if nsqd.names.remove(&below) {
                nsqd.jobs.push_back(Job::Notify(below));
            }
        }
        self.schedule_next_command(number);
    }

    /// Breaks the member's end of a connection. The client notices at its next command.
    pub fn break_connection(&mut self, number: usize, lookupd_index: usize) {
        let lookupd_index = lookupd_index % self.nsqds[number].lookupds.len();
        if let Some(connection) = self.nsqds[number].connections[lookupd_index] {
            self.nsqds[number].disturbed_at = self.now;
            if !self.nodes[self.connections[connection].node_index].is_paused {
                self.connections[connection].oracle.withdraw_guarantees();
                self.send(connection, Command::Close, 0);
            }
        }
    }

    pub fn break_after_next_command(&mut self, number: usize, lookupd_index: usize, time: Time) {
        let nsqd = &mut self.nsqds[number];
        let lookupd_index = lookupd_index % nsqd.lookupds.len();
        nsqd.pending_breaks[lookupd_index] = Some(time);
    }

    pub fn half_open(&mut self, number: usize, lookupd_index: usize, notice_delay: Option<Time>) {
        let lookupd_index = lookupd_index % self.nsqds[number].lookupds.len();
        if let Some(connection) = self.nsqds[number].connections[lookupd_index].take() {
            self.nsqds[number].disturbed_at = self.now;
            self.close_client_side(connection, notice_delay);
        }
    }

    /// Blocks all of the nsqd's connections except that to one lookupd.
    pub fn block_other_lookupds(&mut self, number: usize, lookupd_index: usize, time: Time) {
        let lookupd_count = self.nsqds[number].lookupds.len();
        for other in (0..lookupd_count).filter(|other| *other != lookupd_index % lookupd_count) {
            self.nsqds[number].blocked_until[other] = self.now + time;
            self.break_connection(number, other);
        }
    }

    pub fn delay_next_command(&mut self, number: usize, lookupd_index: usize, time: Time) {
        let nsqd = &mut self.nsqds[number];
        let lookupd_index = lookupd_index % nsqd.lookupds.len();
        if self.conditions.has_slow_links {
            nsqd.command_delays[lookupd_index] = time;
        }
    }

    pub fn handle_ping_timer(&mut self, number: usize, start: u32) {
        let nsqd = &mut self.nsqds[number];
        if nsqd.start_count != start || !nsqd.is_running {
            return;
        }
        // A Go ticker drops ticks that are not received.
        if !nsqd.jobs.contains(&Job::Ping) {
            nsqd.jobs.push_back(Job::Ping);
        }
        self.schedule(PING_INTERVAL, SimEvent::NsqdPingTimer(number, start));
        self.schedule_next_command(number);
    }

    fn schedule_next_command(&mut self, number: usize) {
        let nsqd = &self.nsqds[number];
        if nsqd.is_running && nsqd.current_job.is_none() {
            let start = nsqd.start_count;
            self.schedule(0, SimEvent::NsqdNextCommand(number, start));
        }
    }

    /// Sends the next command, unless one is unanswered.
    pub fn next_command(&mut self, number: usize, start: u32) {
        loop {
            let nsqd = &mut self.nsqds[number];
            if nsqd.start_count != start || !nsqd.is_running {
                return;
            }
            let Some(active) = &mut nsqd.current_job else {
                let Some(job) = nsqd.jobs.pop_front() else {
                    return;
                };
                let command = match job {
                    Job::Connect => None,
                    Job::Ping => Some(Command::Ping),
                    Job::Notify(name) if nsqd.names.contains(&name) => {
                        Some(Command::Register(name))
                    }
                    Job::Notify(name) => Some(Command::Unregister(name)),
                };
                nsqd.current_job = Some(ActiveJob {
                    command,
                    lookupd: 0,
                    commands: VecDeque::new(),
                    awaiting_response: None,
                });
                self.begin_lookupd(number);
                continue;
            };
            if active.awaiting_response.is_some() {
                return;
            }
            let lookupd = active.lookupd;
            let Some(command) = active.commands.pop_front() else {
                active.lookupd += 1;
                if active.lookupd < nsqd.lookupds.len() {
                    self.begin_lookupd(number);
                } else {
                    nsqd.current_job = None;
                }
                continue;
            };
            let Some(connection) = nsqd.connections[lookupd] else {
                active.commands.clear();
                continue;
            };
            let time = match std::mem::take(&mut nsqd.command_delays[lookupd]) {
                0 => 1,
                time => {
                    nsqd.disturbed_at = self.now + time;
                    time
                }
            };
            let message = self.send(connection, command, time);
            if let Some(later) = self.nsqds[number].pending_breaks[lookupd].take() {
                self.nsqds[number].disturbed_at = self.now;
                self.connections[connection].oracle.withdraw_guarantees();
                self.send(connection, Command::Close, time + later);
            }
            if let Some(active) = &mut self.nsqds[number].current_job {
                active.awaiting_response = Some((connection, message));
            }
            self.schedule(
                COMMAND_TIMEOUT,
                SimEvent::ClientTimeout(connection, message),
            );
            return;
        }
    }

    /// Prepares the commands for the job's next lookupd.
    fn begin_lookupd(&mut self, number: usize) {
        let nsqd = &self.nsqds[number];
        let Some(active) = &nsqd.current_job else {
            return;
        };
        let (lookupd, command) = (active.lookupd, active.command);
        let mut commands = VecDeque::new();
        if nsqd.connections[lookupd].is_none() {
            if nsqd.blocked_until[lookupd] > self.now && !self.is_healed {
                self.nsqds[number].disturbed_at = self.now;
                return;
            }
            let client = Client::Nsqd(number, lookupd);
            let connection = self.connect(client, nsqd.producer, nsqd.lookupds[lookupd]);
            let Some(connection) = connection else {
                return;
            };
            let nsqd = &mut self.nsqds[number];
            nsqd.connections[lookupd] = Some(connection);
            commands.push_back(Command::Identify);
            for name in &nsqd.names {
                // A channel includes its topic.
                let mut channels = name.with_channels().skip(1).map(Name);
                let covered = name.is_topic() && channels.any(|name| nsqd.names.contains(&name));
                if !covered {
                    commands.push_back(Command::Register(*name));
                }
            }
        }
        commands.extend(command);
        if let Some(active) = &mut self.nsqds[number].current_job {
            active.commands = commands;
        }
    }

    /// Handles the response to an nsqd's command, or the end of the connection.
    pub fn handle_nsqd_response(
        &mut self,
        number: usize,
        lookupd_index: usize,
        connection: ConnectionId,
        message: u32,
        open: bool,
    ) {
        let nsqd = &mut self.nsqds[number];
        let Some(active) = &mut nsqd.current_job else {
            return;
        };
        if active.awaiting_response != Some((connection, message)) {
            return;
        }
        active.awaiting_response = None;
        if !open {
            active.commands.clear();
            if nsqd.connections[lookupd_index] == Some(connection) {
                nsqd.connections[lookupd_index] = None;
            }
            self.close_client_side(connection, None);
        }
        let start = self.nsqds[number].start_count;
        self.schedule(0, SimEvent::NsqdNextCommand(number, start));
    }

    /// Handles a timeout of one second, after which nsqd closes the connection.
    pub fn handle_client_timeout(&mut self, connection: ConnectionId, message: u32) {
        let Client::Nsqd(number, lookupd_index) = self.connections[connection].client else {
            return;
        };
        let job = self.nsqds[number].current_job.as_ref();
        if job.and_then(|active| active.awaiting_response) != Some((connection, message)) {
            return;
        }
        trace!(
            self,
            "n{number} has waited too long for connection {connection}"
        );
        self.nsqds[number].disturbed_at = self.now;
        let half_open = self.conditions.has_slow_links && self.nsqds[number].rng.percent_chance(30);
        let notice_delay = if half_open {
            self.random_notice_delay(number)
        } else {
            Some(1)
        };
        self.close_client_side(connection, notice_delay);
        self.handle_nsqd_response(number, lookupd_index, connection, message, false);
    }
}
