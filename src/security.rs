//! Loads certificates, the cluster's secret and the tokens of HTTP clients, and replaces them when
//! their files change.
//!
//! - `reload`: values that are read from files, and reloaded when the files change.
//! - `tls`: builds rustls configurations, and checks the member's own certificate. `pem` parses the files, and
//!   `verifiers` has the rules that rustls lacks.
//! - `x509` reads the validity of a certificate, `chain` finds the expiries that matter, and `expiry` warns about them.
//! - `system_cas` reads the CAs that the operating system trusts.
//! - `issuers`: tells `init` which CA has issued a certificate.
//! - `handshake`: accepts TLS handshakes. `describe` explains their errors.
//! - `socket`: the connections of clients and members.

mod chain;
pub(crate) mod describe;
pub(crate) mod expiry;
mod handshake;
pub(crate) mod issuers;
mod pem;
mod reload;
pub(crate) mod socket;
pub(crate) mod system_cas;
pub(crate) mod tls;
mod verifiers;
mod x509;

use std::sync::Arc;

use raftlookupd_raft::{ClusterSecret, Security as PeerSecurity, UnusableFiles};
use rustls::ClientConfig;
use rustls::pki_types::UnixTime;

use crate::auth::{AccessRules, AuthFile, Scope};
use crate::config::{Config, TlsFiles};
use crate::error::Result;
use crate::metrics::Metrics;
use crate::text::toml_file::explain_wrapped_secret;
use crate::text::user_file::{decode, decode_secret};
use pem::{TlsFile, TlsFileError};
use reload::{FileError, Loaded, ParseResult, Reload, Reloadable};
use socket::{ClientTlsAcceptor, PeerTlsTransport};

/// How the interfaces of a member are protected.
pub(crate) struct InterfaceSecurity {
    /// Connections between members.
    pub(crate) peers: PeerSecurity,
    /// TLS for HTTP clients and nsqds; `None` without a certificate.
    pub(crate) client_tls: Option<ClientTlsAcceptor>,
    /// The tokens of HTTP clients; `None` if everybody may do everything.
    pub(crate) auth: Option<Arc<AuthFile>>,
    /// TLS for requests to nsqds; `None` if repairs are off.
    pub(crate) nsqd_tls: Option<tokio::sync::watch::Receiver<ClientConfig>>,
    /// Changed files that could not be reloaded.
    pub(crate) unusable_files: UnusableFiles,
    reloadables: Vec<Box<dyn Reload>>,
}

impl InterfaceSecurity {
    /// Reads all files that the configuration names.
    pub(crate) fn load(config: &Config, metrics: &Arc<Metrics>) -> Result<InterfaceSecurity> {
        let mut security = InterfaceSecurity {
            peers: PeerSecurity::default(),
            client_tls: None,
            auth: None,
            nsqd_tls: None,
            unusable_files: UnusableFiles::default(),
            reloadables: Vec::new(),
        };
        if let Some(file) = &config.cluster_secret_file {
            let files = vec![("cluster-secret-file", file.clone())];
            let secret = security.watch(files, metrics, |contents, _| {
                parse_cluster_secret(&decode_secret(first_file(contents))?)
            })?;
            security.peers.secret = Some(secret);
        }
        if let Some(files) = &config.peer_tls_files() {
            let files = flagged_files(files, PEER_TLS_FLAGS);
            // Only the host matters, and the port may not be known yet.
            let host = socket::server_name(&config.peer_broadcast_address(0)).ok();
            let current = security.watch(files, metrics, move |contents, previous| {
                tls::peer_config(contents, host.as_ref(), previous, UnixTime::now())
                    .map_err(|error| locate(error, contents))
            })?;
            security.peers.transport = Some(Arc::new(PeerTlsTransport(current)));
        }
        if let Some(files) = &config.tls_files() {
            let files = flagged_files(files, TLS_FLAGS);
            let current = security.watch(files, metrics, |contents, previous| {
                tls::server_config(contents, previous, UnixTime::now())
                    .map_err(|error| locate(error, contents))
            })?;
            security.client_tls = Some(ClientTlsAcceptor(current));
        }
        if let Some(file) = &config.auth_file {
            let files = vec![("auth-file", file.clone())];
            let rules = security.watch(files, metrics, parse_access_rules)?;
            security.auth = Some(Arc::new(AuthFile::new(rules)));
        }
        // A wrong file should show at once, and not only when repairs are switched on.
        if config.repair_channels
            || config.nsqd_tls_cert.is_some()
            || config.nsqd_tls_root_ca_file.is_some()
        {
            let current = security.watch_nsqd_tls(config, metrics)?;
            security.nsqd_tls = config.repair_channels.then_some(current);
        }
        Ok(security)
    }

