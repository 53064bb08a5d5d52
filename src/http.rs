//! Serves HTTP: nsqlookupd's endpoints with identical responses, and raftlookupd's own endpoints.
//!
//! In reading order:
//! - `connection` serves one client, until it disconnects or the member stops.
//! - `limits` limits the request rate of each client, and the size and duration of request bodies.
//! - `router` maps paths and methods to `handlers`.
//! - `query` parses the query string by Go's rules; `read` provides the registry with the requested consistency.
//! - `watching` repeats a read when its topic changes, for `/watch` and long polls.
//! - `ui/` has the files of the web UI.
//! - `tests::openapi` generates `openapi.json` and `docs/http.md` from the source.
//! - `audit` records who changed what.
//! - `client_quirks` adapts responses that some clients would misinterpret.
//! - `AppState` is shared by all requests; handlers return a `response` or an `error`.
//! - `listing` writes the responses that list the registry, `response_pool` limits their memory, and `cache` shares
//!   them between requests. `explanation` formats the responses of /explain and /events.

mod audit;
pub(crate) mod cache;
mod client_quirks;
mod connection;
pub(crate) mod error;
mod explanation;
mod handlers;
mod history;
pub(crate) mod limits;
pub(crate) mod listing;
mod query;
pub(crate) mod read;
mod response;
pub(crate) mod response_pool;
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
use raftlookupd_raft::health::human_duration;
use raftlookupd_raft::storage::registry::db::QueryContext;
use raftlookupd_raft::storage::registry::values::UnixMillis;
use raftlookupd_raft::{NodeHandle, StartupStatus};
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, watch};
use tokio_util::sync::CancellationToken;
use tower::Service;

use crate::auth::AuthError;
use crate::auth::AuthFile;
use crate::auth::local_token::LocalToken;
use crate::logging::Log;
use crate::logging::upstream;
use crate::metrics::Metrics;
use crate::net::accept::{ConnectionLimiter, accept_loop};
use crate::nsqd::broadcast_check::BroadcastCheck;
use crate::nsqd::handle::OwnerHandle;
use crate::nsqd::visits::Visits;
use crate::security::socket::ClientTlsAcceptor;
use crate::text::durations::to_millis;
use cache::ResponseCache;
use connection::client::ClientSocket;
use error::HttpError;
use limits::{RequestLimiter, read_body};
use response::LongPollWait;
use response_pool::ResponsePools;

/// Probes, scrapers and `raftlookupd events --follow` poll these paths every few seconds, so they are logged at debug
/// level, unless they are denied.
const POLLED_PATHS: [&str; 6] = [
    "/cluster/health",
    "/cluster/status",
    "/events",
    "/livez",
    "/metrics",
    "/readyz",
];

/// Paths that are exempt from the rate limit. A supervisor can have the same address as a client, and would restart the
/// member because of that client.
const PROBE_PATHS: [&str; 3] = ["/livez", "/ping", "/readyz"];

/// The listeners of the HTTP interface.
pub(crate) struct HttpSockets {
    /// For plain HTTP.
    pub(crate) plain: Option<TcpListener>,
    /// For HTTPS.
    pub(crate) tls: Option<(TcpListener, ClientTlsAcceptor)>,
}

/// Serves HTTP and HTTPS until `stop` is cancelled and all earlier requests have been served.
pub(crate) async fn serve(listeners: HttpSockets, state: Arc<AppState>, stop: CancellationToken) {
    let interface = HttpInterface::new(state);
    let plain = async {
        if let Some(listener) = listeners.plain {
            serve_on("HTTP", listener, None, &interface, stop.clone()).await;
        }
    };
    let tls = async {
        if let Some((listener, acceptor)) = listeners.tls {
            serve_on("HTTPS", listener, Some(acceptor), &interface, stop.clone()).await;
        }
    };
    tokio::join!(plain, tls);
}

