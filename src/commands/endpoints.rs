//! Sends requests to the endpoints of a cluster, in order, until one responds and has a quorum. Declares the flags that
//! name them.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use axum::body::Bytes;
use hyper::Method;
use hyper::header::{AUTHORIZATION, HeaderMap};
use raftlookupd_raft::health::for_people;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::task::JoinSet;

use crate::api::{ClusterHealth, ClusterStatus, ErrorMessage};
use crate::commands::address::Address;
use crate::commands::credentials::{ADVICE, Https, authorization};
use crate::commands::http_client::{Arriving, HttpClient, NoAnswer};
use crate::commands::output::{Output, note, printable};
use crate::config::ENDPOINTS;
use crate::error::{Failed, FailureKind};

/// Deadline for connecting.
const CONNECT: Duration = Duration::from_secs(2);

/// Deadline for a member to show that it runs, if there are others to ask.
const ALIVE: Duration = Duration::from_secs(2);

/// How long a check of an endpoint holds, since a command can send thousands of requests.
const SOUND: Duration = Duration::from_secs(1);

/// Deadline for a response that is only worth a short wait.
const SOON: Duration = Duration::from_millis(500);

/// Deadline for a response: longer than a member takes for a change.
const ANSWER: Duration = Duration::from_secs(20);

/// Deadline for the start of a long response: longer than a member takes for a snapshot.
const BEGINNING: Duration = Duration::from_secs(150);

/// Deadline for each further chunk.
const PIECE: Duration = Duration::from_secs(60);

/// Size limit of a response, in bytes: the names of very many topics.
const LONGEST: usize = 64 * 1024 * 1024;

/// A client of one cluster.
pub(super) struct ClusterClient {
    http: HttpClient,
    endpoints: Vec<Address>,
    /// Those that did not answer. They are asked last.
    silent: RefCell<BTreeSet<String>>,
    /// When an endpoint has last shown that it is a member and does not hang.
    checked: RefCell<BTreeMap<String, Instant>>,
}

/// A response, or an error response.
struct Answer<T> {
    content: Result<T, Failed>,
    freshness: Freshness,
}

/// Whether the member that has responded has a quorum. The best comes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Freshness {
    /// It has one.
    Current,
    /// It has none, and may have missed the changes of this time.
    Stale(Duration),
    /// It has none, and says so in its answer.
    Isolated,
}

impl ClusterClient {
    pub(super) fn new(
        endpoints: Vec<Address>,
        https: &Https,
        token_file: Option<&Path>,
    ) -> Result<ClusterClient, Failed> {
        let token = authorization(token_file)?;
        let mut headers = HeaderMap::new();
        headers.extend(token.map(|token| (AUTHORIZATION, token)));
        let tls = https.tls(&endpoints);
        let tls = tls.map_err(|reason| Failed::new(FailureKind::Failed, reason))?;
        Ok(ClusterClient {
            http: HttpClient::new(tls, CONNECT, headers),
            endpoints,
            silent: RefCell::default(),
            checked: RefCell::default(),
        })
    }

    /// Sends a GET request to the first endpoint that responds and has a quorum. If none has one, returns
    /// the least stale answer, and says so.
    pub(super) async fn get(&self, path: &str) -> Result<Value, Failed> {
        self.read(path, &[]).await
    }

    /// The same with arguments.
    pub(super) async fn read(
        &self,
        path: &str,
        arguments: &[(&str, &str)],
    ) -> Result<Value, Failed> {
        self.ask(&Method::GET, path, arguments).await
    }

    /// Sends a change to the first endpoint that responds and has a quorum. All changes are idempotent.
    pub(super) async fn post(
        &self,
        path: &str,
        arguments: &[(&str, &str)],
    ) -> Result<Value, Failed> {
        self.ask(&Method::POST, path, arguments).await
    }

    async fn ask(
        &self,
        method: &Method,
        path: &str,
        arguments: &[(&str, &str)],
    ) -> Result<Value, Failed> {
        let is_change = *method == Method::POST;
        let ask = async |endpoint: &Address| {
            let url = endpoint.url(path, arguments);
            self.exchange(method, url).await
        };
        self.first(is_change, ask).await
    }

    /// Tries the endpoints in order, until one responds and has a quorum. Without a quorum, nothing was
    /// changed, and another member may have one.
    async fn first<T>(
        &self,
        is_change: bool,
        attempt: impl AsyncFn(&Address) -> Result<Answer<T>, String>,
    ) -> Result<T, Failed> {
        let mut silent = Vec::new();
        let mut best: Option<(&Address, Answer<T>)> = None;
        for endpoint in self.in_order() {
            let checked = match is_change || self.endpoints.len() > 1 {
                true => self.check(endpoint).await,
                false => Ok(()),
            };
            let answer = match checked {
                Ok(()) => attempt(endpoint).await,
                Err(reason) => Err(reason),
            };
            match answer {
                Ok(answer) if answer.freshness == Freshness::Current => {
                    return self.explained(endpoint, answer.content).await;
                }
                Ok(answer) => {
                    let known = best.as_ref().map(|(_, best)| best.freshness);
                    if known.is_none_or(|known| answer.freshness < known) {
                        best = Some((endpoint, answer));
                    }
                }
                Err(reason) => {
                    self.silent.borrow_mut().insert(endpoint.to_string());
                    silent.push(format!("{endpoint}: {reason}"));
                }
            }
        }
        let (endpoint, best) =
            best.ok_or_else(|| Failed::new(FailureKind::Unreachable, silent.join("; ")))?;
        if let Freshness::Stale(time) = best.freshness {
            let (time, health) = (for_people(time), self.health(endpoint).await);
            let (missing, reason) = ("may be missing", reason(&health));
            // The complaint about a lost quorum says how stale the member is.
            note(&match reason.contains(missing) {
                true => format!("stale{reason}"),
                false => format!("stale: changes of the last {time} {missing}{reason}"),
            });
        }
        self.explained(endpoint, best.content).await
    }

