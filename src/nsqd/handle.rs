//! Shares the owner of this member's sessions between all connections and the Raft node, delivers verdicts to waiting
//! commands, and runs their barriers.
//!
//! Lock order: the owner, then the registry. The state machine uses the same order.

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use raftlookupd_raft::owner::{BatchBudget, DisconnectTimes, SessionOwner, SharedOwner};
use raftlookupd_raft::storage::event::{Event, Refusal};
use raftlookupd_raft::storage::registry::db::{Notification, QueryContext, RegistrationDb};
use raftlookupd_raft::storage::registry::values::{MemberId, PeerInfo, ProducerId, UnixMillis};
use raftlookupd_raft::{LogRateLimiter, NodeHandle};
use tokio::sync::{Notify, oneshot, watch};

use crate::metrics::{Metrics, SessionCounts, SessionEvent};
use crate::nsqd::owner::{
    CloseReason, CommandReply, Effect, Now, Owner, OwnerSettings, PendingRegistrations,
    PendingScan, PendingScope, ReceiptId, ReceiptScope, Register, STALL_TIMEOUT, SessionId, Ticket,
    Verdict,
};
use crate::nsqd::protocol::is_valid_name;
use crate::nsqd::shared_scans::{
    RegistryState, ScanResult, ScanVersion, SharedPending, SharedScans,
};
use crate::text::durations::{to_millis, unix_millis};

/// The owner checks all producers within eight ticks, so a timeout is detected at most a tenth
/// late.
const TICKS_PER_TIMEOUT: u32 = 80;

/// Bounds of the tick interval.
const MAX_TICK_INTERVAL: Duration = Duration::from_millis(125);
const MIN_TICK_INTERVAL: Duration = Duration::from_millis(10);

/// A member whose registry is more stale than this has no quorum: it has missed three keep-alives.
const MAX_STALENESS: Duration = Duration::from_secs(3);

/// How often a stopping member checks whether its receipts are committed.
const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Stands in for the registry of a member that has none to serve.
static EMPTY_REGISTRY: LazyLock<RegistrationDb> = LazyLock::new(RegistrationDb::new);

impl RegistryState {
    /// The state of a registry that may have missed changes for this long.
    pub(crate) fn with_staleness(staleness: Duration) -> Self {
        if staleness < MAX_STALENESS {
            RegistryState::Current
        } else {
            RegistryState::Stale
        }
    }
}

/// A handle to the owner of this member's sessions. Clones share the owner.
#[derive(Clone)]
pub(crate) struct OwnerHandle {
    state: Arc<Mutex<OwnerState>>,
    batcher_waker: Arc<Notify>,
    pending: Arc<PendingSignals>,
    node: watch::Receiver<Option<NodeHandle>>,
}

/// What readers can learn about pending registrations and receipts without locking the owner.
#[derive(Default)]
struct PendingSignals {
    /// Whether any registration may be pending.
    may_exist: AtomicBool,
    /// See [`Owner::is_recovering`].
    is_recovering: AtomicBool,
    /// See [`Owner::pending_revision`].
    revision: AtomicU64,
    /// The revision as of the last tick, or 0 if nothing could be pending. Watchers are notified only once a tick,
    /// because a change wakes all of them.
    changed: watch::Sender<u64>,
    scans: SharedScans,
    /// Whether any receipt is not settled.
    has_unsettled_receipts: AtomicBool,
    /// See [`Owner::settled_receipt`].
    settled_receipt: watch::Sender<ReceiptId>,
}

impl std::fmt::Debug for OwnerHandle {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("OwnerHandle")
    }
}

/// An open session, as its connection holds it.
pub(crate) struct OpenSession {
    pub(crate) session: SessionId,
    /// Resolves when this member ends the session.
    pub(crate) closed: oneshot::Receiver<CloseReason>,
}

/// The verdict of a command, or the wait for it.
pub(crate) enum CommandOutcome {
    Ready(Verdict),
    Waiting {
        verdict: Pin<Box<dyn Future<Output = Verdict> + Send>>,
        /// Whether the connection must execute no further command meanwhile.
        is_throttled: bool,
    },
}

