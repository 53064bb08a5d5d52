//! Converts data paths of format 3 to the current format.
//!
//! No other module of this crate depends on this one. In reading order:
//!
//! - [`conversion`]: reads the old contents, and replaces them in steps that survive an interruption.
//! - `tables`: reads the old rows from sled.
//! - [`registry`]: translates the old rows and events into a registry of the current format.
//! - `encoding`: converts the version byte of old values.

pub mod conversion;
mod encoding;
pub mod registry;
mod tables;
