//! Holds the channels of a topic, and which of them an attachment claims.
//!
//! Nearly all topics have a few channels, and all of their nsqds claim them. The first channels of a topic therefore
//! have a *slot* each, and a claim of them is one bit. Claims of further channels overflow into sets of names. Members
//! with the same registry may have assigned slots differently, so no query result, hash or amount of work may depend on
//! slots.

use std::sync::Arc;

use crate::compact_map::CompactMap;
use crate::registry::values::is_ephemeral;

/// The number of slots, which are the bits of [`ClaimedChannels::slot_bits`].
const SLOT_COUNT: u8 = 64;

/// The channels of a topic.
#[derive(Debug, Default)]
pub(super) struct Channels {
    by_name: CompactMap<Arc<str>, Channel>,
    /// The channel in each slot that was ever used.
    slots: Vec<Option<Arc<str>>>,
}

#[derive(Debug)]
struct Channel {
    slot: Option<u8>,
    /// The number of claims of an ephemeral channel. For other channels it stays 0.
    claim_count: u32,
}

/// A reference to a channel that exists.
#[derive(Debug, Clone, Copy)]
pub(super) struct ChannelRef<'a> {
    pub(super) name: &'a Arc<str>,
    slot: Option<u8>,
}

fn channel_ref<'a>((name, channel): (&'a Arc<str>, &Channel)) -> ChannelRef<'a> {
    let slot = channel.slot;
    ChannelRef { name, slot }
}

impl Channels {
    pub(super) fn len(&self) -> usize {
        self.by_name.len()
    }

    /// All names, in order.
    pub(super) fn names(&self) -> impl ExactSizeIterator<Item = &Arc<str>> {
        self.by_name.keys()
    }

    /// The names after this one, or all, in order.
    pub(super) fn names_after(&self, name: Option<&str>) -> impl Iterator<Item = &Arc<str>> {
        self.by_name.iter_after(name).map(|(name, _)| name)
    }

    pub(super) fn find(&self, name: &str) -> Option<ChannelRef<'_>> {
        self.by_name.get_key_value(name).map(channel_ref)
    }

    /// All channels, in order.
    pub(super) fn iter(&self) -> impl Iterator<Item = ChannelRef<'_>> {
        self.by_name.iter().map(channel_ref)
    }

    /// Whether the slots and the channels refer to each other.
    pub(super) fn slots_are_consistent(&self) -> bool {
        let at = |slot: u8| self.slots.get(usize::from(slot))?.as_ref();
        let mut all = self.iter();
        let slotted = self.iter().filter(|channel| channel.slot.is_some());
        all.all(|channel| {
            channel
                .slot
                .is_none_or(|slot| at(slot) == Some(channel.name))
        }) && self.slots.iter().flatten().count() == slotted.count()
    }

    /// The position of each channel in the order of their names.
    pub(super) fn positions(&self) -> ChannelPositions<'_> {
        let names: Vec<&str> = self.names().map(|name| &**name).collect();
        let position = |name: &Option<Arc<str>>| position(&names, name.as_deref()?);
        let slotted = self.slots.iter().map(position).collect();
        ChannelPositions {
            names,
            by_slot: slotted,
        }
    }

    /// The number of claims of an ephemeral channel, to be changed; `None` if it does not exist.
    pub(super) fn claim_count_mut(&mut self, name: &str) -> Option<&mut u32> {
        self.by_name
            .get_mut(name)
            .map(|channel| &mut channel.claim_count)
    }

    /// The number of claims of an ephemeral channel.
    pub(super) fn claim_count(&self, name: &str) -> Option<u32> {
        self.by_name.get(name).map(|channel| channel.claim_count)
    }

    /// Adds a channel that does not exist.
    pub(super) fn insert(&mut self, name: Arc<str>) {
        let free = self.slots.iter().position(Option::is_none);
        let slot = free.unwrap_or(self.slots.len());
        let slot = u8::try_from(slot).ok().filter(|slot| *slot < SLOT_COUNT);
        match slot.and_then(|slot| self.slots.get_mut(usize::from(slot))) {
            Some(free) => *free = Some(name.clone()),
            None if slot.is_some() => {
                // Most topics have very few channels, and spare capacity would be wasted in each of them.
                self.slots.reserve_exact(1);
                self.slots.push(Some(name.clone()));
            }
            None => {}
        }
        let replaced = self.by_name.insert(
            name,
            Channel {
                slot,
                claim_count: 0,
            },
        );
        debug_assert!(replaced.is_none(), "a channel is created twice");
    }

    /// Removes a channel without claims. Returns whether it existed.
    pub(super) fn remove(&mut self, name: &str) -> bool {
        let Some(channel) = self.by_name.remove(name) else {
            return false;
        };
        let slot = channel.slot.map(usize::from);
        if let Some(taken) = slot.and_then(|slot| self.slots.get_mut(slot)) {
            // No claim has this bit set any longer, so the next channel in the slot inherits no claims.
            *taken = None;
        }
        true
    }
}

