//! Declares each setting of a member with its default, and parses settings of every source in one form, `--flag=value`.
//! The flag, the environment variable, the configuration key and the usage text are derived from the declaration.

use std::any::TypeId;
use std::ops::Range;
use std::path::PathBuf;
use std::time::Duration;

use byte_unit::Byte;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, ArgAction, CommandFactory, Parser};
use raftlookupd_raft::Networks;

use crate::config::announce_allow::AnnounceAllowList;
use crate::config::initial_cluster::{InitialCluster, parse_initial_cluster, parse_member_name};
use crate::config::nsqd_ack::NsqdAck;
use crate::error::{Error, Result};
use crate::logging::{LogFormat, LogLevel};
use crate::net::address::check_host_port;
use crate::text::durations::{parse_duration, parse_duration_with_days, parse_range};

/// The help heading of nsqlookupd's flags.
pub(super) const NSQLOOKUPD_HEADING: &str = "nsqlookupd";

// The help headings of raftlookupd's own flags. Flags with the same heading must be declared together.
const CLUSTER_HEADING: &str = "Member and cluster";
const PEER_SECURITY_HEADING: &str = "Security between members";
const CLIENT_SECURITY_HEADING: &str = "Security for nsqds and HTTP clients";
const REPAIR_HEADING: &str = "Repairing channels on nsqds";
const DATA_HEADING: &str = "Retention, backups and storage";
const LIMITS_HEADING: &str = "Limits";
const TIMING_HEADING: &str = "Latency and timeouts";
const LOGGING_HEADING: &str = "Logging";

/// The configuration of a member. Settings that depend on others are read through its methods.
// The value names are those of Go's flag package, as in nsqlookupd's usage text; they also determine the types in the
// configuration file.
#[derive(Debug, PartialEq, Eq, Parser)]
#[command(
    name = "raftlookupd",
    no_binary_name = true,
    args_override_self = true,
    disable_help_flag = true,
    disable_version_flag = true
)]
#[allow(rustdoc::invalid_html_tags)] // nsqlookupd's help has `<addr>:<port>`
pub struct Config {
    /// address of this lookupd node, (default to the OS hostname)
    #[arg(long, value_name = "string", help_heading = NSQLOOKUPD_HEADING)]
    pub(super) broadcast_address: Option<String>,
    /// path to config file
    #[arg(long, value_name = "string", help_heading = NSQLOOKUPD_HEADING)]
    pub(super) config: Option<String>,
    /// <addr>:<port> to listen on for HTTP clients
    #[arg(long, value_name = "string", help_heading = NSQLOOKUPD_HEADING)]
    #[arg(default_value = "0.0.0.0:4161")]
    pub(super) http_address: String,
    /// duration of time a producer will remain in the active list since its last ping
    #[arg(long, value_name = "duration", help_heading = NSQLOOKUPD_HEADING, value_parser = parse_duration)]
    #[arg(default_value = "5m0s")]
    pub(crate) inactive_producer_timeout: Duration,
    /// set log verbosity: debug, info, warn, error, or fatal
    #[arg(long, value_name = "value", help_heading = NSQLOOKUPD_HEADING)]
    #[arg(default_value = "INFO")]
    pub(super) log_level: LogLevel,
    /// log message prefix
    #[arg(long, value_name = "string", help_heading = NSQLOOKUPD_HEADING)]
    #[arg(default_value = "[nsqlookupd] ")]
    pub(super) log_prefix: String,
    /// <addr>:<port> to listen on for TCP clients
    #[arg(long, value_name = "string", help_heading = NSQLOOKUPD_HEADING)]
    #[arg(default_value = "0.0.0.0:4160")]
    pub(crate) tcp_address: String,
    /// duration of time a producer will remain tombstoned if registration remains
    #[arg(long, value_name = "duration", help_heading = NSQLOOKUPD_HEADING, value_parser = parse_duration)]
    #[arg(default_value = "45s")]
    pub(crate) tombstone_lifetime: Duration,
    /// [deprecated] has no effect, use --log-level
    #[arg(long, value_name = "bool", help_heading = NSQLOOKUPD_HEADING)]
    pub(super) verbose: Option<bool>,
    /// print version string
    #[arg(long, value_name = "bool", help_heading = NSQLOOKUPD_HEADING)]
    pub(super) version: Option<bool>,

