//! Decides whether a membership change is safe. PURE.
//!
//! Safety depends on the voters that are reachable, not on those that are listed. If one of three voters is dead,
//! removing it costs nothing. If it is alive, the remaining two can no longer tolerate a failure.

use raftlookupd_storage::registry::values::MemberId;

use crate::cluster_state::view::majority;

/// A member, as the leader has just probed it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ProbedMember {
    /// Its Raft node id.
    pub(crate) id: MemberId,
    /// The operator's name.
    pub(crate) name: String,
    /// Whether it votes.
    pub(crate) is_voter: bool,
    /// Whether it has just responded as a member.
    pub(crate) is_reachable: bool,
}

/// A change of the membership.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MembershipStep {
    /// A learner becomes a voter, replacing this member if one is given.
    Promote {
        learner: MemberId,
        replaces: Option<MemberId>,
    },
    /// A voter or learner is removed.
    Remove(MemberId),
}

/// The reason why a change is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum UnsafeChange {
    /// No member has this id.
    #[error("member {0} does not belong to this cluster")]
    UnknownMember(MemberId),
    /// No voter would be left.
    #[error("{0} is the only voter: to shut the cluster down, stop it")]
    LastVoter(String),
    /// The learner is unreachable. It cannot become a voter even with `--force`.
    #[error(
        "{0} does not respond, and only a member that responds can become a voter: start it first"
    )]
    LearnerUnreachable(String),
    /// The remaining reachable voters would not be a majority.
    #[error(
        "without {leaving}, {reachable} of {voters} voters would respond, and {needed} are needed; not \
         responding: {unreachable}. Bring them back or remove them first, or repeat the command with --force"
    )]
    LosesQuorum {
        leaving: String,
        reachable: usize,
        voters: usize,
        needed: usize,
        unreachable: String,
    },
    /// The cluster would no longer tolerate a failure, although it does now.
    #[error(
        "without {leaving}, the cluster has {voters} voters, of which {reachable} respond, so one more failure \
         would cost the quorum. Add a member first, or repeat the command with --force"
    )]
    LosesTolerance {
        leaving: String,
        reachable: usize,
        voters: usize,
    },
}

/// The number of all voters, and of the reachable ones.
#[derive(Clone, Copy)]
struct VoterCounts {
    total: usize,
    reachable: usize,
}

impl VoterCounts {
    fn count<'a>(members: impl Iterator<Item = &'a ProbedMember>) -> VoterCounts {
        let mut voters = VoterCounts {
            total: 0,
            reachable: 0,
        };
        for member in members {
            voters.total += 1;
            voters.reachable += usize::from(member.is_reachable);
        }
        voters
    }

    fn quorum_size(self) -> usize {
        majority(self.total)
    }

    /// The number of voters that may still fail; `None` if there is no quorum.
    fn tolerance(self) -> Option<usize> {
        self.reachable.checked_sub(self.quorum_size())
    }
}

