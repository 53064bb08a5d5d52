//! Parses the command line by the rules of Go's flag package, like nsqlookupd, and prints the usage text in its format.
//!
//! A flag has one dash or two, and the form `-flag=value` or `-flag value`. A boolean flag takes a value only after
//! `=`. Everything from the first argument that is not a flag, or after `--`, is ignored.

use std::ffi::OsString;

use clap::Arg;

use crate::config::flags::{
    NSQLOOKUPD_HEADING, RAFTLOOKUPD_HEADING, canonical_setting, declared_flags, type_name,
};
use crate::error::{Error, Result};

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
    let mut settings = Vec::new();
    let mut ignored = None;
    let mut is_terminated = false;
    let mut args = args.into_iter();
    while let Some(arg) = args.next() {
        let arg = into_utf8(arg)?;
        let Some(flag) = arg.strip_prefix('-').filter(|rest| !rest.is_empty()) else {
            ignored = Some(arg);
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
            ("bool", value) => parse_bool_flag(name, value)?,
            (_, Some(value)) => value,
            (_, None) => match args.next() {
                Some(value) => into_utf8(value)?,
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

fn parse_bool_flag(name: &str, value: Option<String>) -> Result<String> {
    let Some(value) = value else {
        return Ok("true".into());
    };
    match parse_bool(&value) {
        Some(value) => Ok(value.to_string()),
        None => Err(Error::Usage(format!(
            "invalid boolean value {value:?} for -{name}: parse error"
        ))),
    }
}

/// Parses a boolean like Go's `strconv.ParseBool`.
fn parse_bool(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}

fn into_utf8(arg: OsString) -> Result<String> {
    arg.into_string()
        .map_err(|arg| Error::Usage(format!("{arg:?} is not valid UTF-8")))
}

/// The width of the column with the names of raftlookupd's own flags.
const FLAG_COLUMN_WIDTH: usize = 36;

/// The width of the column with their help.
const HELP_COLUMN_WIDTH: usize = 60;

/// Returns the text of `--help`.
pub fn usage() -> String {
    let flags = declared_flags();
    let flags_under = |heading| {
        flags
            .iter()
            .filter(move |flag| flag.get_help_heading() == Some(heading))
    };
    let upstream: String = flags_under(NSQLOOKUPD_HEADING)
        .map(format_go_style)
        .collect();
    let own: String = flags_under(RAFTLOOKUPD_HEADING)
        .map(format_in_columns)
        .collect();
    format!(
        "Usage of raftlookupd:\n\n\
         Run a member:\n\
         \x20 raftlookupd [flags]               run a member; without --initial-cluster, a cluster of one\n\
         \x20 raftlookupd dev [flags]           run a test cluster on this machine\n\n\
         Inspect the registry:\n\
         \x20 raftlookupd topics                list all topics\n\
         \x20 raftlookupd channels TOPIC        list a topic's channels\n\
         \x20 raftlookupd nodes                 list the connected nsqds\n\
         \x20 raftlookupd lookup TOPIC          show a topic's nsqds and channels\n\
         \x20 raftlookupd watch TOPIC           print each change to a topic's nsqds and channels\n\
         \x20 raftlookupd explain TOPIC         explain why an nsqd is listed or hidden\n\
         \x20 raftlookupd events                show what changed, when, and who caused it\n\
         \x20 raftlookupd idle                  list topics and channels that have no nsqd\n\n\
         Change the registry:\n\
         \x20 raftlookupd topic VERB            create, delete, pin or unpin a topic\n\
         \x20 raftlookupd channel VERB          create, delete, pin or unpin a channel\n\
         \x20 raftlookupd tombstone TOPIC NSQD  temporarily hide an nsqd from lookups of a topic\n\
         \x20 raftlookupd apply FILE            declare topics and channels before their first message\n\n\
         Operate a cluster:\n\
         \x20 raftlookupd status                show members, registry size and problems\n\
         \x20 raftlookupd health                check whether a member is ready\n\
         \x20 raftlookupd doctor                find out why consumers cannot reach nsqds\n\
         \x20 raftlookupd cluster VERB          list, add, remove or replace members\n\
         \x20 raftlookupd nsqds                 show or update the members that each nsqd uses\n\
         \x20 raftlookupd token NAME            generate an access token for --auth-file\n\n\
         Back up, recover and migrate:\n\
         \x20 raftlookupd backup FILE           save a cluster's registry to a file\n\
         \x20 raftlookupd restore FILE          restore a backup into a new cluster\n\
         \x20 raftlookupd recover [flags]       inspect data paths, or recover from a lost quorum\n\
         \x20 raftlookupd import [flags]        copy topics and channels from running nsqlookupds\n\
         \x20 raftlookupd diff [flags]          compare running nsqlookupds with a cluster\n\n\
         Other commands:\n\
         \x20 raftlookupd completion SHELL      print shell completions\n\
         \x20 raftlookupd man DIRECTORY         write man pages\n\
         \x20 raftlookupd help [command]        show this text, or the help for a command\n\
         \x20 raftlookupd version               show version information\n\n\
         nsqlookupd's flags, with one dash or two:\n{upstream}\n\
         raftlookupd's own flags:\n{own}\n\
         Each flag can also be set by an environment variable (--data-path: RAFTLOOKUPD_DATA_PATH) or\n\
         a key in the config file (data_path). Flags take precedence over the environment, and the\n\
         environment over the file.\n"
    )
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

    fn parse_strs(args: &[&str]) -> Result<CommandLine> {
        parse(args.iter().map(OsString::from))
    }

    #[test]
    fn go_flag_syntax_is_accepted() {
        for (args, expected) in [
            (&[][..], &[][..]),
            (&["-tcp-address=h:1"], &["--tcp-address=h:1"]),
            (&["--tcp-address", "h:1"], &["--tcp-address=h:1"]),
            (
                &["-verbose", "-log-level", "debug"],
                &["--verbose=true", "--log-level=debug"],
            ),
            (&["--verbose=F"], &["--verbose=false"]),
            (&["-version=1"], &["--version=true"]),
            // A boolean flag does not consume the next argument, which is therefore the first one that is not a flag.
            (&["--verbose", "false", "--bogus"], &["--verbose=true"]),
            (&["--version", "more"], &["--version=true"]),
            (&["--name=a", "stray", "--bogus"], &["--name=a"]),
            (&["--name=a", "--", "--bogus"], &["--name=a"]),
            (&["--name=a", "-", "--bogus"], &["--name=a"]),
            (&["--log-prefix", "-x"], &["--log-prefix=-x"]),
            (&["--log-prefix", "--"], &["--log-prefix=--"]),
            (&["--log-prefix="], &["--log-prefix="]),
            (&["--log-prefix=a=b"], &["--log-prefix=a=b"]),
            (&["--name=a", "--name", "b"], &["--name=a", "--name=b"]),
        ] {
            let CommandLine::Member { settings, .. } = parse_strs(args).unwrap() else {
                panic!("{args:?}");
            };
            assert_eq!(settings, expected, "{args:?}");
        }
        for args in [
            &["-h"][..],
            &["--help"],
            &["-help"],
            &["--verbose", "-h", "--bogus"],
        ] {
            assert_eq!(parse_strs(args).unwrap(), CommandLine::Help, "{args:?}");
        }
    }

    #[test]
    fn the_first_ignored_argument_is_reported() {
        for (args, expected) in [
            (&["--name=a"][..], None),
            (&["run", "--name=a"], Some("run")),
            (&["--name=a", "--verbose", "false"], Some("false")),
            (&["--name=a", "--"], None),
            (&["--", "--name=a"], Some("--name=a")),
            (&["-"], Some("-")),
        ] {
            let CommandLine::Member { ignored, .. } = parse_strs(args).unwrap() else {
                panic!("{args:?}");
            };
            assert_eq!(ignored.as_deref(), expected, "{args:?}");
        }
    }

    #[test]
    fn invalid_flags_are_rejected() {
        for (args, text) in [
            (&["--bogus"][..], "flag provided but not defined: -bogus"),
            (&["-x"], "flag provided but not defined: -x"),
            (&["--bogus=1"], "flag provided but not defined: -bogus"),
            (
                &["--TCP-address=h:1"],
                "flag provided but not defined: -TCP-address",
            ),
            (
                &["--version", "--bogus"],
                "flag provided but not defined: -bogus",
            ),
            (&["---tcp-address=x"], "bad flag syntax: ---tcp-address=x"),
            (&["--=x"], "bad flag syntax: --=x"),
            (&["-=x"], "bad flag syntax: -=x"),
            (&["--tcp-address"], "flag needs an argument: -tcp-address"),
            (&["--config"], "flag needs an argument: -config"),
            (
                &["--verbose=maybe"],
                "invalid boolean value \"maybe\" for -verbose: parse error",
            ),
        ] {
            assert_eq!(parse_strs(args).unwrap_err().to_string(), text);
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
