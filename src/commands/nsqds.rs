//! Runs `raftlookupd nsqds`: shows which members each nsqd is connected to, and `nsqds update` gives nsqds the members
//! that they lack, without a restart.
//!
//! nsqd takes a new list of lookupds while it runs, and connects at once. An nsqd is changed only if it is the one that
//! is registered. One after the other gets the new members, in addition to its own, and must register there; otherwise
//! it gets its old list back. It loses an address only while it is connected to all members that it keeps.
//!
//! - `plan` decides who gets what. PURE.

mod plan;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use serde::Serialize;
use serde_json::json;
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::api::{self, RegisteredNsqd};
use crate::commands::endpoints::{ClusterClient, Target, parse};
use crate::commands::http_client::each;
use crate::commands::nsqd_client::{STEP, info, is_unusable, lookupds, resolve, set_lookupds};
use crate::commands::output::{Output, align, counted, note, print, printable};
use crate::config::{join_host_port, split_host_port};
use crate::error::{Failed, FailureKind};
use plan::{Change, Entry, Members, Nsqd, Wish, plan};

/// How long an nsqd may take to register at a new member. It connects at once, but asks its other lookupds first.
const REGISTRATION: Duration = Duration::from_secs(30);

/// How long the members may take to learn the address of one that has just joined or moved.
const INTRODUCTION: Duration = Duration::from_secs(10);

/// Interval between two looks at its registrations.
const LOOK: Duration = Duration::from_millis(250);

/// Shows which members each nsqd is connected to, and tells nsqds about new members
///
/// An nsqd has a list of lookupds, and registers with each. Two of them are enough: every member lists
/// it. But an nsqd does not learn of members that were added to the cluster later.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  raftlookupd nsqds
  raftlookupd nsqds update          what would change
  raftlookupd nsqds update --yes    after a member was added")]
pub(super) struct NsqdsCommand {
    #[command(flatten)]
    target: Target,
    #[command(subcommand)]
    verb: Option<Verb>,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Gives nsqds the members that they lack, while they run
    ///
    /// It changes only an nsqd that this machine reaches and that is the registered one, one after the other. If an
    /// nsqd does not register at a new member within 30 seconds, it gets its old list back. A restart of nsqd
    /// forgets all this: put the members into its own configuration as well.
    #[command(after_help = "\
Exit status: 0 done, or without --yes, shown; 1 an nsqd could not be changed; 3 no endpoint answers; 5 there is no such
nsqd; 6 a member does not answer, so nothing can be dropped.")]
    Update(Update),
}

#[derive(Debug, Args)]
struct Update {
    /// Only these nsqds, by broadcast address and TCP port
    #[arg(value_name = "ADDRESS:PORT")]
    nsqds: Vec<String>,
    /// Make the changes; otherwise they are only shown
    #[arg(long)]
    yes: bool,
    /// Also drop lookupds that are no members and do not answer, such as removed ones
    #[arg(long)]
    replace: bool,
    /// Give each nsqd this many members, evenly spread [default: all]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..))]
    members: Option<u8>,
}

/// Runs the command.
pub(super) async fn run(nsqds: NsqdsCommand) -> Result<(), Failed> {
    let client = nsqds.target.client()?;
    let output = nsqds.target.output;
    match nsqds.verb {
        None => {
            let answer = client.get("/nsqds").await?;
            print(output, &answer, &table(&parse(&answer)?));
            Ok(())
        }
        Some(Verb::Update(update)) => run_update(&client, output, update).await,
    }
}

fn table(answer: &api::Nsqds) -> String {
    let mut rows = vec![["NSQD", "VERSION", "MEMBERS"].map(String::from)];
    rows.extend(answer.nsqds.iter().map(|nsqd| {
        let members = match nsqd.members.is_empty() {
            true => "none at the moment".into(),
            false => nsqd.members.join(", "),
        };
        [name(nsqd), nsqd.producer.version.clone(), members]
    }));
    align(&rows)
}

/// The address by which clients know an nsqd.
fn name(nsqd: &RegisteredNsqd) -> String {
    let port = u16::try_from(nsqd.producer.tcp_port).unwrap_or_default();
    join_host_port(&nsqd.producer.broadcast_address, port)
}

/// An nsqd that was met, with where to change it.
struct Met {
    name: String,
    http: SocketAddr,
    known: Nsqd,
}

/// An nsqd that cannot be changed.
#[derive(PartialEq, Eq, PartialOrd, Ord, Serialize)]
struct Skipped {
    nsqd: String,
    reason: String,
}

