//! Simulates nsqds, their publishers and consumers, and everything around the repairs of three members.
//!
//! A consumer subscribes to [`FIRST_CHANNEL`] as soon as any member lists an nsqd for a topic. The rules that must hold at
//! every moment are checked here, where a member acts.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use raftlookupd_raft::storage::registry::values::{PeerInfo, ProducerId, is_ephemeral};
use raftlookupd_test_kit::random::Random;
use serde_json::json;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use crate::metrics::Metrics;
use crate::nsqd::client::NsqdError;
use crate::nsqd::client::channels::TopicRequests;
use crate::nsqd::client::stats::TopicStats;
use crate::nsqd::owner::SessionId;
use crate::nsqd::repair::ChannelRepair;
use crate::nsqd::repair::environment::{Environment, NoChannelList};
use crate::nsqd::repair::scheduler::{FoundGaps, Need, PauseNote, Target};

pub(super) const MEMBERS: usize = 3;
pub(super) const MAX_VISITS: usize = 8;
pub(super) const FIRST_CHANNEL: &str = "billing";

const TICK_INTERVAL: Duration = Duration::from_millis(20);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// For each topic, its channels and whether each of them is declared.
pub(super) type Registry = BTreeMap<String, BTreeMap<String, bool>>;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Fault {
    #[default]
    None,
    Hangs,
    RefusesCreations,
    /// A pause arrives two seconds after its timeout.
    DelaysPauses,
    /// The first creation works, and later ones hang.
    HangsHalfway,
    /// Every response arrives just before its timeout.
    IsSlow,
    /// It stops accepting connections right before a pause.
    RefusesPauses,
}

#[derive(Debug, Default)]
pub(super) struct Topic {
    pub(super) accepted: u64,
    waiting: u64,
    pub(super) is_paused: bool,
    /// The messages that each channel has got.
    pub(super) channels: BTreeMap<String, u64>,
}

#[derive(Default)]
pub(super) struct Nsqd {
    pub(super) topics: BTreeMap<String, Topic>,
    pub(super) fault: Fault,
    /// The requests of members, such as `pause orders`.
    pub(super) requests: Vec<String>,
    sessions: [Option<SessionId>; MEMBERS],
    commands: VecDeque<Command>,
}

struct Command {
    is_register: bool,
    topic: String,
    channel: Option<String>,
}

#[derive(Default)]
pub(super) struct Member {
    process: Option<(Arc<ChannelRepair<SimulatedEnvironment>>, JoinHandle<()>)>,
    loads_at: Option<Instant>,
    /// Its copy of the registry, while it is cut off.
    pub(super) old_registry: Option<Registry>,
    /// What its owner has: for each nsqd and topic, the registered channels.
    pub(super) claims: BTreeMap<(usize, String), BTreeSet<String>>,
    pub(super) notes: Vec<PauseNote>,
    pub(super) has_hung_disk: bool,
    pub(super) has_full_disk: bool,
}

pub(super) struct State {
    pub(super) registry: Registry,
    pub(super) nsqds: Vec<Nsqd>,
    pub(super) members: [Member; MEMBERS],
    pub(super) has_consumers: bool,
    sessions: Vec<usize>,
    random: Random,
}

#[derive(Clone)]
pub(super) struct World(Arc<Mutex<State>>);

