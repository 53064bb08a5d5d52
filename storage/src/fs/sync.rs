//! Syncs files and directories. All syncs of a data path pass through here, so that a simulation knows what a power
//! failure would leave. Only sled syncs some of its own files as well.

use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::OnceLock;

use crate::error::{Error, Result};

static OBSERVER: OnceLock<fn(&File)> = OnceLock::new();

/// From now on, calls `observer` after each successful sync of a file or directory in this process, on the thread that
/// has synced. Only the first call has an effect.
pub fn observe_syncs(observer: fn(&File)) {
    OBSERVER.get_or_init(|| observer);
}

/// Makes the contents and the metadata of a file durable: `fsync`.
pub(crate) fn sync_all(file: &File) -> io::Result<()> {
    sync_with(File::sync_all, file)
}

/// Makes the contents of a file durable: `fdatasync`.
pub(crate) fn sync_data(file: &File) -> io::Result<()> {
    sync_with(File::sync_data, file)
}

/// Syncs a directory, which makes the creation, renaming and removal of its files durable.
pub(crate) fn sync_dir(dir: &Path) -> Result<()> {
    File::open(dir)
        .and_then(|dir| sync_all(&dir))
        .map_err(Error::io("sync", dir))
}

fn sync_with(sync: fn(&File) -> io::Result<()>, file: &File) -> io::Result<()> {
    sync(file)?;
    if let Some(observer) = OBSERVER.get() {
        observer(file);
    }
    Ok(())
}
