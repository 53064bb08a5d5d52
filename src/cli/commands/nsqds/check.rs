//! Runs `raftlookupd nsqds check`: compares the nsqds that are connected to each endpoint.
//!
//! A member knows nothing of an nsqd that it shuts out. During a migration, the remaining nsqlookupds do.

use std::collections::BTreeSet;

use serde::Serialize;
use serde_json::json;

use crate::cli::client::address::Address;
use crate::cli::client::{ClientArgs, ClusterClient};
use crate::cli::output::{pluralize, print_result};
use crate::error::{CliError, FailureKind};
use crate::text::escape::escape;

/// An nsqd that is connected to other endpoints, but not to this one.
#[derive(Serialize)]
struct MissingConnection<'a> {
    nsqd: &'a str,
    endpoint: String,
}

impl MissingConnection<'_> {
    fn to_text(&self) -> String {
        format!(
            "{} is not connected to {}\n",
            escape(self.nsqd),
            self.endpoint
        )
    }
}

/// Fails unless all endpoints have the same nsqds, and at least one.
pub(super) async fn run(client: &ClusterClient, args: &ClientArgs) -> Result<(), CliError> {
    let mut by_endpoint = Vec::new();
    for endpoint in &args.endpoints {
        let connected = connected_nsqds(client, endpoint).await;
        let connected = connected.map_err(|error| error.context(endpoint))?;
        by_endpoint.push((endpoint, connected));
    }
    let all: BTreeSet<&String> = by_endpoint.iter().flat_map(|(_, nsqds)| nsqds).collect();
    let mut missing = Vec::new();
    for &nsqd in &all {
        let lacking = by_endpoint.iter().filter(|(_, own)| !own.contains(nsqd));
        missing.extend(lacking.map(|(endpoint, _)| MissingConnection {
            nsqd,
            endpoint: endpoint.to_string(),
        }));
    }

    let is_complete = !all.is_empty() && missing.is_empty();
    let text = if is_complete {
        format!("every endpoint has {}\n", pluralize(all.len(), "nsqd"))
    } else {
        missing.iter().map(MissingConnection::to_text).collect()
    };
    let json_result = json!({ "nsqds": all.len(), "missing": missing });
    print_result(args.output, &json_result, &text)?;
    if is_complete {
        return Ok(());
    }
    let problem = if all.is_empty() {
        "no nsqd is connected to these endpoints"
    } else {
        "some nsqds are not connected to every endpoint"
    };
    Err(CliError::other(format!(
        "{problem}. An nsqd reconnects within 30 seconds; otherwise, check its --lookupd-tcp-address, the firewall, \
         and the member's --tcp-allow"
    )))
}

/// The addresses of the nsqds that have a connection to this very member or nsqlookupd.
async fn connected_nsqds(
    client: &ClusterClient,
    endpoint: &Address,
) -> Result<BTreeSet<String>, CliError> {
    // The timeout for a list of all nsqds is too long to wait for an endpoint that hangs.
    client.check_endpoint(endpoint).await?;
    match client.status_of(endpoint).await {
        // A member also lists the nsqds of its peers.
        Ok(_) => {
            let listed = client.listed_nsqds_of(endpoint).await?.nsqds;
            let own = listed.iter().filter(|nsqd| !nsqd.connections.is_empty());
            Ok(own.map(|nsqd| nsqd.producer.address()).collect())
        }
        // nsqlookupd has no status, and lists only its own nsqds.
        Err(error) if error.kind == FailureKind::WrongServer => {
            let nodes = client.nodes_of(endpoint).await?.producers;
            Ok(nodes.iter().map(|node| node.producer.address()).collect())
        }
        Err(error) => Err(error),
    }
}
