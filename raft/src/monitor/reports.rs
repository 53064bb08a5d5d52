//! Polls the other members for their reports: their alarms (so that every member can show all alarms), their settings,
//! their addresses for nsqds, and their grace cutoffs. The leader also reports the progress of all members.
//!
//! Reports are collected in advance, because a health probe has no time to wait for distant members. The handshakes of
//! these requests also tell each member the versions of all other members.
//!
//! This module also compares what must be equal everywhere: the state hash at the same log index, and some settings.
//! Members that have applied the same entries must have the same registry. Otherwise the result of a lookup would
//! depend on the member that serves it, and nothing else would reveal that. The same goes for timeouts, which apply at
//! the member that serves a lookup. Of two members with different registries, at least one stops serving linearizable
//! reads: see [`is_diverged`]. Hashes are also compared across versions, so a release that applies an event differently
//! is noticed at the first member that is upgraded.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use raftlookupd_storage::registry::values::{MemberId, UnixMillis};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::cluster_state::feature_levels::FeatureLevels;
use crate::cluster_state::view::ClusterView;
use crate::config::UnusableFiles;
use crate::consensus::registry_state::RegistryState;
use crate::health::{Alarm, CommonSetting, PEER_SILENCE_TIMEOUT, RaisedAlarm, SettingMismatch};
use crate::log_limiter::LogRateLimiter;
use crate::membership_change::ReplicationProgress;
use crate::peer::client::{CallError, PeerClient, RPC_TIMEOUT};
use crate::peer::message::{ReportRequest, StateHashResponse};
use crate::types::PeerNode;
use crate::write::resource_limits::ResourceLimits;

/// Interval between requests to each member.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The shorter interval while the version of a member is unknown, for example after a start. It also applies to a member
/// with broken links, because a leader then steps down at the first alarm.
const FAST_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How long a comparison waits for entries that the peer has applied. It delays the next reports.
const APPLY_TIMEOUT: Duration = Duration::from_millis(250);

/// Reports whether this member's writes are slow.
pub(crate) type SlowWritesCheck = Box<dyn Fn() -> Option<Alarm> + Send + Sync>;

/// A background task that raises at most one alarm at a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum AlarmSource {
    Forks,
    SelfCheck,
    LinkProbe,
    Repair,
}

/// What this member reports, and what the others have last reported.
pub(crate) struct Reports {
    /// This member's name.
    name: String,
    resource_limits: Arc<ResourceLimits>,
    slow_writes: SlowWritesCheck,
    backup_error: Mutex<Option<String>>,
    unusable_files: UnusableFiles,
    /// The alarms that background tasks have raised.
    raised_alarms: Mutex<BTreeMap<AlarmSource, Alarm>>,
    alarm_log_limiter: LogRateLimiter,
    pub(crate) comparisons: Arc<ComparisonTracker>,
    pub(crate) settings: SettingsComparison,
    /// Of a member that does not respond, only the result of its self-check is kept.
    peer_alarms: Mutex<BTreeMap<MemberId, Vec<RaisedAlarm>>>,
    /// The last grace cutoff of each member. The grace period has expired for every nsqd whose last session ended up to
    /// that time.
    grace_cutoffs: Mutex<BTreeMap<MemberId, UnixMillis>>,
    /// The address at which nsqds reach each member, as last reported.
    tcp_addresses: Mutex<BTreeMap<MemberId, String>>,
    /// What the leader has last reported, and when.
    leader_progress: Mutex<Option<(Instant, Vec<ReplicationProgress>)>>,
}

