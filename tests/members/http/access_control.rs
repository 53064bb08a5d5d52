//! Tests access control: tokens, allowlists, rate limits and the audit log.

use std::fs;
use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::sync::mpsc;

use chrono::{DateTime, Utc};

use crate::support::certificates::{CertificateAuthority, connect_tls};
use crate::support::cli::{
    CommandOutput, new_token, program_command, run_cli, run_command, run_program,
};
use crate::support::cluster::Cluster;
use crate::support::http;
use crate::support::imitated_nsqd::ImitatedNsqd;
use crate::support::member::Member;
use crate::support::nsqd::FakeNsqd;
use crate::support::{WAIT_TIMEOUT, assert_contains, free_port, mock_http, wait_for, wait_until};

/// Runs a command with a token from a file.
fn run_with_token(member: &Member, token: &str, args: &[&str]) -> CommandOutput {
    let file = member.data_path.with_extension("token");
    fs::write(&file, token).unwrap();
    let flag = format!("--token-file={}", file.display());
    run_cli(&[member.http_port], &[args, &[&flag]].concat())
}

#[test]
fn tokens_decide_who_may_write() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("auth.toml");
    fs::write(&file, "anonymous = [\"nsqd\", \"read\"]\n").unwrap();
    let reader = new_token(&file, "reader", "read");
    let writer = new_token(&file, "writer", "read,write");
    let flag = format!("--auth-file={}", file.display());
    let cluster = Cluster::start(3, &[&flag]);
    let member = &cluster.members[0];
    let create = ["topic", "create", "orders"];

    let advice = "this request requires a token with the scope write; provide a token with --token-file or \
                  RAFTLOOKUPD_TOKEN";
    run_cli(&[member.http_port], &create).expect_stderr(1, advice);
    let unknown = run_with_token(member, "rlk_old", &create).expect_stderr(1, "is not known");
    assert!(!unknown.stderr.contains("--token-file"), "{unknown:?}");
    let message = "the token reader does not have the scope write";
    run_with_token(member, &reader, &create).expect_stderr(1, message);
    run_with_token(member, &writer, &create).expect_code(0);
    // A cross-site form cannot send the header, whatever its body contains.
    let form = format!("Authorization=Bearer+{writer}");
    let delete = "/topic/delete?topic=orders";
    let posted = http::request_with_body(member.http_port, "POST", delete, &form).unwrap();
    assert_eq!(posted.status, 401, "{posted:?}");
    let topics = run_cli(&[member.http_port], &["topics"]).expect_code(0);
    assert_eq!(topics.stdout, "orders\n");

    // An invalid file changes nothing. A corrected file takes effect, and also revokes the tokens that it no longer
    // has.
    let text = fs::read_to_string(&file).unwrap();
    fs::write(&file, "anonymous = \"all\"").unwrap();
    let message = "cannot use the changed files, keeping the previous ones: correct them";
    member.wait_for_log(message);
    let alarm = "a cannot load the changed file for --auth-file, and keeps the previous one until it restarts";
    run_with_token(member, &reader, &["status"]).expect_stdout(1, alarm);
    run_with_token(member, &writer, &["topic", "create", "mails"]).expect_code(0);
    let renamed = text.replace("tokens.writer", "tokens.gone");
    fs::write(&file, renamed.replace("\"write\"", "")).unwrap();
    wait_until("the token cannot write any longer", || {
        let created = run_with_token(member, &writer, &["topic", "create", "mails"]);
        created.code == Some(1) && created.stderr.contains("the token gone does not have")
    });
    member.expect_log_count(message, 1);
}

/// Starts a member at which anonymous clients have these scopes. Also returns a token that may only read.
fn start_with_reader(dir: &Path, anonymous: &str) -> (Member, String) {
    let file = dir.join("auth.toml");
    fs::write(&file, format!("anonymous = ['{anonymous}']\n")).unwrap();
    let reader = new_token(&file, "reader", "read");
    let mut member = Member::single(&[&format!("--auth-file={}", file.display())]);
    member.start();
    member.get_with_retry("/readyz");
    (member, reader)
}

