//! Checks that a member deletes a name only for one of its two reasons, and that it does so in a healthy cluster.
//!
//! The nsqds here have no messages, so their statistics only say which names they have. The simulation of visits has nsqds
//! that drain, exit slowly, or reorder their notifications.

use raftlookupd_storage::event::Proposal;

use super::actions::{Action, MEMBER_COUNT, NSQD_COUNT};
use super::connection::{Client, Command, Connection};
use super::losses::{Requester, deleted_name, used_name, with_requesters};
use super::names::{NAME_COUNT, Name};
use super::nsqd::Nsqd;
use super::world::{ConnectionId, ProcessEvent, SimEvent, Time, World};
use crate::driver::log::is_new;

const CONFIRMATION_DELAY: Time = 15_000;

/// What one member has seen that can justify a deletion.
#[derive(Default)]
pub struct Evidence {
    /// The sessions that have unregistered each channel, with the time.
    unregistered: [Vec<(ConnectionId, Time)>; NAME_COUNT],
    /// Whether the statistics of such a session have shown since that its nsqd lacks the channel.
    is_confirmed: [bool; NAME_COUNT],
    /// Whether a client has deleted each name, and nobody has asked for it since.
    is_deleted: [bool; NAME_COUNT],
    /// The names that its deletions may remove, with the sequence number of their batch.
    proposed: Vec<(u64, Name)>,
}

impl Evidence {
    fn record_use(&mut self, name: Name) {
        for name in [name, name.topic()] {
            self.unregistered[name.0].clear();
            (self.is_confirmed[name.0], self.is_deleted[name.0]) = (false, false);
        }
    }
}

impl World {
    pub fn record_evidence(&mut self, connection: ConnectionId, command: Command) {
        let evidence = &mut self.checker.evidence[self.connections[connection].node_index];
        match command {
            Command::Register(name) => evidence.record_use(name),
            Command::Unregister(name) if name.is_topic() => {
                for sessions in &mut evidence.unregistered[name.with_channels()] {
                    sessions.retain(|(other, _)| *other != connection);
                }
            }
            Command::Unregister(name) => evidence.unregistered[name.0].push((connection, self.now)),
            Command::Ping => self.request_statistics(connection),
            Command::Identify | Command::Close => {}
        }
    }

    fn request_statistics(&mut self, connection: ConnectionId) {
        let Connection {
            node_index,
            session,
            ..
        } = self.connections[connection];
        let node = &mut self.nodes[node_index];
        let names = session.map(|session| node.member.owner.take_channels_to_check(session));
        for (topic, channel) in names.unwrap_or_default() {
            let name = Name::find(&topic, channel.as_deref());
            // Beside a backlog, the member reads them twice.
            let latency = self.rng.between(1, 30) + self.rng.pick(&[0, 0, 10_000]);
            self.schedule_in(
                node_index,
                latency,
                ProcessEvent::Statistics(connection, name),
            );
        }
    }

    pub fn read_statistics(&mut self, connection: ConnectionId, name: Name) {
        let Connection {
            client,
            node_index,
            session,
            ..
        } = self.connections[connection];
        // A rogue client has no HTTP port.
        let (Client::Nsqd(nsqd, _), Some(session)) = (client, session) else {
            return;
        };
        let Nsqd {
            is_running, names, ..
        } = &self.nsqds[nsqd];
        if !is_running || !names.contains(&name.topic()) || names.contains(&name) {
            return;
        }
        let evidence = &mut self.checker.evidence[node_index];
        let confirms = |(other, at): &(ConnectionId, Time)| {
            *other == connection && at + CONFIRMATION_DELAY <= self.now
        };
        evidence.is_confirmed[name.0] |= evidence.unregistered[name.0].iter().any(confirms);
        let key = (
            name.topic_text().into(),
            name.channel_text().map(Into::into),
        );
        self.nodes[node_index]
            .member
            .owner
            .confirm_deletion(session, key);
        self.apply_effects(node_index);
    }

