//! Compares with the other members what must be the same at all of them: the registry, by its state hash at the same
//! log index, and some settings.
//!
//! Members that have applied the same entries must have the same registry. Otherwise lookups depend on the member
//! that answers them, and nothing else would show it. So do timeouts, which apply where a lookup is answered.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use raftlookupd_storage::registry::values::MemberId;

use crate::cluster::levels::Levels;
use crate::consensus::registry_state::RegistryState;
use crate::health::{CommonSetting, OtherSetting};
use crate::peer::client::{ANSWER, PeerClient};
use crate::peer::message::{AskState, StatePoint};
use crate::peer::speakers::Software;
use crate::types::PeerNode;

/// Interval between comparisons.
const INTERVAL: Duration = Duration::from_secs(60);

/// The same after a start, and while a comparison is missing.
const RETRY: Duration = Duration::from_secs(5);

/// The results of comparisons since the start.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StateComparisons {
    /// Comparisons that found the same registry.
    pub same: u64,
    /// Comparisons that found a difference.
    pub different: u64,
    /// The names of members that differed in their latest comparison.
    pub differing: BTreeMap<MemberId, String>,
}

impl StateComparisons {
    /// Counts a comparison. Returns whether the result for this member has changed.
    fn note(&mut self, id: MemberId, name: &str, agrees: bool) -> bool {
        match agrees {
            true => {
                self.same += 1;
                self.differing.remove(&id).is_some()
            }
            false => {
                self.different += 1;
                self.differing.insert(id, name.into()).is_none()
            }
        }
    }
}

/// Shares the results with metrics and health.
#[derive(Debug, Default)]
pub(crate) struct StateReport(Mutex<StateComparisons>);

impl StateReport {
    pub(crate) fn comparisons(&self) -> StateComparisons {
        self.lock().clone()
    }

    fn lock(&self) -> MutexGuard<'_, StateComparisons> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The check of one member.
pub(crate) struct StateCheck {
    pub(crate) levels: Levels,
    pub(crate) peers: PeerClient,
    pub(crate) state: Arc<RegistryState>,
    pub(crate) report: Arc<StateReport>,
}

impl StateCheck {
    /// Runs for as long as the member does.
    pub(crate) async fn run(self) {
        let mut pause = RETRY;
        loop {
            tokio::time::sleep(pause).await;
            pause = INTERVAL;
            let mut members = self.levels.view.nodes();
            members.remove(&self.levels.view.me());
            for (id, node) in &members {
                if !self.compare(*id, node).await {
                    pause = RETRY;
                }
            }
            let mut comparisons = self.report.lock();
            comparisons
                .differing
                .retain(|id, _| members.contains_key(id));
        }
    }

    /// Compares with one member. Returns `false` if that was not possible.
    async fn compare(&self, id: MemberId, node: &PeerNode) -> bool {
        // Another version may encode rows differently, and so have another hash, or not know this
        // request.
        if self.levels.software().get(&id) != Some(&Software::own()) {
            return false;
        }
        let Ok(theirs) = self.peers.call(id, node, AskState, ANSWER).await else {
            return false;
        };
        // The peer may be ahead.
        let reached = self.state.wait_applied(theirs.index);
        tokio::time::timeout(ANSWER, reached).await == Ok(true)
            && judge(&self.state, &self.report, (id, &node.name), theirs)
    }
}

/// Records whether a peer has the same registry. Returns `false` if the peer is too far behind to tell.
fn judge(
    state: &RegistryState,
    report: &StateReport,
    (id, peer): (MemberId, &str),
    theirs: StatePoint,
) -> bool {
    let StatePoint { index, state_hash } = theirs;
    let Some(agrees) = state.agrees(index, state_hash) else {
        return false;
    };
    let changed = report.lock().note(id, peer, agrees);
    match agrees {
        false if changed => tracing::error!(
            peer,
            index,
            "the registry of a peer differs from this member's: compare state_hash in /cluster/status of \
             all members, and replace the member that differs from the others"
        ),
        true if changed => tracing::info!(peer, index, "a peer has the same registry again"),
        _ => {}
    }
    true
}

/// The settings of this member, and where others have other values.
#[derive(Debug)]
pub(crate) struct SettingsReport {
    pub(crate) own: Vec<CommonSetting>,
    others: Mutex<BTreeMap<MemberId, Vec<OtherSetting>>>,
}

impl SettingsReport {
    pub(crate) fn new(own: Vec<CommonSetting>) -> SettingsReport {
        SettingsReport {
            own,
            others: Mutex::default(),
        }
    }

