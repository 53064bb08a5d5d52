//! Makes a member read-only while its disk or memory is almost full, before it is actually full.
//!
//! A full disk stops the member, and disks of equal size fill up together. Below the limit, registrations are refused.
//! Events that unlist a name or an nsqd are still accepted, and a follower still accepts the leader's entries. Below a
//! quarter of the limit, nothing is appended. If the leader's disk is almost full, its followers refuse the same writes
//! as the leader.
//!
//! A member that runs out of memory is killed, and killed again after each start, because its registry is still as
//! large. Any client that may register could cause that. So a member whose memory is almost full refuses the same
//! writes as a member that is low on disk space.

mod thresholds;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::time::Duration;

use raftlookupd_storage::disk::fs::disk_space;
use raftlookupd_storage::event::Event;
use raftlookupd_storage::memory;
use raftlookupd_storage::store::DiskUsage;

use crate::health::Alarm;
use crate::peer::message::DiskState;
use thresholds::{exceeds, is_removal, limit, next};

pub(crate) use thresholds::SpaceLevel;

/// Interval between measurements.
const INTERVAL: Duration = Duration::from_millis(500);

/// The default memory limit, in quarters of the available memory. The rest is for responses and snapshots.
const MEMORY_QUARTERS: u64 = 3;

/// Tracks this member's free disk space and memory use against their limits.
pub(crate) struct DiskSpace {
    data_path: PathBuf,
    /// The configured limit; `None` for the default.
    limit: Option<u64>,
    level: AtomicU8,
    free: AtomicU64,
    /// The free bytes below which the member is read-only.
    needed: AtomicU64,
    /// The memory that this process may use, in bytes; `None` for no limit.
    most_memory: Option<u64>,
    memory_full: AtomicBool,
    /// Whether the leader, if it is another member, has little space.
    leader_low: AtomicBool,
    /// Whether a disk sync hangs.
    stuck: AtomicBool,
}

impl DiskSpace {
    /// `limit` is the number of bytes that must stay free on the disk of the data path, and `max_memory_bytes` is the
    /// memory that the process may use. `None` selects the default.
    pub(crate) fn new(
        data_path: PathBuf,
        limit: Option<u64>,
        most_memory: Option<u64>,
    ) -> DiskSpace {
        let default = || memory::total_bytes().map(|total| total / 4 * MEMORY_QUARTERS);
        let space = DiskSpace {
            data_path,
            limit,
            level: AtomicU8::new(SpaceLevel::Enough as u8),
            free: AtomicU64::new(0),
            needed: AtomicU64::new(0),
            most_memory: most_memory.or_else(default).filter(|most| *most > 0),
            memory_full: AtomicBool::new(false),
            leader_low: AtomicBool::new(false),
            stuck: AtomicBool::new(false),
        };
        space.update();
        space
    }

    /// Measures periodically until the member stops. Calls `on_recovery` when more kinds of events are accepted again.
    pub(crate) async fn watch(self: Arc<Self>, eased: impl Fn()) {
        loop {
            tokio::time::sleep(INTERVAL).await;
            let before = self.level();
            // A network volume may take seconds to report its free space, and heartbeats must not wait for that.
            let space = self.clone();
            if let Err(error) = tokio::task::spawn_blocking(move || space.update()).await {
                tracing::debug!(%error, "free space was not measured");
            }
            if self.level() < before {
                eased();
            }
        }
    }

    pub(crate) fn level(&self) -> SpaceLevel {
        if self.is_memory_full() {
            self.disk_level().max(SpaceLevel::Low)
        } else {
            self.disk_level()
        }
    }

    /// Whether this process uses more memory than it may.
    pub(crate) fn is_memory_full(&self) -> bool {
        self.memory_full.load(Ordering::Acquire)
    }

    /// The level of the disk alone.
    fn disk_level(&self) -> SpaceLevel {
        match self.level.load(Ordering::Acquire) {
            0 => SpaceLevel::Enough,
            1 => SpaceLevel::Low,
            _ => SpaceLevel::Exhausted,
        }
    }

    /// Records whether a disk sync hangs.
    pub(crate) fn note_stuck(&self, stuck: bool) {
        self.stuck.store(stuck, Ordering::Release);
    }

    /// The disk's state, as reported to other members.
    pub(crate) fn state(&self) -> DiskState {
        DiskState {
            has_space: self.level() == SpaceLevel::Enough,
            hangs: self.stuck.load(Ordering::Acquire),
        }
    }

