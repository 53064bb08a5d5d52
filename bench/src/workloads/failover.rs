//! Measures the longest time without a success while the leader fails or leaves.

use std::time::{Duration, Instant};

use rustix::process::Signal;

use super::Stage;
use super::workers::{Asking, Getter, Putter, Registering, topic};
use crate::clients::etcd::Client;
use crate::clients::http::{post, send_once};
use crate::clients::v1::Session;
use crate::error::{Error, Result};
use crate::load::{self, Done, Worker};
use crate::targets::Kind;

/// What happens to the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Departure {
    /// kill -9.
    Killed,
    /// SIGTERM.
    Stopped,
    /// SIGSTOP: it hangs, but its port accepts connections.
    Paused,
    /// The leader transfers its leadership, and keeps running.
    Transferred,
}

impl Departure {
    pub(crate) const ALL: [Departure; 4] = [
        Departure::Killed,
        Departure::Stopped,
        Departure::Paused,
        Departure::Transferred,
    ];

    /// The names of the workloads, in the order of [`ClientKind`].
    pub(crate) fn workloads(self) -> [&'static str; 3] {
        match self {
            Departure::Killed => [
                "failover-write-gap",
                "failover-lookup-gap",
                "failover-stale-lookup-gap",
            ],
            Departure::Stopped => ["stop-write-gap", "stop-lookup-gap", "stop-stale-lookup-gap"],
            Departure::Paused => [
                "pause-write-gap",
                "pause-lookup-gap",
                "pause-stale-lookup-gap",
            ],
            Departure::Transferred => [
                "transfer-write-gap",
                "transfer-lookup-gap",
                "transfer-stale-lookup-gap",
            ],
        }
    }

    async fn happen(self, stage: &mut Stage<'_>, leader: usize) -> Result<()> {
        let leader = &mut stage.target.members[leader];
        match self {
            Departure::Killed => leader.process.kill(),
            Departure::Stopped => leader.process.signal(Signal::TERM),
            Departure::Paused => leader.process.signal(Signal::STOP),
            Departure::Transferred => {
                match send_once(leader.http, &post("/cluster/transfer-leader")).await? {
                    (200, _) => Ok(()),
                    (_, body) => Err(Error::Answer(String::from_utf8_lossy(&body).into())),
                }
            }
        }
    }
}

/// What a client does, as an index of the workloads' names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Clients {
    Write,
    Read,
    /// With `consistency=stale`.
    ReadStale,
}

/// How long the clients run before the fault.
const BEFORE: Duration = Duration::from_secs(1);

/// How long the clients run after the fault: longer than any election.
const AFTER: Duration = Duration::from_secs(8);

/// Pause between two operations of a client, so that the clients do not delay the election.
const PAUSE: Duration = Duration::from_millis(5);

pub(super) async fn run(stage: &mut Stage<'_>, departure: Departure) -> Result<()> {
    let leader = stage.target.leader().await?;
    let survivors = (0..stage.target.members.len()).filter(|member| *member != leader);
    let mut watches = Vec::new();
    for member in survivors {
        watches.extend(watch(stage, member).await?);
    }
    if watches.is_empty() {
        return Ok(());
    }
    let watching = tokio::spawn(load::together(watches));
    tokio::time::sleep(BEFORE).await;
    departure.happen(stage, leader).await?;
    let gaps = watching
        .await
        .map_err(|error| Error::io("a task")(error.into()))??;
    let of = [Clients::Write, Clients::Read, Clients::ReadStale];
    for (name, clients) in departure.workloads().into_iter().zip(of) {
        let longest = gaps
            .iter()
            .filter(|(kind, _)| *kind == clients)
            .map(|(_, gap)| *gap)
            .max();
        if let Some(longest) = longest {
            stage.note(name, "ms", longest.as_secs_f64() * 1e3);
        }
    }
    Ok(())
}

type Gap = (Clients, Duration);
type Watching = std::pin::Pin<Box<dyn Future<Output = Result<Gap>> + Send>>;

/// Starts clients of one member that record their longest time without a success.
async fn watch(stage: &Stage<'_>, member: usize) -> Result<Vec<Watching>> {
    let target = &stage.target;
    let (tcp, http) = (target.members[member].tcp, target.members[member].http);
    let name = format!("failover-{member}");
    if target.kind == Kind::Etcd {
        let client = Client::open(http).await?.impatient();
        let mut putter = Putter::new(client.clone(), name);
        putter.operate().await?;
        let key = putter.key(0);
        let getter = Getter { client, key };
        return Ok(vec![
            Box::pin(longest_gap(Clients::Write, putter)),
            Box::pin(longest_gap(Clients::Read, getter)),
        ]);
    }
    let mut session = Session::open(tcp, &name).await?;
    let topic = topic(member);
    session.command(&format!("REGISTER {topic}")).await?;
    let reading = Asking::one_topic(http, &topic, false).await?;
    let reading_stale = Asking::one_topic(http, &topic, true).await?;
    Ok(vec![
        Box::pin(longest_gap(Clients::Write, Registering::new(session, name))),
        Box::pin(longest_gap(Clients::Read, reading)),
        Box::pin(longest_gap(Clients::ReadStale, reading_stale)),
    ])
}

/// Runs until well after the election. Errors count as failures.
async fn longest_gap(clients: Clients, mut worker: impl Worker) -> Result<Gap> {
    let began = Instant::now();
    let mut last = began;
    let mut longest = Duration::ZERO;
    let mut failed = None;
    while began.elapsed() < BEFORE + AFTER {
        match worker.operate().await {
            Ok(Done::Ok) => {
                longest = longest.max(last.elapsed());
                last = Instant::now();
            }
            Ok(Done::Refused) => {}
            Err(error) => failed = Some(error),
        }
        tokio::time::sleep(PAUSE).await;
    }
    // A client that never succeeds again has no gap to report, so return its error.
    match failed {
        Some(error) if last.elapsed() > AFTER / 2 => Err(error),
        // Includes a gap that is still open because the target keeps refusing.
        _ => Ok((clients, longest.max(last.elapsed()))),
    }
}