impl FromIterator<Arc<str>> for Channels {
    fn from_iter<I: IntoIterator<Item = Arc<str>>>(names: I) -> Self {
        let mut slotted = Vec::new();
        let all = (0..)
            .zip(names)
            .map(|(slot, name): (usize, Arc<str>)| {
                let slot = u8::try_from(slot).ok().filter(|slot| *slot < SLOT_COUNT);
                if slot.is_some() {
                    slotted.push(Some(name.clone()));
                }
                (
                    name,
                    Channel {
                        slot,
                        claim_count: 0,
                    },
                )
            })
            .collect();
        slotted.shrink_to_fit();
        Channels {
            by_name: all,
            slots: slotted,
        }
    }
}

/// The position of each channel of a topic in the order of their names.
pub(super) struct ChannelPositions<'a> {
    pub(super) names: Vec<&'a str>,
    /// The position of the channel in each slot.
    by_slot: Vec<Option<u32>>,
}

fn position(names: &[&str], name: &str) -> Option<u32> {
    let position = names.binary_search(&name).ok()?;
    u32::try_from(position).ok()
}

/// The channels of one topic that an attachment claims.
#[derive(Debug, Default)]
pub(super) struct ClaimedChannels {
    /// One bit for each slot.
    slot_bits: u64,
    overflow: Option<Box<OverflowChannels>>,
}

/// Claimed channels without a slot.
#[derive(Debug, Default)]
struct OverflowChannels {
    persistent: CompactMap<Arc<str>, ()>,
    /// The sum of the row hashes of the persistent channels, so that all of them can be subtracted from the state hash
    /// without visiting each one.
    hash_sum: u128,
    ephemeral: CompactMap<Arc<str>, ()>,
}

impl OverflowChannels {
    fn names(&self) -> impl Iterator<Item = &Arc<str>> {
        self.persistent.keys().chain(self.ephemeral.keys())
    }

    fn len(&self) -> usize {
        self.persistent.len() + self.ephemeral.len()
    }
}

impl ClaimedChannels {
    pub(super) fn contains(&self, channel: ChannelRef<'_>) -> bool {
        match (channel.slot, &self.overflow) {
            (Some(slot), _) => self.slot_bits & bit(slot) != 0,
            (None, Some(overflow)) => {
                let name = &**channel.name;
                overflow.persistent.contains_key(name) || overflow.ephemeral.contains_key(name)
            }
            (None, None) => false,
        }
    }

    pub(super) fn len(&self) -> usize {
        let overflow = self.overflow.as_ref().map_or(0, |overflow| overflow.len());
        self.slot_bits.count_ones() as usize + overflow
    }

    /// The number of rows that removing all these claims is charged as. It is at least the number that
    /// [`Self::hash_sum`] visits, and the same at all members.
    pub(super) fn removal_cost(&self) -> usize {
        self.len().min(usize::from(SLOT_COUNT))
    }

    /// Adds a channel that is not claimed. `hash` gives the hash of the claim's row.
    pub(super) fn insert(&mut self, channel: ChannelRef<'_>, hash: impl FnOnce() -> u128) {
        debug_assert!(
            !self.contains(channel),
            "{} is claimed already",
            channel.name
        );
        if let Some(slot) = channel.slot {
            self.slot_bits |= bit(slot);
            return;
        }
        let overflow = self.overflow.get_or_insert_default();
        if is_ephemeral(channel.name) {
            // Ephemeral channels are released one by one, so they stay out of the sum.
            overflow.ephemeral.insert(channel.name.clone(), ());
        } else {
            overflow.hash_sum = overflow.hash_sum.wrapping_add(hash());
            overflow.persistent.insert(channel.name.clone(), ());
        }
    }

