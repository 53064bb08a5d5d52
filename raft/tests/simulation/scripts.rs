//! Plays fixed histories. A quotation above a test is a simpler rule that loses liveness in its history.

mod absence;
mod addresses;
mod copies;
mod disks;
mod fitness;
mod forks;
mod guards;
mod links;
mod lost_responses;
mod membership;
mod old_lists;
mod one_log;
mod regions;
mod safety;
mod second_incident;
mod startup;
mod steps;
mod time;
mod true_results;
mod writes;

use std::time::Duration;

use raftlookupd_raft::{NodeHandle, READ_BARRIER_TIMEOUT};

use super::context::{FOREVER, HostId, SECOND, Time, between, now};
use super::faults::LinkFault;
use super::properties::{HEALTH_DELAY, RECOVERY_TIMEOUT};
use super::regions::MAX_ROUND_TRIP;
use super::world::{CLIENT_TIMEOUT, Settings, World};
use super::{check, seeds};

/// The time in which writes resume if a leader has to step down first.
const STEP_DOWN_RECOVERY_TIMEOUT: Time = 5 * SECOND;

/// The time in which writes resume if nothing but an election is needed.
const ELECTION_RECOVERY_TIMEOUT: Time = 2 * SECOND;

/// Plays a script in a cluster whose leader has been in office for a few seconds. The script gets the leader and its
/// followers.
fn play<const FOLLOWERS: usize>(script: impl Fn(&mut World, HostId, [HostId; FOLLOWERS])) {
    check(seeds(1), || {
        let mut world = World::new(Settings::with_voters(FOLLOWERS + 1));
        world.run_for(between(4 * SECOND..=5 * SECOND));
        let (leader, _) = world.leader().unwrap();
        let followers: Vec<HostId> = (0..=FOLLOWERS).filter(|host| *host != leader).collect();
        script(&mut world, leader, followers.try_into().unwrap());
    });
}

impl World {
    fn block(&mut self, from: HostId, to: HostId) {
        self.break_link(from, to, LinkFault::Block);
    }

    fn term(&self, host: HostId) -> u64 {
        self.inspect(host, |node| node.status().term).unwrap()
    }

    fn last_log_index(&self, host: HostId) -> u64 {
        self.inspect(host, |node| node.status().last_log_index)
            .unwrap()
    }

    /// The number of voters in the log of this member, or before the change that is in progress there.
    fn count_voters(&self, host: HostId) -> usize {
        let members = self.inspect(host, |node| node.status().members).unwrap();
        members.iter().filter(|member| member.is_voter).count()
    }

    /// Crashes followers at a moment at which the leader has an entry that they lack.
    fn crash_behind(&mut self, leader: HostId, followers: &[HostId]) {
        self.write(leader, CLIENT_TIMEOUT);
        self.run_until(|world| {
            followers
                .iter()
                .all(|host| world.last_log_index(*host) < world.last_log_index(leader))
        });
        followers.iter().for_each(|host| self.crash(*host));
    }
}

/// "A leader steps down if no quorum accepts its messages."
#[test]
#[ignore = "run by tests/run long"]
fn a_leader_that_nobody_can_call_steps_down() {
    play(|world, leader, [a, b]| {
        world.block(a, leader);
        world.block(b, leader);
        world.require_writes(&[a, b], STEP_DOWN_RECOVERY_TIMEOUT);
    });
}

/// "A leader steps down if no quorum calls it."
#[test]
#[ignore = "run by tests/run long"]
fn a_leader_that_reaches_only_one_follower_steps_down() {
    play(|world, leader, [dead, reachable, a, b]| {
        world.crash(dead);
        world.block(leader, a);
        world.block(leader, b);
        world.require_writes(&[reachable, a, b], STEP_DOWN_RECOVERY_TIMEOUT);
    });
}

/// "A leader needs one quorum that accepts its messages, and one that calls it."
#[test]
#[ignore = "run by tests/run long"]
fn a_leader_that_reaches_one_follower_and_is_called_by_the_other_steps_down() {
    play(|world, leader, [a, b]| {
        world.block(a, leader);
        world.block(leader, b);
        world.require_writes(&[a, b], STEP_DOWN_RECOVERY_TIMEOUT);
    });
}

/// "A leader that has stepped down is silent until another member leads."
#[test]
#[ignore = "run by tests/run long"]
fn a_leader_with_the_longest_log_resumes_after_stepping_down() {
    play(|world, leader, [a, b, c, reachable]| {
        world.crash_behind(leader, &[a, b, c]);
        world.run_for(3 * SECOND);
        world.crash(reachable);
        world.repair(a);
        world.repair(b);
        world.require_writes(&[leader, a, b], STEP_DOWN_RECOVERY_TIMEOUT);
    });
}

