//! Decides what the history records for each event, and keeps a bounded number of entries of each kind as ordinary
//! rows.
//!
//! `#ephemeral` names are remembered only if a client deletes them: consumers create and remove them all the time.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::{EventContext, RegistrationDb};
use crate::error::Result;
use crate::registry::db::change_set::ChangeSet;
use crate::registry::event::Event;
use crate::registry::history::{Action, ActionKind, Cause, HistoryEntry};
use crate::registry::rows::Row;
use crate::registry::values::{MemberId, ProducerId, UnixMillis, is_ephemeral};

/// A second, in milliseconds.
const MILLIS_PER_SECOND: UnixMillis = 1_000;

/// The entries, each with its number. Numbers ascend over all kinds.
#[derive(Debug, Default)]
pub(super) struct History {
    by_kind: BTreeMap<ActionKind, VecDeque<(u64, HistoryEntry)>>,
    last_number: u64,
}

/// Selects entries of the history. An absent condition accepts all.
#[derive(Debug, Clone, Default)]
pub struct HistoryFilter {
    /// Entries about this topic or its channels.
    pub topic: Option<String>,
    /// Entries about this nsqd.
    pub producer: Option<ProducerId>,
    /// Entries from this time on.
    pub since: Option<UnixMillis>,
    /// Entries after the one with this number.
    pub after: Option<u64>,
    /// Only the first entry for an unregistration that several members have recorded.
    pub is_distinct: bool,
}

/// Where the history may lack entries that a filter would select.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct HistoryGaps {
    /// The last time at which the limit per second was reached.
    pub omitted_at: Option<UnixMillis>,
    /// Entries before this time may have been evicted.
    pub evicted_before: Option<UnixMillis>,
}

impl HistoryFilter {
    /// Whether entries of this kind can name the topic and the nsqd that the filter requires.
    fn can_match(&self, kind: ActionKind) -> bool {
        match kind {
            ActionKind::Request | ActionKind::Name => true,
            ActionKind::Nsqd => self.topic.is_none(),
            ActionKind::Retention => self.producer.is_none(),
            ActionKind::Member | ActionKind::Admin => {
                self.topic.is_none() && self.producer.is_none()
            }
        }
    }

    fn is_in_period(&self, number: u64, at: UnixMillis) -> bool {
        self.after.is_none_or(|after| number > after) && self.since.is_none_or(|since| at >= since)
    }

    fn matches(&self, number: u64, entry: &HistoryEntry) -> bool {
        self.is_in_period(number, entry.at)
            && (self.topic.is_none() || self.topic == entry.topic)
            && (self.producer.is_none() || self.producer == entry.attributed().producer)
    }
}

impl History {
    pub(super) fn len(&self) -> usize {
        self.by_kind.values().map(VecDeque::len).sum()
    }

    pub(super) fn rows(&self) -> impl Iterator<Item = Row> {
        self.entries()
            .map(|(number, entry)| Row::History(*number, entry.clone()))
    }

    pub(super) fn load(&mut self, number: u64, entry: HistoryEntry) {
        let entries = self.by_kind.entry(entry.action.kind()).or_default();
        let position = entries.partition_point(|(known, _)| *known < number);
        entries.insert(position, (number, entry));
        self.last_number = self.last_number.max(number);
    }

    /// Whether an entry of this kind would be omitted, because the same second already has too many.
    pub(super) fn is_rate_limited(&self, kind: ActionKind, at: UnixMillis) -> bool {
        let limit = kind.max_entries_per_second();
        limit.is_some_and(|limit| self.has_entries_in_second(kind, at, limit))
    }

    /// Adds an entry, and evicts the oldest one of its kind if the quota is full. The last entry of a busy second says
    /// that further ones are omitted.
    pub(super) fn record(&mut self, entry: HistoryEntry, change_set: &mut ChangeSet) -> Result<()> {
        let (kind, at) = (entry.action.kind(), entry.at);
        if self.is_rate_limited(kind, at) {
            return Ok(());
        }
        let last = kind.max_entries_per_second().map(|limit| limit - 1);
        let entry = if last.is_some_and(|last| self.has_entries_in_second(kind, at, last)) {
            HistoryEntry::new(at, Action::Omitted(kind), entry.cause)
        } else {
            entry
        };
        self.last_number += 1;
        change_set.insert(&Row::History(self.last_number, entry.clone()))?;
        let entries = self.by_kind.entry(kind).or_default();
        entries.push_back((self.last_number, entry));
        if entries.len() > kind.max_entries()
            && let Some((number, oldest)) = entries.pop_front()
        {
            change_set.remove(&Row::History(number, oldest))?;
        }
        Ok(())
    }

