//! Floods every lookupd with requests, and measures what that does to the lookupds and to a `bystander`.

mod bystander;

use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use tokio::task::JoinSet;

use super::fleet::wait_until_listed;
use super::workers::{LookupWorker, lookup_path, lookup_paths};
use super::{ScenarioContext, site};
use crate::error::Result;
use crate::load::{Outcome, Worker};
use bystander::{Bystander, NSQD_TOPIC};

const NSQD_COUNT: usize = 300;

/// What the connections of a flood request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Route {
    Lookup,
    Nodes,
}

/// Connections that each send their next request as soon as they have a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Flood {
    pub(super) workload: &'static str,
    route: Route,
    /// At each lookupd.
    connections: usize,
}

impl Flood {
    pub(super) const ALL: [Flood; 4] = [
        Flood::new("overload-300-lookup", Route::Lookup, 300),
        Flood::new("overload-3000-lookup", Route::Lookup, 3_000),
        Flood::new("overload-300-nodes", Route::Nodes, 300),
        Flood::new("overload-3000-nodes", Route::Nodes, 3_000),
    ];

    const fn new(workload: &'static str, route: Route, connections: usize) -> Flood {
        Flood {
            workload,
            route,
            connections,
        }
    }

    fn paths(self) -> Vec<String> {
        match self.route {
            Route::Lookup => lookup_paths(site::TOPICS, ""),
            Route::Nodes => vec!["/nodes".into()],
        }
    }
}

/// What has become of a flood's requests.
#[derive(Debug, Default, Clone, Copy)]
struct FloodCounts {
    ok: u32,
    refused: u32,
    /// Connections that have ended with an error.
    broken: u32,
}

pub(super) async fn run(
    context: &mut ScenarioContext<'_>,
    program: &Path,
    flood: Flood,
) -> Result<()> {
    let target = &context.target;
    let _sessions = site::connect(target, NSQD_COUNT).await?;
    let metadata = format!(r#"{{"topics":[{{"name":"{NSQD_TOPIC}"}}]}}"#);
    let (_nsqd, nsqd_http) = target.start_nsqd(program, &metadata)?;
    let mut workers = Vec::new();
    for member in &target.members {
        wait_until_listed(member.http, &lookup_path(NSQD_TOPIC), 1).await?;
        workers.extend(LookupWorker::open(member.http, flood.connections, &flood.paths()).await?);
    }
    let first_term = target.term().await?;

    let bystander = Bystander::start(target, nsqd_http, context.duration).await;
    let (started, counts) = (Instant::now(), Arc::default());
    let mut tasks = JoinSet::from_iter(
        workers
            .into_iter()
            .map(|worker| repeat(worker, Arc::clone(&counts))),
    );
    // The flood lasts until the bystander's last request has ended. Its own requests could take minutes more.
    let seen = bystander.finish().await?;
    let (elapsed, counts) = (started.elapsed(), *counts.lock());
    let peak = target.peak_resident_megabytes()?;
    tasks.shutdown().await;
    let elections = target.term().await?.saturating_sub(first_term);

    for (unit, value) in [
        ("/s", f64::from(counts.ok) / elapsed.as_secs_f64()),
        ("refused", counts.refused.into()),
        ("broken", counts.broken.into()),
        ("peak MB", peak),
        ("elections", elections as f64),
        ("REGISTER s", seen.slowest_register.as_secs_f64()),
        ("asked", seen.requests.into()),
        ("failed", seen.failures.into()),
        ("nsqd listed", seen.lookups_with_nsqd.into()),
        ("nsqd missing", seen.lookups_without_nsqd.into()),
    ] {
        context.record(flood.workload, unit, value);
    }
    Ok(())
}

/// Sends requests until the task is aborted, or the connection fails.
async fn repeat(mut worker: LookupWorker, counts: Arc<Mutex<FloodCounts>>) {
    loop {
        let outcome = worker.run_operation().await;
        let mut counts = counts.lock();
        match outcome {
            Ok(Outcome::Ok) => counts.ok += 1,
            Ok(Outcome::Refused) => counts.refused += 1,
            Err(error) => {
                counts.broken += 1;
                return worker.report(error.to_string());
            }
        }
    }
}
