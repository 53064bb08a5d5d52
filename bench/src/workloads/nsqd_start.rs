//! Measures the start of a real nsqd with many channels. nsqd registers the channels one by one at each of its lookupds
//! in turn, so the start multiplies the latency of a registration.

use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use serde::Deserialize;
use serde_json::json;

use super::ScenarioContext;
use super::registry::wait_for_lookup;
use super::workers::{lookup_path, topic_name};
use crate::clients::http::{fetch_once, post_once};
use crate::error::Result;
use crate::targets::wait_until;

const START_WORKLOAD: &str = "nsqd-start";
const RESTART_WORKLOAD: &str = "nsqd-restart";
pub(super) const WORKLOADS: [&str; 2] = [START_WORKLOAD, RESTART_WORKLOAD];

/// Each probe adds a topic that the nsqd has to register, so probes must be rare.
const PROBE_INTERVAL: Duration = Duration::from_millis(100);

const CHANNEL_COUNT: usize = 1000;

/// The response to /channels.
#[derive(Debug, Deserialize)]
struct ChannelsResponse {
    channels: Vec<String>,
}

/// Measures the time until all channels are listed, and until a topic that is created at that moment is listed too. The
/// new topic is queued behind the registrations at the other members. Then restarts the nsqd, and measures the time
/// until a new topic gets its channels.
pub(super) async fn run(context: &mut ScenarioContext<'_>, program: &Path) -> Result<()> {
    let address = context.target.members[context.target.follower().await?].http;
    let channels: Vec<_> = (0..CHANNEL_COUNT)
        .map(|number| json!({"name": format!("channel-{number}")}))
        .collect();
    let metadata = json!({"topics": [{"name": topic_name(0), "channels": channels}]});
    let started = Instant::now();
    let (mut process, nsqd) = context.target.start_nsqd(program, &metadata.to_string())?;
    let path = format!("/channels?topic={}", topic_name(0));
    wait_until("all channels to be listed", || async {
        let (_, body) = fetch_once(address, &path).await.unwrap_or_default();
        serde_json::from_slice::<ChannelsResponse>(&body)
            .is_ok_and(|list| list.channels.len() == CHANNEL_COUNT)
    })
    .await?;
    context.record_elapsed(START_WORKLOAD, "listed s", started);
    post_once(nsqd, &format!("/topic/create?topic={}", topic_name(1))).await?;
    let path = lookup_path(&topic_name(1));
    let what = "a new topic to be listed";
    wait_for_lookup(what, address, &path, |count| count == 1).await?;
    context.record_elapsed(START_WORKLOAD, "next topic s", started);
    if context.is_selected(RESTART_WORKLOAD) {
        process.kill()?;
        let what = "the nsqd to be unlisted";
        wait_for_lookup(what, address, &path, |count| count == 0).await?;
        let started = Instant::now();
        let (_process, nsqd) = context.target.start_nsqd(program, &metadata.to_string())?;
        wait_until("a new topic to get its channel", || async {
            let topic = format!("probe-{}", started.elapsed().as_millis());
            let has_channel = probe(address, nsqd, &topic).await.unwrap_or(false);
            if !has_channel {
                tokio::time::sleep(PROBE_INTERVAL).await;
            }
            has_channel
        })
        .await?;
        context.record_elapsed(RESTART_WORKLOAD, "s", started);
    }
    Ok(())
}

/// Returns whether the nsqd creates a new topic with the channel that its lookupds know.
async fn probe(lookupd: SocketAddr, nsqd: SocketAddr, topic: &str) -> Result<bool> {
    let declare = format!("/channel/create?topic={topic}&channel=known");
    post_once(lookupd, &declare).await?;
    post_once(nsqd, &format!("/topic/create?topic={topic}")).await?;
    let (_, stats) = fetch_once(nsqd, &format!("/stats?format=json&topic={topic}")).await?;
    Ok(String::from_utf8_lossy(&stats).contains(r#""channel_name":"known""#))
}
