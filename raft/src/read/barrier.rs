//! Makes the next local read linearizable, with the ReadIndex protocol (thesis, 6.4).
//!
//! Requests share rounds: a request that arrives during a round joins the next one. A round obtains the read index from
//! [`read_index`], and waits until this member has applied it.
//!
//! This assumes that the member has applied the leader's entries and no others, with the same result. That is not true
//! after data paths were restored from older copies and the history has forked, or after a hardware fault. So a member
//! confirms no reads before its registry is [verified](crate::watch::verification), or after it has detected a
//! difference.
//!
//! With `--read-lease`, a round also requests a lease, under which the next reads need no round: see
//! `consensus::read_lease`.

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::Poll;
use std::time::Duration;

use parking_lot::Mutex;
use raftlookupd_storage::registry::values::MemberId;
use tokio::runtime::Handle;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use crate::cluster::view::View;
use crate::consensus::log_facts::LogFacts;
use crate::consensus::registry_state::RegistryState;
use crate::error::{Error, Result};
use crate::peer::client::PeerClient;
use crate::peer::message::{AskLease, AskPledge, Following, LeasePoint, ReadIndex};
use crate::read::clock::ClusterClock;
use crate::tasks::Tasks;
use crate::types::{LeaderId, PeerNode};

/// Pause after the first failed round. A leadership transfer takes only a few milliseconds, so the pause starts short
/// and grows while rounds fail.
const FIRST_RETRY: Duration = Duration::from_millis(2);

/// The longest pause after a failed round, while callers wait.
const RETRY: Duration = Duration::from_millis(20);

/// A member that has not applied the read index within this time is too far behind to serve the read.
const CATCH_UP: Duration = Duration::from_millis(500);

/// After this long without a successful round, requests fail immediately. It is longer than an election takes.
const HOPELESS: Duration = Duration::from_secs(3);

/// Interval between rounds without callers, which continue after a failure until a round succeeds.
const PROBE: Duration = Duration::from_millis(100);

/// How long to wait for the members that responded last time, before the other voters are asked too. Every request
/// costs a context switch in two processes, and with three voters one response is enough. The delay is several times
/// the duration of a round.
const ALONE: Duration = Duration::from_millis(5);

/// Obtains read indexes from the cluster.
pub(crate) trait Rounds: Send + Sync + 'static {
    /// The index that must be applied before a read that starts now; `None` if no leader has confirmed one.
    fn index(&self) -> impl Future<Output = Option<u64>> + Send;
}

/// The read barrier of one member.
pub(crate) struct Barrier {
    /// When this member began to serve reads.
    started: Instant,
    authority: ReadAuthority,
    is_verified: AtomicBool,
    /// The number of reads under a lease.
    leased: AtomicU64,
    waiting: Mutex<Vec<oneshot::Sender<()>>>,
    arrived: Notify,
    progress: Mutex<Progress>,
}

struct Progress {
    /// The start of the last successful round. Local reads are at least as new as that.
    confirmed: Option<Instant>,
    /// The time since which every round has failed.
    failing_since: Option<Instant>,
}

impl Barrier {
    /// Starts the task that runs the rounds. The task runs on the callers' runtime, because waking a thread of another
    /// runtime takes longer than asking the leader.
    pub(crate) fn start(
        rounds: impl Rounds,
        authority: ReadAuthority,
        tasks: &mut Tasks,
        readers: &Handle,
    ) -> Arc<Self> {
        let barrier = Arc::new(Barrier {
            started: Instant::now(),
            authority,
            is_verified: AtomicBool::new(false),
            leased: AtomicU64::new(0),
            waiting: Mutex::default(),
            arrived: Notify::new(),
            progress: Mutex::new(Progress {
                confirmed: None,
                failing_since: None,
            }),
        });
        tasks.spawn_on(barrier.clone().run(rounds), readers);
        barrier
    }

    /// Records that the registry with which this member started matches the cluster's. Until then, every round fails.
    pub(crate) fn record_verified(&self) {
        self.is_verified.store(true, Ordering::Relaxed);
    }

    /// Whether [`record_verified`](Self::record_verified) was called.
    pub(crate) fn is_verified(&self) -> bool {
        self.is_verified.load(Ordering::Relaxed)
    }

    /// After `Ok`, a read includes everything acknowledged by any member before this call.
    pub(crate) async fn wait(&self, deadline: Duration) -> Result<()> {
        if self.authority.state.is_diverged() {
            return Err(Error::NoQuorum);
        }
        if self.authority.has_lease() {
            self.leased.fetch_add(1, Ordering::Relaxed);
            return Ok(());
        }
        self.next_round(deadline).await
    }

