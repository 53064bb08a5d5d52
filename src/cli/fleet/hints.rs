//! Says what a change leaves behind on the nsqds. Without `--on-nsqds`, only the registry is asked.
//!
//! A failed read never fails the command, because a token may allow the change but no reads.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use futures_util::{StreamExt, stream};
use raftlookupd_raft::storage::registry::values::RegistrationKey;

use super::Fleet;
use super::comparison::{Names, contains, format_name, group_names};
use crate::api::{ChannelGap, PinnedName, RegisteredNsqd};
use crate::cli::client::ClusterClient;
use crate::cli::client::concurrent::MAX_IN_FLIGHT_REQUESTS;
use crate::cli::output::{join_some, pluralize, print_note};
use crate::error::{CliError, FailureKind};
use crate::text::escape::escape;

/// How to make an nsqd register a name that was deleted only from the registry.
pub(crate) const RECONNECT_ADVICE: &str = "An nsqd registers all its names when it reconnects: restart the nsqd, or restart one \
    of its members and wait 30 seconds.";

/// How to delete a name that may be in use. The command alone would be refused, and with `--force` it would skip its checks.
pub(crate) const RETIREMENT_GUIDE: &str = "\"Retire a channel or topic\" in docs/topics.md";

pub(crate) const CREATE_ADVICE: &str =
    "To create the channels there, run the command again with --on-nsqds.";

/// How long `apply` waits for the members to close another gap. They begin after about three seconds.
const REPAIR_PROGRESS_TIMEOUT: Duration = Duration::from_secs(8);

const REPAIR_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Warns of the nsqds that lack one of these declared channels, unless the members repair them.
pub(crate) async fn warn_of_gaps(cluster: &ClusterClient, declared: &Names, is_dry_run: bool) {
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
        let left = wait_for_repairs(gaps, read).await;
        if left.as_ref().is_ok_and(Vec::is_empty) {
            print_note("the members have created the channels");
        }
        print_gaps(left);
    }
}

/// Returns the gaps that the members do not close.
async fn wait_for_repairs(mut gaps: GapsResult, read: impl AsyncFn() -> GapsResult) -> GapsResult {
    let mut fewest = count_nsqds(&gaps);
    let mut progress_at = Instant::now();
    while fewest > 0 && progress_at.elapsed() < REPAIR_PROGRESS_TIMEOUT {
        tokio::time::sleep(REPAIR_POLL_INTERVAL).await;
        // An election says nothing about the gaps.
        gaps = read().await.or(gaps);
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
pub(crate) async fn warn_of_gap(cluster: &ClusterClient, topic: &str, channel: &str) {
    print_gaps(cluster.gaps(Some((topic, channel))).await);
}

pub(crate) fn describe_gaps(gaps: &[ChannelGap]) -> String {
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
            "warning: {}\n  {CREATE_ADVICE} An nsqd that has them already registers them when it reconnects.",
            describe_gaps(&gaps)
        )),
        Err(_) => print_note(
            "note: an nsqd that already has the topic gets a new channel only with --on-nsqds",
        ),
    }
}

/// Warns of the channels that a set has withdrawn, and that go on collecting messages on nsqds.
pub(crate) async fn warn_of_withdrawn(
    cluster: &ClusterClient,
    fleet: Option<&Fleet<'_>>,
    set: &str,
    withdrawn: &[RegistrationKey],
) {
    let mut channels: BTreeSet<(&str, &str)> = withdrawn
        .iter()
        .filter_map(|(topic, channel)| Some((topic.as_str(), channel.as_deref()?)))
        .collect();
    if channels.is_empty() {
        return;
    }
    // A channel that another set declares, or that is pinned, is still wanted.
    let Ok(pins) = cluster.pins().await else {
        return print_note(
            "note: a withdrawn channel remains on the nsqds that have it, and keeps collecting messages",
        );
    };
    for pin in pins.iter().filter(|pin| pin.set.as_deref() != Some(set)) {
        if let Some(channel) = &pin.channel {
            channels.remove(&(pin.topic.as_str(), channel.as_str()));
        }
    }
    let survey = match fleet {
        Some(fleet) => fleet.ask_all().await.ok(),
        None => None,
    };
    let holders = match survey {
        Some(survey) => Vec::from_iter(
            channels
                .iter()
                .map(|(topic, channel)| survey.count_holders(topic, channel)),
        ),
        None => count_holders_of_all(cluster, &channels).await,
    };
    for ((topic, channel), holders) in channels.into_iter().zip(holders) {
        if let Some(nsqds) = describe_holders(holders) {
            print_note(&format!(
                "warning: {topic}/{channel} remains on {nsqds}, where it keeps collecting messages\n  To delete it, see {RETIREMENT_GUIDE}."
            ));
        }
    }
}

/// Warns of the channels among these that an import does not create, and that nobody has declared, but that
/// `--on-nsqds` is about to create on further nsqds.
pub(crate) async fn warn_of_spreading(fleet: &Fleet<'_>, existing: &Names) -> Result<(), CliError> {
    if existing.values().all(BTreeSet::is_empty) {
        return Ok(());
    }
    let pins = fleet.cluster.pins().await?;
    let declared = group_names(
        pins.into_iter()
            .filter(|pin| pin.set.is_some())
            .map(|pin| (pin.topic, pin.channel)),
    );
    let survey = fleet.ask_all().await?;
    let mut lacking: BTreeMap<(&String, &String), usize> = BTreeMap::new();
    for topic in survey.reports.values().flat_map(|stats| &stats.topics) {
        for channel in existing.get(&topic.name).into_iter().flatten() {
            if !topic.has_channel(channel) && !contains(&declared, &topic.name, Some(channel)) {
                *lacking.entry((&topic.name, channel)).or_default() += 1;
            }
        }
    }
    for ((topic, channel), nsqds) in lacking {
        print_note(&format!(
            "warning: {topic}/{channel} is not new and not declared, but --on-nsqds creates it on {}, where it then collects messages",
            pluralize(nsqds, "more nsqd")
        ));
    }
    Ok(())
}

