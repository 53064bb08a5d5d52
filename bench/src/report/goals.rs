//! Defines the project's performance goals, and checks results against them. Most are ratios to
//! other programs in the same run, because absolute figures say more about the machine. PURE.

use std::fmt;

use serde::{Serialize, Serializer};

use crate::figures::{Name, Summary};
use crate::targets::Kind::{self, Etcd, Floor, Nsqlookupd, Raftlookupd};
use crate::workloads::Size::{self, Large, Small};

/// The compared number of a summary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stat {
    /// The figure itself.
    Value,
    /// The median latency, in milliseconds.
    P50,
}

/// The condition for raftlookupd's number.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Rule {
    /// At least this many times the other program's number.
    AtLeast(f64, Kind, Name),
    /// At most this many times the other program's number.
    AtMost(f64, Kind, Name),
    /// At most this, in its unit.
    Below(f64),
}

/// One goal.
#[derive(Debug, Clone, Copy, PartialEq)]
struct Goal {
    ours: Name,
    stat: Stat,
    rule: Rule,
}

/// The result of checking a goal.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(crate) struct Verdict {
    pub(crate) what: Name,
    /// `p50` or `p99` if the number is not the figure itself.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) statistic: Option<&'static str>,
    pub(crate) ours: f64,
    /// The other program's number, if it is a comparison.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) against: Option<Against>,
    pub(crate) target: Bound,
    pub(crate) met: bool,
}

/// The number that ours is compared with.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(crate) struct Against {
    pub(crate) kind: Kind,
    pub(crate) what: Name,
    pub(crate) value: f64,
    /// raftlookupd's number divided by it.
    pub(crate) ratio: f64,
}

/// The limit of a goal.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Bound {
    /// For the ratio.
    AtLeast(f64),
    /// For the ratio.
    AtMost(f64),
    /// For the number itself.
    Below(f64),
}

impl fmt::Display for Bound {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(&match self {
            Bound::AtLeast(ratio) => format!(">= {ratio:.2}x"),
            Bound::AtMost(ratio) => format!("<= {ratio:.2}x"),
            Bound::Below(value) => format!("<= {value}"),
        })
    }
}

