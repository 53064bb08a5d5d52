//! Parses certificates and keys from PEM files. Errors never quote a file, which may contain a private key. PURE.
//!
//! The parser of rustls skips, without a word, whatever does not begin a line exactly as it expects. But people join
//! files that lack a final line break, and indent them in YAML. So the `pem` crate parses the blocks. A member refuses
//! a file for its own ports if it cannot use every certificate in it, because the operator would take all of them to
//! be in use.

use std::fmt;
use std::sync::Arc;

use pem::Pem;
use rustls::RootCertStore;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};

use crate::security::describe::describe_own_error;

const BEGIN_MARKER: &str = "-----BEGIN ";
const END_MARKER: &str = "-----END ";

/// The certificates of a file. It is never empty.
pub(super) type Certificates = Vec<CertificateDer<'static>>;

/// One of the files of a TLS configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TlsFile {
    Certificate,
    Key,
    Ca,
}

impl TlsFile {
    pub(super) fn error(self, reason: impl ToString) -> TlsFileError {
        TlsFileError {
            file: self,
            reason: reason.to_string(),
        }
    }
}

/// Why a file cannot be used. Only the caller knows the file's flag and path.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct TlsFileError {
    pub(crate) file: TlsFile,
    pub(crate) reason: String,
}

impl fmt::Display for TlsFileError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let file = match self.file {
            TlsFile::Certificate => "certificate",
            TlsFile::Key => "key",
            TlsFile::Ca => "CA",
        };
        write!(formatter, "the {file} file: {}", self.reason)
    }
}

/// A certificate, followed by those of its issuers, and its private key.
pub(super) struct Identity {
    pub(super) certificate: CertificateDer<'static>,
    pub(super) intermediates: Vec<CertificateDer<'static>>,
    pub(super) resolver: Arc<SingleCertAndKey>,
}

impl Identity {
    /// Parses a certificate file and a key file, and checks that they belong together.
    pub(super) fn parse(
        certificate_file: &[u8],
        key_file: &[u8],
        provider: &CryptoProvider,
    ) -> Result<Identity, TlsFileError> {
        let mut chain = parse_certificates(certificate_file)
            .map_err(|reason| TlsFile::Certificate.error(reason))?;
        let mut keys = parse_blocks(key_file)
            .into_iter()
            .flatten()
            .filter_map(to_key);
        let key = keys.next().ok_or_else(|| {
            TlsFile::Key
                .error("it has no private key: it must be a PEM file in UTF-8, without a password")
        })?;
        let key = provider.key_provider.load_private_key(key).map_err(|_| {
            TlsFile::Key.error(
                "its key is damaged or of an unsupported type, such as P-521: use P-256, P-384, Ed25519, or RSA with \
                 2048 to 4096 bits",
            )
        })?;
        let certified = CertifiedKey::new(chain.clone(), key);
        certified.keys_match().map_err(|error| {
            let file = match error {
                rustls::Error::InconsistentKeys(_) => TlsFile::Key,
                _ => TlsFile::Certificate,
            };
            file.error(describe_own_error(&error))
        })?;
        Ok(Identity {
            certificate: chain.remove(0),
            intermediates: chain,
            resolver: Arc::new(certified.into()),
        })
    }
}

/// The CAs that a member trusts.
pub(super) struct Authorities {
    pub(super) certificates: Certificates,
    /// The same CAs, in the same order.
    pub(super) roots: Arc<RootCertStore>,
}

impl Authorities {
    /// Parses a CA file.
    pub(super) fn parse(file: &[u8]) -> Result<Authorities, TlsFileError> {
        let mut roots = RootCertStore::empty();
        let certificates = require_all(add_cas(file, &mut roots)).map_err(ca_file_error)?;
        Ok(Authorities {
            certificates,
            roots: Arc::new(roots),
        })
    }
}

/// The CAs that a client of members or of nsqds trusts.
#[derive(Debug)]
pub(super) struct TrustedCas {
    pub(super) roots: RootCertStore,
    pub(super) certificates: Vec<CertificateDer<'static>>,
}

impl TrustedCas {
    pub(super) fn none() -> TrustedCas {
        TrustedCas {
            roots: RootCertStore::empty(),
            certificates: Vec::new(),
        }
    }

    /// Skips the blocks that cannot be used, because the system's list may have some, which the user cannot remove.
    pub(super) fn parse(file: &[u8]) -> Result<TrustedCas, TlsFileError> {
        let mut roots = RootCertStore::empty();
        let mut blocks = add_cas(file, &mut roots);
        if !roots.is_empty() {
            blocks.retain(Result::is_ok);
        }
        Ok(TrustedCas {
            roots,
            certificates: require_all(blocks).map_err(ca_file_error)?,
        })
    }

