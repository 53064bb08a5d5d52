//! Checks in seeded histories that no member changes anything on an nsqd of another installation.
//!
//! The nsqds of that installation get the addresses of stopped ones, and ours move there too. Its lookupds run on the
//! machines of our members, or have the same short names in another domain. The simulated nsqds check each request.
//!
//! No foreign nsqd is equal to one of ours in address, host name *and* list, because nothing could tell those two apart.

use std::time::Duration;

use raftlookupd_test_kit::random::Random;

use super::adoptions::{has_member, names, reports, start_ordinary_nsqd, start_world};
use super::cluster::MEMBERS;
use super::histories::for_each_seed;
use super::nsqd::Fault;
use super::world::World;

/// Long enough for the turn of each survivor, also after its restart.
const OUTAGE_SECS: u64 = 130;

/// The events of an outage happen before this second.
const LAST_EVENT_SECS: u64 = 60;

/// How the address of one of our nsqds comes to belong to the other installation.
#[derive(Debug, Clone, Copy)]
enum Change {
    /// Another machine gets the address. Its nsqd has the same list, whose names lead elsewhere in its domain.
    Takeover,
    /// The nsqd restarts with the other installation's lookupd, which has another port on the machine of the nsqd's member.
    Move,
}

/// An nsqd whose configuration has one member.
struct Site {
    nsqd: usize,
    member: usize,
    lookupd: String,
}

impl Site {
    fn start(world: &World, member: usize, random: &mut Random) -> Site {
        let (nsqd, mut lookupds) = start_ordinary_nsqd(world, &[member], random);
        let lookupd = lookupds.remove(0);
        Site {
            nsqd,
            member,
            lookupd,
        }
    }

    /// Makes its member begin a repair that fails halfway, and is retried for days.
    fn interrupt_repair(&self, world: &World) {
        let nsqd = &mut world.state().nsqds[self.nsqd];
        nsqd.fault = Fault::HangsHalfway;
        nsqd.create_topic("mails", &[]);
    }

    /// Starts a process of the other installation, whose topics lack the channels that our registry has for their names.
    fn start_foreign(&self, world: &World, change: Change, random: &mut Random) {
        println!("nsqd {}: {change:?}", self.nsqd);
        let mut state = world.state();
        let nsqd = &mut state.nsqds[self.nsqd];
        (nsqd.is_foreign, nsqd.fault) = (true, Fault::None);
        nsqd.version += u32::from(random.percent_chance(30));
        nsqd.lose_disk();
        let lookupd = match change {
            Change::Takeover => {
                nsqd.renames += 1;
                self.lookupd.clone()
            }
            Change::Move => self.lookupd.replace(":4160", ":5160"),
        };
        drop(state);
        world.start_nsqd(self.nsqd, &[lookupd]);
    }
}

#[test]
fn no_member_changes_an_nsqd_of_another_installation() {
    for_each_seed(async |seed| {
        let (world, mut random) = (start_world(seed), Random::new(seed, 1));
        world.state().cluster.commit_delay = Duration::from_millis(random.pick(&[0, 30, 400]));
        for channel in ["billing", "audit"] {
            world.state().cluster.create("mails", channel);
        }
        let dead = random.index(MEMBERS);
        let survivors = [1, 2].map(|offset| (dead + offset) % MEMBERS);
        let staying = Site::start(&world, dead, &mut random);
        let leaving = [dead, dead, dead, survivors[0], survivors[1]].map(|member| {
            let stops_at = random.between(1, LAST_EVENT_SECS - 10);
            let downtime = stops_at..stops_at + random.between(1, 10);
            let change = random.pick(&[Change::Takeover, Change::Move]);
            (Site::start(&world, member, &mut random), downtime, change)
        });
        world.run_for(5_000).await;
        for (site, ..) in leaving.iter().filter(|_| random.percent_chance(50)) {
            site.interrupt_repair(&world);
        }
        world.run_for(2_000).await;

        // A survivor that restarts forgets the dead member's port.
        let restarts = survivors.map(|member| (member, random.between(5, 2 * LAST_EVENT_SECS)));
        world
            .restart_member(dead, Duration::from_secs(OUTAGE_SECS))
            .await;
        for second in 0..OUTAGE_SECS - 1 {
            for (member, at) in restarts {
                if at == second && at < LAST_EVENT_SECS {
                    world.restart_member(member, Duration::from_secs(1)).await;
                }
            }
            for (site, downtime, change) in &leaving {
                if second == downtime.start {
                    world.stop_nsqd(site.nsqd);
                } else if second == downtime.end {
                    site.start_foreign(&world, *change, &mut random);
                }
            }
            world.run_for(1_000).await;
        }

        assert!(
            has_member(&world, staying.nsqd),
            "our own nsqd is not adopted"
        );
        let reports = reports(&world.state());
        for (site, downtime, _) in &leaving {
            // Later on, the nsqd may have had an adopter that has since restarted.
            if site.member == dead && downtime.start < 45 {
                let is_named = reports.iter().all(|(_, report)| names(report, site.nsqd));
                assert!(is_named, "nsqd {} is not named", site.nsqd);
            }
        }
        // The dead member returns with its notes of pauses.
        world.run_for(40_000).await;
        world.end();
    });
}
