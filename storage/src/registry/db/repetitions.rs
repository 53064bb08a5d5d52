//! Finds the entries of the history that repeat an unregistration. PURE.
//!
//! An nsqd sends each UNREGISTER to all its members, and each of them records it.

use std::collections::{BTreeMap, BTreeSet};

use super::history::History;
use crate::registry::history::{Action, ActionKind};
use crate::registry::values::{MemberId, UnixMillis};

/// The members record one UNREGISTER within this many milliseconds of each other. nsqd waits up to a second for each.
const MAX_REPETITION_DELAY_MS: UnixMillis = 10_000;

/// The unregistrations of one name by one nsqd that have followed each other closely.
#[derive(Default)]
struct Series {
    last_at: UnixMillis,
    counts: BTreeMap<Option<MemberId>, usize>,
}

impl History {
    /// The numbers of the entries for unregistrations that another member has recorded before.
    pub(super) fn repetitions(&self) -> BTreeSet<u64> {
        let mut all_series = BTreeMap::<_, Series>::new();
        let mut repetitions = BTreeSet::new();
        for (number, entry) in self.of_kind(ActionKind::Name) {
            if entry.action != Action::Unregistered {
                continue;
            }
            let series = all_series
                .entry((&entry.producer, &entry.topic, &entry.channel))
                .or_default();
            if entry.at.abs_diff(series.last_at) > MAX_REPETITION_DELAY_MS {
                series.counts.clear();
            }
            series.last_at = entry.at;
            // A near member can record a second UNREGISTER before a distant one has recorded the first.
            let shown = series.counts.values().copied().max().unwrap_or(0);
            let count = series.counts.entry(entry.member).or_default();
            *count += 1;
            if *count <= shown {
                repetitions.insert(*number);
            }
        }
        repetitions
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::registry::db::HistoryFilter;
    use crate::registry::fixture::Fixture;

    #[test]
    fn each_unregistration_is_selected_once() {
        let mut fixture = Fixture::with_history();
        // The pause before the UNREGISTER, its member, nsqd and topic, and whether it is a new one.
        for (pause, member, host, topic, is_new) in [
            (0, 1, "h1", "orders", true),
            (0, 2, "h2", "orders", true),
            (0, 2, "h1", "mails", true),
            (0, 1, "h1", "orders", true),
            (0, 2, "h1", "orders", false),
            (MAX_REPETITION_DELAY_MS, 2, "h1", "orders", false),
            (MAX_REPETITION_DELAY_MS + 1, 3, "h1", "orders", true),
        ] {
            fixture.now += pause;
            fixture.register(&[member], host, (topic, None));
            let (_, cursor) = fixture.db.history(&HistoryFilter::default(), 1);
            fixture.release(member, host, (topic, None));
            for (is_distinct, expected) in [(false, 1), (true, usize::from(is_new))] {
                let filter = HistoryFilter {
                    after: Some(cursor),
                    is_distinct,
                    ..HistoryFilter::default()
                };
                let (entries, _) = fixture.db.history(&filter, 10);
                assert_eq!(entries.len(), expected, "{pause} {member} {host} {topic}");
            }
        }
    }
}