impl World {
    /// Starts the members, with a registry such as `orders/billing! orders/audit`, where `!` means declared.
    pub(super) fn start(seed: u64, names: &str) -> World {
        let mut registry = Registry::new();
        for name in names.split_whitespace() {
            let (topic, channel) = name.split_once('/').unwrap();
            let channels = registry.entry(topic.into()).or_default();
            channels.insert(channel.trim_end_matches('!').into(), channel.ends_with('!'));
        }
        let state = State {
            registry,
            nsqds: Vec::new(),
            members: Default::default(),
            has_consumers: true,
            sessions: Vec::new(),
            random: Random::new(seed, 0),
        };
        let world = World(Arc::new(Mutex::new(state)));
        (0..MEMBERS).for_each(|member| world.start_member(member, Duration::ZERO));
        world
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    pub(super) fn repair(&self, member: usize) -> Option<Arc<ChannelRepair<SimulatedEnvironment>>> {
        self.state().members[member]
            .process
            .as_ref()
            .map(|(repair, _)| repair.clone())
    }

    pub(super) fn start_member(&self, member: usize, load_time: Duration) {
        let seed = self.state().random.between(0, 1_000);
        let environment = SimulatedEnvironment {
            world: self.clone(),
            member,
        };
        let repair = ChannelRepair::new(environment, MAX_VISITS, seed, Arc::new(Metrics::new()));
        let notes = self.state().members[member].notes.clone();
        repair.restore_pauses(notes);
        let task = tokio::spawn(repair.clone().run());
        let member = &mut self.state().members[member];
        member.process = Some((repair, task));
        member.loads_at = Some(Instant::now() + load_time);
    }

    pub(super) fn kill_member(&self, member: usize) {
        let mut state = self.state();
        if let Some((_, task)) = state.members[member].process.take() {
            task.abort();
        }
        state.members[member].claims.clear();
        state
            .nsqds
            .iter_mut()
            .for_each(|nsqd| nsqd.sessions[member] = None);
    }

    pub(super) fn add_nsqd(&self, fault: Fault) -> usize {
        let nsqds = &mut self.state().nsqds;
        nsqds.push(Nsqd {
            fault,
            ..Nsqd::default()
        });
        nsqds.len() - 1
    }

    /// Connects an nsqd to each running member at which it has no session, and registers all that it has.
    pub(super) fn connect(&self, nsqd: usize) {
        (0..MEMBERS).for_each(|member| self.connect_to(nsqd, member));
    }

    pub(super) fn connect_to(&self, nsqd: usize, member: usize) {
        let Some(repair) = self.repair(member) else {
            return;
        };
        let mut state = self.state();
        if state.nsqds[nsqd].sessions[member].is_some() {
            return;
        }
        let session = SessionId(state.sessions.len() as u64);
        state.sessions.push(nsqd);
        state.nsqds[nsqd].sessions[member] = Some(session);
        let mut names = Vec::new();
        for (name, topic) in &state.nsqds[nsqd].topics {
            names.extend(topic.channels.is_empty().then(|| (name.clone(), None)));
            names.extend(
                topic
                    .channels
                    .keys()
                    .map(|channel| (name.clone(), Some(channel.clone()))),
            );
        }
        drop(state);
        repair.open(
            session,
            Target::new(&producer_id(nsqd), &PeerInfo::default(), "127.0.0.1:1"),
        );
        for (topic, channel) in names {
            self.send(
                nsqd,
                member,
                &Command {
                    is_register: true,
                    topic,
                    channel,
                },
            );
        }
    }

    pub(super) fn disconnect(&self, nsqd: usize, member: usize) {
        let session = self.state().nsqds[nsqd].sessions[member].take();
        if let Some((session, repair)) = session.zip(self.repair(member)) {
            repair.close(session);
        }
        self.state().members[member]
            .claims
            .retain(|(holder, _), _| *holder != nsqd);
    }

    fn send(&self, nsqd: usize, member: usize, command: &Command) {
        let session = self.state().nsqds[nsqd].sessions[member];
        let Some((session, repair)) = session.zip(self.repair(member)) else {
            return;
        };
        let Command { topic, channel, .. } = command;
        if command.is_register {
            if !repair.withholds(session, topic, channel.as_deref()) {
                repair
                    .environment
                    .register(session, topic, channel.as_deref());
            }
            return;
        }
        repair.unregister(session, topic, channel.as_deref());
        let claims = &mut self.state().members[member].claims;
        let key = (nsqd, topic.clone());
        match channel {
            Some(channel) => drop(
                claims
                    .get_mut(&key)
                    .map(|channels| channels.remove(channel)),
            ),
            None => drop(claims.remove(&key)),
        }
    }

    /// Lets the nsqds, publishers and consumers work.
    pub(super) async fn run_for(&self, millis: u64) {
        let end = Instant::now() + Duration::from_millis(millis);
        while Instant::now() < end {
            let count = self.state().nsqds.len();
            for nsqd in 0..count {
                let commands = std::mem::take(&mut self.state().nsqds[nsqd].commands);
                for command in commands {
                    (0..MEMBERS).for_each(|member| self.send(nsqd, member, &command));
                }
            }
            self.state().publish_and_consume();
            for (repair, task) in self
                .state()
                .members
                .iter()
                .flat_map(|member| &member.process)
            {
                assert!(!task.is_finished(), "a member has broken a rule");
                assert!(repair.scheduler.lock().counts().visits <= MAX_VISITS);
            }
            sleep(TICK_INTERVAL).await;
        }
    }
}

impl State {
    fn publish_and_consume(&mut self) {
        for topic in self
            .nsqds
            .iter_mut()
            .flat_map(|nsqd| nsqd.topics.values_mut())
        {
            topic.accepted += 1;
            topic.waiting += 1;
            topic.deliver();
        }
        let listed = self.members.iter().flat_map(|member| member.claims.keys());
        for (nsqd, topic) in listed.filter(|_| self.has_consumers) {
            self.nsqds[*nsqd].create_channel(topic, FIRST_CHANNEL);
        }
    }

