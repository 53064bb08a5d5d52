//! Runs tests in virtual time, and creates the parts of a member that several tests need.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::task::{Context, Waker};
use std::thread;
use std::time::Duration;

use openraft::Membership;
use parking_lot::Mutex;
use raftlookupd_storage::event::{BatchResult, Event, MemberBatch, Proposal};
use raftlookupd_storage::registry::db::RegistrationDb;
use raftlookupd_storage::registry::values::MemberId;
use raftlookupd_storage::wal::SystemDisk;
use tokio::io::duplex;
use tokio::runtime::Builder;
use tokio::sync::watch;

use crate::cluster_state::feature_levels::FeatureLevels;
use crate::cluster_state::view::ClusterView;
use crate::consensus::registry_state::{AppliedPoint, RegistryState};
use crate::peer::client::PeerClient;
use crate::peer::connection::{ConnectFuture, Connector, Stream, TcpMss};
use crate::peer::identity::boot_history::{AckWatermark, BootHistory, PeerRecord};
use crate::peer::identity::handshake::{
    ClusterNodeId, ConnectionRefusal, HandshakeRequest, LocalIdentity, PeerIdentity, RemoteCaller,
};
use crate::peer::message::{ConnectionClass, Hello, Request, Response};
use crate::peer::server::{ConnectionLimiter, RpcService, Server};
use crate::peer::verifier::PeerVerifier;
use crate::read::barrier::ReadIndexSource;
use crate::types::{LeaderId, LogId, PeerNode, ServerMetrics, StoredMembership, Vote};
use crate::write::proposer::EntryWriter;
use crate::write::resource_limits::ResourceLimits;

/// No test takes this long, unless it is in an endless loop.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// No test waits this long in virtual time, which advances at once when all tasks are idle.
const VIRTUAL_TIME_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

/// Runs a test in virtual time, on a thread of its own. Fails if it waits forever or does not end.
pub(crate) fn run(test: impl Future<Output = ()> + Send + 'static) {
    run_on(|builder| builder.start_paused(true), async {
        let ended = tokio::time::timeout(VIRTUAL_TIME_TIMEOUT, test).await;
        ended.expect("the test waits for something that never happens");
    });
}

/// Like [`run`], but in real time and with a single thread for blocking work.
pub(crate) fn run_in_real_time(test: impl Future<Output = ()> + Send + 'static) {
    run_on(|builder| builder.max_blocking_threads(1), test);
}

fn run_on(
    configure: impl FnOnce(&mut Builder) -> &mut Builder + Send + 'static,
    test: impl Future<Output = ()> + Send + 'static,
) {
    let (done, ended) = mpsc::channel();
    let running = thread::spawn(move || {
        let mut builder = Builder::new_current_thread();
        let runtime = configure(builder.enable_all()).build().unwrap();
        runtime.block_on(test);
        done.send(()).unwrap();
        runtime.shutdown_background();
    });
    match ended.recv_timeout(TEST_TIMEOUT) {
        Err(RecvTimeoutError::Timeout) => panic!("the test does not end"),
        Ok(()) | Err(RecvTimeoutError::Disconnected) => {
            if let Err(panic) = running.join() {
                std::panic::resume_unwind(panic);
            }
        }
    }
}

/// Lets all other tasks run until they are idle, without advancing the time.
pub(crate) async fn settle() {
    for _ in 0..50 {
        tokio::task::yield_now().await;
    }
}

/// Polls a future once, and drops it.
pub(crate) fn is_pending(future: impl Future) -> bool {
    let mut context = Context::from_waker(Waker::noop());
    pin!(future).poll(&mut context).is_pending()
}

/// openraft's metrics, as read by the view of member 1.
pub(crate) struct FakeMetrics(watch::Sender<ServerMetrics>);

impl FakeMetrics {
    /// Creates members 1 to 9, with `configs` as the voters. Several sets make a joint configuration.
    pub(crate) fn new(configs: &[&[MemberId]], leader: Option<MemberId>) -> Self {
        FakeMetrics::with_members(configs, 1..=9, leader, None)
    }

    /// Creates only these voters, with the entry at this index, and without a leader.
    pub(crate) fn with_only(voters: &[MemberId], index: u64) -> Self {
        let entry = applied_point(index).log_id;
        FakeMetrics::with_members(&[voters], voters.iter().copied(), None, entry)
    }