#[test]
fn a_deletion_that_the_token_does_not_allow_changes_no_nsqd() {
    let dir = tempfile::tempdir().unwrap();
    let (member, reader) = start_with_reader(dir.path(), "read");
    let nsqd = ImitatedNsqd::start(&member, &["orders/a", "orders/old"]);
    for token in [&reader, "revoked"] {
        for command in [
            "channel delete orders old --on-nsqds",
            "topic delete orders --on-nsqds",
            "topic delete orders --on-nsqds --dry-run",
            "topic delete orders --on-nsqds --force --dry-run",
        ] {
            let args = Vec::from_iter(command.split(' '));
            run_with_token(&member, token, &args).expect_stderr(1, "the scope write");
            assert!(!nsqd.was_changed(), "{command}");
        }
    }
}

#[test]
fn every_denied_request_is_logged_and_a_weak_token_is_named() {
    let dir = tempfile::tempdir().unwrap();
    let (member, reader) = start_with_reader(dir.path(), "nsqd");
    for path in ["/metrics", "/events", "/cluster/status", "/cluster/health"] {
        assert_eq!(member.get(path).unwrap().status, 401);
        member.wait_for_log(&format!("401 GET {path} (127.0.0.1:"));
    }
    run_with_token(&member, &reader, &["events"]).expect_code(0);
    run_with_token(&member, &reader, &["topic", "create", "orders"]).expect_code(1);
    member.wait_for_log("request refused: the token lacks the scope by=reader");
    member.expect_log_count("200 GET /events", 0);
}

#[test]
fn each_command_works_with_only_the_scopes_that_the_manual_gives_for_it() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).display().to_string();
    let file = dir.path().join("auth.toml");
    fs::write(&file, "anonymous = [\"nsqd\", \"read\"]\n").unwrap();
    let tokens = ["read", "write", "cluster", "read,write", "read,cluster"]
        .map(|scopes| (scopes, new_token(&file, &scopes.replace(',', "-"), scopes)));
    let tokens = std::collections::BTreeMap::from(tokens);
    let cluster = Cluster::start(3, &[&format!("--auth-file={}", file.display())]);
    let follower = &cluster.members[(cluster.leader() + 1) % 3];
    // The harness has waited for the cluster as an anonymous reader.
    let rules = fs::read_to_string(&file).unwrap();
    fs::write(&file, rules.replacen(", \"read\"", "", 1)).unwrap();
    wait_until("reading needs a token", || {
        follower
            .get("/topics")
            .is_some_and(|response| response.status == 401)
    });
    fs::write(
        path("topics.toml"),
        "set = 'shop'\n[topics]\norders = ['billing']",
    )
    .unwrap();
    let source = Member::start_single(&[]);
    source.create_topic("imported");
    let (from, to) = (source.http_port, follower.http_port);

    let run = |scopes: &str, line: &str| {
        fs::write(path("token"), &tokens[scopes]).unwrap();
        let mut command = program_command(&Vec::from_iter(line.split(' ')));
        command.env("RAFTLOOKUPD_ENDPOINTS", format!("127.0.0.1:{to}"));
        run_command(command.env("RAFTLOOKUPD_TOKEN_FILE", path("token")))
    };
    for (scopes, line) in [
        ("write", "topic create orders"),
        ("write", "channel create orders audit"),
        ("write", "topic pin orders"),
        ("write", "channel pin orders audit"),
        ("write", "channel unpin orders audit"),
        ("write", "topic unpin orders"),
        ("write", "channel delete orders audit"),
        ("write", "topic delete orders"),
        ("read,write", &format!("apply {}", path("topics.toml"))),
        ("read,write", "channel create orders audit --on-nsqds"),
        ("read,write", "channel delete orders audit --on-nsqds"),
        (
            "read,write",
            &format!("import --from=127.0.0.1:{from} --to=127.0.0.1:{to}"),
        ),
        ("read", "topics"),
        ("read", "channels orders"),
        ("read", "lookup orders"),
        ("read", "explain orders"),
        ("read", "nodes"),
        ("read", "nsqds"),
        ("read", "nsqds update"),
        ("read", "queues"),
        ("read", "events"),
        ("read", "idle"),
        ("read", "cluster members"),
        ("cluster", &format!("backup {}", path("registry.backup"))),
        ("cluster", "cluster add d 127.0.0.1:9"),
        ("cluster", "cluster move d 127.0.0.1:8"),
        ("cluster", "cluster remove d"),
        (
            "cluster",
            &format!("cluster transfer-leader --to={}", follower.name),
        ),
    ] {
        let output = run(scopes, line);
        assert_eq!(output.code, Some(0), "{line} with {scopes}: {output:?}");
    }
    // These report the health of the cluster, which has just changed its leader.
    let endpoints = Vec::from_iter(
        cluster
            .http_ports()
            .iter()
            .map(|port| format!("127.0.0.1:{port}")),
    );
    for line in [
        "status",
        "health",
        &format!("doctor --endpoints={}", endpoints.join(",")),
    ] {
        wait_until(line, || run("read", line).code == Some(0));
    }
    let diff = format!("diff --from=127.0.0.1:{from} --to=127.0.0.1:{to}");
    assert!(run("read", &diff).stdout.contains("orders"));
    let mut nsqd = follower.connect_nsqd("h1");
    nsqd.register_with_retry("mails", "");
    wait_until("the nsqd is hidden", || {
        run("read,write", "tombstone mails h1:4150").code == Some(0)
    });
    let (add, replace) = (
        "cluster add e 127.0.0.1:7 --wait",
        "cluster replace e f 127.0.0.1:6",
    );
    for line in [add, replace] {
        run("cluster", line).expect_stderr(1, "does not have the scope read");
        run("read,cluster", &format!("{line} --timeout=1ns")).expect_stderr(1, "stopped waiting");
    }
}

