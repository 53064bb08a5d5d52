//! Runs one member: binds its listeners before it changes anything on disk, then loads the registry, serves, and stops.

mod data_path;
mod panics;
mod peer_address;
pub(crate) mod preflight;
mod scheduled_backups;
mod settings_exchange;
pub mod signals;
pub mod system_limits;
pub(crate) mod systemd;

use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use raftlookupd_raft::health::CommonSetting;
use raftlookupd_raft::storage::data_dir::is_in_use;
use raftlookupd_raft::storage::fs::durable::disk_space;
use raftlookupd_raft::{
    BootstrapMode, MemberConfig, Networks, NodeHandle, StartupStatus, Tasks, UnusableFiles,
    registration_timeout,
};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinHandle;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::config::{Config, DEFAULT_PEER_PORT, NsqdAck};
use crate::error::{Error, Result};
use crate::http;
use crate::http::HttpSockets;
use crate::http::cache::ResponseCache;
use crate::http::limits::RequestLimiter;
use crate::http::read::NO_REGISTRY_DELAY;
use crate::http::response_pool::ResponsePools;
use crate::http::{AppState, MAX_CONCURRENT_BACKUPS, watch_limiter, write_timeout};
use crate::logging::Log;
use crate::metrics::Metrics;
use crate::net::accept::{ConnectionLimiter, LimiterConfig};
use crate::net::address::join_host_port;
use crate::net::listen;
use crate::nsqd::broadcast_check::BroadcastCheck;
use crate::nsqd::handle::OwnerHandle;
use crate::nsqd::owner::OwnerSettings;
use crate::nsqd::repair::live::LiveEnvironment;
use crate::nsqd::repair::{ChannelRepair, pause_file};
use crate::nsqd::{IdentifyResponse, TcpState, connection};
use crate::security::InterfaceSecurity;
use crate::server::system_limits::{ConnectionLimits, raise_open_file_limit};
use crate::server::systemd::SystemdNotifier;
use crate::text::durations::{format_duration, unix_millis};
use data_path::{
    DataPathCandidates, ServiceLock, disk_full_error, explain_permission_error, is_locked_error,
};
use panics::PanicMonitor;
use scheduled_backups::ScheduledBackups;
use settings_exchange::SettingsExchange;

/// How long the Raft node may take to shut down. All acknowledged data is on disk already.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(3);

/// A member that is still catching up this long after its start serves its older registry. Soon afterwards, it would
/// respond from its sessions alone, and nsqds would trust those shorter lists.
const OLD_REGISTRY_DELAY: Duration = NO_REGISTRY_DELAY.saturating_sub(Duration::from_millis(100));

/// Runs a member until `stop` is cancelled. HTTP requests may change the level of `log`.
///
/// # Errors
/// Why the member could not start, or cannot continue.
pub async fn run(config: Config, log: Log, stop: CancellationToken) -> Result<()> {
    run_with(config, log, stop, Tasks::default()).await
}

/// Runs a member, which supervises these tasks together with its own.
async fn run_with(
    config: Config,
    log: Log,
    stop: CancellationToken,
    mut tasks: Tasks,
) -> Result<()> {
    let panics = PanicMonitor::install();
    let (mut security, metrics) = preflight::prepare(&config)?;
    let listeners = Listeners::bind(&config)?;
    let limits = raise_open_file_limit(config.repair_channels);
    let mut member = Member::new(
        config,
        metrics,
        &security,
        limits,
        listeners.http.port()?,
        &mut tasks,
    );
    let (tcp_state, app_state) = member.server_states(&listeners, limits, &security, log)?;
    let peer_address = listeners.peers.as_ref().map(local_address).transpose()?;
    if let Some(address) = peer_address {
        tracing::info!("PEERS: listening on {address}");
        tasks.spawn_finite(peer_address::check(&member.config, address));
    }
    let tcp_port = tcp_state.identify_response.tcp_port;
    let peers = PeerInterface {
        listener: listeners.peers,
        port: peer_address.map_or(0, |address| address.port()),
        max_connections: limits.peers,
        security: security.peers.clone(),
        unusable_files: security.unusable_files.clone(),
        startup: app_state.startup.clone(),
        tcp_address: join_host_port(member.config.broadcast_address(), tcp_port),
    };
    let servers = Servers::start(listeners.tcp, tcp_state, listeners.http, app_state)?;
    if let Some(reload_task) = security.take_reload_task() {
        tasks.spawn(reload_task);
    }
    let notifier =
        spawn_systemd_notifier(&mut tasks, member.owner.clone(), member.loaded.subscribe());
    let mut supervisor = Supervisor {
        servers,
        tasks,
        panics,
    };
    let live = async {
        let node = supervisor
            .supervise(member.start(listeners.data_path, &peers))
            .await?;
        member.spawn_node_tasks(&node, &mut supervisor.tasks);
        supervisor
            .supervise(async { Err(Error::Fatal(node.wait_for_fatal_error().await)) })
            .await
    };
    let ended = tokio::select! {
        failed = live => failed,
        () = stop.cancelled() => Ok(()),
    };
    member.shut_down(supervisor, &notifier, ended.is_ok()).await;
    ended
}

