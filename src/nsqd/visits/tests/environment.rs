//! Connects the visits of one member to the simulated cluster, disk and nsqds. The rules for each request are checked here.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use raftlookupd_raft::MemberStatus;
use raftlookupd_raft::storage::registry::close::Close;
use raftlookupd_raft::storage::registry::db::{RegistrationDb, SharedRegistrationKey};
use raftlookupd_raft::storage::registry::values::{MemberId, ProducerId, UnixMillis, is_ephemeral};
use serde_json::json;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::cluster::{member_at, member_ip};
use super::nsqd::{Fault, Nsqd, producer_id};
use super::world::World;
use crate::nsqd::client::NsqdError;
use crate::nsqd::client::channels::TopicRequests;
use crate::nsqd::client::identity::{AddressKind, NsqdInfo};
use crate::nsqd::client::lookupds::LookupdRequests;
use crate::nsqd::client::stats::NsqdStats;
use crate::nsqd::owner::{CommandReply, Owner, SessionId, Verdict};
use crate::nsqd::visits::environment::Environment;
use crate::nsqd::visits::repair::slow_pauses::PAUSE_TIMEOUT;
use crate::nsqd::visits::restarted::StartingRegistry;
use crate::nsqd::visits::scheduler::{PauseNote, Target};

/// With the latency, this stays just below the client's timeout.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(4_950);

/// The requests that change nothing.
const READS: [&str; 4] = ["info", "uptime", "stats", "get lookupds"];

#[derive(Clone)]
pub(super) struct SimulatedEnvironment {
    pub(super) world: World,
    pub(super) member: usize,
}

impl StartingRegistry for SimulatedEnvironment {
    fn read<T>(&self, query: impl FnOnce(&RegistrationDb) -> T) -> T {
        self.read_registry(query).unwrap()
    }

    fn member(&self) -> MemberId {
        self.member_and_time().unwrap().0
    }

    fn now(&self) -> UnixMillis {
        self.member_and_time().unwrap().1
    }
}

impl Environment for SimulatedEnvironment {
    type Client = SimulatedClient;

    fn read_owner<T>(&self, query: impl FnOnce(&Owner, Option<&RegistrationDb>) -> T) -> T {
        let member = &self.world.state().cluster.nodes[self.member].member;
        query(&member.owner, member.db.as_ref())
    }

    fn read_registry<T>(&self, query: impl FnOnce(&RegistrationDb) -> T) -> Option<T> {
        self.read_owner(|_, db| db.map(query))
    }

    fn is_caught_up(&self) -> bool {
        self.world.state().cluster.nodes[self.member].is_caught_up()
    }

    fn member_and_time(&self) -> Option<(MemberId, UnixMillis)> {
        let cluster = &self.world.state().cluster;
        let member = &cluster.nodes[self.member].member;
        member
            .db
            .as_ref()
            .map(|_| (member.id, cluster.now().cluster))
    }

    fn members(&self) -> Vec<MemberStatus> {
        self.world.state().cluster.members(self.member)
    }

    fn withhold(&self, session: SessionId, topic: &str) {
        let cluster = &mut self.world.state().cluster;
        let now = cluster.now();
        let member = &mut cluster.nodes[self.member].member;
        member
            .owner
            .withhold(now, session, topic, member.db.as_ref());
    }

    fn serve_withheld(&self, session: SessionId, topic: &Arc<str>) -> bool {
        self.world.wake();
        let member = &mut self.world.state().cluster.nodes[self.member].member;
        member.owner.serve_withheld(session, topic)
    }

    fn stop_withholding(&self, session: SessionId, topic: &str) {
        self.world
            .state()
            .cluster
            .command(self.member, |owner, now, db, can_commit| {
                owner.stop_withholding(now, session, topic, db, can_commit);
                CommandReply::Now(Verdict::Done)
            });
        self.world.wake();
    }

    fn take_channels_to_check(&self, session: SessionId) -> Vec<SharedRegistrationKey> {
        let member = &mut self.world.state().cluster.nodes[self.member].member;
        member.owner.take_channels_to_check(session)
    }

    fn confirm_deletion(&self, session: SessionId, name: SharedRegistrationKey) {
        self.world
            .state()
            .cluster
            .command(self.member, |owner, _, _, _| {
                owner.confirm_deletion(session, name);
                CommandReply::Now(Verdict::Done)
            });
        self.world.wake();
    }

    fn unlist_restarted(&self, id: ProducerId, connected_at: UnixMillis, now: UnixMillis) {
        self.world.wake();
        let member = &mut self.world.state().cluster.nodes[self.member].member;
        member.owner.unlist_restarted(id, connected_at, now);
    }

