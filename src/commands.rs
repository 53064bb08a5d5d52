//! Selects a command by the first word of the command line. The default is to run a member.
//!
//! nsqlookupd ignores words that are not flags, and starts. Here an unknown first word is refused:
//! a user who types `raftlookupd stats` does not want a new server that listens on every
//! interface. Called by nsqlookupd's name, as from its service file, the program also ignores them.
//!
//! - [`apply`] declares the topics and channels of a file.
//! - [`backup`]: `backup` saves a registry, and `restore` creates a new cluster from it.
//! - [`cluster`] shows and changes the members of a cluster.
//! - [`doctor`] finds out why consumers do not reach nsqds.
//! - [`dev`] runs a test cluster on one machine, with one process per member.
//! - [`generate`]: `completion` and `man` generate shell completions and man pages.
//! - [`health`] checks whether one member is ready.
//! - [`migrate`]: `import` and `diff` help to migrate from nsqlookupd.
//! - [`nsqds`] shows which members each nsqd is connected to, and tells nsqds about new ones.
//! - [`recover`] inspects data paths, and creates a new cluster after a lost quorum.
//! - [`token`] makes a token for HTTP clients.
//! - [`registry`] has the commands that show and change what a cluster holds: `status`, `lookup`,
//!   `explain` and others.

mod address;
pub mod apply;
pub mod backup;
mod clap_text;
pub mod cluster;
mod credentials;
pub mod dev;
pub mod doctor;
mod endpoints;
pub mod generate;
pub mod health;
mod http_client;
pub mod migrate;
mod nsqd_client;
pub mod nsqds;
mod output;
pub mod recover;
pub mod registry;
pub mod token;

use std::ffi::{OsStr, OsString};
use std::path::Path;
use std::pin::Pin;

use clap::CommandFactory;

use crate::config;
use crate::error::{Error, Result};
use crate::suggestion::closest;
pub use clap_text::Request;
use clap_text::parse;
pub use migrate::Ended;

/// A command at work.
pub type Work = Pin<Box<dyn Future<Output = Result<Ended>>>>;

/// Commands that are read and run by the same code.
struct Group {
    names: &'static [&'static str],
    /// Declares the arguments, those of each command if there are several.
    declare: fn() -> clap::Command,
    /// Reads the words after the name, or from the name on if there are several.
    read: fn(Vec<OsString>) -> Result<Request<Work>>,
}

/// All commands, apart from `help` and `version`.
static GROUPS: [Group; 13] = [
    Group {
        names: &[
            "status",
            "lookup",
            "watch",
            "topics",
            "channels",
            "nodes",
            "explain",
            "events",
            "idle",
            "tombstone",
            "topic",
            "channel",
        ],
        declare: registry::RegistryCommand::command,
        read: |words| Ok(registry::read(words)?.map(|registry| work(registry::run(registry)))),
    },
    Group {
        names: &["apply"],
        declare: apply::Apply::command,
        read: |words| Ok(parse(words)?.map(|apply| work(apply::run(apply)))),
    },
    Group {
        names: &["nsqds"],
        declare: nsqds::NsqdsCommand::command,
        read: |words| Ok(parse(words)?.map(|nsqds| work(nsqds::run(nsqds)))),
    },
    Group {
        names: &["cluster"],
        declare: cluster::Cluster::command,
        read: |words| Ok(parse(words)?.map(|cluster| work(cluster::run(cluster)))),
    },
    Group {
        names: &["health"],
        declare: health::HealthCheck::command,
        read: |words| Ok(parse(words)?.map(|health| work(health::run(health)))),
    },
    Group {
        names: &["doctor"],
        declare: doctor::Doctor::command,
        read: |words| Ok(parse(words)?.map(|doctor| work(doctor::run(doctor)))),
    },
    Group {
        names: &["dev"],
        declare: dev::Args::command,
        read: |words| Ok(dev::read(words)?.map(|plan| work(dev::run(plan)))),
    },
    Group {
        names: &["import", "diff"],
        declare: migrate::Migrate::command,
        read: |words| {
            Ok(migrate::read(words)?.map(|command| Box::pin(migrate::run(command)) as Work))
        },
    },
    Group {
        names: &["backup"],
        declare: backup::BackupCommand::command,
        read: |words| Ok(parse(words)?.map(|backup| work(backup::run(backup)))),
    },
    Group {
        names: &["restore"],
        declare: backup::Restore::command,
        read: |words| {
            Ok(backup::read_restore(words)?.map(|restore| work(backup::run_restore(restore))))
        },
    },
    Group {
        names: &["recover"],
        declare: recover::Recover::command,
        read: |words| Ok(recover::read(words)?.map(|recover| work(recover::run(recover)))),
    },
    Group {
        names: &["token"],
        declare: token::Token::command,
        read: |words| Ok(parse(words)?.map(|token| work(async move { token::run(&token) }))),
    },
    Group {
        names: &["completion", "man"],
        declare: generate::Generate::command,
        read: |words| Ok(parse(words)?.map(|what| work(async move { generate::run(&what) }))),
    },
];

