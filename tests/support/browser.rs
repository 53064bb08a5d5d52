//! Drives a headless Chromium through its debugging pipe.

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};

use raftlookupd_test_kit::skip::skip;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::{KillOnDrop, WAIT_TIMEOUT, wait_until};

/// Starts the browser with its debugging pipe, which is file descriptors 3 and 4.
const LAUNCH_SCRIPT: &str = r#"exec chromium "$@" 3<"$COMMANDS" 4>"$ANSWERS""#;

/// A name that the browser takes for another machine, although it leads to 127.0.0.1.
pub const REMOTE_HOST: &str = "member.test";

/// A browser with one tab.
pub struct Browser {
    _process: KillOnDrop,
    commands: File,
    responses: Receiver<Value>,
    session: Option<String>,
    last_command_id: u64,
    /// Errors of the page: exceptions, and violations of its content security policy.
    pub errors: Vec<String>,
    _dir: TempDir,
}

impl Browser {
    /// Starts the browser; `None` if Chromium is not installed.
    pub fn start() -> Option<Browser> {
        let found = Command::new("chromium").arg("--version").output();
        if !found.is_ok_and(|found| found.status.success()) {
            skip("install chromium");
            return None;
        }
        let dir = tempfile::tempdir().unwrap();
        let [commands, responses] = ["commands", "answers"].map(|name| dir.path().join(name));
        let status = Command::new("mkfifo")
            .args([&commands, &responses])
            .status();
        assert!(status.unwrap().success());
        let profile = dir.path().join("profile");
        let process = spawn_chromium(&profile, &commands, &responses);
        let commands = File::options().write(true).open(commands).unwrap();
        let mut browser = Browser {
            _process: KillOnDrop(process),
            commands,
            responses: spawn_reader(File::open(responses).unwrap()),
            session: None,
            last_command_id: 0,
            errors: Vec::new(),
            _dir: dir,
        };
        let tab = browser.call("Target.createTarget", json!({ "url": "about:blank" }));
        let attach = json!({ "targetId": tab["targetId"], "flatten": true });
        let session = browser.call("Target.attachToTarget", attach);
        browser.session = session["sessionId"].as_str().map(String::from);
        for domain in ["Page", "Runtime", "Log"] {
            browser.call(&format!("{domain}.enable"), json!({}));
        }
        Some(browser)
    }

    pub fn open(&mut self, url: &str) {
        self.call("Page.navigate", json!({ "url": url }));
    }

    /// Evaluates an expression in the page.
    pub fn evaluate(&mut self, expression: &str) -> Value {
        let expression = json!({ "expression": expression, "returnByValue": true });
        self.call("Runtime.evaluate", expression)["result"]["value"].clone()
    }

    /// Waits until the page shows all of these texts.
    pub fn wait_for_texts(&mut self, texts: &[&str]) {
        wait_until(&format!("the page shows {texts:?}"), || {
            let page_text = self.evaluate("document.body?.innerText");
            let page_text = page_text.as_str().unwrap_or_default();
            texts.iter().all(|text| page_text.contains(text))
        });
    }

    fn call(&mut self, method: &str, parameters: Value) -> Value {
        self.last_command_id += 1;
        let mut command =
            json!({ "id": self.last_command_id, "method": method, "params": parameters });
        if let Some(session) = &self.session {
            command["sessionId"] = session.as_str().into();
        }
        self.commands
            .write_all(format!("{command}\0").as_bytes())
            .unwrap();
        loop {
            let mut response = self.responses.recv_timeout(WAIT_TIMEOUT).unwrap();
            if response["id"] == self.last_command_id {
                assert!(response["error"].is_null(), "{method}: {response}");
                return response["result"].take();
            }
            let entry = &response["params"]["entry"];
            let is_error = match response["method"].as_str() {
                Some("Runtime.exceptionThrown") => true,
                // Failed requests are expected while members are killed.
                Some("Log.entryAdded") => entry["level"] == "error" && entry["source"] != "network",
                _ => false,
            };
            if is_error {
                self.errors.push(response["params"].to_string());
            }
        }
    }
}

fn spawn_chromium(profile: &Path, commands: &Path, responses: &Path) -> Child {
    let mut browser = Command::new("sh");
    browser.args(["-c", LAUNCH_SCRIPT, "sh"]);
    browser.args(["--headless", "--remote-debugging-pipe", "--no-first-run"]);
    browser.args(["--disable-gpu", "--disable-quic", "--disable-sync"]);
    browser.arg("--disable-background-networking");
    browser.arg("--disable-component-update");
    browser.arg(format!("--host-resolver-rules=MAP {REMOTE_HOST} 127.0.0.1"));
    browser.arg(format!("--user-data-dir={}", profile.display()));
    // The sandbox works neither for root nor without unprivileged user namespaces, which Ubuntu
    // 24.04 restricts. This browser opens only the pages of the test's own members.
    browser.arg("--no-sandbox");
    browser.env("COMMANDS", commands).env("ANSWERS", responses);
    let browser = browser.stdin(Stdio::null()).stdout(Stdio::null());
    browser.stderr(Stdio::null()).spawn().unwrap()
}

/// Reads zero-terminated messages until the browser exits.
fn spawn_reader(responses: File) -> Receiver<Value> {
    let (sender, received) = channel();
    std::thread::spawn(move || {
        for message in BufReader::new(responses).split(0).map_while(Result::ok) {
            let message = serde_json::from_slice(&message).unwrap();
            if sender.send(message).is_err() {
                return;
            }
        }
    });
    received
}
