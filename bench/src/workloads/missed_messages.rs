//! Counts the real nsqds at which a channel misses messages, when nsqds start beside their publishers.
//!
//! The lookupds know the channels beforehand: raftlookupd from `apply`, and nsqlookupd from a script that runs whenever
//! it has started. An nsqd that creates the topic without asking a lookupd keeps the messages until the topic has a
//! channel, so the first consumer takes them all.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use serde::Deserialize;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::ScenarioContext;
use super::commands::declare;
use super::workers::{channel_name, listed_ports};
use crate::clients::http::{fetch_once, post_once};
use crate::clients::v2::Client;
use crate::error::{Error, Result};
use crate::targets::{NsqdProcess, Target, TargetKind, wait_until, with_timeout};

const NSQDS: usize = 6;
const TOPIC: &str = "orders";
const CHANNELS: usize = 3;

/// The metadata of an nsqd with an empty disk.
const NO_TOPICS: &str = r#"{"topics":[]}"#;

/// The last channel has no consumer during the run, like the channel of a batch job.
const CONSUMED_CHANNELS: usize = 2;

/// The pause of a publisher after each message, and after each failed attempt.
const PUBLISH_INTERVAL: Duration = Duration::from_millis(10);

/// go-nsq's default is a minute, which would only make the run longer.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(1);

/// Each consumer polls when it starts, so a deployment of many consumers polls this often.
const STARTING_CONSUMERS_INTERVAL: Duration = Duration::from_millis(100);

/// How much later the late programs start.
const START_DELAY: Duration = Duration::from_secs(2);

/// How long a lookupd has been hanging when the nsqds start. This is enough to elect another leader, and for that leader
/// to record the member as away.
const HANG_DELAY: Duration = Duration::from_secs(6);

/// How soon a container is back.
const REPLACEMENT_DELAY: Duration = Duration::from_millis(500);

/// The time that the nsqds get to copy the last messages to their channels.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(2);

/// The circumstances in which the nsqds start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Startup {
    /// The publishers start after the nsqds.
    PublishersLater,
    /// The publishers are already trying to connect.
    PublishersFirst,
    /// The publishers are already trying to connect, and one lookupd hangs.
    LookupdHangs,
    /// Everything starts after a power failure, and the lookupds are last.
    AllAtOnce,
    /// The nsqds stop and return at their addresses. The consumers start with them, and the publishers later.
    Replaced(Absence, Disk),
}

/// Why one lookupd does not see the nsqds stop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Absence {
    /// Its machine does not respond.
    Down,
    Restarted,
}

/// What an nsqd returns with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Disk {
    Kept,
    Empty,
}

impl Startup {
    pub(super) const ALL: [Startup; 8] = [
        Startup::PublishersLater,
        Startup::PublishersFirst,
        Startup::LookupdHangs,
        Startup::AllAtOnce,
        Startup::Replaced(Absence::Down, Disk::Kept),
        Startup::Replaced(Absence::Down, Disk::Empty),
        Startup::Replaced(Absence::Restarted, Disk::Kept),
        Startup::Replaced(Absence::Restarted, Disk::Empty),
    ];

    pub(super) fn workload(self) -> &'static str {
        match self {
            Startup::PublishersLater => "missed-publishers-later",
            Startup::PublishersFirst => "missed-publishers-first",
            Startup::LookupdHangs => "missed-lookupd-hangs",
            Startup::AllAtOnce => "missed-all-at-once",
            Startup::Replaced(Absence::Down, Disk::Kept) => "missed-down-kept-disk",
            Startup::Replaced(Absence::Down, Disk::Empty) => "missed-down-empty-disk",
            Startup::Replaced(Absence::Restarted, Disk::Kept) => "missed-restarted-kept-disk",
            Startup::Replaced(Absence::Restarted, Disk::Empty) => "missed-restarted-empty-disk",
        }
    }
}

