//! Measures a fleet with declared channels: the commands that visit every nsqd, and lookups while the member looks for
//! gaps.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use tokio::task::JoinSet;

use super::ScenarioContext;
use super::commands::{declaration, declare, run_command};
use super::imitated_nsqd::{HANGING_NSQDS, HttpServer, is_hanging, stats_body};
use super::registry::wait_for_lookup;
use super::workers::{channel_name, lookup_path};
use crate::clients::http::fetch_once;
use crate::clients::v1::{Session, refusing_port};
use crate::error::Result;
use crate::load;

const SCRAPE_WORKLOAD: &str = "channels-scrape";
const QUEUES_WORKLOAD: &str = "channels-queues";
const APPLY_WORKLOAD: &str = "channels-apply";
pub(super) const WORKLOADS: [&str; 3] = [SCRAPE_WORKLOAD, QUEUES_WORKLOAD, APPLY_WORKLOAD];

const TOPIC: &str = "orders";
const CHANNELS: usize = 100;

/// More nsqds at once would exceed the members' limit of undecided changes.
const NSQDS_PER_WAVE: usize = 100;

/// Fifteen times as often as is usual for Prometheus.
const SCRAPE_INTERVAL: Duration = Duration::from_secs(1);

pub(super) async fn run(context: &mut ScenarioContext<'_>, nsqds: usize) -> Result<()> {
    let http = context.target.members[context.target.follower().await?].http;
    let mut servers = JoinSet::new();
    let _sessions = connect_fleet(context, nsqds, &mut servers).await?;
    let path = lookup_path(TOPIC);
    wait_for_lookup("the whole fleet", http, &path, |count| count == nsqds).await?;
    declare(context, &[TOPIC.into()], CHANNELS).await?;
    if context.is_selected(SCRAPE_WORKLOAD) {
        let paths = [path];
        tokio::select! {
            measured = context.measure_lookups(SCRAPE_WORKLOAD, http, &paths) => measured?,
            failed = scrape(http) => failed?,
        }
    }
    let hanging = HANGING_NSQDS.min(nsqds);
    if context.is_selected(QUEUES_WORKLOAD) {
        let run = run_command(context, http, &["queues"]).await?;
        run.expect_len("/failed", hanging)?;
        run.record(context, QUEUES_WORKLOAD);
    }
    if context.is_selected(APPLY_WORKLOAD) {
        let file = declaration(&[TOPIC.into()], CHANNELS + 1)?;
        let run = run_command(
            context,
            http,
            &["apply", &file.to_string_lossy(), "--on-nsqds"],
        )
        .await?;
        run.expect_len("/nsqds/changed", nsqds - hanging)?;
        run.record(context, APPLY_WORKLOAD);
    }
    Ok(())
}

async fn scrape(address: SocketAddr) -> Result<()> {
    loop {
        fetch_once(address, "/metrics").await?;
        tokio::time::sleep(SCRAPE_INTERVAL).await;
    }
}

/// Connects the nsqds. They get HTTP servers only if a command will visit them, because each takes another file.
async fn connect_fleet(
    context: &ScenarioContext<'_>,
    nsqds: usize,
    servers: &mut JoinSet<()>,
) -> Result<Vec<Session>> {
    let is_visited = context.is_selected(QUEUES_WORKLOAD) || context.is_selected(APPLY_WORKLOAD);
    let stats = stats_body(TOPIC, 0..CHANNELS);
    let mut sessions = Vec::new();
    let mut wave = Vec::new();
    for (number, tcp_port) in (0..nsqds).zip(1..=u16::MAX) {
        let mut http_port = refusing_port().await?;
        if is_visited {
            let server = HttpServer::bind(tcp_port).await?;
            http_port = server.port;
            if is_hanging(number, nsqds) {
                servers.spawn(server.hang());
            } else {
                let stats = stats.clone();
                servers.spawn(server.serve(move |request| match request.uri().path() {
                    "/stats" => stats.clone(),
                    _ => Bytes::new(),
                }));
            }
        }
        let member = context.target.member_for(number).tcp;
        wave.push(async move {
            let mut session =
                Session::open_with_ports(member, "127.0.0.1", tcp_port, http_port).await?;
            let lines =
                (0..CHANNELS).map(|channel| format!("REGISTER {TOPIC} {}", channel_name(channel)));
            session.pipeline(lines).await?;
            Ok(session)
        });
        if wave.len() == NSQDS_PER_WAVE || number + 1 == nsqds {
            sessions.extend(load::try_join_all(std::mem::take(&mut wave)).await?);
        }
    }
    Ok(sessions)
}
