//! Opens the data path, listens for peers, and bootstraps or joins a cluster. Then [`load`] builds the member's
//! components.

mod load;
pub(super) mod rollback;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use raftlookupd_storage::data_dir::{FORMAT_FILE, Store};
use tokio_util::sync::CancellationToken;

use crate::cluster_state::identity;
use crate::cluster_state::identity::{Identity, IdentityFile, OwnMembership, record_boot};
use crate::config::{BootstrapMode, MemberConfig};
use crate::consensus::blocking::block_in_place;
use crate::consensus::data_path;
use crate::consensus::log_store::log_info;
use crate::environment::Environment;
use crate::error::{Error, Result};
use crate::membership::bootstrap;
use crate::node::rpc_handler::RpcHandler;
use crate::offline::recovery::legacy::convert_if_single_member;
use crate::peer::client::PeerClient;
use crate::peer::connection::{Listener, Resolver, tcp_connector};
use crate::peer::identity::boot_history::new_boot_id;
use crate::peer::identity::handshake::LocalIdentity;
use crate::peer::message::Hello;
use crate::peer::server::{ListenerConfig, Server};
use crate::peer::verifier;
use crate::peer::verifier::PeerVerifier;
use crate::runtime::run_blocking;
use crate::tasks::Tasks;
use crate::types::PeerNode;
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
    /// Whether the start has waited in vain for the handshake of a peer.
    pub(super) has_silent_peers: bool,
    lease_duration: Duration,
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
fn listener_config(config: &MemberConfig, listener: Arc<dyn Listener>) -> ListenerConfig {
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
        environment: &Environment,
        config: Arc<MemberConfig>,
    ) -> Result<OpenedMember> {
        // Invalid settings are refused before the data path is touched.
        config.openraft_config()?;
        let store = open_store(environment, &config).await?;
        let resource_limits = ResourceLimits::new(
            environment.disk.clone(),
            config.data_path.clone(),
            config.min_free_bytes,
            config.max_memory_bytes,
        );
        if resource_limits.has_room_to_append() {
            // A member that would exit at its first append waits for space instead, or it would be restarted in a loop.
            let log = store.log();
            run_blocking(move || Ok(log.check_can_grow()?)).await?;
        }
        let (identity_file, identity) = IdentityFile::open(
            &config.data_path,
            &config.name,
            &config.bootstrap_mode,
            (environment.random)(),
        )?;
        if identity.name != config.name {
            let (name, given) = (&identity.name, &config.name);
            tracing::info!(
                name,
                given,
                "the member keeps the name that is recorded in its data path"
            );
        }
        let boot_id = new_boot_id((config.wall_clock)(), (environment.random)() as u64);
        let boot_history = record_boot(&store, boot_id)?;
        let local_identity = Arc::new(LocalIdentity::with_boot_history(
            &identity.name,
            identity.instance,
            boot_history,
        )?);
        local_identity
            .rollback
            .raise_incarnation(identity.incarnation);
        if let Some(own) = &identity.membership {
            local_identity.set_cluster_node_id(own.cluster_node_id());
        }
        let hello = Hello {
            name: identity.name.clone(),
            instance: identity.instance,
            initial_cluster: config.bootstrap_mode.initial_cluster(),
        };
        let resolver = Resolver::system();
        let connector = tcp_connector(
            resolver.clone(),
            environment.dialer.clone(),
            config.security.clone(),
        );
        let own = hello.listed_addresses();
        local_identity.set_addresses(own.chain([config.peer_broadcast_address.clone()]).collect());
        let listed = hello.initial_cluster.iter().cloned().collect();
        let verifier = PeerVerifier::load(
            local_identity.clone(),
            connector.clone(),
            listed,
            &config.data_path,
        )?;
        let verifier = Arc::new(verifier);
        let initial_log = log_info(&store.log())?;
        let service = RpcHandler::new(
            local_identity.clone(),
            hello.clone(),
            verifier.clone(),
            initial_log,
        );
        let server = Server::new(service);
        let (mut tasks, stop) = (Tasks::default(), CancellationToken::new());
        if let Some(listener) = &environment.listener {
            let listener_settings = listener_config(&config, listener.clone());
            tasks.spawn(server.clone().serve(listener_settings, stop.clone()));
        }
        Ok(OpenedMember {
            config,
            is_listening: environment.listener.is_some(),
            has_silent_peers: false,
            lease_duration: environment.lease_duration,
            identity_file,
            identity,
            store,
            resource_limits: Arc::new(resource_limits),
            hello,
            peers: PeerClient::new(local_identity.clone(), connector, verifier.clone()),
            resolver,
            local_identity,
            verifier,
            server,
            tasks,
            stop,
        })
    }

    /// Returns this member's cluster and node id: the stored ones, or new ones in a cluster that it bootstraps or
    /// joins. Waits indefinitely for the other members.
    pub(super) async fn bootstrap_or_join(
        &mut self,
        random: fn() -> u128,
    ) -> Result<OwnMembership> {
        if let Some(own) = &self.identity.membership {
            // Opening has advanced the incarnation only in memory.
            block_in_place(|| self.identity_file.save(&self.identity))?;
            return Ok(own.clone());
        }
        let (config, hello) = (&self.config, &self.hello);
        block_in_place(|| check_unused(&self.store))?;
        let address = &config.peer_broadcast_address;
        let own = match &config.bootstrap_mode {
            BootstrapMode::SingleMember => bootstrap::bootstrap_single_member(
                random(),
                PeerNode {
                    name: hello.name.clone(),
                    address: address.clone(),
                    instance: hello.instance,
                },
            ),
            BootstrapMode::InitialCluster(_) => {
                bootstrap::bootstrap_or_join(random(), hello, address, &self.peers, &config.startup)
                    .await?
            }
        };
        self.identity.membership = Some(own.clone());
        // Peers are being served by now.
        block_in_place(|| self.identity_file.save(&self.identity))?;
        self.local_identity
            .set_cluster_node_id(own.cluster_node_id());
        config.startup.clear();
        Ok(own)
    }
}

/// Checks the data path, and opens its store.
async fn open_store(environment: &Environment, config: &MemberConfig) -> Result<Store> {
    let data_path = config.data_path.clone();
    let old = data_path.clone();
    run_blocking(move || convert_if_single_member(&old)).await?;
    check_complete(&data_path)?;
    // Before anything is written.
    identity::check_data_path(&data_path, &config.name, &config.bootstrap_mode)?;
    verifier::check_readable(&data_path)?;
    let disk = environment.disk.clone();
    let store = run_blocking(move || Ok(data_path::open_and_upgrade(&data_path, disk)?)).await?;
    if !config.data_path.join(identity::FILE_NAME).exists() {
        check_unused(&store)?;
    }
    Ok(store)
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
