//! Stores the Raft log, the vote and the purge point, as bytes in files.
//!
//! The log is a sequence of files, its segments (`segments`), to which records are appended
//! (`record`): entries, but also truncations and purges, so nothing that was written is ever
//! changed. Memory holds only the position of each entry (`state`). The vote is stored in the
//! durable mark (`durable_mark`).
//!
//! A change takes effect in memory when the call returns. A thread (`sync_thread`) writes all changes in
//! the same order (`shared`), syncs once for all appends that have accumulated, and then calls their
//! callbacks: the appends are durable. The same thread removes segments that hold only purged entries, and
//! advances the durable mark.
//!
//! Opening the log replays all segments (`recovery`, `replay`), and continues after damage if nothing is
//! lost with it. Every sync is timed (`sync_estimate`), and all segments are read again now and then
//! ([`RaftLog::scrub`]).
//!
//! # Invariants
//! - Entries above the purge point are contiguous. On disk this holds at every instant: an
//!   interrupted truncation leaves a longer log, not a hole.
//! - Entries at or below the purge point are never read, whether deleted yet or not.
//! - Whatever a record or a note says was durable, was: only damage can remove it.
//! - The durable mark never promises more than was synced, and is lowered, durably, before a
//!   truncation.
//! - A segment with a successor is complete and durable. Facts from removed segments that the log
//!   still needs are repeated at the start of the next one.
//! - After a failed write or sync, nothing is appended and no vote is saved until a restart.

pub(crate) mod durable_mark;
#[cfg(any(test, fuzzing))]
#[path = "../../fuzz/checks/log_segment.rs"]
pub(crate) mod fuzzing;
mod raft_log;
mod record;
mod recovery;
mod replay;
pub(crate) mod segments;
mod shared;
mod state;
mod sync_estimate;
mod sync_thread;

pub use durable_mark::StoredVote;
pub use raft_log::RaftLog;
pub use recovery::Value;
pub use sync_estimate::SyncEstimate;
