//! Runs `raftlookupd cluster` and `status`: shows and changes the members of a cluster.
//!
//! The command uses the HTTP interface of the first endpoint that responds; that member forwards changes to the leader.
//! Exit statuses distinguish the kinds of failures, so that scripts need not parse text.
//!
//! - `dependent_nsqds` keeps a removal from losing the nsqds that have only the removed member.
//! - `show` formats the list of members. PURE.
//! - `status` reports the health of the cluster.

mod dependent_nsqds;
mod show;
mod status;

use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use raftlookupd_raft::health::{PEER_SILENCE_TIMEOUT, Role};
use raftlookupd_raft::member_choice::{AmbiguousMember, member_id_word};
use serde_json::json;

use crate::api::{ChangedMember, Member, Members};
use crate::cli::client::{ClientArgs, ClusterClient, WithJson};
use crate::cli::fleet::lookupds::has_balancer;
use crate::cli::output::{OutputFormat, print_note, print_result};
use crate::config::{parse_host_port, parse_member_name};
use crate::error::{CliError, FailureKind};
use crate::text::durations::parse_duration_with_days;
use crate::text::escape::escape;
use dependent_nsqds::{check_no_nsqd_depends_on, report_unlisted_nsqds};
use show::{START_ADVICE, client_port_warning};
use status::{STATUS_HELP, status};

/// Shows the members, their problems, and the size of the registry
#[derive(Debug, Args)]
#[command(after_help = STATUS_HELP)]
pub(crate) struct StatusCommand {
    #[command(flatten)]
    client_args: ClientArgs,
}

/// Runs `raftlookupd status`, which is short for `cluster status`.
pub(crate) async fn run_status(command: StatusCommand) -> Result<(), CliError> {
    status(&command.client_args.client()?, command.client_args.output).await
}

/// Shows and changes the members of a cluster
#[derive(Debug, Args)]
#[command(after_help = "\
A member is given by its name or its node id. If a word could mean several members, write the id as id=4.

Exit status: 0 success, 1 failure (status: not healthy), 2 invalid flags, 3 no endpoint responds,
4 no quorum, 5 no such member, 6 refused because it is unsafe.")]
pub(crate) struct ClusterCommand {
    #[command(flatten)]
    pub(crate) client_args: ClientArgs,
    #[command(subcommand)]
    pub(crate) subcommand: ClusterSubcommand,
}

/// The subcommands of `raftlookupd cluster`.
#[derive(Debug, Clone, PartialEq, Eq, Subcommand)]
pub(crate) enum ClusterSubcommand {
    /// Checks that the cluster is healthy: it has a leader, and every member responds and is up to date
    #[command(after_help = STATUS_HELP)]
    Status,
    /// Lists the members
    #[command(visible_alias = "list")]
    Members,
    /// Announces a new member, which may then join
    ///
    /// The new member joins as a learner and becomes a voter when it has caught up. Start it with an empty data path,
    /// and with the configuration of an existing member. The command prints the settings to change.
    Add(AddArgs),
    /// Removes a member permanently, even the leader; its process exits
    Remove {
        /// Name or node id of the member
        member: String,
        /// Skip the checks of the nsqds and of the failure tolerance. This also skips the check of the quorum, so while another
        /// member is down, the cluster can stop accepting changes
        #[arg(long)]
        force: bool,
    },
    /// Replaces a member: announces the new one, waits until it is a voter, and removes the old one
    ///
    /// To reuse the name, the old member must be permanently down, for example because its machine or disk is lost. If
    /// you choose a new name, the old member may still be running. Start the new member as described for `cluster add`.
    #[command(after_help = "JSON fields: id and name of the new member, and replaced {id, name}.")]
    Replace(ReplaceArgs),
    /// Records a member's new address, if it cannot report the address itself
    ///
    /// A member that starts at a new address reports that address to the other members. Use this command for a member
    /// that is stopped or cannot reach them. The member keeps its data.
    Move {
        /// Name or node id of the member
        member: String,
        /// New peer address of the member (its --peer-broadcast-address)
        #[arg(value_parser = parse_host_port)]
        address: String,
    },
    /// Transfers leadership to another member
    TransferLeader {
        /// Name or node id of the new leader [default: the fastest voter that accepts writes]
        #[arg(long, value_name = "MEMBER")]
        to: Option<String>,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(crate) struct AddArgs {
    /// Name of the new member (its --name)
    #[arg(value_parser = parse_member_name)]
    name: String,
    /// Peer address of the new member (its --peer-broadcast-address)
    #[arg(value_parser = parse_host_port)]
    address: String,
    /// Wait until the member is a voter, and show its progress
    #[arg(long)]
    wait: bool,
    /// Stop waiting after this time
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = parse_duration_with_days)]
    timeout: Duration,
}

