//! Tests the log's files: remains of crashes are accepted, damage is refused, segments are added
//! and removed.

use std::collections::BTreeMap;
use std::path::Path;

use crate::support::{
    append, assert_refused, changed_copy, copy_dir, entry, flush, indexes, modify_file, open,
    remove, reopen, repetitions, segment_path,
};
use raftlookupd_storage::data_dir::DiskUsage;
use raftlookupd_storage::wal::RaftLog;
use raftlookupd_test_kit::random::Random;
use raftlookupd_test_kit::sample;
use raftlookupd_test_kit::wait::wait_until;

/// One more entry than this would make a segment longer than 4 MiB.
const LARGE_ENTRY_BYTES: usize = 1_000_000;
const LARGE_ENTRIES_PER_SEGMENT: u64 = 4;

fn segments(path: &Path) -> Vec<u64> {
    (0..100)
        .filter(|number| segment_path(path, *number).exists())
        .collect()
}

fn modify_segment(path: &Path, number: u64, change: impl FnOnce(&mut Vec<u8>)) {
    modify_file(&segment_path(path, number), change);
}

/// The end of the first segment's records. The last one must not end in zeros.
fn end_of_records(path: &Path) -> usize {
    let data = std::fs::read(segment_path(path, 1)).unwrap();
    1 + data.iter().rposition(|byte| *byte != 0).unwrap()
}

/// The length of a segment's header record.
const HEADER_RECORD_BYTES: usize = 17;

/// The length of the record of a small entry.
const SMALL_RECORD_BYTES: usize = 25 + 12;

/// Leaves the files of a process that was killed while it synced these small entries, which were written
/// at once. Returns the end of each record.
fn write_killed_store(path: &Path, entries: &[(u64, Vec<u8>)]) -> Vec<usize> {
    let alive = path.with_extension("alive");
    let (_store, log) = open(&alive);
    let hard_state = std::fs::read(alive.join("mark")).unwrap();
    append(&log, entries.to_vec());
    copy_dir(&alive, path);
    std::fs::write(path.join("mark"), hard_state).unwrap();
    let ends: Vec<usize> = (0..=entries.len())
        .map(|number| HEADER_RECORD_BYTES + number * SMALL_RECORD_BYTES)
        .collect();
    // The `Synced` record is not written yet.
    modify_segment(path, 1, |data| data[ends[entries.len()]..].fill(0));
    ends
}

/// An entry whose last byte is not zero.
fn small_entry(index: u64) -> (u64, Vec<u8>) {
    let (index, bytes) = entry(index, 12);
    assert_ne!(bytes.last(), Some(&0));
    (index, bytes)
}

#[test]
fn a_torn_tail_is_truncated_sampled() {
    let dir = tempfile::tempdir().unwrap();
    let good = dir.path().join("good");
    let entries: Vec<_> = (0..3).map(small_entry).collect();
    let ends = write_killed_store(&good, &entries);
    for torn in (ends[2]..ends[3])
        .step_by(sample::count(5, 1))
        .chain([ends[3]])
    {
        for tail in ["zeros", "end", "garbage"] {
            let copy = changed_copy(&good, |path| {
                modify_segment(path, 1, |data| match tail {
                    "zeros" => data[torn..].fill(0),
                    "end" => data.truncate(torn),
                    _ => data[torn..].fill(0xA5),
                });
            });
            let kept = if torn == ends[3] { 3 } else { 2 };
            let (store, log) = open(copy.path());
            assert_eq!(indexes(&log), (0..kept).collect::<Vec<_>>());
            append(&log, vec![small_entry(kept)]);
            append(&log, vec![small_entry(kept + 1)]);
            let (_store, log) = reopen(store, log);
            assert_eq!(indexes(&log), (0..kept + 2).collect::<Vec<_>>());
        }
    }
}

#[test]
fn records_after_a_lost_one_never_come_back() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("data");
    let entries: Vec<_> = (0..5).map(small_entry).collect();
    let ends = write_killed_store(&path, &entries);
    // The disk wrote entries 3 and 4, but not 2.
    modify_segment(&path, 1, |data| data[ends[2]..ends[3]].fill(0));
    let (store, log) = open(&path);
    assert_eq!(indexes(&log), [0, 1]);
    let segment = std::fs::read(segment_path(&path, 1)).unwrap();
    assert!(segment[ends[2]..].iter().all(|byte| *byte == 0));
    // The same bytes at the same position.
    append(&log, vec![small_entry(2)]);
    let (store, log) = reopen(store, log);
    assert_eq!(indexes(&log), [0, 1, 2]);
    append(&log, vec![small_entry(3)]);
    assert_eq!(indexes(&reopen(store, log).1), [0, 1, 2, 3]);
}

