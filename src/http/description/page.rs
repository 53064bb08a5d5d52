//! Renders `docs/http.md` from the OpenAPI document. PURE.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;

use serde_json::Value;

/// Errors of nearly every route, which the sections leave out.
const COMMON: [&str; 8] = [
    "BODY_TOO_LARGE",
    "BODY_TOO_SLOW",
    "CROSS_ORIGIN",
    "FORBIDDEN",
    "INTERNAL_ERROR",
    "INVALID_REQUEST",
    "TOO_MANY_REQUESTS",
    "UNAUTHORIZED",
];

const INTRODUCTION: &str = "\
# HTTP interface

<!-- Made from the source: RENEW=1 cargo test --workspace --lib description -->

Every member answers these requests, at its `--http-address` and `--https-address`. `GET /openapi.json` has the same
description for programs.

- Arguments belong in the query, also for POST. `?` marks optional ones.
- Answers are JSON, unless the route says otherwise. `?` marks fields that can be `null`. Names that end in `_ms` are
  times in milliseconds.
- Routes, arguments and fields are stable: they stay, and keep their meaning. New ones are added, so ignore those that
  you do not know. The wording of `reason`, `summary` and `complaints` can change.
- If there is no quorum, answers can be stale: see [consistency](compatibility.md#consistency).
- With `--auth-file`, a route needs a token with its scope: see [tokens](security.md#tokens-for-http).
";

/// One operation of the description.
struct Route<'a> {
    name: String,
    operation: &'a Value,
    /// Status, message and meaning.
    errors: Vec<(&'a str, &'a str, &'a str)>,
}

pub(super) fn page(description: &Value) -> String {
    let routes = routes(description);
    let mut sections = String::new();
    let mut page = format!("{INTRODUCTION}\n| route | scope | |\n|---|---|---|\n");
    for group in list(&description["tags"]) {
        let _ = writeln!(sections, "\n## {}", text(&group["name"]));
        for route in routes
            .iter()
            .filter(|route| route.operation["tags"][0] == group["name"])
        {
            let section = section(description, route);
            let name = if section.is_empty() {
                format!("`{}`", route.name)
            } else {
                format!("[`{}`](#{})", route.name, anchor(&route.name))
            };
            let scope = text(&route.operation["security"][0]["token"][0]);
            let _ = writeln!(
                page,
                "| {name} | {scope} | {} |",
                says(route.operation, "summary")
            );
            sections += &section;
        }
    }
    page + &arguments(&routes) + &errors(&routes) + &sections
}

fn routes(description: &Value) -> Vec<Route<'_>> {
    let mut routes = Vec::new();
    // The files of the web UI are of no use to other clients.
    for (path, methods) in fields(&description["paths"]).filter(|(path, _)| !path.contains('{')) {
        for (method, operation) in fields(methods) {
            let responses = fields(&operation["responses"]);
            let errors = responses.flat_map(|(status, response)| {
                let lines = text(&resolve(description, response)["description"]).lines();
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

/// What each argument means.
fn arguments(routes: &[Route<'_>]) -> String {
    let arguments = routes
        .iter()
        .flat_map(|route| list(&route.operation["parameters"]));
    let rows: BTreeSet<String> = arguments
        .map(|argument| {
            format!(
                "| `{}` | {} |\n",
                text(&argument["name"]),
                says(argument, "description")
            )
        })
        .collect();
    format!(
        "\n## Arguments\n\n| argument | |\n|---|---|\n{}",
        rows.into_iter().collect::<String>()
    )
}

/// What each error means. Errors that differ only in the argument share a row.
fn errors(routes: &[Route<'_>]) -> String {
    let mut rows: BTreeMap<(&str, &str), BTreeSet<&str>> = BTreeMap::new();
    for (status, message, meaning) in routes.iter().flat_map(|route| &route.errors) {
        rows.entry((status, meaning)).or_default().insert(message);
    }
    let mut table = String::from(
        "\n## Errors\n\nAn error has a `message` for programs, and often a `reason` for people.\n\n\
         | status | message | |\n|---|---|---|\n",
    );
    for ((status, meaning), messages) in rows {
        let more = if messages.len() > 1 { ", ..." } else { "" };
        let message = messages.first().unwrap_or(&"");
        let _ = writeln!(
            table,
            "| {status} | `{message}`{more} | {} |",
            sentence(meaning)
        );
    }
    table
}

/// Arguments, response and errors; empty if there are none.
fn section(description: &Value, route: &Route<'_>) -> String {
    let mut section = String::new();
    let arguments = list(&route.operation["parameters"]).map(|argument| {
        let mark = if argument["required"] == true {
            ""
        } else {
            "?"
        };
        format!("`{}`{mark}", text(&argument["name"]))
    });
    let errors: BTreeSet<String> = route
        .errors
        .iter()
        .map(|(_, message, _)| *message)
        .filter(|message| !COMMON.contains(message) && !message.contains("_ARG_"))
        .map(|message| format!("`{message}`"))
        .collect();
    for (title, items) in [
        ("Arguments", arguments.collect()),
        ("Errors", Vec::from_iter(errors)),
    ] {
        if !items.is_empty() {
            let _ = write!(section, "\n{title}: {}\n", items.join(", "));
        }
    }
    let mut rows = String::new();
    let schema = &route.operation["responses"]["200"]["content"]["application/json"]["schema"];
    flatten(description, schema, "", &mut rows);
    if !rows.is_empty() {
        let _ = write!(section, "\n| answer | |\n|---|---|\n{rows}");
    }
    if section.is_empty() {
        section
    } else {
        format!("\n### {}\n{section}", route.name)
    }
}

/// Lists the fields of a type, and those of the types within.
fn flatten(description: &Value, schema: &Value, path: &str, rows: &mut String) {
    let schema = if schema["anyOf"][0].is_object() {
        &schema["anyOf"][0]
    } else {
        schema
    };
    let schema = resolve(description, schema);
    if schema["items"].is_object() {
        return flatten(description, &schema["items"], &format!("{path}[]"), rows);
    }
    if schema["additionalProperties"].is_object() {
        return flatten(
            description,
            &schema["additionalProperties"],
            &format!("{path}*"),
            rows,
        );
    }
    // `required` has the order of the response, unlike `properties`.
    for name in list(&schema["required"]).map(text) {
        let field = &schema["properties"][name];
        let dot = if path.is_empty() { "" } else { "." };
        let path = format!("{path}{dot}{name}");
        let is_nullable = field["type"][1] == "null" || field["anyOf"][1]["type"] == "null";
        let mark = if is_nullable { "?" } else { "" };
        let _ = writeln!(rows, "| `{path}`{mark} | {} |", says(field, "description"));
        flatten(description, field, &path, rows);
    }
}

/// The description of an item, with the release that added it if older members do not have it.
fn says(described: &Value, key: &str) -> String {
    match text(&described["x-since"]) {
        "" => sentence(text(&described[key])),
        since => format!("{} (since {since})", sentence(text(&described[key]))),
    }
}

/// In a table, a single sentence has no full stop.
fn sentence(text: &str) -> String {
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
    let target = text(&value["$ref"]).strip_prefix('#');
    target
        .and_then(|target| description.pointer(target))
        .unwrap_or(value)
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn fields(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}
