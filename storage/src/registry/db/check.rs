//! Checks a whole registry: every index against its contents, every count, every hash.
//!
//! This takes time proportional to the registry, so only debug builds do it, for a sample of small
//! registries.

use std::collections::{BTreeMap, BTreeSet};

use super::load::topic_hash;
use super::{Attachment, RegistrationDb, expect_entry, expect_found};
use crate::encoding::encode;
use crate::error::{Error, Result};
use crate::registry::db::attachments::origin_entry;
use crate::registry::db::topic::Topic;
use crate::registry::rows::row_hash;
use crate::registry::values::is_ephemeral;

/// Only registries with at most this many rows are checked.
const MAX_CHECKED_ROWS: usize = 64;

/// One in this many states is checked: enough for tests, without slowing them down.
const CHECK_ONE_IN: u128 = 5;

impl RegistrationDb {
    /// Checks this registry if it is small and part of the sample.
    pub(super) fn check_sampled(&self) -> Result<()> {
        let of_topics = self.topics.len() + self.channel_count + self.claim_count;
        let others = self.deleted_channels.len() + self.history.len() + self.retention.len();
        let row_count = self.attachments.len() + of_topics + others;
        if row_count <= MAX_CHECKED_ROWS && self.state_hash.is_multiple_of(CHECK_ONE_IN) {
            self.check()
        } else {
            Ok(())
        }
    }

    fn check(&self) -> Result<()> {
        self.check_producers()?;
        self.check_attachments()?;
        self.check_topics()?;
        self.check_counts()?;
        let mut hash = self
            .topics
            .values()
            .fold(0_u128, |sum, topic| sum.wrapping_add(topic.hash));
        for row in self.rows() {
            hash = hash.wrapping_add(row_hash(&row.key(), &row.value()?));
        }
        ensure_equal(
            "the state hash and that of all facts",
            &self.state_hash,
            &hash,
        )
    }

    /// Checks the index of producers by address, and each producer's attachments.
    fn check_producers(&self) -> Result<()> {
        let numbers: BTreeMap<_, _> = self
            .producers
            .iter()
            .map(|(number, producer)| (&producer.row.id, number))
            .collect();
        ensure_equal(
            "the index of producers and producers",
            &self.producers_by_id.iter().collect(),
            &numbers,
        )?;
        for (number, producer) in self.producers.iter() {
            let is_own = |attachment: &&Attachment| attachment.row.producer == *number;
            let all = self.attachments.values().filter(is_own).count();
            let counted = producer.attachments.len();
            ensure_equal(
                "a producer's attachments and their number",
                &all,
                &(counted + producer.leaving_count as usize),
            )?;
            if all == 0 {
                return Err(Error::invariant(format!(
                    "producer {number} has no attachment"
                )));
            }
            for (member, attachment) in &producer.attachments {
                let row = &expect_entry(&self.attachments, attachment, "attachment")?.row;
                ensure_equal(
                    "a producer's attachment and its row",
                    &(*number, *member, false),
                    &(row.producer, row.member, row.is_leaving),
                )?;
            }
        }
        Ok(())
    }

    /// Checks the indexes of attachments by member and of ended ones, and the topics that each
    /// claims.
    fn check_attachments(&self) -> Result<()> {
        let mut leaving = BTreeSet::new();
        let mut of_members: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
        for (number, attachment) in self.attachments.iter() {
            let row = &attachment.row;
            if row.is_leaving {
                leaving.insert(*number);
            } else {
                let of_member = of_members.entry(row.member).or_default();
                of_member.insert((row.incarnation, *number));
            }
            let claimed: BTreeSet<_> = self
                .topics
                .iter()
                .filter(|(_, topic)| topic.claims.contains_key(number))
                .map(|(name, _)| name.clone())
                .collect();
            ensure_equal(
                "an attachment's topics and its claims",
                &attachment.topics,
                &claimed,
            )?;
        }
        let by_origin = self
            .attachments
            .iter()
            .filter_map(|(number, attachment)| origin_entry(*number, &attachment.row));
        ensure_equal(
            "the index by origin and attachments",
            &self.by_origin,
            &by_origin.collect(),
        )?;
        ensure_equal(
            "the index of ended attachments and attachments",
            &self.leaving,
            &leaving,
        )?;
        for (id, member) in &self.members {
            let expected = of_members.remove(id).unwrap_or_default();
            ensure_equal(
                "a member's attachments and attachments",
                &member.attachments,
                &expected,
            )?;
        }
        match of_members.first_key_value() {
            None => Ok(()),
            Some((member, _)) => Err(Error::invariant(format!(
                "member {member} has attachments but no entry"
            ))),
        }
    }

