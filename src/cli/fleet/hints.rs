//! Says what a change of the registry alone has left undone on the nsqds. Only the registry is asked.
//!
//! A failed read never fails the command, because a token may allow the change but no reads.

use std::time::{Duration, Instant};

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

/// How long `apply` waits for the members to close another gap. They begin after about three seconds.
const REPAIR_PROGRESS_TIMEOUT: Duration = Duration::from_secs(8);

const REPAIR_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Warns of the nsqds that lack one of these declared channels, unless the members repair them.
pub(in crate::cli) async fn warn_of_gaps(
    cluster: &ClusterClient,
    declared: &Names,
    is_dry_run: bool,
) {
    let read = async || {
        let mut gaps = cluster.gaps(None).await?;
        gaps.retain(|gap| contains(declared, &gap.topic, Some(&gap.channel)));
        Ok(gaps)
    };
    let gaps = read().await;
    let has_repairs = async || {
        cluster
            .status()
            .await
            .is_ok_and(|status| status.repairs.is_some())
    };
    if count_nsqds(&gaps) == 0 || !has_repairs().await {
        print_gaps(gaps);
    } else if !is_dry_run {
        print_note("waiting for the members to create the channels on the nsqds");
        print_gaps(wait_for_repairs(gaps, read).await);
    }
}

/// Returns the gaps that the members do not close.
async fn wait_for_repairs(mut gaps: GapsResult, read: impl AsyncFn() -> GapsResult) -> GapsResult {
    let mut fewest = count_nsqds(&gaps);
    let mut progress_at = Instant::now();
    while fewest > 0 && progress_at.elapsed() < REPAIR_PROGRESS_TIMEOUT {
        tokio::time::sleep(REPAIR_POLL_INTERVAL).await;
        gaps = read().await;
        if count_nsqds(&gaps) < fewest {
            fewest = count_nsqds(&gaps);
            progress_at = Instant::now();
        }
    }
    gaps
}

type GapsResult = Result<Vec<ChannelGap>, CliError>;

/// Counts an nsqd once for each channel that it is known to lack.
fn count_nsqds(gaps: &GapsResult) -> usize {
    gaps.iter().flatten().map(|gap| gap.nsqds).sum()
}

/// Warns of the nsqds that lack a channel, declared or not.
pub(in crate::cli) async fn warn_of_gap(cluster: &ClusterClient, topic: &str, channel: &str) {
    print_gaps(cluster.gaps(Some((topic, channel))).await);
}

pub(in crate::cli) fn describe_gaps(gaps: &[ChannelGap]) -> String {
    let describe = |gap: &ChannelGap| {
        format!(
            "{}/{} on {}",
            gap.topic,
            gap.channel,
            pluralize(gap.nsqds, "nsqd")
        )
    };
    let names = join_some(gaps.iter().map(describe), gaps.len());
    format!("some nsqds have not registered these channels, which can miss their messages: {names}")
}

fn print_gaps(gaps: GapsResult) {
    match gaps {
        Ok(gaps) if gaps.is_empty() => {}
        Ok(gaps) => print_note(&format!(
            "warning: {}\n  {CREATE_ADVICE}",
            describe_gaps(&gaps)
        )),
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
