//! Finds out when the certificates that a member depends on expire. Its files may also contain certificates that are
//! not in use, such as the next or the previous CA. PURE.

use std::iter::{once, zip};
use std::slice;

use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, UnixTime};
use webpki::{EndEntityCert, KeyUsage};

use crate::security::pem::{Authorities, Identity};
use crate::security::x509::validity;

/// When the certificates in use expire, in seconds since the Unix epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Expiries {
    /// The earliest expiry of the member's certificate and its intermediate CAs.
    pub(super) certificate: Option<u64>,
    /// The expiry of the CA in the CA file.
    pub(super) ca: Option<u64>,
}

impl Expiries {
    /// Follows the chain from the member's certificate to a CA. If there are several chains, the most durable one
    /// counts.
    pub(super) fn find(
        identity: &Identity,
        authorities: Option<&Authorities>,
        provider: &CryptoProvider,
        now: UnixTime,
    ) -> Expiries {
        let verified = authorities.and_then(|cas| of_verified_chain(identity, cas, provider, now));
        verified.unwrap_or_else(|| Expiries {
            certificate: once(&identity.certificate)
                .chain(&identity.intermediates)
                .filter_map(expiry)
                .min(),
            ca: authorities.and_then(|cas| next_expiry(&cas.certificates, now)),
        })
    }
}

fn of_verified_chain(
    identity: &Identity,
    authorities: &Authorities,
    provider: &CryptoProvider,
    now: UnixTime,
) -> Option<Expiries> {
    let own = EndEntityCert::try_from(&identity.certificate).ok()?;
    // A new CA often has the name of the old one, so only the signature tells which is the issuer.
    let cas = zip(&authorities.roots.roots, &authorities.certificates);
    let chains = cas.filter_map(|(root, ca)| {
        let path = own
            .verify_for_usage(
                provider.signature_verification_algorithms.all,
                slice::from_ref(root),
                &identity.intermediates,
                now,
                KeyUsage::server_auth(),
                None,
                None,
            )
            .ok()?;
        let intermediates = path.intermediate_certificates();
        let expiries = intermediates.filter_map(|certificate| expiry(&certificate.der()));
        Some(Expiries {
            certificate: expiries.chain(expiry(&identity.certificate)).min(),
            ca: expiry(ca),
        })
    });
    chains.max_by_key(|chain| (chain.certificate.min(chain.ca), chain.ca))
}

/// If no CA has issued the member's own certificate, clients may use any CA that has not expired yet.
fn next_expiry(cas: &[CertificateDer<'_>], now: UnixTime) -> Option<u64> {
    let expiries = || cas.iter().filter_map(expiry);
    let next = expiries().filter(|expiry| *expiry >= now.as_secs()).min();
    next.or_else(|| expiries().max())
}

fn expiry(certificate: &CertificateDer<'_>) -> Option<u64> {
    Some(validity(certificate)?.not_after.as_secs())
}
