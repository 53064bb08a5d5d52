//! Holds the identity of this process, and decides which connections it accepts and whether it is fenced.

use std::sync::{Arc, OnceLock};

use raftlookupd_storage::feature_level::CURRENT_LEVEL;
use raftlookupd_storage::registry::values::MemberId;
use tokio::sync::watch;

use super::{ClusterNodeId, ConnectionRefusal, HandshakeRequest, MAX_NAME_BYTES, PeerIdentity};
use crate::error::{Error, Result};
use crate::peer::identity::boot_history::{BootHistory, PeerRecord};
use crate::peer::identity::rollback::{RollbackState, WitnessRecord};

/// The reason why this process is fenced, and must not act for its member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum FenceReason {
    /// Its data path was rolled back: it does not cover a peer's record of it, and has not continued since.
    RolledBack { reported_by: String },
    /// Another process responds at the member's address.
    DuplicateNode {
        reported_by: String,
        address: String,
    },
}

/// The client of an accepted connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum RemoteCaller {
    /// A member of our cluster.
    Member {
        id: MemberId,
        /// The name in its handshake. The membership has none for a former member.
        name: Arc<str>,
        boot_id: u64,
        /// Whether the client is in the local membership. If not, it has just joined or was removed.
        is_known: bool,
    },
    /// Any other process. It may only send the requests that are open to non-members.
    Guest,
}

/// The identity of this process, and whether it is fenced.
pub(crate) struct LocalIdentity {
    name: String,
    instance: u128,
    cluster_node_id: OnceLock<ClusterNodeId>,
    /// The addresses at which peers look for this member.
    own_addresses: OnceLock<Vec<String>>,
    fence_reason: watch::Sender<Option<FenceReason>>,
    pub(crate) rollback: RollbackState,
}

impl LocalIdentity {
    /// A process that has just started on an empty data path.
    #[cfg(test)]
    pub(crate) fn new(name: &str, instance: u128) -> Result<Self> {
        let mut boot_history = BootHistory::default();
        boot_history.record_boot(rand::random(), Default::default());
        LocalIdentity::with_boot_history(name, instance, boot_history)
    }

    /// A process that has just started on a data path with this boot history.
    pub(crate) fn with_boot_history(
        name: &str,
        instance: u128,
        boot_history: BootHistory,
    ) -> Result<Self> {
        if name.len() > MAX_NAME_BYTES {
            return Err(Error::Membership(format!(
                "--name: the name has {} bytes, the limit is {MAX_NAME_BYTES}",
                name.len()
            )));
        }
        Ok(LocalIdentity {
            name: name.to_string(),
            instance,
            cluster_node_id: OnceLock::new(),
            own_addresses: OnceLock::new(),
            fence_reason: watch::Sender::new(None),
            rollback: RollbackState::new(boot_history),
        })
    }

    /// Whether the data path has everything that a peer has recorded of this member.
    pub(crate) fn covers_peer_record(&self, record: &PeerRecord) -> bool {
        let is_other_member = self
            .cluster_node_id()
            .is_none_or(|node_id| node_id.id != record.id);
        is_other_member || self.rollback.covers(record)
    }

    /// Fences this process. The first reason is kept, except that a duplicate node takes precedence over a rollback.
    pub(crate) fn fence(&self, fence_reason: FenceReason) {
        self.fence_reason.send_if_modified(|current| {
            let replaces = match current {
                None => true,
                Some(FenceReason::RolledBack { .. }) => {
                    matches!(fence_reason, FenceReason::DuplicateNode { .. })
                }
                Some(FenceReason::DuplicateNode { .. }) => false,
            };
            if replaces {
                *current = Some(fence_reason);
            }
            replaces
        });
    }

    /// Fences this process for a record that the data path does not cover. A member that has continued since the restore
    /// is not fenced, because its side may have the only quorum.
    pub(crate) fn fence_unless_forked(&self, witness: MemberId, shown: WitnessRecord) {
        if self.rollback.has_forked(&shown.record) {
            return;
        }
        let reported_by = shown.name.clone();
        self.rollback.add_fencing_record(witness, shown);
        self.fence(FenceReason::RolledBack { reported_by });
    }

