//! Tests full disks and memory: the member becomes read-only in time, and loses nothing in restarts.
//!
//! Tests that mount a small file system are skipped without the permission to do so.

use std::time::{Duration, Instant};

use raftlookupd_test_kit::skip::skip;
use raftlookupd_test_kit::small_disk::SmallDisk;

use crate::support::cli::{run_cli, run_cluster_command};
use crate::support::cluster::Cluster;
use crate::support::member::{Member, with_commit};
use crate::support::{wait_for, wait_until};

fn mount_or_skip() -> Option<SmallDisk> {
    let disk = SmallDisk::mount();
    if disk.is_none() {
        skip("run as root on Linux, to mount a small file system");
    }
    disk
}

fn wait_until_read_only_is(member: &Member, expected: bool) {
    wait_until(&format!("read_only is {expected}"), || {
        member.status_field("read_only") == expected
    });
}

/// Otherwise, clients that register very many names could stop a member permanently, because it would need as much
/// memory again after each start.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the memory limit")]
fn a_member_whose_memory_is_almost_full_only_accepts_deletes() {
    let mut member = Member::start_single(&[]);
    member.register_nsqd("h1", "orders", "");
    member.post_ok("/topic/create?topic=mails");
    member.kill();
    member.args = vec!["--max-memory-bytes=1".into()];
    member.start_and_wait();
    let refused = member.post("/topic/create?topic=more").unwrap();
    assert_eq!(refused.status, 503, "{refused:?}");
    member.connect_nsqd("h1").register_unavailable("more", "");
    member.post_ok("/topic/delete?topic=mails");
    assert_eq!(member.wait_for_topics(), ["orders"]);
    member.wait_for_log("memory almost full");
}

/// Starts a member on this disk, with the topics `t0` to `t119`, two snapshots and a purged log. The next snapshot is
/// due after 50 more changes at the latest, and not within 20.
fn start_with_snapshots(disk: &SmallDisk) -> Member {
    let mut member = Member::single(&["--snapshot-count=50"]);
    member.data_path = disk.dir.join("data");
    member.start_and_wait();
    // In two steps, because the member looks only now and then whether a snapshot is due.
    for (snapshots, numbers) in [(1, 0..55), (2, 55..120)] {
        for number in numbers {
            member.post_ok(&format!("/topic/create?topic=t{number}"));
        }
        wait_until("there is another snapshot", || {
            member.snapshot_files().len() == snapshots
        });
    }
    wait_until("the log is purged", || {
        member.status_field("purged_index") != 0
    });
    member
}

