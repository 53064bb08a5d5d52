//! Tests members as processes, with real sockets, disks and signals.
//!
//! All of these tests are one program, so that their shared code is compiled and linked only once.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // tests fail by panicking

mod absences;
mod access;
mod alone;
mod apply;
mod backup;
mod client_libraries;
mod cluster_command;
mod command_failures;
mod connections;
mod damaged_data;
mod data_paths;
mod description;
mod dev;
mod doctor;
mod events;
mod explain;
mod failover;
mod floods;
mod forming;
mod full_disk;
mod health;
mod history;
mod kills;
mod liveness;
mod logs;
mod long_answers;
mod malformed_input;
mod membership;
mod metrics;
mod migration;
mod nsqds;
mod outages;
mod partitions;
mod pending;
#[cfg(feature = "profiles")]
mod profiles;
mod read_lease;
mod real_consumers;
mod real_nsqadmin;
mod real_nsqd;
mod reconnect_storm;
mod recover;
mod refused_starts;
mod registration;
mod registry_commands;
mod retention;
mod scrub;
mod security;
mod sessions;
mod settings;
mod slow_disk;
mod snapshot_files;
mod stuck_disk;
#[path = "../support/mod.rs"]
mod support;
mod ui;
mod upgrade;
mod watch;
