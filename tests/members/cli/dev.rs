//! Tests `raftlookupd dev`.

use std::fs::File;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU16, Ordering};

use raftlookupd_test_kit::skip::skip;

use crate::support::timing::LONG_ELECTION_TIMEOUT_FLAG;
use crate::support::{KillOnDrop, assert_contains, http, signal, wait_for, wait_until};

/// A running `raftlookupd dev`.
struct DevProcess {
    /// The members stop with it.
    process: KillOnDrop,
    stdout_path: PathBuf,
}

impl DevProcess {
    fn start(dir: &Path, base_port: u16, flags: &[&str]) -> DevProcess {
        let stdout_path = dir.join("screen");
        let process = Command::new(env!("CARGO_BIN_EXE_raftlookupd"))
            .arg("dev")
            .arg(format!("--base-port={base_port}"))
            .arg(format!("--data-path={}", dir.join("data").display()))
            .args(flags)
            .args(["--", LONG_ELECTION_TIMEOUT_FLAG])
            .stdin(Stdio::null())
            .stdout(File::create(&stdout_path).unwrap())
            .stderr(File::create(dir.join("stderr")).unwrap())
            .spawn();
        DevProcess {
            process: KillOnDrop(process.unwrap()),
            stdout_path,
        }
    }

    fn stdout(&self) -> String {
        std::fs::read_to_string(&self.stdout_path).unwrap()
    }

    fn wait_for_output(&self, text: &str) {
        wait_until(text, || self.stdout().contains(text));
    }

    /// Reads a pid from the table of members.
    fn pid(&self, member: &str) -> u32 {
        let stdout = self.stdout();
        let row = stdout
            .lines()
            .find(|line| line.split_whitespace().next() == Some(member));
        let pid = row.unwrap().split_whitespace().nth(4);
        pid.unwrap().parse().unwrap()
    }

    fn stop_with_signal(&mut self, signal_name: &str) -> Option<i32> {
        signal(signal_name, self.process.0.id());
        wait_for("dev ends", || self.process.0.try_wait().unwrap()).code()
    }
}

impl Drop for DevProcess {
    fn drop(&mut self) {
        if std::thread::panicking() {
            // `dev` prints the logs of its members.
            for path in [
                &self.stdout_path,
                &self.stdout_path.with_file_name("stderr"),
            ] {
                let output = std::fs::read_to_string(path).unwrap_or_default();
                eprintln!("--- {}\n{output}", path.display());
            }
        }
    }
}

/// Returns a base port below the ports of other tests. Each call uses different ports within every hundred.
fn free_base_port() -> u16 {
    static CALLS: AtomicU16 = AtomicU16::new(0);
    let free = |port: u16| TcpListener::bind(("127.0.0.1", port)).is_ok();
    wait_for("twelve free ports", || {
        let call = CALLS.fetch_add(1, Ordering::Relaxed);
        let base = 10_000 + (std::process::id() % 13) as u16 * 300 + call % 25 * 4;
        let members = [0, 100, 200].map(|member| base + member);
        let mut all = members.iter().flat_map(|port| *port..port + 4);
        all.all(free).then_some(base)
    })
}

fn are_ports_closed(base_port: u16) -> bool {
    [1, 101, 201]
        .iter()
        .all(|http_port| http::request(base_port + http_port, "GET", "/ping").is_none())
}

#[test]
fn a_killed_member_is_restarted_by_the_printed_command() {
    let dir = tempfile::tempdir().unwrap();
    let base_port = free_base_port();
    let mut dev = DevProcess::start(dir.path(), base_port, &[]);
    dev.wait_for_output("==> ready: ");
    let stdout = dev.stdout();
    let (before, after) = stdout.split_once("==> ready: ").unwrap();
    assert!(
        !before.contains("curl ") && after.contains("curl "),
        "{stdout}"
    );
    wait_until("the topic is created", || {
        let created = http::request(base_port + 201, "POST", "/topic/create?topic=orders");
        created.is_some_and(|created| created.status == 200)
    });

    signal("KILL", dev.pid("n2"));
    dev.wait_for_output("was killed by signal 9; to start it again");
    let stdout = dev.stdout();
    let command = stdout.lines().find(|line| line.contains(" --name=n2 "));
    let mut by_hand = Command::new("sh")
        .args(["-c", &format!("exec {}", command.unwrap())])
        .stdin(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    dev.wait_for_output("==> n2 is back");
    let topics = || http::request(base_port + 101, "GET", "/topics");
    wait_until("n2 knows the topic", || {
        topics().is_some_and(|response| response.body.contains("orders"))
    });

    assert_eq!(dev.stop_with_signal("TERM"), Some(0));
    let stdout = dev.stdout();
    assert_contains(&stdout, "n2 was started by hand and is still running");
    assert!(stdout.contains("MEMBER: n1") && !stdout.contains("POST /topic/create"));
    signal("TERM", by_hand.id());
    assert_eq!(by_hand.wait().unwrap().code(), Some(0));
    assert!(are_ports_closed(base_port));

    let mut again = DevProcess::start(dir.path(), base_port, &[]);
    again.wait_for_output("==> ready: ");
    wait_until("the topic is still there", || {
        topics().is_some_and(|response| response.body.contains("orders"))
    });
    assert_eq!(again.stop_with_signal("INT"), Some(0));
}

#[test]
fn the_printed_commands_reach_a_secure_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let base_port = free_base_port();
    let mut dev = DevProcess::start(dir.path(), base_port, &["--secure"]);
    dev.wait_for_output("==> ready: ");
    let stdout = dev.stdout();
    let run = |start: &str, rest: &str| {
        let command = stdout.lines().find(|line| line.contains(start)).unwrap();
        let command = format!("{command} {rest}");
        let output = Command::new("sh").args(["-c", &command]).output().unwrap();
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    };
    wait_until("status shows the last member", || {
        run(" status --", "").contains("n3")
    });
    if Command::new("curl").arg("--version").output().is_err() {
        skip("install curl");
    } else {
        wait_until("the last member has loaded", || {
            run("curl --cacert ", "--silent --show-error") == r#"{"message":"TOPIC_NOT_FOUND"}"#
        });
    }
    let refused = http::request(base_port + 1, "GET", "/topics").unwrap();
    assert_eq!(refused.status, 401);
    assert_eq!(dev.stop_with_signal("INT"), Some(0));
}

#[test]
fn the_members_stop_even_if_dev_is_killed() {
    let dir = tempfile::tempdir().unwrap();
    let base_port = free_base_port();
    let mut dev = DevProcess::start(dir.path(), base_port, &[]);
    dev.wait_for_output("==> ready: ");
    assert_eq!(dev.stop_with_signal("KILL"), None);
    wait_until("the members end", || are_ports_closed(base_port));
}

#[test]
fn a_port_in_use_is_reported_before_anything_starts() {
    let dir = tempfile::tempdir().unwrap();
    let base_port = free_base_port();
    let _taken = TcpListener::bind(("127.0.0.1", base_port + 102)).unwrap();
    let mut dev = DevProcess::start(dir.path(), base_port, &[]);
    let status = wait_for("dev ends", || dev.process.0.try_wait().unwrap());
    assert_eq!(status.code(), Some(1));
    let stderr = std::fs::read_to_string(dir.path().join("stderr")).unwrap();
    let text = format!("{} (n2 peers: address already in use)", base_port + 102);
    assert!(stderr.contains(&text), "{stderr}");
    assert_eq!(stderr.lines().count(), 1, "{stderr}");
    assert_eq!(dev.stdout(), "");
    assert!(!dir.path().join("data").exists());
}