impl OwnerHandle {
    /// Creates an owner without sessions. The registry loads later.
    pub(crate) fn new(
        settings: OwnerSettings,
        node: watch::Receiver<Option<NodeHandle>>,
        metrics: Arc<Metrics>,
    ) -> Self {
        let state = OwnerState::new(settings, metrics);
        OwnerHandle {
            pending: state.pending.clone(),
            state: Arc::new(Mutex::new(state)),
            batcher_waker: Arc::default(),
            node,
        }
    }

    /// Returns the handle through which the Raft node calls the owner.
    pub(crate) fn shared_owner(&self) -> SharedOwner {
        SharedOwner::new(self.state.clone(), self.batcher_waker.clone())
    }

    /// Ticks the owner while the member runs.
    pub(crate) async fn run(self, timeout: Duration) {
        let tick = (timeout / TICKS_PER_TIMEOUT).clamp(MIN_TICK_INTERVAL, MAX_TICK_INTERVAL);
        let mut ticks = tokio::time::interval(tick);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        // After a panic, the owner may be half updated. The end of this task stops the member.
        while !self.state.is_poisoned() {
            ticks.tick().await;
            let node = self.node();
            let discarded = {
                let mut state = self.lock();
                state.duplicate_warnings = 0;
                state.sync_clock(node.as_ref());
                let now = state.now();
                match &node {
                    Some(node) => {
                        let staleness = Some(node.staleness()).filter(|it| *it < MAX_STALENESS);
                        node.read(|db| state.owner.tick(now, Some(db), staleness));
                    }
                    None => state.owner.tick(now, None, None),
                }
                let discarded = state.owner.take_discarded();
                self.apply_effects(state);
                discarded
            };
            drop(discarded);
            self.notify_watchers(node.as_ref());
            self.pending.scans.remove_unused(Instant::now());
        }
    }

    /// Wakes the watchers if the pending registrations may have changed. In a healthy cluster, no command does that.
    fn notify_watchers(&self, node: Option<&NodeHandle>) {
        let staleness = node.map_or(Duration::MAX, NodeHandle::staleness);
        let revision = if self.may_have_pending(RegistryState::with_staleness(staleness)) {
            self.pending.revision.load(Ordering::Acquire)
        } else {
            0
        };
        let update = |known: &mut u64| std::mem::replace(known, revision) != revision;
        self.pending.changed.send_if_modified(update);
    }

    /// Handles IDENTIFY. With `--nsqd-ack=commit`, waits briefly for the attachment.
    pub(crate) async fn identify(
        &self,
        producer: ProducerId,
        info: PeerInfo,
        remote_address: String,
    ) -> OpenSession {
        let (close, closed) = oneshot::channel();
        let (session, reply) = {
            let node = self.node();
            let mut state = self.lock();
            state.sync_clock(node.as_ref());
            let now = state.now();
            let can_commit = can_commit(node.as_ref(), ChangeKind::Addition, now);
            let (session, reply) = read_if_loaded(node.as_ref(), |db| {
                state
                    .owner
                    .identify(now, producer, info, remote_address, db, can_commit)
            });
            state.connections.insert(session, close);
            (session, self.prepare_wait(state, reply, None))
        };
        self.wait(reply).await;
        OpenSession { session, closed }
    }

    /// Handles REGISTER.
    pub(crate) fn register(&self, session: SessionId, command: Register<'_>) -> CommandOutcome {
        self.outcome(
            self.run_command(ChangeKind::Addition, |owner, now, db, can_commit| {
                owner.register(now, session, command, db, can_commit)
            }),
        )
    }

    /// Handles UNREGISTER. All earlier commands must have their responses.
    pub(crate) fn unregister(
        &self,
        session: SessionId,
        topic: &str,
        channel: Option<&str>,
    ) -> CommandOutcome {
        self.outcome(
            self.run_command(ChangeKind::Removal, |owner, now, db, can_commit| {
                owner.unregister(now, session, topic, channel, db, can_commit)
            }),
        )
    }

    /// Handles PING.
    pub(crate) fn ping(&self, session: SessionId) -> CommandOutcome {
        self.outcome(
            self.run_command(ChangeKind::Addition, |owner, now, _, can_commit| {
                owner.ping(now, session, can_commit)
            }),
        )
    }

