//! Models the registry's rules naively, with sets that are scanned in full.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use raftlookupd_storage::event::{Event, MemberBatch, Proposal};
use raftlookupd_storage::registry::db::QueryContext;
use raftlookupd_storage::registry::values::{MemberId, PeerInfo, ProducerId};

pub const TOPICS: [&str; 3] = ["mails", "orders", "t#ephemeral"];
pub const CHANNELS: [&str; 3] = ["a", "b", "c#ephemeral"];
const MEMBERS: [MemberId; 3] = [1, 2, 3];
const HOSTS: [&str; 3] = ["h1", "h2", "h3"];

/// Time between two steps.
const STEP_INTERVAL_MS: u64 = 1_000;

/// Time in which a restart is not noticed, and the tolerance for clock differences.
const UNNOTICED_RESTART_WINDOW_MS: u64 = 4_000;
const CLOCK_SKEW_TOLERANCE_MS: u64 = 500;

/// Members are never away for too long in these tests.
pub const CONTEXT: QueryContext = QueryContext {
    now: 0,
    tombstone_lifetime_ms: 45_000,
    away_timeout_ms: u64::MAX,
};

/// A step. Small numbers select names: (member, host, topic, channel).
#[derive(Debug, Clone)]
pub enum Step {
    Attach(usize, usize),
    Claim(usize, usize, usize, Option<usize>),
    Release(usize, usize, usize, Option<usize>),
    Detach(usize, usize),
    Vacate(usize, usize),
    SetActive(usize, usize, bool),
    CreateChannel(usize, usize),
    DeleteTopic(usize),
    DeleteChannel(usize, usize),
    Restart(usize),
    Away(usize),
    Expire(usize),
    ExpireName(usize, usize, Option<usize>),
    Remove(usize),
}

pub fn steps() -> impl Strategy<Value = Vec<Step>> {
    let (m, h, t, c) = (0..3usize, 0..3usize, 0..3usize, 0..3usize);
    let maybe = proptest::option::of(0..3usize);
    let name = (m.clone(), h.clone(), t.clone(), maybe.clone());
    let step = prop_oneof![
        6 => (m.clone(), h.clone()).prop_map(|(m, h)| Step::Attach(m, h)),
        16 => name.clone().prop_map(|(m, h, t, c)| Step::Claim(m, h, t, c)),
        9 => name.prop_map(|(m, h, t, c)| Step::Release(m, h, t, c)),
        4 => (m.clone(), h.clone()).prop_map(|(m, h)| Step::Detach(m, h)),
        2 => (m.clone(), h.clone()).prop_map(|(m, h)| Step::Vacate(m, h)),
        2 => (m.clone(), h.clone(), any::<bool>()).prop_map(|(m, h, a)| Step::SetActive(m, h, a)),
        2 => (t.clone(), c.clone()).prop_map(|(t, c)| Step::CreateChannel(t, c)),
        2 => t.clone().prop_map(Step::DeleteTopic),
        2 => (t.clone(), c).prop_map(|(t, c)| Step::DeleteChannel(t, c)),
        4 => m.clone().prop_map(Step::Restart),
        4 => m.clone().prop_map(Step::Away),
        2 => h.clone().prop_map(Step::Expire),
        2 => (h, t, maybe).prop_map(|(h, t, c)| Step::ExpireName(h, t, c)),
        1 => Just(Step::Remove(2)),
    ];
    proptest::collection::vec(step, 1..80)
}

pub fn producer(host: usize) -> ProducerId {
    ProducerId {
        broadcast_address: HOSTS[host].into(),
        tcp_port: 4150,
    }
}

/// Tombstones, which the model does not know.
pub fn tombstone(topic: usize, host: usize, at: u64) -> Proposal {
    Proposal {
        batches: Vec::new(),
        leader_events: vec![Event::Tombstone {
            topic: TOPICS[topic].into(),
            node: format!("{}:0", HOSTS[host]),
            at,
        }],
    }
}

type RegistrationKey = (String, Option<String>);

#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub struct Claim {
    topic: String,
    channel: Option<String>,
    host: usize,
    member: MemberId,
}

#[derive(Debug, Clone, Copy)]
pub struct Attachment {
    incarnation: u64,
    active: bool,
    /// When its last session ended, if it is kept.
    vacant: Option<u64>,
}

#[derive(Debug, Default)]
struct Member {
    /// The current incarnation of the process, which may not have proposed yet.
    incarnation: u64,
    sequence: u64,
    /// The newest incarnation that has proposed.
    recorded_incarnation: u64,
    /// When the member was last known to be alive, if it is away.
    away: Option<u64>,
    removed: bool,
    /// The incarnations, each with the time when its predecessor was last known to be alive.
    starts: Vec<(u64, u64)>,
}

