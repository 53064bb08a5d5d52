//! Benchmarks raftlookupd, nsqlookupd and etcd with the same workloads.
//!
//! - `targets` are the measured programs, and `clients` talk to them.
//! - `floor` is a server that does the least possible work, for comparison.
//! - `workloads` define what is measured. `load` runs their operations in a closed loop, and `schedule` at a fixed rate.
//! - `figures` collects the results, and `goals` checks them.
//!
//! The load comes from one thread, which leaves the other cores to the targets.

mod clients;
mod error;
mod figures;
mod floor;
mod goals;
mod load;
mod schedule;
mod targets;
mod workloads;

use std::collections::HashSet;
use std::future::pending;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use rustix::process::{Resource, getrlimit, setrlimit};
use tokio::runtime::Builder;
use tokio::signal::unix::{SignalKind, signal};

use error::{Error, Result};
use figures::Figures;
use targets::{Target, TargetKind, TargetSpec};
use workloads::{RegistrySize, Scenario, ScenarioContext};

/// Benchmarks raftlookupd, and compares it with nsqlookupd and etcd.
///
/// Runs the same workloads against each target in turn, and compares the results. Each repetition begins with the next
/// target.
#[derive(Debug, Parser)]
#[command(name = "raftlookupd-bench")]
struct Args {
    /// A target to start: raftlookupd=PATH, nsqlookupd=PATH or etcd=PATH, optionally followed by ",members=N" (default
    /// 3, or 1 for nsqlookupd), ",name=NAME" (default: the kind), ",delay=MS" (between members, in each direction) and
    /// ",--FLAG" for its members; or "floor", a server that does the least possible work
    #[arg(long, value_name = "KIND=PATH", required_unless_present_any = ["list", "serve_floor"])]
    start: Vec<TargetSpec>,
    /// Size of the registry; for the workloads "wide", large is ten times small
    #[arg(
        long,
        value_name = "SIZE",
        value_delimiter = ',',
        default_value = "small"
    )]
    size: Vec<RegistrySize>,
    /// Also measure fleets of this many nsqds, and as many consumers; repairs are not measured for targets with ",--repair-channels=off"
    #[arg(long, value_name = "N", value_delimiter = ',')]
    fleet: Vec<usize>,
    /// Also run the workloads that need a real nsqd, with this program
    #[arg(long, value_name = "PATH")]
    nsqd: Option<PathBuf>,
    /// Run only workloads whose names contain one of these words
    #[arg(long, value_name = "WORD", value_delimiter = ',')]
    only: Vec<String>,
    /// List all workloads and exit
    #[arg(long)]
    list: bool,
    /// Number of repetitions; the report shows median, minimum and maximum. With a multiple of the number of targets,
    /// each target runs in each position equally often
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    repeat: u32,
    /// Duration of each measurement in seconds
    #[arg(long, value_name = "S", default_value_t = 5.0, value_parser = parse_positive)]
    seconds: f64,
    /// Also write the results to this file as JSON
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// Data directory of the started members, on the disk to be measured
    #[arg(long, value_name = "FOLDER", default_value_os_t = std::env::temp_dir())]
    folder: PathBuf,

    /// Run the target "floor" at these TCP and HTTP addresses, until killed
    #[arg(
        long,
        value_name = "IP:PORT,IP:PORT",
        hide = true,
        value_delimiter = ','
    )]
    serve_floor: Vec<SocketAddr>,
}

impl Args {
    /// Whether `--only` selects the workload.
    fn is_selected(&self, workload: &str) -> bool {
        self.only.is_empty() || self.only.iter().any(|word| workload.contains(word))
    }

    /// Returns a name that several targets share.
    fn duplicate_target_name(&self) -> Option<&str> {
        let mut seen = HashSet::new();
        let mut names = self.start.iter().map(|program| program.name.as_str());
        names.find(|name| !seen.insert(*name))
    }
}

fn parse_positive(text: &str) -> Result<f64, String> {
    match text.parse() {
        Ok(number) if number > 0.0 && number < 1e9 => Ok(number),
        _ => Err("must be a number above 0".into()),
    }
}

fn main() -> ExitCode {
    let args = Args::parse();
    if let [tcp, http] = args.serve_floor[..] {
        return exit_code(floor::serve(tcp, http, &args.folder));
    }
    raise_file_limit();
    let runtime = Builder::new_current_thread().enable_all().build();
    match runtime {
        Ok(runtime) => runtime.block_on(run(args)),
        Err(error) => exit_code(Err(Error::io("start the benchmark")(error))),
    }
}