    /// Whether the last `count` entries of a kind are in the same second as `at`.
    fn has_entries_in_second(&self, kind: ActionKind, at: UnixMillis, count: usize) -> bool {
        let entries = self.by_kind.get(&kind);
        let first = entries.and_then(|entries| entries.get(entries.len().checked_sub(count)?));
        first.is_some_and(|(_, first)| first.at / MILLIS_PER_SECOND == at / MILLIS_PER_SECOND)
    }

    /// The entries of a kind, in order.
    pub(super) fn of_kind(&self, kind: ActionKind) -> impl Iterator<Item = &(u64, HistoryEntry)> {
        self.by_kind.get(&kind).into_iter().flatten()
    }

    /// The numbers of the absences that were recorded only because their members had restarted. Nobody has missed those
    /// members, so the entry of the restart says all.
    fn absences_of_restarts(&self) -> BTreeSet<u64> {
        let (mut previous, mut found) = (BTreeMap::new(), BTreeSet::new());
        for (number, entry) in self.of_kind(ActionKind::Member) {
            // A restart has the time at which its first batch was built, and the leader has seen that batch afterwards.
            if let Some((number, before)) = previous.insert(entry.member, (*number, entry))
                && (before.action, entry.action) == (Action::Away, Action::Restarted)
                && entry.at <= before.at
            {
                found.insert(number);
            }
        }
        found
    }

    fn entries(&self) -> impl Iterator<Item = &(u64, HistoryEntry)> {
        self.by_kind.values().flatten()
    }
}

impl RegistrationDb {
    /// The selected entries of the history with their numbers, in order: the first ones if the filter has a cursor in
    /// `after`, otherwise the last ones. Also returns the next cursor.
    pub fn history(&self, filter: &HistoryFilter, limit: usize) -> (Vec<(u64, HistoryEntry)>, u64) {
        let entries = self.history.entries();
        let mut found: Vec<&(u64, HistoryEntry)> = entries
            .filter(|(number, entry)| filter.matches(*number, entry))
            .collect();
        let restarts = self.history.absences_of_restarts();
        found
            .retain(|(number, entry)| !restarts.contains(number) && !entry.is_without_connection());
        if filter.is_distinct {
            let repetitions = self.history.repetitions();
            found.retain(|(number, _)| !repetitions.contains(number));
        }
        found.sort_unstable_by_key(|(number, _)| *number);
        let skipped = match filter.after {
            Some(_) => 0,
            None => found.len().saturating_sub(limit),
        };
        let has_more = found.len() - skipped > limit;
        let found: Vec<_> = found.into_iter().skip(skipped).take(limit).collect();
        let last = found.last().map(|(number, _)| *number).filter(|_| has_more);
        let found = found
            .into_iter()
            .map(|(number, entry)| (*number, entry.attributed().into_owned()));
        (found.collect(), last.unwrap_or(self.history.last_number))
    }

    /// The gaps in the period of a filter, for a page that ends at the cursor `next`.
    pub fn history_gaps(&self, filter: &HistoryFilter, next: u64) -> HistoryGaps {
        let mut gaps = HistoryGaps::default();
        for (&kind, entries) in &self.history.by_kind {
            if !filter.can_match(kind) {
                continue;
            }
            let marker = entries.iter().rfind(|(number, entry)| {
                entry.action == Action::Omitted(kind)
                    && *number <= next
                    && filter.is_in_period(*number, entry.at)
            });
            gaps.omitted_at = gaps.omitted_at.max(marker.map(|(_, entry)| entry.at));
            // Evictions leave no record, but only a full quota has any, and they precede its oldest entry.
            if entries.len() >= kind.max_entries()
                && let Some((number, oldest)) = entries.front()
                && filter.is_in_period(number.saturating_sub(1), oldest.at)
            {
                gaps.evicted_before = gaps.evicted_before.max(Some(oldest.at));
            }
        }
        gaps
    }

    /// The number of entries in the history.
    pub fn history_len(&self) -> usize {
        self.history.len()
    }

    /// Whether the registry keeps a history. It begins with the first [`Event::ClockTick`].
    pub fn keeps_history(&self) -> bool {
        self.clock.is_some()
    }
}