    /// Adds the reason to a failure that is the cluster's.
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

    /// The answer of each endpoint, if there are several. Those that do not answer soon are left out.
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
                let answer = http.ask(&Method::GET, &url, |_| LONGEST, SOON).await.ok()?;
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

    /// What a member knows about the cluster; nothing if it does not say.
    async fn health(&self, endpoint: &Address) -> ClusterHealth {
        let asked = self.exchange(&Method::GET, endpoint.url("/cluster/health", &[]));
        let health = asked.await.ok().and_then(|answer| answer.content.ok());
        let health = health.and_then(|health| parse(&health).ok());
        health.unwrap_or_default()
    }

    /// The endpoints, those that have not answered before last.
    fn in_order(&self) -> Vec<&Address> {
        let silent = self.silent.borrow();
        let mut endpoints: Vec<&Address> = self.endpoints.iter().collect();
        endpoints.sort_by_key(|endpoint| silent.contains(&endpoint.to_string()));
        endpoints
    }

    /// Checks that the member does not hang, and is not an nsqd: that has the same paths for topics and channels, and
    /// would delete their messages.
    async fn check(&self, endpoint: &Address) -> Result<(), String> {
        let name = endpoint.to_string();
        let checked = self.checked.borrow().get(&name).copied();
        if checked.is_some_and(|at| at.elapsed() < SOUND) {
            return Ok(());
        }
        let url = endpoint.url("/info", &[]);
        let deadline = match self.endpoints.len() {
            1 => ANSWER,
            _ => ALIVE,
        };
        let asked = self.http.ask(&Method::GET, &url, |_| LONGEST, deadline);
        let answer = asked.await?;
        let info = serde_json::from_slice::<Value>(&answer.body).unwrap_or_default();
        match info.get("tcp_port") {
            Some(_) => Err("it is an nsqd: give the HTTP address of a member".into()),
            None => {
                self.checked.borrow_mut().insert(name, Instant::now());
                Ok(())
            }
        }
    }

    async fn exchange(&self, method: &Method, url: String) -> Result<Answer<Value>, String> {
        let answer = self.http.ask(method, &url, |_| LONGEST, ANSWER).await?;
        let (status, body) = (answer.status.as_u16(), &answer.body);
        let value = match status {
            // Changes are answered without a body.
            200 if body.is_empty() => Some(Value::Null),
            200 => Some(serde_json::from_slice(body).map_err(|_| "not a raftlookupd")?),
            _ => report(status, body),
        };
        let content = match value {
            Some(value) => Ok(value),
            None => Err(refusal(status, body)?),
        };
        Ok(Answer {
            freshness: staleness(&answer.headers)
                .map_or_else(|| freshness(&content), Freshness::Stale),
            content,
        })
    }

    /// Starts streaming a long response from the first endpoint that responds and has a quorum.
    pub(super) async fn stream(
        &self,
        path: &str,
        arguments: &[(&str, &str)],
    ) -> Result<AnswerStream, Failed> {
        let begin = async |endpoint: &Address| self.begin(endpoint.url(path, arguments)).await;
        self.first(false, begin).await
    }

