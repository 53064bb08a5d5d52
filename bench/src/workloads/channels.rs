//! Measures a fleet with declared channels: the commands that visit every nsqd, and lookups while the member looks for
//! gaps.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use serde_json::json;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use super::ScenarioContext;
use super::commands::run_command;
use super::registry::wait_for_lookup;
use super::workers::lookup_path;
use crate::clients::http::fetch_once;
use crate::clients::v1::Session;
use crate::error::{Error, Result};
use crate::load;

const SCRAPE_WORKLOAD: &str = "channels-scrape";
const QUEUES_WORKLOAD: &str = "channels-queues";
const APPLY_WORKLOAD: &str = "channels-apply";
pub(super) const WORKLOADS: [&str; 3] = [SCRAPE_WORKLOAD, QUEUES_WORKLOAD, APPLY_WORKLOAD];

const TOPIC: &str = "orders";
const CHANNELS: usize = 100;
const HANGING_NSQDS: usize = 10;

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
    let file = declaration(CHANNELS)?;
    let declared = run_command(context, http, &["apply", &file.to_string_lossy()]).await?;
    declared.expect_len("/declared", CHANNELS)?;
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
        let file = declaration(CHANNELS + 1)?;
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

fn channel_names(count: usize) -> impl Iterator<Item = String> {
    (0..count).map(|number| format!("channel-{number}"))
}

fn declaration(channels: usize) -> Result<tempfile::TempPath> {
    let content =
        json!({"set": "bench", "topics": {TOPIC: Vec::from_iter(channel_names(channels))}});
    let file = tempfile::NamedTempFile::new().map_err(Error::io("create a file"))?;
    std::fs::write(&file, content.to_string()).map_err(Error::io("write a file"))?;
    Ok(file.into_temp_path())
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
    let (stats, mut sessions, mut wave) = (stats_body(), Vec::new(), Vec::new());
    for (number, tcp_port) in (0..nsqds).zip(1..=u16::MAX) {
        let mut http_port = tcp_port;
        if is_visited {
            let listener = TcpListener::bind("127.0.0.1:0")
                .await
                .map_err(Error::io("listen"))?;
            http_port = listener.local_addr().map_err(Error::io("listen"))?.port();
            // The last ones hang, which is the worst case.
            let stats = (number + HANGING_NSQDS < nsqds).then(|| stats.clone());
            servers.spawn(serve_nsqd(listener, tcp_port, stats));
        }
        let member = context.target.member_for(number).tcp;
        wave.push(async move {
            let mut session =
                Session::open_with_ports(member, "127.0.0.1", tcp_port, http_port).await?;
            let lines = Vec::from_iter(
                channel_names(CHANNELS).map(|channel| format!("REGISTER {TOPIC} {channel}")),
            );
            session.pipeline(lines.into_iter()).await?;
            Ok(session)
        });
        if wave.len() == NSQDS_PER_WAVE || number + 1 == nsqds {
            sessions.extend(load::try_join_all(std::mem::take(&mut wave)).await?);
        }
    }
    Ok(sessions)
}

/// The response to /stats, with the fields of nsqd 1.3.0.
fn stats_body() -> Bytes {
    let channel = |name| {
        json!({
            "channel_name": name, "depth": 10, "backend_depth": 0, "in_flight_count": 1, "deferred_count": 0,
            "message_count": 1000, "requeue_count": 0, "timeout_count": 0, "client_count": 1, "clients": null,
            "paused": false, "e2e_processing_latency": {"count": 0, "percentiles": null},
        })
    };
    let channels = Vec::from_iter(channel_names(CHANNELS).map(channel));
    json!({"topics": [{"topic_name": TOPIC, "depth": 0, "channels": channels}]})
        .to_string()
        .into()
}

/// Imitates the HTTP interface of an nsqd. Without `stats`, it never responds.
async fn serve_nsqd(listener: TcpListener, tcp_port: u16, stats: Option<Bytes>) {
    let Some(stats) = stats else {
        return std::future::pending().await;
    };
    let info = json!({"version": "1.3.0", "broadcast_address": "127.0.0.1", "tcp_port": tcp_port});
    let info = Bytes::from(info.to_string());
    while let Ok((stream, _)) = listener.accept().await {
        let (info, stats) = (info.clone(), stats.clone());
        let respond = service_fn(move |request: Request<Incoming>| {
            let body = match request.uri().path() {
                "/info" => info.clone(),
                "/stats" => stats.clone(),
                _ => Bytes::new(),
            };
            std::future::ready(Ok::<_, Infallible>(Response::new(Full::new(body))))
        });
        tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), respond));
    }
}