/// The state before an event, which is compared afterwards to find out what the event changed.
pub(super) struct StateBefore {
    state_hash: u128,
    topics: usize,
    channels: isize,
    attachments: usize,
    vacant: usize,
    /// The address of an nsqd that may be gone after the event.
    address: Option<String>,
}

impl RegistrationDb {
    /// Captures the state that [`record_event`](Self::record_event) compares.
    pub(super) fn capture_state(
        &self,
        source: EventContext,
        event: &Event,
        change_set: &ChangeSet,
    ) -> StateBefore {
        StateBefore {
            state_hash: change_set.state_hash,
            topics: self.topics.len(),
            channels: change_set.channel_delta,
            attachments: self.attachments.len(),
            vacant: self.vacant_since.len(),
            address: match event {
                Event::Detach { producer, .. } => self.address_of(source, producer),
                _ => None,
            },
        }
    }

    /// Records the effect of an event that was accepted.
    pub(super) fn record_event(
        &mut self,
        source: EventContext,
        event: &Event,
        before: StateBefore,
        change_set: &mut ChangeSet,
    ) -> Result<()> {
        let is_recorded = matches!(event, Event::AdminAction { .. });
        let has_effect = is_recorded || change_set.state_hash != before.state_hash;
        if !self.keeps_history() || !has_effect {
            return Ok(());
        }
        if let Some(action) = self.action_of(event, &before, change_set)
            && !self
                .history
                .is_rate_limited(action.kind(), self.time_of(source, event))
        {
            let entry = self.entry_of(source, event, action, before.address);
            self.history.record(entry, change_set)?;
        }
        Ok(())
    }

    /// Records that a member has joined, restarted or returned.
    pub(super) fn record_member_action(
        &mut self,
        action: Action,
        member: MemberId,
        at: UnixMillis,
        change_set: &mut ChangeSet,
    ) -> Result<()> {
        if !self.keeps_history() {
            return Ok(());
        }
        let mut entry = HistoryEntry::new(at, action, Cause::Member);
        entry.member = Some(member);
        self.history.record(entry, change_set)
    }

    /// The action to record for an event that changed something; `None` if it is not worth an entry.
    fn action_of(
        &self,
        event: &Event,
        before: &StateBefore,
        change_set: &ChangeSet,
    ) -> Option<Action> {
        let (topic, channel) = topic_and_channel_of(event);
        let is_persistent = |name: Option<&str>| name.is_none_or(|name| !is_ephemeral(name));
        let (topics, channels) = (self.topics.len(), change_set.channel_delta);
        let is_new = topics > before.topics || channels > before.channels && is_persistent(channel);
        let is_gone = topics < before.topics || channels < before.channels;
        let is_connected =
            self.attachments.len() > before.attachments || self.vacant_since.len() < before.vacant;
        Some(match event {
            Event::CreateTopic { .. } | Event::CreateChannel { .. } | Event::Claim { .. } => {
                (is_new && is_persistent(topic)).then_some(Action::Created)?
            }
            Event::Declare { declared: true, .. } if is_new && is_persistent(topic) => {
                Action::Created
            }
            // Not if another member has just deleted it.
            Event::DeleteTopic { .. } | Event::DeleteChannel { .. } => {
                is_gone.then_some(Action::Deleted)?
            }
            Event::Release { .. } => {
                (is_persistent(topic) && is_persistent(channel)).then_some(Action::Unregistered)?
            }
            Event::Attach { .. } => is_connected.then_some(Action::Connected)?,
            // The end of the session was recorded when it happened.
            Event::Detach { .. } if self.vacant_since.len() < before.vacant => return None,
            Event::Detach { .. } | Event::Vacate { .. } | Event::Expire { .. } => {
                Action::Disconnected
            }
            Event::SetActive { active: true, .. } => Action::Active,
            Event::SetActive { active: false, .. } => Action::Inactive,
            Event::Tombstone { .. } => Action::Tombstoned,
            Event::Pin { pinned: true, .. } => Action::Pinned,
            Event::Pin { pinned: false, .. } => Action::Unpinned,
            // One file can have thousands of names, which would displace all deletions.
            Event::Declare { .. } => return None,
            Event::Away { .. } => Action::Away,
            Event::RemoveMember { .. } => Action::Removed,
            Event::AdminAction { .. } => Action::Administered,
            Event::ExpireName { .. }
            | Event::Sweep
            | Event::RequestedBy { .. }
            | Event::ClockTick { .. }
            | Event::UpdateIdle { .. } => return None,
        })
    }

