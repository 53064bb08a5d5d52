//! Describes which members cannot open new connections to which other members. PURE.
//!
//! A connection that is already open proves little: it survives an expired certificate, a changed secret and a lost
//! firewall rule, but the next restart or election does not.

use std::collections::BTreeSet;
use std::time::Duration;

use raftlookupd_storage::registry::values::MemberId;
use tokio::time::Instant;

use crate::health::BrokenLink;

/// A link is broken once all attempts to connect have failed for this long. One failure may be a lost packet, or a
/// restart.
const MIN_FAILURE_PERIOD: Duration = Duration::from_secs(2);

/// The outcomes of the attempts to open a connection to one peer.
#[derive(Debug, Clone, Default)]
pub(crate) struct DialHistory {
    /// When the last attempt succeeded.
    last_success: Option<Instant>,
    /// When the first attempt after that failed.
    failing_since: Option<Instant>,
    /// The last error, if the link is broken.
    pub(crate) error: Option<String>,
}

impl DialHistory {
    /// Whether the last attempt has failed.
    pub(crate) fn is_failing(&self) -> bool {
        self.failing_since.is_some()
    }

    /// Whether the last attempt has succeeded, at or after this moment.
    pub(crate) fn works_since(&self, moment: Instant) -> bool {
        !self.is_failing() && self.last_success >= Some(moment)
    }

    pub(crate) fn record(&mut self, outcome: Result<(), String>, now: Instant) {
        match outcome {
            Ok(()) => {
                *self = DialHistory {
                    last_success: Some(now),
                    ..DialHistory::default()
                };
            }
            Err(error) => {
                let since = *self.failing_since.get_or_insert(now);
                self.error = (now.duration_since(since) >= MIN_FAILURE_PERIOD).then_some(error);
            }
        }
    }
}

/// The largest subset of the members in which each can connect to all the others.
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
    fn a_link_is_broken_after_repeated_failures_and_until_the_first_success() {
        let (mut history, start) = (DialHistory::default(), Instant::now());
        for (millis, outcome, expected) in [
            (0, Err("refused"), None),
            (1_000, Ok(()), None),
            (5_000, Err("refused"), None),
            (6_999, Err("refused"), None),
            (7_000, Err("expired"), Some("expired")),
            (8_000, Ok(()), None),
        ] {
            let now = start + Duration::from_millis(millis);
            history.record(outcome.map_err(String::from), now);
            assert_eq!(history.error.as_deref(), expected, "at {millis} ms");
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
