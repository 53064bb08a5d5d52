//! Holds the owner's state for one open session: the names that it has registered, and which of them
//! are not confirmed yet.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;
use std::time::Duration;

use raftlookupd_raft::storage::compact_map::CompactMap;
use raftlookupd_raft::storage::registry::db::SharedRegistrationKey;
use raftlookupd_raft::storage::registry::values::{PeerInfo, ProducerId, UnixMillis};

use super::MonotonicTime;

/// Memory used by an unconfirmed name in addition to its text: set entries and allocations.
const NAME_OVERHEAD_BYTES: usize = 200;

/// The channels of one topic. There is a set for each topic of each nsqd.
pub(super) type Channels = CompactMap<Arc<str>, ()>;

/// Registered topics with their channels. A channel never exists without its topic.
#[derive(Debug, Default)]
pub(super) struct Claims(BTreeMap<Arc<str>, Channels>);

impl Claims {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn insert(&mut self, (topic, channel): &SharedRegistrationKey) {
        let channels = self.0.entry(topic.clone()).or_default();
        if let Some(channel) = channel {
            channels.insert(channel.clone(), ());
        }
    }

    pub(super) fn contains(&self, topic: &str, channel: Option<&str>) -> bool {
        self.0
            .get(topic)
            .is_some_and(|channels| channel.is_none_or(|channel| channels.contains_key(channel)))
    }

    /// The number of topics and channels.
    pub(super) fn len(&self) -> usize {
        self.0.values().map(|channels| 1 + channels.len()).sum()
    }

    pub(super) fn topics_after(&self, after: Option<&Arc<str>>) -> impl Iterator<Item = &Arc<str>> {
        let from = after.map_or(Unbounded, Excluded);
        self.0
            .range::<Arc<str>, _>((from, Unbounded))
            .map(|(topic, _)| topic)
    }

    pub(super) fn channels_after(
        &self,
        topic: &str,
        after: Option<&Arc<str>>,
    ) -> impl Iterator<Item = &Arc<str>> {
        let channels = self.0.get(topic).map(|channels| channels.iter_after(after));
        channels.into_iter().flatten().map(|(channel, ())| channel)
    }

    /// Removes a channel, or a topic with its channels.
    pub(super) fn remove(&mut self, topic: &str, channel: Option<&str>) {
        if let Some(channel) = channel {
            self.remove_channel(topic, channel);
        } else {
            self.remove_topic(topic);
        }
    }

    /// The first channel of a topic.
    pub(super) fn first_channel(&self, topic: &str) -> Option<&Arc<str>> {
        self.0.get(topic)?.keys().next()
    }

    fn remove_channel(&mut self, topic: &str, channel: &str) -> bool {
        let channels = self.0.get_mut(topic);
        channels.is_some_and(|channels| channels.remove(channel).is_some())
    }

    /// Removes a topic with all its channels.
    fn remove_topic(&mut self, topic: &str) -> Option<Channels> {
        self.0.remove(topic)
    }

    /// Keeps only these channels of a topic. If there are none, the topic is removed unless `keep_topic` is set.
    /// Returns its previous channels.
    fn retain_channels(
        &mut self,
        topic: &str,
        kept: Vec<Arc<str>>,
        keep_topic: bool,
    ) -> Option<Channels> {
        let removed = self.0.remove(topic)?;
        if keep_topic || !kept.is_empty() {
            let kept = kept.into_iter().map(|channel| (channel, ()));
            self.0.insert(topic.into(), kept.collect());
        }
        Some(removed)
    }

    /// Returns at most `limit` names after this one, each topic before its channels.
    pub(super) fn names_after(
        &self,
        after: Option<&SharedRegistrationKey>,
        limit: usize,
    ) -> Vec<SharedRegistrationKey> {
        let mut names = Vec::new();
        let mut from = Unbounded;
        if let Some((topic, channel)) = after {
            from = Excluded(topic.clone());
            if let Some(channels) = self.0.get(topic) {
                let rest = channels.iter_after(channel.as_ref()).take(limit);
                names.extend(rest.map(|(channel, ())| (topic.clone(), Some(channel.clone()))));
            }
        }
        for (topic, channels) in self.0.range((from, Unbounded)) {
            if names.len() >= limit {
                break;
            }
            names.push((topic.clone(), None));
            let left = limit - names.len();
            let channels = channels.keys().take(left);
            names.extend(channels.map(|channel| (topic.clone(), Some(channel.clone()))));
        }
        names
    }

