//! Runs `raftlookupd health`: sends a probe to one member, for the health checks of containers and
//! for scripts.
//!
//! By default, it finds the member that runs in the same container, which may have been started with any
//! `--http-address`, or only with `--https-address`.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::Duration;

use clap::{Args, ValueEnum};
use hyper::Method;
use hyper::header::HeaderMap;
use rustls::ClientConfig;

use crate::cli::client::address::Address;
use crate::cli::client::credentials::{CONNECTION_HEADING, TlsArgs};
use crate::cli::client::endpoints_from_environment;
use crate::cli::client::transport::member_client;
use crate::cli::output::{print_note, print_text};
use crate::config;
use crate::config::{ENDPOINTS_VAR, Invocation, TlsFiles};
use crate::error::{CliError, FailureKind};
use crate::net::address::split_host_port;
use crate::security::tls;
use crate::text::escape::escape;
use crate::text::secret_path::describe_read_error;
use crate::text::user_file;

/// Returns the flags of the member that a program starts with these arguments, if it starts one.
type MemberFlagsParser = fn(&OsStr, Vec<OsString>) -> Option<Vec<OsString>>;

/// Timeout for the whole request. A member responds to a probe within 100 ms in every state.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

const MAX_RESPONSE_BYTES: usize = 64 * 1024;

/// Checks whether a member is ready
///
/// In a container, it finds the member's address by the flags, the environment and the configuration
/// file that the member was started with.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  raftlookupd health
  until raftlookupd health --probe=sync; do sleep 1; done   after a restart
