//! Holds the state that the log's handles share with the sync thread, and the locks that protect it.

use std::fs::File;
use std::io::{Error as IoError, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};
use rustix::fs::{AtFlags, StatxFlags, statx};

use crate::disk::write_gate::WriteGate;
use crate::error::{Error, Result};
use crate::histogram::{Counts, Histogram, LATENCY_MICROS};
use crate::log::durable_mark::DurableMark;
use crate::log::record::{Position, Record, SYNCED_LENGTH};
use crate::log::segments;
use crate::log::segments::{SEGMENT_BYTES, Segments};
use crate::log::state::{Change, Place, State, Stored};
use crate::log::sync_estimate::SyncEstimate;

/// The buffer capacity that is kept between writes.
const LARGEST_BUFFER: usize = 64 << 10;

/// The parts of an open log, each behind its lock.
pub(super) struct Shared {
    pub(super) gate: WriteGate,
    pub(super) mark: DurableMark,
    pub(super) segments: Segments,
    pub(super) times: SyncTimes,
    /// Locked while the disk is written and synced. Taken before `state`.
    pub(super) writer: Mutex<Writer>,
    /// Never locked during I/O.
    pub(super) state: Mutex<State>,
    /// Wakes the sync thread.
    pub(super) wake: Condvar,
    /// Copies of counters in `state`, for metrics.
    live_bytes: AtomicU64,
    live_entries: AtomicU64,
}

impl Shared {
    pub(super) fn new(
        gate: &WriteGate,
        mark: DurableMark,
        state: State,
        segments: Segments,
        writer: Writer,
    ) -> Shared {
        let shared = Shared {
            gate: gate.clone(),
            mark,
            segments,
            times: SyncTimes::new(),
            writer: Mutex::new(writer),
            state: Mutex::new(state),
            wake: Condvar::new(),
            live_bytes: AtomicU64::new(0),
            live_entries: AtomicU64::new(0),
        };
        shared.count(&shared.state.lock());
        shared
    }

    /// Passes a change to the sync thread. The change must already be applied to `state`.
    pub(super) fn queue(&self, mut state: MutexGuard<'_, State>, change: Change) {
        self.count(&state);
        let waits = state.lingers && matches!(change, Change::Commit(_));
        state.queue.push_back(change);
        // The thread locks the state as soon as it wakes.
        drop(state);
        if !waits {
            self.wake.notify_one();
        }
    }

    /// Makes the sync thread check for work.
    pub(super) fn wake_thread(&self) {
        // Taking the lock prevents a lost wakeup between the thread's check and its wait.
        drop(self.state.lock());
        self.wake.notify_one();
    }

    pub(super) fn count(&self, state: &State) {
        self.live_bytes.store(state.live_bytes, Ordering::Relaxed);
        let entries = state.entries.len() as u64;
        self.live_entries.store(entries, Ordering::Relaxed);
    }

    /// Checks that entries continue the log, and that they can be written. A hole is accepted here
    /// (openraft's test suite creates some) but refused when the log is opened. Overwriting needs a
    /// truncation first.
    pub(super) fn check_continues(&self, state: &State, entries: &[(u64, Vec<u8>)]) -> Result<()> {
        let refuse = Error::io("append to", self.gate.data_path());
        let invalid = |reason: String| IoError::new(ErrorKind::InvalidInput, reason);
        if state.closing {
            return Err(refuse(invalid("the store is closed".into())));
        }
        let mut end = state.end();
        for (index, bytes) in entries {
            if let Some(end) = end.filter(|end| end >= index) {
                return Err(refuse(invalid(format!(
                    "entry {index} follows entry {end}"
                ))));
            }
            if let Err(error) = check_length(bytes) {
                return Err(refuse(error));
            }
            end = Some(*index);
        }
        Ok(())
    }

    pub(super) fn read_entries(&self, selected: &[(u64, Place)]) -> Result<Vec<(u64, Vec<u8>)>> {
        selected
            .iter()
            .map(|(index, place)| {
                let bytes = match place {
                    Place::Memory(bytes) => bytes.to_vec(),
                    Place::Segment(stored) => self.read_entry(*index, *stored)?,
                };
                Ok((*index, bytes))
            })
            .collect()
    }

    fn read_entry(&self, index: u64, place: Stored) -> Result<Vec<u8>> {
        let stored = self.segments.read(place.position, place.length)?;
        match Record::read(place.position, &stored) {
            Ok(Some((
                Record::Entry {
                    index: found,
                    bytes,
                    ..
                },
                _,
            ))) if found == index => Ok(bytes.to_vec()),
            Ok(_) => Err(self.damage(format!("log entry {index} is missing"))),
            Err(damage) => Err(self.damage(format!("log entry {index} {damage}"))),
        }
    }

