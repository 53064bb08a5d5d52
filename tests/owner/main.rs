//! Tests the owner of sessions together with the registry, without sockets or sleeps: with readable scenarios
//! (`script`), and with a seeded simulation (`simulation`).
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // tests fail by panicking
#![allow(unreachable_pub)] // the modules are private to this test binary

mod display;
mod driver;
mod limits;
mod new_addresses;
mod script;
mod simulation;
mod slow_commits;
