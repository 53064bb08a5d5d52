//! Runs `raftlookupd dev`: a test cluster on this machine.
//!
//! Every member is a separate process, so `kill -9` has the same effect as in production.
//!
//! - `plan` determines what to start, as a [`TrialCluster`]. PURE.
//! - `setup` checks the plan against this machine, and stores it in the data path.
//! - `certs` creates the certificates and the token for `--secure`.
//! - `monitor` polls the members, and turns the observations into messages for the user.
//!
//! The members stop when this process ends, even if it is killed: each one reads from a pipe that
//! only this process holds open. A member that dies is not restarted; instead, the command for it
//! is printed.

mod plan;
mod secured;
mod setup;
mod story;

use std::io::{IsTerminal, Write};
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use tokio::io::{AsyncBufReadExt, AsyncRead, BufReader};
use tokio::process::{Child, ChildStdin, Command};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::error::Failed;
use crate::signals::stop_when_told;
use plan::{Place, TrialCluster};
use secured::Secured;
use story::{STATUS_TARGET, Story};

/// Starts the cluster and reports events, until a signal stops everything.
pub(super) async fn run(dev: Dev) -> Result<(), Failed> {
    let plan = TrialCluster::new(dev)?;
    plan.check_ports()?;
    plan.remember()?;
    if let Some(secured) = &plan.secured {
        secured.prepare()?;
    }
    let stop = stop_when_told(false)?;
    let screen = Screen::new(&plan);
    let started: Result<Vec<_>, Failed> = plan
        .members
        .iter()
        .map(|place| start(&plan, place))
        .collect();
    let started = started?;
    let pids: Vec<u32> = started.iter().map(|process| process.pid).collect();
    screen.block(&plan.table(&pids));
    screen.block(&plan.commands(&pids));
    let mut processes = JoinSet::new();
    for (index, process) in started.into_iter().enumerate() {
        processes.spawn(process.tend(index, screen.clone(), stop.clone()));
    }

    let mut story = Story::new(&plan, &pids);
    let (seen, mut sightings) = mpsc::channel(1);
    let authorization = plan.secured.as_ref().and_then(Secured::authorization);
    let watching = tokio::spawn(story::watch(plan.http_ports(), authorization, seen));
    let all_ended = loop {
        let lines = tokio::select! {
            Some(ended) = processes.join_next() => match ended {
                Ok((index, how)) => story.ended(index, &how),
                // Happens only when the runtime shuts down.
                Err(_) => Vec::new(),
            },
            Some(sighting) = sightings.recv() => story.seen(&sighting),
            () = stop.cancelled() => break false,
        };
        lines.iter().for_each(|line| screen.say(line));
        if processes.is_empty() && !story.ever_ready() {
            break true;
        }
    };
    watching.abort();
    if all_ended {
        return Err(Failed::other(
            "no member could start; see the messages above",
        ));
    }
    screen.say("stopping all members");
    while processes.join_next().await.is_some() {}
    story.left_over().iter().for_each(|line| screen.say(line));
    let again = format!("stopped; the data remains in {}", plan.data_path.display());
    screen.say(&again);
    Ok(())
}

/// All members run on this host.
pub(super) const HOST: &str = "127.0.0.1";

/// Runs a test cluster on this machine.
///
/// Starts members n1, n2, n3, ... as separate processes on 127.0.0.1, shows their logs and state,
/// and stops all of them on Ctrl-C. The next start continues with their data.
#[derive(Debug, Args)]
pub(super) struct Dev {
    /// Number of members [default: the number already in the data path, or 3]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=9))]
    pub(super) nodes: Option<u16>,
    /// Directory for the members' data directories
    #[arg(long, default_value = "./raftlookupd-data-dev")]
    pub(super) data_path: PathBuf,
    /// TCP port of the first member, n1. Its HTTP port is one higher and its peer port two higher. Each further member
    /// adds 100 [default: the port already used in the data path, or 4160]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
    pub(super) base_port: Option<u16>,
    /// Enable TLS between members, HTTPS and an access token. Certificates are generated in the data path. The HTTPS
    /// port of n1 is its TCP port plus 3
    #[arg(long)]
    pub(super) secure: bool,
    /// Flags to pass to every member, such as --log-level=debug
    #[arg(last = true, value_name = "MEMBER FLAGS")]
    pub(super) member_flags: Vec<String>,
}

/// How long a member may take to stop before it is killed.
const STOP: Duration = Duration::from_secs(5);

/// A running member.
struct Process {
    pid: u32,
    child: Child,
    /// The member stops when this pipe is closed. The system closes it at the latest when this process ends.
    stdin: Option<ChildStdin>,
}

