//! Adds the checks of `raftlookupd doctor` to the survey's first visit to each nsqd.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::timeout;

use super::evidence::ProbeResult;
use crate::api::{Producer, RegisteredNsqd};
use crate::cli::fleet::lookupds::{LookupdClassifier, LookupdEntry};
use crate::cli::fleet::survey::{FleetSurvey, Scope};
use crate::cli::fleet::{Fleet, require_session, visit_each};
use crate::error::CliError;
use crate::http_client::dial::resolve;
use crate::nsqd::client::lookupds::LookupdRequests;
use crate::nsqd::client::{
    NsqdClient, NsqdError, STEP_TIMEOUT, check_connect, is_unusable, try_addresses,
};

/// Timeout for one look at all nsqds.
pub(super) const VISITS_TIMEOUT: Duration = Duration::from_secs(60);

/// What a visit has found, apart from the queues.
pub(super) struct Probe {
    pub(super) result: ProbeResult,
    /// `None` if the nsqd's HTTP port cannot be reached, which the survey reports.
    pub(super) lookupds: Result<Option<LookupdList>, NsqdError>,
}

impl Probe {
    pub(super) fn has_failed(&self) -> bool {
        self.result != ProbeResult::Identified || self.lookupds.is_err()
    }
}

/// An nsqd's lookupds.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LookupdList {
    pub(super) addresses: Vec<String>,
    /// Whether the nsqd runs on this machine, where the addresses then mean the same.
    is_local: bool,
}

/// Takes the survey, and probes the nsqds that consumers would dial. The probes are by address.
pub(super) async fn survey_and_probe(
    fleet: &Fleet<'_>,
    scope: &Scope<'_>,
) -> Result<(FleetSurvey, BTreeMap<String, Probe>), CliError> {
    let probes = RefCell::new(BTreeMap::new());
    let connect = async |nsqd: &RegisteredNsqd, may_have_topic: bool| {
        if nsqd.hidden || !may_have_topic {
            return fleet.connect_if_registered(nsqd).await;
        }
        let (dialled, client) = tokio::join!(dial_tcp_port(&nsqd.producer), fleet.connect(nsqd));
        let result = dialled.err().unwrap_or_else(|| classify_http(&client));
        let lookupds = match &client {
            Ok(client) => client.lookupds().await.map(|addresses| {
                Some(LookupdList {
                    addresses,
                    is_local: client.is_local(&nsqd.producer),
                })
            }),
            Err(_) => Ok(None),
        };
        probes
            .borrow_mut()
            .insert(nsqd.producer.address(), Probe { result, lookupds });
        require_session(nsqd)?;
        client
    };
    let survey = fleet.survey_with(scope, connect).await?;
    Ok((survey, probes.into_inner()))
}

/// Finds out where the lookupds of the probed nsqds lead. Most nsqds have the same list, and a dead entry takes seconds, so
/// each list is checked once.
pub(super) async fn classify_lookupds(
    classifier: &LookupdClassifier,
    probes: &BTreeMap<String, Probe>,
) -> Result<BTreeMap<LookupdList, Vec<LookupdEntry>>, String> {
    let lists = BTreeSet::from_iter(probes.values().flat_map(|probe| &probe.lookupds).flatten());
    let classify = async |list: &LookupdList| {
        (
            list.clone(),
            classifier
                .classify(list.addresses.clone(), list.is_local)
                .await,
        )
    };
    let classified = timeout(
        VISITS_TIMEOUT,
        visit_each("checking lookupds", lists, classify),
    )
    .await;
    classified
        .map(BTreeMap::from_iter)
        .map_err(|_| format!("that takes more than {VISITS_TIMEOUT:?}"))
}

/// Connects as a consumer would.
async fn dial_tcp_port(nsqd: &Producer) -> Result<(), ProbeResult> {
    // An nsqd can announce any number. Nothing listens on port 0.
    let port = nsqd.tcp_port.try_into().unwrap_or_default();
    let addresses = resolve(&nsqd.broadcast_address, port, STEP_TIMEOUT)
        .await
        .map_err(|error| ProbeResult::Unresolved(error.to_string()))?;
    if let Some(first) = addresses.first()
        && addresses.iter().all(|address| is_unusable(address.ip()))
    {
        return Err(ProbeResult::Unusable(first.ip().to_string()));
    }
    try_addresses(&addresses, check_connect)
        .await
        .map_err(ProbeResult::Unreachable)
}

fn classify_http(connected: &Result<NsqdClient, NsqdError>) -> ProbeResult {
    match connected {
        // Only an nsqd responds with these errors, and consumers may have certificates that this command lacks.
        Ok(_) | Err(NsqdError::TlsRequired(_) | NsqdError::HttpsFails(_)) => {
            ProbeResult::Identified
        }
        Err(NsqdError::OtherNsqd(other)) => ProbeResult::OtherNsqd(other.clone()),
        Err(NsqdError::OtherHostname { registered, found }) => ProbeResult::OtherNsqd(format!(
            "an nsqd with the host name {found}, and not {registered}"
        )),
        // The finding names the port itself.
        Err(NsqdError::Unreachable { reason, .. } | NsqdError::ResponseLost { reason, .. }) => {
            ProbeResult::HttpUnreachable(reason.clone())
        }
        Err(error) => ProbeResult::HttpUnreachable(error.to_string()),
    }
}
