//! Tests that a rebuild of the tables loses nothing if a crash interrupts it, or if the disk runs full.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // a test says what it expects
#![allow(unreachable_pub)] // the modules are a test's, nothing else sees them

mod support;

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use raftlookupd_storage::data_dir::Store;
use raftlookupd_storage::event::Event;
use raftlookupd_storage::{Error, Result};
use raftlookupd_test_kit::random::Random;
use raftlookupd_test_kit::skip::skip;
use raftlookupd_test_kit::small_disk::SmallDisk;
use support::{RegistryDriver, append, attach, claim, copy_dir, entry, load, modify_file, remove};
use tempfile::TempDir;

/// The tests take turns, because the `mount` process would briefly inherit the other test's file locks.
static TURN: Mutex<()> = Mutex::new(());

const PAGE_BYTES: usize = 4096;

/// The file of the snapshot that a member which is one batch ahead has sent.
const RECEIVED_SNAPSHOT: &str = "snapshots/0000000000000002.snapshot";

/// A sparse file that sled counts towards its size, so that the tables are mostly unused.
const GARBAGE: &str = "sled/blobs/0";

/// The occasions on which the tables are rebuilt.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Rebuild {
    Install,
    /// A start finds a received snapshot that is newer than the tables, and sets the tables aside.
    InstallAtStart,
    /// A running member replaces damaged tables.
    Replace,
    Shrink,
    ShrinkAtStart,
}

/// The events of the batch in this entry. The received batch has so many rows that a rebuild writes them in several
/// steps, and so many bytes that they take several of sled's segments, and more space than the old tables free.
fn events(index: u64) -> Vec<Event> {
    let topics = if index == 2 { 2100 } else { 1 };
    let claims = (0..topics).map(|n| claim(&format!("{index}-{n:0200}"), Some("channel")));
    [attach()].into_iter().chain(claims).collect()
}

/// A closed data path with one batch in a snapshot file and another in the log. Its tables have both.
struct Fixture {
    dir: TempDir,
    /// The state hash after both batches.
    state_hash: u128,
    /// The registry in the received snapshot.
    received: RegistryDriver,
}

