//! Sends requests to the endpoints of a cluster, in order, until one responds and has a quorum. Also declares the flags
//! that name the endpoints.
//!
//! | what happens at an endpoint | a read | a change |
//! |---|---|---|
//! | no connection, or it is still loading | next endpoint | next endpoint |
//! | it asks for the token in its data path, which the command lacks | next endpoint | next endpoint |
//! | it has no quorum | next endpoint; the least stale response is kept | next endpoint |
//! | 429 | retried there | retried there |
//! | the response is lost | next endpoint | the outcome is unknown; next endpoint only if it is safe to repeat |
//!
//! - `routes` has a typed method for each route. Only the probes of `health` and `dev` bypass this client.
//! - `lookupd` has those for reading a whole registry, which may belong to an nsqlookupd.
//! - `response` interprets what an endpoint has sent. PURE.
//! - `transport`, `address`, `credentials` and `token` say how to reach a member.
//! - `retry` repeats requests, and `concurrent` sends many at a time.
//! - `views` combines what the endpoints say about each other. PURE.

pub(super) mod address;
pub(super) mod concurrent;
pub(super) mod credentials;
pub(super) mod lookupd;
mod response;
pub(super) mod retry;
mod routes;
pub(super) mod token;
pub(super) mod transport;
pub(super) mod views;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use hyper::{Method, StatusCode};
use raftlookupd_raft::health::human_duration;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::sync::OnceCell;
use tokio::task::JoinSet;

use crate::cli::client::address::Address;
use crate::cli::client::credentials::{CONNECTION_HEADING, TlsArgs};
use crate::cli::client::retry::{Throttle, rate_limit_delay};
use crate::cli::client::token::Token;
use crate::cli::output::{OutputFormat, print_note};
use crate::config::ENDPOINTS_VAR;
use crate::error::{CliError, FailureKind};
use crate::http_client::{BufferedResponse, HttpClient, StreamingResponse};
use crate::nsqd::client::nsq_headers;
pub(super) use response::combine_failures;
use response::{
    EndpointResponse, Freshness, classify_request_error, decode_change, decode_json, interpret,
    interpret_error, unknown_if_lost,
};
pub(super) use routes::{HealthResponse, WithJson};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout of the check that a member is running, if there are other endpoints to try.
const ENDPOINT_CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// How long the check of an endpoint stays valid. A command can send thousands of requests.
const ENDPOINT_CHECK_TTL: Duration = Duration::from_secs(1);

/// How long an endpoint that has failed a required request is left out of the lists that a command reads again and again
/// from all endpoints. One that is merely slow is asked each time, because its connections can reveal a shared address.
const FAILED_ENDPOINT_BACKOFF: Duration = Duration::from_secs(5);

/// Timeout for a response that the command can do without.
const OPTIONAL_RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);

/// Timeout for a status that shows whether a member is running. It allows for a TLS handshake with a distant member.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// What to do if the endpoints belong to different clusters.
pub(super) const MIXED_CLUSTERS_ADVICE: &str = "Correct --endpoints, or compare --initial-cluster of all members: without it, each is a cluster of its own.";

/// Timeout for reading the state before or after a change. It allows for one endpoint that hangs.
const CURRENT_STATE_TIMEOUT: Duration = Duration::from_secs(4);

/// Longer than a member takes for a change.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);

/// Timeout for the headers of a streamed response: longer than a member takes for a snapshot.
const STREAM_START_TIMEOUT: Duration = Duration::from_secs(150);

/// Large enough for the names of very many topics.
const MAX_RESPONSE_BYTES: usize = 64 * 1024 * 1024;

