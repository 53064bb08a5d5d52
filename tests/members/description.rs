//! Checks that a member's responses match its OpenAPI document in every state.

use std::thread;

use serde_json::Value;

use crate::access::new_token;
use crate::support::cluster::Cluster;
use crate::support::http::{self, Answer};
use crate::support::member::Member;
use crate::support::wait_until;
use crate::support::watcher::Watcher;

/// Headers that any response may have without being documented.
const TRANSPORT: [&str; 6] = [
    "connection",
    "content-length",
    "content-type",
    "date",
    "http",
    "transfer-encoding",
];

/// The OpenAPI document.
struct Interface(Value);

/// An operation of the OpenAPI document.
struct Operation<'a> {
    method: String,
    path: &'a str,
    content: &'a Value,
}

impl Interface {
    fn of(member: &Member) -> Interface {
        Interface(member.get("/openapi.json").unwrap().json())
    }

    fn operations(&self) -> impl Iterator<Item = Operation<'_>> {
        let paths = self.0["paths"].as_object().unwrap();
        paths.iter().flat_map(|(path, methods)| {
            let methods = methods.as_object().unwrap().iter();
            let operations = methods.filter(|(method, _)| *method != "parameters");
            operations.map(move |(method, content)| Operation {
                method: method.to_uppercase(),
                path,
                content,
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
    fn check(&self, operation: &Operation<'_>, answer: &Answer) {
        let case = format!("{} {}: {answer:?}", operation.method, operation.path);
        let response = self.resolve(&operation.content["responses"][answer.status.to_string()]);
        assert!(response.is_object(), "the status is not described: {case}");
        let described = response["headers"].as_object().unwrap();
        for line in answer.head.lines() {
            let name = line.split([':', '/']).next().unwrap().to_lowercase();
            let is_known = described
                .keys()
                .any(|known| known.eq_ignore_ascii_case(&name));
            assert!(
                is_known || TRANSPORT.contains(&&*name),
                "{name} is not described: {case}"
            );
        }
        let media_type = answer
            .header("content-type")
            .and_then(|value| value.split(';').next());
        let content = response["content"].as_object().unwrap();
        let Some(media_type) = media_type else {
            return assert!(
                content.is_empty() && answer.body.is_empty(),
                "a body is missing: {case}"
            );
        };
        let found = content
            .get(media_type)
            .or_else(|| content.get("*/*"))
            .unwrap_or_else(|| panic!("{media_type} is not described: {case}"));
        if media_type == "application/json" {
            let body = answer.json();
            assert_eq!(self.mismatch(&found["schema"], &body), None, "{case}");
            if let Some(message) = body["message"].as_str() {
                let says = response["description"].as_str().unwrap();
                assert!(
                    says.contains(&format!("`{message}`")),
                    "{message} is not described: {case}"
                );
            }
        }
    }

    /// Returns why a value does not match this schema. Undocumented fields are errors, too.
    fn mismatch(&self, schema: &Value, value: &Value) -> Option<String> {
        let schema = self.resolve(schema);
        if let Some(any) = schema["anyOf"].as_array() {
            let reasons: Option<Vec<String>> =
                any.iter().map(|one| self.mismatch(one, value)).collect();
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
                .find_map(|item| self.mismatch(&schema["items"], item)),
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
                            (Value::Null, other) => self.mismatch(other, value),
                            (field, _) => self.mismatch(field, value),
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
        let arguments: Vec<String> = self.content["parameters"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(|argument| {
                let (name, example) = (argument["name"].as_str()?, &argument["example"]);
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
            arguments.join("&")
        )
    }

    fn ask(&self, member: &Member, consistency: &str) -> Answer {
        let target = self.target(consistency);
        let answer = http::patiently(member.http, &self.method, &target);
        answer.unwrap_or_else(|| panic!("{} {target} is not answered", self.method))
    }

    fn is_stream(&self) -> bool {
        self.path == "/watch"
    }
}

/// Checks a member's responses to all operations, with this consistency. Returns their statuses.
fn compare(interface: &Interface, member: &Member, consistency: &str) -> Vec<(String, u16)> {
    // In parallel, because some requests take as long as an election.
    thread::scope(|scope| {
        let operations = interface.operations();
        // A profile takes seconds and does not depend on the member's state. Writes do not depend on the consistency.
        let asked: Vec<_> = operations
            .filter(|operation| operation.path != "/debug/pprof/profile")
            .filter(|operation| operation.method == "GET" || consistency.is_empty())
            .map(|operation| {
                scope.spawn(move || {
                    let answer = operation.ask(member, consistency);
                    interface.check(&operation, &answer);
                    (
                        format!("{} {}", operation.method, operation.path),
                        answer.status,
                    )
                })
            })
            .collect();
        asked
            .into_iter()
            .map(|asked| asked.join().unwrap())
            .collect()
    })
}

#[test]
fn answers_match_their_description() {
    let mut cluster = Cluster::start(3, &[]);
    let member = &cluster.members[0];
    let interface = Interface::of(member);
    let mut h1 = member.nsqd("h1");
    h1.registered("orders", "billing");
    let mut h2 = member.nsqd("h2");
    h2.registered("orders", "gone");
    drop(h2);
    wait_until("h2 is not listed", || {
        member.lookup("orders") == Some(vec!["h1".into()])
    });
    for target in [
        "/topic/pin?topic=orders",
        "/channel/delete?topic=orders&channel=gone",
        "/topic/create?topic=idle",
    ] {
        assert_eq!(member.post(target).unwrap().status, 200, "{target}");
    }

    // Reads come first, because the writes delete what the reads return.
    let operations = || {
        interface
            .operations()
            .filter(|operation| !operation.is_stream())
    };
    let (reads, changes): (Vec<_>, Vec<_>) =
        operations().partition(|operation| operation.method == "GET");
    let event = Watcher::start(member.http, "orders", "").next().unwrap();
    let lookup = &interface.0["components"]["schemas"]["Lookup"];
    assert_eq!(interface.mismatch(lookup, &event.lookup), None);
    for operation in reads.iter().chain(&changes) {
        interface.check(operation, &operation.ask(member, ""));
    }

    cluster.members[1].kill();
    cluster.members[2].kill();
    let member = &cluster.members[0];
    wait_until("the quorum is gone", || {
        member
            .get("/topics")
            .is_some_and(|answer| answer.is_stale())
    });
    for consistency in ["", "linearizable"] {
        let statuses = compare(&interface, member, consistency);
        let expected = if consistency.is_empty() { 200 } else { 503 };
        assert!(
            statuses.contains(&("GET /nodes".into(), expected)),
            "{statuses:?}"
        );
    }
}

#[test]
fn refusals_match_their_description() {
    let mut cluster = Cluster::prepare(2, &[]);
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("auth.toml");
    std::fs::write(&file, "anonymous = []\n").unwrap();
    new_token(&file, "nobody", "nsqd");
    cluster.members[1].args = vec![format!("--auth-file={}", file.display())];
    for (member, status) in [(0, 503), (1, 401)] {
        // Without its peer, the member does not finish loading.
        let member = &mut cluster.members[member];
        member.start();
        wait_until("it answers", || member.get("/ping").is_some());
        let interface = Interface::of(member);
        let statuses = compare(&interface, member, "");
        assert!(
            statuses.contains(&("GET /lookup".into(), status)),
            "{statuses:?}"
        );
        let is_required = |argument: &Value| argument["required"] == true;
        for operation in interface.operations() {
            let arguments = operation.content["parameters"].as_array().unwrap();
            if arguments.iter().any(is_required) {
                let answer = http::request(member.http, &operation.method, operation.path).unwrap();
                interface.check(&operation, &answer);
                assert!([400, 401].contains(&answer.status), "{answer:?}");
            }
        }
        member.kill();
    }
}
