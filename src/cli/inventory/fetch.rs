//! Reads the inventory of an nsqlookupd, a cluster or a backup.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use crate::cli::backup_file::load_registry;
use crate::cli::client::ClientArgs;
use crate::cli::client::address::Address;
use crate::cli::client::concurrent::for_each_concurrent;
use crate::cli::client::lookupd::{LookupdClient, Role};
use crate::cli::client::token::{TOKEN_ADVICE, Token};
use crate::cli::inventory::Inventory;
use crate::cli::output::print_note;
use crate::cli::output::progress::Progress;
use crate::error::{CliError, FailureKind};
use crate::nsqd::protocol::is_valid_name;

/// Replaces the usual advice about tokens, because `--token-file` applies only to the cluster.
pub(crate) fn with_token_advice(error: CliError, advice: &str) -> CliError {
    CliError::new(error.kind, error.reason.replace(TOKEN_ADVICE, advice))
}

/// The non-ephemeral topics and channels of these nsqlookupds, or of the cluster if `from` is empty.
pub(crate) async fn durable_names(
    client_args: &ClientArgs,
    from: &[Address],
) -> Result<BTreeMap<String, BTreeSet<String>>, CliError> {
    match fetch_union(client_args, from).await {
        Ok(inventory) => Ok(inventory.durable_names()),
        Err(error) => Err(error.with_kind(FailureKind::Other)),
    }
}

/// Reads the union of these nsqlookupds, or the cluster if `from` is empty.
async fn fetch_union(client_args: &ClientArgs, from: &[Address]) -> Result<Inventory, CliError> {
    if from.is_empty() {
        let token = Token::load(client_args.token_file.as_deref())?;
        let endpoints = client_args.endpoints.clone();
        let cluster = LookupdClient::new(Role::Target, endpoints, &client_args.tls_args, token)?;
        cluster.client.ping().await?;
        return fetch_inventory(&cluster, "the cluster").await;
    }
    let mut inventories = Vec::new();
    for address in from {
        let role = Role::Source { stale: false };
        // The nsqlookupds must not learn the cluster's token.
        let source = LookupdClient::new(role, vec![address.clone()], &client_args.tls_args, None)?;
        source.client.ping().await?;
        let advice = "no token is sent to --from, so read a cluster with --endpoints instead";
        let inventory = fetch_inventory(&source, &address.to_string()).await;
        inventories.push(inventory.map_err(|error| with_token_advice(error, advice))?);
    }
    Ok(Inventory::union(&inventories))
}

/// The limit of topics and channels in a registry that is read topic by topic, where no response's size limits them.
/// All of them are held in memory.
const MAX_NAMES: usize = 5_000_000;

/// How many invalid names are shown.
const MAX_INVALID_EXAMPLES: usize = 10;

/// How much of each invalid name is shown.
const MAX_EXAMPLE_CHARS: usize = 64;

/// Invalid names, which are skipped.
#[derive(Default)]
struct InvalidNames {
    count: usize,
    examples: Vec<String>,
}

/// Reads everything that the registry lists. Messages refer to the registry as `name`.
pub(crate) async fn fetch_inventory(
    lookupd: &LookupdClient,
    name: &str,
) -> Result<Inventory, CliError> {
    // Producers first: the lists that are read later contain whatever they have registered.
    let nodes = lookupd.nodes().await?;
    let mut invalid = InvalidNames::default();
    let mut inventory = match lookupd.names().await {
        Some(names) => invalid.collect_valid(names.topics),
        None => fetch_topic_by_topic(lookupd, name, &mut invalid).await?,
    };
    for node in nodes.producers {
        inventory.add_nsqd(node);
    }
    invalid.report(name);
    Ok(inventory)
}

