//! Verifies which process may act for each member, and stores the result.
//!
//! A client claims to be a certain member, and only the member's address can confirm that claim. So the server dials
//! back, once for each boot of the client: the process that responds there with the same boot id is the member. The
//! first row that applies decides:
//!
//! | the client | result | decided by |
//! |---|---|---|
//! | is another process of the local member | refused: `DuplicateNode` | [`LocalIdentity::is_duplicate`] |
//! | has a record that the local member does not cover | refused: `ReceiverRolledBack`, or `Forked` if a majority has continued after the rollback | [`LocalIdentity::admit`] |
//! | names no recipient | a guest | |
//! | is not of this cluster, or expects another member or data path here | refused | |
//! | has another data path than its member | refused: `UnknownInstance` | |
//! | is the process that was last verified for its member | verified | [`PeerVerifier::verify`] |
//! | has no known address: it has just joined | accepted until the membership lists it | |
//! | names a member that responds at none of its addresses | refused: `DialBackFailed` | `dial_back` |
//! | is not the process that responds there for the member | refused: `DuplicateNode` | |
//! | responds there, but was rolled back | refused: `SenderRolledBack` | |
//! | responds there | verified, in place of its predecessor | |
//!
//! A member that has moved reports its new address as a guest: see [`PeerVerifier::verify_move`].

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use raftlookupd_storage::encoding::encode;
use raftlookupd_storage::feature_level::{CURRENT_LEVEL, FeatureLevel};
use raftlookupd_storage::record_file::RecordFile;
use raftlookupd_storage::registry::values::MemberId;
use raftlookupd_storage::store::own_files;

use crate::peer::connection::{Connector, DialError, Greeted, greet};
use crate::peer::identity::acquaintances::{Acquaintances, Stored};
use crate::peer::identity::handshake::{ConnectionRefusal, Me, Party, Place};
use crate::peer::identity::lineage::{Known, Promises};
use crate::peer::message::Class;
use crate::types::PeerNode;

/// Allows for five round trips across half the world, which an authenticated and encrypted connection needs. The client
/// waits a little longer than this.
const DIAL_BACK: Duration = Duration::from_millis(2500);

/// A move to an address that is not in `--initial-cluster` is accepted only after this time, because the process may be
/// a copy that was started before its original.
const MOVES_AFTER: Duration = Duration::from_secs(3);

/// Returns a member's incarnation in the registry; 0 if it has none.
type Incarnations = dyn Fn(MemberId) -> u64 + Send + Sync;

/// Verifies the processes of the other members.
pub(crate) struct Speakers {
    me: Arc<Me>,
    connector: Arc<Connector>,
    /// The addresses in `--initial-cluster`, by name.
    listed: BTreeMap<String, String>,
    incarnations: OnceLock<Box<Incarnations>>,
    peers: Mutex<Peers>,
    /// `None` if nothing is stored. Locked during the write, so that an older state never
    /// overwrites a newer one.
    file: Option<Mutex<RecordFile>>,
}

/// The software of a member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Software {
    /// The version of the program.
    pub(crate) version: String,
    /// Its feature level.
    pub(crate) level: FeatureLevel,
}

impl Software {
    /// The software of this process.
    pub(crate) fn own() -> Self {
        Software {
            version: env!("CARGO_PKG_VERSION").into(),
            level: CURRENT_LEVEL,
        }
    }
}

#[derive(Default)]
struct Peers {
    met: Acquaintances,
    /// The software that each member last reported to this process.
    software: BTreeMap<MemberId, Software>,
    /// Whether there are changes that are not stored yet.
    changed: bool,
    /// The boot id of each process that claims that its member has moved, with the time of the first claim.
    moving: BTreeMap<MemberId, (u64, Instant)>,
}

/// Forgets all members, since a new cluster has different ones.
pub(crate) fn forget_all(data_path: &Path) -> raftlookupd_storage::Result<()> {
    let none = Acquaintances::default().to_stored();
    let bytes = encode("the known peers", &none)?;
    RecordFile::new(data_path.join(own_files::KNOWN_PEERS_FILE)).save(&bytes)
}

/// Fails if the stored members cannot be read.
pub(crate) fn check(data_path: &Path) -> raftlookupd_storage::Result<()> {
    stored(data_path).map(drop)
}

fn stored(data_path: &Path) -> raftlookupd_storage::Result<(RecordFile, Acquaintances)> {
    let file = RecordFile::new(data_path.join(own_files::KNOWN_PEERS_FILE));
    let stored = match file.load()? {
        Some(bytes) => Stored::decode(&bytes)?,
        None => Default::default(),
    };
    Ok((file, Acquaintances::from_stored(stored)))
}

