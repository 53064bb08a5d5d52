//! Parses certificates and keys from PEM files. Errors never quote a file, which may contain a private key. PURE.
//!
//! The parser of rustls skips, without a word, whatever does not begin a line exactly as it expects. But people join
//! files that lack a final line break, indent them in YAML, and export them in OpenSSL's `TRUSTED CERTIFICATE` format. So
//! this module finds the blocks itself, and reports each certificate that it cannot use.

use std::sync::Arc;

use rustls::RootCertStore;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};

use crate::security::describe::describe_own_error;

/// The certificates of a file. It is never empty.
pub(super) type Certificates = Vec<CertificateDer<'static>>;

/// A certificate, followed by those of its issuers, and its private key.
pub(super) struct Identity {
    pub(super) certificate: CertificateDer<'static>,
    pub(super) intermediates: Vec<CertificateDer<'static>>,
    pub(super) resolver: Arc<SingleCertAndKey>,
    /// Why blocks of the certificate file were skipped.
    pub(super) skipped: Vec<String>,
}

impl Identity {
    /// Parses a certificate file and a key file, and checks that they belong together.
    pub(super) fn parse(
        certificate_file: &[u8],
        key_file: &[u8],
        provider: &CryptoProvider,
    ) -> Result<Identity, String> {
        let (mut chain, skipped) = parse_certificates(certificate_file)?;
        let mut keys = split_blocks(key_file)
            .into_iter()
            .filter_map(|block| block.decode::<PrivateKeyDer>());
        let key = keys.next().ok_or(
            "the key file: it has no private key: it must be a PEM file, without a password",
        )?;
        let key = provider.key_provider.load_private_key(key).map_err(|_| {
            "the key file: its key is damaged or of an unsupported type, such as P-521: use P-256, P-384, \
             Ed25519, or RSA with 2048 to 4096 bits"
        })?;
        let certified = CertifiedKey::new(chain.clone(), key);
        // The certificate that belongs to the key may be among the skipped ones.
        certified.keys_match().map_err(|error| {
            [&[describe_own_error(&error)], &skipped[..]]
                .concat()
                .join("; ")
        })?;
        Ok(Identity {
            certificate: chain.remove(0),
            intermediates: chain,
            resolver: Arc::new(certified.into()),
            skipped,
        })
    }
}

/// The CAs that a member trusts.
pub(super) struct Authorities {
    pub(super) certificates: Certificates,
    /// The same CAs, in the same order.
    pub(super) roots: Arc<RootCertStore>,
    /// Why blocks of the file were skipped.
    pub(super) skipped: Vec<String>,
}

impl Authorities {
    /// Parses a CA file.
    pub(super) fn parse(file: &[u8]) -> Result<Authorities, String> {
        let mut roots = RootCertStore::empty();
        let add = |certificate: &CertificateDer<'static>| roots.add(certificate.clone());
        let (certificates, skipped) = parse_checked(file, add).map_err(ca_file_error)?;
        Ok(Authorities {
            certificates,
            roots: Arc::new(roots),
            skipped: skipped.into_iter().map(ca_file_error).collect(),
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

    pub(super) fn parse(file: &[u8]) -> Result<TrustedCas, String> {
        let (certificates, _) = parse_certificates(file).map_err(ca_file_error)?;
        let mut roots = RootCertStore::empty();
        // The system's list may have old certificates that cannot be parsed.
        roots.add_parsable_certificates(certificates.iter().cloned());
        if roots.is_empty() {
            return Err(ca_file_error("it has no valid certificate".into()));
        }
        Ok(TrustedCas {
            roots,
            certificates,
        })
    }
}

fn ca_file_error(reason: String) -> String {
    format!("the CA file: {reason}")
}

/// Returns the certificates of a file, and the reason for each block that was skipped although it is meant to be one.
pub(super) fn parse_certificates(file: &[u8]) -> Result<(Certificates, Vec<String>), String> {
    parse_checked(file, |_| Ok(()))
}

fn parse_checked(
    file: &[u8],
    mut check: impl FnMut(&CertificateDer<'static>) -> Result<(), rustls::Error>,
) -> Result<(Certificates, Vec<String>), String> {
    let (mut certificates, mut skipped) = (Vec::new(), Vec::new());
    let blocks = (1..).zip(split_blocks(file));
    for (number, block) in blocks.filter(|(_, block)| block.may_hold_certificate()) {
        let checked = block.to_certificate().and_then(|certificate| {
            check(&certificate).map_err(|error| describe_own_error(&error))?;
            Ok(certificate)
        });
        match checked {
            Ok(certificate) => certificates.push(certificate),
            Err(reason) => skipped.push(format!("block {number} cannot be used: {reason}")),
        }
    }
    if certificates.is_empty() {
        return Err(skipped.into_iter().next().unwrap_or_else(|| {
            "it has no certificate: it must be a PEM file in UTF-8, with a CERTIFICATE block".into()
        }));
    }
    Ok((certificates, skipped))
}

/// One block of a PEM file.
struct Block {
    /// The words after `BEGIN`, or after `END` if the beginning is missing.
    label: String,
    /// The base64 text; `None` if the block lacks its beginning or its end.
    body: Option<String>,
}

/// Finds the blocks of a file, wherever its lines are broken.
fn split_blocks(file: &[u8]) -> Vec<Block> {
    // Concatenated files have a byte order mark at each beginning.
    let text = String::from_utf8_lossy(file).replace('\u{feff}', "");
    // A block that is commented out must not be trusted.
    let is_comment = |line: &&str| line.trim_start().starts_with(['#', ';']);
    let lines = text.split(['\n', '\r']).filter(|line| !is_comment(line));
    let text = lines.collect::<Vec<_>>().join("\n");
    let mut blocks: Vec<Block> = Vec::new();
    let (mut is_open, mut previous) = (false, "");
    for part in text.split("-----") {
        let block = |label: &str| Block {
            label: label.into(),
            body: None,
        };
        if let Some(label) = part.strip_prefix("BEGIN ") {
            blocks.push(block(label));
            is_open = true;
        } else if let Some(label) = part.strip_prefix("END ") {
            match blocks.last_mut() {
                Some(last) if is_open && last.label == label => {
                    last.body = Some(previous.split_whitespace().collect());
                }
                _ => blocks.push(block(label)),
            }
            is_open = false;
        }
        previous = part;
    }
    blocks
}

impl Block {
    /// Keys, parameters and revocation lists often share a file with certificates.
    fn may_hold_certificate(&self) -> bool {
        self.label.contains("CERTIFICATE") || self.label == "PKCS7"
    }

    fn to_certificate(&self) -> Result<CertificateDer<'static>, String> {
        let reason = match self.label.as_str() {
            "TRUSTED CERTIFICATE" | "X509 CERTIFICATE" => &format!(
                "it has the format {}: convert it with `openssl x509`",
                self.label
            ),
            "PKCS7" => "it has the format PKCS7: convert it with `openssl pkcs7 -print_certs`",
            "CERTIFICATE REQUEST" | "NEW CERTIFICATE REQUEST" => {
                "it is only a request for a certificate"
            }
            _ => "it is not valid PEM: check its line breaks, and its BEGIN and END lines",
        };
        self.decode().ok_or_else(|| reason.into())
    }

    /// `None` if the block is damaged, or of another kind.
    fn decode<T: PemObject>(&self) -> Option<T> {
        let (label, body) = (&self.label, self.body.as_ref()?);
        let text = format!("-----BEGIN {label}-----\n{body}\n-----END {label}-----\n");
        T::from_pem_slice(text.as_bytes()).ok()
    }
}