/// Each nsqd of a fleet needs a file descriptor, here and in the targets, which inherit the limit.
fn raise_file_limit() {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    // If this fails, only a large fleet is affected, and its error explains why.
    let _ = setrlimit(Resource::Nofile, limit);
}

async fn run(args: Args) -> ExitCode {
    if let Some(name) = args.duplicate_target_name() {
        eprintln!("several targets are named {name}; add \",name=NAME\" to tell them apart");
        return ExitCode::from(2);
    }
    let scenarios = Scenario::all(&args.size, &args.fleet, args.nsqd.as_deref());
    if args.list {
        for scenario in scenarios {
            println!(
                "{scenario}: {}",
                scenario.workloads(TargetKind::Raftlookupd).join(", ")
            );
        }
        return ExitCode::SUCCESS;
    }
    // Dropping the future kills all started processes.
    let result = tokio::select! {
        result = run_scenarios(&args, &scenarios) => result,
        code = shutdown_signal() => return ExitCode::from(code),
    };
    exit_code(result)
}

fn exit_code(result: Result<()>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

/// Waits for SIGINT or SIGTERM, and returns the matching exit status.
async fn shutdown_signal() -> u8 {
    let Ok(mut terminated) = signal(SignalKind::terminate()) else {
        return pending().await;
    };
    tokio::select! {
        _ = tokio::signal::ctrl_c() => 130,
        _ = terminated.recv() => 143,
    }
}

/// Runs all scenarios on all targets, for each repetition, and reports the results.
async fn run_scenarios(args: &Args, scenarios: &[Scenario<'_>]) -> Result<()> {
    let mut figures = Figures::default();
    let mut failures = 0;
    for repetition in 1..=args.repeat {
        for scenario in scenarios {
            for program in run_order(&args.start, repetition) {
                let mut workloads = scenario.workloads(program.kind);
                workloads.retain(|workload| args.is_selected(workload));
                if workloads.is_empty() || !scenario.is_possible_with(program) {
                    continue;
                }
                let heading = format!("{repetition}/{}: {scenario}, {}", args.repeat, program.name);
                println!("{heading}");
                let mut context = ScenarioContext {
                    target: Target::start(program, &args.folder).await?,
                    scenario: *scenario,
                    workloads,
                    duration: Duration::from_secs_f64(args.seconds),
                    figures: &mut figures,
                };
                if let Err(error) = scenario.run(&mut context).await {
                    // Continue with the other scenarios.
                    eprintln!("{heading}: {error}");
                    failures += 1;
                }
            }
        }
    }
    let goal_results = goals::evaluate(&args.start, &figures);
    print!(
        "\n{}\n{}",
        figures.format_table(),
        goals::format_table(&goal_results)
    );
    if let Some(path) = &args.json {
        let report = serde_json::json!({
            "arguments": std::env::args().skip(1).collect::<Vec<_>>(),
            "targets": args.start,
            "figures": figures,
            "goals": goal_results,
        });
        std::fs::write(path, format!("{report:#}\n"))
            .map_err(Error::io(format!("write {}", path.display())))?;
    }
    match failures {
        0 => Ok(()),
        failures => Err(Error::ScenariosFailed(failures)),
    }
}

/// Returns the targets in the order of a repetition, which counts from 1. A target's position can affect its figures,
/// so each repetition begins with the next target.
fn run_order<T>(targets: &[T], repetition: u32) -> impl Iterator<Item = &T> {
    let rotated = targets.iter().cycle().skip(repetition as usize - 1);
    rotated.take(targets.len())
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_command_line_is_valid() {
        Args::command().debug_assert();
    }

    #[test]
    fn each_repetition_begins_with_the_next_target() {
        let orders = [1, 2, 3, 4].map(|it| String::from_iter(run_order(&['a', 'b', 'c'], it)));
        assert_eq!(orders, ["abc", "bca", "cab", "abc"]);
    }

    #[test]
    fn invalid_flags_are_rejected() {
        let parse = |line: &str| Args::try_parse_from(line.split(' '));
        for line in [
            "bench",
            "bench --start etcd",
            "bench --start etcd=x --seconds 0",
            "bench --start etcd=x --repeat 0",
        ] {
            assert!(parse(line).is_err(), "{line}");
        }
        assert!(parse("bench --list").is_ok());
        let args = parse("bench --start etcd=x --start etcd=y,members=1").unwrap();
        assert_eq!(args.duplicate_target_name(), Some("etcd"));
    }
}
