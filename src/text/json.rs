//! Writes JSON that can be shown on a terminal.
//!
//! JSON allows most characters that [need an escape](needs_escape) in a string, but terminals obey some of them.
//! Escaping them does not change the value.

use std::io::{self, Write};

use serde::Serialize;
use serde_json::Result;
use serde_json::ser::{Formatter, Serializer};

use crate::text::escape::needs_escape;

/// Writes compact JSON.
struct EscapingFormatter;

impl Formatter for EscapingFormatter {
    fn write_string_fragment<W: ?Sized + Write>(
        &mut self,
        writer: &mut W,
        fragment: &str,
    ) -> io::Result<()> {
        write_escaped(writer, fragment)
    }
}

/// Returns a value as compact JSON.
pub(crate) fn to_vec<T: Serialize + ?Sized>(value: &T) -> Result<Vec<u8>> {
    let mut json = Vec::with_capacity(128);
    to_writer(&mut json, value)?;
    Ok(json)
}

/// Writes a value as compact JSON.
pub(crate) fn to_writer<T: Serialize + ?Sized>(writer: impl Write, value: &T) -> Result<()> {
    value.serialize(&mut Serializer::with_formatter(writer, EscapingFormatter))
}

/// Escapes the same characters in JSON that is already serialized.
pub(crate) fn escape_serialized(json: &str) -> String {
    let mut escaped = Vec::with_capacity(json.len());
    // Writing to a vector cannot fail.
    let _ = write_escaped(&mut escaped, json);
    String::from_utf8_lossy(&escaped).into_owned()
}

fn write_escaped<W: ?Sized + Write>(writer: &mut W, json: &str) -> io::Result<()> {
    // The fast path: it covers nearly all text, and is much faster than searching by character.
    if json.is_ascii() && !json.as_bytes().contains(&0x7f) {
        return writer.write_all(json.as_bytes());
    }
    let mut rest = json;
    // The serializer has escaped the characters below the space in strings, so those that remain are indentation.
    while let Some(at) = rest.find(|c| c > ' ' && needs_escape(c)) {
        let (before, after) = rest.split_at(at);
        writer.write_all(before.as_bytes())?;
        let mut characters = after.chars();
        if let Some(c) = characters.next() {
            for unit in c.encode_utf16(&mut [0; 2]) {
                write!(writer, "\\u{unit:04x}")?;
            }
        }
        rest = characters.as_str();
    }
    writer.write_all(rest.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_escaped() {
        let value = [
            "h\u{9b}2J\u{7f}\u{80}\u{9f}",
            "\u{e9}\u{a0}~\n",
            "\u{202e}\u{e0041}",
        ];
        let compact = String::from_utf8(to_vec(&value).unwrap()).unwrap();
        let expected =
            "[\"h\\u009b2J\\u007f\\u0080\\u009f\",\"\u{e9}\u{a0}~\\n\",\"\\u202e\\udb40\\udc41\"]";
        assert_eq!(compact, expected);
        let pretty = escape_serialized(&serde_json::to_string_pretty(&value).unwrap());
        for json in [compact, pretty] {
            assert_eq!(serde_json::from_str::<[String; 3]>(&json).unwrap(), value);
        }
    }
}