Exit status: 0 passed, 1 failed, 3 the member does not respond.")]
pub(crate) struct HealthCommand {
    /// HTTP address of the member [default: the member in this container, or RAFTLOOKUPD_ENDPOINTS if it contains a
    /// single address, or 127.0.0.1:4161]
    #[arg(long, alias = "endpoints", value_name = "ADDRESS", value_parser = Address::parse, help_heading = CONNECTION_HEADING, display_order = 0)]
    endpoint: Option<Address>,
    #[command(flatten)]
    tls_args: TlsArgs,
    /// What to check
    #[arg(long, value_enum, default_value_t = Probe::Ready)]
    probe: Probe,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Probe {
    /// The process serves requests
    Live,
    /// The member has loaded its data and serves lookups
    Ready,
    /// The member is ready, follows a leader that has a quorum, and is up to date
    Sync,
}

/// Sends the probe, and prints a line.
pub(crate) async fn run(health: HealthCommand, parse: MemberFlagsParser) -> Result<(), CliError> {
    let command_line = std::fs::read(PID_1_CMDLINE_PATH).unwrap_or_default();
    let flags = member_flags(&command_line, parse);
    let endpoint = match health.endpoint {
        // A container's check is about its own member, wherever the other commands are sent.
        None if flags.is_none() => endpoint_from_environment()?,
        endpoint => endpoint,
    };
    let (endpoint, tls) = match endpoint {
        Some(endpoint) => {
            let endpoints = [endpoint.clone()];
            (endpoint, health.tls_args.client_config(&endpoints))
        }
        None => {
            let member = find_local_member(flags.unwrap_or_default())?;
            let tls = member.client_tls(&health.tls_args);
            (member.address, tls)
        }
    };
    let tls = tls.map_err(CliError::other)?;
    let client = member_client(tls, RESPONSE_TIMEOUT, HeaderMap::new(), None);
    let url = match health.probe {
        Probe::Live => endpoint.url("/livez", &[]),
        Probe::Ready => endpoint.url("/readyz", &[]),
        Probe::Sync => endpoint.url("/readyz", &[("sync", "")]),
    };
    let sent = client.request(&Method::GET, &url, MAX_RESPONSE_BYTES, RESPONSE_TIMEOUT);
    let unreachable =
        |reason| CliError::new(FailureKind::Unreachable, format!("{endpoint}: {reason}"));
    let response = sent.await.map_err(unreachable)?;
    if response.status.is_success() {
        return print_text("ok\n");
    }
    let report = String::from_utf8_lossy(&response.body);
    let reason = failed_checks(&report, response.status.as_u16());
    Err(CliError::other(escape(&reason)))
}

/// The endpoint in the environment. A list names a cluster, and does not say which member to check.
fn endpoint_from_environment() -> Result<Option<Address>, CliError> {
    let mut endpoints = endpoints_from_environment()?.unwrap_or_default();
    if endpoints.len() > 1 {
        print_note(&format!(
            "{ENDPOINTS_VAR} has several addresses, so this machine's member is checked; --endpoint selects another"
        ));
        return Ok(None);
    }
    Ok(endpoints.pop())
}

/// Extracts the failed checks from a probe's response: `leader: no leader with a quorum is known`.
fn failed_checks(report: &str, status: u16) -> String {
    let failures: Vec<String> = report
        .lines()
        .filter_map(|line| line.strip_prefix("[-]"))
        .map(|check| check.replacen(" failed: ", ": ", 1))
        .collect();
    if failures.is_empty() {
        format!("responded with {status}; is this a raftlookupd?")
    } else {
        failures.join("; ")
    }
}

/// The first process of a container: the member, or an init process that names it in its arguments.
const PID_1_CMDLINE_PATH: &str = "/proc/1/cmdline";

/// The names of the program. Images for NSQ call it nsqlookupd.
const PROGRAM_NAMES: [&str; 2] = ["raftlookupd", "nsqlookupd"];

/// The member in this container.
struct LocalMember {
    address: Address,
    /// Its certificate, if it only serves HTTPS.
    tls: Option<TlsFiles>,
}

impl LocalMember {
    /// Returns the TLS settings for requests to this member. If the member requires a client certificate and the flags
    /// name none, its own is presented.
    fn client_tls(&self, tls_args: &TlsArgs) -> Result<ClientConfig, String> {
        let read = |file: &Path| {
            user_file::read_again(file).map_err(|error| {
                let reason = describe_read_error(file, &error);
                format!("{reason}; use --cert-file and --key-file")
            })
        };
        let named = tls_args.files();
        let identity = match (named.read_identity()?, &self.tls) {
            (None, Some(files)) if files.ca_file.is_some() => {
                Some((read(&files.certificate)?, read(&files.key)?))
            }
            (identity, _) => identity,
        };
        tls::local_probe_config(identity).map_err(|error| named.describe(&error))
    }
}

/// Finds the member's address from its flags and this process's environment.
fn find_local_member(flags: Vec<OsString>) -> Result<LocalMember, CliError> {
    let not_found = |reason: String| {
        CliError::other(reason).context("cannot find the member's address, use --endpoint")
    };
    // The member has emptied any pipe among its files.
    let invocation = config::load_with_warnings(
        flags,
        std::env::vars_os(),
        "localhost",
        user_file::read_again,
        &mut Vec::new(),
    );
    let invocation = invocation.map_err(|error| not_found(error.to_string()))?;
    let Invocation::Member { config, .. } = invocation else {
        return Err(not_found("no member is running on this machine".into()));
    };
    let (scheme, listen_address, tls) = match (config.http_address(), config.https_address()) {
        (Some(address), _) => ("http", address, None),
        (None, Some(address)) => ("https", address, config.tls_files()),
        (None, None) => return Err(not_found("the member does not serve HTTP".into())),
    };
    let url = format!("{scheme}://{}", dial_address(listen_address));
    let address = Address::parse(&url).map_err(not_found)?;
    Ok(LocalMember { address, tls })
}

/// Returns the member's flags from a command line of NUL-terminated arguments; `None` if it does not run a member.
fn member_flags(command_line: &[u8], parse: MemberFlagsParser) -> Option<Vec<OsString>> {
    // Empty arguments are values, as in `--log-prefix ""`.
    let terminated = command_line.strip_suffix(b"\0").unwrap_or(command_line);
    let mut args = terminated.split(|byte| *byte == 0).map(OsStr::from_bytes);
    let program = args.find(|arg| {
        let name = Path::new(arg).file_name().and_then(OsStr::to_str);
        name.is_some_and(|name| PROGRAM_NAMES.contains(&name))
    })?;
    parse(program, args.map(OsStr::to_os_string).collect())
}

/// Converts an address to listen on to one that can be dialled.
fn dial_address(listen_address: &str) -> String {
    match split_host_port(listen_address) {
        Ok(("" | "0.0.0.0", port)) => format!("127.0.0.1:{port}"),
        Ok(("::", port)) => format!("[::1]:{port}"),
        _ => listen_address.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_checks_are_listed() {
        let report = "[+]loaded ok\n[-]leader failed: none is known\n[-]sync failed: late\n\
                      readyz check failed\n";
        let failed = failed_checks(report, 503);
        assert_eq!(failed, "leader: none is known; sync: late");
        let other = failed_checks("{\"message\":\"NOT_FOUND\"}", 404);
        assert_eq!(other, "responded with 404; is this a raftlookupd?");
    }

    #[test]
    fn member_flags_are_found_in_a_command_line() {
        for (line, expected) in [
            ("raftlookupd\0--name=a\0", &["--name=a"][..]),
            (
                "/nsqlookupd\0-http-address\0:5161\0",
                &["-http-address", ":5161"],
            ),
            (
                "/sbin/docker-init\0--\0/nsqlookupd\0--name=a\0",
                &["--name=a"],
            ),
            (
                "raftlookupd\0--log-prefix\0\0--name\0\0",
                &["--log-prefix", "", "--name", ""],
            ),
            ("raftlookupd\0", &[]),
        ] {
            assert_eq!(
                member_flags(line.as_bytes(), crate::cli::parse_member_flags).unwrap(),
                expected,
                "{line}"
            );
        }
        for line in [
            "/usr/lib/systemd/systemd\0--system\0",
            "raftlookupd\0health\0",
            "",
        ] {
            assert_eq!(
                member_flags(line.as_bytes(), crate::cli::parse_member_flags),
                None,
                "{line}"
            );
        }
    }

    #[test]
    fn wildcard_addresses_are_dialled_on_loopback() {
        for (listen_address, expected) in [
            ("0.0.0.0:4161", "127.0.0.1:4161"),
            (":5161", "127.0.0.1:5161"),
            ("[::]:4161", "[::1]:4161"),
            ("10.0.0.7:4161", "10.0.0.7:4161"),
            ("[fd00::7]:4161", "[fd00::7]:4161"),
        ] {
            assert_eq!(dial_address(listen_address), expected);
        }
    }

    #[test]
    fn a_configuration_that_is_no_regular_file_is_not_read_again() {
        // Nobody writes to this pipe, so reading it would never end.
        let (reader, _writer) = std::io::pipe().unwrap();
        let directory = tempfile::tempdir().unwrap();
        let pipe = directory.path().join("pipe");
        let descriptor = std::os::fd::AsRawFd::as_raw_fd(&reader);
        std::os::unix::fs::symlink(format!("/dev/fd/{descriptor}"), &pipe).unwrap();
        let flags = vec![format!("--config={}", pipe.display()).into()];
        let reason = find_local_member(flags).err().unwrap().reason;
        assert!(reason.contains("use --endpoint"), "{reason}");
        assert!(reason.contains("not a regular file"), "{reason}");
        assert!(find_local_member(vec!["--config=/dev/null".into()]).is_ok());
    }
}
