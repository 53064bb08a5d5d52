//! Verifies which process may act for each member, and stores the result.
//!
//! A client claims to be a certain member, and only the member's address can confirm that claim. So the server dials
//! back, once for each boot of the client: the process that responds there with the same boot id is the member. The
//! first row that applies decides:
//!
//! | the client | result | decided by |
//! |---|---|---|
//! | is another process of the local member | refused: `DuplicateNode` | [`LocalIdentity::is_duplicate`] |
//! | has a record that the local member does not cover | refused: `ReceiverRolledBack` | [`LocalIdentity::admit`] |
//! | names no recipient | a guest | |
//! | is not of this cluster, or expects another member or data path here | refused | |
//! | has another data path than its member | refused: `UnknownInstance` | |
//! | is the process that was last verified for its member | verified | [`PeerVerifier::verify`] |
//! | names a member that is not known yet, and that does not respond at the listed address of its name | accepted until the membership lists it | |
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
use std::time::Duration;

use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use raftlookupd_storage::encoding::encode;
use raftlookupd_storage::feature_level::{CURRENT_LEVEL, FeatureLevel};
use raftlookupd_storage::own_files;
use raftlookupd_storage::record_file::RecordFile;
use raftlookupd_storage::registry::values::MemberId;
use tokio::time::Instant;

use crate::owner::PeerProcesses;
use crate::peer::connection::{Connector, DialError, HandshakeOutcome, dial_as_guest};
use crate::peer::identity::boot_history::{AckWatermark, PeerRecord};
use crate::peer::identity::handshake::{
    ClusterNodeId, ConnectionRefusal, LocalIdentity, PeerIdentity,
};
use crate::peer::identity::known_peers::{KnownPeer, KnownPeers, StoredPeers};
use crate::timing::DIAL_BACK_TIMEOUT;
use crate::types::PeerNode;

/// A move to an address that is not in `--initial-cluster` is accepted only after this time, because the process may be
/// a copy that was started before its original.
const MOVE_ACCEPTANCE_DELAY: Duration = Duration::from_secs(3);

/// Returns a member's incarnation in the registry; 0 if it has none.
type IncarnationLookup = dyn Fn(MemberId) -> u64 + Send + Sync;

/// Verifies the processes of the other members.
pub(crate) struct PeerVerifier {
    local: Arc<LocalIdentity>,
    connector: Arc<Connector>,
    /// The addresses in `--initial-cluster`, by name.
    initial_addresses: BTreeMap<String, String>,
    incarnation_lookup: OnceLock<Box<IncarnationLookup>>,
    state: Mutex<VerifierState>,
    /// `None` if nothing is stored. Locked during the write, so that an older state never
    /// overwrites a newer one.
    file: Option<Mutex<RecordFile>>,
}

/// The software of a member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SoftwareVersion {
    pub(crate) version: String,
    pub(crate) level: FeatureLevel,
}

impl SoftwareVersion {
    pub(crate) fn own() -> Self {
        SoftwareVersion {
            version: env!("CARGO_PKG_VERSION").into(),
            level: CURRENT_LEVEL,
        }
    }
}

#[derive(Default)]
struct VerifierState {
    known_peers: KnownPeers,
    /// The software that each member last reported to this process.
    software_versions: BTreeMap<MemberId, SoftwareVersion>,
    /// Whether there are changes that are not stored yet.
    is_dirty: bool,
    /// The boot id of each process that claims that its member has moved, with the time of the first claim.
    pending_moves: BTreeMap<MemberId, (u64, Instant)>,
}

/// Forgets all members, since a new cluster has different ones.
pub(crate) fn clear_known_peers(data_path: &Path) -> raftlookupd_storage::Result<()> {
    let none = KnownPeers::default().to_stored();
    let bytes = encode("the known peers", &none)?;
    RecordFile::new(data_path.join(own_files::KNOWN_PEERS_FILE)).save(&bytes)
}

/// Fails if the stored members cannot be read.
pub(crate) fn check_readable(data_path: &Path) -> raftlookupd_storage::Result<()> {
    load_known_peers(data_path).map(drop)
}