    fn entry_of(
        &self,
        source: EventContext,
        event: &Event,
        action: Action,
        address: Option<String>,
    ) -> HistoryEntry {
        let (topic, channel) = topic_and_channel_of(event);
        let channel = channel.filter(|name| action != Action::Created || !is_ephemeral(name));
        let producer = match event {
            Event::Attach { producer, .. }
            | Event::Claim { producer, .. }
            | Event::Release { producer, .. }
            | Event::Detach { producer, .. }
            | Event::Vacate { producer, .. }
            | Event::SetActive { producer, .. }
            | Event::Expire { producer, .. } => Some(producer.clone()),
            Event::Tombstone { node, .. } => self.producer_of_node(node),
            _ => None,
        };
        let cause = match (event, &producer, source.origin) {
            (_, _, None) => Cause::Leader,
            (Event::Tombstone { .. }, _, _) | (_, None, _) => Cause::Client(source.client.cloned()),
            (_, Some(producer), _) => {
                Cause::Nsqd(address.or_else(|| self.address_of(source, producer)))
            }
        };
        let member = match event {
            Event::Away { member, .. } | Event::RemoveMember { member } => Some(*member),
            _ => source.origin.map(|origin| origin.member),
        };
        HistoryEntry {
            topic: topic.map(Into::into),
            channel: channel.map(Into::into),
            producer,
            member,
            change: match event {
                Event::AdminAction { change } => Some(change.clone()),
                _ => None,
            },
            ..HistoryEntry::new(self.time_of(source, event), action, cause)
        }
    }

    /// The time of an event, which is when its batch was made. For leader-only events, it is the last clock tick.
    fn time_of(&self, source: EventContext, event: &Event) -> UnixMillis {
        match (event, source.origin) {
            (Event::Away { at, .. }, _) => *at,
            (_, Some(origin)) => origin.at,
            (_, None) => self.clock.map_or(0, |clock| clock.at),
        }
    }

    /// The producer's address on its connection to the member that proposed an event.
    fn address_of(&self, source: EventContext, producer: &ProducerId) -> Option<String> {
        let number = self.attachment_of(source.origin?.member, producer)?;
        let attachment = self.attachments.get(&number)?;
        Some(attachment.row.remote_address.clone())
    }

    /// The producer that a tombstone names by its HTTP port.
    fn producer_of_node(&self, node: &str) -> Option<ProducerId> {
        let (address, port) = node.rsplit_once(':')?;
        self.find_producer(address, port.parse().ok()?).cloned()
    }
}

/// The topic and channel that an event is about.
fn topic_and_channel_of(event: &Event) -> (Option<&str>, Option<&str>) {
    match event {
        Event::CreateTopic { topic }
        | Event::DeleteTopic { topic }
        | Event::Tombstone { topic, .. } => (Some(topic), None),
        Event::CreateChannel { topic, channel } | Event::DeleteChannel { topic, channel } => {
            (Some(topic), Some(channel))
        }
        Event::Claim { topic, channel, .. }
        | Event::Release { topic, channel, .. }
        | Event::Pin { topic, channel, .. }
        | Event::Declare { topic, channel, .. } => (Some(topic), channel.as_deref()),
        _ => (None, None),
    }
}

#[cfg(test)]
mod tests {
    //! Tests what the history remembers, and that it is bounded. `tests/registration_model.rs` compares
    //! it with a model.

    use super::*;
    use crate::registry::fixture::*;
    use crate::registry::values::Requester;

    const BILLING: Name = ("orders", Some("billing"));

    impl Fixture {
        /// Applies a batch of member 1, a second after the last one.
        fn batch(&mut self, events: Vec<Event>) {
            self.now += MILLIS_PER_SECOND;
            self.apply(1, events);
        }

        fn entries(&self) -> Vec<HistoryEntry> {
            let (entries, _) = self.db.history(&HistoryFilter::default(), usize::MAX);
            entries.into_iter().map(|(_, entry)| entry).collect()
        }
    }

    fn requested(event: Event) -> Vec<Event> {
        vec![Event::RequestedBy { client: client() }, event]
    }

    fn client() -> Requester {
        Requester {
            address: "10.0.0.9:6000".into(),
            token: Some("deploy".into()),
        }
    }

