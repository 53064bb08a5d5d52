//! Serves HTTP: nsqlookupd's endpoints with identical responses, and raftlookupd's own endpoints.
//!
//! In reading order:
//! - `connection` serves one client, until it disconnects or the member stops.
//! - `limits` limits the request rate of each client, and the size and duration of request bodies.
//! - `router` maps paths and methods to `handlers`.
//! - `query` parses the query string by Go's rules; `read` provides the registry with the requested consistency.
//! - `watching` repeats a read when its topic changes, for `/watch` and long polls.
//! - `ui/` has the files of the web UI.
//! - `openapi` (tests only) generates `openapi.json` and `docs/http.md` from the source.
//! - `audit` records who changed what.
//! - `client_quirks` adapts responses that some clients would misinterpret.
//! - `AppState` is shared by all requests; handlers return a `response` or an `error`.
//! - `listing` writes the responses that list the registry, `response_pool` limits their memory, and `cache` shares
//!   them between requests. `explanation` formats the responses of /explain and /events.

mod answer;
mod arguments;
mod audit;
pub(crate) mod cache;
mod connection;
#[cfg(test)]
mod description;
pub(crate) mod error;
mod explanation;
mod handlers;
pub(crate) mod limits;
pub(crate) mod long_answers;
mod misread;
pub mod pages;
mod read;
mod router;
mod watching;

use std::error::Error;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Router;
use axum::body::{Bytes, HttpBody};
use axum::http::Request;
use axum::http::header::ACCEPT;
use axum::response::{IntoResponse, Response};
use raftlookupd_raft::health::for_people;
use raftlookupd_raft::storage::registry::db::Lifetimes;
use raftlookupd_raft::{Registry, Startup};
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, watch};
use tokio_util::sync::CancellationToken;
use tower::Service;

use crate::accept::{Slots, accept};
use crate::access::AuthFile;
use crate::durations::millis;
use crate::logging::Log;
use crate::metrics::Metrics;
use crate::nsqd::keeper::Keeper;
use crate::security::socket::Clients;
use crate::upstream_log;
use answer::Waited;
use cache::AnswerCache;
use connection::client::ClientSocket;
use error::HttpError;
use limits::{RequestLimit, with_body_read};
use long_answers::LongAnswers;

/// Probes, scrapers and `raftlookupd events --follow` poll these paths every few seconds, so they are logged at debug
/// level.
const POLLED: [&str; 6] = [
    "/cluster/health",
    "/cluster/status",
    "/events",
    "/livez",
    "/metrics",
    "/readyz",
];

/// Paths that are exempt from the rate limit. A supervisor can have the same address as a client, and would restart the
/// member because of that client.
const PROBES: [&str; 3] = ["/livez", "/ping", "/readyz"];

/// The listeners of the HTTP interface.
pub(crate) struct Listening {
    /// For plain HTTP.
    pub(crate) plain: Option<TcpListener>,
    /// For HTTPS.
    pub(crate) tls: Option<(TcpListener, Clients)>,
}

/// Serves HTTP and HTTPS until `stop` is cancelled and all earlier requests have been served.
pub(crate) async fn serve(listening: Listening, context: Arc<Context>, stop: CancellationToken) {
    let interface = HttpInterface::new(context);
    let plain = async {
        if let Some(listener) = listening.plain {
            serve_on("HTTP", listener, None, &interface, stop.clone()).await;
        }
    };
    let tls = async {
        if let Some((listener, clients)) = listening.tls {
            serve_on("HTTPS", listener, Some(clients), &interface, stop.clone()).await;
        }
    };
    tokio::join!(plain, tls);
}

/// Serves one listener. HTTP and HTTPS share the connection limit.
async fn serve_on(
    what: &'static str,
    listener: TcpListener,
    tls: Option<Clients>,
    interface: &HttpInterface,
    stop: CancellationToken,
) {
    let slots = interface.context.http_slots.clone();
    let stopping = stop.clone();
    accept(what, listener, &slots, stop, |stream, remote, admission| {
        let (interface, stop) = (interface.clone(), stopping.clone());
        let tls = tls.clone();
        tokio::spawn(async move {
            connection::serve(stream, remote, tls, interface, admission, stop).await;
        });
    })
    .await;
}

/// The HTTP interface of one member, without sockets.
#[derive(Debug, Clone)]
struct HttpInterface {
    context: Arc<Context>,
    router: Router,
}

impl HttpInterface {
    fn new(context: Arc<Context>) -> HttpInterface {
        let (router, paths) = router::router(context.clone());
        context.metrics.serve(paths.names());
        HttpInterface { context, router }
    }

