//! Checks *cycles*: writes that alternately create and delete one topic. A write that is applied a second time undoes
//! its successor.
//!
//! The next write of a cycle begins as soon as the previous one is acknowledged or seen by a read. So it can overtake
//! a retry of the previous write, whose response was lost.

use std::collections::BTreeSet;
use std::ops::Range;

use raftlookupd_storage::event::Event;

use super::{Moment, Outcome};

/// The name of a cycle's topic is this prefix and its index.
pub const TOPIC_PREFIX: &str = "cycle";

#[derive(Default)]
pub struct Cycles(Vec<Cycle>);

/// All fields but the last are numbers of writes.
#[derive(Default)]
struct Cycle {
    length: usize,
    begun: usize,
    /// Known to have taken effect. If that is an odd number, the topic exists.
    applied: usize,
    applied_since: Moment,
}

#[derive(Clone, Copy)]
pub struct WriteId {
    cycle: usize,
    /// Begins with 1.
    number: usize,
}

impl Cycles {
    /// A cycle whose next write may begin.
    pub fn ready(&self) -> Option<usize> {
        let is_ready = |cycle: &Cycle| cycle.applied == cycle.begun && cycle.begun < cycle.length;
        self.0.iter().position(is_ready)
    }

    /// Continues a cycle that is ready, or else begins one of this length.
    pub fn begin_write(&mut self, length: usize) -> (WriteId, Event) {
        let cycle = self.ready().unwrap_or_else(|| {
            self.0.push(Cycle {
                length,
                ..Cycle::default()
            });
            self.0.len() - 1
        });
        self.0[cycle].begun += 1;
        let (number, topic) = (self.0[cycle].begun, format!("{TOPIC_PREFIX}{cycle}"));
        let event = if number % 2 == 1 {
            Event::CreateTopic { topic }
        } else {
            Event::DeleteTopic { topic }
        };
        (WriteId { cycle, number }, event)
    }

    pub fn end_write(&mut self, write: WriteId, outcome: Outcome, now: Moment) {
        let cycle = &mut self.0[write.cycle];
        let is_seen = cycle.applied >= write.number;
        match outcome {
            Outcome::Acknowledged if !is_seen => {
                (cycle.applied, cycle.applied_since) = (write.number, now);
            }
            Outcome::Refused => {
                assert!(
                    !is_seen,
                    "a write of cycle {} was read, and then refused",
                    write.cycle
                );
                (cycle.begun, cycle.length) = (cycle.applied, cycle.applied);
            }
            Outcome::Acknowledged | Outcome::Unknown => {}
        }
    }

    pub fn check_read(&mut self, read: Range<Moment>, topics: &BTreeSet<usize>) {
        for (index, cycle) in self.0.iter_mut().enumerate() {
            let exists = topics.contains(&index);
            if cycle.applied_since < read.start && exists != (cycle.applied % 2 == 1) {
                assert!(
                    cycle.begun > cycle.applied,
                    "a read contradicts write {} of cycle {index}, which was the last",
                    cycle.applied
                );
                (cycle.applied, cycle.applied_since) = (cycle.begun, read.end);
            }
        }
    }
}

#[test]
#[should_panic(expected = "contradicts write 2 of cycle 0")]
fn a_deleted_topic_must_not_return() {
    let mut cycles = Cycles::default();
    cycles.begin_write(2);
    cycles.check_read(1..2, &[0].into());
    let (delete, _) = cycles.begin_write(2);
    cycles.end_write(delete, Outcome::Acknowledged, 3);
    cycles.check_read(4..5, &[0].into());
}
