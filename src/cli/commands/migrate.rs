//! Runs `raftlookupd import` and `raftlookupd diff`, which help to migrate from nsqlookupd to a
//! cluster.
//!
//! Both commands `fetch` an inventory of the sources and of the cluster. `diff` prints how the inventories differ;
//! `import` creates in the cluster what only the sources have. Everything uses the public HTTP interface, so each side
//! can be an nsqlookupd or a member. The source of an import can also be a backup.
//!
//! # Invariants
//! - Nothing is ever deleted, on either side, and nothing is written to a source.
//! - Only what is missing is imported, so an import can be repeated at any time.
//! - Everything is read before anything is written.
//! - Names from the network are validated before they are used or printed.

mod diff;
mod fetch;
mod import;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Subcommand;

use crate::cli::client::address::Address;
use crate::cli::client::credentials::{CONNECTION_HEADING, TlsArgs};
use crate::cli::client::endpoints_from_environment;
use crate::cli::fleet::OnNsqdsArgs;
use crate::cli::names::parse_topic_or_channel;
use crate::config::ENDPOINTS_VAR;
use crate::error::{CliError, Error, FailureKind};

/// A command of a migration, with its flags.
#[derive(Debug, Subcommand)]
pub(crate) enum MigrateCommand {
    /// Copies topics and channels from running nsqlookupds, or from a backup, to a cluster
    ///
    /// The import only creates what is missing and never deletes anything, so you can safely run it again. Names that
    /// end in #ephemeral are skipped, because they are removed with their last nsqd. A tombstone is copied only if its
    /// nsqd has registered the topic in the cluster; otherwise it would have no effect.
    ///
    /// To undo a deletion, use --from-backup. It copies only topics and channels, including those that were deleted on
    /// purpose, so check the list with --dry-run, and narrow it with --topic.
    #[command(
        override_usage = "raftlookupd import [OPTIONS] <--from <URL,...>|--from-backup <FILE>>",
        verbatim_doc_comment,
        after_help = "\
Standard output: a line for each item once it is created, such as
  + topic orders
  + channel orders/billing
  + tombstone orders nsqd1:4150
and a summary. Exit status: 0 everything is imported, 1 the import failed (what was created stays; run
it again), 2 the flags are invalid."
    )]
    Import(ImportArgs),
    /// Compares the combined registries of running nsqlookupds with a cluster
    ///
    /// Compares topics, channels, the producers of each topic, and tombstones. For #ephemeral topics, only the
    /// producers are compared, because nsqlookupd can keep such names after their last nsqd is gone and a cluster does
    /// not.
    #[command(
        verbatim_doc_comment,
        after_help = "\
Standard output: a line for each difference, sorted by topic, such as
  only at http://old:4161: channel orders/billing
  only here: producer orders nsqd1:4150
where \"here\" is the cluster. Exit status: 0 nothing differs, 1 something differs, 2 the comparison
failed, or the flags are invalid."
    )]
    Diff(RegistryArgs),
}

/// The flags of `raftlookupd import`.
#[derive(Debug, clap::Args)]
pub(crate) struct ImportArgs {
    #[command(flatten)]
    registries: RegistryArgs,
    /// Read this backup instead of --from, or - for standard input
    #[arg(long, value_name = "FILE", conflicts_with_all = ["from", "from_token_file", "stale"])]
    from_backup: Option<PathBuf>,
    /// Import only this topic and its channels; may be repeated [default: all topics]
    #[arg(long = "topic", value_name = "NAME", value_parser = parse_topic_or_channel)]
    topics: Vec<String>,
    /// Print what would be created, without changing anything
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    nsqd_args: OnNsqdsArgs,
}

/// The registries to read.
#[derive(Debug, clap::Args)]
pub(crate) struct RegistryArgs {
    /// HTTP addresses of all running nsqlookupds, such as http://old1:4161,http://old2:4161
    #[arg(long, value_name = "URL,...", required = true, value_delimiter = ',',
        value_parser = parse_source)]
    from: Vec<Address>,
    /// Members of the cluster, tried in order [default: RAFTLOOKUPD_ENDPOINTS, or http://127.0.0.1:4161 if that is a
    /// member]
    #[arg(long, visible_alias = "endpoints", value_name = "URL,...", value_delimiter = ',', value_parser = Address::parse)]
    to: Option<Vec<Address>>,
    /// File containing an access token, if the cluster requires one [default: the token in RAFTLOOKUPD_TOKEN, or
    /// RAFTLOOKUPD_TOKEN_FILE]
    #[arg(long, value_name = "FILE", help_heading = CONNECTION_HEADING, display_order = 1)]
    token_file: Option<PathBuf>,
    /// File containing an access token for raftlookupds in --from
    #[arg(long, value_name = "FILE", help_heading = CONNECTION_HEADING, display_order = 1)]
    from_token_file: Option<PathBuf>,
    /// Read a raftlookupd in --from even if it has no quorum; its responses may be out of date
    #[arg(long)]
    stale: bool,
    #[command(flatten)]
    tls_args: TlsArgs,
}

