//! Implements everything that openraft calls: stores the Raft log, sends it to peers, and applies it to the registry.
//!
//! - `log_store`: implements openraft's log trait on the WAL, and keeps the newest entries in memory. Steps that need
//!   durable entries wait for `durable_index`.
//! - `state_machine`: applies committed entries to `registry_state`, the registry that queries read. `applied_state`
//!   records how far it has got.
//! - `data_path` opens the stored data, and `checkpoint` writes the registry to sled and rewrites damaged tables.
//! - `network`: openraft's connection to the peers.
//! - `replication`: AppendEntries calls that outlive openraft's timeout, and heartbeats that delay nothing.
//! - `validation`: rejects messages that contradict the log.
//! - `read_state`: what reads need to know before openraft's metrics show it.
//! - `read_lease`: when a read needs no ReadIndex round, and which votes and entries wait for the lease; pure.
//! - `store_monitor`: takes snapshots, purges the log, and scrubs the data on disk.
//! - `blocking`: keeps disk access off Raft's thread.

pub(crate) mod applied_state;
mod blocking;
pub(crate) mod checkpoint;
pub(crate) mod data_path;
pub(crate) mod durable_index;
pub mod log_store;
pub(crate) mod network;
mod read_lease;
pub(crate) mod read_state;
pub(crate) mod registry_state;
pub(crate) mod replication;
pub mod state_machine;
pub(crate) mod store_monitor;
pub(crate) mod validation;
