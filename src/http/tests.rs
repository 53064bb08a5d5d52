//! Tests the routes, limits and metrics of the interface, without sockets or a registry.

mod backups;
mod local_token;
mod openapi;
mod receipts;

use std::io::Read;
use std::pin::Pin;
use std::task::{Context as TaskContext, Poll};

use axum::body::Body;
use axum::http::HeaderMap;
use flate2::read::GzDecoder;
use http_body_util::BodyExt;
use hyper::body::Frame;
use tokio::net::TcpStream;

use super::*;
use crate::auth::AccessRules;
use crate::logging::{LogLevel, LogSettings};
use crate::nsqd::owner::OwnerSettings;

/// A member that never loads, and a client.
struct TestMember {
    interface: HttpInterface,
    client: ClientSocket,
    connection: (Arc<TcpStream>, TcpStream),
    _node: watch::Sender<Option<NodeHandle>>,
    _data_path: tempfile::TempDir,
}

/// The token in the data path of each [`TestMember`], as a header.
const LOCAL_TOKEN: (&str, &str) = ("authorization", "Bearer rlk_local");

impl TestMember {
    async fn new() -> TestMember {
        TestMember::with_auth(None).await
    }

    async fn with_auth(auth: Option<Arc<AuthFile>>) -> TestMember {
        TestMember::with_state(|state| state.auth = auth).await
    }

    async fn with_state(configure: impl FnOnce(&mut AppState)) -> TestMember {
        let quiet = LogSettings {
            level: LogLevel::Fatal,
            ..LogSettings::default()
        };
        let (log, _) = quiet.start();
        let (loaded, node) = watch::channel(None);
        let metrics = Arc::new(Metrics::new());
        let timeout = Duration::from_secs(300);
        let mut context = AppState {
            member_name: "a".into(),
            announced_address: "here:4161".into(),
            tcp_listen_address: "0.0.0.0:4160".into(),
            inactive_producer_timeout: timeout,
            tombstone_lifetime: Duration::from_secs(45),
            tcp_limiter: ConnectionLimiter::new("TCP", 1),
            http_limiter: ConnectionLimiter::new("HTTP", 1),
            watch_limiter: ConnectionLimiter::new("watchers", 1),
            request_limiter: None,
            auth: None,
            local_token: Arc::default(),
            visits: None,
            broadcast_check: Arc::default(),
            log,
            metrics: metrics.clone(),
            response_pools: ResponsePools::default(),
            write_timeout: Duration::from_secs(2),
            cache: ResponseCache::default(),
            backup_permits: Arc::new(Semaphore::new(1)),
            owner: OwnerHandle::new(OwnerSettings::with_timeout(timeout), node.clone(), metrics),
            node,
            startup: StartupStatus::default(),
        };
        let data_path = tempfile::tempdir().unwrap();
        std::fs::write(data_path.path().join("local.token"), "rlk_local\n").unwrap();
        context.local_token.set_data_path(data_path.path());
        configure(&mut context);
        let (client, server, peer) = ClientSocket::connected_pair().await;
        TestMember {
            interface: HttpInterface::new(Arc::new(context)),
            client,
            connection: (server, peer),
            _node: loaded,
            _data_path: data_path,
        }
    }

    /// The paths of its router.
    fn paths(&self) -> Vec<&'static str> {
        let (_, paths) = router::router(self.interface.state.clone());
        paths.paths().collect()
    }

    /// The method and path of each route, as the responses to OPTIONS list them.
    async fn routes(&self) -> Vec<(String, &'static str)> {
        let mut routes = Vec::new();
        for path in self.paths() {
            let options = self.request("OPTIONS", path).await;
            let methods = options.header("allow").split(", ");
            let methods = methods.filter(|method| *method != "OPTIONS");
            routes.extend(methods.map(|method| (method.into(), path)));
        }
        routes
    }

    /// Sends a request of the form `METHOD TARGET`.
    async fn assert_response(&self, request: &str, status: u16, body: &str) {
        let (method, target) = request.split_once(' ').unwrap();
        let response = self.request(method, target).await;
        assert_eq!(response.status, status, "{request}");
        assert_eq!(response.body, body, "{request}");
    }

    async fn request(&self, method: &str, target: &str) -> TestResponse {
        self.request_with_body(method, target, Body::empty()).await
    }

    async fn request_with_body(&self, method: &str, target: &str, body: Body) -> TestResponse {
        let mut request = Request::builder().method(method).uri(target);
        if self.interface.state.auth.is_none() {
            request = request.header(LOCAL_TOKEN.0, LOCAL_TOKEN.1);
        }
        self.send(request.body(body).unwrap()).await
    }

    async fn send(&self, request: Request<Body>) -> TestResponse {
        let response = self
            .interface
            .clone()
            .handle_request(request, self.client.clone());
        let (head, body) = response.await.into_parts();
        let body = body.collect().await.unwrap().to_bytes();
        TestResponse {
            status: head.status.as_u16(),
            headers: head.headers,
            body: String::from_utf8(body.into()).unwrap(),
        }
    }
}

