//! Converts the registry's explanations into JSON types with human-readable summaries. PURE.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raftlookupd_raft::storage::registry::db::{
    ExplainedAttachment, Gap, HiddenReason, OwnedProducer, ProducerExplanation, RetentionStatus,
    TopicExplanation, TopicLoss,
};
use raftlookupd_raft::storage::registry::values::{MemberId, ProducerId, UnixMillis, is_ephemeral};

use crate::api::{
    ChannelGap, DeletedChannel, ExplainedConnection, ExplainedProducer, ExplainedTopic,
    FormerProducer,
};
use crate::http::history::{address_of, describe_cause};
use crate::net::address::join_host_port;
use crate::nsqd::owner::PendingRegistrations;
use crate::text::durations::{format_duration, to_millis};

/// What an explanation needs to know besides the registry.
#[derive(Debug, Clone)]
pub(super) struct ExplainContext {
    /// The member that builds the response.
    pub(super) local_member: MemberId,
    /// All members' names.
    pub(super) names: BTreeMap<MemberId, String>,
    /// The members that are away although the registry cannot record it, because there is no quorum. Each has the time
    /// of its last sign of life.
    pub(super) unreachable: BTreeMap<MemberId, UnixMillis>,
    /// The cluster's time.
    pub(super) now: UnixMillis,
    /// Whether this member has too little disk space or memory to commit registrations.
    pub(super) is_read_only: bool,
    /// The nsqds whose REGISTER of the explained topic waits for a repair by this member.
    pub(super) withheld: BTreeSet<ProducerId>,
}

impl ExplainContext {
    /// The membership does not keep the names of members that were removed or replaced.
    pub(super) fn member_name(&self, member: MemberId) -> String {
        self.names
            .get(&member)
            .cloned()
            .unwrap_or_else(|| format!("former member {member}"))
    }

    /// Since when the member of an attachment has been away; `None` if it is not.
    fn away_since(&self, attachment: &ExplainedAttachment) -> Option<UnixMillis> {
        let unrecorded = self.unreachable.get(&attachment.member).copied();
        attachment.away_since.or(unrecorded)
    }

    /// Whether the connection is known to be open.
    fn is_connected(&self, attachment: &ExplainedAttachment) -> bool {
        !attachment.inherited
            && attachment.vacant_since.is_none()
            && self.away_since(attachment).is_none()
    }

    fn elapsed_ms(&self, at: UnixMillis) -> u64 {
        self.now.saturating_sub(at)
    }

    /// The time since `at`, in whole seconds.
    pub(super) fn elapsed_text(&self, at: UnixMillis) -> String {
        format_seconds(self.elapsed_ms(at))
    }

    /// The milliseconds since a producer unregistered the topic, and since it disconnected. At most one is set.
    fn since_loss(&self, loss: Option<TopicLoss>) -> (Option<u64>, Option<u64>) {
        match loss {
            Some(TopicLoss::Unregistered(at)) => (Some(self.elapsed_ms(at)), None),
            Some(TopicLoss::Disconnected(at)) => (None, Some(self.elapsed_ms(at))),
            None => (None, None),
        }
    }
}

impl ExplainedTopic {
    pub(super) fn new(
        name: &str,
        explanation: TopicExplanation,
        gaps: Vec<ChannelGap>,
        context: &ExplainContext,
    ) -> ExplainedTopic {
        let (idle_ms, left_ms) = match explanation.retention {
            RetentionStatus::Idle {
                idle_ms,
                remaining_ms,
            } => (Some(idle_ms), remaining_ms),
            RetentionStatus::InUse | RetentionStatus::Pinned => (None, None),
        };
        let former = explanation
            .former_producers
            .into_iter()
            .map(|(producer, loss)| FormerProducer::new(&producer, loss, context));
        let deleted = explanation
            .deleted_channels
            .into_iter()
            .map(|deleted| DeletedChannel {
                name: deleted.name,
                deleted_ms: context.elapsed_ms(deleted.at),
                deleted_by: deleted
                    .cause
                    .map(|cause| describe_cause(&cause, deleted.producer.as_ref())),
            });
        ExplainedTopic {
            name: name.into(),
            ephemeral: is_ephemeral(name),
            pinned: explanation.retention == RetentionStatus::Pinned,
            idle_ms,
            left_ms,
            former_producers: former.collect(),
            deleted_channels: deleted.collect(),
            gaps,
        }
    }
}

