//! Holds the channels of a topic, and which of them an attachment claims.
//!
//! Nearly all topics have a few channels, and all of their nsqds claim them. The first channels of a topic therefore
//! have a *slot* each, and a claim of them is one bit. Claims of further channels overflow into sets of names. Members
//! with the same registry may have assigned slots differently, so no query result, hash or amount of work may depend on
//! slots.

use std::sync::Arc;

use crate::compact_map::CompactMap;
use crate::registry::values::is_ephemeral;

/// The number of slots, which are the bits of [`Claimed::placed`].
const PLACES: u8 = 64;

/// The channels of a topic.
#[derive(Debug, Default)]
pub(super) struct Channels {
    all: CompactMap<Arc<str>, Channel>,
    /// The channel in each slot that was ever used.
    placed: Vec<Option<Arc<str>>>,
}

#[derive(Debug)]
struct Channel {
    place: Option<u8>,
    /// The number of claims of an ephemeral channel. For other channels it stays 0.
    claims: u32,
}

/// A reference to a channel that exists.
#[derive(Debug, Clone, Copy)]
pub(super) struct Found<'a> {
    pub(super) name: &'a Arc<str>,
    place: Option<u8>,
}

fn found<'a>((name, channel): (&'a Arc<str>, &Channel)) -> Found<'a> {
    let place = channel.place;
    Found { name, place }
}

impl Channels {
    pub(super) fn len(&self) -> usize {
        self.all.len()
    }

    /// All names, in order.
    pub(super) fn names(&self) -> impl ExactSizeIterator<Item = &Arc<str>> {
        self.all.keys()
    }

    /// The names after this one, or all, in order.
    pub(super) fn after(&self, name: Option<&str>) -> impl Iterator<Item = &Arc<str>> {
        self.all.after(name).map(|(name, _)| name)
    }

    pub(super) fn find(&self, name: &str) -> Option<Found<'_>> {
        self.all.get_key_value(name).map(found)
    }

    /// All channels, in order.
    pub(super) fn iter(&self) -> impl Iterator<Item = Found<'_>> {
        self.all.iter().map(found)
    }

    /// Whether the slots and the channels refer to each other.
    pub(super) fn are_placed(&self) -> bool {
        let at = |place: u8| self.placed.get(usize::from(place))?.as_ref();
        let mut all = self.iter();
        let placed = self.iter().filter(|channel| channel.place.is_some());
        all.all(|channel| {
            channel
                .place
                .is_none_or(|place| at(place) == Some(channel.name))
        }) && self.placed.iter().flatten().count() == placed.count()
    }

    /// The position of each channel in the order of their names.
    pub(super) fn positions(&self) -> Positions<'_> {
        let names: Vec<&str> = self.names().map(|name| &**name).collect();
        let position = |name: &Option<Arc<str>>| position(&names, name.as_deref()?);
        let placed = self.placed.iter().map(position).collect();
        Positions { names, placed }
    }

    /// The number of claims of an ephemeral channel, to be changed; `None` if it does not exist.
    pub(super) fn claims_mut(&mut self, name: &str) -> Option<&mut u32> {
        self.all.get_mut(name).map(|channel| &mut channel.claims)
    }

    /// The number of claims of an ephemeral channel.
    pub(super) fn claims(&self, name: &str) -> Option<u32> {
        self.all.get(name).map(|channel| channel.claims)
    }

    /// Adds a channel that does not exist.
    pub(super) fn insert(&mut self, name: Arc<str>) {
        let free = self.placed.iter().position(Option::is_none);
        let place = free.unwrap_or(self.placed.len());
        let place = u8::try_from(place).ok().filter(|place| *place < PLACES);
        match place.and_then(|place| self.placed.get_mut(usize::from(place))) {
            Some(free) => *free = Some(name.clone()),
            None if place.is_some() => {
                self.placed.reserve_exact(1);
                self.placed.push(Some(name.clone()));
            }
            None => {}
        }
        let replaced = self.all.insert(name, Channel { place, claims: 0 });
        debug_assert!(replaced.is_none(), "a channel is created twice");
    }

    /// Removes a channel without claims. Returns whether it existed.
    pub(super) fn remove(&mut self, name: &str) -> bool {
        let Some(channel) = self.all.remove(name) else {
            return false;
        };
        let place = channel.place.map(usize::from);
        if let Some(taken) = place.and_then(|place| self.placed.get_mut(place)) {
            *taken = None;
        }
        true
    }
}

