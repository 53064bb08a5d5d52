//! Tests the checkpoint through its internals: installations, interruptions, legacy table names, and damage.

use std::io::ErrorKind;
use std::os::unix::fs::{FileExt, MetadataExt};

use tempfile::TempDir;

use super::table::HEAD_KEY;
use super::topic_blocks::TopicBlock;
use super::*;
use crate::data_dir::Store;
use crate::encoding::encode;
use crate::fs::record_file::seal;
use crate::registry::event::Event;
use crate::registry::rows::Row;
use crate::tests::apply;

fn open() -> (TempDir, Store, CheckpointStore) {
    let dir = tempfile::tempdir().unwrap();
    let data_dir = Store::open(dir.path()).unwrap();
    let store = data_dir.checkpoint();
    (dir, data_dir, store)
}

fn rows_of(store: &CheckpointStore) -> Table {
    store.0.state.lock().tables().unwrap().table.rows.clone()
}

fn create_topic(name: &str) -> Event {
    Event::CreateTopic { topic: name.into() }
}

fn delete_topic(name: &str) -> Event {
    Event::DeleteTopic { topic: name.into() }
}

/// A registry with this many topics.
fn registry(topics: u64) -> RegistrationDb {
    let events = (0..topics).map(|number| create_topic(&format!("topic-{number}")));
    let mut db = RegistrationDb::new();
    apply(&mut db, events);
    db
}

/// An applied state that differs after each batch.
fn applied_state(db: &RegistrationDb) -> [u8; 16] {
    db.state_hash().to_be_bytes()
}

fn install(store: &CheckpointStore, topics: u64) -> RegistrationDb {
    let db = registry(topics);
    store.install(&db, &applied_state(&db)).unwrap();
    db
}

/// Applies events, and collects their changes. Returns whether a write is due.
fn record(store: &CheckpointStore, db: &mut RegistrationDb, events: Vec<Event>) -> bool {
    let changes = apply(db, events);
    store.record_changes(db, changes, &applied_state(db))
}

fn write(store: &CheckpointStore, db: &RegistrationDb) -> Result<()> {
    store.begin_write(db)?.map_or(Ok(()), BatchWrite::finish)
}

#[track_caller]
fn assert_holds(store: &CheckpointStore, db: &RegistrationDb) {
    let loaded = store.load().unwrap().unwrap();
    assert_eq!(loaded.applied_state, applied_state(db));
    assert_eq!(loaded.db.state_hash(), db.state_hash());
}

#[test]
fn an_installation_replaces_everything() {
    let (dir, data_dir, store) = open();
    for topics in [1000, 3] {
        assert_holds(&store, &install(&store, topics));
    }
    drop((store, data_dir));
    assert_holds(&Store::open(dir.path()).unwrap().checkpoint(), &registry(3));
}

#[test]
fn an_unfinished_installation_is_damage() {
    let (_dir, _data_dir, store) = open();
    install(&store, 3);
    store
        .replace(OldTables::Discard, &RegistrationDb::new(), None)
        .unwrap();
    assert!(store.load().unwrap().is_none());
    for row in registry(1000).rows() {
        let (key, value) = (row.key(), row.value().unwrap());
        rows_of(&store).insert(&key, value).unwrap();
    }
    let error = store.load().unwrap_err();
    assert!(error.is_damage(), "{error}");
}

/// Format 8 gave each new table a number.
#[test]
fn a_table_with_a_number_is_found() {
    let (dir, data_dir, store) = open();
    let engine = store.0.state.lock().tables().unwrap().engine.clone();
    let number = seal(
        LEGACY_TABLE_NUMBER_KEY,
        &encode("a number", &7_u64).unwrap(),
    );
    let numbers = engine.table(TABLE_NAME).unwrap();
    numbers.insert(LEGACY_TABLE_NUMBER_KEY, number).unwrap();
    let mut table = RegistryTable::open(&engine, dir.path()).unwrap();
    let db = registry(5);
    table.write_all(&db, &applied_state(&db)).unwrap();
    drop((engine, numbers, table, store));
    data_dir.close().unwrap();
    let data_dir = Store::open(dir.path()).unwrap();
    assert_holds(&data_dir.checkpoint(), &db);
}

/// Deletes a topic and creates it again while its first creation is still being written.
#[test]
fn changes_are_recorded_while_others_are_written() {
    let (_dir, _data_dir, store) = open();
    let mut db = RegistrationDb::new();
    record(&store, &mut db, vec![create_topic("first")]);
    write(&store, &db).unwrap();
    record(&store, &mut db, vec![create_topic("orders")]);
    let first = store.begin_write(&db).unwrap().unwrap();
    record(&store, &mut db, vec![delete_topic("orders")]);
    record(&store, &mut db, vec![create_topic("orders")]);
    std::thread::scope(|threads| {
        // Waits until the first changes are written.
        let second = threads.spawn(|| write(&store, &db));
        drop(first);
        second.join().unwrap().unwrap();
    });
    assert_holds(&store, &db);
}

