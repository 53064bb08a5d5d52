//! Parses and checks the names, hosts and ports of members. PURE.

use std::net::IpAddr;

use raftlookupd_raft::Networks;
use rustls::pki_types::DnsName;

use crate::cli::commands::init::file;
use crate::config::DEFAULT_PEER_PORT;
use crate::net::address::{host_defect, is_loopback_host, join_host_port, split_host_port};
use crate::net::client_ports::ClientPorts;

/// The first of the ports on which a member listens by default.
pub(super) const DEFAULT_BASE_PORT: u16 = 4160;

const _: () = assert!(Ports::DEFAULT.peer == DEFAULT_PEER_PORT);

/// The limit of a certificate's common name (RFC 5280, appendix A).
const MAX_NAME_LEN: usize = 64;

/// The ports at which others reach a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Ports {
    pub(super) tcp: u16,
    pub(super) http: u16,
    pub(super) peer: u16,
    pub(super) https: u16,
}

impl Ports {
    pub(super) const DEFAULT: Ports = Ports::from_base(DEFAULT_BASE_PORT);

    pub(super) const fn from_base(base: u16) -> Ports {
        Ports {
            tcp: base,
            http: base + 1,
            peer: base + 2,
            https: base + 3,
        }
    }

    /// The ports of a new machine that gets this member's configuration. Unless the cluster has moved off the default
    /// ports, another peer port belongs to one machine, and scripts expect the default for the next.
    pub(super) fn inherited(self) -> Ports {
        if self.tcp == Ports::DEFAULT.tcp {
            Ports {
                peer: Ports::DEFAULT.peer,
                ..self
            }
        } else {
            self
        }
    }
}

/// A member whose name and host need no quoting in paths and in TOML strings.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Member {
    pub(super) name: String,
    /// A host name, or an IP address without brackets.
    pub(super) host: String,
    pub(super) ports: Ports,
}

/// A member as the operator writes it. Its other ports depend on the cluster.
#[derive(Debug)]
pub(super) struct MemberSpec {
    pub(super) name: String,
    host: String,
    peer_port: Option<u16>,
}

impl MemberSpec {
    /// Parses `NAME=HOST`, or `NAME=HOST:PORT` as in `--initial-cluster`.
    pub(super) fn parse(text: &str) -> Result<MemberSpec, String> {
        if text.contains(',') {
            return Err("separate the members with spaces, not with commas".into());
        }
        let (name, address) = text
            .split_once('=')
            .ok_or("write NAME=HOST, such as lookupd-a=host1")?;
        check_name(name)?;
        if address.contains('/') {
            return Err("write only the host, and not a URL".into());
        }
        let (host, peer_port) = match split_host_port(address) {
            Ok((host, port)) => (host, Some(parse_port(port)?)),
            Err(_) => (address, None),
        };
        Ok(MemberSpec {
            name: name.into(),
            host: parse_host(host)?,
            peer_port,
        })
    }

    /// Gives the member these ports. A port in the specification overrides the peer port.
    pub(super) fn with_ports(self, ports: Ports) -> Result<Member, String> {
        let client_ports = ClientPorts {
            tcp: Some(ports.tcp),
            http: Some(ports.http),
            https: Some(ports.https),
        };
        if let Some(port) = self.peer_port
            && client_ports.flag_of(port).is_some()
        {
            return Err(format!(
                "port {port} is for clients, but a port here is for the other members: leave it out"
            ));
        }
        let peer = self.peer_port.unwrap_or(ports.peer);
        Ok(Member {
            name: self.name,
            host: self.host,
            ports: Ports { peer, ..ports },
        })
    }
}

impl Member {
    pub(super) fn parse(text: &str, ports: Ports) -> Result<Member, String> {
        MemberSpec::parse(text)?.with_ports(ports)
    }

    pub(super) fn address(&self, port: u16) -> String {
        join_host_port(&self.host, port)
    }

    pub(super) fn peer_address(&self) -> String {
        self.address(self.ports.peer)
    }
}

/// A name is also that of a directory, so the rule is stricter than that of `--name`.
fn check_name(name: &str) -> Result<(), String> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_');
    if !name.starts_with(|c: char| c.is_ascii_alphanumeric())
        || !name.chars().all(is_allowed)
        || name.len() > MAX_NAME_LEN
    {
        return Err(format!(
            "a name has 1 to {MAX_NAME_LEN} ASCII letters, digits, '.', '-' or '_', and begins with a letter or digit"
        ));
    }
    if file::TOP_LEVEL.contains(&&*name.to_ascii_lowercase()) {
        return Err("this is the name of a file that init writes; choose another name".into());
    }
    Ok(())
}

