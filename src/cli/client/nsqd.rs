//! Sends requests to nsqds at the addresses that they announce.
//!
//! Anybody may have registered these addresses, so they are untrusted: requests carry no token, and are never sent to
//! an address that serves cloud credentials.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use hyper::Method;
use hyper::header::HeaderMap;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::api::ErrorMessage;
use crate::cli::client::http::{BufferedResponse, HttpClient};
use crate::security::tls;

/// Timeout for each step: resolving the name, connecting, and the response. Consumers wait about as long.
pub(in crate::cli) const STEP_TIMEOUT: Duration = Duration::from_secs(2);

const MAX_RESPONSE_BYTES: usize = 64 * 1024;

/// The nsqd setting with the TCP port that the nsqd announces.
const BROADCAST_TCP_PORT_PATH: &str = "/config/broadcast_tcp_port";

/// The nsqd setting with the list of lookupds.
const LOOKUPDS_PATH: &str = "/config/nsqlookupd_tcp_addresses";

/// The metadata services of clouds, which serve credentials. Link-local ones are rejected separately.
const CLOUD_METADATA_ADDRESSES: [IpAddr; 3] = [
    IpAddr::V4(Ipv4Addr::new(100, 100, 100, 200)),
    IpAddr::V4(Ipv4Addr::new(192, 0, 0, 192)),
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254)),
];

/// The response of nsqd's /info.
#[derive(Deserialize)]
pub(in crate::cli) struct NsqdInfo {
    pub(in crate::cli) version: String,
    pub(in crate::cli) broadcast_address: String,
    /// The port that it announces.
    pub(in crate::cli) tcp_port: u16,
}

/// Why an nsqd did not serve a request.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(in crate::cli) enum NsqdError {
    #[error("it runs with --tls-required, and refuses plain HTTP")]
    TlsRequired,
    #[error("{0}")]
    Other(String),
}

/// Tries the usable addresses in order, as Go's clients do. Returns the first success, or else the first error.
pub(in crate::cli) async fn try_addresses<T, E: From<String>, F: Future<Output = Result<T, E>>>(
    addresses: &[SocketAddr],
    attempt: impl Fn(SocketAddr) -> F,
) -> Result<T, E> {
    let mut first_error = None;
    for address in addresses {
        if is_unusable(address.ip()) {
            continue;
        }
        match attempt(*address).await {
            Ok(value) => return Ok(value),
            Err(error) => first_error = first_error.or(Some(error)),
        }
    }
    Err(first_error
        .unwrap_or_else(|| String::from("it has no address that other machines can use").into()))
}

/// Checks that an address accepts connections.
pub(in crate::cli) async fn check_connect(address: SocketAddr) -> Result<(), String> {
    match timeout(STEP_TIMEOUT, TcpStream::connect(address)).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err("no connection within 2s".into()),
    }
}

/// Whether an address has no meaning on other machines, or serves credentials.
pub(in crate::cli) fn is_unusable(ip: IpAddr) -> bool {
    let ip = ip.to_canonical();
    let is_local = match ip {
        IpAddr::V4(ip) => ip.is_link_local() || ip.is_broadcast(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    is_local || ip.is_unspecified() || ip.is_multicast() || CLOUD_METADATA_ADDRESSES.contains(&ip)
}

/// Requests an nsqd's identity. Takes the address that was checked, since the name might resolve differently now.
pub(in crate::cli) async fn fetch_info(address: SocketAddr) -> Result<NsqdInfo, NsqdError> {
    let mut info: NsqdInfo = get(address, "/info").await?;
    // /info has the port that nsqd listens on. Versions before 1.2.1 cannot announce another one.
    if let Ok(announced @ 1..) = get(address, BROADCAST_TCP_PORT_PATH).await {
        info.tcp_port = announced;
    }
    Ok(info)
}

/// The lookupds of a verified nsqd, as `host:port`.
pub(in crate::cli) async fn fetch_lookupds(address: SocketAddr) -> Result<Vec<String>, NsqdError> {
    let list: Option<Vec<String>> = get(address, LOOKUPDS_PATH).await?;
    Ok(list.unwrap_or_default())
}

/// Replaces an nsqd's list of lookupds. The change lasts until the nsqd restarts.
pub(in crate::cli) async fn set_lookupds(
    address: SocketAddr,
    list: &[String],
) -> Result<(), NsqdError> {
    let body = serde_json::to_vec(list).map_err(|error| error.to_string())?;
    let url = format!("http://{address}{LOOKUPDS_PATH}");
    let http = http_client()?;
    let sent = http.request_with_body(
        &Method::PUT,
        &url,
        body.into(),
        MAX_RESPONSE_BYTES,
        STEP_TIMEOUT,
    );
    check_status(&sent.await.map_err(|error| error.to_string())?)
}

async fn get<T: DeserializeOwned>(address: SocketAddr, path: &str) -> Result<T, NsqdError> {
    let url = format!("http://{address}{path}");
    let http = http_client()?;
    let sent = http.request(&Method::GET, &url, MAX_RESPONSE_BYTES, STEP_TIMEOUT);
    let response = sent.await.map_err(|error| error.to_string())?;
    check_status(&response)?;
    serde_json::from_slice(&response.body).map_err(|_| NsqdError::Other("it is not an nsqd".into()))
}

fn http_client() -> Result<HttpClient, String> {
    let tls = tls::cli_client_config(None, None)?;
    Ok(HttpClient::new(tls, STEP_TIMEOUT, HeaderMap::new()))
}

fn check_status(response: &BufferedResponse) -> Result<(), NsqdError> {
    if response.status.is_success() {
        return Ok(());
    }
    match serde_json::from_slice(&response.body) {
        Ok(ErrorMessage { message, .. }) if message == "TLS_REQUIRED" => {
            Err(NsqdError::TlsRequired)
        }
        _ => Err(format!("it answers {}", response.status.as_u16()).into()),
    }
}

impl From<String> for NsqdError {
    fn from(reason: String) -> Self {
        NsqdError::Other(reason)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_local_and_metadata_addresses_are_unusable() {
        for (ip, expected) in [
            ("10.0.0.7", false),
            ("127.0.0.1", false),
            ("2001:db8::7", false),
            ("169.254.169.254", true),
            ("::ffff:169.254.169.254", true),
            ("fe80::1", true),
            ("fd00:ec2::254", true),
            ("100.100.100.200", true),
            ("0.0.0.0", true),
            ("::", true),
            ("224.0.0.1", true),
            ("255.255.255.255", true),
        ] {
            assert_eq!(is_unusable(ip.parse().unwrap()), expected, "{ip}");
        }
    }

    #[tokio::test]
    async fn an_unusable_address_is_not_tried() {
        let addresses = ["0.0.0.0:1", "127.0.0.1:1"].map(|text| text.parse().unwrap());
        let echo = async |address| Ok::<_, String>(address);
        assert_eq!(try_addresses(&addresses, echo).await, Ok(addresses[1]));
        try_addresses(&addresses[..1], echo).await.unwrap_err();
    }
}