impl Speakers {
    /// Loads the members stored in a data path.
    pub(crate) fn load(
        me: Arc<Me>,
        connector: Arc<Connector>,
        listed: BTreeMap<String, String>,
        data_path: &Path,
    ) -> raftlookupd_storage::Result<Self> {
        let (file, met) = stored(data_path)?;
        let mut speakers = Speakers::forgetful(me, connector);
        speakers.listed = listed;
        speakers.file = Some(Mutex::new(file));
        speakers.peers.lock().met = met;
        Ok(speakers)
    }

    /// Creates an empty instance that stores nothing.
    pub(crate) fn forgetful(me: Arc<Me>, connector: Arc<Connector>) -> Self {
        Speakers {
            me,
            connector,
            listed: BTreeMap::new(),
            incarnations: OnceLock::new(),
            peers: Mutex::default(),
            file: None,
        }
    }

    /// From now on, includes each member's incarnation from the registry in its record. Only the first call has an
    /// effect.
    pub(crate) fn ask_registry(
        &self,
        incarnations: impl Fn(MemberId) -> u64 + Send + Sync + 'static,
    ) {
        let _ = self.incarnations.set(Box::new(incarnations));
    }

    /// The record that a member's data path must cover.
    pub(crate) fn known(&self, id: MemberId) -> Option<Known> {
        let recorded = self.incarnations.get().map_or(0, |recorded| recorded(id));
        self.peers.lock().met.known(id, recorded)
    }

    /// Whether the process with this boot id is the verified process of the member.
    pub(crate) fn speaks(&self, id: MemberId, start: u64) -> bool {
        self.peers.lock().met.speaks(id, start)
    }

    /// The software of the members that were reached since this process started.
    pub(crate) fn software(&self) -> BTreeMap<MemberId, Software> {
        self.peers.lock().software.clone()
    }

    /// Records the software version of a member's verified process.
    fn note_software(&self, id: MemberId, party: &Party) {
        let software = Software {
            version: party.software.clone(),
            level: party.level,
        };
        self.peers.lock().software.insert(id, software);
    }

    /// The addresses at which members were reached, each with the latest member that was there.
    pub(crate) fn addresses(&self) -> BTreeMap<String, MemberId> {
        let peers = self.peers.lock();
        peers
            .met
            .all()
            .map(|(id, met)| (met.address.clone(), id))
            .collect()
    }

    /// Raises the watermark of a member's verified process. The watermark is stored a little later.
    pub(crate) fn promised(&self, id: MemberId, promised: Promises) {
        let mut peers = self.peers.lock();
        let grows = peers.met.promised(id, promised);
        peers.changed |= grows;
    }

    /// Records the process that was reached at a member's address as verified. The record is durable when this returns,
    /// since a later rollback of that process must be detectable.
    pub(crate) async fn met(
        self: &Arc<Self>,
        id: MemberId,
        party: &Party,
        address: &str,
    ) -> io::Result<()> {
        self.note_software(id, party);
        if self.speaks(id, party.start) {
            return Ok(());
        }
        let noted = self
            .peers
            .lock()
            .met
            .note(id, party.start, &party.name, address);
        if noted {
            self.peers.lock().changed = true;
            let speakers = self.clone();
            let stored = tokio::task::spawn_blocking(move || speakers.store()).await;
            stored
                .map_err(io::Error::other)?
                .map_err(io::Error::other)?;
        }
        self.peers.lock().met.reached(id, party.start);
        Ok(())
    }

    /// Stores pending changes.
    pub(crate) fn store(&self) -> raftlookupd_storage::Result<()> {
        let Some(file) = &self.file else {
            return Ok(());
        };
        let file = file.lock();
        let stored = {
            let mut peers = self.peers.lock();
            if !std::mem::take(&mut peers.changed) {
                return Ok(());
            }
            peers.met.to_stored()
        };
        let saved = encode("the known peers", &stored).and_then(|bytes| file.save(&bytes));
        if saved.is_err() {
            self.peers.lock().changed = true;
        }
        saved
    }

    /// Verifies that a client is the member that it claims to be. `recorded` is the member's address, if this member
    /// knows it.
    pub(crate) async fn check(
        self: &Arc<Self>,
        id: MemberId,
        from: &Party,
        recorded: Option<String>,
    ) -> Result<(), ConnectionRefusal> {
        if self.speaks(id, from.start) {
            self.note_software(id, from);
            return Ok(());
        }
        // Dial all addresses concurrently, so that the second address costs no time. The first address that responds,
        // in their order, decides.
        let addresses = self.addresses_of(id, &from.name, recorded.as_deref());
        let answers: Vec<_> = addresses
            .into_iter()
            .map(|address| {
                let (speakers, from) = (self.clone(), from.clone());
                let answer = async move { speakers.dial_back(id, &from, &address).await };
                tokio::spawn(answer)
            })
            .collect();
        let mut failed = None;
        for answer in answers {
            match answer.await {
                Ok(Ok(())) => return Ok(()),
                Ok(Err(elsewhere @ ConnectionRefusal::NotAtItsAddress { .. })) => {
                    failed.get_or_insert(elsewhere);
                }
                Ok(Err(refusal)) => return Err(refusal),
                // The task was cancelled with its runtime.
                Err(_) => {}
            }
        }
        // A member without a known address has just joined.
        failed.map_or(Ok(()), Err)
    }

