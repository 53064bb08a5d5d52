//! A replicated, persistent drop-in for nsqlookupd. This crate serves nsqds, consumers and
//! operators.
//!
//! It translates their commands into events and queries. [`raftlookupd_raft`] replicates the events, and
//! [`raftlookupd_raft::storage`] stores them. `docs/development/architecture.md` follows one REGISTER and one lookup
//! through all three.
//!
//! # In reading order
//!
//! PURE marks code without clocks, sockets, disks, locks or `async`.
//!
//! - [`cli`] selects a command by the first argument of the command line. Without a command, a member runs: [`config`]
//!   reads its flags, environment and file, and [`logging`] starts the log.
//! - [`server`] binds the listeners (`net`), starts the servers, loads the registry, and stops everything on a signal.
//! - [`nsqd`] serves nsqds. [`nsqd::protocol`] (PURE) decodes one connection, and [`nsqd::owner`] (PURE) tracks what
//!   all connections have registered.
//! - [`http`] serves consumers and operators, with the JSON types of [`api`], which the commands also read. `auth`
//!   authorizes requests by their tokens.
//! - `http_client` sends the requests of commands, and those of members to nsqds.
//! - `security` loads certificates, the cluster secret and tokens, and reloads them when their files change.
//! - `metrics` exposes metrics for Prometheus.
//! - `text` parses and formats durations, JSON and TOML, and escapes untrusted text.
//! - [`error`] has the exit statuses.
//!
//! # Invariants
//! - A member that has not loaded its state returns an error, never an empty result.
//! - A member that stops does not unlist its nsqds, so consumers do not notice a rolling restart.
//! - Every reason for the process to end is one line in the log, and an exit status.

// The tests of repairs share a driver with an integration test, which knows this crate by its name.
#[cfg(test)]
extern crate self as raftlookupd;

pub mod api;
mod auth;
pub mod cli;
pub mod config;
pub mod error;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
pub mod http;
mod http_client;
pub mod logging;
mod metrics;
mod net;
pub mod nsqd;
mod security;
pub mod server;
#[cfg(test)]
mod tests;
mod text;
pub mod version;
