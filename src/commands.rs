//! Declares all commands in one enum, and selects one by the first argument. The default is to run a member, whose
//! flags follow Go's rules instead of clap's.
//!
//! nsqlookupd ignores arguments that are not flags, and starts. Here an unknown first argument is rejected: a user who
//! types `raftlookupd stats` does not want a new server that listens on every interface. When the program is invoked as
//! `nsqlookupd`, for example from that program's service file, it ignores such arguments too.

mod address;
mod apply;
mod backup;
mod cluster;
mod credentials;
mod dev;
mod doctor;
mod endpoints;
mod generate;
mod health;
mod http_client;
mod migrate;
mod nsqd_client;
mod nsqds;
mod output;
mod recover;
mod registry;
mod retry;
mod token;

use std::ffi::{OsStr, OsString};
use std::path::Path;
use std::process::ExitCode;

use clap::error::ErrorKind;
use clap::{CommandFactory, Parser, Subcommand};

use crate::config;
use crate::error::{Error, Failed, Result};
use crate::nsqd::protocol::is_valid_name;
use crate::suggestion::closest;
pub use output::print_text;

/// All commands, apart from `help` and `version`. Each is described where its flags are declared.
#[derive(Debug, Parser)]
#[command(
    name = "raftlookupd",
    bin_name = "raftlookupd",
    no_binary_name = true,
    disable_help_subcommand = true
)]
enum Tree {
    #[command(flatten)]
    Registry(registry::RegistryCommand),
    Apply(apply::Apply),
    Nsqds(nsqds::NsqdsCommand),
    Cluster(cluster::Cluster),
    Health(health::HealthCheck),
    Doctor(doctor::Doctor),
    Dev(dev::Dev),
    #[command(flatten)]
    Migrate(migrate::Migrate),
    Backup(backup::BackupCommand),
    Restore(backup::Restore),
    Recover(recover::Recover),
    Token(token::Token),
    #[command(flatten)]
    Generate(generate::Generate),
}

/// A command with its flags.
#[derive(Debug)]
pub struct ParsedCommand(Box<Tree>);

impl ParsedCommand {
    /// Runs the command.
    ///
    /// # Errors
    /// The error that stopped the command; its kind determines the program's exit status.
    pub async fn run(self) -> std::result::Result<ExitCode, Failed> {
        match *self.0 {
            Tree::Registry(command) => registry::run(command).await?,
            Tree::Apply(command) => apply::run(command).await?,
            Tree::Nsqds(command) => nsqds::run(command).await?,
            Tree::Cluster(command) => cluster::run(command).await?,
            Tree::Health(command) => health::run(command).await?,
            Tree::Doctor(command) => doctor::run(command).await?,
            Tree::Dev(command) => dev::run(command).await?,
            Tree::Migrate(command) => return migrate::run(command).await,
            Tree::Backup(command) => backup::run(command).await?,
            Tree::Restore(command) => backup::run_restore(command).await?,
            Tree::Recover(command) => recover::run(command).await?,
            Tree::Token(command) => token::run(&command)?,
            Tree::Generate(command) => generate::run(&command)?,
        }
        Ok(ExitCode::SUCCESS)
    }
}

/// The action that a command line selects.
#[derive(Debug)]
pub enum Chosen {
    /// Run a member with these arguments.
    Member(Vec<OsString>),
    /// Run this command.
    Command(ParsedCommand),
    /// Print this text: help, or the version.
    Print(String),
}

/// Parses the command line of a program that was invoked by this name.
///
/// # Errors
/// The same as [`choose`], except that a program named `nsqlookupd` ignores unknown commands.
pub fn choose_as(program: &OsStr, words: impl IntoIterator<Item = OsString>) -> Result<Chosen> {
    let words: Vec<OsString> = words.into_iter().collect();
    let is_nsqlookupd = Path::new(program).file_name() == Some(OsStr::new("nsqlookupd"));
    match choose(words.clone()) {
        Err(Error::UnknownCommand(_)) if is_nsqlookupd => Ok(Chosen::Member(words)),
        chosen => chosen,
    }
}

/// Selects the command by the first argument after the program's name.
///
/// # Errors
/// [`Error::UnknownCommand`] if it is neither a command nor a flag. [`Error::Usage`] if the flags of a command are
/// invalid: one line that names the flag, its value, and the expected form.
pub fn choose(words: impl IntoIterator<Item = OsString>) -> Result<Chosen> {
    let words = command_first(words.into_iter().collect())?;
    let Some(first) = words.first().map(|word| word.to_string_lossy()) else {
        return Ok(Chosen::Member(words));
    };
    match &*first {
        "help" => help(words.get(1)),
        "version" => Ok(Chosen::Print(crate::version::lines())),
        "topics" => parse(registry::declared_as_flag(words)),
        "import" | "diff" => parse(words.into_iter().map(migrate::two_dashes).collect()),
        name if Tree::has_subcommand(name) => parse(words),
        flag if flag.starts_with('-') => {
            refuse_late_command(&words)?;
            Ok(Chosen::Member(words))
        }
        word => Err(unknown(word)),
    }
}

