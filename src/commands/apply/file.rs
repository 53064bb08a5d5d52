//! Reads the files that declare topics and channels, in TOML or JSON, and writes them. PURE.
//!
//! All errors are reported at once, each with its location.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use raftlookupd_raft::storage::registry::values::{Listed, is_ephemeral};
use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};

use crate::commands::name;
use crate::suggestion::closest;
use crate::toml_text;

/// The keys of a file.
const KEYS: [&str; 2] = ["set", "topics"];

/// Further errors are only counted.
const MOST_MISTAKES: usize = 20;

/// What a file declares.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Declaration {
    /// The name of the set.
    pub(super) set: String,
    /// Each channel, and the topics without channels. A declared channel keeps its topic as well.
    pub(super) names: BTreeSet<Listed>,
}

/// A value of either format. Keeps repeated keys, of which JSON's parser would drop all but one.
#[derive(Debug)]
enum Item {
    Text(String),
    List(Vec<Item>),
    Table(Vec<(String, Item)>),
    Other,
}

impl Declaration {
    /// Parses a file, or returns its errors.
    pub(super) fn read(content: &[u8]) -> Result<Declaration, Vec<String>> {
        let text = toml_text::decode(content).map_err(|mistake| vec![mistake])?;
        let is_content = |line: &&str| !line.is_empty() && !line.starts_with(['#', '/']);
        let first_line = text.lines().map(str::trim).find(is_content);
        let item = if first_line.is_some_and(|line| line.starts_with('{')) {
            serde_json::from_str(text).map_err(|error| explain_json(text, &error))
        } else {
            toml::from_str(text).map_err(|error| explain_toml(text, &error))
        };
        let Item::Table(keys) = item.map_err(|mistake| vec![mistake])? else {
            return Err(vec!["the file must have a set and its topics".into()]);
        };
        let mut mistakes = Mistakes::default();
        let declaration = mistakes.declaration(keys);
        match declaration.filter(|_| mistakes.errors.is_empty()) {
            Some(declaration) => Ok(declaration),
            None => Err(mistakes.listed()),
        }
    }
}

/// Names the character that the JSON parser has rejected, if it is a common mistake.
fn explain_json(text: &str, error: &serde_json::Error) -> String {
    let line = text
        .lines()
        .nth(error.line().saturating_sub(1))
        .unwrap_or_default();
    let mistake = match line.as_bytes().get(error.column().saturating_sub(1)) {
        _ if error.is_eof() => None,
        Some(b'#' | b'/') => {
            Some("JSON has no comments: remove the comment, or write the file in TOML".into())
        }
        Some(b'\'') => Some("JSON needs double quotes, \"".into()),
        _ => toml_text::odd_character(line),
    };
    match mistake {
        Some(mistake) => format!("line {}: {mistake}", error.line()),
        None => format!("invalid JSON: {error}"),
    }
}

/// In TOML, `orders.eu` without quotes is the key `eu` in a table `orders`, which conflicts with a topic `orders`. The
/// parser reports the conflict, but the mistake is the missing quotes.
fn explain_toml(text: &str, error: &toml::de::Error) -> String {
    let rejected = error
        .span()
        .and_then(|span| text.get(span))
        .unwrap_or_default();
    let dotted = text.lines().zip(1..).find_map(|(line, number)| {
        let key = line.split_once('=')?.0.trim();
        let (table, _) = key.rsplit_once('.')?;
        let conflicts = table.split('.').any(|part| part == rejected);
        (conflicts && name(key).is_ok() && !key.starts_with("topics.")).then_some((key, number))
    });
    match dotted {
        Some((key, number)) => {
            format!("line {number}: a name with dots needs quotes, as in \"{key}\" = []")
        }
        None => toml_text::explain(text, error),
    }
}

/// Validates the values of a file, and collects the errors.
#[derive(Default)]
struct Mistakes {
    errors: Vec<String>,
}