    /// Like [`wait`](Self::wait), but ignores leases and waits for a round that begins after this call.
    pub(crate) async fn next_round(&self, deadline: Duration) -> Result<()> {
        let failing_since = self.progress.lock().failing_since;
        if failing_since.is_some_and(|since| since.elapsed() > HOPELESS) {
            return Err(Error::NoQuorum);
        }
        let (done, confirmed) = oneshot::channel();
        self.waiting.lock().push(done);
        self.arrived.notify_one();
        match tokio::time::timeout(deadline, confirmed).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) | Err(_) => Err(Error::NoQuorum),
        }
    }

    /// The last time at which this member is known to have been up to date, since it started.
    pub(crate) fn confirmed(&self) -> Option<std::time::Instant> {
        self.progress.lock().confirmed.map(Instant::into_std)
    }

    /// The number of reads that needed no round.
    pub(crate) fn leased(&self) -> u64 {
        self.leased.load(Ordering::Relaxed)
    }

    /// The time since this member began to serve reads.
    pub(crate) fn age(&self) -> Duration {
        self.started.elapsed()
    }

    async fn run(self: Arc<Self>, rounds: impl Rounds) {
        let mut joined = Vec::new();
        loop {
            let hopeless = self.progress.lock().failing_since.is_some();
            joined.append(&mut self.waiting.lock());
            joined.retain(|waiter| !waiter.is_closed());
            if joined.is_empty() && !hopeless {
                self.arrived.notified().await;
                // Requests that have already arrived on other connections join this round, instead of
                // waiting for the next one.
                tokio::task::yield_now().await;
                continue;
            }
            let started = Instant::now();
            if self.round(&rounds).await {
                let mut progress = self.progress.lock();
                progress.confirmed = Some(started);
                progress.failing_since = None;
                drop(progress);
                for waiter in joined.drain(..) {
                    // The caller may have given up.
                    let _ = waiter.send(());
                }
            } else {
                // Not the round's start: this process may have been suspended since.
                let now = Instant::now();
                let failing = now - *self.progress.lock().failing_since.get_or_insert(now);
                let pause = if joined.is_empty() {
                    PROBE
                } else {
                    failing.clamp(FIRST_RETRY, RETRY)
                };
                self.authority.view.leader_changed(pause).await;
            }
        }
    }

    async fn round(&self, rounds: &impl Rounds) -> bool {
        if !self.is_verified() {
            return false;
        }
        let Some(index) = rounds.index().await else {
            return false;
        };
        let applied = self.authority.state.wait_applied(index);
        matches!(tokio::time::timeout(CATCH_UP, applied).await, Ok(true))
    }
}

type Asked<'a> = Pin<Box<dyn Future<Output = Option<MemberId>> + Send + 'a>>;

/// Obtains read indexes for one member, whether it leads or follows.
pub(crate) struct ReadRound {
    authority: ReadAuthority,
    clock: Arc<ClusterClock>,
    peers: PeerClient,
    /// The members that responded in the last round that this member ran as the leader.
    prompt: Mutex<BTreeSet<MemberId>>,
    /// Whether this member requests read leases.
    leases: bool,
}

impl Rounds for ReadRound {
    /// Also updates the cluster's clock.
    async fn index(&self) -> Option<u64> {
        let leader = self.authority.voted_for()?;
        let asked = Instant::now().into_std();
        let wants_lease = self.leases && self.authority.facts.pledge(leader);
        let (index, is_leased) = if leader.node_id == self.authority.view.me() {
            (self.lead(leader, wants_lease).await?, wants_lease)
        } else if self.authority.leader().is_some() {
            self.follow(leader, wants_lease).await?
        } else {
            // The leader may have been replaced while this member was down.
            tokio::select! {
                answer = self.follow(leader, false) => answer?,
                () = self.authority.view.another_leader(Some(leader.node_id)) => return None,
            }
        };
        // The leader's own entries begin at or before its read index. An earlier leader's entry there or after it
        // belongs to another history.
        let applied = self.authority.state.applied_log_id();
        if applied.is_some_and(|applied| applied.index >= index && applied.leader_id < leader) {
            return None;
        }
        if is_leased {
            self.authority.facts.leases().hold(index, asked);
        }
        Some(index)
    }
}

impl ReadRound {
    pub(crate) fn new(
        authority: ReadAuthority,
        clock: Arc<ClusterClock>,
        peers: PeerClient,
    ) -> Self {
        ReadRound {
            authority,
            clock,
            peers,
            prompt: Mutex::default(),
            leases: false,
        }
    }

    /// Enables or disables read leases.
    pub(crate) fn with_leases(self, leases: bool) -> Self {
        ReadRound { leases, ..self }
    }

    /// Whether this member leads, and a quorum has confirmed that after this call. openraft can check this too, but
    /// gives the followers only one heartbeat interval to respond, which may be shorter than a round trip.
    pub(crate) async fn leads(&self) -> bool {
        match self.authority.leader() {
            Some(leader) if leader.node_id == self.authority.view.me() => {
                self.lead(leader, false).await.is_some()
            }
            _ => false,
        }
    }