pub(super) async fn run(
    context: &mut ScenarioContext<'_>,
    program: &Path,
    startup: Startup,
) -> Result<()> {
    // The consumers ask the first lookupd, so another one has to fail.
    if matches!(startup, Startup::LookupdHangs | Startup::Replaced(..))
        && context.target.members.len() == 1
    {
        return Ok(());
    }
    if context.target.kind == TargetKind::Raftlookupd {
        declare(context, &[TOPIC.into()], CHANNELS).await?;
    }
    run_script(&context.target).await?;
    let mut nsqds = (0..NSQDS)
        .map(|_| context.target.prepare_nsqd(program, NO_TOPICS))
        .collect::<Result<Vec<_>>>()?;
    let mut lookup_interval = LOOKUP_INTERVAL;
    if let Startup::Replaced(absence, disk) = startup {
        run_predecessors(&mut context.target, &mut nsqds, absence, disk).await?;
        lookup_interval = STARTING_CONSUMERS_INTERVAL;
    }
    let consumers = connect_consumers(context.target.members[0].http, lookup_interval);
    let (mut publishers, _consumers) = tokio::try_join!(
        start(&mut context.target, &mut nsqds, startup),
        with_timeout("the consumers to find all nsqds", consumers),
    )?;
    // Consumers can be there before the first message.
    sleep(START_DELAY).await;
    publishers.shutdown().await;
    let count = count_nsqds_with_missed_messages(&nsqds).await?;
    context.record(startup.workload(), "nsqds", count as f64);
    Ok(())
}

/// Creates the channels at each nsqlookupd, which forgets them when it stops. raftlookupd needs no script.
async fn run_script(target: &Target) -> Result<()> {
    if target.kind != TargetKind::Nsqlookupd {
        return Ok(());
    }
    for member in &target.members {
        create_channels(member.http).await?;
    }
    Ok(())
}

/// Creates the topic with its channels, at a lookupd or an nsqd.
async fn create_channels(address: SocketAddr) -> Result<()> {
    let channels = (0..CHANNELS).map(|number| {
        format!(
            "/channel/create?topic={TOPIC}&channel={}",
            channel_name(number)
        )
    });
    for path in std::iter::once(format!("/topic/create?topic={TOPIC}")).chain(channels) {
        let (status, _) = post_once(address, &path).await?;
        if status != 200 {
            return Err(Error::UnexpectedResponse(format!("{status} to {path}")));
        }
    }
    Ok(())
}

/// Has the nsqds listed with their channels, and stops them while the last lookupd is absent.
async fn run_predecessors(
    target: &mut Target,
    nsqds: &mut [NsqdProcess],
    absence: Absence,
    disk: Disk,
) -> Result<()> {
    start_nsqds(nsqds).await?;
    for nsqd in &*nsqds {
        create_channels(nsqd.http).await?;
    }
    // The nsqds register with every lookupd meanwhile, and write their metadata.
    sleep(START_DELAY).await;
    let last = target.members.len() - 1;
    let lookupd = &mut target.members[last].process;
    match absence {
        Absence::Down => {
            lookupd.signal(Signal::STOP)?;
            sleep(HANG_DELAY).await;
        }
        Absence::Restarted => {
            lookupd.kill()?;
            lookupd.start()?;
            target.wait_until_ready().await?;
            run_script(target).await?;
        }
    }
    for nsqd in nsqds {
        nsqd.process.kill()?;
        if disk == Disk::Empty {
            nsqd.write_metadata(NO_TOPICS)?;
        }
    }
    sleep(REPLACEMENT_DELAY).await;
    Ok(())
}

/// Starts the nsqds and their publishers. Returns the publishers.
async fn start(
    target: &mut Target,
    nsqds: &mut [NsqdProcess],
    startup: Startup,
) -> Result<JoinSet<()>> {
    match startup {
        Startup::PublishersLater | Startup::Replaced(..) => {
            start_nsqds(nsqds).await?;
            sleep(START_DELAY).await;
            Ok(start_publishers(nsqds))
        }
        Startup::PublishersFirst => start_publishers_first(nsqds).await,
        Startup::LookupdHangs => {
            let last = &target.members[target.members.len() - 1];
            last.process.signal(Signal::STOP)?;
            sleep(HANG_DELAY).await;
            start_publishers_first(nsqds).await
        }
        Startup::AllAtOnce => {
            for member in &mut target.members {
                member.process.kill()?;
            }
            let publishers = start_publishers_first(nsqds).await?;
            sleep(START_DELAY).await;
            for member in &mut target.members {
                member.process.start()?;
            }
            target.wait_until_ready().await?;
            run_script(target).await?;
            Ok(publishers)
        }
    }
}

