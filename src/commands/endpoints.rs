//! Sends requests to the endpoints of a cluster, in order, until one responds and has a quorum. Also declares the flags
//! that name the endpoints.
//!
//! | what happens at an endpoint | a read | a change |
//! |---|---|---|
//! | no connection, or it is still loading | next endpoint | next endpoint |
//! | it has no quorum | next endpoint; the least stale response is kept | next endpoint |
//! | 429 | retried there | retried there |
//! | the response is lost | next endpoint | the outcome is unknown; next endpoint only if it is safe to repeat |
//!
//! - `response` interprets what an endpoint has sent. PURE.

mod response;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use axum::body::Bytes;
use hyper::Method;
use hyper::header::{ACCEPT, AUTHORIZATION, HeaderMap, HeaderValue};
use raftlookupd_raft::health::for_people;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::task::JoinSet;

use crate::api::{ClusterHealth, ClusterStatus};
use crate::commands::address::Address;
use crate::commands::credentials::{Https, authorization};
use crate::commands::http_client::{Answer, Arriving, HttpClient, NoAnswer};
use crate::commands::output::{Output, note};
use crate::commands::retry::{Throttle, rate_limit_delay};
use crate::config::ENDPOINTS;
use crate::error::{Failed, FailureKind};
use response::{
    EndpointResponse, Freshness, all_failed, decode_change, decode_json, interpret, no_response,
    refusal, unknown_if_lost,
};

const CONNECT: Duration = Duration::from_secs(2);

/// Timeout of the check that a member is running, if there are other endpoints to try.
const ALIVE: Duration = Duration::from_secs(2);

/// How long the check of an endpoint stays valid. A command can send thousands of requests.
const SOUND: Duration = Duration::from_secs(1);

/// Timeout for a response that the command can do without.
const SOON: Duration = Duration::from_millis(500);

/// Longer than a member takes for a change.
const ANSWER: Duration = Duration::from_secs(20);

/// Timeout for the headers of a streamed response: longer than a member takes for a snapshot.
const BEGINNING: Duration = Duration::from_secs(150);

/// Timeout for each chunk of a streamed response.
const PIECE: Duration = Duration::from_secs(60);

/// Large enough for the names of very many topics.
pub(super) const MAX_RESPONSE_BYTES: usize = 64 * 1024 * 1024;

/// A client of one cluster, or of one nsqlookupd.
pub(super) struct ClusterClient {
    http: HttpClient,
    endpoints: Vec<Address>,
    response_timeout: Duration,
    throttle: Throttle,
    /// Endpoints that have failed. They are tried last.
    silent: RefCell<BTreeSet<String>>,
    /// When each endpoint last passed the check that it is a member and does not hang.
    checked: RefCell<BTreeMap<String, Instant>>,
    /// Whether the user was told that responses are stale. A command can send thousands of requests.
    is_stale: Cell<bool>,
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
    /// Creates a client that sends this `Authorization` header, if any.
    pub(super) fn new(
        endpoints: Vec<Address>,
        https: &Https,
        token: Option<HeaderValue>,
    ) -> Result<ClusterClient, Failed> {
        let mut headers = HeaderMap::new();
        // Before 1.0, nsqlookupd answered in another form unless it was asked for this one.
        let form = HeaderValue::from_static("application/vnd.nsq; version=1.0");
        headers.insert(ACCEPT, form);
        headers.extend(token.map(|token| (AUTHORIZATION, token)));
        let tls = https.tls(&endpoints).map_err(Failed::other)?;
        Ok(ClusterClient {
            http: HttpClient::new(tls, CONNECT, headers),
            endpoints,
            response_timeout: ANSWER,
            throttle: Throttle::default(),
            silent: RefCell::default(),
            checked: RefCell::default(),
            is_stale: Cell::default(),
        })
    }

    /// Sets the timeout of each response.
    pub(super) fn with_timeout(self, response_timeout: Duration) -> ClusterClient {
        ClusterClient {
            response_timeout,
            ..self
        }
    }

