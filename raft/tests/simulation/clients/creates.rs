//! Checks writes that each create a topic of their own. Those topics are a set that only grows, so a read can be checked
//! for linearizability as soon as it returns.
//!
//! A write whose client has given up may be in a log, or on its way to the leader. It may take effect from there, but
//! its member must not propose it again. So the write is *lost* for good in these cases:
//!
//! - The leader that it was sent to has crashed, and a later read does not include it. The next leader has committed or
//!   replaced all earlier entries before it confirmed that read.
//! - It has become too old for a leader to accept, and a read includes a write that began after that, but not this one.

use std::collections::BTreeMap;
use std::ops::Range;

use super::Moment;
use crate::context::{SECOND, Time};

/// A leader drops requests after five seconds, by clocks that differ a little.
const MAX_REQUEST_AGE: Time = 6 * SECOND;

/// The longest timeout of a call that submits a batch.
const MAX_CALL_DURATION: Time = 4 * SECOND;

const TOPIC_PREFIX: &str = "write";

/// The topic of a write.
pub fn topic(index: usize) -> String {
    format!("{TOPIC_PREFIX}{index}")
}

/// The write that has created a topic.
pub fn index_of(topic: &str) -> usize {
    topic.strip_prefix(TOPIC_PREFIX).unwrap().parse().unwrap()
}

#[derive(Default)]
pub struct Creates {
    pub lease_duration: Time,
    writes: Vec<Write>,
    /// The results of the reads, by their number of topics. Each says for each write whether it is included.
    reads: BTreeMap<usize, Vec<bool>>,
}

#[derive(Default)]
struct Write {
    began: Moment,
    began_at: Time,
    /// When it was first acknowledged or read.
    visible_since: Option<Moment>,
    /// Why it must never take effect.
    void_because: Option<&'static str>,
    given_up_at: Option<Time>,
    /// The leader that it was sent to before its client gave up, if there was only one.
    leader: Option<String>,
    leader_crashed_at: Option<Time>,
}

impl Creates {
    pub fn len(&self) -> usize {
        self.writes.len()
    }

    /// Returns the index of the new write.
    pub fn begin(&mut self, began: Moment, began_at: Time) -> usize {
        self.writes.push(Write {
            began,
            began_at,
            ..Write::default()
        });
        self.writes.len() - 1
    }

    pub fn acknowledge(&mut self, index: usize, now: Moment) {
        self.writes[index].visible_since.get_or_insert(now);
    }

    pub fn refuse(&mut self, index: usize) {
        let write = &mut self.writes[index];
        assert!(
            write.visible_since.is_none(),
            "write {index} was read, and then refused"
        );
        write.void_because = Some("refused");
    }

    pub fn give_up(&mut self, index: usize, leader: Option<String>, now: Time) {
        let write = &mut self.writes[index];
        (write.given_up_at, write.leader) = (Some(now), leader);
    }

    pub fn record_crash(&mut self, member: &str, now: Time) {
        for write in &mut self.writes {
            if write.leader.as_deref() == Some(member) {
                write.leader_crashed_at.get_or_insert(now);
            }
        }
    }

    /// A call whose connection has broken is repeated on a new one, so it can still reach the leader's next process.
    pub fn record_start(&mut self, member: &str, now: Time) {
        for write in &mut self.writes {
            let is_in_call = write
                .given_up_at
                .is_some_and(|at| now < at + MAX_CALL_DURATION);
            if is_in_call && write.leader.as_deref() == Some(member) {
                (write.leader_crashed_at, write.void_because) = (None, None);
            }
        }
    }

    pub fn check_read(&mut self, read: Range<Moment>, began_at: Time, topics: &[usize]) {
        let mut included = vec![false; self.writes.len()];
        // The read takes effect after each write that it includes.
        let (mut earliest, mut latest_write_at) = (read.start, 0);
        for &index in topics {
            let write = &mut self.writes[index];
            if let Some(reason) = write.void_because {
                panic!("write {index} was {reason}, and then read");
            }
            write.visible_since.get_or_insert(read.end);
            earliest = earliest.max(write.began);
            latest_write_at = latest_write_at.max(write.began_at);
            included[index] = true;
        }
        let writes = self.writes.iter_mut().enumerate();
        for (index, write) in writes.filter(|(index, _)| !included[*index]) {
            let is_due = write.visible_since.is_some_and(|since| since < earliest);
            assert!(!is_due, "a read misses write {index}");
            // A read lease outlives the leader that has granted it.
            if write
                .leader_crashed_at
                .is_some_and(|at| at + 2 * self.lease_duration < began_at)
                || write
                    .given_up_at
                    .is_some_and(|at| at + MAX_REQUEST_AGE < latest_write_at)
            {
                write.void_because = Some("given up and lost");
            }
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

/// Two writes that have begun by moment 1, and have not ended.
fn concurrent_writes() -> Creates {
    let mut creates = Creates {
        lease_duration: crate::world::LEASE_DURATION,
        ..Creates::default()
    };
    creates.begin(0, 0);
    creates.begin(1, 0);
    creates
}

#[test]
#[should_panic(expected = "a read misses write 0")]
fn a_read_must_include_what_was_acknowledged_before_it_began() {
    let mut creates = concurrent_writes();
    creates.acknowledge(0, 3);
    creates.acknowledge(1, 4);
    creates.check_read(2..5, 0, &[]);
    creates.check_read(6..7, 0, &[1]);
}

#[test]
#[should_panic(expected = "disagree on the order")]
fn concurrent_reads_must_agree_on_the_order_of_writes() {
    let mut creates = concurrent_writes();
    creates.check_read(2..4, 0, &[0]);
    creates.check_read(3..5, 0, &[1]);
}

#[test]
#[should_panic(expected = "was refused, and then read")]
fn a_refused_write_must_not_take_effect() {
    let mut creates = concurrent_writes();
    creates.refuse(0);
    creates.check_read(2..3, 0, &[0]);
}

#[test]
#[should_panic(expected = "write 0 was given up and lost, and then read")]
fn a_write_that_was_given_up_must_not_follow_a_much_later_write() {
    let mut creates = concurrent_writes();
    creates.give_up(0, None, SECOND);
    let later = creates.begin(2, 8 * SECOND);
    creates.check_read(3..4, 8 * SECOND, &[later]);
    creates.check_read(5..6, 8 * SECOND, &[0, later]);
}