#[derive(Default)]
pub struct Model {
    now: u64,
    listed: BTreeSet<RegistrationKey>,
    pub claims: BTreeSet<Claim>,
    pub attachments: BTreeMap<(usize, MemberId), Attachment>,
    members: BTreeMap<MemberId, Member>,
    ended: BTreeMap<usize, u64>,
    released: BTreeMap<(usize, String, Option<String>), u64>,
}

impl Model {
    /// Applies a step to the model. Returns the proposal for the registry.
    pub fn step(&mut self, step: &Step) -> Option<Proposal> {
        self.now += STEP_INTERVAL_MS;
        let topic = |t: &usize| TOPICS[*t].to_string();
        let channel = |c: &usize| CHANNELS[*c].to_string();
        match step {
            Step::Attach(m, host) => self.batch(*m, |model, member, incarnation| {
                let attachment = Attachment {
                    incarnation,
                    active: true,
                    vacant: None,
                };
                model.attachments.insert((*host, member), attachment);
                model.ended.remove(host);
                Event::Attach {
                    producer: producer(*host),
                    remote_address: "10.0.0.1:5000".into(),
                    info: PeerInfo::default(),
                    at: model.now,
                }
            }),
            Step::Claim(m, host, t, c) => self.batch(*m, |model, member, _| {
                let (topic, channel) = (topic(t), c.as_ref().map(channel));
                if model.attachments.contains_key(&(*host, member)) {
                    for name in BTreeSet::from([None, channel.clone()]) {
                        model.listed.insert((topic.clone(), name.clone()));
                        model.released.remove(&(*host, topic.clone(), name.clone()));
                        model.claims.insert(Claim {
                            topic: topic.clone(),
                            channel: name,
                            host: *host,
                            member,
                        });
                    }
                }
                Event::Claim {
                    producer: producer(*host),
                    topic,
                    channel,
                }
            }),
            Step::Release(m, host, t, c) => self.batch(*m, |model, member, _| {
                let (topic, channel) = (topic(t), c.as_ref().map(channel));
                model.release(*host, member, &topic, channel.as_deref());
                Event::Release {
                    producer: producer(*host),
                    topic,
                    channel,
                }
            }),
            Step::Detach(m, host) => self.batch(*m, |model, member, _| {
                if model.attachments.contains_key(&(*host, member)) {
                    let was_present = model.is_present(*host, member);
                    model.end_attachment(*host, member);
                    if was_present && model.members_of(*host).next().is_some() {
                        model.ended.insert(*host, model.now);
                    }
                }
                Event::Detach {
                    producer: producer(*host),
                    at: model.now,
                }
            }),
            Step::Vacate(m, host) => self.batch(*m, |model, member, _| {
                let now = model.now;
                if let Some(attachment) = model.attachments.get_mut(&(*host, member)) {
                    attachment.vacant = Some(now);
                    model.ended.insert(*host, now);
                }
                Event::Vacate {
                    producer: producer(*host),
                    at: now,
                }
            }),
            Step::SetActive(m, host, active) => self.batch(*m, |model, member, _| {
                if let Some(attachment) = model.attachments.get_mut(&(*host, member)) {
                    attachment.active = *active;
                }
                Event::SetActive {
                    producer: producer(*host),
                    active: *active,
                }
            }),
            Step::CreateChannel(t, c) => self.batch(0, |model, _, _| {
                let (topic, channel) = (topic(t), channel(c));
                model.listed.insert((topic.clone(), None));
                model.listed.insert((topic.clone(), Some(channel.clone())));
                Event::CreateChannel { topic, channel }
            }),
            Step::DeleteTopic(t) => self.batch(0, |model, _, _| {
                let topic = topic(t);
                model.delete(&topic);
                Event::DeleteTopic { topic }
            }),
            Step::DeleteChannel(t, c) => self.batch(0, |model, _, _| {
                let (topic, channel) = (topic(t), channel(c));
                model.listed.remove(&(topic.clone(), Some(channel.clone())));
                let other = |claim: &Claim| {
                    claim.topic != topic || claim.channel.as_deref() != Some(channel.as_str())
                };
                model.claims.retain(other);
                model.prune_releases();
                Event::DeleteChannel { topic, channel }
            }),
            Step::Restart(m) => {
                let member = self.members.entry(MEMBERS[*m]).or_default();
                member.incarnation = member.incarnation.max(1) + 1;
                member.sequence = 0;
                None
            }
            Step::Away(m) => {
                let (id, now) = (MEMBERS[*m], self.now);
                let last_heard = now.saturating_sub(2 * STEP_INTERVAL_MS);
                if let Some(member) = self.members.get_mut(&id)
                    && !member.removed
                    && member.recorded_incarnation > 0
                {
                    member.away.get_or_insert(last_heard);
                }
                leader_proposal(Event::Away {
                    member: id,
                    last_heard,
                    at: now,
                })
            }
            Step::Expire(host) => {
                let ended = self.ended.get(host).copied();
                if let Some(ended) = ended {
                    for member in self.expirable_attachments(*host, ended) {
                        self.end_attachment(*host, member);
                    }
                }
                leader_proposal(Event::Expire {
                    producer: producer(*host),
                    ended: ended.unwrap_or(0),
                })
            }
            Step::ExpireName(host, t, c) => {
                let (topic, channel) = (topic(t), c.as_ref().map(channel));
                let key = (*host, topic.clone(), channel.clone());
                let released = self.released.get(&key).copied();
                if let Some(released) = released {
                    for member in self.expirable_claims(&key, released) {
                        self.drop_claim(*host, member, &topic, channel.as_deref());
                    }
                }
                leader_proposal(Event::ExpireName {
                    producer: producer(*host),
                    topic,
                    channel,
                    released: released.unwrap_or(0),
                })
            }
            Step::Remove(m) => {
                let id = MEMBERS[*m];
                let member = self.members.entry(id).or_default();
                (member.removed, member.away) = (true, None);
                for host in 0..HOSTS.len() {
                    self.end_attachment(host, id);
                }
                leader_proposal(Event::RemoveMember { member: id })
            }
        }
    }

