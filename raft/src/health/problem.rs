//! Defines the problems of a cluster, as far as commands act on them, and words them. PURE.
//!
//! `/cluster/health` sends each problem both in this form and as a sentence, so variants and fields are never renamed.

use std::fmt;

use serde::{Deserialize, Serialize};

const NO_PROGRESS: &str = "the leader did not report the members' progress in time";
const RESTART_ADVICE: &str = "Restart any member that has stopped, or check the network";
const RECOVERY_ADVICE: &str =
    "If the data of too many members is lost, see `raftlookupd recover --help`";

/// Why a cluster is not healthy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub enum Problem {
    /// The leader's report is missing, so the problems of the members are unknown.
    NoProgress,
    /// There is no leader with a quorum.
    NoQuorum(NoQuorum),
    /// A member does not respond, or has not joined.
    Silent(SilentMember),
    /// A member refuses the other members.
    Refusal {
        /// Its name.
        member: String,
        /// The problem in one sentence.
        summary: String,
    },
    /// Links between running members are broken or too slow.
    BrokenLinks {
        /// The names of the members that dial.
        from: Vec<String>,
        /// The name of the member that they dial.
        to: String,
        /// The problem in one sentence.
        summary: String,
    },
    /// A problem that commands only show.
    Other {
        /// The problem in one sentence.
        summary: String,
    },
}

/// A cluster without a quorum.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NoQuorum {
    /// What the reporting member observes, including the silence of voters.
    pub symptom: String,
    /// The names of the voters that do not respond.
    pub silent: Vec<String>,
    /// A sentence for each voter that refuses the reporting member.
    pub refusals: Vec<String>,
    /// A sentence for each member to which connections fail.
    pub connection_errors: Vec<String>,
}

/// A member that does not respond, or has not joined.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SilentMember {
    /// Its name.
    pub member: String,
    /// What the reporting member observes.
    pub symptom: String,
    /// What to do, as far as the reporting member can tell.
    pub advice: String,
    /// A sentence that says why connections to it fail.
    pub connection_error: Option<String>,
}

impl Problem {
    pub(super) fn other(summary: String) -> Problem {
        Problem::Other { summary }
    }
}

impl NoQuorum {
    /// Words the problem. A command that reaches the silent voters has better `advice`, and may rule out a recovery.
    pub fn describe(&self, advice: Option<&str>, may_need_recovery: bool) -> String {
        let (separator, mut sentences) = match (self.silent.is_empty(), self.refusals.is_empty()) {
            (true, true) => return self.symptom.clone(),
            (true, false) => (": ", Vec::new()),
            (false, _) => (". ", vec![advice.unwrap_or(RESTART_ADVICE)]),
        };
        sentences.extend(self.refusals.iter().map(String::as_str));
        sentences.extend(may_need_recovery.then_some(RECOVERY_ADVICE));
        sentences.extend(self.connection_errors.iter().map(String::as_str));
        format!("{}{separator}{}", self.symptom, sentences.join(". "))
    }
}

impl SilentMember {
    /// Words the problem. A command that reaches the member has better `advice`.
    pub fn describe(&self, advice: Option<&str>) -> String {
        let mut text = format!("{}: {}", self.symptom, advice.unwrap_or(&self.advice));
        text.extend(self.connection_error.iter().flat_map(|error| [". ", error]));
        text
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Problem::NoProgress => formatter.write_str(NO_PROGRESS),
            Problem::NoQuorum(problem) => formatter.write_str(&problem.describe(None, true)),
            Problem::Silent(problem) => formatter.write_str(&problem.describe(None)),
            Problem::Refusal { summary, .. }
            | Problem::BrokenLinks { summary, .. }
            | Problem::Other { summary } => formatter.write_str(summary),
        }
    }
}