    pub(super) fn is_listed(&self, member: usize, nsqd: usize, topic: &str) -> bool {
        self.members[member]
            .claims
            .contains_key(&(nsqd, topic.into()))
    }

    pub(super) fn delete_from_registry(&mut self, topic: &str, channel: &str) {
        self.registry
            .entry(topic.into())
            .or_default()
            .remove(channel);
        let claims = self
            .members
            .iter_mut()
            .flat_map(|member| &mut member.claims);
        for (_, channels) in claims.filter(|((_, name), _)| name == topic) {
            channels.remove(channel);
        }
    }

    /// What a member believes; `None` until it has loaded.
    fn registry_at(&self, member: usize) -> Option<&Registry> {
        let member = &self.members[member];
        (member.loads_at <= Some(Instant::now()))
            .then(|| member.old_registry.as_ref().unwrap_or(&self.registry))
    }

    fn latency(&mut self) -> Duration {
        Duration::from_millis(self.random.between(1, 30))
    }
}

impl Topic {
    fn deliver(&mut self) {
        if !self.is_paused && !self.channels.is_empty() {
            let messages = std::mem::take(&mut self.waiting);
            self.channels
                .values_mut()
                .for_each(|count| *count += messages);
        }
    }
}

impl Nsqd {
    /// Creates a topic with these channels at once, as nsqd does if it can ask its lookupds.
    pub(super) fn create_topic(&mut self, topic: &str, channels: &[&str]) {
        self.topics.entry(topic.into()).or_default();
        self.notify(true, topic, None);
        channels
            .iter()
            .for_each(|channel| self.create_channel(topic, channel));
    }

    pub(super) fn create_channel(&mut self, name: &str, channel: &str) {
        if let Some(topic) = self.topics.get_mut(name)
            && !topic.channels.contains_key(channel)
        {
            topic.channels.insert(channel.into(), 0);
            topic.deliver();
            self.notify(true, name, Some(channel));
        }
    }

    pub(super) fn delete(&mut self, topic: &str, channel: Option<&str>) {
        match channel {
            Some(channel) => drop(
                self.topics
                    .get_mut(topic)
                    .map(|topic| topic.channels.remove(channel)),
            ),
            None => drop(self.topics.remove(topic)),
        }
        self.notify(false, topic, channel);
    }

    pub(super) fn channels(&self, topic: &str) -> Vec<&str> {
        self.topics[topic]
            .channels
            .keys()
            .map(String::as_str)
            .collect()
    }

    fn notify(&mut self, is_register: bool, topic: &str, channel: Option<&str>) {
        self.commands.push_back(Command {
            is_register,
            topic: topic.into(),
            channel: channel.map(String::from),
        });
    }

