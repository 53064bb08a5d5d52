//! Reads the inventories of both sides of a migration: the nsqlookupds or a backup, and the cluster.

use std::collections::BTreeSet;
use std::path::Path;

use crate::api::{Channels, Nodes, Topics};
use crate::cli::backup::load_registry;
use crate::cli::client::address::Address;
use crate::cli::client::concurrent::for_each_concurrent;
use crate::cli::client::credentials::TlsArgs;
use crate::cli::client::token::{TOKEN_ADVICE, Token};
use crate::cli::client::{
    ClientArgs, LOCAL_ENDPOINT, MAX_RESPONSE_BYTES, endpoints_from_environment,
};
use crate::cli::migrate::RegistryArgs;
use crate::cli::migrate::client::{LookupdClient, Role};
use crate::cli::migrate::inventory::Inventory;
use crate::cli::output::print_note;
use crate::cli::progress::Progress;
use crate::error::{CliError, FailureKind};
use crate::nsqd::protocol::is_valid_name;

/// The contents of running nsqlookupds and of a cluster.
pub(super) struct Inventories {
    /// The inventory of each nsqlookupd, with its address.
    pub(super) per_source: Vec<(String, Inventory)>,
    /// The union of the nsqlookupds' inventories.
    pub(super) source: Inventory,
    /// The inventory of the cluster.
    pub(super) target: Inventory,
    /// The client for writes to the cluster.
    pub(super) cluster: LookupdClient,
}

impl Inventories {
    /// Reads both sides.
    pub(super) async fn fetch(registries: RegistryArgs) -> Result<Inventories, CliError> {
        let tls_args = &registries.tls_args;
        let token = Token::load(registries.token_file.as_deref())?;
        let cluster = cluster_client(registries.to, tls_args, token).await?;
        // The nsqlookupds must not learn the cluster's token.
        let token = match &registries.from_token_file {
            Some(file) => Token::load(Some(file))?,
            None => None,
        };
        let role = Role::Source {
            stale: registries.stale,
        };
        let mut sources = Vec::new();
        for address in registries.from {
            let name = address.to_string();
            let source = LookupdClient::new(role, vec![address], tls_args, token.clone())?;
            sources.push((name, source));
        }
        // Reading can take a long time, and a wrong address should be reported immediately.
        for lookupd in sources.iter().map(|(_, source)| source).chain([&cluster]) {
            lookupd.client.ping().await?;
        }
        let mut inventories = Vec::new();
        for (name, source) in sources {
            let advise = |error| with_token_advice(error, "provide a token with --from-token-file");
            let inventory = fetch_inventory(&source, &name).await.map_err(advise)?;
            inventories.push((name, inventory));
        }
        let target = fetch_inventory(&cluster, "the cluster").await?;
        Ok(Inventories {
            source: Inventory::union(inventories.iter().map(|(_, inventory)| inventory)),
            per_source: inventories,
            target,
            cluster,
        })
    }
}

/// Replaces the usual advice about tokens, because `--token-file` applies only to the cluster.
fn with_token_advice(error: CliError, advice: &str) -> CliError {
    CliError::new(error.kind, error.reason.replace(TOKEN_ADVICE, advice))
}

