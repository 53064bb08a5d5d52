//! Tests the batcher, with a leader whose responses the test controls.

use raftlookupd_storage::event::Proposal;
use raftlookupd_storage::registry::db::Notification;
use raftlookupd_storage::registry::values::UnixMillis;
use std::sync::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use super::*;
use crate::error::{Error, wait_for_fatal_error};
use crate::owner::SessionOwner;
use crate::read::barrier::FetchReadIndex;
use crate::tests::fixtures::{
    FakeMetrics, create_topic, read_index_source, resource_limits, run, settle,
};
use crate::write::resource_limits::SpaceLevel;

/// A submitted batch, and the sender for its outcome. Dropping the sender makes the leader hang.
type Submitted = (MemberBatch, oneshot::Sender<Option<BatchResult>>);

struct FakeSink(mpsc::UnboundedSender<Submitted>);

impl BatchSink for FakeSink {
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
struct AlwaysConfirmed;

impl FetchReadIndex for AlwaysConfirmed {
    async fn fetch_read_index(&self) -> Option<u64> {
        Some(0)
    }
}

/// The owner of a session that wants one topic after the other.
#[derive(Default)]
struct FakeOwner {
    topics: Vec<&'static str>,
    obsolete: Vec<Event>,
    committed: Vec<(u64, u64)>,
}

impl SessionOwner for FakeOwner {
    fn on_loaded(&mut self, _: MemberId, _: u64, _: &RegistrationDb) {}
    fn on_replaced(&mut self, _: MemberId, _: u64, _: &RegistrationDb) {}
    fn propose(
        &mut self,
        _: u64,
        _: u64,
        _: UnixMillis,
        budget: BatchBudget,
        _: &RegistrationDb,
    ) -> Vec<Event> {
        if budget.removals_only {
            return Vec::new();
        }
        self.topics.drain(..).map(create_topic).collect()
    }
    fn has_more(&self) -> bool {
        false
    }
    fn is_obsolete(&self, event: &Event) -> bool {
        self.obsolete.contains(event)
    }
    fn on_committed(&mut self, incarnation: u64, sequence: u64, _: &[(u32, Refusal)]) {
        self.committed.push((incarnation, sequence));
    }
    fn on_applied(&mut self, _: Vec<Notification>, _: &RegistrationDb) -> bool {
        false
    }
}

/// The batcher of member 1, with member 2 as the leader.
struct Fixture {
    batcher: Arc<Batcher>,
    submitted: mpsc::UnboundedReceiver<Submitted>,
    metrics: FakeMetrics,
    state: Arc<RegistryState>,
    owner: Arc<Mutex<FakeOwner>>,
    incarnation: watch::Sender<u64>,
    fatal_sender: FatalSender,
    _tasks: Tasks,
}

impl Fixture {
    fn new(space_level: SpaceLevel) -> Fixture {
        let (sender, submitted) = mpsc::unbounded_channel();
        let metrics = FakeMetrics::new(&[&[1, 2, 3]], Some(2));
        let (source, _) = read_index_source(metrics.view(), None);
        let state = source.state.clone();
        let owner = Arc::new(Mutex::new(FakeOwner::default()));
        let incarnation = watch::Sender::new(1);
        let fatal_sender = watch::Sender::new(None);
        let mut tasks = Tasks::default();
        let barrier = Barrier::start(AlwaysConfirmed, source, &mut tasks, &Handle::current());
        barrier.record_registry_match();
        let deps = BatcherDeps {
            member: 1,
            incarnation: incarnation.subscribe(),
            owner: SharedOwner::new(owner.clone(), Arc::default()),
            state: state.clone(),
            view: metrics.view(),
            sink: FakeSink(sender),
            barrier,
            clock: Arc::new(ClusterClock::starting_at(0)),
            fatal_sender: fatal_sender.clone(),
            resource_limits: disk(space_level),
        };
        Fixture {
            batcher: Batcher::start(deps, &mut tasks),
            submitted,
            metrics,
            state,
            owner,
            incarnation,
            fatal_sender,
            _tasks: tasks,
        }
    }

    /// Creates a batcher whose first batch is committed.
    async fn after_first_batch() -> Fixture {
        let mut fixture = Fixture::new(SpaceLevel::Enough);
        fixture.commit_next_batch(1, &[]).await;
        fixture
    }

    async fn next(&mut self) -> Submitted {
        self.submitted.recv().await.unwrap()
    }

    /// Expects the next batch to have this sequence number and these topics, and commits it.
    async fn commit_next_batch(&mut self, sequence: u64, topics: &[&str]) {
        let (batch, outcome) = self.next().await;
        assert_batch(&batch, sequence, topics);
        outcome.send(Some(applied(&[]))).unwrap();
        settle().await;
    }

