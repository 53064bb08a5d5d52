//! Checks the properties after every entry, once a second, and at the end.

use std::collections::{BTreeMap, BTreeSet};

use raftlookupd_raft::storage::event::{Event, Proposal};
use raftlookupd_raft::storage::registry::db::Lifetimes;
use raftlookupd_raft::storage::registry::values::{MemberId, ProducerId};

use super::actions::{MEMBERS, NSQDS, STRANGERS};
use super::names::{COUNT, Name};
use super::wire::Connection;
use super::words::Said;
use super::world::{ConnectionId, NOON, TOMBSTONE, Time, World};
use crate::leader::GRACE;
use crate::member::Stage;

const PRODUCERS: usize = NSQDS + STRANGERS;

/// Time within which a member must have recorded its sessions' names.
const SETTLED: Time = 6_000;

/// Time within which a name that was unregistered at a present member must be removed.
const NAME_GONE: Time = 15_000;

/// Time within which an nsqd that has stopped must be unlisted.
const GONE: Time = 60_000;

/// The limit of events in ten seconds.
const FLOOD: usize = 1_000;

/// The state of the checks.
#[derive(Default)]
pub struct Watched {
    /// When another member's event may last have removed claims of a producer at a member.
    taken: [[Time; PRODUCERS]; MEMBERS],
    /// When the producer's last session at the member ended.
    ended: [[Time; PRODUCERS]; MEMBERS],
    /// When a session last ended because its member died.
    died: [[Time; PRODUCERS]; MEMBERS],
    /// When a session last started.
    opened: [[Time; PRODUCERS]; MEMBERS],
    /// The incarnation of the member that last received a PING of the producer.
    pinged: [[u64; PRODUCERS]; MEMBERS],
    /// When the end of the last session at a present member was committed, unless another one has
    /// started.
    detached: [Option<Time>; PRODUCERS],
    /// When a name was released at a present member, unless it was claimed again.
    released: BTreeMap<(usize, Name), Time>,
    /// For each member, its incarnations and when their first batches were committed.
    begun: BTreeMap<MemberId, Vec<(u64, Time)>>,
    /// Ephemeral names with claims.
    claimed: [bool; COUNT],
    /// Producers whose attachments an entry expires, with their members.
    expiring: Vec<(usize, u64, Vec<usize>)>,
    /// Producers whose inherited attachment an entry removes.
    given_up: Vec<usize>,
    /// When each producer last had a client or a session, counting only time with a leader.
    attended: [Time; PRODUCERS],
    /// When each member last could not commit, counting only time with a leader.
    unable: [Time; MEMBERS],
    /// Names that an entry may remove although the listed nsqd has not unregistered them.
    risked: Vec<(usize, Name)>,
    /// Names that were released because only an older session, which had not registered them, was left.
    old_words: BTreeSet<(usize, Name)>,
    events: usize,
    counted_until: Time,
    entries_at_rest: usize,
}

impl Watched {
    pub fn session_ended(&mut self, connection: &Connection, now: Time) {
        self.ended[connection.place][connection.producer] = now;
    }

    pub fn session_began(&mut self, connection: &Connection, now: Time) {
        self.opened[connection.place][connection.producer] = now;
    }

    pub fn session_pinged(&mut self, connection: &Connection, incarnation: u64) {
        self.pinged[connection.place][connection.producer] = incarnation;
    }

    /// Records that a member's process died with the producer's sessions.
    pub fn died(&mut self, place: usize, producer: usize, now: Time) {
        self.died[place][producer] = now;
    }

    /// Records the start of an incarnation, which inherits the recorded claims.
    pub fn begins(&mut self, place: usize, led_for: Time) {
        self.unable[place] = led_for;
    }

    /// Records that a new member replaces this one.
    pub fn replaced(&mut self, place: usize) {
        self.pinged[place] = [0; PRODUCERS];
        self.opened[place] = [0; PRODUCERS];
        self.taken[place] = [0; PRODUCERS];
        self.died[place] = [0; PRODUCERS];
    }
}