/// "A leader without a quorum serves nobody, so it may as well step down."
#[test]
#[ignore = "run by tests/run long"]
fn a_leader_that_nobody_hears_is_ready_when_a_follower_returns() {
    for outage in [2_500, 4_000] {
        play(|world, leader, [a, b]| {
            world.crash_behind(leader, &[a, b]);
            world.run_for(outage);
            world.repair(a);
            world.require_writes(&[leader, a], SECOND);
        });
    }
}

/// "Check-quorum is enough": each of the three would lead for three seconds in turn.
#[test]
#[ignore = "run by tests/run long"]
fn members_that_the_majority_cannot_call_campaign_last() {
    play(|world, leader, [a, b, majority @ ..]: [HostId; 6]| {
        for from in majority {
            for to in [leader, a, b] {
                world.block(from, to);
            }
        }
        world.require_writes(&majority, STEP_DOWN_RECOVERY_TIMEOUT);
    });
}

/// "A transferee keeps the leadership for a minute."
#[test]
#[ignore = "run by tests/run long"]
fn a_transferee_whose_disk_turns_slow_steps_down() {
    play(|world, leader, [transferee, other]| {
        world.transfer_leadership(leader, transferee);
        world.run_for(SECOND);
        assert_eq!(world.leader().unwrap().0, transferee);
        world.slow_disk(transferee, 600);
        world.require_writes(&[leader, other], RECOVERY_TIMEOUT);
    });
}

/// "A voter grants pre-votes only to candidates that are voters in its own log." And: "A member that no quorum calls
/// does not campaign."
#[test]
#[ignore = "run by tests/run long"]
fn a_voter_grants_a_pre_vote_to_an_unknown_candidate() {
    play(|world, leader, [absent, old]| {
        world.crash(absent);
        for new in [3, 4] {
            world.add(leader, new);
            world.run_for(4 * SECOND);
            world.await_pending_change();
        }
        world.crash(leader);
        world.crash(old);
        world.repair(absent);
        world.require_writes(&[absent, 3, 4], ELECTION_RECOVERY_TIMEOUT);
    });
}

/// "The last two syncs show how slow a disk is."
#[test]
#[ignore = "run by tests/run long"]
fn a_disk_that_has_recovered_in_an_idle_cluster_does_not_delay_an_election() {
    play(|world, leader, [slow, other]| {
        world.slow_disk(slow, 3 * SECOND);
        world.run_for(SECOND);
        world.is_idle = true;
        world.run_for(12 * SECOND);
        world.repair(slow);
        world.run_for(5 * SECOND);
        world.crash(leader);
        world.require_writes(&[slow, other], ELECTION_RECOVERY_TIMEOUT);
    });
}

/// "Every member gets every entry."
#[test]
#[ignore = "run by tests/run long"]
fn the_last_entry_of_a_removal_cannot_reach_only_the_leaving_member() {
    play(|world, leader, [a, b, leaving]| {
        world.remove(leader, leaving);
        world.run_until(|world| world.count_voters(leader) == 3);
        world.block(leader, a);
        world.block(leader, b);
        world.run_for(300);
        world.crash(leader);
        world.require_writes(&[a, b, leaving], ELECTION_RECOVERY_TIMEOUT);
    });
}

/// "A member gets no entry in which it is a learner until the leader knows that the entry is committed."
#[test]
#[ignore = "run by tests/run long"]
fn a_new_leader_sends_a_new_voter_the_entry_that_made_it_a_learner() {
    play(|world, leader, [a, b]| {
        let new = 3;
        world.add(leader, new);
        world.run_until(|world| world.count_voters(a) == 4);
        world.crash(leader);
        world.require_writes(&[a, b, new], ELECTION_RECOVERY_TIMEOUT);
    });
}

/// "A leader that had a quorum a moment ago can do without a restored member."
#[test]
#[ignore = "run by tests/run long"]
fn a_restored_member_keeps_its_data_while_the_cluster_needs_it() {
    play(|world, _, [restored, other]| {
        world.crash(restored);
        world.take_copy(restored);
        world.require_recovery(HEALTH_DELAY);
        world.crash(other);
        world.restore(restored);
        world.run_for(5 * SECOND);
        world.require_recovery(HEALTH_DELAY);
    });
}

