//! Finds the members whose security settings differ from those of the others. PURE.
//!
//! Clients can make any change at any member, so the cluster is only as secure as its least protected member. A
//! difference is a warning and leaves the cluster healthy, because settings and tokens are rolled out member by member.

use std::collections::{BTreeMap, BTreeSet};

use raftlookupd_raft::health::ReportedValue;

use crate::auth::AccessRules;
use crate::config::Config;

/// A flag of which only the presence is compared. Its value may differ for good reasons, such as a member's own network
/// or host name.
struct SecurityFlag {
    name: &'static str,
    /// The flag and its related flags, as a start command needs them.
    usage: &'static str,
    is_set: fn(&Config) -> bool,
}

const SECURITY_FLAGS: [SecurityFlag; 9] = [
    SecurityFlag {
        name: "--auth-file",
        usage: "--auth-file=FILE",
        is_set: |config| config.auth_file.is_some(),
    },
    SecurityFlag {
        name: "--tcp-allow",
        usage: "--tcp-allow=NETWORKS",
        is_set: |config| config.tcp_allow.is_some(),
    },
    SecurityFlag {
        name: "--http-allow",
        usage: "--http-allow=NETWORKS",
        is_set: |config| config.http_allow.is_some(),
    },
    SecurityFlag {
        name: "--peer-allow",
        usage: "--peer-allow=NETWORKS",
        is_set: |config| config.peer_allow.is_some(),
    },
    SecurityFlag {
        name: "--announce-allow",
        usage: "--announce-allow=PAIRS",
        is_set: |config| config.announce_allow.is_some(),
    },
    SecurityFlag {
        name: "--cluster-secret-file",
        usage: "--cluster-secret-file=FILE",
        is_set: |config| config.cluster_secret_file.is_some(),
    },
    SecurityFlag {
        name: "--peer-tls-cert",
        usage: "--peer-tls-cert=FILE --peer-tls-key=FILE --peer-tls-root-ca-file=FILE",
        is_set: |config| config.peer_tls_files().is_some(),
    },
    SecurityFlag {
        name: "--tls-cert",
        usage: "--tls-cert=FILE --tls-key=FILE",
        is_set: |config| config.tls_files().is_some(),
    },
    SecurityFlag {
        name: "--tls-client-auth-policy",
        usage: "--tls-client-auth-policy=require-verify --tls-root-ca-file=FILE",
        is_set: |config| {
            config
                .tls_files()
                .is_some_and(|files| files.ca_file.is_some())
        },
    },
];

const SET: &str = "set";
const NOT_SET: &str = "not set";

const ANONYMOUS_KEY: &str = "anonymous in --auth-file";
const TOKENS_KEY: &str = "the checksum of the tokens in --auth-file";

/// A member's security settings that cannot change while it runs.
pub(crate) fn from_config(config: &Config) -> Vec<ReportedValue> {
    let value = |flag: &SecurityFlag| if (flag.is_set)(config) { SET } else { NOT_SET };
    SECURITY_FLAGS
        .iter()
        .map(|flag| setting(flag.name, value(flag)))
        .collect()
}

/// The security settings in a member's auth file.
pub(crate) fn from_access_rules(rules: &AccessRules) -> [ReportedValue; 2] {
    [
        setting(
            ANONYMOUS_KEY,
            &format!("[{}]", rules.anonymous_scopes().join(", ")),
        ),
        setting(TOKENS_KEY, &format!("{:04x}", rules.checksum())),
    ]
}

fn setting(flag: &str, value: &str) -> ReportedValue {
    ReportedValue {
        key: flag.into(),
        value: value.into(),
    }
}

/// The result of comparing the members.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct SecurityDifferences {
    /// One sentence for each setting that differs.
    pub(crate) warnings: Vec<String>,
    /// The members that lack the most common value of a setting. In a tie, these are all members that have the setting.
    pub(crate) outliers: BTreeSet<String>,
}

