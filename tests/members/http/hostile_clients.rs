//! Tests that clients with very many connections, or with malformed input on any port, harm neither a member nor others.

use std::io::{BufReader, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};

use parking_lot::Mutex;
use socket2::{Domain, Socket, Type};

use crate::support::cluster::Cluster;
use crate::support::member::Member;
use crate::support::nsqd::FakeNsqd;
use crate::support::{WAIT_TIMEOUT, http, wait_for, wait_until};

/// The source address of floods. All other connections in these tests come from 127.0.0.1.
const FLOOD_SOURCE: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 9);

/// The floods take turns, because together they would exceed the 1,024 open files that most logins allow.
static FLOOD_TURN: Mutex<()> = Mutex::new(());

fn connect_from(address: Ipv4Addr, port: u16) -> TcpStream {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
    socket.bind(&SocketAddr::from((address, 0)).into()).unwrap();
    let member = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    socket.connect(&member.into()).unwrap();
    socket.into()
}

/// Returns how many connections were displaced or refused.
fn denied_connections(member: &Member, interface: &str) -> u64 {
    let page = wait_for("metrics", || member.get("/metrics"));
    let counts = ["displaced", "refused"].map(|how| {
        let labels = format!("interface=\"{interface}\",how=\"{how}\"");
        page.metric(&format!("nsqlookup_connections_denied_total{{{labels}}}"))
    });
    counts.into_iter().flatten().sum()
}

#[test]
#[cfg_attr(
    not(target_os = "linux"),
    ignore = "needs Linux: many loopback addresses"
)]
fn other_clients_are_served_during_a_flood_from_one_address() {
    let mut cluster = Cluster::prepare(3, &[]);
    for member in &mut cluster.members {
        member.shell_prelude = "ulimit -n 300".into();
        member.start();
    }
    cluster.wait_ready();
    let (flooded, other) = (cluster.leader(), (cluster.leader() + 1) % 3);
    let member = &cluster.members[flooded];
    let mut early = member.register_nsqd("early", "orders", "");
    let _turn = FLOOD_TURN.lock();
    let flood = [member.http_port, member.tcp_port, member.peer_port].map(|port| {
        let connections = (0..200).map(|_| connect_from(FLOOD_SOURCE, port));
        connections.collect::<Vec<TcpStream>>()
    });
    for interface in ["tcp", "peer"] {
        wait_until("the flood has arrived", || {
            denied_connections(member, interface) > 0
        });
    }

    let mut nsqds: Vec<_> = (0..20)
        .map(|number| member.connect_nsqd(&format!("h{number}")))
        .collect();
    for nsqd in &mut nsqds {
        nsqd.register_with_retry("orders", "billing");
        assert_eq!(member.get("/lookup?topic=orders").unwrap().status, 200);
    }
    member.wait_until_committed();
    assert_eq!(member.lookup("orders").unwrap().len(), 21);
    assert_eq!(early.command("PING").unwrap(), "OK");
    // Peers still reach the flooded member, also after a restart.
    cluster.members[other].restart_and_wait();
    assert_eq!(cluster.members[other].lookup("orders").unwrap().len(), 21);

    let member = &cluster.members[flooded];
    for port in ["TCP", "HTTP"] {
        member.expect_log_count(&format!("WARNING: {port}: connection limit reached"), 1);
    }
    let log = member.log();
    assert!(!log.contains("Too many open files"), "{log}");
    drop(flood);
}

#[test]
#[cfg_attr(
    not(target_os = "linux"),
    ignore = "needs Linux: many loopback addresses"
)]
fn other_clients_are_served_despite_idle_connections_from_many_addresses() {
    let mut member = Member::single(&[]);
    member.shell_prelude = "ulimit -n 300".into();
    member.start_and_wait();
    let mut early = member.register_nsqd("early", "orders", "");
    let addresses = (1..=250).map(|last| Ipv4Addr::new(127, 0, 1, last));
    let connect =
        |address| [member.http_port, member.tcp_port].map(|port| connect_from(address, port));
    let _turn = FLOOD_TURN.lock();
    let flood: Vec<_> = addresses.map(connect).collect();
    for number in 0..20 {
        // A client that already has a connection only displaces connections that have been idle for a while.
        let mut nsqd = wait_for("an nsqd is served", || {
            FakeNsqd::connect_and_identify(member.tcp_port, &format!("h{number}")).ok()
        });
        nsqd.register_with_retry("orders", "");
        assert_eq!(member.get("/lookup?topic=orders").unwrap().status, 200);
    }
    assert_eq!(early.command("PING").unwrap(), "OK");
    for interface in ["tcp", "http"] {
        assert!(denied_connections(&member, interface) > 0, "{interface}");
    }
    drop(flood);
}

