//! Tests failures that need access to the log's internals: a failing disk, an interrupted step.

use std::fs::File;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use raftlookupd_test_kit::copy::copy_dir;
use raftlookupd_test_kit::skip::skip;
use raftlookupd_test_kit::wait::wait_until;
use tempfile::TempDir;

use super::*;
use crate::data_dir::Store;
use crate::wal::record::Record;
use crate::wal::segments;
use crate::wal::state::SegmentLocation;

const TIMEOUT: Duration = Duration::from_secs(20);

fn open() -> (TempDir, Store, RaftLog) {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path()).unwrap();
    let log = store.log();
    (dir, store, log)
}

/// Opens a copy of what a kill would leave.
fn open_after_kill(data_path: &Path) -> (TempDir, RaftLog) {
    let copy = tempfile::tempdir().unwrap();
    copy_dir(data_path, copy.path());
    let log = Store::open(copy.path()).unwrap().log();
    (copy, log)
}

/// Returns the channel on which the outcome arrives.
fn start_append(log: &RaftLog, entries: Vec<(u64, Vec<u8>)>) -> mpsc::Receiver<IoResult<()>> {
    let (sender, receiver) = mpsc::channel();
    log.append(entries, move |result| sender.send(result).unwrap())
        .unwrap();
    receiver
}

fn append_bytes(log: &RaftLog, entries: Vec<(u64, Vec<u8>)>) -> IoResult<()> {
    start_append(log, entries).recv_timeout(TIMEOUT).unwrap()
}

fn append(log: &RaftLog, index: u64) -> IoResult<()> {
    append_bytes(log, vec![(index, vec![1])])
}

#[test]
fn an_idle_log_detects_that_its_disk_has_recovered() {
    let (_dir, _store, log) = open();
    for _ in 0..2 {
        log.shared.sync_timer.estimate.lock().record(Duration::MAX);
    }
    log.shared.wake_thread();
    wait_until("the estimate falls", || log.sync_time() < Duration::MAX);
}

#[test]
fn the_sync_of_a_vote_counts_for_the_estimate() {
    let (_dir, _store, log) = open();
    for term in 1..=2 {
        log.save_vote(StoredVote { term, ..VOTE }).unwrap();
    }
    assert!(log.shared.sync_timer.estimate.lock().get() > Duration::ZERO);
}

fn modify_first_segment(data_path: &Path, change: impl FnOnce(&mut Vec<u8>)) {
    let path = segments::log_dir(data_path).join("0000000000000001.log");
    let mut data = std::fs::read(&path).unwrap();
    change(&mut data);
    std::fs::write(path, data).unwrap();
}

/// Makes every later sync of the last segment fail: /dev/null cannot be synced.
fn break_sync(log: &RaftLog) {
    let null = File::options().write(true).open("/dev/null").unwrap();
    log.shared.writer.lock().active.file = Arc::new(null);
}

fn segment_location(log: &RaftLog, index: u64) -> SegmentLocation {
    match &log.shared.state.lock().entries[&index] {
        EntryLocation::Segment(data) => *data,
        EntryLocation::Memory(_) => panic!("entry {index} is not written"),
    }
}

const VOTE: StoredVote = StoredVote {
    term: 1,
    node_id: 1,
    committed: false,
};

fn assert_writes_fail(log: &RaftLog) {
    for error in [
        log.append(vec![(2, vec![1])], |_| panic!("not appended"))
            .unwrap_err(),
        log.save_vote(VOTE).unwrap_err(),
        log.save_committed(b"new").unwrap_err(),
        log.purge(0, b"").unwrap_err(),
        log.truncate(0).unwrap_err(),
    ] {
        assert!(error.to_string().contains("until a restart"), "{error}");
    }
}

#[test]
fn after_a_failed_sync_nothing_is_reported_durable() {
    let (_dir, store, log) = open();
    append(&log, 0).unwrap();
    break_sync(&log);
    append(&log, 1).unwrap_err();
    assert_writes_fail(&log);
    store.close().unwrap_err();
    let hard_state = log.shared.hard_state.get();
    assert!(
        hard_state.durable_index <= Some(0) && hard_state.vote.is_none(),
        "{hard_state:?}"
    );
}

