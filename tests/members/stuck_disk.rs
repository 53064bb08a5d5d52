//! Tests a disk that hangs: its member acknowledges nothing, and the others continue.
//!
//! Skipped without the permission to mount a file system from a file and to freeze it. A frozen
//! file system also blocks writes, not only syncs; the unit tests of storage cover hanging syncs.
//! `STUCK_SECONDS` sets the duration.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use crate::support::cluster::Cluster;
use crate::support::member::Member;
use crate::support::skip::skip;
use crate::support::wait_until;
use tempfile::TempDir;

/// A file system in a file, which is unmounted when dropped.
struct Disk {
    folder: PathBuf,
    _parent: TempDir,
}

fn succeeds(program: &str, words: &[&str], path: &[&Path]) -> bool {
    let output = Command::new(program).args(words).args(path).output();
    output.is_ok_and(|output| output.status.success())
}

impl Disk {
    /// Returns `None` without the permission to mount and freeze.
    fn mount() -> Option<Disk> {
        let parent = tempfile::tempdir().unwrap();
        let (image, folder) = (parent.path().join("image"), parent.path().join("disk"));
        std::fs::create_dir(&folder).unwrap();
        let file = std::fs::File::create(&image).unwrap();
        file.set_len(64 << 20).unwrap();
        let mounted = succeeds("mkfs.ext4", &["-q"], &[&image])
            && succeeds("mount", &["-o", "loop"], &[&image, &folder]);
        let disk = mounted.then_some(Disk {
            folder,
            _parent: parent,
        })?;
        drop(disk.freeze()?);
        Some(disk)
    }

    /// Freezes the file system until the result is dropped.
    fn freeze(&self) -> Option<Frozen> {
        let frozen = succeeds("fsfreeze", &["-f"], &[&self.folder]);
        frozen.then(|| Frozen(self.folder.clone()))
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        succeeds("umount", &["-l"], &[&self.folder]);
    }
}

struct Frozen(PathBuf);

impl Drop for Frozen {
    fn drop(&mut self) {
        succeeds("fsfreeze", &["-u"], &[&self.0]);
    }
}

fn create(member: &Member, topic: &str) -> bool {
    let answer = member.post(&format!("/topic/create?topic={topic}"));
    answer.is_some_and(|answer| answer.status == 200)
}

fn shows(member: &Member, topic: &str) -> Option<bool> {
    let answer = member.get("/topics?consistency=linearizable")?;
    (answer.status == 200).then(|| answer.body.contains(&format!("\"{topic}\"")))
}

#[test]
fn a_leader_with_a_hanging_disk_gives_no_wrong_answers() {
    let Some(disk) = Disk::mount() else {
        skip("a file system cannot be mounted and frozen here");
        return;
    };
    let seconds = std::env::var("STUCK_SECONDS").map_or(8, |given| given.parse().unwrap());
    let mut cluster = Cluster::prepare(3, &[]);
    cluster.members[0].data_path = disk.folder.join("data");
    for member in &mut cluster.members {
        member.start();
    }
    cluster.wait_ready();
    wait_until("it leads", || {
        let answer = cluster.members[1].post("/cluster/transfer-leader?to=a");
        answer.is_some_and(|answer| answer.status == 200) && cluster.leader() == 0
    });
    wait_until("a write", || create(&cluster.members[0], "before"));

    let frozen = disk.freeze().unwrap();
    let until = Instant::now() + Duration::from_secs(seconds);
    let [stuck, others @ ..] = &cluster.members[..] else {
        panic!("there are three");
    };
    wait_until("the others go on", || create(&others[0], "meanwhile"));
    for number in 0.. {
        if Instant::now() > until {
            break;
        }
        let topic = format!("meanwhile-{number}");
        assert!(create(&others[number % 2], &topic), "{topic}");
        // The stuck member may respond, but not with stale data.
        assert_ne!(
            shows(stuck, &topic),
            Some(false),
            "it does not know {topic}"
        );
        // The other members must have every write that the stuck one acknowledges.
        let topic = format!("at-the-stuck-one-{number}");
        if create(stuck, &topic) {
            assert_eq!(shows(&others[0], &topic), Some(true), "{topic}");
        }
    }
    drop(frozen);
    wait_until("it has caught up", || {
        shows(stuck, "meanwhile-0") == Some(true)
    });
    wait_until("it takes writes", || create(stuck, "after"));
    for member in &cluster.members {
        assert_eq!(shows(member, "before"), Some(true));
    }
    let hashes = cluster.state_hashes();
    assert!(hashes.windows(2).all(|pair| pair[0] == pair[1]));
}