#[test]
fn idle_connections_make_room_for_requests_but_a_watch_does_not() {
    let mut member = Member::single(&[]);
    member.shell_prelude = "ulimit -n 300".into();
    member.start_and_wait();
    let _nsqd = member.register_nsqd("h1", "orders", "");
    let limit = member.metric("nsqlookup_connections_limit{interface=\"http\"}");
    let request = |target: &str| {
        let mut stream = connect_from(Ipv4Addr::LOCALHOST, member.http_port);
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        stream
            .write_all(format!("GET {target} HTTP/1.1\r\nHost: member\r\n\r\n").as_bytes())
            .unwrap();
        stream
    };
    let read_until = |stream: &mut TcpStream, text: &str| {
        let mut received = Vec::new();
        while !received.ends_with(text.as_bytes()) {
            let mut byte = [0];
            stream.read_exact(&mut byte).unwrap();
            received.extend(byte);
        }
    };
    let _turn = FLOOD_TURN.lock();
    let mut watch = request("/watch?topic=orders");
    read_until(&mut watch, "h1");
    let mut consumers = Vec::from_iter((0..3 * limit).map(|_| request("/lookup?topic=orders")));
    for consumer in &mut consumers {
        read_until(consumer, "h1");
    }
    let _second = member.register_nsqd("h2", "orders", "");
    read_until(&mut watch, "h2");
    assert_eq!(denied_connections(&member, "http"), 0);
    member.expect_log_count("connection limit reached", 0);
}

#[test]
fn a_full_port_loses_no_request_that_has_begun_and_counts_what_it_closes() {
    let mut member = Member::single(&[]);
    member.shell_prelude = "ulimit -n 300".into();
    member.start_and_wait();
    let limit = member.metric("nsqlookup_connections_limit{interface=\"http\"}");
    let connect = || {
        let stream = connect_from(Ipv4Addr::LOCALHOST, member.http_port);
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        BufReader::new(stream)
    };
    let send = |stream: &mut BufReader<TcpStream>, text: &str| {
        stream.get_mut().write_all(text.as_bytes()).unwrap();
    };
    let is_kept_alive = |stream: &mut BufReader<TcpStream>| {
        http::read_response(stream).unwrap().header("connection") != Some("close")
    };
    let (request_line, rest) = ("GET /topics HTTP/1.1\r\n", "Host: member\r\n\r\n");
    let _turn = FLOOD_TURN.lock();
    // In one write with the first request, so that the member has the beginning of the second when it responds.
    let mut slow = connect();
    send(&mut slow, &[request_line, rest, request_line].concat());
    assert!(is_kept_alive(&mut slow));

    let mut kept = Vec::new();
    for _ in 0..2 * limit {
        let mut consumer = connect();
        send(&mut consumer, &[request_line, rest].concat());
        if is_kept_alive(&mut consumer) {
            kept.push(consumer);
        }
    }
    assert!(
        (limit / 2..=limit * 3 / 4).contains(&(kept.len() as u64)),
        "{} of {limit}",
        kept.len()
    );

    // Only a burst that exceeds the free slots closes idle connections.
    let _burst = Vec::from_iter((kept.len() as u64..limit + limit / 8).map(|_| connect()));
    let closed = "nsqlookup_connections_denied_total{interface=\"http\",how=\"idle\"}";
    wait_until("idle connections are closed", || {
        member.metric(closed) >= limit / 8
    });
    send(&mut slow, rest);
    assert_eq!(http::read_response(&mut slow).unwrap().status, 200);
}

#[test]
fn the_client_with_the_most_connections_is_refused_at_the_limit() {
    let mut member = Member::single(&[]);
    member.shell_prelude = "ulimit -n 80".into();
    member.start_and_wait();
    let limit = member.metric("nsqlookup_connections_limit{interface=\"tcp\"}");
    assert!((1..80).contains(&limit), "{limit}");
    let connect = || TcpStream::connect(("127.0.0.1", member.tcp_port)).unwrap();
    let _turn = FLOOD_TURN.lock();
    let connections: Vec<TcpStream> = (0..100).map(|_| connect()).collect();
    // No connection may remain in the backlog, where it would later compete with the nsqd.
    wait_until("all connections beyond the limit are denied", || {
        denied_connections(&member, "tcp") == 100 - limit
    });
    wait_until("all slots are taken", || {
        member.metric("nsqlookup_connections{interface=\"tcp\"}") == limit
    });
    assert_eq!(member.get("/topics").unwrap().status, 200);

    drop(connections);
    wait_until("the connections have ended", || {
        member.metric("nsqlookup_connections{interface=\"tcp\"}") == 0
    });
    let _nsqd = member.register_nsqd("h1", "orders", "");
    assert_eq!(member.lookup("orders").unwrap(), ["h1"]);
    member.expect_log_count("WARNING: TCP: connection limit reached", 1);
}

