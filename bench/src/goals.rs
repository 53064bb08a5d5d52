//! Defines the project's performance goals, and checks results against them. Most are ratios to
//! other programs in the same run, because absolute figures say more about the machine. PURE.

use serde::Serialize;

use crate::figures::{Figures, format_number, format_row};
use crate::targets::TargetKind::{self, Etcd, Floor, Nsqlookupd, Raftlookupd};
use crate::targets::TargetSpec;
use Bound::{AtLeast, AtMost};
use Statistic::{Max, Median, RatioTo, RatioToFiveMembers};

/// The goals of a raftlookupd cluster with three members.
const GOALS: [(&str, Statistic, Bound); 46] = [
    ("register-64 /s", RatioTo(Etcd), AtLeast(3.0)),
    ("register-512 /s", RatioTo(Etcd), AtLeast(3.0)),
    ("register-1-leader p50 ms", RatioTo(Etcd), AtMost(0.5)),
    ("register-1-follower p50 ms", RatioTo(Etcd), AtMost(0.5)),
    ("lookup-8 small /s", RatioTo(Nsqlookupd), AtLeast(2.0)),
    ("lookup-8 small /s", RatioTo(Floor), AtLeast(0.65)),
    (
        "lookup-all-1 /processor s",
        RatioTo(Nsqlookupd),
        AtLeast(0.9),
    ),
    (
        "lookup-all-8 /processor s",
        RatioTo(Nsqlookupd),
        AtLeast(1.5),
    ),
    (
        "lookup-all-64 /processor s",
        RatioTo(Nsqlookupd),
        AtLeast(2.5),
    ),
    (
        "register-present large /s",
        RatioTo(Nsqlookupd),
        AtLeast(1.0),
    ),
    ("visibility small p50 ms", Median, AtMost(1.0)),
    ("memory-empty small MB", Median, AtMost(12.0)),
    ("register-64 /s", RatioToFiveMembers, AtMost(1.4)),
    ("stop-write-gap ms", Max, AtMost(30.0)),
    ("fleet-lookup 100 /s", RatioTo(Nsqlookupd), AtLeast(3.0)),
    ("fleet-lookup 1000 /s", RatioTo(Nsqlookupd), AtLeast(4.0)),
    ("fleet-lookup 10000 /s", RatioTo(Nsqlookupd), AtLeast(4.0)),
    ("fleet-churn 1000 /s", RatioTo(Nsqlookupd), AtLeast(2.0)),
    ("fleet-churn 10000 /s", RatioTo(Nsqlookupd), AtLeast(2.0)),
    (
        "fleet-churn-every 10000 /s",
        RatioTo(Nsqlookupd),
        AtLeast(3.0),
    ),
    (
        "fleet-all-pending 10000 /s",
        RatioTo(Nsqlookupd),
        AtLeast(1.0),
    ),
    ("fleet-connect 10000 s", RatioTo(Nsqlookupd), AtMost(1.0)),
    ("fleet-all-connect 1000 s", RatioTo(Nsqlookupd), AtMost(1.0)),
    (
        "fleet-all-connect 1000 p99 ms",
        RatioTo(Nsqlookupd),
        AtMost(1.0),
    ),
    ("fleet-all-connect 5000 s", RatioTo(Nsqlookupd), AtMost(1.0)),
    (
        "fleet-all-connect 5000 p99 ms",
        RatioTo(Nsqlookupd),
        AtMost(1.0),
    ),
    ("fleet-stop 1 s", Median, AtMost(1.0)),
    ("fleet-stop 1000 s", Median, AtMost(3.0)),
    ("channels-apply 1000 s", Median, AtMost(10.0)),
    ("channels-apply 1000 peak MB", Median, AtMost(200.0)),
    ("channels-queues 1000 s", Median, AtMost(10.0)),
    ("channels-queues 1000 peak MB", Median, AtMost(200.0)),
    ("repair-fleet 1000 s", Median, AtMost(30.0)),
    ("repair-fleet 1000 growth MB", Median, AtMost(100.0)),
    ("overload-300-lookup /s", RatioTo(Nsqlookupd), AtLeast(4.0)),
    ("overload-300-lookup REGISTER s", Max, AtMost(1.0)),
    ("overload-300-lookup elections", Max, AtMost(0.0)),
    ("overload-3000-lookup /s", RatioTo(Nsqlookupd), AtLeast(4.0)),
    ("overload-3000-lookup REGISTER s", Max, AtMost(1.0)),
    ("overload-3000-lookup elections", Max, AtMost(0.0)),
    ("overload-300-nodes /s", RatioTo(Nsqlookupd), AtLeast(4.0)),
    ("overload-300-nodes REGISTER s", Max, AtMost(1.0)),
    ("overload-300-nodes elections", Max, AtMost(0.0)),
    ("overload-3000-nodes /s", RatioTo(Nsqlookupd), AtLeast(4.0)),
    ("overload-3000-nodes REGISTER s", Max, AtMost(1.0)),
    ("overload-3000-nodes elections", Max, AtMost(0.0)),
];

