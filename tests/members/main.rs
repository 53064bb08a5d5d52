//! Tests members as processes, with real sockets, disks and signals. These tests take a few seconds each; the others are
//! in `tests/long/`.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // tests fail by panicking

mod access_control;
mod apply;
mod away_members;
mod backup_limits;
mod bootstrap;
mod check_config;
mod command_failures;
mod command_guards;
mod connection_limits;
mod crash_recovery;
mod damaged_data;
mod dev;
mod doctor;
mod events;
mod failover;
mod harmed_data_path;
mod history_checker;
mod import;
mod init;
mod installer;
mod logging;
mod malformed_input;
mod metrics;
mod on_nsqds;
mod page_cache;
mod pending;
mod queues;
mod real_nsqadmin;
mod receipts;
mod recover;
mod registration;
mod repairs;
mod retention;
mod safety;
mod scheduled_backups;
mod scrub;
mod sessions;
mod single_member;
mod snapshot_files;
mod startup_errors;
#[path = "../support/mod.rs"]
mod support;
mod sync_order;
mod unreliable_nsqds;
mod upgrade;
mod watch;
