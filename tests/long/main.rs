//! Tests members as processes, like `tests/members/`, but waits for real timers or uses many processes. Run these tests
//! with `tests/run long`.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // tests fail by panicking

/// Defines the tests `commit::NAME` and `receipt::NAME` for each function, which takes the flag that sets the mode.
macro_rules! test_in_both_modes {
    ($($name:ident),+ $(,)?) => {
        mod commit {
            $(#[test] fn $name() { super::$name("--nsqd-ack=commit"); })+
        }
        mod receipt {
            $(#[test] fn $name() { super::$name("--nsqd-ack=receipt"); })+
        }
    };
}

mod backup;
mod catch_up;
mod certificates;
mod client_libraries;
mod cluster_command;
mod command_timeouts;
mod comparison;
mod data_paths;
mod explain;
mod full_disk;
mod health;
mod large_responses;
mod membership;
mod messages;
mod migration;
mod nsqd_connections;
mod nsqds;
mod openapi;
mod outages;
mod partitions;
mod producer_liveness;
#[cfg(feature = "profiles")]
mod profiles;
mod promised_times;
mod read_lease;
mod real_consumers;
mod real_nsqd;
mod reconnect_storm;
mod registry_commands;
mod security;
mod settings_mismatch;
#[path = "../support/mod.rs"]
mod support;
mod ui;
