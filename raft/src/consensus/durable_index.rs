//! Tracks how much of the log is durable, and lets callers wait for an index.
//!
//! openraft 0.9 blocks while an append waits for the disk, and replicates the entries only afterwards, so a write would
//! take the leader's fsync plus a follower's. Instead, entries are reported to openraft as flushed as soon as they can
//! be read, and everything that depends on the disk waits here:
//!
//! - a follower's acknowledgement of entries or of a snapshot (`RpcHandler`),
//! - a leader's announcement that entries are committed (`network`),
//! - the application of entries, and with it every acknowledgement to clients (`state_machine`),
//! - the next membership entry (`membership::changes`).
//!
//! openraft may count the leader's own copy too early, but nothing is announced before that copy is durable (compare
//! the thesis, 10.2.1). As a consequence, a leader that crashed may have lost entries that its followers have. It must
//! never continue in the same term, because it would write different entries at those indexes. See
//! [`LogStore`](crate::consensus::log_store::LogStore)'s `read_vote`.

use std::collections::BTreeMap;
use std::io::Result as IoResult;
use std::sync::Arc;
use std::time::Duration;

use raftlookupd_storage::wal::RaftLog;
use tokio::sync::watch;
use tokio::time::Instant;

/// Writes to the log have stopped, for this reason.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct SyncFailed(String);

/// The durable index of one log, and the WAL that measures the syncs. Clones share the index.
#[derive(Clone)]
pub(crate) struct DurableIndex {
    progress: Arc<watch::Sender<SyncProgress>>,
    wal: Option<RaftLog>,
}

#[derive(Default)]
struct SyncProgress {
    /// Entries before this index can be read.
    written_end: u64,
    /// Entries before this index survive a crash.
    durable_end: u64,
    /// The pending syncs, by id. Each makes the entries before an index durable. A truncation lowers that index.
    pending_syncs: BTreeMap<u64, u64>,
    next_sync_id: u64,
    error: Option<String>,
    /// The time since which entries have been waiting for the disk.
    waiting_since: Option<Instant>,
}

impl SyncProgress {
    /// Otherwise, the next entries would be acknowledged before their sync.
    fn check_invariant(&self) {
        debug_assert!(
            self.durable_end <= self.written_end,
            "the log is durable up to {}, but written only up to {}",
            self.durable_end,
            self.written_end
        );
    }
}

impl DurableIndex {
    /// Creates the index of a log whose entries before `next` are durable.
    pub(crate) fn new(next: u64) -> Self {
        let progress = SyncProgress {
            written_end: next,
            durable_end: next,
            ..SyncProgress::default()
        };
        DurableIndex {
            progress: Arc::new(watch::Sender::new(progress)),
            wal: None,
        }
    }

    /// Makes [`sync_time`](Self::sync_time) include the sync time of this WAL.
    pub(crate) fn with_sync_times(mut self, log: RaftLog) -> Self {
        self.wal = Some(log);
        self
    }

    /// Waits until the log is durable up to and including this index.
    pub(crate) async fn wait_until_durable(&self, index: u64) -> Result<(), SyncFailed> {
        let mut progress = self.progress.subscribe();
        let is_reached = |progress: &SyncProgress| {
            progress.error.is_some()
                || progress.durable_end >= progress.written_end.min(index.saturating_add(1))
        };
        let Ok(progress) = progress.wait_for(is_reached).await else {
            return Err(SyncFailed("the log is closed".into()));
        };
        match &progress.error {
            None => Ok(()),
            Some(reason) => Err(SyncFailed(reason.clone())),
        }
    }

