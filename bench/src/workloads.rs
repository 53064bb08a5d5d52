//! Groups the workloads into scenarios, and runs them on a target.

mod failover;
mod fleet;
mod nsqd_start;
mod registry;
mod workers;

use std::fmt;
use std::path::Path;
use std::time::Duration;

use crate::clients::v1::Session;
use crate::error::Result;
use crate::figures::Figures;
use crate::load::{self, Worker};
use crate::targets::{Kind, Target};
use failover::Departure;
pub(crate) use registry::Size;
use workers::{Putter, Registering, etcd_clients};

/// A group of workloads that share one start of a target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scenario<'a> {
    /// Sessions that register names one by one in an empty registry.
    Registrations,
    /// A registry of some size: filled, then queried.
    Registry(Size),
    /// This many nsqds with the same topics: connected at once, then queried.
    Fleet(usize),
    /// The start of the nsqd at this path.
    NsqdStart(&'a Path),
    /// The leader fails or leaves.
    Failover(Departure),
}

impl fmt::Display for Scenario<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Scenario::Registrations => formatter.write_str("registrations"),
            Scenario::Registry(size) => write!(formatter, "a {size} registry"),
            Scenario::Fleet(nsqds) => write!(formatter, "a fleet of {nsqds} nsqds"),
            Scenario::NsqdStart(_) => formatter.write_str("the start of an nsqd"),
            Scenario::Failover(departure) => write!(formatter, "a failover ({departure:?})"),
        }
    }
}

impl<'a> Scenario<'a> {
    /// Returns all scenarios with these sizes of registries and fleets.
    pub(crate) fn all(sizes: &[Size], fleets: &[usize], nsqd: Option<&'a Path>) -> Vec<Self> {
        let mut all = vec![Scenario::Registrations];
        all.extend(sizes.iter().copied().map(Scenario::Registry));
        all.extend(fleets.iter().copied().map(Scenario::Fleet));
        all.extend(nsqd.map(Scenario::NsqdStart));
        all.extend(Departure::ALL.map(Scenario::Failover));
        all
    }

    /// Returns the workloads that are possible with a program.
    pub(crate) fn workloads(self, kind: Kind) -> Vec<&'static str> {
        match (self, kind) {
            // The floor has no group commit, so it is a lower bound only for one session.
            (Scenario::Registrations, Kind::Floor) => {
                let (single_session, ..) = REGISTRATIONS[0];
                vec![single_session]
            }
            (Scenario::Registrations, _) => REGISTRATIONS.map(|(workload, ..)| workload).to_vec(),
            (Scenario::Registry(size), _) => registry::workloads(kind, size),
            (Scenario::Fleet(_), _) => fleet::workloads(kind),
            (Scenario::NsqdStart(_), _) if kind.is_lookupd() => vec![nsqd_start::WORKLOAD],
            (Scenario::NsqdStart(_), _)
            | (Scenario::Failover(_), Kind::Nsqlookupd | Kind::Floor)
            | (Scenario::Failover(Departure::Transferred), Kind::Etcd) => Vec::new(),
            (Scenario::Failover(departure), _) => departure.workloads().to_vec(),
        }
    }

    /// Runs its workloads on a fresh target.
    pub(crate) async fn run(self, stage: &mut Stage<'_>) -> Result<()> {
        match self {
            Scenario::Registrations => register_new_names(stage).await,
            Scenario::Registry(size) => registry::run(stage, size).await,
            Scenario::Fleet(nsqds) => fleet::run(stage, nsqds).await,
            Scenario::NsqdStart(program) => nsqd_start::run(stage, program).await,
            Scenario::Failover(departure) => failover::run(stage, departure).await,
        }
    }
}

/// One scenario on one target, during one repetition.
pub(crate) struct Stage<'a> {
    pub(crate) scenario: Scenario<'a>,
    pub(crate) target: Target,
    /// The workloads that are selected, and possible with this target.
    pub(crate) workloads: Vec<&'static str>,
    /// Duration of each measurement.
    pub(crate) duration: Duration,
    pub(crate) figures: &'a mut Figures,
}

impl Stage<'_> {
    fn wants(&self, workload: &str) -> bool {
        self.workloads.contains(&workload)
    }

    /// Runs the workers, records their rate and latencies, and returns them.
    async fn measure<W: Worker>(&mut self, workload: &str, workers: Vec<W>) -> Result<Vec<W>> {
        let (workers, tally) = load::run(workers, self.duration).await?;
        let rate = tally.ok as f64 / self.duration.as_secs_f64();
        self.note(workload, "/s", rate);
        self.note(workload, "p50 ms", tally.latencies.millis_at(0.5));
        self.note(workload, "p99 ms", tally.latencies.millis_at(0.99));
        self.note(workload, "refused", tally.refused as f64);
        Ok(workers)
    }

    /// Records a value, if its workload is selected.
    fn note(&mut self, workload: &str, unit: &str, value: f64) {
        let name = match self.scenario {
            Scenario::Registry(size) => format!("{workload} {size} {unit}"),
            Scenario::Fleet(nsqds) => format!("{workload} {nsqds} {unit}"),
            _ => format!("{workload} {unit}"),
        };
        if self.wants(workload) {
            println!("  {name:<36}{value:>12.3}");
            self.figures.add(&name, &self.target.name, value);
        }
    }
}

/// The members that the sessions connect to.
#[derive(Debug, Clone, Copy)]
enum At {
    Leader,
    Follower,
    All,
}

/// Workload, number of sessions, and their members.
const REGISTRATIONS: [(&str, usize, At); 4] = [
    ("register-1-leader", 1, At::Leader),
    ("register-1-follower", 1, At::Follower),
    ("register-64", 64, At::All),
    ("register-512", 512, At::All),
];

/// Measures sessions that register new names, one command at a time like nsqd. etcd puts keys.
async fn register_new_names(stage: &mut Stage<'_>) -> Result<()> {
    for (workload, sessions, at) in REGISTRATIONS {
        // A single member has no follower.
        let lone = stage.target.members.len() == 1;
        if !stage.wants(workload) || (lone && matches!(at, At::Follower)) {
            continue;
        }
        let first = match at {
            At::Leader => stage.target.leader().await?,
            At::Follower => stage.target.follower().await?,
            At::All => 0,
        };
        let name = |number| format!("{workload}-{number}");
        if stage.target.kind == Kind::Etcd {
            let workers = etcd_clients(&stage.target, sessions, first)
                .await?
                .into_iter()
                .enumerate()
                .map(|(number, client)| Putter::new(client, name(number)));
            stage.measure(workload, workers.collect()).await?;
        } else {
            let mut workers = Vec::new();
            for number in 0..sessions {
                let address = stage.target.member_for(first + number).tcp;
                let session = Session::open(address, &name(number)).await?;
                workers.push(Registering::new(session, name(number)));
            }
            stage.measure(workload, workers).await?;
        }
    }
    Ok(())
}
