//! Searches and formats the list of members. PURE.

use std::collections::BTreeMap;
use std::time::Duration;

use raftlookupd_raft::health::{MemberHealth, PEER_SILENCE_TIMEOUT, Role, human_duration};
use serde_json::Value;

use crate::api::{Member, Members};
use crate::cli::client::parse_response;
use crate::cli::output::{format_table, shell_quote};
use crate::error::CliError;
use crate::net::address::split_host_port;
use crate::text::escape::escape;

/// The port that members use for each other without --peer-address.
const DEFAULT_PEER_PORT: &str = "4162";

impl Member {
    /// Whether the leader has had contact with the member recently.
    pub(in crate::cli) fn has_recent_contact(&self) -> bool {
        self.heard_ms
            .is_some_and(|ago| Duration::from_millis(ago) <= PEER_SILENCE_TIMEOUT)
    }
}

impl Members {
    pub(super) fn parse(response: &Value) -> Result<Members, CliError> {
        parse_response(response)
    }

    /// Finds a member by name or id.
    pub(super) fn find(&self, name_or_id: &str) -> Option<&Member> {
        let by_id = |member: &&Member| member.id.to_string() == name_or_id;
        self.members
            .iter()
            .find(|member| member.name == name_or_id)
            .or_else(|| self.members.iter().find(by_id))
    }

    /// Finds the newest member of this name with at least this id.
    pub(super) fn find_newest(&self, name: &str, min_id: u64) -> Option<&Member> {
        self.members
            .iter()
            .filter(|member| member.name == name && member.id >= min_id)
            .max_by_key(|member| member.id)
    }

    /// The command that starts another member, or one of these at a new address.
    pub(super) fn start_command(&self, name: &str, address: &str) -> String {
        let mut list: BTreeMap<&str, &str> = self
            .members
            .iter()
            .map(|member| (&*member.name, &*member.peer_address))
            .collect();
        list.insert(name, address);
        let list = list
            .iter()
            .map(|(name, address)| format!("{name}={address}"))
            .collect::<Vec<_>>()
            .join(",");
        let (host, port) = split_host_port(address).unwrap_or((address, ""));
        let mut args = vec![
            "raftlookupd".into(),
            format!("--name={name}"),
            "--data-path=/var/lib/raftlookupd".into(),
            format!("--broadcast-address={host}"),
        ];
        if port != DEFAULT_PEER_PORT {
            args.push(format!("--peer-address=0.0.0.0:{port}"));
            args.push(format!("--peer-broadcast-address={address}"));
        }
        args.push(format!("--initial-cluster={list}"));
        args.extend(self.security_flags.iter().map(|flag| escape(flag).into()));
        let args: Vec<String> = args.iter().map(|arg| shell_quote(arg)).collect();
        args.join(" ")
    }

    /// Lists the problems that the leader knows of.
    pub(super) fn problems(&self) -> Vec<String> {
        let members = self.members.iter().map(|member| MemberHealth {
            id: member.id,
            name: member.name.clone(),
            address: member.peer_address.clone(),
            is_reachable: false,
            refusal: None,
            role: match &*member.role {
                "announced" => Role::Announced,
                "learner" => Role::Learner,
                _ => Role::Voter,
            },
            lag: member.lag,
            since_last_ack: member.heard_ms.map(Duration::from_millis),
            version: None,
            feature_level: 0,
        });
        members.filter_map(|member| member.problem()).collect()
    }

    pub(super) fn to_table(&self) -> String {
        let mut rows = vec![
            [
                "ID", "NAME", "ADDRESS", "ROLE", "BEHIND", "HEARD", "VERSION", "LEVEL",
            ]
            .map(String::from),
        ];
        rows.extend(self.members.iter().map(|member| {
            let role = if member.leader {
                "leader".into()
            } else {
                member.role.clone()
            };
            let dash = || "-".to_string();
            [
                member.id.to_string(),
                member.name.clone(),
                member.peer_address.clone(),
                role,
                member.lag.map_or_else(dash, |lag| lag.to_string()),
                member.heard_ms.map_or_else(dash, |ms| {
                    format!("{} ago", human_duration(Duration::from_millis(ms)))
                }),
                member.version.clone().unwrap_or_else(dash),
                format_level(member.feature_level),
            ]
        }));
        format_table(&rows)
    }
}