#[test]
fn a_watch_stream_ends_when_its_token_is_revoked() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("auth.toml");
    fs::write(&file, "anonymous = [\"nsqd\"]\n").unwrap();
    let stays = new_token(&file, "stays", "read");
    let text = fs::read_to_string(&file).unwrap();
    let stolen = new_token(&file, "stolen", "read");
    let mut member = Member::new("a", dir.path());
    member.args = vec![format!("--auth-file={}", file.display())];
    member.start();
    let watch = |token: &str| {
        let mut stream = TcpStream::connect(("127.0.0.1", member.http_port)).ok()?;
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        let header = format!("Authorization: Bearer {token}");
        write!(stream, "GET /watch?topic=a HTTP/1.0\r\n{header}\r\n\r\n").unwrap();
        let mut status = String::new();
        let mut stream = BufReader::new(stream);
        stream.read_line(&mut status).unwrap();
        status.contains("200").then_some(stream)
    };
    let mut other = wait_for("the member has loaded", || watch(&stays));
    let mut ended = watch(&stolen).unwrap();
    fs::write(&file, text).unwrap();
    // Keep-alives would renew a read timeout forever.
    ended.get_mut().set_nonblocking(true).unwrap();
    wait_until("the stream ends", || {
        ended.read_to_string(&mut String::new()).is_ok()
    });
    assert!(watch(&stolen).is_none());
    other.get_mut().set_nonblocking(true).unwrap();
    let open = other.read_to_string(&mut String::new()).unwrap_err();
    assert_eq!(open.kind(), ErrorKind::WouldBlock);
}

