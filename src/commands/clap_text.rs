//! Converts clap's messages to help or a one-line error, for the commands that use its parser.

use std::ffi::OsString;

use clap::error::ErrorKind;
use clap::{Command, Parser};

use crate::error::{Error, Result};
use crate::nsqd::protocol::command::is_valid_name;

/// What the words after a command request.
#[derive(Debug)]
pub enum Request<T> {
    /// Print this text.
    Help(String),
    /// Run this.
    Run(T),
}

impl<T> Request<T> {
    /// Turns what to run into something else.
    pub(super) fn map<U>(self, then: impl FnOnce(T) -> U) -> Request<U> {
        match self {
            Request::Help(text) => Request::Help(text),
            Request::Run(command) => Request::Run(then(command)),
        }
    }
}

/// Parses the words of a command.
pub(super) fn parse<T: Parser>(words: impl IntoIterator<Item = OsString>) -> Result<Request<T>> {
    let words: Vec<OsString> = words.into_iter().collect();
    match T::try_parse_from(&words) {
        Ok(parsed) => Ok(Request::Run(parsed)),
        Err(error) if error.kind() == ErrorKind::DisplayHelp => {
            Ok(Request::Help(error.to_string()))
        }
        Err(error) if error.kind() == ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
            let mut command = &T::command();
            for word in &words {
                command = command.find_subcommand(word).unwrap_or(command);
            }
            let verbs: Vec<&str> = command.get_subcommands().map(Command::get_name).collect();
            let verbs = verbs.join(", ");
            Err(Error::Usage(format!("a word is missing, one of {verbs}")))
        }
        Err(error) => Err(Error::Usage(one_line(&error))),
    }
}

/// clap's first line describes the error; the rest is advice and usage. Missing flags and valid values are listed
/// on the lines after it.
fn one_line(error: &clap::Error) -> String {
    let text = error.to_string();
    let mut lines = text.lines().map(str::trim);
    let line = lines.next().unwrap_or_default();
    let line = line.strip_prefix("error: ").unwrap_or(line);
    let listed = match error.kind() {
        ErrorKind::MissingRequiredArgument | ErrorKind::InvalidValue => {
            lines.take_while(|line| !line.is_empty())
        }
        _ => return line.to_string(),
    };
    let listed = listed.collect::<Vec<_>>().join(", ");
    format!("{line} {listed}").trim_end().to_string()
}

/// Checks the name of a topic or channel.
pub(super) fn name(text: &str) -> std::result::Result<String, String> {
    match is_valid_name(text.as_bytes()) {
        true => Ok(text.into()),
        false => Err(
            "a name has 1 to 64 letters, digits, '.', '_' or '-', and may end in \
                      #ephemeral"
                .into(),
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::output::Output;

    #[derive(Debug, Parser)]
    #[command(no_binary_name = true)]
    struct Flags {
        #[arg(long, value_enum)]
        output: Output,
    }

    #[test]
    fn valid_values_are_named() {
        for (word, expected) in [
            (
                None,
                "required arguments were not provided: --output <OUTPUT>",
            ),
            (
                Some("--output=xml"),
                "invalid value 'xml' for '--output <OUTPUT>' [possible values: table, json]",
            ),
        ] {
            let parsed: Result<Request<Flags>> = parse(word.map(Into::into));
            let said = parsed.unwrap_err().to_string();
            assert!(said.ends_with(expected), "{said}");
        }
    }
}
