//! Makes local reads linearizable.
//!
//! - `barrier`: lets concurrent reads share rounds, each of which obtains a read index from the leader.
//! - `leader`: provides read indexes and leases to followers.
//! - `catch_up`: waits after a start until this member has its cluster's data.
//! - `clock`: the cluster's time, which the responses carry.

pub(crate) mod barrier;
pub(crate) mod catch_up;
pub(crate) mod clock;
pub(crate) mod leader;
