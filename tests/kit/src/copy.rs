//! Copies data paths.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;

const MAX_ATTEMPTS: usize = 100;

/// Copies a directory and its contents. For an open store that is not being written to, the copy is what a kill would
/// leave.
pub fn copy_dir(from: &Path, to: &Path) {
    for _ in 0..MAX_ATTEMPTS {
        match try_copy_dir(from, to) {
            // The threads of an open store may have removed or renamed a file.
            Err(error) if error.kind() == ErrorKind::NotFound => fs::remove_dir_all(to).unwrap(),
            result => return result.unwrap(),
        }
    }
    panic!("{} is missing, or keeps changing", from.display());
}

fn try_copy_dir(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            try_copy_dir(&entry.path(), &target)?;
        } else {
            fs::copy(entry.path(), target)?;
        }
    }
    Ok(())
}