struct TestResponse {
    status: u16,
    headers: HeaderMap,
    body: String,
}

impl TestResponse {
    fn header(&self, name: &str) -> &str {
        let value = self.headers.get(name);
        value.map_or("", |value| std::str::from_utf8(value.as_bytes()).unwrap())
    }
}

#[tokio::test(start_paused = true)]
async fn each_path_has_its_methods() {
    let member = TestMember::new().await;
    let routes = member.routes().await;
    for path in member.paths() {
        let has = |method: &str| routes.contains(&(method.into(), path));
        let allow = match (has("GET"), has("POST"), has("PUT")) {
            (true, false, false) => "GET, OPTIONS",
            (false, true, false) => "OPTIONS, POST",
            (true, false, true) => "GET, OPTIONS, PUT",
            methods => panic!("{path} has the methods {methods:?}"),
        };
        for method in [
            "GET", "HEAD", "POST", "PUT", "DELETE", "PATCH", "TRACE", "OPTIONS", "CONNECT", "X",
        ] {
            let response = member.request(method, path);
            if method == "OPTIONS" {
                let response = response.await;
                assert_eq!((response.status, &*response.body), (200, ""), "{path}");
                assert_eq!(response.header("allow"), allow, "{path}");
            } else if !allow.contains(method) {
                let response = response.await;
                assert_eq!(response.status, 405, "{method} {path}");
                assert_eq!(response.header("allow"), allow, "{method} {path}");
                let body = match method {
                    "HEAD" => "",
                    _ => r#"{"message":"METHOD_NOT_ALLOWED"}"#,
                };
                assert_eq!(response.body, body, "{method} {path}");
            }
        }
    }
}

/// The response to /readyz while the member loads.
const NOT_LOADED: &str = "[-]loaded failed: the member is reading its data\n\
                          readyz check failed\n";

/// Probes respond at once, even while lookups wait.
#[tokio::test(start_paused = true)]
async fn probes_do_not_wait() {
    let member = TestMember::new().await;
    let started = tokio::time::Instant::now();
    for (probe, status) in [
        ("/livez", 200),
        ("/readyz", 503),
        ("/readyz?sync", 503),
        ("/cluster/health", 503),
    ] {
        let response = member.request("GET", probe).await;
        assert_eq!(response.status, status, "{probe}");
    }
    // Virtual time advances only when all tasks wait.
    assert_eq!(started.elapsed(), Duration::ZERO);
    let response = member.request("GET", "/readyz?sync").await;
    assert_eq!(
        response.body,
        "[-]loaded failed: the member is reading its data\n\
         [-]leader failed: no leader with a quorum is known\n\
         [-]sync failed: the member has not loaded its data\n\
         [+]writes ok\n\
         readyz check failed\n"
    );
    assert_eq!(response.header("content-type"), "text/plain; charset=utf-8");
}

