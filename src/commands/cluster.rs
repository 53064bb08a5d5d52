//! Runs `raftlookupd cluster`: shows and changes the members of a cluster.
//!
//! The command uses the HTTP interface of the first endpoint that responds; that member forwards changes to the leader.
//! Exit statuses distinguish the kinds of failures, so that scripts need not parse text.
//!
//! - `show` formats the list of members. PURE.
//! - `status` reports the health of the cluster.

mod show;
mod status;

use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use raftlookupd_raft::health::SILENT;
use serde_json::{Value, json};

use crate::api::{Member, Members, Nsqds, RegisteredNsqd};
use crate::commands::endpoints::{ClusterClient, Target, parse};
use crate::commands::output::{Output, note, print};
use crate::config::{check_host_port, join_host_port, parse_name};
use crate::durations::parse_long_duration;
use crate::error::{Failed, FailureKind};
use crate::escape::escape;
pub(super) use status::status;

/// Shows and changes the members of a cluster
#[derive(Debug, Args)]
#[command(after_help = "\
Exit status: 0 success, 1 failure (status: not healthy), 2 invalid flags, 3 no endpoint responds,
4 no quorum, 5 no such member, 6 refused because it is unsafe.")]
pub(super) struct Cluster {
    #[command(flatten)]
    pub(super) target: Target,
    #[command(subcommand)]
    pub(super) verb: Verb,
}

/// The subcommands of `raftlookupd cluster`.
#[derive(Debug, Clone, PartialEq, Eq, Subcommand)]
pub(super) enum Verb {
    /// Checks that the cluster is healthy: it has a leader, and every member responds and is up to date
    Status,
    /// Lists the members
    Members,
    /// Announces a new member, which may then join
    ///
    /// The new member joins as a learner and becomes a voter when it has caught up. Start it with its --name, an empty
    /// --data-path, and an --initial-cluster that lists both the new member and existing members.
    Add {
        /// Name of the new member (its --name)
        #[arg(value_parser = parse_name)]
        name: String,
        /// Peer address of the new member (its --peer-broadcast-address)
        #[arg(value_parser = host_port)]
        address: String,
        #[command(flatten)]
        wait: Wait,
    },
    /// Removes a member permanently, even the leader; its process exits
    Remove {
        /// Name or node id of the member
        member: String,
        /// Remove the member even if the cluster loses its quorum or its failure tolerance
        #[arg(long)]
        force: bool,
    },
    /// Replaces a member: announces the new one, waits until it is a voter, and removes the old one
    ///
    /// To reuse the name, the old member must be permanently down, for example because its machine or disk is lost. If
    /// you choose a new name, the old member may still be running. Start the new member as described for `cluster add`.
    Replace {
        /// Name or node id of the member to replace
        member: String,
        /// Name of the new member (its --name)
        #[arg(value_parser = parse_name)]
        name: String,
        /// Peer address of the new member (its --peer-broadcast-address)
        #[arg(value_parser = host_port)]
        address: String,
        /// Stop waiting after this time, without removing the old member
        #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = parse_long_duration)]
        timeout: Duration,
    },
    /// Records a member's new address, if it cannot report the address itself
    ///
    /// A member that starts at a new address reports that address to the other members. Use this command for a member
    /// that is stopped or cannot reach them. The member keeps its data.
    Move {
        /// Name or node id of the member
        member: String,
        /// New peer address of the member (its --peer-broadcast-address)
        #[arg(value_parser = host_port)]
        address: String,
    },
    /// Transfers leadership to another member
    TransferLeader {
        /// Name or node id of the new leader [default: the fastest voter that accepts writes]
        #[arg(long, value_name = "MEMBER")]
        to: Option<String>,
    },
}

/// Whether and how long a command waits for a new member.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(super) struct Wait {
    /// Wait until the member is a voter, and show its progress
    #[arg(long)]
    pub(super) wait: bool,
    /// Stop waiting after this time
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = parse_long_duration)]
    pub(super) timeout: Duration,
}

fn host_port(text: &str) -> std::result::Result<String, String> {
    check_host_port(text).map(|()| text.into())
}

/// Interval between checks of a joining member.
const LOOK: Duration = Duration::from_millis(250);

/// If a quorum exists, it elects a leader within this time.
const ELECTION: Duration = Duration::from_secs(5);

/// An announced member that is not listed for this long was removed. The responding member may lag
/// behind, in particular the new member itself, which learns of its announcement from the log.
const GONE: Duration = Duration::from_secs(10);

