//! Tests `--on-nsqds`, and what the commands say without it, by counting messages at imitated nsqds.

use std::net::SocketAddr;
use std::sync::{Arc, mpsc};

use axum::http::StatusCode;
use raftlookupd_test_kit::nsqd::Channel;
use serde_json::json;

use crate::support::cli::{
    program_command, run_cli, run_command, spawn_cli, spawn_line_reader, wait_for_output,
};
use crate::support::cluster::Cluster;
use crate::support::imitated_nsqd::ImitatedNsqd;
use crate::support::member::{Member, WITHOUT_REPAIRS};
use crate::support::mock_cluster::serve;
use crate::support::{WAIT_TIMEOUT, assert_contains, http, mock_http, signal, wait_until};

const DELETE: &str = "channel delete orders old --on-nsqds";

/// Starts a member without repairs, so that only the commands change the nsqds. Also returns the command that declares
/// the channels `a` and `b` of `orders`.
fn start() -> (Member, String) {
    let member = Member::start_single(&[WITHOUT_REPAIRS]);
    member.wait_for_history();
    let file = member.data_path.with_file_name("topics.toml");
    std::fs::write(&file, "set = 'shop'\n[topics]\norders = ['a', 'b']\n").unwrap();
    (member, format!("apply {}", file.display()))
}

fn channels(member: &Member) -> String {
    member.cli("channels orders").stdout.replace('\n', " ")
}

#[test]
fn only_the_flag_brings_a_declared_channel_to_the_nsqds_of_its_topic() {
    let (member, apply) = start();
    let [busy, complete, other] = [
        &["orders/a"][..],
        &["orders/a", "orders/b", "orders/local"],
        &["orders_old/a"],
    ]
    .map(|names| ImitatedNsqd::start(&member, names));
    member
        .cli(&format!("{apply} --on-nsqds --dry-run"))
        .expect_stdout(0, &format!("+ on {}: orders/b\n", busy.address));
    member
        .cli(&apply)
        .expect_stdout(0, "declared: 2")
        .expect_stderr(0, "orders/b on 1 nsqd\n");
    assert!(!busy.was_changed());

    let mut command = program_command(&Vec::from_iter(apply.split(' ')));
    command.args([
        "--on-nsqds",
        &format!("--endpoints=127.0.0.1:{}", member.http_port),
    ]);
    run_command(command.env("RAFTLOOKUPD_TOKEN", "secret"))
        .expect_stdout(0, "nsqds changed: 1, unchanged: 2, left: 0");
    busy.state().publish("orders", 5);
    assert_eq!(busy.depths(), "orders=0 orders/a=5 orders/b=5");
    assert!(!complete.was_changed() && !other.was_changed() && !busy.state().has_seen_token);
    assert_eq!(member.cli(&apply).expect_code(0).stderr, "");
}

#[test]
fn waiting_messages_reach_every_listed_channel_and_a_paused_topic_stays_paused() {
    let (member, _) = start();
    let [running, paused] = [(); 2].map(|()| ImitatedNsqd::start(&member, &["orders"]));
    let _visited = ImitatedNsqd::start(&member, &["orders/tail#ephemeral", "orders/listed"]);
    running.state().publish("orders", 9);
    // The second creation fails once.
    let mut failures = [None, Some((500, String::new()))].into_iter();
    running.intercept(move |path, _| (path == "/channel/create").then(|| failures.next()?)?);
    paused.state().topic("orders").paused = true;
    member
        .cli("channel create orders new --dry-run")
        .expect_stdout(0, "would create")
        .expect_stderr(0, "on 3 nsqds");
    assert_eq!(channels(&member), "listed tail#ephemeral ");
    member
        .cli("channel create orders new --on-nsqds")
        .expect_stderr(0, "is paused");
    assert_eq!(running.depths(), "orders=0 orders/listed=9 orders/new=9");
    assert_eq!(
        paused.depths(),
        "orders=0 (paused) orders/listed=0 orders/new=0"
    );
}

