//! Tests that a process killed at any moment loses nothing that it has acknowledged.
//!
//! The test runs itself as a child process, which writes and prints what it has acknowledged. The
//! parent kills it after a number of lines, opens the data path and compares.
// Tests unwrap what they expect; clippy's exemption for tests does not cover helpers.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

mod support;

use std::collections::VecDeque;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::mpsc;

use raftlookupd_storage::data_dir::Store;
use raftlookupd_test_kit::random::Random;
use raftlookupd_test_kit::sample;
use support::{
    RegistryDriver, attach, claim, entry, flush, indexes, load, number, release, repetitions, vote,
};

/// The child's data path; set only for the child.
const DATA_PATH_ENV: &str = "RAFTLOOKUPD_KILL9_DATA_PATH";

/// The number of appends that the child has in flight.
const MAX_IN_FLIGHT_APPENDS: usize = 4;

#[test]
fn nothing_acknowledged_is_lost_sampled() {
    let dir = tempfile::tempdir().unwrap();
    let mut acknowledged = Acknowledged::default();
    let mut rng = Random(9);
    for cycle in 0..repetitions("KILLS", sample::count(6, 20)) {
        let lines_before_kill = 1 + rng.below(400);
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "child", "--ignored", "--nocapture"])
            .env(DATA_PATH_ENV, dir.path())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let stdout = BufReader::new(child.stdout.take().unwrap());
        let mut stdin = child.stdin.take().unwrap();
        // In every other cycle, right after a vote, before anything else is synced.
        let after_vote = cycle % 2 == 1;
        let mut lines_seen = 0;
        for line in stdout.lines() {
            let kind = acknowledged.record_line(&line.unwrap());
            lines_seen += u64::from(kind != LineKind::None);
            if lines_seen >= lines_before_kill && (!after_vote || kind == LineKind::Vote) {
                // SIGKILL. What it printed before is still in the pipe.
                child.kill().unwrap();
            } else if kind == LineKind::Vote {
                // It may have exited already.
                let _ = stdin.write_all(b"go on\n");
            }
        }
        child.wait().unwrap();
        assert!(
            lines_seen >= lines_before_kill,
            "cycle {cycle}: the child ended by itself"
        );
        acknowledged.check(dir.path(), cycle);
    }
    assert!(acknowledged.purged > 0 && acknowledged.vote > 0 && acknowledged.committed > 0);
    // Segments were created and removed.
    let first = dir.path().join("log/0000000000000001.log");
    assert!(!first.exists());
}

/// The kind of a line that the child prints.
#[derive(PartialEq)]
enum LineKind {
    /// Other output, of the child's test harness.
    None,
    Vote,
    Other,
}

/// The acknowledgements printed by the child.
#[derive(Default)]
struct Acknowledged {
    /// One more than the last acknowledged index.
    end: u64,
    /// The term of the last acknowledged vote.
    vote: u64,
    /// One more than the last purge point.
    purged: u64,
    /// The last commit point.
    committed: u64,
}

impl Acknowledged {
    fn record_line(&mut self, line: &str) -> LineKind {
        let Some((kind, number)) = line.strip_prefix("> ").and_then(|w| w.split_once(' ')) else {
            return LineKind::None;
        };
        let number: u64 = number.parse().unwrap();
        match kind {
            "appended" => self.end = number + 1,
            // Printed before it starts, since the child may be killed in the middle.
            "truncating" => self.end = self.end.min(number),
            "voted" => {
                self.vote = number;
                return LineKind::Vote;
            }
            "purged" => self.purged = number + 1,
            "committed" => self.committed = number,
            other => panic!("the child printed {other}"),
        }
        LineKind::Other
    }

