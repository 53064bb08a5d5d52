//! Holds the registry as pure data: its values, the events that change it, the rules, and the
//! stored formats.
//!
//! Nothing here uses clocks, sockets, threads or disks. In reading order:
//!
//! - [`values`]: what a registration consists of, in nsqlookupd's terms.
//! - [`close`]: how an nsqd has left a member.
//! - [`event`]: the replicated format: what a log entry carries.
//! - [`feature_level`]: the kinds of events that a member can read.
//! - [`history`]: what is remembered of past changes.
//! - [`db`]: the [`RegistrationDb`](db::RegistrationDb), which applies events and answers queries.
//! - [`rows`]: the registry as ordered keys and small values, whose hashes add up to the state hash.

pub mod close;
pub mod db;
pub mod event;
pub mod feature_level;
#[cfg(test)]
pub(crate) mod fixture;
pub mod history;
pub mod rows;
pub mod values;
