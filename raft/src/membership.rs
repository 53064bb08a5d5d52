//! Changes the membership of the cluster.
//!
//! - `bootstrap`: how a member with an empty data path forms or joins a cluster.
//! - `changes`: the leader's side. It admits and promotes members, records addresses, and carries out operators'
//!   changes.
//! - `reconciler`: the member's side. It requests admission, reports its address, and detects its removal.
//! - `address`: tells peers this member's address when they cannot learn it from the log.
//! - `forward`: forwards an operator's change to the leader.
//!
//! # Rules
//! - An operator announces a new name. The announcement is a learner without an instance, so it is replicated, listed,
//!   and has a fixed node id.
//! - A learner becomes a voter once it has caught up (thesis, 4.2.1), and stores a new entry in time.
//! - Without `--force`, every change of the voters must pass [`fitness::guard`](crate::fitness::guard).
//! - A member that has lost its disk is admitted under a new node id, and replaces its old node as a voter. A voter
//!   that has lost its votes but kept its id could split the cluster.
//! - A removed member is first demoted to a learner. Then the registry records the removal, so that the node id is
//!   never reused. Last, the member leaves the membership.
//! - A member that has moved may only ask for its new address to be recorded, until the leader has checked that nothing
//!   responds at the old address. The process may be a copy that was started before its original.
//! - The leader records the new address of a member only after it has found the member there.

pub(crate) mod address;
pub(crate) mod bootstrap;
pub(crate) mod changes;
pub(crate) mod forward;
pub(crate) mod reconciler;
