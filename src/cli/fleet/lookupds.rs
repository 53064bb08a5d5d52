//! Reads an nsqd's list of lookupds, and finds out where its entries lead.

mod target;

use std::collections::BTreeMap;
use std::net::SocketAddr;

use crate::api::Producer;
use crate::cli::output::shell_quote;
use crate::http_client::dial::{RESOLVE_TIMEOUT, ResolveError, resolve};
use crate::net::address::split_host_port;
use crate::nsqd::client::{NsqdClient, NsqdError, check_connect};
use target::{EntryTarget, MemberAddresses, entry_target};

/// The members that can be assigned to nsqds: each member's name, and its `host:port` for nsqds.
pub(crate) type AssignableMembers = BTreeMap<String, String>;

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
    /// Resolves the addresses of the members, since nsqds can have other names for them.
    pub(crate) async fn new(members: AssignableMembers) -> LookupdClassifier {
        let mut addresses = MemberAddresses::new();
        for (name, address) in &members {
            let resolved = resolve_lookupd(address).await.unwrap_or_default();
            addresses.insert(name.clone(), resolved);
        }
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
