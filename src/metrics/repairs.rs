//! Counts the repairs of channels on nsqds.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::metrics::encode::Encoder;

/// What has come of a repair.
#[derive(Debug, Clone, Copy)]
pub(crate) enum RepairResult {
    /// A topic on an nsqd has got its channels.
    Repaired,
    /// A visit to an nsqd has failed.
    Failed,
    /// A topic was listed unchecked, because of a limit or because the registry had not loaded.
    Skipped,
}

/// The labels of all results, in the order of declaration.
const RESULT_LABELS: [&str; 3] = ["repaired", "failed", "skipped"];

/// The present state of this member's repairs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct RepairCounts {
    /// REGISTERs that wait for a repair.
    pub(crate) withheld: usize,
    /// Topics that this member may have paused.
    pub(crate) paused_topics: usize,
    /// Connected nsqds that have not been visited yet.
    pub(crate) unchecked_nsqds: usize,
    /// Connected nsqds whose last visit has failed.
    pub(crate) unreachable_nsqds: usize,
    /// Visits in progress.
    pub(crate) visits: usize,
}

#[derive(Debug, Default)]
pub(super) struct RepairMetrics {
    results: [AtomicU64; RESULT_LABELS.len()],
}

impl RepairMetrics {
    pub(super) fn record(&self, result: RepairResult) {
        if let Some(count) = self.results.get(result as usize) {
            count.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// `counts` is `None` if repairs are off.
    pub(super) fn encode(&self, encoder: &mut Encoder, counts: Option<RepairCounts>) {
        let setting = if counts.is_some() { "on" } else { "off" };
        encoder.gauge_by_label(
            "nsqlookup_channel_repair_info",
            "Always 1; the label is the value of --repair-channels",
            "setting",
            [(setting, 1)],
        );
        let results = self
            .results
            .iter()
            .map(|count| count.load(Ordering::Relaxed));
        encoder.counter_by_label(
            "nsqlookup_channel_repairs_total",
            "Topics that were repaired on nsqds, visits to nsqds that failed, and topics that were listed unchecked (skipped)",
            "result",
            RESULT_LABELS.into_iter().zip(results),
        );
        let counts = counts.unwrap_or_default();
        encoder.gauge(
            "nsqlookup_channel_repair_withheld_registrations",
            "Registrations that are not listed until their topic has its channels on the nsqd",
            counts.withheld,
        );
        encoder.gauge(
            "nsqlookup_channel_repair_paused_topics",
            "Topics that this member may have paused on nsqds, and is going to unpause",
            counts.paused_topics,
        );
        encoder.gauge(
            "nsqlookup_channel_repair_unreachable_nsqds",
            "Connected nsqds whose channels this member cannot repair",
            counts.unreachable_nsqds,
        );
        encoder.gauge(
            "nsqlookup_channel_repair_visits",
            "nsqds that this member is repairing or checking",
            counts.visits,
        );
    }
}