impl Reports {
    pub(crate) fn new(
        name: String,
        resource_limits: Arc<ResourceLimits>,
        settings: SettingsComparison,
        slow_writes: SlowWritesCheck,
        unusable_files: UnusableFiles,
    ) -> Reports {
        Reports {
            name,
            resource_limits,
            slow_writes,
            backup_error: Mutex::default(),
            unusable_files,
            raised_alarms: Mutex::default(),
            alarm_log_limiter: LogRateLimiter::default(),
            comparisons: Arc::default(),
            settings,
            peer_alarms: Mutex::default(),
            grace_cutoffs: Mutex::default(),
            tcp_addresses: Mutex::default(),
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
        let limits = &self.resource_limits;
        let is_leader_low = limits.is_leader_low_on_space();
        let mut raised = Vec::from_iter(limits.low_disk_alarm());
        raised.extend(limits.is_memory_full().then_some(Alarm::NoMemory));
        raised.extend(is_leader_low.then_some(Alarm::LeaderNoSpace));
        raised.extend(limits.disk_state().is_hanging.then_some(Alarm::DiskHangs));
        let differing = self.comparisons.snapshot().differing_members;
        if !differing.is_empty() {
            raised.push(Alarm::StateDiffers(differing.into_values().collect()));
        }
        raised.extend(self.raised_alarms.lock().values().cloned());
        let settings = self.settings.all_differences();
        if !settings.is_empty() {
            raised.push(Alarm::SettingsDiffer(settings));
        }
        raised.extend((self.slow_writes)());
        raised.extend(self.backup_error().clone().map(Alarm::BackupsFail));
        raised.extend(self.unusable_files.alarms());
        raised
    }

    /// Raises the alarm of a background task, or clears it. An alarm is logged regularly while the task repeats it.
    pub(crate) fn set_alarm(&self, source: AlarmSource, alarm: Option<Alarm>) {
        let Some(alarm) = alarm else {
            if let Some(cleared) = self.raised_alarms.lock().remove(&source) {
                tracing::info!(alarm = cleared.kind(), "an alarm is cleared");
            }
            return;
        };
        let problem = alarm.raised_by(&self.name).summary;
        if self.alarm_log_limiter.allows(&problem) {
            tracing::error!(alarm = alarm.kind(), problem, "an alarm is raised");
        }
        self.raised_alarms.lock().insert(source, alarm);
    }

    /// Why scheduled backups fail; `None` if they do not.
    pub(crate) fn backup_error(&self) -> MutexGuard<'_, Option<String>> {
        self.backup_error.lock()
    }

    /// The alarms that this member reports to its peers. The leader reports its own disk.
    pub(crate) fn alarms_for_peers(&self) -> Vec<RaisedAlarm> {
        self.own_alarms()
            .into_iter()
            .filter(|alarm| *alarm != Alarm::LeaderNoSpace)
            .map(|alarm| alarm.raised_by(&self.name))
            .collect()
    }

