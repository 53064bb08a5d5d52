//! Tests the probes and the cluster's health while three members load, run, and lose new connections, the leader and the
//! quorum.

use std::time::Duration;

use crate::support::certificates::CertificateAuthority;
use crate::support::cli::{CommandOutput, run_cli};
use crate::support::cluster::Cluster;
use crate::support::faults::FaultyCluster;
use crate::support::faults::health_claims::wait_for_complaint;
use crate::support::faults::majority_liveness::time_to_steady_writes;
use crate::support::http::Response;
use crate::support::member::Member;
use crate::support::proxy::LinkState;
use crate::support::timing::assert_within;
use crate::support::{wait_for, wait_until};
use rand::SeedableRng;
use rand::rngs::StdRng;
use serde_json::{Value, json};

/// Deadline for a probe in every state of the member.
const PROBE_TIMEOUT: Duration = Duration::from_millis(100);

const PROBE_PATHS: [&str; 5] = [
    "/livez",
    "/readyz",
    "/readyz?sync",
    "/readyz?sync&verbose",
    "/cluster/health",
];

/// Returns the response to a probe, which must meet its deadline.
#[track_caller]
fn probe(member: &Member, target: &str) -> Response {
    assert_within(PROBE_TIMEOUT, target, || member.get(target).unwrap())
}

fn probe_statuses(member: &Member) -> [u16; 5] {
    PROBE_PATHS.map(|target| probe(member, target).status)
}

fn health(member: &Member) -> Value {
    probe(member, "/cluster/health").json()
}

/// Runs `raftlookupd health`.
fn run_health_command(member: &Member, probe: &str) -> CommandOutput {
    let flag = format!("--probe={probe}");
    run_cli(&[member.http_port], &["health", &flag])
}

/// Waits until a member's probes have these statuses.
fn wait_for_probe_statuses(member: &Member, expected: [u16; 5]) {
    let what = format!("{}: {expected:?}", member.name);
    wait_for(&what, || (probe_statuses(member) == expected).then_some(()));
}

#[test]
fn probes_reflect_each_state_from_loading_to_a_lost_quorum() {
    let mut cluster = Cluster::prepare(3, &[]);
    // Without its peers, the member cannot finish loading.
    cluster.members[0].start();
    wait_for("it answers", || cluster.members[0].get("/livez"));
    assert_eq!(
        probe_statuses(&cluster.members[0]),
        [200, 503, 503, 503, 503]
    );
    let refused = |at: &Member| format!("{} at {}: connection refused", at.name, at.peer_address());
    let missing = Vec::from_iter(cluster.members[1..].iter().map(refused)).join(", ");
    wait_for("it says whom it waits for", || {
        let loading = probe(&cluster.members[0], "/readyz").body;
        let named = loading.starts_with("[-]loaded failed: ") && loading.contains(&missing);
        named.then_some(())
    });
    run_cli(&[cluster.members[0].http_port], &["status"]).expect_stderr(3, &missing);
    run_health_command(&cluster.members[0], "live").expect_code(0);
    let loading = run_health_command(&cluster.members[0], "ready")
        .expect_code(1)
        .stderr;
    assert!(loading.starts_with("raftlookupd: loaded: "), "{loading}");

    cluster.members[1].start();
    cluster.members[2].start();
    cluster.wait_ready();
    for member in &cluster.members {
        wait_for_probe_statuses(member, [200; 5]);
        let health = wait_for("good health", || {
            Some(health(member))
                .filter(|health| health["healthy"] == true && health["failure_tolerance"] == 1)
        });
        assert_eq!(health["complaints"], json!([]), "{health}");
        let members = health["members"].as_array().unwrap();
        assert!(members.iter().all(|one| one["heard"] == true), "{health}");
    }
    let verbose = probe(&cluster.members[0], "/readyz?sync&verbose").body;
    assert_eq!(
        verbose,
        "[+]loaded ok\n[+]leader ok\n[+]sync ok\n[+]writes ok\nreadyz check passed\n"
    );
    check_leader_and_quorum_loss(&mut cluster);
}