    /// Verifies that a member has moved to this address: the process there claims to be the member, and the member does
    /// not respond at its old address.
    pub(crate) async fn check_moved(
        self: &Arc<Self>,
        place: Place,
        node: &PeerNode,
        address: &str,
    ) -> Result<(), String> {
        let is_member = |greeted: &Greeted| {
            greeted.party.place == Some(place) && greeted.party.instance == node.instance
        };
        let before = self.greet(&node.address, None).await;
        if before.as_ref().is_ok_and(is_member) && node.address != address {
            return Err(format!("{} responds at {}", node.name, node.address));
        }
        let greeted = self
            .greet(address, self.known(place.id))
            .await
            .map_err(|error| format!("no response at {address}: {error}"))?;
        if let Some(refusal) = &greeted.refused {
            return Err(refusal.to_string());
        }
        if !is_member(&greeted) {
            return Err(format!("{} responds at {address}", greeted.party.name));
        }
        if self
            .listed
            .get(&node.name)
            .is_none_or(|listed| listed != address)
            && self.moving_for(place.id, greeted.party.start) < MOVES_AFTER
        {
            let before = &node.address;
            return Err(format!("{} may still come back at {before}", node.name));
        }
        self.met(place.id, &greeted.party, address)
            .await
            .map_err(|error| error.to_string())
    }

    /// For how long this process has claimed that its member has moved.
    fn moving_for(&self, id: MemberId, start: u64) -> Duration {
        let mut peers = self.peers.lock();
        let now = Instant::now();
        let (claimant, since) = peers.moving.entry(id).or_insert((start, now));
        if *claimant != start {
            (*claimant, *since) = (start, now);
        }
        since.elapsed()
    }

    /// The addresses at which a member may be reached, in the order to try them: where it was last reached (which
    /// differs while a move is not recorded yet), the address in the membership, and the address in
    /// `--initial-cluster`.
    pub(crate) fn addresses_of(
        &self,
        id: MemberId,
        name: &str,
        recorded: Option<&str>,
    ) -> Vec<String> {
        let met = self.peers.lock().met.get(id).map(|met| met.address.clone());
        let recorded = recorded.map(String::from);
        let listed = self.listed.get(name).cloned();
        let mut addresses: Vec<String> = Vec::new();
        for address in [met, recorded, listed].into_iter().flatten() {
            if !addresses.contains(&address) {
                addresses.push(address);
            }
        }
        addresses
    }

    /// Whether a member may be reached at this address.
    pub(crate) fn may_be_at(&self, id: MemberId, node: &PeerNode, address: &str) -> bool {
        let is_listed = || self.listed.get(&node.name).is_some_and(|it| it == address);
        let is_met = || {
            self.peers
                .lock()
                .met
                .get(id)
                .is_some_and(|met| met.address == address)
        };
        node.address == address || is_listed() || is_met()
    }

    async fn dial_back(
        self: &Arc<Self>,
        id: MemberId,
        from: &Party,
        address: &str,
    ) -> Result<(), ConnectionRefusal> {
        let unreachable = |reason: String| ConnectionRefusal::NotAtItsAddress {
            id,
            address: address.into(),
            reason,
        };
        let greeted = self
            .greet(address, self.known(id))
            .await
            .map_err(|error| unreachable(error.to_string()))?;
        let is_member =
            greeted.party.place == from.place && greeted.party.instance == from.instance;
        match greeted.refused {
            _ if !is_member => Err(unreachable(format!(
                "{} responds there",
                greeted.party.name
            ))),
            _ if greeted.party.start != from.start => Err(ConnectionRefusal::Copy {
                id,
                address: address.into(),
            }),
            Some(ConnectionRefusal::ReceiverForgot | ConnectionRefusal::Forked) => {
                Err(ConnectionRefusal::SenderForgot)
            }
            _ => self
                .met(id, &greeted.party, address)
                .await
                .map_err(|error| unreachable(error.to_string())),
        }
    }

    /// Asks for the identity of the process at an address.
    pub(crate) async fn greet(
        &self,
        address: &str,
        known: Option<Known>,
    ) -> Result<Greeted, DialError> {
        let greeted = greet(&*self.connector, &self.me, known, address, Class::Small);
        tokio::time::timeout(DIAL_BACK, greeted)
            .await
            .unwrap_or_else(|late| Err(io::Error::from(late).into()))
    }
}
