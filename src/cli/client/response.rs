//! Interprets the response of an endpoint, or the lack of one. PURE.
//!
//! There are two levels of errors. An endpoint that has served the request, if only by rejecting it, gives an
//! [`EndpointResponse`]. Otherwise the result is `Err`, and the caller should try another endpoint.

use std::time::Duration;

use hyper::header::HeaderMap;
use hyper::{Method, StatusCode};
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::Value;

use crate::api::ErrorMessage;
use crate::cli::client::token::{TOKEN_ADVICE, is_token_refused};
use crate::error::{CliError, FailureKind, code};
use crate::http_client::{BufferedResponse, RequestError};
use crate::text::escape::escape;

/// How much of a parser's error is shown, in characters. It may quote the response.
const MAX_REASON_CHARS: usize = 200;

/// A response, or an error response.
pub(super) struct EndpointResponse<T> {
    pub(super) content: Result<T, CliError>,
    pub(super) freshness: Freshness,
}

/// Whether the responding member has a quorum. The variants are ordered from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Freshness {
    /// The member has a quorum.
    Current,
    /// The member has no quorum, and may have missed the changes of this period.
    Stale(Duration),
    /// The member has no registry, and knows only what its connected nsqds have registered.
    NoRegistry,
    /// The member has no quorum, and says so in the body of its response.
    NoQuorum,
}

/// Interprets the response to a request for `path`.
pub(super) fn interpret<T>(
    method: &Method,
    path: &str,
    response: &BufferedResponse,
    decode: impl FnOnce(&[u8]) -> serde_json::Result<T>,
) -> Result<EndpointResponse<T>, CliError> {
    if response.status != StatusCode::OK && !is_health_report(response) {
        return interpret_error(method, response);
    }
    let content = decode(&response.body).map_err(|error| {
        let error: String = error.to_string().chars().take(MAX_REASON_CHARS).collect();
        let reason = format!(
            "the response to {path} is not a valid lookupd response: {}",
            escape(&error)
        );
        CliError::new(FailureKind::WrongServer, reason)
    })?;
    let freshness = if path.starts_with("/cluster/") && lacks_leader(&response.body) {
        Freshness::NoQuorum
    } else {
        Freshness::Current
    };
    Ok(EndpointResponse {
        content: Ok(content),
        freshness: staleness(&response.headers).unwrap_or(freshness),
    })
}

pub(super) fn decode_json<T: DeserializeOwned>(body: &[u8]) -> serde_json::Result<T> {
    serde_json::from_slice(body)
}

/// Responses to changes of the registry have no body.
pub(super) fn decode_change(body: &[u8]) -> serde_json::Result<Value> {
    decode_json(if body.is_empty() { b"null" } else { body })
}

/// Interprets an error response.
pub(super) fn interpret_error<T>(
    method: &Method,
    response: &BufferedResponse,
) -> Result<EndpointResponse<T>, CliError> {
    let status = response.status.as_u16();
    let Ok(ErrorMessage { message, reason }) = serde_json::from_slice(&response.body) else {
        let kind = match status {
            429 => FailureKind::RateLimited,
            // A proxy, which may have passed the request on.
            500.. => kind_after_sending(method),
            _ => FailureKind::WrongServer,
        };
        return Err(CliError::new(kind, format!("responded with {status}")));
    };
    let reason = reason.unwrap_or_else(|| describe_error_code(method, &message).into());
    let text = escape(&reason);
    let kind = FailureKind::from_response(status, &message);
    let error = match &*message {
        code::LOADING => return Err(CliError::new(FailureKind::Unreachable, text)),
        // nsqlookupd's response to every path under /cluster.
        code::NOT_FOUND => return Err(CliError::new(FailureKind::WrongServer, text)),
        // Another endpoint may be the member on this machine.
        code::OWN_MACHINE_ONLY => return Err(CliError::new(kind, text)),
        code::UNAUTHORIZED if !is_token_refused(&response.headers) => {
            CliError::new(FailureKind::AccessDenied, format!("{text}; {TOKEN_ADVICE}"))
        }
        // Members use these statuses only with error codes that map to a kind. Some gateways use the same JSON.
        _ if matches!(status, 502 | 504) && kind == FailureKind::Other => {
            return Err(CliError::new(kind_after_sending(method), text));
        }
        _ => CliError::new(kind, text),
    };
    let freshness = match error.kind {
        FailureKind::NoQuorum => Freshness::NoQuorum,
        _ => Freshness::Current,
    };
    Ok(EndpointResponse {
        content: Err(error),
        freshness: staleness(&response.headers).unwrap_or(freshness),
    })
}

