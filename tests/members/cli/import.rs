//! Tests what `raftlookupd import` must not copy, send or change. `tests/long/cli/migration.rs` has whole migrations.

use std::fs;
use std::sync::mpsc::{self, Receiver};

use crate::support::cli::{new_token, program_command, run_cli, run_command};
use crate::support::member::Member;
use crate::support::mock_http;
use crate::support::nsqd::tombstone_target;

/// A registry in which the nsqd `h` has the topic `orders`, and which records its requests.
struct MockRegistry {
    port: u16,
    requests: Receiver<String>,
}

impl MockRegistry {
    /// `channels` is JSON. The channel `refused` cannot be created.
    fn start(channels: &'static str, is_tombstoned: bool) -> MockRegistry {
        let (sender, requests) = mpsc::channel();
        let port = mock_http::serve(move |method, target| {
            let _ = sender.send(format!("{method} {target}"));
            let body = match target.split('?').next().unwrap() {
                "/topics" => r#"{"topics":["orders"]}"#.into(),
                "/channels" => format!(r#"{{"channels":{channels}}}"#),
                "/nodes" => format!(
                    r#"{{"producers":[{{"broadcast_address":"h","tcp_port":4150,"http_port":4151,
                    "topics":["orders"],"tombstones":[{is_tombstoned}]}}]}}"#
                ),
                "/ping" => "OK".into(),
                _ if target.contains("=refused") => return (400, r#"{"message":"NO"}"#.into()),
                _ => String::new(),
            };
            (200, body)
        });
        MockRegistry { port, requests }
    }

    fn source_flag(&self) -> String {
        format!("--from=127.0.0.1:{}", self.port)
    }

    /// Returns the POSTs since the last call, sorted.
    fn changes(&self) -> Vec<String> {
        let target = |request: String| request.strip_prefix("POST ").map(String::from);
        let mut changes = Vec::from_iter(self.requests.try_iter().filter_map(target));
        changes.sort();
        changes
    }
}

#[test]
fn only_the_selected_durable_names_of_a_backup_are_imported() {
    let old = Member::start_single(&[]);
    let _nsqd = old.register_nsqd("h", "orders", "tail#ephemeral");
    old.post_with_retry("/channel/create?topic=orders&channel=billing");
    old.post_with_retry(&tombstone_target("orders", "h"));
    for topic in ["orders_old", "old_orders", "order", "Orders", "mails"] {
        old.create_topic(topic);
    }
    let file = old.data_path.with_file_name("backup");
    let file = file.to_str().unwrap();
    run_cli(&[old.http_port], &["backup", file]).expect_code(0);
    let new = MockRegistry::start(r#"["newer"]"#, false);
    let import = |flags: &[&str]| {
        run_cli(
            &[new.port],
            &[&["import", "--from-backup", file], flags].concat(),
        )
    };

    import(&["--dry-run"]).expect_stdout(0, "to be imported: topics 5, channels 1, tombstones 0");
    import(&["--topic=orders", "--topic=mail"]).expect_stderr(1, "has no topic mail;");
    assert_eq!(new.changes(), [""; 0]);

    import(&["--topic=orders", "--topic=mails"]).expect_stderr(0, "before them: orders/billing");
    assert_eq!(
        new.changes(),
        [
            "/channel/create?topic=orders&channel=billing",
            "/topic/create?topic=mails"
        ]
    );

    let mut damaged = fs::read(file).unwrap();
    *damaged.last_mut().unwrap() ^= 1;
    fs::write(file, damaged).unwrap();
    import(&[]).expect_code(1);
    assert_eq!(new.changes(), [""; 0]);
}

#[test]
fn the_valid_names_and_the_tombstones_of_all_sources_are_imported() {
    let one = MockRegistry::start(r#"["a","known","not valid"]"#, false);
    let two = MockRegistry::start(r#"["b","c#ephemeral"]"#, true);
    let new = MockRegistry::start(r#"["known","newer"]"#, false);
    let output = run_cli(
        &[new.port],
        &["import", &one.source_flag(), &two.source_flag()],
    )
    .expect_stderr(0, "skipped 1 invalid names");
    assert_eq!(output.stderr.lines().count(), 3, "{output:?}");
    assert_eq!(
        new.changes(),
        [
            "/channel/create?topic=orders&channel=a",
            "/channel/create?topic=orders&channel=b",
            "/topic/tombstone?topic=orders&node=h%3A4151",
        ]
    );
    assert_eq!([one.changes(), two.changes()].concat(), [""; 0]);
}

#[test]
fn a_failure_on_either_side_fails_the_import() {
    let [old, broken, new] =
        [r#"["refused"]"#, "7", "[]"].map(|channels| MockRegistry::start(channels, false));
    run_cli(
        &[new.port],
        &["import", &old.source_flag(), &broken.source_flag()],
    )
    .expect_stderr(1, "not a valid lookupd response");
    assert_eq!(new.changes(), [""; 0]);
    run_cli(&[new.port], &["import", &old.source_flag()]).expect_stdout(1, "not done: 1 of 1");
}

#[test]
fn stale_reads_require_the_flag_and_never_go_to_the_cluster() {
    let [old, new] = ["[]"; 2].map(|channels| MockRegistry::start(channels, false));
    for (flags, of_source) in [(&[][..], "=linearizable"), (&["--stale"], "=stale")] {
        run_cli(
            &[new.port],
            &[&["import", &old.source_flag()], flags].concat(),
        )
        .expect_code(0);
        for (registry, consistency) in [(&old, of_source), (&new, "=linearizable")] {
            let requests = registry.requests.try_iter();
            let reads = Vec::from_iter(requests.filter(|it| it.contains("consistency")));
            assert!(reads.iter().all(|it| it.contains(consistency)), "{reads:?}");
            // The mock lacks /names, which a stale read must not use, because it omits pending names.
            assert_eq!(
                reads.len(),
                if consistency == "=stale" { 3 } else { 4 },
                "{reads:?}"
            );
        }
    }
}

#[test]
fn each_token_is_sent_only_to_its_side() {
    let dir = tempfile::tempdir().unwrap();
    let auth_file = dir.path().join("auth.toml");
    fs::write(&auth_file, "anonymous = []\n").unwrap();
    fs::write(
        dir.path().join("token"),
        new_token(&auth_file, "importer", "read,write"),
    )
    .unwrap();
    let mut member = Member::single(&[&format!("--auth-file={}", auth_file.display())]);
    member.start();
    member.get_with_retry("/readyz");
    let (closed, open) = (member.http_port, MockRegistry::start("[]", false).port);
    let import = |from: u16, to: u16| {
        let mut command = program_command(&["import"]);
        command.args([
            format!("--from=127.0.0.1:{from}"),
            format!("--to=127.0.0.1:{to}"),
        ]);
        command.current_dir(&dir);
        command
    };
    let advice = "provide a token with --from-token-file";
    run_command(import(closed, open).arg("--token-file=token")).expect_stderr(1, advice);
    run_command(import(closed, open).env("RAFTLOOKUPD_TOKEN_FILE", "token"))
        .expect_stderr(1, advice);
    run_command(import(closed, open).arg("--from-token-file=token")).expect_code(0);
    run_command(import(open, closed).arg("--from-token-file=token"))
        .expect_stderr(1, "--token-file");
    run_command(import(open, closed).arg("--token-file=token")).expect_stdout(0, "+ topic orders");
}
