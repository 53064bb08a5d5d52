//! Splits, joins and validates addresses of the form `host:port`. PURE.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};

use raftlookupd_raft::Networks;

/// Splits at the last colon, and removes the brackets around an IPv6 host.
pub(crate) fn split_host_port(address: &str) -> Result<(&str, &str), &'static str> {
    let (host, port) = address.rsplit_once(':').ok_or("missing port in address")?;
    match host.strip_prefix('[') {
        Some(inner) => match inner.strip_suffix(']') {
            Some(inner) => Ok((inner, port)),
            None => Err("missing ']' in address"),
        },
        None if host.contains(':') => Err("too many colons in address"),
        None => Ok((host, port)),
    }
}

/// Checks that an address can be dialled.
pub(crate) fn check_host_port(address: &str) -> Result<(), String> {
    let right = "an address must be host:port, an IPv6 host in brackets";
    let (host, port) = split_host_port(address).map_err(|_| right)?;
    let bad = |c: char| c.is_whitespace() || c.is_control() || matches!(c, ',' | '=' | '/');
    if host.is_empty() || host.contains(bad) {
        return Err(right.into());
    }
    if host.contains(':') && host.parse::<Ipv6Addr>().is_err() {
        return Err(right.into());
    }
    match port.parse::<u16>() {
        Ok(1..) => Ok(()),
        _ => Err(format!("the port must be 1 to 65535, not {port:?}")),
    }
}

/// Returns a warning about a value that is neither a host name nor a usable IP address. It is not an error, because
/// nsqlookupd accepts any value.
pub(super) fn doubt_host(flag: &str, host: &str) -> Option<String> {
    let is_host = match host.parse::<IpAddr>() {
        Ok(address) => !address.is_unspecified(),
        Err(_) => !host.contains([':', '/', '[', '$', ' ']),
    };
    (!is_host).then(|| {
        format!(
            "{flag} {host:?} is no host name or address that others can use: nsqds ask there for the channels of \
             new topics, and would miss them"
        )
    })
}

/// The reverse of [`split_host_port`]: puts brackets around an IPv6 host. The port can have any type, because an nsqd
/// can announce any number.
pub(crate) fn join_host_port(host: &str, port: impl std::fmt::Display) -> String {
    if host.contains(':') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    }
}

/// The initial members: each name with the `host:port` of its peer interface.
pub type InitialCluster = BTreeMap<String, String>;

/// Parses the value of `--initial-cluster`.
pub(crate) fn parse_initial_cluster(text: &str) -> Result<InitialCluster, String> {
    let mut members = InitialCluster::new();
    for entry in text.split(',') {
        let (name, address) = entry
            .trim()
            .split_once('=')
            .ok_or_else(|| format!("{entry:?} must be name=host:port"))?;
        parse_name(name).map_err(|reason| format!("in {entry:?}: {reason}"))?;
        check_host_port(address).map_err(|reason| format!("in {entry:?}: {reason}"))?;
        if let Some((other, _)) = members.iter().find(|(_, taken)| *taken == address) {
            return Err(format!("{other} and {name} cannot have the same address"));
        }
        if members.insert(name.into(), address.into()).is_some() {
            return Err(format!("{name} is listed twice"));
        }
    }
    Ok(members)
}

/// Parses a member's name, which must be usable in `--initial-cluster`.
pub(crate) fn parse_name(text: &str) -> Result<String, String> {
    let bad = |c: char| c.is_whitespace() || c.is_control() || matches!(c, ',' | '=');
    if text.is_empty() || text.contains(bad) {
        return Err("a name must not be empty, nor contain a comma, = or white space".into());
    }
    Ok(text.into())
}

/// The value of `--announce-allow`: pairs of a network and the addresses that nsqds in that network may announce.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Announcements(Vec<(Networks, Pattern)>);

/// A set of broadcast addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Pattern {
    /// All IP addresses in a network.
    Network(Networks),
    /// All host names with this suffix, which starts with a dot.
    Suffix(String),
    /// One host name.
    Host(String),
}

impl Announcements {
    /// Parses a list such as `10.1.0.0/16=10.1.0.0/16,10.1.0.0/16=*.dc1.example.com`.
    pub(super) fn parse(text: &str) -> Result<Announcements, String> {
        text.split(',')
            .map(|entry| {
                let (network, address) = entry.trim().split_once('=').ok_or_else(|| {
                    format!("{entry:?} must be NETWORK=ADDRESS, like 10.1.0.0/16=*.dc1.example.com")
                })?;
                let networks = Networks::parse(network)?;
                Ok((networks, Pattern::parse(address)?))
            })
            .collect::<Result<_, String>>()
            .map(Announcements)
    }

    /// Whether an nsqd that connects from `client` may announce this address.
    pub fn allow(&self, client: IpAddr, announced: &str) -> bool {
        self.0
            .iter()
            .any(|(networks, pattern)| networks.contains(client) && pattern.matches(announced))
    }
}

