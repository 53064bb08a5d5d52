//! Tests `raftlookupd import` and `raftlookupd diff`.

use std::sync::atomic::{AtomicUsize, Ordering};

use tempfile::TempDir;

use crate::support::cli::{CommandOutput, new_token, program_command, run_command, run_program};
use crate::support::cluster::Cluster;
use crate::support::member::Member;
use crate::support::nsq_programs::{NsqProcess, find_program};
use crate::support::nsqd::tombstone_target;
use crate::support::{assert_contains, free_port, http, mock_http, wait_until};

/// Runs `import` or `diff` between these URLs.
fn run(command: &str, from: &str, to: &str, flags: &[&str]) -> CommandOutput {
    run_program(&[&[command, "--from", from, "--to", to], flags].concat())
}

/// Returns the lines of the standard output, sorted, because an import prints items in the order of completion.
fn sorted_lines(output: &CommandOutput) -> Vec<String> {
    let mut lines = Vec::from_iter(output.stdout.lines().map(String::from));
    lines.sort();
    lines
}

#[track_caller]
fn assert_no_differences(from: &str, to: &str) {
    assert_eq!(run("diff", from, to, &[]).expect_code(0).stdout, "");
}

fn urls(cluster: &Cluster) -> String {
    Vec::from_iter(cluster.http_ports().into_iter().map(url)).join(",")
}

fn url(port: u16) -> String {
    format!("http://127.0.0.1:{port}")
}

/// Starts a cluster of one with long-lived tombstones.
fn start_member() -> Member {
    Member::start_single(&["--tombstone-lifetime=1h"])
}

#[test]
fn an_import_creates_missing_items_and_can_be_repeated() {
    let [old, new] = [start_member(), start_member()];
    let (from, to) = (url(old.http_port), url(new.http_port));
    let _both = [&old, &new].map(|member| member.register_nsqd("both", "orders", "billing"));
    let mut only_old = old.register_nsqd("gone", "orders", "audit");
    only_old.register_with_retry("live#ephemeral", "");
    old.post_ok("/channel/create?topic=archive&channel=reader");
    old.post_ok(&tombstone_target("orders", "both"));
    old.post_ok(&tombstone_target("orders", "gone"));
    new.post_ok("/topic/create?topic=fresh");

    let diff = || sorted_lines(&run("diff", &from, &to, &[]).expect_code(1));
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
    assert_eq!(diff(), expected);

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
    let dry_run = run_program(&["import", "-from", &from, "-to", &to, "-dry-run"]).expect_code(0);
    let title = "to be imported: topics 1, channels 2, tombstones 1";
    let planned = [&steps[..], &remarks, &[title]].concat();
    assert_eq!(sorted_lines(&dry_run), planned);
    assert_eq!(diff(), expected, "a dry run changes nothing");

    let import = || run_program(&["import", &format!("--from={from}"), &format!("--to={to}")]);
    let first = import().expect_code(0);
    let title = "imported: topics 1, channels 2, tombstones 1";
    let mut expected = [&steps[..], &[title], &remarks].concat();
    expected.sort_unstable();
    assert_eq!(sorted_lines(&first), expected);
    assert!(first.stderr.contains("--on-nsqds"), "{first:?}");
    assert_eq!(new.lookup("orders"), Some(vec![]), "the tombstone hides it");

    let expected = [
        "already there: topics 2, channels 3, tombstones 1",
        "imported: topics 0, channels 0, tombstones 0",
        remarks[1],
        remarks[2],
    ];
    assert_eq!(sorted_lines(&import().expect_code(0)), expected);
    assert_eq!(diff(), remain);

    old.disconnect_nsqd(only_old);
    new.post_ok("/topic/delete?topic=fresh");
    let after = run("diff", &from, &to, &[]);
    let after = after.expect_stderr(0, "no differences: topics 2, channels 3");
    assert_eq!(after.stdout, "");
}

#[test]
fn several_nsqlookupds_are_combined_and_any_member_works() {
    let [one, two] = [start_member(), start_member()];
    one.post_ok("/channel/create?topic=t&channel=x");
    two.post_ok("/channel/create?topic=t&channel=y");
    let mut cluster = Cluster::start(3, &[]);
    cluster.members[0].kill();
    let from = format!("{},{}", url(one.http_port), url(two.http_port));
    let to = urls(&cluster);

    let before = run("diff", &from, &to, &[]);
    let mut expected = [
        format!("only at {}: channel t/x", url(one.http_port)),
        format!("only at {}: channel t/y", url(two.http_port)),
        format!("only at {from}: topic t"),
    ];
    expected.sort();
    assert_eq!(sorted_lines(&before), expected, "{}", before.stderr);
    run("import", &from, &to, &[]).expect_code(0);
    assert_no_differences(&from, &to);
}

