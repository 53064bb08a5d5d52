//! Tests clients and servers over in-memory connections, in virtual time.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicUsize};

use parking_lot::Mutex;
use raftlookupd_storage::event::BatchResult;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use super::*;
use crate::peer::client::{CallError, PeerClient};
use crate::peer::connection::{ConnectFuture, TcpMss};
use crate::peer::identity::handshake::{ClusterNodeId, LocalIdentity, MAX_HANDSHAKE_BYTES};
use crate::peer::message::{
    ConfirmLeaderRequest, Hello, HelloResponse, KeepAliveRequest, PromoteRequest, ReadIndexRequest,
    RemoteError, Rpc, StepDownRequest, SubmitBatchRequest,
};
use crate::tests::fixtures::{
    create_topic, first_batch, guest_request, is_pending, local_identity, node,
};
use crate::types::LeaderId;

const CLUSTER: u128 = 7;
const REMOTE: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 1);
const CALL_TIMEOUT: Duration = Duration::from_millis(100);
const MAX_GUESTS: usize = 3;

/// Responds immediately, except to ReadIndex, which waits until the test releases it.
struct FakeService {
    local: LocalIdentity,
    released: Semaphore,
    handled_count: AtomicUsize,
    is_caller_superseded: AtomicBool,
    record: OnceLock<PeerRecord>,
    /// Time that each response takes.
    latency: OnceLock<Duration>,
}

impl RpcService for FakeService {
    fn identity(&self) -> PeerIdentity {
        self.local.identity()
    }

    async fn admit(&self, request: &HandshakeRequest) -> Result<RemoteCaller, ConnectionRefusal> {
        self.local.admit(request, |id| Some(node(id).instance))
    }

    fn peer_record(&self, _: &HandshakeRequest) -> Option<PeerRecord> {
        self.record.get().copied()
    }

    fn is_still_verified(&self, _: RemoteCaller) -> bool {
        !self.is_caller_superseded.load(Ordering::Relaxed)
    }

    async fn handle(&self, from: RemoteCaller, request: Request) -> Response {
        if let Some(latency) = self.latency.get() {
            sleep(*latency).await;
        }
        if let Request::ReadIndex(_) = request {
            self.released.acquire().await.unwrap().forget();
        }
        self.handled_count.fetch_add(1, Ordering::Relaxed);
        match (from, request) {
            (RemoteCaller::Member { .. }, Request::ReadIndex(_)) => Response::ReadIndex(None),
            (RemoteCaller::Member { .. }, Request::ConfirmLeader(_)) => {
                Response::ConfirmLeader(true)
            }
            (RemoteCaller::Member { .. }, Request::Promote(_)) => Response::Promote(()),
            (RemoteCaller::Member { .. }, Request::SubmitBatch(_)) => {
                Response::SubmitBatch(BatchResult::Superseded)
            }
            // A response to another request.
            (RemoteCaller::Member { .. }, Request::KeepAlive(_)) => Response::StepDown(()),
            (_, Request::Hello(me)) => Response::Hello(HelloResponse {
                identity: me,
                cluster_id: Some(CLUSTER),
                is_loaded: false,
                cluster: None,
            }),
            _ => Response::Error(RemoteError::NotLeader),
        }
    }
}

/// The peer port of member 2.
#[derive(Clone)]
struct Fixture {
    server: Arc<Server<FakeService>>,
    limiter: Arc<ConnectionLimiter>,
    /// The MSS of each connection that a client has dialled.
    dials: Arc<Mutex<Vec<TcpMss>>>,
}

/// The port, and a client of member 1.
fn setup() -> (Fixture, PeerClient) {
    let fixture = Fixture::new();
    let client = fixture.client(local_identity(1), Duration::ZERO);
    (fixture, client)
}

impl Fixture {
    fn new() -> Fixture {
        let service = FakeService {
            local: local_identity(2),
            released: Semaphore::new(0),
            handled_count: AtomicUsize::new(0),
            is_caller_superseded: AtomicBool::new(false),
            record: OnceLock::new(),
            latency: OnceLock::new(),
        };
        Fixture {
            server: Server::new(service),
            limiter: ConnectionLimiter::new(MAX_GUESTS),
            dials: Arc::default(),
        }
    }