/// Parses arguments that start with the name of a command.
fn parse(words: Vec<OsString>) -> Result<Chosen> {
    let error = match Tree::try_parse_from(&words) {
        Ok(command) => {
            check(&command)?;
            return Ok(Chosen::Command(ParsedCommand(Box::new(command))));
        }
        Err(error) => error,
    };
    match error.kind() {
        ErrorKind::DisplayHelp => Ok(Chosen::Print(error.to_string())),
        ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
            let mut command = &Tree::command();
            for word in &words {
                command = command.find_subcommand(word).unwrap_or(command);
            }
            let verbs = names(command).collect::<Vec<_>>().join(", ");
            Err(Error::Usage(format!(
                "a subcommand is missing; use one of {verbs}"
            )))
        }
        _ => Err(Error::Usage(one_line(&error))),
    }
}

/// Checks the flags that depend on each other's values.
fn check(command: &Tree) -> Result<()> {
    match command {
        Tree::Migrate(command) => command.check(),
        Tree::Restore(command) => command.check(),
        Tree::Recover(command) => command.check(),
        _ => Ok(()),
    }
}

/// Condenses clap's error to one line. Its first line describes the error, and the following lines list missing flags
/// or valid values. The rest is advice and usage.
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

/// Validates the name of a topic or channel.
fn name(text: &str) -> std::result::Result<String, String> {
    if is_valid_name(text.as_bytes()) {
        return Ok(text.into());
    }
    Err("a name has 1 to 64 letters, digits, '.', '_' or '-', and may end in #ephemeral".into())
}

/// A member ignores the arguments after its flags. If the first of them is a command, the user did not mean to start a
/// member, unless `--` precedes it.
fn refuse_late_command(words: &[OsString]) -> Result<()> {
    match config::first_ignored(words) {
        Some(word) if Tree::has_subcommand(&word) => Err(Error::UnknownCommand(format!(
            "{word:?} after the flags of a member: the command must come first, as in raftlookupd {word} --help"
        ))),
        _ => Ok(()),
    }
}

fn names(command: &clap::Command) -> impl Iterator<Item = &str> {
    command.get_subcommands().map(clap::Command::get_name)
}

/// The flags of a member and all commands in one declaration, for completions and man pages.
fn program() -> clap::Command {
    let mut tree = Tree::command();
    // Gives each command its --help, which the member's declaration would switch off.
    tree.build();
    config::declaration()
        .about("A replicated, persistent drop-in replacement for nsqlookupd")
        .version(crate::version::RAFTLOOKUPD)
        .subcommands(tree.get_subcommands().cloned())
}

/// Flags that only commands have, not members. Users who know etcdctl write them before the command.
const LEADING: [&str; 6] = [
    "--endpoints",
    "--token-file",
    "--ca-file",
    "--cert-file",
    "--key-file",
    "--output",
];

/// Moves the flags that precede a command to the end of the arguments.
fn command_first(mut words: Vec<OsString>) -> Result<Vec<OsString>> {
    let mut flags = 0;
    while let Some(word) = words.get(flags).map(|word| word.to_string_lossy()) {
        let name = word.split('=').next().unwrap_or_default();
        if !LEADING.contains(&name) {
            break;
        }
        flags += if word.contains('=') { 1 } else { 2 };
    }
    let Some(first) = words.first().filter(|_| flags > 0) else {
        return Ok(words);
    };
    let follows = words.get(flags).map(|word| word.to_string_lossy());
    if follows.is_none_or(|word| word.starts_with('-')) {
        let flag = first.to_string_lossy();
        return Err(Error::Usage(format!(
            "{flag} belongs to a command, such as raftlookupd status {flag}"
        )));
    }
    words.rotate_left(flags);
    Ok(words)
}

/// `help`, or `help COMMAND`.
fn help(command: Option<&OsString>) -> Result<Chosen> {
    let word = command.map_or("help".into(), |word| word.to_string_lossy());
    match &*word {
        name if Tree::has_subcommand(name) => parse(vec![name.into(), "--help".into()]),
        word if ["help", "version"].contains(&word) || word.starts_with('-') => {
            Ok(Chosen::Print(config::usage()))
        }
        other => Err(unknown(other)),
    }
}

fn unknown(word: &str) -> Error {
    let tree = Tree::command();
    let commands: Vec<&str> = names(&tree).chain(["help", "version"]).collect();
    let hint = match closest(word, commands.iter().copied()) {
        Some(command) => format!("did you mean {command:?}?"),
        None => format!("the commands are {}", commands.join(", ")),
    };
    // Quoted, because the argument may contain anything and the message must stay on one line.
    Error::UnknownCommand(format!("unknown command {word:?}: {hint}"))
}

