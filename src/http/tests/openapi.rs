//! Generates the documentation of the HTTP API: `openapi.json`, which members serve, and `docs/http.md`.
//!
//! Both files are generated from the types in [`api`](crate::api), the router, which knows methods and scopes, and the
//! `table` of operations. Only tests need this module: they compare the files with the source, and regenerate them on
//! request.

mod markdown;
mod table;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use schemars::generate::{SchemaGenerator, SchemaSettings};
use serde_json::{Value, json};

use crate::api::ErrorMessage;
use crate::auth::{AuthError, InvalidToken, Principal, Scope};
use crate::http::PROBE_PATHS;
use crate::http::error::HttpError;
use crate::http::tests::{TestMember, member_with_tokens};
use markdown::fields;
use table::{
    ArgumentKind, Content, GO_PPROF_HEADER, GROUPS, HEADERS, INDEX_HEADER, NO_SNIFF_HEADER,
    NSQ_CONTENT_TYPE_HEADER, Operation, STALE_HEADERS, error_meaning, operations,
};

/// Routes that return their usual body with status 503 if something is wrong.
const HEALTH_CHECK_ROUTES: [&str; 2] = ["GET /cluster/health", "GET /readyz"];

/// The errors that are common to all routes. Probes have no rate limit, and only routes with a scope need a token.
fn common_errors(route: &str, scope: Option<&str>) -> Vec<HttpError> {
    let mut errors = vec![
        HttpError::InvalidRequest,
        HttpError::BodyTooSlow,
        HttpError::BodyTooLarge,
        HttpError::Internal,
    ];
    if !PROBE_PATHS.iter().any(|probe| route.ends_with(probe)) {
        errors.push(HttpError::TooManyRequests);
    }
    if !route.starts_with("GET") {
        errors.push(HttpError::CrossOrigin);
    }
    if scope.is_some() {
        errors.push(AuthError::Unauthorized(Scope::Read, InvalidToken::Missing).into());
        errors.push(AuthError::Forbidden(Scope::Read, Principal::default()).into());
    }
    if matches!(scope, Some("cluster" | "debug")) {
        errors.push(HttpError::NoLocalToken(None));
    }
    if scope == Some("debug") {
        // A member has no local token until it has loaded. The scope `cluster` waits for that with any token.
        errors.push(HttpError::Loading(None));
    }
    errors
}

impl Operation {
    fn has_argument(&self, argument: &str) -> bool {
        self.arguments.iter().any(|one| one.name == argument)
    }

    /// The errors that follow from the arguments and the method, and those of the table.
    fn errors(&self) -> Vec<HttpError> {
        let mut errors = Vec::new();
        for argument in &self.arguments {
            let name = argument.name;
            errors.extend(argument.is_required.then_some(HttpError::MissingArg(name)));
            let invalid = argument.invalid.iter();
            errors.extend(invalid.map(|_| HttpError::InvalidArg(name)));
        }
        if self.route.starts_with("POST") {
            errors.extend([HttpError::DiskFull, HttpError::OutcomeUnknown]);
        }
        if self.route.starts_with("POST") || self.has_argument("consistency") {
            errors.push(HttpError::NoQuorum);
        }
        if errors.contains(&HttpError::NoQuorum) || self.route.starts_with("GET /cluster") {
            errors.push(HttpError::Loading(None));
        }
        if self.has_argument("wait") {
            errors.push(HttpError::TooManyWatchers);
        }
        errors.extend(self.errors.iter().cloned());
        errors
    }

    /// The response to a successful request.
    fn success_response(&self, schemas: &mut SchemaGenerator) -> Value {
        let (mut headers, content) = match &self.content {
            Content::Empty => (vec![NSQ_CONTENT_TYPE_HEADER], None),
            Content::Json(schema) => (
                vec![NSQ_CONTENT_TYPE_HEADER],
                Some(("application/json", json!(schema(schemas)))),
            ),
            Content::Other(media_type, headers) => {
                let mut schema = json!({ "type": "string" });
                // Generated clients would decode it as text.
                if *media_type == "application/octet-stream" {
                    schema["format"] = json!("binary");
                }
                (headers.to_vec(), Some((*media_type, schema)))
            }
        };
        if self.has_argument("consistency") && !self.route.ends_with("/watch") {
            headers.extend(STALE_HEADERS);
        }
        if self.has_argument("wait") {
            headers.push(INDEX_HEADER);
        }
        response("The request succeeded.", &headers, content)
    }

