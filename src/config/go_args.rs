//! Parses the command line by the rules of Go's flag package, like nsqlookupd, and prints the usage text in its format.
//!
//! A flag has one dash or two, and the form `-flag=value` or `-flag value`. A boolean flag takes a value only after
//! `=`. Everything from the first argument that is not a flag, or after `--`, is ignored.

use std::ffi::OsString;

use clap::Arg;

use crate::config::flags::{
    NSQLOOKUPD_HEADING, canonical_setting, declared_flags, split_setting, takes_list, type_name,
};
use crate::error::{Error, Result};
use crate::text::secret_path::{is_secret_setting, show_value};

/// What a command line requests.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum CommandLine {
    /// The usage text.
    Help,
    /// A member.
    Member {
        /// The settings, in their canonical form.
        settings: Vec<String>,
        /// The first ignored argument. All arguments after it are ignored too.
        ignored: Option<String>,
        /// Whether `--` has ended the flags.
        is_terminated: bool,
    },
}

/// Parses the arguments after the program's name.
pub(super) fn parse(args: impl IntoIterator<Item = OsString>) -> Result<CommandLine> {
    let flags = declared_flags();
    let mut settings: Vec<String> = Vec::new();
    let mut ignored = None;
    let mut is_terminated = false;
    let mut args = args.into_iter();
    while let Some(arg) = args.next() {
        let arg = into_utf8(arg, "")?;
        let Some(flag) = arg.strip_prefix('-').filter(|rest| !rest.is_empty()) else {
            // The shell has split a secret of two lines if its variable lacks quotes.
            let previous = settings.last().and_then(|it| split_setting(it));
            let shown = show_value(previous.map_or("", |(name, _)| name), arg.as_ref());
            ignored = Some(shown.to_string_lossy().into_owned());
            break;
        };
        if flag == "-" {
            ignored = args.next().map(|arg| arg.to_string_lossy().into_owned());
            is_terminated = true;
            break;
        }
        let flag = flag.strip_prefix('-').unwrap_or(flag);
        if flag.starts_with(['-', '=']) {
            return Err(Error::UnknownFlag(format!("bad flag syntax: {arg}")));
        }
        let (name, value) = match flag.split_once('=') {
            Some((name, value)) => (name, Some(value.to_string())),
            None => (flag, None),
        };
        let Some(known) = flags.iter().find(|known| known.get_long() == Some(name)) else {
            if matches!(name, "h" | "help") {
                return Ok(CommandLine::Help);
            }
            return Err(Error::UnknownFlag(format!(
                "flag provided but not defined: -{name}"
            )));
        };
        let value = match (type_name(known), value) {
            ("bool", None) => "true".into(),
            ("bool", Some(value)) => parse_bool(name, &value)?.to_string(),
            (_, Some(value)) => value,
            (_, None) => match args.next() {
                Some(value) => into_utf8(value, name)?,
                None => return Err(Error::Usage(format!("flag needs an argument: -{name}"))),
            },
        };
        settings.push(canonical_setting(name, &value));
    }
    Ok(CommandLine::Member {
        settings,
        ignored,
        is_terminated,
    })
}

/// Warns of each list flag that is repeated. NSQ's programs add up such flags, but here the last one wins. Adding them
/// up would widen the allow-lists of existing members.
pub(super) fn repeated_list_warnings(settings: &[String]) -> Vec<String> {
    let warning = |name: &str| {
        let given = settings.iter().filter_map(|setting| split_setting(setting));
        let values = Vec::from_iter(
            given
                .filter(|(flag, _)| *flag == name)
                .map(|(_, value)| value),
        );
        let last = values.last()?;
        values.iter().any(|value| value != last).then(|| {
            format!(
                "--{name} is given {} times, and only the last value is used: to use all, write --{name}={}",
                values.len(),
                values.join(",")
            )
        })
    };
    let flags = declared_flags();
    let lists = flags.iter().filter(|flag| takes_list(flag));
    lists.filter_map(|flag| warning(flag.get_long()?)).collect()
}

/// Parses the value of a boolean flag like Go's `strconv.ParseBool`.
fn parse_bool(name: &str, value: &str) -> Result<bool> {
    match value {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
        _ => Err(Error::Usage(format!(
            "invalid boolean value {value:?} for -{name}: parse error"
        ))),
    }
}

/// Converts an argument. `flag` is the flag whose value it is, or empty.
fn into_utf8(arg: OsString, flag: &str) -> Result<String> {
    arg.into_string().map_err(|arg| {
        let text = arg.to_string_lossy();
        Error::Usage(match text.split_once('=') {
            Some((name, _)) if flag.is_empty() && is_secret_setting(name) => {
                format!("the value of {name:?} is not valid UTF-8")
            }
            _ => format!("{:?} is not valid UTF-8", show_value(flag, &arg)),
        })
    })
}

/// The width of the column with the names of raftlookupd's own flags.
const FLAG_COLUMN_WIDTH: usize = 36;

