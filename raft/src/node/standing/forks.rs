//! Decides which side continues after the history of a cluster has forked. The other side rejoins as new members.
//!
//! Members that were restored from older copies may elect a leader while the members with newer records are down. From
//! that election on, the two logs cannot be merged: see
//! [`BootHistory::has_forked`](crate::peer::identity::lineage::Lineage::has_forked). A member that has forked and a
//! peer with a record of its earlier history reject each other's connections. The first row that applies resolves the
//! conflict:
//!
//! | the member that has forked | result |
//! |---|---|
//! | has a leader, and a majority of the voters accepts it | it tells the peer, which rejoins |
//! | has no leader, and the peer leads | it rejoins |
//! | otherwise | both wait: neither side may have a quorum yet |
//!
//! A member that rejoins keeps its old data in a directory of the data path. A fork is not detected here if no member
//! has a conflicting record of another. The [verification](crate::watch::verification) after each start then keeps the
//! side without a majority from serving linearizable reads, and an operator has to set its data aside.

use std::collections::BTreeSet;
use std::sync::Weak;
use std::time::{Duration, Instant};

use raftlookupd_storage::registry::values::MemberId;

use super::{REMIND, RETRY, has_leader};
use crate::config::Forming;
use crate::error::{Error, Result};
use crate::node::Node;
use crate::node::opening::Opened;
use crate::peer::client::{FIRST_ANSWER, PeerClient};
use crate::peer::identity::handshake::{ForkedPeer, Introduction, SpeakerBan};
use crate::peer::message::Hello;

/// Interval at which a member without a leader checks whether the other side of a fork has one.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

impl Node {
    /// Whether the cluster continues with this member's history, and the client has the history from which this member
    /// has forked. A client that is not in the local membership is never told so, because it may belong to a majority
    /// that this member knows nothing of.
    pub(in crate::node) fn supersedes(&self, introduction: &Introduction) -> bool {
        let (Some(client), Some(known)) = (introduction.from.place, &introduction.known) else {
            return false;
        };
        let mut accepting: BTreeSet<MemberId> = self.levels.software().into_keys().collect();
        accepting.remove(&client.id);
        self.me.has_forked(known)
            && self.view.knows(client.id)
            && self
                .view
                .confirmed_leader()
                .is_some_and(|leader| leader != client.id)
            && self.view.is_quorum(&accepting)
    }
}

/// Stops this member if it has forked and has no leader, while the other side has one. Runs as long as the member does.
pub(in crate::node) async fn watch_forks(node: Weak<Node>) {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        if let Some(node) = node.upgrade()
            && node.view.confirmed_leader().is_none()
        {
            yield_to_leader(&node.hello, &node.peers).await;
        }
    }
}

/// Fences this process if it has forked from a peer that leads.
pub(super) async fn yield_to_leader(hello: &Hello, peers: &PeerClient) {
    for ForkedPeer { party, address } in peers.me().take_forked_peers() {
        let answer = peers.ask(&address, hello.clone(), FIRST_ANSWER).await.ok();
        let leader = answer.and_then(|answer| answer.formed?.leader);
        if party.place.is_some_and(|place| Some(place.id) == leader) {
            peers.me().condemn(SpeakerBan::Forked { from: party.name });
        }
    }
}

/// Waits until there is a leader that can readmit this member, and sets its data aside.
pub(super) async fn rejoin(opened: Opened, forked_from: &str) -> Result<()> {
    let data_path = opened.config.data_path.display().to_string();
    let problem = format!(
        "the history in {data_path} has forked from that of member {forked_from}, because data paths were \
         restored from older copies, and the cluster continues with the other history"
    );
    if opened.config.forming == Forming::Alone {
        return Err(Error::Membership(format!(
            "{problem}. Run raftlookupd recover --set-aside --data-path {data_path}, and start this member with \
             the --initial-cluster of the other members: it then rejoins as a new member"
        )));
    }
    let mut reminded = Instant::now();
    while !has_leader(&opened.hello, &opened.peers).await {
        opened.config.startup.waits(&format!(
            "{problem}, but it has no leader that could readmit this member"
        ));
        if reminded.elapsed() > REMIND {
            reminded = Instant::now();
            tracing::warn!(problem, "waiting for a leader, to rejoin as a new member");
        }
        tokio::time::sleep(RETRY).await;
    }
    let kept = opened.set_aside().await?;
    tracing::warn!(
        problem,
        kept = %kept.display(),
        "the data path was set aside, and this member rejoins as a new one"
    );
    Ok(())
}
