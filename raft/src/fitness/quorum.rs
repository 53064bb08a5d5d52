//! Counts voters. PURE.

use std::collections::BTreeSet;

use raftlookupd_storage::registry::values::MemberId;

/// How many of these members may fail before the others are no quorum; `None` if they are none now.
pub(crate) fn spare(
    voter_sets: &[BTreeSet<MemberId>],
    members: &BTreeSet<MemberId>,
) -> Option<usize> {
    spare_among(voter_sets, |id| members.contains(&id))
}

/// Like [`spare`], for the voters that count.
fn spare_among(
    voter_sets: &[BTreeSet<MemberId>],
    counts: impl Fn(MemberId) -> bool,
) -> Option<usize> {
    let spare_in = |voters: &BTreeSet<MemberId>| {
        let majority = voters.len() / 2 + 1;
        let counted = voters.iter().filter(|id| counts(**id)).count();
        counted.checked_sub(majority)
    };
    // During a membership change, a quorum needs a majority of each set (thesis, 4.3), so the weaker set decides.
    // Before the first entry there is no set, and no quorum.
    voter_sets.iter().map(spare_in).min()?
}

/// Whether the voters that count are a quorum.
pub(crate) fn is_quorum(
    voter_sets: &[BTreeSet<MemberId>],
    counts: impl Fn(MemberId) -> bool,
) -> bool {
    spare_among(voter_sets, counts).is_some()
}

/// Takes the place of the error for a link that opens connections, but is too slow to replicate over. Members send
/// this text to each other and compare it, so it must not change.
pub(crate) const TOO_DISTANT: &str = "round trips take longer than --election-timeout allows for";

/// A member that cannot open new connections to another member, or is too distant from it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BrokenLink {
    /// The member that dials.
    pub from: MemberId,
    /// The member that it dials.
    pub to: MemberId,
    /// The error of its last attempt, or the text for a peer that is too distant.
    pub error: String,
}

/// The largest subset of the members that has no broken link.
pub(crate) fn largest_connected_group(
    members: &BTreeSet<MemberId>,
    links: &[BrokenLink],
) -> BTreeSet<MemberId> {
    let is_inside = |link: &&BrokenLink| members.contains(&link.from) && members.contains(&link.to);
    let Some(BrokenLink { from: member, .. }) = links.iter().find(is_inside) else {
        return members.clone();
    };
    // The group lacks either this member, or all members to which it has a broken link.
    let mut without_member = members.clone();
    without_member.remove(member);
    let with_member = connected_to(*member, members, links);
    let [first, second] =
        [without_member, with_member].map(|group| largest_connected_group(&group, links));
    std::cmp::max_by_key(first, second, BTreeSet::len)
}

/// Those of the members that have no broken link to or from this member.
pub(crate) fn connected_to(
    member: MemberId,
    members: &BTreeSet<MemberId>,
    links: &[BrokenLink],
) -> BTreeSet<MemberId> {
    let is_broken = |other: MemberId| {
        let mut ends = links.iter().map(|link| [link.from, link.to]);
        ends.any(|ends| ends == [member, other] || ends == [other, member])
    };
    let members = members.iter().copied();
    members.filter(|other| !is_broken(*other)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_voters_beyond_a_majority_of_each_set_are_spare() {
        let joint: &[&[MemberId]] = &[&[1, 2, 3], &[3, 4, 5]];
        let rows: [(&[&[MemberId]], &[MemberId], _); 9] = [
            (&[&[1]], &[1], Some(0)),
            (&[&[1, 2]], &[1], None),
            (&[&[1, 2, 3]], &[1, 3, 9], Some(0)),
            (&[&[1, 2, 3, 4]], &[1, 2, 3, 4], Some(1)),
            (&[&[1, 2, 3, 4, 5]], &[1, 2, 3, 4, 5], Some(2)),
            (joint, &[1, 2, 3], None),
            (joint, &[1, 2, 3, 4], Some(0)),
            (joint, &[1, 2, 3, 4, 5], Some(1)),
            (&[], &[1], None),
        ];
        let set = |ids: &[MemberId]| BTreeSet::from_iter(ids.iter().copied());
        for (voters, members, expected) in rows {
            let sets: Vec<_> = voters.iter().copied().map(set).collect();
            let found = spare(&sets, &set(members));
            assert_eq!(found, expected, "{voters:?} {members:?}");
        }
    }

    /// Compares with all subsets, for every way in which the links between five members can be broken.
    #[test]
    fn the_largest_connected_group_is_found() {
        let pairs = (1..=5).flat_map(|from| (1..from).map(move |to| (from, to)));
        let pairs: Vec<(MemberId, MemberId)> = pairs.collect();
        let subset = |bits: u32| -> BTreeSet<MemberId> {
            (1..=5).filter(|id| bits & (1 << (id - 1)) != 0).collect()
        };
        for broken in 0..1 << pairs.len() {
            let links: Vec<BrokenLink> = (0..pairs.len())
                .filter(|position| broken & (1 << position) != 0)
                .map(|position| BrokenLink {
                    from: pairs[position].0,
                    to: pairs[position].1,
                    error: String::new(),
                })
                .collect();
            let is_connected = |group: &BTreeSet<MemberId>| {
                let mut links = links.iter();
                !links.any(|link| group.contains(&link.from) && group.contains(&link.to))
            };
            let largest = (0..32).map(subset).filter(is_connected);
            let found = largest_connected_group(&subset(31), &links);
            assert!(is_connected(&found), "{links:?}");
            assert_eq!(
                Some(found.len()),
                largest.map(|group| group.len()).max(),
                "{links:?}"
            );
        }
    }
}
