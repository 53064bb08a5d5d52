//! Runs the sync thread, which writes and syncs changes, saves the hard state, and removes purged segments.

use std::io::Error as IoError;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::shared::SharedLog;
use super::state::{LogState, QueuedWrite};
use crate::error::Result;

/// How long the stored durable index may lag behind new entries. Also the interval between probes of a slow disk.
const HARD_STATE_INTERVAL: Duration = Duration::from_secs(1);

/// How long a committed position may wait to be written with the next append. Writing it at once would wake the thread
/// a second time for each entry.
const COMMIT_LINGER_PERIOD: Duration = Duration::from_millis(10);

/// One unit of work for a [`SyncWorker`].
pub struct SyncJob(Job);

/// The kinds of jobs, most urgent first.
enum Job {
    Write(Vec<QueuedWrite>),
    SaveHardState,
    /// Remove the oldest segment. All segments before `first_needed_segment` are obsolete.
    RemoveOldestSegment {
        first_needed: u64,
    },
}

/// What the worker does next.
enum Next {
    Run(SyncJob),
    /// Wait for a change, at most until this time.
    Wait(Option<Instant>),
    Shutdown,
}

/// The state of the sync thread. Dropping it fails all appends that are not written yet.
pub struct SyncWorker {
    shared: Arc<SharedLog>,
    hard_state_due: Instant,
    /// Until this time, a committed position is written only together with another change.
    linger_deadline: Instant,
    /// The index up to which entries are synced.
    durable_index: Option<u64>,
    /// The segments before this one are obsolete, and the purge or truncation that made them so is durable.
    removable_before: u64,
}

impl Drop for SyncWorker {
    /// Also runs after a panic. Without the worker nothing becomes durable, so waiting appends must fail.
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.shared.gate.close("the log's sync thread panicked");
        }
        let unwritten = {
            let mut state = self.shared.state.lock();
            state.is_closing = true;
            std::mem::take(&mut state.queue)
        };
        for change in unwritten {
            if let QueuedWrite::Append { callback, .. } = change {
                callback(Err(IoError::other("the store was closed")));
            }
        }
    }
}

impl SyncWorker {
    pub(super) fn new(shared: Arc<SharedLog>) -> SyncWorker {
        let durable_index = shared.writer.lock().durable_index();
        let now = shared.clock.now();
        SyncWorker {
            shared,
            hard_state_due: now + HARD_STATE_INTERVAL,
            linger_deadline: now,
            durable_index,
            removable_before: 0,
        }
    }

    /// Runs all jobs, and blocks the thread between them. Once the log is closing, syncs everything and returns.
    ///
    /// # Errors
    /// [`Io`](crate::Error::Io) if the last sync fails, or an earlier one has failed.
    pub fn run_until_closed(mut self) -> Result<()> {
        while let Some(job) = self.wait_for_job() {
            self.run(job);
        }
        self.shut_down()
    }

    /// Takes the job that is due, without waiting. It must be [run](Self::run) before the next one is taken.
    pub fn take_job(&self) -> Option<SyncJob> {
        match self.next(&mut self.shared.state.lock()) {
            Next::Run(job) => Some(job),
            Next::Wait(_) | Next::Shutdown => None,
        }
    }

    /// Runs one job.
    pub fn run(&mut self, job: SyncJob) {
        let result = match job.0 {
            Job::Write(changes) => self.write(changes),
            Job::SaveHardState => {
                // The log is still durable; only damage to its tail might go undetected. The write is retried after
                // the next interval.
                let error = self.save_hard_state().err().map(|error| error.to_string());
                let previous = std::mem::replace(
                    &mut self.shared.state.lock().hard_state_error,
                    error.clone(),
                );
                if error.is_some() && error != previous {
                    tracing::warn!(error, "could not advance the durable mark; retrying");
                }
                Ok(())
            }
            Job::RemoveOldestSegment { first_needed } => self.remove_oldest_segment(first_needed),
        };
        if let Err(error) = result {
            // Later appends fail with this reason, so the failure is reported.
            tracing::error!(%error, "log writes stopped");
            self.shared.gate.close(&error.to_string());
        }
    }

    /// Returns `None` when the log is closing, and all changes are written.
    fn wait_for_job(&self) -> Option<SyncJob> {
        let mut state = self.shared.state.lock();
        loop {
            match self.next(&mut state) {
                Next::Run(job) => return Some(job),
                Next::Shutdown => return None,
                Next::Wait(None) => self.shared.wakeup.wait(&mut state),
                Next::Wait(Some(due)) => {
                    self.shared.wakeup.wait_until(&mut state, due);
                }
            }
        }
    }

