//! Opens the data path, listens for peers, bootstraps or joins a cluster, loads the log and the registry, and starts
//! Raft.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use raftlookupd_storage::data_dir::{FORMAT_FILE, Store};
use raftlookupd_storage::registry::db::RegistrationDb;
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::cluster_state::feature_levels::FeatureLevels;
use crate::cluster_state::identity;
use crate::cluster_state::identity::{
    Identity, IdentityFile, IncarnationCounter, OwnMembership, record_boot,
};
use crate::cluster_state::leader_contact::{LeaderContact, StepDownState};
use crate::cluster_state::view::ClusterView;
use crate::config::{BootstrapMode, MemberConfig};
use crate::consensus::data_path;
use crate::consensus::log_store::{LogStore, log_info};
use crate::consensus::network::Network;
use crate::consensus::replication::ReadSignals;
use crate::consensus::state_machine::StateMachine;
use crate::election::campaign::{EarlyVoteRound, ElectionDriver, RaftCore};
use crate::election::rules::ElectionPolicy;
use crate::election::transfer::LeadershipTransfer;
use crate::error::{Error, Result};
use crate::health::Alarm;
use crate::membership::bootstrap;
use crate::membership::changes::MembershipCoordinator;
use crate::monitor::reports::{Reports, SettingsComparison, SlowWritesCheck};
use crate::node::Node;
use crate::node::forks::ForkMonitor;
use crate::node::pending_disconnects::PendingDisconnects;
use crate::node::quorum_confirmation::QuorumConfirmer;
use crate::node::rpc_handler::RpcHandler;
use crate::offline::recovery::format_3::convert_if_single_member;
use crate::owner::SharedOwner;
use crate::peer::client::PeerClient;
use crate::peer::connection::{Resolver, tcp_connector};
use crate::peer::identity::handshake::LocalIdentity;
use crate::peer::message::Hello;
use crate::peer::server::{ListenerConfig, Server};
use crate::peer::verifier;
use crate::peer::verifier::PeerVerifier;
use crate::read::barrier::{Barrier, ReadIndexClient, ReadIndexSource};
use crate::read::clock::{ClusterClock, start_time};
use crate::runtime::run_blocking;
use crate::tasks::Tasks;
use crate::types::{PeerNode, Raft};
use crate::write::batcher;
use crate::write::batcher::{Batcher, LeaderClient};
use crate::write::proposer::{Proposer, RaftEntryWriter};
use crate::write::resource_limits::ResourceLimits;

/// One in this many connections to the peer port is reserved for clients that are not known to be
/// members, but at least [`MIN_GUESTS`].
const GUEST_SHARE_DIVISOR: usize = 4;

/// Members also begin as guests, and query each other while a cluster bootstraps.
const MIN_GUESTS: usize = 8;

/// A member that has read its data path, but may not belong to a cluster yet.
pub(super) struct OpenedMember {
    pub(super) config: Arc<MemberConfig>,
    /// Whether this member listens for connections from other members.
    pub(super) is_listening: bool,
    identity_file: IdentityFile,
    pub(super) identity: Identity,
    pub(super) store: Store,
    resource_limits: Arc<ResourceLimits>,
    pub(super) hello: Hello,
    pub(super) local_identity: Arc<LocalIdentity>,
    pub(super) peers: PeerClient,
    resolver: Arc<Resolver>,
    pub(super) verifier: Arc<PeerVerifier>,
    pub(super) server: Arc<Server<RpcHandler>>,
    pub(super) tasks: Tasks,
    /// Cancels the tasks and closes the connections of peers.
    pub(super) stop: CancellationToken,
}

/// Derives the limits and the access rules of the peer port.
fn listener_config(config: &MemberConfig, listener: TcpListener) -> ListenerConfig {
    let max_guests = (config.max_peer_connections / GUEST_SHARE_DIVISOR).max(MIN_GUESTS);
    ListenerConfig {
        listener,
        max_connections: config.max_peer_connections.max(2 * max_guests),
        max_guests,
        allowed_networks: config.peer_allow.clone(),
        security: config.security.clone(),
    }
}

