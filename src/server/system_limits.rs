//! Decides how many threads the program uses, checks that the system grants them and the memory that a member needs,
//! and derives the connection limits from the limit of open files.
//!
//! Without threads or memory, libraries abort in the middle of the start, some of them without a message. If the store
//! cannot open a file, the member stops, so the many nsqds that reconnect after a restart must not use up all file
//! descriptors.

use std::io;
use std::num::NonZero;
use std::panic::PanicHookInfo;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::thread::{Builder, JoinHandle};

use parking_lot::Mutex;
use raftlookupd_raft::storage::panics::panic_message;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::error::{Error, Result};
use crate::net::accept::MAX_CONNECTIONS_PER_INTERFACE;
use crate::net::fair_share::MAX_EXCUSED_CLOSING;

/// The most threads that serve the clients of a member, whatever the number of processors. A container's limit of
/// tasks does not grow with the machine.
const MAX_MEMBER_WORKERS: usize = 8;
const _: () = assert!(MAX_MEMBER_WORKERS <= MAX_EXCUSED_CLOSING);

/// Besides its workers, a member has threads for Raft, its logs, its tables and the allocator, and for calls that block on a
/// slow disk.
const OTHER_MEMBER_THREADS: usize = 23;

/// With a tight limit, a member makes do with one worker.
const MIN_MEMBER_THREADS: usize = OTHER_MEMBER_THREADS + 1;

/// A command mostly waits for responses.
const COMMAND_WORKERS: usize = 1;

/// A command also needs a thread that resolves names.
const COMMAND_THREADS: usize = COMMAND_WORKERS + 1;

/// Most of the address space is only reserved, by each thread.
const REQUIRED_ADDRESS_SPACE_BYTES: u64 = 1 << 30;

/// Checks that a member gets the threads and the memory that it needs. Returns the number of its workers.
///
/// # Errors
/// [`Error::SystemLimit`], with the limit to raise.
pub fn check_for_member() -> Result<usize> {
    let granted = getrlimit(Resource::As).current;
    if let Some(granted) = granted.filter(|granted| *granted < REQUIRED_ADDRESS_SPACE_BYTES) {
        return Err(Error::SystemLimit(format!(
            "the address space is limited to {} MiB, and a member needs {}: raise LimitAS (systemd) or \
             ulimit -v",
            granted >> 20,
            REQUIRED_ADDRESS_SPACE_BYTES >> 20
        )));
    }
    // The runtime ignores its own variable once it is given a number.
    let workers = std::env::var("TOKIO_WORKER_THREADS")
        .ok()
        .and_then(|count| count.parse().ok())
        .or_else(|| std::thread::available_parallelism().ok())
        .map_or(1, NonZero::get)
        .min(MAX_MEMBER_WORKERS);
    let wanted = MIN_MEMBER_THREADS.max(OTHER_MEMBER_THREADS + workers);
    let granted = count_threads("a member", MIN_MEMBER_THREADS, wanted)?;
    Ok(workers.min(granted - OTHER_MEMBER_THREADS))
}

/// Checks that a command gets the threads that it needs. Returns the number of its workers.
///
/// # Errors
/// [`Error::SystemLimit`], with the limit to raise.
pub fn check_for_command() -> Result<usize> {
    count_threads("a command", COMMAND_THREADS, COMMAND_THREADS)?;
    Ok(COMMAND_WORKERS)
}

/// Returns how many of the `wanted` threads can run at once, and fails if that is less than `required`. The check comes
/// first because tokio, once it has one thread, does not report that it cannot start another. The work then waits
/// forever.
fn count_threads(user: &str, required: usize, wanted: usize) -> Result<usize> {
    let (release, receiver) = channel();
    let receiver = Arc::new(Mutex::new(receiver));
    let mut threads = Vec::new();
    let started = (0..wanted).try_for_each(|_| -> io::Result<()> {
        threads.push(spawn_waiting_thread(receiver.clone())?);
        Ok(())
    });
    drop(release);
    let count = threads.len();
    for thread in threads {
        // It cannot panic.
        let _ = thread.join();
    }
    match started {
        Err(error) if count < required => Err(Error::SystemLimit(with_limit_advice(format!(
            "the system allows only {count} more threads, and {user} needs {required} ({error})"
        )))),
        _ => Ok(count),
    }
}

/// Describes a panic with which tokio, tracing or the standard library reports that a thread cannot be started. Returns
/// `None` for other panics. That can happen after the check, because other processes share the limit.
pub fn describe_spawn_failure(info: &PanicHookInfo<'_>) -> Option<String> {
    let message = panic_message(info.payload());
    is_spawn_failure(message)
        .then(|| with_limit_advice(format!("cannot start a thread ({message})")))
}

/// Names the limits of threads if the problem quotes `EAGAIN`, which is the only error that they cause. A panic has no more
/// than its text.
fn with_limit_advice(problem: String) -> String {
    if problem.contains("Resource temporarily unavailable") {
        problem + ": raise TasksMax (systemd), the pids limit of the container, or ulimit -u"
    } else {
        problem
    }
}

fn is_spawn_failure(panic_message: &str) -> bool {
    ["OS can't spawn", "failed to spawn"]
        .iter()
        .any(|start| panic_message.starts_with(start))
}

/// Starts a thread that waits until the sender is dropped.
fn spawn_waiting_thread(receiver: Arc<Mutex<Receiver<()>>>) -> io::Result<JoinHandle<()>> {
    Builder::new().spawn(move || {
        let _ = receiver.lock().recv();
    })
}

