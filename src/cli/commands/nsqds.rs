//! Runs `raftlookupd nsqds`: shows which members each nsqd is connected to, and `nsqds update` gives nsqds the members
//! that they lack, without a restart.
//!
//! nsqd accepts a new list of lookupds while it runs, and connects immediately. An nsqd is changed only after verifying
//! that it is the registered one. The nsqds are updated one at a time. Each first gets the new members in addition to
//! its current list, and must register with them; otherwise its old list is restored. An address is dropped only while
//! the nsqd is connected to all members that it keeps, and is restored if one of those connections depended on it.
//! That check can take seconds, so once the first nsqd has passed it, it runs while the next nsqds are updated.
//!
//! `plan` (PURE) decides which members each nsqd gets, and `check` runs `nsqds check`.

mod check;
mod plan;

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use raftlookupd_raft::health::Role;
use serde::Serialize;
use serde_json::json;
use tokio::task::{JoinSet, LocalSet};

use crate::api::{self, RegisteredNsqd};
use crate::cli::client::address::parse_nsqd_address;
use crate::cli::client::credentials::NsqdTlsArgs;
use crate::cli::client::{ClientArgs, ClusterClient, combine_failures};
use crate::cli::fleet::lookupds::{
    AssignableMembers, LookupdClassifier, assignable_address, drop_command, resolve_lookupd,
};
use crate::cli::fleet::outcome::NO_NSQDS_WARNING;
use crate::cli::fleet::selection::{Purpose, is_connected, select};
use crate::cli::fleet::stopped::{find_stopped, is_stop_visible};
use crate::cli::fleet::{Fleet, visit_each};
use crate::cli::output::{
    OutputFormat, format_table, join_or, join_some, pluralize, print_note, print_result,
    shell_quote,
};
use crate::error::{CliError, FailureKind};
use crate::nsqd::client::identity::ExpectedProcess;
use crate::nsqd::client::lookupds::{
    AdditionError, LookupdRequests, add_lookupds, remove_lookupds, restore_lookupds,
};
use crate::nsqd::client::{NsqdClient, NsqdError, check_connect, try_addresses};
use crate::text::escape::escape;
use plan::{KeepReason, ListChange, NsqdState, PlanOptions, plan_changes};

/// How long an nsqd may take to register with a new member. It connects immediately, but queries its other lookupds
/// first.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(30);

/// How long the members may take to learn the address of one that has just joined or moved.
const MEMBER_ADDRESS_TIMEOUT: Duration = Duration::from_secs(10);

/// How long the members may take to notice that an nsqd has closed a connection.
const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Interval between checks of the members or of an nsqd's registrations.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// An nsqd usually registers with a new member within milliseconds, so the checks of that begin with this interval.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Shows which members each nsqd is connected to, and tells nsqds about new members
///
/// An nsqd has a list of lookupds, and registers with each. Give it all members, so that it needs no adoption if one
/// fails. An nsqd does not learn of members that were added later.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  raftlookupd nsqds
  raftlookupd nsqds check           fail unless every nsqd is connected to every endpoint
  raftlookupd nsqds update          show what would change
  raftlookupd nsqds update --yes    apply the changes, such as after adding a member")]
pub(crate) struct NsqdsCommand {
    #[command(flatten)]
    client_args: ClientArgs,
    #[command(subcommand)]
    subcommand: Option<NsqdsSubcommand>,
}