    async fn begin(&self, url: String) -> Result<Answer<AnswerStream>, String> {
        let answer = self.http.begin(&url, BEGINNING).await?;
        let content = match answer.status().as_u16() {
            200 => Ok(AnswerStream(answer)),
            status => Err(refusal(status, &answer.rest(LONGEST, ANSWER).await?.body)?),
        };
        let freshness = match &content {
            Err(failed) if failed.kind == FailureKind::NoQuorum => Freshness::Isolated,
            _ => Freshness::Current,
        };
        Ok(Answer { content, freshness })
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

/// The problems of the cluster, after a colon.
fn reason(health: &ClusterHealth) -> String {
    match health.complaints.is_empty() {
        true => String::new(),
        false => format!(": {}", health.complaints.join("; ")),
    }
}

/// How old a response is that no quorum has confirmed.
fn staleness(headers: &HeaderMap) -> Option<Duration> {
    let millis = headers.get("x-raftlookupd-staleness-ms")?;
    let millis = millis.to_str().ok()?.parse().ok()?;
    Some(Duration::from_millis(millis))
}

/// Answers under /cluster name the leader, unless the member knows none that has a quorum.
fn freshness(content: &Result<Value, Failed>) -> Freshness {
    let is_isolated = match content {
        Ok(value) => value.get("leader").is_some_and(Value::is_null),
        Err(failed) => failed.kind == FailureKind::NoQuorum,
    };
    match is_isolated {
        true => Freshness::Isolated,
        false => Freshness::Current,
    }
}

/// What /cluster/health says with 503: the cluster is not healthy, but the request has not failed.
fn report(status: u16, body: &[u8]) -> Option<Value> {
    let body = (status == 503).then(|| serde_json::from_slice::<Value>(body));
    body?.ok().filter(|body| body.get("healthy").is_some())
}

/// Reads an answer.
pub(super) fn parse<T: DeserializeOwned>(answer: &Value) -> Result<T, Failed> {
    T::deserialize(answer).map_err(|error| {
        let what = format!("the answer is not understood: {error}");
        Failed::new(FailureKind::Failed, what)
    })
}

/// Interprets an error response.
pub(super) fn refusal(status: u16, body: &[u8]) -> Result<Failed, String> {
    let Ok(ErrorMessage { message, reason }) = serde_json::from_slice(body) else {
        return Err(format!("answered {status}"));
    };
    match &*message {
        "LOADING" => Err(reason.unwrap_or_else(|| "still loading".into())),
        // nsqlookupd's response to every path under /cluster.
        "NOT_FOUND" => Err("not a raftlookupd".into()),
        "UNAUTHORIZED" => {
            let reason = reason.unwrap_or_default();
            let text = format!("{}; {ADVICE}", printable(&reason));
            Ok(Failed::new(FailureKind::Denied, text))
        }
        _ => {
            let kind = FailureKind::of(status, &message);
            let text = reason.unwrap_or_else(|| explained(&message).into());
            Ok(Failed::new(kind, printable(&text)))
        }
    }
}

/// Explains an error message.
fn explained(message: &str) -> &str {
    match message {
        "NO_QUORUM" => "nothing was changed, since there is no quorum",
        "OUTCOME_UNKNOWN" => {
            "the leader did not respond in time, so the change may have been made; check, then retry"
        }
        "DISK_FULL" => "nothing was changed, since a disk or memory is almost full",
        "TOPIC_NOT_FOUND" => "there is no such topic; see raftlookupd topics",
        "CHANNEL_NOT_FOUND" => "there is no such channel; see raftlookupd channels TOPIC",
        "INVALID_ARG_SINCE" => "since is a duration, such as 24h, or the id of an event",
        "INVALID_ARG_LIMIT" => "the limit is a number from 1 to 1000",
        "INVALID_ARG_DRY_RUN" => "dry-run is a duration, such as 168h",
        "INVALID_ARG_PRODUCER" => "an nsqd is given as ADDRESS:PORT",
        "TOO_MANY_WATCHERS" => "the member has too many watchers; try another one",
        "TOO_MANY_REQUESTS" => {
            "the member limits the requests of each client; try again in a second"
        }
        "BUSY" => "the member is busy with other long answers; try again",
        other => other,
    }
}

/// The endpoints of a command without `--endpoints`: those in the environment, or this machine's member.
pub(super) static OWN_ENDPOINTS: LazyLock<String> = LazyLock::new(|| {
    let given = std::env::var(ENDPOINTS).ok();
    let given = given.filter(|given| !given.trim().is_empty());
    given.unwrap_or_else(|| "127.0.0.1:4161".into())
});

/// Whom to ask, and how to print the answer.
#[derive(Debug, clap::Args)]
pub(super) struct Target {
    /// HTTP addresses of members; the first one that responds and has a quorum is used. The variable
    /// RAFTLOOKUPD_ENDPOINTS changes the default
    #[arg(long, global = true, value_name = "ADDRESS,...", value_delimiter = ',',
        value_parser = Address::parse, default_value = OWN_ENDPOINTS.as_str())]
    pub(super) endpoints: Vec<Address>,
    /// File with a token, if the members want one [default: the variable RAFTLOOKUPD_TOKEN]
    #[arg(long, global = true, value_name = "FILE")]
    pub(super) token_file: Option<PathBuf>,
    #[command(flatten)]
    pub(super) https: Https,
    /// Output format
    #[arg(long, global = true, value_enum, default_value_t = Output::Table)]
    pub(super) output: Output,
}

impl Target {
    /// A client of these endpoints.
    pub(super) fn client(&self) -> Result<ClusterClient, Failed> {
        ClusterClient::new(
            self.endpoints.clone(),
            &self.https,
            self.token_file.as_deref(),
        )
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
        let deleted = client.post("/topic/delete", &[("topic", "orders")]).await;
        let failed = deleted.unwrap_err();
        assert_eq!(failed.kind, FailureKind::Unreachable);
        assert!(failed.reason.contains("it is an nsqd"), "{failed}");
        drop(client);
        // The connection is closed by a task of this runtime.
        let joined = tokio::task::spawn_blocking(move || server.join().unwrap());
        let (first, rest) = joined.await.unwrap();
        assert!(first.starts_with("GET /info "), "{first}");
        assert_eq!(rest, "");
    }
}
