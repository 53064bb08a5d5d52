//! Runs clusters of real member processes, and simple clients.
//!
//! Tests wait for conditions, with one generous deadline, instead of sleeping.

#![allow(dead_code, unreachable_pub)] // each test binary uses only a part of this module

pub mod browser;
pub mod certificates;
pub mod cli;
pub mod cluster;
pub mod consumer;
pub mod fault_run;
pub mod faults;
pub mod history;
pub mod http;
pub mod listing;
pub mod majority_liveness;
pub mod member;
pub mod membership_faults;
pub mod mock_http;
pub mod multi_session_nsqd;
pub mod nsq_programs;
pub mod nsqd;
pub mod proxy;
pub mod short_lived_nsqds;
pub mod skip;
pub mod timing;
pub mod traffic;
pub mod unlist_deadline;
pub mod watcher;
pub mod workload;

use std::collections::BTreeSet;
use std::net::TcpListener;
use std::process::Command;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Much longer than any condition takes.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Sends a signal by its name, such as `HUP`. Uses the shell, because minimal systems have no `kill` program.
pub fn signal(name: &str, pid: u32) {
    let pid = pid.to_string();
    let mut shell = Command::new("sh");
    let status = shell.args(["-c", "kill -s $0 $1", name, &pid]).status();
    assert!(status.unwrap().success());
}

/// Polls until there is a value. Panics after the deadline.
pub fn wait_for<T>(description: &str, mut condition: impl FnMut() -> Option<T>) -> T {
    let started = Instant::now();
    loop {
        if let Some(value) = condition() {
            return value;
        }
        assert!(
            started.elapsed() < WAIT_TIMEOUT,
            "timed out waiting: {description}"
        );
        // Back off, so that a long wait does not take CPU time from other tests.
        std::thread::sleep((started.elapsed() / 100).max(Duration::from_millis(5)));
    }
}

/// Polls until the condition is true. Panics after the deadline.
pub fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    wait_for(description, || condition().then_some(()));
}

/// Returns a free port that this test process has not used yet. It is below the ephemeral range, so that outgoing
/// connections cannot take the port of a member that is being restarted.
pub fn free_port() -> u16 {
    static USED_PORTS: Mutex<BTreeSet<u16>> = Mutex::new(BTreeSet::new());
    let mut used_ports = USED_PORTS.lock();
    let mut candidate = 15_000 + (std::process::id() % 1_500) as u16 * 11;
    loop {
        candidate = if candidate >= 31_990 {
            15_000
        } else {
            candidate + 1
        };
        if !used_ports.contains(&candidate) && TcpListener::bind(("127.0.0.1", candidate)).is_ok() {
            used_ports.insert(candidate);
            return candidate;
        }
    }
}
