//! Finds the members whose repairs are off or fail, from what the members report to each other. PURE.

use std::collections::BTreeSet;

use raftlookupd_raft::health::ReportedValue;

/// Members of other versions recognize this text, and those of the states.
const STATE_KEY: &str = "the state of repairs";

/// What a member without repairs says about itself.
pub(crate) const REPAIRS_OFF_NOTICE: &str =
    "repairs are off, so the channels of a starting nsqd can miss messages";

const OFF: &str = "off";
const WORKING: &str = "working";
const FAILING: &str = "failing";

/// What a member reports, given the number of nsqds that it cannot repair; `None` if its repairs are off.
pub(crate) fn repair_state_value(unreachable_nsqds: Option<usize>) -> ReportedValue {
    let state = match unreachable_nsqds {
        None => OFF,
        Some(0) => WORKING,
        Some(_) => FAILING,
    };
    ReportedValue {
        key: STATE_KEY.into(),
        value: state.into(),
    }
}

/// Returns a sentence for each problem. Members that have not reported their state are left out.
pub(crate) fn repair_warnings(members: &[(String, Vec<ReportedValue>)]) -> Vec<String> {
    let names_with = |states: &[&str]| {
        let matches = |reported: &ReportedValue| {
            reported.key == STATE_KEY && states.contains(&&*reported.value)
        };
        let names: BTreeSet<&str> = members
            .iter()
            .filter(|(_, values)| values.iter().any(matches))
            .map(|(name, _)| &**name)
            .collect();
        (!names.is_empty()).then(|| Vec::from_iter(names).join(", "))
    };
    let off = names_with(&[OFF]).map(|names| {
        let others = names_with(&[WORKING, FAILING]).map(|others| format!(" but on at {others}")).unwrap_or_default();
        format!("repairs are off at {names}{others}, so the channels of a starting nsqd can miss messages: set `--repair-channels=on`")
    });
    let failing = names_with(&[FAILING]).map(|names| {
        format!("repairs fail at {names}, so the new topics of some nsqds can miss messages: run `raftlookupd doctor`")
    });
    off.into_iter().chain(failing).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_members_that_report_a_problem_are_blamed() {
        for (a, b, expected) in [
            (Some(0), Some(0), &[][..]),
            (None, None, &["repairs are off at a, b"]),
            (Some(0), Some(2), &["repairs fail at b"]),
            (
                Some(1),
                None,
                &["repairs are off at b but on at a", "repairs fail at a"],
            ),
        ] {
            let members = [
                ("b".into(), vec![repair_state_value(b)]),
                ("a".into(), vec![repair_state_value(a)]),
                ("silent".into(), Vec::new()),
            ];
            let warnings = repair_warnings(&members);
            let problems = warnings
                .iter()
                .filter_map(|warning| warning.split(", so ").next());
            assert_eq!(Vec::from_iter(problems), expected);
        }
    }
}
