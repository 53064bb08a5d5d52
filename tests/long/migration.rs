//! Tests `raftlookupd import` and `raftlookupd diff`.

use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::access_control::new_token;
use crate::support::cluster::Cluster;
use crate::support::member::Member;
use crate::support::nsq_programs::{NsqProcess, find_program};
use crate::support::{free_port, http, mock_http, wait_until};

/// The result of a command.
struct SortedOutput {
    code: Option<i32>,
    /// Standard output, sorted, because an import prints items in the order of completion.
    lines: Vec<String>,
    stderr: String,
}

fn run(args: &[&str]) -> SortedOutput {
    let output = Command::new(env!("CARGO_BIN_EXE_raftlookupd"))
        .args(args)
        .stdin(Stdio::null())
        .output()
        .unwrap();
    let stdout = String::from_utf8(output.stdout).unwrap();
    let mut lines: Vec<String> = stdout.lines().map(ToString::to_string).collect();
    lines.sort();
    SortedOutput {
        code: output.status.code(),
        lines,
        stderr: String::from_utf8(output.stderr).unwrap(),
    }
}

fn url(port: u16) -> String {
    format!("http://127.0.0.1:{port}")
}

/// Starts a cluster of one with long-lived tombstones.
fn start_single_member(name: &str, dir: &Path) -> Member {
    let mut member = Member::new(name, dir);
    member.args.push("--tombstone-lifetime=1h".into());
    member.start();
    member.wait_ready();
    member
}

fn post(member: &Member, target: &str) {
    assert_eq!(member.post(target).unwrap().status, 200, "{target}");
}

#[test]
fn an_import_creates_missing_items_and_can_be_repeated() {
    let dir = tempfile::tempdir().unwrap();
    let [old, new] = ["old", "new"].map(|name| start_single_member(name, dir.path()));
    let (from, to) = (url(old.http_port), url(new.http_port));
    let mut both = [old.connect_nsqd("both"), new.connect_nsqd("both")];
    both.iter_mut()
        .for_each(|nsqd| nsqd.register_with_retry("orders", "billing"));
    let mut only_old = old.connect_nsqd("gone");
    only_old.register_with_retry("orders", "audit");
    only_old.register_with_retry("live#ephemeral", "");
    post(&old, "/channel/create?topic=archive&channel=reader");
    post(&old, "/topic/tombstone?topic=orders&node=both:4151");
    post(&old, "/topic/tombstone?topic=orders&node=gone:4151");
    post(&new, "/topic/create?topic=fresh");

    let diff = || run(&["diff", "--from", &from, "--to", &to]);
    let before = diff();
    assert_eq!(before.code, Some(1), "{}", before.stderr);
    let only_at_source = |what: &str| format!("only at {from}: {what}");
    let remain = [
        only_at_source("producer live#ephemeral gone:4150"),
        only_at_source("producer orders gone:4150"),
        "only here: topic fresh".into(),
    ];
    let mut expected = vec![
        only_at_source("channel archive/reader"),
        only_at_source("channel orders/audit"),
        only_at_source("tombstone orders both:4150"),
        only_at_source("topic archive"),
    ];
    expected.extend(remain.clone());
    expected.sort();
    assert_eq!(before.lines, expected);

    let steps = [
        "+ channel archive/reader",
        "+ channel orders/audit",
        "+ tombstone orders both:4150",
        "+ topic archive",
    ];
    let remarks = [
        "already there: topics 1, channels 1, tombstones 0",
        "skipped #ephemeral names: 1 (such names are removed with their last nsqd)",
        "skipped tombstones: 1 (import again after their nsqds have registered with the cluster)",
    ];
    let dry_run = run(&["import", "-from", &from, "-to", &to, "-dry-run"]);
    let title = "to be imported: topics 1, channels 2, tombstones 1";
    let expected = [&steps[..], &remarks, &[title]].concat();
    assert_eq!(dry_run.lines, expected, "{}", dry_run.stderr);
    assert_eq!(dry_run.code, Some(0));
    assert_eq!(diff().lines, before.lines, "a dry run changes nothing");

    let import = || run(&["import", &format!("--from={from}"), &format!("--to={to}")]);
    let first = import();
    let title = "imported: topics 1, channels 2, tombstones 1";
    let mut expected = [&steps[..], &[title], &remarks].concat();
    expected.sort_unstable();
    assert_eq!(first.lines, expected, "{}", first.stderr);
    assert_eq!((first.code, first.stderr.as_str()), (Some(0), ""));
    assert_eq!(new.lookup("orders"), Some(vec![]), "the tombstone hides it");

    let again = import();
    let expected = [
        "already there: topics 2, channels 3, tombstones 1",
        "imported: topics 0, channels 0, tombstones 0",
        remarks[1],
        remarks[2],
    ];
    assert_eq!(
        (again.code, &again.lines[..]),
        (Some(0), &expected.map(String::from)[..])
    );
    assert_eq!(diff().lines, {
        let mut remain = remain.to_vec();
        remain.sort();
        remain
    });

    only_old.disconnect();
    post(&new, "/topic/delete?topic=fresh");
    let after = diff();
    assert_eq!((after.code, after.lines), (Some(0), vec![]));
    assert!(
        after
            .stderr
            .contains("no differences: topics 2, channels 3"),
        "{}",
        after.stderr
    );
}

