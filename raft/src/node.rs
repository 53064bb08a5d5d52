//! Connects the parts of a member. It may use all other folders; only the registry handle uses it.
//!
//! - `runtime`: the threads that all of it runs on.
//! - `context`: the parts of a member, in one struct.
//! - `opening`: opens the data path, and builds those parts.
//! - `running`: starts the member's tasks, and stops it.
//! - `standing`: whether this process may speak for its member, and how one that was restored from an older copy
//!   may again.
//! - `departures`: ends of nsqds that could not be recorded before a restart.
//! - `peer_service`: answers peers.

pub(crate) mod context;
pub(crate) mod departures;
mod opening;
mod peer_service;
mod running;
pub(crate) mod runtime;
mod standing;