#[test]
fn a_topic_is_unpaused_after_an_error() {
    let (member, apply) = start();
    let nsqds = ["/topic/pause", "/channel/create"].map(|failing| {
        let nsqd = ImitatedNsqd::start(&member, &["orders"]);
        nsqd.intercept(move |path, state| {
            state.topic("orders").paused |= path == "/topic/pause";
            (path == failing).then(|| (500, String::new()))
        });
        nsqd
    });
    let output = member.cli(&format!("{apply} --on-nsqds")).expect_code(1);
    for nsqd in nsqds {
        assert_contains(&output.stderr, &format!("{}: it answers 500", nsqd.address));
        assert_eq!(nsqd.depths(), "orders=0");
    }
}

#[test]
fn no_signal_leaves_a_topic_paused_or_half_done() {
    ["INT", "TERM", "HUP", "QUIT"]
        .into_iter()
        .for_each(interrupt_creation);
}

fn interrupt_creation(signal_name: &str) {
    let (member, apply) = start();
    let nsqd = ImitatedNsqd::start(&member, &["orders", "others"]);
    nsqd.state().publish("orders", 3);
    let file = apply.trim_start_matches("apply ");
    std::fs::write(
        file,
        "set = 'shop'\n[topics]\norders = ['a', 'b']\nothers = ['a']\n",
    )
    .unwrap();
    let (arrived, arrival) = mpsc::channel();
    let (release, released) = mpsc::channel::<()>();
    nsqd.intercept(move |path, _| {
        if path == "/channel/create" {
            arrived.send(()).unwrap();
            let _ = released.recv();
        }
        None
    });
    let mut child = spawn_cli(
        &[member.http_port],
        &Vec::from_iter(apply.split(' ').chain(["--on-nsqds"])),
    );
    let notes = spawn_line_reader(child.stderr.take().unwrap());
    arrival.recv_timeout(WAIT_TIMEOUT).unwrap();
    signal(signal_name, child.id());
    assert_contains(&notes.recv_timeout(WAIT_TIMEOUT).unwrap(), "stopping");
    drop(release);
    assert_eq!(child.wait().unwrap().code(), Some(1));
    assert_eq!(
        nsqd.depths(),
        "orders=0 orders/a=3 orders/b=3 others=0",
        "{signal_name}"
    );
}

#[test]
fn each_bad_nsqd_gets_one_line_and_the_others_are_changed() {
    let (member, apply) = start();
    let other = r#"{"version":"\u001b[2J\n","broadcast_address":"127.0.0.1","tcp_port":1}"#;
    let bad_name = r#"{"topics":[{"topic_name":"orders","depth":0,"channels":[{"channel_name":"\n","depth":0}]}]}"#;
    let bad = [
        ("/info", other.to_string(), "another nsqd"),
        ("/stats", "{}".into(), "missing field `topics`"),
        ("/stats", bad_name.into(), "a name is invalid"),
        ("/stats", " ".repeat(9 << 20), "limit of 8388608 bytes"),
    ]
    .map(|(route, body, reason)| {
        let nsqd = ImitatedNsqd::start(&member, &["orders/a"]);
        nsqd.intercept(move |path, _| (path == route).then(|| (200, body.clone())));
        (nsqd, reason)
    });
    let [hanging, good] = [(); 2].map(|()| ImitatedNsqd::start(&member, &["orders/a"]));
    let _hang = hanging.state();
    let output = member
        .cli(&format!("{apply} --on-nsqds --output=json"))
        .expect_stderr(
            1,
            &format!(
                "{}: HTTP port {}: no response within",
                hanging.address, hanging.http_port
            ),
        );
    assert_eq!(good.depths(), "orders=0 orders/a=0 orders/b=0");
    assert_eq!(output.json()["nsqds"]["left"].as_array().unwrap().len(), 5);
    assert!(
        output.stderr.lines().count() == 6 && !output.stderr.contains('\x1b'),
        "{output:?}"
    );
    for (nsqd, reason) in bad {
        assert_contains(
            output
                .stderr
                .lines()
                .find(|line| line.contains(&nsqd.address))
                .unwrap(),
            reason,
        );
        assert!(!nsqd.was_changed());
    }
}

