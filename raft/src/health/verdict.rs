//! Decides whether a cluster is healthy, and lists its problems. PURE.

use std::collections::BTreeMap;
use std::time::Duration;

use raftlookupd_storage::feature_level::FeatureLevel;
use raftlookupd_storage::registry::values::MemberId;
use serde::{Deserialize, Serialize};

use crate::fitness::quorum::BrokenLink;
use crate::fitness::{Replication, is_running};
use crate::health::alarm::RaisedAlarm;
use crate::health::format::human_duration;
use crate::health::link_error::LinkError;
use crate::health::problem::{NoQuorum, Problem, SilentMember};
use crate::timing::PEER_SILENCE_TIMEOUT;

/// The role of a member in its cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub enum Role {
    /// It may join, but has not yet.
    Announced,
    /// It receives the log, but does not vote yet.
    Learner,
    /// It votes, and counts towards the quorum.
    Voter,
    /// A role of a newer version, with its name.
    Unknown(String),
}

impl From<String> for Role {
    fn from(name: String) -> Role {
        let known = [Role::Announced, Role::Learner, Role::Voter]
            .into_iter()
            .find(|role| role.name() == name);
        known.unwrap_or(Role::Unknown(name))
    }
}

impl From<Role> for String {
    fn from(role: Role) -> String {
        role.name().into()
    }
}

impl Role {
    /// Derives the role of a member from whether it has joined and whether it votes.
    pub fn from_flags(joined: bool, voter: bool) -> Role {
        match (joined, voter) {
            (false, _) => Role::Announced,
            (true, false) => Role::Learner,
            (true, true) => Role::Voter,
        }
    }

    /// The role's name, as shown to operators.
    pub fn name(&self) -> &str {
        match self {
            Role::Announced => "announced",
            Role::Learner => "learner",
            Role::Voter => "voter",
            Role::Unknown(name) => name,
        }
    }
}

/// What to do about a silent member. Its peers cannot tell whether it has stopped or is cut off.
pub fn silent_member_advice(name: &str, address: &str) -> String {
    format!("start {name} at {address} if it has stopped, or check the network")
}

/// A member, as seen by the leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberHealth {
    /// Its Raft node id.
    pub id: MemberId,
    /// Its name.
    pub name: String,
    /// The address of its peer interface.
    pub address: String,
    /// Time since it last responded to the local member; `None` if it is not known to run.
    pub since_last_response: Option<Duration>,
    /// Why the process at its address rejects the local member, and what to do. `None` if it does not, or if no process
    /// runs there.
    pub refusal: Option<String>,
    /// Its role.
    pub role: Role,
    /// The number of log entries it lacks; `None` if it was never reached, or the leader did not
    /// report it.
    pub lag: Option<u64>,
    /// Time since the leader last heard from it; `None` as above.
    pub since_last_ack: Option<Duration>,
    /// The version of its software; `None` if this member has not talked to it since it started.
    pub version: Option<String>,
    /// Its feature level; 0 if unknown.
    pub feature_level: FeatureLevel,
}

impl MemberHealth {
    /// Whether its process responds to the local member.
    pub fn is_running(&self) -> bool {
        is_running(self.since_last_response)
    }

    /// Whether the leader has heard from it recently.
    pub fn has_recent_ack(&self) -> bool {
        Replication::new(self.since_last_ack, self.lag) != Replication::Stalled
    }
}

/// How long the last writes of a member took.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WriteTimes {
    /// The latency of the slowest recent write, including a write that is still waiting.
    pub slowest: Duration,
    /// How long writes have been slow; `None` if they are not.
    pub slow_for: Option<Duration>,
}

/// A change of the voters that is under way, by name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct VoterChange {
    /// The members that will vote.
    pub joining: Vec<String>,
    /// The members that will no longer vote.
    pub leaving: Vec<String>,
}

