//! Measures how the members repair a fleet that starts at once, with topics that hold messages but lack their channels.
//!
//! The lookups that wait for the listing also act as consumers, so an nsqd that is listed too early can miss messages,
//! which fails the run.

mod nsqd;

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::task::JoinSet;
use tokio::time::sleep;

use super::commands::declare;
use super::fleet::{Responses, record_responses};
use super::imitated_nsqd::{HANGING_NSQDS, HttpServer};
use super::workers::{LookupWorker, listed_ports, lookup_paths, topic_name};
use super::{LOOKUP_CONNECTIONS, ScenarioContext};
use crate::error::Result;
use crate::targets::{Target, with_timeout};
use crate::{load, schedule};
use nsqd::Nsqd;

pub(super) const WORKLOAD: &str = "repair-fleet";
pub(super) const FIREWALLED_WORKLOAD: &str = "repair-firewalled";
pub(super) const OFF_FLAG: &str = "--repair-channels=off";

const TOPICS: usize = 10;
const CHANNELS: usize = 4;

/// Lookups of a large fleet are expensive, and would take processor time from the repairs if they were more frequent.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Lookups per second at all members together, while a firewalled fleet starts.
const LOOKUP_RATE: u32 = 100;

/// The lookups have to outlast that start, which took 11 seconds with 600 nsqds.
const MIN_LOOKUP_DURATION: Duration = Duration::from_secs(15);

/// The imitated nsqds, whose TCP ports are their positions plus one.
struct Fleet {
    nsqds: Vec<Arc<Nsqd>>,
    /// The number of nsqds that respond to HTTP requests. They come first.
    responding: usize,
    /// The HTTP addresses of the members.
    members: Vec<SocketAddr>,
}

pub(super) async fn run(context: &mut ScenarioContext<'_>, nsqds: usize) -> Result<()> {
    let mut servers = JoinSet::new();
    let fleet = Fleet::prepare(
        context,
        nsqds,
        nsqds.saturating_sub(HANGING_NSQDS),
        &mut servers,
    )
    .await?;
    let peaks_before = peak_bytes(&context.target)?;
    let (responses, (repaired, hanging_listed)) =
        tokio::try_join!(fleet.run_sessions(&context.target), fleet.measure())?;
    context.record(WORKLOAD, "s", repaired.as_secs_f64());
    context.record(WORKLOAD, "hanging listed s", hanging_listed.as_secs_f64());
    let growths = peak_bytes(&context.target)?
        .into_iter()
        .zip(peaks_before)
        .map(|(after, before)| after.saturating_sub(before));
    context.record(
        WORKLOAD,
        "growth MB",
        growths.max().unwrap_or(0) as f64 / 1e6,
    );
    record_responses(context, WORKLOAD, &responses);
    Ok(())
}

/// Measures the members' processor time while a fleet starts that they cannot reach, and clients ask for its topics. The
/// lookups follow a schedule, so that a member that delays them does not get fewer.
pub(super) async fn run_firewalled(context: &mut ScenarioContext<'_>, nsqds: usize) -> Result<()> {
    let mut servers = JoinSet::new();
    let fleet = Fleet::prepare(context, nsqds, 0, &mut servers).await?;
    let target = &context.target;
    let mut paths = lookup_paths(TOPICS, "");
    paths.push("/nodes".into());
    let workers = LookupWorker::open_at_all(target, LOOKUP_CONNECTIONS, &paths).await?;
    let (started, used_before) = (Instant::now(), target.processor_time()?);
    let measure = async {
        let duration = context.duration.max(MIN_LOOKUP_DURATION);
        let lookups = schedule::run(workers, LOOKUP_RATE, duration).await?;
        // A member that has not finished the start by now must not seem cheaper.
        with_timeout(
            "the nsqds to be listed",
            fleet.wait_until_listed(&fleet.nsqds),
        )
        .await?;
        let used = target.processor_time()?.saturating_sub(used_before);
        fleet.stop();
        Ok((lookups, used))
    };
    let (_, (lookups, used)) = tokio::try_join!(fleet.run_sessions(target), measure)?;
    context.record_elapsed(FIREWALLED_WORKLOAD, "s", started);
    context.record(FIREWALLED_WORKLOAD, "CPU s", used.as_secs_f64());
    context.record_latencies(FIREWALLED_WORKLOAD, &lookups.latencies);
    context.record(FIREWALLED_WORKLOAD, "refused", lookups.refused as f64);
    Ok(())
}