#[test]
fn several_nsqlookupds_are_combined_and_any_member_works() {
    let dir = tempfile::tempdir().unwrap();
    let [one, two] = ["one", "two"].map(|name| start_single_member(name, dir.path()));
    post(&one, "/channel/create?topic=t&channel=x");
    post(&two, "/channel/create?topic=t&channel=y");
    let mut cluster = Cluster::start(3, &[]);
    cluster.members[0].kill();
    let from = format!("{},{}", url(one.http_port), url(two.http_port));
    let to: Vec<String> = cluster
        .members
        .iter()
        .map(|member| url(member.http_port))
        .collect();
    let to = to.join(",");

    let before = run(&["diff", "--from", &from, "--to", &to]);
    let mut expected = [
        format!("only at {}: channel t/x", url(one.http_port)),
        format!("only at {}: channel t/y", url(two.http_port)),
        format!("only at {from}: topic t"),
    ];
    expected.sort();
    assert_eq!(before.lines, expected, "{}", before.stderr);
    let import = run(&["import", "--from", &from, "--to", &to]);
    assert_eq!(import.code, Some(0), "{}", import.stderr);
    let after = run(&["diff", "--from", &from, "--to", &to]);
    assert_eq!((after.code, after.lines), (Some(0), vec![]));
}

#[test]
fn a_source_that_requires_a_token_gets_its_own() {
    let dir = tempfile::tempdir().unwrap();
    let [auth_file, token_file] = ["auth.toml", "token"].map(|name| dir.path().join(name));
    std::fs::write(&auth_file, "anonymous = []\n").unwrap();
    std::fs::write(&token_file, new_token(&auth_file, "reader", "read")).unwrap();
    let mut old = Member::new("old", dir.path());
    old.args
        .push(format!("--auth-file={}", auth_file.display()));
    old.start();
    let new = start_single_member("new", dir.path());
    wait_until("the source is ready", || {
        old.get("/readyz")
            .is_some_and(|response| response.status == 200)
    });
    let (from, to) = (url(old.http_port), url(new.http_port));
    let token_file = token_file.to_str().unwrap();
    let import = |flag| run(&["import", "--from", &from, "--to", &to, flag, token_file]);

    let refused = import("--token-file");
    assert_eq!(refused.code, Some(1), "{}", refused.stderr);
    let advice = "provide a token with --from-token-file\n";
    assert!(refused.stderr.ends_with(advice), "{}", refused.stderr);
    let accepted = import("--from-token-file");
    assert_eq!(accepted.code, Some(0), "{}", accepted.stderr);

    let listed = run(&[
        "topics",
        "--declared",
        "--from",
        &from,
        "--token-file",
        token_file,
    ]);
    assert_eq!(listed.code, Some(1), "{}", listed.stderr);
    assert!(listed.stderr.contains("--endpoints"), "{}", listed.stderr);
}

