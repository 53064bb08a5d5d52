//! Tests the log's format, wording and level, and that a blocked or closed log does not stop a member.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use serde_json::Value;
use socket2::SockRef;

use crate::support::certificates::CertificateAuthority;
use crate::support::cluster::Cluster;
use crate::support::http;
use crate::support::member::Member;
use crate::support::nsqd::nsqd_http_port;
use crate::support::{free_port, wait_until};

/// Covers startup, elections, protocol errors and shutdown.
#[test]
fn with_log_format_json_every_line_is_an_object() {
    let mut cluster = Cluster::start(3, &["--log-format=json", "--log-level=debug"]);
    let _nsqd = cluster.members[0].register_nsqd("h1", "orders", "billing");
    let port = cluster.members[0].tcp_port;
    send_invalid_bytes(port, b"  V1ESC\x1b[2J\xc2\x9b\x07 \"quoted\\ \xff\n");
    send_invalid_bytes(port, b"GET / HTTP/1.1\r\n\r\n");
    send_invalid_bytes(port, b"  V2IDENTIFY\n");
    // Unwritten lines are lost with the process.
    cluster.members[0].wait_for_log("point publishers at an nsqd");
    cluster.members[0].wait_for_log("E_INVALID");
    cluster.members[0].wait_for_log("HTTP request on the TCP port");

    let leader = cluster.leader();
    cluster.members[leader].kill();
    let others = (leader + 1) % 3;
    wait_until("another leader", || {
        let known = cluster.members[others].status_field("leader");
        known.is_u64() && known != (leader as u64 + 1)
    });
    cluster.members[leader].start();
    cluster.wait_ready();
    for member in &mut cluster.members {
        assert_eq!(member.terminate(), Some(0));
    }

    for member in &cluster.members {
        let log = member.log();
        let lines: Vec<Value> = log.lines().map(parse_json_line).collect();
        let with = |key: &str| lines.iter().any(|line| !line[key].is_null());
        assert!(with("uri") && with("status") && with("term"), "{log}");
    }
    let log = cluster.members[0].log();
    let entry = log
        .lines()
        .map(parse_json_line)
        .find(|line| !line["remote"].is_null() && line["level"] == "error")
        .expect("a line about the bad command");
    let error = entry["error"].as_str().unwrap();
    assert!(
        error.starts_with("E_INVALID invalid command ESC\u{1b}[2J\u{9b}\u{7}"),
        "{entry}"
    );
}

/// Alerts and dashboards of nsqlookupd users may match these lines.
#[test]
fn shared_log_lines_have_nsqlookupds_wording() {
    let mut cluster = Cluster::start(1, &["--log-level=debug"]);
    let member = &mut cluster.members[0];
    let nsqd = member.register_nsqd("h1", "orders", "billing");
    send_invalid_bytes(member.tcp_port, b"  V1BOGUS\n");
    member.get("/lookup?topic=unknown");
    drop(nsqd);
    member.expect_log_count("exiting ioloop", 2);
    let log = member.log();
    let port = |line: &str| {
        let (_, port) = line.split_once("127.0.0.1:").unwrap();
        let end = port
            .find(|c: char| !c.is_ascii_digit())
            .unwrap_or(port.len());
        format!("127.0.0.1:{}", &port[..end])
    };
    let http_port = nsqd_http_port();
    for expected in [
        "INFO: TCP: new client(ADDR)",
        &format!("INFO: CLIENT(ADDR): IDENTIFY Address:h1 TCP:4150 HTTP:{http_port} Version:1.3.0"),
        "DEBUG: DB: client(ADDR) REGISTER category:channel key:orders subkey:billing",
        "INFO: PROTOCOL(V1): [ADDR] exiting ioloop",
        "ERROR: [ADDR] - E_INVALID invalid command BOGUS",
    ] {
        let is_expected = |line: &str| {
            line.contains("127.0.0.1:")
                && line.ends_with(&format!(" {}", expected.replace("ADDR", &port(line))))
        };
        assert!(log.lines().any(is_expected), "{expected} in\n{log}");
    }
    let request_line = log.lines().find_map(|line| {
        let (_, rest) = line.split_once(" INFO: 404 GET /lookup?topic=unknown (")?;
        rest.rsplit_once(") ")
    });
    let (remote, elapsed) = request_line.unwrap_or_else(|| panic!("{log}"));
    assert!(remote.starts_with("127.0.0.1:"), "{remote}");
    let unit = elapsed.trim_start_matches(|c: char| c.is_ascii_digit() || c == '.');
    assert!(
        unit != elapsed && ["µs", "ms", "s"].contains(&unit),
        "{elapsed}"
    );
}