#[derive(Debug, Subcommand)]
enum NsqdsSubcommand {
    /// Checks that every nsqd is connected to every endpoint
    ///
    /// The endpoints can be members and nsqlookupds. While you replace nsqlookupds, list all of them, so that the
    /// command finds an nsqd that a member shuts out. It cannot find an nsqd that is connected to no endpoint.
    #[command(after_help = "\
Example:
  raftlookupd nsqds check --endpoints=host1:4161,host2:4161,host3:4161

JSON fields: nsqds (their number) and missing [{nsqd, endpoint}].
Exit status: 0 all endpoints have the same nsqds; 1 a connection is missing, or there is no nsqd;
3 an endpoint does not respond.")]
    Check,
    /// Adds missing members to the lookupd lists of running nsqds
    ///
    /// This includes nsqds that are hidden because all their members are down. The nsqds are updated one at a time. An
    /// nsqd is changed only if this machine can reach it and it matches the registered nsqd. If it is connected to no member
    /// and has another host name, it may belong to another installation, so it is changed only if you name it.
    /// If an nsqd does not register with a new member within 30 seconds, its previous list is
    /// restored. The change is lost when the nsqd restarts, so also add the members to the nsqd's configuration.
    #[command(after_help = "\
By default, the command only adds members. The flags --replace, --drop and --members also drop addresses,
and require every member to be running. An address is dropped only after the nsqd has connected to all members
that it keeps, and is restored if one of those connections closes. Only --drop removes an address whose target is
uncertain: 0.0.0.0, a name with several addresses and, for an nsqd on another machine, a loopback address or a
name that does not resolve.

JSON fields: changes [{nsqd, added, dropped}] and skipped [{nsqd, reason}].
Exit status: 0 done (without --yes: changes shown); 1 an nsqd could not be changed; 3 no endpoint responds;
5 there is no such nsqd; 6 nothing was changed, because --drop names a member, or a member does not respond.")]
    Update(UpdateArgs),
}

#[derive(Debug, Args)]
struct UpdateArgs {
    /// Update only these nsqds, by broadcast address and TCP port
    #[arg(value_name = "ADDRESS:PORT", value_parser = parse_nsqd_address)]
    nsqds: Vec<String>,
    /// Make the changes; otherwise they are only shown
    #[arg(long)]
    yes: bool,
    /// Also drop lookupds that are not members and do not respond, such as removed members
    #[arg(long)]
    replace: bool,
    /// Also drop this lookupd, exactly as the nsqds have it, unless it is a member; may be repeated
    #[arg(long, value_name = "ADDRESS:PORT")]
    drop: Vec<String>,
    /// Give each nsqd this many members, evenly distributed [default: all]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..))]
    members: Option<u8>,
    #[command(flatten)]
    nsqd_tls_args: NsqdTlsArgs,
}

/// Runs the command.
pub(crate) async fn run(nsqds: NsqdsCommand) -> Result<(), CliError> {
    let client = Rc::new(nsqds.client_args.client()?);
    let output = nsqds.client_args.output;
    match nsqds.subcommand {
        None => {
            let response = client.listed_nsqds().await?;
            print_result(output, &response.json, &nsqd_table(response.body))
        }
        Some(NsqdsSubcommand::Check) => check::run(&client, &nsqds.client_args).await,
        Some(NsqdsSubcommand::Update(update)) => run_update(&client, output, update).await,
    }
}

fn nsqd_table(mut response: api::Nsqds) -> String {
    response
        .nsqds
        .sort_by_cached_key(|nsqd| nsqd.producer.sort_key());
    let mut rows = vec![["NSQD", "VERSION", "MEMBERS"].map(String::from)];
    rows.extend(response.nsqds.iter().map(|nsqd| {
        let members = join_or(&nsqd.members, ", ", "none at the moment");
        [
            nsqd.producer.address(),
            nsqd.producer.version.clone(),
            members,
        ]
    }));
    format_table(&rows)
}

/// An nsqd whose identity was verified.
#[derive(Clone)]
struct IdentifiedNsqd {
    name: String,
    client: NsqdClient,
    state: NsqdState,
}

impl IdentifiedNsqd {
    async fn responds(&self) -> bool {
        self.client.detached().lookupds().await.is_ok()
    }
}

/// An nsqd that cannot be changed.
#[derive(PartialEq, Eq, PartialOrd, Ord, Serialize)]
struct SkippedNsqd {
    nsqd: String,
    reason: String,
}

