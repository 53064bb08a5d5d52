//! Runs clusters of real member processes, and simple clients.
//!
//! Tests wait for conditions, with one generous deadline, instead of sleeping.

#![allow(dead_code, unreachable_pub)] // each test binary uses only a part of this module

pub mod browser;
pub mod certificates;
pub mod cli;
pub mod cluster;
pub mod consumer;
pub mod faults;
pub mod http;
pub mod imitated_nsqd;
pub mod member;
pub mod mock_cluster;
pub mod mock_http;
pub mod nsq_programs;
pub mod nsqd;
pub mod proxy;
pub mod remedies;
pub mod strace;
pub mod timing;
pub mod traffic;
pub mod update_scenario;
pub mod watcher;

use std::collections::BTreeMap;
use std::net::{TcpListener, UdpSocket};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::mpsc::{self, TryRecvError};
use std::time::Instant;

use parking_lot::Mutex;
pub use raftlookupd_test_kit::wait::{WAIT_TIMEOUT, wait_for, wait_until};

/// Compiles a C file into a library that can be preloaded.
pub fn compile_library(source: &str, library: &Path) {
    let mut compiler = Command::new("cc");
    compiler
        .args(["-shared", "-fPIC", source, "-o"])
        .arg(library);
    assert!(compiler.status().unwrap().success());
}

/// A child process, which is killed when dropped.
pub struct KillOnDrop(pub Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Sends a signal by its name, such as `HUP`. Uses the shell, because minimal systems have no `kill` program.
pub fn signal(name: &str, pid: u32) {
    let pid = pid.to_string();
    let mut shell = Command::new("sh");
    let status = shell.args(["-c", "kill -s $0 $1", name, &pid]).status();
    assert!(status.unwrap().success());
}

/// Returns the files in a directory that have this extension, sorted by name.
pub fn list_files(dir: &Path, extension: &str) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(dir).unwrap();
    let mut files = Vec::from_iter(entries.filter_map(|entry| Some(entry.ok()?.path())));
    files.retain(|path| path.extension().is_some_and(|found| found == extension));
    files.sort();
    files
}

/// Returns all files below a directory, with their contents.
pub fn read_all_files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(read_all_files(&path));
        } else {
            files.insert(path.clone(), std::fs::read(path).unwrap());
        }
    }
    files
}

/// Does the work while another thread repeats a request.
pub fn with_load<T>(mut request: impl FnMut() + Send, work: impl FnOnce() -> T) -> T {
    std::thread::scope(|scope| {
        // Dropping the sender ends the load, even if the work panics.
        let (_sender, receiver) = mpsc::channel::<()>();
        scope.spawn(move || {
            while receiver.try_recv() == Err(TryRecvError::Empty) {
                request();
            }
        });
        work()
    })
}

#[track_caller]
pub fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "no {part:?} in\n{text}");
}

/// Pauses before a refused request is repeated, for longer each time. While commits are slow, a session that never
/// pauses has no budget to wait for a commit, and is refused every time.
pub fn back_off(first_attempt: Instant) {
    std::thread::sleep(first_attempt.elapsed() / 4);
}

/// The ports of tests are below the ephemeral range, so that outgoing connections cannot take the port of a member that
/// is being restarted.
const PORTS: Range<u16> = 15_000..32_000;

const PORTS_PER_BLOCK: u16 = 100;

/// Returns a free port that no running test process has used.
///
/// The port of a stopped member looks free, and clients of that member would reach whoever takes it. So each process
/// reserves blocks of TCP ports, by binding the UDP port with the first number of the block until it exits.
pub fn free_port() -> u16 {
    static BLOCKS: Mutex<Vec<(UdpSocket, Range<u16>)>> = Mutex::new(Vec::new());
    let mut blocks = BLOCKS.lock();
    loop {
        let is_free = |port: &u16| TcpListener::bind(("127.0.0.1", *port)).is_ok();
        if let Some(port) = blocks.last_mut().and_then(|(_, ports)| ports.find(is_free)) {
            return port;
        }
        let block = PORTS.step_by(PORTS_PER_BLOCK.into()).find_map(|first| {
            let reservation = UdpSocket::bind(("127.0.0.1", first)).ok()?;
            Some((reservation, first..first + PORTS_PER_BLOCK))
        });
        blocks.push(block.expect("other tests have reserved all ports"));
    }
}
