//! Shares the owner of this member's sessions between all connections and the Raft node, delivers verdicts to waiting
//! commands, and runs their barriers.
//!
//! Lock order: the owner, then the registry. The state machine uses the same order.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use raftlookupd_raft::Registry;
use raftlookupd_raft::owner::{Departed, Room, SessionOwner, SharedOwner};
use raftlookupd_raft::storage::event::{Event, Refusal};
use raftlookupd_raft::storage::registry::db::{Note, RegistrationDb};
use raftlookupd_raft::storage::registry::values::{MemberId, PeerInfo, ProducerId, UnixMillis};
use tokio::sync::{Notify, oneshot, watch};

use crate::durations::{millis, unix_millis};
use crate::metrics::{Metrics, SessionCounts, SessionEvent};
use crate::nsqd::owner::{
    CloseReason, CommandReply, Effect, Now, Owner, Pending, PendingScan, SessionId, Settings,
    Ticket, Verdict,
};

/// The owner checks all producers within eight ticks, so a timeout is detected at most a tenth
/// late.
const TICKS_PER_TIMEOUT: u32 = 80;

/// Bounds of the tick interval.
const LONGEST_TICK: Duration = Duration::from_millis(125);
const SHORTEST_TICK: Duration = Duration::from_millis(10);

/// The owner lets grace periods run only while its registry is at most this stale: three missed keep-alives.
const CURRENT: Duration = Duration::from_secs(3);

/// A handle to the owner of this member's sessions. Clones share the owner.
#[derive(Clone)]
pub(crate) struct Keeper {
    shared: Arc<Mutex<Shared>>,
    waker: Arc<Notify>,
    pending: Arc<PendingSignals>,
    registry: watch::Receiver<Option<Registry>>,
}

/// What readers can learn about pending registrations without locking the owner.
#[derive(Default)]
struct PendingSignals {
    /// Whether any registration may be pending.
    may_exist: AtomicBool,
    /// Notified at most once a tick, because a change wakes every watcher.
    changed: watch::Sender<()>,
}

impl std::fmt::Debug for Keeper {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("Keeper")
    }
}

/// An open session, as its connection holds it.
pub(crate) struct OpenSession {
    pub(crate) session: SessionId,
    /// Resolves when this member ends the session.
    pub(crate) closed: oneshot::Receiver<CloseReason>,
}

impl Keeper {
    /// Creates an owner without sessions. The registry loads later.
    pub(crate) fn new(
        settings: Settings,
        registry: watch::Receiver<Option<Registry>>,
        metrics: Arc<Metrics>,
    ) -> Self {
        let shared = Shared::new(settings, metrics);
        Keeper {
            pending: shared.pending.clone(),
            shared: Arc::new(Mutex::new(shared)),
            waker: Arc::default(),
            registry,
        }
    }

    /// Returns the handle through which the Raft node calls the owner.
    pub(crate) fn for_registry(&self) -> SharedOwner {
        SharedOwner::new(self.shared.clone(), self.waker.clone())
    }

    /// Ticks the owner while the member runs.
    pub(crate) async fn run(self, timeout: Duration) {
        let tick = (timeout / TICKS_PER_TIMEOUT).clamp(SHORTEST_TICK, LONGEST_TICK);
        let mut ticks = tokio::time::interval(tick);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        // After a panic, the owner may be half updated. The end of this task stops the member.
        while !self.shared.is_poisoned() {
            ticks.tick().await;
            let registry = self.registry();
            let discarded = {
                let mut shared = self.lock();
                shared.begin_tick();
                shared.learn_time(registry.as_ref());
                let now = shared.now();
                match &registry {
                    Some(registry) => {
                        let has_quorum = registry.staleness() < CURRENT;
                        registry.read(|db| shared.owner.tick(now, Some(db), has_quorum));
                    }
                    None => shared.owner.tick(now, None, false),
                }
                let discarded = shared.owner.take_discarded();
                let pending_changed = shared.owner.take_pending_changed();
                self.carry_out(shared);
                if pending_changed {
                    self.pending.changed.send_replace(());
                }
                discarded
            };
            drop(discarded);
        }
    }