    /// Describes the blocks that [`TrustedCas::parse`] skips.
    pub(super) fn skipped_blocks(file: &[u8]) -> Vec<TlsFileError> {
        let mut roots = RootCertStore::empty();
        let blocks = add_cas(file, &mut roots);
        // Without any CA, the file is refused as a whole.
        let skipped = blocks.into_iter().filter(|_| !roots.is_empty());
        skipped.filter_map(Result::err).map(ca_file_error).collect()
    }
}

fn ca_file_error(reason: String) -> TlsFileError {
    TlsFile::Ca.error(reason)
}

/// Returns the certificates of a file, or the first reason why one cannot be used.
pub(super) fn parse_certificates(file: &[u8]) -> Result<Certificates, String> {
    require_all(certificate_blocks(file, |_| Ok(())))
}

/// A certificate, or why its block cannot be used.
type CertificateBlock = Result<CertificateDer<'static>, String>;

fn require_all(blocks: Vec<CertificateBlock>) -> Result<Certificates, String> {
    if blocks.is_empty() {
        return Err(
            "it has no certificate: it must be a PEM file in UTF-8, with a CERTIFICATE block"
                .into(),
        );
    }
    blocks.into_iter().collect()
}

fn add_cas(file: &[u8], roots: &mut RootCertStore) -> Vec<CertificateBlock> {
    certificate_blocks(file, |certificate| roots.add(certificate.clone()))
}

fn certificate_blocks(
    file: &[u8],
    mut check: impl FnMut(&CertificateDer<'static>) -> Result<(), rustls::Error>,
) -> Vec<CertificateBlock> {
    let mut certificates = Vec::new();
    for (number, block) in (1..).zip(parse_blocks(file)) {
        let certificate = match block.as_ref().map(|block| (block.tag(), block.contents())) {
            Ok(("CERTIFICATE", der)) => {
                let certificate = CertificateDer::from(der.to_vec());
                let checked = check(&certificate).map_err(|error| describe_own_error(&error));
                checked.map(|()| certificate)
            }
            Ok((format @ ("TRUSTED CERTIFICATE" | "X509 CERTIFICATE"), _)) => Err(format!(
                "it has the format {format}: convert it with `openssl x509`"
            )),
            Ok(("PKCS7", _)) => {
                Err("it has the format PKCS7: convert it with `openssl pkcs7 -print_certs`".into())
            }
            // Keys, parameters, requests and revocation lists often share a file with certificates.
            Ok(_) => continue,
            // A key with a password can have headers, which are not parsed.
            Err(label) if label.ends_with("PRIVATE KEY") => continue,
            Err(_) => Err(
                "it is not valid PEM: check its line breaks, and its BEGIN and END lines".into(),
            ),
        };
        certificates
            .push(certificate.map_err(|reason| format!("block {number} cannot be used: {reason}")));
    }
    certificates
}

fn to_key(block: Pem) -> Option<PrivateKeyDer<'static>> {
    let der = block.contents().to_vec();
    match block.tag() {
        "PRIVATE KEY" => Some(PrivateKeyDer::Pkcs8(der.into())),
        "RSA PRIVATE KEY" => Some(PrivateKeyDer::Pkcs1(der.into())),
        "EC PRIVATE KEY" => Some(PrivateKeyDer::Sec1(der.into())),
        _ => None,
    }
}

/// Returns the blocks of a file. A block that cannot be parsed has only its label, which is empty if that is lost too.
fn parse_blocks(file: &[u8]) -> Vec<Result<Pem, String>> {
    // The text between blocks may be in any encoding.
    let text = String::from_utf8_lossy(file);
    // The parser would accept a block whose first line is commented out, which must not be trusted. Concatenated files
    // have a byte order mark at each beginning.
    let lines = text
        .split(['\n', '\r'])
        .map(|line| line.trim_start_matches('\u{feff}').trim())
        .filter(|line| !line.starts_with(['#', ';']))
        // The parser takes all that precedes an empty line for headers.
        .filter(|line| !line.is_empty());
    let text = Vec::from_iter(lines).join("\n");
    // `pem::parse_many` would drop a truncated last block, and all blocks if one is damaged.
    let mut blocks = Vec::new();
    for (index, part) in text.split(BEGIN_MARKER).enumerate() {
        let has_beginning = index > 0;
        if has_beginning {
            let label = part.split_once("-----").map_or("", |(label, _)| label);
            blocks.push(pem::parse(format!("{BEGIN_MARKER}{part}")).map_err(|_| label.into()));
        }
        // Each further end belongs to a block that has lost its beginning.
        let ends = part.matches(END_MARKER).skip(has_beginning.into());
        blocks.extend(ends.map(|_| Err(String::new())));
    }
    blocks
}
