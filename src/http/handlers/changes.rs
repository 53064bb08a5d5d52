//! Creates, deletes and pins topics and channels, and tombstones producers.
//!
//! For each route, a function turns the query into an event, which [`submit_event`] submits.

use std::time::{Duration, Instant};

use raftlookupd_raft::storage::event::{Event, Refusal};
use raftlookupd_raft::storage::registry::values::is_ephemeral;
use raftlookupd_raft::{Error, NodeHandle};

use crate::http::AppState;
use crate::http::audit::Requester;
use crate::http::error::HttpError;
use crate::http::query::QueryParams;
use crate::http::response::ApiResponse;
use crate::nsqd::owner::{PendingScope, ReceiptScope};
use crate::nsqd::protocol::identify::MAX_TOTAL_STRING_BYTES;
use crate::nsqd::protocol::is_valid_name;
use crate::nsqd::shared_scans::RegistryFreshness;

/// A broadcast address, a colon, and an HTTP port of up to 20 characters.
const MAX_NODE_LEN: usize = MAX_TOTAL_STRING_BYTES + 21;

/// The event that a request asks for; `None` if it would have no effect.
pub(in crate::http) type RequestedEvent = Result<Option<Event>, HttpError>;

/// POST /topic/create.
pub(in crate::http) fn create_topic(query: &QueryParams) -> RequestedEvent {
    let topic = query.require_name("topic")?;
    Ok(Some(Event::CreateTopic { topic }))
}

/// POST /topic/delete. As in nsqlookupd, it succeeds for any name, even unknown ones.
pub(in crate::http) fn delete_topic(query: &QueryParams) -> RequestedEvent {
    let topic = query.require("topic")?;
    // No topic can have an invalid name, and one of arbitrary length must not enter the log.
    Ok(is_valid_name(topic.as_bytes()).then_some(Event::DeleteTopic { topic }))
}

/// POST /channel/create.
pub(in crate::http) fn create_channel(query: &QueryParams) -> RequestedEvent {
    let (topic, channel) = topic_and_channel(query)?;
    Ok(Some(Event::CreateChannel { topic, channel }))
}

/// POST /channel/delete.
pub(in crate::http) fn delete_channel(query: &QueryParams) -> RequestedEvent {
    let (topic, channel) = topic_and_channel(query)?;
    Ok(Some(Event::DeleteChannel { topic, channel }))
}

/// POST /topic/tombstone. Succeeds even if nothing matches.
pub(in crate::http) fn tombstone(query: &QueryParams) -> RequestedEvent {
    let topic = query.require("topic")?;
    let node = query.require("node")?;
    // As in `delete_topic`.
    let can_match = is_valid_name(topic.as_bytes()) && node.len() <= MAX_NODE_LEN;
    Ok(can_match.then_some(Event::Tombstone { topic, node, at: 0 }))
}

/// POST /topic/pin, and /topic/unpin.
pub(in crate::http) fn set_topic_pinned<const PINNED: bool>(query: &QueryParams) -> RequestedEvent {
    pin(query.require_name("topic")?, None, PINNED)
}

/// POST /channel/pin, and /channel/unpin.
pub(in crate::http) fn set_channel_pinned<const PINNED: bool>(
    query: &QueryParams,
) -> RequestedEvent {
    let (topic, channel) = topic_and_channel(query)?;
    pin(topic, Some(channel), PINNED)
}

fn pin(topic: String, channel: Option<String>, pinned: bool) -> RequestedEvent {
    if pinned {
        reject_ephemeral(&topic, channel.as_deref())?;
    }
    Ok(Some(Event::Pin {
        topic,
        channel,
        pinned,
    }))
}

/// POST /declare, and /withdraw.
pub(in crate::http) fn set_declared<const DECLARED: bool>(query: &QueryParams) -> RequestedEvent {
    let set = query.require_name("set")?;
    let topic = query.require_name("topic")?;
    let channel = query.optional_name("channel")?;
    if DECLARED {
        reject_ephemeral(&topic, channel.as_deref())?;
    }
    Ok(Some(Event::Declare {
        set,
        topic,
        channel,
        declared: DECLARED,
    }))
}

/// An ephemeral name disappears with its last nsqd, so neither a pin nor a declaration could keep it.
fn reject_ephemeral(topic: &str, channel: Option<&str>) -> Result<(), HttpError> {
    if is_ephemeral(topic) {
        Err(HttpError::InvalidArg("topic"))
    } else if channel.is_some_and(is_ephemeral) {
        Err(HttpError::InvalidArg("channel"))
    } else {
        Ok(())
    }
}

fn topic_and_channel(query: &QueryParams) -> Result<(String, String), HttpError> {
    let topic = query.require_name("topic")?;
    let channel = query.require_name("channel")?;
    Ok((topic, channel))
}

