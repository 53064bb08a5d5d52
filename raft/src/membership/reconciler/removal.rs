//! Detects that this member was removed from the cluster.
//!
//! The leader notifies a removed member once. A member that misses the notification receives no further messages, so it
//! polls the current voters. Its own log may be too short or too old to name them, so it asks `--initial-cluster` first.

use std::sync::Arc;
use std::time::Duration;

use raftlookupd_storage::registry::values::MemberId;
use tokio::time::Instant;

use crate::cluster_state::leader_contact::LeaderContact;
use crate::cluster_state::view::ClusterView;
use crate::error::{FatalError, FatalSender};
use crate::fitness::quorum::is_quorum;
use crate::peer::client::{CallError, PeerClient};
use crate::peer::message::{Hello, HelloResponse, LogInfoRequest};
use crate::timing::CONNECT_AND_RPC_TIMEOUT;
use crate::types::PeerNode;

/// After this long without a leader, this member may have been removed.
const LEADER_SILENCE_THRESHOLD: Duration = Duration::from_secs(5);

/// Pause before a notified member checks whether it was removed.
const NOTIFICATION_DELAY: Duration = Duration::from_millis(100);

/// Interval between checks for a removal.
const REMOVAL_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Stops the member when a majority of the current voters have a leader and do not list it as a member. A single
/// voter may lag behind, but a majority cannot, since a majority has accepted every change.
pub(crate) async fn monitor_removal(
    hello: Hello,
    cluster: u128,
    view: ClusterView,
    contact: Arc<LeaderContact>,
    peers: PeerClient,
    fatal_sender: FatalSender,
) {
    let mut last_leader_contact = Instant::now();
    let mut notified = None::<Instant>;
    loop {
        tokio::select! {
            () = contact.wait_for_removal() => notified = Some(Instant::now()),
            () = tokio::time::sleep(REMOVAL_CHECK_INTERVAL) => {}
        }
        let was_notified =
            notified.is_some_and(|notified| notified.elapsed() < LEADER_SILENCE_THRESHOLD);
        if was_notified {
            // This member may still have to respond to the operator's request, and the other members have to learn of
            // the change.
            tokio::time::sleep(NOTIFICATION_DELAY).await;
        }
        // A learner keeps its last leader indefinitely, even if that no longer sends heartbeats.
        if view.is_leader() {
            last_leader_contact = Instant::now();
        }
        if let Some(contact) = view.contacts().last_leader_contact() {
            last_leader_contact = last_leader_contact.max(contact);
        }
        let may_be_removed =
            was_notified || last_leader_contact.elapsed() > LEADER_SILENCE_THRESHOLD;
        if may_be_removed && is_removed(&hello, cluster, &view, &peers).await {
            fatal_sender.send_replace(Some(FatalError::removed(&hello.name)));
            return;
        }
    }
}

async fn is_removed(hello: &Hello, cluster: u128, view: &ClusterView, peers: &PeerClient) -> bool {
    // Of its own voters, only the others count. A leaving member does not get the last entry of its removal, and still
    // sees itself as a voter.
    let listed = voters_known_to_listed_member(hello, cluster, view, peers).await;
    let others = listed.unwrap_or_else(|| view.other_voters());
    let voters = others.iter().map(|(id, _)| *id).collect();
    let mut confirmations = Vec::new();
    for (id, node) in others {
        // A peer that was restored from an older copy may only have forgotten this member. If that is not known
        // yet, the peer refuses the record.
        if peers
            .local_identity()
            .rollback
            .conflicts()
            .contains_key(&id)
        {
            continue;
        }
        // The handshake would fence a member that abstains. Its next start finds only the listed members again, so with
        // any other it would restart in a loop.
        let mut listed = hello.initial_cluster.iter();
        if peers.local_identity().rollback.abstains() && !listed.any(|(_, at)| *at == node.address)
        {
            continue;
        }
        let response = peers
            .presenting_record_of(id)
            .call_any_address(id, &node, hello.clone(), CONNECT_AND_RPC_TIMEOUT)
            .await;
        let members = members_with_leader(response, cluster, view);
        let unknown = members.is_some_and(|all| all.iter().all(|(id, _)| *id != view.own_id()));
        confirmations.extend(unknown.then_some(id));
    }
    is_quorum(&[voters], |id| confirmations.contains(&id))
}

/// The voters according to the first member in `--initial-cluster` that belongs to this cluster, has a leader, and is not
/// known to be behind this member.
async fn voters_known_to_listed_member(
    hello: &Hello,
    cluster: u128,
    view: &ClusterView,
    peers: &PeerClient,
) -> Option<Vec<(MemberId, PeerNode)>> {
    let listed = hello.initial_cluster.iter();
    for (_, address) in listed.filter(|(name, _)| *name != hello.name) {
        let response = peers.call_address(address, hello.clone(), CONNECT_AND_RPC_TIMEOUT);
        let Some(mut members) = members_with_leader(response.await, cluster, view) else {
            continue;
        };
        // A Hello does not tell voters from learners, and an announced member would never confirm anything.
        let log = peers.call_address(address, LogInfoRequest, CONNECT_AND_RPC_TIMEOUT);
        let log = log.await.ok()?;
        members.retain(|(id, _)| log.voters.iter().any(|(voter, _)| voter == id));
        // An old copy from before this member's admission can have a leader too. It must not confirm a removal.
        let is_behind = log.last_log_id.map_or(0, |id| id.index) < view.membership_index();
        if !is_behind {
            return Some(members);
        }
    }
    None
}

