//! Writes and reads like a client, and checks that all responses are linearizable.
//!
//! Each write creates a topic of its own, and each read lists the topics. The registry is then a set that only grows,
//! so a read can be checked as soon as it returns.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use raftlookupd_raft::{Error, NodeHandle};
use raftlookupd_storage::event::Event;

/// A position in the order in which requests begin and end.
type Moment = u64;

/// All requests so far. Clones share them.
#[derive(Clone, Default)]
pub struct Clients(Arc<Mutex<History>>);

#[derive(Default)]
struct History {
    last_moment: Moment,
    /// The index of a write is the name of its topic.
    writes: Vec<Write>,
    /// The results of the reads, by their number of topics. Each says for each write whether it is included.
    reads: BTreeMap<usize, Vec<bool>>,
    has_new_ack: bool,
}

struct Write {
    began: Moment,
    /// When it was first acknowledged or read.
    visible_since: Option<Moment>,
    is_refused: bool,
}

impl Clients {
    /// Returns whether the write was acknowledged.
    pub async fn write(self, node: NodeHandle, timeout: Duration) -> bool {
        let index = self.0.lock().begin_write();
        let topic = index.to_string();
        let result = node
            .write(Event::CreateTopic { topic }, None, timeout)
            .await;
        tracing::info!("write {index}: {result:?}");
        match result {
            Ok(()) => self.0.lock().acknowledge(index),
            Err(Error::OutcomeUnknown | Error::Stopping) => {}
            Err(_) => self.0.lock().refuse(index),
        }
        result.is_ok()
    }

    /// Returns whether the read was confirmed.
    pub async fn read(self, node: NodeHandle, timeout: Duration) -> bool {
        let began = self.0.lock().next_moment();
        let is_confirmed = node.barrier(timeout).await.is_ok();
        if is_confirmed {
            let topics: Vec<usize> =
                node.read(|db| db.topics().map(|topic| topic.parse().unwrap()).collect());
            self.0.lock().check_read(began, &topics);
        }
        is_confirmed
    }

    /// Whether a write has been acknowledged since the last call.
    pub fn take_new_ack(&self) -> bool {
        std::mem::take(&mut self.0.lock().has_new_ack)
    }
}

impl History {
    fn next_moment(&mut self) -> Moment {
        self.last_moment += 1;
        self.last_moment
    }

    fn begin_write(&mut self) -> usize {
        let began = self.next_moment();
        self.writes.push(Write {
            began,
            visible_since: None,
            is_refused: false,
        });
        self.writes.len() - 1
    }

    fn acknowledge(&mut self, index: usize) {
        let now = self.next_moment();
        self.writes[index].visible_since.get_or_insert(now);
        self.has_new_ack = true;
    }

    fn refuse(&mut self, index: usize) {
        let write = &mut self.writes[index];
        assert!(
            write.visible_since.is_none(),
            "write {index} was read, and then refused"
        );
        write.is_refused = true;
    }

    fn check_read(&mut self, began: Moment, topics: &[usize]) {
        let now = self.next_moment();
        let mut included = vec![false; self.writes.len()];
        // The read takes effect after each write that it includes.
        let mut earliest = began;
        for &index in topics {
            let write = &mut self.writes[index];
            assert!(
                !write.is_refused,
                "write {index} was refused, and then read"
            );
            write.visible_since.get_or_insert(now);
            earliest = earliest.max(write.began);
            included[index] = true;
        }
        for (index, write) in self.writes.iter().enumerate() {
            let is_due = write.visible_since.is_some_and(|since| since < earliest);
            assert!(included[index] || !is_due, "a read misses write {index}");
        }
        let smaller = self.reads.range(..=topics.len()).next_back();
        let larger = self.reads.range(topics.len()..).next();
        assert!(
            smaller.is_none_or(|(_, smaller)| is_subset(smaller, &included))
                && larger.is_none_or(|(_, larger)| is_subset(&included, larger)),
            "two reads disagree on the order of the writes"
        );
        self.reads.insert(topics.len(), included);
    }
}

fn is_subset(part: &[bool], whole: &[bool]) -> bool {
    (0..part.len()).all(|index| !part[index] || whole.get(index) == Some(&true))
}

/// Two writes and a read, all of which have begun and none of which has ended.
fn concurrent_requests() -> (History, Moment) {
    let mut history = History::default();
    history.begin_write();
    history.begin_write();
    let read = history.next_moment();
    (history, read)
}

#[test]
#[should_panic(expected = "a read misses write 0")]
fn a_read_must_include_what_was_acknowledged_before_it_began() {
    let (mut history, earlier_read) = concurrent_requests();
    history.acknowledge(0);
    history.acknowledge(1);
    history.check_read(earlier_read, &[]);
    let later_read = history.next_moment();
    history.check_read(later_read, &[1]);
}

#[test]
#[should_panic(expected = "disagree on the order")]
fn concurrent_reads_must_agree_on_the_order_of_writes() {
    let (mut history, read) = concurrent_requests();
    history.check_read(read, &[0]);
    history.check_read(read, &[1]);
}

#[test]
#[should_panic(expected = "was refused, and then read")]
fn a_refused_write_must_not_take_effect() {
    let (mut history, read) = concurrent_requests();
    history.refuse(0);
    history.check_read(read, &[0]);
}
