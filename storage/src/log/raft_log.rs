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
use std::thread::JoinHandle;
use std::time::Duration;

use crate::disk::fs::forget_cached;
use crate::disk::pace::{Pace, STEP};
use crate::disk::write_gate::WriteGate;
use crate::error::{Error, Result};
use crate::histogram::Counts;
use crate::log::durable_mark::{DurableMark, Mark, StoredVote};
use crate::log::record::{Position, Record};
use crate::log::recovery::{Covering, ReadLog, Recovered};
use crate::log::shared::Shared;
use crate::log::state::{Change, Place};
use crate::log::{recovery, sync_thread};

/// The log of one member. Clones share it.
#[derive(Clone)]
pub struct RaftLog {
    pub(super) shared: Arc<Shared>,
}

/// Keeps all later changes of the log from being written. If the hold is dropped without being released, they are never
/// written.
pub struct Hold {
    shared: Arc<Shared>,
    released: Arc<AtomicBool>,
}

impl Hold {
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
    pub(crate) fn read_all(
        data_path: &Path,
        mark: Mark,
        covering: Covering<'_>,
    ) -> Result<ReadLog> {
        recovery::read_all(data_path, mark, covering)
    }

    /// Opens a log that was scanned, and purges damaged parts that a snapshot covers. Returns the log, and whether
    /// there was such damage.
    pub(crate) fn open(
        gate: &WriteGate,
        mark: DurableMark,
        log: ReadLog,
    ) -> Result<(RaftLog, bool)> {
        let recovered = recovery::open(gate, log)?;
        let purged = recovered.state.purged.clone();
        let Recovered {
            state,
            segments,
            writer,
            damage,
        } = recovered;
        let shared = Arc::new(Shared::new(gate, mark, state, segments, writer));
        let log = RaftLog { shared };
        let Some(damage) = damage else {
            return Ok((log, false));
        };
        if let Some((upto, point)) = &purged {
            log.purge(*upto, point)?;
        }
        tracing::warn!(
            damage,
            snapshot = purged.map(|(upto, _)| upto),
            "the log is damaged, but a snapshot covers every entry that may be missing: continuing from the \
             snapshot; check this member's disk"
        );
        Ok((log, true))
    }

