//! Queues the names of one producer that have to be compared with the registry. PURE.
//!
//! A name is queued as *registered* or as *withdrawn*. One that has an undecided change is *blocked* until that change is
//! applied. A *full scan* finds every difference except an UNREGISTER, which may also have an effect at other members.
//!
//! | what happens | what is dropped | method |
//! |---|---|---|
//! | the queue grows beyond its limit | all but UNREGISTERs, for a full scan | `withdraw_all` |
//! | the last session ends | registered names | `drop_registered` |
//! | another member has removed the attachment with its claims | withdrawn names, unless they are blocked | `drop_withdrawn` |
//! | the attachment ends, or there is none | all but blocked names, whose changes may still be applied | `drop_unblocked` |
//! | nothing is recorded or undecided | all | `clear` |

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use raftlookupd_raft::storage::registry::db::SharedRegistrationKey;

use crate::nsqd::owner::SessionId;
use crate::nsqd::owner::session::{Channels, Claims};

/// Limit of names queued for comparison. Beyond it, a full scan replaces the queue.
const MAX_QUEUED_NAMES: usize = 50_000;

#[derive(Debug, Default)]
pub(in crate::nsqd::owner) struct NameQueue {
    registered: BTreeSet<SharedRegistrationKey>,
    withdrawn: VecDeque<Withdrawal>,
    /// Each of these names has an UNREGISTER among the withdrawn names, blocked or not.
    unregistered: BTreeSet<SharedRegistrationKey>,
    blocked_registered: BTreeSet<SharedRegistrationKey>,
    blocked_withdrawn: Vec<Withdrawal>,
    full_scan: Option<FullScan>,
}

/// Names that a session unregistered, or had when it ended.
#[derive(Debug)]
pub(in crate::nsqd::owner) struct Withdrawal {
    pub(in crate::nsqd::owner) topic: Arc<str>,
    /// Whether the topic itself was withdrawn, with all its channels.
    pub(in crate::nsqd::owner) is_whole_topic: bool,
    pub(in crate::nsqd::owner) channels: Channels,
    /// Whether it was an UNREGISTER, which also releases inherited claims.
    pub(in crate::nsqd::owner) is_explicit: bool,
}

impl Withdrawal {
    /// A name that was unregistered.
    pub(in crate::nsqd::owner) fn explicit((topic, channel): &SharedRegistrationKey) -> Self {
        Withdrawal {
            topic: topic.clone(),
            is_whole_topic: channel.is_none(),
            channels: channel
                .iter()
                .map(|channel| (channel.clone(), ()))
                .collect(),
            is_explicit: true,
        }
    }

    /// A topic and its channels, withdrawn because their session ended.
    pub(in crate::nsqd::owner) fn session_ended(topic: Arc<str>, channels: Channels) -> Self {
        Withdrawal {
            topic,
            is_whole_topic: true,
            channels,
            is_explicit: false,
        }
    }
}

/// A comparison of all recorded names with all wanted names, page by page.
#[derive(Debug, Default)]
pub(in crate::nsqd::owner) struct FullScan {
    /// Remaining names of the page.
    pub(in crate::nsqd::owner) page: VecDeque<SharedRegistrationKey>,
    /// The last name of the page.
    pub(in crate::nsqd::owner) cursor: Option<SharedRegistrationKey>,
    /// The session whose wanted names are being scanned; `None` while the recorded names are.
    pub(in crate::nsqd::owner) session: Option<SessionId>,
    /// Whether it is a periodic check, which should find nothing.
    pub(in crate::nsqd::owner) is_audit: bool,
}

/// Adding names.
impl NameQueue {
    pub(in crate::nsqd::owner) fn push_registered(&mut self, name: SharedRegistrationKey) {
        self.registered.insert(name);
    }

    pub(in crate::nsqd::owner) fn push_withdrawn(&mut self, withdrawn: Withdrawal) {
        self.withdrawn.push_back(withdrawn);
    }

    /// Queues the UNREGISTER of a name, unless it is queued already. Without a quorum, the queue would otherwise grow with
    /// each repetition.
    pub(in crate::nsqd::owner) fn push_unregistered(
        &mut self,
        name: SharedRegistrationKey,
        withdrawn: Withdrawal,
    ) {
        let has_other_names = withdrawn.is_whole_topic && !withdrawn.channels.is_empty();
        if self.unregistered.insert(name) || has_other_names {
            self.withdrawn.push_back(withdrawn);
        }
    }

    /// Queues the names of a session that has ended.
    pub(in crate::nsqd::owner) fn withdraw_all(&mut self, claims: Claims) {
        let topics = claims.into_topics();
        self.withdrawn
            .extend(topics.map(|(topic, channels)| Withdrawal::session_ended(topic, channels)));
        let withdrawn = self.withdrawn.iter().chain(&self.blocked_withdrawn);
        let withdrawn: usize = withdrawn
            .map(|withdrawn| withdrawn.channels.len() + 1)
            .sum();
        if withdrawn + self.registered.len() + self.blocked_registered.len() > MAX_QUEUED_NAMES {
            self.drop_registered();
            self.withdrawn.retain(|withdrawn| withdrawn.is_explicit);
            self.blocked_withdrawn
                .retain(|withdrawn| withdrawn.is_explicit);
            self.start_full_scan();
        }
    }

    pub(in crate::nsqd::owner) fn start_full_scan(&mut self) {
        self.full_scan = Some(FullScan::default());
    }