    /// Ends the session. Waits briefly until its registrations are removed.
    pub(crate) async fn close(&self, session: SessionId) {
        self.lock().connections.remove(&session);
        let closed = self.run_command(ChangeKind::Removal, |owner, now, db, can_commit| {
            owner.close(now, session, db, can_commit)
        });
        self.wait(closed).await;
    }

    /// Returns a future that waits until responses show the commands that got `OK` before this call. Later commands do
    /// not prolong the wait, or a busy nsqd would starve the request.
    pub(crate) fn wait_for_earlier_commands(
        &self,
        scope: ReceiptScope<'_>,
        deadline: Instant,
    ) -> impl Future<Output = ()> + use<'_> {
        let may_wait = self.pending.has_unsettled_receipts.load(Ordering::Acquire);
        let receipt = may_wait
            .then(|| self.lock().owner.last_unsettled_receipt(scope))
            .flatten();
        async move {
            if let Some(receipt) = receipt {
                // Boxed, so that the futures of requests that do not wait stay small.
                Box::pin(self.wait_for_receipt(receipt, deadline)).await;
            }
        }
    }

    /// Waits until a receipt is settled. At the deadline, settles it by making it pending.
    async fn wait_for_receipt(&self, receipt: ReceiptId, deadline: Instant) {
        let mut settled = self.pending.settled_receipt.subscribe();
        let reached = settled.wait_for(|settled| *settled >= receipt);
        if tokio::time::timeout_at(deadline.into(), reached)
            .await
            .is_ok()
        {
            return;
        }
        let node = self.node();
        let mut state = self.lock();
        let now = state.now();
        read_or_empty(node.as_ref(), |db| {
            state.owner.expire_receipts(now, receipt, Some(db));
        });
        self.apply_effects(state);
    }

    /// Gives the commands that got `OK` time to be committed before this member stops.
    pub(crate) async fn flush_receipts(&self) {
        let deadline = Instant::now() + STALL_TIMEOUT;
        while self.lock().owner.is_committing_receipts() && Instant::now() < deadline {
            tokio::time::sleep(FLUSH_POLL_INTERVAL).await;
        }
    }

    /// The time since a producer's last PING, or IDENTIFY, at this member; `None` without a session.
    pub(crate) fn since_last_ping(&self, producer: &ProducerId) -> Option<Duration> {
        let state = self.lock();
        let last_ping = state.owner.last_ping(producer)?;
        Some(state.now().monotonic.saturating_sub(last_ping))
    }

    /// Whether a session has registered a topic.
    pub(crate) fn has_topic(&self, session: SessionId, topic: &str) -> bool {
        self.lock().owner.has_topic(session, topic)
    }

    /// The remote addresses of a producer's connections to this member.
    pub(crate) fn remote_addresses(&self, producer: &ProducerId) -> Vec<String> {
        self.lock().owner.remote_addresses(producer)
    }

    /// Whether responses may differ from a registry in this state. Does not lock the owner.
    pub(crate) fn may_have_pending(&self, registry_state: RegistryState) -> bool {
        registry_state == RegistryState::Stale
            || self.pending.may_exist.load(Ordering::Acquire)
            || self.pending.is_recovering.load(Ordering::Acquire)
                && read_or_empty(self.node.borrow().as_ref(), RegistrationDb::has_releases)
    }

    /// Finds the pending registrations in a scope. Read the registry for the response afterwards.
    pub(crate) async fn find_pending(
        &self,
        scope: &PendingScope,
        registry_state: RegistryState,
        context: QueryContext,
    ) -> SharedPending {
        let topic = scope.topic();
        if topic.is_some_and(|topic| !is_valid_name(topic.as_bytes())) {
            return SharedPending::default();
        }
        // The registry may have appeared since the request began, but its response will not contain it.
        let node = self
            .node()
            .filter(|_| registry_state != RegistryState::Missing);
        let node = node.as_ref();
        let current_version = || ScanVersion {
            registry_state,
            registry_revision: read_or_empty(node, |db| {
                topic.map_or(db.revision(), |topic| db.topic_revision(topic))
            }),
            owner_revision: self.pending.revision.load(Ordering::Acquire),
            now: context.now,
        };
        let scan = async {
            let version = current_version();
            let has_quorum = registry_state == RegistryState::Current;
            let mut scan = PendingScan::new(scope.clone(), context, has_quorum);
            loop {
                if let Some(found) = self.step_scan(&mut scan, node) {
                    let next_expiry = |db: &RegistrationDb| db.next_expiry(topic?, context);
                    return ScanResult {
                        version,
                        expires_at: read_or_empty(node, next_expiry),
                        found,
                    };
                }
                // Commands of nsqds need the owner, too.
                tokio::task::yield_now().await;
            }
        };
        self.pending.scans.get(scope, current_version(), scan).await
    }

    fn step_scan(
        &self,
        scan: &mut PendingScan,
        node: Option<&NodeHandle>,
    ) -> Option<PendingRegistrations> {
        let state = self.lock();
        read_or_empty(node, |db| scan.step(&state.owner, db))
    }

    /// Returns a receiver that is notified when the pending registrations may have changed.
    pub(crate) fn watch_pending(&self) -> watch::Receiver<u64> {
        self.pending.changed.subscribe()
    }

    /// Counts sessions, for metrics.
    pub(crate) fn counts(&self) -> SessionCounts {
        let node = self.node();
        let state = self.lock();
        let counts = read_or_empty(node.as_ref(), |db| state.owner.counts(Some(db)));
        SessionCounts {
            open: counts.sessions,
            surplus_sessions: counts.surplus_sessions,
            undecided_bytes: counts.undecided_bytes,
            inherited: counts.inherited,
            repairs: counts.repairs,
            pending: counts.pending,
            cached_scans: self.pending.scans.len(),
        }
    }

    fn run_command(
        &self,
        change: ChangeKind,
        command: impl FnOnce(&mut Owner, Now, Option<&RegistrationDb>, bool) -> CommandReply,
    ) -> AwaitedReply {
        let node = self.node();
        let mut state = self.lock();
        let now = state.now();
        let can_commit = can_commit(node.as_ref(), change, now);
        let reply = read_if_loaded(node.as_ref(), |db| {
            command(&mut state.owner, now, db, can_commit)
        });
        self.prepare_wait(state, reply, None)
    }

    fn outcome(&self, awaited: AwaitedReply) -> CommandOutcome {
        if let AwaitedReply::Ready(verdict) = awaited {
            return CommandOutcome::Ready(verdict);
        }
        let handle = self.clone();
        CommandOutcome::Waiting {
            is_throttled: matches!(awaited, AwaitedReply::Receipt { .. }),
            verdict: Box::pin(async move { handle.wait(awaited).await }),
        }
    }

    /// Registers the waiter for a reply before it unlocks the owner, so the reply cannot be missed. Without a given
    /// deadline, the reply's own timeout applies.
    fn prepare_wait(
        &self,
        mut state: MutexGuard<'_, OwnerState>,
        reply: CommandReply,
        fixed_deadline: Option<Instant>,
    ) -> AwaitedReply {
        let deadline = |timeout| fixed_deadline.unwrap_or_else(|| Instant::now() + timeout);
        let awaited = match reply {
            CommandReply::Now(verdict) => AwaitedReply::Ready(verdict),
            CommandReply::WaitForBarrier(ticket, timeout) => AwaitedReply::Barrier {
                ticket: self.guard(ticket),
                deadline: deadline(timeout),
            },
            CommandReply::Throttle(receipt, timeout) => AwaitedReply::Receipt {
                receipt,
                deadline: deadline(timeout),
            },
            CommandReply::Wait(ticket, timeout) => {
                let (sender, receiver) = oneshot::channel();
                state.tickets.insert(ticket, sender);
                AwaitedReply::Verdict {
                    ticket: self.guard(ticket),
                    receiver,
                    deadline: deadline(timeout),
                }
            }
        };
        self.apply_effects(state);
        awaited
    }

    async fn wait(&self, mut awaited: AwaitedReply) -> Verdict {
        loop {
            let (ticket, deadline) = match awaited {
                AwaitedReply::Ready(verdict) => return verdict,
                AwaitedReply::Receipt { receipt, deadline } => {
                    self.wait_for_receipt(receipt, deadline).await;
                    return Verdict::Done;
                }
                AwaitedReply::Barrier { ticket, deadline } => (ticket, deadline),
                AwaitedReply::Verdict {
                    mut ticket,
                    receiver,
                    mut deadline,
                } => match self.receive(ticket.ticket, receiver, &mut deadline).await {
                    Some(Verdict::NeedsBarrier) => (ticket, deadline),
                    Some(verdict) => {
                        ticket.is_armed = false;
                        return verdict;
                    }
                    None => return ticket.expire(),
                },
            };
            awaited = self.confirm(ticket, deadline).await;
        }
    }

    /// Waits for a verdict until the deadline, which the owner may extend.
    async fn receive(
        &self,
        ticket: Ticket,
        mut receiver: oneshot::Receiver<Verdict>,
        deadline: &mut Instant,
    ) -> Option<Verdict> {
        loop {
            if let Ok(verdict) = tokio::time::timeout_at((*deadline).into(), &mut receiver).await {
                return verdict.ok();
            }
            let state = self.lock();
            let Some(extension) = state.owner.extension(state.now(), ticket) else {
                // The verdict may have been sent while this task waited for the lock.
                return receiver.try_recv().ok();
            };
            *deadline = Instant::now() + extension;
        }
    }

    /// Waits for a barrier, then has the owner confirm the command.
    async fn confirm(&self, mut ticket: TicketGuard, deadline: Instant) -> AwaitedReply {
        let Some(node) = self.node() else {
            return AwaitedReply::Ready(ticket.expire());
        };
        let remaining = deadline.saturating_duration_since(Instant::now());
        if node.barrier(remaining).await.is_err() {
            return AwaitedReply::Ready(ticket.expire());
        }
        ticket.is_armed = false;
        let mut state = self.lock();
        let now = state.now();
        let reply = node.read(|db| state.owner.confirm(now, ticket.ticket, db));
        // The deadline covers the whole command, because nsqd waits for only one second.
        self.prepare_wait(state, reply, Some(deadline))
    }

    fn expire(&self, ticket: Ticket) -> Verdict {
        let mut state = self.lock();
        state.tickets.remove(&ticket);
        let now = state.now();
        let verdict = state.owner.expire(now, ticket);
        self.apply_effects(state);
        verdict
    }

    fn guard(&self, ticket: Ticket) -> TicketGuard {
        TicketGuard {
            handle: self.clone(),
            ticket,
            is_armed: true,
        }
    }

    fn apply_effects(&self, mut state: MutexGuard<'_, OwnerState>) {
        state.apply_effects();
        let has_work = state.owner.has_work();
        // The batcher locks the owner as soon as it wakes.
        drop(state);
        if has_work {
            self.batcher_waker.notify_one();
        }
    }

    fn node(&self) -> Option<NodeHandle> {
        self.node.borrow().clone()
    }

    /// Ignores poisoning. The tick task detects it, and stops the member.
    fn lock(&self) -> MutexGuard<'_, OwnerState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// What a command waits for.
