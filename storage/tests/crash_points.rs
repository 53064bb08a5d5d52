//! Tests with random crashes that snapshot and log always have everything acknowledged, whatever
//! happens to the tables.
//!
//! A scenario appends, applies, takes snapshots, purges up to them, and installs snapshots of a member that is ahead.
//! In between, the data path is copied in states that a crash may leave; the copies are opened, and the log is
//! replayed. Some copies have a damaged log, which must either be refused or lack nothing.

use std::fs;
use std::path::{Path, PathBuf};

use crate::support::{
    RegistryDriver, append, attach, changed_copy, claim, copy_dir, flush, load, open_with_repair,
    release, remove, repetitions,
};
use raftlookupd_storage::Error;
use raftlookupd_storage::data_dir::Store;
use raftlookupd_storage::encoding::{decode, encode};
use raftlookupd_storage::event::Event;
use raftlookupd_test_kit::random::Random;
use tempfile::TempDir;

const STEPS: u64 = 40;

/// One in this many steps is followed by crashes.
const STEPS_PER_CRASH: u64 = 6;

/// The number of damaged logs at each crash.
const DAMAGED_LOGS_PER_CRASH: u64 = 3;

struct Scenario {
    rng: Random,
    dir: TempDir,
    store: Store,
    driver: RegistryDriver,
    /// The events of each batch, and the state hash after it. Batch `n` is entry `n - 1`.
    history: Vec<(Vec<Event>, u128)>,
    /// The number of batches acknowledged here.
    acknowledged: u64,
    /// The tables at an earlier crash, which a power failure may bring back.
    older_tables: Option<PathBuf>,
    crashes: u64,
    /// The numbers of damaged logs that were repaired from a snapshot, and of those that were refused.
    repaired: u64,
    refused: u64,
}

impl Scenario {
    fn begin(seed: u64) -> Scenario {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(&dir.path().join("data")).unwrap();
        load(&store).unwrap();
        Scenario {
            rng: Random(seed),
            dir,
            store,
            driver: RegistryDriver::default(),
            history: Vec::new(),
            acknowledged: 0,
            older_tables: None,
            crashes: 0,
            repaired: 0,
            refused: 0,
        }
    }

    fn step(&mut self) {
        match self.rng.below(12) {
            0..=6 => self.append_and_apply(),
            7 | 8 if self.driver.applied > 0 => self.driver.snapshot(&self.store),
            9 | 10 => self.purge(),
            11 => self.install(),
            _ => {}
        }
        if self.rng.below(STEPS_PER_CRASH) == 0 {
            self.crash();
        }
    }

    fn events(&mut self) -> Vec<Event> {
        let mut events = vec![attach()];
        for _ in 0..self.rng.below(200) {
            let topic = format!("topic-{}", self.rng.below(300));
            events.push(match self.rng.below(4) {
                0 => release(&topic),
                _ => claim(&topic, Some("channel")),
            });
        }
        events
    }

    fn append_and_apply(&mut self) {
        let events = self.events();
        let encoded = encode("events", &events).unwrap();
        append(&self.store.log(), vec![(self.driver.applied, encoded)]);
        self.driver.apply(&self.store.checkpoint(), events.clone());
        self.history.push((events, self.driver.db.state_hash()));
        self.acknowledged = self.driver.applied;
    }

    /// Purges the log as a member does: up to the second newest snapshot.
    fn purge(&mut self) {
        if let Some(up_to) = self.store.snapshots().second_newest()
            && self.store.log().purged_index() < Some(up_to)
        {
            self.store.log().purge(up_to, b"").unwrap();
            flush(&self.store.log());
        }
    }

    /// Installs a snapshot of a member that is ahead.
    fn install(&mut self) {
        let dir = tempfile::tempdir().unwrap();
        let ahead = Store::open(dir.path()).unwrap();
        let mut driver = RegistryDriver::default();
        for (events, _) in self.history.clone() {
            driver.apply(&ahead.checkpoint(), events);
        }
        for _ in 0..3 {
            let events = self.events();
            driver.apply(&ahead.checkpoint(), events.clone());
            self.history.push((events, driver.db.state_hash()));
        }
        driver.snapshot(&ahead);
        let last = driver.applied - 1;
        let (mut sent, _) = ahead.snapshots().open_checked(last).unwrap();

        let snapshots = self.store.snapshots();
        let mut received = snapshots.create_receive_file().unwrap();
        std::io::copy(&mut sent, &mut received).unwrap();
        self.crash();
        let decoded = snapshots.read_received(&mut received).unwrap();
        let checkpoint = self.store.checkpoint();
        checkpoint
            .install(&decoded.db, &decoded.applied_state)
            .unwrap();
        self.crash();
        snapshots.install_received(&mut received, last).unwrap();
        self.crash();
        self.store.log().purge(last, b"").unwrap();
        flush(&self.store.log());
        // The snapshot counts as received: from here on, the old log is no longer needed.
        self.acknowledged = driver.applied;
        self.driver = driver;
    }