impl ChannelGap {
    pub(super) fn new(topic: String, channel: String, gap: &Gap) -> ChannelGap {
        let address = |id: &ProducerId| join_host_port(&id.broadcast_address, id.tcp_port);
        ChannelGap {
            topic,
            channel,
            nsqds: gap.nsqds,
            starting: gap.starting,
            examples: gap.examples.iter().map(address).collect(),
        }
    }
}

impl FormerProducer {
    fn new(producer: &ProducerId, loss: TopicLoss, context: &ExplainContext) -> FormerProducer {
        let (unregistered_ms, disconnected_ms) = context.since_loss(Some(loss));
        FormerProducer {
            producer: address_of(producer),
            unregistered_ms,
            disconnected_ms,
        }
    }
}

impl ExplainedProducer {
    /// `since_last_ping` refers to the producer's sessions at this member. `pending` is what this member changes in a
    /// lookup of the topic.
    pub(super) fn new(
        topic: &str,
        explanation: ProducerExplanation,
        since_last_ping: Option<Duration>,
        pending: &PendingRegistrations,
        context: &ExplainContext,
    ) -> ExplainedProducer {
        let is_hidden = pending.omits(&explanation.producer);
        let is_disconnected = pending.disconnected.contains(&explanation.producer);
        let address = address_of(&explanation.producer);
        let member = context.member_name(context.local_member);
        let summary = if is_disconnected && explanation.ended.is_some() {
            format!(
                "{address} is not listed for {topic}: it has closed its last connection to a member, and {member} \
                 cannot confirm that it is still connected to any other"
            )
        } else if is_hidden {
            let reason = if is_disconnected {
                format!("it has closed its last connection to {member}")
            } else {
                format!("{member} knows that it no longer has the topic")
            };
            format!(
                "{address} is not listed for {topic}: {reason}, but the registry does not show that yet, so other \
                 members may still list it"
            )
        } else {
            producer_summary(topic, &explanation, context)
        };
        let members = explanation.attachments.into_iter();
        let (unregistered_ms, disconnected_ms) = context.since_loss(explanation.loss);
        let ended = explanation.ended.map(|at| context.elapsed_ms(at));
        ExplainedProducer {
            broadcast_address: explanation.producer.broadcast_address,
            tcp_port: explanation.producer.tcp_port,
            http_port: explanation.http_port,
            listed: explanation.listed && !is_hidden,
            pending: is_hidden,
            summary,
            tombstone_left_ms: explanation.tombstone_remaining_ms,
            disconnected_ms: ended.or(disconnected_ms),
            unregistered_ms,
            members: members
                .map(|one| explain_connection(one, since_last_ping, context))
                .collect(),
        }
    }

    /// An nsqd that only this member lists, because its registration is pending.
    pub(super) fn pending(
        topic: &str,
        nsqd: &OwnedProducer,
        since_last_ping: Option<Duration>,
        context: &ExplainContext,
    ) -> ExplainedProducer {
        let attachment = ExplainedAttachment {
            member: context.local_member,
            since: nsqd.attached_at,
            remote_address: nsqd.remote_address.clone(),
            inherited: false,
            vacant_since: None,
            away_since: None,
            hidden: None,
        };
        let address = address_of(&nsqd.id);
        let member = context.member_name(context.local_member);
        let waiting_for = if context.is_read_only {
            "disk space or memory"
        } else {
            "a quorum to commit it"
        };
        ExplainedProducer {
            broadcast_address: nsqd.id.broadcast_address.clone(),
            tcp_port: nsqd.id.tcp_port,
            http_port: Some(nsqd.info.http_port),
            listed: true,
            pending: true,
            summary: format!(
                "{address} is listed for {topic}: it is connected to {member}, but its registration waits for \
                 {waiting_for}, so other members may not list it"
            ),
            tombstone_left_ms: None,
            disconnected_ms: None,
            unregistered_ms: None,
            members: vec![explain_connection(attachment, since_last_ping, context)],
        }
    }
}