#[test]
fn garbage_on_any_port_does_no_harm() {
    let mut cluster = Cluster::start(1, &[]);
    let member = &cluster.members[0];
    let noise: Vec<u8> = (0..1_000_000u32)
        .map(|n| (n.wrapping_mul(2_654_435_761) >> 24) as u8)
        .collect();
    let endless_line = [b"  V1".as_slice(), &vec![b'a'; 4_000_000]].concat();
    let endless_header = [b"GET /".as_slice(), &vec![b'a'; 4_000_000]].concat();
    let forged_length = [b"  V1IDENTIFY\n".as_slice(), &u32::MAX.to_be_bytes()].concat();
    let huge_length = [b"  V1IDENTIFY\n".as_slice(), &i32::MAX.to_be_bytes()].concat();
    let binary_post = [
        b"POST /raft/vote HTTP/1.1\r\nHost: x\r\nContent-Length: 1000000\r\n\r\n".as_slice(),
        &noise,
    ]
    .concat();
    for port in [member.tcp_port, member.http_port, member.peer_port] {
        for bytes in [
            &noise,
            &endless_line,
            &endless_header,
            &forged_length,
            &huge_length,
            &binary_post,
        ] {
            let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
            stream
                .set_read_timeout(Some(std::time::Duration::from_secs(10)))
                .unwrap();
            // The member may close at any time.
            let _ = stream.write_all(bytes);
            let _ = stream.shutdown(std::net::Shutdown::Write);
            let mut response = Vec::new();
            let read = stream.read_to_end(&mut response);
            let timed_out = read.is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock);
            assert!(!timed_out, "neither an answer nor a close");
        }
    }
    let log = member.log();
    assert!(!log.contains("panicked"), "{log}");
    let _nsqd = member.register_nsqd("h1", "orders", "");
    assert!(cluster.members[0].is_running());
}

#[test]
fn a_connection_that_has_had_its_last_response_costs_its_client_no_other() {
    let member = Member::start_single(&["--max-connections-per-client=8"]);
    let connect = || TcpStream::connect(("127.0.0.1", member.http_port)).unwrap();
    let ping = |mut stream: &TcpStream, connection: &str| {
        let request = format!("GET /ping HTTP/1.1\r\nHost: a\r\nConnection: {connection}\r\n\r\n");
        stream.write_all(request.as_bytes()).unwrap();
        let (mut response, mut byte) = (Vec::new(), [0]);
        while !response.ends_with(b"\r\n\r\nOK") {
            stream.read_exact(&mut byte).unwrap();
            response.extend(byte);
        }
    };
    let pool = [(); 7].map(|()| connect());
    pool.iter().for_each(|stream| ping(stream, "keep-alive"));
    // These stay open, as if the member had not seen their close yet.
    let _closed = [(); 3].map(|()| {
        let stream = connect();
        ping(&stream, "close");
        stream
    });
    pool.iter().for_each(|stream| ping(stream, "keep-alive"));
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: 127.0.0.9")]
fn an_nsqd_outside_the_announce_allow_list_registers_nothing() {
    let member = Member::start_single(&["--announce-allow=127.0.0.1=h1"]);
    let _allowed = member.register_nsqd("h1", "orders", "");
    let body = br#"{"broadcast_address":"h1","hostname":"h1","tcp_port":1,"http_port":2,"version":"1.3.0"}"#;
    let length = u32::try_from(body.len()).unwrap().to_be_bytes();
    let mut stream = connect_from(FLOOD_SOURCE, member.tcp_port);
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    stream
        .write_all(&[&b"  V1IDENTIFY\n"[..], &length, body, b"REGISTER mails\n"].concat())
        .unwrap();
    stream.shutdown(std::net::Shutdown::Write).unwrap();

    let mut responses = Vec::new();
    stream.read_to_end(&mut responses).unwrap();
    assert!(
        responses.ends_with(b"is not allowed from here"),
        "{}",
        responses.escape_ascii()
    );
    assert_eq!(member.wait_for_topics(), ["orders"]);
}
