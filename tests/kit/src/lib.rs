//! Provides the helpers that the tests of several crates share. It depends on none of these crates, so that their unit
//! tests can use it too.
#![allow(clippy::unwrap_used, clippy::panic)] // tests fail by panicking

pub mod copy;
pub mod golden;
pub mod nsqd;
pub mod random;
pub mod sample;
pub mod seeds;
pub mod skip;
pub mod small_disk;
pub mod wait;