    /// The alarms of all members, beginning with this member's. Both sides report settings that differ, but one alarm
    /// is enough, since it names all members with other values.
    pub(crate) fn all_alarms(&self) -> Vec<RaisedAlarm> {
        let raised = |alarm: Alarm| alarm.raised_by(&self.name);
        let mut all: Vec<_> = self.own_alarms().into_iter().map(raised).collect();
        all.extend(self.peer_alarms.lock().values().flatten().cloned());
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
            self.peer_alarms
                .lock()
                .get(&id)
                .cloned()
                .unwrap_or_default()
        };
        !alarms.iter().any(RaisedAlarm::is_from_self_check)
    }

    /// Logs one line when this member's writes become slow, and one when they recover. Returns whether
    /// they are slow.
    fn log_slow_writes(&self, was_slow: bool) -> bool {
        match ((self.slow_writes)(), was_slow) {
            (Some(slow), false) => {
                let reason = slow.raised_by(&self.name).summary;
                tracing::warn!(
                    reason,
                    "writes are slow: registrations of nsqds are delayed"
                );
                true
            }
            (None, true) => {
                tracing::info!("writes are fast again");
                false
            }
            (_, was_slow) => was_slow,
        }
    }

    /// Records a member's grace cutoff. A member that has just started reports none, and its previous cutoff still
    /// holds.
    pub(crate) fn record_grace_cutoff(&self, member: MemberId, cutoff: Option<UnixMillis>) {
        if let Some(cutoff) = cutoff {
            self.grace_cutoffs.lock().insert(member, cutoff);
        }
    }

    /// The latest grace cutoff of any member. A member that has just started cannot know by itself whether there was a
    /// quorum.
    pub(crate) fn latest_grace_cutoff(&self) -> Option<UnixMillis> {
        self.grace_cutoffs.lock().values().max().copied()
    }

    /// This member's own grace cutoff.
    pub(crate) fn own_grace_cutoff(&self, me: MemberId) -> Option<UnixMillis> {
        self.grace_cutoffs.lock().get(&me).copied()
    }

    /// Records where nsqds reach a member.
    pub(crate) fn record_tcp_address(&self, member: MemberId, address: String) {
        if !address.is_empty() {
            self.tcp_addresses.lock().insert(member, address);
        }
    }

    /// `host:port` at which nsqds reach a member; `None` if it has not reported the address yet.
    pub(crate) fn tcp_address(&self, member: MemberId) -> Option<String> {
        self.tcp_addresses.lock().get(&member).cloned()
    }

    /// Forgets what former members have reported.
    fn retain(&self, is_member: impl Fn(MemberId) -> bool) {
        self.peer_alarms.lock().retain(|id, _| is_member(*id));
        self.grace_cutoffs.lock().retain(|id, _| is_member(*id));
        self.tcp_addresses.lock().retain(|id, _| is_member(*id));
        let mut compared = self.comparisons.lock();
        compared.differing_members.retain(|id, _| is_member(*id));
        compared.matching_members.retain(|id| is_member(*id));
        drop(compared);
        self.settings.retain(is_member);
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
            slow = self.reports.log_slow_writes(slow);
            self.collect().await;
            let is_settled =
                self.feature_levels.are_all_known() && !self.view.are_others_better_connected();
            tokio::time::sleep(if is_settled {
                POLL_INTERVAL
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
                if let Some(alarms) = self.reports.peer_alarms.lock().get_mut(&id) {
                    alarms.retain(|alarm| is_slow && !is_replaced && alarm.is_from_self_check());
                }
                self.reports.comparisons.lock().record_no_response(id);
                return;
            }
        };
        self.reports
            .settings
            .compare(id, &node.name, &report.settings);
        self.reports.record_grace_cutoff(id, report.grace_cutoff);
        self.reports.record_tcp_address(id, report.tcp_address);
        self.reports.peer_alarms.lock().insert(id, report.alarms);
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

/// The results of comparisons since the start.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StateComparisons {
    /// Comparisons that found the same registry.
    pub matches: u64,
    /// Comparisons that found a difference.
    pub mismatches: u64,
    /// The names of members that differed in their latest comparison.
    pub differing_members: BTreeMap<MemberId, String>,
    /// The members that had the same registry in their latest comparison.
    matching_members: BTreeSet<MemberId>,
    /// The last leader that has committed another history. This member may be unable to follow it.
    forked_leader: Option<MemberId>,
}

impl StateComparisons {
    /// Counts a comparison. Returns whether the result for this member has changed.
    fn record(&mut self, id: MemberId, name: &str, is_match: bool) -> bool {
        if is_match {
            self.matches += 1;
            self.matching_members.insert(id);
            self.differing_members.remove(&id).is_some()
        } else {
            self.mismatches += 1;
            self.matching_members.remove(&id);
            self.differing_members.insert(id, name.into()).is_none()
        }
    }

    /// Forgets an earlier match with a member that no longer responds. Otherwise two members that diverge later would
    /// each count it towards a majority. A match is kept if a difference is known already, since it may have decided
    /// that difference.
    fn record_no_response(&mut self, id: MemberId) {
        if self.differing_members.is_empty() {
            self.matching_members.remove(&id);
        }
    }
}

/// Whether this member must stop serving linearizable reads. That is the case if so many voters differ from it that no
/// majority can have its registry, or if the leader differs and no majority is known to have this member's registry.
/// The second rule decides while members are down.
fn is_diverged(comparisons: &StateComparisons, view: &ClusterView) -> bool {
    let differs = |id: &MemberId| comparisons.differing_members.contains_key(id);
    if comparisons.differing_members.is_empty() {
        return false;
    }
    let mut same = view.voters();
    same.retain(|id| !differs(id));
    let leaders = [view.leader(), comparisons.forked_leader];
    if leaders.iter().flatten().any(differs) {
        same.retain(|id| *id == view.own_id() || comparisons.matching_members.contains(id));
    }
    !view.is_quorum(&same)
}

