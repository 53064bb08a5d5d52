//! Maintains the data on disk. This module monitors the store; [`compaction`] bounds the log, [`scrub`] finds
//! damage, and [`repair`] replaces what is damaged or lost.

pub(crate) mod compaction;
pub(crate) mod repair;
pub(crate) mod scrub;

use std::time::Duration;

use raftlookupd_storage::wal::RaftLog;

use crate::error::{FatalError, FatalSender};
use crate::timing::STORE_CHECK_INTERVAL;

/// An fsync that takes longer than this counts as hanging.
const SYNC_HANG_THRESHOLD: Duration = Duration::from_secs(3);

/// Stops the member as soon as the store refuses writes, even if there is nothing to write. Logs a hanging sync after
/// one, two, four seconds and so on, and reports it to `set_hanging`.
pub(crate) async fn monitor_store(
    log: RaftLog,
    fatal_sender: FatalSender,
    set_hanging: impl Fn(bool),
) {
    let mut next_warning = STORE_CHECK_INTERVAL;
    loop {
        tokio::time::sleep(STORE_CHECK_INTERVAL).await;
        let running = log.current_sync_elapsed();
        set_hanging(running.is_some_and(|running| running >= SYNC_HANG_THRESHOLD));
        match running {
            Some(running) if running >= next_warning => {
                let seconds = running.as_secs();
                tracing::warn!(
                    seconds,
                    "disk sync has not finished: no writes are acknowledged"
                );
                next_warning = 2 * running;
            }
            Some(_) => {}
            None => next_warning = STORE_CHECK_INTERVAL,
        }
        if let Some(reason) = log.write_failure() {
            fatal_sender.send_replace(Some(FatalError::Storage(reason)));
            return;
        }
    }
}