fn number_of(producer: &ProducerId) -> usize {
    let digits = producer.broadcast_address.trim_start_matches('h');
    digits.parse().expect("a producer of this world")
}

impl World {
    fn place_of(&self, member: MemberId) -> Option<usize> {
        self.nodes.iter().position(|node| node.member.id == member)
    }

    fn sessions_at(&self, place: usize, producer: usize) -> Vec<ConnectionId> {
        let of_it = |id: &ConnectionId| {
            let connection = &self.connections[*id];
            connection.place == place
                && connection.producer == producer
                && connection.session.is_some()
        };
        self.open.iter().copied().filter(of_it).collect()
    }

    /// Whether only one client identifies with this address.
    fn is_unique(&self, producer: usize) -> bool {
        let nsqds = self.nsqds.iter().filter(|nsqd| nsqd.producer == producer);
        let strangers = self
            .strangers
            .iter()
            .filter(|stranger| stranger.producer == producer);
        nsqds.count() + strangers.count() == 1
    }

    fn is_recorded(&self, place: usize, producer: usize, name: Name) -> bool {
        let (topic, channel) = (name.topic_text(), name.channel_text());
        let member = self.nodes[place].member.id;
        let producer = &self.producers[producer];
        self.log
            .registry
            .is_recorded(member, producer, topic, channel)
    }

    /// Whether the registry has an attachment at a present member.
    fn is_present(&self, place: usize, producer: usize) -> bool {
        let member = self.nodes[place].member.id;
        let recorded = self
            .log
            .registry
            .recorded(member, &self.producers[producer]);
        let row = self.log.registry.member(member);
        recorded.zip(row).is_some_and(|(recorded, row)| {
            row.away.is_none() && row.incarnation == recorded.incarnation && !recorded.vacant
        })
    }

    // Checks before and after each entry.

    pub fn before_commit(&mut self, entry: &Proposal) {
        for batch in &entry.batches {
            if !self.log.is_news(batch) {
                continue;
            }
            let known = self.log.registry.member(batch.member);
            if known.is_none_or(|row| row.incarnation < batch.incarnation) {
                let begun = self.watched.begun.entry(batch.member).or_default();
                begun.push((batch.incarnation, self.now));
            }
            self.watched.events += batch.events.len();
            let place = self.place_of(batch.member);
            for event in &batch.events {
                self.before_event(place, event, entry);
            }
        }
        self.watched.events += entry.own.len();
        for event in &entry.own {
            self.before_event(None, event, entry);
        }
    }