/// "A member campaigns when its election timer expires."
#[test]
#[ignore = "run by tests/run long"]
fn a_follower_that_returns_does_not_depose_the_leader() {
    play(|world, leader, [follower, other]| {
        let term = world.term(leader);
        let faults: [&dyn Fn(&mut World); 4] = [
            &|world| world.pause(follower),
            &|world| world.crash(follower),
            &|world| world.slow_disk(follower, FOREVER),
            &|world| {
                [leader, other]
                    .into_iter()
                    .for_each(|host| world.break_link(host, follower, LinkFault::Cut));
            },
        ];
        for fault in faults {
            fault(world);
            world.run_for(3 * SECOND);
            world.require_recovery(HEALTH_DELAY);
        }
        assert_eq!([leader, follower].map(|host| world.term(host)), [term; 2]);
    });
}

/// "A leader steps down whenever its writes are slow."
#[test]
#[ignore = "run by tests/run long"]
fn slow_members_elect_a_leader_that_stays() {
    for (disk_latency, link_delay) in [(450, 0), (0, 100), (300, 60)] {
        play(|world, leader, [a, b]| {
            for host in [leader, a, b] {
                world.slow_disk(host, disk_latency);
                for other in [leader, a, b] {
                    world.break_link(host, other, LinkFault::Delay(link_delay));
                }
            }
            world.run_for(2 * SECOND);
            world.crash(leader);
            world.start(leader);
            world.run_for(RECOVERY_TIMEOUT);
            let term = world.term(a);
            world.run_for(RECOVERY_TIMEOUT);
            assert_eq!(world.term(a), term);
            // A write waits for a barrier, the batch before it and its own batch, which take up to two seconds each.
            let write = world.write(a, Duration::from_millis(RECOVERY_TIMEOUT));
            assert_eq!(world.wait_for(write), Some(true));
        });
    }
}

/// "Heartbeats show that a leader works."
#[test]
#[ignore = "run by tests/run long"]
fn a_leader_that_cannot_commit_in_time_steps_down() {
    let faults: [fn(&mut World, HostId, HostId); 3] = [
        |world, leader, _| world.slow_disk(leader, 300),
        |world, leader, _| world.slow_disk(leader, FOREVER),
        |world, leader, follower| world.break_link(leader, follower, LinkFault::Delay(220)),
    ];
    for fault in faults {
        play(|world, leader, [a, b]| {
            fault(world, leader, a);
            fault(world, leader, b);
            world.run_until(|world| world.leader().is_some_and(|(new, _)| new != leader));
            world.require_writes(&[a, b], SECOND);
        });
    }
}

/// A follower's read takes two or three round trips here, each of which is shorter than the election timeout.
#[test]
#[ignore = "run by tests/run long"]
fn followers_serve_reads_in_a_distant_cluster_of_five() {
    play(|world, leader, followers: [HostId; 4]| {
        world.is_idle = true;
        for follower in followers {
            world.break_link(leader, follower, LinkFault::Delay(150));
        }
        for follower in followers {
            let read = world.read(follower, 4 * CLIENT_TIMEOUT);
            assert_eq!(world.wait_for(read), Some(true));
        }
        assert_eq!(world.leader().unwrap().0, leader);
    });
}

/// "A leader steps down if its commits are slow." Here, heartbeats arrive, but barriers take so long that hardly any
/// write is proposed.
#[test]
#[ignore = "run by tests/run long"]
fn a_leader_that_is_too_distant_to_confirm_reads_steps_down() {
    fn script<const N: usize>(world: &mut World, leader: HostId, followers: [HostId; N]) {
        for follower in followers {
            world.break_link_both_ways(leader, follower, LinkFault::Delay(150));
        }
        world.require_writes(&followers, RECOVERY_TIMEOUT);
        assert_ne!(world.leader().unwrap().0, leader);
    }
    play(script::<2>);
    play(script::<4>);
}

/// The old leader's barrier succeeds as soon as it follows the new leader, but that confirms no read index of its own.
#[test]
#[ignore = "run by tests/run long"]
fn a_deposed_leader_confirms_no_read_of_its_last_follower() {
    // The repair must fall into the wait of one request, which covers only a part of the time.
    for repair_round in [5, 15, 25, 35] {
        play(|world, leader, [last, majority @ ..]: [HostId; 4]| {
            for inside in [leader, last] {
                for outside in majority {
                    world.block(inside, outside);
                    world.block(outside, inside);
                }
            }
            world.run_until(|world| world.leader().is_some_and(|(host, _)| host != leader));
            let write = world.write(majority[0], CLIENT_TIMEOUT);
            assert_eq!(world.wait_for(write), Some(true));
            for round in 0..60 {
                if round == repair_round {
                    for outside in majority {
                        world
                            .network
                            .change_link(leader, outside, |link| link.is_blocked = false);
                        world
                            .network
                            .change_link(outside, leader, |link| link.is_blocked = false);
                    }
                }
                world.read(last, READ_BARRIER_TIMEOUT);
                world.run_for(20);
            }
        });
    }
}

