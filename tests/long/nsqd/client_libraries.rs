//! Tests that consumers of client libraries find producers through the cluster, if the libraries
//! are installed; see docs/development/testing.md.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use raftlookupd_test_kit::skip::skip;

use crate::support::cluster::Cluster;
use crate::support::consumer::{Consumer, run_discovery_scenario};
use crate::support::nsq_programs::find_program;
use crate::support::wait_until;

/// Whether the interpreter can load a library. Otherwise prints that the test is skipped.
fn can_load_library(interpreter: &str, flag: &str, load: &str) -> bool {
    let status = Command::new(interpreter)
        .args([flag, load])
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status();
    let succeeded = status.is_ok_and(|status| status.success());
    if !succeeded {
        skip(&format!(
            "install the client libraries (see docs/development/testing.md): `{interpreter} {flag} \"{load}\"` fails"
        ));
    }
    succeeded
}

/// Runs one consumer that knows all members, and one that knows only one. The command receives the
/// topic, a channel and the addresses.
fn assert_finds_producers(command: &[&OsStr]) {
    let Some(nsqd) = find_program("nsqd") else {
        return;
    };
    run_discovery_scenario(&nsqd, |env| {
        let start = |channel: &str, ports: &[u16]| {
            let mut consumer = Command::new(command[0]);
            consumer.args(&command[1..]).args(["orders", channel]);
            consumer.args(ports.iter().map(|port| format!("127.0.0.1:{port}")));
            Consumer::start(&mut consumer, env.dir.join(channel))
        };
        vec![
            start("told_all", &env.http_ports),
            start("told_one", &[env.survivor_port]),
        ]
    });
}

fn assert_script_finds_producers(interpreter: &str, script: &str) {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/clients");
    assert_finds_producers(&[interpreter.as_ref(), dir.join(script).as_ref()]);
}

#[test]
fn ansq_finds_producers() {
    if can_load_library("python3", "-c", "import ansq") {
        assert_script_finds_producers("python3", "ansq_consumer.py");
    }
}

#[test]
fn gnsq_finds_producers() {
    if can_load_library("python3", "-c", "import gnsq") {
        assert_script_finds_producers("python3", "gnsq_consumer.py");
    }
}

#[test]
fn pynsq_finds_producers() {
    if can_load_library("python3", "-c", "import nsq; nsq.Reader") {
        assert_script_finds_producers("python3", "pynsq_consumer.py");
    }
}

#[test]
fn nsqjs_finds_producers() {
    if can_load_library("node", "-e", "require('nsqjs')") {
        assert_script_finds_producers("node", "nsqjs_consumer.js");
    }
}

fn example_path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("docs/examples")
        .join(name)
}

/// Runs a watcher of docs/examples, and kills the first member in its list of endpoints.
fn assert_example_follows_a_topic(command: &mut Command) {
    let mut cluster = Cluster::start(3, &[]);
    let _h1 = cluster.members[1].register_nsqd("h1", "orders", "");
    let dir = tempfile::tempdir().unwrap();
    let members = cluster
        .members
        .iter()
        .map(|member| format!("127.0.0.1:{}", member.http_port));
    let command = command.arg("orders").args(members);
    let follower = Consumer::start(command, dir.path().join("follower"));
    wait_until("the example prints the nsqd", || {
        follower.has_received("h1:4150")
    });
    cluster.members[0].kill();
    let _h2 = cluster.members[2].register_nsqd("h2", "orders", "");
    wait_until("it prints the new one", || {
        follower.has_received("h1:4150 h2:4150")
    });
}

#[test]
fn the_python_example_follows_a_topic() {
    if can_load_library("python3", "-c", "import json") {
        assert_example_follows_a_topic(Command::new("python3").arg(example_path("watch.py")));
    }
}

#[test]
fn the_javascript_example_follows_a_topic() {
    if can_load_library("node", "-e", "fetch") {
        assert_example_follows_a_topic(Command::new("node").arg(example_path("watch.mjs")));
    }
}

#[test]
fn the_go_example_follows_a_topic() {
    if can_load_library("go", "env", "GOROOT") {
        let dir = tempfile::tempdir().unwrap();
        let program = dir.path().join("watch");
        let mut build = Command::new("go");
        build.env("CGO_ENABLED", "0");
        build.args(["build", "-o"]).arg(&program);
        let built = build.arg(example_path("watch.go")).output().unwrap();
        assert!(built.status.success(), "{built:?}");
        assert_example_follows_a_topic(&mut Command::new(program));
    }
}

#[test]
fn another_client() {
    match std::env::var_os("NSQ_CLIENT") {
        Some(program) => assert_finds_producers(&[program.as_ref()]),
        None => skip("set NSQ_CLIENT to a consumer program (see docs/development/testing.md)"),
    }
}