#[test]
fn a_torn_tail_that_was_durable_is_refused_and_not_changed() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("data");
    let (store, log) = open(&path);
    append(&log, (0..3).map(small_entry).collect());
    store.close().unwrap();
    drop(log);
    let end = end_of_records(&path);
    // Also overwrites the `Synced` record.
    modify_segment(&path, 1, |data| {
        data[HEADER_RECORD_BYTES + 3 * SMALL_RECORD_BYTES - 1..end].fill(0xA5);
    });
    let damaged = std::fs::read(segment_path(&path, 1)).unwrap();
    assert_refused(&path, "entries up to 2 were durable, but the log ends at 1");
    assert_eq!(std::fs::read(segment_path(&path, 1)).unwrap(), damaged);
}

/// The durable index in the hard state lags, but later records show what was durable.
#[test]
fn damage_just_before_a_kill_is_refused_and_not_changed() {
    let dir = tempfile::tempdir().unwrap();
    let alive = dir.path().join("alive");
    let (_store, log) = open(&alive);
    let hard_state = std::fs::read(alive.join("mark")).unwrap();
    for index in 0..6 {
        append(&log, vec![small_entry(index)]);
    }
    let end = end_of_records(&alive);
    for at in (HEADER_RECORD_BYTES..end - HEADER_RECORD_BYTES).step_by(11) {
        let copy = changed_copy(&alive, |path| {
            std::fs::write(path.join("mark"), &hard_state).unwrap();
            modify_segment(path, 1, |data| data[at] ^= 0x10);
        });
        let damaged = std::fs::read(segment_path(copy.path(), 1)).unwrap();
        assert_refused(copy.path(), "segment 1 of the log: the record at");
        assert!(std::fs::read(segment_path(copy.path(), 1)).unwrap() == damaged);
    }
}

/// A closed log of three full segments and a fourth.
fn write_four_segments(path: &Path) {
    let (store, log) = open(path);
    for index in 0..=3 * LARGE_ENTRIES_PER_SEGMENT {
        append(&log, vec![entry(index, LARGE_ENTRY_BYTES)]);
    }
    store.close().unwrap();
    assert_eq!(segments(path), [1, 2, 3, 4]);
}

#[test]
fn missing_and_damaged_segments_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let good = dir.path().join("good");
    write_four_segments(&good);
    let lose = |path: &Path, number| remove(&segment_path(path, number));
    let flip = |path: &Path, number, byte: usize| {
        modify_segment(path, number, |data| data[byte] ^= 0x10);
    };
    type Damage<'a> = &'a dyn Fn(&Path);
    let cases: [(Damage<'_>, &str); 11] = [
        (&|path| lose(path, 1), "log entry 0 is missing"),
        (&|path| lose(path, 2), "segment 2 of the log is missing"),
        (
            &|path| lose(path, 4),
            "entries up to 12 were durable, but the log ends at 11",
        ),
        (
            &|path| (1..5).for_each(|number| lose(path, number)),
            "`log` is missing",
        ),
        (
            &|path| flip(path, 2, 500_000),
            "segment 2 of the log: the record at byte 17 fails its checksum",
        ),
        (
            &|path| flip(path, 3, 8),
            "segment 3 of the log: its head is missing",
        ),
        (
            &|path| flip(path, 4, 0),
            "segment 4 of the log: its head is missing",
        ),
        (
            &|path| flip(path, 4, 500_000),
            "segment 4 of the log: the record at byte 17 fails its checksum",
        ),
        (
            &|path| modify_segment(path, 2, |data| data.truncate(3_500_000)),
            "segment 2 of the log: the record at byte 3000143 is truncated",
        ),
        (
            &|path| modify_segment(path, 2, |data| *data.last_mut().unwrap() = 1),
            "segment 2 of the log: the record at byte 4000185 fails its checksum",
        ),
        (
            &|path| {
                std::fs::rename(segment_path(path, 1), path.join("moved")).unwrap();
                std::fs::rename(segment_path(path, 2), segment_path(path, 1)).unwrap();
                std::fs::rename(path.join("moved"), segment_path(path, 2)).unwrap();
            },
            "segment 1 of the log: its head is missing",
        ),
    ];
    for (damage, expected) in cases {
        assert_refused(changed_copy(&good, damage).path(), expected);
    }
}

