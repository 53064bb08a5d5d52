//! Checks single rules of the repair, each with the requests that an nsqd gets.

use std::time::Duration;

use raftlookupd_raft::storage::event::Event;

use super::cluster::MEMBERS;
use super::nsqd::{Command, Fault, producer_id};
use super::world::{MAX_VISITS, World};
use crate::nsqd::client::channels::PauseState;
use crate::nsqd::owner::ReceiptScope;
use crate::nsqd::visits::scheduler::NsqdKey;

const REGISTRY: &str = "orders/billing! orders/shipping";

/// Starts an nsqd whose topic has no channel, and connects it to the first member.
fn start_bare_nsqd(world: &World, fault: Fault) -> usize {
    let nsqd = world.add_nsqd(fault);
    world.state().nsqds[nsqd].create_topic("orders", &[]);
    world.connect_to(nsqd, 0);
    nsqd
}

/// Returns the requests since the last call.
fn take_requests(world: &World, nsqd: usize) -> String {
    std::mem::take(&mut world.state().nsqds[nsqd].requests).join(", ")
}

/// The number of an nsqd's channels that the first member has recorded.
fn registered_channels(world: &World, nsqd: usize) -> usize {
    let cluster = &world.state().cluster;
    let claims = cluster.log.registry.recorded_claims_after(
        cluster.nodes[0].member.id,
        &producer_id(nsqd),
        None,
        usize::MAX,
    );
    claims
        .iter()
        .filter(|(_, channel)| channel.is_some())
        .count()
}

fn assert_no_message_is_missed(world: &World, nsqd: usize) {
    let state = world.state();
    let topic = &state.nsqds[nsqd].topics["orders"];
    let counts: Vec<u64> = topic
        .channels
        .values()
        .map(|channel| channel.depth)
        .collect();
    assert_eq!(counts, [topic.accepted; 2], "{topic:?}");
}

#[tokio::test(start_paused = true)]
async fn a_topic_is_listed_only_once_it_has_its_channels() {
    let world = World::start(0, REGISTRY);
    let nsqd = start_bare_nsqd(&world, Fault::None);
    world.run_for(240).await;
    assert!(!world.state().is_listed(0, nsqd, "orders"));
    assert_eq!(take_requests(&world, nsqd), "");
    world.run_for(1_000).await;
    assert_eq!(
        take_requests(&world, nsqd),
        "info, stats orders, pause orders, create orders/billing, create orders/shipping, unpause orders"
    );
    assert_no_message_is_missed(&world, nsqd);
}

#[tokio::test(start_paused = true)]
async fn only_later_reads_in_its_scope_wait_for_a_withheld_register_and_only_briefly() {
    let world = World::start(0, REGISTRY);
    let now = || world.state().cluster.now().monotonic;
    let wait_of = |scope, arrived_at| {
        let now = now();
        let owner = &world.state().cluster.nodes[0].member.owner;
        owner
            .find_awaited_register(now, scope, arrived_at)
            .map(|(_, wait)| wait)
    };
    let before = now();
    world.run_for(1).await;
    let nsqd = start_bare_nsqd(&world, Fault::Hangs);
    world.run_for(100).await;
    for scope in [ReceiptScope::All, ReceiptScope::Topic("orders")] {
        assert!(wait_of(scope, now()).is_some_and(|wait| wait <= Duration::from_millis(500)));
        assert_eq!(wait_of(scope, before), None);
    }
    for scope in [
        ReceiptScope::Channels("orders"),
        ReceiptScope::Topic("order"),
    ] {
        assert_eq!(wait_of(scope, now()), None);
    }
    world.run_for(300).await;
    world.state().nsqds[nsqd].create_topic("orders", &[]);
    world.run_for(250).await;
    assert_eq!(world.visits(0).counts().withheld, 1);
    assert_eq!(
        wait_of(ReceiptScope::All, now()),
        None,
        "a repetition has prolonged the wait"
    );
}

#[tokio::test(start_paused = true)]
async fn an_nsqd_that_needs_nothing_is_only_checked_and_not_at_once() {
    let world = World::start(0, REGISTRY);
    let nsqd = start_bare_nsqd(&world, Fault::None);
    world.state().nsqds[nsqd].create_topic("unknown", &[]);
    world.run_for(100).await;
    assert!(
        world.state().is_listed(0, nsqd, "unknown") && !world.state().is_listed(0, nsqd, "orders")
    );
    world.state().nsqds[nsqd].create_channel("orders", "billing");
    world.run_for(29_000).await;
    assert_eq!(registered_channels(&world, nsqd), 1);
    assert_eq!(take_requests(&world, nsqd), "");
    world.state().nsqds[nsqd].fault = Fault::Hangs;
    world.run_for(7_000).await;
    assert_eq!(world.visits(0).status().unreachable[0].nsqd, "nsqd:0");
}

#[tokio::test(start_paused = true)]
async fn a_single_channel_needs_no_pause() {
    let world = World::start(0, "orders/billing");
    let nsqd = start_bare_nsqd(&world, Fault::None);
    world.run_for(1_000).await;
    assert_eq!(
        take_requests(&world, nsqd),
        "info, stats orders, create orders/billing"
    );
}