    /// member name, unique in the cluster (default: the hostname)
    #[arg(long, value_name = "string", help_heading = CLUSTER_HEADING, value_parser = parse_member_name)]
    pub(super) name: Option<String>,
    /// directory for persistent state (default: ./raftlookupd-data; if that belongs to a member with another port in
    /// --tcp-address, ./raftlookupd-data-PORT)
    #[arg(long, value_name = "string", help_heading = CLUSTER_HEADING, value_parser = parse_dir)]
    pub(crate) data_path: Option<PathBuf>,
    /// initial members as name=host:port,..., with their peer ports; must be the same on every
    /// member (default: a cluster of one)
    #[arg(long, value_name = "string", help_heading = CLUSTER_HEADING, value_parser = parse_initial_cluster)]
    pub(crate) initial_cluster: Option<InitialCluster>,
    /// <addr>:<port> to listen on for other members (default: 0.0.0.0:4162; none for a cluster of
    /// one)
    #[arg(long, value_name = "string", help_heading = CLUSTER_HEADING)]
    pub(crate) peer_address: Option<String>,
    /// host:port at which other members reach this member (default: its entry in --initial-cluster, or the broadcast
    /// address with the port of --peer-address)
    #[arg(long, value_name = "string", help_heading = CLUSTER_HEADING, value_parser = parse_host_port)]
    pub(super) peer_broadcast_address: Option<String>,

    /// file containing the shared secret with which members authenticate each other; must be the same on every member
    /// (default: none)
    #[arg(long, value_name = "string", help_heading = PEER_SECURITY_HEADING, value_parser = parse_file)]
    pub(crate) cluster_secret_file: Option<PathBuf>,
    /// certificate for TLS between members, as a PEM file (default: no TLS)
    #[arg(long, value_name = "string", help_heading = PEER_SECURITY_HEADING, value_parser = parse_file)]
    pub(super) peer_tls_cert: Option<PathBuf>,
    /// private key for --peer-tls-cert
    #[arg(long, value_name = "string", help_heading = PEER_SECURITY_HEADING, value_parser = parse_file)]
    pub(super) peer_tls_key: Option<PathBuf>,
    /// CA certificate for verifying the certificates of other members
    #[arg(long, value_name = "string", help_heading = PEER_SECURITY_HEADING, value_parser = parse_file)]
    pub(super) peer_tls_root_ca_file: Option<PathBuf>,
    /// addresses or networks that other members may connect from. Required unless the members have a secret or TLS, or
    /// listen for each other only on loopback
    #[arg(long, value_name = "string", help_heading = PEER_SECURITY_HEADING, value_parser = Networks::parse)]
    pub(crate) peer_allow: Option<Networks>,

    /// file containing the access tokens of HTTP clients, as printed by `raftlookupd token`; reloaded when it changes
    /// (default: none; backups, membership changes, profiles and the log level then need local.token from the data
    /// path)
    #[arg(long, value_name = "string", help_heading = CLIENT_SECURITY_HEADING, value_parser = parse_file)]
    pub(crate) auth_file: Option<PathBuf>,
    /// <addr>:<port> to listen on for HTTPS clients; --http-address=- turns plain HTTP off
    /// (default: none)
    #[arg(long, value_name = "string", help_heading = CLIENT_SECURITY_HEADING)]
    pub(super) https_address: Option<String>,
    /// certificate for HTTPS, and for nsqds that use TLS, as a PEM file
    #[arg(long, value_name = "string", help_heading = CLIENT_SECURITY_HEADING, value_parser = parse_file)]
    pub(super) tls_cert: Option<PathBuf>,
    /// private key for --tls-cert
    #[arg(long, value_name = "string", help_heading = CLIENT_SECURITY_HEADING, value_parser = parse_file)]
    pub(super) tls_key: Option<PathBuf>,
    /// CA certificate for verifying client certificates
    #[arg(long, value_name = "string", help_heading = CLIENT_SECURITY_HEADING, value_parser = parse_file)]
    pub(super) tls_root_ca_file: Option<PathBuf>,
    /// set to require-verify to require TLS clients to present a certificate issued by --tls-root-ca-file (default: no
    /// client certificate required)
    #[arg(long, value_name = "string", help_heading = CLIENT_SECURITY_HEADING, value_parser = parse_policy)]
    pub(super) tls_client_auth_policy: Option<ClientAuthPolicy>,
    /// networks that nsqds may connect from, such as 10.0.0.0/8,... (default: all)
    #[arg(long, value_name = "string", help_heading = CLIENT_SECURITY_HEADING, value_parser = Networks::parse)]
    pub(crate) tcp_allow: Option<Networks>,
    /// networks that HTTP clients may connect from; nsqds are HTTP clients too (default: all)
    #[arg(long, value_name = "string", help_heading = CLIENT_SECURITY_HEADING, value_parser = Networks::parse)]
    pub(crate) http_allow: Option<Networks>,
    /// broadcast addresses that nsqds may announce, as NETWORK=ADDRESS,... with host names, *.domain
    /// or networks as addresses (default: any)
    #[arg(long, value_name = "string", help_heading = CLIENT_SECURITY_HEADING, value_parser = AnnounceAllowList::parse)]
    pub(crate) announce_allow: Option<AnnounceAllowList>,

