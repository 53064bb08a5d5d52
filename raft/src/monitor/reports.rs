//! Polls the other members for their reports: their alarms (so that every member can show all alarms), their values,
//! such as settings, and their addresses for nsqds. The leader also reports the progress of all members.
//!
//! Reports are collected in advance, because a health probe has no time to wait for distant members. The handshakes of
//! these requests also tell each member the versions of all other members.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use raftlookupd_storage::registry::values::MemberId;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::cluster_state::feature_levels::FeatureLevels;
use crate::cluster_state::view::ClusterView;
use crate::consensus::registry_state::RegistryState;
use crate::health::{Alarm, RaisedAlarm, ReportedValue, SettingMismatch};
use crate::membership_change::ReplicationProgress;
use crate::monitor::alarms::OwnAlarms;
use crate::monitor::settings::SettingsComparison;
use crate::monitor::state_comparison::{ComparisonTracker, record_comparison};
use crate::peer::client::{CallError, PeerClient};
use crate::peer::message::{ReportRequest, StateHashResponse};
use crate::timing::{PEER_SILENCE_TIMEOUT, REPORT_INTERVAL, RPC_TIMEOUT};
use crate::types::PeerNode;

/// The shorter interval while the version of a member is unknown, for example after a start. It also applies to a member
/// with broken links, because a leader then steps down at the first alarm.
const FAST_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How long a comparison waits for entries that the peer has applied. It delays the next reports.
const APPLY_TIMEOUT: Duration = Duration::from_millis(250);

/// What one member has last reported. This member's own record has only an address.
#[derive(Default)]
struct MemberRecord {
    /// Of a member that does not respond, at most the result of its self-check is kept. The other fields outlast its
    /// silence.
    alarms: Vec<RaisedAlarm>,
    /// The address at which nsqds reach the member.
    tcp_address: Option<String>,
    /// The member's name, and what it has reported.
    values: Option<(String, Vec<ReportedValue>)>,
}

/// What this member reports, and what the others have last reported.
pub(crate) struct Reports {
    pub(crate) alarms: Arc<OwnAlarms>,
    pub(crate) comparisons: Arc<ComparisonTracker>,
    pub(crate) settings: SettingsComparison,
    members: Mutex<BTreeMap<MemberId, MemberRecord>>,
    /// What the leader has last reported, and when.
    leader_progress: Mutex<Option<(Instant, Vec<ReplicationProgress>)>>,
}

impl Reports {
    pub(crate) fn new(alarms: OwnAlarms, settings: SettingsComparison) -> Reports {
        Reports {
            alarms: Arc::new(alarms),
            comparisons: Arc::default(),
            settings,
            members: Mutex::default(),
            leader_progress: Mutex::default(),
        }
    }

    /// The progress of all members as the leader has reported it in the last seconds, and the time of that report.
    pub(crate) fn progress(&self) -> Option<(Instant, Vec<ReplicationProgress>)> {
        let last = self.leader_progress.lock().clone();
        last.filter(|(at, _)| at.elapsed() < PEER_SILENCE_TIMEOUT)
    }

    /// Records the progress that the leader has just reported.
    pub(crate) fn record_progress(&self, progress: Vec<ReplicationProgress>) {
        *self.leader_progress.lock() = Some((Instant::now(), progress));
    }

    /// The problems of this member.
    pub(crate) fn own_alarms(&self) -> Vec<Alarm> {
        let differing = self.comparisons.snapshot().differing_members;
        self.alarms
            .list(differing.into_values().collect(), self.setting_mismatches())
    }

    /// The name and the last reported values of each other member that `is_included` accepts.
    pub(crate) fn peer_values(
        &self,
        is_included: impl Fn(MemberId) -> bool,
    ) -> Vec<(String, Vec<ReportedValue>)> {
        let members = self.members.lock();
        members
            .iter()
            .filter(|(id, _)| is_included(**id))
            .filter_map(|(_, record)| record.values.clone())
            .collect()
    }

    fn setting_mismatches(&self) -> Vec<SettingMismatch> {
        let members = self.members.lock();
        members
            .values()
            .filter_map(|record| record.values.as_ref())
            .flat_map(|(peer, theirs)| self.settings.differences(peer, theirs))
            .collect()
    }

    fn record_values(&self, id: MemberId, peer: &str, theirs: &[ReportedValue]) {
        let values = (peer.into(), theirs.into());
        let previous = self.update(id, |record| record.values.replace(values));
        let (_, previous) = previous.unwrap_or_default();
        self.settings.log_changes(peer, &previous, theirs);
    }

