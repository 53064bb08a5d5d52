//! Formats the responses of the registry as text. PURE.

use std::collections::BTreeSet;
use std::time::Duration;

use raftlookupd_raft::health::human_duration;

use crate::api::{
    Explained, ExplainedConnection, ExplainedProducer, IdleNames, Lookup, Nodes, PinnedNames,
    Producer,
};
use crate::cli::output::{format_command, format_table, format_utc, join_or, join_some};
use crate::text::durations::format_duration;
use crate::text::escape::escape;

/// Formats names, one per line.
pub(super) fn format_names(names: &[String]) -> String {
    names.iter().map(|name| format!("{name}\n")).collect()
}

impl PinnedNames {
    /// Whether an operator has pinned the name.
    pub(super) fn has_pin(&self, topic: &str, channel: Option<&str>) -> bool {
        self.pinned
            .iter()
            .any(|pin| pin.set.is_none() && pin.topic == topic && pin.channel.as_deref() == channel)
    }

    /// Says why unpinning a name does not let it expire, given the pins before the change.
    pub(super) fn reasons_still_kept(
        &self,
        topic: &str,
        channel: Option<&str>,
    ) -> BTreeSet<String> {
        let mut reasons = BTreeSet::new();
        for pin in self.pinned.iter().filter(|pin| pin.topic == topic) {
            let is_same_name = pin.channel.as_deref() == channel;
            let cause = match (&pin.set, &pin.channel) {
                (None, _) if is_same_name => continue,
                (Some(set), _) if is_same_name || channel.is_none() => {
                    format!("the set {set} declares it")
                }
                (None, None) => "its topic is pinned".into(),
                (None, Some(name)) if channel.is_none() => format!("its channel {name} is pinned"),
                _ => continue,
            };
            reasons.insert(format!("it is still kept, because {cause}"));
        }
        reasons
    }
}

impl Lookup {
    pub(super) fn into_text(mut self, topic: &str) -> String {
        self.producers.sort_by_cached_key(Producer::sort_key);
        let channels = join_or(&self.channels, ", ", "none");
        let producers = if self.producers.is_empty() {
            let command = format_command("explain", topic, None, "");
            format!("no nsqds; {command} shows why\n")
        } else {
            let mut rows = vec![["NSQD", "HTTP", "HOSTNAME", "VERSION"].map(String::from)];
            rows.extend(self.producers.iter().map(Producer::table_cells));
            format_table(&rows)
        };
        format!("{producers}\nchannels: {channels}\n")
    }
}

impl Nodes {
    pub(super) fn into_text(mut self) -> String {
        self.producers
            .sort_by_cached_key(|node| node.producer.sort_key());
        let header = [
            "NSQD",
            "HTTP",
            "HOSTNAME",
            "VERSION",
            "TOPICS",
            "TOMBSTONED",
        ];
        let mut rows = vec![header.map(String::from)];
        rows.extend(self.producers.iter().map(|node| {
            let topics = node.topics.iter().zip(&node.tombstones);
            let tombstoned = topics.filter(|(_, is_tombstoned)| **is_tombstoned);
            let tombstoned: Vec<_> = tombstoned.map(|(topic, _)| topic.clone()).collect();
            let tombstoned = join_or(&tombstoned, ",", "-");
            let [producer, http, hostname, version] = node.producer.table_cells();
            let topics = node.topics.len().to_string();
            [producer, http, hostname, version, topics, tombstoned]
        }));
        format_table(&rows)
    }
}

impl IdleNames {
    pub(super) fn to_text(&self) -> String {
        let dash = || "-".to_string();
        let mut rows =
            vec![["TOPIC", "CHANNEL", "WITHOUT NSQDS SINCE", "REMOVED"].map(String::from)];
        rows.extend(self.idle.iter().map(|name| {
            let removed = match name.left_ms {
                Some(ms) => format!("in {}", human_duration(Duration::from_secs(ms / 1_000))),
                None => "never".into(),
            };
            let channel = name.channel.clone().unwrap_or_else(dash);
            let since = format_utc(name.since_ms);
            [name.topic.clone(), channel, since, removed]
        }));
        rows.extend(self.pinned.iter().map(|name| {
            let channel = name.channel.clone().unwrap_or_else(dash);
            let kept = match &name.set {
                None if name.listed => "never: pinned".into(),
                None => "does not exist, but is pinned".into(),
                Some(set) if name.is_missing() => {
                    format!("missing: deleted, but declared by {set}")
                }
                Some(set) => format!("never: declared by {set}"),
            };
            [name.topic.clone(), channel, dash(), kept]
        }));
        let more = if self.more {
            "list truncated: only the oldest are shown\n"
        } else {
            ""
        };
        format_table(&rows) + more
    }
}

