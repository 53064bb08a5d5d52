//! Tests the batcher, with a leader whose responses the test controls.

use raftlookupd_storage::event::Proposal;
use raftlookupd_storage::registry::db::Notification;
use raftlookupd_storage::registry::values::UnixMillis;
use std::sync::Mutex;
use tempfile::TempDir;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use super::*;
use crate::error::Error;
use crate::owner::SessionOwner;
use crate::read::barrier::{ReadAuthority, Rounds};
use crate::testing::{FakeMetrics, create, registry, run, settle};
use crate::write::space::SpaceLevel;

/// A submitted batch, and the sender for its outcome. Dropping the sender makes the leader hang.
type Submitted = (MemberBatch, oneshot::Sender<Option<BatchResult>>);

struct FakeLink(mpsc::UnboundedSender<Submitted>);

impl Link for FakeLink {
    async fn submit(&self, batch: &MemberBatch) -> Option<BatchResult> {
        let (outcome, decided) = oneshot::channel();
        self.0.send((batch.clone(), outcome)).unwrap();
        match decided.await {
            Ok(outcome) => outcome,
            Err(_) => std::future::pending().await,
        }
    }
}

/// Confirms every read at once.
struct Confirmed;

impl Rounds for Confirmed {
    async fn index(&self) -> Option<u64> {
        Some(0)
    }
}

/// The owner of a session that wants one topic after the other.
#[derive(Default)]
struct Wants {
    topics: Vec<&'static str>,
    committed: Vec<(u64, u64)>,
}

impl SessionOwner for Wants {
    fn loaded(&mut self, _: MemberId, _: u64, _: &RegistrationDb) {}
    fn replaced(&mut self, _: MemberId, _: u64, _: &RegistrationDb) {}
    fn propose(
        &mut self,
        _: u64,
        _: u64,
        _: UnixMillis,
        room: Room,
        _: &RegistrationDb,
    ) -> Vec<Event> {
        if room.removals_only {
            return Vec::new();
        }
        self.topics.drain(..).map(create).collect()
    }
    fn has_more(&self) -> bool {
        false
    }
    fn committed(&mut self, incarnation: u64, sequence: u64, _: &[(u32, Refusal)]) {
        self.committed.push((incarnation, sequence));
    }
    fn applied(&mut self, _: Vec<Notification>, _: &RegistrationDb) -> bool {
        false
    }
}

/// The batcher of member 1, with member 2 as the leader.
struct Scene {
    batcher: Arc<Batcher>,
    submitted: mpsc::UnboundedReceiver<Submitted>,
    metrics: FakeMetrics,
    state: Arc<RegistryState>,
    owner: Arc<Mutex<Wants>>,
    incarnation: watch::Sender<u64>,
    failure: Failure,
    _folder: TempDir,
    _tasks: Tasks,
}

impl Scene {
    fn new(space: SpaceLevel) -> Scene {
        let (sender, submitted) = mpsc::unbounded_channel();
        let metrics = FakeMetrics::new(&[&[1, 2, 3]], Some(2));
        let (state, _) = registry();
        let owner = Arc::new(Mutex::new(Wants::default()));
        let incarnation = watch::Sender::new(1);
        let failure = watch::Sender::new(None);
        let mut tasks = Tasks::default();
        let (view, runtime) = (metrics.view(), Handle::current());
        let authority = ReadAuthority {
            view,
            facts: Arc::default(),
            state: state.clone(),
        };
        let barrier = Barrier::start(Confirmed, authority, &mut tasks, &runtime);
        barrier.record_verified();
        let folder = tempfile::tempdir().unwrap();
        let parts = Parts {
            member: 1,
            incarnation: incarnation.subscribe(),
            owner: SharedOwner::new(owner.clone(), Arc::default()),
            state: state.clone(),
            view: metrics.view(),
            link: FakeLink(sender),
            barrier,
            clock: Arc::new(ClusterClock::starting_at(0)),
            failure: failure.clone(),
            space: Arc::new(disk(&folder, space)),
        };
        Scene {
            batcher: Batcher::start(parts, &mut tasks),
            submitted,
            metrics,
            state,
            owner,
            incarnation,
            failure,
            _folder: folder,
            _tasks: tasks,
        }
    }

    /// Creates a batcher whose first batch, the fence, is committed.
    async fn fenced() -> Scene {
        let mut scene = Scene::new(SpaceLevel::Enough);
        scene.commits_next(1, &[]).await;
        scene
    }

    async fn next(&mut self) -> Submitted {
        self.submitted.recv().await.unwrap()
    }

