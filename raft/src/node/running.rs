//! Runs a member that has loaded: starts its tasks, and stops it.

use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, Mutex, PoisonError};

use raftlookupd_storage::log::RaftLog;
use raftlookupd_storage::registry::db::RegistrationDb;
use raftlookupd_storage::snapshots::SnapshotFiles;
use raftlookupd_storage::store::Store;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::cluster::identity::OwnMembership;
use crate::cluster::leader_contact::LeaderContact;
use crate::cluster::levels::Levels;
use crate::cluster::view::View;
use crate::config::{LONGEST_LOG, MemberConfig};
use crate::error::{Ending, Failure, Result};
use crate::health::Alarm;
use crate::log::compaction::{Compaction, watch_store};
use crate::log::registry_state::RegistryState;
use crate::log::scrub::{Scrub, ScrubReport};
use crate::members::change_link::ChangeLink;
use crate::members::handover::{Handover, leave};
use crate::members::low_disk::LowDisk;
use crate::members::membership::Membership;
use crate::members::placement::{Placement, report_difference};
use crate::members::removal::watch_removal;
use crate::node::departures::Departures;
use crate::node::opening::{Base, LoadedMember};
use crate::node::peer_service::{Answering, Appending};
use crate::node::runtime::blocking;
use crate::node::standing::{self, keep_speakers, report_moves, watch_standing};
use crate::owner::SharedOwner;
use crate::peer::client::PeerClient;
use crate::peer::message::Promote;
use crate::peer::server::DeniedPeers;
use crate::peer::speakers::Speakers;
use crate::read::barrier::Barrier;
use crate::read::catching_up::CatchingUp;
use crate::read::clock::ClusterClock;
use crate::read::round::{ReadAuthority, ReadRound};
use crate::types::Raft;
use crate::watch::alarms::{AlarmCollection, Alarms, OwnWrites};
use crate::watch::commit_trial::{CommitTrial, WriteWatch};
use crate::watch::elections::{Collecting, Elections, RaftCore};
use crate::watch::leadership::Rules;
use crate::watch::liveness::{KeepAlives, Liveness};
use crate::watch::state_check::{SettingsReport, StateCheck};
use crate::watch::sweeping::{Expiry, sweep};
use crate::watch::timekeeping::{Timekeeping, approach_wall_clock};
use crate::watch::transitions::log_transitions;
use crate::write::batcher::{self, Batcher};
use crate::write::leader_link::LeaderLink;
use crate::write::proposer::{Proposer, SharedLog};
use crate::write::space::DiskSpace;

/// A running member of a cluster.
pub(crate) struct Node {
    pub(crate) name: String,
    pub(crate) own: OwnMembership,
    pub(crate) raft: Raft,
    pub(crate) view: View,
    pub(crate) state: Arc<RegistryState>,
    pub(crate) batcher: Arc<Batcher>,
    pub(crate) barrier: Arc<Barrier>,
    pub(crate) peers: PeerClient,
    pub(crate) denied_peers: Arc<DeniedPeers>,
    pub(crate) leader_contact: Arc<LeaderContact>,
    pub(crate) clock: Arc<ClusterClock>,
    pub(crate) failure: Failure,
    pub(crate) log: RaftLog,
    pub(crate) snapshots: SnapshotFiles,
    pub(crate) changes: ChangeLink,
    pub(crate) levels: Levels,
    pub(crate) proposer: Arc<Proposer>,
    handover: Arc<Handover>,
    speakers: Arc<Speakers>,
    departures: Arc<Departures>,
    /// Whether the registry's tables were damaged at startup.
    pub(crate) rebuilt: bool,
    pub(crate) scrubbed: Arc<ScrubReport>,
    pub(crate) alarms: Arc<Alarms>,
    pub(crate) link: LeaderLink,
    pub(crate) space: Arc<DiskSpace>,
    /// Becomes true when this member has the data of its cluster.
    has_data: watch::Receiver<bool>,
    store: Mutex<Option<Store>>,
    stop: CancellationToken,
}

