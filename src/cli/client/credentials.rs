//! Declares the flags for `https://` endpoints and reads the files that they name.

use std::path::PathBuf;

use rustls::ClientConfig;

use crate::cli::client::address::Address;
use crate::cli::output::print_note;
use crate::config::{
    CA_FILE_VAR, CERT_FILE_VAR, KEY_FILE_VAR, NSQD_CA_FILE_VAR, NSQD_CERT_FILE_VAR,
    NSQD_KEY_FILE_VAR,
};
use crate::security::system_cas::default_cas;
use crate::security::tls::{self, IdentityFiles, TlsFile, TlsFileError};
use crate::text::secret_path::{describe_read_error, show_path};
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
            return tls::cli_client_config(None, None).map_err(|error| error.to_string());
        }
        let files = self.files();
        let ca = match files.read_ca()? {
            Some(ca) => {
                for error in tls::skipped_ca_blocks(&ca) {
                    print_note(&format!("warning: {}", files.describe(&error)));
                }
                ca
            }
            None => default_cas()?,
        };
        tls::cli_client_config(Some(&ca), files.read_identity()?)
            .map_err(|error| files.describe(&error))
    }

    pub(crate) fn files(&self) -> ClientFiles {
        ClientFiles::new(
            ("--ca-file", &self.ca_file, CA_FILE_VAR),
            ("--cert-file", &self.cert_file, CERT_FILE_VAR),
            ("--key-file", &self.key_file, KEY_FILE_VAR),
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
        let files = ClientFiles::new(
            ("--nsqd-ca-file", &self.nsqd_ca_file, NSQD_CA_FILE_VAR),
            ("--nsqd-cert-file", &self.nsqd_cert_file, NSQD_CERT_FILE_VAR),
            ("--nsqd-key-file", &self.nsqd_key_file, NSQD_KEY_FILE_VAR),
        );
        tls::nsqd_client_config(files.read_ca()?.as_deref(), files.read_identity()?)
            .map_err(|error| files.describe(&error))
    }
}

/// A flag, its value, and the variable that applies without it.
type FileSetting<'a> = (&'static str, &'a Option<PathBuf>, &'static str);

/// A file, with the flag or the variable that names it.
#[derive(Clone)]
struct NamedFile {
    setting: &'static str,
    path: PathBuf,
}

impl NamedFile {
    fn from_flag((flag, path, _): FileSetting<'_>) -> Option<NamedFile> {
        Some(NamedFile {
            setting: flag,
            path: path.clone()?,
        })
    }

    fn from_variable((_, _, variable): FileSetting<'_>) -> Option<NamedFile> {
        Some(NamedFile {
            setting: variable,
            path: path_in(variable)?,
        })
    }

    fn read(&self) -> Result<Vec<u8>, String> {
        let NamedFile { setting, path } = self;
        user_file::read(path)
            .map_err(|error| format!("{setting}: {}", describe_read_error(path, &error)))
    }
}

/// The files of a command's TLS configuration.
pub(crate) struct ClientFiles {
    ca: Option<NamedFile>,
    certificate: Option<NamedFile>,
    /// `None` without a certificate.
    key: Option<NamedFile>,
}

impl ClientFiles {
    fn new(ca: FileSetting<'_>, certificate: FileSetting<'_>, key: FileSetting<'_>) -> ClientFiles {
        let find =
            |setting| NamedFile::from_flag(setting).or_else(|| NamedFile::from_variable(setting));
        // The key in the environment belongs to the certificate in the environment.
        let key = match NamedFile::from_flag(certificate) {
            Some(_) => NamedFile::from_flag(key),
            None => find(key),
        };
        let certificate = find(certificate);
        ClientFiles {
            ca: find(ca),
            // The key may be in the certificate's file.
            key: certificate
                .clone()
                .map(|certificate| key.unwrap_or(certificate)),
            certificate,
        }
    }

    fn read_ca(&self) -> Result<Option<Vec<u8>>, String> {
        self.ca.as_ref().map(NamedFile::read).transpose()
    }

    /// Reads the client certificate and its key, if there is a certificate.
    pub(crate) fn read_identity(&self) -> Result<Option<IdentityFiles>, String> {
        let (Some(certificate), Some(key)) = (&self.certificate, &self.key) else {
            return Ok(None);
        };
        Ok(Some((certificate.read()?, key.read()?)))
    }

    /// Names the file that is at fault.
    pub(crate) fn describe(&self, error: &TlsFileError) -> String {
        let file = match error.file {
            TlsFile::Certificate => &self.certificate,
            TlsFile::Key => &self.key,
            TlsFile::Ca => &self.ca,
        };
        match file {
            Some(NamedFile { setting, path }) => {
                format!("{setting}: {}: {}", show_path(path), error.reason)
            }
            None => error.to_string(),
        }
    }
}

/// The path in a variable. An empty variable counts as unset.
pub(super) fn path_in(variable: &str) -> Option<PathBuf> {
    std::env::var_os(variable)
        .filter(|path| !path.is_empty())
        .map(PathBuf::from)
}