    /// Records whether the leader's disk is almost full. Returns whether more events are accepted
    /// again.
    pub(crate) fn note_leader(&self, low: bool) -> bool {
        let before = self.leader_low.swap(low, Ordering::AcqRel);
        if low && !before {
            tracing::warn!(
                "the leader's disk or memory is almost full: refusing writes other than deletes"
            );
        }
        before && !low
    }

    /// Whether the leader, if it is another member, has little space.
    pub(crate) fn is_leader_low(&self) -> bool {
        self.leader_low.load(Ordering::Acquire)
    }

    /// Whether only removals are accepted, because of this disk or the leader's.
    pub(crate) fn is_read_only(&self) -> bool {
        self.level() > SpaceLevel::Enough || self.is_leader_low()
    }

    /// Whether these events may be proposed.
    pub(crate) fn admits<'a>(&self, events: impl IntoIterator<Item = &'a Event>) -> bool {
        match self.level() {
            SpaceLevel::Enough if !self.is_read_only() => true,
            SpaceLevel::Enough | SpaceLevel::Low => events.into_iter().all(is_removal),
            SpaceLevel::Exhausted => false,
        }
    }

    /// The free bytes at the last measurement.
    pub(crate) fn free(&self) -> u64 {
        self.free.load(Ordering::Relaxed)
    }

    /// The alarm while the disk is almost full.
    pub(crate) fn shortage(&self) -> Option<Alarm> {
        (self.disk_level() > SpaceLevel::Enough).then(|| Alarm::NoSpace {
            path: self.data_path.display().to_string(),
            free: self.free(),
            needed: self.needed.load(Ordering::Relaxed),
        })
    }

    /// The size of this member's files; `None` if they cannot be measured.
    pub(crate) fn used(&self) -> Option<DiskUsage> {
        DiskUsage::measure(&self.data_path).ok()
    }

    fn update(&self) {
        self.update_memory();
        let space = match disk_space(&self.data_path) {
            Ok(space) => space,
            Err(error) => {
                tracing::debug!(%error, "free space unknown");
                return;
            }
        };
        self.free.store(space.free_bytes, Ordering::Relaxed);
        let limit = limit(self.limit, space);
        self.needed.store(limit, Ordering::Relaxed);
        let before = self.disk_level();
        let level = next(before, space.free_bytes, limit);
        if level == before {
            return;
        }
        self.level.store(level as u8, Ordering::Release);
        let free = space.free_bytes;
        match level {
            SpaceLevel::Enough => {
                tracing::info!(free, "disk space regained: writes are accepted again")
            }
            SpaceLevel::Low => tracing::warn!(
                free,
                limit,
                "disk almost full: this member refuses writes other than deletes until space is freed"
            ),
            SpaceLevel::Exhausted => tracing::error!(
                free,
                limit,
                "disk full: this member accepts no writes, not even from the leader, until space is freed"
            ),
        }
    }

    fn update_memory(&self) {
        let (Some(most), Some(used)) = (self.most_memory, memory::used_bytes()) else {
            return;
        };
        let before = self.is_memory_full();
        let full = exceeds(used, most, before);
        self.memory_full.store(full, Ordering::Release);
        match (before, full) {
            (false, true) => tracing::warn!(
                used,
                limit = most,
                "memory almost full: this member refuses writes other than deletes; delete topics, or give \
                 it more memory"
            ),
            (true, false) => tracing::info!(used, "memory regained: writes are accepted again"),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deletes_are_accepted_while_space_is_low() {
        let folder = tempfile::tempdir().unwrap();
        let space = DiskSpace::new(folder.path().to_path_buf(), Some(0), Some(0));
        let topic = || "orders".to_string();
        let create = Event::CreateTopic { topic: topic() };
        let delete = Event::DeleteTopic { topic: topic() };
        for (level, expected) in [
            (SpaceLevel::Enough, (true, true)),
            (SpaceLevel::Low, (false, true)),
            (SpaceLevel::Exhausted, (false, false)),
        ] {
            space.level.store(level as u8, Ordering::Release);
            assert_eq!((space.admits([&create]), space.admits([&delete])), expected);
        }
        space
            .level
            .store(SpaceLevel::Enough as u8, Ordering::Release);
        space.memory_full.store(true, Ordering::Release);
        assert!(!space.admits([&create]) && space.admits([&delete]));
        space.memory_full.store(false, Ordering::Release);
        assert!(!space.note_leader(true));
        assert!(space.is_read_only());
        assert!(!space.admits([&create]) && space.admits([&delete]));
        assert!(space.note_leader(false));
        assert!(!space.is_read_only() && space.admits([&create]));
        assert!(space.state().takes_writes());
        space.note_stuck(true);
        assert!(!space.state().takes_writes() && space.admits([&create]));
    }
}
