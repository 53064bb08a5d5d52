//! Runs `raftlookupd token`: makes a token for `--auth-file`.

use std::time::Duration;

use clap::Args;

use super::output::{PipeState, format_utc, print_note, write_stdout};
use crate::auth::{Scope, check_name, hash_token, hex};
use crate::error::CliError;
use crate::text::durations::{parse_duration_with_days, to_millis, unix_millis};

/// Makes tokens recognizable, for people and for tools that search for leaked secrets.
const TOKEN_PREFIX: &str = "rlk_";

/// The scopes of an administrator.
pub(super) const ALL_SCOPES: [Scope; 4] = [Scope::Read, Scope::Write, Scope::Cluster, Scope::Debug];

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
    let expiry = command
        .expires
        .map(|after| unix_millis().saturating_add(to_millis(after)));
    let NewToken { secret, entry } = generate(&command.name, &command.scope, expiry);
    if write_stdout(|out| out.write_all(entry.as_bytes()))? == PipeState::Closed {
        // Without its hash in the file, the token is useless.
        return Err(CliError::other(
            "standard output was closed before the lines for --auth-file were written",
        ));
    }
    print_note(&secret);
    Ok(())
}

/// A token that no auth file contains yet.
pub(super) struct NewToken {
    /// What the client sends.
    pub(super) secret: String,
    /// The lines for the auth file.
    pub(super) entry: String,
}

/// Generates a token. `expiry` is in milliseconds since 1970.
pub(super) fn generate(name: &str, scopes: &[Scope], expiry: Option<u64>) -> NewToken {
    let secret = format!("{TOKEN_PREFIX}{}", hex(&rand::random::<[u8; 32]>()));
    let quoted = |scope: &Scope| format!("\"{}\"", scope.name());
    let scopes = Vec::from_iter(scopes.iter().map(quoted)).join(", ");
    let expires = expiry.map(|time| format!("expires = {}\n", format_utc(time)));
    let entry = format!(
        "[tokens.{name}]\nhash = \"{}\"\nscopes = [{scopes}]\n{}",
        hash_token(&secret),
        expires.unwrap_or_default()
    );
    NewToken { secret, entry }
}

fn parse_token_name(text: &str) -> std::result::Result<String, String> {
    check_name(text).map(|()| text.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_entry_is_a_valid_auth_file() {
        let entry = generate("ci", &[Scope::Read, Scope::Write], Some(1_800_086_400_000)).entry;
        let start = "[tokens.ci]\nhash = \"sha256:";
        let end = "scopes = [\"read\", \"write\"]\nexpires = 2027-01-16T08:00:00Z\n";
        assert!(entry.starts_with(start) && entry.ends_with(end), "{entry}");
        crate::auth::AccessRules::parse(&entry).unwrap();
    }
}