    fn set_adopts(&self, adopts: bool) {
        let member = &mut self.world.state().cluster.nodes[self.member].member;
        member.owner.set_adopts(adopts);
    }

    fn set_adopter_close(&self, id: &ProducerId, close: Close) {
        let member = &mut self.world.state().cluster.nodes[self.member].member;
        member.owner.set_adopter_close(id, close);
    }

    async fn confirm_registry(&self, _: Duration) -> bool {
        let latency = self.world.state().latency();
        sleep(latency).await;
        self.world.state().cluster.nodes[self.member].has_quorum()
    }

    async fn save_pauses(&self, notes: Vec<PauseNote>) -> Result<(), String> {
        let latency = self.world.state().latency();
        sleep(latency).await;
        while self.world.state().disks[self.member].is_hung {
            sleep(latency).await;
        }
        let disk = &mut self.world.state().disks[self.member];
        if disk.is_full {
            return Err("no space left".into());
        }
        disk.notes = notes;
        Ok(())
    }

    async fn connect(&self, target: &Target) -> Result<SimulatedClient, NsqdError> {
        let index = target.nsqd.tcp_port as usize;
        let ip = target
            .nsqd
            .remote_address
            .parse::<SocketAddr>()
            .unwrap()
            .ip();
        let client = SimulatedClient {
            environment: self.clone(),
            nsqd: index,
            ip,
            restarts: self.world.state().nsqds[index].restarts,
            read_list: Mutex::default(),
        };
        let machine = if ip.is_loopback() {
            member_ip(self.member)
        } else {
            ip
        };
        let verify = |nsqd: &mut Nsqd| {
            if machine != nsqd.ip() {
                return Err(connection_refused());
            }
            let (id, info) = (producer_id(index), nsqd.info());
            let response = NsqdInfo {
                version: info.version,
                broadcast_address: id.broadcast_address,
                hostname: Some(info.hostname),
                tcp_port: id.tcp_port,
                start_time: None,
            };
            // The nsqds announce the addresses of their machines, at which the check excuses the most.
            response.check_identity(&target.nsqd, target.expected, ip, AddressKind::Broadcast)
        };
        client.request("info".into(), verify).await?;
        Ok(client)
    }

    async fn connect_beside(
        &self,
        target: &Target,
        _: Option<&ProducerId>,
    ) -> Result<SimulatedClient, NsqdError> {
        self.connect(target).await
    }

    fn ip_of(&self, client: &SimulatedClient) -> IpAddr {
        client.ip
    }

    fn start_time(&self, client: &SimulatedClient) -> Option<i64> {
        Some(client.restarts.into())
    }

    async fn resolve(&self, host: &str) -> Vec<IpAddr> {
        let of_member = || member_at(&format!("{host}:4160")).map(member_ip);
        Vec::from_iter(host.parse().ok().or_else(of_member))
    }

    async fn uptime(
        &self,
        client: &SimulatedClient,
        _: &str,
    ) -> Result<Option<Duration>, NsqdError> {
        let uptime = |nsqd: &mut Nsqd| Ok(nsqd.started_at.map(|at| at.elapsed()));
        client.request("uptime".into(), uptime).await
    }

    async fn stats(
        &self,
        client: &SimulatedClient,
        only_topic: &str,
    ) -> Result<NsqdStats, NsqdError> {
        let mut deletion_ends_at = Instant::now();
        let stats = |nsqd: &mut Nsqd| {
            let mut topics = nsqd.topics.clone();
            topics.retain(|name, _| name == only_topic);
            // nsqd collects its channels first, and then waits for the one that it is deleting.
            if let Some((deleting, channel, ends_at)) = &nsqd.slow_deletion
                && let Some(topic) = topics.get_mut(deleting)
                && Instant::now() < *ends_at
            {
                topic.create_channel(channel);
                deletion_ends_at = *ends_at;
            }
            let topics = Vec::from_iter(topics.iter().map(|(name, topic)| topic.stats(name)));
            Ok(serde_json::from_value(json!({ "topics": topics })).unwrap())
        };
        let request = format!("stats {only_topic}");
        let response = client.request(request, stats).await;
        sleep_until(deletion_ends_at).await;
        response
    }
}

pub(super) struct SimulatedClient {
    environment: SimulatedEnvironment,
    nsqd: usize,
    /// The address that the member has dialled.
    ip: IpAddr,
    restarts: u32,
    /// The list of lookupds that it has read last.
    read_list: Mutex<BTreeMap<String, Option<usize>>>,
}

