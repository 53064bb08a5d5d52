//! Runs `raftlookupd import`: creates in the cluster what only the nsqlookupds or a backup list.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use serde_json::Value;

use crate::cli::client::concurrent::for_each_concurrent;
use crate::cli::client::lookupd::LookupdClient;
use crate::cli::client::retry::{RETRY_TIMEOUT, retry};
use crate::cli::commands::migrate::ImportArgs;
use crate::cli::commands::migrate::diff::{Difference, Item, Side, compare};
use crate::cli::commands::migrate::fetch::Inventories;
use crate::cli::fleet::comparison::Names;
use crate::cli::fleet::hints::{CREATE_ADVICE, RECONNECT_ADVICE, warn_of_spreading};
use crate::cli::inventory::Inventory;
use crate::cli::inventory::fetch::read_backup;
use crate::cli::output::progress::Progress;
use crate::cli::output::{OutputFormat, join_some, pluralize, print_note, print_text};
use crate::error::CliError;

/// Reads both sides and creates what is missing; a dry run only prints it. After an error, the items that were already
/// created are reported and kept.
pub(super) async fn run(import: ImportArgs) -> Result<(), CliError> {
    let backup = import.from_backup.as_deref().map(read_backup).transpose()?;
    let inventories = Inventories::fetch(import.registries).await?;
    let fleet = import.nsqd_args.fleet(&inventories.cluster.client)?;
    let source = select_topics(backup.unwrap_or(inventories.source), &import.topics)?;
    let plan = ImportPlan::new(&source, &inventories.target);
    let names = source.durable_names();
    if let Some(fleet) = &fleet {
        warn_of_spreading(fleet, &existing_channels(&names, &inventories.target)).await?;
    }
    let mut created = Counts::default();
    let (title, outcome) = if import.dry_run {
        let mut steps = plan.items_to_create.iter();
        let outcome = steps.try_for_each(|step| report_created(step, &mut created));
        ("to be imported", outcome)
    } else {
        let outcome = execute(&plan, &inventories.cluster, &mut created).await;
        ("imported", outcome)
    };
    let summary = plan.summary(title, created).join("\n") + "\n";
    let printed = print_text(&summary);
    if let Some(fleet) = fleet {
        outcome.and(printed)?;
        let on_nsqds = fleet
            .create_channels(names, import.dry_run, Duration::ZERO)
            .await;
        return on_nsqds.print_after(OutputFormat::Table, Value::Null, "");
    }
    // Also after a failure: the next run no longer finds the names that this run has created.
    if let Some(warning) = plan.running_nsqds_warning(&inventories.target) {
        print_note(&format!("{warning}\n  {CREATE_ADVICE}"));
    }
    // Another nsqd, or `apply`, may have listed a deleted topic again, so that only its channels were restored.
    if import.from_backup.is_some() && created.topics + created.channels > 0 {
        warn_of_unlisted_nsqds(&inventories.cluster).await;
    }
    outcome.and(printed)
}

/// The channels among these names that the cluster had before the import.
fn existing_channels(names: &Names, target: &Inventory) -> Names {
    let existing = names.iter().filter_map(|(topic, channels)| {
        let listed = &target.topics.get(topic)?.channels;
        Some((
            topic.clone(),
            channels.intersection(listed).cloned().collect(),
        ))
    });
    existing.collect()
}

/// A deletion has also removed the topic's nsqds, and only they can register again.
async fn warn_of_unlisted_nsqds(cluster: &LookupdClient) {
    let nsqds = match cluster.client.all_nsqds().await.map(|nsqds| nsqds.len()) {
        Ok(0) => return,
        Ok(count) => format!("up to {}", pluralize(count, "nsqd")),
        Err(_) => "nsqds".into(),
    };
    print_note(&format!(
        "warning: {nsqds} may have kept a restored topic, and consumers do not find it there yet; to see which, run \
         the command again with --on-nsqds --dry-run\n  {RECONNECT_ADVICE}"
    ));
}

