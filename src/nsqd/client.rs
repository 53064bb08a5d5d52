//! Sends requests to nsqds at the addresses that they announce.
//!
//! Anybody may have registered these addresses, so they are untrusted: requests carry no token, and are never sent to
//! an address that serves cloud credentials.
//!
//! `identity` decides whether the expected nsqd responds, `json` limits the memory for parsing, and `stats` parses an nsqd's
//! statistics. `channels` creates channels without losing waiting messages, and `lookupds` adds lookupds without leaving an
//! unreachable one behind.

pub(crate) mod channels;
pub(crate) mod identity;
mod json;
pub(crate) mod lookupds;
pub(crate) mod stats;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use hyper::Method;
use hyper::header::{ACCEPT, HeaderMap, HeaderValue};
use raftlookupd_raft::storage::registry::values::is_ephemeral;
use rustls::ClientConfig;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::api::Producer;
use crate::http_client::dial::{Dialer, RESOLVE_TIMEOUT, resolve};
use crate::http_client::{BufferedResponse, HttpClient, RequestError};
use crate::net::address::{host_defect, join_host_port};
use crate::text::escape::escape;
use channels::TopicRequests;
use identity::{AddressKind, ExpectedProcess, NsqdInfo};
use lookupds::LookupdRequests;
use stats::NsqdStats;

/// Timeout for each step: resolving the name, connecting, and the response. Consumers wait about as long.
pub(crate) const STEP_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout for /stats and for changes, which can wait for the nsqd's disk.
pub(crate) const WORK_TIMEOUT: Duration = Duration::from_secs(5);

const MAX_RESPONSE_BYTES: usize = 64 * 1024;

/// Enough for about 25,000 channels.
pub(crate) const MAX_STATS_BYTES: usize = 8 << 20;

/// Commands resolve each address in an nsqd's list of lookupds.
const MAX_LOOKUPDS: usize = 256;

/// How much of an nsqd's own text an error quotes.
const MAX_QUOTED_CHARS: usize = 120;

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

/// An error response of nsqd.
#[derive(Default, Deserialize)]
struct Refusal {
    message: String,
    https_port: Option<u16>,
}

/// Why an nsqd did not serve a request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum NsqdError {
    /// With its HTTPS port, if it has one.
    #[error("it runs with --tls-required, but does not serve HTTPS")]
    TlsRequired(Option<u16>),
    #[error("it runs with --tls-required, and HTTPS fails: {0}")]
    HttpsFails(String),
    /// With a description of that nsqd.
    #[error("another nsqd responds at that address")]
    OtherNsqd(String),
    /// Everything but the host name matches. Both names are escaped and shortened.
    #[error(
        "the nsqd that responds there has the host name {found}, but has registered as {registered}; \
         if its machine was renamed, restart the nsqd"
    )]
    OtherHostname { registered: String, found: String },
    /// The same for an nsqd without a session, which a restart would not give one.
    #[error(
        "the nsqd that responds there has the host name {found}, but has registered as {registered}, \
         so it may belong to another installation"
    )]
    MayBeForeign { registered: String, found: String },
    #[error("it does not have the topic or channel")]
    NotFound,
    /// The request was not sent. Users know an nsqd by its TCP port, which may well be open, so the text has this port.
    #[error("HTTP port {port}: {reason}")]
    Unreachable { port: u16, reason: String },
    /// The request may have arrived, or may still arrive.
    #[error("HTTP port {port}: {reason}")]
    ResponseLost { port: u16, reason: String },
    /// With the server's own words, escaped and shortened.
    #[error("it answers {status} {message}")]
    Refused { status: u16, message: String },
    #[error("its response is larger than the limit of {0} bytes")]
    ResponseTooLarge(usize),
    #[error("{0}")]
    Other(String),
}

impl NsqdError {
    /// Adds the names of the caller's settings for TLS, if they may be the cause.
    pub(crate) fn with_tls_advice(self, flags: &str) -> NsqdError {
        match self {
            NsqdError::HttpsFails(reason) => {
                NsqdError::HttpsFails(format!("{reason}; see {flags}"))
            }
            other => other,
        }
    }

    fn is_unanswered(&self) -> bool {
        matches!(
            self,
            NsqdError::Unreachable { .. } | NsqdError::ResponseLost { .. }
        )
    }
}

