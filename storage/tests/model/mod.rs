//! Models the registry's rules naively, with sets that are scanned in full.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use proptest::sample::select;
use raftlookupd_storage::event::{Event, MemberBatch, Proposal};
use raftlookupd_storage::registry::db::QueryContext;
use raftlookupd_storage::registry::values::MemberId;

use crate::registration_db::fixture::{self, batch_proposal, leader_proposal, producer};

pub const TOPICS: [&str; 3] = ["mails", "orders", "t#ephemeral"];
pub const CHANNELS: [&str; 3] = ["a", "b", "c#ephemeral"];
pub const MEMBERS: [MemberId; 3] = [1, 2, 3];
pub const HOSTS: [&str; 3] = ["h1", "h2", "h3"];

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

type Host = &'static str;
pub type Name = fixture::Name<'static>;

#[derive(Debug, Clone, Copy)]
pub enum Step {
    Attach(MemberId, Host),
    Claim(MemberId, Host, Name),
    Release(MemberId, Host, Name),
    Detach(MemberId, Host),
    Vacate(MemberId, Host),
    SetActive(MemberId, Host, bool),
    Create(Name),
    Delete(Name),
    Restart(MemberId),
    Away(MemberId),
    Expire(Host),
    ExpireName(Host, Name),
    Remove(MemberId),
}

pub fn steps() -> impl Strategy<Value = Vec<Step>> {
    let member = || select(MEMBERS.to_vec());
    let host = || select(HOSTS.to_vec());
    let topic = || select(TOPICS.to_vec());
    let channel = || select(CHANNELS.to_vec());
    let name = || (topic(), proptest::option::of(channel()));
    let step = prop_oneof![
        6 => (member(), host()).prop_map(|(m, h)| Step::Attach(m, h)),
        16 => (member(), host(), name()).prop_map(|(m, h, n)| Step::Claim(m, h, n)),
        9 => (member(), host(), name()).prop_map(|(m, h, n)| Step::Release(m, h, n)),
        4 => (member(), host()).prop_map(|(m, h)| Step::Detach(m, h)),
        2 => (member(), host()).prop_map(|(m, h)| Step::Vacate(m, h)),
        2 => (member(), host(), any::<bool>()).prop_map(|(m, h, a)| Step::SetActive(m, h, a)),
        2 => (topic(), channel().prop_map(Some)).prop_map(Step::Create),
        4 => name().prop_map(Step::Delete),
        4 => member().prop_map(Step::Restart),
        4 => member().prop_map(Step::Away),
        2 => host().prop_map(Step::Expire),
        2 => (host(), name()).prop_map(|(h, n)| Step::ExpireName(h, n)),
        1 => Just(Step::Remove(3)),
    ];
    proptest::collection::vec(step, 1..80)
}

