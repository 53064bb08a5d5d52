//! Opens the data path, listens for peers, finds this member's place in a cluster, loads the log and the registry, and
//! starts Raft over them.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use raftlookupd_storage::registry::values::UnixMillis;
use raftlookupd_storage::store::{FORMAT_FILE, Store};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::cluster::identity::{Identity, IdentityFile, Incarnation, OwnMembership, begin_start};
use crate::cluster::leader_contact::{QuorumContact, Resignation};
use crate::cluster::view::View;
use crate::cluster::{forming, identity};
use crate::config::{Forming, MemberConfig, UnusableFiles};
use crate::error::{Error, Result};
use crate::health::CommonSetting;
use crate::log::log_store::{LogStore, log_report};
use crate::log::registry_state::RegistryState;
use crate::log::scrub::ScrubReport;
use crate::log::state_machine::StateMachine;
use crate::log::tables;
use crate::node::append_calls::ReadSignals;
use crate::node::departures::Departures;
use crate::node::network::Network;
use crate::node::peer_service::PeerService;
use crate::node::runtime::blocking;
use crate::owner::SharedOwner;
use crate::peer::client::PeerClient;
use crate::peer::connection::tcp;
use crate::peer::handshake::Me;
use crate::peer::message::Hello;
use crate::peer::server::{Doors, Server};
use crate::peer::speakers;
use crate::peer::speakers::Speakers;
use crate::recovery::format_3::convert_if_alone;
use crate::startup::Startup;
use crate::types::{PeerNode, Raft};
use crate::write::space::DiskSpace;

/// One in this many connections to the peer port is reserved for clients that are not known to be
/// members, but at least [`FEWEST_GUESTS`].
const GUESTS: usize = 4;

/// Members also begin as guests, and query each other while a cluster forms.
const FEWEST_GUESTS: usize = 8;

/// A member that has read its data path, but may not belong to a cluster yet.
pub(crate) struct Opened {
    pub(crate) base: Base,
    pub(crate) file: IdentityFile,
    pub(crate) identity: Identity,
}

/// The parts that a member has from start to end.
pub(crate) struct Base {
    pub(crate) settings: Settings,
    pub(crate) store: Store,
    pub(crate) space: Arc<DiskSpace>,
    pub(crate) hello: Hello,
    pub(crate) me: Arc<Me>,
    pub(crate) peers: PeerClient,
    pub(crate) speakers: Arc<Speakers>,
    pub(crate) server: Arc<Server<PeerService>>,
    pub(crate) tasks: JoinSet<()>,
    /// Cancels the tasks and closes the connections of peers.
    pub(crate) stop: CancellationToken,
}

/// The settings that are still needed after the start.
pub(crate) struct Settings {
    pub(crate) raft: Arc<openraft::Config>,
    pub(crate) data_path: PathBuf,
    pub(crate) address: String,
    pub(crate) forming: Forming,
    /// Whether this member accepts connections from others.
    pub(crate) reachable: bool,
    pub(crate) heartbeat_interval: Duration,
    pub(crate) election_timeout: Range<Duration>,
    pub(crate) member_timeout: Duration,
    pub(crate) wall_clock: fn() -> UnixMillis,
    pub(crate) snapshot_count: u64,
    pub(crate) scrub_interval: Duration,
    pub(crate) registration_retention: Duration,
    pub(crate) common: Vec<CommonSetting>,
    pub(crate) tcp_address: String,
    pub(crate) files: UnusableFiles,
    pub(crate) startup: Startup,
}

impl Settings {
    fn of(config: MemberConfig, raft: Arc<openraft::Config>, reachable: bool) -> Settings {
        Settings {
            raft,
            data_path: config.data_path,
            address: config.peer_broadcast_address,
            reachable,
            forming: config.forming,
            heartbeat_interval: config.heartbeat_interval,
            election_timeout: config.election_timeout,
            member_timeout: config.member_timeout,
            wall_clock: config.wall_clock,
            snapshot_count: config.snapshot_count,
            scrub_interval: config.scrub_interval,
            registration_retention: config.registration_retention,
            common: config.common,
            tcp_address: config.tcp_address,
            files: config.files,
            startup: config.startup,
        }
    }
}

/// Who may connect to the peer port.
fn doors(config: &mut MemberConfig, listener: TcpListener) -> Doors {
    let guests = (config.most_peer_connections / GUESTS).max(FEWEST_GUESTS);
    Doors {
        listener,
        most: config.most_peer_connections.max(2 * guests),
        guests,
        allowed: config.peer_allow.take(),
        security: config.security.clone(),
    }
}

