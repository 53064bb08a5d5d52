//! Writes keys, tokens and the files that belong to them, so that only their owner can read them.

use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::Write;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use raftlookupd_raft::storage::fs::durable::AtomicFile;

use crate::cli::output::print_note;
use crate::error::CliError;

/// A file's path, and its content.
pub(crate) type PrivateFile = (PathBuf, String);

/// Writes the files with mode 600, and creates their directories with mode 700.
///
/// The files get their names in the given order, and only after all are on the disk. So a full disk or a missing
/// permission replaces nothing, and leaves nothing behind.
pub(crate) fn write_all(files: &[PrivateFile]) -> Result<(), CliError> {
    let mut new_directories = NewDirectories::default();
    let stage_file = |(path, content): &PrivateFile| {
        new_directories.create(path.parent().unwrap_or(path))?;
        stage(path, content).map_err(CliError::other)
    };
    let staged = files
        .iter()
        .map(stage_file)
        .collect::<Result<Vec<_>, _>>()?;
    staged
        .into_iter()
        .try_for_each(commit)
        .map_err(CliError::other)
}

/// Waits until no other command uses a directory, and keeps others out until the result is dropped. Returns `None` if
/// the directory is unreadable, which its next use reports, or if its file system has no locks.
pub(crate) fn lock_directory(path: &Path) -> Option<File> {
    // The dot rules out a pipe, whose opening would block.
    let directory = File::open(path.join(".")).ok()?;
    if let Err(TryLockError::WouldBlock) = directory.try_lock() {
        print_note(&format!(
            "waiting for another process that has locked {}",
            path.display()
        ));
    }
    directory.lock().ok().map(|()| directory)
}

/// The directories that a command has created. Dropping this removes those that are still empty.
#[derive(Default)]
pub(crate) struct NewDirectories(Vec<PathBuf>);

impl NewDirectories {
    /// Creates a directory and its parents with mode 700, unless they exist.
    pub(crate) fn create(&mut self, path: &Path) -> Result<(), CliError> {
        let is_missing = |dir: &&Path| !dir.as_os_str().is_empty() && !dir.exists();
        let missing: Vec<_> = path.ancestors().take_while(is_missing).collect();
        for directory in missing.into_iter().rev() {
            match DirBuilder::new().mode(0o700).create(directory) {
                Ok(()) => self.0.push(directory.into()),
                // Another process was faster.
                Err(_) if directory.is_dir() => {}
                Err(error) => {
                    return Err(CliError::other(format!(
                        "cannot create {}: {error}",
                        directory.display()
                    )));
                }
            }
        }
        Ok(())
    }
}

impl Drop for NewDirectories {
    fn drop(&mut self) {
        for directory in self.0.iter().rev() {
            let _ = fs::remove_dir(directory);
        }
    }
}

/// Writes a file under its temporary name.
fn stage(path: &Path, content: &str) -> Result<AtomicFile, String> {
    let mut file = AtomicFile::create_shared(path).map_err(|error| error.to_string())?;
    file.write_all(content.as_bytes())
        .map_err(|error| format!("cannot write {}: {error}", path.display()))?;
    file.sync().map_err(|error| error.to_string())?;
    Ok(file)
}

fn commit(file: AtomicFile) -> Result<(), String> {
    file.commit_on_any_file_system()
        .map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_replaces_nothing_and_leaves_nothing_behind() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("key"), "old").unwrap();
        let files = ["key", "a/b/key", "key/below-a-file"];
        write_all(&files.map(|name| (dir.path().join(name), "new".into()))).unwrap_err();
        assert_eq!(fs::read_to_string(dir.path().join("key")).unwrap(), "old");
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 1);
    }
}
