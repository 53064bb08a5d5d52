//! Tests how a member bootstraps or joins a cluster, with scripted responses from the other members.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex};

use tokio::io::duplex;

use super::*;
use crate::peer::connection::{Connecting, Stream};
use crate::peer::identity::handshake::{ConnectionRefusal, Introduction, Me, Party, Sender};
use crate::peer::identity::lineage::Known;
use crate::peer::message::{Request, Response, RpcResult};
use crate::peer::server::{Seats, Server, Service};

const CLUSTER: u128 = 7;
const REMOTE: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 1);

/// Another member, with its responses to Hello and Join.
struct Other {
    me: Me,
    hello: Mutex<HelloResponse>,
    join: RpcResult<JoinResponse>,
}

impl Service for Other {
    fn introduce(&self) -> Party {
        self.me.party()
    }

    async fn admit(
        &self,
        introduction: &Introduction,
    ) -> std::result::Result<Sender, ConnectionRefusal> {
        self.me.admit(introduction, |_| None)
    }

    fn known(&self, _: &Introduction) -> Option<Known> {
        None
    }

    fn is_current(&self, _: Sender) -> bool {
        true
    }

    async fn answer(&self, _: Sender, request: Request) -> Response {
        match request {
            Request::Hello(_) => Response::Hello(self.hello.lock().unwrap().clone()),
            Request::Join(_) => match &self.join {
                Ok(answer) => Response::Join(answer.clone()),
                Err(declined) => Response::Error(declined.clone()),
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
        initial: ["a", "b", "c"]
            .map(|name| (name.to_string(), address(name)))
            .into(),
    }
}

fn fresh(name: &str) -> HelloResponse {
    HelloResponse {
        me: hello(name),
        belongs_to: None,
        votes: false,
        formed: None,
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
        me: hello(name),
        belongs_to: Some(CLUSTER),
        votes: false,
        formed: Some(ClusterInfo {
            cluster: CLUSTER,
            members: vec![(1, a), (2, node("b")), (3, node("c"))],
            leader: Some(3),
        }),
    }
}

/// Members b and c (or whatever responds at their addresses), as reached by a.
struct World(BTreeMap<String, Arc<Server<Other>>>);

impl World {
    fn new(answers: [HelloResponse; 2], join: &RpcResult<JoinResponse>) -> World {
        let others = ["b", "c"].into_iter().zip(answers).map(|(name, answer)| {
            let other = Other {
                me: Me::new(&answer.me.name, answer.me.instance).unwrap(),
                hello: Mutex::new(answer),
                join: join.clone(),
            };
            (address(name), Server::new(other))
        });
        World(others.collect())
    }

    fn of(answers: [HelloResponse; 2]) -> World {
        World::new(answers, &Err(RemoteError::NotLeader))
    }

    fn set(&self, name: &str, answer: HelloResponse) {
        *self.0[&address(name)].service().hello.lock().unwrap() = answer;
    }

    fn client(&self, me: &Hello) -> PeerClient {
        let servers = self.0.clone();
        let seats = Seats::new(8);
        let connector = move |address: String, _| {
            let Some(server) = servers.get(&address).cloned() else {
                let refused = std::io::ErrorKind::ConnectionRefused;
                return Box::pin(std::future::ready(Err(refused.into()))) as Connecting;
            };
            let ((ours, theirs), seat) = (duplex(4096), seats.enter(REMOTE.ip()));
            tokio::spawn(async move { server.serve_connection(theirs, seat, REMOTE).await });
            Box::pin(std::future::ready(Ok(Box::new(ours) as Box<dyn Stream>))) as Connecting
        };
        let me = Me::new(&me.name, me.instance).unwrap();
        PeerClient::over(Arc::new(me), Arc::new(connector))
    }

    /// The membership obtained within a minute, if any.
    async fn form(&self, name: &str) -> Option<Result<OwnMembership>> {
        self.form_showing(name, &Startup::default()).await
    }

    async fn form_showing(&self, name: &str, startup: &Startup) -> Option<Result<OwnMembership>> {
        let me = hello(name);
        let peers = self.client(&me);
        let address = address(name);
        let formed = with_others(&me, &address, &peers, startup);
        tokio::time::timeout(Duration::from_secs(15), formed)
            .await
            .ok()
    }

    async fn refusal(&self) -> String {
        match self.form("a").await {
            Some(Err(Error::Membership(reason))) => reason,
            other => panic!("{other:?}"),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_first_by_name_forms_a_cluster_of_fresh_members() {
    let world = World::of([fresh("b"), fresh("c")]);
    let own = world.form("a").await.unwrap().unwrap();
    let founding = own.founding.unwrap();
    let expected = [(1, node("a")), (2, node("b")), (3, node("c"))];
    assert_eq!((own.id, founding), (1, expected.into()));
}

#[tokio::test(start_paused = true)]
async fn no_cluster_is_formed_beside_one_that_is_loading() {
    let mut loading = fresh("b");
    loading.belongs_to = Some(CLUSTER);
    let joined = JoinResponse {
        cluster: CLUSTER,
        id: 4,
    };
    let world = World::new([loading, fresh("c")], &Ok(joined));
    assert!(world.form("a").await.is_none());
    // a has lost its disk: the cluster has recorded another instance.
    world.set("b", formed("b", 99));
    let own = world.form("a").await.unwrap().unwrap();
    assert_eq!((own.cluster, own.id), (CLUSTER, 4));
    assert_eq!(own.founding, None);
}

#[tokio::test(start_paused = true)]
async fn a_member_recovers_its_place_in_the_cluster_it_helped_to_form() {
    let world = World::of([fresh("b"), formed("c", instance("a"))]);
    let own = world.form("a").await.unwrap().unwrap();
    assert_eq!((own.cluster, own.id), (CLUSTER, 1));
}

/// If a cluster exists, the lists of new members may differ, because each member is admitted separately.
#[tokio::test(start_paused = true)]
async fn new_members_of_a_cluster_may_have_different_lists() {
    let mut other_list = fresh("b");
    other_list.me.initial.pop();
    let mut loading = fresh("c");
    loading.belongs_to = Some(CLUSTER);
    assert!(World::of([other_list, loading]).form("a").await.is_none());
}

#[tokio::test(start_paused = true)]
async fn the_reason_for_waiting_is_shown() {
    let refused = Err(RemoteError::Refused(
        "no member called a was announced".into(),
    ));
    let mut leaderless = formed("c", 99);
    if let Some(formed) = &mut leaderless.formed {
        formed.leader = None;
    }
    let mut without_c = World::of([fresh("b"), fresh("c")]);
    without_c.0.remove(&address("c"));
    for (world, expected) in [
        (
            World::new([fresh("b"), formed("c", 99)], &refused),
            "no member called a was announced",
        ),
        (
            without_c,
            "c at c:4162: connection refused. Start c, or check the network: the first start needs all members \
             of --initial-cluster",
        ),
        (
            World::of([fresh("b"), leaderless]),
            "c at c:4162: its cluster has no leader: see `raftlookupd status` there",
        ),
    ] {
        let startup = Startup::default();
        assert!(world.form_showing("a", &startup).await.is_none());
        assert_eq!(startup.reason().unwrap().0, expected);
    }
}

/// The member was first started without `--initial-cluster`, so it had no peer port.
#[tokio::test(start_paused = true)]
async fn a_member_that_was_started_alone_can_be_corrected() {
    let mut alone = formed("c", 99);
    let only_c = |address: String| ClusterInfo {
        cluster: CLUSTER,
        members: vec![(
            3,
            PeerNode {
                address,
                ..node("c")
            },
        )],
        leader: Some(3),
    };
    alone.formed = Some(only_c("c:0".into()));
    let refused = Err(RemoteError::Refused(
        "no member called a was announced".into(),
    ));
    let world = World::new([fresh("b"), alone.clone()], &refused);
    let startup = Startup::default();
    assert!(world.form_showing("a", &startup).await.is_none());

    alone.formed = Some(only_c(address("c")));
    world.set("c", alone);
    assert!(world.form_showing("a", &startup).await.is_none());
    assert_eq!(
        startup.reason().unwrap().0,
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
    let world = World::new([fresh("b"), formed("c", 99)], &Err(taken));
    assert!(world.refusal().await.contains("running at elsewhere:4162"));
}

#[tokio::test(start_paused = true)]
async fn members_with_different_lists_are_refused() {
    let mut other_list = fresh("b");
    other_list.me.initial[2].1 = "d:4162".into();
    let reason = World::of([other_list, fresh("c")]).refusal().await;
    assert_eq!(
        reason,
        "--initial-cluster: b was started with a different list; it must be the same at every member. Only that \
         of b has c=d:4162. Only this member's has c=c:4162"
    );

    let reason = World::of([fresh("d"), fresh("c")]).refusal().await;
    assert!(
        reason.contains("the address of b leads to a member called d"),
        "{reason}"
    );

    let mut moved = formed("c", 99);
    if let Some(formed) = &mut moved.formed {
        formed.members[1].1.address = "elsewhere:4162".into();
    }
    let reason = World::of([fresh("b"), moved]).refusal().await;
    assert!(
        reason.contains("b is listed at b:4162, but recorded at elsewhere:4162"),
        "{reason}"
    );
}
