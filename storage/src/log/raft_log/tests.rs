//! Tests failures that need access to the log's internals: a failing disk, an interrupted step.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use super::*;
use crate::log::record::Record;
use crate::log::segments;
use crate::log::state::Stored;
use crate::store::Store;

fn append_bytes(log: &RaftLog, entries: Vec<(u64, Vec<u8>)>) -> IoResult<()> {
    let (done, outcome) = mpsc::channel();
    log.append(entries, move |result| done.send(result).unwrap())
        .unwrap();
    outcome.recv_timeout(Duration::from_secs(20)).unwrap()
}

fn append(log: &RaftLog, index: u64) -> IoResult<()> {
    append_bytes(log, vec![(index, vec![1])])
}

fn wait_until(condition: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(20);
    while !condition() {
        assert!(Instant::now() < deadline);
        std::thread::yield_now();
    }
}

#[test]
fn an_idle_log_finds_out_that_its_disk_has_recovered() {
    let directory = tempfile::tempdir().unwrap();
    let store = Store::open(directory.path()).unwrap();
    let log = store.log();
    for _ in 0..2 {
        log.shared.times.estimate.lock().record(Duration::MAX);
    }
    log.shared.wake_thread();
    wait_until(|| log.usual_sync_time() < Duration::MAX);
}

#[test]
fn the_sync_of_a_vote_counts_for_the_estimate() {
    let directory = tempfile::tempdir().unwrap();
    let store = Store::open(directory.path()).unwrap();
    let log = store.log();
    for term in 1..=2 {
        let vote = StoredVote {
            term,
            node_id: 1,
            committed: false,
        };
        log.save_vote(vote).unwrap();
    }
    assert!(log.usual_sync_time() > Duration::ZERO);
}

/// Modifies the first segment.
fn change_file(data_path: &Path, change: impl FnOnce(&mut Vec<u8>)) {
    let path = segments::folder_in(data_path).join("0000000000000001.log");
    let mut stored = std::fs::read(&path).unwrap();
    change(&mut stored);
    std::fs::write(path, stored).unwrap();
}

/// Makes every later sync of the last segment fail: /dev/null cannot be synced.
fn break_sync(log: &RaftLog) {
    let null = File::options().write(true).open("/dev/null").unwrap();
    log.shared.writer.lock().tail.file = Arc::new(null);
}

fn stored(log: &RaftLog, index: u64) -> Stored {
    match &log.shared.state.lock().entries[&index] {
        Place::Segment(stored) => *stored,
        Place::Memory(_) => panic!("entry {index} is not written"),
    }
}

const VOTE: StoredVote = StoredVote {
    term: 1,
    node_id: 1,
    committed: false,
};

fn assert_stopped(log: &RaftLog) {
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
    let folder = tempfile::tempdir().unwrap();
    let store = Store::open(folder.path()).unwrap();
    let log = store.log();
    append(&log, 0).unwrap();
    break_sync(&log);
    append(&log, 1).unwrap_err();
    assert_stopped(&log);
    store.close().unwrap_err();
    let mark = log.shared.mark.get();
    assert!(mark.last <= Some(0) && mark.vote.is_none(), "{mark:?}");
}

#[test]
fn a_log_that_was_deleted_is_not_durable() {
    let folder = tempfile::tempdir().unwrap();
    let store = Store::open(folder.path()).unwrap();
    let log = store.log();
    append(&log, 0).unwrap();
    std::fs::remove_dir_all(segments::folder_in(folder.path())).unwrap();
    let error = append(&log, 1).unwrap_err().to_string();
    assert!(error.contains("deleted while this member ran"), "{error}");
    assert_stopped(&log);
}

#[test]
fn after_a_failed_write_nothing_is_written() {
    let folder = tempfile::tempdir().unwrap();
    let store = Store::open(folder.path()).unwrap();
    let log = store.log();
    append(&log, 0).unwrap();
    let full = File::options().write(true).open("/dev/full").unwrap();
    log.shared.writer.lock().tail.file = Arc::new(full);
    append(&log, 1).unwrap_err();
    assert_stopped(&log);
    assert_eq!(log.shared.writer.lock().durable(), Some(0));
}

#[test]
fn a_segment_that_cannot_be_created_stops_all_writes() {
    for damage in [
        |log: &RaftLog, _: &Path| break_sync(log),
        |_: &RaftLog, path: &Path| std::fs::remove_dir_all(path).unwrap(),
    ] {
        let folder = tempfile::tempdir().unwrap();
        let store = Store::open(folder.path()).unwrap();
        let log = store.log();
        append(&log, 0).unwrap();
        damage(&log, &segments::folder_in(folder.path()));
        append_bytes(&log, vec![(1, vec![1; 5 << 20])]).unwrap_err();
        assert_stopped(&log);
    }
}

#[test]
fn a_vote_that_cannot_be_saved_stops_all_writes() {
    let folder = tempfile::tempdir().unwrap();
    let store = Store::open(folder.path()).unwrap();
    let log = store.log();
    log.shared.mark.fail(true);
    log.save_vote(VOTE).unwrap_err();
    assert_eq!(log.vote().unwrap(), None);
    assert_stopped(&log);
}

