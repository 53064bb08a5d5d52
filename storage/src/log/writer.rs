//! Appends changes to the active segment in order, syncs them, and rotates segments.
//!
//! Only the sync thread uses the writer, except that the scrubber rotates the segment. Nothing is written after a
//! failed write or sync: see [`WriteGate`](crate::disk::write_gate::WriteGate).

use std::fs::File;
use std::io::{Error as IoError, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;

use rustix::fs::{AtFlags, StatxFlags, statx};

use crate::error::{Error, Result};
use crate::log::record::{Position, Record, SYNCED_LENGTH};
use crate::log::segments::{self, SEGMENT_BYTES};
use crate::log::shared::Shared;
use crate::log::state::{Change, Stored};

/// The buffer capacity that is kept between writes.
const LARGEST_BUFFER: usize = 64 << 10;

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
            let reason = "it was deleted while this member ran. Start the member again: if the cluster has other \
                          members, it gets its data from them";
            Err(IoError::new(ErrorKind::NotFound, reason))
        }
        _ => Ok(()),
    }
}