#[test]
fn requests_are_rate_limited_per_client() {
    let mut member = Member::single(&["--max-request-rate-per-client=1"]);
    member.start();
    let refused = wait_for("a request is refused", || {
        member
            .get("/info")
            .filter(|response| response.status != 200)
    });
    let probe = member.get("/livez").unwrap();
    assert_eq!(probe.status, 200, "probes are not limited");
    assert_eq!(refused.status, 429);
    assert_eq!(refused.body, r#"{"message":"TOO_MANY_REQUESTS"}"#);
    assert_eq!(refused.header("Retry-After"), Some("1"));
    wait_until("another is allowed", || {
        member.get("/info").unwrap().status == 200
    });
    let message = "refusing requests beyond --max-request-rate-per-client";
    member.expect_log_count(message, 1);
}

#[test]
fn an_unusable_auth_file_prevents_the_start() {
    let dir = tempfile::tempdir().unwrap();
    let mut member = Member::new("a", dir.path());
    let file = dir.path().join("auth.toml");
    member.args = vec![format!("--auth-file={}", file.display())];
    member.expect_failed_start(1, "--auth-file: cannot read ");
    fs::write(&file, "[tokens.a]\n").unwrap();
    member.expect_failed_start(1, "--auth-file: line 1: missing field");
}

/// Sends an IDENTIFY, and returns the response; `None` if the connection was closed instead.
fn try_identify(member: &Member, host: &str) -> Option<String> {
    FakeNsqd::connect(member.tcp_port).ok()?.identify(host).ok()
}

#[test]
fn allowlists_restrict_tcp_clients_and_broadcast_addresses() {
    let mut member =
        Member::start_single(&["--announce-allow=127.0.0.0/8=10.0.0.0/8,127.0.0.1=*.example.com"]);
    for host in ["10.1.2.3", "h1.example.com"] {
        member.connect_nsqd(host);
    }
    let refusal = "E_INVALID IDENTIFY broadcast address is not allowed from here";
    assert_eq!(try_identify(&member, "elsewhere").unwrap(), refusal);
    let message = "refused an nsqd: --announce-allow does not permit its broadcast address";
    member.wait_for_log(message);

    member.terminate();
    member.args = vec!["--tcp-allow=10.0.0.0/8,::1".into()];
    member.start_and_wait();
    for _ in 0..3 {
        assert_eq!(try_identify(&member, "10.1.2.3"), None);
    }
    let message = "TCP: refused a client whose address is not in --tcp-allow";
    member.expect_log_count(message, 1);
}

#[test]
fn without_an_auth_file_a_command_uses_the_token_in_the_data_path() {
    let mut member = Member::single(&["--log-level=debug"]);
    member.start_and_wait();
    let file = member.data_path.join("local.token");
    let token = wait_for("the token is created", || fs::read_to_string(&file).ok());
    let backup = member.data_path.with_extension("backup");
    let args = ["backup", backup.to_str().unwrap()];
    run_cli(&[member.http_port], &args).expect_code(0);
    let token = token.trim();
    assert!(!String::from_utf8_lossy(&fs::read(&backup).unwrap()).contains(token));
    assert!(!member.log().contains(token));

    // A copy of the token outlasts a restart.
    member.terminate();
    member.start_and_wait();
    assert_eq!(fs::read_to_string(&file).unwrap().trim(), token);
}

#[test]
fn a_peer_is_told_that_the_allowlist_lacks_its_address() {
    let secret = tempfile::NamedTempFile::new().unwrap();
    fs::write(&secret, "a secret that is long enough for a cluster").unwrap();
    let with_secret = format!("--cluster-secret-file={}", secret.path().display());
    let told =
        "connections from 127.0.0.1 are refused there, because --peer-allow lacks that address";
    for flags in [&[][..], &[&*with_secret]] {
        let mut cluster = Cluster::prepare(3, flags);
        cluster.members[2].add_flag("--peer-allow=10.0.0.0/8");
        cluster.start_all();
        cluster.members[2].wait_for_log("the address is not in --peer-allow");
        // The refused member says why the cluster does not form.
        wait_until("the refusal in the status", || {
            let status = cluster.members[0].get("/cluster/status");
            status.is_some_and(|status| status.body.contains(told))
        });
    }
}

#[test]
fn members_with_different_secrets_refuse_each_other() {
    let mut cluster = Cluster::prepare(2, &[]);
    for member in &mut cluster.members {
        let file = member.data_path.with_extension("secret");
        fs::write(
            &file,
            format!("the secret of member {}, which is long enough", member.name),
        )
        .unwrap();
        member.add_flag(&format!("--cluster-secret-file={}", file.display()));
        member.start();
    }
    cluster.members[0].wait_for_log("different cluster secrets");
}

#[test]
fn both_tls_ports_require_a_client_certificate_of_the_ca() {
    let dir = tempfile::tempdir().unwrap();
    let [ca, other] = ["ca", "other"].map(|name| CertificateAuthority::new(dir.path(), name));
    let https_port = free_port();
    let mut member = Member::single(&[
        &format!("--https-address=127.0.0.1:{https_port}"),
        &format!("--tls-root-ca-file={}", ca.file.display()),
        "--tls-client-auth-policy=require-verify",
    ]);
    member.args.extend(ca.issue("a").client_tls_flags());
    member.start_and_wait();
    for (port, request) in [
        (https_port, "GET /ping HTTP/1.0\r\n\r\n"),
        (member.tcp_port, "  V1PING\n"),
    ] {
        let is_served = |issuer: Option<&CertificateAuthority>| {
            let identity = issuer.map(|issuer| issuer.issue("client"));
            let mut stream = connect_tls(port, &ca.client_config(identity.as_ref()));
            stream.write_all(request.as_bytes()).is_ok() && stream.read_exact(&mut [0]).is_ok()
        };
        assert_eq!(
            [None, Some(&other), Some(&ca)].map(is_served),
            [false, false, true],
            "{request}"
        );
    }
}

#[test]
fn all_members_record_who_requested_each_change() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("auth.toml");
    fs::write(&file, "anonymous = [\"read\", \"debug\"]\n").unwrap();
    let token = new_token(&file, "ops", "read,write,cluster");
    let cluster = Cluster::start(3, &[&format!("--auth-file={}", file.display())]);
    let member = &cluster.members[0];
    let events = |member: &Member| {
        let response = member.get("/events?limit=1000&consistency=linearizable")?;
        (response.status == 200).then(|| response.json()["events"].as_array().unwrap().clone())
    };
    // The history starts when the leader knows that all members support it.
    wait_until("the history has begun", || {
        run_with_token(member, &token, &["topic", "create", "first"]).expect_code(0);
        run_with_token(member, &token, &["topic", "delete", "first"]).expect_code(0);
        events(member).is_some_and(|events| !events.is_empty())
    });
    run_with_token(member, &token, &["topic", "create", "orders"]).expect_code(0);
    run_with_token(member, &token, &["topic", "delete", "orders"]).expect_code(0);
    run_with_token(member, &token, &["cluster", "add", "d", "127.0.0.1:1"]).expect_code(0);
    run_with_token(member, &token, &["cluster", "remove", "e"]).expect_code(5);
    let backup = dir.path().join("a.backup");
    run_with_token(member, &token, &["backup", backup.to_str().unwrap()]).expect_code(0);
    http::request_with_body(member.http_port, "PUT", "/config/log_level", "debug").unwrap();

    let expected = [
        ("deleted", None, Some("ops")),
        (
            "administered",
            Some("cluster add d 127.0.0.1:1"),
            Some("ops"),
        ),
        ("administered", Some("backup"), Some("ops")),
        ("administered", Some("log level debug"), None),
    ];
    for member in &cluster.members {
        wait_until("the changes are remembered", || {
            let events = events(member).unwrap_or_default();
            let events = events.iter().filter(|event| event["by"] == "http");
            let found: Vec<_> = events
                .filter(|event| event["event"] != "created" && event["topic"] != "first")
                .map(|event| {
                    let text = |key: &str| event[key].as_str();
                    assert!(text("address").unwrap().starts_with("127.0.0.1:"));
                    (text("event").unwrap(), text("change"), text("token"))
                })
                .collect();
            found == expected
        });
    }
    for (change, by, result) in [
        ("topic delete orders", "ops", "ok"),
        ("cluster add d 127.0.0.1:1", "ops", "ok"),
        ("cluster remove e", "ops", "MEMBER_NOT_FOUND"),
        ("backup", "ops", "ok"),
        ("log level debug", "anonymous", "ok"),
    ] {
        let (by, result) = (format!(" by={by} "), format!(" result={result}"));
        let is_line = |line: &&str| {
            line.contains("change requested over HTTP")
                && [change, &by, &result]
                    .iter()
                    .all(|word| line.contains(word))
        };
        let count = || member.log().lines().filter(is_line).count();
        wait_until(&format!("{change} is logged"), || count() > 0);
        assert_eq!(count(), 1, "{change}");
    }
}