    fn before_event(&mut self, place: Option<usize>, event: &Event, entry: &Proposal) {
        match event {
            Event::Attach { producer, .. } => self.watched.detached[number_of(producer)] = None,
            Event::Claim {
                producer,
                topic,
                channel,
            } => {
                let producer = number_of(producer);
                let name = Name::find(topic, channel.as_deref());
                // Claiming a topic again does not change its channels.
                for below in name.topic().below().map(Name) {
                    self.watched.released.remove(&(producer, below));
                }
                if let Some(place) = place {
                    for session in self.sessions_at(place, producer) {
                        self.connections[session].words.is_recorded(name);
                    }
                }
            }
            Event::Release {
                producer,
                topic,
                channel,
            } => {
                let producer = number_of(producer);
                let name = Name::find(topic, channel.as_deref());
                self.others_word(place, producer);
                // The remaining older session may not have registered the newer ones' names.
                let left = place
                    .map(|place| self.sessions_at(place, producer))
                    .unwrap_or_default();
                let is_old = |id: &ConnectionId| !self.connections[*id].at_client;
                if left.iter().any(is_old) {
                    self.watched
                        .old_words
                        .extend(name.below().map(|name| (producer, Name(name))));
                } else {
                    self.risk(producer, name);
                }
                if place.is_some_and(|place| self.is_present(place, producer)) {
                    for below in name.below().map(Name) {
                        self.watched.released.insert((producer, below), self.now);
                    }
                }
            }
            Event::Detach { producer, at } => {
                let producer = number_of(producer);
                if place.is_some_and(|place| self.is_present(place, producer)) {
                    self.watched.detached[producer] = Some(at.saturating_sub(NOON));
                } else {
                    self.watched.given_up.push(producer);
                }
            }
            Event::Vacate { producer, at } => {
                self.watched.detached[number_of(producer)] = Some(at.saturating_sub(NOON));
            }
            Event::DeleteTopic { topic } => self.deleted(Name::find(topic, None)),
            Event::DeleteChannel { topic, channel } => {
                let listed = self.log.registry.channels(topic);
                let is_listed =
                    listed.is_some_and(|mut channels| channels.any(|listed| listed == channel));
                let (of_topic, of_channel) = (topic, channel);
                let mut others = entry.batches.iter().flat_map(|batch| &batch.events);
                let is_made = others.any(|event| match event {
                    Event::Claim { topic, channel, .. } => {
                        topic == of_topic && channel.as_ref() == Some(of_channel)
                    }
                    Event::CreateChannel { topic, channel } => {
                        topic == of_topic && channel == of_channel
                    }
                    _ => false,
                });
                if is_listed || is_made {
                    self.deleted(Name::find(topic, Some(channel)));
                }
            }
            Event::Away { member, .. } => {
                if let Some(place) = self.place_of(*member) {
                    for id in self.open.clone() {
                        if self.connections[id].place == place {
                            self.connections[id].words.retract();
                        }
                    }
                }
            }
            Event::Expire { producer, ended } => {
                let number = number_of(producer);
                self.others_word(None, number);
                let at = (0..MEMBERS)
                    .filter(|place| {
                        let member = self.nodes[*place].member.id;
                        self.log.registry.recorded(member, producer).is_some()
                    })
                    .collect();
                self.watched.expiring.push((number, ended - NOON, at));
            }
            Event::ExpireName {
                producer,
                topic,
                channel,
                ..
            } => {
                let producer = number_of(producer);
                self.others_word(None, producer);
                let name = Name::find(topic, channel.as_deref());
                if !self.watched.old_words.contains(&(producer, name)) {
                    self.risk(producer, name);
                }
            }
            _ => {}
        }
    }

    /// Records that an event of a member or of the leader also affects attachments at absent members.
    fn others_word(&mut self, place: Option<usize>, producer: usize) {
        for other in 0..MEMBERS {
            if Some(other) != place && !self.is_present(other, producer) {
                self.watched.taken[other][producer] = self.now;
            }
        }
    }

    /// Records that the entry must not remove a name, if the nsqd has had it for longer than the grace period and has
    /// not unregistered it.
    fn risk(&mut self, producer: usize, name: Name) {
        if !self.is_unique(producer) {
            return;
        }
        let Some(nsqd) = self.nsqds.iter().find(|nsqd| nsqd.producer == producer) else {
            return;
        };
        let led_for = self.led_for();
        let long = |since: Time| since.saturating_add(GRACE) < led_for;
        if !nsqd.alive || !long(nsqd.since_led) {
            return;
        }
        for name in name.below().map(Name) {
            let had = nsqd.had_since.get(&name).copied().unwrap_or_default();
            if nsqd.names.contains(&name) && long(had) && self.is_held(producer, name) {
                self.watched.risked.push((producer, name));
            }
        }
    }

    /// Whether a claim of the producer is recorded at any member.
    fn is_held(&self, producer: usize, name: Name) -> bool {
        (0..MEMBERS).any(|place| self.is_recorded(place, producer, name))
    }

    fn deleted(&mut self, name: Name) {
        for nsqd in &mut self.nsqds {
            for below in name.below().map(Name) {
                nsqd.had_since.insert(below, Time::MAX);
            }
        }
        for id in self.open.clone() {
            let connection = &mut self.connections[id];
            if connection.session.is_some() {
                connection.words.delete(name);
                connection.changed = self.now;
            }
        }
    }