    fn submit(&self, topic: &str) -> SubmittedEvent {
        self.batcher.submit(create_topic(topic), None).unwrap()
    }
}

fn disk(level: SpaceLevel) -> Arc<ResourceLimits> {
    let space_level = resource_limits(match level {
        SpaceLevel::Enough => 0,
        SpaceLevel::Low => resource_limits(0).free_bytes().saturating_mul(2),
        SpaceLevel::Exhausted => u64::MAX,
    });
    assert_eq!(space_level.level(), level);
    space_level
}

fn applied(refused: &[u32]) -> BatchResult {
    let refused = refused.iter().map(|at| (*at, Refusal::ChannelNotFound));
    BatchResult::Applied {
        refused: refused.collect(),
    }
}

fn assert_batch(batch: &MemberBatch, sequence: u64, topics: &[&str]) {
    let events: Vec<Event> = topics.iter().copied().map(create_topic).collect();
    assert_eq!((batch.sequence, &batch.events), (sequence, &events));
}

#[test]
fn each_request_gets_its_own_outcome_once_it_is_committed() {
    run(async {
        let mut fixture = Fixture::after_first_batch().await;
        let mut first = fixture.submit("a");
        let (batch, outcome) = fixture.next().await;
        assert_batch(&batch, 2, &["a"]);
        let [refused, taken] = [fixture.submit("b"), fixture.submit("c")];
        let early = tokio::time::timeout(Duration::from_secs(60), &mut first);
        early.await.unwrap_err();
        assert!(fixture.submitted.try_recv().is_err(), "one batch at a time");
        assert_eq!(fixture.batcher.event_counts(), (3, 0));
        outcome.send(Some(applied(&[]))).unwrap();
        first.await.unwrap();
        let (batch, outcome) = fixture.next().await;
        assert_batch(&batch, 3, &["b", "c"]);
        assert_eq!(fixture.batcher.event_counts(), (2, 1));
        outcome.send(Some(applied(&[0]))).unwrap();
        let refused = refused.await.unwrap_err();
        assert!(matches!(
            refused,
            Error::EventRejected(Refusal::ChannelNotFound)
        ));
        taken.await.unwrap();
        assert_eq!(fixture.batcher.event_counts(), (0, 3));
    });
}

#[test]
fn a_batch_with_an_unknown_outcome_is_retried() {
    run(async {
        let mut fixture = Fixture::after_first_batch().await;
        let mut request = fixture.submit("a");
        let (batch, outcome) = fixture.next().await;
        let _waits_b = fixture.submit("b");
        let failed = Instant::now();
        outcome.send(None).unwrap();
        for _ in 0..100 {
            let (again, outcome) = fixture.next().await;
            assert_batch(&again, 2, &["a"]);
            assert!(again.at >= batch.at);
            outcome.send(None).unwrap();
        }
        assert!(failed.elapsed() >= 100 * RETRY_DELAY);
        let early = tokio::time::timeout(Duration::ZERO, &mut request);
        early.await.unwrap_err();
        fixture.commit_next_batch(2, &["a"]).await;
        request.await.unwrap();
        fixture.commit_next_batch(3, &["b"]).await;
    });
}

#[test]
fn an_event_that_the_owner_no_longer_wants_is_not_proposed_again() {
    run(async {
        let mut fixture = Fixture::after_first_batch().await;
        fixture.owner.lock().unwrap().topics = vec!["obsolete", "wanted"];
        // A client's request for the same change is not the owner's to withdraw.
        let _request = fixture.submit("obsolete");
        let (batch, outcome) = fixture.next().await;
        assert_batch(&batch, 2, &["obsolete", "obsolete", "wanted"]);
        fixture.owner.lock().unwrap().obsolete = vec![create_topic("obsolete")];
        outcome.send(None).unwrap();
        let (batch, _outcome) = fixture.next().await;
        let (requested, wanted) = (create_topic("obsolete"), create_topic("wanted"));
        assert_eq!(batch.events, [requested, Event::Sweep, wanted]);
    });
}

#[test]
fn a_request_that_no_client_waits_for_is_not_proposed_again() {
    run(async {
        let mut fixture = Fixture::after_first_batch().await;
        fixture.owner.lock().unwrap().topics = vec!["wanted"];
        let abandoned = fixture.submit("abandoned");
        let awaited = fixture.submit("awaited");
        let (batch, outcome) = fixture.next().await;
        assert_batch(&batch, 2, &["abandoned", "awaited", "wanted"]);
        drop(abandoned);
        outcome.send(None).unwrap();
        let (batch, outcome) = fixture.next().await;
        let rest = [
            Event::Sweep,
            create_topic("awaited"),
            create_topic("wanted"),
        ];
        assert_eq!((batch.sequence, &batch.events[..]), (2, &rest[..]));
        // The first version was committed after all.
        outcome.send(Some(applied(&[]))).unwrap();
        awaited.await.unwrap();
        // No client waits for an event that records what has already happened.
        fixture
            .batcher
            .submit_detached(create_topic("recorded"), None)
            .unwrap();
        let (_, outcome) = fixture.next().await;
        outcome.send(None).unwrap();
        fixture.commit_next_batch(3, &["recorded"]).await;
    });
}

#[test]
fn a_new_leader_is_tried_as_soon_as_it_is_known() {
    run(async {
        let mut fixture = Fixture::after_first_batch().await;
        let _waits_a = fixture.submit("a");
        let started_at = Instant::now();
        // The first leader hangs.
        let (batch, hangs) = fixture.next().await;
        settle().await;
        fixture.metrics.set_leader(None);
        settle().await;
        assert!(fixture.submitted.try_recv().is_err() && !hangs.is_closed());
        fixture.metrics.set_leader(Some(3));
        let (again, declines) = fixture.next().await;
        assert_eq!(again.events, batch.events);
        assert!(hangs.is_closed());
        // The second leader steps down: the third is tried without waiting for the pause.
        declines.send(None).unwrap();
        settle().await;
        fixture.metrics.set_leader(Some(1));
        let (again, _) = fixture.next().await;
        assert_eq!(again.events, batch.events);
        assert_eq!(started_at.elapsed(), Duration::ZERO);
    });
}

#[test]
fn session_events_come_after_requests() {
    run(async {
        let mut fixture = Fixture::after_first_batch().await;
        fixture.owner.lock().unwrap().topics = vec!["wanted"];
        let _waits_requested = fixture.submit("requested");
        fixture.commit_next_batch(2, &["requested", "wanted"]).await;
        assert_eq!(fixture.owner.lock().unwrap().committed, [(1, 2)]);
    });
}

#[test]
fn session_events_wait_while_the_disk_is_almost_full() {
    run(async {
        let mut fixture = Fixture::new(SpaceLevel::Low);
        fixture.commit_next_batch(1, &[]).await;
        fixture.owner.lock().unwrap().topics = vec!["wanted"];
        fixture.batcher.wake();
        // Its caller has already admitted it, as it would a delete.
        let _waits_requested = fixture.submit("requested");
        fixture.commit_next_batch(2, &["requested"]).await;
        assert!(fixture.submitted.try_recv().is_err());
    });
}

#[test]
fn an_empty_batch_reports_presence() {
    run(async {
        let mut fixture = Fixture::after_first_batch().await;
        fixture.batcher.wake();
        settle().await;
        assert!(fixture.submitted.try_recv().is_err(), "no batch is needed");
        fixture.batcher.force_next_batch();
        fixture.commit_next_batch(2, &[]).await;
        assert!(fixture.submitted.try_recv().is_err(), "once");
    });
}

#[test]
fn a_new_incarnation_begins_with_an_empty_batch() {
    run(async {
        let mut fixture = Fixture::after_first_batch().await;
        let request = fixture.submit("a");
        let (_, hangs) = fixture.next().await;
        fixture.incarnation.send_replace(2);
        let (first, outcome) = fixture.next().await;
        assert_eq!((first.incarnation, first.sequence), (2, FIRST_SEQUENCE));
        assert!(hangs.is_closed() && first.events.is_empty());
        assert!(matches!(request.await, Err(Error::OutcomeUnknown)));
        // Nothing else is proposed before the first batch is committed.
        let _waits_b = fixture.submit("b");
        outcome.send(None).unwrap();
        fixture.commit_next_batch(FIRST_SEQUENCE, &[]).await;
        fixture.commit_next_batch(2, &["b"]).await;
    });
}

/// The reason for which the member stops when its batch is superseded.
async fn fatal_error_when_superseded(removed: bool) -> Error {
    let mut fixture = Fixture::after_first_batch().await;
    let _waits_a = fixture.submit("a");
    let (_, outcome) = fixture.next().await;
    outcome.send(Some(BatchResult::Superseded)).unwrap();
    settle().await;
    let refused = fixture.batcher.submit(create_topic("b"), None);
    assert!(matches!(refused, Err(Error::Stopping)));
    // Applied here slightly later than at the leader.
    let removal = Proposal {
        batches: Vec::new(),
        leader_events: vec![Event::RemoveMember { member: 1 }],
    };
    if removed {
        fixture.state.write(|db| db.apply(&removal)).unwrap();
    }
    wait_for_fatal_error(&fixture.fatal_sender).await
}

#[test]
fn a_member_stops_when_it_is_superseded_or_removed() {
    run(async {
        let error = fatal_error_when_superseded(false).await;
        assert!(matches!(error, Error::Membership(_)), "{error}");
        let error = fatal_error_when_superseded(true).await;
        assert!(matches!(error, Error::Removed(_)), "{error}");
    });
}

#[test]
fn a_barrier_precedes_and_follows_the_first_batch() {
    run(async {
        let mut fixture = Fixture::new(SpaceLevel::Enough);
        let _request = fixture.submit("a");
        // Barriers fail while the registry has diverged.
        fixture.state.set_diverged(true);
        tokio::time::sleep(BARRIER_TIMEOUT).await;
        assert!(
            fixture.submitted.try_recv().is_err(),
            "before the first batch"
        );
        fixture.state.set_diverged(false);
        let (_, outcome) = fixture.next().await;

        fixture.state.set_diverged(true);
        outcome.send(Some(applied(&[]))).unwrap();
        tokio::time::sleep(BARRIER_TIMEOUT).await;
        assert!(
            fixture.submitted.try_recv().is_err(),
            "after the first batch"
        );
        fixture.state.set_diverged(false);
        fixture.commit_next_batch(2, &["a"]).await;
    });
}