    /// Returns the leader's read index, and whether it comes with a lease.
    async fn follow(&self, leader: LeaderId, wants_lease: bool) -> Option<(u64, bool)> {
        let (id, node) = (leader.node_id, self.authority.view.node(leader.node_id)?);
        let (asked, deadline) = (std::time::Instant::now(), self.authority.view.round());
        let answer = if wants_lease {
            self.peers
                .call(id, &node, AskLease { leader }, deadline)
                .await
        } else {
            let answer = self.peers.call(id, &node, ReadIndex { leader }, deadline);
            let is_leased = false;
            let unleased = |point| LeasePoint { point, is_leased };
            answer.await.map(|point| point.map(unleased))
        };
        match answer {
            Ok(Some(LeasePoint { point, is_leased })) => {
                // The response may have sat in the socket buffer while this process was suspended.
                if asked.elapsed() < deadline {
                    self.clock.adopt(point.time);
                }
                Some((point.index, is_leased))
            }
            Ok(None) => None,
            Err(error) => {
                tracing::debug!(leader = node.name, %error, "no read index");
                None
            }
        }
    }

    /// Returns the read index once a quorum has confirmed this leader. With `wants_lease`, the quorum also holds its
    /// votes.
    async fn lead(&self, leader: LeaderId, wants_lease: bool) -> Option<u64> {
        let index = self.authority.index(leader)?;
        let mut following = BTreeSet::from([self.authority.view.me()]);
        if self.authority.is_quorum(&following) {
            return Some(index);
        }
        let mut others = self.authority.view.other_voters();
        let prompt = self.prompt.lock().clone();
        let is_quorum = |members: &BTreeSet<MemberId>| self.authority.is_quorum(members);
        let first = ask_first(&mut others, &prompt, &following, is_quorum);
        let mut asked = self.ask(&others[..first], leader, wants_lease);
        let mut rest = Some(&others[first..]);
        let mut alone = pin!(tokio::time::sleep(ALONE));
        // Stops at a quorum. Later responses are skipped when they arrive.
        let enough = poll_fn(|context| {
            loop {
                let mut refused = false;
                asked.retain_mut(|answer| match answer.as_mut().poll(context) {
                    Poll::Pending => true,
                    Poll::Ready(answer) => {
                        refused |= answer.is_none();
                        following.extend(answer);
                        false
                    }
                });
                if self.authority.is_quorum(&following) {
                    return Poll::Ready(true);
                }
                let late = refused || asked.is_empty() || alone.as_mut().poll(context).is_ready();
                match rest.take_if(|_| late) {
                    Some(rest) => asked.extend(self.ask(rest, leader, wants_lease)),
                    None if asked.is_empty() => return Poll::Ready(false),
                    None => return Poll::Pending,
                }
            }
        })
        .await;
        *self.prompt.lock() = following;
        enough.then_some(index)
    }

    fn ask<'a>(
        &'a self,
        others: &'a [(MemberId, PeerNode)],
        leader: LeaderId,
        wants_lease: bool,
    ) -> Vec<Asked<'a>> {
        let (peers, deadline) = (&self.peers, self.authority.view.round());
        let ask = |(id, node): &'a (MemberId, PeerNode)| -> Asked<'a> {
            Box::pin(async move {
                let follows = if wants_lease {
                    peers.call(*id, node, AskPledge { leader }, deadline).await
                } else {
                    peers.call(*id, node, Following { leader }, deadline).await
                };
                matches!(follows, Ok(true)).then_some(*id)
            })
        };
        others.iter().map(ask).collect()
    }
}

/// Moves the members that responded last time to the front. Returns how many members from the front make a quorum,
/// together with the members that have already confirmed the leader.
fn ask_first<T>(
    others: &mut [(MemberId, T)],
    prompt: &BTreeSet<MemberId>,
    follow: &BTreeSet<MemberId>,
    is_quorum: impl Fn(&BTreeSet<MemberId>) -> bool,
) -> usize {
    others.sort_by_key(|(id, _)| !prompt.contains(id));
    let mut members = follow.clone();
    others
        .iter()
        .position(|(id, _)| {
            members.insert(*id);
            is_quorum(&members)
        })
        .map_or(others.len(), |last| last + 1)
}

/// The local state from which a member computes a read index.
#[derive(Clone)]
pub(crate) struct ReadAuthority {
    pub(crate) view: View,
    pub(crate) facts: Arc<LogFacts>,
    pub(crate) state: Arc<RegistryState>,
}

impl ReadAuthority {
    /// The established leader that this member follows. It may be this member.
    pub(crate) fn leader(&self) -> Option<LeaderId> {
        let vote = self.facts.vote()?;
        vote.committed.then_some(vote.leader_id)
    }

