//! Runs the subcommands of `raftlookupd`, and captures their output.

use std::process::{Child, Command, Stdio};

/// The result of a command.
#[derive(Debug)]
pub struct Done {
    pub code: Option<i32>,
    pub out: String,
    pub err: String,
}

impl Done {
    /// Asserts this exit status.
    #[track_caller]
    pub fn expect(self, code: i32) -> Done {
        assert_eq!(self.code, Some(code), "{self:?}");
        self
    }

    pub fn json(&self) -> serde_json::Value {
        serde_json::from_str(&self.out).unwrap_or_else(|error| panic!("{error} in {self:?}"))
    }
}

/// Runs `raftlookupd cluster` with these arguments, and the members at these ports as endpoints.
pub fn command(ports: &[u16], words: &[&str]) -> Done {
    finish(begin(ports, words))
}

/// Runs any subcommand, such as `lookup`, with the members at these ports as endpoints.
pub fn raftlookupd(ports: &[u16], words: &[&str]) -> Done {
    finish(start(ports, words))
}

/// Starts a `raftlookupd cluster` command without waiting for it.
pub fn begin(ports: &[u16], words: &[&str]) -> Child {
    start(ports, &[&["cluster"], words].concat())
}

/// Starts any subcommand without waiting for it.
pub fn start(ports: &[u16], words: &[&str]) -> Child {
    let endpoints: Vec<String> = ports
        .iter()
        .map(|port| format!("127.0.0.1:{port}"))
        .collect();
    Command::new(env!("CARGO_BIN_EXE_raftlookupd"))
        .args(words)
        .arg(format!("--endpoints={}", endpoints.join(",")))
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap()
}

/// Waits for a started command.
pub fn finish(command: Child) -> Done {
    let output = command.wait_with_output().unwrap();
    Done {
        code: output.status.code(),
        out: String::from_utf8(output.stdout).unwrap(),
        err: String::from_utf8(output.stderr).unwrap(),
    }
}
