//! Evaluates what `raftlookupd doctor` has collected. Each module has the checks of one subject. PURE.

mod lookupds;
mod members;
mod names;
mod nsqds;
mod queues;
mod repairs;
mod unchecked;

use serde::Serialize;

use super::evidence::Evidence;
use super::kind::Kind;
use crate::cli::output::join_some;

/// Something that is wrong, and what to do.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(super) struct Finding {
    pub(super) kind: Kind,
    /// The member, nsqd or topic.
    about: String,
    problem: String,
    advice: String,
    /// Among the findings of one kind, the text shows those with the greatest weight.
    #[serde(skip)]
    pub(super) weight: u64,
    /// Whether it makes the command fail.
    #[serde(skip)]
    pub(super) is_error: bool,
}

impl Finding {
    pub(super) fn new(kind: Kind, about: &str, problem: String, advice: &str) -> Finding {
        Finding {
            kind,
            about: about.into(),
            problem,
            advice: advice.into(),
            weight: 0,
            is_error: kind.is_error(),
        }
    }

    pub(super) fn with_weight(self, weight: u64) -> Finding {
        Finding { weight, ..self }
    }

    /// Formats a warning for the JSON output, where warnings are strings.
    pub(super) fn to_sentences(&self) -> String {
        format!("{}. {}", self.describe(), self.advise())
    }

    /// Says what is wrong. The text may quote nsqds and members, and is not escaped.
    pub(super) fn describe(&self) -> String {
        format!("{}: {}", self.about, self.problem)
    }

    /// Says what to do, and ends with the kind.
    pub(super) fn advise(&self) -> String {
        format!("{} ({})", self.advice, self.kind)
    }
}

/// Returns the errors and the warnings, those about members first.
pub(super) fn diagnose(evidence: &Evidence) -> Vec<Finding> {
    let mut findings = Vec::new();
    members::check(evidence, &mut findings);
    names::check(evidence, &mut findings);
    nsqds::check(evidence, &mut findings);
    repairs::check(evidence, &mut findings);
    lookupds::check(evidence, &mut findings);
    queues::check(evidence, &mut findings);
    unchecked::check(evidence, &mut findings);
    findings
}

