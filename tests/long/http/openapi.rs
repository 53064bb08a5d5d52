//! Checks that a member's responses match its OpenAPI document in every state.

use std::thread;

use serde_json::Value;

use crate::support::cli::new_token;
use crate::support::cluster::Cluster;
use crate::support::http::{self, Response};
use crate::support::member::Member;
use crate::support::wait_until;
use crate::support::watcher::Watcher;

/// Headers that any response may have without being documented.
const TRANSPORT_HEADERS: [&str; 6] = [
    "connection",
    "content-length",
    "content-type",
    "date",
    "http",
    "transfer-encoding",
];

/// The OpenAPI document.
struct OpenApiDocument(Value);

/// An operation of the OpenAPI document.
struct Operation<'a> {
    method: String,
    path: &'a str,
    spec: &'a Value,
}

impl OpenApiDocument {
    fn fetch(member: &Member) -> OpenApiDocument {
        OpenApiDocument(member.get("/openapi.json").unwrap().json())
    }

    fn operations(&self) -> impl Iterator<Item = Operation<'_>> {
        let paths = self.0["paths"].as_object().unwrap();
        paths.iter().flat_map(|(path, methods)| {
            let methods = methods.as_object().unwrap().iter();
            let operations = methods.filter(|(method, _)| *method != "parameters");
            operations.map(move |(method, content)| Operation {
                method: method.to_uppercase(),
                path,
                spec: content,
            })
        })
    }

    fn resolve<'a>(&'a self, value: &'a Value) -> &'a Value {
        match value["$ref"].as_str() {
            Some(target) => self.0.pointer(&target[1..]).unwrap(),
            None => value,
        }
    }

    /// Panics unless the operation documents this response.
    fn assert_documented(&self, operation: &Operation<'_>, actual: &Response) {
        let case = format!("{} {}: {actual:?}", operation.method, operation.path);
        let documented = self.resolve(&operation.spec["responses"][actual.status.to_string()]);
        assert!(
            documented.is_object(),
            "the status is not described: {case}"
        );
        let described = documented["headers"].as_object().unwrap();
        for line in actual.head.lines() {
            let name = line.split([':', '/']).next().unwrap().to_lowercase();
            let is_known = described
                .keys()
                .any(|known| known.eq_ignore_ascii_case(&name));
            assert!(
                is_known || TRANSPORT_HEADERS.contains(&&*name),
                "{name} is not described: {case}"
            );
        }
        let media_type = actual
            .header("content-type")
            .and_then(|value| value.split(';').next());
        let content = documented["content"].as_object().unwrap();
        let Some(media_type) = media_type else {
            return assert!(
                content.is_empty() && actual.body.is_empty(),
                "a body is missing: {case}"
            );
        };
        let found = content
            .get(media_type)
            .or_else(|| content.get("*/*"))
            .unwrap_or_else(|| panic!("{media_type} is not described: {case}"));
        if media_type == "application/json" {
            let body = actual.json();
            assert_eq!(
                self.schema_mismatch(&found["schema"], &body),
                None,
                "{case}"
            );
            if let Some(message) = body["message"].as_str() {
                let description = documented["description"].as_str().unwrap();
                assert!(
                    description.contains(&format!("`{message}`")),
                    "{message} is not described: {case}"
                );
            }
        }
    }

    /// Returns why a value does not match this schema. Undocumented fields are errors, too.
    fn schema_mismatch(&self, schema: &Value, value: &Value) -> Option<String> {
        // This schema allows any value.
        if *schema == true {
            return None;
        }
        let schema = self.resolve(schema);
        if let Some(any) = schema["anyOf"].as_array() {
            let reasons: Option<Vec<String>> = any
                .iter()
                .map(|one| self.schema_mismatch(one, value))
                .collect();
            return reasons.map(|reasons| reasons.join(", and "));
        }
        let kind = match value {
            Value::Null => "null",
            Value::Bool(_) => "boolean",
            Value::Number(_) => "integer",
            Value::String(_) => "string",
            Value::Array(_) => "array",
            Value::Object(_) => "object",
        };
        let kinds = &schema["type"];
        if kinds != kind
            && !kinds
                .as_array()
                .is_some_and(|kinds| kinds.iter().any(|one| one == kind))
        {
            return Some(format!("{value} is not {kinds}"));
        }
        match value {
            Value::Array(items) => items
                .iter()
                .find_map(|item| self.schema_mismatch(&schema["items"], item)),
            Value::Object(fields) => {
                let mut required = schema["required"]
                    .as_array()
                    .into_iter()
                    .flatten()
                    .filter_map(Value::as_str);
                let missing = required
                    .find(|name| !fields.contains_key(*name))
                    .map(|name| format!("{name} is missing"));
                missing.or_else(|| {
                    fields.iter().find_map(|(name, value)| {
                        match (&schema["properties"][name], &schema["additionalProperties"]) {
                            (Value::Null, Value::Null) => Some(format!("{name} is not described")),
                            (Value::Null, Value::Bool(true)) => None,
                            (Value::Null, other) => self.schema_mismatch(other, value),
                            (field, _) => self.schema_mismatch(field, value),
                        }
                    })
                })
            }
            _ => None,
        }
    }
}