    /// Records that entries up to `last` can be read. Call the returned function when they are
    /// durable.
    pub(crate) fn record_written(&self, last: u64) -> impl FnOnce(IoResult<()>) + Send + 'static {
        let written = last.saturating_add(1);
        let mut sync_id = 0;
        self.progress.send_if_modified(|progress| {
            progress.written_end = progress.written_end.max(written);
            progress.waiting_since.get_or_insert_with(Instant::now);
            sync_id = progress.next_sync_id;
            progress.next_sync_id += 1;
            progress.pending_syncs.insert(sync_id, written);
            false
        });
        let progress = self.progress.clone();
        move |synced| {
            progress.send_modify(|progress| {
                let written = progress.pending_syncs.remove(&sync_id).unwrap_or(0);
                match synced {
                    Ok(()) => progress.durable_end = progress.durable_end.max(written),
                    Err(error) => progress.error = Some(error.to_string()),
                }
                progress.waiting_since =
                    (progress.durable_end < progress.written_end).then(Instant::now);
                progress.check_invariant();
            });
        }
    }

    /// How long a sync usually takes, or how long entries or the vote have been waiting for the disk if that is longer.
    pub(crate) fn sync_time(&self) -> Duration {
        let progress = self.progress.borrow();
        let waiting_since = progress
            .waiting_since
            .filter(|_| progress.durable_end < progress.written_end);
        let waiting = waiting_since.map(|since| since.elapsed());
        let syncing = self.wal.as_ref().map(RaftLog::sync_time);
        syncing.max(waiting).unwrap_or_default()
    }

    /// Records that entries from this index on are removed.
    pub(crate) fn record_truncation(&self, from: u64) {
        self.progress.send_modify(|progress| {
            progress.written_end = progress.written_end.min(from);
            progress.durable_end = progress.durable_end.min(from);
            progress.check_invariant();
            for awaited in progress.pending_syncs.values_mut() {
                *awaited = (*awaited).min(from);
            }
        });
    }

    /// Records that entries up to this index are no longer needed, whether they existed or not.
    pub(crate) fn record_purge(&self, up_to: u64) {
        let next = up_to.saturating_add(1);
        self.progress.send_modify(|progress| {
            progress.written_end = progress.written_end.max(next);
            progress.durable_end = progress.durable_end.max(next);
            progress.check_invariant();
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    fn poll_durable(progress: &DurableIndex, index: u64) -> Option<bool> {
        let mut context = Context::from_waker(Waker::noop());
        match pin!(progress.wait_until_durable(index)).poll(&mut context) {
            Poll::Ready(outcome) => Some(outcome.is_ok()),
            Poll::Pending => None,
        }
    }

    #[test]
    fn only_written_entries_are_waited_for() {
        let progress = DurableIndex::new(5);
        assert_eq!(poll_durable(&progress, 9), Some(true));
        let synced = progress.record_written(6);
        assert_eq!(poll_durable(&progress, 4), Some(true));
        assert_eq!(poll_durable(&progress, 5), None);
        assert_eq!(poll_durable(&progress, 9), None);
        synced(Ok(()));
        assert_eq!(poll_durable(&progress, 9), Some(true));
    }

    #[test]
    fn a_sync_from_before_a_truncation_covers_only_what_is_left() {
        let progress = DurableIndex::new(0);
        let old = progress.record_written(9);
        progress.record_truncation(4);
        let new = progress.record_written(5);
        assert_eq!(poll_durable(&progress, 3), None);
        old(Ok(()));
        assert_eq!(poll_durable(&progress, 3), Some(true));
        assert_eq!(poll_durable(&progress, 4), None);
        new(Ok(()));
        assert_eq!(poll_durable(&progress, 5), Some(true));
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_sync_is_noticed_while_it_runs() {
        let (progress, second) = (DurableIndex::new(0), Duration::from_secs(1));
        let synced = progress.record_written(0);
        tokio::time::advance(second).await;
        assert_eq!(progress.sync_time(), second);
        synced(Ok(()));
        assert_eq!(progress.sync_time(), Duration::ZERO);
    }

    #[test]
    fn purged_entries_are_not_waited_for() {
        let progress = DurableIndex::new(0);
        let elapsed = progress.record_written(3);
        progress.record_purge(7);
        assert_eq!(poll_durable(&progress, 7), Some(true));
        let synced = progress.record_written(8);
        elapsed(Ok(()));
        assert_eq!(poll_durable(&progress, 7), Some(true));
        assert_eq!(poll_durable(&progress, 8), None);
        synced(Ok(()));
        assert_eq!(poll_durable(&progress, 8), Some(true));
    }

    #[test]
    fn a_failed_sync_ends_every_wait() {
        let progress = DurableIndex::new(0);
        let first = progress.record_written(0);
        let second = progress.record_written(1);
        first(Err(std::io::Error::other("broken")));
        second(Ok(()));
        assert_eq!(poll_durable(&progress, 0), Some(false));
        assert_eq!(poll_durable(&progress, 1), Some(false));
    }
}
