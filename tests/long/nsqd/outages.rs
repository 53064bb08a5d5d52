//! Tests that consumers receive every message of a new nsqd, both in outages that nsqlookupd survives and in outages
//! that it does not. The nsqd receives 20 messages for a topic with two known channels, and both channels are consumed.
//!
//! Uses the real nsqd and nsq_tail if they are installed, and otherwise simulates them.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use crate::support::cluster::Cluster;
use crate::support::consumer::Consumer;
use crate::support::member::Member;
use crate::support::nsq_programs::{NsqProcess, find_program, lookupd_flags, publish};
use crate::support::wait_until;

const CHANNELS: [&str; 2] = ["archive", "billing"];
const MESSAGE_COUNT: usize = 20;

/// Makes a change, and waits until every member has applied it, which a linearizable read proves.
fn apply_everywhere(cluster: &Cluster, target: &str) {
    cluster.members[0].post_with_retry(target);
    cluster.wait_ready();
}

fn assert_all_messages_arrive_after(mode_flags: &[&str], outage: impl FnOnce(&mut [Member])) {
    let mut cluster = Cluster::start(3, mode_flags);
    for channel in CHANNELS {
        let target = format!("/channel/create?topic=orders&channel={channel}");
        apply_everywhere(&cluster, &target);
    }
    // A member that restarts without a quorum applies only the entries that it has recorded as committed. It records
    // that lazily, but at the latest with the next entry.
    apply_everywhere(&cluster, "/topic/create?topic=later");
    outage(&mut cluster.members);
    let mut running = Vec::from_iter(&cluster.members);
    running.retain(|member| member.pid().is_some());
    for member in &running {
        wait_until("the member has loaded", || member.status().is_some());
    }
    match (find_program("nsqd"), find_program("nsq_tail")) {
        (Some(nsqd), Some(nsq_tail)) => {
            consume_with_nsq(&cluster, &running, &nsqd, &nsq_tail);
        }
        _ => consume_without_nsq(&running),
    }
}

fn consume_with_nsq(cluster: &Cluster, running: &[&Member], nsqd: &Path, nsq_tail: &Path) {
    let directory = tempfile::tempdir().unwrap();
    let nsqd = NsqProcess::nsqd(nsqd, directory.path(), &cluster.tcp_ports());
    wait_until("the nsqd has connected", || {
        running
            .iter()
            .all(|member| member.metric("nsqlookup_nsqd_sessions") == 1)
    });
    // nsqd can only query a lookupd for channels when it has finished connecting. It may register the first topic while
    // it connects, but not the second.
    for probe in ["first", "second"] {
        nsqd.post(&format!("/topic/create?topic={probe}"));
        for member in running {
            member.wait_until_lists(probe, &["127.0.0.1"]);
        }
    }
    for message in 0..MESSAGE_COUNT {
        publish(&nsqd, "orders", &message.to_string());
    }
    let consumers = CHANNELS.map(|channel| {
        let mut tail = Command::new(nsq_tail);
        tail.args(["--topic=orders", "--channel", channel]);
        tail.arg("--consumer-opt=lookupd_poll_interval,100ms");
        tail.args(lookupd_flags(&cluster.http_ports()));
        Consumer::start(&mut tail, directory.path().join(channel))
    });
    wait_until("all messages have arrived", || {
        consumers.iter().all(|consumer| {
            (0..MESSAGE_COUNT).all(|message| consumer.has_received(&message.to_string()))
        })
    });
}

/// An nsqd copies its first messages to the channels that its lookupds return, and consumers receive the messages if
/// they find the nsqd.
fn consume_without_nsq(running: &[&Member]) {
    let mut sessions: Vec<_> = running
        .iter()
        .map(|member| member.connect_nsqd("new"))
        .collect();
    let mut channels = BTreeSet::new();
    for member in running {
        let response = member.get("/channels?topic=orders").unwrap().json();
        channels
            .extend(serde_json::from_value::<Vec<String>>(response["channels"].clone()).unwrap());
    }
    assert!(channels.iter().eq(CHANNELS), "{channels:?}");
    for session in &mut sessions {
        for channel in &channels {
            session.register("orders", channel).unwrap();
        }
    }
    for member in running {
        member.wait_until_lists("orders", &["new"]);
    }
}

fn messages_arrive_if_one_of_three_members_is_down(mode_flags: &[&str]) {
    assert_all_messages_arrive_after(mode_flags, |members| members[0].kill());
}

fn messages_arrive_if_two_of_three_members_are_down(mode_flags: &[&str]) {
    assert_all_messages_arrive_after(mode_flags, |members| {
        members[..2].iter_mut().for_each(Member::kill);
    });
}

fn messages_arrive_after_all_members_have_restarted(mode_flags: &[&str]) {
    assert_all_messages_arrive_after(mode_flags, |members| {
        members.iter_mut().for_each(Member::kill);
        members.iter_mut().for_each(Member::start);
    });
}

fn messages_arrive_if_all_members_lost_power_and_one_returns(mode_flags: &[&str]) {
    assert_all_messages_arrive_after(mode_flags, |members| {
        members.iter_mut().for_each(Member::kill);
        members[0].start();
    });
}

fn messages_arrive_if_all_disks_are_almost_full(mode_flags: &[&str]) {
    assert_all_messages_arrive_after(mode_flags, |members| {
        let free = members[0].status().unwrap()["disk_free_bytes"]
            .as_u64()
            .unwrap();
        for member in members {
            member.terminate();
            member.add_flag(&format!("--min-free-bytes={}", 2 * free));
            member.start();
        }
    });
}

test_in_both_modes!(
    messages_arrive_if_one_of_three_members_is_down,
    messages_arrive_if_two_of_three_members_are_down,
    messages_arrive_after_all_members_have_restarted,
    messages_arrive_if_all_members_lost_power_and_one_returns,
    messages_arrive_if_all_disks_are_almost_full
);
