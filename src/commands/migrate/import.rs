//! Runs `raftlookupd import`: creates in the cluster what only the nsqlookupds list.

use std::fmt;

use crate::commands::http_client::each;
use crate::commands::migrate::Import;
use crate::commands::migrate::client::Lookupd;
use crate::commands::migrate::diff::{Difference, Item, Side, compare};
use crate::commands::migrate::fetch::Sides;
use crate::commands::migrate::inventory::Inventory;
use crate::commands::migrate::progress::Progress;
use crate::commands::output::print_text;
use crate::error::Failed;

/// Reads both sides and creates what is missing; a dry run only prints it. After an error, the items that were already
/// created are reported and kept.
pub(super) async fn run(import: Import) -> Result<(), Failed> {
    let sides = Sides::read(import.registries).await?;
    let plan = Plan::new(&sides.there, &sides.here);
    let mut done = Counts::default();
    let (title, outcome) = if import.dry_run {
        let mut steps = plan.steps.iter();
        (
            "to be imported",
            steps.try_for_each(|step| tick_off(step, &mut done)),
        )
    } else {
        (
            "imported",
            carry_out(&plan, &sides.cluster, &mut done).await,
        )
    };
    let summary = plan.summary(title, done).join("\n") + "\n";
    outcome.and(print_text(&summary))
}

async fn carry_out(plan: &Plan, cluster: &Lookupd, done: &mut Counts) -> Result<(), Failed> {
    let mut progress = Progress::new("importing".into(), plan.steps.len());
    let work = |step: Item| {
        let cluster = cluster.clone();
        async move {
            match create(&cluster, &step).await {
                Ok(()) => Ok(step),
                Err(failed) => Err(failed.context(format!("cannot create {step}"))),
            }
        }
    };
    each(plan.steps.iter().cloned(), work, |step| {
        progress.step();
        tick_off(&step, done)
    })
    .await
}

/// Creating a channel creates its topic, so the order does not matter.
async fn create(cluster: &Lookupd, step: &Item) -> Result<(), Failed> {
    match step {
        Item::Topic(topic) => cluster.create("/topic/create", &[("topic", topic)]).await,
        Item::Channel { topic, channel } => {
            let arguments = [("topic", topic.as_str()), ("channel", channel)];
            cluster.create("/channel/create", &arguments).await
        }
        Item::Tombstone {
            topic,
            producer,
            http_port,
        } => {
            // nsqlookupd's form: no brackets around an IPv6 address.
            let node = format!("{}:{http_port}", producer.broadcast_address);
            let arguments = [("topic", topic.as_str()), ("node", &node)];
            cluster.create("/topic/tombstone", &arguments).await
        }
        // Only an nsqd itself can register.
        Item::Producer { .. } => Ok(()),
    }
}

fn tick_off(step: &Item, done: &mut Counts) -> Result<(), Failed> {
    done.count(step);
    print_text(&format!("+ {step}\n"))
}

/// The steps of an import.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Plan {
    /// Topics, channels and tombstones, in the order of their names.
    pub(super) steps: Vec<Item>,
    there_already: Counts,
    /// Ephemeral names are removed with their last claim, so they are not imported.
    ephemeral_names: usize,
    /// Tombstones whose nsqds have not registered the topic in the cluster. They would have no effect.
    idle_tombstones: usize,
}

/// The number of items that an import creates, by kind.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Counts {
    topics: usize,
    channels: usize,
    tombstones: usize,
}

impl Plan {
    /// Plans to create what the cluster lacks.
    pub(super) fn new(there: &Inventory, here: &Inventory) -> Plan {
        let mut plan = Plan {
            ephemeral_names: there.ephemeral_names(),
            ..Plan::default()
        };
        let mut missing = Counts::default();
        for Difference { side, item } in compare(there, here) {
            match item {
                _ if side == Side::Here => {}
                Item::Producer { topic, producer } => {
                    let listing = there.listing(&topic, &producer);
                    if listing.is_some_and(|listing| listing.tombstoned) {
                        plan.idle_tombstones += 1;
                    }
                }
                step => {
                    missing.count(&step);
                    plan.steps.push(step);
                }
            }
        }
        let all = there.durable();
        plan.there_already = Counts {
            topics: all.topics - missing.topics,
            channels: all.channels - missing.channels,
            tombstones: all.tombstones - missing.tombstones - plan.idle_tombstones,
        };
        plan
    }

