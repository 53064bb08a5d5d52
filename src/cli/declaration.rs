//! Reads the files that declare topics and channels, in TOML or JSON, and writes them. PURE.
//!
//! All errors are reported at once, each with its location.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use raftlookupd_raft::storage::registry::values::{RegistrationKey, is_ephemeral};
use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};

use crate::cli::names::parse_topic_or_channel;
use crate::text::suggestion::closest_match;
use crate::text::{toml_file, user_file};

/// The keys of a file.
const KEYS: [&str; 2] = ["set", "topics"];

/// Further errors are only counted.
const MAX_REPORTED_ERRORS: usize = 20;

/// What a file declares.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Declaration {
    /// The name of the set.
    pub(crate) set: String,
    /// Each channel, and the topics without channels. A declared channel keeps its topic as well.
    pub(crate) names: BTreeSet<RegistrationKey>,
}

/// A value of either format. Keeps repeated keys, of which JSON's parser would drop all but one.
#[derive(Debug)]
enum RawValue {
    Text(String),
    List(Vec<RawValue>),
    Table(Vec<(String, RawValue)>),
    Other,
}

impl Declaration {
    /// Parses a file, or returns its errors.
    pub(crate) fn parse(content: &[u8]) -> Result<Declaration, Vec<String>> {
        let text = &*user_file::decode(content).map_err(|message| vec![message])?;
        let is_content = |line: &&str| !line.is_empty() && !line.starts_with(['#', '/']);
        let first_line = text.lines().map(str::trim).find(is_content);
        let item = if first_line.is_some_and(|line| line.starts_with('{')) {
            serde_json::from_str(text).map_err(|error| explain_json_error(text, &error))
        } else {
            toml::from_str(text).map_err(|error| explain_toml_error(text, &error))
        };
        let RawValue::Table(keys) = item.map_err(|message| vec![message])? else {
            return Err(vec!["the file must have a set and its topics".into()]);
        };
        let mut validator = Validator::default();
        let declaration = validator.check_declaration(keys);
        match declaration.filter(|_| validator.errors.is_empty()) {
            Some(declaration) => Ok(declaration),
            None => Err(validator.into_errors()),
        }
    }
}

/// Names the character that the JSON parser has rejected, if it is a common mistake.
fn explain_json_error(text: &str, error: &serde_json::Error) -> String {
    let line = text.lines().nth(error.line().saturating_sub(1));
    let line = line.unwrap_or_default();
    let message = match line.as_bytes().get(error.column().saturating_sub(1)) {
        _ if error.is_eof() => None,
        Some(b'#' | b'/') => {
            Some("JSON has no comments: remove the comment, or write the file in TOML".into())
        }
        Some(b'\'') => Some("JSON needs double quotes, \"".into()),
        _ => toml_file::explain_code_fence(line).or_else(|| toml_file::explain_odd_character(line)),
    };
    match message {
        Some(message) => format!("line {}: {message}", error.line()),
        None => format!("invalid JSON: {error}"),
    }
}

/// In TOML, `orders.eu` without quotes is the key `eu` in a table `orders`, which conflicts with a topic `orders`. The
/// parser reports the conflict, but the mistake is the missing quotes.
fn explain_toml_error(text: &str, error: &toml::de::Error) -> String {
    let rejected = error.span().and_then(|span| text.get(span)).unwrap_or("");
    let dotted = text.lines().zip(1..).find_map(|(line, number)| {
        let key = line.split_once('=')?.0.trim();
        let (table, _) = key.rsplit_once('.')?;
        let conflicts = table.split('.').any(|part| part == rejected);
        (conflicts && parse_topic_or_channel(key).is_ok() && !key.starts_with("topics."))
            .then_some((key, number))
    });
    match dotted {
        Some((key, number)) => {
            format!("line {number}: a name with dots needs quotes, as in \"{key}\" = []")
        }
        None => toml_file::explain_error(text, error),
    }
}

/// Validates the values of a file, and collects the errors.
#[derive(Default)]
struct Validator {
    errors: Vec<String>,
}

impl Validator {
    fn add_error(&mut self, location: &str, message: &str) {
        self.errors
            .push(format!("{}: {message}", location.escape_debug()));
    }

    fn into_errors(mut self) -> Vec<String> {
        let more = self.errors.len().saturating_sub(MAX_REPORTED_ERRORS);
        if more > 0 {
            self.errors.truncate(MAX_REPORTED_ERRORS);
            self.errors.push(format!("{more} more mistakes"));
        }
        self.errors
    }

