//! Tests what a member tells its service manager.

use std::os::unix::net::UnixDatagram;
use std::sync::mpsc;

use crate::support::cluster::Cluster;
use crate::support::{WAIT_TIMEOUT, wait_until};

/// systemd kills a service that goes on running after `STOPPING=1`.
#[test]
fn a_member_that_starts_itself_again_does_not_say_that_it_stops() {
    let mut cluster = Cluster::start_with_leader_first(3, &[]);
    let [leader, other, member] = &mut cluster.members[..] else {
        unreachable!()
    };
    member.terminate();
    member.roll_back_after_creating(&["t0", "t1"]);
    let path = member.data_path.with_file_name("notify");
    let inbox = UnixDatagram::bind(&path).unwrap();
    inbox.set_read_timeout(Some(2 * WAIT_TIMEOUT)).unwrap();
    let (stopping, stops) = mpsc::channel();
    std::thread::spawn(move || {
        let mut message = [0; 256];
        while let Ok(length) = inbox.recv(&mut message) {
            if message[..length].starts_with(b"STOPPING=1") {
                return stopping.send(()).unwrap();
            }
        }
    });
    member.shell_prelude = format!("export NOTIFY_SOCKET={}", path.display());
    // Without its peers, the member learns that its data is outdated only after it has started.
    leader.pause();
    other.pause();
    member.start();
    member.wait_for_log_count("DATA: stored in", 4);
    leader.resume();
    other.resume();
    member.wait_for_log_count("DATA: stored in", 5);
    wait_until("it has rejoined", || member.linearizable_topics().is_some());
    assert!(stops.try_recv().is_err());
    assert_eq!(member.terminate(), Some(0));
    stops.recv_timeout(WAIT_TIMEOUT).unwrap();
}