    /// A connection, and the task that returns how it ends.
    fn connect(&self) -> (DuplexStream, JoinHandle<io::Result<()>>) {
        let (ours, theirs) = duplex(64 * 1024);
        let (server, slot) = (self.server.clone(), self.limiter.acquire(REMOTE.ip()));
        let served = async move { server.serve_connection(theirs, slot, REMOTE).await };
        (ours, tokio::spawn(served))
    }

    /// Like [`connect`](Self::connect), and sends the handshake request of a guest.
    async fn greet(&self, class: ConnectionClass) -> (DuplexStream, JoinHandle<io::Result<()>>) {
        let (mut stream, ended) = self.connect();
        let mut request = guest_request(&local_identity(1));
        request.class = class;
        let sent = handshake::send(&mut stream, PROTOCOL_VERSION, &request);
        sent.await.unwrap();
        (stream, ended)
    }

    /// A client that takes this long to connect.
    fn client(&self, me: LocalIdentity, delay: Duration) -> PeerClient {
        let fixture = self.clone();
        let connector = move |_, mss| -> ConnectFuture {
            fixture.dials.lock().push(mss);
            let fixture = fixture.clone();
            Box::pin(async move {
                if !delay.is_zero() {
                    sleep(delay).await;
                }
                Ok(Box::new(fixture.connect().0) as Box<dyn Stream>)
            })
        };
        PeerClient::without_storage(Arc::new(me), Arc::new(connector))
    }

    fn dial_count(&self) -> usize {
        self.dials.lock().len()
    }
}

async fn call<Q: Rpc>(client: &PeerClient, request: Q) -> Result<Q::Response, CallError> {
    client.call(2, &node(2), request, CALL_TIMEOUT).await
}

const LEADER: LeaderId = LeaderId {
    term: 1,
    node_id: 2,
};

const CONFIRM_LEADER: ConfirmLeaderRequest = ConfirmLeaderRequest { leader: LEADER };
const READ_INDEX: ReadIndexRequest = ReadIndexRequest { leader: LEADER };

fn batch(bytes: usize) -> SubmitBatchRequest {
    SubmitBatchRequest {
        batch: first_batch(1, vec![create_topic(&"t".repeat(bytes))]),
        waited: Duration::ZERO,
    }
}

#[tokio::test(start_paused = true)]
async fn one_connection_of_each_class_serves_call_after_call() {
    let (fixture, client) = setup();
    for _ in 0..10 {
        assert!(call(&client, CONFIRM_LEADER).await.unwrap());
        let result = call(&client, batch(100_000)).await.unwrap();
        assert_eq!(result, BatchResult::Superseded);
    }
    assert_eq!(fixture.dial_count(), 2);
    assert!(client.contacts().last(2).last_response.is_some());
    let error = call(&client, StepDownRequest { transferee: None }).await;
    let error = error.unwrap_err();
    assert!(matches!(error, CallError::Remote(RemoteError::NotLeader)));
    let wrong = call(&client, KeepAliveRequest).await.unwrap_err();
    assert!(matches!(wrong, CallError::NoResponse(_)), "{wrong}");
}

#[tokio::test(start_paused = true)]
async fn a_refused_connection_names_both_sides() {
    let fixture = Fixture::new();
    let guest = LocalIdentity::new("a", 10).unwrap();
    guest.set_cluster_node_id(ClusterNodeId { cluster: 8, id: 1 });
    let client = fixture.client(guest, Duration::ZERO);
    let error = call(&client, CONFIRM_LEADER).await.unwrap_err();
    let refusal = ConnectionRefusal::ForeignCluster.to_string();
    let expected = format!("m2 does not accept the connection: {refusal}");
    assert_eq!(error.to_string(), expected);
    let contact = client.contacts().get(2).unwrap();
    assert_eq!(contact.consecutive_failures, 1);
    assert_eq!(contact.refusal, Some(refusal));
    // Any process may ask for an identity, but nothing else.
    let hello = Hello {
        name: "a".into(),
        instance: 10,
        initial_cluster: Vec::new(),
    };
    let response = client.call_address("2", hello, CALL_TIMEOUT).await;
    assert_eq!(response.unwrap().cluster_id, Some(CLUSTER));
    let response = client.call_address("2", CONFIRM_LEADER, CALL_TIMEOUT).await;
    let error = response.unwrap_err();
    assert!(matches!(error, CallError::Remote(_)), "{error}");
}

