//! Decides when the disk or the memory counts as almost full, and which events are still accepted then. PURE.

use raftlookupd_storage::event::Event;
use raftlookupd_storage::fs::durable::FileSystemSpace;

/// The default limit is this many bytes, or one part in [`DEFAULT_MIN_FREE_DIVISOR`] of the disk if that is less.
const DEFAULT_MIN_FREE_BYTES: u64 = 64 << 20;

const DEFAULT_MIN_FREE_DIVISOR: u64 = 20;

/// With fewer free inodes, a disk is almost full. A start, a snapshot and new tables each create a few files.
const MIN_FREE_INODES: u64 = 64;

/// Hysteresis: the member leaves a level only when the free space exceeds the limit by one part in this many, or when
/// its memory use is that much below the limit.
const HYSTERESIS_DIVISOR: u64 = 8;

/// One part in this many of the limit is never used.
const RESERVE_DIVISOR: u64 = 4;

/// The amount of free space.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SpaceLevel {
    Enough,
    /// Only removals are accepted.
    Low,
    /// Nothing is appended.
    Exhausted,
}

/// Whether a process uses too much memory. `before` is the previous result, for hysteresis.
pub(super) fn exceeds_memory_limit(used: u64, max_bytes: u64, before: bool) -> bool {
    used > if before {
        max_bytes - max_bytes / HYSTERESIS_DIVISOR
    } else {
        max_bytes
    }
}

pub(super) fn effective_min_free(configured: Option<u64>, space: FileSystemSpace) -> u64 {
    configured
        .unwrap_or_else(|| DEFAULT_MIN_FREE_BYTES.min(space.total_bytes / DEFAULT_MIN_FREE_DIVISOR))
}

pub(super) fn next_level(before: SpaceLevel, free: u64, limit: u64) -> SpaceLevel {
    let margin = |level: u64| match before {
        SpaceLevel::Enough => level,
        _ => level.saturating_add(level / HYSTERESIS_DIVISOR),
    };
    if free < limit / RESERVE_DIVISOR {
        SpaceLevel::Exhausted
    } else if free < margin(limit) {
        SpaceLevel::Low
    } else {
        SpaceLevel::Enough
    }
}

/// The level by the number of free inodes. An operator who has turned off the limit of bytes wants none for inodes
/// either.
pub(super) fn inode_level(before: SpaceLevel, free: u64, min_free_bytes: u64) -> SpaceLevel {
    let limit = if min_free_bytes == 0 {
        0
    } else {
        MIN_FREE_INODES
    };
    next_level(before, free, limit)
}

/// Whether an event unlists something, or only does the bookkeeping for such events. A read-only member must accept all
/// of them, because consumers would otherwise keep dialling nsqds that are gone.
pub(super) fn is_removal(event: &Event) -> bool {
    matches!(
        event,
        Event::DeleteTopic { .. }
            | Event::DeleteChannel { .. }
            | Event::Release { .. }
            | Event::Detach { .. }
            | Event::Vacate { .. }
            | Event::SetActive { active: false, .. }
            | Event::Tombstone { .. }
            | Event::Expire { .. }
            | Event::ExpireName { .. }
            | Event::Away { .. }
            | Event::RemoveMember { .. }
            | Event::Sweep
            | Event::RequestedBy { .. }
            | Event::AdminAction { .. }
            | Event::ClockTick { .. }
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_level_follows_the_free_space_with_a_margin() {
        let mut level = SpaceLevel::Enough;
        for (free, expected) in [
            (1000, SpaceLevel::Enough),
            (800, SpaceLevel::Enough),
            (799, SpaceLevel::Low),
            (850, SpaceLevel::Low),
            (200, SpaceLevel::Low),
            (199, SpaceLevel::Exhausted),
            (210, SpaceLevel::Low),
            (900, SpaceLevel::Enough),
            (0, SpaceLevel::Exhausted),
            (5000, SpaceLevel::Enough),
        ] {
            level = next_level(level, free, 800);
            assert_eq!(level, expected, "{free} bytes");
        }
        assert_eq!(next_level(SpaceLevel::Enough, 0, 0), SpaceLevel::Enough);
    }

    #[test]
    fn a_disk_without_inodes_is_full_unless_the_limit_is_turned_off() {
        for (free, min_free_bytes, expected) in [
            (1000, 1, SpaceLevel::Enough),
            (50, 1, SpaceLevel::Low),
            (0, 1, SpaceLevel::Exhausted),
            (0, 0, SpaceLevel::Enough),
        ] {
            assert_eq!(
                inode_level(SpaceLevel::Enough, free, min_free_bytes),
                expected,
                "{free}"
            );
        }
    }

    #[test]
    fn memory_is_regained_with_a_margin() {
        let mut full = false;
        for (used, expected) in [
            (800, false),
            (801, true),
            (701, true),
            (700, false),
            (750, false),
        ] {
            full = exceeds_memory_limit(used, 800, full);
            assert_eq!(full, expected, "{used} bytes");
        }
    }

    #[test]
    fn a_small_disk_has_a_small_limit() {
        let space = |total| FileSystemSpace {
            total_bytes: total,
            ..FileSystemSpace::default()
        };
        assert_eq!(
            effective_min_free(None, space(1 << 40)),
            DEFAULT_MIN_FREE_BYTES
        );
        assert_eq!(effective_min_free(None, space(40 << 20)), 2 << 20);
        assert_eq!(effective_min_free(Some(7), space(1 << 40)), 7);
    }
}