    pub fn after_commit(&mut self, entry: &Proposal) {
        let batches = entry.batches.iter().flat_map(|batch| &batch.events);
        let mut events = batches.chain(&entry.own);
        let takes =
            events.any(|event| !matches!(event, Event::Claim { .. } | Event::Attach { .. }));
        if takes {
            self.check_promises();
            self.check_expired();
            self.check_given_up();
        }
        for (producer, name) in std::mem::take(&mut self.watched.risked) {
            if !self.is_held(producer, name) {
                self.violate("unlisted", format!("h{producer} {name}, never given up"));
            }
        }
        self.check_ephemeral(entry);
    }

    // Acknowledged registrations.

    /// Checks a REGISTER that is answered `OK`.
    pub fn promise(&mut self, connection: ConnectionId, name: Name) {
        let place = self.connections[connection].place;
        let producer = self.connections[connection].producer;
        let member = self.nodes[place].member.id;
        let row = self.log.registry.member(member);
        let is_away = row.is_some_and(|row| row.away.is_some());
        let recorded = self.is_recorded(place, producer, name);
        let is_lost = !self.connections[connection].at_client;
        let words = &mut self.connections[connection].words;
        words.confirm(name);
        if is_away || is_lost {
            words.retract();
        } else if !recorded && words.of(name).deleted {
            // Deleted between its commit and the response.
            words.was_deleted(name);
        } else if !recorded {
            self.violate(
                "acknowledged",
                format!("h{producer} {name} at m{} is not recorded", place + 1),
            );
        }
    }

    fn check_promises(&mut self) {
        let mut broken = None;
        for id in &self.open {
            let connection = &self.connections[*id];
            let place = connection.place;
            if !connection.at_client || !connection.at_server || connection.session.is_none() {
                continue;
            }
            let mut promised = connection.words.promised();
            let missing =
                promised.find(|name| !self.is_recorded(place, connection.producer, *name));
            if let Some(name) = missing {
                broken = Some((*id, connection.producer, name, place));
            }
        }
        if let Some((id, producer, name, place)) = broken {
            let text = format!(
                "h{producer} {name} at m{} is gone (connection {id})",
                place + 1
            );
            self.violate("acknowledged", text);
        }
    }

    /// Checks an UNREGISTER that is answered `OK`.
    pub fn check_withdrawn(&mut self, connection: ConnectionId, name: Name) {
        let place = self.connections[connection].place;
        let producer = self.connections[connection].producer;
        let sessions = self.sessions_at(place, producer);
        let is_wanted = |below: usize| {
            let mut sessions = sessions.iter();
            sessions.any(|id| self.connections[*id].words.of(Name(below)).said != Said::No)
        };
        let wanted = name.below().any(is_wanted);
        if !wanted && self.is_recorded(place, producer, name) {
            self.violate(
                "withdrawn",
                format!("h{producer} {name} at m{} is recorded", place + 1),
            );
        }
    }

    /// Checks that a running nsqd without faults reconnects within its grace period.
    fn check_expired(&mut self) {
        for (producer, ended, places) in std::mem::take(&mut self.watched.expiring) {
            let lost = places.iter().any(|place| {
                let member = self.nodes[*place].member.id;
                let recorded = self
                    .log
                    .registry
                    .recorded(member, &self.producers[producer]);
                recorded.is_none()
            });
            let nsqd = self.nsqds.iter().find(|nsqd| nsqd.producer == producer);
            let Some(nsqd) = nsqd.filter(|_| lost && self.is_unique(producer)) else {
                continue;
            };
            let was_disturbed = nsqd.disturbed > ended + 300;
            let reachable = nsqd.lookupds.iter().any(|place| {
                self.nodes[*place]
                    .healthy_since
                    .is_some_and(|since| since <= ended)
            });
            let outlives = |place: &usize| self.outlived(*place, producer, ended);
            if nsqd.alive && places.iter().any(outlives) {
                self.violate(
                    "expired",
                    format!("h{producer} lives, and had a session after {ended}"),
                );
            } else if nsqd.alive && nsqd.since < ended && !was_disturbed && reachable {
                self.violate(
                    "expired",
                    format!("h{producer} lives, its session ended at {ended}"),
                );
            }
        }
    }

