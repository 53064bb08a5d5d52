//! Maps paths and methods to handlers, with the scope that each requires. Responds to all other requests as nsqlookupd
//! does.

mod cross_origin;
mod local_token;

use std::collections::BTreeMap;
use std::future::ready;
use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::handler::Handler;
use axum::http::header::AUTHORIZATION;
use axum::http::uri::{PathAndQuery, Uri};
use axum::http::{HeaderValue, Method};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::{self, MethodRouter};
use tower::ServiceExt;

use crate::auth::{AuthFile, Grant, Scope};
use crate::http::SharedState;
use crate::http::audit::Requester;
use crate::http::connection::client::ClientSocket;
use crate::http::error::HttpError;
use crate::http::handlers::{
    backup, changes, cluster, explain, health, lists, log_level, metrics, pprof, status, ui,
};
use crate::http::query::{QueryParams, unescape_path};
use crate::http::response::ApiResponse;

/// Values of `Allow`.
const ALLOW_GET: &str = "GET, OPTIONS";
const ALLOW_POST: &str = "OPTIONS, POST";
const ALLOW_GET_PUT: &str = "GET, OPTIONS, PUT";
/// For `*`, which stands for the whole server.
const ALLOW_ALL: &str = "GET, OPTIONS, POST";

/// The scope that a request requires if tokens are configured. Probes require none, nor does the web UI, which prompts
/// for a token.
const PUBLIC: Option<Scope> = None;
const READ: Option<Scope> = Some(Scope::Read);
const NSQD: Option<Scope> = Some(Scope::Nsqd);
const WRITE: Option<Scope> = Some(Scope::Write);
const CLUSTER: Option<Scope> = Some(Scope::Cluster);
const DEBUG: Option<Scope> = Some(Scope::Debug);

/// The allowed methods of each path.
#[derive(Debug, Default)]
pub(super) struct AllowedMethods(BTreeMap<&'static str, &'static str>);

/// The routes, with the allowed methods of each path.
struct RouterBuilder {
    router: Router<SharedState>,
    paths: AllowedMethods,
    state: SharedState,
}

/// All endpoints of a member, and their paths.
pub(super) fn router(state: SharedState) -> (Router, Arc<AllowedMethods>) {
    let builder = RouterBuilder {
        router: Router::new(),
        paths: AllowedMethods::default(),
        state: state.clone(),
    };
    let log_level = routing::get(log_level::log_level).put(log_level::set_log_level);
    let routes = builder
        .get("/ping", PUBLIC, status::ping)
        .get("/info", READ, status::info)
        .get("/lookup", READ, lists::lookup)
        .get("/topics", READ, lists::topics)
        .get("/channels", NSQD, lists::channels)
        .get("/nodes", READ, lists::nodes)
        .get("/debug", READ, lists::debug)
        .post_event("/topic/create", changes::create_topic)
        .post_event("/topic/delete", changes::delete_topic)
        .post_event("/channel/create", changes::create_channel)
        .post_event("/channel/delete", changes::delete_channel)
        .post_event("/topic/tombstone", changes::tombstone)
        .get("/debug/pprof", DEBUG, pprof::index)
        .get("/debug/pprof/cmdline", DEBUG, pprof::cmdline)
        .get("/debug/pprof/profile", DEBUG, pprof::profile)
        .get("/debug/pprof/heap", DEBUG, pprof::heap)
        // Not in nsqlookupd.
        .get("/watch", READ, lists::watch)
        .get("/explain", READ, explain::explain)
        .get("/events", READ, explain::events)
        .get("/gaps", READ, explain::gaps)
        .get("/idle", READ, explain::idle)
        .get("/names", READ, lists::names)
        .get("/coverage", READ, lists::coverage)
        .get("/nsqds", READ, lists::nsqds)
        .get("/prometheus/targets", READ, lists::scrape_targets)
        .get("/pinned", READ, lists::pinned)
        .post_event("/declare", changes::set_declared::<true>)
        .post_event("/withdraw", changes::set_declared::<false>)
        .post_event("/topic/pin", changes::set_topic_pinned::<true>)
        .post_event("/topic/unpin", changes::set_topic_pinned::<false>)
        .post_event("/channel/pin", changes::set_channel_pinned::<true>)
        .post_event("/channel/unpin", changes::set_channel_pinned::<false>)
        .get("/openapi.json", PUBLIC, status::openapi)
        .get("/livez", PUBLIC, health::livez)
        .get("/readyz", PUBLIC, health::readyz)
        .get("/cluster/health", READ, health::cluster_health)
        .get("/cluster/status", READ, status::cluster_status)
        .get("/cluster/members", READ, cluster::members)
        .get("/cluster/backup", CLUSTER, backup::backup)
        .post_membership_change("/cluster/add", cluster::add)
        .post_membership_change("/cluster/remove", cluster::remove)
        .post_membership_change("/cluster/move", cluster::move_member)
        .post_membership_change("/cluster/transfer-leader", cluster::transfer_leader)
        .get("/metrics", READ, metrics::metrics)
        .route("/config/log_level", ALLOW_GET_PUT, DEBUG, log_level);
    let routes = ui::paths().fold(routes, |routes, path| routes.get(path, PUBLIC, ui::asset));
    let RouterBuilder { router, paths, .. } = routes;
    let (router, paths) = (router.with_state(state), Arc::new(paths));
    let (endpoints, known) = (router.clone(), paths.clone());
    let router = router.fallback(move |request: Request| fallback(endpoints, known, request));
    (router, paths)
}

