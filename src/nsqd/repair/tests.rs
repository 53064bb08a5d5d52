//! Runs the repairs of three members against simulated nsqds, on a simulated clock.
//!
//! `cluster` has the real owners and registries, `nsqd` the nsqds, and `environment` connects a repair to both. `world`
//! drives them all. `histories` checks properties of seeded histories, and `scripts` has single situations.

mod cluster;
mod environment;
mod histories;
mod nsqd;
mod scripts;
mod world;
