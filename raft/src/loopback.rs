//! Recognizes the addresses that lead every machine to itself. PURE.

use std::net::IpAddr;

/// Whether an address means the machine that uses it.
pub fn is_loopback(ip: IpAddr) -> bool {
    ip.to_canonical().is_loopback()
}

/// Whether a host means the local machine wherever it is resolved. A machine's own name does not, even if it resolves
/// to a loopback address there.
pub fn is_loopback_host(host: &str) -> bool {
    host.eq_ignore_ascii_case("localhost") || host.parse().is_ok_and(is_loopback)
}

/// As [`is_loopback_host`], for an address of the form `host:port`.
pub fn is_loopback_address(address: &str) -> bool {
    host_of(address).is_some_and(is_loopback_host)
}

/// Whether whoever dials this `host:port` reaches their own machine. That includes `0.0.0.0` and `::`.
pub(crate) fn leads_to_dialer(address: &str) -> bool {
    let ip = host_of(address).and_then(|host| host.parse::<IpAddr>().ok());
    is_loopback_address(address) || ip.is_some_and(|ip| ip.is_unspecified())
}

fn host_of(address: &str) -> Option<&str> {
    let (host, _) = address.rsplit_once(':')?;
    Some(host.trim_matches(['[', ']']))
}
