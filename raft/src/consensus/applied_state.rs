//! Defines the position up to which the registry has applied the log.

use raftlookupd_storage::{Result, encoding};
use serde::{Deserialize, Serialize};

use crate::types::{LogId, StoredMembership};

/// The last applied log entry, and the membership at that point. Written atomically with the rows.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct AppliedState {
    pub(crate) last_applied: Option<LogId>,
    pub(crate) membership: StoredMembership,
}

impl AppliedState {
    pub(crate) fn encode(&self) -> Result<Vec<u8>> {
        encoding::encode("the applied state", self)
    }

    /// The log's encoded purge point for an encoded state; `None` if nothing was applied.
    pub(crate) fn decode_purge_point(bytes: &[u8]) -> Result<Option<Vec<u8>>> {
        let last = AppliedState::decode(bytes)?.last_applied;
        last.map(|last| encoding::encode("a purge point", &last))
            .transpose()
    }

    /// The index of the last applied entry in an encoded state.
    pub(crate) fn decode_index(bytes: &[u8]) -> Result<Option<u64>> {
        Ok(AppliedState::decode(bytes)?.last_applied.map(|id| id.index))
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<AppliedState> {
        encoding::decode("the applied state", bytes)
    }
}
