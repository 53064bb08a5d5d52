//! Declares all commands in one enum, and selects one by the first argument. The default is to run a member, whose
//! flags follow Go's rules instead of clap's.
//!
//! nsqlookupd ignores arguments that are not flags, and starts. Here an unknown first argument is rejected: a user who
//! types `raftlookupd stats` does not want a new server that listens on every interface. When the program is invoked as
//! `nsqlookupd`, for example from that program's service file, it ignores such arguments too.
//!
//! `commands` has the commands. The other modules lie below them:
//!
//! - `client` sends requests to members and nsqlookupds.
//! - `fleet` visits all nsqds, compares them with the registry, and changes them.
//! - `inventory` reads all that a registry lists.
//! - `declaration`, `backup_file` and `data_path` handle the files that several commands use.
//! - `secrets` generates certificates and tokens.
//! - `names` validates names, and `output` prints.

mod backup_file;
mod client;
mod commands;
mod data_path;
mod declaration;
mod fleet;
mod inventory;
mod names;
mod output;
mod secrets;

use std::ffi::{OsStr, OsString};
use std::path::Path;
use std::process::ExitCode;

use clap::error::{ContextKind, ErrorKind};
use clap::{Args, CommandFactory, Parser, Subcommand};
use futures_util::future::LocalBoxFuture;

use crate::cli::client::ClientArgs;
use crate::cli::client::credentials::NsqdTlsArgs;
use crate::config;
use crate::error::{CliError, Error, Result};
use crate::text::suggestion::closest_match;
use commands::{
    apply, backup, check_config, cluster, dev, doctor, generate, health, init, migrate, nsqds,
    queues, recover, registry, token,
};
pub use output::print_text;

/// All commands, apart from `help` and `version`. Each is described where its flags are declared.
#[derive(Debug, Parser)]
#[command(
    name = "raftlookupd",
    bin_name = "raftlookupd",
    no_binary_name = true,
    disable_help_subcommand = true
)]
enum Command {
    Status(cluster::StatusCommand),
    #[command(flatten)]
    Registry(registry::RegistryCommand),
    Apply(apply::ApplyCommand),
    Queues(queues::QueuesCommand),
    Nsqds(nsqds::NsqdsCommand),
    Cluster(cluster::ClusterCommand),
    Health(health::HealthCommand),
    Doctor(doctor::DoctorCommand),
    CheckConfig(check_config::CheckConfigCommand),
    Dev(dev::DevCommand),
    Init(init::InitCommand),
    #[command(flatten)]
    Migrate(migrate::MigrateCommand),
    Backup(backup::BackupCommand),
    Restore(backup::RestoreCommand),
    Recover(recover::RecoverCommand),
    Token(token::TokenCommand),
    #[command(flatten)]
    Generate(generate::GenerateCommand),
}

/// A command with its flags.
#[derive(Debug)]
pub struct ParsedCommand(Box<Command>);

impl ParsedCommand {
    /// Runs the command.
    ///
    /// # Errors
    /// The error that stopped the command; its kind determines the program's exit status.
    pub fn run(self) -> LocalBoxFuture<'static, std::result::Result<ExitCode, CliError>> {
        // Boxed for the same reason as in `server::run`.
        Box::pin(self.dispatch())
    }

    async fn dispatch(self) -> std::result::Result<ExitCode, CliError> {
        match *self.0 {
            Command::Status(command) => cluster::run_status(command).await?,
            Command::Registry(command) => registry::run(command).await?,
            Command::Apply(command) => apply::run(command).await?,
            Command::Queues(command) => queues::run(command).await?,
            Command::Nsqds(command) => nsqds::run(command).await?,
            Command::Cluster(command) => cluster::run(command).await?,
            Command::Health(command) => health::run(command, parse_member_flags).await?,
            Command::Doctor(command) => doctor::run(command).await?,
            Command::CheckConfig(command) => check_config::run(command).await?,
            Command::Dev(command) => dev::run(command).await?,
            Command::Init(command) => init::run(&command)?,
            Command::Migrate(command) => return migrate::run(command).await,
            Command::Backup(command) => backup::run(command).await?,
            Command::Restore(command) => backup::run_restore(command).await?,
            Command::Recover(command) => recover::run(command).await?,
            Command::Token(command) => token::run(&command)?,
            Command::Generate(command) => generate::run(&command, full_command())?,
        }
        Ok(ExitCode::SUCCESS)
    }
}

