//! Tests the limits of sessions per nsqd, and of the work of audits and of scans for pending registrations.

use std::sync::Arc;
use std::time::Duration;

use raftlookupd::nsqd::owner::{
    CloseReason, Effect, Now, Owner, OwnerSettings, PendingScan, PendingScope, SessionId,
};
use raftlookupd_raft::owner::BatchBudget;
use raftlookupd_storage::event::{BatchResult, Event, Proposal};
use raftlookupd_storage::registry::db::{QueryContext, RegistrationDb};
use raftlookupd_storage::registry::values::{PeerInfo, ProducerId};

use crate::member::{Member, RequestId, register};

const BATCH_BUDGET: BatchBudget = BatchBudget {
    first_position: 0,
    max_events: 4096,
    max_bytes: 128 * 1024,
    removals_only: false,
};

fn at_second(seconds: u64) -> Now {
    Now {
        monotonic: Duration::from_secs(seconds),
        cluster: 1_000 * seconds,
    }
}

fn identify(owner: &mut Owner, now: Now) -> SessionId {
    let nsqd = ProducerId {
        broadcast_address: "h1".into(),
        tcp_port: 4150,
    };
    let remote = format!("10.0.0.1:{}", now.cluster);
    let (session, _) = owner.identify(now, nsqd, PeerInfo::default(), remote, true);
    session
}

#[test]
fn the_longest_idle_session_is_closed_if_there_are_too_many() {
    let mut owner = Owner::new(OwnerSettings::with_timeout(Duration::from_secs(300)));
    let sessions: Vec<SessionId> = (1..=64)
        .map(|n| identify(&mut owner, at_second(n)))
        .collect();
    owner.ping(at_second(65), sessions[0], true);
    owner.take_effects();
    identify(&mut owner, at_second(66));
    let closed = Effect::Close(sessions[1], CloseReason::TooManySessions);
    assert!(owner.take_effects().contains(&closed));
}

/// Commits batches until there is nothing left to propose.
fn commit_until_idle(member: &mut Member) {
    while let Some(batch) = member.propose(at_second(0), BATCH_BUDGET).cloned() {
        let number = (batch.incarnation, batch.sequence);
        let entry = Proposal {
            batches: vec![batch],
            leader_events: Vec::new(),
        };
        member.apply(at_second(0), &entry);
        let refused = Vec::new();
        member.handle_batch_result(at_second(0), number, &BatchResult::Applied { refused });
    }
}

/// A member with very many registrations must not spend its time on checks that should find nothing.
#[test]
fn a_large_producer_is_audited_incrementally() {
    let settings = OwnerSettings::with_timeout(Duration::from_secs(300));
    let mut member = Member::new(1, 1, settings);
    member.load(at_second(0), RegistrationDb::new(), 0);
    for _ in 0..2 {
        member.complete_barrier();
        commit_until_idle(&mut member);
    }
    let session = identify(&mut member.owner, at_second(0));
    for number in 0..5_000 {
        let channel = format!("channel-{number}");
        let (owner, db) = (&mut member.owner, member.db.as_ref());
        owner.register(
            at_second(0),
            session,
            register("orders", Some(&channel)),
            db,
            true,
        );
    }
    member.owner.ping(at_second(0), session, true);
    member.is_woken = true;
    commit_until_idle(&mut member);

    // Remove a claim without the owner's knowledge, which should never happen.
    let lost = Event::Release {
        producer: ProducerId {
            broadcast_address: "h1".into(),
            tcp_port: 4150,
        },
        topic: "orders".into(),
        channel: Some("channel-4999".into()),
    };
    member.enqueue_request(RequestId(1), lost);
    commit_until_idle(&mut member);
    let (owner, db) = (&mut member.owner, member.db.as_ref().unwrap());
    let mut ticks = 0;
    let repair = loop {
        ticks += 1;
        assert!(ticks < 1_000, "the difference is not found");
        owner.tick(at_second(0), Some(db), Some(Duration::ZERO));
        let mut events = Vec::new();
        for batch in 0.. {
            if !owner.has_work() || !events.is_empty() {
                break;
            }
            assert!(batch < 2, "an audit continues after {batch} batches");
            events = owner.propose(at_second(0), u64::MAX, BATCH_BUDGET, db);
        }
        if !events.is_empty() {
            break events;
        }
    };
    assert!(ticks > 10, "found after {ticks} ticks");
    assert!(matches!(&repair[..], [Event::Claim { .. }]), "{repair:?}");
    assert_eq!(owner.counts(Some(db)).repairs, 1);
}

#[test]
fn an_nsqd_that_reconnects_while_its_member_loads_is_not_disconnected() {
    let mut owner = Owner::new(OwnerSettings::with_timeout(Duration::from_secs(60)));
    let nsqd = |host: &str| ProducerId {
        broadcast_address: host.into(),
        tcp_port: 4150,
    };
    owner.identify(
        at_second(1),
        nsqd("back"),
        PeerInfo::default(),
        "1:2".into(),
        false,
    );
    let earlier = ["back", "gone"].map(|host| (Arc::new(nsqd(host)), 500));
    owner.restore_disconnects(earlier.into());
    let departed: Vec<_> = owner.uncommitted_disconnects().into_keys().collect();
    assert_eq!(departed, [Arc::new(nsqd("gone"))]);
}

#[test]
fn many_pending_registrations_are_found_in_short_steps() {
    let db = RegistrationDb::new();
    let mut owner = Owner::new(OwnerSettings::with_timeout(Duration::from_secs(300)));
    owner.begin_incarnation(at_second(0), 1, 1, false);
    for number in 0..1_500 {
        let nsqd = ProducerId {
            broadcast_address: format!("h{number}"),
            tcp_port: 4150,
        };
        let (session, _) =
            owner.identify(at_second(0), nsqd, PeerInfo::default(), "1:2".into(), false);
        // Some nsqds have several pages of channels, or exactly one.
        let channels = match number % 500 {
            0 => 1_300,
            1 => 512,
            _ => 1,
        };
        for channel in 0..channels {
            let channel = format!("c{number}-{channel}");
            owner.register(
                at_second(0),
                session,
                register("orders", Some(&channel)),
                Some(&db),
                false,
            );
        }
    }
    let query_context = QueryContext {
        now: 0,
        tombstone_lifetime_ms: 0,
        away_timeout_ms: 0,
    };
    let mut scan = PendingScan::new(PendingScope::Lookup("orders".into()), query_context, false);
    let mut steps = (1..100).filter_map(|step| Some((step, scan.step(&owner, &db)?)));
    let (steps, pending) = steps.next().unwrap();
    assert!(steps > 8, "{steps} steps");
    assert_eq!(pending.nsqds.len(), 1_500);
    assert_eq!(pending.channels.len(), 3 * (1_300 + 512 + 498));
}
