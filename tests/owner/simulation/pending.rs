//! Checks that a member that has its data lists every nsqd with a live session there, unless the nsqd is tombstoned or
//! the name was deleted. It also keeps the names that it has refused, unless they are ephemeral or were deleted. It adds
//! nothing else to its registry.

use std::ops::Range;

use raftlookupd::nsqd::owner::{PendingRegistrations, PendingScope, Verdict};
use raftlookupd_storage::event::{Event, Proposal};
use raftlookupd_storage::registry::db::QueryContext;
use raftlookupd_storage::registry::values::ProducerId;

use super::actions::MEMBER_COUNT;
use super::connection::Connection;
use super::names::{NAME_COUNT, Name};
use super::oracle::Wanted;
use super::world::{TOMBSTONE_LIFETIME, Time, World};
use crate::driver::log::is_new;

/// Time within which a member notices, without a refused command, that it cannot commit. The owner has to check the
/// producer twice, and does so at every second tick.
const DETECTION_TIMEOUT: Time = 5_000;

/// Time within which a member that has a quorum learns of a deletion: the longest delay of an entry, and a tick.
const DELETION_DELAY: Time = 4_000;

/// Time without a PING after which a member may believe the others that an nsqd has stopped.
const HALF_OPEN_TIMEOUT: Time = 44_000;

/// When a member last applied the events that justify a missing name.
#[derive(Default)]
pub struct Exemptions {
    pub deleted_at: [Time; NAME_COUNT],
    /// Another member's event may have removed claims. They are recorded again at their session's next PING.
    pub remote_removal_at: Time,
    /// The leader may have expired an nsqd. That justifies nothing while its session here keeps sending PINGs.
    pub expiry_at: Time,
    /// When it last refused a command at once, because it could not commit.
    pub unavailable_at: Time,
    /// The sessions that the last snapshots closed are served until this time.
    pub closed_until: Time,
    /// When the member last answered a REGISTER of each name, since it started or installed a snapshot.
    registered_at: [Time; NAME_COUNT],
    /// When it last applied an event after which it has to create each name again.
    pub lost_at: [Time; NAME_COUNT],
    /// When it received the last of those that it refused.
    refused_at: [Time; NAME_COUNT],
}

impl Exemptions {
    /// Records a REGISTER, with the time from its arrival to its response.
    pub fn record_register(&mut self, name: Name, time: Range<Time>, verdict: Verdict) {
        for name in [name, name.topic()] {
            self.registered_at[name.0] = time.end;
            if verdict != Verdict::Done {
                self.refused_at[name.0] = time.start;
            }
        }
    }

    /// When the member last got a reason to keep a name as an orphan; `None` if it never may.
    fn orphaned_at(&self, name: Name) -> Option<Time> {
        let at = self.registered_at[name.0].max(self.lost_at[name.0]);
        (!name.is_ephemeral()).then_some(at)
    }

    pub fn forget_registers(&mut self) {
        (self.registered_at, self.refused_at) = Default::default();
    }
}

/// Whether a name stays listed until somebody deletes it.
pub fn is_persistent(name: Name) -> bool {
    !name.is_ephemeral() && !name.topic().is_ephemeral()
}

impl World {
    /// Records the events that justify a missing name, before their entry is applied.
    pub fn record_exemptions(&mut self, node_index: usize, entry: &Proposal) {
        let node = &mut self.nodes[node_index];
        let db = node.member.db.as_ref();
        // A repeated batch deletes nothing.
        let batches = entry
            .batches
            .iter()
            .filter(|batch| db.is_none_or(|db| is_new(db, batch)));
        let events =
            batches.flat_map(|batch| batch.events.iter().map(|event| (Some(batch.member), event)));
        for (member, event) in events.chain(entry.leader_events.iter().map(|event| (None, event))) {
            let deleted = match event {
                Event::DeleteTopic { topic } => Name::find(topic, None),
                Event::DeleteChannel { topic, channel } => Name::find(topic, Some(channel)),
                Event::Expire { .. } => {
                    node.excuses.expiry_at = self.now;
                    continue;
                }
                Event::Release { .. } | Event::ExpireName { .. }
                    if member != Some(node.member.id) =>
                {
                    node.excuses.remote_removal_at = self.now;
                    continue;
                }
                _ => continue,
            };
            node.excuses.deleted_at[deleted.with_channels()].fill(self.now);
        }
    }