/// The width of the column with their help.
const HELP_COLUMN_WIDTH: usize = 60;

/// The part of `--help` before the flags.
const USAGE_INTRODUCTION: &str = "\
Usage of raftlookupd:

Run a member:
  raftlookupd [flags]               run a member; without --initial-cluster, a cluster of one
  raftlookupd init DIR NAME=HOST... write the files of a secure cluster
  raftlookupd check-config [flags]  check a member's configuration without starting it
  raftlookupd dev [flags]           run a test cluster on this machine

For a cluster of three, make a secret, copy it to /etc/raftlookupd.secret on the machines
host1, host2 and host3, and run the same command on each:
  (umask 077; openssl rand -hex 32 >raftlookupd.secret)
  raftlookupd --data-path=/var/lib/raftlookupd --cluster-secret-file=/etc/raftlookupd.secret \\
    --initial-cluster=host1=host1:4162,host2=host2:4162,host3=host3:4162

Inspect the registry:
  raftlookupd topics                list all topics
  raftlookupd channels TOPIC        list a topic's channels
  raftlookupd nodes                 list the connected nsqds
  raftlookupd lookup TOPIC          show a topic's nsqds and channels
  raftlookupd watch TOPIC           print each change to a topic's nsqds and channels
  raftlookupd explain TOPIC         explain why an nsqd is listed or hidden
  raftlookupd events                show what changed, when, and who caused it
  raftlookupd idle                  list topics and channels that have no nsqd
  raftlookupd queues [TOPIC]        show the messages and consumers of each channel

Change the registry:
  raftlookupd topic VERB            create, delete, pin or unpin a topic
  raftlookupd channel VERB          create, delete, pin or unpin a channel
  raftlookupd tombstone TOPIC NSQD  temporarily hide an nsqd from lookups of a topic
  raftlookupd apply FILE            declare topics and channels before their first message

Operate a cluster:
  raftlookupd status                show members, registry size and problems
  raftlookupd health                check whether a member is ready
  raftlookupd doctor                find out why consumers miss messages
  raftlookupd cluster VERB          list, add, remove or replace members
  raftlookupd nsqds                 show or update the members that each nsqd uses
  raftlookupd token NAME            generate an access token for --auth-file

Back up, recover and migrate:
  raftlookupd backup FILE           save a cluster's registry to a file
  raftlookupd restore FILE          restore a backup into a new cluster
  raftlookupd recover [flags]       inspect data paths, or recover from a lost quorum
  raftlookupd import [flags]        copy topics and channels from running nsqlookupds
  raftlookupd diff [flags]          compare running nsqlookupds with a cluster

Other commands:
  raftlookupd completion SHELL      print shell completions
  raftlookupd man DIRECTORY         write man pages
  raftlookupd help [command]        show this text, or the help for a command
  raftlookupd version               show version information
";

/// The part of `--help` after the flags.
const USAGE_CONCLUSION: &str = "\
Each flag can also be set by an environment variable (--data-path: RAFTLOOKUPD_DATA_PATH) or
a key in the config file (data_path). Flags take precedence over the environment, and the
environment over the file.
";

/// Returns the text of `--help`.
pub fn usage() -> String {
    let flags = declared_flags();
    let groups: String = flags
        .chunk_by(|flag, next| flag.get_help_heading() == next.get_help_heading())
        .filter_map(format_group)
        .collect();
    format!("{USAGE_INTRODUCTION}\n{groups}{USAGE_CONCLUSION}")
}

/// Formats flags that have the same heading. Flags without a heading are hidden.
fn format_group(flags: &[Arg]) -> Option<String> {
    let (heading, entries): (_, String) = match flags.first()?.get_help_heading()? {
        NSQLOOKUPD_HEADING => (
            "nsqlookupd's flags, with one dash or two",
            flags.iter().map(format_go_style).collect(),
        ),
        heading => (heading, flags.iter().map(format_in_columns).collect()),
    };
    Some(format!("{heading}:\n{entries}\n"))
}

fn format_go_style(flag: &Arg) -> String {
    let kind = match type_name(flag) {
        "bool" => String::new(),
        kind => format!(" {kind}"),
    };
    format!("  -{}{kind}\n    \t{}\n", flag_name(flag), help_text(flag))
}

fn format_in_columns(flag: &Arg) -> String {
    let mut rows = vec![String::new()];
    for word in help_text(flag).split(' ') {
        match rows.last_mut() {
            Some(row) if row.is_empty() => row.push_str(word),
            Some(row) if row.len() + 1 + word.len() <= HELP_COLUMN_WIDTH => {
                *row += &format!(" {word}");
            }
            _ => rows.push(word.to_string()),
        }
    }
    let flag_and_type = format!("--{} {}", flag_name(flag), type_name(flag));
    let first_column = std::iter::once(flag_and_type.as_str()).chain(std::iter::repeat(""));
    first_column
        .zip(rows)
        .map(|(first, row)| format!("  {first:<FLAG_COLUMN_WIDTH$} {row}\n"))
        .collect()
}

