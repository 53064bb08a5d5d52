//! Recovers the registry at startup: from the tables, or else from a snapshot file, from which the tables are rebuilt.
//!
//! The log is then replayed on top of the registry, so there must be no gap between them. If there is a gap, or the
//! tables are damaged, the newest intact snapshot file that reaches the log replaces the tables. A log that was never
//! purged is replayed on top of the empty registry.

use std::path::Path;

use super::{FORMAT_VERSION, Store, layout};
use crate::checkpoint::{OldTables, is_mostly_unused};
use crate::error::{Error, Result};
use crate::registry::db::RegistrationDb;
use crate::snapshot::SnapshotFiles;
use crate::wal::RaftLog;

/// Since this format, topics that are written together share values. Earlier tables are replaced.
const TOPIC_BLOCKS_FORMAT_VERSION: u32 = 8;

/// Reasons why the tables cannot be used.
pub(super) const REASON_MISSING: &str = "its tables are missing";
const REASON_OLD_FORMAT: &str = "they have an earlier format";

/// The registry found in a data path.
#[derive(Debug, Default)]
pub struct LoadedRegistry {
    /// The registry.
    pub db: RegistrationDb,
    /// The applied state that was stored with the registry; `None` if nothing was ever applied.
    pub applied_state: Option<Vec<u8>>,
    /// The reason why the tables had to be rebuilt, if they were.
    pub rebuild_reason: Option<String>,
}

/// The reason why the tables cannot be used, and what becomes of them.
struct TablesUnusable(String, OldTables);

/// A registry, and what must be written before the log may be replayed on top of it.
struct RecoveryPlan {
    registry: LoadedRegistry,
    tables: TablesAction,
    /// Snapshot files that turned out to be damaged.
    damaged_snapshots: Vec<u64>,
}

/// What to do with the tables once the registry is loaded.
enum TablesAction {
    /// The tables hold the registry, in this many bytes.
    Keep(u64),
    /// The tables cannot be used.
    Replace(OldTables),
}