    /// Proposes one event in a member's batch. Removed members propose nothing.
    fn batch(
        &mut self,
        m: usize,
        event: impl FnOnce(&mut Model, MemberId, u64) -> Event,
    ) -> Option<Proposal> {
        let (id, now) = (MEMBERS[m], self.now);
        let has_attachments = self.attachments.keys().any(|(_, member)| *member == id);
        let member = self.members.entry(id).or_default();
        if member.removed {
            return None;
        }
        member.incarnation = member.incarnation.max(1);
        member.sequence += 1;
        let (incarnation, sequence) = (member.incarnation, member.sequence);
        if member.recorded_incarnation < incarnation && has_attachments {
            let last_heard = member
                .away
                .unwrap_or(now.saturating_sub(UNNOTICED_RESTART_WINDOW_MS));
            member.starts.push((incarnation, last_heard));
        }
        member.recorded_incarnation = incarnation;
        member.away = None;
        let event = event(self, id, incarnation);
        Some(Proposal {
            batches: vec![MemberBatch {
                member: id,
                incarnation,
                sequence,
                at: now,
                events: vec![event],
            }],
            leader_events: Vec::new(),
        })
    }

    fn release(&mut self, host: usize, member: MemberId, topic: &str, channel: Option<&str>) {
        self.drop_claim(host, member, topic, channel);
        let holders = self.holders(host, topic, channel);
        if holders.iter().all(|holder| !self.is_present(host, *holder)) {
            for holder in holders {
                self.drop_claim(host, holder, topic, channel);
            }
        }
        let key = (host, topic.to_string(), channel.map(String::from));
        if !self.holders(host, topic, channel).is_empty() {
            self.released.insert(key.clone(), self.now);
        }
        // As in nsqlookupd, an ephemeral name is removed even if the session never claimed it.
        self.drop_ephemeral(&BTreeSet::from([(key.1, key.2)]));
    }

    fn drop_claim(&mut self, host: usize, member: MemberId, topic: &str, channel: Option<&str>) {
        let released = |claim: &Claim| {
            let below = channel.is_none() || claim.channel.as_deref() == channel;
            claim.topic == topic && below && claim.host == host && claim.member == member
        };
        self.drop_claims(released);
    }

    fn end_attachment(&mut self, host: usize, member: MemberId) {
        self.attachments.remove(&(host, member));
        self.drop_claims(|claim| claim.host == host && claim.member == member);
        if self.members_of(host).next().is_none() {
            self.ended.remove(&host);
        }
    }

    fn drop_claims(&mut self, gone: impl Fn(&Claim) -> bool) {
        let touched: BTreeSet<RegistrationKey> = self
            .claims
            .iter()
            .filter(|claim| gone(claim))
            .map(|claim| (claim.topic.clone(), claim.channel.clone()))
            .collect();
        self.claims.retain(|claim| !gone(claim));
        self.drop_ephemeral(&touched);
        self.prune_releases();
    }

    /// Removes ephemeral names without claims, among the given ones; a topic with all its channels.
    fn drop_ephemeral(&mut self, touched: &BTreeSet<RegistrationKey>) {
        for (topic, channel) in touched {
            let name = channel.as_ref().unwrap_or(topic);
            let claimed = self
                .claims
                .iter()
                .any(|claim| claim.topic == *topic && claim.channel == *channel);
            if !name.ends_with("#ephemeral") || claimed {
                continue;
            }
            match channel {
                None => self.delete(topic),
                Some(_) => {
                    self.listed.remove(&(topic.clone(), channel.clone()));
                }
            }
        }
    }

