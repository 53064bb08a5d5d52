//! Measures a fleet: an nsqd on every application host, so that each topic has very many producers.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use super::registry::{RegistrySize, register_commands, wait_for_lookup};
use super::workers::{LookupWorker, STALE_PARAM, lookup_path, lookup_paths, topic_name};
use super::{LOOKUP_CONNECTIONS, ScenarioContext};
use crate::clients::v1::Session;
use crate::error::Result;
use crate::load::{self, Latencies, Outcome};
use crate::schedule;
use crate::targets::{Member, Target, TargetKind};

const CONNECT_WORKLOAD: &str = "fleet-connect";
const MEMORY_WORKLOAD: &str = "fleet-memory";
const LOOKUP_WORKLOAD: &str = "fleet-lookup";
const CHURN_WORKLOAD: &str = "fleet-churn";
const CHURN_ALL_TOPICS_WORKLOAD: &str = "fleet-churn-every";
const PENDING_WORKLOAD: &str = "fleet-pending";
pub(super) const ALL_CONNECT_WORKLOAD: &str = "fleet-all-connect";
pub(super) const ALL_PENDING_WORKLOAD: &str = "fleet-all-pending";
pub(super) const STOP_WORKLOAD: &str = "fleet-stop";
pub(super) const STRANDED_WORKLOAD: &str = "fleet-stranded";

/// Lookups per second beside a stranded fleet. Few enough that they wait only for the search, and not for each other.
const STRANDED_LOOKUP_RATE: u32 = 500;

/// Each nsqd has the topics and channels of a small registry.
const REGISTRY_SIZE: RegistrySize = RegistrySize::Small;

/// The time between a connect and a disconnect, which gives 20 of each per second.
const CHURN_INTERVAL: Duration = Duration::from_millis(25);

/// nsqd closes its connection if a response takes longer.
const NSQD_TIMEOUT: Duration = Duration::from_secs(1);

/// With repairs, a member checks each nsqd within this time after its connection.
const CHECK_ROUND: Duration = Duration::from_secs(32);

/// By this time, the leader has recorded a dead member as away.
const AWAY_DELAY: Duration = Duration::from_secs(6);

/// Returns the workloads that are possible with a program, in the order in which they run.
pub(super) fn workloads(kind: TargetKind) -> Vec<&'static str> {
    match kind {
        TargetKind::Raftlookupd => vec![
            CONNECT_WORKLOAD,
            LOOKUP_WORKLOAD,
            CHURN_WORKLOAD,
            MEMORY_WORKLOAD,
            CHURN_ALL_TOPICS_WORKLOAD,
            PENDING_WORKLOAD,
        ],
        TargetKind::Nsqlookupd => vec![
            CONNECT_WORKLOAD,
            LOOKUP_WORKLOAD,
            CHURN_WORKLOAD,
            MEMORY_WORKLOAD,
            CHURN_ALL_TOPICS_WORKLOAD,
        ],
        TargetKind::Floor => vec![LOOKUP_WORKLOAD],
        TargetKind::Etcd => Vec::new(),
    }
}

pub(super) async fn run(context: &mut ScenarioContext<'_>, nsqds: usize) -> Result<()> {
    let follower = context.target.follower().await?;
    let http = context.target.members[follower].http;
    if context.target.kind == TargetKind::Floor {
        let paths = [format!("/lookup?nsqds={nsqds}")];
        return context.measure_lookups(LOOKUP_WORKLOAD, http, &paths).await;
    }
    // The sessions stay open until the end, or their registrations would be removed.
    let _sessions = connect_fleet(context, nsqds).await?;
    context.record(MEMORY_WORKLOAD, "MB", context.target.resident_megabytes()?);
    if context.is_selected(LOOKUP_WORKLOAD) {
        let usual = context.duration;
        if context.target.kind == TargetKind::Raftlookupd {
            context.duration = usual.max(CHECK_ROUND);
        }
        let paths = lookup_paths(1, "");
        context
            .measure_lookups(LOOKUP_WORKLOAD, http, &paths)
            .await?;
        context.duration = usual;
    }
    if context.is_selected(CHURN_WORKLOAD) {
        measure_lookups_during_churn(context, CHURN_WORKLOAD, follower, 1).await?;
    }
    let peak = context.target.peak_resident_megabytes()?;
    context.record(MEMORY_WORKLOAD, "peak MB", peak);
    if context.is_selected(CHURN_ALL_TOPICS_WORKLOAD) {
        let topics = REGISTRY_SIZE.topic_count();
        measure_lookups_during_churn(context, CHURN_ALL_TOPICS_WORKLOAD, follower, topics).await?;
    }
    if context.is_selected(PENDING_WORKLOAD) && context.target.replicas().len() > 1 {
        measure_pending_lookups(context, follower, nsqds).await?;
    }
    Ok(())
}

/// The responses that one nsqd has got.
#[derive(Default)]
pub(super) struct Responses {
    /// Temporarily refused.
    refused: u32,
    /// The times of all responses.
    latencies: Vec<Duration>,
}

