//! Chooses the addresses at which this member visits an nsqd. PURE.
//!
//! Any client can send an IDENTIFY. It can therefore aim a member only at its own source address, at the networks of
//! `--repair-allow` and, if it runs on this machine, at this machine. The first row that applies decides:
//!
//! | situation | the member connects to |
//! |---|---|
//! | the broadcast address is inside `--repair-allow` | the broadcast address |
//! | no other nsqd has the same source address and HTTP port | the source address |
//! | the source address and the broadcast address are both this machine | the broadcast address |
//! | otherwise | nothing |
//!
//! If the source address accepts no connection, the third row applies after all. An nsqd that listens only on its LAN
//! address still connects to its own machine's member from loopback.
//!
//! A source address that several nsqds share may be a load balancer, at which one request reaches the right nsqd, and the
//! next one another. That includes loopback, since a balancer can run beside each member. But every member also sees the
//! nsqd on its own machine come from loopback, and only the broadcast address tells these two sites apart.

use std::net::IpAddr;

use raftlookupd_raft::Networks;

use crate::net::address::{is_loopback, is_loopback_host};

/// What is known about an nsqd and its session.
#[derive(Debug)]
pub(super) struct RouteFacts<'a> {
    /// The nsqd's broadcast address.
    pub(super) host: &'a str,
    /// The addresses of `host` on this machine.
    pub(super) resolved: &'a [IpAddr],
    /// The address that the session comes from.
    pub(super) source: IpAddr,
    /// This machine's address at which the session has arrived.
    pub(super) destination: Option<IpAddr>,
    /// Whether another nsqd has the same source address and HTTP port.
    pub(super) is_source_shared: bool,
    /// The value of `--repair-allow`.
    pub(super) allowed: Option<&'a Networks>,
}

/// Where a member connects. Only `Source` has [`fallback_addresses`].
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Route {
    Broadcast(Vec<IpAddr>),
    Source,
    Refused,
}

pub(super) fn choose_route(
    facts: &RouteFacts<'_>,
    is_this_machine: impl Fn(IpAddr) -> bool,
) -> Route {
    let allowed = allowed_addresses(facts);
    if !allowed.is_empty() {
        return Route::Broadcast(allowed);
    }
    if !facts.is_source_shared {
        return Route::Source;
    }
    let local = local_addresses(facts.source, facts.resolved, is_this_machine);
    if local.is_empty() {
        Route::Refused
    } else {
        Route::Broadcast(local)
    }
}

/// Where a member connects if the source address accepts no connection.
pub(super) fn fallback_addresses(
    source: IpAddr,
    resolved: &[IpAddr],
    is_this_machine: impl Fn(IpAddr) -> bool,
) -> Vec<IpAddr> {
    let mut addresses = local_addresses(source, resolved, is_this_machine);
    addresses.retain(|ip| *ip != source);
    addresses
}

/// Those of the resolved addresses that are this machine, provided that the client is on this machine too.
fn local_addresses(
    source: IpAddr,
    resolved: &[IpAddr],
    is_this_machine: impl Fn(IpAddr) -> bool,
) -> Vec<IpAddr> {
    if !is_this_machine(source) {
        return Vec::new();
    }
    resolved
        .iter()
        .copied()
        .filter(|ip| is_this_machine(*ip))
        .collect()
}