/// Formats a feature level, if known.
pub(super) fn format_level(level: u32) -> String {
    match level {
        0 => "-".into(),
        level => level.to_string(),
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in crate::cli::cluster) fn members(text: &str) -> Members {
        let members = text.split(", ").zip(1..).map(|(text, id)| {
            let fields: Vec<&str> = text.split(' ').collect();
            let (role, last_ack) = (fields[1], fields.get(2));
            Member {
                id,
                name: fields[0].into(),
                peer_address: format!("{}:4162", fields[0]),
                tcp_address: None,
                role: role.replace("leader", "voter"),
                leader: role == "leader",
                lag: (role != "announced").then_some(0),
                heard_ms: last_ack.map(|ms| ms.parse().unwrap()),
                version: last_ack.map(|_| "0.1.0".into()),
                feature_level: u32::from(last_ack.is_some()),
            }
        });
        Members {
            security_flags: Vec::new(),
            leader: Some(1),
            feature_level: 1,
            members: members.collect(),
        }
    }

    #[test]
    fn members_are_shown_as_a_table() {
        let table = members("a leader 0, bb voter 12, c announced").to_table();
        assert_eq!(
            table,
            "\
ID  NAME  ADDRESS  ROLE       BEHIND  HEARD      VERSION  LEVEL
1   a     a:4162   leader     0       0 ms ago   0.1.0    1
2   bb    bb:4162  voter      0       12 ms ago  0.1.0    1
3   c     c:4162   announced  -       -          -        -
"
        );
    }

    #[test]
    fn the_start_command_is_quoted_for_a_shell() {
        let members = members("a leader 0, b voter 12");
        assert_eq!(
            members.start_command("c", "host3:4162"),
            "raftlookupd --name=c --data-path=/var/lib/raftlookupd --broadcast-address=host3 \
             --initial-cluster=a=a:4162,b=b:4162,c=host3:4162"
        );
        assert_eq!(
            members.start_command("b", "[fd00::7]:5162"),
            "raftlookupd --name=b --data-path=/var/lib/raftlookupd --broadcast-address=fd00::7 \
             --peer-address=0.0.0.0:5162 '--peer-broadcast-address=[fd00::7]:5162' \
             '--initial-cluster=a=a:4162,b=[fd00::7]:5162'"
        );
    }

    #[test]
    fn problems_name_the_member() {
        assert!(members("a leader 0, b voter 12").problems().is_empty());
        let unhealthy = members("a leader 0, b voter 12000, c announced, d learner 1, e learner");
        assert_eq!(
            unhealthy.problems(),
            [
                "b has not responded for 12 s: start b at b:4162 again. If its disk is lost, start it with an \
                 empty data path",
                "c has not joined yet: start c at c:4162 with an empty data path",
                "d does not vote yet: it lacks 0 entries",
                "e does not respond to the leader: start e at e:4162",
            ]
        );
    }

    #[test]
    fn a_member_is_found_by_name_or_id() {
        let members = members("a leader 0, 1 voter 0");
        let id = |name_or_id| members.find(name_or_id).map(|member| member.id);
        assert_eq!((id("a"), id("1"), id("2")), (Some(1), Some(2), Some(2)));
        assert_eq!(id("b"), None);
    }

    /// A member that lags behind still lists removed members.
    #[test]
    fn find_newest_ignores_older_members_of_the_same_name() {
        let members = members("a leader 0, c voter 0, c learner 0");
        let newest = |min_id| members.find_newest("c", min_id).map(|member| member.id);
        assert_eq!((newest(2), newest(3), newest(4)), (Some(3), Some(3), None));
    }
}
