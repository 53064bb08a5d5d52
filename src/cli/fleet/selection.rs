//! Selects the nsqds that a command visits, and finds those that share their address with another nsqd. PURE.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use crate::api::RegisteredNsqd;
use crate::error::{CliError, FailureKind};

/// What a command does on the nsqds. That decides about the *hidden* ones, which lookups no longer list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// A hidden nsqd has probably stopped, and would fail every change for as long as its record lasts.
    Change,
    /// A hidden nsqd may hold messages, so no sum is complete without it.
    Count,
    /// An nsqd that is hidden because its members are down needs new members most.
    UpdateLookupds,
}

/// The registered nsqds, divided by what a command does about them.
#[derive(Debug, Default)]
pub(crate) struct Selection {
    pub(crate) to_visit: Vec<RegisteredNsqd>,
    /// The hidden nsqds that are left out.
    pub(crate) hidden: Vec<RegisteredNsqd>,
    /// The nsqds that are left out because the user has named others.
    pub(crate) unnamed: Vec<RegisteredNsqd>,
}

/// Selects among all registered nsqds. `names` has broadcast addresses with a TCP or HTTP port, and is empty for all.
pub(crate) fn select(
    all: Vec<RegisteredNsqd>,
    purpose: Purpose,
    names: &[String],
) -> Result<Selection, CliError> {
    let mut selection = Selection::default();
    for nsqd in all {
        let is_included = match purpose {
            Purpose::Change => !nsqd.hidden,
            Purpose::Count => true,
            Purpose::UpdateLookupds => !nsqd.hidden || is_stranded(&nsqd),
        };
        if !is_included {
            selection.hidden.push(nsqd);
        } else if names.is_empty() || names.iter().any(|name| has_name(&nsqd, name)) {
            selection.to_visit.push(nsqd);
        } else {
            selection.unnamed.push(nsqd);
        }
    }
    let is_found = |name: &&String| selection.to_visit.iter().any(|nsqd| has_name(nsqd, name));
    if let Some(unknown) = names.iter().find(|name| !is_found(name)) {
        let reason = format!("no nsqd {unknown} is registered; see raftlookupd nsqds");
        return Err(CliError::new(FailureKind::NotFound, reason));
    }
    Ok(selection)
}

fn has_name(RegisteredNsqd { producer, .. }: &RegisteredNsqd, name: &str) -> bool {
    [producer.tcp_port, producer.http_port]
        .iter()
        .any(|port| format!("{}:{port}", producer.broadcast_address) == name)
}

/// Whether lookups omit an nsqd because none of its members is left. It may be running, with messages that no consumer
/// finds.
pub(crate) fn is_stranded(nsqd: &RegisteredNsqd) -> bool {
    nsqd.hidden && nsqd.members.is_empty()
}

/// Whether any member has a session of the nsqd. A restored copy of a cluster lists the nsqds of the original for a while.
pub(super) fn is_connected(nsqd: &RegisteredNsqd) -> bool {
    !nsqd.members.is_empty() || !nsqd.connections.is_empty()
}

/// Whether the sessions with this address look like those of several nsqds. One nsqd can look the same, if it reaches a
/// member by two names, or different members from different addresses.
pub(super) fn may_share_address(nsqd: &RegisteredNsqd) -> bool {
    nsqd.connections.len() > 1 || source_ips(&nsqd.remote_addresses).len() > 1
}

/// Whether the sessions cannot all belong to the nsqd that responds at the address, which has this many lookupds.
pub(super) fn shares_address(nsqd: &RegisteredNsqd, lookupds: usize) -> bool {
    // The list may have entries that lead nowhere, so it cannot account for sessions from two machines.
    let sources = source_ips(&nsqd.connections);
    let ipv4_count = sources.iter().filter(|ip| ip.is_ipv4()).count();
    if ipv4_count > 1 || sources.len() - ipv4_count > 1 {
        return true;
    }
    // An nsqd has one session for each of its lookupds.
    let surplus_here = nsqd.connections.len().saturating_sub(1);
    let absent = if surplus_here > 0 {
        nsqd.absent_members.len()
    } else {
        0
    };
    nsqd.members.len().max(1) + surplus_here + absent > lookupds
}

fn source_ips(addresses: &[String]) -> BTreeSet<IpAddr> {
    addresses
        .iter()
        .filter_map(|address| Some(address.parse::<SocketAddr>().ok()?.ip()))
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn nsqd(fields: serde_json::Value) -> RegisteredNsqd {
        let mut nsqd = json!({"broadcast_address": "h", "tcp_port": 1, "http_port": 2, "members": ["a"], "connections": []});
        nsqd.as_object_mut()
            .unwrap()
            .extend(fields.as_object().unwrap().clone());
        serde_json::from_value(nsqd).unwrap()
    }

    #[test]
    fn the_purpose_decides_about_hidden_nsqds() {
        for (purpose, expected) in [
            (Purpose::Change, "listed"),
            (Purpose::Count, "listed silent stranded"),
            (Purpose::UpdateLookupds, "listed stranded"),
        ] {
            let all = vec![
                nsqd(json!({"broadcast_address": "listed"})),
                nsqd(json!({"broadcast_address": "silent", "hidden": true})),
                nsqd(json!({"broadcast_address": "stranded", "hidden": true, "members": []})),
            ];
            let selection = select(all, purpose, &[]).unwrap();
            let hosts: Vec<&str> = selection
                .to_visit
                .iter()
                .map(|nsqd| &*nsqd.producer.broadcast_address)
                .collect();
            assert_eq!(hosts.join(" "), expected);
            assert_eq!(hosts.len() + selection.hidden.len(), 3);
        }
    }

    #[test]
    fn an_address_is_shared_if_one_nsqd_cannot_have_all_its_sessions() {
        let addresses = |text: &str| {
            json!(
                text.split(' ')
                    .map(|host| format!("{host}:1"))
                    .collect::<Vec<_>>()
            )
        };
        for (here, everywhere, absent, lookupds, expected) in [
            ("10.0.0.1", "10.0.0.1 10.0.0.1", 0, 0, false),
            // One nsqd, which reaches the member on its own machine over loopback.
            ("127.0.0.1", "127.0.0.1 10.0.0.1", 1, 2, false),
            // One nsqd, with two names for one member.
            ("10.0.0.1 10.0.0.1", "10.0.0.1 10.0.0.1", 0, 3, false),
            ("127.0.0.1 [::1]", "127.0.0.1", 0, 2, false),
            ("10.0.0.1 10.0.0.2", "10.0.0.1", 0, 5, true),
            // Two nsqds behind one NAT, also while a member is down.
            ("10.0.0.1 10.0.0.1", "10.0.0.1 10.0.0.1", 0, 2, true),
            ("10.0.0.1 10.0.0.1", "10.0.0.1 10.0.0.1", 1, 3, true),
            // Two nsqds at different members.
            ("10.0.0.1", "10.0.0.1 10.0.0.2", 0, 1, true),
        ] {
            let members = vec!["m"; everywhere.split(' ').count()];
            let nsqd = nsqd(
                json!({"connections": addresses(here), "remote_addresses": addresses(everywhere), "members": members, "absent_members": vec!["m"; absent]}),
            );
            assert_eq!(
                may_share_address(&nsqd) && shares_address(&nsqd, lookupds),
                expected,
                "{nsqd:?}"
            );
        }
    }
}
