//! Runs `raftlookupd diff`: compares two inventories, and prints what differs.

use std::collections::BTreeSet;
use std::fmt;
use std::process::ExitCode;

use raftlookupd_raft::storage::registry::values::is_ephemeral;

use crate::cli::commands::migrate::RegistryArgs;
use crate::cli::commands::migrate::fetch::Inventories;
use crate::cli::inventory::{Inventory, NsqdAddress, TopicContents};
use crate::cli::output::{print_note, print_text};
use crate::error::CliError;

/// Reads both sides and prints what differs. The exit status is 1 if anything differs.
pub(super) async fn run(registries: RegistryArgs) -> Result<ExitCode, CliError> {
    let inventories = Inventories::fetch(registries).await?;
    let differences = compare(&inventories.source, &inventories.target);
    let line = |difference| format_difference(difference, &inventories.per_source) + "\n";
    print_text(&differences.iter().map(line).collect::<String>())?;
    let ephemeral = inventories.source.count_ephemeral_names();
    if ephemeral > 0 {
        print_note(&format!("skipped #ephemeral names: {ephemeral}"));
    }
    if differences.is_empty() {
        let totals = inventories.source.durable_totals();
        print_note(&format!(
            "no differences: topics {}, channels {}, topic registrations {}",
            totals.topics, totals.channels, totals.producers
        ));
        return Ok(ExitCode::SUCCESS);
    }
    print_note(&format!("differences: {}", differences.len()));
    Ok(ExitCode::FAILURE)
}

/// Formats a difference, with the nsqlookupds that list the item.
fn format_difference(
    Difference { side, item }: &Difference,
    per_source: &[(String, Inventory)],
) -> String {
    match side {
        Side::Target => format!("only here: {item}"),
        Side::Source => {
            let names: Vec<&str> = per_source
                .iter()
                .filter(|(_, inventory)| inventory.contains(item))
                .map(|(name, _)| name.as_str())
                .collect();
            format!("only at {}: {item}", names.join(","))
        }
    }
}

/// An item that only one side lists.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Difference {
    pub(super) side: Side,
    pub(super) item: Item,
}

/// The side that lists an item.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Side {
    /// The nsqlookupds that are compared with a cluster.
    Source,
    /// The cluster.
    Target,
}

/// An item that can be listed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Item {
    Topic(String),
    Channel {
        topic: String,
        channel: String,
    },
    Producer {
        topic: String,
        producer: NsqdAddress,
    },
    Tombstone {
        topic: String,
        producer: NsqdAddress,
        /// The port that the cluster has recorded, which /topic/tombstone requires.
        http_port: i64,
    },
}

/// All differences, topic by topic: the topic, its channels, its producers, its tombstones.
///
/// Ephemeral topics and channels themselves are skipped, since nsqlookupd lists them after their last
/// claim and a cluster does not; the producers of an ephemeral topic are compared. A tombstone is
/// compared only if both sides list the producer: otherwise that is the difference.
pub(super) fn compare(source: &Inventory, target: &Inventory) -> Vec<Difference> {
    let empty = TopicContents::default();
    let names: BTreeSet<&String> = source.topics.keys().chain(target.topics.keys()).collect();
    let mut differences = Vec::new();
    for name in names {
        let mut add_difference = |side, item| differences.push(Difference { side, item });
        let source_topic = source.topics.get(name);
        let target_topic = target.topics.get(name);
        let is_durable = !is_ephemeral(name);
        if is_durable && source_topic.is_some() != target_topic.is_some() {
            add_difference(side_of(source_topic.is_some()), Item::Topic(name.clone()));
        }
        let source = source_topic.unwrap_or(&empty);
        let target = target_topic.unwrap_or(&empty);
        let channels = source.channels.symmetric_difference(&target.channels);
        for channel in channels.filter(|channel| is_durable && !is_ephemeral(channel)) {
            let channel = channel.clone();
            let side = side_of(source.channels.contains(&channel));
            let topic = name.clone();
            add_difference(side, Item::Channel { topic, channel });
        }
        let producers = source.producers.keys().chain(target.producers.keys());
        for key in producers.collect::<BTreeSet<_>>() {
            let topic = name.clone();
            let producer = key.clone();
            match (source.producers.get(key), target.producers.get(key)) {
                (Some(source), Some(target)) if source.tombstoned == target.tombstoned => {}
                (Some(source), Some(target)) => {
                    let tombstone = Item::Tombstone {
                        topic,
                        producer,
                        http_port: target.http_port,
                    };
                    add_difference(side_of(source.tombstoned), tombstone);
                }
                (source, _) => {
                    let side = side_of(source.is_some());
                    add_difference(side, Item::Producer { topic, producer });
                }
            }
        }
    }
    differences
}

