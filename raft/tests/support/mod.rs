//! Runs the members of a cluster in one process, with real sockets and disks.

use std::collections::BTreeMap;
use std::net::{TcpListener, TcpStream};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use raftlookupd_raft::owner::{BatchBudget, SessionOwner, SharedOwner};
use raftlookupd_raft::{
    BootstrapMode, Error, MemberConfig, NodeHandle, Security, StartupStatus, UnusableFiles,
};
use raftlookupd_storage::event::{Event, Refusal};
use raftlookupd_storage::registry::db::{Notification, RegistrationDb};
use raftlookupd_storage::registry::values::{MemberId, UnixMillis};
use tempfile::TempDir;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Both ends of each connection are in this process, and most logins allow only 1,024 open files.
pub const MAX_PEER_CONNECTIONS: usize = 16;

pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// No test takes this long unless it hangs.
const TEST_TIMEOUT: Duration = Duration::from_secs(240);

/// Runs a test on threads of its own. Fails if it hangs, even if it blocks all of them.
pub fn run(test: impl Future<Output = ()> + Send + 'static) {
    let (done, ended) = mpsc::channel();
    let running = thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()
            .unwrap();
        runtime.block_on(test);
        done.send(()).unwrap();
        runtime.shutdown_background();
    });
    match ended.recv_timeout(TEST_TIMEOUT) {
        Err(RecvTimeoutError::Timeout) => panic!("the test hangs"),
        Ok(()) | Err(RecvTimeoutError::Disconnected) => {
            if let Err(panic) = running.join() {
                std::panic::resume_unwind(panic);
            }
        }
    }
}

