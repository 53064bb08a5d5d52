//! Declares the flags for `https://` endpoints and reads the files that they name. Also reads the token that a command
//! sends to a cluster.

use std::path::{Path, PathBuf};

use hyper::header::HeaderValue;
use rustls::ClientConfig;

use crate::commands::address::Address;
use crate::config::TOKEN;
use crate::error::{Failed, FailureKind};
use crate::security::tls;
use crate::user_file;

/// How to give a token, for the errors of commands.
pub(super) const ADVICE: &str = "provide a token with --token-file or RAFTLOOKUPD_TOKEN";

/// The value of `Authorization`; `None` without a token.
pub(super) fn authorization(file: Option<&Path>) -> Result<Option<HeaderValue>, Failed> {
    let (token, source) = match file {
        Some(file) => {
            let token = user_file::read(file).map_err(|error| {
                let reason = format!("cannot read the token from {}: {error}", file.display());
                Failed::new(FailureKind::Failed, reason)
            })?;
            (
                String::from_utf8_lossy(&token).into_owned(),
                file.display().to_string(),
            )
        }
        None => match std::env::var(TOKEN) {
            Ok(token) if !token.is_empty() => (token, TOKEN.into()),
            _ => return Ok(None),
        },
    };
    header(&token).map(Some).ok_or_else(|| {
        let reason = format!("{source} must contain one line with a token");
        Failed::new(FailureKind::Failed, reason)
    })
}

fn header(token: &str) -> Option<HeaderValue> {
    // Some editors begin a file with a byte order mark.
    let token = token.trim_start_matches('\u{feff}').trim();
    if token.is_empty() || token.contains(char::is_whitespace) {
        return None;
    }
    let mut value = HeaderValue::from_str(&format!("Bearer {token}")).ok()?;
    value.set_sensitive(true);
    Some(value)
}

/// The system's bundle of trusted CAs: on Debian and Alpine, and on Fedora.
const SYSTEM: [&str; 2] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
];

/// The flags for HTTPS: the CA that verifies members, and the client certificate.
#[derive(Debug, Clone, Default, clap::Args)]
pub(super) struct Https {
    /// CA certificate file for verifying members at https:// addresses [default: the system's CAs]
    #[arg(long, global = true, value_name = "FILE")]
    ca_file: Option<PathBuf>,
    /// Client certificate file, if the members require one
    #[arg(long, global = true, value_name = "FILE")]
    cert_file: Option<PathBuf>,
    /// Private key file for --cert-file [default: read the key from --cert-file]
    #[arg(long, global = true, value_name = "FILE")]
    key_file: Option<PathBuf>,
}

impl Https {
    /// Returns the TLS settings for requests to these addresses.
    pub(super) fn tls(&self, addresses: &[Address]) -> Result<ClientConfig, String> {
        if !addresses.iter().any(Address::is_https) {
            return tls::for_commands(None, None);
        }
        let ca = match &self.ca_file {
            Some(file) => read("--ca-file", file)?,
            None => SYSTEM
                .iter()
                .find_map(|file| std::fs::read(file).ok())
                .ok_or("https requires --ca-file: the system has no list of trusted CAs")?,
        };
        let identity = match &self.cert_file {
            Some(file) => {
                let key = self.key_file.as_ref().unwrap_or(file);
                Some((read("--cert-file", file)?, read("--key-file", key)?))
            }
            None => None,
        };
        let identity = identity
            .as_ref()
            .map(|(certificate, key)| (&**certificate, &**key));
        tls::for_commands(Some(&ca), identity)
    }
}

fn read(flag: &str, file: &Path) -> Result<Vec<u8>, String> {
    user_file::read(file)
        .map_err(|error| format!("{flag}: cannot read {}: {error}", file.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens() {
        for (text, expected) in [
            ("rlk_1\n", Some("Bearer rlk_1")),
            ("  rlk_1  ", Some("Bearer rlk_1")),
            ("", None),
            ("\n", None),
            ("rlk_1\nrlk_2", None),
            ("\u{1}", None),
        ] {
            let found = header(text);
            let found = found.as_ref().map(|value| value.to_str().unwrap());
            assert_eq!(found, expected, "{text:?}");
        }
    }
}
