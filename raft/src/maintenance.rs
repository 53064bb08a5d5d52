//! Runs periodic jobs.
//!
//! - `expiry`: removes obsolete claims, records the leader's time, and marks names without producers as idle.
//! - `low_disk`: tells a follower whether the leader's disk is almost full.

pub(crate) mod expiry;
pub(crate) mod low_disk;