fn work<E: Into<Error>>(run: impl Future<Output = std::result::Result<(), E>> + 'static) -> Work {
    Box::pin(async { run.await.map(|()| Ended::Well).map_err(Into::into) })
}

/// The selected command, with the words that it reads itself.
#[derive(Debug, PartialEq, Eq)]
pub enum Chosen {
    /// Run a member; these are its flags.
    Member(Vec<OsString>),
    /// A command, and the words after its name.
    Command(&'static str, Vec<OsString>),
    /// Print the usage text.
    Help,
    /// Print the version.
    Version,
}

/// Reads the words after the name of a command.
///
/// # Errors
/// [`Error::Usage`], one line that names the flag, its value, and the expected form.
pub fn read(name: &str, mut words: Vec<OsString>) -> Result<Request<Work>> {
    let group = GROUPS.iter().find(|group| group.names.contains(&name));
    let group = group.ok_or_else(|| unknown(name))?;
    if group.names.len() > 1 {
        words.insert(0, name.into());
    }
    (group.read)(words)
}

/// Selects the command for a program that was called by this name.
///
/// # Errors
/// As [`choose`], unless the program is called `nsqlookupd`.
pub fn choose_as(program: &OsStr, words: impl IntoIterator<Item = OsString>) -> Result<Chosen> {
    let words: Vec<OsString> = words.into_iter().collect();
    let is_nsqlookupd = Path::new(program).file_name() == Some(OsStr::new("nsqlookupd"));
    match choose(words.clone()) {
        Err(Error::UnknownCommand(_)) if is_nsqlookupd => Ok(Chosen::Member(words)),
        chosen => chosen,
    }
}

/// Selects the command by the first word after the program's name.
///
/// # Errors
/// [`Error::UnknownCommand`] if it is neither a command nor a flag.
pub fn choose(words: impl IntoIterator<Item = OsString>) -> Result<Chosen> {
    let mut words = command_first(words.into_iter().collect())?;
    let Some(first) = words
        .first()
        .map(|word| word.to_string_lossy().into_owned())
    else {
        return Ok(Chosen::Member(words));
    };
    match (&*first, named(&first)) {
        (_, Some(name)) => Ok(Chosen::Command(name, words.split_off(1))),
        ("help", _) => help(words.get(1)),
        ("version", _) => Ok(Chosen::Version),
        (flag, _) if flag.starts_with('-') => {
            refuse_late_command(&words)?;
            Ok(Chosen::Member(words))
        }
        (word, _) => Err(unknown(word)),
    }
}

/// A member ignores the words after its flags. If the first of them is a command, starting a member is not what was
/// meant.
fn refuse_late_command(words: &[OsString]) -> Result<()> {
    match config::first_ignored(words) {
        Some(word) if named(&word).is_some() => Err(Error::UnknownCommand(format!(
            "{word:?} after the flags of a member: a command comes first, as in raftlookupd {word} --help"
        ))),
        _ => Ok(()),
    }
}

fn names() -> impl Iterator<Item = &'static str> {
    GROUPS.iter().flat_map(|group| group.names).copied()
}

/// The whole command line in one declaration, for completions and man pages.
fn program() -> clap::Command {
    let commands = GROUPS.iter().flat_map(|group| {
        let mut declared = (group.declare)();
        if let [name] = group.names {
            return vec![declared.name(*name)];
        }
        // Hands the flags that all commands of the group share to each of them.
        declared.build();
        declared.get_subcommands().cloned().collect()
    });
    config::declaration()
        .about("A replicated, persistent drop-in for nsqlookupd")
        .version(crate::version::RAFTLOOKUPD)
        .subcommands(commands)
}