/// Serves one listener. HTTP and HTTPS share the connection limit.
async fn serve_on(
    protocol: &'static str,
    listener: TcpListener,
    tls: Option<ClientTlsAcceptor>,
    interface: &HttpInterface,
    stop: CancellationToken,
) {
    let limiter = interface.state.http_limiter.clone();
    let connection_stop = stop.clone();
    accept_loop(
        protocol,
        listener,
        &limiter,
        stop,
        |stream, remote, permit| {
            let (interface, stop) = (interface.clone(), connection_stop.clone());
            let tls = tls.clone();
            tokio::spawn(async move {
                connection::serve(stream, remote, tls, interface, permit, stop).await;
            });
        },
    )
    .await;
}

/// The HTTP interface of one member, without sockets.
#[derive(Debug, Clone)]
struct HttpInterface {
    state: Arc<AppState>,
    router: Router,
}

impl HttpInterface {
    fn new(state: Arc<AppState>) -> HttpInterface {
        let (router, paths) = router::router(state.clone());
        state.metrics.http.register_paths(paths.paths());
        HttpInterface { state, router }
    }

    /// Handles a request, records its metrics, and logs it as nsqlookupd does.
    async fn handle_request<B>(mut self, mut request: Request<B>, client: ClientSocket) -> Response
    where
        B: HttpBody<Data = Bytes> + Send + 'static,
        B::Error: Into<Box<dyn Error + Send + Sync>>,
    {
        let started = Instant::now();
        let (method, uri) = (request.method().clone(), request.uri().clone());
        let accept = request.headers().get(ACCEPT).cloned();
        let remote: SocketAddr = client.remote();
        request.extensions_mut().insert(client.clone());
        let rate_limit_error = self
            .state
            .request_limiter
            .as_ref()
            .filter(|_| !PROBE_PATHS.contains(&uri.path()))
            .and_then(|limiter| limiter.check(remote.ip()).err());
        let is_rate_limited = rate_limit_error.is_some();
        let request = match rate_limit_error {
            Some(error) => Err(error),
            None => read_body(request).await,
        };
        let Ok(mut response) = match request {
            // A router is always ready.
            Ok(request) => self.router.call(request).await,
            Err(error) => Ok(error.into_response()),
        };
        let denial = response.extensions_mut().remove::<AuthError>();
        let response = client_quirks::adapt_response(&method, &uri, accept.as_ref(), response);
        let (path, status) = (uri.path(), response.status());
        let elapsed = started.elapsed();
        let waited = response.extensions().get();
        let processing_time = waited.map_or(elapsed, |LongPollWait(waited)| {
            elapsed.saturating_sub(*waited)
        });
        let metrics = &self.state.metrics.http;
        metrics.record_request(path, status.as_u16(), processing_time);
        let is_debug = is_rate_limited || POLLED_PATHS.contains(&path) && denial.is_none();
        upstream::http_request(
            is_debug,
            &method,
            &uri,
            status,
            client.remote_text(),
            elapsed,
        );
        // The line above has the format of nsqlookupd, which has no place for a token.
        if let Some(AuthError::Forbidden(scope, by)) = denial {
            tracing::info!(%by, %remote, scope = scope.name(), "request refused: the token lacks the scope");
        }
        response
    }
}

/// How long a request waits for the registry to load.
const REGISTRY_LOAD_TIMEOUT: Duration = Duration::from_millis(500);

/// Limit of concurrent backups.
pub(crate) const MAX_CONCURRENT_BACKUPS: usize = 4;

/// The share of HTTP connections that may wait for changes. The remaining connections are reserved for lookups.
const MAX_WATCHERS_PERCENT: usize = 75;

/// Creates the limiter for clients that wait for changes, given the limit of HTTP connections.
pub(crate) fn watch_limiter(connections: usize) -> ConnectionLimiter {
    ConnectionLimiter::new(
        "watchers",
        (connections * MAX_WATCHERS_PERCENT / 100).max(1),
    )
}

/// The timeout after which the outcome of a write is reported as unknown, given the time allowed for a round trip
/// between members. A write at a follower takes up to eight round trips if the follower has to connect first. nsqadmin
/// waits 5 seconds.
pub(crate) fn write_timeout(round_trip: Duration) -> Duration {
    round_trip
        .saturating_mul(8)
        .clamp(Duration::from_secs(2), Duration::from_secs(4))
}