async fn run_update(
    client: &Rc<ClusterClient>,
    output: OutputFormat,
    update: UpdateArgs,
) -> Result<(), CliError> {
    let fleet = Fleet::new(client, &update.nsqd_tls_args)?;
    let may_drop = update.replace || update.members.is_some() || !update.drop.is_empty();
    let members = usable_members(client, may_drop).await?;
    let selection = select(
        client.all_nsqds().await?,
        Purpose::UpdateLookupds,
        &update.nsqds,
    )?;
    let selected = selection.to_visit;
    // A hidden nsqd may have stopped long ago. The update fails for it only if it was named.
    let is_optional = |nsqd: &&RegisteredNsqd| nsqd.hidden && update.nsqds.is_empty();
    let optional: BTreeSet<String> = selected
        .iter()
        .filter(is_optional)
        .map(|nsqd| nsqd.producer.address())
        .collect();
    let watched = selected.iter().filter(|nsqd| is_stop_visible(nsqd));
    let watched = BTreeSet::from_iter(watched.map(|nsqd| nsqd.producer.address()));
    let (verified, mut skipped) =
        verify_all(&fleet, selected, !update.nsqds.is_empty(), &members).await;
    let failed = skipped.iter().map(|skipped| &*skipped.nsqd);
    let stopped = find_stopped(
        client,
        failed.filter(|nsqd| watched.contains(*nsqd)).collect(),
    )
    .await;
    skipped.retain(|skipped| !stopped.contains(&skipped.nsqd));
    let options = PlanOptions {
        members_per_nsqd: update.members.map(usize::from),
        drop_unreachable: update.replace,
        addresses_to_drop: &update.drop,
    };
    let states: Vec<NsqdState> = verified.iter().map(|nsqd| nsqd.state.clone()).collect();
    let other_connections: Vec<String> = selection
        .unnamed
        .into_iter()
        .flat_map(|nsqd| nsqd.members)
        .collect();
    let planned = plan_changes(&members, &states, &other_connections, options);
    let mut changes: Vec<_> = verified.iter().zip(planned).collect();
    // The exit status of a refusal promises that nothing was changed.
    let permitted = check_drops(&states, &update.drop);
    changes.retain(|(_, change)| permitted.is_ok() && !change.is_empty());

    let shown = changes.iter().map(|(nsqd, change)| {
        json!({ "nsqd": nsqd.name, "added": change.added, "dropped": change.dropped })
    });
    let json_result = json!({ "changes": shown.collect::<Vec<_>>(), "skipped": skipped });
    let lines = changes
        .iter()
        .map(|(nsqd, change)| format_change(&nsqd.name, change, &members));
    print_result(output, &json_result, &lines.collect::<String>())?;
    permitted?;
    let problems = unfixable_problems(&verified, &skipped, options);
    problems
        .iter()
        .for_each(|problem| print_note(&escape(problem)));

    if update.yes {
        let applied = apply_changes(client, &changes, &members);
        LocalSet::new().run_until(applied).await?;
    }
    match (changes.is_empty(), update.yes) {
        (true, _) if members.is_empty() => {
            print_note("nothing was changed, because all members were skipped");
        }
        (true, _) if verified.is_empty() && skipped.is_empty() => print_note(NO_NSQDS_WARNING),
        (true, _) if problems.is_empty() => {
            print_note("every listed nsqd already has the required members");
        }
        (true, _) => {}
        (false, true) => print_note(
            "this change is lost when an nsqd restarts: change --lookupd-tcp-address in its configuration as well",
        ),
        (false, false) => print_note("nothing was changed: use --yes to apply the changes"),
    }
    let is_required = |skipped: &&SkippedNsqd| !optional.contains(&skipped.nsqd);
    let left_out = skipped.iter().filter(is_required).count();
    if update.yes && left_out > 0 {
        let reason = format!("{} left out", pluralize(left_out, "nsqd"));
        return Err(CliError::other(reason));
    }
    Ok(())
}

