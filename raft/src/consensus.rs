//! Implements everything that openraft calls: stores the Raft log, sends it to peers, and applies it to the registry.
//!
//! - `log_store`: openraft's log trait over storage's log, whose end it also keeps in memory.
//!   Steps that need durable entries wait for `durable_index`.
//! - `log_facts`: what reads need before openraft's metrics show them.
//! - `state_machine`: applies committed entries to `registry_state`, the registry that queries
//!   read.
//! - `tables`: opens the data path, writes the registry to disk, and rewrites damaged tables.
//! - `network`: openraft's connection to the peers.
//! - `append_calls`: AppendEntries calls that outlive openraft's deadline, and heartbeats that delay nothing.
//! - `read_lease`: when reads need no round, and which votes and entries wait for them; pure.
//! - `plausibility`: refuses messages that contradict the log.
//! - `upkeep`: takes snapshots, purges the log, and checks the data on disk for damage.

pub(crate) mod append_calls;
pub(crate) mod applied_state;
mod blocking;
pub(crate) mod data_path;
pub(crate) mod durable_index;
pub(crate) mod log_facts;
pub mod log_store;
pub(crate) mod network;
pub(crate) mod plausibility;
mod read_lease;
pub(crate) mod registry_state;
pub mod state_machine;
pub(crate) mod tables;
pub(crate) mod upkeep;
