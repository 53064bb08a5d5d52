//! Measures the longest time without a success while the leader fails or leaves.

use std::time::{Duration, Instant};

use rustix::process::Signal;

use super::ScenarioContext;
use super::commands::run_text_command;
use super::workers::{EtcdGetWorker, EtcdPutWorker, LookupWorker, RegisterWorker, topic_name};
use crate::clients::etcd::Client;
use crate::clients::v1::Session;
use crate::error::{Error, Result};
use crate::load::{self, Outcome, Worker};
use crate::targets::{Target, TargetKind};

/// What happens to the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LeaderFault {
    /// kill -9.
    Killed,
    /// SIGTERM.
    Stopped,
    /// SIGSTOP: it hangs, but its port accepts connections.
    Paused,
    /// The leader transfers its leadership, and keeps running.
    Transferred,
}

impl LeaderFault {
    pub(crate) const ALL: [LeaderFault; 4] = [
        LeaderFault::Killed,
        LeaderFault::Stopped,
        LeaderFault::Paused,
        LeaderFault::Transferred,
    ];

    /// The names of the workloads: writes, lookups, and lookups with `consistency=stale`.
    pub(crate) fn workloads(self) -> [&'static str; 3] {
        match self {
            LeaderFault::Killed => [
                "failover-write-gap",
                "failover-lookup-gap",
                "failover-stale-lookup-gap",
            ],
            LeaderFault::Stopped => ["stop-write-gap", "stop-lookup-gap", "stop-stale-lookup-gap"],
            LeaderFault::Paused => [
                "pause-write-gap",
                "pause-lookup-gap",
                "pause-stale-lookup-gap",
            ],
            LeaderFault::Transferred => [
                "transfer-write-gap",
                "transfer-lookup-gap",
                "transfer-stale-lookup-gap",
            ],
        }
    }

    async fn inject(self, context: &mut ScenarioContext<'_>, leader: usize) -> Result<()> {
        let leader = &mut context.target.members[leader];
        match self {
            LeaderFault::Killed => leader.process.kill(),
            LeaderFault::Stopped => leader.process.signal(Signal::TERM),
            LeaderFault::Paused => leader.process.signal(Signal::STOP),
            LeaderFault::Transferred => {
                // The command finds the member's token.
                let (endpoint, args) = (leader.http, ["cluster", "transfer-leader"]);
                run_text_command(context, endpoint, &args)
                    .await?
                    .expect_success()
            }
        }
    }
}

/// How long the clients run before the fault.
const PRE_FAULT_PERIOD: Duration = Duration::from_secs(1);

/// How long the clients run after the fault: longer than any election.
const POST_FAULT_PERIOD: Duration = Duration::from_secs(8);

/// Pause between two operations of a client, so that the clients do not delay the election.
const OPERATION_INTERVAL: Duration = Duration::from_millis(5);

pub(super) async fn run(context: &mut ScenarioContext<'_>, fault: LeaderFault) -> Result<()> {
    let leader = context.target.leader().await?;
    let survivors = (0..context.target.members.len()).filter(|member| *member != leader);
    let mut gap_futures = Vec::new();
    for member in survivors {
        gap_futures.extend(start_clients(&context.target, member, fault).await?);
    }
    if gap_futures.is_empty() {
        return Ok(());
    }
    let task = tokio::spawn(load::try_join_all(gap_futures));
    tokio::time::sleep(PRE_FAULT_PERIOD).await;
    fault.inject(context, leader).await?;
    let gaps = task
        .await
        .map_err(|error| Error::io("a task")(error.into()))??;
    for name in fault.workloads() {
        let of_workload = gaps.iter().filter(|(workload, _)| *workload == name);
        if let Some(longest) = of_workload.map(|(_, gap)| gap).max() {
            context.record(name, "ms", longest.as_secs_f64() * 1e3);
        }
    }
    Ok(())
}

/// A workload, and the longest time without a success of one of its clients.
type Gap = (&'static str, Duration);
type GapFuture = std::pin::Pin<Box<dyn Future<Output = Result<Gap>> + Send>>;

/// Starts clients of one member that record their longest time without a success.
async fn start_clients(
    target: &Target,
    member: usize,
    fault: LeaderFault,
) -> Result<Vec<GapFuture>> {
    let [writes, reads, stale_reads] = fault.workloads();
    let (tcp, http) = (target.members[member].tcp, target.members[member].http);
    let name = format!("failover-{member}");
    if target.kind == TargetKind::Etcd {
        let client = Client::connect(http).await?.with_nsqd_timeout();
        let mut putter = EtcdPutWorker::new(client.clone(), name);
        putter.run_operation().await?;
        let key = putter.key(0);
        let getter = EtcdGetWorker { client, key };
        return Ok(vec![
            Box::pin(longest_gap(writes, putter)),
            Box::pin(longest_gap(reads, getter)),
        ]);
    }
    let mut session = Session::open(tcp, &name).await?;
    let topic = topic_name(member);
    session.command(&format!("REGISTER {topic}")).await?;
    let reader = LookupWorker::one_topic(http, &topic, false).await?;
    let stale_reader = LookupWorker::one_topic(http, &topic, true).await?;
    Ok(vec![
        Box::pin(longest_gap(writes, RegisterWorker::new(session, name))),
        Box::pin(longest_gap(reads, reader)),
        Box::pin(longest_gap(stale_reads, stale_reader)),
    ])
}

/// Runs until well after the election. Errors count as failures.
async fn longest_gap(workload: &'static str, mut worker: impl Worker) -> Result<Gap> {
    let started = Instant::now();
    let mut last_success = started;
    let mut longest = Duration::ZERO;
    let mut last_error = None;
    while started.elapsed() < PRE_FAULT_PERIOD + POST_FAULT_PERIOD {
        match worker.run_operation().await {
            Ok(Outcome::Ok) => {
                longest = longest.max(last_success.elapsed());
                last_success = Instant::now();
            }
            Ok(Outcome::Refused) => {}
            Err(error) => last_error = Some(error),
        }
        tokio::time::sleep(OPERATION_INTERVAL).await;
    }
    // A client that never succeeds again has no gap to report, so return its error.
    match last_error {
        Some(error) if last_success.elapsed() > POST_FAULT_PERIOD / 2 => Err(error),
        // Includes a gap that is still open because the target keeps refusing.
        _ => Ok((workload, longest.max(last_success.elapsed()))),
    }
}