impl Mistakes {
    fn note(&mut self, place: &str, mistake: &str) {
        self.errors
            .push(format!("{}: {mistake}", place.escape_debug()));
    }

    fn listed(mut self) -> Vec<String> {
        let more = self.errors.len().saturating_sub(MOST_MISTAKES);
        if more > 0 {
            self.errors.truncate(MOST_MISTAKES);
            self.errors.push(format!("{more} more mistakes"));
        }
        self.errors
    }

    fn declaration(&mut self, keys: Vec<(String, Item)>) -> Option<Declaration> {
        let (mut set, mut names) = (None, None);
        for (key, item) in self.without_repeated("", keys) {
            match (&*key, item) {
                ("set", Item::Text(text)) => set = self.name("set", text),
                ("set", _) => self.note("set", "must be a name in quotes"),
                ("topics", Item::Table(topics)) => names = Some(self.topics(topics)),
                ("topics", _) => {
                    self.note("topics", "must be a table, with the channels of each topic")
                }
                (key, _) => {
                    let advice = match closest(key, KEYS) {
                        Some(known) => format!("unknown; did you mean {known}?"),
                        None => "unknown; topics belong in the table \"topics\"".into(),
                    };
                    self.note(key, &advice);
                }
            }
        }
        if self.errors.is_empty() && set.is_none() {
            self.note(
                "set",
                "missing; give this set of topics a name, such as \"shop\"",
            );
        }
        if self.errors.is_empty() && names.is_none() {
            self.note("topics", "missing");
        }
        Some(Declaration {
            set: set?,
            names: names?,
        })
    }

    fn topics(&mut self, topics: Vec<(String, Item)>) -> BTreeSet<Listed> {
        let mut names = BTreeSet::new();
        for (topic, item) in self.without_repeated("topics.", topics) {
            let place = format!("topics.{topic}");
            let channels = match item {
                Item::List(channels) => channels,
                one @ Item::Text(_) => vec![one],
                Item::Table(_) => {
                    self.note(
                        &place,
                        "must be a list of channels; a name with dots needs quotes, as in \"orders.eu\" = []",
                    );
                    continue;
                }
                Item::Other => {
                    self.note(&place, "must be a list of channels, such as [\"billing\"]");
                    continue;
                }
            };
            let Some(topic) = self.name(&place, topic) else {
                continue;
            };
            if channels.is_empty() {
                names.insert((topic.clone(), None));
            }
            for channel in channels {
                match channel {
                    Item::Text(channel) => {
                        let channel = self.name(&place, channel);
                        names.extend(channel.map(|channel| (topic.clone(), Some(channel))));
                    }
                    _ => self.note(&place, "each channel must be a name in quotes"),
                }
            }
        }
        names
    }

    fn name(&mut self, place: &str, text: String) -> Option<String> {
        let mistake = match name(&text) {
            Ok(name) if is_ephemeral(&name) => {
                "#ephemeral names are removed with their last nsqd, so they cannot be declared"
                    .into()
            }
            Ok(name) => return Some(name),
            Err(rule) => rule,
        };
        let shown: String = text.chars().take(80).collect();
        self.note(place, &format!("{shown:?}: {mistake}"));
        None
    }

    fn without_repeated(
        &mut self,
        place: &str,
        keys: Vec<(String, Item)>,
    ) -> BTreeMap<String, Item> {
        let mut known = BTreeMap::new();
        for (key, item) in keys {
            if let Some(_earlier) = known.insert(key.clone(), item) {
                self.note(&format!("{place}{key}"), "is listed twice");
            }
        }
        known
    }
}

impl<'de> Deserialize<'de> for Item {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(AnyItem)
    }
}

struct AnyItem;