    /// Whether a session of the producer at a member that is away was open long after this time,
    /// while the member was not away.
    fn outlived(&self, place: usize, producer: usize, ended: Time) -> bool {
        let node = &self.nodes[place];
        let predates_last_contact =
            |id: ConnectionId| self.connections[id].opened + 2_000 < node.last_contact;
        let last_open = if node.up {
            let mut sessions = self.sessions_at(place, producer).into_iter();
            if sessions.any(predates_last_contact) {
                node.last_contact
            } else {
                0
            }
        } else if self.watched.died[place][producer] == node.died {
            node.died.min(node.last_contact)
        } else {
            0
        };
        ended + 2_000 < last_open
    }

    /// Checks that a member only releases inherited attachments once the nsqd has had time to reconnect.
    fn check_given_up(&mut self) {
        for producer in std::mem::take(&mut self.watched.given_up) {
            let mut recorded = (0..MEMBERS).map(|place| {
                let member = self.nodes[place].member.id;
                let registry = &self.log.registry;
                registry.recorded(member, &self.producers[producer])
            });
            let nsqd = self.nsqds.iter().find(|nsqd| nsqd.producer == producer);
            let Some(nsqd) = nsqd.filter(|_| self.is_unique(producer)) else {
                continue;
            };
            let long = |since: Time| since + GRACE < self.now;
            let reachable = nsqd.lookupds.iter().any(|place| {
                let node = &self.nodes[*place];
                node.healthy_since.is_some_and(long) && long(node.impaired_until())
            });
            let lives = nsqd.alive && long(nsqd.since) && long(nsqd.disturbed);
            if lives && reachable && recorded.all(|known| known.is_none()) {
                self.violate("given up", format!("h{producer} lives"));
            }
        }
    }

    fn check_ephemeral(&mut self, entry: &Proposal) {
        let mut batches = entry.batches.iter().flat_map(|batch| &batch.events);
        let created = batches.any(|event| {
            matches!(
                event,
                Event::CreateTopic { .. } | Event::CreateChannel { .. }
            )
        });
        for name in Name::all().filter(|name| name.is_ephemeral()) {
            let channels = self.log.registry.channels(name.topic_text());
            let is_listed = channels.is_some_and(|mut channels| {
                let channel = name.channel_text();
                channel.is_none_or(|channel| channels.any(|listed| listed == channel))
            });
            let is_claimed = is_listed && self.is_claimed(name);
            let was_claimed = std::mem::replace(&mut self.watched.claimed[name.0], is_claimed);
            if was_claimed && is_listed && !is_claimed && !created {
                self.violate("ephemeral", format!("{name} has no claims and is listed"));
            }
        }
    }

    /// Whether any member, even a removed one, has a claim of the name.
    fn is_claimed(&self, name: Name) -> bool {
        let (topic, channel) = (name.topic_text(), name.channel_text());
        let registry = &self.log.registry;
        (1..=self.last_member).any(|member| {
            let mut producers = self.producers.iter();
            producers.any(|producer| registry.is_recorded(member, producer, topic, channel))
        })
    }

    // Checks that run once a second.

    pub fn check(&mut self) {
        if self.now >= self.watched.counted_until {
            self.watched.counted_until = self.now + 10_000;
            if self.watched.events > FLOOD {
                let events = self.watched.events;
                self.violate("flood", format!("{events} events in ten seconds"));
            }
            self.watched.events = 0;
        }
        self.note_attendance();
        if !(self.now / 1000).is_multiple_of(3) {
            return;
        }
        self.check_pending();
        for place in 0..MEMBERS {
            if self.is_settled(place) {
                for producer in 0..PRODUCERS {
                    self.check_recorded(place, producer, SETTLED);
                }
            }
        }
        for producer in 0..PRODUCERS {
            if self.is_unique(producer) {
                self.check_gone(producer);
                self.check_unattended(producer);
            }
        }
    }