    /// Starts the thread that writes all changes.
    pub(crate) fn start(&self) -> Result<JoinHandle<Result<()>>> {
        sync_thread::start(self.shared.clone())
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
        done: impl FnOnce(IoResult<()>) + Send + 'static,
    ) -> Result<()> {
        let shared = &*self.shared;
        shared.gate.check()?;
        let mut state = shared.state.lock();
        shared.check_continues(&state, &entries)?;
        let entries: Vec<_> = entries
            .into_iter()
            .map(|(index, bytes)| (index, Arc::new(bytes)))
            .collect();
        for (index, bytes) in &entries {
            state.add(*index, Place::Memory(bytes.clone()));
        }
        let done = Box::new(done);
        shared.queue(state, Change::Append { entries, done });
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
            let (selected, epoch) = {
                let state = shared.state.lock();
                (state.select(start, end, max_bytes), state.epoch)
            };
            let Some(first) = selected.first().map(|(first, _)| *first) else {
                return Ok(Vec::new());
            };
            let outcome = shared.read_entries(&selected);
            // A concurrent purge or truncation may have removed the selected entries: a missing one
            // is then not damage, and a found one may be obsolete.
            let state = shared.state.lock();
            if state.epoch == epoch && state.is_live(first) {
                return outcome;
            }
        }
    }

    /// The last entry; `None` if the log is empty.
    ///
    /// # Errors
    /// As [`read`](Self::read).
    pub fn last(&self) -> Result<Option<(u64, Vec<u8>)>> {
        loop {
            let Some(last) = self.shared.state.lock().last_entry() else {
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
        self.shared.state.lock().last_entry()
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
        shared.gate.check()?;
        let mut state = shared.state.lock();
        // Purged entries are gone already.
        let from = from.max(state.first_possible());
        state.truncate(from);
        shared.queue(state, Change::Truncate { from });
        Ok(())
    }

    /// Purges the log up to `upto` and stores `point`. `upto` may be beyond the last entry, as
    /// after installing a snapshot: the log then continues after it.
    ///
    /// By the time that the purge record is written, a durable snapshot file must include these entries, because the
    /// record may reach the disk without a sync: see [`hold`](Self::hold). The purge is durable before the sync thread
    /// removes any segment.
    ///
    /// # Errors
    /// [`Io`](crate::Error::Io) if an earlier write or sync failed.
    pub fn purge(&self, upto: u64, point: &[u8]) -> Result<()> {
        let shared = &*self.shared;
        shared.gate.check()?;
        let mut state = shared.state.lock();
        if state.purged_index() > Some(upto) {
            return Ok(());
        }
        let point = point.to_vec();
        state.purge(upto, point.clone());
        shared.queue(state, Change::Purge { upto, point });
        Ok(())
    }

    /// Keeps all later changes from being written until the returned hold is released.
    pub fn hold(&self) -> Hold {
        let released = Arc::new(AtomicBool::new(false));
        let shared = &*self.shared;
        shared.queue(shared.state.lock(), Change::Hold(released.clone()));
        Hold {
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
        shared.gate.check()?;
        let saved = shared.times.measure_mark(|| shared.mark.set_vote(vote));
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
        Ok(self.shared.mark.get().vote)
    }

    /// Saves the committed position. Not synced: after a crash, an older value is good enough.
    ///
    /// # Errors
    /// [`Io`](crate::Error::Io) if an earlier write or sync failed.
    pub fn save_committed(&self, bytes: &[u8]) -> Result<()> {
        let shared = &*self.shared;
        shared.gate.check()?;
        let mut state = shared.state.lock();
        if state.committed.as_deref() != Some(bytes) {
            state.committed = Some(bytes.to_vec());
            shared.queue(state, Change::Commit(bytes.to_vec()));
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

    /// The reason why writes are refused; `None` if they are not.
    pub fn failure(&self) -> Option<String> {
        let writable = self.shared.gate.check();
        writable.err().map(|error| error.to_string())
    }

    /// The size of all entries between the purge point and the end.
    pub fn live_bytes(&self) -> u64 {
        self.shared.live_bytes()
    }

    /// The number of entries between the purge point and the end.
    pub fn live_entries(&self) -> u64 {
        self.shared.live_entries()
    }

    /// The distribution of sync durations.
    pub fn sync_counts(&self) -> Counts {
        self.shared.times.counts()
    }

    /// The expected duration of the next sync: see [`SyncEstimate`](super::SyncEstimate).
    pub fn usual_sync_time(&self) -> Duration {
        self.shared.times.estimate.lock().get()
    }

    /// For how long the current sync has been running; `None` if none is.
    pub fn sync_running_for(&self) -> Option<Duration> {
        self.shared.times.running_for()
    }

    /// Tells the sync thread to write and sync pending changes, save the hard state, and exit.
    pub(crate) fn shut_down(&self) {
        self.shared.state.lock().closing = true;
        self.shared.wake.notify_one();
    }
}

impl RaftLog {
    /// Verifies all segments, at the rate that the throttle allows. Returns a description of the first damage.
    ///
    /// # Errors
    /// [`Error::Io`] if a segment cannot be read, or reading was stopped.
    pub fn scrub(&self, pace: &mut Pace<'_>) -> Result<Option<String>> {
        // After a failed write, the files end before the writer's offset.
        self.shared.gate.check()?;
        let (last, end) = {
            let writer = self.shared.writer.lock();
            (writer.tail.number, writer.tail.end)
        };
        for (number, file) in self.shared.segments.all() {
            let end = (number == last).then_some(end);
            // This segment was created after the scrub began.
            if number > last {
                break;
            }
            let path = self.shared.segments.path(number);
            let stored = match read(&file, end, pace).map_err(Error::io("read", &path)) {
                Err(error) if error.is_damage() => return Ok(Some(error.to_string())),
                stored => stored?,
            };
            if let Some(damage) = damage_in(number, &stored, end.is_some()) {
                return Ok(Some(format!("segment {number} of the log: {damage}")));
            }
        }
        Ok(None)
    }

    /// Starts a new segment, so that earlier ones can be removed as soon as they are purged. Returns the index up to
    /// which the log must be purged for that; `None` if the log has always been empty.
    ///
    /// # Errors
    /// [`Error::Io`] if the segment cannot be created.
    pub fn begin_segment(&self) -> Result<Option<u64>> {
        self.shared.writer.lock().begin_segment(&self.shared)?;
        let end = self.shared.state.lock().end();
        // The earlier segments may be unneeded already.
        self.shared.wake.notify_one();
        Ok(end)
    }
}

/// Reads a segment, completely or up to `end`.
fn read(file: &Arc<File>, end: Option<u64>, pace: &mut Pace<'_>) -> std::io::Result<Vec<u8>> {
    forget_cached(file);
    let end = match end {
        Some(end) => end,
        None => file.metadata()?.len(),
    };
    let mut stored = vec![0; usize::try_from(end).map_err(std::io::Error::other)?];
    let mut offset = 0;
    for step in stored.chunks_mut(STEP) {
        file.read_exact_at(step, offset)?;
        offset += step.len() as u64;
        pace.spend(step.len())?;
    }
    Ok(stored)
}

/// Describes the damage in a segment, if any. Zeros may follow the last record, except in the last segment, which was
/// read only up to the end of its records.
fn damage_in(number: u64, stored: &[u8], is_last: bool) -> Option<String> {
    let mut end = 0;
    loop {
        let position = Position {
            segment: number,
            offset: end as u64,
        };
        match Record::read(position, &stored[end..]) {
            Ok(Some((_, length))) => end += length,
            Ok(None) if is_last && end < stored.len() => {
                return Some(format!("the record at byte {end} is missing"));
            }
            Ok(None) => {
                let zeros = stored[end..].iter().all(|byte| *byte == 0);
                return (!zeros).then(|| format!("the record at byte {end} is missing"));
            }
            Err(damage) => return Some(format!("the record at byte {end} {damage}")),
        }
    }
}

#[cfg(test)]
mod tests;

#[cfg(test)]
mod scrub_tests {
    use super::*;
    use crate::store::Store;
    use std::path::Path;
    use std::sync::mpsc;

    const NO_STOP: &dyn Fn() -> bool = &|| false;

    fn append(store: &Store, indexes: std::ops::Range<u64>) {
        let (done, outcome) = mpsc::channel();
        let entries = indexes.map(|index| (index, vec![7; 1000])).collect();
        let log = store.log();
        log.append(entries, move |result| done.send(result).unwrap())
            .unwrap();
        outcome.recv().unwrap().unwrap();
    }

    fn flip(folder: &Path, name: &str, offset: u64) {
        let path = folder.join("log").join(name);
        let file = File::options().read(true).write(true).open(path).unwrap();
        let mut byte = [0];
        file.read_exact_at(&mut byte, offset).unwrap();
        file.write_all_at(&[byte[0] ^ 4], offset).unwrap();
    }

    fn segments(folder: &Path) -> Vec<String> {
        let entries = std::fs::read_dir(folder.join("log")).unwrap();
        let mut names: Vec<_> = entries
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect();
        names.sort();
        names
    }

    #[test]
    fn damage_is_found_and_removed_with_its_segment() {
        let folder = tempfile::tempdir().unwrap();
        let store = Store::open(folder.path()).unwrap();
        let log = store.log();
        append(&store, 0..100);
        let scrub = || log.scrub(&mut Pace::new(u64::MAX, NO_STOP)).unwrap();
        assert_eq!(scrub(), None);
        let [damaged] = &segments(folder.path())[..] else {
            panic!("there are several segments");
        };
        flip(folder.path(), damaged, 50_000);
        let found = scrub().unwrap();
        assert!(found.contains("fails its checksum"), "{found}");

        assert_eq!(log.begin_segment().unwrap(), Some(99));
        append(&store, 100..150);
        assert!(scrub().is_some());
        log.purge(99, b"point").unwrap();
        while segments(folder.path()).contains(damaged) {
            std::thread::yield_now();
        }
        assert_eq!(scrub(), None);
        drop(log);
        store.close().unwrap();
        let store = Store::open(folder.path()).unwrap();
        assert_eq!(
            store.log().purge_point().unwrap(),
            Some((99, b"point".to_vec()))
        );
        assert_eq!(store.log().read(0, 200, usize::MAX).unwrap().len(), 50);
    }

    #[test]
    fn a_zeroed_end_is_damage() {
        let folder = tempfile::tempdir().unwrap();
        let store = Store::open(folder.path()).unwrap();
        append(&store, 0..3);
        let path = folder.path().join("log").join(&segments(folder.path())[0]);
        let file = File::options().write(true).open(path).unwrap();
        file.write_all_at(&[0; 500], store.log().shared.writer.lock().tail.end - 500)
            .unwrap();
        let found = store.log().scrub(&mut Pace::new(u64::MAX, NO_STOP));
        assert!(found.unwrap().is_some());
    }
}