/// The parts that a member's tasks share.
struct Parts {
    levels: Levels,
    proposer: Arc<Proposer>,
    batcher: Arc<Batcher>,
    barrier: Arc<Barrier>,
    authority: ReadAuthority,
    membership: Arc<Membership>,
    handover: Arc<Handover>,
    link: LeaderLink,
    elections: Arc<Elections<RaftCore>>,
    trial: CommitTrial,
    clock: Arc<ClusterClock>,
    leader_contact: Arc<LeaderContact>,
    keep_alives: Arc<KeepAlives>,
    alarms: Arc<Alarms>,
    failure: Failure,
}

impl Node {
    /// Opens the data path, joins or forms a cluster, and starts to participate.
    pub(crate) async fn start(
        config: MemberConfig,
        owner: SharedOwner,
        readers: Handle,
    ) -> Result<Node> {
        let (opened, own) = standing::join(config).await?;
        let mut loaded = LoadedMember::load(opened, own, owner.clone()).await?;
        let parts = Parts::start(&mut loaded, owner, &readers);
        parts.answer_peers(&loaded);
        loaded.check_reachable().await?;
        parts.watch(&mut loaded);
        let has_data = parts.catch_up(&mut loaded);
        let startup = &loaded.base.settings.startup;
        startup.waits(
            "the leader has not sent all data of the cluster yet. It cannot without a quorum, or while the disk \
             here is full",
        );
        let base = loaded.base;
        tokio::spawn(supervise(
            base.tasks,
            parts.failure.clone(),
            base.stop.clone(),
        ));
        let changes = ChangeLink {
            view: loaded.view.clone(),
            membership: parts.membership,
            peers: base.peers.clone(),
            levels: parts.levels.clone(),
            clock: parts.clock.clone(),
        };
        Ok(Node {
            name: base.hello.name,
            own: loaded.own,
            raft: loaded.raft,
            view: loaded.view,
            state: loaded.state,
            batcher: parts.batcher,
            barrier: parts.barrier,
            peers: base.peers,
            denied_peers: base.server.denied().clone(),
            leader_contact: parts.leader_contact,
            clock: parts.clock,
            failure: parts.failure,
            log: base.store.log(),
            snapshots: base.store.snapshots(),
            changes,
            levels: parts.levels,
            proposer: parts.proposer,
            handover: parts.handover,
            speakers: base.speakers,
            departures: loaded.departures,
            rebuilt: loaded.rebuilt,
            scrubbed: loaded.scrubbed,
            alarms: parts.alarms,
            link: parts.link,
            space: base.space,
            has_data,
            store: Mutex::new(Some(base.store)),
            stop: base.stop,
        })
    }

    /// Waits until this member has the data of its cluster.
    pub(crate) async fn caught_up(&self) {
        let mut has_data = self.has_data.clone();
        if has_data.wait_for(|has_data| *has_data).await.is_err() {
            // The member is stopping.
            std::future::pending().await
        }
    }

    /// Stops the member and closes the store. A leader transfers its leadership first.
    pub(crate) async fn stop(&self) {
        self.batcher.close();
        if self.view.leads() && !self.view.other_voters().is_empty() {
            leave(&self.handover).await;
        }
        self.stop.cancel();
        if let Err(error) = self.raft.shutdown().await {
            tracing::warn!(%error, "raft did not stop cleanly");
        }
        let store = self
            .store
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .take();
        let Some(store) = store else { return };
        let (speakers, departures) = (self.speakers.clone(), self.departures.clone());
        let closed = blocking(move || {
            let stored = (speakers.store(), departures.store_last());
            store.close()?;
            stored.0?;
            stored.1
        })
        .await;
        if let Err(error) = closed {
            tracing::warn!(%error, "the store did not close cleanly");
        }
    }
}

