//! Finds out when the certificates that a member depends on expire. Its files may also contain certificates that are
//! not in use, such as the next or the previous CA. PURE.

use std::iter::{once, zip};
use std::ops::Range;
use std::slice;

use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, UnixTime};
use webpki::{EndEntityCert, KeyUsage};

use crate::security::pem::{Authorities, Identity};
use crate::security::x509::validity;

/// The validity periods that end first among the certificates in use, in seconds since the Unix epoch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Expiries {
    /// That of the member's certificate, or of one of its intermediate CAs.
    pub(super) certificate: Option<Range<u64>>,
    /// That of the CA in the CA file.
    pub(super) ca: Option<Range<u64>>,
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
                .filter_map(period)
                .min_by_key(expiry),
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
        let periods = intermediates.filter_map(|certificate| period(&certificate.der()));
        Some(Expiries {
            certificate: periods
                .chain(period(&identity.certificate))
                .min_by_key(expiry),
            ca: period(ca),
        })
    });
    chains.max_by_key(|chain| {
        let [certificate, ca] =
            [&chain.certificate, &chain.ca].map(|period| period.as_ref().map(expiry));
        (certificate.min(ca), ca)
    })
}

/// If no CA has issued the member's own certificate, clients may use any CA that has not expired yet.
fn next_expiry(cas: &[CertificateDer<'_>], now: UnixTime) -> Option<Range<u64>> {
    let periods = || cas.iter().filter_map(period);
    let valid = periods().filter(|period| period.end >= now.as_secs());
    valid
        .min_by_key(expiry)
        .or_else(|| periods().max_by_key(expiry))
}

fn period(certificate: &CertificateDer<'_>) -> Option<Range<u64>> {
    let validity = validity(certificate)?;
    Some(validity.not_before.as_secs()..validity.not_after.as_secs())
}

fn expiry(period: &Range<u64>) -> u64 {
    period.end
}
