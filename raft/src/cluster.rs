//! Identifies the cluster, its members and its leader.
//!
//! - `identity`: this member's identity, on disk.
//! - `forming`: how a member with an empty data path becomes part of a cluster.
//! - `levels`: the software versions of the members.
//! - `view`: the leader, the voters and the members' addresses; the only source for them.
//! - `leader_contact`: what the leader has told this member, and whether this member has given up its leadership.

pub(crate) mod forming;
pub(crate) mod identity;
pub(crate) mod leader_contact;
pub(crate) mod levels;
pub(crate) mod view;
