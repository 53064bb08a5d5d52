//! Finds the problems of the addresses and connections of nsqds. PURE.

use super::{Finding, join_truncated};
use crate::api::{Producer, RegisteredNsqd};
use crate::cli::commands::doctor::evidence::{Evidence, MemberReport, ProbeResult, SurveyedNsqd};
use crate::cli::commands::doctor::kind::Kind;
use crate::cli::fleet::selection::is_hidden_without_members;
use crate::net::address::{is_loopback_host, split_host_port};
use crate::nsqd::client::quotable;

/// The length of a container's id, which Docker uses as the container's host name.
const CONTAINER_ID_LEN: usize = 12;

/// What happens to an nsqd whose members stay away.
const LEAVES_LOOKUPS: &str =
    "leaves all lookups after --inactive-producer-timeout (five minutes by default)";

pub(super) fn check(evidence: &Evidence, findings: &mut Vec<Finding>) {
    // Loopback addresses are fine if everything runs on one machine. The endpoints are no evidence of that: operators
    // also use 127.0.0.1 on the machine of a member that serves other machines.
    let is_local = |nsqd: &SurveyedNsqd| nsqd.remote_members.is_empty();
    let is_single_machine = evidence.reports().all(MemberReport::announces_loopback)
        && evidence.nsqds.iter().all(is_local);
    for nsqd in &evidence.nsqds {
        check_address(nsqd, is_single_machine, findings);
        check_connections(nsqd, evidence, findings);
    }
    findings.extend(
        evidence
            .hidden
            .iter()
            .filter_map(|nsqd| check_hidden(nsqd, evidence)),
    );
}

fn check_hidden(nsqd: &RegisteredNsqd, evidence: &Evidence) -> Option<Finding> {
    let (address, members) = (nsqd.producer.address(), &nsqd.absent_members);
    // A member that responds hides an nsqd that has left it, until it can commit the disconnect. If it still has a
    // session, however, it is cut off, and the others hide an nsqd that runs.
    if is_hidden_without_members(nsqd)
        && nsqd.count_reported_sessions() == 0
        && evidence
            .reports()
            .any(|report| members.contains(&report.name))
    {
        return None;
    }
    if !is_hidden_without_members(nsqd) {
        let machine = describe_machine(&nsqd.producer);
        let problem = format!("is hidden from consumers, because it sends no PINGs ({machine})");
        let advice =
            "Check whether the nsqd or its machine hangs. It is listed again with its next PING.";
        return Some(Finding::new(Kind::NoPings, &address, problem, advice));
    }
    let problem = format!(
        "is hidden from consumers, because it was connected only to {}",
        members.join(" and ")
    );
    let advice = advise_on_stranded(evidence);
    Some(Finding::new(Kind::Hidden, &address, problem, advice))
}

/// The remedy for an nsqd that is connected to no working member, whether or not it is hidden yet.
fn advise_on_stranded(evidence: &Evidence) -> &'static str {
    if evidence.is_swapping() {
        "If the nsqd is still running, bring its member back, or swap that machine back."
    } else if evidence.assignable_members.is_empty() {
        "If the nsqd is still running, bring its member back."
    } else {
        "If the nsqd is still running, bring its member back, or run raftlookupd nsqds update --yes, which connects it to the others."
    }
}

/// A wrong address does not say which machine has announced it.
fn describe_machine(nsqd: &Producer) -> String {
    let source =
        split_host_port(&nsqd.remote_address).map_or(&*nsqd.remote_address, |(host, _)| host);
    match &*nsqd.hostname {
        "" => format!("registered from {source}"),
        name => format!("host {}, registered from {source}", quotable(name)),
    }
}

