//! Tests the checkpoint through its internals: installations, interruptions, legacy table names, and damage.

use std::os::unix::fs::FileExt;

use super::parcels::Parcel;
use super::table::HEAD_KEY;
use super::*;
use crate::disk::record_file::seal;
use crate::encoding::encode;
use crate::registry::event::{Event, MemberBatch, Proposal};
use crate::registry::rows::Row;
use crate::store::Store;

/// A registry with this many topics.
fn registry(topics: u64) -> RegistrationDb {
    let events = (0..topics).map(|number| Event::CreateTopic {
        topic: format!("topic-{number}"),
    });
    let mut db = RegistrationDb::new();
    db.apply(&proposal(1, events.collect())).unwrap();
    db
}

fn install(store: &RegistrationStore, topics: u64) {
    let db = registry(topics);
    let mark = topics.to_be_bytes();
    store.install(&db, &mark).unwrap();
}

fn assert_holds(store: &RegistrationStore, topics: u64) {
    let loaded = store.load().unwrap().unwrap();
    assert_eq!(loaded.mark, topics.to_be_bytes());
    assert_eq!(loaded.db.state_hash(), registry(topics).state_hash());
}

#[test]
fn an_installation_replaces_everything() {
    let folder = tempfile::tempdir().unwrap();
    let opened = Store::open(folder.path()).unwrap();
    let store = opened.registrations();
    for topics in [1000, 3] {
        install(&store, topics);
        assert_holds(&store, topics);
    }
    drop((store, opened));
    assert_holds(&Store::open(folder.path()).unwrap().registrations(), 3);
}

#[test]
fn an_unfinished_installation_is_damage() {
    let folder = tempfile::tempdir().unwrap();
    let opened = Store::open(folder.path()).unwrap();
    let store = opened.registrations();
    install(&store, 3);
    store.start_over(expendable::discard).unwrap();
    assert!(store.load().unwrap().is_none());
    for row in registry(1000).rows() {
        let (key, value) = (row.key(), row.value().unwrap());
        store
            .0
            .current
            .lock()
            .table
            .rows
            .insert(&key, value)
            .unwrap();
    }
    let error = store.load().unwrap_err();
    assert!(error.is_damage(), "{error}");
}

