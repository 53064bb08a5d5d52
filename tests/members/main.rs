//! Tests members as processes, with real sockets, disks and signals.
//!
//! All of these tests are one program, so that their shared code is compiled and linked only once.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // tests fail by panicking

mod access_control;
mod apply;
mod away_members;
mod backup;
mod backup_limits;
mod bootstrap;
mod certificates;
mod client_libraries;
mod cluster_command;
mod command_failures;
mod comparison;
mod connection_limits;
mod crash_recovery;
mod damaged_data;
mod data_paths;
mod dev;
mod doctor;
mod events;
mod explain;
mod failover;
mod full_disk;
mod health;
mod history_checker;
mod large_responses;
mod logging;
mod malformed_input;
mod membership;
mod metrics;
mod migration;
mod nsqd_connections;
mod nsqds;
mod openapi;
mod outages;
mod page_cache;
mod partitions;
mod pending;
mod producer_liveness;
#[cfg(feature = "profiles")]
mod profiles;
mod promised_times;
mod read_lease;
mod real_consumers;
mod real_nsqadmin;
mod real_nsqd;
mod reconnect_storm;
mod recover;
mod registration;
mod registry_commands;
mod retention;
mod scrub;
mod security;
mod sessions;
mod settings_mismatch;
mod single_member;
mod snapshot_files;
mod startup_errors;
#[path = "../support/mod.rs"]
mod support;
mod sync_order;
mod ui;
mod upgrade;
mod watch;