impl Serialize for Bound {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

const fn name(workload: &'static str, size: Option<Size>) -> Name {
    Name { workload, size }
}

const fn rate(ours: Name, factor: f64, kind: Kind, theirs: Name) -> Goal {
    Goal {
        ours,
        stat: Stat::Value,
        rule: Rule::AtLeast(factor, kind, theirs),
    }
}

const fn cost(ours: Name, stat: Stat, factor: f64, kind: Kind) -> Goal {
    Goal {
        ours,
        stat,
        rule: Rule::AtMost(factor, kind, ours),
    }
}

const fn below(ours: Name, value: f64) -> Goal {
    Goal {
        ours,
        stat: Stat::Value,
        rule: Rule::Below(value),
    }
}

/// Returns all goals.
fn goals() -> Vec<Goal> {
    let same = |workload, size, factor, kind| {
        let name = name(workload, size);
        rate(name, factor, kind, name)
    };
    let sized = |workload, size| name(workload, Some(size));
    let (nsqlookupd, etcd, third) = (Nsqlookupd, Etcd, 1.0 / 3.0);
    let (one_topic, stale) = (sized("lookup-8", Small), sized("lookup-8-stale", Small));
    vec![
        rate(one_topic, 1.7, nsqlookupd, one_topic),
        rate(one_topic, 0.6, Floor, one_topic),
        rate(stale, 2.4, nsqlookupd, one_topic),
        rate(stale, 0.85, Floor, one_topic),
        same("lookup-every-8", Some(Large), 150.0, nsqlookupd),
        // The cost must not depend on the size of the registry.
        rate(sized("lookup-8", Large), 1.0 / 1.3, Raftlookupd, one_topic),
        cost(name("register-1-leader", None), Stat::P50, 0.5, etcd),
        cost(name("register-1-follower", None), Stat::P50, 0.6, etcd),
        same("register-64", None, 3.0, etcd),
        same("register-512", None, 3.0, etcd),
        same("register-512", None, third, nsqlookupd),
        same("register-pipelined", Some(Large), third, nsqlookupd),
        same("register-present", Some(Large), 1.0, nsqlookupd),
        cost(sized("visibility", Small), Stat::Value, 2.0, nsqlookupd),
        cost(
            sized("memory-registered", Large),
            Stat::Value,
            1.0,
            nsqlookupd,
        ),
        below(sized("memory-empty", Small), 12.0),
        below(sized("memory-registered", Small), 15.0),
        below(sized("memory-registered", Large), 100.0),
        below(sized("cold-start", Large), 3.0),
        below(name("failover-write-gap", None), 450.0),
        below(name("failover-stale-lookup-gap", None), 50.0),
        below(name("stop-write-gap", None), 50.0),
        below(name("stop-lookup-gap", None), 50.0),
        below(name("transfer-write-gap", None), 50.0),
        below(name("transfer-lookup-gap", None), 50.0),
        below(name("pause-write-gap", None), 1200.0),
    ]
}

/// Checks the results. Goals without results are omitted.
pub(crate) fn judge(summaries: &[Summary]) -> Vec<Verdict> {
    let verdicts = goals().into_iter().map(|goal| judge_one(&goal, summaries));
    verdicts.flatten().collect()
}

fn judge_one(goal: &Goal, summaries: &[Summary]) -> Option<Verdict> {
    let number = |kind, name| {
        let found = |summary: &&Summary| summary.of.kind == kind && summary.name == name;
        let summary = summaries.iter().find(found)?;
        match goal.stat {
            Stat::Value => Some(summary.median),
            Stat::P50 => summary.latency_ms.map(|latency| latency.p50),
        }
    };
    let ours = number(Raftlookupd, goal.ours)?;
    let against = |kind, what| {
        let value = number(kind, what)?;
        let ratio = ours / value;
        Some(Against {
            kind,
            what,
            value,
            ratio,
        })
    };
    let (against, target, met) = match goal.rule {
        Rule::AtLeast(factor, kind, name) => {
            let against = against(kind, name)?;
            let met = against.ratio >= factor;
            (Some(against), Bound::AtLeast(factor), met)
        }
        Rule::AtMost(factor, kind, name) => {
            let against = against(kind, name)?;
            let met = against.ratio <= factor;
            (Some(against), Bound::AtMost(factor), met)
        }
        Rule::Below(value) => (None, Bound::Below(value), ours <= value),
    };
    Some(Verdict {
        what: goal.ours,
        statistic: match goal.stat {
            Stat::Value => None,
            Stat::P50 => Some("p50"),
        },
        ours,
        against,
        target,
        met,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::figures::{Measurand, Unit};
    use crate::latency::Percentiles;
    use crate::workloads::Scenario;

    fn summary(kind: Kind, name: Name, median: f64, p50: f64) -> Summary {
        let latency = Percentiles {
            p50,
            p90: p50,
            p99: p50,
            p999: p50,
            max: p50,
            count: 1,
        };
        Summary {
            name,
            of: Measurand { kind, target: 0 },
            unit: Unit::PerSecond,
            median,
            values: vec![median],
            latency_ms: Some(latency),
            refused: 0,
        }
    }

    #[test]
    fn a_rate_must_reach_its_ratio() {
        let lookup = name("lookup-8", Some(Small));
        for (ours, met) in [(169.0, false), (170.0, true), (200.0, true)] {
            let summaries = [
                summary(Nsqlookupd, lookup, 100.0, 1.0),
                summary(Raftlookupd, lookup, ours, 1.0),
            ];
            let [verdict] = &judge(&summaries)[..] else {
                panic!("one verdict");
            };
            assert_eq!(verdict.met, met, "{verdict:?}");
            let ratio = verdict.against.as_ref().unwrap().ratio;
            assert!((ratio - ours / 100.0).abs() < 1e-9, "{verdict:?}");
            assert_eq!(verdict.target.to_string(), ">= 1.70x");
        }
    }

    #[test]
    fn a_latency_must_not_exceed_its_ratio() {
        let register = name("register-1-leader", None);
        for (ours, met) in [(0.6, false), (0.4, true)] {
            let summaries = [
                summary(Etcd, register, 500.0, 1.0),
                summary(Raftlookupd, register, 1.0, ours),
            ];
            let verdicts = judge(&summaries);
            assert_eq!(verdicts.len(), 1);
            assert_eq!(verdicts[0].met, met, "{verdicts:?}");
            assert_eq!(verdicts[0].statistic, Some("p50"));
        }
    }

    #[test]
    fn goals_without_results_are_omitted() {
        let start = name("cold-start", Some(Large));
        let verdicts = judge(&[summary(Raftlookupd, start, 3.5, 0.0)]);
        assert_eq!(verdicts.len(), 1);
        assert!(!verdicts[0].met && verdicts[0].against.is_none());
        assert_eq!(judge(&[summary(Nsqlookupd, start, 3.5, 0.0)]), []);
    }

    #[test]
    fn every_goal_has_a_workload() {
        let all = Scenario::all(&[Small, Large]);
        let known: Vec<&str> = all
            .into_iter()
            .flat_map(|scenario| scenario.workloads(Raftlookupd))
            .collect();
        for goal in goals() {
            let mut names = vec![goal.ours];
            match goal.rule {
                Rule::AtLeast(_, _, theirs) | Rule::AtMost(_, _, theirs) => names.push(theirs),
                Rule::Below(_) => {}
            }
            for name in names {
                assert!(known.contains(&name.workload), "{name}");
            }
        }
    }
}