/// Whether a name is this one, or a channel of it.
fn is_within((topic, channel): Name, outer: Name) -> bool {
    topic == outer.0 && (outer.1.is_none() || channel == outer.1)
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub struct Claim {
    name: Name,
    host: Host,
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
    pub listed: BTreeSet<Name>,
    pub claims: BTreeSet<Claim>,
    pub attachments: BTreeMap<(Host, MemberId), Attachment>,
    members: BTreeMap<MemberId, Member>,
    ended: BTreeMap<Host, u64>,
    released: BTreeMap<(Host, Name), u64>,
}

impl Model {
    /// Whether a host has members, all of which are away.
    pub fn is_stranded(&self, host: Host) -> bool {
        let members = self.members_of(host);
        !members.is_empty() && members.iter().all(|id| self.members[id].away.is_some())
    }

    /// Applies a step to the model. Returns the proposal for the registry.
    pub fn step(&mut self, step: Step) -> Option<Proposal> {
        self.now += STEP_INTERVAL_MS;
        let now = self.now;
        match step {
            Step::Attach(member, host) => self.batch(member, |model| {
                let attachment = Attachment {
                    incarnation: model.members[&member].incarnation,
                    active: true,
                    vacant: None,
                };
                model.attachments.insert((host, member), attachment);
                model.ended.remove(host);
                fixture::attach(host, now)
            }),
            Step::Claim(member, host, name) => self.batch(member, |model| {
                if model.attachments.contains_key(&(host, member)) {
                    for name in [(name.0, None), name] {
                        model.listed.insert(name);
                        model.released.remove(&(host, name));
                        model.claims.insert(Claim { name, host, member });
                    }
                }
                fixture::claim(host, name)
            }),
            Step::Release(member, host, name) => self.batch(member, |model| {
                model.release(host, member, name);
                fixture::release(host, name)
            }),
            Step::Detach(member, host) => self.batch(member, |model| {
                if model.attachments.contains_key(&(host, member)) {
                    let was_present = model.is_present(host, member);
                    model.end_attachment(host, member);
                    if was_present && !model.members_of(host).is_empty() {
                        model.ended.insert(host, now);
                    }
                }
                fixture::detach(host, now)
            }),
            Step::Vacate(member, host) => self.batch(member, |model| {
                if let Some(attachment) = model.attachments.get_mut(&(host, member)) {
                    attachment.vacant = Some(now);
                    model.ended.insert(host, now);
                }
                fixture::vacate(host, now)
            }),
            Step::SetActive(member, host, active) => self.batch(member, |model| {
                if let Some(attachment) = model.attachments.get_mut(&(host, member)) {
                    attachment.active = active;
                }
                fixture::set_active(host, active)
            }),
            Step::Create((topic, channel)) => self.batch(1, |model| {
                model.listed.extend([(topic, None), (topic, channel)]);
                fixture::create(topic, channel)
            }),
            Step::Delete((topic, channel)) => self.batch(1, |model| {
                model.delete((topic, channel));
                fixture::delete(topic, channel)
            }),
            Step::Restart(id) => {
                let member = self.members.entry(id).or_default();
                member.incarnation = member.incarnation.max(1) + 1;
                member.sequence = 0;
                None
            }
            Step::Away(id) => {
                let last_heard = now.saturating_sub(2 * STEP_INTERVAL_MS);
                if let Some(member) = self.members.get_mut(&id)
                    && !member.removed
                    && member.recorded_incarnation > 0
                {
                    member.away.get_or_insert(last_heard);
                }
                Some(leader_proposal(vec![fixture::away(id, last_heard, now)]))
            }
            Step::Expire(host) => {
                let ended = self.ended.get(host).copied().unwrap_or(0);
                for member in self.expirable_attachments(host) {
                    self.end_attachment(host, member);
                }
                Some(leader_proposal(vec![Event::Expire {
                    producer: producer(host),
                    ended: ended.into(),
                }]))
            }
            Step::ExpireName(host, name) => {
                let released = self.released.get(&(host, name)).copied().unwrap_or(0);
                for member in self.expirable_claims(host, name) {
                    self.drop_claim(host, member, name);
                }
                Some(leader_proposal(vec![Event::ExpireName {
                    producer: producer(host),
                    topic: name.0.into(),
                    channel: name.1.map(Into::into),
                    released,
                }]))
            }
            Step::Remove(id) => {
                let member = self.members.entry(id).or_default();
                (member.removed, member.away) = (true, None);
                for host in HOSTS {
                    self.end_attachment(host, id);
                }
                Some(leader_proposal(vec![Event::RemoveMember { member: id }]))
            }
        }
    }

    /// Proposes one event in a member's batch. Removed members propose nothing.
    fn batch(&mut self, id: MemberId, event: impl FnOnce(&mut Model) -> Event) -> Option<Proposal> {
        let now = self.now;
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
        Some(batch_proposal(MemberBatch {
            member: id,
            incarnation,
            sequence,
            at: now,
            events: vec![event(self)],
        }))
    }

    fn release(&mut self, host: Host, member: MemberId, name: Name) {
        self.drop_claim(host, member, name);
        let holders = self.holders(host, name);
        if holders.iter().all(|holder| !self.is_present(host, *holder)) {
            for holder in holders {
                self.drop_claim(host, holder, name);
            }
        }
        if !self.holders(host, name).is_empty() {
            self.released.insert((host, name), self.now);
        }
        // As in nsqlookupd, an ephemeral name is removed even if the session never claimed it.
        self.drop_ephemeral(name);
    }

    fn drop_claim(&mut self, host: Host, member: MemberId, name: Name) {
        self.drop_claims(|claim| {
            is_within(claim.name, name) && claim.host == host && claim.member == member
        });
    }

    fn end_attachment(&mut self, host: Host, member: MemberId) {
        self.attachments.remove(&(host, member));
        self.drop_claims(|claim| claim.host == host && claim.member == member);
        if self.members_of(host).is_empty() {
            self.ended.remove(host);
        }
    }

    fn drop_claims(&mut self, is_gone: impl Fn(&Claim) -> bool) {
        let gone = self.claims.iter().filter(|claim| is_gone(claim));
        let touched: Vec<Name> = gone.map(|claim| claim.name).collect();
        self.claims.retain(|claim| !is_gone(claim));
        for name in touched {
            self.drop_ephemeral(name);
        }
        self.prune_releases();
    }

    /// Removes an ephemeral name without claims; a topic with all its channels.
    fn drop_ephemeral(&mut self, name: Name) {
        let is_claimed = self.claims.iter().any(|claim| claim.name == name);
        if name.1.unwrap_or(name.0).ends_with("#ephemeral") && !is_claimed {
            self.delete(name);
        }
    }

    fn delete(&mut self, name: Name) {
        self.listed.retain(|listed| !is_within(*listed, name));
        self.claims.retain(|claim| !is_within(claim.name, name));
        self.prune_releases();
    }

    /// Forgets released names that no attachment claims any more.
    fn prune_releases(&mut self) {
        let claims = &self.claims;
        self.released
            .retain(|key, _| claims.iter().any(|claim| (claim.host, claim.name) == *key));
    }

    fn members_of(&self, host: Host) -> Vec<MemberId> {
        let is_attached = |member: &MemberId| self.attachments.contains_key(&(host, *member));
        MEMBERS.into_iter().filter(is_attached).collect()
    }

    fn holders(&self, host: Host, name: Name) -> Vec<MemberId> {
        let holds = |&member: &MemberId| self.claims.contains(&Claim { name, host, member });
        MEMBERS.into_iter().filter(holds).collect()
    }

    fn is_present(&self, host: Host, member: MemberId) -> bool {
        let attachment = &self.attachments[&(host, member)];
        let member = &self.members[&member];
        member.away.is_none()
            && member.recorded_incarnation == attachment.incarnation
            && attachment.vacant.is_none()
    }

    fn last_heard(&self, host: Host, id: MemberId) -> Option<u64> {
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

    /// Those of the members that were last known to be alive before `at`; none while one of them is present.
    fn silent_before(&self, host: Host, mut members: Vec<MemberId>, at: u64) -> Vec<MemberId> {
        if members.iter().any(|member| self.is_present(host, *member)) {
            return Vec::new();
        }
        members.retain(|member| {
            let heard = self.last_heard(host, *member);
            heard.is_some_and(|heard| at + CLOCK_SKEW_TOLERANCE_MS >= heard)
        });
        members
    }

    fn expirable_attachments(&self, host: Host) -> Vec<MemberId> {
        let silent = |at: &u64| self.silent_before(host, self.members_of(host), *at);
        self.ended.get(host).map(silent).unwrap_or_default()
    }

    fn expirable_claims(&self, host: Host, name: Name) -> Vec<MemberId> {
        let silent = |at: &u64| self.silent_before(host, self.holders(host, name), *at);
        let released = self.released.get(&(host, name));
        released.map(silent).unwrap_or_default()
    }

    pub fn expirable(&self) -> BTreeSet<Host> {
        let is_expirable = |host: &Host| !self.expirable_attachments(host).is_empty();
        HOSTS.into_iter().filter(is_expirable).collect()
    }

    pub fn expirable_names(&self) -> BTreeSet<(Host, Name)> {
        let released = self.released.keys().copied();
        released
            .filter(|&(host, name)| !self.expirable_claims(host, name).is_empty())
            .collect()
    }

    pub fn claims_of(&self, host: Host, member: MemberId) -> Vec<Name> {
        let of_both = |claim: &&Claim| claim.host == host && claim.member == member;
        let claims = self.claims.iter().filter(of_both);
        claims.map(|claim| claim.name).collect()
    }

    pub fn producers(&self, topic: &'static str) -> BTreeSet<Host> {
        self.claims
            .iter()
            .filter(|claim| claim.name == (topic, None))
            .filter(|claim| self.attachments[&(claim.host, claim.member)].active)
            .map(|claim| claim.host)
            .collect()
    }
}
