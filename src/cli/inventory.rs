//! Holds what a registry lists: topics, their channels, their producers. PURE.
//!
//! `fetch` reads an inventory from an nsqlookupd, a cluster or a backup.

pub(crate) mod fetch;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use raftlookupd_raft::storage::registry::values::is_ephemeral;

use crate::api::ListedNsqd;
use crate::net::address::join_host_port;
use crate::text::escape::escape;

/// The contents of one registry, or of several together.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Inventory {
    /// By name; every name is valid.
    pub(crate) topics: BTreeMap<String, TopicContents>,
}

/// The contents of a topic.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct TopicContents {
    /// Every name is valid.
    pub(crate) channels: BTreeSet<String>,
    /// The active producers, including tombstoned ones.
    pub(crate) producers: BTreeMap<NsqdAddress, ProducerListing>,
}

/// Identifies an nsqd across registries.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct NsqdAddress {
    pub(crate) broadcast_address: String,
    pub(crate) tcp_port: i64,
}

/// How a producer is listed for a topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ProducerListing {
    pub(crate) http_port: i64,
    pub(crate) tombstoned: bool,
}

/// The number of items of each kind.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Totals {
    pub(crate) topics: usize,
    pub(crate) channels: usize,
    pub(crate) producers: usize,
    pub(crate) tombstones: usize,
}

impl Inventory {
    /// Merges inventories. A producer is tombstoned if any inventory has a tombstone for it.
    pub(crate) fn union<'a>(inventories: impl IntoIterator<Item = &'a Inventory>) -> Inventory {
        let mut union = Inventory::default();
        for (name, topic) in inventories.into_iter().flat_map(|one| &one.topics) {
            let merged = union.topics.entry(name.clone()).or_default();
            merged.channels.extend(topic.channels.iter().cloned());
            for (producer, listing) in &topic.producers {
                merged.add_producer(producer.clone(), *listing);
            }
        }
        union
    }

    /// Adds a topic with these channels. The names must be valid.
    fn add_topic(&mut self, topic: String, channels: Vec<String>) {
        let contents = self.topics.entry(topic).or_default();
        contents.channels.extend(channels);
    }

    /// Adds an nsqd to its topics. A topic that is not listed was deleted between the requests.
    pub(crate) fn add_nsqd(&mut self, node: ListedNsqd) {
        for (index, name) in node.topics.iter().enumerate() {
            let Some(topic) = self.topics.get_mut(name) else {
                continue;
            };
            let producer = NsqdAddress {
                broadcast_address: node.producer.broadcast_address.clone(),
                tcp_port: node.producer.tcp_port,
            };
            let listing = ProducerListing {
                http_port: node.producer.http_port,
                tombstoned: node.tombstones.get(index).copied().unwrap_or(false),
            };
            topic.add_producer(producer, listing);
        }
    }

    /// How the producer is listed for the topic.
    pub(crate) fn listing(&self, topic: &str, producer: &NsqdAddress) -> Option<&ProducerListing> {
        self.topics.get(topic)?.producers.get(producer)
    }

    /// The topics with their channels, without ephemeral names.
    pub(crate) fn durable_names(self) -> BTreeMap<String, BTreeSet<String>> {
        self.topics
            .into_iter()
            .filter(|(name, _)| !is_ephemeral(name))
            .map(|(name, mut topic)| {
                topic.channels.retain(|channel| !is_ephemeral(channel));
                (name, topic.channels)
            })
            .collect()
    }

    /// Counts everything except ephemeral names.
    pub(crate) fn durable_totals(&self) -> Totals {
        let mut totals = Totals::default();
        for (name, topic) in &self.topics {
            if !is_ephemeral(name) {
                let channels = topic.channels.iter();
                totals.topics += 1;
                totals.channels += channels.filter(|channel| !is_ephemeral(channel)).count();
            }
            let tombstones = topic.producers.values();
            totals.producers += topic.producers.len();
            totals.tombstones += tombstones.filter(|listing| listing.tombstoned).count();
        }
        totals
    }

    /// Counts the ephemeral topics, and the ephemeral channels of other topics.
    pub(crate) fn count_ephemeral_names(&self) -> usize {
        let count = |(name, topic): (&String, &TopicContents)| {
            if is_ephemeral(name) {
                return 1;
            }
            topic.channels.iter().filter(|it| is_ephemeral(it)).count()
        };
        self.topics.iter().map(count).sum()
    }
}