#[test]
fn an_interrupted_creation_of_a_segment_is_repeated() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("data");
    write_four_segments(&path);
    std::fs::write(path.join("log/0000000000000005.tmp"), b"half a head").unwrap();
    let last = 3 * LARGE_ENTRIES_PER_SEGMENT + 20;
    let (store, log) = open(&path);
    for index in 3 * LARGE_ENTRIES_PER_SEGMENT + 1..=last {
        append(&log, vec![entry(index, LARGE_ENTRY_BYTES)]);
    }
    let (_store, log) = reopen(store, log);
    assert!(segments(&path).len() > 8);
    assert_eq!(indexes(&log), (0..=last).collect::<Vec<_>>());
}

#[test]
fn purge_point_and_commit_point_survive_segment_removal() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("data");
    let (store, log) = open(&path);
    append(&log, (0..10).map(|index| entry(index, 100)).collect());
    log.save_committed(b"committed").unwrap();
    // Beyond the end, as after installing a snapshot.
    log.purge(1000, b"point").unwrap();
    for index in 1001..1021 {
        append(&log, vec![entry(index, LARGE_ENTRY_BYTES)]);
    }
    let (store, log) = reopen(store, log);
    assert_eq!(indexes(&log), (1001..1021).collect::<Vec<_>>());
    assert_eq!(log.purge_point().unwrap(), Some((1000, b"point".to_vec())));
    assert_eq!(segments(&path)[0], 1);
    let bytes = DiskUsage::measure(&path).unwrap().total();
    assert_eq!(log.committed().unwrap(), Some(b"committed".to_vec()));
    log.purge(1020, b"all").unwrap();
    wait_until("one segment remains", || segments(&path).len() == 1);
    assert!(DiskUsage::measure(&path).unwrap().total() + 10_000_000 < bytes);
    let (store, log) = reopen(store, log);
    assert_eq!((log.last_entry().unwrap(), log.live_entries()), (None, 0));
    assert_eq!(log.purge_point().unwrap(), Some((1020, b"all".to_vec())));
    assert_eq!(log.committed().unwrap(), Some(b"committed".to_vec()));
    append(&log, vec![entry(1021, 100)]);
    assert_eq!(indexes(&reopen(store, log).1), [1021]);
}

/// Truncated entries are in older segments than the truncation record. None of them may come back.
#[test]
fn segments_of_truncated_entries_are_removed_with_the_others() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("data");
    let (store, log) = open(&path);
    for index in 0..20 {
        append(&log, vec![entry(index, LARGE_ENTRY_BYTES)]);
    }
    log.truncate(3).unwrap();
    for index in 3..12 {
        append(&log, vec![entry(index, LARGE_ENTRY_BYTES + 1)]);
    }
    log.purge(8, b"").unwrap();
    let oldest = segments(&path)[0];
    wait_until("the oldest segments are removed", || {
        segments(&path)[0] > oldest + 4
    });
    assert_eq!(indexes(&reopen(store, log).1), [9, 10, 11]);
}

/// Damage at the end of the log looks like an interrupted write, and the removed entries reach further than
/// the durable ones that replaced them.
#[test]
fn damage_does_not_bring_truncated_entries_back() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("data");
    let (store, log) = open(&path);
    append(&log, (0..10).map(|index| entry(index, 100)).collect());
    let end = end_of_records(&path);
    log.truncate(5).unwrap();
    append(&log, vec![entry(5, 200)]);
    store.close().unwrap();
    drop(log);
    modify_segment(&path, 1, |data| data[end..].fill(0xA5));
    assert_refused(&path, "segment 1 of the log");
}

#[test]
fn entries_longer_than_a_segment_are_kept() {
    let dir = tempfile::tempdir().unwrap();
    let (store, log) = open(dir.path());
    let lengths = [3 << 20, 8 << 20, 10, 3 << 20, 3 << 20, 4 << 20, 0];
    let entries = || {
        (0..)
            .zip(lengths)
            .map(|(index, length)| entry(index, length))
    };
    entries().for_each(|entry| append(&log, vec![entry]));
    let (_store, log) = reopen(store, log);
    let expected: Vec<_> = entries().collect();
    assert!(log.read(0, 100, usize::MAX).unwrap() == expected);
}