impl Pattern {
    fn parse(text: &str) -> Result<Pattern, String> {
        let text = text.to_ascii_lowercase();
        if let Ok(network) = Networks::parse(&text) {
            return Ok(Pattern::Network(network));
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
            Pattern::Suffix(name.into())
        } else {
            Pattern::Host(name.into())
        })
    }

    fn matches(&self, announced: &str) -> bool {
        match self {
            Pattern::Network(networks) => announced.parse().is_ok_and(|ip| networks.contains(ip)),
            Pattern::Suffix(suffix) => {
                let announced = announced.to_ascii_lowercase();
                let host = announced.strip_suffix(&**suffix);
                // Clients build URLs from the address, in which the host of `evil.org/.example.com` is evil.org.
                host.is_some_and(is_host_name)
            }
            Pattern::Host(host) => announced.eq_ignore_ascii_case(host),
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
    fn hosts_and_ports() {
        for (address, parts) in [
            ("0.0.0.0:4160", Ok(("0.0.0.0", "4160"))),
            (":4160", Ok(("", "4160"))),
            ("[::1]:4160", Ok(("::1", "4160"))),
            ("host:", Ok(("host", ""))),
            ("nonsense", Err("missing port in address")),
            ("[::1:4160", Err("missing ']' in address")),
            ("::1:4160", Err("too many colons in address")),
        ] {
            assert_eq!(split_host_port(address), parts, "{address}");
        }
        assert_eq!(join_host_port("h", 1), "h:1");
        assert_eq!(join_host_port("::1", 1), "[::1]:1");
    }

    #[test]
    fn hosts_that_nobody_can_reach() {
        for host in ["", "my_host", "h1.example", "10.0.0.1", "fe80::1"] {
            assert_eq!(doubt_host("x", host), None, "{host}");
        }
        for host in [
            "http://h1",
            "h1:4161",
            "[::1]",
            "0.0.0.0",
            "::",
            "$(HOSTNAME).x",
        ] {
            let warning = doubt_host("x", host).unwrap_or_default();
            assert!(
                warning.starts_with(&format!("x {host:?} is no host name")),
                "{host}"
            );
        }
    }

    #[test]
    fn addresses_to_dial() {
        for address in [
            "h:1",
            "10.0.0.1:65535",
            "[fe80::1]:4162",
            "a.b-c.example:4162",
        ] {
            assert_eq!(check_host_port(address), Ok(()), "{address}");
        }
        for address in [
            "",
            "h",
            "h:",
            ":1",
            "h:0",
            "h:x",
            "h:65536",
            "::1:1",
            "[h:1]:1",
            "http://h:1",
            "a=h:1",
        ] {
            assert!(check_host_port(address).is_err(), "{address}");
        }
    }

    #[test]
    fn lists() {
        let members = parse_initial_cluster("b=host2:4162, a=[::1]:4162,c-1.x=10.0.0.3:1").unwrap();
        let expected = [
            ("a", "[::1]:4162"),
            ("b", "host2:4162"),
            ("c-1.x", "10.0.0.3:1"),
        ];
        let expected = expected.map(|(name, address)| (name.into(), address.into()));
        assert_eq!(members, InitialCluster::from(expected));
    }

    #[test]
    fn bad_lists() {
        for (text, said) in [
            ("", "\"\" must be name=host:port"),
            ("host:4162", "\"host:4162\" must be name=host:port"),
            ("a=h:1,", "\"\" must be name=host:port"),
            ("=h:1", "a name must not be empty"),
            ("a b=h:1", "white space"),
            ("a=h", "host:port"),
            ("a=:1", "host:port"),
            ("a=h:0", "1 to 65535"),
            ("a=h:70000", "1 to 65535"),
            ("a=h:1,a=h:2", "a is listed twice"),
            ("a=h:1,b=h:1", "a and b cannot have the same address"),
            ("a=b=h:1", "host"),
        ] {
            let error = parse_initial_cluster(text).expect_err(text);
            assert!(error.contains(said), "{text}: {error}");
        }
    }

    #[test]
    fn announced_addresses() {
        let list = "10.1.0.0/16=10.1.0.0/16,10.1.0.0/16=*.dc1.example.com,10.2.0.7=nsqd7";
        let list = Announcements::parse(list).unwrap();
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
            let found = list.allow(client.parse().unwrap(), announced);
            assert_eq!(found, expected, "{announced} from {client}");
        }
    }

    #[test]
    fn invalid_lists() {
        for (text, reason) in [
            ("", "must be NETWORK=ADDRESS"),
            ("10.1.0.0/16", "must be NETWORK=ADDRESS"),
            ("host=host", "must be a network like"),
            ("10.1.0.0/16=", "must be a host name"),
            ("10.1.0.0/16=*example.com", "must be a host name"),
            ("10.1.0.0/16=a b", "must be a host name"),
        ] {
            let said = Announcements::parse(text).unwrap_err();
            assert!(said.contains(reason), "{text}: {said}");
        }
    }
}
