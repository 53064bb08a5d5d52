//! Tests copied, restored, incomplete and lost data paths: at most one process per member takes
//! part, and no acknowledged write is lost.

mod forks;

use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::{MetadataExt, lchown, symlink};
use std::path::Path;

use crate::support::cluster::Cluster;
use crate::support::{WAIT_TIMEOUT, wait_until};
use raftlookupd_storage::data_dir::Store;
use raftlookupd_storage::own_files::{IDENTITY_FILE, chown_to_dir_owner};
use raftlookupd_storage::wal::StoredVote;
use raftlookupd_test_kit::skip::skip;

const COPY_MESSAGE: &str = "copy of the other's data path";

#[test]
fn a_clone_of_a_running_member_exits_and_changes_nothing() {
    let cluster = Cluster::start(3, &[]);
    for number in 0..3 {
        let original = &cluster.members[number];
        original.create_topic("before");
        let copy = original.copy_data(&format!("clone{number}"));
        let mut clone = original.clone_with_data_path(&copy);
        let log = clone.expect_failed_start(1, COPY_MESSAGE);
        assert_eq!(log.matches("cannot start").count(), 1, "{log}");
        original.wait_for_log(COPY_MESSAGE);
        original.create_topic(&format!("after{number}"));
    }
    cluster.assert_same_registry();
}

/// Restores a member from a copy that is older than its last starts and writes.
#[test]
fn a_member_restored_from_an_older_copy_rejoins_as_a_new_one() {
    let mut cluster = Cluster::start(3, &[]);
    let old = (cluster.leader() + 1) % 3;
    let other = (old + 1) % 3;
    cluster.members[old].terminate();
    // An nsqd uses the same directory.
    let queue = cluster.members[old]
        .data_path
        .join("orders.diskqueue.000000.dat");
    std::fs::write(&queue, "messages").unwrap();
    cluster.members[old].roll_back_after_creating(&["t0", "t1"]);
    let old_id = cluster.members[other].status_field("id");
    cluster.members[old].start();
    cluster.wait_ready_supervised();
    assert_eq!(cluster.members[other].status_field("id"), old_id);
    let restored = &cluster.members[old];
    assert!(restored.status_field("id").as_u64() > Some(3));
    assert!(restored.data_path.join("set-aside-1").is_dir());
    restored.expect_log_count("it was set aside", 1);
    assert_eq!(std::fs::read_to_string(&queue).unwrap(), "messages");
    cluster.wait_until_all_vote(other);
    cluster.members[old].create_topic("after");
    assert_eq!(
        cluster.members[other].wait_for_topics(),
        ["after", "t0", "t1"]
    );
    cluster.assert_same_registry();
}

/// The member learns of the rollback only while it runs, because the others are paused when it starts.
#[test]
fn a_restored_member_with_its_configuration_in_a_pipe_exits_instead_of_starting_again() {
    let mut cluster = Cluster::start_with_leader_first(3, &[]);
    let [leader, other, member] = &mut cluster.members[..] else {
        unreachable!()
    };
    member.terminate();
    member.roll_back_after_creating(&["t0", "t1"]);
    let pipe = member.data_path.with_file_name("pipe");
    member.shell_prelude = format!("rm -f {0}; mkfifo {0}; {{ : >{0} & }}", pipe.display());
    member.add_flag(&format!("--config={}", pipe.display()));
    // Without its peers, the member learns that its data is outdated only after it has started.
    leader.pause();
    other.pause();
    member.start();
    member.wait_for_log_count("DATA: stored in", 4);
    leader.resume();
    other.resume();
    assert_eq!(member.wait_for_exit(), Some(1), "{}", member.log());
    member.wait_for_log(
        "pipe is not a regular file, and can be read only once; start the member yourself",
    );
    member.start();
    wait_until("it has rejoined", || {
        member
            .linearizable_topics()
            .is_some_and(|topics| topics == ["t0", "t1"])
    });
}