impl Operation<'_> {
    /// Returns a request target with the example of each parameter, and with this consistency if the operation accepts
    /// one.
    fn target(&self, consistency: &str) -> String {
        let parameters: Vec<String> = self.spec["parameters"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(|parameter| {
                let (name, example) = (parameter["name"].as_str()?, &parameter["example"]);
                let example = example
                    .as_str()
                    .map_or_else(|| example.to_string(), String::from);
                match name {
                    "consistency" => {
                        (!consistency.is_empty()).then(|| format!("{name}={consistency}"))
                    }
                    name => Some(format!("{name}={example}")),
                }
            })
            .collect();
        format!(
            "{}?{}",
            self.path.replace("{file}", "page.js"),
            parameters.join("&")
        )
    }

    fn send(&self, member: &Member, consistency: &str) -> Response {
        let target = self.target(consistency);
        let response = http::request_with_long_timeout(member.http_port, &self.method, &target);
        response.unwrap_or_else(|| panic!("{} {target} is not answered", self.method))
    }

    fn is_stream(&self) -> bool {
        self.path == "/watch"
    }
}

/// Checks a member's responses to all operations, with this consistency. Returns their statuses.
fn check_all_operations(
    document: &OpenApiDocument,
    member: &Member,
    consistency: &str,
) -> Vec<(String, u16)> {
    // In parallel, because some requests take as long as an election.
    thread::scope(|scope| {
        let operations = document.operations();
        // A profile takes seconds and does not depend on the member's state. Writes do not depend on the consistency.
        let request_threads: Vec<_> = operations
            .filter(|operation| operation.path != "/debug/pprof/profile")
            .filter(|operation| operation.method == "GET" || consistency.is_empty())
            .map(|operation| {
                scope.spawn(move || {
                    let response = operation.send(member, consistency);
                    document.assert_documented(&operation, &response);
                    (
                        format!("{} {}", operation.method, operation.path),
                        response.status,
                    )
                })
            })
            .collect();
        request_threads
            .into_iter()
            .map(|request_threads| request_threads.join().unwrap())
            .collect()
    })
}

#[test]
fn responses_match_the_openapi_document() {
    let mut cluster = Cluster::start(3, &[]);
    let member = &cluster.members[0];
    let document = OpenApiDocument::fetch(member);
    let _h1 = member.register_nsqd("h1", "orders", "billing");
    let h2 = member.register_nsqd("h2", "orders", "gone");
    drop(h2);
    member.wait_until_lists("orders", &["h1"]);
    for target in [
        "/topic/pin?topic=orders",
        "/channel/delete?topic=orders&channel=gone",
        "/topic/create?topic=idle",
    ] {
        member.post_ok(target);
    }

    // Reads come first, because the writes delete what the reads return.
    let operations = || {
        document
            .operations()
            .filter(|operation| !operation.is_stream())
    };
    let (reads, changes): (Vec<_>, Vec<_>) =
        operations().partition(|operation| operation.method == "GET");
    let event = Watcher::start(member.http_port, "orders", "")
        .next_event()
        .unwrap();
    let lookup = &document.0["components"]["schemas"]["Lookup"];
    assert_eq!(document.schema_mismatch(lookup, &event.lookup), None);
    for operation in reads.iter().chain(&changes) {
        document.assert_documented(operation, &operation.send(member, ""));
    }

    cluster.kill_majority();
    let member = &cluster.members[0];
    wait_until("the quorum is gone", || {
        member
            .get("/topics")
            .is_some_and(|response| response.is_stale())
    });
    for consistency in ["", "linearizable"] {
        let statuses = check_all_operations(&document, member, consistency);
        let expected = if consistency.is_empty() { 200 } else { 503 };
        assert!(
            statuses.contains(&("GET /nodes".into(), expected)),
            "{statuses:?}"
        );
    }
}

#[test]
fn error_responses_match_the_openapi_document() {
    let mut cluster = Cluster::prepare(2, &[]);
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("auth.toml");
    std::fs::write(&file, "anonymous = []\n").unwrap();
    new_token(&file, "nobody", "nsqd");
    cluster.members[1].args = vec![format!("--auth-file={}", file.display())];
    for (member, status) in [(0, 503), (1, 401)] {
        // Without its peer, the member does not finish loading.
        let member = &mut cluster.members[member];
        member.start();
        wait_until("it answers", || member.get("/ping").is_some());
        let document = OpenApiDocument::fetch(member);
        let statuses = check_all_operations(&document, member, "");
        assert!(
            statuses.contains(&("GET /lookup".into(), status)),
            "{statuses:?}"
        );
        let is_required = |parameter: &Value| parameter["required"] == true;
        for operation in document.operations() {
            let parameters = operation.spec["parameters"].as_array().unwrap();
            if parameters.iter().any(is_required) {
                let response =
                    http::request(member.http_port, &operation.method, operation.path).unwrap();
                document.assert_documented(&operation, &response);
                // Access is checked before the parameters, and a member has no local token until it has loaded.
                let needs_local_token = status == 503 && operation.path.starts_with("/cluster/");
                let expected: &[u16] = if needs_local_token {
                    &[503]
                } else {
                    &[400, 401]
                };
                assert!(expected.contains(&response.status), "{response:?}");
            }
        }
        member.kill();
    }
}