impl Responses {
    /// Waits for a session to open, and records that time as the response to IDENTIFY. A lookupd that is slow to accept
    /// connections would otherwise seem to respond faster.
    pub(super) async fn open(
        &mut self,
        opening: impl Future<Output = Result<Session>>,
    ) -> Result<Session> {
        let dialed_at = Instant::now();
        let session = opening.await?;
        self.latencies.push(dialed_at.elapsed());
        Ok(session)
    }

    /// Sends a command, and records its response.
    pub(super) async fn send(&mut self, session: &mut Session, line: &str) -> Result<()> {
        let sent_at = Instant::now();
        self.refused += u32::from(session.command(line).await? == Outcome::Refused);
        self.latencies.push(sent_at.elapsed());
        Ok(())
    }
}

/// Records the responses of a whole fleet.
pub(super) fn record_responses(
    context: &mut ScenarioContext<'_>,
    workload: &str,
    responses: &[Responses],
) {
    let refused: u32 = responses.iter().map(|it| it.refused).sum();
    context.record(workload, "refused", refused.into());
    let (mut latencies, mut late) = (Latencies::new(), 0);
    for latency in responses.iter().flat_map(|it| &it.latencies) {
        latencies.record(*latency);
        late += u32::from(*latency > NSQD_TIMEOUT);
    }
    context.record(workload, "late", late.into());
    context.record_latencies(workload, &latencies);
}

/// Connects an nsqd and registers its names one by one, like nsqd.
async fn connect_nsqd(address: SocketAddr, number: usize) -> Result<(Session, Responses)> {
    let mut responses = Responses::default();
    let mut session = responses.open(open_session(address, number)).await?;
    for line in register_commands(REGISTRY_SIZE) {
        responses.send(&mut session, &line).await?;
    }
    Ok((session, responses))
}

/// Connects all nsqds at once, spread over the members. Returns when every member lists all nsqds, because refused
/// registrations take effect later.
async fn connect_fleet(context: &mut ScenarioContext<'_>, nsqds: usize) -> Result<Vec<Session>> {
    let started = Instant::now();
    let joins = (0..nsqds).map(|number| {
        let address = context.target.member_for(number).tcp;
        connect_nsqd(address, number)
    });
    let (sessions, responses): (_, Vec<Responses>) =
        load::try_join_all(joins).await?.into_iter().unzip();
    for member in context.target.replicas() {
        wait_until_listed(member.http, &last_topic_path(), nsqds).await?;
    }
    context.record_elapsed(CONNECT_WORKLOAD, "s", started);
    record_responses(context, CONNECT_WORKLOAD, &responses);
    Ok(sessions)
}

pub(super) async fn wait_until_listed(address: SocketAddr, path: &str, nsqds: usize) -> Result<()> {
    let what = format!("{address} to list {nsqds} nsqds");
    wait_for_lookup(&what, address, path, |count| count >= nsqds).await
}

/// Repeatedly connects one nsqd that registers all topics and disconnects, until the future is dropped. Its commands
/// are pipelined, so that it keeps its rate during the lookups.
async fn churn(address: SocketAddr, joins: &mut u32) -> Result<()> {
    let mut ticks = tokio::time::interval(CHURN_INTERVAL);
    loop {
        ticks.tick().await;
        let mut session = Session::open(address, "churn.example.org").await?;
        session.pipeline(register_commands(REGISTRY_SIZE)).await?;
        *joins += 1;
        ticks.tick().await;
    }
}

async fn measure_lookups_during_churn(
    context: &mut ScenarioContext<'_>,
    workload: &str,
    member: usize,
    topics: usize,
) -> Result<()> {
    let Member { tcp, http, .. } = context.target.members[member];
    let paths = lookup_paths(topics, "");
    let (started, mut joins) = (Instant::now(), 0);
    tokio::select! {
        measured = context.measure_lookups(workload, http, &paths) => measured?,
        failed = churn(tcp, &mut joins) => failed?,
    }
    let rate = f64::from(joins) / started.elapsed().as_secs_f64();
    context.record(workload, "joins/s", rate);
    Ok(())
}

/// Measures lookups at the only member left, which serves a new nsqd as pending.
async fn measure_pending_lookups(
    context: &mut ScenarioContext<'_>,
    survivor: usize,
    nsqds: usize,
) -> Result<()> {
    kill_others(context, survivor)?;
    let Member { tcp, http, .. } = context.target.members[survivor];
    let mut session = Session::open(tcp, "pending.example.org").await?;
    session.pipeline(register_commands(REGISTRY_SIZE)).await?;
    let path = lookup_path(&topic_name(0)) + STALE_PARAM;
    wait_until_listed(http, &path, nsqds + 1).await?;
    context
        .measure_lookups(PENDING_WORKLOAD, http, &[path])
        .await
}

