//! Holds the identity of this process, and decides which connections it accepts and whether it is fenced.

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use raftlookupd_storage::feature_level::CURRENT_LEVEL;
use raftlookupd_storage::registry::values::MemberId;
use tokio::sync::watch;

use super::{ConnectionRefusal, Introduction, LONGEST_NAME, Party, Place};
use crate::error::{Error, Result};
use crate::peer::identity::lineage::{Known, Lineage};
use crate::types::{LeaderId, LogId};

/// The reason why this process is fenced, and must not act for its member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum SpeakerBan {
    /// Its data path was rolled back: it does not cover a peer's record of it.
    Forgotten {
        /// The name of that peer.
        by: String,
    },
    /// Its history has forked from a peer's, and the cluster continues with the peer's.
    Forked {
        /// The name of that peer.
        from: String,
    },
    /// Another process responds at the member's address.
    Copy {
        /// The name of the peer that reports it.
        by: String,
        /// The address.
        address: String,
    },
}

/// The client of an accepted connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Sender {
    /// A member of our cluster.
    Member {
        /// Its Raft node id.
        id: MemberId,
        /// The boot id of its process.
        start: u64,
        /// Whether the client is in the local membership. If not, it has just joined or was removed.
        known: bool,
    },
    /// Any other process. It may only send the requests that are open to non-members.
    Guest,
}

/// A peer whose record of this member belongs to a history from which this member [has
/// forked](BootHistory::has_forked).
#[derive(Debug, Clone)]
pub(crate) struct ForkedPeer {
    pub(crate) party: Party,
    /// Where it was reached.
    pub(crate) address: String,
}

/// Returns the vote of the running member.
type CurrentVote = dyn Fn() -> Option<LeaderId> + Send + Sync;

/// The identity of this process, and whether it is fenced.
pub(crate) struct Me {
    name: String,
    instance: u128,
    lineage: Lineage,
    /// Raised when a snapshot replaces the registry.
    incarnation: AtomicU64,
    place: OnceLock<Place>,
    /// The addresses at which peers look for this member.
    addresses: OnceLock<Vec<String>>,
    verdict: watch::Sender<Option<SpeakerBan>>,
    vote: OnceLock<Box<CurrentVote>>,
    /// By instance. Each attempt to dial such a peer adds it again.
    forked_peers: Mutex<BTreeMap<u128, ForkedPeer>>,
}

impl Me {
    /// A process that has just started on an empty data path.
    #[cfg(test)]
    pub(crate) fn new(name: &str, instance: u128) -> Result<Self> {
        let mut lineage = Lineage::default();
        lineage.begin(rand::random(), Default::default());
        Me::remembering(name, instance, lineage)
    }

    /// A process that has just started on a data path with this boot history.
    pub(crate) fn remembering(name: &str, instance: u128, lineage: Lineage) -> Result<Self> {
        if name.len() > LONGEST_NAME {
            return Err(Error::Membership(format!(
                "--name: the name has {} bytes, the limit is {LONGEST_NAME}",
                name.len()
            )));
        }
        Ok(Me {
            name: name.to_string(),
            instance,
            lineage,
            incarnation: AtomicU64::new(0),
            place: OnceLock::new(),
            addresses: OnceLock::new(),
            verdict: watch::Sender::new(None),
            vote: OnceLock::new(),
            forked_peers: Mutex::default(),
        })
    }

    /// Raises the member's incarnation to at least this one.
    pub(crate) fn raise_incarnation(&self, incarnation: u64) {
        self.incarnation.fetch_max(incarnation, Ordering::AcqRel);
    }

    /// Whether the data path has everything that a peer has recorded of this member.
    pub(crate) fn remembers(&self, known: &Known) -> bool {
        let is_other_member = self.place().is_none_or(|place| place.id != known.id);
        is_other_member
            || (self.lineage.remembers(known)
                && known.incarnation <= self.incarnation.load(Ordering::Acquire))
    }

    /// Reads the member's vote with this function from now on. Only the first call has an effect.
    pub(crate) fn track_vote(&self, vote: impl Fn() -> Option<LeaderId> + Send + Sync + 'static) {
        let _ = self.vote.set(Box::new(vote));
    }

    /// Whether the data path lacks something that a peer has recorded, and has continued without it: see
    /// [`BootHistory::has_forked`].
    pub(crate) fn has_forked(&self, known: &Known) -> bool {
        let vote = self.vote.get().and_then(|vote| vote());
        !self.remembers(known) && self.lineage.has_forked(known, vote)
    }