/// The command of this name.
fn named(word: &str) -> Option<&'static str> {
    names().find(|name| *name == word)
}

/// Flags of commands that members do not have. etcdctl's users write them before the command.
const LEADING: [&str; 6] = [
    "--endpoints",
    "--token-file",
    "--ca-file",
    "--cert-file",
    "--key-file",
    "--output",
];

/// Moves the flags in front of a command behind it.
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
    let Some(command) = command else {
        return Ok(Chosen::Help);
    };
    let word = command.to_string_lossy();
    match (&*word, named(&word)) {
        (_, Some(name)) => Ok(Chosen::Command(name, vec!["--help".into()])),
        ("help" | "version", _) => Ok(Chosen::Help),
        (flag, _) if flag.starts_with('-') => Ok(Chosen::Help),
        (other, _) => Err(unknown(other)),
    }
}

fn unknown(word: &str) -> Error {
    let commands: Vec<&str> = names().chain(["help", "version"]).collect();
    let hint = match closest(word, commands.iter().copied()) {
        Some(command) => format!("did you mean {command:?}?"),
        None => format!("the commands are {}", commands.join(", ")),
    };
    // Quoted, because the word may contain anything and the message must stay on one line.
    Error::UnknownCommand(format!("unknown command {word:?}: {hint}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn try_choose(line: &str) -> Result<Chosen> {
        choose(line.split(' ').map(OsString::from))
    }

    #[test]
    fn commands() {
        let words = |line: &str| line.split_whitespace().map(OsString::from).collect();
        let command = |name, line| Chosen::Command(name, words(line));
        for (line, chosen) in [
            ("dev", command("dev", "")),
            ("cluster members", command("cluster", "members")),
            ("help cluster", command("cluster", "--help")),
            ("backup a.backup", command("backup", "a.backup")),
            ("import --from=a:1", command("import", "--from=a:1")),
            ("help diff", command("diff", "--help")),
            ("topic create a", command("topic", "create a")),
            ("help", Chosen::Help),
            ("help version", Chosen::Help),
            ("help --name=a", Chosen::Help),
            ("version", Chosen::Version),
            (
                "--endpoints=a:1 --output json cluster members",
                command("cluster", "members --endpoints=a:1 --output json"),
            ),
            ("--name=a stray", Chosen::Member(words("--name=a stray"))),
            ("- stray", Chosen::Member(words("- stray"))),
        ] {
            assert_eq!(try_choose(line).unwrap(), chosen, "{line}");
        }
        assert_eq!(choose([]).unwrap(), Chosen::Member(Vec::new()));
    }

    #[test]
    fn nsqlookupd_ignores_other_words() {
        let words = |line: &str| line.split(' ').map(OsString::from).collect::<Vec<_>>();
        let chosen = |program: &str, line| choose_as(program.as_ref(), words(line));
        for program in ["nsqlookupd", "/usr/bin/nsqlookupd"] {
            let run = chosen(program, "run --bogus").unwrap();
            assert_eq!(run, Chosen::Member(words("run --bogus")));
            assert_eq!(chosen(program, "version").unwrap(), Chosen::Version);
        }
        assert!(chosen("nsqlookupd/raftlookupd", "run").is_err());
    }

    #[test]
    fn a_command_after_the_flags_of_a_member_starts_none() {
        for (line, command) in [
            ("--data-path=/x status", "status"),
            ("--data-path /x topic --bogus", "topic"),
            ("--name=a -- dev", "dev"),
        ] {
            let error = try_choose(line).unwrap_err();
            let first = format!("a command comes first, as in raftlookupd {command} --help");
            assert!(error.to_string().ends_with(&first), "{line}: {error}");
            assert_eq!(error.exit_code(), 2);
            let words = line.split(' ').map(OsString::from);
            assert!(choose_as("nsqlookupd".as_ref(), words).is_ok(), "{line}");
        }
        for line in ["--name status", "--name=a start"] {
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
                   idle, tombstone, topic, channel, apply, nsqds, cluster, health, doctor, dev, import, diff, backup, restore, \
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