enum AwaitedReply {
    Ready(Verdict),
    Receipt {
        receipt: ReceiptId,
        deadline: Instant,
    },
    Barrier {
        ticket: TicketGuard,
        deadline: Instant,
    },
    Verdict {
        ticket: TicketGuard,
        receiver: oneshot::Receiver<Verdict>,
        deadline: Instant,
    },
}

/// Expires its ticket if the waiting task is dropped.
struct TicketGuard {
    handle: OwnerHandle,
    ticket: Ticket,
    is_armed: bool,
}

impl TicketGuard {
    fn expire(mut self) -> Verdict {
        self.is_armed = false;
        self.handle.expire(self.ticket)
    }
}

impl Drop for TicketGuard {
    fn drop(&mut self) {
        if self.is_armed {
            self.handle.expire(self.ticket);
        }
    }
}

/// The direction in which a command changes the registry.
#[derive(Clone, Copy)]
enum ChangeKind {
    Addition,
    Removal,
}

/// Whether a command may be committed in time.
fn can_commit(node: Option<&NodeHandle>, change: ChangeKind, now: Now) -> bool {
    let Some(node) = node.filter(|node| node.is_caught_up()) else {
        // A member that has just started may be about to finish loading.
        return now.monotonic < STALL_TIMEOUT;
    };
    let has_space = match change {
        ChangeKind::Addition => !node.is_read_only(),
        ChangeKind::Removal => node.accepts_removals(),
    };
    has_space && node.has_leader(STALL_TIMEOUT)
}

