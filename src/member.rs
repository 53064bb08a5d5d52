//! Runs one member: binds its listeners before it changes anything on disk, then loads the registry, serves, and stops.

mod data_path;
mod panics;
mod scheduled_backups;

use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use raftlookupd_raft::health::CommonSetting;
use raftlookupd_raft::storage::store::is_in_use;
use raftlookupd_raft::{
    Forming, MemberConfig, Networks, Registry, Startup, Tasks, UnusableFiles, registration_patience,
};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinHandle;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::accept::{Limits, Slots};
use crate::config::{Config, join_host_port};
use crate::durations::{format_duration, unix_millis};
use crate::error::{Error, Result};
use crate::http::Listening;
use crate::http::cache::AnswerCache;
use crate::http::limits::RequestLimit;
use crate::http::long_answers::LongAnswers;
use crate::http::{BACKUPS, Context, change_deadline, watch_slots};
use crate::logging::Log;
use crate::metrics::Metrics;
use crate::nsqd::keeper::Keeper;
use crate::nsqd::owner::Settings;
use crate::nsqd::{IdentifyAnswer, TcpInterface, connection};
use crate::security::InterfaceSecurity;
use crate::security::sharing::OwnSettings;
use crate::service_manager::ServiceManager;
use crate::system_limits::raise_limit;
use crate::{http, listen, version};
use data_path::{DataPath, InService, explain, is_taken};
use panics::Panics;
use scheduled_backups::ScheduledBackups;

/// How long the Raft node may take to shut down. All acknowledged data is on disk already.
const CLOSE: Duration = Duration::from_secs(3);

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
    let panics = Panics::install();
    tracing::info!("{}", version::nsqlookupd_line());
    tracing::info!("{}", version::raftlookupd_line());
    let metrics = Arc::new(Metrics::new());
    let mut security = InterfaceSecurity::load(&config, &metrics)?;
    let Listeners {
        tcp,
        http,
        peers,
        data_path,
    } = Listeners::bind(&config)?;
    let (loaded, registry) = watch::channel(None);
    let most_connections = raise_limit();
    let timeout = config.inactive_producer_timeout;
    let (_, election_timeout) = config.timing();
    let sessions = Settings {
        patience: registration_patience(election_timeout.start),
        ..Settings::with_timeout(timeout)
    };
    let keeper = Keeper::new(sessions, registry.clone(), metrics.clone());
    tasks.spawn(keeper.clone().run(timeout));
    let startup = Startup::default();
    let common = Common {
        metrics: metrics.clone(),
        keeper: keeper.clone(),
        tcp_slots: slots("TCP", most_connections.tcp, &config, &config.tcp_allow),
        http_slots: slots("HTTP", most_connections.http, &config, &config.http_allow),
        startup: startup.clone(),
    };
    let interface = TcpInterface {
        slots: common.tcp_slots.clone(),
        announce_allow: config.announce_allow.clone(),
        metrics: metrics.clone(),
        keeper: keeper.clone(),
        identity: identity(&config, &tcp, &http)?,
        tls: security.clients.clone(),
    };
    let context = common.context(&config, &interface.identity, log, &security, registry);
    let schedule = config.backups();
    let peers = PeerInterface {
        listener: peers,
        most_connections: most_connections.peers,
        security: security.peers.clone(),
        files: security.unusable.clone(),
        startup,
        tcp_address: join_host_port(config.broadcast_address(), address(&tcp)?.port()),
    };
    let peer_port = peers.port()?;
    let serving = Serving::start(tcp, interface, http, context)?;
    if let Some(watching) = security.watch() {
        tasks.spawn(watching);
    }
    let manager = report(&mut tasks, keeper.clone(), loaded.subscribe());
    let own_settings = OwnSettings::new(&config, security.auth.clone());
    let (mut started, mut in_service) = (None, None);
    let start = async {
        let config = |data_path| registry_config(&config, &peers, peer_port, data_path);
        let (registry, mark) = open(data_path, config, &keeper).await?;
        in_service = mark;
        own_settings.publish(&registry);
        started = Some(registry.clone());
        tokio::select! {
            () = registry.caught_up() => {}
            error = registry.failed() => return Err(Error::Failed(error)),
        }
        loaded.send_replace(Some(registry.clone()));
        Ok(registry)
    };
    let mut supervisor = Supervisor {
        serving,
        tasks,
        panics,
    };
    let live = async {
        let registry = supervisor.during(start).await?;
        supervisor
            .tasks
            .spawn(own_settings.clone().share(registry.clone()));
        if let Some(schedule) = schedule {
            let backups = ScheduledBackups {
                schedule,
                registry: registry.clone(),
                metrics,
            };
            supervisor.tasks.spawn(backups.run());
        }
        supervisor
            .during(async { Err(Error::Failed(registry.failed().await)) })
            .await
    };
    let ended = tokio::select! {
        failed = live => failed,
        () = stop.cancelled() => Ok(()),
    };
    drop(in_service);
    if let Some(registry) = &started {
        registry.announce_shutdown();
    }
    drop(supervisor.tasks);
    manager.stopping().await;
    supervisor.serving.stop().await;
    if let Some(registry) = started {
        close(registry).await;
    }
    if ended.is_ok() {
        tracing::info!("stopped");
    }
    ended
}