/// Whether an nsqd has stopped since its verification.
async fn has_stopped(client: &ClusterClient, nsqd: &IdentifiedNsqd) -> bool {
    !nsqd.state.connected.is_empty()
        && !nsqd.responds().await
        && !find_stopped(client, vec![&nsqd.name]).await.is_empty()
}

/// Refuses to drop the address of a member.
fn check_drops(nsqds: &[NsqdState], addresses: &[String]) -> Result<(), CliError> {
    for entry in nsqds.iter().flat_map(|nsqd| &nsqd.lookupds) {
        if let Some(member) = &entry.member
            && addresses.contains(&entry.address)
        {
            let reason = format!(
                "cannot drop {}, because it is the member {member}; nothing was changed",
                entry.address
            );
            return Err(CliError::new(FailureKind::Refused, reason));
        }
    }
    Ok(())
}

/// Verifies the nsqds concurrently. Both returned lists are sorted by name.
async fn verify_all(
    fleet: &Fleet<'_>,
    nsqds: Vec<RegisteredNsqd>,
    are_named: bool,
    members: &AssignableMembers,
) -> (Vec<IdentifiedNsqd>, Vec<SkippedNsqd>) {
    let classifier = LookupdClassifier::new(members.clone(), &[]).await;
    let verify = async |nsqd: RegisteredNsqd| {
        let skip = |reason: String| SkippedNsqd {
            nsqd: nsqd.producer.address(),
            reason,
        };
        let client = connect(fleet, &nsqd, are_named).await.map_err(skip)?;
        let lookupds = classifier.entries(&client, &nsqd.producer).await;
        let lookupds = lookupds.map_err(|error| skip(error.to_string()))?;
        Ok(IdentifiedNsqd {
            name: nsqd.producer.address(),
            client: client.detached(),
            state: NsqdState {
                connected: nsqd.members.into_iter().collect(),
                lookupds,
            },
        })
    };
    let mut verified = Vec::new();
    let mut skipped = Vec::new();
    for outcome in visit_each("asking nsqds", nsqds, verify).await {
        match outcome {
            Ok(nsqd) => verified.push(nsqd),
            Err(nsqd) => skipped.push(nsqd),
        }
    }
    verified.sort_by(|candidate, other| candidate.name.cmp(&other.name));
    skipped.sort();
    (verified, skipped)
}

/// Connects also to an nsqd without a session, because it needs the update most.
async fn connect(
    fleet: &Fleet<'_>,
    nsqd: &RegisteredNsqd,
    is_named: bool,
) -> Result<NsqdClient, String> {
    let connect = |expected| NsqdClient::connect(&nsqd.producer, expected, &fleet.tls);
    let expected = match (is_connected(nsqd), is_named) {
        (true, _) => ExpectedProcess::Registered,
        (false, true) => ExpectedProcess::Any,
        (false, false) => ExpectedProcess::SameHostname,
    };
    match connect(expected).await {
        // The command is printed only if it would work.
        Err(error @ NsqdError::MayBeForeign { .. })
            if connect(ExpectedProcess::Any).await.is_ok() =>
        {
            Err(format!(
                "{error}; if it is yours, run raftlookupd nsqds update --yes {}",
                shell_quote(&nsqd.producer.address())
            ))
        }
        connected => connected.map_err(|error| error.to_string()),
    }
}

