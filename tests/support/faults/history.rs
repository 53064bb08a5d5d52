//! Records the requests and responses of clients, and checks that they are linearizable, which means that a single
//! nsqlookupd could have given them. PURE.
//!
//! An *item* is a topic, a channel, or a producer of a topic. Each item has one writer, which waits
//! for each response: the nsqd that registers, unregisters and tombstones it, or the operator who
//! creates and deletes it. An item is therefore a one-bit register with a single writer. Its history is
//! linearizable if and only if every read returns a value that was possible during the read, and no
//! read returns an older write than a read that ended before it began. A general search, as in
//! checkers for several writers, is not needed, and the linearizability of each item implies that
//! of all of them.
//!
//! A write with an unknown outcome (`E_UNAVAILABLE`, a broken connection) may take effect at any
//! time until the next acknowledged write, or never. The end of a broken connection counts as such
//! a write as well, because the member may or may not have noticed it. The exception is a
//! connection that broke because the member's process ended, which must not unlist anything. A
//! refused write (503) is not a write, so its effect would be a violation.
//!
//! An nsqd with several sessions is a single writer as well, because [`listing`](super::listing) combines its sessions.
//! When an nsqd stops, that counts as a write that is acknowledged at the deadline by which the nsqd must be unlisted.
//!
//! Not covered: whether the items in one response are consistent with each other.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::time::Duration;

/// Time since the start of the run.
pub type RunTime = Duration;

/// A change of whether the item is listed.
#[derive(Debug, Clone, Copy)]
pub struct Write {
    pub listed: bool,
    pub started_at: RunTime,
    /// `None`: the outcome is unknown.
    pub acknowledged_at: Option<RunTime>,
}

/// A lookup that was not marked stale.
#[derive(Debug, Clone, Copy)]
pub struct Read {
    pub listed: bool,
    pub started_at: RunTime,
    pub ended_at: RunTime,
    /// The member that answered, for the report.
    pub member: usize,
}

/// The history of one item, which is not listed before the first write.
#[derive(Debug, Clone, Default)]
pub struct ItemHistory {
    pub writes: Vec<Write>,
    pub reads: Vec<Read>,
}

/// All items, by their names.
#[derive(Debug, Default)]
pub struct History(pub BTreeMap<String, ItemHistory>);

impl History {
    /// Returns the reads of all items that violate linearizability.
    pub fn violations(&self) -> Vec<String> {
        let all = self.0.iter();
        all.flat_map(|(name, item)| {
            let found = item.violations().into_iter();
            found.map(move |violation| format!("{name}: {violation}"))
        })
        .collect()
    }
}

impl ItemHistory {
    /// Returns the reads that violate linearizability.
    pub fn violations(&self) -> Vec<String> {
        let mut reads = self.reads.clone();
        reads.sort_by_key(|read| read.started_at);
        // The writer waits for each response, so both lists are ordered.
        let acknowledged: Vec<(RunTime, usize)> = (1..)
            .zip(&self.writes)
            .filter_map(|(number, write)| Some((write.acknowledged_at?, number)))
            .collect();
        let mut violations = Vec::new();
        // Reads that are still in progress when the next one begins: their end, and the oldest write that they may have
        // observed.
        let mut in_progress: BinaryHeap<Reverse<(RunTime, usize)>> = BinaryHeap::new();
        let mut last_observed = 0;
        for read in reads {
            while let Some(Reverse((ended, write))) = in_progress.peek().copied() {
                if ended > read.started_at {
                    break;
                }
                last_observed = last_observed.max(write);
                in_progress.pop();
            }
            let last_acknowledged = acknowledged
                .partition_point(|(at, _)| *at <= read.started_at)
                .checked_sub(1)
                .map_or(0, |last| acknowledged[last].1);
            let started_writes = self
                .writes
                .partition_point(|write| write.started_at <= read.ended_at);
            let value = |write: usize| write > 0 && self.writes[write - 1].listed;
            // An acknowledged write supersedes all earlier writes with an unknown outcome.
            let observed = (last_acknowledged.max(last_observed)..=started_writes)
                .find(|write| value(*write) == read.listed);
            match observed {
                Some(write) => in_progress.push(Reverse((read.ended_at, write))),
                None => violations.push(format!("{read:?} but {:?}", self.nearby_writes(&read))),
            }
        }
        violations
    }

    /// Returns the writes before and during a read, for the report.
    fn nearby_writes(&self, read: &Read) -> &[Write] {
        let started_writes = self
            .writes
            .partition_point(|write| write.started_at <= read.ended_at);
        &self.writes[started_writes.saturating_sub(5)..started_writes]
    }
}
