//! Says why, and until when, a producer's recorded claims are kept although no session wants them.

use crate::nsqd::owner::MonotonicTime;

/// nsqd registers all its names before its first PING. Until then, a name that no session wants may still be repeated.
#[derive(Debug, Default, Clone, Copy)]
pub(in crate::nsqd::owner) enum KeptClaims {
    /// Unwanted claims are released.
    #[default]
    None,
    /// The claims of earlier incarnations. They do not time out while the nsqd has a session.
    Inherited { until: MonotonicTime },
    /// The claims of this incarnation's ended sessions, while a newer session has not sent its first PING.
    Reconnecting { until: MonotonicTime },
}

impl KeptClaims {
    pub(in crate::nsqd::owner) fn is_none(self) -> bool {
        matches!(self, KeptClaims::None)
    }

    pub(in crate::nsqd::owner) fn is_some(self) -> bool {
        !self.is_none()
    }

    pub(in crate::nsqd::owner) fn is_reconnecting(self) -> bool {
        matches!(self, KeptClaims::Reconnecting { .. })
    }

    pub(in crate::nsqd::owner) fn have_timed_out(
        self,
        now: MonotonicTime,
        has_sessions: bool,
    ) -> bool {
        match self {
            KeptClaims::None => false,
            KeptClaims::Inherited { until } => until <= now && !has_sessions,
            KeptClaims::Reconnecting { until } => until <= now,
        }
    }

    /// Moves the timeout, if any claims are kept.
    pub(in crate::nsqd::owner) fn postpone(&mut self, deadline: MonotonicTime) {
        if let KeptClaims::Inherited { until } | KeptClaims::Reconnecting { until } = self {
            *until = deadline;
        }
    }
}
