//! Derives whether an nsqd is listed for a topic from all of its sessions. PURE.
//!
//! The nsqd is listed while any of its sessions claims the topic, so the history of the listing
//! follows from the commands and responses of each session. One thread drives all sessions of an
//! nsqd, so the history still has a single writer.

use super::history::{At, Write};

/// One session's claim of the topic, as far as its client knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Claim {
    Absent,
    Unknown,
    Held,
}

/// The claims of a topic by all sessions of one nsqd.
#[derive(Debug, Clone)]
pub struct Listing(Vec<Claim>);

impl Listing {
    /// Starts without claims.
    pub fn new(sessions: usize) -> Self {
        Listing(vec![Claim::Absent; sessions])
    }

    /// Whether at least one session certainly has a claim.
    pub fn is_held(&self) -> bool {
        self.0.contains(&Claim::Held)
    }

    /// Whether the claim of some session is unknown.
    pub fn is_in_doubt(&self) -> bool {
        self.0.contains(&Claim::Unknown)
    }

    /// Records the response to a REGISTER. Without an acknowledgement, its outcome is unknown.
    pub fn register(&mut self, session: usize, began: At, acknowledged: Option<At>) -> Vec<Write> {
        if acknowledged.is_some() {
            self.0[session] = Claim::Held;
            return vec![Write {
                listed: true,
                began,
                acknowledged,
            }];
        }
        if self.0[session] == Claim::Absent {
            self.0[session] = Claim::Unknown;
        }
        self.doubt(began)
    }

    /// Records the response to an UNREGISTER.
    pub fn unregister(
        &mut self,
        session: usize,
        began: At,
        acknowledged: Option<At>,
    ) -> Vec<Write> {
        self.0[session] = match acknowledged {
            Some(_) => Claim::Absent,
            None if self.0[session] == Claim::Absent => Claim::Absent,
            None => Claim::Unknown,
        };
        if self.is_held() {
            return Vec::new();
        }
        let Some(at) = acknowledged else {
            return self.doubt(began);
        };
        let gone = Write {
            listed: false,
            began,
            acknowledged,
        };
        let mut writes = vec![gone];
        if self.is_in_doubt() {
            writes.extend(self.doubt(at));
        }
        writes
    }

    /// Records the end of a session, whose claim is removed at an unknown time.
    pub fn lose(&mut self, session: usize, now: At) -> Vec<Write> {
        match std::mem::replace(&mut self.0[session], Claim::Absent) {
            Claim::Absent => Vec::new(),
            Claim::Unknown | Claim::Held => self.doubt(now),
        }
    }

    /// Makes the listing uncertain from now on, unless some session certainly has a claim.
    fn doubt(&self, began: At) -> Vec<Write> {
        if self.is_held() {
            return Vec::new();
        }
        let unknown = |listed| Write {
            listed,
            began,
            acknowledged: None,
        };
        [false, true, false].map(unknown).to_vec()
    }
}
