//! Measures what a small site costs, whose lookups arrive on a fixed schedule.

use std::time::{Duration, Instant};

use super::workers::{LookupWorker, lookup_paths};
use super::{LOOKUP_CONNECTIONS, ScenarioContext, site};
use crate::error::Result;
use crate::schedule;

/// The workloads, with their lookups per second at all lookupds together.
pub(super) const WORKLOADS: [(&str, u32); 3] = [
    ("ordinary-0", 0),
    ("ordinary-100", 100),
    ("ordinary-1000", 1_000),
];

const NSQD_COUNT: usize = 20;

/// Lets the lookupds finish the work of the registrations.
const SETTLE_DELAY: Duration = Duration::from_secs(2);

pub(super) async fn run(context: &mut ScenarioContext<'_>) -> Result<()> {
    let _sessions = site::connect(&context.target, NSQD_COUNT).await?;
    tokio::time::sleep(SETTLE_DELAY).await;
    let paths = lookup_paths(site::TOPICS, "");
    for (workload, rate) in WORKLOADS {
        if !context.is_selected(workload) {
            continue;
        }
        let workers =
            LookupWorker::open_at_all(&context.target, LOOKUP_CONNECTIONS, &paths).await?;
        let (started, used_before) = (Instant::now(), context.target.processor_time()?);
        let stats = schedule::run(workers, rate, context.duration).await?;
        let used = context.target.processor_time()?.saturating_sub(used_before);
        context.record(
            workload,
            "% of a core",
            100.0 * used.div_duration_f64(started.elapsed()),
        );
        if rate > 0 {
            context.record_latencies(workload, &stats.latencies);
            context.record(workload, "refused", stats.refused as f64);
        }
    }
    Ok(())
}