#[tokio::test(start_paused = true)]
async fn requests_reach_their_handlers() {
    let member = TestMember::new().await;
    let seconds = "seconds must be a whole number from 1 to 300\n";
    for (request, status, body) in [
        ("GET /ping", 200, "OK"),
        ("GET http://elsewhere:1/ping?x=y", 200, "OK"),
        ("GET /ping?topic=%zz;", 200, "OK"),
        ("GET /p%69ng", 200, "OK"),
        ("GET /info", 200, r#"{"version":"1.3.0"}"#),
        ("POST /topic/delete?topic=bad!", 200, ""),
        ("GET /livez", 200, "ok"),
        (
            "GET /livez?verbose",
            200,
            "[+]http ok\nlivez check passed\n",
        ),
        ("GET /readyz", 503, NOT_LOADED),
        ("GET /readyz?sync=false&verbose=0", 503, NOT_LOADED),
        ("GET /config/log_level", 200, "5"),
        ("GET /debug/pprof/profile?seconds=0", 400, seconds),
    ] {
        member.assert_response(request, status, body).await;
    }
}

#[tokio::test(start_paused = true)]
async fn valid_requests_need_the_registry() {
    let member = TestMember::new().await;
    let loading = r#"{"message":"LOADING"}"#;
    for request in [
        "GET /topics",
        "GET /nodes?%zz",
        "GET /lookup?topic=%6frders",
        "GET /watch?topic=a",
        "POST /topic%2Fcreate?topic=a",
        "POST /channel/delete?topic=a&channel=b",
        "GET /cluster/status",
        "GET /cluster/members",
        "GET /cluster/health",
        "POST /cluster/add?name=d&address=host:4162",
        "POST /cluster/remove?name=d&force",
        "POST /cluster/move?name=d&address=host:4162",
        "POST /cluster/transfer-leader",
    ] {
        member.assert_response(request, 503, loading).await;
    }
}

#[tokio::test(start_paused = true)]
async fn invalid_requests_are_rejected_without_the_registry() {
    let member = TestMember::new().await;
    for (request, message) in [
        ("GET /lookup?topic=a;", "INVALID_REQUEST"),
        ("GET /%6c%6Fokup?topic=%zz", "INVALID_REQUEST"),
        ("GET /readyz?sync;", "INVALID_REQUEST"),
        ("GET /lookup", "MISSING_ARG_TOPIC"),
        ("GET /channels?channel=a", "MISSING_ARG_TOPIC"),
        ("GET /watch", "MISSING_ARG_TOPIC"),
        ("GET /debug?consistency=soon", "INVALID_ARG_CONSISTENCY"),
        ("GET /topics?wait=long", "INVALID_ARG_WAIT"),
        ("POST /topic/create?topic=bad!", "INVALID_ARG_TOPIC"),
        ("POST /topic/tombstone?topic=a", "MISSING_ARG_NODE"),
        ("POST /channel/create?topic=a", "MISSING_ARG_CHANNEL"),
        ("POST /cluster/add?name=d", "MISSING_ARG_ADDRESS"),
        ("POST /cluster/add?name=d&address=h", "INVALID_ARG_ADDRESS"),
        ("POST /cluster/add?name=d,e&address=h:1", "INVALID_ARG_NAME"),
        ("POST /cluster/remove?name=d&force=x", "INVALID_ARG_FORCE"),
        (
            "POST /cluster/move?name=d&address=:1",
            "INVALID_ARG_ADDRESS",
        ),
    ] {
        let body = format!(r#"{{"message":"{message}"}}"#);
        member.assert_response(request, 400, &body).await;
    }
}

#[tokio::test]
async fn other_paths_are_redirected_or_not_found() {
    let member = TestMember::new().await;
    for (method, target, status, location) in [
        (
            "GET",
            "/lookup/?topic=a&x=%20",
            301,
            "/lookup?topic=a&x=%20",
        ),
        ("GET", "/lookup/?x='\\^`{|}é", 301, "/lookup?x='\\^`{|}é"),
        ("GET", "//Lookup", 301, "/lookup"),
        ("GET", "/x/../nodes", 301, "/nodes"),
        ("GET", "/./info", 301, "/info"),
        ("GET", "/P%69ng/", 301, "/ping"),
        ("GET", "/ping%2f", 301, "/ping"),
        ("GET", "/debug/pprof/", 301, "/debug/pprof"),
        (
            "POST",
            "/TOPIC/create?topic=a",
            307,
            "/topic/create?topic=a",
        ),
        ("PUT", "/config/log_level/", 307, "/config/log_level"),
        ("POST", "/ping/", 404, ""),
        ("GET", "/topic/create/", 404, ""),
        ("OPTIONS", "/ping/", 404, ""),
        ("HEAD", "/ping/", 404, ""),
        ("GET", "/", 404, ""),
        ("GET", "http://elsewhere", 404, ""),
        ("GET", "/nothing", 404, ""),
        ("GET", "/lookup/orders", 404, ""),
        ("GET", "/ping%3Fx", 404, ""),
        ("GET", "/ping%00", 404, ""),
        ("GET", "/%FF", 404, ""),
        ("GET", "/debug/pprof/goroutine", 404, ""),
        ("GET", "/ping%zz", 400, ""),
    ] {
        let response = member.request(method, target).await;
        assert_eq!(response.status, status, "{method} {target}");
        assert_eq!(response.header("location"), location, "{method} {target}");
        match status {
            301 => assert!(response.body.contains("Moved Permanently"), "{target}"),
            404 if method != "HEAD" => assert_eq!(response.body, r#"{"message":"NOT_FOUND"}"#),
            _ => {}
        }
    }
}

#[tokio::test]
async fn asterisk_target_allows_only_options() {
    let member = TestMember::new().await;
    let options = member.request("OPTIONS", "*").await;
    assert_eq!((options.status, options.header("allow")), (200, ""));
    let get = member.request("GET", "*").await;
    assert_eq!(get.status, 405);
    assert_eq!(get.header("allow"), "GET, OPTIONS, POST");
}

#[tokio::test]
async fn headers_are_those_of_nsqlookupd() {
    let member = TestMember::new().await;
    let json = "application/json; charset=utf-8";
    for (target, content_type, nsq) in [
        ("/ping", "text/plain; charset=utf-8", ""),
        ("/info", json, "nsq; version=1.0"),
        ("/lookup", json, "nsq; version=1.0"),
        ("/nothing", json, "nsq; version=1.0"),
        ("/ping/", "text/html; charset=utf-8", ""),
    ] {
        let response = member.request("GET", target).await;
        assert_eq!(response.header("content-type"), content_type, "{target}");
        assert_eq!(response.header("x-nsq-content-type"), nsq, "{target}");
    }
}

/// Without a browser, this finds a missing or misnamed file.
#[tokio::test]
async fn web_ui_serves_every_file_that_it_references() {
    let member = TestMember::new().await;
    let mut paths = vec!["/ui".to_string()];
    let mut read = 0;
    while let Some(path) = paths.get(read).cloned() {
        read += 1;
        let response = member.request("GET", &path).await;
        assert_eq!(response.status, 200, "{path}");
        let policy = response.header("content-security-policy");
        assert!(policy.starts_with("default-src 'none';"), "{path}");
        let files = response
            .body
            .split('"')
            .filter_map(|text| text.strip_prefix("ui/").or(text.strip_prefix("./")));
        for file in files.map(|file| format!("/ui/{file}")) {
            if !paths.contains(&file) {
                paths.push(file);
            }
        }
    }
    assert_eq!(read, 18, "{paths:?}");
}

#[tokio::test]
async fn requests_are_counted_by_endpoint() {
    let member = TestMember::new().await;
    for target in ["/ping", "/ping", "/lookup", "/ping/", "/secret", "/b"] {
        member.request("GET", target).await;
    }
    let text = member.request("GET", "/metrics").await.body;
    let prefix = "nsqlookup_http_requests_total";
    let counts = text
        .lines()
        .filter_map(|line| line.strip_prefix(prefix))
        .filter(|line| !line.ends_with(" 0"));
    let expected = [
        r#"{path="/lookup",code="400"} 1"#,
        r#"{path="/ping",code="200"} 2"#,
        r#"{path="other",code="301"} 1"#,
        r#"{path="other",code="404"} 2"#,
    ];
    assert_eq!(counts.collect::<Vec<_>>(), expected);
    assert!(!text.contains(r#"_bucket{path="/topics""#), "{text}");
}

#[tokio::test]
async fn metrics_are_compressed_for_clients_that_accept_it() {
    let member = TestMember::new().await;
    let request = Request::builder()
        .uri("/metrics")
        .header("accept-encoding", "gzip")
        .body(Body::empty())
        .unwrap();
    let interface = member.interface.clone();
    let response = interface
        .handle_request(request, member.client.clone())
        .await;
    assert_eq!(response.headers()["content-encoding"], "gzip");
    let body = response.into_body().collect().await.unwrap().to_bytes();
    let mut text = String::new();
    GzDecoder::new(&*body).read_to_string(&mut text).unwrap();
    assert!(text.contains("\nnsqlookup_build_info{"), "{text}");
}

/// A body that arrives in chunks, and that may never end.
struct ChunkedBody {
    remaining: usize,
    ends: bool,
}

impl HttpBody for ChunkedBody {
    type Data = Bytes;
    type Error = Box<dyn Error + Send + Sync>;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut TaskContext<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        if self.remaining == 0 {
            return if self.ends {
                Poll::Ready(None)
            } else {
                Poll::Pending
            };
        }
        let some = self.remaining.min(1000);
        self.remaining -= some;
        Poll::Ready(Some(Ok(Frame::data(Bytes::from(vec![b'x'; some])))))
    }
}

#[tokio::test(start_paused = true)]
async fn bodies_are_bounded_in_size_and_time() {
    let member = TestMember::new().await;
    let post = |body| member.request_with_body("POST", "/topic/delete?topic=bad!", body);
    let mib = 1024 * 1024;
    for (remaining, ends, status, message) in [
        (mib, true, 200, ""),
        (mib + 1, true, 413, "BODY_TOO_LARGE"),
        (10 * mib, false, 413, "BODY_TOO_LARGE"),
        (0, false, 408, "BODY_TOO_SLOW"),
        (mib, false, 408, "BODY_TOO_SLOW"),
    ] {
        let body = Body::new(ChunkedBody { remaining, ends });
        let response = post(body).await;
        assert_eq!(response.status, status, "{remaining}");
        assert!(response.body.contains(message), "{}", response.body);
    }
    let announced = Body::from(vec![0; mib + 1]);
    assert_eq!(post(announced).await.status, 413);
}

#[tokio::test]
async fn only_the_log_level_endpoint_uses_the_body() {
    let member = TestMember::new().await;
    let put = |body: &str| {
        let body = Body::from(body.to_string());
        member.request_with_body("PUT", "/config/log_level", body)
    };
    assert_eq!(put("Error").await.body, "4");
    assert_eq!(put("fatal").await.body, "5");
    assert_eq!(put("loud").await.status, 400);
    assert_eq!(put("").await.status, 413);
    assert_eq!(put(&"x".repeat(17)).await.status, 413);
    assert_eq!(put(&"x".repeat(1000)).await.status, 413);
    let ignored = Body::from("topic=orders");
    let response = member
        .request_with_body("POST", "/topic/create", ignored)
        .await;
    assert_eq!(response.body, r#"{"message":"MISSING_ARG_TOPIC"}"#);
}

/// A member with a token of each scope, and an expired one with all.
async fn member_with_tokens(anonymous: &str) -> TestMember {
    let entry = |name: &str, scopes: &str, rest: &str| {
        let hash = crate::auth::hash_token(name);
        format!("[tokens.{name}]\nhash = \"{hash}\"\nscopes = [{scopes}]\n{rest}\n")
    };
    let mut text = format!("anonymous = [{anonymous}]\n");
    for scope in SCOPES {
        text += &entry(scope, &format!("{scope:?}"), "");
    }
    let all = r#""read", "write", "cluster", "debug""#;
    text += &entry("old", all, "expires = 2020-01-01");
    let (_, rules) = watch::channel(AccessRules::parse(&text).unwrap());
    TestMember::with_auth(Some(Arc::new(AuthFile::new(rules)))).await
}

const SCOPES: [&str; 4] = ["read", "write", "cluster", "debug"];

/// One request for each class of endpoints, by the scope that it needs. The member has not loaded, so most are rejected
/// later.
const REQUESTS_BY_SCOPE: [(&str, &str, &str); 8] = [
    ("read", "GET", "/lookup?topic=a"),
    ("read", "GET", "/metrics"),
    ("write", "POST", "/topic/delete?topic=a"),
    ("write", "POST", "/topic%2Fdelete?topic=a"),
    ("cluster", "POST", "/cluster/remove?name=a"),
    ("cluster", "GET", "/cluster/backup"),
    ("debug", "GET", "/debug/pprof/cmdline"),
    ("debug", "PUT", "/config/log_level"),
];

impl TestMember {
    async fn request_with_token(&self, method: &str, target: &str, token: &str) -> TestResponse {
        let mut request = Request::builder().method(method).uri(target);
        if !token.is_empty() {
            request = request.header("authorization", format!("Bearer {token}"));
        }
        self.send(request.body(Body::empty()).unwrap()).await
    }
}

#[tokio::test(start_paused = true)]
async fn each_endpoint_needs_a_token_with_its_scope() {
    let member = member_with_tokens("").await;
    for (needed, method, target) in REQUESTS_BY_SCOPE {
        for token in ["", "wrong", "old"].into_iter().chain(SCOPES) {
            let response = member.request_with_token(method, target, token).await;
            let expected = match token {
                "" | "wrong" | "old" => Some((401, "UNAUTHORIZED")),
                _ if token == needed => None,
                _ => Some((403, "FORBIDDEN")),
            };
            let case = format!("{token:?} for {method} {target}: {}", response.body);
            let Some((status, message)) = expected else {
                assert!(![401, 403].contains(&response.status), "{case}");
                continue;
            };
            assert_eq!(response.status, status, "{case}");
            let message = format!("{{\"message\":\"{message}\",\"reason\":");
            assert!(response.body.starts_with(&message), "{case}");
            let challenge = response.header("www-authenticate");
            let scope = format!("Bearer realm=\"raftlookupd\", scope=\"{needed}\"");
            assert!(challenge.starts_with(&scope), "{case}: {challenge}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn probes_and_the_web_ui_need_no_token() {
    let member = member_with_tokens("").await;
    for (method, target, status) in [
        ("GET", "/ping", 200),
        ("GET", "/livez", 200),
        ("GET", "/readyz", 503),
        ("GET", "/ui", 200),
        ("GET", "/ui/page.js", 200),
        ("OPTIONS", "/topic/delete", 200),
        ("GET", "/topic/delete", 405),
        ("GET", "/nothing", 404),
    ] {
        let response = member.request_with_token(method, target, "").await;
        assert_eq!(response.status, status, "{method} {target}");
    }
}

#[tokio::test(start_paused = true)]
async fn anonymous_clients_may_do_what_the_file_says() {
    for (anonymous, channels, lookup, delete) in [
        ("", 401, 401, 401),
        ("\"nsqd\"", 503, 401, 401),
        ("\"read\"", 503, 503, 401),
        ("\"read\", \"write\"", 503, 503, 503),
    ] {
        let member = member_with_tokens(anonymous).await;
        // go-nsq sends its secret for nsqd here as well.
        for token in ["", "secret-for-nsqd"] {
            for (method, target, status) in [
                ("GET", "/channels?topic=a", channels),
                ("GET", "/lookup?topic=a", lookup),
                ("POST", "/topic/delete?topic=a", delete),
            ] {
                let response = member.request_with_token(method, target, token).await;
                assert_eq!(response.status, status, "{anonymous} {target}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn cross_origin_writes_are_rejected() {
    let open = TestMember::new().await;
    let with_tokens = member_with_tokens(r#""read", "write", "cluster", "debug""#).await;
    for member in [open, with_tokens] {
        let mut routes = member.routes().await;
        routes.push(("POST".into(), "/topic%2Fdelete"));
        for (method, path) in routes {
            if method == "GET" && path != "/config/log_level" {
                continue;
            }
            for (origin, is_foreign) in [("http://b.example", true), ("http://a.example", false)] {
                let request = Request::builder()
                    .method(&*method)
                    .uri(path)
                    .header("host", "a.example")
                    .header("origin", origin)
                    .header("authorization", "Bearer write");
                let response = member.send(request.body(Body::empty()).unwrap()).await;
                let case = format!("{method} {path} from {origin}: {}", response.body);
                assert_eq!(
                    response.status == 403 && response.body.contains("CROSS_ORIGIN"),
                    is_foreign && method != "GET",
                    "{case}"
                );
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_token_counts_only_in_the_header_of_its_own_request() {
    let member = member_with_tokens("").await;
    assert_eq!(
        member
            .request_with_token("GET", "/info", "read")
            .await
            .status,
        200
    );
    let request = Request::builder()
        .uri("/info?token=read&access_token=read")
        .header("cookie", "token=read")
        .header("proxy-authorization", "Bearer read");
    assert_eq!(
        member
            .send(request.body(Body::empty()).unwrap())
            .await
            .status,
        401
    );
}

#[tokio::test(start_paused = true)]
async fn a_client_cannot_escape_the_rate_limit_with_headers_or_wrong_tokens() {
    let auth = member_with_tokens("").await.interface.state.auth.clone();
    let member = TestMember::with_state(|state| {
        state.auth = auth;
        state.request_limiter = Some(RequestLimiter::new(1));
    })
    .await;
    let mut statuses = Vec::new();
    for number in 0..50 {
        let request = Request::builder()
            .uri("/info")
            .header("authorization", format!("Bearer {number}"))
            .header("x-forwarded-for", format!("10.0.0.{number}"));
        statuses.push(
            member
                .send(request.body(Body::empty()).unwrap())
                .await
                .status,
        );
    }
    assert!(statuses.contains(&429), "{statuses:?}");
}