    fn describe(
        &self,
        scope: Option<&str>,
        schemas: &mut SchemaGenerator,
        shared: &mut Value,
    ) -> Value {
        let parameters = self.arguments.iter().map(|argument| {
            json!({
                "name": argument.name, "in": "query", "required": argument.is_required,
                "description": argument.summary, "example": argument.typed_example(),
                "schema": argument.kind.schema(),
            })
        });
        let mut responses = json!({ "200": self.success_response(schemas) });
        let mut by_status: BTreeMap<u16, Vec<HttpError>> = BTreeMap::new();
        for error in [self.errors(), common_errors(self.route, scope)].concat() {
            let (status, _) = error.status_and_message();
            by_status.entry(status).or_default().push(error);
        }
        for (status, errors) in by_status {
            let name = Vec::from_iter(errors.iter().map(error_name)).join("-or-");
            responses[status.to_string()] =
                json!({ "$ref": format!("#/components/responses/{name}") });
            shared[name] = error_response(&errors, schemas);
        }
        if HEALTH_CHECK_ROUTES.contains(&self.route) {
            let mut unhealthy = responses["200"].clone();
            let mut description =
                String::from("The check failed. The response body describes the problem.");
            if let Some(schema) = unhealthy.pointer_mut("/content/application~1json/schema") {
                let loading = describe_error(&HttpError::Loading(None));
                description = format!("{description}\n\n{loading}");
                let error = json!(schemas.subschema_for::<ErrorMessage>());
                *schema = json!({ "anyOf": [schema.take(), error] });
            }
            unhealthy["description"] = description.into();
            responses["503"] = unhealthy;
        }
        let mut operation = json!({
            "operationId": operation_id(self.route), "tags": [self.group], "summary": self.summary,
            "parameters": parameters.collect::<Vec<_>>(), "responses": responses,
            // The empty requirement makes the token optional.
            "security": scope.map_or(json!([]), |scope| json!([{ "token": [scope] }, {}])),
        });
        if self.route.starts_with("PUT") {
            let content =
                json!({ "text/plain": { "schema": { "type": "string" }, "example": "info" } });
            operation["requestBody"] = json!({ "required": true, "content": content });
        }
        operation
    }
}

/// An identifier such as `getClusterStatus`.
fn operation_id(route: &str) -> String {
    route
        .split(|c: char| !c.is_ascii_alphanumeric())
        .filter(|word| !word.is_empty())
        .enumerate()
        .map(|(number, word)| match number {
            0 => word.to_lowercase(),
            _ => word[..1].to_uppercase() + &word[1..],
        })
        .collect()
}

/// The name of an error within the OpenAPI document.
fn error_name(error: &HttpError) -> String {
    match error {
        HttpError::Profile(_) => "NO_PROFILE".into(),
        error => error.status_and_message().1,
    }
}

fn describe_error(error: &HttpError) -> String {
    match error {
        HttpError::Profile(_) => error_meaning(error).into(),
        _ => format!("`{}`: {}", error_name(error), error_meaning(error)),
    }
}

/// The response for any of these errors, which have the same status.
fn error_response(errors: &[HttpError], schemas: &mut SchemaGenerator) -> Value {
    let mut headers = BTreeSet::from([NSQ_CONTENT_TYPE_HEADER]);
    let mut content = Vec::new();
    for error in errors {
        match error {
            HttpError::Profile(_) => {
                headers.extend([GO_PPROF_HEADER, NO_SNIFF_HEADER]);
                content.push(("text/plain", json!({ "type": "string" })));
                continue;
            }
            HttpError::Auth(_) => headers.extend(["WWW-Authenticate"]),
            HttpError::TooManyWatchers | HttpError::TooManyRequests => {
                headers.extend(["Retry-After"]);
            }
            HttpError::Busy => {
                headers.extend([&STALE_HEADERS[..], &[INDEX_HEADER, "Retry-After"]].concat());
            }
            // These follow a read, which may be stale.
            HttpError::TopicNotFound | HttpError::ResponseTooLarge => {
                headers.extend([&STALE_HEADERS[..], &[INDEX_HEADER]].concat());
            }
            _ => {}
        }
        let schema = schemas.subschema_for::<ErrorMessage>();
        content.push(("application/json", json!(schema)));
    }
    let description = Vec::from_iter(errors.iter().map(describe_error)).join("\n\n");
    response(&description, &Vec::from_iter(headers), content)
}