/// Says which nsqds have a name; `None` if none has it. Call it before a deletion, which removes the evidence.
pub(crate) async fn describe_holders_of(
    cluster: &ClusterClient,
    topic: &str,
    channel: Option<&str>,
) -> Option<String> {
    describe_holders(count_holders(cluster, topic, channel).await)
}

/// Warns that a name that was deleted from the registry remains on these nsqds.
pub(crate) fn warn_of_holders(topic: &str, channel: Option<&str>, nsqds: &str) {
    let effect = channel.map_or(
        "new consumers no longer find its messages",
        |_| "it keeps collecting messages",
    );
    print_note(&format!(
        "warning: {} remains on {nsqds}, where {effect}, and returns to the registry when an nsqd reconnects\n  \
         To delete it there, run the command again with --on-nsqds.",
        format_name(topic, channel)
    ));
}

/// Returns `None` only if it is known that no nsqd has the name.
fn describe_holders(count: Option<usize>) -> Option<String> {
    match count {
        Some(0) => None,
        Some(count) => Some(pluralize(count, "nsqd")),
        None => Some("any nsqd that has it".into()),
    }
}

/// How many nsqds have registered a name; `None` if the registry cannot be read.
async fn count_holders(
    cluster: &ClusterClient,
    topic: &str,
    channel: Option<&str>,
) -> Option<usize> {
    let with_topic = count_topic_holders(cluster, topic).await?;
    let gaps = match channel {
        Some(channel) => cluster.gaps(Some((topic, channel))).await.ok()?,
        None => Vec::new(),
    };
    Some(with_topic.saturating_sub(gaps.iter().map(|gap| gap.nsqds).sum()))
}

/// How many nsqds have registered a topic, whether they are connected or not.
async fn count_topic_holders(cluster: &ClusterClient, topic: &str) -> Option<usize> {
    // Unlike a lookup, an explanation includes tombstoned nsqds.
    match cluster.explain(topic, None).await {
        Ok(explained) => Some(explained.body.producers.len()),
        Err(error) => (error.kind == FailureKind::NotFound).then_some(0),
    }
}

/// Does what [`count_holders`] does for each of these channels, usually with two requests for all of them.
async fn count_holders_of_all(
    cluster: &ClusterClient,
    channels: &BTreeSet<(&str, &str)>,
) -> Vec<Option<usize>> {
    let (coverage, nsqds) = tokio::join!(cluster.coverage(), cluster.all_nsqds());
    let coverage = coverage.map(|coverage| coverage.topics).unwrap_or_default();
    // The coverage counts only connected nsqds. Any other nsqd that has the topic may have the channel too.
    let is_connected =
        |nsqd: &RegisteredNsqd| !nsqd.hidden && !nsqd.pending && !nsqd.members.is_empty();
    let are_all_connected = nsqds.is_ok_and(|nsqds| nsqds.iter().all(is_connected));
    let topics: BTreeSet<&str> = if are_all_connected {
        BTreeSet::new()
    } else {
        channels.iter().map(|(topic, _)| *topic).collect()
    };
    let with_topic: BTreeMap<&str, Option<usize>> = stream::iter(topics)
        .map(async |topic| (topic, count_topic_holders(cluster, topic).await))
        .buffer_unordered(MAX_IN_FLIGHT_REQUESTS)
        .collect()
        .await;
    let count = async |&(topic, channel): &(&str, &str)| {
        let covered = coverage.get(topic).map(|channels| channels.get(channel));
        match (covered, with_topic.get(topic)) {
            (Some(covered), _) if are_all_connected => {
                Some(covered.map_or(0, |covered| covered.present))
            }
            (Some(Some(covered)), Some(all)) => Some((*all)?.saturating_sub(covered.missing)),
            // The name was deleted, or the coverage is too large, or a proxy refuses it.
            _ => count_holders(cluster, topic, Some(channel)).await,
        }
    };
    stream::iter(channels)
        .map(count)
        .buffered(MAX_IN_FLIGHT_REQUESTS)
        .collect()
        .await
}

/// Warns of the declared names among these pins that were deleted, and says how to restore them.
pub(crate) fn warn_of_missing(pins: &[PinnedName]) {
    let missing: Vec<_> = pins.iter().filter(|pin| pin.is_missing()).collect();
    if missing.is_empty() {
        return;
    }
    for pin in &missing {
        let set = pin.set.as_deref().unwrap_or_default();
        let topic = &pin.topic;
        let problem = match &pin.channel {
            None => format!("topic {topic}, which was deleted"),
            Some(channel) => {
                format!("channel {channel} of {topic}, which was deleted and can miss messages")
            }
        };
        print_note(&escape(&format!(
            "warning: the set {set} declares {problem}"
        )));
    }
    print_note(&format!(
        "to restore the name, run raftlookupd apply FILE --on-nsqds, and then make each nsqd that has kept the name \
         reconnect\n  {RECONNECT_ADVICE}"
    ));
    print_note(
        "if the deletion is intended, remove the name from the set's file, and run raftlookupd apply FILE --prune",
    );
}