/// Returns the peak memory of each member.
fn peak_bytes(target: &Target) -> Result<Vec<u64>> {
    target
        .members
        .iter()
        .map(|member| member.process.memory_bytes("VmHWM:"))
        .collect()
}

impl Fleet {
    /// Declares the channels and starts the HTTP servers, but no sessions yet.
    async fn prepare(
        context: &ScenarioContext<'_>,
        size: usize,
        responding: usize,
        servers: &mut JoinSet<()>,
    ) -> Result<Fleet> {
        let topics: Vec<_> = (0..TOPICS).map(topic_name).collect();
        declare(context, &topics, CHANNELS).await?;
        let mut nsqds = Vec::new();
        for (number, tcp_port) in (0..size).zip(1..=u16::MAX) {
            let server = HttpServer::bind(tcp_port).await?;
            let nsqd = Arc::new(Nsqd::new(tcp_port, server.port));
            nsqds.push(nsqd.clone());
            if number >= responding {
                servers.spawn(server.hang());
            } else {
                servers.spawn(server.serve(move |request| nsqd.respond(request.uri())));
            }
        }
        Ok(Fleet {
            nsqds,
            responding,
            members: context
                .target
                .members
                .iter()
                .map(|member| member.http)
                .collect(),
        })
    }

    /// Starts all nsqds at once, and returns when they have stopped.
    async fn run_sessions(&self, target: &Target) -> Result<Vec<Responses>> {
        let lookupds: Vec<_> = target.members.iter().map(|member| member.tcp).collect();
        let sessions = self
            .nsqds
            .iter()
            .map(|nsqd| nsqd.clone().run_sessions(lookupds.clone()));
        load::try_join_all(sessions).await
    }

    fn stop(&self) {
        for nsqd in &self.nsqds {
            nsqd.stop();
        }
    }

    /// Returns the time until the responding nsqds are repaired and listed, and the time until the hanging nsqds are
    /// listed. Then stops all nsqds.
    async fn measure(&self) -> Result<(Duration, Duration)> {
        let started = Instant::now();
        let (responding, hanging) = self.nsqds.split_at(self.responding);
        let repaired = async {
            with_timeout(
                "the responding nsqds to be listed",
                self.wait_until_listed(responding),
            )
            .await?;
            wait_until_repaired(responding).await?;
            Ok(started.elapsed())
        };
        let hanging_listed = async {
            with_timeout(
                "the hanging nsqds to be listed",
                self.wait_until_listed(hanging),
            )
            .await?;
            Ok(started.elapsed())
        };
        let durations = tokio::try_join!(repaired, hanging_listed)?;
        // A slower member may have paused a topic again since.
        wait_until_repaired(responding).await?;
        self.stop();
        Ok(durations)
    }

    /// Waits until every member lists these nsqds for every topic.
    async fn wait_until_listed(&self, nsqds: &[Arc<Nsqd>]) -> Result<()> {
        let mut incomplete: VecDeque<_> = (0..TOPICS)
            .flat_map(|topic| self.members.iter().map(move |member| (*member, topic)))
            .collect();
        while let Some((member, topic)) = incomplete.pop_front() {
            let mut ports = listed_ports(member, &topic_name(topic)).await;
            ports.sort_unstable();
            let is_listed = |nsqd: &Arc<Nsqd>| ports.binary_search(&nsqd.tcp_port).is_ok();
            // The hanging nsqds cannot be repaired, so a consumer would always make them miss messages.
            for nsqd in self.nsqds[..self.responding]
                .iter()
                .filter(|nsqd| is_listed(nsqd))
            {
                nsqd.subscribe(topic);
            }
            if !nsqds.iter().all(is_listed) {
                incomplete.push_back((member, topic));
                sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }
}

/// Waits until these nsqds are repaired. Fails at once if a channel has missed messages.
async fn wait_until_repaired(nsqds: &[Arc<Nsqd>]) -> Result<()> {
    let what = "all topics to have their channels, and to be unpaused";
    with_timeout(what, async {
        loop {
            nsqds
                .iter()
                .try_for_each(|nsqd| nsqd.check_no_message_missed())?;
            if nsqds.iter().all(|nsqd| nsqd.is_repaired()) {
                return Ok(());
            }
            sleep(POLL_INTERVAL).await;
        }
    })
    .await
}
