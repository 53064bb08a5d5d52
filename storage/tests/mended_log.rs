//! Tests that a damaged log is opened if and only if an intact snapshot covers everything that may be missing.

use std::fs;
use std::path::{Path, PathBuf};

use crate::support::{Feed, POINT, append, attach, claim, copy_folder, entry, load, open_mending};
use raftlookupd_storage::log::StoredVote;
use raftlookupd_storage::store::Store;

/// Four of them are in each segment.
const ENTRY_BYTES: usize = 1_000_000;

/// The last entry, the third in the fourth segment.
const LAST: u64 = 14;

/// The last entry that the snapshot has, the second in the third segment.
const SNAPSHOT: u64 = 9;

const VOTE: StoredVote = StoredVote {
    term: 7,
    node_id: 2,
    committed: false,
};

/// Writes a closed store. Returns the state hash of its registry.
fn write_good(path: &Path) -> u128 {
    let store = Store::open(path).unwrap();
    let mut feed = Feed::default();
    store.log().save_vote(VOTE).unwrap();
    for index in 0..=LAST {
        append(&store.log(), vec![entry(index, ENTRY_BYTES)]);
        let events = vec![attach(), claim(&format!("topic-{index}"), None)];
        feed.apply(&store.registrations(), events);
        if index == SNAPSHOT {
            feed.snapshot(&store);
            store.log().save_committed(b"nine").unwrap();
        }
    }
    feed.write(&store.registrations());
    store.close().unwrap();
    feed.db.state_hash()
}

fn segment(path: &Path, number: u64) -> PathBuf {
    path.join(format!("log/{number:016}.log"))
}

/// Changes bytes of a segment; the entries in it begin at about each million.
fn change(path: &Path, number: u64, bytes: std::ops::Range<usize>, value: u8) {
    let mut stored = fs::read(segment(path, number)).unwrap();
    stored[bytes].fill(value);
    fs::write(segment(path, number), stored).unwrap();
}

fn check(path: &Path, state_hash: u128) {
    let store = open_mending(path).unwrap();
    let log = store.log();
    assert_eq!(log.vote().unwrap(), Some(VOTE));
    assert_eq!(log.purge_point().unwrap(), Some((SNAPSHOT, POINT.to_vec())));
    let expected: Vec<_> = (SNAPSHOT + 1..=LAST)
        .map(|index| entry(index, ENTRY_BYTES))
        .collect();
    assert!(log.read(0, u64::MAX, usize::MAX).unwrap() == expected);
    assert_eq!(load(&store).unwrap().db.state_hash(), state_hash);
}

/// Makes reading a segment fail with `EIO`, as address 0 of a process does.
fn make_unreadable(path: &Path, number: u64) {
    fs::remove_file(segment(path, number)).unwrap();
    std::os::unix::fs::symlink("/proc/self/mem", segment(path, number)).unwrap();
}

type Damage<'a> = &'a dyn Fn(&Path);

#[test]
fn damage_below_a_snapshot_costs_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let good = folder.path().join("good");
    let state_hash = write_good(&good);
    let covered: [(&str, Damage<'_>); 10] = [
        ("an entry", &|path| change(path, 1, 500_000..500_001, 1)),
        ("a head", &|path| change(path, 2, 0..10, 1)),
        ("a head and an entry", &|path| change(path, 2, 0..4096, 0)),
        ("most of a segment", &|path| {
            change(path, 2, 5000..4_000_000, 0xA5);
        }),
        ("zeros up to the end", &|path| {
            change(path, 2, 3_500_000..4_000_100, 0);
        }),
        ("a file", &|path| fs::remove_file(segment(path, 2)).unwrap()),
        ("the first file", &|path| {
            fs::remove_file(segment(path, 1)).unwrap();
        }),
        ("an unreadable file", &|path| make_unreadable(path, 2)),
        ("an unreadable first file", &|path| make_unreadable(path, 1)),
        ("the last entry of the snapshot", &|path| {
            change(path, 3, 1_500_000..1_500_100, 0);
        }),
    ];
    for (name, damage) in covered {
        println!("{name}");
        let path = folder.path().join("bad");
        copy_folder(&good, &path);
        damage(&path);
        assert!(Store::open(&path).is_err());
        assert!(open_mending(&path).unwrap().log_mended());
        check(&path, state_hash);
        check(&path, state_hash);
        fs::remove_dir_all(path).unwrap();
    }
}

#[test]
fn damage_that_may_reach_beyond_the_snapshot_is_refused() {
    let folder = tempfile::tempdir().unwrap();
    let good = folder.path().join("good");
    write_good(&good);
    let snapshot = format!("snapshots/{SNAPSHOT:016}.snapshot");
    let beyond: [(&str, Damage<'_>); 9] = [
        ("the next entry", &|path| {
            change(path, 3, 2_500_000..2_500_001, 1);
        }),
        ("a file", &|path| fs::remove_file(segment(path, 3)).unwrap()),
        ("the last file", &|path| {
            fs::remove_file(segment(path, 4)).unwrap();
        }),
        ("an unreadable file", &|path| make_unreadable(path, 3)),
        ("an unreadable last file", &|path| make_unreadable(path, 4)),
        ("the last entry", &|path| {
            change(path, 4, 2_500_000..2_500_001, 1);
        }),
        ("all behind the snapshot", &|path| {
            change(path, 3, 2_100_000..4_000_000, 1);
            change(path, 4, 0..3_000_000, 1);
        }),
        ("no snapshot", &|path| {
            fs::remove_file(path.join(&snapshot)).unwrap();
            change(path, 1, 500_000..500_001, 1);
        }),
        ("a damaged snapshot", &|path| {
            let mut stored = fs::read(path.join(&snapshot)).unwrap();
            stored[60] ^= 1;
            fs::write(path.join(&snapshot), stored).unwrap();
            change(path, 1, 500_000..500_001, 1);
        }),
    ];
    for (name, damage) in beyond {
        let path = folder.path().join("bad");
        copy_folder(&good, &path);
        damage(&path);
        for _ in 0..2 {
            assert!(open_mending(&path).is_err(), "{name}");
        }
        fs::remove_dir_all(path).unwrap();
    }
}