    /// The leader or candidate that this member last voted for. After a restart, only that member can tell whether it
    /// leads.
    pub(crate) fn voted_for(&self) -> Option<LeaderId> {
        self.facts.vote().map(|vote| vote.leader_id)
    }

    /// Whether this member has not voted for a newer leader.
    pub(crate) fn follows(&self, leader: LeaderId) -> bool {
        let vote = self.facts.vote();
        vote.is_some_and(|vote| vote.leader_id == leader)
    }

    /// The index that must be applied before a read that starts now, provided that a majority still follows this
    /// leader. `None` if this member is not that leader, or does not know yet what earlier leaders have committed.
    pub(crate) fn index(&self, leader: LeaderId) -> Option<u64> {
        let applied = self.state.applied_log_id()?;
        let leads = leader.node_id == self.view.me() && self.leader() == Some(leader);
        let index = applied.index.max(self.facts.committed_index());
        (leads && applied.leader_id == leader).then_some(index)
    }

    /// Whether a lease covers a read that starts now.
    fn has_lease(&self) -> bool {
        let (applied, now) = (self.state.applied(), Instant::now().into_std());
        self.facts.leases().covers_read(applied, now)
    }

    /// Whether these members are a quorum in the leader's newest membership.
    pub(crate) fn is_quorum(&self, following: &BTreeSet<MemberId>) -> bool {
        // No set of members is a quorum while the view does not show the newest membership.
        let is_newest = self.view.membership_index() >= self.facts.membership_index();
        is_newest && self.view.is_quorum(following)
    }
}

#[cfg(test)]
mod tests {

    //! Tests the barrier with rounds whose results the test controls.

    use tokio::sync::{mpsc, watch};
    use tokio::task::JoinHandle;

    use super::*;
    use crate::consensus::registry_state::AppliedPoint;
    use crate::testing::{FakeMetrics, applied, registry, run, settle};

    /// Ends a round, with this read index or without one.
    type Outcome = oneshot::Sender<Option<u64>>;

    struct FakeRounds(mpsc::UnboundedSender<Outcome>);

    impl Rounds for FakeRounds {
        async fn index(&self) -> Option<u64> {
            let (outcome, ended) = oneshot::channel();
            self.0.send(outcome).unwrap();
            ended.await.ok().flatten()
        }
    }

    /// A barrier, and the rounds that it makes.
    struct Scene {
        barrier: Arc<Barrier>,
        rounds: mpsc::UnboundedReceiver<Outcome>,
        metrics: FakeMetrics,
        applied: watch::Sender<AppliedPoint>,
        _tasks: Tasks,
    }

    type Caller = JoinHandle<Result<()>>;

    const DEADLINE: Duration = Duration::from_secs(1);

    impl Scene {
        fn new() -> Scene {
            let scene = Scene::unverified();
            scene.barrier.record_verified();
            scene
        }

        fn unverified() -> Scene {
            let (sender, rounds) = mpsc::unbounded_channel();
            let metrics = FakeMetrics::new(&[&[1, 2, 3]], Some(2));
            let (state, applied) = registry();
            let mut tasks = Tasks::default();
            let authority = ReadAuthority {
                view: metrics.view(),
                facts: Arc::default(),
                state,
            };
            Scene {
                barrier: Barrier::start(
                    FakeRounds(sender),
                    authority,
                    &mut tasks,
                    &Handle::current(),
                ),
                rounds,
                metrics,
                applied,
                _tasks: tasks,
            }
        }

        async fn call(&self, deadline: Duration) -> Caller {
            let barrier = self.barrier.clone();
            let caller = tokio::spawn(async move { barrier.wait(deadline).await });
            settle().await;
            caller
        }

        async fn round(&mut self) -> Outcome {
            self.rounds.recv().await.unwrap()
        }

        /// Whether no further round is in progress.
        fn is_idle(&mut self) -> bool {
            self.rounds.try_recv().is_err()
        }

        /// Makes all rounds fail for this long. Returns their number.
        async fn fail_for(&mut self, time: Duration) -> usize {
            let mut count = 0;
            let fail = async {
                loop {
                    self.round().await.send(None).unwrap();
                    count += 1;
                }
            };
            tokio::time::timeout(time, fail).await.unwrap_err();
            count
        }
    }

    fn is_ok(caller: &Result<()>) -> bool {
        caller.is_ok()
    }

    #[test]
    fn a_request_never_joins_a_round_in_progress() {
        run(async {
            let mut scene = Scene::new();
            let first = scene.call(DEADLINE).await;
            let round = scene.round().await;
            let late = [scene.call(DEADLINE).await, scene.call(DEADLINE).await];
            assert!(scene.is_idle(), "one round at a time");
            round.send(Some(0)).unwrap();
            first.await.unwrap().unwrap();
            let round = scene.round().await;
            settle().await;
            assert!(late.iter().all(|caller| !caller.is_finished()));
            round.send(Some(0)).unwrap();
            for caller in late {
                caller.await.unwrap().unwrap();
            }
            settle().await;
            assert!(
                scene.is_idle(),
                "the two share a round, and no other follows"
            );
        });
    }