    /// Subscribes to the reason why this process is fenced.
    pub(crate) fn fence_reason(&self) -> watch::Receiver<Option<FenceReason>> {
        self.fence_reason.subscribe()
    }

    /// Sets the cluster and node id that handshakes report. Only the first call has an effect.
    pub(crate) fn set_cluster_node_id(&self, node_id: ClusterNodeId) {
        let _ = self.cluster_node_id.set(node_id);
    }

    /// Records the addresses at which peers look for this member. Only the first call has an effect.
    pub(crate) fn set_addresses(&self, addresses: Vec<String>) {
        let _ = self.own_addresses.set(addresses);
    }

    /// Whether a peer's response may fence this process. A duplicate of this member that runs at another member's
    /// address rejects this process too, but in that case the duplicate is the one at fault.
    pub(crate) fn can_be_fenced_by(&self, peer: &PeerIdentity, address: &str) -> bool {
        let own = self.own_addresses.get();
        !self.is_duplicate(peer) || own.is_some_and(|own| own.iter().any(|own| own == address))
    }

    /// This member's cluster and node id, if it has joined a cluster.
    pub(crate) fn cluster_node_id(&self) -> Option<ClusterNodeId> {
        self.cluster_node_id.get().copied()
    }

    /// Decides whether to accept a connection, and identifies its caller. `known` returns the instance that the cluster
    /// has recorded for a member.
    pub(crate) fn admit(
        &self,
        handshake_request: &HandshakeRequest,
        known: impl FnOnce(MemberId) -> Option<u128>,
    ) -> std::result::Result<RemoteCaller, ConnectionRefusal> {
        let ours = self.cluster_node_id();
        let theirs = handshake_request.from.cluster_node_id;
        let theirs =
            theirs.filter(|node_id| ours.is_some_and(|ours| ours.cluster == node_id.cluster));
        // A record counts only within this cluster. It is checked before guests are admitted, because a dial-back
        // comes as a guest, and must learn of a rollback.
        if let Some(caller) = theirs
            && let Some(known) = &handshake_request.peer_record
            && !self.covers_peer_record(known)
        {
            // This does not fence the process. It may know no address at which it could ask for a way out.
            let name = &handshake_request.from.name;
            self.rollback
                .record_witness(caller.id, name, self.rollback.evidence_of(known));
            return Err(ConnectionRefusal::ReceiverRolledBack);
        }
        // Any process may ask for this member's identity.
        let Some(to) = handshake_request.to else {
            return Ok(RemoteCaller::Guest);
        };
        let ours = ours.ok_or(ConnectionRefusal::NoCluster)?;
        let id = theirs.ok_or(ConnectionRefusal::ForeignCluster)?.id;
        // An address may have passed to another member, whose vote must not count as the recipient's.
        if to.id != ours.id {
            return Err(ConnectionRefusal::WrongMember { id: ours.id });
        }
        // No two data paths share a node id: this one lacks the recipient's votes and entries.
        if to.instance != self.instance {
            return Err(ConnectionRefusal::WrongInstance);
        }
        match known(id) {
            // The same rule applies to the client.
            Some(instance) if instance != handshake_request.from.instance => {
                Err(ConnectionRefusal::UnknownInstance { id })
            }
            // An unknown id is accepted, because this member's log may lack the entry that admits the client.
            known => Ok(RemoteCaller::Member {
                id,
                name: handshake_request.from.name.as_str().into(),
                boot_id: handshake_request.from.boot_id,
                is_known: known.is_some(),
            }),
        }
    }

    /// Whether the other process runs on the same data path, or on a copy of it.
    pub(crate) fn is_duplicate(&self, other: &PeerIdentity) -> bool {
        let me = self.identity();
        me.cluster_node_id.is_some()
            && (other.cluster_node_id, other.instance) == (me.cluster_node_id, me.instance)
            && other.boot_id != me.boot_id
    }

    /// The identity that this process presents in handshakes.
    pub(crate) fn identity(&self) -> PeerIdentity {
        PeerIdentity {
            name: self.name.clone(),
            instance: self.instance,
            boot_id: self.rollback.boot_id(),
            cluster_node_id: self.cluster_node_id(),
            software_version: env!("CARGO_PKG_VERSION").to_string(),
            feature_level: CURRENT_LEVEL,
        }
    }
}