    fn update<T>(&self, id: MemberId, change: impl FnOnce(&mut MemberRecord) -> T) -> T {
        change(self.members.lock().entry(id).or_default())
    }

    /// The alarms that this member reports to its peers. The leader reports its own disk.
    pub(crate) fn alarms_for_peers(&self) -> Vec<RaisedAlarm> {
        self.own_alarms()
            .into_iter()
            .filter(|alarm| *alarm != Alarm::LeaderNoSpace)
            .map(|alarm| alarm.raised_by(&self.alarms.name))
            .collect()
    }

    /// The alarms of all members, beginning with this member's. Both sides report settings that differ, but one alarm
    /// is enough, since it names all members with other values.
    pub(crate) fn all_alarms(&self) -> Vec<RaisedAlarm> {
        let raised = |alarm: Alarm| alarm.raised_by(&self.alarms.name);
        let mut all: Vec<_> = self.own_alarms().into_iter().map(raised).collect();
        for record in self.members.lock().values() {
            all.extend_from_slice(&record.alarms);
        }
        let differ = Alarm::SettingsDiffer(Vec::new());
        let mut reported = false;
        all.retain(|alarm| alarm.kind != differ.kind() || !std::mem::replace(&mut reported, true));
        all
    }

    /// Whether a member has not reported that its reads or writes fail. The name in an alarm does not tell that,
    /// because a member shares it with its replacement.
    pub(crate) fn passes_self_check(&self, view: &ClusterView, id: MemberId) -> bool {
        let alarms = if id == view.own_id() {
            self.alarms_for_peers()
        } else {
            self.members
                .lock()
                .get(&id)
                .map(|record| record.alarms.clone())
                .unwrap_or_default()
        };
        !alarms.iter().any(RaisedAlarm::is_from_self_check)
    }

    /// Records where nsqds reach a member.
    pub(crate) fn record_tcp_address(&self, member: MemberId, address: String) {
        if !address.is_empty() {
            self.update(member, |record| record.tcp_address = Some(address));
        }
    }

    /// `host:port` at which nsqds reach a member; `None` if it has not reported the address yet.
    pub(crate) fn tcp_address(&self, member: MemberId) -> Option<String> {
        self.members.lock().get(&member)?.tcp_address.clone()
    }

    /// Forgets what former members have reported.
    fn retain(&self, is_member: impl Fn(MemberId) -> bool) {
        self.members.lock().retain(|id, _| is_member(*id));
        self.comparisons.retain(is_member);
    }
}

/// Polls the other members for their reports.
#[derive(Clone)]
pub(crate) struct ReportCollector {
    pub(crate) view: ClusterView,
    pub(crate) feature_levels: FeatureLevels,
    pub(crate) peers: PeerClient,
    pub(crate) state: Arc<RegistryState>,
    pub(crate) reports: Arc<Reports>,
}

impl ReportCollector {
    /// Runs for as long as the member does.
    pub(crate) async fn run(self) {
        let mut slow = false;
        loop {
            slow = self.reports.alarms.log_slow_writes(slow);
            self.collect().await;
            let is_settled =
                self.feature_levels.are_all_known() && !self.view.are_others_better_connected();
            tokio::time::sleep(if is_settled {
                REPORT_INTERVAL
            } else {
                FAST_POLL_INTERVAL
            })
            .await;
        }
    }

    async fn collect(&self) {
        let (me, members) = (self.view.own_id(), self.view.other_nodes());
        self.reports
            .retain(|id| id == me || members.contains_key(&id));
        // Poll concurrently, since some members may not respond.
        let mut requests = JoinSet::new();
        for (id, node) in members {
            let collector = self.clone();
            requests.spawn(async move { collector.fetch_report(id, &node).await });
        }
        while requests.join_next().await.is_some() {
            self.update_divergence();
        }
        // The last member that differed may have been removed.
        self.update_divergence();
    }

    pub(super) fn update_divergence(&self) {
        let compared = &self.reports.comparisons;
        compared.update_divergence(&self.state, &self.view);
    }