    #[test]
    fn each_entry_names_what_changed_and_who_caused_it() {
        let mut fixture = Fixture::with_history();
        fixture.batch(vec![attach("h1", 0), claim("h1", BILLING)]);
        fixture.batch(vec![claim("h1", BILLING), attach("h1", 0)]);
        fixture.batch(requested(delete("orders", None)));
        fixture.batch(vec![delete("unknown", None), delete("orders", None)]);
        let at = 120_000;
        fixture.apply_leader_event(away(1, at, at));
        let nsqd = || Cause::Nsqd(Some("10.0.0.1:5000".into()));
        let client = Cause::Client(Some(client()));
        let name = |channel: Option<&str>| (Some("orders".to_string()), channel.map(String::from));
        let expected = [
            (101_000, Action::Joined, (None, None), None, Cause::Member),
            (101_000, Action::Connected, (None, None), Some("h1"), nsqd()),
            (
                101_000,
                Action::Created,
                name(Some("billing")),
                Some("h1"),
                nsqd(),
            ),
            (103_000, Action::Deleted, name(None), None, client),
            (at, Action::Away, (None, None), None, Cause::Leader),
        ];
        let expected = expected.map(|(at, action, (topic, channel), host, cause)| HistoryEntry {
            at,
            action,
            topic,
            channel,
            producer: host.map(producer),
            member: Some(1),
            cause,
            change: None,
        });
        assert_eq!(fixture.entries(), expected);
    }

    #[test]
    fn a_members_own_deletion_is_never_attributed_to_a_client() {
        let nsqd = producer("::1");
        for (on_nsqd, cause) in [(Some(&nsqd), Cause::Nsqd(None)), (None, Cause::Member)] {
            let mut fixture = Fixture::with_history();
            fixture.batch(vec![attach("h1", 0), claim("h1", BILLING)]);
            let client = Requester::member(on_nsqd);
            let deletion = delete("orders", Some("billing"));
            fixture.batch(vec![Event::RequestedBy { client }, deletion]);
            let filter = HistoryFilter {
                producer: on_nsqd.cloned(),
                ..HistoryFilter::default()
            };
            let (_, entry) = fixture.db.history(&filter, 1).0.remove(0);
            assert_eq!(
                (entry.action, entry.cause, entry.producer.as_ref()),
                (Action::Deleted, cause, on_nsqd)
            );
        }
    }

    #[test]
    fn a_client_is_named_only_for_its_own_request() {
        let mut fixture = Fixture::with_history();
        for topic in ["a", "b"] {
            fixture.batch(vec![create(topic, None)]);
        }
        let mut events = requested(delete("a", None));
        events.push(delete("b", None));
        fixture.batch(events);
        let causes: Vec<Cause> = fixture
            .entries()
            .into_iter()
            .filter(|entry| entry.action == Action::Deleted)
            .map(|entry| entry.cause)
            .collect();
        let client = Some(client());
        assert_eq!(causes, [Cause::Client(client), Cause::Client(None)]);
    }

    /// Many nsqds with many topics come and go; the one deletion is still remembered.
    #[test]
    fn floods_displace_only_their_own_kind() {
        let mut fixture = Fixture::with_history();
        fixture.batch(vec![create("orders", None)]);
        fixture.batch(requested(delete("orders", None)));
        for round in 0..200 {
            let hosts: Vec<String> = (0..17).map(|host| format!("h{host}")).collect();
            let connect = hosts.iter().flat_map(|host| {
                let topic = format!("topic-{round}-{host}");
                [attach(host, 0), claim(host, (&topic, Some("a")))]
            });
            fixture.batch(connect.collect());
            fixture.batch(hosts.iter().map(|host| detach(host, 0)).collect());
        }
        let entries = fixture.entries();
        assert!(entries.len() <= 10_000);
        for kind in [ActionKind::Name, ActionKind::Nsqd] {
            let of_kind: Vec<&HistoryEntry> = entries
                .iter()
                .filter(|entry| entry.action.kind() == kind)
                .collect();
            assert_eq!(of_kind.len(), kind.max_entries(), "{kind:?}");
            // Each busy second ends with a hint.
            let omitted = Action::Omitted(kind);
            let omissions = of_kind.iter().filter(|entry| entry.action == omitted);
            assert!(omissions.count() >= kind.max_entries() / 16, "{kind:?}");
        }
        let deleted = entries.iter().find(|entry| entry.action == Action::Deleted);
        assert_eq!(deleted.unwrap().topic.as_deref(), Some("orders"));

        let evicted_before = |since| {
            let filter = HistoryFilter {
                since: Some(since),
                ..HistoryFilter::default()
            };
            fixture.db.history_gaps(&filter, u64::MAX).evicted_before
        };
        let (_, oldest) = fixture.db.history.of_kind(ActionKind::Nsqd).next().unwrap();
        assert_eq!(evicted_before(0), Some(oldest.at));
        assert_eq!(evicted_before(oldest.at + 1), None);
    }

