//! Opens the data path, listens for peers, bootstraps or joins a cluster, loads the log and the registry, and starts
//! Raft.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use raftlookupd_storage::registry::db::RegistrationDb;
use raftlookupd_storage::store::{FORMAT_FILE, Store};
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::cluster::identity::{Identity, IdentityFile, Incarnation, OwnMembership, begin_start};
use crate::cluster::leader_contact::{LeaderContact, Resignation};
use crate::cluster::levels::Levels;
use crate::cluster::view::View;
use crate::cluster::{forming, identity};
use crate::config::{Forming, MemberConfig};
use crate::consensus::append_calls::ReadSignals;
use crate::consensus::data_path;
use crate::consensus::log_store::{LogStore, log_report};
use crate::consensus::network::Network;
use crate::consensus::state_machine::StateMachine;
use crate::error::{Error, Result};
use crate::health::Alarm;
use crate::members::handover::Handover;
use crate::members::membership::Membership;
use crate::node::Node;
use crate::node::departures::Departures;
use crate::node::peer_service::PeerService;
use crate::node::runtime::blocking;
use crate::owner::SharedOwner;
use crate::peer::client::PeerClient;
use crate::peer::connection::tcp;
use crate::peer::identity::handshake::Me;
use crate::peer::message::Hello;
use crate::peer::server::{Doors, Server};
use crate::peer::speakers;
use crate::peer::speakers::Speakers;
use crate::read::barrier::{Barrier, ReadAuthority, ReadRound};
use crate::read::clock::{ClusterClock, start_time};
use crate::recovery::format_3::convert_if_alone;
use crate::tasks::Tasks;
use crate::types::{PeerNode, Raft};
use crate::watch::elections::{Collecting, Elections, RaftCore};
use crate::watch::leadership::Rules;
use crate::watch::reports::{OwnWrites, Reports, SettingsReport};
use crate::write::batcher;
use crate::write::batcher::{Batcher, LeaderLink};
use crate::write::proposer::{Proposer, SharedLog};
use crate::write::space::DiskSpace;

/// One in this many connections to the peer port is reserved for clients that are not known to be
/// members, but at least [`FEWEST_GUESTS`].
const GUESTS: usize = 4;

/// Members also begin as guests, and query each other while a cluster bootstraps.
const FEWEST_GUESTS: usize = 8;

/// A member that has read its data path, but may not belong to a cluster yet.
pub(super) struct Opened {
    pub(super) config: Arc<MemberConfig>,
    /// Whether this member listens for connections from other members.
    pub(super) reachable: bool,
    file: IdentityFile,
    pub(super) identity: Identity,
    pub(super) store: Store,
    space: Arc<DiskSpace>,
    pub(super) hello: Hello,
    pub(super) me: Arc<Me>,
    pub(super) peers: PeerClient,
    pub(super) speakers: Arc<Speakers>,
    pub(super) server: Arc<Server<PeerService>>,
    pub(super) tasks: Tasks,
    /// Cancels the tasks and closes the connections of peers.
    pub(super) stop: CancellationToken,
}

/// Derives the limits and the access rules of the peer port.
fn doors(config: &MemberConfig, listener: TcpListener) -> Doors {
    let guests = (config.most_peer_connections / GUESTS).max(FEWEST_GUESTS);
    Doors {
        listener,
        most: config.most_peer_connections.max(2 * guests),
        guests,
        allowed: config.peer_allow.clone(),
        security: config.security.clone(),
    }
}

impl Opened {
    /// Opens the data path. From here on, the member responds to `Hello` requests.
    pub(super) async fn open(
        config: Arc<MemberConfig>,
        listener: Option<&std::net::TcpListener>,
    ) -> Result<Opened> {
        // Invalid settings are refused before the data path is touched.
        config.openraft()?;
        let data_path = config.data_path.clone();
        let old = data_path.clone();
        blocking(move || convert_if_alone(&old)).await?;
        check_complete(&data_path)?;
        // Before anything is written.
        identity::check(&data_path, &config.name, &config.forming)?;
        speakers::check(&data_path)?;
        let store = blocking(move || Ok(data_path::open_to_run(&data_path)?)).await?;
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
        let own = hello
            .initial
            .iter()
            .filter(|(name, _)| *name == hello.name)
            .map(|(_, address)| address.clone());
        me.belongs_at(own.chain([config.peer_broadcast_address.clone()]).collect());
        let listed = hello.initial.iter().cloned().collect();
        let speakers = Speakers::load(me.clone(), connector.clone(), listed, &config.data_path)?;
        let speakers = Arc::new(speakers);
        let found = log_report(&store.log())?;
        let service = PeerService::new(me.clone(), hello.clone(), speakers.clone(), found);
        let server = Server::new(service);
        let (mut tasks, stop) = (Tasks::default(), CancellationToken::new());
        let reachable = listener.is_some();
        if let Some(listener) = listener {
            let doors = doors(&config, share(listener)?);
            tasks.spawn(server.clone().serve(doors, stop.clone()));
        }
        Ok(Opened {
            config,
            reachable,
            file,
            identity,
            store,
            space: Arc::new(space),
            hello,
            peers: PeerClient::new(me.clone(), connector, speakers.clone()),
            me,
            speakers,
            server,
            tasks,
            stop,
        })
    }

