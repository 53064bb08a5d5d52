//! Runs `raftlookupd events`: prints the history of the registry, and polls for new events.

use std::time::Duration;

use crate::api::History;
use crate::cli::client::{ClusterClient, parse_response};
use crate::cli::output::{
    OutputFormat, PipeState, format_utc, pretty_json, print_note, write_stdout,
};
use crate::cli::registry::EventsArgs;
use crate::error::CliError;

/// Interval between requests for new events.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Prints events, one per line. With `--follow`, it keeps polling, and retries while no endpoint responds.
pub(super) async fn run(
    client: &ClusterClient,
    output: OutputFormat,
    args: &EventsArgs,
) -> Result<(), CliError> {
    let mut next = print_page(client, output, args, args.since.as_deref()).await?;
    while let Some(since) = next.filter(|_| args.follow) {
        tokio::time::sleep(POLL_INTERVAL).await;
        match print_page(client, output, args, Some(&since.to_string())).await {
            Err(error) if error.kind.is_retryable() => print_note(&format!("{error}\nretrying")),
            result => next = result?,
        }
    }
    Ok(())
}

/// Requests and prints one page of events. Returns the cursor of the next page, or `None` if standard output is closed.
async fn print_page(
    client: &ClusterClient,
    output: OutputFormat,
    args: &EventsArgs,
    since: Option<&str>,
) -> Result<Option<u64>, CliError> {
    let limit = args.limit.to_string();
    let mut params = vec![("limit", &*limit)];
    params.extend(args.topic.as_deref().map(|topic| ("topic", topic)));
    params.extend(args.producer.as_deref().map(|nsqd| ("producer", nsqd)));
    params.extend(since.map(|since| ("since", since)));
    let response = client.get("/events", &params).await?;
    let History { events, next } = parse_response(&response)?;
    if events.is_empty() && args.producer.is_some() && since == args.since.as_deref() {
        print_note(
            "no events found; if the nsqd is no longer connected, specify its TCP port instead of its HTTP port",
        );
    }
    let lines = events
        .iter()
        .map(|event| format!("{}  {}\n", format_utc(event.at_ms), event.summary));
    let text: String = match output {
        OutputFormat::Table => lines.collect(),
        // One value for each event, as programs read streams.
        OutputFormat::Json if args.follow => response["events"]
            .as_array()
            .into_iter()
            .flatten()
            .map(pretty_json)
            .collect(),
        OutputFormat::Json => pretty_json(&response),
    };
    let pipe = write_stdout(|out| out.write_all(text.as_bytes()))?;
    Ok((pipe == PipeState::Open).then_some(next))
}
