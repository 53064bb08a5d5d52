//! Visits the nsqds of a cluster, compares their queues with the registry, and mends the difference.
//!
//! A channel gets messages only on the nsqds that have it, and an nsqd asks the registry only when it creates the topic.
//! Members can create missing channels too, but only commands delete anything on an nsqd.
//!
//! - `comparison` compares the registry with what nsqds report. PURE.
//! - `survey` collects both sides for it.
//! - `create` and `delete` change the nsqds, and `outcome` reports what they have done.
//! - `hints` says what a command without `--on-nsqds` has left undone.

pub(super) mod comparison;
mod create;
mod delete;
pub(super) mod hints;
pub(super) mod outcome;
pub(super) mod survey;

use std::time::Duration;

use futures_util::{StreamExt, stream};
use rustls::ClientConfig;

use crate::api::RegisteredNsqd;
use crate::cli::client::ClusterClient;
use crate::cli::client::credentials::NsqdTlsArgs;
use crate::cli::client::retry::{RETRY_TIMEOUT, retry};
use crate::cli::output::{join_some, print_note};
use crate::cli::progress::Progress;
use crate::error::CliError;
use crate::nsqd::client::{NsqdClient, NsqdError};
use crate::text::escape::escape;
pub(super) use delete::Deletion;

/// An nsqd that hangs occupies one of these places for a few seconds.
const MAX_CONCURRENT_VISITS: usize = 64;

const PROGRESS_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// How often a change looks for nsqds that have appeared meanwhile.
const MAX_ROUNDS: usize = 5;

/// The time within which an nsqd's change usually reaches the registry.
const REGISTRATION_DELAY: Duration = Duration::from_millis(500);

// The flags of a change that can include the nsqds.
#[derive(Debug, Clone, Default, PartialEq, Eq, clap::Args)]
pub(super) struct OnNsqdsArgs {
    /// Also make the change on the connected nsqds, which this machine must reach. The exit status is 0 only if every
    /// listed nsqd has confirmed
    #[arg(long)]
    pub(super) on_nsqds: bool,
    #[command(flatten)]
    nsqd_tls_args: NsqdTlsArgs,
}

impl OnNsqdsArgs {
    /// Returns `None` without the flag. Call it before any change, so that an unusable certificate changes nothing.
    pub(super) fn fleet<'a>(
        &self,
        cluster: &'a ClusterClient,
    ) -> Result<Option<Fleet<'a>>, CliError> {
        self.on_nsqds
            .then(|| Fleet::new(cluster, &self.nsqd_tls_args))
            .transpose()
    }
}

/// The nsqds of a cluster.
pub(super) struct Fleet<'a> {
    pub(super) cluster: &'a ClusterClient,
    pub(super) tls: ClientConfig,
}

impl<'a> Fleet<'a> {
    pub(super) fn new(
        cluster: &'a ClusterClient,
        tls_args: &NsqdTlsArgs,
    ) -> Result<Self, CliError> {
        let tls = tls_args.client_config().map_err(CliError::other)?;
        Ok(Fleet { cluster, tls })
    }

    /// The nsqds that a change must reach. Fails without a quorum, because the list could lack some.
    async fn nsqds_to_change(&self) -> Result<Vec<RegisteredNsqd>, CliError> {
        let read = async || {
            // A linearizable list would omit the nsqds whose registration is pending.
            let mut nsqds = self.cluster.all_nsqds().await?;
            self.cluster.check_quorum().await?;
            // A hidden nsqd has probably stopped, and would fail every command for as long as its record lasts.
            nsqds.retain(|nsqd| !nsqd.hidden);
            Ok(nsqds)
        };
        retry(RETRY_TIMEOUT, read).await
    }

    /// Names the nsqds that a change leaves out.
    async fn warn_of_hidden(&self) {
        let all = self.cluster.all_nsqds().await.unwrap_or_default();
        let hidden = Vec::from_iter(
            all.iter()
                .filter(|nsqd| nsqd.hidden)
                .map(|nsqd| nsqd.producer.address()),
        );
        if !hidden.is_empty() {
            let names = join_some(&hidden, hidden.len());
            print_note(&escape(&format!(
                "warning: skipping the nsqds that lookups no longer list: {names}"
            )));
        }
    }

    /// Connects to an nsqd that is connected to this cluster now. A restored copy of a cluster lists the nsqds of the
    /// original for a while, and must not touch them.
    async fn connect(&self, nsqd: &RegisteredNsqd) -> Result<NsqdClient, NsqdError> {
        if nsqd.members.is_empty() && nsqd.connections.is_empty() {
            return Err(NsqdError::Other(
                "it is not connected to any member at the moment; see raftlookupd doctor".into(),
            ));
        }
        let connected = NsqdClient::connect(&nsqd.producer, &self.tls).await;
        connected.map_err(|error| error.with_tls_advice("--nsqd-ca-file and --nsqd-cert-file"))
    }
}

/// Visits many nsqds at a time, and returns the results in any order. `label` names the work in lines of progress.
pub(super) async fn visit_each<N, T>(
    label: &str,
    nsqds: impl IntoIterator<Item = N>,
    visit: impl AsyncFn(N) -> T,
) -> Vec<T> {
    let nsqds = Vec::from_iter(nsqds);
    let mut progress = Progress::on_terminal(label, nsqds.len());
    let mut visits = stream::iter(nsqds)
        .map(|nsqd| visit(nsqd))
        .buffer_unordered(MAX_CONCURRENT_VISITS);
    let mut results = Vec::new();
    loop {
        match tokio::time::timeout(PROGRESS_CHECK_INTERVAL, visits.next()).await {
            Ok(Some(result)) => {
                results.push(result);
                progress.increment();
            }
            Ok(None) => return results,
            Err(_) => progress.report_if_due(),
        }
    }
}
