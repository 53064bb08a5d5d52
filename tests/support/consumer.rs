//! Runs external consumer programs, and the scenario that each of them must pass.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use super::cluster::Cluster;
use super::real::{Real, publish};
use super::{http, wait_until};

/// A consumer process, which is killed when dropped.
pub struct Consumer {
    process: Child,
    folder: PathBuf,
    errors: PathBuf,
}

impl Consumer {
    /// Starts a consumer, and creates this directory for its output.
    pub fn start(command: &mut Command, folder: PathBuf) -> Consumer {
        fs::create_dir(&folder).unwrap();
        let errors = folder.with_extension("errors");
        let process = command
            .stdin(Stdio::null())
            .stdout(File::create(folder.join("printed")).unwrap())
            .stderr(File::create(&errors).unwrap())
            .spawn();
        Consumer {
            process: process.unwrap(),
            folder,
            errors,
        }
    }

    /// Whether the consumer has printed the message, or written it to a file, as a line.
    pub fn has(&self, message: &str) -> bool {
        fs::read_dir(&self.folder).unwrap().any(|file| {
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
            let errors = fs::read_to_string(&self.errors).unwrap_or_default();
            eprintln!("--- {}\n{errors}", self.errors.display());
        }
    }
}

/// The environment that consumers are started in.
pub struct Setting<'a> {
    /// The parent of the consumers' output directories.
    pub folder: &'a Path,
    /// The HTTP ports of all members, one of which will be killed.
    pub members: Vec<u16>,
    /// The HTTP port of a member that is not killed.
    pub survivor: u16,
}

/// Runs the discovery scenario. Consumers of `orders`, each with its own channel, must find an nsqd, and a second one
/// that starts after a member was killed, and must receive every message. Neither nsqd registers at the member
/// `survivor`.
pub fn find_old_and_new_nsqds(nsqd: &Path, start: impl FnOnce(&Setting) -> Vec<Consumer>) {
    let mut cluster = Cluster::start(3, &[]);
    let folder = tempfile::tempdir().unwrap();
    let place = |name: &str| {
        let place = folder.path().join(name);
        fs::create_dir(&place).unwrap();
        place
    };
    let victim = cluster.leader();
    let [told, other] = [(victim + 1) % 3, (victim + 2) % 3];
    let first = Real::nsqd(nsqd, &place("first"), &[cluster.members[victim].tcp]);
    first.post("/topic/create?topic=orders");
    let consumers = start(&Setting {
        folder: folder.path(),
        members: cluster.members.iter().map(|member| member.http).collect(),
        survivor: cluster.members[told].http,
    });
    let found_by_all = |nsqd: &Real| channels(nsqd) == consumers.len();
    wait_until("all have found the nsqd", || found_by_all(&first));
    publish(&first, "orders", "before");

    cluster.members[victim].kill();
    publish(&first, "orders", "during");
    let second = Real::nsqd(nsqd, &place("second"), &[cluster.members[other].tcp]);
    second.post("/topic/create?topic=orders");
    wait_until("all have found the new nsqd", || found_by_all(&second));
    publish(&second, "orders", "after");

    for message in ["before", "during", "after"] {
        wait_until(&format!("all have `{message}`"), || {
            consumers.iter().all(|consumer| consumer.has(message))
        });
    }
}

/// Returns the number of channels of `orders`. A consumer that has created its channel misses no message.
fn channels(nsqd: &Real) -> usize {
    let stats = http::request(nsqd.http, "GET", "/stats?format=json&topic=orders")
        .unwrap()
        .json();
    let channels = stats["topics"][0]["channels"].as_array();
    channels.map_or(0, Vec::len)
}