    fn delete(&mut self, topic: &str) {
        self.listed.retain(|(name, _)| name != topic);
        self.claims.retain(|claim| claim.topic != topic);
        self.prune_releases();
    }

    /// Forgets released names that no attachment claims any more.
    fn prune_releases(&mut self) {
        let claims = &self.claims;
        self.released.retain(|(host, topic, channel), _| {
            claims.iter().any(|claim| {
                claim.host == *host && claim.topic == *topic && claim.channel == *channel
            })
        });
    }

    fn members_of(&self, host: usize) -> impl Iterator<Item = MemberId> {
        self.attachments
            .keys()
            .filter(move |(other, _)| *other == host)
            .map(|(_, member)| *member)
    }

    fn holders(&self, host: usize, topic: &str, channel: Option<&str>) -> Vec<MemberId> {
        let held = |claim: &&Claim| {
            claim.host == host && claim.topic == topic && claim.channel.as_deref() == channel
        };
        self.claims
            .iter()
            .filter(held)
            .map(|claim| claim.member)
            .collect()
    }

    fn is_present(&self, host: usize, member: MemberId) -> bool {
        let attachment = &self.attachments[&(host, member)];
        let member = &self.members[&member];
        member.away.is_none()
            && member.recorded_incarnation == attachment.incarnation
            && attachment.vacant.is_none()
    }

    fn last_heard(&self, host: usize, id: MemberId) -> Option<u64> {
        let attachment = &self.attachments[&(host, id)];
        let member = &self.members[&id];
        let heard = member
            .starts
            .iter()
            .find(|(incarnation, _)| *incarnation > attachment.incarnation)
            .map(|(_, heard)| *heard)
            .or(member.away);
        attachment.vacant.or(heard)
    }

    fn last_heard_before(&self, host: usize, member: MemberId, at: u64) -> bool {
        let heard = self.last_heard(host, member);
        heard.is_some_and(|heard| at + CLOCK_SKEW_TOLERANCE_MS >= heard)
    }

    fn expirable_attachments(&self, host: usize, ended: u64) -> Vec<MemberId> {
        let members: Vec<MemberId> = self.members_of(host).collect();
        if members.iter().any(|member| self.is_present(host, *member)) {
            return Vec::new();
        }
        let mut members = members;
        members.retain(|member| self.last_heard_before(host, *member, ended));
        members
    }

    fn expirable_claims(
        &self,
        (host, topic, channel): &(usize, String, Option<String>),
        released: u64,
    ) -> Vec<MemberId> {
        let mut holders = self.holders(*host, topic, channel.as_deref());
        if holders.iter().any(|member| self.is_present(*host, *member)) {
            return Vec::new();
        }
        holders.retain(|member| self.last_heard_before(*host, *member, released));
        holders
    }

    pub fn expirable(&self) -> BTreeSet<String> {
        self.ended
            .iter()
            .filter(|(host, ended)| !self.expirable_attachments(**host, **ended).is_empty())
            .map(|(host, _)| HOSTS[*host].to_string())
            .collect()
    }

    pub fn expirable_names(&self) -> BTreeSet<(String, String, Option<String>)> {
        self.released
            .iter()
            .filter(|(key, at)| !self.expirable_claims(key, **at).is_empty())
            .map(|((host, topic, channel), _)| {
                (HOSTS[*host].to_string(), topic.clone(), channel.clone())
            })
            .collect()
    }

    pub fn is_listed(&self, topic: &str, channel: Option<&str>) -> bool {
        self.listed
            .contains(&(topic.to_string(), channel.map(String::from)))
    }

    pub fn channel_count(&self) -> usize {
        self.listed
            .iter()
            .filter(|(_, channel)| channel.is_some())
            .count()
    }

    pub fn claims_of(&self, host: usize, member: MemberId) -> Vec<RegistrationKey> {
        let of_both = |claim: &&Claim| claim.host == host && claim.member == member;
        self.claims
            .iter()
            .filter(of_both)
            .map(|claim| (claim.topic.clone(), claim.channel.clone()))
            .collect()
    }

    pub fn producers(&self, topic: &str) -> BTreeSet<String> {
        let active = |host, member| self.attachments[&(host, member)].active;
        self.claims
            .iter()
            .filter(|claim| claim.topic == topic && claim.channel.is_none())
            .filter(|claim| active(claim.host, claim.member))
            .map(|claim| HOSTS[claim.host].to_string())
            .collect()
    }
}

fn leader_proposal(event: Event) -> Option<Proposal> {
    Some(Proposal {
        batches: Vec::new(),
        leader_events: vec![event],
    })
}