impl VoterChange {
    /// Describes the change as a problem. Until it is complete, a quorum needs a majority of both the old and the new
    /// voters.
    fn problem(&self) -> String {
        let lists: Vec<String> = [("joining", &self.joining), ("leaving", &self.leaving)]
            .into_iter()
            .filter(|(_, names)| !names.is_empty())
            .map(|(what, names)| format!("{what} {}", names.join(", ")))
            .collect();
        format!(
            "a change of the voters is not complete ({}): the leader completes it once enough members respond",
            lists.join("; ")
        )
    }
}

/// The health of the cluster, as known to one member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Health {
    /// This member.
    pub id: MemberId,
    /// The leader, if one is known and has a quorum.
    pub leader: Option<MemberId>,
    /// Whether the leader is so new that it has not heard from all members yet. `leader` may then be the transferee of
    /// a planned transfer.
    pub is_handing_over: bool,
    /// Whether the leader has reported the members' progress.
    pub has_progress: bool,
    /// How many more voters may fail before the quorum is lost; 0 without a quorum, `None` if the
    /// leader did not report it.
    pub failure_tolerance: Option<usize>,
    /// The change of voters that is under way, if there is one.
    pub voter_change: Option<VoterChange>,
    /// All members.
    pub members: Vec<MemberHealth>,
    /// The broken links between the members.
    pub broken_links: Vec<BrokenLink>,
    /// The problems that members have reported about themselves.
    pub alarms: Vec<RaisedAlarm>,
    /// How long the last writes of this member took; `None` if there was none since it started.
    pub write_times: Option<WriteTimes>,
    /// For how long this member may have missed changes.
    pub staleness: Duration,
}

impl Health {
    /// Whether there are no problems.
    pub fn is_healthy(&self) -> bool {
        self.problems().is_empty()
    }

    /// The problems, one sentence each, with the next step where there is one.
    pub fn complaints(&self) -> Vec<String> {
        self.problems().iter().map(Problem::to_string).collect()
    }

    /// Why the cluster is not healthy.
    pub fn problems(&self) -> Vec<Problem> {
        let mut problems = Vec::new();
        match (self.leader, self.has_progress) {
            (None, _) => problems.push(self.no_quorum_problem()),
            // The new leader has not heard from all members yet, so only what this member knows itself counts.
            (Some(_), _) if self.is_handing_over => {
                let members = self.members.iter();
                let members =
                    members.filter(|member| !member.is_running() || member.role != Role::Voter);
                problems.extend(members.filter_map(|member| self.member_problem(member)));
            }
            (Some(_), false) => problems.push(Problem::NoProgress),
            (Some(_), true) => {
                // A member whose disk is full responds, but accepts no entries. Its own alarm explains that.
                let has_own_alarm = |member: &MemberHealth| {
                    let is_own = |alarm: &RaisedAlarm| {
                        alarm.member == member.name && !alarm.is_from_self_check()
                    };
                    member.is_running() && self.alarms.iter().any(is_own)
                };
                let members = self.members.iter().filter(|member| !has_own_alarm(member));
                problems.extend(members.filter_map(|member| self.member_problem(member)));
            }
        }
        problems.extend(self.link_problems());
        problems.extend(
            self.voter_change
                .iter()
                .map(|change| Problem::other(change.problem())),
        );
        problems.extend(
            self.alarms
                .iter()
                .map(|alarm| Problem::other(alarm.summary.clone())),
        );
        problems
    }

    fn member_problem(&self, member: &MemberHealth) -> Option<Problem> {
        let mut problem = member.problem()?;
        if let Problem::Silent(silent) = &mut problem {
            silent.connection_error = self.connection_error(member);
        }
        Some(problem)
    }

    /// Why this member cannot connect to a silent member. A refused connection and a timeout have different remedies.
    fn connection_error(&self, member: &MemberHealth) -> Option<String> {
        if member.is_running() || member.has_recent_ack() || member.refusal.is_some() {
            return None;
        }
        let mut links = self.broken_links.iter();
        let link = links.find(|link| link.from == self.id && link.to == member.id)?;
        Some(format!(
            "Connections to {} fail: {}",
            member.name, link.error
        ))
    }

