//! Finds out which CAs a file contains, and which of them has issued a certificate. PURE.

use std::iter::zip;

use rustls::pki_types::{TrustAnchor, UnixTime};
use webpki::{EndEntityCert, KeyUsage};

use crate::security::pem::{Authorities, parse_certificates};
use crate::security::x509::validity;

/// One CA of a CA file.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct TrustedCa {
    anchor: TrustAnchor<'static>,
    pub(crate) not_after: UnixTime,
}

impl TrustedCa {
    pub(crate) fn parse_all(ca_file: &str) -> Result<Vec<TrustedCa>, String> {
        let authorities =
            Authorities::parse(ca_file.as_bytes()).map_err(|error| error.to_string())?;
        let cas = zip(&authorities.roots.roots, &authorities.certificates).filter_map(
            |(anchor, certificate)| {
                Some(TrustedCa {
                    anchor: anchor.clone(),
                    not_after: validity(certificate)?.not_after,
                })
            },
        );
        Ok(cas.collect())
    }

    /// The subject, in DER.
    pub(crate) fn name(&self) -> &[u8] {
        &self.anchor.subject
    }

    /// Whether this CA has signed the first certificate of a file, which may have expired.
    pub(crate) fn has_signed(&self, certificate_file: &str) -> bool {
        let verify = || {
            let certificates = parse_certificates(certificate_file.as_bytes()).ok()?;
            let certificate = certificates.first()?;
            EndEntityCert::try_from(certificate)
                .ok()?
                .verify_for_usage(
                    webpki::ALL_VERIFICATION_ALGS,
                    std::slice::from_ref(&self.anchor),
                    &[],
                    validity(certificate)?.not_after,
                    KeyUsage::server_auth(),
                    None,
                    None,
                )
                .ok()
                .map(drop)
        };
        verify().is_some()
    }
}
