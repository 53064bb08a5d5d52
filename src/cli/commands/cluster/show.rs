//! Searches and formats the list of members. PURE.

use std::collections::BTreeMap;
use std::time::Duration;

use raftlookupd_raft::health::{MemberHealth, Problem, Role, human_duration};
use raftlookupd_raft::member_choice::{AmbiguousMember, find_member_id};

use crate::api::{ClusterHealth, Member, MemberAlarm, Members};
use crate::cli::client::views::CombinedView;
use crate::cli::output::{format_table, shell_quote};
use crate::config::DEFAULT_PEER_PORT;
use crate::net::address::{port_of, split_host_port};
use crate::net::client_ports::ClientPorts;
use crate::text::escape::escape;

/// The operator's next step after announcing a member.
pub(super) const START_ADVICE: &str = "start the new member with an empty data path, and with the same configuration as the other members";

/// Warns of a new peer address with one of nsqlookupd's two ports, unless the members already use that port for peers.
pub(super) fn client_port_warning(members: &[Member], address: &str) -> Option<String> {
    let port = port_of(address)?;
    ClientPorts::DEFAULT.flag_of(port)?;
    let is_usual = members
        .iter()
        .any(|member| port_of(&member.peer_address) == Some(port));
    (!is_usual).then(|| {
        format!("warning: {port} is usually a port for clients, but this must be the port of --peer-address, which is {DEFAULT_PEER_PORT} by default")
    })
}

impl Member {
    /// The member's peer address; `None` for a single member that does not listen for peers.
    pub(super) fn dialable_address(&self) -> Option<&str> {
        Some(&*self.peer_address).filter(|address| !address.ends_with(":0"))
    }

    /// Why this running member is not replaced by one of the same name at this address.
    pub(super) fn describe_refused_replacement(&self, address: &str) -> String {
        let name = &self.name;
        let id = self.id;
        if self.peer_address == address {
            format!(
                "{name} (id {id}) is already running at {address}, so nothing was changed. If it is the replacement, \
                 there is nothing left to do: see raftlookupd status"
            )
        } else {
            format!(
                "{name} (id {id}) is still running: stop it first, or give the new member another name"
            )
        }
    }

    /// The problems that keep this member from becoming a voter: those of its links, and its alarms.
    pub(super) fn obstacles(&self, health: &ClusterHealth) -> Vec<String> {
        let name = self.name.as_str();
        let links = health
            .typed_problems()
            .into_iter()
            .filter(|problem| match problem {
                Problem::BrokenLinks { from, to, .. } => to == name || *from == [name],
                Problem::Refusal { member, .. } => member == name,
                _ => false,
            })
            .map(|problem| problem.to_string());
        let alarms = health.alarms.iter().filter(|alarm| alarm.member == name);
        links
            .chain(alarms.map(|alarm| alarm.summary.clone()))
            .collect()
    }

    /// The problem of the member, as seen by the leader.
    fn problem(&self) -> Option<Problem> {
        let health = MemberHealth {
            id: self.id,
            name: self.name.clone(),
            address: self.peer_address.clone(),
            since_last_response: None,
            refusal: None,
            role: self.role.clone(),
            lag: self.lag,
            since_last_ack: self.heard_ms.map(Duration::from_millis),
            version: None,
            feature_level: 0,
        };
        health.problem()
    }
}

fn ids_and_names(members: &[Member]) -> Vec<(u64, &str)> {
    members
        .iter()
        .map(|member| (member.id, member.name.as_str()))
        .collect()
}

impl Members {
    /// Finds a member by name or id. Fails if the word could mean several.
    pub(super) fn find(&self, name_or_id: &str) -> Result<Option<&Member>, AmbiguousMember> {
        self.find_among(&ids_and_names(&self.members), name_or_id)
    }

    /// Finds the member to replace. A successor of the same name may have joined already, and is not a candidate.
    pub(super) fn find_replaced(
        &self,
        name_or_id: &str,
        new_name: &str,
    ) -> Result<Option<&Member>, AmbiguousMember> {
        let mut candidates = ids_and_names(&self.members);
        let namesakes = candidates.iter().filter(|(_, name)| *name == new_name);
        let oldest = namesakes.map(|(id, _)| *id).min();
        candidates.retain(|(id, name)| *name != new_name || Some(*id) == oldest);
        self.find_among(&candidates, name_or_id)
    }

    fn find_among(
        &self,
        candidates: &[(u64, &str)],
        name_or_id: &str,
    ) -> Result<Option<&Member>, AmbiguousMember> {
        let id = find_member_id(candidates, name_or_id)?;
        Ok(self.members.iter().find(|member| Some(member.id) == id))
    }

