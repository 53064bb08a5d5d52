//! Decides whether an address belongs to one nsqd or to several, for all commands. PURE.
//!
//! A source address means something only at the member that has seen it. Loopback and a container's bridge are different on
//! every machine, and one nsqd has several addresses, so the sources that different members see are never compared.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use crate::api::RegisteredNsqd;
use crate::net::address::is_loopback;

impl RegisteredNsqd {
    /// Adds the connections that another endpoint has of this nsqd. Two endpoints can lead to the same member.
    pub(crate) fn add_connections(&mut self, connections: &[String]) {
        if self
            .connections_by_member()
            .all(|known| known != connections)
        {
            self.other_connections.push(connections.to_vec());
        }
    }

    fn connections_by_member(&self) -> impl Iterator<Item = &Vec<String>> {
        std::iter::once(&self.connections).chain(&self.other_connections)
    }

    /// How many sessions the members that were asked have reported.
    pub(crate) fn count_reported_sessions(&self) -> usize {
        self.connections_by_member().map(Vec::len).sum()
    }

    /// How many sessions there are beyond the first at each member that was asked.
    pub(crate) fn count_surplus_sessions(&self) -> usize {
        let counts = self.connections_by_member().map(Vec::len);
        counts.map(|count| count.saturating_sub(1)).sum()
    }

    /// Whether the nsqd may have moved from a member that has just stopped, which the registry takes seconds to show. That
    /// explains neither two sessions at one member, nor sessions that their members have reported themselves.
    pub(super) fn may_have_moved(&self) -> bool {
        self.count_surplus_sessions() == 0 && self.count_reported_sessions() < self.members.len()
    }

    /// How many lookupds one nsqd needs in order to have all sessions with this address.
    pub(crate) fn count_sessions(&self) -> usize {
        // A member that cannot commit does not learn that the nsqd has left another member.
        let members = if self.pending { 1 } else { self.members.len() };
        match self.count_surplus_sessions() {
            0 => members,
            // The entry for a member that is down explains no second session at another member.
            surplus => members.max(1) + surplus + self.absent_members.len(),
        }
    }
}

/// Whether the sessions cannot all belong to the nsqd that responds at the address. `lookupds` is the list of that nsqd, if
/// it is known.
pub(super) fn is_address_shared(nsqd: &RegisteredNsqd, lookupds: Option<&[String]>) -> bool {
    // An nsqd has one session for each of its lookupds, and skips an entry that is repeated.
    let max_sessions = lookupds.map_or(usize::MAX, |list| BTreeSet::from_iter(list).len());
    // The list may have entries that lead nowhere, so it cannot account for sessions from two machines.
    let has_two_machines = |connections: &Vec<String>| are_from_two_machines(connections);
    nsqd.count_sessions() > max_sessions.max(1)
        || nsqd.connections_by_member().any(has_two_machines)
}

/// One machine can reach a member over loopback, IPv4 and IPv6.
fn are_from_two_machines(connections: &[String]) -> bool {
    let sources: BTreeSet<IpAddr> = connections
        .iter()
        .filter_map(|source| Some(source.parse::<SocketAddr>().ok()?.ip().to_canonical()))
        .filter(|ip| !is_loopback(*ip))
        .collect();
    let ipv4_count = sources.iter().filter(|ip| ip.is_ipv4()).count();
    ipv4_count > 1 || sources.len() - ipv4_count > 1
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses the sources that each member sees, between commas. A member is `down`, or was not `asked`.
    fn nsqd(members: &str) -> RegisteredNsqd {
        let mut nsqd = RegisteredNsqd::default();
        let mut ports = 1..;
        for (position, member) in members.split(", ").enumerate() {
            if member == "down" {
                nsqd.absent_members.push(position.to_string());
                continue;
            }
            nsqd.members.push(position.to_string());
            let sources = member.split(' ').filter(|source| *source != "unasked");
            let connections = sources
                .zip(&mut ports)
                .map(|(ip, port)| format!("{ip}:{port}"));
            let connections = Vec::from_iter(connections);
            if position == 0 {
                nsqd.connections.clone_from(&connections);
            }
            // Each member is asked twice, as through a balancer.
            nsqd.add_connections(&connections);
            nsqd.add_connections(&connections);
        }
        nsqd
    }

    fn is_shared(nsqd: &RegisteredNsqd, lookupds: Option<usize>) -> bool {
        let list = lookupds.map(|count| Vec::from_iter((0..count).map(|n| format!("h{n}:4160"))));
        is_address_shared(nsqd, list.as_deref())
    }

    #[test]
    fn one_nsqd_may_come_from_several_addresses() {
        for (members, lookupds) in [
            ("10.0.0.1, 10.0.0.1, 10.0.0.1", 3),
            // It runs on the machine of the first member, directly or in a container.
            ("127.0.0.1, 10.0.0.1, 10.0.0.1", 3),
            ("172.17.0.1, 10.0.0.1, down", 3),
            // It has two names for one member.
            ("127.0.0.1 10.0.0.1, 10.0.0.1, unasked", 4),
            ("10.0.0.1, 10.0.0.1 [fd00::1], down", 4),
            ("10.0.0.1 [::ffff:10.0.0.1] [::1]", 3),
            // A balancer has moved it away from a member that is down.
            ("10.0.0.9, down", 1),
        ] {
            assert!(!is_shared(&nsqd(members), Some(lookupds)), "{members}");
            assert!(!is_shared(&nsqd(members), None), "{members}");
        }
    }

    #[test]
    fn an_address_is_shared_if_one_nsqd_cannot_have_all_its_sessions() {
        for (members, lookupds) in [
            // One member sees two machines.
            ("10.0.0.1 10.0.0.2", Some(5)),
            ("10.0.0.1, [fd00::1] [fd00::2]", None),
            // A balancer has sent two nsqds to different members.
            ("10.0.0.9, 10.0.0.9", Some(1)),
            ("10.0.0.9, unasked", Some(1)),
            // Two nsqds are behind one NAT, and the second has only one member, or a member is down.
            ("10.0.0.1, 10.0.0.1, 10.0.0.1 10.0.0.1", Some(3)),
            ("10.0.0.1 10.0.0.1, unasked, down", Some(3)),
            // One of the two runs on the member's machine.
            ("127.0.0.1 10.0.0.2, unasked, unasked", Some(3)),
        ] {
            assert!(is_shared(&nsqd(members), lookupds), "{members}");
        }
        let repeated = ["h:4160", "h:4160"].map(String::from);
        assert!(is_address_shared(
            &nsqd("10.0.0.9, 10.0.0.9"),
            Some(&repeated)
        ));
    }

    #[test]
    fn a_registry_that_is_out_of_date_does_not_make_two_of_one_nsqd() {
        let mut moved = nsqd("10.0.0.9, unasked");
        moved.pending = true;
        assert!(!is_shared(&moved, Some(1)));
    }

    #[test]
    fn only_a_session_that_its_member_has_not_reported_may_have_ended() {
        assert!(nsqd("10.0.0.9, unasked").may_have_moved());
        assert!(!nsqd("10.0.0.9, 10.0.0.9").may_have_moved());
        assert!(!nsqd("10.0.0.1 10.0.0.2, unasked, unasked").may_have_moved());
    }
}
