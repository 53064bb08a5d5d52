//! Tests `raftlookupd nsqds update`, which configures running nsqds with new members. Most tests need a real nsqd.

use std::time::{Duration, Instant};

use crate::support::cli::run_cli;
use crate::support::cluster::Cluster;
use crate::support::member::Member;
use crate::support::nsq_programs::{NsqProcess, find_program};
use crate::support::nsqd::nsqd_http_address;
use crate::support::remedies::follow_advice;
use crate::support::{assert_contains, free_port, wait_until};

#[test]
fn running_nsqds_get_the_members_that_they_lack() {
    let Some(program) = find_program("nsqd") else {
        return;
    };
    let cluster = Cluster::start(3, &[]);
    let ports = cluster.http_ports();
    let dir = tempfile::tempdir().unwrap();
    let gone = free_port();
    let nsqd = NsqProcess::nsqd(&program, dir.path(), &[cluster.members[0].tcp_port, gone]);
    nsqd.create_channel("orders", "billing");
    let run_nsqds = |args: &[&str]| {
        run_cli(&ports, &[&["nsqds"], args].concat())
            .expect_code(0)
            .stdout
    };
    let name = format!("127.0.0.1:{}", nsqd.tcp_port);
    wait_until("one member lists the nsqd", || {
        let listed = run_nsqds(&[]);
        listed.contains(&name) && listed.trim_end().ends_with("  a")
    });
    let before = nsqd.lookupds();
    let planned = run_nsqds(&["update", "--replace"]);
    for change in [" + b (", " + c (", &format!(" - 127.0.0.1:{gone}")] {
        assert_contains(&planned, change);
    }
    assert_eq!(nsqd.lookupds(), before);

    run_nsqds(&["update", "--replace", "--yes"]);
    let list = nsqd.lookupds();
    for (address, port) in list.iter().zip(cluster.tcp_ports()) {
        assert!(address.ends_with(&port.to_string()), "{list:?}");
    }
    assert_eq!(list.len(), 3, "{list:?}");
    assert!(run_nsqds(&[]).trim_end().ends_with("  a, b, c"));
    assert_eq!(run_nsqds(&["update", "--yes"]), "");

    run_nsqds(&["update", "--members=2", "--yes"]);
    assert_eq!(nsqd.lookupds().len(), 2);
    run_cli(&ports, &["nsqds", "update", "nsqd9:4150"]).expect_code(5);
}

#[test]
fn the_updates_that_doctor_advises_work_as_printed() {
    let Some(program) = find_program("nsqd") else {
        return;
    };
    let cluster = Cluster::start(3, &[]);
    let (ports, dir) = (cluster.http_ports(), tempfile::tempdir().unwrap());
    let gone = free_port();
    // The HTTP port of a member is no lookupd at all.
    let lookupds = [cluster.members[0].tcp_port, gone, ports[1]];
    let nsqd = NsqProcess::nsqd(&program, dir.path(), &lookupds);
    nsqd.create_channel("orders", "billing");
    cluster.members[0].wait_until_lists("orders", &["127.0.0.1"]);
    wait_until("doctor advises the update", || {
        run_cli(&ports, &["doctor"]).stdout.contains("--drop")
    });
    let drop = format!(
        "nsqds update --drop=127.0.0.1:{gone} --yes 127.0.0.1:{}",
        nsqd.tcp_port
    );
    assert_eq!(
        follow_advice(&ports, "", |_| 0),
        ["nsqds update --yes", &drop]
    );
    run_cli(&ports, &["doctor"]).expect_stdout(0, "nothing is wrong");

    // The note about an unused member has the same command.
    run_cli(&ports, &["nsqds", "update", "--members=2", "--yes"]).expect_code(0);
    run_cli(&ports, &["doctor"]).expect_stderr(0, "run raftlookupd nsqds update --yes\n");
    run_cli(&ports, &["nsqds", "update", "--yes"]).expect_stderr(0, "updated ");
    assert!(!run_cli(&ports, &["doctor"]).stderr.contains("nsqds update"));
}

