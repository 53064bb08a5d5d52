//! Plays single situations in which an nsqd's only member fails.

use std::time::Duration;

use raftlookupd_test_kit::nsqd::Topic;

use super::adoptions::{
    LONG_OUTAGE, addresses_of, count_requests, has_member, reports, start_world,
};
use super::cluster::{MEMBERS, member_at, v1_address};
use super::nsqd::{Fault, LOCAL_V1_ADDRESS, producer_id};
use super::world::World;

const NSQD: usize = 0;

/// When the first member returns, in seconds after its death.
const OUTAGE_SECS: u64 = 400;

/// Starts an nsqd with one topic, and with these lookupds.
fn add_nsqd(world: &World, lookupds: &[String]) {
    let nsqd = world.add_nsqd(Fault::None);
    world.state().nsqds[nsqd].create_topic("orders", &["billing", "audit"]);
    world.start_nsqd(nsqd, lookupds);
}

/// Starts a cluster with an nsqd that knows only the first member.
async fn connect_nsqd() -> World {
    let world = start_world(0);
    add_nsqd(&world, &[v1_address(0)]);
    world.run_for(5_000).await;
    world
}

async fn strand_nsqd() -> World {
    let world = connect_nsqd().await;
    world
        .restart_member(0, Duration::from_secs(OUTAGE_SECS))
        .await;
    world
}

/// Also returns the adopter.
async fn adopt_nsqd() -> (World, usize) {
    let world = strand_nsqd().await;
    world.run_for(55_000).await;
    let adopter = member_at(&lookupds(&world)[1]).unwrap();
    (world, adopter)
}

fn restart_nsqd(world: &World, lookupds: &[String]) {
    world.stop_nsqd(NSQD);
    world.start_nsqd(NSQD, lookupds);
}

fn lookupds(world: &World) -> Vec<String> {
    world.state().nsqds[NSQD].lookupds.clone()
}

/// What all members say of the nsqd.
fn report(world: &World) -> &'static str {
    let reports = reports(&world.state());
    let (_, first) = &reports[0];
    assert!(reports.iter().all(|(_, other)| other == first));
    match [&first.listed, &first.hidden, &first.adopted].map(|group| group.count) {
        [0, 0, 0] => "nothing",
        [1, 0, 0] => "listed",
        [0, 1, 0] => "hidden",
        [0, 0, 1] => "adopted",
        counts => panic!("{counts:?}"),
    }
}

fn require_listing(world: &World) {
    world.state().invariant =
        |state| assert!((1..MEMBERS).all(|it| state.is_listed(it, NSQD, "orders")));
}

#[tokio::test(start_paused = true)]
async fn a_restarted_nsqd_is_adopted_again_within_seconds_and_ends_with_its_own_list() {
    let world = strand_nsqd().await;
    world.run_for(45_000).await;
    assert_eq!(report(&world), "listed");
    world.run_for(10_000).await;
    assert_eq!(report(&world), "adopted");
    world.stop_nsqd(NSQD);
    world.run_for(1_500).await;
    assert_eq!(report(&world), "hidden");
    assert!(!world.state().is_listed(1, NSQD, "orders"));
    world.state().nsqds[NSQD].version += 1;
    world.start_nsqd(NSQD, &[v1_address(0)]);
    world.run_for(3_000).await;
    assert_eq!(report(&world), "adopted");
    require_listing(&world);
    world.run_for(360_000).await;
    assert_eq!(
        (report(&world), lookupds(&world)),
        ("nothing", vec![v1_address(0)])
    );
    assert_eq!(count_requests(&world, NSQD, "put lookupds"), 3);
}

#[tokio::test(start_paused = true)]
async fn old_claims_do_not_list_an_emptied_nsqd_before_its_repair() {
    // It finds an adopter, or its own member.
    for stopped_millis in [1_000, OUTAGE_SECS * 1_000 - 40_000] {
        let (world, _) = adopt_nsqd().await;
        world.stop_nsqd(NSQD);
        world.run_for(stopped_millis).await;
        world.state().nsqds[NSQD]
            .topics
            .insert("orders".into(), Topic::default());
        world.start_nsqd(NSQD, &[v1_address(0)]);
        world.run_for(5_000).await;
        let topic = world.state().nsqds[NSQD].topics["orders"].clone();
        assert!(
            topic.channels.len() == 2 && !topic.has_missed_messages("audit"),
            "{topic:?}"
        );
        world.end();
    }
}