#[test]
fn an_nsqd_that_appears_meanwhile_is_changed_too() {
    for (command, expected) in [
        (
            "channel create orders new --on-nsqds",
            "orders=0 orders/new=0 orders/old=0",
        ),
        (DELETE, "orders=0"),
    ] {
        let (member, _) = start();
        let first = ImitatedNsqd::start(&member, &["orders/old"]);
        let (port, (started, late)) = (member.tcp_port, mpsc::channel());
        first.intercept(move |path, _| {
            if path.starts_with("/channel/") {
                started
                    .send(ImitatedNsqd::start_at(port, &["orders/old"]))
                    .unwrap();
            }
            None
        });
        member.cli(command).expect_stdout(0, "nsqds changed: 2");
        assert_eq!(late.try_recv().unwrap().depths(), expected);
        assert_eq!(channels(&member).contains("old"), command != DELETE);
    }
}

#[test]
fn a_command_that_cannot_keep_up_with_new_nsqds_fails() {
    /// Starts an nsqd that starts another such nsqd when it is changed.
    fn start_chain(port: u16, started: mpsc::Sender<ImitatedNsqd>) {
        let (nsqd, next) = (
            ImitatedNsqd::start_at(port, &["orders/old"]),
            started.clone(),
        );
        nsqd.intercept(move |path, _| {
            if path.starts_with("/channel/") {
                start_chain(port, next.clone());
            }
            None
        });
        started.send(nsqd).unwrap();
    }
    for command in ["channel create orders new --on-nsqds", DELETE] {
        let ((member, _), (started, _nsqds)) = (start(), mpsc::channel());
        start_chain(member.tcp_port, started);
        member
            .cli(command)
            .expect_stderr(1, "nsqds keep connecting");
    }
}

#[test]
fn a_name_that_a_client_creates_again_is_deleted_only_once_and_stays_listed() {
    let (member, _) = start();
    let nsqd = ImitatedNsqd::start(&member, &["orders"]);
    nsqd.intercept(|path, state| {
        (path == "/topic/delete").then(|| {
            state.create("orders", "");
            (200, String::new())
        })
    });
    member
        .cli("topic delete orders --on-nsqds --force")
        .expect_stderr(1, "it has created the name again");
    assert_eq!(nsqd.state().requests.concat().matches("POST").count(), 1);
    assert_eq!(member.lookup("orders").unwrap(), ["127.0.0.1"]);
}

#[test]
fn a_topic_that_gets_messages_while_another_nsqd_deletes_it_stays_listed() {
    let (member, _) = start();
    let holder = ImitatedNsqd::start(&member, &["orders/old"]);
    let other = Arc::new(ImitatedNsqd::start(&member, &["mails/a"]));
    let publisher = other.clone();
    holder.intercept(move |path, _| {
        if path == "/topic/delete" {
            publisher.state().create("orders", "");
            publisher.state().publish("orders", 5);
        }
        None
    });
    member
        .cli("topic delete orders --on-nsqds")
        .expect_stderr(1, "the registry keeps");
    assert_eq!(member.lookup("orders").unwrap(), ["127.0.0.1"]);
}

#[test]
fn deleting_an_ephemeral_channel_on_its_last_nsqd_counts_as_a_change_of_the_registry() {
    let (member, _) = start();
    let _nsqd = ImitatedNsqd::start(&member, &["orders/a", "orders/tail#ephemeral"]);
    let output = member.cli("channel delete orders tail#ephemeral --on-nsqds --output=json");
    assert_eq!(output.expect_code(0).json()["changed"], true);
}

#[test]
fn an_ephemeral_channel_is_not_created_without_its_consumer() {
    let (member, _) = start();
    let nsqd = ImitatedNsqd::start(&member, &["orders"]);
    member
        .cli("channel create orders tail#ephemeral --on-nsqds")
        .expect_stderr(6, "only its consumer");
    assert!(!nsqd.was_changed());
    assert_eq!(channels(&member), "");
}