/// Reads the union of these nsqlookupds, or the cluster if `from` is empty.
pub(super) async fn fetch_union(
    client_args: &ClientArgs,
    from: &[Address],
) -> Result<Inventory, CliError> {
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

/// Creates a client of the cluster in `--to` or in the environment, or of the member on this machine. An nsqlookupd at
/// the default address is rejected: it is most likely one of the sources, so nothing would differ.
async fn cluster_client(
    endpoints: Option<Vec<Address>>,
    tls_args: &TlsArgs,
    token: Option<Token>,
) -> Result<LookupdClient, CliError> {
    let endpoints = match endpoints {
        None => endpoints_from_environment()?,
        endpoints => endpoints,
    };
    if let Some(endpoints) = endpoints {
        return LookupdClient::new(Role::Target, endpoints, tls_args, token);
    }
    let local = Address::parse(LOCAL_ENDPOINT).map_err(CliError::other)?;
    let cluster = LookupdClient::new(Role::Target, vec![local], tls_args, token)?;
    // Only a raftlookupd has a cluster status.
    match cluster.client.status().await {
        Err(error) if error.kind == FailureKind::WrongServer => Err(CliError::other(format!(
            "{error}; specify a member with --to"
        ))),
        status => status.map(|_| cluster),
    }
}

/// Size limit of one topic's list of channels: enough for more than 100,000 channels.
const MAX_CHANNEL_LIST_BYTES: usize = 8 << 20;

/// The limit of topics and channels in one registry. All of them are held in memory.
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
pub(super) async fn fetch_inventory(
    lookupd: &LookupdClient,
    name: &str,
) -> Result<Inventory, CliError> {
    // Producers first: the lists that are read later contain whatever they have registered.
    let nodes: Nodes = lookupd.get("/nodes", &[], MAX_RESPONSE_BYTES).await?;
    let Topics { topics } = lookupd.get("/topics", &[], MAX_RESPONSE_BYTES).await?;
    let mut invalid = InvalidNames::default();
    let topics: BTreeSet<String> = invalid.filter_valid(topics).into_iter().collect();

    let mut inventory = Inventory::default();
    let mut name_count = topics.len();
    let mut progress = Progress::new(format!("reading {name}, topics"), topics.len());
    let read = |topic: String| {
        let lookupd = lookupd.clone();
        async move {
            let params = [("topic", topic.as_str())];
            let read = lookupd.get::<Channels>("/channels", &params, MAX_CHANNEL_LIST_BYTES);
            let channels = read.await?.channels;
            Ok((topic, channels))
        }
    };
    for_each_concurrent(topics, read, |(topic, channels)| {
        let channels = invalid.filter_valid(channels);
        name_count += channels.len();
        if name_count > MAX_NAMES {
            let reason = format!("{name}: more than {MAX_NAMES} topics and channels");
            return Err(CliError::other(reason));
        }
        let contents = inventory.topics.entry(topic).or_default();
        contents.channels.extend(channels);
        progress.increment();
        Ok(())
    })
    .await?;
    for node in nodes.producers {
        inventory.add_nsqd(node);
    }
    invalid.report(name);
    Ok(inventory)
}

/// Reads the topics and channels in a backup. Its nsqds and tombstones are out of date, so they are left out.
pub(super) fn read_backup(file: &Path) -> Result<Inventory, CliError> {
    let db = load_registry(file)?;
    let (mut inventory, mut invalid) = (Inventory::default(), InvalidNames::default());
    for topic in invalid.filter_valid(db.topics().map(String::from).collect()) {
        let channels = db.channels(&topic).into_iter().flatten();
        let channels = invalid.filter_valid(channels.map(String::from).collect());
        let contents = inventory.topics.entry(topic).or_default();
        contents.channels.extend(channels);
    }
    invalid.report("the backup");
    Ok(inventory)
}

impl InvalidNames {
    /// Returns the valid names, and records the invalid ones.
    fn filter_valid(&mut self, names: Vec<String>) -> Vec<String> {
        let (valid, invalid): (Vec<String>, Vec<String>) = names
            .into_iter()
            .partition(|name| is_valid_name(name.as_bytes()));
        self.count += invalid.len();
        let free_slots = MAX_INVALID_EXAMPLES.saturating_sub(self.examples.len());
        for name in invalid.iter().take(free_slots) {
            let start: String = name.chars().take(MAX_EXAMPLE_CHARS).collect();
            self.examples.push(format!("{start:?}"));
        }
        valid
    }

    fn report(&self, name: &str) {
        if self.count > 0 {
            let (count, examples) = (self.count, self.examples.join(", "));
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
}