#[test]
fn a_token_that_is_meant_for_https_never_goes_over_plain_http() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("token"), "rlk_1").unwrap();
    let (sender, requests) = mpsc::channel();
    let port = mock_http::serve_with_headers(move |method, _, headers| {
        let has_token = headers.iter().any(|line| line.contains("rlk_1"));
        if has_token {
            sender.send(method.to_string()).unwrap();
        }
        let status = if method == "POST" && !has_token {
            401
        } else {
            200
        };
        (
            status,
            r#"{"version":"1.3.0","topics":[],"channels":[],"producers":[]}"#.into(),
        )
    });
    let ca = Some(("RAFTLOOKUPD_CA_FILE", "ca.crt"));
    let https = Some(("RAFTLOOKUPD_ENDPOINTS", "https://127.0.0.1:1"));
    for (variable, args, methods_with_token, is_refused) in [
        (ca, "topics", "", false),
        (https, "topics", "", false),
        (ca, "topic create orders", "", true),
        (https, "topic create orders", "", true),
        (ca, "topics --token-file=token", "GET", false),
        (None, "topics", "GET", false),
    ] {
        let output = run_command(
            program_command(&Vec::from_iter(args.split(' ')))
                .arg(format!("--endpoints=127.0.0.1:{port}"))
                .env("RAFTLOOKUPD_TOKEN_FILE", "token")
                .envs(variable)
                .current_dir(&dir),
        )
        .expect_code(is_refused.into());
        let mut methods = Vec::from_iter(requests.try_iter());
        methods.dedup();
        assert_eq!(methods.join(" "), methods_with_token, "{args}");
        assert_eq!(
            output.stderr.contains("use an https:// endpoint"),
            is_refused,
            "{output:?}"
        );
    }
}

