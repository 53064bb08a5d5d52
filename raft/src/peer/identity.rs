//! Describes the identity that a process presents, and the records that its peers keep of it. Connections depend on
//! this module, and [`PeerVerifier`](crate::peer::speakers::PeerVerifier) uses both to verify an identity.
//!
//! - `handshake`: identifies both ends of a connection before anything else is read.
//! - `lineage`: detects a data path that has lost promises it once made; pure.
//! - `acquaintances`: records which process speaks for each of the other members; pure.

pub(crate) mod acquaintances;
pub(crate) mod handshake;
pub(crate) mod lineage;
