//! Converts the entries of the registry's history into JSON types with human-readable summaries. PURE.

use raftlookupd_raft::storage::history::{Action, ActionKind, Cause, HistoryEntry};
use raftlookupd_raft::storage::registry::values::{MemberId, ProducerId, Requester};

use crate::api::HistoryEvent;
use crate::net::address::join_host_port;
use crate::text::escape::escape;

impl HistoryEvent {
    /// `name` returns the name of a member.
    pub(super) fn new(
        id: u64,
        entry: HistoryEntry,
        name: impl Fn(MemberId) -> String,
    ) -> HistoryEvent {
        let member = entry.member.map(name);
        let (by, address) = match &entry.cause {
            Cause::Client(client) => ("http", client.as_ref().map(|client| &client.address)),
            Cause::Nsqd(address) => ("nsqd", address.as_ref()),
            Cause::Member => ("member", None),
            Cause::Leader => ("leader", None),
        };
        let token = match &entry.cause {
            Cause::Client(Some(client)) => client.token.clone(),
            _ => None,
        };
        HistoryEvent {
            id,
            at_ms: entry.at,
            event: action_name(entry.action).into(),
            summary: event_summary(&entry, member.as_deref().unwrap_or("a member")),
            producer: entry.producer.as_ref().map(address_of),
            topic: entry.topic,
            channel: entry.channel,
            member,
            by: by.into(),
            address: address.cloned(),
            token,
            change: entry.change,
        }
    }
}

fn action_name(action: Action) -> &'static str {
    match action {
        Action::Created => "created",
        Action::Deleted => "deleted",
        Action::Tombstoned => "tombstoned",
        Action::Unregistered => "unregistered",
        Action::Connected => "connected",
        Action::Disconnected => "disconnected",
        Action::Inactive => "inactive",
        Action::Active => "active",
        Action::Joined => "joined",
        Action::Restarted => "restarted",
        Action::Away => "away",
        Action::Returned => "returned",
        Action::Removed => "removed",
        Action::Expired => "expired",
        Action::Pinned => "pinned",
        Action::Unpinned => "unpinned",
        Action::Administered => "administered",
        Action::Omitted(_) => "omitted",
    }
}

/// `channel billing of orders was deleted by the HTTP client 10.0.0.7:51544`.
pub(super) fn event_summary(entry: &HistoryEntry, member: &str) -> String {
    let action = action_name(entry.action);
    let nsqd = match &entry.producer {
        Some(producer) => format!("nsqd {}", address_of(producer)),
        None => "an nsqd".into(),
    };
    match entry.action {
        Action::Expired => {
            let name = describe_name(entry);
            format!("{name} was removed: it had no nsqd for --registration-retention")
        }
        Action::Created
        | Action::Deleted
        | Action::Unregistered
        | Action::Pinned
        | Action::Unpinned => {
            let by = describe_cause(&entry.cause, entry.producer.as_ref());
            format!("{} was {action} by {by}", describe_name(entry))
        }
        Action::Tombstoned => {
            let topic = entry.topic.as_deref().unwrap_or_default();
            let by = describe_cause(&entry.cause, None);
            format!("{nsqd} was tombstoned for {topic} by {by}")
        }
        Action::Connected => format!("{nsqd} connected to {member}"),
        Action::Disconnected if entry.cause == Cause::Leader => {
            format!("{nsqd} did not reconnect, and was unlisted")
        }
        Action::Disconnected => format!("{nsqd} disconnected from {member}"),
        Action::Inactive => format!("{nsqd} stopped sending PINGs to {member}"),
        Action::Active => format!("{nsqd} sends PINGs to {member} again"),
        Action::Joined => format!("{member} joined the cluster"),
        Action::Restarted => format!("{member} restarted"),
        Action::Away => format!("{member} stopped responding"),
        Action::Returned => format!("{member} responds again"),
        Action::Removed => format!("{member} was removed from the cluster"),
        Action::Administered => {
            let change = entry.change.as_deref().unwrap_or_default();
            let by = describe_cause(&entry.cause, None);
            format!("{change} was requested at {member} by {by}")
        }
        Action::Omitted(ActionKind::Admin) => "operators made more changes".into(),
        Action::Omitted(ActionKind::Nsqd) => "more nsqds connected or disconnected".into(),
        Action::Omitted(_) => "more topics or channels were created or unregistered".into(),
    }
}

fn describe_name(entry: &HistoryEntry) -> String {
    let topic = entry.topic.as_deref().unwrap_or_default();
    match &entry.channel {
        Some(channel) => format!("channel {channel} of {topic}"),
        None => format!("topic {topic}"),
    }
}

/// `the HTTP client 10.0.0.7:51544 with the token deploy`.
pub(super) fn describe_cause(cause: &Cause, producer: Option<&ProducerId>) -> String {
    match (cause, producer) {
        (Cause::Client(Some(Requester { address, token })), _) => match token {
            Some(token) => format!("the HTTP client {address} with the token {token}"),
            None => format!("the HTTP client {address}"),
        },
        (Cause::Client(None), _) => "an HTTP client".into(),
        (Cause::Nsqd(_), Some(producer)) => format!("nsqd {}", address_of(producer)),
        (Cause::Nsqd(_), None) => "an nsqd".into(),
        (Cause::Member, _) => "a member".into(),
        (Cause::Leader, _) => "the leader".into(),
    }
}

/// The address is escaped, since it may be printed on a terminal, and an nsqd can announce any text.
pub(super) fn address_of(producer: &ProducerId) -> String {
    join_host_port(&escape(&producer.broadcast_address), producer.tcp_port)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_escaped() {
        let producer = ProducerId {
            broadcast_address: "h1\u{1b}[2J\n".into(),
            tcp_port: 4150,
        };
        assert_eq!(address_of(&producer), r"h1\u{1b}[2J\n:4150");
    }
}
