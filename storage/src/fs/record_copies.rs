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
    /// Whether other contents, in a directory that this process has not locked, mean that it holds other data.
    is_identifying: bool,
    /// `None` until the file has been seen.
    contents: Option<Vec<u8>>,
}

impl RecordCopies {
    /// Takes the names of the lock file, of the records that tell this data path from others, and of other records.
    pub(crate) fn new(
        gate: &WriteGate,
        lock: &str,
        identifying: &[&str],
        others: &[&str],
    ) -> RecordCopies {
        let copies = identifying.iter().chain(others).map(|name| RecordCopy {
            path: gate.data_path().join(name),
            is_identifying: identifying.contains(name),
            contents: None,
        });
        RecordCopies {
            gate: gate.clone(),
            lock_path: gate.data_path().join(lock),
            copies: Mutex::new(copies.collect()),
        }
    }

    /// Copies the intact records, and restores the others. Calls `on_restored` for each restored file. Closes the gate
    /// if the data path now holds other data, or another process uses it.
    pub(crate) fn check(&self, on_restored: impl Fn(&Path)) -> Result<()> {
        let mut copies = self.copies.lock();
        if !self.gate.is_locked_at(&self.lock_path)? {
            self.check_not_replaced(&copies)?;
            create_private_dir(self.gate.data_path())?;
            self.gate.lock_again(&self.lock_path)?;
            on_restored(&self.lock_path);
        }
        for RecordCopy { path, contents, .. } in &mut *copies {
            match (read_intact(path), &contents) {
                (Ok(Some(found)), _) => *contents = Some(found),
                (Ok(None), Some(contents)) => {
                    let mut file = AtomicFile::create(path)?;
                    file.write_all(contents).map_err(Error::io("write", path))?;
                    file.commit()?;
                    on_restored(path);
                }
                (Err(error), _) if !error.is_shortage() => return Err(error),
                // The file has never existed, or cannot be checked for now.
                _ => {}
            }
        }
        Ok(())
    }

    /// An operator who has put other data there, such as a restored backup, wants it to be used at the next start.
    fn check_not_replaced(&self, copies: &[RecordCopy]) -> Result<()> {
        for copy in copies.iter().filter(|copy| copy.is_identifying) {
            if let (Some(found), Some(own)) = (read_intact(&copy.path)?, &copy.contents)
                && found != *own
            {
                self.gate
                    .close("its contents were replaced with other data while this member ran");
            }
        }
        self.gate.check_open()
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