/// Shares the results of the comparisons with elections, metrics and health.
#[derive(Debug, Default)]
pub(crate) struct ComparisonTracker(Mutex<StateComparisons>);

impl ComparisonTracker {
    pub(crate) fn snapshot(&self) -> StateComparisons {
        self.lock().clone()
    }

    /// Whether a peer had another registry in its latest comparison. Two such members do not elect each other: the
    /// winner would append entries of its own history to the other's log.
    pub(crate) fn has_different_registry(&self, id: MemberId) -> bool {
        self.lock().differing_members.contains_key(&id)
    }

    /// Records that a peer has committed different entries than this member has applied. The hashes of two such members
    /// may never be comparable. `has_quorum` means that a quorum has accepted the peer's log.
    pub(crate) fn record_fork(&self, id: MemberId, peer: &str, has_quorum: bool) {
        let mut comparisons = self.lock();
        if has_quorum {
            comparisons.forked_leader = Some(id);
        }
        let is_new = comparisons.record(id, peer, false);
        drop(comparisons);
        if is_new {
            tracing::error!(
                peer,
                "a peer has committed different log entries than this member: their histories have forked, \
                 probably because data paths were restored from older copies"
            );
        }
    }

    /// Marks the registry as diverged, or no longer diverged, according to the comparisons.
    pub(crate) fn update_divergence(&self, state: &RegistryState, view: &ClusterView) {
        let diverged = is_diverged(&self.lock(), view);
        if !state.set_diverged(diverged) {
            return;
        }
        if diverged {
            tracing::error!(
                "this member's registry has diverged from the cluster's: the member marks its responses as \
                 stale and refuses changes"
            );
        } else {
            tracing::info!("this member's registry matches the cluster's again");
        }
    }

    fn lock(&self) -> MutexGuard<'_, StateComparisons> {
        self.0.lock()
    }
}

/// Records whether a peer has the same registry, unless the two members are too far apart to tell. Returns whether the
/// registries are known to match.
fn record_comparison(
    state: &RegistryState,
    report: &ComparisonTracker,
    id: MemberId,
    peer: &str,
    theirs: StateHashResponse,
) -> bool {
    let StateHashResponse { index, state_hash } = theirs;
    let Some(is_match) = state.matches_hash(index, state_hash) else {
        return false;
    };
    let changed = report.lock().record(id, peer, is_match);
    if changed && is_match {
        tracing::info!(peer, index, "a peer has the same registry again");
    } else if changed {
        tracing::error!(
            peer,
            index,
            "the registry of a peer differs from this member's"
        );
    }
    is_match
}

/// The settings of this member, and how those of the other members differ.
#[derive(Debug)]
pub(crate) struct SettingsComparison {
    own: Vec<CommonSetting>,
    /// This member's security settings. A difference in these is no alarm, so the caller of the crate compares them.
    security: Mutex<Vec<CommonSetting>>,
    /// All settings that the other members have last reported.
    reported: Mutex<BTreeMap<MemberId, (String, Vec<CommonSetting>)>>,
}

impl SettingsComparison {
    pub(crate) fn new(own: Vec<CommonSetting>) -> SettingsComparison {
        SettingsComparison {
            own,
            security: Mutex::default(),
            reported: Mutex::default(),
        }
    }

    /// All settings of this member. Members of 0.2.0 ignore the security settings, which they do not know.
    pub(crate) fn for_peers(&self) -> Vec<CommonSetting> {
        [&self.own[..], &self.security()].concat()
    }