    /// One problem for each running member and error with which links to that member are broken. A member that is
    /// down is reported as such.
    fn link_problems(&self) -> Vec<Problem> {
        let running = |id| {
            let member = self.members.iter().find(|member| member.id == id)?;
            (member.is_running() || member.has_recent_ack()).then_some(member)
        };
        let mut dialling: BTreeMap<_, Vec<String>> = BTreeMap::new();
        for link in &self.broken_links {
            if let (Some(from), Some(to)) = (running(link.from), running(link.to)) {
                let key = (to.name_and_address(), &to.name, &link.error);
                dialling.entry(key).or_default().push(from.name.clone());
            }
        }
        let problems = dialling.into_iter().map(|((target, to, error), from)| {
            let names = from.join(", ");
            let summary = match LinkError::decode(error) {
                LinkError::TooDistant => format!("from {names} to {target}, {error}"),
                LinkError::Other(error) => {
                    format!("{names} cannot open a new connection to {target}: {error}")
                }
            };
            Problem::BrokenLinks {
                from,
                to: to.clone(),
                summary,
            }
        });
        problems.collect()
    }

    /// Why there is no leader with a quorum; `None` if there is one.
    pub fn quorum_problem(&self) -> Option<String> {
        self.leader
            .is_none()
            .then(|| self.no_quorum_problem().to_string())
    }

    fn no_quorum_problem(&self) -> Problem {
        let mut symptom = String::from("there is no leader with a quorum");
        if self.staleness >= Duration::from_secs(1) {
            let stale = human_duration(self.staleness);
            symptom += &format!(", and changes of the last {stale} may be missing");
        }
        let (mut silent, mut refusals) = (Vec::new(), Vec::new());
        for member in &self.members {
            if member.role != Role::Voter || member.is_running() || member.id == self.id {
                continue;
            }
            let name = member.name_and_address();
            match &member.refusal {
                Some(reason) => refusals.push(format!("{name} refuses this member: {reason}")),
                None => silent.push(member),
            }
        }
        if !silent.is_empty() {
            let names = Vec::from_iter(silent.iter().map(|member| member.name_and_address()));
            symptom += &format!(": no response from {}", names.join(", "));
        }
        let errors = self
            .members
            .iter()
            .filter_map(|member| self.connection_error(member));
        Problem::NoQuorum(NoQuorum {
            symptom,
            silent: silent.iter().map(|member| member.name.clone()).collect(),
            refusals,
            connection_errors: errors.collect(),
        })
    }
}

impl MemberHealth {
    fn name_and_address(&self) -> String {
        format!("{} at {}", self.name, self.address)
    }

    /// The problem of a member, as seen by the leader.
    pub fn problem(&self) -> Option<Problem> {
        let (name, name_and_address) = (&self.name, self.name_and_address());
        match (&self.role, Replication::new(self.since_last_ack, self.lag)) {
            (Role::Announced, _) => Some(self.silence(
                "has not joined yet",
                format!("start {name_and_address} with an empty data path"),
            )),
            (_, Replication::Stalled) => Some(self.stall_problem()),
            (Role::Learner, _) => Some(Problem::other(format!(
                "{name} does not vote yet: it lacks {} entries",
                self.lag.unwrap_or_default()
            ))),
            (Role::Voter, Replication::Behind(lag)) => {
                Some(Problem::other(format!("{name} is {lag} entries behind")))
            }
            (Role::Voter, Replication::KeepsUp) => None,
            // This version cannot tell how far such a member may lag.
            (Role::Unknown(_), _) => None,
        }
    }

    fn silence(&self, symptom: &str, advice: String) -> Problem {
        Problem::Silent(SilentMember {
            member: self.name.clone(),
            symptom: format!("{} {symptom}", self.name),
            advice,
            connection_error: None,
        })
    }

