//! Tests nsqlookupd's behaviour with readable conversations: the `*.txt` files in this directory.
//!
//! Every conversation runs against a single member, against a cluster of three, and against the real nsqlookupd if it
//! is on `PATH` or in `NSQ_BIN_DIR`. Conversations marked `(differs)`, in which raftlookupd deliberately behaves
//! differently, skip nsqlookupd. With three members, the nsqds of a conversation connect to one member and each HTTP
//! request goes to the next, so the cluster must respond like one nsqlookupd without delay. That needs `--nsqd-ack=commit`.
//! With the default settings, it holds only at the same member, so one follower gets all requests. `CONVERSATIONS=v1-` selects
//! the files whose names contain this text.
//!
//! # The notation
//!
//! `## ` starts a conversation, with an empty registry. `# ` starts a comment. An indented line
//! continues the previous one, without the indentation. `flags: ...` at the top of a file sets the
//! server's flags. Members visit the HTTP port that an nsqd announces, so 4151 stands for a port of the test's own.
//!
//! | V1 | |
//! |---|---|
//! | `c1 connects` | connects and sends the magic, `  V1`; also `c1 connects without magic` |
//! | `c1 is nsqd h1` | connects and sends IDENTIFY: host `h1`, ports 4150 and 4151, version 1.3.0 |
//! | `c1 > REGISTER t` | sends a line with LF |
//! | `c1 > IDENTIFY {...}` | sends `IDENTIFY`, LF, the length of the body, the body |
//! | `c1 sends PI` | sends exactly these bytes |
//! | `c1 < OK` | expects this response (framed by its length); also `c1 < OK, 500 times` |
//! | `c1 is closed` | expects the server to close the connection |
//! | `c1 says no more` | closes the sending side |
//! | `c1 leaves` | closes the sending side, and waits until the server has closed the connection |
//! | `c1 breaks off` | resets the connection |
//! | `c1 keeps sending PING` | from now on, before each attempt of an `eventually` |
//!
//! | HTTP | |
//! |---|---|
//! | `GET /topics` | sends a request on a new connection ... |
//! | `with Accept: text/html` | ... with a header (besides `Host` and `Content-Length`) ... |
//! | `with body topic=t` | ... and a body ... |
//! | `200 {"topics":[]}` | ... and expects this status and body |
//! | `header Allow: GET` | expects this header; also `no header Allow`, `no other header` |
//! | `eventually GET /topics` | repeats the request until the response matches; fails after a minute |
//! | `eventually not before 1s GET /topics` | also fails if the response matches within 1 s of the previous step |
//! | `w1 connects to HTTP` | then `w1 sends` raw bytes, and `w1 < 200 OK` |
//!
//! | the program | |
//! |---|---|
//! | `run --version` | runs the program with exactly these flags (`\x20` is a space within one) ... |
//! | `with file log_level = "info"` | ... and these lines in the file `<file>` |
//! | `start --tcp-address=<tcp> --http-address=<http>` | starts a server on free ports, and continues the conversation with it |
//! | `start again` | restarts it with its data |
//! | `signal TERM` | sends it a signal |
//! | `exit 0` | expects it to exit with this status |
//! | `stderr FATAL: <any>` | expects this line; also `stdout ...`, `stdout is empty` |
//!
//! Escapes are `\n`, `\r`, `\t`, `\0`, `\\` and `\xff`, and `<x*64>` repeats `x` 64 times. Expected
//! text may contain the placeholders `<any>`, `<number>` and `<remote c1>` (the remote address of
//! `c1`, `HOST:PORT`). Text that begins with `{` is JSON and only has JSON's escapes. It must be
//! compact and have its keys in this order; the order of lists is ignored. In JSON, placeholders
//! stand for whole values, including `<text>` (not empty) and `<negative>`, and `...` allows
//! further keys. Header names are case-insensitive, and `X-Raftlookupd-` headers are ignored.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // tests fail by panicking
#![allow(unreachable_pub)] // the modules are private to this test binary

#[path = "../support/mod.rs"]
mod support;

mod connection;
mod json;
mod retries;
mod runner;
mod script;
mod servers;
mod text;

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use retries::Retries;
use runner::ConversationRunner;
use script::Script;
use servers::{Ports, ServerKind, Servers};
use support::nsqd::nsqd_http_port;

/// How often a conversation is tried if it fails on a machine that is too slow for its timeouts.
const MAX_ATTEMPTS: usize = 5;

#[test]
fn conversations_pass_with_one_member() {
    run_all_scripts(&ServerKind::OneMember);
}

#[test]
fn conversations_pass_with_three_members() {
    run_all_scripts(&ServerKind::ThreeMembers);
}

#[test]
fn conversations_pass_with_a_follower_that_answers_on_receipt() {
    run_all_scripts(&ServerKind::FollowerOnReceipt);
}