fn side_of(is_source: bool) -> Side {
    if is_source {
        Side::Source
    } else {
        Side::Target
    }
}

impl Inventory {
    /// Whether the inventory lists this item.
    pub(super) fn contains(&self, item: &Item) -> bool {
        match item {
            Item::Topic(topic) => self.topics.contains_key(topic),
            Item::Channel { topic, channel } => {
                let topic = self.topics.get(topic);
                topic.is_some_and(|topic| topic.channels.contains(channel))
            }
            Item::Producer { topic, producer } => self.listing(topic, producer).is_some(),
            Item::Tombstone {
                topic, producer, ..
            } => {
                let listing = self.listing(topic, producer);
                listing.is_some_and(|listing| listing.tombstoned)
            }
        }
    }
}

impl fmt::Display for Item {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Item::Topic(topic) => write!(f, "topic {topic}"),
            Item::Channel { topic, channel } => write!(f, "channel {topic}/{channel}"),
            Item::Producer { topic, producer } => write!(f, "producer {topic} {producer}"),
            Item::Tombstone {
                topic, producer, ..
            } => write!(f, "tombstone {topic} {producer}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::inventory::tests::inventory;

    #[test]
    fn differences_are_listed_by_topic() {
        for (source, target, expected) in [
            ("", "", ""),
            ("a: x +h:1 -i:1", "a: x +h:1 -i:1", ""),
            ("a:", "", "< topic a"),
            ("", "a:", "> topic a"),
            (
                "b: y x +h:1, a:",
                "",
                "< topic a, < topic b, < channel b/x, < channel b/y, < producer b h:1",
            ),
            ("a: x y", "a: y z", "< channel a/x, > channel a/z"),
            (
                "a: +h:1 +h:2",
                "a: +h:2 +i:2",
                "< producer a h:1, > producer a i:2",
            ),
            // Tombstones, where both list the producer.
            ("a: -h:1", "a: +h:1", "< tombstone a h:1"),
            ("a: +h:1", "a: -h:1", "> tombstone a h:1"),
            ("a: -h:1", "a:", "< producer a h:1"),
            // Ephemeral names are not compared, but their producers are.
            ("a#ephemeral: x", "", ""),
            ("a: x#ephemeral", "a: y#ephemeral", ""),
            ("a#ephemeral: x +h:1", "", "< producer a#ephemeral h:1"),
        ] {
            let parse = |text: &str| inventory(&text.split_terminator(", ").collect::<Vec<_>>());
            let differences = compare(&parse(source), &parse(target));
            let shown = differences.iter().map(|difference| {
                let sign = match difference.side {
                    Side::Source => '<',
                    Side::Target => '>',
                };
                format!("{sign} {}", difference.item)
            });
            let shown = shown.collect::<Vec<_>>().join(", ");
            assert_eq!(shown, expected, "{source:?} {target:?}");
        }
    }

    #[test]
    fn each_difference_is_listed_on_exactly_one_side() {
        let source = inventory(&["a: x +h:1", "b: -h:1"]);
        let target = inventory(&["b: y +h:1 +i:1", "c:"]);
        let differences = compare(&source, &target);
        assert_eq!(differences.len(), 7);
        for Difference { side, item } in differences {
            assert_eq!(source.contains(&item), side == Side::Source, "{item}");
            assert_eq!(target.contains(&item), side == Side::Target, "{item}");
        }
    }

    #[test]
    fn a_tombstone_uses_the_http_port_that_the_cluster_recorded() {
        let source = inventory(&["a: -h:1"]);
        let mut target = inventory(&["a: +h:1"]);
        for listing in target.topics.get_mut("a").unwrap().producers.values_mut() {
            listing.http_port = 9;
        }
        let differences = compare(&source, &target);
        let items: Vec<Item> = differences.into_iter().map(|it| it.item).collect();
        assert!(matches!(items[..], [Item::Tombstone { http_port: 9, .. }]));
    }

    #[test]
    fn a_difference_names_the_sources_that_list_it() {
        let per_source = [
            ("http://a:1".to_string(), inventory(&["t: x y"])),
            ("http://b:1".to_string(), inventory(&["t: y z -h:1"])),
        ];
        let source = Inventory::union(per_source.iter().map(|(_, inventory)| inventory));
        let differences = compare(&source, &inventory(&["t: +h:1", "u:"]));
        let lines: Vec<String> = differences
            .iter()
            .map(|difference| format_difference(difference, &per_source))
            .collect();
        assert_eq!(
            lines,
            [
                "only at http://a:1: channel t/x",
                "only at http://a:1,http://b:1: channel t/y",
                "only at http://b:1: channel t/z",
                "only at http://b:1: tombstone t h:1",
                "only here: topic u",
            ]
        );
    }
}
