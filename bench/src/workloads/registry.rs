//! Fills a registry, and measures registrations, lookups, memory and a restart on it.

use std::fmt;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use clap::ValueEnum;

use super::workers::{
    EtcdGetWorker, EtcdPutWorker, STALE_PARAM, lookup_path, lookup_paths, topic_name,
};
use super::{LOOKUP_CONNECTIONS, ScenarioContext};
use crate::clients::etcd::Client;
use crate::clients::http::{Connection, fetch_once, get_request};
use crate::clients::v1::Session;
use crate::error::{Error, Result};
use crate::load::{self, Latencies, Outcome, Worker};
use crate::targets::{TargetKind, WAIT_TIMEOUT, wait_until};

const MEMORY_EMPTY_WORKLOAD: &str = "memory-empty";
const PIPELINED_WORKLOAD: &str = "register-pipelined";
const MEMORY_REGISTERED_WORKLOAD: &str = "memory-registered";
const REGISTER_PRESENT_WORKLOAD: &str = "register-present";
const VISIBILITY_WORKLOAD: &str = "visibility";
const LOOKUP_WORKLOAD: &str = "lookup-8";
const LOOKUP_STALE_WORKLOAD: &str = "lookup-8-stale";
const LOOKUP_ALL_TOPICS_WORKLOAD: &str = "lookup-every-8";
const COLD_START_WORKLOAD: &str = "cold-start";

/// Number of nsqds. All have the same topics and channels.
const NSQD_COUNT: usize = 10;

/// Pause between two registrations whose visibility is measured.
const VISIBILITY_SAMPLE_INTERVAL: Duration = Duration::from_millis(5);

/// The size of a registry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum RegistrySize {
    /// 10 nsqds with 10 topics of 2 channels: 200 registrations.
    Small,
    /// 10 nsqds with 20,000 topics of 5 channels: a million registrations.
    Large,
}

impl RegistrySize {
    pub(super) fn topic_count(self) -> usize {
        match self {
            RegistrySize::Small => 10,
            RegistrySize::Large => 20_000,
        }
    }

    /// Channels per topic.
    fn channels_per_topic(self) -> usize {
        match self {
            RegistrySize::Small => 2,
            RegistrySize::Large => 5,
        }
    }

    /// Registrations per nsqd: one for each channel.
    fn registrations_per_nsqd(self) -> usize {
        self.topic_count() * self.channels_per_topic()
    }
}

impl fmt::Display for RegistrySize {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(match self {
            RegistrySize::Small => "small",
            RegistrySize::Large => "large",
        })
    }
}

/// Returns the workloads that are possible with a program, in the order in which they run.
pub(super) fn workloads(kind: TargetKind, size: RegistrySize) -> Vec<&'static str> {
    let mut all = vec![
        MEMORY_EMPTY_WORKLOAD,
        PIPELINED_WORKLOAD,
        MEMORY_REGISTERED_WORKLOAD,
        REGISTER_PRESENT_WORKLOAD,
        VISIBILITY_WORKLOAD,
        LOOKUP_WORKLOAD,
        LOOKUP_STALE_WORKLOAD,
        LOOKUP_ALL_TOPICS_WORKLOAD,
        COLD_START_WORKLOAD,
    ];
    all.retain(|workload| match *workload {
        LOOKUP_WORKLOAD => kind.is_lookupd() || size == RegistrySize::Small,
        LOOKUP_STALE_WORKLOAD | COLD_START_WORKLOAD => kind == TargetKind::Raftlookupd,
        _ => kind.is_lookupd(),
    });
    all
}