fn response(
    description: &str,
    headers: &[&str],
    content: impl IntoIterator<Item = (&'static str, Value)>,
) -> Value {
    let mut response = json!({ "description": description, "headers": {}, "content": {} });
    for name in headers {
        response["headers"][*name] = json!({ "$ref": format!("#/components/headers/{name}") });
    }
    for (media_type, schema) in content {
        response["content"][media_type] = json!({ "schema": schema });
    }
    response
}

/// The methods and paths of the router, with the scope that each needs.
async fn route_scopes() -> BTreeMap<String, Option<String>> {
    let member = member_with_tokens("").await;
    let mut routes = BTreeMap::new();
    for (method, path) in member.routes().await {
        let refused = member.request(&method, path).await;
        let challenge = refused.header("www-authenticate");
        let scope = challenge
            .split_once("scope=\"")
            .and_then(|(_, rest)| rest.split('"').next());
        // The files of the web UI share one description.
        let path = if path.starts_with("/ui/") {
            "/ui/{file}"
        } else {
            path
        };
        routes.insert(format!("{method} {path}"), scope.map(String::from));
    }
    routes
}

/// Generates the OpenAPI document from the source.
async fn describe() -> Value {
    let mut schemas = SchemaSettings::draft2020_12()
        .for_serialize()
        .with(|settings| settings.definitions_path = "/components/schemas".into())
        .into_generator();
    let (mut paths, mut responses) = (json!({}), json!({}));
    let mut scopes = route_scopes().await;
    for operation in operations() {
        let route = operation.route;
        let scope = scopes
            .remove(route)
            .unwrap_or_else(|| panic!("there is no route {route}"));
        let (method, path) = route.split_once(' ').unwrap();
        paths[path][method.to_lowercase()] =
            operation.describe(scope.as_deref(), &mut schemas, &mut responses);
    }
    assert!(scopes.is_empty(), "the table lacks {:?}", scopes.keys());
    let files = json!({ "name": "file", "in": "path", "required": true, "description": "The file's name.",
        "example": "page.js", "schema": { "type": "string" } });
    paths["/ui/{file}"]["parameters"] = json!([files]);
    let headers = HEADERS.map(|(name, description)| {
        let header = json!({ "description": description, "schema": { "type": "string" } });
        (name, header)
    });
    let groups =
        GROUPS.map(|(name, description)| json!({ "name": name, "description": description }));
    let mut all = json!({
        "openapi": "3.1.0",
        "info": {
            "title": "raftlookupd", "version": env!("CARGO_PKG_VERSION"), "description": INTRODUCTION,
            "license": { "name": "MIT", "identifier": "MIT" },
        },
        "servers": [{
            "url": "http://{member}",
            "variables": { "member": { "default": "127.0.0.1:4161", "description": "Any member's `--http-address`." } },
        }],
        "tags": groups, "paths": paths,
        "components": {
            "schemas": schemas.take_definitions(true), "responses": responses, "headers": BTreeMap::from(headers),
            "securitySchemes": { "token": { "type": "http", "scheme": "bearer", "description": TOKEN_DESCRIPTION } },
        },
    });
    simplify(&mut all);
    // The string type is a detail of the source.
    let text = all.to_string().replace("_for_string", "");
    serde_json::from_str(&text).unwrap()
}

const INTRODUCTION: &str = "The HTTP API of raftlookupd, a Raft-replicated replacement for nsqlookupd. You can send \
    any request to any member. New routes, arguments and fields may be added. Existing ones change only where users \
    gain from that, and the changelog then has the upgrade step.";

const TOKEN_DESCRIPTION: &str = "Tokens are required only if the member runs with `--auth-file`. Each operation names the scope that it requires. Without that flag, the scopes `cluster` and `debug` need the token in the file `local.token` of the member's data path.";

/// Removes details of the source: sizes of integers, defaults for omitted fields, and line breaks.
fn simplify(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            if fields
                .get("format")
                .is_some_and(|format| format != "binary")
            {
                fields.insert("format".into(), "int64".into());
            }
            if fields.contains_key("type") {
                fields.remove("default");
            }
            if let Some(Value::String(text)) = fields.get_mut("description") {
                let parts = text.split("\n\n").map(|part| part.replace('\n', " "));
                *text = parts.collect::<Vec<_>>().join("\n\n");
            }
            fields.values_mut().for_each(simplify);
        }
        Value::Array(items) => items.iter_mut().for_each(simplify),
        _ => {}
    }
}