    /// Sends a GET request to the first endpoint that responds and has a quorum. If none has a quorum, returns the
    /// least stale response and prints a warning.
    pub(super) async fn get(&self, path: &str) -> Result<Value, Failed> {
        self.read(path, &[]).await
    }

    /// Like [`get`](Self::get), with query parameters.
    pub(super) async fn read(
        &self,
        path: &str,
        arguments: &[(&str, &str)],
    ) -> Result<Value, Failed> {
        self.read_as(path, arguments, MAX_RESPONSE_BYTES).await
    }

    /// Like [`read`](Self::read), for a response that is not printed as JSON. A struct takes a fraction of the memory
    /// of a [`Value`].
    pub(super) async fn read_as<T: DeserializeOwned>(
        &self,
        path: &str,
        arguments: &[(&str, &str)],
        max_bytes: usize,
    ) -> Result<T, Failed> {
        let read = async |endpoint: &Address| {
            let url = endpoint.url(path, arguments);
            let response = self.send(&Method::GET, &url, max_bytes).await?;
            interpret(&Method::GET, path, &response, decode_json)
        };
        self.first(RequestKind::Read, read).await
    }

    /// Reads the response of one endpoint, however stale.
    pub(super) async fn read_at<T: DeserializeOwned>(
        &self,
        endpoint: &Address,
        path: &str,
        arguments: &[(&str, &str)],
    ) -> Result<T, Failed> {
        let url = endpoint.url(path, arguments);
        let response = self.send(&Method::GET, &url, MAX_RESPONSE_BYTES).await?;
        interpret(&Method::GET, path, &response, decode_json)?.content
    }

    /// Checks that an endpoint responds.
    pub(super) async fn ping(&self) -> Result<(), Failed> {
        let ping = async |endpoint: &Address| {
            let url = endpoint.url("/ping", &[]);
            let response = self.send(&Method::GET, &url, MAX_RESPONSE_BYTES).await?;
            interpret(&Method::GET, "/ping", &response, |_| Ok(()))
        };
        self.first(RequestKind::Read, ping).await
    }

    /// Sends a change to the first endpoint that responds and has a quorum. It is made at most once.
    pub(super) async fn post(
        &self,
        path: &str,
        arguments: &[(&str, &str)],
    ) -> Result<Value, Failed> {
        self.change(RequestKind::Change, path, arguments).await
    }

    /// Like [`post`](Self::post), for a change that is safe to repeat: if the response is lost, the next endpoint is
    /// tried.
    pub(super) async fn post_idempotent(
        &self,
        path: &str,
        arguments: &[(&str, &str)],
    ) -> Result<Value, Failed> {
        self.change(RequestKind::IdempotentChange, path, arguments)
            .await
    }

    async fn change(
        &self,
        kind: RequestKind,
        path: &str,
        arguments: &[(&str, &str)],
    ) -> Result<Value, Failed> {
        let post = async |endpoint: &Address| {
            let url = endpoint.url(path, arguments);
            let response = self.send(&Method::POST, &url, MAX_RESPONSE_BYTES).await?;
            interpret(&Method::POST, path, &response, decode_change)
        };
        self.first(kind, post).await
    }