fn explain_connection(
    attachment: ExplainedAttachment,
    since_last_ping: Option<Duration>,
    context: &ExplainContext,
) -> ExplainedConnection {
    let (id, away_since) = (attachment.member, context.away_since(&attachment));
    ExplainedConnection {
        id,
        name: context.member_name(id),
        remote_address: attachment.remote_address,
        connected_ms: context.elapsed_ms(attachment.since),
        heard_ms: since_last_ping
            .filter(|_| id == context.local_member)
            .map(to_millis),
        inherited: attachment.inherited,
        disconnected_ms: attachment.vacant_since.map(|at| context.elapsed_ms(at)),
        away_ms: away_since.map(|at| context.elapsed_ms(at)),
        hidden: attachment.hidden.map(|hidden| {
            let reason = match hidden {
                HiddenReason::NotRegistered => "not_registered",
                HiddenReason::Inactive => "inactive",
                HiddenReason::MemberAway | HiddenReason::LeftAdopter => "member_away",
                HiddenReason::MemberRemoved => "member_removed",
            };
            reason.into()
        }),
    }
}

/// `orders has 3 nsqds, and lists 2 of them`.
pub(in crate::http) fn topic_summary(
    topic: &str,
    listed: usize,
    registered: usize,
    retention: RetentionStatus,
    withheld: &BTreeSet<ProducerId>,
) -> String {
    if let Some(first) = withheld.first() {
        let total = registered + withheld.len();
        let waiting = match withheld.len() - 1 {
            0 => format!("{} waits", address_of(first)),
            others => format!("{} and {others} more wait", address_of(first)),
        };
        return format!(
            "{topic} lists {listed} of {total} nsqds; {waiting} for a repair of the topic's channels"
        );
    }
    match registered {
        0 => {
            let kept = match retention {
                RetentionStatus::Pinned => "; it is kept, because it is pinned or declared".into(),
                RetentionStatus::Idle {
                    remaining_ms: Some(left),
                    ..
                } => {
                    let left = format_seconds(left);
                    format!("; it is removed in {left} unless an nsqd registers it")
                }
                RetentionStatus::Idle { .. } | RetentionStatus::InUse => String::new(),
            };
            format!("{topic} has no nsqd{kept}")
        }
        1 if listed == 1 => format!("{topic} has 1 nsqd, which is listed"),
        1 => format!("{topic} has 1 nsqd, which is hidden"),
        _ => format!("{topic} has {registered} nsqds, and lists {listed} of them"),
    }
}

/// `h1:4150 is listed for orders: it is connected to a and b`.
pub(super) fn producer_summary(
    topic: &str,
    explanation: &ProducerExplanation,
    context: &ExplainContext,
) -> String {
    let address = address_of(&explanation.producer);
    let verdict = if explanation.listed {
        "is listed"
    } else {
        "is not listed"
    };
    let clauses = reason_clauses(explanation, context).join("; it ");
    format!("{address} {verdict} for {topic}: it {clauses}")
}