    /// Whether the member has had enough time to record its sessions' names.
    fn is_settled(&self, place: usize) -> bool {
        let node = &self.nodes[place];
        let healthy = node
            .healthy_since
            .is_some_and(|since| since + SETTLED <= self.now);
        let begun = self
            .watched
            .begun
            .get(&node.member.id)
            .and_then(|begun| begun.last());
        let live = begun.is_some_and(|(incarnation, at)| {
            *incarnation == node.member.incarnation && at + SETTLED <= self.now
        });
        let leads_late = self
            .leading
            .as_ref()
            .is_some_and(|led| self.nodes[led.by].lags_until + SETTLED > self.now);
        healthy
            && live
            && !leads_late
            && node.member.stage == Stage::Live
            && node.lags_until.max(node.impaired_until()) + SETTLED <= self.now
            && self.led_since + SETTLED <= self.now
    }

    /// Checks that the recorded names are those wanted.
    fn check_recorded(&mut self, place: usize, producer: usize, settled: Time) {
        let node = &self.nodes[place];
        let (member, incarnation) = (node.member.id, node.member.incarnation);
        let sessions: Vec<&Connection> = self
            .sessions_at(place, producer)
            .iter()
            .map(|id| &self.connections[*id])
            .collect();
        let changed = sessions
            .iter()
            .map(|session| session.changed)
            .max()
            .max(Some(self.watched.ended[place][producer]));
        if changed.is_some_and(|at| at + settled > self.now) {
            return;
        }
        let recorded = self
            .log
            .registry
            .recorded(member, &self.producers[producer]);
        let who = format!("h{producer} at m{}", place + 1);
        let opened = self.watched.opened[place][producer];
        let inherits = self.watched.pinged[place][producer] != incarnation
            && self.now < opened + self.weather.timeout + settled;
        // An nsqd that has reconnected may not have registered everything yet.
        let newest = sessions.iter().max_by_key(|session| session.session);
        let protected = newest.map_or(inherits, |newest| !newest.pinged);

        if sessions.is_empty() {
            let Some(recorded) = recorded else {
                return;
            };
            let begun = self.watched.begun.get(&member);
            let mut later = begun.into_iter().flatten();
            let next = later.find(|(number, _)| *number > recorded.incarnation);
            if !protected
                && next.is_none_or(|(_, at)| at + self.weather.timeout + settled <= self.now)
            {
                self.violate("ghost", format!("{who} has no session"));
            }
            return;
        }
        let excused = |heard: Option<Time>| {
            let taken = self.watched.taken[place][producer];
            let known = taken.max(node.healthy_since.unwrap_or(self.now));
            taken > 0
                && heard.is_none_or(|heard| heard <= known + 1_000 || heard + settled > self.now)
        };
        let heard = sessions.iter().map(|session| session.heard).max();
        let attached = recorded.is_some_and(|known| known.incarnation == incarnation);
        if !attached {
            if !excused(heard) {
                self.violate("missing", format!("{who} has a session"));
            }
            return;
        }
        let silence = self.now - heard.unwrap_or(self.now);
        let at_limit =
            silence + settled > self.weather.timeout && silence < self.weather.timeout + settled;
        let active = recorded.is_some_and(|known| known.active);
        if !at_limit && active != (silence <= self.weather.timeout) {
            self.violate("activity", format!("{who} is silent for {silence} ms"));
            return;
        }
        let mut wrong = None;
        for name in Name::all() {
            let says = sessions.iter().map(|session| session.words.of(name).said);
            let said = says.max().unwrap_or_default();
            let recorded = self.is_recorded(place, producer, name);
            let speakers = sessions
                .iter()
                .filter(|session| session.words.of(name).said == Said::Yes);
            let heard = speakers.map(|session| session.heard).max();
            match (said, recorded) {
                (Said::Yes, false) if !excused(heard) => wrong = Some(("missing", name)),
                (Said::No, true) if !protected => wrong = Some(("ghost", name)),
                _ => {}
            }
        }
        if let Some((kind, name)) = wrong {
            self.violate(kind, format!("{who}: {name}"));
        }
    }

