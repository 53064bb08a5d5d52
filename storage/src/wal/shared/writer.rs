//! Appends changes to the active segment in order, syncs them, and rotates segments.
//!
//! Only the sync thread uses the writer, except that a check for [damage](super::damage) restores and rotates segments.
//! Nothing is written after a failed write or sync: see [`WriteGate`](crate::fs::write_gate::WriteGate).

use std::fs::File;
use std::sync::Arc;

use crate::error::{Error, Result};
use crate::fs::sync::sync_data;
use crate::wal::record::{Position, Record, SYNCED_RECORD_BYTES};
use crate::wal::segments::{self, MAX_SEGMENT_BYTES};
use crate::wal::shared::SharedLog;
use crate::wal::state::{QueuedWrite, SegmentLocation};

/// The buffer capacity that is kept between writes.
const MAX_RETAINED_BUFFER_BYTES: usize = 64 << 10;

/// The last segment, to which records are appended.
pub(in crate::wal) struct ActiveSegment {
    /// Its number.
    pub(in crate::wal) number: u64,
    /// The offset of the next record, after those that are still buffered.
    pub(in crate::wal) end: u64,
    /// The segment is durable up to this offset.
    pub(in crate::wal) synced_offset: u64,
    /// The length of the file. The bytes after `end` are zeros.
    pub(in crate::wal) file_len: u64,
    /// The file.
    pub(in crate::wal) file: Arc<File>,
}

/// Appends records to the active segment. Its fields describe the log without the changes that are still queued.
pub(in crate::wal) struct Writer {
    pub(in crate::wal) active: ActiveSegment,
    buffer: WriteBuffer,
    /// The purge point. Each segment begins with it and with the committed position, so that they are
    /// not lost with earlier segments.
    purged: Option<(u64, Vec<u8>)>,
    committed: Option<Vec<u8>>,
    /// The index of the last entry, or of the purge point if there is no entry after it.
    last_index: Option<u64>,
    /// The durable index: entries up to here survive a crash.
    durable_index: Option<u64>,
}

/// Records for the end of the active segment. They are buffered because one sync often covers several.
#[derive(Default)]
struct WriteBuffer {
    bytes: Vec<u8>,
    /// The index, contents and location of each entry in the buffer.
    entries: Vec<(u64, Arc<Vec<u8>>, SegmentLocation)>,
}

impl Writer {
    /// Continues a log that was just opened, and is durable.
    pub(in crate::wal) fn new(
        active: ActiveSegment,
        last_index: Option<u64>,
        purged: Option<(u64, Vec<u8>)>,
        committed: Option<Vec<u8>>,
    ) -> Writer {
        Writer {
            active,
            buffer: WriteBuffer::default(),
            purged,
            committed,
            last_index,
            durable_index: last_index,
        }
    }

    pub(in crate::wal) fn durable_index(&self) -> Option<u64> {
        self.durable_index
    }

    /// Buffers a change. Only a truncation is written and durable when this returns.
    pub(in crate::wal) fn add_change(
        &mut self,
        log: &SharedLog,
        change: &QueuedWrite,
    ) -> Result<()> {
        match change {
            QueuedWrite::Append { entries, .. } => {
                let entry = |index, synced, bytes| Record::Entry {
                    index,
                    synced_offset: synced,
                    bytes,
                };
                let lengths = entries
                    .iter()
                    .map(|(_, bytes)| entry(0, 0, bytes).encoded_len());
                // This may rotate the segment, which changes the synced offset.
                self.rotate_if_full(log, lengths.sum())?;
                for (index, bytes) in entries {
                    let record = entry(*index, self.active.synced_offset, bytes);
                    let location = SegmentLocation {
                        position: self.buffer_record(&record),
                        record_len: record.encoded_len(),
                        entry_len: bytes.len(),
                    };
                    let buffer = (*index, bytes.clone(), location);
                    self.buffer.entries.push(buffer);
                }
                self.last_index = entries.last().map(|(index, _)| *index).max(self.last_index);
            }
            QueuedWrite::Truncate { from } => {
                log.gate
                    .close_if_failed(log.hard_state.lower_durable_index(*from))?;
                self.add_record(log, &Record::Truncated { from: *from })?;
                self.last_index = self.last_index.min(from.checked_sub(1));
                // Damage at the end of the last segment can look like a torn write. If it hid the truncation, the
                // removed entries would reappear. Damage in an earlier segment is always detected.
                self.rotate_segment(log)?;
            }
            QueuedWrite::Purge { up_to, point } => {
                self.add_record(
                    log,
                    &Record::Purged {
                        up_to: *up_to,
                        point,
                    },
                )?;
                self.purged = Some((*up_to, point.clone()));
                self.last_index = self.last_index.max(Some(*up_to));
            }
            QueuedWrite::Commit(bytes) => {
                self.add_record(log, &Record::Committed(bytes))?;
                self.committed = Some(bytes.clone());
            }
            QueuedWrite::Hold(_) => {}
        }
        Ok(())
    }

