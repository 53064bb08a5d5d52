//! Implements the write-ahead log (WAL): Raft's entries, the vote and the purge point, stored as opaque bytes. This is
//! the persistent state of the Raft thesis, 3.8.
//!
//! The log is a sequence of segment files (`segments`), to which records are appended (`record`). Truncations and
//! purges are records too, so written data is never modified. Memory holds only the location of each entry (`state`).
//! The vote is stored in a separate file (`hard_state`).
//!
//! A change takes effect in memory when the call returns. A background thread (`sync_thread`) writes all changes in the
//! same order (`writer`), issues one fsync for all appends that have accumulated (group commit), and then calls their
//! callbacks. The same thread removes segments that hold only purged entries, and advances the durable index in the
//! hard state. The thread and its clock come from a [`Disk`].
//!
//! Opening the log replays all segments (`recovery`, `replay`), and repairs damage if no data was lost. Every sync is
//! timed (`sync_timer`, `sync_estimate`), and [`RaftLog::scrub`] periodically verifies all segments.
//! [`RaftLog::check_files`] notices quickly what other programs have done to the files (`damage`).
//!
//! # Invariants
//! - Entries above the purge point are contiguous. On disk this holds at every instant: an
//!   interrupted truncation leaves a longer log, not a hole.
//! - Entries at or below the purge point are never read, whether deleted yet or not.
//! - If a record says that data was durable, then it was, and only damage can remove that data.
//! - The durable index in the hard state never exceeds what was synced. It is lowered, durably, before a truncation.
//! - A segment with a successor is complete and durable. Each segment begins with the purge point and the committed
//!   position, so that they survive the removal of earlier segments.
//! - After a failed write or sync, nothing is appended and no vote is saved until a restart.

mod disk;
#[cfg(any(test, fuzzing))]
pub(crate) mod fuzzing;
pub(crate) mod hard_state;
mod raft_log;
mod record;
mod recovery;
mod replay;
pub(crate) mod segments;
mod shared;
mod state;
mod sync_clock;
mod sync_estimate;
mod sync_thread;
mod sync_timer;

pub use disk::{Disk, JoinWorker, SystemDisk};
pub use hard_state::StoredVote;
pub use raft_log::RaftLog;
pub use recovery::LogValue;
pub use segments::MAX_SEGMENT_BYTES;
pub use shared::damage::LogDamage;
pub use sync_clock::SyncClock;
pub use sync_estimate::SyncEstimate;
pub use sync_thread::{SyncJob, SyncWorker};