/// Classifies a request that got no complete response.
pub(super) fn classify_request_error(method: &Method, error: &RequestError) -> CliError {
    let kind = match error {
        RequestError::NotSent(_) => FailureKind::Unreachable,
        RequestError::NoCredentials(_) => FailureKind::OwnMachineOnly,
        RequestError::ResponseLost(_) => kind_after_sending(method),
        RequestError::BodyTooLarge(_, limit) => {
            let limit = limit >> 20;
            let reason = format!(
                "its response is larger than {limit} MiB, which is the limit of this command"
            );
            return CliError::new(FailureKind::TooLarge, reason);
        }
    };
    CliError::new(kind, error.to_string())
}

/// The kind of a failure after the request may have reached a member.
fn kind_after_sending(method: &Method) -> FailureKind {
    if method.is_safe() {
        FailureKind::Unreachable
    } else {
        FailureKind::OutcomeUnknown
    }
}

/// Combines the failures of all endpoints, one on each line.
pub(crate) fn combine_failures(failures: &[CliError]) -> CliError {
    use FailureKind::{
        AccessDenied, NoQuorum, NoSpace, Other, OwnMachineOnly, RateLimited, TooLarge,
    };
    let mut kinds = failures.iter().map(|error| error.kind);
    // These endpoints have responded, whatever the others have done.
    let responded = [
        Other,
        RateLimited,
        NoSpace,
        NoQuorum,
        OwnMachineOnly,
        AccessDenied,
        TooLarge,
    ]
    .into_iter()
    .find(|kind| kinds.clone().any(|found| found == *kind));
    let first = kinds.next();
    let common_kind = first.filter(|first| kinds.all(|kind| kind == *first));
    let kind = common_kind
        .or(responded)
        .unwrap_or(FailureKind::Unreachable);
    let reasons: Vec<&str> = failures.iter().map(|error| &*error.reason).collect();
    CliError::new(kind, reasons.join("\n"))
}

/// Once the response to a change was lost, a failure at another endpoint does not prove that nothing was changed. "Not
/// found" is kept, because it describes the current state.
pub(super) fn unknown_if_lost(error: CliError, earlier: &[CliError]) -> CliError {
    let lost = earlier
        .iter()
        .find(|failure| failure.kind == FailureKind::OutcomeUnknown);
    match lost {
        Some(lost) if error.kind != FailureKind::NotFound => CliError::new(
            FailureKind::OutcomeUnknown,
            format!(
                "the response was lost ({lost}), so the change may have been made; check, then retry"
            ),
        ),
        _ => error,
    }
}

/// How old a response is that no quorum has confirmed.
fn staleness(headers: &HeaderMap) -> Option<Freshness> {
    let header = |name: &str| headers.get(name)?.to_str().ok();
    // The member has a quorum, and the response only adds registrations that are not committed yet.
    if header("x-raftlookupd-stale-reason")? == "pending" {
        return None;
    }
    let millis = header("x-raftlookupd-staleness-ms").and_then(|millis| millis.parse().ok());
    let age = millis.map(Duration::from_millis);
    Some(age.map_or(Freshness::NoRegistry, Freshness::Stale))
}

/// Responses under /cluster name the leader, unless the member knows none that has a quorum.
fn lacks_leader(body: &[u8]) -> bool {
    #[derive(Deserialize)]
    struct WithLeader {
        // Without this attribute, a missing field would count as `null`.
        #[serde(deserialize_with = "Option::deserialize")]
        leader: Option<IgnoredAny>,
    }
    serde_json::from_slice(body).is_ok_and(|WithLeader { leader }| leader.is_none())
}

/// Whether a response to /info comes from an nsqd.
pub(super) fn is_nsqd_info(body: &[u8]) -> bool {
    #[derive(Deserialize)]
    struct Info {
        tcp_port: Option<IgnoredAny>,
    }
    serde_json::from_slice(body).is_ok_and(|Info { tcp_port }| tcp_port.is_some())
}

/// Whether this is the 503 response of /cluster/health: the cluster is unhealthy, but the request has not failed.
fn is_health_report(response: &BufferedResponse) -> bool {
    #[derive(Deserialize)]
    struct Report {
        healthy: Option<IgnoredAny>,
    }
    response.status == StatusCode::SERVICE_UNAVAILABLE
        && serde_json::from_slice(&response.body).is_ok_and(|Report { healthy }| healthy.is_some())
}