#[test]
fn a_source_that_requires_a_token_gets_its_own() {
    let dir = tempfile::tempdir().unwrap();
    let [auth_file, token_file] = ["auth.toml", "token"].map(|name| dir.path().join(name));
    std::fs::write(&auth_file, "anonymous = []\n").unwrap();
    std::fs::write(&token_file, new_token(&auth_file, "reader", "read")).unwrap();
    let mut old = Member::new("old", dir.path());
    old.add_flag(&format!("--auth-file={}", auth_file.display()));
    old.start();
    let new = start_member();
    old.get_with_retry("/readyz");
    let (from, to) = (url(old.http_port), url(new.http_port));
    let token_file = token_file.to_str().unwrap();
    let import = |flag| run("import", &from, &to, &[flag, token_file]);

    let refused = import("--token-file").expect_code(1);
    let advice = "provide a token with --from-token-file\n";
    assert!(refused.stderr.ends_with(advice), "{}", refused.stderr);
    import("--from-token-file").expect_code(0);

    let mut topics = program_command(&["topics", "--declared", "--from", &from]);
    run_command(topics.args(["--token-file", token_file])).expect_stderr(1, "--endpoints");
}

#[test]
fn importing_from_a_member_without_a_quorum_requires_the_stale_flag() {
    let new = start_member();
    let mut old = Cluster::start(3, &[]);
    old.members[0].post_ok("/channel/create?topic=t&channel=x");
    old.assert_same_registry();
    old.kill_majority();
    let (from, to) = (url(old.members[0].http_port), url(new.http_port));

    let refused = run("import", &from, &to, &[]);
    assert_eq!((refused.code, &*refused.stdout), (Some(1), ""));
    let advice = "this member has no quorum, so its responses may be stale; \
                  use --stale to accept them\n";
    assert!(refused.stderr.ends_with(advice), "{}", refused.stderr);
    assert_eq!(refused.stderr.lines().count(), 1, "{}", refused.stderr);

    let taken = run("import", &from, &to, &["--stale"]).expect_code(0);
    assert!(taken.stderr.starts_with("stale: "), "{}", taken.stderr);
    assert_eq!(taken.stderr.lines().count(), 1, "{}", taken.stderr);
    assert_eq!(sorted_lines(&taken)[..2], ["+ channel t/x", "+ topic t"]);
    let diff = run("diff", &from, &to, &["--stale"]);
    assert_eq!((diff.code, &*diff.stdout), (Some(0), ""));
}

