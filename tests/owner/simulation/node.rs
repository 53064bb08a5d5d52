//! Simulates the members: their processes, and the shells around their owners.

use std::collections::BTreeMap;
use std::rc::Rc;

use raftlookupd::nsqd::owner::{CloseReason, CommandReply, Effect, SessionId, Ticket, Verdict};
use raftlookupd_raft::owner::{Departed, GracePeriod, Room};
use raftlookupd_raft::storage::event::Proposal;
use raftlookupd_raft::storage::registry::db::RegistrationDb;
use raftlookupd_raft::storage::registry::values::MemberId;

use super::actions::Weather;
use super::pending::Excuses;
use super::random::Random;
use super::world::{ConnectionId, Time, What, World, trace};
use crate::log::reloaded;
use crate::member::{Member, Stage};

/// Interval between two ticks.
const TICK: Time = 1_000;

/// Time until a member notices that it has lost its leader.
const UNNOTICED: Time = 600;

/// Number of applied entries after which a member writes its registry to disk.
const WRITTEN_AFTER: usize = 40;

pub struct Node {
    pub member: Member,
    pub up: bool,
    pub cut: bool,
    pub paused: bool,
    /// Number of process starts.
    pub start: u32,
    pub lags_until: Time,
    /// Until when its batches are lost.
    pub stuck_until: Time,
    /// Until when it accepts only removals.
    pub read_only_until: Time,
    /// The time of a planned restart, and its duration.
    pub restarts_at: Option<(Time, Time)>,
    /// How far its clock is behind.
    pub late: Time,
    /// A session that ended at or before this time is past its grace period, according to this member's last report.
    pub returned_by: u64,
    grace: GracePeriod,
    /// Events to process after a pause.
    pub held: Vec<What>,
    pub sessions: BTreeMap<SessionId, ConnectionId>,
    pub tickets: BTreeMap<Ticket, Held>,
    /// Commands that wait until this log index is applied.
    pub barriers: Vec<(usize, Ticket)>,
    /// Since when the member has reached a leader and applied entries without delay; `None` if it does not.
    pub healthy_since: Option<Time>,
    pub last_contact: Time,
    /// The end of its last pause.
    pub resumed: Time,
    /// When its process last died.
    pub died: Time,
    pub luck: Random,
    pub excuses: Excuses,
    disk: (RegistrationDb, usize),
    /// The disconnects that are stored on disk, because they are not committed yet.
    departed: Departed,
    incarnation: u64,
    proposes: bool,
}

/// A waiting command.
#[derive(Debug, Clone, Copy)]
pub struct Held {
    pub connection: ConnectionId,
    /// The number of the command on its connection; `None` for the end of a session.
    pub number: Option<u32>,
    pub until: Time,
}

impl Node {
    pub fn new(weather: Weather, place: usize) -> Self {
        let mut luck = Random::new(weather.seed, 10 + place as u64);
        Node {
            member: Member::new(place as MemberId + 1, 0, weather.settings()),
            up: false,
            cut: false,
            paused: false,
            start: 0,
            lags_until: 0,
            stuck_until: 0,
            read_only_until: 0,
            restarts_at: None,
            late: luck.between(0, 200),
            returned_by: 0,
            grace: GracePeriod::default(),
            held: Vec::new(),
            sessions: BTreeMap::new(),
            tickets: BTreeMap::new(),
            barriers: Vec::new(),
            healthy_since: None,
            last_contact: 0,
            resumed: 0,
            died: 0,
            luck,
            excuses: Excuses::default(),
            disk: (RegistrationDb::new(), 0),
            departed: Departed::new(),
            incarnation: 0,
            proposes: false,
        }
    }

    /// Returns until when the member may fail to commit a registration although it reaches the leader.
    pub fn impaired_until(&self) -> Time {
        self.stuck_until.max(self.read_only_until)
    }

    pub fn is_reachable(&self) -> bool {
        self.up && !self.cut && !self.paused
    }
}

impl World {
    pub fn process(&self, place: usize) -> (usize, u32) {
        (place, self.nodes[place].start)
    }

    // Starts, stops and faults.

    pub fn start(&mut self, place: usize) {
        let node = &mut self.nodes[place];
        if node.up {
            return;
        }
        node.up = true;
        node.start += 1;
        node.grace = GracePeriod::default();
        node.incarnation = node.incarnation.max(node.member.incarnation) + 1;
        let (id, incarnation) = (node.member.id, node.incarnation);
        node.member = Member::new(id, incarnation, self.weather.settings());
        node.member.owner.restore_disconnects(node.departed.clone());
        trace!(
            self,
            "m{} starts as incarnation {incarnation} of {id}",
            place + 1
        );
        self.watched.begins(place, self.led_for());
        let load_takes = self.nodes[place].luck.between(20, 300);
        let tick = self.nodes[place].luck.between(1, TICK);
        let process = self.process(place);
        self.after(load_takes, What::Load(process));
        self.after(tick, What::Tick(process));
    }

