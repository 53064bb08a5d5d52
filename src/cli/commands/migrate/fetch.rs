//! Reads the inventories of both sides of a migration: the nsqlookupds, and the cluster.

use crate::cli::client::address::Address;
use crate::cli::client::credentials::TlsArgs;
use crate::cli::client::lookupd::{LookupdClient, Role};
use crate::cli::client::token::Token;
use crate::cli::client::{LOCAL_ENDPOINT, endpoints_from_environment};
use crate::cli::commands::migrate::RegistryArgs;
use crate::cli::inventory::Inventory;
use crate::cli::inventory::fetch::{fetch_inventory, with_token_advice};
use crate::error::{CliError, FailureKind};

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