    fn with_members(
        configs: &[&[MemberId]],
        members: impl Iterator<Item = MemberId>,
        leader: Option<MemberId>,
        entry: Option<LogId>,
    ) -> Self {
        let configs = configs.iter().map(|ids| ids.iter().copied().collect());
        let nodes: BTreeMap<MemberId, PeerNode> = members.map(|id| (id, node(id))).collect();
        let membership = Membership::new(configs.collect(), nodes);
        FakeMetrics(watch::Sender::new(ServerMetrics {
            id: 1,
            membership_config: Arc::new(StoredMembership::new(entry, membership)),
            current_leader: leader,
            ..ServerMetrics::default()
        }))
    }

    /// The view of member 1.
    pub(crate) fn view(&self) -> ClusterView {
        let election_timeout = Duration::from_millis(300);
        ClusterView::new(1, self.0.subscribe(), Arc::default(), election_timeout)
    }

    pub(crate) fn raise_term(&self) {
        self.0
            .send_modify(|metrics| metrics.vote.leader_id.term += 1);
    }

    pub(crate) fn set_leader(&self, leader: Option<MemberId>) {
        self.0
            .send_modify(|metrics| metrics.current_leader = leader);
    }
}

/// An empty registry, and the sender that reports what it has applied.
pub(crate) fn empty_registry() -> (Arc<RegistryState>, watch::Sender<AppliedPoint>) {
    let (applied, applied_receiver) = watch::channel(AppliedPoint::default());
    let state = RegistryState::new(RegistrationDb::new(), applied_receiver);
    (Arc::new(state), applied)
}

/// The source of member 1 with this view and vote and an empty registry, and the sender that reports what it has applied.
pub(crate) fn read_index_source(
    view: ClusterView,
    vote: Option<Vote>,
) -> (ReadIndexSource, watch::Sender<AppliedPoint>) {
    let (state, applied) = empty_registry();
    let source = ReadIndexSource {
        view,
        read_state: Arc::default(),
        state,
    };
    source.read_state.set_vote(vote);
    (source, applied)
}

/// The applied point of this entry, written by the first leader.
pub(crate) fn applied_point(index: u64) -> AppliedPoint {
    AppliedPoint {
        log_id: Some(LogId::new(LeaderId::new(1, 1), index)),
        state_hash: 0,
    }
}

/// An arbitrary event.
pub(crate) fn create_topic(topic: &str) -> Event {
    Event::CreateTopic {
        topic: topic.into(),
    }
}

/// A member as recorded in the membership. Its address is its id.
pub(crate) fn node(id: MemberId) -> PeerNode {
    PeerNode {
        name: format!("m{id}"),
        address: id.to_string(),
        instance: instance(id),
    }
}

/// The greeting of a member without an `--initial-cluster`.
pub(crate) fn hello(id: MemberId) -> Hello {
    Hello {
        name: node(id).name,
        instance: node(id).instance,
        initial_cluster: Vec::new(),
    }
}

fn instance(id: MemberId) -> u128 {
    u128::from(id) * 10
}

/// The identity that a member presents in the handshake.
pub(crate) fn local_identity(id: MemberId) -> LocalIdentity {
    let me = LocalIdentity::new(&node(id).name, instance(id)).unwrap();
    me.set_cluster_node_id(ClusterNodeId { cluster: 7, id });
    me
}

/// The identity of member 1 after a rollback, when it has learned that another voter's log ends with this entry.
pub(crate) fn relearned_identity(log_end: LogId) -> LocalIdentity {
    let mut history = BootHistory::default();
    history.relearn([1], AckWatermark::default(), Some(log_end));
    let me = LocalIdentity::with_boot_history(&node(1).name, instance(1), history).unwrap();
    me.set_cluster_node_id(ClusterNodeId { cluster: 7, id: 1 });
    me
}

/// Whether member 1 accepts a peer's record with this watermark, instead of concluding that it was rolled back.
pub(crate) fn covers_watermark(me: &LocalIdentity, watermark: AckWatermark) -> bool {
    me.covers_peer_record(&PeerRecord {
        id: 1,
        boot_id: me.identity().boot_id,
        watermark,
        incarnation: 0,
    })
}

