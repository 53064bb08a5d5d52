//! Measures commands and routes at a site that has very many of one thing. Work that is repeated for each of them shows
//! in the time, and in its growth between the two sizes.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hyper::Method;
use serde_json::{Map, Value, json};
use tokio::sync::Notify;
use tokio::task::JoinSet;

use super::commands::{declaration, declare, run_command, run_text_command};
use super::fleet::wait_until_listed;
use super::imitated_nsqd::HttpServer;
use super::workers::{LookupWorker, channel_name, lookup_path, topic_name};
use super::{RegistrySize, ScenarioContext, site};
use crate::clients::http::fetch_once;
use crate::clients::v1::Session;
use crate::error::{Error, Result};
use crate::load;
use crate::targets::{Relay, Target, TargetKind};

const PRUNE_WORKLOAD: &str = "wide-prune";
const UPDATE_WORKLOAD: &str = "wide-update";
const DECLARED_WORKLOAD: &str = "wide-declared";
const IMPORT_WORKLOAD: &str = "wide-import";
const DEBUG_WORKLOAD: &str = "wide-debug";

/// The round trip between a distant command and the cluster.
const ROUND_TRIP: Duration = Duration::from_millis(20);

/// nsqd responds to a new list of lookupds first, and connects a moment later.
const CONNECT_DELAY: Duration = Duration::from_millis(2);

/// What a site has many of.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Dimension {
    /// Declared channels that are withdrawn.
    Channels,
    /// nsqds that lack a member.
    Nsqds,
    /// Topics that a command reads.
    Topics,
    /// nsqds that each have a channel of their own.
    Sidecars,
}

impl Dimension {
    pub(super) const ALL: [Self; 4] = [Self::Channels, Self::Nsqds, Self::Topics, Self::Sidecars];

    pub(super) fn count(self, size: RegistrySize) -> usize {
        let small = match self {
            Self::Channels => 200,
            Self::Nsqds => 40,
            Self::Topics => 5_000,
            // Ten times as many already need 9,000 connections to three members.
            Self::Sidecars => 300,
        };
        match size {
            RegistrySize::Small => small,
            RegistrySize::Large => 10 * small,
        }
    }

    pub(super) fn workloads(self, kind: TargetKind) -> Vec<&'static str> {
        match (self, kind) {
            (Self::Channels, TargetKind::Raftlookupd) => vec![PRUNE_WORKLOAD],
            (Self::Nsqds, TargetKind::Raftlookupd) => vec![UPDATE_WORKLOAD],
            (Self::Topics, TargetKind::Raftlookupd) => vec![DECLARED_WORKLOAD, IMPORT_WORKLOAD],
            (Self::Sidecars, _) if kind.is_lookupd() => vec![DEBUG_WORKLOAD],
            _ => Vec::new(),
        }
    }

    pub(super) async fn run(self, context: &mut ScenarioContext<'_>, count: usize) -> Result<()> {
        let http = context.target.members[context.target.follower().await?].http;
        match self {
            Self::Channels => measure_prune(context, http, count).await,
            Self::Nsqds => measure_update(context, http, count).await,
            Self::Topics => measure_names(context, http, count).await,
            Self::Sidecars => measure_debug(context, http, count).await,
        }
    }
}

fn start_relay(member: SocketAddr) -> Result<Relay> {
    Relay::start((Ipv4Addr::LOCALHOST, 0).into(), member, ROUND_TRIP / 2)
}

/// Withdraws all channels but one of each topic. The nsqds still have them, so the command has to warn of each.
async fn measure_prune(
    context: &mut ScenarioContext<'_>,
    http: SocketAddr,
    withdrawn: usize,
) -> Result<()> {
    const NSQDS: usize = 20;
    const TOPICS: usize = 10;
    let channels = 1 + withdrawn / TOPICS;
    let names = |_| (0..channels).map(channel_name).collect();
    let _sessions = site::connect_with(&context.target, NSQDS, TOPICS, names).await?;
    let topics: Vec<_> = (0..TOPICS).map(topic_name).collect();
    declare(context, &topics, channels).await?;
    let (file, relay) = (declaration(&topics, 1)?, start_relay(http)?);
    let args = ["apply", &file.to_string_lossy(), "--prune"];
    let run = run_command(context, relay.address, &args).await?;
    run.expect_len("/withdrawn", withdrawn)?;
    run.expect_text(&format!("remains on {NSQDS} nsqds"), withdrawn)?;
    run.record(context, PRUNE_WORKLOAD);
    Ok(())
}