#[test]
fn a_restored_copy_does_not_touch_the_nsqds_of_the_original() {
    let (original, apply) = start();
    let nsqd = ImitatedNsqd::start(&original, &["orders/old"]);
    let backup = original
        .data_path
        .with_file_name("backup")
        .display()
        .to_string();
    original.cli(&format!("backup {backup}")).expect_code(0);
    let mut copy = Member::single(&[]);
    run_command(
        program_command(&[
            "restore",
            &backup,
            "--token=copy",
            "--name",
            &copy.name,
            "--data-path",
        ])
        .arg(&copy.data_path),
    )
    .expect_code(0);
    copy.start_and_wait();
    for command in [&format!("{apply} --on-nsqds"), &format!("{DELETE} --force")] {
        assert_contains(&copy.cli(command).stderr, "this cluster lists no nsqd");
    }
    assert_eq!(nsqd.state().requests, [""; 0]);
}

#[test]
fn a_harmful_deletion_changes_nothing_without_force() {
    let (member, _) = start();
    let [empty, nsqd] = [(); 2].map(|()| ImitatedNsqd::start(&member, &["orders/a", "orders/old"]));
    nsqd.state().channel("orders", "old").consumers = 1;
    member
        .cli(DELETE)
        .expect_stderr(6, "consumers that will create it again");
    nsqd.state().publish("orders", 100);
    nsqd.state().channel("orders", "old").in_flight = 20;
    nsqd.state().channel("orders", "old").deferred = 3;
    member.cli(DELETE).expect_stderr(6, "destroys 123 messages");
    nsqd.state().topic("orders").paused = true;
    nsqd.state().publish("orders", 1000);
    member
        .cli("topic delete orders --on-nsqds")
        .expect_stderr(6, "destroys 1223 messages");
    member
        .cli(&format!("{DELETE} --force --dry-run"))
        .expect_stdout(0, "to be changed: 2");
    assert!(!empty.was_changed() && !nsqd.was_changed());
    assert_eq!(channels(&member), "a old ");

    member.cli(&format!("{DELETE} --force")).expect_code(0);
    assert_eq!(nsqd.depths(), "orders=1000 (paused) orders/a=100");
    assert_eq!(channels(&member), "a ");
}

#[test]
fn messages_that_arrive_after_the_check_are_not_destroyed() {
    let (member, _) = start();
    let nsqd = ImitatedNsqd::start(&member, &["orders/old"]);
    let mut arrivals = [0, 1].into_iter();
    nsqd.intercept(move |path, state| {
        if path == "/stats" {
            state.publish("orders", arrivals.next()?);
        }
        None
    });
    member.cli(DELETE).expect_stderr(1, "destroys 1 message");
    assert_eq!(nsqd.depths(), "orders=0 orders/old=1");
    assert_eq!(channels(&member), "old ");
}

#[test]
fn a_name_is_not_hidden_on_an_nsqd_that_cannot_be_asked() {
    let (member, _) = start();
    let nsqd = ImitatedNsqd::start(&member, &["orders/old"]);
    nsqd.intercept(|_, _| Some((500, String::new())));
    for command in [DELETE, "topic delete orders --on-nsqds"] {
        member.cli(command).expect_stderr(6, &nsqd.address);
    }
    assert_eq!(channels(&member), "old ");

    // The registry says that this nsqd does not have the other topic, unless that topic is gone from the registry.
    let other = ImitatedNsqd::start(&member, &["mails/a", "mails/b"]);
    member
        .cli("channel delete mails a --on-nsqds")
        .expect_stdout(1, "nsqds changed: 1, unchanged: 0, left: 1");
    member.cli("topic delete mails").expect_code(0);
    member.cli("topic delete mails --on-nsqds").expect_code(6);
    assert_eq!(other.depths(), "mails=0 mails/b=0");
}