/// Format 8 gave each new table a number.
#[test]
fn a_table_with_a_number_is_found() {
    let folder = tempfile::tempdir().unwrap();
    let opened = Store::open(folder.path()).unwrap();
    let store = opened.registrations();
    let engine = store.0.current.lock().engine.clone();
    let number = seal(NUMBER_KEY, &encode("a number", &7_u64).unwrap());
    let numbers = engine.table(TABLE).unwrap();
    numbers.insert(NUMBER_KEY, number).unwrap();
    let mut table = RegistryTable::open(&engine, folder.path()).unwrap();
    table.fill(&registry(5), &5_u64.to_be_bytes()).unwrap();
    drop((engine, numbers, table, store));
    opened.close().unwrap();
    let opened = Store::open(folder.path()).unwrap();
    assert_holds(&opened.registrations(), 5);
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

fn write(store: &RegistrationStore, db: &RegistrationDb) {
    if let Some(begun) = store.begin_write(db).unwrap() {
        begun.finish().unwrap();
    }
}

/// Deletes a topic and creates it again while its first creation is still being written.
#[test]
fn changes_are_noted_while_others_are_written() {
    let folder = tempfile::tempdir().unwrap();
    let opened = Store::open(folder.path()).unwrap();
    let store = opened.registrations();
    let mut db = RegistrationDb::new();
    let mut sequence = 0u64;
    let mut apply = |db: &mut RegistrationDb, events: Vec<Event>| {
        sequence += 1;
        let applied = db.apply(&proposal(sequence, events)).unwrap();
        let _is_due = store.note(db, applied.changes, &sequence.to_be_bytes());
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
    let begun = store.begin_write(&db).unwrap().unwrap();
    apply(&mut db, vec![Event::DeleteTopic { topic: topic() }]);
    apply(&mut db, vec![create()]);
    std::thread::scope(|threads| {
        // Waits until the first changes are written.
        let second = threads.spawn(|| write(&store, &db));
        drop(begun);
        second.join().unwrap();
    });
    let loaded = store.load().unwrap().unwrap();
    assert_eq!(loaded.db.state_hash(), db.state_hash());
    assert_eq!(loaded.mark, sequence.to_be_bytes());
}

#[test]
fn a_topic_that_was_deleted_and_came_back_leaves_nothing_behind() {
    let folder = tempfile::tempdir().unwrap();
    let opened = Store::open(folder.path()).unwrap();
    let store = opened.registrations();
    let (mut db, mut sequence) = (RegistrationDb::new(), 0u64);
    let mut apply = |events: Vec<Event>| {
        sequence += 1;
        let applied = db.apply(&proposal(sequence, events)).unwrap();
        let mark = sequence.to_be_bytes();
        if store.note(&db, applied.changes, &mark) {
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
fn missing_changed_and_added_rows_are_noticed() {
    let folder = tempfile::tempdir().unwrap();
    let opened = Store::open(folder.path()).unwrap();
    let store = opened.registrations();
    let topics = parcels::keys(0).start;
    let member = Row::Member(1, Default::default());
    let mut more = Parcel::default();
    let packed = registry(10).pack("topic-4").unwrap();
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
        let rows = store.0.current.lock().table.rows.clone();
        let damage = format!("{} {value:?}", key.escape_ascii());
        rows.batch([(key, value)]).unwrap();
        let error = store.load().expect_err(&damage);
        assert!(matches!(error, Error::Corrupt { .. }), "{error:?}");
    }
}

#[test]
fn no_row_has_a_key_of_the_table() {
    for key in [HEAD_KEY, NUMBER_KEY] {
        assert!(Row::decode(key, &[]).is_err());
    }
}

#[test]
fn damaged_tables_are_found_by_a_snapshot_and_written_anew() {
    let folder = tempfile::tempdir().unwrap();
    let opened = Store::open(folder.path()).unwrap();
    let (store, files) = (opened.registrations(), opened.snapshots());
    install(&store, 1000);
    let (db, mark) = (registry(1000), 1000_u64.to_be_bytes());
    let snapshot = |index| {
        let frozen = store.freeze(&db, &mark).unwrap().unwrap();
        frozen.write_to(&files, index)
    };
    snapshot(1).unwrap();
    // A page lost by sled shows up as missing rows.
    let rows = store.0.current.lock().table.rows.clone();
    let lost = parcels::keys(0).start;
    rows.batch([(lost, None)]).unwrap();
    let error = snapshot(2).unwrap_err();
    assert!(error.is_damage(), "{error}");
    assert_eq!(files.newest(), Some(1));

    store.replace_damaged(&db, &mark).unwrap();
    assert!(folder.path().join("sled.damaged").exists());
    snapshot(2).unwrap();
    assert_eq!(files.newest(), Some(2));
    drop((store, rows, files, opened));
    let opened = Store::open(folder.path()).unwrap();
    assert_holds(&opened.registrations(), 1000);
}

/// sled reads a page when a write first needs it, so damage may surface long after the start.
#[test]
fn damage_that_a_write_finds_costs_only_the_tables() {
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
        let folder = tempfile::tempdir().unwrap();
        let opened = Store::open(folder.path()).unwrap();
        install(&opened.registrations(), 3000);
        opened.close().unwrap();

        let opened = Store::open(folder.path()).unwrap();
        let store = opened.registrations();
        let file = std::fs::File::options()
            .write(true)
            .open(folder.path().join("sled/db"))
            .unwrap();
        damage(&file, file.metadata().unwrap().len()).unwrap();
        let mut db = registry(3000);
        let mut change = |sequence| {
            let events = (0..3000).map(|number| Event::CreateChannel {
                topic: format!("topic-{number}"),
                channel: format!("channel-{sequence}"),
            });
            let applied = db.apply(&proposal(sequence, events.collect())).unwrap();
            let _is_due = store.note(&db, applied.changes, b"mark");
            let begun = store.begin_write(&db);
            let written = begun.and_then(|begun| begun.map_or(Ok(()), Writing::finish));
            if let Err(error) = &written {
                assert!(matches!(error, Error::Corrupt { .. }), "{name}: {error:?}");
                store.replace_damaged(&db, b"mark").unwrap();
            }
            (written.is_ok(), db.state_hash())
        };
        assert!(!change(2).0, "{name}: the write needs no damaged page");
        let (written, state_hash) = change(3);
        assert!(written, "{name}: the new tables are damaged");
        assert_eq!(opened.log().failure(), None, "{name}");
        drop(store);
        opened.close().unwrap();
        let opened = Store::open(folder.path()).unwrap();
        let loaded = opened.registrations().load().unwrap().unwrap();
        assert_eq!(loaded.db.state_hash(), state_hash, "{name}");
    }
}
