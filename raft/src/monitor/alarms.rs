//! Gathers this member's own alarms, and logs when they begin and end.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::config::UnusableFiles;
use crate::health::{Alarm, SettingMismatch};
use crate::log_limiter::LogRateLimiter;
use crate::write::resource_limits::ResourceLimits;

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

/// The sources of this member's alarms.
pub(crate) struct OwnAlarms {
    /// This member's name.
    pub(super) name: String,
    resource_limits: Arc<ResourceLimits>,
    slow_writes: SlowWritesCheck,
    backup_error: Mutex<Option<String>>,
    unusable_files: UnusableFiles,
    /// The alarms that background tasks have raised.
    raised_alarms: Mutex<BTreeMap<AlarmSource, Alarm>>,
    alarm_log_limiter: LogRateLimiter,
}

impl OwnAlarms {
    pub(crate) fn new(
        name: String,
        resource_limits: Arc<ResourceLimits>,
        slow_writes: SlowWritesCheck,
        unusable_files: UnusableFiles,
    ) -> OwnAlarms {
        OwnAlarms {
            name,
            resource_limits,
            slow_writes,
            backup_error: Mutex::default(),
            unusable_files,
            raised_alarms: Mutex::default(),
            alarm_log_limiter: LogRateLimiter::default(),
        }
    }

    /// The problems of this member. `differing` names the peers that have another registry.
    pub(super) fn list(
        &self,
        differing: Vec<String>,
        settings: Vec<SettingMismatch>,
    ) -> Vec<Alarm> {
        let limits = &self.resource_limits;
        let is_leader_low = limits.is_leader_low_on_space();
        let mut raised = Vec::from_iter(limits.low_disk_alarm());
        raised.extend(limits.is_memory_full().then_some(Alarm::NoMemory));
        raised.extend(is_leader_low.then_some(Alarm::LeaderNoSpace));
        raised.extend(limits.disk_state().is_hanging.then_some(Alarm::DiskHangs));
        if !differing.is_empty() {
            raised.push(Alarm::StateDiffers(differing));
        }
        raised.extend(self.raised_alarms.lock().values().cloned());
        if !settings.is_empty() {
            raised.push(Alarm::SettingsDiffer(settings));
        }
        raised.extend((self.slow_writes)());
        raised.extend(self.backup_error.lock().clone().map(Alarm::BackupsFail));
        raised.extend(self.unusable_files.alarms());
        raised
    }

    /// Raises the alarm of a background task, or clears it. An alarm is logged regularly while the task repeats it.
    pub(crate) fn set(&self, source: AlarmSource, alarm: Option<Alarm>) {
        let Some(alarm) = alarm else {
            if let Some(cleared) = self.raised_alarms.lock().remove(&source) {
                tracing::info!(alarm = cleared.kind(), "an alarm is cleared");
            }
            return;
        };
        // The text is no key, because it may contain a duration that keeps growing.
        if self.alarm_log_limiter.allows(alarm.kind()) {
            let problem = alarm.raised_by(&self.name).summary;
            tracing::error!(alarm = alarm.kind(), problem, "an alarm is raised");
        }
        self.raised_alarms.lock().insert(source, alarm);
    }

    /// Sets the reason why scheduled backups fail; `None` if they do not.
    pub(crate) fn set_backup_error(&self, error: Option<String>) {
        *self.backup_error.lock() = error;
    }

    /// Logs one line when this member's writes become slow, and one when they recover. Returns whether
    /// they are slow.
    pub(super) fn log_slow_writes(&self, was_slow: bool) -> bool {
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
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;
    use crate::tests::fixtures::{resource_limits, run};

    #[test]
    fn an_alarm_whose_text_changes_is_logged_once() {
        static LINES: AtomicUsize = AtomicUsize::new(0);
        let count_line = || {
            LINES.fetch_add(1, Ordering::Relaxed);
            std::io::sink()
        };
        let logger = tracing_subscriber::fmt().with_writer(count_line).finish();
        run(async {
            let (limits, files) = (resource_limits(0), UnusableFiles::default());
            let alarms = OwnAlarms::new("m1".into(), limits, Box::new(|| None), files);
            let _logger = tracing::subscriber::set_default(logger);
            let raise = |alarm| alarms.set(AlarmSource::SelfCheck, Some(alarm));
            for seconds in 1..=3 {
                raise(Alarm::WritesFail(format!("a sync takes {seconds} s")));
            }
            assert_eq!(LINES.load(Ordering::Relaxed), 1);
            raise(Alarm::ReadsFail("no response".into()));
            assert_eq!(LINES.load(Ordering::Relaxed), 2, "another kind");
        });
    }
}