    /// Records which producers have a client or a session, and which members cannot commit.
    fn note_attendance(&mut self) {
        let led_for = self.led_for();
        for place in 0..MEMBERS {
            let node = &self.nodes[place];
            let is_late = node.lags_until.max(node.impaired_until()) > self.now;
            if node.healthy_since.is_none() || is_late || node.member.stage != Stage::Live {
                self.watched.unable[place] = led_for;
            }
        }
        for producer in 0..PRODUCERS {
            let mut nsqds = self.nsqds.iter();
            let mut strangers = self.strangers.iter();
            let lives = nsqds.any(|nsqd| nsqd.alive && nsqd.producer == producer)
                || strangers.any(|one| one.connection.is_some() && one.producer == producer);
            let has_session = |place: usize| {
                let ended = self.watched.ended[place][producer];
                ended + 1_000 >= self.now || !self.sessions_at(place, producer).is_empty()
            };
            if lives || (0..MEMBERS).any(has_session) {
                self.watched.attended[producer] = led_for;
            }
        }
    }

    /// Checks that an nsqd that has stopped is unlisted within a minute, except at members that are away.
    fn check_unattended(&mut self, producer: usize) {
        let is_held = |place: &usize| {
            let member = self.nodes[*place].member.id;
            let registry = &self.log.registry;
            let is_away = registry
                .member(member)
                .is_some_and(|row| row.away.is_some());
            !is_away
                && registry
                    .recorded(member, &self.producers[producer])
                    .is_some()
        };
        let holders: Vec<usize> = (0..MEMBERS).filter(is_held).collect();
        let unable = holders
            .iter()
            .map(|place| self.watched.unable[*place])
            .max();
        let since = unable.map(|unable| unable.max(self.watched.attended[producer]));
        if since.is_some_and(|since| since + GONE < self.led_for()) {
            let holders: Vec<usize> = holders.iter().map(|place| place + 1).collect();
            self.violate(
                "unattended",
                format!("h{producer} has stopped, held by {holders:?}"),
            );
        }
    }

    /// Checks that names withdrawn at every present member are removed in time.
    fn check_gone(&mut self, producer: usize) {
        let led = |since: Time| self.led_since < since;
        let leads_late = self
            .leading
            .as_ref()
            .is_none_or(|led| self.nodes[led.by].lags_until + SETTLED > self.now);
        if leads_late {
            return;
        }
        let sessions: Vec<Vec<ConnectionId>> = (0..MEMBERS)
            .map(|place| self.sessions_at(place, producer))
            .collect();
        let mut stays = None;
        for place in 0..MEMBERS {
            let member = self.nodes[place].member.id;
            let died = self.watched.died[place][producer];
            let recorded = self
                .log
                .registry
                .recorded(member, &self.producers[producer]);
            if recorded.is_none()
                || self.is_present(place, producer)
                || !sessions[place].is_empty()
                || !led(died)
            {
                continue;
            }
            let row = self.log.registry.member(member);
            if let Some(away) = row.and_then(|row| row.away)
                && sessions.iter().all(Vec::is_empty)
                && let Some(ended) = self.watched.detached[producer]
                && away.last_heard <= NOON + ended
                && led(ended)
                && ended + GRACE + SETTLED < self.now
            {
                stays = Some(format!(
                    "h{producer} at m{} has ended at {ended}",
                    place + 1
                ));
            }
            for name in Name::all() {
                let Some(released) = self.watched.released.get(&(producer, name)).copied() else {
                    continue;
                };
                let ended = self.watched.ended.iter().map(|ended| ended[producer]).max();
                let released_or_ended = released.max(ended.unwrap_or_default());
                let wanted = sessions
                    .iter()
                    .flatten()
                    .any(|id| self.connections[*id].words.of(name).said != Said::No);
                let holds = |place: usize| {
                    self.is_present(place, producer) && self.is_recorded(place, producer, name)
                };
                let wanted = wanted || (0..MEMBERS).any(holds);
                if !wanted
                    && died <= released
                    && released_or_ended + NAME_GONE < self.now
                    && self.is_recorded(place, producer, name)
                {
                    let place = place + 1;
                    stays = Some(format!(
                        "h{producer} {name} at m{place}, given up at {released}"
                    ));
                }
            }
        }
        if let Some(text) = stays {
            self.violate("stays", text);
        }
    }