    /// Starts a scan that should find nothing, unless one is in progress. Returns whether it has started one.
    pub(in crate::nsqd::owner) fn start_audit(&mut self) -> bool {
        let is_free = self.full_scan.is_none();
        self.full_scan.get_or_insert_with(|| FullScan {
            is_audit: true,
            ..FullScan::default()
        });
        is_free
    }
}

/// Comparing names.
impl NameQueue {
    pub(in crate::nsqd::owner) fn pop_registered(&mut self) -> Option<SharedRegistrationKey> {
        self.registered.pop_first()
    }

    pub(in crate::nsqd::owner) fn pop_withdrawn(&mut self) -> Option<Withdrawal> {
        self.withdrawn.pop_front()
    }

    /// Puts back the channels of a withdrawal that are not compared yet.
    pub(in crate::nsqd::owner) fn resume_withdrawn(&mut self, rest: Withdrawal) {
        self.withdrawn.push_front(rest);
    }

    pub(in crate::nsqd::owner) fn has_unregistered(&self, name: &SharedRegistrationKey) -> bool {
        self.unregistered.contains(name)
    }

    /// Records that a withdrawn name is being compared, so that its next UNREGISTER is queued again.
    pub(in crate::nsqd::owner) fn on_compared(&mut self, name: &SharedRegistrationKey) {
        self.unregistered.remove(name);
    }

    /// Takes the scan for one step. An audit is taken only if `may_audit` allows it.
    pub(in crate::nsqd::owner) fn take_full_scan(
        &mut self,
        may_audit: impl FnOnce() -> bool,
    ) -> Option<FullScan> {
        self.full_scan.take_if(|scan| !scan.is_audit || may_audit())
    }

    pub(in crate::nsqd::owner) fn resume_full_scan(&mut self, scan: FullScan) {
        self.full_scan = Some(scan);
    }

    pub(in crate::nsqd::owner) fn block_registered(&mut self, name: SharedRegistrationKey) {
        self.blocked_registered.insert(name);
    }

    pub(in crate::nsqd::owner) fn block_withdrawn(&mut self, withdrawn: Withdrawal) {
        self.blocked_withdrawn.push(withdrawn);
    }

    /// Queues the names that waited for undecided changes.
    pub(in crate::nsqd::owner) fn unblock(&mut self) {
        self.registered.append(&mut self.blocked_registered);
        self.withdrawn.extend(self.blocked_withdrawn.drain(..));
    }
}

/// Dropping names.
impl NameQueue {
    /// Drops a registered name, with its channels, as far as they are not wanted.
    pub(in crate::nsqd::owner) fn drop_unwanted(
        &mut self,
        name: &SharedRegistrationKey,
        is_wanted: impl Fn(&SharedRegistrationKey) -> bool,
    ) {
        let (topic, channel) = name;
        let within = self
            .registered
            .range(name..)
            .take_while(|(queued_topic, queued_channel)| {
                queued_topic == topic && (channel.is_none() || queued_channel == channel)
            });
        for unwanted in Vec::from_iter(within.filter(|name| !is_wanted(name)).cloned()) {
            self.registered.remove(&unwanted);
        }
    }

    pub(in crate::nsqd::owner) fn drop_registered(&mut self) {
        self.registered.clear();
        self.blocked_registered.clear();
    }

    pub(in crate::nsqd::owner) fn drop_withdrawn(&mut self) {
        self.withdrawn.clear();
        self.unregistered.clear();
    }

    pub(in crate::nsqd::owner) fn drop_unblocked(&mut self) {
        self.drop_withdrawn();
        self.registered.clear();
        self.full_scan = None;
    }

    /// Returns the sets of channels, so that the caller can free them outside of locks.
    pub(in crate::nsqd::owner) fn clear(&mut self) -> impl Iterator<Item = Channels> + use<> {
        let cleared = std::mem::take(self);
        let withdrawn = cleared
            .withdrawn
            .into_iter()
            .chain(cleared.blocked_withdrawn);
        withdrawn.map(|withdrawn| withdrawn.channels)
    }
}

/// Queries.
impl NameQueue {
    /// Whether no name is queued or blocked. A scan may be in progress.
    pub(in crate::nsqd::owner) fn is_empty(&self) -> bool {
        !self.has_withdrawn() && self.registered.is_empty() && self.blocked_registered.is_empty()
    }

    pub(in crate::nsqd::owner) fn has_withdrawn(&self) -> bool {
        !self.withdrawn.is_empty() || !self.blocked_withdrawn.is_empty()
    }

    /// Whether there are too many withdrawn names. No scan can replace those of an UNREGISTER.
    pub(in crate::nsqd::owner) fn has_too_many_withdrawn(&self) -> bool {
        self.withdrawn.len() > MAX_QUEUED_NAMES
    }

    /// The names whose UNREGISTER is not compared yet.
    pub(in crate::nsqd::owner) fn unregistered(&self) -> &BTreeSet<SharedRegistrationKey> {
        &self.unregistered
    }

    pub(in crate::nsqd::owner) fn full_scan(&self) -> Option<&FullScan> {
        self.full_scan.as_ref()
    }

    /// Checks that each unregistered name still waits to be compared.
    pub(in crate::nsqd::owner) fn check_invariants(&self) {
        for (topic, channel) in &self.unregistered {
            let mut queued = self.withdrawn.iter().chain(&self.blocked_withdrawn);
            let covers = |withdrawn: &Withdrawal| match channel {
                Some(channel) => withdrawn.channels.contains_key(channel),
                None => withdrawn.is_whole_topic,
            };
            let is_queued = queued.any(|withdrawn| withdrawn.topic == *topic && covers(withdrawn));
            assert!(is_queued, "the UNREGISTER of {topic} {channel:?} is lost");
        }
    }
}
