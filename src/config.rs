//! Reads a member's configuration: flags, environment, configuration file, defaults.
//!
//! Each source becomes a list of settings in the form `--flag=value`. The lists are concatenated (file, environment,
//! command line) and parsed such that the last setting wins, which gives the order of precedence.
//!
//! - `flags` declares and parses the settings; `settings` combines and checks them.
//! - `go_args` (the command line and its help), `environment` and `file` read the sources.
//! - `loaded_file` finds the changes of the file that a running member has missed.
//! - `initial_cluster` and `announce_allow` parse values that contain addresses. PURE.
//! - `security` compares the security settings of the members. PURE.

mod announce_allow;
mod environment;
mod file;
mod flags;
mod go_args;
mod initial_cluster;
mod loaded_file;
mod nsqd_ack;
pub(crate) mod security;
mod settings;

use std::ffi::OsString;

use crate::error::Result;
use crate::text::user_file;
pub use announce_allow::AnnounceAllowList;
pub(crate) use environment::{
    CA_FILE_VAR, CERT_FILE_VAR, ENDPOINTS_VAR, KEY_FILE_VAR, NSQD_CA_FILE_VAR, NSQD_CERT_FILE_VAR,
    NSQD_KEY_FILE_VAR, TOKEN_FILE_VAR, TOKEN_VAR,
};
pub use flags::Config;
use flags::Source;
pub(crate) use flags::parse_host_port;
use go_args::CommandLine;
pub use go_args::usage;
pub use initial_cluster::InitialCluster;
pub(crate) use initial_cluster::{parse_initial_cluster, parse_member_name};
pub(crate) use loaded_file::LoadedFile;
pub use nsqd_ack::NsqdAck;
pub use settings::{BackupSchedule, TlsFiles};

/// The port on which a member listens for its peers without `--peer-address`.
pub(crate) const DEFAULT_PEER_PORT: u16 = 4162;

/// What the command line requests.
#[derive(Debug, PartialEq, Eq)]
pub enum Invocation {
    /// Print the usage text.
    Help,
    /// Print the version.
    Version,
    /// Run a member.
    Member {
        /// Its configuration.
        config: Box<Config>,
        /// Warnings about the configuration, for the log.
        warnings: Vec<String>,
    },
}

/// What the environment or the configuration file contains.
#[derive(Debug, Default, PartialEq, Eq)]
struct SourceSettings {
    /// In the canonical form.
    settings: Vec<String>,
    /// Lines for the log, such as one for each unknown key. nsqlookupd ignores those, so they cannot be errors.
    warnings: Vec<Warning>,
}

/// A remark about the configuration that does not prevent a start.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Warning {
    /// An argument, variable or key is not understood. This fails `check-config`.
    Mistake(String),
    /// The configuration may be meant this way.
    Notice(String),
}

impl Warning {
    fn text(&self) -> &str {
        let (Warning::Mistake(text) | Warning::Notice(text)) = self;
        text
    }
}

/// Reads the arguments after the program's name, the environment, and the configuration file that either of them names.
///
/// # Errors
/// One line that names the flag, variable or key, its value, and the expected form.
pub fn load(
    args: impl IntoIterator<Item = OsString>,
    variables: impl IntoIterator<Item = (OsString, OsString)>,
    hostname: &str,
) -> Result<Invocation> {
    load_with_warnings(args, variables, hostname, user_file::read, &mut Vec::new())
}

