//! Measures a fleet: an nsqd on every application host, so that each topic has very many producers.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use super::Stage;
use super::registry::{Size, producers, registrations};
use super::workers::{Asking, STALE, lookup_path, topic};
use crate::clients::http::fetch_once;
use crate::clients::v1::Session;
use crate::error::Result;
use crate::load::{self, Done};
use crate::targets::{Kind, Member, wait_until};

const CONNECT: &str = "fleet-connect";
const MEMORY: &str = "fleet-memory";
const LOOKUP: &str = "fleet-lookup";
const CHURN: &str = "fleet-churn";
const CHURN_EVERY: &str = "fleet-churn-every";
const PENDING: &str = "fleet-pending";

/// Number of connections that send lookups.
const CONNECTIONS: usize = 8;

/// Each nsqd has the topics and channels of a small registry.
const SIZE: Size = Size::Small;

/// The time between a connect and a disconnect, which gives 20 of each per second.
const CHURN_INTERVAL: Duration = Duration::from_millis(25);

/// Returns the workloads that are possible with a program, in the order in which they run.
pub(super) fn workloads(kind: Kind) -> Vec<&'static str> {
    match kind {
        Kind::Raftlookupd => vec![CONNECT, LOOKUP, CHURN, MEMORY, CHURN_EVERY, PENDING],
        Kind::Nsqlookupd => vec![CONNECT, LOOKUP, CHURN, MEMORY, CHURN_EVERY],
        Kind::Floor => vec![LOOKUP],
        Kind::Etcd => Vec::new(),
    }
}

pub(super) async fn run(stage: &mut Stage<'_>, nsqds: usize) -> Result<()> {
    let follower = stage.target.follower().await?;
    let http = stage.target.members[follower].http;
    if stage.target.kind == Kind::Floor {
        let path = format!("/lookup?nsqds={nsqds}");
        let workers = Asking::open(http, CONNECTIONS, [path].into_iter(), false).await?;
        return stage.measure(LOOKUP, workers).await.map(drop);
    }
    // The sessions stay open until the end, or their registrations would be removed.
    let _sessions = connect(stage, nsqds).await?;
    stage.note(MEMORY, "MB", stage.target.megabytes()?);
    if stage.wants(LOOKUP) {
        look_up(stage, LOOKUP, http, 1).await?;
    }
    if stage.wants(CHURN) {
        look_up_during_churn(stage, CHURN, follower, 1).await?;
    }
    stage.note(MEMORY, "peak MB", stage.target.peak_megabytes()?);
    if stage.wants(CHURN_EVERY) {
        look_up_during_churn(stage, CHURN_EVERY, follower, SIZE.topics()).await?;
    }
    if stage.wants(PENDING) && stage.target.members.len() > 1 {
        look_up_pending(stage, follower, nsqds).await?;
    }
    Ok(())
}

/// Connects an nsqd and registers its names one by one, like nsqd. Also returns how many registrations were temporarily
/// refused.
async fn join(address: SocketAddr, host: String) -> Result<(Session, usize)> {
    let mut session = Session::open(address, &host).await?;
    let mut refused = 0;
    for line in registrations(SIZE) {
        refused += usize::from(session.command(&line).await? == Done::Refused);
    }
    Ok((session, refused))
}

/// Connects all nsqds at once, spread over the members. Returns when every member lists all nsqds, because refused
/// registrations take effect later.
async fn connect(stage: &mut Stage<'_>, nsqds: usize) -> Result<Vec<Session>> {
    let began = Instant::now();
    let joins = (0..nsqds).map(|number| {
        let address = stage.target.member_for(number).tcp;
        join(address, format!("nsqd-{number}.example.org"))
    });
    let (sessions, refused): (_, Vec<usize>) = load::together(joins).await?.into_iter().unzip();
    let path = lookup_path(&topic(SIZE.topics() - 1)) + "&consistency=linearizable";
    for member in &stage.target.members {
        wait_until_listed(member.http, &path, nsqds).await?;
    }
    stage.note(CONNECT, "s", began.elapsed().as_secs_f64());
    stage.note(CONNECT, "refused", refused.iter().sum::<usize>() as f64);
    Ok(sessions)
}

async fn wait_until_listed(address: SocketAddr, path: &str, nsqds: usize) -> Result<()> {
    wait_until(&format!("{address} to list {nsqds} nsqds"), || async {
        let response = fetch_once(address, path).await;
        response.is_ok_and(|(_, body)| producers(&body) >= nsqds)
    })
    .await
}

/// Repeatedly connects one nsqd that registers all topics and disconnects, until the future is dropped. Its commands
/// are pipelined, so that it keeps its rate during the lookups.
async fn churn(address: SocketAddr, joins: &mut u32) -> Result<()> {
    let mut ticks = tokio::time::interval(CHURN_INTERVAL);
    loop {
        ticks.tick().await;
        let mut session = Session::open(address, "churn.example.org").await?;
        session.pipeline(registrations(SIZE)).await?;
        *joins += 1;
        ticks.tick().await;
    }
}

async fn look_up_during_churn(
    stage: &mut Stage<'_>,
    workload: &str,
    member: usize,
    topics: usize,
) -> Result<()> {
    let Member { tcp, http, .. } = stage.target.members[member];
    let (began, mut joins) = (Instant::now(), 0);
    tokio::select! {
        measured = look_up(stage, workload, http, topics) => measured?,
        failed = churn(tcp, &mut joins) => failed?,
    }
    let rate = f64::from(joins) / began.elapsed().as_secs_f64();
    stage.note(workload, "joins/s", rate);
    Ok(())
}

/// Measures lookups of the first `topics` topics.
async fn look_up(
    stage: &mut Stage<'_>,
    workload: &str,
    address: SocketAddr,
    topics: usize,
) -> Result<()> {
    let paths = (0..topics).map(|number| lookup_path(&topic(number)));
    let workers = Asking::open(address, CONNECTIONS, paths, false).await?;
    stage.measure(workload, workers).await.map(drop)
}

/// Measures lookups at the only member left, which serves a new nsqd as pending.
async fn look_up_pending(stage: &mut Stage<'_>, survivor: usize, nsqds: usize) -> Result<()> {
    for (position, member) in stage.target.members.iter_mut().enumerate() {
        if position != survivor {
            member.process.kill()?;
        }
    }
    let member = &stage.target.members[survivor];
    let mut session = Session::open(member.tcp, "pending.example.org").await?;
    session.pipeline(registrations(SIZE)).await?;
    let path = lookup_path(&topic(0)) + STALE;
    wait_until_listed(member.http, &path, nsqds + 1).await?;
    let workers = Asking::open(member.http, CONNECTIONS, [path].into_iter(), true).await?;
    stage.measure(PENDING, workers).await.map(drop)
}
