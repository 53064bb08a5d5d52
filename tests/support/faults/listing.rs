//! Derives whether an nsqd is listed for a topic from all of its sessions. PURE.
//!
//! The nsqd is listed while any of its sessions claims the topic, so the history of the listing
//! follows from the commands and responses of each session. One thread drives all sessions of an
//! nsqd, so the history still has a single writer.

use super::history::{RunTime, Write};

/// One session's claim of the topic, as far as its client knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ClaimState {
    Absent,
    Unknown,
    Held,
}

/// The claims of a topic by all sessions of one nsqd.
#[derive(Debug, Clone)]
pub struct Listing(Vec<ClaimState>);

impl Listing {
    /// Starts without claims.
    pub fn new(sessions: usize) -> Self {
        Listing(vec![ClaimState::Absent; sessions])
    }

    /// Whether at least one session certainly has a claim.
    pub fn is_certainly_listed(&self) -> bool {
        self.0.contains(&ClaimState::Held)
    }

    /// Whether the claim of some session is unknown.
    pub fn is_uncertain(&self) -> bool {
        self.0.contains(&ClaimState::Unknown)
    }

    /// Returns the writes that precede the last one, if the nsqd now gives the topic up for good. A claim that is
    /// unknown may be in a delayed batch, which lists the nsqd once more after the other claims have gone.
    pub fn late_claim_writes(&self, now: RunTime) -> Vec<Write> {
        if !self.is_uncertain() {
            return Vec::new();
        }
        unknown_writes(&[false, true], now)
    }

    /// Records the responses to an UNREGISTER at every session, and returns the writes that precede the last one.
    pub fn record_unregisters(
        &mut self,
        started_at: RunTime,
        acknowledged: &[bool],
        ended_at: RunTime,
    ) -> Vec<Write> {
        let mut writes = self.late_claim_writes(started_at);
        for (claim, is_acknowledged) in self.0.iter_mut().zip(acknowledged) {
            if *is_acknowledged {
                *claim = ClaimState::Absent;
            }
        }
        // No claim is committed after its own session's UNREGISTER, so from then on, an unlisted nsqd stays unlisted.
        if let Some(late_claim) = writes.last_mut() {
            late_claim.acknowledged_at = (!self.is_uncertain()).then_some(ended_at);
        }
        writes
    }

    /// Records the response to a REGISTER. Without an acknowledgement, its outcome is unknown.
    pub fn register(
        &mut self,
        session: usize,
        started_at: RunTime,
        acknowledged_at: Option<RunTime>,
    ) -> Vec<Write> {
        if acknowledged_at.is_some() {
            self.0[session] = ClaimState::Held;
            return vec![Write {
                listed: true,
                started_at,
                acknowledged_at,
            }];
        }
        if self.0[session] == ClaimState::Absent {
            self.0[session] = ClaimState::Unknown;
        }
        self.uncertain_writes(started_at)
    }

    /// Records the response to an UNREGISTER.
    pub fn unregister(
        &mut self,
        session: usize,
        started_at: RunTime,
        acknowledged_at: Option<RunTime>,
    ) -> Vec<Write> {
        self.0[session] = match acknowledged_at {
            Some(_) => ClaimState::Absent,
            None if self.0[session] == ClaimState::Absent => ClaimState::Absent,
            None => ClaimState::Unknown,
        };
        if self.is_certainly_listed() {
            return Vec::new();
        }
        let Some(at) = acknowledged_at else {
            return self.uncertain_writes(started_at);
        };
        let unlisted = Write {
            listed: false,
            started_at,
            acknowledged_at,
        };
        let mut writes = vec![unlisted];
        if self.is_uncertain() {
            writes.extend(self.uncertain_writes(at));
        }
        writes
    }

    /// Records the end of a session, whose claim is removed at an unknown time.
    pub fn end_session(&mut self, session: usize, now: RunTime) -> Vec<Write> {
        match std::mem::replace(&mut self.0[session], ClaimState::Absent) {
            ClaimState::Absent => Vec::new(),
            ClaimState::Unknown | ClaimState::Held => self.uncertain_writes(now),
        }
    }

    /// Records that a session's claim may be removed, and recorded again.
    pub fn make_uncertain(&mut self, session: usize, now: RunTime) -> Vec<Write> {
        if self.0[session] == ClaimState::Absent {
            return Vec::new();
        }
        self.0[session] = ClaimState::Unknown;
        self.uncertain_writes(now)
    }

    /// Makes the listing uncertain from now on, unless some session certainly has a claim.
    fn uncertain_writes(&self, started_at: RunTime) -> Vec<Write> {
        if self.is_certainly_listed() {
            return Vec::new();
        }
        unknown_writes(&[false, true, false], started_at)
    }
}

fn unknown_writes(values: &[bool], started_at: RunTime) -> Vec<Write> {
    let unknown = |&listed| Write {
        listed,
        started_at,
        acknowledged_at: None,
    };
    values.iter().map(unknown).collect()
}