#[test]
fn a_mark_that_cannot_be_advanced_delays_no_append() {
    let folder = tempfile::tempdir().unwrap();
    let store = Store::open(folder.path()).unwrap();
    let log = store.log();
    log.shared.mark.fail(true);
    let started = Instant::now();
    let mut last = 0;
    // Long enough for the hard state to be overdue more than once.
    while started.elapsed() < Duration::from_millis(2500) {
        append(&log, last).unwrap();
        last += 1;
    }
    assert_eq!(log.shared.mark.get().last, None);
    log.shared.mark.fail(false);
    wait_until(|| log.shared.mark.get().last == Some(last - 1));
    store.close().unwrap();
}

#[test]
fn the_mark_follows_the_durable_index() {
    let folder = tempfile::tempdir().unwrap();
    let store = Store::open(folder.path()).unwrap();
    let log = store.log();
    append(&log, 0).unwrap();
    wait_until(|| log.shared.mark.get().last == Some(0));
}

#[test]
fn a_truncation_lowers_the_mark_first() {
    let folder = tempfile::tempdir().unwrap();
    let store = Store::open(folder.path()).unwrap();
    let log = store.log();
    for index in 0..5 {
        append(&log, index).unwrap();
    }
    log.shared.mark.raise(Some(4)).unwrap();
    log.truncate(2).unwrap();
    wait_until(|| log.shared.mark.get().last == Some(1));
    append(&log, 2).unwrap();
    assert_eq!(log.shared.writer.lock().durable(), Some(2));
}

/// A power failure can leave the last write incomplete. That is not damage, even if an append started the segment.
#[test]
fn a_torn_end_of_a_segment_that_an_append_began_is_cut_off() {
    let folder = tempfile::tempdir().unwrap();
    let store = Store::open(folder.path()).unwrap();
    let log = store.log();
    for (index, length) in [(0, 4_000_000), (1, 300_000)] {
        append_bytes(&log, vec![(index, vec![1; length])]).unwrap();
    }
    let shared = &log.shared;
    let end = {
        let tail = &shared.writer.lock().tail;
        assert_eq!(tail.number, 2, "the second entry begins a segment");
        tail.end
    };
    File::options()
        .write(true)
        .open(shared.segments.path(2))
        .unwrap()
        .write_all_at(&[7; 40], end + 100)
        .unwrap();
    drop((log, store));
    let log = Store::open(folder.path()).unwrap().log();
    assert_eq!(log.last().unwrap().unwrap().0, 1);
}

/// Copies the files of a running store, as a killed process would leave them.
fn copy_files(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let path = entry.unwrap().path();
        let copy = to.join(path.file_name().unwrap());
        if path.is_dir() {
            copy_files(&path, &copy);
        } else {
            std::fs::copy(path, copy).unwrap();
        }
    }
}

#[test]
fn an_interrupted_truncation_leaves_a_log_that_can_be_opened() {
    let folder = tempfile::tempdir().unwrap();
    for (steps, expected) in [(0, 59), (1, 59), (2, 9), (3, 9)] {
        let alive = folder.path().join(format!("{steps}-alive"));
        let store = Store::open(&alive).unwrap();
        let log = store.log();
        // Three segments.
        let entries = (0..60).map(|index| (index, vec![1; index as usize * 5000]));
        append_bytes(&log, entries.collect()).unwrap();
        let inner = &*log.shared;
        inner.mark.raise(Some(59)).unwrap();
        if steps >= 1 {
            inner.mark.lower(10).unwrap();
        }
        if steps >= 2 {
            let truncated = Record::Truncated { from: 10 };
            let mut writer = inner.writer.lock();
            writer.add_record(inner, &truncated).unwrap();
            writer.write(inner).unwrap();
        }
        if steps >= 3 {
            inner.writer.lock().begin_segment(inner).unwrap();
        }
        let killed = folder.path().join(format!("{steps}-killed"));
        copy_files(&alive, &killed);
        let log = Store::open(&killed).unwrap().log();
        let end = log.last().unwrap().unwrap().0;
        assert_eq!(end, expected, "after {steps} steps");
        let found = log.read(0, 100, usize::MAX).unwrap();
        assert_eq!(found.len() as u64, expected + 1);
    }
}