/// Polls until the condition is true.
pub async fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting until {what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Retries a barrier until it succeeds. On a busy machine, rounds may have been failing for seconds, and the barrier
/// then fails immediately.
pub async fn barrier(member: &NodeHandle) {
    let started_at = Instant::now();
    while let Err(error) = member.barrier(WAIT_TIMEOUT).await {
        assert!(started_at.elapsed() < WAIT_TIMEOUT, "{error}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Writes to a member once it has a quorum.
pub async fn write(member: &NodeHandle, event: Event) -> Result<(), Error> {
    barrier(member).await;
    member.write(event, None, WAIT_TIMEOUT).await
}

pub fn create_topic(topic: &str) -> Event {
    Event::CreateTopic {
        topic: topic.into(),
    }
}

pub fn topics(node: &NodeHandle) -> Vec<String> {
    node.read(|db| db.topics().map(String::from).collect())
}

/// A member's sessions, controlled by the test.
#[derive(Default)]
pub struct Sessions {
    /// Blocks the next call of `propose`, after it has reported its arrival.
    pub hold: Option<(Sender<()>, Receiver<()>)>,
    /// The incarnations so far, and whether a snapshot started them.
    pub incarnations: Vec<(u64, bool)>,
}

impl SessionOwner for Sessions {
    fn on_loaded(&mut self, _: MemberId, incarnation: u64, _: &RegistrationDb) {
        self.incarnations.push((incarnation, false));
    }

    fn on_replaced(&mut self, _: MemberId, incarnation: u64, _: &RegistrationDb) {
        self.incarnations.push((incarnation, true));
    }

    fn propose(
        &mut self,
        _: u64,
        _: u64,
        _: UnixMillis,
        _: BatchBudget,
        _: &RegistrationDb,
    ) -> Vec<Event> {
        if let Some((held, release)) = self.hold.take() {
            held.send(()).unwrap();
            // The test may have failed.
            let _ = release.recv();
        }
        Vec::new()
    }

    fn has_more(&self) -> bool {
        false
    }

    fn on_committed(&mut self, _: u64, _: u64, _: &[(u32, Refusal)]) {}

    fn on_applied(&mut self, _: Vec<Notification>, _: &RegistrationDb) -> bool {
        false
    }
}

/// The name, address and data of a member, which can be started repeatedly.
pub struct MemberSpec {
    pub name: String,
    pub snapshot_count: u64,
    pub sessions: Arc<Mutex<Sessions>>,
    pub address: String,
    dir: TempDir,
    bootstrap_mode: BootstrapMode,
}

impl MemberSpec {
    fn new(name: &str, address: String, bootstrap_mode: BootstrapMode) -> MemberSpec {
        MemberSpec {
            name: name.into(),
            snapshot_count: 5_000,
            sessions: Arc::default(),
            address,
            dir: tempfile::tempdir().unwrap(),
            bootstrap_mode,
        }
    }

    /// The only member of its cluster.
    pub fn single_member() -> MemberSpec {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        MemberSpec::new("only", address(&listener), BootstrapMode::SingleMember)
    }

    /// An idle connection to its peer port.
    pub fn connect(&self) -> TcpStream {
        TcpStream::connect(&self.address).unwrap()
    }

    pub async fn start(&self) -> NodeHandle {
        self.start_with(TcpListener::bind(&self.address).unwrap())
            .await
    }

    async fn start_with(&self, peer_listener: TcpListener) -> NodeHandle {
        let config = MemberConfig {
            name: self.name.clone(),
            data_path: self.dir.path().to_path_buf(),
            peer_listener: Some(peer_listener),
            peer_broadcast_address: self.address.clone(),
            security: Security::default(),
            bootstrap_mode: self.bootstrap_mode.clone(),
            max_peer_connections: MAX_PEER_CONNECTIONS,
            peer_allow: None,
            heartbeat_interval: Duration::from_millis(100),
            // Unoptimized members on a busy machine miss the default timeout.
            election_timeout: Duration::from_secs(1)..Duration::from_secs(2),
            read_lease: false,
            member_timeout: Duration::from_secs(300),
            wall_clock: || 1_700_000_000_000,
            snapshot_count: self.snapshot_count,
            min_free_bytes: Some(0),
            max_memory_bytes: Some(0),
            scrub_interval: Duration::from_secs(3600),
            registration_retention: Duration::ZERO,
            common_settings: Vec::new(),
            tcp_address: String::new(),
            startup: StartupStatus::default(),
            unusable_files: UnusableFiles::default(),
        };
        let owner = SharedOwner::new(self.sessions.clone(), Arc::new(Notify::new()));
        let node = NodeHandle::start(config, owner).await.unwrap();
        node.wait_until_caught_up().await;
        node
    }
}

/// Creates members a, b and c, with the listeners that reserve their ports.
pub fn three_specs() -> Vec<(MemberSpec, TcpListener)> {
    let listeners = [(); 3].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let names = ["a", "b", "c"];
    let members: BTreeMap<String, String> = names
        .map(String::from)
        .into_iter()
        .zip(listeners.iter().map(address))
        .collect();
    let mode = BootstrapMode::InitialCluster(members);
    let spec = |(name, listener)| {
        (
            MemberSpec::new(name, address(&listener), mode.clone()),
            listener,
        )
    };
    names.into_iter().zip(listeners).map(spec).collect()
}

fn address(listener: &TcpListener) -> String {
    listener.local_addr().unwrap().to_string()
}

pub async fn start_three() -> Vec<(MemberSpec, NodeHandle)> {
    start_all(three_specs()).await
}

/// Starts all members concurrently.
pub async fn start_all(specs: Vec<(MemberSpec, TcpListener)>) -> Vec<(MemberSpec, NodeHandle)> {
    let mut starting = tokio::task::JoinSet::new();
    for (spec, listener) in specs {
        starting.spawn(async move {
            let node = spec.start_with(listener).await;
            (spec, node)
        });
    }
    let mut members = tokio::time::timeout(WAIT_TIMEOUT, starting.join_all())
        .await
        .unwrap();
    members.sort_by(|a, b| a.0.name.cmp(&b.0.name));
    members
}

/// Waits until the first batch of each member is applied at every member, so that nothing is in
/// flight.
pub async fn wait_until_settled(members: &[(MemberSpec, NodeHandle)]) {
    for (_, at) in members {
        for (_, member) in members {
            let id = member.member_id();
            let what = "the first batch of each member is applied";
            wait_until(what, || at.read(|db| db.member(id).is_some())).await;
        }
        barrier(at).await;
    }
}

/// Returns the leader, and the others.
pub fn leader_and_followers(members: &[(MemberSpec, NodeHandle)]) -> (NodeHandle, Vec<NodeHandle>) {
    let leader = members
        .iter()
        .find_map(|(_, member)| member.status().leader);
    let (mut led, followers): (Vec<_>, Vec<_>) = members
        .iter()
        .map(|(_, member)| member.clone())
        .partition(|member| Some(member.member_id()) == leader);
    (led.remove(0), followers)
}

/// Blocks all changes to a member's registry until it is dropped. Reads continue.
pub struct ApplyBlocker {
    _release: Sender<()>,
}

impl ApplyBlocker {
    /// A thread locks the sessions, which must be notified of each change.
    pub fn block(member: &NodeHandle, members: &[(MemberSpec, NodeHandle)]) -> ApplyBlocker {
        let (release, released) = mpsc::channel::<()>();
        let (held, is_held) = mpsc::channel();
        let is_meant =
            |(_, other): &&(MemberSpec, NodeHandle)| other.member_id() == member.member_id();
        let (spec, _) = members.iter().find(is_meant).unwrap();
        let sessions = spec.sessions.clone();
        thread::spawn(move || {
            let _sessions = sessions.lock().unwrap();
            held.send(()).unwrap();
            let _ = released.recv();
        });
        is_held.recv().unwrap();
        ApplyBlocker { _release: release }
    }
}
