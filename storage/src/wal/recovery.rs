//! Opens a log: replays its segments and checks that they are consistent.
//!
//! No segment may be missing, and the entries must be contiguous and reach the durable index in the hard state. Only
//! the tail of the last segment may be torn, by a crash in the middle of a write, and only if no later record says that
//! the tail was durable.
//!
//! A torn tail is erased last, after all other checks have passed and the caller has decoded the log's values. So a
//! log that this version cannot use remains unchanged for the version that wrote it. A log with other damage is
//! refused, unless an intact snapshot covers everything that may be missing: see `replay`.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::Path;
use std::sync::Arc;

use super::hard_state::HardState;
use super::record::Record;
use super::replay::{Repair, ReplayResult, replay};
use super::segments::{OlderSegment, Segments};
use super::state::{EntryLocation, LogState, SegmentLocation};
use crate::error::{Error, Result, is_out_of_space};
use crate::fs::durable::{disk_space, read_uncached};
use crate::fs::sync::{sync_all, sync_dir};
use crate::fs::write_gate::WriteGate;
use crate::wal::segments;
use crate::wal::shared::writer::{ActiveSegment, Writer};

/// With less free space than this, the rest of a start may fail: it rewrites small files, and sled writes its page table.
const MIN_START_BYTES: u64 = 1 << 20;

/// Finds the newest intact snapshot that has the entries up to this index. Returns the index of its last
/// entry, and the matching purge point.
pub(super) type FindCoveringSnapshot<'a> = &'a dyn Fn(u64) -> Result<Option<(u64, Vec<u8>)>>;

/// A log that was read and validated, without modifying any file.
pub(crate) struct ScannedLog {
    pub(super) state: LogState,
    /// The numbers of all segments.
    segments: Vec<u64>,
    /// The end of the last segment, which may be torn.
    tail: ReplayResult,
    /// A description of the damage, if there was any. No data was lost.
    pub(super) damage: Option<String>,
}

