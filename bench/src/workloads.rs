//! Groups the workloads into scenarios, and runs them on a target.

mod busy_nsqd;
mod channels;
mod commands;
mod consumers;
mod failover;
mod fleet;
mod imitated_nsqd;
mod missed_messages;
mod nsqd_start;
mod ordinary_day;
mod ordinary_lookup;
mod overload;
mod registry;
mod repairs;
mod rolling_restart;
mod site;
mod wide;
mod workers;

use std::fmt;
use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use crate::clients::v1::Session;
use crate::error::Result;
use crate::figures::Figures;
use crate::load::{self, Latencies, Worker};
use crate::targets::{Target, TargetKind, TargetSpec};
use failover::LeaderFault;
use missed_messages::Startup;
use overload::Flood;
pub(crate) use registry::RegistrySize;
use wide::Dimension;
use workers::{EtcdPutWorker, LookupWorker, RegisterWorker, etcd_clients};

/// Number of connections that send lookups.
const LOOKUP_CONNECTIONS: usize = 8;

/// A group of workloads that share one start of a target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scenario<'a> {
    /// Sessions that register names one by one in an empty registry.
    Registrations,
    /// A registry of some size: filled, then queried.
    Registry(RegistrySize),
    /// This many nsqds with the same topics: connected at once, then queried.
    Fleet(usize),
    /// A fleet of this many nsqds, each of which connects to every lookupd.
    ConnectingFleet(usize),
    /// A fleet of this many nsqds that connects to a member without a quorum.
    PendingFleet(usize),
    /// A fleet of this many nsqds that stops while one lookupd is down.
    StoppingFleet(usize),
    /// A fleet of this many nsqds whose only member is down.
    StrandedFleet(usize),
    /// This many consumers, each with a connection of its own.
    Consumers(usize),
    /// This many nsqds with the same declared channels.
    Channels(usize),
    /// This many nsqds that start at once, with topics that lack their channels.
    Repairs(usize),
    /// The same, if the members cannot reach any of them.
    FirewalledFleet(usize),
    /// A site that has this many of one thing.
    Wide(Dimension, usize),
    /// The start of the nsqd at this path.
    NsqdStart(&'a Path),
    /// The nsqd at this path, with many short-lived consumers.
    BusyNsqd(&'a Path),
    /// The nsqd at this path, while its lookupds restart in turn.
    RollingRestart(&'a Path),
    /// Several nsqds of the program at this path, which start beside their publishers.
    MissedMessages(&'a Path, Startup),
    /// A small site, with lookups at fixed rates.
    OrdinaryDay,
    /// As many lookups of a small topic as all lookupds can serve.
    OrdinaryLookup,
    /// A flood of requests, beside the nsqd at this path.
    Overload(&'a Path, Flood),
    /// The leader fails or leaves.
    Failover(LeaderFault),
}

impl fmt::Display for Scenario<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Scenario::Registrations => formatter.write_str("registrations"),
            Scenario::Registry(size) => write!(formatter, "a {size} registry"),
            Scenario::Fleet(nsqds) => write!(formatter, "a fleet of {nsqds} nsqds"),
            Scenario::ConnectingFleet(nsqds) => write!(formatter, "{nsqds} connecting nsqds"),
            Scenario::PendingFleet(nsqds) => write!(formatter, "{nsqds} pending nsqds"),
            Scenario::StoppingFleet(nsqds) => write!(formatter, "{nsqds} stopping nsqds"),
            Scenario::StrandedFleet(nsqds) => write!(formatter, "{nsqds} stranded nsqds"),
            Scenario::Consumers(count) => write!(formatter, "{count} consumers"),
            Scenario::Channels(nsqds) => write!(formatter, "declared channels on {nsqds} nsqds"),
            Scenario::Repairs(nsqds) => write!(formatter, "repairs of channels on {nsqds} nsqds"),
            Scenario::FirewalledFleet(nsqds) => write!(formatter, "{nsqds} firewalled nsqds"),
            Scenario::Wide(dimension, count) => {
                write!(formatter, "a wide site ({count} {dimension:?})")
            }
            Scenario::NsqdStart(_) => formatter.write_str("the start of an nsqd"),
            Scenario::RollingRestart(_) => formatter.write_str("a rolling restart"),
            Scenario::BusyNsqd(_) => formatter.write_str("a busy nsqd"),
            Scenario::MissedMessages(_, startup) => {
                write!(formatter, "missed messages ({startup:?})")
            }
            Scenario::OrdinaryDay => formatter.write_str("an ordinary day"),
            Scenario::OrdinaryLookup => formatter.write_str("an ordinary lookup"),
            Scenario::Overload(_, flood) => write!(formatter, "a flood ({})", flood.workload),
            Scenario::Failover(fault) => write!(formatter, "a failover ({fault:?})"),
        }
    }
}

impl<'a> Scenario<'a> {
    /// Returns all scenarios with these sizes of registries and fleets.
    pub(crate) fn all(
        sizes: &[RegistrySize],
        fleets: &[usize],
        nsqd: Option<&'a Path>,
    ) -> Vec<Self> {
        let mut all = vec![
            Scenario::Registrations,
            Scenario::OrdinaryDay,
            Scenario::OrdinaryLookup,
        ];
        all.extend(sizes.iter().copied().map(Scenario::Registry));
        for size in sizes {
            all.extend(
                Dimension::ALL.map(|dimension| Scenario::Wide(dimension, dimension.count(*size))),
            );
        }
        all.extend(fleets.iter().copied().map(Scenario::Fleet));
        all.extend(fleets.iter().copied().map(Scenario::ConnectingFleet));
        all.extend(fleets.iter().copied().map(Scenario::PendingFleet));
        all.extend(fleets.iter().copied().map(Scenario::StoppingFleet));
        all.extend(fleets.iter().copied().map(Scenario::StrandedFleet));
        all.extend(fleets.iter().copied().map(Scenario::Consumers));
        all.extend(fleets.iter().copied().map(Scenario::Channels));
        all.extend(fleets.iter().copied().map(Scenario::Repairs));
        all.extend(fleets.iter().copied().map(Scenario::FirewalledFleet));
        all.extend(nsqd.map(Scenario::NsqdStart));
        all.extend(nsqd.map(Scenario::BusyNsqd));
        all.extend(nsqd.map(Scenario::RollingRestart));
        if let Some(nsqd) = nsqd {
            all.extend(Startup::ALL.map(|startup| Scenario::MissedMessages(nsqd, startup)));
            all.extend(Flood::ALL.map(|flood| Scenario::Overload(nsqd, flood)));
        }
        all.extend(LeaderFault::ALL.map(Scenario::Failover));
        all
    }

    /// Whether the flags of the members permit the scenario.
    pub(crate) fn is_possible_with(self, program: &TargetSpec) -> bool {
        !matches!(self, Scenario::Repairs(_))
            || program.flags.iter().all(|flag| flag != repairs::OFF_FLAG)
    }

    /// Returns the workloads that are possible with a program.
    pub(crate) fn workloads(self, kind: TargetKind) -> Vec<&'static str> {
        match (self, kind) {
            // The floor has no group commit, so it is a lower bound only for one session.
            (Scenario::Registrations, TargetKind::Floor) => {
                let (single_session, ..) = REGISTRATION_WORKLOADS[0];
                vec![single_session]
            }
            (Scenario::Registrations, _) => REGISTRATION_WORKLOADS
                .map(|(workload, ..)| workload)
                .to_vec(),
            (Scenario::Registry(size), _) => registry::workloads(kind, size),
            (Scenario::Fleet(_), _) => fleet::workloads(kind),
            (Scenario::ConnectingFleet(_), _) if kind.is_lookupd() => {
                vec![fleet::ALL_CONNECT_WORKLOAD]
            }
            (Scenario::PendingFleet(_), _) if kind.is_lookupd() => {
                vec![fleet::ALL_PENDING_WORKLOAD]
            }
            (Scenario::StoppingFleet(_), _) if kind.is_lookupd() => vec![fleet::STOP_WORKLOAD],
            (Scenario::StrandedFleet(_), TargetKind::Raftlookupd) => {
                vec![fleet::STRANDED_WORKLOAD]
            }
            (Scenario::Consumers(_), _) if kind.is_lookupd() => vec![consumers::WORKLOAD],
            (Scenario::NsqdStart(_), _) if kind.is_lookupd() => nsqd_start::WORKLOADS.to_vec(),
            (Scenario::RollingRestart(_), _) if kind.is_lookupd() => {
                vec![rolling_restart::WORKLOAD]
            }
            (Scenario::BusyNsqd(_), _) if kind.is_lookupd() => busy_nsqd::WORKLOADS.to_vec(),
            (Scenario::MissedMessages(_, startup), _) if kind.is_lookupd() => {
                vec![startup.workload()]
            }
            (Scenario::OrdinaryDay, _) if kind.is_lookupd() => ordinary_day::WORKLOADS
                .map(|(workload, _)| workload)
                .to_vec(),
            (Scenario::OrdinaryLookup, _) if kind.is_lookupd() => ordinary_lookup::WORKLOADS
                .map(|(workload, _)| workload)
                .to_vec(),
            (Scenario::Overload(_, flood), _) if kind.is_lookupd() => vec![flood.workload],
            (Scenario::Channels(_), TargetKind::Raftlookupd) => channels::WORKLOADS.to_vec(),
            (Scenario::Repairs(_), TargetKind::Raftlookupd) => vec![repairs::WORKLOAD],
            (Scenario::FirewalledFleet(_), TargetKind::Raftlookupd) => {
                vec![repairs::FIREWALLED_WORKLOAD]
            }
            (Scenario::Wide(dimension, _), _) => dimension.workloads(kind),
            (
                Scenario::PendingFleet(_)
                | Scenario::ConnectingFleet(_)
                | Scenario::StoppingFleet(_)
                | Scenario::StrandedFleet(_)
                | Scenario::Consumers(_)
                | Scenario::Channels(_)
                | Scenario::Repairs(_)
                | Scenario::FirewalledFleet(_)
                | Scenario::NsqdStart(_)
                | Scenario::BusyNsqd(_)
                | Scenario::RollingRestart(_)
                | Scenario::OrdinaryDay
                | Scenario::OrdinaryLookup
                | Scenario::Overload(..)
                | Scenario::MissedMessages(..),
                _,
            )
            | (Scenario::Failover(_), TargetKind::Nsqlookupd | TargetKind::Floor)
            | (Scenario::Failover(LeaderFault::Transferred), TargetKind::Etcd) => Vec::new(),
            (Scenario::Failover(fault), _) => fault.workloads().to_vec(),
        }
    }

    /// Runs its workloads on a fresh target.
    pub(crate) async fn run(self, context: &mut ScenarioContext<'_>) -> Result<()> {
        match self {
            Scenario::Registrations => register_new_names(context).await,
            Scenario::Registry(size) => registry::run(context, size).await,
            Scenario::Fleet(nsqds) => fleet::run(context, nsqds).await,
            Scenario::ConnectingFleet(nsqds) => fleet::run_all_connect(context, nsqds).await,
            Scenario::PendingFleet(nsqds) => fleet::run_all_pending(context, nsqds).await,
            Scenario::StoppingFleet(nsqds) => fleet::run_stop(context, nsqds).await,
            Scenario::StrandedFleet(nsqds) => fleet::run_stranded(context, nsqds).await,
            Scenario::Consumers(count) => consumers::run(context, count).await,
            Scenario::Channels(nsqds) => channels::run(context, nsqds).await,
            Scenario::Repairs(nsqds) => repairs::run(context, nsqds).await,
            Scenario::FirewalledFleet(nsqds) => repairs::run_firewalled(context, nsqds).await,
            Scenario::Wide(dimension, count) => dimension.run(context, count).await,
            Scenario::NsqdStart(program) => nsqd_start::run(context, program).await,
            Scenario::RollingRestart(program) => rolling_restart::run(context, program).await,
            Scenario::BusyNsqd(program) => busy_nsqd::run(context, program).await,
            Scenario::MissedMessages(program, startup) => {
                missed_messages::run(context, program, startup).await
            }
            Scenario::OrdinaryDay => ordinary_day::run(context).await,
            Scenario::OrdinaryLookup => ordinary_lookup::run(context).await,
            Scenario::Overload(program, flood) => overload::run(context, program, flood).await,
            Scenario::Failover(fault) => failover::run(context, fault).await,
        }
    }
}

