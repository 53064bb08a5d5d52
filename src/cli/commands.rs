//! Has one module for each command, or for a group of commands (`registry`, `migrate`, `generate`).
//!
//! No command imports another, or the file that dispatches them. What two commands need belongs beside this directory.

pub(super) mod apply;
pub(super) mod backup;
pub(super) mod check_config;
pub(super) mod cluster;
pub(super) mod dev;
pub(super) mod doctor;
pub(super) mod generate;
pub(super) mod health;
pub(super) mod init;
pub(super) mod migrate;
pub(super) mod nsqds;
pub(super) mod queues;
pub(super) mod recover;
pub(super) mod registry;
pub(super) mod token;
