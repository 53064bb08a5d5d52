//! Checks that a member that has its data lists every nsqd with a live session there, unless the nsqd is tombstoned or
//! the name was deleted, and that it adds nothing else to its registry.

use raftlookupd::nsqd::owner::PendingScope;
use raftlookupd_raft::storage::event::{Event, Proposal};
use raftlookupd_raft::storage::registry::db::Lifetimes;
use raftlookupd_raft::storage::registry::values::ProducerId;

use super::actions::MEMBERS;
use super::names::{COUNT, Name};
use super::wire::Connection;
use super::words::Said;
use super::world::{TOMBSTONE, Time, World};

/// Time within which a member notices, without a refused command, that it cannot commit. The owner has to check the
/// producer twice, and does so at every second tick.
const DETECTION_TIME: Time = 5_000;

/// When a member last applied the events that justify a missing name.
#[derive(Default)]
pub struct Excuses {
    deleted: [Time; COUNT],
    /// Another member's event may have removed claims. They are recorded again at their session's next PING.
    taken: Time,
    /// The member learned that it was away, possibly for so long that its nsqds are hidden at once.
    away: Time,
}

impl World {
    /// Records the events of an applied entry that justify a missing name.
    pub fn note_excuses(&mut self, place: usize, entry: &Proposal) {
        let node = &mut self.nodes[place];
        let batches = entry.batches.iter();
        let events =
            batches.flat_map(|batch| batch.events.iter().map(|event| (Some(batch.member), event)));
        for (member, event) in events.chain(entry.own.iter().map(|event| (None, event))) {
            let deleted = match event {
                Event::DeleteTopic { topic } => Name::find(topic, None),
                Event::DeleteChannel { topic, channel } => Name::find(topic, Some(channel)),
                Event::Release { .. } | Event::Expire { .. } | Event::ExpireName { .. }
                    if member != Some(node.member.id) =>
                {
                    node.excuses.taken = self.now;
                    continue;
                }
                Event::Away { member, .. } if *member == node.member.id => {
                    node.excuses.away = self.now;
                    continue;
                }
                _ => continue,
            };
            node.excuses.deleted[deleted.below()].fill(self.now);
        }
    }

    pub fn check_pending(&mut self) {
        for place in 0..MEMBERS {
            let node = &self.nodes[place];
            if !node.up || node.paused || node.member.db.is_none() {
                continue;
            }
            let sessions: Vec<&Connection> = self
                .open
                .iter()
                .map(|id| &self.connections[*id])
                .filter(|open| open.place == place && open.session.is_some())
                .collect();
            let missing = sessions
                .iter()
                .find_map(|session| self.find_missing(session));
            let invented = self.find_invented(place, &sessions);
            if let Some(text) = missing {
                self.violate("not served", format!("{text} at m{}", place + 1));
            } else if let Some(text) = invented {
                self.violate("invented", format!("{text} at m{}", place + 1));
            }
        }
    }

    fn lifetimes_at(&self, place: usize) -> Lifetimes {
        Lifetimes {
            now: self.time_at(place).cluster,
            tombstone: TOMBSTONE,
            away: self.weather.timeout,
        }
    }

    /// Describes something that a live session wants, but that the responses of its member lack.
    fn find_missing(&self, session: &Connection) -> Option<String> {
        let node = &self.nodes[session.place];
        let excuses = &node.excuses;
        let mut disturbed = session.changed.max(node.resumed).max(excuses.away);
        if excuses.taken >= session.opened {
            disturbed = disturbed.max(session.heard);
        }
        let is_live = self.now < session.heard + self.weather.timeout;
        if !is_live || session.heard <= excuses.taken || self.now < disturbed + DETECTION_TIME {
            return None;
        }
        let (db, lifetimes) = (node.member.db.as_ref()?, self.lifetimes_at(session.place));
        let id = &*self.producers[session.producer];
        let nodes = node.member.pending(PendingScope::Nodes, lifetimes);
        if !db.lists_producer(id, lifetimes) && !nodes.nsqds.contains_key(id) {
            return Some(format!("h{}", session.producer));
        }
        let wanted = Name::all().filter(|name| {
            session.words.of(*name).said == Said::Yes && excuses.deleted[name.0] < session.opened
        });
        let mut missing = wanted.filter(|name| {
            let topic = name.topic_text();
            let pending = node
                .member
                .pending(PendingScope::Lookup(topic.into()), lifetimes);
            let is_served = match name.channel_text() {
                Some(channel) => {
                    db.shared_name(topic, Some(channel)).is_some()
                        || pending.channels.contains(channel)
                }
                None => {
                    db.lists_topic(id, topic, lifetimes)
                        || db.is_tombstoned(id, topic, lifetimes)
                        || pending.nsqds.contains_key(id)
                }
            };
            !is_served
        });
        missing
            .next()
            .map(|name| format!("h{} {name}", session.producer))
    }

    /// Describes something that a member serves as pending although no open session wants it.
    fn find_invented(&self, place: usize, sessions: &[&Connection]) -> Option<String> {
        let member = &self.nodes[place].member;
        // The oracle knows the whole log, including deletes that this member has not applied.
        if !member.owner.has_overdue() || member.applied < self.log.len() {
            return None;
        }
        let wants = |session: &Connection, name| session.words.of(name).said != Said::No;
        Name::all()
            .filter(|name| name.is_topic())
            .find_map(|topic| {
                let pending = member.pending(
                    PendingScope::Lookup(topic.topic_text().into()),
                    self.lifetimes_at(place),
                );
                let has_nsqd = |id: &ProducerId| {
                    sessions.iter().any(|session| {
                        *self.producers[session.producer] == *id && wants(session, topic)
                    })
                };
                let has_channel = |channel: &str| {
                    sessions.iter().any(|session| {
                        wants(session, Name::find(topic.topic_text(), Some(channel)))
                    })
                };
                let is_wanted = pending.nsqds.keys().all(has_nsqd)
                    && pending.channels.iter().all(|channel| has_channel(channel));
                (!is_wanted).then(|| format!("{pending:?}"))
            })
    }
}
