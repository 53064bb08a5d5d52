//! Tests members as processes, like `tests/members/`, but waits for real timers or uses many processes. Run these tests
//! with `tests/run long`.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // tests fail by panicking

/// Defines the tests `commit::NAME` and `receipt::NAME` for each function, which takes the flags of the mode.
/// `receipt` has the defaults, so it also has repairs.
macro_rules! test_in_both_modes {
    ($($name:ident),+ $(,)?) => {
        mod commit {
            $(#[test] fn $name() { super::$name(&crate::support::member::OK_MEANS_COMMIT); })+
        }
        mod receipt {
            $(#[test] fn $name() { super::$name(&[]); })+
        }
    };
}

#[path = "../support/mod.rs"]
mod support;

mod cli {
    mod backup;
    mod cluster;
    mod migration;
    mod nsqds;
    mod registry;
}

mod cluster {
    mod comparison;
    mod health;
    mod membership;
    mod partitions;
    mod promised_times;
    mod reads;
    mod security;
    mod service_manager;
    mod settings_mismatch;
}

mod disk {
    mod copies;
    mod data_paths;
    mod full_disk;
    #[cfg(target_os = "linux")]
    mod shortages;
}

mod http {
    mod explain;
    mod large_responses;
    mod openapi;
    #[cfg(feature = "profiles")]
    mod profiles;
    mod ui;
    mod watch;
}

mod nsqd {
    mod adoption;
    mod client_libraries;
    mod connections;
    mod liveness;
    mod member_deletions;
    mod messages;
    mod outages;
    mod real_nsqd;
    mod reconnect_storm;
}