    /// Returns the name, and its channels if it is a topic, as far as they are in this set.
    pub(super) fn names_within(&self, name: &SharedRegistrationKey) -> Vec<SharedRegistrationKey> {
        let (topic, channel) = name;
        let mut names = Vec::from_iter(
            self.contains(topic, channel.as_deref())
                .then(|| name.clone()),
        );
        if channel.is_none() {
            let channels = self.channels_after(topic, None);
            names.extend(channels.map(|channel| (topic.clone(), Some(channel.clone()))));
        }
        names
    }

    /// Each topic with its channels.
    pub(super) fn into_topics(self) -> impl Iterator<Item = (Arc<str>, Channels)> {
        self.0.into_iter()
    }
}

/// A REGISTER that is not confirmed yet.
#[derive(Debug, Clone, Copy)]
struct Unconfirmed {
    number: u64,
    /// What the name counts towards the limits.
    bytes: usize,
}

/// A topic whose REGISTER waits for a repair: see [`withheld`](super::withheld).
#[derive(Debug, Clone, Copy)]
pub(super) struct WithheldTopic {
    /// Whether a recorded claim of the topic stays meanwhile.
    pub(super) keeps_claim: bool,
    /// Whether the registry may lack the topic, so that its name has to be created even if the session gives it up.
    pub(super) may_be_new: bool,
    /// Whether a deletion of the topic has begun since the REGISTER.
    pub(super) precedes_deletion: bool,
    /// Whether this member's own responses list the nsqd for the topic meanwhile.
    pub(super) is_served: bool,
    /// When the first of its REGISTERs arrived.
    pub(super) since: MonotonicTime,
}

#[derive(Debug)]
pub(super) struct Session {
    pub(super) producer: Arc<ProducerId>,
    pub(super) remote_address: String,
    pub(super) info: PeerInfo,
    /// On the cluster's clock.
    pub(super) identified_at: UnixMillis,
    /// The time of the last PING, or of IDENTIFY.
    pub(super) last_ping: MonotonicTime,
    /// The time of the last command of any kind, on the cluster's clock.
    pub(super) last_heard: UnixMillis,
    /// When a snapshot closed the session.
    pub(super) closed_at: Option<MonotonicTime>,
    /// nsqd registers all its names before its first PING.
    pub(super) has_pinged: bool,
    /// See [`Owner::listed_since`](super::Owner::listed_since). It is kept here because this session's attachment replaces one.
    pub(super) listed_since: Option<UnixMillis>,
    pub(super) claims: Claims,
    /// The topics that it has registered, but that are not among its claims yet.
    pub(super) withheld: BTreeMap<Arc<str>, WithheldTopic>,
    /// Names whose REGISTER is not confirmed yet. A delete that is applied in the meantime is ordered before the
    /// REGISTER.
    unconfirmed: BTreeMap<SharedRegistrationKey, Unconfirmed>,
    unconfirmed_bytes: usize,
    /// The number of the producer's queued UNREGISTERs that count towards the limits of this session.
    pub(super) queued_unregisters: usize,
    /// The unconfirmed names whose REGISTERs already got a response, and that were not deleted since.
    pub(super) pending: Claims,
    /// The registry is known to have the pending names up to this one.
    pub(super) recorded_until: Option<SharedRegistrationKey>,
    /// Whether the session seems dead, and its pending names have become orphans.
    pub(super) has_left_orphans: bool,
}

impl Session {
    pub(super) fn new(
        producer: Arc<ProducerId>,
        remote_address: String,
        info: PeerInfo,
        identified_at: UnixMillis,
        last_ping: MonotonicTime,
    ) -> Self {
        Session {
            producer,
            remote_address,
            info,
            identified_at,
            last_ping,
            last_heard: identified_at,
            closed_at: None,
            has_pinged: false,
            listed_since: None,
            claims: Claims::default(),
            withheld: BTreeMap::new(),
            unconfirmed: BTreeMap::new(),
            unconfirmed_bytes: 0,
            queued_unregisters: 0,
            pending: Claims::default(),
            recorded_until: None,
            has_left_orphans: false,
        }
    }

    /// Whether it has sent no PING within the timeout.
    pub(super) fn is_silent(&self, now: MonotonicTime, timeout: Duration) -> bool {
        now.saturating_sub(self.last_ping) > timeout
    }

    /// Whether a recorded claim of the name must stay for this session.
    pub(super) fn wants(&self, topic: &str, channel: Option<&str>) -> bool {
        self.claims.contains(topic, channel)
            || channel.is_none()
                && self
                    .withheld
                    .get(topic)
                    .is_some_and(|withheld| withheld.keeps_claim)
    }