#[tokio::test(start_paused = true)]
async fn a_stopped_nsqd_stays_named_through_restarts_until_its_member_is_back() {
    // The adopter can commit the close at once, or only after another restart.
    for is_cut_off in [false, true] {
        let (world, adopter) = adopt_nsqd().await;
        world.restart_member(adopter, Duration::from_secs(1)).await;
        world.run_for(20_000).await;
        world.state().cluster.nodes[adopter].is_cut_off = is_cut_off;
        world.stop_nsqd(NSQD);
        world.run_for(1_000).await;
        for member in 1..MEMBERS {
            world.restart_member(member, Duration::ZERO).await;
        }
        world.state().cluster.nodes[adopter].is_cut_off = false;
        world.run_for(2_000).await;
        assert_eq!(report(&world), "hidden");
        world.state().invariant = |state| assert!(!state.is_listed(1, NSQD, "orders"));
        world.run_for(380_000).await;
        assert_eq!(world.state().cluster.log.registry.totals().producers, 0);
        world.end();
    }
}

#[tokio::test(start_paused = true)]
async fn an_adopter_leaves_an_address_that_the_operator_has_chosen_too() {
    for is_restarted in [false, true] {
        let (world, adopter) = adopt_nsqd().await;
        let mut chosen = vec![v1_address(0), v1_address(adopter)];
        if is_restarted {
            restart_nsqd(&world, &chosen);
        } else {
            // As `nsqds update` does.
            chosen.push(v1_address(MEMBERS - adopter));
            world.state().nsqds[NSQD].set_lookupds(&chosen);
        }
        world.run_for(OUTAGE_SECS * 1_000).await;
        assert_eq!(lookupds(&world), chosen);
        // The adoption has ended with its outage, so a stop during the next one raises no alert.
        world.restart_member(0, LONG_OUTAGE).await;
        world.run_for(5_000).await;
        world.stop_nsqd(NSQD);
        world.run_for(2_000).await;
        assert_eq!(report(&world), "nothing");
        world.end();
    }
}

#[tokio::test(start_paused = true)]
async fn a_configured_address_stays_although_the_nsqd_connects_to_it_during_an_offer() {
    for member in 1..MEMBERS {
        let (world, configured) = (start_world(0), [0, member].map(v1_address));
        add_nsqd(&world, &configured[..1]);
        world.state().nsqds[NSQD].unreachable = (1..MEMBERS).flat_map(addresses_of).collect();
        world.state().nsqds[NSQD].set_lookupds(&configured);
        world.run_for(5_000).await;
        world.restart_member(0, Duration::from_secs(100)).await;
        for _ in 0..600 {
            world.run_for(100).await;
            if count_requests(&world, NSQD, "get lookupds") > 0 {
                break;
            }
        }
        world.run_for(500).await;
        world.state().nsqds[NSQD].unreachable.remove(&configured[1]);
        world.connect_to(NSQD, member);
        world.run_for(150_000).await;
        assert_eq!(lookupds(&world), configured);
        world.end();
    }
}

#[tokio::test(start_paused = true)]
async fn an_updated_nsqd_is_adopted_again_after_its_restart() {
    let (world, adopter) = adopt_nsqd().await;
    world.state().nsqds[NSQD].set_lookupds(&[0, adopter, MEMBERS - adopter].map(v1_address));
    world.run_for(200_000).await;
    restart_nsqd(&world, &[v1_address(0)]);
    world.run_for(4_000).await;
    assert_eq!(report(&world), "adopted");
}

#[tokio::test(start_paused = true)]
async fn an_adopter_withdraws_its_address_beside_another_installations() {
    let (world, _) = adopt_nsqd().await;
    let list = [lookupds(&world), vec!["other:4160".into()]].concat();
    world.state().nsqds[NSQD].set_lookupds(&list);
    world.run_for(OUTAGE_SECS * 1_000).await;
    assert_eq!(lookupds(&world), [v1_address(0), "other:4160".into()]);
}

#[tokio::test(start_paused = true)]
async fn an_adopter_waits_out_a_session_that_may_be_half_open() {
    let world = connect_nsqd().await;
    require_listing(&world);
    for (is_cut_off, millis, entries) in [(true, 55_000, 2), (false, 60_000, 2), (false, 10_000, 1)]
    {
        world.state().cluster.nodes[0].is_cut_off = is_cut_off;
        world.run_for(millis).await;
        assert_eq!(lookupds(&world).len(), entries);
    }
}

#[tokio::test(start_paused = true)]
async fn a_withdrawal_waits_until_the_returned_member_lists_every_topic() {
    let (world, _) = adopt_nsqd().await;
    restart_nsqd(&world, &[v1_address(0)]);
    world.run_for(OUTAGE_SECS * 1_000 - 60_000).await;
    require_listing(&world);
    // The member has a session, but the nsqd is slow to repeat its names there.
    world.state().nsqds[NSQD].unreachable.insert(v1_address(0));
    world.run_for(10_000).await;
    world.impersonate(NSQD, 0, &[]);
    world.run_for(10_000).await;
    assert_eq!(lookupds(&world).len(), 2);
    world.state().nsqds[NSQD].unreachable.clear();
    world.run_for(45_000).await;
    assert_eq!(lookupds(&world), [v1_address(0)]);
}

