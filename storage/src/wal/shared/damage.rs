//! Finds files that were harmed under an open log, and repairs them as far as the log can by itself.
//!
//! The segments are named `*.log`, so clean-up jobs take them for disposable text. A running member rarely reads its
//! files, and would notice only at its next start, when it no longer has the registry in memory.
//!
//! | what has happened | repair |
//! |---|---|
//! | a segment was deleted, renamed, compressed or replaced | It is still open, and is copied back. |
//! | a segment was truncated or overwritten, or fails a checksum | A new segment is started. The caller takes a snapshot and purges the log: see [`LogDamage`]. |
//! | the hard state, a record, the lock or the whole directory is lost | It is written again from memory. |
//! | the directory holds other data, or another process has locked it | None: the gate closes, and the member stops. |

use std::fs::File;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use crate::error::{Error, Result};
use crate::fs::durable::{disk_space, is_file_at};
use crate::wal::record::{Position, Record};
use crate::wal::shared::SharedLog;
use crate::wal::shared::writer::ActiveSegment;
use crate::wal::state::EntryLocation;

/// How long an append waits before it restores a deleted segment. The program that has deleted it may still be removing
/// directories.
const RESTORE_DELAY: Duration = Duration::from_millis(100);

/// After this many failures, the append fails, and the member stops.
const MAX_RESTORE_ATTEMPTS: usize = 5;

/// Damage that only a snapshot can repair. It ends when the damaged segments have been removed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogDamage {
    /// The file, and what is wrong with it.
    pub description: String,
    /// The index up to which the log must still be purged.
    pub purge_up_to: Option<u64>,
}

/// What has been found so far.
#[derive(Default)]
pub(super) struct DamageReport {
    /// The number of the newest damaged segment, and a description. Earlier segments are removed before it anyway.
    newest: Option<(u64, String)>,
    /// Whether a file was found to be damaged or lost since this was last reset.
    has_news: bool,
}

impl SharedLog {
    /// Restores lost files, and looks for damage that can be found without reading whole segments.
    pub(in crate::wal) fn check_files(&self) -> Result<()> {
        self.check_directory()?;
        // A small file that cannot be read or restored must not keep the segments from being saved.
        let small_files = self.restore_small_files();
        self.check_segments().and(small_files)
    }

    pub(in crate::wal) fn check_directory(&self) -> Result<()> {
        self.records
            .check_directory(|path| self.report_restored(path))
    }

    fn check_segments(&self) -> Result<()> {
        // Every append needs the writer, so it is locked across I/O only for a repair. Segments never shrink, and their
        // headers never change.
        let (number, file, file_len) = {
            let active = &self.writer.lock().active;
            (active.number, active.file.clone(), active.file_len)
        };
        self.check_length(number, &file, file_len);
        self.check_header(number, &file);
        for (number, older) in self.segments.older().into_iter().rev() {
            self.check_length(number, &older.file, older.file_len);
        }
        let is_in_place = |(number, file): (u64, Arc<File>)| {
            matches!(is_file_at(&file, &self.segments.path(number)), Ok(true))
        };
        if !self.segments.all().into_iter().all(is_in_place) {
            self.restore_segments(&mut self.writer.lock().active)?;
        }
        let is_active_damaged = self
            .damage
            .lock()
            .newest
            .as_ref()
            .is_some_and(|(damaged, _)| *damaged == number);
        // A failed rotation would stop the member, and with it the only intact copy of its data.
        if is_active_damaged && disk_space(self.segments.dir())?.has_room_for_segment() {
            self.writer.lock().rotate_segment(self)?;
            // The earlier segments may be unneeded already.
            self.wake_thread();
        }
        Ok(())
    }

    /// Restores all lost files if the active segment was deleted. Syncing such a file succeeds, but its data is lost
    /// when the process exits.
    pub(super) fn restore_if_deleted(&self, active: &mut ActiveSegment) -> Result<()> {
        let failed = |error| Error::io("measure", &self.segments.path(active.number))(error);
        if link_count(&active.file).map_err(failed)? > 0 {
            return Ok(());
        }
        let mut restored = Ok(());
        for _ in 0..MAX_RESTORE_ATTEMPTS {
            std::thread::sleep(RESTORE_DELAY);
            restored = self.check_directory().and_then(|()| {
                // The append does not need them, and the next check reports the error.
                let _ = self.restore_small_files();
                self.restore_segments(active)
            });
            if restored.is_ok() {
                break;
            }
        }
        restored
    }

