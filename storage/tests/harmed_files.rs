//! Tests an open store whose files another program deletes, replaces or truncates.

use std::fs::{self, File};
use std::path::Path;

use raftlookupd_storage::Error;
use raftlookupd_storage::data_dir::Store;
use raftlookupd_storage::encoding::encode;
use raftlookupd_storage::own_files::{BOOT_HISTORY_FILE, IDENTITY_FILE, KNOWN_PEERS_FILE};
use raftlookupd_storage::record_file::RecordFile;

use crate::support::{append, entry, segment_path};

fn identity(data_path: &Path) -> RecordFile {
    RecordFile::new(data_path.join(IDENTITY_FILE))
}

fn truncate(path: &Path, length: u64) {
    let file = File::options().write(true).open(path).unwrap();
    file.set_len(length).unwrap();
}

/// Opens a store with entry 0 in its first segment, and entry 1 in its second.
fn open_with_two_segments(data_path: &Path) -> Store {
    let store = Store::open(data_path).unwrap();
    identity(data_path).save(b"own").unwrap();
    for index in 0..2 {
        append(&store.log(), vec![entry(index, 2_500_000)]);
    }
    store.log().check_files().unwrap();
    assert!(!store.log().take_damage_news());
    store
}

#[test]
fn lost_files_are_restored() {
    let harms: [fn(&Path); 7] = [
        |path| fs::remove_file(segment_path(path, 1)).unwrap(),
        // As logrotate does.
        |path| {
            fs::rename(segment_path(path, 2), path.join("log/rotated")).unwrap();
            File::create(segment_path(path, 2)).unwrap();
        },
        |path| truncate(&path.join("mark"), 0),
        |path| truncate(&path.join(IDENTITY_FILE), 3),
        |path| fs::remove_file(path.join("LOCK")).unwrap(),
        |path| fs::rename(path, path.with_extension("old")).unwrap(),
        |path| fs::remove_dir_all(path).unwrap(),
    ];
    for (number, harm) in harms.into_iter().enumerate() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("data");
        let store = open_with_two_segments(&path);
        harm(&path);
        store.log().check_files().unwrap();
        assert!(store.log().take_damage_news(), "harm {number}");
        assert!(matches!(Store::open(&path), Err(Error::Locked { .. })));
        append(&store.log(), vec![entry(2, 10)]);
        store.close().unwrap();
        let store = Store::open(&path).unwrap();
        assert_eq!(store.log().read(0, 9, usize::MAX).unwrap().len(), 3);
        assert_eq!(identity(&path).load().unwrap().unwrap(), b"own");
    }
}

#[test]
fn damaged_contents_call_for_a_purge_of_their_entries() {
    type Harm = fn(&Path);
    let harms: [(Harm, u64); 4] = [
        (|path| truncate(&segment_path(path, 1), 0), 0),
        (|path| truncate(&segment_path(path, 2), 1000), 1),
        (
            |path| fs::write(segment_path(path, 2), vec![0; 4 << 20]).unwrap(),
            1,
        ),
        (
            |path| (1..=2).for_each(|number| truncate(&segment_path(path, number), 0)),
            1,
        ),
    ];
    for (harm, expected) in harms {
        let dir = tempfile::tempdir().unwrap();
        let store = open_with_two_segments(dir.path());
        harm(dir.path());
        store.log().check_files().unwrap();
        append(&store.log(), vec![entry(2, 10)]);
        assert_eq!(store.log().damage().unwrap().purge_up_to, Some(expected));
    }
}

#[test]
fn a_truncation_is_noticed_although_the_file_has_grown_since() {
    let dir = tempfile::tempdir().unwrap();
    let store = open_with_two_segments(dir.path());
    truncate(&segment_path(dir.path(), 2), 1000);
    append(&store.log(), vec![entry(2, 1 << 20)]);
    assert_eq!(store.log().damage().unwrap().purge_up_to, Some(2));
}

#[test]
fn other_data_in_place_of_the_data_path_is_left_alone() {
    let dir = tempfile::tempdir().unwrap();
    let (path, other) = (dir.path().join("data"), dir.path().join("other"));
    let store = open_with_two_segments(&path);
    Store::open(&other).unwrap().close().unwrap();
    identity(&other).save(b"other").unwrap();
    fs::remove_dir_all(&path).unwrap();
    fs::rename(&other, &path).unwrap();
    let error = store.log().check_files().unwrap_err().to_string();
    assert!(error.contains("replaced with other data"), "{error}");
    assert!(store.log().write_failure().is_some());
    assert_eq!(Store::open(&path).unwrap().log().last_index(), None);
}

#[test]
fn another_identity_that_is_copied_over_the_own_one_closes_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let (path, other) = (dir.path().join("data"), dir.path().join("other"));
    let store = Store::open(&path).unwrap();
    let identity_of =
        |instance: u128, incarnation: u64| encode("an identity", &(instance, incarnation)).unwrap();
    for incarnation in [1, 2] {
        identity(&path)
            .save(&identity_of(u128::MAX, incarnation))
            .unwrap();
        store.log().check_files().unwrap();
    }
    fs::create_dir(&other).unwrap();
    identity(&other)
        .save(&identity_of(u128::MAX / 2, 2))
        .unwrap();
    fs::copy(identity(&other).path(), identity(&path).path()).unwrap();
    let error = store.log().check_files().unwrap_err().to_string();
    assert!(error.contains("replaced with other data"), "{error}");
    assert!(store.log().write_failure().is_some());
}

#[test]
fn an_unreadable_record_hides_no_other_harm() {
    let dir = tempfile::tempdir().unwrap();
    let (path, store) = (dir.path(), open_with_two_segments(dir.path()));
    fs::remove_file(path.join("format")).unwrap();
    fs::create_dir(path.join("format")).unwrap();
    for lost in [
        path.join(IDENTITY_FILE),
        path.join("mark"),
        segment_path(path, 2),
    ] {
        fs::remove_file(&lost).unwrap();
        let error = store.log().check_files().unwrap_err().to_string();
        assert!(
            error.contains("format") && lost.exists(),
            "{lost:?}: {error}"
        );
    }
    truncate(&segment_path(path, 1), 0);
    store.log().check_files().unwrap_err();
    assert_eq!(store.log().damage().unwrap().purge_up_to, Some(0));
    store.log().check_directory().unwrap();
    fs::remove_file(segment_path(path, 2)).unwrap();
    append(&store.log(), vec![entry(2, 10)]);
    assert_eq!(store.log().write_failure(), None);
}

#[test]
fn every_record_is_restored_with_its_last_value() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path()).unwrap();
    let records = [IDENTITY_FILE, BOOT_HISTORY_FILE, KNOWN_PEERS_FILE]
        .map(|name| RecordFile::new(dir.path().join(name)));
    // The instance at the start of an identity never changes.
    let identity = |incarnation| [vec![7; 18], vec![incarnation]].concat();
    let values = |version| [identity(version), b"boots".to_vec(), vec![version]];
    for version in [1, 2] {
        for (record, value) in records.iter().zip(values(version)) {
            record.save(&value).unwrap();
        }
        store.log().check_files().unwrap();
    }
    for record in &records {
        record.remove().unwrap();
    }
    store.log().check_files().unwrap();
    assert_eq!(
        records.map(|record| record.load().unwrap()),
        values(2).map(Some)
    );
}
