//! Checks that a member deletes a name only for one of its two reasons, and that it does so in a healthy cluster.

use raftlookupd_storage::event::Proposal;

use super::actions::{MEMBER_COUNT, NSQD_COUNT};
use super::connection::Command;
use super::losses::{Requester, deleted_name, used_name, with_requesters};
use super::names::{NAME_COUNT, Name};
use super::world::{ConnectionId, Time, World};
use crate::driver::log::is_new;

const CONFIRMATION_DELAY: Time = 15_000;

/// What one member has seen that can justify a deletion.
#[derive(Default)]
pub struct Evidence {
    /// The sessions that have unregistered each channel, with the time.
    unregistered: [Vec<(ConnectionId, Time)>; NAME_COUNT],
    /// Whether one of them has sent its PING since.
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
            Command::Ping => {
                let confirms = |(other, at): &(ConnectionId, Time)| {
                    *other == connection && at + CONFIRMATION_DELAY <= self.now
                };
                for name in Name::all() {
                    evidence.is_confirmed[name.0] |=
                        evidence.unregistered[name.0].iter().any(confirms);
                }
            }
            Command::Identify | Command::Close => {}
        }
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
    pub fn check_no_leftovers(&mut self) {
        let is_left_over = |name: &Name| {
            let is_confirmed = |node: usize| self.checker.evidence[node].is_confirmed[name.0];
            self.is_listed(*name)
                && (0..MEMBER_COUNT).any(is_confirmed)
                && (0..NSQD_COUNT).all(|nsqd| !self.nsqds[nsqd].names.contains(name))
        };
        if let Some(name) = Name::all().find(is_left_over) {
            self.report_violation("left over", format!("{name:?}"));
        }
    }
}