    /// Records a peer from whose history this member's has forked.
    pub(crate) fn record_forked_peer(&self, peer: ForkedPeer) {
        let mut peers = self.forked_peers.lock();
        peers.insert(peer.party.instance, peer);
    }

    /// Returns the peers that were recorded since the last call.
    pub(crate) fn take_forked_peers(&self) -> Vec<ForkedPeer> {
        let mut peers = self.forked_peers.lock();
        std::mem::take(&mut *peers).into_values().collect()
    }

    /// Whether this member may vote for a candidate whose log ends at `last`: see [`BootHistory::may_vote_for`].
    pub(crate) fn may_elect(&self, last: Option<LogId>) -> bool {
        self.lineage.may_elect(last)
    }

    /// Fences this process. The first reason is kept, except that a duplicate node takes precedence over the other
    /// reasons.
    pub(crate) fn condemn(&self, verdict: SpeakerBan) {
        self.verdict.send_if_modified(|known| {
            let counts = match known {
                None => true,
                Some(SpeakerBan::Forgotten { .. } | SpeakerBan::Forked { .. }) => {
                    matches!(verdict, SpeakerBan::Copy { .. })
                }
                Some(SpeakerBan::Copy { .. }) => false,
            };
            if counts {
                *known = Some(verdict);
            }
            counts
        });
    }

    /// Subscribes to the reason why this process is fenced.
    pub(crate) fn verdict(&self) -> watch::Receiver<Option<SpeakerBan>> {
        self.verdict.subscribe()
    }

    /// Sets the cluster and node id that handshakes report. Only the first call has an effect.
    pub(crate) fn take_place(&self, place: Place) {
        let _ = self.place.set(place);
    }

    /// Records the addresses at which peers look for this member. Only the first call has an effect.
    pub(crate) fn belongs_at(&self, addresses: Vec<String>) {
        let _ = self.addresses.set(addresses);
    }

    /// Whether a peer's response may fence this process. A duplicate of this member that runs at another member's
    /// address rejects this process too, but in that case the duplicate is the one at fault.
    pub(crate) fn is_judged_by(&self, peer: &Party, address: &str) -> bool {
        let own = self.addresses.get();
        !self.is_twin(peer) || own.is_some_and(|own| own.iter().any(|own| own == address))
    }

    /// This member's cluster and node id, if it has joined a cluster.
    pub(crate) fn place(&self) -> Option<Place> {
        self.place.get().copied()
    }

    /// Decides whether to accept a connection, and identifies its caller. `known` returns the instance that the cluster
    /// has recorded for a member.
    pub(crate) fn admit(
        &self,
        introduction: &Introduction,
        known: impl FnOnce(MemberId) -> Option<u128>,
    ) -> std::result::Result<Sender, ConnectionRefusal> {
        let (ours, theirs) = (self.place(), introduction.from.place);
        let theirs = theirs.filter(|place| ours.is_some_and(|ours| ours.cluster == place.cluster));
        if theirs.is_some()
            && let Some(known) = &introduction.known
            && !self.remembers(known)
        {
            return Err(ConnectionRefusal::ReceiverForgot);
        }
        let Some(to) = introduction.to else {
            return Ok(Sender::Guest);
        };
        let ours = ours.ok_or(ConnectionRefusal::NoCluster)?;
        let id = theirs.ok_or(ConnectionRefusal::ForeignCluster)?.id;
        if to.id != ours.id {
            return Err(ConnectionRefusal::OtherMember { id: ours.id });
        }
        if to.instance != self.instance {
            return Err(ConnectionRefusal::OtherInstance);
        }
        match known(id) {
            Some(instance) if instance != introduction.from.instance => {
                Err(ConnectionRefusal::UnknownInstance { id })
            }
            known => Ok(Sender::Member {
                id,
                start: introduction.from.start,
                known: known.is_some(),
            }),
        }
    }

    /// Whether the other process runs on the same data path, or on a copy of it.
    pub(crate) fn is_twin(&self, other: &Party) -> bool {
        let me = self.party();
        me.place.is_some()
            && (other.place, other.instance) == (me.place, me.instance)
            && other.start != me.start
    }

    /// The identity that this process presents in handshakes.
    pub(crate) fn party(&self) -> Party {
        Party {
            name: self.name.clone(),
            instance: self.instance,
            start: self.lineage.current().unwrap_or_default(),
            place: self.place(),
            software: env!("CARGO_PKG_VERSION").to_string(),
            level: CURRENT_LEVEL,
        }
    }
}
