//! Follows the sessions of one producer, and decides how long its recorded claims outlast them. PURE.
//!
//! nsqd registers all its names before its first PING. Until then, a recorded name that no session wants may still be
//! repeated, so its claim is *kept*: releasing it would briefly unlist the nsqd. The claims of earlier incarnations are
//! *inherited*, and those of this incarnation's ended sessions are kept while the nsqd is *reconnecting*.
//!
//! | what happens | nothing is kept | inherited | reconnecting |
//! |---|---|---|---|
//! | a first session opens | reconnecting | stays | stays |
//! | a session sends a PING | | ends, with a scan | ends, with a scan |
//! | a session ends, and a newer one has sent no PING | reconnecting | stays | stays |
//! | a session ends, and none is left, or the newest has sent a PING | | stays | ends, with a scan |
//! | the timeout passes | | ends, unless there is a session | ends, with a scan |
//! | the grace period passes without a session | | ends | ends, with a scan |
//! | the nsqd is abandoned, the registry has no attachment of it, or it is adopted and has no session left | | ends | ends |
//!
//! The timeout counts from the loading of the registry at the earliest. The timeout and the grace period end nothing while a
//! disconnect is uncommitted. An UNREGISTER releases its one claim at any time.
//!
//! A *scan* compares all recorded names with the wanted ones. The methods that can require one return whether they do.

use std::sync::Arc;
use std::time::Duration;

use raftlookupd_raft::storage::registry::close::Close;
use raftlookupd_raft::storage::registry::values::UnixMillis;

use super::session_end::SessionEnd;
use crate::nsqd::owner::{ClosedBy, MonotonicTime, Now, SessionId};

/// How long the registrations of an old connection are kept while the new one has not sent its
/// first PING. nsqd sends one every 15 seconds.
const REREGISTRATION_TIMEOUT: Duration = Duration::from_secs(20);

/// The sessions of a producer, and what has remained of the earlier ones.
#[derive(Debug, Default)]
pub(in crate::nsqd::owner) struct Lifecycle {
    /// Open sessions, the oldest first.
    sessions: Vec<SessionId>,
    session_end: SessionEnd,
    kept_claims: KeptClaims,
    /// What the end of the last session is recorded as instead of its time, if the nsqd is adopted.
    adopter_close: Option<Close>,
    /// The disconnect from another member that the registry showed at the last PING. An `Attach` erases it.
    refuted_disconnect: Option<Close>,
    /// The comparison with the topics of absent attachments, if one is due since the last PING.
    absent_scan: Option<AbsentScan>,
}

#[derive(Debug, Default, Clone, Copy)]
enum KeptClaims {
    #[default]
    None,
    Inherited {
        until: MonotonicTime,
    },
    Reconnecting {
        until: MonotonicTime,
    },
}

/// A comparison of the topics that absent attachments claim with the wanted topics, page by page.
#[derive(Debug)]
pub(in crate::nsqd::owner) struct AbsentScan {
    /// When the nsqd last showed, with a PING, that it has registered all its topics here. On the cluster's clock.
    pub(in crate::nsqd::owner) pinged_at: UnixMillis,
    /// The last topic that was compared.
    pub(in crate::nsqd::owner) cursor: Option<Arc<str>>,
}

impl Lifecycle {
    /// Begins with whatever earlier incarnations have recorded. `closed_at` is when one of them saw the nsqd disconnect.
    pub(in crate::nsqd::owner) fn inherited(
        until: MonotonicTime,
        closed_at: Option<UnixMillis>,
    ) -> Lifecycle {
        Lifecycle {
            kept_claims: KeptClaims::Inherited { until },
            session_end: closed_at.map_or(SessionEnd::None, |at| SessionEnd::ByNsqd { at }),
            ..Lifecycle::default()
        }
    }

    /// Moves the timeout of the kept claims, because the registry has only now loaded.
    pub(in crate::nsqd::owner) fn on_loaded(&mut self, deadline: MonotonicTime) {
        if let KeptClaims::Inherited { until } | KeptClaims::Reconnecting { until } =
            &mut self.kept_claims
        {
            *until = deadline;
        }
    }

    pub(in crate::nsqd::owner) fn on_identify(&mut self, session: SessionId, now: MonotonicTime) {
        if self.sessions.is_empty() {
            // Its recorded claims were about to be released.
            self.keep_while_reconnecting(now);
        }
        // A withdrawal has ended an earlier session, and not this one.
        self.adopter_close
            .take_if(|close| *close == Close::Withdrawn);
        self.session_end.on_session_opened();
        self.sessions.push(session);
    }

    /// `refuted_disconnect` is the close at another member that this PING shows to be outdated.
    #[must_use = "a full scan may be due"]
    pub(in crate::nsqd::owner) fn on_ping(
        &mut self,
        at: UnixMillis,
        refuted_disconnect: Option<Close>,
    ) -> bool {
        // A scan that is in progress continues, or frequent PINGs would keep it at its first page.
        self.absent_scan = Some(AbsentScan {
            pinged_at: at,
            cursor: self.absent_scan.take().and_then(|scan| scan.cursor),
        });
        self.refuted_disconnect = refuted_disconnect;
        // The kept names that the nsqd has not repeated by now can go.
        !matches!(std::mem::take(&mut self.kept_claims), KeptClaims::None)
    }

