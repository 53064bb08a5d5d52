//! Describes what a process claims to be, and what its peers remember of it. Connections depend on this folder;
//! [`speakers`](crate::peer::speakers) uses both to verify a claim.
//!
//! - `handshake`: identifies both ends of a connection before anything else is read.
//! - `lineage`: detects a data path that has lost promises it once made; pure.
//! - `acquaintances`: records which process speaks for each of the other members; pure.

pub(crate) mod acquaintances;
pub(crate) mod handshake;
pub(crate) mod lineage;
