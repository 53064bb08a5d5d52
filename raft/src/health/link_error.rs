//! Decodes the error that members report for a broken link. PURE.

use crate::fitness::quorum::TOO_DISTANT;

/// Why a link is broken.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LinkError<'a> {
    /// Connections open, but are too slow to replicate over.
    TooDistant,
    /// The error of a new connection, or a reason that this version does not know. It is only quoted.
    Other(&'a str),
}

impl<'a> LinkError<'a> {
    pub(crate) fn decode(text: &'a str) -> Self {
        match text {
            TOO_DISTANT => LinkError::TooDistant,
            other => LinkError::Other(other),
        }
    }
}
