//! Says what is known about a topic or channel across the nsqds, and what is not. PURE.
//!
//! Commands take their sums, their refusals and their exit status from here, so that an nsqd without a trustworthy
//! response never counts as empty.

use std::collections::{BTreeMap, BTreeSet};

use super::comparison::{Queue, QueueProblem};
use crate::cli::output::{join_some, pluralize};

/// What the nsqds have of some queues. The sums are lower bounds unless it [is complete](Self::is_complete).
#[derive(Debug)]
pub(crate) struct Knowledge<'a> {
    pub(crate) messages: u64,
    consumers: u64,
    /// The nsqds that cannot be asked, or that share their address with one that was not asked, each with the reason.
    pub(crate) unknown: &'a BTreeMap<String, String>,
    /// The nsqds that have responded, but cannot count the messages of one of the queues.
    pub(crate) uncounted: BTreeSet<&'a str>,
}

impl<'a> Knowledge<'a> {
    pub(crate) fn new(
        queues: &[Queue<'a>],
        unknown: &'a BTreeMap<String, String>,
    ) -> Knowledge<'a> {
        let sum =
            |count: fn(&Queue<'a>) -> u64| queues.iter().map(count).fold(0, u64::saturating_add);
        let uncounted = queues
            .iter()
            .filter_map(|queue| queue.problems.get(&QueueProblem::NegativeDepth));
        Knowledge {
            messages: sum(|queue| queue.messages),
            consumers: sum(|queue| queue.consumers),
            unknown,
            uncounted: uncounted.flatten().copied().collect(),
        }
    }

    /// Whether every nsqd has said which queues it has.
    pub(crate) fn covers_all_nsqds(&self) -> bool {
        self.unknown.is_empty()
    }

    /// Whether the sum of the messages is exact.
    pub(crate) fn is_complete(&self) -> bool {
        self.covers_all_nsqds() && self.uncounted.is_empty()
    }

    /// What deleting the queues does or may do, as the predicate of a sentence; `None` if it is known to be harmless.
    /// `may_have_queues` says whether an unknown nsqd matters.
    pub(crate) fn harm_of_deletion(
        &self,
        may_have_queues: impl Fn(&str) -> bool,
    ) -> Option<String> {
        let mut harms = Vec::new();
        if self.messages > 0 {
            let at_least = if self.is_complete() { "" } else { "at least " };
            let messages = pluralize(self.messages.try_into().unwrap_or(usize::MAX), "message");
            harms.push(format!("destroys {at_least}{messages}"));
        }
        if !self.uncounted.is_empty() {
            let nsqds = join_some(&self.uncounted, self.uncounted.len());
            harms.push(format!(
                "may destroy messages that a negative depth hides on {nsqds}"
            ));
        }
        if self.consumers > 0 {
            harms.push("disconnects consumers that will create it again".into());
        }
        if self.unknown.keys().any(|nsqd| may_have_queues(nsqd)) {
            harms.push(
                "is unsafe, as nsqds that cannot be asked may have messages or consumers for it"
                    .into(),
            );
        }
        (!harms.is_empty()).then(|| harms.join(", and "))
    }
}