/// The state that a member's startup and shutdown share. A startup can be cancelled, so it records here what the
/// shutdown has to release.
struct Member {
    config: Config,
    metrics: Arc<Metrics>,
    owner: OwnerHandle,
    repair: Option<Arc<ChannelRepair>>,
    broadcast_check: Arc<BroadcastCheck>,
    settings_exchange: SettingsExchange,
    /// The Raft node, as soon as it runs.
    started: Option<NodeHandle>,
    /// The Raft node, as soon as its registry may be served.
    loaded: watch::Sender<Option<NodeHandle>>,
    service_lock: Option<ServiceLock>,
}

impl Member {
    fn new(
        config: Config,
        metrics: Arc<Metrics>,
        security: &InterfaceSecurity,
        limits: ConnectionLimits,
        http_port: u16,
        tasks: &mut Tasks,
    ) -> Member {
        let (loaded, node) = watch::channel(None);
        let timeout = config.inactive_producer_timeout;
        let (_, election_timeout) = config.raft_timing();
        let owner_settings = OwnerSettings {
            commit_timeout: registration_timeout(election_timeout.start),
            fast_nsqd_start: config.fast_nsqd_start,
            nsqd_ack: config.nsqd_ack,
            ..OwnerSettings::with_timeout(timeout)
        };
        if config.nsqd_ack == NsqdAck::Receipt {
            tracing::info!("TCP: acknowledging registrations on receipt, before their commit");
        }
        let owner = OwnerHandle::new(owner_settings, node, metrics.clone());
        tasks.spawn(owner.clone().run(timeout));
        let repair = security.nsqd_tls.clone().map(|tls| {
            tracing::info!("TCP: repairing the channels of nsqds");
            let environment = LiveEnvironment::new(
                owner.clone(),
                loaded.subscribe(),
                tls,
                config.repair_allow.clone(),
            );
            let repair =
                ChannelRepair::new(environment, limits.visits, rand::random(), metrics.clone());
            tasks.spawn(repair.clone().run());
            repair
        });
        let broadcast_check = Arc::new(BroadcastCheck::new(join_host_port(
            config.broadcast_address(),
            http_port,
        )));
        let settings_exchange = SettingsExchange::new(
            &config,
            security.auth.clone(),
            metrics.clone(),
            repair.clone(),
            broadcast_check.clone(),
        );
        Member {
            config,
            metrics,
            owner,
            repair,
            broadcast_check,
            settings_exchange,
            started: None,
            loaded,
            service_lock: None,
        }
    }

    /// Builds the states of the V1 server and of the HTTP server.
    fn server_states(
        &self,
        listeners: &Listeners,
        limits: ConnectionLimits,
        security: &InterfaceSecurity,
        log: Log,
    ) -> Result<(TcpState, AppState)> {
        let (config, metrics, owner) = (&self.config, &self.metrics, &self.owner);
        let tcp_limiter = connection_limiter("TCP", limits.tcp, config, &config.tcp_allow);
        let http_limiter = connection_limiter("HTTP", limits.http, config, &config.http_allow);
        let tcp_address = local_address(&listeners.tcp)?;
        let http_port = listeners.http.port()?;
        let (_, election_timeout) = config.raft_timing();
        let tcp_state = TcpState {
            limiter: tcp_limiter.clone(),
            announce_allow: config.announce_allow.clone(),
            metrics: metrics.clone(),
            owner: owner.clone(),
            nsqd_ack: config.nsqd_ack,
            repair: self.repair.clone(),
            broadcast_check: self.broadcast_check.clone(),
            identify_response: IdentifyResponse {
                broadcast_address: config.broadcast_address().into(),
                hostname: config.hostname.clone(),
                tcp_port: tcp_address.port(),
                http_port,
            },
            tls: security.client_tls.clone(),
        };
        let app_state = AppState {
            member_name: config.name().into(),
            announced_address: join_host_port(config.broadcast_address(), http_port),
            tcp_listen_address: tcp_address.to_string(),
            inactive_producer_timeout: config.inactive_producer_timeout,
            tombstone_lifetime: config.tombstone_lifetime,
            write_timeout: write_timeout(election_timeout.start),
            request_limiter: config
                .max_request_rate_per_client
                .map(|limit| RequestLimiter::new(limit.try_into().unwrap_or(u32::MAX))),
            auth: security.auth.clone(),
            log,
            metrics: metrics.clone(),
            response_pools: ResponsePools::default(),
            cache: ResponseCache::default(),
            backup_permits: Arc::new(Semaphore::new(MAX_CONCURRENT_BACKUPS)),
            owner: owner.clone(),
            repair: self.repair.clone(),
            broadcast_check: self.broadcast_check.clone(),
            watch_limiter: watch_limiter(limits.http),
            tcp_limiter,
            http_limiter,
            node: self.loaded.subscribe(),
            startup: StartupStatus::default(),
        };
        Ok((tcp_state, app_state))
    }

