//! Parses the JSON of an nsqd, which anybody can pose as, within a small multiple of its size. PURE.
//!
//! Never parse such JSON into a `serde_json::Value`: nested objects take 130 times their size.

use std::fmt;
use std::marker::PhantomData;

use serde::de::{DeserializeOwned, Error, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;

use super::quotable;

/// serde's errors quote an unexpected string in full, with up to six bytes for each of its bytes.
const MAX_STRING_BYTES: usize = 1 << 20;

/// The largest permitted response of a real nsqd has fewer topics, channels or clients. Without a limit, three bytes
/// of JSON would pay for a whole element.
const MAX_LIST_LENGTH: usize = 100_000;

/// Parses a response. The error is safe to quote.
pub(super) fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, String> {
    if longest_string(body) > MAX_STRING_BYTES {
        return Err("a string is too long".into());
    }
    serde_json::from_slice(body).map_err(|error| quotable(&error.to_string()))
}

/// The number of bytes between the quotes of the longest string.
fn longest_string(json: &[u8]) -> usize {
    let (mut longest, mut start) = (0, None);
    let mut bytes = json.iter().enumerate();
    while let Some((at, byte)) = bytes.next() {
        match (byte, start) {
            (b'"', None) => start = Some(at + 1),
            (b'"', Some(first)) => (longest, start) = (longest.max(at - first), None),
            (b'\\', Some(_)) => drop(bytes.next()),
            _ => {}
        }
    }
    longest
}

/// Go encodes an empty list as `null`. A missing field stays an error, or any JSON object would pass for an empty nsqd.
pub(super) fn list_or_null<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    deserializer: D,
) -> Result<Vec<T>, D::Error> {
    deserializer.deserialize_any(ListVisitor(PhantomData))
}

struct ListVisitor<T>(PhantomData<T>);

impl<'de, T: Deserialize<'de>> Visitor<'de> for ListVisitor<T> {
    type Value = Vec<T>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a list")
    }

    fn visit_unit<E: Error>(self) -> Result<Vec<T>, E> {
        Ok(Vec::new())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<Vec<T>, A::Error> {
        let mut list = Vec::new();
        while let Some(element) = elements.next_element()? {
            if list.len() == MAX_LIST_LENGTH {
                return Err(Error::custom("a list is too long"));
            }
            list.push(element);
        }
        // A list with one element has room for four.
        list.shrink_to_fit();
        Ok(list)
    }
}

/// Reads a field that is not needed, so that an unexpected value does not make the whole response invalid.
pub(super) fn or_none<'de, D: Deserializer<'de>, T: DeserializeOwned>(
    deserializer: D,
) -> Result<Option<T>, D::Error> {
    let raw = Box::<RawValue>::deserialize(deserializer)?;
    Ok(serde_json::from_str(raw.get()).ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_escaped_quote_does_not_end_a_string() {
        for (json, expected) in [
            (r#"{"a":"b\"cd"}"#, 5),
            (r#"["a\\",  1234567,""]"#, 3),
            ("12", 0),
        ] {
            assert_eq!(longest_string(json.as_bytes()), expected, "{json}");
        }
    }

    #[test]
    fn strings_and_lists_are_limited() {
        #[derive(Debug, Deserialize)]
        struct List(#[serde(deserialize_with = "list_or_null")] Vec<u8>);
        let list = |length| parse::<List>(&serde_json::to_vec(&vec![0; length]).unwrap());
        assert_eq!(list(MAX_LIST_LENGTH).unwrap().0.len(), MAX_LIST_LENGTH);
        list(MAX_LIST_LENGTH + 1).unwrap_err();

        let string = |length| parse::<String>(format!("{:?}", "a".repeat(length)).as_bytes());
        string(MAX_STRING_BYTES).unwrap();
        string(MAX_STRING_BYTES + 1).unwrap_err();
    }
}
