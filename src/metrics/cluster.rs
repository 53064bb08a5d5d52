//! Exposes the cluster as this member sees it: members, leadership, log positions and proposals, the size of the
//! registry, and how current it is here.

use std::collections::BTreeMap;

use raftlookupd_raft::health::Alarm;
use raftlookupd_raft::storage::registry::db::{Gaps, ProducerStates, QueryContext};

use super::RegistryScans;
use raftlookupd_raft::{NodeHandle, NodeMetrics, ProposalCounts, Status};

use crate::api::PinnedName;
use crate::config::security::compare;
use crate::metrics::encode::Encoder;

/// The number of pins that are read under one lock, so that a scrape does not delay writes.
const MAX_PINS_PER_READ: usize = 256;

/// Writes the metrics about the leader. A member without a status has not loaded, and knows no leader.
pub(super) fn encode_leader(encoder: &mut Encoder, status: Option<&Status>) {
    let leader = status.and_then(|status| status.leader);
    let is_leader = leader.is_some() && leader == status.map(|status| status.id);
    encoder.gauge(
        "nsqlookup_raft_is_leader",
        "1 if this member is the leader and has a quorum",
        u8::from(is_leader),
    );
    encoder.gauge(
        "nsqlookup_raft_has_leader",
        "1 if this member knows a leader that has a quorum",
        u8::from(leader.is_some()),
    );
}

pub(super) fn encode_raft(encoder: &mut Encoder, status: &Status, node_metrics: &NodeMetrics) {
    encoder.gauge(
        "nsqlookup_raft_term",
        "Current Raft term, as seen by this member",
        status.term,
    );
    encoder.gauge_by_label(
        "nsqlookup_raft_log_index",
        "Raft log indexes: last entry, last applied, last in a snapshot, last purged",
        "position",
        [
            ("last", status.last_log_index),
            ("applied", status.applied_index),
            ("snapshot", status.snapshot_index),
            ("purged", status.purged_index),
        ],
    );
    encoder.counter(
        "nsqlookup_raft_leader_changes_total",
        "Number of leader changes seen by this member",
        node_metrics.leader_changes,
    );
    encoder.counter(
        "nsqlookup_raft_leased_reads_total",
        "Reads that needed no round trip because of --read-lease",
        node_metrics.leased_reads,
    );
    encoder.duration_histogram(
        "nsqlookup_raft_apply_duration_seconds",
        "Time to apply a committed log entry to the registry",
        &node_metrics.apply_durations,
    );
    encode_proposals(encoder, &node_metrics.proposals);
}

/// Writes the metrics about proposals, which only the leader makes.
fn encode_proposals(encoder: &mut Encoder, proposals: &ProposalCounts) {
    encoder.counter_by_label(
        "nsqlookup_raft_proposals_total",
        "Proposals made by this member as leader, by result: committed, refused (no quorum), unknown (timed out)",
        "result",
        [
            ("committed", proposals.committed),
            ("refused", proposals.refused),
            ("unknown", proposals.unknown),
        ],
    );
    encoder.duration_histogram(
        "nsqlookup_raft_commit_duration_seconds",
        "Time from the proposal of a log entry until it was committed and applied by the leader",
        &proposals.durations,
    );
    encoder
        .histogram_family(
            "nsqlookup_raft_entry_events",
            "Number of events batched into a proposed log entry",
        )
        .count_histogram(&[], &proposals.events_per_entry);
}

pub(super) fn encode_members(
    encoder: &mut Encoder,
    node: &NodeHandle,
    context: QueryContext,
    status: &Status,
) {
    let members = &status.members;
    let voters = members.iter().filter(|member| member.is_voter).count();
    encoder.gauge_by_label(
        "nsqlookup_members",
        "Members by role",
        "role",
        [("voter", voters), ("learner", members.len() - voters)],
    );
    let (away, hidden) = node.read(|db| {
        let is_away = |id| db.member(id).is_some_and(|row| row.away.is_some());
        let away = members.iter().filter(|member| is_away(member.id)).count();
        let hidden = members
            .iter()
            .filter(|member| db.is_member_hidden(member.id, context))
            .count();
        (away, hidden)
    });
    encoder.gauge_by_label(
        "nsqlookup_members_absent",
        "Members whose keep-alives have stopped, by state: away (their nsqds are still listed), hidden (their \
         nsqds are listed only if they have another member)",
        "state",
        [("away", away), ("hidden", hidden)],
    );
    let since_contact = members.iter().filter_map(|member| {
        let silence = member.last_contact?;
        Some((&member.name, silence.as_secs_f64()))
    });
    encoder.gauge_by_label(
        "nsqlookup_peer_silence_seconds",
        "Time since a peer last responded to this member, in seconds",
        "peer",
        by_name(since_contact),
    );
}