impl Parts {
    /// Starts the tasks that reads and writes need.
    fn start(loaded: &mut LoadedMember, owner: SharedOwner, readers: &Handle) -> Parts {
        let state = loaded.state.clone();
        let levels = Levels {
            cluster: loaded.own.cluster,
            view: loaded.view.clone(),
            speakers: loaded.base.speakers.clone(),
            used: Arc::new(move || state.read(RegistrationDb::used_level)),
        };
        let wall_clock = (loaded.base.settings.wall_clock)();
        let clock = Arc::new(ClusterClock::starting_at(wall_clock));
        let authority = ReadAuthority {
            view: loaded.view.clone(),
            facts: loaded.log.facts(),
            state: loaded.state.clone(),
        };
        let peers = loaded.base.peers.clone();
        let rounds = Arc::new(ReadRound::new(authority.clone(), clock.clone(), peers));
        let log = SharedLog {
            raft: loaded.raft.clone(),
            rounds: rounds.clone(),
        };
        let tasks = &mut loaded.base.tasks;
        let proposer = Proposer::start(log, levels.clone(), clock.clone(), tasks);
        let handover = Arc::new(handover(loaded, proposer.clone()));
        let leader_contact = Arc::<LeaderContact>::default();
        let elections = Arc::new(elections(loaded, leader_contact.clone()));
        let Base {
            settings,
            hello,
            peers,
            space,
            tasks,
            ..
        } = &mut loaded.base;
        let (view, state) = (&loaded.view, &loaded.state);
        let failure = watch::Sender::new(None);
        let reads = ReadRound::new(
            authority.clone(),
            clock.clone(),
            peers.with_own_connections(),
        );
        let barrier = Barrier::start(reads, view.clone(), state.clone(), tasks, readers);
        let link = LeaderLink::new(
            view.clone(),
            proposer.clone(),
            peers.clone(),
            leader_contact.clone(),
        );
        let batcher = batcher::Parts {
            member: loaded.own.id,
            incarnation: loaded.incarnation.clone(),
            owner,
            state: state.clone(),
            view: view.clone(),
            link: link.clone(),
            barrier: barrier.clone(),
            clock: clock.clone(),
            failure: failure.clone(),
            space: space.clone(),
        };
        let (cluster, state) = (loaded.own.cluster, state.clone());
        let reachable = settings.reachable;
        let membership = Membership::new(
            hello.clone(),
            cluster,
            state,
            handover.clone(),
            rounds,
            reachable,
        );
        let (tcp_address, files) = (settings.tcp_address.clone(), settings.files.clone());
        let settings = SettingsReport::new(settings.common.clone());
        let writes = slow_writes(link.clone(), view.clone(), leader_contact.clone());
        let alarms = Alarms::new(hello.name.clone(), space.clone(), settings, writes, files);
        alarms.note_tcp_address(loaded.own.id, tcp_address);
        Parts {
            batcher: Batcher::start(batcher, tasks),
            membership: Arc::new(membership),
            handover,
            link,
            trial: CommitTrial {
                view: view.clone(),
                peers: peers.clone(),
                durable: loaded.log.durable_index(),
            },
            elections,
            leader_contact,
            keep_alives: Arc::default(),
            alarms: Arc::new(alarms),
            levels,
            proposer,
            barrier,
            authority,
            clock,
            failure,
        }
    }

    /// Starts to answer peers.
    fn answer_peers(&self, loaded: &LoadedMember) {
        loaded.base.server.service().run_as(Answering {
            cluster: loaded.own.cluster,
            view: loaded.view.clone(),
            raft: loaded.raft.clone(),
            appending: Appending {
                raft: loaded.raft.clone(),
                durable: loaded.log.durable_index(),
                leader_contact: self.leader_contact.clone(),
            },
            log: loaded.log.clone(),
            state: loaded.state.clone(),
            proposer: self.proposer.clone(),
            membership: self.membership.clone(),
            leader_contact: self.leader_contact.clone(),
            keep_alives: self.keep_alives.clone(),
            clock: self.clock.clone(),
            barrier: self.barrier.clone(),
            read_authority: self.authority.clone(),
            read_signals: loaded.read_signals.clone(),
            space: loaded.base.space.clone(),
            alarms: self.alarms.clone(),
            leaving: loaded.base.peers.leaving.clone(),
            elections: self.elections.clone(),
            trial: self.trial.clone(),
        });
    }

    /// Starts to wait for the cluster's data. The result becomes true when this member has it.
    fn catch_up(&self, loaded: &mut LoadedMember) -> watch::Receiver<bool> {
        let Base {
            settings,
            peers,
            tasks,
            ..
        } = &mut loaded.base;
        let catching_up = CatchingUp {
            rounds: ReadRound::new(self.authority.clone(), self.clock.clone(), peers.clone()),
            view: loaded.view.clone(),
            state: loaded.state.clone(),
            contact: self.leader_contact.clone(),
            patience: 3 * settings.election_timeout.end,
        };
        let (done, has_data) = watch::channel(false);
        tasks.spawn(async move {
            catching_up.run().await;
            done.send_replace(true);
        });
        has_data
    }