pub(super) async fn run(context: &mut ScenarioContext<'_>, size: RegistrySize) -> Result<()> {
    match context.target.kind {
        TargetKind::Etcd => return measure_etcd_gets(context).await,
        TargetKind::Floor => {
            return measure_lookups(context, LOOKUP_WORKLOAD, 1, STALE_PARAM).await;
        }
        TargetKind::Raftlookupd | TargetKind::Nsqlookupd => {}
    }
    let memory = context.target.resident_megabytes()?;
    context.record(MEMORY_EMPTY_WORKLOAD, "MB", memory);
    // The sessions stay open until the end, or their registrations would be removed.
    let mut nsqds = fill_registry(context, size).await?;
    ping_all(&mut nsqds).await?;
    let memory = context.target.resident_megabytes()?;
    context.record(MEMORY_REGISTERED_WORKLOAD, "MB", memory);
    if context.is_selected(REGISTER_PRESENT_WORKLOAD) {
        nsqds = context.measure(REGISTER_PRESENT_WORKLOAD, nsqds).await?;
    }
    if context.is_selected(VISIBILITY_WORKLOAD) {
        measure_visibility(context).await?;
    }
    for (workload, topics, consistency) in [
        (LOOKUP_WORKLOAD, 1, ""),
        (LOOKUP_STALE_WORKLOAD, 1, STALE_PARAM),
        (LOOKUP_ALL_TOPICS_WORKLOAD, size.topic_count(), ""),
    ] {
        if context.is_selected(workload) {
            ping_all(&mut nsqds).await?;
            measure_lookups(context, workload, topics, consistency).await?;
        }
    }
    if context.is_selected(COLD_START_WORKLOAD) {
        measure_cold_start(context, size).await?;
    }
    Ok(())
}

/// An nsqd that has registered everything. As a worker, it repeats its registrations.
struct NsqdWorker {
    session: Session,
    size: RegistrySize,
    next: usize,
}

impl Worker for NsqdWorker {
    async fn run_operation(&mut self) -> Result<Outcome> {
        let number = self.next % self.size.registrations_per_nsqd();
        self.next += 1;
        let line = register_command(self.size, number);
        self.session.command(&line).await
    }
}

/// Returns the REGISTER command with this number.
fn register_command(size: RegistrySize, number: usize) -> String {
    let topic = topic_name(number / size.channels_per_topic());
    let channel = number % size.channels_per_topic();
    format!("REGISTER {topic} channel-{channel}")
}

/// Returns all REGISTER commands of one nsqd.
pub(super) fn register_commands(size: RegistrySize) -> impl Iterator<Item = String> + Send {
    (0..size.registrations_per_nsqd()).map(move |number| register_command(size, number))
}

/// Connects all nsqds, spread over the members, and registers everything, pipelined. Returns when every member lists
/// all registrations, because refused registrations take effect later.
async fn fill_registry(
    context: &mut ScenarioContext<'_>,
    size: RegistrySize,
) -> Result<Vec<NsqdWorker>> {
    let mut nsqds = Vec::new();
    for number in 0..NSQD_COUNT {
        let address = context.target.member_for(number).tcp;
        let session = Session::open(address, &format!("nsqd-{number}.example.org")).await?;
        nsqds.push(NsqdWorker {
            session,
            size,
            next: 0,
        });
    }
    let started = Instant::now();
    let futures = nsqds.into_iter().map(|mut nsqd| async move {
        let refused = nsqd.session.pipeline(register_commands(size)).await?;
        Ok((nsqd, refused))
    });
    let (nsqds, refused): (_, Vec<usize>) = load::try_join_all(futures).await?.into_iter().unzip();
    for member in context.target.replicas() {
        wait_until_complete(member.http, size).await?;
    }
    let total = NSQD_COUNT * size.registrations_per_nsqd();
    let rate = total as f64 / started.elapsed().as_secs_f64();
    context.record(PIPELINED_WORKLOAD, "/s", rate);
    let refused: usize = refused.iter().sum();
    context.record(PIPELINED_WORKLOAD, "refused", refused as f64);
    Ok(nsqds)
}

async fn ping_all(nsqds: &mut [NsqdWorker]) -> Result<()> {
    for nsqd in nsqds {
        nsqd.session.command("PING").await?;
    }
    Ok(())
}

/// Waits until a member lists all nsqds for the last topic. Registrations of a session take effect
/// in order.
async fn wait_until_complete(address: SocketAddr, size: RegistrySize) -> Result<()> {
    let path = lookup_path(&topic_name(size.topic_count() - 1));
    let what = format!("{address} to list all nsqds");
    wait_for_lookup(&what, address, &path, |count| count == NSQD_COUNT).await
}

/// Waits until a lookup returns the expected number of nsqds.
pub(super) async fn wait_for_lookup(
    what: &str,
    address: SocketAddr,
    path: &str,
    is_expected: impl Fn(usize) -> bool,
) -> Result<()> {
    wait_until(what, || async {
        let response = fetch_once(address, path).await;
        response.is_ok_and(|(_, body)| is_expected(count_producers(&body)))
    })
    .await
}