/// Writes lag, failures and round trips of the other members.
pub(super) fn encode_peers(encoder: &mut Encoder, node_metrics: &NodeMetrics) {
    let peers = by_name(node_metrics.peers.iter().map(|peer| (&peer.name, peer)));
    let peers = || peers.values();
    if let Some(tolerance) = node_metrics.failure_tolerance {
        encoder.gauge(
            "nsqlookup_failure_tolerance",
            "Number of additional voters that may fail before the quorum is lost; only reported by the leader",
            tolerance,
        );
    }
    encoder.gauge_by_label(
        "nsqlookup_peer_lag_entries",
        "Number of log entries that a member is behind; only reported by the leader",
        "peer",
        peers().filter_map(|peer| Some((&peer.name, peer.lag?))),
    );
    encoder.counter_by_label(
        "nsqlookup_peer_failures_total",
        "Calls to a peer that received no response",
        "peer",
        peers().map(|peer| (&peer.name, peer.failed_calls)),
    );
    encoder.gauge_by_label(
        "nsqlookup_peer_link_broken",
        "1 if this member cannot open a new connection to a peer, or if both are followers and too distant",
        "peer",
        peers().map(|peer| (&peer.name, u8::from(peer.is_link_broken))),
    );
    let comparisons = &node_metrics.state_comparisons;
    encoder.counter_by_label(
        "nsqlookup_state_comparisons_total",
        "Comparisons of this member's registry with another member's at the same log index, by result",
        "result",
        [("same", comparisons.matches), ("different", comparisons.mismatches)],
    );
    let mut round_trips = encoder.histogram_family(
        "nsqlookup_peer_round_trip_seconds",
        "Round-trip time of heartbeats and keep-alives to a peer, which includes no disk writes",
    );
    for peer in peers() {
        if let Some(counts) = &peer.round_trips {
            round_trips.duration_histogram(&[("peer", &peer.name)], counts);
        }
    }
}

pub(super) fn encode_alarms(encoder: &mut Encoder, node: &NodeHandle) {
    let raised = node.alarms();
    let is_raised = |kind| raised.iter().any(|alarm| alarm.kind() == kind);
    encoder.gauge_by_label(
        "nsqlookup_alarm",
        "1 while this member needs attention, by type; see /cluster/health",
        "type",
        Alarm::KINDS.map(|kind| (kind, u8::from(is_raised(kind)))),
    );
    let members = node.values_by_member();
    let outliers = compare(&members).outliers;
    let differs = members
        .iter()
        .map(|(name, _)| (name, u8::from(outliers.contains(name))));
    encoder.gauge_by_label(
        "nsqlookup_security_settings_differ",
        "1 if a member's tokens, allow-lists or TLS settings differ from those of most members",
        "member",
        by_name(differs),
    );
    encoder.gauge(
        "nsqlookup_writes_slow",
        "1 while registrations at this member are not committed in time, although there is a leader",
        u8::from(is_raised("writes_slow")),
    );
    if let Some(writes) = node.write_times() {
        encoder.gauge(
            "nsqlookup_slowest_write_seconds",
            "Time that the slowest of this member's recent writes took to commit, including a write still in progress",
            writes.slowest.as_secs_f64(),
        );
    }
}

