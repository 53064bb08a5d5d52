//! Makes the leader record this member's address and promote it to a voter, and completes changes of members
//! that were interrupted. Reports an `--initial-cluster` that differs from the recorded membership: the list is only
//! read while a cluster forms, and an operator who edits it later expects a change that does not happen.
//!
//! A change of voters takes two log entries. After the first, a quorum needs a majority of the old and
//! of the new voters; the second leaves only the new ones. openraft writes the second for as long as the
//! requester waits. If the leader dies or loses its quorum in between, the cluster keeps both sets:
//! three voters, of which it may not survive the loss of one. A removal takes two more entries.
//!
//! The leader notifies a removed member once. If the member misses that, it receives no messages, so it polls the
//! others.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use openraft::ChangeMembers;
use raftlookupd_storage::event::Event;
use raftlookupd_storage::registry::values::MemberId;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::cluster::leader_contact::LeaderContact;
use crate::cluster::view::{View, is_majority};
use crate::error::{Ending, Failure};
use crate::members::membership::Membership;
use crate::peer::client::{CallError, FIRST_ANSWER, PeerClient};
use crate::peer::identity::handshake::ConnectionRefusal;
use crate::peer::message::{Declined, Hello, Promote, Reply};
use crate::types::PeerNode;

/// Interval between requests.
const RETRY: Duration = Duration::from_millis(100);

/// Interval between checks whether this member is still a voter.
const REVIEW: Duration = Duration::from_secs(5);

/// Interval between log lines.
const REMIND: Duration = Duration::from_secs(5);

/// Timeout for reporting this member's address to one peer, which then dials the new and the old address.
const REPORT: Duration = Duration::from_secs(4);

/// Timeout for a promotion request, which includes a membership change.
const CHANGE: Duration = Duration::from_secs(15);

/// Interval between checks for interrupted changes.
const INTERVAL: Duration = Duration::from_millis(500);

/// A leader without a quorum for this long cannot complete anything.
const QUORUM: Duration = Duration::from_secs(1);

/// The new address of a member that has moved is recorded within this time.
const SETTLED: Duration = Duration::from_secs(10);

/// After this long without a leader, this member may have been removed.
const SUSPICIOUS: Duration = Duration::from_secs(5);

/// Pause before a notified member checks whether it was removed.
const NOTIFIED: Duration = Duration::from_millis(100);

/// Interval between checks for a removal.
const REMOVAL_INTERVAL: Duration = Duration::from_secs(1);

/// Makes this member a voter at its current address.
pub(crate) struct Placement {
    pub(crate) hello: Hello,
    pub(crate) wanted: Promote,
    pub(crate) view: View,
    pub(crate) membership: Arc<Membership>,
    pub(crate) peers: PeerClient,
}

impl Placement {
    /// Keeps this member a voter for as long as it runs. A member is left as a learner if its removal is interrupted
    /// and not retried.
    pub(crate) async fn keep(self) {
        loop {
            self.take().await;
            while self.is_settled() {
                tokio::time::sleep(REVIEW).await;
            }
        }
    }

    /// Asks the leader to record this member's address and to promote it, until both are done.
    async fn take(&self) {
        let mut reminded = std::time::Instant::now();
        while !self.is_settled() {
            if let Err(error) = self.ask().await
                && reminded.elapsed() > REMIND
            {
                reminded = std::time::Instant::now();
                tracing::info!(error, "waiting to be admitted as a voter");
            }
            tokio::time::sleep(RETRY).await;
        }
    }

    async fn ask(&self) -> Result<(), String> {
        let wanted = self.wanted.clone();
        if self.view.leads() {
            let done = self.membership.promote(wanted).await;
            return done.map_err(|declined| declined.to_string());
        }
        let leader = match self.view.other_leader() {
            Some(leader) => Some(leader),
            None => self.leader_known_to_others().await,
        };
        let Some((leader, node)) = leader else {
            self.report_to_all().await;
            return Err("no leader is known".into());
        };
        let done = self.peers.call(leader, &node, wanted.clone(), CHANGE).await;
        let done = match done {
            // Until the leader has recorded this member's new address, it treats it as unknown.
            Err(
                CallError::Refused
                | CallError::Lost(_)
                | CallError::Mismatch(_)
                | CallError::Unwelcome {
                    refusal: ConnectionRefusal::NotAtItsAddress { .. },
                    ..
                },
            ) => self.peers.ask_at(leader, &node, wanted, CHANGE).await,
            done => done,
        };
        done.map_err(|error| error.to_string())
    }

