//! Implements nsqd's V1 protocol. PURE: bytes in, actions out; no socket, clock or async.
//!
//! `session` runs one connection. It parses lines with `command` and the IDENTIFY body with
//! `identify`. `command` also validates names, and defines the responses.

pub(crate) mod command;
pub(crate) mod identify;
pub mod session;
