//! Decides whether a change has taken effect, from the states before its first attempt and now. PURE.
//!
//! | change | has taken effect if |
//! |---|---|
//! | add | a member has the name and the address, and had not joined before |
//! | remove | the member that had the name before is gone, even if another member has that name now |
//! | move | the member that had the name before has the address |
//! | transfer | the named member leads or, without a name, another member than before |

use raftlookupd_storage::registry::values::MemberId;

use crate::membership::changes::{Members, find_member};
use crate::membership_change::{AffectedMember, MembershipChange};
use crate::types::PeerNode;

/// What the forwarding member knows at one moment.
pub(super) struct Observation {
    pub(super) leader: Option<AffectedMember>,
    pub(super) term: u64,
    /// `None` if its membership may be outdated, or may still be rolled back.
    pub(super) members: Option<AppliedMembers>,
}

/// A committed membership, with its log index.
pub(super) struct AppliedMembers {
    pub(super) index: u64,
    pub(super) nodes: Members,
}

impl Observation {
    pub(super) fn leader_id(&self) -> Option<MemberId> {
        self.leader.as_ref().map(|leader| leader.id)
    }

    pub(super) fn member(&self, name_or_id: &str) -> Option<AffectedMember> {
        let (id, PeerNode { name, .. }) = find_member(self.nodes()?, name_or_id).ok()?;
        Some(AffectedMember { id, name })
    }

    fn nodes(&self) -> Option<&Members> {
        self.members.as_ref().map(|members| &members.nodes)
    }

    /// The affected member, if the change is known to have taken effect.
    pub(super) fn effect_since(
        &self,
        before: &Observation,
        change: &MembershipChange,
    ) -> Option<AffectedMember> {
        match change {
            MembershipChange::Add { name, address } => {
                let mut earlier = before.nodes()?.values();
                let had_joined = earlier.any(|node| node.name == *name && !node.is_announced());
                let (&id, added) = self.nodes()?.iter().find(|(_, node)| node.name == *name)?;
                (!had_joined && added.address == *address).then(|| AffectedMember {
                    id,
                    name: name.clone(),
                })
            }
            MembershipChange::Remove { member, .. } => {
                let removed = before.member(member)?;
                (!self.nodes()?.contains_key(&removed.id)).then_some(removed)
            }
            MembershipChange::Move { member, address } => {
                let moved = before.member(member)?;
                (self.nodes()?.get(&moved.id)?.address == *address).then_some(moved)
            }
            MembershipChange::TransferLeader { to } => {
                let leader = self
                    .leader
                    .clone()
                    .filter(|_| self.leader != before.leader)?;
                let is_wanted = |to: &String| match before.member(to) {
                    Some(named) => named == leader,
                    // This member had not caught up, so it could not look the name up.
                    None => *to == leader.name,
                };
                to.as_ref().is_none_or(is_wanted).then_some(leader)
            }
        }
    }

    /// Whether the change can neither be half done, nor have been made and undone.
    pub(super) fn rules_out_effect_since(
        &self,
        before: &Observation,
        change: &MembershipChange,
    ) -> bool {
        match (change, &before.members, &self.members) {
            (MembershipChange::TransferLeader { .. }, ..) => before.term == self.term,
            // The removal of a leader begins with a transfer, and any voter may have led in between.
            (MembershipChange::Remove { .. }, ..) if before.term != self.term => false,
            (_, Some(before), Some(now)) => before.index == now.index,
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::fixtures::node;

    /// Each leader has the term of its id, and each membership has the sum of its ids as its index.
    fn observed(leader: MemberId, members: &[MemberId]) -> Observation {
        let name = node(leader).name;
        Observation {
            leader: Some(AffectedMember { id: leader, name }),
            term: leader,
            members: (!members.is_empty()).then(|| AppliedMembers {
                index: members.iter().sum(),
                nodes: members.iter().map(|id| (*id, node(*id))).collect(),
            }),
        }
    }

    #[test]
    fn only_the_requested_effect_counts_and_only_an_unchanged_state_rules_it_out() {
        let add = |name: &str, address: &str| MembershipChange::Add {
            name: name.into(),
            address: address.into(),
        };
        let move_to = |address: &str| MembershipChange::Move {
            member: "m3".into(),
            address: address.into(),
        };
        let remove = |member: &str| MembershipChange::Remove {
            member: member.into(),
            force: false,
        };
        let transfer = |to: Option<&str>| MembershipChange::TransferLeader {
            to: to.map(String::from),
        };
        let (same, lagging) = (&observed(1, &[1, 2, 3]), &observed(1, &[]));
        let changed = &observed(2, &[1, 2, 4]);
        let (refused, unknown) = ((None, true), (None, false));
        for (change, before, now, expected) in [
            (add("m4", "4"), same, changed, (Some(4), false)),
            (add("m4", "5"), same, changed, unknown),
            (add("m3", "3"), same, same, refused),
            (add("3", "3"), same, same, refused),
            (add("m3", "3"), lagging, same, unknown),
            (move_to("5"), same, same, refused),
            (remove("m3"), same, changed, (Some(3), false)),
            (remove("m2"), same, changed, unknown),
            (remove("m3"), same, lagging, unknown),
            (remove("m9"), same, same, refused),
            (remove("m1"), same, same, refused),
            (remove("m1"), same, &observed(2, &[1, 2, 3]), unknown),
            (remove("m3"), same, &observed(2, &[1, 2, 3]), unknown),
            (add("m3", "3"), same, &observed(2, &[1, 2, 3]), refused),
            (transfer(None), lagging, changed, (Some(2), false)),
            (transfer(None), same, same, refused),
            (transfer(Some("m2")), same, changed, (Some(2), false)),
            (transfer(Some("m3")), same, changed, unknown),
        ] {
            let affected = now.effect_since(before, &change).map(|member| member.id);
            let is_ruled_out = now.rules_out_effect_since(before, &change);
            assert_eq!((affected, is_ruled_out), expected, "{change}");
        }
    }
}