    /// The values of other members that differ from this member's.
    pub(crate) fn differing(&self) -> Vec<OtherSetting> {
        self.others().values().flatten().cloned().collect()
    }

    /// Compares the settings of a member, and logs what has changed. Either may have settings that the
    /// other does not know.
    pub(crate) fn compare(&self, id: MemberId, peer: &str, theirs: &[CommonSetting]) {
        let both = self.own.iter().filter_map(|own| {
            let their = theirs.iter().find(|their| their.flag == own.flag)?;
            Some((own, their))
        });
        let differing = both.filter(|(own, their)| own.value != their.value);
        let differing = differing.map(|(own, their)| OtherSetting {
            flag: own.flag.clone(),
            own: own.value.clone(),
            peer: peer.into(),
            its: their.value.clone(),
        });
        let differing: Vec<OtherSetting> = differing.collect();
        let mut others = self.others();
        let before = others.remove(&id).unwrap_or_default();
        for OtherSetting { flag, own, its, .. } in &differing {
            if !before.iter().any(|known| known.flag == *flag) {
                tracing::warn!(
                    peer,
                    flag,
                    own,
                    its,
                    "a setting that must be the same at all members differs: correct it, and restart that member"
                );
            }
        }
        if differing.is_empty() && !before.is_empty() {
            tracing::info!(peer, "a peer has the same settings again");
        }
        others.insert(id, differing);
    }

    /// Forgets members that are no longer in the cluster.
    pub(crate) fn retain(&self, is_member: impl Fn(MemberId) -> bool) {
        self.others().retain(|id, _| is_member(*id));
    }

    fn others(&self) -> MutexGuard<'_, BTreeMap<MemberId, Vec<OtherSetting>>> {
        self.others.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use raftlookupd_storage::registry::db::RegistrationDb;
    use tokio::sync::watch;

    use super::*;
    use crate::consensus::registry_state::AppliedPoint;
    use crate::types::{LeaderId, LogId};

    #[test]
    fn a_peer_that_differs_is_named_until_it_agrees() {
        let (_applied, its_end) = watch::channel(AppliedPoint::default());
        let state = RegistryState::new(RegistrationDb::new(), its_end);
        let report = StateReport::default();
        for index in 1..=9 {
            state.note(AppliedPoint {
                log_id: Some(LogId::new(LeaderId::new(1, 1), index)),
                state_hash: 70 + u128::from(index),
            });
        }
        let compare = |index, state_hash| {
            judge(&state, &report, (2, "b"), StatePoint { index, state_hash });
            let seen = report.comparisons();
            (
                seen.same,
                seen.different,
                seen.differing.into_values().collect(),
            )
        };
        let (nobody, b) = (Vec::<String>::new(), vec!["b".to_string()]);
        assert_eq!(compare(8, 78), (1, 0, nobody.clone()));
        assert_eq!(compare(9, 78), (1, 1, b.clone()));
        assert_eq!(compare(7, 78), (1, 2, b.clone()));
        assert_eq!(compare(10, 78), (1, 2, b), "not comparable");
        assert_eq!(compare(9, 79), (2, 2, nobody));
    }

    fn settings(values: &[(&str, &str)]) -> Vec<CommonSetting> {
        let values = values.iter();
        let settings = values.map(|(flag, value)| CommonSetting {
            flag: (*flag).into(),
            value: (*value).into(),
        });
        settings.collect()
    }

    #[test]
    fn other_values_are_reported_until_they_are_corrected() {
        let report =
            SettingsReport::new(settings(&[("--a", "1s"), ("--b", "2s"), ("--own", "3s")]));
        report.compare(
            2,
            "m2",
            &settings(&[("--a", "1s"), ("--b", "5s"), ("--new", "1s")]),
        );
        report.compare(3, "m3", &settings(&[("--a", "1s"), ("--b", "2s")]));
        let expected = OtherSetting {
            flag: "--b".into(),
            own: "2s".into(),
            peer: "m2".into(),
            its: "5s".into(),
        };
        assert_eq!(report.differing(), [expected]);
        report.compare(2, "m2", &settings(&[("--a", "1s"), ("--b", "2s")]));
        assert_eq!(report.differing(), []);
        report.compare(2, "m2", &settings(&[("--a", "9s")]));
        report.retain(|id| id != 2);
        assert_eq!(report.differing(), []);
    }
}
