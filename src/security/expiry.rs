//! Warns about certificates that expire soon at any member. PURE.
//!
//! Members report their expiries among their settings, where members of version 0.3.0 ignore them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raftlookupd_raft::health::{CommonSetting, human_duration};
use rustls::pki_types::UnixTime;

use crate::security::describe::format_time;

/// The same period as that of the alert `RaftlookupdCertificateExpires`.
const WARNING_PERIOD: Duration = Duration::from_secs(14 * 86_400);

/// Members of other versions recognize this text, so it must not change.
const SETTING_PREFIX: &str = "the expiry of --";

/// The setting that reports when the certificate in the file of a flag expires, in seconds since the Unix epoch.
pub(crate) fn expiry_setting(flag: &str, seconds: u64) -> CommonSetting {
    CommonSetting {
        flag: format!("{SETTING_PREFIX}{flag}"),
        value: seconds.to_string(),
    }
}

/// The content of an [`expiry_setting`].
struct CertificateExpiry<'a> {
    flag: &'a str,
    expiry: u64,
}

impl<'a> CertificateExpiry<'a> {
    /// Returns `None` for any other setting.
    fn decode(setting: &'a CommonSetting) -> Option<Self> {
        Some(CertificateExpiry {
            flag: setting.flag.strip_prefix(SETTING_PREFIX)?,
            expiry: setting.value.parse().ok()?,
        })
    }
}

/// One sentence for each certificate that has expired or expires soon, the earliest first. `now` is in seconds since
/// the Unix epoch.
pub(crate) fn expiry_warnings(members: &[(String, Vec<CommonSetting>)], now: u64) -> Vec<String> {
    let mut expiring: BTreeMap<(u64, &str), BTreeSet<&str>> = BTreeMap::new();
    for (member, settings) in members {
        for setting in settings {
            if let Some(CertificateExpiry { flag, expiry }) = CertificateExpiry::decode(setting)
                && expiry.saturating_sub(now) < WARNING_PERIOD.as_secs()
            {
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
            let ca = expiry_setting("peer-tls-root-ca-file", 110 * DAY);
            (
                name.to_string(),
                vec![expiry_setting("tls-cert", day * DAY), ca],
            )
        };
        let members = [
            member("b", 114),
            member("a", 97),
            ("old".into(), Vec::new()),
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
    fn the_setting_is_that_of_released_versions() {
        let released = CommonSetting {
            flag: "the expiry of --tls-cert".into(),
            value: "86400".into(),
        };
        assert_eq!(expiry_setting("tls-cert", DAY), released);
        let decoded = CertificateExpiry::decode(&released).unwrap();
        assert_eq!((decoded.flag, decoded.expiry), ("tls-cert", DAY));
    }
}
