//! Condenses what `raftlookupd doctor` has found into a text that fits on a screen. PURE.
//!
//! Each kind appears once, with its severity, its count, its worst example, the advice for that example, and a few more
//! examples if there is room.

use std::cmp::Reverse;

use super::findings::Finding;
use super::kind::Kind;
use crate::text::escape::escape;

const MAX_EXAMPLES: usize = 3;

/// Everything of one kind.
pub(super) struct Group {
    severity: &'static str,
    /// The worst first.
    examples: Vec<String>,
    /// It is about the first example, whose names its commands contain.
    advice: Option<String>,
    /// Whether the examples are different faults, so that none stands for another.
    shows_all: bool,
}

impl Group {
    /// Groups lines that need no separate advice.
    pub(super) fn new(severity: &'static str, examples: Vec<String>) -> Group {
        Group {
            severity,
            examples,
            advice: None,
            shows_all: false,
        }
    }

    fn count_shown(&self, max_examples: usize) -> usize {
        if self.shows_all {
            self.examples.len()
        } else {
            max_examples.min(self.examples.len())
        }
    }

    /// The text is escaped, because it may quote nsqds and members.
    fn to_lines(&self, max_examples: usize) -> Vec<String> {
        let Some((first, others)) = self.examples.split_first() else {
            return Vec::new();
        };
        let count = match self.examples.len() {
            1 => String::new(),
            count => format!(" ({count} times)"),
        };
        let mut lines = vec![format!("{}{count}: {first}", self.severity)];
        lines.extend(self.advice.iter().map(|advice| format!("  {advice}")));
        let others = others.iter().take(self.count_shown(max_examples) - 1);
        lines.extend(others.map(|example| format!("  also {example}")));
        lines.iter().map(|line| escape(line).to_string()).collect()
    }
}

/// Groups findings by their kind, the worst first.
pub(super) fn group_by_kind(severity: &'static str, findings: &[Finding]) -> Vec<Group> {
    let mut findings = Vec::from_iter(findings);
    findings.sort_by_key(|finding| (finding.kind, Reverse(finding.weight)));
    let to_group = |findings: &[&Finding]| Group {
        severity,
        examples: findings.iter().map(|finding| finding.describe()).collect(),
        advice: findings.first().map(|finding| finding.advise()),
        // A dead member must not hide the full disk of another. The number of members bounds these findings.
        shows_all: findings.iter().all(|finding| finding.kind == Kind::Cluster),
    };
    let kinds = findings.chunk_by(|one, next| one.kind == next.kind);
    kinds.map(to_group).collect()
}

/// The lines to print for some groups.
pub(super) struct Summary {
    pub(super) lines: Vec<String>,
    /// Whether no example was left out.
    pub(super) is_complete: bool,
}

/// Shows as many examples as fit into `max_lines`. No kind is ever left out, even if the text is then longer.
pub(super) fn summarize(groups: &[Group], max_lines: usize) -> Summary {
    let with_examples = |count| Summary {
        lines: groups
            .iter()
            .flat_map(|group| group.to_lines(count))
            .collect(),
        is_complete: groups
            .iter()
            .all(|group| group.count_shown(count) == group.examples.len()),
    };
    (2..=MAX_EXAMPLES)
        .rev()
        .map(with_examples)
        .find(|summary| summary.lines.len() <= max_lines)
        .unwrap_or_else(|| with_examples(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn finding(kind: Kind, about: &str) -> Finding {
        Finding::new(kind, about, "is ill".into(), &format!("Cure {about}."))
    }

    #[test]
    fn each_kind_appears_once_and_the_worst_comes_first() {
        let findings = [
            finding(Kind::OneMember, "a"),
            finding(Kind::OneMember, "b"),
            finding(Kind::MemberSilent, "m"),
            finding(Kind::OneMember, "c"),
            finding(Kind::OneMember, "d").with_weight(7),
        ];
        let summary = summarize(&group_by_kind("error", &findings), 6);
        assert_eq!(
            summary.lines,
            [
                "error: m: is ill",
                "  Cure m. (member-silent)",
                "error (4 times): d: is ill",
                "  Cure d. (one-member)",
                "  also a: is ill",
                "  also b: is ill",
            ]
        );
        assert!(!summary.is_complete);
    }

    #[test]
    fn a_lack_of_room_costs_examples_but_no_kind() {
        let findings = [Kind::Hidden, Kind::Unreachable].repeat(3).into_iter();
        let findings = Vec::from_iter(findings.map(|kind| finding(kind, "a")));
        let groups = group_by_kind("error", &findings);
        for (max_lines, expected) in [(8, (8, true)), (7, (6, false)), (1, (4, false))] {
            let summary = summarize(&groups, max_lines);
            assert_eq!((summary.lines.len(), summary.is_complete), expected);
        }
    }

    #[test]
    fn no_problem_of_the_cluster_is_left_out() {
        let findings = ["a", "b", "c", "d", "e"].map(|about| finding(Kind::Cluster, about));
        let summary = summarize(&group_by_kind("error", &findings), 1);
        assert_eq!((summary.lines.len(), summary.is_complete), (6, true));
    }

    #[test]
    fn untrusted_text_is_escaped() {
        let findings = [
            finding(Kind::Cluster, "a\x1b"),
            finding(Kind::Cluster, "b\n"),
        ];
        assert_eq!(
            summarize(&group_by_kind("error", &findings), 3).lines,
            [
                "error (2 times): a\\u{1b}: is ill",
                "  Cure a\\u{1b}. (cluster)",
                "  also b\\n: is ill"
            ]
        );
    }
}