/// Runs a subcommand. Results go to standard output, progress to standard error.
pub(super) async fn run(cluster: Cluster) -> Result<(), Failed> {
    let client = cluster.target.client()?;
    let output = cluster.target.output;
    match cluster.verb {
        Verb::Status => status(&client, output).await,
        Verb::Members => {
            let answer = client.get("/cluster/members").await?;
            let members = Members::parse(&answer)?;
            if members.leader.is_none() {
                note("there is no leader with a quorum: showing one member's local view");
            }
            print(output, &answer, &members.table())
        }
        Verb::Add {
            name,
            address,
            wait,
        } => add(&client, output, &name, &address, &wait).await,
        Verb::Remove { member, force } => remove(&client, output, &member, force).await,
        Verb::Replace {
            member,
            name,
            address,
            timeout,
        } => {
            let newcomer = Newcomer {
                name: &name,
                address: &address,
                timeout,
            };
            replace(&client, output, &member, &newcomer).await
        }
        Verb::Move { member, address } => {
            let arguments = [("name", &*member), ("address", &*address)];
            let done = client.post_idempotent("/cluster/move", &arguments).await?;
            let text = format!("{}: new address {address}\n", named(&done));
            print(output, &done, &text)?;
            point_to_nsqds(&client, "update --replace").await;
            Ok(())
        }
        Verb::TransferLeader { to } => {
            let arguments: Vec<_> = to.iter().map(|to| ("to", to.as_str())).collect();
            let done = client.post("/cluster/transfer-leader", &arguments).await?;
            print(output, &done, &format!("{} is the leader\n", named(&done)))
        }
    }
}

async fn add(
    client: &ClusterClient,
    output: Output,
    name: &str,
    address: &str,
    wait: &Wait,
) -> Result<(), Failed> {
    let (done, start) = announce(client, name, address).await?;
    let text = format!("{} may join: {start}\n", named(&done));
    if wait.wait {
        note(text.trim_end());
        wait_for_voter(client, name, Since::Announced(id_in(&done)), wait.timeout).await?;
        print(output, &done, &format!("{} is a voter\n", named(&done)))?;
    } else {
        print(output, &done, &text)?;
    }
    point_to_nsqds(client, "update").await;
    Ok(())
}

/// Announces a member. Returns the response, and how to start the member.
async fn announce(
    client: &ClusterClient,
    name: &str,
    address: &str,
) -> Result<(Value, String), Failed> {
    let arguments = [("name", name), ("address", address)];
    let done = client.post_idempotent("/cluster/add", &arguments).await?;
    match start_command(client, name, address).await {
        Ok(start) => Ok((done, start)),
        Err(failed) => Err(failed.after_change(format!("{} was announced", named(&done)))),
    }
}

/// The member that replaces another one.
struct Newcomer<'a> {
    name: &'a str,
    address: &'a str,
    timeout: Duration,
}

/// Replaces a member. The new member becomes a voter before the old one is removed, so the cluster
/// never shrinks. With the same name, the leader does both in one step.
async fn replace(
    client: &ClusterClient,
    output: Output,
    member: &str,
    newcomer: &Newcomer<'_>,
) -> Result<(), Failed> {
    let Newcomer {
        name,
        address,
        timeout,
    } = *newcomer;
    let members = led_members(client).await?;
    let Some(old) = members.find(member).cloned() else {
        let what = format!("there is no member {member}; see raftlookupd cluster members");
        return Err(Failed::new(FailureKind::NotFound, what));
    };
    let since = if old.name == name {
        if !falls_silent(client, old.id).await? {
            let what = format!(
                "{name} (id {}) is still running: stop it first, or give the new member another \
                 name",
                old.id
            );
            return Err(Failed::new(FailureKind::Refused, what));
        }
        let start = start_command(client, name, address).await?;
        note(&format!("{name} may join: {start}"));
        Since::Lost(old.id)
    } else if let Some(there) = members.find(name)
        && there.peer_address == address
        && there.role != "announced"
    {
        // The new member joined during an earlier run of this command, which was interrupted.
        Since::Announced(there.id)
    } else {
        let (done, start) = announce(client, name, address).await?;
        note(&format!("{} may join: {start}", named(&done)));
        Since::Announced(id_in(&done))
    };
    let new = wait_for_voter(client, name, since, timeout).await?;
    let done = json!({
        "id": new, "name": name, "replaced": { "id": old.id, "name": old.name },
    });
    if old.name != name {
        match take_out(client, &old.id.to_string(), false).await {
            Err(failed) if failed.kind != FailureKind::NotFound => {
                return Err(failed.context(format!("{name} is a voter; removing {}", old.name)));
            }
            Ok(_) | Err(_) => {}
        }
    }
    let text = format!(
        "{} is a voter and replaces {} (id {})\n",
        named(&done),
        old.name,
        old.id
    );
    print(output, &done, &text)?;
    if old.name == name && old.peer_address == address {
        note(&format!(
            "nsqds reconnect to {name} within half a minute: wait for them before you replace another member"
        ));
    }
    point_to_nsqds(
        client,
        "update --replace: run this command before you replace another member",
    )
    .await;
    Ok(())
}

