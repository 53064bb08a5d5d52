//! Compares the settings that must be the same at all members. Timeouts, for example, apply at the member that serves a
//! lookup, so its result would otherwise depend on that member.

use parking_lot::Mutex;

use crate::health::{ReportedValue, SettingMismatch};

/// The settings of this member, and how those of the other members differ.
#[derive(Debug)]
pub(crate) struct SettingsComparison {
    own: Vec<ReportedValue>,
    /// The values whose differences are no alarm, such as addresses and the settings of security. The caller of the
    /// crate compares them.
    informative: Mutex<Vec<ReportedValue>>,
}

impl SettingsComparison {
    pub(crate) fn new(own: Vec<ReportedValue>) -> SettingsComparison {
        SettingsComparison {
            own,
            informative: Mutex::default(),
        }
    }

    /// All values that this member reports. Peers do not compare the informative ones with their own.
    pub(crate) fn for_peers(&self) -> Vec<ReportedValue> {
        [&self.own[..], &self.informative.lock()].concat()
    }

    pub(crate) fn set_informative(&self, values: Vec<ReportedValue>) {
        *self.informative.lock() = values;
    }

    /// Either member may have settings that the other does not know.
    pub(super) fn differences(&self, peer: &str, theirs: &[ReportedValue]) -> Vec<SettingMismatch> {
        let mismatch = |own: &ReportedValue| {
            let their = theirs.iter().find(|their| their.key == own.key)?;
            (own.value != their.value).then(|| SettingMismatch {
                flag: own.key.clone(),
                own_value: own.value.clone(),
                peer: peer.into(),
                peer_value: their.value.clone(),
            })
        };
        self.own.iter().filter_map(mismatch).collect()
    }

    /// Logs the differences that have begun or ended since a peer's previous report.
    pub(super) fn log_changes(
        &self,
        peer: &str,
        previous: &[ReportedValue],
        theirs: &[ReportedValue],
    ) {
        let before = self.differences(peer, previous);
        let differing = self.differences(peer, theirs);
        for mismatch in &differing {
            if !before.iter().any(|known| known.flag == mismatch.flag) {
                tracing::warn!(
                    peer,
                    flag = mismatch.flag,
                    own = mismatch.own_value,
                    its = mismatch.peer_value,
                    "a setting that must be the same at all members differs: correct it, and restart that member"
                );
            }
        }
        if differing.is_empty() && !before.is_empty() {
            tracing::info!(peer, "a peer has the same settings again");
        }
    }
}
