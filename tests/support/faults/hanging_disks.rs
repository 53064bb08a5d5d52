//! Makes the syncs of members hang, with a preloaded library. Requires Linux and a C compiler.

use std::path::PathBuf;
use std::time::Duration;

use tempfile::TempDir;

use crate::support::compile_library;

const SOURCE: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/tests/support/faults/hanging_disks.c"
);

/// The library, and a file for each member whose disk hangs.
pub struct HangingDisks(TempDir);

impl HangingDisks {
    pub fn build() -> HangingDisks {
        let disks = HangingDisks(tempfile::tempdir().unwrap());
        compile_library(SOURCE, &disks.library());
        disks
    }

    /// The [`shell_prelude`](crate::support::member::Member::shell_prelude) of a member.
    pub fn prelude(&self, member: usize) -> String {
        let (library, file) = (self.library(), self.hang_file(member));
        format!(
            "export LD_PRELOAD='{}' HANG_FILE='{}'",
            library.display(),
            file.display()
        )
    }

    /// Blocks the syncs of a member for this time.
    pub fn hang(&self, member: usize, duration: Duration) {
        std::fs::write(self.hang_file(member), "").unwrap();
        std::thread::sleep(duration);
        std::fs::remove_file(self.hang_file(member)).unwrap();
    }

    fn library(&self) -> PathBuf {
        self.0.path().join("hanging_disks.so")
    }

    fn hang_file(&self, member: usize) -> PathBuf {
        self.0.path().join(member.to_string())
    }
}
