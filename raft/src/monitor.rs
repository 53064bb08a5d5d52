//! Monitors the health of the members.
//!
//! - `keep_alive`: sends keep-alives to the leader, which records silent members as away.
//! - `failure_detector`: the rules for that; pure.
//! - `link_probe`: opens new connections to the peers, and reports the links that are broken.
//! - `self_check`: tries a read and the path of a write at this member.
//! - `alarms`: gathers this member's own alarms.
//! - `reports`: polls the other members, and keeps one record of what each has reported.
//! - `settings`: compares the settings that must be the same at all members.
//! - `state_comparison`: compares state hashes, and decides whether this member's registry has diverged.
//! - `startup_comparison`: compares the registry with a quorum after a start, before any read is served as current.
//! - `transitions`: logs one line for each change of the leader or the membership.

pub(crate) mod alarms;
pub(crate) mod failure_detector;
pub(crate) mod keep_alive;
pub(crate) mod link_probe;
pub(crate) mod reports;
pub(crate) mod self_check;
pub(crate) mod settings;
pub(crate) mod startup_comparison;
pub(crate) mod state_comparison;
pub(crate) mod transitions;
