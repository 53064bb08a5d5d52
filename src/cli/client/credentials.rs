//! Declares the flags for `https://` endpoints and reads the files that they name.

use std::path::{Path, PathBuf};

use rustls::ClientConfig;

use crate::cli::client::address::Address;
use crate::cli::output::print_note;
use crate::config::{
    CA_FILE_VAR, CERT_FILE_VAR, KEY_FILE_VAR, NSQD_CA_FILE_VAR, NSQD_CERT_FILE_VAR,
    NSQD_KEY_FILE_VAR,
};
use crate::security::system_cas::default_cas;
use crate::security::tls::{self, IdentityFiles};
use crate::text::secret_path::describe_read_error;
use crate::text::user_file;

/// Follows a command's own flags in its help. Each flag below it has a `display_order`, because clap would interleave
/// those of a command with those of its parent: the endpoints, the tokens, TLS for members, and TLS for nsqds.
pub(crate) const CONNECTION_HEADING: &str = "Connection options";

/// The flags for HTTPS: the CA that verifies members, and the client certificate.
#[derive(Debug, Clone, Default, clap::Args)]
pub(crate) struct TlsArgs {
    /// CA certificate file for verifying members at https:// addresses [default: RAFTLOOKUPD_CA_FILE, or the system's
    /// CAs and SSL_CERT_FILE]
    #[arg(long, global = true, value_name = "FILE", help_heading = CONNECTION_HEADING, display_order = 2)]
    ca_file: Option<PathBuf>,
    /// Client certificate file, if the members require one [default: RAFTLOOKUPD_CERT_FILE]
    #[arg(long, global = true, value_name = "FILE", help_heading = CONNECTION_HEADING, display_order = 2)]
    cert_file: Option<PathBuf>,
    /// Private key file for --cert-file [default: the certificate's file, or RAFTLOOKUPD_KEY_FILE for
    /// RAFTLOOKUPD_CERT_FILE]
    #[arg(long, global = true, value_name = "FILE", help_heading = CONNECTION_HEADING, display_order = 2)]
    key_file: Option<PathBuf>,
}

impl TlsArgs {
    /// Returns the TLS settings for requests to these addresses.
    pub(crate) fn client_config(&self, addresses: &[Address]) -> Result<ClientConfig, String> {
        if !addresses.iter().any(Address::is_https) {
            return tls::cli_client_config(None, None);
        }
        let ca = match read_named_file("--ca-file", self.ca_file.as_deref(), CA_FILE_VAR)? {
            Some(ca) => {
                for reason in tls::skipped_ca_blocks(&ca) {
                    print_note(&format!("warning: {reason}"));
                }
                ca
            }
            None => default_cas()?,
        };
        tls::cli_client_config(Some(&ca), self.identity()?)
    }

    /// Reads the client certificate and its key; `None` without `--cert-file`.
    pub(crate) fn identity(&self) -> Result<Option<IdentityFiles>, String> {
        let certificate = self.cert_file.as_deref();
        let key = self.key_file.as_deref();
        // The key in the environment belongs to the certificate in the environment.
        with_key(
            read_named_file("--cert-file", certificate, CERT_FILE_VAR)?,
            || read_named_file("--key-file", key.or(certificate), KEY_FILE_VAR),
        )
    }
}

// The flags for nsqds that run with `--tls-required`. They never get the client certificate that is meant for members.
#[derive(Debug, Clone, Default, PartialEq, Eq, clap::Args)]
pub(crate) struct NsqdTlsArgs {
    /// CA certificate file for verifying nsqds that require TLS [default: RAFTLOOKUPD_NSQD_CA_FILE, or the system's CAs]
    #[arg(long, value_name = "FILE", help_heading = CONNECTION_HEADING, display_order = 3)]
    nsqd_ca_file: Option<PathBuf>,
    /// Client certificate file, if the nsqds require one [default: RAFTLOOKUPD_NSQD_CERT_FILE]
    #[arg(long, value_name = "FILE", help_heading = CONNECTION_HEADING, display_order = 3)]
    nsqd_cert_file: Option<PathBuf>,
    /// Private key file for --nsqd-cert-file [default: the certificate's file, or RAFTLOOKUPD_NSQD_KEY_FILE for
    /// RAFTLOOKUPD_NSQD_CERT_FILE]
    #[arg(long, value_name = "FILE", help_heading = CONNECTION_HEADING, display_order = 3)]
    nsqd_key_file: Option<PathBuf>,
}

impl NsqdTlsArgs {
    pub(crate) fn client_config(&self) -> Result<ClientConfig, String> {
        let ca = read_named_file(
            "--nsqd-ca-file",
            self.nsqd_ca_file.as_deref(),
            NSQD_CA_FILE_VAR,
        )?;
        let certificate = self.nsqd_cert_file.as_deref();
        let key = self.nsqd_key_file.as_deref();
        let identity = with_key(
            read_named_file("--nsqd-cert-file", certificate, NSQD_CERT_FILE_VAR)?,
            || read_named_file("--nsqd-key-file", key.or(certificate), NSQD_KEY_FILE_VAR),
        )?;
        tls::nsqd_client_config(ca.as_deref(), identity)
    }
}

/// Pairs a client certificate with its key, which may be in the same file.
fn with_key(
    certificate: Option<Vec<u8>>,
    read_key: impl FnOnce() -> Result<Option<Vec<u8>>, String>,
) -> Result<Option<IdentityFiles>, String> {
    let Some(certificate) = certificate else {
        return Ok(None);
    };
    Ok(Some((
        certificate.clone(),
        read_key()?.unwrap_or(certificate),
    )))
}

/// Reads the file that a flag names, or else the file that its variable names.
fn read_named_file(
    flag: &str,
    file: Option<&Path>,
    variable: &str,
) -> Result<Option<Vec<u8>>, String> {
    match (file, path_in(variable)) {
        (Some(file), _) => read_flag_file(flag, file).map(Some),
        (None, Some(file)) => read_flag_file(variable, &file).map(Some),
        (None, None) => Ok(None),
    }
}

/// The path in a variable. An empty variable counts as unset.
pub(super) fn path_in(variable: &str) -> Option<PathBuf> {
    std::env::var_os(variable)
        .filter(|path| !path.is_empty())
        .map(PathBuf::from)
}

pub(crate) fn read_flag_file(flag: &str, file: &Path) -> Result<Vec<u8>, String> {
    user_file::read(file).map_err(|error| format!("{flag}: {}", describe_read_error(file, &error)))
}
