//! Monitors the health of the members.
//!
//! - `keep_alive`: sends keep-alives to the leader, which records silent members as away.
//! - `failure_detector`: the rules for that; pure.
//! - `link_probe`: opens new connections to the peers, and reports the links that are broken.
//! - `self_check`: tries a read and the path of a write at this member.
//! - `reports`: collects the alarms of all members, and compares their registries and settings.
//! - `startup_comparison`: compares the registry with a quorum after a start, before any read is served as current.
//! - `transitions`: logs one line for each change of the leader or the membership.

pub(crate) mod failure_detector;
pub(crate) mod keep_alive;
pub(crate) mod link_probe;
pub(crate) mod reports;
pub(crate) mod self_check;
pub(crate) mod startup_comparison;
pub(crate) mod transitions;
