//! Opens a log: replays its segments and checks that they are consistent.
//!
//! No segment may be missing, and the entries must be contiguous and reach the durable index in the hard state. Only
//! the tail of the last segment may be torn, by a crash in the middle of a write, and only if no later record says that
//! the tail was durable.
//!
//! A torn tail is truncated last, after all other checks have passed and the caller has decoded the log's values. So a
//! log that this version cannot use remains unchanged for the version that wrote it. A log with other damage is
//! refused, unless an intact snapshot covers everything that may be missing: see `replay`.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::Path;
use std::sync::Arc;

use super::durable_mark::Mark;
use super::record::Record;
use super::replay::Mending;
use super::replay::{Replayed, replay};
use super::segments::Segments;
use super::state::{Place, State, Stored};
use crate::disk::fs::{read_stored, sync_folder};
use crate::disk::write_gate::WriteGate;
use crate::error::{Error, Result};
use crate::log::segments;
use crate::log::writer::{Tail, Writer};

/// Finds the newest intact snapshot that has the entries up to this index. Returns the index of its last
/// entry, and the matching purge point.
pub(super) type Covering<'a> = &'a dyn Fn(u64) -> Result<Option<(u64, Vec<u8>)>>;

/// A log that was read and validated, without modifying any file.
pub(crate) struct ReadLog {
    pub(super) state: State,
    /// The numbers of all segments.
    segments: Vec<u64>,
    /// The end of the last segment, which may be torn.
    end: Replayed,
    /// A description of the damage, if there was any. No data was lost.
    damage: Option<String>,
}

