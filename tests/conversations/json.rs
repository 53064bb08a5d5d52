//! Parses JSON responses, and matches them against patterns. PURE.
//!
//! The parser only accepts compact JSON and keeps the order of keys, so responses with white space
//! or differently ordered keys do not match. The order of lists is ignored, because nsqlookupd's
//! lists have the random order of Go maps.

use crate::text::RemoteAddresses;

/// A value, or a pattern for one.
#[derive(Debug, Clone, PartialEq)]
pub enum Json {
    String(String),
    /// A number, `true`, `false` or `null`, as written.
    Literal(String),
    List(Vec<Json>),
    Object(Object),
    /// `<any>`: any value.
    Any,
    /// `<text>`: a string that is not empty.
    Text,
    /// `<number>`: a whole number above 0.
    Number,
    /// `<negative>`: a whole number below 0.
    Negative,
    /// `<remote NAME>`: the remote address of this connection.
    Remote(String),
}

#[derive(Debug, Clone, PartialEq)]
pub struct Object {
    fields: Vec<(String, Json)>,
    /// `...`: there may be more keys.
    allows_more_keys: bool,
}

impl Json {
    /// Parses a response.
    pub fn parse(text: &str) -> Result<Json, String> {
        Parser::parse_all(text, false)
    }

    /// Parses a pattern.
    pub fn parse_pattern(text: &str) -> Result<Json, String> {
        Parser::parse_all(text, true)
    }

    /// Whether a received value matches this pattern.
    pub fn matches(&self, actual: &Json, remotes: &RemoteAddresses) -> bool {
        match (self, actual) {
            (Json::Any, _) => true,
            (Json::Text, Json::String(text)) => !text.is_empty(),
            (Json::Number, Json::Literal(text)) => text.parse::<u64>().is_ok_and(|n| n > 0),
            (Json::Negative, Json::Literal(text)) => text.parse::<i64>().is_ok_and(|n| n < 0),
            (Json::Remote(connection), Json::String(text)) => remotes.get(connection) == Some(text),
            (Json::List(expected), Json::List(actual)) => {
                matches_in_any_order(expected, actual, remotes)
            }
            (Json::Object(expected), Json::Object(actual)) => expected.matches(actual, remotes),
            _ => self == actual,
        }
    }
}

fn matches_in_any_order(expected: &[Json], actual: &[Json], remotes: &RemoteAddresses) -> bool {
    let Some((first, others)) = expected.split_first() else {
        return actual.is_empty();
    };
    (0..actual.len()).any(|at| {
        let rest = || [&actual[..at], &actual[at + 1..]].concat();
        first.matches(&actual[at], remotes) && matches_in_any_order(others, &rest(), remotes)
    })
}

impl Object {
    fn matches(&self, actual: &Object, remotes: &RemoteAddresses) -> bool {
        let expected = self.fields_with_paired_tombstones();
        let actual = actual.fields_with_paired_tombstones();
        let mut rest = actual.iter();
        let mut found = |key: &str| {
            if self.allows_more_keys {
                rest.find(|(name, _)| name == key)
            } else {
                rest.next().filter(|(name, _)| name == key)
            }
        };
        let all = expected.iter().all(|(key, value)| {
            found(key).is_some_and(|(_, actual)| value.matches(actual, remotes))
        });
        all && (self.allows_more_keys || rest.next().is_none())
    }

    /// Combines a node's parallel lists `tombstones` and `topics` into one list of pairs, whose
    /// order is ignored.
    fn fields_with_paired_tombstones(&self) -> Vec<(String, Json)> {
        let list = |key: &str| {
            self.fields.iter().find_map(|(name, value)| match value {
                Json::List(list) if name == key => Some(list),
                _ => None,
            })
        };
        let mut fields = self.fields.clone();
        if let (Some(left), Some(right)) = (list("tombstones"), list("topics"))
            && left.len() == right.len()
        {
            let pairs = left
                .iter()
                .zip(right)
                .map(|(left, right)| Json::List(vec![left.clone(), right.clone()]));
            let pairs = Json::List(pairs.collect());
            for (_, value) in fields
                .iter_mut()
                .filter(|(name, _)| name == "tombstones" || name == "topics")
            {
                *value = pairs.clone();
            }
        }
        fields
    }
}

struct Parser<'a> {
    rest: &'a str,
    is_pattern: bool,
}

impl<'a> Parser<'a> {
    fn parse_all(text: &'a str, is_pattern: bool) -> Result<Json, String> {
        let mut parser = Parser {
            rest: text,
            is_pattern,
        };
        let value = parser.value()?;
        match parser.rest {
            "" => Ok(value),
            rest => Err(format!("after the JSON: {rest:?}")),
        }
    }

    fn value(&mut self) -> Result<Json, String> {
        if self.consume("{") {
            self.object().map(Json::Object)
        } else if self.consume("[") {
            self.list().map(Json::List)
        } else if self.rest.starts_with('"') {
            self.string().map(Json::String)
        } else if self.is_pattern && self.consume("<") {
            self.placeholder()
        } else {
            self.literal()
        }
    }

