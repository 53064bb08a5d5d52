//! Carries requests and responses between members. Nothing else crosses machines.
//!
//! - `message`: the requests and responses.
//! - `identity`: the identity that a process presents, and what its peers remember of it.
//! - `verifier`: verifies that a process is the member that it claims to be, by dialing that member's address.
//! - `frames`: numbered requests and responses on a connection.
//! - `connection`: one outgoing connection, optionally with TLS.
//! - `auth`: authenticates both ends, and all later bytes, with the cluster secret.
//! - `client`: calls a peer, with a timeout, over a pool of connections.
//! - `links`: which members cannot open new connections to each other; pure.
//! - `contacts`: the last contact with each peer.
//! - `server`: serves peers, and limits the number of connections.
//!
//! # Rules
//! - Any process may request a member's identity; all other requests are reserved for members. A process whose data
//!   path belongs to a cluster reports that cluster from its first handshake, before it has loaded. So a wiped member
//!   never bootstraps a second cluster.
//! - A connection carries one request at a time. Large messages (entries, batches, snapshots) and small ones use
//!   separate connections, so a vote or a read never waits behind a snapshot.
//! - Every call has a timeout, and every request is safe to retry.

pub(crate) mod auth;
pub(crate) mod client;
pub(crate) mod connection;
pub(crate) mod contacts;
pub(crate) mod frames;
pub(crate) mod identity;
pub(crate) mod links;
pub(crate) mod message;
pub(crate) mod server;
pub(crate) mod verifier;
