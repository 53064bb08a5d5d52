//! Changes the membership of the cluster.
//!
//! - `change_link`: forwards an operator's change to the leader.
//! - `handover`: transfers leadership to a follower, also when the leader stops.
//! - `low_disk`: transfers leadership while the leader's disk is almost full.
//! - `membership`: the leader's decisions: admit, promote, record an address, carry out operators' changes.
//! - `placement`: the member's side of them: it asks to be admitted, reports its address, and detects its removal. It
//!   also completes, at the leader, what was interrupted, and reports a list that differs from the recorded members.
//! - `steps`: determines which changes would cost the cluster its quorum or its failure tolerance;
//!   pure.
//!
//! # Rules
//! - An operator announces a new name. The announcement is a learner without an instance, so it is replicated, listed,
//!   and has a fixed node id.
//! - A learner becomes a voter once it has caught up (thesis, 4.2.1). A learner that was never reached is never
//!   promoted.
//! - A member that has lost its disk is admitted under a new node id, and replaces its old node as a voter. A voter
//!   that has lost its votes but kept its id could split the cluster.
//! - A removed member is first demoted to a learner. Then the registry records the removal, so that the node id is
//!   never reused. Last, the member leaves the membership.
//! - A member that has moved may only ask for its new address to be recorded, until the leader has checked that nothing
//!   responds at the old address. The process may be a copy that was started before its original.

pub(crate) mod change_link;
pub(crate) mod handover;
pub(crate) mod low_disk;
pub(crate) mod membership;
pub(crate) mod placement;
pub(crate) mod steps;
