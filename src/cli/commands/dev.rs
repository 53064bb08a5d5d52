//! Runs `raftlookupd dev`: a test cluster on this machine.
//!
//! Every member is a separate process, so `kill -9` has the same effect as in production.
//!
//! - `plan` determines what to start, as a [`ClusterPlan`]. PURE.
//! - `setup` checks the plan against this machine, and stores it in the data path.
//! - `certs` creates the certificates and the token for `--secure`.
//! - `monitor` polls the members, and turns the observations into messages for the user.
//!
//! The members stop when this process ends, even if it is killed: each one reads from a pipe that
//! only this process holds open. A member that dies is not restarted; instead, the command for it
//! is printed.

mod certs;
mod monitor;
mod plan;
mod setup;

use std::io::{IsTerminal, Write};
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use clap::Args;
use hyper::StatusCode;
use tokio::io::{AsyncBufReadExt, AsyncRead, BufReader};
use tokio::process::{Child, ChildStdin, Command};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::error::CliError;
use crate::server::signals::shutdown_signal;
use certs::DevCredentials;
use monitor::{Monitor, STATUS_PATH};
use plan::{ClusterPlan, MemberSpec, member_name};

/// Starts the cluster and reports events, until a signal stops everything.
pub(crate) async fn run(dev: DevCommand) -> Result<(), CliError> {
    let plan = ClusterPlan::new(dev)?;
    plan.check_ports()?;
    plan.save_base_port()?;
    if let Some(credentials) = &plan.credentials {
        credentials.create_if_missing()?;
    }
    let stop = shutdown_signal(false)?;
    let console = Console::new(&plan);
    let spawned = plan.members.iter().map(|spec| spawn_member(&plan, spec));
    let started = spawned.collect::<Result<Vec<_>, _>>()?;
    let pids: Vec<u32> = started.iter().map(|process| process.pid).collect();
    console.print_block(&plan.member_table(&pids));
    let mut processes = JoinSet::new();
    for (index, process) in started.into_iter().enumerate() {
        processes.spawn(process.supervise(index, console, stop.clone()));
    }

    let mut monitor = Monitor::new(&plan, &pids);
    let (observation_tx, mut observation_rx) = mpsc::channel(1);
    let credentials = plan.credentials.as_ref();
    let token = credentials.and_then(DevCredentials::load_token);
    let ports = plan.members.iter().map(|member| member.http_port).collect();
    let poller = tokio::spawn(monitor::poll_members(ports, token, observation_tx));
    let mut examples = Some(plan.example_commands());
    loop {
        let mut lines = tokio::select! {
            Some(exit) = processes.join_next() => match exit {
                Ok((index, description)) => monitor.on_exit(index, &description),
                // Happens only when the runtime shuts down.
                Err(_) => Vec::new(),
            },
            Some(observations) = observation_rx.recv() => monitor.observe(&observations),
            () = stop.cancelled() => break,
        };
        // They follow the line that says `ready`, or the members' first log lines would push them off the screen.
        if let Some(ready) = lines.last_mut()
            && let Some(examples) = examples.take_if(|_| monitor.has_had_leader())
        {
            *ready += &format!("\n\n{examples}");
        }
        lines.iter().for_each(|line| console.print_message(line));
        if processes.is_empty() && !monitor.has_had_leader() {
            poller.abort();
            let reason = "no member could start; see the messages above";
            return Err(CliError::other(reason));
        }
    }
    poller.abort();
    console.print_message("stopping all members");
    while processes.join_next().await.is_some() {}
    for line in monitor.manual_stop_reminders() {
        console.print_message(&line);
    }
    let message = format!("stopped; the data remains in {}", plan.data_path.display());
    console.print_message(&message);
    Ok(())
}

/// All members run on this host.
pub(crate) const HOST: &str = "127.0.0.1";

/// Runs a test cluster on this machine.
///
/// Starts members n1, n2, n3, ... as separate processes on 127.0.0.1, shows their logs and state,
/// and stops all of them on Ctrl-C. The next start continues with their data.
#[derive(Debug, Args)]
pub(crate) struct DevCommand {
    /// Number of members [default: the number already in the data path, or 3]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=9))]
    pub(crate) nodes: Option<u16>,
    /// Directory for the members' data directories
    #[arg(long, default_value = "./raftlookupd-data-dev")]
    pub(crate) data_path: PathBuf,
    /// TCP port of the first member, n1. Its HTTP port is one higher and its peer port two higher. Each further member
    /// adds 100 [default: the port already used in the data path, or 4160]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) base_port: Option<u16>,
    /// Enable TLS between members, HTTPS and an access token. Certificates are generated in the data path. The HTTPS
    /// port of n1 is its TCP port plus 3
    #[arg(long)]
    pub(crate) secure: bool,
    /// Flags to pass to every member, such as --log-level=info, which also shows HTTP requests
    #[arg(last = true, value_name = "MEMBER FLAGS")]
    pub(crate) member_flags: Vec<String>,
}