fn parse_json_line(line: &str) -> Value {
    assert!(!line.contains(char::is_control), "{line:?}");
    let object: Value = serde_json::from_str(line).unwrap_or_else(|_| panic!("{line:?}"));
    let text = |key: &str| {
        let text = object[key].as_str();
        text.unwrap_or_else(|| panic!("no {key} in {line}"))
    };
    assert!(text("time").ends_with('Z'), "{line}");
    assert!(
        chrono::DateTime::parse_from_rfc3339(text("time")).is_ok(),
        "{line}"
    );
    let levels = ["debug", "info", "warning", "error"];
    assert!(levels.contains(&text("level")), "{line}");
    assert!(!text("message").is_empty(), "{line}");
    object
}

/// Sends invalid bytes, to which the member responds with an error before it closes the connection.
fn send_invalid_bytes(port: u16, bytes: &[u8]) {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    stream.write_all(bytes).unwrap();
    let mut response = Vec::new();
    let _ = stream.read_to_end(&mut response);
    assert!(!response.is_empty());
}

#[test]
fn the_level_is_changed_over_http_as_in_nsqd() {
    let mut cluster = Cluster::start(1, &[]);
    let member = &mut cluster.members[0];
    assert_eq!(log_level(member), "2");
    // Polled frequently, so logged at debug.
    member.get("/metrics?before");
    let response = put_log_level(member, "debug");
    assert_eq!((response.status, response.body.as_str()), (200, "1"));
    assert_eq!(
        response.header("Content-Type"),
        Some("application/json; charset=utf-8")
    );
    assert_eq!(log_level(member), "1");
    member.get("/metrics?details");

    assert_eq!(put_log_level(member, "FATAL").body, "5");
    member.get("/metrics?silence");
    member.get("/topics?silence");
    assert_eq!(put_log_level(member, "Warn").body, "3");

    assert_eq!(member.terminate(), Some(0));
    let log = member.log();
    for (text, expected) in [
        ("/metrics?before", 0),
        ("/metrics?details", 1),
        ("silence", 0),
        (
            "log level changed until the next start from=info to=debug",
            1,
        ),
        ("from=debug to=fatal", 1),
        ("from=fatal to=warn", 1),
    ] {
        let lines = log.lines().filter(|line| line.contains(text)).count();
        assert_eq!(lines, expected, "{text} in\n{log}");
    }

    member.start_and_wait();
    assert_eq!(log_level(member), "2");
}

#[test]
fn invalid_levels_change_nothing() {
    let cluster = Cluster::start(1, &[]);
    let member = &cluster.members[0];
    for (body, status) in [
        ("loud", 400),
        ("\"debug\"", 400),
        (" debug", 400),
        ("debug\n", 400),
        ("1", 400),
        ("d\u{e9}bug", 400),
        ("", 413),
        ("debugdebugdebugdebug", 413),
        (&"debug".repeat(100_000), 413),
    ] {
        let response = put_log_level(member, body);
        assert_eq!(response.status, status, "{body:.40}");
        assert_eq!(response.json()["message"], "INVALID_VALUE", "{body:.40}");
    }
    let response = member.post("/config/log_level").unwrap();
    assert_eq!(response.status, 405);
    assert_eq!(response.header("Allow"), Some("GET, OPTIONS, PUT"));
    assert_eq!(log_level(member), "2");
}

fn log_level(member: &Member) -> String {
    member.get("/config/log_level").unwrap().body
}