    // Checks at the end, when nothing changes any more.

    pub fn check_rest(&mut self) {
        for place in 0..MEMBERS {
            let node = &self.nodes[place];
            let name = format!("m{}", place + 1);
            if !node.member.is_idle() {
                self.violate("restless", format!("{name} has something to propose"));
                return;
            }
            if node.member.applied != self.log.len() {
                self.violate("restless", format!("{name} has not applied all"));
                return;
            }
            let counts = node.member.owner.counts(node.member.db.as_ref());
            let silent = self.open.iter().any(|id| {
                let connection = &self.connections[*id];
                connection.place == place && connection.heard + self.weather.timeout < self.now
            });
            // Removed claims of a silent session wait for its next PING.
            let undecided = counts.undecided_bytes > 0 && !silent;
            let is_overdue = node.member.owner.has_overdue();
            if undecided || is_overdue || counts.inherited > 0 || counts.repairs > 0 {
                self.violate("restless", format!("{name}: {counts:?}"));
                return;
            }
            let open = self
                .open
                .iter()
                .filter(|id| {
                    let connection = &self.connections[**id];
                    connection.place == place && connection.session.is_some()
                })
                .count();
            if open != counts.sessions {
                self.violate("restless", format!("{name}: {counts:?}, {open} are open"));
                return;
            }
            for producer in 0..PRODUCERS {
                self.check_recorded(place, producer, 1_500);
            }
        }
        self.check_listed();
        self.watched.entries_at_rest = self.log.len();
    }

    /// Checks that a producer is listed for a topic if and only if one of its open sessions has
    /// registered it.
    fn check_listed(&mut self) {
        let lifetimes = Lifetimes {
            now: NOON + self.now,
            tombstone: TOMBSTONE,
            away: self.weather.timeout,
        };
        for producer in 0..PRODUCERS {
            let mut sessions = Vec::new();
            for place in 0..MEMBERS {
                let here = self.sessions_at(place, producer);
                let heard = here.iter().map(|id| self.connections[*id].heard).max();
                if heard.is_some_and(|heard| heard + self.weather.timeout + 1_500 >= self.now) {
                    sessions.extend(here);
                }
            }
            for name in Name::all().filter(|name| name.is_topic()) {
                let says = sessions
                    .iter()
                    .map(|id| self.connections[*id].words.of(name).said);
                let said = says.max().unwrap_or_default();
                let listed = self
                    .log
                    .registry
                    .producers(name.topic_text(), lifetimes)
                    .is_some_and(|mut listed| {
                        listed.any(|view| *view.id == *self.producers[producer])
                    });
                if said != Said::Maybe && listed != (said == Said::Yes) {
                    let text = format!("h{producer} {name}: said {said:?}, listed {listed}");
                    self.violate("listed", text);
                    return;
                }
            }
        }
    }

    /// Checks that the log does not grow without changes.
    pub fn check_quiet(&mut self) {
        let entries = self.log.len() - self.watched.entries_at_rest;
        if entries > 0 {
            self.violate("flood", format!("{entries} entries at rest"));
        }
    }
}