/// How long a member may take to stop before it is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// A running member.
struct MemberProcess {
    pid: u32,
    child: Child,
    /// The member stops when this pipe is closed. The system closes it at the latest when this process ends.
    stdin: Option<ChildStdin>,
}

/// Starts a member.
fn spawn_member(plan: &ClusterPlan, member: &MemberSpec) -> Result<MemberProcess, CliError> {
    let mut command = Command::new(&plan.program);
    for (name, _) in std::env::vars_os() {
        // These variables are meant for a single member.
        if name.to_string_lossy().starts_with("RAFTLOOKUPD_") {
            command.env_remove(name);
        }
    }
    command
        .args(plan.flags_for(member))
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
        .map_err(|error| CliError::other(format!("cannot start a member process: {error}")))?;
    Ok(MemberProcess {
        pid: child.id().unwrap_or(0),
        stdin: child.stdin.take(),
        child,
    })
}

impl MemberProcess {
    /// Shows the member's output until the member exits, and stops the member when `stop` is cancelled. Returns a
    /// description of how it exited.
    async fn supervise(
        mut self,
        index: usize,
        console: Console,
        stop: CancellationToken,
    ) -> (usize, String) {
        let mut readers = JoinSet::new();
        if let Some(stdout) = self.child.stdout.take() {
            readers.spawn(forward_output(stdout, index, console));
        }
        if let Some(stderr) = self.child.stderr.take() {
            readers.spawn(forward_output(stderr, index, console));
        }
        let exit = tokio::select! {
            exit = self.child.wait() => exit,
            () = stop.cancelled() => self.stop().await,
        };
        // Print the member's last lines before the message about its exit.
        readers.join_all().await;
        (index, describe_exit(exit))
    }

    async fn stop(&mut self) -> std::io::Result<ExitStatus> {
        self.stdin.take();
        if let Ok(exit) = tokio::time::timeout(STOP_TIMEOUT, self.child.wait()).await {
            return exit;
        }
        self.child.kill().await?;
        self.child.wait().await
    }
}

fn describe_exit(exit: std::io::Result<ExitStatus>) -> String {
    use std::os::unix::process::ExitStatusExt;
    match exit {
        Ok(status) => match (status.code(), status.signal()) {
            (Some(code), _) => format!("ended with exit code {code}"),
            (None, Some(signal)) => format!("was killed by signal {signal}"),
            (None, None) => format!("ended: {status}"),
        },
        Err(error) => format!("cannot be monitored: {error}"),
    }
}

async fn forward_output(reader: impl AsyncRead + Unpin, index: usize, console: Console) {
    let mut reader = BufReader::new(reader);
    let mut line = Vec::new();
    while let Ok(1..) = reader.read_until(b'\n', &mut line).await {
        let text = String::from_utf8_lossy(&line);
        // This command's own requests are never shown.
        if !text.contains(STATUS_PATH) && (console.shows_requests || !is_request_line(&text)) {
            console.print_member_line(index, text.trim_end());
        }
        line.clear();
    }
}

/// Whether a log line reports an HTTP request, as in `INFO: 200 GET /topics`.
fn is_request_line(line: &str) -> bool {
    let status = line
        .split_once("INFO: ")
        .and_then(|(_, message)| message.split_once(' '));
    status.is_some_and(|(status, rest)| status.parse::<StatusCode>().is_ok() && rest.contains(" /"))
}

/// Prints to standard output.
#[derive(Clone, Copy)]
struct Console {
    use_colours: bool,
    /// Requests would bury the messages about the cluster, so the user has to ask for them with a log level.
    shows_requests: bool,
}

impl Console {
    fn new(plan: &ClusterPlan) -> Console {
        let colours_allowed = std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
        Console {
            use_colours: colours_allowed && std::io::stdout().is_terminal(),
            shows_requests: plan
                .member_flags
                .iter()
                .any(|flag| flag.contains("-log-level")),
        }
    }

    /// Prints a member's log line.
    fn print_member_line(&self, index: usize, line: &str) {
        let name = member_name(index + 1);
        // Cyan, yellow, green, magenta, blue.
        let colour = [36, 33, 32, 35, 34][index % 5];
        self.write(&format!("{} | {line}\n", self.coloured(&name, colour)));
    }

    /// Prints a message. Only its first line is marked, so that commands on the following lines can
    /// be copied.
    fn print_message(&self, line: &str) {
        self.write(&format!("{} {line}\n", self.coloured("==>", 1)));
    }

    /// Prints several lines unchanged.
    fn print_block(&self, text: &str) {
        self.write(&format!("{text}\n"));
    }

    fn coloured(&self, text: &str, colour: u8) -> String {
        if self.use_colours {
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