/// Parses an address in `--from`, which is easily mistaken for the flag that takes a backup.
fn parse_source(text: &str) -> Result<Address, String> {
    Address::parse(text).map_err(|reason| {
        let path = Path::new(text);
        if path.is_file() || path.extension().is_some_and(|it| it == "backup") {
            "must be an HTTP address; to read a backup, use raftlookupd import --from-backup=FILE"
                .into()
        } else {
            reason
        }
    })
}

impl MigrateCommand {
    /// Checks that no registry is on both sides.
    pub(crate) fn validate(&self) -> Result<(), Error> {
        let (MigrateCommand::Import(ImportArgs { registries, .. })
        | MigrateCommand::Diff(registries)) = self;
        let (source, to) = match &registries.to {
            Some(to) => ("--to", to.clone()),
            None => {
                let to = endpoints_from_environment().map_err(|error| Error::Usage(error.reason));
                (ENDPOINTS_VAR, to?.unwrap_or_default())
            }
        };
        match registries.from.iter().find(|from| to.contains(from)) {
            Some(from) => Err(Error::Usage(format!(
                "--from and {source} both name {from}"
            ))),
            None => Ok(()),
        }
    }
}

/// Rewrites `-flag` as `--flag`, because nsqlookupd's users may write one dash. No value starts with a dash.
pub(crate) fn normalize_dashes(arg: OsString) -> OsString {
    match arg.to_str() {
        Some(text) if text.len() > 2 && text.starts_with('-') && !text.starts_with("--") => {
            format!("-{text}").into()
        }
        _ => arg,
    }
}

/// Runs `import` or `diff`. Results go to standard output, everything else to standard error.
pub(crate) async fn run(command: MigrateCommand) -> Result<ExitCode, CliError> {
    // Each has one exit status for all failures. For `diff` that is 2, since 1 means that something differs.
    match command {
        MigrateCommand::Import(import) => import::run(import)
            .await
            .map(|()| ExitCode::SUCCESS)
            .map_err(|error| error.with_kind(FailureKind::Other)),
        MigrateCommand::Diff(diff) => diff::run(diff)
            .await
            .map_err(|error| error.with_kind(FailureKind::Usage)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::{Command, parse_line};

    #[test]
    fn a_backup_takes_the_place_of_the_addresses() {
        parse_line("import --from-backup=a.backup --topic=a --topic=b").unwrap();
        for (flags, expected) in [
            ("--from=/backups/a.backup", "import --from-backup=FILE"),
            ("--from-backup=a.backup --from=a:1", "cannot be used with"),
            ("--from-backup=a.backup --topic=a/b", "a name has"),
        ] {
            let error = parse_line(&format!("import {flags}")).unwrap_err();
            assert!(error.to_string().contains(expected), "{error}");
        }
    }

    #[test]
    fn flags_are_parsed() {
        let addresses = |list: [&str; 2]| list.map(|text| Address::parse(text).unwrap());
        let parse = |flags: &str| match parse_line(&format!("import {flags}")) {
            Ok(Command::Migrate(MigrateCommand::Import(import))) => import,
            other => panic!("{other:?}"),
        };
        let import = parse("-from a:1,http://b:2 -dry-run");
        assert_eq!(import.registries.from, addresses(["a:1", "b:2"]));
        assert!(import.dry_run && import.registries.to.is_none());
        let import = parse("--from=http://a:1 --to=c:3,d:4");
        assert_eq!(import.registries.to.unwrap(), addresses(["c:3", "d:4"]));
        assert!(!import.dry_run);
        let diff = parse_line("diff -from=a:1").unwrap();
        assert!(matches!(diff, Command::Migrate(MigrateCommand::Diff(_))));
    }
}
