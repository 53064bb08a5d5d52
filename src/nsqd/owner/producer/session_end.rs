//! Says how a producer's last session at this member has ended, for as long as that matters.
//!
//! | state | a session opens | the last session ends | the registry has only the open sessions' names |
//! |---|---|---|---|
//! | `None` | stays | `ByNsqd` or `ByMember` | stays |
//! | `ByNsqd` | `Reconnected` | | |
//! | `ByMember`, `Abandoned` | `None` | | |
//! | `Reconnected` | stays | `ByNsqd` or `ByMember` | `None` |
//!
//! The end of a session that is not the last leads to `None`.

use raftlookupd_raft::storage::registry::values::UnixMillis;

use crate::nsqd::owner::ClosedBy;

/// The end of a producer's last session. The times are on the cluster's clock.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(in crate::nsqd::owner) enum SessionEnd {
    /// A session is open, and no earlier end matters.
    #[default]
    None,
    /// The nsqd has closed its last session, which is the only evidence that it has stopped.
    ByNsqd { at: UnixMillis },
    /// This member has closed the last session.
    ByMember { at: UnixMillis },
    /// This member has given up waiting for the nsqd of an earlier incarnation.
    Abandoned { at: UnixMillis },
    /// The nsqd had closed its last session, and has a new one. The registry may still have the names of the old one.
    Reconnected,
}

impl SessionEnd {
    pub(in crate::nsqd::owner) fn on_session_opened(&mut self) {
        *self = match self {
            SessionEnd::ByNsqd { .. } | SessionEnd::Reconnected => SessionEnd::Reconnected,
            SessionEnd::ByMember { .. } | SessionEnd::Abandoned { .. } | SessionEnd::None => {
                SessionEnd::None
            }
        };
    }

    pub(in crate::nsqd::owner) fn on_session_closed(
        &mut self,
        closed_by: ClosedBy,
        is_last: bool,
        at: UnixMillis,
    ) {
        *self = match closed_by {
            // The remaining sessions show that the nsqd is running.
            _ if !is_last => SessionEnd::None,
            ClosedBy::Nsqd => SessionEnd::ByNsqd { at },
            ClosedBy::Member => SessionEnd::ByMember { at },
        };
    }

    /// Records that the registry no longer has any names of ended sessions.
    pub(in crate::nsqd::owner) fn on_old_names_released(&mut self) {
        if *self == SessionEnd::Reconnected {
            *self = SessionEnd::None;
        }
    }

    /// When the last session ended; `None` while a session is open.
    pub(in crate::nsqd::owner) fn ended_at(self) -> Option<UnixMillis> {
        match self {
            SessionEnd::ByNsqd { at }
            | SessionEnd::ByMember { at }
            | SessionEnd::Abandoned { at } => Some(at),
            SessionEnd::None | SessionEnd::Reconnected => None,
        }
    }

    pub(in crate::nsqd::owner) fn is_by_nsqd(self) -> bool {
        matches!(self, SessionEnd::ByNsqd { .. })
    }
}