/// The action that a command line selects.
#[derive(Debug)]
pub enum CliAction {
    /// Run a member with these arguments.
    RunMember(Vec<OsString>),
    /// Run this command.
    RunCommand(ParsedCommand),
    /// Print this text: help, or the version.
    Print(String),
}

/// Parses the command line of a program that was invoked by this name.
///
/// # Errors
/// The same as [`select_action`], except that a program named `nsqlookupd` ignores unknown commands.
pub fn parse_args(program: &OsStr, args: impl IntoIterator<Item = OsString>) -> Result<CliAction> {
    let args: Vec<OsString> = args.into_iter().collect();
    let is_nsqlookupd = Path::new(program).file_name() == Some(OsStr::new("nsqlookupd"));
    match select_action(args.clone()) {
        Err(Error::UnknownCommand(_)) if is_nsqlookupd => Ok(CliAction::RunMember(args)),
        action => action,
    }
}

/// Selects the command by the first argument after the program's name.
///
/// # Errors
/// [`Error::UnknownCommand`] if it is neither a command nor a flag. [`Error::Usage`] if the flags of a command are
/// invalid: one line that names the flag, its value, and the expected form.
pub fn select_action(args: impl IntoIterator<Item = OsString>) -> Result<CliAction> {
    let args = move_command_first(args.into_iter().collect())?;
    let Some(first) = args.first().map(|arg| arg.to_string_lossy()) else {
        return Ok(CliAction::RunMember(args));
    };
    match &*first {
        "help" => help_action(args.get(1)),
        "version" => Ok(CliAction::Print(crate::version::full_text())),
        "check-config" if config::requests_help(&args[1..]) => help_action(args.first()),
        "check-config" => {
            let member_args = args[1..].to_vec();
            let command = Command::CheckConfig(check_config::CheckConfigCommand { member_args });
            Ok(CliAction::RunCommand(ParsedCommand(Box::new(command))))
        }
        "topics" => parse_command(registry::rewrite_output_declared(args)),
        "import" | "diff" => {
            parse_command(args.into_iter().map(migrate::normalize_dashes).collect())
        }
        name if Command::has_subcommand(name) => parse_command(args),
        flag if flag.starts_with('-') => {
            reject_command_after_flags(&args)?;
            Ok(CliAction::RunMember(args))
        }
        arg => Err(unknown_command(arg)),
    }
}

/// Parses arguments that start with the name of a command.
fn parse_command(args: Vec<OsString>) -> Result<CliAction> {
    let error = match Command::try_parse_from(&args) {
        Ok(command) => {
            // Some flags depend on each other's values.
            match &command {
                Command::Migrate(command) => command.validate()?,
                Command::Restore(command) => command.validate()?,
                Command::Recover(command) => command.validate()?,
                _ => {}
            }
            return Ok(CliAction::RunCommand(ParsedCommand(Box::new(command))));
        }
        Err(error) => error,
    };
    match error.kind() {
        ErrorKind::DisplayHelp => Ok(CliAction::Print(error.to_string())),
        ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
            Err(subcommand_error("a subcommand is missing", &args))
        }
        ErrorKind::InvalidSubcommand => Err(subcommand_error(&one_line_message(&error), &args)),
        _ => {
            let hint = dev_flag_hint(&error, &args).unwrap_or_default();
            Err(Error::Usage(one_line_message(&error) + &hint))
        }
    }
}

