//! Decodes the sentences in which `verdict` reports problems. PURE.
//!
//! `/cluster/health` has its complaints only as text, and commands must also understand members of other versions.
//! No other module looks inside these sentences. The tests of `verdict` pin them, and decode each kind.

/// The problem that stands for those of the members, if the leader's report is missing.
pub(super) const NO_PROGRESS_PROBLEM: &str =
    "the leader did not report the members' progress in time";

/// What to do about silent voters, if there is no quorum. Commands that know more replace this text.
pub(super) const RESTART_ADVICE: &str = "Restart any member that has stopped, or check the network";

/// The last resort without a quorum. Commands that reach a majority of the voters remove this text.
pub(super) const RECOVERY_ADVICE: &str =
    ". If the data of too many members is lost, see `raftlookupd recover --help`";

/// The start of each sentence that quotes the error of a peer connection. These sentences end a problem.
pub(super) const CONNECTION_ERROR_PREFIX: &str = ". Connections to ";

/// A problem of the cluster, as far as commands act on it.
#[derive(Debug, PartialEq, Eq)]
pub enum Complaint<'a> {
    /// The leader's report is missing, so the problems of the members are unknown.
    NoProgress,
    /// There is no quorum, because voters are silent or refuse the reporting member.
    LostQuorum(LostQuorum<'a>),
    /// A member does not respond or has not joined, and the operator is advised to start it.
    Silent {
        /// The member's name.
        name: &'a str,
        /// The text before the advice.
        symptom: &'a str,
        /// The text after the advice, which quotes the errors of connections.
        errors: &'a str,
    },
    /// The member with this name refuses the other members.
    Refusal(&'a str),
    /// Links between running members are broken or too slow.
    BrokenLinks {
        /// The names of the members that dial.
        from: Vec<&'a str>,
        /// The name of the member that they dial.
        to: &'a str,
    },
    /// Any other problem, including those of newer versions. It is only shown.
    Other,
}

/// A complaint about a lost quorum. Its texts are in order and add up to the complaint. Absent parts are empty.
#[derive(Debug, PartialEq, Eq)]
pub struct LostQuorum<'a> {
    /// The names of the voters that do not respond.
    pub silent: Vec<&'a str>,
    /// The text before any advice.
    pub symptom: &'a str,
    /// What to do about the silent voters.
    pub restart_advice: &'a str,
    /// The refusals that follow that advice.
    pub refusals: &'a str,
    /// The last resort.
    pub recovery_advice: &'a str,
    /// The errors of connections.
    pub errors: &'a str,
}

impl<'a> Complaint<'a> {
    /// Decodes one of [`Health::problems`](super::Health::problems).
    pub fn decode(problem: &'a str) -> Self {
        if problem == NO_PROGRESS_PROBLEM {
            return Complaint::NoProgress;
        }
        let end = problem
            .find(CONNECTION_ERROR_PREFIX)
            .unwrap_or(problem.len());
        let (text, errors) = problem.split_at(end);
        // Silence comes last, because the other kinds quote reasons that may also advise a start.
        Self::lost_quorum(text, errors)
            .or_else(|| Self::refusal(text))
            .or_else(|| Self::broken_links(text))
            .or_else(|| Self::silence(text, errors))
            .unwrap_or(Complaint::Other)
    }

    fn lost_quorum(text: &'a str, errors: &'a str) -> Option<Self> {
        let (text, recovery_advice) =
            text.split_at(text.find(RECOVERY_ADVICE).unwrap_or(text.len()));
        let (silent, symptom, restart_advice, refusals) = match text.split_once(RESTART_ADVICE) {
            Some((symptom, refusals)) => (
                names_before_addresses(symptom),
                symptom,
                RESTART_ADVICE,
                refusals,
            ),
            None if recovery_advice.is_empty() => return None,
            None => (Vec::new(), text, "", ""),
        };
        Some(Complaint::LostQuorum(LostQuorum {
            silent,
            symptom,
            restart_advice,
            refusals,
            recovery_advice,
            errors,
        }))
    }

    fn refusal(text: &'a str) -> Option<Self> {
        let (member, _) = text.split_once(" refuses the other members: ")?;
        leading_name(member).map(Complaint::Refusal)
    }

    fn broken_links(text: &'a str) -> Option<Self> {
        let (from, to) = text
            .split_once(" cannot open a new connection to ")
            .or_else(|| text.strip_prefix("from ")?.split_once(" to "))?;
        Some(Complaint::BrokenLinks {
            from: from.split(", ").collect(),
            to: leading_name(to)?,
        })
    }

    fn silence(text: &'a str, errors: &'a str) -> Option<Self> {
        let (symptom, _) = text.split_once(": start ")?;
        let (name, _) = symptom.split_once(' ')?;
        Some(Complaint::Silent {
            name,
            symptom,
            errors,
        })
    }
}

/// The name in a text that starts with `NAME at ADDRESS`.
fn leading_name(text: &str) -> Option<&str> {
    let (name, rest) = text.split_once(' ')?;
    rest.starts_with("at ").then_some(name)
}

/// The name of each `NAME at ADDRESS` in a text.
fn names_before_addresses(text: &str) -> Vec<&str> {
    text.match_indices(' ')
        .filter_map(|(space, _)| leading_name(&text[space + 1..]))
        .collect()
}
