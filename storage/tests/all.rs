//! Tests the storage through its public interface. All tests are linked into one program, and run in parallel. `kill9`
//! and `table_rebuilds` are separate, because their child processes would briefly inherit the other tests' file locks.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // a test says what it expects
#![allow(unreachable_pub)] // the modules are a test's, nothing else sees them

mod crash_points;
mod damage;
mod disk_growth;
mod expendable_tables;
mod harmed_files;
mod log_files;
mod log_repair;
mod model;
mod raft_log;
mod registration_db;
mod registration_model;
mod registration_replay;
mod store;
mod support;