impl<'de> Visitor<'de> for AnyItem {
    type Value = Item;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any value")
    }

    fn visit_str<E>(self, text: &str) -> Result<Item, E> {
        Ok(Item::Text(text.into()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Item, A::Error> {
        let mut list = Vec::new();
        while let Some(item) = items.next_element()? {
            list.push(item);
        }
        Ok(Item::List(list))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut items: A) -> Result<Item, A::Error> {
        let mut table = Vec::new();
        while let Some(item) = items.next_entry()? {
            table.push(item);
        }
        Ok(Item::Table(table))
    }

    fn visit_bool<E>(self, _: bool) -> Result<Item, E> {
        Ok(Item::Other)
    }

    fn visit_i64<E>(self, _: i64) -> Result<Item, E> {
        Ok(Item::Other)
    }

    fn visit_u64<E>(self, _: u64) -> Result<Item, E> {
        Ok(Item::Other)
    }

    fn visit_f64<E>(self, _: f64) -> Result<Item, E> {
        Ok(Item::Other)
    }

    fn visit_unit<E>(self) -> Result<Item, E> {
        Ok(Item::Other)
    }
}

/// Formats a file that declares these topics with their channels.
pub(in crate::commands) fn write(topics: &BTreeMap<String, BTreeSet<String>>) -> String {
    let mut text = String::from(
        "# The name of this set. Each file needs its own.\nset = \"default\"\n\n[topics]\n",
    );
    for (topic, channels) in topics {
        let channels = channels
            .iter()
            .map(|channel| format!("\"{channel}\""))
            .collect::<Vec<_>>()
            .join(", ");
        if topic.contains('.') {
            text.push_str(&format!("\"{topic}\" = [{channels}]\n"));
        } else {
            text.push_str(&format!("{topic} = [{channels}]\n"));
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(declaration: &Declaration) -> Vec<String> {
        let name = |(topic, channel): &Listed| match channel {
            None => topic.clone(),
            Some(channel) => format!("{topic}/{channel}"),
        };
        declaration.names.iter().map(name).collect()
    }

    #[test]
    fn both_formats() {
        for text in [
            "set = 'shop'\n[topics]\norders = ['b', 'a']\n\"orders.eu\" = 'c'\naudit = []\n",
            "\u{feff}# all\r\nset = \"shop\"\r\ntopics = { orders = [\"a\", \"b\", \"a\"], 'orders.eu' = [\"c\"], audit = [] }",
            r#" {"topics": {"orders": ["a", "b"], "orders.eu": ["c"], "audit": []}, "set": "shop"}"#,
        ] {
            let read = Declaration::read(text.as_bytes()).unwrap();
            assert_eq!(read.set, "shop");
            assert_eq!(
                names(&read),
                ["audit", "orders/a", "orders/b", "orders.eu/c"]
            );
        }
    }

    #[test]
    fn what_is_written_can_be_read() {
        let channels = |channels: &[&str]| channels.iter().map(ToString::to_string).collect();
        let topics = [
            ("audit".into(), channels(&[])),
            ("orders.eu".into(), channels(&["a", "b.c"])),
        ];
        let read = Declaration::read(write(&topics.into()).as_bytes()).unwrap();
        assert_eq!(names(&read), ["audit", "orders.eu/a", "orders.eu/b.c"]);
    }

    #[test]
    fn mistakes_are_found_at_once_with_their_places() {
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
            ("a\0", &["it is in UTF-16"]),
        ] {
            let mistakes = Declaration::read(text.as_bytes()).unwrap_err();
            assert_eq!(mistakes.len(), expected.len(), "{mistakes:?}");
            for (mistake, expected) in mistakes.iter().zip(expected) {
                assert!(mistake.starts_with(expected), "{mistake}: {expected}");
            }
        }
        let many: String = (0..100).map(|number| format!("{number} = 1\n")).collect();
        let mistakes = Declaration::read(many.as_bytes()).unwrap_err();
        assert_eq!(mistakes.len(), MOST_MISTAKES + 1);
        assert_eq!(mistakes[MOST_MISTAKES], "80 more mistakes");
    }
}