async fn run_update(client: &ClusterClient, output: Output, update: Update) -> Result<(), Failed> {
    let members = members(client, update.replace || update.members.is_some()).await?;
    let (wanted, others) = select(parse(&client.get("/nsqds").await?)?, &update.nsqds)?;
    let (met, skipped) = meet_all(wanted, &members).await?;
    let wish = Wish {
        each: update.members.map(usize::from),
        replace: update.replace,
    };
    let known: Vec<Nsqd> = met.iter().map(|one| one.known.clone()).collect();
    let busy: Vec<String> = others.into_iter().flat_map(|nsqd| nsqd.members).collect();
    let mut changes: Vec<_> = met
        .iter()
        .zip(plan(&members, &known, &busy, wish))
        .collect();
    changes.retain(|(_, change)| !change.is_empty());

    let shown = changes.iter().map(|(nsqd, change)| {
        json!({ "nsqd": nsqd.name, "added": change.added, "dropped": change.dropped })
    });
    let answer = json!({ "changes": shown.collect::<Vec<_>>(), "skipped": skipped });
    let lines = changes
        .iter()
        .map(|(nsqd, change)| line(&nsqd.name, change, &members));
    print(output, &answer, &lines.collect::<String>());
    let problems = problems(&met, &skipped);
    problems
        .iter()
        .for_each(|problem| note(&printable(problem)));

    for (nsqd, change) in changes.iter().filter(|_| update.yes) {
        apply(client, nsqd, change, &members).await?;
        note(&format!("{} is changed", printable(&nsqd.name)));
    }
    match (changes.is_empty(), update.yes) {
        (true, _) if problems.is_empty() => note("every listed nsqd has its members"),
        (true, _) => {}
        (false, true) => note(
            "a restart of nsqd forgets this: change --lookupd-tcp-address in its configuration as well",
        ),
        (false, false) => note("nothing was changed: --yes does it"),
    }
    if update.yes && !skipped.is_empty() {
        let reason = format!("{} left out", counted(skipped.len(), "nsqd"));
        return Err(Failed::new(FailureKind::Failed, reason));
    }
    Ok(())
}

/// The nsqds with these names, or all if there are no names; and the others.
fn select(
    all: api::Nsqds,
    names: &[String],
) -> Result<(Vec<RegisteredNsqd>, Vec<RegisteredNsqd>), Failed> {
    let is_known = |given: &String| all.nsqds.iter().any(|nsqd| name(nsqd) == *given);
    if let Some(unknown) = names.iter().find(|given| !is_known(given)) {
        let reason = format!("no nsqd {unknown} is registered; see raftlookupd nsqds");
        return Err(Failed::new(FailureKind::NotFound, reason));
    }
    let is_wanted = |nsqd: &RegisteredNsqd| names.is_empty() || names.contains(&name(nsqd));
    Ok(all.nsqds.into_iter().partition(is_wanted))
}

/// Meets the nsqds, several at a time. Both lists are in order of their names.
async fn meet_all(
    nsqds: Vec<RegisteredNsqd>,
    members: &Members,
) -> Result<(Vec<Met>, Vec<Skipped>), Failed> {
    let (mut met, mut skipped) = (Vec::new(), Vec::new());
    let places = places(members).await;
    let meeting = |nsqd: RegisteredNsqd| {
        let places = places.clone();
        async move { Ok::<_, Failed>((name(&nsqd), meet(nsqd, &places).await)) }
    };
    each(nsqds, meeting, |(nsqd, outcome)| {
        match outcome {
            Ok(one) => met.push(one),
            Err(reason) => skipped.push(Skipped { nsqd, reason }),
        }
        Ok(())
    })
    .await?;
    met.sort_by(|one, other| one.name.cmp(&other.name));
    skipped.sort();
    Ok((met, skipped))
}

/// What another list cannot mend.
fn problems(met: &[Met], skipped: &[Skipped]) -> Vec<String> {
    let mut problems = Vec::new();
    for Skipped { nsqd, reason } in skipped {
        problems.push(format!("{nsqd} is left out: {reason}"));
    }
    for Met { name, known, .. } in met {
        let listed = known.list.iter().filter_map(|entry| entry.member.as_ref());
        for member in listed.filter(|member| !known.connected.contains(*member)) {
            problems.push(format!(
                "{name} has {member} in its list, but is not connected to it"
            ));
        }
    }
    problems
}

/// `nsqd1:4150: + d (host4:4160) - host1:4160`.
fn line(nsqd: &str, change: &Change, members: &Members) -> String {
    let added = change.added.iter().map(|name| {
        let address = members.get(name).map_or("", String::as_str);
        format!(" + {name} ({address})")
    });
    let dropped = change.dropped.iter().map(|address| format!(" - {address}"));
    let parts: String = added.chain(dropped).collect();
    printable(&format!("{nsqd}:{parts}")) + "\n"
}

/// The members that nsqds can connect to. Before addresses are dropped, all must be known.
async fn members(client: &ClusterClient, all: bool) -> Result<Members, Failed> {
    let begun = Instant::now();
    let answer = loop {
        let mut answer: api::Members = parse(&client.get("/cluster/members").await?)?;
        answer.members.retain(|member| member.role != "announced");
        if are_settled(&answer.members).await || begun.elapsed() > INTRODUCTION {
            break answer;
        }
        tokio::time::sleep(LOOK).await;
    };
    let mut known = Members::new();
    for member in answer.members {
        let reason = match (member.is_heard(), member.tcp_address) {
            (true, Some(address)) => {
                known.insert(member.name, address);
                continue;
            }
            (false, _) => "does not answer",
            (true, None) => "has not reported where nsqds reach it",
        };
        let name = member.name;
        if all {
            let reason = format!("{name} {reason}: nothing can be dropped until it does");
            return Err(Failed::new(FailureKind::Refused, reason));
        }
        note(&format!("{name} is left out: it {reason}"));
    }
    Ok(known)
}