fn put_log_level(member: &Member, body: &str) -> http::Response {
    http::request_with_body(member.http_port, "PUT", "/config/log_level", body).unwrap()
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: /dev/full")]
fn a_closed_log_does_not_stop_a_member() {
    let dir = tempfile::tempdir().unwrap();
    for prelude in ["exec 2>&-", "exec 2>/dev/full"] {
        let mut member = Member::new("a", dir.path());
        member.shell_prelude = prelude.into();
        member.start_and_wait();
        member.register_nsqd("h1", "orders", "");
        assert_eq!(member.terminate(), Some(0), "{prelude}");
    }
}

/// Two members are left. The follower still hears from its leader, which has no quorum.
#[test]
fn every_member_logs_the_beginning_and_the_end_of_an_outage() {
    let mut cluster = Cluster::start_with_leader_first(4, &[]);
    let (survivors, others) = cluster.members.split_at_mut(2);
    let counts = |text| [0, 1].map(|index| survivors[index].log().matches(text).count());
    // A slow start can count as an outage, too.
    let (lost, regained) = ("WARNING: quorum lost", "the outage is over duration=");
    wait_until("there is no outage", || counts(lost) == counts(regained));
    let one_more = counts(lost).map(|count| count + 1);
    let have_logged = |text| std::iter::zip(counts(text), one_more).all(|(now, min)| now >= min);

    others.iter_mut().for_each(Member::kill);
    wait_until("the beginning is logged", || have_logged(lost));
    others[0].start();
    wait_until("the end is logged", || have_logged(regained));
}

#[test]
fn a_request_is_logged_with_the_status_that_the_client_receives() {
    let cluster = Cluster::start(1, &[]);
    let member = &cluster.members[0];
    let request = b"GET / HTTP/1.1\r\nHost: a\r\nAccept: text/html\r\n\r\n";
    let mut browser = TcpStream::connect(("127.0.0.1", member.http_port)).unwrap();
    browser.write_all(request).unwrap();
    member.wait_for_log("302 GET / ");
}

#[test]
fn an_unread_log_does_not_block_a_member() {
    let mut cluster = Cluster::start(1, &[]);
    let member = &mut cluster.members[0];
    assert_eq!(member.terminate(), Some(0));
    // The shell holds both ends of the pipe.
    let pipe = member.data_path.with_extension("pipe");
    member.shell_prelude = format!("mkfifo {0}; exec 9<>{0} 2>&9", pipe.display());
    member.start_and_wait();
    // Each request logs a line, and a pipe holds 64 KiB.
    for _ in 0..1000 {
        member.get("/lookup?topic=unknown").unwrap();
    }
    member.register_nsqd("h1", "orders", "");
    assert_eq!(member.metric("nsqlookup_log_lines_lost_total"), 0);
    assert_eq!(member.terminate(), Some(0));
}

#[test]
fn health_checks_log_nothing_and_failed_handshakes_log_little() {
    let directory = tempfile::tempdir().unwrap();
    let identity = CertificateAuthority::new(directory.path(), "ca").issue("member");
    let https_port = free_port();
    let mut cluster = Cluster::prepare(1, &[&format!("--https-address=127.0.0.1:{https_port}")]);
    cluster.members[0].args.extend(identity.client_tls_flags());
    cluster.start_and_wait();
    let member = &cluster.members[0];
    for port in [
        member.tcp_port,
        member.http_port,
        member.peer_port,
        https_port,
    ] {
        // Some balancers end their checks with a reset.
        for linger in [None, Some(Duration::ZERO)] {
            let check = TcpStream::connect(("127.0.0.1", port)).unwrap();
            SockRef::from(&check).set_linger(linger).unwrap();
        }
    }
    let refusals = [
        (https_port, "refused an HTTPS client"),
        (member.tcp_port, "ended before its first command"),
    ];
    for (port, line) in refusals {
        for _ in 0..20 {
            let mut client = TcpStream::connect(("127.0.0.1", port)).unwrap();
            client
                .write_all(b"\x16\x03\x01\x00\x04\xff\x00\x00\x00")
                .unwrap();
            let _ = client.read_to_end(&mut Vec::new());
        }
        member.expect_log_count(line, 1);
    }
    let log = member.log();
    assert_eq!(log.matches("remote=").count(), refusals.len(), "{log}");
    assert!(
        !log.contains("new client") && !log.contains("exiting ioloop"),
        "{log}"
    );
}

#[test]
fn sighup_asks_for_a_restart_after_a_change_of_the_configuration_file() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let member = Member::start_single(&[&format!("--config={}", file.path().display())]);
    std::fs::write(&file, "auth_file = 'auth.toml'").unwrap();
    member.signal("HUP");
    member.wait_for_log(&format!("check-config --config={}", file.path().display()));
    member.wait_for_log("if it passes, restart the member to apply auth_file");
    member.create_topic("orders");
}

#[test]
fn a_port_for_clients_in_the_initial_cluster_is_named_and_does_not_flood_the_log() {
    let other = Member::start_single(&[]);
    let mut member = Member::single(&[]);
    let (own, tcp, http) = (
        member.initial_cluster_entry(),
        other.tcp_port,
        other.http_port,
    );
    member.add_flag(&format!("--peer-address={}", member.peer_address()));
    member.add_flag(&format!(
        "--initial-cluster={own},x=127.0.0.1:{tcp},y=127.0.0.1:{http}"
    ));
    member.start();
    for clients in ["nsqds", "HTTP"] {
        member.wait_for_log(&format!("it responds like the port for {clients}"));
    }
    for _ in 0..10 {
        send_invalid_bytes(tcp, b"RLKP");
        send_invalid_bytes(tcp, b"\x16\x03\x01\x00");
    }
    // The log keeps its order, so this line follows all that the attempts have caused.
    send_invalid_bytes(tcp, b"  V1BOGUS\n");
    other.wait_for_log("E_INVALID");
    for line in [
        "a member has connected to the port for nsqds",
        "E_BAD_PROTOCOL",
        "new client",
    ] {
        other.expect_log_count(line, 1);
    }
}

#[test]
fn a_member_that_returns_at_another_address_causes_no_error() {
    let mut cluster = Cluster::start(3, &[]);
    cluster.wait_until_all_have_met();
    let moved = &mut cluster.members[0];
    assert_eq!(moved.terminate(), Some(0));
    // The others still have its old address, as if from a DNS cache.
    moved.peer_port = free_port();
    moved.start();
    moved.wait_for_log("WARNING: a peer refuses connections from this member");
    cluster.wait_ready();
    for member in &cluster.members {
        let log = member.log();
        // A starved machine can raise a true alarm.
        assert!(
            !log.lines()
                .any(|line| line.contains("ERROR") && !line.contains("alarm")),
            "{log}"
        );
    }
}
