//! Converts the data path of a member of format 3.
//!
//! The only member of a cluster is converted when it starts. In a larger cluster, another member may have a newer log,
//! and this version cannot communicate with members of the old version. So the operator chooses the data path that
//! becomes a new cluster.

use std::path::Path;

use openraft::{Membership, StoredMembership as Stored};
use raftlookupd_storage::data_dir::Store;
use raftlookupd_storage::encoding::decode;
use raftlookupd_storage::legacy::conversion::{Conversion, LEGACY_FORMAT_VERSION};
use raftlookupd_storage::legacy::registry::LegacyProposal;
use raftlookupd_storage::registry::db::{RegistrationDb, Totals};
use raftlookupd_storage::registry::values::MemberId;
use serde::Deserialize;

use super::StoredMember;
use crate::cluster_state::identity::IdentityFile;
use crate::consensus::applied_state::AppliedState;
use crate::error::{Error, Result};
use crate::offline::restore::initialize_data_path;
use crate::types::{LogId, PeerNode};

/// A log entry, as openraft encodes it.
#[derive(Deserialize)]
struct LegacyEntry {
    log_id: LogId,
    payload: LegacyPayload,
}

#[derive(Deserialize)]
enum LegacyPayload {
    Blank,
    Normal(LegacyProposal),
    Membership(Membership<MemberId, PeerNode>),
}

/// A member in a data path of format 3.
pub(super) struct LegacyMember {
    conversion: Conversion,
    pub(super) stored_member: StoredMember,
    pub(super) registry: RegistrationDb,
}

/// Converts a data path of format 3 whose member was alone.
pub(crate) fn convert_if_single_member(data_path: &Path) -> Result<()> {
    match LegacyMember::open(data_path)? {
        None => Ok(()),
        Some(member) if member.is_single_member() => member.convert(),
        Some(_) => Err(Error::Storage(
            raftlookupd_storage::Error::OlderFormatInCluster {
                path: data_path.to_path_buf(),
                found: LEGACY_FORMAT_VERSION,
            },
        )),
    }
}

impl LegacyMember {
    /// Reads the member; `None` if the data path has another format.
    pub(super) fn open(data_path: &Path) -> Result<Option<LegacyMember>> {
        let Some(conversion) = Conversion::begin(data_path)? else {
            return Ok(None);
        };
        let mut stored = conversion.read()?;
        let applied_state = match &stored.applied_state {
            Some(bytes) => AppliedState::decode(bytes)?,
            None => AppliedState::default(),
        };
        let applied = applied_state.last_applied.map(|id| id.index);
        if applied < stored.purged {
            // sled silently drops what it cannot read.
            return Err(Error::Storage(raftlookupd_storage::Error::Corrupt {
                path: data_path.to_path_buf(),
                what: format!(
                    "its tables end at entry {}, but the log begins after entry {}",
                    applied.unwrap_or(0),
                    stored.purged.unwrap_or(0)
                ),
            }));
        }
        let (mut membership, mut last) = (applied_state.membership, applied_state.last_applied);
        for bytes in stored.entries {
            let entry: LegacyEntry = decode("a log entry", &bytes)?;
            let id = Some(entry.log_id);
            match entry.payload {
                LegacyPayload::Normal(proposal) if id > applied_state.last_applied => {
                    stored.registry.apply(proposal)?;
                }
                LegacyPayload::Membership(changed) => membership = Stored::new(id, changed),
                LegacyPayload::Normal(_) | LegacyPayload::Blank => {}
            }
            last = last.max(id);
        }
        let last_change = stored.registry.last_change();
        let registry = stored.registry.finish()?;
        let mut stored_member = StoredMember {
            identity: decode("an identity", &stored.identity)?,
            membership,
            last_log_id: last,
            vote_term: stored.vote.map_or(0, |vote| vote.term),
            unused_id: 0,
            totals: Totals::default(),
            last_change,
        };
        stored_member.record_registry(&registry);
        Ok(Some(LegacyMember {
            conversion,
            stored_member,
            registry,
        }))
    }

    /// Whether the cluster has no other member, as far as this one knows.
    fn is_single_member(&self) -> bool {
        let Some(own) = &self.stored_member.identity.membership else {
            return true;
        };
        let membership = &self.stored_member.membership;
        if membership.nodes().next().is_none() {
            // It was stopped before it wrote its first log entry.
            return matches!(&own.initial_members, Some(first) if first.len() == 1);
        }
        membership.nodes().all(|(id, _)| *id == own.id)
    }

    /// Converts the data path. The member becomes the only one of its cluster.
    pub(super) fn convert(self) -> Result<()> {
        let new = self.conversion.new_path();
        let store = Store::open(&new)?;
        let identity = &self.stored_member.identity;
        if let (Some(last), Some(own)) = (self.stored_member.last_log_id, &identity.membership) {
            let membership = self.stored_member.membership.membership().clone();
            initialize_data_path(&store, &self.registry, last, membership, own.id)?;
        }
        store.close()?;
        IdentityFile::new(&new).save(identity)?;
        let Totals {
            topics, channels, ..
        } = self.stored_member.totals;
        let old_path = self.conversion.complete()?;
        let old = old_path.display();
        tracing::info!(topics, channels, %old, "converted the data of an earlier version, and kept it");
        Ok(())
    }
}
