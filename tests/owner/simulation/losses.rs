//! Checks that no durable topic or channel goes that no nsqd or client has deleted.
//!
//! An entry can remove such a name by accident: with an ephemeral topic that no nsqd has unregistered, or with a member's
//! deletion that a creation has overtaken. The name must then be created again, unless all members that knew of it have
//! started over.

use std::collections::BTreeSet;

use raftlookupd_storage::event::{Event, Proposal};
use raftlookupd_storage::registry::values::MemberId;

use super::checks::{SETTLE_TIMEOUT, producer_index};
use super::names::{NAME_COUNT, Name};
use super::world::{ConnectionId, Time, World};

/// A member, with an incarnation of it.
type Keeper = (MemberId, u64);

#[derive(Default)]
pub struct Losses {
    was_listed: [bool; NAME_COUNT],
    /// The time of the last entry before which each name was listed.
    listed_at: [Time; NAME_COUNT],
    /// Whether a client has created the name, and nobody has deleted or unregistered it since.
    is_requested: [bool; NAME_COUNT],
    /// For a name that was removed by accident, the members that have to create it again.
    keepers: [Vec<Keeper>; NAME_COUNT],
    /// The UNREGISTERs of ephemeral topics that may still take effect, each with its node and its producer.
    unregisters: BTreeSet<(Name, usize, usize)>,
    /// The members that have released an ephemeral topic for a producer which still holds it elsewhere.
    releases: BTreeSet<(Name, usize, Keeper)>,
}

/// Who has asked for an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Requester {
    Client,
    /// The member, because of a deletion on an nsqd.
    Nsqd,
    /// The member, for any other reason.
    Member,
}

/// The events of a batch, each with who has asked for it.
pub fn with_requesters(events: &[Event]) -> impl Iterator<Item = (Requester, &Event)> {
    let previous = std::iter::once(None).chain(events.iter().map(Some));
    let requesters = previous.map(|event| match event {
        Some(Event::RequestedBy { client }) if client.nsqd().is_some() => Requester::Nsqd,
        Some(Event::RequestedBy { client }) if !client.is_member() => Requester::Client,
        _ => Requester::Member,
    });
    requesters.zip(events)
}

pub fn deleted_name(event: &Event) -> Option<Name> {
    match event {
        Event::DeleteTopic { topic } => Some(Name::find(topic, None)),
        Event::DeleteChannel { topic, channel } => Some(Name::find(topic, Some(channel))),
        _ => None,
    }
}

pub fn created_name(event: &Event) -> Option<Name> {
    match event {
        Event::CreateTopic { topic } => Some(Name::find(topic, None)),
        Event::CreateChannel { topic, channel } => Some(Name::find(topic, Some(channel))),
        _ => None,
    }
}

/// The name that an event claims, creates, pins or declares.
pub fn used_name(event: &Event) -> Option<Name> {
    event
        .used_name()
        .map(|(topic, channel)| Name::find(topic, channel))
}

impl World {
    /// Records what an entry is about to justify. Returns the names that it may remove for good.
    pub fn expect_losses(&mut self, entry: &Proposal) -> Vec<Name> {
        let losses = &mut self.checker.losses;
        let (mut justified, mut requested) = (Vec::new(), Vec::new());
        let batches = entry.batches.iter().filter(|batch| self.log.is_new(batch));
        let events = batches.flat_map(|batch| {
            let keeper = Some((batch.member, batch.incarnation));
            with_requesters(&batch.events).map(move |(requester, event)| (keeper, requester, event))
        });
        let leader_events = entry.leader_events.iter();
        for (keeper, requester, event) in
            events.chain(leader_events.map(|event| (None, Requester::Member, event)))
        {
            // A pin creates nothing.
            if requester == Requester::Client && !matches!(event, Event::Pin { .. }) {
                requested.extend(used_name(event));
            }
            if let (
                Event::Release {
                    producer,
                    topic,
                    channel,
                },
                Some(keeper),
            ) = (event, keeper)
            {
                let name = Name::find(topic, channel.as_deref());
                losses.is_requested[name.0] = false;
                if name.is_topic() && name.is_ephemeral() {
                    losses
                        .releases
                        .insert((name, producer_index(producer), keeper));
                }
            } else if let Some(name) =
                deleted_name(event).filter(|_| requester == Requester::Client)
            {
                justified.extend(name.with_channels().map(Name));
                losses.is_requested[name.with_channels()].fill(false);
                losses.keepers[name.with_channels()].fill(Vec::new());
            } else if let Some(name) = deleted_name(event) {
                // `member_deletions` has checked the member's reason when it proposed this.
                for below in name.with_channels() {
                    justified.push(Name(below));
                    losses.keepers[below] =
                        Vec::from_iter(keeper.filter(|_| losses.is_requested[below]));
                }
            } else if let Some(name) =
                created_name(event).filter(|_| requester == Requester::Client)
            {
                losses.is_requested[name.0] = !name.is_ephemeral();
            }
        }
        // A request that was in flight when a deletion began may take effect after it.
        requested
            .into_iter()
            .for_each(|name| self.record_creation(name));
        justified
    }

