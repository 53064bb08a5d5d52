//! Visits the nsqds for `raftlookupd doctor`.

use std::time::Duration;

use tokio::time::{Instant, timeout, timeout_at};

use super::evidence::{ProbeResult, SurveyedNsqd};
use crate::cli::fleet::lookupds::LookupdClassifier;
use crate::cli::fleet::selection::{Purpose, select};
use crate::cli::fleet::survey::FleetSurvey;
use crate::cli::fleet::{Fleet, visit_each};
use crate::http_client::dial::resolve;
use crate::nsqd::client::{
    NsqdClient, NsqdError, STEP_TIMEOUT, check_connect, is_unusable, try_addresses,
};

/// Timeout for all probes together. The nsqds that have not been probed by then are not evaluated.
const TOTAL_TIMEOUT: Duration = Duration::from_secs(60);

/// Connects to each nsqd as a consumer would, and checks its list of lookupds.
pub(super) async fn probe_all(fleet: &Fleet<'_>, nsqds: &mut [SurveyedNsqd]) {
    let deadline = Instant::now() + TOTAL_TIMEOUT;
    let classifier = lookupd_classifier(fleet).await;
    let visit = async |nsqd: &mut SurveyedNsqd| {
        let client = probe(fleet, nsqd).await;
        nsqd.probe = Some(
            client
                .as_ref()
                .err()
                .cloned()
                .unwrap_or(ProbeResult::Identified),
        );
        if let (Ok(Some(client)), Some(classifier)) = (client, &classifier) {
            nsqd.lookupds = classifier
                .entries(&client, &nsqd.producer)
                .await
                .unwrap_or_default();
        }
    };
    let _ = timeout_at(deadline, visit_each("probing nsqds", nsqds, visit)).await;
}

/// Asks all listed nsqds for their queues, because the registry may not know which of them have the topic. The other
/// checks are useful without this one.
pub(super) async fn survey_queues(
    fleet: &Fleet<'_>,
    topic: Option<&str>,
) -> Result<FleetSurvey, String> {
    let evidence = async {
        // A stale registry would lack names that the nsqds have registered.
        fleet.cluster.check_quorum().await?;
        let selection = select(fleet.cluster.all_nsqds().await?, Purpose::Diagnose, &[])?;
        fleet.survey(&selection.to_visit, topic).await
    };
    match timeout(TOTAL_TIMEOUT, evidence).await {
        // Further lines repeat the cluster's problems, which are findings.
        Ok(evidence) => evidence.map_err(|error| error.reason.lines().take(1).collect()),
        Err(_) => Err("that takes more than a minute; see raftlookupd queues".into()),
    }
}

/// Returns `None` unless all members' addresses are known, or a member that is down would pass for a former one.
async fn lookupd_classifier(fleet: &Fleet<'_>) -> Option<LookupdClassifier> {
    let members = fleet.cluster.members().await.ok()?.body.members;
    let addresses = members
        .into_iter()
        .map(|member| Some((member.name, member.tcp_address?)));
    Some(LookupdClassifier::new(addresses.collect::<Option<_>>()?).await)
}

async fn probe(fleet: &Fleet<'_>, nsqd: &SurveyedNsqd) -> Result<Option<NsqdClient>, ProbeResult> {
    let addresses = resolve(&nsqd.host, nsqd.tcp_port, STEP_TIMEOUT)
        .await
        .map_err(|error| ProbeResult::Unresolved(error.to_string()))?;
    if let Some(first) = addresses.first()
        && addresses.iter().all(|address| is_unusable(address.ip()))
    {
        return Err(ProbeResult::Unusable(first.ip().to_string()));
    }
    try_addresses(&addresses, check_connect)
        .await
        .map_err(ProbeResult::Unreachable)?;
    match NsqdClient::connect(&nsqd.producer, &fleet.tls).await {
        Ok(client) => Ok(Some(client)),
        // Only an nsqd responds like this, and consumers may have certificates that this command lacks.
        Err(NsqdError::TlsRequired(_) | NsqdError::HttpsFails(_)) => Ok(None),
        Err(NsqdError::OtherNsqd(other)) => Err(ProbeResult::OtherNsqd(other)),
        // The finding names the port itself.
        Err(NsqdError::Unreachable { reason, .. } | NsqdError::ResponseLost { reason, .. }) => {
            Err(ProbeResult::HttpUnreachable(reason))
        }
        Err(error) => Err(ProbeResult::HttpUnreachable(error.to_string())),
    }
}