/// One scenario on one target, during one repetition.
pub(crate) struct ScenarioContext<'a> {
    pub(crate) scenario: Scenario<'a>,
    pub(crate) target: Target,
    /// The workloads that are selected, and possible with this target.
    pub(crate) workloads: Vec<&'static str>,
    /// Duration of each measurement.
    pub(crate) duration: Duration,
    pub(crate) figures: &'a mut Figures,
}

impl ScenarioContext<'_> {
    fn is_selected(&self, workload: &str) -> bool {
        self.workloads.contains(&workload)
    }

    /// Runs the workers, records their rate and latencies, and returns them.
    async fn measure<W: Worker>(&mut self, workload: &str, workers: Vec<W>) -> Result<Vec<W>> {
        let (workers, stats) = load::run(workers, self.duration).await?;
        let rate = stats.ok as f64 / self.duration.as_secs_f64();
        self.record(workload, "/s", rate);
        self.record_latencies(workload, &stats.latencies);
        self.record(workload, "refused", stats.refused as f64);
        Ok(workers)
    }

    /// Measures lookups that cycle through these paths.
    async fn measure_lookups(
        &mut self,
        workload: &str,
        address: SocketAddr,
        paths: &[String],
    ) -> Result<()> {
        let workers = LookupWorker::open(address, LOOKUP_CONNECTIONS, paths).await?;
        self.measure(workload, workers).await.map(drop)
    }

    fn record_latencies(&mut self, workload: &str, latencies: &Latencies) {
        self.record(workload, "p50 ms", latencies.quantile_millis(0.5));
        self.record(workload, "p99 ms", latencies.quantile_millis(0.99));
    }

    fn record_elapsed(&mut self, workload: &str, unit: &str, started: Instant) {
        self.record(workload, unit, started.elapsed().as_secs_f64());
    }

    /// Records a value, if its workload is selected.
    fn record(&mut self, workload: &str, unit: &str, value: f64) {
        let name = match self.scenario {
            Scenario::Registry(size) => format!("{workload} {size} {unit}"),
            Scenario::Fleet(nsqds)
            | Scenario::ConnectingFleet(nsqds)
            | Scenario::PendingFleet(nsqds)
            | Scenario::StoppingFleet(nsqds)
            | Scenario::StrandedFleet(nsqds)
            | Scenario::Consumers(nsqds)
            | Scenario::Channels(nsqds)
            | Scenario::Repairs(nsqds)
            | Scenario::FirewalledFleet(nsqds) => {
                format!("{workload} {nsqds} {unit}")
            }
            Scenario::Wide(_, count) => format!("{workload} {count} {unit}"),
            _ => format!("{workload} {unit}"),
        };
        if self.is_selected(workload) {
            println!("  {name:<36}{value:>12.3}");
            self.figures.add(&name, &self.target.name, value);
        }
    }
}