/// The members that a peer lists, if it belongs to this cluster, has a leader, and lists no former member.
fn members_with_leader(
    response: Result<HelloResponse, CallError>,
    cluster: u128,
    view: &ClusterView,
) -> Option<Vec<(MemberId, PeerNode)>> {
    let formed = response.ok()?.cluster?;
    // Node ids are never used again, so such a list is older than this member's, whoever responds at that address.
    let is_older = formed
        .members
        .iter()
        .any(|(id, _)| view.is_former_member(*id));
    (formed.id == cluster && formed.leader.is_some() && !is_older).then_some(formed.members)
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;
    use tokio::sync::watch;
    use tokio::task::JoinSet;

    use super::*;
    use crate::peer::identity::rollback::Evidence;
    use crate::peer::message::{ClusterInfo, LogInfo, Request, Response};
    use crate::tests::fixtures::{
        FakeHosts, FakeMetrics, fake_peers, hello, local_identity, node, run, verify_new_process,
    };
    use crate::types::{LeaderId, LogId};

    const CLUSTER: u128 = 7;

    /// A member's response: its cluster, its leader and its members. `None` if it hangs.
    type PeerView = Option<(u128, Option<MemberId>, Vec<MemberId>)>;

    /// The responses of members that list this one, and of members that do not.
    fn lists_us() -> PeerView {
        Some((CLUSTER, Some(2), vec![1, 2, 3]))
    }

    fn misses_us() -> PeerView {
        Some((CLUSTER, Some(2), vec![2, 3]))
    }

    /// Member 1, which checks.
    struct Fixture {
        metrics: FakeMetrics,
        peers: PeerClient,
        contact: Arc<LeaderContact>,
        fatal_sender: FatalSender,
        request_count: Arc<Mutex<usize>>,
        _tasks: JoinSet<()>,
    }

    impl Fixture {
        /// Creates a cluster in which members 2 and 3 also vote, and give these responses.
        fn new(responses: [PeerView; 2]) -> Fixture {
            let request_count = Arc::<Mutex<usize>>::default();
            let count = request_count.clone();
            let peers = fake_peers(move |id, request| {
                assert!(matches!(request, Request::Hello(_)));
                *count.lock() += 1;
                let response = responses[if id == 2 { 0 } else { 1 }].clone();
                async move {
                    let Some((cluster, leader, members)) = response else {
                        return std::future::pending().await;
                    };
                    let members = members.into_iter().map(|id| (id, node(id))).collect();
                    Response::Hello(HelloResponse {
                        identity: hello(id),
                        cluster_id: Some(cluster),
                        is_loaded: true,
                        cluster: Some(ClusterInfo {
                            id: cluster,
                            members,
                            leader,
                        }),
                    })
                }
            });
            let metrics = FakeMetrics::new(&[&[1, 2, 3]], Some(2));
            let contact = Arc::<LeaderContact>::default();
            let fatal_sender = watch::Sender::new(None);
            let mut tasks = JoinSet::new();
            tasks.spawn(monitor_removal(
                hello(1),
                CLUSTER,
                metrics.view(),
                contact.clone(),
                peers.clone(),
                fatal_sender.clone(),
            ));
            Fixture {
                metrics,
                peers,
                contact,
                fatal_sender,
                request_count,
                _tasks: tasks,
            }
        }

        /// Whether the member finds within this time that it was removed.
        async fn detects_removal_within(&self, seconds: u64) -> bool {
            tokio::time::sleep(Duration::from_secs(seconds)).await;
            matches!(*self.fatal_sender.borrow(), Some(FatalError::Removed(_)))
        }
    }

    #[test]
    fn a_notified_member_checks_at_once() {
        run(async {
            let fixture = Fixture::new([misses_us(), misses_us()]);
            fixture.contact.record_removal();
            assert!(fixture.detects_removal_within(1).await);
        });
    }

    #[test]
    fn a_notification_alone_is_not_enough() {
        run(async {
            let fixture = Fixture::new([lists_us(), lists_us()]);
            fixture.contact.record_removal();
            assert!(!fixture.detects_removal_within(60).await);
        });
    }

    #[test]
    fn a_member_without_a_leader_queries_its_peers() {
        run(async {
            let fixture = Fixture::new([misses_us(), misses_us()]);
            assert!(!fixture.detects_removal_within(4).await);
            assert_eq!(*fixture.request_count.lock(), 0, "too early");
            assert!(fixture.detects_removal_within(4).await);
        });
    }

    #[test]
    fn a_leader_does_not_query_its_peers() {
        run(async {
            let fixture = Fixture::new([misses_us(), misses_us()]);
            fixture.metrics.set_leader(Some(1));
            assert!(!fixture.detects_removal_within(60).await);
            assert_eq!(*fixture.request_count.lock(), 0);
        });
    }

    #[test]
    fn only_a_majority_with_a_leader_can_confirm_a_removal() {
        run(async {
            for (what, third) in [
                ("lags behind", lists_us()),
                ("hangs", None),
                ("has no leader", Some((CLUSTER, None, vec![2, 3]))),
                ("is in another cluster", Some((8, Some(2), vec![2, 3]))),
            ] {
                let fixture = Fixture::new([misses_us(), third]);
                assert!(!fixture.detects_removal_within(60).await, "{what}");
                assert!(*fixture.request_count.lock() > 10, "{what}");
            }
        });
    }

    #[test]
    fn a_restored_peer_cannot_confirm_a_removal() {
        run(async {
            let fixture = Fixture::new([misses_us(), misses_us()]);
            fixture
                .peers
                .local_identity()
                .rollback
                .record_conflict(3, "3");
            assert!(!fixture.detects_removal_within(60).await);
            fixture.peers.local_identity().rollback.forget_conflict(3);
            assert!(fixture.detects_removal_within(2).await);
        });
    }

    #[test]
    fn a_member_that_abstains_does_not_query_unlisted_peers() {
        run(async {
            let fixture = Fixture::new([misses_us(), misses_us()]);
            let me = fixture.peers.local_identity();
            me.rollback.record_witness(4, "m4", Evidence::Record);
            assert!(!fixture.detects_removal_within(29).await);
            assert!(fixture.detects_removal_within(3).await);
        });
    }

    /// Whether member 1, whose log has these members at index 10, finds that it was removed. Its list names the first of
    /// `running`, which have a leader, are their own voters, and have a log up to `last_index`.
    /// It has met an earlier process of `restored`.
    async fn finds_removal(
        members: &[MemberId],
        running: &'static [MemberId],
        last_index: u64,
        restored: Option<MemberId>,
    ) -> bool {
        let hosts = FakeHosts::default();
        let (verifier, peers) = hosts.verifier_and_client();
        if let Some(id) = restored {
            verify_new_process(&verifier, id).await;
        }
        for &id in running {
            let respond = move |request| match request {
                Request::LogInfo(_) => Response::LogInfo(LogInfo {
                    term: 1,
                    last_log_id: Some(LogId::new(LeaderId::new(1, 2), last_index)),
                    voters: Vec::from_iter(running.iter().map(|id| (*id, node(*id).address))),
                }),
                _ => Response::Hello(HelloResponse {
                    identity: hello(id),
                    cluster_id: Some(CLUSTER),
                    is_loaded: true,
                    cluster: Some(ClusterInfo {
                        id: CLUSTER,
                        members: Vec::from_iter(running.iter().map(|id| (*id, node(*id)))),
                        leader: Some(running[0]),
                    }),
                }),
            };
            hosts.start_responding(&node(id).address, local_identity(id), respond);
        }
        let listed = node(running[0]);
        let hello = Hello {
            initial_cluster: vec![(listed.name, listed.address)],
            ..hello(1)
        };
        let view = FakeMetrics::with_only(members, 10).view();
        is_removed(&hello, CLUSTER, &view, &peers).await
    }

    #[test]
    fn the_current_voters_confirm_a_removal_although_a_voter_of_the_copy_is_gone() {
        run(async {
            assert!(finds_removal(&[1, 2, 3], &[2, 4, 5], 20, None).await);
        });
    }

    /// The processes at the addresses of members 4 and 5 have a leader, and do not list member 1.
    #[test]
    fn old_copies_at_the_addresses_of_the_voters_confirm_no_removal() {
        run(async {
            for (members, expected) in [([2, 3], false), ([4, 5], true)] {
                let response = Some((CLUSTER, Some(members[0]), members.to_vec()));
                let fixture = Fixture::new([response.clone(), response]);
                let view = FakeMetrics::with_only(&[1, 4, 5], 10).view();
                let is_removed = is_removed(&hello(1), CLUSTER, &view, &fixture.peers).await;
                assert_eq!(is_removed, expected, "{members:?}");
            }
        });
    }

    #[test]
    fn an_old_copy_of_an_only_voter_confirms_no_removal() {
        run(async {
            let (three, replaced) = (&[1, 2, 3], &[1, 3, 4]);
            assert!(finds_removal(three, &[2], 20, None).await, "no copy");
            assert!(!finds_removal(three, &[2], 9, None).await);
            assert!(!finds_removal(three, &[2], 20, Some(2)).await);
            assert!(!finds_removal(replaced, &[2], 20, None).await);
        });
    }
}