#[test]
fn an_append_to_a_deleted_log_restores_it() {
    // FUSE and NFS keep a link to a deleted file for as long as it is open.
    let deleted = tempfile::NamedTempFile::new().unwrap().into_file();
    if deleted.metadata().unwrap().nlink() > 0 {
        return skip("set TMPDIR to a directory on a local file system, such as ext4 or tmpfs");
    }
    let (dir, _store, log) = open();
    append(&log, 0).unwrap();
    std::fs::remove_dir_all(segments::log_dir(dir.path())).unwrap();
    append(&log, 1).unwrap();
    let (_copy, restored) = open_after_kill(dir.path());
    assert_eq!(restored.read(0, 9, usize::MAX).unwrap().len(), 2);
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: /dev/full")]
fn after_a_failed_write_nothing_is_written() {
    let (_dir, _store, log) = open();
    append(&log, 0).unwrap();
    let full = File::options().write(true).open("/dev/full").unwrap();
    log.shared.writer.lock().active.file = Arc::new(full);
    append(&log, 1).unwrap_err();
    assert_writes_fail(&log);
    assert_eq!(log.shared.writer.lock().durable_index(), Some(0));
}

#[test]
fn a_segment_that_cannot_be_created_stops_all_writes() {
    for damage in [
        |log: &RaftLog, _: &Path| break_sync(log),
        |_: &RaftLog, path: &Path| std::fs::create_dir(path.join("0000000000000002.tmp")).unwrap(),
    ] {
        let (dir, _store, log) = open();
        append(&log, 0).unwrap();
        damage(&log, &segments::log_dir(dir.path()));
        append_bytes(&log, vec![(1, vec![1; 5 << 20])]).unwrap_err();
        assert_writes_fail(&log);
    }
}

#[test]
fn a_vote_that_cannot_be_saved_stops_all_writes() {
    let (_dir, _store, log) = open();
    log.shared.hard_state.set_failing(true);
    log.save_vote(VOTE).unwrap_err();
    assert_eq!(log.vote().unwrap(), None);
    assert_writes_fail(&log);
}

#[test]
fn a_failing_hard_state_write_delays_no_append() {
    let (_dir, store, log) = open();
    log.shared.hard_state.set_failing(true);
    let started = Instant::now();
    let mut last = 0;
    // Long enough for the hard state to be overdue more than once.
    while started.elapsed() < Duration::from_millis(2500) {
        append(&log, last).unwrap();
        last += 1;
    }
    assert_eq!(log.shared.hard_state.get().durable_index, None);
    log.shared.hard_state.set_failing(false);
    wait_until("the durable index catches up", || {
        log.shared.hard_state.get().durable_index == Some(last - 1)
    });
    store.close().unwrap();
}

#[test]
fn the_stored_durable_index_follows_appends_and_is_lowered_by_a_truncation() {
    let (_dir, _store, log) = open();
    for index in 0..5 {
        append(&log, index).unwrap();
    }
    wait_until("the durable index is 4", || {
        log.shared.hard_state.get().durable_index == Some(4)
    });
    log.truncate(2).unwrap();
    wait_until("the durable index is 1", || {
        log.shared.hard_state.get().durable_index == Some(1)
    });
    append(&log, 2).unwrap();
    assert_eq!(log.shared.writer.lock().durable_index(), Some(2));
}

/// A power failure can leave the last write incomplete. That is not damage, even if an append started the segment.
#[test]
fn a_torn_tail_is_truncated_after_an_append_rotated_the_segment() {
    let (dir, store, log) = open();
    for (index, length) in [(0, 4_000_000), (1, 300_000)] {
        append_bytes(&log, vec![(index, vec![1; length])]).unwrap();
    }
    let end = {
        let tail = &log.shared.writer.lock().active;
        assert_eq!(tail.number, 2, "the second entry begins a segment");
        tail.end
    };
    overwrite(&log, 2, end + 100, &[7; 40]);
    drop((log, store));
    let log = Store::open(dir.path()).unwrap().log();
    assert_eq!(log.last_entry().unwrap().unwrap().0, 1);
}

#[test]
fn an_interrupted_truncation_leaves_a_log_that_can_be_opened() {
    for (steps, expected) in [(0, 59), (1, 59), (2, 9), (3, 9)] {
        let (dir, _store, log) = open();
        // Three segments.
        let entries = (0..60).map(|index| (index, vec![1; index as usize * 5000]));
        append_bytes(&log, entries.collect()).unwrap();
        let inner = &*log.shared;
        inner.hard_state.raise_durable_index(Some(59)).unwrap();
        if steps >= 1 {
            inner.hard_state.lower_durable_index(10).unwrap();
        }
        if steps >= 2 {
            let truncated = Record::Truncated { from: 10 };
            let mut writer = inner.writer.lock();
            writer.add_record(inner, &truncated).unwrap();
            writer.flush(inner).unwrap();
        }
        if steps >= 3 {
            inner.writer.lock().rotate_segment(inner).unwrap();
        }
        let (_copy, log) = open_after_kill(dir.path());
        let end = log.last_entry().unwrap().unwrap().0;
        assert_eq!(end, expected, "after {steps} steps");
        let found = log.read(0, 100, usize::MAX).unwrap();
        assert_eq!(found.len() as u64, expected + 1);
    }
}

#[test]
fn changes_after_a_write_hold_are_visible_but_not_written() {
    let (dir, store, log) = open();
    append(&log, 0).unwrap();
    // A snapshot is being installed.
    let hold = log.hold_writes();
    log.purge(7, b"seven").unwrap();
    let receiver = start_append(&log, vec![(8, vec![1])]);
    assert_eq!(log.read(0, 9, usize::MAX).unwrap(), [(8, vec![1])]);
    log.save_vote(VOTE).unwrap();
    let (_copy, found) = open_after_kill(dir.path());
    assert_eq!(
        (found.purge_point().unwrap(), found.last_index()),
        (None, Some(0))
    );
    assert!(receiver.try_recv().is_err());
    hold.release();
    receiver.recv_timeout(TIMEOUT).unwrap().unwrap();

    // A hold that is never released does not prevent the store from closing.
    drop(log.hold_writes());
    let receiver = start_append(&log, vec![(9, vec![1])]);
    store.close().unwrap();
    receiver.recv().unwrap().unwrap_err();
    drop(log);
    let log = Store::open(dir.path()).unwrap().log();
    assert_eq!(log.read(0, 10, usize::MAX).unwrap(), [(8, vec![1])]);
}

#[test]
fn a_slow_disk_delays_no_change_in_memory() {
    let (_dir, _store, log) = open();
    append(&log, 0).unwrap();
    // As during a sync.
    let busy = log.shared.writer.lock();
    let appends: Vec<_> = (1..9)
        .map(|index| start_append(&log, vec![(index, vec![1; 1 << 20])]))
        .collect();
    log.truncate(5).unwrap();
    log.purge(2, b"two").unwrap();
    log.save_committed(b"four").unwrap();
    assert_eq!(log.read(0, 9, usize::MAX).unwrap().len(), 2);
    drop(busy);
    for receiver in appends {
        receiver.recv_timeout(TIMEOUT).unwrap().unwrap();
    }
}

#[test]
fn a_hole_is_tolerated_until_the_log_is_opened() {
    for (indexes, expected) in [
        ([0, 1, 3], "log entry 2 is missing"),
        ([1, 2, 3], "log entry 0 is missing"),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path()).unwrap();
        for index in indexes {
            append(&store.log(), index).unwrap();
        }
        store.close().unwrap();
        let error = Store::open(dir.path()).err().expect(expected);
        assert!(error.to_string().contains(expected), "{error}");
    }
}

