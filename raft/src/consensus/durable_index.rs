//! Tracks how much of the log is durable, and lets callers wait for an index.
//!
//! openraft 0.9 blocks while an append waits for the disk, and replicates the entries only afterwards, so a write would
//! take the leader's fsync plus a follower's. Instead, entries are reported to openraft as flushed as soon as they can
//! be read, and everything that depends on the disk waits here:
//!
//! - a follower's acknowledgement of entries (`RpcHandler`),
//! - a leader's announcement that entries are committed (`network`),
//! - the application of entries, and with it every acknowledgement to clients (`state_machine`).
//!
//! openraft may count the leader's own copy too early, but nothing is announced before that copy is durable (compare
//! the thesis, 10.2.1). As a consequence, a leader that crashed may have lost entries that its followers have. It must
//! never continue in the same term, because it would write different entries at those indexes. See
//! [`LogStore`](crate::consensus::log_store::LogStore)'s `read_vote`.

use std::collections::BTreeMap;
use std::io::Result as IoResult;
use std::sync::Arc;
use std::time::Duration;

use raftlookupd_storage::log::RaftLog;
use tokio::sync::watch;
use tokio::time::Instant;

/// Writes to the log have stopped, for this reason.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct SyncFailed(String);

/// The durable index of one log, and the WAL that measures the syncs. Clones share the index.
#[derive(Clone)]
pub(crate) struct DurableIndex {
    progress: Arc<watch::Sender<End>>,
    wal: Option<RaftLog>,
}

#[derive(Default)]
struct End {
    /// Entries before this index can be read.
    written: u64,
    /// Entries before this index survive a crash.
    durable: u64,
    /// The pending syncs, by id. Each makes the entries before an index durable. A truncation lowers that index.
    awaited: BTreeMap<u64, u64>,
    next: u64,
    failed: Option<String>,
    /// The time since which entries have been waiting for the disk.
    waits_since: Option<Instant>,
}

impl DurableIndex {
    /// Creates the index of a log whose entries before `next` are durable.
    pub(crate) fn new(next: u64) -> Self {
        let end = End {
            written: next,
            durable: next,
            ..End::default()
        };
        DurableIndex {
            progress: Arc::new(watch::Sender::new(end)),
            wal: None,
        }
    }

    /// Makes [`sync_time`](Self::sync_time) include the usual sync time of this WAL.
    pub(crate) fn timed_by(self, log: RaftLog) -> Self {
        DurableIndex {
            wal: Some(log),
            ..self
        }
    }

    /// Waits until the log is durable up to and including this index.
    pub(crate) async fn reaches(&self, index: u64) -> Result<(), SyncFailed> {
        let mut end = self.progress.subscribe();
        let is_reached = |end: &End| {
            end.failed.is_some() || end.durable >= end.written.min(index.saturating_add(1))
        };
        let Ok(end) = end.wait_for(is_reached).await else {
            return Err(SyncFailed("the log is closed".into()));
        };
        match &end.failed {
            None => Ok(()),
            Some(reason) => Err(SyncFailed(reason.clone())),
        }
    }

    /// Records that entries up to `last` can be read. Call the returned function when they are
    /// durable.
    pub(crate) fn written(&self, last: u64) -> impl FnOnce(IoResult<()>) + Send + 'static {
        let written = last.saturating_add(1);
        let mut number = 0;
        self.progress.send_if_modified(|end| {
            end.written = end.written.max(written);
            end.waits_since.get_or_insert_with(Instant::now);
            number = end.next;
            end.next += 1;
            end.awaited.insert(number, written);
            false
        });
        let end = self.progress.clone();
        move |synced| {
            end.send_modify(|end| {
                let written = end.awaited.remove(&number).unwrap_or(0);
                match synced {
                    Ok(()) => end.durable = end.durable.max(written),
                    Err(error) => end.failed = Some(error.to_string()),
                }
                end.waits_since = (end.durable < end.written).then(Instant::now);
            });
        }
    }

    /// How long a sync usually takes, or how long entries have been waiting for the current one if that is longer.
    pub(crate) fn sync_time(&self) -> Duration {
        let end = self.progress.borrow();
        let waits_since = end.waits_since.filter(|_| end.durable < end.written);
        let waiting = waits_since.map(|since| since.elapsed());
        self.wal
            .as_ref()
            .map(RaftLog::estimated_sync_time)
            .max(waiting)
            .unwrap_or_default()
    }

    /// Records that entries from this index on are removed.
    pub(crate) fn truncated(&self, from: u64) {
        self.progress.send_modify(|end| {
            end.written = end.written.min(from);
            end.durable = end.durable.min(from);
            for awaited in end.awaited.values_mut() {
                *awaited = (*awaited).min(from);
            }
        });
    }

    /// Records that entries up to this index are no longer needed, whether they existed or not.
    pub(crate) fn purged(&self, upto: u64) {
        let next = upto.saturating_add(1);
        self.progress.send_modify(|end| {
            end.written = end.written.max(next);
            end.durable = end.durable.max(next);
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::Future;
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    fn reaches(end: &DurableIndex, index: u64) -> Option<bool> {
        let mut context = Context::from_waker(Waker::noop());
        match pin!(end.reaches(index)).poll(&mut context) {
            Poll::Ready(outcome) => Some(outcome.is_ok()),
            Poll::Pending => None,
        }
    }

    #[test]
    fn only_written_entries_are_waited_for() {
        let end = DurableIndex::new(5);
        assert_eq!(reaches(&end, 9), Some(true));
        let synced = end.written(6);
        assert_eq!((reaches(&end, 4), reaches(&end, 5)), (Some(true), None));
        assert_eq!(reaches(&end, 9), None);
        synced(Ok(()));
        assert_eq!(reaches(&end, 9), Some(true));
    }

    #[test]
    fn a_sync_from_before_a_truncation_covers_only_what_is_left() {
        let end = DurableIndex::new(0);
        let old = end.written(9);
        end.truncated(4);
        let new = end.written(5);
        assert_eq!(reaches(&end, 3), None);
        old(Ok(()));
        assert_eq!((reaches(&end, 3), reaches(&end, 4)), (Some(true), None));
        new(Ok(()));
        assert_eq!(reaches(&end, 5), Some(true));
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_sync_is_noticed_while_it_runs() {
        let (end, second) = (DurableIndex::new(0), Duration::from_secs(1));
        let synced = end.written(0);
        tokio::time::advance(second).await;
        assert_eq!(end.sync_time(), second);
        synced(Ok(()));
        assert_eq!(end.sync_time(), Duration::ZERO);
    }

    #[test]
    fn purged_entries_are_not_waited_for() {
        let end = DurableIndex::new(0);
        let late = end.written(3);
        end.purged(7);
        assert_eq!(reaches(&end, 7), Some(true));
        let synced = end.written(8);
        late(Ok(()));
        assert_eq!((reaches(&end, 7), reaches(&end, 8)), (Some(true), None));
        synced(Ok(()));
        assert_eq!(reaches(&end, 8), Some(true));
    }

    #[test]
    fn a_failed_sync_ends_every_wait() {
        let end = DurableIndex::new(0);
        let first = end.written(0);
        let second = end.written(1);
        first(Err(std::io::Error::other("broken")));
        second(Ok(()));
        assert_eq!(
            (reaches(&end, 0), reaches(&end, 1)),
            (Some(false), Some(false))
        );
    }
}