    #[must_use = "a full scan may be due"]
    pub(in crate::nsqd::owner) fn on_close(
        &mut self,
        session: SessionId,
        closed_by: ClosedBy,
        now: Now,
        has_pinged: impl FnOnce(SessionId) -> bool,
    ) -> bool {
        self.sessions.retain(|open| *open != session);
        self.drop_kept_claims_if_adopted_and_closed();
        // The nsqd has closed the connection only because this member has told it to.
        let is_withdrawn = self.adopter_close == Some(Close::Withdrawn);
        let closed_by = if is_withdrawn {
            ClosedBy::Member
        } else {
            closed_by
        };
        self.session_end
            .on_session_closed(closed_by, self.sessions.is_empty(), now.cluster);
        // The remaining sessions may not have registered everything.
        self.absent_scan = None;
        match self.sessions.last() {
            Some(&newest) if !has_pinged(newest) => {
                if newest > session {
                    self.keep_while_reconnecting(now.monotonic);
                }
                false
            }
            // No session is still repeating its names, so there is no reason left to keep the old ones.
            _ => self.is_reconnecting() && self.release_kept_claims(),
        }
    }

    /// `is_past_grace_period` says whether the nsqd has had no session for that long.
    #[must_use = "a full scan may be due"]
    pub(in crate::nsqd::owner) fn on_tick(
        &mut self,
        now: MonotonicTime,
        is_past_grace_period: bool,
    ) -> bool {
        let has_timed_out = match self.kept_claims {
            KeptClaims::None => false,
            KeptClaims::Inherited { until } => until <= now && self.sessions.is_empty(),
            KeptClaims::Reconnecting { until } => until <= now,
        };
        (has_timed_out || is_past_grace_period) && self.release_kept_claims()
    }

    /// Sets what the end of the last session is recorded as; `None` for its time.
    pub(in crate::nsqd::owner) fn set_adopter_close(&mut self, close: Option<Close>) {
        self.adopter_close = close;
        self.drop_kept_claims_if_adopted_and_closed();
    }

    fn drop_kept_claims_if_adopted_and_closed(&mut self) {
        if self.adopter_close.is_some() && self.sessions.is_empty() {
            // No expiry would remove them, and the nsqd is not stranded until this member has detached it.
            self.kept_claims = KeptClaims::None;
        }
    }

    /// This member gives up waiting for the nsqd of an earlier incarnation.
    pub(in crate::nsqd::owner) fn on_abandoned(&mut self, at: UnixMillis) {
        self.kept_claims = KeptClaims::None;
        self.session_end = SessionEnd::Abandoned { at };
    }

    /// The registry has no attachment of the producer at this member, and so no claims to keep.
    pub(in crate::nsqd::owner) fn on_unrecorded(&mut self) {
        self.kept_claims = KeptClaims::None;
    }

    /// No difference from the registry is waiting to be committed.
    pub(in crate::nsqd::owner) fn on_reconciled(&mut self) {
        if !self.keeps_claims() {
            self.session_end.on_old_names_released();
        }
    }

    /// Continues the comparison after this topic, or ends it.
    pub(in crate::nsqd::owner) fn on_absent_page_compared(&mut self, cursor: Option<Arc<str>>) {
        let scan = self.absent_scan.take().filter(|_| cursor.is_some());
        self.absent_scan = scan.map(|scan| AbsentScan { cursor, ..scan });
    }

    pub(in crate::nsqd::owner) fn take_refuted_disconnect(&mut self) -> Option<Close> {
        self.refuted_disconnect.take()
    }

    fn keep_while_reconnecting(&mut self, now: MonotonicTime) {
        if !self.keeps_claims() {
            let until = now + REREGISTRATION_TIMEOUT;
            self.kept_claims = KeptClaims::Reconnecting { until };
        }
    }

    /// Returns whether a scan is due. Inherited claims end like this only without a session, and the `Detach` takes them all.
    fn release_kept_claims(&mut self) -> bool {
        let was_reconnecting = self.is_reconnecting();
        self.kept_claims = KeptClaims::None;
        was_reconnecting
    }
}

/// Queries.
impl Lifecycle {
    /// The open sessions, the oldest first.
    pub(in crate::nsqd::owner) fn sessions(&self) -> &[SessionId] {
        &self.sessions
    }

    pub(in crate::nsqd::owner) fn has_sessions(&self) -> bool {
        !self.sessions.is_empty()
    }

    pub(in crate::nsqd::owner) fn session_end(&self) -> SessionEnd {
        self.session_end
    }

    pub(in crate::nsqd::owner) fn adopter_close(&self) -> Option<Close> {
        self.adopter_close
    }

    /// Whether recorded but unwanted claims are kept, because the nsqd may still register them.
    pub(in crate::nsqd::owner) fn keeps_claims(&self) -> bool {
        !matches!(self.kept_claims, KeptClaims::None)
    }

    /// Whether nothing is left for which the producer must stay attached.
    pub(in crate::nsqd::owner) fn has_ended(&self) -> bool {
        !self.has_sessions() && !self.keeps_claims()
    }

    pub(in crate::nsqd::owner) fn absent_scan(&self) -> Option<&AbsentScan> {
        self.absent_scan.as_ref()
    }

    fn is_reconnecting(&self) -> bool {
        matches!(self.kept_claims, KeptClaims::Reconnecting { .. })
    }
}