#[test]
fn errors_are_one_line_and_an_exit_status() {
    let member = start_member();
    let running = url(member.http_port);
    let dead = url(free_port());
    let (unreachable, same) = (format!("{dead}: "), format!("both name {dead}"));
    for (command, from, to, code, text) in [
        ("import", &*running, &dead, 1, &*unreachable),
        ("import", &dead, &running, 1, &unreachable),
        ("diff", &running, &dead, 2, &unreachable),
        ("import", "ftp://x:1", &dead, 2, "must be http://host:port"),
        ("diff", "nonsense", &dead, 2, "'nonsense' for '--from"),
        ("diff", &dead, &dead, 2, &same),
    ] {
        let output = run(command, from, to, &[]).expect_stderr(code, text);
        assert_eq!(output.stdout, "");
        let advice = "(see --help)";
        let lines = output.stderr.lines().filter(|line| *line != advice);
        assert_eq!(lines.count(), 1, "{output:?}");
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
    let new = start_member();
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
            "its response is larger than 8 MiB",
        ),
        (301, String::new(), "responded with 301"),
        (500, r#"{"message":"IN\nPIECES"}"#.into(), "PIECES"),
    ] {
        let source = mock_http::serve(move |_, target| match target {
            channels if channels.starts_with("/channels?") => (status, body.clone()),
            target => mock_lookupd_response(target, "[]"),
        });
        let output = run("import", &url(source), &url(new.http_port), &[]).expect_stderr(1, text);
        assert_contains(&output.stderr, &format!("raftlookupd: {}: ", url(source)));
        assert_eq!(output.stderr.lines().count(), 1, "{output:?}");
        assert_eq!(output.stderr.matches(&url(source)).count(), 1, "{output:?}");
        assert!(output.stderr.len() < 500, "{output:?}");
        assert_eq!(output.stdout, "");
    }
    assert_eq!(new.get("/topics").unwrap().body, r#"{"topics":[]}"#);
}

#[test]
fn invalid_names_are_skipped() {
    let new = start_member();
    let source = mock_http::serve(|_, target| match target {
        topics if topics.starts_with("/topics") => (200, r#"{"topics":["*","t","a b"]}"#.into()),
        target => mock_lookupd_response(target, r#"["x","\u001b[31m","x&y=1"]"#),
    });
    let (from, to) = (url(source), url(new.http_port));
    let text = r#"skipped 4 invalid names, such as "*", "a b", "\u{1b}[31m", "x&y=1""#;
    let output = run("import", &from, &to, &[]).expect_stderr(0, text);
    assert_eq!(sorted_lines(&output)[..2], ["+ channel t/x", "+ topic t"]);
    assert_no_differences(&from, &to);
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
    let output = run("import", &url(source), &url(target), &[]);
    assert_eq!((output.code, output.stderr.as_str()), (Some(0), ""));
    let summary = "imported: topics 1, channels 1, tombstones 0";
    assert!(
        sorted_lines(&output).contains(&summary.into()),
        "{output:?}"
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
    let output = run("import", &url(source), &url(target), &[]).expect_code(1);
    let expected = "raftlookupd: cannot create channel t/x: NO\n";
    assert_eq!(output.stderr, expected);
    assert_eq!(
        sorted_lines(&output),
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
    let start_nsqd = |dir: &TempDir| NsqProcess::nsqd(&nsqd, dir.path(), &[old.tcp_port]);
    let nsqds = dirs.each_ref().map(start_nsqd);
    for nsqd in &nsqds {
        nsqd.create_channel("orders", "billing");
    }
    nsqds[0].post("/topic/create?topic=live%23ephemeral");
    // Only the old nsqlookupd remembers these.
    old.post("/channel/create?topic=orders&channel=audit");
    old.post("/channel/create?topic=archive&channel=reader");
    let cluster = Cluster::start(3, &["--tombstone-lifetime=1h"]);
    let from = url(old.http_port);
    let to = urls(&cluster);
    let diff = || sorted_lines(&run("diff", &from, &to, &[]).expect_code(1));
    let set_lookupds = |ports: &[u16]| {
        let addresses = Vec::from_iter(ports.iter().map(|port| format!("127.0.0.1:{port}")));
        let list = serde_json::to_string(&addresses).unwrap();
        let target = "/config/nsqlookupd_tcp_addresses";
        for nsqd in &nsqds {
            let response = http::request_with_body(nsqd.http_port, "PUT", target, &list);
            assert_eq!(response.unwrap().body, list);
        }
    };

    let new = cluster.tcp_ports();
    set_lookupds(&[&[old.tcp_port], &new[..]].concat());
    wait_until("every nsqd registers with both", || {
        !diff().iter().any(|line| line.contains(": producer "))
    });
    let node = format!("127.0.0.1:{}", nsqds[1].http_port);
    old.post(&format!("/topic/tombstone?topic=orders&node={node}"));
    let missing = [
        "channel archive/reader".to_string(),
        "channel orders/audit".into(),
        format!("tombstone orders 127.0.0.1:{}", nsqds[1].tcp_port),
        "topic archive".into(),
    ];
    let only_at_source = |what| format!("only at {from}: {what}");
    assert_eq!(diff(), missing.each_ref().map(only_at_source));

    let import = run("import", &from, &to, &[]).expect_code(0);
    assert_eq!(
        sorted_lines(&import)[..4],
        missing.map(|what| format!("+ {what}"))
    );
    assert_no_differences(&from, &to);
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
    assert_eq!(cluster.members[1].lookup("orders").unwrap().len(), 1);

    // Roll back to an empty nsqlookupd.
    drop(old);
    let old = NsqProcess::start(&nsqlookupd, long_tombstones());
    set_lookupds(&[&[old.tcp_port], &new[..]].concat());
    let (from, to) = (url(cluster.members[0].http_port), url(old.http_port));
    wait_until("all is there", || {
        run("import", &from, &to, &[]).expect_code(0);
        run("diff", &from, &to, &[]).code == Some(0)
    });
}
