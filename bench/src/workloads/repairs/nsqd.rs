//! Imitates an nsqd that has accepted messages before it has connected to its lookupds.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hyper::Uri;
use parking_lot::Mutex;
use raftlookupd_test_kit::nsqd::Topic;
use serde_json::json;
use tokio::sync::Notify;
use tokio::time::timeout;

use super::{CHANNELS, TOPICS};
use crate::clients::v1::Session;
use crate::error::{Error, Result};
use crate::workloads::fleet::Responses;
use crate::workloads::workers::{channel_name, topic_name};

const WAITING_MESSAGES: u64 = 100;

/// As in nsqd.
const PING_INTERVAL: Duration = Duration::from_secs(15);

pub(super) struct Nsqd {
    pub(super) tcp_port: u16,
    http_port: u16,
    state: Mutex<State>,
    /// Wakes the sessions when there is a command to send, or when the nsqd stops.
    changed: Notify,
}

#[derive(Default)]
struct State {
    topics: [Topic; TOPICS],
    /// The commands that not all members have responded to yet.
    outbox: VecDeque<String>,
    is_stopped: bool,
}

impl Nsqd {
    pub(super) fn new(tcp_port: u16, http_port: u16) -> Nsqd {
        let mut state = State::default();
        for topic in &mut state.topics {
            topic.publish(WAITING_MESSAGES);
        }
        Nsqd {
            tcp_port,
            http_port,
            state: Mutex::new(state),
            changed: Notify::new(),
        }
    }

    /// Serves a member's request, and returns the body of the response.
    pub(super) fn respond(&self, uri: &Uri) -> Bytes {
        let Some(topic) = name_number(uri, "topic=topic-").filter(|topic| *topic < TOPICS) else {
            return Bytes::new();
        };
        match (uri.path(), name_number(uri, "channel=channel-")) {
            ("/stats", _) => {
                let stats = self.state.lock().topics[topic].stats(&topic_name(topic));
                return json!({"topics": [stats]}).to_string().into();
            }
            ("/topic/pause", _) => self.state.lock().topics[topic].set_paused(true),
            ("/topic/unpause", _) => self.state.lock().topics[topic].set_paused(false),
            ("/channel/create", Some(channel)) => self.create_channel(topic, channel),
            _ => {}
        }
        Bytes::new()
    }

    /// Lets a consumer subscribe to the topic's first channel, which creates that channel if it is missing.
    pub(super) fn subscribe(&self, topic: usize) {
        self.create_channel(topic, 0);
    }

    fn create_channel(&self, topic: usize, channel: usize) {
        let mut state = self.state.lock();
        let channel = channel_name(channel);
        if state.topics[topic].create_channel(&channel) {
            state.outbox.push_back(register_command(topic, &channel));
            self.changed.notify_one();
        }
    }

    /// Whether all channels have got the waiting messages and are registered, and no topic is paused.
    pub(super) fn is_repaired(&self) -> bool {
        let state = self.state.lock();
        state.outbox.is_empty()
            && state
                .topics
                .iter()
                .all(|topic| topic.depth == 0 && !topic.paused && !has_missed_messages(topic))
    }

    pub(super) fn check_no_message_missed(&self) -> Result<()> {
        match self
            .state
            .lock()
            .topics
            .iter()
            .position(has_missed_messages)
        {
            Some(topic) => Err(Error::MissedMessages {
                topic: topic_name(topic),
                tcp_port: self.tcp_port,
            }),
            None => Ok(()),
        }
    }

    /// Ends [`run_sessions`](Self::run_sessions).
    pub(super) fn stop(&self) {
        self.state.lock().is_stopped = true;
        self.changed.notify_one();
    }

    /// Like nsqd, connects to one member after the other, and then sends each command to all members in turn.
    pub(super) async fn run_sessions(
        self: Arc<Self>,
        members: Vec<SocketAddr>,
    ) -> Result<Responses> {
        let mut responses = Responses::default();
        let mut sessions = Vec::new();
        for member in members {
            let opening =
                Session::open_with_ports(member, "127.0.0.1", self.tcp_port, self.http_port);
            let mut session = responses.open(opening).await?;
            for line in self.initial_commands() {
                responses.send(&mut session, &line).await?;
            }
            sessions.push(session);
        }
        while let Some(line) = self.next_command().await {
            for session in &mut sessions {
                responses.send(session, &line).await?;
            }
            self.state.lock().outbox.pop_front();
        }
        Ok(responses)
    }

    /// The commands that follow IDENTIFY. A topic is registered by itself only if it has no channel.
    fn initial_commands(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for (number, topic) in self.state.lock().topics.iter().enumerate() {
            if topic.channels.is_empty() {
                lines.push(format!("REGISTER {}", topic_name(number)));
            }
            lines.extend(
                topic
                    .channels
                    .keys()
                    .map(|channel| register_command(number, channel)),
            );
        }
        lines
    }

    /// Waits for a command, and leaves it in the outbox. Returns `None` once the nsqd has stopped.
    async fn next_command(&self) -> Option<String> {
        while !self.state.lock().is_stopped {
            if let Some(line) = self.state.lock().outbox.front() {
                return Some(line.clone());
            }
            if timeout(PING_INTERVAL, self.changed.notified())
                .await
                .is_err()
            {
                self.state.lock().outbox.push_back("PING".into());
            }
        }
        None
    }
}

fn has_missed_messages(topic: &Topic) -> bool {
    (0..CHANNELS).any(|number| topic.has_missed_messages(&channel_name(number)))
}

fn register_command(topic: usize, channel: &str) -> String {
    format!("REGISTER {} {channel}", topic_name(topic))
}

/// Returns the number that follows this prefix in a parameter of the query.
fn name_number(uri: &Uri, prefix: &str) -> Option<usize> {
    let mut params = uri.query()?.split('&');
    params
        .find_map(|param| param.strip_prefix(prefix))?
        .parse()
        .ok()
}

#[cfg(test)]
mod tests {
    use raftlookupd_test_kit::nsqd::Channel;

    use super::*;

    /// Creates the channels of the first topic, between two other requests.
    fn create_channels(first: &str, last: &str) -> Nsqd {
        let nsqd = Nsqd::new(1, 1);
        let creations = (0..CHANNELS)
            .map(|number| format!("/channel/create?channel={}&", channel_name(number)));
        for start in [format!("{first}?")]
            .into_iter()
            .chain(creations)
            .chain([format!("{last}?")])
        {
            nsqd.respond(&format!("{start}topic={}", topic_name(0)).parse().unwrap());
        }
        nsqd
    }

    #[test]
    fn waiting_messages_reach_all_channels_only_with_a_pause() {
        for (first, last, receivers, has_missed) in [
            ("/topic/pause", "/topic/unpause", CHANNELS, false),
            ("/topic/pause", "/stats", 0, false),
            ("/stats", "/stats", 1, true),
        ] {
            let nsqd = create_channels(first, last);
            let has_messages = |channel: &&Channel| channel.depth > 0;
            assert_eq!(
                nsqd.state.lock().topics[0]
                    .channels
                    .values()
                    .filter(has_messages)
                    .count(),
                receivers
            );
            assert_eq!(nsqd.check_no_message_missed().is_err(), has_missed);
        }
    }
}
