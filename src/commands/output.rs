//! Formats and prints results, as text or as JSON.
//!
//! All results reach standard output through [`write_stdout`]. A result that cannot be written fails the command, since
//! a script would otherwise continue with a truncated file. A closed pipe is not a failure: the reader needs no more
//! output, the command finishes its changes, and its exit status still reports the result.

use std::fmt::Write as _;
use std::io::{self, BufWriter, ErrorKind, Write};

use chrono::{DateTime, SecondsFormat};
use clap::ValueEnum;
use serde_json::Value;

use crate::error::Failed;
use crate::escape::escape;
use crate::json;

/// The value of `--output`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Output {
    /// Human-readable text
    Table,
    /// JSON, for scripts
    Json,
}

/// Whether standard output still has a reader. A command that would run forever ends without one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Pipe {
    Open,
    Closed,
}

/// Writes to standard output, and flushes it.
pub(super) fn write_stdout(
    write: impl FnOnce(&mut dyn Write) -> io::Result<()>,
) -> Result<Pipe, Failed> {
    let mut out = BufWriter::new(io::stdout().lock());
    match write(&mut out).and_then(|()| out.flush()) {
        Ok(()) => Ok(Pipe::Open),
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(Pipe::Closed),
        Err(error) => Err(Failed::other(format!(
            "cannot write to standard output: {error}"
        ))),
    }
}

/// Prints text to standard output.
///
/// # Errors
/// If the text cannot be written, unless the reader has closed the pipe.
pub fn print_text(text: &str) -> Result<(), Failed> {
    write_stdout(|out| out.write_all(text.as_bytes())).map(drop)
}

/// Prints a result to standard output, in the selected format.
pub(super) fn print(output: Output, answer: &Value, text: &str) -> Result<(), Failed> {
    match output {
        Output::Table => print_text(text),
        Output::Json => print_text(&pretty_json(answer)),
    }
}

/// Formats a value for `--output=json`.
pub(super) fn pretty_json(value: &Value) -> String {
    json::escaped(&format!("{value:#}\n"))
}

/// Prints a line to standard error: progress, or a remark about a result.
pub(super) fn note(line: &str) {
    let _ = writeln!(std::io::stderr(), "{line}");
}

/// Formats a count with its noun: `1 topic`, `2 topics`.
pub(super) fn counted(count: usize, what: &str) -> String {
    format!("{count} {what}{}", if count == 1 { "" } else { "s" })
}

/// Formats the size of a registry.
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
    let width = |column: usize| {
        rows.iter()
            .map(|row| escape(&row[column]).chars().count())
            .max()
    };
    let widths: [usize; COLUMNS] = std::array::from_fn(|column| width(column).unwrap_or(0) + 2);
    let mut text = String::new();
    for row in rows {
        let mut line = String::new();
        for (cell, width) in row.iter().zip(widths) {
            let cell = escape(cell);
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

/// Quotes an argument of a command that is printed for a shell.
pub(super) fn quote(word: &str) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || "_-./:=,@%+".contains(c);
    if !word.is_empty() && word.chars().all(plain) {
        return word.to_string();
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}

/// Formats milliseconds since 1970 as a time in UTC, to the second.
pub(super) fn utc(millis: u64) -> String {
    let time = i64::try_from(millis)
        .ok()
        .and_then(DateTime::from_timestamp_millis);
    time.map_or_else(
        || format!("{millis} ms"),
        |time| time.to_rfc3339_opts(SecondsFormat::Secs, true),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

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