/// Says which addresses stay although the user may expect them to be dropped, and how to drop them.
fn describe_kept_addresses(verified: &[IdentifiedNsqd], options: PlanOptions<'_>) -> Vec<String> {
    let mut lines = Vec::new();
    let mut unknown = BTreeSet::new();
    // A whole fleet can have the same nsqlookupd or load balancer, so such an address gets one line.
    let mut accepting: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for IdentifiedNsqd { name, state, .. } in verified {
        for entry in &state.lookupds {
            let address = entry.address.as_str();
            let reason = match options.reason_to_keep(entry, state) {
                None => continue,
                Some(KeepReason::AcceptsConnections) => {
                    accepting.entry(address).or_default().push(name);
                    continue;
                }
                Some(KeepReason::UnknownTarget) => {
                    "this machine cannot tell which lookupd the nsqd reaches at that address"
                }
                Some(KeepReason::MayLeadToMember) => {
                    "that address does not respond to this machine, but the nsqd may reach one of its members there"
                }
            };
            lines.push(format!("{name} keeps {address}: {reason}"));
            unknown.extend(entry.member.is_none().then_some(address));
        }
    }
    for address in unknown {
        let command = drop_command(address);
        lines.push(format!("if {address} is gone, remove it with {command}"));
    }
    for (address, names) in accepting {
        let verb = if names.len() == 1 { "keeps" } else { "keep" };
        let names = join_some(&names, names.len());
        lines.push(format!(
            "{names} {verb} {address}: no member announces that address, but it accepts connections"
        ));
        // `--drop` would also hide the nsqds from an nsqlookupd that is still in use.
        lines.push(format!(
            "if {address} belongs to a removed member, run this command again once that member has exited"
        ));
    }
    lines
}

/// The problems that changing the lists cannot fix.
fn unfixable_problems(
    verified: &[IdentifiedNsqd],
    skipped: &[SkippedNsqd],
    options: PlanOptions<'_>,
) -> Vec<String> {
    let mut problems = Vec::new();
    for SkippedNsqd { nsqd, reason } in skipped {
        problems.push(format!("skipping {nsqd}: {reason}"));
    }
    for IdentifiedNsqd { name, state, .. } in verified {
        let listed = state.lookupds.iter().flat_map(|entry| &entry.member);
        for member in listed.filter(|member| !state.connected.contains(*member)) {
            problems.push(format!(
                "{name} has {member} in its list, but is not connected to it"
            ));
        }
    }
    problems.extend(describe_kept_addresses(verified, options));
    let entries = || verified.iter().flat_map(|nsqd| &nsqd.state.lookupds);
    for address in options.addresses_to_drop {
        if !entries().any(|entry| entry.address == *address) {
            problems.push(format!(
                "no nsqd that has responded has {address} in its list"
            ));
        }
    }
    problems
}

/// Formats a change: `nsqd1:4150: + d (host4:4160) - host1:4160`.
fn format_change(nsqd: &str, change: &ListChange, members: &AssignableMembers) -> String {
    let added = change.added.iter().map(|name| {
        let address = members.get(name).map_or("", String::as_str);
        format!(" + {name} ({address})")
    });
    let dropped = change.dropped.iter().map(|address| format!(" - {address}"));
    let parts: String = added.chain(dropped).collect();
    format!("{}:{}\n", escape(nsqd), escape(&parts))
}