    #[test]
    fn a_lease_replaces_rounds_until_it_ends() {
        run(async {
            let mut scene = Scene::new();
            let facts = scene.barrier.authority.facts.clone();
            scene.applied.send_replace(applied(7));
            for (last, after) in [(8, Duration::ZERO), (7, RETRY)] {
                facts.leases().appended(7);
                facts.leases().hold(7, Instant::now().into_std());
                scene.barrier.wait(Duration::ZERO).await.unwrap();
                assert!(scene.is_idle());
                facts.leases().appended(last);
                tokio::time::advance(after).await;
                let caller = scene.call(DEADLINE).await;
                scene.round().await.send(Some(7)).unwrap();
                caller.await.unwrap().unwrap();
            }
            assert_eq!(scene.barrier.leased(), 2);
        });
    }

    #[test]
    fn a_member_whose_registry_has_diverged_confirms_no_read() {
        run(async {
            let mut scene = Scene::new();
            scene.barrier.authority.state.set_diverged(true);
            let refused = scene.call(DEADLINE).await.await.unwrap();
            assert!(matches!(refused, Err(Error::NoQuorum)) && scene.is_idle());
        });
    }

    #[test]
    fn a_read_waits_until_the_registry_is_verified() {
        run(async {
            let mut scene = Scene::unverified();
            let caller = scene.call(DEADLINE).await;
            tokio::time::sleep(DEADLINE / 2).await;
            assert!(scene.is_idle() && !caller.is_finished());
            scene.barrier.record_verified();
            scene.round().await.send(Some(0)).unwrap();
            caller.await.unwrap().unwrap();
        });
    }

    #[test]
    fn a_read_waits_until_its_index_is_applied() {
        run(async {
            let mut scene = Scene::new();
            let caller = scene.call(DEADLINE).await;
            scene.round().await.send(Some(7)).unwrap();
            scene.applied.send_replace(applied(6));
            settle().await;
            assert!(!caller.is_finished());
            scene.applied.send_replace(applied(7));
            caller.await.unwrap().unwrap();
        });
    }

    #[test]
    fn a_member_that_is_too_far_behind_makes_another_round() {
        run(async {
            let mut scene = Scene::new();
            let caller = scene.call(DEADLINE).await;
            scene.round().await.send(Some(7)).unwrap();
            let again = scene.round().await;
            assert!(!caller.is_finished());
            again.send(Some(0)).unwrap();
            caller.await.unwrap().unwrap();
        });
    }

    #[test]
    fn a_failed_round_is_repeated_until_the_deadline() {
        run(async {
            let mut scene = Scene::new();
            let begun = Instant::now();
            let caller = scene.call(DEADLINE).await;
            let rounds = scene.fail_for(DEADLINE).await;
            assert!(rounds > 10, "{rounds}");
            assert!(matches!(caller.await.unwrap(), Err(Error::NoQuorum)));
            assert_eq!(begun.elapsed(), DEADLINE);
        });
    }

    /// A leader that was just elected gives no read index before it has applied an entry of its own.
    #[test]
    fn the_first_failed_round_is_repeated_soon() {
        run(async {
            let mut scene = Scene::new();
            let caller = scene.call(DEADLINE).await;
            scene.round().await.send(None).unwrap();
            let failed = Instant::now();
            scene.round().await.send(Some(0)).unwrap();
            assert!(is_ok(&caller.await.unwrap()));
            assert_eq!(failed.elapsed(), FIRST_RETRY);
        });
    }

    #[test]
    fn a_new_leader_is_tried_at_once() {
        run(async {
            let mut scene = Scene::new();
            let caller = scene.call(DEADLINE).await;
            scene.round().await.send(None).unwrap();
            settle().await;
            let failed = Instant::now();
            scene.metrics.lead(Some(3));
            scene.round().await.send(Some(0)).unwrap();
            assert!(is_ok(&caller.await.unwrap()));
            assert_eq!(failed.elapsed(), Duration::ZERO);
        });
    }

    #[test]
    fn requests_are_refused_at_once_after_seconds_without_a_quorum() {
        run(async {
            let mut scene = Scene::new();
            let caller = scene.call(DEADLINE).await;
            scene.fail_for(HOPELESS - Duration::from_millis(50)).await;
            assert!(matches!(caller.await.unwrap(), Err(Error::NoQuorum)));
            let waits = scene.call(DEADLINE).await;
            assert!(!waits.is_finished());
            scene.fail_for(DEADLINE).await;
            let refused = scene.call(DEADLINE).await;
            assert!(refused.is_finished());
            assert!(matches!(refused.await.unwrap(), Err(Error::NoQuorum)));
            drop(waits);
        });
    }