    /// create missing channels on the nsqds, through their HTTP ports. Lookups return an nsqd for a new topic only
    /// after the topic has its channels on that nsqd. Also adopt the nsqds of a failed member. With off, channels can miss the
    /// first messages of a starting nsqd
    #[arg(long, value_name = "on|off", help_heading = REPAIR_HEADING, value_parser = parse_on_off)]
    #[arg(default_value = "on", action = ArgAction::Set)]
    pub(crate) repair_channels: bool,
    /// networks in which the member may connect to the broadcast address of an nsqd that is behind a load balancer or
    /// proxy (default: none; it connects only to the address that the nsqd connects from)
    #[arg(long, value_name = "string", help_heading = REPAIR_HEADING, value_parser = Networks::parse)]
    pub(crate) repair_allow: Option<Networks>,
    /// CA certificate for verifying nsqds that run with --tls-required (default: the system's CAs)
    #[arg(long, value_name = "string", help_heading = REPAIR_HEADING, value_parser = parse_file)]
    pub(crate) nsqd_tls_root_ca_file: Option<PathBuf>,
    /// client certificate for nsqds that require one, as a PEM file
    #[arg(long, value_name = "string", help_heading = REPAIR_HEADING, value_parser = parse_file)]
    pub(crate) nsqd_tls_cert: Option<PathBuf>,
    /// private key for --nsqd-tls-cert
    #[arg(long, value_name = "string", help_heading = REPAIR_HEADING, value_parser = parse_file)]
    pub(crate) nsqd_tls_key: Option<PathBuf>,

    /// how long topics and channels are kept after their last nsqd is gone; 0s keeps them
    /// indefinitely
    #[arg(long, value_name = "duration", help_heading = DATA_HEADING, value_parser = parse_duration_with_days)]
    #[arg(default_value = "0s")]
    pub(crate) registration_retention: Duration,
    /// existing directory for scheduled backups, which the leader writes; set it on every member
    /// (default: no scheduled backups)
    #[arg(long, value_name = "string", help_heading = DATA_HEADING, value_parser = parse_dir)]
    pub(super) backup_folder: Option<PathBuf>,
    /// interval between scheduled backups
    #[arg(long, value_name = "duration", help_heading = DATA_HEADING, value_parser = parse_duration_with_days)]
    #[arg(default_value = "24h0m0s")]
    pub(super) backup_interval: Duration,
    /// number of scheduled backups to keep; older ones are removed
    #[arg(long, value_name = "int", help_heading = DATA_HEADING, value_parser = parse_count)]
    #[arg(default_value = "7")]
    pub(super) backup_keep: u64,
    /// interval between background checks that find and repair damage in log and snapshot files; 0s disables them
    #[arg(long, value_name = "duration", help_heading = DATA_HEADING, value_parser = parse_duration_with_days)]
    #[arg(default_value = "24h0m0s")]
    pub(crate) scrub_interval: Duration,
    /// number of log entries between snapshots; older entries are purged
    #[arg(long, value_name = "int", help_heading = DATA_HEADING, value_parser = parse_count)]
    #[arg(default_value = "10000")]
    pub(crate) snapshot_count: u64,