/// A value in the log, which is opaque to this crate.
#[derive(Debug, Clone, Copy)]
pub enum LogValue<'a> {
    /// An entry.
    Entry(&'a [u8]),
    /// The point passed to [`purge`](super::RaftLog::purge).
    PurgePoint(&'a [u8]),
    /// The position passed to [`save_committed`](super::RaftLog::save_committed).
    CommitPoint(&'a [u8]),
}

/// Reads and checks all segments, one at a time, without modifying them. A damaged log is accepted only if a snapshot
/// covers everything that may be missing.
pub(super) fn scan(
    data_path: &Path,
    hard_state: HardState,
    find_snapshot: FindCoveringSnapshot<'_>,
) -> Result<ScannedLog> {
    let dir = segments::log_dir(data_path);
    let segments = segments::list_numbers(&dir)?;
    let (state, end, damage) = match replay_all(data_path, &segments, hard_state) {
        Err(Error::Corrupt { path, what }) => {
            match repair(&dir, &segments, hard_state, find_snapshot)? {
                Some((state, end)) => (state, end, Some(what)),
                None => return Err(Error::Corrupt { path, what }),
            }
        }
        result => {
            let (state, end) = result?;
            (state, end, None)
        }
    };
    Ok(ScannedLog {
        state,
        segments,
        tail: end,
        damage,
    })
}

impl ScannedLog {
    /// The index up to which the log was purged.
    pub(crate) fn purged_index(&self) -> Option<u64> {
        self.state.purged_index()
    }

    /// Passes the log's live values to `check`. If `is_current_format`, only the entries of the newest segment are
    /// passed, because decoding a long log would take a third of a restart.
    pub(crate) fn check_values(
        &self,
        data_path: &Path,
        is_current_format: bool,
        check: impl Fn(LogValue<'_>) -> Result<()>,
    ) -> Result<()> {
        if let Some((_, point)) = &self.state.purged {
            check(LogValue::PurgePoint(point))?;
        }
        if let Some(point) = &self.state.committed {
            check(LogValue::CommitPoint(point))?;
        }
        let dir = segments::log_dir(data_path);
        let (mut segment, mut contents) = (0, Vec::new());
        for (index, location) in self.state.entries.iter().rev() {
            let EntryLocation::Segment(SegmentLocation { position: at, .. }) = *location else {
                continue;
            };
            if at.segment != segment {
                if is_current_format && !contents.is_empty() {
                    break;
                }
                let path = segments::path(&dir, at.segment);
                // The page cache is trustworthy here: the file was just read from the disk.
                contents = std::fs::read(&path).map_err(Error::io("read", &path))?;
                segment = at.segment;
            }
            let data = contents.get(at.offset as usize..).unwrap_or_default();
            let Ok(Some((Record::Entry { bytes, .. }, _))) = Record::decode(at, data) else {
                let what = format!("log entry {index} cannot be read again");
                return Err(Error::corrupt(data_path, what));
            };
            check(LogValue::Entry(bytes))?;
        }
        Ok(())
    }
}

/// Opens the segments of a scanned log, and erases the torn tail of the last one. Everything is then durable.
pub(super) fn open(gate: &WriteGate, log: &ScannedLog) -> Result<(Segments, Writer)> {
    let data_path = gate.data_path();
    let dir = segments::log_dir(data_path);
    let mut files = BTreeMap::new();
    for &number in &log.segments {
        let path = segments::path(&dir, number);
        let file = File::options().read(true).write(true).open(&path);
        let file = Arc::new(file.map_err(Error::io("open", &path))?);
        let file_len = file.metadata().map_err(Error::io("measure", &path))?.len();
        files.insert(number, OlderSegment { file, file_len });
    }
    let Some((number, OlderSegment { file, .. })) = files.pop_last() else {
        return Err(Error::corrupt(data_path, "the log has no segments"));
    };
    let tail = erase_tail(&dir, number, file, &log.tail)?;
    let segments = Segments::new(gate, dir, files, number, tail.file.clone());
    let state = &log.state;
    let (purged, committed) = (state.purged.clone(), state.committed.clone());
    let writer = Writer::new(tail, state.last_or_purged_index(), purged, committed);
    Ok((segments, writer))
}

/// Replays all segments. Returns the end of the last one, which may be torn.
fn replay_all(
    data_path: &Path,
    numbers: &[u64],
    hard_state: HardState,
) -> Result<(LogState, ReplayResult)> {
    let dir = segments::log_dir(data_path);
    if let Some(gap) = numbers.windows(2).find(|pair| pair[0] + 1 != pair[1]) {
        let what = format!("segment {} of the log is missing", gap[0] + 1);
        return Err(Error::corrupt(data_path, what));
    }
    let mut state = LogState::default();
    let mut last = None;
    for number in numbers {
        let data = read_segment(&dir, *number)?
            .ok_or_else(|| segment_error(data_path, *number, "the disk cannot read it"))?;
        let replayed = replay(&mut state, *number, &data)
            .map_err(|what| segment_error(data_path, *number, &what))?;
        if (Some(number) != numbers.last() || replayed.has_lost_durable_data())
            && let Some(damage) = replayed.tail_error
        {
            let what = format!("the record at byte {} {damage}", replayed.end);
            return Err(segment_error(data_path, *number, &what));
        }
        last = Some(replayed);
    }
    check_contiguous(&state)
        .and_then(|()| check_reaches_durable_index(state.last_or_purged_index(), hard_state))
        .map_err(|what| Error::corrupt(data_path, what))?;
    let last = last.ok_or_else(|| Error::corrupt(data_path, "the log has no segments"))?;
    Ok((state, last))
}

/// Replays a damaged log from the newest intact snapshot on. Returns `None` if data may have been lost.
fn repair(
    dir: &Path,
    numbers: &[u64],
    hard_state: HardState,
    find_snapshot: FindCoveringSnapshot<'_>,
) -> Result<Option<(LogState, ReplayResult)>> {
    let mut repair = Repair::new(hard_state.durable_index);
    let mut last: Option<(u64, ReplayResult)> = None;
    for number in numbers {
        if last
            .as_ref()
            .is_some_and(|(before, _)| before + 1 != *number)
        {
            repair.discard_entries();
        }
        let is_last = Some(number) == numbers.last();
        // A segment that cannot be read is treated as having no intact records.
        let data = read_segment(dir, *number)?.unwrap_or_default();
        let Ok(replayed) = repair.replay(*number, &data, is_last) else {
            return Ok(None);
        };
        last = Some((*number, replayed));
    }
    let (Some((_, last)), Some((mut state, first))) = (last, repair.finish()) else {
        return Ok(None);
    };
    // Checked before the purge: the stored durable index lags, so a log that lost its tail may also have lost entries
    // that the snapshot does not have.
    if check_reaches_durable_index(state.last_or_purged_index(), hard_state).is_err() {
        return Ok(None);
    }
    if first > state.first_index() {
        let Some((up_to, point)) = find_snapshot(first.saturating_sub(1))? else {
            return Ok(None);
        };
        state.purge(up_to, point);
    }
    Ok(check_contiguous(&state).is_ok().then_some((state, last)))
}

/// Reads a segment; `None` if the disk cannot read it.
fn read_segment(dir: &Path, number: u64) -> Result<Option<Vec<u8>>> {
    let path = segments::path(dir, number);
    match read_uncached(&path).map_err(Error::io("read", &path)) {
        Err(error) if error.is_damage() => Ok(None),
        data => data.map(Some),
    }
}

/// Overwrites everything after the last record of the last segment with zeros, and syncs the segment: data written by a
/// killed process may be in the page cache only.
///
/// After a lost record there may be intact ones, which must never be replayed after the records that are written in its
/// place. So the whole tail is erased, durably, before the first append. The file keeps its preallocated space,
/// because another program could take it. On a disk that is full already, most of that space is released for the rest of
/// the start.
fn erase_tail(
    dir: &Path,
    number: u64,
    file: Arc<File>,
    replayed: &ReplayResult,
) -> Result<ActiveSegment> {
    let path = segments::path(dir, number);
    let end = replayed.end;
    if replayed.trailing_bytes > 0 {
        tracing::warn!(
            file = %path.display(),
            bytes = replayed.trailing_bytes,
            "the last write to the log was interrupted; its incomplete record was cut off"
        );
    }
    let is_disk_full = disk_space(dir).is_ok_and(|space| space.free_bytes < MIN_START_BYTES);
    let file_len =
        erase_from(&file, end, is_disk_full).map_err(Error::io("erase the end of", &path))?;
    sync_dir(dir)?;
    Ok(ActiveSegment {
        number,
        end,
        synced_offset: end,
        file_len,
        file,
    })
}

/// Erases a file from this offset on, durably. Returns its new length.
fn erase_from(file: &File, offset: u64, release_space: bool) -> std::io::Result<u64> {
    let mut length = file.metadata()?.len();
    if release_space {
        // Half would be too little: sled alone may write 512 KiB when it opens.
        length = offset + length.saturating_sub(offset) / 4;
        file.set_len(length)?;
    }
    match segments::write_zeros(file, offset..length) {
        // On a file system that copies on write, even overwriting needs space.
        Err(error) if is_out_of_space(&error) => {
            file.set_len(offset)?;
            length = offset;
        }
        written => written?,
    }
    sync_all(file)?;
    Ok(length)
}

fn segment_error(data_path: &Path, number: u64, what: &str) -> Error {
    Error::corrupt(data_path, format!("segment {number} of the log: {what}"))
}

fn check_contiguous(state: &LogState) -> std::result::Result<(), String> {
    let mut expected = state.first_index();
    for index in state.entries.keys() {
        if *index != expected {
            return Err(format!("log entry {expected} is missing"));
        }
        expected = index.saturating_add(1);
    }
    Ok(())
}

fn check_reaches_durable_index(
    end: Option<u64>,
    hard_state: HardState,
) -> std::result::Result<(), String> {
    match (hard_state.durable_index, end) {
        (Some(durable), Some(end)) if end < durable => Err(format!(
            "entries up to {durable} were durable, but the log ends at {end}"
        )),
        (Some(durable), None) => Err(format!(
            "entries up to {durable} were durable, but the log is empty"
        )),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;

    #[test]
    fn an_erased_tail_keeps_its_space_but_none_of_its_bytes() {
        let file = tempfile::tempfile().unwrap();
        let mut contents = vec![7; 50_000];
        file.write_all_at(&contents, 0).unwrap();
        assert_eq!(erase_from(&file, 100, false).unwrap(), 50_000);
        file.read_exact_at(&mut contents, 0).unwrap();
        assert_eq!(contents, [vec![7; 100], vec![0; 49_900]].concat());
        assert_eq!(erase_from(&file, 100, true).unwrap(), 12_575);
        assert_eq!(file.metadata().unwrap().len(), 12_575);
    }

    #[test]
    fn the_log_may_end_after_the_durable_index_but_not_before() {
        let hard_state = HardState {
            vote: None,
            durable_index: Some(7),
        };
        assert_eq!(check_reaches_durable_index(Some(7), hard_state), Ok(()));
        assert_eq!(check_reaches_durable_index(Some(8), hard_state), Ok(()));
        assert!(check_reaches_durable_index(Some(6), hard_state).is_err());
        assert!(check_reaches_durable_index(None, hard_state).is_err());
        assert_eq!(
            check_reaches_durable_index(None, HardState::default()),
            Ok(())
        );
    }
}