/// Measures lookups at the only member left, to which the whole fleet has connected since.
pub(super) async fn run_all_pending(context: &mut ScenarioContext<'_>, nsqds: usize) -> Result<()> {
    let survivor = context.target.follower().await?;
    kill_others(context, survivor)?;
    let Member { tcp, http, .. } = context.target.members[survivor];
    let joins = (0..nsqds).map(|number| connect_nsqd(tcp, number));
    let _sessions = load::try_join_all(joins).await?;
    let path = lookup_path(&topic_name(0)) + STALE_PARAM;
    wait_until_listed(http, &path, nsqds).await?;
    context
        .measure_lookups(ALL_PENDING_WORKLOAD, http, &[path])
        .await
}

/// Connects all nsqds at once, each to one lookupd after the other, as nsqd does. Returns when all lookupds list them.
async fn connect_to_all(target: &Target, nsqds: usize) -> Result<(Vec<Session>, Vec<Responses>)> {
    let joins = (0..nsqds).map(|number| {
        let addresses: Vec<SocketAddr> = target.members.iter().map(|member| member.tcp).collect();
        async move {
            let mut sessions = Vec::new();
            for address in addresses {
                sessions.push(connect_nsqd(address, number).await?);
            }
            Ok(sessions)
        }
    });
    let sessions = load::try_join_all(joins).await?;
    for member in &target.members {
        wait_until_listed(member.http, &last_topic_path(), nsqds).await?;
    }
    Ok(sessions.into_iter().flatten().unzip())
}

/// Measures the start of a fleet as it is usually deployed.
pub(super) async fn run_all_connect(context: &mut ScenarioContext<'_>, nsqds: usize) -> Result<()> {
    let started = Instant::now();
    let (_sessions, responses) = connect_to_all(&context.target, nsqds).await?;
    context.record_elapsed(ALL_CONNECT_WORKLOAD, "s", started);
    record_responses(context, ALL_CONNECT_WORKLOAD, &responses);
    Ok(())
}

/// Measures how long the remaining lookupds list nsqds that stop while one lookupd is down.
pub(super) async fn run_stop(context: &mut ScenarioContext<'_>, nsqds: usize) -> Result<()> {
    let (sessions, _) = connect_to_all(&context.target, nsqds).await?;
    let [remaining @ .., dead] = &mut context.target.members[..] else {
        return Ok(());
    };
    if remaining.is_empty() {
        return Ok(());
    }
    dead.process.kill()?;
    tokio::time::sleep(AWAY_DELAY).await;
    let started = Instant::now();
    drop(sessions);
    for member in remaining {
        wait_for_lookup(
            "the nsqds to be unlisted",
            member.http,
            &last_topic_path(),
            |count| count == 0,
        )
        .await?;
    }
    context.record_elapsed(STOP_WORKLOAD, "s", started);
    Ok(())
}

/// Measures the lookups of another nsqd's topic while the members search for the stranded nsqds once a second.
pub(super) async fn run_stranded(context: &mut ScenarioContext<'_>, nsqds: usize) -> Result<()> {
    let [Member { tcp, http, .. }, .., Member { tcp: last, .. }] = context.target.members[..]
    else {
        return Ok(());
    };
    let mut sessions = Vec::new();
    for number in 0..nsqds {
        let mut session = open_session(last, number).await?;
        session.command("REGISTER stranded channel").await?;
        sessions.push(session);
    }
    wait_until_listed(http, &lookup_path("stranded"), nsqds).await?;
    let mut connected = open_session(tcp, nsqds).await?;
    connected.command("REGISTER connected channel").await?;
    let members = context.target.members.last_mut();
    members.map_or(Ok(()), |member| member.process.kill())?;
    tokio::time::sleep(AWAY_DELAY).await;
    let workers = LookupWorker::open(http, LOOKUP_CONNECTIONS, &[lookup_path("connected")]).await?;
    let lookups = schedule::run(workers, STRANDED_LOOKUP_RATE, context.duration).await?;
    context.record_latencies(STRANDED_WORKLOAD, &lookups.latencies);
    Ok(())
}

/// Opens a session of the nsqd with this number.
pub(super) async fn open_session(lookupd: SocketAddr, number: usize) -> Result<Session> {
    // Each nsqd has an address of its own, where the system has enough. Members do not visit nsqds that share one.
    let own = Ipv4Addr::from_bits(Ipv4Addr::LOCALHOST.to_bits() + number as u32);
    let source = if cfg!(target_os = "linux") {
        own
    } else {
        Ipv4Addr::LOCALHOST
    };
    // Its broadcast address is no name, which members would ask the name server for after each refused visit.
    Session::open_from(
        source,
        lookupd,
        &own.to_string(),
        &format!("nsqd-{number}.example.org"),
    )
    .await
}

/// A lookup of the topic that each nsqd registers last.
fn last_topic_path() -> String {
    lookup_path(&topic_name(REGISTRY_SIZE.topic_count() - 1)) + "&consistency=linearizable"
}

fn kill_others(context: &mut ScenarioContext<'_>, survivor: usize) -> Result<()> {
    for (position, member) in context.target.members.iter_mut().enumerate() {
        if position != survivor {
            member.process.kill()?;
        }
    }
    Ok(())
}