fn parse_port(text: &str) -> Result<u16, String> {
    match text.parse() {
        Ok(port @ 1..) => Ok(port),
        _ => Err(format!("the port must be 1 to 65535, not {text:?}")),
    }
}

/// Returns the canonical spelling of a host, so that two spellings of one host are noticed.
pub(super) fn parse_host(text: &str) -> Result<String, String> {
    let unbracketed = text
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'));
    let address = unbracketed.unwrap_or(text).parse::<IpAddr>();
    let host = match address {
        Ok(address) => address.to_canonical().to_string(),
        // The names in a certificate have no final dot.
        Err(_) => text.strip_suffix('.').unwrap_or(text).to_ascii_lowercase(),
    };
    if address.is_err() && host.contains(':') {
        return Err("the host is not a valid IPv6 address, or has a zone".into());
    }
    if let Some(defect) = host_defect(&host) {
        return Err(format!(
            "other machines cannot use this host, because {defect}"
        ));
    }
    if address.is_err() && (DnsName::try_from(&*host).is_err() || host.ends_with('.')) {
        return Err("the host is neither a valid DNS name nor an IP address".into());
    }
    Ok(host)
}

/// Checks that these members can form a cluster, if they accept peers only from the networks in `allow`.
pub(super) fn check_cluster(members: &[Member], allow: Option<&str>) -> Result<(), String> {
    if members.is_empty() {
        return Err("list the members after the directory, such as lookupd-a=host1 lookupd-b=host2 lookupd-c=host3".into());
    }
    for (index, Member { name, host, .. }) in members.iter().enumerate() {
        for earlier in &members[..index] {
            // Some file systems ignore case.
            if earlier.name.eq_ignore_ascii_case(name) {
                return Err(format!("two members have the name {name}"));
            }
            if earlier.host == *host {
                return Err(format!(
                    "{} and {name} have the same host, {host}, but each member needs its own",
                    earlier.name
                ));
            }
        }
        if is_loopback_host(host) && !members.iter().all(|other| is_loopback_host(&other.host)) {
            return Err(format!(
                "the other members cannot reach {name} at {host}, which is a loopback address"
            ));
        }
        if let (Some(allow), Ok(address)) = (allow, host.parse())
            && !Networks::parse(allow)?.contains(address)
        {
            return Err(format!(
                "the other members would refuse {name}, because {host} is not in the allowed networks {allow:?}"
            ));
        }
    }
    Ok(())
}

/// The value of `--initial-cluster`.
pub(super) fn initial_cluster(members: &[Member]) -> String {
    let entry = |member: &Member| format!("{}={}", member.name, member.peer_address());
    members.iter().map(entry).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_cluster(line: &str) -> Result<String, String> {
        let members: Result<Vec<_>, _> = line
            .split(' ')
            .map(|text| Member::parse(text, Ports::DEFAULT))
            .collect();
        let members = members?;
        check_cluster(&members, Some("10.0.0.0/8,fd00::/8"))?;
        Ok(initial_cluster(&members))
    }

    #[test]
    fn names_and_both_kinds_of_addresses_are_hosts() {
        assert_eq!(
            parse_cluster("a=Host1.example. b=10.0.0.2:5162 c=fd00:0::3 d=[fd00::4]").unwrap(),
            "a=host1.example:4162,b=10.0.0.2:5162,c=[fd00::3]:4162,d=[fd00::4]:4162"
        );
    }

    #[test]
    fn a_mistake_is_refused_with_its_cause() {
        for (line, cause) in [
            ("host1", "NAME=HOST"),
            ("a=host1,b=host2", "with spaces"),
            ("=host1", "a name has"),
            ("..=host1", "a name has"),
            ("a/b=host1", "a name has"),
            ("CA.key=host1", "a file that init writes"),
            ("a=", "neither"),
            ("a=10.0.0.256", "neither"),
            ("a=hôte", "neither"),
            ("a=host1:4161", "is for clients"),
            ("a=https://host1", "not a URL"),
            ("a=[fd00::1]:0", "1 to 65535"),
            ("a=0.0.0.0", "all local addresses"),
            ("a=*.example", "contains '*'"),
            ("a=localhost b=host2", "loopback"),
            ("a=fe80::1%eth0", "has a zone"),
            ("a=$HOST", "variable"),
            ("a=host1 A=host2", "two members have the name"),
            ("a=fd00::1 b=[fd00:0::1]", "the same host"),
            ("a=192.0.2.1", "not in the allowed networks"),
        ] {
            let error = parse_cluster(line).expect_err(line);
            assert!(error.contains(cause), "{line}: {error}");
        }
    }
}
