//! Reads the validity period of an X.509 certificate from its DER encoding (RFC 5280, section 4.1). PURE.

use std::time::Duration;

use chrono::{NaiveDate, NaiveDateTime};
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::{CertificateError, Error};

/// The first and the last moment at which a certificate is valid.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ValidityPeriod {
    pub(super) not_before: UnixTime,
    pub(super) not_after: UnixTime,
}

/// Checks that a certificate is valid at this time, with the errors of rustls.
pub(super) fn check_validity(
    certificate: &CertificateDer<'_>,
    time: UnixTime,
) -> Result<(), Error> {
    let ValidityPeriod {
        not_before,
        not_after,
    } = validity(certificate).ok_or(CertificateError::BadEncoding)?;
    if time < not_before {
        Err(CertificateError::NotValidYetContext { time, not_before }.into())
    } else if time > not_after {
        Err(CertificateError::ExpiredContext { time, not_after }.into())
    } else {
        Ok(())
    }
}

/// The validity period of a certificate; `None` if it cannot be parsed.
pub(super) fn validity(certificate: &CertificateDer<'_>) -> Option<ValidityPeriod> {
    // Certificate, then its signed part: version, serial number, algorithm, issuer, validity.
    let (_, signed, _) = split_der_value(certificate)?;
    let (_, mut fields, _) = split_der_value(signed)?;
    if fields.first() == Some(&VERSION_TAG) {
        (_, _, fields) = split_der_value(fields)?;
    }
    for _ in ["serial number", "algorithm", "issuer"] {
        (_, _, fields) = split_der_value(fields)?;
    }
    let (_, validity, _) = split_der_value(fields)?;
    let (not_before, rest) = split_time(validity)?;
    let (not_after, _) = split_time(rest)?;
    Some(ValidityPeriod {
        not_before,
        not_after,
    })
}

/// Splits DER into a time and the rest. Times before 1970 count as 1970.
fn split_time(der: &[u8]) -> Option<(UnixTime, &[u8])> {
    let (tag, text, rest) = split_der_value(der)?;
    let time = parse_time(tag, str::from_utf8(text).ok()?)?;
    let seconds = u64::try_from(time.and_utc().timestamp()).unwrap_or(0);
    Some((
        UnixTime::since_unix_epoch(Duration::from_secs(seconds)),
        rest,
    ))
}

const VERSION_TAG: u8 = 0xa0;
const UTC_TIME_TAG: u8 = 0x17;
const GENERALIZED_TIME_TAG: u8 = 0x18;

/// Splits DER into the first value's tag, its content, and the rest.
fn split_der_value(der: &[u8]) -> Option<(u8, &[u8], &[u8])> {
    let (&[tag, length], rest) = der.split_first_chunk()?;
    let (length, rest) = match usize::from(length) {
        short @ ..0x80 => (short, rest),
        long => {
            let (bytes, rest) = rest.split_at_checked(long - 0x80)?;
            let length = bytes.iter().try_fold(0_usize, |length, byte| {
                length.checked_mul(256)?.checked_add(usize::from(*byte))
            });
            (length?, rest)
        }
    };
    let (content, rest) = rest.split_at_checked(length)?;
    Some((tag, content, rest))
}

/// Parses `YYMMDDhhmmssZ` or `YYYYMMDDhhmmssZ`.
fn parse_time(tag: u8, text: &str) -> Option<NaiveDateTime> {
    let (year, rest) = match tag {
        UTC_TIME_TAG => {
            let (year, rest) = text.split_at_checked(2)?;
            let year: i32 = year.parse().ok()?;
            (if year < 50 { 2000 } else { 1900 } + year, rest)
        }
        GENERALIZED_TIME_TAG => {
            let (year, rest) = text.split_at_checked(4)?;
            (year.parse().ok()?, rest)
        }
        _ => return None,
    };
    let part = |at: usize| rest.get(at..at + 2)?.parse::<u32>().ok();
    NaiveDate::from_ymd_opt(year, part(0)?, part(2)?)?.and_hms_opt(part(4)?, part(6)?, part(8)?)
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, KeyPair, date_time_ymd};

    use super::*;

    #[test]
    fn reads_the_expiry_in_both_time_formats() {
        for (year, seconds) in [(2031, 1_924_992_000), (2060, 2_840_140_800)] {
            let mut params = CertificateParams::new(vec!["a".into()]).unwrap();
            params.not_after = date_time_ymd(year, 1, 1);
            let certificate = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
            let found = validity(certificate.der()).unwrap();
            assert_eq!(found.not_after.as_secs(), seconds, "{year}");
            for end in 0..100 {
                let cut = CertificateDer::from_slice(&certificate.der()[..end]);
                assert_eq!(validity(&cut), None);
            }
        }
    }
}