/// Commits the event that a request asks for, and logs the result.
pub(in crate::http) async fn submit_event(
    state: &AppState,
    requester: &Requester,
    requested: RequestedEvent,
) -> Result<ApiResponse, HttpError> {
    let Some(mut event) = requested? else {
        return Ok(ApiResponse::empty());
    };
    let change = to_cli_command(&event);
    let changed: Result<(), HttpError> = async {
        let node = state.node().await?;
        let deadline = Instant::now() + state.write_timeout;
        // As at one nsqlookupd, a change follows the commands that already have their response.
        let scope = ReceiptScope::topic_or_all(topic_of(&event));
        if matches!(event, Event::Tombstone { .. }) {
            // A tombstone hides only an nsqd that is listed.
            state.owner.wait_for_earlier_commands(scope, deadline).await;
        } else {
            // If a deletion waited for a withheld REGISTER, the repair would create the channel that is being deleted.
            state.owner.wait_for_earlier_receipts(scope, deadline).await;
        }
        let timeout = deadline.saturating_duration_since(Instant::now());
        prepare(&node, &mut event, timeout).await?;
        let deletes_pending = deletes_pending_channel(state, &node, &event).await;
        let written = node.write(event, Some(requester.to_stored()), timeout);
        match written.await {
            Err(Error::EventRejected(Refusal::ChannelNotFound)) if deletes_pending => Ok(()),
            written => Ok(written?),
        }
    }
    .await;
    requester.log(change, &changed);
    changed.map(|()| ApiResponse::empty())
}

/// The topic that a requested event changes.
fn topic_of(event: &Event) -> Option<&str> {
    match event {
        Event::CreateTopic { topic }
        | Event::DeleteTopic { topic }
        | Event::CreateChannel { topic, .. }
        | Event::DeleteChannel { topic, .. }
        | Event::Tombstone { topic, .. }
        | Event::Pin { topic, .. }
        | Event::Declare { topic, .. } => Some(topic),
        _ => None,
    }
}

/// Whether the event deletes a channel that this member lists although the registry does not have it.
async fn deletes_pending_channel(state: &AppState, node: &NodeHandle, event: &Event) -> bool {
    let Event::DeleteChannel { topic, channel } = event else {
        return false;
    };
    // Without a quorum, the deletion fails anyway.
    let freshness = RegistryFreshness::Current;
    if !state.owner.may_have_pending(freshness) {
        return false;
    }
    let scope = PendingScope::Channels(topic.as_str().into());
    let context = state.query_context(node.now());
    let pending = state.owner.find_pending(&scope, freshness, context);
    pending.await.channels.contains(channel.as_str())
}

/// Completes and checks a change that depends on the registry.
async fn prepare(node: &NodeHandle, event: &mut Event, timeout: Duration) -> Result<(), HttpError> {
    match event {
        Event::Tombstone { at, .. } => {
            // The barrier also updates the cluster's clock.
            node.barrier(timeout).await?;
            *at = node.now();
        }
        // Only listed names can be pinned, so that a misspelt one is an error. Pins outlive their names.
        Event::Pin {
            topic,
            channel,
            pinned: true,
        } => {
            node.barrier(timeout).await?;
            let is_listed = node.read(|db| {
                let mut channels = db.channels(topic)?;
                let channel = channel.as_ref();
                Some(channel.is_none_or(|channel| channels.any(|name| name == channel)))
            });
            if !is_listed.ok_or(HttpError::TopicNotFound)? {
                return Err(HttpError::ChannelNotFound);
            }
        }
        _ => {}
    }
    Ok(())
}

/// The CLI command that makes the same change, for the log.
fn to_cli_command(event: &Event) -> String {
    match event {
        Event::CreateTopic { topic } => format!("topic create {topic}"),
        Event::DeleteTopic { topic } => format!("topic delete {topic}"),
        Event::CreateChannel { topic, channel } => format!("channel create {topic} {channel}"),
        Event::DeleteChannel { topic, channel } => format!("channel delete {topic} {channel}"),
        Event::Tombstone { topic, node, .. } => {
            format!("tombstone {topic} {}", node.escape_debug())
        }
        Event::Pin {
            topic,
            channel,
            pinned,
        } => {
            let verb = if *pinned { "pin" } else { "unpin" };
            match channel {
                None => format!("topic {verb} {topic}"),
                Some(channel) => format!("channel {verb} {topic} {channel}"),
            }
        }
        Event::Declare {
            set,
            topic,
            channel,
            declared,
        } => {
            let verb = if *declared { "declare" } else { "withdraw" };
            let channel = channel
                .as_ref()
                .map_or(String::new(), |channel| format!(" {channel}"));
            format!("{verb} {topic}{channel} set={set}")
        }
        // HTTP requests cause no other events.
        _ => String::new(),
    }
}