#[test]
fn importing_from_a_member_without_a_quorum_requires_the_stale_flag() {
    let dir = tempfile::tempdir().unwrap();
    let new = start_single_member("new", dir.path());
    let mut old = Cluster::start(3, &[]);
    post(&old.members[0], "/channel/create?topic=t&channel=x");
    old.assert_same_registry();
    old.members[1].kill();
    old.members[2].kill();
    let (from, to) = (url(old.members[0].http_port), url(new.http_port));

    let refused = run(&["import", "--from", &from, "--to", &to]);
    assert_eq!((refused.code, refused.lines), (Some(1), vec![]));
    let advice = "this member has no quorum, so its responses may be stale; \
                  use --stale to accept them\n";
    assert!(refused.stderr.ends_with(advice), "{}", refused.stderr);
    assert_eq!(refused.stderr.lines().count(), 1, "{}", refused.stderr);

    let taken = run(&["import", "--from", &from, "--to", &to, "--stale"]);
    assert_eq!(taken.code, Some(0), "{}", taken.stderr);
    assert!(taken.stderr.starts_with("stale: "), "{}", taken.stderr);
    assert_eq!(taken.stderr.lines().count(), 1, "{}", taken.stderr);
    assert_eq!(taken.lines[..2], ["+ channel t/x", "+ topic t"]);
    let diff = run(&["diff", "--from", &from, "--to", &to, "--stale"]);
    assert_eq!((diff.code, diff.lines), (Some(0), vec![]));
}

#[test]
fn errors_are_one_line_and_an_exit_status() {
    let dir = tempfile::tempdir().unwrap();
    let member = start_single_member("there", dir.path());
    let running = url(member.http_port);
    let dead = url(free_port());
    for (args, code, text) in [
        (["import", &running, &dead], 1, format!("{dead}: ")),
        (["import", &dead, &running], 1, format!("{dead}: ")),
        (["diff", &running, &dead], 2, format!("{dead}: ")),
        (
            ["import", "ftp://x:1", &dead],
            2,
            "must be http://host:port".into(),
        ),
        (
            ["diff", "nonsense", &dead],
            2,
            "'nonsense' for '--from".into(),
        ),
        (["diff", &dead, &dead], 2, format!("both name {dead}")),
    ] {
        let [command, from, to] = args;
        let output = run(&[command, "--from", from, "--to", to]);
        assert_eq!(output.code, Some(code), "{args:?}: {}", output.stderr);
        assert!(output.stderr.contains(&text), "{args:?}: {}", output.stderr);
        assert_eq!(output.lines, [""; 0], "{args:?}");
        let advice = "(see --help)";
        let lines = output.stderr.lines().filter(|line| *line != advice);
        assert_eq!(lines.count(), 1, "{args:?}: {}", output.stderr);
    }
}