    /// Starts the Raft node, and passes it to the servers when its registry may be served.
    async fn start(
        &mut self,
        data_path: DataPathCandidates,
        peers: &PeerInterface,
    ) -> Result<NodeHandle> {
        let config = |data_path| node_config(&self.config, peers, data_path);
        let (node, dir, lock) = start_node(data_path, config, &self.owner, &peers.startup).await?;
        self.service_lock = lock;
        log_summary(&self.config, &node);
        self.settings_exchange.publish(&node);
        self.started = Some(node.clone());
        if let Some(repair) = &self.repair {
            repair.open_data_path(&dir).await;
        }
        let serve_in = OLD_REGISTRY_DELAY.saturating_sub(peers.startup.elapsed());
        tokio::select! {
            () = node.wait_until_caught_up() => {}
            () = tokio::time::sleep(serve_in), if node.has_registry() => node.fail_barriers_fast(),
            error = node.wait_for_fatal_error() => return Err(Error::Fatal(error)),
        }
        self.loaded.send_replace(Some(node.clone()));
        if self.repair.is_none() {
            // Only now, because a start that fails must change nothing on disk.
            let dir = dir.clone();
            let _ = tokio::task::spawn_blocking(move || pause_file::discard_notes(&dir)).await;
        }
        Ok(node)
    }

    fn spawn_node_tasks(&self, node: &NodeHandle, tasks: &mut Tasks) {
        tasks.spawn(self.settings_exchange.clone().run(node.clone()));
        if let Some(schedule) = self.config.backup_schedule() {
            let backups = ScheduledBackups {
                schedule,
                node: node.clone(),
                metrics: self.metrics.clone(),
            };
            tasks.spawn(backups.run());
        }
    }

    /// Stops whatever has started. `is_requested` is false if the member stops because of a failure.
    async fn shut_down(
        self,
        supervisor: Supervisor,
        notifier: &SystemdNotifier,
        is_requested: bool,
    ) {
        drop(self.service_lock);
        if let Some(repair) = self.repair.as_ref().filter(|_| is_requested) {
            repair.stop().await;
        }
        if let Some(node) = &self.started {
            node.announce_shutdown();
        }
        drop(supervisor.tasks);
        notifier.notify_stopping().await;
        supervisor.servers.stop().await;
        if is_requested {
            self.owner.flush_receipts().await;
        }
        if let Some(node) = self.started {
            shut_down_node(node).await;
        }
        if is_requested {
            tracing::info!("stopped");
        }
    }
}

/// Says what this member is, because several single members look like a cluster until they disagree.
fn log_summary(config: &Config, node: &NodeHandle) {
    let status = node.status();
    // A member that has yet to join knows the others only from its configuration.
    let members = match status.members.len() {
        0 => status.initial_cluster.len(),
        known => known,
    };
    let kind = if members > 1 {
        format!("one of {members} members, replicated")
    } else {
        "a single member, not replicated".into()
    };
    let settings = config
        .missing_settings_advice()
        .unwrap_or("it has the recommended settings");
    tracing::info!("MEMBER: {} is {kind}; {settings}", config.name());
}

