//! Maintains the data on disk. This module monitors the store; [`compaction`] bounds the log, and [`scrub`] finds
//! damage.

pub(crate) mod compaction;
pub(crate) mod scrub;

use std::time::Duration;

use raftlookupd_storage::log::RaftLog;

use crate::error::{Ending, Failure};

/// Interval between checks of the store.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// An fsync that takes longer than this counts as hanging.
const HANGS_AFTER: Duration = Duration::from_secs(3);

/// Stops the member as soon as the store refuses writes, even if there is nothing to write. Logs a hanging sync after
/// one, two, four seconds and so on, and reports it to `set_hanging`.
pub(crate) async fn watch_store(log: RaftLog, failure: Failure, hangs: impl Fn(bool)) {
    let mut reported = WATCH_INTERVAL;
    loop {
        tokio::time::sleep(WATCH_INTERVAL).await;
        let running = log.current_sync_elapsed();
        hangs(running.is_some_and(|running| running >= HANGS_AFTER));
        match running {
            Some(running) if running >= reported => {
                let seconds = running.as_secs();
                tracing::warn!(
                    seconds,
                    "disk sync has not finished: no writes are acknowledged"
                );
                reported = 2 * running;
            }
            Some(_) => {}
            None => reported = WATCH_INTERVAL,
        }
        if let Some(reason) = log.write_failure() {
            failure.send_replace(Some(Ending::Storage(reason)));
            return;
        }
    }
}