impl OpenedMember {
    /// Opens the data path. From here on, the member responds to `Hello` requests.
    pub(super) async fn open(
        config: Arc<MemberConfig>,
        listener: Option<&std::net::TcpListener>,
    ) -> Result<OpenedMember> {
        // Invalid settings are refused before the data path is touched.
        config.openraft_config()?;
        let data_path = config.data_path.clone();
        let old = data_path.clone();
        run_blocking(move || convert_if_single_member(&old)).await?;
        check_complete(&data_path)?;
        // Before anything is written.
        identity::check_data_path(&data_path, &config.name, &config.bootstrap_mode)?;
        verifier::check_readable(&data_path)?;
        let store = run_blocking(move || Ok(data_path::open_and_upgrade(&data_path)?)).await?;
        if !config.data_path.join(identity::FILE_NAME).exists() {
            check_unused(&store)?;
        }
        let resource_limits = ResourceLimits::new(
            config.data_path.clone(),
            config.min_free_bytes,
            config.max_memory_bytes,
        );
        let (identity_file, identity) =
            IdentityFile::open(&config.data_path, &config.name, &config.bootstrap_mode)?;
        if identity.name != config.name {
            let (name, given) = (&identity.name, &config.name);
            tracing::info!(
                name,
                given,
                "the member keeps the name that is recorded in its data path"
            );
        }
        let boot_history = record_boot(&store)?;
        let me = Arc::new(LocalIdentity::with_boot_history(
            &identity.name,
            identity.instance,
            boot_history,
        )?);
        me.raise_incarnation(identity.incarnation);
        if let Some(own) = &identity.membership {
            me.set_cluster_node_id(own.cluster_node_id());
        }
        let hello = Hello {
            name: identity.name.clone(),
            instance: identity.instance,
            initial_cluster: config.bootstrap_mode.initial_cluster(),
        };
        let resolver = Resolver::system();
        let connector = tcp_connector(resolver.clone(), config.security.clone());
        let own = hello
            .initial_cluster
            .iter()
            .filter(|(name, _)| *name == hello.name)
            .map(|(_, address)| address.clone());
        me.set_addresses(own.chain([config.peer_broadcast_address.clone()]).collect());
        let listed = hello.initial_cluster.iter().cloned().collect();
        let verifier =
            PeerVerifier::load(me.clone(), connector.clone(), listed, &config.data_path)?;
        let verifier = Arc::new(verifier);
        let initial_log = log_info(&store.log())?;
        let service = RpcHandler::new(me.clone(), hello.clone(), verifier.clone(), initial_log);
        let server = Server::new(service);
        let (mut tasks, stop) = (Tasks::default(), CancellationToken::new());
        let is_listening = listener.is_some();
        if let Some(listener) = listener {
            let listener_settings = listener_config(&config, clone_listener(listener)?);
            tasks.spawn(server.clone().serve(listener_settings, stop.clone()));
        }
        Ok(OpenedMember {
            config,
            is_listening,
            identity_file,
            identity,
            store,
            resource_limits: Arc::new(resource_limits),
            hello,
            peers: PeerClient::new(me.clone(), connector, verifier.clone()),
            resolver,
            local_identity: me,
            verifier,
            server,
            tasks,
            stop,
        })
    }

    /// Returns this member's cluster and node id: the stored ones, or new ones in a cluster that it bootstraps or
    /// joins. Waits indefinitely for the other members.
    pub(super) async fn bootstrap_or_join(&mut self) -> Result<OwnMembership> {
        if let Some(own) = &self.identity.membership {
            return Ok(own.clone());
        }
        let (config, hello) = (&self.config, &self.hello);
        check_unused(&self.store)?;
        let address = &config.peer_broadcast_address;
        let own = match &config.bootstrap_mode {
            BootstrapMode::SingleMember => bootstrap::bootstrap_single_member(PeerNode {
                name: hello.name.clone(),
                address: address.clone(),
                instance: hello.instance,
            }),
            BootstrapMode::InitialCluster(_) => {
                bootstrap::bootstrap_or_join(hello, address, &self.peers, &config.startup).await?
            }
        };
        self.identity.membership = Some(own.clone());
        self.identity_file.save(&self.identity)?;
        self.local_identity
            .set_cluster_node_id(own.cluster_node_id());
        config.startup.clear();
        Ok(own)
    }

