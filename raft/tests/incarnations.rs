//! Tests members whose registry is replaced by a snapshot.

use crate::support::{
    barrier, create_topic, leader_and_followers, run, start_all, three_specs, topics, wait_until,
    wait_until_settled, write,
};
use raftlookupd_raft::NodeHandle;
use raftlookupd_storage::registry::values::MemberId;
use raftlookupd_storage::rows::MemberRow;

fn row(at: &NodeHandle, member: MemberId) -> Option<MemberRow> {
    at.read(|db| db.member(member).cloned())
}

#[test]
fn a_snapshot_starts_an_incarnation() {
    run(async {
        let mut specs = three_specs();
        for (spec, _) in &mut specs {
            spec.snapshot_count = 20;
        }
        let mut members = start_all(specs).await;
        write(&members[0].1, create_topic("before")).await.unwrap();
        wait_until_settled(&members).await;
        let (leader, followers) = leader_and_followers(&members);
        let id = followers[0].member_id();
        let position = members
            .iter()
            .position(|(_, member)| member.member_id() == id);
        let (spec, stopped) = members.remove(position.unwrap());
        drop(followers);
        let applied = stopped.status().applied_index;
        stopped.shutdown().await;
        drop(stopped);
        for number in 0..100 {
            write(&leader, create_topic(&format!("t{number}")))
                .await
                .unwrap();
        }
        wait_until("the log that it lacks is gone", || {
            leader.status().purged_index > applied
        })
        .await;

        let back = spec.start().await;
        // Its start was the second incarnation. It may need more than one snapshot.
        let id_row = || row(&leader, id).unwrap();
        let started_at = || spec.sessions.lock().unwrap().incarnations.clone();
        wait_until("it proposes under the new incarnation", || {
            id_row().incarnation > 2 && started_at().last() == Some(&(id_row().incarnation, true))
        })
        .await;
        assert_eq!(started_at()[..2], [(1, false), (2, false)]);
        barrier(&back).await;
        assert_eq!(topics(&back).len(), 101);
        write(&back, create_topic("after")).await.unwrap();
        assert_eq!(id_row().away, None);
    });
}