#[test]
fn an_unchanged_commit_point_is_not_written_again() {
    let dir = tempfile::tempdir().unwrap();
    let (_store, log) = open(dir.path());
    for _ in 0..2 {
        log.save_committed(b"seven").unwrap();
        flush(&log);
        let written = std::fs::read(segment_path(dir.path(), 1)).unwrap();
        let times = written.windows(5).filter(|bytes| bytes == b"seven");
        assert_eq!(times.count(), 1);
    }
}

/// The expected contents of the log.
#[derive(Debug, Default, PartialEq)]
struct Model {
    entries: BTreeMap<u64, Vec<u8>>,
    purged: Option<(u64, Vec<u8>)>,
    committed: Option<Vec<u8>>,
}

impl Model {
    /// Reads a log, and checks that its counters match its contents.
    fn of(log: &RaftLog) -> Model {
        let found = log.read(0, u64::MAX, usize::MAX).unwrap();
        let bytes: usize = found.iter().map(|(_, bytes)| bytes.len()).sum();
        assert_eq!(log.live_bytes(), bytes as u64);
        assert_eq!(log.live_entries(), found.len() as u64);
        assert!(log.last_entry().unwrap().as_ref() == found.last());
        Model {
            entries: found.into_iter().collect(),
            purged: log.purge_point().unwrap(),
            committed: log.committed().unwrap(),
        }
    }

    fn first(&self) -> u64 {
        self.purged.as_ref().map_or(0, |(up_to, _)| up_to + 1)
    }

    fn next(&self) -> u64 {
        let last = self.entries.last_key_value();
        last.map_or(self.first(), |(index, _)| index + 1)
    }

    fn purge(&mut self, up_to: u64, point: &[u8]) {
        if self.purged.as_ref().is_none_or(|(old, _)| *old <= up_to) {
            self.purged = Some((up_to, point.to_vec()));
            self.entries = self.entries.split_off(&(up_to + 1));
        }
    }
}

#[test]
fn random_changes_match_a_simple_model_sampled() {
    for seed in 0..repetitions("LOG_SEEDS", sample::count(2, 6)) {
        let dir = tempfile::tempdir().unwrap();
        let mut rng = Random(seed);
        let mut model = Model::default();
        let (mut store, mut log) = open(dir.path());
        for step in 0..120 {
            let next = model.next();
            assert_eq!(log.last_or_purged_index(), next.checked_sub(1));
            match rng.below(12) {
                0..=5 => {
                    let max_len = [20, 5000, 900_000][rng.below(3) as usize];
                    let entries: Vec<_> = (next..next + 1 + rng.below(5))
                        .map(|index| {
                            let length = 8 + rng.below(max_len) as usize;
                            (index, entry(rng.next_u64(), length).1)
                        })
                        .collect();
                    model.entries.extend(entries.iter().cloned());
                    append(&log, entries);
                }
                6 | 7 => {
                    // Sometimes beyond the end, or below the purge point.
                    let from = (next + 1).saturating_sub(rng.below(12));
                    let _removed = model.entries.split_off(&from);
                    log.truncate(from).unwrap();
                }
                8 | 9 => {
                    // Sometimes beyond the end.
                    let up_to = (next + 1).saturating_sub(rng.below(20));
                    let point = rng.next_u64().to_be_bytes();
                    model.purge(up_to, &point);
                    log.purge(up_to, &point).unwrap();
                }
                10 => {
                    let committed = next.to_be_bytes().to_vec();
                    log.save_committed(&committed).unwrap();
                    model.committed = Some(committed);
                }
                _ if rng.below(2) == 0 => (store, log) = reopen(store, log),
                _ => {
                    // As if the process had been killed.
                    flush(&log);
                    let copy = tempfile::tempdir().unwrap();
                    copy_dir(dir.path(), copy.path());
                    let (_store, killed) = open(copy.path());
                    assert!(Model::of(&killed) == model, "seed {seed}, step {step}");
                }
            }
            assert!(Model::of(&log) == model, "seed {seed}, step {step}");
        }
        let (_store, log) = reopen(store, log);
        assert!(Model::of(&log) == model, "seed {seed}");
    }
}