#[tokio::test(start_paused = true)]
async fn a_withdrawal_that_fails_is_repeated() {
    let (world, _) = adopt_nsqd().await;
    require_listing(&world);
    world.state().nsqds[NSQD].fault = Fault::RefusesOnce("put lookupds");
    world.run_for((OUTAGE_SECS + 120) * 1_000).await;
    assert!(world.state().nsqds[NSQD].fault == Fault::None);
    assert_eq!(lookupds(&world), [v1_address(0)]);
}

#[tokio::test(start_paused = true)]
async fn a_member_that_fails_again_right_after_the_withdrawal_unlists_nobody() {
    let (world, _) = adopt_nsqd().await;
    require_listing(&world);
    for _ in 0..OUTAGE_SECS * 2 {
        world.run_for(500).await;
        if lookupds(&world).len() == 1 {
            break;
        }
    }
    world.restart_member(0, LONG_OUTAGE).await;
    world.run_for(10_000).await;
    assert_eq!(report(&world), "listed");
    world.state().cluster.nodes[1].is_cut_off = true;
    world.run_for(10_000).await;
}

#[tokio::test(start_paused = true)]
async fn an_nsqd_that_connects_only_as_the_address_is_withdrawn_stays_listed_and_is_adopted_later()
{
    let world = strand_nsqd().await;
    // Only the last address of each member works, so no further offer follows that session.
    world.state().nsqds[NSQD].unreachable = [1, 2].map(v1_address).into();
    require_listing(&world);
    for _ in 0..120 {
        world.run_for(500).await;
        if count_requests(&world, NSQD, "put lookupds") >= 3 {
            break;
        }
        world.state().nsqds[NSQD].list_delay = Duration::from_secs(6);
    }
    world.run_for(8_000).await;
    assert_eq!(report(&world), "listed");
    assert!(
        world
            .state()
            .cluster
            .log
            .registry
            .last_disconnect(&producer_id(NSQD))
            .is_some()
    );
    world.run_for(15_000).await;
    assert_eq!(report(&world), "adopted");
}

#[tokio::test(start_paused = true)]
async fn survivors_that_have_not_met_the_member_offer_only_their_announced_addresses() {
    for (unreachable, is_adopted) in [
        (vec![], true),
        (Vec::from_iter((0..MEMBERS).map(v1_address)), false),
    ] {
        let world = strand_nsqd().await;
        world.state().nsqds[NSQD].unreachable.extend(unreachable);
        for member in 1..MEMBERS {
            world.restart_member(member, Duration::ZERO).await;
        }
        world.run_for(80_000).await;
        assert_eq!(has_member(&world, NSQD), is_adopted);
        world.end();
    }
}

#[tokio::test(start_paused = true)]
async fn an_nsqd_that_a_slow_load_balancer_has_moved_is_not_kept_when_it_stops() {
    for is_announced in [true, false] {
        let world = start_world(0);
        world.state().cluster.balancer = is_announced.then_some("balancer:4160");
        add_nsqd(&world, &["balancer:4160".into()]);
        world.connect_to(NSQD, 0);
        world.run_for(5_000).await;
        world.restart_member(0, LONG_OUTAGE).await;
        world.run_for(70_000).await;
        assert_eq!(count_requests(&world, NSQD, "info") == 0, is_announced);
        world.connect_to(NSQD, 1);
        world.run_for(20_000).await;
        // Without the announcement, the nsqd could not be told from one that was adopted before this restart.
        if is_announced {
            world.restart_member(1, Duration::ZERO).await;
            world.run_for(5_000).await;
            world.connect_to(NSQD, 1);
            world.run_for(1_000).await;
        }
        world.stop_nsqd(NSQD);
        world.run_for(2_000).await;
        assert_eq!(report(&world), "nothing");
        assert_eq!(count_requests(&world, NSQD, "put lookupds"), 0);
        world.end();
    }
}

#[tokio::test(start_paused = true)]
async fn the_nsqd_of_a_removed_member_keeps_its_adopter_and_is_not_adopted_again() {
    let (world, _) = adopt_nsqd().await;
    world.state().cluster.nodes[0].is_removed = true;
    world.run_for(100_000).await;
    assert!(has_member(&world, NSQD));
    restart_nsqd(&world, &[v1_address(0)]);
    world.run_for(100_000).await;
    assert_eq!(count_requests(&world, NSQD, "put lookupds"), 1);
}

