//! Models the HTTP requests that wait for receipts, and checks the lookup that follows each `OK` on receipt.

use raftlookupd::nsqd::owner::{ReceiptScope, Verdict};
use raftlookupd_storage::event::Event;

use super::connection::Command;
use super::names::Name;
use super::pending::is_persistent;
use super::world::{ConnectionId, Time, World};

/// Before this time, only a fault of the member itself may make a receipt pending.
const COMMIT_TIMEOUT: Time = 500;

/// The timeout behind a backlog, and a tick.
const MAX_DELAY: Time = 1_800;

pub enum DelayedRequest {
    Change(Name, Event),
    Lookup(Lookup),
}

/// A lookup that began right after the `OK` for a command.
pub struct Lookup {
    connection: ConnectionId,
    name: Name,
    is_register: bool,
    started_at: Time,
    /// Whether the nsqd has sent another command that affects the name.
    is_superseded: bool,
}

impl World {
    /// Makes a request wait for the earlier receipts of the name's topic.
    pub fn delay_request(&mut self, node_index: usize, name: Name, request: DelayedRequest) {
        let node = &mut self.nodes[node_index];
        let receipt = node
            .member
            .owner
            .last_unsettled_receipt(ReceiptScope::Topic(name.topic_text()));
        node.delayed_requests
            .push((receipt.unwrap_or_default(), request));
    }

    pub fn look_up_after_receipt(&mut self, connection: ConnectionId, command: Command) {
        let (Command::Register(name) | Command::Unregister(name)) = command else {
            panic!("{command:?} has a receipt");
        };
        let lookup = Lookup {
            connection,
            name,
            is_register: command == Command::Register(name),
            started_at: self.now,
            is_superseded: false,
        };
        let node_index = self.connections[connection].node_index;
        self.delay_request(node_index, name, DelayedRequest::Lookup(lookup));
    }

    /// Records a command that the waiting lookups may or may not show.
    pub fn supersede_lookups(&mut self, connection: ConnectionId, command: Command) {
        let (Command::Register(name) | Command::Unregister(name)) = command else {
            return;
        };
        let sender = &self.connections[connection];
        for (_, request) in &mut self.nodes[sender.node_index].delayed_requests {
            if let DelayedRequest::Lookup(lookup) = request {
                lookup.is_superseded |= self.connections[lookup.connection].producer
                    == sender.producer
                    && ([name, name.topic()].contains(&lookup.name) || lookup.name.topic() == name);
            }
        }
    }

    /// Serves the requests whose receipts are settled.
    pub fn serve_delayed_requests(&mut self, node_index: usize) {
        let node = &mut self.nodes[node_index];
        let settled = node.member.owner.settled_receipt();
        let due = node
            .delayed_requests
            .extract_if(.., |(receipt, _)| *receipt <= settled);
        for (_, request) in Vec::from_iter(due) {
            match request {
                DelayedRequest::Change(
                    name,
                    event @ (Event::DeleteTopic { .. } | Event::DeleteChannel { .. }),
                ) => self.begin_deletion(node_index, name, event),
                DelayedRequest::Change(_, event) => {
                    self.nodes[node_index].member.enqueue_request(event);
                }
                DelayedRequest::Lookup(lookup) => self.check_lookup(node_index, &lookup),
            }
        }
    }

    fn check_lookup(&mut self, node_index: usize, lookup: &Lookup) {
        let Lookup {
            connection,
            name,
            started_at,
            ..
        } = *lookup;
        let node = &mut self.nodes[node_index];
        let is_slow = self.now > started_at.max(node.resumed_at) + MAX_DELAY;
        let must_be_committed = self.now < started_at + COMMIT_TIMEOUT
            && node.read_only_until.max(node.excuses.remote_removal_at) < started_at
            && node.excuses.expiry_at < started_at;
        if lookup.is_register {
            // Like a refused name, it must never be forgotten.
            node.excuses
                .record_register(name, started_at..self.now, Verdict::Unavailable);
        }
        let was_deleted = node.excuses.deleted_at[name.0] >= started_at;
        let session = &self.connections[connection];
        let is_live = self.now < session.last_ping + self.conditions.inactive_timeout;
        let is_last_word = !lookup.is_superseded && session.session.is_some();
        let must_be_listed =
            lookup.is_register && is_live && !was_deleted && (is_last_word || is_persistent(name));
        // A repeated name has no event, so it becomes pending if an earlier deletion is applied only afterwards.
        let repeats_deleted_name = was_deleted && !session.oracle.state_of(name).was_deleted;
        if is_slow {
            self.report_violation("slow", format!("a lookup of {name:?}"));
        } else if must_be_listed && !self.shows(node_index, name) {
            self.report_violation("missed", format!("{name:?} at node {node_index}"));
        } else if must_be_committed && is_last_word && !(lookup.is_register && repeats_deleted_name)
        {
            // From here on, `OK` means what it means after a commit.
            if lookup.is_register {
                self.check_acknowledged(connection, name);
            } else {
                self.check_unregistered(connection, name, started_at);
            }
        }
    }
}