impl FromIterator<Arc<str>> for Channels {
    fn from_iter<I: IntoIterator<Item = Arc<str>>>(names: I) -> Self {
        let mut placed = Vec::new();
        let all = (0..)
            .zip(names)
            .map(|(place, name): (usize, Arc<str>)| {
                let place = u8::try_from(place).ok().filter(|place| *place < PLACES);
                if place.is_some() {
                    placed.push(Some(name.clone()));
                }
                (name, Channel { place, claims: 0 })
            })
            .collect();
        placed.shrink_to_fit();
        Channels { all, placed }
    }
}

/// The position of each channel of a topic in the order of their names.
pub(super) struct Positions<'a> {
    pub(super) names: Vec<&'a str>,
    /// The position of the channel in each slot.
    placed: Vec<Option<u32>>,
}

fn position(names: &[&str], name: &str) -> Option<u32> {
    let position = names.binary_search(&name).ok()?;
    u32::try_from(position).ok()
}

/// The channels of one topic that an attachment claims.
#[derive(Debug, Default)]
pub(super) struct Claimed {
    /// One bit for each slot.
    placed: u64,
    others: Option<Box<Others>>,
}

/// Claimed channels without a slot.
#[derive(Debug, Default)]
struct Others {
    lasting: CompactMap<Arc<str>, ()>,
    /// The sum of the row hashes of the persistent channels, so that all of them can be subtracted from the state hash
    /// without visiting each one.
    sum: u128,
    ephemeral: CompactMap<Arc<str>, ()>,
}

impl Others {
    fn names(&self) -> impl Iterator<Item = &Arc<str>> {
        self.lasting.keys().chain(self.ephemeral.keys())
    }

    fn len(&self) -> usize {
        self.lasting.len() + self.ephemeral.len()
    }
}

impl Claimed {
    pub(super) fn has(&self, channel: Found<'_>) -> bool {
        match (channel.place, &self.others) {
            (Some(place), _) => self.placed & bit(place) != 0,
            (None, Some(others)) => {
                let name = &**channel.name;
                others.lasting.contains_key(name) || others.ephemeral.contains_key(name)
            }
            (None, None) => false,
        }
    }

    pub(super) fn len(&self) -> usize {
        let others = self.others.as_ref().map_or(0, |others| others.len());
        self.placed.count_ones() as usize + others
    }

    /// The number of rows that removing all these claims is charged as. It is at least the number that [`Self::sum`]
    /// visits, and the same at all members.
    pub(super) fn rows_to_visit(&self) -> usize {
        self.len().min(usize::from(PLACES))
    }

    /// Adds a channel that is not claimed. `hash` gives the hash of the claim's row.
    pub(super) fn insert(&mut self, channel: Found<'_>, hash: impl FnOnce() -> u128) {
        debug_assert!(!self.has(channel), "{} is claimed already", channel.name);
        if let Some(place) = channel.place {
            self.placed |= bit(place);
            return;
        }
        let others = self.others.get_or_insert_default();
        if is_ephemeral(channel.name) {
            others.ephemeral.insert(channel.name.clone(), ());
        } else {
            others.sum = others.sum.wrapping_add(hash());
            others.lasting.insert(channel.name.clone(), ());
        }
    }

    /// Removes a claimed channel. `hash` is that of the claim's row.
    pub(super) fn remove(&mut self, channel: Found<'_>, hash: u128) {
        debug_assert!(self.has(channel), "{} is not claimed", channel.name);
        if let Some(place) = channel.place {
            self.placed &= !bit(place);
            return;
        }
        let Some(others) = &mut self.others else {
            return;
        };
        if others.lasting.remove(channel.name).is_some() {
            others.sum = others.sum.wrapping_sub(hash);
        } else {
            others.ephemeral.remove(channel.name);
        }
        if others.len() == 0 {
            self.others = None;
        }
    }

    /// The claimed channels, in no particular order. `all` holds the topic's channels.
    pub(super) fn names<'a>(&'a self, all: &'a Channels) -> impl Iterator<Item = &'a Arc<str>> {
        let others = self.others.iter().flat_map(|others| others.names());
        self.placed_names(all).chain(others)
    }

    /// The positions of the claimed channels, in order.
    pub(super) fn positions(&self, of: &Positions<'_>) -> Vec<u32> {
        let placed = of
            .placed
            .iter()
            .zip(0..)
            .filter(|(_, place)| self.placed & bit(*place) != 0);
        let others = self
            .others
            .iter()
            .flat_map(|others| others.names())
            .map(|name| position(&of.names, name));
        let mut all: Vec<u32> = placed
            .map(|(position, _)| *position)
            .chain(others)
            .flatten()
            .collect();
        all.sort_unstable();
        all
    }