/// Runs a short query on the registry or, without one, on an empty registry.
pub(crate) fn read_or_empty<T>(
    node: Option<&NodeHandle>,
    query: impl FnOnce(&RegistrationDb) -> T,
) -> T {
    read_if_loaded(node, |db| query(db.unwrap_or(&EMPTY_REGISTRY)))
}

fn read_if_loaded<T>(
    node: Option<&NodeHandle>,
    query: impl FnOnce(Option<&RegistrationDb>) -> T,
) -> T {
    match node {
        Some(node) => node.read(|db| query(Some(db))),
        None => query(None),
    }
}

/// Limits the warnings about nsqds with two connections, so that a mass reconnect does not flood the log.
const MAX_DUPLICATE_WARNINGS_PER_TICK: usize = 5;

/// The owner, together with the channels to waiting tasks and the clocks that it cannot hold itself.
struct OwnerState {
    owner: Owner,
    /// Commands that wait for a verdict.
    tickets: HashMap<Ticket, oneshot::Sender<Verdict>>,
    /// Connections that this member may have to close.
    connections: HashMap<SessionId, oneshot::Sender<CloseReason>>,
    pending: Arc<PendingSignals>,
    metrics: Arc<Metrics>,
    started_at: Instant,
    /// The cluster's time as last known here, and when that was.
    clock: (UnixMillis, Instant),
    duplicate_warnings: usize,
    held_up_warnings: LogRateLimiter,
}

