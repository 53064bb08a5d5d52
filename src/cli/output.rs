//! Formats and prints results, as text or as JSON.
//!
//! All results reach standard output through [`write_stdout`]. A result that cannot be written fails the command, since
//! a script would otherwise continue with a truncated file. A closed pipe is not a failure: the reader needs no more
//! output, the command finishes its changes, and its exit status still reports the result.

pub(crate) mod progress;

use std::io::{self, BufWriter, ErrorKind, Write};

use chrono::{DateTime, SecondsFormat};
use clap::ValueEnum;
use serde_json::Value;

use crate::error::CliError;
use crate::text::escape::escape;
use crate::text::json;

/// The value of `--output`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum OutputFormat {
    /// Human-readable text
    Table,
    /// JSON, for scripts
    Json,
}

/// Whether standard output still has a reader. A command that would run forever ends without one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PipeState {
    Open,
    Closed,
}

/// Writes to standard output, and flushes it.
pub(super) fn write_stdout(
    write: impl FnOnce(&mut dyn Write) -> io::Result<()>,
) -> Result<PipeState, CliError> {
    let mut out = BufWriter::new(io::stdout().lock());
    match write(&mut out).and_then(|()| out.flush()) {
        Ok(()) => Ok(PipeState::Open),
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(PipeState::Closed),
        Err(error) => Err(CliError::other(format!(
            "cannot write to standard output: {error}"
        ))),
    }
}

/// Prints text to standard output.
///
/// # Errors
/// If the text cannot be written, unless the reader has closed the pipe.
pub fn print_text(text: &str) -> Result<(), CliError> {
    write_stdout(|out| out.write_all(text.as_bytes())).map(drop)
}

/// Prints a result to standard output, in the selected format.
pub(super) fn print_result(
    output: OutputFormat,
    response: &Value,
    text: &str,
) -> Result<(), CliError> {
    match output {
        OutputFormat::Table => print_text(text),
        OutputFormat::Json => print_text(&pretty_json(response)),
    }
}

/// Formats a value for `--output=json`.
pub(super) fn pretty_json(value: &Value) -> String {
    json::escape_serialized(&format!("{value:#}\n"))
}

/// Prints a line to standard error: progress, or a remark about a result.
pub(super) fn print_note(line: &str) {
    let _ = writeln!(std::io::stderr(), "{line}");
}

/// Formats a count with its noun: `1 topic`, `2 topics`.
pub(super) fn pluralize(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// Joins names, or returns the placeholder if there are none.
pub(super) fn join_or(names: &[String], separator: &str, placeholder: &str) -> String {
    match names {
        [] => placeholder.into(),
        names => names.join(separator),
    }
}

/// Joins the first few of `total` names, and counts the others.
pub(super) fn join_some(names: impl IntoIterator<Item = impl ToString>, total: usize) -> String {
    const MAX_NAMES: usize = 5;
    let shown: Vec<String> = names
        .into_iter()
        .take(MAX_NAMES)
        .map(|name| name.to_string())
        .collect();
    match total.saturating_sub(shown.len()) {
        0 => shown.join(", "),
        more => format!("{} and {more} more", shown.join(", ")),
    }
}

/// Formats the size of a registry.
pub(super) fn format_registry_size(topics: usize, channels: usize, producers: usize) -> String {
    let topics = pluralize(topics, "topic");
    let channels = pluralize(channels, "channel");
    format!("{topics}, {channels}, {}", pluralize(producers, "nsqd"))
}

/// Formats rows as a table with aligned columns.
pub(super) fn format_table<const COLUMNS: usize>(rows: &[[String; COLUMNS]]) -> String {
    let width = |column: usize| {
        let cells = rows.iter().map(|row| escape(&row[column]));
        cells.map(|cell| cell.chars().count()).max()
    };
    let widths: [usize; COLUMNS] = std::array::from_fn(|column| width(column).unwrap_or(0) + 2);
    let mut text = String::new();
    for row in rows {
        let mut line = String::new();
        for (cell, width) in row.iter().zip(widths) {
            line += &format!("{:width$}", escape(cell));
        }
        text.push_str(line.trim_end());
        text.push('\n');
    }
    text
}

/// Formats named values, one on each line.
pub(super) fn format_fields(rows: &[(&str, String)]) -> String {
    let line = |(name, value): &(&str, String)| format!("{name:<12} {value}\n");
    rows.iter().map(line).collect()
}

/// Quotes an argument of a command that is printed for a shell.
pub(super) fn shell_quote(arg: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "_-./:=,@%+".contains(c);
    if !arg.is_empty() && arg.chars().all(is_plain) {
        return arg.to_string();
    }
    format!("'{}'", arg.replace('\'', r"'\''"))
}

/// Formats a command with the names of a topic or channel, so that it can be pasted into a shell. `flag` may be empty.
pub(super) fn format_command(
    subcommand: &str,
    topic: &str,
    channel: Option<&str>,
    flag: &str,
) -> String {
    let names = Vec::from_iter([topic].into_iter().chain(channel).map(shell_quote));
    // A name can begin with a hyphen, and would then be taken for a flag.
    let args = if [topic]
        .into_iter()
        .chain(channel)
        .any(|name| name.starts_with('-'))
    {
        format!("{flag} -- {}", names.join(" "))
    } else {
        format!("{} {flag}", names.join(" "))
    };
    format!("raftlookupd {subcommand} {}", args.trim())
}

/// Formats milliseconds since 1970 as a time in UTC, to the second.
pub(super) fn format_utc(millis: u64) -> String {
    match i64::try_from(millis).map(DateTime::from_timestamp_millis) {
        Ok(Some(time)) => time.to_rfc3339_opts(SecondsFormat::Secs, true),
        _ => format!("{millis} ms"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_are_quoted_for_a_shell() {
        for (arg, quoted) in [
            ("--name=n1", "--name=n1"),
            ("", "''"),
            ("/my data/n1", "'/my data/n1'"),
            ("it's", r"'it'\''s'"),
        ] {
            assert_eq!(shell_quote(arg), quoted);
        }
    }

    #[test]
    fn times_are_formatted_in_utc() {
        assert_eq!(format_utc(1_800_000_000_999), "2027-01-15T08:00:00Z");
        assert_eq!(format_utc(u64::MAX), format!("{} ms", u64::MAX));
    }

    #[test]
    fn names_in_a_command_are_not_taken_for_flags_or_comments() {
        for (topic, channel, flag, expected) in [
            ("t", Some("c"), "--on-nsqds", "t c --on-nsqds"),
            ("t#ephemeral", None, "", "'t#ephemeral'"),
            ("t", Some("-c"), "--on-nsqds", "--on-nsqds -- t -c"),
            ("-t#ephemeral", None, "", "-- '-t#ephemeral'"),
        ] {
            let command = format_command("show", topic, channel, flag);
            assert_eq!(command, format!("raftlookupd show {expected}"));
        }
    }
}
