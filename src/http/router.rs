//! Maps paths and methods to handlers, with the scope that each requires. Responds to all other requests as nsqlookupd
//! does.

mod cross_origin;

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

use crate::access::{AuthFile, Grant, Scope};
use crate::http::Shared;
use crate::http::answer::Answer;
use crate::http::arguments::{Arguments, unescape_path};
use crate::http::audit::Requester;
use crate::http::connection::client::ClientSocket;
use crate::http::error::HttpError;
use crate::http::handlers::{
    backup, changes, cluster, explain, health, lists, log_level, metrics, pprof, status, ui,
};

/// Values of `Allow`.
const GET: &str = "GET, OPTIONS";
const POST: &str = "OPTIONS, POST";
const GET_PUT: &str = "GET, OPTIONS, PUT";
/// For `*`, which stands for the whole server.
const ALL: &str = "GET, OPTIONS, POST";

/// The scope that a request requires if tokens are configured. Probes require none, nor does the web UI, which prompts
/// for a token.
const OPEN: Option<Scope> = None;
const READ: Option<Scope> = Some(Scope::Read);
const NSQD: Option<Scope> = Some(Scope::Nsqd);
const WRITE: Option<Scope> = Some(Scope::Write);
const CLUSTER: Option<Scope> = Some(Scope::Cluster);
const DEBUG: Option<Scope> = Some(Scope::Debug);

/// The allowed methods of each path.
#[derive(Debug, Default)]
pub(super) struct Paths(BTreeMap<&'static str, &'static str>);

/// The routes, with the allowed methods of each path.
#[derive(Default)]
struct Routes {
    router: Router<Shared>,
    paths: Paths,
    /// The tokens, if there are any.
    auth: Option<Arc<AuthFile>>,
}

/// All endpoints of a member, and their paths.
pub(super) fn router(context: Shared) -> (Router, Arc<Paths>) {
    let routes = Routes::new(context.auth.clone())
        .get("/ping", OPEN, status::ping)
        .get("/info", READ, status::info)
        .get("/lookup", READ, lists::lookup)
        .get("/topics", READ, lists::topics)
        .get("/channels", NSQD, lists::channels)
        .get("/nodes", READ, lists::nodes)
        .get("/debug", READ, lists::debug)
        .change("/topic/create", changes::create_topic)
        .change("/topic/delete", changes::delete_topic)
        .change("/channel/create", changes::create_channel)
        .change("/channel/delete", changes::delete_channel)
        .change("/topic/tombstone", changes::tombstone)
        .get("/debug/pprof", DEBUG, pprof::index)
        .get("/debug/pprof/cmdline", DEBUG, pprof::cmdline)
        .get("/debug/pprof/profile", DEBUG, pprof::profile)
        .get("/debug/pprof/heap", DEBUG, pprof::heap)
        // Not in nsqlookupd.
        .get("/watch", READ, lists::watch)
        .get("/explain", READ, explain::explain)
        .get("/events", READ, explain::events)
        .get("/idle", READ, explain::idle)
        .get("/nsqds", READ, lists::nsqds)
        .get("/prometheus/targets", READ, lists::scrape_targets)
        .get("/pinned", READ, lists::pinned)
        .change("/declare", changes::declare::<true>)
        .change("/withdraw", changes::declare::<false>)
        .change("/topic/pin", changes::pin_topic::<true>)
        .change("/topic/unpin", changes::pin_topic::<false>)
        .change("/channel/pin", changes::pin_channel::<true>)
        .change("/channel/unpin", changes::pin_channel::<false>)
        .get("/openapi.json", OPEN, status::openapi)
        .get("/livez", OPEN, health::alive)
        .get("/readyz", OPEN, health::ready)
        .get("/cluster/health", READ, health::cluster)
        .get("/cluster/status", READ, status::cluster_status)
        .get("/cluster/members", READ, cluster::members)
        .get("/cluster/backup", CLUSTER, backup::backup)
        .change_members("/cluster/add", cluster::add)
        .change_members("/cluster/remove", cluster::remove)
        .change_members("/cluster/move", cluster::relocate)
        .change_members("/cluster/transfer-leader", cluster::transfer_leader)
        .get("/metrics", READ, metrics::metrics)
        .get_put(
            "/config/log_level",
            DEBUG,
            log_level::log_level,
            log_level::set_log_level,
        );
    let routes = ui::paths().fold(routes, |routes, path| routes.get(path, OPEN, ui::file));
    let Routes { router, paths, .. } = routes;
    let (router, paths) = (router.with_state(context), Arc::new(paths));
    let (endpoints, known) = (router.clone(), paths.clone());
    let router = router.fallback(move |request: Request| elsewhere(endpoints, known, request));
    (router, paths)
}

impl Routes {
    fn new(auth: Option<Arc<AuthFile>>) -> Self {
        Routes {
            auth,
            ..Routes::default()
        }
    }

