//! Runs `raftlookupd topic VERB` and `channel VERB`, and reports whether they changed anything.
//!
//! As in nsqlookupd, a request succeeds even if it has no effect, and its response is empty. So the command reads the
//! state of the name first.

use raftlookupd_raft::storage::registry::values::is_ephemeral;
use serde_json::json;

use crate::api::{Lookup, PinnedNames};
use crate::cli::apply::warn_of_missing;
use crate::cli::client::ClusterClient;
use crate::cli::output::{OutputFormat, print_note, print_result};
use crate::error::{CliError, FailureKind};

/// The end of the help of both commands.
pub(super) const JSON_HELP: &str = "\
JSON fields: topic, channel, and changed. The field changed is null if the command could not read the
earlier state, for example because its token lacks the read scope.";

/// What to do with a topic or channel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verb {
    Create,
    Delete,
    Pin,
    Unpin,
}

impl Verb {
    /// The last segment of the request's path.
    fn path_segment(self) -> &'static str {
        match self {
            Verb::Create => "create",
            Verb::Delete => "delete",
            Verb::Pin => "pin",
            Verb::Unpin => "unpin",
        }
    }

    /// Describes the outcome. `changed` is `None` if the earlier state is unknown.
    fn describe(self, name: &str, changed: Option<bool>) -> String {
        match (self, changed) {
            (Verb::Create, Some(true)) => format!("created {name}"),
            (Verb::Delete, Some(true)) => format!("deleted {name}"),
            (Verb::Pin, Some(true)) => format!("pinned {name}"),
            (Verb::Unpin, Some(true)) => format!("unpinned {name}"),
            // The request still restarts the retention period of an idle name.
            (Verb::Create, Some(false)) => format!("{name} already exists"),
            (Verb::Delete, Some(false)) => format!("{name} does not exist, so nothing has changed"),
            (Verb::Pin, Some(false)) => format!("{name} is already pinned, so nothing has changed"),
            (Verb::Unpin, Some(false)) => format!("{name} was not pinned, so nothing has changed"),
            (Verb::Create, None) => format!("{name} exists now, and may have existed before"),
            (Verb::Delete, None) => {
                format!("{name} does not exist now, and may not have existed before")
            }
            (Verb::Pin, None) => format!("{name} is pinned now, and may have been pinned before"),
            (Verb::Unpin, None) => {
                format!("{name} is not pinned now, and may not have been pinned before")
            }
        }
    }
}

/// Changes a topic, or one of its channels.
pub(super) async fn run(
    client: &ClusterClient,
    output: OutputFormat,
    verb: Verb,
    topic: &str,
    channel: Option<&str>,
) -> Result<(), CliError> {
    if verb == Verb::Pin && (is_ephemeral(topic) || channel.is_some_and(is_ephemeral)) {
        let reason =
            "an #ephemeral name cannot be pinned, because it is removed with its last nsqd";
        return Err(CliError::new(FailureKind::Refused, reason));
    }
    let pins: Option<PinnedNames> = match verb {
        Verb::Pin | Verb::Unpin => client.get_current_state("/pinned", &[]).await.ok(),
        Verb::Create | Verb::Delete => None,
    };
    let was_pinned = pins.as_ref().map(|pins| pins.has_pin(topic, channel));
    let changed = match verb {
        Verb::Create => exists(client, topic, channel).await.map(|exists| !exists),
        Verb::Delete => exists(client, topic, channel).await,
        Verb::Pin => was_pinned.map(|was_pinned| !was_pinned),
        Verb::Unpin => was_pinned,
    };
    send(client, verb, topic, channel).await?;

    let name = match channel {
        None => format!("topic {topic}"),
        Some(channel) => format!("channel {channel} of {topic}"),
    };
    let outcome = verb.describe(&name, changed);
    let text = if changed == Some(false) {
        print_note(&outcome);
        String::new()
    } else {
        outcome + "\n"
    };
    if let Some(pins) = pins.filter(|_| verb == Verb::Unpin) {
        for line in pins.reasons_still_kept(topic, channel) {
            print_note(&line);
        }
    }
    let result = json!({ "topic": topic, "channel": channel, "changed": changed });
    print_result(output, &result, &text)?;
    if verb == Verb::Delete {
        warn_if_declared(client, topic, channel).await;
    }
    Ok(())
}

/// Warns if a deletion has removed declared names. A failed read is ignored, because the deletion has succeeded, and
/// its token may lack the read scope.
async fn warn_if_declared(client: &ClusterClient, topic: &str, channel: Option<&str>) {
    if let Ok(PinnedNames { mut pinned }) = client.get_current_state("/pinned", &[]).await {
        pinned.retain(|pin| {
            pin.topic == topic && (channel.is_none() || pin.channel.as_deref() == channel)
        });
        warn_of_missing(&pinned);
    }
}

/// Whether the registry has the name; `None` if it cannot be read.
async fn exists(client: &ClusterClient, topic: &str, channel: Option<&str>) -> Option<bool> {
    let params = [("topic", topic)];
    match client.get_current_state::<Lookup>("/lookup", &params).await {
        Ok(found) => Some(channel.is_none_or(|name| found.channels.iter().any(|one| one == name))),
        Err(error) if error.kind == FailureKind::NotFound => Some(false),
        Err(_) => None,
    }
}

async fn send(
    client: &ClusterClient,
    verb: Verb,
    topic: &str,
    channel: Option<&str>,
) -> Result<(), CliError> {
    let noun = channel.map_or("topic", |_| "channel");
    let path = format!("/{noun}/{}", verb.path_segment());
    let mut params = vec![("topic", topic)];
    params.extend(channel.map(|channel| ("channel", channel)));
    match verb {
        Verb::Create | Verb::Pin => client.post_idempotent(&path, &params).await?,
        // A second delete could remove what an nsqd has registered since, and a second unpin would find nothing to do.
        Verb::Delete | Verb::Unpin => client.post(&path, &params).await?,
    };
    Ok(())
}
