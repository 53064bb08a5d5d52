//! Recovers the registry at startup: from the tables, or else from a snapshot file, from which the tables are rebuilt.
//!
//! The log is then replayed on top of the registry, so there must be no gap between them. If there is a gap, or the
//! tables are damaged, the newest intact snapshot file that reaches the log replaces the tables. A log that was never
//! purged is replayed on top of the empty registry.

use std::path::{Path, PathBuf};

use super::registration_store::Loaded;
use super::registration_store::expendable::{discard, set_aside};
use super::{FORMAT, Store, layout};
use crate::error::{Error, Result};
use crate::log::RaftLog;
use crate::registry::db::RegistrationDb;
use crate::snapshots::SnapshotFiles;

/// Tables up to this size are never rebuilt because of their size.
const SMALL_TABLES: u64 = 64 << 20;

/// Tables are rebuilt if they are this many times as large as their contents. Up to two thirds of the topic blocks are
/// garbage, and sled takes up to twice their size.
const MOST_TIMES_CONTENTS: u64 = 8;

/// Since this format, topics that are written together share values. Earlier tables are replaced.
const PARCELS: u32 = 8;

/// Reasons why the tables cannot be used.
pub(super) const MISSING: &str = "its tables are missing";
const EARLIER: &str = "they have an earlier format";

/// The registry found in a data path.
#[derive(Debug, Default)]
pub struct LoadedRegistry {
    /// The registry.
    pub db: RegistrationDb,
    /// The applied state that was stored with the registry; `None` if nothing was ever applied.
    pub mark: Option<Vec<u8>>,
    /// The reason why the tables had to be rebuilt, if they were.
    pub rebuilt: Option<String>,
}

/// The reason why the tables cannot be used.
struct Damaged(String);

/// A registry, and what must be written before the log may be replayed on top of it.
struct FoundRegistry {
    registry: LoadedRegistry,
    tables: Tables,
    /// Snapshot files that turned out to be damaged.
    damaged: Vec<u64>,
}

/// What to do with the tables once the registry is loaded.
enum Tables {
    /// The tables hold the registry, in this many bytes.
    Kept(u64),
    /// The tables are empty, because they were missing or have been set aside.
    Filled,
    /// The tables have an earlier format, and are replaced.
    Replaced,
    /// The tables are damaged, and are set aside.
    SetAside,
}

impl Store {
    /// Upgrades a data path of an earlier format: loads its registry, and raises the format version. Must be called
    /// before anything is written in the current format, so that a data path which this release cannot load remains
    /// usable for the earlier release.
    ///
    /// # Errors
    /// As [`load_registry`](Self::load_registry), which then returns the registry without loading it again.
    pub fn convert(&self, index_of: impl Fn(&[u8]) -> Result<Option<u64>>) -> Result<()> {
        if self.format != FORMAT {
            let registry = self.load_registry(index_of)?;
            *self.loaded.lock() = Some(registry);
        }
        Ok(())
    }

    /// Loads the registry, rebuilds the tables if necessary, and ensures that a snapshot file includes every entry that
    /// the log no longer has. `index_of` extracts the index of the last applied entry from an applied state.
    ///
    /// Nothing is written before the registry is loaded, and the format version is raised last.
    ///
    /// # Errors
    /// [`Error::Corrupt`] if neither the tables nor a snapshot file include the purged entries,
    /// [`Error::Io`] if reading or writing fails, and those of `index_of`.
    pub fn load_registry(
        &self,
        index_of: impl Fn(&[u8]) -> Result<Option<u64>>,
    ) -> Result<LoadedRegistry> {
        if let Some(loaded) = self.loaded.lock().take() {
            return Ok(loaded);
        }
        let found = self.find(&index_of)?;
        // A damaged snapshot must not count as the newest, since the new tables may end before it.
        for index in &found.damaged {
            self.snapshots.set_aside(*index);
        }
        let index = index_in(&found.registry, &index_of)?;
        self.write_tables(&found, index)?;
        self.cover(&found.registry, index)?;
        if self.format != FORMAT {
            layout::save_format(&self.data_path)?;
        }
        Ok(found.registry)
    }

    /// Loads the registry without modifying the data path, so that the version that wrote it can still use it.
    ///
    /// # Errors
    /// As [`load_registry`](Self::load_registry).
    pub fn read_registry(
        &self,
        index_of: impl Fn(&[u8]) -> Result<Option<u64>>,
    ) -> Result<LoadedRegistry> {
        Ok(self.find(&index_of)?.registry)
    }