    pub fn load(&mut self, place: usize) {
        let now = self.time_at(place);
        let node = &mut self.nodes[place];
        let (db, applied) = &node.disk;
        node.member.load(now, reloaded(db), *applied);
        let process = self.process(place);
        self.carry_out(place);
        self.after(1, What::Apply(process, 0));
        self.after(1, What::CaughtUp(process));
    }

    /// Kills the process, and restarts it after this time.
    pub fn crash(&mut self, place: usize, again: Option<Time>) {
        if let Some(again) = again {
            self.after(again, What::Start(place));
        }
        let node = &mut self.nodes[place];
        if !node.up {
            return;
        }
        if let Some(db) = &node.member.db
            && node.luck.percent(50)
        {
            node.disk = (reloaded(db), node.member.applied);
        }
        node.up = false;
        node.paused = false;
        node.died = self.now;
        node.held.clear();
        node.tickets.clear();
        node.barriers.clear();
        node.proposes = false;
        let sessions = std::mem::take(&mut node.sessions);
        let lost: Vec<ConnectionId> = sessions.into_values().collect();
        for connection in lost {
            let producer = self.connections[connection].producer;
            self.watched.died(place, producer, self.now);
            self.lose_server_side(connection);
        }
        let at_it = |connection: &ConnectionId| self.connections[*connection].place == place;
        let others: Vec<ConnectionId> = self.open.iter().copied().filter(at_it).collect();
        for connection in others {
            self.lose_server_side(connection);
        }
        self.watch_leader();
    }

    /// Stops the process gracefully. Nothing is detached.
    pub fn terminate(&mut self, place: usize, again: Time) {
        let stuck = self.nodes[place].stuck_until > self.now;
        if self.nodes[place].up
            && !stuck
            && self.reaches_leader(place)
            && let Some(flight) = &self.nodes[place].member.flight
        {
            let late = Proposal {
                batches: vec![flight.batch.clone()],
                own: Vec::new(),
            };
            let time = self.luck.between(0, 300);
            self.after(time, What::CommitLate(Rc::new(late)));
        }
        self.crash(place, Some(again));
    }

    pub fn cut(&mut self, place: usize, time: Time) {
        self.nodes[place].cut = true;
        self.watch_leader();
        self.after(time, What::Reachable(place));
    }

    pub fn reachable_again(&mut self, place: usize) {
        self.nodes[place].cut = false;
        let process = self.process(place);
        self.after(1, What::Apply(process, self.log.len()));
        self.watch_leader();
    }

    pub fn pause(&mut self, place: usize, time: Time) {
        if self.nodes[place].up && !self.nodes[place].paused {
            self.nodes[place].paused = true;
            self.watch_leader();
            self.after(time, What::Resume(place));
        }
    }

    pub fn resume(&mut self, place: usize) {
        let node = &mut self.nodes[place];
        if !std::mem::take(&mut node.paused) {
            return;
        }
        node.resumed = self.now;
        for what in std::mem::take(&mut node.held) {
            self.after(0, what);
        }
        let process = self.process(place);
        self.after(1, What::Apply(process, self.log.len()));
        self.watch_leader();
    }

    /// Removes the member, and adds a new one with an empty disk in its place.
    pub fn replace(&mut self, place: usize, time: Time) {
        let others_work =
            (0..self.nodes.len()).all(|other| other == place || self.nodes[other].is_reachable());
        if !others_work || self.leading.is_none() || self.membership.len() < 3 {
            return;
        }
        let removed = self.nodes[place].member.id;
        self.membership.remove(&removed);
        self.crash(place, None);
        self.last_member += 1;
        let node = &mut self.nodes[place];
        node.member.id = self.last_member;
        node.member.incarnation = 0;
        node.incarnation = 0;
        node.disk = (RegistrationDb::new(), 0);
        node.departed.clear();
        node.cut = false;
        self.membership.insert(self.last_member);
        self.watched.replaced(place);
        self.watch_leader();
        self.after(time, What::Start(place));
    }

    // Background tasks.

