//! Checks that an nsqd is unlisted within seconds once a member has seen its last connection close, unless a member that
//! can commit still has one. The other members may be down, cut off, unable to call, or unable to store entries.

use std::collections::BTreeMap;
use std::ops::Range;

use raftlookupd::nsqd::owner::PendingScope;
use raftlookupd_storage::event::MemberBatch;
use raftlookupd_storage::registry::values::MemberId;

use super::actions::MEMBER_COUNT;
use super::checks::PRODUCER_COUNT;
use super::names::Name;
use super::world::{ConnectionId, Time, World};
use crate::driver::leader::AWAY_TIMEOUT_MS;
use crate::driver::member::Member;

/// Time within which a member hides a disconnect that it has not committed.
const HIDE_TIMEOUT: Time = 5_000;

/// Time within which the registry unlists an nsqd under one leader: to record a member as away, and for lost messages.
const UNLIST_TIMEOUT: Time = 8_000;

/// What the members have seen, and when they could commit.
#[derive(Default)]
pub struct Stops {
    /// When a member saw a producer close its last session there, unless it has reconnected.
    closed_at: [[Option<Time>; PRODUCER_COUNT]; MEMBER_COUNT],
    /// When the registry last had a present attachment of a producer at a member.
    attached_at: [[Time; PRODUCER_COUNT]; MEMBER_COUNT],
    could_commit: [Vec<Range<Time>>; MEMBER_COUNT],
    /// When each incarnation of each member last could commit.
    last_could_commit: BTreeMap<(MemberId, u64), Time>,
}

impl Stops {
    pub fn forget(&mut self, node_index: usize, producer: usize) {
        self.closed_at[node_index][producer] = None;
    }

    /// Forgets the disconnects that a member has lost with its process or its disk.
    pub fn retain(&mut self, node_index: usize, is_kept: impl Fn(usize, Time) -> bool) {
        for (producer, closed_at) in self.closed_at[node_index].iter_mut().enumerate() {
            closed_at.take_if(|at| !is_kept(producer, *at));
        }
    }

    pub fn record_could_commit(&mut self, node_index: usize, member: &Member, period: Range<Time>) {
        let last = self
            .last_could_commit
            .entry((member.id, member.incarnation))
            .or_default();
        *last = period.end.max(*last);
        match self.could_commit[node_index].last_mut() {
            Some(last) if last.end >= period.start => last.end = last.end.max(period.end),
            _ => self.could_commit[node_index].push(period),
        }
    }

    /// A batch is a sign of life when it arrives, even if its sender has died since.
    pub fn record_late_batch(&mut self, batch: &MemberBatch, now: Time) {
        self.last_could_commit
            .insert((batch.member, batch.incarnation), now);
    }

    fn could_commit_during(&self, node_index: usize, period: Range<Time>) -> bool {
        let overlaps = |it: &Range<Time>| it.start < period.end && it.end > period.start;
        !period.is_empty() && self.could_commit[node_index].iter().any(overlaps)
    }
}

impl World {
    /// Records that a member has seen the client close this connection.
    pub fn record_close(&mut self, connection: ConnectionId) {
        let closed = &self.connections[connection];
        let (node_index, producer) = (closed.node_index, closed.producer);
        if self.sessions_at(node_index, producer).is_empty() {
            self.stops.closed_at[node_index][producer] = Some(self.now);
        }
    }

    /// Records the present attachments, before an entry changes them.
    pub fn record_attachments(&mut self) {
        for node_index in 0..MEMBER_COUNT {
            for producer in 0..PRODUCER_COUNT {
                if self.is_present(node_index, producer) {
                    self.stops.attached_at[node_index][producer] = self.now;
                }
            }
        }
    }

    pub fn check_stops(&mut self) {
        self.record_attachments();
        for producer in 0..PRODUCER_COUNT {
            for node_index in 0..MEMBER_COUNT {
                let rules = [
                    (
                        self.lists_own_disconnect(node_index, producer),
                        "not hidden",
                    ),
                    (
                        self.vouches_after_disconnect(node_index, producer),
                        "not reported",
                    ),
                    (
                        self.holds_after_disconnect(node_index, producer),
                        "not expired",
                    ),
                ];
                if let Some((_, kind)) = rules.into_iter().find(|(is_broken, _)| *is_broken) {
                    self.report_violation(kind, format!("h{producer} at node {node_index}"));
                }
            }
        }
    }

