//! Defines the errors that end a run.

use std::io;
use std::time::Duration;

/// The result of fallible calls.
pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

/// The reason why a measurement failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    /// A call to the operating system failed.
    #[error("{what}: {source}")]
    Io {
        /// The attempted action.
        what: String,
        /// The cause.
        source: io::Error,
    },
    /// The other side closed the connection.
    #[error("the connection was closed by the other side")]
    ConnectionClosed,
    /// The other side sent an unexpected response.
    #[error("unexpected response: {0}")]
    UnexpectedResponse(String),
    /// An expected condition did not occur in time.
    #[error("timed out after {} s waiting for {what}", waited.as_secs())]
    Timeout {
        /// The condition.
        what: String,
        /// The time waited.
        waited: Duration,
    },
    /// An imitated nsqd passed a topic's waiting messages to only some of its channels.
    #[error("channels of {topic} missed waiting messages at the nsqd with the TCP port {tcp_port}")]
    MissedMessages {
        /// The topic.
        topic: String,
        /// The port that identifies the nsqd.
        tcp_port: u16,
    },
    /// Some scenarios failed; each has printed its error.
    #[error("{0} scenarios failed; their results are missing")]
    ScenariosFailed(usize),
}

impl Error {
    /// Adds the attempted action to an error, for `map_err`.
    pub(crate) fn io(what: impl Into<String>) -> impl FnOnce(io::Error) -> Error {
        let what = what.into();
        move |source| Error::Io { what, source }
    }
}