/// Adds the last member to nsqds that know all the others.
async fn measure_update(
    context: &mut ScenarioContext<'_>,
    http: SocketAddr,
    nsqds: usize,
) -> Result<()> {
    // An nsqd that lacks the only member is not registered anywhere.
    if context.target.members.len() == 1 {
        return Ok(());
    }
    let (mut servers, mut fleet) = (JoinSet::new(), Vec::new());
    for tcp_port in (1..=u16::MAX).take(nsqds) {
        fleet.push(prepare_nsqd(&context.target, tcp_port, &mut servers).await?);
    }
    let measure = async {
        wait_until_listed(http, &lookup_path(&topic_name(0)), nsqds).await?;
        // The first run in a new cluster also waits for the members' addresses.
        run_command(context, http, &["nsqds", "update"]).await?;
        let run = run_command(context, http, &["nsqds", "update", "--yes"]).await?;
        run.expect_text("updated ", nsqds)?;
        Ok(run)
    };
    let (_sessions, run) = tokio::try_join!(load::try_join_all(fleet), measure)?;
    run.record(context, UPDATE_WORKLOAD);
    Ok(())
}

/// Starts the HTTP server of an nsqd. The returned future connects it to the members, but to the last one only after its
/// list of lookupds has been replaced.
async fn prepare_nsqd(
    target: &Target,
    tcp_port: u16,
    servers: &mut JoinSet<()>,
) -> Result<impl Future<Output = Result<Vec<Session>>> + use<>> {
    let members: Vec<_> = target.members.iter().map(|member| member.tcp).collect();
    let known = members.len() - 1;
    let list = Bytes::from(json!(members[..known]).to_string());
    let server = HttpServer::bind(tcp_port).await?;
    let http_port = server.port;
    let replaced = Arc::new(Notify::new());
    let notifier = replaced.clone();
    servers.spawn(server.serve(move |request| {
        if request.method() == Method::PUT {
            notifier.notify_one();
        }
        match request.uri().path() {
            "/config/nsqlookupd_tcp_addresses" => list.clone(),
            _ => Bytes::new(),
        }
    }));
    Ok(async move {
        let mut sessions = Vec::new();
        for member in members {
            if sessions.len() == known {
                replaced.notified().await;
                tokio::time::sleep(CONNECT_DELAY).await;
            }
            let mut session =
                Session::open_with_ports(member, "127.0.0.1", tcp_port, http_port).await?;
            session
                .command(&format!("REGISTER {} {}", topic_name(0), channel_name(0)))
                .await?;
            sessions.push(session);
        }
        Ok(sessions)
    })
}

/// Runs the commands that read all names of the cluster.
async fn measure_names(
    context: &mut ScenarioContext<'_>,
    http: SocketAddr,
    topics: usize,
) -> Result<()> {
    let channel = channel_name(0);
    let _sessions =
        site::connect_with(&context.target, 1, topics, |_| vec![channel.clone()]).await?;
    let relay = start_relay(http)?;
    if context.is_selected(DECLARED_WORKLOAD) {
        let run =
            run_text_command(context, relay.address, &["topics", "--output=declared"]).await?;
        run.expect_text(&channel, topics)?;
        run.record(context, DECLARED_WORKLOAD);
    }
    if context.is_selected(IMPORT_WORKLOAD) {
        // A backup is read at once, so the time is that of reading the cluster.
        let dir = tempfile::tempdir().map_err(Error::io("create a directory"))?;
        let backup = dir.path().join("backup").display().to_string();
        run_text_command(context, http, &["backup", &backup]).await?;
        let args = ["import", "--dry-run", "--from-backup", &backup];
        let run = run_text_command(context, relay.address, &args).await?;
        run.expect_text(&format!("topics {topics}, channels {topics}"), 1)?;
        run.record(context, IMPORT_WORKLOAD);
    }
    Ok(())
}

/// Requests /debug on one connection, so that the latency is the time of one response.
async fn measure_debug(
    context: &mut ScenarioContext<'_>,
    http: SocketAddr,
    nsqds: usize,
) -> Result<()> {
    let channels = |number| vec![format!("sidecar-{number}#ephemeral"), channel_name(0)];
    let _sessions = site::connect_with(&context.target, nsqds, 1, channels).await?;
    let (_, body) = fetch_once(http, "/debug").await?;
    let keys = serde_json::from_slice::<Map<String, Value>>(&body).map_or(0, |map| map.len());
    // The other keys are for the shared channel, the topic and the clients.
    if keys != nsqds + 3 {
        return Err(Error::UnexpectedResponse(format!(
            "/debug has {keys} keys for {nsqds} nsqds"
        )));
    }
    let workers = LookupWorker::open(http, 1, &["/debug".into()]).await?;
    context.measure(DEBUG_WORKLOAD, workers).await.map(drop)
}
