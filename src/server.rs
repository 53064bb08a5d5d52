//! Runs one member: binds its listeners before it changes anything on disk, then loads the registry, serves, and stops.

mod announced_address;
mod data_path;
mod listeners;
mod node_start;
mod panics;
mod peer_address;
pub(crate) mod preflight;
pub mod restart;
mod scheduled_backups;
pub mod signals;
mod supervisor;
pub mod system_limits;
pub(crate) mod systemd;
mod value_exchange;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{LocalBoxFuture, join};
use raftlookupd_raft::{
    LogRateLimiter, Networks, NodeHandle, StartupStatus, Tasks, registration_timeout,
};
use tokio::sync::{Semaphore, watch};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::auth::local_token::LocalToken;
use crate::config::{Config, NsqdAck};
use crate::error::{Error, Result};
use crate::http::cache::ResponseCache;
use crate::http::limits::RequestLimiter;
use crate::http::read::NO_REGISTRY_DELAY;
use crate::http::response_pool::ResponsePools;
use crate::http::{AppState, MAX_CONCURRENT_BACKUPS, watch_limiter, write_timeout};
use crate::logging::Log;
use crate::metrics::Metrics;
use crate::net::accept::{ConnectionLimiter, LimiterConfig};
use crate::net::address::join_host_port;
use crate::nsqd::broadcast_check::BroadcastCheck;
use crate::nsqd::handle::OwnerHandle;
use crate::nsqd::owner::OwnerSettings;
use crate::nsqd::visits::Visits;
use crate::nsqd::visits::live::LiveEnvironment;
use crate::nsqd::visits::repair::pause_file;
use crate::nsqd::visits::repair::warnings::REPAIRS_OFF_NOTICE;
use crate::nsqd::visits::restarted::CHECK_TIMEOUT;
use crate::nsqd::{IdentifyResponse, TcpState};
use crate::security::InterfaceSecurity;
use crate::server::system_limits::{ConnectionLimits, raise_open_file_limit};
use crate::server::systemd::SystemdNotifier;
use announced_address::AnnouncedAddress;
use data_path::DataPathCandidates;
use listeners::{Listeners, local_address};
use node_start::{PeerInterface, node_config, start_node};
use panics::PanicMonitor;
use scheduled_backups::ScheduledBackups;
use supervisor::{Servers, Supervisor};
use value_exchange::ValueExchange;

/// How long the Raft node may take to shut down. All acknowledged data is on disk already.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(3);

/// A member that is still catching up this long after its start serves its older registry. Soon afterwards, it would
/// respond from its sessions alone, and nsqds would trust those shorter lists.
const OLD_REGISTRY_DELAY: Duration = NO_REGISTRY_DELAY.saturating_sub(Duration::from_millis(100));

/// However long a start has taken, the other members get this long to show that they have kept running.
const MIN_PEER_TIMEOUT: Duration = Duration::from_millis(250);

