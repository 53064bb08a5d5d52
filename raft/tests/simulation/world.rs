//! Runs the hosts of a cluster and its clients in virtual time, and restarts members as a service manager would.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use raftlookupd_raft::{
    BootstrapMode, Error, MemberConfig, NodeHandle, READ_BARRIER_TIMEOUT, Security, StartupStatus,
    Status,
};
use tempfile::TempDir;
use tokio::sync::oneshot::{Receiver, error::TryRecvError};

use super::aimed_faults::DelayedStrike;
use super::clients::Clients;
use super::context::{self, HostId, SECOND, Time, between, choose, name, now, one_in};
use super::data_loss::DataCopy;
use super::disk::Space;
use super::file_system::FileSystem;
use super::network::{DIRECTORY_PREFIX, HOSTS, Network, address};
use super::observer::{self, OnlyVoter};
use super::operator::{Operator, PendingChange, REMOVED_ERROR};
use super::process::Process;
use super::properties::RECOVERY_TIMEOUT;
use super::tls::SimulatedTls;

/// The time that a member allows for a REGISTER.
pub const CLIENT_TIMEOUT: Duration = Duration::from_millis(500);

/// The wall clock at the start of a simulation.
pub const EPOCH: u64 = 1_700_000_000_000;

/// The duration of a read lease in the program, and the longest one in a simulation.
pub const LEASE_DURATION: Time = 5;
pub const MAX_LEASE_DURATION: Time = 50;

/// What stays the same during a simulation.
#[derive(Debug, Clone, Copy)]
pub struct Settings {
    pub voters: usize,
    pub read_lease: bool,
    pub lease_duration: Time,
    /// Whether a member keeps its `--initial-cluster` until it gets a new disk, as after a change that the operator has
    /// not followed up.
    pub keeps_lists: bool,
    pub snapshot_count: u64,
    /// The longest delay of a healthy link.
    pub max_delay: Time,
    /// The longest sync of a healthy disk.
    pub max_sync_time: Time,
    /// How long a member takes to apply some of its entries.
    pub apply_delay: Option<Duration>,
    /// Whether opening a connection costs the round trips of a cluster secret and TLS.
    pub is_secure: bool,
    /// `--heartbeat-interval`, and the bounds of `--election-timeout`.
    pub heartbeat_interval: Time,
    pub election_timeout: [Time; 2],
}

impl Settings {
    pub fn with_voters(voters: usize) -> Settings {
        Settings {
            voters,
            read_lease: false,
            lease_duration: LEASE_DURATION,
            keeps_lists: false,
            snapshot_count: 5_000,
            max_delay: 1,
            max_sync_time: 0,
            apply_delay: None,
            is_secure: false,
            heartbeat_interval: 100,
            election_timeout: [250, 400],
        }
    }
}

/// A machine.
pub struct Host {
    /// The name of its member. It differs from the host's own after a replacement.
    pub member_name: String,
    pub process: Option<Process>,
    pub file_system: FileSystem,
    /// The `--initial-cluster` of its last start on this disk.
    pub list: Option<BTreeMap<String, String>>,
    /// Whether that list was restored with the data path, and is no longer right.
    pub has_old_list: bool,
    /// What its member's last start has waited for.
    pub startup: StartupStatus,
    /// A copy of its data path that has not been restored yet.
    pub copy: Option<DataCopy>,
    /// Whether a fault has ended its member, which a repair starts again.
    pub is_down: bool,
    /// Whether another machine has got its member's name. Repairs then no longer start it.
    pub is_replaced: bool,
    pub is_paused: bool,
    /// Whether the power fails before its next repair.
    pub is_reset_at_repair: bool,
    /// How long its syncs take without a fault.
    sync_time: Time,
    /// How much longer they take now.
    pub disk_latency: Time,
    pub space: Space,
    /// When its faults end.
    pub repair_at: Option<Time>,
    /// When its member last ran.
    pub last_ran: Time,
    /// Whether its data path is an older copy, which the member may set aside.
    pub is_restored: bool,
    /// Whether its member has begun to set its data aside, and has not finished.
    pub is_setting_aside: bool,
    /// When the process started whose last changes could not be checked, because the power failed.
    pub unchecked_since: Option<Time>,
    /// Changes the configuration of its member at each start.
    pub configure: Option<Configure>,
    /// A part of the error with which its member may exit for good.
    pub expected_error: Option<&'static str>,
}

type Configure = Box<dyn Fn(&mut MemberConfig)>;

impl Host {
    fn new(name: String, directory: &Path, sync_time: Time) -> Host {
        Host {
            file_system: FileSystem::new(directory.join(&name)),
            member_name: name,
            process: None,
            list: None,
            has_old_list: false,
            startup: StartupStatus::default(),
            copy: None,
            is_down: false,
            is_replaced: false,
            is_reset_at_repair: false,
            is_paused: false,
            sync_time,
            disk_latency: 0,
            space: Space::Plenty,
            repair_at: None,
            last_ran: 0,
            is_restored: false,
            is_setting_aside: false,
            unchecked_since: None,
            configure: None,
            expected_error: None,
        }
    }