    /// minimum free disk space in bytes; below it, this member accepts only deletes (default: 67108864, or 5% of the
    /// disk if that is less; 0 disables the check)
    #[arg(long, value_name = "int", help_heading = LIMITS_HEADING, value_parser = parse_bytes)]
    pub(crate) min_free_bytes: Option<u64>,
    /// maximum memory use in bytes; above it, this member accepts only deletes (default: 75% of the memory of the
    /// machine or container; 0 disables the check)
    #[arg(long, value_name = "int", help_heading = LIMITS_HEADING, value_parser = parse_bytes)]
    pub(crate) max_memory_bytes: Option<u64>,
    /// maximum number of connections per client to each of the TCP and HTTP ports (default: no limit; when a port is
    /// full, the member closes an idle connection, or else a connection of the client with the most connections)
    #[arg(long, value_name = "int", help_heading = LIMITS_HEADING, value_parser = parse_count)]
    pub(crate) max_connections_per_client: Option<u64>,
    /// maximum number of HTTP requests per second per client; excess requests get status 429 (default: no limit)
    #[arg(long, value_name = "int", help_heading = LIMITS_HEADING, value_parser = parse_count)]
    pub(crate) max_request_rate_per_client: Option<u64>,

    /// when an nsqd gets OK for a registration. With receipt, the nsqd gets OK at once, and lookups at this member wait
    /// instead. With commit, the nsqd waits until a majority has stored the registration
    #[arg(long, value_name = "commit|receipt", help_heading = TIMING_HEADING)]
    #[arg(default_value = "receipt")]
    pub(crate) nsqd_ack: NsqdAck,
    /// with --nsqd-ack=commit, speed up the start of an nsqd that has many topics and channels. Until its first PING,
    /// the nsqd does not wait when it registers a name that is already listed. It gets E_UNAVAILABLE, which nsqd
    /// ignores, and the registration is committed shortly afterwards
    #[arg(long, value_name = "on|off", help_heading = TIMING_HEADING, value_parser = parse_on_off)]
    #[arg(default_value = "off", action = ArgAction::Set)]
    pub(crate) fast_nsqd_start: bool,
    /// speed up lookups by reusing a leader check for 5ms, unless the registry changes. Set it on every member, and
    /// only if their machines are never paused or migrated
    #[arg(long, value_name = "on|off", help_heading = TIMING_HEADING, value_parser = parse_on_off)]
    #[arg(default_value = "off", action = ArgAction::Set)]
    pub(crate) read_lease: bool,
    /// base interval for Raft heartbeats; the leader sends a heartbeat every 1.5 intervals. A value above 500ms only
    /// lengthens the default --election-timeout (default 100ms)
    #[arg(long, value_name = "duration", help_heading = TIMING_HEADING, value_parser = parse_duration_with_days)]
    pub(super) heartbeat_interval: Option<Duration>,
    /// election timeout as MIN..MAX. Followers elect a new leader after MAX without a heartbeat, or slightly later if
    /// the leader's process is still running. MIN is the timeout for responses between members, so it must exceed their
    /// round-trip time. The defaults grow with --heartbeat-interval (default 250ms..400ms)
    #[arg(long, value_name = "range", help_heading = TIMING_HEADING, value_parser = parse_range)]
    pub(super) election_timeout: Option<Range<Duration>>,

    /// log format: text (as in nsqlookupd) or json
    #[arg(long, value_name = "value", help_heading = LOGGING_HEADING)]
    #[arg(default_value = "text")]
    pub(super) log_format: LogFormat,

    /// Stop when standard input ends. `raftlookupd dev` starts its members with it: a pipe ends even
    /// if its writer is killed with SIGKILL.
    #[arg(long, value_name = "bool", hide = true)]
    #[arg(default_value = "false", action = ArgAction::Set)]
    pub stop_on_stdin_eof: bool,

    /// The machine's name, which is not a setting.
    #[arg(skip)]
    pub(crate) hostname: String,
    /// What the configuration file contained, in the canonical form.
    #[arg(skip)]
    pub(super) file_settings: Vec<String>,
    /// The settings of the environment and the command line, which override those of the file.
    #[arg(skip)]
    pub(super) overrides: Vec<String>,
}

/// Whether TLS clients need a certificate. nsqd also has `require`, which accepts any certificate
/// and so proves nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ClientAuthPolicy {
    None,
    RequireVerify,
}

