//! Models the wait of a deletion for earlier REGISTERs, and checks that none of them brings the name back.

use raftlookupd::config::NsqdAck;
use raftlookupd_storage::event::Event;

use super::actions::MEMBER_COUNT;
use super::names::Name;
use super::oracle::Wanted;
use super::world::{ProcessEvent, SimEvent, Time, World};
use crate::driver::member::BatcherStage;

const POLL_INTERVAL: Time = 10;
const WRITE_TIMEOUT: Time = 2_000;

/// The time after which a REGISTER that the deletion has overtaken would be committed.
const CHECK_DELAY: Time = 1_500;

pub struct Deletion {
    event: Event,
    name: Name,
    started_at: Time,
    /// The members that it waits for, each with its last REGISTER that counts.
    awaited: Vec<(usize, u64)>,
    /// Whether all members answer on receipt, and have been able to commit.
    is_promised: bool,
}

impl World {
    pub fn begin_deletion(&mut self, node_index: usize, name: Name, event: Event) {
        let deletion = Deletion {
            event,
            name,
            started_at: self.now,
            awaited: (0..MEMBER_COUNT).map(|index| (index, u64::MAX)).collect(),
            is_promised: self.conditions.nsqd_ack == NsqdAck::Receipt,
        };
        self.poll_for_deletion(node_index, deletion);
    }

    pub fn poll_for_deletion(&mut self, node_index: usize, mut deletion: Deletion) {
        let Deletion {
            name, started_at, ..
        } = deletion;
        deletion.awaited.retain_mut(|(index, through)| {
            let node = &self.nodes[*index];
            let responds = node.is_reachable()
                && node.member.stage == BatcherStage::Live
                && node.read_only_until <= self.now;
            // A lost batch also stalls a member. Its late registrations then outlast a deletion, which it repeats later.
            let impaired_until = node.impaired_until().max(node.excuses.unavailable_at);
            let healthy_since = node.healthy_since.map(|since| since.max(impaired_until));
            deletion.is_promised &=
                responds && healthy_since.is_some_and(|since| since + CHECK_DELAY < self.now);
            deletion.is_promised &= !self.awaits_ping_to_restore(*index, name);
            let next = self.nodes[*index].member.owner.undecided_registers(
                name.topic_text(),
                name.channel_text(),
                *through,
            );
            *through = next.unwrap_or_default();
            responds && next.is_some()
        });
        if deletion.awaited.is_empty() {
            self.nodes[node_index]
                .member
                .enqueue_request(deletion.event);
            self.apply_effects(node_index);
            if deletion.is_promised {
                self.schedule(CHECK_DELAY, SimEvent::CheckDeletion(name, started_at));
            }
        } else if self.now < started_at + WRITE_TIMEOUT {
            self.schedule_in(
                node_index,
                POLL_INTERVAL,
                ProcessEvent::PollForDeletion(deletion),
            );
        }
    }

    /// Whether a session wants the name, but the leader has expired its nsqd. Its next PING has the effect of a reconnect,
    /// and no deletion can wait for that.
    fn awaits_ping_to_restore(&self, node_index: usize, name: Name) -> bool {
        let node = &self.nodes[node_index];
        node.sessions
            .values()
            .map(|id| &self.connections[*id])
            .any(|session| {
                session.last_ping <= node.excuses.expiry_at
                    && session.oracle.state_of(name).wanted != Wanted::No
                    && self
                        .log
                        .registry
                        .recorded_attachment(node.member.id, &self.producers[session.producer])
                        .is_none()
            })
    }

    /// Records that a client has asked for a name, which may then outlast a deletion that has already begun.
    pub fn record_creation(&mut self, name: Name) {
        for name in [name, name.topic()] {
            self.checker.created_at[name.0] = self.now;
        }
    }

    pub fn check_deletion(&mut self, name: Name, started_at: Time) {
        let is_committed = self.checker.delete_requested_at[name.0] >= started_at;
        if is_committed && self.checker.created_at[name.0] < started_at && self.is_listed(name) {
            self.report_violation("overtaken", format!("{name:?}, deleted at {started_at}"));
        }
    }
}