/// The number that a goal limits.
#[derive(Debug, Clone, Copy)]
enum Statistic {
    Median,
    /// The largest value of all repetitions.
    Max,
    /// The median, divided by that of another program.
    RatioTo(TargetKind),
    /// The median, divided by that of the same binary with five members.
    RatioToFiveMembers,
}

#[derive(Debug, Clone, Copy)]
enum Bound {
    AtLeast(f64),
    AtMost(f64),
}

/// The result of checking one goal for one target.
#[derive(Debug, Serialize)]
pub(crate) struct GoalResult<'a> {
    figure: &'a str,
    target: &'a str,
    /// `median`, `max`, or the target that `value` is a ratio to.
    basis: &'a str,
    value: f64,
    goal: String,
    met: bool,
}

/// Checks every raftlookupd with three members. Goals without results are omitted.
pub(crate) fn evaluate<'a>(programs: &'a [TargetSpec], figures: &Figures) -> Vec<GoalResult<'a>> {
    let check = |candidate: &'a TargetSpec, (name, statistic, bound)| {
        let figure = figures.get(name, &candidate.name)?;
        let ratio_to = |matches: &dyn Fn(&&TargetSpec) -> bool| {
            let other = programs.iter().find(matches)?.name.as_str();
            Some((other, figure.median / figures.get(name, other)?.median))
        };
        let (basis, value) = match statistic {
            Median => ("median", figure.median),
            Max => ("max", figure.max),
            RatioTo(Etcd) => ratio_to(&|other| other.kind == Etcd && other.members == 3)?,
            RatioTo(kind) => ratio_to(&|other| other.kind == kind)?,
            RatioToFiveMembers => ratio_to(&|other| {
                (&other.path, &other.flags, other.members) == (&candidate.path, &candidate.flags, 5)
            })?,
        };
        let (goal, met) = match bound {
            AtLeast(limit) => (format!(">= {limit}"), value >= limit),
            AtMost(limit) => (format!("<= {limit}"), value <= limit),
        };
        Some(GoalResult {
            figure: name,
            target: &candidate.name,
            basis,
            value,
            goal,
            met,
        })
    };
    programs
        .iter()
        .filter(|program| program.kind == Raftlookupd && program.members == 3)
        .flat_map(|candidate| GOALS.map(|goal| check(candidate, goal)))
        .flatten()
        .collect()
}

/// Formats the verdicts.
pub(crate) fn format_table(goal_results: &[GoalResult<'_>]) -> String {
    let mut text = format_row("figure", "target", ["basis", "value", "goal", "result"]);
    for goal_result in goal_results {
        let result = if goal_result.met { "met" } else { "MISSED" };
        let cells = [
            goal_result.basis,
            &format_number(goal_result.value),
            &goal_result.goal,
            result,
        ];
        text += &format_row(goal_result.figure, goal_result.target, cells);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_binary_is_checked_against_the_goals_that_have_results() {
        let programs = [
            "raftlookupd=a,name=old",
            "raftlookupd=b,name=new",
            "raftlookupd=b,name=five,members=5",
            "etcd=c",
        ]
        .map(|text| text.parse::<TargetSpec>().unwrap());
        let mut figures = Figures::default();
        for (program, rate) in programs.iter().zip([240.0, 300.0, 250.0, 100.0]) {
            figures.add("register-64 /s", &program.name, rate);
        }
        for gap in [15.0, 106.0, 16.0] {
            figures.add("stop-write-gap ms", "new", gap);
        }
        let goal_results: Vec<_> = evaluate(&programs, &figures)
            .iter()
            .map(|goal_result| {
                (
                    goal_result.target,
                    goal_result.basis,
                    goal_result.value,
                    goal_result.met,
                )
            })
            .collect();
        let expected = [
            ("old", "etcd", 2.4, false),
            ("new", "etcd", 3.0, true),
            ("new", "five", 1.2, true),
            ("new", "max", 106.0, false),
        ];
        assert_eq!(goal_results, expected);
    }
}
