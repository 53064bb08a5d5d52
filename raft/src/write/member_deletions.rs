//! Withdraws the deletions that members propose by themselves, if a use of the name has overtaken them. PURE.
//!
//! A member deletes a name only if it is idle in its own registry, which can be behind. The events of a deletion have no
//! condition, so the leader checks it again, right before the entry goes into the log.

use std::cell::LazyCell;
use std::collections::BTreeSet;

use raftlookupd_storage::event::{Event, MemberBatch};
use raftlookupd_storage::registry::db::RegistrationDb;

use super::requests::withdraw;

/// A topic, or one of its channels.
type Name<'a> = (&'a str, Option<&'a str>);

/// What a member knows when it is about to append an entry.
#[derive(Debug)]
pub struct LeaderState<'a> {
    /// The index of the last entry in its log; `None` unless it leads.
    pub last_index: Option<u64>,
    /// An index up to which `db` has the entries.
    pub applied_index: u64,
    /// Its registry.
    pub db: &'a RegistrationDb,
}

impl LeaderState<'_> {
    /// Whether a name is known to be idle after all entries of the log.
    pub fn is_idle(&self, topic: &str, channel: Option<&str>) -> bool {
        // A new leader may not have applied its predecessor's entries.
        self.last_index
            .is_some_and(|index| index <= self.applied_index)
            && self.db.is_idle(topic, channel)
    }
}

/// Withdraws the members' own deletions of names that are not idle, or that these batches use. `is_idle` must consider all
/// earlier entries of the log, and return `false` if it cannot.
pub fn withdraw_overtaken_deletions(
    batches: &mut [MemberBatch],
    is_idle: impl Fn(&str, Option<&str>) -> bool,
) {
    let overtaken = find_overtaken(batches, is_idle);
    for (index, position) in overtaken {
        withdraw(&mut batches[index].events, position);
    }
}

/// Returns the index of each such deletion's batch, and its position there.
fn find_overtaken(
    batches: &[MemberBatch],
    is_idle: impl Fn(&str, Option<&str>) -> bool,
) -> Vec<(usize, usize)> {
    // Most entries have no such deletion.
    let kept = LazyCell::new(|| KeptNames::of(batches));
    let mut overtaken = Vec::new();
    for (index, batch) in batches.iter().enumerate() {
        for (position, pair) in (1..).zip(batch.events.windows(2)) {
            if let Some(name @ (topic, channel)) = deleted_by_member(pair)
                && (kept.contains(name) || !is_idle(topic, channel))
            {
                overtaken.push((index, position));
            }
        }
    }
    overtaken
}

/// The name that the second of two events deletes, if the first says that a member has requested this.
fn deleted_by_member(pair: &[Event]) -> Option<Name<'_>> {
    match pair {
        [Event::RequestedBy { client }, event] if client.is_member() => match event {
            Event::DeleteTopic { topic } => Some((topic, None)),
            Event::DeleteChannel { topic, channel } => Some((topic, Some(channel))),
            _ => None,
        },
        _ => None,
    }
}

/// The names that an entry uses.
#[derive(Default)]
struct KeptNames<'a> {
    names: BTreeSet<Name<'a>>,
    /// A topic's pin covers its channels.
    pinned_topics: BTreeSet<&'a str>,
}

impl<'a> KeptNames<'a> {
    fn of(batches: &'a [MemberBatch]) -> Self {
        let mut kept = KeptNames::default();
        for event in batches.iter().flat_map(|batch| &batch.events) {
            let Some((topic, channel)) = event.used_name() else {
                continue;
            };
            // A channel keeps its topic.
            kept.names.extend([(topic, channel), (topic, None)]);
            if matches!(event, Event::Pin { channel: None, .. }) {
                kept.pinned_topics.insert(topic);
            }
        }
        kept
    }

    fn contains(&self, name @ (topic, _): Name<'a>) -> bool {
        self.names.contains(&name) || self.pinned_topics.contains(topic)
    }
}

#[cfg(test)]
mod tests {
    use raftlookupd_storage::event::Proposal;
    use raftlookupd_storage::registry::values::Requester;

    use super::*;
    use crate::write::requests::WITHDRAWN_EVENT;

    /// An event such as `pin t/c`.
    fn event(text: &str) -> Event {
        let (verb, name) = text.split_once(' ').unwrap();
        let mut parts = name.split('/').map(String::from);
        match (verb, parts.next().unwrap(), parts.next()) {
            ("delete", topic, None) => Event::DeleteTopic { topic },
            ("delete", topic, Some(channel)) => Event::DeleteChannel { topic, channel },
            ("create", topic, None) => Event::CreateTopic { topic },
            ("create", topic, Some(channel)) => Event::CreateChannel { topic, channel },
            (_, topic, channel) => Event::Pin {
                topic,
                channel,
                pinned: verb == "pin",
            },
        }
    }

    /// Whether a deletion is withdrawn from an entry in which another member's batch has this event.
    fn is_withdrawn(client: Requester, deletion: &str, other: &str, is_idle: bool) -> bool {
        let events = vec![Event::RequestedBy { client }, event(deletion)];
        let mut batches =
            [(1, events.clone()), (2, vec![event(other)])].map(|(member, events)| MemberBatch {
                member,
                incarnation: 1,
                sequence: 1,
                at: 0,
                events,
            });
        withdraw_overtaken_deletions(&mut batches, |_, _| is_idle);
        assert_eq!(batches[1].events, [event(other)]);
        let is_withdrawn = batches[0].events == [WITHDRAWN_EVENT; 2];
        assert!(is_withdrawn || batches[0].events == events);
        is_withdrawn
    }

    #[test]
    fn a_members_deletion_is_withdrawn_only_if_its_name_is_in_use() {
        for (deletion, other, is_idle, expected) in [
            ("delete t/c", "create u/c", true, false),
            ("delete t/c", "create u/c", false, true),
            ("delete t/c", "create t/c", true, true),
            ("delete t/c", "create t/d", true, false),
            ("delete t/c", "create t", true, false),
            ("delete t/c", "pin t", true, true),
            ("delete t/c", "pin t/c", true, true),
            ("delete t/c", "pin t/d", true, false),
            ("delete t/c", "unpin t", true, false),
            ("delete t", "create t/d", true, true),
            ("delete t", "create u", true, false),
        ] {
            let found = is_withdrawn(Requester::member(None), deletion, other, is_idle);
            assert_eq!(found, expected, "{deletion} beside {other}");
        }
    }

    #[test]
    fn only_a_leader_that_has_applied_its_whole_log_calls_a_name_idle() {
        let mut db = RegistrationDb::new();
        let events = ["create idle", "create pinned", "pin pinned"]
            .map(event)
            .into();
        let batches = vec![MemberBatch {
            member: 1,
            incarnation: 1,
            sequence: 1,
            at: 0,
            events,
        }];
        db.apply(&Proposal {
            batches,
            leader_events: Vec::new(),
        })
        .unwrap();
        for (last_index, topic, expected) in [
            (Some(7), "idle", true),
            (Some(7), "pinned", false),
            (Some(8), "idle", false),
            (None, "idle", false),
        ] {
            let leader = LeaderState {
                last_index,
                applied_index: 7,
                db: &db,
            };
            assert_eq!(
                leader.is_idle(topic, None),
                expected,
                "{last_index:?} {topic}"
            );
        }
    }

    #[test]
    fn a_clients_deletion_has_no_condition() {
        let client = Requester {
            address: "10.0.0.9:50000".into(),
            token: None,
        };
        assert!(!is_withdrawn(client, "delete t/c", "pin t/c", false));
    }
}