    #[test]
    fn probing_continues_until_a_round_succeeds() {
        run(async {
            let mut scene = Scene::new();
            drop(scene.call(Duration::from_millis(1)).await);
            scene.round().await.send(None).unwrap();
            scene.fail_for(2 * HOPELESS).await;
            let probes = scene.fail_for(10 * PROBE).await;
            assert!((9..=11).contains(&probes), "{probes}");
            scene.round().await.send(Some(0)).unwrap();
            tokio::time::sleep(2 * PROBE).await;
            assert!(scene.is_idle(), "probing must stop");
            let caller = scene.call(DEADLINE).await;
            assert!(!caller.is_finished(), "it must wait, not fail at once");
            scene.round().await.send(Some(0)).unwrap();
            caller.await.unwrap().unwrap();
        });
    }

    #[test]
    fn abandoned_calls_cause_no_round() {
        run(async {
            let mut scene = Scene::new();
            let first = scene.call(DEADLINE).await;
            let round = scene.round().await;
            let late = scene.call(Duration::from_millis(1)).await;
            assert!(late.await.unwrap().is_err());
            round.send(Some(0)).unwrap();
            first.await.unwrap().unwrap();
            settle().await;
            assert!(scene.is_idle());
        });
    }

    #[test]
    fn a_read_is_as_new_as_the_start_of_its_round() {
        run(async {
            let mut scene = Scene::new();
            let caller = scene.call(DEADLINE).await;
            let round = scene.round().await;
            let started = Instant::now();
            tokio::time::sleep(Duration::from_millis(100)).await;
            round.send(Some(0)).unwrap();
            caller.await.unwrap().unwrap();
            assert_eq!(scene.barrier.confirmed(), Some(started.into_std()));
        });
    }
}

#[cfg(test)]
mod round_tests {
    //! Tests the rounds of a leader, with scripted responses from its followers.

    use std::collections::BTreeMap;

    use super::*;
    use crate::peer::message::{ReadPoint, Request, Response};
    use crate::testing::{FakeMetrics, applied, peers, registry, run};
    use crate::types::Vote;

    const LEADER: LeaderId = LeaderId {
        term: 1,
        node_id: 1,
    };

    /// For each follower, the delay and the value of its response; `None` if it hangs.
    type Script = BTreeMap<MemberId, Option<(Duration, bool)>>;

    /// The rounds of member 1, which leads these voters.
    struct Scene {
        round: ReadRound,
        script: Arc<Mutex<Script>>,
        asked: Arc<Mutex<Vec<MemberId>>>,
    }

    impl Scene {
        fn new(voters: &[MemberId]) -> Scene {
            let (script, asked) = (
                Arc::<Mutex<Script>>::default(),
                Arc::<Mutex<Vec<_>>>::default(),
            );
            let (answers, notes) = (script.clone(), asked.clone());
            let peers = peers(move |id, request| {
                assert!(matches!(
                    request,
                    Request::Following(Following { leader: LEADER })
                ));
                notes.lock().push(id);
                let answer = answers.lock().get(&id).copied().flatten();
                async move {
                    let Some((after, follows)) = answer else {
                        return std::future::pending().await;
                    };
                    tokio::time::sleep(after).await;
                    Response::Following(follows)
                }
            });
            let (state, progress) = registry();
            progress.send_replace(applied(5));
            let facts = LogFacts::default();
            facts.set_vote(Some(Vote::new_committed(1, 1)));
            let authority = ReadAuthority {
                view: FakeMetrics::new(&[voters], Some(1)).view(),
                facts: Arc::new(facts),
                state,
            };
            let clock = Arc::new(ClusterClock::starting_at(0));
            Scene {
                round: ReadRound::new(authority, clock, peers),
                script,
                asked,
            }
        }

        fn answers(&self, id: MemberId, after_ms: u64, follows: bool) {
            let answer = Some((Duration::from_millis(after_ms), follows));
            self.script.lock().insert(id, answer);
        }

        /// The index of one round, the members asked, in order, and the duration in milliseconds.
        async fn make(&self) -> (Option<u64>, Vec<MemberId>, u128) {
            let begun = Instant::now();
            let index = self.round.index().await;
            let took = begun.elapsed().as_millis();
            (index, std::mem::take(&mut self.asked.lock()), took)
        }
    }

    #[test]
    fn one_follower_of_two_is_enough() {
        run(async {
            let scene = Scene::new(&[1, 2, 3]);
            scene.answers(2, 1, true);
            let (index, asked, _) = scene.make().await;
            assert_eq!((index, asked), (Some(5), vec![2]));
        });
    }

