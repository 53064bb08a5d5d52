//! Runs the visits of three members against simulated nsqds, on a simulated clock.
//!
//! `cluster` runs the real owners and registries with the `driver`, `nsqd` the nsqds, and `environment` connects the visits to
//! both. `world` drives them all. `scripts` and `adoption_scripts` have single situations, and the other files check
//! properties of seeded histories, whose nsqds come from `population`.

mod adoption_scripts;
mod adoptions;
mod cluster;
#[allow(dead_code, unreachable_pub)] // the tests of sessions use all of it
#[path = "../../../tests/owner/driver/mod.rs"]
mod driver;
mod environment;
mod histories;
mod installations;
mod member_deletions;
mod nsqd;
mod pauses;
mod population;
mod processes;
mod restarted;
mod scripts;
mod world;
