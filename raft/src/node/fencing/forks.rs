//! Decides which side continues after the history of a cluster has forked. The other side rejoins as new members.
//!
//! Members that were restored from older copies may elect a leader while the members with newer records are down. From
//! that election on, the two logs cannot be merged: see
//! [`BootHistory::has_forked`](crate::peer::identity::boot_history::BootHistory::has_forked). A member that has forked
//! and a peer with a record of its earlier history reject each other's connections. The first row that applies resolves
//! the conflict:
//!
//! | the member that has forked | result |
//! |---|---|
//! | has a leader, and a majority of the voters accepts it | it tells the peer, which rejoins |
//! | has no leader, and the peer leads | it rejoins |
//! | otherwise | both wait: neither side may have a quorum yet |
//!
//! A member that rejoins keeps its old data in a directory of the data path. A fork is not detected here if no member
//! has a conflicting record of another. The [verification](crate::monitor::verification) after each start then keeps
//! the side without a majority from serving linearizable reads, and an operator has to set its data aside.

use std::collections::BTreeSet;
use std::sync::Weak;
use std::time::{Duration, Instant};

use raftlookupd_storage::registry::values::MemberId;

use super::{RETRY_INTERVAL, WAITING_LOG_INTERVAL, cluster_has_leader};
use crate::config::BootstrapMode;
use crate::error::{Error, Result};
use crate::node::Node;
use crate::node::startup::OpenedMember;
use crate::peer::client::{CONNECT_AND_RPC_TIMEOUT, PeerClient};
use crate::peer::identity::handshake::{FenceReason, ForkedPeer, HandshakeRequest};
use crate::peer::message::Hello;

/// Interval at which a member without a leader checks whether the other side of a fork has one.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

impl Node {
    /// Whether the cluster continues with this member's history, and the client has the history from which this member
    /// has forked. A client that is not in the local membership is never told so, because it may belong to a majority
    /// that this member knows nothing of.
    pub(in crate::node) fn wins_fork_against(&self, handshake_request: &HandshakeRequest) -> bool {
        let (Some(client), Some(known)) = (
            handshake_request.from.cluster_node_id,
            &handshake_request.peer_record,
        ) else {
            return false;
        };
        let mut accepting: BTreeSet<MemberId> = self
            .feature_levels
            .software_versions()
            .into_keys()
            .collect();
        accepting.remove(&client.id);
        self.local_identity.has_forked(known)
            && self.view.is_member(client.id)
            && self
                .view
                .confirmed_leader()
                .is_some_and(|leader| leader != client.id)
            && self.view.is_quorum(&accepting)
    }
}

/// Stops this member if it has forked and has no leader, while the other side has one. Runs as long as the member does.
pub(in crate::node) async fn monitor_forks(node: Weak<Node>) {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        if let Some(node) = node.upgrade()
            && node.view.confirmed_leader().is_none()
        {
            fence_if_forked_from_leader(&node.hello, &node.peers).await;
        }
    }
}

/// Fences this process if it has forked from a peer that leads.
pub(super) async fn fence_if_forked_from_leader(hello: &Hello, peers: &PeerClient) {
    for ForkedPeer { identity, address } in peers.local_identity().take_forked_peers() {
        let response = peers
            .call_address(&address, hello.clone(), CONNECT_AND_RPC_TIMEOUT)
            .await
            .ok();
        let leader = response.and_then(|response| response.cluster?.leader);
        if identity
            .cluster_node_id
            .is_some_and(|node_id| Some(node_id.id) == leader)
        {
            peers.local_identity().fence(FenceReason::Forked {
                from: identity.name,
            });
        }
    }
}

/// Waits until there is a leader that can readmit this member, and sets its data aside.
pub(super) async fn rejoin(opened: OpenedMember, forked_from: &str) -> Result<()> {
    let data_path = opened.config.data_path.display().to_string();
    let problem = format!(
        "the history in {data_path} has forked from that of member {forked_from}, because data paths were \
         restored from older copies, and the cluster continues with the other history"
    );
    if opened.config.bootstrap_mode == BootstrapMode::SingleMember {
        return Err(Error::Membership(format!(
            "{problem}. Run raftlookupd recover --set-aside --data-path {data_path}, and start this member with \
             the --initial-cluster of the other members: it then rejoins as a new member"
        )));
    }
    let mut last_logged = Instant::now();
    while !cluster_has_leader(&opened.hello, &opened.peers).await {
        opened.config.startup.set_waiting(&format!(
            "{problem}, but it has no leader that could readmit this member"
        ));
        if last_logged.elapsed() > WAITING_LOG_INTERVAL {
            last_logged = Instant::now();
            tracing::warn!(problem, "waiting for a leader, to rejoin as a new member");
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    let set_aside_dir = opened.set_aside().await?;
    tracing::warn!(
        problem,
        kept = %set_aside_dir.display(),
        "the data path was set aside, and this member rejoins as a new one"
    );
    Ok(())
}
