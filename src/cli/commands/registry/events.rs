//! Runs `raftlookupd events`: prints the history of the registry, and polls for new events.

use std::time::Duration;

use crate::api::{History, MAX_EVENTS_LIMIT};
use crate::cli::client::{ClusterClient, WithJson};
use crate::cli::commands::registry::EventsArgs;
use crate::cli::output::{
    OutputFormat, PipeState, format_utc, pretty_json, print_note, write_stdout,
};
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
    let WithJson {
        body: page,
        json: response,
    } = fetch_page(client, output, args, since, args.limit.into()).await?;
    let events = &page.events;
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
    if pipe == PipeState::Closed {
        return Ok(None);
    }
    if let Some(note) = limit_note(client, output, args, since, &page).await {
        print_note(&note);
    }
    if let Some(time) = page.omitted_at_ms.map(format_utc) {
        print_note(&format!(
            "events may be missing: the history omitted part of a burst of changes, most recently at {time}"
        ));
    }
    if let Some(time) = page.evicted_before_ms.map(format_utc) {
        print_note(&format!(
            "events before {time} may be missing: the history is full, and drops older events"
        ));
    }
    Ok(Some(page.next))
}

async fn fetch_page(
    client: &ClusterClient,
    output: OutputFormat,
    args: &EventsArgs,
    since: Option<&str>,
    limit: usize,
) -> Result<WithJson<History>, CliError> {
    let limit = limit.to_string();
    let mut params = vec![("limit", &*limit)];
    params.extend(args.topic.as_deref().map(|topic| ("topic", topic)));
    params.extend(args.producer.as_deref().map(|nsqd| ("producer", nsqd)));
    params.extend(since.map(|since| ("since", since)));
    // The table does not show the member, which is all that the repetitions differ in.
    if output == OutputFormat::Table {
        params.push(("distinct", "true"));
    }
    client.events(&params).await
}

/// Says how to see the events that `--limit` has left out, if there are any.
async fn limit_note(
    client: &ClusterClient,
    output: OutputFormat,
    args: &EventsArgs,
    since: Option<&str>,
    page: &History,
) -> Option<String> {
    let limit = usize::from(args.limit);
    // After an id, the page has the oldest events, and --follow fetches the rest.
    let is_after_id = since.is_some_and(|since| since.parse::<u64>().is_ok());
    if page.events.len() < limit || is_after_id && args.follow {
        return None;
    }
    // A full page may also be complete, which a request for one more event shows.
    let mut verb = "may be";
    if limit < MAX_EVENTS_LIMIT
        && let Ok(longer) = fetch_page(client, output, args, since, limit + 1).await
    {
        longer.body.events.get(limit)?;
        verb = "are";
    }
    let (which, advice) = if is_after_id {
        ("newer", format!("continue with --since={}", page.next))
    } else if limit < MAX_EVENTS_LIMIT {
        (
            "older",
            format!("raise the limit, up to {MAX_EVENTS_LIMIT}"),
        )
    } else {
        ("older", "start at the oldest event with --since=0".into())
    };
    Some(format!(
        "{which} events {verb} omitted because of --limit={limit}; {advice}"
    ))
}
