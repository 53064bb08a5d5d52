//! Holds what `raftlookupd doctor` has learned about the members and the nsqds. PURE.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::Discriminant;

use raftlookupd_raft::health::Problem;

use crate::api::{Producer, RegisteredNsqd, RepairStatus};
use crate::cli::fleet::lookupds::{LookupdEntry, lacks_member};
use crate::cli::fleet::survey::FleetSurvey;
use crate::net::address::{is_loopback_address, split_host_port};

/// All collected data.
#[derive(Debug, Default)]
pub(super) struct Evidence {
    /// One for each endpoint.
    pub(super) members: Vec<SurveyedMember>,
    /// Why members that the command has looked for by itself cannot be asked, by name; `None` if it has not looked.
    pub(super) discovery_failures: Option<BTreeMap<String, String>>,
    /// The registry, and the queues of the nsqds.
    pub(super) survey: FleetSurvey,
    /// The listed nsqds: all, or those of the surveyed topic.
    pub(super) nsqds: Vec<SurveyedNsqd>,
    /// The same for the nsqds that lookups omit.
    pub(super) hidden: Vec<RegisteredNsqd>,
    /// The members that `nsqds update` can give to an nsqd.
    pub(super) assignable_members: BTreeSet<String>,
    /// The addresses for nsqds that several members announce, as they do behind a load balancer.
    pub(super) shared_addresses: BTreeSet<String>,
    /// Whether the cluster has not heard from one of its members lately.
    pub(super) has_stopped_member: bool,
    /// The checks outside the survey that could not run.
    pub(super) skipped_checks: Vec<SkippedCheck>,
}

#[derive(Debug)]
pub(super) struct SkippedCheck {
    /// The endpoint, the nsqd or the cluster.
    pub(super) about: String,
    pub(super) subject: &'static str,
    pub(super) reason: String,
}

impl Evidence {
    /// Records that a check could not run.
    pub(super) fn skip(
        &mut self,
        about: impl ToString,
        subject: &'static str,
        reason: impl ToString,
    ) {
        self.skipped_checks.push(SkippedCheck {
            about: about.to_string(),
            subject,
            reason: reason.to_string(),
        });
    }

    /// The reports of the members that have responded.
    pub(super) fn reports(&self) -> impl Iterator<Item = &MemberReport> {
        self.members.iter().flat_map(|member| &member.report)
    }

    /// Whether the doctor checks this topic.
    pub(super) fn covers(&self, topic: &str) -> bool {
        self.survey
            .topic
            .as_ref()
            .is_none_or(|wanted| wanted == topic)
    }

    /// Whether any member repairs channels.
    pub(super) fn has_repairs(&self) -> bool {
        self.reports().any(|report| report.repairs.is_some())
    }

    pub(super) fn member_count(&self) -> usize {
        let counts = self.reports().map(|report| report.member_names.len());
        counts.max().unwrap_or_default()
    }

    /// The members that have not responded at any endpoint.
    pub(super) fn unreached_members(&self) -> BTreeSet<&str> {
        self.reports()
            .flat_map(|report| &report.member_names)
            .filter(|name| self.reports().all(|report| report.name != **name))
            .map(String::as_str)
            .collect()
    }

    /// Returns the address at which a member listens, if the member waits there for the ports of an nsqlookupd: it
    /// listens only on loopback, does not respond at the address that it announces, and has no nsqds.
    pub(super) fn spare_address<'a>(&self, member: &'a MemberReport) -> Option<&'a str> {
        let mut used = self.nsqds.iter().flat_map(|nsqd| &nsqd.members);
        let address = member.tcp_listen_address.as_str();
        let is_spare = is_loopback_address(address)
            && !member.announces_loopback()
            && matches!(member.channels_error, Some(ChannelsError::Unreachable(_)))
            && !used.any(|name| *name == member.name);
        is_spare.then_some(address)
    }

    /// Whether a swap in place has not reached every machine yet. The nsqds must then keep their lists of lookupds, so no
    /// advice may lead to `nsqds update`.
    pub(super) fn is_swapping(&self) -> bool {
        self.reports()
            .any(|report| self.spare_address(report).is_some())
    }

    /// Whether an nsqd depends on the one member to which it is connected, although there are more. It does not if it
    /// dials a name that the members share, such as that of their load balancer.
    pub(super) fn needs_second_member(&self, nsqd: &SurveyedNsqd) -> bool {
        let host = |address| split_host_port(address).ok().map(|(host, _)| host);
        let uses_balancer = self.shared_addresses.iter().any(|shared| {
            let mut dialled = nsqd.lookupds.iter();
            dialled.any(|entry| host(&entry.address) == host(shared))
        });
        self.member_count() > 1 && !uses_balancer && !self.is_swapping()
    }

    /// Whether a member is down, or may just have stopped.
    pub(super) fn may_have_stopped_member(&self) -> bool {
        let has_silent_endpoint = self.reports().count() < self.members.len();
        let has_failed_request = has_silent_endpoint || self.discovery_failures.is_some();
        self.has_stopped_member || has_failed_request && !self.unreached_members().is_empty()
    }

    /// Whether the nsqd lacks this member, and `nsqds update` would add it.
    pub(super) fn would_add(&self, member: &str, nsqd: &SurveyedNsqd) -> bool {
        // An nsqd whose list is unknown cannot be changed either.
        self.assignable_members.contains(member)
            && !nsqd.lookupds.is_empty()
            // After its restart, a member still has a record of the nsqds that know it by another name.
            && !nsqd.absent_members.iter().any(|absent| absent == member)
            && lacks_member(member, &nsqd.members, &nsqd.lookupds)
    }

    /// The members without nsqds, if others have some. This is not a finding: two members are enough for an nsqd.
    pub(super) fn unused_members(&self) -> Vec<&str> {
        // With a topic, the nsqds of other topics were not surveyed.
        if self.survey.topic.is_some() || self.is_swapping() {
            return Vec::new();
        }
        let members = self.nsqds.iter().flat_map(|nsqd| &nsqd.members);
        let used: BTreeSet<&String> = members.collect();
        self.reports()
            .filter(|report| !used.is_empty() && !used.contains(&report.name))
            .map(|report| &*report.name)
            .collect()
    }
}

