//! Runs `raftlookupd watch`: reads the events of /watch for a topic, and prints the differences between consecutive
//! events.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::Deserialize;
use serde_json::Value;

use crate::api::Lookup;
use crate::commands::endpoints::{AnswerStream, ClusterClient};
use crate::commands::output::{Output, Pipe, note, utc, write_stdout};
use crate::config::join_host_port;
use crate::durations::unix_millis;
use crate::error::{Failed, FailureKind};
use crate::escape::escape;
use crate::json;

/// Delay before the endpoints are tried again.
const PAUSE: Duration = Duration::from_secs(1);

/// What was printed, and where to resume.
#[derive(Default)]
struct Followed {
    shown: Shown,
    index: String,
}

/// Why a stream is no longer read.
enum Ended {
    /// Standard output is closed, or cannot be written.
    Output(Result<(), Failed>),
    /// The connection ended or failed. Holds the reason.
    Stream(String),
}

/// Prints changes until the command is interrupted or its output is closed. After a disconnection, it resumes at any
/// endpoint that responds, without repeating changes.
pub(super) async fn watch(
    client: &ClusterClient,
    output: Output,
    topic: &str,
) -> Result<(), Failed> {
    let mut followed = Followed::default();
    let mut stream = client.stream("/watch", &[("topic", topic)]).await?;
    loop {
        let reason = match followed.follow(stream, output).await {
            Ended::Stream(reason) => reason,
            Ended::Output(result) => return result,
        };
        note(&format!("disconnected ({reason}); trying all endpoints"));
        stream = loop {
            let arguments = [("topic", topic), ("index", &*followed.index)];
            match client.stream("/watch", &arguments).await {
                Ok(stream) => break stream,
                Err(failed)
                    if matches!(failed.kind, FailureKind::NotFound | FailureKind::Denied) =>
                {
                    return Err(failed);
                }
                Err(_) => tokio::time::sleep(PAUSE).await,
            }
        };
        note("connected again");
    }
}

impl Followed {
    async fn follow(&mut self, mut stream: AnswerStream, output: Output) -> Ended {
        let mut events = Events::default();
        loop {
            let chunk = match stream.next().await {
                Ok(Some(chunk)) => chunk,
                Ok(None) => return Ended::Stream("the member has closed the stream".into()),
                Err(reason) => return Ended::Stream(reason.to_string()),
            };
            let received = match events.receive(&chunk) {
                Ok(received) => received,
                Err(reason) => return Ended::Stream(reason),
            };
            for event in received {
                let text = match output {
                    Output::Json => json::escaped(&format!("{}\n", event.answer)),
                    Output::Table => match self.shown.changes(&event.answer) {
                        Ok(lines) => stamped(&lines),
                        Err(error) => return Ended::Stream(error.to_string()),
                    },
                };
                self.index = event.index;
                match write_stdout(|out| out.write_all(text.as_bytes())) {
                    Ok(Pipe::Open) => {}
                    written => return Ended::Output(written.map(drop)),
                }
            }
        }
    }
}

fn stamped(lines: &[String]) -> String {
    let now = utc(unix_millis());
    lines.iter().map(|line| format!("{now} {line}\n")).collect()
}

/// Size limit of one line of the stream: large enough for a lookup with very many producers.
const LONGEST: usize = 64 * 1024 * 1024;

/// An event of /watch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Event {
    /// The cursor that resumes the stream after this event.
    pub(super) index: String,
    /// The response to the lookup.
    pub(super) answer: Value,
}

/// Parses a stream of server-sent events. A member sends `id` and `data`, each once and on one line; everything else is
/// ignored.
#[derive(Debug, Default)]
pub(super) struct Events {
    line: Vec<u8>,
    index: String,
}

impl Events {
    /// Returns the events that are complete with this chunk.
    pub(super) fn receive(&mut self, chunk: &[u8]) -> Result<Vec<Event>, String> {
        let mut events = Vec::new();
        for part in chunk.split_inclusive(|byte| *byte == b'\n') {
            if self.line.len() + part.len() > LONGEST {
                return Err(format!("sent an event with more than {LONGEST} bytes"));
            }
            self.line.extend_from_slice(part);
            if let Some(line) = self.line.strip_suffix(b"\n") {
                if let Some(index) = line.strip_prefix(b"id: ") {
                    self.index = String::from_utf8_lossy(index).into_owned();
                } else if let Some(data) = line.strip_prefix(b"data: ") {
                    let answer = serde_json::from_slice(data);
                    events.push(Event {
                        index: self.index.clone(),
                        answer: answer.map_err(|error| format!("sent invalid JSON: {error}"))?,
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
pub(super) struct Shown {
    names: BTreeSet<String>,
}

impl Shown {
    /// Returns one line for each name that was added or removed.
    pub(super) fn changes(&mut self, answer: &Value) -> serde_json::Result<Vec<String>> {
        // An error says that there is no such topic.
        let found = match answer.get("message") {
            Some(_) => Lookup::<String>::default(),
            None => Lookup::deserialize(answer)?,
        };
        let producers = found.producers.iter().map(|one| {
            format!(
                "producer {}",
                join_host_port(&one.broadcast_address, one.tcp_port)
            )
        });
        let channels = found.channels.iter().map(|name| format!("channel {name}"));
        let names: BTreeSet<String> = producers
            .chain(channels)
            .map(|name| escape(&name).into_owned())
            .collect();
        let gone = self
            .names
            .difference(&names)
            .map(|name| format!("- {name}"));
        let new = names
            .difference(&self.names)
            .map(|name| format!("+ {name}"));
        let lines = gone.chain(new).collect();
        self.names = names;
        Ok(lines)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn events_arrive_in_pieces_of_any_size() {
        let stream = b"retry: 1000\n\nid: 17\ndata: {\"a\":1}\n\n:\n\nid: 18\ndata: {}\n\n";
        for size in 1..=stream.len() {
            let mut events = Events::default();
            let found: Vec<Event> = stream
                .chunks(size)
                .flat_map(|piece| events.receive(piece).unwrap())
                .collect();
            let event = |index: &str, answer| Event {
                index: index.into(),
                answer,
            };
            let expected = [event("17", json!({ "a": 1 })), event("18", json!({}))];
            assert_eq!(found, expected, "{size}");
        }
        assert!(Events::default().receive(b"data: <html>\n").is_err());
    }

    #[test]
    fn changes_are_named() {
        let mut shown = Shown::default();
        let lookup = |hosts: &[&str], channels: &[&str]| {
            let producers: Vec<Value> = hosts
                .iter()
                .map(|host| json!({ "broadcast_address": host, "tcp_port": 4150, "http_port": 4151 }))
                .collect();
            json!({ "channels": channels, "producers": producers })
        };
        for (answer, lines) in [
            (
                lookup(&["h1"], &["billing"]),
                vec!["+ channel billing", "+ producer h1:4150"],
            ),
            (
                lookup(&["h2"], &["billing"]),
                vec!["- producer h1:4150", "+ producer h2:4150"],
            ),
            (
                json!({ "message": "TOPIC_NOT_FOUND" }),
                vec!["- channel billing", "- producer h2:4150"],
            ),
        ] {
            assert_eq!(shown.changes(&answer).unwrap(), lines);
        }
    }
}
