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
        let others = ["b", "c"]
            .into_iter()
            .zip(responses)
            .map(|(name, response)| {
                let other = FakePeer {
                    me: LocalIdentity::new(&response.identity.name, response.identity.instance)
                        .unwrap(),
                    hello: Mutex::new(response),
                    join: join.clone(),
                };
                (address(name), Server::new(other))
            });
        Fixture(others.collect())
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

    /// The membership obtained within a minute, if any.
    async fn bootstrap(&self, name: &str) -> Option<Result<OwnMembership>> {
        self.bootstrap_with_status(name, &StartupStatus::default())
            .await
    }

    async fn bootstrap_with_status(
        &self,
        name: &str,
        startup: &StartupStatus,
    ) -> Option<Result<OwnMembership>> {
        let me = hello(name);
        let peers = self.client(&me);
        let address = address(name);
        let formed = bootstrap_or_join(rand::random(), &me, &address, &peers, startup);
        tokio::time::timeout(Duration::from_secs(15), formed)
            .await
            .ok()
    }

    async fn bootstrap_error(&self) -> String {
        match self.bootstrap("a").await {
            Some(Err(Error::Membership(reason))) => reason,
            other => panic!("{other:?}"),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_first_by_name_forms_a_cluster_of_fresh_members() {
    let fixture = Fixture::without_leader([fresh("b"), fresh("c")]);
    let own = fixture.bootstrap("a").await.unwrap().unwrap();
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
    assert!(fixture.bootstrap("a").await.is_none());
    // a has lost its disk: the cluster has recorded another instance.
    fixture.set("b", formed("b", 99));
    let own = fixture.bootstrap("a").await.unwrap().unwrap();
    assert_eq!((own.cluster, own.id), (CLUSTER, 4));
    assert_eq!(own.initial_members, None);
}

#[tokio::test(start_paused = true)]
async fn a_member_recovers_its_id_in_the_cluster_it_helped_to_bootstrap() {
    let fixture = Fixture::without_leader([fresh("b"), formed("c", instance("a"))]);
    let own = fixture.bootstrap("a").await.unwrap().unwrap();
    assert_eq!((own.cluster, own.id), (CLUSTER, 1));
}

/// If a cluster exists, the lists of new members may differ, because each member is admitted separately.
#[tokio::test(start_paused = true)]
async fn new_members_of_a_cluster_may_have_different_lists() {
    let mut other_list = fresh("b");
    other_list.identity.initial_cluster.pop();
    let mut loading = fresh("c");
    loading.cluster_id = Some(CLUSTER);
    assert!(
        Fixture::without_leader([other_list, loading])
            .bootstrap("a")
            .await
            .is_none()
    );
}

#[tokio::test(start_paused = true)]
async fn the_reason_for_waiting_is_shown() {
    let rejection = Err(RemoteError::Rejected(
        "no member called a was announced".into(),
    ));
    let mut leaderless = formed("c", 99);
    if let Some(formed) = &mut leaderless.cluster {
        formed.leader = None;
    }
    let mut without_c = Fixture::without_leader([fresh("b"), fresh("c")]);
    without_c.0.remove(&address("c"));
    for (fixture, expected) in [
        (
            Fixture::new([fresh("b"), formed("c", 99)], &rejection),
            "no member called a was announced",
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
        let startup = StartupStatus::default();
        assert!(fixture.bootstrap_with_status("a", &startup).await.is_none());
        assert_eq!(startup.wait_reason().unwrap().0, expected);
    }
}

/// The member was first started without `--initial-cluster`, so it had no peer port.
#[tokio::test(start_paused = true)]
async fn a_member_that_was_started_alone_can_be_corrected() {
    let mut alone = formed("c", 99);
    let only_c = |address: String| ClusterInfo {
        id: CLUSTER,
        members: vec![(
            3,
            PeerNode {
                address,
                ..node("c")
            },
        )],
        leader: Some(3),
    };
    alone.cluster = Some(only_c("c:0".into()));
    let rejection = Err(RemoteError::Rejected(
        "no member called a was announced".into(),
    ));
    let fixture = Fixture::new([fresh("b"), alone.clone()], &rejection);
    let startup = StartupStatus::default();
    assert!(fixture.bootstrap_with_status("a", &startup).await.is_none());

    alone.cluster = Some(only_c(address("c")));
    fixture.set("c", alone);
    assert!(fixture.bootstrap_with_status("a", &startup).await.is_none());
    assert_eq!(
        startup.wait_reason().unwrap().0,
        "no member called a was announced. If c was started alone by mistake, stop it, run `raftlookupd recover \
         --set-aside` there, and start it again"
    );
}

#[tokio::test(start_paused = true)]
async fn the_name_of_a_living_member_is_refused() {
    let taken = RemoteError::NameTaken {
        name: "a".into(),
        address: "elsewhere:4162".into(),
    };
    let fixture = Fixture::new([fresh("b"), formed("c", 99)], &Err(taken));
    assert!(
        fixture
            .bootstrap_error()
            .await
            .contains("running at elsewhere:4162")
    );
}

#[tokio::test(start_paused = true)]
async fn members_with_different_lists_are_refused() {
    let mut other_list = fresh("b");
    other_list.identity.initial_cluster[2].1 = "d:4162".into();
    let reason = Fixture::without_leader([other_list, fresh("c")])
        .bootstrap_error()
        .await;
    assert_eq!(
        reason,
        "--initial-cluster: b was started with a different list; it must be the same at every member. Only that \
         of b has c=d:4162. Only this member's has c=c:4162"
    );

    let reason = Fixture::without_leader([fresh("d"), fresh("c")])
        .bootstrap_error()
        .await;
    assert!(
        reason.contains("the address of b leads to a member called d"),
        "{reason}"
    );

    let mut moved = formed("c", 99);
    if let Some(formed) = &mut moved.cluster {
        formed.members[1].1.address = "elsewhere:4162".into();
    }
    let reason = Fixture::without_leader([fresh("b"), moved])
        .bootstrap_error()
        .await;
    assert!(
        reason.contains("b is listed at b:4162, but recorded at elsewhere:4162"),
        "{reason}"
    );
}
