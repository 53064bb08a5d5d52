//! Reads an nsqd's list of lookupds, and finds out where its entries lead.

mod target;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use futures_util::future::join_all;

use crate::api::{ClusterStatus, Member, Members, Producer};
use crate::cli::output::shell_quote;
use crate::http_client::dial::{RESOLVE_TIMEOUT, ResolveError, resolve};
use crate::net::address::{is_shared_address, split_host_port};
use crate::nsqd::client::lookupds::LookupdRequests;
use crate::nsqd::client::{NsqdClient, NsqdError, check_connect};
use target::{EntryTarget, MemberAddresses, entry_target};

/// The members that can be assigned to nsqds: each member's name, and its `host:port` for nsqds.
pub(crate) type AssignableMembers = BTreeMap<String, String>;

/// Returns the address at which a member can be assigned to nsqds, or what keeps it from that.
pub(crate) fn assignable_address<'a>(
    member: &'a Member,
    all: &Members,
    status: &ClusterStatus,
) -> Result<&'a str, &'static str> {
    match (member.is_running(status), &member.tcp_address) {
        // Without a quorum, the list of members may be outdated.
        _ if all.leader.is_none() => Err("does not belong to a quorum"),
        (true, Some(_)) if shares_tcp_address(member, all) => {
            Err("does not announce a --broadcast-address of its own")
        }
        (true, Some(address)) => Ok(address),
        (false, _) => Err("does not respond"),
        (true, None) => Err("has not reported its address for nsqds"),
    }
}

/// Whether another member announces the same address, as all do behind a load balancer.
pub(crate) fn shares_tcp_address(member: &Member, all: &Members) -> bool {
    let all = all.members.iter().map(|it| (&it.name, &it.tcp_address));
    is_shared_address(&member.name, member.tcp_address.as_ref(), all)
}

/// Whether members announce a load balancer. Each nsqd then has one member, and finds another by itself.
pub(crate) fn has_balancer(all: &Members) -> bool {
    all.members
        .iter()
        .any(|member| shares_tcp_address(member, all))
}

/// Whether an nsqd neither is connected to a member, nor has it among its lookupds.
pub(crate) fn lacks_member(
    member: &str,
    connected: &BTreeSet<String>,
    lookupds: &[LookupdEntry],
) -> bool {
    let mut listed = lookupds.iter().flat_map(|entry| &entry.member);
    !connected.contains(member) && !listed.any(|name| name == member)
}

/// A lookupd in the list of an nsqd.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct LookupdEntry {
    pub(crate) address: String,
    /// The member at this address, if it is known.
    pub(crate) member: Option<String>,
    /// Whether nothing responds at this address.
    pub(crate) is_unreachable: bool,
    /// Whether the address may resolve differently for the nsqd than for this command. Such an entry is dropped only
    /// if the user names it.
    pub(crate) is_uncertain: bool,
    /// Whether its name has no address on this machine, or the resolver does not respond.
    pub(crate) is_unresolved: bool,
}

/// Tells the members from the other entries of a list.
pub(crate) struct LookupdClassifier {
    members: AssignableMembers,
    addresses: MemberAddresses,
}

impl LookupdClassifier {
    /// Resolves the addresses of the members, since nsqds can have other names for them. `other_ports` has the `host:port`
    /// at which members serve HTTP or their peers.
    pub(crate) async fn new(members: AssignableMembers, other_ports: &[&str]) -> LookupdClassifier {
        let mut addresses = MemberAddresses::default();
        for (name, address) in &members {
            let resolved = resolve_lookupd(address).await.unwrap_or_default();
            addresses.for_nsqds.insert(name.clone(), resolved);
        }
        let resolved = join_all(other_ports.iter().copied().map(resolve_lookupd)).await;
        addresses.other_ports = resolved.into_iter().flatten().flatten().collect();
        LookupdClassifier { members, addresses }
    }

    pub(crate) async fn entries(
        &self,
        client: &NsqdClient,
        nsqd: &Producer,
    ) -> Result<Vec<LookupdEntry>, NsqdError> {
        Ok(self
            .classify(client.lookupds().await?, client.is_local(nsqd))
            .await)
    }

    /// `is_local` says whether the nsqd with this list runs on this machine.
    pub(crate) async fn classify(
        &self,
        addresses: Vec<String>,
        is_local: bool,
    ) -> Vec<LookupdEntry> {
        let mut entries = Vec::new();
        for address in addresses {
            let resolved = resolve_lookupd(&address).await;
            let has_host = split_host_port(&address)
                .is_ok_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok());
            let is_unresolved = has_host && resolved.as_ref().is_none_or(Vec::is_empty);
            let target = match resolved {
                Some(resolved) => entry_target(&resolved, &self.addresses, is_local),
                None => EntryTarget::Uncertain,
            };
            entries.push(classify_entry(address, target, is_unresolved, &self.members).await);
        }
        entries
    }
}

/// Resolves `host:port`. The list is empty if the name has no address. Returns `None` if the resolver does not respond,
/// or for forms that only Go understands, such as `:4160`.
pub(crate) async fn resolve_lookupd(address: &str) -> Option<Vec<SocketAddr>> {
    let (host, port) = split_host_port(address).ok()?;
    if host.is_empty() {
        return None;
    }
    match resolve(host, port.parse().ok()?, RESOLVE_TIMEOUT).await {
        Ok(addresses) => Some(addresses),
        Err(ResolveError::Failed(_)) => Some(Vec::new()),
        Err(ResolveError::Timeout(_)) => None,
    }
}

async fn classify_entry(
    address: String,
    target: EntryTarget,
    is_unresolved: bool,
    members: &AssignableMembers,
) -> LookupdEntry {
    let is_unreachable = match target {
        EntryTarget::Foreign(foreign) => check_connect(foreign).await.is_err(),
        EntryTarget::Unresolved => true,
        EntryTarget::Member(_) | EntryTarget::Uncertain => false,
    };
    let announced_by = members.iter().find(|(_, own)| **own == address);
    let (member, is_uncertain) = match (target, announced_by) {
        (EntryTarget::Member(name), _) => (Some(name), false),
        // The member must not be added a second time, however its address resolves here.
        (_, Some((name, _))) => (Some(name.clone()), true),
        (target, None) => (None, target == EntryTarget::Uncertain),
    };
    LookupdEntry {
        address,
        member,
        is_unreachable,
        is_uncertain,
        is_unresolved,
    }
}

/// The command that removes a lookupd from all nsqds, whether or not this machine can tell where it leads.
pub(crate) fn drop_command(address: &str) -> String {
    format!(
        "raftlookupd nsqds update --drop={} --yes",
        shell_quote(address)
    )
}