/// A client of one cluster, or of one nsqlookupd.
pub(super) struct ClusterClient {
    http: HttpClient,
    endpoints: Vec<Address>,
    token: Option<Token>,
    /// The endpoints for which the token is meant: those with which the client was created.
    token_endpoints: Vec<Address>,
    response_timeout: Duration,
    throttle: Throttle,
    /// When each endpoint has last failed. Such endpoints are tried last.
    failed_endpoints: RefCell<BTreeMap<String, Instant>>,
    /// When each endpoint last passed the check that it is a member and does not hang.
    checked_at: RefCell<BTreeMap<String, Instant>>,
    /// Whether the user was told that responses are stale. A command can send thousands of requests.
    has_warned_stale: Cell<bool>,
    warns_if_stale: bool,
    /// Set once the clusters of the endpoints have been compared. Concurrent changes all wait for that.
    clusters_compared: OnceCell<()>,
    /// Whether the endpoint is [`LOCAL_ENDPOINT`], which the user may not have chosen.
    has_default_endpoint: bool,
}

/// The kind of a request, which determines whether it can be retried after a lost response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RequestKind {
    Read,
    /// A change that has the same effect and the same response if it is made twice.
    IdempotentChange,
    Change,
}

impl ClusterClient {
    /// Creates a client that sends this token, if any.
    pub(super) fn new(
        endpoints: Vec<Address>,
        tls_args: &TlsArgs,
        token: Option<Token>,
    ) -> Result<ClusterClient, CliError> {
        let tls = tls_args
            .client_config(&endpoints)
            .map_err(CliError::other)?;
        Ok(ClusterClient {
            http: transport::member_client(tls, CONNECT_TIMEOUT, nsq_headers(), None),
            token,
            token_endpoints: endpoints.clone(),
            endpoints,
            response_timeout: RESPONSE_TIMEOUT,
            throttle: Throttle::default(),
            failed_endpoints: RefCell::default(),
            checked_at: RefCell::default(),
            has_warned_stale: Cell::default(),
            warns_if_stale: true,
            clusters_compared: OnceCell::new(),
            has_default_endpoint: false,
        })
    }

    /// Creates a client from the values of `--endpoints`, the flags for TLS, and `--token-file`.
    pub(super) fn from_flags(
        endpoints: &[Address],
        tls_args: &TlsArgs,
        token_file: Option<&Path>,
    ) -> Result<ClusterClient, CliError> {
        Ok(ClusterClient {
            has_default_endpoint: matches!(endpoints, [only] if only.host_port() == LOCAL_ENDPOINT),
            ..ClusterClient::new(endpoints.to_vec(), tls_args, Token::load(token_file)?)?
        })
    }

    /// Sets the timeout of each response.
    pub(super) fn with_timeout(self, response_timeout: Duration) -> ClusterClient {
        ClusterClient {
            response_timeout,
            ..self
        }
    }

    /// For a command that reports a lost quorum itself. The warning has only one member's advice, which may be wrong.
    pub(super) fn without_stale_warning(self) -> ClusterClient {
        ClusterClient {
            warns_if_stale: false,
            ..self
        }
    }

    /// Replaces the endpoints. New ones get no token.
    pub(super) fn with_endpoints(self, endpoints: Vec<Address>) -> ClusterClient {
        ClusterClient { endpoints, ..self }
    }

    pub(super) fn has_default_endpoint(&self) -> bool {
        self.has_default_endpoint
    }

    /// The token, if it is meant for the address of this URL.
    fn token_for(&self, url: &str) -> Option<&Token> {
        let has_url = |endpoint: &Address| url.starts_with(&endpoint.url("/", &[]));
        self.token
            .as_ref()
            .filter(|_| self.token_endpoints.iter().any(has_url))
    }

    fn http_for(&self, url: &str) -> HttpClient {
        self.http
            .clone()
            .with_authorization(Arc::new(self.token_for(url).cloned()))
    }

    /// Explains a 401 for a request from which the token was withheld. Another endpoint may have HTTPS.
    fn check_token_was_sent(&self, url: &str, status: StatusCode) -> Result<(), CliError> {
        let is_withheld = |token: &Token| token.is_withheld_from(url);
        if status == StatusCode::UNAUTHORIZED && self.token_for(url).is_some_and(is_withheld) {
            let reason = "it requires a token, but the token from the environment is sent only over HTTPS: use an https:// endpoint";
            return Err(CliError::new(FailureKind::AccessDenied, reason));
        }
        Ok(())
    }

