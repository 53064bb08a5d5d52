//! Derives the settings that depend on several flags, and checks that the flags are consistent.

use std::ops::Range;
use std::path::PathBuf;
use std::time::Duration;

use crate::config::flags::{ClientAuthPolicy, Config, Source};
use crate::config::initial_cluster::parse_member_name;
use crate::error::{Error, Result};
use crate::logging::LogSettings;
use crate::net::address::join_host_port;
use crate::text::durations::format_duration;
use crate::text::secret_path::show_path;

const DEFAULT_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(100);

const DEFAULT_ELECTION_TIMEOUT: Range<Duration> =
    Duration::from_millis(250)..Duration::from_millis(400);

/// Turns plain HTTP off.
const DISABLED_ADDRESS: &str = "-";

/// Minimum time between two backups.
const MIN_BACKUP_INTERVAL: Duration = Duration::from_secs(1);

/// When and where the leader writes backups.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackupSchedule {
    /// The directory, which must exist.
    pub dir: PathBuf,
    /// Time between two backups.
    pub interval: Duration,
    /// Number of backups to keep.
    pub keep: usize,
}

/// The files of a certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsFiles {
    /// The certificate, followed by those of its issuers.
    pub certificate: PathBuf,
    /// Its private key.
    pub key: PathBuf,
    /// The CAs that must have issued the other end's certificate; `None` if the other end needs no certificate.
    pub ca_file: Option<PathBuf>,
}

impl Config {
    /// The configuration file that was read.
    pub(crate) fn file(&self) -> Option<&str> {
        self.config.as_deref().filter(|path| !path.is_empty())
    }

    /// The member's name, unique in the cluster.
    pub(crate) fn name(&self) -> &str {
        self.name.as_deref().unwrap_or(&self.hostname)
    }

    /// Sent to nsqds in the response to IDENTIFY; may be empty, as in nsqlookupd.
    pub(crate) fn broadcast_address(&self) -> &str {
        self.broadcast_address.as_deref().unwrap_or(&self.hostname)
    }

    /// The address at which other members reach this one if it listens on this port.
    pub(crate) fn peer_broadcast_address(&self, port: u16) -> String {
        let listed = || self.initial_cluster.as_ref()?.get(self.name()).cloned();
        self.peer_broadcast_address
            .clone()
            .or_else(listed)
            .unwrap_or_else(|| match self.broadcast_address() {
                "" => join_host_port(&self.hostname, port),
                host => join_host_port(host, port),
            })
    }

    /// Where HTTP clients connect; `None` if they must use HTTPS.
    pub(crate) fn http_address(&self) -> Option<&str> {
        (self.http_address != DISABLED_ADDRESS).then_some(&self.http_address)
    }

    /// Where HTTPS clients connect.
    pub(crate) fn https_address(&self) -> Option<&str> {
        let address = self.https_address.as_deref();
        address.filter(|address| !address.is_empty())
    }

    /// Level and format of the log.
    pub fn log_settings(&self) -> LogSettings {
        LogSettings {
            level: self.log_level,
            prefix: self.log_prefix.clone(),
            format: self.log_format,
        }
    }

    /// The heartbeat interval and the election timeout. If only one is given and the other's default would not fit it,
    /// the other is scaled by the ratio of the defaults.
    pub(crate) fn raft_timing(&self) -> (Duration, Range<Duration>) {
        match (self.heartbeat_interval, self.election_timeout.clone()) {
            (Some(heartbeat), Some(election)) => (heartbeat, election),
            (Some(heartbeat), None) if heartbeat > DEFAULT_HEARTBEAT_INTERVAL => {
                (heartbeat, heartbeat * 5 / 2..heartbeat * 4)
            }
            (Some(heartbeat), None) => (heartbeat, DEFAULT_ELECTION_TIMEOUT),
            (None, Some(election)) => {
                let shorter = election.start * 2 / 5;
                (
                    shorter.clamp(Duration::from_millis(1), DEFAULT_HEARTBEAT_INTERVAL),
                    election,
                )
            }
            (None, None) => (DEFAULT_HEARTBEAT_INTERVAL, DEFAULT_ELECTION_TIMEOUT),
        }
    }

    /// The certificate for HTTPS, and for nsqds that use TLS.
    pub(crate) fn tls_files(&self) -> Option<TlsFiles> {
        Some(TlsFiles {
            certificate: self.tls_cert.clone()?,
            key: self.tls_key.clone()?,
            ca_file: self.tls_root_ca_file.clone(),
        })
    }

    /// The certificate for connections between members, which always has a CA file.
    pub(crate) fn peer_tls_files(&self) -> Option<TlsFiles> {
        Some(TlsFiles {
            certificate: self.peer_tls_cert.clone()?,
            key: self.peer_tls_key.clone()?,
            ca_file: Some(self.peer_tls_root_ca_file.clone()?),
        })
    }

    /// The schedule of backups; `None` without a backup directory.
    pub(crate) fn backup_schedule(&self) -> Option<BackupSchedule> {
        Some(BackupSchedule {
            dir: self.backup_folder.clone()?,
            interval: self.backup_interval,
            keep: usize::try_from(self.backup_keep).unwrap_or(usize::MAX),
        })
    }

