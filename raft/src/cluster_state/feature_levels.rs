//! Tracks the software versions of the members, and checks whether all of them can read an event.
//!
//! Members exchange their versions in the handshake. Followers also connect to each other, to request reports.
//!
//! A member that is down or only announced has not reported a level. It counts as [`MIN_PEER_LEVEL`], since it could
//! not connect with a lower level. A level that the registry already uses stays allowed, because members below that
//! level could not read the registry anyway.

use std::collections::BTreeMap;
use std::sync::Arc;

use raftlookupd_storage::event::Event;
use raftlookupd_storage::feature_level::{self, FeatureLevel, UNKNOWN_LEVEL};
use raftlookupd_storage::registry::values::MemberId;

use crate::cluster_state::view::ClusterView;
use crate::error::{Error, Result};
use crate::peer::verifier::{PeerVerifier, SoftwareVersion};

/// The level of the oldest release that this release communicates with: see
/// [`MIN_PROTOCOL_VERSION`](crate::peer::identity::handshake::MIN_PROTOCOL_VERSION).
const MIN_PEER_LEVEL: FeatureLevel = feature_level::DECLARED_SETS_LEVEL;

/// The software versions of the cluster, as far as this member knows them.
#[derive(Clone)]
pub(crate) struct FeatureLevels {
    pub(crate) view: ClusterView,
    pub(crate) verifier: Arc<PeerVerifier>,
    /// The level that the registry already uses.
    pub(crate) used_level: Arc<dyn Fn() -> FeatureLevel + Send + Sync>,
}

impl FeatureLevels {
    /// The software of each member; those that were never reached are missing.
    pub(crate) fn software_versions(&self) -> BTreeMap<MemberId, SoftwareVersion> {
        let mut software = self.verifier.software_versions();
        software.insert(self.view.own_id(), SoftwareVersion::own());
        software
    }

    /// The feature level of the cluster, as far as it is known here.
    pub(crate) fn cluster_level(&self) -> FeatureLevel {
        let members = self.member_levels().into_iter();
        feature_level::cluster_level(members.map(|(_, level)| level.unwrap_or(UNKNOWN_LEVEL)))
    }

    /// Checks that all members can read an event.
    pub(crate) fn check_supported(&self, event: &Event) -> Result<()> {
        let needed = feature_level::required_level(event);
        if needed <= feature_level::BASE_LEVEL || needed <= (self.used_level)() {
            return Ok(());
        }
        let known = self.member_levels();
        let members = known
            .iter()
            .map(|(name, level)| (name.as_str(), level.unwrap_or(MIN_PEER_LEVEL)));
        feature_level::check_supported(needed, members).map_err(Error::LevelTooLow)
    }

    /// The name of each member, and its level if it has reported one.
    fn member_levels(&self) -> Vec<(String, Option<FeatureLevel>)> {
        let software = self.software_versions();
        let level = |id| software.get(&id).map(|software| software.level);
        self.view
            .nodes()
            .into_iter()
            .map(|(id, node)| (node.name, level(id)))
            .collect()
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::fixtures::{FakeMetrics, current_levels, local_identity, run};

    #[test]
    fn only_a_member_that_has_reported_a_lower_level_holds_an_event_back() {
        run(async {
            let feature_levels = FeatureLevels {
                view: FakeMetrics::new(&[&[1, 2, 3]], Some(1)).view(),
                ..current_levels()
            };
            let declare = Event::Declare {
                set: "s".into(),
                topic: "t".into(),
                channel: None,
                declared: true,
            };
            feature_levels.check_supported(&declare).unwrap();
            let mut older = local_identity(2).identity();
            older.feature_level = feature_level::HISTORY_LEVEL;
            feature_levels
                .verifier
                .record_verified(2, &older, "")
                .await
                .unwrap();
            assert!(matches!(
                feature_levels.check_supported(&declare),
                Err(Error::LevelTooLow(_))
            ));
        });
    }
}