    /// Finds the newest member of this name with at least this id.
    pub(super) fn find_newest(&self, name: &str, min_id: u64) -> Option<&Member> {
        self.members
            .iter()
            .filter(|member| member.name == name && member.id >= min_id)
            .max_by_key(|member| member.id)
    }

    /// How to start another member, or one of these at a new address. A complete command cannot be given, because
    /// members do not report most of their settings. `replaced` is a member of another name that is going to be removed.
    pub(super) fn start_instructions(
        &self,
        name: &str,
        address: &str,
        replaced: Option<&str>,
    ) -> String {
        let is_replacement = self
            .members
            .iter()
            .any(|member| member.name == name && member.role != Role::Announced);
        let init_flag = if is_replacement { "--replace" } else { "--add" };
        let host = address
            .strip_suffix(&format!(":{DEFAULT_PEER_PORT}"))
            .unwrap_or(address);
        let entry = shell_quote(&format!("{name}={host}"));
        let settings = self.own_settings(name, address, replaced).join("\n  ");
        let mut text = format!(
            "{START_ADVICE}.\n\
             If raftlookupd init made the cluster, this writes the member's files, unless you already have them:\n\n  \
             raftlookupd init DIRECTORY {init_flag} {entry}\n\n\
             Otherwise, copy all flags and the configuration file (/etc/raftlookupd.toml for the service) of an\n\
             existing member, with its auth file and secret. If you use TLS, issue a certificate. Change these\n\
             settings, and any other address of that member's machine:\n\n  {settings}"
        );
        if !self.security_flags.is_empty() {
            let flags = self.security_flags.join(" ");
            text += &format!("\n\nThe security settings in use are {}", escape(&flags));
        }
        text
    }

    /// The lines of a configuration file in which a new member differs from the other members.
    fn own_settings(&self, name: &str, address: &str, replaced: Option<&str>) -> Vec<String> {
        // Without an entry for the only existing voter, the new member would form a cluster of its own.
        let omitted = replaced.filter(|replaced| {
            let stays = |member: &Member| member.role == Role::Voter && member.name != *replaced;
            self.members.iter().any(stays)
        });
        let mut list: BTreeMap<&str, &str> = self
            .members
            .iter()
            .filter(|member| Some(&*member.name) != omitted)
            .map(|member| {
                (
                    &*member.name,
                    member.dialable_address().unwrap_or("HOST:PORT"),
                )
            })
            .collect();
        list.insert(name, address);
        let entries = list.iter().map(|(name, peer)| format!("{name}={peer}"));
        let list = entries.collect::<Vec<_>>().join(",");
        let (host, port) = split_host_port(address).unwrap_or((address, ""));
        vec![
            format!("name = {name:?}"),
            format!("broadcast_address = {host:?}"),
            format!("peer_address = \"0.0.0.0:{port}\""),
            format!("peer_broadcast_address = {address:?}"),
            format!("initial_cluster = {list:?}"),
        ]
    }

    /// The names of the members, apart from the leader, that the leader has not heard from within this time.
    pub(super) fn not_heard_within(&self, period: Duration) -> Vec<String> {
        let is_heard = |member: &&Member| {
            Some(member.id) == self.leader
                || member
                    .heard_ms
                    .is_some_and(|ago| Duration::from_millis(ago) < period)
        };
        let unheard = self.members.iter().filter(|member| !is_heard(member));
        unheard.map(|member| member.name.clone()).collect()
    }

    /// Lists the problems that the leader knows of.
    pub(super) fn problems(&self) -> Vec<Problem> {
        self.members.iter().filter_map(Member::problem).collect()
    }

    /// Formats the members. The view and the alarms are what the responding member knows even without a leader.
    pub(super) fn to_table(&self, view: &CombinedView<'_>, alarms: &[MemberAlarm]) -> String {
        let header = [
            "ID", "NAME", "ADDRESS", "ROLE", "STATE", "BEHIND", "HEARD", "VERSION",
        ];
        let mut rows = vec![header.map(String::from)];
        rows.extend(self.members.iter().map(|member| {
            let role = if member.leader {
                "leader"
            } else {
                member.role.name()
            };
            let dash = || "-".to_string();
            let address = member.dialable_address().map_or_else(dash, String::from);
            let contact = view
                .status
                .members
                .iter()
                .find(|known| known.id == member.id);
            let heard_ms = member.heard_ms.or_else(|| contact?.last_contact_ms);
            [
                member.id.to_string(),
                member.name.clone(),
                address,
                role.into(),
                self.state_of(member, view, alarms).into(),
                member.lag.map_or_else(dash, |lag| lag.to_string()),
                heard_ms.map_or_else(dash, |ms| {
                    format!("{} ago", human_duration(Duration::from_millis(ms)))
                }),
                member.version.clone().unwrap_or_else(dash),
            ]
        }));
        format_table(&rows)
    }