    /// Handles the REGISTER with this number: the name is wanted but unconfirmed. A name that is already
    /// recorded does not count towards the limits, because the size of the registry bounds such names.
    pub(super) fn register(
        &mut self,
        name: &SharedRegistrationKey,
        number: u64,
        is_recorded: bool,
    ) {
        let (topic, _) = name;
        self.withheld.remove(topic);
        self.claims.insert(name);
        let bytes = if is_recorded { 0 } else { name_bytes(name) };
        let unconfirmed = Unconfirmed { number, bytes };
        let replaced = self.unconfirmed.insert(name.clone(), unconfirmed);
        self.unconfirmed_bytes += bytes;
        self.unconfirmed_bytes -= replaced.map_or(0, |replaced| replaced.bytes);
    }

    /// Confirms REGISTERs of the name up to this number: the claim is recorded.
    pub(super) fn confirm(&mut self, name: &SharedRegistrationKey, last_register: u64) {
        if self
            .unconfirmed
            .get(name)
            .is_some_and(|unconfirmed| unconfirmed.number <= last_register)
        {
            self.remove_unconfirmed(name);
            let (topic, channel) = name;
            if let Some(channel) = channel {
                self.pending.remove_channel(topic, channel);
            }
            // A recorded channel implies its topic, which stays only for other channels or a REGISTER of its own.
            if self.pending.first_channel(topic).is_none()
                && !self.is_unconfirmed(&(topic.clone(), None))
            {
                self.pending.remove_topic(topic);
            }
        }
    }

    fn remove_unconfirmed(&mut self, name: &SharedRegistrationKey) {
        if let Some(removed) = self.unconfirmed.remove(name) {
            self.unconfirmed_bytes -= removed.bytes;
        }
    }

    /// Removes the topic. Returns its channels, if the topic was wanted.
    pub(super) fn unregister_topic(&mut self, topic: &Arc<str>) -> Option<Channels> {
        for name in self.unconfirmed_names_of_topic(topic) {
            self.remove_unconfirmed(&name);
        }
        self.withheld.remove(topic);
        self.pending.remove_topic(topic);
        self.claims.remove_topic(topic)
    }

    /// Removes the channel. The topic stays wanted; it is unconfirmed if the channel was.
    pub(super) fn unregister_channel(&mut self, topic: &Arc<str>, channel: &Arc<str>) {
        let name = (topic.clone(), Some(channel.clone()));
        if let Some(Unconfirmed { number, bytes }) = self.unconfirmed.get(&name).copied() {
            self.remove_unconfirmed(&name);
            let topic = (topic.clone(), None);
            // The topic's own REGISTER may be the later one.
            if self
                .unconfirmed
                .get(&topic)
                .is_none_or(|own| own.number < number)
            {
                self.register(&topic, number, bytes == 0);
            }
        }
        self.pending.remove_channel(topic, channel);
        self.claims.remove_channel(topic, channel);
    }

    /// Handles a delete of the topic: its confirmed names are no longer wanted.
    pub(super) fn on_topic_deleted(&mut self, topic: &Arc<str>) -> Option<Channels> {
        let waiting = self.unconfirmed_names_of_topic(topic);
        let topic_waits = waiting.iter().any(|(_, channel)| channel.is_none());
        let channels = waiting.into_iter().filter_map(|(_, channel)| channel);
        self.claims
            .retain_channels(topic, channels.collect(), topic_waits)
    }

    /// Handles a delete of the channel.
    pub(super) fn on_channel_deleted(&mut self, topic: &Arc<str>, channel: &Arc<str>) {
        if !self.is_unconfirmed(&(topic.clone(), Some(channel.clone()))) {
            self.claims.remove_channel(topic, channel);
        }
    }

    /// Stops serving a name of a closed session.
    pub(super) fn forget(&mut self, topic: &str, channel: Option<&str>) {
        self.pending.remove(topic, channel);
        self.claims.remove(topic, channel);
    }

    /// The first pending name that the registry is not known to have.
    pub(super) fn next_pending_name(&self) -> Option<SharedRegistrationKey> {
        let after = self.recorded_until.as_ref();
        self.pending.names_after(after, 1).pop()
    }

    /// The names that have had their response, and that the registry may lack: all, or those within one name.
    pub(super) fn unrecorded_names(
        &self,
        within: Option<&SharedRegistrationKey>,
    ) -> Vec<SharedRegistrationKey> {
        let mut names = match within {
            Some(name) => self.pending.names_within(name),
            None => self
                .pending
                .names_after(self.recorded_until.as_ref(), usize::MAX),
        };
        let withheld = self
            .withheld
            .iter()
            .filter(|(_, withheld)| withheld.may_be_new);
        let withheld = withheld.map(|(topic, _)| (topic.clone(), None));
        names.extend(withheld.filter(|name| within.is_none_or(|within| within == name)));
        names
    }