    fn find(&self, index_of: &impl Fn(&[u8]) -> Result<Option<u64>>) -> Result<FoundRegistry> {
        if let Some(reason) = &self.tables_lost {
            return self.rebuilt(reason.clone(), Tables::Filled);
        }
        if self.format < PARCELS {
            let mut found = self.rebuilt(EARLIER.into(), Tables::Replaced)?;
            found.registry.rebuilt = None;
            return Ok(found);
        }
        match self.load_tables(index_of)? {
            Ok((registry, bytes)) => Ok(FoundRegistry {
                registry,
                tables: Tables::Kept(bytes),
                damaged: Vec::new(),
            }),
            Err(Damaged(reason)) => self.rebuilt(reason, Tables::SetAside),
        }
    }

    /// The registry in the tables, and the length of its rows.
    fn load_tables(
        &self,
        index_of: &impl Fn(&[u8]) -> Result<Option<u64>>,
    ) -> Result<std::result::Result<(LoadedRegistry, u64), Damaged>> {
        let loaded = match self.registrations.load() {
            Err(error) if error.is_damage() => return Ok(Err(Damaged(reason_of(&error)))),
            loaded => loaded?,
        };
        let Some(Loaded { db, mark, bytes }) = loaded else {
            return Ok(match self.missing_behind(None)? {
                Some(missing) => Err(Damaged(format!("it is empty, {missing}"))),
                None => Ok((LoadedRegistry::default(), 0)),
            });
        };
        let index = index_of(&mark)?;
        if let Some(missing) = self.missing_behind(index)? {
            let index = index.unwrap_or(0);
            let reason = format!("it ends at entry {index}, {missing}");
            return Ok(Err(Damaged(reason)));
        }
        let registry = LoadedRegistry {
            db,
            mark: Some(mark),
            rebuilt: None,
        };
        Ok(Ok((registry, bytes)))
    }

    /// Describes why a registry that ends at this index is incomplete; `None` if it is complete.
    fn missing_behind(&self, index: Option<u64>) -> Result<Option<String>> {
        if let Some(purged) = purged_index(&self.log)?.filter(|purged| index < Some(*purged)) {
            return Ok(Some(format!("the log begins after entry {purged}")));
        }
        let newer = self.snapshots.newest().filter(|newer| index < Some(*newer));
        Ok(newer.map(|newer| format!("the newest snapshot at entry {newer}")))
    }

    /// Loads the registry from the newest intact snapshot that reaches the log, ignoring the tables. The registry is
    /// empty if there is no snapshot and the log was never purged.
    fn rebuilt(&self, reason: String, tables: Tables) -> Result<FoundRegistry> {
        check_rebuildable(&self.data_path, &self.log, &self.snapshots, &reason)?;
        let purged = purged_index(&self.log)?;
        let mut found = FoundRegistry {
            registry: LoadedRegistry::default(),
            tables,
            damaged: Vec::new(),
        };
        for index in self.snapshots.newest_first() {
            if Some(index) < purged {
                break;
            }
            match self.snapshots.load(index) {
                Ok(decoded) => {
                    found.registry.db = decoded.db;
                    found.registry.mark = Some(decoded.mark);
                    break;
                }
                Err(error) if error.is_damage() => {
                    tracing::warn!(index, %error, "a snapshot file is damaged");
                    found.damaged.push(index);
                }
                Err(error) => return Err(error),
            }
        }
        if let (None, Some(purged)) = (&found.registry.mark, purged) {
            return Err(unusable(&self.data_path, &reason, purged));
        }
        found.registry.rebuilt = Some(reason);
        Ok(found)
    }

    /// Writes the registry to new tables, unless the existing tables hold it.
    fn write_tables(&self, found: &FoundRegistry, index: Option<u64>) -> Result<()> {
        let registry = &found.registry;
        let reason = registry.rebuilt.as_deref().unwrap_or_default();
        match &found.tables {
            Tables::Kept(bytes) => return self.shrink_tables(registry, *bytes),
            Tables::Filled => {}
            Tables::Replaced => self.registrations.start_over(discard)?,
            Tables::SetAside => {
                let mut aside = None;
                self.registrations.start_over(|data_path| {
                    aside = set_aside(data_path)?;
                    Ok(())
                })?;
                log_set_aside(aside, reason);
            }
        }
        // Without an applied state, the log has everything.
        if let Some(mark) = &registry.mark {
            self.registrations.fill(&registry.db, mark)?;
        }
        match found.tables {
            Tables::Replaced => {
                tracing::info!("wrote the registry's tables in the format of this version");
            }
            _ => tracing::warn!(
                reason,
                snapshot = index,
                "the registry's tables were damaged: rebuilt from snapshot and log, nothing is lost"
            ),
        }
        Ok(())
    }