impl RouterBuilder {
    fn get<H, T>(self, path: &'static str, scope: Option<Scope>, handler: H) -> Self
    where
        H: Handler<T, SharedState>,
        T: 'static,
    {
        self.route(path, ALLOW_GET, scope, routing::get(handler))
    }

    fn post<H, T>(self, path: &'static str, scope: Option<Scope>, handler: H) -> Self
    where
        H: Handler<T, SharedState>,
        T: 'static,
    {
        let methods = routing::post(handler).layer(middleware::from_fn(run_to_completion));
        self.route(path, ALLOW_POST, scope, methods)
    }

    /// Adds a route that changes the registry. `parse` turns the query into an event.
    fn post_event(
        self,
        path: &'static str,
        parse: fn(&QueryParams) -> changes::RequestedEvent,
    ) -> Self {
        let change = async move |State(state): State<SharedState>,
                                 requester: Requester,
                                 query: QueryParams| {
            changes::submit_event(&state, &requester, parse(&query)).await
        };
        self.post(path, WRITE, change)
    }

    /// Adds a route that changes the membership.
    fn post_membership_change(
        self,
        path: &'static str,
        parse: fn(&QueryParams) -> cluster::RequestedChange,
    ) -> Self {
        let change = async move |State(state): State<SharedState>,
                                 requester: Requester,
                                 query: QueryParams| {
            cluster::change_membership(&state, &requester, parse(&query)?).await
        };
        self.post(path, CLUSTER, change)
    }

    fn route(
        mut self,
        path: &'static str,
        allow: &'static str,
        scope: Option<Scope>,
        mut methods: MethodRouter<SharedState>,
    ) -> Self {
        // The layer that is added last runs first. Without tokens, anybody may read and change the registry.
        methods = match (&self.state.auth, scope) {
            (None, CLUSTER | DEBUG) => methods.layer(middleware::from_fn_with_state(
                self.state.clone(),
                local_token::require_local_token,
            )),
            _ => methods,
        };
        if allow != ALLOW_GET {
            methods = methods.layer(middleware::from_fn(
                cross_origin::reject_cross_origin_writes,
            ));
        }
        // Without tokens, requests skip this layer.
        if let (Some(auth), Some(scope)) = (&self.state.auth, scope) {
            let required = RequiredScope(auth.clone(), scope);
            methods = methods.layer(middleware::from_fn_with_state(required, authorize));
        }
        let refused = move || ready(HttpError::MethodNotAllowed(allow));
        // axum would run GET's handler for HEAD, which nsqlookupd rejects.
        let methods = methods
            .head(refused)
            .options(move || ready(ApiResponse::options(allow)))
            .fallback(refused);
        self.router = self.router.route(path, methods);
        self.paths.0.insert(path, allow);
        self
    }
}

/// Finishes a change even if its connection ends, so that it is logged and not left half done.
async fn run_to_completion(request: Request, next: Next) -> Result<Response, HttpError> {
    let finished = tokio::spawn(next.run(request)).await;
    finished.map_err(|_| HttpError::Internal)
}

/// The scope that an endpoint needs.
#[derive(Clone)]
struct RequiredScope(Arc<AuthFile>, Scope);

/// Passes a request on if its token allows it.
async fn authorize(
    State(RequiredScope(auth, scope)): State<RequiredScope>,
    mut request: Request,
    next: Next,
) -> Result<Response, HttpError> {
    let header = request
        .headers()
        .get(AUTHORIZATION)
        .map(HeaderValue::as_bytes);
    let principal = auth.authorize(header, scope)?;
    let grant = Grant {
        authorization: header.map(Into::into),
        auth,
        scope,
    };
    let extensions = request.extensions_mut();
    extensions.insert(principal);
    if let Some(client) = extensions.get_mut::<ClientSocket>() {
        client.grant = Some(grant);
    }
    Ok(next.run(request).await)
}

impl AllowedMethods {
    /// Returns all paths.
    pub(super) fn paths(&self) -> impl Iterator<Item = &'static str> {
        self.0.keys().copied()
    }

    fn allows(&self, method: &Method, path: &str) -> bool {
        let allow = self.0.get(path).copied().unwrap_or_default();
        method != Method::OPTIONS && allow.split(", ").any(|allowed| allowed == method.as_str())
    }
}

/// Handles a request whose path does not match an endpoint literally. Escapes are decoded; a trailing slash, `//`, `..`
/// and upper case lead to a redirect.
async fn fallback(
    endpoints: Router,
    paths: Arc<AllowedMethods>,
    mut request: Request,
) -> Result<Response, HttpError> {
    let (method, uri) = (request.method(), request.uri());
    if uri.path() == "*" {
        return match *method {
            Method::OPTIONS => Ok(ApiResponse::options("").into_response()),
            _ => Err(HttpError::MethodNotAllowed(ALLOW_ALL)),
        };
    }
    let path = unescape_path(uri.path())?;
    if paths.0.contains_key(&*path) {
        *request.uri_mut() = build_uri(&path, uri.query())?;
        let Ok(response) = endpoints.oneshot(request).await;
        return Ok(response);
    }
    let cleaned = normalize_path(&path);
    if !paths.allows(method, &cleaned) {
        return Err(HttpError::NotFound);
    }
    let location = build_uri(&cleaned, uri.query())?;
    Ok(ApiResponse::redirect(method, &location.to_string()).into_response())
}

fn build_uri(path: &str, query: Option<&str>) -> Result<Uri, HttpError> {
    let target = match query {
        Some(query) => PathAndQuery::try_from(format!("{path}?{query}")),
        None => PathAndQuery::try_from(path),
    };
    target.map(Uri::from).map_err(|_| HttpError::InvalidRequest)
}

/// The path without empty, `.` and `..` segments, in lower case.
fn normalize_path(path: &str) -> String {
    let mut segments: Vec<String> = Vec::new();
    for segment in path.split('/') {
        match segment {
            "" | "." => {}
            ".." => {
                segments.pop();
            }
            segment => segments.push(segment.to_ascii_lowercase()),
        }
    }
    format!("/{}", segments.join("/"))
}