/// Keeps only the named topics, or all topics if there are no names.
fn select_topics(mut source: Inventory, names: &[String]) -> Result<Inventory, CliError> {
    if let Some(unknown) = names.iter().find(|name| !source.topics.contains_key(*name)) {
        return Err(CliError::other(format!(
            "nothing was imported, since the source has no topic {unknown}; use --dry-run without --topic to see \
             what can be imported"
        )));
    }
    source
        .topics
        .retain(|name, _| names.is_empty() || names.contains(name));
    Ok(source)
}

async fn execute(
    plan: &ImportPlan,
    cluster: &LookupdClient,
    created: &mut Counts,
) -> Result<(), CliError> {
    let mut progress = Progress::new("importing".into(), plan.items_to_create.len());
    let work = |step: Item| {
        let cluster = cluster.clone();
        async move {
            match create(&cluster, &step).await {
                Ok(()) => Ok(step),
                Err(error) => Err(error.context(format!("cannot create {step}"))),
            }
        }
    };
    for_each_concurrent(plan.items_to_create.iter().cloned(), work, |step| {
        progress.increment();
        report_created(&step, created)
    })
    .await
}

/// Creating a channel creates its topic, so the order does not matter.
async fn create(cluster: &LookupdClient, step: &Item) -> Result<(), CliError> {
    let client = &cluster.client;
    let create = async || match step {
        Item::Topic(topic) => client.create(topic, None).await,
        Item::Channel { topic, channel } => client.create(topic, Some(channel)).await,
        Item::Tombstone {
            topic,
            producer,
            http_port,
        } => {
            client
                .tombstone(topic, &producer.broadcast_address, *http_port)
                .await
        }
        // Only an nsqd itself can register.
        Item::Producer { .. } => Ok(()),
    };
    retry(RETRY_TIMEOUT, create).await
}

fn report_created(step: &Item, created: &mut Counts) -> Result<(), CliError> {
    created.add(step);
    print_text(&format!("+ {step}\n"))
}

/// The steps of an import.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct ImportPlan {
    /// Topics, channels and tombstones, in the order of their names.
    pub(super) items_to_create: Vec<Item>,
    existing: Counts,
    /// Ephemeral names are removed with their last claim, so they are not imported.
    ephemeral_names: usize,
    /// Tombstones whose nsqds have not registered the topic in the cluster. They would have no effect.
    skipped_tombstones: usize,
}

/// The number of items that an import creates, by kind.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Counts {
    topics: usize,
    channels: usize,
    tombstones: usize,
}

impl ImportPlan {
    /// Plans to create what the cluster lacks.
    pub(super) fn new(source: &Inventory, target: &Inventory) -> ImportPlan {
        let mut plan = ImportPlan {
            ephemeral_names: source.count_ephemeral_names(),
            ..ImportPlan::default()
        };
        let mut missing = Counts::default();
        for Difference { side, item } in compare(source, target) {
            match item {
                _ if side == Side::Target => {}
                Item::Producer { topic, producer } => {
                    let listing = source.listing(&topic, &producer);
                    if listing.is_some_and(|listing| listing.tombstoned) {
                        plan.skipped_tombstones += 1;
                    }
                }
                step => {
                    missing.add(&step);
                    plan.items_to_create.push(step);
                }
            }
        }
        let all = source.durable_totals();
        plan.existing = Counts {
            topics: all.topics - missing.topics,
            channels: all.channels - missing.channels,
            tombstones: all.tombstones - missing.tombstones - plan.skipped_tombstones,
        };
        plan
    }

    /// Names the new channels of topics that nsqds already have. An nsqd asks for channels only when it creates a topic.
    fn running_nsqds_warning(&self, target: &Inventory) -> Option<String> {
        let mut channels = Vec::new();
        let mut nsqds = BTreeSet::new();
        for item in &self.items_to_create {
            if let Item::Channel { topic, channel } = item
                && let Some(known) = target.topics.get(topic)
                && !known.producers.is_empty()
            {
                channels.push(format!("{topic}/{channel}"));
                nsqds.extend(known.producers.keys());
            }
        }
        (!channels.is_empty()).then(|| {
            let nsqds = pluralize(nsqds.len(), "nsqd");
            let channels = join_some(&channels, channels.len());
            format!("warning: these channels can miss the messages of {nsqds} that had the topic before them: {channels}")
        })
    }