impl Fixture {
    fn write() -> Fixture {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(&dir.path().join("ahead")).unwrap();
        let mut driver = RegistryDriver::default();
        append(&store.log(), vec![entry(0, 8), entry(1, 8)]);
        driver.apply(&store.checkpoint(), events(0));
        driver.snapshot(&store);
        store.log().purge(0, b"").unwrap();
        driver.apply(&store.checkpoint(), events(1));
        driver.write(&store.checkpoint());
        store.close().unwrap();
        let state_hash = driver.db.state_hash();
        copy_dir(&dir.path().join("ahead"), &dir.path().join("intact"));
        let store = Store::open(&dir.path().join("ahead")).unwrap();
        driver.apply(&store.checkpoint(), events(2));
        driver.snapshot(&store);
        Fixture {
            dir,
            state_hash,
            received: driver,
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Copies the data path to `path`, and rebuilds its tables. Calls `before` right before the rebuild.
    fn rebuild(&self, rebuild: Rebuild, path: &Path, before: impl FnOnce()) -> Result<()> {
        copy_dir(&self.path("intact"), path);
        let receive = || {
            let sent = self.path("ahead").join(RECEIVED_SNAPSHOT);
            fs::copy(sent, path.join(RECEIVED_SNAPSHOT)).unwrap();
        };
        if rebuild == Rebuild::InstallAtStart {
            receive();
        }
        let store = Store::open(path).unwrap();
        let checkpoint = store.checkpoint();
        let loaded = checkpoint.load().unwrap().unwrap();
        let driver = RegistryDriver::resume(loaded.db, Some(loaded.applied_state));
        match rebuild {
            Rebuild::Install => receive(),
            Rebuild::Shrink | Rebuild::ShrinkAtStart => {
                let garbage = File::create(path.join(GARBAGE)).unwrap();
                garbage.set_len(16 << 20).unwrap();
                driver.snapshot(&store);
            }
            Rebuild::InstallAtStart | Rebuild::Replace => {}
        }
        before();
        match rebuild {
            Rebuild::Install => {
                checkpoint.install(&self.received.db, &self.received.applied_state())
            }
            Rebuild::Replace => checkpoint.replace_damaged(&driver.db, &driver.applied_state()),
            Rebuild::Shrink => checkpoint.shrink_if_due(&driver.db, &driver.applied_state()),
            Rebuild::InstallAtStart | Rebuild::ShrinkAtStart => load(&store).map(drop),
        }
    }

    /// Checks that a start recovers everything, and leaves tables that the next start can use. Removes the data path.
    fn check_recovery(&self, rebuild: Rebuild, path: &Path) {
        let expected = match rebuild {
            Rebuild::Install | Rebuild::InstallAtStart => self.received.db.state_hash(),
            _ => self.state_hash,
        };
        let store = Store::open(path).unwrap();
        let loaded = load(&store).unwrap();
        let mut driver = RegistryDriver::resume(loaded.db, loaded.applied_state);
        let entries = store.log().read(driver.applied, u64::MAX, usize::MAX);
        for (index, _) in entries.unwrap() {
            driver.apply(&store.checkpoint(), events(index));
        }
        assert_eq!(driver.db.state_hash(), expected);
        driver.write(&store.checkpoint());
        store.close().unwrap();
        let loaded = load(&Store::open(path).unwrap()).unwrap();
        assert_eq!(loaded.rebuild_reason, None);
        assert_eq!(loaded.db.state_hash(), expected);
        fs::remove_dir_all(path).unwrap();
    }
}

/// Shrinking removes the old tables first, so a crash would lose the purged entries.
#[test]
fn a_start_does_not_shrink_tables_that_are_the_only_copy() {
    let _turn = TURN.lock();
    let fixture = Fixture::write();
    for is_only_copy in [false, true] {
        let path = fixture.path("started");
        let damage_snapshots = || {
            if is_only_copy {
                for file in fs::read_dir(path.join("snapshots")).unwrap() {
                    modify_file(&file.unwrap().path(), |bytes| {
                        *bytes.last_mut().unwrap() ^= 1;
                    });
                }
            }
        };
        fixture
            .rebuild(Rebuild::ShrinkAtStart, &path, damage_snapshots)
            .unwrap();
        assert_eq!(path.join(GARBAGE).exists(), is_only_copy);
        fixture.check_recovery(Rebuild::ShrinkAtStart, &path);
    }
}

/// Removes the files of a directory whose bits are set in `subset`, in the order of their names.
fn remove_subset(dir: &Path, subset: u32) {
    let files = fs::read_dir(dir).unwrap();
    let mut files: Vec<_> = files.map(|file| file.unwrap().path()).collect();
    files.sort();
    for (bit, file) in files.iter().enumerate() {
        if subset & (1 << bit) != 0 {
            remove(file);
        }
    }
}

/// The states are composed of the files before and after a real rebuild. A power failure can keep any of the changes
/// that are not synced, so no order is assumed. All rebuilds take the same steps, so two of them share the states.
#[test]
fn a_crash_at_any_point_of_a_rebuild_loses_nothing() {
    let _turn = TURN.lock();
    let fixture = Fixture::write();
    let crash = |state: &str, rebuild, from: &Path, change: &dyn Fn(&Path)| {
        println!("{rebuild:?}: {state}");
        let path = fixture.path("crashed");
        copy_dir(from, &path);
        change(&path.join("sled"));
        fixture.check_recovery(rebuild, &path);
    };
    let run = |rebuild| {
        let [before, after] =
            ["before", "after"].map(|name| fixture.path(&format!("{name}-{rebuild:?}")));
        fixture
            .rebuild(rebuild, &after, || copy_dir(&after, &before))
            .unwrap();
        (before, after)
    };
    let subsets = |path: &Path| 1..1 << fs::read_dir(path.join("sled")).unwrap().count();

    let (before, after) = run(Rebuild::Replace);
    for subset in subsets(&before) {
        let state = format!("the old files {subset:b} are gone");
        crash(&state, Rebuild::Replace, &before, &|sled| {
            let aside = sled.with_extension("damaged");
            copy_dir(sled, &aside);
            remove_subset(&aside, !subset);
            remove_subset(sled, subset);
        });
    }
    for subset in subsets(&after) {
        let state = format!("the new files {subset:b} are missing");
        crash(&state, Rebuild::Replace, &after, &|sled| {
            remove_subset(sled, subset);
        });
    }

    let (before, after) = run(Rebuild::Install);
    crash("nothing is removed", Rebuild::Install, &before, &|_| {});
    crash("all is removed", Rebuild::Install, &before, &remove);
    let whole = fs::read(after.join("sled/db")).unwrap();
    let last = whole.iter().rposition(|byte| *byte != 0).unwrap();
    let mut rng = Random(1);
    // The first bytes create the empty table, and the last ones complete the head row.
    let random = [200, last, last].map(|end| rng.below(end as u64) as usize);
    for at in random.into_iter().chain([last]) {
        let mut with_hole = whole.clone();
        let page = with_hole.chunks_mut(PAGE_BYTES).nth(at / PAGE_BYTES);
        page.unwrap().fill(0);
        for (damage, bytes) in [("ends", &whole[..at]), ("lacks a page", &with_hole)] {
            let state = format!("the new file {damage} at {at}");
            crash(&state, Rebuild::Install, &after, &|sled| {
                fs::write(sled.join("db"), bytes).unwrap();
            });
        }
    }
}

#[test]
#[ignore = "needs root, so it runs in the second tier"]
fn a_disk_that_runs_full_during_a_rebuild_loses_nothing() {
    let _turn = TURN.lock();
    let Some(disk) = SmallDisk::mount() else {
        return skip("run as root on Linux, to mount a small file system");
    };
    let fixture = Fixture::write();
    let path = disk.dir.join("data");
    // sled writes its configuration to the first page, and the empty table to the second.
    for (rebuild, free_pages, fails) in [
        (Rebuild::Replace, 0, true),
        (Rebuild::Replace, 1, true),
        (Rebuild::Install, 0, true),
        // A start does without tables that do not fit.
        (Rebuild::InstallAtStart, 2, false),
        (Rebuild::InstallAtStart, 160, false),
        // A running member postpones the shrinking, and keeps its tables.
        (Rebuild::Shrink, 0, false),
        // A start shrinks the tables in the space that the old ones free.
        (Rebuild::ShrinkAtStart, 0, false),
    ] {
        let fill = || disk.fill((free_pages * PAGE_BYTES) as u64);
        let rebuilt = fixture.rebuild(rebuild, &path, fill);
        println!("{rebuild:?} with {free_pages} free pages: {rebuilt:?}");
        // A member waits for space only if the error is a shortage.
        assert_eq!(
            rebuilt.err().map(|error| error.is_shortage()),
            fails.then_some(true)
        );
        assert_eq!(path.join(GARBAGE).exists(), rebuild == Rebuild::Shrink);
        // The first start may get some space from the log.
        for _ in 0..2 {
            disk.fill(0);
            let error = Store::open(&path).and_then(|store| load(&store)).err();
            assert!(error.as_ref().is_none_or(Error::is_shortage), "{error:?}");
        }
        disk.free_space();
        fixture.check_recovery(rebuild, &path);
    }
}
