//! Finds gaps: declared channels that a connected nsqd has not registered, although it has registered their topic.
//!
//! An nsqd asks for channels only when it creates a topic, so such a channel misses that nsqd's messages.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::RegistrationDb;
use super::channels::ChannelRef;
use super::coverage::{ConnectedNsqd, MAX_CLAIMS_PER_STEP, MAX_PAIRS_PER_STEP};
use super::topic::Topic;
use crate::registry::rows::AttachmentNumber;
use crate::registry::values::{ProducerId, UnixMillis};

const MAX_CHANNELS_PER_STEP: usize = 128;

/// How many of the nsqds that lack a channel are named.
const MAX_EXAMPLES: usize = 10;

/// An nsqd registers its names one at a time. For this many milliseconds after it has connected, it counts as starting.
const START_PERIOD_MS: UnixMillis = 30_000;

/// The nsqds that lack one channel.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Gap {
    /// How many they are.
    pub nsqds: usize,
    /// How many of them may still be registering their channels.
    pub starting: usize,
    /// The first few of them.
    pub examples: Vec<ProducerId>,
}

/// The gaps, by topic and channel.
pub type Gaps = BTreeMap<(String, String), Gap>;

/// Limits a scan. An absent condition accepts all.
#[derive(Debug, Default)]
pub struct GapFilter {
    /// Only this topic.
    pub topic: Option<String>,
    /// Only this channel of `topic`, whether or not it is declared.
    pub channel: Option<String>,
    /// Only this nsqd.
    pub producer: Option<ProducerId>,
}

/// Finds gaps in steps of bounded work. The registry may change between the steps.
#[derive(Debug, Default)]
pub struct GapScan {
    filter: GapFilter,
    now: UnixMillis,
    /// The topic that is being examined, and the current page of its declared channels.
    page: Option<(String, Vec<String>)>,
    /// The last claim that was compared with the page, if there are more.
    claim_cursor: Option<AttachmentNumber>,
    found: Gaps,
}

impl GapScan {
    /// Starts a scan at this time of the cluster.
    pub fn new(filter: GapFilter, now: UnixMillis) -> GapScan {
        GapScan {
            filter,
            now,
            ..GapScan::default()
        }
    }

    /// Examines some more claims. Returns the result once all are examined.
    pub fn step(&mut self, db: &RegistrationDb) -> Option<Gaps> {
        self.step_with(db, |_, _, _| {})
    }

    /// Like [`step`](Self::step), and calls `on_gap` with each nsqd, topic and listed channel that the nsqd lacks. The
    /// channels of an nsqd and a topic come in order.
    pub fn step_with(
        &mut self,
        db: &RegistrationDb,
        mut on_gap: impl FnMut(&ProducerId, &Arc<str>, &Arc<str>),
    ) -> Option<Gaps> {
        if self.claim_cursor.is_none() {
            self.page = self.next_page(db);
        }
        let Some((name, channels)) = self.page.take() else {
            return Some(std::mem::take(&mut self.found));
        };
        let topic = db
            .topics
            .get_key_value(name.as_str())
            .filter(|_| !channels.is_empty());
        self.claim_cursor = topic
            .and_then(|(name, topic)| self.examine_claims(db, name, topic, &channels, &mut on_gap));
        self.page = Some((name, channels));
        None
    }

    fn next_page(&self, db: &RegistrationDb) -> Option<(String, Vec<String>)> {
        let (topic, after) = match (&self.page, &self.filter.topic) {
            (Some((topic, page)), _) if page.len() == MAX_CHANNELS_PER_STEP => (topic, page.last()),
            (Some(_), Some(_)) => return None,
            (None, Some(topic)) => (topic, None),
            (page, None) => {
                let last = page.as_ref().map(|(topic, _)| topic);
                (db.retention.pinned_topic_after(last)?, None)
            }
        };
        let channels = match &self.filter.channel {
            Some(channel) => vec![channel.clone()],
            None => db
                .retention
                .declared_channels_after(topic, after)
                .take(MAX_CHANNELS_PER_STEP)
                .cloned()
                .collect(),
        };
        Some((topic.clone(), channels))
    }

    /// Compares the next claims of a topic with these channels. Returns the cursor if there are more claims.
    fn examine_claims(
        &mut self,
        db: &RegistrationDb,
        name: &Arc<str>,
        topic: &Topic,
        channels: &[String],
        on_gap: &mut impl FnMut(&ProducerId, &Arc<str>, &Arc<str>),
    ) -> Option<AttachmentNumber> {
        // A declared channel that was deleted is not listed, and every nsqd lacks it.
        let listed: Vec<Option<ChannelRef<'_>>> = channels
            .iter()
            .map(|channel| topic.channels.find(channel))
            .collect();
        let are_all_listed = listed.iter().all(Option::is_some);
        let (claims, mut next) =
            topic.claims_after(self.claim_cursor.as_ref(), MAX_CLAIMS_PER_STEP);
        let mut suspects = Vec::new();
        for (number, claim) in claims {
            // Most nsqds have all channels of their topics.
            if are_all_listed && claim.channels.len() == topic.channels.len() {
                continue;
            }
            let only = self.filter.producer.as_ref();
            let nsqd = db.connected_nsqd(topic, *number);
            suspects.extend(nsqd.filter(|nsqd| only.is_none_or(|id| *id == nsqd.producer.row.id)));
            if suspects.len() * channels.len() >= MAX_PAIRS_PER_STEP {
                next = Some(*number);
                break;
            }
        }
        for (channel, listed) in channels.iter().zip(listed) {
            let lacks = |suspect: &&ConnectedNsqd<'_>| {
                listed.is_none_or(|listed| !suspect.has_claimed(listed))
            };
            let mut lacking = suspects.iter().filter(lacks).peekable();
            if lacking.peek().is_some() {
                let gap = self
                    .found
                    .entry((name.to_string(), channel.clone()))
                    .or_default();
                for suspect in lacking {
                    gap.add(suspect, self.now);
                    if let Some(listed) = listed {
                        on_gap(&suspect.producer.row.id, name, listed.name);
                    }
                }
            }
        }
        next
    }
}