/// The reasons why the producer is listed or hidden. Facts that make no difference are left out.
fn reason_clauses(explanation: &ProducerExplanation, context: &ExplainContext) -> Vec<String> {
    let mut clauses = Vec::new();
    if let Some(left) = explanation.tombstone_remaining_ms {
        let left = format_seconds(left);
        clauses.push(format!("is tombstoned for another {left}"));
    }
    let attachments = &explanation.attachments;
    if attachments.iter().any(|one| one.hidden.is_none()) {
        if explanation.listed {
            clauses.extend(connection_clauses(attachments, context));
            let ended = explanation.ended.map(|at| context.elapsed_text(at));
            clauses
                .extend(ended.map(|ago| format!("disconnected from the other members {ago} ago")));
        }
        return clauses;
    }
    if context.withheld.contains(&explanation.producer) {
        clauses.push(
            "has registered the topic, which waits for a repair of its channels there".into(),
        );
        return clauses;
    }
    let ago = |at| context.elapsed_text(at);
    if attachments.is_empty() {
        clauses.push("is connected to no member".into());
        match explanation.loss {
            Some(TopicLoss::Disconnected(at)) => {
                clauses.push(format!("disconnected {} ago", ago(at)));
            }
            Some(TopicLoss::Unregistered(_)) => {}
            // The history does not have the HTTP port, by which a connected nsqd can also be named.
            None => clauses
                .push("has no recent history at this port, which must be its TCP port".into()),
        }
    }
    let members_hidden_by = |hidden| {
        let hidden_attachments = attachments
            .iter()
            .filter(move |one| one.hidden == Some(hidden));
        join_member_names(hidden_attachments, context)
    };
    if let Some(members) = members_hidden_by(HiddenReason::LeftAdopter) {
        // The history shows the adopter's releases as if the nsqd had unregistered its topics.
        clauses.push(format!(
            "has left the member that had adopted it from {members}"
        ));
        return clauses;
    }
    clauses.extend(not_registered_clauses(attachments, context));
    if let Some(TopicLoss::Unregistered(at)) = explanation.loss {
        clauses.push(format!("unregistered the topic {} ago", ago(at)));
    }
    clauses.extend(members_hidden_by(HiddenReason::Inactive).map(|members| {
        format!("has sent no PING to {members} within --inactive-producer-timeout")
    }));
    clauses.extend(members_hidden_by(HiddenReason::MemberAway).map(|members| {
        format!("was connected to {members}, which the leader has recorded as away for longer than --inactive-producer-timeout")
    }));
    clauses.extend(
        members_hidden_by(HiddenReason::MemberRemoved)
            .map(|members| format!("was connected to {members}, which the cluster has removed")),
    );
    clauses
}

/// The members at which the producer has not registered the topic.
fn not_registered_clauses(
    attachments: &[ExplainedAttachment],
    context: &ExplainContext,
) -> impl Iterator<Item = String> + use<> {
    let (connected, absent): (Vec<_>, Vec<_>) = attachments
        .iter()
        .filter(|one| one.hidden == Some(HiddenReason::NotRegistered))
        .partition(|one| context.is_connected(one));
    let connected = join_member_names(connected.into_iter(), context).map(|members| {
        format!("is connected to {members}, but has not registered the topic there")
    });
    let absent = join_member_names(absent.into_iter(), context).map(|members| {
        format!("was connected to {members}, but had not registered the topic there")
    });
    connected.into_iter().chain(absent)
}

/// Where the producer is connected, followed by where it was connected as far as the cluster knows.
fn connection_clauses(
    attachments: &[ExplainedAttachment],
    context: &ExplainContext,
) -> Vec<String> {
    let listing = || attachments.iter().filter(|one| one.hidden.is_none());
    let here = listing().filter(|one| context.is_connected(one));
    let here = join_member_names(here, context).map(|members| format!("is connected to {members}"));
    let absent = listing().filter_map(|one| {
        let name = context.member_name(one.member);
        if let Some(since) = one.vacant_since {
            let ago = context.elapsed_text(since);
            return Some(format!(
                "disconnected from {name} {ago} ago, soon after {name} had restarted, and may return"
            ));
        }
        match (context.away_since(one), one.inherited) {
            (Some(since), _) => {
                let away = context.elapsed_text(since);
                Some(format!(
                    "was connected to {name}, which has been away for {away}"
                ))
            }
            (None, true) => Some(format!("was connected to {name} before {name} restarted")),
            (None, false) => None,
        }
    });
    here.into_iter().chain(absent).collect()
}

