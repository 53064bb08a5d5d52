//! Reads the configuration file: TOML, with the flags' names as keys and underscores for dashes.

use std::path::Path;

use clap::Arg;
use toml::{Table, Value};

use crate::config::flags::{canonical_setting, config_key, declared_flags, takes_list, type_name};
use crate::config::{SourceSettings, Warning};
use crate::error::{Error, Result};
use crate::text::secret_path::show_value;
use crate::text::suggestion::closest_match;
use crate::text::toml_file::explain_error;
use crate::text::user_file::{Reader, decode};

/// The smallest `registration_retention` without a unit, other than 0: a day. A user who writes a smaller integer means
/// days or seconds, and reading it as milliseconds would remove every idle name at startup.
const MIN_RETENTION_MILLIS: i64 = 24 * 60 * 60 * 1000;

/// Reads the file.
pub(super) fn load(path: &Path, read: Reader) -> Result<SourceSettings> {
    let unusable = |reason| Error::ConfigFile {
        path: path.to_path_buf(),
        reason,
    };
    let content = read(path).map_err(|error| unusable(error.to_string()))?;
    let text = decode(&content).map_err(unusable)?;
    let table = text.parse::<Table>();
    from_table(&table.map_err(|error| unusable(explain_error(&text, &error)))?)
}

fn from_table(table: &Table) -> Result<SourceSettings> {
    let flags = declared_flags();
    let flags: Vec<&Arg> = flags.iter().filter(|flag| !flag.is_hide_set()).collect();
    let mut file = SourceSettings::default();
    for (file_key, value) in table {
        let key_of = |flag: &Arg| flag.get_long().map(config_key);
        match flags.iter().find(|flag| key_of(flag).as_ref() == Some(file_key)) {
            // nsqlookupd ignores boolean flags and `config` in the file.
            Some(flag) if type_name(flag) == "bool" || flag.get_long() == Some("config") => {}
            Some(flag) => {
                let name = flag.get_long().unwrap_or_default();
                let value = to_flag_value(flag, value)?;
                file.settings.push(canonical_setting(name, &value));
            }
            None if value.is_table() => file.warnings.push(Warning::Mistake(format!(
                "ignoring all keys in the section [{file_key}] of the config file: keys belong above the \
                 first section"
            ))),
            None => file.warnings.push(Warning::Mistake(unknown_key_warning(file_key, &flags))),
        }
    }
    Ok(file)
}

/// Converts a value to the form used on the command line.
fn to_flag_value(flag: &Arg, value: &Value) -> Result<String> {
    let name = flag.get_long().unwrap_or_default();
    let expected_form = match (type_name(flag), value) {
        (_, Value::String(text)) => return Ok(text.clone()),
        (_, Value::Integer(1..MIN_RETENTION_MILLIS)) if name == "registration-retention" => {
            "must have a unit, like \"30d\" or \"12h\": an integer would be milliseconds"
        }
        ("duration", Value::Integer(millis)) => return Ok(format!("{millis}ms")),
        ("int", Value::Integer(number)) => return Ok(number.to_string()),
        ("on|off", Value::Boolean(is_on)) => return Ok(is_on.to_string()),
        _ if name == "log-level" => return Ok(value.to_string()),
        _ if takes_list(flag) => match join_entries(value) {
            Some(list) => return Ok(list),
            None => "must be a comma-separated string, or a list of strings",
        },
        ("duration", _) => "must be a string like \"45s\", or milliseconds as an integer",
        ("int", _) => "must be an integer",
        _ => "must be a string",
    };
    Err(Error::ConfigValue {
        key: config_key(name),
        value: show_value(name, value.to_string().as_ref())
            .to_string_lossy()
            .into(),
        reason: expected_form.into(),
    })
}

/// The entries of a list or table, separated by commas.
fn join_entries(value: &Value) -> Option<String> {
    let entries: Option<Vec<String>> = match value {
        Value::Array(list) => list
            .iter()
            .map(|it| it.as_str().map(String::from))
            .collect(),
        Value::Table(table) => table
            .iter()
            .map(|(key, value)| Some(format!("{key}={}", value.as_str()?)))
            .collect(),
        _ => None,
    };
    Some(entries?.join(","))
}

