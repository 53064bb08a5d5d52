//! Tests that consumers of client libraries find producers through the cluster, if the libraries
//! are installed; see docs/testing.md.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::support::cluster::Cluster;
use crate::support::consumer::{Consumer, find_old_and_new_nsqds};
use crate::support::real::find;
use crate::support::skip::skip;
use crate::support::wait_until;

/// Whether the interpreter can load a library. Otherwise prints that the test is skipped.
fn runs(interpreter: &str, flag: &str, load: &str) -> bool {
    let status = Command::new(interpreter)
        .args([flag, load])
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status();
    let runs = status.is_ok_and(|status| status.success());
    if !runs {
        skip(&format!("`{interpreter} {flag} \"{load}\"` fails"));
    }
    runs
}

/// Runs one consumer that knows all members, and one that knows only one. The command receives the
/// topic, a channel and the addresses.
fn finds_producers(command: &[&OsStr]) {
    let Some(nsqd) = find("nsqd") else { return };
    find_old_and_new_nsqds(&nsqd, |setting| {
        let start = |channel: &str, ports: &[u16]| {
            let mut consumer = Command::new(command[0]);
            consumer.args(&command[1..]).args(["orders", channel]);
            consumer.args(ports.iter().map(|port| format!("127.0.0.1:{port}")));
            Consumer::start(&mut consumer, setting.folder.join(channel))
        };
        vec![
            start("told_all", &setting.members),
            start("told_one", &[setting.survivor]),
        ]
    });
}

fn script_finds_producers(interpreter: &str, script: &str) {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/clients");
    finds_producers(&[interpreter.as_ref(), folder.join(script).as_ref()]);
}

#[test]
fn gnsq_of_python() {
    if runs("python3", "-c", "import gnsq") {
        script_finds_producers("python3", "gnsq_consumer.py");
    }
}

#[test]
fn pynsq_of_python() {
    if runs("python3", "-c", "import nsq; nsq.Reader") {
        script_finds_producers("python3", "pynsq_consumer.py");
    }
}

#[test]
fn nsqjs_of_javascript() {
    if runs("node", "-e", "require('nsqjs')") {
        script_finds_producers("node", "nsqjs_consumer.js");
    }
}

fn example(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("docs/examples")
        .join(name)
}

/// Runs an example of docs/watching.md, and kills the first member in its list of endpoints.
fn example_follows_a_topic(command: &mut Command) {
    let mut cluster = Cluster::start(3, &[]);
    let mut h1 = cluster.members[1].nsqd("h1");
    h1.registered("orders", "");
    let folder = tempfile::tempdir().unwrap();
    let members = cluster
        .members
        .iter()
        .map(|member| format!("127.0.0.1:{}", member.http));
    let command = command.arg("orders").args(members);
    let follower = Consumer::start(command, folder.path().join("follower"));
    wait_until("the example prints the nsqd", || follower.has("h1:4150"));
    cluster.members[0].kill();
    let mut h2 = cluster.members[2].nsqd("h2");
    h2.registered("orders", "");
    wait_until("it prints the new one", || follower.has("h1:4150 h2:4150"));
}

#[test]
fn example_in_python() {
    if runs("python3", "-c", "import json") {
        example_follows_a_topic(Command::new("python3").arg(example("watch.py")));
    }
}

#[test]
fn example_in_javascript() {
    if runs("node", "-e", "fetch") {
        example_follows_a_topic(Command::new("node").arg(example("watch.mjs")));
    }
}

#[test]
fn example_in_go() {
    if runs("go", "env", "GOROOT") {
        let folder = tempfile::tempdir().unwrap();
        let program = folder.path().join("watch");
        let mut build = Command::new("go");
        build.env("CGO_ENABLED", "0");
        build.args(["build", "-o"]).arg(&program);
        let built = build.arg(example("watch.go")).output().unwrap();
        assert!(built.status.success(), "{built:?}");
        example_follows_a_topic(&mut Command::new(program));
    }
}

#[test]
fn another_client() {
    match std::env::var_os("NSQ_CLIENT") {
        Some(program) => finds_producers(&[program.as_ref()]),
        None => skip("NSQ_CLIENT names no program"),
    }
}