#[test]
fn conversations_pass_with_nsqlookupd() {
    if let Some(program) = support::nsq_programs::find_program("nsqlookupd") {
        run_all_scripts(&ServerKind::Nsqlookupd(program));
    }
}

#[test]
fn a_server_that_refuses_every_second_request_fails() {
    let refuses = AtomicBool::new(true);
    let http = support::mock_http::serve(move |_, _| {
        let is_refused = refuses.fetch_not(Ordering::Relaxed);
        (if is_refused { 503 } else { 200 }, String::new())
    });
    let steps = "POST /topic/create?topic=orders\n200\n".repeat(10);
    let script = Script::parse(&format!("## Writes\n{steps}")).unwrap();
    let (retries, ports) = (Retries::default(), vec![Ports { tcp: 0, http }]);
    let mut runner = ConversationRunner::new(&ServerKind::OneMember, ports, &retries, 0);
    runner.run(&script.conversations[0]).unwrap();
    assert_eq!(
        retries.failures(),
        ["10 of 10 POST requests were refused or stale"]
    );
}

/// Runs all scripts. Scripts with the same flags share their servers.
fn run_all_scripts(server_kind: &ServerKind) {
    let mut by_flags: BTreeMap<Vec<String>, Vec<(String, Script)>> = BTreeMap::new();
    for (name, script) in load_scripts() {
        let scripts = by_flags.entry(script.flags.clone()).or_default();
        scripts.push((name, script));
    }
    let retries = &Retries::default();
    let mut failures: Vec<String> = std::thread::scope(|scope| {
        let threads: Vec<_> = by_flags
            .iter()
            .map(|(flags, scripts)| {
                scope.spawn(move || {
                    let servers = Servers::start(server_kind, flags);
                    let failures_of_thread = scripts.iter().flat_map(|(name, script)| {
                        run_script(server_kind, &servers, retries, name, script)
                    });
                    failures_of_thread.collect::<Vec<String>>()
                })
            })
            .collect();
        let ended = threads.into_iter().map(|thread| thread.join());
        ended.flat_map(Result::unwrap).collect()
    });
    failures.extend(retries.failures());
    let count = failures.len();
    assert!(count == 0, "{count} failures:\n\n{}", failures.join("\n\n"));
}

/// Runs a script, and returns its failures.
fn run_script(
    server_kind: &ServerKind,
    servers: &Servers,
    retries: &Retries,
    name: &str,
    script: &Script,
) -> Vec<String> {
    let mut failures = Vec::new();
    for (number, conversation) in script.conversations.iter().enumerate() {
        let skipped = match server_kind {
            ServerKind::OneMember => false,
            ServerKind::ThreeMembers | ServerKind::FollowerOnReceipt => {
                conversation.starts_programs()
            }
            ServerKind::Nsqlookupd(_) => conversation.differs,
        };
        if skipped {
            continue;
        }
        let mut attempts = 0;
        let result = loop {
            attempts += 1;
            let mut runner = ConversationRunner::new(server_kind, servers.ports(), retries, number);
            let result = runner.run(conversation);
            let is_final = !runner.is_inconclusive || attempts == MAX_ATTEMPTS;
            // The next conversation needs an empty registry, even after a failure.
            let cleaned = runner.clean_up();
            if is_final {
                break result.and(cleaned);
            }
        };
        if let Err(error) = result {
            let title = &conversation.title;
            failures.push(format!("{name}:{error}\nin \"{title}\", {server_kind:?}"));
        }
    }
    failures
}

fn load_scripts() -> Vec<(String, Script)> {
    let filter = std::env::var("CONVERSATIONS").unwrap_or_default();
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/conversations");
    let mut scripts = Vec::new();
    for file in fs::read_dir(dir).unwrap() {
        let path = file.unwrap().path();
        let name = path.file_name().unwrap().to_string_lossy().into_owned();
        if name.ends_with(".txt") && name.contains(&filter) {
            let script = Script::parse(&with_own_http_port(&fs::read_to_string(path).unwrap()));
            let script = script.unwrap_or_else(|error| panic!("{name}, {error}"));
            scripts.push((name, script));
        }
    }
    assert!(!scripts.is_empty(), "no script has {filter:?} in its name");
    scripts.sort_by(|(left, _), (right, _)| left.cmp(right));
    scripts
}

/// Replaces 4151 in the conversations that have an nsqd. Those that spell out the length of an IDENTIFY keep that port,
/// so they must not register a topic without the channels that the registry has for it.
fn with_own_http_port(script: &str) -> String {
    let port = nsqd_http_port().to_string();
    let conversations = script.split_inclusive("\n## ").map(|text| {
        let has_nsqd = text.contains("IDENTIFY") || text.contains(" is nsqd ");
        if has_nsqd && !text.contains(r"\0\0") {
            text.replace("4151", &port)
        } else {
            text.into()
        }
    });
    conversations.collect()
}