/// Records a new process of a member as verified, and returns its boot id.
pub(crate) async fn verify_new_process(verifier: &Arc<PeerVerifier>, id: MemberId) -> u64 {
    let (identity, address) = (local_identity(id).identity(), node(id).address);
    verifier
        .record_verified(id, &identity, &address)
        .await
        .unwrap();
    identity.boot_id
}

/// A handshake request that names no recipient.
pub(crate) fn guest_request(from: &LocalIdentity) -> HandshakeRequest {
    HandshakeRequest {
        from: from.identity(),
        to: None,
        class: ConnectionClass::Small,
        peer_record: None,
    }
}

/// A client of member 1, whose calls to the other members are handled by this function.
pub(crate) fn fake_peers<A>(
    handler: impl Fn(MemberId, Request) -> A + Send + Sync + 'static,
) -> PeerClient
where
    A: Future<Output = Response> + Send + 'static,
{
    fake_peers_of(local_identity(1), handler)
}

/// Like [`fake_peers`], for a member 1 with this identity.
pub(crate) fn fake_peers_of<A>(
    local: LocalIdentity,
    handler: impl Fn(MemberId, Request) -> A + Send + Sync + 'static,
) -> PeerClient
where
    A: Future<Output = Response> + Send + 'static,
{
    let (hosts, handler) = (FakeHosts::default(), Arc::new(handler));
    for id in 2..=9 {
        let (me, handler) = (local_identity(id), handler.clone());
        hosts.serve(&node(id).address, FakePeer { me, id, handler });
    }
    PeerClient::without_storage(Arc::new(local), hosts.connector())
}

type Accept = Box<dyn Fn() -> Box<dyn Stream> + Send>;

/// The processes at some addresses. All other addresses refuse connections.
#[derive(Default)]
pub(crate) struct FakeHosts(Arc<Mutex<BTreeMap<String, Accept>>>);

impl FakeHosts {
    /// Starts a process of a member that knows nothing of earlier ones. It confirms any leader, which takes 10 ms.
    pub(crate) fn start(&self, address: &str, id: MemberId) -> PeerIdentity {
        let me = local_identity(id);
        let identity = me.identity();
        let handler = Arc::new(|_: MemberId, _: Request| async {
            tokio::time::sleep(Duration::from_millis(10)).await;
            Response::ConfirmLeader(true)
        });
        self.serve(address, FakePeer { me, id, handler });
        identity
    }

    /// Starts a process with this identity, whose requests are handled by this function.
    pub(crate) fn start_responding(
        &self,
        address: &str,
        me: LocalIdentity,
        respond: impl Fn(Request) -> Response + Send + Sync + 'static,
    ) {
        let id = me.cluster_node_id().unwrap().id;
        let handler = Arc::new(move |_: MemberId, request| std::future::ready(respond(request)));
        self.serve(address, FakePeer { me, id, handler });
    }

    /// Refuses new connections at an address. Existing ones keep working.
    pub(crate) fn close_port(&self, address: &str) {
        self.0.lock().remove(address);
    }

    fn serve(&self, address: &str, service: impl RpcService) {
        let server = Server::new(service);
        let accept = move || {
            let ((ours, theirs), server) = (duplex(4096), server.clone());
            tokio::spawn(async move {
                let remote = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 1);
                let slot = ConnectionLimiter::new(1).acquire(remote.ip());
                server.serve_connection(theirs, slot, remote).await
            });
            Box::new(ours) as Box<dyn Stream>
        };
        self.0.lock().insert(address.into(), Box::new(accept));
    }

    pub(crate) fn connector(&self) -> Arc<Connector> {
        let hosts = self.0.clone();
        Arc::new(move |address: String, _: TcpMss| -> ConnectFuture {
            let stream = hosts.lock().get(&address).map(|accept| accept());
            let refused = std::io::ErrorKind::ConnectionRefused;
            Box::pin(std::future::ready(stream.ok_or(refused.into())))
        })
    }

    /// The verifier of a member 1 that stores nothing, and the client that uses it.
    pub(crate) fn verifier_and_client(&self) -> (Arc<PeerVerifier>, PeerClient) {
        let local = Arc::new(local_identity(1));
        let verifier = Arc::new(PeerVerifier::without_storage(
            local.clone(),
            self.connector(),
        ));
        (
            verifier.clone(),
            PeerClient::new(local, self.connector(), verifier),
        )
    }
}