    #[test]
    fn the_rest_are_asked_when_the_first_takes_long() {
        run(async {
            let scene = Scene::new(&[1, 2, 3]);
            scene.answers(3, 1, true);
            let (index, asked, took) = scene.make().await;
            assert_eq!((index, asked), (Some(5), vec![2, 3]));
            let alone = ALONE.as_millis();
            assert!((alone..alone + 5).contains(&took), "{took} ms");
            // The next round begins with the member that responded.
            let (index, asked, took) = scene.make().await;
            assert_eq!((index, asked), (Some(5), vec![3]));
            assert!(took < alone, "{took} ms");
        });
    }

    #[test]
    fn the_rest_are_asked_after_a_refusal() {
        run(async {
            let scene = Scene::new(&[1, 2, 3]);
            scene.answers(2, 0, false);
            scene.answers(3, 0, true);
            let (index, asked, took) = scene.make().await;
            assert_eq!((index, asked), (Some(5), vec![2, 3]));
            assert!(took < ALONE.as_millis(), "{took} ms");
        });
    }

    #[test]
    fn a_late_answer_of_the_first_counts_as_well() {
        run(async {
            let scene = Scene::new(&[1, 2, 3]);
            scene.answers(2, 50, true);
            let (index, asked, took) = scene.make().await;
            assert_eq!((index, asked), (Some(5), vec![2, 3]));
            assert!((50..60).contains(&took), "{took} ms");
        });
    }

    #[test]
    fn without_a_majority_there_is_no_index() {
        run(async {
            let scene = Scene::new(&[1, 2, 3, 4, 5]);
            scene.answers(2, 0, true);
            scene.answers(3, 0, false);
            scene.answers(4, 0, false);
            let (index, asked, took) = scene.make().await;
            assert_eq!((index, asked), (None, vec![2, 3, 4, 5]));
            let deadline = scene.round.authority.view.round().as_millis();
            assert!((deadline..deadline + 5).contains(&took), "{took} ms");
            scene.answers(5, 0, false);
            let (index, _, took) = scene.make().await;
            assert_eq!(index, None);
            assert!(took < ALONE.as_millis(), "all have answered: {took} ms");
        });
    }

    #[test]
    fn the_only_voter_asks_no_one() {
        run(async {
            let scene = Scene::new(&[1]);
            assert_eq!(scene.make().await, (Some(5), vec![], 0));
        });
    }

    #[test]
    fn as_few_as_possible_are_asked_first_and_prompt_ones_before_others() {
        for (voters, prompt, expected) in [
            (2, vec![], vec![2]),
            (3, vec![], vec![2]),
            (3, vec![3], vec![3]),
            (5, vec![], vec![2, 3]),
            (5, vec![4, 5], vec![4, 5]),
            (5, vec![5], vec![5, 2]),
            // A member that is gone by now.
            (3, vec![9], vec![2]),
        ] {
            let mut others: Vec<(MemberId, ())> = (2..=voters).map(|id| (id, ())).collect();
            let (me, prompt) = (BTreeSet::from([1]), BTreeSet::from_iter(prompt));
            let is_majority = |members: &BTreeSet<MemberId>| members.len() as u64 > voters / 2;
            let first = ask_first(&mut others, &prompt, &me, is_majority);
            let asked: Vec<MemberId> = others[..first].iter().map(|(id, ())| *id).collect();
            assert_eq!(asked, expected, "of {voters} voters, after {prompt:?}");
        }
    }

    #[test]
    fn all_are_asked_if_they_are_no_quorum() {
        let mut others = [(2, ()), (3, ())];
        let nobody = BTreeSet::new();
        assert_eq!(ask_first(&mut others, &nobody, &nobody, |_| false), 2);
    }

    #[test]
    fn a_member_with_entries_of_another_history_gets_no_index() {
        run(async {
            let point = ReadPoint { index: 7, time: 1 };
            let peers = peers(move |_, _| std::future::ready(Response::ReadIndex(Some(point))));
            let (state, progress) = registry();
            let facts = LogFacts::default();
            facts.set_vote(Some(Vote::new_committed(2, 2)));
            let authority = ReadAuthority {
                view: FakeMetrics::new(&[&[1, 2, 3]], Some(2)).view(),
                facts: Arc::new(facts),
                state,
            };
            let round = ReadRound::new(authority, Arc::new(ClusterClock::starting_at(0)), peers);
            // All of these are entries of the first leader.
            for (index, expected) in [(6, Some(7)), (7, None), (9, None)] {
                progress.send_replace(applied(index));
                assert_eq!(round.index().await, expected, "{index}");
            }
        });
    }

