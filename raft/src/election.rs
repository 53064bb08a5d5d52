//! Decides who leads. openraft's election timer is off, so every election starts here.
//!
//! - `rules`: when a member campaigns or grants a pre-vote; pure.
//! - `campaign`: gathers the inputs of those rules, and carries out their decisions.
//! - `leader_monitor`: makes a leader go that is of no use, with the help of `commit_probe`.
//! - `transfer`: transfers leadership, or steps down.

pub(crate) mod campaign;
pub(crate) mod commit_probe;
pub(crate) mod leader_monitor;
pub(crate) mod rules;
pub(crate) mod transfer;