    /// Handles a request, records its metrics, and logs it as nsqlookupd does.
    async fn answer<B>(mut self, mut request: Request<B>, client: ClientSocket) -> Response
    where
        B: HttpBody<Data = Bytes> + Send + 'static,
        B::Error: Into<Box<dyn Error + Send + Sync>>,
    {
        let started = Instant::now();
        let (method, uri) = (request.method().clone(), request.uri().clone());
        let accept = request.headers().get(ACCEPT).cloned();
        let remote: SocketAddr = client.remote();
        request.extensions_mut().insert(client);
        let refused = self
            .context
            .request_limit
            .as_ref()
            .filter(|_| !PROBES.contains(&uri.path()))
            .and_then(|limit| limit.check(remote.ip()).err());
        let is_refused = refused.is_some();
        let request = match refused {
            Some(error) => Err(error),
            None => with_body_read(request).await,
        };
        let Ok(response) = match request {
            // A router is always ready.
            Ok(request) => self.router.call(request).await,
            Err(error) => Ok(error.into_response()),
        };
        let (path, status) = (uri.path(), response.status().as_u16());
        let elapsed = started.elapsed();
        let waited = response.extensions().get();
        let worked = waited.map_or(elapsed, |Waited(waited)| elapsed.saturating_sub(*waited));
        self.context.metrics.request(path, status, worked);
        let is_detail = is_refused || POLLED.contains(&path);
        upstream_log::answered(is_detail, &method, &uri, status, remote, elapsed);
        misread::adapted(&method, &uri, accept.as_ref(), response)
    }
}

/// How long a request waits for the registry to load.
const LOADING: Duration = Duration::from_millis(500);

/// Limit of concurrent backups.
pub(crate) const BACKUPS: usize = 4;

/// The share of HTTP connections that may wait for changes. The remaining connections are reserved for lookups.
const WATCHERS: usize = 75;

/// Creates the limiter for clients that wait for changes, given the limit of HTTP connections.
pub(crate) fn watch_slots(connections: usize) -> Slots {
    Slots::new("watchers", (connections * WATCHERS / 100).max(1))
}

/// The timeout after which the outcome of a write is reported as unknown, given the time allowed for a round trip
/// between members. A write at a follower takes up to eight round trips if the follower has to connect first. nsqadmin
/// waits 5 seconds.
pub(crate) fn change_deadline(round_trip: Duration) -> Duration {
    round_trip
        .saturating_mul(8)
        .clamp(Duration::from_secs(2), Duration::from_secs(4))
}

/// The state that axum passes to all handlers.
pub(crate) type Shared = Arc<Context>;

/// The state that all requests share.
#[derive(Debug)]
pub(crate) struct Context {
    /// The `host:port` of this interface that nsqds learn from the response to IDENTIFY.
    pub(crate) announced_address: String,
    /// A session that has sent no PING for this long is hidden from lookups.
    pub(crate) inactive_producer_timeout: Duration,
    /// How long a tombstone hides a producer.
    pub(crate) tombstone_lifetime: Duration,
    /// See [`change_deadline`].
    pub(crate) change_deadline: Duration,
    /// Connections of the V1 interface, for metrics.
    pub(crate) tcp_slots: Slots,
    /// Limits HTTP connections.
    pub(crate) http_slots: Slots,
    /// Limits the clients that wait for changes.
    pub(crate) watch_slots: Slots,
    /// Limits how many requests each client may send per second; `None` if there is no limit.
    pub(crate) request_limit: Option<RequestLimit>,
    /// The tokens of HTTP clients; `None` if authorization is disabled.
    pub(crate) auth: Option<Arc<AuthFile>>,
    /// The log of this process, whose level can be changed.
    pub(crate) log: Log,
    /// The member's metrics.
    pub(crate) metrics: Arc<Metrics>,
    /// Builds large responses in bounded memory.
    pub(crate) long_answers: LongAnswers,
    /// Caches responses between requests.
    pub(crate) cache: AnswerCache,
    /// Permits for concurrent backups.
    pub(crate) backups: Arc<Semaphore>,
    /// The sessions of nsqds.
    pub(crate) keeper: Keeper,
    /// The registry, once it has loaded.
    pub(crate) registry: watch::Receiver<Option<Registry>>,
    /// Reports what the member is waiting for while the registry loads.
    pub(crate) startup: Startup,
}

impl Context {
    /// Returns the registry, after waiting briefly for it to load.
    pub(crate) async fn registry(&self) -> Result<Registry, HttpError> {
        if let Some(registry) = &*self.registry.borrow() {
            return Ok(registry.clone());
        }
        let mut slot = self.registry.clone();
        let registry = tokio::time::timeout(LOADING, slot.wait_for(Option::is_some))
            .await
            .ok()
            .and_then(|slot| slot.ok()?.clone());
        registry.ok_or_else(|| self.loading())
    }

    /// The error while the registry is loading.
    pub(crate) fn loading(&self) -> HttpError {
        HttpError::Loading(self.startup.reason().map(|(reason, since)| {
            let since = for_people(since);
            format!("waiting for {since}: {reason}")
        }))
    }

    /// Returns the current time and the timeouts that queries about producers need.
    pub(crate) fn lifetimes(&self, registry: &Registry) -> Lifetimes {
        Lifetimes {
            now: registry.now(),
            tombstone: millis(self.tombstone_lifetime),
            away: millis(self.inactive_producer_timeout),
        }
    }
}

#[cfg(test)]
mod tests;