    fn damage(&self, what: String) -> Error {
        Error::corrupt(self.gate.data_path(), what)
    }

    pub(super) fn live_bytes(&self) -> u64 {
        self.live_bytes.load(Ordering::Relaxed)
    }

    pub(super) fn live_entries(&self) -> u64 {
        self.live_entries.load(Ordering::Relaxed)
    }
}

/// The last segment, to which records are appended.
pub(super) struct Tail {
    /// Its number.
    pub(super) number: u64,
    /// The offset of the next record, after those that are still buffered.
    pub(super) end: u64,
    /// The segment is durable up to this offset.
    pub(super) synced: u64,
    /// The length of the file. The bytes after `end` are zeros.
    pub(super) length: u64,
    /// The file.
    pub(super) file: Arc<File>,
}

/// Appends records to the active segment. Its fields describe the log without the changes that are still queued.
pub(super) struct Writer {
    pub(super) tail: Tail,
    unwritten: Unwritten,
    /// The purge point. Each segment begins with it and with the committed position, so that they are
    /// not lost with earlier segments.
    purged: Option<(u64, Vec<u8>)>,
    committed: Option<Vec<u8>>,
    /// The index of the last entry, or of the purge point if there is no entry after it.
    end: Option<u64>,
    /// The durable index: entries up to here survive a crash.
    durable: Option<u64>,
}

/// Records for the end of the active segment. They are buffered because one sync often covers several.
#[derive(Default)]
struct Unwritten {
    bytes: Vec<u8>,
    /// The index, contents and location of each entry in the buffer.
    entries: Vec<(u64, Arc<Vec<u8>>, Stored)>,
}

impl Writer {
    /// Continues a log that was just opened, and is durable.
    pub(super) fn new(
        tail: Tail,
        end: Option<u64>,
        purged: Option<(u64, Vec<u8>)>,
        committed: Option<Vec<u8>>,
    ) -> Writer {
        Writer {
            tail,
            unwritten: Unwritten::default(),
            purged,
            committed,
            end,
            durable: end,
        }
    }

    pub(super) fn durable(&self) -> Option<u64> {
        self.durable
    }

    /// Buffers a change. Only a truncation is written and durable when this returns.
    pub(super) fn add(&mut self, log: &Shared, change: &Change) -> Result<()> {
        match change {
            Change::Append { entries, .. } => {
                let entry = |index, synced, bytes| Record::Entry {
                    index,
                    synced,
                    bytes,
                };
                let lengths = entries.iter().map(|(_, bytes)| entry(0, 0, bytes).length());
                // This may rotate the segment, which changes the synced offset.
                self.make_room(log, lengths.sum())?;
                for (index, bytes) in entries {
                    let record = entry(*index, self.tail.synced, bytes);
                    let stored = Stored {
                        position: self.put(&record),
                        length: record.length(),
                        bytes: bytes.len(),
                    };
                    let unwritten = (*index, bytes.clone(), stored);
                    self.unwritten.entries.push(unwritten);
                }
                self.end = entries.last().map(|(index, _)| *index).max(self.end);
            }
            Change::Truncate { from } => {
                log.gate.close_if_failed(log.mark.lower(*from))?;
                self.add_record(log, &Record::Truncated { from: *from })?;
                self.end = self.end.min(from.checked_sub(1));
                // Damage at the end of the last segment can look like a torn write. If it hid the truncation, the
                // removed entries would reappear. Damage in an earlier segment is always detected.
                self.begin_segment(log)?;
            }
            Change::Purge { upto, point } => {
                self.add_record(log, &Record::Purged { upto: *upto, point })?;
                self.purged = Some((*upto, point.clone()));
                self.end = self.end.max(Some(*upto));
            }
            Change::Commit(bytes) => {
                self.add_record(log, &Record::Committed(bytes))?;
                self.committed = Some(bytes.clone());
            }
            Change::Hold(_) => {}
        }
        Ok(())
    }

    /// Buffers a record.
    pub(super) fn add_record(&mut self, log: &Shared, record: &Record<'_>) -> Result<()> {
        self.make_room(log, record.length())?;
        self.put(record);
        Ok(())
    }

    /// Starts a new segment if this many bytes do not fit into the active one.
    fn make_room(&mut self, log: &Shared, bytes: usize) -> Result<()> {
        log.gate.check()?;
        // Leaves room for the `Synced` record.
        if self.tail.end + (bytes + SYNCED_LENGTH) as u64 > SEGMENT_BYTES {
            self.begin_segment(log)
        } else {
            Ok(())
        }
    }

