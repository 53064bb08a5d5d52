//! Implements the log's operations: append, read, truncate, purge, scrub; and saving the vote.
//!
//! Changes take effect in memory, and the sync thread writes them in the same order. So only saving the vote waits for
//! the disk.

use std::fs::File;
use std::io::Result as IoResult;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::error::{Error, Result};
use crate::fs::durable::evict_from_page_cache;
use crate::fs::record_copies::RecordCopies;
use crate::fs::throttle::{MAX_READ_BYTES, Throttle};
use crate::fs::write_gate::WriteGate;
use crate::histogram::HistogramSnapshot;
use crate::wal::disk::{Disk, JoinWorker};
use crate::wal::hard_state::{HardState, HardStateFile, StoredVote};
use crate::wal::record::{Position, Record};
use crate::wal::recovery;
use crate::wal::recovery::{FindCoveringSnapshot, ScannedLog};
use crate::wal::shared::SharedLog;
use crate::wal::shared::damage::LogDamage;
use crate::wal::state::{EntryLocation, QueuedWrite};
use crate::wal::sync_clock::SyncClock;
use crate::wal::sync_thread::SyncWorker;

/// The log of one member. Clones share it.
#[derive(Clone)]
pub struct RaftLog {
    pub(super) shared: Arc<SharedLog>,
}

/// Keeps all later changes of the log from being written. If the hold is dropped without being released, they are never
/// written.
pub struct WriteHold {
    shared: Arc<SharedLog>,
    released: Arc<AtomicBool>,
}

impl WriteHold {
    /// Lets the later changes be written.
    pub fn release(self) {
        self.released.store(true, Ordering::Release);
        self.shared.wake_thread();
    }

    /// Stops all writes to the data path, for this reason.
    pub fn fail(self, reason: &str) {
        self.shared.gate.close(reason);
    }
}

impl RaftLog {
    /// Reads and validates the log without modifying any file.
    pub(crate) fn scan(
        data_path: &Path,
        hard_state: HardState,
        find_snapshot: FindCoveringSnapshot<'_>,
    ) -> Result<ScannedLog> {
        recovery::scan(data_path, hard_state, find_snapshot)
    }

    /// Opens a log that was scanned, and purges damaged parts that a snapshot covers. Returns the log, and whether
    /// there was such damage.
    pub(crate) fn open(
        gate: &WriteGate,
        clock: Arc<dyn SyncClock>,
        hard_state: HardStateFile,
        records: RecordCopies,
        log: ScannedLog,
    ) -> Result<(RaftLog, bool)> {
        let (segments, writer) = recovery::open(gate, &log)?;
        let ScannedLog { state, damage, .. } = log;
        let purged = state.purged.clone();
        let shared = Arc::new(SharedLog::new(
            gate, clock, hard_state, records, state, segments, writer,
        ));
        let log = RaftLog { shared };
        let Some(damage) = damage else {
            return Ok((log, false));
        };
        if let Some((up_to, point)) = &purged {
            log.purge(*up_to, point)?;
        }
        tracing::warn!(
            damage,
            snapshot = purged.map(|(up_to, _)| up_to),
            "the log is damaged, but a snapshot covers every entry that may be missing: continuing from the \
             snapshot; check this member's disk"
        );
        Ok((log, true))
    }

    /// Starts the thread that writes all changes.
    pub(crate) fn start_sync_thread(&self, disk: &dyn Disk) -> Result<JoinWorker> {
        let worker = SyncWorker::new(self.shared.clone());
        let started = disk.start_worker(worker);
        started.map_err(Error::io(
            "start a thread for",
            self.shared.gate.data_path(),
        ))
    }

