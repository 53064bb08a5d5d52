//! Tests opening a data path: what is refused, and with which message.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::support::{
    Case, append, assert_refused, changed_copy, copy_dir, entry, load, open, remove, vote,
};
use raftlookupd_storage::Error;
use raftlookupd_storage::data_dir::{DiskUsage, FORMAT_VERSION, MIN_FORMAT_VERSION, Store};
use raftlookupd_storage::record_file::RecordFile;
use raftlookupd_storage::wal::{LogValue, SystemDisk};

/// A store with entries up to `last` and a vote.
fn write_store(path: &Path, last: u64) {
    let (store, log) = open(path);
    let first = log.last_index().map_or(0, |index| index + 1);
    append(&log, (first..=last).map(|index| entry(index, 50)).collect());
    log.save_vote(vote(1)).unwrap();
    store.close().unwrap();
}

fn set_format(path: &Path, format: u32) {
    let file = RecordFile::new(path.join("format"));
    file.save(&format.to_be_bytes()).unwrap();
}

#[test]
fn a_new_path_is_created_for_its_owner_only() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("deeper/data");
    let store = Store::open(&path).unwrap();
    assert_eq!(store.data_path(), path);
    assert!(store.checkpoint().load().unwrap().is_none());
    assert!(DiskUsage::measure(&path).unwrap().total() > 0);
    assert_eq!(path.metadata().unwrap().mode() & 0o777, 0o700);
}

#[test]
fn a_second_process_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path()).unwrap();
    let error = Store::open(dir.path()).err().unwrap();
    assert!(matches!(error, Error::Locked { .. }), "{error:?}");
    assert!(error.to_string().contains("is in use by another process"));
    // A handle that outlives the store keeps the lock.
    let log = store.log();
    drop(store);
    assert!(matches!(Store::open(dir.path()), Err(Error::Locked { .. })));
    drop(log);
    Store::open(dir.path()).unwrap();
}

#[test]
fn an_unusable_path_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("file");
    std::fs::write(&file, b"").unwrap();
    for path in [file.clone(), file.join("below")] {
        let error = Store::open(&path).err().unwrap();
        assert!(matches!(error, Error::Io { .. }), "{error:?}");
        let expected = format!("cannot create {}", path.display());
        assert!(error.to_string().starts_with(&expected), "{error}");
    }
}

#[test]
fn other_formats_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    write_store(dir.path(), 3);
    set_format(dir.path(), FORMAT_VERSION + 1);
    let error = Store::open(dir.path()).err().unwrap();
    assert!(matches!(error, Error::NewerFormat { .. }), "{error:?}");
    let expected = format!(
        "has data of format {}, this version reads up to {FORMAT_VERSION}",
        FORMAT_VERSION + 1
    );
    assert!(error.to_string().contains(&expected), "{error}");
    set_format(dir.path(), MIN_FORMAT_VERSION - 1);
    let error = Store::open(dir.path()).err().unwrap();
    assert!(error.to_string().contains("raftlookupd import"), "{error}");
    set_format(dir.path(), FORMAT_VERSION);
    Store::open(dir.path()).unwrap();
}

/// All files below a directory, with their contents.
fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(self::files(&path));
        } else {
            files.insert(path.clone(), std::fs::read(path).unwrap());
        }
    }
    files
}

#[test]
fn a_path_that_is_refused_is_left_unchanged() {
    let dir = tempfile::tempdir().unwrap();
    let good = dir.path().join("good");
    write_store(&good, 3);
    std::fs::remove_file(good.join("LOCK")).unwrap();
    // Remains of a crash.
    std::fs::write(good.join("snapshots/written.tmp"), "x").unwrap();
    let segment = Path::new("log/0000000000000001.log");
    let cases: [Case<'_>; 5] = [
        ("an entry of another version", &|_| {}),
        ("an older format", &|path| {
            set_format(path, MIN_FORMAT_VERSION);
        }),
        ("a newer format", &|path| {
            set_format(path, FORMAT_VERSION + 1);
        }),
        ("a lost entry", &|path| {
            std::fs::write(path.join(segment), "").unwrap();
        }),
        ("a lost mark", &|path| remove(&path.join("mark"))),
    ];
    for (name, change) in cases {
        let path = dir.path().join(name);
        copy_dir(&good, &path);
        change(&path);
        let before = files(&path);
        for _ in 0..2 {
            let unknown = |value: LogValue<'_>| match value {
                LogValue::Entry(_) => Err(Error::Encoding {
                    what: "a log entry",
                    reason: "it is of another version".into(),
                }),
                _ => Ok(()),
            };
            let opened = Store::open_checked(&path, Arc::new(SystemDisk), |_| Ok(None), unknown);
            assert!(opened.is_err(), "{name}");
            assert!(files(&path) == before, "{name}: it was changed");
        }
    }
}