#[test]
fn a_declared_name_that_an_nsqd_has_leaves_the_registry_only_with_force() {
    let (member, apply) = start();
    let nsqd = ImitatedNsqd::start(&member, &["orders/a", "orders/old", "mails/a"]);
    member.cli(&apply).expect_code(0);
    for command in [
        "topic delete orders",
        "topic delete orders --dry-run",
        "channel delete orders a",
    ] {
        member
            .cli(command)
            .expect_stderr(6, "the set shop declares orders")
            .expect_stderr(6, "--force");
    }
    assert_eq!(channels(&member), "a b old ");
    member.wait_until_lists("orders", &["127.0.0.1"]);

    // These names are on no nsqd, not declared, or only pinned.
    member.cli("topic pin mails").expect_code(0);
    for command in [
        "channel delete orders b",
        "channel delete orders old",
        "topic delete mails",
    ] {
        member.cli(command).expect_stdout(0, "deleted");
    }

    member
        .cli("topic delete orders --force")
        .expect_stderr(0, "apply FILE --on-nsqds, and then make each nsqd")
        .expect_stderr(0, "restart the nsqd");
    assert_eq!(channels(&member), "");
    assert!(!nsqd.was_changed());
    member.cli(&format!("{apply} --on-nsqds")).expect_code(0);
    nsqd.reconnect(&member);
    member.wait_until_lists("orders", &["127.0.0.1"]);
}