impl Opened {
    /// Opens the data path. From here on, the member answers the Hello of its peers.
    pub(crate) async fn open(mut config: MemberConfig) -> Result<Opened> {
        let raft = config.openraft()?;
        let data_path = config.data_path.clone();
        let old = data_path.clone();
        blocking(move || convert_if_alone(&old)).await?;
        check_complete(&data_path)?;
        // Before anything is written.
        identity::check(&data_path, &config.name, &config.forming)?;
        speakers::check(&data_path)?;
        let store = blocking(move || Ok(tables::open_to_run(&data_path)?)).await?;
        if !config.data_path.join(identity::FILE).exists() {
            check_unused(&store)?;
        }
        let space = DiskSpace::new(
            config.data_path.clone(),
            config.min_free_bytes,
            config.max_memory_bytes,
        );
        let (file, identity) =
            IdentityFile::open(&config.data_path, &config.name, &config.forming)?;
        if identity.name != config.name {
            let (name, given) = (&identity.name, &config.name);
            tracing::info!(
                name,
                given,
                "the member keeps the name that is recorded in its data path"
            );
        }
        let lineage = begin_start(&store)?;
        let me = Arc::new(Me::remembering(&identity.name, identity.instance, lineage)?);
        me.raise_incarnation(identity.incarnation);
        if let Some(own) = &identity.membership {
            me.take_place(own.place());
        }
        let hello = Hello {
            name: identity.name.clone(),
            instance: identity.instance,
            initial: config.forming.initial(),
        };
        let connector = tcp(config.security.clone());
        let own = hello.initial.iter().filter(|(name, _)| *name == hello.name);
        let own = own.map(|(_, address)| address.clone());
        me.belongs_at(own.chain([config.peer_broadcast_address.clone()]).collect());
        let listed = hello.initial.iter().cloned().collect();
        let speakers = Speakers::load(me.clone(), connector.clone(), listed, &config.data_path)?;
        let speakers = Arc::new(speakers);
        let found = log_report(&store.log())?;
        let service = PeerService::new(me.clone(), hello.clone(), speakers.clone(), found);
        let server = Server::new(service);
        let (mut tasks, stop) = (JoinSet::new(), CancellationToken::new());
        let listener = config.peer_listener.take();
        let reachable = listener.is_some();
        if let Some(listener) = listener {
            let doors = doors(&mut config, into_tokio(listener)?);
            tasks.spawn(server.clone().serve(doors, stop.clone()));
        }
        let base = Base {
            settings: Settings::of(config, raft, reachable),
            store,
            space: Arc::new(space),
            hello,
            peers: PeerClient::new(me.clone(), connector, speakers.clone()),
            me,
            speakers,
            server,
            tasks,
            stop,
        };
        Ok(Opened {
            base,
            file,
            identity,
        })
    }