#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(crate) struct ReplaceArgs {
    /// Name or node id of the member to replace
    member: String,
    /// Name of the new member (its --name)
    #[arg(value_parser = parse_member_name)]
    name: String,
    /// Peer address of the new member (its --peer-broadcast-address)
    #[arg(value_parser = parse_host_port)]
    address: String,
    /// Stop waiting after this time, without removing the old member
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = parse_duration_with_days)]
    timeout: Duration,
    /// Replace a running member even if it is the only member of an nsqd. The quorum is still checked
    #[arg(long)]
    force: bool,
}

/// Interval between checks of a joining member.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Interval between checks of why a joining member is not a voter yet.
const OBSTACLE_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// If a quorum exists, it elects a leader within this time.
const LEADER_WAIT_TIMEOUT: Duration = Duration::from_secs(5);

/// A single member that was restarted with its first peer address records that address within this time.
const PEER_ADDRESS_TIMEOUT: Duration = Duration::from_secs(5);

/// An announced member that is not listed for this long was removed. The responding member may lag
/// behind, in particular the new member itself, which learns of its announcement from the log.
const UNLISTED_MEMBER_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs a subcommand. Results go to standard output, progress to standard error.
pub(crate) async fn run(cluster: ClusterCommand) -> Result<(), CliError> {
    let client = cluster.client_args.client()?;
    let output = cluster.client_args.output;
    match cluster.subcommand {
        ClusterSubcommand::Status => status(&client, output).await,
        ClusterSubcommand::Members => status::list_members(&client, output).await,
        ClusterSubcommand::Add(args) => add(&client, output, &args).await,
        ClusterSubcommand::Remove { member, force } => {
            remove(&client, output, &member, force).await
        }
        ClusterSubcommand::Replace(args) => replace(&client, output, &args).await,
        ClusterSubcommand::Move { member, address } => {
            move_member(&client, output, &member, &address).await
        }
        ClusterSubcommand::TransferLeader { to } => {
            transfer_leader(&client, output, to.as_deref()).await
        }
    }
}

/// The members before a change; empty if they cannot be read. A change that has no effect succeeds like any other.
async fn members_before_change(client: &ClusterClient) -> Vec<Member> {
    let members = client.current_members().await;
    members.map_or(Vec::new(), |members| members.members)
}

impl From<AmbiguousMember> for CliError {
    fn from(ambiguous: AmbiguousMember) -> CliError {
        CliError::new(FailureKind::Refused, ambiguous.to_string())
    }
}

/// Whether the member already had this address.
fn had_address(before: &[Member], id: u64, address: &str) -> bool {
    before
        .iter()
        .any(|member| member.id == id && member.peer_address == address)
}

async fn move_member(
    client: &ClusterClient,
    output: OutputFormat,
    member: &str,
    address: &str,
) -> Result<(), CliError> {
    let before = members_before_change(client).await;
    let response = client.move_member(member, address).await?;
    let label = member_label(&response.body);
    if had_address(&before, response.body.id, address) {
        print_note(&format!(
            "{label} already has the address {address}, so nothing has changed"
        ));
        return print_result(output, &response.json, "");
    }
    let text = format!("{label}: new address {address}\n");
    print_result(output, &response.json, &text)?;
    suggest_nsqds_update(
        client,
        "update --replace --yes once all members are running",
    )
    .await;
    Ok(())
}

