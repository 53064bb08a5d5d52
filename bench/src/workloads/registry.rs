//! Fills a registry, and measures registrations, lookups, memory and a restart on it.

use std::fmt;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use clap::ValueEnum;

use super::Stage;
use super::workers::{Asking, Getter, Putter, STALE, lookup_path, topic};
use crate::clients::etcd::Client;
use crate::clients::http::{Connection, fetch_once, get};
use crate::clients::v1::Session;
use crate::error::{Error, Result};
use crate::load::{self, Done, Latencies, Worker};
use crate::targets::{Kind, PATIENCE, wait_until};

const MEMORY_EMPTY: &str = "memory-empty";
const PIPELINED: &str = "register-pipelined";
const MEMORY_REGISTERED: &str = "memory-registered";
const PRESENT: &str = "register-present";
const VISIBILITY: &str = "visibility";
const LOOKUP: &str = "lookup-8";
const LOOKUP_STALE: &str = "lookup-8-stale";
const LOOKUP_EVERY: &str = "lookup-every-8";
const COLD_START: &str = "cold-start";

/// Number of nsqds. All have the same topics and channels.
const NSQDS: usize = 10;

/// Number of connections that send lookups.
const CONNECTIONS: usize = 8;

/// Pause between two registrations whose visibility is measured.
const PAUSE: Duration = Duration::from_millis(5);

/// The size of a registry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Size {
    /// 10 nsqds with 10 topics of 2 channels: 200 registrations.
    Small,
    /// 10 nsqds with 20,000 topics of 5 channels: a million registrations.
    Large,
}

impl Size {
    pub(super) fn topics(self) -> usize {
        match self {
            Size::Small => 10,
            Size::Large => 20_000,
        }
    }

    /// Channels per topic.
    fn channels(self) -> usize {
        match self {
            Size::Small => 2,
            Size::Large => 5,
        }
    }

    /// Registrations per nsqd: one for each channel.
    fn registrations_of_an_nsqd(self) -> usize {
        self.topics() * self.channels()
    }
}

impl fmt::Display for Size {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(match self {
            Size::Small => "small",
            Size::Large => "large",
        })
    }
}

/// Returns the workloads that are possible with a program, in the order in which they run.
pub(super) fn workloads(kind: Kind, size: Size) -> Vec<&'static str> {
    let mut all = vec![
        MEMORY_EMPTY,
        PIPELINED,
        MEMORY_REGISTERED,
        PRESENT,
        VISIBILITY,
        LOOKUP,
        LOOKUP_STALE,
        LOOKUP_EVERY,
        COLD_START,
    ];
    all.retain(|workload| match *workload {
        LOOKUP => kind.is_lookupd() || size == Size::Small,
        LOOKUP_STALE | COLD_START => kind == Kind::Raftlookupd,
        _ => kind.is_lookupd(),
    });
    all
}

pub(super) async fn run(stage: &mut Stage<'_>, size: Size) -> Result<()> {
    match stage.target.kind {
        Kind::Etcd => return get_key(stage).await,
        Kind::Floor => return look_up(stage, LOOKUP, 1, STALE).await,
        Kind::Raftlookupd | Kind::Nsqlookupd => {}
    }
    stage.note(MEMORY_EMPTY, "MB", stage.target.megabytes()?);
    // The sessions stay open until the end, or their registrations would be removed.
    let mut nsqds = fill(stage, size).await?;
    ping(&mut nsqds).await?;
    stage.note(MEMORY_REGISTERED, "MB", stage.target.megabytes()?);
    if stage.wants(PRESENT) {
        nsqds = stage.measure(PRESENT, nsqds).await?;
    }
    if stage.wants(VISIBILITY) {
        visibility(stage).await?;
    }
    for (workload, topics, consistency) in [
        (LOOKUP, 1, ""),
        (LOOKUP_STALE, 1, STALE),
        (LOOKUP_EVERY, size.topics(), ""),
    ] {
        if stage.wants(workload) {
            ping(&mut nsqds).await?;
            look_up(stage, workload, topics, consistency).await?;
        }
    }
    if stage.wants(COLD_START) {
        cold_start(stage, size).await?;
    }
    Ok(())
}

/// An nsqd that has registered everything. As a worker, it repeats its registrations.
struct Nsqd {
    session: Session,
    size: Size,
    next: usize,
}

impl Worker for Nsqd {
    async fn operate(&mut self) -> Result<Done> {
        let number = self.next % self.size.registrations_of_an_nsqd();
        self.next += 1;
        let line = register(self.size, number);
        self.session.command(&line).await
    }
}

/// Returns the REGISTER command with this number.
fn register(size: Size, number: usize) -> String {
    let topic = topic(number / size.channels());
    let channel = number % size.channels();
    format!("REGISTER {topic} channel-{channel}")
}

/// Returns all REGISTER commands of one nsqd.
pub(super) fn registrations(size: Size) -> impl Iterator<Item = String> + Send {
    (0..size.registrations_of_an_nsqd()).map(move |number| register(size, number))
}

