//! Describes the identity that a process presents, and the records that its peers keep of it. Connections depend on
//! this module, and [`PeerVerifier`](crate::peer::verifier::PeerVerifier) uses both to verify an identity.
//!
//! - `handshake`: identifies both ends of a connection before anything else is read.
//! - `boot_history`: detects a data path that has lost votes or entries that it once acknowledged; pure.
//! - `known_peers`: records the verified process of each of the other members; pure.
//! - `rollback`: tracks the evidence that this process runs on an older copy of its data path.

pub(crate) mod boot_history;
pub(crate) mod handshake;
pub(crate) mod known_peers;
pub(crate) mod rollback;