#[tokio::test(start_paused = true)]
async fn only_a_single_undeclared_channel_is_not_created_over_a_backlog_from_disk() {
    for (registry, is_from_disk, expected) in [
        ("orders/billing", true, &[][..]),
        ("orders/billing", false, &["billing"]),
        ("orders/billing!", true, &["billing"]),
        (
            "orders/billing orders/shipping",
            true,
            &["billing", "shipping"],
        ),
        ("orders/billing orders/tail#ephemeral", true, &["billing"]),
    ] {
        let world = World::start(0, registry);
        world.state().has_consumers = false;
        let nsqd = start_bare_nsqd(&world, Fault::None);
        {
            let nsqd = &mut world.state().nsqds[nsqd];
            nsqd.topics.get_mut("orders").unwrap().publish(1_000);
            if is_from_disk {
                nsqd.restart();
            }
        }
        // Too soon for the closing of a gap, which would come after the listing.
        world.run_for(900).await;
        assert!(world.state().is_listed(0, nsqd, "orders"), "{registry}");
        assert_eq!(
            world.state().nsqds[nsqd].channels("orders"),
            expected,
            "{registry}"
        );
        world.run_for(60_000).await;
        assert_eq!(
            world.state().nsqds[nsqd].channels("orders"),
            expected,
            "{registry}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn an_empty_topic_gets_its_only_channel_only_if_that_is_declared() {
    for (registry, expected) in [
        ("orders/billing", &[][..]),
        ("orders/billing!", &["billing"]),
        ("orders/billing orders/shipping", &["billing", "shipping"]),
    ] {
        let world = World::start(0, registry);
        world.state().has_consumers = false;
        let nsqd = start_bare_nsqd(&world, Fault::None);
        world.state().nsqds[nsqd]
            .idle_topics
            .insert("orders".into());
        world.run_for(900).await;
        let state = world.state();
        assert!(state.is_listed(0, nsqd, "orders"), "{registry}");
        assert_eq!(state.nsqds[nsqd].channels("orders"), expected, "{registry}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_topic_that_is_given_up_is_created_only_if_its_name_may_be_new() {
    for (load_time, is_created) in [(Duration::ZERO, false), (Duration::from_secs(2), true)] {
        let world = World::start(0, REGISTRY);
        let delete = || {
            world.state().cluster.change(Event::DeleteTopic {
                topic: "orders".into(),
            });
        };
        if is_created {
            delete();
        }
        world.restart_member(0, load_time).await;
        let nsqd = start_bare_nsqd(&world, Fault::None);
        world.run_for(100).await;
        if !is_created {
            delete();
        }
        world.state().nsqds[nsqd].delete("orders", None);
        world.run_for(5_000).await;
        assert_eq!(
            world
                .state()
                .cluster
                .log
                .registry
                .channels("orders")
                .is_some(),
            is_created
        );
        assert!(!world.state().is_listed(0, nsqd, "orders"));
        assert_eq!(take_requests(&world, nsqd), "");
    }
}

#[tokio::test(start_paused = true)]
async fn an_old_registry_is_used_only_if_no_current_member_repairs_first() {
    for (has_current_member, expected) in [
        (true, ["billing", "shipping"]),
        (false, ["billing", "retired"]),
    ] {
        let world = World::start(0, "orders/billing orders/retired");
        world.state().cluster.nodes[0].is_cut_off = true;
        world.state().cluster.delete("orders", "retired");
        world.state().cluster.create("orders", "shipping");
        let nsqd = start_bare_nsqd(&world, Fault::None);
        world.run_for(2_000).await;
        if has_current_member {
            world.connect(nsqd);
        }
        world.run_for(3_000).await;
        assert_eq!(world.state().nsqds[nsqd].channels("orders"), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_member_that_does_not_load_lists_the_nsqd_unrepaired() {
    let world = World::start(0, REGISTRY);
    world.restart_member(0, Duration::from_secs(60)).await;
    let nsqd = start_bare_nsqd(&world, Fault::None);
    world.run_for(3_000).await;
    assert!(!world.state().is_listed(0, nsqd, "orders"));
    world.run_for(500).await;
    assert!(world.state().is_listed(0, nsqd, "orders"));
}

#[tokio::test(start_paused = true)]
async fn nothing_is_withheld_from_a_failing_nsqd_and_a_retry_repairs_it() {
    let world = World::start(0, "orders/billing orders/shipping mails/billing");
    world.state().has_consumers = false;
    let nsqd = start_bare_nsqd(&world, Fault::Hangs);
    world.run_for(5_500).await;
    world.state().nsqds[nsqd].create_topic("mails", &[]);
    world.run_for(40).await;
    assert!(
        ["orders", "mails"]
            .iter()
            .all(|topic| world.state().is_listed(0, nsqd, topic))
    );
    world.state().nsqds[nsqd].fault = Fault::None;
    world.run_for(2_000).await;
    assert_no_message_is_missed(&world, nsqd);
    assert_eq!(world.state().nsqds[nsqd].channels("mails"), ["billing"]);
    assert_eq!(world.visits(0).counts().unreachable_nsqds, 0);
}

#[tokio::test(start_paused = true)]
async fn dead_nsqds_do_not_hold_up_a_new_one() {
    let world = World::start(0, REGISTRY);
    for _ in 0..8 * MAX_VISITS {
        start_bare_nsqd(&world, Fault::Hangs);
    }
    world.run_for(45_000).await;
    assert_eq!(world.visits(0).counts().visits, MAX_VISITS / 4);
    let nsqd = start_bare_nsqd(&world, Fault::None);
    world.run_for(1_000).await;
    assert_no_message_is_missed(&world, nsqd);
}

#[tokio::test(start_paused = true)]
async fn nsqds_with_many_topics_take_turns_with_a_new_one() {
    let registry: String = (0..300).map(|number| format!(" t{number}/a")).collect();
    let world = World::start(0, &format!("{REGISTRY}{registry}"));
    for _ in 0..MAX_VISITS {
        let nsqd = world.add_nsqd(Fault::None);
        for number in 0..300 {
            world.state().nsqds[nsqd].create_topic(&format!("t{number}"), &[]);
        }
        world.connect_to(nsqd, 0);
    }
    world.run_for(1_000).await;
    let nsqd = start_bare_nsqd(&world, Fault::None);
    world.run_for(2_500).await;
    assert_no_message_is_missed(&world, nsqd);
    assert!(world.visits(0).counts().withheld > 0);
}

#[tokio::test(start_paused = true)]
async fn slow_nsqds_keep_a_new_one_unlisted_for_a_minute_at_most() {
    let world = World::start(0, REGISTRY);
    world.state().has_consumers = false;
    for _ in 0..3 * MAX_VISITS {
        start_bare_nsqd(&world, Fault::IsSlow);
    }
    world.run_for(100).await;
    let nsqd = start_bare_nsqd(&world, Fault::None);
    world.run_for(59_000).await;
    assert!(!world.state().is_listed(0, nsqd, "orders"));
    world.run_for(3_000).await;
    assert!(world.state().is_listed(0, nsqd, "orders"));
    world.run_for(40_000).await;
    assert_no_message_is_missed(&world, nsqd);
}

#[tokio::test(start_paused = true)]
async fn a_pause_that_was_never_sent_leaves_no_note() {
    let world = World::start(0, REGISTRY);
    let nsqd = start_bare_nsqd(&world, Fault::RefusesPauses);
    world.run_for(1_000).await;
    assert_eq!(
        take_requests(&world, nsqd),
        "info, stats orders, pause orders"
    );
    assert!(world.state().disks[0].notes.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_topic_without_room_for_its_note_is_listed_and_repaired_once_there_is_room() {
    let world = World::start(0, "orders/billing orders/shipping");
    world.state().has_consumers = false;
    let nsqd = start_bare_nsqd(&world, Fault::None);
    let key = NsqdKey::Session(world.state().nsqds[nsqd].sessions[0].unwrap());
    // These pauses have had no response, so their notes stay for 30 seconds.
    world.visits(0).update(|scheduler, now| {
        for topic in (0..100).map(|number| format!("lost{number}").into()) {
            if scheduler.note_pause(now, key, &topic, true) {
                scheduler.record_pause(now, key, &topic, PauseState::MayArriveLate);
            }
        }
    });
    world.run_for(25_000).await;
    assert!(world.state().is_listed(0, nsqd, "orders"));
    let requests = take_requests(&world, nsqd);
    assert_eq!(requests.matches("orders").count(), 1, "{requests}");
    world.run_for(15_000).await;
    assert_no_message_is_missed(&world, nsqd);
}

#[tokio::test(start_paused = true)]
async fn a_paused_topic_is_retried_at_its_next_register() {
    let world = World::start(0, REGISTRY);
    let nsqd = start_bare_nsqd(&world, Fault::HangsHalfway);
    world.run_for(62_000).await;
    world.state().nsqds[nsqd].fault = Fault::None;
    world.state().nsqds[nsqd].create_channel("orders", "shipping");
    world.run_for(1_000).await;
    assert_no_message_is_missed(&world, nsqd);
}

#[tokio::test(start_paused = true)]
async fn a_note_that_a_full_disk_has_kept_is_removed_later() {
    let world = World::start(0, REGISTRY);
    let nsqd = start_bare_nsqd(&world, Fault::HangsHalfway);
    world.run_for(1_000).await;
    world.state().disks[0].is_full = true;
    world.state().nsqds[nsqd].fault = Fault::None;
    world.run_for(15_000).await;
    assert_eq!(world.state().disks[0].notes.len(), 1);
    world.state().disks[0].is_full = false;
    world.run_for(11_000).await;
    assert!(world.state().disks[0].notes.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_member_whose_stop_has_timed_out_pauses_nothing_more() {
    let world = World::start(0, REGISTRY);
    start_bare_nsqd(&world, Fault::HangsHalfway);
    let slow = start_bare_nsqd(&world, Fault::IsSlow);
    world.run_for(2_000).await;
    let began = tokio::time::Instant::now();
    world.visits(0).stop().await;
    assert_eq!(began.elapsed(), crate::nsqd::visits::STOP_TIMEOUT);
    world.run_for(15_000).await;
    assert_eq!(take_requests(&world, slow), "info, stats orders");
}

#[tokio::test(start_paused = true)]
async fn a_topic_whose_nsqd_hangs_halfway_stays_paused_until_it_has_all_channels() {
    let world = World::start(0, REGISTRY);
    let nsqd = start_bare_nsqd(&world, Fault::HangsHalfway);
    world.run_for(15_000).await;
    assert!(!take_requests(&world, nsqd).contains("unpause"));
    world.state().nsqds[nsqd].fault = Fault::None;
    world.run_for(15_000).await;
    assert_no_message_is_missed(&world, nsqd);
}

#[tokio::test(start_paused = true)]
async fn an_interrupted_repair_continues_only_once_its_nsqd_is_connected_again() {
    // The nsqd returns to another member, or to this one while it cannot commit.
    for (member, is_cut_off) in [(1, false), (0, true)] {
        let world = World::start(0, REGISTRY);
        let nsqd = start_bare_nsqd(&world, Fault::HangsHalfway);
        world.run_for(2_000).await;
        world.disconnect(nsqd, 0);
        world.run_for(10_000).await;
        world.state().nsqds[nsqd].fault = Fault::None;
        world.run_for(40_000).await;
        assert!(world.state().nsqds[nsqd].topics["orders"].paused);
        world.state().cluster.nodes[0].is_cut_off = is_cut_off;
        world.connect_to(nsqd, member);
        world.run_for(6_000).await;
        assert_no_message_is_missed(&world, nsqd);
        world.end();
    }
}

#[tokio::test(start_paused = true)]
async fn a_topic_that_is_created_again_during_its_unpause_gets_a_repair_of_its_own() {
    let world = World::start(0, REGISTRY);
    let nsqd = start_bare_nsqd(&world, Fault::None);
    let is_unpaused = || {
        let topic = &world.state().nsqds[nsqd].topics["orders"];
        topic.channels.len() == 2 && !topic.paused
    };
    for _ in 0..1_000 {
        if is_unpaused() {
            break;
        }
        world.run_for(1).await;
    }
    assert_eq!(world.visits(0).scheduler.lock().counts(0).visits, 1);
    world.state().nsqds[nsqd].delete("orders", None);
    world.state().nsqds[nsqd].create_topic("orders", &[]);
    world.run_for(1_000).await;
    assert_no_message_is_missed(&world, nsqd);
}

#[tokio::test(start_paused = true)]
async fn a_topic_whose_nsqd_refuses_its_channels_is_unpaused() {
    let world = World::start(0, REGISTRY);
    let nsqd = start_bare_nsqd(&world, Fault::RefusesCreations);
    world.run_for(20_000).await;
    let state = world.state();
    let topic = &state.nsqds[nsqd].topics["orders"];
    assert_eq!(topic.channels["billing"].depth, topic.accepted);
}

#[tokio::test(start_paused = true)]
async fn the_next_process_finishes_a_repair_that_was_killed_at_any_moment() {
    for millis in (240..800).step_by(20) {
        let world = World::start(millis, REGISTRY);
        let nsqd = start_bare_nsqd(&world, Fault::None);
        world.run_for(millis).await;
        world.restart_member(0, Duration::from_millis(500)).await;
        world.run_for(2_000).await;
        world.connect_to(nsqd, 0);
        world.run_for(3_000).await;
        assert_no_message_is_missed(&world, nsqd);
    }
}

/// Kills the first member while it has paused the topic of a new nsqd, and keeps it down for this time.
async fn kill_during_pause(world: &World, downtime: Duration) -> usize {
    let nsqd = start_bare_nsqd(world, Fault::None);
    while !world.state().nsqds[nsqd].topics["orders"].paused {
        world.run_for(1).await;
    }
    world.restart_member(0, downtime).await;
    nsqd
}

#[tokio::test(start_paused = true)]
async fn a_stored_note_waits_for_its_nsqd_to_connect_but_not_for_ever() {
    let world = World::start(0, REGISTRY);
    let nsqd = kill_during_pause(&world, Duration::ZERO).await;
    take_requests(&world, nsqd);
    world.run_for(20_000).await;
    assert_eq!(world.state().disks[0].notes.len(), 1);
    tokio::time::advance(Duration::from_secs(7 * 86_400)).await;
    world.run_for(5_000).await;
    assert!(world.state().disks[0].notes.is_empty());
    assert_eq!(take_requests(&world, nsqd), "");
}

#[tokio::test(start_paused = true)]
async fn a_stored_note_does_not_end_a_pause_after_which_messages_have_flowed() {
    for restarts in [false, true] {
        let world = World::start(0, REGISTRY);
        let nsqd = kill_during_pause(&world, Duration::from_secs(10)).await;
        {
            let nsqd = &mut world.state().nsqds[nsqd];
            nsqd.create_topic("orders", &["billing", "shipping"]);
            nsqd.set_paused("orders", false).unwrap();
            nsqd.set_paused("orders", true).unwrap();
            if restarts {
                nsqd.restart();
            }
        }
        world.connect(nsqd);
        world.run_for(20_000).await;
        assert!(world.state().nsqds[nsqd].topics["orders"].paused);
        assert!(world.state().disks[0].notes.is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn a_member_that_stops_at_any_moment_leaves_no_pause_and_no_note() {
    for millis in (240..800).step_by(20) {
        let world = World::start(millis, REGISTRY);
        let nsqd = start_bare_nsqd(&world, Fault::None);
        world.run_for(millis).await;
        world.visits(0).stop().await;
        for _ in 0..10 {
            assert!(
                !world.state().nsqds[nsqd].topics["orders"].paused
                    && world.state().disks[0].notes.is_empty()
            );
            world.run_for(40).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_disk_that_hangs_only_delays_a_repair() {
    let world = World::start(0, REGISTRY);
    world.state().disks[0].is_hung = true;
    let nsqd = start_bare_nsqd(&world, Fault::None);
    world.run_for(2_000).await;
    assert_no_message_is_missed(&world, nsqd);
}

#[tokio::test(start_paused = true)]
async fn a_gap_is_closed_only_with_a_quorum_and_only_for_a_declared_channel() {
    let world = World::start(0, "orders/billing! orders/audit! orders/sample");
    world.state().cluster.nodes[0].is_cut_off = true;
    let nsqd = world.add_nsqd(Fault::None);
    world.state().nsqds[nsqd].create_topic("orders", &["billing"]);
    world.connect_to(nsqd, 0);
    world.run_for(10_000).await;
    assert_eq!(world.state().nsqds[nsqd].channels("orders"), ["billing"]);
    world.state().cluster.nodes[0].is_cut_off = false;
    world.run_for(3_000).await;
    assert_eq!(
        world.state().nsqds[nsqd].channels("orders"),
        ["audit", "billing"]
    );
}

#[tokio::test(start_paused = true)]
async fn a_gap_is_left_alone_from_the_moment_that_its_channel_is_withdrawn() {
    for millis in (1_000..3_400).step_by(40) {
        let world = World::start(millis, "orders/billing! orders/audit!");
        let nsqd = world.add_nsqd(Fault::None);
        world.state().nsqds[nsqd].create_topic("orders", &["billing"]);
        world.connect_to(nsqd, 0);
        world.run_for(millis).await;
        world.state().cluster.set_declared("orders", "audit", false);
        take_requests(&world, nsqd);
        world.run_for(3_000).await;
        assert!(!take_requests(&world, nsqd).contains("create"));
    }
}

#[tokio::test(start_paused = true)]
async fn an_nsqd_that_has_an_unregistered_channel_is_asked_again_only_when_it_deletes_it() {
    let world = World::start(0, "orders/billing! orders/audit!");
    let nsqd = world.add_nsqd(Fault::None);
    world.state().nsqds[nsqd].create_topic("orders", &["billing", "audit"]);
    world.connect_to(nsqd, 0);
    world.run_for(100).await;
    world.state().cluster.delete("orders", "audit");
    world.state().cluster.set_declared("orders", "audit", true);
    world.run_for(20_000).await;
    assert_eq!(
        take_requests(&world, nsqd),
        "info, stats orders, info, stats orders"
    );
    world.state().nsqds[nsqd].delete("orders", Some("audit"));
    world.run_for(4_000).await;
    assert_eq!(
        take_requests(&world, nsqd),
        "info, stats orders, create orders/audit"
    );
}

#[tokio::test(start_paused = true)]
async fn a_declared_channel_returns_however_long_its_deletion_takes() {
    for millis in (0..6_500).step_by(500) {
        let world = World::start(millis, "orders/billing! orders/audit!");
        let nsqd = world.add_nsqd(Fault::None);
        world.state().nsqds[nsqd].create_topic("orders", &["billing", "audit"]);
        world.connect_to(nsqd, 0);
        world.run_for(1_000).await;
        let duration = Duration::from_millis(millis);
        world.state().nsqds[nsqd].delete_slowly("orders", "audit", duration);
        world.run_for(millis + 4_000).await;
        assert_eq!(
            world.state().nsqds[nsqd].channels("orders"),
            ["audit", "billing"],
            "{millis} ms"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_channel_that_is_deleted_at_any_moment_of_a_repair_is_not_requested_afterwards() {
    for millis in (240..800).step_by(20) {
        let world = World::start(millis, REGISTRY);
        let nsqd = start_bare_nsqd(&world, Fault::None);
        world.connect(nsqd);
        world.run_for(millis).await;
        world.state().cluster.delete("orders", "shipping");
        // A request that is on its way creates the channel, which the nsqd then registers again.
        let was_requested = take_requests(&world, nsqd).contains("shipping");
        world.run_for(2_000).await;
        assert!(was_requested || !take_requests(&world, nsqd).contains("shipping"));
        assert!((0..MEMBERS).all(|member| world.state().is_listed(member, nsqd, "orders")));
    }
}

#[tokio::test(start_paused = true)]
async fn one_session_cannot_have_more_than_its_share_withheld() {
    let world = World::start(0, "");
    world.restart_member(0, Duration::from_secs(60)).await;
    let nsqd = world.add_nsqd(Fault::None);
    world.connect_to(nsqd, 0);
    for number in 0..10_000 {
        world.state().nsqds[nsqd].create_topic(&format!("t{number}"), &[]);
    }
    world.state().nsqds[nsqd].create_topic("last", &[]);
    world.run_for(20).await;
    assert_eq!(world.visits(0).counts().withheld, 10_000);
    assert!(world.state().is_listed(0, nsqd, "last"));
}

/// Starts an nsqd that is listed for a topic without channels, for which the registry then learns of some.
async fn start_waiting_nsqd(world: &World) -> usize {
    world.state().has_consumers = false;
    let nsqd = start_bare_nsqd(world, Fault::None);
    world.run_for(5_000).await;
    for channel in ["billing", "shipping"] {
        world.state().cluster.create("orders", channel);
    }
    nsqd
}

#[tokio::test(start_paused = true)]
async fn a_listed_nsqd_stays_listed_and_gets_channels_only_if_it_has_restarted() {
    for load_time in [Duration::ZERO, Duration::from_secs(1)] {
        for (restarts, reports_uptime) in [(true, true), (false, true), (true, false)] {
            let world = World::start(0, "");
            let nsqd = start_waiting_nsqd(&world).await;
            world.state().invariant = |state| assert!(state.is_listed(1, 0, "orders"));
            world.restart_member(0, load_time).await;
            if restarts {
                world.state().nsqds[nsqd].restart();
            }
            world.state().nsqds[nsqd]
                .started_at
                .take_if(|_| !reports_uptime);
            world.reconnect_to(nsqd, 0);
            world.run_for(3_000).await;
            if restarts && reports_uptime {
                assert_no_message_is_missed(&world, nsqd);
            } else {
                assert_eq!(take_requests(&world, nsqd), "info, uptime, stats orders");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn lookups_wait_for_the_repair_of_an_nsqd_that_another_member_still_lists() {
    let world = World::start(0, "");
    let nsqd = start_waiting_nsqd(&world).await;
    world.state().nsqds[nsqd].restart();
    world.connect_to(nsqd, 1);
    let state = world.state();
    let (now, scope) = (state.cluster.now().monotonic, ReceiptScope::Topic("orders"));
    let owner = &state.cluster.nodes[1].member.owner;
    assert!(owner.find_awaited_register(now, scope, now).is_some());
    assert!(state.is_listed(1, nsqd, "orders"));
}

#[tokio::test(start_paused = true)]
async fn a_rolling_restart_ends_no_pause_of_an_nsqd_that_merely_reconnects() {
    let world = World::start(0, "");
    let nsqd = start_waiting_nsqd(&world).await;
    world.state().nsqds[nsqd].pause_by_operator("orders");
    world.restart_member(0, Duration::ZERO).await;
    world.reconnect_to(nsqd, 0);
    world.run_for(1_000).await;
    world.restart_member(1, Duration::from_secs(60)).await;
    world.state().nsqds[nsqd].create_channel("orders", "successor");
    world.run_for(20_000).await;
    let nsqd = &world.state().nsqds[nsqd];
    assert!(nsqd.topics["orders"].paused);
    assert_eq!(nsqd.channels("orders"), ["successor"]);
}

#[tokio::test(start_paused = true)]
async fn a_restarted_nsqd_is_repaired_although_a_read_has_failed_once() {
    for request in ["uptime", "stats orders"] {
        let world = World::start(0, "");
        let nsqd = start_waiting_nsqd(&world).await;
        world.restart_member(0, Duration::ZERO).await;
        world.state().nsqds[nsqd].restart();
        world.state().nsqds[nsqd].fault = Fault::RefusesOnce(request);
        world.reconnect_to(nsqd, 0);
        world.run_for(20_000).await;
        assert_eq!(world.state().nsqds[nsqd].fault, Fault::None, "{request}");
        assert_no_message_is_missed(&world, nsqd);
    }
}

#[tokio::test(start_paused = true)]
async fn a_failed_visit_does_not_make_a_listed_topic_new() {
    let world = World::start(0, "");
    let nsqd = start_waiting_nsqd(&world).await;
    world.restart_member(0, Duration::from_millis(100)).await;
    world.state().nsqds[nsqd].fault = Fault::Hangs;
    world.reconnect_to(nsqd, 0);
    world.run_for(10_000).await;
    world.state().nsqds[nsqd].fault = Fault::None;
    world.run_for(40_000).await;
    assert!(take_requests(&world, nsqd).contains("stats orders"));
    assert!(world.state().nsqds[nsqd].channels("orders").is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_session_that_ends_during_its_visit_does_not_make_a_listed_topic_new() {
    for millis in (240..340).step_by(5) {
        let world = World::start(millis, "");
        let nsqd = start_waiting_nsqd(&world).await;
        world.restart_member(0, Duration::ZERO).await;
        world.reconnect_to(nsqd, 0);
        world.run_for(millis).await;
        world.disconnect(nsqd, 0);
        world.run_for(3_000).await;
        assert!(
            world.state().nsqds[nsqd].channels("orders").is_empty(),
            "{millis}"
        );
        world.end();
    }
}

#[tokio::test(start_paused = true)]
async fn a_process_that_has_taken_over_its_predecessors_listing_is_not_new_for_ever() {
    let world = World::start(0, "");
    let nsqd = start_waiting_nsqd(&world).await;
    // Its machine reboots, and the members notice the old connections' end only after the new ones have begun.
    world.state().nsqds[nsqd].restart();
    let old_sessions = std::mem::take(&mut world.state().nsqds[nsqd].sessions);
    world.connect(nsqd);
    let new_sessions = std::mem::replace(&mut world.state().nsqds[nsqd].sessions, old_sessions);
    (0..MEMBERS).for_each(|member| world.disconnect(nsqd, member));
    world.state().nsqds[nsqd].sessions = new_sessions;
    world.run_for(60_000).await;
    for channel in ["billing", "shipping"] {
        world.state().nsqds[nsqd].delete("orders", Some(channel));
    }
    world.run_for(1_000).await;
    world.restart_member(0, Duration::ZERO).await;
    world.reconnect_to(nsqd, 0);
    world.run_for(3_000).await;
    assert!(world.state().nsqds[nsqd].channels("orders").is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_member_that_cannot_commit_a_disconnect_withholds_the_successor_and_tells_it_from_a_reconnect()
 {
    for restarts in [true, false] {
        let world = World::start(0, "");
        let nsqd = start_waiting_nsqd(&world).await;
        world.state().cluster.nodes[0].is_cut_off = true;
        world.disconnect(nsqd, 0);
        if restarts {
            world.state().nsqds[nsqd].restart();
        }
        world.reconnect_to(nsqd, 0);
        world.run_for(3_000).await;
        assert!(!world.state().is_listed(0, nsqd, "orders"));
        world.run_for(1_000).await;
        let state = world.state();
        assert!(state.is_listed(0, nsqd, "orders"));
        assert_eq!(
            state.nsqds[nsqd].channels("orders").len(),
            if restarts { 2 } else { 0 }
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_gap_in_a_waiting_topic_brings_only_declared_channels_even_after_a_crash() {
    for millis in (2_000..3_400).step_by(35) {
        let world = World::start(millis, "");
        let nsqd = start_waiting_nsqd(&world).await;
        for channel in ["audit", "billing"] {
            world.state().cluster.set_declared("orders", channel, true);
        }
        world.run_for(millis).await;
        world.restart_member(0, Duration::from_millis(500)).await;
        world.run_for(1_500).await;
        world.reconnect_to(nsqd, 0);
        world.run_for(5_000).await;
        assert_eq!(
            world.state().nsqds[nsqd].channels("orders"),
            ["audit", "billing"]
        );
        assert_no_message_is_missed(&world, nsqd);
    }
}

#[tokio::test(start_paused = true)]
async fn a_withheld_topic_stays_deleted_unless_its_register_may_be_newer() {
    for is_member_behind in [false, true] {
        let world = World::start(0, REGISTRY);
        let nsqd = start_bare_nsqd(&world, Fault::Hangs);
        world.run_for(1_000).await;
        world.state().cluster.nodes[0].is_cut_off = is_member_behind;
        let topic = "orders".into();
        world.state().cluster.change(Event::DeleteTopic { topic });
        world.state().cluster.nodes[0].is_cut_off = false;
        world.run_for(10_000).await;
        assert_eq!(world.state().is_listed(0, nsqd, "orders"), is_member_behind);
        assert_eq!(world.visits(0).counts().withheld, 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_deletion_leaves_the_withheld_topics_with_similar_names() {
    let world = World::start(0, "orders/billing order/billing orders2/billing");
    let nsqd = start_bare_nsqd(&world, Fault::None);
    world.run_for(100).await;
    for topic in ["order", "orders2"].map(String::from) {
        world.state().cluster.change(Event::DeleteTopic { topic });
    }
    world.run_for(1_000).await;
    assert!(world.state().is_listed(0, nsqd, "orders"));
}

#[tokio::test(start_paused = true)]
async fn a_withheld_topic_is_served_once_a_snapshot_has_closed_its_session() {
    let world = World::start(0, REGISTRY);
    let nsqd = start_bare_nsqd(&world, Fault::None);
    world.run_for(100).await;
    assert!(!world.state().is_listed(0, nsqd, "orders"));
    world.install_snapshot(0);
    assert!(world.state().is_listed(0, nsqd, "orders"));
}

#[tokio::test(start_paused = true)]
async fn a_topic_that_returns_before_its_unregister_is_committed_is_withheld() {
    let world = World::start(0, REGISTRY);
    let nsqd = start_bare_nsqd(&world, Fault::None);
    world.run_for(1_000).await;
    world.state().nsqds[nsqd].delete("orders", None);
    world.state().nsqds[nsqd].create_topic("orders", &[]);
    world.run_for(1_000).await;
    assert_no_message_is_missed(&world, nsqd);
}

#[tokio::test(start_paused = true)]
async fn a_topic_with_an_ephemeral_channel_is_listed_at_once_and_gets_only_declared_channels() {
    let world = World::start(0, REGISTRY);
    let nsqd = world.add_nsqd(Fault::None);
    world.state().has_consumers = false;
    world.state().nsqds[nsqd].create_topic("orders", &["tail#ephemeral"]);
    world.connect(nsqd);
    world.run_for(0).await;
    assert!(world.state().is_listed(0, nsqd, "orders"));
    world.run_for(5_000).await;
    assert_eq!(
        world.state().nsqds[nsqd].channels("orders"),
        ["billing", "tail#ephemeral"]
    );
}

#[tokio::test(start_paused = true)]
async fn an_nsqd_that_writes_its_metadata_has_not_failed() {
    let world = World::start(0, REGISTRY);
    let nsqd = start_bare_nsqd(&world, Fault::WritesMetadata(50));
    world.run_for(50_000).await;
    assert!(!world.state().is_listed(0, nsqd, "orders"));
    world.run_for(1_000).await;
    assert_no_message_is_missed(&world, nsqd);
}

#[tokio::test(start_paused = true)]
async fn nsqds_that_hang_in_their_pauses_leave_visits_for_a_new_one() {
    let world = World::start(0, REGISTRY);
    for _ in 0..MAX_VISITS + 2 {
        start_bare_nsqd(&world, Fault::WritesMetadata(3_600));
    }
    world.run_for(100).await;
    let nsqd = start_bare_nsqd(&world, Fault::None);
    world.run_for(6_500).await;
    assert_no_message_is_missed(&world, nsqd);
    world.run_for(55_000).await;
    assert!((0..nsqd).all(|hanging| world.state().is_listed(0, hanging, "orders")));
}

#[tokio::test(start_paused = true)]
async fn durable_channels_are_found_behind_a_page_of_ephemeral_ones() {
    for durable in [false, true] {
        let count = if durable { 1_100 } else { 1 };
        let ephemeral: String = (0..count)
            .map(|number| format!("orders/a{number}#ephemeral "))
            .collect();
        let world = World::start(0, &(ephemeral + if durable { REGISTRY } else { "" }));
        let nsqd = start_bare_nsqd(&world, Fault::None);
        world.run_for(0).await;
        assert_eq!(world.state().is_listed(0, nsqd, "orders"), !durable);
        world.run_for(1_000).await;
        assert_eq!(
            world.state().nsqds[nsqd].channels("orders").len(),
            if durable { 2 } else { 0 }
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_topic_with_too_many_channels_is_listed_without_them() {
    let names: String = (0..=2_048)
        .map(|number| format!("orders/c{number} "))
        .collect();
    let world = World::start(0, &names);
    let nsqd = start_bare_nsqd(&world, Fault::None);
    world.run_for(1_000).await;
    assert!(world.state().is_listed(0, nsqd, "orders"));
    assert_eq!(take_requests(&world, nsqd), "");
}

#[tokio::test(start_paused = true)]
async fn a_declared_channel_that_is_deleted_during_a_visit_is_not_created() {
    // The channel is deleted while the nsqd sends its statistics, or creates the channel before it.
    for millis in [10_000, 15_000] {
        let world = World::start(0, "orders/billing! orders/audit! orders/shipping!");
        let nsqd = world.add_nsqd(Fault::IsSlow);
        world.state().nsqds[nsqd].create_topic("orders", &["billing"]);
        world.connect_to(nsqd, 0);
        world.run_for(millis).await;
        world.state().cluster.delete("orders", "shipping");
        world.run_for(20_000).await;
        assert_eq!(
            world.state().nsqds[nsqd].channels("orders"),
            ["audit", "billing"]
        );
    }
}

#[tokio::test(start_paused = true)]
async fn each_channel_of_a_gap_needs_a_quorum_and_a_declaration_of_its_own() {
    for loses_quorum in [true, false] {
        let world = World::start(0, "orders/billing! orders/audit! orders/shipping!");
        let nsqd = world.add_nsqd(Fault::IsSlow);
        world.state().nsqds[nsqd].create_topic("orders", &["billing"]);
        world.connect_to(nsqd, 0);
        world.run_for(15_000).await;
        world.state().cluster.nodes[0].is_cut_off = loses_quorum;
        world
            .state()
            .cluster
            .set_declared("orders", "shipping", false);
        world.run_for(20_000).await;
        assert_eq!(
            world.state().nsqds[nsqd].channels("orders"),
            ["audit", "billing"]
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_topic_whose_nsqd_restarts_during_its_pause_gets_no_early_unpause() {
    let world = World::start(0, REGISTRY);
    let nsqd = start_bare_nsqd(&world, Fault::WritesMetadata(2));
    world.run_for(1_000).await;
    world.state().nsqds[nsqd].restart();
    world.run_for(10_000).await;
    assert_eq!(take_requests(&world, nsqd).matches("unpause").count(), 1);
    assert_no_message_is_missed(&world, nsqd);
}

#[tokio::test(start_paused = true)]
async fn another_session_of_its_address_does_not_unlist_a_withheld_topic() {
    let world = World::start(0, "");
    let nsqd = start_bare_nsqd(&world, Fault::None);
    world.run_for(1_000).await;
    world.state().invariant = |state| assert!(state.is_listed(1, 0, "orders"));
    world.restart_member(0, Duration::from_millis(150)).await;
    world.reconnect_to(nsqd, 0);
    world.impersonate(
        nsqd,
        0,
        &[Command::Ping, Command::Unregister("orders".into(), None)],
    );
    for _ in 0..100 {
        world.run_for(10).await;
    }
    assert_eq!(world.visits(0).counts().withheld, 0);
}

#[test]
fn a_pause_of_the_process_delays_the_next_search_for_gaps_by_ten_seconds_at_most() {
    for (elapsed_ms, seconds) in [(1, 1), (200, 4), (4_000, 10), (3_600_000, 10)] {
        let interval =
            crate::nsqd::visits::repair::gap_scan_interval(Duration::from_millis(elapsed_ms));
        assert_eq!(interval, Duration::from_secs(seconds));
    }
}
