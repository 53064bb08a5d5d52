//! Tests clients and servers over in-memory connections, in virtual time.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, OnceLock};

use raftlookupd_storage::event::{BatchResult, MemberBatch};
use raftlookupd_storage::registry::values::MemberId;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
use tokio::sync::Semaphore;

use super::*;
use crate::peer::client::{CallError, PeerClient};
use crate::peer::connection::{Segments, Stream};
use crate::peer::identity::handshake::{FORMAT, LONGEST, Me, Place};
use crate::peer::message::{
    Class, ConfirmLeaderRequest, Hello, HelloResponse, KeepAliveRequest, PromoteRequest,
    ReadIndexRequest, RemoteError, Rpc, StepDownRequest, SubmitBatchRequest,
};
use crate::types::{LeaderId, PeerNode};

const CLUSTER: u128 = 7;
const REMOTE: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 1);
const SOON: Duration = Duration::from_millis(100);
const GUESTS: usize = 3;

fn member(name: &str, id: MemberId) -> Arc<Me> {
    let me = Me::new(name, instance(id)).unwrap();
    me.take_place(Place {
        cluster: CLUSTER,
        id,
    });
    Arc::new(me)
}

fn instance(id: MemberId) -> u128 {
    u128::from(id) * 10
}

/// Responds immediately, except to ReadIndex, which waits until the test releases it.
struct Answers {
    me: Arc<Me>,
    released: Semaphore,
    answered: AtomicUsize,
    /// Time that each response takes.
    latency: OnceLock<Duration>,
}

impl Service for Answers {
    fn introduce(&self) -> Party {
        self.me.party()
    }

    async fn admit(&self, introduction: &Introduction) -> Result<Sender, ConnectionRefusal> {
        self.me
            .admit(introduction, |id| (id <= 3).then_some(instance(id)))
    }

    fn known(&self, _: &Introduction) -> Option<Known> {
        None
    }

    fn is_current(&self, _: Sender) -> bool {
        true
    }

    async fn answer(&self, from: Sender, request: Request) -> Response {
        if let Some(latency) = self.latency.get() {
            tokio::time::sleep(*latency).await;
        }
        if let Request::ReadIndex(_) = request {
            self.released.acquire().await.unwrap().forget();
        }
        self.answered.fetch_add(1, Ordering::Relaxed);
        match (from, request) {
            (Sender::Member { .. }, Request::ReadIndex(_)) => Response::ReadIndex(None),
            (Sender::Member { .. }, Request::ConfirmLeader(_)) => Response::ConfirmLeader(true),
            (Sender::Member { .. }, Request::Promote(_)) => Response::Promote(()),
            (Sender::Member { .. }, Request::SubmitBatch(_)) => {
                Response::SubmitBatch(BatchResult::Superseded)
            }
            // A response to another request.
            (Sender::Member { .. }, Request::KeepAlive(_)) => Response::StepDown(()),
            (_, Request::Hello(me)) => Response::Hello(HelloResponse {
                me,
                belongs_to: Some(CLUSTER),
                votes: false,
                formed: None,
            }),
            _ => Response::Error(RemoteError::NotLeader),
        }
    }
}

/// Member b, and the number of connections made to it.
struct World {
    server: Arc<Server<Answers>>,
    seats: Arc<Seats>,
    dialled: Arc<AtomicUsize>,
}

impl World {
    fn new() -> World {
        let answers = Answers {
            me: member("b", 2),
            released: Semaphore::new(0),
            answered: AtomicUsize::new(0),
            latency: OnceLock::new(),
        };
        World {
            server: Server::new(answers),
            seats: Seats::new(GUESTS),
            dialled: Arc::default(),
        }
    }

    /// A connection to b, and the task that returns how it ends.
    fn connect(&self) -> (DuplexStream, tokio::task::JoinHandle<io::Result<()>>) {
        connect(&self.server, &self.seats)
    }

