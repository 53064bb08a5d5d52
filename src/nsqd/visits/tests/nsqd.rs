//! Simulates an nsqd: its topics, its faults, and the commands that it has yet to send.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::ops::Range;
use std::time::Duration;

use raftlookupd_raft::storage::registry::values::{PeerInfo, ProducerId};
use raftlookupd_test_kit::nsqd::Topic;
use tokio::time::Instant;

use super::cluster::{MEMBERS, member_at, member_ip};
use super::population::Recreations;
use crate::nsqd::client::NsqdError;
use crate::nsqd::owner::SessionId;

/// How it names the member beside which it runs.
pub(super) const LOCAL_V1_ADDRESS: &str = "127.0.0.1:4160";

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Fault {
    #[default]
    None,
    Hangs,
    RefusesCreations,
    /// The next request with this text fails.
    RefusesOnce(&'static str),
    /// A pause arrives two seconds after its timeout.
    DelaysPauses,
    /// The first creation works, and later ones hang.
    HangsHalfway,
    /// Every response arrives just before its timeout.
    IsSlow,
    /// It stops accepting connections right before a pause.
    RefusesPauses,
    /// A pause takes this many seconds, behind the writes of metadata.
    WritesMetadata(u64),
}

#[derive(Default)]
pub(super) struct Nsqd {
    pub(super) topics: BTreeMap<String, Topic>,
    pub(super) paused_by_operator: BTreeSet<String>,
    /// For each topic, the last period in which it had no channel.
    pub(super) bare_periods: BTreeMap<String, Range<Instant>>,
    pub(super) fault: Fault,
    /// The requests of members, such as `pause orders`.
    pub(super) requests: Vec<String>,
    /// The topics that get no messages.
    pub(super) idle_topics: BTreeSet<String>,
    /// `None` unless it is an ordinary nsqd.
    pub(super) recreations: Option<Recreations>,
    /// For each member, whether one of its requests has failed during its present session.
    pub(super) has_failed: [bool; MEMBERS],
    /// Whether it has closed its HTTP port. It goes on sending PINGs.
    pub(super) is_exiting: bool,
    pub(super) is_stopped: bool,
    /// Whether the process at its address belongs to another installation, to whose lookupds all names in its list lead.
    pub(super) is_foreign: bool,
    pub(super) version: u32,
    /// How often it has got a new host name.
    pub(super) renames: u32,
    /// The member on whose machine it runs, and which it reaches over loopback.
    pub(super) beside: Option<usize>,
    /// How often it has got a new IP address.
    pub(super) moves: u8,
    /// A restart breaks the members' connections.
    pub(super) restarts: u32,
    /// `None` if its statistics do not say.
    pub(super) started_at: Option<Instant>,
    pub(super) sessions: [Option<SessionId>; MEMBERS],
    /// Its list of lookupds. Most tests leave this empty, and make its connections themselves.
    pub(super) lookupds: Vec<String>,
    /// The list as it was when the nsqd last acted on it. These are the addresses that it dials.
    pub(super) dialled: Vec<String>,
    /// The changed lists on which it has yet to act, each with the time at which it will.
    pub(super) list_changes: VecDeque<(Instant, Vec<String>)>,
    /// How long the next change of its list waits behind queued notifications.
    pub(super) list_delay: Duration,
    /// The addresses in its list that running processes of members have added, each with its member.
    pub(super) added_lookupds: BTreeMap<String, usize>,
    /// The addresses that it cannot connect to.
    pub(super) unreachable: BTreeSet<String>,
    pub(super) commands: VecDeque<Command>,
    pub(super) next_ping_at: Duration,
    /// The topic and name of a channel that is unregistered, but not deleted yet, and when its deletion ends.
    pub(super) slow_deletion: Option<(String, String, Instant)>,
}

pub(super) enum Command {
    Register(String, Option<String>),
    Unregister(String, Option<String>),
    Ping,
}

impl Nsqd {
    pub(super) fn restart(&mut self) {
        self.restarts += 1;
        self.slow_deletion = None;
        self.started_at = Some(Instant::now());
        for topic in self.topics.values_mut() {
            topic.accepted_before_restart = topic.accepted;
        }
    }

    pub(super) fn info(&self) -> PeerInfo {
        PeerInfo {
            version: format!("1.3.{}", self.version),
            hostname: format!("host{}", self.renames),
            ..PeerInfo::default()
        }
    }

    /// The address of its machine.
    pub(super) fn ip(&self) -> IpAddr {
        self.beside
            .map_or(IpAddr::from([10, 0, 1, self.moves]), member_ip)
    }

    /// The address from which a member sees it connect.
    pub(super) fn source_address(&self, member: usize) -> String {
        if self.beside == Some(member) {
            "127.0.0.1:1".into()
        } else {
            format!("{}:1", self.ip())
        }
    }

    /// Handles a PUT of its list.
    pub(super) fn set_lookupds(&mut self, list: &[String]) {
        self.lookupds = list.to_vec();
        self.added_lookupds
            .retain(|address, _| list.contains(address));
        let at = Instant::now() + std::mem::take(&mut self.list_delay);
        self.list_changes.push_back((at, list.to_vec()));
    }

    /// The members that it dials and can reach.
    pub(super) fn dialled_members(&self) -> Vec<usize> {
        let reachable = self
            .dialled
            .iter()
            .filter(|it| !self.is_foreign && !self.unreachable.contains(*it));
        let member = |address: &String| match &**address {
            LOCAL_V1_ADDRESS => self.beside,
            address => member_at(address),
        };
        reachable.filter_map(member).collect()
    }

    /// Creates a topic with these channels at once, as nsqd does if it can ask its lookupds.
    pub(super) fn create_topic(&mut self, topic: &str, channels: &[&str]) {
        self.topics.entry(topic.into()).or_default();
        self.commands
            .push_back(Command::Register(topic.into(), None));
        for channel in channels {
            self.create_channel(topic, channel);
        }
    }

    pub(super) fn create_channel(&mut self, topic: &str, channel: &str) {
        if self
            .topics
            .get_mut(topic)
            .is_some_and(|topic| topic.create_channel(channel))
        {
            self.commands
                .push_back(Command::Register(topic.into(), Some(channel.into())));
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
        self.commands
            .push_back(Command::Unregister(topic.into(), channel.map(String::from)));
    }

    /// Deletes a channel and creates it again. Each notification has a goroutine of its own, so the UNREGISTER can be last.
    pub(super) fn recreate_out_of_order(&mut self, topic: &str, channel: &str) {
        self.delete(topic, Some(channel));
        self.create_channel(topic, channel);
        let last = self.commands.len() - 1;
        self.commands.swap(last - 1, last);
    }

    /// Begins to exit, which turns a queued notification about this channel into an UNREGISTER.
    pub(super) fn exit_slowly(&mut self, topic: &str, channel: &str) {
        self.is_exiting = true;
        self.commands
            .push_back(Command::Unregister(topic.into(), Some(channel.into())));
    }

    /// Deletes a channel with a large backlog. nsqd unregisters it first, and its statistics wait for the deletion.
    pub(super) fn delete_slowly(&mut self, topic: &str, channel: &str, duration: Duration) {
        self.delete(topic, Some(channel));
        self.slow_deletion = Some((topic.into(), channel.into(), Instant::now() + duration));
    }

    /// Loses its disk, and creates its topics again without channels.
    pub(super) fn lose_disk(&mut self) {
        self.topics
            .values_mut()
            .for_each(|topic| *topic = Topic::default());
        self.paused_by_operator.clear();
    }

    pub(super) fn channels(&self, topic: &str) -> Vec<&str> {
        self.topics[topic]
            .channels
            .keys()
            .map(String::as_str)
            .collect()
    }

    pub(super) fn set_paused(&mut self, topic: &str, is_paused: bool) -> Result<(), NsqdError> {
        self.topics
            .get_mut(topic)
            .ok_or(NsqdError::NotFound)?
            .set_paused(is_paused);
        Ok(())
    }

    pub(super) fn pause_by_operator(&mut self, topic: &str) {
        self.set_paused(topic, true).unwrap();
        self.paused_by_operator.insert(topic.into());
    }

    /// Whether the design accepts that a member ends the operator's pause: a member has failed within seconds of the
    /// topic's repair, and no message has flowed.
    pub(super) fn may_lose_pause(&self, topic: &str, failures: &[Instant]) -> bool {
        let mut channels = self.topics[topic].channels.values();
        let is_near = |bare: &Range<Instant>, at: Instant| {
            at + Duration::from_secs(3) >= bare.start && at <= bare.end + Duration::from_secs(8)
        };
        let bare = self.bare_periods.get(topic);
        channels.all(|channel| channel.depth == 0)
            && bare.is_some_and(|bare| failures.iter().any(|at| is_near(bare, *at)))
    }

    /// What it sends on a new connection. As in nsqd, only a topic without channels has a REGISTER of its own.
    pub(super) fn greeting(&self) -> Vec<Command> {
        let mut commands = Vec::new();
        for (name, topic) in &self.topics {
            let channels = topic.channels.keys().cloned().map(Some);
            let names = channels.chain(topic.channels.is_empty().then_some(None));
            commands.extend(names.map(|channel| Command::Register(name.clone(), channel)));
        }
        commands
    }
}

pub(super) fn producer_id(nsqd: usize) -> ProducerId {
    ProducerId {
        broadcast_address: "nsqd".into(),
        tcp_port: nsqd as i64,
    }
}