    /// Handles IDENTIFY. Waits briefly for the attachment.
    pub(crate) async fn identify(
        &self,
        producer: ProducerId,
        info: PeerInfo,
        remote_address: String,
    ) -> OpenSession {
        let (close, closed) = oneshot::channel();
        let (session, reply) = {
            let registry = self.registry();
            let mut shared = self.lock();
            shared.learn_time(registry.as_ref());
            let now = shared.now();
            let can_commit = can_commit(registry.as_ref(), Change::Addition);
            let (session, reply) =
                shared
                    .owner
                    .identify(now, producer, info, remote_address, can_commit);
            shared.connections.insert(session, close);
            (session, self.follow(shared, reply, None))
        };
        self.wait(reply).await;
        OpenSession { session, closed }
    }

    /// Handles REGISTER. The future resolves with its verdict.
    pub(crate) fn register(
        &self,
        session: SessionId,
        topic: &str,
        channel: Option<&str>,
    ) -> impl Future<Output = Verdict> + Send + use<> {
        self.answer_to(
            self.command(Change::Addition, |owner, now, db, can_commit| {
                owner.register(now, session, topic, channel, db, can_commit)
            }),
        )
    }

    /// Handles UNREGISTER. The future resolves with its verdict. All earlier commands must have their responses.
    pub(crate) fn unregister(
        &self,
        session: SessionId,
        topic: &str,
        channel: Option<&str>,
    ) -> impl Future<Output = Verdict> + Send + use<> {
        self.answer_to(self.command(Change::Removal, |owner, now, db, can_commit| {
            owner.unregister(now, session, topic, channel, db, can_commit)
        }))
    }

    /// Handles PING.
    pub(crate) fn ping(&self, session: SessionId) -> impl Future<Output = Verdict> + Send + use<> {
        self.answer_to(self.command(Change::Addition, |owner, now, _, can_commit| {
            owner.ping(now, session, can_commit)
        }))
    }

    /// Ends the session. Waits briefly until its registrations are removed.
    pub(crate) async fn close(&self, session: SessionId) {
        self.lock().connections.remove(&session);
        let closed = self.command(Change::Removal, |owner, now, _, can_commit| {
            owner.close(now, session, can_commit)
        });
        self.wait(closed).await;
    }

    /// The time since a producer's last PING, or IDENTIFY, at this member; `None` without a session.
    pub(crate) fn silence(&self, producer: &ProducerId) -> Option<Duration> {
        let shared = self.lock();
        let heard = shared.owner.last_heard(producer)?;
        Some(shared.now().moment.saturating_sub(heard))
    }

    /// The remote addresses of a producer's connections to this member.
    pub(crate) fn remote_addresses(&self, producer: &ProducerId) -> Vec<String> {
        self.lock().owner.remote_addresses(producer)
    }

    /// Whether any registration may be pending. Takes no lock.
    pub(crate) fn may_have_pending(&self) -> bool {
        self.pending.may_exist.load(Ordering::Acquire)
    }

    /// Does one step of a scan for pending registrations. Returns them after the last step.
    pub(crate) fn scan_pending(
        &self,
        scan: &mut PendingScan,
        registry: &Registry,
    ) -> Option<Pending> {
        let shared = self.lock();
        registry.read(|db| scan.step(&shared.owner, db))
    }

    /// Returns a receiver that is notified when the pending registrations may have changed.
    pub(crate) fn watch_pending(&self) -> watch::Receiver<()> {
        self.pending.changed.subscribe()
    }