impl SimulatedClient {
    async fn request<T>(
        &self,
        request: String,
        serve: impl FnOnce(&mut Nsqd) -> Result<T, NsqdError>,
    ) -> Result<T, NsqdError> {
        let world = &self.environment.world;
        let latency = world.state().latency();
        world.state().nsqds[self.nsqd]
            .requests
            .push(request.clone());
        sleep(latency).await;
        let response = match &mut world.state().nsqds[self.nsqd] {
            nsqd if nsqd.restarts != self.restarts || nsqd.is_exiting || nsqd.is_stopped => {
                Err(connection_refused())
            }
            nsqd if nsqd.is_foreign && !READS.iter().any(|read| request.starts_with(read)) => {
                panic!(
                    "nsqd {} of the other installation has got: {request}",
                    self.nsqd
                )
            }
            nsqd if nsqd.fault == Fault::Hangs => Err(no_response()),
            nsqd if matches!(nsqd.fault, Fault::RefusesOnce(refused) if refused == request) => {
                nsqd.fault = Fault::None;
                Err(connection_refused())
            }
            nsqd => serve(nsqd),
        };
        {
            let nsqd = &mut world.state().nsqds[self.nsqd];
            nsqd.has_failed[self.environment.member] |= response.is_err();
            nsqd.recreate_topic_after(&request);
        }
        world.wake();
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

fn connection_refused() -> NsqdError {
    NsqdError::Unreachable {
        port: 4151,
        reason: "connection refused".into(),
    }
}

fn no_response() -> NsqdError {
    NsqdError::ResponseLost {
        port: 4151,
        reason: "no response".into(),
    }
}

impl LookupdRequests for SimulatedClient {
    async fn lookupds(&self) -> Result<Vec<String>, NsqdError> {
        let get = |nsqd: &mut Nsqd| {
            let with_adder = |it: &String| (it.clone(), nsqd.added_lookupds.get(it).copied());
            *self.read_list.lock() = nsqd.lookupds.iter().map(with_adder).collect();
            Ok(nsqd.lookupds.clone())
        };
        self.request("get lookupds".into(), get).await
    }

    async fn set_lookupds(&self, list: &[String]) -> Result<(), NsqdError> {
        let SimulatedEnvironment { world, member } = &self.environment;
        let present = world.state().present_members(self.nsqd);
        let set = |nsqd: &mut Nsqd| {
            // nsqd cannot change its list conditionally, so a member answers only for its changes to what it has read.
            let read = self.read_list.lock();
            for (removed, adder) in read.iter().filter(|(address, _)| !list.contains(address)) {
                assert_eq!(
                    *adder,
                    Some(*member),
                    "member {member} has removed {removed}"
                );
            }
            for added in list.iter().filter(|address| !read.contains_key(*address)) {
                assert_eq!(
                    member_at(added),
                    Some(*member),
                    "member {member} has added {added}"
                );
                assert_eq!(present, [0; 0], "{added} was added beside a present member");
                nsqd.added_lookupds.insert(added.clone(), *member);
            }
            nsqd.set_lookupds(list);
            Ok(())
        };
        self.request("put lookupds".into(), set).await
    }
}

impl TopicRequests for SimulatedClient {
    async fn create_channel(&self, topic: &str, channel: &str) -> Result<(), NsqdError> {
        let listed = self
            .environment
            .read_registry(|db| db.shared_key(topic, Some(channel)));
        assert!(
            listed.flatten().is_some() && !is_ephemeral(channel),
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
            let failures = world.state().cluster.failures.clone();
            let unpause = |nsqd: &mut Nsqd| {
                assert!(
                    !nsqd.paused_by_operator.remove(topic) || nsqd.may_lose_pause(topic, &failures),
                    "member {member} has ended the operator's pause of {topic}"
                );
                nsqd.set_paused(topic, false)
            };
            return self.request(format!("unpause {topic}"), unpause).await;
        }
        {
            let disk = &world.state().disks[*member];
            let is_noted = |note: &PauseNote| {
                *note.topic == *topic && note.target.nsqd.tcp_port == self.nsqd as i64
            };
            assert!(
                disk.is_hung || disk.notes.iter().any(is_noted),
                "{topic} is paused without a note"
            );
        }
        let pause = |nsqd: &mut Nsqd| {
            if nsqd.fault == Fault::RefusesPauses {
                return Err(connection_refused());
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
        let response = self.request(format!("pause {topic}"), pause).await;
        let fault = world.state().nsqds[self.nsqd].fault;
        if let Fault::WritesMetadata(seconds) = fault {
            timeout(PAUSE_TIMEOUT, sleep(Duration::from_secs(seconds)))
                .await
                .map_err(|_| no_response())?;
        }
        response
    }
}