    /// Buffers a record.
    pub(in crate::wal) fn add_record(
        &mut self,
        log: &SharedLog,
        record: &Record<'_>,
    ) -> Result<()> {
        self.rotate_if_full(log, record.encoded_len())?;
        self.buffer_record(record);
        Ok(())
    }

    /// Starts a new segment if this many bytes do not fit into the active one.
    fn rotate_if_full(&mut self, log: &SharedLog, bytes: usize) -> Result<()> {
        log.gate.check_open()?;
        // Leaves room for the `Synced` record.
        if self.active.end + (bytes + SYNCED_RECORD_BYTES) as u64 > MAX_SEGMENT_BYTES {
            self.rotate_segment(log)
        } else {
            Ok(())
        }
    }

    /// Buffers a record that fits into the active segment. Returns its position.
    fn buffer_record(&mut self, record: &Record<'_>) -> Position {
        let position = Position {
            segment: self.active.number,
            offset: self.active.end,
        };
        record.encode(position, &mut self.buffer.bytes);
        self.active.end += record.encoded_len() as u64;
        position
    }

    /// Writes the buffered records without a sync. They then survive a crash of the process.
    pub(in crate::wal) fn flush(&mut self, log: &SharedLog) -> Result<()> {
        log.gate.check_open()?;
        let (active, buffer) = (&mut self.active, &mut self.buffer);
        if buffer.bytes.is_empty() {
            return Ok(());
        }
        if active.end > active.file_len {
            // Once the file has grown, its length no longer shows that it was truncated.
            log.check_length(active.number, &active.file, active.file_len);
        }
        let offset = active.end - buffer.bytes.len() as u64;
        debug_assert!(offset <= active.file_len, "the log ends beyond its file");
        // This may extend the file by preallocated zeros.
        let written = log.sync_timer.watch(|| {
            segments::write_padded(&active.file, &buffer.bytes, offset, &mut active.file_len)
        });
        let failed = |error| Error::io("write", &log.segments.path(active.number))(error);
        log.gate.close_if_failed(written.map_err(failed))?;
        let mut state = log.state.lock();
        for (index, bytes, location) in buffer.entries.drain(..) {
            state.set_location(index, &bytes, location);
        }
        buffer.bytes.clear();
        buffer.bytes.shrink_to(MAX_RETAINED_BUFFER_BYTES);
        Ok(())
    }

    /// Makes everything that was added survive a power failure.
    pub(in crate::wal) fn sync(&mut self, log: &SharedLog) -> Result<()> {
        self.flush(log)?;
        let synced = log.sync_timer.measure(|| sync_data(&self.active.file));
        let failed = |error| Error::io("sync", &log.segments.path(self.active.number))(error);
        let synced = synced
            .map_err(failed)
            .and_then(|()| log.restore_if_deleted(&mut self.active));
        log.gate.close_if_failed(synced)?;
        self.durable_index = self.last_index;
        self.active.synced_offset = self.active.end;
        Ok(())
    }

    /// Appends a record with the synced offset. The record itself is not synced: it survives if the process is killed,
    /// and becomes durable with the next sync.
    pub(in crate::wal) fn write_synced_record(&mut self, log: &SharedLog) -> Result<()> {
        let up_to = self.active.synced_offset;
        // This record alone is not worth extending the file or rotating the segment.
        if self.active.end + SYNCED_RECORD_BYTES as u64
            <= self.active.file_len.min(MAX_SEGMENT_BYTES)
        {
            self.buffer_record(&Record::Synced { up_to });
        }
        self.flush(log)
    }

    /// Starts a new segment, and makes everything before it durable.
    pub(in crate::wal) fn rotate_segment(&mut self, log: &SharedLog) -> Result<()> {
        let result = self.create_segment(log);
        log.gate.close_if_failed(result)
    }

    fn create_segment(&mut self, log: &SharedLog) -> Result<()> {
        self.flush(log)?;
        // A segment with a successor is complete: only the end of the last one may be torn.
        let synced = log.sync_timer.measure(|| sync_data(&self.active.file));
        synced.map_err(Error::io("sync", &log.segments.path(self.active.number)))?;
        log.restore_if_deleted(&mut self.active)?;
        let purged = self.purged.as_ref().map(|(up_to, point)| Record::Purged {
            up_to: *up_to,
            point,
        });
        let committed = self.committed.as_deref().map(Record::Committed);
        let kept: Vec<Record<'_>> = purged.into_iter().chain(committed).collect();
        let number = self.active.number + 1;
        let (file, end) = log
            .sync_timer
            .watch(|| segments::create(log.segments.dir(), number, &kept))?;
        let path = log.segments.path(number);
        let length = file.metadata().map_err(Error::io("read", &path))?.len();
        let file = Arc::new(file);
        log.segments.add(number, file.clone(), self.active.file_len);
        self.active = ActiveSegment {
            number,
            end,
            synced_offset: end,
            file_len: length,
            file,
        };
        self.durable_index = self.last_index;
        Ok(())
    }
}