    fn check_declaration(&mut self, keys: Vec<(String, RawValue)>) -> Option<Declaration> {
        let mut set = None;
        let mut names = None;
        for (key, item) in self.check_unique_keys("", keys) {
            match (&*key, item) {
                ("set", RawValue::Text(text)) => set = self.check_name("set", text),
                ("set", _) => self.add_error("set", "must be a name in quotes"),
                ("topics", RawValue::Table(topics)) => names = Some(self.check_topics(topics)),
                ("topics", _) => {
                    self.add_error("topics", "must be a table, with the channels of each topic");
                }
                (key, _) => {
                    let advice = match closest_match(key, KEYS) {
                        Some(known) => format!("unknown; did you mean {known}?"),
                        None => "unknown; topics belong in the table \"topics\"".into(),
                    };
                    self.add_error(key, &advice);
                }
            }
        }
        if self.errors.is_empty() && set.is_none() {
            let message = "missing; give this set of topics a name, such as \"shop\"";
            self.add_error("set", message);
        }
        if self.errors.is_empty() && names.is_none() {
            self.add_error("topics", "missing");
        }
        Some(Declaration {
            set: set?,
            names: names?,
        })
    }

    fn check_topics(&mut self, topics: Vec<(String, RawValue)>) -> BTreeSet<RegistrationKey> {
        let mut names = BTreeSet::new();
        for (topic, item) in self.check_unique_keys("topics.", topics) {
            let location = format!("topics.{topic}");
            let channels = match item {
                RawValue::List(channels) => channels,
                one @ RawValue::Text(_) => vec![one],
                RawValue::Table(_) => {
                    self.add_error(
                        &location,
                        "must be a list of channels; a name with dots needs quotes, as in \"orders.eu\" = []",
                    );
                    continue;
                }
                RawValue::Other => {
                    self.add_error(
                        &location,
                        "must be a list of channels, such as [\"billing\"]",
                    );
                    continue;
                }
            };
            let Some(topic) = self.check_name(&location, topic) else {
                continue;
            };
            if channels.is_empty() {
                names.insert((topic.clone(), None));
            }
            for channel in channels {
                match channel {
                    RawValue::Text(channel) => {
                        let channel = self.check_name(&location, channel);
                        names.extend(channel.map(|channel| (topic.clone(), Some(channel))));
                    }
                    _ => self.add_error(&location, "each channel must be a name in quotes"),
                }
            }
        }
        names
    }

    fn check_name(&mut self, location: &str, text: String) -> Option<String> {
        let message = match parse_topic_or_channel(&text) {
            Ok(name) if is_ephemeral(&name) => {
                "#ephemeral names are removed with their last nsqd, so they cannot be declared"
                    .into()
            }
            Ok(name) => return Some(name),
            Err(rule) => rule,
        };
        let shown: String = text.chars().take(80).collect();
        self.add_error(location, &format!("{shown:?}: {message}"));
        None
    }

    fn check_unique_keys(
        &mut self,
        location: &str,
        keys: Vec<(String, RawValue)>,
    ) -> BTreeMap<String, RawValue> {
        let mut unique = BTreeMap::new();
        for (key, item) in keys {
            if let Some(_earlier) = unique.insert(key.clone(), item) {
                self.add_error(&format!("{location}{key}"), "is listed twice");
            }
        }
        unique
    }
}

impl<'de> Deserialize<'de> for RawValue {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(RawValueVisitor)
    }
}

struct RawValueVisitor;

