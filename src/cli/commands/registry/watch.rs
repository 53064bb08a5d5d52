//! Runs `raftlookupd watch`: reads the events of /watch for a topic, and prints the differences between consecutive
//! events.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::Deserialize;
use serde_json::Value;

use crate::api::Lookup;
use crate::cli::client::ClusterClient;
use crate::cli::output::{OutputFormat, PipeState, format_utc, print_note, write_stdout};
use crate::error::{CliError, FailureKind};
use crate::http_client::StreamingResponse;
use crate::net::address::join_host_port;
use crate::text::durations::unix_millis;
use crate::text::escape::escape;
use crate::text::json;

/// Delay before the endpoints are tried again.
const RECONNECT_DELAY: Duration = Duration::from_secs(1);

/// The first attempt to reconnect usually fails during an election, which is not worth a note.
const FAILURES_BEFORE_NOTE: u64 = 2;

/// What was printed, and where to resume.
#[derive(Default)]
struct WatchState {
    view: TopicView,
    index: String,
}

/// Why a stream is no longer read.
enum StreamEnd {
    /// Standard output is closed, or cannot be written.
    OutputClosed(Result<(), CliError>),
    /// The connection ended or failed. Holds the reason.
    Disconnected(String),
}

/// Prints changes until the command is interrupted or its output is closed. After a disconnection, it resumes at any
/// endpoint that responds, without repeating changes.
pub(super) async fn watch(
    client: &ClusterClient,
    output: OutputFormat,
    topic: &str,
) -> Result<(), CliError> {
    let mut state = WatchState::default();
    let mut stream = client.watch(topic, None).await?;
    loop {
        let reason = match state.print_stream(stream, output).await {
            StreamEnd::Disconnected(reason) => reason,
            StreamEnd::OutputClosed(result) => return result,
        };
        print_note(&format!("disconnected ({reason}); trying all endpoints"));
        stream = reconnect(client, topic, &state.index).await?;
        print_note("connected again");
    }
}

/// Retries until an endpoint resumes the stream at this index.
async fn reconnect(
    client: &ClusterClient,
    topic: &str,
    index: &str,
) -> Result<StreamingResponse, CliError> {
    use FailureKind::{AccessDenied, NotFound};
    let mut failures = 0_u64;
    loop {
        let error = match client.watch(topic, Some(index)).await {
            Err(error) if !matches!(error.kind, NotFound | AccessDenied) => error,
            result => return result,
        };
        failures += 1;
        if failures == FAILURES_BEFORE_NOTE {
            print_note(&format!("still disconnected: {error}"));
        }
        tokio::time::sleep(RECONNECT_DELAY).await;
    }
}

impl WatchState {
    async fn print_stream(
        &mut self,
        mut stream: StreamingResponse,
        output: OutputFormat,
    ) -> StreamEnd {
        let mut parser = EventParser::default();
        loop {
            let chunk = match stream.next_chunk().await {
                Ok(Some(chunk)) => chunk,
                Ok(None) => {
                    return StreamEnd::Disconnected("the member has closed the stream".into());
                }
                Err(reason) => return StreamEnd::Disconnected(reason.to_string()),
            };
            let received = match parser.push_chunk(&chunk) {
                Ok(received) => received,
                Err(reason) => return StreamEnd::Disconnected(reason),
            };
            for event in received {
                let text = match output {
                    OutputFormat::Json => json::escape_serialized(&format!("{}\n", event.lookup)),
                    OutputFormat::Table => match self.view.update(&event.lookup) {
                        Ok(lines) => with_timestamps(&lines),
                        Err(error) => return StreamEnd::Disconnected(error.to_string()),
                    },
                };
                self.index = event.index;
                match write_stdout(|out| out.write_all(text.as_bytes())) {
                    Ok(PipeState::Open) => {}
                    written => return StreamEnd::OutputClosed(written.map(drop)),
                }
            }
        }
    }
}

fn with_timestamps(lines: &[String]) -> String {
    let now = format_utc(unix_millis());
    lines.iter().map(|line| format!("{now} {line}\n")).collect()
}

/// Size limit of one line of the stream: large enough for a lookup with very many producers.
const MAX_LINE_BYTES: usize = 64 * 1024 * 1024;

