//! Finds the channels of topics in the registry, and the gaps on nsqds.

use std::collections::BTreeSet;

use raftlookupd_raft::storage::registry::db::{GapFilter, GapScan, RegistrationDb, Revision};
use raftlookupd_raft::storage::registry::values::{ProducerId, is_ephemeral};
use tokio::task::yield_now;

use crate::nsqd::visits::environment::Environment;
use crate::nsqd::visits::scheduler::FoundGaps;

/// How many channels are read while the registry is locked.
const CHANNELS_PER_PAGE: usize = 1_024;

/// A topic with more durable channels does not get them all from a member. nsqd rewrites its metadata for each of them.
const MAX_DURABLE_CHANNELS: usize = 2_048;

/// Limits the pairs of an nsqd and a channel that one search returns. Once these are closed, the next search finds more.
const MAX_GAPS: usize = 200_000;

/// Why this member cannot say which channels a topic needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::nsqd::visits) enum NoChannelList {
    NotLoaded,
    TooManyChannels,
}

/// Examines only the first channels, because a command must not wait. The visit examines them all.
pub(in crate::nsqd::visits) fn may_have_durable_channel(db: &RegistrationDb, topic: &str) -> bool {
    db.channels(topic).is_some_and(|mut channels| {
        channels.len() > CHANNELS_PER_PAGE || channels.any(|channel| !is_ephemeral(channel))
    })
}

/// The durable channels that this member's registry lists for a topic.
pub(in crate::nsqd::visits) async fn durable_channels(
    environment: &impl Environment,
    topic: &str,
) -> Result<BTreeSet<String>, NoChannelList> {
    let mut durable = BTreeSet::new();
    let mut cursor = None;
    loop {
        let mut page = environment
            .read_registry(|db| db.channels_after(topic, cursor.as_deref(), CHANNELS_PER_PAGE))
            .ok_or(NoChannelList::NotLoaded)?
            .unwrap_or_default();
        durable.extend(
            page.iter()
                .filter(|name| !is_ephemeral(name))
                .map(|name| name.to_string()),
        );
        if durable.len() > MAX_DURABLE_CHANNELS {
            return Err(NoChannelList::TooManyChannels);
        }
        if page.len() < CHANNELS_PER_PAGE {
            return Ok(durable);
        }
        cursor = page.pop();
        yield_now().await;
    }
}

/// Whether a topic has exactly one channel, counting ephemeral ones, and that channel is not declared.
pub(in crate::nsqd::visits) fn has_single_undeclared_channel(
    environment: &impl Environment,
    topic: &str,
) -> bool {
    let query = |db: &RegistrationDb| {
        db.channels(topic).is_some_and(|mut channels| {
            channels.len() == 1 && channels.all(|channel| !db.is_declared(topic, channel))
        })
    };
    environment.read_registry(query) == Some(true)
}

pub(in crate::nsqd::visits) fn is_listed(
    environment: &impl Environment,
    topic: &str,
    channel: &str,
) -> bool {
    environment.read_registry(|db| db.shared_key(topic, Some(channel)).is_some()) == Some(true)
}

/// Whether an nsqd has a session here, or the registry shows one at any member.
pub(in crate::nsqd::visits) fn is_connected(
    environment: &impl Environment,
    nsqd: &ProducerId,
) -> bool {
    environment.read_owner(|owner, _| owner.has_session(nsqd))
        || environment.read_registry(|db| db.members_of(nsqd).is_empty()) == Some(false)
}

/// Whether every nsqd with the topic should have the channel. A declaration outlasts the channel's deletion.
pub(in crate::nsqd::visits) fn is_gap_channel(
    environment: &impl Environment,
    topic: &str,
    channel: &str,
) -> bool {
    is_listed(environment, topic, channel)
        && environment.read_registry(|db| db.is_declared(topic, channel)) == Some(true)
}

/// Searches the registry for gaps, unless it had none and has not changed since.
#[derive(Default)]
pub(in crate::nsqd::visits) struct GapFinder {
    revision_without_gaps: Option<Revision>,
}

impl GapFinder {
    /// The declared and listed channels that the nsqds of this member have not registered.
    pub(in crate::nsqd::visits) async fn find(
        &mut self,
        environment: &impl Environment,
    ) -> FoundGaps {
        let mut found = FoundGaps::new();
        let Some((member, now)) = environment.member_and_time() else {
            return found;
        };
        let revision = environment.read_registry(RegistrationDb::revision);
        if self.revision_without_gaps == revision {
            return found;
        }
        let mut scan = GapScan::new(GapFilter::default(), now);
        let mut count = 0;
        let mut has_more = |db: &RegistrationDb| {
            let result = scan.step_with(db, |nsqd: &ProducerId, topic, channel| {
                if count < MAX_GAPS
                    && !is_ephemeral(channel)
                    && db.recorded_attachment(member, nsqd).is_some()
                {
                    count += 1;
                    let topics = found.entry(nsqd.clone()).or_default();
                    topics
                        .entry(topic.clone())
                        .or_default()
                        .push(channel.clone());
                }
            });
            result.is_none()
        };
        while environment.read_registry(&mut has_more) == Some(true) {
            yield_now().await;
        }
        self.revision_without_gaps = revision.filter(|_| found.is_empty());
        found
    }
}
