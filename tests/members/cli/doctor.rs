//! Tests `raftlookupd doctor` with nsqds that announce correct and incorrect addresses.

use std::net::TcpListener;

use crate::support::cli::{CommandOutput, run_cli};
use crate::support::cluster::Cluster;
use crate::support::imitated_nsqd::ImitatedNsqd;
use crate::support::member::Member;
use crate::support::nsq_programs::{NsqProcess, find_program};
use crate::support::nsqd::FakeNsqd;
use crate::support::{assert_contains, free_port, http, mock_http, wait_for, wait_until};

/// Announces an nsqd at 127.0.0.1 to these members.
fn announce(members: &[Member], tcp_port: u16, http_port: u16) -> Vec<FakeNsqd> {
    let sessions = members.iter().map(|member| {
        let mut nsqd = FakeNsqd::announce(member.tcp_port, tcp_port, http_port);
        nsqd.register_with_retry("orders", "billing");
        member.wait_until_committed();
        nsqd
    });
    sessions.collect()
}

/// Starts a server that responds like an nsqd without queues. Returns its port.
fn serve_info(tcp_port: u16, lookupd_ports: &[u16]) -> u16 {
    let lookupds = lookupd_ports.iter().map(|port| format!("127.0.0.1:{port}"));
    let lookupds = serde_json::Value::from_iter(lookupds).to_string();
    let info =
        format!(r#"{{"version":"1.3.0","broadcast_address":"127.0.0.1","tcp_port":{tcp_port}}}"#);
    mock_http::serve(move |_, target| match target {
        "/info" => (200, info.clone()),
        "/config/nsqlookupd_tcp_addresses" => (200, lookupds.clone()),
        _ if target.starts_with("/stats") => (200, r#"{"topics":[]}"#.into()),
        _ => (200, "null".into()),
    })
}

fn finding_kinds(output: &CommandOutput) -> Vec<String> {
    let found = output.json()["findings"].as_array().unwrap().clone();
    let kinds = found.iter().map(|found| found["kind"].as_str().unwrap());
    kinds.map(String::from).collect()
}

/// Runs `doctor`, which must find something, and returns the kinds of its findings.
#[track_caller]
fn diagnose(ports: &[u16]) -> Vec<String> {
    finding_kinds(&run_cli(ports, &["doctor", "--output=json"]).expect_code(1))
}

#[test]
fn doctor_dials_the_addresses_that_nsqds_announce() {
    let mut cluster = Cluster::start(3, &[]);
    let ports = cluster.http_ports();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let tcp_port = listener.local_addr().unwrap().port();
    let http_port = serve_info(tcp_port, &cluster.tcp_ports());

    let right = announce(&cluster.members, tcp_port, http_port);
    let output = wait_for("the new cluster is healthy", || {
        Some(run_cli(&ports, &["doctor", "orders"]))
            .filter(|output| output.stdout.starts_with("nothing is wrong"))
    });
    assert_eq!(output.stdout, "nothing is wrong: 3 members and 1 nsqd\n");
    let last_line =
        "checked only 1 of 3 members, because the others are missing from --endpoints\n";
    run_cli(&ports[..1], &["doctor"]).expect_stderr(1, last_line);

    let twin = announce(&cluster.members, tcp_port, http_port);
    assert_eq!(diagnose(&ports), ["one-address"]);
    drop(twin);
    wait_until("the twin is gone", || {
        finding_kinds(&run_cli(&ports, &["doctor", "--output=json"])).is_empty()
    });

    // Another nsqd has taken over the HTTP port, and nothing listens on the TCP port.
    let other = announce(&cluster.members[..1], free_port(), http_port);
    assert_eq!(diagnose(&ports), ["unreachable"]);
    drop(other);

    let mistaken = TcpListener::bind("127.0.0.1:0").unwrap();
    let mistaken_port = mistaken.local_addr().unwrap().port();
    let other = announce(&cluster.members, mistaken_port, http_port);
    assert!(diagnose(&ports).contains(&"another-nsqd".into()));
    drop((right, other));

    cluster.members[2].kill();
    assert!(diagnose(&ports).contains(&"member-silent".into()));
    run_cli(&[free_port()], &["doctor"]).expect_code(3);
}

#[test]
fn all_commands_see_a_second_nsqd_with_the_same_address_at_any_member() {
    let cluster = Cluster::start(2, &[]);
    let (ports, [first, second]) = (cluster.http_ports(), [0, 1].map(|n| &cluster.members[n]));
    let nsqd = ImitatedNsqd::start(first, &["orders/billing"]);
    let assert_shared = || {
        assert!(diagnose(&ports).contains(&"one-address".into()));
        for command in ["queues", "channel create orders audit --on-nsqds"] {
            run_cli(&ports, &Vec::from_iter(command.split(' ')))
                .expect_stderr(1, "another nsqd seems to announce the same address");
        }
    };
    // A balancer would send the two nsqds to different members.
    let _twin = nsqd.start_twin(second, &["orders/billing"]);
    assert_shared();
    // A command that cannot ask the second member waits for the registry, which keeps both sessions.
    first.cli("queues").expect_stderr(1, "the same address");
    // With a second lookupd, both sessions may be those of one nsqd.
    let lookupd = format!("127.0.0.1:{}", second.tcp_port);
    nsqd.state().lookupds.push(lookupd);
    run_cli(&ports, &["queues"]).expect_code(0);
    // Only the second endpoint knows of this session.
    let _twin = nsqd.start_twin(second, &["orders/billing"]);
    assert_shared();
}

#[test]
fn an_nsqd_that_a_balancer_moves_from_a_dead_member_is_not_taken_for_two() {
    let mut cluster = Cluster::start_with_leader_first(3, &[]);
    let nsqd = ImitatedNsqd::start(&cluster.members[2], &["orders/billing"]);
    cluster.members[2].kill();
    let member = &cluster.members[0];
    nsqd.reconnect(member);
    // All commands must begin before the dead member is recorded as away.
    std::thread::scope(|scope| {
        for command in ["queues", "channel create orders billing --on-nsqds"] {
            scope.spawn(move || member.cli(command).expect_code(0));
        }
        let report = member.cli("doctor").stdout;
        assert!(
            report.contains("error: ") && !report.contains("same address"),
            "{report}"
        );
    });
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: 127.0.0.2")]
fn one_endpoint_is_enough_to_see_that_an_nsqd_uses_a_balancer() {
    let findings = |has_balancer: bool| {
        let mut cluster = Cluster::prepare(2, &[]);
        if has_balancer {
            // Both members then announce 127.0.0.1 with this port.
            let port = cluster.members[0].tcp_port;
            cluster.members[1].add_flag(&format!("--tcp-address=127.0.0.2:{port}"));
        }
        cluster.start_and_wait();
        let member = &cluster.members[0];
        wait_until("the other member has reported its address", || {
            member.get_with_retry("/cluster/members").json()["members"][1]["tcp_address"]
                .is_string()
        });
        let _nsqd = ImitatedNsqd::start(member, &["orders/billing"]);
        let output = run_cli(&[member.http_port], &["doctor", "--output=json"]).expect_code(1);
        finding_kinds(&output)
    };
    assert_eq!(findings(false), ["members-unasked", "one-member"]);
    assert_eq!(findings(true), ["members-unasked"]);
}

#[test]
fn each_member_knows_the_http_addresses_of_all() {
    let cluster = Cluster::start(2, &[]);
    for member in &cluster.members {
        wait_until("both addresses are known", || {
            let body = member.get_with_retry("/cluster/members").body;
            let field = |port| format!(r#""http_address":"127.0.0.1:{port}""#);
            let mut ports = cluster.http_ports().into_iter();
            ports.all(|port| body.contains(&field(port)))
        });
    }
}

#[test]
fn a_member_that_requires_a_token_is_not_unreachable() {
    let port = mock_http::serve(|_, _| (401, r#"{"message":"UNAUTHORIZED"}"#.into()));
    run_cli(&[port, free_port()], &["doctor"]).expect_stderr(1, "--token-file");
}

#[test]
fn doctor_checks_the_broadcast_address_of_members() {
    // The member listens only on 127.0.0.1.
    let cluster = Cluster::start(1, &["--broadcast-address=127.0.0.2"]);
    let member = &cluster.members[0];
    let output = run_cli(&[member.http_port], &["doctor", "--output=json"]).expect_code(1);
    assert_eq!(finding_kinds(&output), ["member-address"], "{output:?}");
    assert_contains(&output.stdout, &format!("127.0.0.2:{}", member.http_port));
}

#[test]
fn a_real_nsqd_behind_a_port_mapping_is_healthy_until_it_is_tombstoned() {
    let Some(program) = find_program("nsqd") else {
        return;
    };
    let cluster = Cluster::start(1, &[]);
    let member = &cluster.members[0];
    let directory = tempfile::tempdir().unwrap();
    let mapping = TcpListener::bind("127.0.0.1:0").unwrap();
    let flags = [
        format!("--data-path={}", directory.path().display()),
        format!("--lookupd-tcp-address=127.0.0.1:{}", member.tcp_port),
        format!(
            "--broadcast-tcp-port={}",
            mapping.local_addr().unwrap().port()
        ),
    ];
    let nsqd = NsqProcess::start(&program, flags);
    nsqd.create_channel("orders", "billing");
    member.wait_until_lists("orders", &["127.0.0.1"]);
    run_cli(&[member.http_port], &["doctor", "orders"]).expect_code(0);

    let address = format!("127.0.0.1:{}", nsqd.http_port);
    run_cli(&[member.http_port], &["tombstone", "orders", &address]).expect_code(0);
    assert_eq!(diagnose(&[member.http_port]), ["tombstoned"]);
}

#[test]
fn a_declared_channel_is_reported_while_it_is_deleted() {
    let cluster = Cluster::start(1, &[]);
    let ports = cluster.http_ports();
    let change = |verb| run_cli(&ports, &["channel", verb, "orders", "audit"]).expect_code(0);
    change("create");
    change("pin");
    change("delete");
    // A pin does not say that the name should exist.
    run_cli(&ports, &["doctor"]).expect_code(0);

    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("shop.toml");
    std::fs::write(&file, "set = 'shop'\n[topics]\norders = ['audit']\n").unwrap();
    let apply = || run_cli(&ports, &["apply", file.to_str().unwrap()]).expect_code(0);
    apply();
    change("delete");
    assert_eq!(diagnose(&ports), ["declared-missing"]);
    run_cli(&ports, &["doctor"]).expect_stdout(1, "raftlookupd apply FILE");
    let other_topic = run_cli(&ports, &["doctor", "mails", "--output=json"]);
    assert_eq!(finding_kinds(&other_topic), ["no-such-topic"]);
    apply();
    run_cli(&ports, &["doctor"]).expect_code(0);
}

#[test]
fn a_cluster_that_refuses_its_only_nsqd_gets_no_all_clear() {
    let member = Member::start_single(&[]);
    assert!(!member.cli("doctor").stderr.contains("refused"));
    let mut nsqd = FakeNsqd::connect(member.tcp_port).unwrap();
    assert_contains(&nsqd.identify("").unwrap(), "E_BAD_BODY");
    let output = member.cli("doctor").expect_code(0);
    assert!(output.stdout.starts_with("no nsqd is registered"));
    assert_contains(&output.stderr, "has refused 1 connection ");
}

#[test]
fn the_text_is_a_summary_that_begins_with_the_worst_and_the_json_is_complete() {
    let member = Member::start_single(&[]);
    let names = Vec::from_iter((0..50).map(|number| format!("t{number}/work")));
    let nsqd = ImitatedNsqd::start(&member, &Vec::from_iter(names.iter().map(String::as_str)));
    for number in 0..50 {
        nsqd.state().channel(&format!("t{number}"), "work").depth = number + 1;
    }
    let failing = [(); 6].map(|()| ImitatedNsqd::start(&member, &["mails/send"]));
    for nsqd in &failing {
        nsqd.intercept(|path, _| (path == "/stats").then(|| (500, String::new())));
    }
    let ports = [member.http_port, free_port()];

    let output = run_cli(&ports, &["doctor"]).expect_code(1);
    let silent = format!("error: http://127.0.0.1:{}: ", ports[1]);
    assert!(output.stdout.starts_with(&silent), "{output:?}");
    assert_contains(&output.stdout, "warning (50 times): t49/work: ");
    assert_contains(&output.stdout, "--output=json");
    assert_eq!(output.stdout.matches("(no-consumer)").count(), 1);
    assert_contains(&output.stdout, "warning (6 times): ");
    let lines = output.stdout.lines().count() + output.stderr.lines().count();
    assert!(lines <= 15, "{output:?}");

    let output = run_cli(&ports, &["doctor", "--output=json"]).expect_code(1);
    assert_eq!(output.json()["warnings"].as_array().unwrap().len(), 56);
    assert_eq!(output.stdout.matches("cannot check its queues").count(), 6);
}

#[test]
fn an_nsqd_that_sends_no_pings_is_named_although_lookups_hide_it() {
    let member = Member::start_single(&["--inactive-producer-timeout=1s"]);
    let nsqd = ImitatedNsqd::start(&member, &["orders/billing"]);
    member.wait_until_lists("orders", &[]);
    let warning = format!("{}: is hidden from consumers", nsqd.address);
    member
        .cli("doctor")
        .expect_stdout(0, &warning)
        .expect_stdout(0, "and found warnings");
    member.cli("doctor orders").expect_stdout(1, &warning);
    assert!(!member.cli("doctor mails").stdout.contains(&warning));
}

#[test]
fn the_requests_to_members_do_not_grow_with_the_healthy_topics() {
    let member = Member::start_single(&[]);
    let names = Vec::from_iter((0..30).map(|number| format!("t{number}/work")));
    let _nsqd = ImitatedNsqd::start(&member, &Vec::from_iter(names.iter().map(String::as_str)));
    let file = member.data_path.with_file_name("topics.toml");
    let topics = names.concat().replace("/work", " = ['work']\n");
    std::fs::write(&file, format!("set = 'shop'\n[topics]\n{topics}")).unwrap();
    let apply = format!("apply {} --on-nsqds", file.display());
    member.cli(&apply).expect_code(0);
    let (port, (sender, requests)) = (member.http_port, std::sync::mpsc::channel());
    let proxy = mock_http::Server::start(move |method, target, _| {
        sender.send(target.to_string()).unwrap();
        let response = http::request_with_long_timeout(port, method, target).unwrap();
        (response.status, response.body)
    });
    for command in ["doctor", "queues", &apply] {
        run_cli(&[proxy.port], &Vec::from_iter(command.split(' '))).expect_code(0);
        let requests = Vec::from_iter(requests.try_iter());
        assert!(requests.len() < names.len(), "{command}: {requests:?}");
    }
}
