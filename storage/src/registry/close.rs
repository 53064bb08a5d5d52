//! Defines what the registry records about the end of an nsqd's last session at a member. PURE.
//!
//! The stored form is a time. Two times that no clock shows stand for the closes at an adopter, because the data format has
//! no other place for them. Applying an event therefore treats all closes alike: only the
//! queries and the leader tell them apart.

use serde::{Deserialize, Serialize};

use crate::registry::values::UnixMillis;

/// The end of an nsqd's last session at a member. Of two closes, the registry keeps the greater one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(from = "UnixMillis", into = "UnixMillis")]
pub enum Close {
    /// The member has withdrawn its address from the nsqd's lookupds. That says nothing about the nsqd, and unlists nothing.
    Withdrawn,
    /// An adopted nsqd has left its adopter, and will not find it again. The nsqd is unlisted, but keeps its absent
    /// attachments, so that it is stranded again.
    Adopted,
    /// Any other close, with its time. The leader expires the nsqd's absent attachments.
    At(UnixMillis),
}

impl Close {
    /// Whether the nsqd may have stopped.
    pub fn counts(self) -> bool {
        self != Close::Withdrawn
    }

    /// The time of the close. The closes at an adopter have none.
    pub fn time(self) -> Option<UnixMillis> {
        match self {
            Close::At(at) => Some(at),
            Close::Withdrawn | Close::Adopted => None,
        }
    }
}

impl From<UnixMillis> for Close {
    fn from(stored: UnixMillis) -> Close {
        match stored {
            0 => Close::Withdrawn,
            1 => Close::Adopted,
            at => Close::At(at),
        }
    }
}

impl From<Close> for UnixMillis {
    fn from(close: Close) -> UnixMillis {
        match close {
            Close::Withdrawn => 0,
            Close::Adopted => 1,
            Close::At(at) => at,
        }
    }
}