    fn check(&self, path: &Path, cycle: u64) {
        let store = Store::open(path).unwrap_or_else(|error| panic!("cycle {cycle}: {error}"));
        let log = store.log();
        let vote = log.vote().unwrap().map_or(0, |vote| vote.term);
        assert!(vote >= self.vote, "cycle {cycle}: vote {vote}");
        // Not synced, so a power failure could lose it, but a kill does not.
        let committed = log.committed().unwrap().map_or(0, |bytes| number(&bytes));
        assert!(committed >= self.committed, "cycle {cycle}: {committed}");
        let purged = log.purged_index().map_or(0, |index| index + 1);
        assert!(purged >= self.purged, "cycle {cycle}: purged {purged}");
        let found = indexes(&log);
        let end = purged + found.len() as u64;
        assert_eq!(found, (purged..end).collect::<Vec<_>>(), "cycle {cycle}");
        assert!(
            end >= self.end,
            "cycle {cycle}: the log ends before {}",
            self.end
        );
        // The registry may be older than printed, but not too old for the log to continue it.
        let loaded = load(&store).unwrap();
        let applied = loaded.applied_state.as_deref().map_or(0, number);
        assert_eq!(
            loaded.rebuild_reason, None,
            "cycle {cycle}: damaged by a kill"
        );
        assert!(applied >= purged, "cycle {cycle}: {applied} < {purged}");
        store.close().unwrap();
    }
}

/// Writes until it is killed. Batch `n` of the registry belongs to entry `n - 1`.
#[test]
#[ignore = "runs only as the child of the test above"]
fn child() {
    let Some(path) = std::env::var_os(DATA_PATH_ENV) else {
        return;
    };
    // The harness has started a line.
    println!();
    let store = Store::open(Path::new(&path)).unwrap();
    let log = store.log();
    let checkpoint = store.checkpoint();
    let loaded = load(&store).unwrap();
    let mut driver = RegistryDriver::resume(loaded.db, loaded.applied_state);
    let mut next = log.last_or_purged_index().map_or(0, |last| last + 1);
    let mut term = log.vote().unwrap().map_or(0, |vote| vote.term);
    let mut rng = Random(next);
    let mut waiting = VecDeque::new();
    loop {
        let length = match rng.below(10) {
            // Large enough for several segments.
            0 => 100_000,
            1 => 5_000,
            _ => 200,
        };
        let (sender, receiver) = mpsc::channel();
        let index = next;
        log.append(vec![entry(index, length)], move |result| {
            result.unwrap();
            println!("> appended {index}");
            sender.send(()).unwrap();
        })
        .unwrap();
        next += 1;
        waiting.push_back(receiver);
        if waiting.len() > MAX_IN_FLIGHT_APPENDS {
            waiting.pop_front().unwrap().recv().unwrap();
        }
        // Applies only acknowledged entries.
        while driver.applied + (waiting.len() as u64) < next {
            let topic = format!("topic-{}", driver.applied % 50);
            let events = match driver.applied % 3 {
                0 => vec![attach(), claim(&topic, Some("channel"))],
                1 => vec![claim(&topic, None)],
                _ => vec![release(&topic)],
            };
            driver.apply(&checkpoint, events);
        }
        match rng.below(40) {
            0 => {
                term += 1;
                // Nothing is in flight: the vote must be durable by itself.
                for receiver in waiting.drain(..) {
                    receiver.recv().unwrap();
                }
                log.save_vote(vote(term)).unwrap();
                println!("> voted {term}");
                std::io::stdin().read_line(&mut String::new()).unwrap();
            }
            1 if driver.applied > 20 => {
                let up_to = driver.applied - 1 - rng.below(20);
                driver.snapshot(&store);
                log.purge(up_to, b"").unwrap();
                flush(&log);
                println!("> purged {up_to}");
            }
            4 => {
                log.save_committed(&driver.applied.to_be_bytes()).unwrap();
                flush(&log);
                println!("> committed {}", driver.applied);
            }
            2 | 3 if driver.applied < next => {
                // Only entries that are not applied, as Raft truncates uncommitted ones.
                for receiver in waiting.drain(..) {
                    receiver.recv().unwrap();
                }
                let from = driver.applied + rng.below(next - driver.applied);
                println!("> truncating {from}");
                log.truncate(from).unwrap();
                next = from;
            }
            _ => {}
        }
    }
}
