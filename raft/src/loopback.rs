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
    let host = address.rsplit_once(':').map(|(host, _)| host);
    host.is_some_and(|host| is_loopback_host(host.trim_matches(['[', ']'])))
}
