//! Reads the inventories of both sides of a migration: the nsqlookupds, and the cluster.

use std::collections::BTreeSet;

use hyper::header::HeaderValue;

use crate::api::{Channels, Nodes, Topics};
use crate::commands::address::Address;
use crate::commands::credentials::{Https, authorization};
use crate::commands::endpoints::{
    DEFAULT_ENDPOINT, MAX_RESPONSE_BYTES, Target, endpoints_from_environment,
};
use crate::commands::http_client::each;
use crate::commands::migrate::Registries;
use crate::commands::migrate::client::{Lookupd, Role};
use crate::commands::migrate::inventory::{Inventory, TopicContents};
use crate::commands::migrate::progress::Progress;
use crate::commands::output::note;
use crate::error::{Failed, FailureKind};
use crate::nsqd::protocol::is_valid_name;

/// The contents of running nsqlookupds and of a cluster.
pub(super) struct Sides {
    /// The inventory of each nsqlookupd, with its address.
    pub(super) each: Vec<(String, Inventory)>,
    /// The union of the nsqlookupds' inventories.
    pub(super) there: Inventory,
    /// The inventory of the cluster.
    pub(super) here: Inventory,
    /// The client for writes to the cluster.
    pub(super) cluster: Lookupd,
}

impl Sides {
    /// Reads both sides.
    pub(super) async fn read(registries: Registries) -> Result<Sides, Failed> {
        let https = &registries.https;
        let token = authorization(registries.token_file.as_deref())?;
        let cluster = cluster(registries.to, https, token).await?;
        // The nsqlookupds must not learn the cluster's token.
        let token = match registries.from_token_file.as_deref() {
            Some(file) => authorization(Some(file))?,
            None => None,
        };
        let role = Role::Source {
            stale: registries.stale,
        };
        let sources = registries
            .from
            .into_iter()
            .map(|address| {
                let name = address.to_string();
                Ok((
                    name,
                    Lookupd::new(role, vec![address], https, token.clone())?,
                ))
            })
            .collect::<Result<Vec<_>, Failed>>()?;
        // Reading can take a long time, and a wrong address should be reported immediately.
        for registry in sources.iter().map(|(_, source)| source).chain([&cluster]) {
            registry.client.ping().await?;
        }
        let mut each = Vec::new();
        for (name, source) in sources {
            let inventory = inventory(&source, &name).await?;
            each.push((name, inventory));
        }
        let here = inventory(&cluster, "the cluster").await?;
        Ok(Sides {
            there: Inventory::union(each.iter().map(|(_, inventory)| inventory)),
            each,
            here,
            cluster,
        })
    }
}

/// Reads the union of these nsqlookupds, or the cluster if `from` is empty.
pub(super) async fn all(target: &Target, from: &[Address]) -> Result<Inventory, Failed> {
    if from.is_empty() {
        let token = authorization(target.token_file.as_deref())?;
        let endpoints = target.endpoints.clone();
        let cluster = Lookupd::new(Role::Target, endpoints, &target.https, token)?;
        cluster.client.ping().await?;
        return inventory(&cluster, "the cluster").await;
    }
    let mut each = Vec::new();
    for address in from {
        let role = Role::Source { stale: false };
        // The nsqlookupds must not learn the cluster's token.
        let source = Lookupd::new(role, vec![address.clone()], &target.https, None)?;
        source.client.ping().await?;
        each.push(inventory(&source, &address.to_string()).await?);
    }
    Ok(Inventory::union(&each))
}

/// Creates a client of the cluster in `--to` or in the environment, or of the member on this machine. An nsqlookupd at
/// the default address is rejected: it is most likely one of the sources, so nothing would differ.
async fn cluster(
    named: Option<Vec<Address>>,
    https: &Https,
    token: Option<HeaderValue>,
) -> Result<Lookupd, Failed> {
    let named = match named {
        None => endpoints_from_environment()?,
        named => named,
    };
    if let Some(named) = named {
        return Lookupd::new(Role::Target, named, https, token);
    }
    let here = Address::parse(DEFAULT_ENDPOINT).map_err(Failed::other)?;
    let cluster = Lookupd::new(Role::Target, vec![here], https, token)?;
    // Only a raftlookupd has a cluster status.
    match cluster.client.get("/cluster/status").await {
        Err(failed) if failed.kind == FailureKind::WrongServer => Err(Failed::other(format!(
            "{failed}; specify a member with --to"
        ))),
        status => status.map(|_| cluster),
    }
}

