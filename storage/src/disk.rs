//! Provides the crash-safe files and folders that everything in a data path is built on.
//!
//! - [`record_file`]: one small value, replaced atomically.
//! - `slot_file`: the same, with one sync per change.
//! - `write_gate`: the exclusive right to write to a data path, revoked by the first failure.
//! - [`pace`]: rate-limited background reads.
//! - [`fs`]: durable folders, free space, and files that get their names only when they are complete.

pub mod fs;
pub mod pace;
pub mod record_file;
pub(crate) mod slot_file;
pub(crate) mod write_gate;