/// "A leader steps down if its commits or reads are slow." Both need only the follower whose packets happen to arrive.
#[test]
#[ignore = "run by tests/run long"]
fn a_leader_that_loses_packets_steps_down() {
    fn script<const N: usize>(world: &mut World, leader: HostId, followers: [HostId; N]) {
        for follower in followers {
            world.break_link(leader, follower, LinkFault::LossPercent(20));
        }
        world.require_writes(&followers, RECOVERY_TIMEOUT);
        // With luck, those writes succeed under the old leader.
        world.run_until(|world| world.leader().is_some_and(|(new, _)| new != leader));
    }
    play(script::<2>);
    play(script::<4>);
}

/// The hanging voter has no entry that waits for its disk. If it responded to the commit probe at once, it would complete the
/// quorum of the leader's near voters.
#[test]
#[ignore = "run by tests/run long"]
fn a_voter_that_hangs_while_it_stores_its_vote_does_not_make_a_slow_leader_seem_fast() {
    play(|world, former, [hanging, others @ ..]: [HostId; 6]| {
        world.is_idle = true;
        world.run_for(SECOND);
        world.slow_disk(hanging, FOREVER);
        world.crash(former);
        let (slow, _) = world.leader_and_term();
        let majority = Vec::from_iter(others.into_iter().filter(|host| *host != slow));
        for distant in &majority[..2] {
            world.break_link(slow, *distant, LinkFault::Delay(150));
        }
        world.require_writes(&majority, RECOVERY_TIMEOUT);
    });
}

/// While nearer voters form the quorum, the distant voter's reads succeed.
#[test]
#[ignore = "run by tests/run long"]
fn a_voter_that_is_too_distant_does_not_count_towards_the_failure_tolerance() {
    play(|world, leader, [distant, ..]: [HostId; 4]| {
        world.break_link_both_ways(distant, leader, LinkFault::Delay(150));
        world.run_for(HEALTH_DELAY);
        assert_eq!(world.health(leader).unwrap().failure_tolerance, Some(1));
    });
}

/// Both are near the leader, so they work. Without the leader, they would have to commit across the distance.
#[test]
#[ignore = "run by tests/run long"]
fn of_two_followers_that_are_too_distant_only_one_counts_towards_the_failure_tolerance() {
    play(|world, leader, [a, b]| {
        world.break_link_both_ways(a, b, LinkFault::Delay(150));
        world.run_for(HEALTH_DELAY);
        let health = world.health(leader).unwrap();
        assert_eq!(health.failure_tolerance, Some(0));
        assert!(health.complaints()[0].contains("round trips take longer"));
        let peers = world.inspect(a, |node| node.metrics().peers).unwrap();
        assert_eq!(peers.iter().filter(|peer| peer.is_link_broken).count(), 1);
        assert_eq!(world.leader().unwrap().0, leader);
        world.require_recovery(HEALTH_DELAY);
    });
}

/// The distant voter is beyond the limit for round trips, but the cluster must still make use of it.
#[test]
#[ignore = "run by tests/run long"]
fn a_quorum_that_needs_a_distant_voter_accepts_writes() {
    play(|world, leader, [distant, a, b, near]: [HostId; 4]| {
        for other in [leader, near] {
            world.break_link_both_ways(distant, other, LinkFault::Delay(150));
        }
        world.crash(a);
        world.crash(b);
        for host in [leader, near] {
            let write = world.write(host, 10 * CLIENT_TIMEOUT);
            assert_eq!(world.wait_for(write), Some(true));
        }
    });
}

#[test]
#[ignore = "run by tests/run long"]
fn followers_that_are_far_from_each_other_survive_their_leader() {
    play(|world, _, [a, b]| {
        world.network.set_distance(a, b, MAX_ROUND_TRIP);
        world.require_failover();
    });
}