    /// Starts the tasks that monitor the cluster and this member.
    fn watch(&self, loaded: &mut LoadedMember) {
        self.watch_cluster(loaded);
        self.watch_disk(loaded);
        let placement = self.placement(loaded);
        let reports = report_moves(
            loaded.view.clone(),
            loaded.base.peers.clone(),
            placement.wanted.clone(),
        );
        let failure = &self.failure;
        let (view, state, proposer) = (&loaded.view, &loaded.state, &self.proposer);
        let tasks = &mut loaded.base.tasks;
        tasks.spawn(placement.keep());
        tasks.spawn(self.membership.clone().complete_interrupted_changes());
        tasks.spawn(reports);
        tasks.spawn(sweep(view.clone(), state.clone(), proposer.clone()));
        let clock = self.clock.clone();
        let expiry = Expiry {
            view: view.clone(),
            state: state.clone(),
            clock,
            contact: self.leader_contact.clone(),
            alarms: self.alarms.clone(),
            proposer: proposer.clone(),
        };
        tasks.spawn(expiry.run());
        let timekeeping = Timekeeping {
            view: view.clone(),
            levels: self.levels.clone(),
            state: state.clone(),
            clock: self.clock.clone(),
            proposer: proposer.clone(),
            retention: loaded.base.settings.registration_retention,
        };
        tasks.spawn(timekeeping.run());
        let wall_clock = loaded.base.settings.wall_clock;
        tasks.spawn(approach_wall_clock(
            view.clone(),
            self.clock.clone(),
            wall_clock,
        ));
        let (me, speakers) = (loaded.base.me.clone(), loaded.base.speakers.clone());
        tasks.spawn(watch_standing(me, failure.clone()));
        tasks.spawn(keep_speakers(speakers));
        tasks.spawn(loaded.departures.clone().keep());
        tasks.spawn(self.levels.clone().greet_members());
        let check = StateCheck {
            levels: self.levels.clone(),
            peers: loaded.base.peers.clone(),
            state: loaded.state.clone(),
            report: self.alarms.compared.clone(),
        };
        tasks.spawn(check.run());
        let collection = AlarmCollection {
            levels: self.levels.clone(),
            peers: loaded.base.peers.clone(),
            alarms: self.alarms.clone(),
        };
        tasks.spawn(collection.run());
    }

    fn watch_disk(&self, loaded: &mut LoadedMember) {
        let (log, snapshots) = (loaded.base.store.log(), loaded.base.store.snapshots());
        let tasks = &mut loaded.base.tasks;
        let scrub = Scrub {
            log: log.clone(),
            snapshots: snapshots.clone(),
            report: loaded.scrubbed.clone(),
            interval: loaded.base.settings.scrub_interval,
            stop: loaded.base.stop.clone(),
        };
        tasks.spawn(scrub.run());
        let compaction = Compaction {
            raft: loaded.raft.clone(),
            log: log.clone(),
            snapshots,
            entries: loaded.base.settings.snapshot_count,
            bytes: LONGEST_LOG,
            scrubbed: loaded.scrubbed.clone(),
        };
        tasks.spawn(compaction.run());
        let space = loaded.base.space.clone();
        let hangs = move |stuck| space.note_stuck(stuck);
        tasks.spawn(watch_store(log, self.failure.clone(), hangs));
        let low_disk = LowDisk {
            space: loaded.base.space.clone(),
            membership: self.membership.clone(),
            batcher: self.batcher.clone(),
            levels: self.levels.clone(),
        };
        tasks.spawn(low_disk.run());
        let (space, batcher) = (loaded.base.space.clone(), self.batcher.clone());
        tasks.spawn(async move { space.watch(|| batcher.wake()).await });
    }

