//! Loads certificates, the cluster's secret and the tokens of HTTP clients, and replaces them when
//! their files change.
//!
//! - `reload`: values that are read from files, and reloaded when the files change.
//! - `tls`: parses certificates and keys, and builds rustls configurations from them. `x509` reads their expiry.
//! - `handshake`: accepts TLS handshakes, and explains their errors.
//! - `socket`: the connections of clients and members.
//! - `settings_exchange`: reports this member's security settings to the other members.

mod handshake;
pub(crate) mod sharing;
pub(crate) mod socket;
pub(crate) mod tls;
mod watched;
mod x509;

use std::sync::Arc;

use raftlookupd_raft::{ClusterSecret, Security as PeerSecurity, UnusableFiles};

use crate::access::{AccessRules, AuthFile, Scope};
use crate::config::{Config, TlsFiles};
use crate::error::Result;
use crate::metrics::Metrics;
use crate::toml_text::decode;
use socket::{Clients, Peers};
use watched::{Check, Loaded, Watched};

/// How the interfaces of a member are protected.
pub(crate) struct InterfaceSecurity {
    /// Connections between members.
    pub(crate) peers: PeerSecurity,
    /// TLS for HTTP clients and nsqds; `None` without a certificate.
    pub(crate) clients: Option<Clients>,
    /// The tokens of HTTP clients; `None` if everybody may do everything.
    pub(crate) auth: Option<Arc<AuthFile>>,
    /// Changed files that could not be reloaded.
    pub(crate) unusable: UnusableFiles,
    watched: Vec<Box<dyn Check>>,
}

impl InterfaceSecurity {
    /// Reads all files that the configuration names.
    pub(crate) fn load(config: &Config, metrics: &Arc<Metrics>) -> Result<InterfaceSecurity> {
        let mut security = InterfaceSecurity {
            peers: PeerSecurity::default(),
            clients: None,
            auth: None,
            unusable: UnusableFiles::default(),
            watched: Vec::new(),
        };
        if let Some(file) = &config.cluster_secret_file {
            let files = vec![("cluster-secret-file", file.clone())];
            let watched = Watched::load(files, metrics, &security.unusable, |contents| {
                Ok(Loaded::new(ClusterSecret::parse(text(contents)?)?))
            })?;
            security.peers.secret = Some(watched.subscribe());
            security.watched.push(Box::new(watched));
        }
        if let Some(files) = &config.peer_tls() {
            let named = named(files, PEER_TLS);
            let watched = Watched::load(named, metrics, &security.unusable, tls::for_peers)?;
            security.peers.transport = Some(Arc::new(Peers::new(watched.subscribe())));
            security.watched.push(Box::new(watched));
        }
        if let Some(files) = &config.tls() {
            let named = named(files, TLS);
            let watched = Watched::load(named, metrics, &security.unusable, tls::for_clients)?;
            security.clients = Some(Clients::new(watched.subscribe()));
            security.watched.push(Box::new(watched));
        }
        if let Some(file) = &config.auth_file {
            let files = vec![("auth-file", file.clone())];
            let watched = Watched::load(files, metrics, &security.unusable, rules)?;
            security.auth = Some(Arc::new(AuthFile::new(watched.subscribe())));
            security.watched.push(Box::new(watched));
        }
        Ok(security)
    }

    /// Returns the task that reloads changed files; `None` if there are no files.
    pub(crate) fn watch(&mut self) -> Option<impl Future<Output = ()> + Send + 'static> {
        let watched = std::mem::take(&mut self.watched);
        (!watched.is_empty()).then(|| watched::watch(watched))
    }
}

fn rules(contents: &[Vec<u8>]) -> std::result::Result<Loaded<AccessRules>, String> {
    let rules = AccessRules::parse(text(contents)?)?;
    let warning = "nsqds send no token, so they cannot read the channels of new topics, and can lose the \
                   first messages; add \"nsqd\" to anonymous in the auth file";
    let warning = (!rules.anonymous_may(Scope::Nsqd)).then_some(warning);
    Ok(Loaded {
        warning,
        ..Loaded::new(rules)
    })
}

fn text(contents: &[Vec<u8>]) -> std::result::Result<&str, String> {
    decode(contents.first().map_or(&[], Vec::as_slice))
}

/// The flags for a certificate, its key and its CA file.
type Flags = [&'static str; 3];

const PEER_TLS: Flags = ["peer-tls-cert", "peer-tls-key", "peer-tls-root-ca-file"];

const TLS: Flags = ["tls-cert", "tls-key", "tls-root-ca-file"];

fn named(files: &TlsFiles, flags: Flags) -> Vec<watched::Named> {
    let files = [
        Some(&files.certificate),
        Some(&files.key),
        files.authorities.as_ref(),
    ];
    flags
        .into_iter()
        .zip(files)
        .filter_map(|(flag, file)| Some((flag, file?.clone())))
        .collect()
}