/// An event of /watch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct WatchEvent {
    /// The cursor that resumes the stream after this event.
    pub(super) index: String,
    /// The response to the lookup.
    pub(super) lookup: Value,
}

/// Parses a stream of server-sent events. A member sends `id` and `data`, each once and on one line; everything else is
/// ignored.
#[derive(Debug, Default)]
pub(super) struct EventParser {
    line: Vec<u8>,
    last_event_id: String,
}

impl EventParser {
    /// Returns the events that are complete with this chunk.
    pub(super) fn push_chunk(&mut self, chunk: &[u8]) -> Result<Vec<WatchEvent>, String> {
        let mut events = Vec::new();
        for part in chunk.split_inclusive(|byte| *byte == b'\n') {
            if self.line.len() + part.len() > MAX_LINE_BYTES {
                return Err(format!(
                    "sent an event with more than {MAX_LINE_BYTES} bytes"
                ));
            }
            self.line.extend_from_slice(part);
            if let Some(line) = self.line.strip_suffix(b"\n") {
                if let Some(index) = line.strip_prefix(b"id: ") {
                    self.last_event_id = String::from_utf8_lossy(index).into_owned();
                } else if let Some(data) = line.strip_prefix(b"data: ") {
                    let response = serde_json::from_slice(data);
                    events.push(WatchEvent {
                        index: self.last_event_id.clone(),
                        lookup: response.map_err(|error| format!("sent invalid JSON: {error}"))?,
                    });
                }
                self.line.clear();
            }
        }
        Ok(events)
    }
}

/// The producers and channels of the last event.
#[derive(Debug, Default)]
pub(super) struct TopicView {
    names: BTreeSet<String>,
}

impl TopicView {
    /// Returns one line for each name that was added or removed.
    pub(super) fn update(&mut self, response: &Value) -> serde_json::Result<Vec<String>> {
        // An error says that there is no such topic.
        let found = match response.get("message") {
            Some(_) => Lookup::<String>::default(),
            None => Lookup::deserialize(response)?,
        };
        let producers = found.producers.iter().map(|producer| {
            let address = join_host_port(&producer.broadcast_address, producer.tcp_port);
            format!("nsqd {address}")
        });
        let channels = found.channels.iter().map(|name| format!("channel {name}"));
        let names: BTreeSet<String> = producers
            .chain(channels)
            .map(|name| escape(&name).into_owned())
            .collect();
        let removed = self.names.difference(&names).map(|it| format!("- {it}"));
        let added = names.difference(&self.names).map(|it| format!("+ {it}"));
        let lines = removed.chain(added).collect();
        self.names = names;
        Ok(lines)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn events_are_parsed_from_chunks_of_any_size() {
        let stream = b"retry: 1000\n\nid: 17\ndata: {\"a\":1}\n\n:\n\nid: 18\ndata: {}\n\n";
        for size in 1..=stream.len() {
            let mut parser = EventParser::default();
            let found: Vec<WatchEvent> = stream
                .chunks(size)
                .flat_map(|chunk| parser.push_chunk(chunk).unwrap())
                .collect();
            let event = |index: &str, response| WatchEvent {
                index: index.into(),
                lookup: response,
            };
            let expected = [event("17", json!({ "a": 1 })), event("18", json!({}))];
            assert_eq!(found, expected, "{size}");
        }
        let invalid = EventParser::default().push_chunk(b"data: <html>\n");
        assert!(invalid.is_err());
    }

    #[test]
    fn added_and_removed_names_are_listed() {
        let mut view = TopicView::default();
        let mut update = |response: Value| view.update(&response).unwrap();
        let lookup = |host: &str| {
            let nsqd = json!({ "broadcast_address": host, "tcp_port": 4150, "http_port": 4151 });
            json!({ "channels": ["billing"], "producers": [nsqd] })
        };
        assert_eq!(update(lookup("a")), ["+ channel billing", "+ nsqd a:4150"]);
        assert_eq!(update(lookup("b")), ["- nsqd a:4150", "+ nsqd b:4150"]);
        let gone = json!({ "message": "TOPIC_NOT_FOUND" });
        assert_eq!(update(gone), ["- channel billing", "- nsqd b:4150"]);
    }
}
