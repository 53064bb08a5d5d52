//! Decides which kinds of events a cluster may write to its log during a rolling upgrade. PURE.
//!
//! A member that cannot read a log entry has to stop. So each new kind of event has a higher level
//! than those before it, and is proposed only when every member has reached that level.

use crate::registry::event::Event;

/// The set of event kinds that a version can read: all kinds up to this level.
pub type FeatureLevel = u32;

/// The level of this program. Raised with the first kind of event that a released version cannot
/// read.
pub const CURRENT_LEVEL: FeatureLevel = DECLARED_SETS_LEVEL;

/// The lowest level: every version can read its kinds.
pub const BASE_LEVEL: FeatureLevel = 1;

/// The first level with a [history](crate::registry::history), a retention of names, and
/// [`Event::Vacate`].
pub const HISTORY_LEVEL: FeatureLevel = 2;

/// The first level with [sets](Event::Declare) of declared names.
pub const DECLARED_SETS_LEVEL: FeatureLevel = 3;

/// The level of a member that does not report one, or was not reached yet.
pub const UNKNOWN_LEVEL: FeatureLevel = 0;

/// The error for an event that not all members can read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "it needs feature level {needed}, and member {member} is at level {found}: upgrade that member, \
     or remove it, and try again"
)]
pub struct LevelTooLow {
    /// The level that the event needs.
    pub needed: FeatureLevel,
    /// A member at a lower level.
    pub member: String,
    /// The member's level; [`UNKNOWN_LEVEL`] if it has not reported one.
    pub found: FeatureLevel,
}

/// The lowest level that can read this event.
pub fn required_level(event: &Event) -> FeatureLevel {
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
        | Event::Sweep => BASE_LEVEL,
        Event::RequestedBy { .. }
        | Event::ClockTick { .. }
        | Event::UpdateIdle { .. }
        | Event::Pin { .. }
        | Event::Vacate { .. }
        | Event::AdminAction { .. } => HISTORY_LEVEL,
        Event::Declare { .. } => DECLARED_SETS_LEVEL,
    }
}

/// The level of a cluster: the lowest of its members' levels.
pub fn cluster_level(members: impl IntoIterator<Item = FeatureLevel>) -> FeatureLevel {
    members.into_iter().min().unwrap_or(UNKNOWN_LEVEL)
}

/// Checks that all these members can read events of this level.
///
/// # Errors
/// [`LevelTooLow`], naming a member at the lowest level.
pub fn check_supported<'a>(
    needed: FeatureLevel,
    members: impl IntoIterator<Item = (&'a str, FeatureLevel)>,
) -> Result<(), LevelTooLow> {
    if needed <= BASE_LEVEL {
        return Ok(());
    }
    let lowest = members.into_iter().min_by_key(|(_, level)| *level);
    match lowest {
        Some((member, found)) if found < needed => Err(LevelTooLow {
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
        assert_eq!(cluster_level([3, 2, 2]), 2);
        assert_eq!(cluster_level([3, UNKNOWN_LEVEL]), UNKNOWN_LEVEL);
        assert_eq!(cluster_level([]), UNKNOWN_LEVEL);
    }

    #[test]
    fn events_that_a_member_cannot_read_are_refused() {
        let refused = check_supported(2, [("a", 2), ("b", 1), ("c", 3)]).unwrap_err();
        assert_eq!(
            refused.to_string(),
            "it needs feature level 2, and member b is at level 1: upgrade that member, or remove it, \
             and try again"
        );
        assert_eq!(check_supported(2, [("a", 2), ("b", 2), ("c", 3)]), Ok(()));
        let unknown = check_supported(2, [("a", 2), ("b", UNKNOWN_LEVEL)]).unwrap_err();
        assert_eq!(
            (unknown.member.as_str(), unknown.found),
            ("b", UNKNOWN_LEVEL)
        );
    }

    #[test]
    fn events_of_the_first_level_are_always_allowed() {
        assert_eq!(
            check_supported(required_level(&Event::Sweep), [("a", UNKNOWN_LEVEL)]),
            Ok(())
        );
    }

    #[test]
    fn retention_events_are_refused_at_the_base_level() {
        let names = Vec::new();
        let time = Event::ClockTick {
            at: 0,
            max_elapsed_ms: 0,
            retention_ms: 1,
        };
        for event in [Event::UpdateIdle { names }, time] {
            assert!(
                check_supported(
                    required_level(&event),
                    [("a", CURRENT_LEVEL), ("b", BASE_LEVEL)]
                )
                .is_err()
            );
        }
    }
}