    /// Rebuilds tables that consist mostly of garbage, since their files never shrink.
    fn shrink_tables(&self, registry: &LoadedRegistry, contents: u64) -> Result<()> {
        let Some(mark) = &registry.mark else {
            return Ok(());
        };
        let bytes = self.registrations.disk_bytes()?;
        let most = contents.saturating_mul(MOST_TIMES_CONTENTS);
        if bytes <= most.max(SMALL_TABLES) || !self.is_expendable()? {
            return Ok(());
        }
        self.registrations.install(&registry.db, mark)?;
        let now = self.registrations.disk_bytes()?;
        tracing::info!(
            bytes,
            now,
            "rebuilt the registry's tables, which were mostly unused space"
        );
        Ok(())
    }

    /// Whether the registry could be rebuilt without the tables.
    fn is_expendable(&self) -> Result<bool> {
        let Some(purged) = purged_index(&self.log)? else {
            return Ok(true);
        };
        let newest = self.snapshots.newest().filter(|newest| *newest >= purged);
        Ok(newest.is_some_and(|newest| self.snapshots.open_whole(newest).is_ok()))
    }

    /// Takes a snapshot if no file includes the entries that the log lacks: purged ones at its
    /// beginning or, after an installed snapshot, missing ones at its end.
    fn cover(&self, registry: &LoadedRegistry, index: Option<u64>) -> Result<()> {
        let end = self.log.last_index().max(purged_index(&self.log)?);
        let needed = match index {
            Some(index) if end < Some(index) => Some(index),
            _ => purged_index(&self.log)?,
        };
        let (Some(needed), Some(index), Some(mark)) = (needed, index, &registry.mark) else {
            return Ok(());
        };
        if self.snapshots.contain(needed) {
            return Ok(());
        }
        if let Some(frozen) = self.registrations.freeze(&registry.db, mark)? {
            let bytes = frozen.write_to(&self.snapshots, index)?;
            tracing::info!(
                index,
                bytes,
                "took a snapshot of entries that the log no longer has"
            );
        }
        Ok(())
    }
}

/// The index of the last entry that a registry has applied.
fn index_in(
    registry: &LoadedRegistry,
    index_of: impl Fn(&[u8]) -> Result<Option<u64>>,
) -> Result<Option<u64>> {
    let index = registry.mark.as_deref().map(index_of).transpose()?;
    Ok(index.flatten())
}

/// Fails if a snapshot must replace the tables, and no intact snapshot reaches the log. Modifies nothing. Damage inside
/// the tables is detected later.
pub(super) fn check_replaceable(
    data_path: &Path,
    found: &layout::Found,
    purged: Option<u64>,
    snapshots: &SnapshotFiles,
) -> Result<()> {
    let reason = match found.format {
        _ if found.tables_missing => MISSING,
        Some(format) if format < PARCELS => EARLIER,
        _ => return Ok(()),
    };
    match purged {
        Some(purged) if snapshots.newest_intact(purged)?.is_none() => {
            Err(unusable(data_path, reason, purged))
        }
        _ => Ok(()),
    }
}

/// Fails if the log does not start with its first entry and no snapshot file reaches it.
pub(super) fn check_rebuildable(
    data_path: &Path,
    log: &RaftLog,
    snapshots: &SnapshotFiles,
    reason: &str,
) -> Result<()> {
    match purged_index(log)? {
        Some(purged) if !snapshots.contain(purged) => Err(unusable(data_path, reason, purged)),
        _ => Ok(()),
    }
}

pub(super) fn log_set_aside(aside: Option<PathBuf>, reason: &str) {
    if let Some(aside) = aside {
        let aside = aside.display();
        tracing::info!(%aside, reason, "set the registry's damaged tables aside");
    }
}

/// The reason for an error, in one clause.
pub(super) fn reason_of(error: &Error) -> String {
    match error {
        Error::Corrupt { what, .. } => what.clone(),
        other => other.to_string(),
    }
}

fn unusable(data_path: &Path, reason: &str, purged: u64) -> Error {
    let what = format!(
        "the registry's tables cannot be used ({reason}), and there is no intact snapshot file that reaches the \
         log, which begins after entry {purged}"
    );
    Error::corrupt(data_path, what)
}

fn purged_index(log: &RaftLog) -> Result<Option<u64>> {
    Ok(log.purge_point()?.map(|(index, _)| index))
}
