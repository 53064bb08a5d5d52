//! Parses the response of nsqd's /stats. Its texts are shortened and escaped here, also those in errors. PURE.

use std::time::Duration;

use serde::Deserialize;
use serde::de::IgnoredAny;

use super::json::{self, list_or_null, or_none};
use super::quotable;
use crate::nsqd::protocol::is_valid_name;
use crate::text::durations::parse_duration;

/// The queues of one nsqd. All names are valid, and none occurs twice.
#[derive(Debug, Deserialize)]
pub(crate) struct NsqdStats {
    #[serde(deserialize_with = "list_or_null")]
    pub(crate) topics: Vec<TopicStats>,
    /// `OK`, or the error of its last write.
    #[serde(default, deserialize_with = "or_none")]
    health: Option<String>,
}

#[derive(Debug, Deserialize)]
pub(crate) struct TopicStats {
    #[serde(rename = "topic_name")]
    pub(crate) name: String,
    /// The messages that the topic has not copied to its channels yet.
    depth: i64,
    #[serde(default)]
    backend_depth: i64,
    /// How many messages it has received since the nsqd started.
    #[serde(default, deserialize_with = "or_none")]
    message_count: Option<u64>,
    #[serde(default)]
    pub(crate) paused: bool,
    #[serde(deserialize_with = "list_or_null")]
    pub(crate) channels: Vec<ChannelStats>,
}

#[derive(Debug, Deserialize)]
pub(crate) struct ChannelStats {
    #[serde(rename = "channel_name")]
    pub(crate) name: String,
    /// Includes the messages on disk.
    depth: i64,
    #[serde(default)]
    backend_depth: i64,
    #[serde(default)]
    in_flight_count: u64,
    #[serde(default)]
    deferred_count: u64,
    /// How many messages it has received since the nsqd started.
    #[serde(default, deserialize_with = "or_none")]
    message_count: Option<u64>,
    client_count: Option<u64>,
    /// Old versions of nsqd send this list instead of the count.
    clients: Option<Vec<IgnoredAny>>,
    #[serde(default)]
    pub(crate) paused: bool,
}

impl NsqdStats {
    /// Parses a response, and keeps this topic, or all.
    pub(crate) fn parse(body: &[u8], only_topic: Option<&str>) -> Result<NsqdStats, String> {
        let mut stats: NsqdStats = json::parse(body)?;
        stats.health = stats.health.as_deref().map(quotable);
        stats
            .topics
            .retain(|topic| only_topic.is_none_or(|only| only == topic.name));
        stats.topics.shrink_to_fit();
        sort_and_check(&mut stats.topics, |topic| &topic.name)?;
        for topic in &mut stats.topics {
            sort_and_check(&mut topic.channels, |channel| &channel.name)?;
        }
        Ok(stats)
    }

    /// How many messages the topics have received since the nsqd started, if all of them say so.
    pub(crate) fn received(&self) -> Option<u64> {
        let mut counts = self.topics.iter().map(TopicStats::received);
        counts.try_fold(0, |sum: u64, count| Some(sum.saturating_add(count?)))
    }

    /// What the nsqd says about its health, unless that is fine.
    pub(crate) fn illness(&self) -> Option<&str> {
        self.health.as_deref().filter(|health| *health != "OK")
    }

    /// Whether every channel says how many consumers it has.
    pub(super) fn counts_consumers(&self) -> bool {
        let mut channels = self.topics.iter().flat_map(|topic| &topic.channels);
        channels.all(|channel| channel.client_count.is_some() || channel.clients.is_some())
    }

    /// Whether every channel has `client_count`, so that its list of clients is not needed.
    pub(super) fn has_client_counts(&self) -> bool {
        let mut channels = self.topics.iter().flat_map(|topic| &topic.channels);
        channels.all(|channel| channel.client_count.is_some())
    }

