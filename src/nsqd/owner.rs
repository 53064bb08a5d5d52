//! Owns this member's sessions: tracks what they have registered, and gets it recorded in the registry. PURE.
//!
//! # A healthy REGISTER
//!
//! For each producer, the names that its open sessions have registered are *wanted*, and the names that the registry
//! holds for (producer, this member) are *recorded*. The owner's work is to make the two equal:
//!
//! 1. `register` in `commands` makes the name wanted. `decide_wait` in `waiting/policy` lets the nsqd have its `OK` at
//!    once, and the command joins the queue in `receipts`. Its claim is now *undecided*, and HTTP requests about the topic
//!    wait for it.
//! 2. When a batch has room, `propose` in `batches/propose` fills it with the receipts' events, in order.
//! 3. The caller commits the batch, and calls `committed` in `batches/applied`.
//! 4. This member applies the batch to its registry, and calls `applied`. The name is recorded, the receipt is *settled*,
//!    and the HTTP requests go on.
//!
//! UNREGISTER takes the same path. Everything else, such as a disconnect or the retry of a refused claim, only queues the
//! name. `find_change` in `batches/reconcile` then compares what is wanted with what is recorded, and proposes the difference.
//!
//! With `--nsqd-ack=commit`, there are no receipts. Each command queues its name for that comparison, and waits for step 3.
//! A name that is no longer wanted by then is not proposed, and its claim is withdrawn from a batch that is sent again.
//!
//! # If the commit is late
//!
//! Whoever waits goes on anyway, and the name becomes *pending*: this member adds it to its own HTTP responses until the
//! commit. If the session ends meanwhile, the name is *orphaned*, and is created later without an nsqd.
//!
//! # The states of a name
//!
//! A name is usually in several states at once. *Deletion* means one over HTTP that this member applies, *disconnect* the
//! end of the name's session, and *snapshot* one that replaces the registry. These states occur without a fault:
//!
//! | state | meaning | held in | PING | deletion | disconnect | snapshot |
//! |---|---|---|---|---|---|---|
//! | wanted | an open session has registered it | `session` | stays | ends, unless it is unconfirmed | ends; its claim is released or kept | ends, but it is served until the nsqd is back |
//! | unconfirmed | no batch or barrier since its REGISTER has shown it recorded | `session` | stays | stays, and is claimed again | ends | ends |
//! | queued, blocked | it waits to be compared with the registry; if blocked, for an undecided change | `producer/name_queue` | stays | stays | is compared as unwanted | ends |
//! | undecided | its change is proposed or is a receipt, but is not applied here | `producer` | stays | stays | stays; a claim is left out of a retry | ends |
//! | receipt | its command got `OK` before the commit | `receipts` | stays | has waited for it, unless this member is stuck | stays | becomes pending |
//! | withheld | it is a topic whose REGISTER waits for a repair: wanted, but not claimed anew, and normally not served | `withheld` | stays | ends, if the deletion began after the REGISTER | ends; becomes an orphan if the registry may lack it | is served until the nsqd is back |
//!
//! The other states need a restart, a deletion or a fault:
//!
//! | state | meaning | held in | PING | deletion | disconnect | snapshot |
//! |---|---|---|---|---|---|---|
//! | pending | its command got a response, and HTTP responses add the name | `session`, `outage` | stays | ends | becomes an orphan, unless it is ephemeral or listed, or this member closes the session | is served until the nsqd is back |
//! | orphan | it is pending without a session | `outage/orphans` | stays | ends | stays | ends |
//! | kept | it is recorded and unwanted, but the nsqd may repeat it | `producer/lifecycle` | is released | ends | stays if a session is still reconnecting; if inherited, until the leader expires it | every recorded name is kept |
//! | awaiting a member deletion | it was deleted on its last nsqd, or revived by this member's late event | `member_deletions` | after 15 s, is due or waits for the nsqd's statistics | stays | ends, unless it is due | ends |
//! | removed remotely | another member's event has removed its claim | `producer/remote_removals` | is claimed again if wanted | ends | ends with the last session | ends |
//!
//! # Where things are decided
//!
//! Each command starts at the method of its name in `commands`, whose caller says whether the member can commit.
//!
//! | question | function |
//! |---|---|
//! | Does a command wait, for example without a quorum? | `decide_wait` in `waiting/policy` |
//! | What is served of a REGISTER that was not committed? | `mark_pending` in `outage`, then `is_served` in `outage/wanted` |
//! | Is an nsqd hidden although the registry lists it? | `is_disconnected` and `is_hidden` in `outage/wanted` |
//! | Does a close leave its nsqd stranded? | the table in `adopted` |
//! | When does a kept claim go? | the table in `producer/lifecycle` |
//! | What does a session's first PING remove? | `ping` in `commands`, and `withdraw_absent_topics` in `tick` |
//! | Which event comes next for a producer? | `find_change` in `batches/reconcile` |
//! | Does a deletion wait for a receipt? | `undecided_registers` in `receipts/deletions` |
//! | What does an applied deletion do? | `on_deleted` in `batches/applied` |
//! | When does this member delete a name by itself? | the table in `member_deletions` |
//! | When do the channels of an ephemeral topic outlive it? | the table in `ephemeral_topics` |
//! | When does an nsqd of an earlier incarnation go? | `detach_abandoned` in `inherited` |
//! | What does a member list after its address has changed? | the tables in `new_address` |
//!
//! # Rules
//! - A read-only member proposes only changes that unlist something. `Attach`, `Claim` and a reactivation wait until it
//!   has space again, and do not hold up the other changes.
//! - Claims of several sessions of one producer add up; each session withdraws only its own.
//! - Names recorded by an earlier incarnation are *inherited*: not wanted, but kept until the
//!   nsqd's first PING here, or until the timeout. If no member has a session of the nsqd, they are
//!   kept for its grace period (`grace_period`), unless a member has seen it disconnect.
//! - nsqd registers all its topics before its first PING. So a PING counts as an UNREGISTER of each topic that no session
//!   here wants, and that only absent members claim.
//! - A close at any member counts until a member hears from the nsqd again. So a PING repeats the `Attach` if the registry
//!   shows a close, and costs no commit otherwise.
//! - A command gets `OK` at once, and HTTP requests wait instead. With `--nsqd-ack=commit`, it gets `OK` once its change is
//!   committed, or once a barrier has proven that the change is recorded already. If this member cannot commit, the
//!   command gets `E_UNAVAILABLE`, and the name stays wanted.
//! - If a session ends before a newer session of its producer has sent its first PING, its names are kept until that
//!   PING, for at most 20 seconds: the nsqd has reconnected, and may not have registered everything again.
//! - Deleting a name over HTTP removes it from the sessions whose own REGISTER was confirmed. An unconfirmed REGISTER
//!   is ordered after the deletion.
//! - If an nsqd closes its last session and that cannot be committed, this member hides the nsqd. The disconnect is
//!   remembered across a restart, and is recorded as soon as there is a quorum.
//! - A snapshot that replaces the registry of a running member has the effect of a restart: it does not show whether a
//!   name was deleted or never recorded.
//! - The first batch of an incarnation may be empty: it supersedes earlier incarnations, and carries the time.
//!
//! # Why sessions are not replicated
//! If a newer session superseded an older one in the log, a late IDENTIFY of an abandoned connection, a second path to
//! the same member, or a second nsqd with the same address would take the names over, and remove them when it closes,
//! while the older connection still gets `OK`.
//!
//! # Invariants
//! - The reconciler proposes nothing for an attachment, activity flag or claim that has an undecided change.
//! - Undecided changes are bounded, per session and in total (24 and 64 MiB), and so are the sessions of one producer
//!   (64). At a limit, the session with the most changes, or the one that has been silent longest, is closed.
//! - The caller passes the time and the current registry. [`Owner::applied`] has been called for
//!   every change of that registry.
//! - Whatever is stored twice agrees after each call: see [`Owner::check_invariants`].

