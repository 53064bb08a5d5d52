//! Tests the log through its public interface. `log_files` also compares it with a model.

use std::sync::mpsc;

use crate::support::{append, entry, open, reopen, vote};
use raftlookupd_storage::wal::RaftLog;

fn entries(indexes: std::ops::Range<u64>) -> Vec<(u64, Vec<u8>)> {
    indexes.map(|index| entry(index, 100)).collect()
}

fn indexes(log: &RaftLog, start: u64, end: u64, max_bytes: usize) -> Vec<u64> {
    let found = log.read(start, end, max_bytes).unwrap();
    for (index, bytes) in &found {
        assert_eq!(*bytes, entry(*index, bytes.len()).1);
    }
    found.into_iter().map(|(index, _)| index).collect()
}

#[test]
fn appended_entries_are_readable_before_they_are_durable() {
    let dir = tempfile::tempdir().unwrap();
    let (_store, log) = open(dir.path());
    let (sender, receiver) = mpsc::channel();
    for index in 0..50 {
        let sender = sender.clone();
        log.append(vec![entry(index, 100)], move |result| {
            sender.send(result.map(|()| index)).unwrap();
        })
        .unwrap();
        assert_eq!(log.last_entry().unwrap(), Some(entry(index, 100)));
    }
    let acknowledged: Vec<u64> = receiver.iter().take(50).map(Result::unwrap).collect();
    assert_eq!(acknowledged, (0..50).collect::<Vec<_>>());
}

#[test]
fn reading_respects_range_and_size_limit() {
    let dir = tempfile::tempdir().unwrap();
    let (_store, log) = open(dir.path());
    append(&log, entries(0..10));
    for (start, end, max_bytes, expected) in [
        (3, 3, 1000, vec![]),
        (5, 3, 1000, vec![]),
        (3, 5, 1000, vec![3, 4]),
        (8, 100, 1000, vec![8, 9]),
        (10, 100, 1000, vec![]),
        (0, 10, 300, vec![0, 1, 2]),
        (0, 10, 299, vec![0, 1]),
        (4, 10, 99, vec![4]),
        (4, 10, 0, vec![4]),
    ] {
        let found = indexes(&log, start, end, max_bytes);
        assert_eq!(found, expected, "{start}..{end} in {max_bytes} bytes");
    }
}

#[test]
fn a_log_can_be_truncated_completely() {
    let dir = tempfile::tempdir().unwrap();
    let (store, log) = open(dir.path());
    append(&log, entries(0..5));
    let (store, log) = reopen(store, log);
    log.truncate(0).unwrap();
    assert_eq!((log.last_entry().unwrap(), log.live_bytes()), (None, 0));
    let (_store, log) = reopen(store, log);
    assert_eq!(log.last_entry().unwrap(), None);
}

#[test]
fn entries_that_would_overwrite_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let (_store, log) = open(dir.path());
    append(&log, entries(0..10));
    log.purge(20, b"").unwrap();
    for bad in [vec![entry(20, 10)], vec![entry(22, 10), entry(21, 10)]] {
        let error = log.append(bad, |_| panic!("not appended")).unwrap_err();
        assert!(error.to_string().contains("follows entry"), "{error}");
    }
    append(&log, entries(21..23));
}

#[test]
fn a_closed_log_can_be_read_but_not_written() {
    let dir = tempfile::tempdir().unwrap();
    let (store, log) = open(dir.path());
    append(&log, entries(0..3));
    store.close().unwrap();
    for result in [
        log.append(entries(3..4), |_| panic!("not appended")),
        log.truncate(1),
        log.save_vote(vote(1)),
        log.save_committed(b"1"),
        log.purge(1, b""),
    ] {
        let error = result.unwrap_err().to_string();
        assert!(error.ends_with("the store is closed"), "{error}");
    }
    assert_eq!(indexes(&log, 0, 10, usize::MAX), [0, 1, 2]);
}

#[test]
fn reading_while_others_purge_and_truncate_finds_no_damage() {
    let dir = tempfile::tempdir().unwrap();
    let (_store, log) = open(dir.path());
    append(&log, (0..200).map(|index| entry(index, 6000)).collect());
    let reader = {
        let log = log.clone();
        std::thread::spawn(move || {
            let mut reads = 0;
            while log.purged_index() < Some(1900) {
                let found = log.read(0, u64::MAX, usize::MAX).unwrap();
                for (index, bytes) in &found {
                    assert_eq!(*bytes, entry(*index, bytes.len()).1);
                }
                assert!(found.windows(2).all(|pair| pair[0].0 + 1 == pair[1].0));
                log.last_entry().unwrap();
                reads += 1;
            }
            reads
        })
    };
    let mut next = 200;
    while next < 2000 {
        append(
            &log,
            (next..next + 20).map(|index| entry(index, 6000)).collect(),
        );
        log.truncate(next + 10).unwrap();
        next += 10;
        // With different lengths, so that a mixture of both would be detected.
        append(
            &log,
            (next..next + 10).map(|index| entry(index, 3000)).collect(),
        );
        log.truncate(next + 5).unwrap();
        next += 5;
        log.purge(next - 50, b"").unwrap();
    }
    log.purge(next - 1, b"").unwrap();
    assert!(reader.join().unwrap() > 0);
}
