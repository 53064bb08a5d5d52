//! Tests that damage to sled's files loses nothing: the tables are rebuilt from snapshot and log.

use std::fs;
use std::path::{Path, PathBuf};

use crate::support::{
    Case, RegistryDriver, append, attach, claim, copy_dir, entry, load, modify_file, number,
};
use raftlookupd_storage::data_dir::{FORMAT_VERSION, MIN_FORMAT_VERSION, Store};
use raftlookupd_storage::record_file::RecordFile;
use tempfile::TempDir;

/// The number of batches applied to the registry, and of entries in the log.
const BATCHES: u64 = 40;

/// The batches after which a snapshot is taken.
const SNAPSHOT_BATCHES: [u64; 2] = [20, 30];

/// A closed store with two snapshots, and a log purged up to the first.
struct IntactStore {
    dir: TempDir,
    /// The state hash after each batch.
    hashes: Vec<u128>,
}

impl IntactStore {
    fn write() -> IntactStore {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("good");
        let store = Store::open(&path).unwrap();
        let (log, checkpoint) = (store.log(), store.checkpoint());
        let mut driver = RegistryDriver::default();
        let mut hashes = vec![0];
        for batch in 1..=BATCHES {
            append(&log, vec![entry(batch - 1, 100)]);
            let claims = (0..60).map(|n| claim(&format!("topic-{batch}-{n}"), Some("channel")));
            let events = [attach()].into_iter().chain(claims);
            driver.apply(&checkpoint, events.collect());
            hashes.push(driver.db.state_hash());
            if SNAPSHOT_BATCHES.contains(&batch) {
                driver.snapshot(&store);
            }
            if batch == SNAPSHOT_BATCHES[0] {
                let older = dir.path().join("older");
                copy_dir(&path, &older);
            }
        }
        driver.write(&checkpoint);
        log.purge(SNAPSHOT_BATCHES[0] - 1, b"").unwrap();
        store.close().unwrap();
        IntactStore { dir, hashes }
    }

    fn copy(&self, name: &str) -> PathBuf {
        let path = self.dir.path().join(name);
        copy_dir(&self.dir.path().join("good"), &path);
        path
    }

    /// Opens a store twice. Returns the last batch in its registry, and the reason why it was
    /// rebuilt.
    fn open(&self, path: &Path) -> (u64, Option<String>) {
        let [first, second] = [(), ()].map(|()| {
            let store = Store::open(path).unwrap();
            let loaded = load(&store).unwrap();
            let batch = number(&loaded.applied_state.unwrap());
            assert_eq!(loaded.db.state_hash(), self.hashes[batch as usize]);
            store.close().unwrap();
            (batch, loaded.rebuild_reason)
        });
        assert_eq!(
            second,
            (first.0, None),
            "the rebuilt tables are not permanent"
        );
        first
    }
}

fn snapshot_path(path: &Path, batch: u64) -> PathBuf {
    path.join(format!("snapshots/{:016}.snapshot", batch - 1))
}

/// Flips one bit in the middle.
fn flip_bit(file: &Path) {
    modify_file(file, |bytes| {
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
    });
}

#[test]
fn leftovers_of_an_interruption_need_no_rebuild() {
    let intact = IntactStore::write();
    for (number, content) in [vec![], vec![7; 30], vec![0; 100_000]].iter().enumerate() {
        let path = intact.copy(&format!("stump-{number}"));
        let leftover = path.join("sled/snap.00000000FF9999E7.generating");
        fs::write(&leftover, content).unwrap();
        assert_eq!(intact.open(&path), (BATCHES, None));
        assert!(!leftover.exists());
    }
    let whole = fs::read(intact.dir.path().join("good/sled/conf")).unwrap();
    for length in [0, 5, 9, 20, whole.len() - 1] {
        let mut zeros = whole.clone();
        zeros[length..].fill(0);
        for (shape, content) in [("cut", &whole[..length]), ("zeros", &zeros)] {
            let path = intact.copy(&format!("conf-{shape}-{length}"));
            fs::write(path.join("sled/conf"), content).unwrap();
            assert_eq!(intact.open(&path), (BATCHES, None), "{shape} at {length}");
        }
    }
}

#[test]
fn damaged_tables_are_rebuilt() {
    let intact = IntactStore::write();
    let length = fs::read(intact.dir.path().join("good/sled/db"))
        .unwrap()
        .len();
    let cases: [Case<'_>; 6] = [
        ("missing", &|sled| fs::remove_dir_all(sled).unwrap()),
        ("garbage", &|sled| {
            fs::write(sled.join("db"), vec![0xA5; length]).unwrap();
        }),
        ("empty", &|sled| fs::write(sled.join("db"), b"").unwrap()),
        ("cut", &|sled| {
            modify_file(&sled.join("db"), |bytes| bytes.truncate(length / 2));
        }),
        ("zeros", &|sled| {
            let end = length * 3 / 4;
            modify_file(&sled.join("db"), |bytes| bytes[20_000..end].fill(0));
        }),
        ("a file", &|sled| {
            fs::remove_dir_all(sled).unwrap();
            fs::write(sled, b"").unwrap();
        }),
    ];
    for (name, change) in cases {
        let path = intact.copy(name);
        change(&path.join("sled"));
        let (batch, reason) = intact.open(&path);
        assert_eq!(batch, SNAPSHOT_BATCHES[1], "{name}: {reason:?}");
        assert!(reason.is_some(), "{name}");
        let aside = path.join("sled.damaged");
        // Tables that only end too early may have been given up on a full disk, and must not keep taking its space.
        assert_eq!(
            aside.exists(),
            !["missing", "cut"].contains(&name),
            "{name}"
        );
    }
}