    fn object(&mut self) -> Result<Object, String> {
        let (mut fields, mut allows_more_keys) = (Vec::new(), false);
        while !self.consume("}") {
            if !fields.is_empty() {
                self.expect(",")?;
            }
            if self.is_pattern && self.consume("...") {
                allows_more_keys = true;
                self.expect("}")?;
                break;
            }
            let key = self.string()?;
            self.expect(":")?;
            fields.push((key, self.value()?));
        }
        Ok(Object {
            fields,
            allows_more_keys,
        })
    }

    fn list(&mut self) -> Result<Vec<Json>, String> {
        let mut values = Vec::new();
        while !self.consume("]") {
            if !values.is_empty() {
                self.expect(",")?;
            }
            values.push(self.value()?);
        }
        Ok(values)
    }

    fn string(&mut self) -> Result<String, String> {
        let mut escaped = false;
        let end = self.rest.bytes().enumerate().skip(1).find(|(_, byte)| {
            let ends = *byte == b'"' && !escaped;
            escaped = *byte == b'\\' && !escaped;
            ends
        });
        let (end, _) = end.ok_or_else(|| format!("a string is expected: {:?}", self.rest))?;
        let (token, rest) = self.rest.split_at(end + 1);
        self.rest = rest;
        serde_json::from_str(token).map_err(|error| format!("{error}: {token}"))
    }

    fn placeholder(&mut self) -> Result<Json, String> {
        let (name, rest) = self.rest.split_once('>').ok_or("a < without its >")?;
        self.rest = rest;
        match name.split_once(' ') {
            None if name == "any" => Ok(Json::Any),
            None if name == "text" => Ok(Json::Text),
            None if name == "number" => Ok(Json::Number),
            None if name == "negative" => Ok(Json::Negative),
            Some(("remote", connection)) => Ok(Json::Remote(connection.into())),
            _ => Err(format!("no placeholder: <{name}>")),
        }
    }

    fn literal(&mut self) -> Result<Json, String> {
        let end = self.rest.find([',', ']', '}']).unwrap_or(self.rest.len());
        let (token, rest) = self.rest.split_at(end);
        let is_literal = match token {
            "true" | "false" | "null" => true,
            _ => token.starts_with(['-', '0', '1', '2', '3', '4', '5', '6', '7', '8', '9']),
        };
        if !is_literal || token.contains(char::is_whitespace) {
            return Err(format!("no value: {:?}", self.rest));
        }
        self.rest = rest;
        Ok(Json::Literal(token.into()))
    }

    fn consume(&mut self, token: &str) -> bool {
        let rest = self.rest.strip_prefix(token);
        self.rest = rest.unwrap_or(self.rest);
        rest.is_some()
    }

    fn expect(&mut self, token: &str) -> Result<(), String> {
        if self.consume(token) {
            Ok(())
        } else {
            Err(format!("{token} is expected before {:?}", self.rest))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_match_patterns() {
        let remotes = RemoteAddresses::from([("c1".into(), "127.0.0.1:7".into())]);
        // Tombstones belong to their topics.
        let node = r#"{"tombstones":[true,false],"topics":["a","b"]}"#;
        for (pattern, actual, expected) in [
            (r#"{"a":1,"b":"x"}"#, r#"{"a":1,"b":"x"}"#, true),
            (r#"{"a":1,"b":"x"}"#, r#"{"b":"x","a":1}"#, false),
            (r#"{"a":1}"#, r#"{"a":1,"b":2}"#, false),
            (r#"{"a":1,"b":2}"#, r#"{"a":1}"#, false),
            (r#"{"a":1,...}"#, r#"{"0":0,"a":1,"b":2}"#, true),
            (r#"{"a":1,...}"#, r#"{"a":2}"#, false),
            (r"[1,2,<any>]", "[7,2,1]", true),
            ("[1,1]", "[1,2]", false),
            ("[1]", "[1,1]", false),
            ("[]", "null", false),
            ("1", "1.0", false),
            (r#""é""#, r#""\u00e9""#, true),
            ("[<number>,<negative>]", "[-1,1]", true),
            ("<number>", "0", false),
            ("<number>", r#""1""#, false),
            ("<text>", r#""""#, false),
            ("<remote c1>", r#""127.0.0.1:7""#, true),
            ("<remote c1>", r#""127.0.0.1:8""#, false),
            (
                node,
                r#"{"tombstones":[false,true],"topics":["b","a"]}"#,
                true,
            ),
            (
                node,
                r#"{"tombstones":[false,true],"topics":["a","b"]}"#,
                false,
            ),
            (node, r#"{"tombstones":[true],"topics":["a","b"]}"#, false),
        ] {
            let (parsed, value) = (Json::parse_pattern(pattern), Json::parse(actual));
            let matches = parsed.unwrap().matches(&value.unwrap(), &remotes);
            assert_eq!(matches, expected, "{pattern} {actual}");
        }
    }

    #[test]
    fn only_compact_json_is_accepted() {
        for text in [
            "", "{", "[1", "[1,]", "{1:2}", "\"x", "[1, 2]", "{}\n", " {}", "<any>", "{...}",
            "nul", "x",
        ] {
            assert!(Json::parse(text).is_err(), "{text}");
        }
        assert!(Json::parse_pattern("<what>").is_err());
    }
}