/// Parses a command line that must not ask for help.
#[cfg(test)]
fn parsed(line: &str) -> Result<Tree> {
    match choose(line.split_whitespace().map(OsString::from))? {
        Chosen::Command(command) => Ok(*command.0),
        other => panic!("{other:?}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn try_choose(line: &str) -> Result<Chosen> {
        choose(line.split(' ').map(OsString::from))
    }

    fn is_member(chosen: Result<Chosen>, line: &str) -> bool {
        let flags: Vec<&str> = line.split_whitespace().collect();
        matches!(chosen, Ok(Chosen::Member(words)) if words == flags)
    }

    #[test]
    fn the_tree_is_consistent() {
        program().debug_assert();
    }

    #[test]
    fn help_and_version() {
        for (line, text) in [
            ("help", "Usage of raftlookupd:"),
            ("help version", "Usage of raftlookupd:"),
            ("help --name=a", "Usage of raftlookupd:"),
            ("help cluster", "Usage: raftlookupd cluster"),
            ("recover --help", "Usage: raftlookupd recover"),
            ("topic create -h", "--endpoints"),
            ("help diff", "Exit status:"),
            ("import -help", "--from <URL,...>"),
            ("version", crate::version::RAFTLOOKUPD),
        ] {
            let chosen = try_choose(line).unwrap();
            let is_printed = matches!(&chosen, Chosen::Print(printed) if printed.contains(text));
            assert!(is_printed, "{line}: {chosen:?}");
        }
    }

    #[test]
    fn flags_without_a_command_are_a_members() {
        for line in [
            "--name=a stray",
            "- stray",
            "--name=a -- dev",
            "-- status --bogus",
        ] {
            assert!(is_member(try_choose(line), line), "{line}");
        }
        assert!(is_member(choose([]), ""));
    }

    #[test]
    fn the_flags_of_a_command_may_come_first_or_last() {
        for line in [
            "--endpoints=a:1 --output json topic create a",
            "topic --endpoints=a:1 create --output=json a",
            "topic create a --endpoints a:1 --output json",
        ] {
            let Ok(Tree::Registry(command)) = parsed(line) else {
                panic!("{line}");
            };
            assert_eq!(command.target.endpoints[0].to_string(), "http://a:1");
            assert_eq!(command.target.output, output::Output::Json, "{line}");
        }
    }

    #[test]
    fn mistakes_take_one_line() {
        for (line, expected) in [
            ("lookup", "required arguments were not provided: <TOPIC>"),
            (
                "topic",
                "a subcommand is missing; use one of create, delete, pin, unpin",
            ),
            (
                "nodes --output=xml",
                "invalid value 'xml' for '--output <OUTPUT>' [possible values: table, json]",
            ),
        ] {
            let said = parsed(line).unwrap_err().to_string();
            assert!(said.ends_with(expected), "{said}");
        }
    }

    #[test]
    fn nsqlookupd_ignores_other_words() {
        let chosen = |program: &str, line: &str| {
            choose_as(program.as_ref(), line.split(' ').map(OsString::from))
        };
        for program in ["nsqlookupd", "/usr/bin/nsqlookupd"] {
            assert!(is_member(chosen(program, "run --bogus"), "run --bogus"));
            assert!(matches!(chosen(program, "version"), Ok(Chosen::Print(_))));
        }
        assert!(chosen("nsqlookupd/raftlookupd", "run").is_err());
    }

    #[test]
    fn a_command_after_the_flags_of_a_member_starts_none() {
        for (line, command) in [
            ("--data-path=/x status", "status"),
            ("--data-path /x topic --bogus", "topic"),
        ] {
            let error = try_choose(line).unwrap_err();
            let first = format!("the command must come first, as in raftlookupd {command} --help");
            assert!(error.to_string().ends_with(&first), "{line}: {error}");
            assert_eq!(error.exit_code(), 2);
            let words = line.split(' ').map(OsString::from);
            assert!(choose_as("nsqlookupd".as_ref(), words).is_ok(), "{line}");
        }
        for line in ["--name status", "--name=a start", "--version status"] {
            assert!(try_choose(line).is_ok(), "{line}");
        }
    }

    #[test]
    fn flags_of_commands_need_one() {
        for line in [
            "--endpoints=a:1",
            "--endpoints a:1",
            "--endpoints",
            "--output=json --name=a",
        ] {
            let error = try_choose(line).unwrap_err().to_string();
            assert!(error.contains("belongs to a command"), "{line}: {error}");
        }
    }

    #[test]
    fn other_words_are_refused() {
        let all = "the commands are status, lookup, watch, topics, channels, nodes, explain, events, \
                   tombstone, idle, topic, channel, apply, nsqds, cluster, health, doctor, dev, import, diff, backup, restore, \
                   recover, token, completion, man, help, version";
        for (line, word, hint) in [
            ("stats", "stats", "did you mean \"status\"?"),
            ("join", "join", all),
            ("member list", "member", all),
            ("dvev --nodes=3", "dvev", "did you mean \"dev\"?"),
            ("DEV", "DEV", "did you mean \"dev\"?"),
            ("import-x", "import-x", "did you mean \"import\"?"),
            ("ver", "ver", "did you mean \"version\"?"),
            ("help dff", "dff", "did you mean \"diff\"?"),
            ("", "", all),
            ("a\nb", "a\\nb", all),
        ] {
            let error = try_choose(line).unwrap_err();
            assert_eq!(
                error.to_string(),
                format!("unknown command \"{word}\": {hint}")
            );
            assert_eq!(error.exit_code(), 2);
        }
    }
}