    /// Sends a GET request to the first endpoint that responds and has a quorum. If none has a quorum, returns the
    /// least stale response and prints a warning.
    async fn get<T: DeserializeOwned>(
        &self,
        path: &str,
        params: &[(&str, &str)],
    ) -> Result<T, CliError> {
        self.get_as(path, params, MAX_RESPONSE_BYTES).await
    }

    /// Like [`get`](Self::get), with another limit for the size of the response.
    async fn get_as<T: DeserializeOwned>(
        &self,
        path: &str,
        params: &[(&str, &str)],
        max_bytes: usize,
    ) -> Result<T, CliError> {
        self.request(RequestKind::Read, path, params, max_bytes, decode_json)
            .await
    }

    /// Reads the current state, so that a command can report whether its change has had an effect. The command should
    /// go on after an error, because a token may allow the change but not this read.
    async fn get_current_state<T: DeserializeOwned>(
        &self,
        path: &str,
        params: &[(&str, &str)],
    ) -> Result<T, CliError> {
        let params = [params, &[routes::LINEARIZABLE]].concat();
        let read = self.get_as(path, &params, MAX_RESPONSE_BYTES);
        let read = tokio::time::timeout(CURRENT_STATE_TIMEOUT, read).await;
        read.map_err(|error| CliError::new(FailureKind::Unreachable, error.to_string()))?
    }

    /// Reads the response of one endpoint, however stale.
    async fn get_from<T: DeserializeOwned>(
        &self,
        endpoint: &Address,
        path: &str,
        params: &[(&str, &str)],
    ) -> Result<T, CliError> {
        self.get_response_from(endpoint, path, params)
            .await?
            .content
    }

    async fn get_response_from<T: DeserializeOwned>(
        &self,
        endpoint: &Address,
        path: &str,
        params: &[(&str, &str)],
    ) -> Result<EndpointResponse<T>, CliError> {
        let url = endpoint.url(path, params);
        let sent = self.send(
            &Method::GET,
            &url,
            MAX_RESPONSE_BYTES,
            self.response_timeout,
        );
        interpret(&Method::GET, path, &sent.await?, decode_json)
    }

    /// Checks that an endpoint responds.
    pub(super) async fn ping(&self) -> Result<(), CliError> {
        self.request(RequestKind::Read, "/ping", &[], MAX_RESPONSE_BYTES, |_| {
            Ok(())
        })
        .await
    }

    /// Sends a change to the first endpoint that responds and has a quorum. It is made at most once.
    async fn post(&self, path: &str, params: &[(&str, &str)]) -> Result<Value, CliError> {
        self.request(
            RequestKind::Change,
            path,
            params,
            MAX_RESPONSE_BYTES,
            decode_change,
        )
        .await
    }

    /// Like [`post`](Self::post), for a change that is safe to repeat: if the response is lost, the next endpoint is
    /// tried.
    async fn post_idempotent(
        &self,
        path: &str,
        params: &[(&str, &str)],
    ) -> Result<Value, CliError> {
        self.request(
            RequestKind::IdempotentChange,
            path,
            params,
            MAX_RESPONSE_BYTES,
            decode_change,
        )
        .await
    }

    async fn request<T>(
        &self,
        kind: RequestKind,
        path: &str,
        params: &[(&str, &str)],
        max_bytes: usize,
        decode: fn(&[u8]) -> serde_json::Result<T>,
    ) -> Result<T, CliError> {
        let method = match kind {
            RequestKind::Read => Method::GET,
            RequestKind::IdempotentChange | RequestKind::Change => Method::POST,
        };
        if kind != RequestKind::Read {
            self.clusters_compared
                .get_or_init(|| self.warn_of_mixed_clusters())
                .await;
        }
        let attempt = async |endpoint: &Address| {
            let url = endpoint.url(path, params);
            let sent = self.send(&method, &url, max_bytes, self.response_timeout);
            interpret(&method, path, &sent.await?, decode)
        };
        self.with_failover(kind, attempt).await
    }