#[test]
fn a_recreated_topic_leaves_no_stale_rows() {
    let (_dir, _data_dir, store) = open();
    let mut db = RegistrationDb::new();
    let channels = (0..500).map(|number| Event::CreateChannel {
        topic: "orders".into(),
        channel: format!("channel-{number}"),
    });
    record(&store, &mut db, channels.collect());
    write(&store, &db).unwrap();
    record(&store, &mut db, vec![delete_topic("orders")]);
    record(&store, &mut db, vec![create_topic("orders")]);
    write(&store, &db).unwrap();
    assert_holds(&store, &db);
}

#[test]
fn missing_changed_and_added_rows_are_detected() {
    let (_dir, _data_dir, store) = open();
    let topics = topic_blocks::key_range(0).start;
    let member = Row::Member(1, Default::default());
    let mut more = TopicBlock::default();
    let packed = registry(10).encode_topic("topic-4").unwrap();
    more.add("topic-x", packed.as_deref()).unwrap();
    let (_, unknown_topic) = more.rows(0).next().unwrap();
    let damages: [(Vec<u8>, Option<Vec<u8>>); 7] = [
        (topics.clone(), None),
        (topics.clone(), Some(Vec::new())),
        (topics.clone(), Some(vec![1])),
        (topics, unknown_topic),
        (member.key(), Some(member.value().unwrap())),
        (HEAD_KEY.to_vec(), None),
        (HEAD_KEY.to_vec(), Some(vec![1; 20])),
    ];
    for (key, value) in damages {
        install(&store, 10);
        let rows = rows_of(&store);
        let damage = format!("{} {value:?}", key.escape_ascii());
        rows.apply_batch([(key, value)]).unwrap();
        let error = store.load().expect_err(&damage);
        assert!(matches!(error, Error::Corrupt { .. }), "{error:?}");
    }
}

#[test]
fn no_row_uses_a_reserved_key() {
    for key in [HEAD_KEY, LEGACY_TABLE_NUMBER_KEY] {
        assert!(Row::decode(key, &[]).is_err());
    }
}

#[test]
fn damaged_tables_are_detected_by_a_snapshot_and_rewritten() {
    let (dir, data_dir, store) = open();
    let files = data_dir.snapshots();
    let db = install(&store, 1000);
    let applied_state = applied_state(&db);
    let snapshot = |index| {
        let frozen = store.freeze(&db, &applied_state).unwrap().unwrap();
        frozen.write_snapshot(&files, index)
    };
    snapshot(1).unwrap();
    // A page lost by sled shows up as missing rows.
    let rows = rows_of(&store);
    let lost = topic_blocks::key_range(0).start;
    rows.apply_batch([(lost, None)]).unwrap();
    let error = snapshot(2).unwrap_err();
    assert!(error.is_damage(), "{error}");
    assert_eq!(files.newest(), Some(1));

    store.replace_damaged(&db, &applied_state).unwrap();
    assert!(dir.path().join("sled.damaged").exists());
    snapshot(2).unwrap();
    assert_eq!(files.newest(), Some(2));
    drop((store, rows, files, data_dir));
    let data_dir = Store::open(dir.path()).unwrap();
    assert_holds(&data_dir.checkpoint(), &db);
}

/// sled reads a page when a write first needs it, so damage may surface long after the start.
#[test]
fn damage_detected_by_a_write_affects_only_the_tables() {
    type Damage = fn(&File, u64) -> std::io::Result<()>;
    let damages: [(&str, Damage); 3] = [
        ("zeros", |file, length| {
            file.write_all_at(&vec![0; length as usize], 0)
        }),
        ("garbage", |file, length| {
            file.write_all_at(&vec![0xA5; length as usize], 0)
        }),
        ("cut", |file, _| file.set_len(0)),
    ];
    for (name, damage) in damages {
        let (dir, data_dir, store) = open();
        let mut db = install(&store, 3000);
        drop(store);
        data_dir.close().unwrap();

        let data_dir = Store::open(dir.path()).unwrap();
        let store = data_dir.checkpoint();
        let path = dir.path().join("sled/db");
        let file = File::options().write(true).open(path).unwrap();
        damage(&file, file.metadata().unwrap().len()).unwrap();
        let mut change = |channel: &str| {
            let events = (0..3000).map(|number| Event::CreateChannel {
                topic: format!("topic-{number}"),
                channel: channel.into(),
            });
            record(&store, &mut db, events.collect());
            write(&store, &db).inspect_err(|error| {
                assert!(matches!(error, Error::Corrupt { .. }), "{name}: {error:?}");
                store.replace_damaged(&db, &applied_state(&db)).unwrap();
            })
        };
        assert!(change("a").is_err(), "{name}: no damaged page is read");
        assert!(change("b").is_ok(), "{name}: the new tables are damaged");
        assert_eq!(data_dir.log().write_failure(), None, "{name}");
        drop(store);
        data_dir.close().unwrap();
        assert_holds(&Store::open(dir.path()).unwrap().checkpoint(), &db);
    }
}