    /// Whether its member runs, or can return.
    pub fn is_in_use(&self) -> bool {
        self.process.is_some() || self.is_down || self.is_replaced
    }

    /// Whether its member does not run, or its disk is slow or full.
    pub fn is_faulty(&self) -> bool {
        let has_good_disk = self.disk_latency == 0 && matches!(self.space, Space::Plenty);
        self.process.is_none() || self.is_paused || !has_good_disk
    }
}

pub struct World {
    pub hosts: [Host; HOSTS],
    pub network: Network,
    pub clients: Clients,
    /// Whether the clients have stopped their background requests.
    pub is_idle: bool,
    /// The voters before the pending change.
    pub voters: BTreeSet<HostId>,
    pub pending_change: Option<PendingChange>,
    pub operator: Arc<Mutex<Operator>>,
    pub delayed_strikes: Vec<DelayedStrike>,
    pub settings: Settings,
    next_write_at: Time,
    /// A member that is read all the time, and until when.
    pub read_burst: (HostId, Time),
    dir: TempDir,
}

impl World {
    /// Starts the members of a new cluster.
    pub fn new(settings: Settings) -> World {
        tracing::info!("{settings:?}");
        // Syncs to a real disk would take most of the time.
        let dir = TempDir::with_prefix_in(DIRECTORY_PREFIX, "/dev/shm")
            .or_else(|_| TempDir::with_prefix(DIRECTORY_PREFIX))
            .unwrap();
        let new_host =
            |host| Host::new(name(host), dir.path(), between(0..=settings.max_sync_time));
        let mut world = World {
            hosts: std::array::from_fn(new_host),
            network: Network::new(settings.max_delay),
            clients: Clients::new(settings.lease_duration),
            is_idle: false,
            voters: (0..settings.voters).collect(),
            pending_change: None,
            operator: Arc::default(),
            delayed_strikes: Vec::new(),
            settings,
            next_write_at: 0,
            read_burst: (0, 0),
            dir,
        };
        observer::reset(
            world
                .hosts
                .iter()
                .map(|host| host.file_system.clone())
                .collect(),
            settings.apply_delay,
        );
        (0..settings.voters).for_each(|host| world.start(host));
        world
    }

    pub fn data_path(&self, host: HostId) -> PathBuf {
        self.dir.path().join(name(host))
    }

    /// The name of the member on a host.
    pub fn name(&self, host: HostId) -> String {
        self.hosts[host].member_name.clone()
    }

    /// The `--initial-cluster` that an operator would give this host now.
    pub fn current_list(&self, host: HostId) -> BTreeMap<String, String> {
        let listed = self.voters.iter().copied().chain([host]);
        let listed = listed.map(|host| (self.name(host), address(host).to_string()));
        listed.collect()
    }

    pub fn start(&mut self, host: HostId) {
        tracing::info!("start {}", name(host));
        let is_kept = self.settings.keeps_lists || self.hosts[host].has_old_list;
        let kept = self.hosts[host].list.take().filter(|_| is_kept);
        let listed = kept.unwrap_or_else(|| self.current_list(host));
        self.hosts[host].list = Some(listed.clone());
        let [min_election_timeout, max_election_timeout] =
            self.settings.election_timeout.map(Duration::from_millis);
        // The other timeouts are the program's defaults. Whatever depends on the real machine is off.
        let mut config = MemberConfig {
            name: self.name(host),
            data_path: self.data_path(host),
            peer_listener: None,
            peer_broadcast_address: address(host).to_string(),
            tcp_address: String::new(),
            security: Security {
                transport: self.settings.is_secure.then(|| Arc::new(SimulatedTls) as _),
                secret: None,
            },
            bootstrap_mode: BootstrapMode::InitialCluster(listed),
            max_peer_connections: 256,
            peer_allow: None,
            heartbeat_interval: Duration::from_millis(self.settings.heartbeat_interval),
            election_timeout: min_election_timeout..max_election_timeout,
            read_lease: self.settings.read_lease,
            member_timeout: Duration::from_secs(300),
            wall_clock: || EPOCH + now(),
            snapshot_count: self.settings.snapshot_count,
            min_free_bytes: None,
            max_memory_bytes: Some(0),
            scrub_interval: Duration::ZERO,
            registration_retention: Duration::ZERO,
            common_settings: Vec::new(),
            startup: Default::default(),
            unusable_files: Default::default(),
        };
        if let Some(configure) = &self.hosts[host].configure {
            configure(&mut config);
        }
        self.hosts[host].startup = config.startup.clone();
        self.restore_power(host);
        observer::with(|observer| observer.invariants.loading.insert(host));
        let (file_system, lease) = (&self.hosts[host].file_system, self.settings.lease_duration);
        let lease = Duration::from_millis(lease);
        let process = Process::start(host, config, &self.network, file_system, lease);
        self.clients.record_start(&self.name(host));
        self.hosts[host].process = Some(process);
        self.hosts[host].is_down = false;
    }

