//! Monitors members and the leader, and cleans up.
//!
//! - `reports`: collects the problems of all members, and compares their registries and settings.
//! - `verification`: compares the registry with a quorum after a start, before any read is answered as current.
//! - `liveness`: sends keep-alives to the leader, which records absent members by the rules of
//!   `absence`.
//! - `leadership`: decides when this member stands for election, and when it steps down as leader.
//! - `elections`: carries that out.
//! - `cleanup`: removes obsolete claims, records the leader's time, and marks names without producers.
//! - `transitions`: logs one line for each change.

pub(crate) mod absence;
pub(crate) mod cleanup;
pub(crate) mod elections;
pub(crate) mod leadership;
pub(crate) mod liveness;
pub(crate) mod reports;
pub(crate) mod transitions;
pub(crate) mod verification;