/// A client of an nsqd that has responded as the one that has registered.
#[derive(Clone)]
pub(crate) struct NsqdClient {
    http: HttpClient,
    tls: ClientConfig,
    address: SocketAddr,
    base_url: String,
    pause_timeout: Duration,
    start_time: Option<i64>,
}

impl NsqdClient {
    /// Connects to the address that an nsqd announces, and verifies that this nsqd responds there.
    pub(crate) async fn connect(
        nsqd: &Producer,
        expected: ExpectedProcess,
        tls: &ClientConfig,
    ) -> Result<NsqdClient, NsqdError> {
        let addresses = resolve(&nsqd.broadcast_address, http_port(nsqd), RESOLVE_TIMEOUT).await;
        let addresses = addresses.map_err(|error| error.to_string())?;
        NsqdClient::connect_to_any(&addresses, AddressKind::Broadcast, nsqd, expected, tls).await
    }

    /// Connects to the first of these addresses at which this nsqd responds.
    pub(crate) async fn connect_to_any(
        addresses: &[SocketAddr],
        kind: AddressKind,
        nsqd: &Producer,
        expected: ExpectedProcess,
        tls: &ClientConfig,
    ) -> Result<NsqdClient, NsqdError> {
        try_addresses(addresses, |address| {
            NsqdClient::connect_at(address, kind, nsqd, expected, tls)
        })
        .await
    }

    async fn connect_at(
        address: SocketAddr,
        kind: AddressKind,
        nsqd: &Producer,
        expected: ExpectedProcess,
        tls: &ClientConfig,
    ) -> Result<NsqdClient, NsqdError> {
        let mut client = NsqdClient::new(address, base_url("http", nsqd, address), tls);
        let info = match client.info().await {
            Err(NsqdError::TlsRequired(Some(port @ 1..))) => {
                let address = SocketAddr::new(address.ip(), port);
                client = NsqdClient::new(address, base_url("https", nsqd, address), tls);
                let info = client.info().await;
                info.map_err(|error| NsqdError::HttpsFails(error.to_string()))
            }
            info => info,
        };
        let mut info = info?;
        // /info has the port that nsqd listens on. Versions before 1.2.1 cannot announce another one.
        if let Ok(announced @ 1..) = client.get(BROADCAST_TCP_PORT_PATH).await {
            info.tcp_port = announced;
        }
        info.check_identity(nsqd, expected, address.ip(), kind)?;
        client.start_time = info.start_time;
        Ok(client)
    }

    fn new(address: SocketAddr, base_url: String, tls: &ClientConfig) -> NsqdClient {
        let dialer = Dialer::with_fixed_address(address);
        NsqdClient {
            http: HttpClient::new(dialer, tls.clone(), STEP_TIMEOUT, nsq_headers()),
            tls: tls.clone(),
            address,
            base_url,
            pause_timeout: WORK_TIMEOUT,
            start_time: None,
        }
    }

    /// When the nsqd has started, in seconds on its own clock. It tells one process from the next.
    pub(crate) fn start_time(&self) -> Option<i64> {
        self.start_time
    }

    /// Changes the timeout for pausing and unpausing a topic.
    pub(crate) fn with_pause_timeout(self, pause_timeout: Duration) -> NsqdClient {
        NsqdClient {
            pause_timeout,
            ..self
        }
    }

    /// Any client can aim a member at a port of the client's own address, and then read the error in the member's status.
    /// So nothing is quoted from a server until it has identified itself as the nsqd.
    async fn info(&self) -> Result<NsqdInfo, NsqdError> {
        self.get("/info").await.map_err(|error| match error {
            NsqdError::Refused { status, .. } => format!("it answers {status}").into(),
            other => other,
        })
    }

    /// Whether the nsqd runs on this machine.
    pub(crate) fn is_local(&self, nsqd: &Producer) -> bool {
        identity::is_local(nsqd, self.ip())
    }

    /// A copy that shares no connection. A command that keeps a client for each nsqd would run out of files.
    pub(crate) fn detached(&self) -> NsqdClient {
        NsqdClient::new(self.address, self.base_url.clone(), &self.tls)
    }

    /// The address at which the nsqd has responded.
    pub(crate) fn ip(&self) -> IpAddr {
        self.address.ip()
    }

