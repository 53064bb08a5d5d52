//! Queues the commands that got `OK` before their commit, with `--nsqd-ack=receipt`. PURE.
//!
//! A *receipt* is such an IDENTIFY, REGISTER or UNREGISTER. It is *settled* once it is applied here or pending, and an
//! HTTP request waits until the earlier receipts that can affect it are settled. Receipts are settled in order.
//!
//! | what happens | the receipt |
//! |---|---|
//! | this member applies its event | is settled |
//! | a waiting command would have timed out, or a request cannot wait any longer | *expires*: it becomes pending, which settles it |
//! | the registry refuses its claim, or the member has become read-only | expires, and the reconciler retries the claim |
//! | its name is unregistered, or its session ends | is proposed all the same, because it creates the name |
//! | the same, and it has expired | is not proposed, and leaves an orphan |
//!
//! # Why each receipt has an event of its own
//! The reconciler sees only the result of a series of commands, but their order matters. A REGISTER that is undone
//! still creates its name, and an UNREGISTER that is undone still ends a tombstone. So receipts are proposed in order,
//! many in one batch, and count as undecided changes, which keeps the reconciler away from their names. Even a recorded
//! name is claimed again, because this member may not have applied its deletion yet.
//!
//! The exception is an nsqd that reconnects and *repeats* its recorded names, because a whole fleet does that after each
//! restart of a member. Such a receipt travels with a batch, but has no event. Once the batch is applied, so is every
//! earlier deletion, and a name that is no longer recorded counts as a refused claim.

mod deletions;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use raftlookupd_raft::owner::BatchBudget;
use raftlookupd_raft::storage::event::{Event, Refusal};
use raftlookupd_raft::storage::registry::db::{RegistrationDb, SharedRegistrationKey};
use raftlookupd_raft::storage::registry::values::ProducerId;

use super::producer::{
    ProducerState, ProposedChange, WaitCondition, attach_event, claim_event, event_size,
    name_event_size, release_event,
};
use super::{MonotonicTime, Now, Owner, SessionId};
use crate::config::NsqdAck;

/// A producer that has queued this much is throttled. It is less than a batch holds, so that one busy nsqd does not
/// delay the receipts of another.
const PRODUCER_THROTTLE_BYTES: usize = 80 << 10;

/// All producers are throttled once the queue holds two batches. A longer queue would expire in a healthy cluster.
const TOTAL_THROTTLE_BYTES: usize = 192 << 10;

/// Receipts leave one part in this many of each batch to the reconciler, or a flood would keep new nsqds out.
const RECONCILER_SHARE_DIVISOR: usize = 4;

/// What a repetition counts towards the limits. It has no event, but its check is part of the work of applying a batch.
const REPETITION_BYTES: usize = 16;

/// Identifies a receipt. Receipts are numbered in order of arrival, from one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReceiptId(pub u64);