    /// Begins the planned race if a member has just proposed a deletion. Returns by how much its batch is delayed.
    pub fn race_deletion(&mut self, node_index: usize) -> Time {
        let in_flight = self.nodes[node_index].member.in_flight.iter();
        let deleted = in_flight
            .flat_map(|it| with_requesters(&it.batch.events))
            .filter(|(requester, _)| *requester != Requester::Client)
            .find_map(|(_, event)| deleted_name(event));
        let Some((name, (http, downtime))) =
            deleted.and_then(|name| Some((name, self.next_race.take()?)))
        else {
            return 0;
        };
        let name = self.rng.pick(&[name, name.topic()]);
        self.handle_http_request((node_index + 1) % MEMBER_COUNT, http, name);
        let delay = self.rng.pick(&[0, 50]);
        if let Some(downtime) = downtime {
            self.schedule(
                delay + 12,
                SimEvent::RunAction(Action::Crash(node_index, downtime)),
            );
        }
        delay
    }

    /// Records the events of an entry, before a member applies it.
    pub fn record_applied_evidence(&mut self, node_index: usize, entry: &Proposal) {
        let (node, evidence) = (
            &mut self.nodes[node_index],
            &mut self.checker.evidence[node_index],
        );
        let db = node.member.db.as_ref();
        for batch in entry
            .batches
            .iter()
            .filter(|batch| db.is_none_or(|db| is_new(db, batch)))
        {
            for (requester, event) in with_requesters(&batch.events) {
                let used = used_name(event);
                // It has overtaken this member's deletion.
                if let Some(name) =
                    used.filter(|name| evidence.proposed.iter().any(|(_, it)| it == name))
                {
                    node.excuses.lost_at[name.0] = Time::MAX;
                }
                match (requester, used, deleted_name(event)) {
                    (Requester::Client, Some(name), _) => evidence.record_use(name),
                    (Requester::Client, _, Some(name)) => evidence.is_deleted[name.0] = true,
                    _ => {}
                }
            }
            if batch.member == node.member.id {
                evidence
                    .proposed
                    .retain(|(sequence, _)| *sequence > batch.sequence);
                // The member's own deletion does not count against the names that it has to restore.
                for lost_at in node
                    .excuses
                    .lost_at
                    .iter_mut()
                    .filter(|at| **at == Time::MAX)
                {
                    *lost_at = if evidence.proposed.is_empty() {
                        self.now
                    } else {
                        Time::MAX
                    };
                }
            }
        }
    }

    /// Checks the reasons for the deletions in a member's new batch.
    pub fn check_deletions_are_justified(&mut self, node_index: usize) {
        let evidence = &mut self.checker.evidence[node_index];
        let Some(in_flight) = &self.nodes[node_index].member.in_flight else {
            return;
        };
        let mut unjustified = None;
        for (requester, event) in with_requesters(&in_flight.batch.events) {
            let Some(name) = deleted_name(event).filter(|_| requester != Requester::Client) else {
                continue;
            };
            let is_justified = match requester {
                Requester::Nsqd => evidence.is_confirmed[name.0],
                _ => evidence.is_deleted[name.0],
            };
            unjustified = unjustified.or((!is_justified).then_some(name));
            let below = name.with_channels().map(Name);
            evidence
                .proposed
                .extend(below.map(|name| (in_flight.batch.sequence, name)));
        }
        if let Some(name) = unjustified {
            self.report_violation("unjustified", format!("{name:?} at node {node_index}"));
        }
    }

    /// Checks that the registry has forgotten the channels that no nsqd has, at the end of a history without faults.
    pub fn check_member_deletions_are_done(&mut self) {
        let is_undeleted = |name: &Name| {
            let is_confirmed = |node: usize| self.checker.evidence[node].is_confirmed[name.0];
            self.is_listed(*name)
                && (0..MEMBER_COUNT).any(is_confirmed)
                && (0..NSQD_COUNT).all(|nsqd| !self.nsqds[nsqd].names.contains(name))
        };
        if let Some(name) = Name::all().find(is_undeleted) {
            self.report_violation("not deleted", format!("{name:?}"));
        }
    }
}
