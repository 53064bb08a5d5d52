//! Collects what a member takes from its machine, apart from files and clocks, so that a simulation can replace it.

use std::sync::Arc;
use std::time::Duration;

use raftlookupd_storage::wal::{Disk, SystemDisk};

use crate::consensus::read_lease::LEASE_DURATION;
use crate::error::{Error, Result};
use crate::peer::connection::{Dialer, Listener, system_dialer, system_listener};

/// The network, the disk and the randomness of a member: see [`NodeHandle::start_in`](crate::NodeHandle::start_in).
pub struct Environment {
    /// Opens connections to peers.
    pub dialer: Arc<Dialer>,
    /// Accepts connections from peers. `None` for a cluster of one.
    pub listener: Option<Arc<dyn Listener>>,
    /// Runs the writes of the log, and measures the free space.
    pub disk: Arc<dyn Disk>,
    /// The source of cluster ids, instances and boot ids. It is never used for authentication.
    pub random: fn() -> u128,
    /// How long a read lease lasts, which must be the same at all members. In a simulation, where no message takes less
    /// than a millisecond, little would fit into the usual lease.
    pub lease_duration: Duration,
}

impl Environment {
    /// The operating system. The current runtime will drive the listener.
    pub(crate) fn system(listener: Option<std::net::TcpListener>) -> Result<Environment> {
        let listener = listener.map(system_listener).transpose();
        Ok(Environment {
            dialer: system_dialer(),
            listener: listener.map_err(|error| Error::Fatal(format!("peer listener: {error}")))?,
            disk: Arc::new(SystemDisk),
            random: rand::random,
            lease_duration: LEASE_DURATION,
        })
    }
}