/// Reports a problem, together with the subcommands of the command that the arguments name.
fn subcommand_error(problem: &str, args: &[OsString]) -> Error {
    let tree = Command::command();
    let command = args.first().and_then(|name| tree.find_subcommand(name));
    let names: Vec<&str> = command.into_iter().flat_map(subcommand_names).collect();
    let hint = match command.map(clap::Command::get_name) {
        Some("topic") => "; to list the topics, run raftlookupd topics",
        Some("channel") => "; to list the channels, run raftlookupd channels TOPIC",
        _ => "",
    };
    Error::Usage(format!("{problem}; use one of {}{hint}", names.join(", ")))
}

/// Says where a member's flag belongs, if `dev` has rejected one.
fn dev_flag_hint(error: &clap::Error, args: &[OsString]) -> Option<String> {
    let rejected = error.get(ContextKind::InvalidArg)?.to_string();
    let name = rejected.strip_prefix("--")?;
    let is_member_flag = config::clap_command()
        .get_arguments()
        .any(|flag| flag.get_long() == Some(name));
    (args.first()? == "dev" && error.kind() == ErrorKind::UnknownArgument && is_member_flag).then(
        || format!("; the flags of members follow --, as in raftlookupd dev -- {rejected}=VALUE"),
    )
}

/// Condenses clap's error to one line. Its first line describes the error, and the following lines list missing flags
/// or valid values. The rest is advice and usage.
fn one_line_message(error: &clap::Error) -> String {
    let text = error.to_string();
    let mut lines = text.lines().map(str::trim);
    let line = lines.next().unwrap_or_default();
    let line = line.strip_prefix("error: ").unwrap_or(line);
    let details = match error.kind() {
        // A key begins with dashes, so clap takes it for a flag, and quotes it.
        ErrorKind::UnknownArgument if line.contains("-----BEGIN") => {
            return "an argument is the content of a PEM file: give the file's path".into();
        }
        ErrorKind::MissingRequiredArgument | ErrorKind::InvalidValue => {
            lines.take_while(|line| !line.is_empty())
        }
        _ => return line.to_string(),
    };
    let details = details.collect::<Vec<_>>().join(", ");
    format!("{line} {details}").trim_end().to_string()
}

/// The flags of the member that a command line starts; `None` if it starts none.
fn parse_member_flags(program: &OsStr, args: Vec<OsString>) -> Option<Vec<OsString>> {
    match parse_args(program, args) {
        Ok(CliAction::RunMember(flags)) => Some(flags),
        _ => None,
    }
}

/// A member ignores the arguments after its flags. If the first of them is a command, the user did not mean to start a
/// member, unless `--` precedes it.
fn reject_command_after_flags(args: &[OsString]) -> Result<()> {
    match config::first_ignored_arg(args) {
        Some(arg) if Command::has_subcommand(&arg) => Err(Error::UnknownCommand(format!(
            "{arg:?} after the flags of a member: the command must come first, as in raftlookupd {arg} --help"
        ))),
        _ => Ok(()),
    }
}

fn subcommand_names(command: &clap::Command) -> impl Iterator<Item = &str> {
    command.get_subcommands().map(clap::Command::get_name)
}

/// The flags of a member and all commands in one declaration, for completions and man pages.
fn full_command() -> clap::Command {
    let mut tree = Command::command().mut_subcommand("check-config", |command| {
        command.args(config::clap_command().get_arguments())
    });
    // Gives each command its --help, which the member's declaration would switch off.
    tree.build();
    config::clap_command()
        .about("A replicated, persistent drop-in replacement for nsqlookupd")
        .version(crate::version::RAFTLOOKUPD_VERSION)
        .subcommands(tree.get_subcommands().cloned())
}

/// The flags with which commands reach members and nsqds. Users who know etcdctl write them before the command.
fn connection_flags() -> Vec<String> {
    let command =
        NsqdTlsArgs::augment_args(ClientArgs::augment_args(clap::Command::new("connection")));
    let names = command.get_arguments().filter_map(clap::Arg::get_long);
    names.map(|name| format!("--{name}")).collect()
}