/// A value in the log, which is opaque to this crate.
#[derive(Debug, Clone, Copy)]
pub enum Value<'a> {
    /// An entry.
    Entry(&'a [u8]),
    /// The point passed to [`purge`](super::RaftLog::purge).
    PurgePoint(&'a [u8]),
    /// The position passed to [`save_committed`](super::RaftLog::save_committed).
    CommitPoint(&'a [u8]),
}

/// A log that was opened. Everything in it is durable.
pub(super) struct Recovered {
    pub(super) state: State,
    pub(super) segments: Segments,
    pub(super) writer: Writer,
    /// A description of the damage, if there was any. No data was lost.
    pub(super) damage: Option<String>,
}

/// Reads and checks all segments, one at a time, without modifying them. A damaged log is accepted only if a snapshot
/// covers everything that may be missing.
pub(super) fn read_all(data_path: &Path, mark: Mark, covering: Covering<'_>) -> Result<ReadLog> {
    let folder = segments::folder_in(data_path);
    let segments = segments::numbers(&folder)?;
    let (state, end, damage) = match replay_all(data_path, &segments, mark) {
        Err(Error::Corrupt { path, what }) => match mend(&folder, &segments, mark, covering)? {
            Some((state, end)) => (state, end, Some(what)),
            None => return Err(Error::Corrupt { path, what }),
        },
        outcome => {
            let (state, end) = outcome?;
            (state, end, None)
        }
    };
    Ok(ReadLog {
        state,
        segments,
        end,
        damage,
    })
}

impl ReadLog {
    /// The index up to which the log was purged.
    pub(crate) fn purged_index(&self) -> Option<u64> {
        self.state.purged_index()
    }

    /// Passes the log's live values to `check`. If `is_current_format`, only the entries of the newest segment are
    /// passed, because decoding a long log would take a third of a restart.
    pub(crate) fn check(
        &self,
        data_path: &Path,
        is_own_format: bool,
        check: impl Fn(Value<'_>) -> Result<()>,
    ) -> Result<()> {
        if let Some((_, point)) = &self.state.purged {
            check(Value::PurgePoint(point))?;
        }
        if let Some(point) = &self.state.committed {
            check(Value::CommitPoint(point))?;
        }
        let folder = segments::folder_in(data_path);
        let (mut segment, mut contents) = (0, Vec::new());
        for (index, place) in self.state.entries.iter().rev() {
            let Place::Segment(Stored { position: at, .. }) = *place else {
                continue;
            };
            if at.segment != segment {
                if is_own_format && !contents.is_empty() {
                    break;
                }
                let path = segments::path(&folder, at.segment);
                // The page cache is trustworthy here: the file was just read from the disk.
                contents = std::fs::read(&path).map_err(Error::io("read", &path))?;
                segment = at.segment;
            }
            let stored = contents.get(at.offset as usize..).unwrap_or_default();
            let Ok(Some((Record::Entry { bytes, .. }, _))) = Record::read(at, stored) else {
                let what = format!("log entry {index} cannot be read again");
                return Err(Error::corrupt(data_path, what));
            };
            check(Value::Entry(bytes))?;
        }
        Ok(())
    }
}

/// Opens the segments of a scanned log, and truncates the torn tail of the last one.
pub(super) fn open(gate: &WriteGate, log: ReadLog) -> Result<Recovered> {
    let data_path = gate.data_path();
    let folder = segments::folder_in(data_path);
    let ReadLog {
        state,
        segments,
        end: replayed,
        damage,
    } = log;
    let mut files = BTreeMap::new();
    for number in segments {
        let path = segments::path(&folder, number);
        let file = File::options().read(true).write(true).open(&path);
        files.insert(number, Arc::new(file.map_err(Error::io("open", &path))?));
    }
    let Some((number, file)) = files.pop_last() else {
        return Err(Error::corrupt(data_path, "the log has no segments"));
    };
    let tail = cut(&folder, number, file, replayed)?;
    let segments = Segments::new(gate, folder, files, number, tail.file.clone());
    let (purged, committed) = (state.purged.clone(), state.committed.clone());
    let writer = Writer::new(tail, state.end(), purged, committed);
    Ok(Recovered {
        state,
        segments,
        writer,
        damage,
    })
}

/// Replays all segments. Returns the end of the last one, which may be torn.
fn replay_all(data_path: &Path, numbers: &[u64], mark: Mark) -> Result<(State, Replayed)> {
    let folder = segments::folder_in(data_path);
    if let Some(missing) = first_missing(numbers) {
        let what = format!("segment {missing} of the log is missing");
        return Err(Error::corrupt(data_path, what));
    }
    let mut state = State::default();
    let mut last = None;
    for number in numbers {
        let stored = read(&folder, *number)?
            .ok_or_else(|| in_segment(data_path, *number, "the disk cannot read it"))?;
        let replayed = replay(&mut state, *number, &stored)
            .map_err(|what| in_segment(data_path, *number, &what))?;
        if (Some(number) != numbers.last() || replayed.lacks_durable())
            && let Some(damage) = replayed.behind
        {
            let what = format!("the record at byte {} {damage}", replayed.end);
            return Err(in_segment(data_path, *number, &what));
        }
        last = Some(replayed);
    }
    check_contiguous(&state)
        .and_then(|()| check_end(state.end(), mark))
        .map_err(|what| Error::corrupt(data_path, what))?;
    let last = last.ok_or_else(|| Error::corrupt(data_path, "the log has no segments"))?;
    Ok((state, last))
}

/// Replays a damaged log from the newest intact snapshot on. Returns `None` if data may have been lost.
fn mend(
    folder: &Path,
    numbers: &[u64],
    mark: Mark,
    covering: Covering<'_>,
) -> Result<Option<(State, Replayed)>> {
    let mut mending = Mending::new(mark.last);
    let mut last: Option<(u64, Replayed)> = None;
    for number in numbers {
        if last
            .as_ref()
            .is_some_and(|(before, _)| before + 1 != *number)
        {
            mending.forget();
        }
        let is_last = Some(number) == numbers.last();
        // A segment that cannot be read is treated as having no intact records.
        let stored = read(folder, *number)?.unwrap_or_default();
        let Ok(replayed) = mending.replay(*number, &stored, is_last) else {
            return Ok(None);
        };
        last = Some((*number, replayed));
    }
    let (Some((_, last)), Some((mut state, first))) = (last, mending.finish()) else {
        return Ok(None);
    };
    // Checked before the purge: the stored durable index lags, so a log that lost its tail may also have lost entries
    // that the snapshot does not have.
    if check_end(state.end(), mark).is_err() {
        return Ok(None);
    }
    if first > state.first_possible() {
        let Some((upto, point)) = covering(first.saturating_sub(1))? else {
            return Ok(None);
        };
        state.purge(upto, point);
    }
    Ok(check_contiguous(&state).is_ok().then_some((state, last)))
}

/// Reads a segment; `None` if the disk cannot read it.
fn read(folder: &Path, number: u64) -> Result<Option<Vec<u8>>> {
    let path = segments::path(folder, number);
    match read_stored(&path).map_err(Error::io("read", &path)) {
        Err(error) if error.is_damage() => Ok(None),
        stored => stored.map(Some),
    }
}

/// Truncates the last segment after its last record, and syncs it: data written by a killed process may be in the page
/// cache only.
///
/// The file is truncated even if zeros follow. After a lost record there may be intact ones, which must never be
/// replayed after the records that are written in its place.
fn cut(folder: &Path, number: u64, file: Arc<File>, replayed: Replayed) -> Result<Tail> {
    let path = segments::path(folder, number);
    let Replayed { end, left_over, .. } = replayed;
    if left_over > 0 {
        tracing::warn!(
            file = %path.display(),
            bytes = left_over,
            "the last write to the log was interrupted; its incomplete record was cut off"
        );
    }
    file.set_len(end)
        .and_then(|()| file.sync_all())
        .map_err(Error::io("cut off the end of", &path))?;
    sync_folder(folder)?;
    Ok(Tail {
        number,
        end,
        synced: end,
        length: end,
        file,
    })
}

fn in_segment(data_path: &Path, number: u64, what: &str) -> Error {
    Error::corrupt(data_path, format!("segment {number} of the log: {what}"))
}

/// The first gap in ascending numbers.
fn first_missing(numbers: &[u64]) -> Option<u64> {
    numbers
        .iter()
        .zip(numbers.iter().skip(1))
        .find_map(|(number, next)| (number + 1 != *next).then_some(number + 1))
}

fn check_contiguous(state: &State) -> std::result::Result<(), String> {
    let mut expected = state.first_possible();
    for index in state.entries.keys() {
        if *index != expected {
            return Err(format!("log entry {expected} is missing"));
        }
        expected = index.saturating_add(1);
    }
    Ok(())
}

fn check_end(end: Option<u64>, mark: Mark) -> std::result::Result<(), String> {
    match (mark.last, end) {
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
    use super::*;

    #[test]
    fn the_log_may_be_longer_than_the_mark_but_not_shorter() {
        let marked = Mark {
            vote: None,
            last: Some(7),
        };
        assert_eq!(check_end(Some(7), marked), Ok(()));
        assert_eq!(check_end(Some(8), marked), Ok(()));
        assert!(check_end(Some(6), marked).is_err());
        assert!(check_end(None, marked).is_err());
        assert_eq!(check_end(None, Mark::default()), Ok(()));
    }
}
