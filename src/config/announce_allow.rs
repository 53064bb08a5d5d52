//! Parses `--announce-allow`, and decides which broadcast addresses an nsqd may announce. PURE.

use std::net::IpAddr;

use raftlookupd_raft::Networks;

/// The value of `--announce-allow`: pairs of a network and the addresses that nsqds in that network may announce.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AnnounceAllowList(Vec<(Networks, AddressPattern)>);

/// A set of broadcast addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
enum AddressPattern {
    /// All IP addresses in a network.
    Network(Networks),
    /// All host names with this suffix, which starts with a dot.
    Suffix(String),
    /// One host name.
    Host(String),
}

impl AnnounceAllowList {
    /// Parses a list such as `10.1.0.0/16=10.1.0.0/16,10.1.0.0/16=*.dc1.example.com`.
    pub(super) fn parse(text: &str) -> Result<AnnounceAllowList, String> {
        text.split(',')
            .map(|entry| {
                let (network, address) = entry.trim().split_once('=').ok_or_else(|| {
                    format!("{entry:?} must be NETWORK=ADDRESS, like 10.1.0.0/16=*.dc1.example.com")
                })?;
                let networks = Networks::parse(network)?;
                Ok((networks, AddressPattern::parse(address)?))
            })
            .collect::<Result<_, String>>()
            .map(AnnounceAllowList)
    }

    /// Whether an nsqd that connects from `client` may announce this address.
    pub fn allows(&self, client: IpAddr, announced: &str) -> bool {
        self.0
            .iter()
            .any(|(networks, pattern)| networks.contains(client) && pattern.matches(announced))
    }
}

impl AddressPattern {
    fn parse(text: &str) -> Result<AddressPattern, String> {
        let text = text.to_ascii_lowercase();
        if let Ok(network) = Networks::parse(&text) {
            return Ok(AddressPattern::Network(network));
        }
        let (is_suffix, name) = match text.strip_prefix('*') {
            Some(rest) => (true, rest),
            None => (false, &*text),
        };
        if !is_host_name(name) || is_suffix && !name.starts_with('.') {
            return Err(format!(
                "{text:?} must be a host name, *.domain, a network or an address"
            ));
        }
        Ok(if is_suffix {
            AddressPattern::Suffix(name.into())
        } else {
            AddressPattern::Host(name.into())
        })
    }

    fn matches(&self, announced: &str) -> bool {
        match self {
            AddressPattern::Network(networks) => {
                announced.parse().is_ok_and(|ip| networks.contains(ip))
            }
            AddressPattern::Suffix(suffix) => {
                let announced = announced.to_ascii_lowercase();
                let host = announced.strip_suffix(&**suffix);
                // Clients build URLs from the address, in which the host of `evil.org/.example.com` is evil.org.
                host.is_some_and(is_host_name)
            }
            AddressPattern::Host(host) => announced.eq_ignore_ascii_case(host),
        }
    }
}

fn is_host_name(text: &str) -> bool {
    let is_valid = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    !text.is_empty() && text.chars().all(is_valid)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_listed_addresses_may_be_announced() {
        let list = "10.1.0.0/16=10.1.0.0/16,10.1.0.0/16=*.dc1.example.com,10.2.0.7=nsqd7";
        let list = AnnounceAllowList::parse(list).unwrap();
        for (client, announced, expected) in [
            ("10.1.0.1", "10.1.9.9", true),
            ("10.1.0.1", "::ffff:10.1.9.9", true),
            ("10.1.0.1", "10.2.9.9", false),
            ("10.1.0.1", "h1.DC1.example.com", true),
            ("10.1.0.1", "dc1.example.com", false),
            ("10.1.0.1", "h1.dc1.example.com.evil.org", false),
            ("10.1.0.1", ".dc1.example.com", false),
            ("10.1.0.1", "evil.org/.dc1.example.com", false),
            ("10.1.0.1", "u@evil.org?.dc1.example.com", false),
            ("10.1.0.1", "h1\n.dc1.example.com", false),
            ("10.1.0.1", "nsqd7", false),
            ("10.2.0.7", "NSQD7", true),
            ("::ffff:10.2.0.7", "nsqd7", true),
            ("10.2.0.8", "nsqd7", false),
            ("10.3.0.1", "10.1.9.9", false),
        ] {
            let found = list.allows(client.parse().unwrap(), announced);
            assert_eq!(found, expected, "{announced} from {client}");
        }
    }

    #[test]
    fn invalid_lists_are_rejected() {
        for (text, reason) in [
            ("", "must be NETWORK=ADDRESS"),
            ("10.1.0.0/16", "must be NETWORK=ADDRESS"),
            ("host=host", "must be a network like"),
            ("10.1.0.0/16=", "must be a host name"),
            ("10.1.0.0/16=*example.com", "must be a host name"),
            ("10.1.0.0/16=a b", "must be a host name"),
        ] {
            let message = AnnounceAllowList::parse(text).unwrap_err();
            assert!(message.contains(reason), "{text}: {message}");
        }
    }
}
