//! Writes the registry to its tables in sled, together with the applied position, and rewrites tables that are
//! damaged, given up or mostly unused.
//!
//! The registry is also in memory, so damaged tables cost nothing while the member runs. Damage surfaces
//! when a write needs a page that cannot be read, or when the tables are copied for a snapshot. Tables that are
//! [given up](CheckpointStore::is_given_up) cost nothing either, and are rewritten once they fit.

use std::sync::Arc;
use std::time::Duration;

use raftlookupd_storage::checkpoint::{BatchWrite, CheckpointStore, FrozenCheckpoint};
use raftlookupd_storage::registry::db::{Change, RegistrationDb};
use raftlookupd_storage::{Error, Result};
use tokio::task::JoinHandle;

use crate::consensus::blocking::block_in_place;
use crate::consensus::registry_state::RegistryState;
use crate::maintenance::scrub::ScrubReport;

/// Interval between checks whether a snapshot still holds the tables frozen.
pub(super) const FREEZE_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Writes the state machine's changes to the registry's tables.
pub(super) struct CheckpointWriter {
    store: CheckpointStore,
    state: Arc<RegistryState>,
    /// The write that is in progress while further entries are applied.
    running_write: Option<JoinHandle<Result<()>>>,
    scrub_report: Arc<ScrubReport>,
}

impl CheckpointWriter {
    pub(super) fn new(
        store: CheckpointStore,
        state: Arc<RegistryState>,
        scrub_report: Arc<ScrubReport>,
    ) -> CheckpointWriter {
        CheckpointWriter {
            store,
            state,
            running_write: None,
            scrub_report,
        }
    }

    /// Collects changes, and writes them in the background once there are enough. `applied_state` is the position in
    /// the log after the changes.
    pub(super) async fn record_changes(
        &mut self,
        changes: Vec<Change>,
        applied_state: &[u8],
    ) -> Result<()> {
        if !self
            .state
            .read(|db| self.store.record_changes(db, changes, applied_state))
        {
            return Ok(());
        }
        self.wait_for_write().await?;
        let write = block_in_place(|| {
            self.with_intact_tables(applied_state, |db| self.store.begin_write(db))
        });
        let finish = |write: BatchWrite| tokio::task::spawn_blocking(move || write.finish());
        self.running_write = ignore_shortage(write)?.map(finish);
        Ok(())
    }

    /// Waits for the write in progress.
    pub(super) async fn wait_for_write(&mut self) -> Result<()> {
        let Some(writing) = self.running_write.take() else {
            return Ok(());
        };
        let lost = |_| Error::invariant("the registry's changes were not written");
        ignore_shortage(writing.await.map_err(lost)?)
            .or_else(|error| record_table_damage(&self.scrub_report, error))
    }

    /// Freezes the tables for a snapshot; `None` if they are frozen already. Call
    /// [`wait_for_write`](Self::wait_for_write) first.
    pub(super) fn freeze(&self, applied_state: &[u8]) -> Result<Option<FrozenCheckpoint>> {
        self.with_intact_tables(applied_state, |db| self.store.freeze(db, applied_state))
    }

    /// Durably replaces the registry in the tables, once no snapshot holds them frozen, or gives them up. Call
    /// [`wait_for_write`](Self::wait_for_write) first.
    pub(super) async fn install(&self, db: &RegistrationDb, applied_state: &[u8]) -> Result<()> {
        while self.store.is_frozen() {
            tokio::time::sleep(FREEZE_POLL_INTERVAL).await;
        }
        block_in_place(|| self.rewrite(db, applied_state))
    }

    /// Runs `call` with the registry, on intact tables. If the tables are given up or known to be damaged, or `call`
    /// finds damage, they are rewritten first. Frozen tables are left alone, and `call` does nothing to them.
    fn with_intact_tables<T>(
        &self,
        applied_state: &[u8],
        call: impl Fn(&RegistrationDb) -> Result<T>,
    ) -> Result<T> {
        self.state.read(|db| {
            if !self.store.is_frozen() && self.needs_rewrite() {
                self.rewrite(db, applied_state)?;
            }
            ignore_shortage(self.store.shrink_if_due(db, applied_state))?;
            call(db).or_else(|error| {
                record_table_damage(&self.scrub_report, error)?;
                self.rewrite(db, applied_state)?;
                call(db)
            })
        })
    }

    fn needs_rewrite(&self) -> bool {
        if self.store.is_given_up() {
            return self.store.take_rewrite_request();
        }
        if self.store.are_files_missing() {
            tracing::error!("the files of the registry's tables were deleted: rewriting them");
            self.scrub_report.record_table_damage();
        }
        self.scrub_report.are_tables_damaged()
    }

