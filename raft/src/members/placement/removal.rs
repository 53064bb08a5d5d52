//! Detects that this member was removed from the cluster.
//!
//! The leader notifies a removed member once. A member that misses the notification receives no further messages, so it
//! polls the other members.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::cluster::leader_contact::LeaderContact;
use crate::cluster::view::{View, is_majority};
use crate::error::{Ending, Failure};
use crate::peer::client::{FIRST_ANSWER, PeerClient};
use crate::peer::message::Hello;

/// After this long without a leader, this member may have been removed.
const SUSPICIOUS: Duration = Duration::from_secs(5);

/// Pause before a notified member checks whether it was removed.
const NOTIFIED: Duration = Duration::from_millis(100);

/// Interval between checks for a removal.
const REMOVAL_INTERVAL: Duration = Duration::from_secs(1);

/// Stops the member when a majority of the voters that it knows have a leader and do not list it as a member. A single
/// voter may lag behind, but a majority cannot, since a majority has accepted every change.
pub(crate) async fn watch_removal(
    me: Hello,
    cluster: u128,
    view: View,
    contact: Arc<LeaderContact>,
    peers: PeerClient,
    failure: Failure,
) {
    let mut led = Instant::now();
    let mut notified = None::<Instant>;
    loop {
        tokio::select! {
            () = contact.removal() => notified = Some(Instant::now()),
            () = tokio::time::sleep(REMOVAL_INTERVAL) => {}
        }
        let was_notified = notified.is_some_and(|notified| notified.elapsed() < SUSPICIOUS);
        if was_notified {
            // This member may still have to respond to the operator's request, and the other members have to learn of
            // the change.
            tokio::time::sleep(NOTIFIED).await;
        }
        // A learner keeps its last leader indefinitely, even if that no longer sends heartbeats.
        if view.leads() {
            led = Instant::now();
        }
        led = led.max(
            view.contacts()
                .leader_heard()
                .map_or(led, Instant::from_std),
        );
        let suspicious = was_notified || led.elapsed() > SUSPICIOUS;
        if suspicious && is_removed(&me, cluster, &view, &peers).await {
            failure.send_replace(Some(Ending::removed(&me.name)));
            return;
        }
    }
}

async fn is_removed(me: &Hello, cluster: u128, view: &View, peers: &PeerClient) -> bool {
    // Only the other voters count. A leaving member does not get the last entry of its removal, and still sees itself
    // as a voter.
    let others = view.other_voters();
    let voters = others.len();
    let mut strangers = 0;
    for (id, node) in others {
        let answer = peers.ask_at(id, &node, me.clone(), FIRST_ANSWER).await;
        let formed = answer.ok().and_then(|answer| answer.formed);
        let unknown = formed.is_some_and(|formed| {
            formed.cluster == cluster
                && formed.leader.is_some()
                && formed.members.iter().all(|(id, _)| *id != view.me())
        });
        strangers += usize::from(unknown);
    }
    is_majority(strangers, voters)
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use raftlookupd_storage::registry::values::MemberId;
    use tokio::sync::watch;
    use tokio::task::JoinSet;

    use super::*;
    use crate::peer::message::{ClusterInfo, HelloResponse, Request, Response};
    use crate::testing::{FakeMetrics, node, peers, run};

    const CLUSTER: u128 = 7;

    /// A member's response: its cluster, its leader and its members. `None` if it hangs.
    type Answer = Option<(u128, Option<MemberId>, Vec<MemberId>)>;

    /// The responses of members that list this one, and of members that do not.
    fn lists_us() -> Answer {
        Some((CLUSTER, Some(2), vec![1, 2, 3]))
    }

    fn misses_us() -> Answer {
        Some((CLUSTER, Some(2), vec![2, 3]))
    }

    fn hello(id: MemberId) -> Hello {
        Hello {
            name: node(id).name,
            instance: node(id).instance,
            initial: Vec::new(),
        }
    }

    /// Member 1, which checks.
    struct Scene {
        metrics: FakeMetrics,
        contact: Arc<LeaderContact>,
        failure: Failure,
        asked: Arc<Mutex<usize>>,
        _tasks: JoinSet<()>,
    }

    impl Scene {
        /// Creates a cluster in which members 2 and 3 also vote, and give these responses.
        fn new(answers: [Answer; 2]) -> Scene {
            let asked = Arc::<Mutex<usize>>::default();
            let count = asked.clone();
            let peers = peers(move |id, request| {
                assert!(matches!(request, Request::Hello(_)));
                *count.lock().unwrap() += 1;
                let answer = answers[if id == 2 { 0 } else { 1 }].clone();
                async move {
                    let Some((cluster, leader, members)) = answer else {
                        return std::future::pending().await;
                    };
                    let members = members.into_iter().map(|id| (id, node(id))).collect();
                    Response::Hello(HelloResponse {
                        me: hello(id),
                        belongs_to: Some(cluster),
                        votes: true,
                        formed: Some(ClusterInfo {
                            cluster,
                            members,
                            leader,
                        }),
                    })
                }
            });
            let metrics = FakeMetrics::new(&[&[1, 2, 3]], Some(2));
            let contact = Arc::<LeaderContact>::default();
            let failure = watch::Sender::new(None);
            let mut tasks = JoinSet::new();
            tasks.spawn(watch_removal(
                hello(1),
                CLUSTER,
                metrics.view(),
                contact.clone(),
                peers,
                failure.clone(),
            ));
            Scene {
                metrics,
                contact,
                failure,
                asked,
                _tasks: tasks,
            }
        }

        /// Whether the member finds within this time that it was removed.
        async fn ends_within(&self, seconds: u64) -> bool {
            tokio::time::sleep(Duration::from_secs(seconds)).await;
            matches!(*self.failure.borrow(), Some(Ending::Removed(_)))
        }
    }

    #[test]
    fn a_notified_member_checks_at_once() {
        run(async {
            let scene = Scene::new([misses_us(), misses_us()]);
            scene.contact.record_removal();
            assert!(scene.ends_within(1).await);
        });
    }

    #[test]
    fn a_notification_alone_is_not_enough() {
        run(async {
            let scene = Scene::new([lists_us(), lists_us()]);
            scene.contact.record_removal();
            assert!(!scene.ends_within(60).await);
        });
    }

    #[test]
    fn a_member_without_a_leader_asks_the_others() {
        run(async {
            let scene = Scene::new([misses_us(), misses_us()]);
            assert!(!scene.ends_within(4).await);
            assert_eq!(*scene.asked.lock().unwrap(), 0, "too early");
            assert!(scene.ends_within(4).await);
        });
    }

    #[test]
    fn a_leader_does_not_ask() {
        run(async {
            let scene = Scene::new([misses_us(), misses_us()]);
            scene.metrics.lead(Some(1));
            assert!(!scene.ends_within(60).await);
            assert_eq!(*scene.asked.lock().unwrap(), 0);
        });
    }

    #[test]
    fn only_a_majority_with_a_leader_can_confirm_a_removal() {
        run(async {
            for (what, answers) in [
                ("one of them lags behind", [misses_us(), lists_us()]),
                ("one of them hangs", [misses_us(), None]),
                (
                    "one of them has no leader",
                    [misses_us(), Some((CLUSTER, None, vec![2, 3]))],
                ),
                (
                    "one of them belongs to another cluster",
                    [misses_us(), Some((8, Some(2), vec![2, 3]))],
                ),
            ] {
                let scene = Scene::new(answers);
                assert!(!scene.ends_within(60).await, "{what}");
                assert!(*scene.asked.lock().unwrap() > 10, "{what}");
            }
        });
    }
}
