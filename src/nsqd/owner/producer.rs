//! Holds the owner's state for one producer: its sessions, the names to compare with the registry, and its undecided
//! changes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use raftlookupd_raft::storage::registry::db::Name;
use raftlookupd_raft::storage::registry::values::{ProducerId, UnixMillis};

use super::session::{Channels, Claims};
use super::{Moment, SessionId, Ticket, Verdict};

/// Limit of names queued for comparison. Beyond it, a full scan replaces the queue.
pub(super) const MOST_LISTED: usize = 50_000;

/// The owner's state for one producer.
#[derive(Debug, Default)]
pub(super) struct Producer {
    /// Open sessions, the oldest first.
    pub(super) sessions: Vec<SessionId>,
    /// When the last session ended, on the cluster's clock.
    pub(super) ended: UnixMillis,
    /// Until when recorded but unwanted claims are kept: those of earlier incarnations, or those of
    /// ended sessions of a reconnecting nsqd. `None` if there are none, or the nsqd has sent a
    /// PING.
    pub(super) inherits_until: Option<Moment>,
    /// Whether the kept claims belong to ended sessions of this incarnation: the nsqd has
    /// reconnected but not sent its first PING, so it may not have registered everything.
    pub(super) is_reconnecting: bool,
    /// Claims that another member's event removed. They are recorded again at the next PING of a
    /// session that wants them.
    pub(super) taken: BTreeSet<Name>,
    /// Whether the attachment was removed with all claims.
    pub(super) all_taken: bool,
    /// Whether the attachment or claims were removed, and may not be recorded again yet.
    pub(super) was_taken: bool,
    /// Since when the registry has failed to show the attachment, or names that were confirmed earlier.
    pub(super) needs_repair_since: Option<Moment>,
    /// Registered names to compare with the registry.
    pub(super) registered: BTreeSet<Name>,
    /// Withdrawn names to compare with the registry.
    pub(super) withdrawn: VecDeque<Withdrawn>,
    /// Registered and withdrawn names that wait for an undecided change.
    pub(super) blocked: Blocked,
    /// The comparison of all names, if one is in progress.
    pub(super) review: Option<Review>,
    pub(super) undecided: Undecided,
    pub(super) waiters: BTreeMap<Want, Vec<Ticket>>,
    /// Whether the producer is queued for the next batch.
    pub(super) is_ready: bool,
    /// When to retry after a change was rejected.
    pub(super) not_before: Option<Moment>,
    /// Whether the producer is recorded as active, as far as this member knows.
    pub(super) is_active: bool,
    /// Whether the last log line about the producer reported it as silent.
    pub(super) logged_inactive: bool,
    /// When the log last reported that several connections identify as this producer.
    pub(super) shared_logged: Option<Moment>,
}

/// Names that a session unregistered, or had when it ended.
#[derive(Debug)]
pub(super) struct Withdrawn {
    pub(super) topic: Arc<str>,
    /// Whether the topic itself was withdrawn, with all its channels.
    pub(super) whole: bool,
    pub(super) channels: Channels,
    /// Whether it was an UNREGISTER, which also releases inherited claims.
    pub(super) spoken: bool,
}

impl Withdrawn {
    /// A name that was unregistered.
    pub(super) fn spoken((topic, channel): &Name) -> Self {
        Withdrawn {
            topic: topic.clone(),
            whole: channel.is_none(),
            channels: channel
                .iter()
                .map(|channel| (channel.clone(), ()))
                .collect(),
            spoken: true,
        }
    }

