//! Tests that real members read an nsqd's statistics before they delete a channel.

use crate::support::cluster::Cluster;
use crate::support::imitated_nsqd::ImitatedNsqd;
use crate::support::wait_until;

#[test]
fn only_a_channel_that_its_nsqd_no_longer_has_is_deleted() {
    let cluster = Cluster::start(3, &[]);
    let follower = &cluster.members[(cluster.leader() + 1) % 3];
    let nsqd = ImitatedNsqd::start(follower, &["orders/kept", "orders/retired"]);
    let send = |command: &str| nsqd.state().sessions[0].command_with_retry(command);
    nsqd.state().topic("orders").channels.remove("retired");
    send("UNREGISTER orders kept");
    send("UNREGISTER orders retired");
    let channels = || follower.get_with_retry("/channels?topic=orders").body;
    wait_until("a channel is deleted", || {
        send("PING");
        !channels().contains("retired")
    });
    assert_eq!(channels(), r#"{"channels":["kept"]}"#);
}