    /// Tries the endpoints in order, until one responds and has a quorum. A member without a quorum has changed
    /// nothing, and another member may have a quorum.
    async fn with_failover<T>(
        &self,
        kind: RequestKind,
        attempt: impl AsyncFn(&Address) -> Result<EndpointResponse<T>, CliError>,
    ) -> Result<T, CliError> {
        let mut failures = Vec::new();
        let mut best: Option<(&Address, EndpointResponse<T>)> = None;
        for endpoint in self.ordered_endpoints() {
            let checked_attempt = async {
                if kind != RequestKind::Read || self.endpoints.len() > 1 {
                    self.check_endpoint(endpoint).await?;
                }
                attempt(endpoint).await
            };
            let is_final = match checked_attempt.await {
                Ok(response) => {
                    let freshness = response.freshness;
                    let best_so_far = best.as_ref().map(|(_, best)| best.freshness);
                    if best_so_far.is_none_or(|best| freshness < best) {
                        best = Some((endpoint, response));
                    }
                    freshness == Freshness::Current
                }
                Err(error) => {
                    let is_lost = error.kind == FailureKind::OutcomeUnknown;
                    self.record_failure(endpoint);
                    failures.push(error.context(endpoint));
                    is_lost && kind == RequestKind::Change
                }
            };
            if is_final {
                break;
            }
        }
        let outcome = match best {
            Some((endpoint, response)) => {
                self.warn_if_stale(endpoint, response.freshness).await;
                match response.content {
                    Ok(content) => Ok(content),
                    Err(error) => Err(self.add_health_context(endpoint, error).await),
                }
            }
            None => Err(self.add_endpoints_advice(combine_failures(&failures))),
        };
        outcome.map_err(|error| unknown_if_lost(error, &failures))
    }

    /// Says how to name other members, if the default endpoint is unreachable.
    pub(super) fn add_endpoints_advice(&self, mut error: CliError) -> CliError {
        if self.has_default_endpoint && error.kind == FailureKind::Unreachable {
            error.reason += &format!(
                "\nto use other members, list their HTTP addresses in --endpoints or {ENDPOINTS_VAR}"
            );
        }
        error
    }

    /// Tells the user when responses become stale.
    async fn warn_if_stale(&self, endpoint: &Address, freshness: Freshness) {
        if matches!(freshness, Freshness::Current | Freshness::NoQuorum) {
            self.has_warned_stale.set(false);
            return;
        }
        if !self.warns_if_stale || self.has_warned_stale.replace(true) {
            return;
        }
        let Freshness::Stale(time) = freshness else {
            return print_note(&format!(
                "stale: {endpoint} has no registry yet, and knows only what its connected nsqds have registered"
            ));
        };
        let health = self.health_of(endpoint).await.unwrap_or_default();
        let time = human_duration(time);
        let problems = health.complaints.join("; ");
        let note = if problems.is_empty() {
            format!("stale: changes of the last {time} may be missing")
        } else if health.quorum {
            format!("stale: changes of the last {time} may be missing: {problems}")
        } else {
            // The problem that reports a lost quorum already says how stale the member is.
            format!("stale: {problems}")
        };
        print_note(&note);
    }

    /// Appends the cluster's health problems, one on each line, to an error that they may have caused.
    async fn add_health_context(&self, endpoint: &Address, error: CliError) -> CliError {
        use FailureKind::{NoQuorum, NoSpace, OutcomeUnknown};
        if !matches!(error.kind, NoQuorum | NoSpace | OutcomeUnknown) {
            return error;
        }
        let mut lines = self
            .health_of(endpoint)
            .await
            .unwrap_or_default()
            .complaints;
        lines.insert(0, error.reason);
        CliError::new(error.kind, lines.join("\n"))
    }