impl Store {
    /// Upgrades a data path of an earlier format: loads its registry, and raises the format version. Must be called
    /// before anything is written in the current format, so that a data path which this release cannot load remains
    /// usable for the earlier release.
    ///
    /// # Errors
    /// As [`load_registry`](Self::load_registry), which then returns the registry without loading it again.
    pub fn upgrade_format(&self, index_of: impl Fn(&[u8]) -> Result<Option<u64>>) -> Result<()> {
        if self.format != FORMAT_VERSION {
            let registry = self.load_registry(index_of)?;
            *self.preloaded_registry.lock() = Some(registry);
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
        if let Some(loaded) = self.preloaded_registry.lock().take() {
            return Ok(loaded);
        }
        let mut plan = self.plan_recovery(&index_of)?;
        // A damaged snapshot must not count as the newest, since the new tables may end before it.
        for index in &plan.damaged_snapshots {
            self.snapshots.set_aside(*index);
        }
        let applied_state = plan.registry.applied_state.as_deref();
        let index = applied_state.map_or(Ok(None), &index_of)?;
        match self.write_tables(&plan, index) {
            // The member runs without tables. Those of an earlier format must be gone before the version is raised.
            Err(error) if error.is_shortage() && self.format == FORMAT_VERSION => {
                plan.registry.rebuild_reason = None;
            }
            written => written?,
        }
        self.ensure_snapshot_covers_log(&plan.registry, index)?;
        if self.format != FORMAT_VERSION {
            layout::save_format(&self.data_path)?;
        }
        Ok(plan.registry)
    }

    /// Loads the registry without modifying the data path, so that the version that wrote it can still use it.
    ///
    /// # Errors
    /// As [`load_registry`](Self::load_registry).
    pub fn read_registry(
        &self,
        index_of: impl Fn(&[u8]) -> Result<Option<u64>>,
    ) -> Result<LoadedRegistry> {
        Ok(self.plan_recovery(&index_of)?.registry)
    }

    fn plan_recovery(
        &self,
        index_of: &impl Fn(&[u8]) -> Result<Option<u64>>,
    ) -> Result<RecoveryPlan> {
        if let Some(reason) = &self.tables_lost_reason {
            return self.plan_rebuild(reason.clone(), OldTables::Discard);
        }
        if self.format < TOPIC_BLOCKS_FORMAT_VERSION {
            let mut plan = self.plan_rebuild(REASON_OLD_FORMAT.into(), OldTables::Discard)?;
            plan.registry.rebuild_reason = None;
            return Ok(plan);
        }
        match self.load_tables(index_of)? {
            Ok((registry, bytes)) => Ok(RecoveryPlan {
                registry,
                tables: TablesAction::Keep(bytes),
                damaged_snapshots: Vec::new(),
            }),
            Err(TablesUnusable(reason, old)) => self.plan_rebuild(reason, old),
        }
    }

    /// The registry in the tables, and the length of its rows.
    fn load_tables(
        &self,
        index_of: &impl Fn(&[u8]) -> Result<Option<u64>>,
    ) -> Result<std::result::Result<(LoadedRegistry, u64), TablesUnusable>> {
        let loaded = match self.checkpoint.load() {
            Err(error) if error.is_damage() => {
                return Ok(Err(TablesUnusable(
                    damage_reason(&error),
                    OldTables::SetAside,
                )));
            }
            loaded => loaded?,
        };
        let Some(loaded) = loaded else {
            return Ok(match self.missing_entries_after(None) {
                Some(missing) => Err(TablesUnusable(
                    format!("it is empty, {missing}"),
                    OldTables::SetAside,
                )),
                None => Ok((LoadedRegistry::default(), 0)),
            });
        };
        let index = index_of(&loaded.applied_state)?;
        if let Some(missing) = self.missing_entries_after(index) {
            let index = index.unwrap_or(0);
            let reason = format!("it ends at entry {index}, {missing}");
            return Ok(Err(TablesUnusable(reason, OldTables::Discard)));
        }
        let registry = LoadedRegistry {
            db: loaded.db,
            applied_state: Some(loaded.applied_state),
            rebuild_reason: None,
        };
        Ok(Ok((registry, loaded.size_bytes)))
    }

    /// Describes why a registry that ends at this index is incomplete; `None` if it is complete.
    fn missing_entries_after(&self, index: Option<u64>) -> Option<String> {
        let purged = self.log.purged_index();
        if let Some(purged) = purged.filter(|purged| index < Some(*purged)) {
            return Some(format!("the log begins after entry {purged}"));
        }
        let newer = self.snapshots.newest().filter(|newer| index < Some(*newer));
        newer.map(|newer| format!("the newest snapshot at entry {newer}"))
    }

    /// Loads the registry from the newest intact snapshot that reaches the log, ignoring the tables. The registry is
    /// empty if there is no snapshot and the log was never purged.
    fn plan_rebuild(&self, reason: String, old: OldTables) -> Result<RecoveryPlan> {
        check_rebuildable(&self.data_path, &self.log, &self.snapshots, &reason)?;
        let purged = self.log.purged_index();
        let mut plan = RecoveryPlan {
            registry: LoadedRegistry::default(),
            tables: TablesAction::Replace(old),
            damaged_snapshots: Vec::new(),
        };
        for index in self.snapshots.newest_first() {
            if Some(index) < purged {
                break;
            }
            match self.snapshots.load(index) {
                Ok(decoded) => {
                    plan.registry.db = decoded.db;
                    plan.registry.applied_state = Some(decoded.applied_state);
                    break;
                }
                Err(error) if error.is_damage() => {
                    tracing::warn!(index, %error, "a snapshot file is damaged");
                    plan.damaged_snapshots.push(index);
                }
                Err(error) => return Err(error),
            }
        }
        if let (None, Some(purged)) = (&plan.registry.applied_state, purged) {
            return Err(unrecoverable_error(&self.data_path, &reason, purged));
        }
        plan.registry.rebuild_reason = Some(reason);
        Ok(plan)
    }

    /// Writes the registry to new tables, unless the existing tables hold it.
    fn write_tables(&self, plan: &RecoveryPlan, index: Option<u64>) -> Result<()> {
        let registry = &plan.registry;
        let applied_state = registry.applied_state.as_deref();
        let old = match (&plan.tables, applied_state) {
            (TablesAction::Replace(old), _) => *old,
            // The tables' files never shrink by themselves.
            (TablesAction::Keep(bytes), Some(applied_state))
                if is_mostly_unused(self.checkpoint.disk_bytes()?, *bytes) =>
            {
                return self.checkpoint.shrink(&registry.db, applied_state);
            }
            (TablesAction::Keep(_), _) => return Ok(()),
        };
        self.checkpoint.replace(old, &registry.db, applied_state)?;
        match &registry.rebuild_reason {
            None => tracing::info!("wrote the registry's tables in the format of this version"),
            Some(reason) => tracing::warn!(
                reason,
                snapshot = index,
                "the registry's tables could not be used: rebuilt from snapshot and log, nothing is lost"
            ),
        }
        Ok(())
    }

    /// Takes a snapshot if no file includes the entries that the log lacks: purged ones at its
    /// beginning or, after an installed snapshot, missing ones at its end.
    fn ensure_snapshot_covers_log(
        &self,
        registry: &LoadedRegistry,
        index: Option<u64>,
    ) -> Result<()> {
        let end = self.log.last_or_purged_index();
        let needed = match index {
            Some(index) if end < Some(index) => Some(index),
            _ => self.log.purged_index(),
        };
        let (Some(needed), Some(index), Some(applied_state)) =
            (needed, index, &registry.applied_state)
        else {
            return Ok(());
        };
        if self.snapshots.covers(needed) {
            return Ok(());
        }
        if let Some(frozen) = self.checkpoint.freeze(&registry.db, applied_state)? {
            let bytes = frozen.write_snapshot(&self.snapshots, index)?;
            tracing::info!(
                index,
                bytes,
                "took a snapshot of entries that the log no longer has"
            );
        }
        Ok(())
    }
}

/// Fails if a snapshot must replace the tables, and no intact snapshot reaches the log. Modifies nothing. Damage inside
/// the tables is detected later.
pub(super) fn check_replaceable(
    data_path: &Path,
    layout: &layout::Layout,
    purged: Option<u64>,
    snapshots: &SnapshotFiles,
) -> Result<()> {
    let reason = match layout.format {
        _ if layout.tables_missing => REASON_MISSING,
        Some(format) if format < TOPIC_BLOCKS_FORMAT_VERSION => REASON_OLD_FORMAT,
        _ => return Ok(()),
    };
    match purged {
        Some(purged) if snapshots.newest_intact(purged)?.is_none() => {
            Err(unrecoverable_error(data_path, reason, purged))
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
    match log.purged_index() {
        Some(purged) if !snapshots.covers(purged) => {
            Err(unrecoverable_error(data_path, reason, purged))
        }
        _ => Ok(()),
    }
}

/// The reason for an error, in one clause.
pub(super) fn damage_reason(error: &Error) -> String {
    match error {
        Error::Corrupt { what, .. } => what.clone(),
        other => other.to_string(),
    }
}

fn unrecoverable_error(data_path: &Path, reason: &str, purged: u64) -> Error {
    let what = format!(
        "the registry's tables cannot be used ({reason}), and there is no intact snapshot file that reaches the \
         log, which begins after entry {purged}"
    );
    Error::corrupt(data_path, what)
}
