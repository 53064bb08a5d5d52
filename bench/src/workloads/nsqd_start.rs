//! Measures the start of a real nsqd with many channels. nsqd registers the channels one by one at each of its lookupds
//! in turn, so the start multiplies the latency of a registration.

use std::path::Path;
use std::time::Instant;

use serde::Deserialize;
use serde_json::json;

use super::Stage;
use super::registry::producers;
use super::workers::{lookup_path, topic};
use crate::clients::http::{fetch_once, post, send_once};
use crate::error::Result;
use crate::targets::wait_until;

pub(super) const WORKLOAD: &str = "nsqd-start";

const CHANNELS: usize = 1000;

/// The response to /channels.
#[derive(Debug, Deserialize)]
struct Channels {
    channels: Vec<String>,
}

/// Measures the time until all channels are listed, and until a topic that is created at that moment is listed too. The
/// new topic is queued behind the registrations at the other members.
pub(super) async fn run(stage: &mut Stage<'_>, program: &Path) -> Result<()> {
    let address = stage.target.members[stage.target.follower().await?].http;
    let channels: Vec<_> = (0..CHANNELS)
        .map(|number| json!({"name": format!("channel-{number}")}))
        .collect();
    let metadata = json!({"topics": [{"name": topic(0), "channels": channels}]});
    let began = Instant::now();
    let (_process, nsqd) = stage.target.start_nsqd(program, &metadata.to_string())?;
    let path = format!("/channels?topic={}", topic(0));
    wait_until("all channels to be listed", || async {
        let (_, body) = fetch_once(address, &path).await.unwrap_or_default();
        serde_json::from_slice::<Channels>(&body).is_ok_and(|list| list.channels.len() == CHANNELS)
    })
    .await?;
    stage.note(WORKLOAD, "listed s", began.elapsed().as_secs_f64());
    send_once(nsqd, &post(&format!("/topic/create?topic={}", topic(1)))).await?;
    let path = lookup_path(&topic(1));
    wait_until("a new topic to be listed", || async {
        let response = fetch_once(address, &path).await;
        response.is_ok_and(|(_, body)| producers(&body) == 1)
    })
    .await?;
    stage.note(WORKLOAD, "next topic s", began.elapsed().as_secs_f64());
    Ok(())
}
