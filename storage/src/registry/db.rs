//! Applies events to the registry and answers queries about it. PURE.
//!
//! The counterpart of nsqlookupd's `registration_db.go`, with all its rules in one place:
//!
//! - A claim of a channel also claims its topic; releasing a topic releases its channels.
//! - A topic or channel stays listed when its last claim is removed. An `#ephemeral` one is removed with its last
//!   claim, whatever removed the claim. (nsqlookupd keeps it on disconnect, so the members create its durable channels again.)
//! - Deleting a topic or channel removes every claim on it; only a new claim brings it back.
//! - A tombstone belongs to (topic, producer), and ends when it expires or with the producer's last claim on the topic.
//! - A topic or channel that has had no producer for too long is removed, unless it is pinned.
//! - Names are literal; `*` is not a wildcard. (In nsqlookupd it is, so one request can delete everything.)
//!
//! # States
//!
//! A member's *attachment* to a producer means that the member has a session of the producer. Its *claims* are the
//! names registered in that session. Lookups list a producer if any of its attachments is listed and claims the topic.
//!
//! | state | of | meaning | listed | ends with |
//! |---|---|---|---|---|
//! | present | attachment | its member is not away, has recorded it in its newest incarnation, and has a session | yes | the end of any of the three |
//! | inherited | attachment | an earlier incarnation of its member recorded it | yes | `Attach`; `Detach`, if the nsqd does not return in time |
//! | vacant | attachment | it has no session, but its claims are kept for the nsqd's return | yes | the same |
//! | away | member | the leader receives no keep-alives from it | yes, until a timeout | any batch of the member |
//! | absent | attachment | it is inherited or vacant, or its member is away | as above | as above; `Expire`, if the nsqd has stopped elsewhere and its member is away |
//! | inactive | attachment | the member receives no PINGs | no | `SetActive` |
//! | hidden | attachment | it is inactive, its member has been away for too long or was removed, or it is absent and the producer has left its adopter | no | as above |
//! | stranded | producer | all members that have an attachment of it are away | yes, until those are hidden | a batch of one of them; `Attach` at another member |
//! | live | attachment | it has not ended: any of the above | | `Detach`, `Expire`, `RemoveMember` |
//! | leaving | attachment | it has ended, but still has claims to be removed | no | [`Event::Sweep`]s |
//! | releasing | claim | it has been released, but still has channels to be removed | no | [`Event::Sweep`]s |
//! | released | name | its producer unregistered it at a present member while other attachments claim it | yes | `Claim`; `ExpireName`, if only absent ones claim it |
//! | tombstoned | topic of a producer | an operator has hidden the producer there | no | its lifetime, or the last claim |
//! | idle | name | it has no producers | | a claim; removal after a while, unless it is pinned |
//!
//! Absent attachments stay listed, because their nsqds are most likely alive, but lookups list connected nsqds first. A
//! release at a present member also removes the name from the absent attachments.
//!
//! # Invariants
//! - Deterministic: no clock, no randomness, ordered maps wherever order is visible. Time comes
//!   from events, stamped by the proposer, or from the `now` of a query.
//! - A batch is applied once: the (incarnation, sequence) of a member only ever grows.
//! - Every claim of a channel belongs to a claim of its topic, which belongs to an attachment.
//! - The work of one step is bounded, whatever the event and however large the topic or session.
//!   What is left over is ignored by queries and removed by [`Event::Sweep`]s.
//! - [`RegistrationDb::state_hash`] is the sum of the hashes of all [rows](crate::registry::rows).
//!
//! [`Event::Sweep`]: crate::registry::event::Event::Sweep

mod absence;
mod apply;
mod attachments;
mod change_set;
mod channels;
mod check;
mod claims;
mod coverage;
mod explain;
mod gaps;
mod history;
mod load;
mod member_queries;
mod members;
mod pages;
mod queries;
mod repetitions;
mod retention;
mod revisions;
mod stranded;
mod topic;
mod topics;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::sync::Arc;