    /// Loads the log and the registry, starts Raft, and builds the components in the order of their dependencies. From
    /// here on, the owner is notified and all peer requests are handled. Also returns the tasks that were started so
    /// far.
    pub(super) async fn load(
        self,
        own: OwnMembership,
        owner: SharedOwner,
        reader_runtime: &Handle,
    ) -> Result<(Arc<Node>, Store, Tasks)> {
        let (config, peers, store, mut tasks) = (self.config, self.peers, self.store, self.tasks);

        // The log and the registry.
        let log = LogStore::new(store.log());
        let log_for_loading = log.clone();
        let load = move || Ok((StateMachine::load(&store, &log_for_loading)?, store));
        let (mut state_machine, store) = run_blocking(load).await?;
        let (state, was_rebuilt) = (state_machine.state(), state_machine.was_rebuilt());
        let scrub_report = state_machine.scrub_report();
        bootstrap_log(&log, &own).await?;
        let log = log.with_purge_guard(state.clone(), store.snapshots());
        let incarnation = IncarnationCounter::new(
            self.identity_file,
            self.identity,
            self.local_identity.clone(),
        );
        let incarnations = incarnation.subscribe();
        let pending_disconnects = PendingDisconnects::load(store.data_path(), owner.clone());
        state_machine.attach_owner(own.id, owner.clone(), incarnation);

        // Raft.
        let read_signals = ReadSignals::default();
        let step_down = Arc::<StepDownState>::default();
        let network = Network {
            peers: peers.clone(),
            durable_index: log.durable_index(),
            read_state: log.read_state(),
            heartbeat_interval: config.heartbeat_interval,
            verifier: self.verifier.clone(),
            read_signals: read_signals.clone(),
            step_down: step_down.clone(),
        };
        let (settings, election) = (config.openraft_config()?, config.election_timeout.start);
        let raft = Raft::new(own.id, settings, network, log.clone(), state_machine)
            .await
            .map_err(|error| Error::Fatal(error.to_string()))?;
        let contacts = peers.contacts().clone();
        let view = ClusterView::new(own.id, raft.server_metrics(), contacts, election);
        let leader_contact = Arc::<LeaderContact>::default();
        let state_for_levels = state.clone();
        let feature_levels = FeatureLevels {
            view: view.clone(),
            verifier: self.verifier.clone(),
            used_level: Arc::new(move || state_for_levels.read(RegistrationDb::used_feature_level)),
        };

        // Reads.
        let now = state.read(|db| start_time((config.wall_clock)(), db));
        let clock = Arc::new(ClusterClock::starting_at(now));
        let read_index_source = ReadIndexSource {
            view: view.clone(),
            read_state: log.read_state(),
            state: state.clone(),
        };
        let new_client =
            |peers| ReadIndexClient::new(read_index_source.clone(), clock.clone(), peers);
        let read_index_client = Arc::new(new_client(peers.clone()));
        let barrier_client =
            new_client(peers.with_own_connections()).with_leases(config.read_lease);
        let barrier = Barrier::start(
            barrier_client,
            read_index_source.clone(),
            &mut tasks,
            reader_runtime,
        );

        // Writes.
        let writer = RaftEntryWriter {
            raft: raft.clone(),
            read_index_client: read_index_client.clone(),
        };
        let proposer = Proposer::start(writer, feature_levels.clone(), clock.clone(), &mut tasks);
        let leader_client = LeaderClient::new(view.clone(), proposer.clone(), peers.clone());
        let fatal_sender = watch::Sender::new(None);
        let batcher = batcher::BatcherDeps {
            member: own.id,
            incarnation: incarnations,
            owner,
            state: state.clone(),
            view: view.clone(),
            sink: leader_client.clone(),
            barrier: barrier.clone(),
            clock: clock.clone(),
            fatal_sender: fatal_sender.clone(),
            resource_limits: self.resource_limits.clone(),
        };

        // Leadership, membership and alarms.
        let lease = config.election_timeout.end;
        let leadership_transfer = Arc::new(LeadershipTransfer {
            raft: raft.clone(),
            view: view.clone(),
            peers: peers.clone(),
            proposer: proposer.clone(),
            read_state: log.read_state(),
            step_down: step_down.clone(),
            leader_lease: lease,
            active_attempts: AtomicUsize::default(),
        });
        let reports = Reports::new(
            self.hello.name.clone(),
            self.resource_limits.clone(),
            SettingsComparison::new(config.common_settings.clone()),
            slow_writes_check(leader_client.clone(), view.clone()),
            config.unusable_files.clone(),
        );
        reports.record_tcp_address(own.id, config.tcp_address.clone());
        let elections = ElectionDriver {
            core: RaftCore {
                own_id: own.id,
                raft: raft.clone(),
                durable_index: log.durable_index(),
            },
            policy: ElectionPolicy {
                leader_lease: lease,
            },
            heartbeat_interval: config.heartbeat_interval,
            hello: self.hello.clone(),
            view: view.clone(),
            peers: peers.clone(),
            verifier: self.verifier.clone(),
            leader_contact: leader_contact.clone(),
            step_down,
            comparisons: reports.comparisons.clone(),
            early_vote_round: EarlyVoteRound::default(),
        };
        let membership = MembershipCoordinator::new(
            self.hello.clone(),
            own.cluster,
            state.clone(),
            leadership_transfer.clone(),
            read_index_client,
            self.is_listening,
        );

        let reports = Arc::new(reports);
        let fork_monitor = ForkMonitor {
            config: config.clone(),
            hello: self.hello.clone(),
            peers: peers.clone(),
            verifier: self.verifier.clone(),
            view: view.clone(),
            state: state.clone(),
            reports: reports.clone(),
            harmless_since: Default::default(),
        };

        let node = Arc::new(Node {
            config,
            own_membership: own,
            hello: self.hello,
            local_identity: self.local_identity,
            verifier: self.verifier,
            quorum_confirmer: QuorumConfirmer::new(read_index_source.clone(), peers.clone()),
            peers,
            resolver: self.resolver,
            denied_connections: self.server.denied().clone(),
            raft,
            log_store: log,
            wal: store.log(),
            snapshots: store.snapshots(),
            state,
            resource_limits: self.resource_limits,
            pending_disconnects: Arc::new(pending_disconnects),
            was_rebuilt,
            scrub_report,
            batcher: Batcher::start(batcher, &mut tasks),
            leader_client,
            proposer,
            barrier,
            read_index_source,
            read_signals,
            clock,
            view,
            feature_levels,
            membership: Arc::new(membership),
            leadership_transfer,
            elections: Arc::new(elections),
            leader_contact,
            reports,
            fork_monitor: Arc::new(fork_monitor),
            is_caught_up: watch::Sender::new(false),
            fatal_sender,
            stop: self.stop,
        });
        self.server.service().set_node(node.clone());
        Ok((node, store, tasks))
    }
}