    async fn fetch_report(&self, id: MemberId, node: &PeerNode) {
        // Members that this one has not met are polled too. The handshake reveals their version, or why they reject
        // this member.
        let report = match self.peers.call(id, node, ReportRequest, RPC_TIMEOUT).await {
            Ok(report) => report,
            Err(error) => {
                // A member that is behind a saturated link fails its self-check, and is also slow to report that.
                let is_slow = matches!(error, CallError::NoResponse(_));
                // Alarms are shown by name, so the operator would blame the new machine.
                let is_replaced = self
                    .view
                    .nodes()
                    .iter()
                    .any(|(other, it)| *other > id && it.name == node.name);
                if let Some(MemberRecord { alarms, .. }) = self.reports.members.lock().get_mut(&id)
                {
                    alarms.retain(|alarm| is_slow && !is_replaced && alarm.is_from_self_check());
                }
                self.reports.comparisons.record_no_response(id);
                return;
            }
        };
        self.reports.record_values(id, &node.name, &report.values);
        self.reports.record_tcp_address(id, report.tcp_address);
        self.reports
            .update(id, |record| record.alarms = report.alarms);
        // A former leader may not know yet that it was replaced.
        let leader = self.view.remote_leader();
        if let Some(progress) = report.progress
            && leader.is_some_and(|(leader, _)| leader == id)
        {
            self.reports.record_progress(progress);
        }
        if let Some(theirs) = report.state_hash {
            self.compare(id, node, theirs, APPLY_TIMEOUT).await;
        }
    }

