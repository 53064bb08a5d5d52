//! Parses the query of a request by the rules of Go's `url.ParseQuery`.

use std::borrow::Cow;

use axum::extract::FromRequestParts;
use axum::http::request::Parts;

use crate::http::error::HttpError;
use crate::nsqd::protocol::is_valid_name;

/// nsqlookupd's paths with parameters. As in nsqlookupd, a value that is not UTF-8 matches no name, and unknown
/// parameters may have any value. All other paths reject values that are not UTF-8.
const NSQLOOKUPD_PATHS: [&str; 8] = [
    "/lookup",
    "/topics",
    "/channels",
    "/topic/create",
    "/topic/delete",
    "/topic/tombstone",
    "/channel/create",
    "/channel/delete",
];

/// The query of a request, with valid escapes. If a parameter is repeated, its first value counts.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct QueryParams(String);

impl QueryParams {
    pub(super) fn parse(query: &str) -> Result<QueryParams, HttpError> {
        // Each lookup comes here, and on a short query this loop is cheaper than the call behind `contains`.
        if query.bytes().any(|byte| byte == b';') || !has_valid_escapes(query) {
            return Err(HttpError::InvalidRequest);
        }
        Ok(QueryParams(query.into()))
    }

    /// Parses the query of a request for this path.
    fn for_path(path: &str, query: &str) -> Result<QueryParams, HttpError> {
        let params = QueryParams::parse(query)?;
        if !NSQLOOKUPD_PATHS.contains(&path)
            && str::from_utf8(&unescape(query.as_bytes(), b' ')).is_err()
        {
            return Err(HttpError::InvalidRequest);
        }
        Ok(params)
    }

    /// Returns the parameter's value, with U+FFFD for bytes that are not UTF-8; `None` if it is absent.
    pub(super) fn get(&self, name: &str) -> Option<Cow<'_, str>> {
        Some(match self.find(name)? {
            Cow::Borrowed(value) => String::from_utf8_lossy(value),
            Cow::Owned(value) => String::from_utf8_lossy(&value).into_owned().into(),
        })
    }

    /// Parses a parameter with `parse`, which returns `None` for an invalid value.
    pub(super) fn optional<T>(
        &self,
        name: &'static str,
        parse: impl FnOnce(&str) -> Option<T>,
    ) -> Result<Option<T>, HttpError> {
        self.get(name)
            .map(|text| parse(&text).ok_or(HttpError::InvalidArg(name)))
            .transpose()
    }

    pub(super) fn require(&self, name: &'static str) -> Result<String, HttpError> {
        let value = self.get(name).map(Cow::into_owned);
        value.ok_or(HttpError::MissingArg(name))
    }

    /// Returns a valid topic, channel or set name; `None` if the parameter is absent.
    pub(super) fn optional_name(&self, name: &'static str) -> Result<Option<String>, HttpError> {
        self.optional(name, |text| {
            is_valid_name(text.as_bytes()).then(|| text.into())
        })
    }

    pub(super) fn require_name(&self, name: &'static str) -> Result<String, HttpError> {
        self.optional_name(name)?.ok_or(HttpError::MissingArg(name))
    }

    /// Returns whether a parameter is `true`, or has no value.
    pub(super) fn switch(&self, name: &'static str) -> Result<bool, HttpError> {
        match self.get(name).as_deref() {
            None | Some("false") => Ok(false),
            Some("true" | "") => Ok(true),
            Some(_) => Err(HttpError::InvalidArg(name)),
        }
    }

    fn find(&self, name: &str) -> Option<Cow<'_, [u8]>> {
        let mut pairs = self.0.as_bytes().split(|byte| *byte == b'&');
        pairs.find_map(|pair| {
            let mut parts = pair.splitn(2, |byte| *byte == b'=');
            let is_match = *unescape(parts.next()?, b' ') == *name.as_bytes();
            is_match.then(|| unescape(parts.next().unwrap_or_default(), b' '))
        })
    }
}

impl<S: Sync> FromRequestParts<S> for QueryParams {
    type Rejection = HttpError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, HttpError> {
        QueryParams::for_path(parts.uri.path(), parts.uri.query().unwrap_or_default())
    }
}

