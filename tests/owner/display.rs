//! Formats events for scripts and traces.

use raftlookupd_storage::event::{Event, MemberBatch, Proposal};

pub fn format_name(topic: &str, channel: Option<&str>) -> String {
    match channel {
        Some(channel) => format!("{topic}/{channel}"),
        None => topic.to_string(),
    }
}

pub fn format_event(event: &Event) -> String {
    match event {
        Event::Attach { producer, .. } => format!("attach {}", producer.broadcast_address),
        Event::Claim {
            producer,
            topic,
            channel,
        } => {
            let name = format_name(topic, channel.as_deref());
            format!("claim {} {name}", producer.broadcast_address)
        }
        Event::Release {
            producer,
            topic,
            channel,
        } => {
            let name = format_name(topic, channel.as_deref());
            format!("release {} {name}", producer.broadcast_address)
        }
        Event::Detach { producer, .. } => format!("detach {}", producer.broadcast_address),
        Event::Vacate { producer, .. } => format!("vacate {}", producer.broadcast_address),
        Event::SetActive { producer, active } => {
            let verb = if *active { "show" } else { "hide" };
            format!("{verb} {}", producer.broadcast_address)
        }
        Event::CreateTopic { topic } => format!("create {topic}"),
        Event::DeleteTopic { topic } => format!("delete {topic}"),
        Event::CreateChannel { topic, channel } => format!("create {topic}/{channel}"),
        Event::DeleteChannel { topic, channel } => format!("delete {topic}/{channel}"),
        Event::Tombstone { topic, node, .. } => format!("tombstone {topic} {node}"),
        Event::Away { member, .. } => format!("away {member}"),
        Event::Expire { producer, .. } => format!("expire {}", producer.broadcast_address),
        Event::ExpireName {
            producer,
            topic,
            channel,
            ..
        } => {
            let name = format_name(topic, channel.as_deref());
            format!("expire {} {name}", producer.broadcast_address)
        }
        Event::RemoveMember { member } => format!("remove member {member}"),
        Event::RequestedBy { client } => format!("by {}", client.address),
        Event::Sweep => "sweep".to_string(),
        other => format!("{other:?}"),
    }
}

/// Formats events in order, separated by commas.
pub fn format_events(events: &[Event]) -> String {
    let events: Vec<String> = events.iter().map(format_event).collect();
    events.join(", ")
}

pub fn format_batch(batch: &MemberBatch) -> String {
    let (incarnation, sequence) = (batch.incarnation, batch.sequence);
    let events = format_events(&batch.events);
    format!("m{} {incarnation}.{sequence}: {events}", batch.member)
}

/// Formats a log entry, such as `m1 2.7: claim h1 orders; expire h2`.
pub fn format_proposal(proposal: &Proposal) -> String {
    let mut parts: Vec<String> = proposal.batches.iter().map(format_batch).collect();
    if !proposal.leader_events.is_empty() {
        parts.push(format_events(&proposal.leader_events));
    }
    parts.join("; ")
}