    fn watch_cluster(&self, loaded: &mut LoadedMember) {
        let liveness = self.liveness(loaded);
        let (raft, view, own) = (&loaded.raft, &loaded.view, &loaded.own);
        let Base {
            settings,
            hello,
            peers,
            tasks,
            ..
        } = &mut loaded.base;
        let (contact, failure) = (&self.leader_contact, &self.failure);
        tasks.spawn(self.elections.clone().run());
        let writes = WriteWatch {
            rules: self.elections.rules,
            trial: self.trial.clone(),
            proposer: self.proposer.clone(),
            handover: self.handover.clone(),
        };
        tasks.spawn(writes.run());
        let patience = settings.election_timeout.start;
        tasks.spawn(log_transitions(
            view.clone(),
            raft.clone(),
            patience,
            failure.clone(),
        ));
        tasks.spawn(report_difference(
            hello.clone(),
            own.cluster,
            view.clone(),
            peers.clone(),
        ));
        tasks.spawn(liveness.run());
        tasks.spawn(watch_removal(
            hello.clone(),
            own.cluster,
            view.clone(),
            contact.clone(),
            peers.clone(),
            failure.clone(),
        ));
    }

    fn liveness(&self, loaded: &LoadedMember) -> Liveness {
        let batcher = self.batcher.clone();
        Liveness {
            view: loaded.view.clone(),
            peers: loaded.base.peers.clone(),
            state: loaded.state.clone(),
            proposer: self.proposer.clone(),
            show_presence: Box::new(move || batcher.show_presence()),
            keep_alives: self.keep_alives.clone(),
            leader_contact: self.leader_contact.clone(),
            clock: self.clock.clone(),
            timeout: loaded.base.settings.member_timeout,
        }
    }

    fn placement(&self, loaded: &LoadedMember) -> Placement {
        Placement {
            hello: loaded.base.hello.clone(),
            wanted: Promote {
                id: loaded.own.id,
                address: loaded.base.settings.address.clone(),
            },
            view: loaded.view.clone(),
            membership: self.membership.clone(),
            peers: loaded.base.peers.clone(),
        }
    }
}

fn elections(loaded: &LoadedMember, contact: Arc<LeaderContact>) -> Elections<RaftCore> {
    let base = &loaded.base;
    Elections {
        core: RaftCore {
            me: loaded.own.id,
            raft: loaded.raft.clone(),
            durable: loaded.log.durable_index(),
        },
        rules: Rules {
            lease: base.settings.election_timeout.end,
        },
        heartbeat: base.settings.heartbeat_interval,
        hello: base.hello.clone(),
        view: loaded.view.clone(),
        peers: base.peers.clone(),
        speakers: base.speakers.clone(),
        contact,
        resignation: loaded.resignation.clone(),
        collecting: Collecting::default(),
    }
}

/// Reports slow writes. Without a leader they wait as well, but that is another problem.
fn slow_writes(link: LeaderLink, view: View, contact: Arc<LeaderContact>) -> OwnWrites {
    Box::new(move || {
        let leader = view.node(view.confirmed_leader(contact.heard())?)?;
        let times = link.times()?;
        times.slow_for?;
        Some(Alarm::WritesSlow {
            slowest: times.slowest,
            leader: leader.name,
        })
    })
}

fn handover(loaded: &LoadedMember, proposer: Arc<Proposer>) -> Handover {
    Handover {
        raft: loaded.raft.clone(),
        view: loaded.view.clone(),
        peers: loaded.base.peers.clone(),
        proposer,
        facts: loaded.log.facts(),
        resignation: loaded.resignation.clone(),
        lease: loaded.base.settings.election_timeout.end,
        attempts: AtomicUsize::default(),
    }
}

/// Runs the tasks until the member stops, and stops it if one panics: without its barrier, for
/// example, it would return stale answers indefinitely.
async fn supervise(mut tasks: JoinSet<()>, failure: Failure, stop: CancellationToken) {
    loop {
        let ended = tokio::select! {
            biased;
            () = stop.cancelled() => return,
            ended = tasks.join_next() => ended,
        };
        match ended {
            Some(Err(error)) if error.is_panic() => {
                let reason = format!("a task panicked: {error}");
                failure.send_replace(Some(Ending::Other(reason)));
            }
            Some(_) => {}
            None => return,
        }
    }
}