/// Whether all members answer at the addresses that are known of them.
async fn are_settled(members: &[api::Member]) -> bool {
    for member in members {
        let address = member.tcp_address.as_deref().unwrap_or_default();
        match place(address).await {
            Ok(place) if member.is_heard() && answers(place).await => {}
            _ => return false,
        }
    }
    true
}

/// The members by what their addresses resolve to here, since nsqds can have other names for them.
async fn places(members: &Members) -> BTreeMap<SocketAddr, String> {
    let mut places = BTreeMap::new();
    for (name, address) in members {
        if let Ok(place) = place(address).await {
            places.insert(place, name.clone());
        }
    }
    places
}

async fn place(address: &str) -> Result<SocketAddr, String> {
    let (host, port) = split_host_port(address)?;
    let port = port.parse().map_err(|_| "it has no port")?;
    resolve(host, port).await
}

/// Finds the nsqd at its announced address, and reads its list of lookupds.
async fn meet(nsqd: RegisteredNsqd, places: &BTreeMap<SocketAddr, String>) -> Result<Met, String> {
    let name = name(&nsqd);
    let producer = nsqd.producer;
    let port = u16::try_from(producer.http_port).unwrap_or_default();
    let http = resolve(&producer.broadcast_address, port).await?;
    if is_unusable(http.ip()) {
        return Err(format!("{} cannot be used from here", http.ip()));
    }
    let found = info(http).await?;
    let is_same = found.broadcast_address == producer.broadcast_address
        && i64::from(found.tcp_port) == producer.tcp_port
        && found.version == producer.version;
    if !is_same {
        return Err(
            "another nsqd answers there, or it announces a TCP port that is not its own".into(),
        );
    }
    let mut list = Vec::new();
    for address in lookupds(http).await? {
        let place = place(&address).await;
        let member = place.as_ref().ok().and_then(|place| places.get(place));
        let is_gone = match &place {
            Ok(place) if member.is_none() => !answers(*place).await,
            Ok(_) => false,
            Err(_) => true,
        };
        list.push(Entry {
            member: member.cloned(),
            address,
            is_gone,
        });
    }
    let connected: BTreeSet<String> = nsqd.members.into_iter().collect();
    let known = Nsqd { connected, list };
    Ok(Met { name, http, known })
}

async fn answers(place: SocketAddr) -> bool {
    !is_unusable(place.ip()) && matches!(timeout(STEP, TcpStream::connect(place)).await, Ok(Ok(_)))
}

/// Changes the list of one nsqd. It must register at all new members before it loses others.
async fn apply(
    client: &ClusterClient,
    nsqd: &Met,
    change: &Change,
    members: &Members,
) -> Result<(), Failed> {
    let failed = |reason: String| {
        let reason = format!("{}: {reason}", nsqd.name);
        Failed::new(FailureKind::Failed, reason)
    };
    let old: Vec<String> = nsqd
        .known
        .list
        .iter()
        .map(|entry| entry.address.clone())
        .collect();
    let added = change.added.iter().filter_map(|name| members.get(name));
    let mut list: Vec<String> = old.iter().chain(added).cloned().collect();
    if !change.added.is_empty() {
        set_lookupds(nsqd.http, &list).await.map_err(failed)?;
        if let Some(missing) = registers(client, nsqd, &change.added).await {
            let restored = set_lookupds(nsqd.http, &old).await;
            let outcome = match restored {
                Ok(()) => "has its old list again".into(),
                Err(reason) => format!("could not get its old list back: {reason}"),
            };
            let address = members.get(&missing).map_or("", String::as_str);
            return Err(failed(format!(
                "it does not register at {missing}, and {outcome}; does it reach {address}?"
            )));
        }
    }
    if !change.dropped.is_empty() {
        if let Some(missing) = registers(client, nsqd, &change.kept).await {
            return Err(failed(format!(
                "it is not connected to {missing}, so nothing was dropped"
            )));
        }
        list.retain(|address| !change.dropped.contains(address));
        set_lookupds(nsqd.http, &list).await.map_err(failed)?;
    }
    Ok(())
}

/// Waits until an nsqd is connected to these members. Returns one that it does not reach.
async fn registers(client: &ClusterClient, nsqd: &Met, members: &[String]) -> Option<String> {
    let begun = Instant::now();
    loop {
        let answer = client.get("/nsqds").await;
        let known = answer.and_then(|answer| parse::<api::Nsqds>(&answer));
        let known = known.map_or(Vec::new(), |known| known.nsqds);
        let of_it = known.into_iter().find(|one| name(one) == nsqd.name);
        let connected = of_it.map_or(Vec::new(), |one| one.members);
        let missing = members.iter().find(|member| !connected.contains(member))?;
        if begun.elapsed() > REGISTRATION {
            return Some(missing.clone());
        }
        tokio::time::sleep(LOOK).await;
    }
}