impl Gap {
    fn add(&mut self, nsqd: &ConnectedNsqd<'_>, now: UnixMillis) {
        self.nsqds += 1;
        self.starting += usize::from(now.saturating_sub(nsqd.connected_at) < START_PERIOD_MS);
        if self.examples.len() < MAX_EXAMPLES {
            self.examples.push(nsqd.producer.row.id.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::registry::fixture::*;

    const BILLING: Name = ("orders", Some("billing"));

    fn scan(fixture: &Fixture, filter: GapFilter, now: UnixMillis) -> Gaps {
        let mut scan = GapScan::new(filter, now);
        std::iter::repeat_with(|| scan.step(&fixture.db))
            .flatten()
            .next()
            .unwrap()
    }

    /// Each gap as `CHANNEL HOST...`.
    fn lacking(fixture: &Fixture, filter: GapFilter) -> Vec<String> {
        let describe = |((_, channel), gap): ((String, String), Gap)| {
            assert_eq!(gap.nsqds, gap.examples.len());
            gap.examples
                .iter()
                .fold(channel, |text, id| text + " " + &id.broadcast_address)
        };
        scan(fixture, filter, 0).into_iter().map(describe).collect()
    }

    #[test]
    fn a_gap_needs_a_declaration_and_a_connected_nsqd_with_the_topic() {
        let mut fixture = Fixture::with_history();
        fixture.apply(
            1,
            vec![
                declare("shop", BILLING, true),
                pin(("orders", Some("pinned")), true),
                pin(("audit", None), true),
            ],
        );
        fixture.register(&[1, 2], "lacks", ("orders", Some("undeclared")));
        fixture.register(&[1, 2], "has", ("orders", None));
        fixture.claim(2, "has", BILLING);
        fixture.register(&[1], "other", ("mails", None));
        fixture.register(&[3], "absent", ("orders", None));
        fixture.register(&[3], "lacks", BILLING);
        fixture.restart(3);
        assert_eq!(lacking(&fixture, GapFilter::default()), ["billing lacks"]);

        let filter = |topic: &str, channel: Option<&str>, host: Option<&str>| GapFilter {
            topic: Some(topic.into()),
            channel: channel.map(Into::into),
            producer: host.map(producer),
        };
        assert_eq!(
            lacking(&fixture, filter("orders", Some("undeclared"), None)),
            ["undeclared has"]
        );
        assert!(lacking(&fixture, filter("audit", None, None)).is_empty());
        assert!(lacking(&fixture, filter("orders", None, Some("has"))).is_empty());

        fixture.apply(1, vec![delete("orders", Some("billing"))]);
        assert_eq!(
            lacking(&fixture, GapFilter::default()),
            ["billing lacks has"]
        );
    }

    #[test]
    fn an_nsqd_is_starting_until_its_oldest_connection_has_had_time_to_register() {
        let mut fixture = Fixture::with_history();
        fixture.apply(1, vec![declare("shop", BILLING, true)]);
        for (member, at) in [(1, START_PERIOD_MS), (2, 0)] {
            fixture.apply(
                member,
                vec![attach("h1", at), claim("h1", ("orders", None))],
            );
        }
        for (now, starting) in [(START_PERIOD_MS - 1, 1), (START_PERIOD_MS, 0)] {
            let (_, gap) = scan(&fixture, GapFilter::default(), now)
                .pop_first()
                .unwrap();
            assert_eq!((gap.nsqds, gap.starting), (1, starting));
        }
    }

    #[test]
    fn steps_count_each_pair_once() {
        let (channels, nsqds) = (MAX_CHANNELS_PER_STEP + 1, MAX_CLAIMS_PER_STEP + 1);
        let mut fixture = Fixture::with_history();
        let declare = |number| declare("shop", ("orders", Some(format!("c{number}").leak())), true);
        fixture.apply(1, (0..channels).map(declare).collect());
        let register = |host: String| [attach(&host, 0), claim(&host, ("orders", Some("c0")))];
        fixture.apply(
            1,
            (0..nsqds)
                .flat_map(|number| register(format!("h{number}")))
                .collect(),
        );
        let gaps = scan(&fixture, GapFilter::default(), 0);
        assert_eq!(gaps.len(), channels - 1);
        assert!(
            gaps.values()
                .all(|gap| gap.nsqds == nsqds && gap.examples.len() == MAX_EXAMPLES)
        );
    }
}
