//! Measures the start of a real nsqd with many channels. nsqd registers the channels one by one at each of its lookupds
//! in turn, so the start multiplies the latency of a registration.

use std::path::Path;
use std::time::Instant;

use serde::Deserialize;
use serde_json::json;

use super::ScenarioContext;
use super::registry::count_producers;
use super::workers::{lookup_path, topic_name};
use crate::clients::http::{fetch_once, post_request, send_once};
use crate::error::Result;
use crate::targets::wait_until;

pub(super) const WORKLOAD: &str = "nsqd-start";

const CHANNEL_COUNT: usize = 1000;

/// The response to /channels.
#[derive(Debug, Deserialize)]
struct ChannelsResponse {
    channels: Vec<String>,
}

/// Measures the time until all channels are listed, and until a topic that is created at that moment is listed too. The
/// new topic is queued behind the registrations at the other members.
pub(super) async fn run(context: &mut ScenarioContext<'_>, program: &Path) -> Result<()> {
    let address = context.target.members[context.target.follower().await?].http;
    let channels: Vec<_> = (0..CHANNEL_COUNT)
        .map(|number| json!({"name": format!("channel-{number}")}))
        .collect();
    let metadata = json!({"topics": [{"name": topic_name(0), "channels": channels}]});
    let started = Instant::now();
    let (_process, nsqd) = context.target.start_nsqd(program, &metadata.to_string())?;
    let path = format!("/channels?topic={}", topic_name(0));
    wait_until("all channels to be listed", || async {
        let (_, body) = fetch_once(address, &path).await.unwrap_or_default();
        serde_json::from_slice::<ChannelsResponse>(&body)
            .is_ok_and(|list| list.channels.len() == CHANNEL_COUNT)
    })
    .await?;
    context.record(WORKLOAD, "listed s", started.elapsed().as_secs_f64());
    send_once(
        nsqd,
        &post_request(&format!("/topic/create?topic={}", topic_name(1))),
    )
    .await?;
    let path = lookup_path(&topic_name(1));
    wait_until("a new topic to be listed", || async {
        let response = fetch_once(address, &path).await;
        response.is_ok_and(|(_, body)| count_producers(&body) == 1)
    })
    .await?;
    context.record(WORKLOAD, "next topic s", started.elapsed().as_secs_f64());
    Ok(())
}
