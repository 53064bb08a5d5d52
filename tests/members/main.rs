//! Tests members as processes, with real sockets, disks and signals. These tests take a few seconds each; the others are
//! in `tests/long/`.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // tests fail by panicking

#[path = "../support/mod.rs"]
mod support;

mod cli {
    mod all_clear;
    mod apply;
    mod backup;
    mod check_config;
    mod cluster;
    mod dev;
    mod doctor;
    mod failures;
    mod import;
    mod init;
    mod installer;
    mod nsqds;
    mod on_nsqds;
    mod queues;
    mod recover;
    mod request_counts;
    mod status;
    mod unreliable_nsqds;
}

mod cluster {
    mod bootstrap;
    mod failover;
    mod history_checker;
    mod logging;
    mod retention;
    mod single_member;
    mod startup_errors;
    mod upgrade;
}

mod disk {
    mod backups;
    mod crash_recovery;
    mod damaged_data;
    mod harmed_data_path;
    mod scrub;
    mod sync_order;
}

mod http {
    mod access_control;
    mod events;
    mod hostile_clients;
    mod metrics;
    mod order;
    mod real_nsqadmin;
    mod watch;
}

mod nsqd {
    mod pending;
    mod receipts;
    mod repairs;
    mod restarted;
    mod sessions;
    mod stranded;
}