    /// A topic and its channels, withdrawn because their session ended.
    pub(super) fn ended(topic: Arc<str>, channels: Channels) -> Self {
        Withdrawn {
            topic,
            whole: true,
            channels,
            spoken: false,
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Blocked {
    pub(super) registered: BTreeSet<Name>,
    pub(super) withdrawn: Vec<Withdrawn>,
}

/// A comparison of all recorded names with all wanted names, page by page.
#[derive(Debug, Default)]
pub(super) struct Review {
    /// Remaining names of the page.
    pub(super) page: VecDeque<Name>,
    /// The last name of the page.
    pub(super) after: Option<Name>,
    /// The session whose wanted names are being scanned; `None` while the recorded names are.
    pub(super) session: Option<SessionId>,
    /// Whether it is a periodic check, which should find nothing.
    pub(super) is_audit: bool,
}

/// Changes that were proposed but not applied here yet.
#[derive(Debug, Default)]
pub(super) struct Undecided {
    pub(super) attachment: bool,
    pub(super) activity: bool,
    /// Claims, and releases of channels.
    pub(super) names: BTreeSet<Name>,
    /// Releases of topics with all their channels.
    pub(super) topics: BTreeSet<Arc<str>>,
}

impl Undecided {
    pub(super) fn is_empty(&self) -> bool {
        !self.attachment && !self.activity && self.names.is_empty() && self.topics.is_empty()
    }

    /// Whether a change of the name is undecided.
    pub(super) fn has(&self, name: &Name) -> bool {
        let (topic, _) = name;
        self.topics.contains(topic) || self.names.contains(name)
    }

    /// Whether a change of the topic or of any of its channels is undecided.
    pub(super) fn has_below(&self, topic: &Arc<str>) -> bool {
        let mut names = self.names.range((topic.clone(), None)..);
        self.topics.contains(topic) || names.next().is_some_and(|(name, _)| name == topic)
    }
}

/// What a command waits for.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Want {
    Attached,
    Active,
    Claim(Name),
    Release(Name),
    /// The claims of an ended session are removed.
    Ended,
}

impl Want {
    /// The verdict for a command whose change was not committed in time.
    pub(super) fn verdict_if_uncommitted(&self) -> Verdict {
        match self {
            Want::Claim(_) | Want::Release(_) => Verdict::Unavailable,
            // nsqd closes its connection if IDENTIFY or PING fails.
            Want::Attached | Want::Active | Want::Ended => Verdict::Done,
        }
    }
}

impl Producer {
    /// Whether the producer can be forgotten.
    pub(super) fn is_idle(&self) -> bool {
        self.sessions.is_empty()
            && self.inherits_until.is_none()
            && self.undecided.is_empty()
            && !self.is_ready
            && self.not_before.is_none()
    }

    pub(super) fn withdraw_all(&mut self, claims: Claims) {
        self.withdrawn.extend(
            claims
                .into_topics()
                .map(|(topic, channels)| Withdrawn::ended(topic, channels)),
        );
    }

    /// Whether another member's event removed the name, or its topic.
    pub(super) fn is_taken(&self, name: &Name) -> bool {
        let (topic, _) = name;
        !self.taken.is_empty()
            && (self.taken.contains(name) || self.taken.contains(&(topic.clone(), None)))
    }

    /// Clears the names queued for comparison. Returns their channel sets, so that the caller can free them outside of
    /// locks.
    pub(super) fn forget_names(&mut self) -> Vec<Channels> {
        self.registered.clear();
        self.blocked.registered.clear();
        self.review = None;
        self.taken.clear();
        self.all_taken = false;
        self.withdrawn
            .drain(..)
            .chain(self.blocked.withdrawn.drain(..))
            .map(|withdrawn| withdrawn.channels)
            .collect()
    }

    /// Whether there are too many names to compare one by one.
    pub(super) fn has_much_to_compare(&self) -> bool {
        let withdrawn = self.withdrawn.iter().chain(&self.blocked.withdrawn);
        let names = withdrawn.map(|withdrawn| withdrawn.channels.len() + 1);
        let registered = self.registered.len() + self.blocked.registered.len();
        registered + names.sum::<usize>() > MOST_LISTED
    }

    /// Replaces the queued names, except unregistered ones, with a full scan.
    pub(super) fn compare_all(&mut self) {
        self.registered.clear();
        self.blocked.registered.clear();
        self.withdrawn.retain(|withdrawn| withdrawn.spoken);
        self.blocked.withdrawn.retain(|withdrawn| withdrawn.spoken);
        self.start_review();
    }

    pub(super) fn start_review(&mut self) {
        self.review = Some(Review::default());
    }

    /// Queues the names that waited for undecided changes.
    pub(super) fn unblock(&mut self) {
        self.registered.append(&mut self.blocked.registered);
        self.withdrawn.extend(self.blocked.withdrawn.drain(..));
    }

    /// Whether nothing is undecided or queued for comparison.
    pub(super) fn is_settled(&self) -> bool {
        self.has_withdrawn_all() && self.registered.is_empty() && self.blocked.registered.is_empty()
    }

    /// Whether a difference from the registry may still be waiting to be committed.
    pub(super) fn is_reconciling(&self) -> bool {
        !self.is_settled() || self.review.as_ref().is_some_and(|review| !review.is_audit)
    }

    /// Whether all claims of ended sessions are removed.
    pub(super) fn has_withdrawn_all(&self) -> bool {
        self.withdrawn.is_empty() && self.blocked.withdrawn.is_empty() && self.undecided.is_empty()
    }
}

/// A change in a batch that this member has proposed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Fact {
    Attached(Arc<ProducerId>),
    Detached(Arc<ProducerId>),
    Vacated(Arc<ProducerId>),
    Active(Arc<ProducerId>, bool),
    Claimed(Arc<ProducerId>, Name),
    Released(Arc<ProducerId>, Name),
}

impl Fact {
    pub(super) fn producer(&self) -> &Arc<ProducerId> {
        match self {
            Fact::Attached(producer)
            | Fact::Detached(producer)
            | Fact::Vacated(producer)
            | Fact::Active(producer, _)
            | Fact::Claimed(producer, _)
            | Fact::Released(producer, _) => producer,
        }
    }
}
