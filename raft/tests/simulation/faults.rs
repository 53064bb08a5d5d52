//! Breaks and repairs hosts, their links and their data paths.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use raftlookupd_test_kit::copy::copy_dir;

use super::context::{HostId, SECOND, Time, name, now, one_in};
use super::disk::Space;
use super::network::{HOSTS, Link};
use super::observer;
use super::process::Process;
use super::world::World;

impl World {
    pub fn crash(&mut self, host: HostId) {
        tracing::info!("crash {}", name(host));
        self.hosts[host].is_down |= self.hosts[host].process.is_some();
        self.stop(host);
    }

    /// Crashes a member between a write and its sync, if it writes soon. Only the page cache has those bytes then.
    pub fn crash_during_sync(&mut self, host: HostId) {
        self.hosts[host].disk_latency = self.hosts[host].disk_latency.max(1);
        let deadline = now() + SECOND / 2;
        let is_waiting = |process: &Process| !process.is_in_sync() && now() < deadline;
        while self.hosts[host].process.as_ref().is_some_and(is_waiting) {
            self.tick();
        }
        self.crash(host);
    }

    /// Unlike a crash, this loses what the host has not synced, and closes no connection.
    pub fn cut_power(&mut self, host: HostId) {
        tracing::info!("the power of {} fails", name(host));
        self.hosts[host].file_system.cut_power();
        self.crash(host);
    }

    /// Like [`cut_power`](Self::cut_power), but chance keeps none of the unsynced changes.
    pub fn reset_machine(&mut self, host: HostId) {
        self.hosts[host].file_system.cut_power_losing_all_unsynced();
        self.cut_power(host);
    }

    /// Cuts the power during a sync, after this many others. If that takes a second, cuts it then.
    pub fn cut_power_during_sync(&mut self, host: HostId, earlier_syncs: u64) {
        self.hosts[host].file_system.cut_power_after(earlier_syncs);
        let deadline = now() + SECOND;
        while now() < deadline && self.hosts[host].file_system.has_power() {
            self.tick();
        }
        self.cut_power(host);
    }

    pub fn restore_power(&self, host: HostId) {
        let file_system = &self.hosts[host].file_system;
        if !file_system.has_power() {
            file_system.restore_power();
        }
    }

    /// Stops a member as SIGTERM does.
    pub fn shut_down(&mut self, host: HostId) {
        tracing::info!("shut down {}", name(host));
        self.wait_for(self.request(host, |node| async move {
            node.announce_shutdown();
            node.shutdown().await;
        }));
        self.crash(host);
    }

    pub fn pause(&mut self, host: HostId) {
        tracing::info!("pause {}", name(host));
        self.hosts[host].is_paused = true;
    }

    /// Makes each sync of a host take this long.
    pub fn slow_disk(&mut self, host: HostId, latency: Time) {
        tracing::info!("syncs of {} take {latency} ms", name(host));
        self.hosts[host].disk_latency = latency;
    }

    pub fn fill_disk(&mut self, host: HostId, space: Space) {
        tracing::info!("the disk of {} is {space:?}", name(host));
        self.hosts[host].space = space;
    }

    pub fn break_link(&mut self, from: HostId, to: HostId, fault: LinkFault) {
        tracing::info!("link from {} to {}: {fault:?}", name(from), name(to));
        self.network.change_link(from, to, |link| match fault {
            LinkFault::Cut => link.is_cut = true,
            LinkFault::Block => link.is_blocked = true,
            LinkFault::NoNewConnections => link.drops_new_connections = true,
            LinkFault::NoLargePackets => link.drops_large_packets = true,
            LinkFault::Delay(delay) => link.extra_delay = delay,
            LinkFault::LossPercent(percent) => link.loss_percent = percent,
            LinkFault::ResetPercent(percent) => link.reset_percent = percent,
        });
    }

    pub fn break_link_both_ways(&mut self, a: HostId, b: HostId, fault: LinkFault) {
        self.break_link(a, b, fault);
        self.break_link(b, a, fault);
    }

    pub fn cut_off(&mut self, host: HostId) {
        for other in (0..HOSTS).filter(|other| *other != host) {
            self.break_link_both_ways(host, other, LinkFault::Cut);
        }
    }