    /// Buffers a record that fits into the active segment. Returns its position.
    fn put(&mut self, record: &Record<'_>) -> Position {
        let position = Position {
            segment: self.tail.number,
            offset: self.tail.end,
        };
        record.write(position, &mut self.unwritten.bytes);
        self.tail.end += record.length() as u64;
        position
    }

    /// Writes the buffered records without a sync. They then survive a crash of the process.
    pub(super) fn write(&mut self, log: &Shared) -> Result<()> {
        log.gate.check()?;
        let (tail, unwritten) = (&mut self.tail, &mut self.unwritten);
        if unwritten.bytes.is_empty() {
            return Ok(());
        }
        let offset = tail.end - unwritten.bytes.len() as u64;
        debug_assert!(offset <= tail.length, "the log ends beyond its file");
        // This may extend the file by preallocated zeros.
        let written =
            segments::write_padded(&tail.file, &unwritten.bytes, offset, &mut tail.length);
        let failed = |error| Error::io("write", &log.segments.path(tail.number))(error);
        log.gate.close_if_failed(written.map_err(failed))?;
        let mut state = log.state.lock();
        for (index, bytes, stored) in unwritten.entries.drain(..) {
            state.written(index, &bytes, stored);
        }
        unwritten.bytes.clear();
        unwritten.bytes.shrink_to(LARGEST_BUFFER);
        Ok(())
    }

    /// Makes everything that was added survive a power failure.
    pub(super) fn sync(&mut self, log: &Shared) -> Result<()> {
        self.write(log)?;
        let synced = log
            .times
            .measure(|| self.tail.file.sync_data())
            .and_then(|()| check_exists(&self.tail.file));
        let failed = |error| Error::io("sync", &log.segments.path(self.tail.number))(error);
        log.gate.close_if_failed(synced.map_err(failed))?;
        self.durable = self.end;
        self.tail.synced = self.tail.end;
        Ok(())
    }

    /// Appends a record with the synced offset. The record itself is not synced: it survives if the process is killed,
    /// and becomes durable with the next sync.
    pub(super) fn note_synced(&mut self, log: &Shared) -> Result<()> {
        let upto = self.tail.synced;
        // This record alone is not worth extending the file or rotating the segment.
        if self.tail.end + SYNCED_LENGTH as u64 <= self.tail.length.min(SEGMENT_BYTES) {
            self.put(&Record::Synced { upto });
        }
        self.write(log)
    }

    /// Starts a new segment, and makes everything before it durable.
    pub(super) fn begin_segment(&mut self, log: &Shared) -> Result<()> {
        let outcome = self.create_segment(log);
        log.gate.close_if_failed(outcome)
    }

    fn create_segment(&mut self, log: &Shared) -> Result<()> {
        self.write(log)?;
        // A segment with a successor is complete: only the end of the last one may be torn.
        let synced = log.times.measure(|| self.tail.file.sync_data());
        synced.map_err(Error::io("sync", &log.segments.path(self.tail.number)))?;
        let purged = self
            .purged
            .as_ref()
            .map(|(upto, point)| Record::Purged { upto: *upto, point });
        let committed = self.committed.as_deref().map(Record::Committed);
        let kept: Vec<Record<'_>> = purged.into_iter().chain(committed).collect();
        let number = self.tail.number + 1;
        let (file, end) = segments::create(log.segments.folder(), number, &kept)?;
        let path = log.segments.path(number);
        let length = file.metadata().map_err(Error::io("read", &path))?.len();
        let file = Arc::new(file);
        log.segments.add(number, file.clone());
        self.tail = Tail {
            number,
            end,
            synced: end,
            length,
            file,
        };
        self.durable = self.end;
        Ok(())
    }
}

/// Fails if the file was deleted. Syncing such a file succeeds, but its data is lost when the process exits.
fn check_exists(file: &File) -> std::result::Result<(), IoError> {
    // Requests only the link count. Once a file's timestamps have been read, Linux updates its inode at the next write,
    // which doubles the work of the sync thread.
    let links = match statx(file, c"", AtFlags::EMPTY_PATH, StatxFlags::NLINK) {
        Ok(found) => u64::from(found.stx_nlink),
        // Some containers do not permit this call.
        Err(_) => file.metadata()?.nlink(),
    };
    match links {
        0 => {
            let reason = "it was deleted while this member ran. Start the member again: if the cluster has \
                          others, it gets its data from them";
            Err(IoError::new(ErrorKind::NotFound, reason))
        }
        _ => Ok(()),
    }
}