    /// Returns the response of each endpoint, if there are several endpoints. Slow endpoints are left out.
    async fn get_from_each<T: DeserializeOwned + Send + 'static>(
        &self,
        path: &str,
        params: &[(&str, &str)],
    ) -> BTreeMap<String, T> {
        self.get_from_each_within(
            &self.endpoints,
            path,
            params,
            OPTIONAL_RESPONSE_TIMEOUT,
            Duration::MAX,
        )
        .await
    }

    /// Like [`get`](Self::get), but also returns the responses of the other endpoints, unless they are slow.
    async fn get_with_others<T: DeserializeOwned + Send + 'static>(
        &self,
        path: &str,
        params: &[(&str, &str)],
    ) -> Result<(T, Vec<T>), CliError> {
        let attempt = async |endpoint: &Address| {
            let response = self.get_response_from(endpoint, path, params).await?;
            Ok(EndpointResponse {
                content: response.content.map(|content| (endpoint.clone(), content)),
                freshness: response.freshness,
            })
        };
        let (chosen, content) = self.with_failover(RequestKind::Read, attempt).await?;
        let mut others = self.endpoints.clone();
        others.retain(|endpoint| *endpoint != chosen && !self.has_just_failed(endpoint));
        let responses = self
            .get_from_each_within(&others, path, params, STATUS_TIMEOUT, Duration::MAX)
            .await;
        Ok((content, responses.into_values().collect()))
    }

    /// `timeout` starts once a name is resolved, and `total_timeout` includes the resolution.
    async fn get_from_each_within<T: DeserializeOwned + Send + 'static>(
        &self,
        endpoints: &[Address],
        path: &str,
        params: &[(&str, &str)],
        timeout: Duration,
        total_timeout: Duration,
    ) -> BTreeMap<String, T> {
        let mut requests = JoinSet::new();
        for endpoint in endpoints.iter().filter(|_| self.endpoints.len() > 1) {
            let name = endpoint.to_string();
            let url = endpoint.url(path, params);
            let http = self.http_for(&url);
            requests.spawn(async move {
                let request = http.request(&Method::GET, &url, MAX_RESPONSE_BYTES, timeout);
                let response = tokio::time::timeout(total_timeout, request).await.ok()?;
                Some((name, serde_json::from_slice(&response.ok()?.body).ok()?))
            });
        }
        requests.join_all().await.into_iter().flatten().collect()
    }

    pub(super) fn endpoint_count(&self) -> usize {
        self.endpoints.len()
    }

    async fn warn_of_mixed_clusters(&self) {
        let statuses = self.statuses_within(STATUS_TIMEOUT).await;
        let mut clusters: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for (endpoint, status) in statuses {
            clusters
                .entry(status.cluster_id)
                .or_default()
                .push(endpoint);
        }
        if clusters.len() > 1 {
            let groups: Vec<_> = clusters
                .values()
                .map(|endpoints| endpoints.join(", "))
                .collect();
            print_note(&format!(
                "warning: the endpoints belong to different clusters ({}), and a change reaches only one of them",
                groups.join("; ")
            ));
            print_note(&format!("  {MIXED_CLUSTERS_ADVICE}"));
        }
    }

    fn record_failure(&self, endpoint: &Address) {
        self.failed_endpoints
            .borrow_mut()
            .insert(endpoint.to_string(), Instant::now());
    }

    fn has_just_failed(&self, endpoint: &Address) -> bool {
        let failed_at = self
            .failed_endpoints
            .borrow()
            .get(&endpoint.to_string())
            .copied();
        failed_at.is_some_and(|at| at.elapsed() < FAILED_ENDPOINT_BACKOFF)
    }

    /// The endpoints, with those that have failed earlier at the end.
    fn ordered_endpoints(&self) -> Vec<&Address> {
        let failed_endpoints = self.failed_endpoints.borrow();
        let mut endpoints: Vec<&Address> = self.endpoints.iter().collect();
        endpoints.sort_by_key(|endpoint| failed_endpoints.contains_key(&endpoint.to_string()));
        endpoints
    }

    /// Checks that the endpoint does not hang and is not an nsqd. An nsqd has the same paths for topics and channels,
    /// and would delete their messages.
    pub(super) async fn check_endpoint(&self, endpoint: &Address) -> Result<(), CliError> {
        let name = endpoint.to_string();
        let checked = self.checked_at.borrow().get(&name).copied();
        if checked.is_some_and(|at| at.elapsed() < ENDPOINT_CHECK_TTL) {
            return Ok(());
        }
        let url = endpoint.url("/info", &[]);
        let timeout = match self.endpoints.len() {
            1 => self.response_timeout,
            _ => ENDPOINT_CHECK_TIMEOUT,
        };
        let sent = self.send(&Method::GET, &url, MAX_RESPONSE_BYTES, timeout);
        if response::is_nsqd_info(&sent.await?.body) {
            let reason = "it is an nsqd: use the HTTP address of a member";
            return Err(CliError::new(FailureKind::WrongServer, reason));
        }
        self.checked_at.borrow_mut().insert(name, Instant::now());
        Ok(())
    }

    async fn send(
        &self,
        method: &Method,
        url: &str,
        max_bytes: usize,
        timeout: Duration,
    ) -> Result<BufferedResponse, CliError> {
        let http = self.http_for(url);
        let sent = self.throttle.send(
            async || http.request(method, url, max_bytes, timeout).await,
            |sent| rate_limit_delay(sent.as_ref().ok()?.status, &sent.as_ref().ok()?.headers),
        );
        let response = sent
            .await
            .map_err(|error| classify_request_error(method, &error))?;
        self.check_token_was_sent(url, response.status)?;
        Ok(response)
    }

    /// Starts streaming a long response from the first endpoint that responds and has a quorum.
    async fn stream(
        &self,
        path: &str,
        params: &[(&str, &str)],
    ) -> Result<StreamingResponse, CliError> {
        let open = async |endpoint: &Address| self.open_stream(&endpoint.url(path, params)).await;
        self.with_failover(RequestKind::Read, open).await
    }

    async fn open_stream(
        &self,
        url: &str,
    ) -> Result<EndpointResponse<StreamingResponse>, CliError> {
        let classify = |error| classify_request_error(&Method::GET, &error);
        let http = self.http_for(url);
        let opened = self.throttle.send(
            async || http.get_streaming(url, STREAM_START_TIMEOUT).await,
            |opened| {
                let opened = opened.as_ref().ok()?;
                rate_limit_delay(opened.status(), opened.headers())
            },
        );
        let streaming = opened.await.map_err(classify)?;
        self.check_token_was_sent(url, streaming.status())?;
        if streaming.status().is_success() {
            return Ok(EndpointResponse {
                content: Ok(streaming),
                freshness: Freshness::Current,
            });
        }
        let response = streaming.read_to_end(MAX_RESPONSE_BYTES, self.response_timeout);
        interpret_error(&Method::GET, &response.await.map_err(classify)?)
    }
}

