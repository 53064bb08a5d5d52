//! Keeps copies of a data path's [record files](super::record_file) in memory, and restores the data path's directory,
//! its lock and those files if another program removes or damages them.
//!
//! The copies are taken at each check, so the code that writes the records need not know of them. A record that changes
//! and is lost between two checks is restored with its previous value, as if from a slightly older copy of the data path.

use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use crate::error::{Error, Result};
use crate::fs::durable::{AtomicFile, create_private_dir};
use crate::fs::record_file::unseal;
use crate::fs::write_gate::WriteGate;

/// The last intact contents of some record files.
pub(crate) struct RecordCopies {
    gate: WriteGate,
    lock_path: PathBuf,
    copies: Mutex<Vec<RecordCopy>>,
}

struct RecordCopy {
    path: PathBuf,
    /// How many bytes at the start of the value never change while a member runs, and so tell its data from other data.
    constant_bytes: usize,
    /// `None` until the file has been seen.
    contents: Option<Vec<u8>>,
}

impl RecordCopy {
    /// Whether these intact contents belong to other data.
    fn is_foreign(&self, found: &[u8]) -> bool {
        let constant_part = |sealed| {
            let value = unseal(&[], sealed).unwrap_or_default();
            value.iter().take(self.constant_bytes)
        };
        let own = self.contents.as_deref();
        own.is_some_and(|own| constant_part(own).ne(constant_part(found)))
    }

    /// Copies the record if it is intact, and restores it otherwise.
    fn copy_or_restore(&mut self, on_restored: impl Fn(&Path)) -> Result<()> {
        match (read_intact(&self.path), &self.contents) {
            (Ok(Some(found)), _) if !self.is_foreign(&found) => self.contents = Some(found),
            (Ok(None), Some(contents)) => {
                let mut file = AtomicFile::create(&self.path)?;
                file.write_all(contents)
                    .map_err(Error::io("write", &self.path))?;
                file.commit()?;
                on_restored(&self.path);
            }
            (Err(error), _) if !error.is_shortage() => return Err(error),
            // The file has never existed, cannot be checked for now, or will fail the next check of the directory.
            _ => {}
        }
        Ok(())
    }
}

impl RecordCopies {
    /// Takes the name of the lock file, and the name of each record with the number of its constant bytes.
    pub(crate) fn new(gate: &WriteGate, lock: &str, records: &[(&str, usize)]) -> RecordCopies {
        let copies = records.iter().map(|&(name, constant_bytes)| RecordCopy {
            path: gate.data_path().join(name),
            constant_bytes,
            contents: None,
        });
        RecordCopies {
            gate: gate.clone(),
            lock_path: gate.data_path().join(lock),
            copies: Mutex::new(copies.collect()),
        }
    }

    /// Checks that the directory still belongs to this member, and restores it and its lock if they are lost. Closes the
    /// gate if it holds other data, or another process uses it. After an error, no file may be restored.
    pub(crate) fn check_directory(&self, on_restored: impl Fn(&Path)) -> Result<()> {
        let copies = self.copies.lock();
        let is_locked = self.gate.is_locked_at(&self.lock_path)?;
        // An operator who has put other data there, such as a restored backup, wants it to be used at the next start.
        // The lock proves nothing, because `cp` writes into the files that exist.
        for copy in copies.iter().filter(|copy| copy.constant_bytes > 0) {
            match read_intact(&copy.path) {
                Ok(Some(found)) if copy.is_foreign(&found) => self
                    .gate
                    .close("its contents were replaced with other data while this member ran"),
                // Nothing shows whose directory this is.
                Err(error) if !is_locked => return Err(error),
                _ => {}
            }
        }
        self.gate.check_open()?;
        if !is_locked {
            create_private_dir(self.gate.data_path())?;
            self.gate.lock_again(&self.lock_path)?;
            on_restored(&self.lock_path);
        }
        Ok(())
    }

    /// Copies the intact records, and restores the others. Calls `on_restored` for each restored file. Tries all records,
    /// and returns the first error.
    pub(crate) fn copy_or_restore(&self, on_restored: impl Fn(&Path)) -> Result<()> {
        let mut result = Ok(());
        for copy in &mut *self.copies.lock() {
            result = result.and(copy.copy_or_restore(&on_restored));
        }
        result
    }
}

/// The contents of a record file; `None` if it is missing or damaged.
fn read_intact(path: &Path) -> Result<Option<Vec<u8>>> {
    match std::fs::read(path) {
        Ok(contents) => Ok(unseal(&[], &contents).is_ok().then_some(contents)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(Error::io("read", path)(error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_that_may_belong_to_another_process_is_not_taken_back() {
        let dir = tempfile::tempdir().unwrap();
        let [lock, identity] = ["LOCK", "identity"].map(|name| dir.path().join(name));
        let gate = WriteGate::for_tests(dir.path());
        let copies = RecordCopies::new(&gate, "LOCK", &[("identity", 1)]);
        let check = || copies.check_directory(|path| panic!("{path:?} was restored"));
        std::fs::remove_file(&lock).unwrap();

        // An identity that cannot be read may become readable again.
        std::fs::create_dir(&identity).unwrap();
        check().unwrap_err();
        gate.check_open().unwrap();

        std::fs::remove_dir(&identity).unwrap();
        let _other = crate::fs::write_gate::open_locked(&lock).unwrap();
        assert!(matches!(check(), Err(Error::Locked { .. })));
        gate.check_open().unwrap_err();
    }
}