#[test]
fn a_token_from_the_flag_overrides_the_variable_which_overrides_the_variables_file() {
    let dir = tempfile::tempdir().unwrap();
    for name in ["rlk_flag", "rlk_file"] {
        fs::write(dir.path().join(name), name).unwrap();
    }
    let (sender, tokens) = mpsc::channel();
    let port = mock_http::serve_with_headers(move |_, _, headers| {
        let token = headers.iter().find_map(|line| line.split_once("Bearer "));
        sender
            .send(token.map(|(_, token)| token.to_string()))
            .unwrap();
        (200, r#"{"version":"1.3.0","topics":[]}"#.into())
    });
    for (args, variable, expected) in [
        (
            &["topics", "--token-file=rlk_flag"][..],
            "rlk_variable",
            "rlk_flag",
        ),
        (&["topics"], "rlk_variable", "rlk_variable"),
        (&["topics"], "", "rlk_file"),
    ] {
        run_command(
            program_command(args)
                .arg(format!("--endpoints=127.0.0.1:{port}"))
                .env("RAFTLOOKUPD_TOKEN", variable)
                .env("RAFTLOOKUPD_TOKEN_FILE", "rlk_file")
                .current_dir(&dir),
        )
        .expect_code(0);
        assert_eq!(tokens.try_iter().last().flatten().unwrap(), expected);
    }
}

#[test]
fn a_new_token_expires_after_the_requested_time() {
    let before = Utc::now().timestamp();
    let output = run_program(&["token", "ci", "--scope=read", "--expires=48h"]).expect_code(0);
    let (_, expires) = output.stdout.trim().split_once("expires = ").unwrap();
    let created = DateTime::parse_from_rfc3339(expires).unwrap().timestamp() - 48 * 3600;
    assert!(
        (before..=Utc::now().timestamp()).contains(&created),
        "{output:?}"
    );
    assert!(!output.stdout.contains(output.stderr.trim()), "{output:?}");
}

#[test]
fn commands_verify_a_member_with_the_first_ca_file_that_is_named() {
    let dir = tempfile::tempdir().unwrap();
    let [ca, _other] = ["ca", "other"].map(|name| CertificateAuthority::new(dir.path(), name));
    let address = format!("127.0.0.1:{}", free_port());
    let mut member = Member::single(&[&format!("--https-address={address}")]);
    member.args.extend(ca.issue("a").client_tls_flags());
    member.start_and_wait();
    for (line, variable, system, is_trusted) in [
        ("topics --ca-file=ca.pem", "other.pem", "other.pem", true),
        ("topics --ca-file=other.pem", "ca.pem", "ca.pem", false),
        ("topics", "other.pem", "ca.pem", false),
        ("topics", "", "ca.pem", true),
        ("topics", "", "other.pem", false),
        ("health", "other.pem", "", false),
        ("backup -", "other.pem", "", false),
    ] {
        let output = run_command(
            program_command(&Vec::from_iter(line.split(' ')))
                .arg(format!("--endpoints=https://{address}"))
                .env("RAFTLOOKUPD_CA_FILE", variable)
                .env("SSL_CERT_FILE", system)
                .current_dir(&dir),
        );
        assert_eq!(
            (output.code == Some(0), output.stderr.contains("unknown CA")),
            (is_trusted, !is_trusted),
            "{line}: {output:?}"
        );
    }

    // The files for members are never used for nsqds.
    for (variable, code) in [("CA", 0), ("CERT", 0), ("NSQD_CA", 1), ("NSQD_CERT", 1)] {
        let endpoints = format!("--endpoints=127.0.0.1:{}", member.http_port);
        let mut queues = program_command(&["queues", &endpoints]);
        run_command(queues.env(format!("RAFTLOOKUPD_{variable}_FILE"), "missing"))
            .expect_code(code);
    }
}

#[test]
fn a_bad_key_is_named_by_its_own_flag_and_path_in_the_status_and_by_a_command() {
    let dir = tempfile::tempdir().unwrap();
    let files = CertificateAuthority::new(dir.path(), "ca").issue("a");
    let address = format!("127.0.0.1:{}", free_port());
    let mut member = Member::single(&[&format!("--https-address={address}")]);
    member.args.extend(files.client_tls_flags());
    member.start_and_wait();
    fs::write(&files.key, "").unwrap();
    let problem = format!("{}: it has no private key", files.key.display());
    wait_until("the status names the key", || {
        let status = member.cli("status").stdout;
        assert!(!status.contains("--tls-cert"), "{status}");
        status.contains("the changed file for --tls-key") && status.contains(&problem)
    });
    run_command(
        program_command(&[
            "topics",
            "--ca-file=ca.pem",
            "--cert-file=a.crt",
            "--key-file=a.key",
        ])
        .arg(format!("--endpoints=https://{address}"))
        .current_dir(&dir),
    )
    .expect_stderr(1, "--key-file: a.key: it has no private key");
}

#[test]
fn the_status_warns_of_another_members_weaker_settings_and_expired_certificate() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::prepare(2, &[]);
    for member in &mut cluster.members {
        let file = dir.path().join(&member.name);
        fs::write(&file, "anonymous = [\"read\"]\n").unwrap();
        member.add_flag(&format!("--auth-file={}", file.display()));
    }
    cluster.members[0].add_flag("--tcp-allow=127.0.0.1");
    let expired = CertificateAuthority::new(dir.path(), "ca").issue_for("b", "127.0.0.1", 2020);
    cluster.members[1].args.extend(expired.client_tls_flags());
    cluster.start_and_wait();
    new_token(&dir.path().join("b"), "ci", "write");

    let member = &cluster.members[0];
    let tokens_differ = "the checksum of the tokens in --auth-file is";
    wait_until("the tokens differ", || {
        member
            .get("/cluster/health")
            .is_some_and(|health| health.body.contains(tokens_differ))
    });
    let status = member.cli("status").stdout;
    for warning in [
        tokens_differ,
        "--tcp-allow is not set at b",
        "--tls-cert of b expired",
    ] {
        assert_contains(&status, warning);
    }
}