    /// Tries the endpoints in order, until one responds and has a quorum. A member without a quorum has changed
    /// nothing, and another member may have a quorum.
    async fn first<T>(
        &self,
        kind: RequestKind,
        attempt: impl AsyncFn(&Address) -> Result<EndpointResponse<T>, Failed>,
    ) -> Result<T, Failed> {
        let mut failures = Vec::new();
        let mut best: Option<(&Address, EndpointResponse<T>)> = None;
        for endpoint in self.in_order() {
            let checked_attempt = async {
                if kind != RequestKind::Read || self.endpoints.len() > 1 {
                    self.check(endpoint).await?;
                }
                attempt(endpoint).await
            };
            let is_final = match checked_attempt.await {
                Ok(response) => {
                    let freshness = response.freshness;
                    if best
                        .as_ref()
                        .is_none_or(|(_, best)| freshness < best.freshness)
                    {
                        best = Some((endpoint, response));
                    }
                    freshness == Freshness::Current
                }
                Err(failed) => {
                    let is_lost = failed.kind == FailureKind::Unknown;
                    self.silent.borrow_mut().insert(endpoint.to_string());
                    failures.push(failed.context(endpoint));
                    is_lost && kind == RequestKind::Change
                }
            };
            if is_final {
                break;
            }
        }
        let outcome = match best {
            Some((endpoint, response)) => {
                self.note_staleness(endpoint, response.freshness).await;
                self.explained(endpoint, response.content).await
            }
            None => Err(all_failed(&failures)),
        };
        outcome.map_err(|failed| unknown_if_lost(failed, &failures))
    }

    /// Tells the user when responses become stale.
    async fn note_staleness(&self, endpoint: &Address, freshness: Freshness) {
        let Freshness::Stale(time) = freshness else {
            self.is_stale.set(false);
            return;
        };
        if self.is_stale.replace(true) {
            return;
        }
        let health = self.health(endpoint).await;
        let (time, reason) = (for_people(time), reason(&health));
        if health.quorum || reason.is_empty() {
            note(&format!(
                "stale: changes of the last {time} may be missing{reason}"
            ));
        } else {
            // The problem that reports a lost quorum already says how stale the member is.
            note(&format!("stale{reason}"));
        }
    }

    /// Appends the cluster's health problems to an error that they may have caused.
    async fn explained<T>(
        &self,
        endpoint: &Address,
        content: Result<T, Failed>,
    ) -> Result<T, Failed> {
        let failed = match content {
            Err(failed)
                if matches!(
                    failed.kind,
                    FailureKind::NoQuorum | FailureKind::NoSpace | FailureKind::Unknown
                ) =>
            {
                failed
            }
            content => return content,
        };
        let reason = reason(&self.health(endpoint).await);
        Err(Failed {
            reason: failed.reason + &reason,
            ..failed
        })
    }