    /// The queues of one topic, or of all, with the number of their consumers.
    pub(crate) async fn stats(&self, topic: Option<&str>) -> Result<NsqdStats, NsqdError> {
        let stats = self.stats_without_consumers(topic, MAX_STATS_BYTES).await?;
        if stats.has_client_counts() {
            return Ok(stats);
        }
        // Before 1.2.0, only the list of clients shows consumers, and the first request has asked to leave it out.
        let stats = self.fetch_stats(topic, true, MAX_STATS_BYTES).await?;
        if !stats.counts_consumers() {
            return Err(NsqdError::Other(
                "its statistics do not say how many consumers it has".into(),
            ));
        }
        Ok(stats)
    }

    /// The queues of one topic, or of all, whose consumers may be missing.
    pub(crate) async fn stats_without_consumers(
        &self,
        topic: Option<&str>,
        max_bytes: usize,
    ) -> Result<NsqdStats, NsqdError> {
        self.fetch_stats(topic, false, max_bytes).await
    }

    /// The addresses of the connected publishers, of any topic.
    pub(crate) async fn publishers(&self) -> Result<Vec<String>, NsqdError> {
        // A channel that cannot exist leaves out all consumers, whose list could exceed the size limit. A topic would
        // shorten the response too, but an nsqd that lacks that topic then lists no publishers.
        let target = stats_target(StatsFormat::Json, None, true) + "&channel=*";
        let response = self
            .send(
                Method::GET,
                &target,
                Vec::new(),
                MAX_STATS_BYTES,
                WORK_TIMEOUT,
            )
            .await?;
        stats::parse_publishers(&response.body)
            .map_err(|reason| format!("its statistics do not list them: {reason}").into())
    }

    async fn fetch_stats(
        &self,
        topic: Option<&str>,
        includes_clients: bool,
        max_bytes: usize,
    ) -> Result<NsqdStats, NsqdError> {
        let target = stats_target(StatsFormat::Json, topic, includes_clients);
        let response = self
            .send(Method::GET, &target, Vec::new(), max_bytes, WORK_TIMEOUT)
            .await?;
        NsqdStats::parse(&response.body, topic)
            .map_err(|reason| format!("its statistics are invalid: {reason}").into())
    }

