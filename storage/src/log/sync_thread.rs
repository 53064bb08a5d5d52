//! Runs the sync thread, which writes and syncs changes, saves the hard state, and removes purged segments.

use std::io::Error as IoError;
use std::sync::Arc;
use std::thread::{Builder, JoinHandle};
use std::time::{Duration, Instant};

use super::shared::Shared;
use super::state::{Change, State};
use crate::error::{Error, Result};

/// How long the stored durable index may lag behind new entries. Also the interval between probes of a slow disk.
const MARK_INTERVAL: Duration = Duration::from_secs(1);

/// How long a committed position may wait to be written with the next append. Writing it at once would wake the thread
/// a second time for each entry.
const LINGER: Duration = Duration::from_millis(10);

/// Starts the thread. It syncs everything and exits once `is_closing` is set.
pub(super) fn start(shared: Arc<Shared>) -> Result<JoinHandle<Result<()>>> {
    let data_path = shared.gate.data_path().to_path_buf();
    Builder::new()
        .name("log-sync".into())
        .spawn(move || {
            // Also runs after a panic. Without this thread nothing becomes durable, so waiting appends must fail.
            let _stop = StopOnDrop(shared.clone());
            Worker::new(shared).run()
        })
        .map_err(Error::io("start a thread for", &data_path))
}

struct StopOnDrop(Arc<Shared>);

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.gate.close("the log's sync thread panicked");
        }
        let unwritten = {
            let mut state = self.0.state.lock();
            state.closing = true;
            std::mem::take(&mut state.queue)
        };
        for change in unwritten {
            if let Change::Append { done, .. } = change {
                done(Err(IoError::other("the store was closed")));
            }
        }
    }
}

/// The next job, most urgent first.
enum Job {
    Write(Vec<Change>),
    Mark,
    /// Remove the oldest segment. All segments before `first_needed` are obsolete.
    Sweep {
        before: u64,
    },
    End,
}

struct Worker {
    shared: Arc<Shared>,
    mark_due: Instant,
    /// Until this time, a committed position is written only together with another change.
    lingers_until: Instant,
    /// The index up to which entries are synced.
    durable: Option<u64>,
    /// The segments before this one are obsolete, and the purge or truncation that made them so is durable.
    sweep_before: u64,
}

impl Worker {
    fn new(shared: Arc<Shared>) -> Worker {
        let durable = shared.writer.lock().durable();
        Worker {
            shared,
            mark_due: Instant::now() + MARK_INTERVAL,
            lingers_until: Instant::now(),
            durable,
            sweep_before: 0,
        }
    }

    fn run(mut self) -> Result<()> {
        loop {
            let outcome = match self.next_job() {
                Job::Write(changes) => self.write(changes),
                Job::Mark => {
                    // The log is still durable; only damage to its tail might go undetected. The write is retried after
                    // the next interval.
                    if let Err(error) = self.mark() {
                        tracing::warn!(%error, "could not advance the durable mark; retrying");
                    }
                    Ok(())
                }
                Job::Sweep { before } => self.sweep(before),
                Job::End => return self.end(),
            };
            if let Err(error) = outcome {
                // Later appends fail with this reason, so the failure is reported.
                tracing::error!(%error, "log writes stopped");
                self.shared.gate.close(&error.to_string());
            }
        }
    }

    fn next_job(&self) -> Job {
        let mut state = self.shared.state.lock();
        loop {
            let now = Instant::now();
            let healthy = self.shared.gate.check().is_ok();
            let mark = (healthy && self.needs_mark()).then_some(self.mark_due);
            // Changes have priority, unless they have starved the hard state for a whole interval.
            if mark.is_some_and(|due| now >= due + MARK_INTERVAL) {
                return Job::Mark;
            }
            state.lingers = now < self.lingers_until && !state.closing;
            let changes = state.take_writable();
            if !changes.is_empty() {
                return Job::Write(changes);
            }
            if state.closing {
                return Job::End;
            }
            if mark.is_some_and(|due| now >= due) {
                return Job::Mark;
            }
            // One segment at a time, so that appends are not delayed.
            if healthy && let Some(before) = self.unneeded(&state) {
                return Job::Sweep { before };
            }
            let wake = &self.shared.wake;
            let lingers = state.lingers.then_some(self.lingers_until);
            match mark.into_iter().chain(lingers).min() {
                None => wake.wait(&mut state),
                Some(due) => {
                    wake.wait_until(&mut state, due);
                }
            }
        }
    }

    /// Whether the hard state must be written: because it lags, or to probe a disk that was slow. Without the probe, an
    /// idle member would delay the next election although its disk has recovered.
    fn needs_mark(&self) -> bool {
        self.shared.mark.is_behind(self.durable) || self.shared.times.estimate.lock().needs_probe()
    }

    /// The first segment that is still needed; `None` if no earlier segment can be removed.
    fn unneeded(&self, state: &State) -> Option<u64> {
        let (oldest, last) = self.shared.segments.range();
        state.first_needed(last).filter(|needed| oldest < *needed)
    }

    /// Writes these changes, and syncs once for all appends among them.
    fn write(&mut self, changes: Vec<Change>) -> Result<()> {
        let mut appends = Vec::new();
        let mut outcome = Ok(());
        let mut writer = self.shared.writer.lock();
        for change in changes {
            outcome = outcome.and_then(|()| writer.add(&self.shared, &change));
            if let Change::Append { done, .. } = change {
                appends.push(done);
            }
        }
        if appends.is_empty() {
            outcome = outcome.and_then(|()| writer.write(&self.shared));
        } else {
            outcome = outcome.and_then(|()| writer.sync(&self.shared));
            self.lingers_until = Instant::now() + LINGER;
        }
        if !self.shared.mark.is_behind(self.durable) {
            self.mark_due = Instant::now() + MARK_INTERVAL;
        }
        self.durable = writer.durable();
        drop(writer);
        let has_synced = !appends.is_empty();
        for done in appends {
            done(match &outcome {
                Ok(()) => Ok(()),
                Err(error) => Err(IoError::other(error.to_string())),
            });
        }
        // Written after the callbacks, since nobody waits for this record.
        if has_synced {
            outcome.and_then(|()| self.shared.writer.lock().note_synced(&self.shared))
        } else {
            outcome
        }
    }

    fn mark(&mut self) -> Result<()> {
        let Shared { mark, times, .. } = &*self.shared;
        let outcome = times.measure_mark(|| {
            if mark.is_behind(self.durable) {
                mark.raise(self.durable)
            } else {
                // Syncing a file without changes would not reach the disk.
                mark.rewrite()
            }
        });
        // Also postponed after a failure: syncs come first.
        self.mark_due = Instant::now() + MARK_INTERVAL;
        outcome
    }

    fn sweep(&mut self, before: u64) -> Result<()> {
        if before > self.sweep_before {
            // The purge point must be durable before the segments are removed. The snapshot is durable already.
            self.shared.writer.lock().sync(&self.shared)?;
            self.sweep_before = before;
        }
        self.shared.segments.remove_oldest()
    }

    /// Syncs all written records, then the hard state.
    fn end(&mut self) -> Result<()> {
        let mut writer = self.shared.writer.lock();
        writer.sync(&self.shared)?;
        self.durable = writer.durable();
        drop(writer);
        self.shared.mark.raise(self.durable)
    }
}