    /// Returns the response of each endpoint, if there are several endpoints. Slow endpoints are left out.
    pub(super) async fn read_each<T: DeserializeOwned + Send + 'static>(
        &self,
        path: &str,
        arguments: &[(&str, &str)],
    ) -> BTreeMap<String, T> {
        let mut asked = JoinSet::new();
        for endpoint in self.endpoints.iter().filter(|_| self.endpoints.len() > 1) {
            let (name, url) = (endpoint.to_string(), endpoint.url(path, arguments));
            let http = self.http.clone();
            asked.spawn(async move {
                let answer = http
                    .ask(&Method::GET, &url, MAX_RESPONSE_BYTES, SOON)
                    .await
                    .ok()?;
                Some((name, serde_json::from_slice(&answer.body).ok()?))
            });
        }
        asked.join_all().await.into_iter().flatten().collect()
    }

    /// The endpoints whose members belong to another cluster than this one.
    pub(super) async fn outside(&self, cluster_id: &str) -> Vec<String> {
        let mut all = self.read_each("/cluster/status", &[]).await;
        all.retain(|_, status: &mut ClusterStatus| status.cluster_id != cluster_id);
        all.into_keys().collect()
    }

    /// A member's report on the cluster's health; the default value if the request fails.
    async fn health(&self, endpoint: &Address) -> ClusterHealth {
        self.read_at(endpoint, "/cluster/health", &[])
            .await
            .unwrap_or_default()
    }

    /// The endpoints, with those that have failed earlier at the end.
    fn in_order(&self) -> Vec<&Address> {
        let silent = self.silent.borrow();
        let mut endpoints: Vec<&Address> = self.endpoints.iter().collect();
        endpoints.sort_by_key(|endpoint| silent.contains(&endpoint.to_string()));
        endpoints
    }

    /// Checks that the endpoint does not hang and is not an nsqd. An nsqd has the same paths for topics and channels,
    /// and would delete their messages.
    async fn check(&self, endpoint: &Address) -> Result<(), Failed> {
        let name = endpoint.to_string();
        let checked = self.checked.borrow().get(&name).copied();
        if checked.is_some_and(|at| at.elapsed() < SOUND) {
            return Ok(());
        }
        let url = endpoint.url("/info", &[]);
        let timeout = match self.endpoints.len() {
            1 => self.response_timeout,
            _ => ALIVE,
        };
        let response = self
            .send_within(&Method::GET, &url, MAX_RESPONSE_BYTES, timeout)
            .await?;
        let info = serde_json::from_slice::<Value>(&response.body).unwrap_or_default();
        if info.get("tcp_port").is_some() {
            let reason = "it is an nsqd: use the HTTP address of a member";
            return Err(Failed::new(FailureKind::WrongServer, reason));
        }
        self.checked.borrow_mut().insert(name, Instant::now());
        Ok(())
    }

    async fn send(&self, method: &Method, url: &str, max_bytes: usize) -> Result<Answer, Failed> {
        self.send_within(method, url, max_bytes, self.response_timeout)
            .await
    }

    async fn send_within(
        &self,
        method: &Method,
        url: &str,
        max_bytes: usize,
        timeout: Duration,
    ) -> Result<Answer, Failed> {
        let sent = self.throttle.send(
            async || self.http.ask(method, url, max_bytes, timeout).await,
            |sent| rate_limit_delay(sent.as_ref().ok()?.status, &sent.as_ref().ok()?.headers),
        );
        sent.await.map_err(|error| no_response(method, &error))
    }

    /// Starts streaming a long response from the first endpoint that responds and has a quorum.
    pub(super) async fn stream(
        &self,
        path: &str,
        arguments: &[(&str, &str)],
    ) -> Result<AnswerStream, Failed> {
        let begin = async |endpoint: &Address| self.begin(&endpoint.url(path, arguments)).await;
        self.first(RequestKind::Read, begin).await
    }

    async fn begin(&self, url: &str) -> Result<EndpointResponse<AnswerStream>, Failed> {
        let failed = |error| no_response(&Method::GET, &error);
        let begun = self.throttle.send(
            async || self.http.begin(url, BEGINNING).await,
            |begun| {
                rate_limit_delay(
                    begun.as_ref().ok()?.status(),
                    begun.as_ref().ok()?.headers(),
                )
            },
        );
        let arriving = begun.await.map_err(failed)?;
        if arriving.status().is_success() {
            return Ok(EndpointResponse {
                content: Ok(AnswerStream(arriving)),
                freshness: Freshness::Current,
            });
        }
        let response = arriving.rest(MAX_RESPONSE_BYTES, self.response_timeout);
        refusal(&Method::GET, &response.await.map_err(failed)?)
    }
}

/// A long response that is being read.
pub(super) struct AnswerStream(Arriving);

impl AnswerStream {
    /// The length of the response, if known.
    pub(super) fn length(&self) -> Option<u64> {
        self.0.length()
    }

    /// Returns the next chunk; `None` at the end.
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, NoAnswer> {
        self.0.next(PIECE).await
    }
}

/// Formats the problems of the cluster as a suffix that starts with a colon; empty if there are none.
fn reason(health: &ClusterHealth) -> String {
    if health.complaints.is_empty() {
        String::new()
    } else {
        format!(": {}", health.complaints.join("; "))
    }
}

/// Deserializes a response.
pub(super) fn parse<T: DeserializeOwned>(answer: &Value) -> Result<T, Failed> {
    T::deserialize(answer).map_err(|error| {
        let what = format!("cannot parse the response: {error}");
        Failed::new(FailureKind::Failed, what)
    })
}

