//! Warns about certificates that expire soon at any member. PURE.
//!
//! Members report their expiries to each other.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use raftlookupd_raft::health::{ReportedValue, human_duration};
use rustls::pki_types::UnixTime;

use crate::security::describe::format_time;

/// A certificate expires soon in the last two weeks, or in the last quarter of a shorter lifetime: a certificate for a few
/// days is renewed by a program, which acts before then. The alert `RaftlookupdCertificateExpires` has the same rule.
const MAX_WARNING_PERIOD: Duration = Duration::from_secs(14 * 86_400);
const LIFETIME_DIVISOR: u64 = 4;

/// Members of other versions recognize these texts, so they must not change.
const EXPIRY_PREFIX: &str = "the expiry of --";
const START_PREFIX: &str = "the start of the validity of --";

/// The values that report the validity period of the certificate in the file of each flag, in seconds since the Unix epoch.
pub(crate) fn expiry_values(periods: BTreeMap<&str, Range<u64>>) -> Vec<ReportedValue> {
    let to_values = |(flag, period): (&str, Range<u64>)| {
        [(EXPIRY_PREFIX, period.end), (START_PREFIX, period.start)].map(|(prefix, seconds)| {
            ReportedValue {
                key: format!("{prefix}{flag}"),
                value: seconds.to_string(),
            }
        })
    };
    periods.into_iter().flat_map(to_values).collect()
}

/// The times in the values with this prefix, by flag.
fn decode<'a>(values: &'a [ReportedValue], prefix: &str) -> BTreeMap<&'a str, u64> {
    let decode = |reported: &'a ReportedValue| {
        Some((
            reported.key.strip_prefix(prefix)?,
            reported.value.parse().ok()?,
        ))
    };
    values.iter().filter_map(decode).collect()
}

/// One sentence for each certificate that has expired or expires soon, the earliest first. `now` is in seconds since
/// the Unix epoch.
pub(crate) fn expiry_warnings(members: &[(String, Vec<ReportedValue>)], now: u64) -> Vec<String> {
    let mut expiring: BTreeMap<(u64, &str), BTreeSet<&str>> = BTreeMap::new();
    for (member, values) in members {
        let starts = decode(values, START_PREFIX);
        for (flag, expiry) in decode(values, EXPIRY_PREFIX) {
            let Some(start) = starts.get(flag) else {
                continue;
            };
            let lifetime = expiry.saturating_sub(*start);
            let warning_period = MAX_WARNING_PERIOD
                .as_secs()
                .min(lifetime / LIFETIME_DIVISOR);
            if expiry < now.saturating_add(warning_period) {
                expiring.entry((expiry, flag)).or_default().insert(member);
            }
        }
    }
    let describe = |((expiry, flag), members): ((u64, &str), BTreeSet<&str>)| {
        let members = Vec::from_iter(members).join(", ");
        let distance = human_duration(Duration::from_secs(expiry.abs_diff(now)));
        let when = if expiry < now {
            format!("expired {distance} ago")
        } else {
            format!("expires in {distance}")
        };
        let time = format_time(UnixTime::since_unix_epoch(Duration::from_secs(expiry)));
        format!("the certificate in --{flag} of {members} {when}, at {time}: renew it")
    };
    expiring.into_iter().map(describe).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: u64 = 86_400;

    #[test]
    fn certificates_are_reported_from_two_weeks_before_their_expiry() {
        let member = |name: &str, day| {
            let periods = [
                ("tls-cert", 0..day * DAY),
                ("peer-tls-root-ca-file", 0..110 * DAY),
            ];
            (name.to_string(), expiry_values(periods.into()))
        };
        let members = [
            member("b", 114),
            member("a", 97),
            ("plain".into(), Vec::new()),
        ];
        assert_eq!(expiry_warnings(&members, 83 * DAY), [""; 0]);
        assert_eq!(
            expiry_warnings(&members, 100 * DAY),
            [
                "the certificate in --tls-cert of a expired 3 days ago, at 1970-04-08 00:00:00 UTC: renew it",
                "the certificate in --peer-tls-root-ca-file of a, b expires in 10 days, at 1970-04-21 00:00:00 UTC: renew it",
            ]
        );
    }

    #[test]
    fn a_short_lived_certificate_is_reported_in_the_last_quarter_of_its_lifetime() {
        const HOUR: u64 = 3_600;
        let expiry = 1_000 * DAY;
        for (lifetime, warning_period) in
            [(DAY, 6 * HOUR), (6 * DAY, 36 * HOUR), (90 * DAY, 14 * DAY)]
        {
            let values = expiry_values([("tls-cert", expiry - lifetime..expiry)].into());
            let members = [("a".to_string(), values)];
            let count = |left: u64| expiry_warnings(&members, expiry - left).len();
            assert_eq!(
                [lifetime, warning_period, warning_period - 1].map(count),
                [0, 0, 1]
            );
            assert_eq!(expiry_warnings(&members, expiry + 1).len(), 1);
        }
    }
}