impl<'de> Visitor<'de> for RawValueVisitor {
    type Value = RawValue;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any value")
    }

    fn visit_str<E>(self, text: &str) -> Result<RawValue, E> {
        Ok(RawValue::Text(text.into()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<RawValue, A::Error> {
        let mut list = Vec::new();
        while let Some(item) = items.next_element()? {
            list.push(item);
        }
        Ok(RawValue::List(list))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut items: A) -> Result<RawValue, A::Error> {
        let mut table = Vec::new();
        while let Some(item) = items.next_entry()? {
            table.push(item);
        }
        Ok(RawValue::Table(table))
    }

    fn visit_bool<E>(self, _: bool) -> Result<RawValue, E> {
        Ok(RawValue::Other)
    }

    fn visit_i64<E>(self, _: i64) -> Result<RawValue, E> {
        Ok(RawValue::Other)
    }

    fn visit_u64<E>(self, _: u64) -> Result<RawValue, E> {
        Ok(RawValue::Other)
    }

    fn visit_f64<E>(self, _: f64) -> Result<RawValue, E> {
        Ok(RawValue::Other)
    }

    fn visit_unit<E>(self) -> Result<RawValue, E> {
        Ok(RawValue::Other)
    }
}

/// Formats a file that declares these topics with their channels.
pub(crate) fn format_declaration(topics: &BTreeMap<String, BTreeSet<String>>) -> String {
    let mut text = String::from(
        "# The name of this set. Each file needs its own.\nset = \"default\"\n\n[topics]\n",
    );
    for (topic, channels) in topics {
        let channels: Vec<_> = channels
            .iter()
            .map(|channel| format!("\"{channel}\""))
            .collect();
        let quote = if topic.contains('.') { "\"" } else { "" };
        text += &format!("{quote}{topic}{quote} = [{}]\n", channels.join(", "));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(declaration: &Declaration) -> Vec<String> {
        let name = |(topic, channel): &RegistrationKey| match channel {
            None => topic.clone(),
            Some(channel) => format!("{topic}/{channel}"),
        };
        declaration.names.iter().map(name).collect()
    }

    #[test]
    fn toml_and_json_are_accepted() {
        for text in [
            "set = 'shop'\n[topics]\norders = ['b', 'a']\n\"orders.eu\" = 'c'\naudit = []\n",
            "\u{feff}# all\r\nset = \"shop\"\r\ntopics = { orders = [\"a\", \"b\", \"a\"], 'orders.eu' = [\"c\"], audit = [] }",
            r#" {"topics": {"orders": ["a", "b"], "orders.eu": ["c"], "audit": []}, "set": "shop"}"#,
        ] {
            let read = Declaration::parse(text.as_bytes()).unwrap();
            assert_eq!(read.set, "shop");
            let marked = format!("\u{feff}{}", text.trim_start_matches('\u{feff}'));
            let utf16 = Vec::from_iter(marked.encode_utf16().flat_map(u16::to_le_bytes));
            assert_eq!(Declaration::parse(&utf16).as_ref(), Ok(&read));
            assert_eq!(
                names(&read),
                ["audit", "orders/a", "orders/b", "orders.eu/c"]
            );
        }
    }

    #[test]
    fn a_formatted_declaration_can_be_parsed() {
        let channels = |channels: &[&str]| channels.iter().map(ToString::to_string).collect();
        let topics = [
            ("audit".into(), channels(&[])),
            ("orders.eu".into(), channels(&["a", "b.c"])),
        ];
        let read = Declaration::parse(format_declaration(&topics.into()).as_bytes()).unwrap();
        assert_eq!(names(&read), ["audit", "orders.eu/a", "orders.eu/b.c"]);
    }

    #[test]
    fn all_errors_are_reported_with_their_locations() {
        for (text, expected) in [
            ("", &["set: missing"][..]),
            ("set = 'a'", &["topics: missing"]),
            (
                "topic = 1\n[topics]",
                &["topic: unknown; did you mean topics?"],
            ),
            ("orders = ['a']", &["orders: unknown; topics belong in"]),
            (
                "set = 'a b'\n[topics]\n'c!' = []\nd = ['e', '']\nf = 1\ng.h = []\ni = ['j#ephemeral']\nk = [1]",
                &[
                    "set: \"a b\": a name has",
                    "topics.c!: \"c!\": a name has",
                    "topics.d: \"\": a name has",
                    "topics.f: must be a list of channels, such as",
                    "topics.g: must be a list of channels; a name with dots needs quotes",
                    "topics.i: \"j#ephemeral\": #ephemeral names are removed",
                    "topics.k: each channel must be a name in quotes",
                ],
            ),
            (
                "set = a\n[topics]",
                &["line 1, set: its value must be in quotes"],
            ),
            (
                r#"{"set": "a", "topics": {"b": [], "b": ["c"]}}"#,
                &["topics.b: is listed twice"],
            ),
            (
                "{\"set\": \"a\",\n}",
                &["invalid JSON: trailing comma at line 2"],
            ),
            ("# ours\n{}", &["line 1: JSON has no comments"]),
            (
                "{\n\"set\": \"a\" // ours\n}",
                &["line 2: JSON has no comments"],
            ),
            ("{'set': 'a'}", &["line 1: JSON needs double quotes"]),
            (
                "{\"set\": \u{201c}a\u{201d}}",
                &["line 1: it has a curly quote"],
            ),
            (
                "[topics]\na.b = []\na = []",
                &["line 2: a name with dots needs quotes"],
            ),
            (
                "[topics]\na = []\na.b = []",
                &["line 3: a name with dots needs quotes"],
            ),
            ("a\0", &["line 1: it has a NUL character"]),
        ] {
            let errors = Declaration::parse(text.as_bytes()).unwrap_err();
            assert_eq!(errors.len(), expected.len(), "{errors:?}");
            for (message, expected) in errors.iter().zip(expected) {
                assert!(message.starts_with(expected), "{message}: {expected}");
            }
        }
        let many: String = (0..100).map(|number| format!("{number} = 1\n")).collect();
        let errors = Declaration::parse(many.as_bytes()).unwrap_err();
        assert_eq!(errors.len(), MAX_REPORTED_ERRORS + 1);
        assert_eq!(errors[MAX_REPORTED_ERRORS], "80 more mistakes");
    }
}