/// As [`load`], with a choice of how to read the file. The warnings also outlast an error, because a misspelt key may have
/// caused it.
pub(crate) fn load_with_warnings(
    args: impl IntoIterator<Item = OsString>,
    variables: impl IntoIterator<Item = (OsString, OsString)>,
    hostname: &str,
    read: user_file::Reader,
    warnings: &mut Vec<Warning>,
) -> Result<Invocation> {
    let (from_flags, ignored) = match go_args::parse(args)? {
        CommandLine::Help => return Ok(Invocation::Help),
        CommandLine::Member {
            settings, ignored, ..
        } => (settings, ignored),
    };
    warnings.extend(ignored.map(|arg| Warning::Mistake(format!(
        "ignoring {arg:?} and everything after it on the command line: it is not a flag; to name a file, use \
             --config=FILE"
    ))));
    let flags = Config::parse_canonical(&from_flags, Source::CommandLine)?;
    if flags.version == Some(true) {
        return Ok(Invocation::Version);
    }
    warnings.extend(
        go_args::repeated_list_warnings(&from_flags)
            .into_iter()
            .map(Warning::Notice),
    );
    let variables = environment::read(variables)?;
    warnings.extend(variables.warnings);
    let environment = Config::parse_canonical(&variables.settings, Source::Environment)?;
    let file = match flags.config.or(environment.config).as_deref() {
        None | Some("") => SourceSettings::default(),
        Some(path) => file::load(path.as_ref(), read)?,
    };
    warnings.extend(file.warnings);
    let config = combine(
        file.settings,
        [variables.settings, from_flags].concat(),
        hostname,
    )?;
    let address_warning =
        crate::net::address::unusable_host_warning("broadcast-address", config.broadcast_address());
    warnings.extend(address_warning.map(Warning::Notice));
    Ok(Invocation::Member {
        config: Box::new(config),
        warnings: warnings
            .iter()
            .map(|warning| warning.text().into())
            .collect(),
    })
}

/// Combines the settings of the file with those that override them, and checks the result.
fn combine(file_settings: Vec<String>, overrides: Vec<String>, hostname: &str) -> Result<Config> {
    Config::parse_canonical(&file_settings, Source::File)?;
    let settings = [&file_settings[..], &overrides].concat();
    Ok(Config {
        file_settings,
        overrides,
        ..Config::parse_canonical(&settings, Source::CommandLine)?.finalize(hostname)?
    })
}

/// The first argument after a member's flags, which the member ignores. Returns `None` if the flags only request help
/// or the version, or if `--` explicitly ends them.
pub(crate) fn first_ignored_arg(args: &[OsString]) -> Option<String> {
    match go_args::parse(args.iter().cloned()) {
        Ok(CommandLine::Member {
            settings,
            ignored,
            is_terminated: false,
        }) => {
            let flags = Config::parse_canonical(&settings, Source::CommandLine);
            ignored.filter(|_| !flags.is_ok_and(|flags| flags.version == Some(true)))
        }
        Ok(_) | Err(_) => None,
    }
}

/// Whether these flags of a member request help.
pub(crate) fn requests_help(args: &[OsString]) -> bool {
    matches!(go_args::parse(args.iter().cloned()), Ok(CommandLine::Help))
}