/// "The longer log wins the pre-vote."
#[test]
#[ignore = "run by tests/run long"]
fn a_former_leader_with_a_long_uncommitted_tail_completes_the_quorum() {
    play(|world, _, _: [HostId; 2]| world.require_election_with_diverged_logs());
}

#[test]
#[ignore = "run by tests/run long"]
fn an_idle_follower_whose_disk_hangs_does_not_count_towards_the_failure_tolerance() {
    play(|world, leader, [stalled, _]| {
        world.is_idle = true;
        world.run_for(3 * SECOND);
        world.slow_disk(stalled, FOREVER);
        world.run_for(HEALTH_DELAY);
        assert_eq!(world.health(leader).unwrap().failure_tolerance, Some(0));
    });
}

#[test]
#[ignore = "run by tests/run long"]
fn health_is_true_if_a_disk_fails_in_an_idle_cluster() {
    for latency in [1_800, FOREVER] {
        play(|world, leader, _: [HostId; 2]| {
            world.is_idle = true;
            world.run_for(3 * SECOND);
            world.slow_disk(leader, latency);
            world.run_for(HEALTH_DELAY);
            world.require_true_health();
        });
    }
}

/// "A leader with broken links steps down after seven seconds." The successor of a stalled leader has no old connections
/// on which its followers could go on.
#[test]
#[ignore = "run by tests/run long"]
fn a_new_leader_that_nobody_can_connect_to_steps_down_in_time() {
    play(|world, leader, [first, majority @ ..]: [HostId; 4]| {
        for other in majority {
            world.break_link(other, first, LinkFault::NoNewConnections);
        }
        world.slow_disk(leader, FOREVER);
        world.require_writes(&majority, RECOVERY_TIMEOUT);
    });
}

/// "The voters that are running are those that report their links to the leader."
#[test]
#[ignore = "run by tests/run long"]
fn a_leader_without_new_connections_yields_to_a_quorum_with_a_restarted_voter() {
    play(|world, leader, followers: [HostId; 4]| {
        let [dead, majority @ ..] = followers;
        for other in followers {
            world.break_link_both_ways(leader, other, LinkFault::NoNewConnections);
        }
        world.crash(dead);
        world.crash(majority[0]);
        world.start(majority[0]);
        world.run_for(HEALTH_DELAY);
        world.require_writes(&majority[..1], ELECTION_RECOVERY_TIMEOUT);
    });
}

/// "A leader with broken links stays while the self-checks pass." A membership change ends the calls in flight, and with
/// them connections that the leader cannot replace. The remaining ones are too few for writes to be fast.
#[test]
#[ignore = "run by tests/run long"]
fn a_leader_without_new_connections_steps_down_when_writes_turn_slow() {
    check(seeds(1), || {
        let mut world = World::new(Settings {
            max_delay: 10,
            ..Settings::with_voters(5)
        });
        world.run_for(between(4 * SECOND..=8 * SECOND));
        let (leader, _) = world.leader().unwrap();
        let followers: Vec<HostId> = (0..5).filter(|host| *host != leader).collect();
        world.add(leader, 5);
        for other in 0..=5 {
            world.break_link(leader, other, LinkFault::NoNewConnections);
        }
        world.require_writes(&followers, 7 * SECOND);
    });
}

/// With such a disk, a request that waits for one sync succeeds, and a request that waits for two fails.
#[test]
#[ignore = "run by tests/run long"]
fn health_is_true_while_only_some_requests_fail_at_a_slow_follower() {
    play(|world, _, [slow, _]| {
        world.slow_disk(slow, 700);
        world.run_for(HEALTH_DELAY);
        for _ in 0..10 {
            world.require_true_health();
            world.run_for(SECOND / 2);
        }
    });
}

/// While such a member installs a snapshot, it loses contact with its leader for a moment.
#[test]
#[ignore = "run by tests/run long"]
fn health_is_true_while_a_slow_member_keeps_needing_snapshots() {
    check(seeds(1), || {
        let mut world = World::new(Settings {
            snapshot_count: 20,
            ..Settings::with_voters(3)
        });
        world.require_recovery(HEALTH_DELAY);
        let (leader, _) = world.leader().unwrap();
        world.slow_disk(leader, between(900..=2 * SECOND));
        world.run_for(HEALTH_DELAY);
        for _ in 0..40 {
            world.require_true_health();
            world.run_for(SECOND / 2);
        }
    });
}

#[test]
#[ignore = "run by tests/run long"]
fn a_dead_leader_is_replaced_after_its_lease() {
    play(|world, leader, [a, b]| {
        world.crash(leader);
        // If the first candidate does not win, the second one campaigns 120 ms later.
        world.require_writes(&[a, b], 600);
    });
}

