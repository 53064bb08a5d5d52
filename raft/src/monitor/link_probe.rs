//! Regularly opens a new connection to each peer, and tells the peers which of these attempts fail.
//!
//! A probe resolves the name, dials, authenticates and performs the handshake, as a restarted member would. Its
//! connection then replaces the idle ones. Health and the leader use the results: see [`links`](crate::peer::links).
//!
//! The exchange of reports also measures the distance between followers, which matters once their leader fails. The
//! distance to the leader is left to the self-check, so that a busy leader is not deposed for its links.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use raftlookupd_storage::registry::values::MemberId;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::cluster_state::view::ClusterView;
use crate::fitness::quorum::TOO_DISTANT;
use crate::health::Alarm;
use crate::monitor::reports::{AlarmSource, Reports};
use crate::peer::client::PeerClient;
use crate::peer::connection::Resolver;
use crate::peer::links::Distance;
use crate::peer::message::LinkReport;
use crate::types::PeerNode;

/// Interval between probes of a link that works.
const PROBE_INTERVAL: Duration = Duration::from_secs(4);

/// Interval between probes that fail, and between reports while any link is broken.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Probes the links of one member.
#[derive(Clone)]
pub(crate) struct LinkProbe {
    pub(crate) view: ClusterView,
    pub(crate) peers: PeerClient,
    pub(crate) resolver: Arc<Resolver>,
    pub(crate) reports: Arc<Reports>,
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
            self.reports
                .set_alarm(AlarmSource::LinkProbe, self.unresolved_name());
            tokio::select! {
                Some(Ok(id)) = tasks.join_next() => drop(probed.remove(&id)),
                () = tokio::time::sleep(RETRY_INTERVAL) => {}
            }
        }
    }

    /// The alarm about a peer that this member reaches only because it has cached the addresses of the peer's name.
    fn unresolved_name(&self) -> Option<Alarm> {
        let (mut peers, contacts) = (self.view.other_nodes(), self.view.contacts());
        peers.retain(|id, _| contacts.get(*id).is_none_or(|it| it.dials.error.is_none()));
        peers.into_values().find_map(|PeerNode { address, .. }| {
            let error = self.resolver.error(&address)?;
            Some(Alarm::NameUnresolved { address, error })
        })
    }

    /// Returns the id when the peer is no longer a member.
    async fn probe_peer(self, id: MemberId) -> MemberId {
        let mut next_probe = Instant::now();
        let (mut last_report, mut is_logged) = (LinkReport::default(), false);
        let (contacts, mut distance) = (self.view.contacts(), Distance::default());
        while let Some(node) = self.view.node(id) {
            let is_due = Instant::now() >= next_probe;
            if is_due && self.peers.connect(id, &node).await {
                next_probe = Instant::now() + PROBE_INTERVAL;
            }
            let leader = self.view.confirmed_leader();
            let are_followers = leader.is_some_and(|it| it != id && it != self.view.own_id());
            contacts.set_too_distant(id, are_followers && distance.is_too_long());
            let report = self.view.link_report();
            // After one slow round trip, the next ones follow quickly, so that the verdict takes only a few seconds.
            if is_due || report != last_report || !report.0.is_empty() || distance.is_suspect() {
                let (sent_at, limit) = (Instant::now(), self.view.rpc_timeout());
                let call = self
                    .peers
                    .call(id, &node, report.clone(), limit.max(RETRY_INTERVAL));
                let response = call.await;
                // A call that fails says nothing about the distance: the peer may be down.
                distance.record(are_followers && response.is_ok() && sent_at.elapsed() > limit);
                if let Ok(theirs) = response {
                    contacts.record_link_report(id, theirs);
                    // The call itself may have opened a connection.
                    let error = contacts.get(id).and_then(|contact| contact.link_error());
                    is_logged = log_transition(&node, error.as_deref(), is_logged);
                    last_report = report;
                }
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        id
    }
}

/// Logs one line when the link to a peer that still responds breaks, and one when it works again. Returns whether it is
/// broken.
fn log_transition(node: &PeerNode, error: Option<&str>, was_broken: bool) -> bool {
    let (peer, address) = (&node.name, &node.address);
    match (error, was_broken) {
        (Some(TOO_DISTANT), false) => {
            tracing::error!(peer, address, error, "the link to a peer is too slow");
        }
        (Some(error), false) => {
            tracing::error!(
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