/// Returns the declared flags.
pub(super) fn declared_flags() -> Vec<Arg> {
    Config::command().get_arguments().cloned().collect()
}

/// Returns the name of a flag's type.
pub(super) fn type_name(flag: &Arg) -> &str {
    flag.get_value_names()
        .unwrap_or_default()
        .first()
        .map_or("", |name| name.as_str())
}

/// Whether the flag's value is a list separated by commas. In the file it can also be a list or, if its entries have the
/// form `a=b`, a table.
pub(super) fn takes_list(flag: &Arg) -> bool {
    let lists = [
        TypeId::of::<Networks>(),
        TypeId::of::<AnnounceAllowList>(),
        TypeId::of::<InitialCluster>(),
    ];
    lists
        .iter()
        .any(|list| flag.get_value_parser().type_id() == *list)
}

fn parse_on_off(text: &str) -> std::result::Result<bool, &'static str> {
    match text {
        // YAML turns `on` and `off` into `true` and `false`.
        "on" | "true" => Ok(true),
        "off" | "false" => Ok(false),
        _ => Err("must be on or off"),
    }
}

pub(crate) fn parse_host_port(text: &str) -> std::result::Result<String, String> {
    check_host_port(text).map(|()| text.into())
}

fn parse_dir(text: &str) -> std::result::Result<PathBuf, String> {
    if text.is_empty() {
        return Err("must name a directory".into());
    }
    Ok(text.into())
}

fn parse_file(text: &str) -> std::result::Result<PathBuf, String> {
    if text.is_empty() {
        return Err("must name a file".into());
    }
    Ok(text.into())
}

fn parse_policy(text: &str) -> std::result::Result<ClientAuthPolicy, String> {
    match text {
        "" => Ok(ClientAuthPolicy::None),
        "require-verify" => Ok(ClientAuthPolicy::RequireVerify),
        _ => Err("must be require-verify, or empty".into()),
    }
}

fn parse_count(text: &str) -> std::result::Result<u64, String> {
    match text.parse() {
        Ok(count @ 1..) => Ok(count),
        _ => Err("must be a whole number above 0".into()),
    }
}

fn parse_bytes(text: &str) -> std::result::Result<u64, String> {
    // A unit such as `M` is ambiguous: it is decimal in some programs and binary in others. Bits are refused as well.
    let is_unambiguous = text.ends_with(|c| matches!(c, '0'..='9' | 'b' | 'B' | 'i' | 'I'));
    let ignore_case = true;
    let size = Byte::parse_str(text, ignore_case).ok();
    let bytes = size
        .filter(|_| is_unambiguous)
        .and_then(Byte::as_u64_checked);
    bytes.ok_or_else(|| "must be a number of bytes, like 67108864, 64MB or 64MiB".into())
}

/// The source of a value, for error messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Source {
    CommandLine,
    Environment,
    File,
}

/// `--name=value`, the form in which clap parses settings of every source.
pub(super) fn canonical_setting(name: &str, value: &str) -> String {
    format!("--{name}={value}")
}

/// The name and the value of a setting in the canonical form.
pub(super) fn split_setting(setting: &str) -> Option<(&str, &str)> {
    setting.strip_prefix("--")?.split_once('=')
}

/// Returns the environment variable for a flag.
pub(super) fn env_var_name(name: &str) -> String {
    format!("RAFTLOOKUPD_{}", config_key(name).to_uppercase())
}

/// Returns the configuration key for a flag.
pub(super) fn config_key(name: &str) -> String {
    name.replace('-', "_")
}

impl Config {
    /// Parses settings in the canonical form. If a setting is repeated, the last value wins.
    pub(super) fn parse_canonical(settings: &[String], source: Source) -> Result<Config> {
        Config::try_parse_from(settings).map_err(|error| convert_clap_error(&error, source))
    }
}

