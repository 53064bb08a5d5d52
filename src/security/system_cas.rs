//! Reads the CAs that the operating system trusts.

use std::path::Path;

use crate::text::user_file;

/// Names a further bundle of trusted CAs. In OpenSSL and Go, it replaces the system's bundle instead.
const CA_BUNDLE_VAR: &str = "SSL_CERT_FILE";

/// The system's bundle of trusted CAs: on Debian, on Fedora, on openSUSE, and on Alpine and macOS.
const SYSTEM_CA_BUNDLES: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

/// The system's CAs, and those in the file that the environment names. The variable may be meant for another program, so
/// it neither replaces the system's CAs nor has to name a readable file.
pub(crate) fn default_cas() -> Result<Vec<u8>, String> {
    let named =
        std::env::var_os(CA_BUNDLE_VAR).and_then(|file| user_file::read(Path::new(&file)).ok());
    let system = SYSTEM_CA_BUNDLES
        .iter()
        .find_map(|file| std::fs::read(file).ok());
    let bundles: Vec<Vec<u8>> = named.into_iter().chain(system).collect();
    if bundles.is_empty() {
        return Err("https requires --ca-file: the system has no list of trusted CAs".into());
    }
    Ok(bundles.join(&b'\n'))
}