    /// Removes a claimed channel. `hash` is that of the claim's row.
    pub(super) fn remove(&mut self, channel: ChannelRef<'_>, hash: u128) {
        debug_assert!(self.contains(channel), "{} is not claimed", channel.name);
        if let Some(slot) = channel.slot {
            self.slot_bits &= !bit(slot);
            return;
        }
        let Some(overflow) = &mut self.overflow else {
            return;
        };
        if overflow.persistent.remove(channel.name).is_some() {
            overflow.hash_sum = overflow.hash_sum.wrapping_sub(hash);
        } else {
            overflow.ephemeral.remove(channel.name);
        }
        if overflow.len() == 0 {
            self.overflow = None;
        }
    }

    /// The claimed channels, in no particular order. `all` holds the topic's channels.
    pub(super) fn names<'a>(&'a self, all: &'a Channels) -> impl Iterator<Item = &'a Arc<str>> {
        let overflow = self.overflow.iter().flat_map(|overflow| overflow.names());
        self.slotted_names(all).chain(overflow)
    }

    /// The positions of the claimed channels, in order.
    pub(super) fn positions(&self, of: &ChannelPositions<'_>) -> Vec<u32> {
        let slotted = of
            .by_slot
            .iter()
            .zip(0..)
            .filter(|(_, slot)| self.slot_bits & bit(*slot) != 0);
        let overflow = self
            .overflow
            .iter()
            .flat_map(|overflow| overflow.names())
            .map(|name| position(&of.names, name));
        let mut all: Vec<u32> = slotted
            .map(|(position, _)| *position)
            .chain(overflow)
            .flatten()
            .collect();
        all.sort_unstable();
        all
    }

    /// At most `limit` of the claimed channels after `name`, in order.
    pub(super) fn names_after(
        &self,
        all: &Channels,
        name: Option<&str>,
        limit: usize,
    ) -> Vec<Arc<str>> {
        let slotted = self
            .slotted_names(all)
            .filter(|known| name.is_none_or(|name| &***known > name));
        let overflow = self.overflow.iter().flat_map(|overflow| {
            overflow
                .persistent
                .iter_after(name)
                .take(limit)
                .chain(overflow.ephemeral.iter_after(name).take(limit))
                .map(|(name, ())| name)
        });
        let mut names: Vec<Arc<str>> = slotted.chain(overflow).cloned().collect();
        names.sort_unstable();
        names.truncate(limit);
        names
    }

    /// The first claimed ephemeral channel.
    pub(super) fn first_ephemeral<'a>(&'a self, all: &'a Channels) -> Option<&'a Arc<str>> {
        let slotted = self.slotted_names(all).filter(|name| is_ephemeral(name));
        let overflow = self
            .overflow
            .iter()
            .flat_map(|overflow| overflow.ephemeral.keys().next());
        // Chosen by name, because all members must release channels in the same order, whatever their slots.
        slotted.chain(overflow).min()
    }

    /// The sum of the hashes of the rows of all claimed channels, none of which is ephemeral.
    pub(super) fn hash_sum(&self, all: &Channels, mut hash: impl FnMut(&str) -> u128) -> u128 {
        let overflow = self
            .overflow
            .as_ref()
            .map_or(0, |overflow| overflow.hash_sum);
        let slotted = self.slotted_names(all);
        slotted.fold(overflow, |sum, name| sum.wrapping_add(hash(name)))
    }

    /// Whether freeing it takes noticeable time.
    pub(super) fn is_slow_to_free(&self) -> bool {
        self.overflow.is_some()
    }

    fn slotted_names<'a>(&self, all: &'a Channels) -> impl Iterator<Item = &'a Arc<str>> + use<'a> {
        let slotted = self.slot_bits;
        (0..)
            .zip(&all.slots)
            .filter(move |(slot, _)| slotted & bit(*slot) != 0)
            .filter_map(|(_, name)| name.as_ref())
    }
}

