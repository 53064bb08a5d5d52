//! Decides which kinds of events a cluster may write to its log during a rolling upgrade. PURE.
//!
//! A member that cannot read a log entry has to stop. So each new kind of event has a higher level
//! than those before it, and is proposed only when every member has reached that level.

use crate::registry::event::Event;

/// The set of event kinds that a version can read: all kinds up to this level.
pub type Level = u32;

/// The level of this program. Raised with the first kind of event that a released version cannot
/// read.
pub const LEVEL: Level = SETS;

/// The lowest level: every version can read its kinds.
pub const FIRST: Level = 1;

/// The first level with a [history](crate::registry::history), a retention of names, and
/// [`Event::Vacate`].
pub const HISTORY: Level = 2;

/// The first level with [sets](Event::Declare) of declared names.
pub const SETS: Level = 3;

/// The level of a member that does not report one, or was not reached yet.
pub const UNKNOWN: Level = 0;

/// The error for an event that not all members can read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "it needs feature level {needed}, and member {member} is at level {found}: upgrade that member, \
     or remove it, and try again"
)]
pub struct TooNew {
    /// The level that the event needs.
    pub needed: Level,
    /// A member at a lower level.
    pub member: String,
    /// The member's level; [`UNKNOWN`] if it has not reported one.
    pub found: Level,
}

/// The lowest level that can read this event.
pub fn level_of(event: &Event) -> Level {
    match event {
        Event::Attach { .. }
        | Event::Claim { .. }
        | Event::Release { .. }
        | Event::Detach { .. }
        | Event::SetActive { .. }
        | Event::CreateTopic { .. }
        | Event::DeleteTopic { .. }
        | Event::CreateChannel { .. }
        | Event::DeleteChannel { .. }
        | Event::Tombstone { .. }
        | Event::Away { .. }
        | Event::Expire { .. }
        | Event::ExpireName { .. }
        | Event::RemoveMember { .. }
        | Event::Sweep => FIRST,
        Event::RequestedBy { .. }
        | Event::Time { .. }
        | Event::Idle { .. }
        | Event::Pin { .. }
        | Event::Vacate { .. }
        | Event::Administered { .. } => HISTORY,
        Event::Declare { .. } => SETS,
    }
}

/// The level of a cluster: the lowest of its members' levels.
pub fn of_cluster(members: impl IntoIterator<Item = Level>) -> Level {
    members.into_iter().min().unwrap_or(UNKNOWN)
}

/// Checks that all these members can read events of this level.
///
/// # Errors
/// [`TooNew`], naming a member at the lowest level.
pub fn check<'a>(
    needed: Level,
    members: impl IntoIterator<Item = (&'a str, Level)>,
) -> Result<(), TooNew> {
    if needed <= FIRST {
        return Ok(());
    }
    let lowest = members.into_iter().min_by_key(|(_, level)| *level);
    match lowest {
        Some((member, found)) if found < needed => Err(TooNew {
            needed,
            member: member.into(),
            found,
        }),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_is_at_the_level_of_its_oldest_member() {
        assert_eq!(of_cluster([3, 2, 2]), 2);
        assert_eq!(of_cluster([3, UNKNOWN]), UNKNOWN);
        assert_eq!(of_cluster([]), UNKNOWN);
    }

    #[test]
    fn events_that_a_member_cannot_read_are_refused() {
        let refused = check(2, [("a", 2), ("b", 1), ("c", 3)]).unwrap_err();
        assert_eq!(
            refused.to_string(),
            "it needs feature level 2, and member b is at level 1: upgrade that member, or remove it, \
             and try again"
        );
        assert_eq!(check(2, [("a", 2), ("b", 2), ("c", 3)]), Ok(()));
        let unknown = check(2, [("a", 2), ("b", UNKNOWN)]).unwrap_err();
        assert_eq!((unknown.member.as_str(), unknown.found), ("b", UNKNOWN));
    }

    #[test]
    fn events_of_the_first_level_are_always_allowed() {
        assert_eq!(check(level_of(&Event::Sweep), [("a", UNKNOWN)]), Ok(()));
    }

    #[test]
    fn names_do_not_expire_while_a_member_could_not_read_it() {
        let names = Vec::new();
        let time = Event::Time {
            at: 0,
            longest: 0,
            retention: 1,
        };
        for event in [Event::Idle { names }, time] {
            assert!(check(level_of(&event), [("a", LEVEL), ("b", FIRST)]).is_err());
        }
    }
}