    pub(crate) fn topic(&self, name: &str) -> Option<&TopicStats> {
        let index = self.topics.binary_search_by_key(&name, |topic| &topic.name);
        self.topics.get(index.ok()?)
    }
}

/// Returns the age of the process from the text form of the statistics, which nsqd measures on its monotonic clock.
pub(crate) fn parse_uptime(body: &[u8]) -> Option<Duration> {
    let text = String::from_utf8_lossy(body);
    // The first paragraph is about the process. Later lines have text that clients choose.
    let mut lines = text.lines().take_while(|line| !line.is_empty());
    parse_duration(lines.find_map(|line| line.strip_prefix("uptime "))?).ok()
}

/// Returns the addresses of the clients that have published over their TCP connections, from statistics with clients.
pub(crate) fn parse_publishers(body: &[u8]) -> Result<Vec<String>, String> {
    #[derive(Deserialize)]
    struct Stats {
        #[serde(deserialize_with = "list_or_null")]
        producers: Vec<Publisher>,
    }
    #[derive(Deserialize)]
    struct Publisher {
        #[serde(default)]
        remote_address: String,
    }
    let stats: Stats = json::parse(body)?;
    Ok(stats
        .producers
        .into_iter()
        .map(|publisher| quotable(&publisher.remote_address))
        .collect())
}

/// The messages in one queue of an nsqd.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct MessageCount {
    pub(crate) at_least: u64,
    pub(crate) is_exact: bool,
}

impl MessageCount {
    /// After a crash, an nsqd can find more messages on its disk than it has counted. The counter then falls below zero
    /// while it reads them, and no longer says how many are left.
    fn from_depths(depth: i64, backend_depth: i64) -> MessageCount {
        MessageCount {
            at_least: depth.try_into().unwrap_or(0),
            is_exact: depth >= 0 && backend_depth >= 0,
        }
    }
}

impl TopicStats {
    /// How many messages it has received since the nsqd started, if the nsqd says so.
    pub(crate) fn received(&self) -> Option<u64> {
        self.message_count
    }

    /// Whether any channel has received a message. The topic's own count cannot tell, because nsqd reads it later than
    /// the depth, while publishers go on. The counts begin again at a restart, but the depths stay.
    pub(crate) fn has_passed_messages_on(&self) -> bool {
        let mut channels = self.channels.iter();
        channels.any(|channel| channel.message_count > Some(0) || channel.messages().at_least > 0)
    }

    /// The messages that wait in the topic itself.
    pub(crate) fn messages(&self) -> MessageCount {
        MessageCount::from_depths(self.depth, self.backend_depth)
    }

    /// Whether messages wait, and this process has received them all.
    pub(crate) fn has_only_new_messages(&self) -> bool {
        self.messages().at_least > 0 && !self.has_backlog_from_disk()
    }

    /// Whether more messages wait than this process has received, so that some have come from its disk.
    fn has_backlog_from_disk(&self) -> bool {
        // nsqd counts the messages of an MPUB only after it has queued them all, so the count alone can also lag at an
        // nsqd that has nothing on disk.
        self.backend_depth > 0
            && self
                .message_count
                .is_some_and(|received| self.messages().at_least > received)
    }

    pub(crate) fn has_channel(&self, name: &str) -> bool {
        self.channels
            .binary_search_by_key(&name, |channel| &channel.name)
            .is_ok()
    }
}

impl ChannelStats {
    /// The messages that no consumer has finished.
    pub(crate) fn messages(&self) -> MessageCount {
        let queued = MessageCount::from_depths(self.depth, self.backend_depth);
        let at_least = queued
            .at_least
            .saturating_add(self.in_flight_count)
            .saturating_add(self.deferred_count);
        MessageCount { at_least, ..queued }
    }

    pub(crate) fn consumers(&self) -> u64 {
        self.client_count
            .unwrap_or(self.clients.as_ref().map_or(0, Vec::len) as u64)
    }
}