    /// Counts sessions, for metrics.
    pub(crate) fn counts(&self) -> SessionCounts {
        let registry = self.registry();
        let shared = self.lock();
        let counts = match &registry {
            Some(registry) => registry.read(|db| shared.owner.counts(Some(db))),
            None => shared.owner.counts(None),
        };
        SessionCounts {
            open: counts.sessions,
            surplus: counts.surplus_sessions,
            undecided_bytes: counts.undecided_bytes,
            inherited: counts.inherited,
            repairs: counts.repairs,
            pending: counts.pending,
        }
    }

    fn command(
        &self,
        change: Change,
        command: impl FnOnce(&mut Owner, Now, Option<&RegistrationDb>, bool) -> CommandReply,
    ) -> Awaited {
        let registry = self.registry();
        let mut shared = self.lock();
        let now = shared.now();
        let can_commit = can_commit(registry.as_ref(), change);
        let reply = match &registry {
            Some(registry) => {
                registry.read(|db| command(&mut shared.owner, now, Some(db), can_commit))
            }
            None => command(&mut shared.owner, now, None, can_commit),
        };
        self.follow(shared, reply, None)
    }

    fn answer_to(&self, awaited: Awaited) -> impl Future<Output = Verdict> + Send + use<> {
        let keeper = self.clone();
        async move { keeper.wait(awaited).await }
    }

    /// Registers the waiter for a reply before it unlocks the owner, so the reply cannot be missed. Without a given
    /// deadline, the reply's own timeout applies.
    fn follow(
        &self,
        mut shared: MutexGuard<'_, Shared>,
        reply: CommandReply,
        until: Option<Instant>,
    ) -> Awaited {
        let deadline = |patience| until.unwrap_or_else(|| Instant::now() + patience);
        let awaited = match reply {
            CommandReply::Now(verdict) => Awaited::Now(verdict),
            CommandReply::Confirm(ticket, patience) => Awaited::Barrier {
                ticket: self.held(ticket),
                until: deadline(patience),
            },
            CommandReply::Wait(ticket, patience) => {
                let (answer, awaited) = oneshot::channel();
                shared.tickets.insert(ticket, answer);
                Awaited::Answer {
                    ticket: self.held(ticket),
                    awaited,
                    until: deadline(patience),
                }
            }
        };
        self.carry_out(shared);
        awaited
    }

    async fn wait(&self, mut awaited: Awaited) -> Verdict {
        loop {
            let (ticket, until) = match awaited {
                Awaited::Now(verdict) => return verdict,
                Awaited::Barrier { ticket, until } => (ticket, until),
                Awaited::Answer {
                    mut ticket,
                    awaited,
                    until,
                } => match tokio::time::timeout_at(until.into(), awaited).await {
                    Ok(Ok(Verdict::Confirm)) => (ticket, until),
                    Ok(Ok(verdict)) => {
                        ticket.is_open = false;
                        return verdict;
                    }
                    // The deadline has passed, or the session was closed.
                    Ok(Err(_)) | Err(_) => return ticket.expire(),
                },
            };
            awaited = match self.confirm(ticket, until).await {
                Ok(next) => next,
                Err(verdict) => return verdict,
            };
        }
    }

    /// Waits for a barrier, then has the owner confirm the command.
    async fn confirm(&self, mut ticket: Held, until: Instant) -> Result<Awaited, Verdict> {
        let Some(registry) = self.registry() else {
            return Err(ticket.expire());
        };
        let left = until.saturating_duration_since(Instant::now());
        if registry.barrier(left).await.is_err() {
            return Err(ticket.expire());
        }
        ticket.is_open = false;
        let mut shared = self.lock();
        let now = shared.now();
        let reply = registry.read(|db| shared.owner.confirm(now, ticket.ticket, db));
        // The deadline covers the whole command, because nsqd waits for only one second.
        Ok(self.follow(shared, reply, Some(until)))
    }

    fn expire(&self, ticket: Ticket) -> Verdict {
        let mut shared = self.lock();
        shared.tickets.remove(&ticket);
        let now = shared.now();
        let verdict = shared.owner.expire(now, ticket);
        self.carry_out(shared);
        verdict
    }