#[tokio::test(start_paused = true)]
async fn an_unsupported_version_gets_a_response_in_our_version() {
    let fixture = Fixture::new();
    let (mut stream, ended) = fixture.connect();
    stream.write_all(b"RLKP\xff\x00\x00").await.unwrap();
    let response: HandshakeResponse = handshake::receive(&mut stream).await.unwrap();
    assert_eq!(response.from.name, "m2");
    let refusal = ConnectionRefusal::UnsupportedVersion { found: 255 };
    assert_eq!(response.refusal, Some(refusal));
    assert_ne!(PROTOCOL_VERSION, 255);
    ended.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_client_that_sends_no_handshake_is_disconnected() {
    let fixture = Fixture::new();
    let started_at = Instant::now();
    let (_silent, ended) = fixture.connect();
    let error = ended.await.unwrap().unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    assert_eq!(started_at.elapsed().as_secs(), HANDSHAKE_TIMEOUT.as_secs());

    let (mut garbage, ended) = fixture.connect();
    garbage
        .write_all(&[7; 10 * MAX_HANDSHAKE_BYTES])
        .await
        .unwrap();
    ended.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_guest_cannot_send_long_messages() {
    let fixture = Fixture::new();
    let (mut stream, ended) = fixture.greet(ConnectionClass::Bulk).await;
    let frame = encode_frame(&batch(100_000).into_request(), usize::MAX).unwrap();
    // Fails if the connection is closed before everything is sent.
    let _ = stream.write_all(&frame).await;
    let error = ended.await.unwrap().unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::InvalidData);
}

#[tokio::test(start_paused = true)]
async fn unknown_clients_do_not_lock_out_a_member() {
    let (fixture, client) = setup();
    assert!(call(&client, CONFIRM_LEADER).await.unwrap());
    let idle: Vec<_> = (0..100).map(|_| fixture.connect()).collect();
    sleep(Duration::from_millis(1)).await;
    let open = idle.iter().filter(|(_, ended)| !ended.is_finished());
    assert_eq!(open.count(), MAX_GUESTS);
    // On its existing connection, and on a new one.
    assert!(call(&client, CONFIRM_LEADER).await.unwrap());
    assert_eq!(fixture.dial_count(), 1);
    assert!(call(&client, batch(1)).await.is_ok());
    assert_eq!(fixture.dial_count(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_call_ends_at_its_deadline_and_its_connection_with_it() {
    let (fixture, client) = setup();
    let started_at = Instant::now();
    let result = call(&client, READ_INDEX).await;
    assert!(matches!(result, Err(CallError::NoResponse(_))));
    assert_eq!(started_at.elapsed().as_millis(), CALL_TIMEOUT.as_millis());
    assert!(call(&client, CONFIRM_LEADER).await.unwrap());
    assert_eq!(fixture.dial_count(), 2);
}

#[tokio::test(start_paused = true)]
async fn an_abandoned_short_request_keeps_its_connection() {
    let (fixture, client) = setup();
    let abandoned = timeout(CALL_TIMEOUT / 2, call(&client, READ_INDEX));
    abandoned.await.unwrap_err();
    // While the response is outstanding, another connection is used, and then the first one again.
    assert!(call(&client, CONFIRM_LEADER).await.unwrap());
    assert_eq!(fixture.dial_count(), 2);
    fixture.server.service().released.add_permits(1);
    sleep(Duration::from_millis(1)).await;
    let both = tokio::join!(call(&client, CONFIRM_LEADER), call(&client, CONFIRM_LEADER));
    assert!(both.0.unwrap() && both.1.unwrap());
    assert_eq!(fixture.dial_count(), 2);
}

#[tokio::test(start_paused = true)]
async fn requests_share_few_connections_while_the_peer_is_responsive() {
    let (fixture, client) = setup();
    for _ in 0..50 {
        let abandoned = timeout(Duration::from_millis(1), call(&client, READ_INDEX));
        abandoned.await.unwrap_err();
    }
    assert_eq!(fixture.dial_count(), 2);
    fixture.server.service().released.add_permits(50);
    assert!(call(&client, CONFIRM_LEADER).await.unwrap());
    assert_eq!(fixture.dial_count(), 2);
    // A connection whose response is outstanding for too long is not used.
    for _ in 0..4 {
        call(&client, READ_INDEX).await.unwrap_err();
    }
    assert_eq!(fixture.dial_count(), 4);
}

#[tokio::test(start_paused = true)]
async fn an_abandoned_long_request_closes_its_connection() {
    let (fixture, client) = setup();
    assert!(call(&client, batch(1)).await.is_ok());
    // More than the connection buffers, so only a part is sent.
    assert!(is_pending(call(&client, batch(100_000))));
    assert!(call(&client, batch(1)).await.is_ok());
    assert_eq!(fixture.dial_count(), 2);
}

#[tokio::test(start_paused = true)]
async fn an_idle_connection_is_kept_until_the_server_closes_it() {
    let (fixture, client) = setup();
    assert!(call(&client, CONFIRM_LEADER).await.unwrap());
    sleep(Duration::from_secs(30)).await;
    assert!(call(&client, CONFIRM_LEADER).await.unwrap());
    assert_eq!(fixture.dial_count(), 1);

    // The server does not wait indefinitely.
    let (_stream, ended) = fixture.greet(ConnectionClass::Small).await;
    let started_at = Instant::now();
    let error = ended.await.unwrap().unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    assert_eq!(started_at.elapsed().as_secs(), CONNECTION_TIMEOUT.as_secs());
}

/// A guest's connection whose requests have together taken longer than the timeout, and a further request.
async fn used_connection(
    fixture: &Fixture,
) -> (
    FramedStream<DuplexStream>,
    JoinHandle<io::Result<()>>,
    Vec<u8>,
) {
    let max_bytes = ConnectionClass::Small.max_frame_bytes();
    let (mut stream, ended) = fixture.greet(ConnectionClass::Small).await;
    let _: HandshakeResponse = handshake::receive(&mut stream).await.unwrap();
    let mut frames = FramedStream::new(stream, max_bytes);
    let request = encode_frame(&CONFIRM_LEADER.into_request(), max_bytes).unwrap();
    for _ in 0..3 {
        sleep(CONNECTION_TIMEOUT * 3 / 4).await;
        frames.send(&request).await.unwrap();
        frames.receive::<Response>().await.unwrap();
    }
    sleep(CONNECTION_TIMEOUT / 2).await;
    (frames, ended, request)
}

async fn assert_times_out_after(expected: Duration, ended: JoinHandle<io::Result<()>>) {
    let started_at = Instant::now();
    let ended = timeout(4 * CONNECTION_TIMEOUT, ended).await.unwrap();
    assert_eq!(ended.unwrap().unwrap_err().kind(), io::ErrorKind::TimedOut);
    assert_eq!(started_at.elapsed().as_millis(), expected.as_millis());
}

#[tokio::test(start_paused = true)]
async fn a_silent_caller_times_out_even_if_it_sends_a_part_of_a_request() {
    let (mut frames, ended, request) = used_connection(&Fixture::new()).await;
    frames.send(&request[..3]).await.unwrap();
    assert_times_out_after(CONNECTION_TIMEOUT / 2, ended).await;
}

#[tokio::test(start_paused = true)]
async fn a_slow_response_times_out() {
    let fixture = Fixture::new();
    let (mut frames, ended, request) = used_connection(&fixture).await;
    let latency = &fixture.server.service().latency;
    latency.set(3 * CONNECTION_TIMEOUT).unwrap();
    frames.send(&request).await.unwrap();
    assert_times_out_after(CONNECTION_TIMEOUT, ended).await;
}

#[tokio::test(start_paused = true)]
async fn a_caller_that_reads_no_responses_times_out() {
    let (mut frames, ended, request) = used_connection(&Fixture::new()).await;
    // More than the buffers hold, so this ends only with the connection.
    tokio::spawn(async move { frames.send(&request.repeat(100_000)).await });
    assert_times_out_after(CONNECTION_TIMEOUT, ended).await;
}

#[tokio::test(start_paused = true)]
async fn each_call_on_a_connection_has_its_own_deadline() {
    let (fixture, client) = setup();
    for deadline in [CALL_TIMEOUT * 9, CALL_TIMEOUT * 3 / 4] {
        let confirmed = client.call(2, &node(2), CONFIRM_LEADER, deadline).await;
        assert!(confirmed.unwrap());
        sleep(CALL_TIMEOUT / 2).await;
    }
    let started_at = Instant::now();
    call(&client, READ_INDEX).await.unwrap_err();
    assert_eq!(started_at.elapsed().as_millis(), CALL_TIMEOUT.as_millis());
    assert_eq!(fixture.dial_count(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_connection_that_breaks_is_replaced_within_the_call() {
    let (fixture, client) = setup();
    assert!(call(&client, CONFIRM_LEADER).await.unwrap());
    // Newer connections of the same member evict the first.
    let others = [(); 16].map(|()| fixture.client(local_identity(1), Duration::ZERO));
    for other in &others {
        assert!(call(other, CONFIRM_LEADER).await.unwrap());
    }
    assert!(call(&client, CONFIRM_LEADER).await.unwrap());
    assert_eq!(fixture.dial_count(), 18);
}

#[tokio::test(start_paused = true)]
async fn dialling_outlives_the_call_that_began_it() {
    let fixture = Fixture::new();
    let client = fixture.client(local_identity(1), CALL_TIMEOUT * 5 / 2);
    for _ in 0..2 {
        call(&client, CONFIRM_LEADER).await.unwrap_err();
    }
    assert!(call(&client, CONFIRM_LEADER).await.unwrap());
    assert_eq!(fixture.dial_count(), 1);
}

/// The network between the members may drop large packets.
#[tokio::test(start_paused = true)]
async fn the_connection_after_a_timeout_uses_a_reduced_mss() {
    let (fixture, client) = setup();
    let service = fixture.server.service();
    service.latency.set(CALL_TIMEOUT * 5).unwrap();
    for _ in 0..2 {
        call(&client, batch(1)).await.unwrap_err();
    }
    assert_eq!(*fixture.dials.lock(), [TcpMss::Default, TcpMss::Reduced]);
}

/// Connecting and the response each fit into the timeout, but not both together.
#[tokio::test(start_paused = true)]
async fn a_distant_peer_is_reached() {
    let fixture = Fixture::new();
    fixture
        .server
        .service()
        .latency
        .set(CALL_TIMEOUT * 9 / 10)
        .unwrap();
    let client = fixture.client(local_identity(1), CALL_TIMEOUT * 3 / 5);
    for _ in 0..3 {
        call(&client, batch(1)).await.unwrap();
    }
    assert_eq!(fixture.dial_count(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_waiting_call_takes_over_the_connection_of_a_cancelled_one() {
    let fixture = Fixture::new();
    fixture
        .server
        .service()
        .latency
        .set(CALL_TIMEOUT / 2)
        .unwrap();
    let client = fixture.client(local_identity(1), CALL_TIMEOUT * 5);
    call(&client, batch(1)).await.unwrap_err();
    tokio::time::sleep(CALL_TIMEOUT * 5).await;
    tokio::time::timeout(CALL_TIMEOUT / 4, call(&client, batch(1)))
        .await
        .unwrap_err();
    // A new connection would come too late.
    call(&client, batch(1)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_refused_connection_differs_from_a_silent_peer() {
    let me = Arc::new(local_identity(1));
    let connector = |_, _| {
        let refused = io::Error::from(io::ErrorKind::ConnectionRefused);
        Box::pin(std::future::ready(Err(refused))) as ConnectFuture
    };
    let client = PeerClient::without_storage(me.clone(), Arc::new(connector));
    for _ in 0..3 {
        let error = call(&client, CONFIRM_LEADER).await.unwrap_err();
        assert!(matches!(error, CallError::ConnectionRefused), "{error}");
    }
    assert_eq!(client.contacts().get(2).unwrap().consecutive_failures, 3);
    let connector = |_, _| Box::pin(std::future::pending()) as ConnectFuture;
    let client = PeerClient::without_storage(me, Arc::new(connector));
    let error = call(&client, CONFIRM_LEADER).await.unwrap_err();
    assert!(matches!(error, CallError::NoResponse(_)), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_message_that_is_too_long_is_not_sent() {
    let (fixture, client) = setup();
    let promote = PromoteRequest {
        id: 1,
        address: "a".repeat(ConnectionClass::Small.max_frame_bytes()),
    };
    let error = call(&client, promote).await.unwrap_err();
    assert!(matches!(error, CallError::NoResponse(_)), "{error}");
    assert_eq!(fixture.dial_count(), 0);

    let (mut stream, ended) = fixture.greet(ConnectionClass::Small).await;
    let _: HandshakeResponse = handshake::receive(&mut stream).await.unwrap();
    stream.write_all(&u32::MAX.to_be_bytes()).await.unwrap();
    stream.write_all(&[0; 4]).await.unwrap();
    let error = ended.await.unwrap().unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::InvalidData);
    assert_eq!(stream.read(&mut [0]).await.unwrap(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_request_ends_when_its_caller_hangs_up() {
    let (fixture, client) = setup();
    assert!(call(&client, CONFIRM_LEADER).await.unwrap());
    call(&client, READ_INDEX).await.unwrap_err();
    sleep(Duration::from_millis(1)).await;
    fixture.server.service().released.add_permits(1);
    sleep(Duration::from_millis(1)).await;
    let handled_count = &fixture.server.service().handled_count;
    assert_eq!(handled_count.load(Ordering::Relaxed), 1);
}

#[tokio::test(start_paused = true)]
async fn a_process_that_is_superseded_is_not_served_on_its_open_connections() {
    let (fixture, client) = setup();
    assert!(call(&client, CONFIRM_LEADER).await.unwrap());
    call(&client, batch(1)).await.unwrap();
    let service = fixture.server.service();
    service.is_caller_superseded.store(true, Ordering::Relaxed);
    call(&client, CONFIRM_LEADER).await.unwrap_err();
    call(&client, batch(1)).await.unwrap_err();
    assert_eq!(service.handled_count.load(Ordering::Relaxed), 2);
}

#[tokio::test(start_paused = true)]
async fn a_caller_that_learns_of_its_rollback_sends_nothing_but_ignores_other_clusters() {
    let fixture = Fixture::new();
    let service = fixture.server.service();
    let record = PeerRecord {
        id: 1,
        boot_id: 0,
        watermark: Default::default(),
        incarnation: 9,
    };
    service.record.set(record).unwrap();
    for cluster in [CLUSTER, 8] {
        let me = LocalIdentity::new("m1", node(1).instance).unwrap();
        me.set_cluster_node_id(ClusterNodeId { cluster, id: 1 });
        let client = fixture.client(me, Duration::ZERO);
        call(&client, CONFIRM_LEADER).await.unwrap_err();
        let has_conflict = client
            .local_identity()
            .rollback
            .conflicts()
            .contains_key(&2);
        assert_eq!(has_conflict, cluster == CLUSTER);
    }
    assert_eq!(service.handled_count.load(Ordering::Relaxed), 0);
}

#[tokio::test(start_paused = true)]
async fn unknown_clients_do_not_evict_an_authenticated_connection() {
    let fixture = Fixture::new();
    let secret = crate::peer::auth::ClusterSecret::parse(&"s".repeat(64)).unwrap();
    let security = Security {
        transport: None,
        secret: Some(tokio::sync::watch::channel(secret).1),
    };
    let (ours, theirs) = duplex(1000);
    let slot = fixture.limiter.acquire(REMOTE.ip());
    let mut served = std::pin::pin!(fixture.server.serve_socket(
        Box::new(theirs),
        &security,
        slot,
        REMOTE
    ));
    let _stream = tokio::select! {
        biased;
        ended = &mut served => panic!("{ended:?}"),
        stream = security.connect(Box::new(ours), "2") => stream.unwrap(),
    };
    let _idle: Vec<_> = (0..=MAX_GUESTS).map(|_| fixture.connect()).collect();
    assert!(is_pending(served));
}