    #[test]
    fn a_burst_is_a_gap_only_for_filters_that_could_select_its_entries() {
        let mut fixture = Fixture::with_history();
        fixture.batch((0..20).map(|n| create(&format!("t{n}"), None)).collect());
        let names_at = fixture.now;
        fixture.batch((0..20).map(|n| attach(&format!("h{n}"), 0)).collect());
        let all = HistoryFilter::default;
        let last = fixture.db.history.last_number;
        let of_topic = HistoryFilter {
            topic: Some("t19".into()),
            ..all()
        };
        let of_nsqd = HistoryFilter {
            producer: Some(producer("h19")),
            ..all()
        };
        let later = HistoryFilter {
            since: Some(fixture.now + 1),
            ..all()
        };
        let following = HistoryFilter {
            after: Some(last),
            ..all()
        };
        for (filter, next, omitted_at) in [
            (of_topic, last, Some(names_at)),
            (of_nsqd, last, Some(fixture.now)),
            (later, last, None),
            (following, last, None),
            (all(), 3, None),
        ] {
            let gaps = fixture.db.history_gaps(&filter, next);
            assert_eq!(gaps.omitted_at, omitted_at, "{filter:?}");
            assert_eq!(gaps.evicted_before, None);
        }
    }

    #[test]
    fn a_reader_continues_at_its_cursor() {
        let mut fixture = Fixture::with_history();
        for topic in ["a", "b", "c", "d"] {
            fixture.batch(vec![create(topic, None)]);
        }
        let topics = |filter: &HistoryFilter, limit| {
            let (entries, next) = fixture.db.history(filter, limit);
            let topics = entries.into_iter().filter_map(|(_, entry)| entry.topic);
            (topics.collect::<Vec<_>>(), next)
        };
        let all = HistoryFilter::default();
        assert_eq!(topics(&all, 2), (vec!["c".into(), "d".into()], 5));
        let mut after = HistoryFilter {
            after: Some(2),
            ..HistoryFilter::default()
        };
        assert_eq!(topics(&after, 2), (vec!["b".into(), "c".into()], 4));
        after.after = Some(4);
        assert_eq!(topics(&after, 2), (vec!["d".into()], 5));
        after.after = Some(5);
        assert_eq!(topics(&after, 2), (vec![], 5));
        let of_b = HistoryFilter {
            topic: Some("b".into()),
            ..HistoryFilter::default()
        };
        assert_eq!(topics(&of_b, 9), (vec!["b".into()], 5));
        let late = HistoryFilter {
            since: Some(fixture.now),
            ..HistoryFilter::default()
        };
        assert_eq!(topics(&late, 9), (vec!["d".into()], 5));
    }

    #[test]
    fn changes_of_operators_are_remembered_without_an_effect_on_the_registry() {
        let mut fixture = Fixture::with_history();
        let change = || "cluster remove c".to_string();
        fixture.batch(requested(Event::AdminAction { change: change() }));
        let entries = fixture.entries();
        let last = entries.last().unwrap();
        assert_eq!(last.action, Action::Administered);
        assert_eq!(last.change, Some(change()));
        assert_eq!(last.cause, Cause::Client(Some(client())));
        assert_eq!(last.member, Some(1));
    }

    #[test]
    fn an_nsqd_that_returns_to_its_claims_has_disconnected_and_connected() {
        let mut fixture = Fixture::with_history();
        fixture.batch(vec![attach("h1", 0), claim("h1", BILLING)]);
        fixture.batch(vec![vacate("h1", 0)]);
        fixture.batch(vec![attach("h1", 0)]);
        let actions: Vec<Action> = fixture
            .entries()
            .into_iter()
            .filter(|entry| entry.action.kind() == ActionKind::Nsqd)
            .map(|entry| entry.action)
            .collect();
        let expected = [Action::Connected, Action::Disconnected, Action::Connected];
        assert_eq!(actions, expected);
    }
}