    /// At most `limit` of the claimed channels after `name`, in order.
    pub(super) fn after(&self, all: &Channels, name: Option<&str>, most: usize) -> Vec<Arc<str>> {
        let placed = self
            .placed_names(all)
            .filter(|known| name.is_none_or(|name| &***known > name));
        let others = self.others.iter().flat_map(|others| {
            others
                .lasting
                .after(name)
                .take(most)
                .chain(others.ephemeral.after(name).take(most))
                .map(|(name, ())| name)
        });
        let mut names: Vec<Arc<str>> = placed.chain(others).cloned().collect();
        names.sort_unstable();
        names.truncate(most);
        names
    }

    /// The first claimed ephemeral channel.
    pub(super) fn first_ephemeral<'a>(&'a self, all: &'a Channels) -> Option<&'a Arc<str>> {
        let placed = self.placed_names(all).filter(|name| is_ephemeral(name));
        let others = self
            .others
            .iter()
            .flat_map(|others| others.ephemeral.keys().next());
        placed.chain(others).min()
    }

    /// The sum of the hashes of the rows of all claimed channels, none of which is ephemeral.
    pub(super) fn sum(&self, all: &Channels, mut hash: impl FnMut(&str) -> u128) -> u128 {
        let others = self.others.as_ref().map_or(0, |others| others.sum);
        let placed = self.placed_names(all);
        placed.fold(others, |sum, name| sum.wrapping_add(hash(name)))
    }

    /// Whether freeing it takes noticeable time.
    pub(super) fn is_large(&self) -> bool {
        self.others.is_some()
    }

    fn placed_names<'a>(&self, all: &'a Channels) -> impl Iterator<Item = &'a Arc<str>> + use<'a> {
        let placed = self.placed;
        (0..)
            .zip(&all.placed)
            .filter(move |(place, _)| placed & bit(*place) != 0)
            .filter_map(|(_, name)| name.as_ref())
    }
}

fn bit(place: u8) -> u64 {
    1 << place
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

    fn name(random: &mut SmallRng, names: u32) -> String {
        match random.random_range(0..names) {
            number if number % 5 == 0 => format!("c{number}#ephemeral"),
            number => format!("c{number}"),
        }
    }

    /// Two attachments claim channels of a topic that has more channels than slots, while channels are created and
    /// removed.
    #[test]
    fn claims_are_the_same_with_and_without_a_place() {
        for seed in 0..50 {
            let mut random = SmallRng::seed_from_u64(seed);
            let mut channels = Channels::default();
            let mut claims = [Claimed::default(), Claimed::default()];
            let mut model: BTreeMap<String, [bool; 2]> = BTreeMap::new();
            let names = random.random_range(1..200);
            for _ in 0..500 {
                let name = name(&mut random, names);
                let one = random.random_range(0..2);
                match (channels.find(&name), model.get_mut(&name)) {
                    (None, None) => {
                        channels.insert(name.as_str().into());
                        model.insert(name, [false; 2]);
                    }
                    (Some(found), Some(claimed)) if random.random_ratio(3, 4) => {
                        assert_eq!(claims[one].has(found), claimed[one], "seed {seed}: {name}");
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
                agree(claim, &channels, &claimed);
            }
        }
    }

    fn agree(claim: &Claimed, channels: &Channels, expected: &[&str]) {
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
        while let page = claim.after(channels, pages.last().map(|name: &Arc<str>| &**name), 7)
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
    fn the_sum_of_hashes_covers_every_lasting_channel() {
        let channels: Channels = (0..100)
            .map(|number| Arc::from(format!("c{number:03}")))
            .collect();
        let mut claim = Claimed::default();
        for channel in channels.iter() {
            claim.insert(channel, || hash(channel.name));
        }
        for gone in ["c007", "c099"] {
            claim.remove(channels.find(gone).unwrap(), hash(gone));
        }
        let mut visited = 0;
        let sum = claim.sum(&channels, |name| {
            visited += 1;
            hash(name)
        });
        let expected = claim.names(&channels).map(|name| hash(name));
        assert_eq!(sum, expected.fold(0, u128::wrapping_add));
        assert_eq!((claim.len(), visited), (98, 63));
    }
}