pub(super) fn encode_registry(encoder: &mut Encoder, node: &NodeHandle, status: &Status) {
    let totals = node.read(|db| db.totals());
    encoder.gauge_by_label(
        "nsqlookup_registrations",
        "Registrations by category: client (nsqds), topic, channel",
        "category",
        [
            ("client", totals.producers),
            ("topic", totals.topics),
            ("channel", totals.channels),
        ],
    );
    encoder.gauge(
        "nsqlookup_attachments",
        "Connections between nsqds and members, as recorded in the registry",
        totals.attachments,
    );
    encoder.gauge(
        "nsqlookup_claims",
        "Registrations of topics and channels by nsqds",
        totals.claims,
    );
    let (idle, pinned) = node.read(|db| db.idle_and_pinned_counts());
    encoder.gauge(
        "nsqlookup_registrations_idle",
        "Topics and channels without nsqds; the channels of such a topic are not counted",
        idle,
    );
    encoder.gauge(
        "nsqlookup_registrations_pinned",
        "Topics and channels that are kept even without nsqds",
        pinned,
    );
    encoder.gauge(
        "nsqlookup_declarations_missing",
        "Declarations whose topic or channel was deleted",
        count_missing_declarations(node),
    );
    encoder.gauge(
        "nsqlookup_history_entries",
        "Events in the history that /events serves",
        node.read(|db| db.history_len()),
    );
    encoder.gauge(
        "nsqlookup_events_pending",
        "Events of this member waiting to be committed",
        status.pending_events,
    );
    encoder.counter(
        "nsqlookup_events_committed_total",
        "Events of this member that were committed",
        status.committed_events,
    );
    encoder.gauge(
        "nsqlookup_staleness_seconds",
        "Time since this member was last known to be up to date, in seconds",
        node.staleness().as_secs_f64(),
    );
}

fn count_missing_declarations(node: &NodeHandle) -> usize {
    let (mut count, mut cursor) = (0, None);
    loop {
        let pins = node.read(|db| db.pins_after(cursor.as_ref(), MAX_PINS_PER_READ));
        let Some((last, _)) = pins.last() else {
            return count;
        };
        cursor = Some(last.clone());
        count += pins
            .into_iter()
            .map(PinnedName::from)
            .filter(PinnedName::is_missing)
            .count();
    }
}

/// Writes how many nsqds consumers find, and why they do not find the others.
pub(super) fn encode_producers(encoder: &mut Encoder, states: ProducerStates) {
    encoder.gauge_by_label(
        "nsqlookup_producers",
        "nsqds by state: listed, absent (listed, but not reconnected since their members restarted), \
         tombstoned (for any topic), inactive (not listed)",
        "state",
        [
            ("listed", states.listed),
            ("absent", states.absent),
            ("tombstoned", states.tombstoned),
            ("inactive", states.inactive),
        ],
    );
}

/// The label lets an alert tell one long absence from the short ones of a rolling restart, which follow each other.
pub(super) fn encode_stranded(encoder: &mut Encoder, status: &Status, scans: &RegistryScans) {
    let mut counts = BTreeMap::<&String, usize>::new();
    for member in &status.members {
        // A member that has lost its disk has two ids for a while.
        *counts.entry(&member.name).or_default() += scans.stranded.count_at(member.id);
    }
    encoder.gauge_by_label(
        "nsqlookup_stranded_nsqds",
        "nsqds whose members are all away, whether still listed or already hidden, counted for each of their members",
        "member",
        counts,
    );
    encoder.gauge(
        "nsqlookup_adopted_nsqds",
        "nsqds that got their only working member 40 s or more after their others became away, as by an adoption",
        scans.stranded.adopted.count,
    );
}

pub(super) fn encode_gaps(encoder: &mut Encoder, gaps: &Gaps) {
    let all: usize = gaps.values().map(|gap| gap.nsqds).sum();
    let starting: usize = gaps.values().map(|gap| gap.starting).sum();
    encoder.gauge_by_label(
        "nsqlookup_channel_gaps",
        "Declared channels that a connected nsqd of their topic has not registered, counted for each nsqd, by its \
         state: starting (connected within the last 30 seconds) or running",
        "state",
        [("starting", starting), ("running", all - starting)],
    );
}

/// Indexes members, given in order of their ids, by name. A member that has lost its disk has two ids until it
/// votes again: the higher one counts, since a label may occur only once.
fn by_name<'a, T>(members: impl Iterator<Item = (&'a String, T)>) -> BTreeMap<&'a String, T> {
    members.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn by_name_keeps_the_last_member_of_each_name() {
        let (a, b) = ("a".to_string(), "b".to_string());
        let members = [(&a, 1), (&b, 2), (&a, 3)];
        let named: Vec<_> = by_name(members.into_iter()).into_iter().collect();
        assert_eq!(named, [(&a, 3), (&b, 2)]);
    }
}
