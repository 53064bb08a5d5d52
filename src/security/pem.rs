//! Parses certificates and keys from PEM files. Errors never quote a file, which may contain a private key. PURE.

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
}

impl Identity {
    /// Parses a certificate file and a key file, and checks that they belong together.
    pub(super) fn parse(
        certificate_file: &[u8],
        key_file: &[u8],
        provider: &CryptoProvider,
    ) -> Result<Identity, String> {
        let mut chain = parse_certificates(certificate_file)?;
        let key = PrivateKeyDer::from_pem_slice(to_text(key_file).as_bytes()).map_err(
            |_| "the key file: it has no private key: it must be a PEM file, without a password",
        )?;
        let key = provider.key_provider.load_private_key(key).map_err(|_| {
            "the key file: its key is damaged or of an unsupported type, such as P-521: use P-256, P-384, \
             Ed25519, or RSA with 2048 to 4096 bits"
        })?;
        let certified = CertifiedKey::new(chain.clone(), key);
        certified
            .keys_match()
            .map_err(|error| describe_own_error(&error))?;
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
    /// Parses a CA file, all of whose certificates must be valid.
    pub(super) fn parse(file: &[u8]) -> Result<Authorities, String> {
        let certificates = parse_certificates(file).map_err(ca_file_error)?;
        let mut roots = RootCertStore::empty();
        for (number, certificate) in (1..).zip(&certificates) {
            roots.add(certificate.clone()).map_err(|error| {
                ca_file_error(format!("block {number}: {}", describe_own_error(&error)))
            })?;
        }
        Ok(Authorities {
            certificates,
            roots: Arc::new(roots),
        })
    }
}

pub(super) fn ca_file_error(reason: String) -> String {
    format!("the CA file: {reason}")
}

pub(super) fn parse_certificates(file: &[u8]) -> Result<Certificates, String> {
    let text = to_text(file);
    match CertificateDer::pem_slice_iter(text.as_bytes()).collect::<Result<Certificates, _>>() {
        Ok(certificates) if certificates.is_empty() => Err(
            "it has no certificate: it must be a PEM file in UTF-8, with a CERTIFICATE block"
                .into(),
        ),
        Ok(certificates) => Ok(certificates),
        Err(_) => Err(
            "it is not a valid PEM file: check its line breaks, and its BEGIN and END lines".into(),
        ),
    }
}

/// Removes byte order marks, which would hide the block after them. Concatenated files have one at each beginning.
fn to_text(file: &[u8]) -> String {
    String::from_utf8_lossy(file).replace('\u{feff}', "")
}
