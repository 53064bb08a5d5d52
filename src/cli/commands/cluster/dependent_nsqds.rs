//! Finds the nsqds that depend on one member, before and after that member is removed.
//!
//! The cluster forgets such an nsqd together with its member, so nobody adopts it, and no later command can name it.

use super::stops_responding;
use crate::api::RegisteredNsqd;
use crate::cli::client::ClusterClient;
use crate::cli::fleet::lookupds::shares_tcp_address;
use crate::cli::output::{join_some, print_note};
use crate::error::{CliError, FailureKind};
use crate::text::escape::escape;

/// Whether the nsqd is connected only to this member, or is about to reconnect only there.
fn depends_on(nsqd: &RegisteredNsqd, member: &str) -> bool {
    nsqd.members == [member] || nsqd.members.is_empty() && nsqd.absent_members == [member]
}

/// Refuses to take away a running member while it is the only one of an nsqd.
pub(super) async fn check_no_nsqd_depends_on(
    client: &ClusterClient,
    member: &str,
) -> Result<(), CliError> {
    let members = match client.members().await {
        Ok(members) => members.body,
        // A token for membership changes need not allow reading. The removal then says that it could not check.
        Err(error) if error.kind == FailureKind::AccessDenied => return Ok(()),
        Err(error) => return Err(error),
    };
    // The leader refuses an unknown member. Each nsqd behind a load balancer has one member, and finds the next by itself.
    let found = members.find(member).ok().flatten();
    let Some(member) = found.filter(|found| !shares_tcp_address(found, &members)) else {
        return Ok(());
    };
    let name = &member.name;
    let problem = match client.all_nsqds().await {
        Ok(mut nsqds) => {
            nsqds.retain(|nsqd| depends_on(nsqd, name));
            if nsqds.is_empty() {
                return Ok(());
            }
            let addresses = nsqds
                .iter()
                .map(|nsqd| escape(&nsqd.producer.address()).to_string());
            format!(
                "it is the only member of {}",
                join_some(addresses, nsqds.len())
            )
        }
        Err(error) => {
            format!("it may be the only member of an nsqd, and the nsqds cannot be listed: {error}")
        }
    };
    if stops_responding(client, member.id).await? {
        return Ok(());
    }
    // `--force` is not offered, because it also skips the leader's check of the quorum, which has not run yet.
    let first_step = match members.members.len() {
        1 => "First add another member with raftlookupd cluster add. ",
        _ => "",
    };
    let reason = format!(
        "{name} stays, because {problem}\n{first_step}Give each nsqd a --lookupd-tcp-address for each member. To do so \
         until it restarts, run raftlookupd nsqds update --yes.\n\
         If the nsqds use a load balancer, make its name the --broadcast-address of every member instead."
    );
    Err(CliError::new(FailureKind::Refused, reason))
}

/// Reports the nsqds whose configuration may have only this member, which has been removed.
pub(super) fn report_unlisted_nsqds(
    before: &Result<Vec<RegisteredNsqd>, CliError>,
    member: &str,
    has_balancer: bool,
) {
    if let Err(error) = before {
        print_note(&format!(
            "cannot tell whether an nsqd was connected only to {member}: {error}"
        ));
    }
    for nsqd in before.iter().flatten() {
        let problem = if depends_on(nsqd, member) {
            format!("was connected only to {member}, and is no longer listed")
        } else if nsqd.adopted_from == [member] && !has_balancer {
            format!(
                "got its member late in the outage of {member}, so it may be configured with only {member}"
            )
        } else {
            continue;
        };
        print_note(&format!(
            "the nsqd {} {problem}: give that nsqd another --lookupd-tcp-address",
            escape(&nsqd.producer.address())
        ));
    }
}
