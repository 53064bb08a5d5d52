//! A replicated, persistent drop-in for nsqlookupd. This crate serves nsqds, consumers and
//! operators.
//!
//! It translates their commands into events and queries. [`raftlookupd_raft`] replicates the events, and
//! [`raftlookupd_raft::storage`] stores them. `docs/architecture.md` follows one REGISTER and one lookup through all
//! three.
//!
//! # In reading order
//!
//! PURE marks code without clocks, sockets, disks, locks or `async`.
//!
//! - [`commands`] selects a command by the first argument of the command line. Without a command, a member runs:
//!   [`config`] reads its flags, environment and file, and [`logging`] starts the log.
//! - [`run`] (`member`) binds the listeners (`listen`), starts the servers, loads the registry, and stops everything
//!   on a signal ([`signals`]). `accept` shares the connections of a port among its clients.
//! - [`nsqd`] serves nsqds. [`nsqd::protocol`] (PURE) decodes one connection, and [`nsqd::owner`] (PURE) tracks what
//!   all connections have registered.
//! - [`http`] serves consumers and operators, with the JSON types of [`api`], which the commands also read. `access`
//!   authorizes requests by their tokens.
//! - `security` loads certificates, the cluster's secret and tokens, and reloads them when their files change.
//! - `user_file` reads the files that users write, and `escape` (PURE) makes untrusted text safe to display.
//! - `metrics` exposes metrics for Prometheus; [`upstream_log`] writes the same log lines as nsqlookupd.
//! - [`error`] has the exit statuses.
//!
//! # Invariants
//! - A member that has not loaded its state returns an error, never an empty result.
//! - A member that stops does not unlist its nsqds, so consumers do not notice a rolling restart.
//! - Every reason for the process to end is one line in the log, and an exit status.

mod accept;
mod access;
pub mod api;
pub mod commands;
pub mod config;
mod durations;
pub mod error;
mod escape;
#[cfg(any(test, fuzzing))]
#[path = "../fuzz/checks/clients.rs"]
pub mod fuzzing;
pub mod http;
mod json;
mod listen;
pub mod logging;
mod member;
mod metrics;
pub mod nsqd;
mod security;
mod security_settings;
mod service_manager;
pub mod signals;
mod suggestion;
pub mod system_limits;
mod toml_text;
pub mod upstream_log;
mod user_file;
pub mod version;

pub use member::run;