    /// Opens copies in the states that a crash may leave at this moment.
    fn crash(&mut self) {
        let copies = self.dir.path().join("copies");
        let as_is = copies.join("as-is");
        copy_dir(&self.dir.path().join("data"), &as_is);
        let copy = |name: &str, change: &dyn Fn(&Path)| {
            self.check(name, changed_copy(&as_is, change).path());
        };
        copy("without-tables", &|path| remove(&path.join("sled")));
        copy("unfinished", &|path| {
            fs::write(path.join("snapshots/written.tmp"), b"half").unwrap();
            fs::write(path.join("sled/snap.00000000FF.generating"), b"").unwrap();
        });
        if let Some(older) = &self.older_tables {
            copy("older-tables", &|path| {
                fs::remove_dir_all(path.join("sled")).unwrap();
                copy_dir(older, &path.join("sled"));
            });
        }
        let purged = self.store.log().purged_index();
        let snapshots = self.store.snapshots();
        if let Some(newest) = snapshots.newest()
            && snapshots.second_newest() >= purged
        {
            copy("without-newest", &|path| {
                fs::remove_dir_all(path.join("sled")).unwrap();
                let newest = path.join(format!("snapshots/{newest:016}.snapshot"));
                fs::write(newest, b"damaged").unwrap();
            });
        }
        let older = self.dir.path().join(format!("older-{}", self.crashes));
        copy_dir(&as_is.join("sled"), &older);
        self.older_tables = Some(older);
        self.check("as-is", &as_is);
        // The copy was closed, so its hard state is up to date.
        self.damage_log(&as_is, &copies.join("damaged-log"));
        fs::remove_dir_all(copies).unwrap();
        self.crashes += 1;
    }

    fn damage_log(&mut self, good: &Path, path: &Path) {
        for _ in 0..DAMAGED_LOGS_PER_CRASH {
            copy_dir(good, path);
            let mut files: Vec<_> = fs::read_dir(path.join("log"))
                .unwrap()
                .map(|file| file.unwrap().path())
                .collect();
            files.sort();
            let file = &files[self.rng.below(files.len() as u64) as usize];
            let mut data = fs::read(file).unwrap();
            let used = 1 + data.iter().rposition(|byte| *byte != 0).unwrap();
            let from = self.rng.below(used as u64) as usize;
            match self.rng.below(3) {
                0 => data[from] ^= 4,
                1 => data[from..used.min(from + 512)].fill(0),
                _ => data[from..used.min(from + 4096)].fill(0xA5),
            }
            fs::write(file, data).unwrap();
            match open_with_repair(path) {
                Ok(store) => {
                    self.repaired += u64::from(store.log_was_repaired());
                    self.check_opened("damaged-log", store, path);
                }
                Err(Error::Corrupt { .. }) => self.refused += 1,
                Err(error) => panic!("{error}"),
            }
            fs::remove_dir_all(path).unwrap();
        }
    }

    fn check(&self, name: &str, path: &Path) {
        let store = Store::open(path).unwrap_or_else(|error| panic!("{name}: {error}"));
        self.check_opened(name, store, path);
    }

    fn check_opened(&self, name: &str, store: Store, path: &Path) {
        let loaded = load(&store).unwrap_or_else(|error| panic!("{name}: {error}"));
        let mut driver = RegistryDriver::resume(loaded.db, loaded.applied_state);
        let entries = store.log().read(driver.applied, u64::MAX, usize::MAX);
        for (index, bytes) in entries.unwrap() {
            assert_eq!(index, driver.applied, "{name}: the log leaves a gap");
            let events = decode("events", &bytes).unwrap();
            driver.apply(&store.checkpoint(), events);
        }
        assert!(
            driver.applied >= self.acknowledged,
            "{name}: {} of {} acknowledged batches",
            driver.applied,
            self.acknowledged
        );
        let expected = driver
            .applied
            .checked_sub(1)
            .map_or(0, |last| self.history[last as usize].1);
        assert_eq!(driver.db.state_hash(), expected, "{name}");
        driver.write(&store.checkpoint());
        store.close().unwrap();
        if loaded.rebuild_reason.is_none() {
            return;
        }
        let store = open_with_repair(path).unwrap();
        let loaded = load(&store).unwrap();
        assert_eq!(loaded.db.state_hash(), expected, "{name}, again");
        assert_eq!(loaded.rebuild_reason, None, "{name}, again");
    }
}

#[test]
fn nothing_acknowledged_depends_on_the_tables() {
    for seed in 0..repetitions("CRASH_SEEDS", 1) {
        let mut scenario = Scenario::begin(seed);
        for _ in 0..STEPS {
            scenario.step();
        }
        scenario.crash();
        println!(
            "seed {seed}: {} batches, {} crashes, damaged logs: {} opened, {} refused",
            scenario.acknowledged, scenario.crashes, scenario.repaired, scenario.refused
        );
        assert!(scenario.acknowledged > 10 && scenario.crashes > 5);
        assert!(scenario.repaired > 0, "no damage was covered by a snapshot");
    }
}