    fn set_paused(&mut self, topic: &str, is_paused: bool) -> Result<(), NsqdError> {
        let topic = self.topics.get_mut(topic).ok_or(NsqdError::NotFound)?;
        topic.is_paused = is_paused;
        topic.deliver();
        Ok(())
    }
}

fn producer_id(nsqd: usize) -> ProducerId {
    ProducerId {
        broadcast_address: "nsqd".into(),
        tcp_port: nsqd as i64,
    }
}

#[derive(Clone)]
pub(super) struct SimulatedEnvironment {
    world: World,
    member: usize,
}

impl SimulatedEnvironment {
    /// Whether a channel is declared; `None` if it is not listed.
    fn find(&self, topic: &str, channel: &str) -> Option<bool> {
        self.world
            .state()
            .registry_at(self.member)?
            .get(topic)?
            .get(channel)
            .copied()
    }
}

impl Environment for SimulatedEnvironment {
    type Client = SimulatedClient;

    fn need_for_channels(&self, session: SessionId, topic: &str) -> Need {
        let state = self.world.state();
        match state.registry_at(self.member) {
            _ if state.is_listed(self.member, state.sessions[session.0 as usize], topic) => {
                Need::None
            }
            None => Need::Unknown,
            Some(registry)
                if registry
                    .get(topic)
                    .is_some_and(|channels| !channels.is_empty()) =>
            {
                Need::Channels
            }
            Some(_) => Need::None,
        }
    }

    fn register(&self, session: SessionId, topic: &str, channel: Option<&str>) {
        let mut state = self.world.state();
        let key = (state.sessions[session.0 as usize], topic.to_string());
        state.members[self.member]
            .claims
            .entry(key)
            .or_default()
            .extend(channel.map(String::from));
        state.registry.entry(topic.into()).or_default();
    }

    async fn confirm_registry(&self, _: Duration) -> bool {
        let latency = self.world.state().latency();
        sleep(latency).await;
        let state = self.world.state();
        state.registry_at(self.member).is_some()
            && state.members[self.member].old_registry.is_none()
    }

    async fn durable_channels(&self, topic: &str) -> Result<BTreeSet<String>, NoChannelList> {
        let state = self.world.state();
        let registry = state
            .registry_at(self.member)
            .ok_or(NoChannelList::NotLoaded)?;
        Ok(registry
            .get(topic)
            .into_iter()
            .flat_map(BTreeMap::keys)
            .cloned()
            .collect())
    }

    fn is_listed(&self, topic: &str, channel: &str) -> bool {
        self.find(topic, channel).is_some()
    }

    fn is_declared(&self, topic: &str, channel: &str) -> bool {
        self.find(topic, channel) == Some(true)
    }

    async fn find_gaps(&self) -> FoundGaps {
        let state = self.world.state();
        let mut found = FoundGaps::new();
        for ((nsqd, topic), claimed) in &state.members[self.member].claims {
            let listed = state
                .registry_at(self.member)
                .and_then(|registry| registry.get(topic));
            for (channel, is_declared) in listed.into_iter().flatten() {
                if *is_declared && !claimed.contains(channel) {
                    let topics = found.entry(producer_id(*nsqd)).or_default();
                    topics
                        .entry(topic.as_str().into())
                        .or_default()
                        .push(channel.as_str().into());
                }
            }
        }
        found
    }

    async fn save_pauses(&self, notes: Vec<PauseNote>) -> Result<(), String> {
        let latency = self.world.state().latency();
        sleep(latency).await;
        while self.world.state().members[self.member].has_hung_disk {
            sleep(TICK_INTERVAL).await;
        }
        let member = &mut self.world.state().members[self.member];
        if member.has_full_disk {
            return Err("no space left".into());
        }
        member.notes = notes;
        Ok(())
    }

    async fn connect(&self, target: &Target) -> Result<SimulatedClient, NsqdError> {
        let client = SimulatedClient {
            environment: self.clone(),
            nsqd: target.nsqd.tcp_port as usize,
        };
        client.request("info".into(), |_| Ok(())).await?;
        Ok(client)
    }