/// Scripts an nsqlookupd that has one topic `t` with these channels, as JSON.
fn mock_lookupd_response(target: &str, channels: &str) -> (u16, String) {
    let body = match target.split('?').next().unwrap() {
        "/topics" => r#"{"topics":["t"]}"#.into(),
        "/nodes" => r#"{"producers":[]}"#.into(),
        "/channels" => format!(r#"{{"channels":{channels}}}"#),
        "/ping" => "OK".into(),
        _ => String::new(),
    };
    (200, body)
}

#[test]
fn an_invalid_response_from_a_source_changes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let new = start_single_member("new", dir.path());
    for (status, body, text) in [
        (
            200,
            "<html>".to_string(),
            "/channels is not a valid lookupd response: expected value",
        ),
        (
            200,
            format!(r#"{{"channels":"{}"}}"#, "long".repeat(1000)),
            "/channels is not a valid lookupd response: invalid type: string \"longlong",
        ),
        (
            200,
            " ".repeat(9 << 20),
            "responded with 200 OK and a body of more than 8388608 bytes",
        ),
        (301, String::new(), "responded with 301"),
        (500, r#"{"message":"IN\nPIECES"}"#.into(), "PIECES"),
    ] {
        let source = mock_http::serve(move |_, target| match target {
            channels if channels.starts_with("/channels?") => (status, body.clone()),
            target => mock_lookupd_response(target, "[]"),
        });
        let output = run(&[
            "import",
            "--from",
            &url(source),
            "--to",
            &url(new.http_port),
        ]);
        let expected = format!("raftlookupd: {}: ", url(source));
        assert!(output.stderr.contains(&expected), "{}", output.stderr);
        assert!(output.stderr.contains(text), "{text}: {}", output.stderr);
        assert_eq!(output.stderr.lines().count(), 1, "{}", output.stderr);
        assert!(output.stderr.len() < 500, "{}", output.stderr);
        assert_eq!((output.code, output.lines), (Some(1), vec![]));
    }
    assert_eq!(new.get("/topics").unwrap().body, r#"{"topics":[]}"#);
}

#[test]
fn invalid_names_are_skipped() {
    let dir = tempfile::tempdir().unwrap();
    let new = start_single_member("new", dir.path());
    let source = mock_http::serve(|_, target| match target {
        topics if topics.starts_with("/topics") => (200, r#"{"topics":["*","t","a b"]}"#.into()),
        target => mock_lookupd_response(target, r#"["x","\u001b[31m","x&y=1"]"#),
    });
    let args = ["--from", &url(source), "--to", &url(new.http_port)];
    let output = run(&[&["import"], &args[..]].concat());
    assert_eq!(output.code, Some(0), "{}", output.stderr);
    assert_eq!(output.lines[..2], ["+ channel t/x", "+ topic t"]);
    let text = r#"skipped 4 invalid names, such as "*", "a b", "\u{1b}[31m", "x&y=1""#;
    assert!(output.stderr.contains(text), "{}", output.stderr);
    assert_eq!(run(&[&["diff"], &args[..]].concat()).code, Some(0));
}

#[test]
fn an_unavailable_cluster_is_retried() {
    let source = mock_http::serve(|_, target| mock_lookupd_response(target, r#"["x"]"#));
    let attempts = AtomicUsize::new(0);
    let target = mock_http::serve(move |method, target| match (method, target) {
        ("POST", _) => match attempts.fetch_add(1, Ordering::SeqCst) {
            0 => (503, r#"{"message":"NO_QUORUM"}"#.into()),
            1 => (504, r#"{"message":"OUTCOME_UNKNOWN"}"#.into()),
            _ => (200, String::new()),
        },
        (_, topics) if topics.starts_with("/topics") => (200, r#"{"topics":[]}"#.into()),
        (_, target) => mock_lookupd_response(target, "[]"),
    });
    let output = run(&["import", "--from", &url(source), "--to", &url(target)]);
    assert_eq!((output.code, output.stderr.as_str()), (Some(0), ""));
    assert!(
        output
            .lines
            .contains(&"imported: topics 1, channels 1, tombstones 0".into()),
        "{:?}",
        output.lines
    );
}

#[test]
fn a_failed_import_reports_what_was_created() {
    let source = mock_http::serve(|_, target| mock_lookupd_response(target, r#"["x"]"#));
    let target = mock_http::serve(|_, target| match target {
        create if create.starts_with("/channel/create") => (400, r#"{"message":"NO"}"#.into()),
        topics if topics.starts_with("/topics") => (200, r#"{"topics":[]}"#.into()),
        target => mock_lookupd_response(target, "[]"),
    });
    let output = run(&["import", "--from", &url(source), "--to", &url(target)]);
    assert_eq!(output.code, Some(1));
    let expected = "raftlookupd: cannot create channel t/x: NO\n";
    assert_eq!(output.stderr, expected);
    assert_eq!(
        output.lines,
        [
            "+ topic t",
            "already there: topics 0, channels 0, tombstones 0",
            "imported: topics 1, channels 0, tombstones 0",
            "not done: 1 of 2",
        ]
    );
}

/// Follows docs/migration.md step by step.
#[test]
fn the_documented_migration_works_with_a_real_nsqlookupd() {
    let (Some(nsqd), Some(nsqlookupd)) = (find_program("nsqd"), find_program("nsqlookupd")) else {
        return;
    };
    let long_tombstones = || ["--tombstone-lifetime=1h".to_string()];
    let old = NsqProcess::start(&nsqlookupd, long_tombstones());
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let nsqds: Vec<NsqProcess> = dirs
        .iter()
        .map(|dir| NsqProcess::nsqd(&nsqd, dir.path(), &[old.tcp_port]))
        .collect();
    nsqds
        .iter()
        .for_each(|nsqd| nsqd.create_channel("orders", "billing"));
    nsqds[0].post("/topic/create?topic=live%23ephemeral");
    // Only the old nsqlookupd remembers these.
    old.post("/channel/create?topic=orders&channel=audit");
    old.post("/channel/create?topic=archive&channel=reader");
    let cluster = Cluster::start(3, &["--tombstone-lifetime=1h"]);
    let from = url(old.http_port);
    let members: Vec<String> = cluster
        .members
        .iter()
        .map(|member| url(member.http_port))
        .collect();
    let to = members.join(",");
    let diff = || run(&["diff", "--from", &from, "--to", &to]);
    let set_lookupds = |ports: &[u16]| {
        let addresses: Vec<String> = ports
            .iter()
            .map(|port| format!("127.0.0.1:{port}"))
            .collect();
        for nsqd in &nsqds {
            let list = serde_json::to_string(&addresses).unwrap();
            let response = http::request_with_body(
                nsqd.http_port,
                "PUT",
                "/config/nsqlookupd_tcp_addresses",
                &list,
            );
            assert_eq!(response.unwrap().body, list);
        }
    };

    let new: Vec<u16> = cluster
        .members
        .iter()
        .map(|member| member.tcp_port)
        .collect();
    set_lookupds(&[&[old.tcp_port], &new[..]].concat());
    wait_until("every nsqd registers with both", || {
        let output = diff();
        assert_eq!(output.code, Some(1), "{}", output.stderr);
        !output.lines.iter().any(|line| line.contains(": producer "))
    });
    old.post(&format!(
        "/topic/tombstone?topic=orders&node=127.0.0.1:{}",
        nsqds[1].http_port
    ));
    let missing = [
        "channel archive/reader".to_string(),
        "channel orders/audit".into(),
        format!("tombstone orders 127.0.0.1:{}", nsqds[1].tcp_port),
        "topic archive".into(),
    ];
    assert_eq!(
        diff().lines,
        missing
            .clone()
            .map(|what| format!("only at {from}: {what}"))
    );

    let import = run(&["import", "--from", &from, "--to", &to]);
    assert_eq!(import.code, Some(0), "{}", import.stderr);
    assert_eq!(import.lines[..4], missing.map(|what| format!("+ {what}")));
    assert_eq!((diff().code, diff().lines), (Some(0), vec![]));
    for member in &cluster.members {
        assert_eq!(member.lookup("orders").map(|hosts| hosts.len()), Some(1));
        let channels = member.get("/channels?topic=orders").unwrap().body;
        assert_eq!(channels, r#"{"channels":["audit","billing"]}"#);
    }

    // Remove the old nsqlookupd. The cluster keeps everything.
    set_lookupds(&new);
    wait_until("no nsqd is registered at the old one", || {
        let nodes = http::request(old.http_port, "GET", "/nodes").unwrap();
        nodes.body == r#"{"producers":[]}"#
    });
    assert_eq!(
        cluster.members[1].lookup("orders").map(|hosts| hosts.len()),
        Some(1)
    );

    // Roll back to an empty nsqlookupd.
    drop(old);
    let old = NsqProcess::start(&nsqlookupd, long_tombstones());
    set_lookupds(&[&[old.tcp_port], &new[..]].concat());
    let back = ["--from", &members[0], "--to", &url(old.http_port)];
    wait_until("all is there", || {
        let import = run(&[&["import"], &back[..]].concat());
        assert_eq!(import.code, Some(0), "{}", import.stderr);
        run(&[&["diff"], &back[..]].concat()).code == Some(0)
    });
}