#[tokio::test(start_paused = true)]
async fn time_without_a_quorum_leaves_the_member_time_to_return() {
    let world = strand_nsqd().await;
    world.run_for(10_000).await;
    for is_cut_off in [true, false] {
        (1..MEMBERS).for_each(|member| world.state().cluster.nodes[member].is_cut_off = is_cut_off);
        world
            .run_for(if is_cut_off { 100_000 } else { 8_000 })
            .await;
        assert_eq!(count_requests(&world, NSQD, "lookupds"), 0);
    }
    world.run_for(5_000).await;
    assert!(has_member(&world, NSQD));
}

#[tokio::test(start_paused = true)]
async fn addresses_that_an_nsqd_cannot_reach_are_tried_ever_more_rarely_and_never_left_behind() {
    let world = strand_nsqd().await;
    world.state().nsqds[NSQD].unreachable = [1, 2].into_iter().flat_map(addresses_of).collect();
    // Each of two members adds and withdraws two addresses in each round.
    for (millis, rounds) in [(130_000, 1), (180_000, 2)] {
        world.run_for(millis).await;
        assert_eq!(count_requests(&world, NSQD, "put lookupds"), 8 * rounds);
    }
    while lookupds(&world).len() == 1 {
        assert!(world.state().cluster.now().monotonic.as_secs() < OUTAGE_SECS);
        world.run_for(500).await;
    }
    for member in 1..MEMBERS {
        world.visits(member).stop().await;
    }
    assert_eq!(lookupds(&world), [v1_address(0)]);
}

#[tokio::test(start_paused = true)]
async fn an_nsqd_that_has_failed_for_long_is_adopted_soon_after_it_recovers() {
    let world = strand_nsqd().await;
    world.state().nsqds[NSQD].fault = Fault::Hangs;
    world.run_for(300_000).await;
    world.state().nsqds[NSQD].fault = Fault::None;
    world.run_for(55_000).await;
    assert!(has_member(&world, NSQD));
}

#[tokio::test(start_paused = true)]
async fn an_adopter_that_cannot_record_its_session_leaves_the_list_alone() {
    let world = strand_nsqd().await;
    world.state().cluster.commit_delay = Duration::from_secs(10);
    world.run_for(60_000).await;
    assert_eq!(count_requests(&world, NSQD, "put lookupds"), 1);
}

#[tokio::test(start_paused = true)]
async fn a_member_that_may_be_a_copy_adopts_nothing() {
    let world = strand_nsqd().await;
    // Until its closes are committed, such a member has the original's nsqds.
    world.state().cluster.commit_delay = LONG_OUTAGE;
    for node in &mut world.state().cluster.nodes {
        node.member.owner.begin_at_new_address(Default::default());
    }
    world.run_for(100_000).await;
    assert_eq!(
        (report(&world), count_requests(&world, NSQD, "info")),
        ("listed", 0)
    );
}

#[tokio::test(start_paused = true)]
async fn a_member_that_returns_during_an_attempt_ends_it() {
    let world = strand_nsqd().await;
    world.state().nsqds[NSQD].fault = Fault::IsSlow;
    world.state().nsqds[NSQD].requests.clear();
    world.run_for(50_000).await;
    assert_eq!(world.state().nsqds[NSQD].requests, ["info"]);
    world.restart_member(0, Duration::ZERO).await;
    world.run_for(30_000).await;
    assert_eq!(count_requests(&world, NSQD, "put lookupds"), 0);
}

#[tokio::test(start_paused = true)]
async fn a_new_host_name_prevents_an_adoption_but_no_withdrawal() {
    let world = strand_nsqd().await;
    world.state().nsqds[NSQD].renames += 1;
    world.run_for(200_000).await;
    assert_eq!((report(&world), lookupds(&world).len()), ("listed", 1));
    world.end();

    let (world, _) = adopt_nsqd().await;
    world.state().nsqds[NSQD].renames += 1;
    world.run_for(OUTAGE_SECS * 1_000).await;
    assert_eq!(lookupds(&world), [v1_address(0)]);
}

#[tokio::test(start_paused = true)]
async fn an_nsqd_that_reaches_its_only_member_over_loopback_is_adopted_at_that_members_machine() {
    let world = start_world(0);
    add_nsqd(&world, &[]);
    world.state().nsqds[NSQD].beside = Some(0);
    world.start_nsqd(NSQD, &[LOCAL_V1_ADDRESS.into()]);
    world.run_for(5_000).await;
    world.restart_member(0, LONG_OUTAGE).await;
    world.run_for(55_000).await;
    assert_eq!(report(&world), "adopted");
}
