//! Tests that NSQ's own consumers, if installed, find every nsqd through the surviving members.

use std::process::Command;

use crate::support::cluster::Cluster;
use crate::support::consumer::{Consumer, run_discovery_scenario};
use crate::support::nsq_programs::{NsqProcess, find_program, lookupd_flags, publish};

#[test]
fn consumers_find_old_and_new_nsqds_while_a_member_dies() {
    let (Some(nsqd), Some(nsq_tail)) = (find_program("nsqd"), find_program("nsq_tail")) else {
        return;
    };
    let Some(nsq_to_file) = find_program("nsq_to_file") else {
        return;
    };
    run_discovery_scenario(&nsqd, |env| {
        let lookups = lookupd_flags(&env.http_ports);
        let poll_flag = "--consumer-opt=lookupd_poll_interval,100ms";
        let mut tail = Command::new(nsq_tail);
        tail.args(["--topic=orders", poll_flag]).args(&lookups);
        let archive = env.dir.join("archive");
        let mut to_file = Command::new(nsq_to_file);
        to_file
            .args(["--topic=orders", "--channel=archive", poll_flag])
            .arg(format!("--output-dir={}", archive.display()))
            .arg("--sync-interval=100ms")
            .args(&lookups);
        vec![
            Consumer::start(&mut tail, env.dir.join("tail")),
            Consumer::start(&mut to_file, archive),
        ]
    });
}

#[test]
fn nsq_stat_finds_the_channel() {
    let (Some(nsqd), Some(nsq_stat)) = (find_program("nsqd"), find_program("nsq_stat")) else {
        return;
    };
    let cluster = Cluster::start(3, &[]);
    let dir = tempfile::tempdir().unwrap();
    let nsqd = NsqProcess::nsqd(&nsqd, dir.path(), &[cluster.members[0].tcp_port]);
    nsqd.create_channel("orders", "billing");
    for message in 0..7 {
        publish(&nsqd, "orders", &message.to_string());
    }
    cluster.members[2].wait_until_lists("orders", &["127.0.0.1"]);
    let stat = Command::new(&nsq_stat)
        .args(["--topic=orders", "--channel=billing"])
        .args(["--interval=100ms", "--count=1"])
        .args(lookupd_flags(&[cluster.members[2].http_port]))
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&stat.stdout);
    let row = text.lines().last().unwrap_or_default();
    assert!(row.split_whitespace().any(|word| word == "7"), "{text}");
}
