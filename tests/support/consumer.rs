//! Runs external consumer programs, and the scenario that each of them must pass.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use super::cluster::Cluster;
use super::member::Member;
use super::nsq_programs::{NsqProcess, publish};
use super::wait_until;

/// A consumer process, which is killed when dropped.
pub struct Consumer {
    process: Child,
    dir: PathBuf,
    stderr_path: PathBuf,
}

impl Consumer {
    /// Starts a consumer, and creates this directory for its output.
    pub fn start(command: &mut Command, dir: PathBuf) -> Consumer {
        fs::create_dir(&dir).unwrap();
        let stderr_path = dir.with_extension("errors");
        let process = command
            .stdin(Stdio::null())
            .stdout(File::create(dir.join("printed")).unwrap())
            .stderr(File::create(&stderr_path).unwrap())
            .spawn();
        Consumer {
            process: process.unwrap(),
            dir,
            stderr_path,
        }
    }

    /// Whether the consumer has printed the message, or written it to a file, as a line.
    pub fn has_received(&self, message: &str) -> bool {
        fs::read_dir(&self.dir).unwrap().any(|file| {
            let text = fs::read_to_string(file.unwrap().path()).unwrap();
            text.lines().any(|line| line == message)
        })
    }
}

impl Drop for Consumer {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
        if std::thread::panicking() {
            let stderr_path = fs::read_to_string(&self.stderr_path).unwrap_or_default();
            eprintln!("--- {}\n{stderr_path}", self.stderr_path.display());
        }
    }
}

/// The environment that consumers are started in.
pub struct ConsumerEnv<'a> {
    /// The parent of the consumers' output directories.
    pub dir: &'a Path,
    /// The HTTP ports of all members, one of which will be killed.
    pub http_ports: Vec<u16>,
    /// The HTTP port of a member that is not killed.
    pub survivor_port: u16,
}

/// Runs the discovery scenario. Consumers of `orders`, each with its own channel, must find an nsqd, and a second one
/// that starts after a member was killed, and must receive every message. Neither nsqd registers at the member
/// `survivor_port`.
pub fn run_discovery_scenario(nsqd: &Path, start: impl FnOnce(&ConsumerEnv) -> Vec<Consumer>) {
    let mut cluster = Cluster::start(3, &[]);
    let dir = tempfile::tempdir().unwrap();
    let victim = cluster.leader();
    let [survivor, other] = [(victim + 1) % 3, (victim + 2) % 3];
    let start_nsqd = |name: &str, member: &Member| {
        let data_path = dir.path().join(name);
        fs::create_dir(&data_path).unwrap();
        let nsqd = NsqProcess::nsqd(nsqd, &data_path, &[member.tcp_port]);
        nsqd.post("/topic/create?topic=orders");
        nsqd
    };
    let first = start_nsqd("first", &cluster.members[victim]);
    let consumers = start(&ConsumerEnv {
        dir: dir.path(),
        http_ports: cluster.http_ports(),
        survivor_port: cluster.members[survivor].http_port,
    });
    let found_by_all = |nsqd: &NsqProcess| channel_count(nsqd) == consumers.len();
    wait_until("all have found the nsqd", || found_by_all(&first));
    publish(&first, "orders", "before");

    cluster.members[victim].kill();
    publish(&first, "orders", "during");
    let second = start_nsqd("second", &cluster.members[other]);
    wait_until("all have found the new nsqd", || found_by_all(&second));
    publish(&second, "orders", "after");

    for message in ["before", "during", "after"] {
        wait_until(&format!("all have `{message}`"), || {
            consumers
                .iter()
                .all(|consumer| consumer.has_received(message))
        });
    }
}

/// Returns the number of channels of `orders`. A consumer that has created its channel misses no message.
fn channel_count(nsqd: &NsqProcess) -> usize {
    let stats = nsqd.topic_stats("orders");
    let channels = stats["channels"].as_array();
    channels.map_or(0, Vec::len)
}