/// Decodes a path by the rules of Go's `url.PathUnescape`.
pub(super) fn unescape_path(path: &str) -> Result<Cow<'_, str>, HttpError> {
    if !has_valid_escapes(path) {
        return Err(HttpError::InvalidRequest);
    }
    Ok(match unescape(path.as_bytes(), b'+') {
        Cow::Borrowed(_) => Cow::Borrowed(path),
        Cow::Owned(bytes) => Cow::Owned(String::from_utf8_lossy(&bytes).into_owned()),
    })
}

fn has_valid_escapes(text: &str) -> bool {
    text.as_bytes()
        .split(|byte| *byte == b'%')
        .skip(1)
        .all(|after| {
            let digits = after.get(..2);
            digits.is_some_and(|digits| digits.iter().all(u8::is_ascii_hexdigit))
        })
}

/// Decodes a text with valid escapes, and replaces `+`, which is a space in a query.
fn unescape(text: &[u8], plus: u8) -> Cow<'_, [u8]> {
    if !text.iter().any(|byte| matches!(byte, b'%' | b'+')) {
        return Cow::Borrowed(text);
    }
    let digit = |byte: u8| char::from(byte).to_digit(16).unwrap_or_default() as u8;
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text;
    loop {
        rest = match rest {
            [] => return Cow::Owned(bytes),
            [b'%', high, low, rest @ ..] => {
                bytes.push(digit(*high) * 16 + digit(*low));
                rest
            }
            [b'+', rest @ ..] => {
                bytes.push(plus);
                rest
            }
            [byte, rest @ ..] => {
                bytes.push(*byte);
                rest
            }
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_and_decodes_parameters() {
        let query = "topic=%6frders&topic=second&x=a+b&&empty=&bare&a=b=c&%79=%2B%c3%a9&bad=%FF";
        let params = QueryParams::parse(query).unwrap();
        for (name, value) in [
            ("topic", Some("orders")),
            ("x", Some("a b")),
            ("empty", Some("")),
            ("bare", Some("")),
            ("a", Some("b=c")),
            ("y", Some("+é")),
            ("bad", Some("\u{fffd}")),
            ("Topic", None),
        ] {
            assert_eq!(params.get(name).as_deref(), value, "{name}");
        }
        assert_eq!(params.require("none"), Err(HttpError::MissingArg("none")));
        assert_eq!(params.require("bad"), Ok("\u{fffd}".into()));
        assert_eq!(
            params.require_name("empty"),
            Err(HttpError::InvalidArg("empty"))
        );
        assert_eq!(params.require_name("topic"), Ok("orders".into()));
    }

    #[test]
    fn rejects_invalid_queries() {
        for query in [
            "topic=%",
            "topic=%z",
            "topic=%zz",
            "topic=%4&x=1",
            "topic=%%41",
            "a=b;c=d",
            "%=x",
            "topic=a&x=%4",
            "topic=%é",
        ] {
            let parsed = QueryParams::parse(query);
            assert_eq!(parsed, Err(HttpError::InvalidRequest), "{query}");
        }
    }

    #[test]
    fn only_the_paths_of_nsqlookupd_accept_other_encodings() {
        for (path, query, is_accepted) in [
            ("/events", "topic=b%c3%bccher", true),
            ("/events", "topic=b%fccher", false),
            ("/cluster/transfer-leader", "to=n%f6", false),
            ("/cluster/add", "name=n%f6&address=h:1", false),
            ("/lookup", "topic=b%fccher&other=%ff", true),
        ] {
            let parsed = QueryParams::for_path(path, query);
            assert_eq!(parsed.is_ok(), is_accepted, "{path}?{query}");
        }
    }

    #[test]
    fn unescapes_paths() {
        for (path, expected) in [
            ("/ping", Ok("/ping")),
            ("/p%69ng", Ok("/ping")),
            ("/a+b%2F%2b", Ok("/a+b/+")),
            ("/%", Err(HttpError::InvalidRequest)),
            ("/%zz", Err(HttpError::InvalidRequest)),
        ] {
            let unescaped = unescape_path(path);
            assert_eq!(unescaped.as_deref(), expected.as_ref().copied(), "{path}");
        }
    }
}