impl OwnerState {
    fn new(settings: OwnerSettings, metrics: Arc<Metrics>) -> OwnerState {
        OwnerState {
            owner: Owner::new(settings),
            tickets: HashMap::new(),
            connections: HashMap::new(),
            pending: Arc::default(),
            metrics,
            started_at: Instant::now(),
            clock: (unix_millis(), Instant::now()),
            duplicate_warnings: 0,
            held_up_warnings: LogRateLimiter::default(),
        }
    }

    fn now(&self) -> Now {
        let (clock, at) = self.clock;
        Now {
            monotonic: self.started_at.elapsed(),
            cluster: clock.saturating_add(to_millis(at.elapsed())),
        }
    }

    fn set_clock(&mut self, clock: UnixMillis) {
        self.clock = (clock, Instant::now());
    }

    /// Reads the cluster's clock, if the registry has loaded.
    fn sync_clock(&mut self, node: Option<&NodeHandle>) {
        if let Some(node) = node {
            self.set_clock(node.now());
        }
    }

    /// Applies the owner's effects: delivers verdicts, closes connections, logs, and updates metrics.
    fn apply_effects(&mut self) {
        // Set before any verdict is sent, so that a lookup that follows the response finds the name.
        self.pending
            .may_exist
            .store(self.owner.has_overdue(), Ordering::Release);
        self.pending
            .is_recovering
            .store(self.owner.is_recovering(), Ordering::Release);
        self.pending
            .revision
            .store(self.owner.pending_revision(), Ordering::Release);
        // Set last, so that a request that stops waiting for an expired receipt finds it pending.
        let has_unsettled = self
            .owner
            .last_unsettled_receipt(ReceiptScope::All)
            .is_some();
        self.pending
            .has_unsettled_receipts
            .store(has_unsettled, Ordering::Release);
        let settled = self.owner.settled_receipt();
        self.pending
            .settled_receipt
            .send_if_modified(|known| std::mem::replace(known, settled) != settled);
        for effect in self.owner.take_effects() {
            match effect {
                Effect::Reply(ticket, verdict) => {
                    if let Some(sender) = self.tickets.remove(&ticket) {
                        // The client may just have disconnected.
                        let _ = sender.send(verdict);
                    }
                }
                Effect::Close(session, reason) => self.close(session, reason),
                Effect::DuplicateSessions {
                    producer,
                    remote_addresses,
                } => self.log_duplicate(&producer, remote_addresses),
                Effect::ActivityChanged(producer, active) => self.report_active(&producer, active),
                Effect::Abandoned(nsqds) => self.report_abandoned(nsqds),
                Effect::NsqdHeldUp(producer) => self.log_held_up(&producer),
            }
        }
    }

    fn close(&mut self, session: SessionId, reason: CloseReason) {
        let Some(connection) = self.connections.remove(&session) else {
            return;
        };
        if reason == CloseReason::PresumedDead {
            self.metrics
                .record_session_event(SessionEvent::PresumedDead);
        }
        // The connection may just have ended.
        let _ = connection.send(reason);
    }