fn bit(slot: u8) -> u64 {
    1 << slot
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    use rand::rngs::SmallRng;
    use rand::{Rng, SeedableRng};

    use crate::registry::rows::row_hash;

    /// Any deterministic function of the name would do.
    fn hash(name: &str) -> u128 {
        row_hash(name.as_bytes(), &[])
    }

    fn name(rng: &mut SmallRng, names: u32) -> String {
        match rng.random_range(0..names) {
            number if number % 5 == 0 => format!("c{number}#ephemeral"),
            number => format!("c{number}"),
        }
    }

    /// Two attachments claim channels of a topic that has more channels than slots, while channels are created and
    /// removed.
    #[test]
    fn claims_are_the_same_with_and_without_a_slot() {
        for seed in 0..50 {
            let mut rng = SmallRng::seed_from_u64(seed);
            let mut channels = Channels::default();
            let mut claims = [ClaimedChannels::default(), ClaimedChannels::default()];
            let mut model: BTreeMap<String, [bool; 2]> = BTreeMap::new();
            let names = rng.random_range(1..200);
            for _ in 0..500 {
                let name = name(&mut rng, names);
                let one = rng.random_range(0..2);
                match (channels.find(&name), model.get_mut(&name)) {
                    (None, None) => {
                        channels.insert(name.as_str().into());
                        model.insert(name, [false; 2]);
                    }
                    (Some(found), Some(claimed)) if rng.random_ratio(3, 4) => {
                        assert_eq!(
                            claims[one].contains(found),
                            claimed[one],
                            "seed {seed}: {name}"
                        );
                        if claimed[one] {
                            claims[one].remove(found, hash(&name));
                        } else {
                            claims[one].insert(found, || hash(&name));
                        }
                        claimed[one] = !claimed[one];
                    }
                    (Some(found), Some(claimed)) => {
                        for (claim, claimed) in claims.iter_mut().zip(&*claimed) {
                            if *claimed {
                                claim.remove(found, hash(&name));
                            }
                        }
                        assert!(channels.remove(&name));
                        model.remove(&name);
                    }
                    (found, known) => panic!("seed {seed}: {name}: {found:?} and {known:?}"),
                }
            }
            assert!(channels.names().map(|name| &**name).eq(model.keys()));
            for (one, claim) in claims.iter().enumerate() {
                let claimed: Vec<&str> = model
                    .iter()
                    .filter(|(_, claimed)| claimed[one])
                    .map(|(name, _)| name.as_str())
                    .collect();
                assert_claims_match(claim, &channels, &claimed);
            }
        }
    }

    fn assert_claims_match(claim: &ClaimedChannels, channels: &Channels, expected: &[&str]) {
        assert_eq!(claim.len(), expected.len());
        let mut names: Vec<&str> = claim.names(channels).map(|name| &**name).collect();
        names.sort_unstable();
        assert_eq!(names, expected);
        let positions = channels.positions();
        let named = claim
            .positions(&positions)
            .into_iter()
            .map(|at| positions.names[at as usize]);
        assert!(named.eq(expected.iter().copied()));
        let mut pages = Vec::new();
        while let page = claim.names_after(channels, pages.last().map(|name: &Arc<str>| &**name), 7)
            && !page.is_empty()
        {
            pages.extend(page);
        }
        assert!(
            pages
                .iter()
                .map(|name| &**name)
                .eq(expected.iter().copied())
        );
        let mut ephemeral = expected.iter().filter(|name| is_ephemeral(name));
        let first = claim.first_ephemeral(channels).map(|name| &**name);
        assert_eq!(first, ephemeral.next().copied());
    }

    /// The hashes of all persistent channels are known without visiting those that have no slot.
    #[test]
    fn the_hash_sum_covers_every_persistent_channel() {
        let channels: Channels = (0..100)
            .map(|number| Arc::from(format!("c{number:03}")))
            .collect();
        let mut claim = ClaimedChannels::default();
        for channel in channels.iter() {
            claim.insert(channel, || hash(channel.name));
        }
        for gone in ["c007", "c099"] {
            claim.remove(channels.find(gone).unwrap(), hash(gone));
        }
        let mut visited = 0;
        let sum = claim.hash_sum(&channels, |name| {
            visited += 1;
            hash(name)
        });
        let expected = claim.names(&channels).map(|name| hash(name));
        assert_eq!(sum, expected.fold(0, u128::wrapping_add));
        assert_eq!((claim.len(), visited), (98, 63));
    }
}
