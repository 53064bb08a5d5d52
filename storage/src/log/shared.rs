//! Holds the state that the log's handles share with the sync thread, and the locks that protect it.

use std::io::{Error as IoError, ErrorKind};
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::disk::write_gate::WriteGate;
use crate::error::{Error, Result};
use crate::log::durable_mark::DurableMark;
use crate::log::record::Record;
use crate::log::segments::Segments;
use crate::log::state::{Change, Place, State, Stored};
use crate::log::sync_timer::SyncTimes;
use crate::log::writer::Writer;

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