/// The dependencies that the V1 and HTTP servers share.
struct Common {
    metrics: Arc<Metrics>,
    keeper: Keeper,
    tcp_slots: Slots,
    http_slots: Slots,
    startup: Startup,
}

impl Common {
    fn context(
        self,
        config: &Config,
        identity: &IdentifyAnswer,
        log: Log,
        security: &InterfaceSecurity,
        registry: watch::Receiver<Option<Registry>>,
    ) -> Context {
        let (_, election_timeout) = config.timing();
        Context {
            announced_address: join_host_port(&identity.broadcast_address, identity.http_port),
            inactive_producer_timeout: config.inactive_producer_timeout,
            tombstone_lifetime: config.tombstone_lifetime,
            change_deadline: change_deadline(election_timeout.start),
            request_limit: config
                .max_request_rate_per_client
                .map(|most| RequestLimit::new(most.try_into().unwrap_or(u32::MAX))),
            auth: security.auth.clone(),
            log,
            metrics: self.metrics,
            long_answers: LongAnswers::default(),
            cache: AnswerCache::default(),
            backups: Arc::new(Semaphore::new(BACKUPS)),
            keeper: self.keeper,
            watch_slots: watch_slots(self.http_slots.most()),
            tcp_slots: self.tcp_slots,
            http_slots: self.http_slots,
            registry,
            startup: self.startup,
        }
    }
}

fn slots(what: &'static str, most: usize, config: &Config, allowed: &Option<Networks>) -> Slots {
    Slots::limited(Limits {
        what,
        most,
        most_per_client: config
            .max_connections_per_client
            .map(|most| most.try_into().unwrap_or(usize::MAX)),
        allowed: allowed.clone(),
    })
}

/// Starts a task that notifies systemd. Counting the sessions needs the locks of the owner and of the registry, so a
/// member that hangs sends no watchdog keep-alives.
fn report(
    tasks: &mut Tasks,
    keeper: Keeper,
    mut registry: watch::Receiver<Option<Registry>>,
) -> Arc<ServiceManager> {
    let manager = Arc::new(ServiceManager::from_environment());
    let reporting = manager.clone();
    // The task ends after the start unless the watchdog is enabled.
    tasks.spawn_finite(async move {
        let loaded = async {
            // The sender lives until this task is aborted.
            let _ = registry.wait_for(Option::is_some).await;
        };
        let check = || {
            keeper.counts();
        };
        reporting.run(loaded, check).await;
    });
    manager
}

/// What the member tells nsqd in its response to IDENTIFY.
fn identity(config: &Config, tcp: &TcpListener, http: &HttpListeners) -> Result<IdentifyAnswer> {
    Ok(IdentifyAnswer {
        broadcast_address: config.broadcast_address().into(),
        hostname: config.hostname.clone(),
        tcp_port: address(tcp)?.port(),
        http_port: http.port()?,
    })
}