/// `a, b and c`; `None` if there are none.
fn join_member_names<'a>(
    attachments: impl Iterator<Item = &'a ExplainedAttachment>,
    context: &ExplainContext,
) -> Option<String> {
    let mut names: Vec<String> = attachments
        .map(|one| context.member_name(one.member))
        .collect();
    let last = names.pop()?;
    Some(if names.is_empty() {
        last
    } else {
        format!("{} and {last}", names.join(", "))
    })
}

/// In whole seconds.
fn format_seconds(millis: u64) -> String {
    format_duration(Duration::from_secs(millis / 1_000))
}

#[cfg(test)]
mod tests {
    use super::HiddenReason::{Inactive, MemberAway, MemberRemoved, NotRegistered};
    use super::*;

    fn attachment(member: MemberId, hidden: Option<HiddenReason>) -> ExplainedAttachment {
        ExplainedAttachment {
            member,
            since: 0,
            remote_address: String::new(),
            inherited: false,
            vacant_since: None,
            away_since: None,
            hidden,
        }
    }

    fn away(member: MemberId, hidden: Option<HiddenReason>) -> ExplainedAttachment {
        ExplainedAttachment {
            away_since: Some(80_000),
            ..attachment(member, hidden)
        }
    }

    fn connected(members: &[MemberId]) -> ProducerExplanation {
        explanation(members.iter().map(|member| attachment(*member, None)))
    }

    fn explanation(
        attachments: impl IntoIterator<Item = ExplainedAttachment>,
    ) -> ProducerExplanation {
        let producer = ProducerId {
            broadcast_address: "h1".into(),
            tcp_port: 4150,
        };
        let attachments = Vec::from_iter(attachments);
        ProducerExplanation {
            listed: attachments.iter().any(|one| one.hidden.is_none()),
            attachments,
            ..ProducerExplanation::unknown(&producer)
        }
    }

    #[track_caller]
    fn check(explanation: &ProducerExplanation, expected: &str) {
        let names = [(1, "a"), (2, "b"), (3, "c"), (4, "d")];
        let context = ExplainContext {
            local_member: 1,
            names: names.map(|(id, name)| (id, name.to_string())).into(),
            unreachable: [(4, 92_000)].into(),
            now: 100_000,
            is_read_only: false,
            withheld: BTreeSet::new(),
        };
        let sentence = producer_summary("orders", explanation, &context);
        assert_eq!(sentence, format!("h1:4150 {expected}"));
    }

    #[test]
    fn explains_why_a_producer_is_listed() {
        let at_a = "is listed for orders: it is connected to a";
        check(&connected(&[1]), at_a);
        check(&connected(&[1, 2, 3]), &format!("{at_a}, b and c"));
        // It makes no difference that the topic is not registered at b.
        let others = [attachment(1, None), attachment(2, Some(NotRegistered))];
        check(&explanation(others), at_a);
        let mut left = connected(&[1, 3]);
        left.attachments[1].vacant_since = Some(93_000);
        let why = "it disconnected from c 7s ago, soon after c had restarted, and may return";
        check(&left, &format!("{at_a}; {why}"));
        let mut absent = explanation([attachment(1, None), away(2, None)]);
        absent.attachments[0].inherited = true;
        absent.ended = Some(88_000);
        check(
            &absent,
            "is listed for orders: it was connected to a before a restarted; it was connected to \
             b, which has been away for 20s; it disconnected from the other members 12s ago",
        );
    }