#[test]
fn the_whole_log_is_checked_only_before_its_format_is_raised() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path()).unwrap();
    // Each fills most of a segment.
    (0..3).for_each(|index| append(&store.log(), vec![entry(index, 3 << 20)]));
    store.close().unwrap();
    for (format, expected) in [(FORMAT_VERSION, 1), (FORMAT_VERSION - 1, 3)] {
        set_format(dir.path(), format);
        let checked = std::cell::Cell::new(0);
        let count = |value: LogValue<'_>| {
            checked.update(|count| count + usize::from(matches!(value, LogValue::Entry(_))));
            Ok(())
        };
        let store =
            Store::open_checked(dir.path(), Arc::new(SystemDisk), |_| Ok(None), count).unwrap();
        store.close().unwrap();
        assert_eq!(checked.get(), expected, "format {format}");
    }
}

#[test]
fn a_path_without_a_usable_registry_is_left_unchanged() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path()).unwrap();
    store.log().purge(7, b"").unwrap();
    store.close().unwrap();
    set_format(dir.path(), MIN_FORMAT_VERSION);
    for _ in 0..2 {
        let before = files(dir.path());
        assert_refused(dir.path(), "no intact snapshot file");
        assert!(files(dir.path()) == before, "it was changed");
        let _ = std::fs::remove_dir_all(dir.path().join("sled"));
    }
}

#[test]
fn reading_the_registry_keeps_the_format() {
    let dir = tempfile::tempdir().unwrap();
    write_store(dir.path(), 3);
    set_format(dir.path(), MIN_FORMAT_VERSION);
    let file = RecordFile::new(dir.path().join("format"));
    let format = || file.load().unwrap().unwrap();
    let store = Store::open(dir.path()).unwrap();
    store.read_registry(|_| Ok(None)).unwrap();
    assert_eq!(format(), MIN_FORMAT_VERSION.to_be_bytes());
    store.upgrade_format(|_| Ok(None)).unwrap();
    assert_eq!(format(), FORMAT_VERSION.to_be_bytes());
    load(&store).unwrap();
}

#[test]
fn missing_files_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    write_store(dir.path(), 3);
    for name in ["mark", "format", "log"] {
        let bad = changed_copy(dir.path(), |path| remove(&path.join(name)));
        assert_refused(bad.path(), &format!("`{name}` is missing"));
    }
}

#[test]
fn an_interrupted_creation_is_repeated() {
    let dir = tempfile::tempdir().unwrap();
    drop(Store::open(dir.path()).unwrap());
    // In the order of creation, from the end.
    for interrupted in [
        &["sled"][..],
        &["sled", "log/0000000000000001.log"],
        &["sled", "log"],
        &["sled", "log", "format"],
        &["sled", "log", "format", "mark"],
    ] {
        for name in interrupted {
            remove(&dir.path().join(name));
        }
        drop(Store::open(dir.path()).unwrap());
    }
}

#[test]
fn an_older_copy_of_the_log_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("data");
    let older = dir.path().join("older");
    write_store(&path, 10);
    copy_dir(&path.join("log"), &older);
    write_store(&path, 20);
    std::fs::remove_dir_all(path.join("log")).unwrap();
    copy_dir(&older, &path.join("log"));
    assert_refused(
        &path,
        "entries up to 20 were durable, but the log ends at 10",
    );
}

#[test]
fn a_purged_log_without_a_registry_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path()).unwrap();
    store.log().purge(7, b"").unwrap();
    store.close().unwrap();
    // Twice: a failed attempt must not repair it.
    for _ in 0..2 {
        let store = Store::open(dir.path()).unwrap();
        let text = load(&store).unwrap_err().to_string();
        let expected = "it is empty, the log begins after entry 7";
        assert!(text.contains(expected), "{text}");
        assert!(text.contains("no intact snapshot file"), "{text}");
    }
}