#[test]
fn tables_without_their_newest_rows_are_rebuilt() {
    let intact = IntactStore::write();
    let path = intact.copy("missing-rows");
    fs::remove_dir_all(path.join("sled")).unwrap();
    copy_dir(&intact.dir.path().join("older/sled"), &path.join("sled"));
    let (batch, reason) = intact.open(&path);
    assert_eq!(batch, SNAPSHOT_BATCHES[1]);
    assert_eq!(
        reason.unwrap(),
        "it ends at entry 19, the newest snapshot at entry 29"
    );
}

#[test]
fn one_damaged_snapshot_file_loses_nothing() {
    let intact = IntactStore::write();
    let path = intact.copy("newest");
    flip_bit(&snapshot_path(&path, SNAPSHOT_BATCHES[1]));
    // The tables are intact, so the file is not needed.
    assert_eq!(intact.open(&path), (BATCHES, None));
    fs::remove_dir_all(path.join("sled")).unwrap();
    let (batch, reason) = intact.open(&path);
    assert_eq!((batch, reason.is_some()), (SNAPSHOT_BATCHES[0], true));
    // Both damaged, and no tables: refused, twice.
    let path = intact.copy("both");
    flip_bit(&snapshot_path(&path, SNAPSHOT_BATCHES[0]));
    flip_bit(&snapshot_path(&path, SNAPSHOT_BATCHES[1]));
    assert_eq!(intact.open(&path), (BATCHES, None));
    fs::remove_dir_all(path.join("sled")).unwrap();
    for _ in 0..2 {
        let loaded = Store::open(&path).and_then(|store| load(&store));
        let text = loaded.unwrap_err().to_string();
        let expected = "no intact snapshot file that reaches the log, which begins after entry 19";
        assert!(text.contains(expected) && !text.contains('\n'), "{text}");
        assert!(text.contains("empty --data-path"), "{text}");
    }
}

#[test]
fn a_log_that_was_never_purged_is_enough() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path()).unwrap();
    append(&store.log(), (0..10).map(|n| entry(n, 10)).collect());
    store.close().unwrap();
    fs::remove_dir_all(dir.path().join("sled")).unwrap();
    let store = Store::open(dir.path()).unwrap();
    let loaded = load(&store).unwrap();
    assert!(loaded.applied_state.is_none() && loaded.rebuild_reason.is_some());
}

#[test]
fn purged_entries_are_in_a_snapshot_before_the_tables_are_used() {
    let intact = IntactStore::write();
    let path = intact.copy("no-snapshots");
    fs::remove_dir_all(path.join("snapshots")).unwrap();
    assert_eq!(intact.open(&path), (BATCHES, None));
    assert!(snapshot_path(&path, BATCHES).exists());
    fs::remove_dir_all(path.join("sled")).unwrap();
    assert_eq!(intact.open(&path).0, BATCHES);
}

#[test]
fn tables_of_an_earlier_format_are_replaced() {
    let intact = IntactStore::write();
    let path = intact.copy("earlier-format");
    let format = RecordFile::new(path.join("format"));
    format.save(&MIN_FORMAT_VERSION.to_be_bytes()).unwrap();
    // The log has the rest.
    assert_eq!(intact.open(&path), (SNAPSHOT_BATCHES[1], None));
    assert_eq!(
        format.load().unwrap().unwrap(),
        FORMAT_VERSION.to_be_bytes()
    );
    assert!(!path.join("sled.damaged").exists());
}

/// A store with entries 0 to 5, and snapshots of entries 1 and 3. Its tables end at entry 3.
fn small_store(path: &Path) -> (Store, RegistryDriver) {
    let (store, mut driver) = (Store::open(path).unwrap(), RegistryDriver::default());
    append(&store.log(), (0..6).map(|index| entry(index, 10)).collect());
    for _ in 0..2 {
        driver.apply(&store.checkpoint(), vec![attach()]);
        driver.apply(&store.checkpoint(), vec![attach()]);
        driver.snapshot(&store);
    }
    (store, driver)
}

#[test]
fn a_snapshot_replaces_damaged_tables_only_if_it_reaches_the_log() {
    for (purged, is_usable) in [(1, true), (2, false)] {
        let dir = tempfile::tempdir().unwrap();
        let (store, _) = small_store(dir.path());
        store.log().purge(purged, b"").unwrap();
        store.close().unwrap();
        flip_bit(&snapshot_path(dir.path(), 4));
        fs::write(dir.path().join("sled/db"), b"").unwrap();

        let store = Store::open(dir.path()).unwrap();
        assert_eq!(load(&store).is_ok(), is_usable, "purged up to {purged}");
        if is_usable {
            assert_eq!(store.snapshots().newest_first(), [1]);
        }
    }
}

#[test]
fn tables_that_end_before_the_purge_point_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = small_store(dir.path());
    store.log().purge(4, b"").unwrap();
    let error = load(&store).unwrap_err().to_string();
    assert!(error.contains("it ends at entry 3"), "{error}");
}

/// openraft then purges the log up to the tables.
#[test]
fn tables_that_are_ahead_of_the_log_get_a_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let (store, mut driver) = small_store(dir.path());
    for _ in 0..3 {
        driver.apply(&store.checkpoint(), vec![attach()]);
    }
    driver.write(&store.checkpoint());
    load(&store).unwrap();
    assert_eq!(store.snapshots().newest(), Some(6));
}
