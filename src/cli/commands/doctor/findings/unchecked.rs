//! Reports what could not be checked. PURE.

use std::collections::BTreeSet;

use super::Finding;
use crate::cli::commands::doctor::evidence::{Evidence, ProbeResult};
use crate::cli::commands::doctor::kind::Kind;

const ADVICE: &str =
    "More may be wrong than is shown here. Remove the cause, and run raftlookupd doctor again.";

pub(super) fn check(evidence: &Evidence, findings: &mut Vec<Finding>) {
    let mut add = |about: &str, problem: &str| {
        // Further lines repeat the cluster's problems, which are findings of their own.
        let problem = problem.lines().take(1).collect();
        findings.push(Finding::new(Kind::Unchecked, about, problem, ADVICE));
    };
    let survey = &evidence.survey;
    for error in survey
        .registry
        .errors
        .iter()
        .chain(&survey.registry.gaps_error)
    {
        add("cluster", &error.reason);
    }
    // A failed probe is an error already.
    let has_failed = |probe: &ProbeResult| *probe != ProbeResult::Identified;
    let failed = evidence
        .nsqds
        .iter()
        .filter(|nsqd| nsqd.probe.as_ref().is_some_and(has_failed));
    let reported = BTreeSet::from_iter(failed.map(|nsqd| nsqd.address()));
    for nsqd in survey.unseen_nsqds() {
        let reason = survey
            .failures
            .get(nsqd)
            .map_or("it was not known when the check began", String::as_str);
        if !reported.contains(nsqd) {
            add(nsqd, &format!("cannot check its queues: {reason}"));
        }
    }
    for check in &evidence.skipped_checks {
        add(
            &check.about,
            &format!("cannot check {}: {}", check.subject, check.reason),
        );
    }
}