/// The parts of a member that run in the background. The member stops if one of them ends.
struct Supervisor {
    serving: Serving,
    tasks: Tasks,
    panics: Panics,
}

impl Supervisor {
    /// Waits for `work`, or fails as soon as a part does.
    async fn during<T>(&mut self, work: impl Future<Output = Result<T>>) -> Result<T> {
        let reason = tokio::select! {
            // A panic explains more than the failures that follow from it.
            biased;
            panic = self.panics.fatal() => panic,
            done = work => return done,
            failure = self.tasks.failed() => failure,
            server = self.serving.ended() => format!("{server} ended"),
        };
        Err(Error::Bug(reason))
    }
}

async fn close(registry: Registry) {
    let closed = tokio::time::timeout(CLOSE, registry.shutdown()).await;
    if closed.is_err() {
        tracing::warn!("the registry did not close in time; no acknowledged data is lost");
    }
}

/// Where and how other members connect.
struct PeerInterface {
    /// `None` for a cluster of one.
    listener: Option<TcpListener>,
    most_connections: usize,
    security: raftlookupd_raft::Security,
    files: UnusableFiles,
    startup: Startup,
    /// Where nsqds reach this member. It is shared with the other members.
    tcp_address: String,
}

impl PeerInterface {
    /// Logs where other members connect, and returns the port.
    fn port(&self) -> Result<u16> {
        let Some(listener) = &self.listener else {
            return Ok(0);
        };
        let peer_address = address(listener)?;
        tracing::info!("PEERS: listening on {peer_address}");
        Ok(peer_address.port())
    }
}

/// How long a data path may stay locked after its member has closed its ports: longer than a shutdown takes.
const RELEASE: Duration = Duration::from_secs(5);

const LOOK: Duration = Duration::from_millis(50);

