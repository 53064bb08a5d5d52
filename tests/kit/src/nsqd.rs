//! Models the queues of an nsqd. The tests and the benchmark each put their own transport around them.

use std::collections::BTreeMap;

use serde_json::{Value, json};

/// A topic. Its messages wait until it runs with any channel, and then go to the channels that exist at that moment.
#[derive(Debug, Clone, Default)]
pub struct Topic {
    /// The number of messages that were published.
    pub accepted: u64,
    /// How many of them earlier processes of the nsqd have accepted.
    pub accepted_before_restart: u64,
    /// The number of waiting messages.
    pub depth: u64,
    /// Whether it keeps its messages although it may have channels.
    pub paused: bool,
    /// Its channels, by name.
    pub channels: BTreeMap<String, Channel>,
}

/// A channel.
#[derive(Debug, Clone, Default)]
pub struct Channel {
    /// The number of queued messages.
    pub depth: u64,
    /// The number of messages that consumers have not finished.
    pub in_flight: u64,
    /// The number of messages that are delivered later.
    pub deferred: u64,
    /// The number of connected consumers.
    pub consumers: u64,
    /// Whether it keeps its messages from its consumers.
    pub paused: bool,
    /// Whether it reports a negative depth, as after a crash.
    pub is_miscounted: bool,
}

impl Topic {
    /// Accepts this many messages.
    pub fn publish(&mut self, messages: u64) {
        self.accepted += messages;
        self.depth += messages;
        self.deliver();
    }

    /// Returns whether the channel is new.
    pub fn create_channel(&mut self, name: &str) -> bool {
        let is_new = !self.channels.contains_key(name);
        if is_new {
            self.channels.insert(name.into(), Channel::default());
            self.deliver();
        }
        is_new
    }

    /// Pauses or unpauses the topic.
    pub fn set_paused(&mut self, is_paused: bool) {
        self.paused = is_paused;
        self.deliver();
    }

    fn deliver(&mut self) {
        if !self.paused && !self.channels.is_empty() {
            let messages = std::mem::take(&mut self.depth);
            for channel in self.channels.values_mut() {
                channel.depth += messages;
            }
        }
    }

    /// Whether a channel, which nobody has read, lacks a message that no longer waits in the topic.
    pub fn has_missed_messages(&self, channel: &str) -> bool {
        self.channels
            .get(channel)
            .map_or(0, |channel| channel.depth)
            + self.depth
            < self.accepted
    }

    /// Whether the topic, or this one of its channels, has messages or consumers.
    pub fn is_in_use(&self, only_channel: Option<&str>) -> bool {
        let mut channels = self
            .channels
            .iter()
            .filter(|(name, _)| only_channel.is_none_or(|only| only == *name));
        only_channel.is_none() && self.depth > 0
            || channels.any(|(_, channel)| {
                channel.depth + channel.in_flight + channel.deferred + channel.consumers > 0
            })
    }

    /// The topic's part of nsqd's /stats.
    pub fn stats(&self, name: &str) -> Value {
        let channel = |(name, channel): (&String, &Channel)| {
            let depth = if channel.is_miscounted {
                -20
            } else {
                channel.depth as i64
            };
            json!({
                "channel_name": name, "depth": depth, "backend_depth": depth / 2, "paused": channel.paused,
                "in_flight_count": channel.in_flight, "deferred_count": channel.deferred,
                "client_count": channel.consumers, "clients": null,
            })
        };
        let channels = Vec::from_iter(self.channels.iter().map(channel));
        json!({
            "topic_name": name, "depth": self.depth, "paused": self.paused, "channels": channels,
            "backend_depth": self.depth.min(self.accepted_before_restart),
            "message_count": self.accepted - self.accepted_before_restart,
        })
    }
}
