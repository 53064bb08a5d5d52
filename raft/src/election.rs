//! Decides who leads. openraft's election timer is off, so every election starts here.
//!
//! - `rules`: when a member campaigns, grants a pre-vote or steps down; pure.
//! - `campaign`: gathers the inputs of those rules, and carries out their decisions.
//! - `transfer`: transfers leadership to the best follower, on request or when the leader stops.

pub(crate) mod campaign;
pub(crate) mod rules;
pub(crate) mod transfer;
