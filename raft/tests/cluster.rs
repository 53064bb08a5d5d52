//! Tests a cluster of three: every member shows what any member has acknowledged.

use std::io::Write;
use std::net::TcpStream;
use std::time::Duration;

use crate::support::{
    ApplyBlocker, MAX_PEER_CONNECTIONS, MemberSpec, WAIT_TIMEOUT, barrier, create_topic,
    leader_and_followers, run, start_three, topics, wait_until, wait_until_settled, write,
};
use raftlookupd_raft::Error;
use raftlookupd_storage::event::{Event, Refusal};
use tokio::time::Instant;

#[test]
fn a_write_at_any_member_is_read_at_any_other() {
    run(async {
        let members = start_three().await;
        for (number, (_, writer)) in members.iter().enumerate() {
            write(writer, create_topic(&format!("t{number}")))
                .await
                .unwrap();
            for (_, reader) in &members {
                barrier(reader).await;
                assert_eq!(topics(reader).len(), number + 1);
            }
        }
        let none = Event::DeleteChannel {
            topic: "t0".into(),
            channel: "none".into(),
        };
        let refused = write(&members[1].1, none).await.unwrap_err();
        assert!(
            matches!(refused, Error::EventRejected(Refusal::ChannelNotFound)),
            "{refused}"
        );
        let ids = members.iter().map(|(_, member)| member.member_id());
        assert_eq!(ids.collect::<Vec<u64>>(), [1, 2, 3]);
    });
}

/// Once a follower shows a write, neither the leader nor the others may miss it.
#[test]
fn a_leader_that_applies_late_does_not_confirm_stale_reads() {
    run(async {
        let members = start_three().await;
        write(&members[0].1, create_topic("before")).await.unwrap();
        wait_until_settled(&members).await;
        let (leader, followers) = leader_and_followers(&members);
        let held = ApplyBlocker::block(&leader, &members);
        let pending = followers[0].submit(create_topic("orders"), None).unwrap();
        wait_until("a follower shows it", || topics(&followers[0]).len() == 2).await;
        let early = leader.barrier(Duration::from_millis(300)).await;
        assert!(matches!(early, Err(Error::NoQuorum)));
        drop(held);
        for member in followers.iter().chain([&leader]) {
            barrier(member).await;
            assert_eq!(topics(member), ["before", "orders"]);
        }
        tokio::time::timeout(WAIT_TIMEOUT, pending)
            .await
            .unwrap()
            .unwrap();
    });
}

#[test]
fn a_write_that_was_proposed_before_its_deadline_has_an_unknown_outcome() {
    run(async {
        let members = start_three().await;
        write(&members[0].1, create_topic("before")).await.unwrap();
        wait_until_settled(&members).await;
        let (leader, followers) = leader_and_followers(&members);
        let started = Instant::now();
        loop {
            // It acknowledges nothing that it has not applied.
            let held = ApplyBlocker::block(&leader, &members);
            let short = Duration::from_millis(500);
            let written = followers[0]
                .write(create_topic("orders"), None, short)
                .await;
            drop(held);
            match written {
                Err(Error::OutcomeUnknown) => break,
                // An earlier entry of the leader's own was blocked, so the write was not proposed.
                Err(Error::NoQuorum) if started.elapsed() < WAIT_TIMEOUT => {}
                written => panic!("{written:?}"),
            }
        }
        wait_until("it is committed", || topics(&leader).len() == 2).await;
    });
}

#[test]
fn a_write_still_queued_at_its_deadline_is_never_proposed() {
    run(async {
        let members = start_three().await;
        wait_until_settled(&members).await;
        let (spec, member) = &members[0];
        let (held, is_held) = std::sync::mpsc::channel();
        let (release, released) = std::sync::mpsc::channel();
        spec.sessions.lock().unwrap().hold = Some((held, released));
        let first = member.submit(create_topic("first"), None).unwrap();
        is_held.recv_timeout(WAIT_TIMEOUT).unwrap();
        // The batch is being made, but the request is not taken yet.
        let result = member
            .write(create_topic("late"), None, Duration::from_millis(500))
            .await;
        assert!(matches!(result, Err(Error::NoQuorum)), "{result:?}");
        release.send(()).unwrap();
        tokio::time::timeout(WAIT_TIMEOUT, first)
            .await
            .unwrap()
            .unwrap();
        write(member, create_topic("second")).await.unwrap();
        assert_eq!(topics(member), ["first", "second"]);
    });
}

#[test]
fn a_restarted_cluster_of_one_keeps_its_topics() {
    run(async {
        let spec = MemberSpec::single_member();
        for start in 1..4 {
            let member = spec.start().await;
            let topic = format!("t{start}");
            write(&member, create_topic(&topic)).await.unwrap();
            assert_eq!(topics(&member).len(), start);
            let id = member.member_id();
            let incarnation = member.read(|db| db.member(id).unwrap().incarnation);
            assert_eq!(incarnation, start as u64);
            member.shutdown().await;
        }
        let started_at = spec.sessions.lock().unwrap().incarnations.clone();
        assert_eq!(started_at, [(1, false), (2, false), (3, false)]);
    });
}

#[test]
fn unknown_clients_on_the_peer_ports_do_not_lock_out_a_member() {
    run(async {
        let mut members = start_three().await;
        write(&members[0].1, create_topic("before")).await.unwrap();
        let mut unknown_clients: Vec<TcpStream> = Vec::new();
        for (spec, _) in &members {
            unknown_clients.extend((0..2 * MAX_PEER_CONNECTIONS).map(|_| spec.connect()));
        }
        for stranger in &mut unknown_clients {
            // The connection may already be closed.
            let _ = stranger.write_all(b"GET / HTTP/1.1\r\n");
        }
        let (spec, stopped) = members.remove(2);
        stopped.shutdown().await;
        drop(stopped);
        let back = spec.start().await;
        unknown_clients.extend((0..2 * MAX_PEER_CONNECTIONS).map(|_| spec.connect()));
        write(&back, create_topic("after")).await.unwrap();
        for (_, member) in &members {
            barrier(member).await;
            assert_eq!(topics(member), ["after", "before"]);
        }
    });
}