mod adopted;
mod batches;
mod commands;
mod ephemeral_topics;
mod grace_period;
mod inherited;
mod invariants;
mod member_deletions;
mod new_address;
mod outage;
mod producer;
mod queries;
mod receipts;
mod session;
mod sessions;
mod tick;
mod tracked;
mod waiting;
mod withheld;

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use raftlookupd_raft::storage::registry::db::{RegistrationDb, SharedRegistrationKey};
use raftlookupd_raft::storage::registry::values::{MemberId, ProducerId, UnixMillis};
use raftlookupd_raft::storage::sorted_hash_map::SortedHashMap;

use crate::config::NsqdAck;
use batches::Batches;
use ephemeral_topics::LackedTopics;
pub(crate) use grace_period::RECONNECT_GRACE_PERIOD;
use inherited::InheritedAttachments;
use member_deletions::MemberDeletions;
use new_address::NewAddress;
use outage::OutageState;
pub use outage::pending::{PendingNsqd, PendingRegistrations, PendingScan, PendingScope};
use producer::ProducerState;
use receipts::ReceiptQueue;
pub use receipts::{ReceiptId, ReceiptScope};
use session::Channels;
use sessions::Sessions;
use waiting::WaitingCommands;
pub use withheld::WithheldRegister;

/// A member that has been unable to commit for this long answers every command at once. An election takes less time.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(2);