    fn client(&self, me: Arc<Me>) -> PeerClient {
        let (server, seats) = (self.server.clone(), self.seats.clone());
        let dialled = self.dialled.clone();
        let connector = move |_, _| {
            dialled.fetch_add(1, Ordering::Relaxed);
            let (stream, _) = connect(&server, &seats);
            let connected = std::future::ready(Ok(Box::new(stream) as Box<dyn Stream>));
            Box::pin(connected) as crate::peer::connection::Connecting
        };
        PeerClient::over(me, Arc::new(connector))
    }

    fn dialled(&self) -> usize {
        self.dialled.load(Ordering::Relaxed)
    }
}

fn connect(
    server: &Arc<Server<Answers>>,
    seats: &Arc<Seats>,
) -> (DuplexStream, tokio::task::JoinHandle<io::Result<()>>) {
    let (ours, theirs) = duplex(64 * 1024);
    let (server, seat) = (server.clone(), seats.enter(REMOTE.ip()));
    let ended = tokio::spawn(async move { server.serve_connection(theirs, seat, REMOTE).await });
    (ours, ended)
}

fn node(name: &str, id: MemberId) -> PeerNode {
    PeerNode {
        name: name.into(),
        address: format!("{name}:4162"),
        instance: instance(id),
    }
}

async fn call<Q: Rpc>(client: &PeerClient, request: Q) -> Result<Q::Response, CallError> {
    client.call(2, &node("b", 2), request, SOON).await
}

const LEADER: LeaderId = LeaderId {
    term: 1,
    node_id: 2,
};

const FOLLOWING: ConfirmLeaderRequest = ConfirmLeaderRequest { leader: LEADER };

fn batch(bytes: usize) -> SubmitBatchRequest {
    let event = raftlookupd_storage::event::Event::CreateTopic {
        topic: "t".repeat(bytes),
    };
    let batch = MemberBatch {
        member: 1,
        incarnation: 1,
        sequence: 1,
        at: 1,
        events: vec![event],
    };
    SubmitBatchRequest {
        batch,
        waited: Duration::ZERO,
    }
}

#[tokio::test(start_paused = true)]
async fn one_connection_of_each_class_serves_call_after_call() {
    let world = World::new();
    let client = world.client(member("a", 1));
    for _ in 0..10 {
        assert!(call(&client, FOLLOWING).await.unwrap());
        let result = call(&client, batch(100_000)).await.unwrap();
        assert_eq!(result, BatchResult::Superseded);
    }
    assert_eq!(world.dialled(), 2);
    assert!(client.contacts().last(2).responded.is_some());
    let declined = call(&client, StepDownRequest { heir: None })
        .await
        .unwrap_err();
    assert!(matches!(
        declined,
        CallError::Declined(RemoteError::NotLeader)
    ));
    let wrong = call(&client, KeepAliveRequest).await.unwrap_err();
    assert!(matches!(wrong, CallError::Lost(_)), "{wrong}");
}

#[tokio::test(start_paused = true)]
async fn a_refused_connection_names_both_sides() {
    let world = World::new();
    let stranger = Me::new("a", instance(1)).unwrap();
    stranger.take_place(Place { cluster: 8, id: 1 });
    let client = world.client(Arc::new(stranger));
    let error = call(&client, FOLLOWING).await.unwrap_err();
    let refusal = ConnectionRefusal::ForeignCluster.to_string();
    assert_eq!(
        error.to_string(),
        format!("b does not accept the connection: {refusal}")
    );
    let contact = client.contacts().get(2).unwrap();
    assert_eq!((contact.failures, &contact.refuses), (1, &Some(refusal)));
    // Any process may ask for an identity, but nothing else.
    let hello = Hello {
        name: "a".into(),
        instance: 10,
        initial: Vec::new(),
    };
    let answer = client.ask("b:4162", hello.clone(), SOON).await.unwrap();
    assert_eq!(answer.belongs_to, Some(CLUSTER));
    let declined = client.ask("b:4162", FOLLOWING, SOON).await.unwrap_err();
    assert!(matches!(declined, CallError::Declined(_)), "{declined}");
}