#[test]
fn changes_behind_a_hold_are_visible_but_not_written() {
    let folder = tempfile::tempdir().unwrap();
    let store = Store::open(&folder.path().join("alive")).unwrap();
    let log = store.log();
    append(&log, 0).unwrap();
    // A snapshot is being installed.
    let hold = log.hold();
    log.purge(7, b"seven").unwrap();
    let (done, outcome) = mpsc::channel();
    log.append(vec![(8, vec![1])], move |result| done.send(result).unwrap())
        .unwrap();
    assert_eq!(log.read(0, 9, usize::MAX).unwrap(), [(8, vec![1])]);
    log.save_vote(VOTE).unwrap();
    let killed = folder.path().join("killed");
    copy_files(store.data_path(), &killed);
    let found = Store::open(&killed).unwrap().log();
    assert_eq!(
        (found.purge_point().unwrap(), found.last_index()),
        (None, Some(0))
    );
    assert!(outcome.try_recv().is_err());
    hold.release();
    outcome
        .recv_timeout(Duration::from_secs(20))
        .unwrap()
        .unwrap();

    // A hold that is never released does not prevent the store from closing.
    drop(log.hold());
    let (done, outcome) = mpsc::channel();
    log.append(vec![(9, vec![1])], move |result| done.send(result).unwrap())
        .unwrap();
    let path = store.data_path().to_path_buf();
    store.close().unwrap();
    outcome.recv().unwrap().unwrap_err();
    drop(log);
    let log = Store::open(&path).unwrap().log();
    assert_eq!(log.read(0, 10, usize::MAX).unwrap(), [(8, vec![1])]);
}

#[test]
fn a_slow_disk_delays_no_change_in_memory() {
    let folder = tempfile::tempdir().unwrap();
    let store = Store::open(folder.path()).unwrap();
    let log = store.log();
    append(&log, 0).unwrap();
    // As during a sync.
    let busy = log.shared.writer.lock();
    let (done, outcome) = mpsc::channel();
    for index in 1..9 {
        let done = done.clone();
        log.append(vec![(index, vec![1; 1 << 20])], move |result| {
            done.send(result).unwrap();
        })
        .unwrap();
    }
    log.truncate(5).unwrap();
    log.purge(2, b"two").unwrap();
    log.save_committed(b"four").unwrap();
    assert_eq!(log.read(0, 9, usize::MAX).unwrap().len(), 2);
    drop(busy);
    for _ in 1..9 {
        outcome
            .recv_timeout(Duration::from_secs(20))
            .unwrap()
            .unwrap();
    }
}

#[test]
fn a_hole_is_tolerated_until_the_log_is_opened() {
    for (indexes, expected) in [
        ([0, 1, 3], "log entry 2 is missing"),
        ([1, 2, 3], "log entry 0 is missing"),
    ] {
        let folder = tempfile::tempdir().unwrap();
        let store = Store::open(folder.path()).unwrap();
        for index in indexes {
            append(&store.log(), index).unwrap();
        }
        store.close().unwrap();
        let error = Store::open(folder.path()).err().expect(expected);
        assert!(error.to_string().contains(expected), "{error}");
    }
}

#[test]
fn a_damaged_entry_is_detected_when_read_and_when_opened() {
    let folder = tempfile::tempdir().unwrap();
    let store = Store::open(folder.path()).unwrap();
    let log = store.log();
    for index in 0..4 {
        append(&log, index).unwrap();
    }
    let entry = (stored(&log, 1).position.offset as usize)..;
    for (byte, expected) in [
        (12, "log entry 1 fails its checksum"),
        (2, "log entry 1 is truncated"),
    ] {
        let flip = |stored: &mut Vec<u8>| stored[entry.clone()][byte] ^= 1;
        change_file(folder.path(), flip);
        assert_eq!(log.read(0, 1, usize::MAX).unwrap().len(), 1);
        let error = log.read(0, 4, usize::MAX).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
        change_file(folder.path(), flip);
    }
    change_file(folder.path(), |stored| stored[entry.clone()][..26].fill(0));
    let error = log.read(1, 2, usize::MAX).unwrap_err().to_string();
    assert!(error.contains("log entry 1 is missing"), "{error}");

    store.close().unwrap();
    drop(log);
    for _ in 0..2 {
        let error = Store::open(folder.path()).err().unwrap().to_string();
        let expected = "segment 1 of the log: the record at byte";
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn purged_segments_are_removed() {
    let folder = tempfile::tempdir().unwrap();
    let store = Store::open(folder.path()).unwrap();
    let log = store.log();
    for index in 0..100 {
        append_bytes(&log, vec![(index, vec![1; 200_000])]).unwrap();
    }
    assert_eq!(log.shared.segments.range(), (1, 5));
    let first_of = |segment| {
        let state = log.shared.state.lock();
        let mut entries = state.entries.iter();
        let is_there =
            |place: &Place| matches!(place, Place::Segment(at) if at.position.segment == segment);
        *entries.find(|(_, place)| is_there(place)).unwrap().0
    };
    let (second, fourth) = (first_of(2), first_of(4));
    // All but the last entry of a segment.
    log.purge(second - 2, b"").unwrap();
    log.purge(fourth - 1, b"").unwrap();
    // The files are removed after the range has moved.
    let files = segments::folder_in(folder.path());
    wait_until(|| segments::numbers(&files).unwrap() == [4, 5]);
    assert_eq!(log.shared.segments.range(), (4, 5));
    let kept = log.read(0, 100, usize::MAX).unwrap();
    assert_eq!(kept.len() as u64, 100 - fourth);
    assert_eq!(kept[0].0, fourth);
    // The last segment is never removed, even if none of its entries is needed.
    log.purge(99, b"").unwrap();
    wait_until(|| log.shared.segments.range() == (5, 5));
}
