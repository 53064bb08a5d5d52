//! Formats and prints results for people and for programs.

use std::fmt::Write as _;
use std::io::Write;

use chrono::{DateTime, SecondsFormat};
use clap::ValueEnum;
use serde_json::Value;

use crate::json;

/// A form of results.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Output {
    /// For people
    Table,
    /// For programs
    Json,
}

/// Prints a result to standard output, in the form that was chosen.
pub(super) fn print(output: Output, answer: &Value, text: &str) {
    let text = match output {
        Output::Table => text.to_string(),
        Output::Json => json::escaped(&format!("{answer:#}\n")),
    };
    // If nobody reads it, what was done is done all the same.
    let _ = std::io::stdout().write_all(text.as_bytes());
}

/// Prints a line to standard error: progress, and what to know about a result.
pub(super) fn note(line: &str) {
    let _ = writeln!(std::io::stderr(), "{line}");
}

/// Makes text that clients have chosen safe for one line of a terminal.
pub(super) fn printable(text: &str) -> String {
    let mut line = String::new();
    for c in text.chars() {
        match c {
            _ if c.is_control() => line.push(' '),
            // These would reverse the rest of the line.
            '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}' => line.extend(c.escape_unicode()),
            _ => line.push(c),
        }
    }
    line
}

/// A number of things: `1 topic`, `2 topics`.
pub(super) fn counted(count: usize, what: &str) -> String {
    format!("{count} {what}{}", if count == 1 { "" } else { "s" })
}

/// The size of a registry.
pub(super) fn registry_size(topics: usize, channels: usize, producers: usize) -> String {
    let counts = [
        (topics, "topic"),
        (channels, "channel"),
        (producers, "producer"),
    ];
    counts.map(|(count, what)| counted(count, what)).join(", ")
}

/// Formats rows as a table with aligned columns.
pub(super) fn align<const COLUMNS: usize>(rows: &[[String; COLUMNS]]) -> String {
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max();
    let widths: [usize; COLUMNS] = std::array::from_fn(|column| width(column).unwrap_or(0) + 2);
    let mut text = String::new();
    for row in rows {
        let mut line = String::new();
        for (cell, width) in row.iter().zip(widths) {
            let cell = printable(cell);
            // Writing to a string does not fail.
            let _ = write!(line, "{cell:width$}");
        }
        text.push_str(line.trim_end());
        text.push('\n');
    }
    text
}

/// Formats named values, one on each line.
pub(super) fn named_values(rows: &[(&str, String)]) -> String {
    rows.iter().fold(String::new(), |mut text, (name, value)| {
        // Writing to a string never fails.
        let _ = writeln!(text, "{name:<12} {value}");
        text
    })
}

/// Quotes a word of a command that is printed for a shell.
pub(super) fn quote(word: &str) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || "_-./:=,@%+".contains(c);
    if !word.is_empty() && word.chars().all(plain) {
        return word.to_string();
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}

/// Formats milliseconds since 1970 as a time in UTC, to the second.
pub(super) fn utc(millis: u64) -> String {
    let time = i64::try_from(millis).ok();
    let time = time.and_then(DateTime::from_timestamp_millis);
    time.map_or_else(
        || format!("{millis} ms"),
        |time| time.to_rfc3339_opts(SecondsFormat::Secs, true),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_of_clients_does_not_control_the_terminal() {
        assert_eq!(printable("é\x1b[2J\n\u{202e}b"), "é [2J \\u{202e}b");
    }

    #[test]
    fn words_are_quoted_for_a_shell() {
        for (word, quoted) in [
            ("--name=n1", "--name=n1"),
            ("", "''"),
            ("/my data/n1", "'/my data/n1'"),
            ("it's", r"'it'\''s'"),
        ] {
            assert_eq!(quote(word), quoted);
        }
    }

    #[test]
    fn times() {
        assert_eq!(utc(1_800_000_000_999), "2027-01-15T08:00:00Z");
        assert_eq!(utc(u64::MAX), format!("{} ms", u64::MAX));
    }
}