    /// Appends entries with ascending indexes. They are readable when this returns. `callback` is called on another
    /// thread, when they are durable or could not be made durable.
    ///
    /// # Errors
    /// [`Io`](crate::Error::Io) if the entries do not continue the log, or an earlier write or sync failed. `callback`
    /// is not called then.
    pub fn append(
        &self,
        entries: Vec<(u64, Vec<u8>)>,
        callback: impl FnOnce(IoResult<()>) + Send + 'static,
    ) -> Result<()> {
        let shared = &*self.shared;
        shared.gate.check_open()?;
        let mut state = shared.state.lock();
        shared.validate_append(&state, &entries)?;
        let entries: Vec<_> = entries
            .into_iter()
            .map(|(index, bytes)| (index, Arc::new(bytes)))
            .collect();
        for (index, bytes) in &entries {
            state.add(*index, EntryLocation::Memory(bytes.clone()));
        }
        let callback = Box::new(callback);
        shared.enqueue(state, QueuedWrite::Append { entries, callback });
        Ok(())
    }

    /// Reads the entries in `start..end`: as many as fit into `max_bytes`, but at least one if there is any. Purged
    /// entries at the front are skipped.
    ///
    /// # Errors
    /// [`Corrupt`](crate::Error::Corrupt) if an entry is missing or fails its checksum,
    /// [`Io`](crate::Error::Io) if reading fails.
    pub fn read(&self, start: u64, end: u64, max_bytes: usize) -> Result<Vec<(u64, Vec<u8>)>> {
        let shared = &*self.shared;
        loop {
            let (selected, truncation_count) = {
                let state = shared.state.lock();
                (state.select(start, end, max_bytes), state.truncation_count)
            };
            let Some(first) = selected.first().map(|(first, _)| *first) else {
                return Ok(Vec::new());
            };
            let result = selected
                .iter()
                .map(|(index, location)| Ok((*index, shared.read_entry(*index, location)?)))
                .collect();
            // A concurrent purge or truncation may have removed the selected entries: a missing one
            // is then not damage, and a found one may be obsolete.
            let state = shared.state.lock();
            if state.truncation_count == truncation_count && state.is_live(first) {
                return result;
            }
        }
    }

    /// The last entry; `None` if the log is empty.
    ///
    /// # Errors
    /// As [`read`](Self::read).
    pub fn last_entry(&self) -> Result<Option<(u64, Vec<u8>)>> {
        loop {
            let Some(last) = self.shared.state.lock().last_index() else {
                return Ok(None);
            };
            // Empty if the log was truncated in between.
            let entry = self.read(last, last.saturating_add(1), usize::MAX)?.pop();
            if entry.is_some() {
                return Ok(entry);
            }
        }
    }

    /// The index of the last entry; `None` if the log is empty.
    pub fn last_index(&self) -> Option<u64> {
        self.shared.state.lock().last_index()
    }

    /// The index of the last entry, or of the purge point if there is no entry after it. Does not read the disk.
    pub fn last_or_purged_index(&self) -> Option<u64> {
        self.shared.state.lock().last_or_purged_index()
    }

    /// The index up to which the log was purged.
    pub fn purged_index(&self) -> Option<u64> {
        self.shared.state.lock().purged_index()
    }

    /// The index up to which the log was purged, and the `point` passed to [`purge`](Self::purge).
    ///
    /// # Errors
    /// Never fails today; callers must not rely on that.
    pub fn purge_point(&self) -> Result<Option<(u64, Vec<u8>)>> {
        Ok(self.shared.state.lock().purged.clone())
    }

    /// Removes the entries from `from` on. The truncation becomes durable before any later append does.
    ///
    /// # Errors
    /// [`Io`](crate::Error::Io) if an earlier write or sync failed. If writing the truncation fails, the member must
    /// stop, since the entries may still be on disk.
    pub fn truncate(&self, from: u64) -> Result<()> {
        let shared = &*self.shared;
        shared.gate.check_open()?;
        let mut state = shared.state.lock();
        // Purged entries are gone already.
        let from = from.max(state.first_index());
        state.truncate(from);
        shared.enqueue(state, QueuedWrite::Truncate { from });
        Ok(())
    }