/// The state that axum passes to all handlers.
pub(crate) type SharedState = Arc<AppState>;

/// The state that all requests share.
#[derive(Debug)]
pub(crate) struct AppState {
    /// The name that this member was started with.
    pub(crate) member_name: String,
    /// The `host:port` of this interface that nsqds learn from the response to IDENTIFY.
    pub(crate) announced_address: String,
    /// The address at which the V1 interface listens.
    pub(crate) tcp_listen_address: String,
    /// A session that has sent no PING for this long is hidden from lookups.
    pub(crate) inactive_producer_timeout: Duration,
    /// How long a tombstone hides a producer.
    pub(crate) tombstone_lifetime: Duration,
    /// See [`write_timeout`].
    pub(crate) write_timeout: Duration,
    /// Connections of the V1 interface, for metrics.
    pub(crate) tcp_limiter: ConnectionLimiter,
    /// Limits HTTP connections.
    pub(crate) http_limiter: ConnectionLimiter,
    /// Limits the clients that wait for changes.
    pub(crate) watch_limiter: ConnectionLimiter,
    /// Limits how many requests each client may send per second; `None` if there is no limit.
    pub(crate) request_limiter: Option<RequestLimiter>,
    /// The tokens of HTTP clients; `None` if authorization is disabled.
    pub(crate) auth: Option<Arc<AuthFile>>,
    /// Guards the scope `cluster` if authorization is disabled.
    pub(crate) local_token: Arc<LocalToken>,
    /// The log of this process, whose level can be changed.
    pub(crate) log: Log,
    /// The member's metrics.
    pub(crate) metrics: Arc<Metrics>,
    /// Builds large responses in bounded memory.
    pub(crate) response_pools: ResponsePools,
    /// Caches responses between requests.
    pub(crate) cache: ResponseCache,
    /// Permits for concurrent backups.
    pub(crate) backup_permits: Arc<Semaphore>,
    /// The sessions of nsqds.
    pub(crate) owner: OwnerHandle,
    /// Finds out whether nsqds reach the address that this member announces.
    pub(crate) broadcast_check: Arc<BroadcastCheck>,
    /// `None` if repairs are off.
    pub(crate) visits: Option<Arc<Visits>>,
    /// The Raft node, once its registry has loaded.
    pub(crate) node: watch::Receiver<Option<NodeHandle>>,
    /// Reports what the member is waiting for while the registry loads.
    pub(crate) startup: StartupStatus,
}

impl AppState {
    /// Returns the Raft node, after waiting briefly for its registry to load.
    pub(crate) async fn node(&self) -> Result<NodeHandle, HttpError> {
        if let Some(node) = &*self.node.borrow() {
            return Ok(node.clone());
        }
        let mut receiver = self.node.clone();
        let loaded = receiver.wait_for(Option::is_some);
        // Boxed, so that the futures of requests that do not wait stay small.
        let node = Box::pin(tokio::time::timeout(REGISTRY_LOAD_TIMEOUT, loaded))
            .await
            .ok()
            .and_then(|receiver| receiver.ok()?.clone());
        node.ok_or_else(|| self.loading_error())
    }

    /// The error while the registry is loading.
    pub(crate) fn loading_error(&self) -> HttpError {
        HttpError::Loading(self.startup.wait_reason().map(|(reason, since)| {
            let since = human_duration(since);
            format!("the member has been waiting for {since}: {reason}")
        }))
    }

    /// Returns the timeouts that queries about producers need, together with the cluster's time.
    pub(crate) fn query_context(&self, now: UnixMillis) -> QueryContext {
        QueryContext {
            now,
            tombstone_lifetime_ms: to_millis(self.tombstone_lifetime),
            away_timeout_ms: to_millis(self.inactive_producer_timeout),
        }
    }
}

#[cfg(test)]
mod tests;