    /// The summary: the last lines of the output.
    pub(super) fn summary(&self, title: &str, created: Counts) -> Vec<String> {
        let mut lines = vec![
            format!("{title}: {created}"),
            format!("already there: {}", self.existing),
        ];
        if self.ephemeral_names > 0 {
            lines.push(format!(
                "skipped #ephemeral names: {} (such names are removed with their last nsqd)",
                self.ephemeral_names
            ));
        }
        if self.skipped_tombstones > 0 {
            lines.push(format!(
                "skipped tombstones: {} (import again after their nsqds have registered with the cluster)",
                self.skipped_tombstones
            ));
        }
        let planned = self.items_to_create.len();
        let remaining = planned - created.total();
        if remaining > 0 {
            lines.push(format!("not done: {remaining} of {planned}"));
        }
        lines
    }
}

impl Counts {
    /// Counts an item.
    pub(super) fn add(&mut self, item: &Item) {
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
        write!(f, "topics {}, channels {}, ", self.topics, self.channels)?;
        write!(f, "tombstones {}", self.tombstones)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::inventory::tests::inventory;

    fn import_output(source: &[&str], target: &[&str]) -> String {
        let plan = ImportPlan::new(&inventory(source), &inventory(target));
        let mut created = Counts::default();
        let steps = plan.items_to_create.iter().map(|step| {
            created.add(step);
            format!("+ {step}")
        });
        let mut lines: Vec<String> = steps.collect();
        lines.extend(plan.summary("imported", created));
        lines.join("\n")
    }

    #[test]
    fn new_channels_of_topics_with_nsqds_cause_a_warning() {
        let source = inventory(&["a: x y", "b: x", "c: x"]);
        let warning = |target: &[&str]| {
            let target = inventory(target);
            ImportPlan::new(&source, &target).running_nsqds_warning(&target)
        };
        assert!(warning(&["a: x +h:1", "b:"]).unwrap().ends_with(": a/y"));
        assert_eq!(warning(&["a: x y +h:1", "b:"]), None);
    }

    #[test]
    fn only_missing_items_are_imported() {
        assert_eq!(
            import_output(
                &["a: x y", "b: z +h:1", "c: v -h:1 -i:1 -j:1 +k:1"],
                &["a: x w", "c: v +h:1 -i:1 +k:1", "d:"],
            ),
            "+ channel a/y\n\
             + topic b\n\
             + channel b/z\n\
             + tombstone c h:1\n\
             imported: topics 1, channels 2, tombstones 1\n\
             already there: topics 2, channels 2, tombstones 1\n\
             skipped tombstones: 1 (import again after their nsqds have registered with the cluster)"
        );
    }

    #[test]
    fn ephemeral_names_are_skipped() {
        assert_eq!(
            import_output(
                &["a: x#ephemeral", "b#ephemeral: y -h:1"],
                &["b#ephemeral: +h:1"]
            ),
            "+ topic a\n\
             + tombstone b#ephemeral h:1\n\
             imported: topics 1, channels 0, tombstones 1\n\
             already there: topics 0, channels 0, tombstones 0\n\
             skipped #ephemeral names: 2 (such names are removed with their last nsqd)"
        );
    }

    #[test]
    fn existing_items_are_not_planned_again() {
        let all = ["a: x", "b: -h:1"];
        let plan = ImportPlan::new(&inventory(&all), &inventory(&all));
        assert_eq!(plan.items_to_create, []);
        assert_eq!(
            plan.summary("imported", Counts::default())[1],
            "already there: topics 2, channels 1, tombstones 1"
        );
    }

    #[test]
    fn the_summary_reports_a_partial_import() {
        let plan = ImportPlan::new(&inventory(&["a: x"]), &inventory(&[]));
        let mut created = Counts::default();
        created.add(&plan.items_to_create[0]);
        assert_eq!(
            plan.summary("imported", created),
            [
                "imported: topics 1, channels 0, tombstones 0",
                "already there: topics 0, channels 0, tombstones 0",
                "not done: 1 of 2",
            ]
        );
    }
}