    pub fn tick(&mut self, place: usize) {
        let now = self.time_at(place);
        if let Some((at, down)) = self.nodes[place].restarts_at
            && at <= self.now
        {
            self.nodes[place].restarts_at = None;
            self.crash(place, Some(down));
            return;
        }
        let has_quorum = self.reaches_leader(place);
        let node = &mut self.nodes[place];
        let grace = node.grace.check(now.monotonic, has_quorum);
        if let Some(grace) = grace {
            node.returned_by = now.cluster - grace.as_millis() as u64;
        }
        let member = &mut node.member;
        if member.is_recorded_away() {
            member.present = true;
        }
        // The member measures its free space regularly, and wakes the batcher when there is enough again.
        member.woken |= (self.now.saturating_sub(TICK)..=self.now).contains(&node.read_only_until);
        member.owner.tick(now, member.db.as_ref(), has_quorum);
        node.departed = member.owner.pending_disconnects();
        self.carry_out(place);
        let process = self.process(place);
        self.after(TICK, What::Tick(process));
    }

    /// Completes the batcher's barriers.
    pub fn caught_up(&mut self, place: usize) {
        let process = self.process(place);
        let member = &self.nodes[place].member;
        if !matches!(member.stage, Stage::Late | Stage::Behind) {
            return;
        }
        if self.reaches_leader(place) && member.applied >= self.log.len() {
            self.nodes[place].member.has_caught_up();
            self.propose(place);
        }
        if matches!(self.nodes[place].member.stage, Stage::Late | Stage::Behind) {
            self.after(30, What::CaughtUp(process));
        }
    }

    pub fn propose(&mut self, place: usize) {
        let now = self.time_at(place);
        let room = Room {
            removals_only: self.nodes[place].read_only_until > self.now,
            ..self.room
        };
        let node = &mut self.nodes[place];
        node.proposes = false;
        if let Some(batch) = node.member.propose(now, room) {
            let (incarnation, sequence) = (batch.incarnation, batch.sequence);
            trace!(
                self,
                "m{} proposes {incarnation}.{sequence}: {}",
                place + 1,
                crate::text::events(
                    &self.nodes[place]
                        .member
                        .flight
                        .as_ref()
                        .expect("in flight")
                        .batch
                        .events
                )
            );
            let process = self.process(place);
            let way = self.nodes[place].luck.between(1, 10);
            self.after(way, What::Deliver(process));
        }
        self.carry_out(place);
    }

    pub fn apply(&mut self, place: usize, until: usize) {
        if !self.nodes[place].is_reachable() || self.nodes[place].member.db.is_none() {
            return;
        }
        let now = self.time_at(place);
        let until = match until {
            0 => self.log.len(),
            until => until,
        };
        if until.saturating_sub(self.nodes[place].member.applied) > self.purged {
            self.install_snapshot(place);
            return;
        }
        while self.nodes[place].member.applied < until {
            let member = &mut self.nodes[place].member;
            let entry = self.log.entry(member.applied);
            member.apply(now, &entry);
            let applied = member.applied;
            self.note_excuses(place, &entry);
            if applied.is_multiple_of(WRITTEN_AFTER) {
                self.write(place);
            }
            let hash = self.nodes[place]
                .member
                .db
                .as_ref()
                .map(|db| db.state_hash());
            if hash != Some(self.log.hash_at(applied)) {
                self.violate("diverged", format!("m{} at entry {applied}", place + 1));
            }
        }
        let applied = self.nodes[place].member.applied;
        let node = &mut self.nodes[place];
        let mut passed = Vec::new();
        node.barriers.retain(|(index, ticket)| {
            let passes = *index <= applied;
            passed.extend(passes.then_some(*ticket));
            !passes
        });
        self.carry_out(place);
        for ticket in passed {
            self.confirm(place, ticket);
        }
    }

    fn write(&mut self, place: usize) {
        let node = &mut self.nodes[place];
        if let Some(db) = &node.member.db {
            node.disk = (reloaded(db), node.member.applied);
        }
    }

    fn install_snapshot(&mut self, place: usize) {
        trace!(self, "m{} installs a snapshot", place + 1);
        self.watched.begins(place, self.led_for());
        let now = self.time_at(place);
        for connection in self.nodes[place].sessions.values() {
            let producer = self.connections[*connection].producer;
            self.watched.died(place, producer, self.now);
        }
        let db = reloaded(&self.log.registry);
        let applied = self.log.len();
        self.nodes[place].member.install(now, db, applied);
        self.nodes[place].barriers.clear();
        self.write(place);
        self.carry_out(place);
        let process = self.process(place);
        self.after(1, What::CaughtUp(process));
    }

    // The shell around the owner.

    /// Whether a command may be committed.
    pub fn can_commit(&self, place: usize) -> bool {
        let node = &self.nodes[place];
        node.member.db.is_none()
            || self.reaches_leader(place)
            || self.now - node.last_contact < UNNOTICED
    }