#[test]
fn a_damaged_entry_is_detected_when_read_and_when_opened() {
    let (dir, store, log) = open();
    for index in 0..4 {
        append(&log, index).unwrap();
    }
    let entry = (segment_location(&log, 1).position.offset as usize)..;
    for (byte, expected) in [
        (12, "log entry 1 fails its checksum"),
        (2, "log entry 1 is truncated"),
    ] {
        let flip = |data: &mut Vec<u8>| data[entry.clone()][byte] ^= 1;
        modify_first_segment(dir.path(), flip);
        assert_eq!(log.read(0, 1, usize::MAX).unwrap().len(), 1);
        let error = log.read(0, 4, usize::MAX).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
        modify_first_segment(dir.path(), flip);
    }
    modify_first_segment(dir.path(), |data| data[entry.clone()][..26].fill(0));
    let error = log.read(1, 2, usize::MAX).unwrap_err().to_string();
    assert!(error.contains("log entry 1 is missing"), "{error}");

    store.close().unwrap();
    drop(log);
    for _ in 0..2 {
        let error = Store::open(dir.path()).err().unwrap().to_string();
        let expected = "segment 1 of the log: the record at byte";
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn purged_segments_are_removed() {
    let (dir, _store, log) = open();
    for index in 0..100 {
        append_bytes(&log, vec![(index, vec![1; 200_000])]).unwrap();
    }
    assert_eq!(log.shared.segments.number_range(), (1, 5));
    let first_of = |segment| {
        (0..100)
            .find(|index| segment_location(&log, *index).position.segment == segment)
            .unwrap()
    };
    let (second, fourth) = (first_of(2), first_of(4));
    // All but the last entry of a segment.
    log.purge(second - 2, b"").unwrap();
    log.purge(fourth - 1, b"").unwrap();
    // The files are removed after the range has moved.
    let files = segments::log_dir(dir.path());
    wait_until("two segments remain", || {
        segments::list_numbers(&files).unwrap() == [4, 5]
    });
    assert_eq!(log.shared.segments.number_range(), (4, 5));
    let kept = log.read(0, 100, usize::MAX).unwrap();
    assert_eq!(kept.len() as u64, 100 - fourth);
    assert_eq!(kept[0].0, fourth);
    // The last segment is never removed, even if none of its entries is needed.
    log.purge(99, b"").unwrap();
    wait_until("one segment remains", || {
        log.shared.segments.number_range() == (5, 5)
    });
}

fn scrub(log: &RaftLog) -> Option<LogDamage> {
    log.scrub(&mut Throttle::new(u64::MAX, &|| false)).unwrap();
    log.damage()
}

fn append_range(log: &RaftLog, indexes: std::ops::Range<u64>) {
    append_bytes(log, indexes.map(|index| (index, vec![7; 1000])).collect()).unwrap();
}

/// Overwrites bytes in place, because the sync thread may be writing elsewhere in the segment.
fn overwrite(log: &RaftLog, segment: u64, offset: u64, bytes: &[u8]) {
    let path = log.shared.segments.path(segment);
    let file = File::options().write(true).open(path).unwrap();
    file.write_all_at(bytes, offset).unwrap();
}

#[test]
fn damage_is_found_by_a_scrub_and_removed_with_its_segment() {
    let (dir, store, log) = open();
    append_range(&log, 0..100);
    assert_eq!(scrub(&log), None);
    overwrite(&log, 1, 50_000, &[3]);
    let found = scrub(&log).unwrap().description;
    assert!(found.contains("fails its checksum"), "{found}");

    log.check_files().unwrap();
    append_range(&log, 100..150);
    assert_eq!(scrub(&log).unwrap().purge_up_to, Some(99));
    log.purge(99, b"point").unwrap();
    wait_until("the first segment is removed", || {
        !log.shared.segments.path(1).exists()
    });
    assert_eq!(scrub(&log), None);
    drop(log);
    store.close().unwrap();
    let log = Store::open(dir.path()).unwrap().log();
    assert_eq!(log.purge_point().unwrap(), Some((99, b"point".to_vec())));
    assert_eq!(log.read(0, 200, usize::MAX).unwrap().len(), 50);
}

#[test]
fn a_zeroed_end_is_damage() {
    let (_dir, _store, log) = open();
    append_range(&log, 0..3);
    let end = log.shared.writer.lock().active.end;
    overwrite(&log, 1, end - 500, &[0; 500]);
    assert!(scrub(&log).is_some());
}

/// The sync thread would never write the entry.
#[test]
fn a_log_that_is_shutting_down_refuses_appends() {
    let (_dir, _store, log) = open();
    log.shut_down();
    log.append(vec![(0, vec![1])], drop).unwrap_err();
    assert_eq!(log.last_index(), None);
}

/// Has no sync thread: the test runs the jobs of the log. Time stands still, so the hard state is never due.
struct ManualDisk {
    now: Instant,
    worker: parking_lot::Mutex<Option<SyncWorker>>,
}

impl SyncClock for ManualDisk {
    fn now(&self) -> Instant {
        self.now
    }
}

impl Disk for ManualDisk {
    fn start_worker(&self, worker: SyncWorker) -> IoResult<JoinWorker> {
        *self.worker.lock() = Some(worker);
        Ok(Box::new(|| Ok(Ok(()))))
    }
}

/// Opens a store, and returns a function that runs the jobs that are due.
fn open_without_thread() -> (TempDir, Store, impl FnMut()) {
    let dir = tempfile::tempdir().unwrap();
    let disk = Arc::new(ManualDisk {
        now: Instant::now(),
        worker: None.into(),
    });
    let store = Store::open_checked(dir.path(), disk.clone(), |_| Ok(None), |_| Ok(())).unwrap();
    let mut worker = disk.worker.lock().take().unwrap();
    let run_jobs = move || {
        while let Some(job) = worker.take_job() {
            worker.run(job);
        }
    };
    (dir, store, run_jobs)
}

/// Writes an entry, and begins a new segment after it.
fn fill_segment(log: &RaftLog, index: u64, run_jobs: &mut impl FnMut()) {
    log.append(vec![(index, vec![1; 100])], drop).unwrap();
    run_jobs();
    log.shared
        .writer
        .lock()
        .rotate_segment(&log.shared)
        .unwrap();
}

#[test]
fn every_purge_is_synced_before_its_segments_are_removed() {
    let (_dir, store, mut run_jobs) = open_without_thread();
    let log = store.log();
    for index in 0..2 {
        fill_segment(&log, index, &mut run_jobs);
    }
    for index in 0..2 {
        log.purge(index, b"").unwrap();
        run_jobs();
        assert_eq!(log.shared.segments.number_range(), (index + 2, 3));
        let active = &log.shared.writer.lock().active;
        assert_eq!(active.synced_offset, active.end);
    }
}

#[test]
fn a_purge_that_cannot_be_synced_removes_no_segment() {
    let (_dir, store, mut run_jobs) = open_without_thread();
    let log = store.log();
    fill_segment(&log, 0, &mut run_jobs);
    break_sync(&log);
    log.purge(0, b"").unwrap();
    run_jobs();
    assert!(log.shared.segments.path(1).exists());
}

#[test]
fn a_purge_beyond_the_log_is_not_durable_before_a_sync() {
    let (_dir, store, mut run_jobs) = open_without_thread();
    let log = store.log();
    log.purge(7, b"").unwrap();
    run_jobs();
    assert_eq!(log.shared.writer.lock().durable_index(), None);
}

#[test]
fn no_truncation_is_written_while_the_hard_state_promises_its_entries() {
    let (dir, store, mut run_jobs) = open_without_thread();
    let log = store.log();
    log.append(vec![(0, vec![1]), (1, vec![1])], drop).unwrap();
    run_jobs();
    log.shared.hard_state.raise_durable_index(Some(1)).unwrap();
    log.shared.hard_state.set_failing(true);
    log.truncate(1).unwrap();
    run_jobs();
    assert!(log.write_failure().is_some());
    assert_eq!(open_after_kill(dir.path()).1.last_index(), Some(1));
}

#[test]
fn a_scrub_finds_damage_in_an_older_segment_also_after_its_last_record() {
    for offset in [80, 50_000] {
        let (_dir, store, mut run_jobs) = open_without_thread();
        let log = store.log();
        fill_segment(&log, 0, &mut run_jobs);
        // A scrub of all the preallocated zeros would be slow.
        log.shared.segments.all()[0].1.set_len(60_000).unwrap();
        assert_eq!(scrub(&log), None);
        overwrite(&log, 1, offset, &[3]);
        assert_eq!(scrub(&log).unwrap().purge_up_to, Some(0), "byte {offset}");
    }
}
