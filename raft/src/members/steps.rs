//! Decides whether a membership change is safe. PURE.
//!
//! Safety depends on the voters that are reachable, not on those that are listed. If one of three voters is dead,
//! removing it costs nothing. If it is alive, the remaining two can no longer tolerate a failure.

use raftlookupd_storage::registry::values::MemberId;

use crate::cluster::view::majority;

/// A member, as the leader has just probed it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ProbedMember {
    /// Its Raft node id.
    pub(crate) id: MemberId,
    /// The operator's name.
    pub(crate) name: String,
    /// Whether it votes.
    pub(crate) voter: bool,
    /// Whether it has just responded, with the instance that is recorded in the membership.
    pub(crate) answers: bool,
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
pub(crate) enum Objection {
    /// No member has this id.
    #[error("member {0} does not belong to this cluster")]
    Unknown(MemberId),
    /// No voter would be left.
    #[error("{0} is the only voter: to shut the cluster down, stop it")]
    Last(String),
    /// The learner is unreachable. It cannot become a voter even with `--force`.
    #[error(
        "{0} does not respond, and only a member that responds can become a voter: start it first"
    )]
    Silent(String),
    /// The remaining reachable voters would not be a majority.
    #[error(
        "without {leaves}, {answering} of {voters} voters would respond, and {needed} are needed; not \
         responding: {silent}. Bring them back or remove them first, or repeat the command with --force"
    )]
    LosesQuorum {
        leaves: String,
        answering: usize,
        voters: usize,
        needed: usize,
        silent: String,
    },
    /// The cluster would no longer tolerate a failure, although it does now.
    #[error(
        "without {leaves}, the cluster has {voters} voters of which {answering} respond, and cannot lose \
         another voter; with {leaves} it can. Add a member first, or repeat the command with --force"
    )]
    LosesTolerance {
        leaves: String,
        answering: usize,
        voters: usize,
    },
}

/// The number of all voters, and of the reachable ones.
#[derive(Clone, Copy)]
struct Voters {
    all: usize,
    answering: usize,
}

impl Voters {
    fn among<'a>(members: impl Iterator<Item = &'a ProbedMember>) -> Voters {
        let mut voters = Voters {
            all: 0,
            answering: 0,
        };
        for member in members {
            voters.all += 1;
            voters.answering += usize::from(member.answers);
        }
        voters
    }

    fn needed(self) -> usize {
        majority(self.all)
    }

    /// The number of voters that may still fail; `None` if there is no quorum.
    fn tolerance(self) -> Option<usize> {
        self.answering.checked_sub(self.needed())
    }
}

/// Checks whether a cluster of these members may make this change.
pub(crate) fn check(
    members: &[ProbedMember],
    step: MembershipStep,
    force: bool,
) -> Result<(), Objection> {
    let find = |id| {
        members
            .iter()
            .find(|member| member.id == id)
            .ok_or(Objection::Unknown(id))
    };
    let (comes, goes) = match step {
        MembershipStep::Promote { learner, replaces } => {
            (Some(find(learner)?), replaces.map(find).transpose()?)
        }
        MembershipStep::Remove(id) => (None, Some(find(id)?)),
    };
    if let Some(silent) = comes.filter(|comes| !comes.answers) {
        return Err(Objection::Silent(silent.name.clone()));
    }
    let Some(goes) = goes.filter(|goes| goes.voter) else {
        return Ok(());
    };
    let is = |member: &ProbedMember, other: Option<&ProbedMember>| {
        other.is_some_and(|other| other.id == member.id)
    };
    let left = |member: &&ProbedMember| (member.voter && member.id != goes.id) || is(member, comes);
    let before = Voters::among(members.iter().filter(|member| member.voter));
    let after = Voters::among(members.iter().filter(left));
    if after.all == 0 {
        return Err(Objection::Last(goes.name.clone()));
    }
    if force {
        return Ok(());
    }
    let silent: Vec<&str> = members
        .iter()
        .filter(left)
        .filter(|left| !left.answers)
        .map(|member| member.name.as_str())
        .collect();
    match after.tolerance() {
        None => Err(Objection::LosesQuorum {
            leaves: goes.name.clone(),
            answering: after.answering,
            voters: after.all,
            needed: after.needed(),
            silent: silent.join(", "),
        }),
        Some(0) if before.tolerance() > Some(0) => Err(Objection::LosesTolerance {
            leaves: goes.name.clone(),
            answering: after.answering,
            voters: after.all,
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
                    voter: bare == word,
                    answers: !bare.starts_with('-'),
                }
            })
            .collect()
    }

    fn outcome(text: &str, words: &str, force: bool) -> &'static str {
        let members = members(text);
        let id = |name: &str| {
            members
                .iter()
                .find(|member| member.name == name)
                .map_or(99, |member| member.id)
        };
        let step = match words.split(' ').collect::<Vec<_>>()[..] {
            ["remove", name] => MembershipStep::Remove(id(name)),
            ["promote", name] => MembershipStep::Promote {
                learner: id(name),
                replaces: None,
            },
            [name, "replaces", other] => MembershipStep::Promote {
                learner: id(name),
                replaces: Some(id(other)),
            },
            _ => panic!("{words}"),
        };
        match check(&members, step, force) {
            Ok(()) => "taken",
            Err(Objection::Unknown(_)) => "unknown",
            Err(Objection::Last(_)) => "last",
            Err(Objection::Silent(_)) => "silent",
            Err(Objection::LosesQuorum { .. }) => "quorum",
            Err(Objection::LosesTolerance { .. }) => "tolerance",
        }
    }

    #[test]
    fn steps() {
        for (text, words, plain, forced) in [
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
            assert_eq!(outcome(text, words, false), plain, "{text}: {words}");
            let forced_outcome = outcome(text, words, true);
            assert_eq!(forced_outcome, forced, "{text}: {words}, forced");
        }
    }

    #[test]
    fn objections_name_both_sides() {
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
            "without c, the cluster has 2 voters of which 2 respond, and cannot lose another voter; \
             with c it can. Add a member first, or repeat the command with --force"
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
                    voter: next(4) > 0,
                    answers: next(4) > 0,
                })
                .collect();
            let tolerance = |members: &[ProbedMember]| {
                Voters::among(members.iter().filter(|member| member.voter)).tolerance()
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