    /// For how long the process has been running; `None` if it does not say. `topic` only makes the response smaller.
    pub(crate) async fn uptime(
        &self,
        topic: &str,
        max_bytes: usize,
    ) -> Result<Option<Duration>, NsqdError> {
        // The JSON form has only the time of the start, which would have to be compared with another clock.
        let target = stats_target(StatsFormat::Text, Some(topic), false);
        match self
            .send(Method::GET, &target, Vec::new(), max_bytes, WORK_TIMEOUT)
            .await
        {
            Ok(response) => Ok(stats::parse_uptime(&response.body)),
            // The topic has many channels, so the age does not matter.
            Err(NsqdError::ResponseTooLarge(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Deletes a topic or one of its channels, with the messages.
    pub(crate) async fn delete(&self, topic: &str, channel: Option<&str>) -> Result<(), NsqdError> {
        let path = channel.map_or("/topic/delete", |_| "/channel/delete");
        self.post(path, topic, channel, WORK_TIMEOUT).await
    }

    /// Makes the nsqd write its list of topics and channels again. It may have written the list while it was still
    /// deleting a name of this topic, and the name would then return after a crash.
    ///
    /// The only harmless request with that effect repeats a channel's pause state. That of a topic could be the pause
    /// of a repair, which would then never end.
    pub(crate) async fn save_metadata(&self, topic: &str) -> Result<(), NsqdError> {
        for only_topic in [Some(topic), None] {
            let stats = self
                .stats_without_consumers(only_topic, MAX_STATS_BYTES)
                .await?;
            let channels = stats
                .topics
                .iter()
                .flat_map(|topic| topic.channels.iter().map(move |channel| (topic, channel)));
            // An ephemeral channel may be gone by the time of the request.
            if let Some((topic, channel)) =
                channels.min_by_key(|(_, channel)| is_ephemeral(&channel.name))
            {
                let path = if channel.paused {
                    "/channel/pause"
                } else {
                    "/channel/unpause"
                };
                return self
                    .post(path, &topic.name, Some(&channel.name), WORK_TIMEOUT)
                    .await;
            }
        }
        Err(NsqdError::Other("it has no channel left".into()))
    }

    async fn post(
        &self,
        path: &str,
        topic: &str,
        channel: Option<&str>,
        timeout: Duration,
    ) -> Result<(), NsqdError> {
        let target = format!("{path}?{}", name_query(topic, channel));
        self.send(
            Method::POST,
            &target,
            Vec::new(),
            MAX_RESPONSE_BYTES,
            timeout,
        )
        .await
        .map(drop)
    }

    async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, NsqdError> {
        let response = self
            .send(
                Method::GET,
                path,
                Vec::new(),
                MAX_RESPONSE_BYTES,
                STEP_TIMEOUT,
            )
            .await?;
        serde_json::from_slice(&response.body)
            .map_err(|_| NsqdError::Other("it is not an nsqd".into()))
    }

    async fn send(
        &self,
        method: Method,
        target: &str,
        body: Vec<u8>,
        max_bytes: usize,
        timeout: Duration,
    ) -> Result<BufferedResponse, NsqdError> {
        let url = format!("{}{target}", self.base_url);
        let sent = self
            .http
            .request_with_body(&method, &url, body.into(), max_bytes, timeout);
        let port = self.address.port();
        require_success(
            port,
            sent.await.map_err(|error| match error {
                RequestError::NotSent(reason) | RequestError::NoCredentials(reason) => {
                    NsqdError::Unreachable { port, reason }
                }
                RequestError::ResponseLost(reason) => NsqdError::ResponseLost { port, reason },
                RequestError::BodyTooLarge(_, limit) => NsqdError::ResponseTooLarge(limit),
            })?,
        )
    }
}

impl LookupdRequests for NsqdClient {
    async fn lookupds(&self) -> Result<Vec<String>, NsqdError> {
        let list: Option<Vec<String>> = self.get(LOOKUPDS_PATH).await?;
        match list.unwrap_or_default() {
            list if list.len() <= MAX_LOOKUPDS => Ok(list),
            _ => Err(format!("it lists more than {MAX_LOOKUPDS} lookupds").into()),
        }
    }

    async fn set_lookupds(&self, list: &[String]) -> Result<(), NsqdError> {
        let body = serde_json::to_vec(list).map_err(|error| error.to_string())?;
        self.send(
            Method::PUT,
            LOOKUPDS_PATH,
            body,
            MAX_RESPONSE_BYTES,
            STEP_TIMEOUT,
        )
        .await
        .map(drop)
    }
}

impl TopicRequests for NsqdClient {
    async fn create_channel(&self, topic: &str, channel: &str) -> Result<(), NsqdError> {
        self.post("/channel/create", topic, Some(channel), WORK_TIMEOUT)
            .await
    }

    async fn set_paused(&self, topic: &str, is_paused: bool) -> Result<(), NsqdError> {
        let path = if is_paused {
            "/topic/pause"
        } else {
            "/topic/unpause"
        };
        let result = self.post(path, topic, None, self.pause_timeout).await;
        // Versions after 1.3.0 respond with 500 if they cannot store the change, although they have made it.
        if matches!(result, Err(NsqdError::Refused { status: 500, .. }))
            && let Ok(stats) = self
                .fetch_stats(Some(topic), false, MAX_RESPONSE_BYTES)
                .await
            && stats.topic(topic).is_some_and(|it| it.paused == is_paused)
        {
            return Ok(());
        }
        result
    }
}

/// The headers of a request to an nsqd or a lookupd. Before 1.0, both wrap their responses unless they get this one.
pub(crate) fn nsq_headers() -> HeaderMap {
    let version = HeaderValue::from_static("application/vnd.nsq; version=1.0");
    HeaderMap::from_iter([(ACCEPT, version)])
}

/// The port that an nsqd announces for HTTP. It can announce any number, and nothing listens on port 0.
pub(crate) fn http_port(nsqd: &Producer) -> u16 {
    u16::try_from(nsqd.http_port).unwrap_or_default()
}

/// The start of the URLs of an nsqd at this address. Certificates and proxies expect the name that the nsqd announces.
fn base_url(scheme: &str, nsqd: &Producer, address: SocketAddr) -> String {
    let host = &nsqd.broadcast_address;
    // Other text could change the path of the URL.
    if host.is_empty() || !host.is_ascii() || host_defect(host).is_some() {
        return format!("{scheme}://{address}");
    }
    format!("{scheme}://{}", join_host_port(host, address.port()))
}

/// Tries the usable addresses in order, as Go's clients do. Returns the first success, or else the first error.
pub(crate) async fn try_addresses<T, E: From<String>, F: Future<Output = Result<T, E>>>(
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
pub(crate) async fn check_connect(address: SocketAddr) -> Result<(), String> {
    match timeout(STEP_TIMEOUT, TcpStream::connect(address)).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err("no connection within 2s".into()),
    }
}

/// Whether an address has no meaning on other machines, or serves credentials.
pub(crate) fn is_unusable(ip: IpAddr) -> bool {
    let ip = ip.to_canonical();
    let is_local = match ip {
        IpAddr::V4(ip) => ip.is_link_local() || ip.is_broadcast(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    is_local || ip.is_unspecified() || ip.is_multicast() || CLOUD_METADATA_ADDRESSES.contains(&ip)
}

/// The forms in which an nsqd serves /stats.
#[derive(Clone, Copy)]
enum StatsFormat {
    Json,
    Text,
}

fn stats_target(format: StatsFormat, topic: Option<&str>, includes_clients: bool) -> String {
    let format = match format {
        StatsFormat::Json => "json",
        StatsFormat::Text => "text",
    };
    let mut target =
        format!("/stats?format={format}&include_clients={includes_clients}&include_mem=false");
    target.extend(topic.map(|topic| format!("&{}", name_query(topic, None))));
    target
}

fn name_query(topic: &str, channel: Option<&str>) -> String {
    form_urlencoded::Serializer::new(String::new())
        .append_pair("topic", topic)
        .extend_pairs(channel.map(|channel| ("channel", channel)))
        .finish()
}

fn require_success(port: u16, response: BufferedResponse) -> Result<BufferedResponse, NsqdError> {
    if response.status.is_success() {
        return Ok(response);
    }
    Err(parse_refusal(
        port,
        response.status.as_u16(),
        &response.body,
    ))
}

/// Interprets the error response of the nsqd at this port.
pub(crate) fn parse_refusal(port: u16, status: u16, body: &[u8]) -> NsqdError {
    let refusal: Refusal = json::parse(body).unwrap_or_default();
    match &*refusal.message {
        "TLS_REQUIRED" => NsqdError::TlsRequired(refusal.https_port),
        "TOPIC_NOT_FOUND" | "CHANNEL_NOT_FOUND" => NsqdError::NotFound,
        // These come from a proxy, which may or may not have passed the request on.
        _ if (502..=504).contains(&status) => NsqdError::ResponseLost {
            port,
            reason: format!("it answers {status}"),
        },
        "" => format!("it answers {status}").into(),
        message => NsqdError::Refused {
            status,
            message: quotable(message),
        },
    }
}

/// Limits and escapes a text of an nsqd, so that a message can quote it.
pub(crate) fn quotable(text: &str) -> String {
    let start: String = text.chars().take(MAX_QUOTED_CHARS).collect();
    escape(&start).into()
}

impl From<String> for NsqdError {
    fn from(reason: String) -> Self {
        NsqdError::Other(reason)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWrite, AsyncWriteExt, BufReader};
    use tokio_rustls::TlsAcceptor;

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
            ("192.0.0.192", true),
            ("0.0.0.0", true),
            ("::", true),
            ("224.0.0.1", true),
            ("255.255.255.255", true),
        ] {
            assert_eq!(is_unusable(ip.parse().unwrap()), expected, "{ip}");
        }
    }

    #[test]
    fn a_url_has_the_announced_host_unless_that_is_no_host_name() {
        for (host, expected) in [
            ("nsqd1.example", "http://nsqd1.example:4151"),
            ("2001:db8::7", "http://[2001:db8::7]:4151"),
            ("other:22/admin#", "http://10.0.0.7:4151"),
            ("user@other", "http://10.0.0.7:4151"),
            ("bücher", "http://10.0.0.7:4151"),
            ("", "http://10.0.0.7:4151"),
        ] {
            let nsqd = Producer {
                broadcast_address: host.into(),
                ..Producer::default()
            };
            assert_eq!(
                base_url("http", &nsqd, "10.0.0.7:4151".parse().unwrap()),
                expected
            );
        }
    }

    #[tokio::test]
    async fn an_unusable_address_is_not_tried() {
        let addresses = ["0.0.0.0:1", "127.0.0.1:1"].map(|text| text.parse().unwrap());
        let echo = async |address| Ok::<_, String>(address);
        assert_eq!(try_addresses(&addresses, echo).await, Ok(addresses[1]));
        try_addresses(&addresses[..1], echo).await.unwrap_err();
    }

    #[tokio::test]
    async fn only_a_response_without_the_uptime_makes_the_age_unknown() {
        for (status, body, expected) in [
            (200, "uptime 7s", Ok(Some(Duration::from_secs(7)))),
            (200, "nsqd", Ok(None)),
            (200, "a body above the limit", Ok(None)),
            (500, "", Err(())),
            (503, "", Err(())),
        ] {
            let response = (hyper::StatusCode::from_u16(status).unwrap(), body);
            let client = client_of(axum::Router::new().fallback(response)).await;
            assert_eq!(client.uptime("orders", 16).await.map_err(drop), expected);
        }
    }

    #[tokio::test]
    async fn after_status_500_the_statistics_tell_whether_a_topic_is_paused() {
        let stats = r#"{"topics":[{"topic_name":"orders","depth":0,"paused":true,"channels":[]}]}"#;
        for (status, topic, is_paused, has_worked) in [
            (500, "orders", true, true),
            (500, "orders", false, false),
            (500, "mails", true, false),
            (403, "orders", true, false),
        ] {
            let status = hyper::StatusCode::from_u16(status).unwrap();
            let router = axum::Router::new()
                .route("/stats", axum::routing::get(stats))
                .fallback((status, r#"{"message":"INTERNAL_ERROR"}"#));
            let result = client_of(router).await.set_paused(topic, is_paused).await;
            assert_eq!(result.is_ok(), has_worked, "{status} {topic} {is_paused}");
        }
    }

    async fn client_of(router: axum::Router) -> NsqdClient {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(axum::serve(listener, router).into_future());
        let tls = crate::security::tls::cli_client_config(None, None).unwrap();
        NsqdClient::new(address, format!("http://{address}"), &tls)
    }

    const INFO: &str =
        r#"{"version":"1.3.0","broadcast_address":"localhost","hostname":"h1","tcp_port":4150}"#;

    /// The nsqd that [`INFO`] describes.
    fn registered_nsqd() -> Producer {
        Producer {
            remote_address: "127.0.0.1:1".into(),
            hostname: "h1".into(),
            broadcast_address: "localhost".into(),
            tcp_port: 4150,
            version: "1.3.0".into(),
            ..Producer::default()
        }
    }

    /// Gives the same response to every request. `head` is the status, and may go on with headers.
    async fn serve(head: &str, body: &str, tls: Option<TlsAcceptor>) -> SocketAddr {
        async fn respond(stream: impl AsyncRead + AsyncWrite + Unpin, response: &str) {
            let mut lines = BufReader::new(stream).lines();
            while let Ok(Some(line)) = lines.next_line().await {
                if line.is_empty() {
                    // The client may refuse the response before its end.
                    let _ = lines.get_mut().write_all(response.as_bytes()).await;
                    let _ = lines.get_mut().shutdown().await;
                    return;
                }
            }
        }
        let length = body.len();
        let response = format!(
            "HTTP/1.1 {head}\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n{body}"
        );
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                match &tls {
                    None => respond(stream, &response).await,
                    Some(tls) => {
                        if let Ok(stream) = tls.accept(stream).await {
                            respond(stream, &response).await;
                        }
                    }
                }
            }
        });
        address
    }

    async fn connect_error(
        address: SocketAddr,
        nsqd: &Producer,
        ca: Option<&str>,
    ) -> Option<NsqdError> {
        let tls = crate::security::tls::cli_client_config(ca.map(str::as_bytes), None).unwrap();
        NsqdClient::connect_to_any(
            &[address],
            AddressKind::Broadcast,
            nsqd,
            ExpectedProcess::Registered,
            &tls,
        )
        .await
        .err()
    }

    #[tokio::test]
    async fn an_nsqd_is_not_reached_through_a_redirect_or_an_unusable_address() {
        let (nsqd, address) = (registered_nsqd(), serve("200 OK", INFO, None).await);
        assert_eq!(connect_error(address, &nsqd, None).await, None);

        let redirect = format!("307 Temporary Redirect\r\nLocation: http://{address}/info");
        let error = connect_error(serve(&redirect, INFO, None).await, &nsqd, None).await;
        assert_eq!(error, Some(NsqdError::Other("it answers 307".into())));

        // The kernel would connect this address to the same listener.
        let unspecified = SocketAddr::from((Ipv4Addr::UNSPECIFIED, address.port()));
        assert!(connect_error(unspecified, &nsqd, None).await.is_some());
    }

    #[tokio::test]
    async fn an_nsqd_must_identify_itself_completely_and_briefly() {
        let nsqd = registered_nsqd();
        let padded = INFO.to_string() + &" ".repeat(MAX_RESPONSE_BYTES);
        for (head, body) in [
            ("404 Not Found", ""),
            ("200 OK", "{}"),
            ("200 OK", &INFO.replace("1.3.0", "")),
            ("200 OK", &INFO.replace("localhost", "")),
            ("200 OK", &padded),
        ] {
            let error = connect_error(serve(head, body, None).await, &nsqd, None).await;
            assert!(error.is_some(), "{}", body.trim());
        }
    }

    #[tokio::test]
    async fn only_a_server_that_has_identified_itself_is_quoted() {
        let (nsqd, secret) = (registered_nsqd(), r#"{"message":"hunter2"}"#);
        for (head, body) in [
            ("500 Internal Server Error", secret),
            ("200 OK", secret),
            ("200 OK", &INFO.replace("1.3.0", "hunter2")),
            ("hunter2", ""),
        ] {
            let error = connect_error(serve(head, body, None).await, &nsqd, None).await;
            let error = error.unwrap().to_string();
            assert!(!error.contains("hunter2"), "{error}");
        }
        let address = serve("500 Internal Server Error", secret, None).await;
        let tls = crate::security::tls::cli_client_config(None, None).unwrap();
        let verified = NsqdClient::new(address, format!("http://{address}"), &tls);
        let error = verified.lookupds().await.unwrap_err();
        assert_eq!(error.to_string(), "it answers 500 hunter2");
    }

    #[tokio::test]
    async fn a_local_nsqd_is_not_taken_for_a_remote_one_that_announces_loopback() {
        let address = serve("200 OK", INFO, None).await;
        for (hostname, is_same) in [("h1", true), ("h2", false)] {
            let nsqd = Producer {
                remote_address: "10.0.0.7:1".into(),
                hostname: hostname.into(),
                ..registered_nsqd()
            };
            let error = connect_error(address, &nsqd, None).await;
            assert_eq!(error.is_none(), is_same, "{error:?}");
        }
    }

    #[tokio::test]
    async fn an_nsqd_that_requires_tls_must_prove_its_name_and_identify_itself() {
        let connect = async |host: &str, info: &str| {
            let issued = rcgen::generate_simple_self_signed([host.into()]).unwrap();
            #[allow(deprecated)] // see src/security/tls.rs
            let provider = Arc::new(rustls::crypto::ring::default_provider());
            let server = rustls::ServerConfig::builder_with_provider(provider)
                .with_safe_default_protocol_versions()
                .unwrap()
                .with_no_client_auth()
                .with_single_cert(vec![issued.cert.der().clone()], issued.signing_key.into())
                .unwrap();
            let port = serve("200 OK", info, Some(Arc::new(server).into()))
                .await
                .port();
            let refusal = format!(r#"{{"message":"TLS_REQUIRED","https_port":{port}}}"#);
            let plain = serve("403 Forbidden", &refusal, None).await;
            connect_error(plain, &registered_nsqd(), Some(&issued.cert.pem())).await
        };
        assert_eq!(connect("localhost", INFO).await, None);
        assert!(matches!(
            connect("other", INFO).await,
            Some(NsqdError::HttpsFails(_))
        ));
        let other_nsqd = connect("localhost", &INFO.replace("4150", "5150")).await;
        assert!(matches!(other_nsqd, Some(NsqdError::OtherNsqd(_))));
    }
}