fn connection_limiter(
    name: &'static str,
    limit: usize,
    config: &Config,
    allowed: &Option<Networks>,
) -> ConnectionLimiter {
    ConnectionLimiter::with_config(LimiterConfig {
        interface: name,
        max_connections: limit,
        max_per_client: config
            .max_connections_per_client
            .map(|limit| limit.try_into().unwrap_or(usize::MAX)),
        allowlist: allowed.clone(),
        has_idle_connections: name == "HTTP",
    })
}

/// Starts a task that notifies systemd. Counting the sessions needs the locks of the owner and of the registry, so a
/// member that hangs sends no watchdog keep-alives.
fn spawn_systemd_notifier(
    tasks: &mut Tasks,
    owner: OwnerHandle,
    mut node: watch::Receiver<Option<NodeHandle>>,
) -> Arc<SystemdNotifier> {
    let notifier = Arc::new(SystemdNotifier::from_environment());
    let reporting = notifier.clone();
    // The task ends after the start unless the watchdog is enabled.
    tasks.spawn_finite(async move {
        let loaded = async {
            // The sender lives until this task is aborted.
            let node = node
                .wait_for(Option::is_some)
                .await
                .ok()
                .and_then(|node| node.clone());
            if let Some(node) = node {
                node.wait_until_caught_up().await;
            }
        };
        let check = || {
            owner.counts();
        };
        reporting.run(loaded, check).await;
    });
    notifier
}

/// The parts of a member that run in the background. The member stops if one of them ends.
struct Supervisor {
    servers: Servers,
    tasks: Tasks,
    panics: PanicMonitor,
}

impl Supervisor {
    /// Waits for `work`, or fails as soon as a part does.
    async fn supervise<T>(&mut self, work: impl Future<Output = Result<T>>) -> Result<T> {
        let reason = tokio::select! {
            // A panic explains more than the failures that follow from it.
            biased;
            panic = self.panics.wait_for_fatal() => panic,
            done = work => return done,
            failure = self.tasks.wait_for_failure() => failure,
            server = self.servers.wait_for_exit() => format!("{server} ended"),
        };
        Err(Error::Bug(reason))
    }
}

async fn shut_down_node(node: NodeHandle) {
    let closed = tokio::time::timeout(SHUTDOWN_TIMEOUT, node.shutdown()).await;
    if closed.is_err() {
        tracing::warn!("the registry did not close in time; no acknowledged data is lost");
    }
}

/// Where and how other members connect.
struct PeerInterface {
    /// `None` for a cluster of one.
    listener: Option<TcpListener>,
    /// 0 without a listener.
    port: u16,
    max_connections: usize,
    security: raftlookupd_raft::Security,
    unusable_files: UnusableFiles,
    startup: StartupStatus,
    /// Where nsqds reach this member. It is shared with the other members.
    tcp_address: String,
}

/// How long a data path may stay locked after its member has closed its ports: longer than a shutdown takes.
const DATA_PATH_RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

const DATA_PATH_POLL_INTERVAL: Duration = Duration::from_millis(50);

const DISK_FULL_RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// A start reads the whole log, so it is not repeated while the disk has less free space than this.
const MIN_RETRY_FREE_BYTES: u64 = 1 << 20;

/// Starts the Raft node on the preferred data path, or on the fallback if another process holds that path. Waits for a
/// former process of this member to release its path, and for space on a full disk.
async fn start_node(
    data_path: DataPathCandidates,
    config: impl Fn(PathBuf) -> Result<MemberConfig>,
    owner: &OwnerHandle,
    startup: &StartupStatus,
) -> Result<(NodeHandle, PathBuf, Option<ServiceLock>)> {
    let has_waited_for_space = AtomicBool::new(false);
    let start = async |dir: &Path| loop {
        let started = NodeHandle::start(config(dir.into())?, owner.shared_owner());
        let started = started.await.map_err(Error::Start);
        match disk_full_error(&started) {
            Some(error) => wait_for_space(dir, &error.to_string(), startup).await,
            None => return started,
        }
        has_waited_for_space.store(true, Ordering::Relaxed);
    };
    let mut dir = &data_path.preferred;
    let mut started = start(dir).await;
    if is_locked_error(&started) {
        tracing::info!(
            "DATA: waiting up to {} for another process to release {}",
            format_duration(DATA_PATH_RELEASE_TIMEOUT),
            dir.display()
        );
        let end = Instant::now() + DATA_PATH_RELEASE_TIMEOUT;
        while is_locked_error(&started) && Instant::now() < end {
            tokio::time::sleep(DATA_PATH_POLL_INTERVAL).await;
            if !is_in_use(dir) {
                started = start(dir).await;
            } else if data_path.fallback.is_some() && ServiceLock::is_held(dir) {
                break;
            }
        }
    }
    // A member that has waited for space may have data in the preferred directory, even if that is locked now.
    if let Some(other) = &data_path.fallback
        && is_locked_error(&started)
        && !has_waited_for_space.load(Ordering::Relaxed)
    {
        dir = other;
        started = start(dir).await;
    }
    let node = started.map_err(|error| explain_permission_error(error, dir))?;
    tracing::info!("DATA: stored in {}", dir.display());
    // Never lock a directory that the operator has chosen: an nsqd may share it, and takes the same kind of lock.
    let lock = data_path
        .fallback
        .as_ref()
        .and_then(|_| ServiceLock::acquire(dir));
    Ok((node, dir.clone(), lock))
}

