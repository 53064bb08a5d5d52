//! Logs each panic as one line, and reports those that the member cannot survive.
//!
//! | where it happens | consequence |
//! |---|---|
//! | a background task of this crate | the member stops, through [`Tasks`](raftlookupd_raft::Tasks) |
//! | any task on Raft's threads | the member stops, through this module: openraft spawns tasks that nobody joins |
//! | a client's connection | only that connection ends |
//! | sled, while it reads a damaged file | the registry's tables are rewritten |

use std::backtrace::{Backtrace, BacktraceStatus};
use std::panic::{self, PanicHookInfo};

use raftlookupd_raft::is_panic_fatal;
use raftlookupd_raft::storage::panics::panic_message;
use tokio::sync::watch;

use crate::server::system_limits::describe_spawn_failure;

/// Receives the first fatal panic in this process.
#[derive(Debug)]
pub(super) struct PanicMonitor(watch::Receiver<Option<String>>);

impl PanicMonitor {
    /// Replaces the panic hook of the process. The default hook writes several lines that are not in the log's format.
    pub(super) fn install() -> PanicMonitor {
        let (fatal, receiver) = watch::channel(None);
        let default_hook = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            if describe_spawn_failure(info).is_some() {
                // The program's own hook ends the process.
                return default_hook(info);
            }
            let description = describe(info);
            if is_panic_fatal() && fatal.borrow().is_none() {
                fatal.send_replace(Some(description));
            } else {
                tracing::error!("{description}");
            }
            // `RUST_BACKTRACE` asks for the long form, and the test harness shows nothing else.
            if cfg!(test) || Backtrace::capture().status() == BacktraceStatus::Captured {
                default_hook(info);
            }
        }));
        PanicMonitor(receiver)
    }

    /// Waits for a fatal panic, and describes it.
    pub(super) async fn wait_for_fatal(&mut self) -> String {
        let first = self.0.wait_for(Option::is_some).await;
        match first.ok().and_then(|first| first.clone()) {
            Some(description) => description,
            // Another hook has replaced this one.
            None => std::future::pending().await,
        }
    }
}

fn describe(info: &PanicHookInfo<'_>) -> String {
    let location = info.location().map(ToString::to_string).unwrap_or_default();
    let message = panic_message(info.payload());
    format!("panic at {location}: {message}")
}
