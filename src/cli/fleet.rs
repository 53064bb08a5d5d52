//! Visits the nsqds of a cluster, compares their queues with the registry, and mends the difference.
//!
//! A channel gets messages only on the nsqds that have it, and an nsqd asks the registry only when it creates the topic.
//! Members can create missing channels too, but only commands delete anything on an nsqd.
//!
//! - `selection` decides which nsqds a command visits, and `shared_address` whether an address belongs to two. Both are PURE.
//! - `comparison` compares the registry with what nsqds report. PURE.
//! - `survey` (PURE) holds both sides, and what could not be seen. `collect` and `registry` fill it.
//! - `delivery` decides whether a channel gets its messages, and `knowledge` which sums are certain. Both are PURE.
//! - `create` and `delete` change the nsqds, and `outcome` reports what they have done.
//! - `stopped` recognizes the nsqds that stop during a command.
//! - `hints` says what a command without `--on-nsqds` has left undone.
//! - `lookupds` finds out where the entries in an nsqd's list of lookupds lead.

mod collect;
pub(super) mod comparison;
mod create;
mod delete;
pub(super) mod delivery;
pub(super) mod hints;
pub(super) mod knowledge;
pub(super) mod lookupds;
pub(super) mod outcome;
mod registry;
pub(super) mod selection;
pub(super) mod shared_address;
pub(super) mod stopped;
pub(super) mod survey;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures_util::{StreamExt, stream};
use rustls::ClientConfig;

use crate::api::{Nsqds, RegisteredNsqd};
use crate::cli::client::ClusterClient;
use crate::cli::client::credentials::NsqdTlsArgs;
use crate::cli::client::retry::{RETRY_TIMEOUT, retry};
use crate::cli::output::progress::Progress;
use crate::cli::output::{join_some, print_note};
use crate::error::CliError;
use crate::nsqd::client::identity::ExpectedProcess;
use crate::nsqd::client::lookupds::LookupdRequests;
use crate::nsqd::client::stats::NsqdStats;
use crate::nsqd::client::{NsqdClient, NsqdError};
use crate::text::escape::escape;
pub(super) use delete::Deletion;
use selection::{Purpose, Selection, is_connected, select};
use shared_address::is_address_shared;

/// An nsqd that hangs occupies one of these places for a few seconds.
const MAX_CONCURRENT_VISITS: usize = 64;

const PROGRESS_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// How often a change looks for nsqds that have appeared meanwhile.
const MAX_ROUNDS: usize = 5;

/// The time within which an nsqd's change usually reaches the registry.
const REGISTRATION_DELAY: Duration = Duration::from_millis(500);

/// The time within which the registry shows that a member has stopped: an election, three seconds of silence, and a margin.
const ABSENCE_TIMEOUT: Duration = Duration::from_secs(8);

const SHARED_ADDRESS: &str = "another nsqd seems to announce the same address, and cannot be asked: give each nsqd its own \
    --broadcast-address";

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
    /// When the nsqds were last listed.
    listed_at: Cell<Instant>,
    /// Whether an address is shared, for those about which the registry was asked again since then.
    verdicts: RefCell<BTreeMap<String, bool>>,
}

impl<'a> Fleet<'a> {
    pub(super) fn new(
        cluster: &'a ClusterClient,
        tls_args: &NsqdTlsArgs,
    ) -> Result<Self, CliError> {
        let tls = tls_args.client_config().map_err(CliError::other)?;
        Ok(Fleet::with_tls(cluster, tls))
    }

    /// A caller that lists the nsqds itself must do that first.
    pub(super) fn with_tls(cluster: &'a ClusterClient, tls: ClientConfig) -> Self {
        Fleet {
            cluster,
            tls,
            listed_at: Cell::new(Instant::now()),
            verdicts: RefCell::default(),
        }
    }

    /// All nsqds that the registry has, with their connections to each endpoint that responds in time.
    pub(super) async fn list_nsqds(&self) -> Result<Vec<RegisteredNsqd>, CliError> {
        let (Nsqds { mut nsqds }, views) = self.cluster.all_nsqds_with_others().await?;
        self.listed_at.set(Instant::now());
        self.verdicts.borrow_mut().clear();
        let mut by_address: BTreeMap<_, _> = nsqds
            .iter_mut()
            .map(|nsqd| (nsqd.producer.address(), nsqd))
            .collect();
        for seen in views.into_iter().flat_map(|view| view.nsqds) {
            if let Some(nsqd) = by_address.get_mut(&seen.producer.address()) {
                nsqd.add_connections(&seen.connections);
            }
        }
        Ok(nsqds)
    }

    /// The nsqds that a change must reach. Fails without a quorum, because the list could lack some.
    async fn nsqds_to_change(&self) -> Result<Selection, CliError> {
        let read = async || {
            // A linearizable list would omit the nsqds whose registration is pending.
            let nsqds = self.list_nsqds().await?;
            self.cluster.check_quorum().await?;
            select(nsqds, Purpose::Change, &[])
        };
        retry(RETRY_TIMEOUT, read).await
    }

