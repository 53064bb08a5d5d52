//! Tests which inherited nsqds a starting member asks whether they have restarted.

use std::time::Duration;

use crate::support::cluster::Cluster;
use crate::support::imitated_nsqd::ImitatedNsqd;
use crate::support::member::Member;
use crate::support::{free_port, wait_until};

/// Starts an nsqd that always claims to have run for this long.
fn start_nsqd(member: &Member, uptime: Duration) -> ImitatedNsqd {
    let nsqd = ImitatedNsqd::start(member, &["orders/billing"]);
    nsqd.intercept(move |_, state| {
        let is_text = state.query.contains("format=text");
        is_text.then(|| (200, format!("uptime {}s\n", uptime.as_secs())))
    });
    nsqd
}

fn listed_addresses(member: &Member) -> Vec<String> {
    let lookup = member.get_with_retry("/lookup?topic=orders").json();
    let producers = lookup["producers"].as_array().unwrap().iter();
    producers
        .map(|it| format!("127.0.0.1:{}", it["tcp_port"]))
        .collect()
}

#[test]
fn only_an_nsqd_that_says_that_it_has_restarted_is_unlisted_until_it_connects() {
    let mut member = Member::start_single(&[]);
    let uptimes = [0, 3_600, 0].map(Duration::from_secs);
    let [restarted, running, silent] = uptimes.map(|it| start_nsqd(&member, it));
    silent.hang();
    // On a starved machine, a response can take longer than the member waits.
    wait_until("the first lookup omits the restarted nsqd", || {
        member.terminate();
        member.start_and_wait();
        let listed = listed_addresses(&member);
        for nsqd in [&running, &silent] {
            assert!(listed.contains(&nsqd.address), "{listed:?}");
        }
        !listed.contains(&restarted.address) && member.log().contains("they have restarted nsqds=1")
    });
    assert!(!restarted.was_changed());
    restarted.reconnect(&member);
    assert!(listed_addresses(&member).contains(&restarted.address));
}

#[test]
fn an_nsqd_that_was_upgraded_while_no_member_ran_is_unlisted_too() {
    let mut member = Member::start_single(&[]);
    let nsqd = ImitatedNsqd::start(&member, &["orders/billing"]);
    let port = nsqd.address.rsplit(':').next().unwrap();
    let info =
        format!(r#"{{"version":"1.4.0","broadcast_address":"127.0.0.1","tcp_port":{port}}}"#);
    nsqd.intercept(move |path, _| match path {
        "/info" => Some((200, info.clone())),
        "/stats" => Some((200, "uptime 0s\n".into())),
        _ => None,
    });
    wait_until("the first lookup omits the nsqd", || {
        member.terminate();
        member.start_and_wait();
        listed_addresses(&member).is_empty() && member.log().contains("an nsqd has restarted")
    });
}

#[test]
fn a_member_that_may_be_a_copy_asks_no_nsqd() {
    let mut member = Member::start_single(&[]);
    let nsqd = start_nsqd(&member, Duration::ZERO);
    member.terminate();
    nsqd.state().requests.clear();
    member.tcp_port = free_port();
    member.start_and_wait();
    assert_eq!(listed_addresses(&member), [""; 0]);
    assert_eq!(nsqd.state().requests, [""; 0]);
}

#[test]
fn a_rolling_restart_neither_asks_nor_unlists_an_nsqd_even_if_addresses_change() {
    let mut cluster = Cluster::start(3, &[]);
    let nsqd = start_nsqd(&cluster.members[0], Duration::ZERO);
    nsqd.add_lookupd(&cluster.members[1]);
    for index in 0..3 {
        cluster.wait_until_all_have_met();
        let member = &mut cluster.members[index];
        member.terminate();
        nsqd.state().requests.clear();
        if index > 0 {
            member.tcp_port = free_port();
        }
        member.start_and_wait();
        assert_eq!(nsqd.state().requests, [""; 0]);
        for member in &cluster.members {
            assert_eq!(listed_addresses(member), [nsqd.address.as_str()]);
        }
    }
}
