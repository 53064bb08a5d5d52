//! Defines this crate's error type, and the channel that reports a fatal error to the caller.

use raftlookupd_storage::event::Refusal;
use tokio::sync::watch;

/// The error of all fallible calls in this crate.
///
/// Three outcomes of a write must never be confused: [`Error::EventRejected`] (committed, but changed nothing),
/// [`Error::NoQuorum`] (certainly not proposed) and [`Error::OutcomeUnknown`] (may or may not take effect, now or
/// later).
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The disk failed, or its contents are damaged. The member must stop.
    #[error(transparent)]
    Storage(#[from] raftlookupd_storage::Error),
    /// The event was committed, but the registry rejected it.
    #[error("refused: {0:?}")]
    EventRejected(Refusal),
    /// No leader with a quorum is known. Nothing was proposed.
    #[error("no quorum")]
    NoQuorum,
    /// The deadline passed after the write was submitted.
    #[error("the outcome of the write is not known")]
    OutcomeUnknown,
    /// Too many events are already waiting for a quorum.
    #[error("too many events are waiting for a quorum")]
    QueueFull,
    /// The disk or memory is almost full, and the event would need space. Nothing was proposed.
    #[error("the disk or memory is almost full")]
    DiskFull,
    /// The member has not loaded its state yet, or does not belong to a cluster yet.
    #[error("this member is still loading")]
    Loading,
    /// The member is stopping.
    #[error("this member is stopping")]
    Stopping,
    /// The member cannot join the cluster or remain in it. The text gives the reason and the
    /// remedy.
    #[error("{0}")]
    Membership(String),
    /// The data path of the running member was rolled back to an older copy. The next start recovers from the rollback.
    #[error("{0}")]
    DataPathOutdated(String),
    /// This member was removed from the cluster. Restarting it does not help.
    #[error("{0}")]
    Removed(String),
    /// An operator's change names an unknown member.
    #[error("{0}")]
    UnknownMember(String),
    /// An operator's change is impossible or would do harm. The text says what to do instead.
    #[error("{0}")]
    ChangeRejected(String),
    /// The disk failed while Raft was using it. The member must stop.
    #[error("the store failed: {0}")]
    StorageFailed(String),
    /// Raft has stopped; the member must stop as well.
    #[error("raft stopped: {0}")]
    Fatal(String),
}

/// The result of this crate's fallible calls.
pub type Result<T> = std::result::Result<T, Error>;

/// Returns the innermost cause, which names the actual problem. The outer errors only name the libraries that passed it
/// on.
pub(crate) fn root_cause<'a>(
    error: &'a (dyn std::error::Error + 'static),
) -> &'a (dyn std::error::Error + 'static) {
    error.source().map_or(error, root_cause)
}

/// Publishes the error that stops the member. The value is `None` while the member is healthy.
pub(crate) type FatalSender = watch::Sender<Option<FatalError>>;

/// The reason why the member must stop.
#[derive(Debug, Clone)]
pub(crate) enum FatalError {
    /// The disk failed, or its contents are damaged.
    Storage(String),
    /// The member no longer belongs to the cluster.
    Membership(String),
    /// The data path was rolled back to an older copy. A restart recovers from the rollback.
    DataPathOutdated(String),
    /// The member was removed from the cluster.
    Removed(String),
    /// Anything else. Not expected while the member runs.
    Other(String),
}

impl FatalError {
    /// The error of a removed member, with instructions for the operator.
    pub(crate) fn removed(name: &str) -> FatalError {
        FatalError::Removed(format!(
            "this member was removed from the cluster, or replaced by another member with the same name; to \
             admit it again, give it an empty data path. If `raftlookupd status` no longer lists {name}, also run \
             `raftlookupd cluster add {name} ADDRESS`"
        ))
    }
}

/// Waits for a fatal error, and converts it to an [`Error`].
pub(crate) async fn wait_for_fatal_error(fatal_sender: &FatalSender) -> Error {
    let mut receiver = fatal_sender.subscribe();
    let fatal_error = receiver.wait_for(Option::is_some).await;
    match fatal_error.ok().and_then(|fatal_error| fatal_error.clone()) {
        Some(FatalError::Storage(reason)) => Error::StorageFailed(reason),
        Some(FatalError::Membership(reason)) => Error::Membership(reason),
        Some(FatalError::DataPathOutdated(reason)) => Error::DataPathOutdated(reason),
        Some(FatalError::Removed(reason)) => Error::Removed(reason),
        Some(FatalError::Other(reason)) => Error::Fatal(reason),
        None => Error::Stopping,
    }
}
