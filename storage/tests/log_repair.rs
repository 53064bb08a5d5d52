//! Tests that a damaged log is opened if and only if an intact snapshot covers everything that may be missing.

use std::ops::Range;
use std::path::Path;

use self::Damage::{BadSnapshot, Fill, Missing, MissingSnapshot, Unreadable};
use crate::support::{
    PURGE_POINT, RegistryDriver, append, attach, changed_copy, claim, entry, load, modify_file,
    open_with_repair, remove, segment_path, vote,
};
use raftlookupd_storage::data_dir::Store;

/// Four of them are in each segment.
const ENTRY_BYTES: usize = 1_000_000;

/// The last entry, the third in the fourth segment.
const LAST_INDEX: u64 = 14;

/// The last entry that the snapshot has, the second in the third segment.
const SNAPSHOT_INDEX: u64 = 9;

/// Writes a closed store. Returns the state hash of its registry.
fn write_intact_store(path: &Path) -> u128 {
    let store = Store::open(path).unwrap();
    let mut driver = RegistryDriver::default();
    store.log().save_vote(vote(7)).unwrap();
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

fn check(path: &Path, state_hash: u128) {
    let store = open_with_repair(path).unwrap();
    let log = store.log();
    assert_eq!(log.vote().unwrap(), Some(vote(7)));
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

#[derive(Debug)]
enum Damage {
    /// Fills bytes of a segment with a value. The entries in a segment begin at about each million.
    Fill(u64, Range<usize>, u8),
    Missing(u64),
    /// Reading the segment fails with `EIO`, as address 0 of a process does.
    Unreadable(u64),
    MissingSnapshot,
    BadSnapshot,
}

impl Damage {
    fn apply(&self, path: &Path) {
        let segment = |number: &u64| segment_path(path, *number);
        let snapshot = path.join(format!("snapshots/{SNAPSHOT_INDEX:016}.snapshot"));
        match self {
            Fill(number, bytes, value) => {
                modify_file(&segment(number), |data| data[bytes.clone()].fill(*value));
            }
            Missing(number) => remove(&segment(number)),
            Unreadable(number) => {
                remove(&segment(number));
                std::os::unix::fs::symlink("/proc/self/mem", segment(number)).unwrap();
            }
            MissingSnapshot => remove(&snapshot),
            BadSnapshot => modify_file(&snapshot, |data| data[60] ^= 1),
        }
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: /proc")]
fn damage_covered_by_a_snapshot_is_repaired() {
    let dir = tempfile::tempdir().unwrap();
    let state_hash = write_intact_store(dir.path());
    for damage in [
        // An entry, a header, both, most of a segment, and its end.
        Fill(1, 500_000..500_001, 1),
        Fill(2, 0..10, 1),
        Fill(2, 0..4096, 0),
        Fill(2, 5000..4_000_000, 0xA5),
        Fill(2, 3_500_000..4_000_100, 0),
        // The last entry of the snapshot.
        Fill(3, 1_500_000..1_500_100, 0),
        Missing(1),
        Missing(2),
        Unreadable(1),
        Unreadable(2),
    ] {
        println!("{damage:?}");
        let copy = changed_copy(dir.path(), |path| damage.apply(path));
        assert!(Store::open(copy.path()).is_err());
        assert!(open_with_repair(copy.path()).unwrap().log_was_repaired());
        check(copy.path(), state_hash);
        check(copy.path(), state_hash);
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: /proc")]
fn damage_that_may_reach_beyond_the_snapshot_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    write_intact_store(dir.path());
    for damages in [
        // The entry after the snapshot, the last entry, and all entries after the snapshot.
        vec![Fill(3, 2_500_000..2_500_001, 1)],
        vec![Fill(4, 2_500_000..2_500_001, 1)],
        vec![Fill(3, 2_100_000..4_000_000, 1), Fill(4, 0..3_000_000, 1)],
        vec![Missing(3)],
        vec![Missing(4)],
        vec![Unreadable(3)],
        vec![Unreadable(4)],
        vec![MissingSnapshot, Fill(1, 500_000..500_001, 1)],
        vec![BadSnapshot, Fill(1, 500_000..500_001, 1)],
    ] {
        let copy = changed_copy(dir.path(), |path| {
            damages.iter().for_each(|damage| damage.apply(path));
        });
        for _ in 0..2 {
            assert!(open_with_repair(copy.path()).is_err(), "{damages:?}");
        }
    }
}