/// Turns off transparent huge pages for this process. Where they are always on, each thread's first allocations take
/// megabytes, so that an empty member needs seven times as much memory, and is read-only in a small container.
pub fn disable_huge_pages() {
    // A sandbox may refuse the call, which only costs memory.
    #[cfg(target_os = "linux")]
    let _ = rustix::thread::disable_transparent_huge_pages(true);
}

/// An eighth of the file descriptors, within these bounds, is reserved for the store, listeners and outgoing
/// connections.
const MIN_RESERVED_FILES: u64 = 32;
const MAX_RESERVED_FILES: u64 = 512;

/// A member has about 25 files open, and a busy leader of three also has about 40 outgoing connections. If an eighth is
/// less than this, up to a third is reserved.
const WANTED_RESERVED_FILES: u64 = 96;

/// An eighth of the rest, within these bounds, is reserved for connections of other members.
const MIN_PEER_CONNECTIONS: u64 = 8;
const MAX_PEER_CONNECTIONS: u64 = 256;

/// With repairs, a sixteenth of the rest, up to this number, is reserved for visits to nsqds.
const MAX_VISITS: u64 = 128;

/// The connection limits of the interfaces.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConnectionLimits {
    /// For nsqds, which stay connected.
    pub tcp: usize,
    /// For consumers, which also get the slots that no nsqd uses.
    pub http: usize,
    /// For other members.
    pub peers: usize,
    /// For this member's visits to nsqds; 0 if repairs are off.
    pub visits: usize,
}

/// Raises the soft limit of open files to the hard limit, as Go's runtime does, and divides it among the interfaces.
pub fn raise_open_file_limit(has_repairs: bool) -> ConnectionLimits {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit {
        current: limit.maximum,
        maximum: limit.maximum,
    };
    let files = match setrlimit(Resource::Nofile, raised) {
        Ok(()) => limit.maximum,
        Err(error) => {
            tracing::debug!(%error, "cannot raise the limit of open files");
            limit.current
        }
    };
    connection_limits(files.unwrap_or(u64::MAX), has_repairs)
}

fn connection_limits(files: u64, has_repairs: bool) -> ConnectionLimits {
    let reserved = WANTED_RESERVED_FILES.clamp(files / 8, files / 3);
    let free = files.saturating_sub(reserved.clamp(MIN_RESERVED_FILES, MAX_RESERVED_FILES));
    let peers = (free / 8).clamp(MIN_PEER_CONNECTIONS, MAX_PEER_CONNECTIONS);
    let free = free.saturating_sub(peers);
    let visits = if has_repairs {
        (free / 16).clamp(1, MAX_VISITS)
    } else {
        0
    };
    let free = free.saturating_sub(visits);
    let share = |part: u64| {
        usize::try_from(part)
            .unwrap_or(usize::MAX)
            .clamp(1, MAX_CONNECTIONS_PER_INTERFACE)
    };
    ConnectionLimits {
        tcp: share(free / 4 * 3),
        http: share(free / 4),
        peers: share(peers),
        visits: usize::try_from(visits).unwrap_or(1),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The libraries name this cause only in the texts of their panics.
    #[test]
    fn recognizes_each_library_that_cannot_start_a_thread() {
        const HUGE_STACK: &str = "4000000000000000000";
        // The standard library reads this variable only once, so the test repeats itself in another process.
        if std::env::var("RUST_MIN_STACK").as_deref() != Ok(HUGE_STACK) {
            let output = std::process::Command::new(std::env::current_exe().unwrap())
                .args([
                    "recognizes_each_library_that_cannot_start",
                    "--test-threads=1",
                ])
                .env("RUST_MIN_STACK", HUGE_STACK)
                .output()
                .unwrap();
            let report = String::from_utf8(output.stdout).unwrap();
            return assert!(report.contains("ok. 1 passed"), "{report}");
        }
        let starts: [fn(); 3] = [
            || drop(std::thread::spawn(|| {})),
            || drop(tokio::runtime::Runtime::new()),
            || drop(tracing_appender::non_blocking(io::sink())),
        ];
        for start in starts {
            let panic = std::panic::catch_unwind(start).unwrap_err();
            assert!(is_spawn_failure(panic_message(&*panic)));
        }
        assert!(!is_spawn_failure("index out of bounds"));
    }

    #[test]
    fn limits_of_threads_are_advised_only_for_the_error_that_they_cause() {
        use rustix::io::Errno;
        for errno in [Errno::AGAIN, Errno::PERM, Errno::NOMEM] {
            let error = io::Error::from(errno);
            for quoted in [format!("{error}"), format!("{error:?}")] {
                let problem = with_limit_advice(quoted);
                assert_eq!(
                    problem.contains("TasksMax"),
                    errno == Errno::AGAIN,
                    "{problem}"
                );
            }
        }
    }

    #[test]
    fn divides_open_files_among_the_interfaces() {
        for (files, tcp, http, peers) in [
            (0, 1, 1, 8),
            (48, 6, 2, 8),
            (150, 66, 22, 12),
            (300, 132, 44, 25),
            (1024, 588, 196, 112),
            (4096, 2496, 832, 256),
            (1_048_576, 16_384, 16_384, 256),
            (u64::MAX, 16_384, 16_384, 256),
        ] {
            let shares = ConnectionLimits {
                tcp,
                http,
                peers,
                visits: 0,
            };
            assert_eq!(connection_limits(files, false), shares, "{files}");
        }
    }

    #[test]
    fn visits_to_nsqds_have_files_of_their_own() {
        for (files, tcp, http, visits) in
            [(0, 1, 1, 1), (1024, 549, 183, 49), (4096, 2400, 800, 128)]
        {
            let limits = connection_limits(files, true);
            assert_eq!(
                (limits.tcp, limits.http, limits.visits),
                (tcp, http, visits),
                "{files}"
            );
        }
    }
}