#[test]
fn tables_that_are_mostly_unused_are_rebuilt_after_a_snapshot() {
    let (_dir, data_dir, store) = open();
    let db = install(&store, 3);
    let applied_state = applied_state(&db);
    let engine = store.0.state.lock().tables().unwrap().engine.clone();
    let garbage = engine.table("garbage").unwrap();
    for key in 0..MIN_SHRINKABLE_TABLES_BYTES / 4000 + 1 {
        garbage.insert(&key.to_be_bytes(), vec![1; 4000]).unwrap();
    }
    engine.sync().unwrap();
    let is_small_after_shrinking = || {
        store.shrink_if_due(&db, &applied_state).unwrap();
        store.disk_bytes().unwrap() <= MIN_SHRINKABLE_TABLES_BYTES
    };
    assert!(!is_small_after_shrinking(), "without a snapshot");
    let freeze = || store.freeze(&db, &applied_state).unwrap().unwrap();
    freeze().write_snapshot(&data_dir.snapshots(), 1).unwrap();
    let frozen = freeze();
    assert!(!is_small_after_shrinking(), "while they are frozen");
    drop(frozen);
    assert!(is_small_after_shrinking());
    assert_holds(&store, &db);
}

#[test]
fn only_the_owner_can_read_the_tables() {
    let (dir, _data_dir, _store) = open();
    let mode = dir.path().join(DIR).metadata().unwrap().mode();
    assert_eq!(mode & 0o777, 0o700);
}

#[test]
fn changes_are_not_written_while_a_snapshot_reads_the_tables() {
    let (_dir, _data_dir, store) = open();
    let mut db = install(&store, 1);
    let frozen = store.freeze(&db, &applied_state(&db)).unwrap();
    record(&store, &mut db, vec![create_topic("later")]);
    assert!(store.begin_write(&db).unwrap().is_none());
    drop(frozen);
    write(&store, &db).unwrap();
    assert_holds(&store, &db);
}

#[test]
fn tables_that_are_given_up_keep_their_files_and_collect_nothing_until_the_rewrite() {
    let (dir, data_dir, store) = open();
    let mut db = install(&store, 3);
    let full = Error::io("write", dir.path())(ErrorKind::StorageFull.into());
    let failed = close_if_failed(&store.0.gate, Err::<(), _>(full));
    store
        .0
        .give_up_if_short(&mut store.0.state.lock(), failed)
        .unwrap_err();
    assert!(store.is_given_up() && !store.are_files_missing());
    assert_eq!(data_dir.log().write_failure(), None);

    let many = (0..5000).map(|number| create_topic(&format!("new-{number}")));
    assert!(!record(&store, &mut db, many.collect()));
    assert!(store.0.state.lock().dirty.is_none());
    assert!(store.begin_write(&db).unwrap().is_none());

    store.install(&db, &applied_state(&db)).unwrap();
    assert!(!store.is_given_up() && !dir.path().join("sled.damaged").exists());
    assert_holds(&store, &db);
}

#[test]
fn on_an_almost_full_disk_tables_are_rewritten_only_if_that_frees_space() {
    let (dir, _data_dir, store) = open();
    install(&store, 3);
    store.0.give_up(&mut store.0.state.lock(), &"a test");
    assert!(store.request_rewrite_if_it_fits(true));
    assert!(!store.request_rewrite_if_it_fits(false) && !store.take_rewrite_request());

    let unused = File::create(dir.path().join(DIR).join("blobs/1")).unwrap();
    unused.set_len(10 << 20).unwrap();
    assert!(store.request_rewrite_if_it_fits(false) && store.take_rewrite_request());
}

#[test]
fn the_only_copy_of_the_registry_stays_until_a_snapshot_from_memory_is_durable() {
    type Replace = fn(&CheckpointStore, &RegistrationDb, &[u8]) -> Result<()>;
    for replace in [
        CheckpointStore::install as Replace,
        CheckpointStore::replace_damaged,
    ] {
        let (dir, data_dir, store) = open();
        let (snapshots, old) = (data_dir.snapshots(), install(&store, 3));
        let take_snapshot = |db: &RegistrationDb, index| {
            let frozen = store.freeze(db, &applied_state(db)).unwrap().unwrap();
            frozen.write_snapshot(&snapshots, index).unwrap();
        };
        take_snapshot(&old, 1);
        data_dir.log().purge(1, b"").unwrap();
        // Nothing has noticed yet that the file is gone.
        std::fs::remove_dir_all(dir.path().join(crate::snapshot::DIR)).unwrap();
        let marker = dir.path().join(DIR).join("blobs/1");
        std::fs::write(&marker, b"").unwrap();

        let new = registry(5);
        replace(&store, &new, &applied_state(&new)).unwrap();
        assert!(store.is_given_up() && marker.exists());

        take_snapshot(&new, 2);
        assert_eq!(snapshots.load(2).unwrap().db.state_hash(), new.state_hash());
        assert!(store.is_given_up() && marker.exists());
        replace(&store, &new, &applied_state(&new)).unwrap();
        assert!(!store.is_given_up() && !marker.exists());
        assert_holds(&store, &new);
    }
}
