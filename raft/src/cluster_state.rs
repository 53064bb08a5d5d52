//! Holds what this member knows about itself, its cluster and the leader.
//!
//! - `identity`: this member's identity, on disk.
//! - `rollback_file`: what peers have shown a restored member, on disk.
//! - `view`: the only source for the leader, the voters and the members' addresses.
//! - `leader_contact`: what the leader has told this member, and whether this member has stepped down.
//! - `feature_levels`: the software versions and feature levels of the members.

pub(crate) mod feature_levels;
pub(crate) mod identity;
pub(crate) mod leader_contact;
pub(crate) mod rollback_file;
pub(crate) mod view;
