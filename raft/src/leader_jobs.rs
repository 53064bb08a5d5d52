//! Runs the leader's periodic jobs. Every member has these tasks, but only the leader changes anything.
//!
//! - `sweep`: removes the claims of ended attachments.
//! - `expiry`: removes what only absent members still list.
//! - `retention`: records the leader's time, and marks names without producers as idle.
//! - `clock`: keeps the cluster's time close to the leader's wall clock.

pub(crate) mod clock;
pub(crate) mod expiry;
pub(crate) mod retention;
pub(crate) mod sweep;

/// The number of rows examined in one read of the registry.
const SCAN_PAGE_ROWS: usize = 1000;

#[cfg(test)]
mod tests;
