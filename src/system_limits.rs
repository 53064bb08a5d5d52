//! Checks that the system grants the threads and the memory that a member needs, and derives the connection limits from
//! the limit of open files.
//!
//! Without threads or memory, libraries abort in the middle of the start, some of them without a message. If the store
//! cannot open a file, the member stops, so the many nsqds that reconnect after a restart must not use up all file
//! descriptors.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::thread::{Builder, JoinHandle};

use parking_lot::Mutex;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::error::{Error, Result};

/// The threads that a member uses while it starts, plus a margin for calls that block on a slow disk.
const THREADS: usize = 24;

/// Most of the address space is only reserved, by each thread.
const ADDRESS_SPACE: u64 = 1 << 30;

/// Checks that a member gets the threads and the memory that it needs.
///
/// # Errors
/// [`Error::Limit`], with the limit to raise.
pub fn check() -> Result<()> {
    let granted = getrlimit(Resource::As).current;
    if let Some(granted) = granted.filter(|granted| *granted < ADDRESS_SPACE) {
        return Err(Error::Limit(format!(
            "the address space is limited to {} MiB, and a member needs {}: raise LimitAS (systemd) or \
             ulimit -v",
            granted >> 20,
            ADDRESS_SPACE >> 20
        )));
    }
    let (release, held) = channel();
    let held = Arc::new(Mutex::new(held));
    let mut threads = Vec::new();
    let started = (0..THREADS).try_for_each(|_| {
        threads.push(wait_on(held.clone())?);
        Ok(())
    });
    drop(release);
    let count = threads.len();
    for thread in threads {
        // It cannot panic.
        let _ = thread.join();
    }
    started.map_err(|error: io::Error| {
        Error::Limit(format!(
            "the system allows only {count} more threads, and a member needs {THREADS} ({error}): raise \
             TasksMax (systemd), the pids limit of the container, or ulimit -u"
        ))
    })
}

/// Starts a thread that waits until the sender is dropped.
fn wait_on(held: Arc<Mutex<Receiver<()>>>) -> io::Result<JoinHandle<()>> {
    Builder::new().spawn(move || {
        let _ = held.lock().recv();
    })
}

/// At this limit, the client with the most connections loses one.
const MOST: u64 = 16_384;

/// An eighth of the file descriptors, within these bounds, is reserved for the store, listeners and outgoing connections.
const MIN_RESERVED_FILES: u64 = 32;
const MAX_RESERVED_FILES: u64 = 512;

/// An eighth of the rest, within these bounds, is reserved for connections of other members.
const MIN_PEER_CONNECTIONS: u64 = 8;
const MAX_PEER_CONNECTIONS: u64 = 256;

/// The connection limits of the interfaces.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MostConnections {
    /// For nsqds, which stay connected.
    pub tcp: usize,
    /// For consumers, which connect briefly.
    pub http: usize,
    /// For other members.
    pub peers: usize,
}

/// Raises the soft limit of open files to the hard limit, as Go's runtime does, and divides it among the interfaces.
pub fn raise_limit() -> MostConnections {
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
    divide(files.unwrap_or(u64::MAX))
}

fn divide(files: u64) -> MostConnections {
    let free = files.saturating_sub((files / 8).clamp(MIN_RESERVED_FILES, MAX_RESERVED_FILES));
    let peers = (free / 8).clamp(MIN_PEER_CONNECTIONS, MAX_PEER_CONNECTIONS);
    let free = free.saturating_sub(peers);
    let share = |part: u64| usize::try_from(part.clamp(1, MOST)).unwrap_or(1);
    MostConnections {
        tcp: share(free / 4 * 3),
        http: share(free / 4),
        peers: share(peers),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares() {
        for (files, tcp, http, peers) in [
            (0, 1, 1, 8),
            (48, 6, 2, 8),
            (1024, 588, 196, 112),
            (4096, 2496, 832, 256),
            (1_048_576, 16_384, 16_384, 256),
            (u64::MAX, 16_384, 16_384, 256),
        ] {
            let shares = MostConnections { tcp, http, peers };
            assert_eq!(divide(files), shares, "{files}");
        }
    }
}
