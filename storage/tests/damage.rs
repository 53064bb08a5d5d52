//! Tests that a damaged store either opens with all its data or is refused. Damaged tables are
//! rebuilt.
//!
//! sled alone opens most damaged files without an error and with missing rows, and in the log,
//! damage at the end looks like an interrupted write.

use std::path::{Path, PathBuf};

use crate::support::{
    PURGE_POINT, RegistryDriver, append, attach, changed_copy, claim, copy_dir, entry, load,
    modify_file, number, open_with_repair, remove, repetitions, vote,
};
use raftlookupd_storage::Result;
use raftlookupd_storage::data_dir::Store;
use raftlookupd_test_kit::random::Random;

const LAST_INDEX: u64 = 299;
const PURGED_INDEX: u64 = 199;

/// The last entry that the snapshot has.
const SNAPSHOT_INDEX: u64 = 249;

/// Large enough for three segments, of which the first is purged.
const ENTRY_BYTES: usize = 30_000;

/// Writes a store and closes it. Returns the state hash of its registry.
fn write_intact_store(path: &Path) -> u128 {
    let store = Store::open(path).unwrap();
    let log = store.log();
    let mut driver = RegistryDriver::default();
    // First, so that a lost suffix consists of entries.
    log.save_vote(vote(5)).unwrap();
    for first in (0..=LAST_INDEX).step_by(10) {
        append(
            &log,
            (first..first + 10).map(|n| entry(n, ENTRY_BYTES)).collect(),
        );
        let topics = (0..100).map(|n| claim(&format!("topic-{first}-{n}"), Some("channel")));
        let events = [attach()].into_iter().chain(topics);
        driver.apply(&store.checkpoint(), events.collect());
        // A batch has ten entries here.
        if first + 9 == SNAPSHOT_INDEX {
            driver.snapshot_at(&store, SNAPSHOT_INDEX);
            log.purge(PURGED_INDEX, PURGE_POINT).unwrap();
        }
    }
    driver.write(&store.checkpoint());
    store.close().unwrap();
    driver.db.state_hash()
}

/// Reads everything, or returns an error. Panics if something is missing without an error.
fn read_all(path: &Path, state_hash: u128) -> Result<()> {
    check(Store::open(path)?, state_hash)
}

fn check(store: Store, state_hash: u128) -> Result<()> {
    let log = store.log();
    let found = log.read(0, u64::MAX, usize::MAX)?;
    // A purge may be lost as long as nothing was deleted.
    let purged = log.purged_index().map_or(0, |index| index + 1);
    let last = if store.log_was_repaired() {
        SNAPSHOT_INDEX
    } else {
        PURGED_INDEX
    };
    assert!(purged <= last + 1);
    let expected: Vec<_> = (purged..=LAST_INDEX)
        .map(|n| entry(n, ENTRY_BYTES))
        .collect();
    assert!(found == expected, "entries are missing");
    assert_eq!(log.vote()?, Some(vote(5)));
    let loaded =
        store.load_registry(|applied_state| Ok((number(applied_state) * 10).checked_sub(1)))?;
    let applied = 10 * loaded.applied_state.as_deref().map_or(0, number);
    assert!(applied >= purged, "the registry ends before the log begins");
    assert!(applied <= LAST_INDEX || loaded.db.state_hash() == state_hash);
    Ok(())
}

/// Damages copies of a store and reads them. Returns the number of refused ones.
fn count_refused(name: &str, damage: impl Fn(&Path, &mut Random)) -> usize {
    let dir = tempfile::tempdir().unwrap();
    let good = dir.path().join("good");
    let state_hash = write_intact_store(&good);
    // Uses a copy, because opening a store makes sled write a snapshot of its own, which it then trusts. Without one,
    // sled mistakes the first damage for the end of an interrupted log.
    let other = dir.path().join("other");
    copy_dir(&good, &other);
    read_all(&other, state_hash).unwrap();
    let (mut refused, mut repaired) = (0, 0);
    let seeds = repetitions("DAMAGE_SEEDS", 6);
    for seed in 0..seeds {
        let original = if seed % 2 == 0 { &good } else { &other };
        let copy = changed_copy(original, |path| damage(path, &mut Random(seed)));
        let bad = copy.path();
        // Twice: a failed attempt must not repair it.
        let results = [read_all(bad, state_hash), read_all(bad, state_hash)];
        for result in &results {
            if let Err(error) = result {
                println!("{name} {seed}: {error}");
                assert!(!error.to_string().contains('\n'));
                // Damage to the tables alone must not matter.
                assert!(!error.to_string().contains("tables"), "{error}");
            }
        }
        if results[0].is_err() {
            assert!(results[1].is_err(), "{name} {seed}: repaired by opening");
            refused += 1;
            if let Ok(store) = open_with_repair(bad) {
                check(store, state_hash).unwrap();
                check(open_with_repair(bad).unwrap(), state_hash).unwrap();
                repaired += 1;
            }
        }
    }
    println!(
        "{name}: {refused} of {seeds} refused, {repaired} of these opened behind the snapshot"
    );
    refused
}