fn convert_clap_error(error: &clap::Error, source: Source) -> Error {
    let context = |kind| match error.get(kind) {
        Some(ContextValue::String(text)) => text.as_str(),
        _ => "",
    };
    if !matches!(
        error.kind(),
        ErrorKind::ValueValidation | ErrorKind::InvalidValue
    ) {
        // Unexpected, because the settings are canonical and their names are known.
        return Error::Usage(error.to_string().trim_end().replace('\n', " "));
    }
    // "--tombstone-lifetime <duration>"
    let flag = context(ContextKind::InvalidArg).trim_start_matches('-');
    let flag = flag.split(' ').next().unwrap_or(flag);
    let value = context(ContextKind::InvalidValue).to_string();
    let reason =
        std::error::Error::source(error).map_or("parse error".into(), |reason| reason.to_string());
    match source {
        Source::CommandLine => Error::Usage(format!(
            "invalid value {value:?} for flag -{flag}: {reason}"
        )),
        Source::Environment => {
            let name = env_var_name(flag);
            Error::Usage(format!("invalid value {value:?} for {name}: {reason}"))
        }
        Source::File if flag == "log-level" => Error::ConfigLogLevel { value, reason },
        Source::File => Error::ConfigValue {
            key: config_key(flag),
            value,
            reason,
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_parsed_with_units() {
        for (text, bytes) in [
            ("0", Some(0)),
            ("67108864", Some(64 << 20)),
            ("64MiB", Some(64 << 20)),
            ("64Mi", Some(64 << 20)),
            ("64 MB", Some(64_000_000)),
            ("1.5gb", Some(1_500_000_000)),
            ("18446744073709551615", Some(u64::MAX)),
            ("64M", None),
            ("64Mbit", None),
            ("MB", None),
            ("-1", None),
            ("1e3", None),
            ("64MB MB", None),
            ("99999999999TB", None),
        ] {
            assert_eq!(parse_bytes(text).ok(), bytes, "{text}");
        }
    }

    #[test]
    fn each_unit_means_bytes_in_either_case() {
        for (units, factor) in [
            (&["", "B"][..], 1),
            (&["KB", "kB", "Kb"], 1_000),
            (&["MB", "Mb"], 1_000_000),
            (&["GB", "Gb"], 1_000_000_000),
            (&["TB", "Tb"], 1_000_000_000_000),
            (&["KiB", "Ki"], 1 << 10),
            (&["MiB", "Mi"], 1 << 20),
            (&["GiB", "Gi"], 1 << 30),
            (&["TiB", "Ti"], 1 << 40),
        ] {
            for unit in units {
                for text in [format!("64{unit}"), format!("64 {unit}")] {
                    for text in [text.to_lowercase(), text.to_uppercase(), text] {
                        assert_eq!(parse_bytes(text.trim()), Ok(64 * factor), "{text}");
                    }
                }
            }
        }
    }

    #[test]
    fn the_declaration_is_valid() {
        Config::command().debug_assert();
        for flag in declared_flags() {
            assert!(!type_name(&flag).is_empty(), "{flag:?}");
        }
    }

    #[test]
    fn errors_name_the_invalid_value_and_its_source() {
        use Source::{CommandLine, Environment, File};
        for (setting, source, text) in [
            (
                "--inactive-producer-timeout=",
                CommandLine,
                "invalid value \"\" for flag -inactive-producer-timeout: parse error",
            ),
            (
                "--log-format=xml",
                CommandLine,
                "invalid value \"xml\" for flag -log-format: must be text or json",
            ),
            (
                "--name=a,b",
                Environment,
                "invalid value \"a,b\" for RAFTLOOKUPD_NAME: a name must not be empty",
            ),
            (
                "--snapshot-count=0",
                CommandLine,
                "invalid value \"0\" for flag -snapshot-count: must be a whole number above 0",
            ),
            (
                "--peer-broadcast-address=host",
                CommandLine,
                "an address must be host:port",
            ),
            (
                "--data-path=",
                CommandLine,
                "invalid value \"\" for flag -data-path: must name a directory",
            ),
            ("--log-level=5", File, "failed parsing log_level 5 - "),
            (
                "--tombstone-lifetime=soon",
                File,
                "failed to coerce value for tombstone_lifetime (soon) - parse error",
            ),
        ] {
            let error = Config::parse_canonical(&[setting.into()], source).unwrap_err();
            assert!(error.to_string().contains(text), "{error}");
        }
    }

    #[test]
    fn the_last_value_wins() {
        let settings = ["--name=a", "--name=b", "--log-prefix=--x=y"].map(String::from);
        let flags = Config::parse_canonical(&settings, Source::CommandLine).unwrap();
        assert_eq!(flags.name.as_deref(), Some("b"));
        assert_eq!(flags.log_prefix, "--x=y");
    }
}