    fn held(&self, ticket: Ticket) -> Held {
        Held {
            keeper: self.clone(),
            ticket,
            is_open: true,
        }
    }

    fn carry_out(&self, mut shared: MutexGuard<'_, Shared>) {
        shared.carry_out();
        let has_work = shared.owner.has_work();
        // The batcher locks the owner as soon as it wakes.
        drop(shared);
        if has_work {
            self.waker.notify_one();
        }
    }

    fn registry(&self) -> Option<Registry> {
        self.registry.borrow().clone()
    }

    /// Ignores poisoning. The tick task detects it, and stops the member.
    fn lock(&self) -> MutexGuard<'_, Shared> {
        self.shared.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// What a command waits for.
enum Awaited {
    Now(Verdict),
    Barrier {
        ticket: Held,
        until: Instant,
    },
    Answer {
        ticket: Held,
        awaited: oneshot::Receiver<Verdict>,
        until: Instant,
    },
}

/// Expires its ticket if the waiting task is dropped.
struct Held {
    keeper: Keeper,
    ticket: Ticket,
    is_open: bool,
}

impl Held {
    fn expire(mut self) -> Verdict {
        self.is_open = false;
        self.keeper.expire(self.ticket)
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        if self.is_open {
            self.keeper.expire(self.ticket);
        }
    }
}

/// The direction in which a command changes the registry.
#[derive(Clone, Copy)]
enum Change {
    Addition,
    Removal,
}

/// Whether a command may be committed in time. A member that is loading may be about to finish.
fn can_commit(registry: Option<&Registry>, change: Change) -> bool {
    registry.is_none_or(|registry| {
        let has_space = match change {
            Change::Addition => !registry.is_read_only(),
            Change::Removal => registry.accepts_removals(),
        };
        has_space && registry.has_leader()
    })
}

/// Limits the warnings about nsqds with two connections, so that a mass reconnect does not flood the log.
const SHARED_LINES: usize = 5;

/// The owner, together with the channels to waiting tasks and the clocks that it cannot hold itself.
struct Shared {
    owner: Owner,
    /// Commands that wait for a verdict.
    tickets: HashMap<Ticket, oneshot::Sender<Verdict>>,
    /// Connections that this member may have to close.
    connections: HashMap<SessionId, oneshot::Sender<CloseReason>>,
    pending: Arc<PendingSignals>,
    metrics: Arc<Metrics>,
    began: Instant,
    /// The cluster's time as last known here, and when that was.
    clock: (UnixMillis, Instant),
    shared_lines: usize,
}

impl Shared {
    fn new(settings: Settings, metrics: Arc<Metrics>) -> Shared {
        Shared {
            owner: Owner::new(settings),
            tickets: HashMap::new(),
            connections: HashMap::new(),
            pending: Arc::default(),
            metrics,
            began: Instant::now(),
            clock: (unix_millis(), Instant::now()),
            shared_lines: 0,
        }
    }

    fn now(&self) -> Now {
        let (clock, at) = self.clock;
        Now {
            moment: self.began.elapsed(),
            clock: clock.saturating_add(millis(at.elapsed())),
        }
    }

    fn set_clock(&mut self, clock: UnixMillis) {
        self.clock = (clock, Instant::now());
    }

    /// Reads the cluster's clock, if the registry has loaded.
    fn learn_time(&mut self, registry: Option<&Registry>) {
        if let Some(registry) = registry {
            self.set_clock(registry.now());
        }
    }

    /// Resets the limit of warnings per tick.
    fn begin_tick(&mut self) {
        self.shared_lines = 0;
    }

