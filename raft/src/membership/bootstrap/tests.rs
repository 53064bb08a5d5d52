//! Tests how a member bootstraps or joins a cluster, with scripted responses from the other members.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex};

use tokio::io::duplex;

use super::*;
use crate::peer::connection::{ConnectFuture, Stream};
use crate::peer::identity::boot_history::PeerRecord;
use crate::peer::identity::handshake::{
    ConnectionRefusal, HandshakeRequest, LocalIdentity, PeerIdentity, RemoteCaller,
};
use crate::peer::message::{Request, Response, RpcResult};
use crate::peer::server::{ConnectionLimiter, RpcService, Server};

const CLUSTER: u128 = 7;
const REMOTE: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 1);

/// Another member, with its responses to Hello and Join.
struct FakePeer {
    me: LocalIdentity,
    hello: Mutex<HelloResponse>,
    join: RpcResult<JoinResponse>,
}

impl RpcService for FakePeer {
    fn identity(&self) -> PeerIdentity {
        self.me.identity()
    }

    async fn admit(
        &self,
        handshake_request: &HandshakeRequest,
    ) -> std::result::Result<RemoteCaller, ConnectionRefusal> {
        self.me.admit(handshake_request, |_| None)
    }

    fn peer_record(&self, _: &HandshakeRequest) -> Option<PeerRecord> {
        None
    }

    fn is_still_verified(&self, _: RemoteCaller) -> bool {
        true
    }

    async fn handle(&self, _: RemoteCaller, request: Request) -> Response {
        match request {
            Request::Hello(_) => Response::Hello(self.hello.lock().unwrap().clone()),
            Request::Join(_) => match &self.join {
                Ok(response) => Response::Join(response.clone()),
                Err(remote_error) => Response::Error(remote_error.clone()),
            },
            other => panic!("not asked while forming: {other:?}"),
        }
    }
}

fn address(name: &str) -> String {
    format!("{name}:4162")
}

fn instance(name: &str) -> u128 {
    u128::from(name.as_bytes()[0])
}

fn hello(name: &str) -> Hello {
    Hello {
        name: name.into(),
        instance: instance(name),
        initial_cluster: ["a", "b", "c"]
            .map(|name| (name.to_string(), address(name)))
            .into(),
    }
}

fn fresh(name: &str) -> HelloResponse {
    HelloResponse {
        identity: hello(name),
        cluster_id: None,
        is_loaded: false,
        cluster: None,
    }
}

fn node(name: &str) -> PeerNode {
    PeerNode {
        name: name.into(),
        address: address(name),
        instance: instance(name),
    }
}

/// The response of a member of a cluster that c leads, in which a has this instance.
fn formed(name: &str, instance_of_a: u128) -> HelloResponse {
    let a = PeerNode {
        instance: instance_of_a,
        ..node("a")
    };
    HelloResponse {
        identity: hello(name),
        cluster_id: Some(CLUSTER),
        is_loaded: false,
        cluster: Some(ClusterInfo {
            id: CLUSTER,
            members: vec![(1, a), (2, node("b")), (3, node("c"))],
            leader: Some(3),
        }),
    }
}

/// Members b and c (or whatever responds at their addresses), as reached by a.
struct Fixture(BTreeMap<String, Arc<Server<FakePeer>>>);

impl Fixture {
    fn new(responses: [HelloResponse; 2], join: &RpcResult<JoinResponse>) -> Fixture {
        let server = |(name, response): (&str, HelloResponse)| {
            let identity = &response.identity;
            let me = LocalIdentity::new(&identity.name, identity.instance).unwrap();
            let (hello, join) = (Mutex::new(response), join.clone());
            (address(name), Server::new(FakePeer { me, hello, join }))
        };
        Fixture(["b", "c"].into_iter().zip(responses).map(server).collect())
    }

    fn without_leader(responses: [HelloResponse; 2]) -> Fixture {
        Fixture::new(responses, &Err(RemoteError::NotLeader))
    }

    fn set(&self, name: &str, response: HelloResponse) {
        *self.0[&address(name)].service().hello.lock().unwrap() = response;
    }