    /// Expects the next batch to have this sequence number and these topics, and commits it.
    async fn commits_next(&mut self, sequence: u64, topics: &[&str]) {
        let (batch, outcome) = self.next().await;
        check(&batch, sequence, topics);
        outcome.send(Some(applied(&[]))).unwrap();
        settle().await;
    }

    fn submit(&self, topic: &str) -> Pending {
        self.batcher.submit(create(topic), None).unwrap()
    }
}

fn disk(folder: &TempDir, level: SpaceLevel) -> DiskSpace {
    let at = |limit| DiskSpace::new(folder.path().to_path_buf(), Some(limit), Some(0));
    let free = at(0).free();
    let space = match level {
        SpaceLevel::Enough => at(0),
        SpaceLevel::Low => at(free.saturating_mul(2)),
        SpaceLevel::Exhausted => at(u64::MAX),
    };
    assert_eq!(space.level(), level);
    space
}

fn applied(refused: &[u32]) -> BatchResult {
    let refused = refused.iter().map(|at| (*at, Refusal::ChannelNotFound));
    BatchResult::Applied {
        refused: refused.collect(),
    }
}

fn check(batch: &MemberBatch, sequence: u64, topics: &[&str]) {
    let events: Vec<Event> = topics.iter().copied().map(create).collect();
    assert_eq!((batch.sequence, &batch.events), (sequence, &events));
}

#[test]
fn each_request_gets_its_own_outcome_once_it_is_committed() {
    run(async {
        let mut scene = Scene::fenced().await;
        let mut first = scene.submit("a");
        let (batch, outcome) = scene.next().await;
        check(&batch, 2, &["a"]);
        let late = [scene.submit("b"), scene.submit("c")];
        let early = tokio::time::timeout(Duration::from_secs(60), &mut first);
        early.await.unwrap_err();
        assert!(scene.submitted.try_recv().is_err(), "one batch at a time");
        outcome.send(Some(applied(&[]))).unwrap();
        first.await.unwrap();
        let (batch, outcome) = scene.next().await;
        check(&batch, 3, &["b", "c"]);
        assert_eq!(scene.batcher.counts(), (2, 1));
        outcome.send(Some(applied(&[0]))).unwrap();
        let [refused, taken] = late;
        let refused = refused.await.unwrap_err();
        assert!(matches!(refused, Error::Refused(Refusal::ChannelNotFound)));
        taken.await.unwrap();
        assert_eq!(scene.batcher.counts(), (0, 3));
    });
}

#[test]
fn a_batch_with_an_unknown_outcome_is_retried() {
    run(async {
        let mut scene = Scene::fenced().await;
        let mut request = scene.submit("a");
        let (batch, outcome) = scene.next().await;
        let _waits_b = scene.submit("b");
        let failed = Instant::now();
        outcome.send(None).unwrap();
        for _ in 0..100 {
            let (again, outcome) = scene.next().await;
            check(&again, 2, &["a"]);
            assert!(again.at >= batch.at);
            outcome.send(None).unwrap();
        }
        assert!(failed.elapsed() >= 100 * RETRY);
        let early = tokio::time::timeout(Duration::ZERO, &mut request);
        early.await.unwrap_err();
        scene.commits_next(2, &["a"]).await;
        request.await.unwrap();
        scene.commits_next(3, &["b"]).await;
    });
}

#[test]
fn a_request_that_no_client_waits_for_is_not_proposed_again() {
    run(async {
        let mut scene = Scene::fenced().await;
        scene.owner.lock().unwrap().topics = vec!["wanted"];
        let abandoned = scene.submit("abandoned");
        let awaited = scene.submit("awaited");
        let (batch, outcome) = scene.next().await;
        check(&batch, 2, &["abandoned", "awaited", "wanted"]);
        drop(abandoned);
        outcome.send(None).unwrap();
        let (batch, outcome) = scene.next().await;
        let rest = [Event::Sweep, create("awaited"), create("wanted")];
        assert_eq!((batch.sequence, &batch.events[..]), (2, &rest[..]));
        // The first version was committed after all.
        outcome.send(Some(applied(&[]))).unwrap();
        awaited.await.unwrap();
        // No client waits for an event that records what has already happened.
        scene.batcher.record(create("recorded"), None).unwrap();
        let (_, outcome) = scene.next().await;
        outcome.send(None).unwrap();
        scene.commits_next(3, &["recorded"]).await;
    });
}