    fn get<H, T>(self, path: &'static str, scope: Option<Scope>, handler: H) -> Self
    where
        H: Handler<T, Shared>,
        T: 'static,
    {
        self.route(path, GET, scope, routing::get(handler))
    }

    fn post<H, T>(self, path: &'static str, scope: Option<Scope>, handler: H) -> Self
    where
        H: Handler<T, Shared>,
        T: 'static,
    {
        let methods = routing::post(handler).layer(middleware::from_fn(finish));
        self.route(path, POST, scope, methods)
    }

    /// Adds a route that changes the registry. `parse` turns the query into an event.
    fn change(
        self,
        path: &'static str,
        requested: fn(&Arguments) -> changes::RequestedEvent,
    ) -> Self {
        let change = async move |State(context): State<Shared>,
                                 requester: Requester,
                                 arguments: Arguments| {
            changes::change(&context, &requester, requested(&arguments)).await
        };
        self.post(path, WRITE, change)
    }

    /// Adds a route that changes the membership.
    fn change_members(
        self,
        path: &'static str,
        requested: fn(&Arguments) -> cluster::RequestedChange,
    ) -> Self {
        let change = async move |State(context): State<Shared>,
                                 requester: Requester,
                                 arguments: Arguments| {
            cluster::change(&context, &requester, requested(&arguments)?).await
        };
        self.post(path, CLUSTER, change)
    }

    fn get_put<G, P, T, U>(self, path: &'static str, scope: Option<Scope>, get: G, put: P) -> Self
    where
        G: Handler<T, Shared>,
        P: Handler<U, Shared>,
        T: 'static,
        U: 'static,
    {
        self.route(path, GET_PUT, scope, routing::get(get).put(put))
    }

    fn route(
        mut self,
        path: &'static str,
        allow: &'static str,
        scope: Option<Scope>,
        mut methods: MethodRouter<Shared>,
    ) -> Self {
        if allow != GET {
            methods = methods.layer(middleware::from_fn(cross_origin::refuse_changes));
        }
        // Without tokens, requests skip this layer.
        if let (Some(auth), Some(scope)) = (&self.auth, scope) {
            let needed = Needed(auth.clone(), scope);
            methods = methods.layer(middleware::from_fn_with_state(needed, authorize));
        }
        let refused = move || ready(HttpError::MethodNotAllowed(allow));
        // axum would run GET's handler for HEAD, which nsqlookupd rejects.
        let methods = methods
            .head(refused)
            .options(move || ready(Answer::options(allow)))
            .fallback(refused);
        self.router = self.router.route(path, methods);
        self.paths.0.insert(path, allow);
        self
    }
}

/// Finishes a change even if its connection ends, so that it is logged and not left half done.
async fn finish(request: Request, next: Next) -> Result<Response, HttpError> {
    let finished = tokio::spawn(next.run(request)).await;
    finished.map_err(|_| HttpError::Internal)
}

/// The scope that an endpoint needs.
#[derive(Clone)]
struct Needed(Arc<AuthFile>, Scope);

/// Passes a request on if its token allows it.
async fn authorize(
    State(Needed(auth, scope)): State<Needed>,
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

impl Paths {
    /// Returns all paths.
    pub(super) fn names(&self) -> impl Iterator<Item = &'static str> {
        self.0.keys().copied()
    }

    fn allows(&self, method: &Method, path: &str) -> bool {
        let mut allowed = self
            .0
            .get(path)
            .into_iter()
            .flat_map(|allow| allow.split(", "));
        method != Method::OPTIONS && allowed.any(|allowed| allowed == method.as_str())
    }
}

/// Handles a request whose path does not match an endpoint literally. Escapes are decoded; a trailing slash, `//`, `..`
/// and upper case lead to a redirect.
async fn elsewhere(
    endpoints: Router,
    paths: Arc<Paths>,
    mut request: Request,
) -> Result<Response, HttpError> {
    let (method, uri) = (request.method(), request.uri());
    if uri.path() == "*" {
        return match *method {
            Method::OPTIONS => Ok(Answer::options("").into_response()),
            _ => Err(HttpError::MethodNotAllowed(ALL)),
        };
    }
    let path = unescape_path(uri.path())?;
    if paths.0.contains_key(&*path) {
        *request.uri_mut() = at(&path, uri.query())?;
        let Ok(response) = endpoints.oneshot(request).await;
        return Ok(response);
    }
    let cleaned = clean(&path);
    if !paths.allows(method, &cleaned) {
        return Err(HttpError::NotFound);
    }
    let location = at(&cleaned, uri.query())?;
    Ok(Answer::redirect(method, &location.to_string()).into_response())
}

fn at(path: &str, query: Option<&str>) -> Result<Uri, HttpError> {
    let target = match query {
        Some(query) => PathAndQuery::try_from(format!("{path}?{query}")),
        None => PathAndQuery::try_from(path),
    };
    target.map(Uri::from).map_err(|_| HttpError::InvalidRequest)
}

/// The path without empty, `.` and `..` segments, in lower case.
fn clean(path: &str) -> String {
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