#[test]
fn a_snapshot_that_ends_before_the_log_does_not_replace_a_damaged_one() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path()).unwrap();
    let mut driver = RegistryDriver::default();
    for index in 0..2 {
        append(&store.log(), vec![entry(index, 8)]);
        driver.apply(&store.checkpoint(), vec![attach()]);
        driver.snapshot(&store);
    }
    store.log().purge(1, PURGE_POINT).unwrap();
    store.close().unwrap();
    remove(&dir.path().join("sled"));
    let [_, newest] = files(&dir.path().join("snapshots")).try_into().unwrap();
    let store = Store::open(dir.path()).unwrap();
    modify_file(&newest, |bytes| *bytes.last_mut().unwrap() ^= 1);
    let error = load(&store).map(drop).unwrap_err().to_string();
    assert!(error.contains("no intact snapshot file"), "{error}");
}

/// Changes bytes of sled's main file, or of one of the log's files.
fn change_file(path: &Path, rng: &mut Random, change: impl FnOnce(&mut Vec<u8>, &mut Random)) {
    let mut large = files(&path.join("log"));
    // As often as all of the log's files together.
    large.resize(2 * large.len(), path.join("sled/db"));
    let file = &large[rng.below(large.len() as u64) as usize];
    modify_file(file, |bytes| change(bytes, rng));
}

/// The non-empty files in a directory, in order.
fn files(dir: &Path) -> Vec<PathBuf> {
    let mut files: Vec<_> = std::fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.is_file() && path.metadata().unwrap().len() > 0)
        .collect();
    files.sort();
    files
}

#[test]
fn flipped_bytes_lose_no_data_silently() {
    count_refused("flip", |path, rng| {
        change_file(path, rng, |bytes, rng| {
            for _ in 0..=rng.below(3) {
                let position = rng.below(bytes.len() as u64) as usize;
                bytes[position] ^= 1 << rng.below(8);
            }
        });
    });
}

#[test]
fn zeroed_blocks_lose_no_data_silently() {
    count_refused("zero", |path, rng| {
        change_file(path, rng, |bytes, rng| {
            let block = rng.below(bytes.len() as u64 / 4096) as usize * 4096;
            let blocks = 1 + rng.below(40) as usize;
            let end = bytes.len().min(block + blocks * 4096);
            bytes[block..end].fill(0);
        });
    });
}

#[test]
fn a_truncated_file_loses_no_data_silently() {
    let refused = count_refused("cut", |path, rng| {
        change_file(path, rng, |bytes, rng| {
            let length = rng.below(bytes.len() as u64) as usize;
            bytes.truncate(length);
        });
    });
    assert!(refused > 0, "the damage has no effect");
}

#[test]
fn swapped_blocks_lose_no_data_silently() {
    count_refused("swap", |path, rng| {
        change_file(path, rng, |bytes, rng| {
            let blocks = bytes.len() as u64 / 4096;
            let (from, to) = (rng.below(blocks), rng.below(blocks));
            let (from, to) = (from as usize * 4096, to as usize * 4096);
            let moved = bytes[from..from + 4096].to_vec();
            bytes[to..to + 4096].copy_from_slice(&moved);
        });
    });
}

#[test]
fn missing_and_damaged_small_files_lose_no_data_silently() {
    count_refused("side", |path, rng| {
        let dirs = [path.to_path_buf(), path.join("sled"), path.join("log")];
        let files: Vec<_> = dirs.iter().flat_map(|dir| files(dir)).collect();
        let file = &files[rng.below(files.len() as u64) as usize];
        match rng.below(3) {
            0 => std::fs::remove_file(file).unwrap(),
            1 => std::fs::write(file, b"").unwrap(),
            _ => modify_file(file, |bytes| {
                let position = rng.below(bytes.len() as u64) as usize;
                bytes[position] ^= 0x10;
            }),
        }
    });
}
