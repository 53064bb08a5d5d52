//! Tests the subcommands that show and change the registry of a cluster.

use crate::support::cluster::Cluster;
use crate::support::faults::Faulty;
use crate::support::operator::raftlookupd;
use crate::support::proxy::Link;
use crate::support::wait_until;

#[test]
fn show_and_change_the_registry() {
    let cluster = Cluster::start(3, &[]);
    let ports: Vec<u16> = cluster.members.iter().map(|member| member.http).collect();
    let run = |line: &str| {
        let words: Vec<&str> = line.split(' ').collect();
        raftlookupd(&ports, &words)
    };
    let prints = |line: &str| run(line).expect(0).out;
    let mut h1 = cluster.members[1].nsqd("h1");
    h1.registered("orders", "billing");

    assert_eq!(prints("topics"), "orders\n");
    assert_eq!(prints("channels orders"), "billing\n");
    for line in ["lookup orders", "nodes"] {
        let table = prints(line);
        assert!(table.contains("\nh1:4150   4151  h1 "), "{table}");
    }
    let found = run("lookup orders --output=json").expect(0).json();
    assert_eq!(found["producers"][0]["broadcast_address"], "h1");
    let explained = prints("explain orders h1:4150");
    let listed = "h1:4150 is listed for orders: it is connected to b\n";
    assert!(explained.starts_with(listed), "{explained}");

    // Either port of an nsqd identifies it.
    let hidden = prints("tombstone orders h1:4150");
    let expected = "h1:4150 is not listed for orders: it is tombstoned for another ";
    assert!(hidden.starts_with(expected), "{hidden}");
    let empty = prints("lookup orders");
    assert!(empty.starts_with("no producers"), "{empty}");
    assert!(prints("explain orders").contains(expected));
    run("tombstone orders h9:4150").expect(5);

    assert_eq!(prints("topic create mails"), "created topic mails\n");
    prints("channel create mails archive");
    assert_eq!(prints("channels mails"), "archive\n");
    prints("channel delete mails archive");
    run("channel delete mails archive").expect(5);
    prints("topic delete mails");
    let gone = run("explain mails").expect(5);
    let deleted = "topic mails was deleted by the HTTP client 127.0.0.1:";
    assert!(gone.err.contains(deleted), "{gone:?}");
    let unknown = run("explain unknown").expect(5);
    assert!(unknown.err.contains("no such topic"), "{unknown:?}");

    wait_until("healthy", || run("status").code == Some(0));
    let status = prints("status");
    let counts = "\nregistry: 1 topic, 1 channel, 1 producer\nfailure tolerance: 1\n";
    assert!(status.contains(counts), "{status}");
}

#[test]
fn without_a_quorum_answers_are_stale_and_nothing_is_changed() {
    let mut cluster = Cluster::start(3, &[]);
    let port = [cluster.members[0].http];
    raftlookupd(&port, &["topic", "create", "orders"]).expect(0);
    for member in &mut cluster.members[1..] {
        member.kill();
    }
    wait_until("the answer is stale", || {
        let topics = raftlookupd(&port, &["topics"]).expect(0);
        assert_eq!(topics.out, "orders\n");
        topics
            .err
            .starts_with("stale: there is no leader with a quorum")
    });
    raftlookupd(&port, &["topic", "create", "mails"]).expect(4);
    wait_until("status says so", || {
        raftlookupd(&port, &["status"]).code == Some(4)
    });
}

#[test]
fn members_with_a_quorum_are_preferred() {
    let faulty = Faulty::start(&[]);
    let members = &faulty.cluster.members;
    let alone = faulty.cluster.leader();
    let other = (alone + 1) % 3;
    faulty.links.around(alone, Link::Cut, Link::Cut);
    let only = [members[alone].http];
    wait_until("it has no quorum", || {
        let topics = raftlookupd(&only, &["topics"]).expect(0);
        topics.err.starts_with("stale: ")
    });
    let both = [members[alone].http, members[other].http];
    wait_until("the others have one", || {
        raftlookupd(&both, &["topic", "create", "orders"]).code == Some(0)
    });
    let topics = raftlookupd(&both, &["topics"]).expect(0);
    assert_eq!((&*topics.out, &*topics.err), ("orders\n", ""));
    raftlookupd(&both, &["lookup", "orders"]).expect(0);
    raftlookupd(&only, &["lookup", "orders"]).expect(5);
    // One member is missing, but there is a quorum.
    let status = raftlookupd(&both, &["status"]).expect(1);
    assert!(status.out.contains("registry: 1 topic,"), "{status:?}");
}

#[test]
fn an_ipv6_nsqd_is_printed_with_brackets_and_accepted_with_or_without_them() {
    let cluster = Cluster::start(1, &[]);
    let member = &cluster.members[0];
    let mut nsqd = member.nsqd("fd00::7");
    nsqd.registered("orders", "billing");
    let prints = |args: &[&str]| raftlookupd(&[member.http], args).expect(0).out;
    for args in [&["nsqds"][..], &["nodes"], &["lookup", "orders"]] {
        assert!(prints(args).contains("[fd00::7]:4150"), "{args:?}");
    }
    for address in ["[fd00::7]:4150", "fd00::7:4150", "[fd00::7]:4151"] {
        assert!(prints(&["explain", "orders", address]).contains(" is listed"));
        assert!(prints(&["events", "--producer", address]).contains("fd00::7"));
    }
    prints(&["tombstone", "orders", "[fd00::7]:4150"]);
    assert_eq!(member.lookup("orders"), Some(vec![]));
}