/// Refuses an entry that cannot be encoded.
fn check_length(bytes: &[u8]) -> std::result::Result<(), IoError> {
    let record = Record::Entry {
        index: 0,
        synced: 0,
        bytes,
    };
    if record.is_too_long() {
        let reason = format!("an entry of {} bytes is too long", bytes.len());
        Err(IoError::new(ErrorKind::InvalidInput, reason))
    } else {
        Ok(())
    }
}

/// A sync that takes longer is logged.
const SLOW: Duration = Duration::from_secs(1);

/// Times the syncs of segments, of which only one runs at a time. The estimate also includes syncs of the hard state.
pub(super) struct SyncTimes {
    base: Instant,
    /// Microseconds from `created_at` to the start of the running sync, plus one; 0 if none is running.
    running: AtomicU64,
    durations: Histogram,
    pub(super) estimate: Mutex<SyncEstimate>,
}

impl SyncTimes {
    pub(super) fn new() -> SyncTimes {
        SyncTimes {
            base: Instant::now(),
            running: AtomicU64::new(0),
            durations: Histogram::new(LATENCY_MICROS),
            estimate: Mutex::default(),
        }
    }

    /// Runs a sync and records its duration.
    pub(super) fn measure<T>(&self, sync: impl FnOnce() -> T) -> T {
        let started = Instant::now();
        let since = micros(started.duration_since(self.base)).saturating_add(1);
        self.running.store(since, Ordering::Relaxed);
        let outcome = sync();
        self.running.store(0, Ordering::Relaxed);
        self.count(started.elapsed());
        outcome
    }

    /// Runs a write of the hard state, which takes one sync, and adds its duration to the estimate.
    pub(super) fn measure_mark<T>(&self, write: impl FnOnce() -> T) -> T {
        let started = Instant::now();
        let outcome = write();
        self.estimate.lock().record(started.elapsed());
        outcome
    }

    /// The time since the running sync started; `None` if none is running.
    pub(super) fn running_for(&self) -> Option<Duration> {
        let since = self.running.load(Ordering::Relaxed).checked_sub(1)?;
        let since = Duration::from_micros(since);
        Some(self.base.elapsed().saturating_sub(since))
    }

    /// The distribution of sync durations, in microseconds.
    pub(super) fn counts(&self) -> Counts {
        self.durations.counts()
    }

    fn count(&self, took: Duration) {
        self.durations.observe_micros(took);
        self.estimate.lock().record(took);
        if took > SLOW {
            tracing::warn!(took_ms = took.as_millis(), "disk sync was slow");
        }
    }
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fmt::Debug;
    use std::sync::{Arc, Mutex};
    use tracing::field::{Field, Visit};
    use tracing::span::{Attributes, Id, Record};
    use tracing::{Event, Metadata, Subscriber};

    /// Collects log lines.
    #[derive(Clone, Default)]
    struct Lines(Arc<Mutex<String>>);

    impl Visit for Lines {
        fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
            *self.0.lock().unwrap() += &format!("{field}={value:?};");
        }
    }

    impl Subscriber for Lines {
        fn enabled(&self, _: &Metadata<'_>) -> bool {
            true
        }

        fn new_span(&self, _: &Attributes<'_>) -> Id {
            Id::from_u64(1)
        }

        fn record(&self, _: &Id, _: &Record<'_>) {}

        fn record_follows_from(&self, _: &Id, _: &Id) {}

        fn event(&self, event: &Event<'_>) {
            event.record(&mut self.clone());
        }

        fn enter(&self, _: &Id) {}

        fn exit(&self, _: &Id) {}
    }

    #[test]
    fn a_slow_sync_is_logged_with_its_duration_and_counted() {
        let (lines, times) = (Lines::default(), SyncTimes::new());
        tracing::subscriber::with_default(lines.clone(), || {
            times.count(SLOW);
            assert_eq!(*lines.0.lock().unwrap(), "");
            times.count(Duration::from_millis(1234));
        });
        let logged = lines.0.lock().unwrap().clone();
        assert_eq!(logged, "message=disk sync was slow;took_ms=1234;");
        let counts = times.counts();
        assert_eq!((counts.total(), counts.sum), (2, 2_234_000));
    }

    #[test]
    fn a_running_sync_is_seen() {
        let times = SyncTimes::new();
        assert_eq!(times.running_for(), None);
        times.measure(|| assert!(times.running_for().is_some()));
        assert_eq!(times.running_for(), None);
        assert_eq!(times.counts().total(), 1);
    }
}