/// Reads the channels of each valid topic, with one request for each.
async fn fetch_topic_by_topic(
    lookupd: &LookupdClient,
    name: &str,
    invalid: &mut InvalidNames,
) -> Result<Inventory, CliError> {
    let topics = BTreeSet::from_iter(invalid.filter_valid(lookupd.topics().await?.topics));
    let mut inventory = Inventory::default();
    let mut name_count = topics.len();
    let mut progress = Progress::new(format!("reading {name}, topics"), topics.len());
    let read = |topic: String| {
        let lookupd = lookupd.clone();
        async move {
            let channels = lookupd.channels(&topic).await?.channels;
            Ok((topic, channels))
        }
    };
    for_each_concurrent(topics, read, |(topic, channels)| {
        // At once, so that invalid names take no memory.
        let channels = invalid.filter_valid(channels);
        name_count += channels.len();
        if name_count > MAX_NAMES {
            let reason = format!("{name}: more than {MAX_NAMES} topics and channels");
            return Err(CliError::other(reason));
        }
        inventory.add_topic(topic, channels);
        progress.increment();
        Ok(())
    })
    .await?;
    Ok(inventory)
}

/// Reads the topics and channels in a backup. Its nsqds and tombstones are out of date, so they are left out.
pub(crate) fn read_backup(file: &Path) -> Result<Inventory, CliError> {
    let db = load_registry(file)?;
    let mut invalid = InvalidNames::default();
    let inventory = invalid.collect_valid(db.topics().map(|topic| {
        let channels = db.channels(topic).into_iter().flatten();
        (topic.into(), channels.map(String::from).collect())
    }));
    invalid.report("the backup");
    Ok(inventory)
}

impl InvalidNames {
    /// Makes an inventory of the valid topics with their valid channels.
    fn collect_valid(
        &mut self,
        topics: impl IntoIterator<Item = (String, Vec<String>)>,
    ) -> Inventory {
        let mut inventory = Inventory::default();
        for (topic, channels) in topics {
            if self.check(&topic) {
                inventory.add_topic(topic, self.filter_valid(channels));
            }
        }
        inventory
    }

    fn filter_valid(&mut self, names: Vec<String>) -> Vec<String> {
        names.into_iter().filter(|name| self.check(name)).collect()
    }

    /// Returns whether the name is valid, and records it if it is not.
    fn check(&mut self, name: &str) -> bool {
        if is_valid_name(name.as_bytes()) {
            return true;
        }
        self.count += 1;
        if self.examples.len() < MAX_INVALID_EXAMPLES {
            let start: String = name.chars().take(MAX_EXAMPLE_CHARS).collect();
            self.examples.push(format!("{start:?}"));
        }
        false
    }

    fn report(&self, name: &str) {
        if self.count > 0 {
            let count = self.count;
            let examples = self.examples.join(", ");
            print_note(&format!(
                "{name}: skipped {count} invalid names, such as {examples}"
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_names_are_skipped() {
        let mut invalid = InvalidNames::default();
        let long = "ä".repeat(1000);
        let names = ["a", "*", "b#ephemeral", "c d", &long].map(String::from);
        assert_eq!(invalid.filter_valid(names.to_vec()), ["a", "b#ephemeral"]);
        assert_eq!(invalid.count, 3);
        assert_eq!(invalid.examples[..2], [r#""*""#, r#""c d""#]);
        assert_eq!(invalid.examples[2].chars().count(), 64 + 2);
        invalid.filter_valid(vec!["*".into(); 100]);
        assert_eq!((invalid.count, invalid.examples.len()), (103, 10));
    }

    #[test]
    fn an_invalid_topic_is_skipped_with_its_channels() {
        let mut invalid = InvalidNames::default();
        let channels = || vec!["billing".to_string(), "c d".to_string()];
        let topics = ["orders", "*"].map(|topic| (topic.to_string(), channels()));
        let mut expected = Inventory::default();
        expected.add_topic("orders".into(), vec!["billing".into()]);
        assert_eq!(invalid.collect_valid(topics), expected);
        assert_eq!(invalid.examples, [r#""c d""#, r#""*""#]);
    }
}