use crate::error::{Error, Result};
use crate::registry::event::Refusal;
use crate::registry::rows::{
    AttachmentNumber, AttachmentRow, ClockRow, ProducerNumber, ProducerRow,
};
use crate::registry::values::{HttpOrigin, MemberId, ProducerId, Requester, UnixMillis};
use crate::sorted_hash_map::SortedHashMap;
pub use absence::{ExpirableName, ReleasedCursor};
pub use apply::{ApplyResult, ProposalApplier, StepResult};
use attachments::NumberPool;
use change_set::ChangeSet;
pub use change_set::{Change, Garbage, Invalidations};
pub use coverage::CoverageScan;
pub use explain::{
    ChannelDeletion, ExplainedAttachment, ProducerExplanation, TopicExplanation, TopicLoss,
};
pub use gaps::{Gap, GapFilter, GapScan, Gaps};
use history::History;
pub use history::{HistoryFilter, HistoryGaps};
pub(crate) use load::{Loader, topic_hash};
pub use member_queries::{InheritedCursor, RecordedAttachment, SharedRegistrationKey};
use members::Member;
pub use pages::{ChannelClaimCursor, NodePage, OwnedProducer};
pub use queries::{
    HiddenReason, ListedProducer, ProducerCounter, ProducerStates, ProducerView, QueryContext,
    Totals,
};
use retention::Retention;
pub use retention::{IdleAgeKey, IdleName, RetentionStatus};
use revisions::Revisions;
pub use revisions::{PRODUCERS_PER_REVISION, Revision};
pub use stranded::{LATE_SESSION_DELAY_MS, Stranded, StrandedCursor, StrandedGroup, StrandedScan};
use topic::Topic;
use topics::DeletedChannels;

/// The topics, channels and claims of the whole cluster.
#[derive(Debug, Default)]
pub struct RegistrationDb {
    members: BTreeMap<MemberId, Member>,
    producers: SortedHashMap<ProducerNumber, Producer>,
    producers_by_id: SortedHashMap<ProducerId, ProducerNumber>,
    producer_numbers: NumberPool,
    attachments: SortedHashMap<AttachmentNumber, Attachment>,
    attachment_numbers: NumberPool,
    /// The live attachments, by the origin of their nsqds.
    by_origin: BTreeSet<(HttpOrigin, AttachmentNumber)>,
    /// Attachments that have ended but still have claims to be removed.
    leaving: BTreeSet<AttachmentNumber>,
    /// The vacant attachments, each with the time at which its last session ended.
    vacant_since: BTreeMap<AttachmentNumber, UnixMillis>,
    /// Claims of topics that are being removed step by step, while their attachments are live.
    releasing: BTreeSet<(Arc<str>, AttachmentNumber)>,
    topics: SortedHashMap<Arc<str>, Topic>,
    /// Topics that have recorded releases.
    topics_with_releases: BTreeSet<Arc<str>>,
    deleted_channels: DeletedChannels,
    history: History,
    retention: Retention,
    /// Set once all members can read the history.
    clock: Option<ClockRow>,
    channel_count: usize,
    claim_count: usize,
    state_hash: u128,
    /// Local to this process, and not part of the replicated state.
    applied_events: u64,
    /// Also local to this process.
    revisions: Revisions,
}

#[derive(Debug)]
struct Producer {
    row: ProducerRow,
    /// Live attachments, by member.
    attachments: BTreeMap<MemberId, AttachmentNumber>,
    /// The number of ended attachments that still have claims to be removed.
    leaving_count: u32,
}

impl Producer {
    fn new(row: ProducerRow) -> Producer {
        Producer {
            row,
            attachments: BTreeMap::new(),
            leaving_count: 0,
        }
    }

    /// Whether a live attachment claims this topic, or a channel of it.
    fn has_claim(&self, topic: &Topic, channel: Option<&str>) -> bool {
        let mut attachments = self.attachments.values();
        attachments.any(|number| topic.is_claimed_by(*number, channel))
    }
}

#[derive(Debug)]
struct Attachment {
    row: AttachmentRow,
    /// The topics that it claims, for /nodes and for removing the claims when it ends.
    topics: BTreeSet<Arc<str>>,
}

