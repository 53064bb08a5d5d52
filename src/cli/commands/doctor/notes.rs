//! Collects the remarks of `raftlookupd doctor` about what is worth knowing, but no problem. PURE.

use super::evidence::Evidence;
use crate::cli::fleet::comparison::Registrations;
use crate::cli::output::{join_some, pluralize};

/// Returns the remarks for standard error, with one list for each kind.
pub(super) fn collect_notes(evidence: &Evidence, has_errors: bool) -> Vec<Vec<String>> {
    let refusals = evidence
        .reports()
        .filter(|member| member.refused_connections > 0)
        .map(|member| {
            format!(
                "{} has refused {} since its start; its log names the clients and the reasons",
                member.name,
                pluralize(member.refused_connections as usize, "connection")
            )
        });
    let mut notes = vec![refusals.collect(), Vec::from_iter(repair_note(evidence))];
    if !has_errors {
        notes.push(tombstone_notes(evidence));
        notes.push(Vec::from_iter(unused_members_note(evidence)));
    }
    notes
}

fn unused_members_note(evidence: &Evidence) -> Option<String> {
    let unused = evidence.unused_members();
    let can_be_added = |member: &&str| {
        evidence
            .nsqds
            .iter()
            .any(|nsqd| evidence.would_add(member, nsqd))
    };
    let advice = if unused.iter().all(can_be_added) {
        "; to use every member, run raftlookupd nsqds update --yes"
    } else {
        ""
    };
    (!unused.is_empty()).then(|| format!("no nsqd is connected to {}{advice}", unused.join(" or ")))
}

/// Says what the members have not checked, or that repairs are off.
fn repair_note(evidence: &Evidence) -> Option<String> {
    if !evidence.has_repairs() {
        return Some("with --repair-channels=off at the members, channels can miss the first messages of a starting nsqd".into());
    }
    let unchecked = evidence
        .reports()
        .flat_map(|report| &report.repairs)
        .map(|repairs| repairs.unchecked_nsqds)
        .max()?;
    (unchecked > 0).then(|| {
        format!(
            "members have not yet tried to reach {}; they do so 30 seconds after an nsqd connects",
            pluralize(unchecked, "nsqd")
        )
    })
}

/// Names the nsqds that a tombstone hides. That is how a topic is drained, so it is not a finding while the topic has
/// other nsqds.
fn tombstone_notes(evidence: &Evidence) -> Vec<String> {
    let note = |(address, nsqd): (&String, &Registrations)| {
        let hidden = nsqd
            .topics
            .iter()
            .filter(|(topic, is_hidden)| **is_hidden && evidence.covers(topic));
        let topics: Vec<_> = hidden.map(|(topic, _)| topic).collect();
        let topics = join_some(&topics, topics.len());
        (!topics.is_empty())
            .then(|| format!("a tombstone hides {address} from new consumers of {topics}"))
    };
    evidence
        .survey
        .registry
        .listed_nsqds()
        .filter_map(note)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::RepairStatus;
    use crate::cli::commands::doctor::evidence::{MemberReport, SurveyedMember};

    #[test]
    fn an_nsqd_that_is_hidden_for_a_checked_topic_is_noted() {
        let notes = |topic: Option<&str>| {
            let mut evidence = Evidence::default();
            evidence.survey.topic = topic.map(String::from);
            let nsqd = evidence.survey.registry.nsqds.entry("h1:4150".into());
            nsqd.or_default().topics = [("mails".into(), false), ("orders".into(), true)].into();
            tombstone_notes(&evidence)
        };
        let note = ["a tombstone hides h1:4150 from new consumers of orders"];
        assert_eq!(notes(None), note);
        assert_eq!(notes(Some("orders")), note);
        assert_eq!(notes(Some("mails")), [""; 0]);
    }

    #[test]
    fn repairs_are_noted_if_they_are_off_or_untried() {
        let note = |unchecked: Option<usize>| {
            let repairs = unchecked.map(|unchecked_nsqds| RepairStatus {
                unchecked_nsqds,
                ..RepairStatus::default()
            });
            let report = Ok(MemberReport {
                repairs,
                ..MemberReport::default()
            });
            let members = vec![SurveyedMember {
                endpoint: "a".into(),
                report,
            }];
            repair_note(&Evidence {
                members,
                ..Evidence::default()
            })
        };
        assert!(note(None).unwrap().contains("--repair-channels=off"));
        assert!(note(Some(2)).unwrap().contains("2 nsqds"));
        assert_eq!(note(Some(0)), None);
    }
}