    fn next(&self, state: &mut LogState) -> Next {
        let run = |job| Next::Run(SyncJob(job));
        let now = self.shared.clock.now();
        let is_writable = self.shared.gate.check_open().is_ok();
        let needs_save = state.is_probe_requested || self.needs_hard_state_write();
        let save_due = (is_writable && needs_save).then_some(self.hard_state_due);
        // Changes have priority, unless they have starved the hard state for a whole interval.
        if save_due.is_some_and(|due| now >= due + HARD_STATE_INTERVAL) {
            return run(Job::SaveHardState);
        }
        state.is_lingering = now < self.linger_deadline && !state.is_closing;
        let changes = state.take_writable();
        if !changes.is_empty() {
            return run(Job::Write(changes));
        }
        if state.is_closing {
            return Next::Shutdown;
        }
        if save_due.is_some_and(|due| now >= due) {
            return run(Job::SaveHardState);
        }
        // One segment at a time, so that appends are not delayed.
        if is_writable && let Some(first_needed) = self.first_needed_segment(state) {
            return run(Job::RemoveOldestSegment { first_needed });
        }
        let linger_deadline = state.is_lingering.then_some(self.linger_deadline);
        Next::Wait(save_due.into_iter().chain(linger_deadline).min())
    }

    /// Whether the hard state must be written: because it lags, or to probe a disk that was slow. Without the probe, an
    /// idle member would delay the next election although its disk has recovered.
    fn needs_hard_state_write(&self) -> bool {
        self.shared
            .hard_state
            .is_durable_index_below(self.durable_index)
            || self.shared.sync_timer.estimate.lock().needs_probe()
    }

    /// The first segment that is still needed; `None` if no earlier segment can be removed.
    fn first_needed_segment(&self, state: &LogState) -> Option<u64> {
        let (oldest, last) = self.shared.segments.number_range();
        state
            .first_needed_segment(last)
            .filter(|needed| oldest < *needed)
    }

    /// Writes these changes, and syncs once for all appends among them.
    fn write(&mut self, changes: Vec<QueuedWrite>) -> Result<()> {
        let mut callbacks = Vec::new();
        let mut result = Ok(());
        let mut writer = self.shared.writer.lock();
        for change in changes {
            result = result.and_then(|()| writer.add_change(&self.shared, &change));
            if let QueuedWrite::Append { callback, .. } = change {
                callbacks.push(callback);
            }
        }
        if callbacks.is_empty() {
            result = result.and_then(|()| writer.flush(&self.shared));
        } else {
            result = result.and_then(|()| writer.sync(&self.shared));
            self.linger_deadline = self.shared.clock.now() + COMMIT_LINGER_PERIOD;
        }
        if !self
            .shared
            .hard_state
            .is_durable_index_below(self.durable_index)
        {
            self.hard_state_due = self.shared.clock.now() + HARD_STATE_INTERVAL;
        }
        self.durable_index = writer.durable_index();
        drop(writer);
        let has_synced = !callbacks.is_empty();
        for callback in callbacks {
            callback(match &result {
                Ok(()) => Ok(()),
                Err(error) => Err(IoError::other(error.to_string())),
            });
        }
        // Written after the callbacks, since nobody waits for this record.
        if has_synced {
            result.and_then(|()| self.shared.writer.lock().write_synced_record(&self.shared))
        } else {
            result
        }
    }

    fn save_hard_state(&mut self) -> Result<()> {
        let SharedLog {
            hard_state,
            sync_timer,
            state,
            ..
        } = &*self.shared;
        state.lock().is_probe_requested = false;
        let result = sync_timer.measure_hard_state_write(|| {
            if hard_state.is_durable_index_below(self.durable_index) {
                hard_state.raise_durable_index(self.durable_index)
            } else {
                // Syncing a file without changes would not reach the disk.
                hard_state.rewrite()
            }
        });
        // Also postponed after a failure: syncs come first.
        self.hard_state_due = self.shared.clock.now() + HARD_STATE_INTERVAL;
        result
    }

    fn remove_oldest_segment(&mut self, first_needed: u64) -> Result<()> {
        // Otherwise a concurrent check could restore the segment.
        let mut writer = self.shared.writer.lock();
        if first_needed > self.removable_before {
            // The purge point must be durable before the segments are removed. The snapshot is durable already.
            writer.sync(&self.shared)?;
            self.removable_before = first_needed;
        }
        self.shared
            .sync_timer
            .watch(|| self.shared.segments.remove_oldest())
    }

    /// Syncs all written records, then the hard state.
    fn shut_down(&mut self) -> Result<()> {
        let mut writer = self.shared.writer.lock();
        writer.sync(&self.shared)?;
        self.durable_index = writer.durable_index();
        drop(writer);
        self.shared
            .hard_state
            .raise_durable_index(self.durable_index)
    }
}
