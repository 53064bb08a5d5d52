//! Lists of networks, to decide who may connect to a port. PURE.

use std::net::IpAddr;

use ipnet::{IpNet, Ipv4Net};

/// A list of networks in CIDR notation. IPv4-mapped IPv6 addresses count as IPv4.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Networks(Vec<IpNet>);

impl Networks {
    /// Parses a list such as `10.0.0.0/8,192.168.1.7,fd00::/8`.
    ///
    /// # Errors
    /// The invalid entry and its expected form.
    pub fn parse(text: &str) -> Result<Networks, String> {
        text.split(',')
            .map(|entry| {
                let entry = entry.trim();
                parse_network(entry).ok_or_else(|| {
                    format!("{entry:?} must be a network like 10.0.0.0/8, or an address")
                })
            })
            .collect::<Result<_, _>>()
            .map(Networks)
    }

    /// Whether one of the networks contains this address.
    pub fn contains(&self, address: IpAddr) -> bool {
        let address = address.to_canonical();
        self.0.iter().any(|network| network.contains(&address))
    }
}

fn parse_network(text: &str) -> Option<IpNet> {
    let network = match text.parse::<IpAddr>() {
        Ok(address) => IpNet::from(address),
        Err(_) => text.parse().ok()?,
    };
    let mapped = match network {
        IpNet::V6(network) => network.addr().to_ipv4_mapped(),
        IpNet::V4(_) => None,
    };
    match (mapped, network.prefix_len().checked_sub(96)) {
        (Some(address), Some(length)) => Ipv4Net::new(address, length).ok().map(IpNet::V4),
        _ => Some(network),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_matched_against_networks() {
        for (networks, address, expected) in [
            ("10.0.0.0/8", "10.1.2.3", true),
            ("10.0.0.0/8", "::ffff:10.1.2.3", true),
            ("10.0.0.0/8", "11.1.2.3", false),
            ("10.0.0.0/8", "::1", false),
            ("10.1.2.3", "10.1.2.3", true),
            ("10.1.2.3", "10.1.2.4", false),
            ("::ffff:10.0.0.0/104", "10.1.2.3", true),
            ("::ffff:10.1.2.3", "10.1.2.3", true),
            ("fd00::/8, 127.0.0.1", "fd12::1", true),
            ("fd00::/8, 127.0.0.1", "127.0.0.1", true),
            ("0.0.0.0/0", "192.0.2.1", true),
            ("0.0.0.0/0", "2001:db8::1", false),
            ("::/0", "2001:db8::1", true),
        ] {
            let found = Networks::parse(networks)
                .unwrap()
                .contains(address.parse().unwrap());
            assert_eq!(found, expected, "{address} in {networks}");
        }
    }

    #[test]
    fn invalid_lists_are_rejected() {
        for text in [
            "",
            "10.0.0.0/33",
            "10.0.0.0/8,",
            "host",
            "10.0.0",
            "10.0.0.0/8 fd00::/8",
        ] {
            let message = Networks::parse(text).unwrap_err();
            assert!(
                message.contains("must be a network like"),
                "{text}: {message}"
            );
        }
    }
}