/// Where a member listens by default.
pub(super) const DEFAULT_ENDPOINT: &str = "127.0.0.1:4161";

/// The endpoints of a command without `--endpoints`: those in the environment, or this machine's member.
pub(super) static OWN_ENDPOINTS: LazyLock<String> =
    LazyLock::new(|| endpoints_variable().unwrap_or_else(|| DEFAULT_ENDPOINT.into()));

fn endpoints_variable() -> Option<String> {
    let value = std::env::var_os(ENDPOINTS)?.to_string_lossy().into_owned();
    (!value.trim().is_empty()).then_some(value)
}

/// The endpoints in the environment, for commands whose default is not simply [`OWN_ENDPOINTS`].
pub(super) fn endpoints_from_environment() -> Result<Option<Vec<Address>>, Failed> {
    let parse = |value: String| {
        let endpoints: Result<_, _> = value.split(',').map(Address::parse).collect();
        endpoints.map_err(|reason| {
            let reason = format!("invalid value {value:?} for {ENDPOINTS}: each address {reason}");
            Failed::new(FailureKind::Usage, reason)
        })
    };
    endpoints_variable().map(parse).transpose()
}

/// The flags that select the endpoints, the credentials and the output format.
#[derive(Debug, clap::Args)]
pub(super) struct Target {
    /// Comma-separated HTTP addresses of members; the first member that responds and has a quorum is used. Set
    /// RAFTLOOKUPD_ENDPOINTS to change the default
    #[arg(long, global = true, value_name = "ADDRESS,...", value_delimiter = ',',
        value_parser = Address::parse, default_value = OWN_ENDPOINTS.as_str())]
    pub(super) endpoints: Vec<Address>,
    /// File containing an access token, if the cluster requires one [default: the token in RAFTLOOKUPD_TOKEN]
    #[arg(long, global = true, value_name = "FILE")]
    pub(super) token_file: Option<PathBuf>,
    #[command(flatten)]
    pub(super) https: Https,
    /// Output format
    #[arg(long, global = true, value_enum, default_value_t = Output::Table)]
    pub(super) output: Output,
}

impl Target {
    /// Creates a client of these endpoints.
    pub(super) fn client(&self) -> Result<ClusterClient, Failed> {
        let token = authorization(self.token_file.as_deref())?;
        ClusterClient::new(self.endpoints.clone(), &self.https, token)
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::TcpListener;

    use super::*;

    /// The connection is closed by a task, while this thread waits for the server.
    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn nothing_is_changed_at_an_nsqd() {
        let nsqd = TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoint = Address::parse(&nsqd.local_addr().unwrap().to_string()).unwrap();
        let server = std::thread::spawn(move || {
            let (mut stream, _) = nsqd.accept().unwrap();
            let mut request = [0; 4096];
            let length = stream.read(&mut request).unwrap();
            let info = r#"{"version":"1.3.0","http_port":4151,"tcp_port":4150}"#;
            let head = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n", info.len());
            stream.write_all((head + info).as_bytes()).unwrap();
            // Until the client hangs up.
            let mut rest = String::new();
            stream.read_to_string(&mut rest).unwrap();
            (
                String::from_utf8_lossy(&request[..length]).into_owned(),
                rest,
            )
        });
        let client = ClusterClient::new(vec![endpoint], &Https::default(), None).unwrap();
        let failed = client
            .post("/topic/delete", &[("topic", "orders")])
            .await
            .unwrap_err();
        assert_eq!(failed.kind, FailureKind::WrongServer);
        assert!(failed.reason.contains("it is an nsqd"), "{failed}");
        drop(client);
        // The connection is closed by a task of this runtime.
        let joined = tokio::task::spawn_blocking(move || server.join().unwrap());
        let (first, rest) = joined.await.unwrap();
        assert!(first.starts_with("GET /info "), "{first}");
        assert_eq!(rest, "");
    }
}
