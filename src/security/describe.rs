//! Describes the errors of rustls in plain sentences. Its own texts are the names of enum variants. PURE.

use std::net::IpAddr;

use rustls::pki_types::UnixTime;
use rustls::{AlertDescription, CertificateError, Error, OtherError};

/// Describes why a handshake failed: what is wrong at which end, and what to do.
pub(crate) fn describe_tls_error(error: &Error) -> String {
    match error {
        Error::InvalidMessage(_) => {
            "the other end does not use TLS: configure TLS at both ends, or at neither; between members, the \
             same applies to --cluster-secret-file, and the address must have the port of --peer-address"
                .into()
        }
        Error::NoCertificatesPresented => "the other end has no client certificate".into(),
        Error::InvalidCertificate(error) => format!("its certificate {}", describe_defect(error)),
        Error::AlertReceived(alert) => describe_alert(*alert),
        other => format!("TLS handshake: {other}"),
    }
}

/// Describes why this end's own certificate cannot be used.
pub(super) fn describe_own_error(error: &Error) -> String {
    match error {
        Error::InvalidCertificate(error) => format!("the certificate {}", describe_defect(error)),
        Error::InconsistentKeys(_) => "the key does not belong to the certificate".into(),
        other => other.to_string(),
    }
}

/// Continues a sentence whose subject is a certificate. The text does not depend on the current time.
fn describe_defect(error: &CertificateError) -> String {
    use CertificateError as E;
    match error {
        E::ExpiredContext { not_after, .. } => {
            format!("has expired: renew it (it was valid until {})", format_time(*not_after))
        }
        E::Expired => "has expired: renew it".into(),
        E::NotValidYetContext { not_before, .. } => {
            format!("is not valid yet: its validity begins at {}", format_time(*not_before))
        }
        E::UnknownIssuer | E::BadSignature => {
            "was issued by a CA that is not trusted here: check the CA files".into()
        }
        E::NotValidForNameContext { expected, presented } => {
            describe_wrong_name(&expected.to_str(), presented)
        }
        E::NotValidForName => "is not valid for the name at which it was requested: check its subjectAltName".into(),
        E::InvalidPurposeContext { required, .. } => {
            format!("is not valid for {required}: add that to its extended key usage")
        }
        E::UnsupportedSignatureAlgorithmContext { .. }
        | E::UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => {
            "is signed with an unsupported algorithm, such as SHA-1 or ECDSA with SHA-512 or P-521: sign it with \
             SHA-256 or SHA-384, and with an RSA, P-256, P-384 or Ed25519 key"
                .into()
        }
        E::BadEncoding => "is damaged, or is not an X.509 certificate".into(),
        E::Other(OtherError(cause)) => match cause.downcast_ref() {
            Some(cause) => describe_webpki_error(cause),
            None => format!("is invalid: {cause}"),
        },
        other => format!("is invalid: {other}"),
    }
}

/// Describes the defects for which rustls has no variant of its own.
fn describe_webpki_error(error: &webpki::Error) -> String {
    use webpki::Error as E;
    let defect = match error {
        E::CaUsedAsEndEntity => {
            "is marked as a CA, as the self-signed certificates of `openssl req -x509` are: issue one with \
             basicConstraints=CA:FALSE"
        }
        E::EndEntityUsedAsCa => "was issued by a certificate that is not marked as a CA",
        E::UnsupportedCertVersion => {
            "is in X.509 version 1, which cannot name a host: issue it with a subjectAltName extension"
        }
        E::UnsupportedCriticalExtension => "has a critical extension that is not supported",
        E::NameConstraintViolation => "has a name for which its CA may not issue certificates",
        E::PathLenConstraintViolated => "has more intermediate CAs than its CA allows",
        other => return format!("is invalid: {other}"),
    };
    defect.into()
}

fn describe_wrong_name(expected: &str, presented: &[String]) -> String {
    // rustls formats the names like `DnsName("a.example")` and `IpAddress(10.0.0.1)`.
    let names = presented.iter().map(|name| {
        let (kind, value) = name.split_once('(').unwrap_or(("", name));
        let value = value.trim_matches(['"', ')']);
        match kind {
            "DnsName" => format!("DNS:{value}"),
            "IpAddress" => format!("IP:{value}"),
            _ => name.clone(),
        }
    });
    let kind = if expected.parse::<IpAddr>().is_ok() {
        "IP"
    } else {
        "DNS"
    };
    match names.collect::<Vec<_>>().join(", ") {
        names if names.is_empty() => {
            format!(
                "is not valid for {expected}: it has no subjectAltName, and the common name does not count"
            )
        }
        names => format!(
            "is not valid for {expected}, only for {names}: its subjectAltName lacks {kind}:{expected}"
        ),
    }
}

/// Describes why the other end has rejected this end.
fn describe_alert(alert: AlertDescription) -> String {
    use AlertDescription as A;
    let why = match alert {
        A::CertificateRequired => "the other end requires a client certificate",
        A::CertificateExpired => {
            "the other end refuses the local certificate, which has expired or is not valid yet"
        }
        A::UnknownCA | A::DecryptError => {
            "the other end refuses the local certificate, whose CA it does not trust"
        }
        A::BadCertificate | A::UnsupportedCertificate | A::CertificateUnknown => {
            "the other end refuses the local certificate; see its log"
        }
        other => return format!("the other end refuses the TLS handshake: {other:?}"),
    };
    why.into()
}

/// Formats a time like `2031-01-01 00:00:00 UTC`.
pub(crate) fn format_time(time: UnixTime) -> String {
    let seconds = i64::try_from(time.as_secs()).unwrap_or(i64::MAX);
    chrono::DateTime::from_timestamp(seconds, 0)
        .map_or_else(|| seconds.to_string(), |time| time.to_string())
}
