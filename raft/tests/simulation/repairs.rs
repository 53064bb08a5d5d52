//! Checks that **a documented repair completes, and restores the failure tolerance**, whatever the machine that is
//! replaced has reported before it died.

use raftlookupd_raft::{BootstrapMode, MembershipChange};

use super::context::{FOREVER, HostId, SECOND, Time, between, choose, name, now};
use super::disk::Space;
use super::faults::LinkFault;
use super::network::address;
use super::properties::HEALTH_DELAY;
use super::world::World;

/// The time in which a new member with a small registry must join, catch up and become a voter.
const REPAIR_TIMEOUT: Time = 30 * SECOND;

/// The procedures of docs/membership.md.
#[derive(Debug, Clone, Copy)]
pub enum Replacement {
    /// The same machine, with an empty data path.
    Disk,
    /// Another machine, under the same name.
    Machine,
    /// Another machine under another name, and then the removal of the old member.
    Member,
}

impl World {
    /// Makes a voter of a healthy cluster ill, lets it die, and replaces it.
    pub fn require_random_replacement(&mut self) {
        let old = self.any_voter();
        match between(0..=4) {
            0 => self.slow_disk(old, choose(&[900, FOREVER])),
            1 => self.fill_disk(old, choose(&[Space::AlmostFull, Space::Full])),
            2 => {
                let fault = choose(&[
                    LinkFault::Block,
                    LinkFault::NoNewConnections,
                    LinkFault::Delay(300),
                ]);
                self.voters
                    .clone()
                    .into_iter()
                    .for_each(|other| self.break_link(old, other, fault));
            }
            _ => self.slow_disk(old, between(0..=2 * SECOND)),
        }
        self.run_for(choose(&[between(0..=HEALTH_DELAY), HEALTH_DELAY]));
        choose(&[World::crash, World::cut_power, World::pause])(self, old);
        self.require_replacement(
            old,
            choose(&[Replacement::Disk, Replacement::Machine, Replacement::Member]),
        );
    }

    /// Replaces a voter that has just died. The history must end here, because a host may get another one's name.
    pub fn require_replacement(&mut self, old: HostId, replacement: Replacement) {
        tracing::info!("replace {}: {replacement:?}", name(old));
        // No operator is faster than the election.
        self.run_for(6 * SECOND);
        let (leader, _) = self.leader_and_term();
        let new = self.voters.len();
        match replacement {
            Replacement::Disk => {
                self.wipe(old);
                self.repair(old);
            }
            Replacement::Machine => {
                self.voters.remove(&old);
                self.join(leader, new, old);
            }
            Replacement::Member => {
                self.join(leader, new, new);
                // The removal would spend its time waiting for the end of the promotion.
                self.run_for(2 * SECOND);
                self.change(
                    leader,
                    MembershipChange::Remove {
                        member: name(old),
                        force: false,
                    },
                )
                .unwrap();
                self.voters.remove(&old);
            }
        }
        self.require_health(REPAIR_TIMEOUT);
        self.require_true_health();
    }

    /// Starts a host under the name of `member`, and waits until it votes.
    fn join(&mut self, at: HostId, host: HostId, member: HostId) {
        let peer_address = address(host).to_string();
        // The cluster admits a name that it knows without an announcement.
        if member == host {
            self.change(
                at,
                MembershipChange::Add {
                    name: name(member),
                    address: peer_address.clone(),
                },
            )
            .unwrap();
        }
        let others = self
            .voters
            .iter()
            .map(|other| (name(*other), address(*other).to_string()));
        let listed: Vec<_> = others
            .chain([(name(member), peer_address.clone())])
            .collect();
        self.start_with(host, move |config| {
            config.name = name(member);
            config.bootstrap_mode = BootstrapMode::InitialCluster(listed.iter().cloned().collect());
        });
        self.clients.record_start(&name(member));
        let deadline = now() + REPAIR_TIMEOUT;
        while !self
            .status_of(at)
            .members
            .iter()
            .any(|it| it.is_voter && it.peer_address == peer_address)
        {
            assert!(now() < deadline, "the replacement does not become a voter");
            self.run_for(SECOND);
        }
        self.voters.insert(host);
    }
}
