//! Tests starts that fail. The member reports the reason in one line, and leaves the data path unchanged, because an
//! operator who returns to the version that wrote the data must be able to use it.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use crate::support::member::Member;
use raftlookupd_raft::storage::store::Store;

/// Returns all files below a directory, with their contents.
fn files(folder: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    for entry in std::fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(self::files(&path));
        } else {
            files.insert(path.clone(), std::fs::read(path).unwrap());
        }
    }
    files
}

#[track_caller]
fn refused(member: &mut Member, expected: &str) {
    let before = files(&member.data_path);
    let (code, log) = member.run_to_its_end();
    assert_ne!(code, Some(0), "{log}");
    assert!(log.contains(expected), "{log}");
    let after = files(&member.data_path);
    assert!(after == before, "{expected}: the data path was changed");
}

#[test]
fn a_start_that_fails_changes_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let mut member = Member::new("a", folder.path());
    member.start();
    member.wait_ready();
    assert_eq!(member.terminate(), Some(0));

    let peers = member.data_path.join("peers");
    let before = std::fs::read(&peers).ok();
    std::fs::write(&peers, [1, 0, 0, 0, 0, 0]).unwrap();
    refused(&mut member, "`peers` fails its checksum");
    match before {
        Some(before) => std::fs::write(&peers, before).unwrap(),
        None => std::fs::remove_file(&peers).unwrap(),
    }

    member.args = vec![format!("--initial-cluster=b=127.0.0.1:{}", member.peer)];
    member.name = "b".into();
    refused(&mut member, "holds the data of member \"a\"");
    member.args.clear();

    let store = Store::open(&member.data_path).unwrap();
    let next = store.log().last_index().map_or(0, |last| last + 1);
    let (done, synced) = std::sync::mpsc::channel();
    let unknown = vec![(next, b"of another version".to_vec())];
    let appended = store
        .log()
        .append(unknown, move |outcome| done.send(outcome).unwrap());
    appended.unwrap();
    synced.recv().unwrap().unwrap();
    store.close().unwrap();
    refused(&mut member, "has a log that this version cannot read");
}