    /// Cuts off a host together with some others, which are often no voters. Returns that group.
    pub fn partition(&mut self, host: HostId) -> Vec<HostId> {
        let joins = |other: &HostId| {
            let odds = if self.voters.contains(other) { 3 } else { 2 };
            *other == host || self.hosts[*other].is_in_use() && one_in(odds)
        };
        let (group, others): (Vec<HostId>, Vec<HostId>) = (0..HOSTS).partition(joins);
        for inside in &group {
            for outside in &others {
                self.break_link_both_ways(*inside, *outside, LinkFault::Cut);
            }
        }
        group
    }

    /// Ends all faults of a host and of its links.
    pub fn repair(&mut self, id: HostId) {
        tracing::info!("repair {}", name(id));
        for other in 0..HOSTS {
            for (from, to) in [(id, other), (other, id)] {
                self.network
                    .change_link(from, to, |link| *link = Link::default());
            }
        }
        if std::mem::take(&mut self.hosts[id].is_reset_at_repair) {
            self.cut_power(id);
        }
        let host = &mut self.hosts[id];
        (host.is_paused, host.disk_latency, host.repair_at) = (false, 0, None);
        host.space = Space::Plenty;
        if host.is_down && !host.is_replaced {
            self.start(id);
        }
    }

    /// Starts a machine that another one has replaced, with its old data.
    pub fn start_if_replaced(&mut self, host: HostId) {
        if self.hosts[host].is_replaced && self.hosts[host].process.is_none() {
            self.start(host);
        }
    }

    /// Replaces the disk of a host, and starts its member.
    pub fn wipe(&mut self, host: HostId) {
        self.stop(host);
        tracing::info!("wipe {}", name(host));
        fs::remove_dir_all(self.data_path(host)).unwrap();
        self.start_on_new_disk(host, None);
    }

    /// Copies the data path of a member that is down.
    pub fn take_copy(&mut self, host: HostId) {
        tracing::info!("copy the data path of {}", name(host));
        copy_dir(&self.data_path(host), &self.copy_path(host));
        // sled's own threads may still have been changing its files. The member rebuilds them.
        fs::remove_dir_all(self.copy_path(host).join("sled")).unwrap();
    }

    pub fn discard_copy(&mut self, host: HostId) {
        if self.hosts[host].copy.take().is_some() {
            fs::remove_dir_all(self.copy_path(host)).unwrap();
        }
    }

    /// Puts the copy of a data path back, and starts its member with the current list.
    pub fn restore(&mut self, host: HostId) {
        self.restore_with_list(host, None);
    }

    /// A virtual machine returns with the `--initial-cluster` that it had at the time of the copy.
    pub fn restore_with_list(&mut self, host: HostId, list: Option<BTreeMap<String, String>>) {
        self.stop(host);
        tracing::info!("restore {} from its copy, with {list:?}", name(host));
        fs::remove_dir_all(self.data_path(host)).unwrap();
        fs::rename(self.copy_path(host), self.data_path(host)).unwrap();
        self.hosts[host].is_restored = true;
        self.start_on_new_disk(host, list);
    }

    fn start_on_new_disk(&mut self, host: HostId, list: Option<BTreeMap<String, String>>) {
        self.hosts[host].file_system.replace_disk();
        self.hosts[host].is_replaced = false;
        let list = list.filter(|list| *list != self.current_list(host));
        self.hosts[host].has_old_list = list.is_some();
        self.hosts[host].list = list;
        observer::with(|observer| observer.invariants.members.remove(&host));
        self.start(host);
    }

    /// Restarts a member with the current `--initial-cluster`.
    pub fn correct_list(&mut self, host: HostId) {
        self.stop(host);
        (self.hosts[host].list, self.hosts[host].has_old_list) = (None, false);
        self.start(host);
    }

    pub fn copy_path(&self, host: HostId) -> PathBuf {
        self.data_path(host).with_extension("copy")
    }
}

/// A fault of one direction of a link: see [`Link`].
#[derive(Debug, Clone, Copy)]
pub enum LinkFault {
    Cut,
    Block,
    NoNewConnections,
    NoLargePackets,
    Delay(Time),
    LossPercent(u64),
    ResetPercent(u64),
}
