//! Tests the checkpoint through its internals: installations, interruptions, legacy table names, and damage.

use std::os::unix::fs::FileExt;

use super::table::HEAD_KEY;
use super::topic_blocks::TopicBlock;
use super::*;
use crate::data_dir::Store;
use crate::encoding::encode;
use crate::fs::record_file::seal;
use crate::registry::event::{Event, MemberBatch, Proposal};
use crate::registry::rows::Row;

/// A registry with this many topics.
fn registry(topics: u64) -> RegistrationDb {
    let events = (0..topics).map(|number| Event::CreateTopic {
        topic: format!("topic-{number}"),
    });
    let mut db = RegistrationDb::new();
    db.apply(&proposal(1, events.collect())).unwrap();
    db
}

fn install(store: &CheckpointStore, topics: u64) {
    let db = registry(topics);
    let applied_state = topics.to_be_bytes();
    store.install(&db, &applied_state).unwrap();
}

fn assert_topic_count(store: &CheckpointStore, topics: u64) {
    let loaded = store.load().unwrap().unwrap();
    assert_eq!(loaded.applied_state, topics.to_be_bytes());
    assert_eq!(loaded.db.state_hash(), registry(topics).state_hash());
}

#[test]
fn an_installation_replaces_everything() {
    let dir = tempfile::tempdir().unwrap();
    let data_dir = Store::open(dir.path()).unwrap();
    let store = data_dir.checkpoint();
    for topics in [1000, 3] {
        install(&store, topics);
        assert_topic_count(&store, topics);
    }
    drop((store, data_dir));
    assert_topic_count(&Store::open(dir.path()).unwrap().checkpoint(), 3);
}

#[test]
fn an_unfinished_installation_is_damage() {
    let dir = tempfile::tempdir().unwrap();
    let data_dir = Store::open(dir.path()).unwrap();
    let store = data_dir.checkpoint();
    install(&store, 3);
    store.reset(expendable::discard).unwrap();
    assert!(store.load().unwrap().is_none());
    for row in registry(1000).rows() {
        let (key, value) = (row.key(), row.value().unwrap());
        store.0.state.lock().table.rows.insert(&key, value).unwrap();
    }
    let error = store.load().unwrap_err();
    assert!(error.is_damage(), "{error}");
}

/// Format 8 gave each new table a number.
#[test]
fn a_table_with_a_number_is_found() {
    let dir = tempfile::tempdir().unwrap();
    let data_dir = Store::open(dir.path()).unwrap();
    let store = data_dir.checkpoint();
    let engine = store.0.state.lock().engine.clone();
    let number = seal(
        LEGACY_TABLE_NUMBER_KEY,
        &encode("a number", &7_u64).unwrap(),
    );
    let numbers = engine.table(TABLE_NAME).unwrap();
    numbers.insert(LEGACY_TABLE_NUMBER_KEY, number).unwrap();
    let mut table = RegistryTable::open(&engine, dir.path()).unwrap();
    table.write_all(&registry(5), &5_u64.to_be_bytes()).unwrap();
    drop((engine, numbers, table, store));
    data_dir.close().unwrap();
    let data_dir = Store::open(dir.path()).unwrap();
    assert_topic_count(&data_dir.checkpoint(), 5);
}

fn proposal(sequence: u64, events: Vec<Event>) -> Proposal {
    let batch = MemberBatch {
        member: 1,
        incarnation: 1,
        sequence,
        at: 0,
        events,
    };
    Proposal {
        batches: vec![batch],
        ..Proposal::default()
    }
}

fn write(store: &CheckpointStore, db: &RegistrationDb) {
    if let Some(write) = store.begin_write(db).unwrap() {
        write.finish().unwrap();
    }
}

/// Deletes a topic and creates it again while its first creation is still being written.
#[test]
fn changes_are_recorded_while_others_are_written() {
    let dir = tempfile::tempdir().unwrap();
    let data_dir = Store::open(dir.path()).unwrap();
    let store = data_dir.checkpoint();
    let mut db = RegistrationDb::new();
    let mut sequence = 0u64;
    let mut apply = |db: &mut RegistrationDb, events: Vec<Event>| {
        sequence += 1;
        let applied = db.apply(&proposal(sequence, events)).unwrap();
        let _is_due = store.record_changes(db, applied.changes, &sequence.to_be_bytes());
    };
    let topic = || "orders".to_string();
    let create = || Event::CreateTopic { topic: topic() };
    apply(
        &mut db,
        vec![Event::CreateTopic {
            topic: "first".into(),
        }],
    );
    write(&store, &db);
    apply(&mut db, vec![create()]);
    let first = store.begin_write(&db).unwrap().unwrap();
    apply(&mut db, vec![Event::DeleteTopic { topic: topic() }]);
    apply(&mut db, vec![create()]);
    std::thread::scope(|threads| {
        // Waits until the first changes are written.
        let second = threads.spawn(|| write(&store, &db));
        drop(first);
        second.join().unwrap();
    });
    let loaded = store.load().unwrap().unwrap();
    assert_eq!(loaded.db.state_hash(), db.state_hash());
    assert_eq!(loaded.applied_state, sequence.to_be_bytes());
}