/// Reports the effect of an applied event to the member that observes notifications.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Notification {
    /// A batch of the member was applied, with these refusals.
    BatchApplied {
        /// Its incarnation.
        incarnation: u64,
        /// Its sequence number.
        sequence: u64,
        /// As in [`BatchResult::Applied`](crate::registry::event::BatchResult::Applied).
        refused: Vec<(u32, Refusal)>,
    },
    /// A topic or channel was deleted over HTTP.
    Deleted {
        /// The topic.
        topic: Arc<str>,
        /// The channel, if only that was deleted.
        channel: Option<Arc<str>>,
        /// The producers whose claims at the member were removed with it.
        holders: Vec<ProducerId>,
    },
    /// A channel was to be deleted over HTTP, but is not listed. The member may be serving it as pending.
    ChannelNotFound {
        /// The topic.
        topic: Arc<str>,
        /// The channel.
        channel: Arc<str>,
    },
    /// A name was claimed, created, declared or pinned. It may have been listed already.
    Used {
        /// The name.
        name: SharedRegistrationKey,
        /// Whether the member cannot have seen this use before, because it comes from an HTTP client, or from an nsqd that
        /// is not connected to the member. Otherwise, it may be the late commit of a REGISTER that the member saw long ago.
        is_new_use: bool,
    },
    /// An ephemeral topic has ended, and has taken durable channels with it.
    ChannelsLost {
        /// The topic.
        topic: Arc<str>,
        /// The channels.
        channels: Vec<Arc<str>>,
        /// The last nsqd, if a member has released the topic for it; `None` if that nsqd has merely gone.
        released_by: Option<ProducerId>,
    },
    /// The leader has recorded the member as away.
    Away,
    /// An event of another member removed a claim, or the attachment, of a producer at this member.
    Revoked {
        /// The producer.
        producer: ProducerId,
        /// The name; `None` if the attachment was removed.
        name: Option<SharedRegistrationKey>,
        /// When the nsqd unregistered the name, or ended its last session, at the other member.
        at: UnixMillis,
    },
}

impl RegistrationDb {
    /// An empty registry.
    pub fn new() -> Self {
        Self::default()
    }

    /// The sum of all row hashes: equal at two members that applied the same events.
    pub fn state_hash(&self) -> u128 {
        self.state_hash
    }

    /// The number of events applied since this registry was loaded, as a measure of the cluster's load.
    pub fn applied_events(&self) -> u64 {
        self.applied_events
    }
}

/// Whether an event was accepted or refused.
type EventResult = std::result::Result<(), Refusal>;

/// The origin of an event, and the member to notify.
#[derive(Debug, Clone, Copy)]
struct EventContext<'a> {
    /// The batch that carries the event; `None` for the leader's own events.
    origin: Option<BatchOrigin>,
    /// The HTTP client that requested the event, if the batch says so.
    client: Option<&'a Requester>,
    /// The nsqd of a `Claim`, if it is attached to the batch's member.
    claimant: Option<Claimant>,
    /// The member for which notifications are collected.
    observer: Option<MemberId>,
}

/// The nsqd that makes a claim.
#[derive(Debug, Clone, Copy)]
struct Claimant {
    /// The attachment that the claim is for.
    attachment: AttachmentNumber,
    /// Whether the nsqd has a present attachment at the observing member.
    is_at_observer: bool,
}

/// The batch that carries an event.
#[derive(Debug, Clone, Copy)]
struct BatchOrigin {
    member: MemberId,
    incarnation: u64,
    /// When the batch was created.
    at: UnixMillis,
}

impl EventContext<'_> {
    /// Whether no client has asked for the event, which is a member's own deletion.
    fn is_by_member(self) -> bool {
        self.client.is_some_and(Requester::is_member)
    }

    /// Records a notification, if notifications are collected for the affected member.
    fn notify_member(
        self,
        member: MemberId,
        change_set: &mut ChangeSet,
        notification: impl FnOnce() -> Notification,
    ) {
        if self.observer == Some(member) {
            change_set.notify(notification());
        }
    }

    /// Records a notification, if notifications are collected for any member.
    fn notify(self, change_set: &mut ChangeSet, notification: impl FnOnce() -> Notification) {
        if self.observer.is_some() {
            change_set.notify(notification());
        }
    }
}

/// Returns the producer or attachment with a number that must be in use.
fn expect_entry<'a, V>(map: &'a SortedHashMap<u32, V>, number: &u32, what: &str) -> Result<&'a V> {
    expect_found(map.get(number), number, what)
}

/// The mutable variant of [`expect_entry`].
fn expect_entry_mut<'a, V>(
    map: &'a mut SortedHashMap<u32, V>,
    number: &u32,
    what: &str,
) -> Result<&'a mut V> {
    expect_found(map.get_mut(number), number, what)
}

/// Turns a missing entry, for a key that must exist, into an error about a violated invariant.
fn expect_found<T>(entry: Option<T>, key: &(impl Debug + ?Sized), what: &str) -> Result<T> {
    let missing = || Error::invariant(format!("{what} {key:?} is indexed but missing"));
    entry.ok_or_else(missing)
}