    fn client(&self, me: &Hello) -> PeerClient {
        let servers = self.0.clone();
        let limiter = ConnectionLimiter::new(8);
        let connector = move |address: String, _| {
            let Some(server) = servers.get(&address).cloned() else {
                let rejection = std::io::ErrorKind::ConnectionRefused;
                return Box::pin(std::future::ready(Err(rejection.into()))) as ConnectFuture;
            };
            let ((ours, theirs), slot) = (duplex(4096), limiter.acquire(REMOTE.ip()));
            tokio::spawn(async move { server.serve_connection(theirs, slot, REMOTE).await });
            Box::pin(std::future::ready(Ok(Box::new(ours) as Box<dyn Stream>))) as ConnectFuture
        };
        let me = LocalIdentity::new(&me.name, me.instance).unwrap();
        PeerClient::without_storage(Arc::new(me), Arc::new(connector))
    }

    /// The membership that a obtains within 15 seconds, if any.
    async fn bootstrap(&self, startup: &StartupStatus) -> Option<Result<OwnMembership>> {
        let (me, address) = (hello("a"), address("a"));
        let peers = self.client(&me);
        let formed = bootstrap_or_join(rand::random(), &me, &address, &peers, startup);
        let formed = tokio::time::timeout(Duration::from_secs(15), formed);
        formed.await.ok()
    }

    async fn membership(&self) -> OwnMembership {
        let outcome = self.bootstrap(&StartupStatus::default()).await;
        outcome.unwrap().unwrap()
    }

    /// Asserts that a keeps waiting, and returns why.
    async fn wait_reason(&self) -> String {
        let startup = StartupStatus::default();
        assert!(self.bootstrap(&startup).await.is_none());
        startup.wait_reason().unwrap().0
    }
}

#[tokio::test(start_paused = true)]
async fn the_first_by_name_forms_a_cluster_of_fresh_members() {
    let fixture = Fixture::without_leader([fresh("b"), fresh("c")]);
    let own = fixture.membership().await;
    let initial_members = own.initial_members.unwrap();
    let expected = [(1, node("a")), (2, node("b")), (3, node("c"))];
    assert_eq!((own.id, initial_members), (1, expected.into()));
}

#[tokio::test(start_paused = true)]
async fn no_cluster_is_formed_beside_one_that_is_loading() {
    let mut loading = fresh("b");
    loading.cluster_id = Some(CLUSTER);
    let joined = JoinResponse {
        cluster: CLUSTER,
        id: 4,
    };
    let fixture = Fixture::new([loading, fresh("c")], &Ok(joined));
    fixture.wait_reason().await;
    // a has lost its disk: the cluster has recorded another instance.
    fixture.set("b", formed("b", 99));
    let own = fixture.membership().await;
    assert_eq!((own.cluster, own.id), (CLUSTER, 4));
    assert_eq!(own.initial_members, None);
}

#[tokio::test(start_paused = true)]
async fn a_member_recovers_its_id_in_the_cluster_it_helped_to_bootstrap() {
    let fixture = Fixture::without_leader([fresh("b"), formed("c", instance("a"))]);
    let own = fixture.membership().await;
    assert_eq!((own.cluster, own.id), (CLUSTER, 1));
}

/// If a cluster exists, the lists of new members may differ, because each member is admitted separately.
#[tokio::test(start_paused = true)]
async fn new_members_of_a_cluster_may_have_different_lists() {
    let mut other_list = fresh("b");
    other_list.identity.initial_cluster.pop();
    let mut loading = fresh("c");
    loading.cluster_id = Some(CLUSTER);
    let fixture = Fixture::without_leader([other_list, loading]);
    fixture.wait_reason().await;
}