    /// Completes the configuration for this machine, if its settings are consistent.
    pub(super) fn finalize(mut self, hostname: &str) -> Result<Config> {
        self.hostname = hostname.into();
        self.check_tls()?;
        self.check_peer_tls()?;
        self.check_nsqd_tls()?;
        self.check_backups()?;
        self.check_http()?;
        self.check_timing()?;
        self.check_name()?;
        Ok(self)
    }

    fn check_tls(&self) -> Result<()> {
        let verify = self.tls_client_auth_policy == Some(ClientAuthPolicy::RequireVerify);
        let policy = |reason| invalid_setting("tls-client-auth-policy", "require-verify", reason);
        match (&self.tls_cert, &self.tls_key, &self.tls_root_ca_file) {
            (Some(file), None, _) => {
                invalid_setting("tls-cert", show_path(file), "requires tls-key")
            }
            (None, Some(file), _) => {
                invalid_setting("tls-key", show_path(file), "requires tls-cert")
            }
            (None, None, _) if verify => policy("requires tls-cert, tls-key and tls-root-ca-file"),
            (Some(_), Some(_), None) if verify => policy("requires tls-root-ca-file"),
            // Otherwise the member would seem to verify its clients.
            (Some(_), Some(_), Some(file)) if !verify => {
                let expected_form = "requires tls-client-auth-policy=require-verify";
                invalid_setting("tls-root-ca-file", show_path(file), expected_form)
            }
            _ => Ok(()),
        }
    }

    /// TLS between members needs all three files, or none.
    fn check_peer_tls(&self) -> Result<()> {
        let flags = ["peer-tls-cert", "peer-tls-key", "peer-tls-root-ca-file"];
        let files = [
            &self.peer_tls_cert,
            &self.peer_tls_key,
            &self.peer_tls_root_ca_file,
        ];
        let mut given = flags.into_iter().zip(files).rev();
        match given.find_map(|(flag, file)| Some((flag, file.as_ref()?))) {
            Some((flag, file)) if self.peer_tls_files().is_none() => {
                let others: Vec<_> = flags.into_iter().filter(|other| *other != flag).collect();
                invalid_setting(
                    flag,
                    show_path(file),
                    &format!("requires {}", others.join(" and ")),
                )
            }
            _ => Ok(()),
        }
    }

    fn check_nsqd_tls(&self) -> Result<()> {
        match (&self.nsqd_tls_cert, &self.nsqd_tls_key) {
            (Some(file), None) => {
                invalid_setting("nsqd-tls-cert", show_path(file), "requires nsqd-tls-key")
            }
            (None, Some(file)) => {
                invalid_setting("nsqd-tls-key", show_path(file), "requires nsqd-tls-cert")
            }
            _ => Ok(()),
        }
    }

    fn check_backups(&self) -> Result<()> {
        let interval = format_duration(self.backup_interval);
        if self.backup_interval < MIN_BACKUP_INTERVAL {
            return invalid_setting("backup-interval", interval, "must be at least 1s");
        }
        let defaults = Config::parse_canonical(&[], Source::CommandLine)?;
        match self.backup_folder {
            None if self.backup_interval != defaults.backup_interval => {
                invalid_setting("backup-interval", interval, "requires backup-folder")
            }
            None if self.backup_keep != defaults.backup_keep => {
                invalid_setting("backup-keep", self.backup_keep, "requires backup-folder")
            }
            _ => Ok(()),
        }
    }

    fn check_http(&self) -> Result<()> {
        match (self.http_address(), self.https_address()) {
            (None, None) => {
                invalid_setting("http-address", DISABLED_ADDRESS, "requires https-address")
            }
            (_, Some(address)) if self.tls_files().is_none() => {
                invalid_setting("https-address", address, "requires tls-cert and tls-key")
            }
            _ => Ok(()),
        }
    }

    fn check_timing(&self) -> Result<()> {
        let (heartbeat, election) = self.raft_timing();
        if (Duration::from_millis(1)..election.start).contains(&heartbeat) {
            return Ok(());
        }
        let expected_form = format!(
            "must be at least 1ms, and shorter than the shortest election-timeout, {}",
            format_duration(election.start)
        );
        invalid_setting(
            "heartbeat-interval",
            format_duration(heartbeat),
            &expected_form,
        )
    }

    fn check_name(&self) -> Result<()> {
        let name = self.name();
        if let Err(reason) = parse_member_name(name) {
            return invalid_setting("name", name, &reason);
        }
        match &self.initial_cluster {
            Some(members) if !members.contains_key(name) => {
                let names: Vec<&str> = members.keys().map(String::as_str).collect();
                let names = names.join(", ");
                let expected_form = format!("must be a name that initial-cluster lists: {names}");
                invalid_setting("name", name, &expected_form)
            }
            _ => Ok(()),
        }
    }
}

fn invalid_setting(flag: &'static str, value: impl ToString, reason: &str) -> Result<()> {
    Err(Error::InconsistentSetting {
        flag,
        value: value.to_string(),
        reason: reason.into(),
    })
}