    /// Whether a member lists an nsqd that has left it, although its own registry does not show the disconnect yet.
    fn lists_own_disconnect(&self, node_index: usize, producer: usize) -> bool {
        let node = &self.nodes[node_index];
        let (Some(closed_at), Some(db)) =
            (self.stops.closed_at[node_index][producer], &node.member.db)
        else {
            return false;
        };
        let id = &self.producers[producer];
        let recorded = db.recorded_attachment(node.member.id, id);
        if !node.is_up
            || node.is_paused
            || self.now < closed_at.max(node.resumed_at) + HIDE_TIMEOUT
            || recorded.is_none_or(|recorded| recorded.vacant)
        {
            return false;
        }
        let context = self.query_context_at(node_index);
        // A quorum may confirm reads although the member cannot commit.
        let pending = |scope| node.member.pending(scope, context, true);
        !pending(PendingScope::Nodes).disconnected.contains(id)
            || Name::all().filter(|name| name.is_topic()).any(|name| {
                let topic = name.topic_text();
                db.lists_topic(id, topic, context)
                    && !db.is_tombstoned(id, topic, context)
                    && !pending(PendingScope::Lookup(topic.into())).omits(id)
            })
    }

    /// Whether a member is present, and has not reported a disconnect that it saw a while ago.
    fn vouches_after_disconnect(&self, node_index: usize, producer: usize) -> bool {
        let node = &self.nodes[node_index];
        // A member that has just recovered, or just failed, needs a moment to report the end, or to be recorded as away.
        let changed_at = node
            .healthy_since
            .map(|since| since.max(node.calls_blocked_until));
        let since = self.stops.closed_at[node_index][producer].zip(changed_at);
        since.is_some_and(|(closed_at, changed_at)| {
            self.has_had_time_since(closed_at.max(changed_at))
        }) && self.is_present(node_index, producer)
    }

    /// Whether the registry keeps an nsqd for a member that has been unable to commit since the nsqd left another one.
    fn holds_after_disconnect(&self, node_index: usize, producer: usize) -> bool {
        let (Some((ended, committed_at)), Some(held)) = (
            self.checker.detached_at[producer],
            self.attachment(node_index, producer),
        ) else {
            return false;
        };
        // The sessions of the attachment have ended with their incarnation, some time before the next one's first batch.
        let next_start = self.start_after(self.nodes[node_index].member.id, held.incarnation);
        let until = next_start.map_or(self.now, |at| at.saturating_sub(AWAY_TIMEOUT_MS));
        // Another member vouches for the nsqd while it can commit, and for a moment afterwards.
        let recently = self.now.saturating_sub(UNLIST_TIMEOUT).max(ended)..self.now;
        let has_vouched = |other: usize| {
            self.stops.attached_at[other][producer] >= recently.start
                && self.stops.could_commit_during(other, recently.clone())
        };
        let holder = (self.nodes[node_index].member.id, held.incarnation);
        !self.stops.could_commit_during(node_index, ended..until)
            && self.stops.last_could_commit.get(&holder).is_none_or(|at| *at <= ended)
            && !(0..MEMBER_COUNT).any(has_vouched)
            // A new leader has to assume that a member was present for as long as the previous leader led.
            && self.leader_lost_at < ended
            && self.leader.as_ref().and_then(|leader| leader.outage_began_at) < Some(ended)
            && self.has_had_time_since(committed_at)
    }

    /// Whether one leader has worked for long enough since this time.
    fn has_had_time_since(&self, since: Time) -> bool {
        self.leader.as_ref().is_some_and(|leader| {
            let lags_until = self.nodes[leader.node_index].lags_until;
            since.max(self.leader_since).max(lags_until) + UNLIST_TIMEOUT < self.now
        })
    }
}
