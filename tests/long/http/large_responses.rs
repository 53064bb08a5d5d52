//! Tests that large responses delay neither other requests nor writes, and that their memory is freed.

use std::collections::BTreeSet;
use std::io::{BufReader, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::time::Duration;

use crate::support::cluster::Cluster;
use crate::support::http::read_response;
use crate::support::member::Member;
use crate::support::nsqd::{FakeNsqd, tombstone_target};
use crate::support::timing::assert_best_within;
use crate::support::{WAIT_TIMEOUT, http, wait_for, wait_until};
use socket2::{Domain, Socket, Type};

const TOPIC_COUNT: usize = 20_000;

/// Enough to make a lookup a large response.
const CHANNEL_COUNT: usize = 600;

/// Number of clients that request large responses at the same time.
const READER_COUNT: usize = 40;

/// The limit for a small response, after which nsqd would give up.
const MAX_RESPONSE_TIME: Duration = Duration::from_secs(1);

/// More than the size of a response to /nodes. The last such response stays in the cache.
const MAX_CACHED_LIST_BYTES: u64 = 2 * 1024 * 1024;

/// The minimum, so that unread data stays at the member.
const RECEIVE_BUFFER_BYTES: usize = 4096;

/// The fake nsqd sends no PINGs, and a starved machine can need more than the default five minutes for these tests.
fn start_member() -> Cluster {
    Cluster::start(1, &["--inactive-producer-timeout=1h"])
}

/// Registers topics with a channel each, pipelined. Retries while a busy machine has no quorum.
fn register_topics(member: &Member) -> FakeNsqd {
    let mut nsqd = member.connect_nsqd("large");
    let line = |number| format!("REGISTER a_topic_with_some_name_{number} channel");
    let mut remaining: Vec<String> = (0..TOPIC_COUNT).map(line).collect();
    while !remaining.is_empty() {
        remaining = nsqd.pipeline_in_windows(&remaining, 200);
    }
    // The names of a session are committed in order.
    wait_for_commit(
        member,
        &format!("a_topic_with_some_name_{}", TOPIC_COUNT - 1),
    );
    nsqd
}

/// Waits until a new topic is committed. `Member::wait_until_committed` would request a large response.
fn wait_for_commit(member: &Member, topic: &str) {
    member.get_with_retry(&format!("/lookup?topic={topic}&consistency=linearizable"));
}

/// Sends a request. [`read_response`] reads the response, if it is read at all.
fn send_request(member: &Member, path: &str) -> TcpStream {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
    socket.set_recv_buffer_size(RECEIVE_BUFFER_BYTES).unwrap();
    let address = SocketAddr::from(([127, 0, 0, 1], member.http_port));
    socket.connect(&address.into()).unwrap();
    let mut stream = TcpStream::from(socket);
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    let request = format!("GET {path} HTTP/1.1\r\nHost: test\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).unwrap();
    stream
}

fn buffered_bytes(member: &Member) -> u64 {
    member.metric("nsqlookup_http_long_answer_bytes")
}

fn assert_complete(path: &str, json: &serde_json::Value) {
    match path {
        "/nodes" => {
            let nodes = json["producers"].as_array().unwrap();
            assert_eq!(nodes.len(), 1);
            for list in ["topics", "tombstones"] {
                let list = nodes[0][list].as_array().unwrap();
                assert!(list.len() >= TOPIC_COUNT, "{}", list.len());
            }
        }
        "/debug" => {
            let entries = json.as_object().unwrap().len();
            assert!(entries > 2 * TOPIC_COUNT, "{entries}");
        }
        _ => panic!("{path}"),
    }
}

#[test]
fn slow_readers_do_not_delay_others() {
    let cluster = start_member();
    let member = &cluster.members[0];
    let mut nsqd = register_topics(member);
    let term = member.status_field("term");
    let path = |number: usize| ["/debug", "/nodes"][number % 2];
    // On a busy machine, only the first request gets the build permit in time.
    let mut readers = vec![send_request(member, path(0))];
    wait_until("a long answer is being built", || {
        buffered_bytes(member) > 0
    });
    readers.extend((1..READER_COUNT).map(|number| send_request(member, path(number))));
    for round in 0..50 {
        assert_best_within(MAX_RESPONSE_TIME, || {
            let started = std::time::Instant::now();
            let get = |target: &str| member.get(target).unwrap();
            assert_eq!(get("/ping").body, "OK");
            let found = get("/lookup?topic=a_topic_with_some_name_7");
            assert_eq!(found.json()["channels"][0], "channel");
            assert_eq!(found.json()["producers"][0]["hostname"], "large");
            let channels = get("/channels?topic=a_topic_with_some_name_8");
            assert_eq!(channels.body, r#"{"channels":["channel"]}"#);
            let topic = format!("new{round}");
            nsqd.register_with_retry(&topic, "");
            wait_for_commit(member, &topic);
            started.elapsed()
        });
    }
    assert_eq!(member.status().unwrap()["term"], term);

    // Every other pair of readers disconnects without reading anything. The remaining readers get a complete response,
    // are asked to retry, or were disconnected because other responses needed their memory.
    let mut numbers = 0..READER_COUNT;
    readers.retain(|_| numbers.next().unwrap() % 4 < 2);
    let (mut served, mut disconnected) = (BTreeSet::new(), 0);
    for (number, reader) in readers.into_iter().enumerate() {
        let Some(response) = read_response(&mut BufReader::new(reader)) else {
            disconnected += 1;
            continue;
        };
        if response.status == 503 {
            assert_eq!(response.body, r#"{"message":"BUSY"}"#);
            assert_eq!(response.header("Retry-After"), Some("1"));
            continue;
        }
        assert_eq!(response.status, 200, "{}", response.head);
        assert_complete(path(number), &response.json());
        served.insert(path(number));
    }
    // The first reader is only disconnected if many later ones have got the same response, which is too large for the
    // buffers of a socket.
    assert!(served.contains(path(0)), "{disconnected} were disconnected");
    wait_until("every disconnect is counted", || {
        member.metric("nsqlookup_http_clients_stalled_total") >= disconnected
    });
    wait_until("all memory but that of the last list is free", || {
        buffered_bytes(member) <= MAX_CACHED_LIST_BYTES
            && member.metric("nsqlookup_http_long_answers_building") == 0
    });
    let topics = wait_for("all topics", || {
        http::get_with_long_timeout(member.http_port, "/topics")
            .filter(|response| response.status == 200)
    });
    assert!(topics.json()["topics"].as_array().unwrap().len() >= TOPIC_COUNT);
}

#[test]
fn a_large_response_is_complete() {
    let cluster = start_member();
    let member = &cluster.members[0];
    let mut nsqd = register_topics(member);
    let get = |target: &str| http::get_with_long_timeout(member.http_port, target).unwrap();
    for path in ["/nodes", "/debug"] {
        let response = get(path);
        assert_eq!(response.status, 200);
        assert_complete(path, &response.json());
        // The client has closed its sending side, but still waits for the response.
        let half_closed = send_request(member, path);
        half_closed.shutdown(Shutdown::Write).unwrap();
        let same = read_response(&mut BufReader::new(half_closed)).unwrap();
        assert_eq!(same.status, 200, "{}", same.head);
        assert_eq!(same.bytes, response.bytes);
    }
    let stale = get("/topics?consistency=stale");
    assert!(stale.is_stale());
    let topics = &stale.json()["topics"];
    assert_eq!(topics.as_array().unwrap().len(), TOPIC_COUNT);

    // After a change, a listing is not served from the cache.
    nsqd.register_with_retry("a_new_topic", "");
    assert!(get("/topics").body.contains("a_new_topic"));
    let nodes = || get("/nodes").body;
    assert!(nodes().contains("a_new_topic") && !nodes().contains("true"));
    member.post_ok(&tombstone_target("a_new_topic", "large"));
    assert!(nodes().contains("true"));

    // Another request follows on the same connection.
    let mut stream = TcpStream::connect(("127.0.0.1", member.http_port)).unwrap();
    let request = b"GET /topics HTTP/1.1\r\nHost: test\r\n\r\nGET /ping HTTP/1.0\r\n\r\n";
    stream.write_all(request).unwrap();
    let mut all = Vec::new();
    stream.read_to_end(&mut all).unwrap();
    assert!(all.ends_with(b"OK"));
}

#[test]
fn a_large_lookup_is_cached_until_its_topic_changes() {
    let cluster = Cluster::start(1, &[]);
    let member = &cluster.members[0];
    let mut first = member.connect_nsqd("first");
    let line = |number| format!("REGISTER orders channel{number}");
    first.pipeline((0..CHANNEL_COUNT).map(line)).unwrap();
    member.wait_until_committed();
    let lookup = || member.get_with_retry("/lookup?topic=orders&consistency=linearizable");
    let before = lookup();
    let cached = member.metric("nsqlookup_http_cache_bytes");
    assert!(cached > before.bytes.len() as u64, "{cached}");

    let mut second = member.register_nsqd("second", "mails", "");
    assert_eq!(lookup().body, before.body);
    second.register_with_retry("orders", "");
    member.wait_until_committed();
    assert_eq!(lookup().json()["producers"][1]["hostname"], "second");
    member.post_ok(&tombstone_target("orders", "second"));
    assert_eq!(lookup().body, before.body);
    assert!(
        buffered_bytes(member) <= cached,
        "only the last one is kept"
    );
}