async fn transfer_leader(
    client: &ClusterClient,
    output: OutputFormat,
    to: Option<&str>,
) -> Result<(), CliError> {
    let before = members_before_change(client).await;
    let response = client.transfer_leader(to).await?;
    let id = response.body.id;
    let label = member_label(&response.body);
    if before.iter().any(|member| member.id == id && member.leader) {
        print_note(&format!(
            "{label} was already the leader, so nothing has changed"
        ));
    }
    print_result(output, &response.json, &format!("{label} is the leader\n"))
}

async fn add(client: &ClusterClient, output: OutputFormat, args: &AddArgs) -> Result<(), CliError> {
    let (response, instructions) = announce(client, &args.name, &args.address, None).await?;
    let label = member_label(&response.body);
    let mut text = format!("{label} may join: {instructions}\n");
    if args.wait {
        print_note(text.trim_end());
        let expected = ExpectedMember::Announced(response.body.id);
        wait_for_voter(client, &args.name, expected, args.timeout).await?;
        text = format!("{label} is a voter\n");
    }
    print_result(output, &response.json, &text)?;
    suggest_nsqds_update(client, "update --yes once the new member has joined").await;
    Ok(())
}

/// Announces a member. Returns the response, and how to start the member.
async fn announce(
    client: &ClusterClient,
    name: &str,
    address: &str,
    replaced: Option<&str>,
) -> Result<(WithJson<ChangedMember>, String), CliError> {
    let before = members_before_change(client).await;
    if let Some(warning) = client_port_warning(&before, address) {
        print_note(&warning);
    }
    let response = client.add_member(name, address).await?;
    if had_address(&before, response.body.id, address) {
        print_note(&format!("{name} was already announced with this address"));
    }
    match start_instructions(client, name, address, replaced).await {
        Ok(instructions) => Ok((response, instructions)),
        // The announcement needs only the scope `cluster`, but listing the other members needs `read`.
        Err(error) if error.kind == FailureKind::AccessDenied => {
            Ok((response, START_ADVICE.into()))
        }
        Err(error) => {
            Err(error.after_change(format!("{} was announced", member_label(&response.body))))
        }
    }
}

/// Replaces a member. The new member becomes a voter before the old one is removed, so the cluster
/// never shrinks. With the same name, the leader does both in one step.
async fn replace(
    client: &ClusterClient,
    output: OutputFormat,
    args: &ReplaceArgs,
) -> Result<(), CliError> {
    let member = &*args.member;
    let name = &*args.name;
    let address = &*args.address;
    let members = members_with_leader(client).await?;
    let Some(old) = members.find_replaced(member, name)?.cloned() else {
        let reason = format!("there is no member {member}; see raftlookupd cluster members");
        return Err(CliError::new(FailureKind::NotFound, reason));
    };
    let is_guarded = old.name != name && !args.force;
    if is_guarded {
        check_no_nsqd_depends_on(client, &member_id_word(old.id)).await?;
    }
    let expected = if old.name == name {
        if !stops_responding(client, old.id).await? {
            let reason = old.describe_refused_replacement(address);
            return Err(CliError::new(FailureKind::Refused, reason));
        }
        let instructions = start_instructions(client, name, address, None).await?;
        print_note(&format!("{name} may join: {instructions}"));
        ExpectedMember::ReplacementOf(old.id)
    } else if let Some(existing) = members.find_newest(name, 0)
        && existing.peer_address == address
        && existing.role != Role::Announced
    {
        // The new member joined during an earlier run of this command, which was interrupted.
        ExpectedMember::Announced(existing.id)
    } else {
        let (result, instructions) = announce(client, name, address, Some(&old.name)).await?;
        let label = member_label(&result.body);
        print_note(&format!("{label} may join: {instructions}"));
        ExpectedMember::Announced(result.body.id)
    };
    // With the same name, the old member's nsqds are forgotten as soon as the new member is a voter.
    let nsqds = client.all_nsqds().await;
    let new_id = wait_for_voter(client, name, expected, args.timeout).await?;
    let result = json!({
        "id": new_id, "name": name, "replaced": { "id": old.id, "name": old.name },
    });
    // The wait can take minutes, in which an nsqd may have restarted with its configured lookupds.
    if is_guarded
        && let Err(error) = check_no_nsqd_depends_on(client, &member_id_word(old.id)).await
    {
        return Err(error.after_change(format!("{name} is a voter")));
    }
    if old.name != name
        && let Err(error) = request_removal(client, &member_id_word(old.id), false).await
        && error.kind != FailureKind::NotFound
    {
        return Err(error.context(format!("{name} is a voter; removing {}", old.name)));
    }
    let text = format!(
        "{name} (id {new_id}) is a voter and replaces {} (id {})\n",
        old.name, old.id
    );
    print_result(output, &result, &text)?;
    if old.name == name && old.peer_address == address {
        print_note(&format!(
            "nsqds reconnect to {name} within half a minute: wait for them before you replace another member"
        ));
        return Ok(());
    }
    if old.name == name {
        report_unlisted_nsqds(&nsqds, name, has_balancer(&members));
    }
    suggest_nsqds_update(
        client,
        "update --replace --yes before you replace another member",
    )
    .await;
    Ok(())
}

