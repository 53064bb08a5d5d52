//! Defines the entries of the history: what changed in the registry, when, and who caused it. PURE.
//!
//! Stored entries are read by later versions, so variants are only appended.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

use super::event::NO_CONNECTION;
use super::values::{MemberId, ProducerId, Requester, UnixMillis};

/// One change, as the history remembers it. Equal at all members.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryEntry {
    /// When it happened, on the cluster's clock.
    pub at: UnixMillis,
    /// What happened.
    pub action: Action,
    /// The topic concerned, if any.
    pub topic: Option<String>,
    /// The channel concerned; `None` if the action concerns the whole topic.
    pub channel: Option<String>,
    /// The nsqd concerned, if any.
    pub producer: Option<ProducerId>,
    /// The member concerned, or the one that the nsqd is connected to.
    pub member: Option<MemberId>,
    /// Who caused it.
    pub cause: Cause,
    /// What an operator has changed, as its command.
    pub change: Option<String>,
}

/// What happened to a topic, a channel, an nsqd or a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Action {
    /// A topic or channel was listed that was not listed before. A new channel may have created its
    /// topic as well.
    Created,
    /// A topic or channel was deleted on request.
    Deleted,
    /// An nsqd was hidden from lookups of a topic.
    Tombstoned,
    /// An nsqd unregistered a topic or channel.
    Unregistered,
    /// An nsqd connected to a member that it was not connected to.
    Connected,
    /// The last connection of an nsqd to a member ended.
    Disconnected,
    /// An nsqd sent no PING for too long, and is hidden.
    Inactive,
    /// An inactive nsqd sent a PING.
    Active,
    /// A member joined the cluster.
    Joined,
    /// A member started again.
    Restarted,
    /// A member stopped responding to the leader. Queries omit the entry that precedes each restart.
    Away,
    /// A member that was away responds again.
    Returned,
    /// A member was removed from the cluster.
    Removed,
    /// A topic or channel had no producer for too long, and was removed.
    Expired,
    /// A topic or channel is kept even without producers.
    Pinned,
    /// A topic or channel is no longer pinned.
    Unpinned,
    /// An operator has changed the membership or a member's settings, or made a backup.
    Administered,
    /// Further changes of this kind within the same second are not remembered.
    Omitted(ActionKind),
}

/// A category of entries. Each has its own quota in the history, so that a mass reconnect of nsqds does not displace
/// the deletions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ActionKind {
    /// Deletions, tombstones and pins that somebody requested.
    Request,
    /// New topics and channels, and those that nsqds unregistered.
    Name,
    /// Connections of nsqds.
    Nsqd,
    /// Starts, absences and removals of members.
    Member,
    /// Topics and channels that were removed because they had no producer for too long.
    Retention,
    /// Changes by operators that are not in the registry.
    Admin,
}

/// Who caused a change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Cause {
    /// An HTTP client, if that was recorded.
    Client(Option<Requester>),
    /// An nsqd, with its address on the connection to the member if that is known.
    Nsqd(Option<String>),
    /// The member itself.
    Member,
    /// The leader.
    Leader,
}

impl HistoryEntry {
    /// An entry without a topic, channel, producer or member.
    pub(super) fn new(at: UnixMillis, action: Action, cause: Cause) -> HistoryEntry {
        HistoryEntry {
            at,
            action,
            topic: None,
            channel: None,
            producer: None,
            member: None,
            cause,
            change: None,
        }
    }

    /// Whether the entry is about a connection that [never existed](NO_CONNECTION).
    pub(super) fn is_without_connection(&self) -> bool {
        matches!(self.action, Action::Connected | Action::Disconnected)
            && matches!(&self.cause, Cause::Nsqd(Some(address)) if address == NO_CONNECTION)
    }

    /// The entry as queries return it: with the real cause in place of a member's [stand-in](Requester::member).
    pub(super) fn attributed(&self) -> Cow<'_, HistoryEntry> {
        let Cause::Client(Some(requester)) = &self.cause else {
            return Cow::Borrowed(self);
        };
        if !requester.is_member() {
            return Cow::Borrowed(self);
        }
        let producer = requester.nsqd();
        Cow::Owned(HistoryEntry {
            cause: producer
                .as_ref()
                .map_or(Cause::Member, |_| Cause::Nsqd(None)),
            producer,
            ..self.clone()
        })
    }
}

impl Action {
    /// The kind whose quota this action uses.
    pub fn kind(self) -> ActionKind {
        match self {
            Action::Deleted | Action::Tombstoned | Action::Pinned | Action::Unpinned => {
                ActionKind::Request
            }
            Action::Administered => ActionKind::Admin,
            Action::Expired => ActionKind::Retention,
            Action::Created | Action::Unregistered => ActionKind::Name,
            Action::Connected | Action::Disconnected | Action::Inactive | Action::Active => {
                ActionKind::Nsqd
            }
            Action::Joined
            | Action::Restarted
            | Action::Away
            | Action::Returned
            | Action::Removed => ActionKind::Member,
            Action::Omitted(kind) => kind,
        }
    }
}

impl ActionKind {
    /// The maximum number of entries of this kind in the history.
    pub fn max_entries(self) -> usize {
        match self {
            ActionKind::Request | ActionKind::Name => 3_000,
            ActionKind::Nsqd => 2_000,
            ActionKind::Member | ActionKind::Retention | ActionKind::Admin => 1_000,
        }
    }

    /// The maximum number of entries of this kind per second; `None` if there is no such limit. A thousand nsqds that
    /// connect at once would otherwise displace everything older, and slow down their own registrations.
    pub fn max_entries_per_second(self) -> Option<usize> {
        match self {
            ActionKind::Name | ActionKind::Nsqd | ActionKind::Admin => Some(16),
            ActionKind::Request | ActionKind::Member | ActionKind::Retention => None,
        }
    }
}
