//! Provides the sockets and addresses that the servers and the commands share.
//!
//! - `listen`: binds listeners by Go's rules for addresses.
//! - `accept`: accepts connections, up to a limit.
//! - `fair_share`: shares that limit among the clients of a port.
//! - `address`: parses and formats `host:port`.
//! - `client_ports`: recognizes the ports for clients.
//! - `http_addresses`: tells the members each other's HTTP addresses.

pub(crate) mod accept;
pub(crate) mod address;
pub(crate) mod client_ports;
pub(crate) mod fair_share;
pub(crate) mod http_addresses;
pub(crate) mod listen;
