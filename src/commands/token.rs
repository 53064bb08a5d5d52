//! Runs `raftlookupd token`: makes a token for `--auth-file`.

use std::time::Duration;

use clap::Args;

use super::output::{Pipe, note, utc, write_stdout};
use crate::access::{Scope, check_name, hash};
use crate::durations::{millis, parse_long_duration, unix_millis};
use crate::error::Failed;

/// Makes tokens recognizable, for people and for tools that search for leaked secrets.
const PREFIX: &str = "rlk_";

/// Makes a token for HTTP clients
///
/// Prints the token to standard error, and the lines for the members' --auth-file, which have only
/// its hash, to standard output. The token is stored nowhere else.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  raftlookupd token prometheus --scope=read >> /etc/raftlookupd-auth.toml
  raftlookupd token deploy --scope=read,write --expires=8760h")]
pub(super) struct Token {
    /// Name of the token, shown in the log and the event history
    #[arg(value_parser = name)]
    name: String,
    /// What the token is allowed to do
    #[arg(
        long,
        value_name = "SCOPE,...",
        required = true,
        value_delimiter = ',',
        value_enum
    )]
    scope: Vec<Scope>,
    /// Duration after which the token expires [default: never]
    #[arg(long, value_name = "DURATION", value_parser = parse_long_duration)]
    expires: Option<Duration>,
}

/// Makes a token, and prints it.
pub(super) fn run(request: &Token) -> std::result::Result<(), Failed> {
    let secret = new_secret();
    let lines = request.lines(&secret, unix_millis());
    if write_stdout(|out| out.write_all(lines.as_bytes()))? == Pipe::Closed {
        // Without its hash in the file, the token is useless.
        return Err(Failed::other(
            "standard output was closed before the lines for --auth-file were written",
        ));
    }
    note(&secret);
    Ok(())
}

/// Creates a token with all scopes. Returns the token and its entry for the auth file.
pub(super) fn for_everything(name: &str) -> (String, String) {
    let token = Token {
        name: name.into(),
        scope: vec![Scope::Read, Scope::Write, Scope::Cluster, Scope::Debug],
        expires: None,
    };
    let secret = new_secret();
    let lines = token.lines(&secret, unix_millis());
    (secret, lines)
}

fn new_secret() -> String {
    rand::random::<[u8; 32]>()
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .fold(String::from(PREFIX), |text, digits| text + &digits)
}

impl Token {
    /// The entry for the auth file.
    fn lines(&self, secret: &str, now: u64) -> String {
        let scopes = self
            .scope
            .iter()
            .map(|scope| format!("\"{}\"", scope.name()))
            .collect::<Vec<_>>()
            .join(", ");
        let expires = self
            .expires
            .map(|after| utc(now.saturating_add(millis(after))))
            .map(|time| format!("expires = {time}\n"));
        format!(
            "[tokens.{}]\nhash = \"{}\"\nscopes = [{scopes}]\n{}",
            self.name,
            hash(secret),
            expires.unwrap_or_default()
        )
    }
}

fn name(text: &str) -> std::result::Result<String, String> {
    check_name(text).map(|()| text.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::{Tree, parsed};
    use crate::error::Result;

    fn read(line: &str) -> Result<Token> {
        match parsed(&format!("token {line}"))? {
            Tree::Token(token) => Ok(token),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn the_lines_are_valid() {
        let token = read("ci --scope=read,write --expires=24h").unwrap();
        let lines = token.lines("rlk_1", 1_800_000_000_000);
        assert!(
            lines.starts_with("[tokens.ci]\nhash = \"sha256:"),
            "{lines}"
        );
        assert!(
            lines.ends_with("scopes = [\"read\", \"write\"]\nexpires = 2027-01-16T08:00:00Z\n"),
            "{lines}"
        );
        crate::access::AccessRules::parse(&lines).unwrap();
    }

    #[test]
    fn invalid_command_lines() {
        for line in [
            "",
            "ci",
            "a.b --scope=read",
            "ci --scope=all",
            "anonymous --scope=read",
        ] {
            assert_eq!(read(line).unwrap_err().exit_code(), 2, "{line}");
        }
    }
}
