//! Provides the crash-safe files and directories that everything in a data path is built on.
//!
//! - [`record_file`]: one small value, replaced atomically.
//! - `record_copies`: copies of such files in memory, from which lost files are restored.
//! - `slot_file`: one small value, replaced with a single sync.
//! - `write_gate`: the exclusive right to write to a data path, revoked by the first failure.
//! - [`sync`]: every sync of a file or directory.
//! - [`throttle`]: rate-limited background reads.
//! - [`durable`]: durable directories, free space, and files that are renamed into place when they are complete.

pub mod durable;
pub(crate) mod record_copies;
pub mod record_file;
pub(crate) mod slot_file;
pub mod sync;
pub mod throttle;
pub(crate) mod write_gate;
