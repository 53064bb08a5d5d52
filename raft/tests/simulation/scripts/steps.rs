//! Provides the steps that the scripts of several topics share.

use std::time::Duration;

use raftlookupd_raft::{BootstrapMode, MemberConfig, NodeHandle};
use raftlookupd_storage::event::Event;

use super::play;
use crate::context::{HostId, Time, name, now};
use crate::network::address;
use crate::properties::RECOVERY_TIMEOUT;
use crate::world::{CLIENT_TIMEOUT, World};

/// Plays a script in a cluster of three without background requests. The clients' check of linearizability allows
/// neither for topics that a script names itself, nor for writes that an operator gives up.
pub fn play_idle(script: impl Fn(&mut World, HostId, [HostId; 2])) {
    play(|world, leader, followers| {
        world.is_idle = true;
        world.run_for(100);
        script(world, leader, followers);
    });
}

pub fn create_topic(topic: &str) -> Event {
    let topic = topic.into();
    Event::CreateTopic { topic }
}

impl World {
    /// Starts or restarts the member of a host with a changed configuration, which it keeps.
    pub fn start_with(&mut self, host: HostId, configure: impl Fn(&mut MemberConfig) + 'static) {
        self.stop(host);
        self.hosts[host].configure = Some(Box::new(configure));
        self.start(host);
    }

    /// Runs until the member of a host has exited with an error that contains this text.
    pub fn require_exit(&mut self, host: HostId, error: &'static str) {
        self.hosts[host].expected_error = Some(error);
        self.run_until(|world| world.hosts[host].process.is_none());
    }

    /// Repeats a write until it is acknowledged.
    pub fn commit(&mut self, host: HostId, event: &Event) {
        let deadline = now() + RECOVERY_TIMEOUT;
        let write = |node: NodeHandle| {
            let event = event.clone();
            async move { node.write(event, None, CLIENT_TIMEOUT).await }
        };
        while let Err(error) = self.call(host, write) {
            assert!(now() < deadline, "{event:?} at {}: {error}", name(host));
            self.run_for(100);
        }
    }

    /// Whether a member acknowledges a write within this time.
    pub fn commits_within(&mut self, host: HostId, topic: &str, timeout: Time) -> bool {
        let (event, timeout) = (create_topic(topic), Duration::from_millis(timeout));
        self.call(host, |node| async move {
            node.write(event, None, timeout).await.is_ok()
        })
    }

    /// Whether a member confirms a linearizable read.
    pub fn confirms_read(&mut self, host: HostId) -> bool {
        self.call(host, |node| async move {
            node.barrier(CLIENT_TIMEOUT).await.is_ok()
        })
    }

    /// Whether a member runs, and has this topic in its registry.
    pub fn has_topic(&self, host: HostId, topic: &str) -> bool {
        let has_topic = |node: &NodeHandle| node.read(|db| db.topics().any(|it| it == topic));
        self.inspect(host, has_topic) == Some(true)
    }

    /// Runs until all voters have the same registry.
    pub fn require_same_state(&mut self) {
        self.run_until(|world| {
            let hash = |host: &HostId| world.inspect(*host, |node| node.status().state_hash);
            let hashes: Vec<_> = world.voters.iter().map(hash).collect();
            hashes
                .iter()
                .all(|hash| hash.is_some() && *hash == hashes[0])
        });
    }
}

/// Gives a process the name of one of the first three members, and a list that has these members on these hosts.
pub fn act_as(config: &mut MemberConfig, member: HostId, hosts: [HostId; 3]) {
    let entry = |member: HostId| (name(member), address(hosts[member]).to_string());
    config.name = name(member);
    config.bootstrap_mode = BootstrapMode::InitialCluster((0..3).map(entry).collect());
}