/// Waits briefly for a leader, and returns the members. No member can join without a leader.
async fn led_members(client: &ClusterClient) -> Result<Members, Failed> {
    let begun = Instant::now();
    loop {
        let members = Members::parse(&client.get("/cluster/members").await?)?;
        if members.leader.is_some() {
            return Ok(members);
        }
        if begun.elapsed() > ELECTION {
            let what = "nothing was changed, since there is no quorum: see raftlookupd status";
            return Err(Failed::new(FailureKind::NoQuorum, what));
        }
        tokio::time::sleep(LOOK).await;
    }
}

/// The operator's next step after announcing a member: the command that starts it, with all members.
async fn start_command(
    client: &ClusterClient,
    name: &str,
    address: &str,
) -> Result<String, Failed> {
    let members = Members::parse(&client.get("/cluster/members").await?)?;
    Ok(format!(
        "start the new member with an empty data path, and with the security settings of the other members: \
         --auth-file, allow-lists, secret and certificates\n\n  {}",
        members.start_command(name, address)
    ))
}

/// Waits for a member to stop responding; `false` if it keeps responding. The leader's last contact with a member that
/// was just stopped is still recent for a moment.
async fn falls_silent(client: &ClusterClient, id: u64) -> Result<bool, Failed> {
    let begun = Instant::now();
    loop {
        let members = Members::parse(&client.get("/cluster/members").await?)?;
        let member = members.members.iter().find(|member| member.id == id);
        if !member.is_some_and(Member::is_heard) {
            return Ok(true);
        }
        if begun.elapsed() > SILENT + LOOK {
            return Ok(false);
        }
        tokio::time::sleep(LOOK).await;
    }
}

/// Identifies the member to wait for, since an older one of the same name may still be listed.
#[derive(Debug, Clone, Copy)]
enum Since {
    /// The member announced with this id.
    Announced(u64),
    /// A member that replaces the lost one with this id.
    Lost(u64),
}

/// Shows the progress of a member until it is a voter. Returns its id.
async fn wait_for_voter(
    client: &ClusterClient,
    name: &str,
    since: Since,
    timeout: Duration,
) -> Result<u64, Failed> {
    let begun = Instant::now();
    let mut said = String::new();
    let mut listed = Instant::now();
    loop {
        let state = match client.get("/cluster/members").await {
            Ok(answer) => {
                let members = Members::parse(&answer)?;
                let is_led = members.leader.is_some();
                let (from, is_announced) = match since {
                    Since::Announced(id) => (id, true),
                    Since::Lost(id) => (id.saturating_add(1), false),
                };
                match members.newest(name, from) {
                    Some(member) if member.role == "voter" => return Ok(member.id),
                    Some(member) => {
                        listed = Instant::now();
                        progress(member)
                    }
                    None if is_announced && listed.elapsed() > GONE => {
                        let gone = format!("{name} is no longer a member");
                        return Err(Failed::new(FailureKind::NotFound, gone));
                    }
                    None if !is_led => "no member can join until there is a quorum".into(),
                    None => format!("{name} has not joined yet"),
                }
            }
            // The endpoint may be restarting.
            Err(failed) => failed.reason,
        };
        if state != said {
            note(&state);
            said = state;
        }
        if begun.elapsed() > timeout {
            let what = format!("stopped waiting: {said}; it may still join");
            return Err(Failed::new(FailureKind::Failed, what));
        }
        tokio::time::sleep(LOOK).await;
    }
}

fn progress(member: &Member) -> String {
    let name = &member.name;
    match (&*member.role, member.lag) {
        ("announced", _) => format!("{name} has not joined yet"),
        (_, None) => format!("{name} has joined, but has received no entries yet"),
        (_, Some(0)) => format!("{name} has caught up, and is becoming a voter"),
        (_, Some(lag)) => format!("{name} is catching up: {lag} entries behind"),
    }
}

