//! Splits, joins, compares and validates addresses of the form `host:port`. PURE.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

pub(crate) use raftlookupd_raft::loopback::{is_loopback, is_loopback_address, is_loopback_host};

use crate::text::typing_mistakes::find_typing_mistake;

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

/// Whether the remote end of a connection is on loopback, or has the address of the local end. No other machine can be
/// at such an end.
pub(crate) fn is_same_machine(remote: SocketAddr, local: Option<SocketAddr>) -> bool {
    // A socket that listens on both families has IPv4-mapped addresses, which the caller may already have converted.
    let remote = remote.ip().to_canonical();
    remote.is_loopback() || local.is_some_and(|local| local.ip().to_canonical() == remote)
}

/// Whether a member of another name announces this member's address, as all do behind a load balancer. `all` has the name and
/// the address of each member. A member that has lost its disk appears twice for a while.
pub(crate) fn is_shared_address<'a>(
    name: &str,
    address: Option<&String>,
    mut all: impl Iterator<Item = (&'a String, &'a Option<String>)>,
) -> bool {
    address.is_some() && all.any(|(other, theirs)| other != name && theirs.as_ref() == address)
}

/// The port of a valid `host:port`.
pub(crate) fn port_of(address: &str) -> Option<u16> {
    split_host_port(address).ok()?.1.parse().ok()
}

/// Checks that an address can be dialled.
pub(crate) fn check_host_port(address: &str) -> Result<(), String> {
    let expected_form = "an address must be host:port, an IPv6 host in brackets";
    let (host, port) = split_host_port(address).map_err(|_| expected_form)?;
    let is_invalid = |c: char| c.is_whitespace() || c.is_control() || matches!(c, ',' | '=' | '/');
    if host.is_empty() || host.contains(is_invalid) {
        return Err(expected_form.into());
    }
    if host.contains(':') && host.parse::<Ipv6Addr>().is_err() {
        return Err(expected_form.into());
    }
    match port.parse::<u16>() {
        Ok(1..) => Ok(()),
        _ => Err(format!("the port must be 1 to 65535, not {port:?}")),
    }
}

/// Returns a warning about a value that is neither a host name nor a usable IP address. It is not an error, because
/// nsqlookupd accepts any value.
pub(crate) fn unusable_host_warning(flag: &str, host: &str) -> Option<String> {
    let defect = host_defect(host)?;
    Some(format!(
        "{flag} {host:?} is not a host name or address that other machines can use, because {defect}: nsqds request \
         the channels of new topics from this address, and would miss them"
    ))
}

/// Says why other machines cannot dial this host; `None` if they may be able to.
pub(crate) fn host_defect(host: &str) -> Option<String> {
    if let Ok(address) = host.parse::<IpAddr>() {
        return address
            .is_unspecified()
            .then(|| "it stands for all local addresses".into());
    }
    if let Some(mistake) = find_typing_mistake(host) {
        return Some(mistake.into());
    }
    let is_allowed = |c: &char| c.is_alphanumeric() || matches!(c, '.' | '-' | '_');
    match host.chars().find(|c| !is_allowed(c)) {
        Some(other) => Some(format!("it contains {other:?}")),
        // What an empty variable leaves of a name such as `$POD.$SERVICE.local`.
        None if host.starts_with('.') || host.contains("..") => {
            Some("a part of the name is empty".into())
        }
        None => None,
    }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_split_and_joined() {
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
    fn unusable_hosts_cause_a_warning() {
        for host in ["", "my_host", "h1.example", "10.0.0.1", "fe80::1"] {
            assert_eq!(unusable_host_warning("x", host), None, "{host}");
        }
        for host in [
            "http://h1",
            "h1:4161",
            "[::1]",
            "0.0.0.0",
            "::",
            "$(HOSTNAME).x",
            "10.0.0.1\n",
            "\"h1\"",
            "{{host}}",
            "%H",
            "h1,h2",
            "h1\u{200b}",
            ".lookupd.local",
        ] {
            let warning = unusable_host_warning("x", host).unwrap_or_default();
            assert!(
                warning.starts_with(&format!("x {host:?} is not a host name")),
                "{host}"
            );
        }
    }

    #[test]
    fn only_dialable_addresses_are_valid() {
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
    fn a_connection_from_loopback_or_from_its_destination_is_on_one_machine() {
        for (source, destination, expected) in [
            ("127.0.0.1", None, true),
            ("10.0.0.1", Some("10.0.0.1"), true),
            ("::ffff:10.0.0.1", Some("::ffff:10.0.0.1"), true),
            ("10.0.0.1", Some("::ffff:10.0.0.1"), true),
            ("10.0.0.2", Some("10.0.0.1"), false),
            ("10.0.0.2", Some("127.0.0.1"), false),
            ("10.0.0.1", None, false),
        ] {
            let with_port = |ip: &str, port| SocketAddr::new(ip.parse().unwrap(), port);
            let destination = destination.map(|ip| with_port(ip, 4161));
            let found = is_same_machine(with_port(source, 50_000), destination);
            assert_eq!(found, expected, "from {source} to {destination:?}");
        }
    }
}