    fn restore_small_files(&self) -> Result<()> {
        let on_restored = |path: &Path| self.report_restored(path);
        let records = self.records.copy_or_restore(on_restored);
        records.and(self.hard_state.restore_if_lost(on_restored))
    }

    /// The caller must have locked the writer.
    fn restore_segments(&self, active: &mut ActiveSegment) -> Result<()> {
        for (number, file) in self.segments.all() {
            let path = self.segments.path(number);
            if is_file_at(&file, &path)? {
                continue;
            }
            let copy = self.segments.restore(number, &file)?;
            if number == active.number {
                active.file = copy;
            }
            self.report_restored(&path);
        }
        Ok(())
    }

    fn report_restored(&self, path: &Path) {
        tracing::error!(
            file = %path.display(),
            "a file of the data path was deleted, replaced or damaged, and has been restored: make sure that no other \
             program changes the data path"
        );
        self.damage.lock().has_news = true;
    }

    /// Reports a segment that is shorter than it should be.
    pub(super) fn check_length(&self, number: u64, file: &File, expected: u64) {
        if let Ok(metadata) = file.metadata()
            && metadata.len() < expected
        {
            let found = metadata.len();
            self.report_damage(
                number,
                &format!("it has {found} bytes instead of {expected}"),
            );
        }
    }

    /// Reports a segment that was overwritten.
    fn check_header(&self, number: u64, file: &File) {
        let mut expected = Vec::new();
        Record::Header { number }.encode(Position::new(number, 0), &mut expected);
        let mut found = vec![0; expected.len()];
        if file.read_exact_at(&mut found, 0).is_ok() && found != expected {
            self.report_damage(number, "its beginning was overwritten");
        }
    }

    /// Records that the contents of a segment are damaged, unless it is about to be removed anyway.
    pub(in crate::wal) fn report_damage(&self, number: u64, what: &str) {
        let (oldest, _) = self.segments.number_range();
        let mut report = self.damage.lock();
        if number < oldest
            || report
                .newest
                .as_ref()
                .is_some_and(|(newest, _)| number <= *newest)
        {
            return;
        }
        let damage = format!("{}: {what}", self.segments.path(number).display());
        tracing::error!(
            damage,
            "the log is damaged: purging that part after a new snapshot; check this member's disk, and make sure that \
             no other program changes the data path"
        );
        *report = DamageReport {
            newest: Some((number, damage)),
            has_news: true,
        };
    }

    pub(in crate::wal) fn damage(&self) -> Option<LogDamage> {
        let (oldest, _) = self.segments.number_range();
        let (number, description) = self
            .damage
            .lock()
            .newest
            .clone()
            .filter(|(number, _)| *number >= oldest)?;
        let is_affected = |location: &EntryLocation| matches!(location, EntryLocation::Segment(found) if found.position.segment <= number);
        let state = self.state.lock();
        let last = state
            .entries
            .iter()
            .rev()
            .find(|(_, location)| is_affected(location));
        Some(LogDamage {
            description,
            purge_up_to: last.map(|(index, _)| *index),
        })
    }

    pub(in crate::wal) fn take_damage_news(&self) -> bool {
        std::mem::take(&mut self.damage.lock().has_news)
    }
}

fn link_count(file: &File) -> std::io::Result<u64> {
    // Requests only the link count. Once a file's timestamps have been read, Linux updates its inode at the next write,
    // which doubles the work of the sync thread. Some containers do not permit this call.
    #[cfg(target_os = "linux")]
    {
        use rustix::fs::{AtFlags, StatxFlags, statx};
        if let Ok(found) = statx(file, c"", AtFlags::EMPTY_PATH, StatxFlags::NLINK) {
            return Ok(found.stx_nlink.into());
        }
    }
    Ok(file.metadata()?.nlink())
}
