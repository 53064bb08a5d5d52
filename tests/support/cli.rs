//! Runs the subcommands of `raftlookupd`, and captures their output.

use std::fs;
use std::io::{BufRead, BufReader, Read};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::thread;

/// The result of a command.
#[derive(Debug)]
pub struct CommandOutput {
    pub code: Option<i32>,
    pub stdout: String,
    pub stderr: String,
}

impl CommandOutput {
    /// Asserts this exit status.
    #[track_caller]
    pub fn expect_code(self, code: i32) -> CommandOutput {
        assert_eq!(self.code, Some(code), "{self:?}");
        self
    }

    /// Asserts this exit status, and that the standard output contains this text.
    #[track_caller]
    pub fn expect_stdout(self, code: i32, text: &str) -> CommandOutput {
        assert!(self.stdout.contains(text), "no {text:?} in {self:?}");
        self.expect_code(code)
    }

    /// Asserts this exit status, and that the standard error contains this text.
    #[track_caller]
    pub fn expect_stderr(self, code: i32, text: &str) -> CommandOutput {
        assert!(self.stderr.contains(text), "no {text:?} in {self:?}");
        self.expect_code(code)
    }

    pub fn json(&self) -> serde_json::Value {
        serde_json::from_str(&self.stdout).unwrap_or_else(|error| panic!("{error} in {self:?}"))
    }
}

/// Prepares `raftlookupd` with these arguments, so that its output is captured.
pub fn program_command(args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_raftlookupd"));
    command.args(args).stdin(Stdio::null());
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

pub fn run_command(command: &mut Command) -> CommandOutput {
    wait_for_output(command.spawn().unwrap())
}

/// Runs `raftlookupd` with exactly these arguments.
pub fn run_program(args: &[&str]) -> CommandOutput {
    run_command(&mut program_command(args))
}

/// Runs `raftlookupd cluster` with these arguments, and the members at these ports as endpoints.
pub fn run_cluster_command(ports: &[u16], args: &[&str]) -> CommandOutput {
    wait_for_output(spawn_cluster_command(ports, args))
}

/// Runs any subcommand, such as `lookup`, with the members at these ports as endpoints.
pub fn run_cli(ports: &[u16], args: &[&str]) -> CommandOutput {
    wait_for_output(spawn_cli(ports, args))
}

/// Starts a `raftlookupd cluster` command without waiting for it.
pub fn spawn_cluster_command(ports: &[u16], args: &[&str]) -> Child {
    spawn_cli(ports, &[&["cluster"], args].concat())
}

/// Starts any subcommand without waiting for it.
pub fn spawn_cli(ports: &[u16], args: &[&str]) -> Child {
    let endpoints = Vec::from_iter(ports.iter().map(|port| format!("127.0.0.1:{port}")));
    let flag = format!("--endpoints={}", endpoints.join(","));
    program_command(args).arg(flag).spawn().unwrap()
}

/// Reads the output of a running command on another thread, so that a test can wait for a line with a deadline.
pub fn spawn_line_reader(output: impl Read + Send + 'static) -> Receiver<String> {
    let (sender, receiver) = mpsc::channel();
    let mut lines = BufReader::new(output).lines().map_while(Result::ok);
    thread::spawn(move || lines.try_for_each(|line| sender.send(line)));
    receiver
}

/// Waits for a started command.
pub fn wait_for_output(child: Child) -> CommandOutput {
    let output = child.wait_with_output().unwrap();
    CommandOutput {
        code: output.status.code(),
        stdout: String::from_utf8(output.stdout).unwrap(),
        stderr: String::from_utf8(output.stderr).unwrap(),
    }
}

/// Runs `raftlookupd token`, appends its lines to the file, and returns the token.
pub fn new_token(file: &Path, name: &str, scope: &str) -> String {
    let output = run_program(&["token", name, "--scope", scope]).expect_code(0);
    let text = fs::read_to_string(file).unwrap_or_default();
    fs::write(file, text + &output.stdout).unwrap();
    output.stderr.trim().to_string()
}