    fn log_duplicate(&mut self, producer: &ProducerId, [newer, older]: [String; 2]) {
        self.duplicate_warnings += 1;
        if self.duplicate_warnings <= MAX_DUPLICATE_WARNINGS_PER_TICK {
            tracing::warn!(
                producer = %producer_address(producer),
                newer,
                older,
                "two connections identify as the same nsqd; their registrations are combined"
            );
        }
    }

    fn log_held_up(&self, producer: &ProducerId) {
        let producer = producer_address(producer);
        // The limit on the number of keys keeps a whole fleet from flooding the log.
        if self.held_up_warnings.allows(&producer) {
            tracing::warn!(
                %producer,
                "an nsqd spends most of its time waiting for commits, so its new topics are listed late, and \
                 channels can miss their first messages; set --nsqd-ack=receipt"
            );
        }
    }

    fn report_active(&self, producer: &ProducerId, active: bool) {
        let producer = producer_address(producer);
        if active {
            tracing::info!(producer, "nsqd sends PINGs again, listing it");
            self.metrics.record_session_event(SessionEvent::ActiveAgain);
        } else {
            tracing::warn!(
                producer,
                "no PING within --inactive-producer-timeout, hiding the nsqd"
            );
            self.metrics.record_session_event(SessionEvent::Inactive);
        }
    }

    fn report_abandoned(&self, nsqds: usize) {
        tracing::warn!(
            nsqds,
            "nsqds registered before the restart did not reconnect, unlisting them"
        );
        for _ in 0..nsqds {
            self.metrics.record_session_event(SessionEvent::Abandoned);
        }
    }
}

/// Formats a producer for the log, as the address that consumers dial.
fn producer_address(producer: &ProducerId) -> String {
    format!("{}:{}", producer.broadcast_address, producer.tcp_port)
}

impl SessionOwner for OwnerState {
    fn restore_disconnects(&mut self, disconnects: DisconnectTimes) {
        self.owner.restore_disconnects(disconnects);
    }

    fn uncommitted_disconnects(&self) -> DisconnectTimes {
        self.owner.uncommitted_disconnects()
    }

    fn on_loaded(&mut self, member: MemberId, incarnation: u64, _: &RegistrationDb) {
        let now = self.now();
        self.owner
            .begin_incarnation(now, member, incarnation, false);
        self.apply_effects();
    }

    fn on_replaced(&mut self, member: MemberId, incarnation: u64, _: &RegistrationDb) {
        let now = self.now();
        self.owner.begin_incarnation(now, member, incarnation, true);
        self.apply_effects();
    }

    fn propose(
        &mut self,
        incarnation: u64,
        sequence: u64,
        clock: UnixMillis,
        budget: BatchBudget,
        db: &RegistrationDb,
    ) -> Vec<Event> {
        self.set_clock(clock);
        if !self.owner.is_incarnation(incarnation) {
            // A snapshot has just ended that incarnation, but the batcher does not know yet.
            return Vec::new();
        }
        let now = self.now();
        let events = self.owner.propose(now, sequence, budget, db);
        self.apply_effects();
        events
    }

    fn has_more(&self) -> bool {
        self.owner.has_work()
    }

    fn is_obsolete(&self, event: &Event) -> bool {
        self.owner.is_obsolete(self.now(), event)
    }

    fn undecided_registers(&self, topic: &str, channel: Option<&str>, through: u64) -> Option<u64> {
        self.owner.undecided_registers(topic, channel, through)
    }

    fn on_committed(&mut self, incarnation: u64, sequence: u64, rejected: &[(u32, Refusal)]) {
        if self.owner.is_incarnation(incarnation) {
            self.owner.committed(self.now(), sequence, rejected);
            self.apply_effects();
        }
    }

    fn on_applied(&mut self, notifications: Vec<Notification>, db: &RegistrationDb) -> bool {
        let now = self.now();
        self.owner.applied(now, notifications, db);
        self.apply_effects();
        self.owner.has_work()
    }
}

#[cfg(test)]
mod tests {
    //! Tests that the calls of the Raft node reach the owner with the right arguments.

    use super::*;
    use crate::config::NsqdAck;