/// Waits briefly for a leader, and returns the members. No member can join without a leader.
async fn members_with_leader(client: &ClusterClient) -> Result<Members, CliError> {
    let started = Instant::now();
    loop {
        let members = client.members().await?.body;
        if members.leader.is_some() {
            return Ok(members);
        }
        if started.elapsed() > LEADER_WAIT_TIMEOUT {
            let reason = "nothing was changed, since there is no quorum: see raftlookupd status";
            return Err(CliError::new(FailureKind::NoQuorum, reason));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The operator's next step after announcing a member.
async fn start_instructions(
    client: &ClusterClient,
    name: &str,
    address: &str,
    replaced: Option<&str>,
) -> Result<String, CliError> {
    let started = Instant::now();
    loop {
        let members = client.members().await?.body;
        let has_address = |member: &Member| member.dialable_address().is_some();
        if members.members.iter().all(has_address) || started.elapsed() > PEER_ADDRESS_TIMEOUT {
            return Ok(members.start_instructions(name, address, replaced));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Waits for a member to stop responding; `false` if it keeps responding. The last contact with a member that
/// was just stopped is still recent for a moment.
async fn stops_responding(client: &ClusterClient, id: u64) -> Result<bool, CliError> {
    let started = Instant::now();
    loop {
        let members = client.members().await?.body;
        let member = members.members.iter().find(|member| member.id == id);
        let status = client.status().await?;
        if !member.is_some_and(|member| member.is_running(&status)) {
            return Ok(true);
        }
        if started.elapsed() > PEER_SILENCE_TIMEOUT + POLL_INTERVAL {
            return Ok(false);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Identifies the member to wait for, since an older one of the same name may still be listed.
#[derive(Debug, Clone, Copy)]
enum ExpectedMember {
    /// The member announced with this id.
    Announced(u64),
    /// A member that replaces the lost one with this id.
    ReplacementOf(u64),
}

/// Shows the progress of a member until it is a voter. Returns its id.
async fn wait_for_voter(
    client: &ClusterClient,
    name: &str,
    expected: ExpectedMember,
    timeout: Duration,
) -> Result<u64, CliError> {
    let started = Instant::now();
    let mut last_state = String::new();
    let mut last_listed = Instant::now();
    let mut obstacles = String::new();
    let mut obstacles_checked = Instant::now();
    loop {
        let state = match client.members().await {
            Ok(WithJson { body: members, .. }) => {
                let has_leader = members.leader.is_some();
                let (min_id, is_announced) = match expected {
                    ExpectedMember::Announced(id) => (id, true),
                    ExpectedMember::ReplacementOf(id) => (id.saturating_add(1), false),
                };
                match members.find_newest(name, min_id) {
                    Some(member) if member.role == Role::Voter => return Ok(member.id),
                    Some(member) => {
                        last_listed = Instant::now();
                        if obstacles_checked.elapsed() > OBSTACLE_CHECK_INTERVAL {
                            obstacles = fetch_obstacles(client, member).await;
                            obstacles_checked = Instant::now();
                        }
                        describe_progress(member) + &obstacles
                    }
                    None if is_announced && last_listed.elapsed() > UNLISTED_MEMBER_TIMEOUT => {
                        let message = format!("{name} is no longer a member");
                        return Err(CliError::new(FailureKind::NotFound, message));
                    }
                    None if !has_leader => "no member can join until there is a quorum".into(),
                    None => format!("{name} has not joined yet"),
                }
            }
            Err(error) if error.kind == FailureKind::AccessDenied => {
                return Err(error.after_change(format!("{name} may join")));
            }
            // The endpoint may be restarting.
            Err(error) => error.reason,
        };
        if state != last_state {
            print_note(&state);
            last_state = state;
        }
        if started.elapsed() > timeout {
            let reason = format!("stopped waiting, but {name} may still join\n{last_state}");
            return Err(CliError::other(reason));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// What keeps a member from becoming a voter, as lines to append to its progress.
async fn fetch_obstacles(client: &ClusterClient, member: &Member) -> String {
    let health = client.health().await;
    let mut lines = String::new();
    for obstacle in member.obstacles(&health.unwrap_or_default()) {
        lines += &format!("\n  {}", escape(&obstacle));
    }
    lines
}

fn describe_progress(member: &Member) -> String {
    let name = &member.name;
    match (&member.role, member.lag) {
        (Role::Announced, _) => format!("{name} has not joined yet"),
        (_, None) => format!("{name} has joined, but has received no entries yet"),
        (_, Some(0)) => format!("{name} has caught up, but is not a voter yet"),
        (_, Some(lag)) => format!("{name} is catching up: {lag} entries behind"),
    }
}

async fn remove(
    client: &ClusterClient,
    output: OutputFormat,
    member: &str,
    force: bool,
) -> Result<(), CliError> {
    if !force {
        check_no_nsqd_depends_on(client, member).await?;
    }
    let response = request_removal(client, member, force).await?;
    let text = format!("{} was removed\n", member_label(&response.body));
    print_result(output, &response.json, &text)?;
    suggest_nsqds_update(
        client,
        "update --replace --yes once all members are running",
    )
    .await;
    Ok(())
}

/// Tells the user how nsqds learn of a membership change, if there are nsqds. Each nsqd has its own list of members.
async fn suggest_nsqds_update(client: &ClusterClient, command: &str) {
    let (nsqds, members) = tokio::join!(client.all_nsqds(), client.members());
    // Behind a load balancer, the nsqds need no update, and the command would skip every member.
    let is_balanced = members.is_ok_and(|members| has_balancer(&members.body));
    if nsqds.is_ok_and(|all| !all.is_empty()) && !is_balanced {
        print_note(&format!(
            "to update the lookupd addresses of running nsqds, run raftlookupd nsqds {command}"
        ));
    }
}

async fn request_removal(
    client: &ClusterClient,
    member: &str,
    force: bool,
) -> Result<WithJson<ChangedMember>, CliError> {
    // Only the leader decides which member is meant. The token may not even allow reading the members.
    let before = client.current_members().await.ok();
    let is_balanced = before.as_ref().is_some_and(has_balancer);
    let existing = before.and_then(|members| members.find(member).ok()?.cloned());
    let nsqds = client.all_nsqds().await;
    let removed = client.remove_member(member, force).await;
    let response = match (removed, existing) {
        // The endpoint itself was removed, and exited before it responded; another endpoint
        // confirms the removal.
        (Err(error), Some(existing)) if error.kind == FailureKind::NotFound => {
            let body = ChangedMember {
                id: existing.id,
                name: existing.name,
            };
            Ok(WithJson {
                json: json!(body),
                body,
            })
        }
        (response, _) => response,
    }?;
    report_unlisted_nsqds(&nsqds, &response.body.name, is_balanced);
    Ok(response)
}

/// Formats a member as `d (id 4)`.
fn member_label(member: &ChangedMember) -> String {
    format!("{} (id {})", member.name, member.id)
}