    /// Checks the names that an entry has removed.
    pub fn check_losses(&mut self, justified: &[Name]) {
        for name in Name::all().filter(|name| !name.is_ephemeral()) {
            let is_listed = self.is_listed(name);
            let was_listed =
                std::mem::replace(&mut self.checker.losses.was_listed[name.0], is_listed);
            if was_listed {
                self.checker.losses.listed_at[name.0] = self.now;
            }
            if !was_listed || is_listed || justified.contains(&name) {
                continue;
            }
            if !name.topic().is_ephemeral() {
                return self
                    .report_violation("lost", format!("{name:?}, which nobody has deleted"));
            }
            self.checker.losses.keepers[name.0] = self.keepers_of(name.topic());
        }
        let mut releases = std::mem::take(&mut self.checker.losses.releases);
        releases.retain(|(topic, producer, _)| self.is_held(*producer, *topic));
        self.checker.losses.releases = releases;
    }

    /// The members that have to keep the channels of an ephemeral topic that has just ended.
    fn keepers_of(&self, topic: Name) -> Vec<Keeper> {
        let losses = &self.checker.losses;
        if losses.unregisters.iter().any(|(name, ..)| *name == topic) {
            return Vec::new();
        }
        // Only the member that has proposed a release knows that the nsqd has merely returned without the topic.
        let releases = losses.releases.iter().filter(|(name, ..)| *name == topic);
        match Vec::from_iter(releases.map(|(.., keeper)| *keeper)) {
            keepers if keepers.is_empty() => self.incarnations().collect(),
            keepers => keepers,
        }
    }

    /// Handles an UNREGISTER, which may end an ephemeral topic, also before its channels are created again.
    pub fn expect_loss_by_unregister(&mut self, connection: ConnectionId, name: Name) {
        let (session, losses) = (&self.connections[connection], &mut self.checker.losses);
        if name.is_topic() && name.is_ephemeral() {
            losses
                .unregisters
                .insert((name, session.node_index, session.producer));
            losses.keepers[name.with_channels()].fill(Vec::new());
            losses.is_requested[name.with_channels()].fill(false);
        }
    }

    /// An UNREGISTER justifies nothing more once it is committed, and no member has the nsqd's claim.
    pub fn forget_settled_unregisters(&mut self) {
        let mut unregisters = std::mem::take(&mut self.checker.losses.unregisters);
        unregisters.retain(|(topic, node_index, producer)| {
            let node = &self.nodes[*node_index];
            // A member also has nothing to do while the release waits for an entry that it has yet to apply.
            let is_done = node.member.is_idle() && node.member.applied == self.log.len();
            !node.is_up || !is_done || self.is_held(*producer, *topic)
        });
        self.checker.losses.unregisters = unregisters;
    }

    /// Checks that a name which was removed by accident is back once one of its keepers has had the time to create it.
    pub fn check_losses_are_undone(&mut self) {
        let losses = &self.checker.losses;
        let settled = (0..self.nodes.len()).filter(|index| self.is_settled(*index));
        let members = settled
            .map(|index| &self.nodes[index])
            .filter(|node| node.is_up);
        let able = Vec::from_iter(members.map(|node| (node.member.id, node.member.incarnation)));
        let is_owed = |name: &Name| {
            losses.listed_at[name.0] + SETTLE_TIMEOUT < self.now
                && !self.is_listed(*name)
                && able
                    .iter()
                    .any(|keeper| losses.keepers[name.0].contains(keeper))
        };
        if let Some(name) = Name::all().find(is_owed) {
            self.report_violation("lost", format!("{name:?} was not created again"));
        }
    }

    fn incarnations(&self) -> impl Iterator<Item = Keeper> {
        let running = self.nodes.iter().filter(|node| node.is_up);
        running.map(|node| (node.member.id, node.member.incarnation))
    }
}
