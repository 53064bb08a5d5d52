//! Renders `docs/http.md` from the OpenAPI document. PURE.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;

use serde_json::Value;

const INTRODUCTION: &str = "\
# HTTP API

<!-- Generated from the source. To regenerate: RENEW=1 cargo test --lib openapi -->

You can send any request to any member. The OpenAPI document at `GET /openapi.json` describes every argument and every field
of the responses, and you can generate a client from it.

- Pass arguments in the query string, even with POST. The tables below show required arguments in bold.
- Reads accept [`consistency`](behaviour.md#consistency).
- With `Accept: application/vnd.nsq`, `/lookup` [begins at a random nsqd](compatibility.md). Otherwise, its order is stable.
- To wait for changes, use a [stream of events](reference.md#server-sent-events), or a [long poll](reference.md#long-polls) with `wait` and `index`.
- If the member runs with `--auth-file`, a request needs the route's [scope](security.md#scopes). Otherwise, only the scopes
  `cluster` and `debug` [are restricted](security.md#without-an-auth-file).
- The [glossary](reference.md#glossary) explains terms such as pin, retention, set and watcher.
- The API is [stable](upgrading.md#what-you-can-rely-on), except for the wording of `reason`, `summary`, `complaints` and the sentences in `problems`.
  Ignore fields that you do not know.
";

/// Examples for some groups of routes, recorded from a cluster of three members. The blocks are not `sh` or
/// `console`, because the tests of the docs would run those.
const EXAMPLES: [(&str, &str); 2] = [
    (
        "Lookups",
        r#"For example, a consumer finds the nsqds of the topic `orders` with this request:

```http
GET /lookup?topic=orders
```

```json
{
  "channels": ["billing"],
  "producers": [
    {
      "remote_address": "127.0.0.1:49050",
      "hostname": "nsq1",
      "broadcast_address": "nsq1",
      "tcp_port": 4150,
      "http_port": 4151,
      "version": "1.3.0",
      "topology_zone": "",
      "topology_region": ""
    }
  ]
}
```"#,
    ),
    (
        "Changes",
        r#"A successful change returns status 200 with an empty body. A failed change returns an [error](#errors):

```http
POST /channel/delete?topic=orders&channel=audit
```

```http
HTTP/1.1 404 Not Found

{"message":"CHANNEL_NOT_FOUND"}
```"#,
    ),
];

/// One operation of the description.
struct Route<'a> {
    name: String,
    operation: &'a Value,
    /// Status, message and meaning.
    errors: Vec<(&'a str, &'a str, &'a str)>,
}

pub(super) fn render(description: &Value) -> String {
    let routes = routes(description);
    let mut page = String::from(INTRODUCTION);
    for group in items(&description["tags"]) {
        let title = as_str(&group["name"]);
        let _ = writeln!(page, "\n## {title}\n\n{}", as_str(&group["description"]));
        page += "\n| Route | Arguments | Scope | Description |\n|---|---|---|---|\n";
        let in_group = routes
            .iter()
            .filter(|route| route.operation["tags"][0] == title);
        page.extend(in_group.map(route_row));
        for (_, example) in EXAMPLES.iter().filter(|(name, _)| *name == title) {
            let _ = writeln!(page, "\n{example}");
        }
    }
    page + &errors_table(&routes)
}

fn route_row(route: &Route<'_>) -> String {
    let arguments: Vec<String> = items(&route.operation["parameters"])
        .map(|argument| {
            let emphasis = if argument["required"] == true {
                "**"
            } else {
                ""
            };
            format!("{emphasis}`{}`{emphasis}", as_str(&argument["name"]))
        })
        .collect();
    format!(
        "| `{}` | {} | {} | {} |\n",
        route.name,
        arguments.join(", "),
        as_str(&route.operation["security"][0]["token"][0]),
        trim_full_stop(as_str(&route.operation["summary"]))
    )
}

fn routes(description: &Value) -> Vec<Route<'_>> {
    let mut routes = Vec::new();
    // The files of the web UI are of no use to other clients.
    for (path, methods) in fields(&description["paths"]).filter(|(path, _)| !path.contains('{')) {
        for (method, operation) in fields(methods) {
            let responses = fields(&operation["responses"]);
            let errors = responses.flat_map(|(status, response)| {
                let lines = as_str(&resolve(description, response)["description"]).lines();
                let errors = lines.filter_map(|line| line.strip_prefix('`')?.split_once("`: "));
                errors.map(move |(message, meaning)| (status.as_str(), message, meaning))
            });
            routes.push(Route {
                name: format!("{} {path}", method.to_uppercase()),
                operation,
                errors: errors.collect(),
            });
        }
    }
    routes
}

/// What each error means. Errors that differ only in the argument share a row.
fn errors_table(routes: &[Route<'_>]) -> String {
    let mut rows: BTreeMap<(&str, &str), BTreeSet<&str>> = BTreeMap::new();
    for (status, message, meaning) in routes.iter().flat_map(|route| &route.errors) {
        rows.entry((status, meaning)).or_default().insert(message);
    }
    let mut table = String::from(
        "\n## Errors\n\nAn error response is a JSON object. Its `message` field is one of the codes below, and its \
         optional\n`reason` field is a human-readable explanation.\n\n\
         | Status | Code | Description |\n|---|---|---|\n",
    );
    for ((status, meaning), messages) in rows {
        let more = if messages.len() > 1 { ", ..." } else { "" };
        let message = messages.first().unwrap_or(&"");
        let _ = writeln!(
            table,
            "| {status} | `{message}`{more} | {} |",
            trim_full_stop(meaning)
        );
    }
    table
}

/// In a table, a single sentence has no full stop.
fn trim_full_stop(text: &str) -> String {
    match text.strip_suffix('.') {
        Some(sentence) if !sentence.contains(". ") => sentence.into(),
        _ => text.into(),
    }
}

fn resolve<'a>(description: &'a Value, value: &'a Value) -> &'a Value {
    let target = as_str(&value["$ref"]).strip_prefix('#');
    target
        .and_then(|target| description.pointer(target))
        .unwrap_or(value)
}

fn as_str(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

pub(super) fn fields(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}
