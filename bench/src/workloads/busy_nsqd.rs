//! Measures a real nsqd whose consumers each have an ephemeral channel. nsqd reports all changes through one queue, so
//! a new topic is listed only after the channels before it.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use serde::Deserialize;

use super::ScenarioContext;
use super::registry::wait_for_lookup;
use super::workers::lookup_path;
use crate::clients::http::{fetch_once, post_once};
use crate::clients::v2::Client;
use crate::error::Result;
use crate::targets::wait_for;

const CROWD_WORKLOAD: &str = "nsqd-crowd";
const VISITORS_WORKLOAD: &str = "nsqd-visitors";
pub(super) const WORKLOADS: [&str; 2] = [VISITORS_WORKLOAD, CROWD_WORKLOAD];

/// The number of consumers that connect at once.
const CROWD_SIZE: usize = 1_000;

/// For 20 seconds, 100 consumers arrive each second, and each stays for a second.
const VISITOR_COUNT: usize = 2_000;
const VISITOR_INTERVAL: Duration = Duration::from_millis(10);
const CONCURRENT_VISITORS: usize = 100;

/// nsqd's response to /info.
#[derive(Deserialize)]
struct InfoResponse {
    tcp_port: u16,
}

pub(super) async fn run(context: &mut ScenarioContext<'_>, program: &Path) -> Result<()> {
    let (_process, http) = context.target.start_nsqd(program, r#"{"topics":[]}"#)?;
    let info: InfoResponse = wait_for("the nsqd to start", || async {
        let (_, body) = fetch_once(http, "/info").await.ok()?;
        serde_json::from_slice(&body).ok()
    })
    .await?;
    let tcp = SocketAddr::new(http.ip(), info.tcp_port);
    create_topic(context, http, "chat").await?;
    let mut consumers = VecDeque::new();
    if context.is_selected(VISITORS_WORKLOAD) {
        let mut arrivals = tokio::time::interval(VISITOR_INTERVAL);
        for number in 0..VISITOR_COUNT {
            arrivals.tick().await;
            consumers.push_front(subscribe(tcp, number).await?);
            consumers.truncate(CONCURRENT_VISITORS);
        }
        let started = Instant::now();
        create_topic(context, http, VISITORS_WORKLOAD).await?;
        context.record_elapsed(VISITORS_WORKLOAD, "s", started);
    }
    if context.is_selected(CROWD_WORKLOAD) {
        for number in 0..CROWD_SIZE {
            consumers.push_front(subscribe(tcp, VISITOR_COUNT + number).await?);
        }
        let started = Instant::now();
        create_topic(context, http, CROWD_WORKLOAD).await?;
        context.record_elapsed(CROWD_WORKLOAD, "s", started);
    }
    Ok(())
}

/// Connects a consumer with an ephemeral channel of its own.
async fn subscribe(nsqd: SocketAddr, number: usize) -> Result<Client> {
    Client::subscribe(nsqd, "chat", &format!("visitor-{number}#ephemeral")).await
}

/// Creates a topic at the nsqd, and waits until every member lists it.
async fn create_topic(context: &ScenarioContext<'_>, nsqd: SocketAddr, topic: &str) -> Result<()> {
    post_once(nsqd, &format!("/topic/create?topic={topic}")).await?;
    for member in &context.target.members {
        wait_for_lookup(
            "a new topic to be listed",
            member.http,
            &lookup_path(topic),
            |count| count == 1,
        )
        .await?;
    }
    Ok(())
}