    /// A member that has just started does not know whether its leader still leads, but the leader itself does.
    #[test]
    fn a_member_that_has_started_asks_the_leader_it_voted_for() {
        run(async {
            let candidate = LeaderId {
                term: 1,
                node_id: 2,
            };
            let peers = peers(move |id, request| {
                let asked = matches!(request, Request::ReadIndex(ReadIndex { leader }) if leader == candidate);
                assert!(asked && id == 2, "{id} was asked {request:?}");
                std::future::ready(Response::ReadIndex(Some(ReadPoint { index: 7, time: 1 })))
            });
            let round = |vote| {
                let (state, _) = registry();
                let facts = LogFacts::default();
                facts.set_vote(vote);
                let authority = ReadAuthority {
                    view: FakeMetrics::new(&[&[1, 2, 3]], None).view(),
                    facts: Arc::new(facts),
                    state,
                };
                let clock = Arc::new(ClusterClock::starting_at(0));
                ReadRound::new(authority, clock, peers.clone())
            };
            assert_eq!(round(Some(Vote::new(1, 2))).index().await, Some(7));
            // A member never confirms its own leadership from a stored vote, since the leadership ended with its last
            // process.
            assert_eq!(round(Some(Vote::new(1, 1))).index().await, None);
            assert_eq!(round(None).index().await, None);
        });
    }
}

#[cfg(test)]
mod authority_tests {
    //! Tests the read index of member 1, given its vote, log and view.

    use super::*;
    use crate::testing::{FakeMetrics, applied, registry};
    use crate::types::Vote;

    const FIRST: LeaderId = LeaderId {
        term: 1,
        node_id: 1,
    };

    /// The state that member 1 bases a read index on.
    struct Facts {
        vote: Option<Vote>,
        /// The last applied entry, which belongs to the first leader.
        applied: u64,
        committed: u64,
    }

    impl Facts {
        fn authority(&self) -> ReadAuthority {
            let (state, progress) = registry();
            if self.applied > 0 {
                progress.send_replace(applied(self.applied));
            }
            let facts = LogFacts::default();
            facts.set_vote(self.vote);
            facts.committed(self.committed);
            ReadAuthority {
                view: FakeMetrics::new(&[&[1, 2, 3]], Some(1)).view(),
                facts: Arc::new(facts),
                state,
            }
        }
    }

    fn leading() -> Facts {
        Facts {
            vote: Some(Vote::new_committed(1, 1)),
            applied: 5,
            committed: 5,
        }
    }

    #[test]
    fn a_leader_provides_its_committed_index() {
        assert_eq!(leading().authority().index(FIRST), Some(5));
        let ahead = Facts {
            committed: 9,
            ..leading()
        };
        // A session may already have got its response because of an entry that is still being applied.
        assert_eq!(ahead.authority().index(FIRST), Some(9));
        let unknown = Facts {
            committed: 0,
            ..leading()
        };
        assert_eq!(unknown.authority().index(FIRST), Some(5));
    }

    #[test]
    fn no_other_member_provides_an_index() {
        let second = LeaderId {
            term: 2,
            node_id: 1,
        };
        for (what, facts, leader) in [
            (
                "a vote that is being replaced",
                Facts {
                    vote: None,
                    ..leading()
                },
                FIRST,
            ),
            (
                "a candidate",
                Facts {
                    vote: Some(Vote::new(1, 1)),
                    ..leading()
                },
                FIRST,
            ),
            (
                "a vote for another member",
                Facts {
                    vote: Some(Vote::new(2, 3)),
                    ..leading()
                },
                FIRST,
            ),
            (
                "a leader that has applied no entry of its own",
                Facts {
                    vote: Some(Vote::new_committed(2, 1)),
                    ..leading()
                },
                second,
            ),
            (
                "nothing is applied",
                Facts {
                    applied: 0,
                    ..leading()
                },
                FIRST,
            ),
            ("it led in an earlier term", leading(), second),
        ] {
            assert_eq!(facts.authority().index(leader), None, "{what}");
        }
    }

    #[test]
    fn a_member_follows_the_leader_it_last_voted_for() {
        let follows = |vote| {
            let authority = Facts { vote, ..leading() }.authority();
            let voted_for = authority.voted_for().map(|leader| leader.node_id);
            (authority.follows(FIRST), voted_for, authority.leader())
        };
        let established = Some(Vote::new_committed(1, 1));
        assert_eq!(follows(established), (true, Some(1), Some(FIRST)));
        assert_eq!(follows(Some(Vote::new(1, 1))), (true, Some(1), None));
        assert_eq!(follows(Some(Vote::new(2, 3))), (false, Some(3), None));
        assert_eq!(follows(None), (false, None, None));
    }

    #[test]
    fn no_set_of_members_is_a_quorum_while_a_newer_membership_is_unknown() {
        let authority = leading().authority();
        let both = BTreeSet::from([1, 2]);
        assert!(authority.is_quorum(&both) && !authority.is_quorum(&BTreeSet::from([2])));
        authority.facts.appended_membership(7);
        assert!(!authority.is_quorum(&both));
        authority.facts.truncated(7);
        assert!(authority.is_quorum(&both));
    }
}