/// Kills the leader: the survivors must continue, and report the missing member. Then kills another member: the last
/// one must not report a leader.
fn check_leader_and_quorum_loss(cluster: &mut Cluster) {
    let killed = cluster.leader();
    cluster.members[killed].kill();
    let gone = cluster.members[killed].name.clone();
    let mut survivors = (0..3).filter(|at| *at != killed);
    let (left, next) = (survivors.next().unwrap(), survivors.next().unwrap());
    for member in [left, next].map(|at| &cluster.members[at]) {
        wait_for("the others say who is missing", || {
            let health = health(member);
            let problems = health["complaints"].as_array()?;
            let mut problems = problems.iter().filter_map(Value::as_str);
            let named = problems.any(|problem| problem.starts_with(&gone));
            let quorum = health["quorum"] == true && health["failure_tolerance"] == 0;
            (named && quorum && health["healthy"] == false).then_some(())
        });
        wait_for_probe_statuses(member, [200, 200, 200, 200, 503]);
    }
    cluster.members[next].kill();
    let member = &cluster.members[left];
    wait_for_probe_statuses(member, [200, 200, 503, 503, 503]);
    let health = health(member);
    assert_eq!(health["quorum"], false, "{health}");
    assert_eq!(health["leader"], Value::Null, "{health}");
    assert_eq!(health["failure_tolerance"], 0, "{health}");
    wait_for("it names the missing members", || {
        let health = probe(member, "/cluster/health").json();
        let problem = health["complaints"][0].as_str()?.to_string();
        let others = [killed, next].map(|at| &cluster.members[at]);
        let addresses = others.map(|other| format!("{} at {}", other.name, other.peer_address()));
        let named = addresses.iter().all(|address| problem.contains(address));
        (named && problem.starts_with("there is no leader with a quorum")).then_some(())
    });
    assert_eq!(member.status().unwrap()["leader"], Value::Null);
    assert_eq!(member.metric("nsqlookup_raft_has_leader"), 0);
    assert_eq!(member.metric("nsqlookup_raft_is_leader"), 0);
    let verbose = probe(member, "/readyz?sync").body;
    let lost = "there is no leader with a quorum";
    let failed = format!("[-]leader failed: {lost}");
    assert!(verbose.contains(&failed), "{verbose}");
    let ready = probe(member, "/readyz?verbose");
    let unneeded = format!("[+]loaded ok\n[-]leader failed, but is not required: {lost}");
    assert_eq!(ready.status, 200, "{}", ready.body);
    assert!(ready.body.starts_with(&unneeded), "{}", ready.body);
    assert!(ready.body.contains("no response from "), "{}", ready.body);
    assert_eq!(
        run_health_command(member, "ready").expect_code(0).stdout,
        "ok\n"
    );
    run_health_command(member, "sync").expect_code(1);
}

#[test]
fn a_link_between_two_followers_without_new_connections_costs_the_failure_tolerance() {
    let faulty = FaultyCluster::start(&[]);
    let (members, leader) = (&faulty.cluster.members, faulty.cluster.leader());
    let [from, to] = [1, 2].map(|offset| (leader + offset) % 3);
    faulty.cluster.wait_until_all_have_met();
    faulty.links.set_link(from, to, LinkState::NoNewConnections);
    let problem = format!(
        "{} cannot open a new connection to {} at {}",
        members[from].name,
        members[to].name,
        faulty.address(to)
    );
    for member in members {
        wait_for_complaint(member, &problem);
        assert_eq!(health(member)["failure_tolerance"], 0);
        // Reads and writes still work here.
        wait_for_probe_statuses(member, [200, 200, 200, 200, 503]);
    }
    assert_eq!(members[leader].metric("nsqlookup_failure_tolerance"), 0);
    let metric = format!(
        "nsqlookup_peer_link_broken{{peer=\"{}\"}}",
        members[to].name
    );
    assert_eq!(members[from].metric(&metric), 1);
    faulty.links.heal();
    faulty.cluster.wait_until_healthy();
}

#[test]
fn a_member_whose_reads_fail_is_reported_without_any_client() {
    let faulty = FaultyCluster::start(&[]);
    let (members, leader) = (&faulty.cluster.members, faulty.cluster.leader());
    let follower = (leader + 1) % 3;
    // The leader's heartbeats still arrive, and are acknowledged.
    faulty.links.set_link(follower, leader, LinkState::Cut);
    let problem = format!("reads fail at {}", members[follower].name);
    wait_for_complaint(&members[leader], &problem);
    assert_eq!(probe(&members[follower], "/readyz?sync").status, 503);
}

/// The proxies cannot tell the members apart under TLS, so the fault test cannot inject this fault.
#[test]
fn health_is_true_while_the_certificate_of_the_leader_has_expired() {
    let mut rng = StdRng::seed_from_u64(1);
    let dir = tempfile::tempdir().unwrap();
    let ca = CertificateAuthority::new(dir.path(), "ca");
    let mut cluster = Cluster::prepare(3, &[]);
    for member in &mut cluster.members {
        member
            .args
            .extend(ca.issue(&member.name).peer_tls_flags(&ca.file));
        member.start();
    }
    cluster.wait_until_healthy();
    let leader = cluster.leader();
    let others = [1, 2].map(|offset| (leader + offset) % 3);
    let victim = &cluster.members[leader];
    // A slow machine may read the certificate only after its expiry, and then keeps the previous one.
    let mut lifetime = Duration::from_secs(2);
    wait_for(
        "the leader uses a certificate that is about to expire",
        || {
            lifetime *= 2;
            ca.issue_short_lived(&victim.name, lifetime);
            std::thread::sleep(lifetime);
            victim.log().find("using the changed files")
        },
    );

    wait_for_complaint(&cluster.members[others[0]], "certificate");
    cluster.check_health_is_true(&[0, 1, 2], &mut rng);
    wait_until("another member leads", || cluster.leader() != leader);
    assert!(time_to_steady_writes(others.map(|other| &cluster.members[other])).is_some());
    ca.issue(&cluster.members[leader].name);
    cluster.check_health_is_good(&mut rng);
}
