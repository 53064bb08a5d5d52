//! Tests `raftlookupd nsqds update`, which configures running nsqds with new members. Needs a real nsqd.

use crate::support::cluster::Cluster;
use crate::support::member::Member;
use crate::support::operator::raftlookupd;
use crate::support::real::{Real, find};
use crate::support::{free_port, http, wait_until};

fn lookupds(nsqd: &Real) -> Vec<String> {
    let answer = http::request(nsqd.http, "GET", "/config/nsqlookupd_tcp_addresses");
    serde_json::from_str(&answer.unwrap().body).unwrap()
}

#[test]
fn running_nsqds_get_the_members_that_they_lack() {
    let Some(program) = find("nsqd") else { return };
    let cluster = Cluster::start(3, &[]);
    let ports: Vec<u16> = cluster.members.iter().map(|member| member.http).collect();
    let folder = tempfile::tempdir().unwrap();
    let gone = free_port();
    let nsqd = Real::nsqd(&program, folder.path(), &[cluster.members[0].tcp, gone]);
    nsqd.create_channel("orders", "billing");
    let shown = |words: &[&str]| {
        raftlookupd(&ports, &[&["nsqds"], words].concat())
            .expect(0)
            .out
    };
    let name = format!("127.0.0.1:{}", nsqd.tcp);
    wait_until("one member lists the nsqd", || {
        let listed = shown(&[]);
        listed.contains(&name) && listed.trim_end().ends_with("  a")
    });
    let before = lookupds(&nsqd);
    let planned = shown(&["update", "--replace"]);
    assert!(
        planned.contains(" + b (") && planned.contains(" + c ("),
        "{planned}"
    );
    assert!(
        planned.contains(&format!(" - 127.0.0.1:{gone}")),
        "{planned}"
    );
    assert_eq!(lookupds(&nsqd), before);

    shown(&["update", "--replace", "--yes"]);
    let list = lookupds(&nsqd);
    let tcp = cluster.members.iter().map(|member| member.tcp.to_string());
    for (address, port) in list.iter().zip(tcp) {
        assert!(address.ends_with(&port), "{list:?}");
    }
    assert_eq!(list.len(), 3, "{list:?}");
    assert!(shown(&[]).trim_end().ends_with("  a, b, c"));
    assert_eq!(shown(&["update", "--yes"]), "");

    shown(&["update", "--members=2", "--yes"]);
    assert_eq!(lookupds(&nsqd).len(), 2);
    raftlookupd(&ports, &["nsqds", "update", "nsqd9:4150"]).expect(5);
}

#[test]
fn an_entry_with_an_uncertain_target_is_kept() {
    let Some(program) = find("nsqd") else { return };
    let (cluster, old) = (Cluster::start(1, &[]), Cluster::start(1, &[]));
    let (member, old) = (&cluster.members[0], &old.members[0]);
    let directory = tempfile::tempdir().unwrap();
    let kept = [
        format!("0.0.0.0:{}", old.tcp),
        format!("127.0.0.1:{}", member.tcp),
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
    let nsqd = Real::start(&program, flags);
    nsqd.create_channel("orders", "billing");
    let is_listed = |at: &Member| at.lookup("orders").is_some_and(|hosts| hosts.len() == 1);
    wait_until("both list the nsqd", || is_listed(member) && is_listed(old));

    let words = ["nsqds", "update", "--replace", "--yes"];
    let done = raftlookupd(&[member.http], &words).expect(0);
    assert!(done.err.contains(&format!("keeps {}", kept[0])), "{done:?}");
    assert_eq!(lookupds(&nsqd), kept);
    assert!(is_listed(old));
}

#[test]
fn a_removal_names_the_nsqds_that_lose_their_only_member() {
    let cluster = Cluster::start(3, &[]);
    let mut sessions =
        [(2, "h1"), (2, "h2"), (0, "h2")].map(|(at, host)| cluster.members[at].nsqd(host));
    sessions
        .iter_mut()
        .for_each(|nsqd| nsqd.registered("orders", "billing"));
    let port = [cluster.members[0].http];
    let said = raftlookupd(&port, &["cluster", "remove", "c", "--force"])
        .expect(0)
        .err;
    assert!(said.contains("h1:4150 was connected only to c"), "{said}");
    assert!(!said.contains("h2:4150"), "{said}");
}
