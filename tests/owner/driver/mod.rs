//! Drives real owners and registries in virtual time, without sockets, disks or threads.
//!
//! The tests of sessions in this directory and the simulation of visits in `src/nsqd/visits/tests` both use it.

pub mod leader;
pub mod log;
pub mod member;
