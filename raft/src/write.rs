//! Gets events into the log.
//!
//! - `requests`: queues single events, as requested over HTTP, and withdraws those that no client waits for.
//! - `batcher`: keeps one ordered batch of this member in flight to the leader, local or remote.
//! - `pace`: judges whether this member's batches are committed in time; pure.
//! - `proposer`: merges the members' batches into one log entry, and counts entries by outcome.
//! - `space`: restricts writes while the disk is almost full.

pub(crate) mod batcher;
pub(crate) mod pace;
pub(crate) mod proposer;
pub(crate) mod requests;
pub(crate) mod space;
