//! Regularly opens a new connection to each peer, and tells the peers which of these attempts fail.
//!
//! A probe resolves the name, dials, authenticates and performs the handshake, as a restarted member would. Its
//! connection then replaces the idle ones. Health and the leader use the results: see [`links`](crate::peer::links).
//!
//! The exchange of reports also measures the distance. A peer that is too distant counts as a broken link, except
//! between the leader and a voter. That is left to the self-check, so that a busy leader is not deposed for its links.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use raftlookupd_storage::registry::values::MemberId;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::cluster_state::view::ClusterView;
use crate::fitness::is_running;
use crate::health::{Alarm, LinkError};
use crate::monitor::alarms::{AlarmSource, OwnAlarms};
use crate::peer::client::PeerClient;
use crate::peer::connection::Resolver;
use crate::peer::message::{LinkReport, ProbeEntryRequest};
use crate::timing::{CONNECT_AND_RPC_TIMEOUT, LINK_PROBE_INTERVAL, LINK_RETRY_INTERVAL};
use crate::types::PeerNode;

/// Probes the links of one member.
#[derive(Clone)]
pub(crate) struct LinkProbe {
    pub(crate) view: ClusterView,
    pub(crate) peers: PeerClient,
    pub(crate) resolver: Arc<Resolver>,
    pub(crate) alarms: Arc<OwnAlarms>,
}

impl LinkProbe {
    /// Runs for as long as the member does. Each peer has its own task, so that a silent peer delays no other probe.
    pub(crate) async fn run(self) {
        let (mut tasks, mut probed) = (JoinSet::new(), BTreeSet::new());
        loop {
            for (id, node) in self.view.other_nodes() {
                if !node.is_announced() && probed.insert(id) {
                    tasks.spawn(self.clone().probe_peer(id));
                }
            }
            self.alarms
                .set(AlarmSource::LinkProbe, self.unresolved_name());
            tokio::select! {
                Some(Ok(id)) = tasks.join_next() => drop(probed.remove(&id)),
                () = tokio::time::sleep(LINK_RETRY_INTERVAL) => {}
            }
        }
    }

    /// The alarm about a peer that this member reaches only because it has cached the addresses of the peer's name.
    fn unresolved_name(&self) -> Option<Alarm> {
        let (mut peers, contacts) = (self.view.other_nodes(), self.view.contacts());
        // A stopped container loses its name, which says nothing about the name servers.
        peers.retain(|id, _| contacts.get(*id).is_none_or(|it| !it.dials.is_failing()));
        peers.into_values().find_map(|PeerNode { address, .. }| {
            let error = self.resolver.error(&address)?;
            Some(Alarm::NameUnresolved { address, error })
        })
    }

    /// Keeps a connection open for the heartbeats that this member sends if it is elected. Across regions, dialling
    /// takes longer than the voters wait for a new leader. Connections to and from the leader are in use anyway.
    async fn keep_bulk_connection(&self, id: MemberId, node: &PeerNode) {
        let involves_leader = self
            .view
            .leader()
            .is_some_and(|leader| leader == id || leader == self.view.own_id());
        if !involves_leader && is_running(self.view.contacts().since_last_response(id)) {
            // The next probe reports a link that fails.
            let _ = self
                .peers
                .call(id, node, ProbeEntryRequest(Vec::new()), LINK_RETRY_INTERVAL)
                .await;
        }
    }

    /// Returns the id when the peer is no longer a member.
    async fn probe_peer(self, id: MemberId) -> MemberId {
        let mut next_probe = Instant::now();
        let (mut last_report, mut is_logged) = (LinkReport::default(), false);
        let contacts = self.view.contacts();
        while let Some(node) = self.view.node(id) {
            let is_due = Instant::now() >= next_probe;
            if is_due && self.peers.connect(id, &node).await {
                next_probe = Instant::now() + LINK_PROBE_INTERVAL;
            }
            let report = self.view.link_report();
            // After one slow round trip, the next ones follow quickly, so that the verdict takes only a few seconds.
            let is_suspect = contacts.distance(id).is_suspect(self.view.rpc_timeout());
            if (is_due || report != last_report || !report.0.is_empty() || is_suspect)
                && exchange_reports(&self.view, &self.peers, id, &node, LINK_RETRY_INTERVAL).await
            {
                // The call itself may have opened a connection.
                let error = contacts.get(id).and_then(|contact| contact.link_error());
                is_logged = log_transition(&node, error.as_deref(), is_logged);
                last_report = report;
            }
            tokio::join!(
                self.keep_bulk_connection(id, &node),
                tokio::time::sleep(LINK_RETRY_INTERVAL)
            );
        }
        id
    }
}

/// Measures the distance to the voters now, and tells the leader. A learner would otherwise be promoted before the
/// regular probes have a verdict.
pub(crate) async fn report_distances(view: &ClusterView, peers: &PeerClient) {
    let own_name = view.name(view.own_id());
    let mut voters = view.other_voters();
    // A voter with the same name is the dead one that this member replaces.
    voters.retain(|(_, node)| node.name != own_name);
    let measurements = voters.into_iter().map(|(id, node)| async move {
        while exchange_reports(view, peers, id, &node, CONNECT_AND_RPC_TIMEOUT).await
            && view.contacts().distance(id).is_suspect(view.rpc_timeout())
            && !view.is_too_distant(id)
        {}
    });
    join_all(measurements).await;
    if let Some((id, leader)) = view.remote_leader() {
        exchange_reports(view, peers, id, &leader, CONNECT_AND_RPC_TIMEOUT).await;
    }
}

/// Exchanges the reports of broken links with a peer, and measures the round trip. Returns whether the peer responded.
async fn exchange_reports(
    view: &ClusterView,
    peers: &PeerClient,
    id: MemberId,
    node: &PeerNode,
    min_timeout: Duration,
) -> bool {
    let contacts = view.contacts();
    let sent_at = Instant::now();
    let response = peers
        .call(
            id,
            node,
            view.link_report(),
            view.rpc_timeout().max(min_timeout),
        )
        .await;
    contacts.record_distance(id, response.is_ok().then(|| sent_at.elapsed()));
    let are_followers = view
        .confirmed_leader()
        .is_some_and(|it| it != id && it != view.own_id());
    let is_learner = !view.voters().contains(&view.own_id());
    contacts.set_too_distant(id, (are_followers || is_learner) && view.is_too_distant(id));
    response
        .map(|theirs| contacts.record_link_report(id, theirs))
        .is_ok()
}

/// Logs one line when the link to a peer that still responds breaks, and one when it works again. Returns whether it is
/// broken.
fn log_transition(node: &PeerNode, error: Option<&str>, was_broken: bool) -> bool {
    let (peer, address) = (&node.name, &node.address);
    match (error.map(LinkError::decode), was_broken) {
        (Some(LinkError::TooDistant), false) => {
            tracing::error!(peer, address, error, "the link to a peer is too slow");
        }
        (Some(LinkError::Other(error)), false) => {
            // Only a warning, because name servers disagree for a while after a peer has got a new address.
            tracing::warn!(
                peer,
                address,
                error,
                "cannot open a new connection to a peer"
            );
        }
        (None, true) => tracing::info!(peer, address, "the link to a peer works again"),
        _ => {}
    }
    error.is_some()
}
