//! Decides where an entry in an nsqd's list of lookupds leads. PURE.
//!
//! nsqd does not report that, so the command resolves each entry on its own machine. The result is uncertain, and the
//! entry is dropped only on request, if the nsqd may have arrived somewhere else:
//!
//! | entry | why it is uncertain |
//! |---|---|
//! | a name with several addresses | the nsqd is connected to any one of them |
//! | a name without an address | the nsqd's network may know it, so it is only certain if the command runs there |
//! | an address that several members announce | it leads to a load balancer |
//! | another port of a member | it is a mistake, but no other lookupd |
//! | a loopback address | it means the nsqd's machine, so it is only certain if the command runs there |
//! | an unspecified or link-local address | its meaning depends on the machine, and the command does not dial it |

use std::collections::BTreeMap;
use std::net::SocketAddr;

use crate::net::address::is_loopback;
use crate::nsqd::client::is_unusable;

/// What the addresses of the members resolve to on this machine.
#[derive(Debug, Default)]
pub(super) struct MemberAddresses {
    /// By the member's name.
    pub(super) for_nsqds: BTreeMap<String, Vec<SocketAddr>>,
    /// Those for HTTP and for peers.
    pub(super) other_ports: Vec<SocketAddr>,
}

/// Where an entry leads.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum EntryTarget {
    /// To the member with this name.
    Member(String),
    /// To an address that belongs to no member.
    Foreign(SocketAddr),
    /// Nowhere: its name has no address.
    Unresolved,
    /// The command cannot tell.
    Uncertain,
}

/// Returns the target of an entry that resolves to `resolved`. `is_local` tells whether the nsqd runs on this machine.
pub(super) fn entry_target(
    resolved: &[SocketAddr],
    members: &MemberAddresses,
    is_local: bool,
) -> EntryTarget {
    let address = match resolved {
        [] if is_local => return EntryTarget::Unresolved,
        [address] => *address,
        _ => return EntryTarget::Uncertain,
    };
    if is_unusable(address.ip()) || (is_loopback(address.ip()) && !is_local) {
        return EntryTarget::Uncertain;
    }
    // Loopback leads to a member on this machine, whichever address that member announces.
    let is_other_port = |own: &SocketAddr| {
        *own == address || own.port() == address.port() && is_loopback(address.ip())
    };
    let mut owners = members
        .for_nsqds
        .iter()
        .filter(|(_, own)| own.contains(&address));
    match (owners.next(), owners.next()) {
        (None, _) if members.other_ports.iter().any(is_other_port) => EntryTarget::Uncertain,
        (None, _) => EntryTarget::Foreign(address),
        (Some((name, _)), None) => EntryTarget::Member(name.clone()),
        (Some(_), Some(_)) => EntryTarget::Uncertain,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addresses(text: &str) -> Vec<SocketAddr> {
        text.split_whitespace()
            .map(|word| word.parse().unwrap())
            .collect()
    }

    #[test]
    fn only_an_unambiguous_address_has_a_target() {
        let members = [
            ("a", "10.0.0.1:4160 [fd00::1]:4160"),
            ("b", "127.0.0.1:4160"),
            ("c", "10.0.0.9:4160"),
            ("d", "10.0.0.9:4160"),
        ];
        let members = members.map(|(name, text)| (name.to_string(), addresses(text)));
        let members = MemberAddresses {
            for_nsqds: members.into(),
            other_ports: addresses("10.0.0.1:4161"),
        };
        let member = |name: &str| EntryTarget::Member(name.into());
        let foreign = |text| EntryTarget::Foreign(addresses(text)[0]);
        for (resolved, is_local, expected) in [
            ("10.0.0.1:4160", false, member("a")),
            ("[fd00::1]:4160", false, member("a")),
            ("10.0.0.1:5160", false, foreign("10.0.0.1:5160")),
            ("10.0.0.1:4161", false, EntryTarget::Uncertain),
            ("127.0.0.1:4161", true, EntryTarget::Uncertain),
            ("10.0.0.2:4161", false, foreign("10.0.0.2:4161")),
            ("", true, EntryTarget::Unresolved),
            ("", false, EntryTarget::Uncertain),
            ("10.0.0.1:4160 10.0.0.2:4160", true, EntryTarget::Uncertain),
            ("10.0.0.9:4160", true, EntryTarget::Uncertain),
            ("0.0.0.0:4160", true, EntryTarget::Uncertain),
            ("[::]:4160", true, EntryTarget::Uncertain),
            ("127.0.0.1:4160", false, EntryTarget::Uncertain),
            ("[::1]:5160", false, EntryTarget::Uncertain),
            ("127.0.0.1:4160", true, member("b")),
            ("127.0.0.1:5160", true, foreign("127.0.0.1:5160")),
        ] {
            let found = entry_target(&addresses(resolved), &members, is_local);
            assert_eq!(found, expected, "{resolved}, local: {is_local}");
        }
    }
}