/// Moves the flags that precede a command to the end of the arguments.
fn move_command_first(mut args: Vec<OsString>) -> Result<Vec<OsString>> {
    let flags = connection_flags();
    let mut flag_args = 0;
    while let Some(arg) = args.get(flag_args).map(|arg| arg.to_string_lossy()) {
        let name = arg.split('=').next().unwrap_or_default();
        if !flags.iter().any(|flag| flag == name) {
            break;
        }
        flag_args += if arg.contains('=') { 1 } else { 2 };
    }
    let Some(first) = args.first().filter(|_| flag_args > 0) else {
        return Ok(args);
    };
    let next = args.get(flag_args).map(|arg| arg.to_string_lossy());
    if next.is_none_or(|arg| arg.starts_with('-')) {
        let flag = first.to_string_lossy();
        return Err(Error::Usage(format!(
            "{flag} belongs to a command, such as raftlookupd status {flag}"
        )));
    }
    args.rotate_left(flag_args);
    Ok(args)
}

/// `help`, or `help COMMAND`.
fn help_action(command: Option<&OsString>) -> Result<CliAction> {
    let arg = command.map_or("help".into(), |arg| arg.to_string_lossy());
    match &*arg {
        name if Command::has_subcommand(name) => parse_command(vec![name.into(), "--help".into()]),
        arg if ["help", "version"].contains(&arg) || arg.starts_with('-') => {
            Ok(CliAction::Print(config::usage()))
        }
        other => Err(unknown_command(other)),
    }
}

fn unknown_command(arg: &str) -> Error {
    let tree = Command::command();
    let commands: Vec<&str> = subcommand_names(&tree).chain(["help", "version"]).collect();
    let hint = match closest_match(arg, commands.iter().copied()) {
        Some(command) => format!("did you mean {command:?}?"),
        None => format!("the commands are {}", commands.join(", ")),
    };
    // Quoted, because the argument may contain anything and the message must stay on one line.
    Error::UnknownCommand(format!("unknown command {arg:?}: {hint}"))
}