fn sort_and_check<T>(items: &mut [T], name: fn(&T) -> &str) -> Result<(), String> {
    items.sort_unstable_by(|left, right| name(left).cmp(name(right)));
    let mut previous = None;
    for name in items.iter().map(name) {
        if !is_valid_name(name.as_bytes()) || previous.replace(name) == Some(name) {
            return Err(format!("a name is invalid or repeated: {}", quotable(name)));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_uptime_is_unknown_unless_the_text_states_it() {
        let head = "nsqd v1.3.0 (built w/go1.21.5)\nstart_time 2026-01-01T00:00:00Z";
        for (rest, expected) in [
            ("uptime 1h0m2.5s\n\nHealth: OK", Some(3_602_500)),
            ("uptime 317.402ms", Some(317)),
            ("uptime -1s", None),
            ("uptime long", None),
            ("\nProducers:\nuptime 1s", None),
        ] {
            let uptime = parse_uptime(format!("{head}\n{rest}").as_bytes());
            assert_eq!(uptime.map(|uptime| uptime.as_millis()), expected, "{rest}");
        }
        assert_eq!(parse_uptime(br#"{"start_time":1}"#), None);
    }

    #[test]
    fn a_topic_is_not_taken_for_one_whose_name_it_begins() {
        let topic = |name| {
            format!(
                r#"{{"topic_name":"{name}","depth":0,"channels":[{{"channel_name":"billing2","depth":0}}]}}"#
            )
        };
        let json = format!(r#"{{"topics":[{},{}]}}"#, topic("order"), topic("orders2"));
        assert!(
            NsqdStats::parse(json.as_bytes(), Some("orders"))
                .unwrap()
                .topics
                .is_empty()
        );
        let stats = NsqdStats::parse(json.as_bytes(), None).unwrap();
        assert!(stats.topic("orders").is_none() && !stats.topics[0].has_channel("billing"));
    }

    #[test]
    fn messages_in_memory_that_are_not_counted_yet_are_no_backlog_from_disk() {
        for (depth, backend_depth, received, expected) in [
            (100, 100, 0, true),
            (130, 100, 30, true),
            // In the middle of an MPUB.
            (130, 0, 100, false),
            // The queue in memory has overflowed.
            (130, 30, 130, false),
        ] {
            let json = format!(
                r#"{{"topic_name":"t","depth":{depth},"backend_depth":{backend_depth},"message_count":{received},"channels":[]}}"#
            );
            let topic: TopicStats = serde_json::from_str(&json).unwrap();
            assert_eq!(topic.has_backlog_from_disk(), expected, "{json}");
        }
    }

    #[test]
    fn only_the_channels_show_whether_a_topic_has_passed_messages_on() {
        for (depth, received, expected) in [(0, 0, false), (0, 1, true), (1, 0, true)] {
            let channel =
                format!(r#"{{"channel_name":"c","depth":{depth},"message_count":{received}}}"#);
            // The topic has received more messages than its depth shows.
            let json = format!(
                r#"{{"topic_name":"t","depth":7,"message_count":9,"channels":[{channel}]}}"#
            );
            let topic: TopicStats = serde_json::from_str(&json).unwrap();
            assert_eq!(topic.has_passed_messages_on(), expected, "{json}");
        }
    }

    #[test]
    fn a_negative_depth_makes_the_count_a_lower_bound() {
        for (depth, backend_depth, at_least, is_exact) in [
            (5, 2, 8, true),
            (0, 0, 3, true),
            (-20, -20, 3, false),
            (4, -1, 7, false),
        ] {
            let json = format!(
                r#"{{"channel_name":"c","depth":{depth},"backend_depth":{backend_depth},"in_flight_count":1,"deferred_count":2}}"#
            );
            let channel: ChannelStats = serde_json::from_str(&json).unwrap();
            assert_eq!(channel.messages(), MessageCount { at_least, is_exact });
        }
    }
}