/// Translates an error code into a message for the user.
fn describe_error_code<'a>(method: &Method, message: &'a str) -> &'a str {
    match message {
        code::NO_QUORUM if method.is_safe() => "there is no quorum",
        code::NO_QUORUM => "nothing was changed, since there is no quorum",
        code::OUTCOME_UNKNOWN => {
            "the leader did not respond in time, so the change may have been made; check, then retry"
        }
        code::DISK_FULL => "nothing was changed, since a member's disk or memory is almost full",
        code::TOPIC_NOT_FOUND => "there is no such topic; see raftlookupd topics",
        code::CHANNEL_NOT_FOUND => "there is no such channel; see raftlookupd channels TOPIC",
        "INVALID_ARG_SINCE" => "--since must be a duration, such as 24h, or the id of an event",
        "INVALID_ARG_LIMIT" => "the limit must be a number from 1 to 1000",
        "INVALID_ARG_DRY_RUN" => "--dry-run must be a duration, such as 168h",
        "INVALID_ARG_PRODUCER" => "an nsqd must be given as ADDRESS:PORT",
        "TOO_MANY_WATCHERS" => "the member has too many watchers; try another member",
        "TOO_MANY_REQUESTS" => {
            "the member keeps refusing requests because of --max-request-rate-per-client"
        }
        "BUSY" => "the member is busy with other large responses; try again",
        code::LOADING => "still loading",
        code::NOT_FOUND => "not a raftlookupd",
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the kind of the failure, and whether the endpoint has served the request.
    fn classify(method: &Method, status: u16, body: &str) -> (FailureKind, bool) {
        let response = BufferedResponse {
            status: StatusCode::from_u16(status).unwrap(),
            headers: HeaderMap::new(),
            body: body.into(),
        };
        match interpret(method, "/topic/delete", &response, decode_change) {
            Ok(served) => (served.content.unwrap_err().kind, true),
            Err(error) => (error.kind, false),
        }
    }

    #[test]
    fn error_responses_map_to_failure_kinds() {
        use FailureKind::{NoQuorum, OutcomeUnknown, RateLimited, Unreachable};
        let get = &Method::GET;
        let post = &Method::POST;
        let json = |message: &str| format!(r#"{{"message":"{message}"}}"#);
        for (status, message, expected) in [
            (503, "NO_QUORUM", (NoQuorum, true)),
            (503, "LOADING", (Unreachable, false)),
            (429, "TOO_MANY_REQUESTS", (RateLimited, true)),
            (504, "OUTCOME_UNKNOWN", (OutcomeUnknown, true)),
        ] {
            assert_eq!(classify(post, status, &json(message)), expected);
        }
        // An error of a proxy leaves the outcome of a change unknown.
        let timeout = json("Endpoint request timed out");
        for (status, body) in [(502, "<html>"), (503, "upstream reset"), (504, &timeout)] {
            assert_eq!(classify(post, status, body), (OutcomeUnknown, false));
            assert_eq!(classify(get, status, body), (Unreachable, false));
        }
    }

    #[test]
    fn a_response_past_the_limit_is_not_taken_for_a_member_that_does_not_respond() {
        let too_large = classify_request_error(
            &Method::GET,
            &RequestError::BodyTooLarge(StatusCode::OK, 64 << 20),
        );
        let refused =
            classify_request_error(&Method::GET, &RequestError::NotSent("refused".into()));
        let error = combine_failures(&[refused, too_large]);
        assert_eq!(error.kind.exit_code(), 1);
        assert!(error.reason.contains("larger than 64 MiB"), "{error}");
    }

    #[test]
    fn a_refusal_is_not_hidden_by_a_member_that_is_down() {
        let down = CliError::new(FailureKind::Unreachable, "connection refused");
        let refused = CliError::new(FailureKind::OwnMachineOnly, "only on its machine");
        let error = combine_failures(&[down, refused]);
        assert_eq!(error.kind.exit_code(), 1);
    }

    #[test]
    fn pending_registrations_do_not_count_as_staleness() {
        for (reason, expected) in [
            ("pending", None),
            ("no-quorum", Some(Freshness::Stale(Duration::from_secs(2)))),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert("x-raftlookupd-staleness-ms", 2000.into());
            headers.insert("x-raftlookupd-stale-reason", reason.parse().unwrap());
            assert_eq!(staleness(&headers), expected, "{reason}");
        }
    }

    #[test]
    fn a_later_refusal_does_not_hide_a_lost_response() {
        let lost = [CliError::new(FailureKind::OutcomeUnknown, "no response")];
        let refused = CliError::new(FailureKind::NoQuorum, "nothing was changed");
        let error = unknown_if_lost(refused.clone(), &lost);
        assert_eq!(error.kind, FailureKind::OutcomeUnknown);
        assert_eq!(unknown_if_lost(refused.clone(), &[]), refused);
    }
}