async fn start_publishers_first(nsqds: &mut [NsqdProcess]) -> Result<JoinSet<()>> {
    let publishers = start_publishers(nsqds);
    start_nsqds(nsqds).await?;
    Ok(publishers)
}

/// Starts one nsqd after the other, so that they do not slow each other down, as if each had its own machine.
async fn start_nsqds(nsqds: &mut [NsqdProcess]) -> Result<()> {
    for nsqd in nsqds {
        nsqd.process.start()?;
        wait_until("an nsqd to start", || async {
            fetch_once(nsqd.http, "/ping").await.is_ok()
        })
        .await?;
    }
    Ok(())
}

fn start_publishers(nsqds: &[NsqdProcess]) -> JoinSet<()> {
    nsqds.iter().map(|nsqd| publish(nsqd.tcp)).collect()
}

/// Publishes until the future is dropped, and connects again after any error.
async fn publish(nsqd: SocketAddr) {
    loop {
        if let Ok(mut client) = Client::connect(nsqd).await {
            while client.publish(TOPIC).await.is_ok() {
                sleep(PUBLISH_INTERVAL).await;
            }
        }
        sleep(PUBLISH_INTERVAL).await;
    }
}

/// Subscribes to the consumed channels at each nsqd that the lookupd lists, until it has listed all nsqds.
async fn connect_consumers(
    lookupd: SocketAddr,
    interval: Duration,
) -> Result<BTreeMap<u16, Vec<Client>>> {
    let mut consumers = BTreeMap::new();
    while consumers.len() < NSQDS {
        sleep(interval).await;
        let mut ports = listed_ports(lookupd, TOPIC).await;
        ports.retain(|port| !consumers.contains_key(port));
        for port in ports {
            // A listed nsqd may not be running. A consumer then tries again after its next poll.
            if let Ok(clients) = subscribe(SocketAddr::new(lookupd.ip(), port)).await {
                consumers.insert(port, clients);
            }
        }
    }
    Ok(consumers)
}

async fn subscribe(nsqd: SocketAddr) -> Result<Vec<Client>> {
    let mut clients = Vec::new();
    for channel in (0..CONSUMED_CHANNELS).map(channel_name) {
        clients.push(Client::subscribe(nsqd, TOPIC, &channel).await?);
    }
    Ok(clients)
}

/// The used fields of nsqd's /stats for one topic.
#[derive(Deserialize)]
struct StatsResponse {
    topics: [TopicStats; 1],
}

#[derive(Deserialize)]
struct TopicStats {
    message_count: u64,
    channels: Vec<ChannelStats>,
}

#[derive(Deserialize)]
struct ChannelStats {
    message_count: u64,
}

async fn count_nsqds_with_missed_messages(nsqds: &[NsqdProcess]) -> Result<usize> {
    let deadline = Instant::now() + DELIVERY_TIMEOUT;
    loop {
        let mut count = 0;
        for nsqd in nsqds {
            count += usize::from(has_missed_messages(nsqd.http).await?);
        }
        if count == 0 || Instant::now() > deadline {
            return Ok(count);
        }
        sleep(DELIVERY_TIMEOUT / 10).await;
    }
}

/// Whether a channel is missing, or has got fewer messages than the nsqd has accepted.
async fn has_missed_messages(nsqd: SocketAddr) -> Result<bool> {
    let (_, body) = fetch_once(nsqd, &format!("/stats?format=json&topic={TOPIC}")).await?;
    let StatsResponse { topics: [topic] } = serde_json::from_slice(&body)
        .map_err(|error| Error::UnexpectedResponse(format!("statistics: {error}")))?;
    let complete = topic
        .channels
        .iter()
        .filter(|channel| channel.message_count >= topic.message_count);
    Ok(complete.count() < CHANNELS)
}
