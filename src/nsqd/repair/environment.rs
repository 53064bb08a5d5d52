//! Declares what the repair needs of the rest of the member, so that the tests can simulate all of it.

use std::collections::BTreeSet;
use std::time::Duration;

use super::scheduler::{FoundGaps, Need, PauseNote, Target};
use crate::nsqd::client::NsqdError;
use crate::nsqd::client::channels::TopicRequests;
use crate::nsqd::client::stats::TopicStats;
use crate::nsqd::owner::SessionId;

/// The owner, the registry, the data path and the nsqds.
pub(crate) trait Environment: Send + Sync + 'static {
    /// A connection to an nsqd.
    type Client: TopicRequests;

    /// Whether a topic that a session registers without a durable channel needs channels.
    fn need_for_channels(&self, session: SessionId, topic: &str) -> Need;

    /// Passes a REGISTER to the owner. It already has its response.
    fn register(&self, session: SessionId, topic: &str, channel: Option<&str>);

    /// Waits until this member's registry includes everything that was committed before the call. Returns `false` if no
    /// quorum has confirmed that in time.
    fn confirm_registry(&self, timeout: Duration) -> impl Future<Output = bool> + Send;

    /// The durable channels that this member's registry lists for a topic.
    fn durable_channels(
        &self,
        topic: &str,
    ) -> impl Future<Output = Result<BTreeSet<String>, NoChannelList>> + Send;

    fn is_listed(&self, topic: &str, channel: &str) -> bool;

    fn is_declared(&self, topic: &str, channel: &str) -> bool;

    /// The declared and listed channels that the nsqds of this member have not registered.
    fn find_gaps(&self) -> impl Future<Output = FoundGaps> + Send;

    /// Replaces the stored notes.
    fn save_pauses(&self, notes: Vec<PauseNote>)
    -> impl Future<Output = Result<(), String>> + Send;

    /// Connects to an nsqd, and verifies that it is the one that has registered.
    fn connect(
        &self,
        target: &Target,
    ) -> impl Future<Output = Result<Self::Client, NsqdError>> + Send;

    /// Returns `None` if the nsqd does not have the topic.
    fn topic_stats(
        &self,
        client: &Self::Client,
        topic: &str,
    ) -> impl Future<Output = Result<Option<TopicStats>, NsqdError>> + Send;
}

/// Why this member cannot say which channels a topic needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NoChannelList {
    NotLoaded,
    TooManyChannels,
}