impl TopicContents {
    /// Adds a producer. Duplicates are merged, and the result is tombstoned if either of them is.
    pub(crate) fn add_producer(&mut self, producer: NsqdAddress, listing: ProducerListing) {
        let known = self.producers.entry(producer).or_insert(listing);
        known.tombstoned |= listing.tombstoned;
    }
}

impl fmt::Display for NsqdAddress {
    /// `broadcast_address:tcp_port`, escaped: nsqds may announce anything.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let address = join_host_port(&self.broadcast_address, self.tcp_port);
        f.write_str(&escape(&address))
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::api::Nodes;

    /// From lines such as `topic: channel +host:port -host:port`, the last with a tombstone.
    pub(crate) fn inventory(lines: &[&str]) -> Inventory {
        let mut inventory = Inventory::default();
        for line in lines {
            let (name, items) = line.split_once(':').unwrap();
            let topic = inventory.topics.entry(name.into()).or_default();
            for word in items.split_whitespace() {
                let Some(address) = word.strip_prefix(['+', '-']) else {
                    topic.channels.insert(word.into());
                    continue;
                };
                let (host, port) = address.split_once(':').unwrap();
                let tcp_port = port.parse().unwrap();
                let producer = NsqdAddress {
                    broadcast_address: host.into(),
                    tcp_port,
                };
                let listing = ProducerListing {
                    http_port: tcp_port + 1,
                    tombstoned: word.starts_with('-'),
                };
                topic.add_producer(producer, listing);
            }
        }
        inventory
    }

    #[test]
    fn nsqds_are_added_with_their_tombstones() {
        let mut read = inventory(&["a: x", "b:"]);
        let nodes = r#"{"producers":[
            {"remote_address":"1.2.3.4:5","hostname":"h","broadcast_address":"h","tcp_port":1,
             "http_port":2,"version":"1.3.0","tombstones":[false,true,false],"topics":["a","b","gone"]},
            {"broadcast_address":"h","tcp_port":1,"http_port":2,"tombstones":[false],"topics":["b"]},
            {"broadcast_address":"i","tcp_port":1,"http_port":2,"tombstones":[],"topics":["a"]}]}"#;
        let nodes: Nodes = serde_json::from_str(nodes).unwrap();
        for node in nodes.producers {
            read.add_nsqd(node);
        }
        assert_eq!(read, inventory(&["a: x +h:1 +i:1", "b: -h:1"]));
    }

    #[test]
    fn union_merges_channels_and_tombstones() {
        let one = inventory(&["a: x", "b: +h:1 +i:1"]);
        let other = inventory(&["a: y", "b: -h:1"]);
        let union = Inventory::union([&one, &other]);
        assert_eq!(union, inventory(&["a: x y", "b: -h:1 +i:1"]));
        assert_eq!(Inventory::union([]), Inventory::default());
    }

    #[test]
    fn totals_exclude_ephemeral_names() {
        let all = inventory(&["a: x y#ephemeral +h:1", "b#ephemeral: z -h:1", "c:"]);
        let durable = Totals {
            topics: 2,
            channels: 1,
            producers: 2,
            tombstones: 1,
        };
        assert_eq!(all.durable_totals(), durable);
        assert_eq!(all.count_ephemeral_names(), 2);
    }

    #[test]
    fn a_producer_address_is_escaped() {
        let producer = NsqdAddress {
            broadcast_address: "a\nb\u{1b}".into(),
            tcp_port: -1,
        };
        assert_eq!(producer.to_string(), "a\\nb\\u{1b}:-1");
    }
}