/// Each nsqd is watched for five seconds after it has dropped the address.
#[test]
fn the_checks_of_dropped_addresses_overlap() {
    let Some(program) = find_program("nsqd") else {
        return;
    };
    let member = Member::start_single(&[]);
    let lookupds = [member.tcp_port, free_port()];
    let dirs = [(); 8].map(|()| tempfile::tempdir().unwrap());
    let nsqds = dirs
        .each_ref()
        .map(|dir| NsqProcess::nsqd(&program, dir.path(), &lookupds));
    for nsqd in &nsqds {
        nsqd.create_channel("orders", "billing");
    }
    wait_until("all nsqds are listed", || {
        member
            .lookup("orders")
            .is_some_and(|hosts| hosts.len() == nsqds.len())
    });
    let started = Instant::now();
    let output = run_cli(
        &[member.http_port],
        &["nsqds", "update", "--replace", "--yes"],
    )
    .expect_code(0);
    assert!(started.elapsed() < Duration::from_secs(35));
    assert_eq!(output.stderr.matches("updated ").count(), nsqds.len());
    for nsqd in &nsqds {
        assert_eq!(nsqd.lookupds().len(), 1);
    }
}

#[test]
fn an_entry_that_responds_or_has_an_uncertain_target_is_kept_and_named() {
    let Some(program) = find_program("nsqd") else {
        return;
    };
    let (cluster, old) = (Cluster::start(1, &[]), Cluster::start(1, &[]));
    let (member, old) = (&cluster.members[0], &old.members[0]);
    let directory = tempfile::tempdir().unwrap();
    let other = Member::start_single(&[]);
    let kept = [
        format!("0.0.0.0:{}", old.tcp_port),
        format!("127.0.0.1:{}", other.tcp_port),
        format!("127.0.0.1:{}", member.tcp_port),
    ];
    let gone = format!("127.0.0.1:{}", free_port());
    let entries = kept.iter().chain([&gone]);
    let flags = entries
        .map(|entry| format!("--lookupd-tcp-address={entry}"))
        .chain([
            format!("--data-path={}", directory.path().display()),
            // As behind a port mapping: /info has another port than IDENTIFY.
            format!("--broadcast-tcp-port={}", free_port()),
        ]);
    let nsqd = NsqProcess::start(&program, flags);
    nsqd.create_channel("orders", "billing");
    let is_listed = |at: &Member| at.lookup("orders").is_some_and(|hosts| hosts.len() == 1);
    wait_until("all list the nsqd", || {
        [member, old, &other].into_iter().all(is_listed)
    });

    let args = ["nsqds", "update", "--replace", "--yes"];
    let stderr = run_cli(&[member.http_port], &args).expect_code(0).stderr;
    assert_contains(&stderr, &format!("keeps {}: this machine", kept[0]));
    assert_contains(&stderr, &format!("keeps {}: no member", kept[1]));
    assert_eq!(stderr.matches(" keeps ").count(), 2, "{stderr}");
    assert!(!stderr.contains(&format!("--drop={}", kept[1])), "{stderr}");
    assert_eq!(nsqd.lookupds(), kept);
    assert!(is_listed(old));
}

#[test]
fn a_removal_takes_an_nsqds_only_member_only_with_force_and_names_that_nsqd() {
    let cluster = Cluster::start(3, &[]);
    let _sessions = [(2, "h1"), (2, "h2"), (0, "h2")]
        .map(|(at, host)| cluster.members[at].register_nsqd(host, "orders", "billing"));
    let port = [cluster.members[0].http_port];
    for change in [&["remove", "c"][..], &["replace", "c", "d", "127.0.0.1:9"]] {
        let refused = run_cli(&port, &[&["cluster"], change].concat())
            .expect_stderr(6, "c stays, because it is the only member of h1:4150\n");
        assert_contains(&refused.stderr, "raftlookupd nsqds update --yes");
    }
    assert_eq!(
        cluster.members[0]
            .status_field("members")
            .as_array()
            .unwrap()
            .len(),
        3
    );
    let stderr = run_cli(&port, &["cluster", "remove", "c", "--force"])
        .expect_code(0)
        .stderr;
    assert_contains(&stderr, "h1:4150 was connected only to c");
    assert!(!stderr.contains("h2:4150"), "{stderr}");
}

