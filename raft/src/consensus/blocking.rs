//! Runs blocking work that borrows from its task.

use tokio::runtime::{Handle, RuntimeFlavor};

/// Runs blocking work without stalling the other tasks of this thread, if the runtime has more than one thread.
pub(crate) fn block_in_place<T>(work: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(work),
        _ => work(),
    }
}
