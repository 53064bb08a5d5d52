//! Tests the storage through its public interface. One program is linked once, and runs its tests side by side.
//! `kill9` is apart: a process that it starts would briefly hold the other tests' locks.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // a test says what it expects
#![allow(unreachable_pub)] // the modules are a test's, nothing else sees them

mod crash_points;
mod damage;
mod disk_growth;
mod expendable_tables;
mod log_files;
mod mended_log;
mod model;
mod raft_log;
mod registration_db;
mod registration_model;
mod registration_replay;
mod store;
mod support;
