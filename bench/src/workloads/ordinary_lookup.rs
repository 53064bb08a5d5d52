//! Measures the lookup that most sites make, of a topic with ten nsqds, at all lookupds at once.
//!
//! The clients share the processors with the lookupds, so the rate alone would understate a difference.

use std::time::Instant;

use super::workers::{LookupWorker, lookup_paths};
use super::{ScenarioContext, site};
use crate::error::Result;
use crate::load;

/// The workloads, with their connections to each lookupd.
pub(super) const WORKLOADS: [(&str, usize); 3] = [
    ("lookup-all-1", 1),
    ("lookup-all-8", 8),
    ("lookup-all-64", 64),
];

const NSQD_COUNT: usize = 10;

pub(super) async fn run(context: &mut ScenarioContext<'_>) -> Result<()> {
    let _sessions = site::connect(&context.target, NSQD_COUNT).await?;
    let paths = lookup_paths(site::TOPICS, "");
    for (workload, connections) in WORKLOADS {
        if !context.is_selected(workload) {
            continue;
        }
        let workers = LookupWorker::open_at_all(&context.target, connections, &paths).await?;
        let (started, used_before) = (Instant::now(), context.target.processor_time()?);
        let (_, stats) = load::run(workers, context.duration).await?;
        let used = context.target.processor_time()?.saturating_sub(used_before);
        // The processor time includes the warm-up, and the count does not.
        let busy_cores = used.div_duration_f64(started.elapsed());
        let rate = stats.ok as f64 / context.duration.as_secs_f64();
        context.record(workload, "/s", rate);
        context.record(workload, "/processor s", rate / busy_cores);
        context.record(workload, "refused", stats.refused as f64);
    }
    Ok(())
}
