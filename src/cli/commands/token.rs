//! Runs `raftlookupd token`: makes a token for `--auth-file`.

use std::time::Duration;

use clap::Args;

use crate::auth::{Scope, check_name};
use crate::cli::output::{PipeState, print_note, write_stdout};
use crate::cli::secrets::token::{NewToken, generate};
use crate::error::CliError;
use crate::text::durations::{parse_duration_with_days, to_millis, unix_millis};

/// Makes a token for HTTP clients
///
/// Prints the token to standard error, and the lines for the members' --auth-file, which have only
/// its hash, to standard output. The token is stored nowhere else.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  raftlookupd token prometheus --scope=read >> /etc/raftlookupd/auth.toml
  raftlookupd token deploy --scope=read,write --expires=8760h")]
pub(crate) struct TokenCommand {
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
pub(crate) fn run(command: &TokenCommand) -> Result<(), CliError> {
    let expiry = command
        .expires
        .map(|after| unix_millis().saturating_add(to_millis(after)));
    let NewToken { secret, entry } = generate(&command.name, &command.scope, expiry);
    // The entry is appended to a file, whose last line may lack its end.
    if write_stdout(|out| write!(out, "\n{entry}"))? == PipeState::Closed {
        // Without its hash in the file, the token is useless.
        return Err(CliError::other(
            "standard output was closed before the lines for --auth-file were written",
        ));
    }
    print_note(&secret);
    Ok(())
}

fn parse_token_name(text: &str) -> std::result::Result<String, String> {
    check_name(text).map(|()| text.into())
}