    #[test]
    fn no_connection_to_an_unreachable_member_is_claimed() {
        check(
            &connected(&[1, 4]),
            "is listed for orders: it is connected to a; it was connected to d, which has been away for 8s",
        );
        let hidden = Some(NotRegistered);
        check(
            &explanation([
                attachment(1, hidden),
                away(2, hidden),
                attachment(4, hidden),
            ]),
            "is not listed for orders: it is connected to a, but has not registered the topic there; it was \
             connected to b and d, but had not registered the topic there",
        );
    }

    #[test]
    fn explains_why_a_producer_is_hidden() {
        let mut tombstoned = connected(&[1]);
        tombstoned.listed = false;
        tombstoned.tombstone_remaining_ms = Some(40_500);
        let begin = "is not listed for orders: it";
        check(
            &tombstoned,
            &format!("{begin} is tombstoned for another 40s"),
        );
        check(
            &connected(&[]),
            "is not listed for orders: it is connected to no member; it has no recent history at this port, which \
             must be its TCP port",
        );
        for (hidden, why) in [
            (
                NotRegistered,
                "is connected to a and b, but has not registered the topic there",
            ),
            (
                Inactive,
                "has sent no PING to a and b within --inactive-producer-timeout",
            ),
            (
                MemberAway,
                "was connected to a and b, which the leader has recorded as away for longer than --inactive-producer-timeout",
            ),
            (
                MemberRemoved,
                "was connected to a and b, which the cluster has removed",
            ),
        ] {
            let attachments = [1, 2].map(|member| attachment(member, Some(hidden)));
            check(&explanation(attachments), &format!("{begin} {why}"));
        }
        tombstoned.tombstone_remaining_ms = Some(1_000);
        tombstoned.attachments = vec![
            attachment(1, Some(Inactive)),
            attachment(2, Some(NotRegistered)),
        ];
        check(
            &tombstoned,
            "is not listed for orders: it is tombstoned for another 1s; it is connected to b, but has \
             not registered the topic there; it has sent no PING to a within --inactive-producer-timeout",
        );
    }

    #[test]
    fn explains_when_a_producer_left() {
        let mut gone = connected(&[]);
        let mut elsewhere = explanation([attachment(1, Some(NotRegistered))]);
        let nowhere = "is not listed for orders: it is connected to no member";
        let at_a = "is not listed for orders: it is connected to a, but has not registered the topic there";
        gone.loss = Some(TopicLoss::Disconnected(93_000));
        elsewhere.loss = gone.loss;
        check(&gone, &format!("{nowhere}; it disconnected 7s ago"));
        check(&elsewhere, at_a);
        gone.loss = Some(TopicLoss::Unregistered(93_000));
        elsewhere.loss = gone.loss;
        let why = "it unregistered the topic 7s ago";
        check(&gone, &format!("{nowhere}; {why}"));
        check(&elsewhere, &format!("{at_a}; {why}"));
    }

    #[test]
    fn summarizes_topics() {
        for (listed, registered, expected) in [
            (0, 0, "has no nsqd"),
            (1, 1, "has 1 nsqd, which is listed"),
            (0, 1, "has 1 nsqd, which is hidden"),
            (2, 3, "has 3 nsqds, and lists 2 of them"),
        ] {
            let sentence = topic_summary(
                "orders",
                listed,
                registered,
                RetentionStatus::InUse,
                &BTreeSet::new(),
            );
            assert_eq!(sentence, format!("orders {expected}"));
        }
        let idle = |left| RetentionStatus::Idle {
            idle_ms: 0,
            remaining_ms: left,
        };
        for (retention, expected) in [
            (
                RetentionStatus::Pinned,
                "; it is kept, because it is pinned or declared",
            ),
            (
                idle(Some(3_600_000)),
                "; it is removed in 1h0m0s unless an nsqd registers it",
            ),
            (idle(None), ""),
        ] {
            let sentence = topic_summary("orders", 0, 0, retention, &BTreeSet::new());
            let begin = "orders has no nsqd";
            assert_eq!(sentence, format!("{begin}{expected}"));
        }
    }
}