    /// The summary: the last lines of the output.
    pub(super) fn summary(&self, title: &str, done: Counts) -> Vec<String> {
        let mut lines = vec![
            format!("{title}: {done}"),
            format!("already there: {}", self.there_already),
        ];
        if self.ephemeral_names > 0 {
            lines.push(format!(
                "skipped: #ephemeral names {}, which are removed with their last nsqd",
                self.ephemeral_names
            ));
        }
        if self.idle_tombstones > 0 {
            lines.push(format!(
                "skipped: tombstones {}, which have no effect until their nsqds register with \
                 the cluster",
                self.idle_tombstones
            ));
        }
        let left = self.steps.len() - done.total();
        if left > 0 {
            lines.push(format!("not done: {left} of {}", self.steps.len()));
        }
        lines
    }
}

impl Counts {
    /// Counts an item.
    pub(super) fn count(&mut self, item: &Item) {
        match item {
            Item::Topic(_) => self.topics += 1,
            Item::Channel { .. } => self.channels += 1,
            Item::Tombstone { .. } => self.tombstones += 1,
            Item::Producer { .. } => {}
        }
    }

    fn total(self) -> usize {
        self.topics + self.channels + self.tombstones
    }
}

impl fmt::Display for Counts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Counts {
            topics,
            channels,
            tombstones,
        } = self;
        write!(
            f,
            "topics {topics}, channels {channels}, tombstones {tombstones}"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::migrate::diff::tests::inventory;

    fn shown(there: &[&str], here: &[&str]) -> String {
        let plan = Plan::new(&inventory(there), &inventory(here));
        let mut done = Counts::default();
        let steps = plan.steps.iter().map(|step| {
            done.count(step);
            format!("+ {step}")
        });
        let mut lines: Vec<String> = steps.collect();
        lines.extend(plan.summary("imported", done));
        lines.join("\n")
    }

    #[test]
    fn only_what_is_missing() {
        assert_eq!(
            shown(
                &["a: x y", "b: z +h:1", "c: v -h:1 -i:1 -j:1 +k:1"],
                &["a: x w", "c: v +h:1 -i:1 +k:1", "d:"],
            ),
            "+ channel a/y\n\
             + topic b\n\
             + channel b/z\n\
             + tombstone c h:1\n\
             imported: topics 1, channels 2, tombstones 1\n\
             already there: topics 2, channels 2, tombstones 1\n\
             skipped: tombstones 1, which have no effect until their nsqds register with the cluster"
        );
    }

    #[test]
    fn ephemeral_names_stay_where_they_are() {
        assert_eq!(
            shown(
                &["a: x#ephemeral", "b#ephemeral: y -h:1"],
                &["b#ephemeral: +h:1"]
            ),
            "+ topic a\n\
             + tombstone b#ephemeral h:1\n\
             imported: topics 1, channels 0, tombstones 1\n\
             already there: topics 0, channels 0, tombstones 0\n\
             skipped: #ephemeral names 2, which are removed with their last nsqd"
        );
    }

    #[test]
    fn what_is_done_is_not_planned_again() {
        let all = ["a: x", "b: -h:1"];
        let plan = Plan::new(&inventory(&all), &inventory(&all));
        assert_eq!(plan.steps, []);
        assert_eq!(
            plan.summary("imported", Counts::default())[1],
            "already there: topics 2, channels 1, tombstones 1"
        );
    }

    #[test]
    fn a_part_is_said_to_be_one() {
        let plan = Plan::new(&inventory(&["a: x"]), &inventory(&[]));
        let mut done = Counts::default();
        done.count(&plan.steps[0]);
        assert_eq!(
            plan.summary("imported", done),
            [
                "imported: topics 1, channels 0, tombstones 0",
                "already there: topics 0, channels 0, tombstones 0",
                "not done: 1 of 2",
            ]
        );
    }
}