    /// Ends the process of a host, without warning.
    pub fn stop(&mut self, host: HostId) {
        if let Some(process) = self.hosts[host].process.take() {
            let started_at = process.started_at;
            drop(process);
            let is_namesake = |other: &Host| other.member_name == self.hosts[host].member_name;
            if !self
                .hosts
                .iter()
                .any(|other| other.process.is_some() && is_namesake(other))
            {
                self.clients.record_crash(&self.name(host));
            }
            self.check_data_is_kept(host, started_at);
        }
    }

    pub fn run_for(&mut self, time: Time) {
        (0..time).for_each(|_| self.tick());
    }

    pub fn run_until(&mut self, condition: impl Fn(&World) -> bool) {
        let deadline = now() + RECOVERY_TIMEOUT;
        while !condition(self) {
            assert!(
                now() < deadline,
                "the history does not reach the state that it needs"
            );
            self.tick();
        }
    }

    /// Runs one millisecond.
    pub fn tick(&mut self) {
        context::advance_one_millisecond();
        self.network.tick();
        if !self.is_idle {
            self.send_requests();
        }
        for host in 0..HOSTS {
            if self.hosts[host].repair_at == Some(now()) {
                self.repair(host);
            }
            self.tick_host(host);
            self.complete_strikes(host);
        }
        if self.settings.read_lease {
            self.check_leases();
        }
        if now().is_multiple_of(10) {
            self.check_served_registries();
        }
        if now().is_multiple_of(SECOND / 2) {
            self.check_rollback_alarms();
        }
    }

    /// A lease is wrong whether or not a client reads under it.
    fn check_leases(&self) {
        for host in (0..HOSTS).filter(|host| self.has_clients(*host)) {
            if self.inspect(host, NodeHandle::has_read_lease) == Some(true) {
                observer::check(|invariants| invariants.reads.check_lease(host));
            }
        }
    }

    /// Clients avoid a member that was restored to its time as the only voter, while it may answer as current.
    pub fn has_clients(&self, host: HostId) -> bool {
        observer::only_voter(host).is_none_or(|state| state == OnlyVoter::Reached)
    }

    fn tick_host(&mut self, id: HostId) {
        let is_replacing = self.hosts.iter().any(|host| host.is_replaced);
        let host = &mut self.hosts[id];
        let Some(process) = host.process.as_mut().filter(|_| !host.is_paused) else {
            return;
        };
        host.last_ran = now();
        let is_expected = |error: &Error| {
            host.expected_error
                .is_some_and(|text| error.to_string().contains(text))
        };
        let has_used_disk = process.tick(host.sync_time + host.disk_latency, host.space);
        let started_at = process.started_at;
        match process.exit_error() {
            _ if !host.file_system.has_power() => self.cut_power(id),
            None if has_used_disk => self.check_data_is_kept(id, started_at),
            None => {}
            Some(error) if is_expected(error) => {
                if error.to_string().contains(REMOVED_ERROR) {
                    self.check_removal(id);
                }
                self.stop(id);
            }
            Some(Error::DataPathOutdated(_)) => {
                self.check_is_restored(id);
                self.stop(id);
                self.start(id);
            }
            // The member has set its data aside, and cannot join with this list.
            Some(Error::Membership(reason))
                if host.has_old_list
                    && !host.is_restored
                    && reason.contains("--initial-cluster: ") =>
            {
                self.correct_list(id);
            }
            // With a list that names only itself, the member leaves its data to the operator.
            Some(Error::Membership(reason))
                if host.list.as_ref().is_some_and(|list| list.len() == 1)
                    && host.has_old_list
                    && reason.contains("recover --set-aside") =>
            {
                self.stop(id);
            }
            // The machine that it was to replace has returned first.
            Some(Error::Membership(reason)) if is_replacing && reason.contains("is running at") => {
                self.crash(id);
                // That machine may have been stopped since, and the repair would then have missed this one.
                if !self
                    .hosts
                    .iter()
                    .any(|it| it.is_replaced && it.process.is_some())
                {
                    self.start(id);
                }
            }
            // A member whose batch is refused before it hears of its removal names that as one of the possible causes.
            Some(error @ (Error::Removed(_) | Error::Membership(_))) => {
                let error = error.to_string();
                let may_be_removed = self.possible_voters().any(|voters| !voters.contains(&id));
                assert!(
                    may_be_removed && error.contains("removed"),
                    "{} has stopped: {error}",
                    name(id)
                );
                self.check_removal(id);
                self.stop(id);
                // The machine that it was to replace has returned, and has kept its name. The operator tries again.
                if self.is_replacement(id) {
                    self.wipe(id);
                }
            }
            Some(error) => panic!("{} has stopped: {error}", name(id)),
        }
    }