fn load_known_peers(data_path: &Path) -> raftlookupd_storage::Result<(RecordFile, KnownPeers)> {
    let file = RecordFile::new(data_path.join(own_files::KNOWN_PEERS_FILE));
    let stored = match file.load()? {
        Some(bytes) => StoredPeers::decode(&bytes)?,
        None => Default::default(),
    };
    Ok((file, KnownPeers::from_stored(stored)))
}

impl PeerVerifier {
    /// Loads the members stored in a data path.
    pub(crate) fn load(
        me: Arc<LocalIdentity>,
        connector: Arc<Connector>,
        listed: BTreeMap<String, String>,
        data_path: &Path,
    ) -> raftlookupd_storage::Result<Self> {
        let (file, known) = load_known_peers(data_path)?;
        let mut verifier = PeerVerifier::without_storage(me, connector);
        verifier.initial_addresses = listed;
        verifier.file = Some(Mutex::new(file));
        verifier.state.lock().known_peers = known;
        Ok(verifier)
    }

    /// Creates an empty instance that stores nothing.
    pub(crate) fn without_storage(me: Arc<LocalIdentity>, connector: Arc<Connector>) -> Self {
        PeerVerifier {
            local: me,
            connector,
            initial_addresses: BTreeMap::new(),
            incarnation_lookup: OnceLock::new(),
            state: Mutex::default(),
            file: None,
        }
    }

    /// From now on, includes each member's incarnation from the registry in its record. Only the first call has an
    /// effect.
    pub(crate) fn set_incarnation_lookup(
        &self,
        incarnation_lookup: impl Fn(MemberId) -> u64 + Send + Sync + 'static,
    ) {
        let _ = self.incarnation_lookup.set(Box::new(incarnation_lookup));
    }

    /// The record that a member's data path must cover.
    pub(crate) fn peer_record(&self, id: MemberId) -> Option<PeerRecord> {
        let incarnation = self.incarnation_lookup.get().map_or(0, |lookup| lookup(id));
        self.known_peers().peer_record(id, incarnation)
    }

