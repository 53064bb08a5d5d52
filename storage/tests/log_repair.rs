//! Tests that a damaged log is opened if and only if an intact snapshot covers everything that may be missing.

use std::fs;
use std::path::{Path, PathBuf};

use crate::support::{
    PURGE_POINT, RegistryDriver, append, attach, claim, copy_dir, entry, load, open_with_repair,
};
use raftlookupd_storage::data_dir::Store;
use raftlookupd_storage::wal::StoredVote;

/// Four of them are in each segment.
const ENTRY_BYTES: usize = 1_000_000;

/// The last entry, the third in the fourth segment.
const LAST_INDEX: u64 = 14;

/// The last entry that the snapshot has, the second in the third segment.
const SNAPSHOT_INDEX: u64 = 9;

const VOTE: StoredVote = StoredVote {
    term: 7,
    node_id: 2,
    committed: false,
};

/// Writes a closed store. Returns the state hash of its registry.
fn write_intact_store(path: &Path) -> u128 {
    let store = Store::open(path).unwrap();
    let mut driver = RegistryDriver::default();
    store.log().save_vote(VOTE).unwrap();
    for index in 0..=LAST_INDEX {
        append(&store.log(), vec![entry(index, ENTRY_BYTES)]);
        let events = vec![attach(), claim(&format!("topic-{index}"), None)];
        driver.apply(&store.checkpoint(), events);
        if index == SNAPSHOT_INDEX {
            driver.snapshot(&store);
            store.log().save_committed(b"nine").unwrap();
        }
    }
    driver.write(&store.checkpoint());
    store.close().unwrap();
    driver.db.state_hash()
}

fn segment_path(path: &Path, number: u64) -> PathBuf {
    path.join(format!("log/{number:016}.log"))
}

/// Changes bytes of a segment; the entries in it begin at about each million.
fn overwrite_segment(path: &Path, number: u64, bytes: std::ops::Range<usize>, value: u8) {
    let mut data = fs::read(segment_path(path, number)).unwrap();
    data[bytes].fill(value);
    fs::write(segment_path(path, number), data).unwrap();
}

fn check(path: &Path, state_hash: u128) {
    let store = open_with_repair(path).unwrap();
    let log = store.log();
    assert_eq!(log.vote().unwrap(), Some(VOTE));
    assert_eq!(
        log.purge_point().unwrap(),
        Some((SNAPSHOT_INDEX, PURGE_POINT.to_vec()))
    );
    let expected: Vec<_> = (SNAPSHOT_INDEX + 1..=LAST_INDEX)
        .map(|index| entry(index, ENTRY_BYTES))
        .collect();
    assert!(log.read(0, u64::MAX, usize::MAX).unwrap() == expected);
    assert_eq!(load(&store).unwrap().db.state_hash(), state_hash);
}

/// Makes reading a segment fail with `EIO`, as address 0 of a process does.
fn make_unreadable(path: &Path, number: u64) {
    fs::remove_file(segment_path(path, number)).unwrap();
    std::os::unix::fs::symlink("/proc/self/mem", segment_path(path, number)).unwrap();
}

type Damage<'a> = &'a dyn Fn(&Path);

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: /proc")]
fn damage_covered_by_a_snapshot_is_repaired() {
    let dir = tempfile::tempdir().unwrap();
    let good = dir.path().join("good");
    let state_hash = write_intact_store(&good);
    let covered: [(&str, Damage<'_>); 10] = [
        ("an entry", &|path| {
            overwrite_segment(path, 1, 500_000..500_001, 1);
        }),
        ("a head", &|path| overwrite_segment(path, 2, 0..10, 1)),
        ("a head and an entry", &|path| {
            overwrite_segment(path, 2, 0..4096, 0);
        }),
        ("most of a segment", &|path| {
            overwrite_segment(path, 2, 5000..4_000_000, 0xA5);
        }),
        ("zeros up to the end", &|path| {
            overwrite_segment(path, 2, 3_500_000..4_000_100, 0);
        }),
        ("a file", &|path| {
            fs::remove_file(segment_path(path, 2)).unwrap();
        }),
        ("the first file", &|path| {
            fs::remove_file(segment_path(path, 1)).unwrap();
        }),
        ("an unreadable file", &|path| make_unreadable(path, 2)),
        ("an unreadable first file", &|path| make_unreadable(path, 1)),
        ("the last entry of the snapshot", &|path| {
            overwrite_segment(path, 3, 1_500_000..1_500_100, 0);
        }),
    ];
    for (name, damage) in covered {
        println!("{name}");
        let path = dir.path().join("bad");
        copy_dir(&good, &path);
        damage(&path);
        assert!(Store::open(&path).is_err());
        assert!(open_with_repair(&path).unwrap().log_was_repaired());
        check(&path, state_hash);
        check(&path, state_hash);
        fs::remove_dir_all(path).unwrap();
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: /proc")]
fn damage_that_may_reach_beyond_the_snapshot_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let good = dir.path().join("good");
    write_intact_store(&good);
    let snapshot = format!("snapshots/{SNAPSHOT_INDEX:016}.snapshot");
    let beyond: [(&str, Damage<'_>); 9] = [
        ("the next entry", &|path| {
            overwrite_segment(path, 3, 2_500_000..2_500_001, 1);
        }),
        ("a file", &|path| {
            fs::remove_file(segment_path(path, 3)).unwrap();
        }),
        ("the last file", &|path| {
            fs::remove_file(segment_path(path, 4)).unwrap();
        }),
        ("an unreadable file", &|path| make_unreadable(path, 3)),
        ("an unreadable last file", &|path| make_unreadable(path, 4)),
        ("the last entry", &|path| {
            overwrite_segment(path, 4, 2_500_000..2_500_001, 1);
        }),
        ("all behind the snapshot", &|path| {
            overwrite_segment(path, 3, 2_100_000..4_000_000, 1);
            overwrite_segment(path, 4, 0..3_000_000, 1);
        }),
        ("no snapshot", &|path| {
            fs::remove_file(path.join(&snapshot)).unwrap();
            overwrite_segment(path, 1, 500_000..500_001, 1);
        }),
        ("a damaged snapshot", &|path| {
            let mut data = fs::read(path.join(&snapshot)).unwrap();
            data[60] ^= 1;
            fs::write(path.join(&snapshot), data).unwrap();
            overwrite_segment(path, 1, 500_000..500_001, 1);
        }),
    ];
    for (name, damage) in beyond {
        let path = dir.path().join("bad");
        copy_dir(&good, &path);
        damage(&path);
        for _ in 0..2 {
            assert!(open_with_repair(&path).is_err(), "{name}");
        }
        fs::remove_dir_all(path).unwrap();
    }
}