    /// Returns this member's cluster and node id: the stored ones, or new ones in a cluster that it bootstraps or
    /// joins. Waits indefinitely for the other members.
    pub(super) async fn join(&mut self) -> Result<OwnMembership> {
        if let Some(own) = &self.identity.membership {
            return Ok(own.clone());
        }
        let (config, hello) = (&self.config, &self.hello);
        check_unused(&self.store)?;
        let address = &config.peer_broadcast_address;
        let own = match &config.forming {
            Forming::Alone => forming::alone(PeerNode {
                name: hello.name.clone(),
                address: address.clone(),
                instance: hello.instance,
            }),
            Forming::Initial(_) => {
                forming::with_others(hello, address, &self.peers, &config.startup).await?
            }
        };
        self.identity.membership = Some(own.clone());
        self.file.save(&self.identity)?;
        self.me.take_place(own.place());
        config.startup.proceeds();
        Ok(own)
    }

    /// Loads the log and the registry, starts Raft, and builds the components in the order of their dependencies. From
    /// here on, the owner is notified and all peer requests are handled. Also returns the tasks that were started so
    /// far.
    pub(super) async fn load(
        self,
        own: OwnMembership,
        owner: SharedOwner,
        readers: &Handle,
    ) -> Result<(Arc<Node>, Store, Tasks)> {
        let (config, peers, store, mut tasks) = (self.config, self.peers, self.store, self.tasks);

        // The log and the registry.
        let log = LogStore::new(store.log())?;
        let its_log = log.clone();
        let load = move || Ok((StateMachine::load(&store, &its_log)?, store));
        let (mut state_machine, store) = blocking(load).await?;
        let (state, rebuilt) = (state_machine.state(), state_machine.rebuilt());
        let scrubbed = state_machine.scrubbed();
        found(&log, &own).await?;
        let log = log.purged_behind(state.clone(), store.snapshots());
        let incarnation = Incarnation::of(self.file, self.identity, self.me.clone());
        let incarnations = incarnation.watch();
        let departures = Departures::load(store.data_path(), owner.clone());
        state_machine.serve(own.id, owner.clone(), incarnation);

        // Raft.
        let read_signals = ReadSignals::default();
        let resignation = Arc::<Resignation>::default();
        let network = Network {
            peers: peers.clone(),
            durable: log.durable_index(),
            facts: log.facts(),
            heartbeat_interval: config.heartbeat_interval,
            speakers: self.speakers.clone(),
            read_signals: read_signals.clone(),
            resignation: resignation.clone(),
        };
        let (settings, election) = (config.openraft()?, config.election_timeout.start);
        let raft = Raft::new(own.id, settings, network, log.clone(), state_machine)
            .await
            .map_err(|error| Error::Fatal(error.to_string()))?;
        let contacts = peers.contacts().clone();
        let view = View::new(own.id, raft.server_metrics(), contacts, election);
        let leader_contact = Arc::<LeaderContact>::default();
        let its_state = state.clone();
        let levels = Levels {
            view: view.clone(),
            speakers: self.speakers.clone(),
            used: Arc::new(move || its_state.read(RegistrationDb::used_feature_level)),
        };

        // Reads.
        let now = state.read(|db| start_time((config.wall_clock)(), db));
        let clock = Arc::new(ClusterClock::starting_at(now));
        let read_authority = ReadAuthority {
            view: view.clone(),
            facts: log.facts(),
            state: state.clone(),
        };
        let round = |peers| ReadRound::new(read_authority.clone(), clock.clone(), peers);
        let rounds = Arc::new(round(peers.clone()));
        let reads = round(peers.with_own_connections()).with_leases(config.read_lease);
        let barrier = Barrier::start(reads, read_authority.clone(), &mut tasks, readers);

        // Writes.
        let writer = SharedLog {
            raft: raft.clone(),
            rounds: rounds.clone(),
        };
        let proposer = Proposer::start(writer, levels.clone(), clock.clone(), &mut tasks);
        let link = LeaderLink::new(view.clone(), proposer.clone(), peers.clone());
        let failure = watch::Sender::new(None);
        let batcher = batcher::Parts {
            member: own.id,
            incarnation: incarnations,
            owner,
            state: state.clone(),
            view: view.clone(),
            link: link.clone(),
            barrier: barrier.clone(),
            clock: clock.clone(),
            failure: failure.clone(),
            space: self.space.clone(),
        };

        // Leadership, membership and alarms.
        let lease = config.election_timeout.end;
        let handover = Arc::new(Handover {
            raft: raft.clone(),
            view: view.clone(),
            peers: peers.clone(),
            proposer: proposer.clone(),
            facts: log.facts(),
            resignation: resignation.clone(),
            lease,
            attempts: AtomicUsize::default(),
        });
        let reports = Reports::new(
            self.hello.name.clone(),
            self.space.clone(),
            SettingsReport::new(config.common.clone()),
            slow_writes(link.clone(), view.clone()),
            config.files.clone(),
        );
        reports.note_tcp_address(own.id, config.tcp_address.clone());
        let elections = Elections {
            core: RaftCore {
                me: own.id,
                raft: raft.clone(),
                durable: log.durable_index(),
            },
            rules: Rules { lease },
            heartbeat: config.heartbeat_interval,
            hello: self.hello.clone(),
            view: view.clone(),
            peers: peers.clone(),
            speakers: self.speakers.clone(),
            contact: leader_contact.clone(),
            resignation,
            compared: reports.compared.clone(),
            collecting: Collecting::default(),
        };
        let membership = Membership::new(
            self.hello.clone(),
            own.cluster,
            state.clone(),
            handover.clone(),
            rounds,
            self.reachable,
        );

        let node = Arc::new(Node {
            config,
            own,
            hello: self.hello,
            me: self.me,
            speakers: self.speakers,
            peers,
            denied_peers: self.server.denied().clone(),
            raft,
            log_store: log,
            log: store.log(),
            snapshots: store.snapshots(),
            state,
            space: self.space,
            departures: Arc::new(departures),
            rebuilt,
            scrubbed,
            batcher: Batcher::start(batcher, &mut tasks),
            link,
            proposer,
            barrier,
            read_authority,
            read_signals,
            clock,
            view,
            levels,
            membership: Arc::new(membership),
            handover,
            elections: Arc::new(elections),
            leader_contact,
            reports: Arc::new(reports),
            has_data: watch::Sender::new(false),
            failure,
            stop: self.stop,
        });
        self.server.service().run_as(node.clone());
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
    let there = |name: &str| data_path.join(name).exists();
    if !there(identity::FILE) || there(FORMAT_FILE) {
        return Ok(());
    }
    Err(Error::Storage(raftlookupd_storage::Error::Corrupt {
        path: data_path.to_path_buf(),
        what: "it has the identity of a member, but neither its log nor its votes".into(),
    }))
}

/// Duplicates the listener, so that the port stays bound if the member starts over.
fn share(listener: &std::net::TcpListener) -> Result<TcpListener> {
    let unusable = |error: std::io::Error| Error::Fatal(format!("peer listener: {error}"));
    let listener = listener.try_clone().map_err(unusable)?;
    listener.set_nonblocking(true).map_err(unusable)?;
    TcpListener::from_std(listener).map_err(unusable)
}

/// Writes the first entry if this member bootstraps the cluster. This happens before Raft starts, because Raft would
/// store a vote first, and a vote that survives a power loss without that entry belongs to no cluster.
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

/// Returns a function that raises an alarm for slow writes. Writes also wait while there is no leader, but that is
/// reported as a different problem.
fn slow_writes(link: LeaderLink, view: View) -> OwnWrites {
    Box::new(move || {
        let leader = view.node(view.confirmed_leader()?)?;
        let times = link.times()?;
        times.slow_for?;
        Some(Alarm::WritesSlow {
            slowest: times.slowest,
            leader: leader.name,
        })
    })
}