/// The members that the sessions connect to.
#[derive(Debug, Clone, Copy)]
enum SessionPlacement {
    Leader,
    Follower,
    All,
}

/// Workload, number of sessions, and their members.
const REGISTRATION_WORKLOADS: [(&str, usize, SessionPlacement); 4] = [
    ("register-1-leader", 1, SessionPlacement::Leader),
    ("register-1-follower", 1, SessionPlacement::Follower),
    ("register-64", 64, SessionPlacement::All),
    ("register-512", 512, SessionPlacement::All),
];

/// Measures sessions that register new names, one command at a time like nsqd. etcd puts keys.
async fn register_new_names(context: &mut ScenarioContext<'_>) -> Result<()> {
    for (workload, sessions, placement) in REGISTRATION_WORKLOADS {
        // A single member has no follower.
        let is_single_member = context.target.replicas().len() == 1;
        if !context.is_selected(workload)
            || (is_single_member && matches!(placement, SessionPlacement::Follower))
        {
            continue;
        }
        let first = match placement {
            SessionPlacement::Leader => context.target.leader().await?,
            SessionPlacement::Follower => context.target.follower().await?,
            SessionPlacement::All => 0,
        };
        let name = |number| format!("{workload}-{number}");
        if context.target.kind == TargetKind::Etcd {
            let clients = etcd_clients(&context.target, sessions, first).await?;
            let workers = clients
                .into_iter()
                .enumerate()
                .map(|(number, client)| EtcdPutWorker::new(client, name(number)));
            context.measure(workload, workers.collect()).await?;
        } else {
            let mut workers = Vec::new();
            for number in 0..sessions {
                let address = context.target.member_for(first + number).tcp;
                let session = Session::open(address, &name(number)).await?;
                workers.push(RegisterWorker::new(session, name(number)));
            }
            context.measure(workload, workers).await?;
        }
    }
    Ok(())
}