/// Pointers to everything that is stable: the fields of all types, and the operations of all paths.
fn stable_pointers(description: &Value) -> Vec<String> {
    let mut pointers = Vec::new();
    let mut add = |parent: &str, within: &str| {
        for (name, value) in description.pointer(parent).into_iter().flat_map(fields) {
            let of = format!("{parent}/{}{within}", name.replace('/', "~1"));
            let children = value.pointer(within).into_iter().flat_map(fields);
            let objects = children.filter(|(_, child)| child.is_object());
            pointers.extend(objects.map(|(name, _)| format!("{of}/{name}")));
        }
    };
    add("/components/schemas", "/properties");
    add("/paths", "");
    pointers
}

/// Checks that everything in the committed document is still there with the same type. For a deliberate change, first
/// delete the field or operation from that document.
fn check_compatibility(before: &Value, now: &Value) {
    for pointer in stable_pointers(before) {
        let was = before.pointer(&pointer).unwrap();
        let is = now
            .pointer(&pointer)
            .unwrap_or_else(|| panic!("{pointer} is documented, and must stay"));
        for kind in ["type", "$ref", "items", "anyOf"] {
            assert_eq!(
                was[kind], is[kind],
                "{pointer} is documented, and must keep its type"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn openapi_description_and_docs_match_the_source() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let description = root.join("src/http/openapi.json");
    let before = std::fs::read_to_string(&description).unwrap();
    let now = describe().await;
    check_compatibility(&serde_json::from_str(&before).unwrap(), &now);
    let text = serde_json::to_string_pretty(&now).unwrap() + "\n";
    for (file, text) in [
        (description, text),
        (root.join("docs/http.md"), markdown::render(&now)),
    ] {
        if std::env::var_os("RENEW").is_some() {
            std::fs::write(&file, text).unwrap();
        } else {
            let is_same = std::fs::read_to_string(&file).is_ok_and(|found| found == text);
            let file = file.display();
            assert!(
                is_same,
                "{file} is out of date: run RENEW=1 cargo test --lib openapi"
            );
        }
    }
}

/// The member has not loaded, so a valid value leads to a later error.
#[tokio::test(start_paused = true)]
async fn enums_and_ranges_are_those_that_the_member_accepts() {
    let member = TestMember::new().await;
    for operation in operations() {
        let (method, path) = operation.route.split_once(' ').unwrap();
        // The other arguments accept any value, or take long with a valid one.
        let arguments = operation.arguments.iter();
        for argument in arguments.filter(|one| !one.invalid.is_empty()) {
            let values: Vec<(String, bool)> = match argument.kind {
                ArgumentKind::OneOf(values) => {
                    Vec::from_iter(values.iter().map(|value| (value.to_string(), true)))
                }
                ArgumentKind::Boolean => vec![("true".into(), true), ("false".into(), true)],
                ArgumentKind::UpTo(maximum) => vec![
                    (maximum.to_string(), true),
                    ((maximum + 1).to_string(), false),
                ],
                ArgumentKind::Name => vec![("x".repeat(64), true), ("x".repeat(65), false)],
                ArgumentKind::Text | ArgumentKind::Pattern(_) => continue,
            };
            for (value, is_valid) in values {
                // The first of repeated arguments counts.
                let mut target = format!("{path}?{}={value}", argument.name);
                for other in &operation.arguments {
                    target += &format!("&{}={}", other.name, other.example);
                }
                let reply = member.request(method, &target).await;
                assert_eq!(reply.status != 400, is_valid, "{target}: {}", reply.body);
            }
        }
    }
}

/// The member has not loaded, so a request that passes these checks is rejected later.
#[tokio::test(start_paused = true)]
async fn arguments_are_checked_as_described() {
    let member = TestMember::new().await;
    for operation in operations() {
        let (method, path) = operation.route.split_once(' ').unwrap();
        let arguments = operation.arguments.iter();
        for tested in arguments.filter(|one| one.is_required || !one.invalid.is_empty()) {
            let with = |value: Option<&str>| {
                let arguments = operation.arguments.iter().filter_map(|one| {
                    let value = if one.name == tested.name {
                        value
                    } else {
                        Some(one.example)
                    };
                    value.map(|value| format!("{}={value}", one.name))
                });
                format!("{path}?{}", arguments.collect::<Vec<_>>().join("&"))
            };
            let name = tested.name.to_uppercase();
            let invalid = tested.invalid.first().copied();
            for (value, is_refused, prefix) in [
                (None, tested.is_required, "MISSING_ARG_"),
                (invalid, invalid.is_some(), "INVALID_ARG_"),
                (Some(tested.example), false, "_ARG_"),
            ] {
                let target = with(value);
                let body = member.request(method, &target).await.body;
                let has_error = body.contains(&format!("{prefix}{name}"));
                assert_eq!(has_error, is_refused, "{target}: {body}");
            }
        }
    }
}