/// Starts a member.
fn start(plan: &TrialCluster, place: &Place) -> Result<Process, Failed> {
    let mut command = Command::new(&plan.program);
    for (name, _) in std::env::vars_os() {
        // These variables are meant for a single member.
        if name.to_string_lossy().starts_with("RAFTLOOKUPD_") {
            command.env_remove(name);
        }
    }
    command
        .args(plan.flags(place))
        .args(["--log-prefix=", "--stop-on-stdin-eof"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        // Ctrl-C in this terminal must not reach the members: a second signal would end them
        // immediately.
        .process_group(0)
        .kill_on_drop(true);
    let mut child = command
        .spawn()
        .map_err(|error| Failed::other(format!("cannot start a member process: {error}")))?;
    Ok(Process {
        pid: child.id().unwrap_or(0),
        stdin: child.stdin.take(),
        child,
    })
}

impl Process {
    /// Shows the member's output until the member exits, and stops the member when `stop` is cancelled. Returns a
    /// description of how it exited.
    async fn tend(
        mut self,
        index: usize,
        screen: Screen,
        stop: CancellationToken,
    ) -> (usize, String) {
        let mut readers = JoinSet::new();
        if let Some(stdout) = self.child.stdout.take() {
            readers.spawn(show_lines(stdout, index, screen.clone()));
        }
        if let Some(stderr) = self.child.stderr.take() {
            readers.spawn(show_lines(stderr, index, screen));
        }
        let ended = tokio::select! {
            ended = self.child.wait() => Some(ended),
            () = stop.cancelled() => None,
        };
        let ended = match ended {
            Some(ended) => ended,
            None => {
                self.stdin.take();
                match tokio::time::timeout(STOP, self.child.wait()).await {
                    Ok(ended) => ended,
                    Err(_) => match self.child.kill().await {
                        Ok(()) => self.child.wait().await,
                        Err(error) => Err(error),
                    },
                }
            }
        };
        // Print the member's last lines before the message about its exit.
        readers.join_all().await;
        (index, describe(ended))
    }
}

fn describe(ended: std::io::Result<ExitStatus>) -> String {
    use std::os::unix::process::ExitStatusExt;
    match ended {
        Ok(status) => match (status.code(), status.signal()) {
            (Some(code), _) => format!("ended with exit code {code}"),
            (None, Some(signal)) => format!("was killed by signal {signal}"),
            (None, None) => format!("ended: {status}"),
        },
        Err(error) => format!("cannot be monitored: {error}"),
    }
}

async fn show_lines(from: impl AsyncRead + Unpin, index: usize, screen: Screen) {
    let mut from = BufReader::new(from);
    let mut line = Vec::new();
    while let Ok(1..) = from.read_until(b'\n', &mut line).await {
        let text = String::from_utf8_lossy(&line);
        // Hide log lines about our own status requests.
        if !text.contains(STATUS_TARGET) {
            screen.member_line(index, text.trim_end());
        }
        line.clear();
    }
}

/// Prints to standard output. Cheap to clone.
#[derive(Clone)]
struct Screen {
    names: Arc<Vec<String>>,
    colours: bool,
}

impl Screen {
    fn new(plan: &TrialCluster) -> Screen {
        let names = plan.members.iter().map(|place| place.name.clone());
        let wanted = std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
        Screen {
            names: Arc::new(names.collect()),
            colours: wanted && std::io::stdout().is_terminal(),
        }
    }

    /// Prints a member's log line.
    fn member_line(&self, index: usize, line: &str) {
        let name = self.names.get(index).map_or("?", String::as_str);
        // Cyan, yellow, green, magenta, blue.
        let colour = [36, 33, 32, 35, 34][index % 5];
        self.write(&format!("{} | {line}\n", self.coloured(name, colour)));
    }

    /// Prints a message. Only its first line is marked, so that commands on the following lines can
    /// be copied.
    fn say(&self, line: &str) {
        self.write(&format!("{} {line}\n", self.coloured("==>", 1)));
    }

    /// Prints several lines unchanged.
    fn block(&self, text: &str) {
        self.write(&format!("{text}\n"));
    }

    fn coloured(&self, text: &str, colour: u8) -> String {
        if self.colours {
            format!("\u{1b}[{colour}m{text}\u{1b}[0m")
        } else {
            text.to_string()
        }
    }

    fn write(&self, text: &str) {
        // A single write, so that lines do not mix. A closed pipe does not stop the cluster.
        let _ = std::io::stdout().lock().write_all(text.as_bytes());
    }
}

#[cfg(test)]
mod tests {
    use crate::commands::{Tree, parsed};

    #[test]
    fn flags() {
        let read = |words: &[&str]| match parsed(&format!("dev {}", words.join(" ")))? {
            Tree::Dev(dev) => Ok::<_, crate::error::Error>(dev),
            other => panic!("{other:?}"),
        };
        let args = read(&[]).unwrap();
        assert_eq!((args.nodes, args.base_port), (None, None));
        let args = read(&[
            "--nodes",
            "5",
            "--base-port=5000",
            "--",
            "--log-level=debug",
        ])
        .unwrap();
        assert_eq!((args.nodes, args.base_port), (Some(5), Some(5000)));
        assert_eq!(args.member_flags, ["--log-level=debug"]);
        for words in [
            &["--nodes=0"][..],
            &["--nodes=10"],
            &["--base-port=0"],
            &["stray"],
            &["--x"],
        ] {
            assert!(read(words).is_err(), "{words:?}");
        }
    }
}
