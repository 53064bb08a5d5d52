//! Renders `docs/http.md` from the OpenAPI document. PURE.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;

use serde_json::Value;

/// Errors of nearly every route, which the sections leave out.
const COMMON_ERRORS: [&str; 8] = [
    "BODY_TOO_LARGE",
    "BODY_TOO_SLOW",
    "CROSS_ORIGIN",
    "FORBIDDEN",
    "INTERNAL_ERROR",
    "INVALID_REQUEST",
    "TOO_MANY_REQUESTS",
    "UNAUTHORIZED",
];

/// An argument that this many routes have is explained only once.
const MIN_ROUTES_OF_COMMON_ARGUMENT: usize = 3;

const ARGUMENTS_HEADER: &str = "\n| Argument | Description |\n|---|---|\n";

const INTRODUCTION: &str = "\
# HTTP API

<!-- Generated from the source. To regenerate: RENEW=1 cargo dev-test --lib openapi -->

Every member serves this API on its `--http-address` and `--https-address`. You can send any request to any member. To
generate a client, use the OpenAPI document at `GET /openapi.json`.

- Pass arguments in the query string, even with POST.
- Responses are JSON unless the route says otherwise. Fields whose names end in `_ms` are in milliseconds.
- The API is [stable](upgrading.md#what-you-can-rely-on), except for the wording of `reason`, `summary` and `complaints`.
  Ignore fields that you do not know. In the OpenAPI document, `x-since` names the release that introduced a route or field.
- If the member runs with `--auth-file`, a request needs the route's [scope](security.md#scopes).
- Each route lists its own error codes. [Errors](#errors) explains them, along with those that any route can return.
";

/// An example for each group of routes, recorded from a cluster of three members. The blocks are not `sh` or
/// `console`, because the tests of the docs would run those.
const EXAMPLES: [(&str, &str); 5] = [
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
        r#"A successful change returns status 200 with an empty body:

```http
POST /channel/create?topic=orders&channel=billing
```

```http
HTTP/1.1 200 OK
Content-Length: 0
```

A failed change returns an [error](#errors):

```http
POST /channel/delete?topic=orders&channel=audit
```

```http
HTTP/1.1 404 Not Found

{"message":"CHANNEL_NOT_FOUND"}
```"#,
    ),
    (
        "Cluster",
        r#"For example, this request makes member `b` the leader:

```http
POST /cluster/transfer-leader?to=b
```

```json
{"id":2,"name":"b"}
```"#,
    ),
    (
        "Probes",
        r"Probes respond in plain text. For example, a member that is ready responds like this:

```http
GET /readyz?verbose=true
```

```text
[+]loaded ok
readyz check passed
```",
    ),
    (
        "Diagnosis",
        r"For example, this request turns on debug logging. The response is the number of the new level:

```http
PUT /config/log_level

debug
```

```json
1
```",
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
    let common = common_argument_rows(&routes);
    let mut sections = String::new();
    let mut page = format!("{INTRODUCTION}\n| Group | Routes |\n|---|---|\n");
    for group in items(&description["tags"]) {
        let title = as_str(&group["name"]);
        let _ = writeln!(
            sections,
            "\n## {title}\n\n{}",
            as_str(&group["description"])
        );
        for (_, example) in EXAMPLES.iter().filter(|(name, _)| *name == title) {
            let _ = writeln!(sections, "\n{example}");
        }
        let mut links = Vec::new();
        for route in routes
            .iter()
            .filter(|route| route.operation["tags"][0] == group["name"])
        {
            let path = route.name.split(' ').next_back().unwrap_or_default();
            links.push(format!("[`{path}`](#{})", anchor(&route.name)));
            sections += &route_section(description, route, &common);
        }
        // A path with two methods gets one link, because its sections are adjacent.
        links.dedup_by_key(|link| link.split('(').next().map(String::from));
        let _ = writeln!(
            page,
            "| [{title}](#{}) | {} |",
            anchor(title),
            links.join(", ")
        );
    }
    page += "\n## Common arguments\n\nSeveral routes accept these arguments. See also \
             [consistency](compatibility.md#lookups) and [long polls](watching.md#long-polls).\n";
    page += ARGUMENTS_HEADER;
    page.extend(common);
    page + &sections + &errors_table(&routes)
}

fn common_argument_rows(routes: &[Route<'_>]) -> BTreeSet<String> {
    let mut counts: BTreeMap<String, usize> = BTreeMap::new();
    for route in routes {
        for argument in items(&route.operation["parameters"]) {
            *counts.entry(argument_row(argument)).or_default() += 1;
        }
    }
    counts.retain(|_, count| *count >= MIN_ROUTES_OF_COMMON_ARGUMENT);
    counts.into_keys().collect()
}

fn argument_row(argument: &Value) -> String {
    let name = as_str(&argument["name"]);
    let suffix = if argument["required"] == true {
        " (required)"
    } else {
        ""
    };
    let meaning = trim_full_stop(as_str(&argument["description"]));
    format!("| `{name}`{suffix} | {meaning} |\n")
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

/// The summary, scope, arguments, response fields and errors of a route.
fn route_section(description: &Value, route: &Route<'_>, common_rows: &BTreeSet<String>) -> String {
    let summary = as_str(&route.operation["summary"]);
    let mut section = format!("\n### {}\n\n{summary}", route.name);
    if let Some(scope) = route.operation["security"][0]["token"][0].as_str() {
        let _ = write!(section, " Scope: `{scope}`.");
    }
    let (common, own): (Vec<_>, Vec<_>) = items(&route.operation["parameters"])
        .partition(|argument| common_rows.contains(&argument_row(argument)));
    if !common.is_empty() {
        let names = common
            .iter()
            .map(|argument| format!("`{}`", as_str(&argument["name"])));
        let names = Vec::from_iter(names).join(", ");
        let _ = write!(section, "\n[Common arguments](#common-arguments): {names}.");
    }
    section += "\n";
    if !own.is_empty() {
        section += ARGUMENTS_HEADER;
        section.extend(own.into_iter().map(argument_row));
    }
    let mut rows = String::new();
    let schema = &route.operation["responses"]["200"]["content"]["application/json"]["schema"];
    write_field_rows(description, schema, "", &mut rows);
    if !rows.is_empty() {
        let _ = write!(
            section,
            "\n| Response field | Description |\n|---|---|\n{rows}"
        );
    }
    let errors: BTreeSet<String> = route
        .errors
        .iter()
        .map(|(_, message, _)| *message)
        .filter(|message| !COMMON_ERRORS.contains(message) && !message.contains("_ARG_"))
        .map(|message| format!("`{message}`"))
        .collect();
    if !errors.is_empty() {
        let _ = writeln!(section, "\nErrors: {}", Vec::from_iter(errors).join(", "));
    }
    section
}

/// Lists the fields of a type, and those of the types within.
fn write_field_rows(description: &Value, schema: &Value, path: &str, rows: &mut String) {
    let schema = if schema["anyOf"][0].is_object() {
        &schema["anyOf"][0]
    } else {
        schema
    };
    let schema = resolve(description, schema);
    if schema["items"].is_object() {
        return write_field_rows(description, &schema["items"], &format!("{path}[]"), rows);
    }
    if schema["additionalProperties"].is_object() {
        return write_field_rows(
            description,
            &schema["additionalProperties"],
            &format!("{path}*"),
            rows,
        );
    }
    // `required` has the order of the response, unlike `properties`.
    let mut names: Vec<&str> = items(&schema["required"]).map(as_str).collect();
    let producer = &description["components"]["schemas"]["Producer"];
    let shared: Vec<&str> = items(&producer["required"]).map(as_str).collect();
    if schema != producer && names.starts_with(&shared) {
        let _ = writeln!(
            rows,
            "| `{path}.*` | The fields of `producers[]` in [`GET /lookup`](#get-lookup), and those below |"
        );
        names.drain(..shared.len());
    }
    for name in names {
        let field = &schema["properties"][name];
        let dot = if path.is_empty() { "" } else { "." };
        let path = format!("{path}{dot}{name}");
        let is_nullable = field["type"][1] == "null" || field["anyOf"][1]["type"] == "null";
        let suffix = if is_nullable { " (nullable)" } else { "" };
        let meaning = trim_full_stop(as_str(&field["description"]));
        let _ = writeln!(rows, "| `{path}`{suffix} | {meaning} |");
        write_field_rows(description, field, &path, rows);
    }
}

/// In a table, a single sentence has no full stop.
fn trim_full_stop(text: &str) -> String {
    match text.strip_suffix('.') {
        Some(sentence) if !sentence.contains(". ") => sentence.into(),
        _ => text.into(),
    }
}

/// The anchor of a heading, as GitHub makes it.
fn anchor(heading: &str) -> String {
    let kept = |c: &char| c.is_alphanumeric() || "-_ ".contains(*c);
    heading
        .to_lowercase()
        .chars()
        .filter(kept)
        .collect::<String>()
        .replace(' ', "-")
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

fn fields(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}
