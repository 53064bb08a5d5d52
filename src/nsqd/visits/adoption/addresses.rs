//! Decides which addresses a member offers an nsqd, and whether an nsqd's list names a member. PURE.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use raftlookupd_raft::MemberStatus;

use crate::net::address::{
    is_loopback, is_loopback_host, is_shared_address, join_host_port, split_host_port,
};

/// A member's announced V1 address, and that port at the host of its peer address. The first is by default a host name, which
/// the nsqds may not know.
fn v1_addresses(member: &MemberStatus) -> Vec<String> {
    let announced = member.tcp_address.as_deref().unwrap_or_default();
    let (Ok((_, port)), Ok((host, _))) = (
        split_host_port(announced),
        split_host_port(&member.peer_address),
    ) else {
        return Vec::new();
    };
    let mut addresses = vec![announced.into(), join_host_port(host, port)];
    addresses.dedup();
    addresses
}

/// Whether another member announces the same V1 address, which then belongs to a load balancer.
pub(super) fn is_behind_balancer(member: &MemberStatus, members: &[MemberStatus]) -> bool {
    let all = members.iter().map(|it| (&it.name, &it.tcp_address));
    is_shared_address(&member.name, member.tcp_address.as_ref(), all)
}

/// The addresses by which an nsqd's list can name a member. If this process has not met the member, it assumes only its own
/// port there. Any other port of that machine may belong to a tunnel, or to another installation.
pub(super) fn possible_addresses(member: &MemberStatus, own_port: Option<u16>) -> Vec<String> {
    match (&member.tcp_address, split_host_port(&member.peer_address)) {
        (None, Ok((host, _))) => Vec::from_iter(own_port.map(|port| join_host_port(host, port))),
        _ => v1_addresses(member),
    }
}

/// Translates the source address that another member has seen. Loopback stands for that member's machine, and never for this
/// one, unless the two are the same. Without that machine's address, only `--repair-allow` leads to the nsqd.
pub(super) fn translate_source(source: IpAddr, members_machine: Option<IpAddr>) -> IpAddr {
    match members_machine {
        _ if !is_loopback(source) => source,
        Some(ip) if is_loopback(ip) => source,
        Some(ip) => ip,
        None => Ipv4Addr::UNSPECIFIED.into(),
    }
}

/// Whether two addresses are equal, apart from a search domain. The name of a dead member may no longer resolve, and
/// Kubernetes has several spellings of a pod's name.
pub(super) fn is_same_name(one: &str, other: &str) -> bool {
    let (Ok((one, one_port)), Ok((other, other_port))) =
        (split_host_port(one), split_host_port(other))
    else {
        return false;
    };
    // A name without a dot is too common.
    let extends = |long: &str, short: &str| {
        short.contains('.')
            && short.parse::<IpAddr>().is_err()
            && long
                .strip_prefix(short)
                .is_some_and(|domain| domain.starts_with('.'))
    };
    one_port == other_port && (one == other || extends(one, other) || extends(other, one))
}

/// The addresses that a member adds, one at a time, for an nsqd that it has reached at `nsqd_ip`.
pub(super) fn offered_addresses(member: &MemberStatus, nsqd_ip: IpAddr) -> Vec<String> {
    let mut addresses = v1_addresses(member);
    // On another machine, loopback would lead to whichever lookupd runs there.
    addresses.retain(|address| {
        is_loopback(nsqd_ip)
            || split_host_port(address).is_ok_and(|(host, _)| !is_loopback_host(host))
    });
    // A name outlasts the IP address of a pod, in case the address is never withdrawn.
    addresses.sort_by_key(|address| address.parse::<SocketAddr>().is_ok());
    addresses
}