fn unknown_key_warning(file_key: &str, flags: &[&Arg]) -> String {
    let known: Vec<String> = flags
        .iter()
        .filter_map(|flag| flag.get_long().map(config_key))
        .collect();
    match closest_match(&config_key(file_key), known.iter().map(String::as_str)) {
        Some(suggestion) => {
            format!("ignoring unknown config key {file_key:?}; did you mean {suggestion:?}?")
        }
        None => format!("ignoring unknown config key {file_key:?}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;
    use crate::config::flags::Source;
    use crate::text::user_file;

    fn parse(text: &str) -> Result<SourceSettings> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("nsqlookupd.cfg");
        std::fs::write(&path, text).unwrap();
        load(&path, user_file::read)
    }

    #[test]
    fn values_are_converted_to_flags() {
        let retention = |value: &str| format!("registration_retention = {value}");
        let cluster = "--initial-cluster=a=h1:1,b=h2:1";
        for (text, settings) in [
            ("", ""),
            ("# a comment", ""),
            ("tcp_address = ':1'", "--tcp-address=:1"),
            ("tombstone_lifetime = 0", "--tombstone-lifetime=0ms"),
            ("tombstone_lifetime = 3600", "--tombstone-lifetime=3600ms"),
            ("tombstone_lifetime = \"1h\"", "--tombstone-lifetime=1h"),
            (&retention("0"), "--registration-retention=0ms"),
            (
                &retention("86400000"),
                "--registration-retention=86400000ms",
            ),
            (&retention("'30ms'"), "--registration-retention=30ms"),
            ("snapshot_count = 5", "--snapshot-count=5"),
            ("log_level = 5", "--log-level=5"),
            ("data_path = '/data'", "--data-path=/data"),
            ("\u{feff}data_path = '/data'", "--data-path=/data"),
            ("http_allow = ['::1', '::2']", "--http-allow=::1,::2"),
            ("tcp_allow = ['::1', '::2']", "--tcp-allow=::1,::2"),
            ("peer_allow = ['::1', '::2']", "--peer-allow=::1,::2"),
            ("repair_allow = ['::1', '::2']", "--repair-allow=::1,::2"),
            (
                "announce_allow = ['::1=a', '::2=b']",
                "--announce-allow=::1=a,::2=b",
            ),
            ("initial_cluster = ['a=h1:1', 'b=h2:1']", cluster),
            ("[initial_cluster]\na = 'h1:1'\nb = 'h2:1'", cluster),
            ("verbose = true\nversion = true\nconfig = '/missing'", ""),
        ] {
            let file = parse(text).unwrap();
            assert_eq!(file.settings.join(" "), settings, "{text}");
            assert_eq!(file.warnings, [], "{text}");
        }
    }

    #[test]
    fn unknown_keys_cause_a_warning() {
        for (text, warning) in [
            (
                "unknown_key = 1",
                "ignoring unknown config key \"unknown_key\"",
            ),
            (
                "[section]\nname = 'x'",
                "ignoring all keys in the section [section] of the config file: keys belong above the \
                 first section",
            ),
            (
                "tombstone-lifetime = 'x'",
                "ignoring unknown config key \"tombstone-lifetime\"; did you mean \"tombstone_lifetime\"?",
            ),
            (
                "Log_Level = 'bogus'",
                "ignoring unknown config key \"Log_Level\"; did you mean \"log_level\"?",
            ),
            (
                "http_adress = ':1'",
                "ignoring unknown config key \"http_adress\"; did you mean \"http_address\"?",
            ),
            (
                "stop_on_stdin_eof = true",
                "ignoring unknown config key \"stop_on_stdin_eof\"",
            ),
        ] {
            let file = parse(text).unwrap();
            assert_eq!(file.settings, [""; 0], "{text}");
            assert_eq!(file.warnings, [Warning::Mistake(warning.into())], "{text}");
        }
    }

    /// Also tries the keys that the file shows as comments, together with the documented list.
    #[test]
    fn the_packaged_file_is_valid() {
        let packaged = include_str!("../../deploy/systemd/raftlookupd.toml");
        let is_key = |line: &str| line.starts_with(|c: char| c.is_ascii_lowercase());
        let lines = packaged.lines().map(|line| match line.strip_prefix('#') {
            Some(key) if is_key(key) => key,
            _ => line,
        });
        let complete = lines.collect::<Vec<_>>().join("\n");
        for (text, keys) in [(packaged, 1), (&complete, 36)] {
            let file = parse(text).unwrap();
            assert_eq!(file.warnings, []);
            assert_eq!(file.settings.len(), keys, "{:?}", file.settings);
            let flags = Config::parse_canonical(&file.settings, Source::File).unwrap();
            flags.finalize("host1").unwrap();
        }
    }

    #[test]
    fn invalid_files_are_rejected() {
        for (text, expected) in [
            ("not toml", "nsqlookupd.cfg - line 1: "),
            ("tcp_address = ", "line 1, tcp_address: it has no value"),
            ("a = 1\nb = 'b", "line 2, b: "),
            (
                "log_level = 'info'\nlog_level = 'info'",
                "line 2, log_level: duplicate key",
            ),
            (
                "tombstone_lifetime = 1.5",
                "failed to coerce value for tombstone_lifetime (1.5) - must be a string like",
            ),
            (
                "inactive_producer_timeout = []",
                "failed to coerce value for inactive_producer_timeout ([]) - ",
            ),
            (
                "tcp_address = 5",
                "failed to coerce value for tcp_address (5) - must be a string",
            ),
            (
                "registration_retention = 30",
                "registration_retention (30) - must have a unit",
            ),
            (
                "registration_retention = 2592000",
                "(2592000) - must have a unit",
            ),
            ("snapshot_count = true", "(true) - must be an integer"),
            (
                "http_allow = [10]",
                "([10]) - must be a comma-separated string, or a list of strings",
            ),
            ("name = ['a']", "([\"a\"]) - must be a string"),
        ] {
            let message = parse(text).unwrap_err().to_string();
            assert!(message.contains(expected), "{text}: {message}");
            assert!(!message.contains('\n'), "{message}");
        }
        let missing = load(Path::new("/nonexistent.cfg"), user_file::read)
            .unwrap_err()
            .to_string();
        assert!(
            missing.starts_with("failed to load config file /nonexistent.cfg - "),
            "{missing}"
        );
    }
}