impl Producer {
    /// Tables are sorted by address. Responses are not, because their order tells consumers whom to dial first.
    pub(crate) fn sort_key(&self) -> (String, i64) {
        (self.broadcast_address.clone(), self.tcp_port)
    }

    fn table_cells(&self) -> [String; 4] {
        [
            self.address(),
            self.http_port.to_string(),
            self.hostname.clone(),
            self.version.clone(),
        ]
    }
}

impl ExplainedProducer {
    /// Whether a connection of this nsqd has registered the topic.
    pub(super) fn is_registered(&self) -> bool {
        let mut hidden = self.members.iter().map(|member| member.hidden.as_deref());
        hidden.any(|hidden| hidden != Some("not_registered"))
    }
}

impl Explained {
    /// Formats the explanation of a topic, with a sentence about each of its producers.
    pub(super) fn into_topic_text(mut self) -> String {
        self.producers
            .sort_by_cached_key(|nsqd| (nsqd.broadcast_address.clone(), nsqd.tcp_port));
        let mut text = format!("{}\n", self.summary);
        for producer in &self.producers {
            text += &format!("  {}\n", producer.summary);
        }
        for former in &self.topic.former_producers {
            let (event, millis) = match former.unregistered_ms {
                Some(millis) => ("unregistered it", millis),
                None => ("disconnected", former.disconnected_ms.unwrap_or_default()),
            };
            let ago = format_ago(millis);
            text += &format!("  {} had it, and {event} {ago}\n", former.producer);
        }
        text + &self.channels_text()
    }

    /// Formats the explanation of one producer, with the members that it is connected to. Each member knows only the
    /// PINGs that it receives, so their times come from the responses of `all` endpoints.
    pub(super) fn producer_text(&self, all: &[Explained]) -> String {
        let last_ping_ms = |member: &ExplainedConnection| {
            let known = all.iter().flat_map(Explained::connections).chain([member]);
            known
                .filter(|entry| entry.id == member.id)
                .find_map(|entry| entry.heard_ms)
        };
        let members: Vec<&ExplainedConnection> = self.connections().collect();
        if members.is_empty() {
            return format!("{}\n{}", self.summary, self.channels_text());
        }
        let header = ["MEMBER", "CONNECTED", "FROM", "LAST PING", "HIDDEN"];
        let mut rows = vec![header.map(String::from)];
        rows.extend(members.iter().map(|member| {
            let (connected, last_ping) = if member.inherited {
                ("before its restart".into(), "-".into())
            } else if member.away_ms.is_some() {
                ("before it became unreachable".into(), "-".into())
            } else {
                let last_ping = last_ping_ms(member).map_or_else(|| "?".into(), format_ago);
                (format_ago(member.connected_ms), last_ping)
            };
            [
                member.name.clone(),
                connected,
                member.remote_address.clone(),
                last_ping,
                member.hidden.clone().unwrap_or_else(|| "-".into()),
            ]
        }));
        let footnote = if rows.iter().any(|[.., last_ping, _]| last_ping == "?") {
            "?: unknown, because that member no longer has the connection, does not respond or is not in --endpoints\n"
        } else {
            ""
        };
        let summary = &self.summary;
        let deleted = self.channels_text();
        format!("{summary}\n\n{}{footnote}{deleted}", format_table(&rows))
    }

    fn connections(&self) -> impl Iterator<Item = &ExplainedConnection> {
        self.producers.iter().flat_map(|entry| &entry.members)
    }

    fn channels_text(&self) -> String {
        let mut text = String::new();
        for entry in &self.topic.deleted_channels {
            let name = &entry.name;
            let ago = format_ago(entry.deleted_ms);
            text += &match &entry.deleted_by {
                Some(by) => format!("channel {name} was deleted {ago} by {by}\n"),
                None => format!("channel {name} was deleted {ago}\n"),
            };
        }
        for gap in &self.topic.gaps {
            let channel = &gap.channel;
            let nsqds = join_some(&gap.examples, gap.nsqds);
            text += &format!(
                "the declared channel {channel} is not registered by {}: see raftlookupd doctor\n",
                escape(&nsqds)
            );
        }
        text
    }
}

fn format_ago(millis: u64) -> String {
    let seconds = Duration::from_secs(millis / 1_000);
    format!("{} ago", format_duration(seconds))
}
