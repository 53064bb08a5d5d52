//! Runs `raftlookupd token`: makes a token for `--auth-file`.

use std::time::Duration;

use clap::Args;

use super::output::{PipeState, format_utc, print_note, write_stdout};
use crate::auth::{Scope, check_name, hash_token, hex};
use crate::error::CliError;
use crate::text::durations::{parse_duration_with_days, to_millis, unix_millis};

/// Makes tokens recognizable, for people and for tools that search for leaked secrets.
const TOKEN_PREFIX: &str = "rlk_";

/// Makes a token for HTTP clients
///
/// Prints the token to standard error, and the lines for the members' --auth-file, which have only
/// its hash, to standard output. The token is stored nowhere else.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  raftlookupd token prometheus --scope=read >> /etc/raftlookupd/auth.toml
  raftlookupd token deploy --scope=read,write --expires=8760h")]
pub(super) struct TokenCommand {
    /// Name of the token, shown in the log and the event history
    #[arg(value_parser = parse_token_name)]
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
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_with_days)]
    expires: Option<Duration>,
}

/// Makes a token, and prints it.
pub(super) fn run(command: &TokenCommand) -> std::result::Result<(), CliError> {
    let secret = new_secret();
    let entry = command.auth_file_entry(&secret, unix_millis());
    if write_stdout(|out| out.write_all(entry.as_bytes()))? == PipeState::Closed {
        // Without its hash in the file, the token is useless.
        return Err(CliError::other(
            "standard output was closed before the lines for --auth-file were written",
        ));
    }
    print_note(&secret);
    Ok(())
}

/// Creates a token with all scopes. Returns the token and its entry for the auth file.
pub(super) fn with_all_scopes(name: &str) -> (String, String) {
    let token = TokenCommand {
        name: name.into(),
        scope: vec![Scope::Read, Scope::Write, Scope::Cluster, Scope::Debug],
        expires: None,
    };
    let secret = new_secret();
    let entry = token.auth_file_entry(&secret, unix_millis());
    (secret, entry)
}

fn new_secret() -> String {
    format!("{TOKEN_PREFIX}{}", hex(&rand::random::<[u8; 32]>()))
}

impl TokenCommand {
    /// The entry for the auth file.
    fn auth_file_entry(&self, secret: &str, now: u64) -> String {
        let quoted = |scope: &Scope| format!("\"{}\"", scope.name());
        let scopes = Vec::from_iter(self.scope.iter().map(quoted)).join(", ");
        let expires = self
            .expires
            .map(|after| format_utc(now.saturating_add(to_millis(after))))
            .map(|time| format!("expires = {time}\n"));
        format!(
            "[tokens.{}]\nhash = \"{}\"\nscopes = [{scopes}]\n{}",
            self.name,
            hash_token(secret),
            expires.unwrap_or_default()
        )
    }
}

fn parse_token_name(text: &str) -> std::result::Result<String, String> {
    check_name(text).map(|()| text.into())
}

#[cfg(test)]
mod tests {
    use crate::cli::{Command, parse_line};

    #[test]
    fn the_entry_is_a_valid_auth_file() {
        let Ok(Command::Token(token)) = parse_line("token ci --scope=read,write --expires=24h")
        else {
            panic!("not a token command");
        };
        let entry = token.auth_file_entry("rlk_1", 1_800_000_000_000);
        let start = "[tokens.ci]\nhash = \"sha256:";
        let end = "scopes = [\"read\", \"write\"]\nexpires = 2027-01-16T08:00:00Z\n";
        assert!(entry.starts_with(start) && entry.ends_with(end), "{entry}");
        crate::auth::AccessRules::parse(&entry).unwrap();
    }
}
