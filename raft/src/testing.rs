//! Runs tests in virtual time, and creates the parts of a member that several tests need.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use openraft::Membership;
use raftlookupd_storage::event::Event;
use raftlookupd_storage::feature_level::BASE_LEVEL;
use raftlookupd_storage::registry::db::RegistrationDb;
use raftlookupd_storage::registry::values::MemberId;
use tokio::io::duplex;
use tokio::runtime::Builder;
use tokio::sync::watch;

use crate::cluster::levels::Levels;
use crate::cluster::view::View;
use crate::consensus::registry_state::{AppliedPoint, RegistryState};
use crate::peer::client::PeerClient;
use crate::peer::connection::{Connecting, Segments, Stream};
use crate::peer::identity::handshake::{ConnectionRefusal, Introduction, Me, Party, Place, Sender};
use crate::peer::identity::lineage::Known;
use crate::peer::message::{Request, Response};
use crate::peer::server::{Seats, Server, Service};
use crate::peer::speakers::Speakers;
use crate::types::{LeaderId, LogId, PeerNode, ServerMetrics, StoredMembership};

/// No test takes this long, unless it is in an endless loop.
const WATCHDOG: Duration = Duration::from_secs(60);

/// No test waits this long in virtual time, which advances at once when all tasks are idle.
const NEVER: Duration = Duration::from_secs(24 * 3600);

/// Runs a test in virtual time, on a thread of its own. Fails if it waits forever or does not end.
pub(crate) fn run(test: impl Future<Output = ()> + Send + 'static) {
    run_on(|builder| builder.start_paused(true), async {
        let ended = tokio::time::timeout(NEVER, test).await;
        ended.expect("the test waits for something that never happens");
    });
}

/// Like [`run`], but in real time and with a single thread for blocking work.
pub(crate) fn run_in_real_time(test: impl Future<Output = ()> + Send + 'static) {
    run_on(|builder| builder.max_blocking_threads(1), test);
}

fn run_on(
    set: impl FnOnce(&mut Builder) -> &mut Builder + Send + 'static,
    test: impl Future<Output = ()> + Send + 'static,
) {
    let (done, ended) = mpsc::channel();
    let running = thread::spawn(move || {
        let mut builder = Builder::new_current_thread();
        let runtime = set(builder.enable_all()).build().unwrap();
        runtime.block_on(test);
        done.send(()).unwrap();
        runtime.shutdown_background();
    });
    match ended.recv_timeout(WATCHDOG) {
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

/// openraft's metrics, as read by the view of member 1.
pub(crate) struct FakeMetrics(watch::Sender<ServerMetrics>);

impl FakeMetrics {
    /// Creates members 1 to 9, with `configs` as the voters. Several sets make a joint configuration.
    pub(crate) fn new(configs: &[&[MemberId]], leader: Option<MemberId>) -> Self {
        let configs = configs.iter().map(|ids| ids.iter().copied().collect());
        let nodes: BTreeMap<MemberId, PeerNode> = (1..=9).map(|id| (id, node(id))).collect();
        let membership = Membership::new(configs.collect(), nodes);
        FakeMetrics(watch::Sender::new(ServerMetrics {
            id: 1,
            membership_config: Arc::new(StoredMembership::new(None::<LogId>, membership)),
            current_leader: leader,
            ..ServerMetrics::default()
        }))
    }

    /// The view of member 1.
    pub(crate) fn view(&self) -> View {
        let election_timeout = Duration::from_millis(300);
        View::new(1, self.0.subscribe(), Arc::default(), election_timeout)
    }

    pub(crate) fn lead(&self, leader: Option<MemberId>) {
        self.0
            .send_modify(|metrics| metrics.current_leader = leader);
    }
}

/// An empty registry, and the sender that reports what it has applied.
pub(crate) fn registry() -> (Arc<RegistryState>, watch::Sender<AppliedPoint>) {
    let (applied, its_end) = watch::channel(AppliedPoint::default());
    let state = RegistryState::new(RegistrationDb::new(), its_end);
    (Arc::new(state), applied)
}

/// The applied point of this entry, written by the first leader.
pub(crate) fn applied(index: u64) -> AppliedPoint {
    AppliedPoint {
        log_id: Some(LogId::new(LeaderId::new(1, 1), index)),
        state_hash: 0,
    }
}

/// An arbitrary event.
pub(crate) fn create(topic: &str) -> Event {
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

fn instance(id: MemberId) -> u128 {
    u128::from(id) * 10
}

/// The identity that a member presents in the handshake.
pub(crate) fn me(id: MemberId) -> Me {
    let me = Me::new(&node(id).name, instance(id)).unwrap();
    me.take_place(Place { cluster: 7, id });
    me
}

/// A client of member 1, whose calls to the other members are handled by this function.
pub(crate) fn peers<A>(
    answer: impl Fn(MemberId, Request) -> A + Send + Sync + 'static,
) -> PeerClient
where
    A: Future<Output = Response> + Send + 'static,
{
    let answer = Arc::new(answer);
    let server = |id| {
        let (me, answer) = (me(id), answer.clone());
        (id.to_string(), Server::new(Peer { me, id, answer }))
    };
    let servers: BTreeMap<String, _> = (2..=9).map(server).collect();
    let connector = move |address: String, _: Segments| {
        let (ours, theirs) = duplex(4096);
        let server = servers[&address].clone();
        tokio::spawn(async move {
            let remote = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 1);
            let seat = Seats::new(1).enter(remote.ip());
            server.serve_connection(theirs, seat, remote).await
        });
        Box::pin(std::future::ready(Ok(Box::new(ours) as Box<dyn Stream>))) as Connecting
    };
    PeerClient::over(Arc::new(me(1)), Arc::new(connector))
}

/// Another member.
struct Peer<F> {
    me: Me,
    id: MemberId,
    answer: Arc<F>,
}

impl<F, A> Service for Peer<F>
where
    F: Fn(MemberId, Request) -> A + Send + Sync + 'static,
    A: Future<Output = Response> + Send + 'static,
{
    fn introduce(&self) -> Party {
        self.me.party()
    }

    async fn admit(&self, introduction: &Introduction) -> Result<Sender, ConnectionRefusal> {
        self.me.admit(introduction, |id| Some(instance(id)))
    }

    fn known(&self, _: &Introduction) -> Option<Known> {
        None
    }

    fn is_current(&self, _: Sender) -> bool {
        true
    }

    async fn answer(&self, _: Sender, request: Request) -> Response {
        (self.answer)(self.id, request).await
    }
}

/// A verifier for member 1 that knows no peers and reaches none.
pub(crate) fn speakers() -> Arc<Speakers> {
    let unreachable = |_, _| -> Connecting { Box::pin(std::future::pending()) };
    Arc::new(Speakers::forgetful(Arc::new(me(1)), Arc::new(unreachable)))
}

/// A cluster in which all members run this version.
pub(crate) fn levels() -> Levels {
    Levels {
        view: FakeMetrics::new(&[&[1]], Some(1)).view(),
        speakers: speakers(),
        used: Arc::new(|| BASE_LEVEL),
    }
}