/// Compares the settings that members have reported, by name. A member that has not reported a setting is left out.
pub(crate) fn compare(members: &[(String, Vec<ReportedValue>)]) -> SecurityDifferences {
    let mut differences = SecurityDifferences::default();
    for flag in SECURITY_FLAGS
        .iter()
        .map(|flag| flag.name)
        .chain([ANONYMOUS_KEY, TOKENS_KEY])
    {
        let mut by_value: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
        for (name, settings) in members {
            if let Some(setting) = settings.iter().find(|setting| setting.key == flag) {
                by_value.entry(&setting.value).or_default().insert(name);
            }
        }
        let mut groups = Vec::from_iter(by_value);
        groups.sort_by_key(|(_, names)| names.len());
        let [rare @ .., common] = &groups[..] else {
            continue;
        };
        let Some((_, runner_up)) = rare.last() else {
            continue;
        };
        let (_, most_common) = common;
        let is_tie = runner_up.len() == most_common.len();
        let outliers = if is_tie { &groups[..] } else { rare };
        let names = outliers.iter().flat_map(|(_, names)| names);
        differences.outliers.extend(names.map(ToString::to_string));
        let rare: Vec<String> = rare.iter().map(describe_group).collect();
        differences.warnings.push(format!(
            "security settings differ: {flag} is {}, but {}",
            rare.join(" and "),
            describe_group(common)
        ));
    }
    differences
}

/// The security flags that any member has, with placeholders for their values.
pub(crate) fn flags_in_use(members: &[(String, Vec<ReportedValue>)]) -> Vec<String> {
    let is_used = |flag: &&SecurityFlag| {
        let set = setting(flag.name, SET);
        members.iter().any(|(_, settings)| settings.contains(&set))
    };
    SECURITY_FLAGS
        .iter()
        .filter(is_used)
        .flat_map(|flag| flag.usage.split(' '))
        .map(String::from)
        .collect()
}

fn describe_group((value, names): &(&str, BTreeSet<&str>)) -> String {
    format!(
        "{value} at {}",
        Vec::from_iter(names.iter().copied()).join(", ")
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::auth::hash_token;

    /// The members are called a, b, c and so on; `None` is one that reports other settings only.
    fn compare_values(values: &[Option<&str>]) -> SecurityDifferences {
        let members = ('a'..).zip(values).map(|(name, value)| {
            let mut settings = vec![setting("--tombstone-lifetime", &name.to_string())];
            settings.extend(value.map(|value| setting("--auth-file", value)));
            (name.to_string(), settings)
        });
        compare(&members.collect::<Vec<_>>())
    }

    #[test]
    fn members_that_differ_from_the_majority_are_reported() {
        let (set, unset) = (Some("set"), Some("not set"));
        for (values, warning, outliers) in [
            (&[set, set, unset][..], "not set at c, but set at a, b", "c"),
            (&[set, unset, unset], "set at a, but not set at b, c", "a"),
            (&[set, None, unset], "not set at c, but set at a", "ac"),
        ] {
            let found = compare_values(values);
            assert_eq!(
                found.warnings,
                [format!(
                    "security settings differ: --auth-file is {warning}"
                )]
            );
            assert_eq!(String::from_iter(found.outliers), outliers);
        }
    }

    #[test]
    fn members_that_report_nothing_do_not_differ() {
        for values in [&[][..], &[None, None], &[Some("set"), None, Some("set")]] {
            assert_eq!(compare_values(values), SecurityDifferences::default());
        }
    }

    #[test]
    fn auth_files_differ_only_if_they_allow_different_things() {
        let token = |name: &str, secret, rest: &str| {
            format!("[tokens.{name}]\nhash = '{}'\n{rest}\n", hash_token(secret))
        };
        let settings = |anonymous: &str, tokens: &[&String]| {
            let tokens: String = tokens.iter().map(|token| token.as_str()).collect();
            from_access_rules(
                &AccessRules::parse(&format!("anonymous = {anonymous}\n{tokens}")).unwrap(),
            )
        };
        let (a, b) = (
            token("a", "1", "scopes = ['write']"),
            token("b", "2", "scopes = []"),
        );
        let usual = settings("['read', 'write']", &[&a, &b]);
        assert_eq!(usual[0].value, "[read, write]");
        assert_eq!(usual, settings("['write', 'read'] # a comment", &[&b, &a]));
        assert_ne!(usual, settings("['read']", &[&a, &b]));
        for changed in [
            String::new(),
            token("b", "3", "scopes = []"),
            token("b", "2", "scopes = ['cluster']"),
            token("b", "2", "scopes = []\nexpires = 2030-01-01"),
        ] {
            assert_ne!(
                usual,
                settings("['read', 'write']", &[&a, &changed]),
                "{changed}"
            );
        }
    }
}
