//! Warns about an `--initial-cluster` that differs from the recorded membership. An operator who edits the list
//! after the bootstrap may expect a membership change, which does not happen.

use std::collections::BTreeMap;
use std::time::Duration;

use super::RETRY_INTERVAL;
use crate::cluster_state::view::ClusterView;
use crate::peer::client::PeerClient;
use crate::peer::message::Hello;
use crate::timing::CONNECT_AND_RPC_TIMEOUT;

/// The new address of a member that has moved is recorded within this time.
const ADDRESS_UPDATE_TIMEOUT: Duration = Duration::from_secs(10);

/// Compares `--initial-cluster` with the membership until they match, and logs a difference that will not go away by
/// itself.
pub(crate) async fn warn_if_initial_cluster_differs(
    hello: Hello,
    cluster: u128,
    view: ClusterView,
    peers: PeerClient,
) {
    if hello.initial_cluster.is_empty() {
        return;
    }
    let listed: BTreeMap<String, String> = hello.initial_cluster.iter().cloned().collect();
    let started_at = tokio::time::Instant::now();
    let recorded = loop {
        let nodes = view.nodes().into_values();
        let recorded: BTreeMap<_, _> = nodes.map(|node| (node.name, node.address)).collect();
        if recorded == listed {
            return;
        }
        let may_settle =
            may_have_moved(&listed, &recorded) && started_at.elapsed() < ADDRESS_UPDATE_TIMEOUT;
        if !recorded.is_empty() && !may_settle {
            break recorded;
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    };
    tracing::warn!(
        listed = format_members(&listed),
        recorded = format_members(&recorded),
        "--initial-cluster differs from the recorded members. Editing the list does not add or remove members: \
         correct the list, or change the membership with raftlookupd cluster add, remove or move"
    );
    for (name, address) in listed.iter().filter(|(name, _)| **name != hello.name) {
        let response = peers
            .call_address(address, hello.clone(), CONNECT_AND_RPC_TIMEOUT)
            .await
            .ok();
        let theirs = response.and_then(|response| response.cluster_id);
        if let Some(theirs) = theirs.filter(|theirs| *theirs != cluster) {
            tracing::error!(
                member = hello.name,
                cluster = format!("{cluster:032x}"),
                listed = name,
                address,
                its_cluster = format!("{theirs:032x}"),
                "--initial-cluster lists a member of another cluster, which stays separate. To merge them into one \
                 cluster, copy the other's topics and channels with raftlookupd import, then start that member with \
                 an empty --data-path"
            );
        }
    }
}

/// Whether only addresses differ. Then a member may have moved, and its new address is recorded soon.
fn may_have_moved(listed: &BTreeMap<String, String>, recorded: &BTreeMap<String, String>) -> bool {
    listed.keys().eq(recorded.keys())
}

fn format_members(members: &BTreeMap<String, String>) -> String {
    members
        .iter()
        .map(|(name, address)| format!("{name}={address}"))
        .collect::<Vec<_>>()
        .join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_addresses_may_settle() {
        let members = |members: &[(&str, &str)]| -> BTreeMap<String, String> {
            let owned = |(name, address): &(&str, &str)| (name.to_string(), address.to_string());
            members.iter().map(owned).collect()
        };
        let listed = members(&[("a", "h1:4162"), ("b", "h2:4162")]);
        let moved = members(&[("a", "h1:4162"), ("b", "h9:4162")]);
        let alone = members(&[("a", "h1:4162")]);
        let other = members(&[("a", "h1:4162"), ("c", "h2:4162")]);
        assert!(may_have_moved(&listed, &moved));
        assert!(!may_have_moved(&listed, &alone));
        assert!(!may_have_moved(&listed, &other));
    }
}
