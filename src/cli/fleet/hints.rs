//! Says what a change of the registry alone has left undone on the nsqds. Only the registry is asked.
//!
//! A failed read never fails the command, because a token may allow the change but no reads.

use super::comparison::{Names, contains, format_name};
use crate::api::ChannelGap;
use crate::cli::client::ClusterClient;
use crate::cli::output::{join_some, pluralize, print_note};
use crate::error::{CliError, FailureKind};

/// How to make an nsqd register a name that was deleted only from the registry.
pub(in crate::cli) const RECONNECT_ADVICE: &str = "An nsqd registers all its names when it reconnects: restart the nsqd, or restart one \
    of its members and wait 30 seconds.";

pub(in crate::cli) const CREATE_ADVICE: &str =
    "To create the channels there, run the command again with --on-nsqds.";

/// Warns of the nsqds that lack one of these declared channels.
pub(in crate::cli) async fn warn_of_gaps(cluster: &ClusterClient, declared: &Names) {
    let is_declared = |gap: &ChannelGap| contains(declared, &gap.topic, Some(&gap.channel));
    print_gaps(
        cluster
            .gaps(None)
            .await
            .map(|gaps| gaps.into_iter().filter(is_declared).collect()),
    );
}

/// Warns of the nsqds that lack a channel, declared or not.
pub(in crate::cli) async fn warn_of_gap(cluster: &ClusterClient, topic: &str, channel: &str) {
    print_gaps(cluster.gaps(Some((topic, channel))).await);
}

fn print_gaps(gaps: Result<Vec<ChannelGap>, CliError>) {
    let describe = |gap: &ChannelGap| {
        format!(
            "{}/{} on {}",
            gap.topic,
            gap.channel,
            pluralize(gap.nsqds, "nsqd")
        )
    };
    match gaps {
        Ok(gaps) if gaps.is_empty() => {}
        Ok(gaps) => {
            let names = join_some(gaps.iter().map(describe), gaps.len());
            print_note(&format!(
                "warning: some nsqds have not registered these channels, which can miss their messages: {names}\n  {CREATE_ADVICE}"
            ));
        }
        Err(_) => print_note(
            "note: an nsqd that already has the topic gets a new channel only with --on-nsqds",
        ),
    }
}

/// The warning for a deletion from the registry. Call it beforehand, because the deletion removes the evidence.
pub(in crate::cli) async fn deletion_warning(
    cluster: &ClusterClient,
    topic: &str,
    channel: Option<&str>,
) -> Option<String> {
    let nsqds = match count_holders(cluster, topic, channel).await {
        Ok(0) => return None,
        Ok(count) => pluralize(count, "nsqd"),
        Err(error) if error.kind == FailureKind::NotFound => return None,
        Err(_) => "any nsqd that has it".into(),
    };
    let effect = channel.map_or(
        "new consumers no longer find its messages",
        |_| "it keeps collecting messages",
    );
    Some(format!(
        "warning: {} remains on {nsqds}, where {effect}, and returns to the registry when an nsqd reconnects\n  \
         To delete it there, run the command again with --on-nsqds.",
        format_name(topic, channel)
    ))
}

async fn count_holders(
    cluster: &ClusterClient,
    topic: &str,
    channel: Option<&str>,
) -> Result<usize, CliError> {
    // Unlike a lookup, an explanation includes tombstoned nsqds.
    let with_topic = cluster.explain(topic, None).await?.body.producers.len();
    let gaps = match channel {
        Some(channel) => cluster.gaps(Some((topic, channel))).await?,
        None => Vec::new(),
    };
    Ok(with_topic.saturating_sub(gaps.iter().map(|gap| gap.nsqds).sum()))
}
