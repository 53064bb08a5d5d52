//! Tests a second cluster that runs on plain copies of the first one's data paths.

use crate::support::cluster::Cluster;
use crate::support::wait_until;

#[test]
fn copies_of_two_members_give_up_the_nsqds_of_all_three() {
    let mut original = Cluster::start(3, &[]);
    original.members[0].wait_for_history();
    let members = original.members.iter();
    let _nsqds = Vec::from_iter(members.map(|it| it.register_nsqd(&it.name, "orders", "billing")));
    for member in &original.members {
        member.wait_until_lists("orders", &["a", "b", "c"]);
    }
    original.kill_all();

    let mut staging = Cluster::prepare(3, &[]);
    for (copy, member) in staging.members.iter_mut().zip(&original.members) {
        copy.data_path = member.copy_data(&format!("copy-of-{}", member.name));
    }
    let copies = &mut staging.members[..2];
    // The first copy has no quorum yet.
    for copy in copies.iter_mut() {
        copy.start();
        wait_until("the copy responds", || copy.lookup("orders").is_some());
        assert!(copy.lists("orders", &[]));
    }
    for copy in copies.iter() {
        wait_until("the copy has stored its address", || {
            assert_eq!(copy.lookup("orders").unwrap_or_default(), [""; 0]);
            let record = std::fs::read(copy.data_path.join("announced-address")).unwrap();
            let record = String::from_utf8_lossy(&record);
            let address = format!("127.0.0.1:{}", copy.tcp_port);
            record.contains(&address) && !record.contains(&format!("?{address}"))
        });
        assert_eq!(copy.linearizable_lookup("orders"), [""; 0]);
    }
    let events = copies[0].get_with_retry("/events").body;
    assert_eq!(events.matches(r#""connected""#).count(), 3, "{events}");
    let _nsqd = copies[0].register_nsqd("staging", "orders", "billing");
    copies[1].wait_until_lists("orders", &["staging"]);
}