/// Joins names, and truncates a long list.
fn join_truncated(names: impl IntoIterator<Item = impl ToString>) -> String {
    let names: Vec<_> = names.into_iter().collect();
    let total = names.len();
    join_some(names, total)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::mem::discriminant;

    use raftlookupd_raft::health::Problem;

    use super::*;
    use crate::api::{Producer, RegisteredNsqd};
    use crate::cli::commands::doctor::evidence::{
        ChannelsError, MemberReport, ProbeResult, SurveyedMember, SurveyedNsqd,
    };
    use crate::cli::commands::doctor::notes::collect_notes;
    use crate::cli::fleet::lookupds::LookupdEntry;
    use crate::nsqd::client::stats::NsqdStats;

    fn report(name: &str) -> MemberReport {
        MemberReport {
            name: name.into(),
            cluster_id: "1f".into(),
            initial_cluster: vec!["a=h1:1".into(), "b=h2:1".into()],
            member_names: vec!["a".into(), "b".into()],
            applied_index: 7,
            has_quorum: true,
            state_hash: "aa".into(),
            http_address: format!("{name}:4161"),
            ..MemberReport::default()
        }
    }

    fn healthy_evidence() -> Evidence {
        let member = |name: &str| SurveyedMember {
            endpoint: format!("http://{name}:4161"),
            report: Ok(report(name)),
        };
        let mut evidence = Evidence {
            members: vec![member("a"), member("b")],
            nsqds: vec![SurveyedNsqd {
                producer: Producer {
                    broadcast_address: "nsqd1".into(),
                    tcp_port: 4150,
                    ..Producer::default()
                },
                members: ["a".into(), "b".into()].into(),
                remote_members: ["a".into(), "b".into()].into(),
                probe: Some(ProbeResult::Identified),
                ..SurveyedNsqd::default()
            }],
            ..Evidence::default()
        };
        register(&mut evidence, "nsqd1:4150", "orders", false);
        register(&mut evidence, "nsqd1:4150", "mails", false);
        evidence
    }

    fn register(evidence: &mut Evidence, nsqd: &str, topic: &str, is_tombstoned: bool) {
        let stats = NsqdStats::parse(br#"{"topics":[]}"#, None).unwrap();
        evidence.survey.reports.insert(nsqd.into(), stats);
        let registry = &mut evidence.survey.registry;
        registry.listed.entry(topic.into()).or_default();
        let nsqd = registry.nsqds.entry(nsqd.into()).or_default();
        nsqd.topics.insert(topic.into(), is_tombstoned);
    }

    fn hide_nsqd(evidence: &mut Evidence, members: &[&str], absent_members: &[&str]) {
        let to_strings = |names: &[&str]| names.iter().map(ToString::to_string).collect();
        evidence.hidden.push(RegisteredNsqd {
            hidden: true,
            members: to_strings(members),
            absent_members: to_strings(absent_members),
            ..RegisteredNsqd::default()
        });
    }

    /// Modifies the evidence of a healthy site, and checks the kinds of the findings.
    #[track_caller]
    fn assert_finds(expected: &[Kind], change: impl FnOnce(&mut Evidence)) {
        let mut evidence = healthy_evidence();
        change(&mut evidence);
        let kinds: Vec<_> = diagnose(&evidence).iter().map(|one| one.kind).collect();
        assert_eq!(kinds, expected);
    }

    fn report_of(evidence: &mut Evidence, member: usize) -> &mut MemberReport {
        evidence.members[member].report.as_mut().unwrap()
    }

    #[test]
    fn nothing_is_wrong_with_a_healthy_cluster() {
        assert_finds(&[], |_| {});
    }

    #[test]
    fn an_nsqd_that_was_never_asked_prevents_the_all_clear() {
        assert_finds(&[Kind::Unchecked], |evidence| {
            evidence.survey.reports.clear();
        });
    }

    #[test]
    fn a_member_that_discovery_cannot_ask_is_no_error_but_prevents_the_all_clear() {
        assert_finds(&[], |evidence| {
            evidence.discovery_failures = Some([].into());
        });
        for failures in [vec![("b".into(), "refused".into())], vec![]] {
            assert_finds(&[Kind::Unchecked], |evidence| {
                evidence.members.pop();
                evidence.discovery_failures = Some(failures.into_iter().collect());
                // So no advice drops its address from the nsqds.
                assert!(evidence.may_have_stopped_member());
            });
        }
    }

    #[test]
    fn a_problem_that_several_members_report_is_one_finding() {
        assert_finds(&[Kind::Cluster], |evidence| {
            report_of(evidence, 0)
                .problems
                .push("c is down for 900 ms".into());
            report_of(evidence, 1)
                .problems
                .push("c is down for 1.2 s".into());
        });
    }

    #[test]
    fn member_problems_are_found() {
        assert_finds(&[Kind::MemberSilent], |evidence| {
            evidence.members[1].report = Err("refused".into());
        });
        let check = |expected: &[Kind], change: fn(&mut MemberReport)| {
            assert_finds(expected, |evidence| change(report_of(evidence, 1)));
        };
        check(&[Kind::MembersUnasked], |b| b.member_names.push("c".into()));
        check(&[Kind::MembersDiffer], |b| b.cluster_id = "2f".into());
        check(&[Kind::MembersDiffer], |b| b.state_hash = "bb".into());
        check(&[], |b| (b.applied_index, b.state_hash) = (6, "bb".into()));
        check(&[Kind::ListsDiffer], |b| b.initial_cluster.truncate(1));
        check(&[], |b| b.initial_cluster.clear());
        check(&[Kind::Unchecked], |b| b.name = "a".into());
        check(&[Kind::Cluster], |b| {
            b.problems.push("b is away".into());
            b.problem_types.push(discriminant(&Problem::NoProgress));
        });
        check(&[Kind::ChannelsRefused], |b| {
            b.channels_error = Some(ChannelsError::Denied);
        });
        check(&[Kind::MemberAddress], |b| {
            b.channels_error = Some(ChannelsError::Unreachable("refused".into()));
        });
        check(&[Kind::MemberAddress], |b| {
            b.http_address = "[::1]:1".into();
        });
    }

    #[test]
    fn a_swap_in_place_gets_no_advice_that_would_break_it() {
        // a has the ports of its nsqlookupd, and b does not have them yet.
        let mut evidence = healthy_evidence();
        evidence.nsqds[0].members = ["a".into()].into();
        evidence.nsqds[0].lookupds = vec![LookupdEntry::default()];
        evidence.assignable_members = ["a".into(), "b".into()].into();
        hide_nsqd(&mut evidence, &[], &["c"]);
        report_of(&mut evidence, 0).tcp_listen_address = "0.0.0.0:4160".into();
        let b = report_of(&mut evidence, 1);
        b.tcp_listen_address = "127.0.0.1:5160".into();
        b.channels_error = Some(ChannelsError::Unreachable("refused".into()));
        let text: String = diagnose(&evidence)
            .iter()
            .map(Finding::to_sentences)
            .collect();
        assert!(text.contains("until you swap this machine"), "{text}");
        for harmful in ["--broadcast-address", "nsqds update"] {
            assert!(!text.contains(harmful), "{text}");
        }
        assert_eq!(evidence.unused_members(), [""; 0]);

        // A member on loopback that has nsqds, or that announces loopback, serves its own machine.
        evidence.nsqds[0].members = ["b".into()].into();
        assert!(!evidence.is_swapping());
        evidence.nsqds[0].members = ["a".into()].into();
        report_of(&mut evidence, 1).http_address = "127.0.0.1:5161".into();
        assert!(!evidence.is_swapping());
        // A proxy on its machine can serve the address that the member announces.
        assert_finds(&[], |evidence| {
            evidence.nsqds.clear();
            report_of(evidence, 1).tcp_listen_address = "127.0.0.1:5160".into();
        });
    }

    #[test]
    fn nsqd_address_problems_are_found() {
        let reason = || "reason".to_string();
        for (probe, kind) in [
            (ProbeResult::Unresolved(reason()), Kind::AddressUnknown),
            (ProbeResult::Unusable(reason()), Kind::AddressUnusable),
            (ProbeResult::Unreachable(reason()), Kind::Unreachable),
            (
                ProbeResult::HttpUnreachable(reason()),
                Kind::HttpUnreachable,
            ),
            (ProbeResult::OtherNsqd(reason()), Kind::AnotherNsqd),
        ] {
            assert_finds(&[kind], |evidence| evidence.nsqds[0].probe = Some(probe));
        }
        let local = |evidence: &mut Evidence| {
            evidence.nsqds[0].producer.broadcast_address = "127.0.0.1".into();
        };
        assert_finds(&[Kind::AddressUnusable], local);
        assert_finds(&[Kind::AddressUnusable], |evidence| {
            local(evidence);
            evidence.nsqds[0].probe = Some(ProbeResult::Unreachable(reason()));
        });
        // Everything runs on one machine.
        assert_finds(&[], |evidence| {
            local(evidence);
            evidence.nsqds[0].remote_members.clear();
            report_of(evidence, 0).http_address = "localhost:4161".into();
            report_of(evidence, 1).http_address = "localhost:4161".into();
        });
    }

    #[test]
    fn a_container_id_is_recognised() {
        let mut evidence = healthy_evidence();
        evidence.nsqds[0].producer.broadcast_address = "3f2a9c01b7de".into();
        evidence.nsqds[0].probe = Some(ProbeResult::Unresolved("no such host".into()));
        assert!(diagnose(&evidence)[0].problem.contains("id of a container"));
    }

    #[test]
    fn one_member_is_an_error_only_without_three_voters_or_repairs() {
        for (voter_count, has_repairs, is_error) in
            [(3, true, false), (2, true, true), (3, false, true)]
        {
            let mut evidence = healthy_evidence();
            for index in 0..2 {
                let report = report_of(&mut evidence, index);
                (report.voter_count, report.repairs) =
                    (voter_count, has_repairs.then(Default::default));
            }
            evidence.nsqds[0].members.remove("b");
            let findings = diagnose(&evidence);
            let finding = findings.iter().find(|it| it.kind == Kind::OneMember);
            assert_eq!(
                finding.unwrap().is_error,
                is_error,
                "{voter_count} {has_repairs}"
            );
        }
    }

    #[test]
    fn one_member_is_enough_behind_the_balancer_that_all_members_announce() {
        for (dialled, shared, expected) in [
            ("balancer:4160", Some("balancer:4160"), &[][..]),
            ("a:4160", Some("balancer:4160"), &[Kind::OneMember]),
            ("balancer:4160", None, &[Kind::OneMember]),
        ] {
            assert_finds(expected, |evidence| {
                evidence.shared_addresses.extend(shared.map(String::from));
                evidence.nsqds[0].members = ["a".into()].into();
                evidence.nsqds[0].lookupds = vec![LookupdEntry {
                    address: dialled.into(),
                    member: None,
                    is_unreachable: false,
                    ..LookupdEntry::default()
                }];
            });
        }
    }

    #[test]
    fn an_update_is_advised_only_if_it_would_add_a_member() {
        let entry = |member: &str| LookupdEntry {
            member: Some(member.into()),
            ..LookupdEntry::default()
        };
        for (assignable, listed, is_advised) in [
            (&["a", "b"][..], &["a"][..], true),
            // b has just restarted.
            (&["a", "b"], &["a", "b"], false),
            // b is down, or all members announce a load balancer.
            (&["a"], &["a"], false),
            (&[], &["a"], false),
            // The nsqd could not be asked.
            (&["a", "b"], &[], false),
        ] {
            let mut evidence = healthy_evidence();
            evidence.assignable_members = assignable.iter().map(ToString::to_string).collect();
            evidence.nsqds[0].members.remove("b");
            evidence.nsqds[0].lookupds = listed.iter().copied().map(entry).collect();
            hide_nsqd(&mut evidence, &[], &["c"]);
            let advises = |finding: &Finding| finding.advice.contains("nsqds update");
            let advice = Vec::from_iter(diagnose(&evidence).iter().map(advises));
            assert_eq!(advice, [is_advised, !assignable.is_empty()], "{listed:?}");
            let notes = |evidence: &Evidence| collect_notes(evidence, false).concat().concat();
            assert!(notes(&evidence).contains("no nsqd is connected to b"));
            assert_eq!(notes(&evidence).contains("nsqds update"), is_advised);
            // b has just restarted, and the nsqd knows it by an alias.
            evidence.nsqds[0].absent_members = vec!["b".into()];
            assert!(!notes(&evidence).contains("nsqds update"));
            evidence.survey.topic = Some("orders".into());
            assert!(evidence.unused_members().is_empty());
        }
    }

    #[test]
    fn a_stranded_nsqd_gets_its_remedy_before_it_is_hidden() {
        for (assignable, is_advised) in [(&["a"][..], true), (&[], false)] {
            let mut evidence = healthy_evidence();
            evidence.assignable_members = assignable.iter().map(ToString::to_string).collect();
            evidence.nsqds[0].members.clear();
            let advice = &diagnose(&evidence)[0].advice;
            assert_eq!(advice.contains("nsqds update"), is_advised, "{advice}");
        }
    }

    #[test]
    fn nsqd_registration_problems_are_found() {
        assert_finds(&[Kind::OneMember], |evidence| {
            evidence.nsqds[0].members.remove("b");
        });
        assert_finds(&[Kind::NoMember], |evidence| {
            evidence.nsqds[0].members = BTreeSet::new();
        });

        assert_finds(&[Kind::OneAddress], |evidence| {
            evidence.nsqds[0].is_address_shared = true;
        });
        assert_finds(&[Kind::Hidden], |evidence| hide_nsqd(evidence, &[], &["c"]));
        assert_finds(&[], |evidence| hide_nsqd(evidence, &[], &["a", "c"]));
        // A member that is cut off responds too, but still has the session.
        assert_finds(&[Kind::Hidden], |evidence| {
            hide_nsqd(evidence, &[], &["a"]);
            evidence.hidden[0].add_connections(&["10.0.0.7:50000".into()]);
        });
        assert_finds(&[Kind::NoPings], |evidence| {
            hide_nsqd(evidence, &["a"], &["b"]);
        });
    }

    #[test]
    fn a_topic_is_reported_if_all_its_nsqds_are_tombstoned() {
        let hide = |evidence: &mut Evidence| register(evidence, "nsqd1:4150", "orders", true);
        assert_finds(&[Kind::Tombstoned], hide);
        assert_finds(&[], |evidence| {
            register(evidence, "nsqd2:4150", "orders", false);
            hide(evidence);
        });
        assert_finds(&[], |evidence| {
            hide(evidence);
            evidence.survey.topic = Some("mails".into());
        });
    }

    #[test]
    fn unknown_and_similar_names_are_found() {
        let add_similar =
            |evidence: &mut Evidence| register(evidence, "nsqd1:4150", "Orders", false);
        assert_finds(&[Kind::NamesAlike], add_similar);
        assert_finds(&[], |evidence| {
            add_similar(evidence);
            evidence.survey.topic = Some("mails".into());
        });
        assert_finds(&[Kind::NoSuchTopic], |evidence| {
            evidence.survey.topic = Some("order".into());
            evidence.nsqds.clear();
        });
    }

    #[test]
    fn a_silent_endpoint_is_named_after_the_member_that_was_not_reached() {
        let mut evidence = healthy_evidence();
        evidence.members[1].report = Err("refused".into());
        let named = "does not respond (probably the member b): refused";
        assert_eq!(diagnose(&evidence)[0].problem, named);
        report_of(&mut evidence, 0).member_names.push("c".into());
        assert_eq!(diagnose(&evidence)[0].problem, "does not respond: refused");
    }

    #[test]
    fn the_problems_of_a_cluster_keep_the_order_of_their_report() {
        let mut evidence = healthy_evidence();
        evidence.members.truncate(1);
        let problems = ["b has not responded", "a has a full disk"];
        report_of(&mut evidence, 0).problems = problems.map(String::from).into();
        assert_eq!(members::reported_problems(&evidence), problems);
    }

    #[test]
    fn differing_views_name_their_sources() {
        let mut evidence = healthy_evidence();
        report_of(&mut evidence, 0).problems = vec!["full disk".into()];
        report_of(&mut evidence, 1).problems = vec!["full disk".into(), "no leader".into()];

        report_of(&mut evidence, 1).has_quorum = false;
        assert_eq!(
            members::reported_problems(&evidence),
            [
                "according to a: full disk",
                "according to b: full disk",
                "according to b: no leader"
            ]
        );
    }

    #[test]
    fn a_finding_about_an_address_names_the_machine() {
        let mut evidence = healthy_evidence();
        evidence.nsqds[0].producer = Producer {
            broadcast_address: "127.0.0.1".into(),
            hostname: "worker-17".into(),
            remote_address: "[fd00::7]:50000".into(),
            ..Producer::default()
        };
        let problem = &diagnose(&evidence)[0].problem;
        assert!(
            problem.ends_with("(host worker-17, registered from fd00::7)"),
            "{problem}"
        );
    }
}
