//! Holds the owner behind its lock: gives it the time and the calls of the Raft node, and carries out its effects.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use raftlookupd_raft::owner::{BatchBudget, DisconnectTimes, SessionOwner};
use raftlookupd_raft::storage::event::{Event, Refusal};
use raftlookupd_raft::storage::registry::db::{
    Notification, RegistrationDb, SharedRegistrationKey,
};
use raftlookupd_raft::storage::registry::values::{MemberId, ProducerId, UnixMillis};
use raftlookupd_raft::{LogRateLimiter, NodeHandle};
use tokio::sync::{oneshot, watch};

use super::PendingSignals;
use crate::metrics::{Metrics, SessionEvent};
use crate::nsqd::owner::{
    CloseReason, Effect, Now, Owner, OwnerSettings, ReceiptScope, SessionId, Ticket, Verdict,
    WithheldRegister,
};
use crate::text::durations::{to_millis, unix_millis};

/// How many nsqds one line of the log names.
const MAX_NAMED_NSQDS: usize = 10;

/// Limits the warnings about nsqds with two connections, so that a mass reconnect does not flood the log.
const MAX_DUPLICATE_WARNINGS_PER_TICK: usize = 5;

/// The owner, together with the channels to waiting tasks and the clocks that it cannot hold itself.
pub(super) struct OwnerState {
    pub(super) owner: Owner,
    /// Commands that wait for a verdict.
    pub(super) tickets: HashMap<Ticket, oneshot::Sender<Verdict>>,
    /// The withheld REGISTERs for which requests wait. Dropping a sender wakes these requests.
    pub(super) awaited_registers: HashMap<WithheldRegister, watch::Sender<()>>,
    /// Connections that this member may have to close.
    pub(super) connections: HashMap<SessionId, oneshot::Sender<CloseReason>>,
    pub(super) pending: Arc<PendingSignals>,
    metrics: Arc<Metrics>,
    started_at: Instant,
    /// The cluster's time as last known here, and when that was.
    clock: (UnixMillis, Instant),
    pub(super) duplicate_warnings: usize,
    warnings: LogRateLimiter,
}

impl OwnerState {
    pub(super) fn new(settings: OwnerSettings, metrics: Arc<Metrics>) -> OwnerState {
        OwnerState {
            owner: Owner::new(settings),
            tickets: HashMap::new(),
            awaited_registers: HashMap::new(),
            connections: HashMap::new(),
            pending: Arc::default(),
            metrics,
            started_at: Instant::now(),
            clock: (unix_millis(), Instant::now()),
            duplicate_warnings: 0,
            warnings: LogRateLimiter::default(),
        }
    }

    pub(super) fn now(&self) -> Now {
        let (clock, at) = self.clock;
        let now = Instant::now();
        Now {
            monotonic: now.duration_since(self.started_at),
            cluster: clock.saturating_add(to_millis(now.duration_since(at))),
        }
    }

    fn set_clock(&mut self, clock: UnixMillis) {
        self.clock = (clock, Instant::now());
    }

    /// Reads the cluster's clock, if the registry has loaded.
    pub(super) fn sync_clock(&mut self, node: Option<&NodeHandle>) {
        if let Some(node) = node {
            self.set_clock(node.now());
        }
    }

    /// Applies the owner's effects: delivers verdicts, closes connections, logs, and updates metrics.
    pub(super) fn apply_effects(&mut self) {
        // Set before any verdict is sent, so that a lookup that follows the response finds the name.
        self.pending
            .may_exist
            .store(self.owner.has_pending(), Ordering::Release);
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
            .is_some()
            || self.owner.has_recent_withheld();
        self.pending
            .has_unsettled_commands
            .store(has_unsettled, Ordering::Release);
        let settled = self.owner.settled_receipt();
        self.pending
            .settled_receipt
            .send_if_modified(|known| std::mem::replace(known, settled) != settled);
        self.awaited_registers.retain(|register, sender| {
            !sender.is_closed() && self.owner.is_still_withheld(register)
        });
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
                Effect::Abandoned { count } => self.count_abandoned(count),
                Effect::Unlisted(producers) => log_unlisted(&producers),
                Effect::NsqdHeldUp(producer) => self.log_held_up(&producer),
                Effect::MemberDeletionApplied(name, nsqd) => log_deletion(&name, nsqd.as_deref()),
                Effect::TooManyMemberDeletions => self.log_too_many_member_deletions(),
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
        if self.warnings.allows(&producer) {
            tracing::warn!(
                %producer,
                "an nsqd spends most of its time waiting for commits, so its new topics are listed late, and \
                 channels can miss their first messages; remove --nsqd-ack=commit"
            );
        }
    }

    fn log_too_many_member_deletions(&self) {
        if self.warnings.allows("member_deletions") {
            tracing::warn!(
                "too many channels were deleted on the nsqds at once, so some stay in the registry; \
                 `raftlookupd idle` lists them"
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

    fn count_abandoned(&self, count: usize) {
        for _ in 0..count {
            self.metrics.record_session_event(SessionEvent::Abandoned);
        }
    }
}

fn log_deletion((topic, channel): &SharedRegistrationKey, nsqd: Option<&ProducerId>) {
    let (topic, channel) = (&**topic, channel.as_deref());
    match nsqd.map(producer_address) {
        Some(nsqd) => tracing::info!(
            topic,
            channel,
            nsqd,
            "deleted a channel from the registry, because it was deleted on its last nsqd"
        ),
        None => tracing::info!(
            topic,
            channel,
            "repeated a deletion, because a late registration had undone it"
        ),
    }
}

fn log_unlisted(producers: &[Arc<ProducerId>]) {
    let named = producers.iter().take(MAX_NAMED_NSQDS);
    tracing::warn!(
        nsqds = producers.len(),
        examples = Vec::from_iter(named.map(|id| producer_address(id))).join(","),
        "nsqds registered before the restart did not reconnect, unlisting them"
    );
}

/// Formats a producer for the log, as the address that consumers dial.
fn producer_address(producer: &ProducerId) -> String {
    format!("{}:{}", producer.broadcast_address, producer.tcp_port)
}

impl SessionOwner for OwnerState {
    fn restore_disconnects(&mut self, disconnects: DisconnectTimes) {
        self.owner.restore_disconnects(disconnects);
        // The very next lookup must omit these nsqds, because a consumer keeps an nsqd that it has found once.
        self.apply_effects();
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

    fn begin_topic_deletion(&mut self, topic: &str) {
        self.owner.begin_topic_deletion(topic);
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

    use std::sync::Mutex;
    use std::time::Duration;

    use raftlookupd_raft::storage::registry::values::PeerInfo;

    use super::*;
    use crate::config::NsqdAck;
    use crate::nsqd::handle::{EMPTY_REGISTRY, OwnerHandle};
    use crate::nsqd::owner::{CommandReply, Register};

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
            let now = state.now();
            let db = &*EMPTY_REGISTRY;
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
        let now = state.now();
        let info = PeerInfo::default();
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