/// Stands in for the registry of a member that has none to serve.
pub static EMPTY_REGISTRY: LazyLock<RegistrationDb> = LazyLock::new(RegistrationDb::new);

/// Owns the sessions of one member. Each part keeps its fields to its own module. All of them work on the records in
/// `session` and `producer`, whose changes count through `Sessions::update` and `enqueue`.
#[derive(Debug)]
pub struct Owner {
    settings: OwnerSettings,
    /// This member, once the registry has loaded.
    local: Option<LocalMember>,
    now: Now,
    sessions: Sessions,
    producers: SortedHashMap<Arc<ProducerId>, ProducerState>,
    inherited: InheritedAttachments,
    new_address: Option<NewAddress>,
    /// Rises when `new_address` begins or ends.
    address_revision: u64,
    batches: Batches,
    waiting: WaitingCommands,
    receipts: ReceiptQueue,
    /// When reads stop waiting for the last withheld REGISTER.
    reads_wait_until: MonotonicTime,
    outage: OutageState,
    member_deletions: MemberDeletions,
    lacked_topics: LackedTopics,
    /// Whether this member tries to adopt nsqds.
    adopts: bool,
    /// The last producer that was checked for silence.
    check_cursor: Option<Arc<ProducerId>>,
    effects: Vec<Effect>,
    discarded: Vec<Channels>,
}

#[derive(Debug, Clone, Copy)]
struct LocalMember {
    member: MemberId,
    incarnation: u64,
    /// When the registry was loaded or replaced.
    started_at: MonotonicTime,
}

impl LocalMember {
    fn is_first_batch_applied(self, db: &RegistrationDb) -> bool {
        db.member(self.member)
            .is_some_and(|row| row.incarnation == self.incarnation)
    }
}

impl Owner {
    /// Creates an owner without sessions, whose registry has not loaded.
    pub fn new(settings: OwnerSettings) -> Self {
        Owner {
            settings,
            local: None,
            now: Now {
                monotonic: Duration::ZERO,
                cluster: 0,
            },
            sessions: Sessions::default(),
            producers: SortedHashMap::default(),
            inherited: InheritedAttachments::default(),
            new_address: None,
            address_revision: 0,
            batches: Batches::default(),
            waiting: WaitingCommands::default(),
            receipts: ReceiptQueue::default(),
            reads_wait_until: Duration::ZERO,
            outage: OutageState::default(),
            member_deletions: MemberDeletions::default(),
            lacked_topics: LackedTopics::default(),
            adopts: false,
            check_cursor: None,
            effects: Vec::new(),
            discarded: Vec::new(),
        }
    }

    /// Returns the effects since the last call.
    pub fn take_effects(&mut self) -> Vec<Effect> {
        std::mem::take(&mut self.effects)
    }

    /// Returns discarded data that is slow to free. The caller drops it outside of locks.
    pub fn take_discarded(&mut self) -> impl Sized + Send + use<> {
        std::mem::take(&mut self.discarded)
    }

    /// Whether this is the member's current incarnation.
    pub fn is_incarnation(&self, incarnation: u64) -> bool {
        self.local
            .is_some_and(|local| local.incarnation == incarnation)
    }

    fn intern_id(&self, id: ProducerId) -> Arc<ProducerId> {
        match self.producers.get_key_value(&id) {
            Some((shared, _)) => shared.clone(),
            None => Arc::new(id),
        }
    }

