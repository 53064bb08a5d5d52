//! Remembers which processes speak for the other members, and what they have promised. PURE.
//!
//! Of two processes with the same node id, at most one may vote, acknowledge or lead. A member
//! accepts only the process that answers at the member's address, and only if that process
//! remembers everything that this member remembers of it.

use std::collections::BTreeMap;

use raftlookupd_storage::encoding::decode;
use raftlookupd_storage::registry::values::MemberId;
use serde::{Deserialize, Serialize};

use crate::peer::identity::lineage::{Known, Promises};

/// Another member, as known to this one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Acquaintance {
    /// Its name.
    pub(crate) name: String,
    /// The address at which it was reached.
    pub(crate) address: String,
    /// The start id of the process that was reached there.
    pub(crate) start: u64,
    /// The promises of that process to this member.
    pub(crate) promised: Promises,
}

/// All members that this one has been in contact with, as stored.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Stored(BTreeMap<MemberId, Acquaintance>);

impl Stored {
    /// Decodes the members as stored now, or up to format 8 of the data path: without the candidate of each
    /// promise, so that indexes of one term cannot be compared.
    pub(crate) fn decode(bytes: &[u8]) -> raftlookupd_storage::Result<Stored> {
        type Earlier = BTreeMap<MemberId, (String, String, u64, u64, u64)>;
        let what = "the peers of a member";
        decode(what, bytes).or_else(|error| {
            let earlier: Earlier = decode(what, bytes).map_err(|_| error)?;
            let met = earlier
                .into_iter()
                .map(|(id, (name, address, start, term, next))| {
                    let promised = Promises {
                        term,
                        candidate: 0,
                        next,
                    };
                    let met = Acquaintance {
                        name,
                        address,
                        start,
                        promised,
                    };
                    (id, met)
                });
            Ok(Stored(met.collect()))
        })
    }
}

/// Those members, and the processes that were reached since this process started.
#[derive(Debug, Default)]
pub(crate) struct Acquaintances {
    stored: Stored,
    reached: BTreeMap<MemberId, u64>,
}

impl Acquaintances {
    /// Restores the stored members.
    pub(crate) fn from_stored(stored: Stored) -> Self {
        Acquaintances {
            stored,
            reached: BTreeMap::new(),
        }
    }

    /// The members to be stored.
    pub(crate) fn to_stored(&self) -> Stored {
        self.stored.clone()
    }

    /// A member that was reached before.
    pub(crate) fn get(&self, id: MemberId) -> Option<&Acquaintance> {
        self.stored.0.get(&id)
    }

    /// All members that were reached before.
    pub(crate) fn all(&self) -> impl Iterator<Item = (MemberId, &Acquaintance)> {
        self.stored.0.iter().map(|(id, met)| (*id, met))
    }

    /// The facts that a member must remember, given its incarnation in the registry.
    pub(crate) fn known(&self, id: MemberId, incarnation: u64) -> Option<Known> {
        let met = self.get(id)?;
        Some(Known {
            id,
            start: met.start,
            promised: met.promised,
            incarnation,
        })
    }

    /// Whether this process speaks for the member.
    pub(crate) fn speaks(&self, id: MemberId, start: u64) -> bool {
        self.reached.get(&id) == Some(&start)
    }

    /// Records the process that was reached at a member's address and passed the memory check.
    /// Returns whether it is new, and must be stored before the process is accepted.
    pub(crate) fn note(&mut self, id: MemberId, start: u64, name: &str, address: &str) -> bool {
        let met = self.get(id);
        let same = met.filter(|met| met.start == start);
        if same.is_some_and(|met| met.address == address) {
            return false;
        }
        let met = Acquaintance {
            name: name.into(),
            address: address.into(),
            start,
            promised: same.map(|met| met.promised).unwrap_or_default(),
        };
        self.stored.0.insert(id, met);
        true
    }

    /// Accepts a recorded process. Its predecessor no longer speaks for the member.
    pub(crate) fn reached(&mut self, id: MemberId, start: u64) {
        self.reached.insert(id, start);
    }

    /// Records the promises of the process that speaks for a member. Returns whether they are new.
    pub(crate) fn promised(&mut self, id: MemberId, promised: Promises) -> bool {
        let Some(met) = self.stored.0.get_mut(&id) else {
            return false;
        };
        let grows = promised > met.promised;
        met.promised = met.promised.max(promised);
        grows
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn promises(term: u64, next: u64) -> Promises {
        Promises {
            term,
            candidate: 1,
            next,
        }
    }

    #[test]
    fn a_member_is_the_process_at_its_address() {
        let mut peers = Acquaintances::default();
        assert!(!peers.speaks(2, 7) && peers.known(2, 0).is_none());
        assert!(peers.note(2, 7, "b", "b:1") && !peers.speaks(2, 7));
        peers.reached(2, 7);
        assert!(peers.speaks(2, 7) && !peers.speaks(2, 8));
        let promised = promises(3, 9);
        assert!(peers.promised(2, promised) && !peers.promised(2, promised));
        assert!(!peers.promised(2, promises(2, 90)));
        let known = peers.known(2, 5).unwrap();
        assert_eq!((known.start, known.promised), (7, promised));
        assert!(!peers.note(2, 7, "b", "b:1") && peers.note(2, 7, "b", "b:2"));

        // This member restarts: the same process must be reached again.
        let mut later = Acquaintances::from_stored(peers.to_stored());
        assert!(!later.speaks(2, 7));
        assert!(!later.note(2, 7, "b", "b:2"));
        later.reached(2, 7);
        assert_eq!(later.known(2, 5).unwrap().promised, promised);
        // The other member restarts.
        assert!(later.note(2, 8, "b", "b:1"));
        later.reached(2, 8);
        assert!(later.speaks(2, 8) && !later.speaks(2, 7));
        assert_eq!(later.known(2, 5).unwrap().promised, Promises::default());
    }
}

#[cfg(test)]
mod model;