#[test]
fn a_member_whose_disk_fills_is_read_only_and_loses_nothing() {
    let Some(disk) = mount_or_skip() else {
        return;
    };
    let mut member = start_with_snapshots(&disk);

    disk.fill(2 << 20);
    wait_until_read_only_is(&member, true);
    let refused = member.post("/topic/create?topic=more").unwrap();
    assert_eq!(refused.status, 503);
    assert_eq!(refused.body, r#"{"message":"DISK_FULL"}"#);
    let mut nsqd = member.connect_nsqd("h1");
    nsqd.register_unavailable("more", "");
    let deleted = member.post("/topic/delete?topic=t0").unwrap();
    assert_eq!(deleted.status, 200, "a delete frees space: {deleted:?}");
    assert_eq!(member.metric("nsqlookup_read_only"), 1);
    member.wait_for_log("disk almost full");

    disk.fill(0);
    // The log releases enough space for one start. Each start may use up some of it.
    let waits_for_space = |member: &Member| member.log().matches("registry is not loaded").count();
    for start in 0..4 {
        member.kill();
        let earlier_waits = waits_for_space(&member);
        member.start();
        wait_until("the member answers or waits for space", || {
            let has_topics = member.get("/topics").is_some_and(|response| {
                // The kill may have come before the deletion was marked as committed. Then a stale response lacks it.
                let most = if response.is_stale() { 120 } else { 119 };
                let topics = response.json()["topics"].as_array().map(Vec::len);
                topics.is_some_and(|count| (119..=most).contains(&count))
            });
            let is_waiting = waits_for_space(&member) > earlier_waits;
            assert!(!is_waiting || start > 0, "the first start waits for space");
            has_topics || is_waiting
        });
    }
    member.kill();
    disk.free_space();
    member.start();
    assert_eq!(member.wait_for_topics().len(), 119);
    wait_until_read_only_is(&member, false);
    assert_eq!(member.status_field("registry_rebuilt"), false);
    let mut nsqd = member.register_nsqd("h1", "more", "");

    // The same without a restart.
    disk.fill(2 << 20);
    wait_until_read_only_is(&member, true);
    disk.free_space();
    wait_until_read_only_is(&member, false);
    nsqd.register_with_retry("once-more", "");
    member.wait_until_committed();
}

#[test]
fn tables_that_missed_a_snapshot_on_a_full_disk_are_rebuilt_and_not_kept_as_damaged() {
    let Some(disk) = mount_or_skip() else {
        return;
    };
    let mut member = start_with_snapshots(&disk);
    let previous = member.snapshot_files().pop();
    // Enough for the log and a snapshot, but not for the tables.
    disk.fill(2_300 << 10);
    for number in 0..50 {
        member.post_ok(&format!("/topic/delete?topic=t{number}"));
    }
    member.wait_for_log("the registry's tables cannot be written now");
    wait_until("there is another snapshot", || {
        member.snapshot_files().pop() > previous
    });
    member.kill();
    disk.free_space();
    member.start();
    assert_eq!(member.wait_for_topics().len(), 70);
    assert_eq!(member.status_field("registry_rebuilt"), true);
    assert!(!member.data_path.join("sled.damaged").exists());
}

#[test]
fn a_member_that_cannot_start_on_a_full_disk_lists_its_nsqds_and_waits_for_space() {
    let Some(disk) = mount_or_skip() else {
        return;
    };
    let mut member = Member::single(&[]);
    member.data_path = disk.dir.join("data");
    // A new member has no log that could release space.
    disk.fill(0);
    member.start();
    member.wait_for_log("registry is not loaded until space is freed");
    let mut nsqd = member.connect_nsqd("h1");
    nsqd.register("orders", "").unwrap();
    let hosts = wait_for("the nsqd is listed", || member.lookup("orders"));
    assert_eq!(hosts, ["h1"]);
    // Without a registry, a topic without a channel stays withheld, and so only a channel gets the error.
    nsqd.register_until_unavailable("orders", "billing");
    let refused = member.get("/lookup?topic=mails").unwrap();
    assert_eq!(refused.status, 503);
    assert!(refused.body.contains("Free some disk space"), "{refused:?}");

    disk.free_space();
    wait_until("the registration is committed", || {
        member.linearizable_topics() == Some(vec!["orders".into()])
    });
}

#[test]
fn a_member_whose_own_log_fills_its_disk_purges_it() {
    let Some(disk) = mount_or_skip() else {
        return;
    };
    // On receipt, an UNREGISTER could cancel its REGISTER before that is in the log.
    let mut member = Member::single(&with_commit(&["--snapshot-count=1000000"]));
    member.data_path = disk.dir.join("data");
    member.start_and_wait();
    let mut nsqd = member.connect_nsqd("h1");
    // This makes the log longer than a segment, and leaves the registry small.
    let line = |number: u64| {
        let command = ["REGISTER", "UNREGISTER"][number as usize / 1_000 % 2];
        format!("{command} {:064} {:054}#ephemeral", 0, number % 1_000)
    };
    nsqd.pipeline_in_windows(&Vec::from_iter((0..46_000).map(line)), 1_000);
    assert!(member.snapshot_files().is_empty());

    disk.fill(500_000);
    member.wait_for_log("disk full");
    member.wait_for_log("disk space regained");
    member.create_topic("after");
}

/// Every write goes through the leader, so its full disk must not affect the whole cluster.
#[test]
fn a_leader_whose_disk_fills_transfers_leadership() {
    let Some(disk) = mount_or_skip() else {
        return;
    };
    let mut cluster = Cluster::prepare(3, &["--snapshot-count=50"]);
    cluster.members[0].data_path = disk.dir.join("data");
    cluster.start_and_wait();
    cluster.transfer_leadership_to(0);
    let mut topic = 0;
    let mut create = |member: &Member| {
        topic += 1;
        let target = format!("/topic/create?topic=t{topic}");
        let created = member.post(&target).unwrap();
        assert!([200, 503].contains(&created.status), "{created:?}");
        created
    };
    assert_eq!(create(&cluster.members[1]).status, 200);
    // On a busy machine, the leader may step down for being slow before it notices its disk.
    wait_until("the leader hands over because of its disk", || {
        disk.fill(2 << 20);
        wait_until("another member leads", || {
            create(&cluster.members[1]);
            cluster.leader() != 0
        });
        wait_until_read_only_is(&cluster.members[0], true);
        let has_handed_over = cluster.members[0].log().contains("transferred leadership");
        if !has_handed_over {
            disk.free_space();
            cluster.transfer_leadership_to(0);
        }
        has_handed_over
    });
    for member in &cluster.members[1..] {
        wait_until("a write where there is space", || {
            create(member).status == 200
        });
    }
    let refused = create(&cluster.members[0]);
    assert_eq!(refused.body, r#"{"message":"DISK_FULL"}"#);
    disk.free_space();
    wait_until("it is writable", || {
        create(&cluster.members[0]).status == 200
    });
    cluster.assert_same_registry();
}

#[test]
fn a_follower_whose_disk_is_full_causes_no_election() {
    let Some(disk) = mount_or_skip() else {
        return;
    };
    let mut cluster = Cluster::prepare(3, &[]);
    cluster.members[2].data_path = disk.dir.join("data");
    cluster.start_and_wait();
    cluster.transfer_leadership_to(0);
    let term = || cluster.members[0].status_field("term");
    let (initial_term, full) = (term(), &cluster.members[2]);
    disk.fill(0);
    full.wait_for_log("disk full");
    wait_until("the others report it", || {
        let health = cluster.members[1].get("/cluster/health").unwrap().json();
        let alarm = health["alarms"][0].clone();
        alarm["member"] == "c" && alarm["type"] == "no_space"
    });
    let alarm = "\nthe disk of c is almost full\n";
    run_cluster_command(&[cluster.members[1].http_port], &["status"]).expect_stdout(1, alarm);
    // Write for several election timeouts.
    let started = Instant::now();
    let mut topic = 0;
    while started.elapsed() < Duration::from_secs(8) {
        topic += 1;
        cluster.members[0].post_ok(&format!("/topic/create?topic=t{topic}"));
    }
    disk.free_space();
    assert_eq!(full.wait_for_topics().len(), topic);
    cluster.assert_same_registry();
    assert_eq!(term(), initial_term, "{}", full.log());
}

#[test]
fn a_backup_does_not_wait_for_a_member_whose_disk_is_full() {
    let Some(disk) = mount_or_skip() else {
        return;
    };
    let mut cluster = Cluster::prepare(3, &[]);
    cluster.members[0].data_path = disk.dir.join("data");
    cluster.start_and_wait();
    cluster.transfer_leadership_to(1);
    // The tables of an empty registry would need no space.
    cluster.members[0].create_topics(0..100);
    disk.fill(0);
    cluster.members[0].wait_for_log("disk full");
    cluster.members[1].create_topic("missed");
    let (ports, started) = (cluster.http_ports(), Instant::now());
    for args in [
        &["backup", "/dev/null"][..],
        &["backup", "/dev/null", "--stale"],
    ] {
        run_cli(&ports, args).expect_code(0);
    }
    run_cli(&ports[..1], &["backup", "/dev/null", "--stale"]).expect_stderr(1, "the disk of a is");
    for target in ["/cluster/backup", "/cluster/backup?consistency=stale"] {
        let refused = cluster.members[0].get(target);
        assert_eq!(refused.unwrap().body, r#"{"message":"DISK_FULL"}"#);
    }
    assert!(started.elapsed() < Duration::from_secs(60));
    disk.free_space();
    wait_until("the member takes a backup again", || {
        run_cli(&ports[..1], &["backup", "/dev/null"]).code == Some(0)
    });
}

#[test]
fn a_failed_write_stops_the_member_with_one_clear_error() {
    let mut member = Member::single(&[]);
    // Limits the size of files. SIGXFSZ is ignored, because a full disk does not send it.
    member.shell_prelude = "trap '' XFSZ; ulimit -f 4096".into();
    member.start_and_wait();
    let mut nsqd = member.connect_nsqd("h1");
    for round in 0..5_000 {
        let line = |number| format!("REGISTER t{round}-{number:050}");
        if nsqd.pipeline((0..200).map(line)).is_err() {
            break;
        }
    }
    assert_eq!(member.wait_for_exit(), Some(74), "{}", member.log());
    let log = member.log();
    let last = Vec::from_iter(log.lines().filter(|line| line.contains(" FATAL: ")));
    assert_eq!(last.len(), 1, "{log}");
    let (_, text) = last[0].split_once(" FATAL: ").unwrap();
    assert!(
        text.starts_with("cannot continue: the store failed: cannot "),
        "{text}"
    );
    assert!(text.contains("File too large"), "{text}");
}