/// The members that nsqds can connect to. With `require_all`, an unusable member is an error, because addresses must
/// not be dropped unless all members are known.
async fn usable_members(
    client: &ClusterClient,
    require_all: bool,
) -> Result<AssignableMembers, CliError> {
    let started = Instant::now();
    let (response, status) = loop {
        let status = client.status().await?;
        let mut response = client.members().await?.body;
        response
            .members
            .retain(|member| member.role != Role::Announced);
        if are_running_members_reachable(&response.members, &status).await
            || started.elapsed() > MEMBER_ADDRESS_TIMEOUT
        {
            break (response, status);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    let mut usable = AssignableMembers::new();
    for member in &response.members {
        let reason = match assignable_address(member, &response, &status) {
            Ok(address) => {
                usable.insert(member.name.clone(), address.into());
                continue;
            }
            Err(reason) => reason,
        };
        let name = &member.name;
        if require_all {
            let reason = format!("{name} {reason}: nothing can be dropped until it does");
            return Err(CliError::new(FailureKind::Refused, reason));
        }
        print_note(&format!("skipping member {name}: it {reason}"));
    }
    Ok(usable)
}

/// Whether all running members accept connections at their recorded addresses. A member that is down is not waited for.
async fn are_running_members_reachable(
    members: &[api::Member],
    status: &api::ClusterStatus,
) -> bool {
    for member in members.iter().filter(|member| member.is_running(status)) {
        let address = member.tcp_address.as_deref().unwrap_or_default();
        let addresses = resolve_lookupd(address).await.unwrap_or_default();
        if try_addresses(&addresses, check_connect).await.is_err() {
            return false;
        }
    }
    true
}

/// Changes one nsqd after the other, until a change or a check fails.
async fn apply_changes(
    client: &Rc<ClusterClient>,
    changes: &[(&IdentifiedNsqd, ListChange)],
    members: &AssignableMembers,
) -> Result<(), CliError> {
    let mut checks = JoinSet::new();
    let mut failures = Vec::new();
    let mut has_checked_a_drop = false;
    for (nsqd, change) in changes {
        let started = Instant::now();
        if let Err(error) = apply_change(client, nsqd, change, members).await {
            if has_stopped(client, nsqd).await {
                continue;
            }
            failures.push(error);
            break;
        }
        let check = check_change(client.clone(), (*nsqd).clone(), change.clone());
        if has_checked_a_drop {
            checks.spawn_local(check);
            // Limits how many nsqds are changed before a check can fail.
            tokio::time::sleep(POLL_INTERVAL.saturating_sub(started.elapsed())).await;
        } else {
            // The nsqds usually have the same list, so a harmful change shows at the first of them.
            match check.await {
                Ok(CheckResult::Passed) => has_checked_a_drop = !change.dropped.is_empty(),
                Ok(CheckResult::NsqdStopped) => {}
                Err(error) => failures.push(error),
            }
        }
        while let Some(joined) = checks.try_join_next() {
            let checked = joined.unwrap_or_else(|error| Err(CliError::other(error.to_string())));
            failures.extend(checked.err());
        }
        if !failures.is_empty() {
            break;
        }
    }
    // Also after a failure, because each check may have to restore a list.
    failures.extend(checks.join_all().await.into_iter().filter_map(Result::err));
    if failures.is_empty() {
        Ok(())
    } else {
        Err(combine_failures(&failures))
    }
}

/// Changes the list of one nsqd. The nsqd must register with all new members before any address is dropped.
async fn apply_change(
    client: &ClusterClient,
    nsqd: &IdentifiedNsqd,
    change: &ListChange,
    members: &AssignableMembers,
) -> Result<(), CliError> {
    let to_error = |reason: String| CliError::other(reason).context(escape(&nsqd.name));
    let nsqd_client = nsqd.client.detached();
    let added = change.added.iter().filter_map(|name| members.get(name));
    let added = Vec::from_iter(added.cloned());
    let registered = wait_for_registration(client, nsqd, &change.added);
    add_lookupds(&nsqd_client, &added, registered).await.map_err(|error| {
        to_error(match error {
            AdditionError::NotSent(error) => error.to_string(),
            AdditionError::NotConnected(missing, withdrawal) => {
                let outcome = describe_restoration(withdrawal);
                let address = members.get(&missing).map_or("", String::as_str);
                format!("the nsqd did not register with {missing} in time, and {outcome}; check that it can reach {address}")
            }
        })
    })?;
    if !change.dropped.is_empty() {
        if let Err(missing) = wait_for_registration(client, nsqd, &change.kept).await {
            return Err(to_error(format!(
                "it is not connected to {missing}, so nothing was dropped"
            )));
        }
        let dropped = remove_lookupds(&nsqd_client, &change.dropped).await;
        dropped.map_err(|error| to_error(error.to_string()))?;
    }
    Ok(())
}

enum CheckResult {
    Passed,
    NsqdStopped,
}

/// Reports an nsqd as updated, or restores the dropped addresses if the nsqd turns out to need one of them.
async fn check_change(
    client: Rc<ClusterClient>,
    nsqd: IdentifiedNsqd,
    change: ListChange,
) -> Result<CheckResult, CliError> {
    if !change.dropped.is_empty()
        && let Some(lost) = find_lost_member(&client, &nsqd, &change).await
    {
        let restored = restore_lookupds(&nsqd.client.detached(), &change.dropped).await;
        // An nsqd that the drop has cut off is unlisted too, so only a closed port shows a stop.
        if matches!(restored, Err(NsqdError::Unreachable { .. }))
            && !find_stopped(&client, vec![&nsqd.name]).await.is_empty()
        {
            return Ok(CheckResult::NsqdStopped);
        }
        let outcome = describe_restoration(restored);
        let reason =
            format!("it needs one of the dropped addresses to reach {lost}, and {outcome}");
        return Err(CliError::other(reason).context(escape(&nsqd.name)));
    }
    print_note(&format!("updated {}", escape(&nsqd.name)));
    Ok(CheckResult::Passed)
}

/// Says whether an nsqd has got its earlier list again, as the end of a sentence about the nsqd.
fn describe_restoration(result: Result<(), NsqdError>) -> String {
    match result {
        Ok(()) => "its previous list was restored".into(),
        Err(error) => format!("its previous list could not be restored: {error}"),
    }
}

/// Waits until an nsqd is connected to these members. If it gives up, it returns a member that is still missing.
async fn wait_for_registration(
    client: &ClusterClient,
    nsqd: &IdentifiedNsqd,
    members: &[String],
) -> Result<(), String> {
    let (started, mut interval) = (Instant::now(), MIN_POLL_INTERVAL);
    loop {
        let connected = connected_members(client, nsqd).await;
        let Some(missing) = members.iter().find(|member| !connected.contains(member)) else {
            return Ok(());
        };
        // An nsqd that has lost all its sessions, and no longer responds, has probably stopped.
        let is_gone =
            connected.is_empty() && !nsqd.state.connected.is_empty() && !nsqd.responds().await;
        if is_gone || started.elapsed() > REGISTRATION_TIMEOUT {
            return Err(missing.clone());
        }
        tokio::time::sleep(interval).await;
        interval = POLL_INTERVAL.min(interval * 2);
    }
}

/// Waits until an nsqd has left the members that were dropped. Returns a member that it should have kept, but has
/// lost: the nsqd's resolver may disagree with this machine's.
async fn find_lost_member(
    client: &ClusterClient,
    nsqd: &IdentifiedNsqd,
    change: &ListChange,
) -> Option<String> {
    let entries = nsqd.state.lookupds.iter();
    let dropped: Vec<&String> = entries
        .filter(|entry| change.dropped.contains(&entry.address))
        .filter_map(|entry| entry.member.as_ref())
        .collect();
    let started = Instant::now();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let connected = connected_members(client, nsqd).await;
        let lost = change.kept.iter().find(|kept| !connected.contains(kept));
        // A dropped entry without a known member gives no sign of when the nsqd has closed its connection.
        let has_left = dropped.len() == change.dropped.len()
            && !dropped.iter().any(|member| connected.contains(member));
        if lost.is_some() || has_left || started.elapsed() > DISCONNECT_TIMEOUT {
            return lost.cloned();
        }
    }
}

/// The members that an nsqd is connected to; none if no quorum confirms them.
async fn connected_members(client: &ClusterClient, nsqd: &IdentifiedNsqd) -> Vec<String> {
    let found = client.nsqd(&nsqd.name).await.ok().flatten();
    found.map_or(Vec::new(), |candidate| candidate.members)
}