    /// Starts an incarnation: everything that the registry records for this member is inherited. If
    /// a snapshot replaced the registry, the sessions are closed, because a snapshot does not show
    /// whether a name was deleted or never recorded.
    pub fn begin_incarnation(
        &mut self,
        now: Now,
        member: MemberId,
        incarnation: u64,
        replaced: bool,
    ) {
        self.now = now;
        self.local = Some(LocalMember {
            member,
            incarnation,
            started_at: now.monotonic,
        });
        if replaced {
            // The disconnects are read from the producers and their batches, which are forgotten next.
            self.inherit_disconnects();
        }
        // Receipts become pending while their batches and sessions still exist, so that their names stay served.
        self.abandon_receipts();
        self.batches.abandon_in_flight(now.monotonic);
        if replaced {
            self.producers.clear();
            self.member_deletions = MemberDeletions::default();
            self.dequeue_forgotten();
            self.waiting.clear();
            let sessions = self.sessions.take_all();
            self.effects.extend(
                sessions
                    .keys()
                    .map(|session| Effect::Close(*session, CloseReason::Replaced)),
            );
            self.keep_closed_sessions(sessions.into_values());
            return;
        }
        let until = now.monotonic + self.settings.inactive_producer_timeout;
        let ids: Vec<Arc<ProducerId>> = self.producers.keys().cloned().collect();
        for id in ids {
            if let Some(producer) = self.producers.get_mut(&id) {
                producer.lifecycle.on_loaded(until);
            }
            self.enqueue(&id);
        }
    }
}

/// The timeouts and limits of an owner.
#[derive(Debug, Clone, Copy)]
pub struct OwnerSettings {
    /// Time without PING after which a session counts as silent.
    pub inactive_producer_timeout: Duration,
    /// How long a command waits for its commit. nsqd gives a lookupd one second.
    pub commit_timeout: Duration,
    /// Limit of undecided changes per session, in bytes.
    pub max_undecided_bytes_per_session: usize,
    /// Limit of undecided changes in total, in bytes.
    pub max_undecided_bytes_total: usize,
    /// Whether a starting nsqd stops waiting for the commits of names that the registry already lists.
    pub fast_nsqd_start: bool,
    /// When REGISTER and UNREGISTER get `OK`.
    pub nsqd_ack: NsqdAck,
}

impl OwnerSettings {
    /// The default settings.
    pub fn with_timeout(inactive_producer_timeout: Duration) -> Self {
        OwnerSettings {
            inactive_producer_timeout,
            commit_timeout: Duration::from_millis(500),
            max_undecided_bytes_per_session: 24 << 20,
            max_undecided_bytes_total: 64 << 20,
            fast_nsqd_start: false,
            nsqd_ack: NsqdAck::Receipt,
        }
    }
}

/// An instant of this process's monotonic clock, as the time since a fixed start.
pub type MonotonicTime = Duration;

/// The time of a call.
#[derive(Debug, Clone, Copy)]
pub struct Now {
    /// On the process's own clock.
    pub monotonic: MonotonicTime,
    /// On the cluster's clock.
    pub cluster: UnixMillis,
}

/// Identifies an open session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SessionId(pub u64);

/// Identifies a command that waits for its verdict.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(pub u64);

/// A REGISTER command.
#[derive(Debug, Clone, Copy)]
pub struct Register<'a> {
    /// The topic.
    pub topic: &'a str,
    /// The channel, if there is one.
    pub channel: Option<&'a str>,
    /// Whether the client sends commands without waiting for each response. Only the connection can tell: when
    /// responses are immediate, no two commands meet in the owner.
    pub is_pipelined: bool,
}

/// Whether a session's nsqd is listed for a topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ListingState {
    /// The session itself has registered the topic.
    Registered,
    /// Another session has registered it, at any member.
    Listed,
    /// The registry still lists the nsqd, but it has unregistered the topic.
    Unregistered,
    /// The registry still lists the nsqd, but all its earlier sessions at this member have ended.
    Disconnected,
    /// The topic is new for the nsqd, as far as this member knows.
    Unlisted,
}