    /// Asks an nsqd for the addresses of its connected publishers.
    pub(crate) async fn publishers(&self, nsqd: &RegisteredNsqd) -> Result<Vec<String>, NsqdError> {
        self.connect_if_registered(nsqd).await?.publishers().await
    }

    pub(super) async fn connect_if_registered(
        &self,
        nsqd: &RegisteredNsqd,
    ) -> Result<NsqdClient, NsqdError> {
        require_session(nsqd)?;
        self.connect(nsqd).await
    }

    /// Connects to an nsqd's HTTP port, and verifies that this nsqd responds there.
    pub(super) async fn connect(&self, nsqd: &RegisteredNsqd) -> Result<NsqdClient, NsqdError> {
        let connected =
            NsqdClient::connect(&nsqd.producer, ExpectedProcess::Registered, &self.tls).await;
        connected.map_err(|error| error.with_tls_advice("--nsqd-ca-file and --nsqd-cert-file"))
    }

    /// Asks an nsqd for the queues of one topic, or of all.
    async fn examine(
        &self,
        nsqd: &RegisteredNsqd,
        topic: Option<&str>,
    ) -> Result<ExaminedNsqd, NsqdError> {
        let client = self.connect_if_registered(nsqd).await?;
        self.examine_with(client, nsqd, topic).await
    }

    async fn examine_with(
        &self,
        client: NsqdClient,
        nsqd: &RegisteredNsqd,
        topic: Option<&str>,
    ) -> Result<ExaminedNsqd, NsqdError> {
        let lookupds = if nsqd.count_sessions() <= 1 {
            None
        } else if nsqd.count_surplus_sessions() == 0 {
            // One session at each member is the usual case, so a proxy that refuses this route must not fail the command.
            client.lookupds().await.ok()
        } else {
            Some(client.lookupds().await?)
        };
        let is_shared = self.confirm_shared_address(nsqd, lookupds.as_deref()).await;
        // The confirmation can take seconds, and a deletion needs fresh statistics, so they come last.
        let stats = client.stats(topic).await?;
        Ok(ExaminedNsqd {
            client,
            stats,
            doubt: is_shared.then(|| SHARED_ADDRESS.into()),
        })
    }

    /// Whether the address belongs to several nsqds. If a load balancer may only have moved one nsqd away from a member
    /// that has stopped, this waits until the registry can tell.
    pub(super) async fn confirm_shared_address(
        &self,
        nsqd: &RegisteredNsqd,
        lookupds: Option<&[String]>,
    ) -> bool {
        let is_shared = is_address_shared(nsqd, lookupds);
        if !is_shared || !nsqd.may_have_moved() {
            return is_shared;
        }
        let address = nsqd.producer.address();
        if let Some(verdict) = self.verdicts.borrow().get(&address) {
            return *verdict;
        }
        let verdict = self.stays_shared(&address, lookupds).await;
        self.verdicts.borrow_mut().insert(address, verdict);
        verdict
    }

    async fn stays_shared(&self, address: &str, lookupds: Option<&[String]>) -> bool {
        loop {
            // A read that fails refutes nothing.
            if let Ok(Some(current)) = self.cluster.nsqd(address).await
                && !is_address_shared(&current, lookupds)
            {
                return false;
            }
            // The member would have stopped before the listing, so all nsqds share one deadline.
            if self.listed_at.get().elapsed() > ABSENCE_TIMEOUT {
                return true;
            }
            tokio::time::sleep(REGISTRATION_DELAY).await;
        }
    }
}

/// An nsqd that has responded.
struct ExaminedNsqd {
    client: NsqdClient,
    stats: NsqdStats,
    /// Why the response may not cover everything that consumers find at this address.
    doubt: Option<String>,
}

/// A restored copy of a cluster must not touch the nsqds of the original.
pub(super) fn require_session(nsqd: &RegisteredNsqd) -> Result<(), NsqdError> {
    if is_connected(nsqd) {
        return Ok(());
    }
    Err(NsqdError::Other(
        "it is not connected to any member at the moment; after a member's restart, its nsqds reconnect within 30 seconds".into(),
    ))
}

/// Names the nsqds that a change leaves out.
fn warn_of_hidden(selection: &Selection) {
    let hidden = &selection.hidden;
    if !hidden.is_empty() {
        let names = join_some(
            hidden.iter().map(|nsqd| nsqd.producer.address()),
            hidden.len(),
        );
        print_note(&escape(&format!(
            "warning: skipping the nsqds that lookups no longer list: {names}"
        )));
    }
}

/// Visits many nsqds at a time, and returns the results in any order. `label` names the work in lines of progress.
pub(super) async fn visit_each<N, T>(
    label: &str,
    nsqds: impl IntoIterator<Item = N>,
    visit: impl AsyncFn(N) -> T,
) -> Vec<T> {
    let nsqds: Vec<_> = nsqds.into_iter().collect();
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
