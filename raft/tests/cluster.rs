//! Tests a cluster of three: every member shows what any member has acknowledged.

use std::io::Write;
use std::net::TcpStream;
use std::time::Duration;

use crate::support::{
    ApplyBlocker, MemberSpec, NOON, WAIT_TIMEOUT, barrier, create_topic, leader_and_followers, run,
    start_all, start_three, three_specs, topics, wait_until, wait_until_settled, write,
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

#[test]
fn submitted_events_are_applied_in_order_and_once() {
    run(async {
        let members = start_three().await;
        let writer = &members[2].1;
        barrier(writer).await;
        let mut pending = Vec::new();
        for _ in 0..200 {
            pending.push(writer.submit(create_topic("orders"), None).unwrap());
            let deleted = Event::DeleteTopic {
                topic: "orders".into(),
            };
            pending.push(writer.submit(deleted, None).unwrap());
        }
        pending.push(writer.submit(create_topic("last"), None).unwrap());
        for result in pending {
            tokio::time::timeout(WAIT_TIMEOUT, result)
                .await
                .unwrap()
                .unwrap();
        }
        barrier(&members[0].1).await;
        assert_eq!(topics(&members[0].1), ["last"]);
        let entries = members[0].1.status().last_log_index;
        assert!(entries < 200, "401 events took {entries} log entries");
    });
}

#[test]
fn without_a_quorum_nothing_is_acknowledged_and_nothing_is_lost() {
    run(async {
        let mut members = start_three().await;
        write(&members[0].1, create_topic("before")).await.unwrap();
        let (_spec_c, c) = members.remove(2);
        let (spec_b, b) = members.remove(1);
        b.shutdown().await;
        c.shutdown().await;
        drop((b, c));
        let a = &members[0].1;
        let short = Duration::from_millis(300);
        assert!(matches!(a.barrier(short).await, Err(Error::NoQuorum)));
        assert!(matches!(
            a.write(create_topic("refused"), None, short).await,
            Err(Error::NoQuorum)
        ));
        let submitted = a.submit(create_topic("submitted"), None).unwrap();
        let b = spec_b.start().await;
        tokio::time::timeout(WAIT_TIMEOUT, submitted)
            .await
            .unwrap()
            .unwrap();
        barrier(&b).await;
        assert_eq!(topics(&b), ["before", "submitted"]);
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
fn members_whose_clocks_differ_by_minutes_agree_on_the_time() {
    const MINUTE: u64 = 60_000;
    run(async {
        let mut specs = three_specs();
        specs[1].0.wall_clock = || NOON + 10 * MINUTE;
        specs[2].0.wall_clock = || NOON + 20 * MINUTE;
        let mut members = start_all(specs).await;
        let started_at = Instant::now();
        for (_, member) in &members {
            barrier(member).await;
        }
        let first = members[0].1.now();
        let agree = |now: u64| {
            let elapsed = u64::try_from(started_at.elapsed().as_millis()).unwrap();
            assert!(
                now.abs_diff(first) <= elapsed + 1_000,
                "{first}, then {now}"
            );
        };
        for (_, member) in &members {
            agree(member.now());
        }
        // The next leader continues from there, and so does a member that restarts with another
        // clock.
        let leader = leader_and_followers(&members).0.member_id();
        let led = members
            .iter()
            .position(|(_, member)| member.member_id() == leader);
        let (mut spec, stopped) = members.remove(led.unwrap());
        stopped.shutdown().await;
        drop(stopped);
        barrier(&members[0].1).await;
        agree(members[0].1.now());
        spec.wall_clock = || NOON - 10 * MINUTE;
        let back = spec.start().await;
        barrier(&back).await;
        agree(back.now());
    });
}

#[test]
fn the_time_does_not_go_back_when_all_members_restart_with_late_clocks() {
    run(async {
        let members = start_three().await;
        let first = &members[0].1;
        wait_until("the time is recorded", || {
            first.read(|db| db.last_tick_time().is_some())
        })
        .await;
        let before = first.now();
        write(first, create_topic("orders")).await.unwrap();
        for (_, member) in &members {
            barrier(member).await;
        }
        let mut specs = Vec::new();
        for (mut spec, member) in members {
            member.shutdown().await;
            spec.wall_clock = || NOON - 10 * 60_000;
            specs.push(spec);
        }
        let (a, b) = tokio::join!(specs[0].start(), specs[1].start());
        for member in [a, b].iter() {
            barrier(member).await;
            assert!(member.now() >= before, "{before}, then {}", member.now());
        }
    });
}

#[test]
fn writes_waiting_for_a_quorum_are_bounded() {
    run(async {
        let mut members = start_three().await;
        for _ in 0..2 {
            let (_, stopped) = members.pop().unwrap();
            stopped.shutdown().await;
        }
        let alone = &members[0].1;
        let megabyte = create_topic(&"x".repeat(1024 * 1024));
        let mut waiting = Vec::new();
        let full = loop {
            match alone.submit(megabyte.clone(), None) {
                Ok(pending) => waiting.push(pending),
                Err(error) => break error,
            }
            assert!(waiting.len() < 20, "there is no limit");
        };
        assert!(matches!(full, Error::QueueFull), "{full}");
        assert_eq!(alone.status().pending_events, waiting.len());
        // A small write is still accepted.
        alone.submit(create_topic("orders"), None).unwrap();
    });
}

#[test]
fn unknown_clients_on_the_peer_ports_do_not_lock_out_a_member() {
    run(async {
        let mut members = start_three().await;
        write(&members[0].1, create_topic("before")).await.unwrap();
        let mut unknown_clients: Vec<TcpStream> = Vec::new();
        for (spec, _) in &members {
            unknown_clients.extend((0..200).map(|_| spec.connect()));
        }
        for stranger in &mut unknown_clients {
            // The connection may already be closed.
            let _ = stranger.write_all(b"GET / HTTP/1.1\r\n");
        }
        let (spec, stopped) = members.remove(2);
        stopped.shutdown().await;
        drop(stopped);
        let back = spec.start().await;
        unknown_clients.extend((0..200).map(|_| spec.connect()));
        write(&back, create_topic("after")).await.unwrap();
        for (_, member) in &members {
            barrier(member).await;
            assert_eq!(topics(member), ["after", "before"]);
        }
    });
}
