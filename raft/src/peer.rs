//! Carries requests and responses between members. Nothing else crosses machines.
//!
//! - `message`: the requests and responses.
//! - `identity`: what a process claims to be, and what its peers remember of it.
//! - `speakers`: determines which process speaks for a member, by dialling back.
//! - `frames`: numbered requests and responses on a connection.
//! - `connection`: one outgoing connection. Before the handshake, both ends prove the cluster's `secret`, which then
//!   authenticates all bytes, and TLS encrypts them.
//! - `client`: calls a peer, with a deadline, over a pool of connections.
//! - `contacts`: the last contact with each peer.
//! - `server`: answers peers, and limits the number of connections.
//!
//! # Rules
//! - Any process may request a member's identity; all other requests are reserved for members. A process whose data
//!   path belongs to a cluster reports that cluster from its first handshake, before it has loaded. So a wiped member
//!   never bootstraps a second cluster.
//! - A connection carries one request at a time. Large messages (entries, batches, snapshots) and small ones use
//!   separate connections, so a vote or a read never waits behind a snapshot.
//! - Every call has a timeout, and every request is safe to retry.

pub(crate) mod client;
pub(crate) mod connection;
pub(crate) mod contacts;
pub(crate) mod frames;
pub(crate) mod identity;
pub(crate) mod message;
pub(crate) mod rate_limit;
pub(crate) mod secret;
pub(crate) mod server;
pub(crate) mod speakers;
