//! Tests that commands make no harmful change, with mocks in states that real servers reach only slowly or rarely.

mod backup;
mod cluster;
mod nsqds;