/// The outcome of a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// Committed, already the case, or queued as a receipt.
    Done,
    /// Not committed in time; the name stays wanted.
    Unavailable,
    /// Not committed yet, because a starting nsqd must not wait; the name stays wanted.
    Deferred,
    /// Not proposed yet, because the topic waits for a repair of its channels.
    Withheld,
    /// Needs a barrier.
    NeedsBarrier,
}

/// How to respond to a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CommandReply {
    /// Respond with this verdict at once.
    Now(Verdict),
    /// Wait for an [`Effect::Reply`] for this long and any [extension](Owner::extension), then expire the ticket.
    Wait(Ticket, Duration),
    /// Wait for a barrier for at most this long, then confirm the ticket, or expire it.
    WaitForBarrier(Ticket, Duration),
    /// Read no further command until the receipt is [settled](Owner::settled_receipt), for at most this long. Then
    /// respond with [`Verdict::Done`].
    Throttle(ReceiptId, Duration),
}

/// A side effect that the caller must apply.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Effect {
    /// Deliver the verdict to a waiting command.
    Reply(Ticket, Verdict),
    /// Close the connection of a session, which the owner has already forgotten.
    Close(SessionId, CloseReason),
    /// Two open connections identify as one producer.
    DuplicateSessions {
        /// The producer.
        producer: ProducerId,
        /// `ip:port` of the newest connection and of another one.
        remote_addresses: [String; 2],
    },
    /// The producer became active (`true`), or inactive because no session sent a PING within the
    /// timeout (`false`).
    ActivityChanged(ProducerId, bool),
    /// Producers of earlier incarnations did not reconnect to this member.
    Abandoned {
        /// Their number.
        count: usize,
    },
    /// These abandoned producers are now unlisted, because no other member has them either.
    Unlisted(Vec<Arc<ProducerId>>),
    /// An nsqd spends most of its time waiting for commits. Reported once for each session.
    NsqdHeldUp(ProducerId),
    /// A name was deleted from the registry: because it was deleted on this nsqd, or because this member had revived it.
    MemberDeletionApplied(SharedRegistrationKey, Option<Arc<ProducerId>>),
    /// A name that was deleted stays in the registry, because too many others wait for their deletion.
    TooManyMemberDeletions,
}

/// Who has ended a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClosedBy {
    /// The nsqd has closed it, or the socket reports an error.
    Nsqd,
    /// This member has, for example to make room for another client.
    Member,
}

/// Why this member closes a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CloseReason {
    /// The session has too many undecided changes.
    SessionUndecidedLimit,
    /// All sessions together have too many undecided changes, and this session has the most.
    TotalUndecidedLimit,
    /// The session is silent, but another session of its producer is not.
    PresumedDead,
    /// The producer has too many sessions, and this one has been silent longest.
    TooManySessions,
    /// A snapshot has replaced the registry.
    Replaced,
}

/// The size of the owner's state.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct OwnerCounts {
    /// Open sessions.
    pub sessions: usize,
    /// Sessions beyond the first of their producer.
    pub surplus_sessions: usize,
    /// Bytes of undecided changes.
    pub undecided_bytes: usize,
    /// Differences that periodic checks have found and corrected.
    pub corrections: u64,
    /// Attachments of earlier incarnations.
    pub inherited: usize,
    /// Attachments, topics and channels that could not be committed in time.
    pub pending: usize,
    /// Names that this member may be about to delete.
    pub member_deletions: usize,
}

impl Owner {
    /// Counts the owner's state. Inherited and pending registrations are counted only with a registry.
    pub fn counts(&self, db: Option<&RegistrationDb>) -> OwnerCounts {
        let with_sessions = self
            .producers
            .values()
            .filter(|producer| producer.lifecycle.has_sessions());
        let inherited = self.local.zip(db);
        OwnerCounts {
            sessions: self.sessions.len(),
            surplus_sessions: self.sessions.len() - with_sessions.count(),
            undecided_bytes: self.sessions.undecided_bytes()
                + self.outage.orphans().bytes()
                + self.receipts.bytes(),
            corrections: self.batches.corrections(),
            inherited: inherited.map_or(0, |(local, db)| {
                db.inherited_count(local.member, local.incarnation)
            }),
            pending: db.map_or(0, |db| self.count_pending(db)),
            member_deletions: self.member_deletions.len(),
        }
    }
}