#[test]
fn a_new_leader_is_tried_as_soon_as_it_is_known() {
    run(async {
        let mut scene = Scene::fenced().await;
        let _waits_a = scene.submit("a");
        let begun = Instant::now();
        // The first leader hangs.
        let (batch, hangs) = scene.next().await;
        settle().await;
        scene.metrics.lead(None);
        settle().await;
        assert!(scene.submitted.try_recv().is_err() && !hangs.is_closed());
        scene.metrics.lead(Some(3));
        let (again, declines) = scene.next().await;
        assert_eq!(again.events, batch.events);
        assert!(hangs.is_closed());
        // The second leader steps down: the third is tried without waiting for the pause.
        declines.send(None).unwrap();
        settle().await;
        scene.metrics.lead(Some(1));
        let (again, _) = scene.next().await;
        assert_eq!(again.events, batch.events);
        assert_eq!(begun.elapsed(), Duration::ZERO);
    });
}

#[test]
fn requests_beyond_the_limit_are_refused() {
    run(async {
        let mut scene = Scene::fenced().await;
        scene.metrics.lead(None);
        let _waits_first = scene.submit("first");
        let (_, _hangs) = scene.next().await;
        let mut kept = Vec::new();
        let refused = loop {
            match scene.batcher.submit(create(&"t".repeat(64)), None) {
                Ok(pending) => kept.push(pending),
                Err(error) => break error,
            }
        };
        assert!(matches!(refused, Error::QueueFull));
        assert_eq!(scene.batcher.counts().0, kept.len() + 1);
    });
}

#[test]
fn session_events_come_after_requests() {
    run(async {
        let mut scene = Scene::fenced().await;
        scene.owner.lock().unwrap().topics = vec!["wanted"];
        let _waits_requested = scene.submit("requested");
        scene.commits_next(2, &["requested", "wanted"]).await;
        assert_eq!(scene.owner.lock().unwrap().committed, [(1, 2)]);
    });
}

#[test]
fn session_events_wait_while_the_disk_is_almost_full() {
    run(async {
        let mut scene = Scene::new(SpaceLevel::Low);
        scene.commits_next(1, &[]).await;
        scene.owner.lock().unwrap().topics = vec!["wanted"];
        scene.batcher.wake();
        // Its caller has already admitted it, as it would a delete.
        let _waits_requested = scene.submit("requested");
        scene.commits_next(2, &["requested"]).await;
        assert!(scene.submitted.try_recv().is_err());
    });
}

#[test]
fn an_empty_batch_reports_presence() {
    run(async {
        let mut scene = Scene::fenced().await;
        scene.batcher.wake();
        settle().await;
        assert!(scene.submitted.try_recv().is_err(), "no batch is needed");
        scene.batcher.show_presence();
        scene.commits_next(2, &[]).await;
        assert!(scene.submitted.try_recv().is_err(), "once");
    });
}

#[test]
fn a_new_incarnation_begins_with_a_fence() {
    run(async {
        let mut scene = Scene::fenced().await;
        let request = scene.submit("a");
        let (_, hangs) = scene.next().await;
        scene.incarnation.send_replace(2);
        let (fence, outcome) = scene.next().await;
        assert_eq!((fence.incarnation, fence.sequence), (2, FENCE));
        assert!(hangs.is_closed() && fence.events.is_empty());
        assert!(matches!(request.await, Err(Error::OutcomeUnknown)));
        // Nothing else is proposed before the fence is committed.
        let _waits_b = scene.submit("b");
        outcome.send(None).unwrap();
        scene.commits_next(FENCE, &[]).await;
        scene.commits_next(2, &["b"]).await;
    });
}

/// The reason for which the member stops when its batch is superseded.
async fn superseded(removed: bool) -> Ending {
    let mut scene = Scene::fenced().await;
    let _waits_a = scene.submit("a");
    let (_, outcome) = scene.next().await;
    outcome.send(Some(BatchResult::Superseded)).unwrap();
    settle().await;
    let refused = scene.batcher.submit(create("b"), None);
    assert!(matches!(refused, Err(Error::Stopping)));
    // Applied here slightly later than at the leader.
    let removal = Proposal {
        batches: Vec::new(),
        leader_events: vec![Event::RemoveMember { member: 1 }],
    };
    if removed {
        scene.state.write(|db| db.apply(&removal)).unwrap();
    }
    let mut ending = scene.failure.subscribe();
    ending
        .wait_for(Option::is_some)
        .await
        .unwrap()
        .clone()
        .unwrap()
}

#[test]
fn a_member_stops_when_it_is_superseded_or_removed() {
    run(async {
        assert!(matches!(superseded(false).await, Ending::Member(_)));
        assert!(matches!(superseded(true).await, Ending::Removed(_)));
    });
}
