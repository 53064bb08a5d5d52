//! Corrects one member's view of its cluster with what the other endpoints say. PURE.
//!
//! To a member, a peer behind a firewall looks like a peer that has stopped. A command that gets a response from that
//! peer knows better.

use std::collections::BTreeSet;

use raftlookupd_raft::health::{NoQuorum, Problem, silent_member_advice};

use crate::api::{ClusterStatus, StatusMember};

/// The members that one member knows, and which of them have responded to the command.
pub(crate) struct CombinedView<'a> {
    pub(crate) status: &'a ClusterStatus,
    responding: BTreeSet<u64>,
}

impl<'a> CombinedView<'a> {
    /// Combines a member's status with those of all endpoints.
    pub(crate) fn new(
        status: &'a ClusterStatus,
        all: impl IntoIterator<Item = &'a ClusterStatus>,
    ) -> Self {
        let responding = all
            .into_iter()
            .filter(|other| other.cluster_id == status.cluster_id)
            .map(|other| other.id)
            .chain([status.id])
            .collect();
        CombinedView { status, responding }
    }

    /// Whether the member has responded to the command.
    pub(crate) fn responds(&self, id: u64) -> bool {
        self.responding.contains(&id)
    }

    /// Words a problem, with better advice where it concerns members that are known to run.
    pub(crate) fn correct(&self, problem: &Problem) -> String {
        match problem {
            Problem::Silent(silent) => {
                silent.describe(self.advice_about(&silent.member).as_deref())
            }
            Problem::NoQuorum(lost) => self.correct_lost_quorum(lost),
            _ => problem.to_string(),
        }
    }

    fn advice_about(&self, name: &str) -> Option<String> {
        // During a replacement, the lost member has the same name as the new one.
        let named = self
            .status
            .members
            .iter()
            .filter(|member| member.name == name);
        let member = named.min_by_key(|member| self.responds(member.id))?;
        self.responds(member.id).then(|| network_advice(&[member]))
    }

    fn correct_lost_quorum(&self, lost: &NoQuorum) -> String {
        let voters = self.status.members.iter().filter(|member| member.voter);
        let (mut running, mut unknown): (Vec<_>, Vec<_>) =
            voters.partition(|member| self.responds(member.id));
        let may_need_recovery = running.len() <= unknown.len();
        let is_silent = |member: &&StatusMember| lost.silent.contains(&member.name);
        running.retain(is_silent);
        unknown.retain(is_silent);
        let advice = (!running.is_empty()).then(|| {
            let mut advice = vec![network_advice(&running)];
            advice.extend(
                unknown
                    .iter()
                    .map(|member| silent_member_advice(&member.name, &member.peer_address)),
            );
            advice.join("; ")
        });
        lost.describe(advice.as_deref(), may_need_recovery)
    }
}

fn network_advice(members: &[&StatusMember]) -> String {
    let names = members
        .iter()
        .map(|member| &*member.name)
        .collect::<Vec<_>>()
        .join(" and ");
    let addresses = members
        .iter()
        .map(|member| &*member.peer_address)
        .collect::<Vec<_>>()
        .join(" and ");
    let verb = if members.len() == 1 { "is" } else { "are" };
    format!(
        "{names} {verb} running and reachable from here, so check the network and firewalls between the \
         members, for {addresses}"
    )
}

#[cfg(test)]
mod tests {
    use raftlookupd_raft::health::SilentMember;

    use super::*;

    fn status(cluster_id: &str, id: u64) -> ClusterStatus {
        let members = ["a", "b", "c"]
            .into_iter()
            .zip(1..)
            .map(|(name, id)| StatusMember {
                id,
                name: name.into(),
                peer_address: format!("{name}:4162"),
                voter: true,
                joined: true,
                version: None,
                feature_level: 0,
                last_contact_ms: None,
            });
        ClusterStatus {
            cluster_id: cluster_id.into(),
            id,
            members: members.collect(),
            ..ClusterStatus::default()
        }
    }

    /// Corrects a problem that member 1 of the cluster `ours` has reported.
    fn correct(problem: &Problem, others: &[(&str, u64)]) -> String {
        let others: Vec<_> = others
            .iter()
            .map(|&(cluster, id)| status(cluster, id))
            .collect();
        CombinedView::new(&status("ours", 1), &others).correct(problem)
    }

    #[test]
    fn a_responding_member_is_not_to_be_started() {
        let problem = Problem::Silent(SilentMember {
            member: "b".into(),
            symptom: "b has not responded for 12 s".into(),
            advice: silent_member_advice("b", "b:4162"),
            connection_error: Some("Connections to b fail: timed out".into()),
        });
        assert_eq!(
            correct(&problem, &[("ours", 2)]),
            "b has not responded for 12 s: b is running and reachable from here, so check the network and firewalls \
             between the members, for b:4162. Connections to b fail: timed out"
        );
        assert_eq!(
            correct(&problem, &[("ours", 3), ("other", 2)]),
            problem.to_string()
        );
    }

    #[test]
    fn no_recovery_is_suggested_while_a_majority_responds() {
        let symptom = "there is no leader with a quorum: no response from b at b:4162, c at c:4162";
        let problem = Problem::NoQuorum(NoQuorum {
            symptom: symptom.into(),
            silent: vec!["b".into(), "c".into()],
            refusals: Vec::new(),
            connection_errors: Vec::new(),
        });
        assert_eq!(correct(&problem, &[]), problem.to_string());
        let all = correct(&problem, &[("ours", 2), ("ours", 3)]);
        assert!(all.contains("b and c are running"), "{all}");
        assert!(!all.contains("start") && !all.contains("recover"), "{all}");
        let two = correct(&problem, &[("ours", 2)]);
        assert!(two.contains("b is running"), "{two}");
        assert!(two.ends_with(&silent_member_advice("c", "c:4162")), "{two}");
    }
}