fn flag_name(flag: &Arg) -> &str {
    flag.get_long().unwrap_or_default()
}

fn help_text(flag: &Arg) -> String {
    let help = flag.get_help().map(ToString::to_string).unwrap_or_default();
    match (flag.get_default_values(), type_name(flag)) {
        ([default], "string") => format!("{help} (default {default:?})"),
        ([default], _) => format!("{help} (default {})", default.display()),
        _ => help,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;
    use crate::config::flags::{Source, canonical_setting};

    fn parse_line(line: &str) -> Result<CommandLine> {
        parse(line.split_whitespace().map(OsString::from))
    }

    #[test]
    fn go_flag_syntax_is_accepted() {
        for (line, expected, first_ignored) in [
            ("", "", None),
            ("-tcp-address=h:1", "--tcp-address=h:1", None),
            ("--tcp-address h:1", "--tcp-address=h:1", None),
            ("-verbose -name a", "--verbose=true --name=a", None),
            ("--verbose=F", "--verbose=false", None),
            ("-version=1", "--version=true", None),
            // A boolean flag does not consume the next argument, which is therefore the first one that is not a flag.
            ("--verbose false --bogus", "--verbose=true", Some("false")),
            ("--version more", "--version=true", Some("more")),
            ("run --name=a", "", Some("run")),
            ("--name=a stray --bogus", "--name=a", Some("stray")),
            ("--name=a --", "--name=a", None),
            ("--name=a -- --bogus", "--name=a", Some("--bogus")),
            ("--name=a - --bogus", "--name=a", Some("-")),
            ("--log-prefix -x", "--log-prefix=-x", None),
            ("--log-prefix --", "--log-prefix=--", None),
            ("--log-prefix=", "--log-prefix=", None),
            ("--log-prefix=a=b", "--log-prefix=a=b", None),
            ("--name=a --name b", "--name=a --name=b", None),
        ] {
            let Ok(CommandLine::Member {
                settings, ignored, ..
            }) = parse_line(line)
            else {
                panic!("{line}");
            };
            assert_eq!(settings.join(" "), expected, "{line}");
            assert_eq!(ignored.as_deref(), first_ignored, "{line}");
        }
        for line in ["-h", "--help", "-help", "--verbose -h --bogus"] {
            assert_eq!(parse_line(line).unwrap(), CommandLine::Help, "{line}");
        }
    }

    #[test]
    fn invalid_flags_are_rejected() {
        let unknown = |name: &str| format!("flag provided but not defined: -{name}");
        let not_boolean = "invalid boolean value \"maybe\" for -verbose: parse error";
        for (line, text) in [
            ("--bogus", &*unknown("bogus")),
            ("-x", &unknown("x")),
            ("--bogus=1", &unknown("bogus")),
            ("--TCP-address=h:1", &unknown("TCP-address")),
            ("--version --bogus", &unknown("bogus")),
            ("---tcp-address=x", "bad flag syntax: ---tcp-address=x"),
            ("--=x", "bad flag syntax: --=x"),
            ("-=x", "bad flag syntax: -=x"),
            ("--tcp-address", "flag needs an argument: -tcp-address"),
            ("--config", "flag needs an argument: -config"),
            ("--verbose=maybe", not_boolean),
        ] {
            assert_eq!(parse_line(line).unwrap_err().to_string(), text);
        }
    }

    #[test]
    fn nsqlookupd_flags_are_listed_in_go_format() {
        let usage = usage();
        assert!(usage.starts_with("Usage of "), "{usage}");
        for text in [
            "  -config string\n    \tpath to config file\n",
            "  -tombstone-lifetime duration\n    \tduration of time a producer will remain tombstoned if registration remains (default 45s)\n",
            "  -verbose\n    \t[deprecated] has no effect, use --log-level\n",
            "  --data-path string ",
        ] {
            assert!(usage.contains(text), "{text:?} is not in {usage}");
        }
        assert!(!usage.contains("stdin"), "{usage}");
    }

    #[test]
    fn each_heading_appears_once() {
        let usage = usage();
        for heading in declared_flags().iter().filter_map(Arg::get_help_heading) {
            let lines = usage.lines().filter(|line| line.starts_with(heading));
            assert_eq!(lines.count(), 1, "{heading}");
        }
    }

    /// The timing has no declared defaults, since each of its two flags follows from the other.
    #[test]
    fn the_documented_defaults_are_right() {
        let documented: Vec<String> = declared_flags()
            .iter()
            .filter_map(|flag| {
                let help = help_text(flag);
                let (_, default) = help.rsplit_once("(default ")?;
                let default = default.strip_suffix(')')?.trim_matches('"');
                (!default.starts_with("to ")).then(|| canonical_setting(flag_name(flag), default))
            })
            .collect();
        assert!(documented.len() > 8, "{documented:?}");
        let parsed = |settings| Config::parse_canonical(settings, Source::CommandLine).unwrap();
        assert_eq!(parsed(&documented).raft_timing(), parsed(&[]).raft_timing());
    }
}