/// Waits until another start is worth trying. The member keeps running, because it can list its nsqds without a disk.
async fn wait_for_space(dir: &Path, error: &str, startup: &StartupStatus) {
    let has_no_inodes = disk_space(dir).is_ok_and(|space| space.free_inodes == Some(0));
    let reason = if has_no_inodes {
        format!("{error}. The disk has no free inodes: delete some files")
    } else {
        format!("{error}. Free some disk space")
    };
    if startup
        .wait_reason()
        .is_none_or(|(known, _)| known != reason)
    {
        tracing::error!(
            error,
            "disk full: the registry is not loaded until space is freed, so only connected nsqds are listed"
        );
        startup.set_waiting(&reason);
    }
    loop {
        tokio::time::sleep(DISK_FULL_RETRY_INTERVAL).await;
        if !disk_space(dir).is_ok_and(|space| space.free_bytes < MIN_RETRY_FREE_BYTES) {
            return;
        }
    }
}

/// Settings that all members should share. If they differ, the response to a lookup depends on the member, or the
/// expiry of names depends on the leader.
fn common_settings(config: &Config) -> Vec<CommonSetting> {
    let settings = [
        (
            "--inactive-producer-timeout",
            config.inactive_producer_timeout,
        ),
        ("--tombstone-lifetime", config.tombstone_lifetime),
        ("--registration-retention", config.registration_retention),
    ];
    settings
        .map(|(flag, value)| CommonSetting {
            flag: flag.into(),
            value: format_duration(value),
        })
        .into()
}

fn node_config(config: &Config, peers: &PeerInterface, data_path: PathBuf) -> Result<MemberConfig> {
    let listener = peers
        .listener
        .as_ref()
        .map(TcpListener::try_clone)
        .transpose()
        .map_err(|source| Error::System {
            action: "duplicate the peer listener",
            source,
        })?;
    let (heartbeat_interval, election_timeout) = config.raft_timing();
    Ok(MemberConfig {
        max_peer_connections: peers.max_connections,
        security: peers.security.clone(),
        peer_broadcast_address: config.peer_broadcast_address(peers.port),
        peer_listener: listener,
        peer_allow: config.peer_allow.clone(),
        name: config.name().into(),
        data_path,
        bootstrap_mode: match &config.initial_cluster {
            Some(members) => BootstrapMode::InitialCluster(members.clone()),
            None => BootstrapMode::SingleMember,
        },
        heartbeat_interval,
        election_timeout,
        read_lease: config.read_lease,
        member_timeout: config.inactive_producer_timeout,
        wall_clock: unix_millis,
        snapshot_count: config.snapshot_count,
        min_free_bytes: config.min_free_bytes,
        max_memory_bytes: config.max_memory_bytes,
        scrub_interval: config.scrub_interval,
        registration_retention: config.registration_retention,
        startup: peers.startup.clone(),
        unusable_files: peers.unusable_files.clone(),
        common_settings: common_settings(config),
        tcp_address: peers.tcp_address.clone(),
    })
}

/// How long to wait for connections to close. Only clients that do not read need this long.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(400);

