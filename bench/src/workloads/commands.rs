//! Runs raftlookupd's commands, and measures their time and memory.

use std::net::SocketAddr;
use std::process::Stdio;
use std::time::{Duration, Instant};

use serde_json::{Map, Value, json};
use tempfile::{NamedTempFile, TempPath};
use tokio::process::Command;

use super::ScenarioContext;
use super::workers::channel_name;
use crate::error::{Error, Result};
use crate::targets::memory_bytes;

const MEMORY_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A command that has ended.
pub(super) struct CommandRun {
    is_success: bool,
    output: String,
    errors: String,
    duration: Duration,
    peak_bytes: u64,
}

impl CommandRun {
    /// Checks the length of a list in the result, so that a command that fails early does not count as fast.
    pub(super) fn expect_len(&self, pointer: &str, expected: usize) -> Result<()> {
        let result: Value = serde_json::from_str(&self.output).unwrap_or_default();
        let found = result
            .pointer(pointer)
            .and_then(Value::as_array)
            .map(Vec::len);
        self.check(
            found == Some(expected),
            &format!("{pointer} has {found:?} entries instead of {expected}"),
        )
    }

    /// Checks that the command has succeeded, and how often it has printed a text to either stream.
    pub(super) fn expect_text(&self, text: &str, expected: usize) -> Result<()> {
        self.expect_success()?;
        let found = self.output.matches(text).count() + self.errors.matches(text).count();
        self.check(
            found == expected,
            &format!("it printed {text:?} {found} times instead of {expected}"),
        )
    }

    pub(super) fn expect_success(&self) -> Result<()> {
        self.check(self.is_success, "it failed")
    }

    fn check(&self, is_expected: bool, problem: &str) -> Result<()> {
        if is_expected {
            return Ok(());
        }
        let reason = format!("{problem}: {}", self.errors);
        Err(Error::io("run a command")(std::io::Error::other(reason)))
    }

    pub(super) fn record(&self, context: &mut ScenarioContext<'_>, workload: &str) {
        context.record(workload, "s", self.duration.as_secs_f64());
        context.record(workload, "peak MB", self.peak_bytes as f64 / 1e6);
    }
}

/// Runs a command with JSON output.
pub(super) async fn run_command(
    context: &ScenarioContext<'_>,
    endpoint: SocketAddr,
    args: &[&str],
) -> Result<CommandRun> {
    run_text_command(context, endpoint, &[args, &["--output=json"]].concat()).await
}

pub(super) async fn run_text_command(
    context: &ScenarioContext<'_>,
    endpoint: SocketAddr,
    args: &[&str],
) -> Result<CommandRun> {
    let started = Instant::now();
    let child = Command::new(&context.target.program)
        .args(args)
        .arg(format!("--endpoints={endpoint}"))
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(Error::io("start a command"))?;
    let (pid, mut peak_bytes) = (child.id().unwrap_or_default(), 0);
    let mut ended = std::pin::pin!(child.wait_with_output());
    let output = loop {
        peak_bytes = memory_bytes(pid, "VmHWM:").unwrap_or(peak_bytes);
        if let Ok(output) = tokio::time::timeout(MEMORY_POLL_INTERVAL, &mut ended).await {
            break output.map_err(Error::io("run a command"))?;
        }
    };
    Ok(CommandRun {
        duration: started.elapsed(),
        is_success: output.status.success(),
        output: String::from_utf8_lossy(&output.stdout).into(),
        errors: String::from_utf8_lossy(&output.stderr).into(),
        peak_bytes,
    })
}

/// Writes a file for `apply`, in which each topic has this many channels.
pub(super) fn declaration(topics: &[String], channels: usize) -> Result<TempPath> {
    let channels: Value = (0..channels).map(channel_name).collect();
    let topics: Map<_, _> = topics
        .iter()
        .map(|topic| (topic.clone(), channels.clone()))
        .collect();
    let content = json!({"set": "bench", "topics": topics});
    let file = NamedTempFile::new().map_err(Error::io("create a file"))?;
    std::fs::write(&file, content.to_string()).map_err(Error::io("write a file"))?;
    Ok(file.into_temp_path())
}

/// Declares this many channels for each topic, without changing any nsqd.
pub(super) async fn declare(
    context: &ScenarioContext<'_>,
    topics: &[String],
    channels: usize,
) -> Result<()> {
    let endpoint = context.target.members[context.target.follower().await?].http;
    let file = declaration(topics, channels)?;
    let run = run_command(context, endpoint, &["apply", &file.to_string_lossy()]).await?;
    run.expect_len("/declared", topics.len() * channels)
}