fn check_address(nsqd: &SurveyedNsqd, is_single_machine: bool, findings: &mut Vec<Finding>) {
    let host = &nsqd.producer.broadcast_address;
    let mut add = |kind, problem: String, advice: &str| {
        let problem = format!("{problem} ({})", describe_machine(&nsqd.producer));
        findings.push(Finding::new(kind, &nsqd.address(), problem, advice));
    };
    let broadcast_advice = "Start that nsqd with a --broadcast-address that consumers can reach.";
    match &nsqd.probe {
        // Whatever responds at such an address here, or does not, says nothing about the nsqd.
        _ if is_loopback_host(host) && !is_single_machine => {
            let problem = "announces an address that only its own machine can use".into();
            add(Kind::AddressUnusable, problem, broadcast_advice);
        }
        Some(ProbeResult::Unresolved(reason)) => {
            let is_id =
                host.len() == CONTAINER_ID_LEN && host.chars().all(|c| c.is_ascii_hexdigit());
            let hint = if is_id {
                ", and looks like the id of a container"
            } else {
                ""
            };
            let problem = format!("its name does not resolve on this machine{hint}: {reason}");
            add(Kind::AddressUnknown, problem, broadcast_advice);
        }
        Some(ProbeResult::Unusable(ip)) => {
            let problem = format!(
                "announces {ip}, which other machines cannot use; no connection was attempted"
            );
            add(Kind::AddressUnusable, problem, broadcast_advice);
        }
        Some(ProbeResult::Unreachable(reason)) => {
            let problem = format!("cannot be reached from here: {reason}");
            let advice = "Check that the nsqd is running, that no firewall blocks it, and that its \
                          --broadcast-address is correct for clients on this machine.";
            add(Kind::Unreachable, problem, advice);
        }
        Some(ProbeResult::HttpUnreachable(reason)) => {
            let problem = format!(
                "accepts connections, but its HTTP port {} does not respond: {reason}",
                nsqd.producer.http_port
            );
            let advice = "nsqadmin and HTTP producers need that port. Check that the nsqd does not hang, that no \
                 firewall blocks the port, and that its --broadcast-http-port is correct.";
            add(Kind::HttpUnreachable, problem, advice);
        }
        Some(ProbeResult::OtherNsqd(what)) => {
            let problem = format!("this address belongs to {what}");
            let advice = format!(
                "Check the --broadcast-address of the registered nsqd, and its --broadcast-http-port, which is {}.",
                nsqd.producer.http_port
            );
            add(Kind::AnotherNsqd, problem, &advice);
        }
        Some(ProbeResult::Identified) | None => {}
    }
}

fn check_connections(nsqd: &SurveyedNsqd, evidence: &Evidence, findings: &mut Vec<Finding>) {
    let mut add = |kind, problem: String, advice: &str| {
        findings.push(Finding::new(kind, &nsqd.address(), problem, advice));
    };
    if nsqd.is_address_shared {
        let problem = format!(
            "has connections that seem to come from several nsqds with the same address: {}",
            join_truncated(&nsqd.sources)
        );
        let advice = "If these are different nsqds, give each its own --broadcast-address.";
        add(Kind::OneAddress, problem, advice);
    }
    if nsqd.members.is_empty() {
        let problem = "is still listed, but connected to no member".into();
        let advice = format!(
            "New topics of this nsqd are not listed, and while its members are down, it {LEAVES_LOOKUPS}. After a \
             member's restart, or behind a load balancer, wait half a minute. {}",
            advise_on_stranded(evidence)
        );
        add(Kind::NoMember, problem, &advice);
    }
    if let [member] = nsqd.members.iter().collect::<Vec<_>>()[..]
        && evidence.needs_second_member(nsqd)
    {
        findings.push(report_one_member(nsqd, member, evidence));
    }
}

fn report_one_member(nsqd: &SurveyedNsqd, member: &str, evidence: &Evidence) -> Finding {
    let mut members = evidence.assignable_members.iter();
    let remedy = if members.any(|member| evidence.would_add(member, nsqd)) {
        "Give it a --lookupd-tcp-address for each member. To do so without a restart, run raftlookupd nsqds update --yes."
    } else {
        "Start any member that is down, and wait half a minute after a member's restart. Otherwise, check that the nsqd \
         has a --lookupd-tcp-address for each member, and can reach it."
    };
    let advice = format!(
        "If this member fails, and no other can adopt the nsqd, it cannot register new topics, and {LEAVES_LOOKUPS}. {remedy} If the nsqd uses a load \
         balancer, make its name the --broadcast-address of every member instead."
    );
    // Whether an adoption would work cannot be known beforehand, but without a quorum or repairs there is none.
    let keeps_quorum = evidence.reports().any(|report| report.voter_count >= 3);
    let problem = format!("is registered only at {member}");
    Finding {
        is_error: !keeps_quorum || !evidence.has_repairs(),
        ..Finding::new(Kind::OneMember, &nsqd.address(), problem, &advice)
    }
}
