//! Mounts a small file system that a test can fill.

use std::fs::File;
use std::io::Write;
use std::path::PathBuf;
use std::process::Command;

use tempfile::TempDir;

/// By default, a member reserves a twentieth of the disk.
const DISK_BYTES: u64 = 60 << 20;

/// A file system in memory, which is unmounted when dropped.
pub struct SmallDisk {
    /// The mount point.
    pub dir: PathBuf,
    _parent: TempDir,
}

impl SmallDisk {
    /// Returns `None` without the permission to mount.
    pub fn mount() -> Option<SmallDisk> {
        let parent = tempfile::tempdir().unwrap();
        let dir = parent.path().join("disk");
        std::fs::create_dir(&dir).unwrap();
        let mounted = Command::new("mount")
            .args(["-t", "tmpfs", "-o", &format!("size={DISK_BYTES}"), "tmpfs"])
            .arg(&dir)
            .output()
            .is_ok_and(|output| output.status.success());
        mounted.then_some(SmallDisk {
            dir,
            _parent: parent,
        })
    }

    fn filler_path(&self) -> PathBuf {
        self.dir.join("filler")
    }

    /// Fills the disk until only this much is free.
    pub fn fill(&self, free_bytes: u64) {
        let mut filler = File::options()
            .create(true)
            .append(true)
            .open(self.filler_path())
            .unwrap();
        let stat = || {
            let stat = rustix::fs::statvfs(&self.dir).unwrap();
            stat.f_bavail * stat.f_frsize
        };
        while stat() > free_bytes {
            let bytes = (stat() - free_bytes).min(1 << 20);
            if filler.write_all(&vec![1; bytes as usize]).is_err() {
                return;
            }
        }
    }

    /// Undoes [`Self::fill`].
    pub fn free_space(&self) {
        std::fs::remove_file(self.filler_path()).unwrap();
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(&self.dir).status();
    }
}