    /// Compares the registry with a peer's, and records the result. Returns whether they are known to be the same.
    pub(super) async fn compare(
        &self,
        id: MemberId,
        node: &PeerNode,
        theirs: StateHashResponse,
        timeout: Duration,
    ) -> bool {
        // The peer may be ahead. If it stays so, there is nothing to compare.
        let _ = tokio::time::timeout(timeout, self.state.wait_applied(theirs.index)).await;
        let compared = &self.reports.comparisons;
        record_comparison(&self.state, compared, id, &node.name, theirs)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::sync::atomic::{AtomicU8, Ordering};

    use super::*;
    use crate::config::UnusableFiles;
    use crate::peer::message::{MemberReport, RemoteError, Response};
    use crate::tests::fixtures::{
        FakeMetrics, applied_point, current_levels, empty_registry, fake_peers, resource_limits,
        run,
    };
    use crate::write::resource_limits::ResourceLimits;

    const PROGRESS: [ReplicationProgress; 1] = [ReplicationProgress {
        id: 3,
        lag: Some(9),
        since_last_ack: None,
    }];

    /// The reports of member 1, which has no problems.
    pub(crate) fn empty_reports() -> Arc<Reports> {
        reports_with(resource_limits(0), Vec::new())
    }

    fn reports_with(limits: Arc<ResourceLimits>, own: Vec<ReportedValue>) -> Arc<Reports> {
        let alarms = OwnAlarms::new(
            "m1".into(),
            limits,
            Box::new(|| None),
            UnusableFiles::default(),
        );
        Arc::new(Reports::new(alarms, SettingsComparison::new(own)))
    }

    #[test]
    fn a_difference_of_settings_is_shown_once() {
        let reports = empty_reports();
        let differ = Alarm::SettingsDiffer(Vec::new());
        for (id, name) in [(2, "m2"), (3, "m3")] {
            let raised = [&differ, &Alarm::NoMemory].map(|alarm| alarm.raised_by(name));
            reports.update(id, |record| record.alarms = raised.into());
        }
        let alarms = reports.all_alarms();
        let shown = alarms.iter().map(|alarm| (&*alarm.member, &*alarm.kind));
        let expected = [
            ("m2", "settings_differ"),
            ("m2", "no_memory"),
            ("m3", "no_memory"),
        ];
        assert_eq!(Vec::from_iter(shown), expected);
    }

    #[test]
    fn reports_of_others_last_while_they_are_repeated() {
        run(async {
            let responses = Arc::new(AtomicU8::new(0));
            let response = responses.clone();
            let peers = fake_peers(move |id, _| {
                let report = |alarms| {
                    Response::Report(MemberReport {
                        alarms,
                        progress: Some(if id == 2 { PROGRESS.into() } else { Vec::new() }),
                        ..MemberReport::default()
                    })
                };
                let response = response.load(Ordering::Relaxed);
                std::future::ready(match response {
                    // It has not met this member yet.
                    0 if id == 3 => report(vec![Alarm::NoMemory.raised_by("m3")]),
                    0 | 1 => report(Vec::new()),
                    _ => Response::Error(RemoteError::Loading),
                })
            });
            let limits = resource_limits(0);
            let reports = reports_with(limits.clone(), Vec::new());
            let collector = ReportCollector {
                view: FakeMetrics::new(&[&[1, 2, 3]], Some(2)).view(),
                feature_levels: current_levels(),
                peers,
                state: empty_registry().0,
                reports: reports.clone(),
            };
            assert_eq!(reports.progress(), None);
            for (response, expected) in [(0, 1), (1, 0), (0, 1), (2, 0)] {
                responses.store(response, Ordering::Relaxed);
                collector.collect().await;
                assert_eq!(reports.all_alarms().len(), expected, "answer {response}");
            }
            assert_eq!(reports.progress().unwrap().1, PROGRESS);
            tokio::time::sleep(PEER_SILENCE_TIMEOUT).await;
            assert_eq!(reports.progress(), None, "the leader no longer reports it");
            limits.set_leader_low_on_space(true);
            assert_eq!(reports.all_alarms().len(), 1);
            assert!(
                reports.alarms_for_peers().is_empty(),
                "the leader reports it"
            );
            limits.set_sync_hanging(true);
            let alarms = reports.alarms_for_peers();
            let summaries = Vec::from_iter(alarms.iter().map(|alarm| &*alarm.summary));
            assert_eq!(summaries, ["a disk sync at m1 hangs: check its disk"]);
        });
    }

    fn settings(values: &[(&str, &str)]) -> Vec<ReportedValue> {
        values
            .iter()
            .map(|(flag, value)| ReportedValue {
                key: (*flag).into(),
                value: (*value).into(),
            })
            .collect()
    }

    #[test]
    fn other_values_are_reported_until_they_are_corrected() {
        let report = reports_with(
            resource_limits(0),
            settings(&[("--a", "1s"), ("--b", "2s"), ("--own", "3s")]),
        );
        let theirs = settings(&[("--a", "1s"), ("--b", "5s"), ("--new", "1s")]);
        report.record_values(2, "m2", &theirs);
        report.record_values(3, "m3", &settings(&[("--a", "1s"), ("--b", "2s")]));
        let expected = SettingMismatch {
            flag: "--b".into(),
            own_value: "2s".into(),
            peer: "m2".into(),
            peer_value: "5s".into(),
        };
        assert_eq!(report.setting_mismatches(), [expected]);
        report.record_values(2, "m2", &settings(&[("--a", "1s"), ("--b", "2s")]));
        assert_eq!(report.setting_mismatches(), []);
        report.record_values(2, "m2", &settings(&[("--a", "9s")]));
        report.retain(|id| id != 2);
        assert_eq!(report.setting_mismatches(), []);
    }

    /// The collector of a follower of member 2, whose state hash is 0. Only the members in the map respond, with that hash.
    pub(crate) fn comparing_collector() -> (ReportCollector, Arc<Mutex<BTreeMap<MemberId, u128>>>) {
        let hashes = Arc::<Mutex<BTreeMap<MemberId, u128>>>::default();
        let reported = hashes.clone();
        let peers = fake_peers(move |id, _| {
            std::future::ready(match reported.lock().get(&id) {
                Some(&state_hash) => Response::Report(MemberReport {
                    state_hash: Some(StateHashResponse {
                        index: 1,
                        state_hash,
                    }),
                    grace_cutoff: None,
                    ..MemberReport::default()
                }),
                None => Response::Error(RemoteError::Loading),
            })
        });
        let (state, applied) = empty_registry();
        state.record_hash(applied_point(1));
        applied.send_replace(applied_point(1));
        let view = FakeMetrics::new(&[&[1, 2, 3]], Some(2)).view();
        (
            ReportCollector {
                view,
                feature_levels: current_levels(),
                peers,
                state,
                reports: empty_reports(),
            },
            hashes,
        )
    }

    #[test]
    fn a_member_that_has_gone_silent_no_longer_outweighs_a_leader_that_differs() {
        run(async {
            let (collector, hashes) = comparing_collector();
            for (reported, is_diverged) in [
                (vec![(2, 0), (3, 0)], false),
                (vec![(2, 0)], false),
                (vec![(2, 9)], true),
                (vec![], true),
                (vec![(2, 9), (3, 0)], false),
            ] {
                *hashes.lock() = reported.iter().copied().collect();
                collector.collect().await;
                assert_eq!(collector.state.is_diverged(), is_diverged, "{reported:?}");
            }
        });
    }

    #[test]
    fn no_report_outlasts_a_removal() {
        run(async {
            let (collector, hashes) = comparing_collector();
            let (reports, removed) = (&collector.reports, 12);
            hashes.lock().extend([(2, 0), (3, 0)]);
            reports.record_tcp_address(removed, "m12:4160".into());
            reports.comparisons.record_fork(removed, "m12", true);
            // Another history is reported for as long as the former member shows it.
            tokio::time::sleep(Duration::from_secs(10)).await;
            collector.collect().await;
            assert!(!reports.members.lock().contains_key(&removed));
            assert_eq!(reports.own_alarms(), []);
        });
    }
}