/// Connects all nsqds, spread over the members, and registers everything, pipelined. Returns when every member lists
/// all registrations, because refused registrations take effect later.
async fn fill(stage: &mut Stage<'_>, size: Size) -> Result<Vec<Nsqd>> {
    let mut nsqds = Vec::new();
    for number in 0..NSQDS {
        let address = stage.target.member_for(number).tcp;
        let session = Session::open(address, &format!("nsqd-{number}.example.org")).await?;
        nsqds.push(Nsqd {
            session,
            size,
            next: 0,
        });
    }
    let began = Instant::now();
    let work = nsqds.into_iter().map(|mut nsqd| async move {
        let refused = nsqd.session.pipeline(registrations(size)).await?;
        Ok((nsqd, refused))
    });
    let (nsqds, refused): (_, Vec<usize>) = load::together(work).await?.into_iter().unzip();
    for member in &stage.target.members {
        wait_until_complete(member.http, size).await?;
    }
    let done = NSQDS * size.registrations_of_an_nsqd();
    stage.note(PIPELINED, "/s", done as f64 / began.elapsed().as_secs_f64());
    stage.note(PIPELINED, "refused", refused.iter().sum::<usize>() as f64);
    Ok(nsqds)
}

async fn ping(nsqds: &mut [Nsqd]) -> Result<()> {
    for nsqd in nsqds {
        nsqd.session.command("PING").await?;
    }
    Ok(())
}

/// Waits until a member lists all nsqds for the last topic. Registrations of a session take effect
/// in order.
async fn wait_until_complete(address: SocketAddr, size: Size) -> Result<()> {
    let path = lookup_path(&topic(size.topics() - 1));
    wait_until(&format!("{address} to list all nsqds"), || async {
        let answer = fetch_once(address, &path).await;
        answer.is_ok_and(|(_, body)| producers(&body) == NSQDS)
    })
    .await
}

/// Counts the producers in a response.
pub(super) fn producers(answer: &[u8]) -> usize {
    let key = b"\"broadcast_address\"";
    answer
        .windows(key.len())
        .filter(|window| window == key)
        .count()
}

/// Measures the time from a REGISTER at the leader until lookups at a follower show it.
async fn visibility(stage: &mut Stage<'_>) -> Result<()> {
    let target = &stage.target;
    let here = target.leader().await?;
    let there = target.follower().await?;
    let mut session = Session::open(target.members[here].tcp, VISIBILITY).await?;
    let mut connection = Connection::open(target.members[there].http).await?;
    let mut latencies = Latencies::new();
    let began = Instant::now();
    let mut number = 0;
    while began.elapsed() < stage.duration {
        let topic = format!("{VISIBILITY}-{number:06}");
        number += 1;
        let line = format!("REGISTER {topic}");
        let request = get(&lookup_path(&topic));
        let sent = Instant::now();
        let register = session.command(&line);
        let seen = async {
            let mut status = 0;
            while status != 200 {
                let waited = sent.elapsed();
                if waited > PATIENCE {
                    let what = format!("a lookup to show {topic}");
                    return Err(Error::Waited { what, waited });
                }
                status = connection.send(&request).await?.status();
            }
            Ok(sent.elapsed())
        };
        let (_, seen) = tokio::try_join!(register, seen)?;
        latencies.record(seen);
        tokio::time::sleep(PAUSE).await;
    }
    stage.note(VISIBILITY, "p50 ms", latencies.millis_at(0.5));
    stage.note(VISIBILITY, "p99 ms", latencies.millis_at(0.99));
    Ok(())
}

/// Measures lookups of the first `topics` topics at a follower, since most members are followers.
async fn look_up(
    stage: &mut Stage<'_>,
    workload: &str,
    topics: usize,
    consistency: &str,
) -> Result<()> {
    let address = stage.target.members[stage.target.follower().await?].http;
    let paths = (0..topics).map(|number| lookup_path(&topic(number)) + consistency);
    let workers = Asking::open(address, CONNECTIONS, paths, consistency == STALE).await?;
    stage.measure(workload, workers).await.map(drop)
}

/// Measures etcd's equivalent of a lookup.
async fn get_key(stage: &mut Stage<'_>) -> Result<()> {
    let address = stage.target.members[stage.target.follower().await?].http;
    let mut putter = Putter::new(Client::open(address).await?, "topic".into());
    putter.operate().await?;
    let mut workers = Vec::new();
    for _ in 0..CONNECTIONS {
        workers.push(Getter {
            client: Client::open(address).await?,
            key: putter.key(0),
        });
    }
    stage.measure(LOOKUP, workers).await.map(drop)
}

/// Measures the time from the restart of a killed follower until it serves a complete lookup.
async fn cold_start(stage: &mut Stage<'_>, size: Size) -> Result<()> {
    let follower = stage.target.follower().await?;
    let member = &mut stage.target.members[follower];
    member.process.kill()?;
    let began = Instant::now();
    member.process.start()?;
    wait_until_complete(member.http, size).await?;
    stage.note(COLD_START, "s", began.elapsed().as_secs_f64());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_channel_is_registered_once() {
        let lines: Vec<String> = registrations(Size::Small).collect();
        assert_eq!(lines.len(), 20);
        assert_eq!(NSQDS * Size::Large.registrations_of_an_nsqd(), 1_000_000);
        assert_eq!(lines[0], "REGISTER topic-00000 channel-0");
        assert_eq!(lines[19], "REGISTER topic-00009 channel-1");
    }

    #[test]
    fn producers_are_counted() {
        let one = br#"{"broadcast_address":"a","tcp_port":4150}"#;
        let two = [&one[..], one].concat();
        assert_eq!(producers(one), 1);
        assert_eq!(producers(&two), 2);
        assert_eq!(producers(br#"{"producers":[]}"#), 0);
    }
}