    fn watch_nsqd_tls(
        &mut self,
        config: &Config,
        metrics: &Arc<Metrics>,
    ) -> Result<tokio::sync::watch::Receiver<ClientConfig>> {
        let files = [
            ("nsqd-tls-cert", &config.nsqd_tls_cert),
            ("nsqd-tls-key", &config.nsqd_tls_key),
            ("nsqd-tls-root-ca-file", &config.nsqd_tls_root_ca_file),
        ];
        let files = files
            .into_iter()
            .filter_map(|(flag, file)| Some((flag, file.clone()?)))
            .collect();
        self.watch(files, metrics, |contents, _| {
            // The certificate and its key are set together, or not at all.
            let (identity, ca_file) = match contents {
                [certificate, key, ca_file @ ..] => {
                    (Some((certificate.clone(), key.clone())), ca_file)
                }
                ca_file => (None, ca_file),
            };
            tls::repair_client_config(
                ca_file.first().map(Vec::as_slice),
                identity,
                UnixTime::now(),
            )
            .map_err(|error| locate(error, contents))
        })
    }

    /// Loads a value from its files, and keeps it up to date.
    fn watch<T: Send + Sync + 'static>(
        &mut self,
        files: Vec<reload::FlaggedFile>,
        metrics: &Arc<Metrics>,
        parse: impl Fn(&[Vec<u8>], Option<&T>) -> ParseResult<T> + Send + 'static,
    ) -> Result<tokio::sync::watch::Receiver<T>> {
        let reloadable = Reloadable::load(files, metrics, &self.unusable_files, parse)?;
        let current = reloadable.subscribe();
        self.reloadables.push(Box::new(reloadable));
        Ok(current)
    }

    /// Returns the task that reloads changed files; `None` if there are no files.
    pub(crate) fn take_reload_task(&mut self) -> Option<impl Future<Output = ()> + Send + 'static> {
        let reloadables = std::mem::take(&mut self.reloadables);
        (!reloadables.is_empty()).then(|| reload::reload_all(reloadables))
    }
}

fn parse_cluster_secret(text: &str) -> ParseResult<ClusterSecret> {
    // A valid file gets no hint, because any edit of it would change the secret.
    ClusterSecret::parse(text)
        .map(Loaded::new)
        .map_err(|reason| explain_wrapped_secret(text).unwrap_or(reason).into())
}

fn parse_access_rules(contents: &[Vec<u8>], _: Option<&AccessRules>) -> ParseResult<AccessRules> {
    let rules = AccessRules::parse(&decode(first_file(contents))?)?;
    let warning = "nsqds send no token, so they cannot read the channels of new topics, and can lose the \
                   first messages; add \"nsqd\" to anonymous in the auth file";
    let warning = (!rules.allows_anonymous(Scope::Nsqd)).then(|| warning.into());
    Ok(Loaded {
        warning,
        ..Loaded::new(rules)
    })
}

/// Finds the file that is at fault. A certificate and its key come first, and a CA file comes last.
fn locate(error: TlsFileError, contents: &[Vec<u8>]) -> FileError {
    let index = match error.file {
        TlsFile::Certificate => 0,
        TlsFile::Key => 1,
        TlsFile::Ca => contents.len().saturating_sub(1),
    };
    FileError {
        index,
        reason: error.reason,
    }
}

fn first_file(contents: &[Vec<u8>]) -> &[u8] {
    contents.first().map_or(&[], Vec::as_slice)
}

/// The flags for a certificate, its key and its CA file.
type TlsFlagNames = [&'static str; 3];

const PEER_TLS_FLAGS: TlsFlagNames = ["peer-tls-cert", "peer-tls-key", "peer-tls-root-ca-file"];

const TLS_FLAGS: TlsFlagNames = ["tls-cert", "tls-key", "tls-root-ca-file"];

fn flagged_files(files: &TlsFiles, flags: TlsFlagNames) -> Vec<reload::FlaggedFile> {
    let files = [
        Some(&files.certificate),
        Some(&files.key),
        files.ca_file.as_ref(),
    ];
    flags
        .into_iter()
        .zip(files)
        .filter_map(|(flag, file)| Some((flag, file?.clone())))
        .collect()
}