/// Whether an entry of an nsqd's list leads to one of a member's addresses. Loopback in the entry
/// means the nsqd's machine.
pub(super) fn leads_to(entry: &[SocketAddr], member: &[SocketAddr], nsqd_ip: IpAddr) -> bool {
    entry.iter().any(|address| {
        let ip = Some(address.ip()).filter(|ip| !is_loopback(*ip));
        member.contains(&SocketAddr::new(ip.unwrap_or(nsqd_ip), address.port()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(name: &str, tcp_address: &str, peer_address: &str) -> MemberStatus {
        MemberStatus {
            name: name.into(),
            tcp_address: Some(tcp_address.into()),
            peer_address: peer_address.into(),
            ..MemberStatus::default()
        }
    }

    #[test]
    fn a_member_offers_names_first_and_loopback_only_to_an_nsqd_on_its_machine() {
        for (announced, peer, nsqd, expected) in [
            ("a:4160", "a:4162", "10.0.0.7", "a:4160"),
            (
                "a:5160",
                "10.0.0.1:4162",
                "10.0.0.7",
                "a:5160 10.0.0.1:5160",
            ),
            (
                "localhost:4160",
                "[fd00::1]:4162",
                "10.0.0.7",
                "[fd00::1]:4160",
            ),
            (
                "10.0.0.1:4160",
                "a:4162",
                "10.0.0.7",
                "a:4160 10.0.0.1:4160",
            ),
            ("127.0.0.1:4260", "127.0.0.1:4262", "10.0.0.7", ""),
            (
                "127.0.0.1:4260",
                "127.0.0.1:4262",
                "127.0.0.1",
                "127.0.0.1:4260",
            ),
        ] {
            let offered = offered_addresses(&member("a", announced, peer), nsqd.parse().unwrap());
            assert_eq!(offered.join(" "), expected);
        }
    }

    #[test]
    fn only_a_member_that_was_never_met_is_assumed_to_have_this_members_port() {
        let mut other = member("a", "a:5160", "10.0.0.1:4162");
        assert_eq!(
            possible_addresses(&other, Some(4160)),
            ["a:5160", "10.0.0.1:5160"]
        );
        other.tcp_address = None;
        assert_eq!(possible_addresses(&other, Some(4160)), ["10.0.0.1:4160"]);
    }

    #[test]
    fn only_an_address_that_differently_named_members_announce_is_a_balancer() {
        let members = [("a", "lb:1"), ("b", "lb:1"), ("c", "c:1"), ("c", "c:1")];
        let members = members.map(|(name, address)| member(name, address, "peer:2"));
        let found = members
            .each_ref()
            .map(|it| is_behind_balancer(it, &members));
        assert_eq!(found, [true, true, false, false]);
    }

    #[test]
    fn a_client_of_another_member_leads_only_to_its_own_machine() {
        for (source, machine, expected) in [
            ("10.0.0.7", "10.0.0.1", "10.0.0.7"),
            ("127.0.0.1", "10.0.0.1", "10.0.0.1"),
            ("::1", "127.0.0.1", "::1"),
            ("127.0.0.1", "", "0.0.0.0"),
        ] {
            let found = translate_source(source.parse().unwrap(), machine.parse().ok());
            assert_eq!(found.to_string(), expected);
        }
    }

    #[test]
    fn names_may_differ_only_by_a_search_domain() {
        for (one, other, expected) in [
            ("a:4160", "a:4160", true),
            ("pod-0.lookup:4160", "pod-0.lookup.nsq.svc:4160", true),
            (
                "pod-0.lookup.nsq.svc.cluster.local:4160",
                "pod-0.lookup.nsq.svc:4160",
                true,
            ),
            ("pod-0.lookup:5160", "pod-0.lookup.nsq.svc:4160", false),
            ("pod-0.lookup:4160", "pod-0.lookup2.nsq.svc:4160", false),
            ("a:4160", "a.staging:4160", false),
            ("10.0.0.1:4160", "10.0.0.1.example:4160", false),
        ] {
            assert_eq!(is_same_name(one, other), expected, "{one} {other}");
        }
    }

    #[test]
    fn an_entry_leads_to_a_member_only_by_its_machine_and_its_port() {
        let member = ["10.0.0.1:4160".parse().unwrap()];
        for (entry, nsqd, expected) in [
            ("10.0.0.1:4160", "10.0.0.7", true),
            ("10.0.0.1:5160", "10.0.0.7", false),
            ("10.0.0.9:4160", "10.0.0.7", false),
            ("127.0.0.1:4160", "10.0.0.1", true),
            ("127.0.0.1:4160", "10.0.0.7", false),
        ] {
            let found = leads_to(&[entry.parse().unwrap()], &member, nsqd.parse().unwrap());
            assert_eq!(found, expected, "{entry} at {nsqd}");
        }
    }
}