    fn known_peers(&self) -> MappedMutexGuard<'_, KnownPeers> {
        MutexGuard::map(self.state.lock(), |state| &mut state.known_peers)
    }

    /// Whether the process with this boot id is the verified process of the member.
    pub(crate) fn is_verified(&self, id: MemberId, boot_id: u64) -> bool {
        self.known_peers().is_verified(id, boot_id)
    }

    pub(crate) fn processes(&self) -> PeerProcesses {
        self.known_peers().processes()
    }

    /// The software of the members that were reached since this process started.
    pub(crate) fn software_versions(&self) -> BTreeMap<MemberId, SoftwareVersion> {
        self.state.lock().software_versions.clone()
    }

    /// Records the software version of a member's verified process.
    fn record_software(&self, id: MemberId, identity: &PeerIdentity) {
        let software = SoftwareVersion {
            version: identity.software_version.clone(),
            level: identity.feature_level,
        };
        self.state.lock().software_versions.insert(id, software);
    }

    /// The addresses at which members were reached, each with the latest member that was there.
    pub(crate) fn known_addresses(&self) -> BTreeMap<String, MemberId> {
        self.known_peers()
            .iter()
            .map(|(id, known)| (known.address.clone(), id))
            .collect()
    }

    /// Raises the watermark of a member's verified process. The watermark is stored a little later.
    pub(crate) fn raise_watermark(&self, id: MemberId, watermark: AckWatermark) {
        let mut state = self.state.lock();
        let is_raised = state.known_peers.raise_watermark(id, watermark);
        state.is_dirty |= is_raised;
    }

    /// Records the process that was reached at a member's address as verified.
    ///
    /// Only the call that changes the record waits for the write, and fails if the write fails. Concurrent and later
    /// calls do not, because a full or hung disk would then cut this member off from every peer that restarts. The next
    /// [`persist`](Self::persist) repeats a failed write.
    pub(crate) async fn record_verified(
        self: &Arc<Self>,
        id: MemberId,
        identity: &PeerIdentity,
        address: &str,
    ) -> io::Result<()> {
        self.record_software(id, identity);
        if self.is_verified(id, identity.boot_id) {
            return Ok(());
        }
        let (boot_id, name) = (identity.boot_id, &identity.name);
        let is_new = self
            .known_peers()
            .record_process(id, boot_id, name, address);
        // Until the record is stored, a crash of this member would hide a later rollback of that process.
        if is_new {
            self.state.lock().is_dirty = true;
            let verifier = self.clone();
            let stored = tokio::task::spawn_blocking(move || verifier.persist()).await;
            stored
                .map_err(io::Error::other)?
                .map_err(io::Error::other)?;
        }
        self.known_peers().mark_verified(id, boot_id);
        Ok(())
    }

    /// Forgets removed members, so that later starts do not dial addresses that may belong to strangers.
    pub(crate) fn forget_removed(&self, is_removed: impl Fn(MemberId) -> bool) {
        let mut state = self.state.lock();
        let has_changed = state.known_peers.forget_removed(is_removed);
        state.is_dirty |= has_changed;
    }

    /// Stores pending changes.
    pub(crate) fn persist(&self) -> raftlookupd_storage::Result<()> {
        let Some(file) = &self.file else {
            return Ok(());
        };
        let file = file.lock();
        let stored = {
            let mut state = self.state.lock();
            if !std::mem::take(&mut state.is_dirty) {
                return Ok(());
            }
            state.known_peers.to_stored()
        };
        let saved = encode("the known peers", &stored).and_then(|bytes| file.save(&bytes));
        if saved.is_err() {
            self.state.lock().is_dirty = true;
        }
        saved
    }

    /// Verifies that a client is the member that it claims to be. `recorded` is the member's address, if this member
    /// knows it.
    pub(crate) async fn verify(
        self: &Arc<Self>,
        id: MemberId,
        from: &PeerIdentity,
        recorded: Option<String>,
    ) -> Result<(), ConnectionRefusal> {
        // One dial-back is enough for each boot of the client.
        if self.is_verified(id, from.boot_id) {
            self.record_software(id, from);
            return Ok(());
        }
        // Dial all addresses concurrently, so that the second address costs no time. The first address that responds,
        // in their order, decides.
        let addresses = self.candidate_addresses(id, &from.name, recorded.as_deref());
        let dial_backs: Vec<_> = addresses
            .into_iter()
            .map(|address| {
                let (verifier, from) = (self.clone(), from.clone());
                let dial_back_task = async move { verifier.dial_back(id, &from, &address).await };
                tokio::spawn(dial_back_task)
            })
            .collect();
        let mut first_error = None;
        for dial_back_task in dial_backs {
            match dial_back_task.await {
                Ok(Ok(())) => return Ok(()),
                Ok(Err(elsewhere @ ConnectionRefusal::DialBackFailed { .. })) => {
                    first_error.get_or_insert(elsewhere);
                }
                // A duplicate or a rollback is final, whatever responds at the other addresses.
                Ok(Err(refusal)) => return Err(refusal),
                // The task was cancelled with its runtime.
                Err(_) => {}
            }
        }
        // An unknown id has just joined, perhaps in place of the machine that the list has under its name. If it leads, this
        // member can get the entry with its address only from the client itself.
        let is_known = recorded.is_some() || self.known_peers().get(id).is_some();
        first_error.filter(|_| is_known).map_or(Ok(()), Err)
    }

    /// Verifies that a member has moved to this address: the process there claims to be the member, and the member does
    /// not respond at its old address.
    pub(crate) async fn verify_move(
        self: &Arc<Self>,
        node_id: ClusterNodeId,
        node: &PeerNode,
        address: &str,
    ) -> Result<(), String> {
        let is_member = |peer: &HandshakeOutcome| {
            peer.identity.cluster_node_id == Some(node_id)
                && peer.identity.instance == node.instance
        };
        let at_old_address = self.identify(&node.address, None).await;
        // A member that still responds at its old address has not moved, so the claimant is a copy.
        if at_old_address.as_ref().is_ok_and(is_member) && node.address != address {
            return Err(format!("{} responds at {}", node.name, node.address));
        }
        let peer = self
            .identify(address, self.peer_record(node_id.id))
            .await
            .map_err(|error| format!("no response at {address}: {error}"))?;
        if let Some(refusal) = &peer.refusal {
            return Err(refusal.describe(&self.local.identity().name, &peer.identity.name));
        }
        if !is_member(&peer) {
            return Err(format!("{} responds at {address}", peer.identity.name));
        }
        // Unless the operator has listed the new address, the original gets time to start at the old one.
        if !self.is_listed_at(node, address)
            && self.move_pending_for(node_id.id, peer.identity.boot_id) < MOVE_ACCEPTANCE_DELAY
        {
            let (name, old_address) = (&node.name, &node.address);
            return Err(format!("{name} may still come back at {old_address}"));
        }
        self.record_verified(node_id.id, &peer.identity, address)
            .await
            .map_err(|error| error.to_string())
    }

    /// For how long this process has claimed that its member has moved.
    fn move_pending_for(&self, id: MemberId, boot_id: u64) -> Duration {
        let mut state = self.state.lock();
        let now = Instant::now();
        let (claimant, since) = state.pending_moves.entry(id).or_insert((boot_id, now));
        // Each process must wait for the whole delay.
        if *claimant != boot_id {
            (*claimant, *since) = (boot_id, now);
        }
        since.elapsed()
    }

    /// The addresses at which a member may be reached, in the order to try them: where it was last reached (which
    /// differs while a move is not recorded yet), the address in the membership, and the address in
    /// `--initial-cluster`.
    pub(crate) fn candidate_addresses(
        &self,
        id: MemberId,
        name: &str,
        recorded: Option<&str>,
    ) -> Vec<String> {
        let known = self.known_peers().get(id).map(|peer| peer.address.clone());
        let recorded = recorded.map(String::from);
        let listed = self.initial_addresses.get(name).cloned();
        let mut addresses: Vec<String> = Vec::new();
        for address in [known, recorded, listed].into_iter().flatten() {
            if !addresses.contains(&address) {
                addresses.push(address);
            }
        }
        addresses
    }

    /// Whether a member may be reached at this address.
    pub(crate) fn may_be_at(&self, id: MemberId, node: &PeerNode, address: &str) -> bool {
        let is_there = |known: &KnownPeer| known.address == address;
        node.address == address
            || self.is_listed_at(node, address)
            || self.known_peers().get(id).is_some_and(is_there)
    }

    /// Whether this is the member's address in `--initial-cluster`.
    fn is_listed_at(&self, node: &PeerNode, address: &str) -> bool {
        self.initial_addresses.get(&node.name).map(String::as_str) == Some(address)
    }

    async fn dial_back(
        self: &Arc<Self>,
        id: MemberId,
        from: &PeerIdentity,
        address: &str,
    ) -> Result<(), ConnectionRefusal> {
        let unreachable = |reason: String| ConnectionRefusal::DialBackFailed {
            id,
            address: address.into(),
            reason,
        };
        let peer = self
            .identify(address, self.peer_record(id))
            .await
            .map_err(|error| unreachable(error.to_string()))?;
        let is_member = peer.identity.cluster_node_id == from.cluster_node_id
            && peer.identity.instance == from.instance;
        match peer.refusal {
            // A stranger at the address proves nothing about the client, so another address may still decide.
            _ if !is_member => Err(unreachable(format!(
                "{} responds there",
                peer.identity.name
            ))),
            // Of two processes of one member, only the one at the member's address may act for it.
            _ if peer.identity.boot_id != from.boot_id => Err(ConnectionRefusal::DuplicateNode {
                id,
                address: address.into(),
            }),
            // The receiver of the dial-back is the sender of the original handshake.
            Some(refusal) if refusal.is_receiver_rolled_back() => {
                Err(ConnectionRefusal::SenderRolledBack)
            }
            _ => self
                .record_verified(id, &peer.identity, address)
                .await
                .map_err(|error| unreachable(error.to_string())),
        }
    }

    /// Asks for the identity of the process at an address.
    pub(crate) async fn identify(
        &self,
        address: &str,
        record: Option<PeerRecord>,
    ) -> Result<HandshakeOutcome, DialError> {
        let dialled = dial_as_guest(&*self.connector, &self.local, record, address);
        let (_, outcome) = tokio::time::timeout(DIAL_BACK_TIMEOUT, dialled).await??;
        Ok(outcome)
    }
}

#[cfg(test)]
mod tests;
