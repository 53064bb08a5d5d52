//! Defines the project's performance goals, and checks results against them. Most are ratios to
//! other programs in the same run, because absolute figures say more about the machine. PURE.

use serde::Serialize;

use crate::figures::{Figures, number, row};
use crate::targets::Kind::{self, Etcd, Floor, Nsqlookupd, Raftlookupd};
use crate::targets::Program;
use Bound::{AtLeast, AtMost};
use Measure::{Max, Median, RatioTo, RatioToFive};

/// The goals of a raftlookupd cluster with three members.
const GOALS: [(&str, Measure, Bound); 17] = [
    ("register-64 /s", RatioTo(Etcd), AtLeast(3.0)),
    ("register-512 /s", RatioTo(Etcd), AtLeast(3.0)),
    ("register-1-leader p50 ms", RatioTo(Etcd), AtMost(0.5)),
    ("register-1-follower p50 ms", RatioTo(Etcd), AtMost(0.5)),
    ("lookup-8 small /s", RatioTo(Nsqlookupd), AtLeast(2.0)),
    ("lookup-8 small /s", RatioTo(Floor), AtLeast(0.65)),
    (
        "register-present large /s",
        RatioTo(Nsqlookupd),
        AtLeast(1.0),
    ),
    ("visibility small p50 ms", Median, AtMost(1.0)),
    ("memory-empty small MB", Median, AtMost(12.0)),
    ("register-64 /s", RatioToFive, AtMost(1.4)),
    ("stop-write-gap ms", Max, AtMost(30.0)),
    ("fleet-lookup 100 /s", RatioTo(Nsqlookupd), AtLeast(3.0)),
    ("fleet-lookup 1000 /s", RatioTo(Nsqlookupd), AtLeast(4.0)),
    ("fleet-lookup 10000 /s", RatioTo(Nsqlookupd), AtLeast(4.0)),
    ("fleet-churn 1000 /s", RatioTo(Nsqlookupd), AtLeast(2.0)),
    ("fleet-churn 10000 /s", RatioTo(Nsqlookupd), AtLeast(2.0)),
    ("fleet-connect 10000 s", RatioTo(Nsqlookupd), AtMost(1.0)),
];

/// The number that a goal limits.
#[derive(Debug, Clone, Copy)]
enum Measure {
    Median,
    /// The largest value of all repetitions.
    Max,
    /// The median, divided by that of another program.
    RatioTo(Kind),
    /// The median, divided by that of the same binary with five members.
    RatioToFive,
}

#[derive(Debug, Clone, Copy)]
enum Bound {
    AtLeast(f64),
    AtMost(f64),
}

/// The result of checking one goal for one target.
#[derive(Debug, Serialize)]
pub(crate) struct Verdict<'a> {
    figure: &'a str,
    target: &'a str,
    /// `median`, `max`, or the target that `value` is a ratio to.
    basis: &'a str,
    value: f64,
    goal: String,
    met: bool,
}

/// Checks every raftlookupd with three members. Goals without results are omitted.
pub(crate) fn judge<'a>(programs: &'a [Program], figures: &Figures) -> Vec<Verdict<'a>> {
    let check = |ours: &'a Program, (name, measure, bound)| {
        let figure = figures.get(name, &ours.name)?;
        let ratio_to = |matches: &dyn Fn(&&Program) -> bool| {
            let other = programs.iter().find(matches)?.name.as_str();
            Some((other, figure.median / figures.get(name, other)?.median))
        };
        let (basis, value) = match measure {
            Median => ("median", figure.median),
            Max => ("max", figure.max),
            RatioTo(Etcd) => ratio_to(&|other| other.kind == Etcd && other.members == 3)?,
            RatioTo(kind) => ratio_to(&|other| other.kind == kind)?,
            RatioToFive => ratio_to(&|other| {
                (&other.path, &other.flags, other.members) == (&ours.path, &ours.flags, 5)
            })?,
        };
        let (goal, met) = match bound {
            AtLeast(limit) => (format!(">= {limit}"), value >= limit),
            AtMost(limit) => (format!("<= {limit}"), value <= limit),
        };
        Some(Verdict {
            figure: name,
            target: &ours.name,
            basis,
            value,
            goal,
            met,
        })
    };
    programs
        .iter()
        .filter(|program| program.kind == Raftlookupd && program.members == 3)
        .flat_map(|ours| GOALS.map(|goal| check(ours, goal)))
        .flatten()
        .collect()
}

/// Formats the verdicts.
pub(crate) fn table(verdicts: &[Verdict<'_>]) -> String {
    let mut text = row("figure", "target", ["basis", "value", "goal", "result"]);
    for verdict in verdicts {
        let result = if verdict.met { "met" } else { "MISSED" };
        let cells = [verdict.basis, &number(verdict.value), &verdict.goal, result];
        text += &row(verdict.figure, verdict.target, cells);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_binary_is_judged_by_the_goals_that_have_results() {
        let programs = [
            "raftlookupd=a,name=old",
            "raftlookupd=b,name=new",
            "raftlookupd=b,name=five,members=5",
            "etcd=c",
        ]
        .map(|text| text.parse::<Program>().unwrap());
        let mut figures = Figures::default();
        for (program, rate) in programs.iter().zip([240.0, 300.0, 250.0, 100.0]) {
            figures.add("register-64 /s", &program.name, rate);
        }
        for gap in [15.0, 106.0, 16.0] {
            figures.add("stop-write-gap ms", "new", gap);
        }
        let verdicts: Vec<_> = judge(&programs, &figures)
            .iter()
            .map(|verdict| (verdict.target, verdict.basis, verdict.value, verdict.met))
            .collect();
        let expected = [
            ("old", "etcd", 2.4, false),
            ("new", "etcd", 3.0, true),
            ("new", "five", 1.2, true),
            ("new", "max", 106.0, false),
        ];
        assert_eq!(verdicts, expected);
    }
}