    fn stall_problem(&self) -> Problem {
        let (name, name_and_address) = (&self.name, self.name_and_address());
        let stalled_for = self
            .since_last_ack
            .filter(|ago| *ago > PEER_SILENCE_TIMEOUT)
            .map(human_duration);
        // The member may have stopped since its last response, so the sentence does not claim that it still responds.
        if let Some(responded) = self.since_last_response.filter(|_| self.is_running()) {
            let period =
                stalled_for.map_or("from this leader".into(), |time| format!("for {time}"));
            let responded = human_duration(responded);
            return Problem::other(format!(
                "{name} has not accepted log entries {period}, but responded {responded} ago"
            ));
        }
        let advice = silent_member_advice(name, &self.address);
        match (&self.refusal, stalled_for) {
            (Some(refusal), _) => Problem::Refusal {
                member: name.clone(),
                summary: format!("{name_and_address} refuses the other members: {refusal}"),
            },
            (None, None) => self.silence("does not respond to the leader", advice),
            (None, Some(time)) => self.silence(&format!("has not responded for {time}"), advice),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fitness::MAX_HEALTHY_LAG_ENTRIES;
    use crate::health::{Alarm, SettingMismatch};

    fn member(id: MemberId, role: Role, heard_secs: Option<u64>, lag: u64) -> MemberHealth {
        MemberHealth {
            id,
            name: format!("m{id}"),
            address: format!("host{id}:4162"),
            since_last_response: heard_secs.map(Duration::from_secs),
            refusal: None,
            role,
            lag: heard_secs.map(|_| lag),
            since_last_ack: heard_secs.map(Duration::from_secs),
            version: None,
            feature_level: 0,
        }
    }

    fn health(members: Vec<MemberHealth>) -> Health {
        Health {
            id: 1,
            leader: Some(1),
            is_handing_over: false,
            has_progress: true,
            failure_tolerance: Some(1),
            voter_change: None,
            members,
            broken_links: Vec::new(),
            alarms: Vec::new(),
            write_times: None,
            staleness: Duration::ZERO,
        }
    }

    #[test]
    fn a_healthy_cluster_has_no_problems() {
        let voters = (1..=3).map(|id| member(id, Role::Voter, Some(0), 7));
        let health = health(voters.collect());
        assert!(health.is_healthy(), "{:?}", health.complaints());
    }

    #[test]
    fn each_kind_of_problem_is_reported() {
        let members = vec![
            member(1, Role::Voter, Some(3), MAX_HEALTHY_LAG_ENTRIES),
            member(2, Role::Voter, Some(12), 0),
            member(3, Role::Announced, None, 0),
            member(4, Role::Learner, Some(0), 0),
            member(5, Role::Learner, None, 0),
            member(6, Role::Voter, Some(0), MAX_HEALTHY_LAG_ENTRIES + 1),
        ];
        assert_eq!(
            health(members).complaints(),
            [
                "m2 has not responded for 12 s: start m2 at host2:4162 if it has stopped, or check the network",
                "m3 has not joined yet: start m3 at host3:4162 with an empty data path",
                "m4 does not vote yet: it lacks 0 entries",
                "m5 does not respond to the leader: start m5 at host5:4162 if it has stopped, or check the network",
                "m6 is 10001 entries behind",
            ]
        );
    }

    #[test]
    fn without_a_quorum_no_problems_of_members_are_listed() {
        let silent = member(2, Role::Voter, Some(60), 0);
        let mut health = health(vec![silent]);
        health.has_progress = false;
        let no_progress_problems = ["the leader did not report the members' progress in time"];
        assert_eq!(health.complaints(), no_progress_problems);
        health.leader = None;
        health.staleness = Duration::from_secs(40);
        assert_eq!(
            health.complaints(),
            [
                "there is no leader with a quorum, and changes of the last 40 s may be missing: no response from \
                 m2 at host2:4162. Restart any member that has stopped, or check the network. If the data of too \
                 many members is lost, see `raftlookupd recover --help`"
            ]
        );
        health.members[0].since_last_response = Some(Duration::ZERO);
        health.staleness = Duration::ZERO;
        assert_eq!(health.complaints(), ["there is no leader with a quorum"]);
    }

    #[test]
    fn a_reachable_member_is_not_reported_as_down() {
        let mut full = member(2, Role::Voter, Some(12), 0);
        full.since_last_response = Some(Duration::ZERO);
        let mut health = health(vec![full]);
        assert_eq!(
            health.complaints(),
            ["m2 has not accepted log entries for 12 s, but responded 0 ms ago"]
        );
        health.alarms = vec![Alarm::DiskHangs.raised_by("m2")];
        assert_eq!(
            health.complaints(),
            ["a disk sync at m2 hangs: check its disk"]
        );
    }

    #[test]
    fn the_operator_is_not_told_to_start_a_running_member() {
        let mut foreign = member(2, Role::Voter, Some(12), 0);
        foreign.since_last_response = None;
        foreign.refusal = Some("they differ. Mend it".into());
        let mut health = health(vec![foreign, member(3, Role::Voter, Some(12), 0)]);
        health.members[1].since_last_response = None;
        let start = "start m3 at host3:4162 if it has stopped, or check the network";
        assert_eq!(
            health.complaints(),
            [
                "m2 at host2:4162 refuses the other members: they differ. Mend it".into(),
                format!("m3 has not responded for 12 s: {start}")
            ]
        );
        health.leader = None;
        assert_eq!(
            health.complaints(),
            [
                "there is no leader with a quorum: no response from m3 at host3:4162. Restart any member that has \
                 stopped, or check the network. m2 at host2:4162 refuses this member: they differ. Mend it. If the \
                 data of too many members is lost, see `raftlookupd recover --help`"
            ]
        );
    }

    #[test]
    fn broken_links_are_problems_unless_a_member_is_down() {
        let voters = (1..=3).map(|id| member(id, Role::Voter, Some(0), 0));
        let mut health = health(voters.collect());
        let links = [(1, 3), (2, 3)].map(|(from, to)| BrokenLink {
            from,
            to,
            error: "the certificate has expired".into(),
        });
        health.broken_links = links.into();
        assert_eq!(
            health.complaints(),
            [
                "m1, m2 cannot open a new connection to m3 at host3:4162: the certificate has expired"
            ]
        );
        // A peer of this version sends exactly this text.
        let too_distant = "round trips take longer than --election-timeout allows for";
        for link in &mut health.broken_links {
            link.error = too_distant.into();
        }
        assert_eq!(
            health.complaints(),
            [format!("from m1, m2 to m3 at host3:4162, {too_distant}")]
        );
        health.members[2] = member(3, Role::Voter, Some(12), 0);
        let problems = health.complaints();
        assert!(problems.len() == 1 && problems[0].starts_with("m3 has not responded"));
    }

    #[test]
    fn a_handover_is_no_problem_and_hides_none() {
        let mut health = health((1..=3).map(|id| member(id, Role::Voter, None, 0)).collect());
        (health.is_handing_over, health.has_progress) = (true, false);
        for member in &mut health.members {
            member.since_last_response = Some(Duration::ZERO);
        }
        assert!(health.is_healthy(), "{:?}", health.complaints());
        health.members[2].since_last_response = None;
        assert_eq!(
            health.complaints(),
            [
                "m3 does not respond to the leader: start m3 at host3:4162 if it has stopped, or check the network"
            ]
        );
    }

    #[test]
    fn an_incomplete_change_of_voters_is_a_problem() {
        let mut health = health(vec![member(1, Role::Voter, Some(0), 0)]);
        let names = |names: &[&str]| names.iter().map(ToString::to_string).collect();
        health.voter_change = Some(VoterChange {
            joining: names(&["c"]),
            leaving: names(&["a", "b"]),
        });
        assert_eq!(
            health.complaints(),
            [
                "a change of the voters is not complete (joining c; leaving a, b): the leader completes \
              it once enough members respond"
            ]
        );
    }

    #[test]
    fn alarms_make_the_cluster_unhealthy() {
        let mut health = health(vec![member(1, Role::Voter, Some(0), 0)]);
        let full = Alarm::NoSpace {
            path: "/data".into(),
            free: 3_000,
            needed: 64 << 20,
        };
        let slow = Alarm::WritesSlow {
            slowest: Duration::from_millis(2_345),
            leader: "b".into(),
        };
        let differs = Alarm::StateDiffers(vec!["b".into(), "c".into()]);
        let others = ["b", "c"].map(|peer| SettingMismatch {
            flag: "--tombstone-lifetime".into(),
            own_value: "45s".into(),
            peer: peer.into(),
            peer_value: "1m0s".into(),
        });
        let setting = Alarm::SettingsDiffer(others.into());
        let unusable = Alarm::FileUnusable {
            flag: "tls-cert".into(),
            reason: "it has no certificate".into(),
        };
        let alarms = [
            (setting, "a"),
            (full, "a"),
            (Alarm::DiskHangs, "b"),
            (differs, "a"),
            (slow, "a"),
            (Alarm::BackupsFail("no such directory".into()), "c"),
            (unusable, "c"),
        ];
        let alarms = alarms.iter().map(|(alarm, member)| alarm.raised_by(member));
        health.alarms = alarms.collect();
        let mut kinds = health.alarms.iter().map(|alarm| &*alarm.kind);
        assert!(kinds.all(|kind| Alarm::KINDS.contains(&kind)));
        assert_eq!(
            health.complaints(),
            [
                "--tombstone-lifetime is 45s at a, but 1m0s at b, c",
                "the disk of a is almost full: /data has 2 KiB free, and needs 64 MiB. Registrations there are not \
                 committed until there is space",
                "a disk sync at b hangs: check its disk",
                "the registry of a differs from that of b, c",
                "writes at a take 2.3 s, with b as the leader",
                "c cannot write scheduled backups: no such directory",
                "c cannot load the changed file for --tls-cert, and keeps the previous one until it restarts: it has no certificate",
            ]
        );
    }

    #[test]
    fn the_error_of_connections_to_a_silent_member_is_quoted() {
        let mut health = health(vec![member(2, Role::Voter, Some(12), 0)]);
        health.broken_links = vec![BrokenLink {
            from: 1,
            to: 2,
            error: "timed out".into(),
        }];
        for leader in [Some(1), None] {
            health.leader = leader;
            let problem = health.complaints().remove(0);
            assert!(
                problem.ends_with(". Connections to m2 fail: timed out"),
                "{problem}"
            );
        }
    }

    /// Member 1 cannot connect to the silent member 2, and member 3 refuses it.
    fn isolated() -> Health {
        let mut health = health(
            (2..=3)
                .map(|id| member(id, Role::Voter, Some(12), 0))
                .collect(),
        );
        health.members[1].refusal = Some("wrong secret: start it again".into());
        health.broken_links = vec![BrokenLink {
            from: 1,
            to: 2,
            error: "timed out".into(),
        }];
        health
    }

    #[track_caller]
    fn assert_problems(health: &Health, are_expected: impl Fn(&[Problem]) -> bool) {
        let problems = health.problems();
        assert!(are_expected(&problems), "{problems:?}");
    }

    #[test]
    fn problems_of_members_have_types() {
        let mut health = isolated();
        health.members.extend([
            member(4, Role::Announced, None, 0),
            member(5, Role::Learner, Some(0), 0),
        ]);
        assert_problems(&health, |problems| {
            matches!(
                problems,
                [
                    Problem::Silent(_),
                    Problem::Refusal { .. },
                    Problem::Silent(_),
                    Problem::Other { .. }
                ]
            )
        });
        health.has_progress = false;
        assert_problems(&health, |problems| problems == [Problem::NoProgress]);
    }

    #[test]
    fn a_lost_quorum_has_a_type() {
        let mut health = isolated();
        health.leader = None;
        assert_problems(
            &health,
            |problems| matches!(problems, [Problem::NoQuorum(lost)] if lost.silent == ["m2"]),
        );
    }

    #[test]
    fn broken_links_have_types() {
        let mut health = health(
            (1..=3)
                .map(|id| member(id, Role::Voter, Some(0), 0))
                .collect(),
        );
        for error in ["timed out", crate::fitness::quorum::TOO_DISTANT] {
            let links = [1, 2].map(|from| BrokenLink {
                from,
                to: 3,
                error: error.into(),
            });
            health.broken_links = links.into();
            assert_problems(
                &health,
                |problems| matches!(problems, [Problem::BrokenLinks { to, .. }] if to == "m3"),
            );
        }
    }
}
