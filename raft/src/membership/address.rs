//! Tells peers this member's address when they cannot learn it from the log.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use raftlookupd_storage::registry::values::MemberId;

use crate::cluster_state::view::ClusterView;
use crate::peer::client::PeerClient;
use crate::peer::message::PromoteRequest;
use crate::timing::ADDRESS_REPORT_TIMEOUT;
use crate::types::PeerNode;

/// Interval at which this member's address is reported to peers that do not know it.
const ADDRESS_REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// Reports this member's address to peers that cannot verify this process. After a move, even the leader has to do
/// that, because a peer that does not know the new address rejects the connection that would replicate it.
pub(crate) async fn report_address_periodically(
    view: ClusterView,
    peers: PeerClient,
    own: PromoteRequest,
) {
    loop {
        tokio::time::sleep(ADDRESS_REPORT_INTERVAL).await;
        let contacts = peers.contacts();
        let mut recipients = view.nodes();
        recipients.retain(|id, _| contacts.get(*id).is_some_and(|it| it.rejects_our_address));
        broadcast_address(&peers, &own, &recipients).await;
    }
}

/// Reports this member's address to these peers. The responses do not matter: a peer accepts this process once it has
/// verified it at that address, even if there is no leader to record the address.
pub(super) async fn broadcast_address(
    peers: &PeerClient,
    own: &PromoteRequest,
    recipients: &BTreeMap<MemberId, PeerNode>,
) {
    let reports = recipients
        .iter()
        .map(|(id, node)| peers.call_any_address(*id, node, own.clone(), ADDRESS_REPORT_TIMEOUT));
    join_all(reports).await;
}
