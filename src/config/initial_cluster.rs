//! Parses `--initial-cluster`, and the names of members. PURE.

use std::collections::BTreeMap;

use crate::net::address::check_host_port;

/// The initial members: each name with the `host:port` of its peer interface.
pub type InitialCluster = BTreeMap<String, String>;

/// Parses the value of `--initial-cluster`.
pub(crate) fn parse_initial_cluster(text: &str) -> Result<InitialCluster, String> {
    let mut members = InitialCluster::new();
    for entry in text.split(',') {
        let (name, address) = entry
            .trim()
            .split_once('=')
            .ok_or_else(|| format!("{entry:?} must be name=host:port"))?;
        parse_member_name(name).map_err(|reason| format!("in {entry:?}: {reason}"))?;
        check_host_port(address).map_err(|reason| format!("in {entry:?}: {reason}"))?;
        if let Some((other, _)) = members.iter().find(|(_, taken)| *taken == address) {
            return Err(format!("{other} and {name} cannot have the same address"));
        }
        if members.insert(name.into(), address.into()).is_some() {
            return Err(format!("{name} is listed twice"));
        }
    }
    Ok(members)
}

/// Parses a member's name, which must be usable in `--initial-cluster`.
pub(crate) fn parse_member_name(text: &str) -> Result<String, String> {
    let is_invalid = |c: char| c.is_whitespace() || c.is_control() || matches!(c, ',' | '=');
    if text.is_empty() || text.contains(is_invalid) {
        return Err(
            "a name must not be empty, and must not contain a comma, = or whitespace".into(),
        );
    }
    Ok(text.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_lists_are_parsed() {
        let members = parse_initial_cluster("b=host2:4162, a=[::1]:4162,c-1.x=10.0.0.3:1").unwrap();
        let expected = [
            ("a", "[::1]:4162"),
            ("b", "host2:4162"),
            ("c-1.x", "10.0.0.3:1"),
        ];
        let expected = expected.map(|(name, address)| (name.into(), address.into()));
        assert_eq!(members, InitialCluster::from(expected));
    }

    #[test]
    fn invalid_lists_are_rejected() {
        for (text, expected) in [
            ("", "\"\" must be name=host:port"),
            ("host:4162", "\"host:4162\" must be name=host:port"),
            ("a=h:1,", "\"\" must be name=host:port"),
            ("=h:1", "a name must not be empty"),
            ("a b=h:1", "whitespace"),
            ("a=h", "host:port"),
            ("a=:1", "host:port"),
            ("a=h:0", "1 to 65535"),
            ("a=h:70000", "1 to 65535"),
            ("a=h:1,a=h:2", "a is listed twice"),
            ("a=h:1,b=h:1", "a and b cannot have the same address"),
            ("a=b=h:1", "host"),
        ] {
            let error = parse_initial_cluster(text).expect_err(text);
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
