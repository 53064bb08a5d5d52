//! Runs the servers for conversations.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use tempfile::TempDir;

use crate::support::cluster::Cluster;
use crate::support::member::OK_MEANS_COMMIT;
use crate::support::{free_port, http, signal, wait_for, wait_until};

/// The ports of one server, or of one member.
#[derive(Debug, Clone, Copy)]
pub struct Ports {
    pub tcp: u16,
    pub http: u16,
}

#[derive(Debug, Clone)]
pub enum ServerKind {
    OneMember,
    /// Three members at which `OK` means a commit, so that clients can use all of them in turn.
    ThreeMembers,
    /// One follower of three members with the default settings.
    FollowerOnReceipt,
    /// The real nsqlookupd at this path.
    Nsqlookupd(PathBuf),
}

/// A server with an empty registry, or a cluster of three.
pub enum Servers {
    One(Box<Process>),
    /// A cluster, of which clients use this many members, the last ones.
    Three(Cluster, usize),
}

impl Servers {
    pub fn start(server_kind: &ServerKind, flags: &[String]) -> Servers {
        let mut cluster_flags: Vec<&str> = flags.iter().map(String::as_str).collect();
        match server_kind {
            ServerKind::ThreeMembers => {
                cluster_flags.extend(OK_MEANS_COMMIT);
                return Servers::Three(Cluster::start(3, &cluster_flags), 3);
            }
            ServerKind::FollowerOnReceipt => {
                return Servers::Three(Cluster::start_with_leader_first(3, &cluster_flags), 1);
            }
            ServerKind::OneMember | ServerKind::Nsqlookupd(_) => {}
        }
        let addresses = ["--tcp-address=<tcp>", "--http-address=<http>"].map(String::from);
        let process = Process::start(server_kind, &[&addresses[..], flags].concat(), "");
        process.wait_ready();
        Servers::One(Box::new(process))
    }

    pub fn ports(&self) -> Vec<Ports> {
        match self {
            Servers::One(process) => vec![process.ports],
            Servers::Three(cluster, used) => {
                let members = cluster.members[3 - used..].iter();
                let ports = members.map(|member| Ports {
                    tcp: member.tcp_port,
                    http: member.http_port,
                });
                ports.collect()
            }
        }
    }
}

/// A process with its own temporary directory. It is killed when dropped.
pub struct Process {
    pub ports: Ports,
    command: Command,
    process: Child,
    dir: TempDir,
}

impl Process {
    /// Starts a process. In the flags and in the file, `<tcp>` and `<http>` are replaced by free
    /// addresses, and `<file>` by the path of the file.
    pub fn start(server_kind: &ServerKind, flags: &[String], file: &str) -> Process {
        let dir = tempfile::tempdir().unwrap();
        let (tcp, http) = (free_port(), free_port());
        let file_path = dir.path().join("nsqlookupd.cfg");
        let fill = |text: &str| {
            text.replace("<tcp>", &format!("127.0.0.1:{tcp}"))
                .replace("<http>", &format!("127.0.0.1:{http}"))
                .replace("<file>", &file_path.display().to_string())
        };
        fs::write(&file_path, fill(file)).unwrap();
        let output = |name: &str| File::create(dir.path().join(name)).unwrap();
        let mut command = server_command(server_kind, dir.path());
        command
            .args(flags.iter().map(|flag| fill(flag)))
            .stdin(Stdio::null())
            .stdout(output("stdout"))
            .stderr(output("stderr"));
        Process {
            ports: Ports { tcp, http },
            process: command.spawn().unwrap(),
            command,
            dir,
        }
    }

    /// Waits for the process to exit, and restarts it.
    pub fn restart(&mut self) {
        self.wait_for_exit();
        self.process = self.command.spawn().unwrap();
        self.wait_ready();
    }

    pub fn wait_ready(&self) {
        wait_until("it answers", || {
            let response = http::request(self.ports.http, "GET", "/topics");
            response.is_some_and(|response| response.status == 200 && !response.is_stale())
        });
    }

    pub fn signal(&self, name: &str) {
        signal(name, self.process.id());
    }

    pub fn has_exited(&mut self) -> bool {
        self.process.try_wait().unwrap().is_some()
    }

    /// Waits for the process to exit, and returns its status.
    pub fn wait_for_exit(&mut self) -> Option<i32> {
        wait_for("the process ends", || self.process.try_wait().unwrap()).code()
    }

    /// Returns the output so far, of `stdout` or `stderr`.
    pub fn output(&self, name: &str) -> String {
        fs::read_to_string(self.dir.path().join(name)).unwrap()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Prepares the program, with the settings that nsqlookupd does not have.
fn server_command(server_kind: &ServerKind, dir: &Path) -> Command {
    if let ServerKind::Nsqlookupd(path) = server_kind {
        return Command::new(path);
    }
    let mut command = Command::new(env!("CARGO_BIN_EXE_raftlookupd"));
    let peer = format!("127.0.0.1:{}", free_port());
    command
        // These are variables instead of flags, because the conversation's first argument must come first.
        .env("RAFTLOOKUPD_DATA_PATH", dir.join("data"))
        .env("RAFTLOOKUPD_PEER_ADDRESS", &peer)
        .env("RAFTLOOKUPD_PEER_BROADCAST_ADDRESS", &peer);
    command
}