    /// Replaces the tables, or gives them up.
    fn rewrite(&self, db: &RegistrationDb, applied_state: &[u8]) -> Result<()> {
        let is_damaged = self.scrub_report.are_tables_damaged();
        let was_unusable = is_damaged || self.store.is_given_up();
        ignore_shortage(if is_damaged {
            self.store.replace_damaged(db, applied_state)
        } else {
            self.store.install(db, applied_state)
        })?;
        // Tables that are given up are not read again, so their damage no longer matters.
        self.scrub_report.clear_table_damage();
        if was_unusable && !self.store.is_given_up() {
            tracing::info!("rewrote the registry's tables");
        }
        Ok(())
    }
}

/// The store has given its tables up after a shortage, and has logged that. The member continues without them.
fn ignore_shortage<T: Default>(result: Result<T>) -> Result<T> {
    match result {
        Err(error) if error.is_shortage() => Ok(T::default()),
        result => result,
    }
}

/// Schedules damaged tables to be rewritten before they are next used.
pub(super) fn record_table_damage(scrub_report: &ScrubReport, error: Error) -> Result<()> {
    if !error.is_damage() {
        return Err(error);
    }
    tracing::error!(
        %error,
        "the registry's tables are damaged, but the registry in memory is not: rewriting them; check \
         the disk of this member"
    );
    scrub_report.record_table_damage();
    Ok(())
}

#[cfg(test)]
mod tests {
    use raftlookupd_storage::data_dir::Store;
    use std::pin::pin;

    use super::*;
    use crate::consensus::fixtures::temp_store;
    use crate::tests::fixtures::{create_topic, empty_registry, first_batch, proposal_of, run};

    /// The tables of an empty registry.
    fn tables_in(store: &Store) -> CheckpointWriter {
        CheckpointWriter::new(store.checkpoint(), empty_registry().0, Arc::default())
    }

    #[test]
    fn frozen_tables_are_not_replaced() {
        run(async {
            let (dir, store) = temp_store();
            let tables = tables_in(&store);
            let frozen = tables.freeze(b"1").unwrap().unwrap();
            tables.scrub_report.record_table_damage();
            assert!(tables.freeze(b"1").unwrap().is_none());
            let damaged_dir = dir.path().join("sled.damaged");
            assert!(!damaged_dir.exists(), "replaced by a freeze");

            let db = RegistrationDb::new();
            let mut installed = pin!(tables.install(&db, b"2"));
            let early = tokio::time::timeout(Duration::from_secs(1), installed.as_mut());
            assert!(early.await.is_err() && !damaged_dir.exists());
            drop(frozen);
            installed.await.unwrap();
            assert!(damaged_dir.exists());
            let loaded = store.checkpoint().load().unwrap().unwrap();
            assert_eq!(loaded.applied_state, b"2");
        });
    }

    #[tokio::test]
    async fn tables_that_a_write_finds_damaged_are_rewritten() {
        let (dir, store) = temp_store();
        let mut tables = tables_in(&store);
        let (state, scrub_report) = (tables.state.clone(), tables.scrub_report.clone());
        let apply = |sequence: u64| {
            // Enough to be written.
            let topics = (0..5000).map(|number| create_topic(&format!("t{sequence}-{number}")));
            let mut batch = first_batch(1, topics.collect());
            batch.sequence = sequence;
            let proposal = proposal_of(batch);
            state.write(|db| db.apply(&proposal)).unwrap().changes
        };
        tables.record_changes(apply(1), b"1").await.unwrap();
        tables.wait_for_write().await.unwrap();
        let damage = Error::Corrupt {
            path: dir.path().into(),
            what: "a page cannot be read".into(),
        };
        tables.running_write = Some(tokio::spawn(async { Err(damage) }));
        tables.record_changes(apply(2), b"2").await.unwrap();
        assert_eq!(scrub_report.counts().table_damage, 1);
        assert!(dir.path().join("sled.damaged").exists());
        tables.record_changes(apply(3), b"3").await.unwrap();
        tables.wait_for_write().await.unwrap();
        assert_eq!(scrub_report.counts().table_damage, 1);
        let loaded = store.checkpoint().load().unwrap().unwrap();
        assert_eq!(loaded.applied_state, b"3");
        assert_eq!(
            loaded.db.state_hash(),
            state.read(RegistrationDb::state_hash)
        );
        let full = Error::io("write to", dir.path())(std::io::ErrorKind::StorageFull.into());
        tables.running_write = Some(tokio::spawn(async { Err(full) }));
        tables.wait_for_write().await.unwrap();
        // An I/O error, unlike damage or a shortage, is fatal.
        let failure = Error::io("write to", dir.path())(std::io::Error::from_raw_os_error(5));
        tables.running_write = Some(tokio::spawn(async { Err(failure) }));
        assert!(tables.record_changes(apply(4), b"4").await.is_err());
    }
}
