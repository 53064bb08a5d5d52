//! Tests members within one process. One program is linked once, and runs its tests side by side.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // a test says what it expects
#![allow(unreachable_pub)] // the modules are a test's, nothing else sees them

mod cluster;
mod incarnations;
mod planted_bugs;
mod storage_suite;
mod support;
