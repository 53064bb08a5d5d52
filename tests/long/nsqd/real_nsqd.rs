//! Tests the real nsqd and NSQ's own consumers, if they are on `PATH` or in `NSQ_BIN_DIR`.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::ops::Range;
use std::process::Command;

use crate::support::cluster::Cluster;
use crate::support::consumer::{Consumer, run_discovery_scenario};
use crate::support::member::Member;
use crate::support::nsq_programs::{NsqProcess, find_program, lookupd_flags, publish};
use crate::support::{http, wait_until};

const LOCALHOST: [&str; 1] = ["127.0.0.1"];

const IDENTIFY_MESSAGE: &str = ": IDENTIFY Address:";

#[test]
fn a_real_nsqd_stays_listed_while_its_member_is_killed_and_restarted() {
    let Some(program) = find_program("nsqd") else {
        return;
    };
    let mut cluster = Cluster::start(3, &[]);
    let dir = tempfile::tempdir().unwrap();
    let nsqd = NsqProcess::nsqd(&program, dir.path(), &[cluster.members[0].tcp_port]);
    nsqd.create_channel("orders", "billing");
    nsqd.post("/topic/create?topic=dropped");
    for member in &cluster.members {
        member.wait_until_lists("orders", &LOCALHOST);
        member.wait_until_lists("dropped", &LOCALHOST);
        wait_until("every member knows the channel", || {
            let channels = member.get("/channels?topic=orders");
            channels.is_some_and(|response| response.body == r#"{"channels":["billing"]}"#)
        });
    }
    cluster.members[0].wait_for_log(IDENTIFY_MESSAGE);
    cluster.members[0].kill();
    assert!(cluster.members[1].lists("orders", &LOCALHOST));
    nsqd.post("/topic/delete?topic=dropped");
    cluster.members[0].start_and_wait();
    // nsqd reconnects at one of its next two PINGs, and stays listed until then. The PING after its registrations shows
    // that they are complete.
    wait_until("nsqd has come back, without the topic", || {
        assert!(cluster.members[0].lists("orders", &LOCALHOST));
        assert!(cluster.members[2].lists("orders", &LOCALHOST));
        cluster.members[2].lists("dropped", &[])
    });
    cluster.members[0].expect_log_count(IDENTIFY_MESSAGE, 2);
    drop(nsqd);
    cluster.members[1].wait_until_lists("orders", &[]);
}

/// Publishes the first message of a new topic, and returns whether it reaches a channel that only
/// the lookupds know.
fn first_message_reaches_channel(nsqd: &NsqProcess, number: u32) -> bool {
    publish(nsqd, &format!("orders{number}"), "first");
    let stats = nsqd.topic_stats(&format!("orders{number}"));
    let channels = stats["channels"].as_array().unwrap();
    channels.iter().any(|channel| {
        channel["channel_name"] == "billing" && channel["message_count"].as_u64() == Some(1)
    })
}

fn create_channels(lookupd_http: u16) {
    // Several attempts, because it is not visible when nsqd has processed the response to IDENTIFY.
    for number in 0..100 {
        let target = format!("/channel/create?topic=orders{number}&channel=billing");
        let created = http::request(lookupd_http, "POST", &target).unwrap();
        assert_eq!(created.status, 200);
    }
}

#[test]
fn the_first_message_reaches_a_channel_that_only_the_registry_knows() {
    let Some(program) = find_program("nsqd") else {
        return;
    };
    let mut cluster = Cluster::start(3, &[]);
    create_channels(cluster.members[1].http_port);
    // Restart the whole cluster.
    cluster.kill_all();
    cluster.start_and_wait();
    let dir = tempfile::tempdir().unwrap();
    let ports = cluster.tcp_ports();
    let nsqd = NsqProcess::nsqd(&program, dir.path(), &ports);
    for member in &cluster.members {
        member.wait_for_log(IDENTIFY_MESSAGE);
    }
    let mut numbers = 0..100;
    wait_until("the first message is in the remembered channel", || {
        let number = numbers.next().expect("one of the topics gets its channel");
        first_message_reaches_channel(&nsqd, number)
    });
}

#[test]
fn the_first_message_misses_the_channel_after_nsqlookupd_restarts() {
    let (Some(nsqd), Some(nsqlookupd)) = (find_program("nsqd"), find_program("nsqlookupd")) else {
        return;
    };
    let lookupd = NsqProcess::start(&nsqlookupd, []);
    let ports = (lookupd.tcp_port, lookupd.http_port);
    create_channels(lookupd.http_port);
    drop(lookupd);
    let lookupd = NsqProcess::start_at(&nsqlookupd, ports, []);
    let dir = tempfile::tempdir().unwrap();
    let nsqd = NsqProcess::nsqd(&nsqd, dir.path(), &[lookupd.tcp_port]);
    wait_until("it is registered", || {
        let nodes = http::request(lookupd.http_port, "GET", "/nodes").unwrap();
        nodes.body.contains("127.0.0.1")
    });
    for number in 0..100 {
        assert!(!first_message_reaches_channel(&nsqd, number));
    }
}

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

#[test]
fn an_nsqd_that_is_retired_by_its_queues_loses_no_message() {
    let Some((program, tail)) = find_program("nsqd").zip(find_program("nsq_tail")) else {
        return;
    };
    let member = Member::start_single(&[]);
    let directory = tempfile::tempdir().unwrap();
    let nsqd = NsqProcess::nsqd(&program, directory.path(), &[member.tcp_port]);
    let channels = ["archive", "billing"];
    channels
        .iter()
        .for_each(|channel| nsqd.create_channel("orders", channel));
    member.wait_until_lists("orders", &LOCALHOST);
    let mut publisher = TcpStream::connect(("127.0.0.1", nsqd.tcp_port)).unwrap();
    publisher.write_all(b"  V2").unwrap();
    let message = |number: u32| format!("message-{number:04}");
    let mut send = |numbers: Range<u32>| {
        for body in numbers.map(message) {
            let length = (body.len() as u32).to_be_bytes();
            publisher
                .write_all(&[b"PUB orders\n", &length[..], body.as_bytes()].concat())
                .unwrap();
            publisher.read_exact(&mut [0; 10]).unwrap();
        }
    };
    let queues = || {
        let command = format!("queues --nsqd=127.0.0.1:{} --output=json", nsqd.tcp_port);
        let result = member.cli(&command).expect_code(0).json();
        ["messages", "publishers", "received"].map(|field| result[field].as_u64().unwrap())
    };
    send(0..500);
    wait_until("the messages wait in both channels", || {
        queues() == [1_000, 1, 500]
    });
    let consumers = channels.map(|channel| {
        let mut command = Command::new(&tail);
        command
            .args(["--topic=orders", &format!("--channel={channel}")])
            .args(lookupd_flags(&[member.http_port]));
        Consumer::start(&mut command, directory.path().join(channel))
    });
    // Empty queues alone would let the operator stop the nsqd here.
    wait_until("only the publisher is left", || queues() == [0, 1, 500]);
    send(500..600);
    drop(publisher);
    wait_until("the nsqd is drained", || queues() == [0, 0, 600]);
    drop(nsqd);
    for consumer in consumers {
        let missing =
            Vec::from_iter((0..600).filter(|number| !consumer.has_received(&message(*number))));
        assert_eq!(missing, [0; 0]);
    }
}