    /// Reports this member's address to all other members. Without a leader, the address cannot be recorded in the log,
    /// but the members need each other's votes to elect one.
    async fn report_to_all(&self) {
        let mut reports = JoinSet::new();
        for (id, node) in self.view.nodes() {
            if id == self.wanted.id {
                continue;
            }
            let (peers, wanted) = (self.peers.clone(), self.wanted.clone());
            // The responses do not matter: there is no leader to record the address.
            reports.spawn(async move { drop(peers.ask_at(id, &node, wanted, REPORT).await) });
        }
        reports.join_all().await;
    }

    /// The leader as known to another member. No leader can reach a member that has moved, and a
    /// restarted member may not know which leader it followed.
    async fn leader_known_to_others(&self) -> Option<(MemberId, PeerNode)> {
        for (id, node) in self.view.nodes() {
            if id == self.wanted.id {
                continue;
            }
            let hello = self.hello.clone();
            let answer = self.peers.ask_at(id, &node, hello, FIRST_ANSWER).await;
            let formed = answer.ok().and_then(|answer| answer.formed);
            let leader = formed.and_then(|formed| {
                formed
                    .members
                    .into_iter()
                    .find(|(id, _)| Some(*id) == formed.leader)
            });
            if let Some(leader) = leader.filter(|(id, _)| *id != self.wanted.id) {
                return Some(leader);
            }
        }
        None
    }

    /// Whether this member is a voter, is recorded at its address, and is the only member with its name. In a joint
    /// configuration it does not count as a voter yet, because the leader may die before it completes the change.
    fn is_settled(&self) -> bool {
        let mut others = self.view.nodes();
        let Some(node) = others.remove(&self.wanted.id) else {
            return false;
        };
        node.address == self.wanted.address
            && self.view.settled_voters().contains(&self.wanted.id)
            && !others.values().any(|other| other.name == node.name)
    }
}

impl Membership {
    /// Completes interrupted changes while this member leads. Runs for as long as the member does.
    pub(crate) async fn complete_interrupted_changes(self: Arc<Self>) {
        loop {
            tokio::time::sleep(INTERVAL).await;
            let incomplete = self.view.voter_change().is_some() || !self.leaving().is_empty();
            if !incomplete || !self.view.leads_with_quorum(QUORUM) {
                continue;
            }
            // Every change holds this lock until it is complete.
            let _one_at_a_time = self.changing.lock().await;
            if let Err(declined) = self.complete_change().await {
                tracing::debug!(%declined, "an interrupted membership change is not complete yet");
            }
        }
    }

    /// Completes the last change, if it was interrupted. The caller holds `changing`.
    pub(super) async fn complete_change(&self) -> Reply<()> {
        let mut gone = self.leaving();
        if let Some(change) = self.view.voter_change() {
            if !change.after.contains(&self.view.me()) {
                // A leader cannot remove itself, so the next leader completes the change (compare the thesis, 4.2.2).
                let handed = self.handover.hand_over(None).await;
                let stayed = handed.map_err(|stayed| Declined::Refused(stayed.to_string()));
                return stayed.and(Err(Declined::NotLeader));
            }
            // A voter only loses its vote when it is removed or replaced.
            gone.extend(change.before.difference(&change.after));
            let voters = ChangeMembers::ReplaceAllVoters(change.after);
            self.change_keeping(voters).await?;
            tracing::info!("completed an interrupted change of the voters");
        }
        for member in gone {
            self.erase(member).await?;
            tracing::info!(id = member, "completed the interrupted removal of a member");
        }
        Ok(())
    }

    /// Learners whose removal is recorded in the registry, but that are still in the membership.
    fn leaving(&self) -> BTreeSet<MemberId> {
        let (members, voters) = (self.view.nodes(), self.view.voters());
        let others = members.into_keys().filter(|id| !voters.contains(id));
        self.state.read(|db| {
            let is_removed = |id: &MemberId| db.member(*id).is_some_and(|row| row.removed);
            others.filter(is_removed).collect()
        })
    }

    /// Removes a learner. The registry records the removal first, so that the id is never reused.
    pub(super) async fn erase(&self, member: MemberId) -> Reply<()> {
        let removal = vec![Event::RemoveMember { member }];
        self.proposer.submit_own(removal).await?;
        self.change(ChangeMembers::RemoveNodes(BTreeSet::from([member])))
            .await
    }
}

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
    use crate::peer::message::{FormedCluster, HelloAnswer, Request, Response};
    use crate::testing::{FakeMetrics, node, peers, run};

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
                    Response::Hello(HelloAnswer {
                        me: hello(id),
                        belongs_to: Some(cluster),
                        votes: true,
                        formed: Some(FormedCluster {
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