    /// Applies the owner's effects, and wakes the batcher.
    pub fn carry_out(&mut self, place: usize) {
        let effects = self.nodes[place].member.owner.take_effects();
        for effect in effects {
            match effect {
                Effect::Reply(ticket, Verdict::NeedsBarrier) => self.begin_barrier(place, ticket),
                Effect::Reply(ticket, verdict) => {
                    if let Some(held) = self.nodes[place].tickets.remove(&ticket) {
                        self.answer(held, verdict);
                    }
                }
                Effect::Close(session, reason) => self.close_session(place, session, reason),
                Effect::DuplicateSessions { .. }
                | Effect::ActivityChanged(..)
                | Effect::Abandoned(_) => {}
            }
        }
        let node = &mut self.nodes[place];
        node.member.woken |= node.member.owner.has_work();
        let repairs = node.member.owner.counts(None).repairs;
        if repairs > 0 {
            self.violate("repaired", format!("m{}", place + 1));
        }
        let node = &mut self.nodes[place];
        let can = node.member.flight.is_none()
            && match node.member.stage {
                Stage::Fence => true,
                Stage::Live => node.member.woken || node.member.present,
                _ => false,
            };
        if can && !node.proposes {
            node.proposes = true;
            let process = self.process(place);
            self.after(0, What::Propose(process));
        }
    }

    fn close_session(&mut self, place: usize, session: SessionId, reason: CloseReason) {
        let Some(connection) = self.nodes[place].sessions.remove(&session) else {
            return;
        };
        trace!(
            self,
            "m{} closes connection {connection}: {reason:?}",
            place + 1
        );
        if matches!(
            reason,
            CloseReason::TooMuchUndecided | CloseReason::MostUndecided
        ) {
            self.violate("closed", format!("{reason:?} with so little"));
        }
        let now = self.time_at(place);
        let mut dropped = Vec::new();
        self.nodes[place].tickets.retain(|ticket, held| {
            let of_it = held.connection == connection && held.number.is_some();
            dropped.extend(of_it.then_some(*ticket));
            !of_it
        });
        for ticket in dropped {
            self.nodes[place].member.owner.expire(now, ticket);
        }
        let can_commit = self.can_commit(place);
        self.nodes[place]
            .member
            .owner
            .close(now, session, can_commit);
        self.lose_server_side(connection);
    }

    /// Continues a command according to the owner's reply.
    pub fn follow(&mut self, place: usize, held: Held, reply: CommandReply) {
        match reply {
            CommandReply::Now(verdict) => {
                self.answer(held, verdict);
            }
            CommandReply::Wait(ticket, patience)
            | CommandReply::WaitForBarrier(ticket, patience) => {
                let patience = patience.as_millis() as Time;
                let until = self.now + patience;
                self.nodes[place]
                    .tickets
                    .insert(ticket, Held { until, ..held });
                let process = self.process(place);
                self.after(patience, What::Expire(process, ticket));
                if matches!(reply, CommandReply::WaitForBarrier(..)) {
                    self.begin_barrier(place, ticket);
                }
            }
        }
    }

    fn begin_barrier(&mut self, place: usize, ticket: Ticket) {
        let process = self.process(place);
        let way = self.nodes[place].luck.between(1, 8);
        self.after(way, What::Barrier(process, ticket));
    }

    pub fn barrier(&mut self, place: usize, ticket: Ticket) {
        if !self.nodes[place].tickets.contains_key(&ticket) {
            return;
        }
        if !self.reaches_leader(place) {
            let process = self.process(place);
            self.after(20, What::Barrier(process, ticket));
            return;
        }
        let index = self.log.len();
        if self.nodes[place].member.applied >= index {
            self.confirm(place, ticket);
        } else {
            self.nodes[place].barriers.push((index, ticket));
        }
    }

    fn confirm(&mut self, place: usize, ticket: Ticket) {
        let Some(held) = self.nodes[place].tickets.remove(&ticket) else {
            return;
        };
        let now = self.time_at(place);
        let member = &mut self.nodes[place].member;
        let Some(db) = &member.db else {
            return;
        };
        let reply = member.owner.confirm(now, ticket, db);
        self.carry_out(place);
        self.follow(place, held, reply);
    }

    pub fn expire(&mut self, place: usize, ticket: Ticket) {
        let Some(held) = self.nodes[place].tickets.remove(&ticket) else {
            return;
        };
        if held.until > self.now {
            self.nodes[place].tickets.insert(ticket, held);
            return;
        }
        let now = self.time_at(place);
        let verdict = self.nodes[place].member.owner.expire(now, ticket);
        self.carry_out(place);
        self.answer(held, verdict);
    }
}
