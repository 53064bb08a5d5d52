//! Runs the repairs of three members against simulated nsqds, on a simulated clock.
//!
//! `world` has the simulation, `histories` checks properties of seeded histories, and `scripts` has single situations.

mod histories;
mod scripts;
mod world;