    pub fn check_pending(&mut self) {
        for node_index in 0..MEMBER_COUNT {
            let node = &self.nodes[node_index];
            if !node.is_up || node.is_paused || node.member.db.is_none() {
                continue;
            }
            let sessions: Vec<&Connection> = self
                .connections_at(node_index)
                .map(|id| &self.connections[id])
                .filter(|open| open.session.is_some())
                .collect();
            let missing = sessions
                .iter()
                .find_map(|session| self.find_missing(session));
            let unwanted = self.find_unwanted(node_index, &sessions);
            if let Some(text) = missing {
                self.report_violation("not served", format!("{text} at node {node_index}"));
            } else if let Some(text) = unwanted {
                self.report_violation("invented", format!("{text} at node {node_index}"));
            } else if let Some(name) = self.find_forgotten(node_index) {
                self.report_violation("forgotten", format!("{name:?} at node {node_index}"));
            }
        }
    }

    /// Finds a name whose REGISTER the member has refused, and that its responses lack although it was not deleted.
    fn find_forgotten(&self, node_index: usize) -> Option<Name> {
        let node = &self.nodes[node_index];
        Name::all().find(|name| {
            let refused_at = node.excuses.refused_at[name.0];
            is_persistent(*name)
                && refused_at > node.excuses.deleted_at[name.0]
                && self.now > refused_at.max(node.resumed_at) + DETECTION_TIMEOUT
                && !self.shows(node_index, *name)
                && !self.is_falling_silent(node_index)
        })
    }

    /// Whether the member's responses contain the topic or channel.
    pub fn shows(&self, node_index: usize, name: Name) -> bool {
        let db = self.nodes[node_index].member.db.as_ref();
        if db.is_some_and(|db| {
            db.shared_key(name.topic_text(), name.channel_text())
                .is_some()
        }) {
            return true;
        }
        let pending = self.pending_lookup(node_index, name, false);
        name.channel_text()
            .map_or(!pending.topics.is_empty(), |channel| {
                pending.channels.contains(channel)
            })
    }

    /// Whether a session has fallen silent so recently that the member may not have checked it since.
    fn is_falling_silent(&self, node_index: usize) -> bool {
        self.connections_at(node_index).any(|id| {
            let silent_at = self.connections[id].last_ping + self.conditions.inactive_timeout;
            (silent_at..silent_at + DETECTION_TIMEOUT).contains(&self.now)
        })
    }

    /// Checks that the member's new batch creates only names that were registered there since their last deletion.
    pub fn check_orphans_were_not_deleted(&mut self, node_index: usize) {
        let node = &self.nodes[node_index];
        let in_flight = node.member.in_flight.iter();
        let events = in_flight.flat_map(|it| &it.batch.events[it.request_count..]);
        let mut created = events.filter_map(|event| match event {
            Event::CreateTopic { topic } => Some(Name::find(topic, None)),
            Event::CreateChannel { topic, channel } => Some(Name::find(topic, Some(channel))),
            _ => None,
        });
        let deleted = created.find(|name| {
            let deleted_at = self.checker.delete_requested_at[name.0];
            let since = deleted_at.max(node.resumed_at);
            let orphaned_at = node.excuses.orphaned_at(*name);
            orphaned_at.is_none_or(|at| at <= deleted_at && since + DELETION_DELAY < self.now)
        });
        if let Some(name) = deleted {
            self.report_violation("returned", format!("{name:?} at node {node_index}"));
        }
    }