#[test]
fn an_nsqd_whose_only_member_is_down_is_named_and_brought_back() {
    let Some(program) = find_program("nsqd") else {
        return;
    };
    let mut cluster = Cluster::start(3, &["--inactive-producer-timeout=3s"]);
    let directory = tempfile::tempdir().unwrap();
    let nsqd = NsqProcess::nsqd(&program, directory.path(), &[cluster.members[2].tcp_port]);
    nsqd.create_channel("orders", "billing");
    // No command dials this address.
    let _stopped = cluster.members[2].register_nsqd("0.0.0.0", "mails", "");
    cluster.members[0].get_with_retry("/explain?topic=orders");
    cluster.members[2].kill();
    let member = &cluster.members[0];
    let body = |target: &str| member.get_with_retry(target).body;
    wait_until("both nsqds are hidden", || {
        body("/nsqds") == r#"{"nsqds":[]}"#
            && body("/nsqds?hidden=true").contains(r#""members":[],"absent_members":["c"]"#)
    });
    let ports = [member.http_port, cluster.members[1].http_port];
    let finding = format!("127.0.0.1:{}: is hidden from consumers", nsqd.tcp_port);
    for (args, is_named) in [
        (&["doctor"][..], true),
        (&["doctor", "orders"], true),
        (&["doctor", "mails"], false),
        (&["doctor", "other"], false),
    ] {
        let output = run_cli(&ports, args).expect_code(1);
        assert_eq!(output.stdout.contains(&finding), is_named, "{output:?}");
        assert!(
            !output.stdout.contains("cluster: cannot check"),
            "{output:?}"
        );
    }

    run_cli(&ports, &["nsqds", "update", "--yes"]).expect_stderr(0, "skipping 0.0.0.0");
    assert_eq!(nsqd.lookupds().len(), 3);
    let stderr = run_cli(&ports, &["cluster", "remove", "c"])
        .expect_code(0)
        .stderr;
    assert_contains(&stderr, "0.0.0.0:4150 was connected only to c");
    assert_eq!(stderr.matches("was connected only").count(), 1, "{stderr}");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: 127.0.0.2")]
fn members_that_announce_one_address_cannot_be_added_to_nsqds() {
    let mut cluster = Cluster::prepare(3, &[]);
    let port = cluster.members[0].tcp_port;
    for (member, host) in cluster.members.iter_mut().zip(1..) {
        member.add_flag(&format!("--tcp-address=127.0.0.{host}:{port}"));
        member.start();
    }
    cluster.wait_ready();
    let output = run_cli(&[cluster.members[0].http_port], &["nsqds", "update"]).expect_code(0);
    let conclusion = "nothing was changed, because all members were skipped\n";
    assert!(output.stderr.ends_with(conclusion), "{output:?}");
}

#[test]
fn the_list_can_be_limited_to_one_nsqd() {
    let cluster = Cluster::start(1, &[]);
    let member = &cluster.members[0];
    let _nsqds = ["h1", "h2"].map(|host| member.register_nsqd(host, "orders", "billing"));
    for (query, expected) in [
        ("", [true, true]),
        ("?producer=h1:4150", [true, false]),
        (
            &format!("?producer={}", nsqd_http_address("h2")),
            [false, true],
        ),
        ("?producer=h2:1", [false, false]),
    ] {
        let body = member.get(&format!("/nsqds{query}")).unwrap().body;
        let listed = ["\"h1\"", "\"h2\""].map(|host| body.contains(host));
        assert_eq!(listed, expected, "{query}: {body}");
    }
}