#[test]
fn a_deletion_that_gets_404_counts_only_if_the_name_is_gone() {
    let (member, _) = start();
    let nsqd = ImitatedNsqd::start(&member, &["orders/a", "orders/old"]);
    let not_found = || (404, r#"{"message":"CHANNEL_NOT_FOUND"}"#.to_string());
    nsqd.intercept(move |path, _| path.ends_with("/delete").then(not_found));
    for command in [DELETE, "topic delete orders --on-nsqds"] {
        member
            .cli(command)
            .expect_stdout(1, "left: 1")
            .expect_stderr(1, "404, but still has the name");
        assert_eq!(channels(&member), "a old ");
    }

    // Somebody else has deleted the channel a moment earlier.
    nsqd.intercept(move |path, state| {
        (path == "/channel/delete").then(|| {
            state.change(path);
            not_found()
        })
    });
    member.cli(DELETE).expect_stdout(0, "left: 0");
    assert_eq!(channels(&member), "a ");
}

#[test]
fn names_that_are_gone_from_the_registry_are_found_on_the_nsqds() {
    let (member, _) = start();
    let [nsqd, _other] = [&["orders/old", "orders_old/old"][..], &["orders/a"]]
        .map(|names| ImitatedNsqd::start(&member, names));
    member
        .cli("channel delete orders old")
        .expect_stderr(0, "orders/old remains on 1 nsqd,");
    member
        .cli("topic delete orders")
        .expect_stderr(0, "orders remains on 2 nsqds,");
    assert_eq!(nsqd.state().requests, [""; 0]);
    member.cli(DELETE).expect_stdout(0, "nsqds changed: 1");
    member
        .cli("topic delete orders --on-nsqds")
        .expect_stdout(0, "nsqds changed: 2");
    assert_eq!(nsqd.depths(), "orders_old=0 orders_old/old=0");
    member.cli(DELETE).expect_stdout(0, "nsqds changed: 0");
}

#[test]
fn an_import_restores_channels_on_the_nsqds_and_names_those_that_must_reconnect() {
    let (member, _) = start();
    let nsqd = ImitatedNsqd::start(&member, &["orders/old", "mails/a"]);
    let backup = member
        .data_path
        .with_file_name("backup")
        .display()
        .to_string();
    for command in [&format!("backup {backup}"), DELETE, "topic delete mails"] {
        member.cli(command).expect_code(0);
    }
    let import = format!("import --from-backup={backup}");
    member
        .cli(&import)
        .expect_stderr(0, "1 nsqd that had the topic")
        .expect_stderr(0, "--on-nsqds --dry-run")
        .expect_stderr(0, "reconnects");
    member
        .cli(&format!("{import} --on-nsqds"))
        .expect_stderr(0, &format!("mails exists on {}", nsqd.address));
    assert_eq!(nsqd.depths(), "mails=0 mails/a=0 orders=0 orders/old=0");
}

#[test]
fn an_import_names_every_unlisted_nsqd_and_warns_before_it_spreads_a_channel() {
    let (member, apply) = start();
    let mut nsqds = vec![ImitatedNsqd::start(&member, &["orders/sample", "mails/a"])];
    nsqds.extend([(); 6].map(|()| ImitatedNsqd::start(&member, &["orders/a", "mails/a"])));
    let backup = member
        .data_path
        .with_file_name("backup")
        .display()
        .to_string();
    for command in [&apply, &format!("backup {backup}"), "topic delete mails"] {
        member.cli(command).expect_code(0);
    }
    let notes = member
        .cli(&format!("import --from-backup={backup} --on-nsqds"))
        .expect_code(0)
        .stderr;
    let spreading: Vec<&str> = notes
        .lines()
        .filter(|line| line.contains("is not new"))
        .collect();
    assert!(
        matches!(spreading[..], [line] if line.contains("orders/sample") && line.contains("6 more nsqds")),
        "{notes}"
    );
    for nsqd in &nsqds {
        assert_contains(&notes, &nsqd.address);
    }
}

#[test]
fn a_withdrawn_channel_that_nsqds_keep_is_named_with_the_way_to_retire_it() {
    for flags in ["--prune", "--prune --on-nsqds", "--prune --dry-run"] {
        let (member, apply) = start();
        let nsqd = ImitatedNsqd::start(
            &member,
            &["orders/a", "orders/b", "orders/old", "orders/shared"],
        );
        for (set, channel) in [
            ("shop", "old"),
            ("shop", "unused"),
            ("shop", "shared"),
            ("other", "shared"),
        ] {
            member.post_ok(&format!(
                "/declare?set={set}&topic=orders&channel={channel}"
            ));
        }
        let notes = member
            .cli(&format!("{apply} {flags}"))
            .expect_stderr(0, "orders/old remains on 1 nsqd")
            .stderr;
        assert!(notes.contains("Retire a channel or topic"), "{notes}");
        assert_eq!(notes.matches("warning").count(), 1, "{notes}");
        assert!(!nsqd.was_changed());
    }
}

#[test]
fn a_run_that_finds_no_nsqd_says_so() {
    let (member, apply) = start();
    for command in [
        &format!("{apply} --on-nsqds"),
        "queues",
        DELETE,
        "nsqds update --yes",
    ] {
        member.cli(command).expect_stderr(0, "lists no nsqd");
    }
}

#[test]
fn apply_can_wait_for_an_nsqd_that_is_reconnecting() {
    let (mut member, apply) = start();
    let nsqd = ImitatedNsqd::start(&member, &["orders"]);
    member.restart_and_wait();
    member
        .cli(&format!("{apply} --on-nsqds"))
        .expect_stderr(1, "it is not connected");
    let connected = ImitatedNsqd::start(&member, &["orders/a"]);
    let child = spawn_cli(
        &[member.http_port],
        &apply
            .split(' ')
            .chain(["--on-nsqds", "--wait"])
            .collect::<Vec<_>>(),
    );
    wait_until("the connected nsqd is changed first", || {
        connected.was_changed()
    });
    member.post_ok("/channel/create?topic=orders&channel=late");
    nsqd.reconnect(&member);
    wait_for_output(child).expect_stdout(0, "nsqds changed: 2");
    assert_contains(&nsqd.depths(), "orders/late");
}

#[test]
fn a_pause_without_a_response_is_reported_although_the_unpause_works() {
    let (member, apply) = start();
    let nsqd = ImitatedNsqd::start(&member, &["orders"]);
    nsqd.intercept(|path, _| (path == "/topic/pause").then(|| (0, String::new())));
    member
        .cli(&format!("{apply} --on-nsqds"))
        .expect_stderr(1, "orders may still be paused");
    assert_eq!(nsqd.state().requests.last().unwrap(), "POST /topic/unpause");
}

#[test]
fn a_deletion_is_made_to_survive_a_crash_without_changing_anything_else() {
    let (member, _) = start();
    let nsqd = ImitatedNsqd::start(&member, &["orders/a", "orders/old", "mails/a"]);
    nsqd.state().channel("orders", "a").paused = true;
    let take_changes = || {
        let mut requests = std::mem::take(&mut nsqd.state().requests);
        requests.retain(|request| request.starts_with("POST"));
        requests
    };
    assert!(
        !member
            .cli(DELETE)
            .expect_code(0)
            .stderr
            .contains("can return")
    );
    assert_eq!(
        take_changes(),
        ["POST /channel/delete", "POST /channel/pause"]
    );
    member.cli("topic delete orders --on-nsqds").expect_code(0);
    assert_eq!(
        take_changes(),
        ["POST /topic/delete", "POST /channel/unpause"]
    );
    member
        .cli("topic delete mails --on-nsqds")
        .expect_stderr(0, "mails can return");
    assert_eq!(take_changes(), ["POST /topic/delete"]);
}

#[test]
fn a_deletion_stops_if_a_proxy_hides_the_check_of_its_token() {
    for (command, path, status) in [
        (DELETE, "/channel/delete", StatusCode::BAD_REQUEST),
        (
            "topic delete orders --on-nsqds",
            "/topic/delete",
            StatusCode::FORBIDDEN,
        ),
    ] {
        let (sender, requests) = mpsc::channel();
        let proxy = serve(move |request, _| {
            sender.send(request.to_string()).unwrap();
            (status, "<html>an error page</html>")
        });
        run_cli(&[proxy], &Vec::from_iter(command.split(' ')))
            .expect_stderr(3, "the token could not be checked, so nothing was changed")
            .expect_stderr(3, &format!("responded with {}", status.as_u16()));
        let changes = requests.try_iter().filter(|it| it.starts_with("POST"));
        assert_eq!(Vec::from_iter(changes), [format!("POST {path}")]);
    }
}

#[test]
fn a_hidden_nsqd_that_has_the_topic_is_not_taken_for_empty() {
    let member = Member::start_single(&["--inactive-producer-timeout=1s"]);
    let nsqd = ImitatedNsqd::start(&member, &["orders/old"]);
    member.wait_until_lists("orders", &[]);
    member.cli(DELETE).expect_stderr(6, "may still be running");
    member
        .cli(&format!("{DELETE} --force"))
        .expect_stderr(0, "skipping the nsqds");
    assert_eq!(nsqd.state().requests, [""; 0]);
}

#[test]
fn consumers_are_found_on_an_nsqd_that_only_lists_them() {
    let (member, _) = start();
    let nsqd = ImitatedNsqd::start(&member, &["orders/old"]);
    for (clients, reason) in [
        (json!([{}]), "disconnects consumers"),
        (json!(null), "do not say how many consumers"),
    ] {
        nsqd.intercept(move |path, state| {
            let mut stats = state.stats();
            let channel = &mut stats["topics"][0]["channels"][0];
            channel["client_count"].take();
            if state.query.contains("include_clients=true") {
                channel["clients"] = clients.clone();
            }
            (path == "/stats").then(|| (200, stats.to_string()))
        });
        member.cli(DELETE).expect_stderr(6, reason);
    }
    let headers = nsqd.state().headers.join("\n");
    assert_contains(&headers, "application/vnd.nsq; version=1.0");
}

#[test]
fn one_nsqd_with_two_connections_is_not_taken_for_two() {
    let (member, apply) = start();
    let nsqd = ImitatedNsqd::start(&member, &["orders/a"]);
    let _second_session = nsqd.start_twin(&member, &["orders/a"]);
    member
        .cli(&format!("{apply} --on-nsqds"))
        .expect_stderr(1, "same address");
    nsqd.state()
        .lookupds
        .push(format!("localhost:{}", member.tcp_port));
    member.cli(&format!("{apply} --on-nsqds")).expect_code(0);
}

#[test]
fn a_deletion_does_not_confirm_an_address_that_a_second_nsqd_takes_meanwhile() {
    let (member, _) = start();
    let nsqd = ImitatedNsqd::start(&member, &["orders/old"]);
    let other = ImitatedNsqd::start(&member, &["mails/a"]);
    let (asked, is_asked) = mpsc::channel();
    let (resume, may_resume) = mpsc::channel::<()>();
    other.intercept(move |_, _| {
        let _ = asked.send(());
        let _ = may_resume.recv();
        None
    });
    let args: Vec<&str> = DELETE.split(' ').collect();
    let child = spawn_cli(&[member.http_port], &args);
    is_asked.recv_timeout(WAIT_TIMEOUT).unwrap();
    let _twin = nsqd.start_twin(&member, &["orders/old"]);
    drop(resume);
    wait_for_output(child).expect_stderr(1, "same address");
    assert_eq!(channels(&member), "old ");
}

#[test]
fn a_deletion_that_loses_the_quorum_after_a_change_does_not_say_that_nothing_was_changed() {
    let (member, _) = start();
    let nsqd = ImitatedNsqd::start(&member, &["orders/old"]);
    let port = member.http_port;
    let proxy = mock_http::serve(move |method, target| {
        if method == "POST" && target.contains("topic=") {
            return (503, r#"{"message":"NO_QUORUM"}"#.into());
        }
        let response = http::request_with_long_timeout(port, method, target).unwrap();
        (response.status, response.body)
    });
    run_cli(&[proxy], &DELETE.split(' ').collect::<Vec<_>>()).expect_stderr(1, "quorum");
    assert_eq!(nsqd.depths(), "orders=0");
}

#[test]
fn the_flags_for_nsqds_may_precede_the_command() {
    let (member, _) = start();
    for flag in ["--nsqd-ca-file", "--nsqd-cert-file"] {
        member
            .cli(&format!("{flag}=missing queues"))
            .expect_stderr(1, &format!("{flag}: cannot read"));
    }
}

#[test]
fn no_command_changes_an_nsqd_that_differs_in_one_part_of_its_identity() {
    let (member, apply) = start();
    let nsqds = [
        ("version", json!("1.2.1")),
        ("broadcast_address", json!("other")),
        ("tcp_port", json!(1)),
    ]
    .map(|(field, value)| {
        let nsqd = ImitatedNsqd::start(&member, &["orders/old"]);
        let port = nsqd.address.parse::<SocketAddr>().unwrap().port();
        let mut info =
            json!({"version": "1.3.0", "broadcast_address": "127.0.0.1", "tcp_port": port});
        info[field] = value;
        nsqd.intercept(move |path, _| match path {
            "/info" => Some((200, info.to_string())),
            "/config/broadcast_tcp_port" => Some((200, "0".into())),
            _ => None,
        });
        nsqd
    });
    for command in [format!("{apply} --on-nsqds"), format!("{DELETE} --force")] {
        member.cli(&command).expect_stderr(1, "another nsqd");
    }
    assert!(!nsqds.iter().any(ImitatedNsqd::was_changed));
}

#[test]
fn without_a_quorum_no_nsqd_is_changed_or_compared_with_the_registry() {
    let mut cluster = Cluster::start(2, &[]);
    let nsqd = ImitatedNsqd::start(&cluster.members[0], &["orders/old"]);
    nsqd.state().topics.entry("unlisted".into()).or_default();
    cluster.members[1].kill();
    let member = &cluster.members[0];
    assert_contains(&member.cli(DELETE).stderr, "quorum");
    assert!(!nsqd.was_changed());
    let findings = member.cli("doctor").stdout;
    assert!(!findings.contains("topic-unlisted"), "{findings}");
}

#[test]
fn each_kind_of_use_alone_stops_the_deletion_of_a_channel_and_of_its_topic() {
    let (member, _) = start();
    let nsqd = ImitatedNsqd::start(&member, &["orders/old"]);
    let uses: [fn(&mut Channel); 5] = [
        |channel| channel.depth = 1,
        |channel| channel.in_flight = 1,
        |channel| channel.deferred = 1,
        |channel| channel.consumers = 1,
        |channel| channel.is_miscounted = true,
    ];
    for begin_use in uses {
        *nsqd.state().channel("orders", "old") = Channel::default();
        begin_use(nsqd.state().channel("orders", "old"));
        for command in [DELETE, "topic delete orders --on-nsqds"] {
            member.cli(command).expect_stderr(6, "nothing was changed");
        }
    }
    assert!(!nsqd.was_changed());
}