#[test]
#[ignore = "run by tests/run long"]
fn a_paused_leader_is_replaced_and_its_batches_go_to_the_next_one() {
    play(|world, leader, [a, b]| {
        let write = world.write(a, 4 * CLIENT_TIMEOUT);
        // The barrier has passed, and the batch is on its way.
        world.run_until(|world| {
            world
                .inspect(a, |node| node.status().pending_events > 0)
                .unwrap()
        });
        world.pause(leader);
        assert_eq!(world.wait_for(write), Some(true));
        // At first, the resumed member still believes that it leads.
        let read = world.read(leader, READ_BARRIER_TIMEOUT);
        world.repair(leader);
        world.wait_for(read);
        world.require_writes(&[a, b], SECOND);
    });
}

#[test]
#[ignore = "run by tests/run long"]
fn a_transfer_or_a_shutdown_of_the_leader_takes_one_election() {
    play(|world, leader, [a, b]| {
        let term = world.term(leader);
        world.transfer_leadership(b, a);
        world.run_for(50);
        assert_eq!((world.leader().unwrap().0, world.term(a)), (a, term + 1));
        world.run_for(SECOND);
        // This member would be the first choice.
        world.inspect(leader, NodeHandle::announce_shutdown);
        let started_at = now();
        world.shut_down(a);
        assert_eq!(world.wait_for(world.write(b, CLIENT_TIMEOUT)), Some(true));
        assert!(now() - started_at <= 250);
        assert_eq!((world.leader().unwrap().0, world.term(b)), (b, term + 2));
    });
}

/// The batcher ends when the shutdown begins. The simulation fails if the member takes that for a fatal error.
#[test]
#[ignore = "run by tests/run long"]
fn a_shutdown_with_a_slow_transfer_is_no_failure() {
    play(|world, leader, followers: [HostId; 2]| {
        world.is_idle = true;
        world.run_for(SECOND);
        for follower in followers {
            world.slow_disk(follower, FOREVER);
        }
        let started_at = now();
        world.shut_down(leader);
        assert!(now() - started_at > 2 * SECOND);
    });
}

/// A paused process receives no keep-alives, although the others send them.
#[test]
#[ignore = "run by tests/run long"]
fn a_resumed_member_does_not_record_others_as_away() {
    play(|world, leader, [a, b]| {
        let is_away = |world: &World, host: HostId| {
            // Node ids follow the order of the names.
            let id = host as u64 + 1;
            world
                .inspect(a, |node| {
                    node.read(|db| db.member(id).unwrap().away.is_some())
                })
                .unwrap()
        };
        for paused in [vec![leader], vec![leader, a, b]] {
            paused.iter().for_each(|host| world.pause(*host));
            world.run_for(7 * SECOND);
            paused.iter().for_each(|host| world.repair(*host));
            assert_eq!(is_away(world, leader), paused == [leader]);
            for _ in 0..2 * SECOND {
                world.tick();
                assert!(!is_away(world, a) && !is_away(world, b));
                assert!(paused == [leader] || !is_away(world, leader));
            }
        }
    });
}

/// The next leader either completes the change or has never received it.
#[test]
#[ignore = "run by tests/run long"]
fn an_interrupted_removal_leaves_no_joint_configuration() {
    play(|world, leader, [paused, leaving, _]| {
        world.is_idle = true;
        world.run_for(100);
        // The guard's measurement comes first.
        let index = world.last_log_index(leader) + 1;
        world.remove(leader, leaving);
        world.run_until(|world| world.last_log_index(leader) > index);
        world.pause(paused);
        world.run_for(between(0..=3));
        world.crash(leader);
        world.require_recovery(HEALTH_DELAY);
    });
}

#[test]
#[ignore = "run by tests/run long"]
fn wiped_members_never_bootstrap_a_second_cluster() {
    // The member that bootstrapped the cluster is among them, and they meet before the survivor returns.
    play(|world, _, [_, _]| {
        let cluster_id = |world: &World, host| world.inspect(host, |node| node.status().cluster_id);
        let original = cluster_id(world, 2);
        (0..3).for_each(|host| world.crash(host));
        for host in [0, 1] {
            world.wipe(host);
            world.run_for(between(0..=400));
        }
        world.start(2);
        world.run_for(5 * SECOND);
        assert_eq!(
            [0, 1, 2].map(|host| cluster_id(world, host)),
            [None, None, original]
        );
    });
}
