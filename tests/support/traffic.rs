//! Sends continuous lookups and writes to the serving members, and reports failures.
//!
//! One nsqd is connected to all serving members and has the topic `orders`, and writers keep creating topics. Whatever
//! an operator does to the membership, no acknowledged write may be lost, and no default lookup may fail or be stale.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::http;
use super::member::Member;
use super::nsqd::Nsqd;
use super::wait_until;

/// A slower lookup counts as failed, because nsqd and consumers wait for a second or two.
const PATIENCE: Duration = Duration::from_secs(2);

/// Pause between two requests of a client, to leave CPU time for the members.
const PAUSE: Duration = Duration::from_millis(4);

/// If a timer is late by this much, the machine was stalled, possibly including the members. Stale
/// lookups do not count then.
const STANDSTILL: Duration = Duration::from_millis(100);

#[derive(Default)]
struct Shared {
    over: AtomicBool,
    /// HTTP ports of the serving members. Each has a lock that requests hold, so that withdrawing a
    /// member waits for requests in progress.
    serving: Mutex<BTreeMap<u16, Arc<Mutex<()>>>>,
    acknowledged: Mutex<Vec<String>>,
    lookups: AtomicUsize,
    /// When this machine last stalled.
    stood_still: Mutex<Option<Instant>>,
    violations: Mutex<Vec<String>>,
}

/// Running traffic, which stops when this is dropped.
pub struct Traffic {
    shared: Arc<Shared>,
    clients: Vec<JoinHandle<()>>,
    sessions: BTreeMap<u16, Nsqd>,
}

impl Traffic {
    /// Starts the traffic at these members.
    pub fn start(members: &[Member]) -> Traffic {
        let mut traffic = Traffic {
            shared: Arc::default(),
            clients: Vec::new(),
            sessions: BTreeMap::new(),
        };
        for member in members {
            traffic.serve(member);
        }
        for client in 0..4 {
            let shared = traffic.shared.clone();
            traffic
                .clients
                .push(std::thread::spawn(move || match client {
                    0 => shared.watch_the_machine(),
                    1 => shared.write(),
                    client => shared.look_up(client),
                }));
        }
        traffic
    }

    /// Adds a serving member: the nsqd connects to it, and clients send it requests.
    pub fn serve(&mut self, member: &Member) {
        let mut nsqd = member.nsqd("h1");
        nsqd.registered("orders", "billing");
        nsqd.command("PING").unwrap();
        self.sessions.insert(member.tcp, nsqd);
        self.shared
            .serving
            .lock()
            .insert(member.http, Arc::default());
    }

    /// Withdraws a member that is about to stop: clients no longer send it requests. The nsqd stays
    /// connected.
    pub fn withdraw(&mut self, member: &Member) {
        let busy = self.shared.serving.lock().remove(&member.http);
        if let Some(busy) = busy {
            drop(busy.lock());
        }
    }

    /// Ends the traffic, and checks that all of these members have every acknowledged write. Returns the
    /// numbers of lookups and of acknowledged writes.
    #[track_caller]
    pub fn end(mut self, members: &[Member]) -> (usize, usize) {
        wait_until("enough traffic", || {
            self.shared.acknowledged.lock().len() > 10
                && self.shared.lookups.load(Ordering::Relaxed) > 50
        });
        self.stop();
        let violations = self.shared.violations.lock().clone();
        assert!(violations.is_empty(), "{}", violations.join("\n"));
        let acknowledged = self.shared.acknowledged.lock().clone();
        for member in members {
            let answer = member.get("/topics?consistency=linearizable").unwrap();
            let listed = answer.json()["topics"].clone();
            let listed: Vec<String> = serde_json::from_value(listed).unwrap();
            let lost: Vec<&String> = acknowledged
                .iter()
                .filter(|topic| !listed.contains(topic))
                .collect();
            assert!(lost.is_empty(), "lost at {}: {lost:?}", member.name);
        }
        let lookups = self.shared.lookups.load(Ordering::Relaxed);
        (lookups, acknowledged.len())
    }

    fn stop(&mut self) {
        self.shared.over.store(true, Ordering::Relaxed);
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

impl Shared {
    fn is_over(&self) -> bool {
        std::thread::sleep(PAUSE);
        self.over.load(Ordering::Relaxed)
    }

    /// Chooses a serving member, with its lock.
    fn pick(&self, turn: usize) -> Option<(u16, Arc<Mutex<()>>)> {
        let serving = self.serving.lock();
        let number = turn.checked_rem(serving.len())?;
        let (port, busy) = serving.iter().nth(number)?;
        Some((*port, busy.clone()))
    }

    fn exchange(&self, turn: usize, method: &str, target: &str) -> Option<(u16, http::Answer)> {
        let (port, busy) = self.pick(turn)?;
        let _busy = busy.lock();
        // The member may just have been withdrawn.
        if !self.serving.lock().contains_key(&port) {
            return None;
        }
        let began = Instant::now();
        let answer = http::request(port, method, target);
        let took = began.elapsed();
        if method == "GET" && took > PATIENCE {
            self.violation(format!("{target} at {port} took {took:?}"));
        }
        if answer.is_none() {
            self.violation(format!("{method} {target} at {port}: no answer"));
        }
        Some((port, answer?))
    }

    /// Writes may be refused while leadership changes, but must not be lost once acknowledged.
    fn write(&self) {
        let mut number = 0;
        while !self.is_over() {
            number += 1;
            let topic = format!("t{number}");
            let target = format!("/topic/create?topic={topic}");
            let answered = self.exchange(number, "POST", &target);
            if answered.is_some_and(|(_, answer)| answer.status == 200) {
                self.acknowledged.lock().push(topic);
            }
        }
    }

    fn look_up(&self, client: usize) {
        let mut turn = client;
        while !self.is_over() {
            turn += 1;
            let newest = self.acknowledged.lock().last().cloned();
            let topic = newest.filter(|_| turn.is_multiple_of(2));
            let is_created = topic.is_some();
            let topic = topic.unwrap_or_else(|| "orders".into());
            let target = format!("/lookup?topic={topic}");
            let began = Instant::now();
            let Some((port, answer)) = self.exchange(turn, "GET", &target) else {
                continue;
            };
            self.lookups.fetch_add(1, Ordering::Relaxed);
            let listed = is_created || answer.body.contains("\"h1\"");
            let is_stale = answer.is_stale() && !self.stood_still_since(began);
            if answer.status != 200 || is_stale || !listed {
                let stale = if is_stale { "stale " } else { "" };
                let what = format!("{stale}{} {}", answer.status, answer.body);
                self.violation(format!("{target} at {port}: {what}"));
            }
        }
    }

    fn watch_the_machine(&self) {
        let mut before = Instant::now();
        while !self.is_over() {
            let now = Instant::now();
            if now - before > STANDSTILL {
                *self.stood_still.lock() = Some(now);
            }
            before = now;
        }
    }

    /// Whether the machine has stalled since this time. Waits first, because the thread that detects stalls may not
    /// have recorded it yet.
    fn stood_still_since(&self, began: Instant) -> bool {
        std::thread::sleep(2 * PAUSE);
        self.stood_still
            .lock()
            .is_some_and(|at| at + STANDSTILL > began)
    }

    fn violation(&self, what: String) {
        self.violations.lock().push(what);
    }
}