    /// Purges the log up to `up_to` and stores `point`. `up_to` may be beyond the last entry, as
    /// after installing a snapshot: the log then continues after it.
    ///
    /// By the time that the purge record is written, a durable snapshot file must include these entries, because the
    /// record may reach the disk without a sync: see [`hold_writes`](Self::hold_writes). The purge is durable before
    /// the sync thread removes any segment.
    ///
    /// # Errors
    /// [`Io`](crate::Error::Io) if an earlier write or sync failed.
    pub fn purge(&self, up_to: u64, point: &[u8]) -> Result<()> {
        let shared = &*self.shared;
        shared.gate.check_open()?;
        let mut state = shared.state.lock();
        if state.purged_index() > Some(up_to) {
            return Ok(());
        }
        let point = point.to_vec();
        state.purge(up_to, point.clone());
        shared.enqueue(state, QueuedWrite::Purge { up_to, point });
        Ok(())
    }

    /// Keeps all later changes from being written until the returned hold is released.
    pub fn hold_writes(&self) -> WriteHold {
        let released = Arc::new(AtomicBool::new(false));
        let shared = &*self.shared;
        shared.enqueue(shared.state.lock(), QueuedWrite::Hold(released.clone()));
        WriteHold {
            shared: self.shared.clone(),
            released,
        }
    }

    /// Saves the vote. It is durable when this returns.
    ///
    /// # Errors
    /// [`Io`](crate::Error::Io) if it cannot be made durable, or an earlier sync failed.
    pub fn save_vote(&self, vote: StoredVote) -> Result<()> {
        let shared = &*self.shared;
        shared.gate.check_open()?;
        let saved = shared
            .sync_timer
            .measure_hard_state_write(|| shared.hard_state.set_vote(vote));
        // If the sync was slow, the thread must probe the disk.
        shared.wake_thread();
        // After a failure it is unknown which vote a restart would find.
        shared.gate.close_if_failed(saved)
    }

    /// The vote that was saved last.
    ///
    /// # Errors
    /// Never fails today; callers must not rely on that.
    pub fn vote(&self) -> Result<Option<StoredVote>> {
        Ok(self.shared.hard_state.get().vote)
    }

    /// Saves the committed position. Not synced: after a crash, an older value is good enough.
    ///
    /// # Errors
    /// [`Io`](crate::Error::Io) if an earlier write or sync failed.
    pub fn save_committed(&self, bytes: &[u8]) -> Result<()> {
        let shared = &*self.shared;
        shared.gate.check_open()?;
        let mut state = shared.state.lock();
        if state.committed.as_deref() != Some(bytes) {
            state.committed = Some(bytes.to_vec());
            shared.enqueue(state, QueuedWrite::Commit(bytes.to_vec()));
        }
        Ok(())
    }

    /// The value last passed to [`save_committed`](Self::save_committed).
    ///
    /// # Errors
    /// Never fails today; callers must not rely on that.
    pub fn committed(&self) -> Result<Option<Vec<u8>>> {
        Ok(self.shared.state.lock().committed.clone())
    }

    /// Tries out whether the log can grow, and leaves it as it was. The free space does not show a quota.
    ///
    /// # Errors
    /// [`Error::Io`] if it cannot.
    pub fn check_can_grow(&self) -> Result<()> {
        let active = &self.shared.writer.lock().active;
        let path = self.shared.segments.path(active.number);
        super::segments::check_can_grow(&active.file).map_err(Error::io("extend", &path))
    }

    /// The reason why writes are refused; `None` if they are not.
    pub fn write_failure(&self) -> Option<String> {
        let writable = self.shared.gate.check_open();
        writable.err().map(|error| error.to_string())
    }

    /// The size of all entries between the purge point and the end.
    pub fn live_bytes(&self) -> u64 {
        self.shared.live_bytes.load(Ordering::Relaxed)
    }

    /// The number of entries between the purge point and the end.
    pub fn live_entries(&self) -> u64 {
        self.shared.live_entries.load(Ordering::Relaxed)
    }

    /// The distribution of sync durations.
    pub fn sync_histogram(&self) -> HistogramSnapshot {
        self.shared.sync_timer.histogram()
    }

    /// The [expected](super::SyncEstimate) duration of a sync, or that of the running one if it is longer.
    pub fn sync_time(&self) -> Duration {
        let expected = self.shared.sync_timer.estimate.lock().get();
        expected.max(self.current_sync_elapsed().unwrap_or_default())
    }

    /// For how long the current sync has been running; `None` if none is.
    pub fn current_sync_elapsed(&self) -> Option<Duration> {
        self.shared.sync_timer.current_sync_elapsed()
    }