    /// Checks each topic, and the indexes of topics.
    fn check_topics(&self) -> Result<()> {
        let (mut releasing, mut topics_with_releases) = (BTreeSet::new(), BTreeSet::new());
        for (name, topic) in self.topics.iter() {
            topic.check(name)?;
            for (number, claim) in &topic.claims {
                let attachment = expect_entry(&self.attachments, number, "attachment")?;
                if claim.releasing && !attachment.row.is_leaving {
                    releasing.insert((name.clone(), *number));
                }
            }
            for producer in topic.tombstones.keys() {
                let mut claimants = topic.claims.keys();
                let of_producer = |number| {
                    let attachment = self.attachments.get(number);
                    attachment.is_some_and(|attachment| attachment.row.producer == *producer)
                };
                if !claimants.any(of_producer) {
                    let what = format!("a tombstone of producer {producer} outlives its claims");
                    return Err(Error::invariant(what));
                }
            }
            if !topic.released.is_empty() {
                topics_with_releases.insert(name.clone());
            }
        }
        ensure_equal(
            "the index of releasing claims and claims",
            &self.releasing,
            &releasing,
        )?;
        ensure_equal(
            "the index of topics with releases and topics",
            &self.topics_with_releases,
            &topics_with_releases,
        )
    }

    fn check_counts(&self) -> Result<()> {
        let channels: usize = self.topics.values().map(|topic| topic.channels.len()).sum();
        ensure_equal(
            "the count of channels and channels",
            &self.channel_count,
            &channels,
        )?;
        let claims: usize = self
            .topics
            .values()
            .flat_map(|topic| topic.claims.values())
            .map(|claim| 1 + claim.channels.len())
            .sum();
        ensure_equal("the count of claims and claims", &self.claim_count, &claims)
    }
}

impl Topic {
    fn check(&self, name: &str) -> Result<()> {
        let packed = encode("a topic", &self.to_packed())?;
        ensure_equal(
            "a topic's hash and that of its facts",
            &self.hash,
            &topic_hash(name, &packed)?,
        )?;
        if !self.channels.slots_are_consistent() {
            let what = format!("the places of the channels of {name} are wrong");
            return Err(Error::invariant(what));
        }
        let mut counts: BTreeMap<&str, u32> = BTreeMap::new();
        for claim in self.claims.values() {
            for channel in claim.channels.names(&self.channels) {
                expect_found(self.channels.find(channel), channel, "claimed channel")?;
                if is_ephemeral(channel) {
                    *counts.entry(channel).or_default() += 1;
                }
            }
        }
        for channel in self.channels.names() {
            let count = self.channels.claim_count(channel);
            let claimed = counts.get(&**channel).copied().unwrap_or_default();
            let what = "a channel's count of claims and claims";
            ensure_equal(what, &count, &Some(claimed))?;
        }
        Ok(())
    }
}

fn ensure_equal<T: PartialEq + std::fmt::Debug>(
    what: &str,
    actual: &T,
    expected: &T,
) -> Result<()> {
    if actual == expected {
        Ok(())
    } else {
        Err(Error::invariant(format!(
            "{what} differ: {actual:?} and {expected:?}"
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::registry::fixture::{Fixture, detach};

    /// One producer that claims a persistent and an ephemeral channel.
    fn registry() -> Fixture {
        let mut fixture = Fixture::new();
        fixture.register(&[1], "h1", ("orders", Some("archive")));
        fixture.claim(1, "h1", ("orders", Some("tail#ephemeral")));
        fixture
    }

    #[test]
    fn every_broken_index_is_detected() {
        let corruptions: [fn(&mut RegistrationDb); 12] = [
            |db| db.producers_by_id = Default::default(),
            |db| db.members.values_mut().for_each(|m| m.attachments.clear()),
            |db| db.members.clear(),
            |db| db.producers.get_mut(&0).unwrap().leaving_count = 1,
            |db| db.producers.get_mut(&0).unwrap().attachments.clear(),
            |db| db.attachments.get_mut(&0).unwrap().topics.clear(),
            |db| {
                db.leaving.insert(0);
            },
            |db| {
                db.releasing.insert(("orders".into(), 0));
            },
            |db| {
                db.topics_with_releases.insert("orders".into());
            },
            |db| db.claim_count += 1,
            |db| db.channel_count -= 1,
            |db| db.state_hash += 1,
        ];
        registry().db.check().unwrap();
        for (number, change) in corruptions.iter().enumerate() {
            let mut db = registry().db;
            change(&mut db);
            let error = db.check().expect_err(&format!("break {number}"));
            assert!(matches!(error, Error::Invariant { .. }), "{error}");
        }
    }

    #[test]
    fn every_broken_topic_is_detected() {
        let corruptions: [fn(&mut Topic); 4] = [
            |topic| topic.hash += 1,
            |topic| *topic.channels.claim_count_mut("tail#ephemeral").unwrap() += 1,
            |topic| {
                topic.channels.remove("archive");
            },
            |topic| {
                topic.tombstones.insert(7, 0);
            },
        ];
        for (number, change) in corruptions.iter().enumerate() {
            let mut db = registry().db;
            change(db.topics.get_mut("orders").unwrap());
            let error = db.check().expect_err(&format!("break {number}"));
            assert!(matches!(error, Error::Invariant { .. }), "{error}");
        }
    }

    #[test]
    fn a_violated_invariant_is_a_one_line_error() {
        let mut fixture = registry();
        fixture.db.attachments.clear();
        let proposal = fixture.next_batch(1, vec![detach("h1", 0)]);
        let error = fixture.db.apply(&proposal).unwrap_err().to_string();
        let what = "invariant violated: attachment 0 is indexed but missing";
        assert!(error.starts_with(what), "{error}");
        assert!(error.contains("Restart this member"), "{error}");
        assert!(!error.contains('\n'), "{error}");
    }
}