/// The tasks that serve V1 and HTTP, and the guard that stops them when it is dropped.
struct Servers {
    addresses: Vec<(&'static str, SocketAddr)>,
    stop_guard: DropGuard,
    tcp: JoinHandle<()>,
    http: JoinHandle<()>,
}

impl Servers {
    fn start(
        tcp: TcpListener,
        tcp_state: TcpState,
        http: HttpListeners,
        app_state: AppState,
    ) -> Result<Servers> {
        let stop = CancellationToken::new();
        let listeners = [
            ("TCP", Some(&tcp)),
            ("HTTP", http.plain.as_ref()),
            ("HTTPS", http.tls.as_ref()),
        ];
        let mut addresses = Vec::new();
        for (name, listener) in listeners {
            if let Some(listener) = listener {
                addresses.push((name, local_address(listener)?));
            }
        }
        for (name, address) in &addresses {
            tracing::info!("{name}: listening on {address}");
        }
        let (tcp_state, app_state) = (Arc::new(tcp_state), Arc::new(app_state));
        let tcp = listen::into_tokio(tcp)?;
        let http = HttpSockets {
            plain: http.plain.map(listen::into_tokio).transpose()?,
            tls: match (http.tls, &tcp_state.tls) {
                (Some(listener), Some(tls)) => Some((listen::into_tokio(listener)?, tls.clone())),
                _ => None,
            },
        };
        let tcp = connection::accept_nsqds(tcp, tcp_state, stop.clone());
        let http = http::serve(http, app_state, stop.clone());
        Ok(Servers {
            addresses,
            stop_guard: stop.drop_guard(),
            tcp: tokio::spawn(tcp),
            http: tokio::spawn(http),
        })
    }

    /// Resolves when one of the servers ends by itself, which is a bug.
    async fn wait_for_exit(&mut self) -> &'static str {
        tokio::select! {
            _ = &mut self.tcp => "the V1 server",
            _ = &mut self.http => "the HTTP server",
        }
    }

    /// Stops both servers, and closes their connections.
    async fn stop(self) {
        for (name, address) in self.addresses {
            tracing::info!("{name}: closing {address}");
        }
        drop(self.stop_guard);
        let both = async {
            for task in [self.tcp, self.http] {
                // A task that `wait_for_exit` has polled to completion must not be polled again.
                if !task.is_finished() {
                    let _ = task.await;
                }
            }
        };
        if tokio::time::timeout(DRAIN_TIMEOUT, both).await.is_err() {
            tracing::debug!("some connections did not close in time");
        }
    }
}

/// The listeners of a member.
struct Listeners {
    tcp: TcpListener,
    /// Plain HTTP, HTTPS or both.
    http: HttpListeners,
    /// `None` for a cluster of one without `--peer-address`. Several nsqlookupds can share a host,
    /// so their replacements must not all use the same additional port.
    peers: Option<TcpListener>,
    data_path: DataPathCandidates,
}

/// The listeners of the HTTP interface, of which there is at least one.
struct HttpListeners {
    plain: Option<TcpListener>,
    tls: Option<TcpListener>,
}

impl HttpListeners {
    /// The port that the response to IDENTIFY reports.
    fn port(&self) -> Result<u16> {
        let listener = self.plain.as_ref().or(self.tls.as_ref());
        listener.map_or(Ok(0), |listener| Ok(local_address(listener)?.port()))
    }
}

static DEFAULT_PEER_ADDRESS: LazyLock<String> =
    LazyLock::new(|| format!("0.0.0.0:{DEFAULT_PEER_PORT}"));

/// Where the member listens for its peers; `None` if that depends on the membership in its data path.
fn configured_peer_address(config: &Config) -> Option<&str> {
    let default = config
        .initial_cluster
        .as_ref()
        .map(|_| DEFAULT_PEER_ADDRESS.as_str());
    config.peer_address.as_deref().or(default)
}

impl Listeners {
    fn bind(config: &Config) -> Result<Listeners> {
        let bind = |address: Option<&str>| address.map(listen::bind).transpose();
        let tcp = listen::bind(&config.tcp_address)?;
        let http = HttpListeners {
            plain: bind(config.http_address())?,
            tls: bind(config.https_address())?,
        };
        let data_path = DataPathCandidates::choose(config, local_address(&tcp)?.port());
        let is_alone = || {
            let alone = raftlookupd_raft::is_single_member(&data_path.preferred);
            alone.map_err(|error| {
                explain_permission_error(Error::Start(error), &data_path.preferred)
            })
        };
        let peers = match configured_peer_address(config) {
            Some(address) => Some(listen::bind(address)?),
            None if is_alone()? => None,
            None => Some(listen::bind(&DEFAULT_PEER_ADDRESS)?),
        };
        Ok(Listeners {
            tcp,
            http,
            peers,
            data_path,
        })
    }
}

/// Returns the actual address of a listener, whose port may have been chosen by the system.
fn local_address(listener: &TcpListener) -> Result<SocketAddr> {
    listener.local_addr().map_err(|source| Error::System {
        action: "get the address of a listener",
        source,
    })
}

#[cfg(test)]
mod tests;