/// Parses a command line that must not ask for help.
#[cfg(test)]
fn parse_line(line: &str) -> Result<Command> {
    match select_action(line.split_whitespace().map(OsString::from))? {
        CliAction::RunCommand(command) => Ok(*command.0),
        other => panic!("{other:?}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_action(line: &str) -> Result<CliAction> {
        select_action(line.split(' ').map(OsString::from))
    }

    fn runs_member(action: Result<CliAction>, line: &str) -> bool {
        let flags: Vec<&str> = line.split_whitespace().collect();
        matches!(action, Ok(CliAction::RunMember(args)) if args == flags)
    }

    #[test]
    fn the_clap_declaration_is_valid() {
        full_command().debug_assert();
    }

    #[test]
    fn help_and_version_are_printed() {
        for (line, text) in [
            ("help", "Usage of raftlookupd:"),
            ("help version", "Usage of raftlookupd:"),
            ("help --name=a", "Usage of raftlookupd:"),
            ("help cluster", "Usage: raftlookupd cluster"),
            ("recover --help", "Usage: raftlookupd recover"),
            ("topic create -h", "--endpoints"),
            ("help check-config", "Usage: raftlookupd check-config"),
            ("check-config -name a -h", "Usage: raftlookupd check-config"),
            ("help diff", "Exit status:"),
            ("import -help", "--from <URL,...>"),
            ("version", crate::version::RAFTLOOKUPD_VERSION),
        ] {
            let action = parse_action(line).unwrap();
            let is_printed = matches!(&action, CliAction::Print(printed) if printed.contains(text));
            assert!(is_printed, "{line}: {action:?}");
        }
    }

    #[test]
    fn the_flags_for_connecting_come_last_in_every_help_under_their_own_heading() {
        let mut connecting = connection_flags();
        connecting.retain(|flag| flag != "--output");
        connecting.extend(["--endpoint", "--from-token-file"].map(String::from));
        let mut tree = Command::command();
        tree.build();
        let mut commands = vec![tree];
        while let Some(mut command) = commands.pop() {
            commands.extend(command.get_subcommands().cloned());
            let help = command.render_help().to_string();
            let (_, last) = help
                .split_once("\nConnection options:\n")
                .unwrap_or_default();
            for flag in command.get_arguments().filter_map(clap::Arg::get_long) {
                let is_last = last.contains(&format!("   --{flag} "));
                assert_eq!(
                    is_last,
                    connecting.contains(&format!("--{flag}")),
                    "{flag} in\n{help}"
                );
            }
        }
    }

    #[test]
    fn flags_without_a_command_start_a_member() {
        for line in [
            "--name=a stray",
            "- stray",
            "--name=a -- dev",
            "-- status --bogus",
        ] {
            assert!(runs_member(parse_action(line), line), "{line}");
        }
        assert!(runs_member(select_action([]), ""));
    }

    #[test]
    fn the_flags_of_a_command_may_come_first_or_last() {
        use output::OutputFormat::{Json, Table};
        let client_flags = |line: &str| {
            let args = match parse_line(line).unwrap() {
                Command::Registry(command) => command.client_args,
                Command::Cluster(command) => command.client_args,
                other => panic!("{other:?}"),
            };
            let endpoints = args.endpoints.iter().map(ToString::to_string);
            (endpoints.collect::<Vec<_>>().join(" "), args.output)
        };
        for line in [
            "--endpoints=a:1,b:2 --output json topic create a",
            "topic --endpoints=a:1,b:2 create --output=json a",
            "topic create a --endpoints a:1,b:2 --output json",
            "cluster --endpoints a:1,b:2 --output=json members",
            "cluster members --endpoints a:1,b:2 --output json",
        ] {
            assert_eq!(client_flags(line), ("http://a:1 http://b:2".into(), Json));
        }
        let defaults = ("http://127.0.0.1:4161".into(), Table);
        assert_eq!(client_flags("cluster status"), defaults);
    }

    #[test]
    fn equivalent_spellings_are_accepted() {
        let parsed = |line: &str| format!("{:?}", parse_line(line).unwrap());
        for (line, other) in [
            ("cluster list", "cluster members"),
            ("diff -from a:1", "diff --from=a:1"),
            ("import --from=a:1 --from=b:2", "import --from=a:1,b:2"),
        ] {
            assert_eq!(parsed(line), parsed(other));
        }
    }

    #[test]
    fn invalid_command_lines_are_usage_errors() {
        for line in [
            "backup",
            "backup inspect",
            "backup verify a b",
            "backup a b",
            "backup a --output json",
            "restore a.backup",
            "recover",
            "recover --data-path=a --data-path=b --force-new-cluster",
            "recover --data-path=a --set-aside --force-new-cluster",
            "dev --nodes=0",
            "dev --nodes=10",
            "dev --base-port=0",
            "dev stray",
            "dev --x",
            "token",
            "token ci",
            "token a.b --scope=read",
            "token ci --scope=all",
            "token anonymous --scope=read",
        ] {
            assert_eq!(parse_line(line).unwrap_err().exit_code(), 2, "{line}");
        }
        for line in [
            "restore a.backup --data-path=/d",
            "restore a.backup --data-path=/d --initial-cluster=a=h1:1,b=h2:2 --name b",
            "recover --data-path=a --data-path=b --output json",
            "recover --data-path=a --force-new-cluster",
        ] {
            parse_line(line).expect(line);
        }
    }

    #[test]
    fn usage_errors_are_explained_on_one_line() {
        let cases = "\
            $ cluster join
            unrecognized subcommand 'join'; use one of status, members, add, remove, replace, move, transfer-leader
            $ topic list
            unrecognized subcommand 'list'; use one of create, delete, pin, unpin; to list the topics, run raftlookupd topics
            $ channel
            a subcommand is missing; use one of create, delete, pin, unpin; to list the channels, run raftlookupd channels TOPIC
            $ dev --repair-channels=on
            unexpected argument '--repair-channels' found; the flags of members follow --, as in raftlookupd dev -- --repair-channels=VALUE
            $ dev --bogus
            unexpected argument '--bogus' found
            $ status --repair-channels=on
            unexpected argument '--repair-channels' found
            $ cluster add d
            the following required arguments were not provided: <ADDRESS>
            $ cluster add d host
            invalid value 'host' for '<ADDRESS>': an address must be host:port, an IPv6 host in brackets
            $ cluster members --output yaml
            invalid value 'yaml' for '--output <OUTPUT>' [possible values: table, json]
            $ restore a.backup --data-path=/d --initial-cluster=a=h1:1,b=h2:2 --name c
            invalid value \"c\" for '--name': must be a name that --initial-cluster lists: a, b
            $ import
            the following required arguments were not provided: --from <URL,...>
            $ import --from=ftp://a:1
            invalid value 'ftp://a:1' for '--from <URL,...>': must be http://host:port
            $ diff --from=a:1,,b:2
            invalid value '' for '--from <URL,...>': must be http://host:port
            $ diff --from=a:1 --to=here
            invalid value 'here' for '--to <URL,...>': must be http://host:port
            $ diff --from=a:1 -dry-run
            unexpected argument '--dry-run' found
            $ import --from=a:1 b:1
            unexpected argument 'b:1' found
            $ import --from
            a value is required for '--from <URL,...>' but none was supplied
            $ import --from=a:1,b:1 --to=c:1,http://B:1
            --from and --to both name http://b:1";
        for case in cases.split("$ ").skip(1) {
            let (line, expected) = case.split_once('\n').unwrap();
            let error = parse_line(line).unwrap_err();
            assert_eq!(error.to_string(), expected.trim(), "{line}");
            assert_eq!(error.exit_code(), 2, "{line}");
        }
    }

    #[test]
    fn unknown_commands_are_ignored_when_invoked_as_nsqlookupd() {
        let action = |program: &str, line: &str| {
            parse_args(program.as_ref(), line.split(' ').map(OsString::from))
        };
        for program in ["nsqlookupd", "/usr/bin/nsqlookupd"] {
            assert!(runs_member(action(program, "run --bogus"), "run --bogus"));
            let version = action(program, "version");
            assert!(matches!(version, Ok(CliAction::Print(_))));
        }
        assert!(action("nsqlookupd/raftlookupd", "run").is_err());
    }

    #[test]
    fn a_command_after_member_flags_is_rejected() {
        for (line, command) in [
            ("--data-path=/x status", "status"),
            ("--data-path /x topic --bogus", "topic"),
        ] {
            let error = parse_action(line).unwrap_err();
            let first = format!("the command must come first, as in raftlookupd {command} --help");
            assert!(error.to_string().ends_with(&first), "{line}: {error}");
            assert_eq!(error.exit_code(), 2);
            let args = line.split(' ').map(OsString::from);
            assert!(parse_args("nsqlookupd".as_ref(), args).is_ok(), "{line}");
        }
        for line in ["--name status", "--name=a start", "--version status"] {
            assert!(parse_action(line).is_ok(), "{line}");
        }
    }

    #[test]
    fn command_flags_without_a_command_are_rejected() {
        for line in [
            "--endpoints=a:1",
            "--endpoints a:1",
            "--endpoints",
            "--output=json --name=a",
        ] {
            let error = parse_action(line).unwrap_err().to_string();
            assert!(error.contains("belongs to a command"), "{line}: {error}");
        }
    }

    #[test]
    fn unknown_commands_are_rejected_with_a_hint() {
        let all = "the commands are status, lookup, watch, topics, channels, nodes, explain, events, \
                   tombstone, idle, topic, channel, apply, queues, nsqds, cluster, health, doctor, check-config, dev, init, import, diff, backup, restore, \
                   recover, token, completion, man, help, version";
        for (line, arg, hint) in [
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
            let error = parse_action(line).unwrap_err();
            let expected = format!("unknown command \"{arg}\": {hint}");
            assert_eq!(error.to_string(), expected);
            assert_eq!(error.exit_code(), 2);
        }
    }
}