    /// Applies the owner's effects: delivers verdicts, closes connections, logs, and updates metrics.
    fn carry_out(&mut self) {
        // Set before any verdict is sent, so that a lookup that follows the response finds the name.
        self.pending
            .may_exist
            .store(self.owner.has_overdue(), Ordering::Release);
        for effect in self.owner.take_effects() {
            match effect {
                Effect::Answer(ticket, verdict) => {
                    if let Some(waiting) = self.tickets.remove(&ticket) {
                        // The client may just have disconnected.
                        let _ = waiting.send(verdict);
                    }
                }
                Effect::Close(session, reason) => self.close(session, reason),
                Effect::Shared {
                    producer,
                    remote_addresses,
                } => self.log_shared(&producer, remote_addresses),
                Effect::Active(producer, active) => self.report_active(&producer, active),
                Effect::Abandoned(nsqds) => self.report_abandoned(nsqds),
            }
        }
    }

    fn close(&mut self, session: SessionId, reason: CloseReason) {
        let Some(connection) = self.connections.remove(&session) else {
            return;
        };
        if reason == CloseReason::PresumedDead {
            self.metrics.session(SessionEvent::PresumedDead);
        }
        // The connection may just have ended.
        let _ = connection.send(reason);
    }

    fn log_shared(&mut self, producer: &ProducerId, [newer, older]: [String; 2]) {
        self.shared_lines += 1;
        if self.shared_lines <= SHARED_LINES {
            tracing::warn!(
                producer = %shown(producer),
                newer,
                older,
                "two connections identify as the same nsqd; their registrations are combined"
            );
        }
    }

    fn report_active(&self, producer: &ProducerId, active: bool) {
        let producer = shown(producer);
        if active {
            tracing::info!(producer, "nsqd sends PINGs again, listing it");
            self.metrics.session(SessionEvent::ActiveAgain);
        } else {
            tracing::warn!(
                producer,
                "no PING within --inactive-producer-timeout, hiding the nsqd"
            );
            self.metrics.session(SessionEvent::Inactive);
        }
    }

    fn report_abandoned(&self, nsqds: usize) {
        tracing::warn!(
            nsqds,
            "nsqds registered before the restart did not reconnect, unlisting them"
        );
        for _ in 0..nsqds {
            self.metrics.session(SessionEvent::Abandoned);
        }
    }
}

/// Formats a producer for the log, as the address that consumers dial.
fn shown(producer: &ProducerId) -> String {
    format!("{}:{}", producer.broadcast_address, producer.tcp_port)
}

impl SessionOwner for Shared {
    fn remember(&mut self, departed: Departed) {
        self.owner.remember(departed);
    }

    fn departed(&self) -> Departed {
        self.owner.departed()
    }

    fn loaded(&mut self, member: MemberId, incarnation: u64, _: &RegistrationDb) {
        let now = self.now();
        self.owner.begin(now, member, incarnation, false);
        self.carry_out();
    }

    fn replaced(&mut self, member: MemberId, incarnation: u64, _: &RegistrationDb) {
        let now = self.now();
        self.owner.begin(now, member, incarnation, true);
        self.carry_out();
    }

    fn propose(
        &mut self,
        incarnation: u64,
        sequence: u64,
        clock: UnixMillis,
        room: Room,
        db: &RegistrationDb,
    ) -> Vec<Event> {
        self.set_clock(clock);
        if !self.owner.is(incarnation) {
            // A snapshot has just ended that incarnation, but the batcher does not know yet.
            return Vec::new();
        }
        let now = self.now();
        let events = self.owner.propose(now, sequence, room, db);
        self.carry_out();
        events
    }

    fn has_more(&self) -> bool {
        self.owner.has_work()
    }

    fn committed(&mut self, incarnation: u64, sequence: u64, refused: &[(u32, Refusal)]) {
        if self.owner.is(incarnation) {
            self.owner.committed(self.now(), sequence, refused);
            self.carry_out();
        }
    }

    fn applied(&mut self, notes: Vec<Note>, db: &RegistrationDb) -> bool {
        let now = self.now();
        self.owner.applied(now, notes, db);
        self.carry_out();
        self.owner.has_work()
    }
}
