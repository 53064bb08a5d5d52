//! Warns about an `--initial-cluster` that differs from the recorded membership. The list is only read during the
//! bootstrap, and an operator who edits it later expects a change that does not happen.

use std::collections::BTreeMap;
use std::time::Duration;

use super::RETRY;
use crate::cluster::view::View;
use crate::peer::client::{FIRST_ANSWER, PeerClient};
use crate::peer::message::Hello;

/// The new address of a member that has moved is recorded within this time.
const SETTLED: Duration = Duration::from_secs(10);

/// Compares `--initial-cluster` with the membership until they match, and logs a difference that will not go away by
/// itself.
pub(crate) async fn report_difference(me: Hello, cluster: u128, view: View, peers: PeerClient) {
    if me.initial.is_empty() {
        return;
    }
    let listed: BTreeMap<String, String> = me.initial.iter().cloned().collect();
    let begun = std::time::Instant::now();
    let recorded = loop {
        let nodes = view.nodes().into_values();
        let recorded: BTreeMap<_, _> = nodes.map(|node| (node.name, node.address)).collect();
        if recorded == listed {
            return;
        }
        let may_settle = may_have_moved(&listed, &recorded) && begun.elapsed() < SETTLED;
        if !recorded.is_empty() && !may_settle {
            break recorded;
        }
        tokio::time::sleep(RETRY).await;
    };
    tracing::warn!(
        listed = shown(&listed),
        recorded = shown(&recorded),
        "--initial-cluster differs from the recorded members, and has no effect: the list is only \
         read while a cluster forms. Correct the list, or change the members with raftlookupd cluster \
         add, remove or move"
    );
    for (name, address) in listed.iter().filter(|(name, _)| **name != me.name) {
        let answer = peers.ask(address, me.clone(), FIRST_ANSWER).await.ok();
        let theirs = answer.and_then(|answer| answer.belongs_to);
        if let Some(theirs) = theirs.filter(|theirs| *theirs != cluster) {
            tracing::error!(
                member = me.name,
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

fn shown(members: &BTreeMap<String, String>) -> String {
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
