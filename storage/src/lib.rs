//! Stores everything that a raftlookupd member must remember: the Raft log and the registry.
//!
//! This crate knows nothing about the Raft protocol or sockets. The crate `raft` decides what is appended and applied.
//!
//! # A tour
//! Follow one event from its definition to the disk:
//!
//! 1. [`registry::values`] and [`registry::event`]: what a registration consists of, and the replicated format. Stored
//!    formats can never change, so read these first.
//! 2. [`registry::db`]: the [`RegistrationDb`](registry::db::RegistrationDb) applies events and answers queries. It is
//!    pure: time and randomness are inputs. Its module doc has the rules. `claims` applies REGISTER and UNREGISTER,
//!    `attachments` the starts and ends of sessions, `members` and `absence` the batches and absences of members, and
//!    `topics` the HTTP writes. `queries` and `pages` implement the reads.
//! 3. [`registry::rows`]: the registry's encoding, and the state hash that shows whether two
//!    members have the same registry.
//! 4. [`wal`]: the write-ahead log with Raft's entries, and the hard state with its vote. [`RaftLog`](wal::RaftLog) has
//!    the operations; `record` and `segments` define the files; `sync_thread` and `hard_state` make appends durable;
//!    `recovery` and `replay` open a log.
//! 5. [`snapshot`]: complete registries in checksummed files. A snapshot and the log after it are the source of truth.
//! 6. [`backup`]: a snapshot for use outside the cluster, with a header that describes its origin.
//! 7. [`checkpoint`]: a copy of the registry in sled (the *tables*), which lags behind the applied index. No other code
//!    uses sled.
//! 8. [`data_dir`]: the [`Store`](data_dir::Store) opens a data path and provides the log, the snapshot files and the
//!    checkpoint. `loading` recovers the registry at startup, and rebuilds the tables if they are damaged.
//!    [`own_files`] lists everything that a member stores there.
//! 9. [`fs`]: shared file handling: durable directories, small atomic files, and the gate that blocks all writes to a
//!    data path after the first failure.
//!
//! [`encoding`] prefixes every stored or sent value with a version. [`error`] defines and counts the errors.
//! [`compact_map`] is an ordered map that saves memory while it is small, and [`sorted_hash_map`] is an ordered map
//! with fast lookups when it is large. [`histogram`] counts durations and sizes for metrics, and [`memory`] measures
//! the process. [`legacy`] converts data paths of format 3.
//!
//! Imports point one way: `legacy` uses the data directory, which uses all other modules except backups; backups use
//! snapshots; snapshots use the registry and the file handling; the WAL uses the file handling; the registry and the
//! file handling use none of these.
//!
//! # Decisions
//! - **The log is not in sled**, but in append-only files. Every write waits for an fsync of the log at the leader and
//!   at a follower. sled needs a flush on another thread, and `sync_file_range`, before the `fdatasync` that makes data
//!   durable. Atomic changes of many rows, sled's strength, are useful only for the registry.
//! - **sled never has the only copy.** A power failure under load can leave it with unreadable pages.
//!   It refuses to open after an interrupted write to its own files, and can open a damaged file with rows missing.
//!   So the tables carry a hash over all rows, and are rebuilt from a snapshot file and the log if they do not match
//!   it.
//! - **A failed start changes nothing.** The whole log is read and decoded before the tables are opened, and the format
//!   version is raised last. So the release that wrote a data path can continue to use it.
//! - **Formats outlive code.** Variants and fields are appended, never reordered or changed. `golden_bytes` compares
//!   everything stored with the bytes of released versions, and existing fixtures are never regenerated.
//!
//! # Invariants
//! - The log is purged only up to the last entry in a durable snapshot file.
//! - Damaged tables are rebuilt from a snapshot file and the log. If those are damaged as well, nothing is repaired,
//!   and every attempt to open the store fails.
//! - An append or a vote that was reported durable survives `kill -9` and power loss.
//! - Two members that have applied the same log up to the same index have the same rows, and so
//!   the same [`state hash`](registry::db::RegistrationDb::state_hash).
//! - A violated invariant is an [`Error::Invariant`] and stops the member. Debug builds also assert
//!   the preconditions of each transition.

pub mod backup;
pub mod checkpoint;
pub mod compact_map;
pub mod data_dir;
pub mod encoding;
pub mod error;
pub mod fs;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
pub mod histogram;
pub mod legacy;
pub mod memory;
pub mod own_files;
pub mod panics;
pub mod registry;
pub mod snapshot;
pub mod sorted_hash_map;
pub mod wal;

// Short paths for what the other crates import.
pub use error::{Error, ErrorClass, Result};
pub use fs::record_file;
pub use registry::{event, feature_level, history, rows};

#[cfg(test)]
mod tests;
