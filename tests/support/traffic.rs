//! Sends continuous lookups and writes to the serving members, and reports failures.
//!
//! One nsqd is connected to all serving members and has the topic `orders`, and writers keep creating topics. Whatever
//! an operator does to the membership, no acknowledged write may be lost, and no default lookup may fail. In a
//! [timed run](super::timing), no lookup may be slow or stale either.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::http;
use super::member::Member;
use super::nsqd::FakeNsqd;
use super::timing::{is_timed_run, time_limit};
use super::wait_until;

/// A slower lookup counts as failed, because nsqd waits for a second.
const MAX_LOOKUP_LATENCY: Duration = Duration::from_secs(1);

/// Pause between two requests of a client, to leave CPU time for the members.
const REQUEST_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Default)]
struct TrafficState {
    is_stopped: AtomicBool,
    /// HTTP ports of the serving members. Each has a lock that requests hold, so that withdrawing a
    /// member waits for requests in progress.
    serving: Mutex<BTreeMap<u16, Arc<Mutex<()>>>>,
    acknowledged_topics: Mutex<Vec<String>>,
    lookups: AtomicUsize,
    violations: Mutex<Vec<String>>,
}

/// Running traffic, which stops when this is dropped.
pub struct Traffic {
    state: Arc<TrafficState>,
    clients: Vec<JoinHandle<()>>,
    sessions: BTreeMap<u16, FakeNsqd>,
}

impl Traffic {
    /// Starts the traffic at these members.
    pub fn start(members: &[Member]) -> Traffic {
        let mut traffic = Traffic {
            state: Arc::default(),
            clients: Vec::new(),
            sessions: BTreeMap::new(),
        };
        for member in members {
            traffic.add_member(member);
        }
        for client in 0..3 {
            let state = traffic.state.clone();
            let thread = std::thread::spawn(move || match client {
                0 => state.run_writer(),
                client => state.run_consumer(client),
            });
            traffic.clients.push(thread);
        }
        traffic
    }

    /// Adds a serving member: the nsqd connects to it, and clients send it requests.
    pub fn add_member(&mut self, member: &Member) {
        let mut nsqd = member.register_nsqd("h1", "orders", "billing");
        nsqd.command("PING").unwrap();
        self.sessions.insert(member.tcp_port, nsqd);
        let mut serving = self.state.serving.lock();
        serving.insert(member.http_port, Arc::default());
    }

    /// Withdraws a member that is about to stop: clients no longer send it requests. The nsqd stays
    /// connected.
    pub fn withdraw_member(&mut self, member: &Member) {
        let request_lock = self.state.serving.lock().remove(&member.http_port);
        if let Some(request_lock) = request_lock {
            drop(request_lock.lock());
        }
    }

    /// Ends the traffic, and checks that all of these members have every acknowledged write. Returns the
    /// numbers of lookups and of acknowledged writes.
    #[track_caller]
    pub fn finish(mut self, members: &[Member]) -> (usize, usize) {
        wait_until("enough traffic", || {
            self.state.acknowledged_topics.lock().len() > 10
                && self.state.lookups.load(Ordering::Relaxed) > 50
        });
        self.stop();
        let violations = self.state.violations.lock().clone();
        assert!(violations.is_empty(), "{}", violations.join("\n"));
        let acknowledged_topics = self.state.acknowledged_topics.lock().clone();
        for member in members {
            let listed = member.wait_for_topics();
            let mut lost = acknowledged_topics.clone();
            lost.retain(|topic| !listed.contains(topic));
            assert!(lost.is_empty(), "lost at {}: {lost:?}", member.name);
        }
        let lookups = self.state.lookups.load(Ordering::Relaxed);
        (lookups, acknowledged_topics.len())
    }

    fn stop(&mut self) {
        self.state.is_stopped.store(true, Ordering::Relaxed);
        for client in self.clients.drain(..) {
            let _ = client.join();
        }
    }
}

impl Drop for Traffic {
    fn drop(&mut self) {
        self.stop();
    }
}

impl TrafficState {
    fn sleep_and_check_stopped(&self) -> bool {
        std::thread::sleep(REQUEST_INTERVAL);
        self.is_stopped.load(Ordering::Relaxed)
    }

    /// Chooses a serving member, with its lock.
    fn pick_member(&self, turn: usize) -> Option<(u16, Arc<Mutex<()>>)> {
        let serving = self.serving.lock();
        let number = turn.checked_rem(serving.len())?;
        let (port, request_lock) = serving.iter().nth(number)?;
        Some((*port, request_lock.clone()))
    }

    fn request(&self, turn: usize, method: &str, target: &str) -> Option<(u16, http::Response)> {
        let (port, request_lock) = self.pick_member(turn)?;
        let _request_guard = request_lock.lock();
        // The member may just have been withdrawn.
        if !self.serving.lock().contains_key(&port) {
            return None;
        }
        let started = Instant::now();
        let response = http::request(port, method, target);
        let took = started.elapsed();
        if method == "GET" && took > time_limit(MAX_LOOKUP_LATENCY) {
            self.record_violation(format!("{target} at {port} took {took:?}"));
        }
        if response.is_none() {
            self.record_violation(format!("{method} {target} at {port}: no answer"));
        }
        Some((port, response?))
    }

    /// Writes may be refused while leadership changes, but must not be lost once acknowledged.
    fn run_writer(&self) {
        let mut number = 0;
        while !self.sleep_and_check_stopped() {
            number += 1;
            let topic = format!("t{number}");
            let target = format!("/topic/create?topic={topic}");
            let result = self.request(number, "POST", &target);
            if result.is_some_and(|(_, response)| response.status == 200) {
                self.acknowledged_topics.lock().push(topic);
            }
        }
    }

    fn run_consumer(&self, client: usize) {
        let mut turn = client;
        while !self.sleep_and_check_stopped() {
            turn += 1;
            let newest = self.acknowledged_topics.lock().last().cloned();
            let topic = newest.filter(|_| turn.is_multiple_of(2));
            let is_created = topic.is_some();
            let topic = topic.unwrap_or_else(|| "orders".into());
            let target = format!("/lookup?topic={topic}");
            let Some((port, response)) = self.request(turn, "GET", &target) else {
                continue;
            };
            let listed = is_created || response.body.contains("\"h1\"");
            let is_stale = response.is_stale();
            // A member gives a stale response if the barrier takes too long, which depends on the machine.
            if is_stale && !is_timed_run() {
                continue;
            }
            self.lookups.fetch_add(1, Ordering::Relaxed);
            if response.status != 200 || is_stale || !listed {
                let stale = if is_stale { "stale " } else { "" };
                let what = format!("{stale}{} {}", response.status, response.body);
                self.record_violation(format!("{target} at {port}: {what}"));
            }
        }
    }

    fn record_violation(&self, what: String) {
        self.violations.lock().push(what);
    }
}