/// Refuses the log of a member whose identity is missing.
fn check_unused(store: &Store) -> Result<()> {
    if store.log().vote()?.is_none() {
        return Ok(());
    }
    Err(Error::Storage(raftlookupd_storage::Error::Corrupt {
        path: store.data_path().to_path_buf(),
        what: "it has a log, but its identity is missing".into(),
    }))
}

/// Refuses a data path that has an identity but has lost its log and its votes: the member would
/// vote again in terms in which it has already voted.
fn check_complete(data_path: &Path) -> Result<()> {
    let exists = |name: &str| data_path.join(name).exists();
    if !exists(identity::FILE_NAME) || exists(FORMAT_FILE) {
        return Ok(());
    }
    Err(Error::Storage(raftlookupd_storage::Error::Corrupt {
        path: data_path.to_path_buf(),
        what: "it has the identity of a member, but neither its log nor its votes".into(),
    }))
}

/// Duplicates the listener, so that the port stays bound if the member starts over.
fn clone_listener(listener: &std::net::TcpListener) -> Result<TcpListener> {
    let unusable = |error: std::io::Error| Error::Fatal(format!("peer listener: {error}"));
    let listener = listener.try_clone().map_err(unusable)?;
    listener.set_nonblocking(true).map_err(unusable)?;
    TcpListener::from_std(listener).map_err(unusable)
}

/// Writes the first entry if this member bootstraps the cluster. This happens before Raft starts, because Raft would
/// store a vote first, and a vote that survives a power loss without that entry belongs to no cluster.
async fn bootstrap_log(log: &LogStore, own: &OwnMembership) -> Result<()> {
    let Some(initial_members) = &own.initial_members else {
        return Ok(());
    };
    if log.bootstrap(initial_members).await? {
        let names: Vec<_> = initial_members
            .values()
            .map(|node| node.name.as_str())
            .collect();
        tracing::info!(members = names.join(", "), "formed a new cluster");
    }
    Ok(())
}

/// Returns a function that raises an alarm for slow writes. Writes also wait while there is no leader, but that is
/// reported as a different problem.
fn slow_writes_check(leader_client: LeaderClient, view: ClusterView) -> SlowWritesCheck {
    Box::new(move || {
        let leader = view.node(view.confirmed_leader()?)?;
        let times = leader_client.write_times()?;
        times.slow_for?;
        Some(Alarm::WritesSlow {
            slowest: times.slowest,
            leader: leader.name,
        })
    })
}
