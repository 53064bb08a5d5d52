//! Runs `raftlookupd events`: prints the history of the registry, and polls for new events.

use std::time::Duration;

use crate::api::History;
use crate::commands::endpoints::{ClusterClient, parse};
use crate::commands::output::{Output, Pipe, note, pretty_json, utc, write_stdout};
use crate::commands::registry::Events;
use crate::error::Failed;

/// Interval between requests for new events.
const INTERVAL: Duration = Duration::from_secs(1);

/// Prints events, one per line. With `--follow`, it keeps polling, and retries while no endpoint responds.
pub(super) async fn follow(
    client: &ClusterClient,
    output: Output,
    which: &Events,
) -> Result<(), Failed> {
    let mut next = ask(client, output, which, which.since.as_deref()).await?;
    while let Some(since) = next.filter(|_| which.follow) {
        tokio::time::sleep(INTERVAL).await;
        match ask(client, output, which, Some(&since.to_string())).await {
            Err(failed) if failed.kind.is_retryable() => note(&format!("{failed}; retrying")),
            answered => next = answered?,
        }
    }
    Ok(())
}

/// Requests and prints one page of events. Returns the cursor of the next page, or `None` if standard output is closed.
async fn ask(
    client: &ClusterClient,
    output: Output,
    which: &Events,
    since: Option<&str>,
) -> Result<Option<u64>, Failed> {
    let limit = which.limit.to_string();
    let mut arguments = vec![("limit", &*limit)];
    arguments.extend(which.topic.as_deref().map(|topic| ("topic", topic)));
    arguments.extend(which.producer.as_deref().map(|nsqd| ("producer", nsqd)));
    arguments.extend(since.map(|since| ("since", since)));
    let answer = client.read("/events", &arguments).await?;
    let History { events, next } = parse(&answer)?;
    if events.is_empty() && which.producer.is_some() && since == which.since.as_deref() {
        note("no events found; an nsqd that is no longer connected is known only by its TCP port");
    }
    let lines = events
        .iter()
        .map(|event| format!("{}  {}\n", utc(event.at_ms), event.summary));
    let text: String = match output {
        Output::Table => lines.collect(),
        // One value for each event, as programs read streams.
        Output::Json if which.follow => answer["events"]
            .as_array()
            .into_iter()
            .flatten()
            .map(pretty_json)
            .collect(),
        Output::Json => pretty_json(&answer),
    };
    let pipe = write_stdout(|out| out.write_all(text.as_bytes()))?;
    Ok((pipe == Pipe::Open).then_some(next))
}