    /// Returns this member's place in a cluster: the recorded one, or a new one in a cluster that
    /// it forms or joins. Waits for the other members indefinitely.
    pub(crate) async fn join(&mut self) -> Result<OwnMembership> {
        if let Some(own) = &self.identity.membership {
            return Ok(own.clone());
        }
        let Base {
            settings,
            store,
            hello,
            peers,
            ..
        } = &self.base;
        check_unused(store)?;
        let address = &settings.address;
        let own = match &settings.forming {
            Forming::Alone => forming::alone(PeerNode {
                name: hello.name.clone(),
                address: address.clone(),
                instance: hello.instance,
            }),
            Forming::Initial(_) => {
                forming::with_others(hello, address, peers, &settings.startup).await?
            }
        };
        self.identity.membership = Some(own.clone());
        self.file.save(&self.identity)?;
        self.base.me.take_place(own.place());
        self.base.settings.startup.proceeds();
        Ok(own)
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
    let there = |name: &str| data_path.join(name).exists();
    if !there(identity::FILE) || there(FORMAT_FILE) {
        return Ok(());
    }
    Err(Error::Storage(raftlookupd_storage::Error::Corrupt {
        path: data_path.to_path_buf(),
        what: "it has the identity of a member, but neither its log nor its votes".into(),
    }))
}

fn into_tokio(listener: std::net::TcpListener) -> Result<TcpListener> {
    let unusable = |error: std::io::Error| Error::Fatal(format!("peer listener: {error}"));
    listener.set_nonblocking(true).map_err(unusable)?;
    TcpListener::from_std(listener).map_err(unusable)
}

/// Deadline for a new Raft to publish the membership that it has loaded.
const MEMBERSHIP: Duration = Duration::from_secs(5);

/// Raft, and everything that it works on.
pub(crate) struct LoadedMember {
    pub(crate) base: Base,
    pub(crate) own: OwnMembership,
    pub(crate) raft: Raft,
    pub(crate) log: LogStore,
    pub(crate) state: Arc<RegistryState>,
    pub(crate) view: View,
    /// Whether the registry's tables were damaged and have been rebuilt.
    pub(crate) rebuilt: bool,
    /// Damage that is found later.
    pub(crate) scrubbed: Arc<ScrubReport>,
    pub(crate) read_signals: ReadSignals,
    pub(crate) resignation: Arc<Resignation>,
    pub(crate) departures: Arc<Departures>,
    /// This member's incarnation. It changes when a snapshot replaces the registry.
    pub(crate) incarnation: watch::Receiver<u64>,
}

impl LoadedMember {
    /// Loads the log and the registry. From here on, the owner is notified.
    pub(crate) async fn load(
        opened: Opened,
        own: OwnMembership,
        owner: SharedOwner,
    ) -> Result<LoadedMember> {
        let base = opened.base;
        let log = LogStore::new(base.store.log())?;
        let its_log = log.clone();
        let load = move || {
            let loaded = StateMachine::load(&base.store, &its_log);
            Ok((loaded?, base))
        };
        let (mut state_machine, base) = blocking(load).await?;
        let (state, rebuilt) = (state_machine.state(), state_machine.rebuilt());
        let scrubbed = state_machine.scrubbed();
        found(&log, &own).await?;
        let log = log.purged_behind(state.clone(), base.store.snapshots());
        let incarnation = Incarnation::of(opened.file, opened.identity, base.me.clone());
        let incarnations = incarnation.watch();
        let departures = Departures::load(base.store.data_path(), owner.clone());
        state_machine.serve(own.id, owner, incarnation);
        let contact = Arc::new(QuorumContact::default());
        let read_signals = ReadSignals::default();
        let resignation = Arc::<Resignation>::default();
        let network = Network {
            peers: base.peers.clone(),
            durable: log.durable_index(),
            facts: log.facts(),
            contact: contact.clone(),
            heartbeat_interval: base.settings.heartbeat_interval,
            speakers: base.speakers.clone(),
            read_signals: read_signals.clone(),
            resignation: resignation.clone(),
        };
        let settings = &base.settings;
        let (config, election) = (settings.raft.clone(), settings.election_timeout.start);
        let raft = Raft::new(own.id, config, network, log.clone(), state_machine).await;
        let raft = raft.map_err(|error| Error::Fatal(error.to_string()))?;
        Ok(LoadedMember {
            view: View::new(own.id, raft.server_metrics(), contact, election),
            base,
            own,
            raft,
            log,
            state,
            rebuilt,
            scrubbed,
            read_signals,
            resignation,
            departures: Arc::new(departures),
            incarnation: incarnations,
        })
    }

    /// Checks that the others can reach this member, if there are any.
    pub(crate) async fn check_reachable(&self) -> Result<()> {
        if self.base.settings.reachable {
            return Ok(());
        }
        // Raft publishes the membership only once it runs. If it fails, others report that.
        let mut metrics = self.raft.metrics();
        let known = metrics.wait_for(|metrics| metrics.membership_config.nodes().next().is_some());
        let _ = tokio::time::timeout(MEMBERSHIP, known).await;
        if self.view.nodes().len() > 1 {
            return Err(Error::Membership(
                "its cluster has other members, but it does not listen for their connections: start it with \
                 --peer-address"
                    .into(),
            ));
        }
        Ok(())
    }
}

/// Writes the first entry if this member forms the cluster. This happens before Raft starts: Raft
/// would store a vote first, and a vote that survives a power loss without that entry belongs to no
/// cluster.
async fn found(log: &LogStore, own: &OwnMembership) -> Result<()> {
    let Some(founding) = &own.founding else {
        return Ok(());
    };
    if log.found(founding).await? {
        let names: Vec<_> = founding.values().map(|node| node.name.as_str()).collect();
        tracing::info!(members = names.join(", "), "formed a new cluster");
    }
    Ok(())
}