/// Another member.
struct FakePeer<F> {
    me: LocalIdentity,
    id: MemberId,
    handler: Arc<F>,
}

impl<F, A> RpcService for FakePeer<F>
where
    F: Fn(MemberId, Request) -> A + Send + Sync + 'static,
    A: Future<Output = Response> + Send + 'static,
{
    fn identity(&self) -> PeerIdentity {
        self.me.identity()
    }

    async fn admit(
        &self,
        handshake_request: &HandshakeRequest,
    ) -> Result<RemoteCaller, ConnectionRefusal> {
        self.me.admit(handshake_request, |id| Some(instance(id)))
    }

    fn peer_record(&self, _: &HandshakeRequest) -> Option<PeerRecord> {
        None
    }

    fn is_still_verified(&self, _: RemoteCaller) -> bool {
        true
    }

    async fn handle(&self, _: RemoteCaller, request: Request) -> Response {
        (self.handler)(self.id, request).await
    }
}

/// A verifier for member 1 that knows no peers and reaches none.
pub(crate) fn empty_verifier() -> Arc<PeerVerifier> {
    let unreachable = |_, _| -> ConnectFuture { Box::pin(std::future::pending()) };
    Arc::new(PeerVerifier::without_storage(
        Arc::new(local_identity(1)),
        Arc::new(unreachable),
    ))
}

/// A cluster in which all members run this version.
pub(crate) fn current_levels() -> FeatureLevels {
    FeatureLevels {
        view: FakeMetrics::new(&[&[1]], Some(1)).view(),
        verifier: empty_verifier(),
    }
}

/// The limits of a member that has no memory limit, and must keep this many bytes free on its disk.
pub(crate) fn resource_limits(min_free_bytes: u64) -> Arc<ResourceLimits> {
    let (disk, dir) = (Arc::new(SystemDisk), std::env::temp_dir());
    Arc::new(ResourceLimits::new(
        disk,
        dir,
        Some(min_free_bytes),
        Some(0),
    ))
}

/// The first batch of this incarnation of member 1.
pub(crate) fn first_batch(incarnation: u64, events: Vec<Event>) -> MemberBatch {
    MemberBatch {
        member: 1,
        incarnation,
        sequence: 1,
        at: 1,
        events,
    }
}

/// A proposal with one batch.
pub(crate) fn proposal_of(batch: MemberBatch) -> Arc<Proposal> {
    Arc::new(Proposal {
        batches: vec![batch],
        leader_events: Vec::new(),
    })
}

/// Applies proposals to the registry, unless it has lost its quorum.
pub(crate) struct FakeLog {
    state: Arc<RegistryState>,
    pub(crate) commits: AtomicBool,
    proposed: Mutex<Vec<Event>>,
}

impl EntryWriter for Arc<FakeLog> {
    async fn write(&self, entry: Proposal) -> Option<Vec<Option<BatchResult>>> {
        self.proposed.lock().extend(entry.leader_events.clone());
        if !self.commits.load(Ordering::Relaxed) {
            return None;
        }
        self.state.write(|db| db.apply(&entry)).unwrap();
        Some(Vec::new())
    }

    fn is_idle(&self, topic: &str, channel: Option<&str>) -> bool {
        self.state.read(|db| db.is_idle(topic, channel))
    }

    async fn confirm_leadership(&self) -> bool {
        true
    }
}

impl FakeLog {
    pub(crate) fn new(state: Arc<RegistryState>) -> Arc<FakeLog> {
        Arc::new(FakeLog {
            state,
            commits: AtomicBool::new(true),
            proposed: Mutex::default(),
        })
    }

    /// The leader's events since the last call.
    pub(crate) fn take_proposed(&self) -> Vec<Event> {
        std::mem::take(&mut self.proposed.lock())
    }
}

/// Loads what a member has stored about its peers, none of which can be reached.
pub(crate) fn load_verifier(id: MemberId, data_path: &Path) -> Arc<PeerVerifier> {
    let me = Arc::new(local_identity(id));
    let connector = FakeHosts::default().connector();
    Arc::new(PeerVerifier::load(me, connector, BTreeMap::new(), data_path).unwrap())
}