const PEER_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Runs a member until `stop` is cancelled. HTTP requests may change the level of `log`.
///
/// # Errors
/// Why the member could not start, or cannot continue.
pub fn run(
    config: Config,
    log: Log,
    stop: CancellationToken,
) -> LocalBoxFuture<'static, Result<()>> {
    // The code of an unboxed future is compiled where it is polled, and there once for each codegen unit that uses it.
    Box::pin(run_with(config, log, stop, Tasks::default()))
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
        let (node, address) = supervisor
            .supervise(member.start(listeners.data_path, &peers))
            .await?;
        member.spawn_node_tasks(&node, address, &mut supervisor.tasks);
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
    visits: Option<Arc<Visits>>,
    max_visits: usize,
    broadcast_check: Arc<BroadcastCheck>,
    value_exchange: ValueExchange,
    local_token: Arc<LocalToken>,
    /// The Raft node, as soon as it runs.
    started: Option<NodeHandle>,
    /// The Raft node, as soon as its registry may be served.
    loaded: watch::Sender<Option<NodeHandle>>,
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
        let visits = security.nsqd_tls.clone().map(|tls| {
            tracing::info!("TCP: repairing the channels of nsqds");
            let environment = LiveEnvironment::new(
                owner.clone(),
                loaded.subscribe(),
                tls,
                config.repair_allow.clone(),
            );
            let visits = Visits::new(environment, limits.visits, rand::random(), metrics.clone());
            tasks.spawn(visits.clone().run());
            visits
        });
        let http_address = join_host_port(config.broadcast_address(), http_port);
        let broadcast_check = Arc::new(BroadcastCheck::new(http_address.clone()));
        let value_exchange = ValueExchange::new(
            &config,
            http_address,
            security.auth.clone(),
            metrics.clone(),
            visits.clone(),
            broadcast_check.clone(),
        );
        Member {
            config,
            metrics,
            owner,
            visits,
            max_visits: limits.visits,
            broadcast_check,
            value_exchange,
            local_token: Arc::default(),
            started: None,
            loaded,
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
        let http_limiter = ConnectionLimiter::with_config(LimiterConfig {
            has_idle_connections: true,
            ..limiter_config("HTTP", limits.http, config, &config.http_allow)
        });
        let tcp_limiter = ConnectionLimiter::with_config(LimiterConfig {
            borrower: Some(http_limiter.clone()),
            ..limiter_config("TCP", limits.tcp, config, &config.tcp_allow)
        });
        let tcp_address = local_address(&listeners.tcp)?;
        let http_port = listeners.http.port()?;
        let (_, election_timeout) = config.raft_timing();
        let tcp_state = TcpState {
            limiter: tcp_limiter.clone(),
            announce_allow: config.announce_allow.clone(),
            metrics: metrics.clone(),
            owner: owner.clone(),
            nsqd_ack: config.nsqd_ack,
            visits: self.visits.clone(),
            broadcast_check: self.broadcast_check.clone(),
            log_limiter: LogRateLimiter::default(),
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
            local_token: self.local_token.clone(),
            log,
            metrics: metrics.clone(),
            response_pools: ResponsePools::default(),
            cache: ResponseCache::default(),
            backup_permits: Arc::new(Semaphore::new(MAX_CONCURRENT_BACKUPS)),
            owner: owner.clone(),
            visits: self.visits.clone(),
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
    ) -> Result<(NodeHandle, AnnouncedAddress)> {
        let config = |data_path| node_config(&self.config, peers, data_path);
        let (node, dir) = start_node(&data_path, config, &self.owner, &peers.startup).await?;
        data_path.log_choice(&self.config, &dir);
        log_summary(&self.config, &node);
        self.value_exchange.publish(&node);
        self.started = Some(node.clone());
        let address = AnnouncedAddress::load(&dir, &peers.tcp_address).await;
        let address_write = address.begin(&self.owner, node.peer_processes().inherited);
        if let Some(visits) = &self.visits {
            visits.open_data_path(&dir).await;
        }
        let serve_in = OLD_REGISTRY_DELAY.saturating_sub(peers.startup.elapsed());
        let catch_up = async {
            tokio::select! {
                () = node.wait_until_caught_up() => {}
                () = sleep(serve_in), if node.has_registry() => node.fail_barriers_fast(),
            }
        };
        tokio::select! {
            _ = join(catch_up, self.check_inherited_nsqds(&node, serve_in)) => {}
            error = node.wait_for_fatal_error() => return Err(Error::Fatal(error)),
        }
        tokio::spawn(address.watch_nsqds(node.clone(), self.owner.clone()));
        // A member that has merely moved must list all nsqds in its first response.
        self.owner.observe_peers(&node);
        self.local_token.set_data_path(&dir);
        self.loaded.send_replace(Some(node.clone()));
        // Only now, so that a start that fails leaves these files alone, and a slow disk delays no lookup.
        self.update_files(dir, address.clone()).await;
        if let Some(write) = address_write {
            // It must not overwrite the settled address.
            let _ = write.await;
        }
        Ok((node, address))
    }

    /// Finds out whether another member has kept running. If none has, no member has seen nsqds stop meanwhile, so this one
    /// asks them. The registry is due to be served in `serve_in`.
    async fn check_inherited_nsqds(&self, node: &NodeHandle, serve_in: Duration) {
        let has_any_kept_running = || !node.peer_processes().kept_running.is_empty();
        let meet_peers = async {
            while !has_any_kept_running() && !node.is_caught_up() {
                sleep(PEER_POLL_INTERVAL).await;
            }
        };
        let wait = serve_in.saturating_sub(CHECK_TIMEOUT).max(MIN_PEER_TIMEOUT);
        let _ = timeout(wait, meet_peers).await;
        // A copy lists none of them anyway, and must leave the original's nsqds alone.
        if let Some(visits) = &self.visits
            && !has_any_kept_running()
            && !self.owner.may_be_copy()
        {
            visits.unlist_restarted_nsqds(node, self.max_visits).await;
        }
    }

    /// Brings the files beside the member's data up to date. The member can run without them.
    async fn update_files(&self, dir: PathBuf, address: AnnouncedAddress) {
        let has_repairs = self.visits.is_some();
        let updated = tokio::task::spawn_blocking(move || {
            if !has_repairs {
                pause_file::discard_notes(&dir);
            }
            address.remove_former_token()
        });
        if let Ok(Err(error)) = updated.await {
            tracing::warn!(%error, "could not remove the token that the member had at its former address");
        }
        if self.config.auth_file.is_none()
            && let Err(error) = self.local_token.hash().await
        {
            tracing::warn!(%error, "could not create local.token; each request that needs it tries again");
        }
    }

    fn spawn_node_tasks(&self, node: &NodeHandle, address: AnnouncedAddress, tasks: &mut Tasks) {
        tasks.spawn_finite(address.store_when_settled(self.owner.clone()));
        tasks.spawn(self.value_exchange.clone().run(node.clone()));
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
        if let Some(visits) = self.visits.as_ref().filter(|_| is_requested) {
            visits.stop().await;
        }
        if let Some(node) = &self.started {
            node.announce_shutdown();
        }
        drop(supervisor.tasks);
        // After a failure, the member may start again in this process. The service manager would kill it for not stopping.
        if is_requested {
            notifier.notify_stopping().await;
        }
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
    if config.repair_channels {
        tracing::info!("MEMBER: {} is {kind}", config.name());
    } else {
        tracing::info!("MEMBER: {} is {kind}; {REPAIRS_OFF_NOTICE}", config.name());
    }
}

fn limiter_config(
    name: &'static str,
    limit: usize,
    config: &Config,
    allowed: &Option<Networks>,
) -> LimiterConfig {
    LimiterConfig {
        interface: name,
        max_connections: limit,
        max_per_client: config
            .max_connections_per_client
            .map(|limit| limit.try_into().unwrap_or(usize::MAX)),
        allowlist: allowed.clone(),
        has_idle_connections: false,
        borrower: None,
    }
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

async fn shut_down_node(node: NodeHandle) {
    let closed = timeout(SHUTDOWN_TIMEOUT, node.shutdown()).await;
    if closed.is_err() {
        tracing::warn!("the registry did not close in time; no acknowledged data is lost");
    }
}

#[cfg(test)]
mod tests;
