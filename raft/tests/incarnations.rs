//! Tests members that are away, that restart, or whose registry is replaced by a snapshot.

use crate::support::{
    MEMBER_TIMEOUT, NOON, barrier, create_topic, leader_and_followers, run, start_all, start_three,
    three_specs, topics, wait_until, wait_until_settled, write,
};
use raftlookupd_raft::NodeHandle;
use raftlookupd_storage::event::Event;
use raftlookupd_storage::registry::db::QueryContext;
use raftlookupd_storage::registry::values::{MemberId, PeerInfo, ProducerId};
use raftlookupd_storage::rows::MemberRow;

fn nsqd() -> ProducerId {
    ProducerId {
        broadcast_address: "h1".into(),
        tcp_port: 4150,
    }
}

/// The events that a member proposes for an nsqd with one topic.
fn registration_events() -> Vec<Event> {
    let attach = Event::Attach {
        producer: nsqd(),
        remote_address: "10.0.0.1:50000".into(),
        info: PeerInfo::default(),
        at: NOON,
    };
    let claim = Event::Claim {
        producer: nsqd(),
        topic: "orders".into(),
        channel: None,
    };
    vec![attach, claim]
}

fn row(at: &NodeHandle, member: MemberId) -> Option<MemberRow> {
    at.read(|db| db.member(member).cloned())
}

/// Whether a lookup shows the nsqd.
fn is_listed(at: &NodeHandle) -> bool {
    let context = QueryContext {
        now: at.now(),
        tombstone_lifetime_ms: 45_000,
        away_timeout_ms: u64::try_from(MEMBER_TIMEOUT.as_millis()).unwrap(),
    };
    at.read(|db| {
        db.producers("orders", context)
            .is_some_and(|mut found| found.any(|producer| *producer.id == nsqd()))
    })
}

#[test]
fn a_member_that_is_down_is_recorded_as_away_until_its_first_batch() {
    run(async {
        let mut members = start_three().await;
        write(&members[0].1, create_topic("before")).await.unwrap();
        wait_until_settled(&members).await;
        let (leader, followers) = leader_and_followers(&members);
        let away = followers[0].member_id();
        let position = members
            .iter()
            .position(|(_, member)| member.member_id() == away);
        let (spec, stopped) = members.remove(position.unwrap());
        drop(followers);

        // Its next batch registers an nsqd.
        spec.sessions.lock().unwrap().events = registration_events();
        write(&stopped, create_topic("after")).await.unwrap();
        barrier(&leader).await;
        assert!(is_listed(&leader));
        let began = row(&leader, away).unwrap();
        assert_eq!(began.away, None);
        stopped.shutdown().await;
        drop(stopped);
        wait_until("the leader records it", || {
            row(&leader, away).unwrap().away.is_some()
        })
        .await;
        for (_, member) in &members {
            barrier(member).await;
            let since = row(member, away).unwrap().away.unwrap();
            assert!(since.last_heard <= since.since, "{since:?}");
            assert!(since.since - since.last_heard >= 3_000, "{since:?}");
            assert!(is_listed(member), "being away hides nothing");
        }

        let back = spec.start().await;
        wait_until("its first batch ends it", || {
            row(&leader, away).unwrap().away.is_none()
        })
        .await;
        let row = row(&leader, away).unwrap();
        assert_eq!(row.incarnation, began.incarnation + 1);
        barrier(&back).await;
        assert!(is_listed(&leader) && is_listed(&back));
    });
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
