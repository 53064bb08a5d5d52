//! Reads the events of /watch.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::sync::mpsc::{Receiver, RecvTimeoutError, TryRecvError, channel};

use serde_json::Value;

use super::{WAIT_TIMEOUT, wait_for};

/// Opens a /watch stream, and reads its first event.
pub fn open_watch_stream(port: u16, topic: &str) -> BufReader<TcpStream> {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    let request = format!("GET /watch?topic={topic} HTTP/1.0\r\n\r\n");
    stream.write_all(request.as_bytes()).unwrap();
    let mut reader = BufReader::new(stream);
    let mut lines = (&mut reader).lines();
    assert!(lines.any(|line| line.unwrap().starts_with("data: ")));
    reader
}

/// A server-sent event.
#[derive(Debug, Clone)]
pub struct Event {
    pub id: String,
    pub lookup: Value,
}

/// A stream of events, which is read on a thread of its own, and ends when this is dropped.
pub struct Watcher {
    events: Receiver<Event>,
    stream: TcpStream,
    /// The index of the last event.
    pub last_event_id: String,
}

impl Watcher {
    /// Watches a topic, with this index as `Last-Event-ID`. Retries while the member cannot confirm a read.
    pub fn start(port: u16, topic: &str, last_event_id: &str) -> Watcher {
        // In HTTP/1.0, a stream has no chunks.
        let request =
            format!("GET /watch?topic={topic} HTTP/1.0\r\nLast-Event-ID: {last_event_id}\r\n\r\n");
        let (stream, lines) = wait_for("the stream begins", || {
            let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
            stream.write_all(request.as_bytes()).unwrap();
            let mut lines = BufReader::new(stream.try_clone().unwrap()).lines();
            match lines.next().unwrap().unwrap().split(' ').nth(1) {
                Some("200") => Some((stream, lines)),
                Some("503") => None,
                status => panic!("{status:?}"),
            }
        });
        let (sender, events) = channel();
        std::thread::spawn(move || {
            let mut id = String::new();
            for line in lines.map_while(Result::ok) {
                if let Some(value) = line.strip_prefix("id: ") {
                    id = value.into();
                } else if let Some(data) = line.strip_prefix("data: ") {
                    let lookup = serde_json::from_str(data).unwrap();
                    let id = id.clone();
                    if sender.send(Event { id, lookup }).is_err() {
                        return;
                    }
                }
            }
        });
        Watcher {
            events,
            stream,
            last_event_id: last_event_id.into(),
        }
    }

    /// Waits for the next event, which must differ from the last one. Returns `None` at the end of the stream.
    pub fn next_event(&mut self) -> Option<Event> {
        let event = match self.events.recv_timeout(WAIT_TIMEOUT) {
            Ok(event) => event,
            Err(RecvTimeoutError::Disconnected) => return None,
            Err(RecvTimeoutError::Timeout) => panic!("timed out waiting for an event"),
        };
        assert_ne!(event.id, self.last_event_id, "{event:?} is repeated");
        self.last_event_id.clone_from(&event.id);
        Some(event)
    }

    /// Waits until the topic has these producers. Returns the number of events.
    pub fn wait_for_producers(&mut self, hosts: &[&str]) -> usize {
        for count in 1.. {
            let event = self.next_event().expect("the stream has ended");
            let producers = event.lookup["producers"].as_array().into_iter().flatten();
            let found: Vec<&Value> = producers.map(|one| &one["broadcast_address"]).collect();
            if found == hosts {
                return count;
            }
        }
        unreachable!()
    }

    /// Whether the stream is open and has no unread event.
    pub fn has_no_event(&self) -> bool {
        matches!(self.events.try_recv(), Err(TryRecvError::Empty))
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        let _ = self.stream.shutdown(std::net::Shutdown::Both);
    }
}
