//! Stores everything that a raftlookupd member must remember: the Raft log and the registry.
//!
//! This crate knows neither Raft nor sockets. The crate `raft` decides what is appended and
//! applied.
//!
//! # A tour
//! Follow one event from its definition to the disk:
//!
//! 1. [`registry::values`] and [`registry::event`]: what a registration consists of, and the
//!    replicated format. Formats outlive code, so read these first.
//! 2. [`registry::db`]: the [`RegistrationDb`](registry::db::RegistrationDb) applies events and
//!    answers queries. It is pure: time and randomness are inputs. Its module doc has the rules.
//!    `claims` applies REGISTER and UNREGISTER, `attachments` the starts and ends of sessions,
//!    `members` and `absence` the batches and absences of members, `topics` HTTP writes; `queries`
//!    and `pages` read.
//! 3. [`registry::rows`]: the registry's encoding, and the state hash that shows whether two
//!    members have the same registry.
//! 4. [`log`]: the Raft log and the vote, in append-only files. [`RaftLog`](log::RaftLog) has
//!    the operations; `record` and `segments` handle the files; `sync_thread` and
//!    `durable_mark` make appends durable; `recovery` and `replay` open a log.
//! 5. [`snapshots`]: whole registries in checksummed files. Together with the log after them, they
//!    are the source of truth.
//! 6. [`backup`]: a snapshot for use outside the cluster, with a header that describes its origin.
//! 7. [`store`]: the [`Store`](store::Store) opens a data path and provides the log, the snapshot
//!    files and the [`RegistrationStore`](store::registration_store::RegistrationStore), which
//!    writes the registry to sled, behind the applied index. Only that store knows sled. `loading`
//!    finds the registry at startup, and rebuilds sled if it is damaged.
//! 8. [`disk`]: shared file handling: durable folders, small records, and the gate that closes a
//!    data path to writes after the first failure.
//!
//! [`encoding`] puts a version in front of every stored or sent value. [`error`] defines and
//! counts the errors. [`compact_map`] is a map that is compact while it is small, [`hashed_map`] one that is fast
//! when it is large. [`histogram`] counts durations
//! and sizes for metrics; [`memory`] measures the process.
//!
//! Imports point one way: `store` uses all others but `backup`; `backup` uses `snapshots`;
//! `snapshots` uses `registry` and `disk`; `log` uses `disk`; `registry` and `disk` use none of the
//! others.
//!
//! # Decisions
//! - **The log is not in sled**, but in append-only files. Every write waits for a sync of the log at the leader and
//!   at a follower. sled needs a flush on another thread, and `sync_file_range`, before the `fdatasync` that counts.
//!   Atomic changes of many rows, sled's strength, are useful only for the registry.
//! - **sled never has the only copy.** In 150 simulated power failures under load, it left unreadable pages 17 times.
//!   It refuses to open after an interrupted write to its own files, and can open a damaged file with rows missing.
//!   So the tables carry a hash over all rows, and are rebuilt from a snapshot file and the log if they do not match
//!   it.
//! - **A start that fails changes nothing.** The whole log is read and decoded before the tables are opened, and the
//!   format number is raised last. The version that wrote a data path can go on with it.
//! - **Formats outlive code.** Variants and fields are appended, never reordered or changed. `golden_bytes` compares
//!   everything stored with the bytes of released versions, and existing fixtures are never regenerated.
//!
//! # Invariants
//! - The log is purged only up to the last entry in a durable snapshot file.
//! - Damaged tables are rebuilt from a snapshot file and the log. If these are damaged as well,
//!   nothing is repaired: opening the store fails, every time.
//! - An append or a vote that was reported durable survives `kill -9` and power loss.
//! - Two members that have applied the same log up to the same index have the same rows, and so
//!   the same [`state hash`](registry::db::RegistrationDb::state_hash).
//! - A violated invariant is an [`Error::Invariant`] and stops the member. Debug builds also assert
//!   the preconditions of each transition.

pub mod backup;
pub mod compact_map;
pub mod disk;
pub mod encoding;
pub mod error;
#[cfg(any(test, fuzzing))]
#[path = "../../fuzz/checks/storage.rs"]
pub mod fuzzing;
#[cfg(test)]
#[rustfmt::skip] // one line for each value
mod golden_bytes;
pub mod hashed_map;
pub mod histogram;
pub mod log;
pub mod memory;
pub mod panics;
pub mod registry;
pub mod snapshots;
pub mod store;

// Short paths for what the other crates import.
pub use disk::record_file;
pub use error::{Error, ErrorClass, Result};
pub use registry::{event, feature_level, history, rows};
pub use store::registration_store;