/// Starts the Raft node on the preferred data path, or on the fallback if another process holds that path. Waits for a
/// former process of this member to release its path.
async fn open(
    data_path: DataPath,
    config: impl Fn(PathBuf) -> Result<MemberConfig>,
    keeper: &Keeper,
) -> Result<(Registry, Option<InService>)> {
    let start = async |folder: &Path| {
        let started = Registry::start(config(folder.into())?, keeper.for_registry());
        started.await.map_err(Error::Start)
    };
    let mut folder = &data_path.first;
    let mut started = start(folder).await;
    if is_taken(&started) {
        tracing::info!(
            "DATA: waiting up to {} for another process to release {}",
            format_duration(RELEASE),
            folder.display()
        );
        let end = Instant::now() + RELEASE;
        while is_taken(&started) && Instant::now() < end {
            tokio::time::sleep(LOOK).await;
            if !is_in_use(folder) {
                started = start(folder).await;
            } else if data_path.otherwise.is_some() && InService::is_marked(folder) {
                break;
            }
        }
    }
    if let Some(other) = &data_path.otherwise
        && is_taken(&started)
    {
        folder = other;
        started = start(folder).await;
    }
    let registry = started.map_err(|error| explain(error, folder))?;
    tracing::info!("DATA: stored in {}", folder.display());
    // Never lock a directory that the operator has chosen: an nsqd may share it, and takes the same kind of lock.
    let mark = data_path
        .otherwise
        .as_ref()
        .and_then(|_| InService::mark(folder));
    Ok((registry, mark))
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

fn registry_config(
    config: &Config,
    peers: &PeerInterface,
    peer_port: u16,
    data_path: PathBuf,
) -> Result<MemberConfig> {
    let listener = peers
        .listener
        .as_ref()
        .map(TcpListener::try_clone)
        .transpose()
        .map_err(|source| Error::System {
            action: "duplicate the peer listener",
            source,
        })?;
    let (heartbeat_interval, election_timeout) = config.timing();
    Ok(MemberConfig {
        most_peer_connections: peers.most_connections,
        security: peers.security.clone(),
        peer_broadcast_address: config.peer_broadcast_address(peer_port),
        peer_listener: listener,
        peer_allow: config.peer_allow.clone(),
        name: config.name().into(),
        data_path,
        forming: match &config.initial_cluster {
            Some(members) => Forming::Initial(members.clone()),
            None => Forming::Alone,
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
        files: peers.files.clone(),
        common: common_settings(config),
        tcp_address: peers.tcp_address.clone(),
    })
}

/// How long to wait for connections to close. Only clients that do not read need this long.
const DRAIN: Duration = Duration::from_millis(400);

/// The tasks that serve V1 and HTTP, and the guard that stops them when it is dropped.
struct Serving {
    addresses: Vec<(&'static str, SocketAddr)>,
    stop_guard: DropGuard,
    tcp: JoinHandle<()>,
    http: JoinHandle<()>,
}

impl Serving {
    fn start(
        tcp: TcpListener,
        interface: TcpInterface,
        http: HttpListeners,
        context: Context,
    ) -> Result<Serving> {
        let stop = CancellationToken::new();
        let listeners = [
            ("TCP", Some(&tcp)),
            ("HTTP", http.plain.as_ref()),
            ("HTTPS", http.tls.as_ref()),
        ];
        let mut addresses = Vec::new();
        for (what, listener) in listeners {
            if let Some(listener) = listener {
                addresses.push((what, address(listener)?));
            }
        }
        for (what, address) in &addresses {
            tracing::info!("{what}: listening on {address}");
        }
        let (interface, context) = (Arc::new(interface), Arc::new(context));
        let tcp = listen::into_tokio(tcp)?;
        let http = Listening {
            plain: http.plain.map(listen::into_tokio).transpose()?,
            tls: match (http.tls, &interface.tls) {
                (Some(listener), Some(tls)) => Some((listen::into_tokio(listener)?, tls.clone())),
                _ => None,
            },
        };
        let tcp = connection::accept_nsqds(tcp, interface, stop.clone());
        let http = http::serve(http, context, stop.clone());
        Ok(Serving {
            addresses,
            stop_guard: stop.drop_guard(),
            tcp: tokio::spawn(tcp),
            http: tokio::spawn(http),
        })
    }

    /// Resolves when one of the servers ends by itself, which is a bug.
    async fn ended(&mut self) -> &'static str {
        tokio::select! {
            _ = &mut self.tcp => "the V1 server",
            _ = &mut self.http => "the HTTP server",
        }
    }

    /// Stops both servers, and closes their connections.
    async fn stop(self) {
        for (what, address) in self.addresses {
            tracing::info!("{what}: closing {address}");
        }
        drop(self.stop_guard);
        let both = async {
            for task in [self.tcp, self.http] {
                // A task that `ended` has polled to completion must not be polled again.
                if !task.is_finished() {
                    let _ = task.await;
                }
            }
        };
        if tokio::time::timeout(DRAIN, both).await.is_err() {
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
    data_path: DataPath,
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
        listener.map_or(Ok(0), |listener| Ok(address(listener)?.port()))
    }
}

const PEERS: &str = "0.0.0.0:4162";

impl Listeners {
    fn bind(config: &Config) -> Result<Listeners> {
        let bind = |address: Option<&str>| address.map(listen::bind).transpose();
        let tcp = listen::bind(&config.tcp_address)?;
        let http = HttpListeners {
            plain: bind(config.http_address())?,
            tls: bind(config.https_address())?,
        };
        let data_path = DataPath::choose(config, address(&tcp)?.port());
        let is_alone = || {
            let alone = raftlookupd_raft::is_alone(&data_path.first);
            alone.map_err(|error| explain(Error::Start(error), &data_path.first))
        };
        let peers = match (&config.peer_address, &config.initial_cluster) {
            (Some(address), _) => Some(listen::bind(address)?),
            (None, None) if is_alone()? => None,
            (None, _) => Some(listen::bind(PEERS)?),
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
fn address(listener: &TcpListener) -> Result<SocketAddr> {
    listener.local_addr().map_err(|source| Error::System {
        action: "get the address of a listener",
        source,
    })
}

#[cfg(test)]
mod tests;
