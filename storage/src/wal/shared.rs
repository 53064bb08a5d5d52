//! Holds the state that the log's handles share with the sync thread, and the locks that protect it.

pub(super) mod damage;
pub(super) mod writer;

use std::io::{Error as IoError, ErrorKind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::error::{Error, Result};
use crate::fs::record_copies::RecordCopies;
use crate::fs::write_gate::WriteGate;
use crate::wal::hard_state::HardStateFile;
use crate::wal::record::Record;
use crate::wal::segments::Segments;
use crate::wal::shared::damage::DamageReport;
use crate::wal::shared::writer::Writer;
use crate::wal::state::{EntryLocation, LogState, QueuedWrite, SegmentLocation};
use crate::wal::sync_clock::SyncClock;
use crate::wal::sync_timer::SyncTimer;

/// The parts of an open log, each behind its lock.
pub(super) struct SharedLog {
    pub(super) gate: WriteGate,
    pub(super) clock: Arc<dyn SyncClock>,
    pub(super) hard_state: HardStateFile,
    pub(super) segments: Segments,
    /// The other files without which the log would be of no use.
    records: RecordCopies,
    damage: Mutex<DamageReport>,
    pub(super) sync_timer: SyncTimer,
    /// Locked while segments are written, synced, restored or removed. Taken before `state`.
    pub(super) writer: Mutex<Writer>,
    /// Never locked during I/O.
    pub(super) state: Mutex<LogState>,
    /// Wakes the sync thread.
    pub(super) wakeup: Condvar,
    /// Copies of counters in `state`, for metrics.
    live_bytes: AtomicU64,
    live_entries: AtomicU64,
}

impl SharedLog {
    pub(super) fn new(
        gate: &WriteGate,
        clock: Arc<dyn SyncClock>,
        hard_state: HardStateFile,
        records: RecordCopies,
        state: LogState,
        segments: Segments,
        writer: Writer,
    ) -> SharedLog {
        let shared = SharedLog {
            gate: gate.clone(),
            hard_state,
            segments,
            records,
            damage: Mutex::default(),
            sync_timer: SyncTimer::new(clock.clone()),
            clock,
            writer: Mutex::new(writer),
            state: Mutex::new(state),
            wakeup: Condvar::new(),
            live_bytes: AtomicU64::new(0),
            live_entries: AtomicU64::new(0),
        };
        shared.update_gauges(&shared.state.lock());
        shared
    }

    /// Passes a change to the sync thread. The change must already be applied to `state`.
    pub(super) fn enqueue(&self, mut state: MutexGuard<'_, LogState>, change: QueuedWrite) {
        self.update_gauges(&state);
        let can_wait = state.is_lingering && matches!(change, QueuedWrite::Commit(_));
        state.queue.push_back(change);
        // The thread locks the state as soon as it wakes.
        drop(state);
        if !can_wait {
            self.wakeup.notify_one();
        }
    }

    /// Makes the sync thread check for work.
    pub(super) fn wake_thread(&self) {
        // Taking the lock prevents a lost wakeup between the thread's check and its wait.
        drop(self.state.lock());
        self.wakeup.notify_one();
    }

    pub(super) fn update_gauges(&self, state: &LogState) {
        self.live_bytes.store(state.live_bytes, Ordering::Relaxed);
        let entries = state.entries.len() as u64;
        self.live_entries.store(entries, Ordering::Relaxed);
    }

    /// Checks that entries continue the log, and that they can be written. A hole is accepted here
    /// (openraft's test suite creates some) but refused when the log is opened. Overwriting needs a
    /// truncation first.
    pub(super) fn validate_append(
        &self,
        state: &LogState,
        entries: &[(u64, Vec<u8>)],
    ) -> Result<()> {
        let io_error = Error::io("append to", self.gate.data_path());
        let invalid = |reason: String| IoError::new(ErrorKind::InvalidInput, reason);
        if state.is_closing {
            return Err(io_error(invalid("the store is closed".into())));
        }
        let mut end = state.last_or_purged_index();
        for (index, bytes) in entries {
            if let Some(end) = end.filter(|end| end >= index) {
                return Err(io_error(invalid(format!(
                    "entry {index} follows entry {end}"
                ))));
            }
            if let Err(error) = check_length(bytes) {
                return Err(io_error(error));
            }
            end = Some(*index);
        }
        Ok(())
    }

    pub(super) fn read_entries(
        &self,
        selected: &[(u64, EntryLocation)],
    ) -> Result<Vec<(u64, Vec<u8>)>> {
        selected
            .iter()
            .map(|(index, location)| {
                let bytes = match location {
                    EntryLocation::Memory(bytes) => bytes.to_vec(),
                    EntryLocation::Segment(in_segment) => self
                        .read_entry(*index, *in_segment)
                        .inspect_err(|error| self.report_read_error(*index, *in_segment, error))?,
                };
                Ok((*index, bytes))
            })
            .collect()
    }

    fn read_entry(&self, index: u64, location: SegmentLocation) -> Result<Vec<u8>> {
        let data = self.segments.read(location.position, location.record_len)?;
        match Record::decode(location.position, &data) {
            Ok(Some((
                Record::Entry {
                    index: found,
                    bytes,
                    ..
                },
                _,
            ))) if found == index => Ok(bytes.to_vec()),
            Ok(_) => Err(self.corruption_error(format!("log entry {index} is missing"))),
            Err(damage) => Err(self.corruption_error(format!("log entry {index} {damage}"))),
        }
    }

    fn report_read_error(&self, index: u64, location: SegmentLocation, error: &Error) {
        if error.is_damage() {
            let what = format!("entry {index} cannot be read");
            self.report_damage(location.position.segment, &what);
        }
    }

    fn corruption_error(&self, what: String) -> Error {
        Error::corrupt(self.gate.data_path(), what)
    }

    pub(super) fn live_bytes(&self) -> u64 {
        self.live_bytes.load(Ordering::Relaxed)
    }

    pub(super) fn live_entries(&self) -> u64 {
        self.live_entries.load(Ordering::Relaxed)
    }
}

/// Refuses an entry that cannot be encoded.
fn check_length(bytes: &[u8]) -> std::result::Result<(), IoError> {
    let record = Record::Entry {
        index: 0,
        synced_offset: 0,
        bytes,
    };
    if record.is_too_long() {
        let reason = format!("an entry of {} bytes is too long", bytes.len());
        Err(IoError::new(ErrorKind::InvalidInput, reason))
    } else {
        Ok(())
    }
}