    const BUDGET: BatchBudget = BatchBudget {
        first_position: 0,
        max_events: 100,
        max_bytes: 100_000,
        removals_only: false,
    };

    impl OwnerHandle {
        /// Creates an owner with a receipt for this topic. No batcher commits the receipt, and no tick expires it.
        pub(crate) fn with_unsettled_receipt(
            topic: &str,
            node: watch::Receiver<Option<NodeHandle>>,
        ) -> Self {
            let (mut state, ..) = identified(NsqdAck::Receipt);
            state.on_loaded(1, 1, &EMPTY_REGISTRY);
            let session = *state.connections.keys().next().unwrap();
            let (now, db) = (state.now(), &*EMPTY_REGISTRY);
            assert_eq!(state.owner.propose(now, 2, BUDGET, db).len(), 1);
            let command = Register {
                topic,
                channel: None,
                is_pipelined: false,
            };
            let reply = state.owner.register(now, session, command, Some(db), true);
            assert!(matches!(reply, CommandReply::Now(Verdict::Done)));
            state.apply_effects();
            OwnerHandle {
                pending: state.pending.clone(),
                state: Arc::new(Mutex::new(state)),
                batcher_waker: Arc::default(),
                node,
            }
        }

        pub(crate) fn has_unsettled_receipt(&self) -> bool {
            self.lock()
                .owner
                .last_unsettled_receipt(ReceiptScope::All)
                .is_some()
        }
    }

    /// Creates an owner with one session. Also returns the receivers of the session's end, and of IDENTIFY's verdict.
    fn identified(
        nsqd_ack: NsqdAck,
    ) -> (
        OwnerState,
        oneshot::Receiver<CloseReason>,
        oneshot::Receiver<Verdict>,
    ) {
        let settings = OwnerSettings {
            nsqd_ack,
            ..OwnerSettings::with_timeout(Duration::from_secs(300))
        };
        let mut state = OwnerState::new(settings, Arc::new(Metrics::new()));
        let producer = ProducerId {
            broadcast_address: "h1".into(),
            tcp_port: 4150,
        };
        let (now, info) = (state.now(), PeerInfo::default());
        let (session, reply) =
            state
                .owner
                .identify(now, producer, info, "h1:50000".into(), None, true);
        let (close, closed) = oneshot::channel();
        state.connections.insert(session, close);
        let (sender, verdict) = oneshot::channel();
        if let CommandReply::Wait(ticket, _) = reply {
            state.tickets.insert(ticket, sender);
        }
        (state, closed, verdict)
    }

    #[test]
    fn sessions_outlive_the_loading_of_the_registry_but_not_its_replacement() {
        let (mut state, mut closed, _verdict) = identified(NsqdAck::Commit);
        state.on_loaded(1, 1, &EMPTY_REGISTRY);
        assert_eq!(closed.try_recv().ok(), None);
        state.on_replaced(1, 2, &EMPTY_REGISTRY);
        assert_eq!(closed.try_recv().ok(), Some(CloseReason::Replaced));
    }

    #[test]
    fn only_an_accepted_event_of_the_current_incarnation_completes_a_command() {
        for (incarnation, refused, expected) in [
            (2, vec![], Some(Verdict::Done)),
            (1, vec![], None),
            (2, vec![(0, Refusal::NotAttached)], None),
        ] {
            let (mut state, _closed, mut verdict) = identified(NsqdAck::Commit);
            state.on_loaded(1, 2, &EMPTY_REGISTRY);
            let now = unix_millis();
            assert!(state.propose(1, 2, now, BUDGET, &EMPTY_REGISTRY).is_empty());
            let events = state.propose(2, 2, now, BUDGET, &EMPTY_REGISTRY);
            assert!(matches!(events[..], [Event::Attach { .. }]), "{events:?}");
            state.on_committed(incarnation, 2, &refused);
            assert_eq!(
                verdict.try_recv().ok(),
                expected,
                "{incarnation} {refused:?}"
            );
        }
    }

    #[test]
    fn the_batcher_learns_which_events_are_obsolete() {
        let (state, ..) = identified(NsqdAck::Commit);
        let topic = "orders".into();
        assert!(state.is_obsolete(&Event::CreateTopic { topic }));
        assert!(!state.is_obsolete(&Event::Sweep));
    }
}