    async fn topic_stats(
        &self,
        client: &SimulatedClient,
        name: &str,
    ) -> Result<Option<TopicStats>, NsqdError> {
        let stats = |topic: &Topic| {
            let channel = |name| json!({"channel_name": name, "depth": 0, "client_count": 0});
            let channels: Vec<_> = topic.channels.keys().map(channel).collect();
            let stats = json!({"topic_name": name, "depth": 0, "paused": topic.is_paused, "channels": channels});
            serde_json::from_value(stats).unwrap()
        };
        client
            .request(format!("stats {name}"), |nsqd| {
                Ok(nsqd.topics.get(name).map(stats))
            })
            .await
    }
}

pub(super) struct SimulatedClient {
    environment: SimulatedEnvironment,
    nsqd: usize,
}

impl SimulatedClient {
    async fn request<T>(
        &self,
        request: String,
        serve: impl FnOnce(&mut Nsqd) -> Result<T, NsqdError>,
    ) -> Result<T, NsqdError> {
        let world = &self.environment.world;
        let latency = world.state().latency();
        world.state().nsqds[self.nsqd].requests.push(request);
        sleep(latency).await;
        let response = match &mut world.state().nsqds[self.nsqd] {
            nsqd if nsqd.fault == Fault::Hangs => Err(no_response()),
            nsqd => serve(nsqd),
        };
        let is_lost = matches!(response, Err(NsqdError::ResponseLost { .. }));
        let is_slow = world.state().nsqds[self.nsqd].fault == Fault::IsSlow;
        sleep(if is_lost || is_slow {
            REQUEST_TIMEOUT
        } else {
            latency
        })
        .await;
        response
    }
}

fn no_response() -> NsqdError {
    NsqdError::ResponseLost {
        port: 4151,
        reason: "no response".into(),
    }
}

impl TopicRequests for SimulatedClient {
    async fn create_channel(&self, topic: &str, channel: &str) -> Result<(), NsqdError> {
        assert!(
            self.environment.is_listed(topic, channel) && !is_ephemeral(channel),
            "{topic}/{channel} is not listed"
        );
        let create = |nsqd: &mut Nsqd| match (nsqd.fault, nsqd.topics.get(topic)) {
            (_, None) => Err(NsqdError::NotFound),
            (Fault::RefusesCreations, _) => Err(NsqdError::Other("it answers 500".into())),
            (Fault::HangsHalfway, Some(topic)) if !topic.channels.is_empty() => Err(no_response()),
            _ => {
                nsqd.create_channel(topic, channel);
                Ok(())
            }
        };
        self.request(format!("create {topic}/{channel}"), create)
            .await
    }

    async fn set_paused(&self, topic: &str, is_paused: bool) -> Result<(), NsqdError> {
        let SimulatedEnvironment { world, member } = &self.environment;
        if !is_paused {
            return self
                .request(format!("unpause {topic}"), |nsqd| {
                    nsqd.set_paused(topic, false)
                })
                .await;
        }
        {
            let member = &world.state().members[*member];
            let is_noted = |note: &PauseNote| {
                *note.topic == *topic && note.target.nsqd.tcp_port == self.nsqd as i64
            };
            assert!(
                member.has_hung_disk || member.notes.iter().any(is_noted),
                "{topic} is paused without a note"
            );
        }
        let pause = |nsqd: &mut Nsqd| {
            if nsqd.fault == Fault::RefusesPauses {
                let reason = "connection refused".into();
                return Err(NsqdError::Unreachable { port: 4151, reason });
            }
            if nsqd.fault != Fault::DelaysPauses {
                return nsqd.set_paused(topic, true);
            }
            let world = world.clone();
            let index = self.nsqd;
            let topic = topic.to_string();
            tokio::spawn(async move {
                sleep(REQUEST_TIMEOUT + Duration::from_secs(2)).await;
                world.state().nsqds[index].set_paused(&topic, true)
            });
            Err(no_response())
        };
        self.request(format!("pause {topic}"), pause).await
    }
}