#[test]
fn a_restored_member_obeys_a_stop_while_it_prepares_to_start_again() {
    let mut cluster = Cluster::start_with_leader_first(3, &[]);
    let [leader, other, member] = &mut cluster.members[..] else {
        unreachable!()
    };
    member.terminate();
    member.roll_back_after_creating(&["t0", "t1"]);
    leader.pause();
    other.pause();
    member.start();
    member.wait_for_log_count("DATA: stored in", 4);
    // The member waits for this request after it has closed its other connections.
    let mut client = TcpStream::connect(("127.0.0.1", member.http_port)).unwrap();
    client.write_all(b"GET /topics HTTP/1.1\r\n").unwrap();
    let mut nsqd = TcpStream::connect(("127.0.0.1", member.tcp_port)).unwrap();
    nsqd.write_all(b"  V1").unwrap();
    nsqd.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    leader.resume();
    other.resume();
    let _closed = nsqd.read(&mut [0]);
    assert_eq!(member.terminate(), Some(0), "{}", member.log());
    assert!(!member.log().contains("starting again"));
}

fn keep_only(data_path: &Path, kept: &[&str]) {
    for entry in std::fs::read_dir(data_path).unwrap() {
        let entry = entry.unwrap();
        let is_kept = kept.iter().any(|kept| entry.file_name() == *kept);
        match entry.path() {
            _ if is_kept => {}
            path if path.is_dir() => std::fs::remove_dir_all(path).unwrap(),
            path => std::fs::remove_file(path).unwrap(),
        }
    }
}

#[test]
fn an_identity_without_log_and_votes_is_refused() {
    let mut cluster = Cluster::start(3, &[]);
    let lost = (cluster.leader() + 1) % 3;
    let member = &mut cluster.members[lost];
    member.kill();
    keep_only(&member.data_path, &["identity", "starts", "peers"]);
    let log = member.expect_failed_start(74, "neither its log nor its votes");
    assert!(log.contains("empty --data-path"), "{log}");
}

/// The vote is on disk but the first entry is not, and the other members do not know the cluster yet.
#[test]
fn bootstrap_completes_after_a_power_failure_during_bootstrap() {
    let mut cluster = Cluster::prepare(3, &[]);
    for number in [1, 2] {
        cluster.members[number].start();
        let identity = cluster.members[number].data_path.join("identity");
        wait_until("it has an instance", || identity.exists());
        cluster.members[number].kill();
    }
    let fresh =
        [1, 2].map(|number: usize| cluster.members[number].copy_data(&format!("f{number}")));
    cluster.start_and_wait();
    cluster.kill_all();
    cluster.members[1].restore(&fresh[0]);
    cluster.members[2].restore(&fresh[1]);
    let bootstrap_path = cluster.members[0].data_path.clone();
    keep_only(&bootstrap_path, &["identity"]);
    let identity = std::fs::read(bootstrap_path.join("identity")).unwrap();
    std::fs::remove_file(bootstrap_path.join("identity")).unwrap();
    let store = Store::open(&bootstrap_path).unwrap();
    let vote = StoredVote {
        term: 1,
        node_id: 1,
        committed: false,
    };
    store.log().save_vote(vote).unwrap();
    store.close().unwrap();
    std::fs::write(bootstrap_path.join("identity"), identity).unwrap();
    cluster.start_and_wait();
    cluster.members[1].create_topic("orders");
    cluster.assert_same_registry();
}

/// Single-member clusters that later get the same `--initial-cluster` report that they stay separate.
#[test]
fn an_initial_cluster_that_differs_from_the_membership_is_reported() {
    let mut cluster = Cluster::prepare(2, &[]);
    for member in &mut cluster.members {
        let list = member.args.pop().unwrap();
        member.start_and_wait();
        member.terminate();
        member.args.push(list);
    }
    // A member contacts the listed members only once, at its start, so the other member must be running by then.
    cluster.members[1].start_and_wait();
    for member in &mut cluster.members {
        member.restart_and_wait();
        member.wait_for_log("--initial-cluster differs from the recorded members");
        member.wait_for_log("lists a member of another cluster");
    }
}

/// The service's user could otherwise make a command of root hand over any file.
#[test]
fn a_symbolic_link_does_not_give_its_target_to_the_owner_of_the_data_path() {
    let dir = tempfile::tempdir().unwrap();
    let target = tempfile::NamedTempFile::new().unwrap();
    let link = dir.path().join(IDENTITY_FILE);
    symlink(target.path(), &link).unwrap();
    if lchown(dir.path(), Some(1234), None).is_err() {
        skip("run as root, to change the owner of a file");
        return;
    }
    chown_to_dir_owner(dir.path());
    assert_eq!(link.symlink_metadata().unwrap().uid(), 1234);
    assert_ne!(target.path().metadata().unwrap().uid(), 1234);
}
