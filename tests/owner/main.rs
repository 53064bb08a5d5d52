//! Tests the owner of sessions together with the registry, without sockets or sleeps: with readable
//! stories (`script`), and with a seeded simulation (`simulation`).
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // a test says what it expects
#![allow(unreachable_pub)] // the modules are a test's, nobody else sees them

mod leader;
mod limits;
mod log;
mod member;
mod script;
mod simulation;
mod slow_commits;
mod text;