/// Declares the flags of a member, to generate completions and man pages.
pub(crate) fn clap_command() -> clap::Command {
    <Config as clap::CommandFactory>::command()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn try_config(args: &[&str], variables: &[(&str, &str)]) -> Result<Config> {
        let variables = variables.iter().map(|&(k, v)| (k.into(), v.into()));
        match load(args.iter().map(OsString::from), variables, "here")? {
            Invocation::Member { config, .. } => Ok(*config),
            other => panic!("{other:?}"),
        }
    }

    fn config(args: &[&str]) -> Config {
        try_config(args, &[]).unwrap()
    }

    fn error_message(args: &[&str], variables: &[(&str, &str)]) -> String {
        try_config(args, variables).unwrap_err().to_string()
    }

    #[test]
    fn defaults_match_nsqlookupd() {
        let config = config(&[]);
        assert_eq!(config.tcp_address, "0.0.0.0:4160");
        assert_eq!(config.broadcast_address(), "here");
        assert_eq!(config.name(), "here");
        assert_eq!(config.log_prefix, "[nsqlookupd] ");
        assert_eq!(config.peer_broadcast_address(4162), "here:4162");
        assert!(config.initial_cluster.is_none());
    }

    #[test]
    fn flags_override_the_environment_which_overrides_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("nsqlookupd.cfg");
        let text = "name = 'file'\nlog_prefix = 'file'\nhttp_address = 'file:1'\nodd = 1\n";
        std::fs::write(&file, text).unwrap();
        let file = file.to_str().unwrap();
        let variables = [
            ("RAFTLOOKUPD_CONFIG", file),
            ("RAFTLOOKUPD_NAME", "env"),
            ("RAFTLOOKUPD_LOG_PREFIX", "env"),
            ("RAFTLOOKUPD_TCP_ADDRESS", ""),
        ];
        let config = try_config(&["-name", "flag"], &variables).unwrap();
        assert_eq!(config.name(), "flag");
        assert_eq!(config.log_prefix, "env");
        assert_eq!(config.http_address(), Some("file:1"));
        assert_eq!(config.tcp_address, "0.0.0.0:4160");

        let args = [format!("--config={file}")].map(OsString::from);
        let Invocation::Member { warnings, .. } = load(args, [], "here").unwrap() else {
            panic!("no member");
        };
        assert_eq!(warnings, ["ignoring unknown config key \"odd\""]);
    }

    #[test]
    fn a_misspelt_variable_is_a_mistake_but_an_empty_one_is_not() {
        for (variable, value, count) in [
            ("RAFTLOOKUPD_AUTHFILE", "f", 1),
            ("RAFTLOOKUPD_AUTH_FILE", "", 0),
            (TOKEN_VAR, "t", 0),
        ] {
            let mut mistakes = Vec::new();
            let variables = [(variable.into(), value.into())];
            load_with_warnings([], variables, "here", user_file::read, &mut mistakes).unwrap();
            mistakes.retain(|warning| matches!(warning, Warning::Mistake(_)));
            assert_eq!(mistakes.len(), count, "{variable}: {mistakes:?}");
        }
    }

    #[test]
    fn a_repeated_list_flag_is_accepted_with_a_warning() {
        let warnings = |args: &[&str]| {
            let mut warnings = Vec::new();
            let variables = [("RAFTLOOKUPD_TCP_ALLOW".into(), "::9".into())];
            load_with_warnings(
                args.iter().map(OsString::from),
                variables,
                "here",
                user_file::read,
                &mut warnings,
            )
            .unwrap();
            warnings
        };
        for (flag, first, last) in [
            ("tcp-allow", "::1", "::2"),
            ("http-allow", "::1", "::2"),
            ("peer-allow", "::1", "::2"),
            ("repair-allow", "::1", "::2"),
            ("announce-allow", "::1=a", "::2=b"),
            ("initial-cluster", "a=h:1", "here=h:2"),
        ] {
            let (dropped, kept) = (format!("--{flag}={first}"), format!("-{flag}={last}"));
            let expected = format!(
                "--{flag} is given 2 times, and only the last value is used: to use all, write --{flag}={first},{last}"
            );
            assert_eq!(warnings(&[&dropped, &kept]), [Warning::Notice(expected)]);
            let without_sources = |config| Config {
                overrides: Vec::new(),
                ..config
            };
            assert_eq!(
                without_sources(config(&[&dropped, &kept])),
                without_sources(config(&[&kept]))
            );
            assert_eq!(warnings(&[&kept, &kept]), []);
        }
        assert_eq!(warnings(&["--name=a", "--name=b"]), []);
    }

    #[test]
    fn every_source_can_switch_read_leases_on() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let named = format!("--config={}", file.path().display());
        for (text, is_on) in [("true", true), ("'on'", true), ("false", false)] {
            std::fs::write(&file, format!("read_lease = {text}")).unwrap();
            assert_eq!(config(&[&named]).read_lease, is_on, "{text}");
        }
        let variables = [("RAFTLOOKUPD_READ_LEASE", "on")];
        assert!(try_config(&[], &variables).unwrap().read_lease);
        let overridden = try_config(&["--read-lease", "off"], &variables).unwrap();
        assert!(!overridden.read_lease);
        assert!(config(&["--read-lease=on"]).read_lease && !config(&[]).read_lease);
        assert!(error_message(&["--read-lease=5ms"], &[]).ends_with("must be on or off"));
    }

    #[test]
    fn an_overridden_invalid_value_is_refused() {
        let variables = [("RAFTLOOKUPD_TOMBSTONE_LIFETIME", "soon")];
        let message = error_message(&["--tombstone-lifetime=1s"], &variables);
        assert!(
            message.starts_with("invalid value \"soon\" for RAFTLOOKUPD_TOMBSTONE_LIFETIME: "),
            "{message}"
        );
    }

    #[test]
    fn version_and_help_do_not_read_the_file() {
        let read = |args: &[&str]| load(args.iter().map(OsString::from), [], "here");
        let version = read(&["--version", "--config=/nonexistent"]).unwrap();
        assert_eq!(version, Invocation::Version);
        assert_eq!(read(&["-h"]).unwrap(), Invocation::Help);
        assert!(read(&["--version", "--log-level=loud"]).is_err());
        let member = read(&["--version=false"]).unwrap();
        assert!(matches!(member, Invocation::Member { .. }));
    }

    #[test]
    fn inconsistent_settings_are_rejected() {
        let cases = r#"
            $ --initial-cluster=a=h:1,b=h:2
            "here" for name: must be a name that initial-cluster lists: a, b
            $ --heartbeat-interval=300ms --election-timeout=250ms..400ms
            "300ms" for heartbeat-interval: must be at least 1ms, and shorter than the shortest election-timeout, 250ms
            $ --heartbeat-interval=1us
            "1µs" for heartbeat-interval: must be at least 1ms, and shorter than the shortest election-timeout, 250ms
            $ --https-address=:1
            ":1" for https-address: requires tls-cert and tls-key
            $ --http-address=-
            "-" for http-address: requires https-address
            $ --tls-cert=c
            "c" for tls-cert: requires tls-key
            $ --tls-key=k
            "k" for tls-key: requires tls-cert
            $ --tls-cert=c --tls-key=k --tls-client-auth-policy=require-verify
            "require-verify" for tls-client-auth-policy: requires tls-root-ca-file
            $ --tls-client-auth-policy=require
            "require" for flag -tls-client-auth-policy: must be require-verify, or empty
            $ --auth-file=
            "" for flag -auth-file: must name a file
            $ --nsqd-ack=comit
            "comit" for flag -nsqd-ack: must be commit or receipt
            $ --tls-client-auth-policy=require-verify
            "require-verify" for tls-client-auth-policy: requires tls-cert, tls-key and tls-root-ca-file
            $ --tls-cert=c --tls-key=k --tls-root-ca-file=a
            "a" for tls-root-ca-file: requires tls-client-auth-policy=require-verify
            $ --peer-tls-cert=c --peer-tls-key=k
            "k" for peer-tls-key: requires peer-tls-cert and peer-tls-root-ca-file
            $ --nsqd-tls-cert=c
            "c" for nsqd-tls-cert: requires nsqd-tls-key
            $ --nsqd-tls-key=k
            "k" for nsqd-tls-key: requires nsqd-tls-cert
            $ --backup-interval=1h
            "1h0m0s" for backup-interval: requires backup-folder
            $ --backup-keep=3
            "3" for backup-keep: requires backup-folder
            $ --backup-interval=10ms
            "10ms" for backup-interval: must be at least 1s"#;
        for case in cases.split("$ ").skip(1) {
            let (line, expected) = case.split_once('\n').unwrap();
            let message = error_message(&Vec::from_iter(line.split(' ')), &[]);
            assert_eq!(message, format!("invalid value {}", expected.trim()));
        }
    }

    #[test]
    fn heartbeat_interval_and_election_timeout_are_derived_from_each_other() {
        for (arg, heartbeat, election) in [
            ("--heartbeat-interval=50ms", 50, (250, 400)),
            ("--heartbeat-interval=300ms", 300, (750, 1_200)),
            ("--election-timeout=1s..2s", 100, (1_000, 2_000)),
            ("--election-timeout=100ms..200ms", 40, (100, 200)),
        ] {
            let config = config(&[arg]);
            let millis = |duration: std::time::Duration| duration.as_millis();
            let (interval, found) = config.raft_timing();
            let found = (millis(found.start), millis(found.end));
            assert_eq!((millis(interval), found), (heartbeat, election));
        }
    }

    #[test]
    fn https_leaves_plain_http_on() {
        let config = config(&["--https-address=:1", "--tls-cert=c", "--tls-key=k"]);
        assert_eq!(config.tls_files().unwrap().ca_file, None);
        assert_eq!(config.http_address(), Some("0.0.0.0:4161"));
    }

    #[test]
    fn backup_flags_require_a_directory() {
        assert_eq!(config(&[]).backup_schedule(), None);
        let backups = config(&["--backup-folder=/b", "--backup-keep=3"])
            .backup_schedule()
            .unwrap();
        assert_eq!(backups.interval, std::time::Duration::from_secs(86_400));
        assert_eq!(backups.keep, 3);
    }

    #[test]
    fn the_peer_broadcast_address_has_fallbacks() {
        let cluster = "--initial-cluster=a=h1:1,b=h2:2";
        for (args, address) in [
            (&["--broadcast-address="][..], "here:9"),
            (&["--broadcast-address=::1"], "[::1]:9"),
            (&[cluster, "--name=b"], "h2:2"),
            (
                &[cluster, "--name=b", "--peer-broadcast-address=h3:3"],
                "h3:3",
            ),
        ] {
            assert_eq!(config(args).peer_broadcast_address(9), address, "{args:?}");
        }
    }

    #[test]
    fn only_the_file_of_the_flag_is_read_if_the_environment_names_another() {
        let files = ["name = 'flag'", "name = 'env'\nlog_prefix = 'env'"].map(|text| {
            let file = tempfile::NamedTempFile::new().unwrap();
            std::fs::write(&file, text).unwrap();
            file
        });
        let [of_flag, of_variable] = files.each_ref().map(|file| file.path().to_str().unwrap());
        let variables = [("RAFTLOOKUPD_CONFIG", of_variable)];
        let config = try_config(&["--config", of_flag], &variables).unwrap();
        assert_eq!((config.name(), config.file()), ("flag", Some(of_flag)));
        assert_eq!(config.log_prefix, "[nsqlookupd] ");

        let without_file = try_config(&["--config="], &variables).unwrap();
        assert_eq!((without_file.name(), without_file.file()), ("here", None));
    }

    /// Otherwise the member would start without the protections in that file.
    #[test]
    fn a_missing_file_is_an_error_whichever_source_names_it() {
        for message in [
            error_message(&["--config=/nonexistent"], &[]),
            error_message(&[], &[("RAFTLOOKUPD_CONFIG", "/nonexistent")]),
        ] {
            assert!(message.starts_with("failed to load config"), "{message}");
        }
    }

    /// A template leaves an empty value if its variable is not set.
    #[test]
    fn an_empty_value_does_not_turn_a_protection_off() {
        for flag in [
            "auth-file",
            "cluster-secret-file",
            "tcp-allow",
            "http-allow",
            "peer-allow",
            "announce-allow",
        ] {
            let message = error_message(&[&format!("--{flag}=")], &[]);
            assert!(message.contains(flag), "{message}");
        }
    }

    #[test]
    fn members_report_each_protection_by_its_own_flag() {
        for flags in [
            "--auth-file=FILE",
            "--tcp-allow=NETWORKS",
            "--http-allow=NETWORKS",
            "--peer-allow=NETWORKS",
            "--announce-allow=PAIRS",
            "--cluster-secret-file=FILE",
            "--peer-tls-cert=FILE --peer-tls-key=FILE --peer-tls-root-ca-file=FILE",
            "--tls-cert=FILE --tls-key=FILE",
            "--tls-cert=FILE --tls-key=FILE --tls-client-auth-policy=require-verify --tls-root-ca-file=FILE",
        ] {
            let line = flags.replace("NETWORKS", "::1").replace("PAIRS", "::1=a");
            let settings = security::from_config(&config(&Vec::from_iter(line.split(' '))));
            assert_eq!(
                security::flags_in_use(&[("a".into(), settings)]).join(" "),
                flags
            );
        }
    }
}