async fn remove(
    client: &ClusterClient,
    output: Output,
    member: &str,
    force: bool,
) -> Result<(), Failed> {
    let done = take_out(client, member, force).await?;
    print(output, &done, &format!("{} was removed\n", named(&done)))?;
    point_to_nsqds(client, "update --replace").await;
    Ok(())
}

/// Tells the user how nsqds learn of a membership change, if there are nsqds. Each nsqd has its own list of members.
async fn point_to_nsqds(client: &ClusterClient, command: &str) {
    if !nsqds(client).await.is_empty() {
        note(&format!(
            "nsqds learn the new addresses from raftlookupd nsqds {command}"
        ));
    }
}

/// The listed nsqds; empty if the request fails, since they are only needed for advice.
async fn nsqds(client: &ClusterClient) -> Vec<RegisteredNsqd> {
    let answer = client.get("/nsqds").await;
    let known = answer.and_then(|answer| parse::<Nsqds>(&answer));
    known.map_or(Vec::new(), |known| known.nsqds)
}

/// Reports the nsqds that were connected only to this member. The cluster has forgotten them, so no later command can.
fn report_stranded(before: &[RegisteredNsqd], member: &str) {
    for nsqd in before.iter().filter(|nsqd| nsqd.members == [member]) {
        let address = join_host_port(&nsqd.producer.broadcast_address, nsqd.producer.tcp_port);
        note(&format!(
            "the nsqd {} was connected only to {member}, and is no longer listed: give that nsqd another \
             --lookupd-tcp-address",
            escape(&address)
        ));
    }
}

async fn take_out(client: &ClusterClient, member: &str, force: bool) -> Result<Value, Failed> {
    let before = client.get("/cluster/members").await?;
    let there = Members::parse(&before)?.find(member).cloned();
    let force = if force { "true" } else { "false" };
    let arguments = [("name", member), ("force", force)];
    let connected = nsqds(client).await;
    let done = match (
        client.post_idempotent("/cluster/remove", &arguments).await,
        there,
    ) {
        // The endpoint itself was removed, and exited before it responded; another endpoint
        // confirms the removal.
        (Err(failed), Some(there)) if failed.kind == FailureKind::NotFound => {
            Ok(json!({ "id": there.id, "name": there.name }))
        }
        (done, _) => done,
    }?;
    report_stranded(&connected, done["name"].as_str().unwrap_or_default());
    Ok(done)
}

/// Returns the node id in the response to a change.
fn id_in(done: &Value) -> u64 {
    done["id"].as_u64().unwrap_or_default()
}

/// Formats a member as `d (id 4)`.
fn named(done: &Value) -> String {
    let name = done["name"].as_str().unwrap_or("?");
    format!("{name} (id {})", done["id"])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::output::Output;
    use crate::commands::{Tree, parsed};
    use crate::error::Result;

    fn read(line: &str) -> Result<Cluster> {
        match parsed(&format!("cluster {line}"))? {
            Tree::Cluster(cluster) => Ok(cluster),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn flags_may_come_before_or_after_the_verb() {
        for line in [
            "members --endpoints a:1,b:2 --output json",
            "--endpoints a:1,b:2 --output=json members",
        ] {
            let cluster = read(line).unwrap();
            let endpoints = cluster.target.endpoints.iter().map(ToString::to_string);
            assert_eq!(endpoints.collect::<Vec<_>>(), ["http://a:1", "http://b:2"]);
            assert_eq!(
                (cluster.target.output, cluster.verb),
                (Output::Json, Verb::Members)
            );
        }
        let plain = read("status").unwrap();
        assert_eq!(
            plain.target.endpoints[0].to_string(),
            "http://127.0.0.1:4161"
        );
        assert_eq!(plain.target.output, Output::Table);
    }

    #[test]
    fn invalid_command_lines() {
        for (line, text) in [
            ("join", "unrecognized subcommand 'join'"),
            (
                "add d",
                "the following required arguments were not provided: <ADDRESS>",
            ),
            (
                "add d host",
                "invalid value 'host' for '<ADDRESS>': an address must be host:port, an IPv6 host in \
                 brackets",
            ),
            (
                "members --output yaml",
                "invalid value 'yaml' for '--output <OUTPUT>' [possible values: table, json]",
            ),
        ] {
            let error = read(line).unwrap_err();
            assert_eq!(error.to_string(), text, "{line}");
            assert_eq!(error.exit_code(), 2);
        }
    }
}