    /// Sends about four writes a second to random members, and reads right after each acknowledgement.
    fn send_requests(&mut self) {
        if now() >= self.next_write_at {
            self.next_write_at = now() + between(1..=500);
            self.write(self.any_voter(), CLIENT_TIMEOUT);
            self.read(self.any_member(), READ_BARRIER_TIMEOUT);
            if one_in(8) {
                self.request(self.any_voter(), |node| {
                    self.clients.clone().delete_as_member(node, CLIENT_TIMEOUT)
                });
            }
            // Only a member that is read all the time has a lease during the write.
            if self.settings.read_lease && one_in(4) && now() >= self.read_burst.1 {
                self.read_burst = (
                    self.any_member(),
                    now() + 5 * self.settings.lease_duration / 2,
                );
            }
        }
        if self.clients.is_cycle_ready() {
            self.write_in_cycle(self.any_voter());
        }
        let (reader, until) = self.read_burst;
        if now() < until && now().is_multiple_of(self.settings.lease_duration / LEASE_DURATION) {
            self.read(reader, READ_BARRIER_TIMEOUT);
        }
        if self.clients.take_new_ack() {
            self.read(self.any_member(), READ_BARRIER_TIMEOUT);
        }
    }

    /// A voter, or any other machine that runs: a learner, or a member that does not know of its removal.
    pub fn any_member(&self) -> HostId {
        let is_member =
            |host: &HostId| self.voters.contains(host) || self.hosts[*host].process.is_some();
        choose(&Vec::from_iter((0..HOSTS).filter(is_member)))
    }

    pub fn any_voter(&self) -> HostId {
        choose(&Vec::from_iter(self.voters.iter().copied()))
    }

    pub fn write(&self, host: HostId, timeout: Duration) -> Option<Receiver<bool>> {
        self.request(host, |node| self.clients.clone().write(node, timeout))
    }

    pub fn write_in_cycle(&self, host: HostId) {
        if one_in(2) {
            self.request(host, |node| self.clients.clone().write_in_vain(node));
        }
        let length = choose(&[2, 2, 3]);
        self.request(host, |node| {
            self.clients.clone().write_in_cycle(node, length)
        });
    }

    pub fn read(&self, host: HostId, timeout: Duration) -> Option<Receiver<bool>> {
        self.request(host, |node| self.clients.clone().read(node, timeout))
    }

    /// Sends a request to a member; `None` if the member is down or starting, or has no clients.
    pub fn request<F>(
        &self,
        host: HostId,
        request: impl FnOnce(NodeHandle) -> F,
    ) -> Option<Receiver<F::Output>>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        let process = self.hosts[host].process.as_ref()?;
        self.has_clients(host).then(|| process.spawn(request))?
    }

    /// Runs until a request has a response; `None` if its member ends, or does not respond for ten seconds.
    pub fn wait_for<T>(&mut self, request: Option<Receiver<T>>) -> Option<T> {
        let mut request = request?;
        for _ in 0..10 * SECOND {
            match request.try_recv() {
                Err(TryRecvError::Empty) => self.tick(),
                response => return response.ok(),
            }
        }
        None
    }

    /// Runs a request at a member, as soon as the member has started.
    pub fn call<F>(&mut self, host: HostId, request: impl FnOnce(NodeHandle) -> F) -> F::Output
    where
        F: Future<Output: Send> + Send + 'static,
    {
        self.run_until(|world| world.inspect(host, |_| ()).is_some());
        self.wait_for(self.request(host, request)).unwrap()
    }

    /// Reads the state of a member; `None` if the member is down, paused or starting.
    pub fn inspect<T>(&self, host: HostId, query: impl FnOnce(&NodeHandle) -> T) -> Option<T> {
        let host = &self.hosts[host];
        host.process
            .as_ref()
            .filter(|_| !host.is_paused)?
            .inspect(query)
    }

    pub fn status_of(&self, host: HostId) -> Status {
        self.inspect(host, NodeHandle::status).unwrap()
    }

    /// The member that leads a quorum, and its status.
    pub fn leader(&self) -> Option<(HostId, Status)> {
        // Less than the leader lease, so no other member has been elected since.
        let leads = |node: &NodeHandle| {
            node.leads_with_quorum(Duration::from_millis(350))
                .then(|| node.status())
        };
        let mut hosts = (0..HOSTS).filter(|host| self.has_clients(*host));
        hosts.find_map(|host| Some((host, self.inspect(host, leads)??)))
    }
}
