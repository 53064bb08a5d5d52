//! Tracks the software versions and feature levels of the members.
//!
//! Members exchange their versions in the handshake. Followers also connect to each other, to request reports.

use std::collections::BTreeMap;
use std::sync::Arc;

use raftlookupd_storage::feature_level::{FeatureLevel, UNKNOWN_LEVEL};
use raftlookupd_storage::registry::values::MemberId;

use crate::cluster_state::view::ClusterView;
use crate::peer::verifier::{PeerVerifier, SoftwareVersion};

/// The software versions of the cluster, as far as this member knows them.
#[derive(Clone)]
pub(crate) struct FeatureLevels {
    pub(crate) view: ClusterView,
    pub(crate) verifier: Arc<PeerVerifier>,
}

impl FeatureLevels {
    /// The software of each member; those that were never reached are missing.
    pub(crate) fn software_versions(&self) -> BTreeMap<MemberId, SoftwareVersion> {
        let mut software = self.verifier.software_versions();
        software.insert(self.view.own_id(), SoftwareVersion::own());
        software
    }

    /// The lowest feature level of all members, as far as it is known here.
    pub(crate) fn cluster_level(&self) -> FeatureLevel {
        let software = self.software_versions();
        self.view
            .nodes()
            .keys()
            .map(|id| software.get(id).map_or(UNKNOWN_LEVEL, |known| known.level))
            .min()
            .unwrap_or(UNKNOWN_LEVEL)
    }

    /// Whether the version of every member that has joined is known.
    pub(crate) fn are_all_known(&self) -> bool {
        let software = self.software_versions();
        self.view
            .nodes()
            .into_iter()
            .all(|(id, node)| node.is_announced() || software.contains_key(&id))
    }
}