/// Where a member listens by default.
pub(super) const LOCAL_ENDPOINT: &str = "127.0.0.1:4161";

/// The endpoints of a command without `--endpoints`: those in the environment, or this machine's member.
pub(super) static DEFAULT_ENDPOINTS: LazyLock<String> =
    LazyLock::new(|| endpoints_variable().unwrap_or_else(|| LOCAL_ENDPOINT.into()));

fn endpoints_variable() -> Option<String> {
    let value = std::env::var_os(ENDPOINTS_VAR)?;
    Some(value.display().to_string()).filter(|value| !value.trim().is_empty())
}

/// The endpoints in the environment, for commands whose default is not simply [`DEFAULT_ENDPOINTS`].
pub(super) fn endpoints_from_environment() -> Result<Option<Vec<Address>>, CliError> {
    let parse = |value: String| {
        let endpoints: Result<_, _> = value.split(',').map(Address::parse).collect();
        endpoints.map_err(|reason| {
            let reason =
                format!("invalid value {value:?} for {ENDPOINTS_VAR}: each address {reason}");
            CliError::new(FailureKind::Usage, reason)
        })
    };
    endpoints_variable().map(parse).transpose()
}

/// The flags that select the endpoints, the credentials and the output format.
#[derive(Debug, clap::Args)]
pub(super) struct ClientArgs {
    /// Comma-separated HTTP addresses of members; the first member that responds and has a quorum is used. Set
    /// RAFTLOOKUPD_ENDPOINTS to change the default
    #[arg(long, global = true, value_name = "ADDRESS,...", value_delimiter = ',',
        value_parser = Address::parse, default_value = DEFAULT_ENDPOINTS.as_str(), help_heading = CONNECTION_HEADING, display_order = 0)]
    pub(super) endpoints: Vec<Address>,
    /// File containing an access token, if the cluster requires one [default: the token in RAFTLOOKUPD_TOKEN, or
    /// RAFTLOOKUPD_TOKEN_FILE]
    #[arg(long, global = true, value_name = "FILE", help_heading = CONNECTION_HEADING, display_order = 1)]
    pub(super) token_file: Option<PathBuf>,
    #[command(flatten)]
    pub(super) tls_args: TlsArgs,
    /// Output format
    #[arg(long, global = true, value_enum, default_value_t = OutputFormat::Table, display_order = 100)]
    pub(super) output: OutputFormat,
}

