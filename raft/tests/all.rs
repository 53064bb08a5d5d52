//! Tests members within one process. One program is linked once, and runs its tests side by side.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // a test says what it expects
#![allow(unreachable_pub)] // the modules are a test's, nothing else sees them

mod cluster;
mod incarnations;
mod membership;
#[cfg(tokio_unstable)]
mod simulation;
mod storage_suite;
mod support;

#[cfg(not(tokio_unstable))]
#[test]
#[ignore = "RUSTFLAGS has replaced the flags of .cargo/config.toml: add --cfg tokio_unstable"]
fn simulation() {
    panic!("the simulation was not compiled");
}