#[tokio::test(start_paused = true)]
async fn the_reason_for_waiting_is_shown() {
    let rejection = Err(RemoteError::Rejected("a was not announced".into()));
    let mut leaderless = formed("c", 99);
    leaderless.cluster.as_mut().unwrap().leader = None;
    let mut without_c = Fixture::without_leader([fresh("b"), fresh("c")]);
    without_c.0.remove(&address("c"));
    for (fixture, expected) in [
        (
            Fixture::new([fresh("b"), formed("c", 99)], &rejection),
            "a was not announced",
        ),
        (
            without_c,
            "c at c:4162: connection refused. Start c, or check the network: the first start needs all members \
             of --initial-cluster",
        ),
        (
            Fixture::without_leader([fresh("b"), leaderless]),
            "c at c:4162: its cluster has no leader: see `raftlookupd status` there",
        ),
    ] {
        assert_eq!(fixture.wait_reason().await, expected);
    }
}

/// The member was first started without `--initial-cluster`, so it had no peer port.
#[tokio::test(start_paused = true)]
async fn a_member_that_was_started_alone_can_be_corrected() {
    let alone_at = |address: &str| {
        let mut response = formed("c", 99);
        let members = &mut response.cluster.as_mut().unwrap().members;
        members.retain(|(_, node)| node.name == "c");
        members[0].1.address = address.into();
        response
    };
    let rejection = Err(RemoteError::Rejected("a was not announced".into()));
    let fixture = Fixture::new([fresh("b"), alone_at("c:0")], &rejection);
    fixture.wait_reason().await;

    fixture.set("c", alone_at("c:4162"));
    assert_eq!(
        fixture.wait_reason().await,
        "a was not announced. If c was started alone by mistake, stop it, run `raftlookupd recover \
         --set-aside` there, and start it again"
    );
}

#[tokio::test(start_paused = true)]
async fn a_taken_name_and_different_lists_are_refused() {
    let taken = RemoteError::NameTaken {
        name: "a".into(),
        address: "elsewhere:4162".into(),
    };
    let refusal = async |responses| {
        let fixture = Fixture::new(responses, &Err(taken.clone()));
        match fixture.bootstrap(&StartupStatus::default()).await {
            Some(Err(Error::Membership(reason))) => reason,
            other => panic!("{other:?}"),
        }
    };
    let reason = refusal([fresh("b"), formed("c", 99)]).await;
    assert!(reason.contains("running at elsewhere:4162"), "{reason}");

    let mut other_list = fresh("b");
    other_list.identity.initial_cluster[2].1 = "d:4162".into();
    assert_eq!(
        refusal([other_list, fresh("c")]).await,
        "--initial-cluster: b was started with a different list; it must be the same at every member. Only that \
         of b has c=d:4162. Only this member's has c=c:4162"
    );

    let reason = refusal([fresh("d"), fresh("c")]).await;
    let expected =
        "the address of b leads to a member called d: if that is the right member, write d=b:4162";
    assert!(reason.contains(expected), "{reason}");

    for listed in ["a", "c"] {
        let reason = refusal([fresh(listed), fresh("c")]).await;
        assert!(
            reason.contains("--name=b") && !reason.contains("write"),
            "{reason}"
        );
    }

    let mut moved = formed("c", 99);
    moved.cluster.as_mut().unwrap().members[1].1.address = "elsewhere:4162".into();
    let reason = refusal([fresh("b"), moved]).await;
    let expected = "b is listed at b:4162, but recorded at elsewhere:4162";
    assert!(reason.contains(expected), "{reason}");
}

#[test]
fn an_address_counts_as_recorded_if_any_member_of_the_same_cluster_has_it() {
    let current = formed("c", 99);
    let mut lagging = formed("b", 99).cluster.unwrap();
    lagging.members[2].1.address = "before:4162".into();
    let check = |cluster: &ClusterInfo, other: &HelloResponse| {
        let own = HelloResponse {
            cluster: Some(cluster.clone()),
            ..formed("b", 99)
        };
        let responses = [("b".into(), Ok(own)), ("c".into(), Ok(other.clone()))];
        check_addresses(&hello("a"), cluster, &responses.into()).is_ok()
    };
    assert!(check(&lagging, &current) && !check(&lagging, &fresh("c")));

    let mut other_cluster = lagging.clone();
    other_cluster.id += 1;
    assert!(!check(&other_cluster, &current));

    let mut during_replacement = lagging;
    during_replacement.members.push((4, node("c")));
    assert!(check(&during_replacement, &fresh("c")));
}
