//! Decides whether the nsqd that responds at an address is the one that has registered. PURE.
//!
//! It must always announce the registered address. The rest depends on what the caller expects there:
//!
//! | expected | the version | the host name |
//! |---|---|---|
//! | the process that has registered | must match | must match where another machine may respond |
//! | that process, or a later one | may differ | the same |
//! | any process with the registered host name | may differ | must match |

use std::net::{IpAddr, SocketAddr};

use serde::Deserialize;

use super::{NsqdError, quotable};
use crate::api::Producer;
use crate::net::address::{is_loopback, join_host_port};

/// The response of nsqd's /info.
#[derive(Deserialize)]
pub(crate) struct NsqdInfo {
    pub(crate) version: String,
    pub(crate) broadcast_address: String,
    pub(crate) hostname: Option<String>,
    pub(crate) tcp_port: i64,
    pub(crate) start_time: Option<i64>,
}

/// How the address at which an nsqd is expected is known.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AddressKind {
    /// The nsqd has announced it.
    Broadcast,
    /// The nsqd's connection comes from it. Behind NAT, it is a gateway, whose ports can lead to any nsqd.
    Source,
}

/// Which processes count as the nsqd that has registered.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum ExpectedProcess {
    /// The process that has registered.
    #[default]
    Registered,
    /// That process, or a later one. The caller changes nothing, or has other evidence that the nsqd belongs to this cluster.
    Any,
    /// Any process with the registered host name. No session vouches for the nsqd, so it may have stopped, and an nsqd of
    /// another installation may have got its address.
    SameHostname,
}

impl NsqdInfo {
    /// Checks the response that has come from `ip`.
    pub(crate) fn check_identity(
        &self,
        nsqd: &Producer,
        expected: ExpectedProcess,
        ip: IpAddr,
        kind: AddressKind,
    ) -> Result<(), NsqdError> {
        let announced = join_host_port(&self.broadcast_address, self.tcp_port);
        let is_other_version =
            expected == ExpectedProcess::Registered && self.version != nsqd.version;
        if announced != nsqd.address() || is_other_version {
            let (version, announced) = (quotable(&self.version), quotable(&announced));
            return Err(NsqdError::OtherNsqd(format!(
                "another nsqd {version}, which announces {announced}"
            )));
        }
        let hostname = self.hostname.as_deref().unwrap_or_default();
        if hostname == nsqd.hostname {
            return Ok(());
        }
        let (registered, found) = (quotable(&nsqd.hostname), quotable(hostname));
        if expected == ExpectedProcess::SameHostname {
            return Err(NsqdError::MayBeForeign { registered, found });
        }
        // Two sites can announce the same names behind one gateway, and every machine has the loopback addresses. At other
        // addresses, the host name may differ, because it changes if a running nsqd's machine is renamed.
        let may_be_other_machine =
            (kind == AddressKind::Source || is_loopback(ip)) && !is_local(nsqd, ip);
        if may_be_other_machine && self.hostname.is_some() {
            return Err(NsqdError::OtherHostname { registered, found });
        }
        Ok(())
    }
}

/// Whether an nsqd that responds at `ip` runs on this machine. A container's port can be published on loopback, but its own
/// connections then come from another address.
pub(super) fn is_local(nsqd: &Producer, ip: IpAddr) -> bool {
    let origin = nsqd.remote_address.parse::<SocketAddr>();
    is_loopback(ip) && origin.is_ok_and(|origin| is_loopback(origin.ip()))
}

#[cfg(test)]
mod tests {
    use super::AddressKind::{Broadcast, Source};
    use super::ExpectedProcess::{Any, Registered, SameHostname};
    use super::*;

    const REMOTE: &str = "192.0.2.1";
    const LOOPBACK: &str = "127.0.0.1";

    fn registered_from(source: &str) -> Producer {
        Producer {
            remote_address: format!("{source}:2"),
            hostname: "h1".into(),
            broadcast_address: "nsqd".into(),
            tcp_port: 4150,
            version: "1.2.1".into(),
            ..Producer::default()
        }
    }

    fn info(version: &str, hostname: Option<&str>, tcp_port: i64) -> NsqdInfo {
        NsqdInfo {
            version: version.into(),
            broadcast_address: "nsqd".into(),
            hostname: hostname.map(String::from),
            tcp_port,
            start_time: None,
        }
    }

    #[test]
    fn another_host_name_passes_only_with_other_evidence_and_where_no_other_machine_responds() {
        for (kind, ip, source, may_be_renamed) in [
            (Source, REMOTE, REMOTE, false),
            (Broadcast, REMOTE, REMOTE, true),
            (Broadcast, LOOPBACK, REMOTE, false),
            (Source, LOOPBACK, LOOPBACK, true),
        ] {
            let (nsqd, ip) = (registered_from(source), ip.parse().unwrap());
            for expected in [Registered, Any, SameHostname] {
                let check =
                    |name| info("1.2.1", name, 4150).check_identity(&nsqd, expected, ip, kind);
                let (is_strict, case) = (
                    expected == SameHostname,
                    format!("{expected:?} {kind:?} {ip}"),
                );
                assert_eq!(check(Some("h1")), Ok(()), "{case}");
                assert_eq!(check(None).is_err(), is_strict, "{case}");
                let renamed = check(Some("h2")).map_err(|error| error.to_string());
                assert_eq!(renamed.is_ok(), may_be_renamed && !is_strict, "{case}");
                if let Err(error) = renamed {
                    assert!(
                        error.contains("name h2, but has registered as h1"),
                        "{error}"
                    );
                    // Its next process would have no session either.
                    assert_eq!(error.contains("restart"), !is_strict, "{error}");
                }
            }
        }
    }

    #[test]
    fn a_later_process_may_have_another_version_but_no_other_address() {
        let (nsqd, ip) = (registered_from(REMOTE), REMOTE.parse().unwrap());
        for expected in [Registered, Any, SameHostname] {
            let check =
                |port| info("1.3.0", Some("h1"), port).check_identity(&nsqd, expected, ip, Source);
            assert_eq!(check(4150).is_ok(), expected != Registered);
            assert!(matches!(check(5150), Err(NsqdError::OtherNsqd(_))));
        }
    }
}