#[tokio::test(start_paused = true)]
async fn another_version_is_answered_with_ours() {
    let world = World::new();
    let (mut stream, ended) = world.connect();
    stream.write_all(b"RLKP\xff\x00\x00").await.unwrap();
    let (_, welcome): (_, Welcome) = handshake::receive(&mut stream).await.unwrap();
    assert_eq!(welcome.from.name, "b");
    assert_eq!(
        welcome.refused,
        Some(ConnectionRefusal::OtherFormat { found: 255 })
    );
    assert_ne!(FORMAT, 255);
    ended.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_client_that_does_not_introduce_itself_is_disconnected() {
    let world = World::new();
    let begun = tokio::time::Instant::now();
    let (_silent, ended) = world.connect();
    let error = ended.await.unwrap().unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    assert_eq!(begun.elapsed().as_secs(), DEADLINE.as_secs());

    let (mut garbage, ended) = world.connect();
    garbage.write_all(&[7; 10 * LONGEST]).await.unwrap();
    ended.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_guest_cannot_send_long_messages() {
    let world = World::new();
    let (mut stream, ended) = world.connect();
    let introduction = Introduction {
        from: member("a", 1).party(),
        to: None,
        class: Class::Bulk,
        known: None,
    };
    handshake::send(&mut stream, FORMAT, &introduction)
        .await
        .unwrap();
    let frame = to_frame(&batch(100_000).into_request(), usize::MAX).unwrap();
    // Fails if the connection is closed before everything is sent.
    let _ = stream.write_all(&frame).await;
    let error = ended.await.unwrap().unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::InvalidData);
}

#[tokio::test(start_paused = true)]
async fn unknown_clients_do_not_lock_out_a_member() {
    let world = World::new();
    let client = world.client(member("a", 1));
    assert!(call(&client, FOLLOWING).await.unwrap());
    let idle: Vec<_> = (0..100).map(|_| world.connect()).collect();
    tokio::time::sleep(Duration::from_millis(1)).await;
    let open = idle.iter().filter(|(_, ended)| !ended.is_finished());
    assert_eq!(open.count(), GUESTS);
    // On its existing connection, and on a new one.
    assert!(call(&client, FOLLOWING).await.unwrap());
    assert_eq!(world.dialled(), 1);
    assert!(call(&client, batch(1)).await.is_ok());
    assert_eq!(world.dialled(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_call_ends_at_its_deadline_and_its_connection_with_it() {
    let world = World::new();
    let client = world.client(member("a", 1));
    let begun = tokio::time::Instant::now();
    let late = call(&client, ReadIndexRequest { leader: LEADER }).await;
    assert!(matches!(late, Err(CallError::Lost(_))));
    assert_eq!(begun.elapsed().as_millis(), SOON.as_millis());
    assert!(call(&client, FOLLOWING).await.unwrap());
    assert_eq!(world.dialled(), 2);
}

#[tokio::test(start_paused = true)]
async fn an_abandoned_short_request_keeps_its_connection() {
    let world = World::new();
    let client = world.client(member("a", 1));
    {
        let question = std::pin::pin!(call(&client, ReadIndexRequest { leader: LEADER }));
        tokio::time::timeout(SOON / 2, question).await.unwrap_err();
    }
    // While the response is outstanding, another connection is used, and then the first one again.
    assert!(call(&client, FOLLOWING).await.unwrap());
    assert_eq!(world.dialled(), 2);
    world.server.service().released.add_permits(1);
    tokio::time::sleep(Duration::from_millis(1)).await;
    let both = tokio::join!(call(&client, FOLLOWING), call(&client, FOLLOWING));
    assert!(both.0.unwrap() && both.1.unwrap());
    assert_eq!(world.dialled(), 2);
}

#[tokio::test(start_paused = true)]
async fn requests_share_few_connections_while_the_peer_is_prompt() {
    let world = World::new();
    let client = world.client(member("a", 1));
    for _ in 0..50 {
        let question = call(&client, ReadIndexRequest { leader: LEADER });
        let patience = Duration::from_millis(1);
        tokio::time::timeout(patience, question).await.unwrap_err();
    }
    assert_eq!(world.dialled(), 2);
    world.server.service().released.add_permits(50);
    assert!(call(&client, FOLLOWING).await.unwrap());
    assert_eq!(world.dialled(), 2);
    // A connection whose response is outstanding for too long is not used.
    for _ in 0..4 {
        call(&client, ReadIndexRequest { leader: LEADER })
            .await
            .unwrap_err();
    }
    assert_eq!(world.dialled(), 4);
}

#[tokio::test(start_paused = true)]
async fn an_abandoned_long_request_closes_its_connection() {
    let world = World::new();
    let client = world.client(member("a", 1));
    assert!(call(&client, batch(1)).await.is_ok());
    {
        // More than the connection buffers, so only a part is sent.
        let mut half = std::pin::pin!(call(&client, batch(100_000)));
        assert!(is_pending(half.as_mut()));
    }
    assert!(call(&client, batch(1)).await.is_ok());
    assert_eq!(world.dialled(), 2);
}

fn is_pending<T>(future: std::pin::Pin<&mut impl Future<Output = T>>) -> bool {
    let mut context = std::task::Context::from_waker(std::task::Waker::noop());
    future.poll(&mut context).is_pending()
}

#[tokio::test(start_paused = true)]
async fn an_idle_connection_is_replaced() {
    let world = World::new();
    let client = world.client(member("a", 1));
    assert!(call(&client, FOLLOWING).await.unwrap());
    tokio::time::sleep(Duration::from_secs(4)).await;
    assert!(call(&client, FOLLOWING).await.unwrap());
    assert_eq!(world.dialled(), 1);
    tokio::time::sleep(Duration::from_secs(6)).await;
    assert!(call(&client, FOLLOWING).await.unwrap());
    assert_eq!(world.dialled(), 2);

    // The server waits longer, but not indefinitely.
    let (mut stream, ended) = world.connect();
    let introduction = Introduction {
        from: member("a", 1).party(),
        to: None,
        class: Class::Small,
        known: None,
    };
    handshake::send(&mut stream, FORMAT, &introduction)
        .await
        .unwrap();
    let begun = tokio::time::Instant::now();
    let error = ended.await.unwrap().unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    assert_eq!(begun.elapsed().as_secs(), PATIENCE.as_secs());
}

#[tokio::test(start_paused = true)]
async fn a_connection_that_breaks_is_replaced_within_the_call() {
    let world = World::new();
    let client = world.client(member("a", 1));
    assert!(call(&client, FOLLOWING).await.unwrap());
    // Newer connections of the same member evict the first.
    let others: Vec<PeerClient> = (0..8).map(|_| world.client(member("a", 1))).collect();
    for other in &others {
        assert!(call(other, FOLLOWING).await.unwrap());
    }
    assert!(call(&client, FOLLOWING).await.unwrap());
    assert_eq!(world.dialled(), 10);
}

#[tokio::test(start_paused = true)]
async fn dialling_outlives_the_call_that_began_it() {
    let world = World::new();
    let slow = world.client(member("a", 1));
    let dialled = world.dialled.clone();
    let (server, seats) = (world.server.clone(), world.seats.clone());
    let connector = move |_, _| {
        dialled.fetch_add(1, Ordering::Relaxed);
        let (server, seats) = (server.clone(), seats.clone());
        Box::pin(async move {
            tokio::time::sleep(SOON * 5 / 2).await;
            Ok(Box::new(connect(&server, &seats).0) as Box<dyn Stream>)
        }) as crate::peer::connection::Connecting
    };
    drop(slow);
    let client = PeerClient::over(member("a", 1), Arc::new(connector));
    for _ in 0..2 {
        call(&client, FOLLOWING).await.unwrap_err();
    }
    assert!(call(&client, FOLLOWING).await.unwrap());
    assert_eq!(world.dialled(), 1);
}

/// The network between the members may drop large packets.
#[tokio::test(start_paused = true)]
async fn the_connection_after_a_late_answer_sends_short_packets() {
    let world = World::new();
    let (server, seats) = (world.server.clone(), world.seats.clone());
    let segments = Arc::<Mutex<Vec<Segments>>>::default();
    let dialled = segments.clone();
    let connector = move |_, segments| {
        dialled.lock().unwrap().push(segments);
        let stream = Box::new(connect(&server, &seats).0) as Box<dyn Stream>;
        Box::pin(std::future::ready(Ok(stream))) as crate::peer::connection::Connecting
    };
    world.server.service().latency.set(SOON * 5).unwrap();
    let client = PeerClient::over(member("a", 1), Arc::new(connector));
    for _ in 0..2 {
        call(&client, batch(1)).await.unwrap_err();
    }
    let expected = [Segments::Long, Segments::Short];
    assert_eq!(*segments.lock().unwrap(), expected);
}

#[tokio::test(start_paused = true)]
async fn a_distant_peer_is_reached() {
    let distant = SOON * 3 / 5;
    reach(distant, SOON / 2, true).await;
    // If the response takes longer than dialling, the peer is reached by the next call.
    reach(distant, SOON * 9 / 10, false).await;
}

/// Connecting and the response each fit into the timeout, but not both together.
async fn reach(distant: Duration, latency: Duration, at_once: bool) {
    let world = World::new();
    let (server, seats) = (world.server.clone(), world.seats.clone());
    let connector = move |_, _| {
        let (server, seats) = (server.clone(), seats.clone());
        Box::pin(async move {
            tokio::time::sleep(distant).await;
            Ok(Box::new(connect(&server, &seats).0) as Box<dyn Stream>)
        }) as crate::peer::connection::Connecting
    };
    world.server.service().latency.set(latency).unwrap();
    let client = PeerClient::over(member("a", 1), Arc::new(connector));
    for reached in [at_once, true, true] {
        assert_eq!(call(&client, FOLLOWING).await.is_ok(), reached);
        tokio::time::sleep(latency).await;
    }
    for reached in [at_once, true, true] {
        assert_eq!(call(&client, batch(1)).await.is_ok(), reached);
        tokio::time::sleep(latency).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_refused_connection_differs_from_a_silent_peer() {
    let me = member("a", 1);
    let connector = |_, _| {
        let refused = io::Error::from(io::ErrorKind::ConnectionRefused);
        Box::pin(std::future::ready(Err(refused))) as crate::peer::connection::Connecting
    };
    let client = PeerClient::over(me.clone(), Arc::new(connector));
    for _ in 0..3 {
        let error = call(&client, FOLLOWING).await.unwrap_err();
        assert!(matches!(error, CallError::Refused), "{error}");
    }
    assert_eq!(client.contacts().get(2).unwrap().failures, 3);
    let connector = |_, _| Box::pin(std::future::pending()) as crate::peer::connection::Connecting;
    let client = PeerClient::over(me, Arc::new(connector));
    let error = call(&client, FOLLOWING).await.unwrap_err();
    assert!(matches!(error, CallError::Lost(_)), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_message_that_is_too_long_is_not_sent() {
    let world = World::new();
    let client = world.client(member("a", 1));
    let promote = PromoteRequest {
        id: 1,
        address: "a".repeat(Class::Small.longest_frame()),
    };
    let error = call(&client, promote).await.unwrap_err();
    assert!(
        matches!(error, CallError::Lost(_)),
        "it must not be sent: {error}"
    );
    assert_eq!(world.dialled(), 0);

    let (mut stream, ended) = world.connect();
    let introduction = Introduction {
        from: member("a", 1).party(),
        to: None,
        class: Class::Small,
        known: None,
    };
    handshake::send(&mut stream, FORMAT, &introduction)
        .await
        .unwrap();
    let _: (u8, Welcome) = handshake::receive(&mut stream).await.unwrap();
    stream.write_all(&u32::MAX.to_be_bytes()).await.unwrap();
    stream.write_all(&[0; 4]).await.unwrap();
    let error = ended.await.unwrap().unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::InvalidData);
    assert_eq!(stream.read(&mut [0]).await.unwrap(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_request_ends_when_its_caller_hangs_up() {
    let world = World::new();
    let client = world.client(member("a", 1));
    assert!(call(&client, FOLLOWING).await.unwrap());
    call(&client, ReadIndexRequest { leader: LEADER })
        .await
        .unwrap_err();
    tokio::time::sleep(Duration::from_millis(1)).await;
    world.server.service().released.add_permits(1);
    tokio::time::sleep(Duration::from_millis(1)).await;
    assert_eq!(world.server.service().answered.load(Ordering::Relaxed), 1);
}