    pub(crate) fn security(&self) -> MutexGuard<'_, Vec<CommonSetting>> {
        self.security.lock()
    }

    pub(crate) fn reported(
        &self,
    ) -> MutexGuard<'_, BTreeMap<MemberId, (String, Vec<CommonSetting>)>> {
        self.reported.lock()
    }

    /// The values of other members that differ from this member's.
    pub(crate) fn all_differences(&self) -> Vec<SettingMismatch> {
        let reported = self.reported();
        let members = reported.values();
        members
            .flat_map(|(peer, theirs)| self.differences(peer, theirs))
            .collect()
    }

    /// Either member may have settings that the other does not know.
    fn differences(&self, peer: &str, theirs: &[CommonSetting]) -> Vec<SettingMismatch> {
        let mismatch = |own: &CommonSetting| {
            let their = theirs.iter().find(|their| their.flag == own.flag)?;
            (own.value != their.value).then(|| SettingMismatch {
                flag: own.flag.clone(),
                own_value: own.value.clone(),
                peer: peer.into(),
                peer_value: their.value.clone(),
            })
        };
        self.own.iter().filter_map(mismatch).collect()
    }

    /// Records the settings of a member, and logs the differences that have begun or ended.
    pub(crate) fn compare(&self, id: MemberId, peer: &str, theirs: &[CommonSetting]) {
        let previous = self.reported().insert(id, (peer.into(), theirs.into()));
        let before = previous.map_or_else(Vec::new, |(_, old)| self.differences(peer, &old));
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

    /// Forgets members that are no longer in the cluster.
    pub(crate) fn retain(&self, is_member: impl Fn(MemberId) -> bool) {
        self.reported().retain(|id, _| is_member(*id));
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::sync::atomic::{AtomicU8, Ordering};

    use super::*;
    use crate::peer::message::{MemberReport, RemoteError, Response};
    use crate::tests::fixtures::{
        FakeMetrics, applied_point, current_levels, empty_registry, fake_peers, resource_limits,
        run,
    };

    const PROGRESS: [ReplicationProgress; 1] = [ReplicationProgress {
        id: 3,
        lag: Some(9),
        since_last_ack: None,
    }];

    /// The reports of member 1, which has no problems.
    pub(crate) fn empty_reports() -> Arc<Reports> {
        Arc::new(Reports::new(
            "m1".into(),
            resource_limits(0),
            SettingsComparison::new(Vec::new()),
            Box::new(|| None),
            UnusableFiles::default(),
        ))
    }

    #[test]
    fn a_difference_of_settings_is_shown_once() {
        let reports = empty_reports();
        let differ = Alarm::SettingsDiffer(Vec::new());
        for (id, name) in [(2, "m2"), (3, "m3")] {
            let raised = [&differ, &Alarm::NoMemory].map(|alarm| alarm.raised_by(name));
            reports.peer_alarms.lock().insert(id, raised.into());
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
            let reports = empty_reports();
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
            reports.resource_limits.set_leader_low_on_space(true);
            assert_eq!(reports.all_alarms().len(), 1);
            assert!(
                reports.alarms_for_peers().is_empty(),
                "the leader reports it"
            );
            reports.resource_limits.set_sync_hanging(true);
            let alarms = reports.alarms_for_peers();
            let summaries = Vec::from_iter(alarms.iter().map(|alarm| &*alarm.summary));
            assert_eq!(summaries, ["a disk sync at m1 hangs: check its disk"]);
        });
    }

    #[test]
    fn a_member_has_diverged_unless_its_registry_may_be_the_clusters() {
        let (three, five): (&[MemberId], &[MemberId]) = (&[1, 2, 3], &[1, 2, 3, 4, 5]);
        // This is member 1.
        let rows: [(_, _, &[MemberId], &[MemberId], _); 9] = [
            (three, 2, &[], &[], false),
            (three, 1, &[], &[2, 3], true),
            (three, 2, &[3], &[2], false),
            // The third member is down.
            (three, 2, &[], &[2], true),
            (three, 1, &[], &[2], false),
            // A learner has no say.
            (three, 2, &[], &[3, 9], false),
            (five, 2, &[2], &[3, 4, 5], true),
            (five, 2, &[3], &[2, 4], true),
            (five, 2, &[3, 5], &[2, 4], false),
        ];
        for (voters, leader, agreeing, differing, expected) in rows {
            let mut comparisons = StateComparisons::default();
            for id in agreeing.iter().chain(differing) {
                comparisons.record(*id, "", agreeing.contains(id));
            }
            let view = FakeMetrics::new(&[voters], Some(leader)).view();
            let diverged = is_diverged(&comparisons, &view);
            assert_eq!(diverged, expected, "{comparisons:?}, leader {leader}");
        }
    }

    #[test]
    fn a_member_has_diverged_from_a_leader_that_it_cannot_follow() {
        let view = FakeMetrics::new(&[&[1, 2, 3]], None).view();
        let report = ComparisonTracker::default();
        let has_diverged = || is_diverged(&report.lock(), &view);
        report.record_fork(2, "m2", false);
        assert!(
            report.has_different_registry(2) && !has_diverged(),
            "it has only been elected"
        );
        report.record_fork(2, "m2", true);
        assert!(has_diverged());
        report.lock().record(3, "m3", true);
        assert!(!has_diverged(), "a majority has this member's registry");
    }

    #[test]
    fn a_match_with_a_member_that_is_down_does_not_outweigh_the_leader() {
        let view = FakeMetrics::new(&[&[1, 2, 3]], Some(2)).view();
        let mut comparisons = StateComparisons::default();
        comparisons.record(3, "m3", true);
        comparisons.record_no_response(3);
        comparisons.record(2, "m2", false);
        assert!(is_diverged(&comparisons, &view));

        comparisons.record(3, "m3", true);
        comparisons.record_no_response(3);
        assert!(
            !is_diverged(&comparisons, &view),
            "the difference was decided"
        );
    }

    #[test]
    fn a_peer_that_differs_is_named_until_it_agrees() {
        let (state, _) = empty_registry();
        let report = ComparisonTracker::default();
        for index in 1..=9 {
            let mut point = applied_point(index);
            point.state_hash = 70 + u128::from(index);
            state.record_hash(point);
        }
        let compare = |index, state_hash| {
            let theirs = StateHashResponse { index, state_hash };
            record_comparison(&state, &report, 2, "b", theirs);
            let seen = report.snapshot();
            let differing = seen.differing_members.into_values().collect();
            (seen.matches, seen.mismatches, differing)
        };
        let (nobody, b) = (Vec::<String>::new(), vec!["b".to_string()]);
        assert_eq!(compare(8, 78), (1, 0, nobody.clone()));
        assert_eq!(compare(9, 78), (1, 1, b.clone()));
        assert_eq!(compare(7, 78), (1, 2, b.clone()));
        assert_eq!(compare(10, 78), (1, 2, b), "not comparable");
        assert_eq!(compare(9, 79), (2, 2, nobody));
    }

    fn settings(values: &[(&str, &str)]) -> Vec<CommonSetting> {
        values
            .iter()
            .map(|(flag, value)| CommonSetting {
                flag: (*flag).into(),
                value: (*value).into(),
            })
            .collect()
    }

    #[test]
    fn other_values_are_reported_until_they_are_corrected() {
        let report =
            SettingsComparison::new(settings(&[("--a", "1s"), ("--b", "2s"), ("--own", "3s")]));
        let theirs = settings(&[("--a", "1s"), ("--b", "5s"), ("--new", "1s")]);
        report.compare(2, "m2", &theirs);
        report.compare(3, "m3", &settings(&[("--a", "1s"), ("--b", "2s")]));
        let expected = SettingMismatch {
            flag: "--b".into(),
            own_value: "2s".into(),
            peer: "m2".into(),
            peer_value: "5s".into(),
        };
        assert_eq!(report.all_differences(), [expected]);
        report.compare(2, "m2", &settings(&[("--a", "1s"), ("--b", "2s")]));
        assert_eq!(report.all_differences(), []);
        report.compare(2, "m2", &settings(&[("--a", "9s")]));
        report.retain(|id| id != 2);
        assert_eq!(report.all_differences(), []);
    }
}