#[test]
fn a_recreated_topic_leaves_no_stale_rows() {
    let dir = tempfile::tempdir().unwrap();
    let data_dir = Store::open(dir.path()).unwrap();
    let store = data_dir.checkpoint();
    let (mut db, mut sequence) = (RegistrationDb::new(), 0u64);
    let mut apply = |events: Vec<Event>| {
        sequence += 1;
        let applied = db.apply(&proposal(sequence, events)).unwrap();
        let applied_state = sequence.to_be_bytes();
        if store.record_changes(&db, applied.changes, &applied_state) {
            write(&store, &db);
        }
    };
    let topic = || "orders".to_string();
    let channels = (0..500).map(|number| Event::CreateChannel {
        topic: topic(),
        channel: format!("channel-{number}"),
    });
    apply(channels.collect());
    // Enough changes to trigger a write of the topic.
    apply(vec![
        Event::CreateTopic {
            topic: "more".into()
        };
        2
    ]);
    apply(
        (0..600)
            .map(|number| Event::CreateTopic {
                topic: format!("t{number}"),
            })
            .collect(),
    );
    apply(vec![Event::DeleteTopic { topic: topic() }]);
    apply(vec![Event::CreateTopic { topic: topic() }]);
    write(&store, &db);
    let loaded = store.load().unwrap().unwrap();
    assert_eq!(loaded.db.state_hash(), db.state_hash());
}

#[test]
fn missing_changed_and_added_rows_are_detected() {
    let dir = tempfile::tempdir().unwrap();
    let data_dir = Store::open(dir.path()).unwrap();
    let store = data_dir.checkpoint();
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
        let rows = store.0.state.lock().table.rows.clone();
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
    let dir = tempfile::tempdir().unwrap();
    let data_dir = Store::open(dir.path()).unwrap();
    let (store, files) = (data_dir.checkpoint(), data_dir.snapshots());
    install(&store, 1000);
    let (db, applied_state) = (registry(1000), 1000_u64.to_be_bytes());
    let snapshot = |index| {
        let frozen = store.freeze(&db, &applied_state).unwrap().unwrap();
        frozen.write_snapshot(&files, index)
    };
    snapshot(1).unwrap();
    // A page lost by sled shows up as missing rows.
    let rows = store.0.state.lock().table.rows.clone();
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
    assert_topic_count(&data_dir.checkpoint(), 1000);
}

/// sled reads a page when a write first needs it, so damage may surface long after the start.
#[test]
fn damage_detected_by_a_write_affects_only_the_tables() {
    type Damage = fn(&std::fs::File, u64) -> std::io::Result<()>;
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
        let dir = tempfile::tempdir().unwrap();
        let data_dir = Store::open(dir.path()).unwrap();
        install(&data_dir.checkpoint(), 3000);
        data_dir.close().unwrap();

        let data_dir = Store::open(dir.path()).unwrap();
        let store = data_dir.checkpoint();
        let file = std::fs::File::options()
            .write(true)
            .open(dir.path().join("sled/db"))
            .unwrap();
        damage(&file, file.metadata().unwrap().len()).unwrap();
        let mut db = registry(3000);
        let mut change = |sequence| {
            let events = (0..3000).map(|number| Event::CreateChannel {
                topic: format!("topic-{number}"),
                channel: format!("channel-{sequence}"),
            });
            let applied = db.apply(&proposal(sequence, events.collect())).unwrap();
            let _is_due = store.record_changes(&db, applied.changes, b"mark");
            let write = store.begin_write(&db);
            let written = write.and_then(|write| write.map_or(Ok(()), BatchWrite::finish));
            if let Err(error) = &written {
                assert!(matches!(error, Error::Corrupt { .. }), "{name}: {error:?}");
                store.replace_damaged(&db, b"mark").unwrap();
            }
            (written.is_ok(), db.state_hash())
        };
        assert!(!change(2).0, "{name}: the write needs no damaged page");
        let (written, state_hash) = change(3);
        assert!(written, "{name}: the new tables are damaged");
        assert_eq!(data_dir.log().write_failure(), None, "{name}");
        drop(store);
        data_dir.close().unwrap();
        let data_dir = Store::open(dir.path()).unwrap();
        let loaded = data_dir.checkpoint().load().unwrap().unwrap();
        assert_eq!(loaded.db.state_hash(), state_hash, "{name}");
    }
}

#[test]
fn tables_that_are_mostly_unused_are_rebuilt_after_a_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let data_dir = Store::open(dir.path()).unwrap();
    let store = data_dir.checkpoint();
    install(&store, 3);
    let (db, applied_state) = (registry(3), 3_u64.to_be_bytes());
    let engine = store.0.state.lock().engine.clone();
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
    assert_topic_count(&store, 3);
}

#[test]
fn only_the_owner_can_read_the_tables() {
    use std::os::unix::fs::PermissionsExt;
    let dir = tempfile::tempdir().unwrap();
    let _store = Store::open(dir.path()).unwrap();
    let mode = dir
        .path()
        .join(DIR)
        .metadata()
        .unwrap()
        .permissions()
        .mode();
    assert_eq!(mode & 0o777, 0o700);
}
