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
use crate::wal::record::{MAX_ENTRY_BYTES, Record};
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
    pub(super) live_bytes: AtomicU64,
    pub(super) live_entries: AtomicU64,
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
        let refuse = |reason: String| {
            let invalid = IoError::new(ErrorKind::InvalidInput, reason);
            Err(Error::io("append to", self.gate.data_path())(invalid))
        };
        if state.is_closing {
            return refuse("the store is closed".into());
        }
        let mut end = state.last_or_purged_index();
        for (index, bytes) in entries {
            if let Some(end) = end.filter(|end| end >= index) {
                return refuse(format!("entry {index} follows entry {end}"));
            }
            if bytes.len() > MAX_ENTRY_BYTES {
                return refuse(format!("an entry of {} bytes is too long", bytes.len()));
            }
            end = Some(*index);
        }
        Ok(())
    }

    /// Reads an entry, and reports its segment if that is damaged.
    pub(super) fn read_entry(&self, index: u64, location: &EntryLocation) -> Result<Vec<u8>> {
        let location = match location {
            EntryLocation::Memory(bytes) => return Ok(bytes.to_vec()),
            EntryLocation::Segment(in_segment) => *in_segment,
        };
        let entry = self.read_from_segment(index, location);
        if entry.as_ref().is_err_and(Error::is_damage) {
            let what = format!("entry {index} cannot be read");
            self.report_damage(location.position.segment, &what);
        }
        entry
    }

    fn read_from_segment(&self, wanted: u64, location: SegmentLocation) -> Result<Vec<u8>> {
        let data = self.segments.read(location.position, location.record_len)?;
        let what = match Record::decode(location.position, &data) {
            Ok(Some((Record::Entry { index, bytes, .. }, _))) if index == wanted => {
                return Ok(bytes.to_vec());
            }
            Ok(_) => format!("log entry {wanted} is missing"),
            Err(damage) => format!("log entry {wanted} {damage}"),
        };
        Err(Error::corrupt(self.gate.data_path(), what))
    }
}