    /// The withheld topics after this one that are served as pending.
    pub(super) fn served_withheld_after(
        &self,
        after: Option<&Arc<str>>,
    ) -> impl Iterator<Item = &Arc<str>> {
        let range = (after.cloned().map_or(Unbounded, Excluded), Unbounded);
        let served = self
            .withheld
            .range::<Arc<str>, _>(range)
            .filter(|(_, withheld)| withheld.is_served);
        served.map(|(topic, _)| topic)
    }

    /// Serves the withheld topics as pending, because their repair cannot go on.
    pub(super) fn serve_withheld(&mut self) {
        for topic in std::mem::take(&mut self.withheld).into_keys() {
            let name = (topic, None);
            self.claims.insert(&name);
            self.pending.insert(&name);
        }
    }

    pub(super) fn is_unconfirmed(&self, name: &SharedRegistrationKey) -> bool {
        self.unconfirmed.contains_key(name)
    }

    /// Whether every REGISTER that would create this name is confirmed. Registering a channel also creates its topic.
    pub(super) fn is_confirmed(&self, name: &SharedRegistrationKey) -> bool {
        let (topic, channel) = name;
        let next = self.unconfirmed.range(name.clone()..).next();
        next.is_none_or(|((next_topic, next_channel), _)| {
            next_topic != topic || channel.is_some() && next_channel != channel
        })
    }

    /// The size of this session's undecided changes, in bytes.
    pub(super) fn undecided_bytes(&self) -> usize {
        self.unconfirmed_bytes + self.queued_unregisters * NAME_OVERHEAD_BYTES
    }

    pub(super) fn check_invariants(&self) {
        let bytes: usize = self.unconfirmed.values().map(|name| name.bytes).sum();
        assert_eq!(
            self.unconfirmed_bytes, bytes,
            "the size of the unconfirmed names"
        );
    }

    /// Names of the topic whose REGISTERs are not confirmed.
    pub(super) fn unconfirmed_names_of_topic(
        &self,
        topic: &Arc<str>,
    ) -> Vec<SharedRegistrationKey> {
        self.unconfirmed_registers(topic)
            .map(|(name, _)| name.clone())
            .collect()
    }

    /// The same names, each with the number of its REGISTER.
    pub(super) fn unconfirmed_registers<'a>(
        &'a self,
        topic: &'a Arc<str>,
    ) -> impl Iterator<Item = (&'a SharedRegistrationKey, u64)> {
        self.unconfirmed
            .range((topic.clone(), None)..)
            .take_while(move |((other, _), _)| other == topic)
            .map(|(name, unconfirmed)| (name, unconfirmed.number))
    }
}

/// What an undecided name counts towards the limits.
pub(super) fn name_bytes((topic, channel): &SharedRegistrationKey) -> usize {
    NAME_OVERHEAD_BYTES + topic.len() + channel.as_ref().map_or(0, |channel| channel.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(topic: &str, channel: Option<&str>) -> SharedRegistrationKey {
        (topic.into(), channel.map(Into::into))
    }

    #[test]
    fn pages_return_all_names_in_order() {
        let mut claims = Claims::default();
        let all = [
            name("a", None),
            name("a", Some("x")),
            name("a", Some("y")),
            name("b", None),
            name("c", None),
            name("c", Some("x")),
        ];
        for name in &all {
            claims.insert(name);
        }
        for limit in 1..8 {
            let mut found: Vec<SharedRegistrationKey> = Vec::new();
            loop {
                let page = claims.names_after(found.last(), limit);
                assert!(page.len() <= limit);
                if page.is_empty() {
                    break;
                }
                found.extend(page);
            }
            assert_eq!(found, all, "{limit} at a time");
        }
    }

    #[test]
    fn a_channel_adds_its_topic() {
        let mut claims = Claims::default();
        claims.insert(&name("a", Some("x")));
        assert!(claims.contains("a", None) && claims.contains("a", Some("x")));
        assert!(claims.remove_channel("a", "x"));
        assert!(claims.contains("a", None) && !claims.contains("a", Some("x")));
        claims.insert(&name("a", Some("y")));
        let removed = claims.retain_channels("a", vec!["z".into()], false);
        assert_eq!(removed.map(|channels| channels.len()), Some(1));
        assert!(claims.contains("a", Some("z")) && !claims.contains("a", Some("y")));
    }
}