    /// Returns how a member's lookup of the name's topic differs from its registry.
    fn pending_lookup(&self, node_index: usize, name: Name, quorum: bool) -> PendingRegistrations {
        let scope = PendingScope::Lookup(name.topic_text().into());
        let member = &self.nodes[node_index].member;
        member.pending(scope, self.query_context_at(node_index), quorum)
    }

    pub fn query_context_at(&self, node_index: usize) -> QueryContext {
        QueryContext {
            now: self.time_at(node_index).cluster,
            tombstone_lifetime_ms: TOMBSTONE_LIFETIME,
            away_timeout_ms: self.conditions.inactive_timeout,
        }
    }

    /// Describes something that a live session wants, but that the responses of its member lack.
    fn find_missing(&self, session: &Connection) -> Option<String> {
        let node = &self.nodes[session.node_index];
        let exemptions = &node.excuses;
        let mut disturbed = session.changed_at.max(node.resumed_at);
        if exemptions.remote_removal_at >= session.opened_at {
            disturbed = disturbed.max(session.last_ping);
        }
        let is_live = self.now < session.last_ping + self.conditions.inactive_timeout;
        let may_be_half_open = session.last_ping <= exemptions.expiry_at
            && session.last_ping + HALF_OPEN_TIMEOUT < self.now;
        if !is_live
            || may_be_half_open
            || session.last_ping <= exemptions.remote_removal_at
            || self.now < disturbed + DETECTION_TIMEOUT
        {
            return None;
        }
        let db = node.member.db.as_ref()?;
        let query_context = self.query_context_at(session.node_index);
        let id = &self.producers[session.producer];
        let nodes = node
            .member
            .pending(PendingScope::Nodes, query_context, false);
        if !db.lists_producer(id, query_context) && !nodes.nsqds.contains_key(id) {
            return Some(format!("h{}", session.producer));
        }
        let wanted = Name::all().filter(|name| {
            session.oracle.state_of(*name).wanted == Wanted::Yes
                && exemptions.deleted_at[name.0] < session.opened_at
        });
        let mut missing = wanted.filter(|name| {
            let topic = name.topic_text();
            let pending = self.pending_lookup(session.node_index, *name, false);
            let is_served = match name.channel_text() {
                Some(channel) => {
                    db.shared_key(topic, Some(channel)).is_some()
                        || pending.channels.contains(channel)
                }
                None => {
                    db.lists_topic(id, topic, query_context) && !pending.omits(id)
                        || db.is_tombstoned(id, topic, query_context)
                        || pending.nsqds.contains_key(id)
                }
            };
            !is_served
        });
        missing
            .next()
            .map(|name| format!("h{} {name:?}", session.producer))
    }

    /// Describes something that a member serves as pending although no open session wants it.
    fn find_unwanted(&self, node_index: usize, sessions: &[&Connection]) -> Option<String> {
        let node = &self.nodes[node_index];
        let (member, excuses) = (&node.member, &node.excuses);
        // The oracle knows the whole log, including deletes that this member has not applied.
        if !member.owner.has_pending()
            || member.applied < self.log.len()
            || self.now < excuses.closed_until.max(node.resumed_at + 1_000)
        {
            return None;
        }
        let wants = |session: &Connection, name| session.oracle.state_of(name).wanted != Wanted::No;
        Name::all()
            .filter(|name| name.is_topic())
            .find_map(|topic| {
                let pending = self.pending_lookup(node_index, topic, true);
                let has_nsqd = |id: &ProducerId| {
                    sessions.iter().any(|session| {
                        self.producers[session.producer] == *id && wants(session, topic)
                    })
                };
                let has_channel = |channel: &str| {
                    let name = Name::find(topic.topic_text(), Some(channel));
                    sessions.iter().any(|session| wants(session, name))
                        || excuses.orphaned_at(name) >= Some(excuses.deleted_at[name.0].max(1))
                };
                let is_wanted = pending.nsqds.keys().all(has_nsqd)
                    && pending.channels.iter().all(|channel| has_channel(channel));
                (!is_wanted).then(|| format!("{pending:?}"))
            })
    }
}
