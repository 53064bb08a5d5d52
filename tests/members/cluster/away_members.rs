//! Tests an nsqd that stops while the other members are down. The simulation in the crate `raft` tests how the leader
//! removes the claims at a member that is away.

use std::time::{Duration, Instant};

use crate::support::cluster::Cluster;
use crate::support::wait_until;

/// nsqd 1.3.0 reconnects within this time.
const NSQD_RECONNECT_DELAY: Duration = Duration::from_secs(30);

#[test]
fn an_uncommitted_disconnect_survives_a_restart() {
    let mut cluster = Cluster::start(3, &[]);
    let mut gone = cluster.members[0].register_nsqd("gone", "orders", "billing");
    assert_eq!(gone.command("PING").unwrap(), "OK");
    cluster.kill_majority();
    gone.disconnect_with_long_timeout();
    let record = cluster.members[0].data_path.join("departed");
    wait_until("the end is on disk", || record.exists());
    cluster.members[0].kill();
    cluster.start_and_wait();
    let restarted = Instant::now();
    cluster.members[1].wait_until_lists("orders", &[]);
    // Without the record on disk, the nsqd would have 45 seconds to reconnect.
    assert!(restarted.elapsed() < NSQD_RECONNECT_DELAY);
    wait_until("the record is empty", || {
        std::fs::metadata(&record).is_ok_and(|found| found.len() < 10)
    });
}