    /// Makes the sync thread write and sync something soon, so that an idle log also notices a slow or hanging disk.
    /// Returns the error of the previous such write, if it has failed.
    pub fn probe_disk(&self) -> Option<String> {
        let mut state = self.shared.state.lock();
        state.is_probe_requested = true;
        self.shared.wakeup.notify_one();
        state.hard_state_error.clone()
    }

    /// Tells the sync thread to write and sync the queued changes, save the hard state, and exit.
    pub(crate) fn shut_down(&self) {
        self.shared.state.lock().is_closing = true;
        self.shared.wakeup.notify_one();
    }

    /// Verifies all segments, at the rate that the throttle allows. Damage shows in [`damage`](Self::damage).
    ///
    /// # Errors
    /// [`Error::Io`] if a segment cannot be read, or reading was stopped.
    pub fn scrub(&self, throttle: &mut Throttle<'_>) -> Result<()> {
        // After a failed write, the files end before the writer's offset.
        self.shared.gate.check_open()?;
        let (last, end) = {
            let writer = self.shared.writer.lock();
            (writer.active.number, writer.active.end)
        };
        for (number, file) in self.shared.segments.all() {
            let end = (number == last).then_some(end);
            // This segment was created after the scrub began.
            if number > last {
                break;
            }
            let path = self.shared.segments.path(number);
            let damage = match read_segment(&file, end, throttle).map_err(Error::io("read", &path))
            {
                Err(error) if error.is_damage() => Some(error.to_string()),
                data => find_damage(number, &data?, end.is_some()),
            };
            if let Some(damage) = damage {
                self.shared.report_damage(number, &damage);
            }
        }
        Ok(())
    }

    /// Restores the files of the log, and the small files of the data path, if they are lost. Finds truncated segments,
    /// and starts a new segment after a damaged one. Takes microseconds if all is well.
    ///
    /// # Errors
    /// [`Error::Io`] if a file cannot be restored, or writes are refused.
    pub fn check_files(&self) -> Result<()> {
        self.shared.check_files()
    }

    /// Checks that the directory still belongs to this member, as [`check_files`](Self::check_files) does first.
    ///
    /// # Errors
    /// [`Error::Io`] if it may hold other data, or writes are refused.
    pub fn check_directory(&self) -> Result<()> {
        self.shared.check_directory()
    }

    /// The damage that is not repaired yet. As long as there is any, the log may be refused at the next start.
    pub fn damage(&self) -> Option<LogDamage> {
        self.shared.damage()
    }

    /// Whether a file was found to be damaged or lost since the last call.
    pub fn take_damage_news(&self) -> bool {
        self.shared.take_damage_news()
    }
}

/// Reads a segment, completely or up to `end`.
fn read_segment(
    file: &Arc<File>,
    end: Option<u64>,
    throttle: &mut Throttle<'_>,
) -> std::io::Result<Vec<u8>> {
    evict_from_page_cache(file);
    let end = match end {
        Some(end) => end,
        None => file.metadata()?.len(),
    };
    let mut data = vec![0; usize::try_from(end).map_err(std::io::Error::other)?];
    let mut offset = 0;
    for step in data.chunks_mut(MAX_READ_BYTES) {
        file.read_exact_at(step, offset)?;
        offset += step.len() as u64;
        throttle.consume(step.len())?;
    }
    Ok(data)
}

/// Describes the damage in a segment, if any. Zeros may follow the last record, except in the last segment, which was
/// read only up to the end of its records.
fn find_damage(number: u64, data: &[u8], is_last: bool) -> Option<String> {
    let mut end = 0;
    loop {
        match Record::decode(Position::new(number, end), &data[end..]) {
            Ok(Some((_, length))) => end += length,
            Ok(None) => {
                let rest = &data[end..];
                let is_complete =
                    rest.is_empty() || (!is_last && rest.iter().all(|byte| *byte == 0));
                return (!is_complete).then(|| format!("the record at byte {end} is missing"));
            }
            Err(damage) => return Some(format!("the record at byte {end} {damage}")),
        }
    }
}

#[cfg(test)]
mod tests;