    /// The state of a member, in one word. The problems of the cluster have the details.
    fn state_of(&self, member: &Member, view: &CombinedView<'_>, alarms: &[MemberAlarm]) -> &str {
        // Only the leader knows how far the members are.
        let has_progress = self.members.iter().any(|member| member.heard_ms.is_some());
        if member.role == Role::Announced {
            "not-joined"
        } else if !member.is_running(view.status) {
            if view.responds(member.id) {
                "cut-off"
            } else {
                "unreachable"
            }
        } else if alarms.iter().any(|alarm| alarm.member == member.name) {
            "alarm"
        } else if has_progress && member.problem().is_some() {
            "behind"
        } else {
            "up"
        }
    }

    /// A line with the cluster's feature level, if the levels of the members are known to differ.
    pub(super) fn feature_level_line(&self) -> Option<String> {
        let levels = self.members.iter().map(|member| member.feature_level);
        let known = levels.filter(|level| *level > 0);
        let lowest = known.clone().min()?;
        let highest = known.max()?;
        (lowest < highest)
            .then(|| format!("feature level: {lowest}, although some members support {highest}\n"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::{ClusterStatus, StatusMember};

    fn members(text: &str) -> Members {
        let members = text.split(", ").zip(1..).map(|(text, id)| {
            let fields: Vec<&str> = text.split(' ').collect();
            let role = fields[1];
            let last_ack = fields.get(2);
            Member {
                id,
                name: fields[0].into(),
                peer_address: format!("{}:4162", fields[0]),
                tcp_address: None,
                http_address: None,
                role: role.replace("leader", "voter").into(),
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

    /// The table at member 1, which has had these contacts. The member `full` has an alarm.
    fn table(members: &Members, contacts_ms: &[(u64, u64)]) -> String {
        let contacts = contacts_ms.iter().map(|&(id, ago)| StatusMember {
            id,
            name: String::new(),
            peer_address: String::new(),
            voter: true,
            joined: true,
            version: None,
            feature_level: 0,
            last_contact_ms: Some(ago),
        });
        let status = ClusterStatus {
            id: 1,
            members: contacts.collect(),
            ..ClusterStatus::default()
        };
        let alarm = MemberAlarm {
            member: "full".into(),
            kind: "no_space".into(),
            summary: String::new(),
        };
        members.to_table(&CombinedView::new(&status, []), &[alarm])
    }

    #[test]
    fn members_are_shown_with_their_states() {
        let members = members(
            "a leader 0, b voter 12, c announced, d voter 12000, e learner 1, full voter 12000",
        );
        assert_eq!(
            table(&members, &[(6, 100)]),
            "\
ID  NAME  ADDRESS    ROLE       STATE        BEHIND  HEARD      VERSION
1   a     a:4162     leader     up           0       0 ms ago   0.1.0
2   b     b:4162     voter      up           0       12 ms ago  0.1.0
3   c     c:4162     announced  not-joined   -       -          -
4   d     d:4162     voter      unreachable  0       12 s ago   0.1.0
5   e     e:4162     learner    behind       0       1 ms ago   0.1.0
6   full  full:4162  voter      alarm        0       12 s ago   0.1.0
"
        );
    }

    #[test]
    fn without_a_leader_the_states_follow_from_local_contacts() {
        let members = members("a voter, b voter, c voter, d learner");
        assert_eq!(
            table(&members, &[(2, 150_000), (4, 100)]),
            "\
ID  NAME  ADDRESS  ROLE     STATE        BEHIND  HEARD          VERSION
1   a     a:4162   voter    up           0       -              -
2   b     b:4162   voter    unreachable  0       2 minutes ago  -
3   c     c:4162   voter    unreachable  0       -              -
4   d     d:4162   learner  up           0       100 ms ago     -
"
        );
    }

    #[test]
    fn a_member_without_a_peer_port_has_no_address() {
        let mut members = members("a leader 0");
        members.members[0].peer_address = "127.0.0.1:0".into();
        assert!(table(&members, &[]).contains("\n1   a     -        leader"));
        let text = members.start_instructions("b", "b:4162", None);
        assert!(text.contains("a=HOST:PORT,b=b:4162"), "{text}");
    }

    #[test]
    fn the_feature_level_is_shown_only_if_the_members_differ() {
        let mut members = members("a leader 0, b voter 0, c announced");
        assert_eq!(members.feature_level_line(), None);
        members.members[1].feature_level = 2;
        let line = "feature level: 1, although some members support 2\n";
        assert_eq!(members.feature_level_line().unwrap(), line);
    }

    #[test]
    fn a_new_member_changes_only_its_own_settings() {
        let members = members("a leader 0, b voter 12, c announced");
        let added = members.start_instructions("c", "host3:4162", None);
        assert!(added.contains(" --add c=host3\n"), "{added}");
        let replaced = members.start_instructions("b", "[fd00::7]:5162", None);
        assert!(
            replaced.contains(" --replace 'b=[fd00::7]:5162'\n"),
            "{replaced}"
        );
        assert_eq!(
            members.own_settings("b", "[fd00::7]:5162", None),
            [
                r#"name = "b""#,
                r#"broadcast_address = "fd00::7""#,
                r#"peer_address = "0.0.0.0:5162""#,
                r#"peer_broadcast_address = "[fd00::7]:5162""#,
                r#"initial_cluster = "a=a:4162,b=[fd00::7]:5162,c=c:4162""#
            ]
        );
    }

    #[test]
    fn the_list_omits_a_replaced_member_unless_it_is_the_only_voter() {
        for (all, list) in [
            ("a leader 0, b voter 0, c announced", "b=b:4162,c=c:4162"),
            ("a leader 0, c announced", "a=a:4162,c=c:4162"),
        ] {
            let text = members(all).start_instructions("c", "c:4162", Some("a"));
            let line = format!("initial_cluster = {list:?}");
            assert!(text.contains(&line), "{text}");
        }
    }

    #[test]
    fn problems_name_the_member() {
        assert!(members("a leader 0, b voter 12").problems().is_empty());
        let unhealthy = members("a leader 0, b voter 12000, c announced, d learner 1, e learner");
        assert_eq!(
            unhealthy
                .problems()
                .iter()
                .map(Problem::to_string)
                .collect::<Vec<_>>(),
            [
                "b has not responded for 12 s: start b at b:4162 if it has stopped, or check the network",
                "c has not joined yet: start c at c:4162 with an empty data path",
                "d does not vote yet: it lacks 0 entries",
                "e does not respond to the leader: start e at e:4162 if it has stopped, or check the network",
            ]
        );
    }

    /// A member that lags behind still lists removed members.
    #[test]
    fn find_newest_ignores_older_members_of_the_same_name() {
        let members = members("a leader 0, c voter 0, c learner 0");
        let newest = |min_id| members.find_newest("c", min_id).map(|member| member.id);
        assert_eq!((newest(2), newest(3), newest(4)), (Some(3), Some(3), None));
    }

    #[test]
    fn a_finished_replacement_is_not_to_be_stopped() {
        let member = members("b voter 0").members.remove(0);
        let advises_stop = |address| {
            member
                .describe_refused_replacement(address)
                .contains("stop")
        };
        assert!(!advises_stop("b:4162"));
        assert!(advises_stop("host5:4162"));
    }

    #[test]
    fn only_the_links_of_a_learner_are_its_obstacles() {
        let problems = [
            "from a, b to d at d:4162, round trips take longer",
            "d cannot open a new connection to a at a:4162: timed out",
            "d does not vote yet: it lacks 0 entries",
            "from a to dd at dd:4162, round trips take longer",
        ];
        let links = |from: &[&str], to: &str, index: usize| Problem::BrokenLinks {
            from: from.iter().map(ToString::to_string).collect(),
            to: to.into(),
            summary: problems[index].into(),
        };
        let health = ClusterHealth {
            complaints: problems.map(String::from).into(),
            problems: [
                links(&["a", "b"], "d", 0),
                links(&["d"], "a", 1),
                Problem::Other {
                    summary: problems[2].into(),
                },
                links(&["a"], "dd", 3),
            ]
            .map(|problem| serde_json::json!(problem))
            .into(),
            ..ClusterHealth::default()
        };
        let learner = members("d learner 0").members.remove(0);
        assert_eq!(learner.obstacles(&health), problems[..2]);
    }

    #[test]
    fn roles_keep_their_names_in_json() {
        for (name, role) in [
            ("announced", Role::Announced),
            ("learner", Role::Learner),
            ("voter", Role::Voter),
            ("witness", Role::Unknown("witness".into())),
        ] {
            let json = serde_json::json!(name);
            assert_eq!(serde_json::to_value(&role).unwrap(), json);
            assert_eq!(serde_json::from_value::<Role>(json).unwrap(), role);
        }
    }
}