fn allowed_addresses(facts: &RouteFacts<'_>) -> Vec<IpAddr> {
    // On Debian, a machine's own name resolves to 127.0.1.1, which hides the address that other machines know it by.
    let is_own_name =
        !is_loopback_host(facts.host) && facts.resolved.iter().copied().any(is_loopback);
    let own_address = facts
        .destination
        .filter(|ip| is_own_name && !facts.resolved.contains(ip));
    let addresses = facts.resolved.iter().copied().chain(own_address);
    addresses
        .filter(|ip| facts.allowed.is_some_and(|allowed| allowed.contains(*ip)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// This machine is 10.0.0.1.
    fn is_this_machine(ip: IpAddr) -> bool {
        is_loopback(ip) || ip == IpAddr::from([10, 0, 0, 1])
    }

    /// The host, its addresses, the session's source and destination, whether that source is shared, `--repair-allow`, and
    /// the route.
    const CASES: &str = "
        remote    | 10.0.0.7           | 10.0.0.7  | 10.0.0.1  | own    | -           | source
        remote    | 10.0.0.7           | 10.0.0.9  | 10.0.0.1  | shared | -           | refused
        remote    | 10.0.0.7 fd00::7   | 10.0.0.9  | 10.0.0.1  | shared | 10.0.0.0/8  | 10.0.0.7
        remote    | 10.0.0.7           | 10.0.0.9  | 10.0.0.1  | own    | 10.0.0.0/8  | 10.0.0.7
        outside   | 192.0.2.7          | 10.0.0.7  | 10.0.0.1  | own    | 10.0.0.0/8  | source
        unknown   |                    | 10.0.0.7  | 10.0.0.1  | own    | 10.0.0.0/8  | source
        # An nsqd on this machine, while each other member has one too.
        debian    | 127.0.1.1          | 127.0.0.1 | 127.0.1.1 | own    | -           | source
        debian    | 127.0.1.1          | 127.0.0.1 | 127.0.1.1 | shared | -           | 127.0.1.1
        debian    | 127.0.1.1          | 127.0.0.1 | 127.0.1.1 | shared | 10.0.0.0/8  | 127.0.1.1
        clean     | 10.0.0.7 10.0.0.1  | ::1       | ::1       | shared | -           | 10.0.0.1
        unknown   |                    | 127.0.0.1 | 127.0.0.1 | shared | -           | refused
        # A balancer on this machine, with an nsqd on this machine or on another.
        clean     | 10.0.0.1           | 10.0.0.1  | 10.0.0.1  | shared | -           | 10.0.0.1
        remote    | 10.0.0.7           | 127.0.0.1 | 127.0.0.1 | shared | -           | refused
        # A balancer on another machine, with an nsqd on this one.
        debian    | 127.0.1.1          | 10.0.0.9  | 10.0.0.1  | shared | 10.0.0.0/8  | 10.0.0.1
        debian    | 127.0.1.1          | 10.0.0.9  | 10.0.0.1  | shared | 10.1.0.0/16 | refused
        debian    | 127.0.1.1          | 10.0.0.9  | 10.0.0.1  | shared | -           | refused
        clean     | 127.0.1.1 10.0.0.1 | 10.0.0.9  | 10.0.0.1  | shared | 10.0.0.0/8  | 10.0.0.1
        # On another machine, these hosts mean that machine.
        localhost | 127.0.0.1          | 10.0.0.7  | 10.0.0.1  | own    | 10.0.0.0/8  | source
        127.0.1.1 | 127.0.1.1          | 10.0.0.9  | 10.0.0.1  | shared | 10.0.0.0/8  | refused";

    #[test]
    fn the_route_follows_from_the_session_and_the_broadcast_address() {
        let lines = CASES.trim().lines().map(str::trim);
        for line in lines.filter(|line| !line.starts_with('#')) {
            let cells = Vec::from_iter(line.split('|').map(str::trim));
            let addresses = |cell: usize| -> Vec<IpAddr> {
                let words = cells[cell].split_whitespace();
                words.map(|word| word.parse().unwrap()).collect()
            };
            let allowed = Networks::parse(cells[5]).ok();
            let facts = RouteFacts {
                host: cells[0],
                resolved: &addresses(1),
                source: addresses(2)[0],
                destination: addresses(3).pop(),
                is_source_shared: cells[4] == "shared",
                allowed: allowed.as_ref(),
            };
            let expected = match cells[6] {
                "source" => Route::Source,
                "refused" => Route::Refused,
                _ => Route::Broadcast(addresses(6)),
            };
            assert_eq!(choose_route(&facts, is_this_machine), expected, "{line}");
        }
    }

    #[test]
    fn only_a_client_on_this_machine_has_a_fallback_and_only_to_this_machine() {
        let all = [[127, 0, 0, 1], [10, 0, 0, 1], [10, 0, 0, 7]].map(IpAddr::from);
        let [loopback, own, remote] = all;
        assert_eq!(fallback_addresses(loopback, &all, is_this_machine), [own]);
        assert_eq!(fallback_addresses(own, &all, is_this_machine), [loopback]);
        assert!(fallback_addresses(remote, &all, is_this_machine).is_empty());
    }
}