/// An endpoint.
#[derive(Debug)]
pub(super) struct SurveyedMember {
    pub(super) endpoint: String,
    /// The member's report, or the reason why it does not respond.
    pub(super) report: Result<MemberReport, String>,
}

/// What a member says about itself and its cluster.
#[derive(Debug, Clone, Default)]
pub(super) struct MemberReport {
    pub(super) name: String,
    pub(super) cluster_id: String,
    pub(super) initial_cluster: Vec<String>,
    pub(super) member_names: Vec<String>,
    pub(super) voter_count: usize,
    pub(super) applied_index: u64,
    pub(super) state_hash: String,
    pub(super) has_quorum: bool,
    pub(super) problems: Vec<String>,
    /// The type of each problem. Their sentences differ between members, because they contain times and sizes.
    pub(super) problem_types: Vec<Discriminant<Problem>>,
    /// Differences between the security settings of the members.
    pub(super) warnings: Vec<String>,
    /// What may become a problem later, and does not change the exit status.
    pub(super) notices: Vec<String>,
    /// The `host:port` at which nsqds request the channels of a topic.
    pub(super) http_address: String,
    /// Why nsqds do not get the channels there.
    pub(super) channels_error: Option<ChannelsError>,
    pub(super) tcp_listen_address: String,
    /// `None` with `--repair-channels=off`.
    pub(super) repairs: Option<RepairStatus>,
    pub(super) refused_connections: u64,
}

impl MemberReport {
    /// Members with a quorum have their facts from the same leader, so problems of the same types are the same problems.
    pub(super) fn shares_view_with(&self, other: &MemberReport) -> bool {
        self.cluster_id == other.cluster_id
            && self.has_quorum
            && other.has_quorum
            && self.problem_types == other.problem_types
    }

    pub(super) fn announces_loopback(&self) -> bool {
        is_loopback_address(&self.http_address)
    }
}

/// Why an nsqd would not get the channels of a topic from a member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ChannelsError {
    /// The member requires a token.
    Denied,
    /// The member does not respond at the address that it announces.
    Unreachable(String),
}

/// A listed nsqd.
#[derive(Debug, Clone, Default)]
pub(super) struct SurveyedNsqd {
    /// All that it has announced.
    pub(super) producer: Producer,
    /// The members that have a connection from it.
    pub(super) members: BTreeSet<String>,
    /// The members that the nsqd does not reach over loopback, and that therefore probably run on another machine.
    pub(super) remote_members: BTreeSet<String>,
    /// The members that have a record of it, but have lost its connection.
    pub(super) absent_members: Vec<String>,
    /// How many sessions it has beyond the first at each member.
    pub(super) surplus_sessions: usize,
    /// Whether the connections cannot all belong to one nsqd.
    pub(super) is_address_shared: bool,
    /// Where the connections come from.
    pub(super) sources: BTreeSet<String>,
    /// `None` if the nsqd was not probed.
    pub(super) probe: Option<ProbeResult>,
    /// Empty if the nsqd could not be asked.
    pub(super) lookupds: Vec<LookupdEntry>,
}

impl SurveyedNsqd {
    pub(super) fn address(&self) -> String {
        self.producer.address()
    }

    /// Whether each member to which the nsqd is connected is recognized among its lookupds.
    pub(super) fn has_entry_for_each_member(&self) -> bool {
        self.members.iter().all(|member| {
            let mut recognized = self.lookupds.iter().flat_map(|entry| &entry.member);
            recognized.any(|name| name == member)
        })
    }
}

/// What was found at an nsqd's address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ProbeResult {
    /// The expected nsqd responds.
    Identified,
    /// Its name does not resolve.
    Unresolved(String),
    /// Its name resolves to this address, which is never dialled.
    Unusable(String),
    /// It does not accept a connection.
    Unreachable(String),
    /// Its HTTP port does not identify it.
    HttpUnreachable(String),
    /// Another nsqd, or something else.
    OtherNsqd(String),
}