/// The part of the registry on which a request depends.
#[derive(Debug, Clone, Copy)]
pub enum ReceiptScope<'a> {
    /// The whole registry.
    All,
    /// One topic, with its channels and nsqds.
    Topic(&'a str),
    /// Only the channels of a topic.
    Channels(&'a str),
}

impl<'a> ReceiptScope<'a> {
    /// The scope of a request that may be limited to one topic.
    pub fn topic_or_all(topic: Option<&'a str>) -> Self {
        topic.map_or(ReceiptScope::All, ReceiptScope::Topic)
    }
}

/// A command that got `OK`, but is not applied here yet.
#[derive(Debug, Clone)]
pub(super) struct Receipt {
    id: ReceiptId,
    session: SessionId,
    producer: Arc<ProducerId>,
    kind: ReceiptKind,
    /// The last REGISTER up to this command.
    last_register: u64,
    received_at: MonotonicTime,
}

#[derive(Debug, Clone)]
enum ReceiptKind {
    /// An IDENTIFY, with its event, because its session may end before the next batch.
    Attach(Box<Event>),
    Claim(SharedRegistrationKey),
    /// A REGISTER that repeats a recorded name, and has no event.
    Repetition(SharedRegistrationKey),
    Release(SharedRegistrationKey),
}

impl Receipt {
    pub(super) fn event(&self) -> Option<Event> {
        match &self.kind {
            ReceiptKind::Attach(event) => Some((**event).clone()),
            ReceiptKind::Claim(name) => Some(claim_event(&self.producer, name)),
            ReceiptKind::Repetition(_) => None,
            ReceiptKind::Release(name) => Some(release_event(&self.producer, name)),
        }
    }

    /// The approximate size of its event.
    pub(super) fn bytes(&self) -> usize {
        match &self.kind {
            ReceiptKind::Attach(event) => event_size(event),
            ReceiptKind::Repetition(_) => REPETITION_BYTES,
            ReceiptKind::Claim((topic, channel)) | ReceiptKind::Release((topic, channel)) => {
                name_event_size(&self.producer, topic, channel.as_deref())
            }
        }
    }

    pub(super) fn change(&self) -> ProposedChange {
        let producer = self.producer.clone();
        match &self.kind {
            ReceiptKind::Attach(_) => ProposedChange::Attached(producer),
            ReceiptKind::Claim(name) | ReceiptKind::Repetition(name) => {
                ProposedChange::Claimed(producer, name.clone())
            }
            ReceiptKind::Release(name) => ProposedChange::Released(producer, name.clone()),
        }
    }

    fn has_event(&self) -> bool {
        !matches!(self.kind, ReceiptKind::Repetition(_))
    }

    /// Whether it lists something, which a read-only member cannot commit.
    fn is_addition(&self) -> bool {
        !matches!(self.kind, ReceiptKind::Release(_))
    }

    /// The name of a REGISTER.
    fn registered_name(&self) -> Option<&SharedRegistrationKey> {
        match &self.kind {
            ReceiptKind::Claim(name) | ReceiptKind::Repetition(name) => Some(name),
            ReceiptKind::Attach(_) | ReceiptKind::Release(_) => None,
        }
    }
}

/// The receipts that are not in a batch yet, and how far all receipts are settled.
#[derive(Debug, Default)]
pub(super) struct ReceiptQueue {
    queue: VecDeque<Receipt>,
    bytes: usize,
    last: ReceiptId,
    settled: ReceiptId,
    /// The topics that have unsettled receipts.
    last_by_topic: BTreeMap<Arc<str>, LastReceipts>,
}

/// The last receipt of a topic, and the last one that can change its channels.
#[derive(Debug, Default)]
struct LastReceipts {
    topic: ReceiptId,
    channels: ReceiptId,
}

impl ReceiptQueue {
    pub(super) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether the producer, or all producers together, send faster than the cluster commits.
    fn has_backlog(&self, producer: &ProducerState) -> bool {
        producer.queued_receipt_bytes >= PRODUCER_THROTTLE_BYTES
            || self.bytes >= TOTAL_THROTTLE_BYTES
    }

    fn push(&mut self, receipt: Receipt) {
        self.last = receipt.id;
        if let ReceiptKind::Claim((topic, channel))
        | ReceiptKind::Repetition((topic, channel))
        | ReceiptKind::Release((topic, channel)) = &receipt.kind
        {
            let last = self.last_by_topic.entry(topic.clone()).or_default();
            last.topic = receipt.id;
            // nsqd registers a new topic while it requests the topic's channels, and holds up the publisher meanwhile.
            // The UNREGISTER of a topic does count, because it removes ephemeral channels.
            if channel.is_some() || !receipt.is_addition() {
                last.channels = receipt.id;
            }
        }
        self.bytes += receipt.bytes();
        self.queue.push_back(receipt);
    }

    fn settle(&mut self, through: ReceiptId) {
        if through > self.settled {
            self.settled = through;
            self.last_by_topic.retain(|_, last| last.topic > through);
        }
    }
}

impl Owner {
    /// The receipt that a request has to wait for if it arrives now.
    pub fn last_unsettled_receipt(&self, scope: ReceiptScope<'_>) -> Option<ReceiptId> {
        let last = match scope {
            ReceiptScope::All => self.receipts.last,
            ReceiptScope::Topic(topic) => self.receipts.last_by_topic.get(topic)?.topic,
            ReceiptScope::Channels(topic) => self.receipts.last_by_topic.get(topic)?.channels,
        };
        (last > self.receipts.settled).then_some(last)
    }

    /// All receipts up to this one are applied here, or pending.
    pub fn settled_receipt(&self) -> ReceiptId {
        self.receipts.settled
    }

    /// Whether a receipt is not applied here yet, although this member's batches advance.
    pub fn is_committing_receipts(&self) -> bool {
        self.unapplied_receipts().next().is_some() && !self.is_stalled()
    }

    /// Makes the receipts up to this one pending, unless they are settled.
    pub fn expire_receipts(&mut self, now: Now, through: ReceiptId, db: Option<&RegistrationDb>) {
        self.now = now;
        let expired: Vec<Receipt> = self
            .unsettled_receipts()
            .take_while(|receipt| receipt.id <= through)
            .cloned()
            .collect();
        for receipt in &expired {
            self.make_pending(receipt, db);
        }
        self.receipts.settle(through);
    }

    /// Expires the receipts whose commands would have timed out by now.
    pub(super) fn expire_late_receipts(&mut self, db: Option<&RegistrationDb>) {
        let is_late = |receipt: &&Receipt| self.is_late(receipt, self.now.monotonic);
        if let Some(last) = self.unsettled_receipts().take_while(is_late).last() {
            self.expire_receipts(self.now, last.id, db);
        }
    }

    /// Expires and forgets all receipts, because their incarnation has ended.
    pub(super) fn abandon_receipts(&mut self) {
        self.expire_receipts(self.now, self.receipts.last, None);
        self.receipts.queue.clear();
        self.receipts.bytes = 0;
    }

    /// Whether a REGISTER or UNREGISTER can become a receipt.
    pub(super) fn can_queue_receipt(&self, id: &ProducerId, db: Option<&RegistrationDb>) -> bool {
        self.producers.get(id).is_some_and(|producer| {
            self.accepts_receipts(producer) && self.will_be_attached(id, producer, db)
        })
    }

    /// Whether receipts are enabled, and the queue has room.
    pub(super) fn accepts_receipts(&self, producer: &ProducerState) -> bool {
        // Behind a backlog that expires, every command would wait for the whole timeout, and the queue would keep
        // growing. The budget of the ordinary wait prevents both.
        let has_expired = self
            .receipts
            .queue
            .front()
            .is_some_and(|first| first.id <= self.receipts.settled);
        self.settings.nsqd_ack == NsqdAck::Receipt
            && !(has_expired && self.receipts.has_backlog(producer))
            && !producer.undecided.has_ended_attach()
    }

    /// Whether the producer will be attached when a receipt that is queued now is applied.
    fn will_be_attached(
        &self,
        id: &ProducerId,
        producer: &ProducerState,
        db: Option<&RegistrationDb>,
    ) -> bool {
        producer.undecided.is_attaching()
            || !producer.undecided.has_end()
                && db.is_some_and(|db| self.is_attachment_current(id, db))
    }

    /// Whether a command of the producer has to wait until the queue is shorter.
    pub(super) fn has_receipt_backlog(&self, id: &ProducerId) -> bool {
        // No producer has more than the whole queue, so a short queue saves the search.
        const { assert!(PRODUCER_THROTTLE_BYTES <= TOTAL_THROTTLE_BYTES) };
        self.receipts.bytes >= PRODUCER_THROTTLE_BYTES
            && self
                .producers
                .get(id)
                .is_some_and(|producer| self.receipts.has_backlog(producer))
    }

    /// Queues the change of a command, if it has one.
    pub(super) fn queue_receipt(
        &mut self,
        session: SessionId,
        id: &Arc<ProducerId>,
        condition: WaitCondition,
        db: Option<&RegistrationDb>,
    ) -> Option<ReceiptId> {
        let receipt = Receipt {
            id: ReceiptId(self.receipts.last.0 + 1),
            session,
            producer: id.clone(),
            kind: self.receipt_kind(session, id, condition, db)?,
            last_register: self.sessions.last_register(),
            received_at: self.now.monotonic,
        };
        // Before the receipt is queued, or it would count as earlier work.
        self.begin_work();
        let producer = self.producers.get_mut(id)?;
        self.batches.mark_changed(id, producer);
        if let (ReceiptKind::Attach(_), Some((local, db))) = (&receipt.kind, self.local.zip(db)) {
            // Before the first batch, the registry may not show all that earlier incarnations have recorded.
            let is_new = local.is_first_batch_applied(db)
                && db.recorded_attachment(local.member, id).is_none();
            producer.begin_attachment(is_new);
        }
        producer.undecided.insert(&receipt.change());
        producer.queued_receipt_bytes += receipt.bytes();
        self.receipts.push(receipt);
        Some(self.receipts.last)
    }

    /// Returns `None` if the command changes nothing.
    fn receipt_kind(
        &self,
        session: SessionId,
        id: &ProducerId,
        condition: WaitCondition,
        db: Option<&RegistrationDb>,
    ) -> Option<ReceiptKind> {
        let producer = self.producers.get(id)?;
        match condition {
            WaitCondition::Attached if self.will_be_attached(id, producer, db) => None,
            WaitCondition::Attached => {
                let event = attach_event(self.sessions.get(&session)?);
                Some(ReceiptKind::Attach(Box::new(event)))
            }
            WaitCondition::Claim(name)
                if db.is_some_and(|db| self.is_repetition(id, producer, &name, db)) =>
            {
                Some(ReceiptKind::Repetition(name))
            }
            WaitCondition::Claim(name) => Some(ReceiptKind::Claim(name)),
            // A session withdraws only its own claim, and another session of the producer still has one.
            WaitCondition::Release((topic, channel))
                if self.is_wanted(id, &topic, channel.as_deref()) =>
            {
                None
            }
            WaitCondition::Release(name) => Some(ReceiptKind::Release(name)),
            WaitCondition::Active | WaitCondition::SessionEnded => None,
        }
    }

    /// Whether a REGISTER repeats a name that was kept for a reconnecting nsqd.
    fn is_repetition(
        &self,
        id: &ProducerId,
        producer: &ProducerState,
        name: &SharedRegistrationKey,
        db: &RegistrationDb,
    ) -> bool {
        producer.lifecycle.keeps_claims()
            // An undecided `Detach` is about to remove what the registry still shows.
            && !producer.undecided.has_end()
            && !producer.undecided.contains(name)
            && self.is_recorded(id, name, db)
    }

    /// Takes the receipts for the next batch off the queue.
    pub(super) fn take_receipts(
        &mut self,
        budget: BatchBudget,
        db: &RegistrationDb,
    ) -> Vec<Receipt> {
        // The process may have been suspended since the last tick.
        self.expire_late_receipts(Some(db));
        if budget.removals_only
            && let Some(last) = self
                .receipts
                .queue
                .iter()
                .rfind(|receipt| receipt.is_addition())
        {
            self.expire_receipts(self.now, last.id, Some(db));
        }
        let share = |limit: usize| limit - limit / RECONCILER_SHARE_DIVISOR;
        let mut taken = Vec::new();
        let (mut events, mut bytes) = (0, 0);
        while self.batches.has_room()
            && events < share(budget.max_events)
            && bytes < share(budget.max_bytes)
            && let Some(mut receipt) = self.receipts.queue.pop_front()
        {
            bytes += receipt.bytes();
            self.receipts.bytes -= receipt.bytes();
            if let Some(producer) = self.producers.get_mut(&receipt.producer) {
                producer.queued_receipt_bytes -= receipt.bytes();
            }
            if receipt.is_addition() && (budget.removals_only || self.is_outdated(&receipt)) {
                self.on_change_applied(receipt.change(), true, receipt.last_register, db);
                self.on_producer_changes_applied(Some(receipt.producer));
                continue;
            }
            match &mut receipt.kind {
                // During an outage, the nsqd may have been restarted with other settings.
                ReceiptKind::Attach(event) => {
                    if let Some(newest) = self.sessions_of(&receipt.producer).last() {
                        **event = attach_event(newest);
                    }
                }
                // A batch without events would not be sent.
                ReceiptKind::Repetition(name) if events == 0 => {
                    receipt.kind = ReceiptKind::Claim(name.clone());
                }
                _ => {}
            }
            events += usize::from(receipt.has_event());
            taken.push(receipt);
        }
        taken
    }

    /// Whether an IDENTIFY or a REGISTER has expired, and was undone since. After an outage, its event would list an
    /// nsqd that has stopped, or bring back a deleted name.
    fn is_outdated(&self, receipt: &Receipt) -> bool {
        let id = &receipt.producer;
        receipt.id <= self.receipts.settled
            && match receipt.registered_name() {
                Some((topic, channel)) => !self.is_wanted(id, topic, channel.as_deref()),
                None => self.sessions_of(id).next().is_none(),
            }
    }

    /// Whether the last batch has a receipt that has not expired, even if the process was suspended since the last tick.
    pub(super) fn has_recent_receipts_in_flight(&self, now: MonotonicTime) -> bool {
        let last = self.batches.last_receipt();
        last.is_some_and(|receipt| {
            receipt.id > self.receipts.settled && !self.is_late(receipt, now)
        })
    }

    /// Settles the receipts of an applied batch. Their events come right before `end_position`.
    pub(super) fn on_receipts_applied(
        &mut self,
        receipts: &[Receipt],
        end_position: usize,
        rejected: &[(u32, Refusal)],
        db: &RegistrationDb,
    ) {
        let events = receipts
            .iter()
            .filter(|receipt| receipt.has_event())
            .count();
        let mut positions = end_position - events..;
        for receipt in receipts {
            let is_rejected = if let ReceiptKind::Repetition(name) = &receipt.kind {
                !self.is_recorded(&receipt.producer, name, db)
            } else {
                let position = positions.next();
                rejected
                    .binary_search_by_key(&position, |(at, _)| Some(*at as usize))
                    .is_ok()
            };
            if is_rejected && receipt.id > self.receipts.settled {
                self.make_pending(receipt, Some(db));
            }
            if let Some((topic, _)) = receipt.registered_name()
                && !is_rejected
            {
                // If the channel was unregistered since, its topic is what is left of the REGISTER.
                self.sessions.update(receipt.session, |session| {
                    session.confirm(&(topic.clone(), None), receipt.last_register);
                });
            }
            self.on_change_applied(receipt.change(), is_rejected, receipt.last_register, db);
            // Usually nothing has waited for a name, and the reconciler's turn would be wasted.
            if matches!(receipt.kind, ReceiptKind::Attach(_))
                || self
                    .producers
                    .get(&receipt.producer)
                    .is_some_and(ProducerState::waits_for_undecided)
            {
                self.on_producer_changes_applied(Some(receipt.producer.clone()));
            }
        }
        if let Some(last) = receipts.last() {
            self.receipts.settle(last.id);
        }
    }

    /// Treats a receipt like a command that has timed out, as far as later commands have not undone it.
    fn make_pending(&mut self, receipt: &Receipt, db: Option<&RegistrationDb>) {
        let id = &receipt.producer;
        let name = match &receipt.kind {
            ReceiptKind::Claim(name) | ReceiptKind::Repetition(name) => name,
            ReceiptKind::Release(name) => {
                // An earlier receipt may just have become an orphan.
                self.drop_ephemeral_orphans(name);
                let condition = WaitCondition::Release(name.clone());
                return self.mark_pending(receipt.session, id, &condition);
            }
            ReceiptKind::Attach(_) => {
                // Later sessions of the producer rely on the same receipt.
                for session in self.session_ids(id) {
                    self.mark_pending(session, id, &WaitCondition::Attached);
                }
                return;
            }
        };
        // A claim of a channel implies its topic.
        let (topic, _) = name;
        for name in [(topic.clone(), None), name.clone()] {
            let (topic, channel) = &name;
            let session = self.sessions.get(&receipt.session);
            if session.is_some_and(|session| session.claims.contains(topic, channel.as_deref())) {
                self.mark_pending(receipt.session, id, &WaitCondition::Claim(name));
            } else {
                self.keep_orphans(vec![name], db);
            }
        }
    }

    fn is_late(&self, receipt: &Receipt, now: MonotonicTime) -> bool {
        now >= receipt.received_at + self.max_wait(receipt.received_at)
    }

    /// The names and numbers of the REGISTERs among the receipts that are not known to be committed.
    fn uncommitted_registers(&self) -> impl Iterator<Item = (&SharedRegistrationKey, u64)> {
        self.batches
            .uncommitted_receipts()
            .chain(&self.receipts.queue)
            .filter_map(|receipt| Some((receipt.registered_name()?, receipt.last_register)))
    }

    /// The receipts in batches and in the queue, the oldest first.
    pub(super) fn unapplied_receipts(&self) -> impl Iterator<Item = &Receipt> {
        self.batches.receipts().chain(&self.receipts.queue)
    }

    fn unsettled_receipts(&self) -> impl Iterator<Item = &Receipt> {
        self.unapplied_receipts()
            .skip_while(|receipt| receipt.id <= self.receipts.settled)
    }

    /// Checks the sizes of the queue, and that a request for a topic waits for each of the topic's unsettled receipts.
    pub(super) fn check_receipt_invariants(&self) {
        let queued = || self.receipts.queue.iter();
        assert_eq!(
            self.receipts.bytes,
            queued().map(Receipt::bytes).sum::<usize>(),
            "the size of the receipts"
        );
        for (id, producer) in self.producers.iter() {
            let own = queued().filter(|receipt| receipt.producer == *id);
            let bytes: usize = own.map(Receipt::bytes).sum();
            assert_eq!(
                producer.queued_receipt_bytes, bytes,
                "the size of the receipts of {id:?}"
            );
        }
        for receipt in self.unsettled_receipts() {
            if let ProposedChange::Claimed(_, (topic, channel))
            | ProposedChange::Released(_, (topic, channel)) = receipt.change()
            {
                let waits = |scope| self.last_unsettled_receipt(scope) >= Some(receipt.id);
                assert!(
                    waits(ReceiptScope::Topic(&topic)),
                    "no lookup waits for {receipt:?}"
                );
                let changes_channels = channel.is_some() || !receipt.is_addition();
                assert!(
                    !changes_channels || waits(ReceiptScope::Channels(&topic)),
                    "no request for the channels waits for {receipt:?}"
                );
            }
        }
    }
}
