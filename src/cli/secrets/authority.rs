//! Issues the certificates of members, for `raftlookupd init` and `raftlookupd dev --secure`.
//!
//! The certificates have the key usages and key identifiers of RFC 5280, without which strict clients such as Python
//! 3.13 refuse them.

use std::time::{Duration, SystemTime};

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256,
};

use crate::auth::{hex, sha256};
use crate::error::CliError;

/// Ten years.
pub(crate) const CA_LIFETIME: Duration = Duration::from_secs(3650 * 24 * 60 * 60);

/// A certificate is valid from this long before it was issued, because the clock of its machine may be behind.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(24 * 60 * 60);

const CA_NAME_PREFIX: &str = "raftlookupd CA ";

/// A certificate and its private key, in PEM format.
pub(crate) struct CertifiedKey {
    pub(crate) certificate: String,
    pub(crate) key: String,
}

/// A certificate authority. Its name is derived from its key, so the key alone is enough to issue more certificates,
/// and an old and a new CA in one file have different names.
pub(crate) struct Authority {
    key: KeyPair,
}

impl Authority {
    /// Creates a CA, and returns it with its own certificate and key.
    pub(crate) fn generate() -> Result<(Authority, CertifiedKey), CliError> {
        let key = generate_key()?;
        let authority = Authority { key };
        let certificate = authority.params()?.self_signed(&authority.key);
        let own = CertifiedKey {
            certificate: certificate.map_err(issue_error)?.pem(),
            key: authority.key.serialize_pem(),
        };
        Ok((authority, own))
    }

    /// Continues with the CA that has this key.
    pub(crate) fn from_key(pem: &str) -> Result<Authority, rcgen::Error> {
        KeyPair::from_pem(pem).map(|key| Authority { key })
    }

    /// Issues a certificate for these host names and IP addresses, with a new key.
    pub(crate) fn issue(
        &self,
        subject: &str,
        hosts: &[&str],
        lifetime: Duration,
    ) -> Result<CertifiedKey, CliError> {
        let mut params = certificate_params(subject, hosts, lifetime)?;
        params.is_ca = IsCa::ExplicitNoCa;
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        // A member presents its certificate at both ends of its connections to peers.
        params.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];
        let key = generate_key()?;
        let issuer = Issuer::new(self.params()?, &self.key);
        Ok(CertifiedKey {
            certificate: params.signed_by(&key, &issuer).map_err(issue_error)?.pem(),
            key: key.serialize_pem(),
        })
    }

    fn params(&self) -> Result<CertificateParams, CliError> {
        // Existing CAs have names of this form, and could not renew certificates if the form changed.
        let fingerprint = sha256(self.key.public_key_raw());
        let subject = format!("{CA_NAME_PREFIX}{}", hex(&fingerprint[..4]));
        let mut params = certificate_params(&subject, &[], CA_LIFETIME)?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        Ok(params)
    }
}

/// Whether the DER-encoded name of a CA has the form that [`Authority`] gives it.
pub(crate) fn is_generated_ca(name: &[u8]) -> bool {
    String::from_utf8_lossy(name).contains(CA_NAME_PREFIX)
}

/// Every TLS client supports P-256. With TLS 1.2, some proxies accept no other curve in a certificate.
fn generate_key() -> Result<KeyPair, CliError> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(issue_error)
}

fn certificate_params(
    subject: &str,
    hosts: &[&str],
    lifetime: Duration,
) -> Result<CertificateParams, CliError> {
    let hosts: Vec<_> = hosts.iter().map(ToString::to_string).collect();
    let mut params = CertificateParams::new(hosts).map_err(issue_error)?;
    params.distinguished_name.push(DnType::CommonName, subject);
    let now = SystemTime::now();
    params.not_before = (now - MAX_CLOCK_SKEW).into();
    params.not_after = (now + lifetime).into();
    Ok(params)
}

fn issue_error(error: rcgen::Error) -> CliError {
    CliError::other(format!("cannot issue a certificate: {error}"))
}
