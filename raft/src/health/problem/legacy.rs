//! Parses the sentences of members before 0.7.0, which send their problems only as text. PURE.

use super::{NO_PROGRESS, NoQuorum, Problem, RECOVERY_ADVICE, RESTART_ADVICE, SilentMember};

impl Problem {
    /// Parses one of the `complaints` of an older member.
    pub fn from_legacy_sentence(sentence: &str) -> Problem {
        if sentence == NO_PROGRESS {
            return Problem::NoProgress;
        }
        let (text, errors) = match sentence.split_once(". Connections to ") {
            Some((text, errors)) => (text, Some(format!("Connections to {errors}"))),
            None => (sentence, None),
        };
        // Silence comes last, because the other kinds quote reasons that may also advise a start.
        no_quorum(text, errors.clone())
            .or_else(|| refusal(sentence))
            .or_else(|| broken_links(sentence))
            .or_else(|| silence(text, errors))
            .unwrap_or_else(|| Problem::other(sentence.into()))
    }
}

fn no_quorum(text: &str, errors: Option<String>) -> Option<Problem> {
    let before_recovery = text.strip_suffix(&format!(". {RECOVERY_ADVICE}"));
    let (symptom, refusals) = match before_recovery
        .unwrap_or(text)
        .split_once(&format!(". {RESTART_ADVICE}"))
    {
        Some((symptom, rest)) => (symptom, rest.strip_prefix(". ")),
        None => before_recovery?
            .split_once(": ")
            .map(|(symptom, rest)| (symptom, Some(rest)))?,
    };
    let silent = symptom
        .match_indices(' ')
        .filter_map(|(space, _)| leading_name(&symptom[space + 1..]));
    Some(Problem::NoQuorum(NoQuorum {
        symptom: symptom.into(),
        silent: silent.collect(),
        refusals: Vec::from_iter(refusals.map(String::from)),
        connection_errors: Vec::from_iter(errors),
    }))
}

fn refusal(text: &str) -> Option<Problem> {
    let (member, _) = text.split_once(" refuses the other members: ")?;
    Some(Problem::Refusal {
        member: leading_name(member)?,
        summary: text.into(),
    })
}

fn broken_links(text: &str) -> Option<Problem> {
    let (from, to) = text
        .split_once(" cannot open a new connection to ")
        .or_else(|| text.strip_prefix("from ")?.split_once(" to "))?;
    Some(Problem::BrokenLinks {
        from: from.split(", ").map(String::from).collect(),
        to: leading_name(to)?,
        summary: text.into(),
    })
}

fn silence(text: &str, connection_error: Option<String>) -> Option<Problem> {
    let (symptom, advice) = text.split_once(": start ")?;
    let (member, _) = symptom.split_once(' ')?;
    Some(Problem::Silent(SilentMember {
        member: member.into(),
        symptom: symptom.into(),
        advice: format!("start {advice}"),
        connection_error,
    }))
}

/// The name in a text that starts with `NAME at ADDRESS`.
fn leading_name(text: &str) -> Option<String> {
    let (name, rest) = text.split_once(' ')?;
    rest.starts_with("at ").then(|| name.into())
}
