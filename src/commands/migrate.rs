//! Runs `raftlookupd import` and `raftlookupd diff`, which help to migrate from nsqlookupd to a
//! cluster.
//!
//! Both `fetch` what the sources and the cluster list, as an `inventory` of each side. `diff` prints how they differ;
//! `import` creates in the cluster what only the sources have. Everything uses the
//! public HTTP interface, so each side can be an nsqlookupd or a member.
//!
//! # Invariants
//! - Nothing is ever deleted, on either side, and nothing is written to a source.
//! - Only what is missing is imported, so an import can be repeated at any time.
//! - Everything is read before anything is written.
//! - Names from the network are validated before they are used or printed.

mod args;
mod diff;
mod fetch;
mod import;
mod inventory;

use std::collections::{BTreeMap, BTreeSet};

use crate::commands::Ended;
use crate::commands::address::Address;
use crate::commands::endpoints::Target;
use crate::error::{Error, Failed, FailureKind, Result};
pub(super) use args::{Migrate, two_dashes};

/// The topics and channels that last longer than their nsqds, at these nsqlookupds or else in the cluster.
pub(super) async fn durable_names(
    target: &Target,
    from: &[Address],
) -> std::result::Result<BTreeMap<String, BTreeSet<String>>, Failed> {
    let read = fetch::all(target, from).await;
    let inventory = read.map_err(|error| match error {
        Error::Cluster(failed) => failed,
        error => Failed::new(FailureKind::Failed, error.to_string()),
    })?;
    Ok(inventory.durable_names())
}

/// Runs `import` or `diff`. Results go to standard output, everything else to standard error.
pub(super) async fn run(command: Migrate) -> Result<Ended> {
    match command {
        Migrate::Import(import) => import::run(import).await.map(|()| Ended::Well),
        Migrate::Diff(diff) => diff::run(diff)
            .await
            .map_err(|error| Error::NotCompared(Box::new(error))),
    }
}