/// Size limit of one topic's list of channels: enough for more than 100,000 channels.
const LONGEST_CHANNELS: usize = 8 << 20;

/// The limit of topics and channels in one registry. All of them are held in memory.
const MOST_NAMES: usize = 5_000_000;

/// How many invalid names are shown.
const MAX_INVALID_EXAMPLES: usize = 10;

/// How much of each invalid name is shown.
const MAX_EXAMPLE_CHARS: usize = 64;

/// Invalid names, which are skipped.
#[derive(Default)]
struct Odd {
    count: usize,
    shown: Vec<String>,
}

/// Reads everything that the registry lists. Messages refer to the registry as `name`.
pub(super) async fn inventory(registry: &Lookupd, name: &str) -> Result<Inventory, Failed> {
    // Producers first: the lists that are read later contain whatever they have registered.
    let nodes: Nodes = registry.get("/nodes", &[], MAX_RESPONSE_BYTES).await?;
    let Topics { topics } = registry.get("/topics", &[], MAX_RESPONSE_BYTES).await?;
    let mut odd = Odd::default();
    let topics: BTreeSet<String> = odd.without(topics).into_iter().collect();

    let mut inventory = Inventory::default();
    let mut names = topics.len();
    let mut progress = Progress::new(format!("reading {name}, topics"), topics.len());
    let read = |topic: String| {
        let registry = registry.clone();
        async move {
            let arguments = [("topic", topic.as_str())];
            let read: Channels = registry
                .get("/channels", &arguments, LONGEST_CHANNELS)
                .await?;
            Ok((topic, read.channels))
        }
    };
    each(topics, read, |(topic, channels)| {
        let channels = odd.without(channels);
        names += channels.len();
        if names > MOST_NAMES {
            let what = format!("{name}: more than {MOST_NAMES} topics and channels");
            return Err(Failed::other(what));
        }
        let read = TopicContents {
            channels: channels.into_iter().collect(),
            ..TopicContents::default()
        };
        inventory.topics.insert(topic, read);
        progress.step();
        Ok(())
    })
    .await?;
    for node in nodes.producers {
        inventory.list(node);
    }
    odd.note(name);
    Ok(inventory)
}

impl Odd {
    /// Returns the valid names, and records the invalid ones.
    fn without(&mut self, names: Vec<String>) -> Vec<String> {
        let (valid, odd): (Vec<String>, Vec<String>) = names
            .into_iter()
            .partition(|name| is_valid_name(name.as_bytes()));
        self.count += odd.len();
        let room = MAX_INVALID_EXAMPLES.saturating_sub(self.shown.len());
        for name in odd.iter().take(room) {
            let start: String = name.chars().take(MAX_EXAMPLE_CHARS).collect();
            self.shown.push(format!("{start:?}"));
        }
        valid
    }

    fn note(&self, name: &str) {
        if self.count > 0 {
            let (count, shown) = (self.count, self.shown.join(", "));
            note(&format!(
                "{name}: skipped {count} invalid names, such as {shown}"
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn odd_names_are_left_out() {
        let mut odd = Odd::default();
        let long = "ä".repeat(1000);
        let names = ["a", "*", "b#ephemeral", "c d", &long].map(String::from);
        assert_eq!(odd.without(names.to_vec()), ["a", "b#ephemeral"]);
        assert_eq!(odd.count, 3);
        assert_eq!(odd.shown[..2], [r#""*""#, r#""c d""#]);
        assert_eq!(odd.shown[2].chars().count(), 64 + 2);
        odd.without(vec!["*".into(); 100]);
        assert_eq!((odd.count, odd.shown.len()), (103, 10));
    }
}
