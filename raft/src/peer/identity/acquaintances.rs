//! Records, for each other member, which process was verified and what that process has acknowledged. PURE.
//!
//! Of two processes with the same node id, at most one may vote, acknowledge entries or lead. A member accepts only the
//! process that responds at the peer's address, and only if that process's data path covers everything that this member
//! has recorded of the peer.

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
    /// The boot id of the process that was reached there.
    pub(crate) start: u64,
    /// What that process has acknowledged to this member.
    pub(crate) promised: Promises,
}

/// All members that this one has been in contact with, as stored.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Stored(BTreeMap<MemberId, Acquaintance>);

impl Stored {
    /// Decodes the current format, or the format that was used up to format 8 of the data path. The old watermarks have
    /// no candidate, so their indexes cannot be compared within a term.
    pub(crate) fn decode(bytes: &[u8]) -> raftlookupd_storage::Result<Stored> {
        type Earlier = BTreeMap<MemberId, (String, String, u64, u64, u64)>;
        let what = "the known peers";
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

/// The stored peers, and the processes that were verified since this process started.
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

    /// The record that a member's data path must cover. `incarnation` is the member's incarnation in the registry.
    pub(crate) fn known(&self, id: MemberId, incarnation: u64) -> Option<Known> {
        let met = self.get(id)?;
        Some(Known {
            id,
            start: met.start,
            promised: met.promised,
            incarnation,
        })
    }

    /// Whether the process with this boot id is the verified process of the member.
    pub(crate) fn speaks(&self, id: MemberId, start: u64) -> bool {
        self.reached.get(&id) == Some(&start)
    }

    /// Records the process that was reached at a member's address and passed the rollback check. Returns whether the
    /// record is new. A new record must be stored before the process is accepted.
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

    /// Marks a recorded process as verified. Its predecessor is no longer accepted.
    pub(crate) fn reached(&mut self, id: MemberId, start: u64) {
        self.reached.insert(id, start);
    }

    /// Raises the watermark of a member's verified process. Returns whether the watermark has changed.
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
