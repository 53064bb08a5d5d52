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
struct FreezableDisk {
    dir: PathBuf,
    _parent: TempDir,
}

fn run_successfully(program: &str, args: &[&str], path: &[&Path]) -> bool {
    let output = Command::new(program).args(args).args(path).output();
    output.is_ok_and(|output| output.status.success())
}

impl FreezableDisk {
    /// Returns `None` without the permission to mount and freeze.
    fn mount() -> Option<FreezableDisk> {
        let parent = tempfile::tempdir().unwrap();
        let (image, dir) = (parent.path().join("image"), parent.path().join("disk"));
        std::fs::create_dir(&dir).unwrap();
        let file = std::fs::File::create(&image).unwrap();
        file.set_len(64 << 20).unwrap();
        let mounted = run_successfully("mkfs.ext4", &["-q"], &[&image])
            && run_successfully("mount", &["-o", "loop"], &[&image, &dir]);
        let disk = mounted.then_some(FreezableDisk {
            dir,
            _parent: parent,
        })?;
        drop(disk.freeze()?);
        Some(disk)
    }

    /// Freezes the file system until the result is dropped.
    fn freeze(&self) -> Option<FreezeGuard> {
        let frozen = run_successfully("fsfreeze", &["-f"], &[&self.dir]);
        frozen.then(|| FreezeGuard(self.dir.clone()))
    }
}

impl Drop for FreezableDisk {
    fn drop(&mut self) {
        run_successfully("umount", &["-l"], &[&self.dir]);
    }
}

struct FreezeGuard(PathBuf);

impl Drop for FreezeGuard {
    fn drop(&mut self) {
        run_successfully("fsfreeze", &["-u"], &[&self.0]);
    }
}

fn create_topic(member: &Member, topic: &str) -> bool {
    let response = member.post(&format!("/topic/create?topic={topic}"));
    response.is_some_and(|response| response.status == 200)
}

fn has_topic(member: &Member, topic: &str) -> Option<bool> {
    Some(
        member
            .linearizable_topics()?
            .iter()
            .any(|listed| listed == topic),
    )
}

#[test]
fn a_leader_with_a_hanging_disk_serves_no_wrong_reads() {
    let Some(disk) = FreezableDisk::mount() else {
        skip("run as root on Linux, to mount and freeze a file system");
        return;
    };
    let seconds = std::env::var("STUCK_SECONDS").map_or(8, |value| value.parse().unwrap());
    let mut cluster = Cluster::prepare(3, &[]);
    cluster.members[0].data_path = disk.dir.join("data");
    for member in &mut cluster.members {
        member.start();
    }
    cluster.wait_ready();
    wait_until("it leads", || {
        let response = cluster.members[1].post("/cluster/transfer-leader?to=a");
        response.is_some_and(|response| response.status == 200) && cluster.leader() == 0
    });
    wait_until("a write", || create_topic(&cluster.members[0], "before"));

    let frozen = disk.freeze().unwrap();
    let until = Instant::now() + Duration::from_secs(seconds);
    let [stuck, others @ ..] = &cluster.members[..] else {
        panic!("there are three");
    };
    wait_until("the others go on", || create_topic(&others[0], "meanwhile"));
    for number in 0.. {
        if Instant::now() > until {
            break;
        }
        let topic = format!("meanwhile-{number}");
        assert!(create_topic(&others[number % 2], &topic), "{topic}");
        // The stuck member may respond, but not with stale data.
        assert_ne!(
            has_topic(stuck, &topic),
            Some(false),
            "it does not know {topic}"
        );
        // The other members must have every write that the stuck one acknowledges.
        let topic = format!("at-the-stuck-one-{number}");
        if create_topic(stuck, &topic) {
            assert_eq!(has_topic(&others[0], &topic), Some(true), "{topic}");
        }
    }
    drop(frozen);
    wait_until("it has caught up", || {
        has_topic(stuck, "meanwhile") == Some(true)
    });
    wait_until("it takes writes", || create_topic(stuck, "after"));
    for member in &cluster.members {
        assert_eq!(has_topic(member, "before"), Some(true));
    }
    let hashes = cluster.state_hashes();
    assert!(hashes.windows(2).all(|pair| pair[0] == pair[1]));
}