/// Counts the producers in a response.
pub(super) fn count_producers(response: &[u8]) -> usize {
    let key = b"\"broadcast_address\"";
    response
        .windows(key.len())
        .filter(|window| window == key)
        .count()
}

/// Measures the time from a REGISTER at the leader until lookups at a follower show it.
async fn measure_visibility(context: &mut ScenarioContext<'_>) -> Result<()> {
    let target = &context.target;
    let leader = target.leader().await?;
    let follower = target.follower().await?;
    let mut session = Session::open(target.members[leader].tcp, VISIBILITY_WORKLOAD).await?;
    let mut connection = Connection::open(target.members[follower].http).await?;
    let mut latencies = Latencies::new();
    let started = Instant::now();
    let mut number = 0;
    while started.elapsed() < context.duration {
        let topic = format!("{VISIBILITY_WORKLOAD}-{number:06}");
        number += 1;
        let line = format!("REGISTER {topic}");
        let request = get_request(&lookup_path(&topic));
        let sent = Instant::now();
        let register = session.command(&line);
        let visible_after = async {
            let mut status = 0;
            while status != 200 {
                let waited = sent.elapsed();
                if waited > WAIT_TIMEOUT {
                    let what = format!("a lookup to show {topic}");
                    return Err(Error::Timeout { what, waited });
                }
                status = connection.send(&request).await?.status;
            }
            Ok(sent.elapsed())
        };
        let (_, visible_after) = tokio::try_join!(register, visible_after)?;
        latencies.record(visible_after);
        tokio::time::sleep(VISIBILITY_SAMPLE_INTERVAL).await;
    }
    context.record_latencies(VISIBILITY_WORKLOAD, &latencies);
    Ok(())
}

/// Measures lookups of the first `topics` topics at a follower, since most members are followers.
async fn measure_lookups(
    context: &mut ScenarioContext<'_>,
    workload: &str,
    topics: usize,
    consistency: &str,
) -> Result<()> {
    let address = context.target.members[context.target.follower().await?].http;
    let paths = lookup_paths(topics, consistency);
    context.measure_lookups(workload, address, &paths).await
}

/// Measures etcd's equivalent of a lookup.
async fn measure_etcd_gets(context: &mut ScenarioContext<'_>) -> Result<()> {
    let address = context.target.members[context.target.follower().await?].http;
    let mut putter = EtcdPutWorker::new(Client::connect(address).await?, "topic".into());
    putter.run_operation().await?;
    let mut workers = Vec::new();
    for _ in 0..LOOKUP_CONNECTIONS {
        workers.push(EtcdGetWorker {
            client: Client::connect(address).await?,
            key: putter.key(0),
        });
    }
    context.measure(LOOKUP_WORKLOAD, workers).await.map(drop)
}

/// Measures the time from the restart of a killed follower until it serves a complete lookup.
async fn measure_cold_start(context: &mut ScenarioContext<'_>, size: RegistrySize) -> Result<()> {
    let follower = context.target.follower().await?;
    let member = &mut context.target.members[follower];
    member.process.kill()?;
    let started = Instant::now();
    member.process.start()?;
    wait_until_complete(member.http, size).await?;
    context.record_elapsed(COLD_START_WORKLOAD, "s", started);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_channel_is_registered_once() {
        let lines: Vec<String> = register_commands(RegistrySize::Small).collect();
        assert_eq!(lines.len(), 20);
        assert_eq!(
            NSQD_COUNT * RegistrySize::Large.registrations_per_nsqd(),
            1_000_000
        );
        assert_eq!(lines[0], "REGISTER topic-00000 channel-0");
        assert_eq!(lines[19], "REGISTER topic-00009 channel-1");
    }

    #[test]
    fn producers_are_counted() {
        let one = br#"{"broadcast_address":"a","tcp_port":4150}"#;
        let two = [&one[..], one].concat();
        assert_eq!(count_producers(one), 1);
        assert_eq!(count_producers(&two), 2);
        assert_eq!(count_producers(br#"{"producers":[]}"#), 0);
    }
}