impl ClientArgs {
    /// Creates a client of these endpoints.
    pub(super) fn client(&self) -> Result<ClusterClient, CliError> {
        ClusterClient::from_flags(&self.endpoints, &self.tls_args, self.token_file.as_deref())
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::TcpListener;

    use super::*;

    /// The connection is closed by a task, while this thread waits for the server.
    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn no_change_is_sent_to_an_nsqd() {
        let nsqd = TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoint = Address::parse(&nsqd.local_addr().unwrap().to_string()).unwrap();
        let server = std::thread::spawn(move || {
            let (mut stream, _) = nsqd.accept().unwrap();
            let mut request = [0; 4096];
            let length = stream.read(&mut request).unwrap();
            let info = r#"{"version":"1.3.0","http_port":4151,"tcp_port":4150}"#;
            let head = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n", info.len());
            stream.write_all((head + info).as_bytes()).unwrap();
            assert!(request[..length].starts_with(b"GET /info "));
            // Until the client hangs up.
            std::io::read_to_string(stream).unwrap()
        });
        let client = ClusterClient::new(vec![endpoint], &TlsArgs::default(), None).unwrap();
        let deleted = client.post("/topic/delete", &[("topic", "orders")]).await;
        let error = deleted.unwrap_err();
        assert_eq!(error.kind, FailureKind::WrongServer);
        assert!(error.reason.contains("it is an nsqd"), "{error}");
        drop(client);
        // The connection is closed by a task of this runtime.
        let joined = tokio::task::spawn_blocking(move || server.join().unwrap());
        assert_eq!(joined.await.unwrap(), "");
    }

    #[test]
    fn only_an_unreachable_default_endpoint_gets_the_advice_to_name_others() {
        use clap::{Args, FromArgMatches};
        for (endpoints, kind, has_advice) in [
            (LOCAL_ENDPOINT, FailureKind::Unreachable, true),
            (LOCAL_ENDPOINT, FailureKind::OutcomeUnknown, false),
            ("host1:4161", FailureKind::Unreachable, false),
        ] {
            let command = ClientArgs::augment_args(clap::Command::new("status"));
            let matches = command.get_matches_from(["status", "--endpoints", endpoints]);
            let client = ClientArgs::from_arg_matches(&matches)
                .unwrap()
                .client()
                .unwrap();
            let error = client.add_endpoints_advice(CliError::new(kind, "failed"));
            assert_eq!(error.reason.contains("--endpoints"), has_advice, "{error}");
        }
    }
}