/// Checks whether a cluster of these members may make this change.
pub(crate) fn check(
    members: &[ProbedMember],
    step: MembershipStep,
    force: bool,
) -> Result<(), UnsafeChange> {
    let find = |id| {
        members
            .iter()
            .find(|member| member.id == id)
            .ok_or(UnsafeChange::UnknownMember(id))
    };
    let (joining, leaving) = match step {
        MembershipStep::Promote { learner, replaces } => {
            (Some(find(learner)?), replaces.map(find).transpose()?)
        }
        MembershipStep::Remove(id) => (None, Some(find(id)?)),
    };
    if let Some(unreachable) = joining.filter(|joining| !joining.is_reachable) {
        return Err(UnsafeChange::LearnerUnreachable(unreachable.name.clone()));
    }
    let Some(leaving) = leaving.filter(|leaving| leaving.is_voter) else {
        return Ok(());
    };
    let is_same = |member: &ProbedMember, other: Option<&ProbedMember>| {
        other.is_some_and(|other| other.id == member.id)
    };
    let remains = |member: &&ProbedMember| {
        (member.is_voter && member.id != leaving.id) || is_same(member, joining)
    };
    let before = VoterCounts::count(members.iter().filter(|member| member.is_voter));
    let after = VoterCounts::count(members.iter().filter(remains));
    if after.total == 0 {
        return Err(UnsafeChange::LastVoter(leaving.name.clone()));
    }
    if force {
        return Ok(());
    }
    let unreachable: Vec<&str> = members
        .iter()
        .filter(remains)
        .filter(|remains| !remains.is_reachable)
        .map(|member| member.name.as_str())
        .collect();
    match after.tolerance() {
        None => Err(UnsafeChange::LosesQuorum {
            leaving: leaving.name.clone(),
            reachable: after.reachable,
            voters: after.total,
            needed: after.quorum_size(),
            unreachable: unreachable.join(", "),
        }),
        Some(0) if before.tolerance() > Some(0) => Err(UnsafeChange::LosesTolerance {
            leaving: leaving.name.clone(),
            reachable: after.reachable,
            voters: after.total,
        }),
        Some(_) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `a b -c (d) (-e)`: c does not respond, d and e are learners.
    fn members(text: &str) -> Vec<ProbedMember> {
        let ids = 1..;
        ids.zip(text.split(' ').filter(|word| !word.is_empty()))
            .map(|(id, word)| {
                let bare = word.trim_matches(['(', ')']);
                ProbedMember {
                    id,
                    name: bare.trim_start_matches('-').into(),
                    is_voter: bare == word,
                    is_reachable: !bare.starts_with('-'),
                }
            })
            .collect()
    }

    fn outcome(text: &str, command: &str, force: bool) -> &'static str {
        let members = members(text);
        let id = |name: &str| {
            members
                .iter()
                .find(|member| member.name == name)
                .map_or(99, |member| member.id)
        };
        let step = match command.split(' ').collect::<Vec<_>>()[..] {
            ["remove", name] => MembershipStep::Remove(id(name)),
            ["promote", name] => MembershipStep::Promote {
                learner: id(name),
                replaces: None,
            },
            [name, "replaces", other] => MembershipStep::Promote {
                learner: id(name),
                replaces: Some(id(other)),
            },
            _ => panic!("{command}"),
        };
        match check(&members, step, force) {
            Ok(()) => "taken",
            Err(UnsafeChange::UnknownMember(_)) => "unknown",
            Err(UnsafeChange::LastVoter(_)) => "last",
            Err(UnsafeChange::LearnerUnreachable(_)) => "silent",
            Err(UnsafeChange::LosesQuorum { .. }) => "quorum",
            Err(UnsafeChange::LosesTolerance { .. }) => "tolerance",
        }
    }

    #[test]
    fn changes_are_checked_against_reachable_voters() {
        for (text, command, plain, forced) in [
            ("a b c d e", "remove e", "taken", "taken"),
            ("a b c d", "remove d", "taken", "taken"),
            ("a b c", "remove c", "tolerance", "taken"),
            ("a b", "remove b", "taken", "taken"),
            ("a", "remove a", "last", "last"),
            ("a (b)", "remove a", "last", "last"),
            ("a b c", "remove z", "unknown", "unknown"),
            // Removing a dead voter costs nothing.
            ("a b -c", "remove c", "taken", "taken"),
            ("a b c -d", "remove d", "taken", "taken"),
            ("a b c -d -e", "remove e", "taken", "taken"),
            ("a -b", "remove b", "taken", "taken"),
            // Removing a living voter while another is dead.
            ("a b -c", "remove b", "quorum", "taken"),
            // Four voters need three, three need two: neither cluster tolerates a failure.
            ("a b c -d", "remove c", "taken", "taken"),
            ("a b c d -e", "remove d", "tolerance", "taken"),
            ("a b c -d -e", "remove c", "quorum", "taken"),
            ("a b c d e -f", "remove e", "taken", "taken"),
            // Learners never count, whether they are reachable or not.
            ("a b c (d)", "remove d", "taken", "taken"),
            ("a b c (-d)", "remove d", "taken", "taken"),
            ("a b c (d)", "remove c", "tolerance", "taken"),
            ("a (b)", "promote b", "taken", "taken"),
            ("a (-b)", "promote b", "silent", "silent"),
            ("a b -c (d)", "promote d", "taken", "taken"),
            ("a b -c (d)", "d replaces c", "taken", "taken"),
            ("a b c (d)", "d replaces c", "taken", "taken"),
            ("a b -c (-d)", "d replaces c", "silent", "silent"),
            ("a b c (d)", "d replaces z", "unknown", "unknown"),
            ("a (b)", "b replaces a", "taken", "taken"),
        ] {
            assert_eq!(outcome(text, command, false), plain, "{text}: {command}");
            let forced_outcome = outcome(text, command, true);
            assert_eq!(forced_outcome, forced, "{text}: {command}, forced");
        }
    }

    #[test]
    fn rejections_explain_the_voter_counts() {
        let reason_of = |text: &str, id| {
            check(&members(text), MembershipStep::Remove(id), false)
                .unwrap_err()
                .to_string()
        };
        assert_eq!(
            reason_of("a b -c", 2),
            "without b, 1 of 2 voters would respond, and 2 are needed; not responding: c. \
             Bring them back or remove them first, or repeat the command with --force"
        );
        assert_eq!(
            reason_of("a b c", 3),
            "without c, the cluster has 2 voters, of which 2 respond, so one more failure would cost the \
             quorum. Add a member first, or repeat the command with --force"
        );
    }

    /// Unforced changes keep an existing quorum, and a failure tolerance above zero.
    #[test]
    fn unforced_removals_keep_the_failure_tolerance() {
        let mut state = 7_u64;
        let mut next = move |below: u64| {
            state = state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1);
            (state >> 33) % below
        };
        for round in 0..2_000 {
            let mut members: Vec<ProbedMember> = (1..=1 + next(7))
                .map(|id| ProbedMember {
                    id,
                    name: id.to_string(),
                    is_voter: next(4) > 0,
                    is_reachable: next(4) > 0,
                })
                .collect();
            let tolerance = |members: &[ProbedMember]| {
                VoterCounts::count(members.iter().filter(|member| member.is_voter)).tolerance()
            };
            while !members.is_empty() {
                let before = tolerance(&members);
                let id = members[usize::try_from(next(members.len() as u64)).unwrap()].id;
                if check(&members, MembershipStep::Remove(id), false).is_err() {
                    break;
                }
                members.retain(|member| member.id != id);
                let after = tolerance(&members);
                let kept = before.is_none() || after >= before.min(Some(1));
                assert!(kept, "round {round}: {before:?} -> {after:?}");
            }
        }
    }
}
